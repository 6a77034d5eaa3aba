//! The rule by which clients share a limit of the server, so that none takes it from the others.
//!
//! A client may hold half of what the others leave. So one client can use much of an idle server,
//! and there is always something left for the next one. This is the dynamic threshold of Choudhury
//! and Hahne (IEEE/ACM Transactions on Networking 6(2), 1998), with a factor of 1.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Events are counted for this time.
const EVENT_PERIOD: Duration = Duration::from_secs(10);

/// The most bytes of a client's text in an event.
const TEXT_LEN_MAX: usize = 256;

/// Whose share a connection uses.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Principal {
    /// The server has no users. Each client may do everything, so there are no shares.
    Anyone,
    /// A client that has not logged in.
    Stranger(IpAddr),
    User(Arc<str>),
}

impl Principal {
    pub(crate) fn user(&self) -> Option<&Arc<str>> {
        match self {
            Self::User(name) => Some(name),
            _ => None,
        }
    }

    pub(crate) fn stranger(address: IpAddr) -> Self {
        Self::Stranger(match address.to_canonical() {
            // A computer can choose the last 64 bits of its address.
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        })
    }
}

/// A limit, and how much of it each principal holds.
pub(crate) struct Shares {
    max: usize,
    total: usize,
    /// No entry is 0.
    held: HashMap<Principal, usize>,
}

impl Shares {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            max,
            total: 0,
            held: HashMap::new(),
        }
    }

    pub(crate) fn max(&self) -> usize {
        self.max
    }

    /// How much more a principal may take.
    pub(crate) fn share(&self, principal: &Principal) -> usize {
        let held = self.held.get(principal).copied().unwrap_or(0);
        match principal {
            Principal::Anyone => self.free(),
            _ => self.free().saturating_sub(held) / 2,
        }
    }

    /// Like [`Shares::share`], for what is held only briefly. A principal that holds nothing may
    /// take all that is free, or the largest requests could never run.
    pub(crate) fn room(&self, principal: &Principal) -> usize {
        match self.held.contains_key(principal) {
            true => self.share(principal),
            false => self.free(),
        }
    }

    fn free(&self) -> usize {
        self.max.saturating_sub(self.total)
    }

    /// Counts an amount, also beyond the principal's room.
    pub(crate) fn take(&mut self, principal: &Principal, amount: usize) {
        if amount > 0 {
            self.total += amount;
            *self.held.entry(principal.clone()).or_default() += amount;
        }
    }

    pub(crate) fn give_back(&mut self, principal: &Principal, amount: usize) {
        self.total -= amount;
        let held = self.held.get_mut(principal).expect("it has taken this");
        *held -= amount;
        if *held == 0 {
            self.held.remove(principal);
        }
    }
}

/// Limits the events that clients cause, so that they can neither fill the log nor hide each other.
pub(crate) struct EventLimit(Mutex<Period>);

struct Period {
    start: Instant,
    shares: Shares,
    left_out: u64,
}

impl Period {
    fn begin(count_max: usize) -> Self {
        Self {
            start: Instant::now(),
            shares: Shares::new(count_max),
            left_out: 0,
        }
    }
}

impl EventLimit {
    /// Admits `count_max` events in each [`EVENT_PERIOD`].
    pub(crate) fn new(count_max: usize) -> Self {
        Self(Mutex::new(Period::begin(count_max)))
    }

    /// Counts an event, and returns whether it may be sent.
    pub(crate) fn admit(&self, principal: &Principal) -> bool {
        let mut period = self.0.lock();
        let mut left_out = 0;
        if period.start.elapsed() >= EVENT_PERIOD {
            let next = Period::begin(period.shares.max());
            left_out = std::mem::replace(&mut *period, next).left_out;
        }
        let has_room = period.shares.room(principal) > 0;
        if has_room {
            period.shares.take(principal, 1);
        } else {
            period.left_out += 1;
        }
        // A subscriber may block.
        drop(period);
        if left_out > 0 {
            tracing::warn!(
                count = left_out,
                "earlier events about clients were left out"
            );
        }
        has_room
    }
}

/// The start of a text that a client has chosen, for an event.
pub(crate) fn shorten(text: &str) -> &str {
    let mut ends = (0..=TEXT_LEN_MAX).rev();
    ends.find_map(|end| text.get(..end)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_principal_gets_half_of_what_the_others_leave() {
        let mut shares = Shares::new(64);
        let mut take_all = |principal: Principal| {
            let mut count = 0;
            while shares.room(&principal) > 0 {
                shares.take(&principal, 1);
                count += 1;
            }
            count
        };
        let stranger = |address: &str| Principal::stranger(address.parse().unwrap());
        assert_eq!(take_all(Principal::User("a".into())), 32);
        assert_eq!(take_all(stranger("2001:db8::1")), 16);
        assert_eq!(take_all(stranger("2001:db8::2")), 0);
        assert_eq!(take_all(stranger("::ffff:10.0.0.1")), 8);
        assert_eq!(take_all(stranger("10.0.0.1")), 0);
        assert_eq!(take_all(Principal::Anyone), 8);
        shares.give_back(&Principal::User("a".into()), 32);
        assert_eq!(shares.room(&stranger("10.0.0.1")), 12);
    }

    #[test]
    fn one_stranger_does_not_hide_the_warnings_about_another() {
        let warnings = EventLimit::new(40);
        let [first, second] = [1, 2].map(|last| Principal::stranger([10, 0, 0, last].into()));
        let count = (0..1000).filter(|_| warnings.admit(&first)).count();
        assert_eq!(count, 20);
        assert!(warnings.admit(&second));
        assert_eq!(shorten(&"€".repeat(1000)).len(), TEXT_LEN_MAX - 1);
    }
}

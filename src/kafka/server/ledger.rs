//! What each user holds of the limits on groups, transactions and partitions.
//!
//! These things outlive connections, so they need an owner. A group, a transactional id or a topic
//! belongs to the user who has last made it grow. The ledger knows only the owners. It measures the
//! sizes when it needs them, so it does not have to hear of deletions and expiries.
//!
//! The owners are stored in the background, so that they survive a restart and a change of the
//! coordinator. The key of a record is the number of the [`Kind`] and the name, and the value is the
//! user. What has no owner counts only for the total.

use crate::Result;
use crate::broker::Broker;
use crate::broker::partition::Change;
use crate::consumer::table::Table;
use crate::coordinator::Pool;
use crate::kafka::server::shares::{Principal, Shares};
use crate::kafka::server::stored::StoredTable;
use crate::storage::topic_kind::OWNERS_TOPIC;
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A measurement counts as exact until it is this many times as old as it has taken. So a user who
/// is refused again and again cannot keep the coordinator busy.
const MEASUREMENT_COST_FACTOR: u32 = 20;
/// For so long, a measurement is good enough to grant something.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(1);

/// The owners of things that are gone are removed when their count has doubled, and grown by this.
const CLEANUP_GROWTH_MIN: usize = 1000;

/// A limit of which each user gets a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Limit {
    Coordinator(Pool),
    GroupSettings,
    Partitions,
}

/// What can have an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Group = 1,
    TransactionalId = 2,
    Topic = 3,
}

impl Limit {
    /// Together, these know all things that exist.
    const OF_EXISTENCE: [Self; 5] = [
        Self::Coordinator(Pool::Members),
        Self::Coordinator(Pool::Groups),
        Self::Coordinator(Pool::TransactionalIds),
        Self::GroupSettings,
        Self::Partitions,
    ];

    /// The name in events and metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Coordinator(Pool::Members) => "member_bytes",
            Self::Coordinator(Pool::Assignments) => "assigned_partitions",
            Self::Coordinator(Pool::Groups) => "groups",
            Self::Coordinator(Pool::Offsets) => "offset_bytes",
            Self::Coordinator(Pool::TransactionalIds) => "transactional_ids",
            Self::Coordinator(Pool::OpenTransactions) => "transaction_bytes",
            Self::GroupSettings => "group_settings",
            Self::Partitions => "partitions",
        }
    }

    fn key(self, name: &Arc<str>) -> Key {
        let kind = match self {
            Self::Coordinator(Pool::TransactionalIds | Pool::OpenTransactions) => {
                Kind::TransactionalId
            }
            Self::Coordinator(_) | Self::GroupSettings => Kind::Group,
            Self::Partitions => Kind::Topic,
        };
        (kind, name.clone())
    }
}

/// Knows the limits, and how much of them is in use.
pub(crate) trait Meter {
    fn max(&self, limit: Limit) -> usize;

    /// What each group, transactional id or topic holds of a limit.
    fn measure(&self, limit: Limit) -> Result<Vec<(Arc<str>, usize)>>;
}

/// What a request is about to add.
#[derive(Clone)]
pub(crate) struct Demand {
    pub(crate) principal: Principal,
    pub(crate) limit: Limit,
    /// What grows. `None`: things of any owners grow, and keep their owners.
    pub(crate) name: Option<Arc<str>>,
    pub(crate) amount: usize,
    /// How many servers can grant such a demand at the same time. Each has a part of the share.
    pub(crate) server_count: usize,
}

/// A demand that was granted. It counts until this is dropped, and then a measurement finds it.
pub(crate) struct Claim<'a>(&'a Ledger, u64);

type Key = (Kind, Arc<str>);

pub(crate) struct Ledger {
    stored: StoredTable,
    state: Mutex<State>,
    has_ended_claim: Condvar,
}

#[derive(Default)]
struct State {
    owners: HashMap<Key, Arc<str>>,
    /// The changes of `owners` that are not stored yet.
    unstored: HashMap<Key, Option<Arc<str>>>,
    /// The count of `owners` after the last cleanup.
    cleaned_count: usize,
    measurements: BTreeMap<Limit, Measurement>,
    /// By their numbers.
    claims: BTreeMap<u64, Demand>,
    claim_count: u64,
}

struct Measurement {
    /// Includes all that was granted since.
    shares: Shares,
    at: Instant,
    cost: Duration,
}

impl Demand {
    fn room(&self, shares: &Shares) -> usize {
        shares.share(&self.principal) / self.server_count
    }
}

impl Ledger {
    pub(crate) fn new(broker: &Broker) -> Self {
        Self {
            stored: StoredTable::new(broker, OWNERS_TOPIC),
            state: Mutex::default(),
            has_ended_claim: Condvar::new(),
        }
    }

    /// Grants a demand, or returns how much the principal could have got.
    pub(crate) fn claim(
        &self,
        meter: &dyn Meter,
        demand: Demand,
    ) -> Result<Result<Claim<'_>, usize>> {
        let (principal, limit) = (&demand.principal, demand.limit);
        let mut state = self.state.lock();
        // Each broker of a cluster creates topics, and sees those of the others only when they are
        // done. So a user gets one at a time, and by an exact measurement.
        let is_for_topic = limit == Limit::Partitions && *principal != Principal::Anyone;
        self.has_ended_claim.wait_while(&mut state, |state| {
            let mut claims = state.claims.values();
            is_for_topic && claims.any(|it| it.limit == limit && it.principal == *principal)
        });
        let is_good = state.measurements.get(&limit).is_some_and(|last| {
            let (age, fits) = (
                last.at.elapsed(),
                demand.amount <= demand.room(&last.shares),
            );
            age < last.cost * MEASUREMENT_COST_FACTOR
                || age < MEASUREMENT_AGE_MAX && fits && !is_for_topic
        });
        if !is_good {
            state.measure(meter, limit)?;
        }
        let measurement = state.measurements.get_mut(&limit);
        let shares = &mut measurement.expect("it was measured").shares;
        if demand.amount > demand.room(shares) {
            return Ok(Err(demand.room(shares)));
        }
        shares.take(principal, demand.amount);
        if let (Principal::User(user), Some(name)) = (principal, &demand.name) {
            state.set_owner(limit.key(name), Some(user.clone()));
        }
        state.claim_count += 1;
        let number = state.claim_count;
        state.claims.insert(number, demand);
        // After an error, the next claim tries again.
        let _ = state.clean_up_if_due(meter);
        Ok(Ok(Claim(self, number)))
    }

    /// Makes the next claim measure again, because the caller has freed something.
    pub(crate) fn forget_measurement(&self, limit: Limit) {
        self.state.lock().measurements.remove(&limit);
    }

    /// Keeps those of `items` whose names belong to a user.
    pub(crate) fn retain_owned<T>(
        &self,
        limit: Limit,
        user: &str,
        items: &mut Vec<T>,
        name_of: fn(&T) -> &Arc<str>,
    ) {
        let owners = &self.state.lock().owners;
        items.retain(|it| {
            owners
                .get(&limit.key(name_of(it)))
                .is_some_and(|owner| **owner == *user)
        });
    }

    /// Stores the changes of owners.
    pub(crate) fn store(&self) -> Result<()> {
        let unstored = self.state.lock().unstored.clone();
        let change = |((kind, name), user): (&Key, &Option<Arc<str>>)| Change {
            key: [&[*kind as u8], name.as_bytes()].concat(),
            value: user.as_ref().map(|user| user.as_bytes().to_vec()),
        };
        let changes = Vec::from_iter(unstored.iter().map(change));
        self.stored.store(&changes)?;
        let is_new = |key: &Key, user: &mut Option<_>| unstored.get(key) != Some(user);
        self.state.lock().unstored.retain(is_new);
        Ok(())
    }

    /// Takes over the owners that any server has stored.
    ///
    /// This must not run beside [`Ledger::store`], or it could miss the owners that are being stored.
    pub(crate) fn refresh(&self) -> Result<()> {
        self.stored.read_if_changed(|table| {
            let entries = table.into_iter().flat_map(<Table>::iter);
            let mut owners = HashMap::from_iter(entries.filter_map(decode));
            let mut state = self.state.lock();
            for (key, user) in &state.unstored {
                match user {
                    Some(user) => owners.insert(key.clone(), user.clone()),
                    None => owners.remove(key),
                };
            }
            let old = std::mem::replace(&mut state.owners, owners);
            drop(state);
            drop(old);
            Ok(())
        })
    }
}

fn decode((key, user): (&[u8], &[u8])) -> Option<(Key, Arc<str>)> {
    let (number, name) = key.split_first()?;
    let kinds = [Kind::Group, Kind::TransactionalId, Kind::Topic];
    let kind = kinds.into_iter().find(|it| *it as u8 == *number)?;
    let (name, user) = (str::from_utf8(name).ok()?, str::from_utf8(user).ok()?);
    Some(((kind, name.into()), user.into()))
}

impl State {
    fn set_owner(&mut self, key: Key, user: Option<Arc<str>>) {
        let old = match &user {
            Some(user) => self.owners.insert(key.clone(), user.clone()),
            None => self.owners.remove(&key),
        };
        if old != user {
            self.unstored.insert(key, user);
        }
    }

    fn measure(&mut self, meter: &dyn Meter, limit: Limit) -> Result<()> {
        let (start, mut shares) = (Instant::now(), Shares::new(meter.max(limit)));
        for (name, amount) in meter.measure(limit)? {
            let owner = self.owners.get(&limit.key(&name)).cloned();
            shares.take(&owner.map_or(Principal::Anyone, Principal::User), amount);
        }
        for claim in self.claims.values().filter(|it| it.limit == limit) {
            shares.take(&claim.principal, claim.amount);
        }
        let measurement = Measurement {
            shares,
            at: Instant::now(),
            cost: start
                .elapsed()
                .min(MEASUREMENT_AGE_MAX / MEASUREMENT_COST_FACTOR),
        };
        self.measurements.insert(limit, measurement);
        Ok(())
    }

    fn clean_up_if_due(&mut self, meter: &dyn Meter) -> Result<()> {
        if self.owners.len() < 2 * self.cleaned_count + CLEANUP_GROWTH_MIN {
            return Ok(());
        }
        let claims = self.claims.values();
        let claimed = claims.filter_map(|it| Some(it.limit.key(it.name.as_ref()?)));
        let mut existing = HashSet::<Key>::from_iter(claimed);
        for limit in Limit::OF_EXISTENCE {
            existing.extend(meter.measure(limit)?.iter().map(|(it, _)| limit.key(it)));
        }
        let gone = self.owners.keys().filter(|key| !existing.contains(key));
        for key in Vec::from_iter(gone.cloned()) {
            self.set_owner(key, None);
        }
        self.cleaned_count = self.owners.len();
        Ok(())
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let Self(ledger, number) = self;
        ledger.state.lock().claims.remove(number);
        ledger.has_ended_claim.notify_all();
    }
}

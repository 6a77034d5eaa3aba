//! Runs a test a second time, with a broker of `Broker::connect` in place of its own.
//!
//! That broker is connected to a server in this process. If `ANNALS_DISPOSABLE_KAFKA` has an
//! address, it is connected there instead, and **all topics and groups there are deleted**.
#![allow(dead_code, unused_macros, reason = "each test program uses a part")]
#![allow(unreachable_pub, reason = "nothing outside can use a test")]

use annals::{Broker, Consumer, Delivery, RecordStream, Records, Result};
use std::cell::RefCell;
use std::time::Duration;

/// Adds a test `connected::NAME` for each of these tests.
macro_rules! also_connected {
    ($($name:ident),* $(,)?) => {
        #[cfg(all(feature = "client", feature = "kafka"))]
        mod connected {
            $(#[test]
            fn $name() -> impl std::process::Termination {
                crate::connect::run(super::$name)
            })*
        }
    };
}

thread_local!(static CONNECTED: RefCell<Option<Broker>> = const { RefCell::new(None) });

/// More than the round trips from joining a group, over a reset, to the first record.
const ROUND_TRIPS_MAX: usize = 8;

fn connected() -> Option<Broker> {
    CONNECTED.with_borrow(Clone::clone)
}

pub fn is_connected() -> bool {
    connected().is_some()
}

/// The connected broker in the second run of a test, and otherwise `own`.
pub fn or_connected(own: Broker) -> Broker {
    connected().unwrap_or(own)
}

/// The address of the brokers that are not annals, if the tests run against such.
pub fn foreign_address() -> Option<String> {
    std::env::var("ANNALS_DISPOSABLE_KAFKA").ok()
}

#[cfg(all(feature = "client", feature = "kafka"))]
pub fn run<T>(test: impl FnOnce() -> T) -> T {
    static FOREIGN: std::sync::Mutex<()> = std::sync::Mutex::new(());
    /// Lets the members of a failed test leave, too.
    struct Close(Broker);
    impl Drop for Close {
        fn drop(&mut self) {
            CONNECTED.set(None);
            let _ = self.0.close();
        }
    }
    let (_turn, _server);
    let broker = if let Some(address) = foreign_address() {
        _turn = FOREIGN.lock();
        let broker = Broker::connect(address).unwrap();
        for name in broker.groups().unwrap() {
            // A static member stays until its session ends.
            crate::support::wait::retry(Duration::from_secs(120), || broker.delete_group(&name));
        }
        for name in broker.topics().unwrap() {
            broker.delete_topic(&name).unwrap();
        }
        broker
    } else {
        let served = Broker::options().open_in_memory().unwrap();
        _server = annals::kafka::KafkaServer::bind(&served, "127.0.0.1:0").unwrap();
        Broker::connect(_server.address().to_string()).unwrap()
    };
    CONNECTED.set(Some(broker.clone()));
    let _close = Close(broker);
    test()
}

/// Calls `poll` once. With a connected broker, calls it after each round trip until it finds
/// something, so that the result does not depend on the speed of the network.
pub fn settle<T>(mut poll: impl FnMut() -> Result<T>, is_found: impl Fn(&T) -> bool) -> Result<T> {
    let Some(broker) = connected() else {
        return poll();
    };
    for _ in 0..ROUND_TRIPS_MAX {
        broker.maintain();
        let polled = poll()?;
        if is_found(&polled) {
            return Ok(polled);
        }
    }
    poll()
}

/// A poll without a timeout that finds what was stored before it.
pub trait PollNow {
    type Output;

    fn poll_now(&mut self) -> Result<Self::Output>;
}

impl PollNow for Consumer {
    type Output = Records;

    fn poll_now(&mut self) -> Result<Records> {
        settle(|| self.poll(Duration::ZERO), |records| !records.is_empty())
    }
}

impl<T> PollNow for RecordStream<T> {
    type Output = Option<Delivery<T>>;

    fn poll_now(&mut self) -> Result<Self::Output> {
        settle(|| self.poll(Duration::ZERO), Option::is_some)
    }
}

/// The count of records in one poll. With a connected broker it is that of all polls, because the
/// records of several partitions need not arrive together.
pub fn count_now(consumer: &mut Consumer) -> usize {
    let mut poll = || consumer.poll_now().unwrap().len();
    let first = poll();
    let more = std::iter::repeat_with(poll).take(if is_connected() { usize::MAX } else { 0 });
    first + more.take_while(|count| *count > 0).sum::<usize>()
}

//! `Broker::connect`: what only a connection can show.
//!
//! The tests of producers, consumers and groups also run through a connection, under the name
//! `connected` in their own programs.

#[macro_use]
#[path = "../support/connect.rs"]
mod connect;

#[cfg(feature = "cluster")]
mod cluster;
mod faults;
mod handles;
mod security;
#[path = "../support/mod.rs"]
mod support;

use annals::client::ClientOptions;
use annals::kafka::{KafkaOptions, KafkaServer};
use annals::{Broker, ErrorKind, Partition, Record, Result, TopicOptions};
use std::time::Duration;
use support::wait::wait_until;

/// Longer than anything takes on a busy machine.
const LONG: Duration = Duration::from_secs(60);

/// A broker in memory, and its server.
struct Served {
    broker: Broker,
    server: KafkaServer,
}

impl Served {
    fn new(options: KafkaOptions) -> Self {
        let broker = Broker::options().open_in_memory().unwrap();
        let server = options.bind(&broker, "127.0.0.1:0").unwrap();
        Self { broker, server }
    }

    fn connect(&self, options: ClientOptions) -> Result<Broker> {
        options.connect(self.server.address().to_string())
    }
}

#[track_caller]
fn kind<T>(result: Result<T>) -> ErrorKind {
    result.err().expect("an error").kind()
}

/// All values of a partition.
fn values(log: &Partition) -> Vec<String> {
    let records = log.read(log.log_start_offset()).flat_map(Result::unwrap);
    records
        .map(|it| String::from_utf8(it.value().to_vec()).unwrap())
        .collect()
}

fn numbers(range: std::ops::Range<u64>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

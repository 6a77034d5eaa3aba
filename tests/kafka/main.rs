//! The Kafka server, through sockets: records, groups, administration, security, and hostile clients.
//!
//! Real clients are in `tests/interop`.
#![allow(unreachable_pub, reason = "nothing outside can use a test")]

#[macro_use]
mod client;

mod admin;
#[cfg(feature = "cluster")]
mod cluster;
#[cfg(feature = "testing")]
mod faults;
mod frames;
mod groups;
mod records;
mod rights;
mod security;
mod settings;
mod shares;
#[path = "../support/mod.rs"]
mod support;
mod transactions;
mod versions;

use annals::kafka::{KafkaOptions, KafkaServer};
use annals::{Broker, TopicOptions};
use client::Client;
use std::time::Duration;
use support::wait::wait_for;

/// Longer than anything takes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A broker in memory with the topic "orders" of two partitions, and its server.
struct Fixture {
    broker: Broker,
    server: KafkaServer,
}

impl Fixture {
    fn new() -> Self {
        Self::with(KafkaOptions::new())
    }

    fn with(options: KafkaOptions) -> Self {
        let broker = Broker::options().open_in_memory().unwrap();
        let two = TopicOptions::new().partitions(2);
        broker.create_topic("orders", two).unwrap();
        let server = options.bind(&broker, "127.0.0.1:0").unwrap();
        Self { broker, server }
    }

    fn client(&self) -> Client {
        Client::connect(self.server.address())
    }
}

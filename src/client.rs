//! Connects to running brokers: those of annals, or of Apache Kafka 4.
//!
//! [`Broker::connect`](crate::Broker::connect) returns a [`Broker`](crate::Broker) without a
//! directory. Its producers, consumers and transactions are the same types as ever, so a program that
//! outgrows one process changes one line.
//!
#![doc = example!(server)]
//! let broker = Broker::connect(&address)?; // was: Broker::open("data")?
//! let orders = broker.ensure_topic("orders", TopicOptions::new())?;
//! broker.producer().build()?.send(&orders, Record::new("42"))?.wait()?;
//!
//! let mut billing = broker.consumer().group("billing").subscribe(["orders"]).build()?;
//! assert_eq!(billing.poll(Duration::from_secs(60))?.len(), 1);
//! billing.commit().wait()?;
//! broker.close()?;
#![doc = example!(end)]
//!
//! [`ClientOptions`] has TLS and logins. `docs/kafka.md` lists what differs from a directory.

pub use crate::kafka::client::{ClientOptions, ClientTls, Mechanism};

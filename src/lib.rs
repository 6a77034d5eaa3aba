//! An embeddable commit log: Kafka's model as a library, with no server to run.
//!
//! A [`Broker`] is a directory of topics. A [`Producer`] sends records to them. A [`RecordStream`]
//! reads them one by one, and a [`Consumer`] many at a time, alone or as a member of a group whose
//! members share the work.
//! What was acknowledged survives a power cut, unless a weaker level was asked for.
//!
//! ```
//! use annals::{Broker, Record, TopicOptions};
//!
//! # fn main() -> annals::Result<()> {
//! # let directory = std::env::temp_dir().join(format!("annals-orders-{}", std::process::id()));
//! // Creates the directory, locks it, and recovers what is there.
//! let broker = Broker::open(&directory)?;
//! let orders = broker.ensure_topic("orders", TopicOptions::new().partitions(3))?;
//!
//! // The receipt completes when the record is durable. `receipt.await` does the same.
//! let producer = broker.producer().build()?;
//! let receipt = producer.send(&orders, Record::new("42").key("alice"))?;
//! let stored = receipt.wait()?;
//! println!("stored in partition {} at offset {}", stored.partition(), stored.offset());
//!
//! // A group's members share the partitions. The group resumes at its committed offsets.
//! // A service would leave out `until_end`, and wait for more records.
//! let billing = broker.consumer().group("billing").subscribe(["orders"]);
//! let mut billing = billing.until_end().stream()?;
//! for order in billing.iter() {
//!     let order = order?;
//!     println!("{} {}", order.offset(), order.value().escape_ascii());
//!     order.ack();
//! }
//! billing.close()?; // commits what was acknowledged
//! # let observer = broker.consumer().group("billing").assign([("orders", 0)]).build()?;
//! # assert_eq!(observer.committed(("orders", stored.partition()))?, Some(1.into()));
//! broker.close()?;
//! # std::fs::remove_dir_all(&directory)?;
//! # Ok(())
//! # }
//! ```
//!
//! Below all this is the [`Partition`]: a log of records with consecutive offsets, in a directory
//! of its own. It can be used alone.
//!
//! ```
//! use annals::{Partition, Record};
//!
//! # fn main() -> annals::Result<()> {
//! # let directory = std::env::temp_dir().join(format!("annals-log-{}", std::process::id()));
//! let log = Partition::open(&directory)?;
//!
//! // One batch: all of it is stored, or nothing.
//! let batch = [Record::new("42").key("alice"), Record::new("43").key("bob")];
//! let appended = log.append(batch).wait()?;
//!
//! // Only if nobody has appended meanwhile. Otherwise this fails with `ErrorKind::Conflict`.
//! log.append_if(appended.next_offset(), [Record::new("44").key("alice")]).wait()?;
//!
//! // From an offset to the end, some batches at a time.
//! # let mut count = 0;
//! for records in log.read(appended.offset()) {
//!     for record in &records? {
//!         println!("{} {}", record.offset(), record.value().escape_ascii());
//!         # count += 1;
//!     }
//! }
//! # assert_eq!(count, 3);
//! log.close()?;
//! # std::fs::remove_dir_all(&directory)?;
//! # Ok(())
//! # }
//! ```
//!
//! # Where to look
//!
//! - [`TopicOptions`]: how long records are kept, and how large files and batches are.
//!   [`BrokerOptions`]: limits for all topics together.
//! - [`TypedTopic`]: send and receive your own types, as JSON or in another [`Format`].
//! - [`RecordStream`]: an async stream of events, with safe commits, retries and dead letters.
//! - [`ProducerOptions`]: linger, batches, partitioners. [`Receipt`]: when a record is stored.
//! - [`ConsumerOptions`]: groups, where to begin, how much a poll returns. [`Assignor`]: which
//!   member gets which partition.
//! - [`Transaction`]: records for several partitions and a consumer's offsets, all or nothing.
//! - [`Compaction`] and [`Table`]: topics that keep the last value of each key, and such a topic in
//!   memory.
//! - [`Durability`]: what a record survives.
//! - [`Error::kind`]: what to do about an error. [`Health`] and `tracing` events: what fails in the
//!   background.
//! - `streams` (a feature): process records with a state for each key, and send each result exactly
//!   once.
//! - [`Compression`] (the feature `compression`, or `gzip`, `snappy`, `lz4` and `zstd` alone):
//!   Kafka's codecs for batches.
//! - `kafka` (a feature): a server, so that Kafka's clients can use a broker.
//! - `testing` (a feature): a Kafka in memory for one test, with faults on command.
//! - `client` (a feature): `Broker::connect`, the same handles for running brokers or for Kafka.
//! - `cluster` (a feature): brokers that replicate records, so that one of them can fail.
//! - [`disk`] and [`Clock`]: the disk and the time, which a test can replace. The simulated disk
//!   needs the feature `sim`.
//!
//! Most options can be found by Kafka's names, for example `linger.ms`.
//!
//! # Threads
//!
//! Calls block. Receipts, streams of records, the polls of consumers and `close_async` can be
//! awaited, with any runtime. A broker has at most two threads of its own, and one more while a
//! `close_async` runs. With [`Maintenance::Manual`] it has none. In a cluster or with a connection
//! it has some more. A program that forks has to open its brokers afterwards.
//!
//! # How it is built
//!
//! `docs/design.md` in the repository has the modules, and the way of a record through them.

// On docs.rs, each item says which feature it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
// In the published package, unit tests and doctests are left out without the features that they use.
#![cfg_attr(any(test, doctest), cfg(all(feature = "sim", feature = "streams")))]

// The module `support` is shared with the integration tests, which know the crate by this name.
#[cfg(test)]
extern crate self as annals;

// First, because the examples of `error` use it.
#[macro_use]
mod macros;

#[macro_use]
mod error;

mod backup;
mod broker;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "cluster")]
pub mod cluster;
mod consumer;
mod coordinator;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "kafka")]
pub mod kafka;
// Only the server is public there.
#[cfg(all(feature = "client", not(feature = "kafka")))]
mod kafka;
mod producer;
mod record;
mod storage;
#[cfg(feature = "streams")]
pub mod streams;
#[cfg(test)]
#[path = "../tests/support/mod.rs"]
mod support;
mod sys;
#[cfg(feature = "testing")]
pub mod testing;
mod topic_partition;
mod transaction;

#[cfg(feature = "cli")]
pub use storage::dump;
pub use sys::disk;

pub use backup::BackupReport;
pub use broker::group::{
    Assignor, GroupDescription, GroupPartition, GroupState, MemberDescription,
};
pub use broker::partition::Reader;
pub use broker::partition::{Partition, PartitionOptions, PartitionStats, Segment};
pub use broker::topic::Topic;
pub use broker::typed::{Format, Json, TypedTopic};
pub use broker::{Broker, BrokerOptions, OpenTransaction};
pub use consumer::table::Table;
pub use consumer::{Consumer, ConsumerOptions, Delivery, Rebalance, RecordStream, Reset, StartAt};
pub use coordinator::CommittedOffset;
pub use error::{Cause, Error, ErrorKind, Result};
pub use producer::{Partitioner, Producer, ProducerOptions};
pub use record::{
    AsRecord, Batch, Compression, Header, Isolation, OwnedRecord, OwnedRecordIter, Record,
    RecordBuf, RecordIter, RecordRef, Records, Timestamp, TimestampSource, TopicPartition,
};
pub use storage::log::RecoveryReport;
pub use storage::segment::Damage;
pub use storage::settings::{Compaction, Retention, SettingKind, TopicOptions, TopicSetting};
pub use sys::clock::Clock;
pub use sys::health::{Activity, Failure, Health, SyncTimes};
pub use sys::receipt::{Durability, Receipt, Stored};
pub use sys::schedule::Maintenance;
pub use transaction::{Transaction, TransactionOptions, TransactionalProducer};

/// The file formats of annals.
///
#[doc = include_str!("../docs/format.md")]
#[cfg(doc)]
pub mod format {}

/// Runs the examples in the README and in `docs/` as doctests.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../README.md")]
    struct Readme;
    #[doc = include_str!("../docs/cookbook.md")]
    struct Cookbook;
    #[doc = include_str!("../docs/speed.md")]
    struct Speed;
    #[doc = include_str!("../docs/streams.md")]
    struct Streams;
    #[cfg(feature = "cluster")]
    #[doc = include_str!("../docs/cluster.md")]
    struct Cluster;
    #[cfg(feature = "kafka")]
    #[doc = include_str!("../docs/kafka.md")]
    struct Kafka;
    #[cfg(feature = "kafka")]
    #[doc = include_str!("../docs/server.md")]
    struct Server;
    #[cfg(all(feature = "cluster", feature = "testing"))]
    #[doc = include_str!("../docs/testing.md")]
    struct Testing;
}

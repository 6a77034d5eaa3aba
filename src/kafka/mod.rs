//! A server that speaks Kafka's protocol, so that Kafka's clients can use a broker.
//!
//! ```
//! # #[cfg(feature = "kafka")] {
//! use annals::{Broker, kafka::KafkaServer};
//!
//! let broker = Broker::options().open_in_memory()?;
//! let server = KafkaServer::bind(&broker, "127.0.0.1:0")?;
//! println!("bootstrap.servers={}", server.address());
//! # }
//! # Ok::<(), annals::Error>(())
//! ```
//!
//! The program can go on using the broker's own handles beside the server. `docs/kafka.md` says
//! what works, and what differs from Apache Kafka. `docs/server.md` has rights and limits.

// Before the modules that use its macros.
#[macro_use]
pub(crate) mod protocol;

#[cfg(feature = "client")]
pub(crate) mod client;
#[cfg(feature = "kafka")]
pub(crate) mod server;

#[cfg(all(feature = "kafka", fuzzing))]
pub use server::DirectConnection;
#[cfg(feature = "kafka")]
pub use server::{
    Access, KafkaOptions, KafkaServer, Listener, MissingTopics, Operation, Resource, ServerTls,
};

//! A server that speaks Kafka's protocol, so that Kafka's clients can use a broker.
//!
//! ```
//! use annals::{Broker, kafka::KafkaServer};
//!
//! let broker = Broker::options().open_in_memory()?;
//! let server = KafkaServer::bind(&broker, "127.0.0.1:0")?;
//! println!("bootstrap.servers={}", server.address());
//! # Ok::<(), annals::Error>(())
//! ```
//!
//! The program can go on using the broker's own handles beside the server. `docs/kafka.md` says
//! what works, and what differs from Apache Kafka. `docs/server.md` has rights and limits.

// The modules from top to bottom. Each uses only those below it.
//
//     server        the listeners and the threads
//     connection    one socket: frames in, frames out, and their timeouts
//     apis          the table of API keys, and a request on its way to a response
//     transactions  groups  offsets  heartbeats  classic
//     produce  fetch  metadata  topics  replicas  configs  sasl  acls
//                   one `async fn` for each API. They know no socket and need no runtime
//     coordination  the way of such a function to the coordinator of the groups
//     quotas        what such a function claims before it makes something grow
//     call          what such a function can use: the broker, the client, permissions, a timeout
//     leaders  options  gate  ledger  users  group_settings
//     stored  listener  acl  access  tls  memory  partition_lists  error_codes  socket  gaps  stats
//     shares

mod access;
mod acl;
mod acls;
mod apis;
mod call;
mod classic;
mod configs;
mod connection;
mod coordination;
mod error_codes;
mod fetch;
mod gaps;
mod gate;
mod group_settings;
mod groups;
mod heartbeats;
mod leaders;
mod ledger;
mod listener;
mod memory;
mod metadata;
mod offsets;
mod options;
mod partition_lists;
mod produce;
mod quotas;
mod replicas;
mod sasl;
mod server;
mod shares;
mod socket;
#[cfg_attr(
    not(feature = "http"),
    allow(dead_code, reason = "only metrics read them")
)]
mod stats;
mod stored;
mod tls;
mod topics;
mod transactions;
mod users;

use crate::protocol::{codes, scram, wire};

pub use access::{Access, Operation, Resource};
#[cfg(fuzzing)]
pub use apis::DirectConnection;
pub use listener::Listener;
pub use options::{KafkaOptions, MissingTopics};
pub use server::KafkaServer;
#[cfg(feature = "http")]
pub(crate) use stats::{Figures, Stats};
pub use tls::ServerTls;

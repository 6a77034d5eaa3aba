//! The backend of a broker that is connected to other processes by Kafka's protocol.

// The modules from top to bottom. Each uses only those below it.
//
//     backend        the `Backend` and the `Route` that the handles use
//     transactions   the requests of a transactional producer
//     descriptions   listing, describing and deleting groups
//     groups         a thread for each group, which sends its commits and heartbeats in order
//     member         the state of a member of KIP-848
//     appends        a queue for each partition, sent by an idempotent producer
//     reads          fetches and lookups of offsets
//     lanes          a thread for each broker, and one that retries
//     topics         the known topics and their leaders, and their administration
//     network        finds the broker for a request, keeps idle connections, and retries
//     connection     one socket, with TLS and the login
//     options  errors

mod appends;
mod backend;
mod connection;
mod descriptions;
mod errors;
mod groups;
mod lanes;
mod member;
mod network;
mod options;
mod reads;
mod topics;
mod transactions;

pub use options::{ClientOptions, ClientTls, Mechanism};

use crate::Result;
use crate::broker::Broker;

impl Broker {
    /// Connects to running brokers of annals or of Apache Kafka 4.
    ///
    /// `addresses` has one or more `host:port`, separated by commas. One broker that responds is
    /// enough, because its metadata lists the others. For TLS and logins, see [`ClientOptions`].
    ///
    /// The handle has no data directory. Features that need one fail with `Unsupported`, for
    /// example backups, [`append_if`](crate::Partition::append_if), custom assignors and stream
    /// processes. A poll with a zero timeout returns only records that have arrived already. Call
    /// [`close`](Self::close) before the process ends, because records may still be in flight.
    ///
    #[doc = example!(server)]
    /// let broker = Broker::connect(&address)?; // for example "kafka-1:9092,kafka-2:9092"
    /// broker.create_topic("orders", TopicOptions::new())?;
    /// assert_eq!(broker.topics()?, ["orders"]);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `InvalidInput`: an address is malformed.
    /// - `Unavailable`: none of the brokers responds. Each is tried once.
    /// - `PermissionDenied`: the login or the broker's certificate was refused.
    /// - `Unsupported`: the broker is too old.
    #[doc(alias = "bootstrap.servers")]
    pub fn connect(addresses: impl AsRef<str>) -> Result<Self> {
        ClientOptions::new().connect(addresses)
    }
}

impl ClientOptions {
    /// Like [`Broker::connect`], with these options.
    ///
    /// # Errors
    /// As for [`Broker::connect`]. `InvalidInput` also for a timeout outside of its bounds.
    pub fn connect(self, addresses: impl AsRef<str>) -> Result<Broker> {
        backend::connect(self, addresses.as_ref())
    }
}

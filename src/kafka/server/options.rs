//! The options of a server, and their limits.

use crate::Result;
use crate::kafka::server::access::Access;
use crate::kafka::server::gate::Authorizer;
use crate::kafka::server::listener::Listener;
use crate::kafka::server::tls::ServerTls;
use crate::storage::settings::TopicOptions;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The options of a [`KafkaServer`](super::KafkaServer).
///
/// ```
/// use annals::{Broker, TopicOptions, kafka::KafkaServer};
///
/// let broker = Broker::options().open_in_memory()?;
/// let server = KafkaServer::options()
///     .topic_defaults(TopicOptions::new().partitions(4))
///     .user("alice", "secret")
///     .bind(&broker, "127.0.0.1:0")?;
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone)]
pub struct KafkaOptions {
    /// The port that `bind` names.
    pub(crate) first: Listener,
    pub(crate) further: Vec<Listener>,
    pub(crate) missing_topics: MissingTopics,
    pub(crate) topic_defaults: TopicOptions,
    /// By user. The server takes them out when it starts, and keeps only what it derives.
    pub(crate) passwords: BTreeMap<String, String>,
    pub(crate) authorizer: Option<Arc<Authorizer>>,
    pub(crate) allows_insecure: bool,
    pub(crate) allows_fewer_replicas: bool,
    #[cfg(feature = "testing")]
    pub(crate) faults: Option<Arc<super::faults::Faults>>,
    pub(crate) request_bytes_max: usize,
    pub(crate) memory_bytes_max: usize,
    pub(crate) connections_max: usize,
    pub(crate) idle_max: Duration,
    pub(crate) partitions_max: usize,
    pub(crate) topic_partitions_max: u32,
}

/// What a server does when a client asks for a missing topic.
///
/// ```
/// use annals::kafka::{KafkaOptions, MissingTopics};
///
/// // A mistyped name does not become a topic.
/// let options = KafkaOptions::new().missing_topics(MissingTopics::Refuse);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum MissingTopics {
    /// Create it, if the client asks for that and may create the topic.
    ///
    /// Most producers ask for it.
    #[default]
    Create,
    /// Tell the client that there is no such topic.
    Refuse,
}

impl Default for KafkaOptions {
    fn default() -> Self {
        Self {
            first: Listener::default(),
            further: Vec::new(),
            missing_topics: MissingTopics::Create,
            topic_defaults: TopicOptions::new(),
            passwords: BTreeMap::new(),
            authorizer: None,
            allows_insecure: false,
            allows_fewer_replicas: false,
            #[cfg(feature = "testing")]
            faults: None,
            request_bytes_max: 100 << 20,
            memory_bytes_max: 512 << 20,
            connections_max: 4096,
            idle_max: Duration::from_secs(600),
            partitions_max: 30_000,
            topic_partitions_max: 4000,
        }
    }
}

impl KafkaOptions {
    /// The default options: no TLS, no users, and topics are created on first use.
    pub fn new() -> Self {
        Self::default()
    }

    /// The `host:port` at which clients reach this server.
    ///
    /// A client connects to a bootstrap address first, and then to the addresses that the brokers
    /// advertise. The default is the IP address and port at which the client has arrived. Set it
    /// behind a port mapping, or if the certificate names a host. A broker of a cluster needs it
    /// if it listens on all interfaces.
    #[doc(alias = "advertised.listeners")]
    #[must_use]
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.first.advertised = Some(address.into());
        self
    }

    /// Adds a further port.
    #[doc(alias = "listeners")]
    #[must_use]
    pub fn listener(mut self, listener: Listener) -> Self {
        self.further.push(listener);
        self
    }

    /// Adds a user. A server with users serves only clients that have logged in.
    ///
    /// Clients log in by SASL, with `PLAIN`, `SCRAM-SHA-256` or `SCRAM-SHA-512`. Without
    /// [TLS](Self::tls), `PLAIN` sends the password unencrypted. A user who may alter the
    /// cluster can add more users with Kafka's tools, and these are stored in the broker.
    #[doc(alias = "sasl")]
    #[must_use]
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.passwords.insert(name.into(), password.into());
        self
    }

    /// Lets a function decide what each client may do.
    ///
    /// The function is called on the threads of the connections, for each topic of each request, so
    /// it has to be fast.
    ///
    /// Kafka's access control lists, which clients create, allow more than the function, and deny
    /// what it allows. But they deny nothing to a client whom the function lets alter the cluster.
    /// Without a function, each client may use each resource that no list covers.
    ///
    /// ```
    /// use annals::kafka::{KafkaOptions, Operation, Resource};
    ///
    /// let options = KafkaOptions::new()
    ///     .user("admin", "secret")
    ///     .user("till", "another secret")
    ///     .authorize(|access| match (access.user, access.operation, access.resource) {
    ///         (Some("admin"), ..) => true,
    ///         (Some("till"), Operation::Write, Resource::Topic("orders")) => true,
    ///         _ => false,
    ///     });
    /// ```
    #[doc(alias = "acl")]
    #[must_use]
    pub fn authorize(
        mut self,
        is_allowed: impl Fn(&Access<'_>) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.authorizer = Some(Arc::new(is_allowed));
        self
    }

    /// Lets the server listen beyond loopback although it lacks TLS or users.
    ///
    /// Without users, everybody who can reach the address can read and delete all records. Without
    /// TLS, everybody who can see the traffic can read it.
    #[must_use]
    pub fn allow_insecure(mut self) -> Self {
        self.allows_insecure = true;
        self
    }

    /// Accepts topics that ask for more replicas than there are.
    ///
    /// They get as many as all others. So one broker for development can take the topics of
    /// production. By default, such a topic is refused, as by Kafka.
    #[doc(alias = "replication.factor")]
    #[must_use]
    pub fn allow_fewer_replicas(mut self) -> Self {
        self.allows_fewer_replicas = true;
        self
    }

    setters! {
        /// Encrypts the connections of the first port. Clients without TLS cannot connect there.
        #[doc(alias = "ssl")]
        tls: ServerTls => first.tls;

        /// Whether topics are created on first use. By default they are.
        #[doc(alias = "auto.create.topics.enable")]
        missing_topics: MissingTopics => missing_topics;

        /// The settings of topics that clients create, unless they name others.
        ///
        /// The default is [`TopicOptions::new`]: one partition, and records are kept for ever.
        #[doc(alias = "num.partitions")]
        topic_defaults: TopicOptions => topic_defaults;

        /// The size in bytes of the largest request. A larger one closes its connection.
        ///
        /// The default is 100 MiB, and the size must be between 1 KiB and 1 GiB. Requests that
        /// carry no records are also limited to 4 MiB, and to 16 KiB before the client has logged
        /// in.
        #[doc(alias = "socket.request.max.bytes")]
        request_bytes_max: usize => request_bytes_max;

        /// The bytes that the requests and responses of all connections may take.
        ///
        /// The default is 512 MiB. It must not be less than `request_bytes_max`. At the limit,
        /// large requests wait and fetches return fewer records. Messages up to 64 KiB are not
        /// counted. A user gets half of what the other users leave. Without users, a fetch can
        /// always return one batch. Other large responses, such as descriptions, can take half as
        /// much again.
        #[doc(alias = "queued.max.request.bytes")]
        memory_bytes_max: usize => memory_bytes_max;

        /// The most connections at a time.
        ///
        /// The default is 4096. Each has a thread and a file descriptor, and a client opens two or
        /// three. They get at most a quarter of the files that the process may open.
        ///
        /// A user gets half of what the other users leave, and before the login so does an address.
        /// At the limit, the oldest connection without a login is closed, or else the new one.
        #[doc(alias = "max.connections")]
        connections_max: usize => connections_max;

        /// The time after which a connection without requests is closed.
        ///
        /// The default is 10 minutes. It also limits how long a fetch waits for records.
        #[doc(alias = "connections.max.idle.ms")]
        idle_max: Duration => idle_max;

        /// Clients cannot create partitions beyond this count for all topics together.
        ///
        /// The default is 30,000. A user gets half of what the other users leave. In a cluster of N
        /// brokers, one topic gets at most an Nth of that, because each broker can create one at once.
        partitions_max: usize => partitions_max;

        /// The most partitions that a client can give to one topic.
        ///
        /// The default is 4,000.
        topic_partitions_max: u32 => topic_partitions_max;
    }

    /// All ports, the first one first.
    pub(crate) fn listeners(&self) -> impl Iterator<Item = &Listener> {
        std::iter::once(&self.first).chain(&self.further)
    }

    /// If one port has logins, no other one is open to strangers.
    pub(crate) fn requires_login(&self) -> bool {
        let mut certificates = self.listeners().flat_map(|it| &it.tls);
        !self.passwords.is_empty() || certificates.any(|tls| tls.accepts_certificates)
    }

    /// Refuses an option that is outside of its limits.
    pub(crate) fn check(&self) -> Result<()> {
        self.topic_defaults.check()?;
        if !(1 << 10..=1 << 30).contains(&self.request_bytes_max) {
            bail!(
                InvalidInput,
                "request_bytes_max is {}: it must be between 1 KiB and 1 GiB",
                self.request_bytes_max
            );
        }
        if self.memory_bytes_max < self.request_bytes_max {
            bail!(
                InvalidInput,
                "memory_bytes_max is {}: it must be at least request_bytes_max, which is {}",
                self.memory_bytes_max,
                self.request_bytes_max
            );
        }
        if self.connections_max == 0 {
            bail!(InvalidInput, "connections_max must be at least 1");
        }
        if self.idle_max < Duration::from_millis(10) {
            bail!(InvalidInput, "idle_max must be at least 10 milliseconds");
        }
        if self.topic_defaults.partitions > self.topic_partitions_max {
            bail!(
                InvalidInput,
                "topic_partitions_max is {}: it must be at least the default of {} partitions",
                self.topic_partitions_max,
                self.topic_defaults.partitions
            );
        }
        for (index, listener) in self.further.iter().enumerate() {
            let name = &listener.name;
            if !listener.has_valid_name() || self.further[..index].iter().any(|it| it.name == *name)
            {
                bail!(
                    InvalidInput,
                    "listener {name:?}: each needs its own name of 1 to 64 letters, digits, '-' and '_'"
                );
            }
        }
        for (name, password) in &self.passwords {
            // The mechanism PLAIN separates them by this character.
            let is_valid = |text: &str| !text.is_empty() && !text.contains('\0');
            if !is_valid(name) || !is_valid(password) {
                bail!(
                    InvalidInput,
                    "user {name:?}: name and password must not be empty or contain a NUL character"
                );
            }
        }
        Ok(())
    }
}

debug!(KafkaOptions, |options| advertised: options.first.advertised, users: options.passwords.keys(), tls: options.first.tls, listeners: options.further);

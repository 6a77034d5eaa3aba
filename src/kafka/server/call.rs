//! What the function for an API can use: the broker, the client's session, and a timeout.
//!
//! A [`Service`] belongs to a server, a [`Session`] to a connection, and a [`Call`] to a request.
//! Topics are found only through a `Call`, which checks the client's permissions first.

use crate::broker::Broker;
use crate::broker::partition::Partition;
use crate::broker::topic::Topic;
use crate::coordinator::MemberId;
use crate::kafka::server::access::{Access, Operation, Resource};
use crate::kafka::server::acl::ANONYMOUS;
use crate::kafka::server::codes::Answer;
use crate::kafka::server::gaps::Gaps;
use crate::kafka::server::gate::{Gate, Rules};
use crate::kafka::server::group_settings::GroupSettingsStore;
use crate::kafka::server::leaders::ClusterView;
use crate::kafka::server::ledger::Ledger;
use crate::kafka::server::listener::Port;
use crate::kafka::server::memory::{Memory, Reservation};
use crate::kafka::server::offsets_topic::OffsetsTopic;
use crate::kafka::server::options::KafkaOptions;
use crate::kafka::server::scram::{Challenge, Hash};
use crate::kafka::server::shares::{EventLimit, Principal, shorten};
use crate::kafka::server::stats::Stats;
use crate::kafka::server::topic_settings::TopicSettings;
use crate::kafka::server::users::Users;
use crate::kafka::server::wire::{Endpoint, StrBytes, Uuid};
use crate::record::RECORDS_LEN_MAX;
use crate::storage::settings::{KafkaConfigs, TopicOptions};
use crate::storage::topic_kind::OFFSETS_TOPIC;
use crate::sys::receipt::Receipt;
use crate::{Error, Result};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

/// How often a request that waits for the cluster checks that its partition still has a leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The longest wait for the memory in which a batch is decompressed.
const DECOMPRESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a server that is closing waits for the responses to requests that have begun.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The most warnings about clients, and the most events about logins, in ten seconds.
const WARNINGS_MAX: usize = 40;
const LOGIN_EVENTS_MAX: usize = 2000;

/// What all connections of a server share.
pub(crate) struct Service {
    pub(crate) broker: Broker,
    pub(crate) options: KafkaOptions,
    pub(crate) is_login_required: bool,
    pub(crate) users: Users,
    pub(crate) gate: Gate,
    pub(crate) ledger: Ledger,
    pub(crate) stats: Arc<Stats>,
    pub(crate) group_settings: GroupSettingsStore,
    pub(crate) offsets_topic: OffsetsTopic,
    pub(crate) gaps: Gaps,
    pub(crate) memory: Arc<Memory>,
    /// Limits how many batches are decompressed at a time. Each may expand to many megabytes.
    decompression: Arc<Memory>,
    /// For large responses without records, while they are built and until they are written.
    pub(crate) descriptions: Arc<Memory>,
    pub(crate) warnings: EventLimit,
    login_events: EventLimit,
    /// The last leader epoch in which this broker has caught up as the coordinator.
    pub(crate) caught_up_epoch: Mutex<Option<u32>>,
    /// The ids with which new classic members were told to join, the newest first.
    pub(crate) offered_member_ids: Mutex<HashMap<Principal, VecDeque<MemberId>>>,
    /// By id. It is a cache: an entry may be missing, or belong to a topic that was deleted.
    topic_names: Mutex<HashMap<u128, Arc<str>>>,
    closed_at: OnceLock<Instant>,
}

/// What the server knows of one client.
pub(crate) struct Session {
    pub(crate) service: Arc<Service>,
    pub(crate) port: Arc<Port>,
    pub(crate) client_address: SocketAddr,
    /// The address at which this client can reach this server.
    pub(crate) endpoint: Endpoint,
    pub(crate) login: Mutex<Login>,
    /// Whether the client has said in ApiVersions that it is Apache Kafka's library for Java.
    pub(crate) is_java: AtomicBool,
}

/// How far a client has logged in.
pub(crate) enum Login {
    /// The client has to choose a mechanism.
    Awaited,
    Begun {
        /// `None` for the mechanism PLAIN.
        scram: Option<Hash>,
        /// Set between the two steps of SCRAM.
        challenge: Option<Box<Challenge>>,
        /// After version 0 of the handshake, the frames of the login have no headers.
        has_raw_tokens: bool,
    },
    /// The user is `None` if the server has no logins.
    Done(Option<Arc<str>>),
}

/// One request, apart from its message.
pub(crate) struct Call {
    pub(crate) session: Arc<Session>,
    /// The version of the request, which is also that of the response.
    pub(crate) version: i16,
    /// The name that the client gives itself.
    pub(crate) client_id: StrBytes,
    /// Set if a test has injected faults.
    #[cfg(feature = "testing")]
    pub(crate) exposure: Option<Arc<super::faults::Exposure>>,
    user: Option<Arc<str>>,
    rules: Rules,
    cluster: ClusterView,
    begun: Instant,
    needs: Arc<Mutex<Needs>>,
    /// Set once this request has refreshed the names of the topics.
    has_listed_topics: OnceLock<()>,
}

/// What a request needs from the connection that polls it.
#[derive(Default)]
pub(crate) struct Needs {
    /// The request has to be polled at this time, even if nothing wakes it.
    pub(crate) deadline: Option<Instant>,
    /// The memory of the response, which counts until the response is written.
    pub(crate) memory: Reservation,
    /// Those in the response, for the metrics.
    pub(crate) error_codes: BTreeSet<i16>,
}

/// What follows a request. Most functions return a plain response, which becomes `Send`.
pub(crate) enum Reply<T> {
    Send(T),
    /// The client expects no response.
    Nothing,
    SendAndClose(T, Error),
    Close(Error),
}

impl<T> From<T> for Reply<T> {
    fn from(response: T) -> Self {
        Self::Send(response)
    }
}

/// For responses that cannot report a failure. The client then connects again, or elsewhere.
impl<T> From<Result<T>> for Reply<T> {
    fn from(result: Result<T>) -> Self {
        result.map_or_else(Self::Close, Self::Send)
    }
}

impl Service {
    pub(crate) fn new(broker: &Broker, mut options: KafkaOptions) -> Result<Arc<Self>> {
        options.check()?;
        broker.check_writable()?;
        // This refuses a broker that is only connected.
        broker.leaders()?;
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let decompressed_bytes = processors.min(8) * RECORDS_LEN_MAX;
        Ok(Arc::new(Self {
            broker: broker.clone(),
            is_login_required: options.requires_login(),
            users: Users::new(broker, std::mem::take(&mut options.passwords))?,
            gate: Gate::open(broker, options.authorizer.take())?,
            ledger: Ledger::new(broker),
            stats: Stats::of(broker),
            group_settings: GroupSettingsStore::new(broker),
            offsets_topic: OffsetsTopic::default(),
            gaps: Gaps::default(),
            memory: Memory::new(options.memory_bytes_max),
            decompression: Memory::new(decompressed_bytes),
            descriptions: Memory::new(options.memory_bytes_max / 2),
            warnings: EventLimit::new(WARNINGS_MAX),
            login_events: EventLimit::new(LOGIN_EVENTS_MAX),
            options,
            caught_up_epoch: Mutex::default(),
            offered_member_ids: Mutex::default(),
            topic_names: Mutex::default(),
            closed_at: OnceLock::new(),
        }))
    }

    /// Counts that a client was refused because of a limit, and warns of it.
    pub(crate) fn note_limit(&self, principal: &Principal, limit: &'static str) {
        let user = principal.user();
        let key = (user.cloned(), limit);
        *self.stats.lock().limit_refusals.entry(key).or_default() += 1;
        if self.warnings.admit(principal) {
            let user = user.map_or(ANONYMOUS, |it| shorten(it));
            tracing::warn!(
                ?user,
                limit,
                "a client has reached a limit, or its share of it"
            );
        }
    }

    /// Lets the connections read no further request.
    pub(crate) fn close(&self) {
        self.closed_at.get_or_init(Instant::now);
    }

    pub(crate) fn ensure_open(&self) -> Result<()> {
        if self.closed_at.get().is_some() {
            bail!(Closed, "the server was closed");
        }
        Ok(())
    }

    /// Like [`Service::ensure_open`], but leaves [`CLOSE_TIMEOUT`] to the requests that have begun.
    pub(crate) fn ensure_may_respond(&self) -> Result<()> {
        match self.closed_at.get() {
            Some(closed_at) if closed_at.elapsed() >= CLOSE_TIMEOUT => self.ensure_open(),
            _ => Ok(()),
        }
    }

    /// Like [`Broker::topic`], and also finds the topic with the offsets.
    fn topic(&self, name: &str) -> Result<Topic> {
        if name == OFFSETS_TOPIC
            && let Some(topic) = self.offsets_topic.find(&self.broker)?
        {
            return Ok(topic);
        }
        self.broker.topic(name)
    }

    /// Like [`Broker::topics`], and also lists the topic with the offsets.
    pub(crate) fn list_topics(&self) -> Result<Vec<String>> {
        let mut names = self.broker.topics()?;
        // If it is damaged, it is listed, and has its error like any other topic.
        if !matches!(self.offsets_topic.find(&self.broker), Ok(None)) {
            let place = names.partition_point(|name| **name < *OFFSETS_TOPIC);
            names.insert(place, OFFSETS_TOPIC.to_owned());
        }
        Ok(names)
    }

    fn cached_topic(&self, id: u128) -> Option<Topic> {
        let name = self.topic_names.lock().get(&id)?.clone();
        let topic = self.topic(&name).ok()?;
        (topic.id() == id).then_some(topic)
    }

    fn refresh_topic_names(&self) -> Result<()> {
        let names = self.list_topics()?.into_iter();
        let by_id = names.filter_map(|name| Some((self.topic(&name).ok()?.id(), name.into())));
        let by_id = by_id.collect();
        *self.topic_names.lock() = by_id;
        Ok(())
    }
}

impl Session {
    pub(crate) fn new(
        service: &Arc<Service>,
        port: &Arc<Port>,
        client: SocketAddr,
        local: SocketAddr,
    ) -> Arc<Self> {
        let login = if service.is_login_required {
            Login::Awaited
        } else {
            Login::Done(None)
        };
        Arc::new(Self {
            service: service.clone(),
            client_address: client,
            port: port.clone(),
            endpoint: port.endpoint(local),
            login: Mutex::new(login),
            is_java: AtomicBool::new(false),
        })
    }

    pub(crate) fn is_logged_in(&self) -> bool {
        matches!(*self.login.lock(), Login::Done(_))
    }

    pub(crate) fn principal(&self) -> Principal {
        match &*self.login.lock() {
            Login::Done(None) => Principal::Anyone,
            Login::Done(Some(user)) => Principal::User(user.clone()),
            _ => Principal::stranger(self.client_address.ip()),
        }
    }

    /// Counts a login, and sends its event. `method` says how the user has proved who it is.
    pub(crate) fn note_login(&self, user: &Arc<str>, method: &str) {
        self.service.stats.lock().logins += 1;
        let (client, principal) = (self.client_address, Principal::User(user.clone()));
        if self.service.login_events.admit(&principal) {
            tracing::info!(user = ?shorten(user), %client, method, "a user has logged in");
        }
    }

    /// `user` is the name that the client has claimed.
    pub(crate) fn note_failed_login(&self, user: Option<&str>) {
        self.service.stats.lock().failed_logins += 1;
        let (client, user) = (self.client_address, user.map_or("", shorten));
        if (self.service.warnings).admit(&Principal::stranger(client.ip())) {
            tracing::warn!(?user, %client, "a login has failed");
        }
    }

    pub(crate) fn note_limit(&self, limit: &'static str) {
        self.service.note_limit(&self.principal(), limit);
    }

    fn view_cluster(&self) -> Result<ClusterView> {
        ClusterView::new(&self.service.broker, &self.port.name, &self.endpoint)
    }

    /// Whether the next frame is a message of the login without a header.
    pub(crate) fn expects_raw_token(&self) -> bool {
        matches!(*self.login.lock(), Login::Begun { has_raw_tokens, .. } if has_raw_tokens)
    }
}

impl Call {
    pub(crate) fn new(
        session: &Arc<Session>,
        version: i16,
        needs: &Arc<Mutex<Needs>>,
    ) -> Result<Self> {
        let user = match &*session.login.lock() {
            Login::Done(user) => user.clone(),
            _ => None,
        };
        Ok(Self {
            cluster: session.view_cluster()?,
            rules: session.service.gate.rules(),
            session: session.clone(),
            version,
            client_id: StrBytes::default(),
            #[cfg(feature = "testing")]
            exposure: None,
            user,
            begun: Instant::now(),
            needs: needs.clone(),
            has_listed_topics: OnceLock::new(),
        })
    }

    pub(crate) fn needs(&self) -> &Arc<Mutex<Needs>> {
        &self.needs
    }

    pub(crate) fn service(&self) -> &Service {
        &self.session.service
    }

    pub(crate) fn broker(&self) -> &Broker {
        &self.service().broker
    }

    /// The brokers and leaders as they were when the request began, or at `refresh_cluster`.
    pub(crate) fn cluster(&self) -> &ClusterView {
        &self.cluster
    }

    /// For a request that has waited. Fails if this broker has left its cluster.
    pub(crate) fn refresh_cluster(&mut self) -> Result<()> {
        self.cluster = self.session.view_cluster()?;
        Ok(())
    }

    /// `None` if the server has no logins.
    pub(crate) fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Sends the event for an act of administration that has succeeded. None is ever left out.
    pub(crate) fn audit(&self, act: &str, object: impl fmt::Debug) {
        let (user, client) = (
            self.user().unwrap_or(ANONYMOUS),
            self.session.client_address,
        );
        tracing::info!(user = ?shorten(user), %client, ?object, "a user {act}");
    }

    pub(crate) fn may(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.rules.allow(&Access {
            user: self.user(),
            address: self.session.client_address,
            operation,
            resource,
        })
    }

    /// Whether the client may know of the resource.
    pub(crate) fn may_see(&self, resource: Resource<'_>) -> bool {
        self.may(Operation::Describe, resource)
    }

    pub(crate) fn authorize_seeing(&self, resource: Resource<'_>) -> Answer<()> {
        self.authorize(Operation::Describe, resource)
    }

    pub(crate) fn authorize(&self, operation: Operation, resource: Resource<'_>) -> Answer<()> {
        #[cfg(feature = "testing")]
        if let Some(exposure) = &self.exposure {
            exposure.check(resource)?;
        }
        if self.may(operation, resource) {
            return Ok(());
        }
        let (service, client) = (self.service(), self.session.client_address);
        *service
            .stats
            .lock()
            .denials
            .entry(self.user.clone())
            .or_default() += 1;
        if service.warnings.admit(&self.session.principal()) {
            let (user, resource) = (self.user().unwrap_or(ANONYMOUS), format!("{resource:?}"));
            let (user, resource) = (shorten(user), shorten(&resource));
            tracing::warn!(?user, %client, ?operation, %resource, "access was denied");
        }
        Err(match resource {
            Resource::Topic(_) => refusal!(TOPIC_AUTHORIZATION_FAILED, "access was denied"),
            Resource::Group(_) => refusal!(GROUP_AUTHORIZATION_FAILED, "access was denied"),
            Resource::TransactionalId(_) => {
                refusal!(TRANSACTIONAL_ID_AUTHORIZATION_FAILED, "access was denied")
            }
            Resource::Cluster => refusal!(CLUSTER_AUTHORIZATION_FAILED, "access was denied"),
        })
    }

    /// The topic with this name, if the client may do `operation` with it.
    pub(crate) fn topic(&self, name: &str, operation: Operation) -> Answer<Topic> {
        self.authorize(operation, Resource::Topic(name))?;
        let is_reading = matches!(operation, Operation::Read | Operation::DescribeConfigs);
        if name == OFFSETS_TOPIC && !is_reading {
            refuse!(INVALID_TOPIC_EXCEPTION, "the topic {name} can only be read");
        }
        self.find_topic(name)
    }

    /// The topic with this name, if the client may know of it.
    pub(crate) fn visible_topic(&self, name: &str) -> Answer<Topic> {
        self.authorize_seeing(Resource::Topic(name))?;
        self.find_topic(name)
    }

    /// The settings of a topic that stores these options and configs.
    pub(crate) fn topic_settings(&self, stored: (TopicOptions, KafkaConfigs)) -> TopicSettings {
        let defaults = self.service().options.topic_defaults;
        TopicSettings::new(stored, defaults, self.cluster.replica_count())
    }

    fn find_topic(&self, name: &str) -> Answer<Topic> {
        let topic = self.service().topic(name);
        topic.map_err(|error| match error.kind() {
            // No topic has an invalid name. Kafka objects to one only when it is to be created.
            crate::ErrorKind::InvalidInput => refusal!(UNKNOWN_TOPIC_OR_PARTITION, "{error}"),
            _ => error.into(),
        })
    }

    /// All topics that the client may know of, by name. One that cannot be opened has its error.
    pub(crate) fn visible_topics(&self) -> Result<Vec<(String, Answer<Topic>)>> {
        let mut names = self.service().list_topics()?;
        names.retain(|name| self.may_see(Resource::Topic(name)));
        let open = |name: String| match self.service().topic(&name) {
            // It was deleted meanwhile.
            Err(error) if error.kind() == crate::ErrorKind::NotFound => None,
            topic => Some((name, topic.map_err(Into::into))),
        };
        Ok(names.into_iter().filter_map(open).collect())
    }

    /// The topic with this id, if the client may know of it.
    pub(crate) fn topic_by_id(&self, id: Uuid) -> Answer<Topic> {
        let (service, id) = (self.service(), u128::from_be_bytes(id.to_bytes()));
        let mut topic = service.cached_topic(id);
        if topic.is_none() && self.has_listed_topics.set(()).is_ok() {
            service.refresh_topic_names()?;
            topic = service.cached_topic(id);
        }
        let topic = topic.ok_or_else(|| refusal!(UNKNOWN_TOPIC_ID, "no topic has this id"))?;
        self.authorize_seeing(Resource::Topic(topic.name()))?;
        Ok(topic)
    }

    /// Waits until `poll` has a result. `None` if it has none by the deadline.
    ///
    /// `poll` has to register the waker before it returns `None`. The deadline is in real time,
    /// also if the broker has a manual clock, because the client's own timeouts are.
    pub(crate) async fn wait_until<T>(
        &self,
        deadline: Instant,
        mut poll: impl FnMut(&Waker) -> Option<T>,
    ) -> Option<T> {
        poll_fn(|context| {
            let result = poll(context.waker());
            if result.is_some() || Instant::now() >= deadline {
                return Poll::Ready(result);
            }
            self.needs.lock().deadline = Some(deadline);
            Poll::Pending
        })
        .await
    }

    /// Waits for a receipt of a partition. `None` if this broker knows no leader for it any more.
    ///
    /// A broker that is cut off or removed would wait until the receipt times out, while the client
    /// could go on at the new leader.
    pub(crate) async fn wait_for_leader<T: Clone>(
        &self,
        receipt: &Receipt<T>,
        topic: &Topic,
        partition: &Partition,
    ) -> Result<Option<T>> {
        // Later partitions of the request do not wait again.
        let mut next_check = self.begun + LEADER_CHECK_INTERVAL;
        loop {
            let finish = |waker: &Waker| receipt.finish(Some(waker)).transpose();
            if let Some(result) = self.wait_until(next_check, finish).await {
                return result.map(Some);
            }
            let leaders = self.broker().leaders()?;
            let leadership = leaders.of(topic, partition.id().partition);
            if leadership.leader.is_none() || leaders.is_removed {
                return Ok(None);
            }
            next_check = Instant::now() + LEADER_CHECK_INTERVAL;
        }
    }

    /// Like `wait_for_leader`, for a receipt that changes nothing.
    pub(crate) async fn read<T: Clone>(
        &self,
        receipt: Receipt<T>,
        topic: &Topic,
        partition: &Partition,
    ) -> Answer<T> {
        let result = self.wait_for_leader(&receipt, topic, partition).await?;
        result.ok_or_else(|| refusal!(NOT_LEADER_OR_FOLLOWER, "the partition has no leader"))
    }

    /// Counts the response against the server's memory until it is written.
    pub(crate) fn count_response_bytes(&self, bytes: usize) {
        let memory = self
            .service()
            .memory
            .count(&self.session.principal(), bytes);
        self.needs.lock().memory = memory;
    }

    /// Blocks until there is memory to decompress one batch.
    pub(crate) fn reserve_decompression(&self) -> Answer<Reservation> {
        self.service().ensure_may_respond()?;
        let (memory, principal) = (&self.service().decompression, self.session.principal());
        let reservation = memory.reserve(&principal, RECORDS_LEN_MAX, DECOMPRESSION_TIMEOUT);
        reservation
            .ok_or_else(|| refusal!(REQUEST_TIMED_OUT, "too many batches are being decompressed"))
    }
}

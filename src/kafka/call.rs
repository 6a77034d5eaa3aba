//! What the function for an API can use: the broker, the client's session, and a timeout.
//!
//! A [`Service`] belongs to a server, a [`Session`] to a connection, and a [`Call`] to a request.
//! Topics are found only through a `Call`, which checks the client's permissions first.

use crate::broker::Broker;
use crate::coordinator::MemberId;
use crate::group::OFFSETS_TOPIC;
use crate::kafka::access::{Access, Operation, Resource};
use crate::kafka::codes::Answer;
use crate::kafka::gaps::Gaps;
use crate::kafka::group_settings::GroupSettingsStore;
use crate::kafka::leaders::ClusterView;
use crate::kafka::memory::{Memory, Reservation};
use crate::kafka::options::KafkaOptions;
use crate::kafka::scram::{Challenge, Hash};
use crate::kafka::shares::{Principal, Warnings};
use crate::kafka::stored::is_server_topic;
use crate::kafka::users::Users;
use crate::kafka::wire::{Endpoint, StrBytes, Uuid};
use crate::partition::Partition;
use crate::receipt::Receipt;
use crate::record::RECORDS_LEN_MAX;
use crate::topic::Topic;
use crate::{Error, Result};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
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

/// What all connections of a server share.
pub(crate) struct Service {
    pub(crate) broker: Broker,
    pub(crate) options: KafkaOptions,
    pub(crate) users: Users,
    pub(crate) group_settings: GroupSettingsStore,
    pub(crate) gaps: Gaps,
    pub(crate) memory: Arc<Memory>,
    /// Limits how many batches are decompressed at a time. Each may expand to many megabytes.
    decompression: Arc<Memory>,
    pub(crate) warnings: Warnings,
    /// The last leader epoch in which this broker has caught up as the coordinator.
    pub(crate) caught_up_epoch: Mutex<Option<u32>>,
    /// The ids with which new classic members were told to join, the newest first.
    pub(crate) offered_member_ids: Mutex<VecDeque<MemberId>>,
    /// `None`: each client is told the address at which it has arrived.
    advertised: Option<Endpoint>,
    /// By id. It is a cache: an entry may be missing, or belong to a topic that was deleted.
    topic_names: Mutex<HashMap<u128, Arc<str>>>,
    closed_at: OnceLock<Instant>,
}

/// What the server knows of one client.
pub(crate) struct Session {
    pub(crate) service: Arc<Service>,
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
    /// The user is `None` if the server has no users.
    Done(Option<Arc<str>>),
}

/// One request, apart from its message.
pub(crate) struct Call {
    pub(crate) session: Arc<Session>,
    /// The version of the request, which is also that of the response.
    pub(crate) version: i16,
    /// The name that the client gives itself.
    pub(crate) client_id: StrBytes,
    user: Option<Arc<str>>,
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
        let advertised = options.advertised.as_deref().map(str::parse).transpose();
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let decompressed_bytes = processors.min(8) * RECORDS_LEN_MAX;
        Ok(Arc::new(Self {
            broker: broker.clone(),
            users: Users::new(broker, std::mem::take(&mut options.passwords))?,
            group_settings: GroupSettingsStore::new(broker),
            gaps: Gaps::default(),
            memory: Memory::new(options.memory_bytes_max),
            decompression: Memory::new(decompressed_bytes),
            warnings: Warnings::new(),
            advertised: advertised.map_err(|error: Error| error.at("the advertised address"))?,
            options,
            caught_up_epoch: Mutex::default(),
            offered_member_ids: Mutex::default(),
            topic_names: Mutex::default(),
            closed_at: OnceLock::new(),
        }))
    }

    /// Tells the other brokers of a cluster where clients reach this one.
    pub(crate) fn advertise(&self, listening: SocketAddr) -> Result<()> {
        if !self.broker.is_replicated() {
            return Ok(());
        }
        if self.advertised.is_none() && listening.ip().is_unspecified() {
            bail!(
                InvalidInput,
                "the other brokers cannot send clients to {listening}: name this broker's address \
                 with `advertise`"
            );
        }
        let address = self.endpoint(listening).to_string();
        self.broker.advertise(Some(address)).wait()
    }

    /// Asks the other brokers to send no more clients to this server. This does not wait for them.
    pub(crate) fn withdraw(&self, listening: SocketAddr) {
        let Ok(leaders) = self.broker.leaders() else {
            return;
        };
        // Another server of this broker may have advertised its address since.
        let advertised = leaders.client_addresses.get(&leaders.this_broker);
        if advertised == Some(&self.endpoint(listening).to_string()) {
            drop(self.broker.advertise(None));
        }
    }

    fn endpoint(&self, local: SocketAddr) -> Endpoint {
        self.advertised.clone().unwrap_or_else(|| local.into())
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

    /// The topic with the committed offsets, which monitoring tools read. A cluster has none.
    pub(crate) fn offsets_topic(&self, create: bool) -> Result<Option<Topic>> {
        if self.broker.is_replicated() {
            return Ok(None);
        }
        self.broker.offsets_topic(create)
    }

    /// Like [`Broker::topic`], and also finds the topic with the offsets.
    fn topic(&self, name: &str) -> Result<Topic> {
        if name == OFFSETS_TOPIC
            && let Some(topic) = self.offsets_topic(false)?
        {
            return Ok(topic);
        }
        self.broker.topic(name)
    }

    /// Like [`Broker::topics`], and also lists the topic with the offsets.
    pub(crate) fn list_topics(&self) -> Result<Vec<String>> {
        let mut names = self.broker.topics()?;
        // If it is damaged, it is listed, and has its error like any other topic.
        if !matches!(self.offsets_topic(false), Ok(None)) {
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
    pub(crate) fn new(service: &Arc<Service>, client: SocketAddr, local: SocketAddr) -> Arc<Self> {
        let login = if service.users.is_login_required() {
            Login::Awaited
        } else {
            Login::Done(None)
        };
        Arc::new(Self {
            service: service.clone(),
            client_address: client,
            endpoint: service.endpoint(local),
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
            cluster: ClusterView::new(&session.service.broker, &session.endpoint)?,
            session: session.clone(),
            version,
            client_id: StrBytes::default(),
            user,
            begun: Instant::now(),
            needs: needs.clone(),
            has_listed_topics: OnceLock::new(),
        })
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
        self.cluster = ClusterView::new(self.broker(), &self.session.endpoint)?;
        Ok(())
    }

    pub(crate) fn may(&self, operation: Operation, resource: Resource<'_>) -> bool {
        if matches!(resource, Resource::Topic(name) if is_server_topic(name)) {
            return false;
        }
        let access = Access {
            user: self.user.as_deref(),
            address: self.session.client_address,
            operation,
            resource,
        };
        let authorizer = self.service().options.authorizer.as_ref();
        authorizer.is_none_or(|is_allowed| is_allowed(&access))
    }

    /// Whether the client may know of the resource, because it may do something with it.
    pub(crate) fn may_see(&self, resource: Resource<'_>) -> bool {
        let may = |operation| self.may(operation, resource);
        Operation::ALL.into_iter().any(may)
    }

    pub(crate) fn authorize(&self, operation: Operation, resource: Resource<'_>) -> Answer<()> {
        self.ensure(self.may(operation, resource), resource)
    }

    pub(crate) fn authorize_seeing(&self, resource: Resource<'_>) -> Answer<()> {
        self.ensure(self.may_see(resource), resource)
    }

    fn ensure(&self, is_allowed: bool, resource: Resource<'_>) -> Answer<()> {
        if is_allowed {
            return Ok(());
        }
        let client = self.session.client_address;
        tracing::debug!(%client, user = ?self.user, ?resource, "access was denied");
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
        if name == OFFSETS_TOPIC && operation != Operation::Read {
            refuse!(INVALID_TOPIC_EXCEPTION, "the topic {name} can only be read");
        }
        self.find_topic(name)
    }

    /// The topic with this name, if the client may know of it.
    pub(crate) fn visible_topic(&self, name: &str) -> Answer<Topic> {
        self.authorize_seeing(Resource::Topic(name))?;
        self.find_topic(name)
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

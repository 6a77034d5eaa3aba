//! The table of APIs, and the way of a request from its frame to the frame of its response.
//!
//! Nothing here knows a socket. [`begin`] takes a request and returns a [`PendingResponse`], which
//! its owner polls. To add an API, write an `async fn(Call, Request) -> Response` and add a row to
//! [`APIS`], which names its limits. `tests/kafka/rights.rs` then asks for the right that it needs.
//! The function may await receipts and [`Call::wait_until`], and it may block briefly.

use crate::kafka::server::call::{Call, Needs, Reply, Session};
use crate::kafka::server::error_codes::ErrorCodes;
use crate::kafka::server::memory::Reservation;
use crate::kafka::server::partition_lists::PartitionLists;
use crate::kafka::server::shares::Principal;
use crate::kafka::server::wire::{self, *};
use crate::kafka::server::{
    acls, classic, codes, configs, fetch, groups, heartbeats, metadata, offsets, produce, replicas,
    sasl, topics, transactions, unconfigured,
};
use crate::{Error, Result};
use parking_lot::Mutex;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// The largest request of a client that has not logged in.
const LOGIN_REQUEST_LEN_MAX: usize = 16 << 10;

/// The largest request that carries no records.
const CONTROL_REQUEST_LEN_MAX: usize = 4 << 20;

/// A request without records takes about this many times its size, with its response.
const CONTROL_REQUEST_GROWTH: usize = 16;

/// The most topics and partitions of one produce request.
const PRODUCE_ENTRIES_MAX: usize = 32_768;

const PRODUCE: i16 = <ProduceRequest as KafkaRequest>::API_KEY.value();
const API_VERSIONS: i16 = <ApiVersionsRequest as KafkaRequest>::API_KEY.value();

/// The APIs that a client can use before it has logged in.
const LOGIN_APIS: [i16; 3] = [
    API_VERSIONS,
    <SaslHandshakeRequest as KafkaRequest>::API_KEY.value(),
    <SaslAuthenticateRequest as KafkaRequest>::API_KEY.value(),
];

/// The APIs whose responses may wait for other clients. A server that is closing does not.
const WAITING_APIS: [i16; 3] = [
    <FetchRequest as KafkaRequest>::API_KEY.value(),
    <JoinGroupRequest as KafkaRequest>::API_KEY.value(),
    <SyncGroupRequest as KafkaRequest>::API_KEY.value(),
];

/// A request that is longer than this is treated like one of the size [`Size::State`].
const SMALL_REQUEST_LEN_MAX: usize = 16 << 10;

/// Building a large response counts as this part of the memory for descriptions. So a user builds
/// at most half as many at a time.
const BUILDING_PARTS: usize = 8;
/// The longest wait for that memory.
const BUILDING_TIMEOUT: Duration = Duration::from_secs(60);

struct Api {
    key: i16,
    /// That of the request's type.
    name: &'static str,
    versions: RangeInclusive<i16>,
    size: Size,
    /// Decodes the frame, and calls the API's function.
    call: fn(Call, Bytes) -> Result<Work>,
}

impl Api {
    /// The name in Kafka's protocol guide.
    fn short_name(&self) -> &'static str {
        self.name.trim_end_matches("Request")
    }
}

/// The names of all requests that the server answers.
#[cfg(feature = "testing")]
pub(crate) fn request_names() -> impl Iterator<Item = &'static str> {
    APIS.iter().map(Api::short_name)
}

/// What the size of a response follows from, and so which limit it has.
#[derive(Clone, Copy, PartialEq)]
enum Size {
    /// The request has reserved the memory for it.
    Request,
    /// The function counts the records.
    Records,
    /// A small request can describe much. It waits until its user has room for descriptions.
    State,
}

type Work = Pin<Box<dyn Future<Output = Reply<Bytes>> + Send>>;

macro_rules! apis {
    ($($request:ident $versions:expr, $size:ident, $limit:ident => $function:path,)*) => {
        &[$(Api {
            key: <$request as KafkaRequest>::API_KEY.value(),
            name: stringify!($request),
            versions: $versions,
            size: Size::$size,
            call: |call, frame| decode_and_call::<$request, _>(call, frame, $limit, $function),
        }),*]
    };
}

/// The limit for a request that names partitions.
fn distinct(request: &mut impl PartitionLists) -> Result<()> {
    request.limit()
}

/// For a request whose lists cost no more than their bytes.
fn as_sent<R>(_: &mut R) -> Result<()> {
    Ok(())
}

/// All that the server answers. Clients get this list, and choose their versions from it.
#[rustfmt::skip]
const APIS: &[Api] = apis! {
    // Records. Versions 0 to 2 of Produce are refused, as by Kafka. They are listed because
    // librdkafka 2.0 compresses only for a broker that lists them.
    ProduceRequest                       0..=11, Records, as_sent  => produce::produce,
    InitProducerIdRequest                0..=5,  Request, as_sent  => produce::init_producer_id,
    DescribeProducersRequest             0..=0,  State,   distinct => produce::describe_producers,
    FetchRequest                         4..=17, Records, distinct => fetch::fetch,
    ListOffsetsRequest                   1..=10, Request, distinct => fetch::list_offsets,
    OffsetForLeaderEpochRequest          2..=4,  Request, distinct => fetch::offset_for_leader_epoch,

    // What there is, and where.
    ApiVersionsRequest                   0..=5,  Request, as_sent  => api_versions,
    MetadataRequest                      0..=13, State,   as_sent  => metadata::metadata,
    FindCoordinatorRequest               0..=6,  Request, as_sent  => metadata::find_coordinator,
    DescribeClusterRequest               0..=2,  Request, as_sent  => metadata::describe_cluster,
    DescribeTopicPartitionsRequest       0..=0,  State,   as_sent  => metadata::describe_topic_partitions,

    // Groups and their offsets.
    JoinGroupRequest                     0..=9,  State,   as_sent  => classic::join_group,
    SyncGroupRequest                     0..=5,  State,   as_sent  => classic::sync_group,
    HeartbeatRequest                     0..=4,  Request, as_sent  => classic::heartbeat,
    LeaveGroupRequest                    0..=5,  Request, as_sent  => classic::leave_group,
    ConsumerGroupHeartbeatRequest        0..=1,  State,   as_sent  => heartbeats::consumer_group_heartbeat,
    OffsetCommitRequest                  2..=9,  Request, distinct => offsets::offset_commit,
    OffsetFetchRequest                   1..=9,  State,   distinct => offsets::offset_fetch,
    OffsetDeleteRequest                  0..=0,  Request, distinct => offsets::offset_delete,
    ListGroupsRequest                    0..=5,  State,   as_sent  => groups::list_groups,
    DescribeGroupsRequest                0..=6,  State,   as_sent  => groups::describe_groups,
    ConsumerGroupDescribeRequest         0..=1,  State,   as_sent  => groups::consumer_group_describe,
    DeleteGroupsRequest                  0..=2,  Request, as_sent  => groups::delete_groups,

    // Transactions. Later versions belong to KIP-890, or are for requests between brokers.
    AddPartitionsToTxnRequest            0..=3,  Request, distinct => transactions::add_partitions_to_txn,
    AddOffsetsToTxnRequest               0..=4,  Request, as_sent  => transactions::add_offsets_to_txn,
    TxnOffsetCommitRequest               0..=4,  Request, distinct => transactions::txn_offset_commit,
    EndTxnRequest                        0..=4,  Request, as_sent  => transactions::end_txn,
    DescribeTransactionsRequest          0..=0,  State,   as_sent  => transactions::describe_transactions,
    ListTransactionsRequest              0..=2,  State,   as_sent  => transactions::list_transactions,

    // Topics and their settings.
    CreateTopicsRequest                  2..=7,  State,   as_sent  => topics::create_topics,
    DeleteTopicsRequest                  1..=6,  Request, as_sent  => topics::delete_topics,
    CreatePartitionsRequest              0..=3,  Request, as_sent  => topics::create_partitions,
    DeleteRecordsRequest                 0..=2,  Request, distinct => topics::delete_records,
    DescribeConfigsRequest               1..=4,  State,   as_sent  => configs::describe_configs,
    AlterConfigsRequest                  0..=2,  Request, as_sent  => configs::alter_configs,
    IncrementalAlterConfigsRequest       0..=1,  Request, as_sent  => configs::incremental_alter_configs,

    // Replicas and disks.
    DescribeLogDirsRequest               1..=4,  State,   distinct => replicas::describe_log_dirs,
    AlterReplicaLogDirsRequest           1..=2,  Request, distinct => replicas::alter_replica_log_dirs,
    ElectLeadersRequest                  0..=2,  Request, distinct => replicas::elect_leaders,
    AlterPartitionReassignmentsRequest   0..=1,  Request, distinct => replicas::alter_reassignments,
    ListPartitionReassignmentsRequest    0..=0,  Request, as_sent  => replicas::list_reassignments,
    DescribeQuorumRequest                0..=2,  Request, distinct => replicas::describe_quorum,

    // Security.
    SaslHandshakeRequest                 0..=1,  Request, as_sent  => sasl::handshake,
    SaslAuthenticateRequest              0..=2,  Request, as_sent  => sasl::authenticate,
    DescribeUserScramCredentialsRequest  0..=0,  State,   as_sent  => sasl::describe_users,
    AlterUserScramCredentialsRequest     0..=0,  Request, as_sent  => sasl::alter_users,
    CreateAclsRequest                    1..=3,  Request, as_sent  => acls::create_acls,
    DescribeAclsRequest                  1..=3,  State,   as_sent  => acls::describe_acls,
    DeleteAclsRequest                    1..=3,  State,   as_sent  => acls::delete_acls,

    // What annals lacks.
    CreateDelegationTokenRequest         1..=3,  Request, as_sent  => unconfigured::create_token,
    RenewDelegationTokenRequest          1..=2,  Request, as_sent  => unconfigured::renew_token,
    ExpireDelegationTokenRequest         1..=2,  Request, as_sent  => unconfigured::expire_token,
    DescribeDelegationTokenRequest       1..=3,  Request, as_sent  => unconfigured::describe_tokens,
    DescribeClientQuotasRequest          0..=1,  Request, as_sent  => unconfigured::describe_quotas,
    AlterClientQuotasRequest             0..=1,  Request, as_sent  => unconfigured::alter_quotas,
    UpdateFeaturesRequest                0..=2,  Request, as_sent  => unconfigured::update_features,
};

/// It sets no tagged fields, because librdkafka before 2.2 miscounts those that it does not know.
async fn api_versions(call: Call, request: ApiVersionsRequest) -> ApiVersionsResponse {
    if &*request.client_software_name == "apache-kafka-java" {
        call.session.is_java.store(true, Ordering::Relaxed);
    }
    list_versions(|_| true)
}

fn list_versions(is_listed: impl Fn(&Api) -> bool) -> ApiVersionsResponse {
    let describe = |api: &Api| {
        message!(api_versions_response::ApiVersion {
            api_key: api.key,
            min_version: *api.versions.start(),
            max_version: *api.versions.end(),
        })
    };
    let listed = APIS.iter().filter(|api| is_listed(api));
    let mut api_keys: Vec<_> = listed.map(describe).collect();
    api_keys.sort_by_key(|api| api.api_key);
    message!(ApiVersionsResponse { api_keys })
}

/// The frame of a request, without its length.
pub(crate) struct Request {
    pub(crate) frame: Vec<u8>,
    memory: Reservation,
}

/// The length at the start of a frame, if this client may send so much.
pub(crate) fn checked_len(session: &Session, len: i32) -> Result<usize> {
    let mut len_max = session.service.options.request_bytes_max;
    if !session.is_logged_in() {
        len_max = len_max.min(LOGIN_REQUEST_LEN_MAX);
    }
    let len_min = if session.expects_raw_token() { 2 } else { 8 };
    match usize::try_from(len) {
        Ok(len) if (len_min..=len_max).contains(&len) => Ok(len),
        // These are the type and the major version at the start of a TLS handshake.
        _ if len >> 16 == 0x1603 => Err(malformed("the client uses TLS, and the server does not")),
        _ => bail!(
            InvalidInput,
            "a request has the length {len}: expected {len_min} to {len_max} bytes"
        ),
    }
}

impl Request {
    /// Room for a frame whose length was checked, and which begins with the two bytes `key`.
    ///
    /// `None` if the server has no memory for it within `timeout`.
    pub(crate) fn allocate(
        session: &Session,
        len: usize,
        key: [u8; 2],
        timeout: Duration,
    ) -> Result<Option<Self>> {
        let bytes = if i16::from_be_bytes(key) == PRODUCE {
            len
        } else if len <= CONTROL_REQUEST_LEN_MAX {
            len * CONTROL_REQUEST_GROWTH
        } else {
            bail!(
                TooLarge,
                "a request without records has {len} bytes: the limit is {CONTROL_REQUEST_LEN_MAX}"
            );
        };
        // Otherwise anybody who can connect could keep the memory from the users.
        let bytes = if session.is_logged_in() { bytes } else { 0 };
        let memory = session
            .service
            .memory
            .reserve(&session.principal(), bytes, timeout);
        Ok(memory.map(|memory| {
            let mut frame = vec![0; len];
            frame[..key.len()].copy_from_slice(&key);
            Self { frame, memory }
        }))
    }

    pub(crate) fn is_produce(&self) -> bool {
        self.has_key(PRODUCE)
    }

    fn has_key(&self, key: i16) -> bool {
        self.frame.starts_with(&key.to_be_bytes())
    }
}

/// A request whose work has begun. Dropping it abandons the response, but not an append.
pub(crate) struct PendingResponse {
    pub(crate) is_produce: bool,
    pub(crate) waits_for_clients: bool,
    session: Arc<Session>,
    /// `None`: the frame has no header, or the key is unknown.
    api: Option<&'static Api>,
    request_len: usize,
    begun: Instant,
    state: State,
    needs: Arc<Mutex<Needs>>,
    _request_memory: Reservation,
}

enum State {
    Working(Work),
    Done(Reply<Bytes>),
}

/// What the connection has to do for a request.
pub(crate) struct Response {
    /// The frame to write, with its length.
    pub(crate) frame: Option<Bytes>,
    /// The connection is closed afterwards, for this reason.
    pub(crate) close: Option<Error>,
    _memory: Reservation,
}

/// Begins a request. Its appends have their places in the logs when this returns.
pub(crate) fn begin(session: &Arc<Session>, request: Request, waker: &Waker) -> PendingResponse {
    let api = APIS.iter().find(|api| request.has_key(api.key));
    let mut pending = PendingResponse {
        is_produce: request.is_produce(),
        waits_for_clients: WAITING_APIS.iter().any(|key| request.has_key(*key)),
        session: session.clone(),
        api: api.filter(|_| !session.expects_raw_token()),
        request_len: request.frame.len(),
        begun: Instant::now(),
        state: State::Done(Reply::Nothing),
        needs: Arc::default(),
        _request_memory: request.memory,
    };
    let state = pending.reserve_building().and_then(|building| {
        let state = dispatch(session, request.frame.into(), &pending.needs)?;
        Ok((state, building))
    });
    match state {
        Ok((state, _building)) => {
            pending.state = state;
            pending.work(waker);
        }
        Err(error) => pending.state = State::Done(Reply::Close(error)),
    }
    pending
}

fn dispatch(session: &Arc<Session>, frame: Bytes, needs: &Arc<Mutex<Needs>>) -> Result<State> {
    if session.expects_raw_token() {
        let reply = wire::encode_raw(&sasl::take_token(session, &frame)?)?;
        return Ok(State::Done(Reply::Send(reply)));
    }
    let (key, version, correlation_id) =
        wire::request_prefix(&frame).ok_or_else(|| malformed("the header is cut short"))?;
    if !LOGIN_APIS.contains(&key) && !session.is_logged_in() {
        bail!(
            InvalidInput,
            "the client has sent API key {key} without logging in by SASL"
        );
    }
    let Some(api) = APIS.iter().find(|api| api.key == key) else {
        bail!(Unsupported, "API key {key} is not supported");
    };
    if api.versions.contains(&version) {
        return (api.call)(Call::new(session, version, needs)?, frame).map(State::Working);
    }
    if key != API_VERSIONS {
        bail!(
            Unsupported,
            "version {version} of API key {key} is not supported"
        );
    }
    // Each client can read version 0. It then asks again, in a version that the server knows.
    let mut response = list_versions(|api| api.key == API_VERSIONS);
    response.error_code = codes::UNSUPPORTED_VERSION;
    let frame = wire::encode_response(&response, 0, correlation_id)?;
    Ok(State::Done(Reply::Send(frame)))
}

fn decode_and_call<R, F>(
    mut call: Call,
    frame: Bytes,
    limit: fn(&mut R) -> Result<()>,
    function: fn(Call, R) -> F,
) -> Result<Work>
where
    R: RequestResponsePair<Response: ErrorCodes + Send> + 'static,
    F: Future<Output: Into<Reply<R::Response>>> + Send + 'static,
{
    let version = call.version;
    let mut body = wire::decoder(frame)?;
    let header = wire::decode_request_header::<R>(&mut body, version)?;
    if R::API_KEY.value() == PRODUCE {
        wire::limit_produce_entries(body.clone(), version, PRODUCE_ENTRIES_MAX)?;
    }
    call.client_id = header.client_id.unwrap_or_default();
    let mut request = wire::decode(&mut body, version)?;
    limit(&mut request)?;
    let needs = call.needs().clone();
    #[cfg(feature = "testing")]
    let exposure = expose(&mut call, R::API_KEY.value());
    let work = function(call, request);
    let correlation_id = header.correlation_id;
    Ok(Box::pin(async move {
        #[cfg_attr(not(feature = "testing"), allow(unused_mut))]
        let mut reply: Reply<R::Response> = work.await.into();
        #[cfg(feature = "testing")]
        if let Some(exposure) = exposure {
            if let Reply::Send(response) | Reply::SendAndClose(response, _) = &mut reply {
                exposure.show_error(response);
            }
            let set_deadline = |deadline| needs.lock().deadline = Some(deadline);
            if let Err(reason) = exposure.hold_back(&set_deadline).await {
                return Reply::Close(reason);
            }
        }
        let encode = |mut response: R::Response| {
            needs.lock().error_codes = response.error_codes();
            wire::encode_response(&response, version, correlation_id)
        };
        match reply {
            Reply::Send(response) => encode(response).into(),
            Reply::SendAndClose(response, reason) => match encode(response) {
                Ok(frame) => Reply::SendAndClose(frame, reason),
                Err(error) => Reply::Close(error),
            },
            Reply::Nothing => Reply::Nothing,
            Reply::Close(reason) => Reply::Close(reason),
        }
    }))
}

/// Lets the faults that a test has injected hit this request.
#[cfg(feature = "testing")]
fn expose(call: &mut Call, key: i16) -> Option<Arc<super::faults::Exposure>> {
    let faults = call.service().options.faults.as_ref()?;
    let request = APIS.iter().find(|api| api.key == key)?.short_name();
    call.exposure = Some(faults.expose(request, &call.client_id, call.cluster().this_broker));
    call.exposure.clone()
}

impl PendingResponse {
    /// Whether the response is ready. If not, poll again when `waker` is called or at the deadline.
    pub(crate) fn poll(&mut self, waker: &Waker) -> bool {
        if let State::Working(_) = self.state {
            match self.reserve_building() {
                Ok(_building) => self.work(waker),
                Err(error) => self.state = State::Done(Reply::Close(error)),
            }
        }
        matches!(self.state, State::Done(_))
    }

    /// Blocks until the user has memory for the next piece of work, which may build the response.
    /// The memory is not held while the request waits for other clients.
    fn reserve_building(&self) -> Result<Reservation> {
        let is_large = self.api.is_some_and(|api| match api.size {
            Size::Request => self.request_len > SMALL_REQUEST_LEN_MAX,
            Size::Records => false,
            Size::State => true,
        });
        if !is_large {
            return Ok(Reservation::default());
        }
        // Without users, no client has to be protected from another.
        let principal @ Principal::User(_) = self.session.principal() else {
            return Ok(Reservation::default());
        };
        let service = &self.session.service;
        let bytes = service.descriptions.bytes_max() / BUILDING_PARTS;
        for _ in 0..BUILDING_TIMEOUT.as_secs() {
            let second = Duration::from_secs(1);
            if let Some(memory) = service.descriptions.reserve(&principal, bytes, second) {
                return Ok(memory);
            }
            service.ensure_open()?;
        }
        self.session.note_limit("memory");
        bail!(BufferFull, "the user has not read its earlier responses")
    }

    fn work(&mut self, waker: &Waker) {
        let State::Working(work) = &mut self.state else {
            return;
        };
        self.needs.lock().deadline = None;
        let Poll::Ready(reply) = work.as_mut().poll(&mut Context::from_waker(waker)) else {
            return;
        };
        if let Reply::Send(frame) = &reply
            && self.api.is_some_and(|api| api.size != Size::Records)
        {
            let memory = &self.session.service.descriptions;
            self.needs.lock().memory = memory.count(&self.session.principal(), frame.len());
        }
        self.state = State::Done(reply);
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.needs.lock().deadline
    }

    /// The response, after `poll` has returned `true`.
    pub(crate) fn finish(self) -> Response {
        let State::Done(reply) = self.state else {
            unreachable!("the caller has polled the response until it was ready");
        };
        let (frame, close) = match reply {
            Reply::Send(frame) => (Some(frame), None),
            Reply::Nothing => (None, None),
            Reply::SendAndClose(frame, reason) => (Some(frame), Some(reason)),
            Reply::Close(reason) => (None, Some(reason)),
        };
        let needs = std::mem::take(&mut *self.needs.lock());
        if let Some(api) = self.api {
            let mut figures = self.session.service.stats.lock();
            let requests = figures.requests.entry(api.short_name()).or_default();
            requests.times.add(self.begun.elapsed());
            requests.received_bytes += self.request_len as u64;
            requests.sent_bytes += frame.as_ref().map_or(0, Bytes::len) as u64;
            for code in needs.error_codes {
                *requests.errors.entry(code).or_default() += 1;
            }
        }
        Response {
            frame,
            close,
            _memory: needs.memory,
        }
    }
}

/// A connection without a socket, for the fuzzer.
#[cfg(fuzzing)]
#[allow(missing_debug_implementations)]
pub struct DirectConnection(Arc<Session>);

#[cfg(fuzzing)]
impl DirectConnection {
    /// Connects to a server of its own.
    #[cfg(fuzzing)]
    pub fn new(
        broker: &crate::Broker,
        options: crate::kafka::server::KafkaOptions,
    ) -> Result<Self> {
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], 9092));
        let port = Arc::new(crate::kafka::server::listener::Port::new(
            &options.first,
            address,
        )?);
        let service = crate::kafka::server::call::Service::new(broker, options)?;
        Ok(Self(Session::new(&service, &port, address, address)))
    }

    /// The frame of the response, if one is ready at once. An error closes the connection.
    #[cfg(fuzzing)]
    pub fn send(&self, frame: &[u8]) -> Result<Option<Vec<u8>>> {
        let len = checked_len(&self.0, to_i32(frame.len() as u64))?;
        let request = Request::allocate(&self.0, len, [frame[0], frame[1]], Duration::ZERO)?;
        let mut request = request.expect("no other request holds memory");
        request.frame.copy_from_slice(frame);
        let mut pending = begin(&self.0, request, Waker::noop());
        if !pending.poll(Waker::noop()) {
            return Ok(None);
        }
        let response = pending.finish();
        let frame = response.frame.map(|frame| frame.to_vec());
        response.close.map_or(Ok(frame), Err)
    }
}

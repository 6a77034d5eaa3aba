//! The table of APIs, and the way of a request from its frame to the frame of its response.
//!
//! Nothing here knows a socket. [`begin`] takes a request and returns a [`PendingResponse`], which
//! its owner polls. To add an API, write an `async fn(Call, Request) -> Response` and add a row to
//! [`APIS`]. The function may await receipts and [`Call::wait_until`], and it may block briefly.

use crate::kafka::call::{Call, Needs, Reply, Session};
use crate::kafka::memory::Reservation;
use crate::kafka::wire::{self, *};
use crate::kafka::{
    classic, codes, configs, fetch, groups, heartbeats, metadata, offsets, partition_lists,
    produce, replicas, sasl, topics, transactions,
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

struct Api {
    key: i16,
    versions: RangeInclusive<i16>,
    /// Decodes the frame, and calls the API's function.
    call: fn(Call, Bytes) -> Result<Work>,
}

type Work = Pin<Box<dyn Future<Output = Reply<Bytes>> + Send>>;

macro_rules! apis {
    ($($request:ident $versions:expr => $function:path,)*) => {
        &[$(Api {
            key: <$request as KafkaRequest>::API_KEY.value(),
            versions: $versions,
            call: |call, frame| decode_and_call::<$request, _>(call, frame, $function),
        }),*]
    };
}

/// All that the server answers. Clients get this list, and choose their versions from it.
#[rustfmt::skip]
const APIS: &[Api] = apis! {
    // Records. Versions 0 to 2 of Produce are refused, as by Kafka. They are listed because
    // librdkafka 2.0 compresses only for a broker that lists them.
    ProduceRequest                       0..=11 => produce::produce,
    InitProducerIdRequest                0..=5  => produce::init_producer_id,
    DescribeProducersRequest             0..=0  => produce::describe_producers,
    FetchRequest                         4..=17 => fetch::fetch,
    ListOffsetsRequest                   1..=10 => fetch::list_offsets,
    OffsetForLeaderEpochRequest          2..=4  => fetch::offset_for_leader_epoch,

    // What there is, and where.
    ApiVersionsRequest                   0..=5  => api_versions,
    MetadataRequest                      0..=13 => metadata::metadata,
    FindCoordinatorRequest               0..=6  => metadata::find_coordinator,
    DescribeClusterRequest               0..=2  => metadata::describe_cluster,
    DescribeTopicPartitionsRequest       0..=0  => metadata::describe_topic_partitions,

    // Groups and their offsets.
    JoinGroupRequest                     0..=9  => classic::join_group,
    SyncGroupRequest                     0..=5  => classic::sync_group,
    HeartbeatRequest                     0..=4  => classic::heartbeat,
    LeaveGroupRequest                    0..=5  => classic::leave_group,
    ConsumerGroupHeartbeatRequest        0..=1  => heartbeats::consumer_group_heartbeat,
    OffsetCommitRequest                  2..=9  => offsets::offset_commit,
    OffsetFetchRequest                   1..=9  => offsets::offset_fetch,
    OffsetDeleteRequest                  0..=0  => offsets::offset_delete,
    ListGroupsRequest                    0..=5  => groups::list_groups,
    DescribeGroupsRequest                0..=6  => groups::describe_groups,
    ConsumerGroupDescribeRequest         0..=1  => groups::consumer_group_describe,
    DeleteGroupsRequest                  0..=2  => groups::delete_groups,

    // Transactions. Later versions belong to KIP-890, or are for requests between brokers.
    AddPartitionsToTxnRequest            0..=3  => transactions::add_partitions_to_txn,
    AddOffsetsToTxnRequest               0..=4  => transactions::add_offsets_to_txn,
    TxnOffsetCommitRequest               0..=4  => transactions::txn_offset_commit,
    EndTxnRequest                        0..=4  => transactions::end_txn,
    DescribeTransactionsRequest          0..=0  => transactions::describe_transactions,
    ListTransactionsRequest              0..=2  => transactions::list_transactions,

    // Topics and their settings.
    CreateTopicsRequest                  2..=7  => topics::create_topics,
    DeleteTopicsRequest                  1..=6  => topics::delete_topics,
    CreatePartitionsRequest              0..=3  => topics::create_partitions,
    DeleteRecordsRequest                 0..=2  => topics::delete_records,
    DescribeConfigsRequest               1..=4  => configs::describe_configs,
    AlterConfigsRequest                  0..=2  => configs::alter_configs,
    IncrementalAlterConfigsRequest       0..=1  => configs::incremental_alter_configs,

    // Replicas and disks.
    DescribeLogDirsRequest               1..=4  => replicas::describe_log_dirs,
    AlterReplicaLogDirsRequest           1..=2  => replicas::alter_replica_log_dirs,
    ElectLeadersRequest                  0..=2  => replicas::elect_leaders,
    AlterPartitionReassignmentsRequest   0..=1  => replicas::alter_reassignments,
    ListPartitionReassignmentsRequest    0..=0  => replicas::list_reassignments,
    DescribeQuorumRequest                0..=2  => replicas::describe_quorum,

    // Security.
    SaslHandshakeRequest                 0..=1  => sasl::handshake,
    SaslAuthenticateRequest              0..=2  => sasl::authenticate,
    DescribeUserScramCredentialsRequest  0..=0  => sasl::describe_users,
    AlterUserScramCredentialsRequest     0..=0  => sasl::alter_users,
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
    let (is_produce, needs) = (request.is_produce(), Arc::default());
    let waits_for_clients = WAITING_APIS.iter().any(|key| request.has_key(*key));
    let state = dispatch(session, request.frame.into(), &needs);
    let mut pending = PendingResponse {
        is_produce,
        waits_for_clients,
        state: state.unwrap_or_else(|error| State::Done(Reply::Close(error))),
        needs,
        _request_memory: request.memory,
    };
    pending.poll(waker);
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

fn decode_and_call<R, F>(mut call: Call, frame: Bytes, function: fn(Call, R) -> F) -> Result<Work>
where
    R: RequestResponsePair + 'static,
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
    partition_lists::limit(&mut request)?;
    let work = function(call, request);
    let correlation_id = header.correlation_id;
    let encode = move |response| wire::encode_response(&response, version, correlation_id);
    Ok(Box::pin(async move {
        match work.await.into() {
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

impl PendingResponse {
    /// Whether the response is ready. If not, poll again when `waker` is called or at the deadline.
    pub(crate) fn poll(&mut self, waker: &Waker) -> bool {
        if let State::Working(work) = &mut self.state {
            self.needs.lock().deadline = None;
            match work.as_mut().poll(&mut Context::from_waker(waker)) {
                Poll::Ready(reply) => self.state = State::Done(reply),
                Poll::Pending => return false,
            }
        }
        true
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
        Response {
            frame,
            close,
            _memory: std::mem::take(&mut self.needs.lock().memory),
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
    pub fn new(broker: &crate::Broker, options: crate::kafka::KafkaOptions) -> Result<Self> {
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], 9092));
        let service = crate::kafka::call::Service::new(broker, options)?;
        Ok(Self(Session::new(&service, address, address)))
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

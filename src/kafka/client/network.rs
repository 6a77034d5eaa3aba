//! Finds the broker for a request, keeps idle connections, and retries.

use crate::error::Reason;
use crate::kafka::client::connection::{Api, Connection, Effect};
use crate::kafka::client::errors::{check_with, closed, is_transient, only, with_kind};
use crate::kafka::client::options::ClientOptions;
use crate::kafka::protocol::CLIENT_ID;
use crate::kafka::protocol::wire::metadata_request::MetadataRequestTopic;
use crate::kafka::protocol::wire::metadata_response::MetadataResponseTopic;
use crate::kafka::protocol::wire::{Endpoint, FindCoordinatorRequest, MetadataRequest, to_i32};

use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The most idle connections to one broker.
const IDLE_MAX: usize = 8;
/// A connection that was idle for longer is not used again. A firewall may have forgotten it.
const IDLE_TIME_MAX: Duration = Duration::from_secs(60);
/// The most brokers that a cluster can list.
const BROKERS_MAX: usize = 1000;
/// The most coordinators that are remembered.
const COORDINATORS_MAX: usize = 10_000;
/// The bounds of the pause between two attempts.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The broker that has to get a request.
#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    /// Any broker. The client keeps using the same broker until it fails, because another broker
    /// could have older metadata.
    Any,
    /// The broker with this node id.
    Node(i32),
    /// The coordinator of a group.
    Group(&'a str),
    /// The coordinator of a transactional id.
    Transaction(&'a str),
}

impl Target<'_> {
    /// The type and the key with which FindCoordinator names the target.
    fn coordinator_key(self) -> Option<(i8, String)> {
        match self {
            Self::Any | Self::Node(_) => None,
            Self::Group(name) => Some((0, name.to_owned())),
            Self::Transaction(id) => Some((1, id.to_owned())),
        }
    }
}

/// What a broker has said about topics.
pub(super) struct Metadata {
    /// Where the request was sent.
    pub(super) asked: Endpoint,
    /// `false` if a load balancer may send the next request for `asked` to another broker.
    pub(super) is_one_broker: bool,
    pub(super) cluster_id: Option<String>,
    pub(super) topics: Vec<MetadataResponseTopic>,
}

/// The brokers, and the connections to them that no thread is using.
pub(super) struct Network {
    pub(super) options: ClientOptions,
    bootstrap: Vec<Endpoint>,
    state: Mutex<State>,
    /// After the close, work that has begun still gets one attempt, but no retry.
    is_closed: AtomicBool,
}

struct State {
    /// By node id.
    brokers: BTreeMap<i32, Endpoint>,
    /// The broker for [`Target::Any`].
    any: Endpoint,
    coordinators: BTreeMap<(i8, String), Endpoint>,
    /// The pool of idle connections, each with the time of its last use. The oldest comes first.
    idle: Vec<(Connection, Instant)>,
}

impl Network {
    /// Tries the bootstrap addresses in turn, until a broker responds with metadata.
    pub(super) fn connect(options: ClientOptions, addresses: &str) -> Result<Arc<Self>> {
        options.check()?;
        let bootstrap = addresses.split(',').map(|it| it.trim().parse());
        let bootstrap: Vec<Endpoint> = bootstrap.collect::<Result<_>>()?;
        let network = Arc::new(Self {
            options,
            state: Mutex::new(State {
                brokers: BTreeMap::new(),
                any: bootstrap[0].clone(),
                coordinators: BTreeMap::new(),
                idle: Vec::new(),
            }),
            bootstrap,
            is_closed: AtomicBool::new(false),
        });
        let mut failures = Vec::new();
        for _ in &network.bootstrap {
            match network.metadata(Target::Any, Some(&[])) {
                Ok(_) => return Ok(network),
                Err(error) if is_transient(&error) => failures.push(error.to_string()),
                Err(error) => return Err(error),
            }
        }
        bail!(
            Unavailable,
            "no broker responds. Check the addresses, and whether the brokers expect TLS or a \
             login: {}",
            failures.join("; ")
        )
    }

    /// Requests the metadata of these topics, or of all topics for `None`.
    pub(super) fn metadata(
        &self,
        target: Target<'_>,
        topics: Option<&[Arc<str>]>,
    ) -> Result<Metadata> {
        let wanted = |name: &Arc<str>| {
            message!(MetadataRequestTopic {
                name: Some((**name).into())
            })
        };
        let request = message!(MetadataRequest {
            topics: topics.map(|names| names.iter().map(wanted).collect()),
            allow_auto_topic_creation: false,
        });
        let endpoint = self.find(target)?;
        let response = self.exchange(&endpoint, CLIENT_ID, &request);
        let response = response.inspect_err(|_| self.avoid_broker(target, &endpoint))?;
        if response.brokers.len() > BROKERS_MAX {
            let count = response.brokers.len();
            bail!(
                Unsupported,
                "{endpoint} lists {count} brokers: the limit is {BROKERS_MAX}"
            );
        }
        let brokers = response.brokers.iter();
        let brokers = brokers.filter_map(|it| Some((it.node_id, to_endpoint(&it.host, it.port)?)));
        let brokers: BTreeMap<_, _> = brokers.collect();
        let sharing_count = brokers.values().filter(|it| **it == endpoint).count();
        let is_one_broker = brokers.len() == 1 || sharing_count == 1;
        // A broker that is still starting lists no brokers. Keep the old list then.
        if !brokers.is_empty() {
            self.state.lock().brokers = brokers;
        }
        Ok(Metadata {
            asked: endpoint,
            is_one_broker,
            cluster_id: response.cluster_id.as_deref().map(Into::into),
            topics: response.topics,
        })
    }

    /// The node ids of the brokers, as of the last metadata.
    pub(super) fn nodes(&self) -> Vec<i32> {
        self.state.lock().brokers.keys().copied().collect()
    }

    fn find(&self, target: Target<'_>) -> Result<Endpoint> {
        let state = self.state.lock();
        if let Target::Node(node) = target {
            let endpoint = state.brokers.get(&node).cloned();
            return endpoint.ok_or_else(|| error!(Unavailable, "broker {node} is not running"));
        }
        let Some(key) = target.coordinator_key() else {
            return Ok(state.any.clone());
        };
        if let Some(endpoint) = state.coordinators.get(&key) {
            return Ok(endpoint.clone());
        }
        drop(state);
        let request = message!(FindCoordinatorRequest {
            key_type: key.0,
            coordinator_keys: vec![key.1.as_str().into()],
        });
        let endpoint = self.call(Target::Any, &request, |response| {
            let found = only(response.coordinators)?;
            check_with(found.error_code, &found.error_message)?;
            to_endpoint(&found.host, found.port)
                .ok_or_else(|| error!(Unavailable, "the coordinator has no valid address"))
        })?;
        let coordinators = &mut self.state.lock().coordinators;
        if coordinators.len() >= COORDINATORS_MAX {
            coordinators.pop_first();
        }
        coordinators.insert(key, endpoint.clone());
        Ok(endpoint)
    }

    /// After a failure of `endpoint`: forgets the cached coordinator of `target`, and moves
    /// [`Target::Any`] to the next broker if it was `endpoint`.
    pub(super) fn avoid_broker(&self, target: Target<'_>, endpoint: &Endpoint) {
        let mut state = self.state.lock();
        if let Some(key) = target.coordinator_key() {
            state.coordinators.remove(&key);
        }
        // A broker that is cut off from the cluster may still name itself as leader and
        // coordinator, so get the metadata from another broker.
        if state.any == *endpoint {
            let others = state
                .brokers
                .values()
                .filter(|it| !self.bootstrap.contains(it));
            let mut all: Vec<_> = Vec::new();
            for candidate in self.bootstrap.iter().chain(others) {
                if !all.contains(&candidate) {
                    all.push(candidate);
                }
            }
            let next = all
                .iter()
                .position(|it| *it == endpoint)
                .map_or(0, |it| it + 1);
            state.any = all[next % all.len()].clone();
        }
    }

    /// A connection for several requests. See also [`Network::return_to_pool`].
    pub(super) fn connection_to(&self, node: i32) -> Result<Connection> {
        self.connection(&self.find(Target::Node(node))?)
    }

    fn connection(&self, endpoint: &Endpoint) -> Result<Connection> {
        loop {
            let mut state = self.state.lock();
            state
                .idle
                .retain(|(_, since)| since.elapsed() < IDLE_TIME_MAX);
            let Some(index) = state.idle.iter().rposition(|it| it.0.endpoint == *endpoint) else {
                drop(state);
                return Connection::open(endpoint, &self.options);
            };
            let (mut connection, _) = state.idle.remove(index);
            drop(state);
            if connection.is_alive() {
                return Ok(connection);
            }
        }
    }

    /// Puts a connection into the pool. It must have no request in flight.
    pub(super) fn return_to_pool(&self, connection: Connection) {
        let idle = &mut self.state.lock().idle;
        let same = idle
            .iter()
            .filter(|it| it.0.endpoint == connection.endpoint);
        if same.count() < IDLE_MAX && !self.is_closed() {
            idle.push((connection, Instant::now()));
        }
    }

    fn exchange<R: Api>(&self, to: &Endpoint, client_id: &str, request: &R) -> Result<R::Response> {
        let mut connection = self.connection(to)?;
        let response = connection.call(client_id, request);
        match response {
            Ok(_) => self.return_to_pool(connection),
            // Drop the idle connections to this broker too, or each of them could cost a timeout.
            Err(_) => self.state.lock().idle.retain(|it| it.0.endpoint != *to),
        }
        response
    }

    /// Makes one attempt. `read` finds the result in the response.
    pub(super) fn call<R: Api, T>(
        &self,
        target: Target<'_>,
        request: &R,
        read: impl FnOnce(R::Response) -> Result<T>,
    ) -> Result<T> {
        self.call_as(CLIENT_ID, target, request, read)
    }

    /// Like [`Network::call`], with another client id.
    pub(super) fn call_as<R: Api, T>(
        &self,
        client_id: &str,
        target: Target<'_>,
        request: &R,
        read: impl FnOnce(R::Response) -> Result<T>,
    ) -> Result<T> {
        let endpoint = self.find(target)?;
        let error = match self.exchange(&endpoint, client_id, request).and_then(read) {
            Err(error) if is_transient(&error) => error,
            result => return result,
        };
        if error.reason() != Some(Reason::ConcurrentTransaction) {
            self.avoid_broker(target, &endpoint);
        }
        Err(match R::EFFECT {
            Effect::None => with_kind(ErrorKind::Unavailable, &error),
            Effect::Repeatable | Effect::Once => error,
        })
    }

    /// Like [`Network::call`], and retries until the timeout.
    pub(super) fn call_with_retries<R: Api, T>(
        &self,
        target: Target<'_>,
        request: &R,
        mut read: impl FnMut(R::Response) -> Result<T>,
    ) -> Result<T> {
        let attempt = || match self.call(target, request, &mut read) {
            Err(error)
                if R::EFFECT == Effect::Once && error.kind() == ErrorKind::OutcomeUnknown =>
            {
                Ok(Err(error))
            }
            result => result.map(Ok),
        };
        self.retry(Instant::now(), attempt)?
    }

    /// Repeats `attempt` after transient errors, until the timeout has passed since `since`.
    ///
    /// If any attempt fails with `OutcomeUnknown` and none succeeds, the result is
    /// `OutcomeUnknown`.
    pub(super) fn retry<T>(
        &self,
        since: Instant,
        mut attempt: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let mut is_unknown = false;
        loop {
            let error = match attempt() {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            is_unknown |= error.kind() == ErrorKind::OutcomeUnknown;
            let error = if !is_transient(&error) {
                error
            } else if self.is_overdue(since) {
                self.timed_out(&error)
            } else if self.pause(since) {
                continue;
            } else {
                closed()
            };
            return Err(if is_unknown {
                with_kind(ErrorKind::OutcomeUnknown, &error)
            } else {
                error
            });
        }
    }

    pub(super) fn is_overdue(&self, since: Instant) -> bool {
        since.elapsed() >= self.options.timeout
    }

    /// The error for work that is overdue. `last` is the error of its last attempt.
    pub(super) fn timed_out(&self, last: &Error) -> Error {
        let message = format!("no success within {:?}: {last}", self.options.timeout);
        last.restate(ErrorKind::Unavailable, message)
    }

    /// Backs off before a retry, for longer the more time has passed since `since`. Returns `false`
    /// if the client is closed.
    pub(super) fn pause(&self, since: Instant) -> bool {
        if !self.is_closed() {
            std::thread::sleep((since.elapsed() / 4).clamp(PAUSE_MIN, PAUSE_MAX));
        }
        !self.is_closed()
    }

    /// The timeout to put into a request. It is shorter than the socket's timeout, so that the
    /// broker responds before the client drops the connection.
    pub(super) fn broker_timeout_ms(&self) -> i32 {
        let timeout = self.options.silence_max() * 4 / 5;
        to_i32(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Ends all retries, and closes the idle connections.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.state.lock().idle.clear();
    }
}

fn to_endpoint(host: &str, port: i32) -> Option<Endpoint> {
    Some(Endpoint {
        host: host.to_owned(),
        port: port.try_into().ok()?,
    })
}

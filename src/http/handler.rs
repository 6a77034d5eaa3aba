//! Runs the handlers of the routes on blocking threads, within limits for work and memory.

use super::startup::BrokerSlot;
use crate::broker::Broker;
use crate::{ErrorKind, Result};
use axum::Json;
use axum::body::Bytes;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most handlers that run at once. The host program needs the other blocking threads.
const THREADS_MAX: usize = 4;
/// The most requests that run or wait for a thread.
const REQUESTS_MAX: usize = 256;
/// The most memory for large responses that the clients have not read yet.
const UNSENT_BYTES_MAX: u32 = 128 << 20;
/// A response up to this size is always sent, so slow readers cannot block the whole console.
const SMALL_RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Answers a request. It may wait for the disk.
pub(super) type Handler = fn(&Broker, &Parameters) -> Result<Reply>;

/// The query of a request.
#[derive(Deserialize)]
#[serde(transparent)]
pub(super) struct Parameters(BTreeMap<String, String>);

impl Parameters {
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn optional<T: FromStr<Err: Display>>(&self, name: &str) -> Result<Option<T>> {
        let parse = |text: &str| {
            text.parse()
                .map_err(|error| error!(InvalidInput, "{name} is {text:?}: {error}"))
        };
        self.text(name).map(parse).transpose()
    }

    pub(super) fn required<T: FromStr<Err: Display>>(&self, name: &str) -> Result<T> {
        self.optional(name)?
            .ok_or_else(|| error!(InvalidInput, "the parameter `{name}` is missing"))
    }
}

/// The body of a successful response.
pub(super) struct Reply {
    content_type: &'static str,
    body: Vec<u8>,
    /// The share of [`UNSENT_BYTES_MAX`], which is released when the server drops the body.
    reservation: Option<OwnedSemaphorePermit>,
}

impl Reply {
    pub(super) fn new(content_type: &'static str, mut body: Vec<u8>) -> Self {
        body.shrink_to_fit();
        Self {
            content_type,
            body,
            reservation: None,
        }
    }

    pub(super) fn json(value: &impl Serialize) -> Self {
        Self::new("application/json", to_json(value))
    }
}

impl AsRef<[u8]> for Reply {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

pub(super) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the types of the routes are plain data")
}

/// The threads and the memory that all requests to one console share.
pub(super) struct Workers {
    broker: Arc<BrokerSlot>,
    requests: Semaphore,
    threads: Arc<Semaphore>,
    unsent_bytes: Arc<Semaphore>,
}

impl Workers {
    pub(super) fn new(broker: Arc<BrokerSlot>) -> Self {
        Self {
            broker,
            requests: Semaphore::new(REQUESTS_MAX),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
            unsent_bytes: Arc::new(Semaphore::new(UNSENT_BYTES_MAX as usize)),
        }
    }

    pub(super) async fn respond(
        self: Arc<Self>,
        handler: Handler,
        parameters: Parameters,
    ) -> Response {
        let Ok(_admission) = self.requests.try_acquire() else {
            return busy("too many requests are waiting");
        };
        let thread = self.threads.clone().acquire_owned().await;
        let workers = self.clone();
        let response = tokio::task::spawn_blocking(move || {
            // The thread keeps the permit, because it keeps running when the client disconnects.
            let _thread = thread;
            workers.run(handler, &parameters)
        });
        (response.await).unwrap_or_else(|panic| failure(StatusCode::INTERNAL_SERVER_ERROR, panic))
    }

    fn run(&self, handler: Handler, parameters: &Parameters) -> Response {
        let broker = match self.broker.get() {
            Ok(broker) => broker,
            Err(error) => return failure(StatusCode::SERVICE_UNAVAILABLE, error),
        };
        let mut reply = match handler(broker, parameters) {
            Ok(reply) => reply,
            Err(error) => return failure(status_of(error.kind()), error),
        };
        if reply.body.len() > SMALL_RESPONSE_BYTES_MAX {
            // The list of a huge number of partitions can exceed the limit. It is then sent alone.
            let len = u32::try_from(reply.body.len()).unwrap_or(u32::MAX);
            let unsent_bytes = self.unsent_bytes.clone();
            match unsent_bytes.try_acquire_many_owned(len.min(UNSENT_BYTES_MAX)) {
                Ok(reservation) => reply.reservation = Some(reservation),
                Err(_) => return busy("other clients have not read their responses yet"),
            }
        }
        let headers = [(header::CONTENT_TYPE, reply.content_type)];
        (headers, Bytes::from_owner(reply)).into_response()
    }
}

fn status_of(kind: ErrorKind) -> StatusCode {
    match kind {
        ErrorKind::NotFound => StatusCode::NOT_FOUND,
        ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
        ErrorKind::InvalidInput | ErrorKind::OutOfRange | ErrorKind::TooLarge => {
            StatusCode::BAD_REQUEST
        }
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

pub(super) fn failure(status: StatusCode, error: impl Display) -> Response {
    #[derive(Serialize)]
    struct Failure {
        error: String,
    }
    let error = error.to_string();
    (status, Json(Failure { error })).into_response()
}

/// The response to `/alive` or `/ready`.
pub(super) fn probe(result: Result<()>) -> Response {
    match result {
        Ok(()) => Json(true).into_response(),
        Err(error) => failure(StatusCode::SERVICE_UNAVAILABLE, error),
    }
}

fn busy(reason: &str) -> Response {
    let message = format!("the console is busy: {reason}");
    let response = failure(StatusCode::SERVICE_UNAVAILABLE, message);
    ([(header::RETRY_AFTER, "1")], response).into_response()
}

//! The commands that `annals serve --in-memory --faults` takes over HTTP. Each is one call of a
//! [`TestCluster`], and `docs/testing.md` lists them.

use annals::ErrorKind;
use annals::testing::{RequestFault, TestCluster};
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::routing::post;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;

pub const PATH: &str = "faults";

/// The variants without fields have braces, because only then does serde refuse unknown fields.
#[derive(Deserialize)]
#[serde(tag = "fault", rename_all = "snake_case", deny_unknown_fields)]
enum Command {
    Error {
        code: i16,
        #[serde(default)]
        on: Requests,
    },
    Delay {
        ms: u64,
        #[serde(default)]
        on: Requests,
    },
    LostResponse {
        #[serde(default)]
        on: Requests,
    },
    Disconnect {
        #[serde(default)]
        on: Requests,
    },
    FillDisk {
        broker: u32,
    },
    Clear {},
    StopBroker {
        broker: u32,
    },
    CutPower {
        broker: u32,
    },
    Restart {},
    MoveLeader {
        topic: String,
        partition: u32,
    },
    Rebalance {
        group: String,
    },
    Compact {
        topic: String,
    },
    AdvanceClock {
        ms: u64,
    },
}

/// The requests that a fault hits.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Requests {
    request: Option<String>,
    name: Option<String>,
    client_id: Option<String>,
    broker: Option<u32>,
    count: Option<u64>,
}

impl Requests {
    fn hit_by(self, fault: RequestFault) -> RequestFault {
        let fault = self.request.into_iter().fold(fault, RequestFault::request);
        let fault = self.name.into_iter().fold(fault, RequestFault::name);
        let fault = self
            .client_id
            .into_iter()
            .fold(fault, RequestFault::client_id);
        let fault = self.broker.into_iter().fold(fault, RequestFault::broker);
        self.count.into_iter().fold(fault, RequestFault::count)
    }
}

impl Command {
    fn run(self, cluster: &mut TestCluster) -> annals::Result<Value> {
        let millis = Duration::from_millis;
        match self {
            Self::Error { code, on } => cluster.inject(on.hit_by(RequestFault::error(code)))?,
            Self::Delay { ms, on } => cluster.inject(on.hit_by(RequestFault::delay(millis(ms))))?,
            Self::LostResponse { on } => {
                cluster.inject(on.hit_by(RequestFault::lost_response()))?
            }
            Self::Disconnect { on } => cluster.inject(on.hit_by(RequestFault::disconnect()))?,
            Self::FillDisk { broker } => cluster.fill_disk(broker)?,
            Self::Clear {} => cluster.clear_faults(),
            Self::StopBroker { broker } => cluster.stop_broker(broker)?,
            Self::CutPower { broker } => cluster.cut_power(broker)?,
            Self::Restart {} => cluster.restart()?,
            Self::MoveLeader { topic, partition } => {
                return Ok(json!({ "leader": cluster.move_leader(&topic, partition)? }));
            }
            Self::Rebalance { group } => cluster.rebalance(&group)?,
            Self::Compact { topic } => cluster.compact(&topic)?,
            Self::AdvanceClock { ms } => cluster.clock().advance(millis(ms)),
        }
        Ok(json!({}))
    }
}

pub async fn serve(listener: TcpListener, cluster: Arc<Mutex<TestCluster>>) {
    let router = Router::new().route(&format!("/{PATH}"), post(answer));
    // It retries after each error, and so never returns.
    let _ = axum::serve(listener, router.with_state(cluster)).await;
}

/// An error is plain text.
async fn answer(
    State(cluster): State<Arc<Mutex<TestCluster>>>,
    headers: HeaderMap,
    body: String,
) -> (StatusCode, String) {
    // A browser sends this header with each POST, so no web site can cause a fault.
    if headers.contains_key(header::ORIGIN) {
        return (
            StatusCode::FORBIDDEN,
            "browsers cannot inject faults".into(),
        );
    }
    let command: Command = match serde_json::from_str(&body) {
        Ok(command) => command,
        Err(error) => return (StatusCode::BAD_REQUEST, error.to_string()),
    };
    match tokio::task::spawn_blocking(move || command.run(&mut cluster.lock())).await {
        Ok(Ok(result)) => (StatusCode::OK, result.to_string()),
        Ok(Err(error)) => {
            let status = match error.kind() {
                ErrorKind::InvalidInput | ErrorKind::NotFound => StatusCode::BAD_REQUEST,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            };
            (status, error.to_string())
        }
        Err(panic) => (StatusCode::INTERNAL_SERVER_ERROR, panic.to_string()),
    }
}

//! An HTTP server whose connections are limited in number, time and memory.
//!
//! Each connection is in a [`Phase`] that has a timeout. Only a complete request or a new response
//! begins another phase. So a client gains nothing by sending or reading a byte now and then.

use axum::Router;
use axum::body::HttpBody;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use std::convert::Infallible;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

/// The most open connections. It is low because the broker needs file descriptors, too.
const CONNECTIONS_MAX: usize = 64;
/// The most bytes of a request line and its headers.
const REQUEST_HEAD_BYTES_MAX: usize = 32 << 10;
/// The default time for a client to read a response and to send its next request.
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// A client gets one more second for this many bytes of a response.
const READ_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// The time for the broker to make a response, including the wait for a thread.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(60);
/// A client has at least this much time before its connection is closed to make room for another.
const EVICTION_GRACE: Duration = Duration::from_millis(200);
/// The pause after `accept` has failed, usually because the process has no file descriptor left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) async fn serve(
    listener: TcpListener,
    router: Router,
    client_timeout: Duration,
) -> Infallible {
    let mut connections = Connections::default();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                connections.make_room().await;
                connections.spawn(stream, router.clone(), client_timeout);
            }
            // The client gave up while it was in the backlog.
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::warn!(%error, "the console cannot accept a connection");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// What a connection waits for, and the timeout of that wait.
#[derive(Clone, Copy)]
struct Phase {
    waits_for: Party,
    since: Instant,
    timeout: Duration,
}

#[derive(Clone, Copy, PartialEq)]
enum Party {
    Client,
    Handler,
}

impl Phase {
    fn begin(waits_for: Party, timeout: Duration) -> Self {
        Self {
            waits_for,
            since: Instant::now(),
            timeout,
        }
    }
}

/// The open connections. Dropping this closes them.
#[derive(Default)]
struct Connections {
    tasks: JoinSet<()>,
    phases: Vec<(AbortHandle, watch::Receiver<Phase>)>,
}

impl Connections {
    /// Returns when there are fewer than [`CONNECTIONS_MAX`] connections.
    ///
    /// It closes the connection that has waited longest for its client. Otherwise idle clients
    /// could lock everybody else out.
    async fn make_room(&mut self) {
        loop {
            while self.tasks.try_join_next().is_some() {}
            self.phases.retain(|(task, _)| !task.is_finished());
            if self.tasks.len() < CONNECTIONS_MAX {
                return;
            }
            let slowest = (self.phases.iter())
                .map(|(task, phase)| (task, *phase.borrow()))
                .filter(|(_, phase)| phase.waits_for == Party::Client)
                .min_by_key(|(_, phase)| phase.since);
            if let Some((task, phase)) = slowest
                && phase.since.elapsed() >= EVICTION_GRACE
            {
                task.abort();
            }
            let _ = timeout(EVICTION_GRACE / 4, self.tasks.join_next()).await;
        }
    }

    fn spawn(&mut self, stream: TcpStream, router: Router, client_timeout: Duration) {
        let (sender, phase) = watch::channel(Phase::begin(Party::Client, client_timeout));
        let mut requests = Box::pin(answer_requests(stream, router, sender, client_timeout));
        let watched = phase.clone();
        let task = self.tasks.spawn(async move {
            let mut expired = pin!(expiry(watched));
            std::future::poll_fn(|context| match requests.as_mut().poll(context) {
                Poll::Pending => expired.as_mut().poll(context),
                done => done,
            })
            .await;
        });
        self.phases.push((task, phase));
    }
}

/// Returns when a phase has lasted longer than its timeout.
async fn expiry(mut phases: watch::Receiver<Phase>) {
    loop {
        let phase = *phases.borrow_and_update();
        let left = phase.timeout.saturating_sub(phase.since.elapsed());
        if !matches!(timeout(left, phases.changed()).await, Ok(Ok(()))) {
            return;
        }
    }
}

async fn answer_requests(
    stream: TcpStream,
    router: Router,
    phase: watch::Sender<Phase>,
    client_timeout: Duration,
) {
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |request| {
        phase.send_replace(Phase::begin(Party::Handler, HANDLER_TIMEOUT));
        let response = router.call(request);
        let phase = phase.clone();
        async move {
            let response = response.await?;
            let len = response.body().size_hint().lower();
            let transfer = Duration::from_secs(len / READ_BYTES_PER_SECOND_MIN);
            let timeout = client_timeout.saturating_add(transfer);
            phase.send_replace(Phase::begin(Party::Client, timeout));
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .max_buf_size(REQUEST_HEAD_BYTES_MAX)
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "a connection to the console has failed");
    }
}

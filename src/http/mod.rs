//! A web console for topics, records and groups, and metrics for Prometheus.
//!
//! The console only reads. It needs no build step and loads nothing from other sites. Mount
//! [`router`] in your own axum application, or let [`Console::serve`] run it on a port of its own.
//!
//! ```
//! use annals::{Broker, http};
//!
//! let broker = Broker::options().open_in_memory()?;
//! // The console is at `/annals`, without a slash at the end.
//! let app = axum::Router::new().nest("/annals", http::router(broker));
//! # Ok::<(), annals::Error>(())
//! ```
//!
//! # Who can read
//!
//! Everybody who gets into the console can read all records. Give it a [login](Console::login), mount
//! it behind your own access control, or serve it on a loopback address. The keys of the Kafka
//! server's users are never shown. For Prometheus and for probes, use [`Console::metrics_only`].
//!
//! A web site can make a visitor's browser talk to a loopback address, by pointing its own name
//! there (DNS rebinding). So all routes, including `/metrics`, answer only requests for
//! `localhost`, for an IP address, or for no host at all. Others get the status 403. If a proxy or
//! Prometheus uses a name, add it with [`Console::allow_host`].
//!
//! # Routes
//!
//! | path | what it returns |
//! |---|---|
//! | `/` | the console |
//! | `/topics` | all topics, with their settings, and the offsets and health of their partitions |
//! | `/groups` | all groups, with their members and their lag |
//! | `/health` | the [`Health`](crate::Health) of the broker: failures and the times of syncs |
//! | `/cluster` | the brokers, shards, replicas and problems of the cluster. `null` for a broker that works alone |
//! | `/alive` | status 200, also while the broker is being opened. 503 if it was closed, is stuck, or has a replica that it cannot recover |
//! | `/ready` | status 200 if the broker is open, and all shards of its cluster have a leader. Otherwise 503, with the reason |
//! | `/records?topic=orders&count=20` | the last records of each partition. With `partition=0&from=42`, those from an offset on |
//! | `/scan?topic=orders&text=refund` | a page of the records that match, merged by time, and a cursor for the next page |
//! | `/content?topic=orders&partition=0&offset=42` | the whole value of a record, as bytes. With `part=key` its key, with `part=0` its first header |
//! | `/metrics` | the [`Metrics`] for Prometheus |
//!
//! The format is JSON unless the table says otherwise. What the broker cannot know is `null`: a
//! read-only broker knows neither the members of groups nor the health of the process that writes.
//! Offsets are 64-bit integers, which some JSON parsers round. Reading never causes a sync, so a
//! record appears when it has reached the `read_level` of its topic.
//!
//! | parameter of `/scan` | meaning |
//! |---|---|
//! | `partition` | only this partition. Required if the topic has more than 512 |
//! | `direction` | `forward` from the start of the log (the default), or `backward` from its end |
//! | `offset`, `time` or `cursor` | begin at an offset, at milliseconds since 1970, or at the `next` of an earlier response |
//! | `until` | stop at this cursor, for example at the `start` of an earlier response |
//! | `key` | only records with exactly this key |
//! | `text` | only records whose key, value or headers contain this, ignoring ASCII case |
//! | `count` | the most records to return. The default is 20 |
//!
//! # Limits
//!
//! | what | limit | at the limit |
//! |---|---|---|
//! | requests that use a blocking thread | 4 | others wait |
//! | requests that wait or run | 256 | status 503 |
//! | memory for responses over 64 KiB that clients have not read yet | 128 MiB | status 503 |
//! | records in a response | 1,000 of a partition, and 4 MiB | fewer are returned |
//! | a key, value or header in a list | 1,000 bytes | `/content` has all of it |
//! | records that a request searches | 16 MiB, and one read of each partition up to 64 MiB | `/scan` returns a cursor |
//!
//! A router does not see connections. [`Console::serve`] limits these as well.

#[cfg(feature = "cluster")]
mod cluster;
mod handler;
mod hosts;
#[cfg(feature = "kafka")]
mod kafka;
mod login;
mod metrics;
mod overview;
mod records;
mod scan;
mod server;
mod startup;

pub use hosts::Host;
pub use metrics::Metrics;
pub use startup::Startup;

use crate::broker::Broker;
use axum::Router;
use axum::extract::{Query, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use handler::{Handler, Parameters, Workers};
use startup::BrokerSlot;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The name, the content type and the text of each file of the console.
const FILES: [(&str, &str, &str); 12] = [
    ("index.html", HTML, include_str!("page/index.html")),
    ("console.css", CSS, include_str!("page/console.css")),
    ("icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
    ("dom.js", SCRIPT, include_str!("page/dom.js")),
    ("format.js", SCRIPT, include_str!("page/format.js")),
    ("records.js", SCRIPT, include_str!("page/records.js")),
    ("widgets.js", SCRIPT, include_str!("page/widgets.js")),
    ("topics.js", SCRIPT, include_str!("page/topics.js")),
    ("groups.js", SCRIPT, include_str!("page/groups.js")),
    ("health.js", SCRIPT, include_str!("page/health.js")),
    ("cluster.js", SCRIPT, include_str!("page/cluster.js")),
    ("console.js", SCRIPT, include_str!("page/console.js")),
];

/// Records are untrusted. These headers keep a browser from running a record as a script, from
/// caching it, and from handing it to another site.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'self'; \
         require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
];

/// The routes of a [`Console`] with the default options.
///
#[doc = example!(broker)]
/// let app = axum::Router::new().nest("/annals", annals::http::router(broker));
/// assert!(app.has_routes());
#[doc = example!(end)]
pub fn router(broker: Broker) -> Router {
    Console::new(broker).router()
}

/// The web console of a broker, to be mounted or served.
///
#[doc = example!(broker)]
/// use annals::http::Console;
///
/// let console = Console::new(broker).allow_host("logs.example.com".parse()?);
/// let app = axum::Router::new().nest("/annals", console.router());
#[doc = example!(end)]
#[derive(Clone)]
pub struct Console {
    login: Option<Arc<login::Check>>,
    broker: Arc<BrokerSlot>,
    hosts: Vec<Host>,
    client_timeout: Duration,
    is_metrics_only: bool,
}

debug!(Console, |console| broker: console.broker, hosts: console.hosts);

impl Console {
    /// A console that answers requests for `localhost` and for IP addresses.
    pub fn new(broker: Broker) -> Self {
        let (console, startup) = Self::starting();
        startup.finish(broker);
        console
    }

    /// A console that gets its broker later, and answers probes meanwhile.
    ///
    /// A broker of a cluster may wait long for the others. Meanwhile `/alive` succeeds, `/metrics`
    /// has only `annals_ready 0`, and the other routes with data return the status 503.
    pub fn starting() -> (Self, Startup) {
        let broker = BrokerSlot::empty();
        let console = Self {
            broker: broker.clone(),
            login: None,
            hosts: Vec::new(),
            client_timeout: server::CLIENT_TIMEOUT,
            is_metrics_only: false,
        };
        (console, Startup(broker))
    }

    /// Also answers requests for this host, on any port.
    #[must_use]
    pub fn allow_host(mut self, host: Host) -> Self {
        self.hosts.push(host);
        self
    }

    /// Asks for a name and a password, except at `/alive` and `/ready`.
    ///
    /// `is_right` gets both. This is HTTP's basic authentication (RFC 7617), which does not encrypt
    /// them. So in a network that you do not trust, put a proxy with TLS in front of the console.
    ///
    #[doc = example!(broker)]
    /// # fn is_operator(_: &str, _: &str) -> bool { false }
    /// let console = http::Console::new(broker).login(|name, password| is_operator(name, password));
    #[doc = example!(end)]
    #[must_use]
    pub fn login(mut self, is_right: impl Fn(&str, &str) -> bool + Send + Sync + 'static) -> Self {
        self.login = Some(Arc::new(is_right));
        self
    }

    /// Serves only `/metrics`, `/alive` and `/ready`, so that no record is shown.
    ///
    /// The metrics have the names of topics and groups.
    ///
    #[doc = example!(broker)]
    /// let app = http::Console::new(broker).metrics_only().router();
    #[doc = example!(end)]
    #[must_use]
    pub fn metrics_only(mut self) -> Self {
        self.is_metrics_only = true;
        self
    }

    setters! {
        /// How long [`serve`](Self::serve) waits for a client before it closes the connection.
        ///
        /// The default is 10 seconds. In this time the client has to read the previous response
        /// and send its next request. It gets one more second for each MiB of the response.
        client_timeout: Duration => client_timeout;
    }

    /// The routes of the console, for an axum application.
    ///
    /// They need a tokio runtime, and read the disk on its threads for blocking work.
    pub fn router(self) -> Router {
        let workers = Arc::new(Workers::new(self.broker.clone()));
        let route = |handler: Handler| {
            let workers = workers.clone();
            get(move |Query(parameters)| workers.respond(handler, parameters))
        };
        // Probes never block, so they do not wait for a thread behind other requests.
        let probe = |check: fn(&BrokerSlot) -> crate::Result<()>| {
            let broker = self.broker.clone();
            get(move || std::future::ready(handler::probe(check(&broker))))
        };
        #[cfg(feature = "cluster")]
        let cluster: Handler = cluster::describe;
        #[cfg(not(feature = "cluster"))]
        let cluster: Handler = |_, _| Ok(handler::Reply::json(&()));
        let (broker, scraper) = (self.broker.clone(), workers.clone());
        let scrape = move |Query(parameters)| async move {
            match broker.get() {
                Ok(_) => scraper.respond(metrics::text, parameters).await,
                Err(_) => metrics::while_starting(),
            }
        };
        let hosts = Arc::<[Host]>::from(self.hosts);
        let mut router = Router::new().route("/metrics", get(scrape));
        if !self.is_metrics_only {
            router = router
                .route("/", get(file))
                .route("/topics", route(overview::topics))
                .route("/groups", route(overview::groups))
                .route("/health", route(overview::health))
                .route("/cluster", route(cluster))
                .route("/records", route(records::list))
                .route("/scan", route(records::scan))
                .route("/content", route(records::content));
        }
        if let Some(check) = self.login.clone() {
            router = router.route_layer(middleware::from_fn_with_state(check, login::require));
        }
        router
            .route("/alive", probe(BrokerSlot::ensure_alive))
            .route("/ready", probe(BrokerSlot::ensure_ready))
            .route_layer(middleware::from_fn_with_state(hosts, protect))
    }

    /// Serves the console over HTTP/1 until the future is dropped.
    ///
    /// The server keeps at most 64 connections. When another client arrives, it closes the one
    /// that has kept it waiting longest. The head of a request may have 32 KiB. Idle and slow
    /// clients are disconnected after the [`client_timeout`](Self::client_timeout), and so is a
    /// client whose request takes the broker more than a minute.
    ///
    /// The tokio runtime needs I/O and timers.
    ///
    #[doc = example!(broker)]
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    /// println!("the console is at http://{}/", listener.local_addr()?);
    /// let server = tokio::spawn(http::Console::new(broker).serve(listener));
    /// // At shutdown, this closes the port and all connections.
    /// server.abort();
    /// # std::io::Result::Ok(()) })?;
    #[doc = example!(end)]
    pub async fn serve(self, listener: TcpListener) -> Infallible {
        let client_timeout = self.client_timeout;
        server::serve(listener, self.router(), client_timeout).await
    }
}

/// Refuses requests for unknown hosts, and adds the security headers to each response.
async fn protect(State(hosts): State<Arc<[Host]>>, request: Request, next: Next) -> Response {
    let mut response = match hosts::check(&hosts, &request) {
        Ok(()) => next.run(request).await,
        Err(error) => handler::failure(StatusCode::FORBIDDEN, error),
    };
    let headers = response.headers_mut();
    for (name, value) in SECURITY_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Answers `/` and `/?file=NAME`.
///
/// The name is in the query because a link to `?file=NAME` works wherever the console is mounted.
/// A link to `NAME` would work only if the address of the page ended with a slash.
async fn file(Query(parameters): Query<Parameters>) -> Response {
    let wanted = parameters.text("file").unwrap_or("index.html");
    match FILES.iter().find(|(name, ..)| *name == wanted) {
        Some(&(_, content_type, text)) => {
            ([(header::CONTENT_TYPE, content_type)], text).into_response()
        }
        None if wanted == "settings.js" => {
            let script = overview::settings_script();
            ([(header::CONTENT_TYPE, SCRIPT)], script).into_response()
        }
        None => handler::failure(StatusCode::NOT_FOUND, format!("there is no file {wanted}")),
    }
}

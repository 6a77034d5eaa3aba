//! `annals serve`: a server for Kafka's clients, a console for the browser, metrics for Prometheus,
//! and a broker of a cluster.

mod file;
mod signals;

#[cfg(feature = "cluster")]
use super::cluster::{self, Membership};
use super::failure::{ADDRESS, EMPTY_DIRECTORY, Failure, Outcome, RESOURCES, SERVER_SETTINGS};
use super::output::Output;
use super::{DataDirectory, stderr, system, wrong_usage};
use annals::http::{Console, Host, Startup};
use annals::kafka::{KafkaOptions, KafkaServer};
use annals::{Broker, ErrorKind};
use clap::{ArgGroup, Args, ValueEnum};
use file::Config;
use signals::StopSignal;
use std::io::Write;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;
use tokio::net::TcpListener;

const DEFAULT_KAFKA_ADDRESS: &str = "127.0.0.1:9092";

/// How often a server checks that its broker can go on.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Options {
    #[command(flatten)]
    listeners: Listeners,
    /// Refuse to begin with an empty directory, as when its disk is not mounted.
    #[arg(long)]
    must_exist: bool,
    #[cfg(feature = "cluster")]
    #[command(flatten)]
    member: cluster::Member,
}

/// The ports of a server, apart from that of its cluster.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("web").args(["http", "metrics"]).multiple(true)))]
pub struct Listeners {
    /// Where to serve Kafka's clients [default: 127.0.0.1:9092, unless there is a console or a
    /// cluster].
    #[arg(long, value_name = "ADDRESS")]
    kafka: Option<String>,
    /// Where Kafka's clients reach this server, if that is another address.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// A TOML file with the settings, the certificate and the users for Kafka's clients.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Let other computers reach these ports although they are not protected [default: kafka].
    #[arg(
        long,
        value_name = "PORTS",
        value_delimiter = ',',
        require_equals = true
    )]
    #[arg(num_args = 0..=1, default_missing_value = "kafka")]
    allow_insecure: Vec<Port>,
    /// Where to serve the console, which shows all records without a login. Port 0 takes any free
    /// port.
    #[arg(long, value_name = "ADDRESS")]
    http: Option<SocketAddr>,
    /// Where to serve /metrics, /alive and /ready, without any records.
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<SocketAddr>,
    /// Also answer requests for this host name, or for all names with '*'. Can be repeated.
    ///
    /// By default only `localhost` and IP addresses are answered, so that no web site can read the
    /// records through a visitor's browser. A proxy or Prometheus may use another name.
    #[arg(long, value_name = "NAME", requires = "web", value_delimiter = ',')]
    allow_host: Vec<Host>,
}

/// A port that gives records or control.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Port {
    /// That for Kafka's clients, without TLS or users.
    Kafka,
    /// That of the console.
    Console,
    /// That for the other brokers, without --tls, although Kafka's clients have to log in.
    Cluster,
}

const EXAMPLES: &str = "Examples:
  annals serve
  annals serve --config kafka.toml --metrics 0.0.0.0:8471 --must-exist
  annals serve --http 127.0.0.1:8470
  annals serve --cluster 1@10.0.0.1:7400 --peers 10.0.0.2:7400,10.0.0.3:7400 --tls certificates

At SIGTERM or Ctrl-C, the server hands its leaders over, answers the requests that have begun, and
exits with 0. Killing it loses nothing that was acknowledged.

With only --http, the command only reads, and works while another process has the directory open
for writing.

With --cluster (feature `cluster`), it runs a broker. Start the first ones at the same time, each on
a machine of its own. /alive and /ready answer while it waits for the others.";

pub fn run(options: &Options, data: &DataDirectory, out: &mut Output) -> Outcome {
    let server = Server {
        listeners: &options.listeners,
        data,
        must_exist: options.must_exist,
        #[cfg(feature = "cluster")]
        membership: options.member.membership(),
    };
    server.run(out)
}

/// What a server is to do.
pub struct Server<'a> {
    pub listeners: &'a Listeners,
    pub data: &'a DataDirectory,
    pub must_exist: bool,
    #[cfg(feature = "cluster")]
    pub membership: Option<Membership<'a>>,
}

/// The broker of a server.
struct Running {
    broker: Broker,
    #[cfg(feature = "cluster")]
    cluster: Option<annals::cluster::Cluster>,
}

impl Server<'_> {
    /// Serves until a signal comes, or until the broker cannot go on.
    pub fn run(&self, out: &mut Output) -> Outcome {
        let lacking = |error| Failure::new(RESOURCES, error);
        stderr::start_queue().map_err(lacking)?;
        let signal = StopSignal::listen().map_err(lacking)?;
        system::raise_open_files_limit();
        // First, so that a mistake changes nothing.
        let config = self.listeners.read_config()?;
        self.check_ports(config.has_users)?;
        let kafka = self.kafka(config);
        let is_writing = kafka.is_some() || self.is_member();
        self.check_directory(is_writing)?;

        let (console, startup) = Console::starting();
        let hosts = self.listeners.allow_host.iter().cloned();
        let console = hosts.fold(console, Console::allow_host);
        // A broker may wait long for the others, and probes need an answer meanwhile.
        if let Some(address) = self.listeners.metrics {
            serve_http(console.clone().metrics_only(), address, "metrics", out)?;
        }
        let mut console_address = self.listeners.http;
        if let Some(address) = console_address.take_if(|_| self.is_member()) {
            serve_http(console.clone(), address, "", out)?;
        }
        let running = self.open(is_writing, &startup, out)?;
        signal.defer();
        let kafka = kafka
            .map(|(address, options)| serve_kafka(&running.broker, &address, options, out))
            .transpose()?;
        startup.finish(running.broker.clone());
        if let Some(address) = console_address {
            serve_http(console, address, "", out)?;
        }
        if let Err(error) = system::report_ready() {
            tracing::warn!(%error, "systemd was not told that the server is ready");
        }

        let mut outcome = Ok(());
        while outcome.is_ok() && !signal.wait(CHECK_INTERVAL) {
            outcome = running.ensure_alive();
        }
        outcome.and(running.close(kafka))
    }

    fn is_member(&self) -> bool {
        #[cfg(feature = "cluster")]
        return self.membership.is_some();
        #[cfg(not(feature = "cluster"))]
        false
    }

    /// The address and the options of the Kafka server, if one is to run.
    fn kafka(&self, config: Config) -> Option<(String, KafkaOptions)> {
        let (listeners, mut options) = (self.listeners, config.options);
        if let Some(address) = &listeners.advertise {
            options = options.advertise(address);
        }
        let allows_insecure = listeners.allow_insecure.contains(&Port::Kafka);
        if allows_insecure {
            options = options.allow_insecure();
        }
        let has_other_task = listeners.http.is_some() || self.is_member();
        match listeners.kafka.clone().or(config.listen) {
            Some(address) => Some((address, options)),
            None if !has_other_task => Some((DEFAULT_KAFKA_ADDRESS.into(), options)),
            None if listeners.config.is_some()
                || listeners.advertise.is_some()
                || allows_insecure =>
            {
                wrong_usage(
                    "serve",
                    "these options are for Kafka's clients: name their address with --kafka",
                )
            }
            None => None,
        }
    }

    /// Refuses ports that strangers could use. The library checks that for Kafka's clients.
    fn check_ports(&self, has_users: bool) -> Outcome {
        let check = |port, name, address: &str, risk| {
            let resolved = address.to_socket_addrs();
            let is_local =
                resolved.is_ok_and(|mut all| all.all(|it| it.ip().to_canonical().is_loopback()));
            if !is_local && !self.listeners.allow_insecure.contains(&port) {
                let message = format!(
                    "other computers can reach {address}, and {risk}. Protect it, listen on \
                     127.0.0.1, or accept the risk with --allow-insecure={name}"
                );
                return Err(Failure::new(SERVER_SETTINGS, message));
            }
            if has_users {
                tracing::warn!(address, "Kafka's clients have to log in, but {risk}");
            }
            Ok(())
        };
        if let Some(address) = self.listeners.http {
            let risk = "the console shows all records without a login, unlike --metrics";
            check(Port::Console, "console", &address.to_string(), risk)?;
        }
        #[cfg(feature = "cluster")]
        if has_users
            && let Some(address) = self
                .membership
                .as_ref()
                .and_then(Membership::unprotected_address)
        {
            let risk = "the port of the cluster gives all records and all control without --tls";
            check(Port::Cluster, "cluster", address, risk)?;
        }
        Ok(())
    }

    fn check_directory(&self, is_writing: bool) -> Outcome {
        let path = self.data.path()?.display();
        // A backup was never opened, and has topics.
        let has_topics = || {
            self.data
                .read()
                .is_ok_and(|it| !it.topics().is_ok_and(|it| it.is_empty()))
        };
        if self.data.was_opened()? || has_topics() {
            return Ok(());
        }
        if self.must_exist {
            let message = format_args!("{path} is not a data directory");
            return Err(Failure::new(EMPTY_DIRECTORY, message));
        }
        if is_writing {
            tracing::warn!(%path, "the server begins with an empty directory");
        }
        Ok(())
    }

    #[cfg_attr(
        not(feature = "cluster"),
        allow(unused_variables, reason = "only a cluster waits")
    )]
    fn open(&self, is_writing: bool, startup: &Startup, out: &mut Output) -> Outcome<Running> {
        #[cfg(feature = "cluster")]
        if let Some(membership) = &self.membership {
            let (broker, cluster) = membership.open(self.data, startup, out)?;
            let cluster = Some(cluster);
            return Ok(Running { broker, cluster });
        }
        Ok(Running {
            broker: if is_writing {
                self.data.create()?
            } else {
                self.data.read()?
            },
            #[cfg(feature = "cluster")]
            cluster: None,
        })
    }
}

impl Listeners {
    fn read_config(&self) -> Outcome<Config> {
        let config = self.config.as_deref().map(file::read).transpose();
        let config = config.map_err(|error| Failure::new(SERVER_SETTINGS, error))?;
        Ok(config.unwrap_or_default())
    }
}

impl Running {
    /// Fails if only a new start can help. A broker that is stuck may still go on, and could not be
    /// closed anyway. `/alive` reports it.
    fn ensure_alive(&self) -> Outcome {
        #[cfg(feature = "cluster")]
        if let Some(Err(error)) = self.cluster.as_ref().map(|it| it.ensure_alive())
            && error.kind() != ErrorKind::Unavailable
        {
            return Err(Failure::new(super::failure::STOPPED, error));
        }
        Ok(())
    }

    fn close(self, kafka: Option<KafkaServer>) -> Outcome {
        // Before the clients lose their connections, so that they find the new leaders at once.
        #[cfg(feature = "cluster")]
        if let Some(cluster) = &self.cluster {
            cluster.hand_over()?;
        }
        drop(kafka);
        Ok(self.broker.close()?)
    }
}

fn serve_kafka(
    broker: &Broker,
    address: &str,
    options: KafkaOptions,
    out: &mut Output,
) -> Outcome<KafkaServer> {
    let server = options
        .bind(broker, address)
        .map_err(|error| match error.kind() {
            ErrorKind::InvalidInput => Failure::new(SERVER_SETTINGS, error),
            ErrorKind::InUse | ErrorKind::Io => Failure::new(ADDRESS, error),
            _ => error.into(),
        })?;
    writeln!(out, "kafka://{}", server.address())?;
    out.flush()?;
    Ok(server)
}

/// Starts a thread that serves a console, and prints its address with `path`.
fn serve_http(console: Console, address: SocketAddr, path: &str, out: &mut Output) -> Outcome {
    let refused = |error| Failure::new(ADDRESS, format_args!("{address}: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .enable_time()
        .build()
        .map_err(refused)?;
    let listener = runtime
        .block_on(TcpListener::bind(address))
        .map_err(refused)?;
    writeln!(
        out,
        "http://{}/{path}",
        listener.local_addr().map_err(refused)?
    )?;
    out.flush()?;
    let thread = thread::Builder::new().name("annals-console".to_owned());
    let serve = move || runtime.block_on(console.serve(listener));
    thread.spawn(serve).map(drop).map_err(refused)
}

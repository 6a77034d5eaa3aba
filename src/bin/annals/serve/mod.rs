//! `annals serve`: a server for Kafka's clients, a console for the browser, metrics for Prometheus,
//! and a broker of a cluster.

mod faults;
pub mod file;
mod in_memory;
mod reload;
mod signals;

#[cfg(feature = "cluster")]
use super::cluster::{Member, Membership};
use super::failure::{
    ADDRESS, EMPTY_DIRECTORY, Failure, Outcome, RESOURCES, SERVER_SETTINGS, STOPPED,
};
use super::output::Output;
use super::{DataDirectory, stderr, system, wrong_usage};
use annals::http::{Console, Host, Startup};
use annals::kafka::{KafkaOptions, KafkaServer};
use annals::{Broker, BrokerOptions, ErrorKind};
use clap::{ArgGroup, Args, ValueEnum};
use file::{File, Security};
use reload::{Admins, Watched};
use signals::Signals;
use std::io::Write;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

const DEFAULT_KAFKA_ADDRESS: &str = "127.0.0.1:9092";

/// How often a server checks that its broker can go on, and looks for new certificates.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// After its hand-over, a broker tells its clients for this time who leads now. librdkafka can pause
/// for a second if it hears of the new leader and of the end of the old one at once.
#[cfg(feature = "cluster")]
const REDIRECTION_TIME: Duration = Duration::from_millis(250);

/// Renewed certificates that could not be used are read again after this time.
const RELOAD_RETRY_DELAY: Duration = Duration::from_secs(60);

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
    member: Member,
    #[command(flatten)]
    pub in_memory: in_memory::Options,
}

/// The ports of a server, apart from that of its cluster.
#[derive(Args, Clone, Debug)]
#[command(group(ArgGroup::new("web").args(["http", "metrics", "config"]).multiple(true)))]
pub struct Listeners {
    /// Where to serve Kafka's clients [default: 127.0.0.1:9092, unless there is a console or a
    /// cluster].
    #[arg(long, value_name = "ADDRESS")]
    kafka: Option<String>,
    /// Where Kafka's clients reach this server, if that is another address.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// A TOML file with settings, certificates and users. Options on the command line replace those
    /// in the file.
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
    /// Where to serve the console, which shows all records. It asks for the login of an admin if the
    /// file has users. Port 0 takes any free port.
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
    /// That of the console, without users.
    Console,
    /// That for the other brokers, without --tls, although Kafka's clients have to log in.
    Cluster,
}

const EXAMPLES: &str = "Examples:
  annals serve
  annals serve --config annals.toml --metrics 0.0.0.0:8471 --must-exist
  annals serve --http 127.0.0.1:8470
  annals serve --in-memory --brokers 3 --topic orders:6 --faults
  annals serve --cluster 1@10.0.0.1:7400 --peers 10.0.0.2:7400,10.0.0.3:7400 --tls certificates

At SIGTERM or Ctrl-C, the server hands its leaders over, answers the requests that have begun, and
exits with 0. Killing it loses nothing that was acknowledged. At SIGHUP, it reads its users, passwords
and certificates again.

With only --http, the command only reads, and works while another process has the directory open
for writing.

With --cluster (feature `cluster`), it runs a broker. Start the first ones at the same time, each on
a machine of its own. /alive and /ready answer while it waits for the others.";

pub fn run(options: &Options, data: &DataDirectory, out: &mut Output) -> Outcome {
    if options.in_memory.is_chosen {
        return in_memory::run(&options.in_memory, &options.listeners, data, out);
    }
    let mut server = Server::new(&options.listeners, data)?;
    server.must_exist |= options.must_exist;
    #[cfg(feature = "cluster")]
    server.join(options.member.clone())?;
    server.run(out)
}

/// What a server is to do, by its command line and its file.
pub struct Server<'a> {
    listeners: Listeners,
    data: &'a DataDirectory,
    /// As it was at the start.
    file: File,
    pub must_exist: bool,
    #[cfg(feature = "cluster")]
    pub membership: Option<Membership>,
}

/// The broker of a server, and what can change while it runs.
struct Running {
    broker: Broker,
    #[cfg(feature = "cluster")]
    cluster: Option<super::cluster::Joined>,
    kafka: Option<KafkaServer>,
    /// As it was at the last reload that has succeeded.
    file: File,
    admins: Admins,
}

fn wrong_settings(error: impl std::fmt::Display) -> Failure {
    Failure::new(SERVER_SETTINGS, error)
}

impl<'a> Server<'a> {
    pub fn new(listeners: &Listeners, data: &'a DataDirectory) -> Outcome<Self> {
        let file = listeners.config.as_deref().map(File::read).transpose();
        let file = file.map_err(wrong_settings)?.unwrap_or_default();
        let mut listeners = listeners.clone();
        listeners.kafka = listeners.kafka.or(file.listen.clone());
        listeners.http = listeners.http.or(file.http);
        listeners.metrics = listeners.metrics.or(file.metrics);
        (listeners.allow_host).extend(file.hosts().map_err(wrong_settings)?);
        Ok(Self {
            listeners,
            data,
            must_exist: file.must_exist,
            file,
            #[cfg(feature = "cluster")]
            membership: None,
        })
    }

    /// Makes the server a broker of a cluster, if the command line or the file says so.
    #[cfg(feature = "cluster")]
    pub fn join(&mut self, member: Member) -> Outcome {
        let membership = member.with_file(&self.file);
        self.membership = membership.map_err(|error| wrong_settings(self.file.blame(error)))?;
        Ok(())
    }

    /// Serves until a signal comes, or until the broker cannot go on.
    pub fn run(&self, out: &mut Output) -> Outcome {
        let lacking = |error| Failure::new(RESOURCES, error);
        stderr::start_queue().map_err(lacking)?;
        let signals = Signals::listen().map_err(lacking)?;
        system::raise_open_files_limit();
        system::limit_retained_memory();
        let mut certificates = Watched::new(self.certificate_paths(&self.file));
        // First, so that a mistake changes nothing.
        let security = self.file.load().map_err(wrong_settings)?;
        self.check_ports(&security)?;
        let kafka = self.kafka(security.kafka);
        let is_writing = kafka.is_some() || self.is_member();
        self.check_directory(is_writing)?;

        let (console, startup) = Console::starting();
        let hosts = self.listeners.allow_host.iter().cloned();
        let mut console = hosts.fold(console, Console::allow_host);
        // A broker may wait long for the others, and probes need an answer meanwhile.
        if let Some(address) = self.listeners.metrics {
            serve_http(console.clone().metrics_only(), address, "metrics", out)?;
        }
        let admins = Admins::default();
        admins.set(security.admins);
        if self.file.has_logins() {
            let admins = admins.clone();
            console = console.login(move |name, password| admins.has(name, password));
        }
        let mut console_address = self.listeners.http;
        if let Some(address) = console_address.take_if(|_| self.is_member()) {
            serve_http(console.clone(), address, "", out)?;
        }
        let mut running = self.open(is_writing, admins, &startup, out)?;
        signals.defer();
        if let Some((address, options)) = kafka {
            running.kafka = Some(self.serve_kafka(&running.broker, &address, options, out)?);
        }
        startup.finish(running.broker.clone());
        if let Some(address) = console_address {
            serve_http(console, address, "", out)?;
        }
        if let Err(error) = system::report_ready() {
            tracing::warn!(%error, "systemd was not told that the server is ready");
        }

        let mut outcome = Ok(());
        let mut retry_at = None;
        while outcome.is_ok() && !signals.wait_for_stop(CHECK_INTERVAL) {
            if signals.take_reload() {
                let watched_before = self.certificate_paths(&running.file);
                report_reload(running.reload(self.read_file_again()));
                let paths = self.certificate_paths(&running.file);
                if paths != watched_before {
                    certificates = Watched::new(paths);
                }
            } else if certificates.has_changed() || retry_at.is_some_and(|it| it <= Instant::now())
            {
                let result = running.reload(Ok(running.file.clone()));
                retry_at = result.is_err().then(|| Instant::now() + RELOAD_RETRY_DELAY);
                report_reload(result);
            }
            outcome = running.ensure_alive();
        }
        outcome.and(running.close())
    }

    fn read_file_again(&self) -> Result<File, String> {
        let file = self
            .listeners
            .config
            .as_deref()
            .map(File::read)
            .transpose()?;
        let file = file.unwrap_or_default();
        if self.file.needs_restart(&file) {
            tracing::warn!("only users and certificates can change: the rest needs a restart");
        }
        Ok(file)
    }

    fn certificate_paths(&self, file: &File) -> Vec<PathBuf> {
        let paths = file.certificate_paths().into_iter();
        #[cfg(feature = "cluster")]
        let paths = paths.chain(
            self.membership
                .iter()
                .flat_map(Membership::certificate_paths),
        );
        paths.collect()
    }

    fn is_member(&self) -> bool {
        #[cfg(feature = "cluster")]
        return self.membership.is_some();
        #[cfg(not(feature = "cluster"))]
        false
    }

    /// The address and the options of the Kafka server, if one is to run.
    fn kafka(&self, mut options: KafkaOptions) -> Option<(String, KafkaOptions)> {
        let listeners = &self.listeners;
        if let Some(address) = &listeners.advertise {
            options = options.advertise(address);
        }
        let allows_insecure = listeners.allow_insecure.contains(&Port::Kafka);
        if allows_insecure {
            options = options.allow_insecure();
        }
        let has_other_task = listeners.http.is_some() || self.is_member();
        match listeners.kafka.clone() {
            Some(address) => Some((address, options)),
            None if !has_other_task => Some((DEFAULT_KAFKA_ADDRESS.into(), options)),
            None if self.file.concerns_kafka()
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
    fn check_ports(&self, security: &Security) -> Outcome {
        let has_users = self.file.has_logins();
        let check = |port, name, address: &str, risk| {
            if !is_local(address) && !self.listeners.allow_insecure.contains(&port) {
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
        match self.listeners.http.map(|address| address.to_string()) {
            Some(address) if !has_users => {
                let risk = "the console shows all records, and has no login without users";
                check(Port::Console, "console", &address, risk)?;
            }
            Some(_) if security.admins.is_empty() => {
                let mistake = "the console needs a user with `admin = true` and a password";
                return Err(wrong_settings(self.file.blame(mistake.into())));
            }
            Some(address) if !is_local(&address) => {
                tracing::warn!(
                    address,
                    "the console encrypts neither its login nor the records"
                );
            }
            _ => {}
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
    fn open(
        &self,
        is_writing: bool,
        admins: Admins,
        startup: &Startup,
        out: &mut Output,
    ) -> Outcome<Running> {
        let options = self.broker_options();
        let running = |broker| Running {
            broker,
            #[cfg(feature = "cluster")]
            cluster: None,
            kafka: None,
            file: self.file.clone(),
            admins,
        };
        #[cfg(feature = "cluster")]
        if let Some(membership) = &self.membership {
            let (broker, joined) = membership.open(self.data.path()?, &options, startup, out)?;
            return Ok(Running {
                cluster: Some(joined),
                ..running(broker)
            });
        }
        Ok(running(match is_writing {
            true => self.data.connect_or(|path| options.open(path))?,
            false => self.data.read()?,
        }))
    }

    fn broker_options(&self) -> BrokerOptions {
        let section = &self.file.broker;
        let mode = self.data.write_mode.or(section.write_mode);
        section.apply(Broker::options().write_mode(mode.unwrap_or_default().into()))
    }

    fn serve_kafka(
        &self,
        broker: &Broker,
        address: &str,
        options: KafkaOptions,
        out: &mut Output,
    ) -> Outcome<KafkaServer> {
        let server = options.bind(broker, address).map_err(bind_failure)?;
        writeln!(out, "kafka://{}", server.address())?;
        for name in self.file.listener_names() {
            let address = server.address_of(name).expect("the options have it");
            writeln!(out, "listener {name} is at {address}")?;
        }
        out.flush()?;
        Ok(server)
    }
}

fn bind_failure(error: annals::Error) -> Failure {
    match error.kind() {
        ErrorKind::InvalidInput => wrong_settings(error),
        ErrorKind::InUse | ErrorKind::Io => Failure::new(ADDRESS, error),
        _ => error.into(),
    }
}

fn is_local(address: &str) -> bool {
    let resolved = address.to_socket_addrs();
    resolved.is_ok_and(|mut all| all.all(|it| it.ip().to_canonical().is_loopback()))
}

fn report_reload(result: Result<(), String>) {
    match result {
        Ok(()) => tracing::info!("users and certificates were read again"),
        Err(error) => tracing::error!(%error, "the server keeps its old users or certificates"),
    }
}

impl Running {
    /// Takes users and certificates from the files. A mistake leaves its own part as it was.
    fn reload(&mut self, file: Result<File, String>) -> Result<(), String> {
        let result = file.and_then(|file| self.take_users(&file).map(|()| self.file = file));
        #[cfg(feature = "cluster")]
        if let Some(joined) = &self.cluster {
            let reloaded = joined.reload_certificates();
            return result.and(reloaded.map_err(|error| error.to_string()));
        }
        result
    }

    fn take_users(&self, file: &File) -> Result<(), String> {
        if file.has_logins() != self.file.has_logins() {
            return Err("logins can only be turned on or off by a restart".into());
        }
        let security = file.load()?;
        if let Some(kafka) = &self.kafka {
            let reloaded = kafka.reload(security.kafka);
            reloaded.map_err(|error| error.to_string())?;
        }
        self.admins.set(security.admins);
        Ok(())
    }

    /// Fails if only a new start can help. A broker that is stuck may still go on, and could not be
    /// closed anyway. `/alive` reports it.
    fn ensure_alive(&self) -> Outcome {
        #[cfg(feature = "cluster")]
        if let Some(joined) = &self.cluster {
            return match joined.cluster.ensure_alive() {
                Err(error) if error.kind() != ErrorKind::Unavailable => {
                    Err(Failure::new(STOPPED, error))
                }
                _ => Ok(()),
            };
        }
        // No client can reopen a partition.
        let stopped = self.broker.health().stopped;
        stopped.map_or(Ok(()), |it| Err(Failure::new(STOPPED, it.error)))
    }

    fn close(self) -> Outcome {
        // Before the clients lose their connections, so that they find the new leaders at once.
        #[cfg(feature = "cluster")]
        if let Some(joined) = &self.cluster {
            joined.cluster.hand_over()?;
            if self
                .kafka
                .as_ref()
                .is_some_and(|it| it.connection_count() > 0)
            {
                thread::sleep(REDIRECTION_TIME);
            }
        }
        drop(self.kafka);
        Ok(self.broker.close()?)
    }
}

/// Starts a thread that serves a console, and prints its address with `path`.
fn serve_http(console: Console, address: SocketAddr, path: &str, out: &mut Output) -> Outcome {
    spawn_http(address, path, out, move |listener| console.serve(listener))
}

/// Starts a thread that runs `serve` on a new listener, and prints its address with `path`.
fn spawn_http<F: Future<Output: Send + 'static>>(
    address: SocketAddr,
    path: &str,
    out: &mut Output,
    serve: impl FnOnce(TcpListener) -> F + Send + 'static,
) -> Outcome {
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
    let thread = thread::Builder::new().name("annals-http".to_owned());
    let serve = move || runtime.block_on(serve(listener));
    thread.spawn(serve).map(drop).map_err(refused)
}

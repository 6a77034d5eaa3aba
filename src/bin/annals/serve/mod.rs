//! `annals serve`: a server for Kafka's clients, a console for the browser with metrics for
//! Prometheus, and a broker of a cluster.

mod file;

use super::failure::{ADDRESS, Failure, Outcome, SERVER_SETTINGS};
use super::output::Output;
use super::{DataDirectory, wrong_usage};
use annals::http::{Console, Host};
use annals::kafka::{KafkaOptions, KafkaServer};
use annals::{Broker, ErrorKind};
use clap::Args;
use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::thread;
use tokio::net::TcpListener;

const DEFAULT_KAFKA_ADDRESS: &str = "127.0.0.1:9092";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Options {
    /// Where to serve Kafka's clients [default: 127.0.0.1:9092, unless --http or --cluster is
    /// given].
    #[arg(long, value_name = "ADDRESS")]
    kafka: Option<String>,
    /// Where Kafka's clients reach this server, if that is another address.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// A TOML file with the settings, the certificate and the users for Kafka's clients.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Serve Kafka's clients on other computers although TLS or users are missing.
    #[arg(long)]
    allow_insecure: bool,
    /// Where to serve the console. Port 0 takes any free port.
    #[arg(long, value_name = "ADDRESS")]
    http: Option<SocketAddr>,
    /// Also answer requests for this host name, or for all names with '*'. Can be repeated.
    ///
    /// By default only `localhost` and IP addresses are answered, so that no web site can read the
    /// records through a visitor's browser. A proxy or Prometheus may use another name.
    #[arg(long, value_name = "NAME", requires = "http", value_delimiter = ',')]
    allow_host: Vec<Host>,
    #[cfg(feature = "cluster")]
    #[command(flatten)]
    member: super::cluster::Member,
}

const EXAMPLES: &str = "Examples:
  annals serve
  annals serve --config kafka.toml
  annals serve --http 127.0.0.1:8470
  annals serve --kafka 127.0.0.1:9092 --http 0.0.0.0:8470 --allow-host logs.example.com
  annals serve --cluster 1@10.0.0.1:7400 --peers 10.0.0.2:7400,10.0.0.3:7400

The command runs until it is stopped. Killing it loses nothing that was acknowledged.

The console shows all records to everybody who can reach the address. Metrics for Prometheus are at
/metrics. With only --http, the command only reads, and works while another process has the
directory open for writing.

With --cluster (feature `cluster`), it runs a broker. Start the first ones at the same time, each on
a machine of its own. With --http, /alive and /ready answer while it waits for the others.";

pub fn run(options: &Options, data: &DataDirectory, out: &mut Output) -> Outcome {
    // First, so that a mistake in the file changes nothing.
    let kafka = options.kafka()?;
    let (console, startup) = Console::starting();
    let mut console = options.http.map(|address| (console, address));
    #[cfg(feature = "cluster")]
    let member = {
        // A broker may wait long for the others, and probes need an answer meanwhile.
        if let Some((console, address)) = console.take_if(|_| options.member.is_given()) {
            serve_console(console, address, options, out)?;
        }
        options.member.open(data, &startup, out)?
    };
    #[cfg(not(feature = "cluster"))]
    let member = None;
    let broker = match member {
        Some(broker) => broker,
        None if kafka.is_some() => data.create()?,
        None => data.read()?,
    };
    let _server = kafka
        .map(|(address, options)| serve_kafka(&broker, &address, options, out))
        .transpose()?;
    startup.finish(broker.clone());
    if let Some((console, address)) = console.take() {
        serve_console(console, address, options, out)?;
    }
    loop {
        thread::park();
    }
}

impl Options {
    /// The address and the options of the Kafka server, if one is to run.
    fn kafka(&self) -> Outcome<Option<(String, KafkaOptions)>> {
        let (listen, mut options) = match &self.config {
            Some(path) => file::read(path).map_err(|error| Failure::new(SERVER_SETTINGS, error))?,
            None => (None, KafkaOptions::new()),
        };
        if let Some(address) = &self.advertise {
            options = options.advertise(address);
        }
        if self.allow_insecure {
            options = options.allow_insecure();
        }
        let has_other_task = self.http.is_some();
        #[cfg(feature = "cluster")]
        let has_other_task = has_other_task || self.member.is_given();
        match self.kafka.clone().or(listen) {
            Some(address) => Ok(Some((address, options))),
            None if !has_other_task => Ok(Some((DEFAULT_KAFKA_ADDRESS.into(), options))),
            None if self.config.is_some() || self.advertise.is_some() || self.allow_insecure => {
                wrong_usage(
                    "serve",
                    "these options are for Kafka's clients: name their address with --kafka",
                )
            }
            None => Ok(None),
        }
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

/// Starts a thread that serves the console.
fn serve_console(
    console: Console,
    address: SocketAddr,
    options: &Options,
    out: &mut Output,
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
    writeln!(out, "http://{}/", listener.local_addr().map_err(refused)?)?;
    out.flush()?;
    let hosts = options.allow_host.iter().cloned();
    let console = hosts.fold(console, Console::allow_host);
    let thread = thread::Builder::new().name("annals-console".to_owned());
    let serve = move || runtime.block_on(console.serve(listener));
    thread.spawn(serve).map(drop).map_err(refused)
}

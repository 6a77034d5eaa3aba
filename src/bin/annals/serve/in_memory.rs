//! `annals serve --in-memory`: brokers for one test, which leave nothing behind.

use super::signals::Signals;
use super::{Listeners, Port, bind_failure, faults, spawn_http, wrong_settings};
use crate::failure::{Failure, Outcome, RESOURCES};
use crate::output::Output;
use crate::{DataDirectory, stderr, system, wrong_usage};
use annals::TopicOptions;
use annals::kafka::KafkaOptions;
use annals::testing::TestCluster;
use clap::Args;
use parking_lot::Mutex;
use std::io::Write;
use std::net::{Ipv4Addr, ToSocketAddrs};
use std::sync::Arc;

#[derive(Args, Debug)]
#[group(id = "for_a_test")]
#[command(next_help_heading = "For a test")]
pub struct Options {
    /// Keep everything in memory, take free ports, and end with the parent process. When the brokers
    /// are ready, this prints `kafka://` and their addresses.
    #[arg(id = "in_memory", long = "in-memory")]
    #[arg(conflicts_with_all = ["config", "http", "metrics", "must_exist"])]
    #[cfg_attr(feature = "cluster", arg(conflicts_with = "broker"))]
    pub is_chosen: bool,
    /// How many brokers to run, from 1 to 9 [default: 1].
    #[arg(long, value_name = "N", requires = "in_memory")]
    brokers: Option<u32>,
    /// Create this topic first. Can be repeated.
    #[arg(long, value_name = "NAME[:PARTITIONS]", requires = "in_memory", value_parser = parse_topic)]
    topic: Vec<(String, u32)>,
    /// Take commands for faults over HTTP, on a free port of 127.0.0.1. This prints the URL first.
    #[arg(long, requires = "in_memory")]
    faults: bool,
}

fn parse_topic(text: &str) -> Result<(String, u32), String> {
    let (name, count) = text.split_once(':').unwrap_or((text, "1"));
    let count = count
        .parse()
        .map_err(|_| "expected a count of partitions, as in orders:6")?;
    Ok((name.to_owned(), count))
}

pub fn run(
    options: &Options,
    listeners: &Listeners,
    data: &DataDirectory,
    out: &mut Output,
) -> Outcome {
    let parent = system::Parent::find();
    // The variable may be set for other commands.
    if data.path.is_some() && std::env::var_os("ANNALS_DIR").is_none() {
        wrong_usage("serve", "--in-memory uses no directory: leave --dir out");
    }
    let lacking = |error| Failure::new(RESOURCES, error);
    stderr::start_queue().map_err(lacking)?;
    // There is nothing to save, so a signal ends the process at once.
    let _signals = Signals::listen().map_err(lacking)?;
    system::raise_open_files_limit();

    let cluster = start(options, listeners)?;
    let bootstrap_servers = cluster.bootstrap_servers();
    let cluster = Arc::new(Mutex::new(cluster));
    if options.faults {
        let (address, cluster) = ((Ipv4Addr::LOCALHOST, 0).into(), cluster.clone());
        let serve = move |listener| faults::serve(listener, cluster);
        spawn_http(address, faults::PATH, out, serve)?;
    }
    writeln!(out, "kafka://{bootstrap_servers}")?;
    out.flush()?;
    parent.wait_for_end();
    stderr::flush();
    std::process::exit(0)
}

fn start(options: &Options, listeners: &Listeners) -> Outcome<TestCluster> {
    let mut server = KafkaOptions::new();
    if let Some(address) = &listeners.advertise {
        server = server.advertise(address);
    }
    if listeners.allow_insecure.contains(&Port::Kafka) {
        server = server.allow_insecure();
    }
    let mut cluster = TestCluster::options().server(server);
    cluster = cluster.brokers(options.brokers.unwrap_or(1));
    if let Some(text) = &listeners.kafka {
        let address = text.to_socket_addrs().ok().and_then(|mut all| all.next());
        let mistake = || wrong_settings(format_args!("--kafka is {text:?}: expected HOST:PORT"));
        cluster = cluster.address(address.ok_or_else(mistake)?);
    }
    for (name, partitions) in &options.topic {
        cluster = cluster.topic(name, TopicOptions::new().partitions(*partitions));
    }
    cluster.start().map_err(bind_failure)
}

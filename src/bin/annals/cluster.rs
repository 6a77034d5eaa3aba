//! `annals cluster`: describe a cluster and change its members. `annals serve --cluster` runs a
//! standalone broker.

use super::DataDirectory;
use super::detached::Detached;
use super::failure::{
    BROKERS, CERTIFICATES, CLUSTER_SETTINGS, Failure, NO_BROKER, NO_DATA, NOT_DETACHED, NOT_GROWN,
    Outcome, UNHEALTHY, WRONG_CLUSTER, advice_for_cause, missing, warn,
};
use super::output::{Listing, Output, cell};
use super::serve::file::File;
use super::serve::{Listeners, Server};
use super::values::{parse_bytes, parse_duration, show_bytes};
use annals::cluster::{Cluster, ClusterDescription, Remote, ReplicaDescription, Tls};
use annals::http::Startup;
use annals::{Broker, BrokerOptions, Cause, Error, ErrorKind};
use clap::{Args, Subcommand};
use serde::Serialize;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::thread;
use std::time::Duration;
use std::{fmt, fs};

/// The files of the authority, the broker and its key.
const CERTIFICATE_FILES: [&str; 3] = ["ca.pem", "cert.pem", "key.pem"];

/// How often the console learns what a starting broker is waiting for.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show which brokers are alive, which lead, and how far each replica is.
    #[command(after_help = "Example:
  annals cluster describe 10.0.0.1:7400

Any broker will do.")]
    Describe {
        address: String,
        #[command(flatten)]
        certificates: Certificates,
        #[command(flatten)]
        listing: Listing,
    },
    /// Fail unless the cluster is healthy, and could lose a broker.
    #[command(
        after_help = "Example, before each broker of a rolling restart is stopped:
  until annals cluster check 10.0.0.1:7400; do sleep 1; done"
    )]
    Check {
        address: String,
        #[command(flatten)]
        certificates: Certificates,
    },
    /// Add a broker to a cluster, and run it.
    #[command(after_help = "Example, on the new machine:
  annals --dir data cluster add 10.0.0.1:7400 4@10.0.0.4:7400

This replicates the data that the new broker needs, and runs it as `annals serve` does. Start it
again with `annals serve --cluster NUMBER@ADDRESS --peers ADDRESSES`.")]
    Add {
        /// The address of any broker.
        address: String,
        /// The number of the new broker, and where the others reach it.
        #[arg(value_name = "NUMBER@ADDRESS")]
        broker: Place,
        #[command(flatten)]
        settings: Box<Settings>,
        #[command(flatten)]
        listeners: Box<Listeners>,
    },
    /// Begin a new cluster with one broker, which others can join later.
    #[command(after_help = "Example:
  annals --dir data cluster found 1@10.0.0.1:7400
  annals --dir data serve --cluster 1@10.0.0.1:7400

Run it once, and never from the script that starts the broker: after the loss of its disk, it would
begin a second cluster. Brokers that start together with --peers do not need it.")]
    Found {
        /// The number of the broker, and where the others reach it.
        #[arg(value_name = "NUMBER@ADDRESS")]
        broker: Place,
        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// Turn the directory of a stopped broker, or a backup, into that of a broker that works alone.
    #[command(after_help = "Examples:
  annals --dir data cluster detach
  annals --dir data cluster detach --with /mnt/broker-4/data

Use this when most brokers are lost for good, to restore a backup, or to go back to one process.
The directory keeps its records and the offsets of the groups, and the command says what may be
missing. The directory cannot return to its cluster, but it can found a new one.")]
    Detach {
        /// Take the partitions that are missing or older here from this stopped broker or backup of the
        /// same cluster. Can be repeated.
        #[arg(long, value_name = "DIR")]
        with: Vec<PathBuf>,
        #[command(flatten)]
        listing: Listing,
    },
    /// Move a replica of a shard from one broker to another.
    #[command(after_help = "Example:
  annals cluster move 10.0.0.1:7400 2 --from 3 --to 4

`annals cluster describe` lists the shards. The old replica stays until the new one has all
records.")]
    Move {
        address: String,
        /// The number of the shard.
        shard: u32,
        /// The number of the broker that has the replica.
        #[arg(long, value_name = "BROKER")]
        from: u32,
        /// The number of the broker that gets it.
        #[arg(long, value_name = "BROKER")]
        to: u32,
        #[command(flatten)]
        certificates: Certificates,
    },
    /// Add shards, so that more brokers can share the partitions that are created from now on.
    #[command(after_help = "Example:
  annals cluster grow 10.0.0.1:7400 --shards 12

Existing partitions stay in their shards. From ten brokers on, a cluster adds shards by itself, so
this is only needed to plan ahead.")]
    Grow {
        address: String,
        /// How many shards the cluster is to have, at most 100.
        #[arg(long, value_name = "COUNT")]
        shards: u32,
        #[command(flatten)]
        certificates: Certificates,
    },
    /// Remove a broker that will not be replaced.
    #[command(after_help = "Example:
  annals cluster remove 10.0.0.1:7400 3

This removes broker 3 from the cluster that the broker at 10.0.0.1:7400 belongs to. If broker 3
runs, its replicas move to the others first. Stop it only when this command has succeeded. To
replace a broker, start another one with the same number and an empty directory instead.")]
    Remove {
        address: String,
        number: u32,
        #[command(flatten)]
        certificates: Certificates,
    },
}

/// The number of a broker and its address.
#[derive(Clone, Debug)]
pub struct Place(u32, String);

impl FromStr for Place {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let place = text
            .split_once('@')
            .and_then(|(number, address)| Some(Self(number.parse().ok()?, address.to_owned())));
        place.ok_or("expected a number and an address, for example 1@10.0.0.1:7400")
    }
}

/// A broker that `annals serve` runs.
#[derive(Args, Clone, Debug)]
pub struct Member {
    /// Run a broker of a cluster. It has this number, and the others reach it at this address.
    #[arg(long = "cluster", value_name = "NUMBER@ADDRESS")]
    broker: Option<Place>,
    /// The addresses of the other brokers. The list may include this broker's address. A broker
    /// with an empty directory needs them.
    #[arg(
        long,
        value_name = "ADDRESSES",
        value_delimiter = ',',
        requires = "broker"
    )]
    peers: Vec<String>,
    #[command(flatten)]
    settings: Settings,
}

/// The options of a broker in a cluster.
#[derive(Args, Clone, Debug)]
#[group(id = "cluster_settings")]
pub struct Settings {
    /// The name of the cluster. A broker with an empty directory refuses to join a cluster with
    /// another name.
    #[arg(long, value_name = "NAME", requires = "broker")]
    cluster_name: Option<String>,
    /// The rack or the zone of the broker. The replicas of a shard avoid sharing one.
    #[arg(long, value_name = "NAME", requires = "broker")]
    rack: Option<String>,
    /// Where to listen for the other brokers, if they reach this one at another address.
    #[arg(long, value_name = "ADDRESS", requires = "broker")]
    listen: Option<String>,
    /// The longest time for a request to another broker and a sync there, from 10ms to 2s. All
    /// timeouts between brokers follow from it [default: 100ms].
    #[arg(long, value_name = "TIME", requires = "broker", value_parser = parse_duration)]
    round_trip_max: Option<Duration>,
    /// Refuse appends while the disk has less free space [default: 1GiB, or a quarter of a smaller
    /// disk].
    #[arg(long, value_name = "SIZE", requires = "broker", value_parser = parse_bytes)]
    reserved_bytes: Option<u64>,
    #[command(flatten)]
    certificates: Certificates,
}

impl Member {
    /// Takes from the file what the command line does not say. `None`: the broker works alone.
    pub fn with_file(self, file: &File) -> Result<Option<Membership>, String> {
        let (section, given) = (file.cluster.clone(), self.settings);
        let stored = section.broker.as_deref().map(str::parse).transpose();
        let stored = stored.map_err(|error| format!("cluster.broker: {error}"))?;
        let Some(place) = self.broker.or(stored) else {
            if section != Default::default() {
                return Err("cluster: expected `broker`, or the option --cluster".into());
            }
            return Ok(None);
        };
        let tls = section.tls.map(|path| file.resolve(&path));
        Ok(Some(Membership {
            place,
            peers: match self.peers.is_empty() {
                true => section.peers,
                false => self.peers,
            },
            settings: Settings {
                cluster_name: given.cluster_name.or(section.name),
                rack: given.rack.or(section.rack),
                listen: given.listen.or(section.listen),
                round_trip_max: (given.round_trip_max).or(section.round_trip_max.map(|it| it.0)),
                reserved_bytes: (given.reserved_bytes).or(section.reserved_bytes.map(|it| it.0)),
                certificates: Certificates {
                    tls: given.certificates.tls.or(tls),
                },
            },
        }))
    }
}

/// How a server takes part in its cluster.
pub struct Membership {
    place: Place,
    peers: Vec<String>,
    settings: Settings,
}

/// The cluster of a broker that runs.
pub struct Joined {
    pub cluster: Cluster,
    /// What the broker uses, and where that comes from.
    tls: Option<Tls>,
    certificates: Certificates,
}

impl Joined {
    pub fn reload_certificates(&self) -> Outcome {
        if let (Some(used), Some(renewed)) = (&self.tls, self.certificates.read()?) {
            used.replace(&renewed);
        }
        Ok(())
    }
}

impl Settings {
    fn cluster(&self, Place(number, address): &Place, tls: Option<Tls>) -> Cluster {
        let mut cluster = match tls {
            None => Cluster::tcp(*number, address),
            Some(tls) => Cluster::tls(*number, address, tls),
        };
        if let Some(name) = &self.cluster_name {
            cluster = cluster.name(name);
        }
        if let Some(rack) = &self.rack {
            cluster = cluster.rack(rack);
        }
        if let Some(address) = &self.listen {
            cluster = cluster.listen(address);
        }
        if let Some(time) = self.round_trip_max {
            cluster = cluster.round_trip_max(time);
        }
        if let Some(bytes) = self.reserved_bytes {
            cluster = cluster.reserved_bytes(bytes);
        }
        cluster
    }
}

impl Membership {
    pub fn certificate_paths(&self) -> impl Iterator<Item = PathBuf> {
        let directory = self.settings.certificates.tls.iter();
        directory.flat_map(|it| CERTIFICATE_FILES.map(|name| it.join(name)))
    }

    /// Where the broker listens for other brokers, if they need no certificate.
    pub fn unprotected_address(&self) -> Option<&str> {
        let address = self.settings.listen.as_ref().unwrap_or(&self.place.1);
        self.settings.certificates.tls.is_none().then_some(address)
    }

    /// Opens the broker, however long that takes. `startup` hears what it is waiting for.
    pub fn open(
        &self,
        path: &Path,
        options: &BrokerOptions,
        startup: &Startup,
        out: &mut Output,
    ) -> Outcome<(Broker, Joined)> {
        let (certificates, mut has_tried) = (self.settings.certificates.clone(), false);
        let opened = loop {
            let tls = certificates.read()?;
            let cluster = self.settings.cluster(&self.place, tls.clone());
            let cluster = cluster.peers(&self.peers).require_peers();
            let options = options.clone().cluster(cluster.clone());
            let opened = thread::scope(|scope| {
                let opening = scope.spawn(|| options.open(path));
                while !opening.is_finished() {
                    if let Err(reason) = cluster.ensure_ready() {
                        startup.report(reason.to_string());
                    }
                    thread::sleep(REPORT_INTERVAL);
                }
                opening.join()
            });
            let error = match opened.unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                Ok(broker) => {
                    break (
                        broker,
                        Joined {
                            cluster,
                            tls,
                            certificates,
                        },
                    );
                }
                Err(error) => error,
            };
            match error.kind() {
                // The other brokers may start later. A new broker may need hours to catch up, and
                // each attempt continues where the last one ended.
                ErrorKind::Unavailable => {
                    warn(error);
                    has_tried = true;
                }
                // The previous attempt may still be syncing the records that it has replicated.
                ErrorKind::Locked if has_tried => {}
                _ => return Err(not_opened(error)),
            }
        };
        let Place(number, address) = &self.place;
        writeln!(out, "broker {number} runs at {address}")?;
        out.flush()?;
        Ok(opened)
    }
}

fn not_opened(error: Error) -> Failure {
    match error.kind() {
        _ if advice_for_cause(&error).is_some() => error.into(),
        ErrorKind::InvalidInput => Failure::new(CLUSTER_SETTINGS, error),
        ErrorKind::Conflict | ErrorKind::Diverged => Failure::new(WRONG_CLUSTER, error),
        _ => error.into(),
    }
}

#[derive(Args, Clone, Debug)]
pub struct Certificates {
    /// Encrypt the connections between brokers, and trust only those with a certificate. The
    /// directory has the files ca.pem, cert.pem and key.pem.
    #[arg(long, value_name = "DIR")]
    tls: Option<PathBuf>,
}

impl Certificates {
    fn read(&self) -> Outcome<Option<Tls>> {
        let Some(directory) = &self.tls else {
            return Ok(None);
        };
        let read = |name| {
            let path = directory.join(name);
            fs::read(&path).map_err(|error| {
                Failure::new(CERTIFICATES, format_args!("{}: {error}", path.display()))
            })
        };
        let [authority, certificate, key] = CERTIFICATE_FILES.map(read);
        let tls = Tls::from_pem(authority?, certificate?, key?);
        Ok(Some(tls.map_err(|error| {
            Failure::new(
                CERTIFICATES,
                format_args!("{}: {error}", directory.display()),
            )
        })?))
    }

    fn connect(&self, address: &str) -> Outcome<Remote> {
        Remote::connect(address, self.read()?).map_err(|error| Failure::new(BROKERS, error))
    }
}

pub fn run(command: &Command, data: &DataDirectory, out: &mut Output) -> Outcome {
    match command {
        Command::Describe {
            address,
            certificates,
            listing,
        } => {
            let cluster = certificates.connect(address)?.describe()?;
            listing.print(out, &Description::from(cluster))?;
        }
        Command::Check {
            address,
            certificates,
        } => {
            let cluster = certificates.connect(address)?.describe()?;
            // This is no failure, or it would hold up the restart that brings a new certificate.
            for broker in cluster.brokers.iter().filter(|it| it.is_certificate_due) {
                let hours = broker.certificate_valid_for.unwrap_or_default().as_secs() / 3600;
                let number = broker.number;
                warn(format_args!(
                    "the certificate of broker {number} has {hours} hours left: renew it"
                ));
            }
            let (mut problems, count) = (cluster.problems(), cluster.tolerated_failures());
            if count == 0 {
                problems.push("the cluster cannot lose a broker".to_owned());
            }
            if !problems.is_empty() {
                return Err(Failure::new(UNHEALTHY, problems.join("; ")));
            }
            writeln!(
                out,
                "the cluster is healthy, and can lose {count} of its brokers"
            )?;
        }
        Command::Add {
            address,
            broker,
            settings,
            listeners,
        } => {
            let mut server = Server::new(listeners, data)?;
            server.join(Member {
                broker: Some(broker.clone()),
                peers: vec![address.clone()],
                settings: (**settings).clone(),
            })?;
            if let Some(Membership { settings, .. }) = &server.membership {
                // A wrong address fails at once, and not after the timeout of a start.
                settings.certificates.connect(address)?.describe()?;
            }
            server.must_exist = false;
            server.run(out)?;
        }
        Command::Found { broker, settings } => {
            let cluster = settings.cluster(broker, settings.certificates.read()?);
            if let Err(error) = data.options().open(data.path()?).and_then(|it| it.close()) {
                return Err(match error.cause() {
                    Some(Cause::OpenedWithoutCluster { path }) => {
                        let message = format!("{} belongs to a cluster already", path.display());
                        Failure::new(WRONG_CLUSTER, message)
                    }
                    _ => error.into(),
                });
            }
            let founder = data.options().cluster(cluster).open(data.path()?);
            founder.map_err(not_opened)?.close()?;
        }
        Command::Detach { with, listing } => {
            let report =
                Cluster::detach_with(data.path()?, with).map_err(|error| match error.kind() {
                    ErrorKind::InvalidInput | ErrorKind::Conflict => {
                        Failure::new(NOT_DETACHED, error)
                    }
                    _ => missing(NO_DATA)(error),
                })?;
            listing.print(out, &Detached::from(report))?;
        }
        Command::Move {
            address,
            shard,
            from,
            to,
            certificates,
        } => certificates
            .connect(address)?
            .move_replica(*shard, *from, *to)
            .map_err(no_broker)?,
        Command::Grow {
            address,
            shards,
            certificates,
        } => certificates
            .connect(address)?
            .grow_shards(*shards)
            .map_err(|error| match error.kind() {
                ErrorKind::InvalidInput | ErrorKind::Conflict | ErrorKind::Unsupported => {
                    Failure::new(NOT_GROWN, error)
                }
                _ => error.into(),
            })?,
        Command::Remove {
            address,
            number,
            certificates,
        } => certificates
            .connect(address)?
            .remove(*number)
            .map_err(no_broker)?,
    }
    Ok(())
}

fn no_broker(error: Error) -> Failure {
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::InvalidInput | ErrorKind::Conflict => {
            Failure::new(NO_BROKER, error)
        }
        _ => error.into(),
    }
}

/// The result of `cluster describe`.
#[derive(Serialize)]
struct Description {
    id: String,
    name: Option<String>,
    level: u32,
    tolerated_failures: usize,
    problems: Vec<String>,
    brokers: Vec<BrokerRow>,
    /// The first one is the catalog.
    shards: Vec<ShardRow>,
}

#[derive(Serialize)]
struct BrokerRow {
    number: u32,
    address: String,
    rack: Option<String>,
    level: u32,
    role: &'static str,
    is_alive: bool,
    silent_seconds: Option<f64>,
    round_trip_seconds: Option<f64>,
    free_bytes: Option<u64>,
    is_full: bool,
    certificate_valid_seconds: Option<u64>,
}

#[derive(Serialize)]
struct ShardRow {
    number: u32,
    leader: Option<u32>,
    term: u64,
    brokers: Vec<u32>,
    is_moving: bool,
    replicas: Vec<ReplicaRow>,
}

#[derive(Serialize)]
struct ReplicaRow {
    broker: u32,
    state: String,
    has_vote: bool,
    lag: Option<u64>,
    error: Option<String>,
    damaged: Vec<String>,
}

impl From<ClusterDescription> for Description {
    fn from(cluster: ClusterDescription) -> Self {
        let brokers = cluster.brokers.iter().map(|broker| BrokerRow {
            number: broker.number,
            address: broker.address.clone(),
            rack: broker.rack.clone(),
            level: broker.level,
            role: match (broker.is_leader, broker.has_vote) {
                (true, _) => "leader",
                (_, true) => "follower",
                _ => "no vote",
            },
            is_alive: broker.is_alive,
            silent_seconds: broker.silent_for.map(|time| time.as_secs_f64()),
            round_trip_seconds: broker.round_trip.map(|time| time.as_secs_f64()),
            free_bytes: broker.free_bytes,
            is_full: broker.is_full,
            certificate_valid_seconds: broker.certificate_valid_for.map(|time| time.as_secs()),
        });
        let shards = cluster.all_shards().map(|shard| ShardRow {
            number: shard.number,
            leader: shard.leader,
            term: shard.term,
            brokers: shard.brokers.clone(),
            is_moving: shard.is_moving,
            replicas: shard
                .replicas
                .iter()
                .cloned()
                .map(ReplicaRow::from)
                .collect(),
        });
        Self {
            id: format!("{:032x}", cluster.id),
            name: cluster.name.clone(),
            level: cluster.level,
            tolerated_failures: cluster.tolerated_failures(),
            problems: cluster.problems(),
            brokers: brokers.collect(),
            shards: shards.collect(),
        }
    }
}

impl From<ReplicaDescription> for ReplicaRow {
    fn from(replica: ReplicaDescription) -> Self {
        Self {
            broker: replica.broker,
            state: replica.state.to_string(),
            has_vote: replica.has_vote,
            lag: replica.lag,
            error: replica.error,
            damaged: replica.damaged,
        }
    }
}

impl fmt::Display for Description {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.as_deref().unwrap_or("-");
        writeln!(out, "cluster\tname\tlevel\tbrokers that may fail")?;
        writeln!(
            out,
            "{}\t{name}\t{}\t{}",
            self.id, self.level, self.tolerated_failures
        )?;
        writeln!(
            out,
            "\nbroker\taddress\track\tlevel\tstate\tround trip\tfree\trole"
        )?;
        for broker in &self.brokers {
            writeln!(out, "{broker}")?;
        }
        writeln!(out, "\nshard\tleader\tterm\treplicas")?;
        for shard in &self.shards {
            let replicas: Vec<_> = shard.replicas.iter().map(ToString::to_string).collect();
            let (replicas, leader) = (replicas.join(", "), cell(shard.leader));
            let note = if shard.is_moving {
                " (not complete)"
            } else {
                ""
            };
            writeln!(
                out,
                "{}\t{leader}\t{}\t{replicas}{note}",
                shard.number, shard.term
            )?;
        }
        if !self.problems.is_empty() {
            writeln!(out, "\nproblems\n{}", self.problems.join("\n"))?;
        }
        Ok(())
    }
}

impl fmt::Display for BrokerRow {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match (self.is_alive, self.silent_seconds) {
            (true, _) if self.is_full => "disk full".to_owned(),
            (true, _) => "alive".to_owned(),
            (false, Some(seconds)) => format!("silent for {seconds:.0}s"),
            (false, None) => "not heard".to_owned(),
        };
        let round_trip = self
            .round_trip_seconds
            .map(|it| format!("{:.1}ms", it * 1000.0));
        let (round_trip, free) = (cell(round_trip), cell(self.free_bytes.map(show_bytes)));
        let rack = cell(self.rack.as_ref());
        let Self {
            number,
            address,
            level,
            role,
            ..
        } = self;
        write!(
            out,
            "{number}\t{address}\t{rack}\t{level}\t{state}\t{round_trip}\t{free}\t{role}"
        )
    }
}

impl fmt::Display for ReplicaRow {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", self.broker, self.state)?;
        if let Some(lag) = self.lag.filter(|lag| *lag > 0) {
            write!(out, " (lag {lag})")?;
        }
        if !self.damaged.is_empty() {
            write!(out, " (damaged)")?;
        }
        Ok(())
    }
}

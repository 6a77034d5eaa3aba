//! `annals cluster`: describe a cluster and change its members. `annals serve --cluster` runs a
//! standalone broker.

use super::DataDirectory;
use super::detached::Detached;
use super::failure::{
    BROKERS, CERTIFICATES, Failure, NO_BROKER, NO_DATA, NOT_DETACHED, Outcome, WRONG_CLUSTER,
    missing, warn,
};
use super::output::{Listing, Output, cell};
use annals::cluster::{Cluster, ClusterDescription, Remote, Tls};
use annals::{Broker, BrokerOptions, Error, ErrorKind};
use clap::{Args, Subcommand};
use serde::Serialize;
use std::io::Write;
use std::path::PathBuf;
use std::str::FromStr;
use std::thread;
use std::{fmt, fs};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// List the brokers of a cluster, with their addresses and roles.
    #[command(after_help = "Example:
  annals cluster describe 10.0.0.1:7400

Any broker will do. It opens a connection back to this computer.")]
    Describe {
        address: String,
        #[command(flatten)]
        certificates: Certificates,
        #[command(flatten)]
        listing: Listing,
    },
    /// Add a broker to a cluster, and run it.
    #[command(after_help = "Example, on the new machine:
  annals --dir data cluster add 10.0.0.1:7400 4@10.0.0.4:7400

This replicates the data that the new broker needs, and runs it until its process is killed,
which loses nothing. Start it again with `annals serve --cluster`.")]
    Add {
        /// The address of any broker.
        address: String,
        /// The number of the new broker, and where the others reach it.
        #[arg(value_name = "NUMBER@ADDRESS")]
        broker: Place,
        /// The name of the cluster, if it has one.
        #[arg(long, value_name = "NAME")]
        cluster_name: Option<String>,
        #[command(flatten)]
        certificates: Certificates,
    },
    /// Turn the directory of a stopped broker, or a backup, into that of a broker that works alone.
    #[command(after_help = "Examples:
  annals --dir data cluster detach
  annals --dir data cluster detach --with /mnt/broker-4/data

Use this when most brokers are lost for good, to restore a backup, or to go back to one process.
The directory keeps its records and the offsets of the groups, and the command says what may be
missing. The directory cannot return to its cluster, but it can found a new one.")]
    Detach {
        /// Take the partitions that the directory lacks from this stopped broker or backup of the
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
    /// Remove a broker that will not be replaced.
    #[command(after_help = "Example:
  annals cluster remove 10.0.0.1:7400 3

This removes broker 3 from the cluster that the broker at 10.0.0.1:7400 belongs to. To replace a
broker, start another one with the same number and an empty directory instead.")]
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
#[derive(Args, Debug)]
pub struct Member {
    /// Run a broker of a cluster. It has this number, and the others reach it at this address.
    #[arg(long = "cluster", value_name = "NUMBER@ADDRESS")]
    broker: Option<Place>,
    /// The addresses of the other brokers. The list may include this broker's address.
    #[arg(
        long,
        value_name = "ADDRESSES",
        value_delimiter = ',',
        requires = "broker"
    )]
    peers: Vec<String>,
    /// The name of the cluster. A broker with an empty directory refuses to join a cluster with
    /// another name.
    #[arg(long, value_name = "NAME", requires = "broker")]
    cluster_name: Option<String>,
    #[command(flatten)]
    certificates: Certificates,
}

impl Member {
    pub fn is_given(&self) -> bool {
        self.broker.is_some()
    }

    /// Opens the broker, if one is to run.
    pub fn open(&self, data: &DataDirectory, out: &mut Output) -> Outcome<Option<Broker>> {
        let name = self.cluster_name.as_deref();
        self.broker
            .as_ref()
            .map(|place| open(place, &self.peers, name, &self.certificates, data, out))
            .transpose()
    }
}

/// Opens a broker of a cluster.
fn open(
    Place(number, address): &Place,
    peers: &[String],
    cluster_name: Option<&str>,
    certificates: &Certificates,
    data: &DataDirectory,
    out: &mut Output,
) -> Outcome<Broker> {
    let mut has_tried = false;
    let broker = loop {
        let mut cluster = match certificates.read()? {
            None => Cluster::tcp(*number, address),
            Some(tls) => Cluster::tls(*number, address, tls),
        };
        if let Some(name) = cluster_name {
            cluster = cluster.name(name);
        }
        match BrokerOptions::new()
            .cluster(cluster.peers(peers))
            .open(data.path()?)
        {
            // The other brokers may start later. A new broker may need hours to catch up, and each
            // attempt continues where the last one ended.
            Err(error) if error.kind() == ErrorKind::Unavailable => {
                warn(error);
                has_tried = true;
            }
            // The previous attempt may still be syncing the records that it has replicated.
            Err(error) if has_tried && error.kind() == ErrorKind::Locked => {}
            Err(error) if matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Diverged) => {
                return Err(Failure::new(WRONG_CLUSTER, error));
            }
            opened => break opened?,
        }
    };
    writeln!(out, "broker {number} runs at {address}")?;
    out.flush()?;
    Ok(broker)
}

#[derive(Args, Debug)]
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
        let tls = Tls::from_pem(read("ca.pem")?, read("cert.pem")?, read("key.pem")?);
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
        Command::Add {
            address,
            broker,
            cluster_name,
            certificates,
        } => {
            // Otherwise a wrong address would bootstrap a new cluster.
            certificates.connect(address)?.describe()?;
            let _broker = open(
                broker,
                std::slice::from_ref(address),
                cluster_name.as_deref(),
                certificates,
                data,
                out,
            )?;
            loop {
                thread::park();
            }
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
    brokers: Vec<BrokerRow>,
    shards: Vec<ShardRow>,
}

#[derive(Serialize)]
struct BrokerRow {
    number: u32,
    address: String,
    role: &'static str,
}

#[derive(Serialize)]
struct ShardRow {
    number: u32,
    leader: Option<u32>,
    brokers: Vec<u32>,
    is_moving: bool,
}

impl From<ClusterDescription> for Description {
    fn from(cluster: ClusterDescription) -> Self {
        let brokers = cluster.brokers.into_iter().map(|broker| BrokerRow {
            number: broker.number,
            address: broker.address,
            role: match (broker.is_leader, broker.has_vote) {
                (true, _) => "leader",
                (_, true) => "follower",
                _ => "no vote",
            },
        });
        let shards = cluster.shards.into_iter().map(|shard| ShardRow {
            number: shard.number,
            leader: shard.leader,
            brokers: shard.brokers,
            is_moving: shard.is_moving,
        });
        Self {
            id: format!("{:032x}", cluster.id),
            name: cluster.name,
            brokers: brokers.collect(),
            shards: shards.collect(),
        }
    }
}

impl fmt::Display for Description {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.as_deref().unwrap_or("-");
        writeln!(out, "cluster\tname\n{}\t{name}", self.id)?;
        writeln!(out, "\nbroker\taddress\trole")?;
        for broker in &self.brokers {
            writeln!(
                out,
                "{}\t{}\t{}",
                broker.number, broker.address, broker.role
            )?;
        }
        writeln!(out, "\nshard\tleader\tcopies on")?;
        for shard in &self.shards {
            let brokers: Vec<_> = shard.brokers.iter().map(u32::to_string).collect();
            let state = if shard.is_moving {
                " (not complete)"
            } else {
                ""
            };
            let leader = cell(shard.leader);
            writeln!(
                out,
                "{}\t{leader}\t{}{state}",
                shard.number,
                brokers.join(", ")
            )?;
        }
        Ok(())
    }
}

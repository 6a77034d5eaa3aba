//! Several brokers that keep the same records, so that the cluster survives the loss of one.
//!
//! The partitions are spread over shards. Each shard is a Raft group, implemented by openraft. Its
//! replicas apply the same commands in the same order, each to its own disk. A command is committed
//! when a majority has it on disk. `docs/cluster.md` describes what this promises.

// Each module uses only those below it, and a test checks that.
//
//     backend       what a broker and its partitions use: the `Backend` and each `Route`
//     detach        turns the directory of a stopped broker into that of a lone one
//     stored        reads the replicas in a directory without running them
//     node          starts and stops the parts below, and dispatches requests
//     bootstrap     founds or joins a cluster
//     replicas      opens, verifies and deletes the replicas on this broker
//     controller    placement, removal of brokers, timers
//     disk_limit    keeps the partitions within `disk_bytes_max`
//     tombstones    lets the replicas remove the tombstones that none of them needs
//     repair        finds damaged partitions, and mends them from other replicas
//     reads         fetches and offsets at the leader, for brokers without the records
//     router        finds leaders, and sends proposals to them
//     status        what brokers tell each other about themselves, and the description from it
//     shards        the open replicas
//     shard         one Raft group
//     catch_up      copies records to a replica that is far behind
//     context       identity, options and services of this node
//     raft/         what openraft needs: state machine, log store, network, snapshots, files
//     proposals     the commands of this broker, until they are applied
//     damage        the partitions that wait for their repair
//     metadata      what the data shards need to know of the catalog
//     space         the free space on the disk
//     addresses     where other brokers say that they are
//     rpc           requests and responses over a transport
//     events        what is reported through `tracing`
//     message       the requests
//     description   what `Cluster::describe` returns
//     state/        the replicated state: plain data, no disk
//     balance       which brokers should have the replicas of each shard, and lead it
//     replica_log   the log of a partition in a replica
//     timing        intervals and timeouts
//     types         openraft's types, and the runtime
//     sim_runtime   the runtime of the unit tests, on which time is simulated
//     command       proposals, and the outcomes of commands
//     codec         the encoding: CBOR through serde
//     transport/    frames from one broker to another

mod addresses;
mod backend;
mod balance;
mod bootstrap;
mod catch_up;
mod codec;
mod command;
mod context;
mod controller;
mod damage;
mod description;
mod detach;
mod disk_limit;
mod events;
mod message;
mod metadata;
mod node;
mod proposals;
mod raft;
mod reads;
mod repair;
mod replica_log;
mod replicas;
mod router;
mod rpc;
mod shard;
mod shards;
#[cfg(test)]
mod sim_runtime;
mod space;
mod state;
mod status;
mod stored;
#[cfg(test)]
mod tests;
mod timing;
mod tombstones;
mod transport;
mod types;

#[cfg(feature = "http")]
pub(crate) use backend::Observer;
pub use description::{
    BrokerDescription, ClusterDescription, ReplicaDescription, ReplicaState, ShardDescription,
};
pub use detach::{DetachReport, DetachedPartition, RewoundOffset};
pub(crate) use stored::CatalogCopy;
pub use transport::memory::MemoryNetwork;
pub use transport::tls::Tls;
pub use transport::{Inbox, Lane, Transport};

use crate::broker::{Broker, BrokerOptions, CLUSTER_DIRECTORY, Peers};
use crate::cluster::backend::{Handle, NodeCell, node, run_on};
use crate::cluster::codec::Wire;
use crate::cluster::context::{JournalSizes, NodeOptions};
use crate::cluster::controller::until_removed;
use crate::cluster::message::{Call, Request};
use crate::cluster::node::Node;
use crate::cluster::rpc::Rpc;
use crate::cluster::timing::{DEFAULT_ROUND_TRIP, PROPOSAL_TIMEOUT, Timing};
use crate::cluster::transport::guest::Guest;
use crate::cluster::transport::tcp::Tcp;
use crate::cluster::types::{BrokerInfo, GROWTH_LEVEL, LEVEL, Types, ensure_reached};
use crate::sys::disk::{Directory, RealDirectory};
use crate::{Error, Result};
use openraft::type_config::TypeConfigExt;
use std::collections::BTreeSet;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use std::time::Duration;

/// The cluster that a broker belongs to, for [`BrokerOptions::cluster`]. Clones are the same.
///
/// Every broker has a number and an address, and knows the addresses of some others. Opening a
/// broker returns when the cluster works and this broker has the replicas that are placed on it. So
/// the first brokers have to be opened at the same time.
///
#[doc = example!(network)]
/// // Without `peers`, a broker founds a cluster of its own.
/// // `MemoryNetwork` has an example with three brokers.
/// let cluster = Cluster::new(1, "one", network.transport("one"));
/// let broker = Broker::options().cluster(cluster.clone()).open_in_memory()?;
/// assert_eq!(cluster.describe()?.brokers.len(), 1);
#[doc = example!(end)]
#[derive(Clone, Debug)]
pub struct Cluster {
    member: BrokerInfo,
    link: Link,
    listen: Option<String>,
    name: Option<String>,
    rack: Option<String>,
    peers: BTreeSet<String>,
    requires_peers: bool,
    round_trip_max: Duration,
    reserved_bytes: Option<u64>,
    open_timeout: Duration,
    /// Set when the broker is opened.
    node: NodeCell,
    /// The runtime of the node, which is set at the same time.
    runtime: Arc<OnceLock<tokio::runtime::Handle>>,
}

/// How the brokers reach each other.
#[derive(Clone, Debug)]
enum Link {
    Tcp(Option<Tls>),
    Custom(Arc<dyn Transport>),
}

impl Cluster {
    /// A cluster whose brokers reach each other by `transport`.
    ///
    /// `number` and `address` are those of this broker.
    ///
    #[doc = example!(network)]
    /// let cluster = Cluster::new(7, "seven", network.transport("seven"));
    /// let broker = Broker::options().cluster(cluster.clone()).open_in_memory()?;
    /// assert_eq!(cluster.describe()?.brokers[0].number, 7);
    #[doc = example!(end)]
    pub fn new(number: u32, address: impl Into<String>, transport: impl Transport) -> Self {
        Self::with_link(number, address.into(), Link::Custom(Arc::new(transport)))
    }

    fn with_link(number: u32, address: String, link: Link) -> Self {
        Self {
            member: BrokerInfo {
                number,
                address,
                level: LEVEL,
            },
            link,
            listen: None,
            name: None,
            rack: None,
            peers: BTreeSet::new(),
            requires_peers: false,
            round_trip_max: DEFAULT_ROUND_TRIP,
            reserved_bytes: None,
            open_timeout: Duration::from_secs(60),
            node: NodeCell::default(),
            runtime: Arc::default(),
        }
    }

    /// A cluster whose brokers reach each other by TCP.
    ///
    /// `address` is where they reach this one, for example `10.0.0.1:7400`.
    ///
    /// The connections are not encrypted, and anyone who reaches the port can read and change all
    /// records. So use a private network.
    ///
    #[doc = example!(address)]
    /// let broker = Broker::options().cluster(Cluster::tcp(1, &address)).open_in_memory()?;
    /// assert!(std::net::TcpStream::connect(&address).is_ok());
    #[doc = example!(end)]
    pub fn tcp(number: u32, address: impl Into<String>) -> Self {
        Self::with_link(number, address.into(), Link::Tcp(None))
    }

    /// A cluster whose brokers reach each other by TCP, encrypted with TLS.
    ///
    /// The brokers accept only connections that have a certificate.
    ///
    /// The certificate of a broker has to name the host of its address.
    ///
    #[doc = example!(certificates)]
    /// let tls = Tls::from_pem(authority_pem, certificate_pem, key_pem)?;
    /// let cluster = Cluster::tls(1, "10.0.0.1:7400", tls).peers(["10.0.0.2:7400", "10.0.0.3:7400"]);
    #[doc = example!(end)]
    pub fn tls(number: u32, address: impl Into<String>, tls: Tls) -> Self {
        Self::with_link(number, address.into(), Link::Tcp(Some(tls)))
    }

    /// The addresses of the other brokers.
    ///
    /// All brokers can have the same list, with their own address in it.
    ///
    /// A new broker contacts all of them. If one is in a cluster, the new broker joins that
    /// cluster. They found a new one only if all respond and none is in a cluster. So the first
    /// start needs the complete list, and later a single address is enough.
    ///
    /// A broker also contacts its peers while another broker does not respond at its known address.
    /// So all brokers can get new addresses at once, if they get the new list.
    ///
    #[doc = example!(network)]
    /// // Each of the three machines has the same list, and its own number.
    /// let addresses = ["10.0.0.1:7400", "10.0.0.2:7400", "10.0.0.3:7400"];
    /// let cluster = Cluster::tcp(1, addresses[0]).peers(addresses);
    #[doc = example!(end)]
    #[must_use]
    pub fn peers<A: Into<String>>(mut self, addresses: impl IntoIterator<Item = A>) -> Self {
        self.peers.extend(addresses.into_iter().map(Into::into));
        self
    }

    /// Refuses to found a cluster with this broker alone.
    ///
    /// A broker that has no [`peers`](Self::peers) and has lost its disk would otherwise found a
    /// second cluster, and acknowledge records that the real one never gets. A directory that
    /// belongs to a cluster needs no peers.
    ///
    #[doc = example!(network)]
    /// let cluster = Cluster::new(1, "one", network.transport("one")).require_peers();
    /// let opened = Broker::options().cluster(cluster).open_in_memory();
    /// assert_eq!(opened.unwrap_err().cause(), Some(&Cause::NoPeers));
    #[doc = example!(end)]
    #[must_use]
    pub fn require_peers(mut self) -> Self {
        self.requires_peers = true;
        self
    }

    /// Where the broker listens, if the others reach it at another address.
    ///
    /// That is so behind a NAT, in a container with a published port, and if the name of the broker
    /// comes into the DNS only later. The default is the address of the broker. Only a cluster with
    /// [`tcp`](Self::tcp) or [`tls`](Self::tls) has this option.
    ///
    #[doc = example!(address)]
    /// let cluster = Cluster::tcp(1, "broker-1.example.com:7400").listen(&address);
    /// let broker = Broker::options().cluster(cluster).open_in_memory()?;
    /// assert!(std::net::TcpStream::connect(&address).is_ok());
    #[doc = example!(end)]
    #[must_use]
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = Some(address.into());
        self
    }

    /// The longest time for a request to another broker, including a sync there.
    ///
    /// The heartbeats and all timeouts between brokers follow from it. The default is 100 ms, and
    /// it can be from 10 ms to 2 s. Give all brokers the same.
    ///
    /// A higher value does not slow down appends. But when a leader dies, they wait for about ten
    /// times this time. If the value is too low for the links or the disks, changes fail with
    /// `Unavailable`. [`describe`](Self::describe) has the round trips that were measured.
    ///
    #[doc = example!(network)]
    /// // The brokers are on three continents.
    /// let cluster = Cluster::tcp(1, "10.0.0.1:7400").round_trip_max(Duration::from_millis(300));
    #[doc = example!(end)]
    #[must_use]
    pub fn round_trip_max(mut self, time: Duration) -> Self {
        self.round_trip_max = time;
        self
    }

    /// Appends fail with `NoSpace` while this broker's disk has fewer free bytes.
    ///
    /// Reads, commits, retention and deletions go on in the reserve. It also has to take the
    /// records of about half a second, twice. The default is 1 GiB, or a quarter of a smaller disk.
    ///
    #[doc = example!(network)]
    /// // Other programs write to the same disk.
    /// let cluster = Cluster::tcp(1, "10.0.0.1:7400").reserved_bytes(20 << 30);
    #[doc = example!(end)]
    #[must_use]
    pub fn reserved_bytes(mut self, bytes: u64) -> Self {
        self.reserved_bytes = Some(bytes);
        self
    }

    /// Names the cluster, so that a broker with wrong peers cannot join another one.
    ///
    /// A broker with an empty directory joins only brokers that have the same name, or like itself,
    /// none. The directory keeps the name: to open it with another one fails with `Conflict`.
    ///
    #[doc = example!(network)]
    /// let test = Cluster::new(1, "one", network.transport("one")).name("test");
    /// let _test = Broker::options().cluster(test).open_in_memory()?;
    ///
    /// let production = Cluster::new(2, "two", network.transport("two")).name("production");
    /// let opened = Broker::options().cluster(production.peers(["one"])).open_in_memory();
    /// assert_eq!(opened.unwrap_err().kind(), ErrorKind::Conflict);
    #[doc = example!(end)]
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// The rack or the zone of this broker, so that replicas avoid sharing one.
    ///
    /// The replicas of each shard, and the brokers that vote on topics and groups, are spread over
    /// as many racks as there are. So a cluster with three racks of the same size survives the loss
    /// of any one. Up to five brokers vote, so a rack with three of five brokers must not fail.
    ///
    /// Give all brokers a rack. Among brokers with racks, one without gets no replicas that another
    /// one can take. The name has 1 to 255 bytes, and can change at each start.
    ///
    #[doc = example!(network)]
    /// let cluster = Cluster::new(1, "one", network.transport("one")).rack("eu-west-1a");
    /// let broker = Broker::options().cluster(cluster.clone()).open_in_memory()?;
    /// assert_eq!(cluster.describe()?.brokers[0].rack.as_deref(), Some("eu-west-1a"));
    #[doc = example!(end)]
    #[doc(alias = "broker.rack")]
    #[must_use]
    pub fn rack(mut self, name: impl Into<String>) -> Self {
        self.rack = Some(name.into());
        self
    }

    /// How long opening the broker may wait for other brokers and their records.
    ///
    /// The default is a minute. Then opening fails with `Unavailable`, and has to be tried again
    /// with a new `Cluster`.
    ///
    #[doc = example!(network)]
    /// let cluster = Cluster::new(1, "one", network.transport("one")).peers(["absent"]);
    /// let opened = Broker::options().cluster(cluster.open_timeout(Duration::from_millis(1))).open_in_memory();
    /// assert_eq!(opened.unwrap_err().kind(), ErrorKind::Unavailable);
    #[doc = example!(end)]
    #[must_use]
    pub fn open_timeout(mut self, timeout: Duration) -> Self {
        self.open_timeout = timeout;
        self
    }

    /// Checks that the broker is open, and that all shards have a leader.
    ///
    /// This never blocks. Another thread can call it on a clone while the broker is being opened,
    /// to find out what the broker is waiting for.
    ///
    #[doc = example!(cluster)]
    /// cluster.ensure_ready()?;
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `Unavailable`: the message says what the broker is waiting for.
    /// - `Closed`: the broker was closed.
    /// - The error of a replica that has stopped.
    pub fn ensure_ready(&self) -> Result<()> {
        if self.node.get().is_none() {
            bail!(
                Unavailable,
                "the broker is not ready: it is opening its directory"
            );
        }
        node(&self.node)?.ensure_ready()
    }

    /// Checks that the broker does not need to be opened again.
    ///
    /// Unlike [`ensure_ready`](Self::ensure_ready), this succeeds while the broker waits for other
    /// brokers, or for space on its disk. It never blocks.
    ///
    #[doc = example!(cluster)]
    /// cluster.ensure_alive()?;
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `Unavailable`: the thread of the cluster has stood still for ten seconds, or longer with a
    ///   high [`round_trip_max`](Self::round_trip_max). It may still go on.
    /// - `Closed`: the broker is not open.
    /// - The error of a replica that has stopped, and that the broker cannot recover.
    pub fn ensure_alive(&self) -> Result<()> {
        node(&self.node)?.ensure_alive()
    }

    /// The brokers and shards of the cluster, and how they are.
    ///
    /// This asks the other brokers. One that does not respond within half a second, or five times
    /// a higher [`round_trip_max`](Self::round_trip_max), counts as not alive. It works without a
    /// leader.
    ///
    #[doc = example!(cluster)]
    /// assert_eq!(cluster.describe()?.brokers[0].address, "one");
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Closed` if the broker is not open.
    pub fn describe(&self) -> Result<ClusterDescription> {
        let node = node(&self.node)?;
        self.run(async move { Ok(node.statuses.describe().await) })
    }

    /// Lets other brokers lead the shards, because this one is about to be closed.
    ///
    /// [`Broker::close`] does this, too. Call it earlier if the broker serves Kafka's clients, so
    /// that they know where to go when the server stops. The broker goes on working through the
    /// other ones, but they count it as gone until it is opened again.
    ///
    /// A shard stays here if no other replica has caught up. If a successor fails meanwhile, this
    /// waits for about twenty times [`round_trip_max`](Self::round_trip_max).
    ///
    #[doc = example!(cluster)]
    /// cluster.hand_over()?;
    /// assert!(cluster.ensure_ready().is_err());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Closed` if the broker is not open.
    #[doc(alias = "controlled.shutdown")]
    pub fn hand_over(&self) -> Result<()> {
        let node = node(&self.node)?;
        self.run(async move {
            node.hand_over().await;
            Ok(())
        })
    }

    /// Removes a broker from the cluster, whether it is running or not.
    ///
    /// To replace a broker, this is not needed: open another one with the same number.
    ///
    /// If the broker is running, its replicas first move to the others, which can take long. When
    /// this returns, no shard needs the broker any more, and it can be closed. It cannot return
    /// with its directory. A broker can remove itself.
    ///
    #[doc = example!(cluster)]
    /// let second = Cluster::new(2, "two", network.transport("two")).peers(["one"]);
    /// let second = Broker::options().cluster(second).open_in_memory()?;
    /// cluster.remove(2)?;
    /// assert_eq!(cluster.describe()?.brokers.len(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `NotFound`: there is no broker with this number.
    /// - `InvalidInput`: it is the only one with a vote.
    /// - `Unavailable`: no majority of the remaining brokers has responded, or the broker is needed
    ///   because another one is not well. It may still be removed, but must not be closed yet.
    pub fn remove(&self, number: u32) -> Result<()> {
        let node = node(&self.node)?;
        self.run(async move { node.controller.remove(number).await })
    }

    /// Moves the replica of a shard from one broker to another.
    ///
    /// The old replica stays until the new one has all records.
    ///
    /// The cluster balances the replicas by itself. It moves one away again if the target then has
    /// two replicas more than another broker.
    ///
    /// ```no_run
    /// # let cluster = annals::cluster::Cluster::tcp(1, "10.0.0.1:7400");
    /// // Broker 4 takes over the replica of shard 1 from broker 2.
    /// cluster.move_replica(1, 2, 4)?;
    /// # Ok::<(), annals::Error>(())
    /// ```
    ///
    /// # Errors
    /// - `NotFound`: there is no such shard.
    /// - `InvalidInput`: the first broker has no replica, or the second one has one already or does
    ///   not exist, or the replicas would share a [rack](Self::rack) needlessly.
    /// - `Unavailable`, `OutcomeUnknown`: no majority of the brokers has responded.
    pub fn move_replica(&self, shard: u32, from: u32, to: u32) -> Result<()> {
        let node = node(&self.node)?;
        self.run(async move { node.controller.move_replica(shard, from, to).await })
    }

    /// Adds shards until the cluster has `count` of them, at most 100.
    ///
    /// New topics and partitions are spread over all shards. Existing partitions stay in theirs.
    /// Shards cannot be removed, and the journal of each replica takes up to 200 MB of the disk.
    ///
    /// A cluster begins with three shards. From ten brokers on, it adds shards by itself until it
    /// has one for each broker. So this call is only needed to plan ahead, for topics that more
    /// brokers are to share later.
    ///
    #[doc = example!(cluster)]
    /// cluster.grow_shards(5)?;
    /// assert_eq!(cluster.describe()?.shards.len(), 5);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `InvalidInput`: the cluster has more shards already, or `count` is too high.
    /// - `Unsupported`: a broker has a version that knows only three shards.
    /// - `Conflict`: the shards or the brokers have changed at the same time.
    /// - `Unavailable`, `OutcomeUnknown`: too few brokers have responded.
    pub fn grow_shards(&self, count: u32) -> Result<()> {
        let node = node(&self.node)?;
        self.run(async move { node.controller.grow(count).await })
    }

    /// Turns a stopped broker's directory, or its backup, into a lone broker.
    ///
    /// This is the way back when most brokers are lost for good, and the way from a cluster to one
    /// process. The directory keeps its topics, all records that have reached it, and the offsets
    /// of the groups. Open transactions are aborted. The report says what may be missing.
    ///
    /// Afterwards, [`Broker::open`] opens the directory. It can also found a new cluster, which the
    /// old brokers cannot join. It cannot return to the old one. If this call fails or is
    /// interrupted, it can be repeated.
    ///
    #[doc = example!(network, path)]
    /// let broker = Broker::options().cluster(Cluster::new(1, "one", network.transport("one"))).open(&path)?;
    /// broker.create_topic("orders", TopicOptions::new())?.partition(0)?.append([Record::new("42")]).wait()?;
    /// broker.close()?;
    ///
    /// let report = Cluster::detach(&path)?;
    /// assert!(report.partitions[0].has_replica);
    /// assert_eq!(Broker::open(&path)?.topic("orders")?.partition(0)?.log_end_offset(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `Locked`: the broker is running.
    /// - `InvalidInput`: the directory belongs to no cluster.
    /// - `Corrupt`: a journal, a topic or a partition is damaged. The message says how to go on.
    /// - `Unsupported`: a later version of annals has written the directory.
    /// - `NotFound`, `NoSpace`, `ReadOnly`, `Io`: a file cannot be read or written.
    pub fn detach(path: impl AsRef<Path>) -> Result<DetachReport> {
        Self::detach_with(path, std::iter::empty::<&Path>())
    }

    /// Like [`detach`](Self::detach), and takes missing and newer shards from `others`.
    ///
    /// With more than three brokers, no single one has all records. The others are directories or
    /// backups of stopped brokers of the same cluster. They are only read, and their order does not
    /// matter. The topics and the offsets of the groups are those of `path`.
    ///
    /// # Errors
    /// As for [`detach`](Self::detach). `Conflict` if one of the others is from another cluster,
    /// or has topics that were created later: detach the newest directory.
    pub fn detach_with(
        path: impl AsRef<Path>,
        others: impl IntoIterator<Item: AsRef<Path>>,
    ) -> Result<DetachReport> {
        let open = |path: &Path| Ok(Arc::new(RealDirectory::open(path)?) as Arc<dyn Directory>);
        let others = others.into_iter().map(|other| open(other.as_ref()));
        Self::detach_in(open(path.as_ref())?, &others.collect::<Result<Vec<_>>>()?)
    }

    /// Like [`detach_with`](Self::detach_with), for example on simulated disks.
    ///
    /// # Errors
    /// As for [`detach_with`](Self::detach_with).
    pub fn detach_in(
        directory: Arc<dyn Directory>,
        others: &[Arc<dyn Directory>],
    ) -> Result<DetachReport> {
        detach::detach(directory, others)
    }

    /// Stops this broker from handing a shard to its preferred leader.
    #[cfg(feature = "testing")]
    pub(crate) fn keep_leader(&self, shard: u32) -> Result<()> {
        if let Some(shard) = node(&self.node)?.shards.get(shard) {
            (shard.keeps_leader).store(true, std::sync::atomic::Ordering::Release);
        }
        Ok(())
    }

    /// Hands a shard to a broker that is not `absent`, if this broker leads it.
    #[cfg(feature = "testing")]
    pub(crate) fn hand_shard_over(&self, shard: u32, absent: BTreeSet<u32>) -> Result<()> {
        let shard = node(&self.node)?.shards.get(shard);
        self.run(async move {
            if let Some(shard) = shard {
                shard.hand_over(&absent).await;
            }
            Ok(())
        })
    }

    /// Checks the options, and makes the transport.
    fn node_options(&self) -> Result<NodeOptions> {
        let timing = Timing::new(self.round_trip_max)?;
        if let Some(rack) = self
            .rack
            .as_ref()
            .filter(|it| !(1..=255).contains(&it.len()))
        {
            bail!(
                InvalidInput,
                "`rack` is {rack:?}, and has to have 1 to 255 bytes"
            );
        }
        let transport: Arc<dyn Transport> = match &self.link {
            Link::Tcp(tls) => Arc::new(Tcp::new(
                self.member.address.clone(),
                self.listen.clone(),
                tls.clone(),
                timing.liveness_timeout(),
            )),
            Link::Custom(_) if self.listen.is_some() => {
                bail!(
                    InvalidInput,
                    "`listen` is only for `Cluster::tcp` and `Cluster::tls`"
                );
            }
            Link::Custom(transport) => transport.clone(),
        };
        Ok(NodeOptions {
            member: self.member.clone(),
            cluster_name: self.name.clone(),
            rack: self.rack.clone(),
            transport,
            tls: match &self.link {
                Link::Tcp(tls) => tls.clone(),
                Link::Custom(_) => None,
            },
            peers: self.peers.clone(),
            sizes: JournalSizes::default(),
            timing,
            reserved_bytes: self.reserved_bytes,
            unneeded_max: Duration::from_secs(600),
        })
    }

    /// Runs work on the thread of the cluster.
    fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let closed = || error!(Closed, "the broker is not open");
        run_on(self.runtime.get().ok_or_else(closed)?, work)?
    }
}

impl BrokerOptions {
    /// Makes the broker one of several that keep the same records.
    ///
    /// A broker that has worked alone until now can found a cluster. Its topics are copied to the
    /// others.
    ///
    #[doc = example!(network)]
    /// let broker = Broker::options().cluster(Cluster::new(1, "one", network.transport("one"))).open_in_memory()?;
    /// let orders = broker.create_topic("orders", TopicOptions::new())?;
    /// assert_eq!(orders.partition(0)?.append([Record::new("42")]).wait()?.offset(), 0);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// Opening the broker then also fails with:
    /// - `Unavailable`: the [`open_timeout`](Cluster::open_timeout) is over.
    /// - `InvalidInput`: the `Cluster` was used before, or one of its options is invalid.
    /// - `Conflict`: the peers or the name belong to another cluster than the directory, the
    ///   directory is an old copy, or another broker has this number.
    /// - `Unsupported`: the [level](ClusterDescription::level) of the cluster needs a later version.
    /// - `Diverged`: the directory has other records or topics than the cluster.
    /// - the error of [`Transport::start`], for example if the address is in use.
    #[must_use]
    pub fn cluster(mut self, cluster: Cluster) -> Self {
        self.peers = Some(Arc::new(cluster));
        self
    }
}

impl Peers for Cluster {
    fn join(&self, broker: &Broker) -> Result<()> {
        let options = self.node_options()?;
        if self.node.get().is_some() {
            bail!(
                InvalidInput,
                "a `Cluster` is for one broker, which is opened once"
            );
        }
        let handle = Handle::new(self.node.clone(), PROPOSAL_TIMEOUT);
        broker.replicate(handle.clone())?;
        let (cluster, weak, random) = (
            self.clone(),
            broker.downgrade(),
            broker.fork_random().u64(..),
        );
        let (sender, is_ready) = crossbeam_channel::bounded(1);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let runtime_handle = runtime.handle().clone();
        let run = async move {
            let start = async {
                let node = Node::start(&weak.upgrade()?, options, random).await?;
                let _ = cluster.node.set(Arc::downgrade(&node));
                let _ = cluster.runtime.set(tokio::runtime::Handle::current());
                Ok::<_, Error>(node)
            };
            let node = match start.await {
                Ok(node) => node,
                Err(error) => return drop(sender.send(Err(error))),
            };
            node.context.spawn(node.clone().report_waiting());
            let enter = async {
                let is_alone = cluster.peers.iter().all(|it| *it == cluster.member.address);
                if cluster.requires_peers && is_alone && !node.shards.catalog().is_member() {
                    return Err(crate::Cause::NoPeers.into());
                }
                node.enter().await
            };
            let entered = Types::timeout(cluster.open_timeout, enter).await;
            let late = || {
                let reason = node.ensure_ready().err();
                let reason =
                    reason.map_or("the broker is not ready".to_owned(), |it| it.to_string());
                let time = cluster.open_timeout;
                error!(
                    Unavailable,
                    "{reason}. `open_timeout` ({time:?}) is over: open the broker again to go on"
                )
            };
            let entered = entered.unwrap_or_else(|_| Err(late()));
            if entered.is_ok() && sender.send(Ok(())).is_ok() {
                node.context.stopped().await;
            }
            node.shut_down().await;
            let catalog = node.shards.catalog();
            if entered.is_err() && !catalog.is_member() && catalog.machine.state().applied.is_none()
            {
                // The broker has received nothing from a cluster, so let it be opened alone again.
                // If the removal fails, the next attempt continues with the same directory.
                let _ = node.context.broker.upgrade().and_then(|broker| {
                    broker
                        .owned_directory()?
                        .0
                        .remove_directory(CLUSTER_DIRECTORY)
                });
            }
            let _ = sender.send(entered);
        };
        let thread = std::thread::Builder::new()
            .name("annals-cluster".to_owned())
            .spawn(move || runtime.block_on(run))?;
        let ended = |_| Err(error!(Closed, "the thread of the cluster has ended"));
        let result = is_ready.recv().unwrap_or_else(ended);
        match result {
            Ok(()) => *handle.thread.lock() = Some((thread, runtime_handle)),
            // Wait until the address is free, so that the user can retry at once. A panic of the
            // thread was reported by the panic hook.
            Err(_) => drop(thread.join()),
        }
        result
    }
}

/// A connection to a cluster, for a program that has no broker.
///
/// The command line tool uses it.
///
#[doc = example!(remote)]
/// let remote = Remote::connect(&address, None)?;
/// assert_eq!(remote.describe()?.brokers[0].address, address);
#[doc = example!(end)]
#[derive(Debug)]
pub struct Remote {
    address: String,
    runtime: tokio::runtime::Handle,
    rpc: Arc<Rpc>,
    /// Dropping this ends the thread of the runtime, which keeps the connections between calls.
    _stop: tokio::sync::oneshot::Sender<()>,
}

impl Remote {
    /// Connects to the broker at `address`, by TCP.
    ///
    /// If the brokers have certificates, this program needs one from the same authority.
    ///
    #[doc = example!(remote)]
    /// assert!(Remote::connect(&address, None).is_ok());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Io` if there is no broker at this address.
    pub fn connect(address: impl Into<String>, tls: Option<Tls>) -> Result<Self> {
        let address = address.into();
        let probe =
            TcpStream::connect(&address).map_err(|error| Error::from(error).at(&address))?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = tokio::sync::oneshot::channel();
        std::thread::Builder::new()
            .name("annals-network".to_owned())
            .spawn(move || runtime.block_on(stopped))?;
        let _entered = handle.enter();
        let guest = Guest::new(tls.clone(), handle.clone());
        let transport: Arc<dyn Transport> = if guest.is_refused(&address) {
            // Such a broker responds only as it does to other brokers, by connecting to them.
            let own = TcpListener::bind((probe.local_addr()?.ip(), 0))?.local_addr()?;
            Arc::new(Tcp::new(own.to_string(), None, tls, PROPOSAL_TIMEOUT / 3))
        } else {
            Arc::new(guest)
        };
        let rpc = Rpc::start(transport, None, fastrand::u64(..), Timing::default())?;
        Ok(Self {
            address,
            runtime: handle.clone(),
            rpc,
            _stop: stop,
        })
    }

    /// Sends a request to the cluster that was at this address at the time of the first request.
    async fn call<A: Wire>(&self, request: &Call<A>) -> Result<A> {
        let (rpc, to) = (&self.rpc, &self.address);
        if rpc.cluster().is_none() {
            let greeting = rpc
                .call(to, Lane::Control, &Request::greet(), PROPOSAL_TIMEOUT)
                .await?;
            let Some(cluster) = greeting.cluster else {
                bail!(Unavailable, "the broker at {to} belongs to no cluster yet");
            };
            rpc.set_cluster(cluster);
        }
        rpc.call(to, Lane::Control, request, PROPOSAL_TIMEOUT).await
    }

    /// The brokers and shards of the cluster.
    ///
    #[doc = example!(remote)]
    /// assert_eq!(Remote::connect(&address, None)?.describe()?.brokers[0].number, 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Unavailable` if the broker does not respond or is in no cluster yet. `Conflict` if a broker
    /// of another cluster has taken over the address since the first call.
    pub fn describe(&self) -> Result<ClusterDescription> {
        self.runtime.block_on(self.call(&Request::describe()))
    }

    /// Moves the replica of a shard, as [`Cluster::move_replica`] does.
    ///
    /// ```no_run
    /// // Broker 4 takes over the replica of shard 1 from broker 2.
    /// annals::cluster::Remote::connect("10.0.0.1:7400", None)?.move_replica(1, 2, 4)?;
    /// # Ok::<(), annals::Error>(())
    /// ```
    ///
    /// # Errors
    /// As for [`Cluster::move_replica`].
    pub fn move_replica(&self, shard: u32, from: u32, to: u32) -> Result<()> {
        let request = Request::move_replica(shard, from, to);
        self.runtime.block_on(self.call(&request))?.0
    }

    /// Adds shards, as [`Cluster::grow_shards`] does.
    ///
    #[doc = example!(remote)]
    /// Remote::connect(&address, None)?.grow_shards(5)?;
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Cluster::grow_shards`].
    pub fn grow_shards(&self, count: u32) -> Result<()> {
        // An earlier version would refuse the request without saying why.
        ensure_reached(self.describe()?.level, GROWTH_LEVEL)?;
        let request = Request::grow(count);
        self.runtime.block_on(self.call(&request))?.0
    }

    /// Removes a broker from the cluster, as [`Cluster::remove`] does.
    ///
    /// ```no_run
    /// // The machine of broker 4 will not come back.
    /// annals::cluster::Remote::connect("10.0.0.1:7400", None)?.remove(4)?;
    /// # Ok::<(), annals::Error>(())
    /// ```
    ///
    /// # Errors
    /// As for [`Cluster::remove`].
    pub fn remove(&self, number: u32) -> Result<()> {
        let was_member = self
            .describe()?
            .brokers
            .iter()
            .any(|it| it.number == number);
        let request = &Request::remove(number);
        let try_remove = || async { self.call(request).await?.0 };
        self.runtime
            .block_on(until_removed(was_member, PROPOSAL_TIMEOUT, try_remove))
    }
}

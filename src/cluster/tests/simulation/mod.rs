//! Three or five brokers and some clients, with power cuts, kills, pauses, failed syncs, full
//! disks, new disks, and brokers that are removed. Links are cut in one direction or both, and
//! frames are lost, late, doubled and out of order. Round trips take up to 300 ms. Replicas move
//! meanwhile. Another cluster gets the address of a broker that is down. Bits flip in old records.
//! Brokers of two versions work together, shards are added, and racks change.
//! Brokers get foreign and malformed frames, and are suspended until their group members have lost
//! their partitions.

mod backups;
mod coverage;
mod events;
mod forgeries;
mod groups;
mod growth;
mod healing;
mod levels;
mod neighbours;
mod operating;
mod producers;
mod reads;
mod snapshots;
mod transactions;

use self::coverage::{Coverage, Situation, reached};
use self::forgeries::Forger;
use self::growth::{Deployment, create_on_all};
use crate::broker::partition::Partition;
use crate::broker::replication::{CATALOG, Command, Detached};
use crate::broker::{Broker, BrokerOptions};
use crate::cluster::backend::{Handle, NodeCell};
use crate::cluster::codec::Wire;
use crate::cluster::command::{Proposal, Sender};
use crate::cluster::context::{JournalSizes, NodeOptions};
use crate::cluster::message::{CopiedRecords, Request};
use crate::cluster::node::Node;
use crate::cluster::proposals::ProposalQueue;
use crate::cluster::rpc::{Header, Kind};
use crate::cluster::shard::Shard;
use crate::cluster::sim_runtime::{Runtime, nap};
use crate::cluster::state::Session;
use crate::cluster::tests::history::{Event, violations};
use crate::cluster::timing::Timing;
use crate::cluster::transport::{Inbox, Lane, Transport};
use crate::cluster::types::{BrokerInfo, GROWTH_LEVEL, LEVEL, Types};
use crate::coordinator::{self, Commit, CommitEntry, CommitKind, Committed};
use crate::record::{Batch, FRAME_LEN, Record, TimestampSource};
use crate::storage::settings::{Retention, TopicDefinition, TopicOptions};
use crate::support::{repeat, size};
use crate::sys::clock::{Clock, Timestamp};
use crate::sys::disk::{Fault, Operation, SimDisk};
use crate::sys::schedule::Maintenance;
use crate::{Error, ErrorKind, Result};
use openraft::AsyncRuntime;
use openraft::alias::InstantOf;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const PARTITIONS: u32 = 2;
/// This is shorter than in a real cluster, because no fault lasts long here.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(4);
/// A static member of the group keeps its partitions for this long after it was disconnected.
const SESSION_TIMEOUT: Duration = Duration::from_secs(1);

/// An empty disk for a broker. Every second one has the rules of Windows.
fn new_disk(starts: u64) -> SimDisk {
    if starts.is_multiple_of(2) {
        SimDisk::new(starts)
    } else {
        SimDisk::windows(starts)
    }
}

fn below(end: u64) -> u64 {
    Runtime::below(end)
}

async fn sleep(millis: u64) {
    Types::sleep(Duration::from_millis(millis)).await;
}

/// Waits up to half a minute for something that has to happen.
async fn until(what: &str, has_happened: impl Fn() -> bool) {
    let end = Types::now() + Duration::from_secs(30);
    while !has_happened() {
        assert!(Types::now() < end, "waited in vain until {what}");
        sleep(1).await;
    }
}

/// A network that loses, delays, repeats and reorders frames.
#[derive(Clone, Default)]
struct Net(Arc<Mutex<NetState>>);

#[derive(Default)]
struct NetState {
    inboxes: BTreeMap<String, Inbox>,
    /// From whom to whom nothing gets.
    cut: BTreeSet<(String, String)>,
    /// By broker: which broker has sent it copied records or a snapshot.
    copies: BTreeMap<String, String>,
    /// The length of the longest frame with copied records or a part of a snapshot.
    longest_copy: usize,
    /// Brokers that do not run until then. What others send to them waits, and so does what they
    /// have sent.
    paused: BTreeMap<String, InstantOf<Types>>,
    /// Of 100 frames, this many are lost, as many come twice, and as many come late.
    bad_percent: u64,
    /// Each frame takes this many milliseconds longer.
    latency: u64,
    /// Frames with copied records, and the requests for them, take this many milliseconds longer.
    copy_delay: u64,
    /// The same for responses that only say yes, for example to a replica that asks to leave.
    yes_delay: u64,
    /// The proposals of this broker are lost. It still hears what the others do.
    held_back: Option<u32>,
    /// Links that carry only a megabyte of records in a second, and when they are free again.
    slow: BTreeMap<(String, String), InstantOf<Types>>,
    forger: Forger,
}

impl Net {
    /// Delivers a frame after a delay, unless its link is cut by then.
    fn deliver_after(&self, delay: Duration, link: (String, String), frame: Vec<u8>) {
        let net = self.clone();
        Types::spawn(async move {
            Types::sleep(delay).await;
            let end = {
                let state = net.0.lock();
                state
                    .paused
                    .get(&link.0)
                    .max(state.paused.get(&link.1))
                    .copied()
            };
            if let Some(end) = end {
                Types::sleep_until(end).await;
            }
            let state = net.0.lock();
            let inbox = state
                .inboxes
                .get(&link.1)
                .filter(|_| !state.cut.contains(&link))
                .cloned();
            drop(state);
            if let Some(inbox) = inbox {
                inbox.deliver(&link.0, frame);
            }
        });
    }

    /// Ends the losses, the delays and the forgeries.
    fn calm_down(&self) {
        let mut state = self.0.lock();
        state.bad_percent = 0;
        state.latency = 0;
        state.copy_delay = 0;
        state.yes_delay = 0;
        state.forger.percent = 0;
    }
}

struct NetTransport(Net, String);

impl std::fmt::Debug for NetTransport {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.1)
    }
}

impl Transport for NetTransport {
    fn start(&self, inbox: Inbox) -> Result<()> {
        self.0.0.lock().inboxes.insert(self.1.clone(), inbox);
        Ok(())
    }

    fn send(&self, to: &str, lane: Lane, frame: Vec<u8>) {
        let (net, link) = (&self.0, (self.1.clone(), to.to_owned()));

        let mut state = net.0.lock();
        let is_held_back = |number: u32| lane == Lane::Records && number.to_string() == self.1;
        if state.held_back.is_some_and(is_held_back) || state.forger.takes(&frame) {
            return;
        }
        let mut millis = state.latency;
        if lane == Lane::Fetch {
            let (header, body) = Header::split(&frame).unwrap();
            // Readers use this lane as well.
            if header.kind == Kind::Request || CopiedRecords::from_bytes(body).is_ok() {
                state.copies.insert(to.to_owned(), self.1.clone());
            }
            state.longest_copy = state.longest_copy.max(frame.len());
            millis += state.copy_delay;
        }
        if state.yes_delay > 0 && is_yes(&frame) {
            millis += state.yes_delay;
        }
        if let Some(free_at) = state.slow.get_mut(&link).filter(|_| lane == Lane::Records) {
            *free_at = Types::now().max(*free_at) + Duration::from_micros(frame.len() as u64);
            millis += (*free_at - Types::now()).as_millis() as u64;
        }
        let delay = |micros_max| Duration::from_micros(1000 * millis + 1 + below(micros_max));
        if let Some(twin) = state.forger.forge(&frame) {
            net.deliver_after(delay(2000), link.clone(), twin);
        }
        match below(100) {
            chance if chance < state.bad_percent => {}
            chance if chance < 2 * state.bad_percent => {
                net.deliver_after(delay(100_000), link.clone(), frame.clone());
                net.deliver_after(delay(100_000), link, frame);
            }
            chance if chance < 3 * state.bad_percent => {
                net.deliver_after(delay(3_000_000), link, frame)
            }
            _ => net.deliver_after(delay(2000), link, frame),
        }
    }

    fn close(&self) {
        self.0.0.lock().inboxes.remove(&self.1);
    }
}

/// Whether a frame is a response that only says yes.
fn is_yes(frame: &[u8]) -> bool {
    const TRUE_IN_CBOR: [u8; 1] = [0xf5];
    // Decoding each frame would slow the simulation down.
    frame.ends_with(&TRUE_IN_CBOR)
        && Header::split(frame)
            .is_ok_and(|(header, body)| header.kind == Kind::Response && body == TRUE_IN_CBOR)
}

/// How fast time goes by.
#[derive(Clone, Copy)]
struct Pace {
    heartbeat: Duration,
    /// The option `round_trip_max`.
    round_trip: Duration,
    /// The longest pause of a client, in microseconds, and of a member of a group.
    client: u64,
    worker: u64,
    /// The longest time between two faults, in microseconds.
    peace: u64,
    /// After the last fault, the workers get this many milliseconds for what is left.
    settling: u64,
}

/// One fault after the other.
const STORM: Pace = Pace {
    heartbeat: Duration::from_millis(200),
    round_trip: Duration::from_millis(100),
    client: 200_000,
    worker: 100_000,
    peace: 1_000_000,
    settling: 15_000,
};

/// About half an hour of a quiet life. There is less to do, so that the test takes no longer.
const CALM: Pace = Pace {
    heartbeat: Duration::from_secs(2),
    // A broker has to count as alive for longer than from one heartbeat to the next.
    round_trip: Duration::from_millis(200),
    client: 10_000_000,
    worker: 10_000_000,
    peace: 50_000_000,
    settling: 120_000,
};

struct Server {
    /// Different for each process.
    life: u32,
    disk: SimDisk,
    clock: Clock,
    broker: Broker,
    node: Arc<Node>,
    /// What opening the broker would return.
    entered: Arc<OnceLock<Result<()>>>,
    /// Whether the member of the group on this broker has polled records, and not yet committed.
    is_working: Arc<AtomicBool>,
}

impl Server {
    /// Waits until the broker is a part of its cluster, or has failed to become one.
    fn entered(&self) -> impl Future<Output = Result<()>> + use<> {
        let entered = self.entered.clone();
        async move {
            until("the broker is open", || entered.get().is_some()).await;
            entered.get().unwrap().clone()
        }
    }

    /// No fault of the random simulation sets a disk back, so no replica may claim to differ.
    fn assert_not_diverged(&self) {
        let results = self
            .node
            .shards
            .all()
            .into_iter()
            .map(|shard| shard.ensure_running());
        for result in results.chain(self.entered.get().cloned()) {
            if let Err(error) = result {
                assert_ne!(error.kind(), ErrorKind::Diverged, "{error}");
            }
        }
    }
}

/// Opens a broker as a part of a cluster, but leaves it to the simulation to start its node.
#[derive(Debug)]
struct SimulatedPeers;

impl crate::broker::Peers for SimulatedPeers {
    fn join(&self, _: &Broker) -> Result<()> {
        Ok(())
    }
}

async fn start(node_options: NodeOptions, disk: SimDisk, seed: u64) -> Result<Server> {
    let clock = Clock::manual(Timestamp::from_millis(0));
    let number = node_options.member.number;
    let options = BrokerOptions::new()
        .maintenance(Maintenance::Manual)
        .clock(clock.clone())
        .seed(seed);
    let mut options = options.offsets_retention(Duration::from_secs(600));
    options.peers = Some(Arc::new(SimulatedPeers));
    let broker = options.open_in(disk.root())?;
    let cell = NodeCell::default();
    broker
        .replicate(Handle::new(cell.clone(), Duration::ZERO))
        .unwrap();
    let node = Runtime::in_process(number, Node::start(&broker, node_options, seed)).await?;
    cell.set(Arc::downgrade(&node)).unwrap();
    let entered = Arc::<OnceLock<_>>::default();
    let (entering, result) = (node.clone(), entered.clone());
    let enter = async move { result.set(entering.enter().await).unwrap() };
    Runtime::spawn_in(number, enter);
    Ok(Server {
        life: seed as u32 % (1 << 20),
        disk,
        clock,
        broker,
        node,
        entered,
        is_working: Arc::default(),
    })
}

/// Sends records, up to three at once.
async fn client(
    number: u32,
    servers: Servers,
    history: History,
    done: Arc<AtomicBool>,
    pause: u64,
) {
    let mut value = u64::from(number) << 32;
    while !done.load(Ordering::Relaxed) {
        nap(pause).await;
        let partition = number % PARTITIONS;
        // Nobody asks for the records of the other topics: one keeps only the last ones, and the
        // other is deleted now and then.
        let topic = ["orders", "orders", "visits", "news"][below(4) as usize];
        let log = {
            let servers = servers.lock();
            let server = servers
                .values()
                .nth(below(5) as usize % servers.len().max(1));
            server.and_then(|server| {
                Some((
                    server.life,
                    server
                        .broker
                        .topic(topic)
                        .ok()?
                        .open_partition(partition)
                        .ok()?,
                ))
            })
        };
        let Some((life, log)) = log else { continue };
        let note = |event| {
            if topic == "orders" {
                history.lock().push(event)
            }
        };
        let mut receipts = Vec::new();
        for _ in 0..=below(3) {
            // Another value each time, because the outcome of some is not known.
            value += 1;
            // Records that are sent by several brokers may overtake each other.
            note(Event::Sent {
                client: life * 4 + number,
                value,
            });
            receipts.push((value, log.append([Record::new(&value.to_le_bytes())])));
        }
        drop(log);
        for (value, receipt) in receipts {
            match Types::timeout(Duration::from_secs(40), receipt).await {
                Ok(Ok(stored)) => note(Event::Stored {
                    partition,
                    offset: stored.offset(),
                    value,
                }),
                Ok(Err(error))
                    if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::NoSpace) =>
                {
                    if error.kind() == ErrorKind::NoSpace {
                        reached(Situation::NoSpace);
                    }
                    note(Event::Refused { value })
                }
                // It may be stored, or not.
                _ => {}
            }
        }
    }
}

/// A member of a group, on one broker after the other. Notes what it has worked on, and checks that
/// no committed offset moves back.
async fn worker(number: u32, servers: Servers, worked: Worked, done: Arc<AtomicBool>, pause: u64) {
    let (mut consumer, mut last_life, mut committed) = (None, 0, [None; PARTITIONS as usize]);
    while !done.load(Ordering::Relaxed) {
        nap(pause).await;
        let server = servers
            .lock()
            .get(&number)
            .map(|it| (it.life, it.broker.clone(), it.is_working.clone()));
        let Some((life, broker, is_working)) = server else {
            continue;
        };
        if std::mem::replace(&mut last_life, life) != life {
            // Its process has ended. The next one may begin with older offsets, until it has caught
            // up.
            (consumer, committed) = (None, Default::default());
        }
        for (partition, last) in (0..).zip(&mut committed) {
            let coordinator = broker.groups_here().coordinator().lock();
            let stored = coordinator
                .offsets()
                .get("workers", &("orders", partition).into());
            let before = std::mem::replace(last, stored.map(|stored| stored.offset.offset));
            assert!(
                before <= *last,
                "on broker {number}, the offset of partition {partition} went from {before:?} to {last:?}"
            );
        }
        if consumer.is_none() {
            let mut options = broker.consumer().group("workers").subscribe(["orders"]);
            if below(3) == 0 {
                options = options
                    .group_instance_id(format!("worker-{number}"))
                    .session_timeout(SESSION_TIMEOUT);
            }
            consumer = options.build().ok();
        }
        let Some(member) = &mut consumer else {
            continue;
        };
        let records = match member.poll(Duration::ZERO) {
            Ok(records) => records,
            Err(_) => {
                // The broker was stopped.
                consumer = None;
                continue;
            }
        };
        worked.lock().extend(
            records
                .iter()
                .map(|record| (record.partition(), record.offset())),
        );
        if !records.is_empty() {
            is_working.store(true, Ordering::Relaxed);
            nap(pause).await;
            is_working.store(false, Ordering::Relaxed);
        }
        // What cannot be committed comes again, to this member or to another one.
        let result = Types::timeout(Duration::from_secs(40), member.commit()).await;
        if matches!(result, Ok(Err(error)) if error.kind() == ErrorKind::Fenced) {
            reached(Situation::FencedCommit);
        }
        if below(50) == 0 {
            consumer = None;
        }
    }
}

type Worked = Arc<Mutex<BTreeSet<(u32, u64)>>>;
type History = Arc<Mutex<Vec<Event>>>;
type Servers = Arc<Mutex<BTreeMap<u32, Server>>>;

/// The highest count of shards that a broker knows of.
fn shard_count(servers: &BTreeMap<u32, Server>) -> u32 {
    let placements = servers
        .values()
        .map(|it| it.node.context.metadata.placement());
    placements.map(|it| it.shard_count()).max().unwrap_or(0)
}

/// What is still wrong: a broker that is missing, or a replica that has no vote yet.
fn trouble(servers: &BTreeMap<u32, Server>, count: u32) -> Option<String> {
    let all: BTreeSet<u32> = (1..=count).collect();
    let placement = servers.values().next()?.node.context.metadata.placement();
    let (placement, last_shard) = (&placement.brokers, shard_count(servers));
    if servers.len() != all.len() || placement.len() != last_shard as usize {
        return Some(format!(
            "{} brokers run, and the shards are on {placement:?}",
            servers.len()
        ));
    }
    (CATALOG..=last_shard).find_map(|shard| {
        let brokers = placement.get(&shard).unwrap_or(&all);
        let metrics = |number: &u32| {
            let shard = servers.get(number)?.node.shards.get(shard)?;
            Some((shard.id, shard.metrics()))
        };
        let has_vote = |number: &u32| {
            let Some((id, metrics)) = metrics(number) else {
                return false;
            };
            let members = metrics.committed_membership_config.membership();
            members.get_joint_config().len() == 1
                && members.voter_ids().count() == brokers.len()
                && members.voter_ids().any(|node| node == id)
        };
        let missing = brokers.iter().find(|number| !has_vote(number))?;
        let found = metrics(missing).map(|(id, metrics)| {
            (
                id,
                metrics.committed_membership_config,
                metrics.current_leader,
            )
        });
        Some(format!(
            "shard {shard} belongs on {brokers:?}, and broker {missing} has no vote: {found:?}"
        ))
    })
}

/// A cluster, and what happens to it.
struct World {
    pace: Pace,
    net: Net,
    count: u32,
    deployment: Deployment,
    servers: Servers,
    /// Counts all processes, so that each has another seed.
    starts: u64,
    /// The id of the last topic.
    topics: u128,
    summary: Summary,
}

/// What has happened in a run.
#[derive(Debug, Default, PartialEq, Eq)]
struct Summary {
    faults: u64,
    coverage: Coverage,
    /// The simulated time.
    seconds: u64,
    /// A hash of everything that the brokers have in the end.
    hash: u64,
}

impl World {
    /// Starts `count` brokers with empty disks. `starts` is the seed of the first process.
    async fn new(count: u32, pace: Pace, starts: u64) -> Self {
        Self::deploy(count, pace, starts, Deployment::default()).await
    }

    async fn deploy(count: u32, pace: Pace, starts: u64, deployment: Deployment) -> Self {
        let mut world = Self {
            deployment,
            pace,
            net: Net::default(),
            count,
            servers: Servers::default(),
            starts,
            topics: 2,
            summary: Summary::default(),
        };
        for number in 1..=count {
            world.start(number, new_disk(world.starts)).await;
        }
        world
    }

    fn options(&self, number: u32) -> NodeOptions {
        let address = number.to_string();
        NodeOptions {
            member: BrokerInfo {
                number,
                address: address.clone(),
                level: self.deployment.level(number),
            },
            rack: self.deployment.racks.get(&number).cloned(),
            cluster_name: Some("shop".to_owned()),
            transport: Arc::new(NetTransport(self.net.clone(), address)),
            tls: None,
            peers: (1..=self.count).map(|number| number.to_string()).collect(),
            sizes: JournalSizes {
                checkpoint_bytes: 8 << 10,
                kept_bytes: 8 << 10,
                snapshot_chunk_bytes: 1 << 10,
            },
            unneeded_max: Duration::from_secs(5),
            timing: Timing {
                round_trip: self.pace.round_trip,
                heartbeat: self.pace.heartbeat,
                proposal_timeout: PROPOSAL_TIMEOUT,
            },
            reserved_bytes: None,
        }
    }

    async fn start(&mut self, number: u32, disk: SimDisk) {
        self.starts += 1;
        let mut server = start(self.options(number), disk.clone(), self.starts).await;
        // If the responses of all peers are forged, the broker rightly refuses its directory.
        let is_refused = |error: &Error| {
            error
                .to_string()
                .contains("not from the cluster of its peers")
        };
        if self.net.0.lock().forger.percent > 0 && server.as_ref().is_err_and(is_refused) {
            self.starts += 1;
            server = start(self.options(number), disk.after_kill(), self.starts).await;
        }
        let server = server.unwrap_or_else(|error| panic!("broker {number}: {error}"));
        self.servers.lock().insert(number, server);
    }

    /// Kills the process of a broker, and returns what its disk has then.
    async fn stop(&mut self, number: u32) -> SimDisk {
        let server = self.servers.lock().remove(&number).unwrap();
        server.assert_not_diverged();
        let image = server.disk.after_kill();
        server.disk.stop_after(0);
        server.node.shut_down().await;
        image
    }

    fn entered(&self, number: u32) -> impl Future<Output = Result<()>> + use<> {
        self.servers.lock()[&number].entered()
    }

    /// Writes a checkpoint of each shard on a broker.
    fn checkpoint(&self, number: u32) {
        for replica in self.node(number).shards.all() {
            replica.machine.checkpoint().unwrap();
        }
    }

    /// Ends processes, all at the same moment, and begins the next ones with what `image` makes of
    /// their disks.
    async fn restart(&mut self, numbers: &[u32], image: impl Fn(&SimDisk) -> SimDisk) {
        let stop = |number: &u32| {
            let server = self.servers.lock().remove(number).unwrap();
            server.assert_not_diverged();
            let Server {
                disk, broker, node, ..
            } = server;
            let image = image(&disk);
            disk.stop_after(0);
            (*number, image, broker, node)
        };
        let stopped: Vec<_> = numbers.iter().map(stop).collect();
        let mut images = Vec::new();
        for (number, image, broker, node) in stopped {
            node.shut_down().await;
            drop((node, broker));
            images.push((number, image));
        }
        for (number, image) in images {
            nap(500_000).await;
            self.start(number, image).await;
        }
    }

    /// Waits until another broker copies records to this one, and restarts that broker.
    async fn restart_who_copies_to(&mut self, number: u32) {
        for _ in 0..200 {
            let from = self
                .net
                .0
                .lock()
                .copies
                .get(&number.to_string())
                .map(|from| from.parse().unwrap());
            if let Some(from) = from {
                reached(Situation::CopyBrokenOff);
                return self.restart(&[from], after_crash).await;
            }
            sleep(10).await;
        }
    }

    fn disk(&self, number: u32) -> SimDisk {
        self.servers.lock()[&number].disk.clone()
    }

    /// Deletes the topic `news`, if there is one, and creates another one with this name.
    async fn renew_topic(&mut self) {
        self.topics += 1;
        let (name, number) = (Arc::from("news"), 1 + below(self.count.into()) as u32);
        let (node, old) = {
            let server = &self.servers.lock()[&number];
            (
                server.node.clone(),
                server.broker.topic(&name).map(|topic| topic.id()),
            )
        };
        let renew = async {
            if let Ok(topic_id) = old {
                // Another topic may have taken the name meanwhile.
                let _ = node
                    .context
                    .submit(Command::DeleteTopic {
                        name: name.clone(),
                        topic_id,
                    })
                    .await;
            }
            let topic =
                TopicDefinition::new(self.topics, TopicOptions::new().partitions(PARTITIONS));
            let _ = node
                .context
                .submit(create_on_all(&node, &name, topic))
                .await;
        };
        let _ = Types::timeout(Duration::from_secs(1), renew).await;
    }

    /// Tries to move a replica. That is possible only if there are more brokers than replicas.
    async fn move_any_replica(&self) {
        let [shard, source, target] = [shard_count(&self.servers.lock()), self.count, self.count]
            .map(|last| 1 + below(last.into()) as u32);
        let _ = Types::timeout(
            Duration::from_secs(1),
            self.node(source)
                .controller
                .move_replica(shard, source, target),
        )
        .await;
    }

    /// Waits a while for a member of the group that is about to commit, and returns its broker.
    async fn find_working_member(&self) -> Option<u32> {
        for _ in 0..200 {
            nap(self.pace.worker / 5).await;
            let servers = self.servers.lock();
            let mut working = servers
                .iter()
                .filter(|it| it.1.is_working.load(Ordering::Relaxed));
            if let Some((number, _)) = working.next() {
                return Some(*number);
            }
        }
        None
    }

    /// Lets the group go on without the member on a broker. Its last commit arrives afterwards, and
    /// must not move an offset back.
    async fn pause_beyond_session(&self, number: u32) {
        let timing = self.options(number).timing;
        // If this broker leads the catalog, the timeouts begin only after an election.
        let timeout = 5 * timing.heartbeat + timing.broker_timeout() + SESSION_TIMEOUT;
        let end = Types::now() + timeout + Duration::from_millis(below(3000));
        self.net.0.lock().paused.insert(number.to_string(), end);
        // Otherwise only its frames are held up, and its timers go on.
        if below(3) > 0 {
            Runtime::suspend(number, end);
        }
        Types::sleep_until(end).await;
    }

    /// Whether all brokers have placed each shard on three brokers.
    fn has_all_replicas(&self) -> bool {
        (1..=self.count).all(|number| {
            let placement = self.node(number).context.metadata.placement();
            placement.brokers.values().all(|brokers| brokers.len() == 3)
        })
    }

    /// Whether another broker knows of a shard that has or gets only two voters, this one included.
    fn is_one_of_two(&self, number: u32) -> bool {
        let is_needed = |brokers: &BTreeSet<u32>| brokers.len() < 3 && brokers.contains(&number);
        let needs_vote = |shard: &Arc<Shard>| {
            let members = shard.members();
            let members = members.membership();
            let broker = |node| members.get_node(node).unwrap().number;
            let mut configs = members.get_joint_config().iter();
            configs.any(|voters| is_needed(&voters.iter().map(broker).collect()))
        };
        (1..=self.count).filter(|it| *it != number).any(|other| {
            let node = self.node(other);
            let placement = node.context.metadata.placement();
            placement.brokers.values().any(is_needed) || node.shards.all().iter().any(needs_vote)
        })
    }

    async fn disturb(&mut self) {
        self.net.0.lock().copy_delay = [0, 0, 200, 700][below(4) as usize];
        self.net.0.lock().yes_delay = [0, 0, 0, 700][below(4) as usize];
        self.net.0.lock().bad_percent = [0, 0, 5, 20][below(4) as usize];
        self.net.0.lock().latency = [0, 0, 0, below(151)][below(4) as usize];
        self.net.0.lock().forger.percent = [0, 0, 0, 3][below(4) as usize];
        if below(4) == 0 {
            self.flip_any_bit();
        }
        // One broker, or now and then two or all of them at once.
        let first = 1 + below(self.count.into()) as u32;
        let victims: Vec<u32> = match below(6) {
            0 => (1..=self.count).collect(),
            1 => vec![first, first % self.count + 1],
            _ => vec![first],
        };
        // A disk is only replaced if the others have everything.
        let ways = if trouble(&self.servers.lock(), self.count).is_none() {
            13
        } else {
            11
        };
        self.summary.faults += 1;
        match below(ways) {
            0 if below(2) == 0 => self.lend_address(first).await,
            0..4 => self.restart(&victims, after_crash).await,
            4..8 => {
                let is_one_way = below(2) == 0;
                for (one, other) in victims
                    .iter()
                    .flat_map(|one| (1..=self.count).map(move |other| (*one, other)))
                {
                    let mut state = self.net.0.lock();
                    state.cut.insert((one.to_string(), other.to_string()));
                    if !is_one_way {
                        state.cut.insert((other.to_string(), one.to_string()));
                    }
                }
                nap(3_000_000).await;
                self.net.0.lock().cut.clear();
            }
            8 => {
                let operations = [
                    Operation::Sync,
                    Operation::SyncDirectory,
                    Operation::Read,
                    Operation::Open,
                    Operation::Any,
                ];
                let operation = operations[below(operations.len() as u64) as usize];
                victims.iter().for_each(|number| {
                    self.disk(*number)
                        .inject(Fault::new(operation).after(below(20)))
                });
                nap(3_000_000).await;
                self.restart(&victims, after_crash).await;
            }
            9 => {
                for disk in victims.iter().map(|number| self.disk(*number)) {
                    disk.set_budget(disk.used_bytes() + below(30_000));
                }
                nap(5_000_000).await;
                victims
                    .iter()
                    .for_each(|number| self.disk(*number).set_budget(u64::MAX));
                // A write that has found no room a moment ago may not have stopped its replica yet.
                sleep(100).await;
                let mut stopped = victims;
                stopped.retain(|number| {
                    self.node(*number).shards.ensure_recoverable().is_err()
                        || self.servers.lock()[number]
                            .entered
                            .get()
                            .is_none_or(Result::is_err)
                });
                self.restart(&stopped, SimDisk::after_kill).await;
            }
            10 if below(2) == 0 => {
                let number = self.find_working_member().await.unwrap_or(first);
                self.pause_beyond_session(number).await;
            }
            10 => {
                for number in victims {
                    let end = Types::now() + Duration::from_millis(below(10_000));
                    self.net.0.lock().paused.insert(number.to_string(), end);
                }
                nap(5_000_000).await;
            }
            // Just after a removal, a shard may have only two replicas, and needs both.
            _ if !self.has_all_replicas() => self.restart(&victims, after_crash).await,
            way => {
                // Without this broker, the level of the cluster may rise.
                self.deployment.upgrade(first);
                let other = self.node(first % self.count + 1);
                // At earlier levels, a request that comes late would remove the successor too.
                if way == 12 && other.context.metadata.placement().level >= GROWTH_LEVEL {
                    let _ = Types::timeout(Duration::from_secs(10), other.controller.remove(first))
                        .await;
                }
                drop(other);
                // Meanwhile, an earlier removal may have left a shard with two replicas for a while.
                let end = Types::now() + Duration::from_secs(120);
                while self.is_one_of_two(first) && Types::now() < end {
                    sleep(100).await;
                }
                let new = new_disk(self.starts);
                self.net.0.lock().copies.remove(&first.to_string());
                self.restart(&[first], |_| new.clone()).await;
                if below(2) == 0 {
                    self.summary.faults += 1;
                    self.restart_who_copies_to(first).await;
                }
            }
        }
    }
}

/// What a disk has after a kill or a power cut.
fn after_crash(disk: &SimDisk) -> SimDisk {
    if below(2) == 0 {
        disk.after_kill()
    } else {
        disk.after_power_cut()
    }
}

/// A run that takes more simulated time waits for something that never happens.
const RUN_TIME_MAX: Duration = Duration::from_secs(2 * 3600);

async fn run(seed: u64) -> Summary {
    // A run that has failed may have left counts.
    Coverage::take();
    let count = if matches!(seed % 8, 2 | 7) { 5 } else { 3 };
    let pace = if seed.is_multiple_of(2) { STORM } else { CALM };
    let started = Types::now();
    let mut world = World::deploy(count, pace, seed << 20, Deployment::any(count)).await;
    let servers = world.servers.clone();
    Types::spawn(async {
        Types::sleep(RUN_TIME_MAX).await;
        panic!("the run has not ended after {RUN_TIME_MAX:?}");
    });
    sleep(3000).await;
    let first = servers.lock()[&1].node.clone();
    if world.deployment.old.is_empty() && below(4) == 0 {
        first.controller.grow(4).await.unwrap();
    }
    let topic = TopicOptions::new()
        .partitions(PARTITIONS)
        .segment_bytes_max(4 << 10);
    for (id, name, settings) in [
        (ORDERS, "orders", topic),
        (2, "visits", topic.retention(Retention::Bytes(1))),
    ] {
        let create = create_on_all(&first, name, TopicDefinition::new(id, settings));
        first.context.submit(create).await.unwrap();
    }
    drop(first);

    let (history, done) = (History::default(), Arc::new(AtomicBool::new(false)));
    let clients: Vec<_> = (0..4)
        .map(|number| {
            Types::spawn(client(
                number,
                servers.clone(),
                history.clone(),
                done.clone(),
                pace.client,
            ))
        })
        .collect();
    let (worked, all_done) = (Worked::default(), Arc::new(AtomicBool::new(false)));
    let workers: Vec<_> = (1..=3)
        .map(|number| {
            let (servers, worked, done) = (servers.clone(), worked.clone(), all_done.clone());
            Runtime::spawn_in(number, worker(number, servers, worked, done, pace.worker))
        })
        .collect();
    for _ in 0..50 {
        nap(pace.peace).await;
        if below(3) == 0 {
            world.renew_topic().await;
        }
        world.evolve().await;
        world.move_any_replica().await;
        world.disturb().await;
    }
    world.net.calm_down();
    sleep(5000).await;
    done.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.unwrap();
    }
    sleep(pace.settling).await;
    all_done.store(true, Ordering::Relaxed);
    for worker in workers {
        worker.await.unwrap();
    }
    sleep(3000).await;
    sleep(10_000).await;
    for _ in 0..60 {
        // A replica may have joined or left a moment ago.
        if trouble(&servers.lock(), count).is_none() && have_applied_the_same(&servers.lock()) {
            break;
        }
        sleep(1000).await;
    }
    assert_eq!(
        trouble(&servers.lock(), count),
        None,
        "a change of members has not ended"
    );
    for number in 1..=count {
        world.assert_heals(number).await;
    }
    let mut history = std::mem::take(&mut *history.lock());
    compare_states(&servers.lock());
    let brokers = (1..=count)
        .map(|number| (number, world.broker(number)))
        .collect();
    let hash = read_all(brokers, &mut history).await;
    let found = violations(&history);
    assert!(found.is_empty(), "{found:?}");
    let stored = history.iter().filter_map(|event| match event {
        Event::Stored {
            partition, offset, ..
        } => Some((*partition, *offset)),
        _ => None,
    });
    let missing: Vec<_> = stored
        .filter(|place| !worked.lock().contains(place))
        .collect();
    let group = servers.lock()[&1].broker.describe_group("workers").unwrap();
    assert!(
        missing.is_empty(),
        "no member has worked on {missing:?}: {group:?}"
    );
    // A broker without a replica would have to ask the leader for the end, which blocks.
    let end_of = |number: u32| {
        let ends = (1..=count).map(|broker| {
            let orders = world.broker(broker).topic("orders").unwrap();
            orders.open_partition(number).unwrap().bounds().end
        });
        ends.max()
    };
    let has_lag = group.partitions.iter().any(|known| {
        let committed = known.committed.as_ref().map(|committed| committed.offset);
        committed != end_of(known.partition.partition)
    });
    assert!(!has_lag, "commits are missing: {group:?}");
    assert!(
        history.len() > 200,
        "there were only {} events",
        history.len()
    );
    Summary {
        coverage: Coverage::take(),
        seconds: (Types::now() - started).as_secs(),
        hash,
        ..world.summary
    }
}

/// The states of the replicas of a shard.
fn states(servers: &BTreeMap<u32, Server>, shard: u32) -> Vec<crate::cluster::state::State> {
    let replicas = servers
        .values()
        .filter_map(|server| server.node.shards.get(shard));
    replicas.map(|replica| replica.machine.state()).collect()
}

fn have_applied_the_same(servers: &BTreeMap<u32, Server>) -> bool {
    (CATALOG..=shard_count(servers)).all(|shard| {
        let states = states(servers, shard);
        states
            .iter()
            .all(|state| state.applied == states[0].applied)
    })
}

fn compare_states(servers: &BTreeMap<u32, Server>) {
    servers.values().for_each(Server::assert_not_diverged);
    for shard in CATALOG..=shard_count(servers) {
        let states: BTreeSet<_> = states(servers, shard).iter().map(Wire::to_bytes).collect();
        assert_eq!(states.len(), 1, "the states of shard {shard} differ");
    }
}

/// Compares what the brokers read, adds it to the history, and returns a hash of it. A broker
/// without a replica fetches.
async fn read_all(brokers: BTreeMap<u32, Broker>, history: &mut Vec<Event>) -> u64 {
    let (mut hash, mut all) = (DefaultHasher::new(), BTreeMap::new());
    for (number, broker) in &brokers {
        let topics = broker.topics().unwrap();
        for (topic, partition) in topics
            .iter()
            .flat_map(|topic| (0..PARTITIONS).map(move |at| (topic, at)))
        {
            let log = broker.topic(topic).unwrap().partition(partition).unwrap();
            let mut records = Vec::new();
            let ends = log
                .nearest_offsets(crate::storage::log::OffsetQuery::Ends)
                .await
                .unwrap();
            for found in reads::read_to(&mut log.read(ends.log_start), ends.log_end).await {
                records.extend(
                    found
                        .iter()
                        .map(|record| (record.offset(), record.value().to_vec())),
                );
            }
            if topic == "orders" {
                history.extend(records.iter().map(|(offset, value)| {
                    let value = u64::from_le_bytes(value[..].try_into().unwrap());
                    Event::Read {
                        client: *number,
                        partition,
                        offset: *offset,
                        value,
                    }
                }));
            }
            records.hash(&mut hash);
            let first = all
                .entry((topic.clone(), partition))
                .or_insert_with(|| records.clone());
            assert_eq!(
                *first, records,
                "the records of 1 and {number} differ in {topic}/{partition}"
            );
        }
    }
    hash.finish()
}

#[test]
fn clients_see_a_log_whatever_happens_to_the_brokers() {
    const CI_FAULTS: u64 = 800;
    let total = Mutex::new(Summary::default());
    repeat(
        "faults of simulated clusters",
        size(100, CI_FAULTS, 100_000),
        |seed| {
            let run = || Runtime::with_seed(seed).block_on(run(seed));
            let summary = run();
            // These seeds go through all counts of brokers and all paces.
            if seed.is_multiple_of(41) || seed == 7 {
                assert_eq!(summary, run(), "two runs with the same seed differ");
            }
            let mut total = total.lock();
            total.faults += summary.faults;
            total.seconds += summary.seconds;
            total.coverage.add(&summary.coverage);
            summary.faults
        },
    );
    let total = total.into_inner();
    println!(
        "figure: simulated hours of clusters: {:.1}",
        total.seconds as f64 / 3600.0
    );
    total.coverage.print();
    if total.faults >= CI_FAULTS {
        total.coverage.assert_complete();
    }
}

/// The id of the topic `orders`. Its partitions 0 and 1 belong to the shards 2 and 3, or to 4 and 1
/// if it is created on four shards.
const ORDERS: u128 = 1_200_007;

fn create(name: &str, id: u128) -> Command {
    Command::CreateTopic {
        name: name.into(),
        settings: TopicOptions::new().partitions(PARTITIONS).to_text(id),
    }
}

fn delete(name: &str, topic_id: u128) -> Command {
    Command::DeleteTopic {
        name: name.into(),
        topic_id,
    }
}

/// Appends two records.
fn append(topic_id: u128, partition: u32) -> Command {
    let mut batch = Batch::new();
    (0..2).for_each(|_| batch.push(&Record::new("42")));
    batch
        .finish(Timestamp::from_millis(0), TimestampSource::Producer)
        .unwrap();
    Command::Append {
        topic_id,
        partition,
        expected_end: None,
        transaction: None,
        must_continue: false,
        batch: batch.framed(0)[FRAME_LEN..].to_vec(),
    }
}

/// A cluster without faults, to which a test sends proposals of its own.
impl World {
    /// Three brokers, and a record in each partition of `orders`.
    async fn with_orders() -> Self {
        Self::deploy_with_orders(Deployment::default()).await
    }

    async fn deploy_with_orders(deployment: Deployment) -> Self {
        let world = Self::deploy(3, STORM, 0, deployment).await;
        // Afterwards, each broker leads a shard.
        sleep(12_000).await;
        world
            .node(1)
            .context
            .submit(create("orders", ORDERS))
            .await
            .unwrap();
        world.append_to_all("orders", 1).await;
        let has_topic = |number| world.broker(number).topic("orders").is_ok();
        until("all have the topic", || (1..=3).all(has_topic)).await;
        world
    }

    fn node(&self, number: u32) -> Arc<Node> {
        self.servers.lock()[&number].node.clone()
    }

    fn broker(&self, number: u32) -> Broker {
        self.servers.lock()[&number].broker.clone()
    }

    /// Lets broker 1 append a batch with `count` records to each partition.
    async fn append_to_all(&self, topic: &str, count: usize) {
        let topic = self.servers.lock()[&1].broker.topic(topic).unwrap();
        for partition in 0..PARTITIONS {
            topic
                .open_partition(partition)
                .unwrap()
                .append((0..count).map(|_| Record::new("42")))
                .await
                .unwrap();
        }
    }

    /// Sends a proposal to the leader in the name of broker 3, and returns its outcomes.
    async fn propose(&self, shard: u32, catalog_len: u64, commands: &[Command]) -> Option<Session> {
        let node = self.node(3);
        let copy = node.shards.get(shard).unwrap();
        let sequence = copy
            .machine
            .state()
            .sessions
            .get(&node.context.id)
            .map_or(0, |last| last.sequence)
            + 1;
        let proposal = Proposal::new(
            Sender {
                node: node.context.id,
                session: 1,
                sequence,
                catalog_len,
            },
            commands.iter(),
        );
        let (leader, request) = (
            copy.leader_address().unwrap(),
            Request::propose(shard, proposal),
        );
        let response = node
            .context
            .rpc
            .call(&leader, Lane::Records, &request, Duration::from_secs(1))
            .await;
        sleep(100).await;
        response.ok().flatten()
    }

    /// The replica that leads a shard, as far as broker 1 knows.
    fn leader(&self, shard: u32) -> Arc<Shard> {
        let address = self
            .node(1)
            .shards
            .get(shard)
            .unwrap()
            .leader_address()
            .unwrap();
        self.node(address.parse().unwrap())
            .shards
            .get(shard)
            .unwrap()
    }

    /// Cuts all links of a broker.
    fn cut_off(&self, number: u32) {
        let links = (1..=self.count).flat_map(|other| [(number, other), (other, number)]);
        self.net
            .0
            .lock()
            .cut
            .extend(links.map(|(from, to)| (from.to_string(), to.to_string())));
    }

    /// Adds a fourth broker. Returns two brokers between which shard 2 can move, and not be moved
    /// back for balance.
    async fn add_broker(&mut self) -> (u32, u32) {
        self.count = 4;
        self.start(4, new_disk(self.starts)).await;
        sleep(2000).await;
        self.node(1).controller.move_replica(1, 1, 3).await.unwrap();
        sleep(10_000).await;
        (3, 2)
    }

    /// Checks that all shards work on all brokers.
    async fn assert_works(&self) {
        self.append_to_all("orders", 2).await;
        sleep(300).await;
        let servers = self.servers.lock();
        for server in servers.values() {
            (CATALOG..=shard_count(&servers)).for_each(|shard| {
                server
                    .node
                    .shards
                    .get(shard)
                    .unwrap()
                    .ensure_running()
                    .unwrap()
            });
        }
        assert_eq!(trouble(&servers, self.count), None);
        assert!(have_applied_the_same(&servers));
    }
}

#[test]
fn wrong_proposals_stop_no_shard() {
    let commit = |group: &str, metadata: &str| {
        let entry = CommitEntry {
            partition: ("orders", 0).into(),
            ownership: None,
            committed: Committed {
                topic_id: ORDERS,
                offset: crate::CommittedOffset::new(0).metadata(metadata),
                revision: Default::default(),
                leader_epoch: None,
            },
        };
        Command::from(coordinator::Command::Commit(Commit {
            group: group.into(),
            member: None,
            kind: CommitKind::Explicit,
            entries: vec![entry],
        }))
    };
    let age = || Command::AgeGroups {
        millis: u64::MAX - 1,
        retention: u64::MAX,
    };
    let huge = Command::Append {
        topic_id: ORDERS,
        partition: 0,
        expected_end: None,
        transaction: None,
        must_continue: false,
        batch: vec![0; 65 << 20],
    };
    let own = "__consumer_offsets";
    // What is wrong, the shard, and the commands.
    let cases = [
        ("a command that is too long", 2, vec![vec![huge]]),
        ("records for no partition", 1, vec![vec![append(ORDERS, 2)]]),
        (
            "a deletion in no partition",
            1,
            vec![vec![Command::DeleteRecords {
                topic_id: ORDERS,
                partition: 2,
                before: 0,
            }]],
        ),
        (
            "records for another shard",
            3,
            vec![vec![append(ORDERS, 0)]],
        ),
        (
            "records for the catalog",
            CATALOG,
            vec![vec![append(ORDERS, 0)]],
        ),
        (
            "a topic outside the catalog",
            1,
            vec![vec![create("orders", 8)]],
        ),
        (
            "forgetting a topic that exists",
            2,
            vec![vec![Command::ForgetTopic { topic_id: ORDERS }]],
        ),
        (
            "a name that no topic can have",
            CATALOG,
            vec![vec![create("~cluster", 8)]],
        ),
        (
            "the name of the offsets",
            CATALOG,
            vec![vec![create(own, 8)], vec![delete(own, 8)]],
        ),
        (
            "the id of another topic",
            CATALOG,
            vec![vec![create("news", ORDERS)]],
        ),
        (
            "a deletion with a wrong name",
            CATALOG,
            vec![vec![delete("", ORDERS)]],
        ),
        (
            "a deletion that is not alone",
            CATALOG,
            vec![vec![
                create("news", 8),
                delete("news", 8),
                create("news", 9),
            ]],
        ),
        (
            "a group without a name",
            CATALOG,
            vec![vec![commit("", "")]],
        ),
        (
            "a text that is too long",
            CATALOG,
            vec![vec![commit("g", &"x".repeat(5000))]],
        ),
        (
            "an age that overflows",
            CATALOG,
            vec![vec![commit("g", ""), age(), age(), age()]],
        ),
        (
            "a place for no shard",
            CATALOG,
            vec![vec![Command::Place {
                shard: 9,
                seen: None,
                brokers: [1, 2, 3].into(),
            }]],
        ),
    ];
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        for (name, shard, commands) in cases {
            println!("{name}");
            for commands in commands {
                world.propose(shard, 1, &commands).await;
            }
            world.assert_works().await;
        }
        world.restart(&[1, 2, 3], SimDisk::after_kill).await;
        sleep(3000).await;
        world.assert_works().await;
    });
}

#[test]
fn a_leader_takes_records_for_a_topic_that_was_just_deleted() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let catalog_len = world.node(1).context.metadata.len();
        world
            .node(1)
            .context
            .submit(delete("orders", ORDERS))
            .await
            .unwrap();
        sleep(1000).await;
        // Otherwise the sender would repeat this proposal, and its other records would wait behind
        // it.
        assert!(
            world
                .propose(2, catalog_len, &[append(ORDERS, 0)])
                .await
                .is_some()
        );
        assert!(
            world
                .propose(2, catalog_len, &[Command::ForgetTopic { topic_id: ORDERS }])
                .await
                .is_some()
        );
    });
}

#[test]
fn a_leader_whose_catalog_has_failed_is_replaced() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        assert!(world.node(2).shards.get(1).unwrap().raft.is_leader());
        // Broker 2 never hears of the topic, whose partition 0 belongs to shard 1.
        let catalog = world.node(2).shards.catalog();
        catalog.stop(&error!(Io, "the disk has failed")).await;
        world
            .node(1)
            .context
            .submit(create("news", 3))
            .await
            .unwrap();
        world.append_to_all("news", 1).await;
        let replica = world.node(2).shards.get(1).unwrap();
        until("the leader stops", || replica.ensure_running().is_err()).await;
    });
}

#[test]
fn a_leader_that_cannot_reach_the_catalog_takes_records() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        // Its partition 0 belongs to shard 1.
        world
            .node(1)
            .context
            .submit(create("news", 3))
            .await
            .unwrap();
        assert!(
            world.node(1).shards.catalog().raft.is_leader()
                && world.node(2).shards.get(1).unwrap().raft.is_leader()
        );
        world
            .net
            .0
            .lock()
            .cut
            .extend([("1".into(), "2".into()), ("2".into(), "1".into())]);
        world
            .node(3)
            .context
            .submit(create("more", 8))
            .await
            .unwrap();
        let news = world.servers.lock()[&3].broker.topic("news").unwrap();
        news.open_partition(0)
            .unwrap()
            .append([Record::new("42")])
            .await
            .unwrap();
    });
}

#[test]
fn a_deleted_replica_takes_no_late_records() {
    // The replica is deleted five seconds after its move. With some of these delays, it is waiting
    // for records then.
    for copy_delay in [300, 600, 900] {
        Runtime::with_seed(1).block_on(async {
            let mut world = World::with_orders().await;
            let (source, target) = world.add_broker().await;
            world
                .node(source)
                .controller
                .move_replica(2, source, target)
                .await
                .unwrap();
            let back_at = Types::now() + Duration::from_secs(3);
            world.cut_off(source);
            while Types::now() < back_at {
                world.append_to_all("orders", 500).await;
                sleep(200).await;
            }
            world.net.0.lock().copy_delay = copy_delay;
            world.net.0.lock().cut.clear();
            sleep(6000).await;
            assert!(world.node(source).shards.get(2).is_none());
            let log = world.servers.lock()[&source]
                .broker
                .topic("orders")
                .unwrap()
                .log(0)
                .unwrap();
            assert_eq!(
                (log.bounds.start(), log.bounds.end()),
                (0, 0),
                "with a delay of {copy_delay} ms"
            );
        });
    }
}

#[test]
fn a_deleted_replica_does_not_join_again() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (source, target) = world.add_broker().await;
        // The new replica is deleted before it has heard that it is a member.
        world.net.0.lock().copy_delay = 60_000;
        world
            .node(1)
            .controller
            .move_replica(2, source, target)
            .await
            .unwrap();
        sleep(1000).await;
        let copy = world.node(target).shards.get(2).unwrap();
        world
            .node(1)
            .controller
            .move_replica(2, target, source)
            .await
            .unwrap();
        sleep(10_000).await;
        assert_eq!(Arc::strong_count(&copy), 1, "the copy is still in use");
        assert_eq!(
            copy.journal.first_of_last(0).unwrap_err().kind(),
            ErrorKind::Closed
        );
        let members = world
            .node(source)
            .shards
            .get(2)
            .unwrap()
            .metrics()
            .membership_config;
        assert_eq!(members.membership().get_node(&copy.id), None);
    });
}

#[test]
fn a_deleted_replica_has_no_vote() {
    for pause in [0, 500, 1000, 1500] {
        Runtime::with_seed(1).block_on(async {
            let mut world = World::with_orders().await;
            let (source, target) = world.add_broker().await;
            let copy = world.node(source).shards.get(2).unwrap();
            let members = || world.leader(2).metrics().membership_config;
            world
                .node(source)
                .controller
                .move_replica(2, source, target)
                .await
                .unwrap();
            // Broker 1 leads the catalog, so the source does not hear that the shard moves back.
            world
                .net
                .0
                .lock()
                .cut
                .insert(("1".into(), source.to_string()));
            world.net.0.lock().yes_delay = 900;
            until("the copy asks to leave", || {
                members().membership().get_node(&copy.id).is_none()
            })
            .await;
            sleep(pause).await;
            world
                .node(1)
                .controller
                .move_replica(2, target, source)
                .await
                .unwrap();
            // An old request to join arrives while the permission to leave is on its way.
            world
                .leader(2)
                .note_joining(copy.id, world.node(source).context.options.member.clone());
            sleep(3000).await;
            let has_vote = members().voter_ids().any(|id| id == copy.id);
            assert_eq!(
                has_vote,
                world.node(source).shards.has_replica(2),
                "after a pause of {pause} ms"
            );
            world.net.0.lock().cut.clear();
            let node = world.node(source);
            until("the shard is back", || {
                node.shards
                    .get(2)
                    .is_some_and(|copy| copy.has_vote(&node.context.options.member))
            })
            .await;
        });
    }
}

#[test]
fn only_the_replica_that_asks_to_leave_is_removed() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let leader = world.leader(2);
        let members = || {
            leader
                .metrics()
                .committed_membership_config
                .membership()
                .clone()
        };
        // Nobody waits for this change of votes, so it stays half done.
        let command = leader.raft.change_membership([leader.id], true);
        Types::timeout(Duration::from_micros(1), command)
            .await
            .unwrap_err();
        until("the first half is done", || {
            members().get_joint_config().len() == 2
        })
        .await;
        assert!(leader.remove_learner(42).await.unwrap());
        until("the second half is done", || {
            members().get_joint_config().len() == 1
        })
        .await;
        assert_eq!(members().non_write_voter_ids().count(), 2);
    });
}

#[test]
fn a_deletion_waits_for_a_running_checkpoint() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let machine = world.node(1).shards.get(2).unwrap().machine.clone();
        let (stopping, deletions) = (machine.clone(), Arc::new(Mutex::new(Vec::new())));
        let queued = deletions.clone();
        world.disk(1).on_sync(move || {
            let stopping = stopping.clone();
            let (deletion, _) = crate::support::wait::spawn_until_blocked(move || stopping.stop());
            queued.lock().push((deletion.is_finished(), deletion));
        });
        machine.checkpoint().unwrap();
        world.disk(1).on_sync(|| {});
        for (was_finished, deletion) in deletions.lock().drain(..) {
            assert!(!was_finished, "the files could be deleted during a sync");
            deletion.join().unwrap();
        }
        assert_eq!(machine.checkpoint().unwrap_err().kind(), ErrorKind::Closed);
    });
}

#[test]
fn a_leader_hands_over_before_it_leaves() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (source, target) = world.add_broker().await;
        let copy = world.node(source).shards.get(2).unwrap();
        world
            .leader(2)
            .raft
            .trigger()
            .transfer_leader(copy.id)
            .await
            .unwrap();
        until("the source leads", || copy.raft.is_leader()).await;
        // It would be the turn of broker 4 to lead.
        world.cut_off(4);
        world
            .node(1)
            .controller
            .move_replica(2, source, target)
            .await
            .unwrap();
        until("the source has no vote", || {
            !copy.has_vote(&world.node(source).context.options.member)
        })
        .await;
        sleep(50).await;
        assert!(copy.raft.is_leader());
        assert!(!copy.remove_learner(copy.id).await.unwrap());
        until("the copy is deleted", || {
            world.node(source).shards.get(2).is_none()
        })
        .await;
    });
}

#[test]
fn a_deletion_that_has_failed_is_finished_later() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (source, target) = world.add_broker().await;
        let is_half_done = || {
            world
                .node(source)
                .context
                .directory
                .names()
                .unwrap()
                .contains(&"2-old".to_owned())
        };
        // This file is in the way of the empty replica.
        let orders = world.disk(source).root().open_directory("orders").unwrap();
        orders.create("0~new").unwrap();
        world
            .node(source)
            .controller
            .move_replica(2, source, target)
            .await
            .unwrap();
        until("the deletion fails", is_half_done).await;
        orders.remove("0~new").unwrap();
        until("the deletion is finished", || !is_half_done()).await;
        let log = world.servers.lock()[&source]
            .broker
            .topic("orders")
            .unwrap()
            .log(0)
            .unwrap();
        assert_eq!(log.bounds.end(), 0);
    });
}

#[test]
fn a_broker_opens_without_the_directory_of_a_replica_that_it_was_deleting() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (source, target) = world.add_broker().await;
        let is_half_done = |world: &World| {
            world
                .node(source)
                .context
                .directory
                .names()
                .unwrap()
                .contains(&"2-old".to_owned())
        };
        let orders = world.disk(source).root().open_directory("orders").unwrap();
        orders.create("0~new").unwrap();
        world
            .node(source)
            .controller
            .move_replica(2, source, target)
            .await
            .unwrap();
        until("the deletion fails", || is_half_done(&world)).await;
        // As if a crash had left the old replica, and somebody had removed the new one.
        orders
            .remove("0~new")
            .and_then(|()| orders.rename("0", "0~old"))
            .unwrap();
        world.restart(&[source], SimDisk::after_kill).await;
        assert!(!is_half_done(&world));
    });
}

/// A table that began again with the incomplete replica would lack keys without an error.
#[test]
fn a_handle_reads_all_records_while_its_replica_is_replaced() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let orders = world.broker(1).topic("orders").unwrap();
        let behind = world.broker(2).topic("orders").unwrap();
        sleep(300).await;
        let (old, handle) = (behind.log(0).unwrap(), behind.partition(0).unwrap());
        let mut reader = handle.read(0);
        assert_eq!(reader.next().unwrap().unwrap().len(), 1);
        world.cut_off(2);
        let (log, large) = (orders.partition(0).unwrap(), vec![7; 300_000]);
        for _ in 0..10 {
            log.append([Record::new(&large)]).await.unwrap();
            sleep(300).await;
        }
        let deletion = Command::DeleteRecords {
            topic_id: ORDERS,
            partition: 0,
            before: 3,
        };
        let proposals = world.node(1).context.proposals(2).clone();
        proposals.submit(deletion, Arc::new(Detached)).unwrap();
        sleep(300).await;
        world.net.0.lock().copy_delay = 100;
        world.net.0.lock().cut.clear();
        until("the replica is replaced", || old.health.is_closed()).await;
        assert!(!handle.has_files());
        reader.seek(3);
        let found = reads::read_to(&mut reader, 11).await;
        assert_eq!(found.iter().flatten().count(), 8);
        until("the new one is there", || handle.has_files()).await;
        let bounds = handle.bounds();
        assert_eq!(bounds.start..bounds.end, 3..11);
        assert_eq!(
            handle
                .read(3)
                .flatten()
                .map(|records| records.len())
                .sum::<usize>(),
            8
        );
    });
}

#[test]
fn a_viewer_gets_errors_for_what_is_not_in_its_directory() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        // This broker has no replica of shard 2, which has partition 0.
        let (_, target) = world.add_broker().await;
        let viewer = BrokerOptions::new().maintenance(Maintenance::Manual);
        let viewer = viewer.open_with(world.disk(target).root(), None).unwrap();
        let orders = viewer.topic("orders").unwrap();
        assert_eq!(
            orders.partition(0).unwrap_err().kind(),
            ErrorKind::Unavailable
        );
        assert_eq!(orders.partition(1).unwrap().log_end_offset(), 1);
        assert_eq!(viewer.groups().unwrap_err().kind(), ErrorKind::Unsupported);
    });
}

#[test]
fn the_response_of_a_deleted_replica_changes_nothing() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let result = world.node(1).shards.get(2).unwrap().catch_up.store_records(
            (ORDERS, 0),
            5,
            CopiedRecords::default(),
        );
        // A replica that began at offset 5 could not take this batch.
        world.append_to_all("orders", 10).await;
        world.assert_works().await;
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
    });
}

#[test]
fn a_replica_joins_again_if_it_has_not_heard_of_its_removal() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (source, target) = world.add_broker().await;
        let copy = world.node(source).shards.get(2).unwrap();
        world
            .leader(2)
            .raft
            .trigger()
            .transfer_leader(copy.id)
            .await
            .unwrap();
        sleep(50).await;
        assert!(copy.raft.is_leader());
        world.cut_off(source);
        // The replica never learns the outcome of this change.
        copy.note_joining(
            42,
            BrokerInfo {
                number: target,
                address: target.to_string(),
                level: LEVEL,
            },
        );
        world
            .node(1)
            .controller
            .move_replica(2, source, target)
            .await
            .unwrap();
        sleep(3000).await;
        assert!(world.leader(2).remove_learner(copy.id).await.unwrap());
        world
            .node(1)
            .controller
            .move_replica(2, target, source)
            .await
            .unwrap();
        world.net.0.lock().cut.clear();
        sleep(10_000).await;
        assert!(
            world
                .leader(2)
                .metrics()
                .membership_config
                .voter_ids()
                .any(|id| id == copy.id)
        );
    });
}

#[test]
fn a_removal_ends_if_the_majority_is_lost_meanwhile() {
    // Broker 3 has a vote, and broker 4 has none.
    for number in [3, 4] {
        Runtime::with_seed(1).block_on(async {
            let mut world = World::with_orders().await;
            world.add_broker().await;
            let leader = world.node(1);
            assert!(leader.shards.catalog().raft.is_leader());
            // A broker that runs would have to give up its replicas first.
            world.stop(number).await;
            sleep(5000).await;
            let (catalog, controller) = (leader.shards.catalog(), leader.controller.clone());
            let members = || *catalog.metrics().membership_config.log_id();
            let before = members();
            let removal = Types::spawn(async move { controller.try_remove(number).await });
            let end = Types::now() + Duration::from_secs(1);
            while members() == before {
                assert!(Types::now() < end, "the removal has not begun");
                nap(100).await;
            }
            world.cut_off(1);
            let error = removal.await.unwrap().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
            // At the second try, `NotFound` would mean success.
            let again = leader.controller.remove(number);
            let result = Types::timeout(2 * PROPOSAL_TIMEOUT, again).await;
            let error = result.expect("it ends").unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unavailable);
        });
    }
}

#[test]
fn a_broker_that_the_majority_needs_is_not_removed() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        world.stop(3).await;
        sleep(10_000).await;
        let node = world.node(1);
        let refusal = node.controller.remove(2).await.unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::Unavailable);
        // The cluster still works, and the dead broker can be removed.
        node.context.submit(create("news", 3)).await.unwrap();
        node.controller.remove(3).await.unwrap();
    });
}

#[test]
fn a_replaced_broker_joins_no_shard_again() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        // It has another disk and another address than the broker 3 of the catalog.
        let request = Request::join(
            2,
            42,
            BrokerInfo {
                number: 3,
                address: "old".into(),
                level: LEVEL,
            },
        );
        let before = world.leader(2).metrics().membership_config;
        let _ = world
            .node(1)
            .context
            .rpc
            .call("2", Lane::Control, &request, Duration::from_secs(1))
            .await;
        sleep(1000).await;
        assert_eq!(
            world.leader(2).metrics().membership_config.log_id(),
            before.log_id()
        );
    });
}

#[test]
fn a_broker_deletes_a_topic_that_a_crash_has_taken_from_its_state() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        world.cut_off(3);
        world
            .node(1)
            .context
            .submit(create("news", 3))
            .await
            .unwrap();
        // As if it had applied the entry, and a power cut had taken that from its journal.
        world.servers.lock()[&3]
            .broker
            .apply_creation(
                "news",
                &TopicDefinition::new(3, TopicOptions::new().partitions(PARTITIONS)),
            )
            .unwrap();
        world.restart(&[3], SimDisk::after_kill).await;
        world
            .node(1)
            .context
            .submit(delete("news", 3))
            .await
            .unwrap();
        // These push the deletion out of the journals.
        for _ in 0..200 {
            world
                .node(1)
                .context
                .submit(create("orders", ORDERS))
                .await
                .unwrap_err();
        }
        sleep(2000).await;
        let topics = || world.servers.lock()[&3].broker.topics().unwrap();
        assert_eq!(
            (topics().len(), world.node(3).context.metadata.name(3)),
            (2, None)
        );
        world.net.0.lock().cut.clear();
        sleep(5000).await;
        assert_eq!(topics(), ["orders"]);
    });
}

#[test]
fn all_shards_work_together_over_a_slow_link() {
    for sender in [1, 2] {
        Runtime::with_seed(1).block_on(async {
            let world = World::with_orders().await;
            // Its partition 0 belongs to shard 1.
            world
                .node(1)
                .context
                .submit(create("news", 3))
                .await
                .unwrap();
            world.cut_off(3);
            sleep(3000).await;
            world.net.0.lock().slow.extend(
                [("1", "2"), ("2", "1")].map(|(from, to)| ((from.into(), to.into()), Types::now())),
            );
            let clients = [("news", 0), ("orders", 0), ("orders", 1)].map(|(topic, partition)| {
                let log = world
                    .broker(sender)
                    .topic(topic)
                    .unwrap()
                    .open_partition(partition)
                    .unwrap();
                Types::spawn(async move {
                    for _ in 0..10 {
                        log.append([Record::new(&vec![7; 700_000])]).await?;
                    }
                    Result::<()>::Ok(())
                })
            });
            for client in clients {
                client.await.unwrap().unwrap();
            }
        });
    }
}

#[test]
fn closing_reports_records_that_have_failed_before() {
    // After 5 seconds the record has failed. Before that, it is on its way.
    for (by_producer, replaced_after) in [
        (false, None),
        (true, None),
        (false, Some(0)),
        (true, Some(0)),
        (true, Some(5000)),
    ] {
        Runtime::with_seed(1).block_on(async {
            let world = World::with_orders().await;
            let (broker, record) = (world.broker(2), Record::new("42"));
            let (orders, producer) = (
                broker.topic("orders").unwrap(),
                broker.producer().build().unwrap(),
            );
            world.cut_off(2);
            drop(if by_producer {
                producer.send(&orders, record).unwrap()
            } else {
                orders.partition(0).unwrap().append([record])
            });
            drop(producer);
            if let Some(millis) = replaced_after {
                sleep(millis).await;
                [0, 1, 0]
                    .into_iter()
                    .for_each(|partition| orders.renew_log(partition, 0).unwrap());
            }
            sleep(5000).await;
            assert_eq!(
                broker.close().unwrap_err().kind(),
                ErrorKind::OutcomeUnknown
            );
        });
    }
}

#[test]
fn no_record_overtakes_one_that_was_never_sent() {
    Runtime::with_seed(1).block_on(async {
        let proposals = ProposalQueue::new(1, 1, Arc::default());
        proposals
            .submit(append(ORDERS, 0), Arc::new(Detached))
            .unwrap();
        // The process is paused.
        Types::sleep(PROPOSAL_TIMEOUT).await;
        proposals
            .submit(append(ORDERS, 0), Arc::new(Detached))
            .unwrap();
        proposals.fail_overdue(PROPOSAL_TIMEOUT, Vec::new);
        assert_eq!(proposals.failures(), 2);
    });
}

#[test]
fn no_journal_is_written_after_the_broker_has_left() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        world.node(1).shut_down().await;
        assert_eq!(
            world
                .node(1)
                .shards
                .get(2)
                .unwrap()
                .journal
                .first_of_last(0)
                .unwrap_err()
                .kind(),
            ErrorKind::Closed
        );
    });
}

#[test]
fn a_large_proposal_does_not_wait_for_a_dead_leader() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        assert!(world.node(3).shards.get(2).unwrap().raft.is_leader());
        world.cut_off(3);
        let log = world
            .broker(1)
            .topic("orders")
            .unwrap()
            .partition(0)
            .unwrap();
        for receipt in [(); 3].map(|()| log.append([Record::new(&vec![7; 900_000])])) {
            receipt.await.unwrap();
        }
    });
}

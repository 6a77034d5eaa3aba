//! Each broker tells all others how it is, so that each can describe the whole cluster.
//!
//! The status goes around Raft, because it matters most when there is no leader. Brokers exchange
//! it every five heartbeats, and at once when something other than a figure has changed.

use crate::broker::replication::CATALOG;
use crate::broker::{Leaders, QuorumMember};
use crate::cluster::context::Context;
use crate::cluster::description::{
    BrokerDescription, ClusterDescription, ReplicaDescription, ReplicaState, ShardDescription,
};
use crate::cluster::message::{BrokerStatus, LeaderStatus, MemberStatus, ReplicaStatus, Request};
use crate::cluster::shard::{LAG_MAX, Shard};
use crate::cluster::shards::{Shards, Stop};
use crate::cluster::space::Room;
use crate::cluster::transport::Lane;
use crate::cluster::types::{Types, on_disk};
use crate::{Error, ErrorKind, Result};
use openraft::alias::InstantOf;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// A status that has not changed is sent again after this many heartbeats.
const INTERVAL_HEARTBEATS: u32 = 5;
/// The shortest of this many round trips counts, because a busy processor delays single ones.
const ROUND_TRIP_COUNT: usize = 5;

/// The status of all brokers, as far as this one has heard it.
pub(crate) struct Statuses {
    context: Arc<Context>,
    shards: Arc<Shards>,
    /// Counts the statuses that this process has made.
    sequence: AtomicU64,
    /// See [`BrokerStatus::is_closing`].
    is_closing: AtomicBool,
    /// By node. This broker is not among them.
    heard: Mutex<BTreeMap<u64, Heard>>,
    /// The outline of the status that was last sent to all brokers, and when that was.
    sent: Mutex<Option<(BrokerStatus, InstantOf<Types>)>>,
    /// When the last tick came.
    ticked_at: Mutex<InstantOf<Types>>,
    /// The description of the last tick, for callers that are in a hurry.
    latest: Mutex<Arc<ClusterDescription>>,
}

/// The last status of a broker.
#[derive(Clone)]
struct Heard {
    status: Arc<BrokerStatus>,
    at: InstantOf<Types>,
    round_trips: VecDeque<Duration>,
}

/// Sending and receiving.
impl Statuses {
    pub(crate) fn new(context: Arc<Context>, shards: Arc<Shards>) -> Self {
        Self {
            context,
            shards,
            sequence: AtomicU64::new(0),
            is_closing: AtomicBool::new(false),
            heard: Mutex::default(),
            sent: Mutex::default(),
            ticked_at: Mutex::new(Types::now()),
            latest: Mutex::new(Arc::new(ClusterDescription::empty())),
        }
    }

    pub(crate) async fn publish_always(self: Arc<Self>) {
        loop {
            *self.ticked_at.lock() = Types::now();
            self.publish();
            self.context.tick().await;
        }
    }

    /// Fails if the thread of the cluster has stood still for so long that the other brokers have
    /// given up on this one.
    pub(crate) fn ensure_ticking(&self) -> Result<()> {
        let ticked_at = *self.ticked_at.lock();
        let time = Types::now() - ticked_at;
        if time > self.context.timing().broker_timeout() {
            bail!(
                Unavailable,
                "the thread of the cluster has been stuck for {time:.0?}"
            );
        }
        Ok(())
    }

    /// Measures the disk at each tick. A disk that hangs holds up only this task.
    pub(crate) async fn watch_disk(self: Arc<Self>) {
        let (context, broker) = (&self.context, self.context.options.member.number);
        loop {
            let directory = context.directory.clone();
            let measured = on_disk(move || directory.space()).await;
            if let Ok(Some(space)) = measured {
                let was_full = context.space.room() == Room::Full;
                let is_full = context.space.update(space) == Room::Full;
                let free_bytes = space.free_bytes;
                match (was_full, is_full) {
                    (false, true) => tracing::warn!(broker, free_bytes, "the disk is full"),
                    (true, false) => tracing::info!(broker, free_bytes, "the disk has room again"),
                    _ => {}
                }
                if was_full != is_full {
                    self.publish();
                }
            }
            let result = measured.map(drop);
            // A broker that has nothing to write would not notice otherwise that its files are gone.
            if let Err(error) = &result
                && error.kind() == ErrorKind::NotFound
            {
                self.shards
                    .note_failure(CATALOG, Stop::new(CATALOG, error.clone()));
            }
            context.tasks.report(CATALOG, "measure the disk", result);
            context.tick().await;
        }
    }

    /// Updates the latest description, and sends the status of this broker if that is due.
    pub(crate) fn publish(self: &Arc<Self>) {
        let own = self.own_status();
        let description = self.update(own.clone());
        let (outline, now) = (own.outline(), Types::now());
        let mut sent = self.sent.lock();
        let is_known = |(last, at): &(BrokerStatus, InstantOf<Types>)| {
            *last == outline && now - *at < self.interval()
        };
        if self.context.rpc.cluster().is_none() || sent.as_ref().is_some_and(is_known) {
            return;
        }
        *sent = Some((outline, now));
        drop(sent);
        let mut addresses: BTreeSet<_> = self.shards.addresses().into_iter().collect();
        if description.brokers.iter().any(|broker| !broker.is_alive) {
            // The broker may have moved to an address that only the user has told this one.
            addresses.extend(self.context.options.peers.iter().cloned());
        }
        addresses.remove(&own.member.address);
        // Longer than for other requests, so that a round trip that is too long gets measured.
        let timeout = self.context.timing().liveness_timeout();
        for address in addresses {
            let exchange = self.clone().exchange(address, own.clone(), timeout);
            self.context.spawn(exchange);
        }
    }

    /// Sends the status of this broker to another one, which responds with its own.
    async fn exchange(self: Arc<Self>, address: String, own: BrokerStatus, timeout: Duration) {
        let (request, start) = (Request::status(Box::new(own)), Types::now());
        let rpc = &self.context.rpc;
        // If there is no response, `Rpc` reports that.
        if let Ok(status) = rpc.call(&address, Lane::Control, &request, timeout).await {
            self.note(status, Some(Types::now() - start));
        }
    }

    /// Takes the status of another broker, and returns that of this one.
    pub(crate) fn respond(&self, status: BrokerStatus) -> BrokerStatus {
        self.note(status, None);
        self.own_status()
    }

    fn note(&self, status: BrokerStatus, round_trip: Option<Duration>) {
        if status.node == self.context.id {
            // One of the peers is another name of this broker.
            return;
        }
        let (status, at) = (Arc::new(status), Types::now());
        let mut all = self.heard.lock();
        let heard = all.entry(status.node).or_insert_with(|| Heard {
            status: status.clone(),
            at,
            round_trips: VecDeque::new(),
        });
        heard.round_trips.extend(round_trip);
        if heard.round_trips.len() > ROUND_TRIP_COUNT {
            heard.round_trips.pop_front();
        }
        if status.version < heard.status.version {
            // A later status has overtaken this one.
            return;
        }
        for replica in status.replicas.values() {
            let addresses = &self.context.addresses;
            addresses.note(replica.id, &status.member.address);
        }
        let is_urgent =
            status.is_full != heard.status.is_full || status.has_left() != heard.status.has_left();
        heard.status = status;
        heard.at = at;
        drop(all);
        if is_urgent {
            self.update(self.own_status());
        }
    }

    pub(super) fn own_status(&self) -> BrokerStatus {
        let context = &self.context;
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        let open = self.shards.all().into_iter();
        let open = open.map(|shard| (shard.number, self.replica_status(&shard)));
        let unopened = self.shards.unopened().into_iter().map(|(number, stop)| {
            let status = ReplicaStatus {
                failure: Some(stop.error.to_string()),
                ..ReplicaStatus::default()
            };
            (number, status)
        });
        BrokerStatus {
            node: context.id,
            version: (context.session, sequence),
            member: context.options.member.clone(),
            free_bytes: context.space.free_bytes(),
            is_full: context.space.is_full(),
            offsets_retention: context.offsets_retention,
            is_closing: self.is_closing(),
            certificate: context.options.tls.as_ref().map(|tls| tls.validity()),
            replicas: open.chain(unopened).collect(),
        }
    }

    fn replica_status(&self, shard: &Shard) -> ReplicaStatus {
        let failure = self.shards.failure(shard.number);
        let damaged = self.context.damage.all().into_keys();
        let damaged = damaged
            .filter(|key| self.context.metadata.shard_of(*key) == Some(shard.number))
            .filter_map(|(topic_id, partition)| {
                let topic = self.context.metadata.name(topic_id)?;
                Some(format!("{topic}-{partition}"))
            });
        let leads = failure.is_none() && shard.has_majority();
        ReplicaStatus {
            id: shard.id,
            term: shard.with_metrics(|metrics| metrics.current_term),
            is_ready: shard.is_ready.load(Ordering::Acquire),
            has_vote: shard.members().voter_ids().any(|node| node == shard.id),
            failure: failure.map(|error| error.to_string()),
            damaged: damaged.collect(),
            leader: leads.then(|| shard.leader_status(self.shards.wanted(shard.number))),
        }
    }

    fn interval(&self) -> Duration {
        INTERVAL_HEARTBEATS * self.context.timing().heartbeat
    }

    fn is_alive(&self, heard: &Heard) -> bool {
        let silence_max = self.interval() + self.context.timing().liveness_timeout();
        Types::now() - heard.at < silence_max && !heard.status.has_left()
    }

    /// Lets each later status say that this broker is closing.
    pub(crate) fn begin_closing(&self) {
        self.is_closing.store(true, Ordering::Release);
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Acquire)
    }

    /// The numbers of the other brokers that are closing, or were closed and have not returned.
    pub(crate) fn closing_brokers(&self) -> BTreeSet<u32> {
        let heard = self.heard.lock();
        let closing = heard.values().filter(|heard| heard.status.is_closing);
        closing.map(|heard| heard.status.member.number).collect()
    }
}

/// What follows from the statuses.
impl Statuses {
    /// Describes the cluster by fresh responses. A broker that gives none counts as not alive.
    pub(crate) async fn describe(self: &Arc<Self>) -> ClusterDescription {
        let asked_at = Types::now();
        self.exchange_with_all().await;
        self.build_description(self.own_status(), Some(asked_at))
    }

    /// Exchanges the status with the brokers that are alive, and waits for their responses.
    pub(crate) async fn exchange_with_all(self: &Arc<Self>) {
        let (own, timeout) = (self.own_status(), self.context.request_timeout());
        let heard = self.heard.lock().clone();
        let catalog = self.shards.catalog().metrics();
        let mut exchanges = Vec::new();
        for (node, member) in catalog.membership_config.nodes() {
            if *node != own.node && heard.get(node).is_none_or(|heard| self.is_alive(heard)) {
                let address = self.context.addresses.of(*node, member);
                let exchange = self.clone().exchange(address, own.clone(), timeout);
                exchanges.push(Types::spawn(exchange));
            }
        }
        for exchange in exchanges {
            // An error means that the runtime is shutting down.
            let _ = exchange.await;
        }
    }

    /// Describes the cluster without asking another broker.
    pub(crate) fn describe_now(&self) -> ClusterDescription {
        self.build_description(self.own_status(), None)
    }

    /// The cluster as it was at the last tick. This is cheap.
    pub(crate) fn latest(&self) -> Arc<ClusterDescription> {
        self.latest.lock().clone()
    }

    fn update(&self, own: BrokerStatus) -> Arc<ClusterDescription> {
        let description = Arc::new(self.build_description(own, None));
        *self.latest.lock() = description.clone();
        description
    }

    /// With `asked_at`, only the brokers that were heard since then count as alive.
    fn build_description(
        &self,
        own: BrokerStatus,
        asked_at: Option<InstantOf<Types>>,
    ) -> ClusterDescription {
        let is_alive = |heard: &&Heard| self.is_alive(heard) && Some(heard.at) >= asked_at;
        let (context, now) = (&self.context, Types::now());
        let catalog = self.shards.catalog().members();
        let members = catalog.membership();
        let mut heard = {
            let mut all = self.heard.lock();
            // A new broker is heard before this one finds it in the catalog.
            all.retain(|node, heard| members.get_node(node).is_some() || self.is_alive(heard));
            all.clone()
        };
        let own = Heard {
            status: Arc::new(own),
            at: now,
            round_trips: VecDeque::new(),
        };
        heard.insert(context.id, own);
        let alive: Vec<_> = (members.nodes())
            .filter_map(|(node, _)| heard.get(node))
            .filter(is_alive)
            .map(|heard| &*heard.status)
            .collect();
        let leader = find_leader(CATALOG, &alive).map(|(status, _)| status.node);
        let (mut brokers, placement) = (Vec::new(), context.metadata.placement());
        for (node, member) in members.nodes() {
            let heard = heard.get(node);
            let current = heard.filter(is_alive);
            let address = context.addresses.of(*node, member);
            let certificate = current.and_then(|heard| heard.status.certificate);
            brokers.push(BrokerDescription {
                number: member.number,
                rack: placement.racks.get(&member.number).cloned(),
                level: member.level,
                is_leader: leader == Some(*node),
                has_vote: members.voter_ids().any(|voter| voter == *node),
                is_alive: current.is_some(),
                silent_for: heard.map(|heard| now - heard.at),
                round_trip: current.and_then(|heard| heard.round_trips.iter().min().copied()),
                error: match current {
                    Some(_) => None,
                    None => context.rpc.trouble(&address),
                },
                free_bytes: current.and_then(|heard| heard.status.free_bytes),
                is_full: current.is_some_and(|heard| heard.status.is_full),
                certificate_valid_for: certificate.map(|it| it.time_left()),
                is_certificate_due: certificate.is_some_and(|it| it.is_due()),
                address,
            });
        }
        brokers.sort_by_key(|broker| broker.number);
        let numbers: BTreeSet<_> = brokers.iter().map(|broker| broker.number).collect();
        ClusterDescription {
            id: context.rpc.cluster().map_or(0, |cluster| cluster.0),
            name: context.options.cluster_name.clone(),
            level: placement.level,
            round_trip_max: context.timing().round_trip,
            brokers,
            catalog: describe_shard(CATALOG, &numbers, &alive),
            shards: (placement.brokers.iter())
                .map(|(number, placed)| describe_shard(*number, &(placed & &numbers), &alive))
                .collect(),
        }
    }

    /// Fails with `NoSpace` while a broker that votes in a shard is full.
    ///
    /// A broker that is not alive does not count, so an operator can stop it to let appends go on.
    /// Neither does a replica that has stopped, if the shard works without it.
    pub(crate) fn ensure_room(&self, shard: u32) -> Result<()> {
        let latest = self.latest.lock();
        let has_leader = || {
            latest
                .all_shards()
                .any(|it| it.number == shard && it.leader.is_some())
        };
        let mut full = latest.brokers.iter().filter(|broker| broker.is_full);
        let votes = |broker: &&BrokerDescription| {
            latest.replicas_of(shard).iter().any(|replica| {
                replica.broker == broker.number
                    && replica.has_vote
                    && (replica.state != ReplicaState::Stopped || !has_leader())
            })
        };
        let Some(BrokerDescription { number, .. }) = full.find(votes) else {
            return Ok(());
        };
        let message = format!(
            "broker {number} is full, because it has reached `disk_bytes_max` or the reserve of \
             its disk: delete records or topics, or give it more space"
        );
        Err(Error::new(ErrorKind::NoSpace, message))
    }

    /// The longest `offsets_retention` of the brokers. So it does not matter which one leads, and a
    /// wrong option on one broker deletes nothing.
    pub(crate) fn offsets_retention(&self) -> Duration {
        let heard = self.heard.lock();
        let others = heard.values().map(|heard| heard.status.offsets_retention);
        others.fold(self.context.offsets_retention, Duration::max)
    }

    /// The addresses of the other brokers whose replica of a shard has proved to be the same as the
    /// leader's.
    pub(crate) fn verified_replicas(&self, shard: u32) -> Vec<String> {
        let members = self.shards.catalog().members();
        let is_verified = |replica: &ReplicaStatus| replica.is_ready && replica.failure.is_none();
        let heard = self.heard.lock();
        (members.nodes())
            .filter_map(|(node, _)| heard.get(node))
            .filter(|heard| self.is_alive(heard))
            .filter(|heard| heard.status.replicas.get(&shard).is_some_and(is_verified))
            .map(|heard| heard.status.member.address.clone())
            .collect()
    }

    /// Whether the leader of a shard has said that a replica of this broker votes.
    pub(crate) fn has_vote_in(&self, shard: u32) -> bool {
        self.own_members(shard).values().any(|it| it.has_vote)
    }

    /// Whether the leader of a shard still lists an earlier replica of this broker than `replica`.
    pub(crate) fn has_predecessor(&self, shard: u32, replica: u64) -> bool {
        self.own_members(shard).keys().any(|id| *id != replica)
    }

    /// The ids of this broker's replicas that have no vote, and do not respond to their leader.
    pub(crate) fn silent_learners(&self, shard: u32) -> Vec<u64> {
        let mut members = self.own_members(shard);
        members.retain(|_, it| !it.has_vote && !it.is_alive);
        members.into_keys().collect()
    }

    /// Whether another broker leads the catalog, and does not list this node.
    pub(crate) fn is_unknown_to_leader(&self) -> bool {
        let heard = self.heard.lock();
        let alive = heard.values().filter(|heard| self.is_alive(heard));
        let alive: Vec<_> = alive.map(|heard| &*heard.status).collect();
        let leader = find_leader(CATALOG, &alive);
        leader.is_some_and(|(_, leader)| !leader.members.contains_key(&self.context.id))
    }

    /// The replicas of this broker that the leader of a shard lists, by their ids.
    fn own_members(&self, shard: u32) -> BTreeMap<u64, MemberStatus> {
        let own = self.context.options.member.number;
        let heard = self.heard.lock();
        let alive = heard.values().filter(|heard| self.is_alive(heard));
        let alive: Vec<_> = alive.map(|heard| &*heard.status).collect();
        let Some((_, leader)) = find_leader(shard, &alive) else {
            return BTreeMap::new();
        };
        let members = leader.members.iter().filter(|(_, it)| it.broker == own);
        members.map(|(id, it)| (*id, it.clone())).collect()
    }

    /// Adds which brokers are alive and which replicas are in sync.
    pub(crate) fn complete(&self, leaders: &mut Leaders) {
        let latest = self.latest();
        let is_alive = |number: &u32| {
            let mut brokers = latest.brokers.iter();
            brokers.any(|broker| broker.number == *number && broker.is_alive)
        };
        // Raft may know of a leader a moment before its status arrives.
        let leading = leaders.shards.values().map(|shard| shard.leader);
        let leading: Vec<_> = leading.chain([leaders.controller]).flatten().collect();
        leaders.offline = (leaders.brokers.iter().copied())
            .filter(|number| !is_alive(number) && !leading.contains(number))
            .collect();
        for (number, shard) in &mut leaders.shards {
            let is_in_sync = |broker: &u32| {
                let mut replicas = latest.replicas_of(*number).iter();
                shard.leader == Some(*broker)
                    || replicas.any(|it| it.broker == *broker && it.state == ReplicaState::InSync)
            };
            shard.in_sync = shard.replicas.iter().copied().filter(is_in_sync).collect();
        }
        let committed = latest.catalog.committed_entries;
        let describe = |replica: &ReplicaDescription| {
            let broker = latest.brokers.iter().find(|it| it.number == replica.broker);
            QuorumMember {
                broker: replica.broker,
                has_vote: replica.has_vote,
                log_end: committed.zip(replica.lag).map(|(end, lag)| end - lag),
                silent_for: broker.and_then(|broker| broker.silent_for),
            }
        };
        leaders.quorum = latest.catalog.replicas.iter().map(describe).collect();
        leaders.quorum_committed = committed;
    }
}

/// The broker that leads a shard. If two say so, the one with the earlier term was deposed.
fn find_leader<'a>(
    shard: u32,
    alive: &[&'a BrokerStatus],
) -> Option<(&'a BrokerStatus, &'a LeaderStatus)> {
    let leaders = alive.iter().filter_map(|status| {
        let replica = status.replicas.get(&shard)?;
        Some((replica.term, *status, replica.leader.as_ref()?))
    });
    let (_, status, leader) = leaders.max_by_key(|(term, ..)| *term)?;
    Some((status, leader))
}

/// Describes a shard that is placed on the `wanted` brokers, from the brokers that are `alive`.
fn describe_shard(
    number: u32,
    wanted: &BTreeSet<u32>,
    alive: &[&BrokerStatus],
) -> ShardDescription {
    let (leading, leader) = find_leader(number, alive).unzip();
    let members = leader.iter().flat_map(|leader| leader.members.values());
    let voters: Vec<_> = members.filter(|member| member.has_vote).collect();
    let mut brokers = wanted.clone();
    brokers.extend(voters.iter().map(|voter| voter.broker));
    let describe = |broker: u32| {
        // For a moment, a broker that was replaced counts as alive beside its successor.
        let statuses = alive.iter().filter(|status| status.member.number == broker);
        let status = statuses.max_by_key(|status| {
            let member = leader.zip(status.replicas.get(&number));
            let member = member.and_then(|(leader, replica)| leader.members.get(&replica.id));
            member.is_some_and(|member| member.is_alive)
        });
        describe_replica(broker, status.map(|it| it.replicas.get(&number)), leader)
    };
    let replicas: Vec<_> = brokers.into_iter().map(describe).collect();
    let in_sync = (replicas.iter()).filter(|it| it.has_vote && it.state == ReplicaState::InSync);
    let terms = alive.iter().filter_map(|it| it.replicas.get(&number));
    ShardDescription {
        number,
        leader: leading.map(|status| status.member.number),
        term: terms.map(|replica| replica.term).max().unwrap_or(0),
        committed_entries: leader.map(|leader| leader.committed),
        brokers: wanted.iter().copied().collect(),
        // The leader may not have heard of a new placement yet.
        is_moving: leader.is_none_or(|leader| leader.is_moving || leader.wanted != *wanted),
        tolerated_failures: match leader {
            Some(_) => in_sync.count().saturating_sub(voters.len() / 2 + 1),
            None => 0,
        },
        replicas,
    }
}

/// `status` is `None` if the broker is not alive, and `Some(None)` if it has no replica yet.
fn describe_replica(
    broker: u32,
    status: Option<Option<&ReplicaStatus>>,
    leader: Option<&LeaderStatus>,
) -> ReplicaDescription {
    let replica = status.flatten();
    let member = leader.and_then(|leader| match replica {
        Some(replica) => leader.members.get(&replica.id),
        None => (leader.members.values())
            .filter(|member| member.broker == broker && status.is_none())
            .max_by_key(|member| member.has_vote),
    });
    let lag = leader
        .zip(member)
        .and_then(|(leader, member)| Some(leader.committed.saturating_sub(member.matched?)));
    let follows = member.is_some_and(|it| it.is_alive) && lag.is_some_and(|lag| lag <= LAG_MAX);
    let state = match (status, replica) {
        (None, _) => ReplicaState::Offline,
        (_, Some(replica)) if replica.failure.is_some() => ReplicaState::Stopped,
        (_, Some(replica)) if replica.is_ready && (follows || leader.is_none()) => {
            ReplicaState::InSync
        }
        _ => ReplicaState::Behind,
    };
    ReplicaDescription {
        broker,
        state,
        has_vote: match leader {
            Some(_) => member.is_some_and(|member| member.has_vote),
            None => replica.is_some_and(|replica| replica.has_vote),
        },
        lag,
        error: replica.and_then(|replica| replica.failure.clone()),
        damaged: replica.map_or(Vec::new(), |replica| replica.damaged.clone()),
    }
}

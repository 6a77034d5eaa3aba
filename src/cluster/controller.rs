//! Administration and periodic work: adding and removing brokers, placing replicas, expiring group
//! members and offsets, and enforcing retention. The leader of each shard makes these decisions.

use crate::broker::replication::{CATALOG, Command, Detached};
use crate::cluster::balance::{Balancer, REPLICATION_FACTOR, compare_sharing, shard_count_for};
use crate::cluster::codec::Mirrored;
use crate::cluster::context::{Context, MAINTENANCE_INTERVAL};
use crate::cluster::description::{
    BrokerDescription, ClusterDescription, ReplicaState, ShardDescription,
};
use crate::cluster::message::Request;
use crate::cluster::metadata::Placement;
use crate::cluster::router::Router;
use crate::cluster::shard::{Shard, last_response};
use crate::cluster::shards::Shards;
use crate::cluster::state::State;
use crate::cluster::state::shard::PartitionState;
use crate::cluster::status::Statuses;
use crate::cluster::tombstones::purge_tombstones;
use crate::cluster::transport::Lane;
use crate::cluster::types::{BrokerInfo, GROWTH_LEVEL, Types, on_disk};
use crate::coordinator::{self, SessionTimers, TransactionTimers};
use crate::error::unless;
use crate::storage::shard_map::SHARD_COUNT_MAX;
use crate::{Error, ErrorKind, Result};
use openraft::alias::InstantOf;
use openraft::type_config::TypeConfigExt;
use openraft::{ChangeMembers, RaftMetrics};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The longest time between two updates of the age of idle groups.
const AGE_INTERVAL: Duration = Duration::from_secs(3600);
/// The pause between two attempts to remove a broker.
const REMOVAL_PAUSE: Duration = Duration::from_millis(200);

/// The timers that the leader of the catalog runs for the groups.
struct GroupTimers {
    /// Since when this broker has led with a majority.
    since: InstantOf<Types>,
    sessions: SessionTimers,
    transactions: TransactionTimers,
}

impl GroupTimers {
    fn start() -> Self {
        Self {
            since: Types::now(),
            sessions: SessionTimers::default(),
            transactions: TransactionTimers::default(),
        }
    }
}

/// Administers the cluster, and runs the periodic work of each shard.
pub(crate) struct Controller {
    context: Arc<Context>,
    shards: Arc<Shards>,
    router: Arc<Router>,
    statuses: Arc<Statuses>,
    /// The broker that this leader of the catalog is removing, and when it was last asked to. It
    /// gets no replicas. If the caller gives up, the entry expires and the replicas move back.
    leaving: Mutex<Option<(u32, InstantOf<Types>)>>,
    /// The last placement that was balanced, and the brokers at that time.
    balanced: Mutex<Option<(Weak<Placement>, BTreeSet<u32>)>>,
}

impl Controller {
    pub(crate) fn new(
        context: Arc<Context>,
        shards: Arc<Shards>,
        router: Arc<Router>,
        statuses: Arc<Statuses>,
    ) -> Self {
        Self {
            context,
            shards,
            router,
            statuses,
            leaving: Mutex::default(),
            balanced: Mutex::default(),
        }
    }

    /// Handles the request of a node to join a shard, or forwards it to the leader. Returns
    /// `Some(None)` if it is accepted, the reason if it is refused, and `None` if the node has to
    /// retry.
    pub(crate) async fn handle_join(
        &self,
        shard: &Shard,
        node: u64,
        member: BrokerInfo,
    ) -> Option<Option<String>> {
        let metrics = shard.metrics();
        let leader = metrics.current_leader?;
        let members = metrics.membership_config.membership();
        if leader != shard.id {
            let address = &shard.leader_address()?;
            let request = Request::join(shard.number, node, member);
            return self
                .context
                .rpc
                .call(
                    address,
                    Lane::Control,
                    &request,
                    self.context.request_timeout(),
                )
                .await
                .ok();
        }
        if shard.number == CATALOG {
            if shard
                .machine
                .with_state(move |state| state.catalog.removed.contains(&node))
                .await
            {
                return Some(Some(
                    "this broker was removed from the cluster: begin with an empty directory"
                        .to_owned(),
                ));
            }
            let same = members
                .nodes()
                .find(|(id, other)| **id != node && other.number == member.number);
            if let Some((id, other)) = same
                && (*id == self.context.id || shard.is_alive(&metrics, *id))
            {
                return Some(Some(format!(
                    "broker {} is at {} already, and it is alive",
                    other.number, other.address
                )));
            }
        } else if members.get_node(&node).is_none()
            && !self
                .shards
                .catalog()
                .metrics()
                .membership_config
                .nodes()
                .any(|(_, broker)| *broker == member)
        {
            // The other broker was removed or replaced, or this broker has not seen it join the
            // catalog yet.
            return None;
        }
        shard.note_joining(node, member);
        Some(None)
    }

    /// Moves the replica of a shard from one broker to another.
    pub(crate) async fn move_replica(&self, shard: u32, source: u32, target: u32) -> Result<()> {
        let placement = self.context.metadata.placement();
        let Some(seen) = placement.brokers.get(&shard) else {
            bail!(NotFound, "there is no shard {shard}");
        };
        let invalid = if !seen.contains(&source) {
            format!("broker {source} has no replica of shard {shard}")
        } else if seen.contains(&target) {
            format!("broker {target} has a replica of shard {shard} already")
        } else if !self.shards.brokers().contains(&target) {
            format!("the cluster has no broker {target}")
        } else if compare_sharing(&placement.racks, seen, source, target).is_gt() {
            format!("shard {shard} has a replica in the rack of broker {target} already")
        } else {
            let brokers = seen
                .iter()
                .copied()
                .filter(|broker| *broker != source)
                .chain([target])
                .collect();
            return self
                .context
                .submit(Command::Place {
                    shard,
                    seen: Some(seen.clone()),
                    brokers,
                })
                .await;
        };
        Err(Error::new(ErrorKind::InvalidInput, invalid))
    }

    /// Adds shards until the cluster has `count` of them.
    pub(crate) async fn grow(&self, count: u32) -> Result<()> {
        // The catalog of this broker may be behind.
        self.context
            .submit(coordinator::Command::Barrier.into())
            .await?;
        let present = self.context.metadata.placement().shard_count();
        if !(present..=SHARD_COUNT_MAX).contains(&count) {
            bail!(
                InvalidInput,
                "the cluster has {present} shards, and cannot get {count}: none can be taken \
                 away, and the limit is {SHARD_COUNT_MAX}"
            );
        }
        self.statuses.exchange_with_all().await;
        self.add_shards(count, &self.statuses.describe_now()).await
    }

    /// Adds shards until there are at least `count`, on brokers that are alive.
    async fn add_shards(&self, count: u32, cluster: &ClusterDescription) -> Result<()> {
        let placement = self.context.metadata.placement();
        let (seen, catalog) = (placement.shard_count(), self.shards.catalog().metrics());
        if count <= seen {
            return Ok(());
        }
        // The founder may have records for these shards, and then has to add them itself.
        if !placement.is_founded() {
            bail!(
                Unavailable,
                "the cluster is still being founded: try again when its brokers are open"
            );
        }
        // A new shard has as many voters as the catalog, up to three.
        let voter_count = catalog.membership_config.voter_ids().count();
        let needed = voter_count.min(REPLICATION_FACTOR);
        let is_usable = |broker: &&BrokerDescription| {
            broker.is_alive && (broker.has_vote || needed == REPLICATION_FACTOR)
        };
        let usable = cluster.brokers.iter().filter(is_usable);
        let usable: BTreeSet<_> = usable.map(|broker| broker.number).collect();
        let nodes = catalog.membership_config.nodes();
        let nodes: BTreeMap<_, _> = nodes.map(|(node, it)| (it.number, *node)).collect();
        // A number is there twice while its broker is being replaced.
        let is_settled = nodes.len() == catalog.membership_config.nodes().count()
            && usable.iter().all(|number| nodes.contains_key(number));
        if usable.len() < needed || !is_settled {
            bail!(
                Unavailable,
                "new shards need {needed} brokers that respond, and none that is being replaced"
            );
        }
        let mut present = placement.brokers.clone();
        present.extend((seen + 1..=count).map(|shard| (shard, BTreeSet::new())));
        let balancer = Balancer {
            brokers: &usable,
            racks: &placement.racks,
            weights: &BTreeMap::new(),
        };
        let added = balancer.fill(&present).split_off(&(seen + 1));
        let founders = added
            .values()
            .map(|it| it.iter().map(|it| nodes[it]).collect());
        let founders = founders.collect();
        self.context
            .submit(Command::AddShards { seen, founders })
            .await
    }

    /// Lets the founder add the shards that its peers will need, and those that its topics had in an
    /// earlier cluster. This comes before any broker opens, so that the first topics use them all.
    /// Returns `false` if it has to be repeated.
    pub(crate) async fn add_first_shards(&self) -> bool {
        let (metadata, options) = (&self.context.metadata, &self.context.options);
        let others = options
            .peers
            .iter()
            .filter(|it| **it != options.member.address);
        let count = shard_count_for(others.count() + 1).max(metadata.used_shard_count());
        let placement = metadata.placement();
        let seen = placement.shard_count();
        if count <= seen || placement.level < GROWTH_LEVEL {
            return true;
        }
        let founders = vec![BTreeSet::from([self.context.id]); (count - seen) as usize];
        self.context
            .submit(Command::AddShards { seen, founders })
            .await
            .is_ok()
    }

    /// Removes a broker from the cluster, and returns when no shard needs it any more.
    pub(crate) async fn remove(&self, number: u32) -> Result<()> {
        let was_member = self.shards.brokers().contains(&number);
        let timeout = self.context.proposal_timeout();
        until_removed(was_member, timeout, || self.try_remove(number)).await
    }

    /// Takes the next step to remove a broker. Returns `false` while its replicas are being moved.
    /// After that, and after `Unavailable`, the caller has to call again.
    ///
    /// A broker leaves the catalog last, because it cannot be opened afterwards. If a shard still
    /// needed its vote then, nothing could bring the majority back.
    pub(crate) async fn try_remove(&self, number: u32) -> Result<bool> {
        let metrics = self.shards.catalog().metrics();
        // A broker has two nodes until its replacement is complete.
        let nodes = known_nodes(&metrics).filter(|(_, it)| it.number == number);
        let nodes: BTreeSet<u64> = nodes.map(|(node, _)| *node).collect();
        let mut result = Err(error!(NotFound, "the cluster has no broker {number}"));
        for node in nodes {
            match self.try_remove_node(number, node).await {
                Ok(true) => result = Ok(true),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                unfinished => return unfinished,
            }
        }
        result
    }

    /// Like [`Controller::try_remove`], for one particular node of the broker. A request that
    /// arrives late must not remove the next broker with this number.
    pub(crate) async fn try_remove_node(&self, number: u32, node: u64) -> Result<bool> {
        let again = || error!(Unavailable, "the cluster has no leader at this moment");
        let catalog = self.shards.catalog();
        let metrics = catalog.metrics();
        let leader = metrics.current_leader.ok_or_else(again)?;
        let members = metrics.membership_config.membership();
        if leader != self.context.id {
            let address = &catalog.leader_address().ok_or_else(again)?;
            let request = match self.context.metadata.placement().level {
                GROWTH_LEVEL.. => Request::remove_node(number, node),
                _ => Request::remove(number),
            };
            let Mirrored(response) = self
                .context
                .rpc
                .call(
                    address,
                    Lane::Control,
                    &request,
                    self.context.proposal_timeout() / 3,
                )
                .await?;
            return response;
        }
        if !known_nodes(&metrics).any(|(id, it)| (*id, it.number) == (node, number)) {
            bail!(NotFound, "the cluster has no broker {number}");
        }
        let voters: BTreeSet<_> = members.voter_ids().collect();
        if voters.contains(&node) && voters.len() == 1 {
            bail!(
                InvalidInput,
                "broker {number} is the only one with a vote, and cannot be removed"
            );
        }
        self.statuses.exchange_with_all().await;
        let description = self.statuses.describe_now();
        // A new leader has not heard from all followers yet, so the statuses count as well.
        let is_running = node == self.context.id
            || catalog.is_alive(&metrics, node)
            || (description.brokers.iter()).any(|it| it.number == number && it.is_alive);
        if !is_running {
            self.ensure_shards_work_without(number, &description)
                .await?;
        } else if !self.move_replicas_off(number, &description)? {
            return Ok(false);
        }
        // The change itself needs a majority of the remaining voters. Once it is in the log, so
        // does every later entry, also the one that would replace a dead broker.
        let remaining = &voters - &BTreeSet::from([node]);
        let alive_count = remaining
            .iter()
            .filter(|voter| **voter == self.context.id || catalog.is_alive(&metrics, **voter))
            .count();
        if 2 * alive_count <= remaining.len() {
            bail!(
                Unavailable,
                "without broker {number}, only {alive_count} of the {} brokers with a vote would \
                 respond, which is no majority: start or replace the others first",
                remaining.len()
            );
        }
        let (nodes, is_voter) = (BTreeSet::from([node]), voters.contains(&node));
        let change = if is_voter {
            ChangeMembers::RemoveVoters(nodes)
        } else {
            ChangeMembers::RemoveNodes(nodes)
        };
        let Ok(result) = Types::timeout(
            self.context.proposal_timeout() / 3,
            catalog.raft.change_membership(change, false),
        )
        .await
        else {
            bail!(
                Unavailable,
                "no majority has agreed to remove broker {number}"
            );
        };
        result.map_err(|error| error!(Unavailable, "broker {number} was not removed: {error}"))?;
        self.leaving.lock().take_if(|(broker, _)| *broker == number);
        Ok(true)
    }

    /// Fails if a shard may have to wait for the return of a broker that does not respond.
    async fn ensure_shards_work_without(
        &self,
        number: u32,
        cluster: &ClusterDescription,
    ) -> Result<()> {
        for shard in cluster.shards.iter().filter(|shard| shard.is_moving) {
            // A move to a dead broker never completes, so it must not block that broker's removal.
            // But a shard without a majority has to wait for the broker.
            if !shard.brokers.contains(&number) || !self.has_majority(shard.number).await {
                bail!(
                    Unavailable,
                    "the replicas of shard {} are not complete, and may need this broker",
                    shard.number
                );
            }
        }
        Ok(())
    }

    /// Lets the replicas of a running broker move to the others. Returns whether they all have.
    fn move_replicas_off(&self, number: u32, cluster: &ClusterDescription) -> Result<bool> {
        let refuse = |reason: String| {
            let message = format!("broker {number} is still needed, because {reason}");
            Err(Error::new(ErrorKind::Unavailable, message))
        };
        // Otherwise the votes could move to brokers that are no majority without this one.
        let mut others = cluster.brokers.iter().filter(|it| it.number != number);
        if let Some(dead) = others.find(|broker| !broker.is_alive) {
            let dead = dead.number;
            return refuse(format!(
                "broker {dead} does not respond: start, replace or remove that one first"
            ));
        }
        for shard in cluster.all_shards() {
            if shard.leader.is_none() {
                return refuse(format!("shard {} has no leader", shard.number));
            }
            let mut others = shard.replicas.iter().filter(|it| it.broker != number);
            let faulty =
                others.find(|it| it.state == ReplicaState::Stopped || !it.damaged.is_empty());
            if let Some(faulty) = faulty {
                let (shard, broker) = (shard.number, faulty.broker);
                return refuse(format!(
                    "shard {shard} on broker {broker} has stopped or is damaged"
                ));
            }
        }
        if let Some(other) = self.leaving_broker().filter(|other| *other != number) {
            return refuse(format!("broker {other} is being removed"));
        }
        *self.leaving.lock() = Some((number, Types::now()));
        let needs_broker = |shard: &ShardDescription| {
            shard.is_moving
                || shard.leader == Some(number)
                || shard.replicas.iter().any(|it| it.broker == number)
        };
        Ok(!cluster.shards.iter().any(needs_broker))
    }

    fn leaving_broker(&self) -> Option<u32> {
        let (number, asked_at) = (*self.leaving.lock())?;
        (Types::now() - asked_at < self.context.proposal_timeout()).then_some(number)
    }

    /// Whether a majority of a shard's replicas follows its leader.
    pub(crate) async fn has_majority(&self, number: u32) -> bool {
        // No replica has the id 0. So removing it changes nothing, but it needs a majority.
        if let Some(shard) = self
            .shards
            .get(number)
            .filter(|shard| shard.raft.is_leader())
        {
            return matches!(
                Types::timeout(2 * self.context.request_timeout(), shard.remove_learner(0)).await,
                Ok(Ok(true))
            );
        }
        let Some(leader) = self.router.leader_of(number).await else {
            return false;
        };
        self.context
            .rpc
            .call(
                &leader,
                Lane::Control,
                &Request::leave(number, 0),
                2 * self.context.request_timeout(),
            )
            .await
            .unwrap_or(false)
    }

    /// Runs the periodic work of a replica, until it stops or is deleted.
    pub(crate) async fn maintain(self: Arc<Self>, shard: Arc<Shard>) {
        let mut next_maintenance = Types::now() + MAINTENANCE_INTERVAL;
        let mut timers = GroupTimers::start();
        let mut aged_at = Types::now();
        while self
            .shards
            .get(shard.number)
            .is_some_and(|present| Arc::ptr_eq(&present, &shard))
        {
            self.context.tick().await;
            // Work that fails is retried in the next round.
            if shard.ensure_running().is_err() {
                // `Replicas::watch_failures` reports the failure.
                return;
            }
            let report = |task, result| self.context.tasks.report(shard.number, task, result);
            report("purge the journal", shard.maintain_journal().await);
            if !shard.raft.is_leader() {
                shard.joining.lock().clear();
                timers = GroupTimers::start();
                aged_at = Types::now();
                // A replica can lose its vote and be removed without learning of it, so it asks to
                // join again. Only a removal from the catalog is final.
                if Types::now() >= next_maintenance
                    && (shard.number != CATALOG || !shard.has_vote(&self.context.options.member))
                {
                    next_maintenance = Types::now() + MAINTENANCE_INTERVAL;
                    // If the leader does not respond, `Rpc` reports that.
                    let _ = self.router.join_again(&shard).await;
                }
                continue;
            }
            let own = &self.context.options.member;
            if shard
                .members()
                .membership()
                .get_node(&shard.id)
                .is_some_and(|known| known != own)
            {
                // The address or the level of this broker has changed since its last start.
                shard.note_joining(shard.id, own.clone());
            }
            // If the next leader removes this replica, the change never returns, so it needs a
            // timeout. A later round completes a change that is half done.
            let (wanted, brokers) = (self.shards.wanted(shard.number), self.shards.brokers());
            let changed = Types::timeout(
                MAINTENANCE_INTERVAL,
                shard.maintain_membership(&wanted, &brokers),
            )
            .await;
            let late = |_| {
                Err(error!(
                    Unavailable,
                    "no majority has agreed within {MAINTENANCE_INTERVAL:?}"
                ))
            };
            report("change the members", changed.unwrap_or_else(late));
            if shard.number == CATALOG {
                report(
                    "expire members",
                    self.expire_members(&shard, &mut timers).await,
                );
                report("end transactions", self.end_transactions(&mut timers));
                report("place the shards", self.place_shards().await);
                report("expire offsets", self.age_groups(&mut aged_at));
            } else if Types::now() >= next_maintenance {
                next_maintenance = Types::now() + MAINTENANCE_INTERVAL;
                let (controller, shard_to_trim) = (self.clone(), shard.clone());
                report(
                    "enforce retention",
                    on_disk(move || controller.enforce_retention(&shard_to_trim)).await,
                );
                report(
                    "purge tombstones",
                    purge_tombstones(&self.context, &shard).await,
                );
                report(
                    "find hanging transactions",
                    self.abort_hanging(&shard).await,
                );
                let closing = self.statuses.closing_brokers();
                report("transfer leadership", shard.spread_leaders(&closing).await);
            }
        }
    }

    /// Disconnects the group members on brokers that have not responded for some seconds, and
    /// expels the static members whose session is over.
    async fn expire_members(&self, catalog: &Shard, timers: &mut GroupTimers) -> Result<()> {
        let leader_epoch = Some(catalog.machine.with_state(|state| state.epoch).await);
        // Waiting for the state may have taken long, and the epoch may be that of the next leader.
        if !catalog.raft.is_leader() {
            return Ok(());
        }
        let metrics = catalog.metrics();
        let voters = metrics.membership_config.membership().voter_ids().collect();
        if !catalog.is_majority(&voters, |node| catalog.is_alive(&metrics, node)) {
            // Without a majority, it is this broker that is cut off, and another one may lead. So
            // restart the timers.
            *timers = GroupTimers::start();
        }
        let broker = self.context.broker.upgrade()?;
        let coordinator = broker.groups_here().coordinator().lock();
        let now = Types::now();
        let mut commands = timers.sessions.update(&coordinator, now - timers.since);
        let hosts = coordinator.hosts();
        drop(coordinator);
        for host in hosts.into_iter().filter(|it| it.node != self.context.id) {
            let heard = last_response(&metrics, host.node);
            let heard = heard.map_or(timers.since, |heard| heard.max(timers.since));

            if now - heard > self.context.timing().broker_timeout() {
                commands.push(coordinator::Command::Disconnect(host));
            }
        }
        commands.into_iter().try_for_each(|command| {
            let command = Command::Group {
                command,
                leader_epoch,
            };
            let proposals = self.context.proposals(CATALOG);
            proposals.submit(command, Arc::new(Detached))
        })
    }

    /// Ends the transactions that their producers have not ended in time.
    ///
    /// The commands need no leader epoch: they name a transaction whose time really is over.
    fn end_transactions(&self, timers: &mut GroupTimers) -> Result<()> {
        let broker = self.context.broker.upgrade()?;
        let now = Types::now() - timers.since;
        let overdue = broker.read_transactions(|all| timers.transactions.take_overdue(all, now))?;
        for (id, key) in overdue {
            let (broker, tasks) = (broker.clone(), self.context.tasks.clone());
            self.context.spawn(async move {
                let ended = broker.end_overdue_transaction(&id, key).await;
                tasks.report(CATALOG, "end a transaction", ended);
            });
        }
        Ok(())
    }

    /// Aborts the transactions that are open in a shard, and that the catalog does not know.
    async fn abort_hanging(&self, shard: &Shard) -> Result<()> {
        let find_open = |state: &State| {
            let logs = state.shard.logs.iter();
            let open = logs.map(|(key, log)| (*key, log.producers.describe_open()));
            Vec::from_iter(open.filter(|(_, producers)| !producers.is_empty()))
        };
        let all = shard.machine.with_state(find_open).await;
        let (broker, number) = (self.context.broker.upgrade()?, shard.number);
        for ((topic_id, partition), open) in all {
            let Some(name) = self.context.metadata.name(topic_id) else {
                continue;
            };
            let topic = unless(ErrorKind::NotFound, broker.find_topic(&name))?;
            let Some(topic) = topic.filter(|it| it.id() == topic_id) else {
                continue;
            };
            let log = topic.open_partition(partition)?;
            let (broker, tasks) = (broker.clone(), self.context.tasks.clone());
            self.context.spawn(async move {
                let aborted = broker.abort_hanging(&log, open).await;
                tasks.report(number, "abort a hanging transaction", aborted);
            });
        }
        Ok(())
    }

    /// Adds the elapsed time to the age of groups without members, so that their offsets expire.
    /// This uses the monotonic clock, and not the time of day.
    fn age_groups(&self, aged_at: &mut InstantOf<Types>) -> Result<()> {
        let retention = self.statuses.offsets_retention();
        let (now, millis) = (Types::now(), |duration: Duration| {
            duration.as_millis().try_into().unwrap_or(u64::MAX)
        });
        let (age, step) = (now - *aged_at, AGE_INTERVAL.min(retention / 8));
        if age >= step {
            // If this process was paused, another leader may have counted the same time. So limit
            // the step.
            let age = age.min(2 * step);
            *aged_at = now;
            let command = Command::AgeGroups {
                millis: millis(age),
                // A group may have become idle up to one step later than this clock has noted.
                retention: millis(retention.saturating_add(2 * step)),
            };
            self.context
                .proposals(CATALOG)
                .submit(command, Arc::new(Detached))?;
        }
        Ok(())
    }

    /// Adds the shards that the brokers need, and spreads the replicas evenly over the brokers.
    async fn place_shards(&self) -> Result<()> {
        let (metadata, mut staying) = (&self.context.metadata, self.shards.brokers());
        let placement = metadata.placement();
        if let Some(leaving) = self.leaving_broker()
            && staying.len() > 1
        {
            staying.remove(&leaving);
        }
        let inputs = (Arc::downgrade(&placement), staying);
        let (last, staying) = (&self.balanced, &inputs.1);
        if last
            .lock()
            .as_ref()
            .is_some_and(|it| it.0.ptr_eq(&inputs.0) && it.1 == inputs.1)
        {
            return Ok(());
        }
        let balancer = Balancer {
            brokers: staying,
            racks: &placement.racks,
            weights: &metadata.shard_weights(),
        };
        for (shard, brokers) in balancer.spread(&placement.brokers) {
            let seen = placement.brokers[&shard].clone();
            if seen != brokers {
                self.context
                    .submit(Command::Place {
                        shard,
                        seen: Some(seen),
                        brokers,
                    })
                    .await?;
            }
        }
        if placement.is_founded() && placement.level >= GROWTH_LEVEL {
            let count = shard_count_for(staying.len());
            self.add_shards(count, &self.statuses.latest()).await?;
        }
        *last.lock() = Some(inputs);
        Ok(())
    }

    /// Proposes to delete the records that retention does not keep, and to forget idle producers and
    /// deleted topics.
    fn enforce_retention(&self, shard: &Shard) -> Result<()> {
        let (state, broker, proposals) = (
            shard.machine.state(),
            self.context.broker.upgrade()?,
            self.context.proposals(shard.number),
        );
        if !self.context.metadata.has_applied(state.shard.catalog_len) {
            return Ok(());
        }
        let (mut deleted, mut result) = (BTreeSet::new(), Ok(()));
        for (&(topic_id, partition), PartitionState { start, .. }) in &state.shard.logs {
            let before =
                self.context
                    .metadata
                    .with_partition(&broker, (topic_id, partition), |log| {
                        if let Some(before) = log.idle_producers_before() {
                            let command = Command::ForgetProducers {
                                topic_id,
                                partition,
                                before,
                            };
                            proposals.submit(command, Arc::new(Detached))?;
                        }
                        log.expired_before()
                    });
            match before {
                Ok(None) => drop(deleted.insert(topic_id)),
                Ok(Some(before)) if before > *start => {
                    proposals.submit(
                        Command::DeleteRecords {
                            topic_id,
                            partition,
                            before,
                        },
                        Arc::new(Detached),
                    )?;
                }
                Ok(Some(_)) => {}
                // A damaged partition must not hold up the others.
                Err(error) => result = Err(error),
            }
        }
        deleted.into_iter().try_for_each(|topic_id| {
            proposals.submit(Command::ForgetTopic { topic_id }, Arc::new(Detached))
        })?;
        result
    }
}

/// The members of the catalog, with those whose removal is not committed yet.
fn known_nodes(catalog: &RaftMetrics<Types>) -> impl Iterator<Item = (&u64, &BrokerInfo)> {
    let committed = catalog.committed_membership_config.nodes();
    catalog.membership_config.nodes().chain(committed)
}

/// Repeats [`Controller::try_remove`] for as long as replicas are being moved, and for some time
/// while the removal is not possible, for example during an election. `was_member` says whether the
/// cluster had the broker before the first attempt.
pub(crate) async fn until_removed<F>(
    was_member: bool,
    timeout: Duration,
    try_remove: impl Fn() -> F,
) -> Result<()>
where
    F: Future<Output = Result<bool>>,
{
    let (mut moved_at, mut is_repeated) = (Types::now(), false);
    loop {
        match try_remove().await {
            Ok(true) => return Ok(()),
            Ok(false) => moved_at = Types::now(),
            Err(error)
                if error.kind() == ErrorKind::Unavailable && Types::now() - moved_at < timeout => {}
            // An earlier attempt has succeeded, and its response was lost.
            Err(error) if error.kind() == ErrorKind::NotFound && is_repeated && was_member => {
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        is_repeated = true;
        Types::sleep(REMOVAL_PAUSE).await;
    }
}

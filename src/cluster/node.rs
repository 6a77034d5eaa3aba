//! Starts and stops the cluster part of a broker, and dispatches the requests of other brokers.

use crate::broker::replication::CATALOG;
use crate::broker::{Broker, CATALOG_COPY, CLUSTER_DIRECTORY};
use crate::cluster::bootstrap::{Bootstrap, stored_catalog};
use crate::cluster::catch_up::read_records;
use crate::cluster::codec::{Mirrored, Wire};
use crate::cluster::command::Proposal;
use crate::cluster::context::{Context, NodeOptions};
use crate::cluster::controller::Controller;
use crate::cluster::description::ClusterDescription;
use crate::cluster::disk_limit::enforce_disk_limit;
use crate::cluster::message::{
    BrokerStatus, CopiedRecords, Greeting, Handler, LeaderAndEpoch, RaftRequest, ReadRequest,
    ReadResult,
};
use crate::cluster::raft::hard_state::HardStateFile;
use crate::cluster::reads::Reads;
use crate::cluster::repair::Repairs;
use crate::cluster::replicas::{OLD, Replicas, remove_shard};
use crate::cluster::router::Router;
use crate::cluster::rpc::Incoming;
use crate::cluster::shard::Shard;
use crate::cluster::shards::Shards;
use crate::cluster::state::{Digest, Session, State};
use crate::cluster::status::Statuses;
use crate::cluster::tombstones::compacted_offsets;
use crate::cluster::transport::Lane;
use crate::cluster::types::{BrokerInfo, GROWTH_LEVEL, Types, on_disk};
use crate::coordinator::{Command, Host};
use crate::storage::shard_map::SHARD_COUNT_MAX;
use crate::{Error, ErrorKind, Result};
use openraft::type_config::TypeConfigExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The running part of a broker that belongs to a cluster.
pub(crate) struct Node {
    pub(crate) context: Arc<Context>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) controller: Arc<Controller>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) router: Arc<Router>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) statuses: Arc<Statuses>,
    pub(crate) repairs: Arc<Repairs>,
    bootstrap: Bootstrap,
    /// Whether [`Node::enter`] has succeeded.
    has_entered: AtomicBool,
    /// Whether another broker has confirmed that this one was removed.
    is_removed: AtomicBool,
}

impl Node {
    /// Opens the catalog, and starts to serve the requests of other brokers.
    pub(crate) async fn start(
        broker: &Broker,
        mut options: NodeOptions,
        random: u64,
    ) -> Result<Arc<Self>> {
        let (parent, _) = broker.owned_directory()?;
        let directory = parent.create_directory(CLUSTER_DIRECTORY)?;
        if directory.names()?.iter().any(|name| name == CATALOG_COPY) {
            bail!(
                Conflict,
                "{} is a backup, and cannot take the place of a broker. Replace a broker with an \
                 empty directory. If the whole cluster is lost, detach the backup with `annals \
                 cluster detach` or `Cluster::detach`, and found a new cluster with it",
                parent.path().display()
            );
        }
        parent.sync()?;
        // A killed process may not have synced what it has created or removed.
        directory.sync()?;
        for number in directory
            .names()?
            .iter()
            .filter_map(|name| name.strip_suffix(OLD)?.parse().ok())
        {
            remove_shard(&*directory, broker, number)?;
        }
        let identity = HardStateFile::open(directory.clone())?;
        let known = identity.get();
        let id = if known.node == 0 {
            random.max(1)
        } else {
            known.node
        };
        let session = known.starts + 1;
        let stored = stored_catalog(&*directory)?;
        // A broker that has never voted or followed has taken nothing from the cluster that it was
        // about to join, and may still join another one.
        let cluster = stored.cluster.filter(|_| stored.vote.is_some());
        if let (Some(_), Some(stored)) = (cluster, &stored.cluster_name) {
            let given = options.cluster_name.get_or_insert_with(|| stored.clone());
            if given != stored {
                bail!(
                    Conflict,
                    "{} belongs to the cluster {stored:?}, and not to {given:?}",
                    parent.path().display()
                );
            }
        }
        broker.groups_here().set_host(Host { node: id, session });
        let context = Arc::new(Context::start(broker, options, directory, id, session)?);
        let shards = Arc::new(Shards::new(context.clone()));
        let router = Arc::new(Router::new(context.clone(), shards.clone()));
        let statuses = Arc::new(Statuses::new(context.clone(), shards.clone()));
        let controller = Arc::new(Controller::new(
            context.clone(),
            shards.clone(),
            router.clone(),
            statuses.clone(),
        ));
        let replicas = Replicas::new(
            context.clone(),
            shards.clone(),
            router.clone(),
            controller.clone(),
            statuses.clone(),
        );
        let node = Arc::new(Self {
            bootstrap: Bootstrap::new(context.clone(), shards.clone()),
            reads: Arc::new(Reads::new(
                context.clone(),
                shards.clone(),
                router.clone(),
                statuses.clone(),
            )),
            repairs: Arc::new(Repairs::new(
                context.clone(),
                shards.clone(),
                statuses.clone(),
            )),
            statuses,
            has_entered: AtomicBool::new(false),
            is_removed: AtomicBool::new(false),
            context,
            shards,
            router,
            controller,
            replicas: Arc::new(replicas),
        });
        let open = async {
            if let Some(cluster) = cluster {
                node.context.rpc.set_cluster(cluster);
                node.bootstrap.refuse_wrong_directory(session).await?;
            }
            // Count this start only after the check. Otherwise an old backup would pass it after
            // enough attempts.
            identity.update(|identity| (identity.node, identity.starts) = (id, session))?;
            node.bootstrap.open_catalog(broker.clone()).await?;
            match stored.cluster {
                // The founder may have crashed before its first vote, or the name is new.
                Some(id)
                    if node.shards.catalog().is_member()
                        && (cluster.is_none()
                            || stored.cluster_name != node.context.options.cluster_name) =>
                {
                    node.bootstrap.adopt_cluster(id).await
                }
                _ => Ok(()),
            }
        };
        if let Err(error) = open.await {
            node.shut_down().await;
            return Err(error);
        }
        node.context.spawn(node.clone().serve());
        Ok(node)
    }

    /// Founds, joins or rejoins the cluster. Returns when all replicas that are placed on this
    /// broker have caught up.
    pub(crate) async fn enter(self: &Arc<Self>) -> Result<()> {
        self.context.spawn(self.statuses.clone().watch_disk());
        self.bootstrap.join_catalog().await?;
        self.context.spawn(self.statuses.clone().publish_always());
        self.context.spawn(self.clone().route_to_all_shards());
        self.context.spawn(self.reads.clone().send_all());
        self.context.spawn(self.replicas.clone().watch_failures());
        self.context.spawn(self.repairs.clone().repair_always());
        let catalog = self.shards.catalog();
        self.replicas.spawn_tasks(&catalog);
        // The group members and the Kafka server of the previous process are gone. The address is
        // always withdrawn, because the local catalog may be too far behind to have it.
        let disconnect = Command::Disconnect(Host {
            node: self.context.id,
            session: self.context.session - 1,
        });
        let withdraw = crate::broker::replication::Command::Advertise {
            broker: self.context.options.member.number,
            address: None,
        };
        for command in [disconnect.into(), withdraw] {
            // Without a majority, this may fail for some time.
            while self.context.submit(command.clone()).await.is_err() {
                self.context.pause_before_retry().await;
                self.shards.ensure_running()?;
            }
        }
        while !self.shards.has_replica(CATALOG) {
            self.context.pause_before_retry().await;
            self.shards.ensure_running()?;
        }
        let metadata = &self.context.metadata;
        if metadata.placement().level >= GROWTH_LEVEL {
            self.clone().tell_rack().await;
        } else {
            self.context.spawn(self.clone().tell_rack());
        }
        // From here on, this broker knows all topics that the data shards may have records of.
        while !self.replicas.has_all_shards() {
            for number in metadata.placement().data_shards() {
                self.replicas.open_shard(number).await?;
            }
            self.context.pause_before_retry().await;
            self.shards.ensure_recoverable()?;
            match self.shards.ensure_running() {
                // The caller should hear of this now, and not after `open_timeout`.
                Err(error) if error.kind() == ErrorKind::NoSpace => return Err(error),
                _ => {}
            }
        }
        self.context.spawn(self.replicas.clone().maintain());
        if self.context.broker.upgrade()?.disk_bytes_max() < u64::MAX {
            let (context, shards) = (self.context.clone(), self.shards.clone());
            let task = enforce_disk_limit(context, shards, self.statuses.clone());
            self.context.spawn(task);
        }
        self.context.spawn(self.repairs.clone().scan_always());
        self.bootstrap.finish_founding(&self.statuses).await?;
        self.has_entered.store(true, Ordering::Release);
        self.context.spawn(self.clone().watch_removal());
        self.statuses.publish();
        Ok(())
    }

    async fn watch_removal(self: Arc<Self>) {
        self.bootstrap.wait_for_removal(&self.statuses).await;
        self.is_removed.store(true, Ordering::Release);
        let broker = self.context.options.member.number;
        tracing::warn!(
            broker,
            "the broker was removed from its cluster, and can be stopped"
        );
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Acquire)
    }

    /// Starts the tasks that each shard needs on every broker, also for shards that are added later.
    async fn route_to_all_shards(self: Arc<Self>) {
        let metadata = &self.context.metadata;
        for shard in CATALOG..=SHARD_COUNT_MAX {
            metadata
                .wait_for_placement(|it| shard <= it.shard_count())
                .await;
            self.context.spawn(self.router.clone().send_all(shard));
            self.context.spawn(self.router.clone().watch_leader(shard));
        }
    }

    /// Stores the rack of this broker in the catalog, as soon as all brokers know of racks.
    async fn tell_rack(self: Arc<Self>) {
        let (metadata, options) = (&self.context.metadata, &self.context.options);
        let (broker, rack) = (options.member.number, &options.rack);
        metadata
            .wait_for_placement(|it| it.level >= GROWTH_LEVEL)
            .await;
        while metadata.placement().racks.get(&broker) != rack.as_ref()
            && self.shards.ensure_recoverable().is_ok()
        {
            let rack = rack.clone();
            let command = crate::broker::replication::Command::SetRack { broker, rack };
            if self.context.submit(command).await.is_err() {
                self.context.pause_before_retry().await;
            }
        }
    }

    /// Fails if the broker is stuck, or if a replica has stopped and cannot be recovered. Waiting
    /// for other brokers is no failure.
    pub(crate) fn ensure_alive(&self) -> Result<()> {
        if self.has_entered.load(Ordering::Acquire) {
            // First, because a thread that is stuck may hold any other lock.
            self.statuses.ensure_ticking()?;
        }
        self.shards.ensure_recoverable()
    }

    /// Fails with what this broker is waiting for, or with the error of a replica that has stopped.
    /// This waits neither for the network nor for the disk.
    pub(crate) fn ensure_ready(&self) -> Result<()> {
        self.shards.ensure_running()?;
        let Some(obstacle) = self.obstacle() else {
            return Ok(());
        };
        bail!(Unavailable, "the broker is not ready: {obstacle}");
    }

    /// Sends an event whenever this broker waits for something else, until it has entered.
    pub(crate) async fn report_waiting(self: Arc<Self>) {
        let (broker, mut reported) = (self.context.options.member.number, None);
        loop {
            Types::sleep(self.context.timing().liveness_timeout()).await;
            if self.has_entered.load(Ordering::Acquire) {
                return;
            }
            let reason = self.obstacle();
            if reason != reported {
                tracing::info!(broker, reason, "the broker is waiting");
            }
            reported = reason;
        }
    }

    fn obstacle(&self) -> Option<String> {
        let has_entered = self.has_entered.load(Ordering::Acquire);
        if self.is_removed() || !self.shards.catalog().is_member() {
            return Some(match has_entered {
                true => "it was removed from its cluster".to_owned(),
                false => self.bootstrap.obstacle(),
            });
        }
        if self.statuses.is_closing() {
            return Some("it is closing".to_owned());
        }
        let cluster = self.statuses.describe_now();
        if let Some(shard) = cluster.all_shards().find(|shard| shard.leader.is_none()) {
            let mut causes = cluster.link_problems();
            let number = shard.number;
            causes.insert(
                0,
                format!("shard {number} needs a majority to elect a leader"),
            );
            return Some(causes.join("; "));
        }
        if has_entered {
            // While a replica catches up, the broker serves its partitions from the leader.
            return None;
        }
        let shards: Vec<_> = self.replicas.unready_shards().collect();
        if shards.is_empty() && self.bootstrap.is_founding() {
            let mut causes = cluster.link_problems();
            causes.insert(
                0,
                "the shards of a new cluster need three replicas".to_owned(),
            );
            return Some(causes.join("; "));
        }

        Some(format!(
            "its replicas of the shards {shards:?} are catching up"
        ))
    }

    /// Lets other brokers lead the shards, so that none waits for an election when this one stops.
    pub(crate) async fn hand_over(self: Arc<Self>) {
        self.statuses.begin_closing();
        // The other leaders hear of it first, or they might transfer a shard to this broker.
        let cluster = self.statuses.describe().await;
        let mut absent = self.statuses.closing_brokers();
        let silent = cluster.brokers.iter().filter(|broker| !broker.is_alive);
        absent.extend(silent.map(|broker| broker.number));
        let begin = |shard: Arc<Shard>| {
            let absent = absent.clone();
            Types::spawn(async move { shard.hand_over(&absent).await })
        };
        let transfers: Vec<_> = self.shards.all().into_iter().map(begin).collect();
        let mut has_led = false;
        for transfer in transfers {
            has_led |= transfer.await.unwrap_or(false);
        }
        if has_led {
            // From now on, the others send no clients here.
            self.statuses.exchange_with_all().await;
        }
    }

    /// Stops all work of the node. Nothing is written after this has returned.
    pub(crate) async fn shut_down(&self) {
        self.context.stop();
        let left = error!(Closed, "the broker has left its cluster");
        self.context.close_proposals(&left);
        self.reads.close();
        self.context.rpc.close();
        self.context.metadata.close();
        for shard in self.shards.all() {
            // An error means that Raft has stopped already.
            let _ = shard.raft.shutdown().await;
            on_disk(move || shard.machine.stop()).await;
        }
    }

    async fn serve(self: Arc<Self>) {
        loop {
            let (incoming, request) = self.context.rpc.next_request().await;
            // Each request gets a task, because some take long: a vote has to reach the disk.
            let node = self.clone();
            Types::spawn(request.dispatch(Exchange { node, incoming }));
        }
    }
}

/// A request of another broker, while this node handles it.
struct Exchange {
    node: Arc<Node>,
    incoming: Incoming,
}

impl Handler for Exchange {
    fn respond(&self, lane: Lane, response: impl Wire) {
        let rpc = &self.node.context.rpc;
        rpc.respond(&self.incoming, lane, Some(response));
    }

    async fn raft(&self, number: u32, replica: u64, request: RaftRequest) {
        let shards = &self.node.shards;
        // Ignore senders that have left the cluster. A removed broker may not know it, and would go
        // on leading.
        if let Some(shard) = shards.get(number)
            && shard.id == replica
            && !shard.is_silent.load(Ordering::Acquire)
            && (number == CATALOG || shards.addresses().contains(&self.incoming.from))
        {
            shard.handle(&self.incoming, request).await;
        }
    }

    async fn propose(&self, shard: u32, proposal: Proposal) -> Option<Option<Session>> {
        Some(self.node.shards.get(shard)?.propose(proposal).await)
    }

    async fn greet(&self) -> Option<Greeting> {
        let greeting = self.node.bootstrap.greeting().await;
        // After a failure, this broker cannot add anyone. Without a response, the new broker turns
        // to the other peers.
        self.node.shards.catalog().ensure_running().ok()?;
        Some(greeting)
    }

    async fn leader(&self, shard: u32) -> Option<Option<String>> {
        let shard = self.node.shards.get(shard);
        Some(shard.and_then(|shard| shard.leader_address()))
    }

    async fn leadership(&self, shard: u32) -> Option<LeaderAndEpoch> {
        let is_leader = self.node.shards.get(shard)?.raft.is_leader();
        is_leader.then(|| self.node.router.leadership(shard))
    }

    async fn status(&self, status: Box<BrokerStatus>) -> Option<BrokerStatus> {
        Some(self.node.statuses.respond(*status))
    }

    async fn join(&self, shard: u32, replica: u64, member: BrokerInfo) -> Option<Option<String>> {
        let (controller, shard) = (&self.node.controller, self.node.shards.get(shard)?);
        controller.handle_join(&shard, replica, member).await
    }

    async fn leave(&self, shard: u32, replica: u64) -> Option<bool> {
        let shard = self.node.shards.get(shard)?;
        shard.remove_learner(replica).await.ok()
    }

    async fn move_replica(&self, shard: u32, from: u32, to: u32) -> Option<Mirrored<Result<()>>> {
        let result = self.node.controller.move_replica(shard, from, to).await;
        Some(Mirrored(result))
    }

    async fn remove(&self, broker: u32) -> Option<Mirrored<Result<bool>>> {
        Some(Mirrored(self.node.controller.try_remove(broker).await))
    }

    async fn remove_node(&self, broker: u32, node: u64) -> Option<Mirrored<Result<bool>>> {
        let result = self.node.controller.try_remove_node(broker, node).await;
        Some(Mirrored(result))
    }

    async fn grow(&self, count: u32) -> Option<Mirrored<Result<()>>> {
        Some(Mirrored(self.node.controller.grow(count).await))
    }

    async fn describe(&self) -> Option<ClusterDescription> {
        Some(self.node.statuses.describe().await)
    }

    async fn copy(&self, topic_id: u128, partition: u32, from: u64) -> Option<CopiedRecords> {
        let (context, key) = (&self.node.context, (topic_id, partition));
        let (metadata, broker) = (context.metadata.clone(), context.broker.clone());
        let read =
            move || metadata.with_partition(&broker.upgrade()?, key, |log| read_records(log, from));
        let copied = on_disk(read).await;
        if let Err(error) = &copied
            && error.kind() == ErrorKind::Corrupt
        {
            // The other broker asks again, and gets the records after the repair.
            context.damage.note(key, error);
        }
        let result = copied.as_ref().map(drop).map_err(Error::clone);
        let shard = context.metadata.shard_of(key).unwrap_or(CATALOG);
        (context.tasks).report(shard, "read for another replica", result);
        copied.ok().flatten()
    }

    async fn starts(&self, node: u64) -> Option<u64> {
        let starts = move |state: &State| {
            if state.catalog.removed.contains(&node) {
                return u64::MAX;
            }
            state.sessions.get(&node).map_or(0, |last| last.number)
        };
        Some(self.node.shards.catalog().machine.with_state(starts).await)
    }

    async fn digest(&self, shard: u32) -> Option<Option<Digest>> {
        Some(self.node.shards.get(shard)?.leader_digest().await)
    }

    async fn read(&self, request: ReadRequest) -> Option<ReadResult> {
        Some(Mirrored(self.node.reads.answer(request).await))
    }

    async fn read_replica(&self, request: ReadRequest) -> Option<ReadResult> {
        Some(Mirrored(self.node.reads.answer_from_replica(request).await))
    }

    async fn compacted(&self, shard: u32, partitions: Vec<(u128, u32)>) -> Option<Vec<u64>> {
        if !self.node.shards.has_replica(shard) {
            return None;
        }
        compacted_offsets(&self.node.context, partitions).await.ok()
    }
}

//! The life of a replica on this broker: it is opened, joins its shard, catches up, is compared
//! with the leader, and is deleted when the broker no longer needs it. If it stops because the disk
//! is full or its files are damaged, the broker recovers it.

use crate::broker::Broker;
use crate::broker::replication::{CATALOG, Command, diverged};
use crate::cluster::context::{Context, MAINTENANCE_INTERVAL};
use crate::cluster::controller::Controller;
use crate::cluster::events::watch_shard;
use crate::cluster::message::Request;
use crate::cluster::metadata::InPartition;
use crate::cluster::raft::is_shortage;
use crate::cluster::raft::state_machine::initial_state;
use crate::cluster::replica_log::ReplicaLog;
use crate::cluster::router::Router;
use crate::cluster::shard::Shard;
use crate::cluster::shards::{Shards, Stop};
use crate::cluster::space::Room;
use crate::cluster::state::State;
use crate::cluster::status::Statuses;
use crate::cluster::transport::Lane;
use crate::cluster::types::{LogId, Types, on_disk};
use crate::error::unless;
use crate::storage::log::Log;
use crate::sys::disk::Directory;
use crate::{Activity, Error, ErrorKind, Result};
use openraft::alias::InstantOf;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The suffix of a shard's directory while it is being removed.
pub(crate) const OLD: &str = "-old";
/// Like [`OLD`], for a damaged replica whose partitions stay for the next one.
const DAMAGED: &str = "-damaged";
/// How long a new broker waits for its vote, first in the catalog and then in the data shards. It
/// gets none if the learner that would be promoted with it does not respond. Both waits together
/// are shorter than the default `open_timeout`.
const VOTE_TIMEOUT: Duration = Duration::from_secs(20);
/// Each replica compares its entries with those of the leader after this many heartbeats.
const COMPARE_HEARTBEATS: u32 = 50;
/// The pause between two attempts to resume a replica grows to this many times the first one.
const BACKOFF_MAX: u32 = 8;

/// Opens, verifies and deletes the replicas on this broker.
pub(crate) struct Replicas {
    context: Arc<Context>,
    shards: Arc<Shards>,
    router: Arc<Router>,
    controller: Arc<Controller>,
    statuses: Arc<Statuses>,
    /// The shards of which the directory is known to have no files.
    absent: Mutex<BTreeSet<u32>>,
    /// By shard: the last attempt to recover its replica.
    attempts: Mutex<BTreeMap<u32, Attempt>>,
}

struct Attempt {
    at: InstantOf<Types>,
    /// The least free space of the disk since then.
    free_bytes_min: Option<u64>,
    /// The last entry that the replica had applied.
    applied: Option<LogId>,
    /// The least time until the next attempt.
    pause: Duration,
}

impl Replicas {
    pub(crate) fn new(
        context: Arc<Context>,
        shards: Arc<Shards>,
        router: Arc<Router>,
        controller: Arc<Controller>,
        statuses: Arc<Statuses>,
    ) -> Self {
        Self {
            context,
            shards,
            router,
            controller,
            statuses,
            attempts: Mutex::default(),
            absent: Mutex::default(),
        }
    }

    /// Whether all replicas that are placed on this broker have caught up.
    pub(crate) fn has_all_shards(&self) -> bool {
        self.context.metadata.placement().is_founded() && self.unready_shards().next().is_none()
    }

    /// The shards that are placed on this broker, and whose replica has not caught up yet.
    pub(crate) fn unready_shards(&self) -> impl Iterator<Item = u32> {
        (CATALOG..=self.context.metadata.placement().shard_count())
            .filter(|number| !self.shards.has_replica(*number) && self.is_placed_here(*number))
    }

    /// Whether the placement gives this broker a replica of a shard.
    fn is_placed_here(&self, number: u32) -> bool {
        number == CATALOG
            || self
                .shards
                .wanted(number)
                .contains(&self.context.options.member.number)
    }

    /// Opens a shard if this broker needs it, and recovers it if it has stopped.
    pub(crate) async fn open_shard(self: &Arc<Self>, number: u32) -> Result<()> {
        if !self.recover(CATALOG).await?
            || !self.shards.has_replica(CATALOG)
            || !self.recover(number).await?
        {
            return Ok(());
        }
        let placement = self.context.metadata.placement();
        let is_placed = placement.brokers.contains_key(&number);
        let is_founder = !is_placed && placement.founder == self.context.id;
        if is_founder && !self.controller.add_first_shards().await {
            return Ok(());
        }
        // The members with which this broker has to initialize an added shard.
        let starting = placement.starting.get(&number);
        let starting = starting.filter(|members| members.contains_key(&self.context.id));
        if self.shards.get(number).is_none() {
            let is_needed =
                is_founder || starting.is_some() || is_placed && self.is_placed_here(number);
            if is_needed {
                self.absent.lock().remove(&number);
            } else if self.absent.lock().contains(&number) {
                return Ok(());
            }
            let mut names = self.context.directory.names()?;
            if names.contains(&format!("{number}{DAMAGED}")) {
                // The replacement of a damaged replica was interrupted.
                let directory = self.context.directory.clone();
                on_disk(move || remove_damaged(&*directory, number)).await?;
                names = self.context.directory.names()?;
            }
            if names.contains(&format!("{number}{OLD}")) {
                // An earlier deletion of the replica has failed halfway.
                let (directory, broker) =
                    (self.context.directory.clone(), self.context.broker.clone());
                on_disk(move || remove_shard(&*directory, &broker.upgrade()?, number)).await?;
            }
            // The shard may still need the vote of a replica that is placed elsewhere by now.
            if !is_needed && !names.contains(&number.to_string()) {
                self.absent.lock().insert(number);
                return Ok(());
            }
            let id = match starting {
                Some(_) => self.context.id,
                None => self.context.broker.upgrade()?.fork_random().u64(1..),
            };
            // Only the first broker can have records from before the shard, and it is alone then.
            let is_alone = is_founder || starting.is_some_and(|members| members.len() == 1);
            let (broker, metadata) = (self.context.broker.clone(), self.context.metadata.clone());
            let first = move || {
                if !is_alone {
                    return Ok(State::default());
                }
                let mut state = initial_state(&broker.upgrade()?, number)?;
                if !state.is_empty() {
                    state.shard.catalog_len = metadata.len();
                }
                Ok(state)
            };
            let shard = match Shard::open(&self.context, number, id, first).await {
                Err(error) if error.kind() == ErrorKind::Corrupt => {
                    self.shards.note_failure(number, Stop::new(number, error));
                    return Ok(());
                }
                opened => opened?,
            };
            self.shards.insert(shard.clone());
            self.spawn_tasks(&shard);
        }
        let Some(shard) = self.shards.get(number) else {
            return Ok(());
        };
        // Initializing fails if it was done before. A command that fails is repeated in the next
        // round.
        if placement.starting.contains_key(&number) {
            if let Some(members) = starting.filter(|_| !shard.is_member()) {
                let _ = shard.raft.initialize(members.clone()).await;
            }
            // Afterwards, a first member that has no replica yet would open one with another id.
            // Its vote would be lost, as if its disk had been replaced.
            if shard.has_reached_all_voters() {
                let command = Command::StartShard { shard: number };
                let _ = self.context.submit(command).await;
            }
        } else if is_founder {
            let own = &self.context.options.member;
            let members = BTreeMap::from([(shard.id, own.clone())]);
            let _ = shard.raft.initialize(members).await;
            // Place the shard only once this replica leads. Before that, a power cut could undo its
            // initialization.
            if shard.raft.is_leader() {
                let command = Command::Place {
                    shard: number,
                    seen: None,
                    brokers: BTreeSet::from([own.number]),
                };
                let _ = self.context.submit(command).await;
            }
        }
        Ok(())
    }

    /// Opens the replicas that this broker needs, and deletes those that it has not needed for some
    /// time.
    pub(crate) async fn maintain(self: Arc<Self>) {
        let (mut unneeded_since, mut next_search) = (BTreeMap::new(), Types::now());
        loop {
            self.context.tick().await;
            if Types::now() >= next_search {
                next_search = Types::now() + MAINTENANCE_INTERVAL;
                self.withdraw_lost_replicas().await;
            }
            // Work that fails is retried in the next round.
            let placement = self.context.metadata.placement();
            for number in placement.data_shards() {
                let opened = self.open_shard(number).await;
                self.context
                    .tasks
                    .report(number, "open the replica", opened);
                // While a shard is starting, a deleted replica would be opened again with the same
                // id, and would have forgotten its votes and entries.
                if self.is_placed_here(number) || placement.starting.contains_key(&number) {
                    unneeded_since.remove(&number);
                } else if let Some(shard) = self.shards.get(number)
                    && Types::now() - *unneeded_since.entry(number).or_insert_with(Types::now)
                        > self.context.options.unneeded_max
                    // The leader forgets a discarded replica only while that has a successor.
                    && !self.statuses.has_predecessor(number, shard.id)
                {
                    let deleted = self.delete_replica(&shard).await;
                    self.context
                        .tasks
                        .report(number, "delete the replica", deleted);
                }
            }
        }
    }

    /// Asks the leaders to remove the replicas that were lost with an earlier disk of this broker,
    /// and get no successor because their shards have moved away. A member that never responds
    /// would keep its shard from removing tombstones.
    async fn withdraw_lost_replicas(&self) {
        let absent = self.absent.lock().clone();
        for number in absent {
            for replica in self.statuses.silent_learners(number) {
                let Some(leader) = self.router.leader_of(number).await else {
                    continue;
                };
                let (rpc, request) = (&self.context.rpc, Request::leave(number, replica));
                let timeout = 2 * self.context.request_timeout();
                let response = rpc.call(&leader, Lane::Control, &request, timeout);
                if !response.await.unwrap_or(false) {
                    self.router.forget_leader(number);
                }
            }
        }
    }

    /// Asks the leader to remove a replica from its shard. Returns whether the replica can be
    /// deleted, because it has no vote and will never get one.
    async fn leave(&self, shard: &Shard) -> bool {
        let Some(leader) = self.router.leader_of(shard.number).await else {
            return false;
        };
        let request = Request::leave(shard.number, shard.id);
        // While the leader's consent is in flight, the replica may be added again and get a vote.
        // That cannot happen while it is silent, so only the second consent counts. The first one
        // shows that the shard works without this replica.
        for is_silent in [false, true] {
            shard.is_silent.store(is_silent, Ordering::Release);
            if !self
                .context
                .rpc
                .call(
                    &leader,
                    Lane::Control,
                    &request,
                    2 * self.context.request_timeout(),
                )
                .await
                .unwrap_or(false)
            {
                // That broker may no longer lead.
                self.router.forget_leader(shard.number);
                return false;
            }
        }
        // Readers fetch from the leader from here on.
        self.shards.remove(shard.number)
    }

    /// Deletes the replica of a shard, if the leader agrees.
    async fn delete_replica(&self, shard: &Shard) -> Result<()> {
        let number = shard.number;
        if !self.leave(shard).await {
            shard.is_silent.store(false, Ordering::Release);
            // The replica may have been removed anyway, and gets no entries until it has joined
            // again.
            return if self.is_placed_here(number) {
                self.router.join_again(shard).await
            } else {
                Ok(())
            };
        }
        // An error means that Raft has stopped already.
        let _ = shard.raft.shutdown().await;
        let (directory, broker, machine) = (
            self.context.directory.clone(),
            self.context.broker.clone(),
            shard.machine.clone(),
        );
        let delete = move || {
            // Copied records may still arrive, and a checkpoint may be running.
            machine.stop();
            // Waiting readers turn to the leader now, also if the files cannot be removed.
            for log in open_logs(&broker.upgrade()?, number)? {
                log.abandon();
                log.bounds.wake_all();
            }
            // The files are removed one by one. Rename first, so that what a crash leaves is not
            // taken for a replica.
            directory.rename(&number.to_string(), &format!("{number}{OLD}"))?;
            remove_shard(&*directory, &broker.upgrade()?, number)
        };
        on_disk(delete).await?;
        let broker = self.context.options.member.number;
        tracing::info!(
            broker,
            shard = number,
            "deleted a replica that is not needed here"
        );
        Ok(())
    }

    /// Starts the background tasks of a replica.
    pub(crate) fn spawn_tasks(self: &Arc<Self>, shard: &Arc<Shard>) {
        self.context.spawn(self.clone().follow(shard.clone()));
        self.context
            .spawn(self.controller.clone().maintain(shard.clone()));
        Types::spawn(watch_shard(
            self.context.options.member.number,
            shard.number,
            shard.raft.server_metrics(),
        ));
    }

    /// Joins the shard, waits until the replica has caught up, and then compares it with the leader
    /// periodically.
    async fn follow(self: Arc<Self>, shard: Arc<Shard>) {
        // The replica may be deleted before it has become a member.
        while !shard.is_member() && shard.ensure_running().is_ok() {
            if self.is_placed_here(shard.number)
                && let Some(leader) = self.router.leader_of(shard.number).await
            {
                let request =
                    Request::join(shard.number, shard.id, self.context.options.member.clone());
                if self
                    .context
                    .rpc
                    .call(
                        &leader,
                        Lane::Control,
                        &request,
                        self.context.request_timeout(),
                    )
                    .await
                    .is_err()
                {
                    self.router.forget_leader(shard.number);
                }
            }
            self.context.pause_before_retry().await;
        }
        let mut compared_at = Types::now();
        while shard.ensure_running().is_ok() {
            if !shard.is_ready.load(Ordering::Acquire) {
                self.become_ready(&shard).await;
            } else if Types::now() - compared_at
                >= COMPARE_HEARTBEATS * self.context.timing().heartbeat
            {
                compared_at = Types::now();
                if let Err(error) = self.compare_with_leader(&shard).await {
                    shard.stop(&error).await;
                }
            }
            self.context.tick().await;
        }
    }

    /// Lets readers use a replica once it has caught up, and has proved to be the same as the
    /// leader's. Returns early if the replica stops.
    async fn become_ready(&self, shard: &Shard) {
        let (broker, number) = (self.context.options.member.number, shard.number);
        let report = |result| {
            self.context
                .tasks
                .report(number, "verify the replica", result)
        };
        loop {
            match self.verify_replica(shard).await {
                _ if shard.ensure_running().is_err() => return,
                Ok(true) => break report(Ok(())),
                Ok(false) => self.context.pause_before_retry().await,
                Err(error) if error.kind() == ErrorKind::Diverged => shard.stop(&error).await,
                Err(error) => {
                    report(Err(error));
                    self.context.tick().await;
                }
            }
        }
        let end = Types::now() + VOTE_TIMEOUT;
        while shard.gets_vote(&self.shards.wanted(number)) && Types::now() < end {
            // Until this replica votes, the shard may depend on a single disk.
            self.context.pause_before_retry().await;
        }
        shard.is_ready.store(true, Ordering::Release);
        tracing::info!(broker, shard = number, "a replica has caught up");
    }

    /// Compares the entries and the files of a replica with the cluster. `false`: try again.
    async fn verify_replica(&self, shard: &Shard) -> Result<bool> {
        // The first comparison is cheap to repeat while there is no leader. The second one covers
        // all records that were in the files in between.
        if !self.compare_with_leader(shard).await? {
            return Ok(false);
        }
        let machine = shard.machine.clone();
        let ranges = on_disk(move || machine.log_ranges()).await?;
        if !self.compare_with_leader(shard).await? {
            return Ok(false);
        }
        let machine = shard.machine.clone();
        on_disk(move || machine.ensure_nothing_extra(&ranges)).await?;
        Ok(true)
    }

    /// Waits until a replica has applied all entries that are committed by now, and compares them
    /// with the leader's. Returns `false` if that was not possible, for example in an election.
    ///
    /// # Errors
    /// `Diverged` if they differ.
    async fn compare_with_leader(&self, shard: &Shard) -> Result<bool> {
        let number = shard.number;
        let before = shard.machine.with_state(State::digest).await;
        let digest = if shard.raft.is_leader() {
            shard.leader_digest().await
        } else if let Some(leader) = self.router.leader_of(number).await {
            let request = Request::digest(number);
            let response = self.context.rpc.call(
                &leader,
                Lane::Control,
                &request,
                self.context.request_timeout(),
            );
            response.await.ok().flatten()
        } else {
            None
        };
        let Some(digest) = digest else {
            self.router.forget_leader(number);
            return Ok(false);
        };
        if digest.count < before.count {
            return Err(diverged(format_args!(
                "it has applied {} entries of shard {number}, and the leader only {}",
                before.count, digest.count
            )));
        }
        let wait = shard.raft.wait(None);
        let applied = wait.applied_index_at_least(digest.count.checked_sub(1), "catch up");
        if applied.await.is_err() {
            return Ok(false);
        }
        let machine = shard.machine.clone();
        on_disk(move || machine.compare_digest(digest)).await
    }
}

/// Replicas that have stopped.
impl Replicas {
    /// Fails the commands that have timed out, and keeps users away from stopped replicas.
    pub(crate) async fn watch_failures(self: Arc<Self>) {
        let mut handled_at = BTreeMap::new();
        loop {
            self.context.tick().await;
            if self.context.is_stopped() {
                // The node is shutting down, so its stopped replicas are no failure.
                return;
            }
            if self.shards.lasting_failure(CATALOG).is_some() {
                self.context.metadata.close();
            }
            let had_failures = !handled_at.is_empty();
            for (number, proposals) in (CATALOG..).zip(self.context.proposal_queues()) {
                if let Some(error) = self.shards.failure(number) {
                    let (now, last) = (Types::now(), handled_at.get(&number).copied());
                    if last.is_none() {
                        self.report_stop(number, &error);
                    }
                    // Partitions may be opened later, so they are looked at again now and then.
                    let is_due = last.is_none_or(|at| now - at > MAINTENANCE_INTERVAL);
                    if is_due {
                        handled_at.insert(number, now);
                    }
                    match self.shards.lasting_failure(number) {
                        Some(error) => {
                            proposals.close(error.clone());
                            if is_due {
                                let error = poisoned(&error);
                                self.for_open_logs(number, move |log| ReplicaLog(log).stop(&error));
                            }
                        }
                        None => self.suspend(number, error, is_due),
                    }
                } else {
                    handled_at.remove(&number);
                }
                proposals.fail_overdue(self.context.proposal_timeout(), || {
                    self.statuses.latest().problems()
                });
            }
            if had_failures
                && handled_at.is_empty()
                && let Ok(broker) = self.context.broker.upgrade()
            {
                broker.monitor().succeeded(Activity::Replication);
            }
        }
    }

    /// Takes a replica out of use until it is recovered, so that readers turn to the leader.
    fn suspend(&self, number: u32, error: Error, must_wake_readers: bool) {
        let Some(shard) = self.shards.get(number) else {
            return;
        };
        let was_ready = number != CATALOG && shard.is_ready.swap(false, Ordering::AcqRel);
        if was_ready || must_wake_readers {
            self.for_open_logs(number, |log| log.bounds.wake_all());
        }
        if shard.ensure_running().is_ok() {
            // It stops only because the catalog has, so its last recovery was not in vain.
            self.attempts.lock().remove(&number);
        }
        if shard.metrics().running_state.is_ok() {
            // It may lead, and could not apply the next entry if the catalog has stopped.
            self.context.spawn(async move { shard.stop(&error).await });
        }
    }

    /// Calls `act` in the background with each log of a shard that is open.
    fn for_open_logs(&self, shard: u32, act: impl Fn(Arc<Log>) + Send + 'static) {
        let broker = self.context.broker.clone();
        let work = move || {
            // An error means that the broker is closed.
            let logs = broker.upgrade().and_then(|it| open_logs(&it, shard));
            logs.into_iter().flatten().for_each(act);
        };
        drop(Types::spawn(on_disk(work)));
    }

    /// Tries to recover a replica, if it has stopped and an attempt is due. Returns `false` if it
    /// is still stopped.
    async fn recover(self: &Arc<Self>, number: u32) -> Result<bool> {
        let Some(Stop { error, is_lasting }) = self.shards.stop_of(number) else {
            return Ok(true);
        };
        if is_lasting || !self.begin_attempt(number, &error) {
            return Ok(false);
        }
        let result = match self.shards.get(number) {
            Some(stopped) if is_shortage(&error) => self.resume(&stopped).await,
            _ => self.discard(number, error).await,
        };
        result.map(|()| self.shards.stop_of(number).is_none())
    }

    /// Whether the next attempt to recover from `error` is due.
    fn begin_attempt(&self, number: u32, error: &Error) -> bool {
        let (space, at) = (&self.context.space, Types::now());
        let free_bytes = space.free_bytes();
        let shard = self.shards.get(number);
        let applied = shard.and_then(|shard| shard.with_metrics(|it| it.last_applied));
        let mut pause = self.context.timing().liveness_timeout();
        let mut attempts = self.attempts.lock();
        if let Some(last) = attempts.get_mut(&number) {
            last.free_bytes_min = last.free_bytes_min.min(free_bytes);
            // A replica that votes on a full disk makes appends fail, so it must not return in
            // vain. But a little room may be enough for it to apply a deletion.
            let has_room = space.room() != Room::Full || free_bytes > last.free_bytes_min;
            let is_waiting = error.kind() == ErrorKind::NoSpace && !has_room;
            // A quota refuses writes although the disk reports free space.
            let was_in_vain = is_shortage(error) && applied == last.applied;
            if is_waiting || at - last.at < if was_in_vain { last.pause } else { pause } {
                return false;
            }
            if was_in_vain {
                pause = (2 * last.pause).min(BACKOFF_MAX * pause);
            }
        }
        let attempt = Attempt {
            at,
            free_bytes_min: free_bytes,
            applied,
            pause,
        };
        attempts.insert(number, attempt);
        true
    }

    /// Lets a replica go on that has stopped because the disk was full, or no file could be opened.
    async fn resume(self: &Arc<Self>, stopped: &Shard) -> Result<()> {
        let (broker, number) = (self.context.options.member.number, stopped.number);
        match stopped.resume().await {
            Ok(shard) => {
                self.shards.insert(shard.clone());
                self.spawn_tasks(&shard);
                tracing::info!(broker, shard = number, "a stopped replica goes on");
            }
            Err(error) => self.shards.note_failure(number, Stop::new(number, error)),
        }
        Ok(())
    }

    /// Removes the Raft files of a damaged replica, if the shard works without it. The broker then
    /// opens a new replica, which joins the shard like that of a broker with a new disk.
    ///
    /// The new replica has another id. So to Raft, the old one is lost for good, and its promises
    /// are never broken.
    async fn discard(&self, number: u32, error: Error) -> Result<()> {
        let own = self.context.options.member.number;
        let give_up = |error| {
            let is_lasting = true;
            self.shards.note_failure(number, Stop { error, is_lasting });
            Ok(())
        };
        if self.shards.wanted(number).iter().all(|it| *it == own) {
            return give_up(error);
        }
        if let Some(shard) = self.shards.get(number) {
            shard.stop(&error).await;
            shard.is_ready.store(false, Ordering::Release);
            on_disk(move || shard.machine.stop()).await;
        }
        // This commits an entry. So a majority without this replica has all earlier ones.
        let placement = self.context.metadata.placement();
        if !placement.brokers.contains_key(&number) || !self.controller.has_majority(number).await {
            return Ok(());
        }
        if placement.starting.contains_key(&number) {
            // Otherwise the new replica would get the id of the old one.
            self.context
                .submit(Command::StartShard { shard: number })
                .await?;
        }
        // The damage of a broker counts even if its response is late.
        self.statuses.exchange_with_all().await;
        let cluster = self.statuses.describe_now();
        // Each partition may have the last good copy of a batch, so the new replica takes them
        // over. But tombstones are only certain to have waited for a replica with a vote.
        let keeps_partitions = self.statuses.has_vote_in(number);
        let unusable = error.attachment().map(|InPartition(key)| *key);
        let mut others = cluster.replicas_of(number).iter();
        let has_damage = others.any(|it| it.broker != own && !it.damaged.is_empty());
        if has_damage && (unusable.is_some() || !keeps_partitions) {
            return Ok(());
        }

        let (broker, metadata) = (self.context.broker.upgrade()?, &self.context.metadata);
        let unusable = unusable.and_then(|(id, partition)| Some((metadata.name(id)?, partition)));
        let finder = broker.clone();
        let find = move || {
            let find = |(name, partition): (Arc<str>, u32)| Ok((finder.topic(&name)?, partition));
            unusable.map(find).transpose()
        };
        let found: Result<_> = on_disk(find).await;
        let unusable = match found {
            // The settings of the topic are damaged, and a new replica would need them too.
            Err(error) if error.kind() == ErrorKind::Corrupt => return give_up(error),
            found => found?,
        };
        let directory = self.context.directory.clone();
        // The name tells the next attempt what becomes of the partitions.
        let suffix = if keeps_partitions { DAMAGED } else { OLD };
        let new_name = format!("{number}{suffix}");
        on_disk(move || directory.rename(&number.to_string(), &new_name)).await?;
        self.shards.remove(number);
        tracing::warn!(broker = own, shard = number, %error, "a damaged replica is replaced");
        // After an error or a crash from here on, the broker finds a replica that was being
        // deleted, or a new one that stops at the same partition.
        let directory = self.context.directory.clone();
        let clear = move || {
            if keeps_partitions {
                remove_damaged(&*directory, number)?;
            } else {
                remove_shard(&*directory, &broker, number)?;
            }
            // Even if the shard is placed elsewhere: the leader forgets the old replica only when
            // it has a successor.
            directory.create_directory(&number.to_string())?;
            unusable.map_or(Ok(()), |(topic, partition)| topic.renew_log(partition, 0))
        };
        on_disk(clear).await
    }

    /// Reports a stopped replica as an event, and in the health of the broker.
    fn report_stop(&self, shard: u32, error: &Error) {
        if (self.shards.get(shard).is_some() || self.shards.stop_of(shard).is_some())
            && let Ok(local) = self.context.broker.upgrade()
        {
            let broker = self.context.options.member.number;
            tracing::error!(broker, shard, %error, "a replica has stopped");
            // The shard may have no open partition that could show it.
            local.monitor().failed(Activity::Replication, error);
        }
    }
}

/// The logs of a shard that are open on this broker.
fn open_logs(broker: &Broker, shard: u32) -> Result<Vec<Arc<Log>>> {
    let mut logs = Vec::new();
    for topic in broker.open_topics()? {
        let is_in_shard = |log: &Arc<Log>| topic.shard_of(log.id.partition) == shard;
        logs.extend(topic.open_logs().into_iter().filter(is_in_shard));
    }
    Ok(logs)
}

/// Removes the renamed directory of a deleted replica, and empties its partitions.
pub(crate) fn remove_shard(directory: &dyn Directory, broker: &Broker, number: u32) -> Result<()> {
    // Sync the rename first: a power cut must not bring the replica back without its records.
    directory.sync()?;
    // If the shard has a new replica here by now, the partitions belong to that one.
    let is_gone = !directory.names()?.contains(&number.to_string());
    for name in broker.topics()?.iter().filter(|_| is_gone) {
        // Topics can be deleted meanwhile.
        let Some(topic) = unless(ErrorKind::NotFound, broker.topic(name))? else {
            continue;
        };
        let definition = topic.definition();
        let mut partitions = definition.partitions_in(number);
        let renewed = partitions.try_for_each(|partition| topic.renew_log(partition, 0));
        unless(ErrorKind::NotFound, topic.check())?.map_or(Ok(()), |()| renewed)?;
    }
    // Remove the directory last, because it marks the deletion as unfinished.
    directory.remove_directory(&format!("{number}{OLD}"))
}

/// Puts an empty directory in the place of a damaged replica that was renamed. The partitions stay.
fn remove_damaged(directory: &dyn Directory, number: u32) -> Result<()> {
    // Sync the rename first: a power cut must not bring the replica back without some of its files.
    directory.sync()?;
    directory.create_directory(&number.to_string())?;
    directory.sync()?;
    directory.remove_directory(&format!("{number}{DAMAGED}"))
}

/// The error that the users of a failed replica get.
pub(crate) fn poisoned(error: &Error) -> Error {
    if error.kind() == ErrorKind::Diverged {
        // Opening the broker again would not help.
        return error.clone();
    }
    error!(Poisoned, "the broker has to be opened again: {error}")
}

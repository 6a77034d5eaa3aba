//! Applies committed entries to the [`State`], and then to the topics, partitions and groups of
//! this broker.
//!
//! A checkpoint syncs the partitions and stores the state. After a restart, the entries since the
//! last checkpoint are applied again. The partitions are then ahead of the state, and stay as they
//! are until it has caught up.
//!
//! Raft assumes that no disk goes back in time, but backups get restored. So the state machine
//! trusts nothing that it finds in the partitions: it compares each batch that is there already,
//! and keeps a [`Digest`] of its entries for replicas to compare. A replica that differs stops with
//! `Diverged`.

use crate::broker::partition::Partition;
use crate::broker::replication::{CATALOG, Command, diverged};
use crate::broker::topic::Removal;
use crate::broker::{Broker, TRANSACTIONS_TOPIC, WeakBroker, read_transactions};
use crate::cluster::codec::Wire;
use crate::cluster::command::{Outcome, Proposal};
use crate::cluster::metadata::Metadata;
use crate::cluster::proposals::ProposalQueue;
use crate::cluster::raft::hard_state::CheckpointFile;
use crate::cluster::raft::log_store::Journal;
use crate::cluster::replica_log::ReplicaLog;
use crate::cluster::state::catalog::TopicState;
use crate::cluster::state::shard::PartitionState;
use crate::cluster::state::{Digest, Session, Snapshot, SnapshotMeta, State};
use crate::cluster::types::{
    Blocking, Entry, LogId, Runtime, StoredMembers, TOPIC_STEPS_LEVEL, Types, ensure_level,
    level_of, on_disk, parse_settings,
};
use crate::error::unless;
use crate::record::{FRAME_LEN, place};
use crate::{Error, ErrorKind, Result};
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// The most entries that one blocking task applies.
const APPLY_MAX: usize = 32;
/// The digests of this many entries are kept, because a follower may be ahead of the leader's
/// digest by the time it arrives.
const DIGESTS_MAX: usize = 4096;
/// The log start and the log end of partitions, by the id of their topic and their number.
type LogRanges = BTreeMap<(u128, u32), Range<u64>>;

/// Builds the initial state of a shard from the files of a broker that has worked alone until now.
/// All records that it lists are synced.
pub(crate) fn initial_state(broker: &Broker, shard: u32) -> Result<State> {
    let mut state = State::default();
    if shard == CATALOG {
        let alone = broker.groups_here().coordinator().lock();
        state.catalog.adopt_offsets(&alone);
    }
    if shard == CATALOG
        && let Some(topic) = unless(ErrorKind::NotFound, broker.topic(TRANSACTIONS_TOPIC))?
    {
        // The first leader goes on with the unfinished ones.
        let transactions = read_transactions(&Partition::local(topic.log(0)?))?;
        let mut coordinator = state.catalog.coordinator.lock();
        coordinator.replace_transactions(transactions);
    }
    for name in broker.topics()? {
        let topic = broker.topic(&name)?;
        let (id, definition) = (topic.id(), topic.definition());
        if shard == CATALOG {
            let row = TopicState {
                name: name.into(),
                settings: definition.to_text(),
                partition_count: definition.options.partitions,
            };
            state.catalog.insert_topic(id, row);
            continue;
        }
        for partition in definition.partitions_in(shard) {
            let log = ReplicaLog(topic.log(partition)?);
            // An earlier process may have been killed before it synced its last records.
            log.sync()?;
            let (start, end) = (log.log_start_offset(), log.log_end_offset());
            let last_batch = log.batch_summary(end.saturating_sub(1))?;
            let row = PartitionState {
                start,
                end,
                last_batch,
                producers: log.0.producer_state.producers(),
                purges: log.0.own_purges(),
            };
            state.shard.logs.insert((id, partition), row);
        }
    }
    Ok(state)
}

/// The state machine of a replica. Clones share it.
#[derive(Clone)]
pub(crate) struct StateMachine {
    shard: u32,
    inner: Arc<Mutex<Inner>>,
    /// Counts how often the replica had been resumed when this handle was made.
    generation: u64,
    /// The generation that may write, or `None` after [`StateMachine::stop`]. Held while files are
    /// written, and taken before `inner`.
    writer: Arc<RwLock<Option<u64>>>,
    broker: WeakBroker,
    journal: Journal,
    checkpoint: Arc<CheckpointFile>,
    /// The highest level that this broker supports.
    level: u32,
    proposals: Arc<ProposalQueue>,
    metadata: Arc<Metadata>,
}

struct Inner {
    state: State,
    /// The partitions that may have unsynced records, with the index of their last append.
    unsynced: BTreeMap<(u128, u32), u64>,
    /// The digests after the last applied entries, oldest first.
    digests: VecDeque<Digest>,
    /// What a failure has interrupted. The state may be ahead of the disk then.
    interrupted: Option<Interrupted>,
    /// The outcomes of those commands of an interrupted entry that the state has. The last of them
    /// may not have reached the disk.
    outcomes: Vec<Outcome>,
}

/// The work that [`StateMachine::resume`] has to finish.
enum Interrupted {
    Entry(Entry),
    Snapshot(Box<State>),
}

impl StateMachine {
    /// Opens the state machine at its last checkpoint. `proposals` is this broker's queue for the
    /// same shard, and `level` is the highest one that this broker supports.
    pub(crate) fn open(
        shard: u32,
        broker: WeakBroker,
        journal: Journal,
        checkpoint: Arc<CheckpointFile>,
        proposals: Arc<ProposalQueue>,
        metadata: Arc<Metadata>,
        level: u32,
    ) -> Result<Self> {
        let known = checkpoint.get();
        let state = if known.state.is_empty() {
            State::default()
        } else {
            State::from_bytes(&known.state)?
        };
        ensure_level(state.catalog.level, level)?;
        let inner = Arc::new(Mutex::new(Inner {
            state: state.clone(),
            unsynced: BTreeMap::new(),
            digests: VecDeque::new(),
            interrupted: None,
            outcomes: Vec::new(),
        }));
        let machine = Self {
            shard,
            inner,
            generation: 0,
            writer: Arc::new(RwLock::new(Some(0))),
            broker,
            journal,
            checkpoint,
            level,
            proposals,
            metadata,
        };
        if shard == CATALOG {
            share_coordinator(&mut machine.inner.lock().state, &machine.broker.upgrade()?);
        }
        if known.is_installing {
            // A crash has interrupted the installation of a snapshot.
            machine.install_topics(&state)?;
        }
        if shard == CATALOG {
            machine.metadata.publish(&state)?;
        } else {
            machine.ensure_logs_match(&state)?;
        }
        Ok(machine)
    }

    /// Why this replica has stopped, if applying an entry or a comparison has failed.
    pub(crate) fn failure(&self) -> Option<&Error> {
        self.journal.failure.0.get()
    }

    /// Notes why this replica has to stop. The first reason is kept.
    pub(crate) fn fail(&self, error: &Error) {
        self.journal.failure.0.get_or_init(|| error.clone());
    }

    /// Finishes the work that a full disk has interrupted. Returns a state machine with the same
    /// state, and its journal, for a new instance of Raft. This one refuses all later writes.
    ///
    /// Opening the files again would not do: the state of the catalog would go back to its
    /// checkpoint, while consumers read it.
    pub(crate) fn resume(&self) -> Result<(Self, Journal)> {
        let mut writer = self.writer.write();
        let generation = writer.ok_or_else(|| self.closed())? + 1;
        *writer = Some(generation);
        let journal = self.journal.reopen()?;
        drop(writer);
        let machine = Self {
            generation,
            journal: journal.clone(),
            ..self.clone()
        };
        let interrupted = self.inner.lock().interrupted.take();
        match interrupted {
            Some(Interrupted::Entry(entry)) => machine.apply(&[entry])?,
            Some(Interrupted::Snapshot(state)) => machine.install(*state)?,
            None => {}
        }
        Ok((machine, journal))
    }

    /// Waits for running writes, and refuses later ones. Afterwards the files can be deleted, and a
    /// new replica can take their place.
    pub(crate) fn stop(&self) {
        *self.writer.write() = None;
        self.journal.abandon();
    }

    /// Returns a guard that makes [`StateMachine::stop`] wait. Fails if that was called before.
    pub(crate) fn begin_writing(&self) -> Result<RwLockReadGuard<'_, Option<u64>>> {
        self.unless_stopped(self.writer.read())
    }

    /// Like [`StateMachine::begin_writing`], but also blocks all other writes, so that partitions
    /// can be replaced.
    pub(crate) fn begin_writing_alone(&self) -> Result<RwLockWriteGuard<'_, Option<u64>>> {
        self.unless_stopped(self.writer.write())
    }

    fn unless_stopped<G: std::ops::Deref<Target = Option<u64>>>(&self, writer: G) -> Result<G> {
        if *writer != Some(self.generation) {
            return Err(self.closed());
        }
        Ok(writer)
    }

    fn closed(&self) -> Error {
        let shard = self.shard;
        error!(Closed, "the replica of shard {shard} was closed or deleted")
    }

    /// Calls `act`, which has to be brief, with the state. Its lock is held during disk work, so
    /// only a blocking thread waits for it.
    pub(crate) async fn with_state<T: Send + 'static>(
        &self,
        act: impl FnOnce(&State) -> T + Send + 'static,
    ) -> T {
        if let Some(inner) = Runtime::try_lock(&self.inner) {
            return act(&inner.state);
        }
        let inner = self.inner.clone();
        on_disk(move || act(&inner.lock().state)).await
    }

    /// The start and the end of a partition in the present state. This may wait for the disk.
    pub(crate) fn offsets_of(&self, key: (u128, u32)) -> Range<u64> {
        let inner = self.inner.lock();
        let row = inner.state.shard.logs.get(&key);
        row.map_or(0..0, |row| row.start..row.end)
    }

    /// The purges of tombstones that the present state allows. This may wait for the disk.
    pub(crate) fn purges_of(&self, key: (u128, u32)) -> crate::storage::log::Purges {
        let inner = self.inner.lock();
        let row = inner.state.shard.logs.get(&key);
        row.map(|row| row.purges).unwrap_or_default()
    }

    /// The bytes of the state in the last checkpoint.
    pub(crate) fn checkpoint_len(&self) -> u64 {
        self.checkpoint.with(|last| last.state.len() as u64)
    }

    /// A clone of the present state.
    pub(crate) fn state(&self) -> State {
        self.inner.lock().state.clone()
    }

    /// Waits until this broker knows all topics that the entries refer to.
    async fn wait_for_catalog(&self, entries: &[Entry]) -> Result<()> {
        if self.shard == CATALOG {
            return Ok(());
        }
        let mut len = 0;
        for entry in entries {
            if let EntryPayload::Normal(proposal) = &entry.payload {
                len = len.max(proposal.sender()?.catalog_len);
            }
        }
        self.metadata.wait_for(len).await
    }

    /// Applies committed entries.
    ///
    /// # Errors
    /// Any local failure. The replica has to stop then, because it would differ from the others.
    fn apply(&self, entries: &[Entry]) -> Result<()> {
        let broker = self.broker.upgrade()?;
        let _writing = self.begin_writing()?;
        for entry in entries {
            let mut inner = self.inner.lock();
            let state = &mut inner.state;
            assert!(
                state.applied.is_none_or(|it| it.index < entry.log_id.index),
                "each entry is applied once"
            );
            state.note_leader(entry);
            let mut done = None;
            match &entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(proposal) => {
                    let result =
                        self.apply_proposal(&mut inner, &broker, proposal, entry.log_id.index);
                    done = result.inspect_err(|error| {
                        self.fail(error);
                        inner.interrupted = Some(Interrupted::Entry(entry.clone()));
                    })?;
                }
                EntryPayload::Membership(members) => {
                    state.change_members(self.shard, entry.log_id, members);
                    if self.shard == CATALOG {
                        ensure_level(state.catalog.level, self.level)
                            .inspect_err(|error| self.fail(error))?;

                        self.metadata.publish_placement(state);
                    }
                }
            }
            inner.state.note_applied(entry);
            if inner.digests.len() == DIGESTS_MAX {
                inner.digests.pop_front();
            }
            let digest = inner.state.digest();
            inner.digests.push_back(digest);
            drop(inner);
            if self.shard == CATALOG {
                self.metadata.note_applied(entry.log_id.index);
                // Only now, so that members find the topics that they hear of.
                broker.groups_here().dispatch_events();
            }
            if let Some(session) = done {
                self.proposals.complete(session);
            }
        }
        Ok(())
    }

    /// Applies the commands of a proposal, unless it is a duplicate or comes from a removed broker.
    ///
    /// Returns their outcomes if this broker has submitted them.
    fn apply_proposal(
        &self,
        inner: &mut Inner,
        broker: &Broker,
        proposal: &Proposal,
        index: u64,
    ) -> Result<Option<Session>> {
        let (sender, commands) = proposal.read()?;
        if !inner.state.admit(self.shard, &sender) {
            return Ok(None);
        }
        let mut outcomes = std::mem::take(&mut inner.outcomes);
        let is_deletion = |command: &Command| matches!(command, Command::DeleteTopic { .. });
        if outcomes.is_empty() && commands.iter().any(is_deletion) {
            // After this checkpoint, no replay needs the files of the topic. A deletion is always
            // the only command of its proposal.
            self.checkpoint_locked(inner, broker)?;
        }
        let is_own = sender.node == self.proposals.node();
        assert!(
            outcomes.len() <= commands.len(),
            "the outcomes are from this entry"
        );
        outcomes.reserve(commands.len() - outcomes.len());
        let resumed_at = outcomes.len().saturating_sub(1);
        for (at, command) in commands.iter().enumerate().skip(resumed_at) {
            // The version of annals that has only this level could not even decode the command.
            ensure_level(level_of(command)?, self.level)?;
            if at == outcomes.len() {
                let (outcome, is_new) = inner.state.apply_once(command);
                outcomes.push(outcome);
                if !is_new {
                    continue;
                }
            }
            if let Ok(offsets) = &outcomes[at]
                && let Err(error) =
                    self.apply_to_broker(inner, broker, command, offsets.start, index)
            {
                inner.outcomes = outcomes;
                return Err(error);
            }
        }
        assert_eq!(outcomes.len(), commands.len());
        let session = Session {
            number: sender.session,
            sequence: sender.sequence,
            outcomes,
        };
        inner.state.sessions.insert(sender.node, session.clone());
        Ok(is_own.then_some(session))
    }

    /// Updates the topics and partitions of this broker after the state has accepted a command.
    /// `offset` is the first offset of an append, and `index` is that of the entry.
    fn apply_to_broker(
        &self,
        inner: &mut Inner,
        broker: &Broker,
        command: &Command,
        offset: u64,
        index: u64,
    ) -> Result<()> {
        let (state, metadata) = (&inner.state, &self.metadata);
        match command {
            Command::Append {
                topic_id,
                partition,
                batch,
                ..
            } => {
                let mut framed = [&[0; FRAME_LEN], &batch[..]].concat();
                place(&mut framed, offset, state.epoch);
                self.metadata
                    .with_partition(broker, (*topic_id, *partition), |log| {
                        log.append(&mut framed, None)
                    })?;
                inner.unsynced.insert((*topic_id, *partition), index);
                return Ok(());
            }
            Command::DeleteRecords {
                topic_id,
                partition,
                before,
            } => {
                return self
                    .metadata
                    .with_partition(broker, (*topic_id, *partition), |log| {
                        log.delete_records(*before)
                    })
                    .map(drop);
            }
            Command::ForgetProducers {
                topic_id,
                partition,
                before,
            } => {
                metadata.with_partition(broker, (*topic_id, *partition), |log| {
                    log.0.producer_state.forget_before(*before);
                    Ok(())
                })?;
                return Ok(());
            }
            Command::PurgeTombstones {
                topic_id,
                partition,
                ..
            } => {
                let key = (*topic_id, *partition);
                let purges = state.shard.logs.get(&key).map(|row| row.purges);
                metadata.with_partition(broker, key, |log| {
                    log.0.allow_purges(purges.unwrap_or_default());
                    Ok(())
                })?;
            }
            Command::CreateTopic { name, settings } => {
                let topic = parse_settings(settings)?;
                metadata.note_change(index);
                metadata.note_creation(topic.id);
                broker.apply_creation(name, &topic)?;
                metadata.set(name, topic);
            }
            Command::AlterTopic { name, settings, .. } => {
                let topic = parse_settings(settings)?;
                metadata.note_change(index);
                broker.apply_alteration(name, &topic)?;
                metadata.set(name, topic);
            }
            Command::DeleteTopic { name, topic_id } => {
                // A later `ForgetTopic` then waits for this entry, so no broker forgets partitions
                // that it has not deleted yet.
                metadata.note_change(index);
                metadata.remove(*topic_id);
                let removal = match state.catalog.level {
                    TOPIC_STEPS_LEVEL.. => Removal::InSteps,
                    _ => Removal::AtOnce,
                };
                broker.apply_deletion(name, *topic_id, removal)?;
            }
            Command::PreparePartitions {
                name,
                topic_id,
                numbers,
            } => broker.prepare_partitions(name, *topic_id, numbers.clone()),
            Command::RemovePartitions { topic_id } => broker.remove_partitions(*topic_id),
            Command::Place { .. }
            | Command::AddShards { .. }
            | Command::StartShard { .. }
            | Command::SetRack { .. }
            | Command::Advertise { .. } => metadata.publish_placement(state),
            Command::Barrier
            | Command::ForgetTopic { .. }
            | Command::Group { .. }
            | Command::AgeGroups { .. } => {}
        }
        Ok(())
    }

    /// Syncs the partitions, and then stores the state that they have reached.
    pub(crate) fn checkpoint(&self) -> Result<State> {
        let broker = self.broker.upgrade()?;
        let _writing = self.begin_writing()?;
        let (state, unsynced) = {
            let inner = self.inner.lock();
            if self.failure().is_some() {
                bail!(
                    Poisoned,
                    "an entry could not be applied: open the broker again"
                );
            }
            assert!(
                inner.interrupted.is_none(),
                "the state is ahead of the disk"
            );
            (inner.state.clone(), inner.unsynced.clone())
        };
        // Entries go on being applied meanwhile.
        self.save(&state, &unsynced, &broker)?;
        self.inner
            .lock()
            .unsynced
            .retain(|key, index| unsynced.get(key) != Some(index));
        Ok(state)
    }

    fn checkpoint_locked(&self, inner: &mut Inner, broker: &Broker) -> Result<()> {
        self.save(&inner.state, &inner.unsynced, broker)?;
        inner.unsynced.clear();
        Ok(())
    }

    fn save(
        &self,
        state: &State,
        unsynced: &BTreeMap<(u128, u32), u64>,
        broker: &Broker,
    ) -> Result<()> {
        for key in unsynced.keys() {
            self.metadata
                .with_partition(broker, *key, ReplicaLog::sync)?;
        }
        // Otherwise a power cut could leave a journal that ends before the checkpoint.
        self.journal.sync()?;
        let bytes = Arc::new(state.to_bytes().into());
        self.checkpoint.update(|checkpoint| {
            // A later checkpoint may have finished first.
            if checkpoint.applied <= state.applied {
                checkpoint.applied = state.applied;
                checkpoint.state = bytes;
            }
        })
    }

    /// Installs a snapshot of the leader. All records that it lists have been copied already.
    fn install(&self, state: State) -> Result<()> {
        let broker = self.broker.upgrade()?;
        let _writing = self.begin_writing()?;
        let mut inner = self.inner.lock();
        if let Err(error) = self.install_locked(&mut inner, &broker, state.clone()) {
            self.fail(&error);
            inner.interrupted = Some(Interrupted::Snapshot(Box::new(state)));
            return Err(error);
        }
        let session = state.sessions.get(&self.proposals.node()).cloned();
        drop(inner);
        if self.shard == CATALOG {
            broker.groups_here().notify_all();
        }
        if let Some(session) = session {
            self.proposals.complete(session);
        }
        Ok(())
    }

    /// After an error, this can be repeated.
    fn install_locked(&self, inner: &mut Inner, broker: &Broker, state: State) -> Result<()> {
        ensure_level(state.catalog.level, self.level)?;
        self.ensure_logs_match(&state)?;
        for (key, PartitionState { start, .. }) in &state.shard.logs {
            self.metadata.with_partition(broker, *key, |log| {
                if log.log_start_offset() < *start {
                    // These records were deleted while this broker was away.
                    log.delete_records(*start)?;
                }
                Ok(())
            })?;
            inner
                .unsynced
                .insert(*key, state.applied.map_or(0, |entry| entry.index));
        }
        if self.shard == CATALOG {
            prepare_groups(&mut inner.state, &state);
        }
        inner.state = state;
        if self.shard == CATALOG {
            // From here on, a restart continues with the snapshot, and needs no topic of the old
            // state.
            self.journal.sync()?;
            self.checkpoint.update(|checkpoint| {
                checkpoint.applied = inner.state.applied;
                checkpoint.state = Arc::new(inner.state.to_bytes().into());
                checkpoint.is_installing = true;
            })?;
            self.metadata
                .note_change(inner.state.applied.map_or(0, |entry| entry.index));
            self.install_topics(&inner.state)?;
            // Publish the groups after the topics. Otherwise a member could open a deleted topic
            // that has the same name as its new one.
            share_coordinator(&mut inner.state, broker);
            self.metadata.publish(&inner.state)?;
        } else {
            self.checkpoint_locked(inner, broker)?;
        }
        Ok(())
    }

    /// Finishes the installation of a snapshot of the catalog.
    fn install_topics(&self, state: &State) -> Result<()> {
        match_topics(&self.broker.upgrade()?, state, &self.metadata)?;
        self.checkpoint
            .update(|checkpoint| checkpoint.is_installing = false)
    }
}

/// Compares this replica with the cluster. All of these fail with `Diverged` if they differ.
impl StateMachine {
    /// Compares the applied entries with those of the leader. Returns `false` if this replica does
    /// not know its digest for that many entries.
    pub(crate) fn compare_digest(&self, leader: Digest) -> Result<bool> {
        let inner = self.inner.lock();
        let mut known = inner.digests.iter().copied().chain([inner.state.digest()]);
        match known.find(|own| own.count == leader.count) {
            Some(own) if own != leader => Err(diverged(format_args!(
                "the first {} entries of shard {} are not those of its leader",
                own.count, self.shard
            ))),
            own => Ok(own.is_some()),
        }
    }

    /// Checks that each partition of `state` has the last batch that the state names, and tells it
    /// which tombstones it may remove.
    fn ensure_logs_match(&self, state: &State) -> Result<()> {
        let broker = self.broker.upgrade()?;
        for (key, row) in &state.shard.logs {
            let result = self.metadata.with_partition(&broker, *key, |log| {
                if log.log_end_offset() < row.end {
                    return Err(other_end(log, row.end));
                }
                log.0.allow_purges(row.purges);
                let mut last_batch = row.last_batch.iter();
                last_batch.try_for_each(|batch| log.ensure_same_batch(batch))
            });
            unless_unreadable(result)?;
        }
        Ok(())
    }

    /// The offsets of each partition of this shard, as the files on this broker have them.
    pub(crate) fn log_ranges(&self) -> Result<LogRanges> {
        let broker = self.broker.upgrade()?;
        let mut ranges = LogRanges::new();
        for key in self.metadata.partitions_of(self.shard) {
            let range = self.metadata.with_partition(&broker, key, |log| {
                Ok(log.log_start_offset()..log.log_end_offset())
            });
            if let Some(range) = unless_unreadable(range)?.flatten() {
                ranges.insert(key, range);
            }
        }
        Ok(ranges)
    }

    /// Checks that this broker has made no change that the cluster does not know: no other records,
    /// topics, proposals or deletions.
    ///
    /// Until a replica has caught up, its files may rightly be ahead of its state. So the caller
    /// takes `ranges` first, and then waits until all entries committed by then are applied.
    pub(crate) fn ensure_nothing_extra(&self, ranges: &LogRanges) -> Result<()> {
        let broker = self.broker.upgrade()?;
        let inner = self.inner.lock();
        let state = &inner.state;
        let last = state.sessions.get(&self.proposals.node());
        if last.is_some_and(|last| !self.proposals.may_have_sent(last)) {
            return Err(diverged(
                "the cluster knows of a later start of this broker than its directory does",
            ));
        }
        for (key, found) in ranges {
            let expected = state
                .shard
                .logs
                .get(key)
                .map_or(0..0, |row| row.start..row.end);
            // A difference is no error if the topic was deleted meanwhile.
            self.metadata.with_partition(&broker, *key, |log| {
                if found.end > expected.end {
                    return Err(other_end(log, expected.end));
                }
                if found.start > expected.start {
                    return Err(diverged(format_args!(
                        "{} starts at offset {}, and in the cluster at {}",
                        log.id(),
                        found.start,
                        expected.start
                    )));
                }
                Ok(())
            })?;
        }
        if self.shard != CATALOG {
            return Ok(());
        }
        for TopicState { name, .. } in state.catalog.topics.values() {
            let topic = broker.topic(name);
            if topic.is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                return Err(diverged(format_args!("it lacks the topic {name}")));
            }
        }
        for name in broker.topics()? {
            let Some(topic) = unless_unreadable(broker.topic(&name))? else {
                continue;
            };
            let row = state.catalog.topics.get(&topic.id());
            let Some(row) = row.filter(|row| *row.name == *name) else {
                return Err(diverged(format_args!(
                    "its topic {name} is not one of the cluster"
                )));
            };
            if parse_settings(&row.settings)? != topic.definition() {
                return Err(diverged(format_args!("its topic {name} has other options")));
            }
        }
        Ok(())
    }
}

/// Creates, alters and deletes local topics until they match a snapshot of the catalog.
pub(crate) fn match_topics(broker: &Broker, state: &State, metadata: &Metadata) -> Result<()> {
    for name in broker.topics()? {
        let id = broker.topic(&name)?.id();
        if !state.catalog.topics.contains_key(&id) {
            metadata.remove(id);
            broker.apply_deletion(&name, id, Removal::AtOnce)?;
        }
    }
    for (id, row) in &state.catalog.topics {
        let topic = parse_settings(&row.settings)?;
        metadata.note_creation(*id);
        broker.apply_creation(&row.name, &topic)?;
        broker.apply_alteration(&row.name, &topic)?;
    }
    Ok(())
}

fn other_end(log: &ReplicaLog, expected: u64) -> Error {
    diverged(format_args!(
        "{} ends at offset {}, and in the cluster at {expected}",
        log.id(),
        log.log_end_offset()
    ))
}

/// Skips a topic or partition whose files are damaged or missing. Its users get that error, and the
/// other partitions of the shard keep working.
fn unless_unreadable<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_permanent() || error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Deletes and grows the topics of the `old` state as `snapshot` has them. Consumers read the old
/// coordinator while the files change, and it has to know of these changes first.
fn prepare_groups(old: &mut State, snapshot: &State) {
    for (topic_id, row) in old.catalog.topics.clone() {
        let command = match snapshot.catalog.topics.get(&topic_id) {
            None => Command::DeleteTopic {
                name: row.name,
                topic_id,
            },
            Some(new) if new.partition_count > row.partition_count => Command::AlterTopic {
                name: row.name,
                seen: row.settings,
                settings: new.settings.clone(),
            },
            Some(_) => continue,
        };
        // Only bad settings can fail here, and the installation reports those.
        let _ = old.apply(&command);
    }
}

/// Makes the coordinator of the catalog's state the one that the consumers of this broker read.
fn share_coordinator(state: &mut State, broker: &Broker) {
    let shared = broker.groups_here().coordinator();
    state.catalog.coordinator.move_to(shared);
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    type SnapshotData = State;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let machine = self.clone();
        let written = on_disk(move || machine.checkpoint()).await;
        self.journal.failure.watch(written).map(snapshot)
    }
}

fn snapshot(state: State) -> Snapshot {
    Snapshot {
        meta: SnapshotMeta {
            last_log_id: state.applied,
            last_membership: state.members.clone(),
        },
        snapshot: state,
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = State;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembers)> {
        let inner = self.inner.lock();
        Ok((inner.state.applied, inner.state.members.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut chunks = entries.ready_chunks(APPLY_MAX);
        while let Some(chunk) = chunks.next().await {
            let (entries, responders): (Vec<_>, Vec<_>) = chunk
                .into_iter()
                .collect::<io::Result<Vec<_>>>()?
                .into_iter()
                .unzip();
            let machine = self.clone();
            self.wait_for_catalog(&entries).await?;
            let last = entries.last().map(|entry| entry.log_id);
            on_disk(move || machine.apply(&entries)).await?;
            // A leader may still have to send the entries to its slower followers.
            if !self.journal.is_leader() {
                self.journal.release_memory(last);
            }
            responders
                .into_iter()
                .flatten()
                .for_each(|responder| responder.send(()));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMeta, state: State) -> io::Result<()> {
        let machine = self.clone();
        Ok(on_disk(move || machine.install(state)).await?)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let checkpoint = self.checkpoint.get();
        if checkpoint.applied.is_none() {
            return Ok(None);
        }
        // Decoding a large state would hold up the heartbeats.
        let state = on_disk(move || State::from_bytes(&checkpoint.state)).await?;
        Ok(Some(snapshot(state)))
    }
}

//! Copies records to a replica whose next entries the leader has purged from its journal.
//!
//! A snapshot lists only where each partition starts and ends. So the replica first copies the
//! records from the leader's partitions, and installs the snapshot when it has them all.

use crate::broker::replication::diverged;
use crate::cluster::context::Context;
use crate::cluster::message::{CopiedRecords, Request};
use crate::cluster::raft::state_machine::StateMachine;
use crate::cluster::replica_log::ReplicaLog;
use crate::cluster::state::State;
use crate::cluster::state::shard::PartitionState;
use crate::cluster::transport::Lane;
use crate::cluster::types::on_disk;
use crate::record::{BatchRef, FRAME_LEN};
use crate::{ErrorKind, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// The bytes that one request copies, unless a single batch is larger.
pub(crate) const COPY_BYTES: usize = 1 << 20;

/// Copies the records that a replica lacks from the leader.
pub(crate) struct CatchUp {
    context: Arc<Context>,
    shard: u32,
    machine: StateMachine,
    /// Shared with the shard. Cleared when a partition is replaced, so that readers fetch.
    is_ready: Arc<AtomicBool>,
    /// Whether a task is copying records from the leader.
    is_copying: AtomicBool,
    /// The requests that have timed out in a row. Each one doubles the next timeout.
    timeout_count: AtomicU32,
}

/// A partition that ends too early on this broker, with its start and end in the snapshot.
struct Missing {
    key: (u128, u32),
    start: u64,
    end: u64,
}

impl CatchUp {
    pub(crate) fn new(
        context: Arc<Context>,
        shard: u32,
        machine: StateMachine,
        is_ready: Arc<AtomicBool>,
    ) -> Self {
        Self {
            context,
            shard,
            machine,
            is_ready,
            is_copying: AtomicBool::new(false),
            timeout_count: AtomicU32::new(0),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.is_copying.load(Ordering::Acquire)
    }

    /// Returns `false` if another task is copying. Otherwise the caller has to call `finish` later.
    pub(crate) fn try_start(&self) -> bool {
        !self.is_copying.swap(true, Ordering::AcqRel)
    }

    pub(crate) fn finish(&self) {
        self.is_copying.store(false, Ordering::Release);
    }

    /// Whether this broker has all records that a snapshot lists.
    pub(crate) fn is_complete(&self, state: &State) -> Result<bool> {
        Ok(self.missing(state)?.is_empty())
    }

    /// The partitions that end earlier on this broker than in the snapshot.
    fn missing(&self, state: &State) -> Result<Vec<Missing>> {
        let broker = self.context.broker.upgrade()?;
        let mut missing = Vec::new();
        for (
            &key,
            &PartitionState {
                start, end, purges, ..
            },
        ) in &state.shard.logs
        {
            let log_end = self.context.metadata.with_partition(&broker, key, |log| {
                // The copies may lack these tombstones.
                log.0.allow_purges(purges);
                Ok(log.log_end_offset())
            })?;
            if log_end.is_some_and(|log_end| log_end < end) {
                missing.push(Missing { key, start, end });
            }
        }
        Ok(missing)
    }

    /// Fails if this replica may have records whose tombstones or markers it can no longer copy.
    ///
    /// A purge waits for all members of the shard. So this only happens to a replica that has kept
    /// its records while it was no member.
    fn ensure_no_tombstone_missed(&self, state: &State) -> Result<()> {
        let (own, broker) = (self.machine.state(), self.context.broker.upgrade()?);
        for (key, row) in &state.shard.logs {
            // A new replica has only what it has copied, and that was compacted.
            if own.shard.logs.get(key).is_none_or(|own| own.end == 0) {
                continue;
            }
            self.context.metadata.with_partition(&broker, *key, |log| {
                let end = log.log_end_offset();
                if row.start < end && end < row.purges.removable_end() {
                    return Err(diverged(format_args!(
                        "{} ends at offset {end}, and the others have removed later tombstones or \
                         markers",
                        log.id()
                    )));
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Copies the records that a snapshot lists and this broker lacks.
    pub(crate) async fn copy_missing(
        self: &Arc<Self>,
        leader: &str,
        state: Arc<State>,
    ) -> Result<()> {
        let catch_up = self.clone();
        let find_missing = move || {
            catch_up.ensure_no_tombstone_missed(&state)?;
            catch_up.missing(&state)
        };
        for Missing { key, start, end } in on_disk(find_missing).await? {
            let mut last_end = None;
            loop {
                let broker = self.context.broker.upgrade()?;
                let log_end = self
                    .context
                    .metadata
                    .with_partition(&broker, key, |log| Ok(log.log_end_offset()))?;
                drop(broker);
                let Some(log_end) = log_end.filter(|log_end| *log_end < end) else {
                    break;
                };
                if last_end.replace(log_end) == Some(log_end) {
                    // The other broker has deleted its replica meanwhile. The next leader sends a
                    // snapshot again.
                    bail!(Unavailable, "the other broker has no more records");
                }
                let from = log_end.max(start);
                let request = Request::copy(key.0, key.1, from);
                // A single batch can be much larger than `COPY_BYTES`, so the timeout has to grow.
                let timeout = self
                    .context
                    .timing()
                    .timeout_for(COPY_BYTES << self.timeout_count.load(Ordering::Relaxed).min(6));
                let copied = self
                    .context
                    .rpc
                    .call(leader, Lane::Fetch, &request, timeout)
                    .await;
                self.timeout_count.fetch_add(1, Ordering::Relaxed);
                let copied = copied?;
                self.timeout_count.store(0, Ordering::Relaxed);
                let catch_up = self.clone();
                on_disk(move || catch_up.store_records(key, from, copied)).await?;
            }
        }
        Ok(())
    }

    pub(super) fn store_records(
        &self,
        key: (u128, u32),
        from: u64,
        copied: CopiedRecords,
    ) -> Result<()> {
        if copied.batches.is_empty() && copied.log_start < from {
            // The local partition must not start at `from`, which may be inside a batch.
            bail!(Unavailable, "the other broker has deleted its replica");
        }
        let (metadata, broker) = (&self.context.metadata, self.context.broker.upgrade()?);
        let _writing = self.machine.begin_writing_alone()?;
        let begin = from.max(copied.log_start);
        let log_end = metadata.with_partition(&broker, key, |log| Ok(log.log_end_offset()))?;
        if let Some(log_end) = log_end.filter(|log_end| *log_end < begin) {
            let first = copied
                .batches
                .first()
                .and_then(|(_, batch)| BatchRef::verify(batch));
            // Only a batch that compaction has merged can start before the local log end. Do not
            // start below that end, because a restart may replay entries from there on.
            let first = first.map_or(begin, |batch| batch.base_offset().max(log_end));
            let begin = || metadata.with_partition(&broker, key, |log| log.0.begin_at(first));
            match begin() {
                // The partition has records, but the leader has deleted them all. So replace it by
                // an empty one.
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    let topic = metadata
                        .name(key.0)
                        .map(|name| broker.topic(&name))
                        .transpose()?;
                    if let Some(topic) = topic.filter(|topic| topic.id() == key.0) {
                        // Readers fetch from the leader until the new log is complete.
                        self.is_ready.store(false, Ordering::Release);
                        topic.renew_log(key.1, first)?;
                        tracing::warn!(
                            broker = self.context.tasks.broker,
                            shard = self.shard,
                            topic = topic.name(),
                            partition = key.1,
                            log_end,
                            log_start = first,
                            "replaced a replica, because the leader has deleted its next records"
                        );
                    }
                    begin()?
                }
                result => result?,
            };
        }
        metadata.with_partition(&broker, key, |log| {
            if let Some(previous) = &copied.previous {
                log.ensure_same_batch(previous)?;
            }
            log.0.advance_time(copied.time);
            for (time, batch) in copied.batches {
                let mut framed = vec![0; FRAME_LEN + batch.len()];
                framed[FRAME_LEN..].copy_from_slice(&batch);
                log.append(&mut framed, Some(time))?;
            }
            if log.log_start_offset() < copied.log_start {
                log.delete_records(copied.log_start)?;
            }
            Ok(())
        })?;
        Ok(())
    }
}

/// Reads batches of a partition from the offset `from` on, for a replica that is catching up.
pub(crate) fn read_records(log: &ReplicaLog, from: u64) -> Result<CopiedRecords> {
    let log_start = log.log_start_offset();
    let mut batches = Vec::new();
    log.read_batches(from.max(log_start), COPY_BYTES, |time, batch| {
        batches.push((time, batch.bytes.to_vec().into()))
    })?;
    let previous = from.checked_sub(1).map(|last| log.batch_summary(last));
    Ok(CopiedRecords {
        log_start,
        time: log.0.time(),
        previous: previous.transpose()?.flatten(),
        batches,
    })
}

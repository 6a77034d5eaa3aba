//! Repairs a damaged partition with batches from the other replicas.
//!
//! The partition is written anew beside the old one, which goes on taking appends. Each batch comes
//! from the old files if it is intact there, and otherwise from another broker. At the end, the new
//! log replaces the old one, as a whole or not at all. So a repair gives up no good batch, and
//! replicas that are damaged at different offsets repair each other.

use crate::broker::replication::CATALOG;
use crate::broker::topic::{Replacement, Topic};
use crate::cluster::catch_up::{COPY_BYTES, read_records};
use crate::cluster::context::{Context, MAINTENANCE_INTERVAL};
use crate::cluster::message::{CopiedRecords, Request};
use crate::cluster::replica_log::{PartitionKey, ReplicaLog};
use crate::cluster::shard::Shard;
use crate::cluster::shards::Shards;
use crate::cluster::space::Room;
use crate::cluster::status::Statuses;
use crate::cluster::transport::Lane;
use crate::cluster::types::{Types, on_disk};
use crate::error::unless;
use crate::record::{BatchRef, FRAME_LEN};
use crate::storage::log::Purges;
use crate::{ErrorKind, Result};
use openraft::type_config::TypeConfigExt;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The time from the start of the broker to its first scan of all partitions.
const FIRST_SCAN_DELAY: Duration = Duration::from_secs(3600);
/// The time from the end of one scan to the next.
const SCAN_PAUSE: Duration = Duration::from_secs(24 * 3600);
/// A scan reads at most 10 MB in a second, so that it takes little from the clients.
const SCAN_TIME_PER_BYTE: Duration = Duration::from_nanos(100);
/// Each failed request for batches doubles the next timeout, up to this many times.
const DOUBLINGS_MAX: u32 = 6;

/// Finds and repairs damage in the partitions of this broker.
pub(crate) struct Repairs {
    context: Arc<Context>,
    shards: Arc<Shards>,
    statuses: Arc<Statuses>,
}

/// A partition in its replica on this broker. The methods block on the disk.
#[derive(Clone)]
struct Target {
    shard: Arc<Shard>,
    topic: Topic,
    partition: u32,
}

/// What the old files have at an offset.
enum Local {
    Records(CopiedRecords),
    Damage,
    End,
}

impl Repairs {
    pub(crate) fn new(context: Arc<Context>, shards: Arc<Shards>, statuses: Arc<Statuses>) -> Self {
        Self {
            context,
            shards,
            statuses,
        }
    }

    /// Repairs one damaged partition after the other, until the node stops.
    pub(crate) async fn repair_always(self: Arc<Self>) {
        let broker = self.context.broker.clone();
        let clean = move || {
            let broker = broker.upgrade()?;
            // A topic that cannot be opened reports that to its users.
            let topics = broker.topics()?.into_iter();
            let mut topics = topics.filter_map(|name| broker.topic(&name).ok());
            topics.try_for_each(|topic| topic.remove_unfinished_replacements())
        };
        let cleaned = unless(ErrorKind::NotFound, on_disk(clean).await).map(drop);
        let tasks = &self.context.tasks;
        tasks.report(CATALOG, "remove unfinished repairs", cleaned);
        let mut failure_count = 0;
        loop {
            let mut results = BTreeMap::new();
            for (key, intact_to) in self.context.damage.all() {
                let result = self.repair(key, intact_to, failure_count).await;
                let shard = self.context.metadata.shard_of(key).unwrap_or(CATALOG);
                let first = results.entry(shard).or_insert(Ok(()));
                *first = first.clone().and(result);
            }
            let has_failed = results.values().any(Result::is_err);
            for (shard, result) in results {
                tasks.report(shard, "repair a partition", result);
            }
            if has_failed {
                failure_count = DOUBLINGS_MAX.min(failure_count + 1);
                Types::sleep(MAINTENANCE_INTERVAL * failure_count).await;
            } else {
                failure_count = 0;
                self.context.tick().await;
            }
        }
    }

    /// Reads all records now and then. Otherwise damage in records that no consumer reads would
    /// stay hidden until the other replicas are damaged too.
    pub(crate) async fn scan_always(self: Arc<Self>) {
        Types::sleep(FIRST_SCAN_DELAY).await;
        loop {
            self.scan().await;
            Types::sleep(SCAN_PAUSE).await;
        }
    }

    /// Reads all partitions once, and notes those that are damaged.
    pub(crate) async fn scan(&self) {
        for shard in self.context.metadata.placement().data_shards() {
            let mut result = Ok(());
            for key in self.context.metadata.partitions_of(shard) {
                let scanned = self.find_damage(key, 0, SCAN_TIME_PER_BYTE).await;
                result = result.and(scanned.map(drop));
            }
            self.context.tasks.report(shard, "scan for damage", result);
        }
    }

    /// `None`: this broker has no replica of the partition that is in use.
    async fn target(&self, key: PartitionKey) -> Result<Option<Target>> {
        let Some(number) = self.context.metadata.shard_of(key) else {
            return Ok(None);
        };
        let (shard, name) = (self.shards.get(number), self.context.metadata.name(key.0));
        let (Some(shard), Some(name), true) = (shard, name, self.shards.has_replica(number)) else {
            return Ok(None);
        };
        let broker = self.context.broker.clone();
        let topic = on_disk(move || broker.upgrade()?.topic(&name)).await;
        let topic = unless(ErrorKind::NotFound, topic)?.filter(|topic| topic.id() == key.0);
        Ok(topic.map(|topic| Target {
            shard,
            topic,
            partition: key.1,
        }))
    }

    /// Reads a partition from the offset `from` to its present end. Returns the offset of the first
    /// damage, which it also notes.
    async fn find_damage(
        &self,
        key: PartitionKey,
        mut from: u64,
        time_per_byte: Duration,
    ) -> Result<Option<u64>> {
        let mut end = None;
        while let Some(target) = self.target(key).await? {
            let read = move || {
                let offsets = target.offsets()?;
                let from = from.max(offsets.start);
                let read = target.log().and_then(|log| read_records(&log, from));
                Ok::<_, crate::Error>((from..offsets.end, read))
            };
            let (offsets, read) = on_disk(read).await?;
            let records = match read {
                Err(error) if error.kind() == ErrorKind::Corrupt => {
                    self.context.damage.note(key, &error);
                    self.context.damage.locate(key, offsets.start);
                    return Ok(Some(offsets.start));
                }
                read => read?,
            };
            let last = records.batches.last();
            match last.and_then(|(_, batch)| BatchRef::verify(batch)) {
                Some(last) if last.next_offset() < *end.get_or_insert(offsets.end) => {
                    from = last.next_offset();
                }
                _ => break,
            }
            let len: usize = records.batches.iter().map(|(_, batch)| batch.len()).sum();
            Types::sleep(time_per_byte * u32::try_from(len).unwrap_or(u32::MAX)).await;
        }
        Ok(None)
    }

    async fn repair(&self, key: PartitionKey, intact_to: u64, doublings: u32) -> Result<()> {
        let found = self.find_damage(key, intact_to, Duration::ZERO).await?;
        let (Some(offset), Some(target)) = (found, self.target(key).await?) else {
            // The damaged records or the whole replica were deleted.
            self.context.damage.remove(key);
            return Ok(());
        };
        // Writing the partition is in vain unless another replica can fill the first gap.
        if !self.run(&target, |it| Ok(it.offsets()?.is_empty())).await? {
            self.fetch(&target, offset, doublings).await?;
        }
        let begin = |target: &Target| target.topic.begin_replacement(target.partition);
        let new = Arc::new(self.run(&target, begin).await?);
        let result = self.rewrite(&target, &new, doublings).await;
        // This removes the new files, unless they have replaced the old ones.
        on_disk(move || drop(new)).await;
        result?;
        self.context.damage.remove(key);
        tracing::info!(
            broker = self.context.tasks.broker,
            shard = target.shard.number,
            topic = target.topic.name(),
            partition = target.partition,
            offset,
            "repaired a partition"
        );
        Ok(())
    }

    /// Fills the new log, and lets it replace the old one.
    async fn rewrite(&self, target: &Target, new: &Arc<Replacement>, doublings: u32) -> Result<()> {
        let begin = |it: &Target| Ok((it.offsets()?.start, it.purges()));
        let (mut from, purges) = self.run(target, begin).await?;
        loop {
            if self.context.space.room() != Room::Enough {
                // Going on would make appends fail.
                bail!(NoSpace, "the disk has no room to write the partition anew");
            }
            let new = new.clone();
            let records = match self.run(target, move |it| it.read(from)).await? {
                Local::Records(records) => records,
                Local::Damage => self.fetch(target, from, doublings).await?,
                Local::End => match self
                    .run(target, move |it| it.finish(&new, from, purges))
                    .await?
                {
                    None => return Ok(()),
                    Some(damaged) => {
                        from = damaged;
                        continue;
                    }
                },
            };
            let store = move |it: &Target| it.store(&new, from, records);
            from = self.run(target, store).await?;
        }
    }

    /// Fetches batches from the first other replica that has the one at `from`.
    async fn fetch(&self, target: &Target, from: u64, doublings: u32) -> Result<CopiedRecords> {
        let request = Request::copy(target.topic.id(), target.partition, from);
        let timeout = self.context.timing().timeout_for(COPY_BYTES << doublings);
        for address in self.statuses.verified_replicas(target.shard.number) {
            let response = self
                .context
                .rpc
                .call(&address, Lane::Fetch, &request, timeout);
            // A replica that is damaged at the same offset does not respond.
            if let Ok(records) = response.await
                && records.log_start <= from
                && !records.batches.is_empty()
            {
                return Ok(records);
            }
        }
        let (topic, partition) = (target.topic.name(), target.partition);
        bail!(
            Unavailable,
            "no other broker has sent offset {from} of {topic}-{partition}"
        );
    }

    async fn run<T: Send + 'static>(
        &self,
        target: &Target,
        work: impl FnOnce(&Target) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let target = target.clone();
        on_disk(move || work(&target)).await
    }
}

impl Target {
    fn log(&self) -> Result<ReplicaLog> {
        self.topic.log(self.partition).map(ReplicaLog)
    }

    fn purges(&self) -> Purges {
        let key = (self.topic.id(), self.partition);
        self.shard.machine.purges_of(key)
    }

    /// The offsets that the partition has to have. The log is ahead of the state while it copies
    /// the records of a snapshot. The state still knows them if the log cannot be opened.
    fn offsets(&self) -> Result<Range<u64>> {
        let key = (self.topic.id(), self.partition);
        let mut offsets = self.shard.machine.offsets_of(key);
        if let Some(log) = unless(ErrorKind::Corrupt, self.log())? {
            offsets.start = offsets.start.max(log.log_start_offset());
            offsets.end = offsets.end.max(log.log_end_offset());
        }
        Ok(offsets)
    }

    fn read(&self, from: u64) -> Result<Local> {
        let offsets = self.offsets()?;
        if from < offsets.start {
            bail!(
                Conflict,
                "records were deleted faster than they were copied"
            );
        }
        if from >= offsets.end {
            return Ok(Local::End);
        }
        let read = self.log().and_then(|log| read_records(&log, from));
        Ok(match unless(ErrorKind::Corrupt, read)? {
            Some(records) if !records.batches.is_empty() => Local::Records(records),
            _ => Local::Damage,
        })
    }

    /// Appends the batches from the offset `from` on to the new log, and returns its end.
    fn store(&self, new: &Replacement, from: u64, records: CopiedRecords) -> Result<u64> {
        let (log, end) = (ReplicaLog(new.log().clone()), self.offsets()?.end);
        log.0.advance_time(records.time);
        if let Some(previous) = &records.previous {
            log.ensure_same_batch(previous)?;
        }
        for (time, bytes) in records.batches {
            let Some(batch) = BatchRef::verify(&bytes) else {
                bail!(Corrupt, "a batch for {} is damaged", log.id());
            };
            if batch.base_offset() >= end {
                // The other replica is ahead of this one.
                break;
            }
            if log.log_start_offset() == log.log_end_offset() {
                // A log can start inside its first batch. `finish` deletes the records in front.
                log.0.begin_at(batch.base_offset().min(from))?;
            }
            let mut framed = vec![0; FRAME_LEN + bytes.len()];
            framed[FRAME_LEN..].copy_from_slice(&bytes);
            log.append(&mut framed, Some(time))?;
        }
        if log.log_end_offset() <= from {
            bail!(Conflict, "no batch for offset {from} of {}", log.id());
        }
        Ok(log.log_end_offset())
    }

    /// Stops the writes to the replica, copies the last batches, and replaces the old log. Returns
    /// an offset if there is damage among those batches. `purges` are those from before the copy.
    fn finish(&self, new: &Replacement, mut from: u64, purges: Purges) -> Result<Option<u64>> {
        let log = ReplicaLog(new.log().clone());
        // Most of the time goes into this sync, so the replica need not wait for it.
        log.sync()?;
        let _writing = self.shard.machine.begin_writing_alone()?;
        if self.purges() != purges {
            // The new log may have a value without its tombstone.
            bail!(Conflict, "tombstones were removed during the copy");
        }
        loop {
            match self.read(from)? {
                Local::Records(records) => from = self.store(new, from, records)?,
                Local::Damage => return Ok(Some(from)),
                Local::End => break,
            }
        }
        let start = self.offsets()?.start;
        if log.log_start_offset() == log.log_end_offset() {
            log.0.begin_at(start)?;
        } else if log.log_start_offset() < start {
            log.delete_records(start)?;
        }
        new.commit()?;
        // The log keeps this only in memory. Readers need it to notice that they miss tombstones.
        self.log()?.0.allow_purges(purges);
        Ok(None)
    }
}

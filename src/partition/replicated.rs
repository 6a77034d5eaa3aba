//! Partitions of which other brokers have copies.
//!
//! Calls that change such a partition hand the change over to the brokers with a copy. Each then carries it out by the functions with `copy` in
//! their names. All records in a copy are on the disks of a majority, so they count as durable as soon as they are here.

use crate::Result;
use crate::partition::Partition;
use crate::receipt::{FirstError, Receipt};
use crate::record::{Batch, FRAME_LEN};
use crate::replication::{Command, Done, Replication, Waiting, submit_and_wait};
use crate::wait::sleep_until;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;
#[cfg(feature = "cluster")]
use {
    crate::disk::Directory,
    crate::error::unless,
    crate::log::{retention, state::StateFile},
    crate::receipt::Durability,
    crate::record::{BatchRef, empty_batch},
    crate::replication::diverged,
    crate::segment::Frames,
    crate::settings::Retention,
    crate::{Error, ErrorKind},
    std::ops::Range,
};

/// An append waits for so long while too many records wait for the other brokers.
const ROOM_PATIENCE: Duration = Duration::from_secs(60);
/// Who wants to read records that have to be copied first gets an error after this time. The simulation has one thread, which cannot wait.
const COPY_PATIENCE: Duration = if cfg!(test) {
    Duration::ZERO
} else {
    Duration::from_secs(30)
};

/// What a partition needs to hand changes over.
pub(super) struct Replica {
    replication: Arc<dyn Replication>,
    topic_id: u128,
}

impl Replica {
    /// Waits for everything that was begun before.
    pub(super) fn flush(&self, partition: u32) -> Receipt<()> {
        let waiting = Arc::<Waiting>::default();
        // It changes nothing, and its turn comes after that of all others.
        let last = Command::DeleteRecords {
            topic_id: self.topic_id,
            partition,
            before: 0,
        };
        match self.replication.submit(last, waiting.clone()) {
            Ok(()) => Receipt::pending(waiting, 0),
            Err(error) => Receipt::done(Err(error)),
        }
    }
}

/// A batch with the time at which it was appended, by the clock of its log.
#[cfg(feature = "cluster")]
#[derive(Clone, Copy, Debug)]
pub(crate) struct CopiedBatch<'a> {
    pub(crate) time: u32,
    pub(crate) bytes: &'a [u8],
}

/// The fields of a batch's header by which replicas find out whether they have the same batch.
#[cfg(feature = "cluster")]
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct BatchSummary {
    pub(crate) offsets: Range<u64>,
    pub(crate) leader_epoch: u32,
    pub(crate) max_timestamp: u64,
    /// Compaction lowers the count and changes the checksum. It keeps the other fields.
    pub(crate) count: u64,
    pub(crate) crc: u32,
}

#[cfg(feature = "cluster")]
impl BatchSummary {
    pub(crate) fn of(batch: BatchRef<'_>) -> Self {
        Self {
            offsets: batch.base_offset()..batch.next_offset(),
            leader_epoch: batch.leader_epoch(),
            max_timestamp: batch.max_timestamp().as_millis().cast_unsigned(),
            count: batch.count() as u64,
            crc: batch.crc(),
        }
    }

    /// Whether both can stem from the same append. Each replica compacts at its own pace.
    fn matches(&self, other: &Self) -> bool {
        if self.count == 0 || other.count == 0 {
            // Compaction merges empty batches, so nothing of the original header is left.
            return true;
        }
        let is_compacted = |batch: &Self| batch.count < batch.offsets.end - batch.offsets.start;
        self.offsets == other.offsets
            && self.leader_epoch == other.leader_epoch
            && self.max_timestamp == other.max_timestamp
            && (self.crc == other.crc || is_compacted(self) || is_compacted(other))
    }
}

impl Partition {
    /// Lets all changes go through `replication` from now on.
    pub(crate) fn replicate(&mut self, replication: Arc<dyn Replication>, topic_id: u128) {
        self.log.become_replica();
        self.replica = Some(Arc::new(Replica {
            replication,
            topic_id,
        }));
    }

    /// `None`: no other broker has a replica. Without the feature `cluster`, the compiler knows that.
    #[inline]
    pub(super) fn replica(&self) -> Option<&Replica> {
        if cfg!(feature = "cluster") {
            self.replica.as_deref()
        } else {
            None
        }
    }

    /// Whether other brokers have copies of this partition.
    #[inline]
    pub(crate) fn is_replicated(&self) -> bool {
        self.replica().is_some()
    }

    /// Hands a batch over to all brokers, and empties it. `done` hears where it was stored. After an error the batch is unchanged.
    pub(crate) fn begin_append(
        &self,
        batch: &mut Batch,
        expected_end: Option<u64>,
        done: Arc<dyn Done>,
    ) -> Result<()> {
        let log = &*self.log;
        let Replica {
            replication,
            topic_id,
            ..
        } = self.replica().expect("the partition is replicated");
        log.finish_batch(batch)?;
        let bytes = batch.framed(0)[FRAME_LEN..].to_vec();
        let command = Command::Append {
            topic_id: *topic_id,
            partition: log.id.partition,
            expected_end,
            batch: bytes,
        };
        replication.submit(command, done)?;
        batch.clear();
        Ok(())
    }

    /// Blocks while too many changes wait for the other brokers.
    #[inline]
    pub(crate) fn wait_for_brokers(&self, patience: Duration) -> Result<()> {
        let Some(Replica {
            replication,
            topic_id,
            ..
        }) = self.replica()
        else {
            return Ok(());
        };
        replication.wait_for_room(*topic_id, self.log.id.partition, patience)
    }

    /// Whether the records of the partition are here. If only other brokers have them, they are copied, and `waker` is called at the end.
    pub(crate) fn poll_copy(&self, waker: &Waker) -> Result<bool> {
        let Some(Replica {
            replication,
            topic_id,
            ..
        }) = self.replica()
        else {
            return Ok(true);
        };
        replication.poll_replica(*topic_id, self.log.id.partition, waker)
    }

    /// Blocks until the records of the partition are here.
    ///
    /// # Errors
    /// `Unavailable` if that takes too long. It goes on meanwhile.
    pub(crate) fn wait_for_copy(&self) -> Result<()> {
        let poll = |waker: &Waker| match self.poll_copy(waker) {
            Ok(false) => None,
            result => Some(result.map(drop)),
        };
        let late = || {
            Err(error!(
                Unavailable,
                "this broker is still copying the records: try again"
            ))
        };
        sleep_until(Some(COPY_PATIENCE), poll).unwrap_or_else(late)
    }

    /// Whether this broker has the records of the partition.
    pub(crate) fn has_copy(&self) -> bool {
        let replica = self.replica();
        replica.is_none_or(
            |Replica {
                 replication,
                 topic_id,
                 ..
             }| replication.has_replica(*topic_id, self.log.id.partition),
        )
    }

    pub(super) fn append_on_all(&self, batch: &mut Batch, expected_end: Option<u64>) -> Receipt {
        // Who expects an end has to look at the receipt.
        let first_error = if expected_end.is_none() {
            self.log.unreported.of_receipts.clone()
        } else {
            FirstError::default()
        };
        let waiting = Waiting::new(self.log.id.partition, first_error);
        match self
            .wait_for_brokers(ROOM_PATIENCE)
            .and_then(|()| self.begin_append(batch, expected_end, waiting.clone()))
        {
            Ok(()) => Receipt::pending(waiting, 0),
            Err(error) => self.refused(error, expected_end),
        }
    }

    pub(super) fn delete_on_all(&self, before: u64) -> Result<u64> {
        let Replica {
            replication,
            topic_id,
            ..
        } = self.replica().expect("the partition is replicated");
        submit_and_wait(
            &**replication,
            Command::DeleteRecords {
                topic_id: *topic_id,
                partition: self.log.id.partition,
                before,
            },
        )?;
        Ok(self.log.bounds.start())
    }
}

/// What a broker carries out in its turn.
#[cfg(feature = "cluster")]
impl Partition {
    /// Lets all later calls fail with this error, because this copy cannot follow the others.
    pub(crate) fn stop(&self, error: &Error) {
        let health = &self.log.health;
        if error.kind() == crate::ErrorKind::Closed {
            health.close(error.clone());
        } else {
            health.stop(crate::Activity::Replication, error, error.clone());
        }
        self.log.bounds.wake_all();
    }

    /// Whether there is another handle, or an append or a flush that may still note or report an error.
    pub(crate) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.log) > 1 || Arc::strong_count(&self.log.unreported.of_receipts) > 1
    }

    /// Whether [`Partition::report_error`] would return an error.
    pub(crate) fn has_unreported_error(&self) -> bool {
        !self.log.unreported.is_empty()
    }

    /// Brings everything to the disk. Unlike [`Partition::flush`], this also syncs what counts as durable because others have it.
    pub(crate) fn sync_copy(&self) -> Result<()> {
        self.log.sync()
    }

    /// Lets a partition begin at an offset. Its directory has to be empty, and nobody may have it open.
    pub(crate) fn create_at(directory: &Arc<dyn Directory>, offset: u64) -> Result<()> {
        if offset > 0 {
            let mut state = StateFile::read(directory.clone())?;
            state.commit(&*state.open()?, |state| state.log_start = offset)?;
        }
        directory.sync()
    }

    /// Stores a batch that has its offset, and room for a frame in front. Does nothing if the log has the batch already.
    ///
    /// `time` is when it was appended, by the clock of the log. `None`: now.
    ///
    /// # Errors
    /// `Diverged` if the log has other records at these offsets, or ends before or within the
    /// batch.
    pub(crate) fn append_copy(&self, framed: &mut [u8], time: Option<u32>) -> Result<()> {
        let Some(batch) = BatchRef::verify(&framed[FRAME_LEN..]) else {
            bail!(Corrupt, "a batch for {} is damaged", self.log.id);
        };
        let (offsets, log_end) = (
            batch.base_offset()..batch.next_offset(),
            self.log.bounds.end(),
        );
        if offsets.start < log_end {
            self.ensure_same_batch(&BatchSummary::of(batch))?;
        }
        if batch.count() == 0 && offsets.start < log_end && log_end < offsets.end {
            // The other broker has compacted the log further, and made one batch of several.
            return self.append_copy(&mut empty_batch(log_end..offsets.end), time);
        }
        while !self.log.try_append_copy(framed, offsets.clone(), time)? {
            self.make_room()?;
        }
        self.log.bounds.wake(Durability::Written);
        self.log.bounds.wake(Durability::Durable);
        Ok(())
    }

    /// The summary of the batch that holds `offset`.
    ///
    /// `None` if the log does not have the offset, or is damaged there. Readers get that error.
    pub(crate) fn batch_summary(&self, offset: u64) -> Result<Option<BatchSummary>> {
        let mut summary = None;
        if offset >= self.log_start_offset() {
            let take = |batch: CopiedBatch<'_>| {
                summary = BatchRef::unverified(batch.bytes).map(BatchSummary::of);
            };
            unless(ErrorKind::Corrupt, self.read_copy(offset, 1, take))?;
        }
        Ok(summary)
    }

    /// Compares a batch of the cluster with what this log has at its offsets, if anything.
    ///
    /// # Errors
    /// `Diverged` if they differ. The partition is stopped then, and cannot be read any more.
    pub(crate) fn ensure_same_batch(&self, expected: &BatchSummary) -> Result<()> {
        let offset = expected.offsets.start.max(self.log_start_offset());
        if offset < expected.offsets.end
            && let Some(found) = self.batch_summary(offset)?
            && !found.matches(expected)
        {
            let id = &self.log.id;
            let error = diverged(format_args!("{id} has other records at offset {offset}"));
            self.stop(&error);
            return Err(error);
        }
        Ok(())
    }

    /// Lets a log without records begin at `offset`.
    ///
    /// # Errors
    /// `Conflict` if the log has records.
    pub(crate) fn begin_copy(&self, offset: u64) -> Result<()> {
        self.log.begin_at(offset)
    }

    /// Batches from the one that holds `from` on, at least one, and others as long as they have `bytes_max` bytes together.
    ///
    /// They are passed to `take` with the time at which they were appended. Returns the present time of the same clock.
    pub(crate) fn read_copy(
        &self,
        from: u64,
        bytes_max: usize,
        mut take: impl FnMut(CopiedBatch<'_>),
    ) -> Result<u32> {
        let log = &*self.log;
        log.ensure_readable()?;
        let _truncations = log.bounds.truncations.read();
        let (mut next_offset, mut len) = (from, 0);
        while next_offset < log.bounds.end() && len < bytes_max {
            let segment = log.segment_of(next_offset)?;
            let (mut frames, end) = (
                Frames::new(segment.position_of(next_offset)?),
                segment.end(),
            );
            let before = next_offset;
            while len < bytes_max
                && let Some(frame) = frames.next(&segment, end)?
            {
                let batch = frames.batch();
                if batch.next_offset() > next_offset {
                    next_offset = batch.next_offset();
                    len += batch.bytes.len();
                    take(CopiedBatch {
                        time: frame.time,
                        bytes: batch.bytes,
                    });
                }
            }
            if next_offset == before {
                return Err(frames.damage(&segment, next_offset).into());
            }
        }
        Ok(log.time())
    }

    /// Sets the clock that counts the age of records forward, so that copied records keep their age.
    pub(crate) fn set_copy_time(&self, time: u32) {
        self.log.advance_time(time);
    }

    /// The offset before which `retention` keeps no records.
    pub(crate) fn expired_before(&self, retention: Retention) -> Result<u64> {
        retention::expired_before(&self.log, retention)
    }
}

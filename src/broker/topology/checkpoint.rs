//! The record that completes a checkpoint: the progress of one task of a process.
//!
//! `docs/format.md` describes the log in which these records are stored.
#![cfg_attr(
    not(feature = "streams"),
    allow(dead_code, reason = "backups use only a part")
)]

use crate::broker::partition::Partition;
use crate::record::{RecordRef, Records, Timestamp};
use crate::storage::log::Revision;
use crate::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The header that marks a [`Checkpoint`] in its log. Its value is [`VERSION`].
pub(crate) const CHECKPOINT_HEADER: &str = "annals.checkpoint";
pub(crate) const VERSION: &str = "1";
/// See [`Checkpoint::marked_purges`].
const PURGES_MARK: &str = "annals.purges";

/// A place in the order in which a process does its work.
///
/// Each result carries the moment at which it was made. A downstream process merges the results of
/// all tasks by their moments, and so sees them in the order of a plain loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Moment {
    pub(crate) time: Timestamp,
    pub(crate) phase: Phase,
}

/// The timers of a millisecond fire before its records are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Phase {
    Timers,
    Records,
}

impl Moment {
    /// Before all work.
    pub(crate) const START: Self = Self::of_timer(Timestamp::from_millis(i64::MIN));
    /// After all work.
    pub(crate) const END: Self = Self::of_record(Timestamp::from_millis(i64::MAX));

    pub(crate) const fn of_timer(time: Timestamp) -> Self {
        Self {
            time,
            phase: Phase::Timers,
        }
    }

    pub(crate) const fn of_record(time: Timestamp) -> Self {
        Self {
            time,
            phase: Phase::Records,
        }
    }
}

impl Default for Moment {
    fn default() -> Self {
        Self::START
    }
}

/// The latest event time that a task or a process has handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Latest {
    pub(crate) time: Timestamp,
    /// The place of that record in the order of the inputs.
    pub(crate) moment: Moment,
}

/// The time of one task. None of its parts ever goes back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct TaskTime {
    /// All timers before this time have fired. A record with an earlier time is late.
    pub(crate) watermark: Option<Timestamp>,
    /// No future result of the task has an earlier moment.
    pub(crate) moment: Moment,
    pub(crate) latest: Option<Latest>,
    /// The watermark has reached this time only because a downstream process has requested it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) moved_by_reader: Option<Timestamp>,
    /// A request of a downstream process has made a record late, so this task's inputs lag behind
    /// the inputs of that process. The task ignores further requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) ignores_readers: bool,
}

/// The progress of a task in one of its inputs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct InputPosition {
    /// A new topic with an old name has another id.
    pub(crate) topic_id: u128,
    /// Tells whether the log has lost records since. `None`: the user has just set the position.
    pub(crate) revision: Option<Revision>,
    /// The next offset among the records that belong to none of the `writers`.
    pub(crate) others: u64,
    /// For each process that sends to this input, the next offset among the results of each task.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) writers: BTreeMap<String, Vec<u64>>,
    /// The offset of the next record, if the function has failed for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) stopped_at: Option<u64>,
}

impl InputPosition {
    /// All records before this offset are handled.
    pub(crate) fn offset(&self) -> u64 {
        let of_writers = self.writers.values().flatten().copied();
        of_writers.fold(self.others, u64::min)
    }

    /// No record from this offset on is handled.
    pub(crate) fn furthest(&self) -> u64 {
        let of_writers = self.writers.values().flatten().copied();
        of_writers.fold(self.others, u64::max)
    }

    /// Whether records that were handled have been truncated. Other records may have their offsets
    /// now.
    pub(crate) fn is_truncated(&self, log: &Partition) -> bool {
        let furthest = self.furthest();
        let is_cut = |revision| log.read(furthest).resume(revision).is_some();
        furthest > log.log_end_offset() || self.revision.is_some_and(is_cut)
    }

    /// Moves to `offset`. Positions that are already past it stay, so that no record is repeated.
    ///
    /// A move to just after the record at which the task has stopped skips only that record.
    /// Results of other tasks with smaller offsets may still be waiting to be merged.
    pub(crate) fn reset(&mut self, offset: u64, log: &Partition) {
        let is_truncated = self.is_truncated(log);
        let bad_record = self.stopped_at.take().filter(|bad| bad + 1 == offset);
        let of_writers = self.writers.values_mut().flatten();
        for position in of_writers.chain([&mut self.others]) {
            if is_truncated || bad_record.map_or(*position < offset, |bad| *position == bad) {
                *position = offset;
            }
        }
        self.revision = None;
    }
}

/// The type with which states were stored.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct StateForm {
    /// Only for error messages, because the name of a type can differ between compiler versions.
    pub(crate) type_name: String,
    pub(crate) version: u32,
}

/// The last record of a checkpoint. The default stands for a task that has none yet.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    /// The offset of the first record of this checkpoint.
    pub(crate) start: u64,
    /// The offset of the first record of the last checkpoint that has all states.
    pub(crate) snapshot_start: u64,
    /// The offset after this record. It is 0 only if the task has no checkpoint.
    #[serde(skip)]
    pub(crate) end: u64,
    /// By the name of the topic.
    pub(crate) inputs: BTreeMap<String, InputPosition>,
    pub(crate) time: TaskTime,
    /// The moment of the task's next timer or tick.
    pub(crate) next_timer: Option<Moment>,
    pub(crate) form: StateForm,
    /// How many results the task has made. They are numbered from 0.
    pub(crate) result_count: u64,
    /// The moment of this checkpoint's first result. `None` if it has no results, or if all are
    /// known to be sent.
    pub(crate) first_unsent: Option<Moment>,
    /// Only in a cluster: the task holds back a record with this time, and asks the upstream
    /// processes to fire their timers up to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) awaits: Option<Timestamp>,
}

impl Checkpoint {
    /// The metadata of a committed offset that asks the task to resume at that offset.
    ///
    /// It names this checkpoint, so the request expires when the task stores its next checkpoint.
    pub(crate) fn reset_mark(&self) -> String {
        format!("annals.reset {}", self.end)
    }

    /// The metadata of a committed offset that replaces the count of purges in the task's position.
    ///
    /// The logs of a detached directory count their purges differently than their cluster did. Like
    /// [`Checkpoint::reset_mark`], this holds only until the task has stored another checkpoint.
    #[cfg(feature = "cluster")]
    pub(crate) fn purges_mark(&self, count: u32) -> String {
        format!("{PURGES_MARK} {} {count}", self.end)
    }

    /// The count of purges in `metadata`, if that is a mark for this checkpoint.
    pub(crate) fn marked_purges(&self, metadata: &str) -> Option<u32> {
        let prefix = format!("{PURGES_MARK} {} ", self.end);
        metadata.strip_prefix(&prefix)?.parse().ok()
    }

    /// Finds the last checkpoint of a task. Any records after it belong to an unfinished
    /// checkpoint.
    ///
    /// # Errors
    /// `Corrupt` if the checkpoints have been deleted or cannot be parsed. `Unsupported` if a later
    /// version of annals has written them.
    pub(crate) fn find_last(log: &Partition) -> Result<Self> {
        let mut end = log.log_end_offset();
        loop {
            let found = Self::find_before(log, end);
            // A member on another broker may have stored a snapshot, and deleted the records during
            // the search. Retry if the log has grown.
            if found.is_ok() || !log.is_routed() || log.log_end_offset() == end {
                return found;
            }
            end = log.bounds().end;
        }
    }

    /// Like [`Checkpoint::find_last`], among the records before `end`.
    pub(crate) fn find_before(log: &Partition, end: u64) -> Result<Self> {
        let log_start = log.log_start_offset();
        let last_of = |records: Records| {
            let mut checkpoints = records.iter().filter_map(|it| Self::parse(&it).transpose());
            checkpoints.try_fold(None, |_, checkpoint| checkpoint.map(Some))
        };
        if let Some(last) = log.find_last(log_start..end, last_of)? {
            return Ok(last);
        }
        if log_start > 0 {
            bail!(
                Corrupt,
                "{}: the checkpoints before offset {log_start} are missing",
                log.id()
            );
        }
        Ok(Self::default())
    }

    /// Returns `None` if the record is another part of a checkpoint.
    pub(crate) fn parse(record: &RecordRef<'_>) -> Result<Option<Self>> {
        let Some(version) = record.header(CHECKPOINT_HEADER) else {
            return Ok(None);
        };
        let place = format!("{} at offset {}", record.topic_partition(), record.offset());
        if version != VERSION.as_bytes() {
            bail!(
                Unsupported,
                "{place}: the checkpoint has version {}, and this version of annals knows version \
                 {VERSION}",
                version.escape_ascii()
            );
        }
        let checkpoint: Self = serde_json::from_slice(record.value())
            .map_err(|cause| Error::with_source(ErrorKind::Corrupt, place, cause))?;
        Ok(Some(Self {
            end: record.offset() + 1,
            ..checkpoint
        }))
    }
}

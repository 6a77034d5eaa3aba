//! The log with the checkpoints of one task.
//!
//! A checkpoint is a series of records:
//!
//! ```text
//!     results      record batches as they will be sent. The header `annals.to` says where
//!     states       those that have changed, under their keys. A tombstone forgets the key
//!     checkpoint   positions and times. It completes the series
//! ```
//!
//! Results are sent when their checkpoint is durable. After a crash, the last checkpoint says which
//! results should be there. Records after it are truncated. That is safe, because none of their
//! results were sent. A cluster cannot truncate, so there the task writes a snapshot after those
//! records.
//!
//! From time to time, the task writes a *snapshot*, a checkpoint with all states. Then the older
//! checkpoints are deleted.

use super::appender::{Appender, taken_over};
use super::output::{BATCH_BYTES, Destination};
use super::state::{Extent, Migrations, State, Store};
use crate::broker::partition::{Freshness, Partition};
use crate::broker::topology::headers::{TO_HEADER, parse_destination};
use crate::broker::topology::{CHECKPOINT_HEADER, Checkpoint, VERSION};
use crate::record::{Batch, Header, Record, RecordRef, Records, Timestamp};
use crate::{Error, Result};
use std::collections::HashMap;
use std::time::Duration;

/// The header of a state whose key has a timer, in milliseconds since 1970.
const TIMER_HEADER: &str = "annals.timer";

/// A snapshot is due when the log is this many times as large as the last snapshot, plus some
/// slack.
const SNAPSHOT_FACTOR: u64 = 4;
/// Results and replaced states are erased after this time, because they may contain data that the
/// user has deleted.
const OUTDATED_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

pub(super) struct Changelog {
    appender: Appender,
    last: Checkpoint,
    /// The offset at which the next checkpoint begins.
    next_start: u64,
    /// Records that are not appended yet.
    batch: Batch,
    /// The bytes since the start of the last snapshot, and those of the snapshot.
    bytes: u64,
    snapshot_bytes: u64,
    /// The time since which the log has held results, or states that may have been replaced.
    outdated_since: Option<Timestamp>,
}

/// What a task restores from its changelog.
pub(super) struct Restored<S> {
    pub(super) changelog: Changelog,
    pub(super) store: Store<S>,
    /// The results of the last checkpoint. Some or all of them may have been sent.
    pub(super) results: Vec<StoredResults>,
}

/// The results that a checkpoint has for one partition.
pub(super) struct StoredResults {
    pub(super) topic: String,
    pub(super) partition: u32,
    /// If the results were sent, they are at or after this offset.
    pub(super) from: u64,
    pub(super) batches: Vec<Records>,
}

impl Changelog {
    /// Reads the last checkpoint and the states. Truncates an unfinished checkpoint, except in a
    /// cluster.
    ///
    /// # Errors
    /// `Corrupt` if a part of the checkpoints is missing. `Unsupported` if the program cannot read
    /// the states. `Fenced` if a member on another broker has replaced the checkpoints meanwhile.
    pub(super) fn restore<S: State>(
        log: Partition,
        migrations: &Migrations<'_, S>,
    ) -> Result<Restored<S>> {
        log.reopen_if_failed()?;
        Partition::refresh_bounds([&log], Freshness::Confirmed)?;
        let end = log.bounds().end;
        match Self::restore_before(log.clone(), end, migrations) {
            Err(_) if log.is_routed() && log.log_end_offset() > end => Err(taken_over(&log)),
            restored => restored,
        }
    }

    /// Restores from the records before `end`. The next append fails unless the log ends there.
    fn restore_before<S: State>(
        log: Partition,
        end: u64,
        migrations: &Migrations<'_, S>,
    ) -> Result<Restored<S>> {
        let last = Checkpoint::find_before(&log, end)?;
        let mut states = HashMap::new();
        let mut results = Vec::new();
        let (mut bytes, mut outdated_since) = (0, None);
        let mut next_offset = last.snapshot_start;
        if log.log_start_offset() > next_offset {
            return Err(missing(&log, next_offset));
        }
        for records in log.read(last.snapshot_start).until(last.end) {
            for record in &records? {
                if record.offset() != next_offset {
                    return Err(missing(&log, next_offset));
                }
                next_offset += 1;
                bytes += stored_len(record.key(), record.value());
                let mut is_outdated = false;
                if let Some(key) = record.key() {
                    let state = (!record.is_tombstone()).then(|| record.value().to_vec());
                    let timer = parse_timer(&record)?;
                    is_outdated = states.insert(key.to_vec(), (state, timer)).is_some();
                } else if record.header(CHECKPOINT_HEADER).is_none() {
                    is_outdated = true;
                    if record.offset() >= last.start {
                        add_results(&record, &mut results)?;
                    }
                }
                if is_outdated {
                    outdated_since.get_or_insert(record.timestamp());
                }
            }
        }

        let mut store = Store::new();
        let mut snapshot_bytes = 0;
        for (key, (bytes, timer)) in states {
            if let Some(bytes) = bytes {
                let state = migrations.load(&last.form, &key, &bytes)?;
                store.restore(&key, state, &bytes, timer);
                snapshot_bytes += stored_len(Some(&key), &bytes);
            }
        }

        let mut next_start = end;
        if !log.is_routed() {
            log.truncate_here(last.end)?;
            next_start = log.log_end_offset();
            if next_start != last.end {
                return Err(missing(&log, next_start));
            }
        }
        if log.log_start_offset() < last.snapshot_start {
            // The process stopped after a snapshot, before it deleted the older checkpoints.
            log.delete_here(last.snapshot_start)?;
        }
        let changelog = Self {
            appender: Appender::at_end(log, next_start),
            last,
            next_start,
            batch: Batch::unlimited(),
            bytes,
            snapshot_bytes,
            outdated_since,
        };
        Ok(Restored {
            changelog,
            store,
            results,
        })
    }

    pub(super) fn last(&self) -> &Checkpoint {
        &self.last
    }

    /// Whether the log ends with an unfinished checkpoint. Then the next checkpoint has to be a
    /// snapshot, so that no restore reads the unfinished records.
    pub(super) fn has_unfinished(&self) -> bool {
        self.next_start != self.last.end
    }

    /// Adds the results for one partition to the next checkpoint.
    pub(super) fn add_results(&mut self, results: &mut Destination, now: Timestamp) -> Result<()> {
        let id = results.log.id();
        let to = format!(
            "{} {} {}",
            id.topic,
            id.partition,
            results.log.bounds().durable_end
        );
        self.outdated_since.get_or_insert(now);
        for (_, batch) in &mut results.batches {
            let headers = [Header::new(TO_HEADER, &to)];
            self.push(&Record::new(batch.encoded()?).headers(&headers))?;
        }
        Ok(())
    }

    /// Adds states to the next checkpoint.
    pub(super) fn add_states<S: State>(
        &mut self,
        store: &mut Store<S>,
        extent: Extent,
        now: Timestamp,
    ) -> Result<()> {
        store.save(extent, |change| {
            self.outdated_since.get_or_insert(now);
            let timer = change.timer.map(|timer| timer.as_millis().to_string());
            let header = timer.as_ref().map(|timer| Header::new(TIMER_HEADER, timer));
            let record = change.value.map_or(Record::tombstone(), Record::new);
            self.push(&record.key(change.key).headers(header.as_slice()))
        })
    }

    /// Completes a checkpoint. It still has to become durable.
    pub(super) fn complete(&mut self, checkpoint: Checkpoint) -> Result<()> {
        let mut checkpoint = Checkpoint {
            start: self.next_start,
            ..checkpoint
        };
        let json = serde_json::to_vec(&checkpoint).expect("its keys are strings");
        self.push(&Record::new(&json).headers(&[Header::new(CHECKPOINT_HEADER, VERSION)]))?;
        self.append()?;
        checkpoint.end = self.appender.end();
        self.next_start = checkpoint.end;
        self.last = checkpoint;
        Ok(())
    }

    /// Whether the last checkpoint is durable. Without a waker, this blocks until it is.
    pub(super) fn poll_durable(&mut self, waker: Option<&std::task::Waker>) -> Result<bool> {
        self.appender.poll_durable(waker)
    }

    pub(super) fn is_too_large(&self, slack_bytes: u64) -> bool {
        self.bytes > self.snapshot_bytes * SNAPSHOT_FACTOR + slack_bytes
    }

    /// When the outdated records have to be erased. `None`: there are none.
    pub(super) fn erase_at(&self) -> Option<Timestamp> {
        self.outdated_since.map(|since| since + OUTDATED_AGE_MAX)
    }

    /// Writes a checkpoint with all states, and deletes the older checkpoints. All results must
    /// have been sent.
    pub(super) fn snapshot<S: State>(
        &mut self,
        store: &mut Store<S>,
        checkpoint: Checkpoint,
        now: Timestamp,
    ) -> Result<()> {
        // Replicas erase the old records by their `compaction_lag_max` instead.
        if !self.appender.log.is_routed() {
            self.appender.log.roll_segment()?;
        }
        let snapshot_start = self.next_start;
        self.bytes = 0;
        self.add_states(store, Extent::All, now)?;
        self.complete(Checkpoint {
            snapshot_start,
            ..checkpoint
        })?;
        self.snapshot_bytes = self.bytes;
        self.outdated_since = None;
        self.poll_durable(None)?;
        self.appender.log.delete_here(snapshot_start).map(drop)
    }

    fn push(&mut self, record: &Record<'_>) -> Result<()> {
        if self.batch.framed_len() + record.framed_len_max() > BATCH_BYTES {
            self.append()?;
        }
        self.bytes += stored_len(record.key, record.value.unwrap_or_default());
        self.batch.push(record);
        Ok(())
    }

    fn append(&mut self) -> Result<()> {
        if !self.batch.is_empty() {
            self.appender.append_at_end(&mut self.batch)?;
        }
        Ok(())
    }
}

/// The approximate size of a record in the log.
fn stored_len(key: Option<&[u8]>, value: &[u8]) -> u64 {
    const OVERHEAD: usize = 16;
    (key.map_or(0, <[u8]>::len) + value.len() + OVERHEAD) as u64
}

fn missing(log: &Partition, offset: u64) -> Error {
    error!(
        Corrupt,
        "{}: the checkpoints lack the record at offset {offset}, so states are lost. Restore the \
         topic from a backup, or start over with `delete_process`",
        log.id()
    )
}

fn unexpected_record(record: &RecordRef<'_>) -> Error {
    error!(
        Corrupt,
        "{} at offset {}: this record is not part of a checkpoint",
        record.topic_partition(),
        record.offset()
    )
}

fn parse_timer(record: &RecordRef<'_>) -> Result<Option<Timestamp>> {
    let Some(text) = record.header(TIMER_HEADER) else {
        return Ok(None);
    };
    let millis = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    Ok(Some(Timestamp::from_millis(
        millis.ok_or_else(|| unexpected_record(record))?,
    )))
}

/// Adds the batch in a record to the results of its partition. The batches for one partition are
/// adjacent in the log.
fn add_results(record: &RecordRef<'_>, all: &mut Vec<StoredResults>) -> Result<()> {
    let parse = || {
        let (to, from) = parse_destination(record)?;
        Some(StoredResults {
            topic: to.topic.to_string(),
            partition: to.partition,
            from,
            batches: vec![Records::from_encoded(record.value())?],
        })
    };
    let results = parse().ok_or_else(|| unexpected_record(record))?;
    match all.last_mut() {
        Some(last) if last.topic == results.topic && last.partition == results.partition => {
            last.batches.extend(results.batches);
        }
        _ => all.push(results),
    }
    Ok(())
}

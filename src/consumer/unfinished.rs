//! The records of one partition that a stream has read and that are not finished.
//!
//! ```text
//!     read -> open -- ack ----------------------------------------> finished
//!              ^ \--- retry, drop -> delayed -\                        ^
//!              |  \-- reject -----------------|-> dead letter -- durable
//!              \------------------------------/
//! ```
//!
//! A commit ends at the first of these records. They belong to the consumer's entry for the
//! partition, so they are dropped with that entry when the partition is given up or lost.

use super::delivery::{Failure, Outcomes};
use crate::Receipt;
use crate::record::{OwnedRecord, RecordRef};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Always empty in a consumer that is polled directly: there, a poll finishes its records.
#[derive(Default)]
pub(super) struct Unfinished {
    /// The reads whose records the program has or will get. In each, all records before the index
    /// are finished.
    open: Vec<(Arc<Outcomes>, usize)>,
    /// Failed records, by the time of their next step and their offset.
    delayed: BTreeMap<(Duration, u64), (Failed, Step)>,
    /// Dead letters that are not durable yet.
    pub(super) dead_letters: Vec<(Failed, Receipt)>,
    /// The first failed record that a stopping stream has left for the next start.
    abandoned: Option<u64>,
    /// The outcomes of records that an abort may bring back.
    earlier: EarlierOutcomes,
    /// Reads from before an abort, with the indexes of the deliveries that the program may hold.
    outdated: Vec<(Arc<Outcomes>, Vec<usize>)>,
}

/// What a transactional stream remembers of a record across aborts. Otherwise a record whose
/// failure aborts each transaction would never use up its retries.
#[derive(Clone)]
pub(super) enum Earlier {
    /// The record was skipped, or has a dead letter.
    SetAside,
    Failed {
        attempt: u32,
        failure: Failure,
        is_reported: bool,
    },
}

/// By offset, with a hash of each record. After a truncation, another record can have that offset,
/// and must not get the outcome.
#[derive(Default)]
struct EarlierOutcomes(BTreeMap<u64, (u64, Earlier)>);

impl EarlierOutcomes {
    fn get(&self, record: &RecordRef<'_>) -> Option<&Earlier> {
        let (hash, earlier) = self.0.get(&record.offset())?;
        (*hash == hash_of(record)).then_some(earlier)
    }

    fn insert(&mut self, record: &RecordRef<'_>, earlier: Earlier) {
        self.0.insert(record.offset(), (hash_of(record), earlier));
    }

    fn remove(&mut self, record: &RecordRef<'_>) -> Option<Earlier> {
        let (hash, earlier) = self.0.remove(&record.offset())?;
        (hash == hash_of(record)).then_some(earlier)
    }
}

fn hash_of(record: &RecordRef<'_>) -> u64 {
    let mut hasher = DefaultHasher::new();
    (
        record.timestamp(),
        record.key(),
        record.value(),
        record.is_tombstone(),
    )
        .hash(&mut hasher);
    for header in record.headers() {
        (header.name, header.value).hash(&mut hasher);
    }
    hasher.finish()
}

/// A record that has failed. It is a copy, so that it does not keep a whole read in memory.
pub(super) struct Failed {
    pub(super) record: OwnedRecord,
    pub(super) attempt: u32,
    pub(super) failure: Failure,
    /// The stream has dealt with this failure before an abort, so it causes no second error.
    pub(super) is_reported: bool,
}

/// What happens to a failed record after its delay.
pub(super) enum Step {
    Deliver,
    SendDeadLetter,
}

/// The count and the bytes of unfinished records, or the room that is left for them.
#[derive(Default)]
pub(super) struct Load {
    pub(super) count: usize,
    pub(super) len: usize,
}

impl Unfinished {
    /// The offset of the first unfinished record.
    pub(super) fn first(&self) -> Option<u64> {
        let open = self.open.iter().filter_map(|(outcomes, from)| {
            let index = outcomes.unfinished(*from).next()?;
            Some(outcomes.records.get(index).offset())
        });
        let failed = self.failed().map(|failed| failed.record.offset());
        open.chain(failed).chain(self.abandoned).min()
    }

    /// The failed records that the stream has taken over.
    pub(super) fn failed(&self) -> impl Iterator<Item = &Failed> {
        let delayed = self.delayed.values().map(|(failed, _)| failed);
        delayed.chain(self.dead_letters.iter().map(|(failed, _)| failed))
    }

    /// See [`Outcomes::declined`].
    pub(super) fn declined(&self) -> impl Iterator<Item = u64> {
        self.open
            .iter()
            .flat_map(|(outcomes, _)| outcomes.declined())
    }

    pub(super) fn add(&mut self, outcomes: Arc<Outcomes>) {
        self.open.push((outcomes, 0));
    }

    /// Forgets the finished records, and adds the others to `load`.
    pub(super) fn measure(&mut self, load: &mut Load) {
        self.open.retain_mut(|(outcomes, from)| {
            let mut unfinished = outcomes.unfinished(*from);
            let Some(first) = unfinished.next() else {
                return false;
            };
            *from = first;
            load.count += 1 + unfinished.count();
            load.len += outcomes.records.bytes_len();
            true
        });
        for failed in self.failed() {
            load.count += 1;
            load.len += failed.record.bytes_len();
        }
    }

    /// See [`Outcomes::watch`].
    pub(super) fn watch(&self) {
        self.open.iter().for_each(|(outcomes, _)| outcomes.watch());
    }

    /// Takes out the records that have failed since the last call. The caller has to put each of
    /// them back before the next commit: as delayed, as a dead letter, or as abandoned.
    pub(super) fn take_failed(&mut self) -> Vec<Failed> {
        let mut all = Vec::new();
        for (outcomes, _) in &self.open {
            for (index, failure) in outcomes.take_failures() {
                outcomes.finish(index);
                let record = outcomes.records.get(index);
                let (attempt, is_reported) = match self.earlier.remove(&record) {
                    Some(Earlier::Failed {
                        attempt,
                        is_reported,
                        ..
                    }) => (attempt, is_reported),
                    _ => (outcomes.attempt, false),
                };
                all.push(Failed {
                    record: record.detach(),
                    attempt,
                    failure,
                    is_reported,
                });
            }
        }
        all
    }

    pub(super) fn delay(&mut self, failed: Failed, step: Step, due: Duration) {
        let key = (due, failed.record.offset());
        self.delayed.insert(key, (failed, step));
    }

    pub(super) fn next_due(&self) -> Option<Duration> {
        self.delayed.keys().next().map(|(due, _)| *due)
    }

    /// Takes out a record whose delay is over. The caller has to put it back, as for `take_failed`.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<(Failed, Step)> {
        let first = self.delayed.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }

    /// Forgets the unfinished records, because they come again. Remembers their failures.
    pub(super) fn rewind(&mut self) {
        let is_dropped = |it: &Failed| matches!(it.failure, Failure::Dropped);
        let (dropped, mut declined): (Vec<_>, Vec<_>) =
            self.take_failed().into_iter().partition(is_dropped);
        if let Some(first) = dropped.first().map(|it| it.record.to_ref()) {
            tracing::warn!(
                partition = %first.topic_partition(),
                offset = first.offset(),
                "an abort has dropped a delivery, which uses up none of its retries: if it has \
                 failed, call `retry` or `reject`"
            );
        }
        // A program that leaves its loop at one record also drops all other deliveries that it
        // holds. So a dropped delivery uses up no attempt.
        for mut failed in dropped.into_iter().filter(|it| it.attempt > 1) {
            (failed.attempt, failed.is_reported) = (failed.attempt - 1, true);
            failed.failure = Failure::Retry(failed.failure.reason().into());
            declined.push(failed);
        }
        let mut rewound = Self::default();
        rewound.earlier = std::mem::take(&mut self.earlier);
        // Dead letters hold back the position until they are durable.
        rewound.dead_letters = std::mem::take(&mut self.dead_letters);
        for (failed, _) in &rewound.dead_letters {
            rewound
                .earlier
                .insert(&failed.record.to_ref(), Earlier::SetAside);
        }
        let declined = declined.iter().map(|it| (it, it.is_reported));
        for (failed, is_reported) in declined.chain(self.failed().map(|it| (it, true))) {
            let earlier = Earlier::Failed {
                attempt: failed.attempt,
                failure: failed.failure.clone(),
                is_reported,
            };
            rewound.earlier.insert(&failed.record.to_ref(), earlier);
        }
        // Watch only the deliveries that are still unfinished. The results of earlier late
        // acknowledgements are in transactions that were aborted too.
        let outdated = self.outdated.iter().map(|(outcomes, _)| outcomes);
        let all = outdated.chain(self.open.iter().map(|(outcomes, _)| outcomes));
        let held = all.filter(|outcomes| Arc::strong_count(outcomes) > 1);
        rewound.outdated = held
            .map(|it| (it.clone(), it.unfinished(0).collect()))
            .collect();
        *self = rewound;
    }

    /// Forgets the unfinished records after a seek to `settled` or later, but keeps the earlier
    /// outcomes. A record that has a dead letter must not also get a result in a transaction.
    pub(super) fn reset_after_seek(&mut self, settled: u64) {
        self.settle(settled);
        let mut next = Self::default();
        next.earlier = std::mem::take(&mut self.earlier);
        next.dead_letters = std::mem::take(&mut self.dead_letters);
        for (failed, _) in &next.dead_letters {
            next.earlier
                .insert(&failed.record.to_ref(), Earlier::SetAside);
        }
        *self = next;
    }

    /// The offset of a delivery from before the last abort that was acknowledged after that abort.
    /// Its record comes again, so it could get two results.
    pub(super) fn find_late_ack(&mut self) -> Option<u64> {
        let mut found = None;
        self.outdated.retain(|(outcomes, indexes)| {
            let is_held = Arc::strong_count(outcomes) > 1;
            let index = indexes.iter().find(|index| outcomes.is_finished(**index));
            found = found.or(index.map(|index| outcomes.records.get(*index).offset()));
            is_held
        });
        found
    }

    pub(super) fn earlier(&self, record: &RecordRef<'_>) -> Option<&Earlier> {
        self.earlier.get(record)
    }

    pub(super) fn set_aside(&mut self, record: &RecordRef<'_>) {
        self.earlier.insert(record, Earlier::SetAside);
    }

    /// Forgets the outcomes of the records before `settled`, which no abort brings back.
    pub(super) fn settle(&mut self, settled: u64) {
        self.earlier.0 = self.earlier.0.split_off(&settled);
    }

    /// Gives up a record. No commit passes it, so it comes again after the next start.
    pub(super) fn abandon(&mut self, offset: u64) {
        self.abandoned = Some(self.abandoned.map_or(offset, |first| first.min(offset)));
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        for (outcomes, _) in &self.open {
            outcomes.is_void.store(true, Relaxed);
        }
    }
}

//! Where the partitions of stream processes have to end, so that they fit together.
//!
//! A checkpoint depends on its input and on the results of earlier checkpoints, and a result depends
//! on its checkpoint. With chains of processes, no order of copying satisfies all of that. So the
//! partitions are visited twice in quick succession:
//!
//! 1. The first visit notes a *floor* for each: its present end.
//! 2. The second visit takes a snapshot of each.
//!
//! Between the visits there was a moment at which everything fitted together. So what lies below
//! the floors needs no check. Above them, checkpoints and results that depend on something missing
//! are dropped until none is left. This never goes back further than that moment. In the terms of
//! rollback recovery, it finds the latest *consistent cut*.

use super::changed;
use super::snapshot::Snapshot;
use crate::Result;
use crate::broker::topology::headers::{Source, parse_destination};
use crate::broker::topology::{Checkpoint, checkpoints_topic, process_of_checkpoints};
use crate::record::TopicPartition;
use std::collections::BTreeMap;
use std::ops::Range;

/// A partition that a process reads or writes.
pub(super) struct Log {
    /// The start and the end at the first visit.
    pub(super) before: Range<u64>,
    pub(super) snapshot: Snapshot,
}

impl Log {
    fn floor(&self) -> u64 {
        self.before.end
    }

    /// Whether the retention has deleted this offset between the visits.
    fn has_lost(&self, offset: u64) -> bool {
        (self.before.start..self.snapshot.start()).contains(&offset)
    }
}

/// A checkpoint, and what it depends on.
#[derive(Default)]
struct Candidate {
    checkpoint: Checkpoint,
    /// The results with smaller numbers were sent before it. A restart does not send them again.
    sent_count: u64,
    /// The partitions of its own results, and the offset from which a restart looks for them.
    destinations: Vec<(TopicPartition, u64)>,
}

/// The last checkpoints of a task, and its results above the floors.
struct Task {
    /// The last one is the one that the backup would have.
    candidates: Vec<Candidate>,
    results: Vec<SentBatch>,
}

/// A batch with results of one checkpoint.
struct SentBatch {
    partition: TopicPartition,
    offset: u64,
    /// The number of its first result.
    number: u64,
}

/// Cuts the snapshots so that they fit together.
///
/// Those of the checkpoints must have been taken first. Then all results that a checkpoint takes
/// for sent are in the other snapshots.
///
/// # Errors
/// `Conflict` if records that the cut needs were deleted or compacted between the visits.
pub(super) fn make_consistent(logs: &mut BTreeMap<TopicPartition, Log>) -> Result<()> {
    let mut tasks = BTreeMap::new();
    for (id, log) in logs.iter().filter(|(id, _)| is_changelog(id)) {
        let task = Task {
            candidates: read_candidates(id, log)?,
            results: Vec::new(),
        };
        tasks.insert(id.clone(), task);
    }
    for (id, log) in logs.iter().filter(|(id, _)| !is_changelog(id)) {
        read_results(id, log, &mut tasks)?;
    }

    let ends = logs
        .iter()
        .map(|(id, log)| (id.clone(), log.snapshot.end()));
    let mut ends: BTreeMap<_, _> = ends.collect();
    loop {
        let mut is_changed = false;
        for (id, task) in &mut tasks {
            is_changed |= task.roll_back(id, logs[id].floor(), &mut ends)?;
        }
        if !is_changed {
            break;
        }
    }

    for (id, task) in &tasks {
        task.ensure_nothing_lost(id.partition, logs)?;
    }
    for (id, log) in logs {
        log.snapshot.cut(ends[id])?;
    }
    Ok(())
}

pub(super) fn is_changelog(id: &TopicPartition) -> bool {
    process_of_checkpoints(&id.topic).is_some()
}

impl Task {
    fn chosen(&self) -> &Candidate {
        self.candidates
            .last()
            .expect("the last one is never dropped")
    }

    /// Drops checkpoints that depend on something behind `ends`, and then the results of dropped
    /// checkpoints. Returns whether an end has moved.
    fn roll_back(
        &mut self,
        id: &TopicPartition,
        floor: u64,
        ends: &mut BTreeMap<TopicPartition, u64>,
    ) -> Result<bool> {
        let mut is_changed = false;
        while self.chosen().checkpoint.end > floor && !self.fits(id.partition, ends) {
            if self.candidates.len() == 1 {
                return Err(changed("a process has replaced its checkpoints"));
            }
            self.candidates.pop();
            ends.insert(id.clone(), self.chosen().checkpoint.end);
            is_changed = true;
        }
        let result_count = self.chosen().checkpoint.result_count;
        for batch in &self.results {
            if batch.number >= result_count && batch.offset < ends[&batch.partition] {
                ends.insert(batch.partition.clone(), batch.offset);
                is_changed = true;
            }
        }
        Ok(is_changed)
    }

    /// Whether all that the chosen checkpoint depends on lies before `ends`.
    fn fits(&self, partition: u32, ends: &BTreeMap<TopicPartition, u64>) -> bool {
        let chosen = self.chosen();
        let reaches = |id: &TopicPartition, offset| ends.get(id).is_none_or(|end| offset <= *end);
        let mut inputs = chosen.checkpoint.inputs.iter();
        let mut sent = self
            .results
            .iter()
            .filter(|it| it.number < chosen.sent_count);
        inputs.all(|(topic, position)| reaches(&(&**topic, partition).into(), position.furthest()))
            && sent.all(|batch| reaches(&batch.partition, batch.offset + 1))
            && (chosen.destinations.iter()).all(|(id, from)| reaches(id, *from))
    }

    /// Fails if a restart at the chosen checkpoint needs records that have just been deleted.
    fn ensure_nothing_lost(
        &self,
        partition: u32,
        logs: &BTreeMap<TopicPartition, Log>,
    ) -> Result<()> {
        let chosen = self.chosen();
        let inputs = chosen.checkpoint.inputs.iter();
        let inputs = inputs.map(|(topic, it)| ((&**topic, partition).into(), it.offset()));
        for (id, offset) in inputs.chain(chosen.destinations.iter().cloned()) {
            if logs.get(&id).is_some_and(|log| log.has_lost(offset)) {
                return Err(changed("records that a process needs were deleted"));
            }
        }
        Ok(())
    }
}

/// Reads the checkpoints above the floor, and at least one below it if the log still has one.
fn read_candidates(id: &TopicPartition, log: &Log) -> Result<Vec<Candidate>> {
    let start = log.snapshot.start();
    let mut distance = 16_u64;
    loop {
        let from = log.floor().saturating_sub(distance).max(start);
        // Before its first checkpoint, a task has done nothing.
        let mut candidates = Vec::from_iter((from == 0).then(Candidate::default));
        let mut destinations = Vec::new();
        log.snapshot.read(id, from, |_, record| {
            destinations.extend(parse_destination(&record));
            if let Some(checkpoint) = Checkpoint::parse(&record)? {
                let sent_count = match (checkpoint.first_unsent, candidates.last()) {
                    (Some(_), Some(before)) => before.checkpoint.result_count,
                    _ => checkpoint.result_count,
                };
                candidates.push(Candidate {
                    checkpoint,
                    sent_count,
                    destinations: std::mem::take(&mut destinations),
                });
            }
            Ok(())
        })?;
        // The first series may have begun before `from`, so it takes two below the floor.
        let second = candidates.get(1);
        if from == start || second.is_some_and(|it| it.checkpoint.end <= log.floor()) {
            if candidates.is_empty() {
                bail!(
                    Corrupt,
                    "{id}: the checkpoints before offset {start} are missing"
                );
            }
            return Ok(candidates);
        }
        distance = distance.saturating_mul(16);
    }
}

/// Adds the results above the floor of a partition to their tasks.
fn read_results(
    id: &TopicPartition,
    log: &Log,
    tasks: &mut BTreeMap<TopicPartition, Task>,
) -> Result<()> {
    let snapshot = &log.snapshot;
    let mut record_count = 0;
    let mut last_batch = None;
    snapshot.read(id, log.floor().max(snapshot.start()), |offset, record| {
        record_count += 1;
        if last_batch.replace(offset) != Some(offset)
            && let Some(source) = Source::of(&record)
            && let Some((process, partition)) = source.process_and_partition()
            && let Ok(partition) = u32::try_from(partition)
            && let Some(task) = tasks.get_mut(&(&*checkpoints_topic(process), partition).into())
            && let Some(number) = source.number()
        {
            task.results.push(SentBatch {
                partition: id.clone(),
                offset,
                number,
            });
        }
        Ok(())
    })?;
    if log.floor() + record_count != snapshot.end() {
        return Err(changed("new records were deleted or compacted"));
    }
    Ok(())
}

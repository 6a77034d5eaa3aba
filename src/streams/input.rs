//! The inputs of one task, merged in the order of event time, as a single loop would handle them.
//!
//! A partition that only the user writes to is one ordered *sequence* of records. A partition that
//! another process writes to is a mix of sequences, one for each task of that process, and one for
//! all other records. The merge always takes the earliest first record of all sequences.
//!
//! A sequence that has no buffered record has a *bound*: the earliest moment that its next record
//! can have. The merge waits at the earliest bound. Each sequence has its own position in the log.
//! So records that are held back need not stay in memory: their sequence can read them again.

use super::operator::{Arrival, Functions, OnError, catch_failure};
use super::report::{Incident, Incidents};
use super::{EventTime, Settings};
use crate::broker::partition::{Partition, Reader};
use crate::broker::topology::headers::Source;
use crate::broker::topology::{InputPosition, Moment, Outlook, Writer};
use crate::record::{RecordRef, Records, Timestamp, TimestampSource};
use crate::storage::log::Revision;
use crate::sys::receipt::Durability;
use crate::{ErrorKind, Result};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::Waker;
use std::time::Duration;

/// The bytes of records that a process keeps for sequences that do not need them yet.
const READ_AHEAD_BYTES_MAX: usize = 32 << 20;
/// While the process buffers more than this, a task evicts records at the end of its turn.
const BUFFERED_BYTES_MAX: usize = 48 << 20;
/// The approximate memory that a decoded record needs in addition to its bytes.
const RECORD_OVERHEAD: usize = 96;
/// The most following records that are compared with a record whose time jumps ahead.
const LOOK_AHEAD_MAX: usize = 64;
/// A record that is ahead of the clock is still merged by its time, unless it is more than this
/// ahead of both the clock and the previous record. Then it is handled at once, because a series of
/// wrong times would block all records after them.
const ORDERED_JUMP_MAX: Duration = Duration::from_secs(3600);
/// With more sequences than this, a read has at most [`SMALL_READ_COUNT`] records, so that one read
/// for each sequence fits into memory.
const SEQUENCES_FOR_SMALL_READS: usize = 32;
const SMALL_READ_COUNT: u64 = 512;

/// The bytes that the inputs of all tasks of a process hold.
#[derive(Default)]
pub(super) struct BufferedBytes(AtomicUsize);

/// The records of one read. Several sequences can share them.
struct Chunk {
    records: Records,
    bytes: usize,
    total: Arc<BufferedBytes>,
}

impl Chunk {
    fn new(records: Records, total: &Arc<BufferedBytes>) -> Arc<Self> {
        let bytes = records.buffer_len() + records.len() * RECORD_OVERHEAD;
        total.0.fetch_add(bytes, Relaxed);
        Arc::new(Self {
            records,
            bytes,
            total: total.clone(),
        })
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.total.0.fetch_sub(self.bytes, Relaxed);
    }
}

/// A record of a [`Run`].
#[derive(Clone, Copy)]
struct Item {
    index: usize,
    /// The event time. `None`: the user's `event_time` function has failed.
    time: Option<Timestamp>,
    /// The moment in the source header. It is used only in the sequences of an upstream process.
    moment: Moment,
}

/// The records that one sequence has in one chunk. It is never empty.
struct Run {
    chunk: Arc<Chunk>,
    items: std::vec::IntoIter<Item>,
}

#[derive(Default)]
struct Sequence {
    runs: VecDeque<Run>,
    /// All records of the sequence before this offset are in `runs`, or were handled.
    scanned: u64,
    /// The time and moment of the next record, once they are known. They stay known when the record
    /// is evicted from `runs`.
    head: Option<Arrival>,
    /// No record from `scanned` on has an earlier moment.
    scanned_moment: Moment,
    /// No record that is appended to the input later has an earlier moment.
    frontier: Moment,
    /// The latest event time that was accepted.
    latest: Option<Timestamp>,
    /// The earliest of the recent event times, if all of them were ahead of the clock.
    ahead: Option<Timestamp>,
    /// The last event time by which a record has been merged, also if it was ahead of the clock.
    last_ordered: Option<Timestamp>,
}

impl Sequence {
    fn at(position: u64, latest: Option<Timestamp>) -> Self {
        Self {
            scanned: position,
            latest,
            last_ordered: latest,
            ..Self::default()
        }
    }

    #[inline]
    fn first(&self) -> Option<(RecordRef<'_>, Item)> {
        let run = self.runs.front()?;
        let item = run.items.as_slice()[0];
        Some((run.chunk.records.get(item.index), item))
    }

    fn position(&self) -> u64 {
        self.first()
            .map_or(self.scanned, |(record, _)| record.offset())
    }

    fn following_times(&self) -> impl Iterator<Item = Timestamp> {
        let items = self.runs.iter().flat_map(|run| run.items.as_slice());
        items
            .skip(1)
            .take(LOOK_AHEAD_MAX)
            .filter_map(|item| item.time)
    }

    #[inline]
    fn is_jump(&self, time: Timestamp, skew_max: Duration) -> bool {
        self.latest.is_none_or(|latest| time - skew_max > latest)
    }

    /// Decides where the first record is merged, and how far it advances event time.
    ///
    /// A record whose time seems to be wrong advances event time no further than the records that
    /// follow it.
    #[inline]
    fn arrival(&mut self, time: Timestamp, turn: &Turn<'_>) -> Arrival {
        let (now, skew_max) = (turn.now, turn.settings.clock_skew_max);
        let time_max = now + skew_max;
        if self.is_jump(time, skew_max)
            && let Some(earliest) = self.earlier_following_time(time - skew_max)
        {
            if earliest > time_max {
                return Arrival::WITHOUT_TIME;
            }
            return Arrival {
                is_wrong: time - skew_max - turn.settings.grace > earliest,
                ..Arrival::at(earliest)
            };
        }
        if time <= time_max {
            self.ahead = None;
            self.latest = self.latest.max(Some(time));
            self.last_ordered = self.latest;
            return Arrival::at(time);
        }
        // If the producer's clock is always ahead, its times count once the broker's clock has
        // reached them.
        let first = self.ahead.map_or(time, |first| first.min(time));
        let is_reached = first <= time_max;
        self.ahead = Some(if is_reached { time } else { first });
        let is_far = |last: Timestamp| time > last.max(now) + ORDERED_JUMP_MAX;
        let mut moment = Moment::START;
        if !self.last_ordered.is_some_and(is_far) {
            self.last_ordered = Some(time);
            moment = Moment::of_record(time);
        }
        Arrival {
            time: is_reached.then_some(first),
            moment,
            is_wrong: !is_reached,
        }
    }

    /// If the following records show that `time` is too far ahead, returns the earliest of their
    /// times. Late records are ignored.
    ///
    /// In a backlog, the clock may already have passed a wrong time, so only the following records
    /// reveal it. The nearest records decide by majority: distant records are later anyway, and a
    /// single following record may itself have a wrong time.
    fn earlier_following_time(&self, time: Timestamp) -> Option<Timestamp> {
        let in_time = || {
            self.following_times()
                .filter(|following| Some(*following) >= self.latest)
        };
        let mut majority = 0;
        for following in in_time() {
            majority += if following < time { 1 } else { -1 };
            if majority == 2 {
                break;
            }
        }
        if majority > 0 { in_time().min() } else { None }
    }

    /// The bound while there are unread records after `scanned`. It is never [`Moment::END`],
    /// because the merge would then not read them.
    fn unread_bound(&self) -> Moment {
        let last_but_one = Moment::of_timer(Moment::END.time);
        self.scanned_moment.min(self.frontier).min(last_but_one)
    }

    /// Frees the records of this sequence. They are read again when the merge needs them.
    fn evict(&mut self) {
        self.scanned = self.position();
        self.scanned_moment = Moment::START;
        self.runs.clear();
    }
}

/// The context of one *turn*: the slice of a poll in which one task runs.
pub(super) struct Turn<'a> {
    pub(super) settings: &'a Settings,
    /// The broker's clock.
    pub(super) now: Timestamp,
    /// With a waker, the task does not wait for the disk.
    pub(super) waker: Option<&'a Waker>,
    /// Whether the task continues if records were deleted before it has read them.
    pub(super) skips_deleted: bool,
}

impl<'a> Turn<'a> {
    pub(super) fn new<S>(
        settings: &'a Settings,
        functions: &Functions<'_, S>,
        waker: Option<&'a Waker>,
    ) -> Self {
        Self {
            settings,
            now: settings.broker.clock().timestamp(),
            waker,
            skips_deleted: *functions.on_error() != OnError::Stop,
        }
    }
}

/// One partition of one input topic.
pub(super) struct Input {
    log: Partition,
    topic_id: u128,
    reader: Reader,
    /// The log's revision when the positions were last known to be valid.
    revision: Revision,
    /// The first sequence has the records that come from no known process. The sequences of the
    /// writing processes follow, by name and task.
    sequences: Vec<Sequence>,
    /// For each writer, the range of its sequences.
    writers: BTreeMap<String, Range<usize>>,
    /// The end of the log before the outlook was taken. The outlook holds for these records.
    end_before_outlook: u64,
    /// The end of the log after the outlook was taken. All results that are earlier than the
    /// frontiers have smaller offsets.
    end: u64,
    /// See [`Partition::may_lack_records`].
    lacks_records: bool,
    /// See [`InputPosition::stopped_at`].
    stopped_at: Option<u64>,
    /// The highest offset that reads have reached, and the number of offsets without a record that
    /// reads have skipped since the last turn.
    read_end: u64,
    gap_count: u64,
    /// There was a read in this turn.
    has_read: bool,
    buffered: Arc<BufferedBytes>,
}

impl Input {
    pub(super) fn new(
        log: Partition,
        position: &InputPosition,
        latest: Option<Timestamp>,
        buffered: &Arc<BufferedBytes>,
    ) -> Self {
        let mut reader = log.read(position.offset()).level(Durability::Durable);
        let present = reader.revision_at(position.offset());
        let revision = position.revision.unwrap_or(present);
        reader.resume(revision);
        let mut input = Self {
            reader,
            revision,
            log,
            topic_id: position.topic_id,
            sequences: Vec::new(),
            writers: BTreeMap::new(),
            end_before_outlook: 0,
            end: 0,
            lacks_records: false,
            stopped_at: None,
            read_end: position.furthest(),
            gap_count: 0,
            has_read: false,
            buffered: buffered.clone(),
        };
        input.seek(position, latest);
        input
    }

    fn seek(&mut self, position: &InputPosition, latest: Option<Timestamp>) {
        self.sequences = vec![Sequence::at(position.others, latest)];
        self.writers.clear();
        for (writer, offsets) in &position.writers {
            let first = self.sequences.len();
            let sequences = offsets.iter().map(|offset| Sequence::at(*offset, latest));
            self.sequences.extend(sequences);
            self.writers
                .insert(writer.clone(), first..self.sequences.len());
        }
    }

    pub(super) fn topic(&self) -> &Arc<str> {
        &self.log.id().topic
    }

    pub(super) fn position(&self) -> InputPosition {
        let offsets = |range: &Range<usize>| {
            let sequences = self.sequences[range.clone()].iter();
            sequences.map(Sequence::position).collect()
        };
        let writers = self.writers.iter();
        InputPosition {
            topic_id: self.topic_id,
            revision: Some(self.revision),
            stopped_at: self.stopped_at,
            others: self.sequences[0].position(),
            writers: writers
                .map(|(writer, range)| (writer.clone(), offsets(range)))
                .collect(),
        }
    }

    /// Copies the frontiers from the outlook, and gives each task of a new writer a sequence.
    fn apply_outlook(&mut self, outlook: &Outlook) -> Result<()> {
        self.log.check_not_closed()?;
        let topic = self.topic().clone();
        let writers = outlook.writers.iter();
        let writers = writers.filter(|writer| writer.outputs.contains(&*topic));
        for writer in writers.clone() {
            let known_count = self
                .writers
                .get(&writer.name)
                .map_or(0, |range| range.len());
            if known_count < writer.frontiers.len() {
                // Until now, records of these tasks have belonged to the first sequence. So the new
                // sequences begin at its position.
                let mut position = self.position();
                let offsets = position.writers.entry(writer.name.clone()).or_default();
                offsets.resize(writer.frontiers.len(), position.others);
                self.seek(&position, self.sequences[0].latest);
            }
        }
        for sequence in &mut self.sequences {
            sequence.frontier = Moment::END;
            // The clock or the following records may have changed whether the head's time is wrong.
            if !sequence.runs.is_empty() {
                sequence.head.take_if(|head| head.is_wrong);
            }
        }
        let possible_writers = outlook.possible_writers.iter().map(Writer::frontier);
        self.sequences[0].frontier = possible_writers.fold(Moment::END, Moment::min);
        for writer in writers {
            let range = self.writers.get(&writer.name).cloned().unwrap_or_default();
            for (sequence, frontier) in self.sequences[range].iter_mut().zip(&writer.frontiers) {
                sequence.frontier = *frontier;
            }
        }

        // Check this before reading the end offset, so that a concurrent append is not missed.
        self.lacks_records = self.log.may_lack_records();
        self.end = self.log.bounds().stable_end;
        self.has_read = false;
        self.update_revision()
    }

    /// Updates the revision. Fails if the log has lost records that were read already.
    fn update_revision(&mut self) -> Result<()> {
        let positions = self.sequences.iter().map(Sequence::position);
        let present = self.reader.revision_at(positions.min().unwrap_or(0));
        let scanned = self.sequences.iter().map(|sequence| sequence.scanned);
        let read = InputPosition {
            revision: Some(self.revision),
            others: scanned.max().unwrap_or(0),
            ..InputPosition::default()
        };
        let has_changed =
            read.others > self.end || present.truncations != self.revision.truncations;
        if has_changed && read.is_truncated(&self.log) {
            bail!(
                OutOfRange,
                "{} was truncated after it was read up to offset {}. To continue, reset the \
                 offsets of the group",
                self.log.id(),
                read.others
            );
        }
        self.revision = present;
        Ok(())
    }

    /// The earliest moment that the next record of a sequence can have.
    #[inline]
    fn bound(&self, index: usize) -> Moment {
        let sequence = &self.sequences[index];
        match sequence.head {
            Some(head) => head.moment,
            None if sequence.scanned < self.end => sequence.unread_bound(),
            None if index == 0 && self.lacks_records => {
                let last = sequence.latest.map_or(Moment::START, Moment::of_record);
                last.min(sequence.frontier)
            }
            None => sequence.frontier,
        }
    }

    /// Finds the time and the moment of the first record of a sequence.
    #[inline]
    fn find_head(&mut self, index: usize, turn: &Turn<'_>) -> Result<()> {
        let skew_max = turn.settings.clock_skew_max;
        let sequence = &self.sequences[index];
        let item = sequence.runs[0].items.as_slice()[0];
        let has_few_following =
            sequence.runs.len() == 1 && sequence.runs[0].items.len() <= LOOK_AHEAD_MAX;
        if has_few_following
            && sequence.scanned < self.end
            && item
                .time
                .is_some_and(|time| sequence.is_jump(time, skew_max))
        {
            self.read(index, turn)?;
        }
        let sequence = &mut self.sequences[index];
        let mut head = match item.time {
            Some(time) => sequence.arrival(time, turn),
            None => Arrival::WITHOUT_TIME,
        };
        if index > 0 {
            head.moment = item.moment;
        }
        sequence.head = Some(head);
        Ok(())
    }

    /// Reads the next records for one sequence, and shares them with the other sequences whose
    /// positions are in the same range.
    ///
    /// Returns `false` if the records are not durable yet. Then the turn's waker is called later.
    fn read(&mut self, reading: usize, turn: &Turn<'_>) -> Result<bool> {
        let from = self.sequences[reading].scanned;
        let mut end = self.end;
        if self.sequences.len() > SEQUENCES_FOR_SMALL_READS {
            end = end.min(from + SMALL_READ_COUNT);
        }
        self.has_read = true;
        if let Some(waker) = turn.waker {
            if !self.log.poll_readable(from, Durability::Durable, waker)? {
                return Ok(false);
            }
            end = end.min(self.log.bounds().durable_end);
        }
        if self.reader.next_offset() != from {
            self.reader.seek(from);
            self.reader.resume(self.revision);
        }
        let records = match self.reader.next_before(end) {
            Err(error) if error.kind() == ErrorKind::OutOfRange && self.reader.has_missed_any() => {
                return self.skip_deleted(from, turn).map(|()| true);
            }
            records => records?.unwrap_or_default(),
        };
        let to = self.reader.next_offset();
        if to == from {
            bail!(
                OutOfRange,
                "{} has lost the records at offset {from}",
                self.log.id()
            );
        }

        if to > self.read_end {
            let first_new = self.read_end.max(from);
            let mut count = records.len();
            if first_new > from {
                count -= records
                    .iter()
                    .take_while(|record| record.offset() < first_new)
                    .count();
            }
            self.gap_count += to - first_new - count as u64;
            self.read_end = to;
        }

        let has_room = self.buffered.0.load(Relaxed) < READ_AHEAD_BYTES_MAX;
        let items = self.sort_into_sequences(&records, from..to, turn.settings.event_time.as_ref());
        let last_moments = items[1..].iter().filter_map(|items| items.last());
        let last_moment = last_moments.map(|item| item.moment).max();
        let chunk = Chunk::new(records, &self.buffered);
        for (index, (sequence, items)) in self.sequences.iter_mut().zip(items).enumerate() {
            let is_needed = index == reading || sequence.runs.is_empty() || items.is_empty();
            if !(from..to).contains(&sequence.scanned) || !(is_needed || has_room) {
                continue;
            }
            if sequence.runs.is_empty() {
                sequence.head = None;
            }
            sequence.scanned = to;
            // The first sequence takes its bound from the other sequences. If the user stores
            // records in time order, a record after a result is not earlier than that result.
            let moment = match index {
                0 => last_moment,
                _ => items.last().map(|item| item.moment),
            };
            sequence.scanned_moment = moment.unwrap_or(sequence.scanned_moment);
            if !items.is_empty() {
                let (chunk, items) = (chunk.clone(), items.into_iter());
                sequence.runs.push_back(Run { chunk, items });
            }
        }
        Ok(true)
    }

    /// The records that are new to each sequence, out of a read that has covered these `offsets`.
    fn sort_into_sequences(
        &self,
        records: &Records,
        offsets: Range<u64>,
        event_time: Option<&EventTime>,
    ) -> Vec<Vec<Item>> {
        let time_of = |record: &RecordRef<'_>| match event_time {
            Some(event_time) => catch_failure(|| event_time(record)).ok(),
            None => Some(record.timestamp()),
        };
        if self.writers.is_empty() {
            let items = records.iter().enumerate().map(|(index, record)| Item {
                index,
                time: time_of(&record),
                moment: Moment::START,
            });
            return vec![items.collect()];
        }

        let mut items = vec![Vec::new(); self.sequences.len()];
        // Results come in batches of one task, so the last lookup is usually right again.
        let mut last_task: Option<(&[u8], usize)> = None;
        for (index, record) in records.iter().enumerate() {
            let source = Source::of(&record);
            let number = source.as_ref().map_or(0, |source| match last_task {
                Some((task, number)) if task == source.task => number,
                _ => last_task.insert((source.task, self.sequence_of(source))).1,
            });
            let scanned = self.sequences[number].scanned;
            // A sequence that is elsewhere in the log will not take these records.
            if offsets.contains(&scanned) && record.offset() >= scanned {
                let moment = source.and_then(|source| source.moment());
                items[number].push(Item {
                    index,
                    time: time_of(&record),
                    moment: moment.unwrap_or(Moment::START),
                });
            }
        }
        items
    }

    fn sequence_of(&self, source: &Source<'_>) -> usize {
        let find = || {
            let (process, partition) = source.process_and_partition()?;
            self.writers.get(process)?.clone().nth(partition)
        };
        find().unwrap_or(0)
    }

    /// Skips, or fails for, records that were deleted before they were read: the oldest records of
    /// the log, or tombstones.
    fn skip_deleted(&mut self, from: u64, turn: &Turn<'_>) -> Result<()> {
        let (id, start) = (self.log.id(), self.log.log_start_offset());
        let missed = if from < start {
            format!("the offsets from {from} to {start}")
        } else {
            format!("tombstones after offset {from}")
        };
        if !turn.skips_deleted {
            bail!(
                OutOfRange,
                "{id}: {missed} were deleted before they were handled. To continue without them, \
                 reset the offsets of the group, or choose another `on_error`"
            );
        }
        tracing::warn!(
            process = turn.settings.name,
            topic = &*id.topic,
            partition = id.partition,
            missed,
            "the process skips records that were deleted before it has handled them"
        );
        for sequence in &mut self.sequences {
            sequence.scanned = sequence.scanned.max(start);
            if sequence.runs.is_empty() {
                // The head was evicted, and may be among the deleted records.
                sequence.head = None;
            }
        }
        self.reader.seek(start.max(from));
        self.revision.purges = self.reader.revision_at(from).purges;
        Ok(())
    }
}

/// What a task has to do next.
pub(super) enum Next {
    /// Handle the first record of this sequence.
    Record(Place, Arrival),
    /// Wait. No record that is still to come has a moment before this one.
    Wait(Moment),
    /// More records were read. Call [`Inputs::next`] again.
    Continue,
    /// End the turn: the next record was stored after the outlook was taken.
    Outdated,
    /// Wait for a sync of an input.
    Pending,
}

/// A sequence among all inputs. Of two records with the same moment, the smaller place comes first.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(super) input: usize,
    sequence: usize,
}

/// The inputs of a task, in the order in which the user has named them.
pub(super) struct Inputs(pub(super) Vec<Input>);

impl Inputs {
    /// Remembers the end offsets of the inputs. The outlook for the next turn has to be taken
    /// afterwards.
    pub(super) fn note_ends(&mut self) {
        for input in &mut self.0 {
            input.end_before_outlook = input.log.bounds().stable_end;
        }
    }

    pub(super) fn logs(&self) -> impl Iterator<Item = &Partition> {
        self.0.iter().map(|input| &input.log)
    }

    /// In a cluster, the ends of the logs must have been confirmed since `outlook` was taken.
    pub(super) fn begin_turn(&mut self, outlook: &Outlook) -> Result<()> {
        self.0
            .iter_mut()
            .try_for_each(|input| input.apply_outlook(outlook))
    }

    /// Frees records if the process holds too many, beginning with those that are needed last.
    ///
    /// Returns whether the turn has read anything.
    pub(super) fn end_turn(&mut self, incidents: &mut Incidents) -> bool {
        for input in &mut self.0 {
            let is_too_much = || input.buffered.0.load(Relaxed) > BUFFERED_BYTES_MAX;
            if is_too_much() {
                let sequences = input.sequences.iter_mut();
                // Evict only sequences whose head is known. Otherwise the next turn would read the
                // records again just to find the head.
                let mut sequences: Vec<_> = sequences.filter(|one| one.head.is_some()).collect();
                sequences.sort_by_key(|sequence| sequence.head.map(|head| head.moment));
                while let Some(last) = sequences.pop().filter(|_| is_too_much()) {
                    last.evict();
                }
            }
            let gap_count = std::mem::take(&mut input.gap_count);
            if gap_count > 0 && input.log.needs_keys() {
                incidents.add(Incident::Compacted, gap_count, || {
                    input.log.id().to_string()
                });
            }
        }
        self.0.iter().any(|input| input.has_read)
    }

    /// Finds the next record, and reads at most once.
    #[inline]
    pub(super) fn next(&mut self, turn: &Turn<'_>) -> Result<Next> {
        let mut earliest = (Moment::END, None);
        for (input_index, input) in self.0.iter_mut().enumerate() {
            for index in 0..input.sequences.len() {
                let sequence = &input.sequences[index];
                if sequence.head.is_none() && !sequence.runs.is_empty() {
                    input.find_head(index, turn)?;
                }
                let bound = input.bound(index);
                // A record's moment can equal `Moment::END`, so `<` alone would never choose it.
                let is_first_candidate =
                    earliest.1.is_none() && input.sequences[index].head.is_some();
                if bound < earliest.0 || is_first_candidate {
                    let place = Place {
                        input: input_index,
                        sequence: index,
                    };
                    earliest = (bound, Some(place));
                }
            }
        }
        let (bound, Some(place)) = earliest else {
            return Ok(Next::Wait(Moment::END));
        };
        let input = &mut self.0[place.input];
        let sequence = &input.sequences[place.sequence];
        if let Some(head) = sequence.head
            && !sequence.runs.is_empty()
        {
            let end = input.end_before_outlook;
            if sequence.scanned > end && sequence.position() >= end {
                return Ok(Next::Outdated);
            }
            return Ok(Next::Record(place, head));
        }
        if sequence.scanned >= input.end {
            return Ok(Next::Wait(bound));
        }
        let has_read = input.read(place.sequence, turn)?;
        Ok(if has_read {
            Next::Continue
        } else {
            Next::Pending
        })
    }

    /// Remembers that the function has failed for the first record of a sequence.
    pub(super) fn stop_at(&mut self, place: Place) {
        let input = &mut self.0[place.input];
        input.stopped_at = Some(input.sequences[place.sequence].position());
    }

    pub(super) fn positions(&self) -> Vec<InputPosition> {
        self.0.iter().map(Input::position).collect()
    }

    pub(super) fn sequence_count(&self) -> usize {
        self.0.iter().map(|input| input.sequences.len()).sum()
    }

    pub(super) fn lacks_records(&self) -> bool {
        self.0.iter().any(|input| input.lacks_records)
    }

    /// Finds an input that overwrites the event times of an upstream process with the append time.
    pub(super) fn restamped_input(&self) -> Option<&Input> {
        let mut written = self.0.iter().filter(|input| !input.writers.is_empty());
        written.find(|input| input.log.settings().timestamps == TimestampSource::Append)
    }

    /// The first record of a sequence, and its event time if the user's function has found one.
    #[inline]
    pub(super) fn first(&self, place: Place) -> (RecordRef<'_>, Option<Timestamp>) {
        let sequence = &self.0[place.input].sequences[place.sequence];
        let (record, item) = sequence.first().expect("the sequence has a head");
        (record, item.time)
    }

    #[inline]
    pub(super) fn pop(&mut self, place: Place) {
        let sequence = &mut self.0[place.input].sequences[place.sequence];
        sequence.head = None;
        let items = &mut sequence.runs[0].items;
        items.next();
        if items.len() == 0 {
            sequence.runs.pop_front();
        }
    }

    /// The latest time among the records that are held back, as far as their times are trusted.
    pub(super) fn held_back_time(&self) -> Option<Timestamp> {
        let sequences = self
            .0
            .iter()
            .flat_map(|input| input.sequences.iter().enumerate());
        let times = sequences.filter_map(|(index, sequence)| match index {
            0 => sequence.head?.time,
            // The writer has reached this time. The event time of the result itself may be earlier.
            _ => Some(sequence.head?.moment.time),
        });
        times.max()
    }

    /// Whether an input has records that the last turn has not handled.
    pub(super) fn holds_back(&self) -> bool {
        self.0.iter().any(|input| {
            let mut sequences = input.sequences.iter();
            sequences.any(|sequence| sequence.position() < input.end)
        })
    }

    /// Whether records were appended since the last turn. If not, `waker` is called when they are.
    pub(super) fn poll_appended(&self, waker: &Waker) -> bool {
        self.0.iter().any(|input| {
            // Ignore the error of a failed partition. It gets no more records, and a read of its
            // remaining records reports the error.
            let appended = input
                .log
                .poll_readable(input.end, Durability::Written, waker);
            appended.unwrap_or(false)
        })
    }

    pub(super) fn forget(&self, waker: &Waker) {
        self.0.iter().for_each(|input| input.log.forget(waker));
    }
}

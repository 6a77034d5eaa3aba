//! A bounded search through the partitions of a topic, which can be continued.
//!
//! The result is a merge of the partitions by time that keeps the order of each partition. An
//! ordinary merge would hold a batch of every partition in memory. This one reads one partition
//! after the other, and keeps only the best records so far. When a better record pushes one out,
//! the cursor of that partition moves back to it. So the next page misses nothing.

use super::handler::to_json;
use crate::broker::partition::{Freshness, Partition};
use crate::broker::topic::Topic;
use crate::record::{RecordRef, Records, Timestamp};
use crate::sys::receipt::Durability;
use crate::{Error, Result};
use memchr::memmem::Finder;
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::{ControlFlow, Range};
use std::str::FromStr;

/// The most bytes of JSON for the records of a response.
pub(super) const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The bytes of records that a request searches. Its partitions share them equally.
const SEARCH_BYTES_MAX: usize = 16 << 20;
/// A request begins no further partition after it has read this much. A partition can exceed its
/// share, because a batch is always read whole.
pub(super) const READ_BYTES_MAX: usize = 64 << 20;
/// The cost of a record in addition to its bytes, so that empty records also use up the budget.
const RECORD_COST_BYTES: usize = 32;
/// A backward scan reads a range of offsets into memory. It aims for a range of this size.
const WINDOW_BYTES: usize = 256 << 10;
/// A backward scan abandons a range that exceeds this size, and tries a shorter one.
const WINDOW_BYTES_MAX: usize = 2 << 20;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Direction {
    Forward,
    Backward,
}

impl FromStr for Direction {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "forward" => Ok(Self::Forward),
            "backward" => Ok(Self::Backward),
            _ => Err("expected forward or backward"),
        }
    }
}

/// A position in each partition, written as `0:42,1:7`.
///
/// A position lies before the record with its offset, in both directions. A partition that is
/// missing was added later, so its position is the start of its log.
#[derive(Clone, Default)]
pub(super) struct Cursor(BTreeMap<u32, u64>);

impl FromStr for Cursor {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = |entry: &str| {
            let (partition, offset) = entry.split_once(':')?;
            Some((partition.parse().ok()?, offset.parse().ok()?))
        };
        let positions: Option<_> = text.split_terminator(',').map(parse).collect();
        positions
            .map(Self)
            .ok_or("expected partitions and offsets, such as 0:42,1:7")
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (partition, offset)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(formatter, "{separator}{partition}:{offset}")?;
        }
        Ok(())
    }
}

impl Serialize for Cursor {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Where a scan begins.
pub(super) enum Start {
    /// The start of the log for a forward scan, and its end for a backward scan.
    Edge,
    Offset(u64),
    Time(Timestamp),
    Cursor(Cursor),
}

/// Which records a scan returns. The default is all.
#[derive(Default)]
pub(super) struct Filter<'a> {
    pub(super) key: Option<&'a [u8]>,
    /// Finds a text in lower case.
    pub(super) text: Option<Finder<'a>>,
}

impl Filter<'_> {
    fn matches(&self, record: &RecordRef<'_>) -> bool {
        let has_text = |text: &Finder<'_>| {
            parts(record).any(|part| text.find(&part.to_ascii_lowercase()).is_some())
        };
        self.key.is_none_or(|key| record.key() == Some(key))
            && self.text.as_ref().is_none_or(has_text)
    }
}

/// The key, the value, and the names and values of the headers.
fn parts<'a>(record: &RecordRef<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let headers = record
        .headers()
        .flat_map(|header| [Some(header.name.as_bytes()), header.value]);
    let own = [record.key(), Some(record.value())];
    own.into_iter().chain(headers).flatten()
}

fn cost(record: RecordRef<'_>) -> usize {
    RECORD_COST_BYTES + parts(&record).map(|part| part.len() + 1).sum::<usize>()
}

/// What to search for.
pub(super) struct Scan<'a> {
    pub(super) topic: &'a Topic,
    pub(super) partitions: Range<u32>,
    pub(super) direction: Direction,
    pub(super) start: Start,
    pub(super) until: Option<Cursor>,
    pub(super) filter: Filter<'a>,
    pub(super) count_max: usize,
    /// The number of scans that share the limits of one request.
    pub(super) shared_by: usize,
}

/// The result of a scan.
pub(super) struct Page<T> {
    pub(super) records: Vec<T>,
    /// Where the scan began.
    pub(super) start: Cursor,
    /// Where the next page begins.
    pub(super) next: Cursor,
    /// Whether the scan stopped at a limit, and not at the end of the records.
    pub(super) has_more: bool,
    pub(super) read_bytes: usize,
    /// The partitions that could not be read to their end, and why.
    pub(super) errors: Vec<(u32, Error)>,
    /// A message for each partition in which the requested start offset does not exist.
    pub(super) notices: Vec<String>,
}

/// The place of a record in the result. Lower ranks come first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The latest time of the partition so far, or the complement of the earliest time in a
    /// backward scan. So it never decreases within a partition, whatever its timestamps are.
    time: i64,
    partition: u32,
    /// How many records of the partition the scan has seen before this one.
    index: u64,
}

struct Candidate<T> {
    view: T,
    json_len: usize,
    /// The position from which a scan finds this record first.
    position: u64,
}

/// A scan in progress.
struct Merge<'a, T> {
    scan: &'a Scan<'a>,
    show: fn(&RecordRef<'_>) -> T,
    best: BTreeMap<Rank, Candidate<T>>,
    /// The sum of `json_len` in `best`.
    json_len: usize,
    /// Records from this rank on belong to a later page. All ranks in `best` are lower.
    cutoff: Option<Rank>,
    page: Page<T>,
}

impl Scan<'_> {
    /// Searches until the page is full or the limit of work is reached.
    pub(super) fn run<T: Serialize>(&self, show: fn(&RecordRef<'_>) -> T) -> Page<T> {
        let start = match &self.start {
            Start::Cursor(cursor) => cursor.clone(),
            // A partition that cannot be opened must not lose its place in a series of scans.
            _ => self.until.clone().unwrap_or_default(),
        };
        let mut merge = Merge {
            scan: self,
            show,
            best: BTreeMap::new(),
            json_len: 0,
            cutoff: None,
            page: Page {
                records: Vec::new(),
                next: start.clone(),
                start,
                has_more: false,
                read_bytes: 0,
                errors: Vec::new(),
                notices: Vec::new(),
            },
        };
        for partition in self.partitions.clone() {
            if let Err(error) = merge.add_partition(partition) {
                merge.page.errors.push((partition, error));
            }
        }
        let mut page = merge.page;
        page.has_more |= merge.cutoff.is_some();
        page.records = merge.best.into_values().map(|it| it.view).collect();
        page
    }
}

impl<T: Serialize> Merge<'_, T> {
    fn add_partition(&mut self, partition: u32) -> Result<()> {
        let log = self.scan.topic.open_partition(partition)?;
        let offsets = self.offsets_to_read(partition, &log)?;
        if offsets.is_empty() {
            return Ok(());
        }
        if self.page.read_bytes >= READ_BYTES_MAX {
            self.page.has_more = true;
            return Ok(());
        }
        let direction = self.scan.direction;
        let mut budget = SEARCH_BYTES_MAX / self.scan.shared_by / self.scan.partitions.len();
        let mut rank = Rank {
            time: i64::MIN,
            partition,
            index: 0,
        };
        let mut read_bytes = 0;
        let visit = |record: RecordRef<'_>| {
            let (millis, offset) = (record.timestamp().as_millis(), record.offset());
            let (time, before, after) = match direction {
                Direction::Forward => (millis, offset, offset + 1),
                Direction::Backward => (!millis, offset + 1, offset),
            };
            rank.time = rank.time.max(time);
            if budget == 0 && rank.index > 0 {
                // This partition may have more matches that come before those of the others.
                self.cut_off(rank);
            }
            if self.cutoff.is_some_and(|cutoff| rank >= cutoff) {
                return ControlFlow::Break(());
            }
            budget = budget.saturating_sub(cost(record));
            self.page.next.0.insert(partition, after);
            if self.scan.filter.matches(&record) {
                self.add_match(rank, before, &record);
            }
            rank.index += 1;
            // Adding this record may have overfilled the page, and moved the cutoff.
            match self.cutoff {
                Some(cutoff) if rank > cutoff => ControlFlow::Break(()),
                _ => ControlFlow::Continue(()),
            }
        };
        let (outcome, end) = match direction {
            Direction::Forward => (forward(&log, &offsets, &mut read_bytes, visit), offsets.end),
            Direction::Backward => {
                let outcome = backward(&log, &offsets, &mut read_bytes, visit);
                (outcome, offsets.start)
            }
        };
        self.page.read_bytes += read_bytes;
        if outcome?.is_continue() {
            self.page.next.0.insert(partition, end);
        }
        Ok(())
    }

    /// Finds where the scan of a partition begins and ends, and sets the cursors to the beginning.
    fn offsets_to_read(&mut self, partition: u32, log: &Partition) -> Result<Range<u64>> {
        let scan = self.scan;
        // With neither a leader nor a replica, the log would look shorter than it is, or empty.
        Partition::refresh_bounds([log], Freshness::Recent)?;
        let known = log.bounds();
        let first = known.start;
        // Reading beyond the durable offset would cause a sync.
        let end = match scan.topic.options().read_level {
            Durability::Durable => known.durable_end.max(first),
            Durability::Written => known.end,
        };
        // The cursor must not pass records that an open transaction holds back.
        let end = log
            .held_back_from()
            .map_or(end, |stable| end.min(stable).max(first));
        let position_in = |cursor: &Cursor| cursor.0.get(&partition).copied().unwrap_or(first);
        let wanted = match &scan.start {
            Start::Edge if scan.direction == Direction::Forward => first,
            Start::Edge => end,
            Start::Offset(offset) => *offset,
            Start::Time(time) => log.offset_for_time(*time)?.map_or(end, |it| it.min(end)),
            Start::Cursor(cursor) => position_in(cursor),
        };
        let position = wanted.max(first).min(end);
        if position != wanted {
            let edge = if wanted < first { "begins" } else { "ends" };
            self.page.notices.push(format!(
                "partition {partition} has no offset {wanted}: it {edge} at {position}"
            ));
        }
        self.page.start.0.insert(partition, position);
        self.page.next.0.insert(partition, position);
        let until = scan.until.as_ref().map(position_in);
        Ok(match scan.direction {
            Direction::Forward => position..until.unwrap_or(end).min(end),
            Direction::Backward => until.unwrap_or(first).max(first)..position,
        })
    }

    fn add_match(&mut self, rank: Rank, position: u64, record: &RecordRef<'_>) {
        let view = (self.show)(record);
        let json_len = to_json(&view).len() + 1;
        self.json_len += json_len;
        let candidate = Candidate {
            view,
            json_len,
            position,
        };
        self.best.insert(rank, candidate);
        let json_len_max = RESPONSE_BYTES_MAX / self.scan.shared_by;
        // One record is returned whatever its size, so that each page makes progress.
        while (self.best.len() > self.scan.count_max
            || self.best.len() > 1 && self.json_len > json_len_max)
            && let Some((&worst, _)) = self.best.last_key_value()
        {
            self.cut_off(worst);
        }
    }

    /// Leaves all records from this rank on to a later page.
    fn cut_off(&mut self, rank: Rank) {
        self.cutoff = Some(self.cutoff.map_or(rank, |cutoff| cutoff.min(rank)));
        for (rank, candidate) in self.best.split_off(&rank).into_iter().rev() {
            self.json_len -= candidate.json_len;
            self.page.next.0.insert(rank.partition, candidate.position);
        }
    }
}

/// Visits the records with these offsets in order, and adds their sizes to `read_bytes`.
fn forward(
    log: &Partition,
    offsets: &Range<u64>,
    read_bytes: &mut usize,
    mut visit: impl FnMut(RecordRef<'_>) -> ControlFlow<()>,
) -> Result<ControlFlow<()>> {
    let mut reader = log.read(offsets.start);
    while reader.next_offset() < offsets.end
        && let Some(records) = reader.next_before(offsets.end)?
    {
        *read_bytes += records.iter().map(cost).sum::<usize>();
        if records.iter().try_for_each(&mut visit).is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Like [`forward`], but from the last record to the first.
///
/// A log can only be read forward. So this reads a window of offsets, visits it in reverse, and
/// moves the window back. The width adapts to the size of the records and to gaps in the offsets.
fn backward(
    log: &Partition,
    offsets: &Range<u64>,
    read_bytes: &mut usize,
    mut visit: impl FnMut(RecordRef<'_>) -> ControlFlow<()>,
) -> Result<ControlFlow<()>> {
    let mut end = offsets.end;
    let mut width = 1_u64;
    'windows: while end > offsets.start {
        let start = end.saturating_sub(width).max(offsets.start);
        let mut reader = log.read(start);
        let mut window: Vec<Records> = Vec::new();
        let mut len = 0;
        while reader.next_offset() < end {
            let result = if len > WINDOW_BYTES_MAX {
                Err(error!(TooLarge, "the window is full"))
            } else {
                reader.next_before(end)
            };
            match result {
                Ok(Some(records)) => {
                    let records_len = records.iter().map(cost).sum::<usize>();
                    len += records_len;
                    *read_bytes += records_len;
                    window.push(records);
                }
                Ok(None) => break,
                Err(error) if end - start == 1 => return Err(error),
                // A narrower window fits into memory, or has only the records after the damage.
                Err(_) => {
                    width = (reader.next_offset() - start).clamp(1, (end - start) / 2);
                    continue 'windows;
                }
            }
        }
        let records: Vec<_> = window.iter().flatten().collect();
        if records
            .into_iter()
            .try_rfold((), |(), it| visit(it))
            .is_break()
        {
            return Ok(ControlFlow::Break(()));
        }
        end = start;
        if len < WINDOW_BYTES {
            width = width.saturating_mul(4);
        }
    }
    Ok(ControlFlow::Continue(()))
}

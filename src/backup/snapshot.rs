//! The files of one partition at one moment, opened beside the writer.
//!
//! The writer renames, replaces and removes files, but an open file stays readable. Only a
//! truncation changes stored batches in place, so whoever copies them has to verify the copy.

use super::{ATTEMPTS_MAX, changed};
use crate::Result;
use crate::record::{BatchRef, RecordRef, TopicPartition};
use crate::storage::log::Plan;
use crate::storage::log::state::{State, StateFile, Synced};
use crate::storage::segment::{Frames, HEADER_LEN, Name, Segment};
use crate::sys::disk::{Directory, File};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The header of a segment. It has a random salt, so it identifies the file under all its names.
pub(super) type Header = [u8; HEADER_LEN as usize];

/// The segments of a partition, without a gap from its start to its end.
#[derive(Default)]
pub(super) struct Snapshot {
    pub(super) state: State,
    pub(super) synced: Option<Synced>,
    pub(super) parts: Vec<Part>,
}

/// One segment of a [`Snapshot`].
#[derive(Clone)]
pub(super) struct Part {
    pub(super) name: Name,
    pub(super) header: Header,
    pub(super) offsets: Range<u64>,
    /// The position behind the last batch.
    pub(super) end: u32,
    /// `None` if the file was closed, to save file descriptors.
    open: Option<OpenSegment>,
}

#[derive(Clone)]
pub(super) struct OpenSegment {
    pub(super) segment: Arc<Segment>,
    pub(super) file: Arc<dyn File>,
}

impl OpenSegment {
    pub(super) fn new(directory: &dyn Directory, name: Name) -> Result<Self> {
        let file = directory.open_read_only(&name.to_string())?;
        let segment = Segment::open(file.clone(), name)?;
        Ok(Self { segment, file })
    }
}

impl Part {
    /// Opens a complete segment.
    pub(super) fn open_complete(directory: &dyn Directory, name: Name) -> Result<Self> {
        let file = directory.open_read_only(&name.to_string())?;
        let segment = Segment::open_to_end(file.clone(), name)?;
        Self::new(name, OpenSegment { segment, file })
    }

    fn new(name: Name, open: OpenSegment) -> Result<Self> {
        let mut header = [0; _];
        open.file.read_at(&mut header, 0)?;
        Ok(Self {
            name,
            header,
            offsets: open.segment.base_offset..open.segment.next_offset(),
            end: open.segment.end(),
            open: Some(open),
        })
    }

    /// The open file.
    pub(super) fn open(&self) -> Result<&OpenSegment> {
        let closed = || changed("a segment is needed that was not kept open");
        self.open.as_ref().ok_or_else(closed)
    }

    pub(super) fn close(&mut self) {
        self.open = None;
    }

    /// The positions of the last batch. They are empty if there is none.
    pub(super) fn last_batch(&self) -> Result<Range<u32>> {
        if self.offsets.is_empty() {
            return Ok(HEADER_LEN..HEADER_LEN);
        }
        self.batch_before(self.offsets.end)
    }

    /// The positions of the batch that ends at `offset`.
    fn batch_before(&self, offset: u64) -> Result<Range<u32>> {
        let segment = &self.open()?.segment;
        let mut frames = Frames::new(segment.position_of(offset - 1)?);
        while frames.next(segment, self.end)?.is_some() {
            if frames.batch().next_offset() == offset {
                return Ok(frames.batch_position()..frames.position);
            }
        }
        Err(frames.damage(segment, offset - 1).into())
    }
}

impl Snapshot {
    /// Opens the segments of a partition. Complete ones stay open only if they are `needed`.
    ///
    /// The snapshot ends behind the last good batch, and not at the mark of the last sync: a power
    /// cut can lose that mark although the records were acknowledged.
    pub(super) fn take(
        directory: &Arc<dyn Directory>,
        needed: impl Fn(&Part) -> bool,
    ) -> Result<Self> {
        let mut complete = BTreeMap::new();
        let mut first = StateFile::read(directory.clone())?.get();
        let mut error = changed("the segments change too fast");
        for _ in 0..ATTEMPTS_MAX {
            match Self::try_take(directory, first, &mut complete, &needed) {
                Ok(Some(snapshot)) => return Ok(snapshot),
                Ok(None) => {}
                // A file that is renamed or removed at this moment looks missing or damaged.
                Err(failure) if super::may_pass(&failure) => {
                    error = failure;
                    first = StateFile::read(directory.clone())?.get();
                    complete.clear();
                }
                Err(failure) => return Err(failure),
            }
        }
        Err(error)
    }

    /// Returns `None` if it had to add segments to `complete`. Those must be opened before the end
    /// is found, or compaction could have removed records in favor of records behind the end.
    ///
    /// `first` is the state from before the first segment was opened.
    fn try_take(
        directory: &Arc<dyn Directory>,
        first: State,
        complete: &mut BTreeMap<Name, Part>,
        needed: &dyn Fn(&Part) -> bool,
    ) -> Result<Option<Self>> {
        let state = StateFile::read(directory.clone())?;
        let opened = RefCell::new(Vec::new());
        let plan = Plan::make(&state, false, &|name| {
            let open = OpenSegment::new(&**directory, name)?;
            opened.borrow_mut().push(open.clone());
            Ok(open.segment)
        })?;
        if let Some(damage) = &plan.damage {
            return Err(damage.clone());
        }

        let mut parts = Vec::new();
        let known_count = complete.len();
        for name in plan.complete_names() {
            if let Some(part) = complete.get(&name) {
                parts.push(part.clone());
                continue;
            }
            let mut part = Part::open_complete(&**directory, name)?;
            if !needed(&part) {
                part.close();
            }
            complete.insert(name, part);
        }
        if complete.len() > known_count {
            return Ok(None);
        }
        for open in opened.into_inner() {
            let mut tails = plan.tails.iter();
            if tails.any(|tail| Arc::ptr_eq(tail, &open.segment)) {
                parts.push(Part::new(Name::Tail(open.segment.sequence), open)?);
            }
        }
        for pair in parts.windows(2) {
            if pair[0].offsets.end != pair[1].offsets.start {
                let (name, end) = (pair[0].name, pair[0].offsets.end);
                bail!(Corrupt, "{name}: no good batch follows at offset {end}");
            }
        }

        // An old file with a value must not be combined with a new file that lacks its tombstone.
        let last = StateFile::read(directory.clone())?.get();
        if (last.truncations, last.purges) != (first.truncations, first.purges) {
            return Err(changed("the log was truncated, or tombstones were removed"));
        }
        let mut snapshot = Self {
            // What `first` says of compaction is true for all files that were opened since.
            state: State {
                generation: 0,
                cut_at: None,
                log_start: state.get().log_start,
                has_producers: last.has_producers,
                ..first
            },
            synced: state.synced,
            parts,
        };
        snapshot.state.log_start = snapshot.state.log_start.min(snapshot.end());
        Ok(Some(snapshot))
    }

    /// Like [`Snapshot::take`], but keeps no file open.
    pub(super) fn describe(directory: &Arc<dyn Directory>) -> Result<Self> {
        let mut snapshot = Self::take(directory, |_| false)?;
        snapshot.parts.iter_mut().for_each(Part::close);
        Ok(snapshot)
    }

    pub(super) fn start(&self) -> u64 {
        self.state.log_start
    }

    pub(super) fn end(&self) -> u64 {
        let last = self.parts.last();
        last.map_or(self.start(), |last| last.offsets.end)
    }

    /// Calls `visit` for each record from `from` on, with the first offset of its batch.
    pub(super) fn read(
        &self,
        id: &TopicPartition,
        from: u64,
        mut visit: impl FnMut(u64, RecordRef<'_>) -> Result<()>,
    ) -> Result<()> {
        self.visit_frames(from, |frames| {
            let batch_start = frames.batch().base_offset();
            let records = frames.decode(id)?;
            let mut wanted = records.iter().filter(|record| record.offset() >= from);
            wanted.try_for_each(|record| visit(batch_start, record))
        })
    }

    /// Calls `visit` for each batch, from the one that holds `from` on.
    pub(super) fn read_batches(
        &self,
        from: u64,
        mut visit: impl FnMut(BatchRef<'_>),
    ) -> Result<()> {
        self.visit_frames(from, |frames| {
            visit(frames.batch());
            Ok(())
        })
    }

    fn visit_frames(
        &self,
        from: u64,
        mut visit: impl FnMut(&mut Frames) -> Result<()>,
    ) -> Result<()> {
        for part in self.parts.iter().filter(|part| part.offsets.end > from) {
            let segment = &part.open()?.segment;
            let mut frames = Frames::new(segment.position_of(from)?);
            let mut next_offset = part.offsets.start;
            while frames.position < part.end {
                if frames.next(segment, part.end)?.is_none() {
                    return Err(frames.damage(segment, next_offset).into());
                }
                next_offset = frames.batch().next_offset();
                if next_offset > from {
                    visit(&mut frames)?;
                }
            }
        }
        Ok(())
    }

    /// Leaves out the records from `offset` on. A batch has to begin there.
    pub(super) fn cut(&mut self, offset: u64) -> Result<()> {
        if offset >= self.end() {
            return Ok(());
        }
        self.parts.retain(|part| part.offsets.start <= offset);
        let least = self.start().max(self.state.last_cut);
        // Compaction may have removed records in favor of any record in a complete segment.
        let last = self.parts.last_mut();
        let Some(last) = last.filter(|last| !last.name.is_complete() && offset >= least) else {
            return Err(changed(
                "a segment was completed behind the end of the backup",
            ));
        };
        last.end = if offset == last.offsets.start {
            HEADER_LEN
        } else {
            last.batch_before(offset)?.end
        };
        last.offsets.end = offset;
        Ok(())
    }
}

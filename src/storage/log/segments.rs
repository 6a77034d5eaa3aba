//! The list of the segments of a log.

use crate::Result;
use crate::storage::segment::{Name, Segment};
use crate::sys::clock::Timestamp;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};

/// What is known about a segment without opening it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentFacts {
    pub(crate) bytes: u64,
    /// When the last batch was appended, in seconds of the log's clock.
    pub(crate) last_append: u32,
    /// No record has a later timestamp.
    pub(crate) max_timestamp: Timestamp,
}

/// One entry of a [`SegmentSet`].
pub(super) struct Slot {
    /// The name under which a reader opens the file. The writer renames the segments that it has
    /// open, and updates this name before it closes them.
    pub(super) name: Name,
    /// The file is open as long as the writer or a reader uses it.
    open: Weak<Segment>,
    /// Cached at the first use, unless the segment still grows.
    facts: Option<SegmentFacts>,
}

impl Slot {
    pub(super) fn closed(name: Name) -> Self {
        Self {
            name,
            open: Weak::new(),
            facts: None,
        }
    }

    pub(super) fn open(segment: &Arc<Segment>) -> Self {
        Self {
            open: Arc::downgrade(segment),
            ..Self::closed(segment.name())
        }
    }

    /// Empties the file if a reader has it open, so that the reader does not keep its space.
    pub(super) fn revoke(&self) {
        if let Some(segment) = self.open.upgrade() {
            segment.revoke();
        }
    }
}

/// The segments of a log by their base offsets. Each segment ends where the next one begins.
///
/// Segments are added at the end, removed at the start, and replaced by compaction.
#[derive(Default)]
pub(super) struct SegmentSet {
    slots: Mutex<BTreeMap<u64, Slot>>,
}

impl SegmentSet {
    pub(super) fn is_empty(&self) -> bool {
        self.slots.lock().is_empty()
    }

    pub(super) fn base_offsets(&self) -> Vec<u64> {
        self.slots.lock().keys().copied().collect()
    }

    /// The base offset and the name of each segment, in order.
    pub(super) fn list(&self) -> Vec<(u64, Name)> {
        let slots = self.slots.lock();
        slots
            .iter()
            .map(|(base, slot)| (*base, slot.name))
            .collect()
    }

    /// The offsets of each complete segment that begins at or after `from`, in order.
    pub(super) fn complete_from(&self, from: u64) -> Vec<Range<u64>> {
        let slots = self.slots.lock();
        std::iter::zip(slots.range(from..), slots.range(from..).skip(1))
            .take_while(|((_, slot), _)| slot.name.is_complete())
            .map(|((start, _), (end, _))| *start..*end)
            .collect()
    }

    pub(super) fn first_base_offset(&self) -> Option<u64> {
        self.slots.lock().keys().next().copied()
    }

    /// The base offset and the name of the last segment.
    pub(super) fn last(&self) -> Option<(u64, Name)> {
        let slots = self.slots.lock();
        let (base_offset, slot) = slots.last_key_value()?;
        Some((*base_offset, slot.name))
    }

    pub(super) fn has_base_offset(&self, offset: u64) -> bool {
        self.slots.lock().contains_key(&offset)
    }

    pub(super) fn has_name(&self, name: Name) -> bool {
        self.slots.lock().values().any(|slot| slot.name == name)
    }

    /// Replaces the whole list, and returns the old one.
    pub(super) fn reset(&self, slots: BTreeMap<u64, Slot>) -> BTreeMap<u64, Slot> {
        std::mem::replace(&mut self.slots.lock(), slots)
    }

    /// Adds the segment that the writer appends to. If the writer has reopened the last segment,
    /// this replaces its slot: a handle that a reader has opened earlier would keep the old end.
    pub(super) fn push(&self, segment: &Arc<Segment>) {
        let mut slots = self.slots.lock();
        debug_assert!(slots.range(segment.base_offset + 1..).next().is_none());
        slots.insert(segment.base_offset, Slot::open(segment));
    }

    /// Records the present name of a segment that the writer is about to close.
    pub(super) fn update_name(&self, segment: &Segment) {
        if let Some(slot) = self.slots.lock().get_mut(&segment.base_offset) {
            slot.name = segment.name();
        }
    }

    /// Takes out the complete segments that end at or before `offset`. The last segment stays.
    pub(super) fn take_before(&self, offset: u64) -> Vec<Slot> {
        let mut slots = self.slots.lock();
        let mut taken = Vec::new();
        while slots.keys().nth(1).is_some_and(|next| *next <= offset)
            && let Some(first) = slots.first_entry()
            && first.get().name.is_complete()
        {
            taken.push(first.remove());
        }
        taken
    }

    /// Replaces the complete segments with these `offsets` by the file `name`, and returns them.
    ///
    /// `rename` has to put the file in place. It runs under the lock, so that no reader opens the
    /// new file for an old slot.
    pub(super) fn replace(
        &self,
        offsets: Range<u64>,
        name: Name,
        rename: impl FnOnce() -> Result<()>,
    ) -> Result<Vec<Slot>> {
        let mut slots = self.slots.lock();
        rename()?;
        debug_assert!(slots.contains_key(&offsets.start) && slots.contains_key(&offsets.end));
        let bases: Vec<_> = slots
            .range(offsets.clone())
            .map(|(base, _)| *base)
            .collect();
        let replaced = bases.iter().filter_map(|base| slots.remove(base)).collect();
        slots.insert(offsets.start, Slot::closed(name));
        Ok(replaced)
    }

    /// The segment that holds `offset`, or `None` if the first segment begins later.
    ///
    /// If the segment is not open, `open` is called under the lock, so that no other file takes its
    /// place meanwhile.
    ///
    /// # Errors
    /// `Corrupt` if the segment does not end where the next one begins, unless `extent` allows it.
    pub(super) fn find(
        &self,
        offset: u64,
        extent: Extent,
        open: impl FnOnce(Name) -> Result<Arc<Segment>>,
    ) -> Result<Option<Arc<Segment>>> {
        let mut slots = self.slots.lock();
        let next_base = slots.range(offset + 1..).next().map(|(base, _)| *base);
        let Some((_, slot)) = slots.range_mut(..=offset).next_back() else {
            return Ok(None);
        };
        if let Some(segment) = slot.open.upgrade() {
            return Ok(Some(segment));
        }
        let segment = open(slot.name)?;
        if let Some(next_base) = next_base {
            let ends_early = (offset + 1..next_base).contains(&segment.next_offset());
            if ends_early && extent == Extent::UpToOffset {
                // The slot does not keep this handle, so that other callers find the damage.
                return Ok(Some(segment));
            }
            segment.check_end(next_base)?;
        }
        slot.open = Arc::downgrade(&segment);
        Ok(Some(segment))
    }

    pub(super) fn cached_facts(&self, base_offset: u64) -> Option<SegmentFacts> {
        self.slots.lock().get(&base_offset)?.facts
    }

    /// Caches the facts of a segment that does not grow, unless another file has replaced it.
    pub(super) fn cache_facts(&self, segment: &Arc<Segment>, facts: SegmentFacts) {
        if let Some(slot) = self.slots.lock().get_mut(&segment.base_offset)
            && std::ptr::eq(slot.open.as_ptr(), &**segment)
        {
            slot.facts = Some(facts);
        }
    }

    /// The cached facts of the complete segments, for [`SegmentSet::restore_facts`].
    pub(super) fn save_facts(&self) -> Vec<(u64, Name, SegmentFacts)> {
        let slots = self.slots.lock();
        slots
            .iter()
            .filter(|(_, slot)| slot.name.is_complete())
            .filter_map(|(base, slot)| Some((*base, slot.name, slot.facts?)))
            .collect()
    }

    /// Fills the cache again after a reset that has found the same files.
    pub(super) fn restore_facts(&self, saved: Vec<(u64, Name, SegmentFacts)>) {
        let mut slots = self.slots.lock();
        for (base_offset, name, facts) in saved {
            if let Some(slot) = slots.get_mut(&base_offset)
                && slot.name == name
            {
                slot.facts = Some(facts);
            }
        }
    }
}

/// How much of a segment has to be intact for the caller of [`SegmentSet::find`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    Whole,
    /// Records after the wanted offset may be missing.
    UpToOffset,
}

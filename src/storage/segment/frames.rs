//! The frame before each batch, and the cursor that reads and verifies the batches of a segment.

use super::{Damage, READ_LEN, Segment, align, u32_at, u64_at};
use crate::Result;
use crate::record::{
    BATCH_HEADER_LEN, BatchRef, Chain, Entry, FRAME_ALIGN, FRAME_LEN, Records, RecordsBuilder,
    TopicPartition,
};
use std::ops::Range;
use std::sync::Arc;

/// The 16 bytes in front of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Frame {
    /// The length of the batch.
    pub(crate) len: u32,
    /// When the batch was stored, the file had been synced up to this position, and all earlier
    /// segments as well.
    pub(crate) synced: u32,
    /// When the batch was appended, by the clock of the log.
    pub(crate) time: u32,
}

/// The frame, and offset, length, epoch, magic and checksum of the batch.
pub(super) const CHECKED_LEN: usize = FRAME_LEN + 21;

impl Frame {
    /// The bytes of the frame for the batch in `framed`.
    #[inline(always)]
    pub(super) fn to_bytes(self, framed: &[u8], salt: u64, position: u32) -> [u8; FRAME_LEN] {
        let check = self.check(
            framed.first_chunk().expect("a batch has a header"),
            salt,
            position,
        );
        [check, self.len, self.synced, self.time]
            .map(u32::to_le_bytes)
            .as_flattened()
            .try_into()
            .expect("four numbers")
    }

    /// The frame at the start of `bytes`, if a batch was stored there.
    #[inline(always)]
    pub(super) fn get(bytes: &[u8], segment: &Segment, position: u32) -> Option<Self> {
        let bytes = bytes.first_chunk::<CHECKED_LEN>()?;
        let frame = Self {
            len: u32_at(bytes, 4),
            synced: u32_at(bytes, 8),
            time: u32_at(bytes, 12),
        };
        let is_good = u32_at(bytes, 0) == frame.check(bytes, segment.salt, position)
            || !segment.has_header && BatchRef::len(&bytes[FRAME_LEN..]) == frame.len as usize;
        (is_good && frame.len as usize >= BATCH_HEADER_LEN).then_some(frame)
    }

    /// A checksum of all that is decided when a batch is stored: file, position, frame, offset,
    /// epoch, and the batch's own checksum.
    #[inline(always)]
    fn check(self, framed: &[u8; CHECKED_LEN], salt: u64, position: u32) -> u32 {
        let seed = salt ^ u64::from(position);
        let mix = |a: u64, b: u64| {
            let product = u128::from(a) * u128::from(b);
            (product as u64) ^ ((product >> 64) as u64)
        };
        // Two independent products take half the time of a chain. The last two words overlap.
        let first = mix(
            u64::from(self.len) ^ seed,
            (u64::from(self.synced) | u64::from(self.time) << 32) ^ seed,
        );
        let second = mix(u64_at(framed, 16) ^ seed, u64_at(framed, 24) ^ seed);
        let hash = mix(first ^ seed, second ^ u64_at(framed, 29));
        // The result is never 0, so that zeros are not taken for a batch.
        (hash >> 32) as u32 | 1
    }

    /// The length of frame and batch.
    pub(super) fn framed_len(self) -> usize {
        FRAME_LEN.saturating_add(self.len as usize)
    }

    /// The batch behind this frame, which stands at the start of `bytes`. `None`: it is damaged, or
    /// a part of it is missing.
    #[inline(always)]
    pub(super) fn batch(self, bytes: &[u8]) -> Option<BatchRef<'_>> {
        BatchRef::verify(bytes.get(FRAME_LEN..self.framed_len())?)
    }
}

/// Reads the batches of one segment in order, and verifies each.
pub(crate) struct Frames {
    /// Where the next frame begins.
    pub(crate) position: u32,
    /// Bytes of the file from `buffer_start` on. Frames before `position` may be overwritten.
    buffer: Arc<Vec<u8>>,
    buffer_start: u32,
    /// Where the frame of the current batch lies in the buffer.
    current: usize,
    /// The number of records that the last read has returned. The next read is likely to return as
    /// many.
    count_before: usize,
    /// Nothing after this position is read ahead, so that a read of few records takes little time
    /// and memory.
    wanted_end: Option<u32>,
}

impl Frames {
    pub(crate) fn new(position: u32) -> Self {
        Self {
            position,
            buffer: Arc::default(),
            buffer_start: 0,
            current: 0,
            count_before: 0,
            wanted_end: None,
        }
    }

    /// Goes to the next batch. Returns `None` if there is no good one here, or if it does not end
    /// before `end`.
    pub(crate) fn next(&mut self, segment: &Segment, end: u32) -> Result<Option<Frame>> {
        let at = self.fill(segment, FRAME_LEN + BATCH_HEADER_LEN, end)?;
        let Some(frame) = Frame::get(&self.buffer[at..], segment, self.position) else {
            return Ok(None);
        };
        let at = self.fill(segment, frame.framed_len(), end)?;
        if frame.batch(&self.buffer[at..]).is_none() {
            return Ok(None);
        }
        self.current = at;
        self.position = align(self.position + frame.framed_len() as u32);
        Ok(Some(frame))
    }

    /// Goes to the next good batch, past all damage. Returns `None` if none follows before `end`.
    pub(crate) fn find(&mut self, segment: &Segment, end: u32) -> Result<Option<Frame>> {
        while self.position < end {
            match self.next(segment, end)? {
                None => self.skip(segment, end)?,
                frame => return Ok(frame),
            };
        }
        Ok(None)
    }

    /// Why there is no good batch for `offset` at the position.
    pub(crate) fn damage(&self, segment: &Segment, offset: u64) -> Damage {
        segment.damage(self.position, offset, "there is no good batch".to_owned())
    }

    /// The current batch.
    pub(crate) fn batch(&self) -> BatchRef<'_> {
        BatchRef::verified(&self.buffer, self.current)
    }

    /// Where the frame of the current batch begins in the file.
    pub(crate) fn batch_position(&self) -> u32 {
        self.buffer_start + self.current as u32
    }

    /// The records of the current batch.
    pub(crate) fn decode(&self, partition: &TopicPartition) -> Result<Records> {
        Records::decode(partition, &self.buffer, self.current)
    }

    /// Reads records with these `offsets`: those of the first batch that has some, and of all
    /// others that the same read has brought.
    ///
    /// Returns `None` if the segment has no good batch for them here. `is_aborted` is asked about
    /// each batch of a transaction, and the records of an aborted one are left out.
    pub(crate) fn records(
        &mut self,
        segment: &Segment,
        offsets: Range<u64>,
        id: &TopicPartition,
        is_aborted: &dyn Fn(BatchRef<'_>) -> bool,
    ) -> Result<Option<Records>> {
        let end = segment.end();
        self.wanted_end = (offsets.end < segment.next_offset())
            .then(|| segment.position_behind(offsets.end))
            .flatten();
        loop {
            let position = self.position;
            if position >= end
                || self.next(segment, end)?.is_none()
                || self.batch().base_offset() > offsets.start
            {
                self.position = position;
                return self.records_behind_damage(segment, offsets, id, is_aborted);
            }
            if self.batch().next_offset() > offsets.start {
                break;
            }
        }
        let (mut entries, first, first_end) = (
            Vec::with_capacity(self.count_before),
            self.batch_position(),
            self.batch().next_offset(),
        );
        if !self
            .batch()
            .decode_in_place(&self.buffer, self.current, &mut entries)
        {
            return self
                .copy_records(segment, offsets, id, is_aborted)
                .map(Some);
        }
        let mut next_offset = offsets.end;
        if first_end > offsets.end {
            // A later call may want the rest of the batch.
            self.position = first;
        } else if first_end < offsets.end {
            let mut chain = Chain::default();
            next_offset = self.decode_following(segment, offsets.end, &mut entries, &mut chain);
            if !chain.is_good(&self.buffer) {
                // One of the batches is damaged, and the chain has overwritten their frames. So the
                // file is read again, this time for the first half of the batches.
                *self = Self::new(first);
                return self.records(
                    segment,
                    offsets.start..first_end.midpoint(next_offset),
                    id,
                    is_aborted,
                );
            }
        }
        self.count_before = entries.len();
        Ok(Some(Records::new(
            id,
            &self.buffer,
            entries,
            offsets.start..next_offset,
        )))
    }

    /// Like [`Frames::records`], if the current batch cannot be decoded where it lies.
    ///
    /// This stops before a later batch that has an error. So the caller gets the good batches
    /// first, and the next read finds the error.
    #[cold]
    fn copy_records(
        &mut self,
        segment: &Segment,
        offsets: Range<u64>,
        id: &TopicPartition,
        is_aborted: &dyn Fn(BatchRef<'_>) -> bool,
    ) -> Result<Records> {
        let mut builder = RecordsBuilder::default();
        let add = |builder: &mut RecordsBuilder, batch: BatchRef<'_>| {
            if batch.is_transactional() && is_aborted(batch) {
                return Ok(());
            }
            builder.push(batch)
        };
        add(&mut builder, self.batch())?;
        let mut next_offset = self.batch().next_offset();
        let end = segment.end();
        let stop = end.min(self.position.saturating_add(READ_LEN as u32));
        while next_offset < offsets.end && self.position < stop && builder.bytes_len() < READ_LEN {
            let position = self.position;
            let is_added = matches!(self.next(segment, end), Ok(Some(_)))
                && self.batch().base_offset() == next_offset
                && add(&mut builder, self.batch()).is_ok();
            if !is_added {
                self.position = position;
                break;
            }
            next_offset = self.batch().next_offset();
        }
        if next_offset > offsets.end {
            // A later call may want the rest of the batch.
            self.position = self.batch_position();
        }
        Ok(builder.finish(id, offsets.start..next_offset.min(offsets.end)))
    }

    /// Decodes the batches that follow on the current one in the buffer, up to the offset `until`.
    /// Returns the offset behind them.
    ///
    /// The batches are added to `chain`, which overwrites their frames and verifies all checksums
    /// together. This stops before a batch that is wrong in another way. So the caller gets the
    /// good batches first, and a later read finds the error.
    #[inline(never)]
    fn decode_following(
        &mut self,
        segment: &Segment,
        until: u64,
        entries: &mut Vec<Entry>,
        chain: &mut Chain,
    ) -> u64 {
        let (start, mut next_offset) = (self.buffer_start, self.batch().next_offset());
        // Records share the buffer only if the last call has left some of its batches.
        let (buffer, mut at) = (
            &mut Arc::make_mut(&mut self.buffer)[..],
            (self.position - start) as usize,
        );
        while let Some(bytes) = buffer.get(at..)
            && let Some(frame) = Frame::get(bytes, segment, start + at as u32)
            && let Some(batch) = bytes
                .get(FRAME_LEN..frame.framed_len())
                .and_then(BatchRef::unverified)
            && batch.base_offset() == next_offset
            && let batch_end = batch.next_offset()
            && batch_end <= until
            && batch.decode_in_place(buffer, at, entries)
        {
            chain.add(buffer, at..at + frame.framed_len());
            (at, next_offset) = (align((at + frame.framed_len()) as u32) as usize, batch_end);
        }
        self.position = start + at as u32;
        next_offset
    }

    /// Continues at the next good batch, if the damage before it cannot hold the first wanted
    /// offset.
    #[cold]
    fn records_behind_damage(
        &mut self,
        segment: &Segment,
        offsets: Range<u64>,
        id: &TopicPartition,
        is_aborted: &dyn Fn(BatchRef<'_>) -> bool,
    ) -> Result<Option<Records>> {
        let position = self.position;
        let is_passed = self.find(segment, segment.end())?.is_some()
            && self.batch().base_offset() <= offsets.start;
        self.position = if is_passed {
            self.batch_position()
        } else {
            position
        };
        if is_passed {
            self.records(segment, offsets, id, is_aborted)
        } else {
            Ok(None)
        }
    }

    /// Goes to the next position at which a frame can begin. Returns whether only zeros were
    /// skipped.
    pub(crate) fn skip(&mut self, segment: &Segment, end: u32) -> Result<bool> {
        const WORD: usize = FRAME_ALIGN;
        let at = self.fill(segment, WORD, end)?;
        let rest = &self.buffer[at..];
        if rest.len() < WORD {
            // The end of the file.
            self.position = end;
            return Ok(rest.iter().all(|byte| *byte == 0));
        }
        // Megabytes of zeros may be reserved, and whole blocks are compared much faster than words.
        let zeros = rest
            .chunks_exact(1024)
            .take_while(|block| **block == [0; 1024])
            .count()
            * (1024 / WORD);
        let zeros = zeros
            + rest[zeros * WORD..]
                .chunks_exact(WORD)
                .take_while(|word| **word == [0; WORD])
                .count();
        self.position += (zeros.max(1) * WORD) as u32;
        Ok(zeros > 0)
    }

    /// Reads `len` bytes from the position on, or fewer if `end` comes before. Returns where they
    /// begin in the buffer.
    fn fill(&mut self, segment: &Segment, len: usize, end: u32) -> Result<usize> {
        // A position before the buffer becomes a large number, so the sum needs more than 32 bits.
        let at = self.position.wrapping_sub(self.buffer_start);
        if u64::from(at) + len as u64 <= self.buffer.len() as u64 {
            Ok(at as usize)
        } else {
            self.read(segment, len, end).map(|()| 0)
        }
    }

    #[cold]
    fn read(&mut self, segment: &Segment, least: usize, end: u32) -> Result<()> {
        let wanted = self
            .wanted_end
            .and_then(|end| end.checked_sub(self.position))
            .map_or(READ_LEN, |len| len as usize);
        let len = least
            .max(wanted.min(READ_LEN))
            .min(end.saturating_sub(self.position) as usize);
        // Records that were read share the buffer, as long as the user keeps them.
        if Arc::get_mut(&mut self.buffer).is_none_or(|buffer| buffer.len() < len) {
            self.buffer = Arc::new(vec![0; len]);
        }
        let buffer = Arc::get_mut(&mut self.buffer).expect("it is not shared");
        buffer.truncate(len);
        let count = loop {
            match segment.file.read_at(buffer, self.position.into()) {
                // A place that the disk cannot read must not hide the good batches before it.
                Err(_) if buffer.len() > least => buffer.truncate((buffer.len() / 2).max(least)),
                count => break count?,
            }
        };
        buffer.truncate(count);
        self.buffer_start = self.position;
        Ok(())
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use super::*;
    use crate::record::{Batch, Record, Timestamp, TimestampSource};
    use crate::storage::segment::{HEADER_LEN, INDEX_STEP};
    use crate::sys::disk::{SimDisk, Window};

    /// A reader goes back when it has searched behind damage in vain.
    #[test]
    fn the_position_may_lie_just_before_the_buffer() -> Result<()> {
        let segment = Segment::create(&*SimDisk::new(1).root(), None)?.start(None, 0, 1)?;
        let mut batch = Batch::new();
        batch.push(&Record::new("a"));
        batch.finish(Timestamp::default(), TimestampSource::Producer)?;
        segment.append(&mut Window::default(), batch.framed(0), 0)?;
        let mut frames = Frames::new(HEADER_LEN + FRAME_ALIGN as u32);
        assert!(frames.next(&segment, segment.end())?.is_none());
        frames.position = HEADER_LEN;
        assert!(frames.next(&segment, segment.end())?.is_some());
        Ok(())
    }

    /// The records keep the buffer as long as the program keeps them.
    #[test]
    fn a_read_of_few_records_takes_little_memory() -> Result<()> {
        let (segment, mut batch) = (
            Segment::create(&*SimDisk::new(1).root(), None)?.start(None, 0, 1)?,
            Batch::new(),
        );
        for offset in 0..2000 {
            batch.push(&Record::new(&[7; 100]));
            batch.finish(Timestamp::default(), TimestampSource::Producer)?;
            segment.append(&mut Window::default(), batch.framed(offset), 0)?;
            batch.clear();
        }
        for offset in 0..1990 {
            let mut frames = Frames::new(segment.position_of(offset)?);
            let records = frames
                .records(
                    &segment,
                    offset..offset + 10,
                    &TopicPartition::default(),
                    &|_| false,
                )?
                .expect("they are good");
            assert!(
                records
                    .iter()
                    .map(|record| record.offset())
                    .eq(offset..offset + 10)
            );
            assert!(
                frames.buffer.len() <= 3 * INDEX_STEP as usize,
                "{} bytes for offset {offset}",
                frames.buffer.len()
            );
        }
        Ok(())
    }
}

//! Shows what a file of a partition contains.
//!
//! This module needs the feature `cli`.
//!
//! ```
//! use annals::dump::{Detail, dump};
//! use annals::{Partition, Record};
//!
//! # let directory = std::env::temp_dir().join(format!("annals-dump-{}", std::process::id()));
//! let partition = Partition::open(&directory)?;
//! partition.append([Record::new("a"), Record::new("b")]).wait()?;
//!
//! let mut lines = Vec::new();
//! dump(directory.join("tail-1"), Detail::Batches, &mut |part| lines.push(part.to_string()))?;
//! assert!(lines[1].starts_with("48 batch base_offset=0 records=2 next_offset=2 "), "{lines:?}");
//! # partition.close()?;
//! # std::fs::remove_dir_all(directory)?;
//! # Ok::<(), annals::Error>(())
//! ```

use crate::record::{BatchProducer, BatchRef, Compression, Outcome, RecordRef};
use crate::storage::log::journal::{self, FileName};
use crate::storage::log::state::{self, State, Synced};
use crate::storage::segment::{self, Frame, Frames, HEADER_LEN, Name, Segment};
use crate::sys::disk::{Directory, File, RealDirectory};
use crate::{Error, Result};
use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// How much of a segment is shown.
///
#[doc = example!(segment)]
/// let mut lines = Vec::new();
/// dump(&segment, Detail::Records, &mut |part| lines.push(part.text))?;
/// assert!(lines.iter().any(|line| line.ends_with("value=42")));
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// The batches of the segment.
    Batches,
    /// The batches, and the records in each batch.
    Records,
}

/// A part of a file.
///
/// It is displayed as a line: `48 batch base_offset=0 records=2`.
///
#[doc = example!(segment)]
/// let mut parts = Vec::new();
/// dump(&segment, Detail::Batches, &mut |part| parts.push(part))?;
/// assert!(parts[0].to_string().starts_with("0 header "));
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Part {
    /// The position of the first byte.
    pub position: u64,
    /// The kind of the part, and its fields.
    pub text: String,
    /// Whether these bytes are damaged.
    pub is_damage: bool,
}

impl fmt::Display for Part {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.position, self.text)
    }
}

/// Calls `show` with each part of the file at `path`.
///
/// The file is a segment, the file `state` of a partition, or a journal file of a broker.
///
/// Nothing is locked or changed. If a process writes to the file, the last part may be incomplete.
///
#[doc = example!(segment)]
/// let mut is_damaged = false;
/// dump(&segment, Detail::Batches, &mut |part| is_damaged |= part.is_damage)?;
/// assert!(!is_damaged);
#[doc = example!(end)]
///
/// # Errors
/// Damage is not an error. It is shown as a part.
/// - `NotFound`: there is no such file.
/// - `InvalidInput`: the file is neither a segment nor a file `state`.
/// - `Unsupported`: another version of annals has written it.
pub fn dump(path: impl AsRef<Path>, detail: Detail, show: &mut dyn FnMut(Part)) -> Result<()> {
    let given = path.as_ref().display();
    // On Windows, some drives cannot tell the canonical path.
    let absolute = |_| std::fs::metadata(&path).and(std::path::absolute(&path));
    let path = (path.as_ref().canonicalize().or_else(absolute))
        .map_err(|error| Error::from(error).at(&given))?;
    let other = || {
        error!(
            InvalidInput,
            "{given} is neither a segment nor a file `state` of annals"
        )
    };
    let (Some(parent), Some(name), true) = (path.parent(), path.file_name(), path.is_file()) else {
        return Err(other());
    };
    let name = name.to_string_lossy();
    let directory = RealDirectory::open(parent)?;
    if let Some(name) = FileName::parse(&name) {
        return dump_journal(&directory, name, show);
    }
    let file = directory.open_read_only(&name)?;
    let mut start = [0; 24];
    file.read_at(&mut start, 0)?;
    let segment_name = Name::parse(&name);
    if segment_name.is_some() || start.starts_with(segment::MAGIC) {
        // A copy can have any name. The header has the number of the segment.
        let sequence = u64::from_le_bytes(*start.last_chunk().expect("24 bytes"));
        dump_segment(
            file,
            segment_name.unwrap_or(Name::Tail(sequence)),
            detail,
            show,
        )
    } else if start.starts_with(state::COPY_MAGIC)
        || name == state::NAME && !start.starts_with(b"annalcls")
    {
        dump_state(&*file, show)
    } else {
        Err(other())
    }
}

fn part(position: impl Into<u64>, text: String) -> Part {
    Part {
        position: position.into(),
        text,
        is_damage: false,
    }
}

fn damage(position: impl Into<u64>, why: impl fmt::Display) -> Part {
    Part {
        position: position.into(),
        text: format!("damage why=\"{why}\""),
        is_damage: true,
    }
}

fn dump_journal(
    directory: &dyn Directory,
    name: FileName,
    show: &mut dyn FnMut(Part),
) -> Result<()> {
    let damaged_at = journal::file::read(directory, name, &mut |entry| {
        let (id, place) = (entry.key.id, entry.place);
        let text = format!(
            "entry topic={} partition={} sequence={} start={} end={} next_offset={}",
            id.topic.escape_debug(),
            id.partition,
            place.mark.sequence,
            place.start,
            place.mark.end,
            place.mark.next_offset
        );
        show(part(entry.position as u64, text));
    })?;
    if let Some(position) = damaged_at {
        show(damage(position as u64, "there is no good group"));
    }
    Ok(())
}

fn dump_segment(
    file: Arc<dyn File>,
    name: Name,
    detail: Detail,
    show: &mut dyn FnMut(Part),
) -> Result<()> {
    let (segment, header_damage) = Segment::open_damaged(file, name)?;
    if segment.is_prepared() {
        show(no_batch(&segment, 0..segment.file_len()?, false)?);
        return Ok(());
    }
    let (sequence, base_offset, previous_end) =
        (segment.sequence, segment.base_offset, segment.previous_end);
    let header =
        format!("header sequence={sequence} base_offset={base_offset} previous_end={previous_end}");
    show(header_damage.map_or_else(|| part(0_u32, header), |why| damage(0_u32, why)));
    let is_sealed = segment.read_sealed()?;
    let end = if is_sealed {
        segment.end()
    } else {
        segment.file_len()?
    };
    let (mut frames, mut position) = (Frames::new(HEADER_LEN), HEADER_LEN);
    while position < end {
        let mut frame = frames.find(&segment, end)?;
        if !is_sealed && frame.is_some() && frames.batch_position() > position {
            // A writer may have filled the gap since it was read.
            frames = Frames::new(position);
            frame = frames.find(&segment, end)?;
        }
        let found_at = frame.map_or(end, |_| frames.batch_position());
        if found_at > position {
            show(no_batch(
                &segment,
                position..found_at,
                is_sealed || name.is_complete() || frame.is_some(),
            )?);
        }
        let Some(frame) = frame else { break };
        show(part(found_at, batch_text(frame, frames.batch())));
        if detail == Detail::Records {
            match frames.decode(&("", 0).into()) {
                Ok(records) => records
                    .iter()
                    .for_each(|record| show(part(found_at, record_text(&record)))),
                Err(error) => show(damage(found_at, error)),
            }
        }
        position = frames.position;
    }
    if is_sealed {
        let (next_offset, max_timestamp) =
            (segment.next_offset(), segment.max_timestamp().as_millis());
        show(part(
            end,
            format!("index next_offset={next_offset} max_timestamp={max_timestamp}"),
        ));
    }
    Ok(())
}

/// Describes bytes without a good batch. They are damaged if a batch follows, or if the segment is
/// sealed or complete.
fn no_batch(segment: &Segment, range: Range<u32>, is_damage: bool) -> Result<Part> {
    let bytes = range.len();
    if is_damage {
        return Ok(damage(
            range.start,
            format_args!("{bytes} bytes are no good batch"),
        ));
    }
    let (mut rest, mut is_free) = (Frames::new(range.start), true);
    while is_free && rest.position < range.end {
        is_free = rest.skip(segment, range.end)?;
    }
    // This file alone does not tell whether an incomplete batch is a torn write or damage.
    let what = if is_free { "free" } else { "incomplete" };
    Ok(part(range.start, format!("{what} bytes={bytes}")))
}

fn batch_text(frame: Frame, batch: BatchRef<'_>) -> String {
    let (base_offset, next_offset, count) =
        (batch.base_offset(), batch.next_offset(), batch.count());
    let (base_timestamp, max_timestamp) =
        (batch.base_timestamp(), batch.max_timestamp().as_millis());
    let Frame { len, synced, .. } = frame;
    let mut text = format!(
        "batch base_offset={base_offset} records={count} next_offset={next_offset} bytes={len} synced={synced} \
         base_timestamp={base_timestamp} max_timestamp={max_timestamp}"
    );
    match batch.compression() {
        Ok(Compression::None) => {}
        Ok(compression) => text += &format!(" compression={compression}"),
        Err(_) => text += " compression=unknown",
    }
    if let Some(BatchProducer {
        id,
        epoch,
        base_sequence,
    }) = batch.producer()
    {
        text += &format!(" producer_id={id} producer_epoch={epoch} base_sequence={base_sequence}");
    }
    if batch.is_transactional() {
        text += " transactional=true";
    }
    if batch.is_control() {
        text += " control=true";
    }
    if let Some(marker) = batch.marker() {
        let outcome = match marker.outcome {
            Outcome::Aborted => "abort",
            Outcome::Committed => "commit",
        };
        text += &format!(" marker={outcome} transaction={}", marker.transaction);
    }
    text
}

fn record_text(record: &RecordRef<'_>) -> String {
    let mut text = format!(
        "record offset={} timestamp={}",
        record.offset(),
        record.timestamp().as_millis()
    );
    if let Some(key) = record.key() {
        text += &format!(" key={}", quoted(key));
    }
    text += &if record.is_tombstone() {
        " tombstone=true".to_owned()
    } else {
        format!(" value={}", quoted(record.value()))
    };
    for header in record.headers() {
        text += &format!(" header={}", quoted(header.name.as_bytes()));
        text += &header
            .value
            .map_or_else(String::new, |value| format!("={}", quoted(value)));
    }
    text
}

/// Bytes as text. It is quoted if it is empty, or has a space or a quote.
fn quoted(bytes: &[u8]) -> String {
    let text = bytes.escape_ascii().to_string();
    if text.is_empty() || text.contains([' ', '"']) {
        format!("\"{text}\"")
    } else {
        text
    }
}

fn dump_state(file: &dyn File, show: &mut dyn FnMut(Part)) -> Result<()> {
    let (copies, marks) = state::read_blocks(file)?;
    let copy_text = |state: State| {
        let State {
            generation,
            log_start,
            cut_at,
            truncations,
            last_cut,
            ..
        } = state;
        let cut_at = cut_at.map_or_else(String::new, |offset| format!(" cut_at={offset}"));
        let mut text = format!(
            "copy generation={generation} log_start={log_start} truncations={truncations} last_cut={last_cut}{cut_at}"
        );
        let State {
            compacted_to,
            purge_to,
            purge_since,
            purges,
            ..
        } = state;
        if compacted_to > 0 {
            text += &format!(
                " compacted_to={compacted_to} purge_to={purge_to} purge_since={purge_since} purges={purges}"
            );
        }
        if state.has_producers {
            text += " has_producers=true";
        }
        text
    };
    let mark_text = |Synced {
                         number,
                         mark,
                         time,
                         time_of_day,
                     }| {
        let (max_timestamp, time_of_day) =
            (mark.max_timestamp.as_millis(), time_of_day.as_millis());
        format!(
            "mark number={number} sequence={} last_batch={} end={} next_offset={} max_timestamp={max_timestamp} time={time} \
             time_of_day={time_of_day}",
            mark.sequence, mark.last_batch, mark.end, mark.next_offset
        )
    };
    let has_copy = copies.iter().any(Option::is_some);
    let texts = copies
        .map(|copy| copy.map(copy_text))
        .into_iter()
        .chain(marks.map(|mark| mark.map(mark_text)));
    for (number, text) in (0..).zip(texts) {
        let position = number * state::BLOCK_LEN;
        match text {
            Some(text) => show(part(position, text)),
            None if number < 2 => show(damage(position, "this is no good copy of the state")),
            None if has_copy => show(part(position, "unused".to_owned())),
            None => {}
        }
    }
    Ok(())
}

//! Damage: listing all of it, and copying everything good to a new log.
//!
//! Each offset of a log belongs to a batch, also if its record was removed. So damage is where a
//! batch begins behind the offset that comes next. This needs neither the index nor the headers nor
//! the file `state`.

use crate::error::unless;
use crate::record::{BatchRef, FRAME_LEN, Isolation, TopicPartition, empty_batch};
use crate::storage::log::follow::RETRIES_MAX;
use crate::storage::log::recovery::Plan;
use crate::storage::log::state::{State, StateFile};
use crate::storage::log::transactions::TransactionIndex;
use crate::storage::log::{Log, LogReader, Shared, SharedOptions};
use crate::storage::segment::{Damage, Frames, HEADER_LEN, Name, Segment};
use crate::storage::settings::TopicOptions;
use crate::sys::disk::{Directory, Window};
use crate::sys::receipt::Durability;
use crate::sys::schedule::{self, Maintenance};
use crate::{Cause, ErrorKind, Result};
use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;

/// Lists all damage of a log. `progress` gets the offset after each good batch.
pub(crate) fn verify(log: &Arc<Log>, progress: &mut dyn FnMut(u64)) -> Result<Vec<Damage>> {
    let mut damage = find_damage(log, progress)?;
    // Files that change while they are read can look damaged. Only what is found again is damage.
    for _ in 0..RETRIES_MAX {
        if damage.is_empty() {
            break;
        }
        log.forget_tails();
        let before = log.lock_upkeep().state.get();
        let again = find_damage(log, progress)?;
        damage.retain(|damage| again.iter().any(|other| other.offset == damage.offset));
        log.refresh()?;
        let after = log.lock_upkeep().state.get();
        // A truncation or a compaction may have hit the same offset each time. A deletion cannot.
        let was_only_deleted = after.log_start > before.log_start
            && after.truncations == before.truncations
            && after.compacted_to == 0;
        if after == before || was_only_deleted {
            break;
        }
    }
    if !damage.is_empty() && log.refuses_writes() {
        // The files may lack records that the partition still knows.
        return Err(log.health.refusal());
    }
    Ok(damage)
}

const UNFINISHED: Name = Name::Tail(0);

/// Copies all good records to the empty directory `to`, and returns the offsets that are lost.
pub(crate) fn repair(
    from: Arc<dyn Directory>,
    to: Arc<dyn Directory>,
    progress: &mut dyn FnMut(u64),
) -> Result<Vec<Range<u64>>> {
    let lock = |directory: &dyn Directory| schedule::lock(directory, Maintenance::Background);
    // A source that this process cannot write to is not locked.
    let _locks = (unless(ErrorKind::ReadOnly, lock(&*from))?, lock(&*to)?);
    if !to.names()?.is_empty() {
        bail!(
            AlreadyExists,
            "{} has files: the copy needs a directory that is new or empty",
            to.path().display()
        );
    }
    let options = SharedOptions {
        maintenance: Maintenance::Manual,
        ..SharedOptions::default()
    };
    let shared = Shared::start(options, None)?;
    let log = Log::open(
        from.clone(),
        TopicPartition::default(),
        TopicOptions::default(),
        &shared,
    )?;
    // An empty file of this name is damage, so nobody opens the copy before it is complete.
    to.create(&UNFINISHED.to_string())?;
    to.sync()?;
    let mut copy = Copy {
        directory: to,
        segment: None,
        is_full: true,
        has_producers: false,
    };
    let mut survey = Survey {
        end: sound_end(&log)?,
        left_out: find_transactions(&log)?,
        copy: Some(&mut copy),
        progress: Some(progress),
        ..Survey::default()
    };
    survey.read(&from)?;
    let Survey { start, lost, .. } = survey;
    copy.finish(start, StateFile::read(from)?.get())?;
    Ok(lost)
}

/// Reads all files to find the transactions in doubt, unless the log is known to have none.
fn find_transactions(log: &Log) -> Result<TransactionIndex> {
    let mut survey = Survey {
        end: sound_end(log)?,
        ..Survey::default()
    };
    if log.producer_state.is_used() || !log.lock_upkeep().state.exists {
        survey.read(&log.directory)?;
    }
    Ok(survey.transactions)
}

/// Reads all files once.
fn find_damage(log: &Arc<Log>, progress: &mut dyn FnMut(u64)) -> Result<Vec<Damage>> {
    log.ensure_readable()?;
    log.refresh()?;
    let truncations = log.bounds.truncation_count();
    let mut damage = log.shared.with_files(|| {
        let mut survey = Survey {
            end: sound_end(log)?,
            progress: Some(&mut *progress),
            ..Survey::default()
        };
        survey.read(&log.directory).map(|()| survey.damage)
    })?;
    if damage.is_empty() {
        damage.extend(damage_without_loss(log)?);
    }
    log.shared.with_files(|| log.ensure_same_topic())?;
    // Records that were truncated meanwhile are not missing.
    if let Some(end) = log.exact_truncation_since(truncations) {
        damage.retain(|damage| damage.offset < end);
    }
    Ok(damage)
}

/// Finds damage that stops a writer or a reader although no record is missing: a file from an older
/// backup, or damage among deleted records.
fn damage_without_loss(log: &Arc<Log>) -> Result<Option<Damage>> {
    let (offset, known) = (log.bounds.start(), log.lock_upkeep().damage.clone());
    let read = |at: u64| {
        LogReader::new(log, at)
            .until(at.saturating_add(1))
            .level(Durability::Written)
            .isolation(Isolation::ReadUncommitted)
            .next()?
            .err()
    };
    let errors = log
        .segments
        .base_offsets()
        .into_iter()
        .filter_map(|base_offset| read(base_offset.max(offset)));
    // Readers leave this check to the writer, because it reads whole files.
    let merged = log.shared.with_files(|| {
        if !log
            .segments
            .list()
            .iter()
            .any(|(_, name)| matches!(name, Name::Merged(..)))
        {
            return Ok(());
        }
        let open = |name| Segment::open(log.open_file(name)?, name);
        Plan::list(&StateFile::read(log.directory.clone())?, &open)?.check_merged(&open)
    });
    for error in known.into_iter().chain(merged.err()).chain(errors) {
        match error.kind() {
            ErrorKind::Corrupt => {
                let message =
                    format!("no record is known to be lost, but the log needs a repair: {error}");
                let (file, position) = match error.cause() {
                    Some(Cause::DamagedFile { file, position, .. }) => (file.clone(), *position),
                    _ => ("state".to_owned(), 0),
                };
                return Ok(Some(Damage {
                    file,
                    position,
                    offset,
                    message,
                }));
            }
            // The writer has removed these records meanwhile, or they are compressed.
            ErrorKind::NotFound | ErrorKind::OutOfRange | ErrorKind::Unsupported => {}
            _ => return Err(error),
        }
    }
    Ok(None)
}

/// The end of the log, or `None` if it ends before damage.
fn sound_end(log: &Log) -> Result<Option<u64>> {
    let upkeep = log.lock_upkeep();
    let is_damaged = upkeep.damage.is_some() || log.has_damage_after_end(&upkeep)?;
    Ok((!is_damaged).then(|| log.bounds.end()))
}

/// Reads all files of a log in the order of their offsets, and goes on behind damage.
#[derive(Default)]
struct Survey<'a> {
    /// Where the log ends. `None`: it ends before damage, so everything good that follows belongs
    /// to it as well.
    end: Option<u64>,
    /// The offset of the first record that is not deleted.
    start: u64,
    next_offset: u64,
    /// The file and the position where the batch with this offset should be.
    place: Option<(Name, u32)>,
    damage: Vec<Damage>,
    lost: Vec<Range<u64>>,
    /// What the batches and the gaps so far say about transactions.
    transactions: TransactionIndex,
    /// The batches that are in doubt in this index count as lost. A copy shows no damage, so the
    /// next marker of their producer would decide about them.
    left_out: TransactionIndex,
    /// Where all good batches go.
    copy: Option<&'a mut Copy>,
    /// Gets `next_offset` after each good batch.
    progress: Option<&'a mut dyn FnMut(u64)>,
}

impl Survey<'_> {
    fn read(&mut self, directory: &Arc<dyn Directory>) -> Result<()> {
        // The sequence and the first offset of the last segment.
        let mut last = None;
        let (mut names, mut prepared) = (Vec::new(), Vec::new());
        loop {
            let state = StateFile::read(directory.clone())?;
            let limit = state
                .get()
                .cut_at
                .into_iter()
                .chain(self.end)
                .min()
                .unwrap_or(u64::MAX);
            let log_start = state.get().log_start.min(limit);
            self.next_offset = self.next_offset.max(log_start);
            if last.is_none() {
                self.start = log_start;
            }
            let mut name = next_name(&mut names, last, limit);
            if !name.is_some_and(|name| name.is_complete() && name.order().1 == self.next_offset) {
                // A writer may create, rename and remove files meanwhile. So the list is good only
                // while complete files follow without a gap.
                names = directory
                    .names()?
                    .iter()
                    .filter_map(|name| Name::parse(name))
                    .collect();
                names.retain(|name| !prepared.contains(name));
                names.sort_unstable_by_key(|name| Reverse(name.order()));
                name = next_name(&mut names, last, limit);
            }
            let mut end = None;
            if let Some(Name::Complete(later) | Name::Merged(later, _)) = name
                && later > self.next_offset
                && let Some(tail) =
                    next_tail(&**directory, &names, last)?.filter(|tail| tail.base_offset < later)
            {
                // The missing file is there, under the name that it had before it was complete.
                (name, end) = (Some(tail.name()), Some(later));
            }
            let Some(name) = name.filter(|_| self.next_offset < limit) else {
                return self.finish(&state, limit, last);
            };
            // A file that is not found was renamed or deleted since the directory was listed.
            let Some(file) = unless(
                ErrorKind::NotFound,
                directory.open_read_only(&name.to_string()),
            )?
            else {
                continue;
            };
            let (segment, header_damage) = Segment::open_damaged(file, name)?;
            if segment.is_prepared() {
                // If an older backup has left it, files with records follow.
                prepared.push(name);
                continue;
            }
            let (sequence, base_offset) = match (name, &header_damage) {
                (_, None) => (segment.sequence, Some(segment.base_offset)),
                // It may be left over from a compaction. A higher guess could hide the last
                // segment.
                (Name::Complete(offset) | Name::Merged(offset, _), _) => {
                    (last.map_or(0, |(last, _)| last), Some(offset))
                }
                (Name::New(sequence) | Name::Tail(sequence), _) => (sequence, None),
            };
            if last.is_none() && !state.exists {
                // Without the file `state`, it is unknown which records are deleted.
                self.start = base_offset.unwrap_or(0);
                self.next_offset = self.start;
            }
            if self.place.is_none()
                || base_offset.is_none_or(|base_offset| base_offset <= self.next_offset)
            {
                self.place = Some((name, HEADER_LEN));
            }
            // The offset never goes back. Otherwise complete files would be read again and again.
            let least = last.map_or(0, |(_, offset)| offset);
            last = Some((sequence, base_offset.unwrap_or(self.next_offset).max(least)));
            // A complete file can be emptied before it is deleted. If its records are missing, that
            // is found without the header.
            let is_deleted = name.is_complete() && segment.file_len()? == 0;
            let header_damage = header_damage.filter(|_| !is_deleted);
            self.damage
                .extend(header_damage.map(|message| segment.damage(0, self.next_offset, message)));
            if !segment.has_header {
                end = end_of(name, &**directory, &names, last)?;
            }
            self.read_segment(&segment, limit.min(end.unwrap_or(limit)))?;
        }
    }

    fn read_segment(&mut self, segment: &Segment, limit: u64) -> Result<()> {
        if let Some(copy) = &mut self.copy {
            copy.is_full = true;
        }
        let (len, no_topic) = (segment.file_len()?, TopicPartition::default());
        let mut frames = Frames::new(HEADER_LEN);
        let mut last_end = segment
            .name()
            .is_complete()
            .then(|| segment.name().order().1);
        while let Some(frame) = frames.find(segment, len)? {
            let (base_offset, next_offset) =
                (frames.batch().base_offset(), frames.batch().next_offset());
            // The log can start inside a batch.
            let follows_deleted =
                last_end.replace(next_offset) == Some(base_offset) && base_offset < self.start;
            let is_expected = base_offset == self.next_offset || follows_deleted;
            if next_offset <= self.next_offset || next_offset > limit {
                // The records are deleted, or behind the end.
                continue;
            }
            if !segment.has_header && !is_expected && self.is_misplaced(segment, &frames, len)? {
                continue;
            }
            if base_offset < self.next_offset
                && self
                    .copy
                    .as_ref()
                    .is_some_and(|copy| copy.segment.is_some())
            {
                // The copy has some of these offsets already, from a file of another backup.
                continue;
            }
            // A batch whose codec is not built in counts as good, because its checksum is.
            if frames
                .decode(&no_topic)
                .is_err_and(|error| error.kind() == ErrorKind::Corrupt)
            {
                continue;
            }
            if self.left_out.is_in_doubt(frames.batch()) {
                continue;
            }
            self.lose_before(base_offset)?;
            self.transactions.note(frames.batch());
            if let Some(copy) = &mut self.copy {
                copy.append(
                    base_offset,
                    frame.time,
                    &mut [&[0; FRAME_LEN], frames.batch().bytes].concat(),
                )?;
            }
            self.next_offset = next_offset;
            self.place = Some((segment.name(), frames.position));
            if let Some(progress) = &mut self.progress {
                progress(next_offset);
            }
        }
        Ok(())
    }

    /// Whether the current batch, which has not the expected offset, has a wrong one. Without a
    /// header, only its neighbours can tell.
    fn is_misplaced(&self, segment: &Segment, frames: &Frames, len: u32) -> Result<bool> {
        let (batch, position, mut next) = (
            frames.batch(),
            frames.batch_position(),
            Frames::new(frames.position),
        );
        let has_no_gap = position > HEADER_LEN && self.place == Some((segment.name(), position));
        let is_far = batch.base_offset().saturating_sub(self.next_offset) > u32::MAX.into();
        Ok(has_no_gap
            || is_far
            || next.next(segment, len)?.is_some()
                && next.batch().base_offset() != batch.next_offset())
    }

    /// Notes that no batch has the offsets before `end`.
    fn lose_before(&mut self, end: u64) -> Result<()> {
        let lost = self.next_offset..end;
        if lost.is_empty() {
            return Ok(());
        }
        let (file, position) = self
            .place
            .map_or(("state".to_owned(), 0), |(name, position)| {
                (name.to_string(), position)
            });
        let message = format!(
            "no good batch has the offsets {} to {}",
            lost.start,
            lost.end - 1
        );
        self.damage.push(Damage {
            file,
            position: position.into(),
            offset: lost.start,
            message,
        });
        if let Some(copy) = &mut self.copy {
            copy.cover(lost.clone())?;
        }
        self.transactions.note_gap(lost.start);
        self.next_offset = end;
        self.lost.push(lost);
        Ok(())
    }

    /// Looks for what is missing behind the last segment.
    fn finish(&mut self, state: &StateFile, limit: u64, last: Option<(u64, u64)>) -> Result<()> {
        let synced = state.synced_to();
        self.lose_before(self.end.unwrap_or(synced).min(limit))?;
        if self.end.is_none() && !state.exists {
            let message = "there is no good copy of the state".to_owned();
            self.damage.push(Damage {
                file: "state".to_owned(),
                position: 0,
                offset: self.start,
                message,
            });
        }
        if self.end.is_none()
            && self.place.is_some_and(|(name, _)| name.is_complete())
            && let Some((sequence, _)) = last
        {
            let (file, message) = (
                Name::Tail(sequence + 1).to_string(),
                "the last segment is missing".to_owned(),
            );
            self.damage.push(Damage {
                file,
                position: 0,
                offset: self.next_offset,
                message,
            });
        }
        Ok(())
    }
}

/// Takes names from the end of `names`, up to the segment that follows on the last one in a log
/// that ends at `limit`.
fn next_name(names: &mut Vec<Name>, last: Option<(u64, u64)>, limit: u64) -> Option<Name> {
    let follows = |name: &Name| match (*name, last) {
        // An unfinished truncation has left it. The file in which the log ends may be a tail
        // already, and would come later.
        (Name::Complete(base_offset) | Name::Merged(base_offset, _), _) if base_offset >= limit => {
            false
        }
        (_, None) => true,
        (Name::Complete(base_offset) | Name::Merged(base_offset, _), Some((_, last))) => {
            base_offset > last
        }
        (Name::New(sequence) | Name::Tail(sequence), Some((last, _))) => sequence > last,
    };
    std::iter::from_fn(|| names.pop()).find(follows)
}

/// The first segment behind the last one that is not complete and has a good header. `names` are in
/// reverse order.
fn next_tail(
    directory: &dyn Directory,
    names: &[Name],
    last: Option<(u64, u64)>,
) -> Result<Option<Arc<Segment>>> {
    let follows = |name: &&Name| {
        !name.is_complete() && last.is_none_or(|(sequence, _)| name.order().1 > sequence)
    };
    names
        .iter()
        .rev()
        .filter(follows)
        .find_map(|name| Segment::open_if_good(directory, *name).transpose())
        .transpose()
}

/// Where a segment ends whose header is damaged. Nothing protects its offsets, and a wrong one must
/// not hide the `later` files.
fn end_of(
    name: Name,
    directory: &dyn Directory,
    later: &[Name],
    last: Option<(u64, u64)>,
) -> Result<Option<u64>> {
    let complete = later
        .iter()
        .filter(|name| name.is_complete())
        .map(|name| name.order().1);
    let tail = next_tail(directory, later, last)?.map(|tail| tail.base_offset);
    Ok(match name {
        Name::Merged(_, end) => Some(end),
        Name::Complete(start) => complete.chain(tail).filter(|next| *next > start).min(),
        Name::New(_) | Name::Tail(_) => {
            tail.filter(|next| last.is_none_or(|(_, start)| *next >= start))
        }
    })
}

/// A new log that gets the good batches of a damaged one. Each of its files has what was in one
/// file before.
struct Copy {
    directory: Arc<dyn Directory>,
    segment: Option<Arc<Segment>>,
    /// The next batch begins a new file.
    is_full: bool,
    /// A batch has a producer id.
    has_producers: bool,
}

impl Copy {
    fn append(&mut self, base_offset: u64, time: u32, framed: &mut [u8]) -> Result<()> {
        self.has_producers |= BatchRef::framed(framed).producer().is_some();
        if self.is_full {
            if let Some(last) = &self.segment {
                last.sync(&*self.directory)?;
                last.complete(&*self.directory)?;
            }
            let last = self.segment.as_deref();
            self.segment = Some(Segment::create(&*self.directory, last)?.start(
                last,
                base_offset,
                fastrand::u64(..),
            )?);
            self.is_full = false;
        }
        self.segment.as_ref().expect("it was just created").append(
            &mut Window::default(),
            framed,
            time,
        )
    }

    /// Appends batches without records, so that each offset has a batch.
    fn cover(&mut self, mut offsets: Range<u64>) -> Result<()> {
        let time = self
            .segment
            .as_ref()
            .map_or(0, |segment| segment.last_append());
        while !offsets.is_empty() {
            let mut framed = empty_batch(offsets.clone());
            self.append(offsets.start, time, &mut framed)?;
            offsets.start = BatchRef::framed(&framed).next_offset();
        }
        Ok(())
    }

    /// Brings everything to the disk. From then on, the copy can be opened.
    fn finish(self, log_start: u64, original: State) -> Result<()> {
        // As after a truncation, `last_cut` says that all of it was on the disk.
        let end = self.segment.as_ref().map_or(0, |last| last.next_offset());
        if let Some(last) = self.segment {
            last.sync(&*self.directory)?;
            last.seal()?;
        }
        let mut state = StateFile::read(self.directory.clone())?;
        state.commit(&*state.open()?, |state| {
            state.log_start = log_start;
            state.last_cut = end;
            // A group that has committed before a truncation still has to hear of it.
            state.truncations = original.truncations;
            state.last_cut_is_loss = original.last_cut_is_loss;
            if original.truncations > 0 && !original.last_cut_is_loss {
                state.last_cut = original.last_cut.min(end);
            }
            state.has_cut_transaction = original.has_cut_transaction;
            state.has_producers = self.has_producers;
        })?;
        self.directory.remove(&UNFINISHED.to_string())?;
        self.directory.sync()
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use super::*;
    use crate::Partition;
    use crate::support::Adjust;
    use crate::sys::disk::{Fault, Operation, SimDisk};
    use crate::{Compaction, PartitionOptions, Record};
    use std::time::Duration;

    fn options() -> PartitionOptions {
        Partition::options()
            .settings(
                TopicOptions::new()
                    .segment_bytes_max(4096)
                    .batch_bytes_max(2048),
            )
            .maintenance(Maintenance::Manual)
    }

    /// 300 records in 8 segments.
    fn log() -> (SimDisk, Partition) {
        let disk = SimDisk::new(1);
        let log = options().open_in(disk.root()).expect("the disk is empty");
        (0..300).for_each(|_| drop(log.append([Record::new("x")])));
        (disk, log)
    }

    fn offsets(log: &Partition) -> Result<Vec<u64>> {
        let records = log
            .read(log.log_start_offset())
            .collect::<Result<Vec<_>>>()?;
        Ok(records
            .iter()
            .flatten()
            .map(|record| record.offset())
            .collect())
    }

    /// The offsets that are lost, and those of the copy.
    fn repaired(disk: &SimDisk) -> Result<(Vec<u64>, Vec<u64>)> {
        let copy = SimDisk::new(2);
        let lost = repair(disk.root(), copy.root(), &mut |_| {})?;
        Ok((
            lost.into_iter().flatten().collect(),
            offsets(&options().open_in(copy.root())?)?,
        ))
    }

    /// Where the batch with this index lies in a file of `log`.
    fn position(index: u64) -> u64 {
        u64::from(HEADER_LEN) + 88 * index + FRAME_LEN as u64
    }

    fn copy_files(from: &SimDisk, to: &SimDisk) -> Result<()> {
        from.files().iter().try_for_each(|(path, len)| {
            let mut bytes = vec![0; *len as usize];
            from.root().open(&path[1..])?.read_at(&mut bytes, 0)?;
            to.root().create(&path[1..])?.write_at(&bytes, 0)
        })
    }

    /// Between two backups, the log was truncated and has got other batches.
    #[test]
    fn files_that_overlap_are_damage_and_give_a_sound_copy() -> Result<()> {
        let (disk, backup) = (SimDisk::new(1), SimDisk::new(2));
        for (batch_len, batch_count) in [(3, 7), (2, 20)] {
            let log = options().open_in(disk.root())?;
            log.truncate(6)?;
            (0..batch_count).for_each(|_| {
                drop(log.append(vec![Record::new(&vec![0; 1800 / batch_len]); batch_len]))
            });
            log.close()?;
            copy_files(&disk, &backup)?;
        }
        backup.root().remove("tail-4")?;
        let log = options().open_in(backup.root())?;
        assert!(offsets(&log).is_err() && !log.verify()?.is_empty());
        drop(log);
        let (lost, kept) = repaired(&backup)?;
        assert_eq!(lost.len() + kept.len(), 46);
        Ok(())
    }

    #[test]
    fn truncated_records_of_an_older_backup_are_not_read() -> Result<()> {
        let (disk, log) = log();
        log.maintain()?;
        let backup = disk.after_kill();
        log.truncate(50)?;
        copy_files(&disk, &backup)?;
        let reads: Vec<_> = options()
            .open_with(backup.root(), None)?
            .read(46)
            .map(|records| Some(records.ok()?.len()))
            .collect();
        assert_eq!(reads, [Some(4), None]);
        Ok(())
    }

    #[test]
    fn a_damaged_merged_file_does_not_replace_its_originals() -> Result<()> {
        let (disk, backup) = (SimDisk::new(1), SimDisk::new(2));
        let log = options()
            .adjust(|settings| settings.compaction(Compaction::ByKey(Duration::from_secs(1))))
            .open_in(disk.root())?;
        for _ in 0..2 {
            (0..200).for_each(|_| drop(log.append([Record::new("x").key("k")])));
            log.maintain()?;
            copy_files(&disk, &backup)?;
        }
        backup.root().remove("tail-5")?;
        options().open_in(backup.after_kill().root())?;
        let files = backup.files();
        assert!(
            matches!(Name::parse(&files[0].0[1..]), Some(Name::Merged(..))),
            "{files:?}"
        );
        backup.flip_bit(&files[0].0, position(0), 0)?;
        assert_eq!(
            options().open_in(backup.root()).unwrap_err().kind(),
            ErrorKind::Corrupt
        );
        assert_eq!(backup.files(), files);
        Ok(())
    }

    /// A compaction has ended before it could remove the originals. Then the first batch of the
    /// merged file was damaged.
    fn damaged_beside_originals(log_start: u64) -> Result<(SimDisk, String)> {
        let disk = SimDisk::new(1);
        let log = options()
            .adjust(|settings| settings.compaction(Compaction::ByKey(Duration::from_secs(1))))
            .open_in(disk.root())?;
        log.append([Record::new("x").key("first")]).wait()?;
        (1..200).for_each(|_| drop(log.append([Record::new("x").key("k")])));
        log.maintain()?;
        (200..400).for_each(|_| drop(log.append([Record::new("x").key("k")])));
        disk.inject(Fault::new(Operation::Remove).forever());
        log.maintain().unwrap_err();
        // Only now, because the compaction would have erased the deleted record.
        log.delete_records(log_start)?;
        let disk = disk.after_kill();
        let (path, _) = disk.files().remove(0);
        assert!(
            matches!(Name::parse(&path[1..]), Some(Name::Merged(..))),
            "{path}"
        );
        disk.flip_bit(&path, position(0) + 65, 0)?;
        assert_eq!(
            options().open_in(disk.root()).unwrap_err().kind(),
            ErrorKind::Corrupt
        );
        Ok((disk, path[1..].to_owned()))
    }

    #[test]
    fn damage_among_deleted_records_is_listed_if_it_stops_the_writer() -> Result<()> {
        let (disk, merged) = damaged_beside_originals(1)?;
        let damage = options().open_with(disk.root(), None)?.verify()?;
        assert!(
            damage
                .iter()
                .map(|damage| (&damage.file, damage.position))
                .eq([(&merged, HEADER_LEN.into())]),
            "{damage:?}"
        );
        assert!(repaired(&disk)?.0.is_empty());
        Ok(())
    }

    /// Lets each operation of `act` fail in turn. Then `act` must fail, or give the same answer as
    /// on a good disk.
    fn fails_or_agrees<T: PartialEq>(
        disk: &SimDisk,
        act: impl Fn(&SimDisk) -> Result<T>,
    ) -> Result<()> {
        let good = disk.after_kill();
        let expected = act(&good)?;
        for count in 0..good.count(Operation::Any) {
            let disk = disk.after_kill();
            disk.inject(Fault::new(Operation::Any).after(count));
            assert!(
                unless(ErrorKind::Io, act(&disk))?.is_none_or(|answer| answer == expected),
                "after {count} operations"
            );
        }
        Ok(())
    }

    fn damaged_logs() -> Result<[SimDisk; 5]> {
        let (disk, log) = log();
        log.delete_records(10)?;
        log.close()?;
        let [renamed, header, footer, last] = std::array::from_fn(|_| disk.after_kill());
        renamed
            .root()
            .rename(&Name::Complete(46).to_string(), "tail-2")?;
        header.flip_bit(format!("/{}", Name::Complete(230)), 32, 0)?;
        let (first, len) = disk.files().remove(0);
        footer.flip_bit(&first, position(3), 0)?;
        footer.flip_bit(&first, len - 1, 0)?;
        last.flip_bit("/tail-7", position(3), 0)?;
        Ok([
            renamed,
            header,
            footer,
            last,
            damaged_beside_originals(1)?.0,
        ])
    }

    #[test]
    fn a_read_error_hides_no_damage() -> Result<()> {
        damaged_logs()?.iter().try_for_each(|disk| {
            fails_or_agrees(disk, |disk| {
                options().open_with(disk.root(), None)?.verify()
            })
        })
    }

    #[test]
    fn a_read_error_costs_the_copy_no_record() -> Result<()> {
        damaged_logs()?
            .iter()
            .try_for_each(|disk| fails_or_agrees(disk, repaired))
    }

    /// This is the advice of docs/tool.md.
    #[test]
    fn the_originals_count_again_without_the_merged_file() -> Result<()> {
        let (disk, merged) = damaged_beside_originals(0)?;
        assert_eq!(repaired(&disk)?.0, [0]);
        disk.root().remove(&merged)?;
        assert_eq!(options().open_with(disk.root(), None)?.verify()?, []);
        assert_eq!(offsets(&options().open_in(disk.root())?)?[0], 0);
        Ok(())
    }

    /// A closed log that has these values, each in a batch of its own.
    fn log_of(value: &[u8], count: usize) -> Result<SimDisk> {
        let disk = SimDisk::new(1);
        let log = options().open_in(disk.root())?;
        (0..count).for_each(|_| drop(log.append([Record::new(value)])));
        log.close().map(|()| disk)
    }

    #[test]
    fn an_empty_file_hides_no_later_one() -> Result<()> {
        let (disk, log) = log();
        log.delete_records(280)?;
        log.close()?;
        disk.root().create("new-2")?;
        assert_eq!(options().open_with(disk.root(), None)?.verify()?, []);
        assert_eq!(repaired(&disk)?, (vec![], Vec::from_iter(280..300)));
        Ok(())
    }

    /// It has the offsets 0 to 39, and the missing file had 0 to 2.
    #[test]
    fn an_old_tail_gives_only_the_offsets_that_are_missing() -> Result<()> {
        let (backup, copy) = (log_of(b"x", 40)?, SimDisk::new(2));
        copy_files(&log_of(&[0; 1000], 50)?, &backup)?;
        backup.root().remove(&Name::Complete(0).to_string())?;
        repair(backup.root(), copy.root(), &mut |_| {})?;
        let records = options()
            .open_in(copy.root())?
            .read(3)
            .collect::<Result<Vec<_>>>()?;
        assert!(
            records
                .iter()
                .flatten()
                .map(|record| record.value().len())
                .eq([1000; 47])
        );
        Ok(())
    }

    /// It has a higher number than the last file, and lower offsets.
    #[test]
    fn an_old_tail_does_not_end_a_file_whose_header_is_damaged() -> Result<()> {
        let backup = log_of(&[0; 1000], 30)?;
        backup
            .root()
            .names()?
            .iter()
            .filter(|name| *name != "tail-10")
            .try_for_each(|name| backup.root().remove(name))?;
        copy_files(&log_of(b"x", 300)?, &backup)?;
        backup.flip_bit("/tail-7", 32, 0)?;
        assert_eq!(repaired(&backup)?, (vec![], Vec::from_iter(0..300)));
        Ok(())
    }

    #[test]
    fn a_file_that_is_also_there_under_its_first_name_counts_once() -> Result<()> {
        let (disk, log) = log();
        let backup = disk.after_kill();
        log.flush().wait()?;
        copy_files(&disk, &backup)?;
        assert_eq!(offsets(&options().open_in(backup.root())?)?.len(), 300);
        Ok(())
    }

    /// Two backups have gone to one directory, and the second one has deleted nothing.
    #[test]
    fn a_file_of_an_older_backup_does_not_replace_a_complete_one() -> Result<()> {
        for (first_end, end) in [(10, 60), (10, 300), (60, 100)] {
            let (disk, backup) = (SimDisk::new(1), SimDisk::new(2));
            for count in [first_end, end - first_end] {
                let log = options().open_in(disk.root())?;
                (0..count).for_each(|_| drop(log.append([Record::new("x")])));
                log.close()?;
                copy_files(&disk, &backup)?;
            }
            let (old, all) = (
                Name::Tail(1 + first_end / 46).to_string(),
                Vec::from_iter(0..end),
            );
            assert!(
                options()
                    .open_in(backup.root())
                    .unwrap_err()
                    .to_string()
                    .contains(&old)
            );
            let viewer = options().open_with(backup.root(), None)?;
            assert!(
                viewer
                    .verify()?
                    .iter()
                    .map(|damage| &damage.file)
                    .eq([&old])
            );
            assert_eq!(offsets(&viewer)?, all);
            assert_eq!(repaired(&backup)?, (vec![], all));
        }
        Ok(())
    }

    /// Otherwise `close` would wait for that for ever.
    #[test]
    fn a_synced_file_that_has_its_first_name_is_renamed() -> Result<()> {
        let (disk, log) = log();
        log.flush().wait()?;
        for number in [3, 7] {
            let disk = disk.after_kill();
            disk.root()
                .rename(&format!("tail-{number}"), &format!("new-{number}"))?;
            let log = std::mem::ManuallyDrop::new(options().open_in(disk.root())?);
            log.maintain()?;
            assert!(!disk.root().names()?.contains(&format!("new-{number}")));
            log.close()?;
        }
        Ok(())
    }

    #[test]
    fn a_complete_file_is_found_under_its_earlier_name() -> Result<()> {
        let (disk, log) = log();
        log.close()?;
        disk.root()
            .rename(&Name::Complete(46).to_string(), "tail-2")?;
        assert_eq!(repaired(&disk)?, (vec![], Vec::from_iter(0..300)));
        Ok(())
    }

    #[test]
    fn a_wrong_offset_behind_a_damaged_header_loses_only_its_batch() -> Result<()> {
        let (disk, log) = log();
        log.close()?;
        let file = format!("/{}", Name::Complete(46));
        disk.flip_bit(&file, 32, 0)?;
        for (index, bit) in [0, 20, 45]
            .into_iter()
            .flat_map(|index| [0, 1, 3, 4, 6, 20, 40].map(|bit| (index, bit)))
        {
            let disk = disk.after_kill();
            disk.flip_bit(&file, position(index) + 7 - bit / 8, bit as u8 % 8)?;
            assert_eq!(
                repaired(&disk)?,
                (0..300).partition(|offset| *offset == 46 + index),
                "batch {index}, bit {bit}"
            );
        }
        // This one has no good neighbour.
        disk.flip_bit(&file, position(44) + 30, 0)?;
        disk.flip_bit(&file, position(45) + 5, 0)?;
        assert_eq!(repaired(&disk)?.0, [90, 91]);
        // Only the batch before shows that this one is wrong.
        disk.flip_bit("/tail-7", 32, 0)?;
        disk.flip_bit("/tail-7", position(23) + 5, 0)?;
        assert_eq!(repaired(&disk)?.0, [90, 91, 299]);
        Ok(())
    }

    #[test]
    fn damage_among_deleted_records_is_listed_if_it_stops_readers() -> Result<()> {
        let (disk, log) = log();
        log.delete_records(10)?;
        log.close()?;
        let (file, len) = disk.files().remove(0);
        for (position, is_readable) in [(position(3), true), (len - 1, false)] {
            disk.flip_bit(&file, position, 0)?;
            let log = options().open_in(disk.root())?;
            assert_eq!(
                (offsets(&log).is_ok(), log.verify()?.is_empty()),
                (is_readable, is_readable)
            );
        }
        assert_eq!(repaired(&disk)?, (vec![], Vec::from_iter(10..300)));
        Ok(())
    }

    #[test]
    fn an_unfinished_truncation_is_no_damage() -> Result<()> {
        let (disk, log) = log();
        disk.inject(Fault::new(Operation::Remove));
        log.truncate(150).unwrap_err();
        let disk = disk.after_kill();
        assert_eq!(options().open_with(disk.root(), None)?.verify()?, []);
        let copy = SimDisk::new(2);
        assert_eq!(repair(disk.root(), copy.root(), &mut |_| {})?, []);
        assert_eq!(options().open_in(copy.root())?.log_end_offset(), 150);
        Ok(())
    }

    /// The tail does not say where it begins, and the last good batch lies before the last complete
    /// file.
    #[test]
    fn a_log_whose_last_files_have_no_good_batch_is_read_once() -> Result<()> {
        let (disk, log) = log();
        log.close()?;
        let root = disk.root();
        let mut names: Vec<_> = root
            .names()?
            .iter()
            .filter_map(|name| Name::parse(name))
            .collect();
        names.sort_by_key(|name| name.order());
        let [.., first @ Name::Complete(first_lost), second, tail] = names[..] else {
            panic!("{names:?}")
        };
        for (name, len) in [(first, HEADER_LEN), (second, HEADER_LEN), (tail, 0)] {
            root.open(&name.to_string())?.truncate(len.into())?;
        }
        assert_eq!(options().open_with(disk.root(), None)?.verify()?.len(), 2);
        let lost = repair(disk.root(), SimDisk::new(2).root(), &mut |_| {})?;
        assert_eq!((lost.len(), &lost[0]), (1, &(first_lost..300)));
        Ok(())
    }

    #[test]
    fn damage_at_the_end_of_a_copy_is_found() -> Result<()> {
        let copy = SimDisk::new(2);
        repair(log().0.after_kill().root(), copy.root(), &mut |_| {})?;
        let (last, len) = copy.files().pop().expect("there are files");
        copy.root()
            .open(last.trim_start_matches('/'))?
            .truncate(len / 2)?;
        assert_eq!(
            options().open_in(copy.root()).unwrap_err().kind(),
            ErrorKind::Corrupt
        );
        assert_eq!(options().open_with(copy.root(), None)?.verify()?.len(), 1);
        Ok(())
    }

    /// There is no mark of a sync after a truncation.
    #[test]
    fn what_a_truncation_has_left_is_known() -> Result<()> {
        let (disk, log) = log();
        log.truncate(150)?;
        drop(log);
        let disk = disk.after_kill();
        let (last, len) = disk.files().pop().expect("there are files");
        disk.flip_bit(&last, len - 50, 0)?;
        assert_eq!(
            options().open_in(disk.root()).unwrap_err().kind(),
            ErrorKind::Corrupt
        );
        assert_eq!(options().open_with(disk.root(), None)?.verify()?.len(), 1);
        let lost = repair(disk.root(), SimDisk::new(2).root(), &mut |_| {})?;
        assert_eq!((lost.len(), &lost[0]), (1, &(149..150)));
        Ok(())
    }

    #[test]
    fn a_batch_that_is_partly_deleted_needs_no_good_one_behind_it() -> Result<()> {
        for index in [0, 2] {
            let (disk, start) = (SimDisk::new(1), 2 * index + 1);
            let log = options().open_in(disk.root())?;
            (0..100).for_each(|_| drop(log.append([Record::new("x"); 2])));
            log.delete_records(start)?;
            log.close()?;
            // The header, and the offset of the next batch. Each has 8 bytes more than one with a
            // single record.
            for position in [0, position(index + 1) + 8 * (index + 1) + 1] {
                disk.flip_bit(format!("/{}", Name::Complete(0)), position, 0)?;
            }
            assert_eq!(repaired(&disk)?.0, [start + 1, start + 2]);
        }
        Ok(())
    }
}

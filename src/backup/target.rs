//! One partition of the backup, and how it is brought up to date.
//!
//! New bytes are first *staged* in files that are no part of the log, so the last backup stays
//! usable. *Installing* them needs nothing from the source any more.

use super::snapshot::{Header, OpenSegment, Part, Snapshot};
use crate::error::unless;
use crate::storage::log::state::{self, State, StateFile, Synced};
use crate::storage::segment::{Frames, HEADER_LEN, Mark, Name, Segment};
use crate::sys::disk::{Directory, File};
use crate::{ErrorKind, Result};
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

const STAGED_PREFIX: &str = "staged-";
const CHUNK_LEN: usize = 1 << 20;

pub(super) struct PartitionCopy {
    directory: Arc<dyn Directory>,
    /// What the last backup has left. `None` if that is damaged.
    old: Option<Snapshot>,
    /// The index of each segment in `old`.
    old_index: HashMap<Header, usize>,
    /// The complete segments that are staged as a whole, and the names of their files.
    staged: HashMap<Header, String>,
    /// No truncation has changed these segments if the source still has this count of truncations.
    staged_truncations: u64,
    file_count: u64,
    /// What [`PartitionCopy::install`] will make of the directory.
    update: Update,
    pub(super) copied_bytes: u64,
}

#[derive(Default)]
struct Update {
    state: State,
    synced: Option<Synced>,
    steps: Vec<Step>,
    end: u64,
}

/// Where the bytes of one segment come from.
struct Step {
    name: Name,
    len: u32,
    /// A file of the last backup, and how many of its bytes are used.
    old: Option<(Name, u32)>,
    /// The file with all other bytes, at their positions in the segment.
    staged: Option<String>,
}

impl PartitionCopy {
    pub(super) fn open(directory: Arc<dyn Directory>) -> Result<Self> {
        // An interrupted backup may not have verified or synced its files.
        remove_staged(&*directory)?;
        let old = unless(ErrorKind::Corrupt, Snapshot::describe(&directory))?;
        let parts = old.iter().flat_map(|old| &old.parts);
        Ok(Self {
            old_index: parts.map(|part| part.header).zip(0..).collect(),
            old,
            directory,
            staged: HashMap::new(),
            staged_truncations: 0,
            file_count: 0,
            update: Update::default(),
            copied_bytes: 0,
        })
    }

    pub(super) fn discard_staged(&self) -> Result<()> {
        remove_staged(&*self.directory)
    }

    /// Where the partition ended before this backup.
    pub(super) fn old_end(&self) -> u64 {
        self.old.as_ref().map_or(0, Snapshot::end)
    }

    /// Whether the partition had a record at `offset` or later before this backup. The markers of
    /// transactions do not count.
    pub(super) fn has_records_from(&self, offset: u64) -> Result<bool> {
        if self.old_end() <= offset {
            return Ok(false);
        }
        let snapshot = Snapshot::take(&self.directory, |part| part.offsets.end > offset)?;
        let mut has_records = false;
        snapshot.read_batches(offset, |batch| {
            has_records |= !batch.is_control() && batch.count() > 0;
        })?;
        Ok(has_records)
    }

    /// Keeps the file that has grown beyond the last backup's end `offset` from being used again.
    /// The source may have other batches there than the markers that recovery has written.
    pub(super) fn distrust_at(&mut self, offset: u64) {
        let parts = self.old.iter().flat_map(|old| &old.parts);
        for part in parts.filter(|part| part.offsets.contains(&offset)) {
            self.old_index.remove(&part.header);
        }
    }

    /// Where the partition ends when the staged files are installed.
    pub(super) fn end(&self) -> u64 {
        self.update.end
    }

    /// The size of all segments when the staged files are installed.
    pub(super) fn bytes(&self) -> u64 {
        let steps = self.update.steps.iter();
        steps.map(|step| u64::from(step.len)).sum()
    }

    /// Whether a complete segment of a log with this state needs no copying.
    pub(super) fn has(&self, state: State, part: &Part) -> bool {
        let is_staged =
            self.staged_truncations == state.truncations && self.staged.contains_key(&part.header);
        is_staged
            || self
                .old_part(state, part)
                .is_some_and(|old| is_same(old, part))
    }

    /// The file of the last backup that may have the first batches of `part`.
    fn old_part(&self, state: State, part: &Part) -> Option<&Part> {
        let old = self.old.as_ref()?;
        let found = &old.parts[*self.old_index.get(&part.header)?];
        // Only the place of the last truncation is known.
        let unchanged_end = match state.truncations.checked_sub(old.state.truncations)? {
            0 => u64::MAX,
            1 => state.last_cut,
            _ => 0,
        };
        (found.offsets.end <= unchanged_end && found.end <= part.end).then_some(found)
    }

    /// Stages the complete segments of `source` one by one. This does most of the copying, so that
    /// a snapshot has few files to keep open. Returns the state of the source.
    pub(super) fn stage_complete(&mut self, source: &Arc<dyn Directory>) -> Result<State> {
        let listed = Snapshot::describe(source)?;
        self.forget_truncated(listed.state);
        for part in listed.parts.iter().filter(|part| part.name.is_complete()) {
            if self.has(listed.state, part) || self.old_part(listed.state, part).is_some() {
                continue;
            }
            let staged = Part::open_complete(&**source, part.name).and_then(|part| {
                let len = part.open()?.segment.file_len()?;
                self.stage_bytes(&part, 0..len).map(drop)
            });
            match staged {
                // The writer has removed it. If it is damaged, the snapshot finds that again.
                Err(error) if super::may_pass(&error) => {}
                staged => staged?,
            }
        }
        Ok(listed.state)
    }

    fn forget_truncated(&mut self, state: State) {
        if self.staged_truncations != state.truncations {
            self.staged.clear();
            self.staged_truncations = state.truncations;
        }
    }

    /// Stages all that the copy lacks of `snapshot`.
    pub(super) fn stage(&mut self, snapshot: &Snapshot) -> Result<()> {
        self.forget_truncated(snapshot.state);
        let mut steps = Vec::new();
        for part in &snapshot.parts {
            steps.push(self.stage_part(snapshot.state, part)?);
        }
        let synced = match snapshot.parts.last() {
            Some(last) => Some(Synced {
                mark: mark_at_end(last)?,
                ..snapshot.synced.unwrap_or_default()
            }),
            None => None,
        };
        self.update = Update {
            state: snapshot.state,
            synced,
            steps,
            end: snapshot.end(),
        };
        Ok(())
    }

    fn stage_part(&mut self, state: State, part: &Part) -> Result<Step> {
        let name = part.name;
        if let Some(staged) = self.staged.get(&part.header).filter(|_| name.is_complete()) {
            return Ok(Step {
                name,
                len: self.len_of(staged)?,
                old: None,
                staged: Some(staged.clone()),
            });
        }
        let old = match self.old_part(state, part) {
            Some(old) if is_same(old, part) => {
                let len = self.len_of(&old.name.to_string())?;
                Some((old.name, len))
            }
            Some(old) if self.begins_alike(old, part)? => Some((old.name, old.end)),
            _ => None,
        };
        let len = match old {
            Some((old, len)) if old.is_complete() && name.is_complete() => len,
            // With index and footer.
            _ if name.is_complete() => part.open()?.segment.file_len()?,
            _ => part.end,
        };
        let kept_len = old.map_or(0, |(_, len)| len);
        let staged = (kept_len < len).then(|| self.stage_bytes(part, kept_len..len));
        Ok(Step {
            name,
            len,
            old,
            staged: staged.transpose()?,
        })
    }

    fn len_of(&self, name: &str) -> Result<u32> {
        let len = self.directory.open_read_only(name)?.len()?;
        u32::try_from(len).map_err(|_| error!(Corrupt, "{name} is too long for a segment"))
    }

    /// Whether the source still has the last batch of `old`. A power cut can take batches that were
    /// not synced, and that does not count as a truncation.
    fn begins_alike(&self, old: &Part, part: &Part) -> Result<bool> {
        if old.name.is_complete() && part.name.is_complete() {
            return Ok(false);
        }
        let own = OpenSegment::new(&*self.directory, old.name)?.segment;
        let mark = self.old.as_ref().and_then(|old| old.synced);
        let position = match mark.map(|synced| synced.mark) {
            Some(mark) if (mark.sequence, mark.end) == (own.sequence, old.end) => mark.last_batch,
            _ => HEADER_LEN,
        };
        let source = &part.open()?.segment;
        let (mut ours, mut theirs) = (Frames::new(position), Frames::new(position));
        while ours.position < old.end {
            if ours.next(&own, old.end)?.is_none()
                || theirs.next(source, part.end)?.is_none()
                || ours.batch().bytes != theirs.batch().bytes
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Copies bytes of a segment to a new file, verifies the batches there, and returns its name.
    fn stage_bytes(&mut self, part: &Part, positions: Range<u32>) -> Result<String> {
        self.file_count += 1;
        let name = format!("{STAGED_PREFIX}{}", self.file_count);
        let file = self.directory.create(&name)?;
        let batches_start = positions.start.max(HEADER_LEN);
        file.write_at(&part.header, 0)?;
        copy_bytes(&*part.open()?.file, &*file, batches_start..positions.end)?;
        self.copied_bytes += positions.len() as u64;

        let copy = Segment::open(file.clone(), part.name)?;
        let mut frames = Frames::new(batches_start);
        let mut next_offset = (positions.start == 0).then_some(part.offsets.start);
        while frames.position < part.end {
            let is_good = frames.next(&copy, part.end)?.is_some()
                && next_offset.is_none_or(|offset| offset == frames.batch().base_offset());
            if !is_good {
                let offset = next_offset.unwrap_or(part.offsets.start);
                self.directory.remove(&name)?;
                return Err(frames.damage(&copy, offset).into());
            }
            next_offset = Some(frames.batch().next_offset());
        }
        if next_offset.is_some_and(|offset| offset != part.offsets.end) {
            return Err(super::changed("a segment was truncated during the copy"));
        }
        if positions.start == 0 {
            file.sync()?;
            if part.name.is_complete() {
                self.staged.insert(part.header, name.clone());
            }
        }
        Ok(name)
    }

    /// Makes the staged files a part of the log, and removes all that the source no longer has.
    ///
    /// `is_durable`: the last backup was finished, so files that stay as they are need no sync.
    pub(super) fn install(&self, is_durable: bool) -> Result<()> {
        let Update { steps, .. } = &self.update;
        let directory = &*self.directory;
        let mut used = BTreeSet::from([state::NAME.to_owned()]);
        for step in steps {
            used.extend(step.old.map(|(name, _)| name.to_string()));
            used.extend(step.staged.clone());
        }
        let mut unused = directory.names()?;
        unused.retain(|name| !used.contains(name));
        let stays = |step: &Step| is_durable && step.old == Some((step.name, step.len));
        let old_state = self.old.as_ref().map(|old| old.state);
        let is_current = old_state == Some(self.update.state) && self.old_end() == self.end();
        if is_durable && is_current && unused.is_empty() && steps.iter().all(stays) {
            return Ok(());
        }

        unused.iter().try_for_each(|name| directory.remove(name))?;
        for step in steps {
            if !(step.name.is_complete() && stays(step)) {
                step.install(directory)?;
            }
        }
        self.write_state()?;
        directory.sync()
    }

    fn write_state(&self) -> Result<()> {
        // The old marks may lie behind the new end.
        unless(ErrorKind::NotFound, self.directory.remove(state::NAME))?;
        if self.update.steps.is_empty() && self.update.state == State::default() {
            // A partition that never had a record is an empty directory.
            return Ok(());
        }
        let mut state_file = StateFile::read(self.directory.clone())?;
        let file = state_file.open()?;
        if let Some(synced) = self.update.synced {
            let file = Some(file.clone());
            state_file.write_mark(file, synced.mark, synced.time, synced.time_of_day)?;
        }
        state_file.commit(&*file, |state| *state = self.update.state)
    }
}

impl Step {
    fn install(&self, directory: &dyn Directory) -> Result<()> {
        let name = self.name.to_string();
        let Some((old_name, kept_len)) = self.old else {
            let staged = self.staged.as_ref().expect("a segment has a header");
            return directory.rename(staged, &name);
        };
        let file = directory.open(&old_name.to_string())?;
        file.truncate(kept_len.into())?;
        if let Some(staged) = &self.staged {
            let staged_file = directory.open_read_only(staged)?;
            copy_bytes(&*staged_file, &*file, kept_len..self.len)?;
            directory.remove(staged)?;
        }
        file.sync()?;
        if old_name != self.name {
            directory.rename(&old_name.to_string(), &name)?;
        }
        Ok(())
    }
}

fn remove_staged(directory: &dyn Directory) -> Result<()> {
    let mut names = directory.names()?;
    names.retain(|name| name.starts_with(STAGED_PREFIX));
    names.iter().try_for_each(|name| directory.remove(name))
}

/// Whether two files with the same header are the same complete segment.
fn is_same(old: &Part, part: &Part) -> bool {
    part.name.is_complete() && (old.name, old.end) == (part.name, part.end)
}

/// The mark which says that all batches of the last segment are synced.
fn mark_at_end(last: &Part) -> Result<Mark> {
    let segment = &last.open()?.segment;
    Ok(Mark {
        sequence: segment.sequence,
        last_batch: last.last_batch()?.start,
        end: last.end,
        next_offset: last.offsets.end,
        max_timestamp: segment.max_timestamp(),
    })
}

/// Copies bytes to the same positions of another file. What lies behind the end becomes zeros.
fn copy_bytes(from: &dyn File, to: &dyn File, positions: Range<u32>) -> Result<()> {
    let mut buffer = vec![0; positions.len().min(CHUNK_LEN)];
    for position in positions.clone().step_by(CHUNK_LEN) {
        let chunk = &mut buffer[..(position..positions.end).len().min(CHUNK_LEN)];
        let len = from.read_at(chunk, position.into())?;
        chunk[len..].fill(0);
        to.write_at(chunk, position.into())?;
    }
    Ok(())
}

//! Replay: writing the entries of the journal back into the segments that they were copied from.
//!
//! A replay only writes bytes that the segment has had before. So it can be repeated and
//! interrupted, and the order of the entries does not matter. An entry is obsolete if its log was
//! truncated since, or if its segment is complete or deleted. Each of these needs a sync first.

use super::file::{self, Entry, FileName, PartitionKey, Place};
use super::overlay::Overlay;
use crate::error::unless;
use crate::record::Timestamp;
use crate::storage::log::state::StateFile;
use crate::storage::segment::{Name, Segment};
use crate::sys::disk::Directory;
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// What the journal has for one partition.
#[derive(Clone, Default)]
pub(super) struct Replay {
    /// By the count of truncations and the salt.
    segments: BTreeMap<(u64, u64), SegmentWrites>,
}

/// What the journal has for one segment.
#[derive(Clone)]
struct SegmentWrites {
    /// The place of the entry that ends last.
    last: Place,
    /// The bytes are empty if they were not kept.
    writes: Vec<(Range<u32>, Vec<u8>)>,
}

impl Replay {
    pub(super) fn add(&mut self, entry: &Entry<'_>) {
        let place = entry.place;
        let new = || SegmentWrites {
            last: place,
            writes: Vec::new(),
        };
        let key = (place.truncations, place.salt);
        let segment = self.segments.entry(key).or_insert_with(new);
        if place.mark.end > segment.last.mark.end {
            segment.last = place;
        }
        match segment.writes.last_mut() {
            Some((positions, bytes)) if positions.end == place.start => {
                positions.end = place.mark.end;
                bytes.extend_from_slice(entry.bytes);
            }
            _ => (segment.writes).push((place.start..place.mark.end, entry.bytes.to_vec())),
        }
    }

    /// Writes the entries into the partition's `directory`, and syncs them. The partition does not
    /// need the journal afterwards. `now` is the time of day.
    pub(super) fn run(&self, directory: &Arc<dyn Directory>, now: Timestamp) -> Result<()> {
        let mut state = StateFile::read(directory.clone())?;
        let mut segments = self.segments.values();
        let replayed = segments.try_for_each(|segment| segment.run(&mut state, now));
        replayed.map_err(|error| match error.kind() {
            ErrorKind::NoSpace => {
                let message = format!(
                    "the partition cannot be used before its last records are put back from the \
                     journal, and the disk is too full for that. Nothing is lost: free some space, \
                     for example by deleting a topic, and try again: {error}"
                );
                error.restate(ErrorKind::NoSpace, message)
            }
            _ => error,
        })
    }

    /// Whether the files in `directory` have all batches of the entries, and say that they are
    /// durable.
    fn is_done(&self, directory: &Arc<dyn Directory>) -> Result<bool> {
        let state = StateFile::read(directory.clone())?;
        for segment in self.segments.values() {
            if !segment.is_done(&state)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl SegmentWrites {
    /// Whether the segment was never synced when it came into the journal.
    fn has_header(&self) -> bool {
        self.writes.iter().any(|(range, _)| range.start == 0)
    }

    /// The name of the file that the bytes belong in. `None`: they are obsolete.
    fn target(&self, state: &StateFile) -> Result<Option<Name>> {
        let directory = &*state.directory;
        let Place { salt, mark, .. } = self.last;
        if state.get().truncations != self.last.truncations {
            return Ok(None);
        }
        let tail = Name::Tail(mark.sequence);
        let file = directory.open_read_only(&tail.to_string());
        if let Some(file) = unless(ErrorKind::NotFound, file)? {
            // A repaired log has files with the same names. If the header is damaged, the entries
            // are still good for a repair. Without a state, truncations are unknown.
            let (segment, _) = Segment::open_damaged(file, tail)?;
            let is_same = state.exists && (!segment.has_header || segment.salt == salt);
            return Ok(is_same.then_some(tail));
        }
        // Only the very first segment of a log comes into the journal before its first sync. A
        // power cut may have taken any part of it, and its name. If damage hides the entry with
        // the header, the other entries are still good for a repair.
        if mark.sequence > 1 || state.get().log_start >= mark.next_offset {
            return Ok(None);
        }
        let names = directory.names()?;
        let mut segments = names.iter().filter_map(|name| Name::parse(name));
        let was_never_synced = segments.all(|name| matches!(name, Name::New(_)));
        Ok(was_never_synced.then_some(Name::New(mark.sequence)))
    }

    fn run(&self, state: &mut StateFile, now: Timestamp) -> Result<()> {
        let Some(name) = self.target(state)? else {
            return Ok(());
        };
        let directory = state.directory.clone();
        // The file `state` has to be on the disk before a segment gets the name of a synced one.
        state.store(None)?;
        let file = match unless(ErrorKind::NotFound, directory.open(&name.to_string()))? {
            Some(file) => file,
            None => directory.create(&name.to_string())?,
        };
        // Bytes that look right are written as well. After a failed sync, the system may treat
        // pages as clean that never reached the disk.
        for (positions, bytes) in &self.writes {
            file.write_at(bytes, positions.start.into())?;
        }
        file.sync()?;
        drop(file);
        if let Name::New(sequence) = name {
            // A killed process may have synced the content of `state`, but not its name.
            directory.sync()?;
            directory.rename(&name.to_string(), &Name::Tail(sequence).to_string())?;
        }
        if self.has_header() || matches!(name, Name::New(_)) {
            // Also if a killed process has renamed the file.
            directory.sync()?;
        }
        // With the mark, recovery does not take damage of these batches for a torn write.
        if state.synced_to() < self.last.mark.next_offset {
            // Without an earlier mark, it is unknown for how long the log was closed. That time
            // must not count, or the records would be deleted too early.
            let old = state.synced.map(|old| (old.time, old.time_of_day));
            let (time, time_of_day) = old.unwrap_or((0, now));
            state.write_mark(None, self.last.mark, time, time_of_day)?;
        }
        Ok(())
    }

    fn is_done(&self, state: &StateFile) -> Result<bool> {
        let Some(name) = self.target(state)? else {
            return Ok(true);
        };
        let segment = Segment::open_if_good(&*state.directory, name)?;
        let Some(segment) = segment.filter(|_| state.exists) else {
            // A synced file without a good header is damage, which the reader reports itself.
            return Ok(!matches!(name, Name::New(_)));
        };
        for (positions, _) in &self.writes {
            if !segment.read_verified(&mut vec![0; positions.len()], positions.start)? {
                return Ok(false);
            }
        }
        // Without the mark, a follower would take the batches for not durable.
        Ok(state.synced_to() >= self.last.mark.next_offset)
    }
}

/// What the journal had when a process that only reads has looked at it.
///
/// Such a process replays the journal in memory. That is only needed after a power cut: otherwise
/// the page cache has all that the journal has.
pub(crate) struct JournalView {
    directory: Arc<dyn Directory>,
    /// The entries without their bytes.
    partitions: BTreeMap<PartitionKey, Replay>,
    /// The entries with their bytes, once a partition has needed them.
    with_bytes: Mutex<Option<BTreeMap<PartitionKey, Replay>>>,
    files: Vec<FileName>,
    /// The first damage in the journal itself.
    pub(crate) damage: Option<Error>,
}

impl JournalView {
    /// Reads the journal in the `directory` of a broker.
    pub(crate) fn read(directory: Arc<dyn Directory>) -> Result<Self> {
        let files = FileName::list(&*directory)?;
        let mut partitions = BTreeMap::<_, Replay>::new();
        let mut damage = None;
        for &name in &files {
            let mut add = |entry: Entry<'_>| {
                let replay = partitions.entry(entry.key.clone()).or_default();
                replay.add(&Entry {
                    bytes: &[],
                    ..entry
                });
            };
            // The writer may remove the file. A group that it writes meanwhile can look damaged.
            let found = file::read(&*directory, name, &mut add);
            if let Some(Some(position)) = unless(ErrorKind::NotFound, found)?
                && let again = file::read(&*directory, name, &mut |_| ())
                && unless(ErrorKind::NotFound, again)? == Some(Some(position))
            {
                damage.get_or_insert(damaged(&*directory, name, position));
            }
        }
        Ok(Self {
            directory,
            partitions,
            with_bytes: Mutex::default(),
            files,
            damage,
        })
    }

    /// The partitions that have entries.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = &PartitionKey> {
        self.partitions.keys()
    }

    /// The `directory` of a partition as it would be after a replay. No file is changed.
    pub(crate) fn lay_over(
        &self,
        key: &PartitionKey,
        directory: Arc<dyn Directory>,
    ) -> Result<Arc<dyn Directory>> {
        let Some(places) = self.partitions.get(key) else {
            return Ok(directory);
        };
        let old_state = StateFile::read(directory.clone())?;
        // The writer may rename or truncate the segment during a check.
        if places.is_done(&directory)? || places.is_done(&directory)? {
            return Ok(directory);
        }
        let mut with_bytes = self.with_bytes.lock();
        if with_bytes.is_none() {
            *with_bytes = Some(self.read_bytes()?);
        }
        let replay = with_bytes.as_ref().and_then(|all| all.get(key));
        // If a writer has replayed and removed the files meanwhile, the segment may be damaged.
        let (Some(replay), true) = (replay, has_any(&*self.directory, &self.files)?) else {
            return Ok(directory);
        };
        let overlay = Overlay::new(directory.clone());
        // Only a writer cares about the time in a mark.
        replay.run(&(overlay.clone() as _), Timestamp::now())?;

        let (places, broker, files) = (places.clone(), self.directory.clone(), self.files.clone());
        overlay.remove_when(move || {
            // A writer changes the file `state` before it removes or replaces any bytes.
            let has_writer = !StateFile::read(directory.clone())?.is_like(&old_state);
            Ok(has_writer && (!has_any(&*broker, &files)? || places.is_done(&directory)?))
        });
        Ok(overlay)
    }

    fn read_bytes(&self) -> Result<BTreeMap<PartitionKey, Replay>> {
        let mut partitions = BTreeMap::<_, Replay>::new();
        for &name in &self.files {
            let mut add = |entry: Entry<'_>| {
                partitions.entry(entry.key.clone()).or_default().add(&entry);
            };
            unless(
                ErrorKind::NotFound,
                file::read(&*self.directory, name, &mut add),
            )?;
            // A writer may not have synced its last group yet. Some systems refuse this call to a
            // reader, for example on a read-only disk, where nothing is left to sync.
            let file = self.directory.open_read_only(&name.to_string());
            let _ = file.and_then(|file| file.sync());
        }
        Ok(partitions)
    }
}

/// Whether the `directory` of a broker still has one of these journal files.
fn has_any(directory: &dyn Directory, files: &[FileName]) -> Result<bool> {
    let present = FileName::list(directory)?;
    Ok(files.iter().any(|name| present.contains(name)))
}

/// The error for a journal file with a damaged group.
pub(super) fn damaged(directory: &dyn Directory, name: FileName, position: usize) -> Error {
    let message = format!(
        "{}: the journal is damaged at position {position}. If the power was cut, the records of \
         one sync may be lost. Opening the broker for writing puts all others back before it fails \
         with this error. After that, remove the file to go on, and verify the topics",
        directory.path().join(name.to_string()).display()
    );
    Error::damaged(message, name.to_string(), position as u64)
}

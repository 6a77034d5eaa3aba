//! The file `state`, which holds what the names of the segments cannot say. `docs/format.md`
//! describes it byte by byte.
//!
//! It has two copies of [`State`]. Each change is synced, one copy after the other, so that one of
//! them is always good.
//!
//! It also has two marks, which say up to where the log was synced. Each sync writes one of them,
//! in turn, and does not sync it, so a mark costs little. It survives the end of the process. It
//! survives a power cut if the system had the time to write it, usually half a minute.

use crate::error::unless;
use crate::record::Timestamp;
use crate::storage::segment::{Mark, Segment, u32_at, u64_at};
use crate::sys::disk::{Directory, File};
use crate::{ErrorKind, Result};
use std::sync::Arc;
use std::time::Duration;

pub(crate) const NAME: &str = "state";
pub(crate) const COPY_MAGIC: &[u8; 8] = b"annalsta";
const EXTENSION_MAGIC: &[u8; 8] = b"annalext";
const MARK_MAGIC: &[u8; 8] = b"annalmrk";
const VERSION: u32 = 1;
/// Each copy and each mark has a block of its own, so that a torn write damages one of them at
/// most.
pub(crate) const BLOCK_LEN: u64 = 4096;
const FILE_LEN: u64 = 4 * BLOCK_LEN;
/// Magic, version, checksum and the numbers.
const BLOCK_USED: usize = 16 + 8 * NUMBERS;
const NUMBERS: usize = 8;
/// The stored form of an absent offset.
const NONE: u64 = u64::MAX;
/// Holds `last_cut_is_loss` beside `last_cut`, which has 63 bits.
const LOSS_BIT: u64 = 1 << 63;
/// Holds `has_producers` beside `compacted_to`.
const PRODUCERS_BIT: u64 = 1 << 63;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    /// Counts the changes. 0: the file was created, and may be in the page cache only.
    pub(crate) generation: u64,
    /// All records before this offset are deleted.
    pub(crate) log_start: u64,
    /// An unfinished truncation: all records from this offset on have to be removed. All records
    /// before it are on the disk.
    pub(crate) cut_at: Option<u64>,
    /// Counts the truncations.
    pub(crate) truncations: u64,
    /// Where the last truncation ended.
    pub(crate) last_cut: u64,
    /// That truncation was a failed sync. Records behind `last_cut` may have survived it.
    pub(crate) last_cut_is_loss: bool,
    /// The log is compacted up to here: no key has two records before this offset.
    pub(crate) compacted_to: u64,
    /// The tombstones and markers before this offset can be removed some time after `purge_since`.
    /// 0: there are none.
    pub(crate) purge_to: u64,
    /// The offset after the last of these tombstones. 0: only markers wait.
    pub(crate) tombstones_end: u64,
    /// When these tombstones were the last records of their keys, by the clock of the log.
    pub(crate) purge_since: u32,
    /// Counts how often tombstones or markers were removed.
    pub(crate) purges: u32,
    /// No tombstone at or after this offset was removed.
    pub(crate) purged_to: u64,
    /// The start and the end of the last deleted offsets, if they had only markers and aborted
    /// records. A reader of committed records that is among them has missed nothing.
    pub(crate) skippable: (u64, u64),
    /// A deletion has removed records of a transaction that may still be open. Only the file
    /// `producers` says which one, and a crash or a full disk can lose that file.
    pub(crate) has_cut_transaction: bool,
    /// The log may have batches with a producer id, so opening it includes a replay.
    pub(crate) has_producers: bool,
}

/// Up to where the log was synced, and when.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Synced {
    /// Counts the marks.
    pub(crate) number: u64,
    pub(crate) mark: Mark,
    /// By the clock of the log, which counts the age of records.
    pub(crate) time: u32,
    pub(crate) time_of_day: Timestamp,
}

/// The file, as it was read or written last. This value does not keep it open.
#[derive(Debug)]
pub(crate) struct StateFile {
    pub(super) directory: Arc<dyn Directory>,
    state: State,
    pub(crate) synced: Option<Synced>,
    /// The file has a good copy.
    pub(crate) exists: bool,
    /// Both copies are on the disk, as far as they tell.
    is_stored: bool,
}

impl StateFile {
    /// Reads the file. A new log has none.
    ///
    /// # Errors
    /// `Unsupported` if another version has written the file.
    pub(crate) fn read(directory: Arc<dyn Directory>) -> Result<Self> {
        let file = unless(ErrorKind::NotFound, directory.open_read_only(NAME))?;
        let (copies, marks) = file.map_or(Ok(Default::default()), |file| read_blocks(&*file))?;
        let state = copies
            .into_iter()
            .flatten()
            .max_by_key(|state| state.generation);
        let synced = marks
            .into_iter()
            .flatten()
            .max_by_key(|synced| synced.number);
        let is_stored = copies[0] == copies[1] && state.is_some_and(|state| state.generation > 0);
        Ok(Self {
            directory,
            state: state.unwrap_or_default(),
            synced,
            exists: state.is_some(),
            is_stored,
        })
    }

    /// Creates the file of a new log, with all the space that it will ever need. Nothing is synced
    /// here.
    pub(crate) fn create(directory: &dyn Directory) -> Result<Arc<dyn File>> {
        // It exists if a power cut has torn the first write.
        let file = unless(ErrorKind::NotFound, directory.open(NAME))?
            .map_or_else(|| directory.create(NAME), Ok)?;
        file.reserve(FILE_LEN)?;
        // A sync may have stored a state since the log was opened.
        if read_blocks(&*file)?.0 == [None; 2] {
            let block = State::default().block();
            file.write_at(&block, 0)?;
            file.write_at(&block, BLOCK_LEN)?;
        }
        Ok(file)
    }

    pub(crate) fn get(&self) -> State {
        self.state
    }

    /// All records before this offset were on the disk, as far as this file tells. A truncation
    /// syncs what it leaves.
    pub(crate) fn synced_to(&self) -> u64 {
        self.synced
            .map_or(0, |synced| synced.mark.next_offset)
            .max(self.state.last_cut)
    }

    /// The last mark, if it is at the end of `segment`.
    pub(super) fn mark_at_end_of(&self, segment: &Segment) -> Option<Mark> {
        let mark = self.synced?.mark;
        (mark.sequence == segment.sequence && mark.end == segment.end()).then_some(mark)
    }

    /// Whether two reads of the file have found the same state and the same mark.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        (self.state, self.synced) == (other.state, other.synced)
    }

    /// Opens the file for [`StateFile::commit`], or creates it.
    pub(crate) fn open(&self) -> Result<Arc<dyn File>> {
        if self.exists {
            self.directory.open(NAME)
        } else {
            Self::create(&*self.directory)
        }
    }

    /// Changes the state and syncs it. After an error it has to be read again.
    pub(crate) fn commit(
        &mut self,
        file: &dyn File,
        change: impl FnOnce(&mut State),
    ) -> Result<()> {
        change(&mut self.state);
        self.state.generation += 1;
        self.is_stored = false;
        self.write(file)
    }

    /// Finishes a commit that a crash has interrupted. The new state may be only in the page cache,
    /// and the next step would rely on it.
    pub(crate) fn finish(&mut self) -> Result<()> {
        if self.state.generation > 0 {
            self.store(None)
        } else {
            Ok(())
        }
    }

    /// Brings the state to the disk, unless it is there. What another process has written last may
    /// be in the page cache only.
    ///
    /// `file` is the open file, if the caller has it.
    pub(crate) fn store(&mut self, file: Option<Arc<dyn File>>) -> Result<()> {
        if self.is_stored {
            return Ok(());
        }
        let file = file.map_or_else(|| self.open(), Ok)?;
        self.write(&*file)
    }

    /// Writes and syncs one copy after the other. So one copy is always intact, and if both are
    /// equal, the state is on the disk. The copy that was written last is written first, because
    /// its sync may have been interrupted.
    fn write(&mut self, file: &dyn File) -> Result<()> {
        let is_new = !self.exists || self.state.generation == 0;
        if is_new {
            // A power cut may have left a shorter file. Later changes must not need space.
            file.reserve(FILE_LEN)?;
        }
        self.state.generation = self.state.generation.max(1);
        for copy in [self.state.generation % 2, (self.state.generation + 1) % 2] {
            file.write_at(&self.state.block(), copy * BLOCK_LEN)?;
            file.sync()?;
        }
        if is_new {
            // The file has to be durable before a segment gets a name that relies on it.
            self.directory.sync()?;
        }
        (self.exists, self.is_stored) = (true, true);
        Ok(())
    }

    /// Records up to where the log was synced. After an error, the next sync tries again. Without
    /// the mark, damage of the last batches cannot be told from a torn write, and followers do not
    /// learn that new records are durable.
    ///
    /// `file` is the open file, if the caller has it.
    pub(crate) fn write_mark(
        &mut self,
        file: Option<Arc<dyn File>>,
        mark: Mark,
        time: u32,
        time_of_day: Timestamp,
    ) -> Result<()> {
        let number = self.synced.map_or(0, |synced| synced.number + 1);
        let synced = Synced {
            number,
            mark,
            time,
            time_of_day,
        };
        let block = block(MARK_MAGIC, synced.numbers());
        let file = file.map_or_else(|| self.directory.open(NAME), Ok);
        file?.write_at(&block, (2 + number % 2) * BLOCK_LEN)?;
        self.synced = Some(synced);
        Ok(())
    }

    /// Clears the position in both marks, because the log now ends before it. The time stays, so
    /// that the records do not become younger.
    pub(crate) fn remove_marks(&mut self) -> Result<()> {
        let file = self.directory.open(NAME)?;
        let block = match &mut self.synced {
            Some(synced) => {
                synced.mark = Mark::default();
                block(MARK_MAGIC, synced.numbers())
            }
            // A killed process may have torn a mark in the page cache, while the disk still has it.
            None => vec![0; BLOCK_USED],
        };
        // A power cut may have left a shorter file. There is no mark behind its end, and there may
        // be no space for one.
        let len = file.len()?;
        for at in [2 * BLOCK_LEN, 3 * BLOCK_LEN]
            .into_iter()
            .filter(|at| *at < len)
        {
            file.write_at(&block, at)?;
        }
        file.sync()
    }
}

type Numbers = [u64; NUMBERS];
type Pair<T> = [Option<T>; 2];

impl State {
    /// Records the intention to remove all records from `end` on. Recovery carries it out.
    pub(super) fn begin_truncation(&mut self, end: u64) {
        self.cut_at = Some(end);
        self.last_cut = end;
        self.last_cut_is_loss = false;
        self.truncations += 1;
        self.compacted_to = self.compacted_to.min(end);
        self.purge_to = self.purge_to.min(end);
        self.purged_to = self.purged_to.min(end);
    }

    /// For how long the tombstones before `purge_to` have waited, at the time `now` of the log's
    /// clock.
    pub(super) fn tombstone_age(&self, now: u32) -> Duration {
        Duration::from_secs(now.saturating_sub(self.purge_since).into())
    }

    /// The count of truncations, and where the last one has cut the log if the program asked for
    /// it. A failed sync does not matter to groups: a commit is stored only after its records are
    /// durable.
    pub(super) fn last_truncation(&self) -> (u64, Option<u64>) {
        (
            self.truncations,
            (!self.last_cut_is_loss).then_some(self.last_cut),
        )
    }

    /// The bytes of a copy, and of the extension that follows it.
    fn block(&self) -> Vec<u8> {
        let extension = [
            self.generation,
            self.tombstones_end,
            self.purged_to,
            self.skippable.0,
            self.skippable.1,
            self.has_cut_transaction.into(),
            0,
            0,
        ];
        [
            block(COPY_MAGIC, self.numbers()),
            block(EXTENSION_MAGIC, extension),
        ]
        .concat()
    }

    /// Reads the copy at a position of the file, if it is good.
    fn read(file: &dyn File, position: u64) -> Result<Option<Self>> {
        // One read, so that a follower gets both parts from the same write.
        let mut bytes = [[0; BLOCK_USED]; 2];
        file.read_at(bytes.as_flattened_mut(), position)?;
        let Some(numbers) = parse_block(bytes[0], COPY_MAGIC)? else {
            return Ok(None);
        };
        let mut state = Self::from_numbers(&numbers);
        // An earlier version of annals changes a copy and leaves the extension as it is.
        if let Some([generation, tombstones_end, purged_to, from, to, is_cut, ..]) =
            parse_block(bytes[1], EXTENSION_MAGIC)?
            && generation == state.generation
        {
            state.tombstones_end = tombstones_end;
            state.purged_to = purged_to;
            state.skippable = (from, to);
            state.has_cut_transaction = is_cut != 0;
        }
        Ok(Some(state))
    }

    fn numbers(&self) -> Numbers {
        let cut_at = self.cut_at.unwrap_or(NONE);
        let purges = u64::from(self.purge_since) | u64::from(self.purges) << 32;
        [
            self.generation,
            self.log_start,
            cut_at,
            self.truncations,
            self.last_cut | if self.last_cut_is_loss { LOSS_BIT } else { 0 },
            self.compacted_to | if self.has_producers { PRODUCERS_BIT } else { 0 },
            self.purge_to,
            purges,
        ]
    }

    /// The fields of the extension get values that are safe for any log.
    fn from_numbers(
        &[
            generation,
            log_start,
            cut_at,
            truncations,
            last_cut,
            compacted_to,
            purge_to,
            purges,
        ]: &Numbers,
    ) -> Self {
        let cut_at = Some(cut_at).filter(|&offset| offset != NONE);
        let (purge_since, purges) = (purges as u32, (purges >> 32) as u32);
        Self {
            generation,
            log_start,
            cut_at,
            truncations,
            last_cut: last_cut & !LOSS_BIT,
            last_cut_is_loss: last_cut & LOSS_BIT != 0,
            compacted_to: compacted_to & !PRODUCERS_BIT,
            purge_to,
            tombstones_end: purge_to,
            purge_since,
            purges,
            purged_to: match purges {
                0 => 0,
                _ => compacted_to & !PRODUCERS_BIT,
            },
            skippable: (0, 0),
            has_cut_transaction: false,
            has_producers: compacted_to & PRODUCERS_BIT != 0,
        }
    }
}

impl Synced {
    fn numbers(&self) -> Numbers {
        let Self {
            number,
            mark,
            time,
            time_of_day,
        } = *self;
        let positions = u64::from(mark.last_batch) | u64::from(mark.end) << 32;
        let timestamps = [mark.max_timestamp, time_of_day].map(|time| time.as_millis() as u64);
        [
            number,
            mark.sequence,
            positions,
            mark.next_offset,
            timestamps[0],
            time.into(),
            timestamps[1],
            0,
        ]
    }

    fn from_numbers(
        &[
            number,
            sequence,
            positions,
            next_offset,
            max_timestamp,
            time,
            time_of_day,
            _,
        ]: &Numbers,
    ) -> Self {
        let [max_timestamp, time_of_day] =
            [max_timestamp, time_of_day].map(|time| Timestamp::from_millis(time as i64));
        let mark = Mark {
            sequence,
            last_batch: positions as u32,
            end: (positions >> 32) as u32,
            next_offset,
            max_timestamp,
        };
        Self {
            number,
            mark,
            time: time as u32,
            time_of_day,
        }
    }
}

fn block(magic: &[u8; 8], numbers: Numbers) -> Vec<u8> {
    let numbers = numbers.map(u64::to_le_bytes).concat();
    // The checksum is made with zeros in its place.
    let mut bytes = [&magic[..], &VERSION.to_le_bytes(), &[0; 4], &numbers[..]].concat();
    let crc = crc32fast::hash(&bytes);
    bytes[12..16].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// The two copies of the state, and the two marks. `None`: it was never written, or is damaged.
pub(crate) fn read_blocks(file: &dyn File) -> Result<(Pair<State>, Pair<Synced>)> {
    let read_mark = |position| -> Result<_> {
        let mut bytes = [0; BLOCK_USED];
        file.read_at(&mut bytes, position)?;
        let numbers = parse_block(bytes, MARK_MAGIC)?;
        Ok(numbers.as_ref().map(Synced::from_numbers))
    };
    Ok((
        [State::read(file, 0)?, State::read(file, BLOCK_LEN)?],
        [read_mark(2 * BLOCK_LEN)?, read_mark(3 * BLOCK_LEN)?],
    ))
}

/// The numbers of a block, if it is good.
fn parse_block(mut bytes: [u8; BLOCK_USED], magic: &[u8; 8]) -> Result<Option<Numbers>> {
    let (version, crc) = (u32_at(&bytes, 8), u32_at(&bytes, 12));
    bytes[12..16].fill(0);
    if bytes[..8] != *magic || crc != crc32fast::hash(&bytes) {
        return Ok(None);
    }
    if version > VERSION {
        bail!(
            Unsupported,
            "{NAME}: the format has version {version}, and this version of annals knows {VERSION}"
        );
    }
    Ok(Some(std::array::from_fn(|index| {
        u64_at(&bytes, 16 + 8 * index)
    })))
}

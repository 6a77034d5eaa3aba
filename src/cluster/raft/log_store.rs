//! The Raft log of a shard. It is called *journal* here, because "log" means a partition in this
//! crate.
//!
//! The journal is stored in a partition of its own. Each entry is a batch with one record, so the
//! journal can be truncated between any two entries. The latest entries are also kept in memory,
//! because they are sent to the followers and applied a moment later.

use crate::broker::partition::Partition;
use crate::cluster::codec::{Mirror, Wire};
use crate::cluster::raft::hard_state::{HardState, HardStateFile};
use crate::cluster::types::{Blocking, Entry, LogId, Runtime, Types, Vote, entry_len, on_disk};
use crate::record::Record;
use crate::storage::log::retention;
use crate::storage::settings::Retention;
use crate::sys::receipt::Durability;
use crate::{Error, ErrorKind, Result};
use futures_util::{Stream, StreamExt, stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::future::ready;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, OnceLock};

/// The name of the directory of a journal.
pub(crate) const JOURNAL: &str = "journal";
/// The most bytes of recent entries that are kept in memory. Two full proposals fit.
const RECENT_BYTES_MAX: usize = 8 << 20;
/// The most bytes that are read at a time for a follower or a replay.
const READ_BYTES_MAX: usize = 4 << 20;

/// The journal of a replica. Clones share it.
#[derive(Clone)]
pub(crate) struct Journal {
    log: Partition,
    hard_state: Arc<HardStateFile>,
    recent: Arc<Mutex<Recent>>,
    /// The state machine shares this.
    pub(super) failure: Failure,
    flusher: Arc<Mutex<Flusher>>,
}

/// The appends that wait for a sync.
#[derive(Default)]
struct Flusher {
    waiting: Vec<IOFlushed<Types>>,
    /// Whether [`Journal::flush`] runs or is about to. It is set while any append waits.
    is_running: bool,
}

/// Why a replica has stopped. The first reason is kept. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Failure(pub(super) Arc<OnceLock<Error>>);

impl Failure {
    /// Passes a result on to openraft, which stops after any error and keeps only its text. The
    /// kind says whether the replica can recover, so the error is kept here.
    pub(super) fn watch<T>(&self, result: Result<T>) -> io::Result<T> {
        result.map_err(|error| {
            if super::is_shortage(&error) || error.kind() == ErrorKind::Corrupt {
                self.0.get_or_init(|| error.clone());
            }
            error.into()
        })
    }
}

/// The latest entries. Their lock is also held while the journal is truncated.
#[derive(Default)]
struct Recent {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The bytes appended since the journal was opened.
    appended_bytes: u64,
    /// The last entry of the journal, also if it was purged.
    last: Option<LogId>,
}

impl Recent {
    /// Drops the oldest entry as long as `is_unwanted` holds for it and the bytes of all.
    fn drop_oldest(&mut self, is_unwanted: impl Fn(&Entry, usize) -> bool) {
        while let Some(oldest) = self.entries.front()
            && is_unwanted(oldest, self.bytes)
        {
            self.bytes -= entry_len(oldest);
            self.entries.pop_front();
        }
        assert!(self.bytes == 0 || !self.entries.is_empty());
    }
}

impl Journal {
    pub(crate) fn open(log: Partition, hard_state: Arc<HardStateFile>) -> Result<Self> {
        // A killed process may not have synced its last entries, and this replica is about to
        // acknowledge them to the leader.
        log.flush().wait()?;
        let last = match log.last_record()? {
            Some(records) => records
                .last()
                .map(|record| decode_entry(record.value()))
                .transpose()?,
            None => None,
        };
        // After a power cut, the journal may end before what was purged.
        let last = last.map(|entry| entry.log_id).max(hard_state.get().purged);
        let recent = Arc::new(Mutex::new(Recent {
            last,
            ..Recent::default()
        }));
        Ok(Self {
            log,
            hard_state,
            recent,
            failure: Failure::default(),
            flusher: Arc::default(),
        })
    }

    /// Opens the journal again after a failure. Nothing may write to this one any more.
    pub(crate) fn reopen(&self) -> Result<Self> {
        Self::open(self.log.clone(), self.hard_state.clone())
    }

    /// The bytes appended since the journal was opened.
    pub(crate) fn appended_bytes(&self) -> u64 {
        self.recent.lock().appended_bytes
    }

    /// The last entry, also if it was purged.
    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.recent.lock().last
    }

    /// Whether the stored vote is for this replica, so that it leads or wants to.
    pub(crate) fn is_leader(&self) -> bool {
        let HardState { node, vote, .. } = self.hard_state.get();
        vote.is_some_and(|vote| vote.leader_id.node_id == node)
    }

    /// Keeps the entries up to `last` only in the files.
    pub(crate) fn release_memory(&self, last: Option<LogId>) {
        // The lock is held during a truncation, for which the runtime should not wait.
        if let Some(mut recent) = self.recent.try_lock() {
            recent.drop_oldest(|oldest, _| Some(oldest.log_id) <= last);
        }
    }

    /// Syncs all entries.
    pub(crate) fn sync(&self) -> Result<()> {
        loop {
            match self.log.flush().wait() {
                // Entries were truncated during the sync. Sync those that are left.
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                result => return result,
            }
        }
    }

    /// Syncs until no append waits. One sync serves all appends that came before it.
    fn flush(&self) {
        loop {
            let mut flusher = self.flusher.lock();
            assert!(flusher.is_running, "a journal has only one flusher");
            let waiting = std::mem::take(&mut flusher.waiting);
            if waiting.is_empty() {
                flusher.is_running = false;
                return;
            }
            drop(flusher);
            let synced = self.sync();
            for callback in waiting {
                callback.io_completed(self.failure.watch(synced.clone()));
            }
        }
    }

    /// Ends all work on the files, also in the background.
    pub(crate) fn abandon(&self) {
        self.log.abandon();
    }

    /// The index of the oldest entry to keep, if the journal is to keep at least `bytes`.
    pub(crate) fn first_of_last(&self, bytes: u64) -> Result<u64> {
        let log = self.log.own_log("is no journal")?;
        Ok(retention::expired_before(log, Retention::Bytes(bytes))? + self.hard_state.get().shift)
    }

    fn append_entry(&self, entry: Entry) -> Result<()> {
        let mut recent = self.recent.lock();
        if recent.last.is_none() {
            // The first entry fixes the mapping between indexes and offsets.
            let shift = entry.log_id.index - self.log.log_end_offset();
            if shift != self.hard_state.get().shift {
                self.hard_state
                    .update(|hard_state| hard_state.shift = shift)?;
            }
        }
        let bytes = entry.to_encoded().to_bytes();
        let stored = self
            .log
            .append_with(Durability::Written, [Record::new(&bytes)])
            .wait()?;
        let index = stored.offset() + self.hard_state.get().shift;
        if index != entry.log_id.index {
            bail!(
                Conflict,
                "the journal would have entry {} in the place of entry {index}",
                entry.log_id.index
            );
        }
        // A read finds a recent entry by its distance from the first one.
        let previous = recent.entries.back().map(|it| it.log_id.index);
        assert!(previous.is_none_or(|previous| previous + 1 == index));
        recent.last = Some(entry.log_id);
        recent.bytes += entry_len(&entry);
        recent.appended_bytes += bytes.len() as u64;
        recent.entries.push_back(entry);
        recent.drop_oldest(|oldest, bytes| bytes > RECENT_BYTES_MAX && oldest.log_id.index < index);
        Ok(())
    }

    /// Reads the entries from `start` to `end`, and stops early once it has `bytes_max` bytes.
    fn read(&self, start: u64, end: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        match self.try_read(start, end, bytes_max) {
            // The first entries were purged during the read.
            Err(error) if error.kind() == ErrorKind::OutOfRange => {
                self.try_read(start, end, bytes_max)
            }
            result => result,
        }
    }

    fn try_read(&self, start: u64, end: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        let recent = self.recent.lock();
        let hard_state = self.hard_state.get();
        let first_recent = recent
            .entries
            .front()
            .map_or(u64::MAX, |entry| entry.log_id.index);
        let end = end.min(recent.last.map_or(0, |last| last.index + 1));
        let first = hard_state
            .purged
            .map_or(0, |purged| purged.index + 1)
            .max(hard_state.shift);
        let mut next = start.max(first);
        let (mut entries, mut bytes) = (Vec::new(), 0);
        if next < end.min(first_recent) {
            for records in self
                .log
                .read(next - hard_state.shift)
                .until(end.min(first_recent) - hard_state.shift)
                .level(Durability::Written)
            {
                for record in &records? {
                    if bytes >= bytes_max {
                        return Ok(entries);
                    }
                    let entry = decode_entry(record.value())?;
                    bytes += entry_len(&entry);
                    next = entry.log_id.index + 1;
                    entries.push(entry);
                }
            }
        }
        let skipped = usize::try_from(next.saturating_sub(first_recent)).unwrap_or(usize::MAX);
        for entry in recent
            .entries
            .iter()
            .skip(skipped)
            .take_while(|entry| entry.log_id.index < end)
        {
            if bytes >= bytes_max {
                break;
            }
            bytes += entry_len(entry);
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    /// Removes the entries after `last`, because they conflict with those of the leader.
    fn truncate(&self, last: Option<LogId>) -> Result<()> {
        let mut recent = self.recent.lock();
        let next = last.map_or(0, |last| last.index + 1);
        recent.entries.retain(|entry| entry.log_id.index < next);
        recent.bytes = recent.entries.iter().map(entry_len).sum();
        recent.last = recent.last.min(last);
        self.log
            .truncate(next.saturating_sub(self.hard_state.get().shift))
            .map(drop)
    }

    /// Removes the entries up to `last`, which a checkpoint includes.
    fn purge_up_to(&self, last: LogId) -> Result<()> {
        {
            let mut recent = self.recent.lock();
            recent.drop_oldest(|oldest, _| oldest.log_id.index <= last.index);
            recent.last = recent.last.max(Some(last));
        }
        let next = last.index + 1;
        let mut shift = self.hard_state.get().shift;
        if next > self.log.log_end_offset() + shift {
            // A snapshot is ahead of the journal. The present entries are obsolete, and the next
            // one will not follow on them.
            let end = self.log.truncate(self.log.log_start_offset())?;
            shift = next - end;
        }
        self.hard_state
            .update(|hard_state| (hard_state.purged, hard_state.shift) = (Some(last), shift))?;
        self.log
            .delete_records(next.saturating_sub(shift))
            .map(drop)
    }
}

pub(crate) fn decode_entry(bytes: &[u8]) -> Result<Entry> {
    Entry::from_encoded(Wire::from_bytes(bytes)?)
}

/// The first index of a range, and its exclusive end.
fn ends(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<Types> for Journal {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = ends(&range);
        self.failure.watch(self.read(start, end, usize::MAX))
    }

    /// Reads in parts, because a restart may have to replay many entries.
    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (journal, (start, end)) = (self.clone(), ends(&range));
        let parts = stream::unfold(start, move |start| {
            let part = journal
                .failure
                .watch(journal.read(start, end, READ_BYTES_MAX));
            let next = part.as_ref().map_or(Some(u64::MAX), |entries| {
                Some(entries.last()?.log_id.index + 1)
            });
            let entries = part.map_or_else(
                |error| vec![Err(error)],
                |entries| entries.into_iter().map(Ok).collect(),
            );
            ready(next.map(|next| (stream::iter(entries), next)))
        });
        parts.flatten()
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.failure.watch(self.read(start, end, READ_BYTES_MAX))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.hard_state.get().vote)
    }
}

impl RaftLogStorage<Types> for Journal {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        Ok(LogState {
            last_purged_log_id: self.hard_state.get().purged,
            last_log_id: self.recent.lock().last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (journal, vote) = (self.clone(), *vote);
        // openraft takes a stored vote to mean that all earlier entries are stored too.
        let saved = on_disk(move || {
            journal.sync().and_then(|()| {
                journal
                    .hard_state
                    .update(|hard_state| hard_state.vote = Some(vote))
            })
        });
        self.failure.watch(saved.await)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        // This only copies into memory. The sync is left to another thread.
        for entry in entries {
            self.failure.watch(self.append_entry(entry))?;
        }
        let mut flusher = self.flusher.lock();
        flusher.waiting.push(callback);
        if !std::mem::replace(&mut flusher.is_running, true) {
            let journal = self.clone();
            Runtime::spawn_blocking(move || journal.flush());
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let journal = self.clone();
        self.failure
            .watch(on_disk(move || journal.truncate(last)).await)
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        let journal = self.clone();
        self.failure
            .watch(on_disk(move || journal.purge_up_to(last)).await)
    }
}

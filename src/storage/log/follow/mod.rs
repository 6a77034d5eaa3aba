//! Reading a log while another process writes it.
//!
//! A follower takes no lock of the directory and changes no file. Before each call, it compares the
//! file `state` and the last segment with what it knows. The writer may rename, replace or remove a
//! file at any moment, so an error only counts if it occurs again while `state` stays the same.
//!
//! A follower reads with the same code as the writer's process. Where the two differ, that code
//! calls a method of this file, and cannot see the [`Role`] itself.

use crate::error::unless;
use crate::storage::log::budget::Blocked;
use crate::storage::log::recovery::Plan;
use crate::storage::log::state::{self, State, StateFile};
use crate::storage::log::upkeep::UpkeepGuard;
use crate::storage::log::write::Writer;
use crate::storage::log::{Log, Shared, producer_state};
use crate::storage::segment::{Name, Segment, TrailingBytes};
use crate::sys::disk::File;
use crate::sys::health::Activity;
use crate::sys::receipt::{Appended, Durability, DurableLog};
use crate::{Error, ErrorKind, Result};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::Duration;

/// How often a follower checks the files while a caller waits for records.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The most retries when another process changes the files during a read.
pub(super) const RETRIES_MAX: usize = 100;

type IsSameTopic = Box<dyn Fn() -> Result<bool> + Send + Sync>;

/// Whether this process writes a log, or follows the process that does.
pub(super) struct Role(Option<Follower>);

impl Role {
    /// The logs of a process without the lock of their directory are followers.
    pub(super) fn of(shared: &Shared) -> Self {
        Self(shared.lock.is_none().then(Follower::default))
    }
}

/// Whether another process writes the log. This is for its handle.
pub(crate) fn is_follower(log: &Log) -> bool {
    log.follower().is_some()
}

/// Lets a follower notice when the writer deletes the topic. `NotFound` if it has done so already.
pub(crate) fn watch_topic(
    log: &Log,
    is_same_topic: impl Fn() -> Result<bool> + Send + Sync + 'static,
) -> Result<()> {
    if let Some(follower) = log.follower()
        && !follower
            .is_same_topic
            .get_or_init(|| Box::new(is_same_topic))()?
    {
        bail!(NotFound, "the topic was deleted");
    }
    Ok(())
}

/// Fails if a follower has found damage. The writer does not open a damaged log.
pub(crate) fn ensure_undamaged(log: &Log) -> Result<()> {
    log.lock_upkeep().damage.clone().map_or(Ok(()), Err)
}

/// Closes a follower, which has nothing to sync.
pub(crate) fn close(log: &Log) -> Result<()> {
    log.shared.check()?;
    log.abandon();
    log.bounds.wake_all();
    Ok(())
}

/// Keeping up with the files.
impl Log {
    #[inline]
    fn follower(&self) -> Option<&Follower> {
        self.role.0.as_ref()
    }

    /// Finds the records in the files. The writer also repairs what a crash has left.
    pub(super) fn load_at_open(&self) -> Result<()> {
        match self.follower() {
            Some(follower) => {
                self.refresh()?;
                if self.shared.lacks_writer
                    && let Err(error) = follower.sync_found_records(self)
                {
                    self.health.failed_once(Activity::Open, &error);
                }
                Ok(())
            }
            None => self.recover_at_open(),
        }
    }

    /// Catches up with the writer, if that is another process.
    #[inline]
    pub(crate) fn refresh(&self) -> Result<()> {
        self.shared.check()?;
        match self.follower() {
            Some(follower) => follower.refresh(self),
            None => Ok(()),
        }
    }

    /// Does the background work that is due. Returns when there will be more to do.
    pub(crate) fn maintain(&self) -> Result<Option<Duration>> {
        if self.follower().is_none() {
            return self.maintain_files();
        }
        self.shared.check()?;
        // Each waiting caller refreshes the log by itself.
        self.bounds.wake_all();
        Ok(None)
    }

    /// Makes sure that waiting readers are woken. No append does that in a follower.
    #[inline]
    pub(super) fn watch_files(&self) {
        if self.follower().is_some() {
            self.schedule(POLL_INTERVAL);
        }
    }

    /// Calls `read`, and calls it again if another process has changed the files meanwhile.
    #[inline]
    pub(super) fn retry_if_files_changed<T>(
        &self,
        mut read: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        match self.follower() {
            Some(follower) => follower.retry_if_files_changed(self, read),
            None => read(),
        }
    }

    /// Makes the next refresh read the last segments from their start. A failed sync may have lost
    /// batches that a follower has seen, and the next writer may have put others in their place.
    pub(super) fn forget_tails(&self) {
        if self.follower().is_some() {
            self.writer.lock().close_and_publish_names(self);
        }
    }

    /// Whether another process has changed the file `state` since it was `known`.
    pub(super) fn has_foreign_change(&self, known: &State) -> Result<bool> {
        Ok(self.follower().is_some() && StateFile::read(self.directory.clone())?.get() != *known)
    }

    /// Whether a load can build on the previous one. The writer only loads after it has lost records.
    pub(super) fn loads_incrementally(&self) -> bool {
        self.follower().is_some()
    }

    /// Notes that a reader has met a transaction. Returns whether the next refresh has to find the
    /// producers first, because the file `state` knew of none when it was read.
    pub(super) fn discover_producers(&self) -> bool {
        self.follower().is_some() && self.producer_state.begin_use()
    }
}

/// Opening segments.
impl Log {
    /// Opens the file of a segment. A follower opens it for reading only.
    pub(super) fn open_file(&self, name: Name) -> Result<Arc<dyn File>> {
        match self.follower() {
            Some(_) => self.directory.open_read_only(&name.to_string()),
            None => self.directory.open(&name.to_string()),
        }
    }

    /// Fails if another process has deleted the topic.
    pub(super) fn ensure_same_topic(&self) -> Result<()> {
        match self.follower() {
            Some(follower) => follower.ensure_same_topic(self),
            None => Ok(()),
        }
    }

    /// The error for an offset before the first segment.
    pub(super) fn missing_segment(&self, offset: u64) -> Error {
        let start = self.bounds.start();
        // The writer does not open a log whose first file is missing.
        if offset >= start && self.follower().is_some() {
            return error!(Corrupt, "the file with offset {offset} is missing");
        }
        error!(
            OutOfRange,
            "offset {offset} was deleted: the log starts at {start}"
        )
    }
}

/// Durability. A follower waits until the writer has synced.
impl Log {
    /// Blocks until the records before `end` are durable, if this process can bring that about.
    pub(super) fn sync_for_reader(&self, end: u64) -> Result<()> {
        match self.follower() {
            Some(_) => Ok(()),
            None => self.block_until_durable(end),
        }
    }

    /// Whether `records` are durable. If not, registers `waker`.
    pub(super) fn poll_durable(&self, records: &Appended, waker: &Waker) -> Result<bool> {
        match self.follower() {
            Some(_) => Ok(self
                .bounds
                .poll(Durability::Durable, records.next_offset, waker)),
            None => self.wait_durable(records, Some(waker)),
        }
    }

    /// Whether a reader may keep what it has read ahead in `segment`. Those batches can be lost
    /// until they are durable, and a follower may not learn of that.
    #[inline]
    pub(super) fn can_keep_read_ahead(&self, segment: &Segment) -> bool {
        self.follower().is_none() || segment.next_offset() <= self.bounds.durable()
    }
}

/// What only the writer knows exactly.
impl Log {
    /// Records before this offset may have replaced earlier ones, which compaction has removed.
    pub(crate) fn replaced_to(&self) -> u64 {
        match self.follower() {
            // The writer may have compacted all segments but the last.
            Some(_) => self
                .segments
                .last()
                .map_or(0, |(base_offset, _)| base_offset),
            None => self.history.replaced_to(),
        }
    }

    /// Where the log was truncated after its first `count` truncations. A follower knows only a
    /// lower bound, and returns `None`.
    pub(super) fn exact_truncation_since(&self, count: u64) -> Option<u64> {
        match self.follower() {
            Some(_) => None,
            None => self.bounds.truncations.read().since(count),
        }
    }

    /// Fails if records may be missing at the end, because the log is damaged. The writer does not
    /// open such a log.
    #[inline]
    pub(super) fn ensure_end_is_known(&self) -> Result<()> {
        match self.follower() {
            Some(follower) => follower.ensure_end_is_known(self),
            None => Ok(()),
        }
    }

    /// Whether damaged batches follow the end of the log. The writer's recovery has checked that.
    pub(super) fn has_damage_after_end(&self, upkeep: &UpkeepGuard<'_>) -> Result<bool> {
        // The writer is about to cut off what lies behind a truncation.
        if self.follower().is_none() || upkeep.state.get().cut_at.is_some() {
            return Ok(false);
        }
        let Some(last) = self.writer.lock().active().cloned() else {
            return Ok(false);
        };
        // A refresh ignores the bytes after the end, because the writer may be appending there. If
        // they look damaged and a second scan finds a new batch, that was an append in progress.
        let (end, is_damaged) = (last.end(), last.trailing_bytes()? == TrailingBytes::Synced);
        last.scan(None, u64::MAX)?;
        Ok(is_damaged && last.end() <= end)
    }
}

/// Keeps a log up to date with the files that another process writes.
#[derive(Default)]
struct Follower {
    /// Tells whether the directory still belongs to the same topic.
    is_same_topic: OnceLock<IsSameTopic>,
    /// The count of truncations, and the end of the records that this process has synced.
    synced: OnceLock<(u64, u64)>,
}

impl Follower {
    /// Makes the records durable that a writer has left without the mark of a sync.
    ///
    /// A power cut often takes the last marks. The records were acknowledged all the same, and
    /// readers would not see them until the next writer comes. After a kill, they need the sync.
    fn sync_found_records(&self, log: &Log) -> Result<()> {
        let upkeep = log.lock_upkeep();
        let end = log.bounds.end();
        if log.bounds.durable() >= end {
            return Ok(());
        }
        let mut names = vec![state::NAME.to_owned()];
        names.extend((log.writer.lock().tails().iter()).map(|tail| tail.name().to_string()));
        for name in names {
            // A writer that has started meanwhile renames a segment when it has synced it.
            let file = unless(ErrorKind::NotFound, log.directory.open_read_only(&name))?;
            // A read-only file system has nothing to sync.
            unless(ErrorKind::ReadOnly, file.map_or(Ok(()), |file| file.sync()))?;
        }
        unless(ErrorKind::ReadOnly, log.directory.sync())?;
        self.synced
            .get_or_init(|| (upkeep.state.get().truncations, end));
        log.bounds.advance_durable(end);
        Ok(())
    }

    /// Fails if the writer has deleted the topic. Files that were opened before this call may then
    /// belong to a new topic with the same name.
    fn ensure_same_topic(&self, log: &Log) -> Result<()> {
        match self.is_same_topic.get() {
            Some(is_same_topic) if !is_same_topic()? => {
                log.health.close(error!(Closed, "the topic was deleted"));
                log.ensure_healthy()
            }
            _ => Ok(()),
        }
    }

    /// Catches up with the writer.
    fn refresh(&self, log: &Log) -> Result<()> {
        if log.writer.lock().is_idle() && log.shared.files.is_exhausted() {
            log.shared.make_room(Blocked::FileLimit)?;
        }
        log.shared.with_files(|| self.catch_up(log))?;
        // The last segment stays open, and counts against the limit of open files.
        log.note_use();
        Ok(())
    }

    fn catch_up(&self, log: &Log) -> Result<()> {
        log.ensure_healthy()?;
        let mut upkeep = log.lock_upkeep();
        let mut has_seen_damage = false;
        for _ in 0..RETRIES_MAX {
            let state = StateFile::read(log.directory.clone())?;
            let mut truncations = log.bounds.truncations.write();
            let mut writer = log.writer.lock();
            if has_seen_damage {
                writer.close(&log.shared);
            }
            if let Some(last) = writer.active()
                && state.is_like(&upkeep.state)
                && is_still_last(log, last)?
            {
                // Nothing was synced meanwhile, but there may be more batches. Those after an
                // unfinished truncation are about to be removed.
                last.scan(None, state.get().cut_at.unwrap_or(u64::MAX))?;
                log.bounds.follow_end(last.next_offset());
                if unless(ErrorKind::NotFound, producer_state::load_appended(&upkeep))?.is_some() {
                    return Ok(());
                }
            }
            let (old, new) = (upkeep.state.get(), state.get());
            if new.truncations != old.truncations {
                writer.close(&log.shared);
                // After several truncations, only the offset of the last one is known.
                let is_single = new.truncations == old.truncations + 1;
                truncations.add(if is_single {
                    new.last_cut
                } else {
                    new.log_start
                });
            }
            upkeep.state = state;
            // If only a mark has changed, the complete segments are the same as before.
            let facts = if old == new {
                log.segments.save_facts()
            } else {
                Vec::new()
            };
            if unless(ErrorKind::NotFound, reload(&mut upkeep, &mut writer))?.is_none() {
                // The writer has renamed or removed a file. If it has deleted the whole topic,
                // listing the directory fails.
                log.directory.names()?;
                continue;
            }
            self.ensure_same_topic(log)
                .inspect_err(|_| writer.close(&log.shared))?;
            log.segments.restore_facts(facts);
            if let Some(&(truncations, end)) = self.synced.get()
                && truncations == new.truncations
            {
                log.bounds.advance_durable(end.min(log.bounds.end()));
            }
            // What looks like damage may be a truncation or a rename that is going on right now.
            let is_confirmed = std::mem::replace(&mut has_seen_damage, true)
                && StateFile::read(log.directory.clone())?.is_like(&upkeep.state);
            if upkeep.damage.is_none() || is_confirmed {
                return Ok(());
            }
        }
        Err(error!(
            Conflict,
            "the files of the partition change too fast for a reader: try again"
        ))
    }

    /// Calls `read`, and retries if a file seems to be missing or damaged.
    ///
    /// The writer may have renamed or removed the file meanwhile, and then it has also changed the
    /// file `state`. So the error is only returned if `state` was the same before and after a call.
    fn retry_if_files_changed<T>(
        &self,
        log: &Log,
        mut read: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let mut before = None;
        for _ in 0..RETRIES_MAX {
            let error = match read() {
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Corrupt) => {
                    error
                }
                result => return result,
            };
            let state = log
                .shared
                .with_files(|| StateFile::read(log.directory.clone()))?;
            if before.is_some_and(|before| state.is_like(&before)) {
                return Err(error);
            }
            before = Some(state);
            log.forget_tails();
        }
        read()
    }

    /// Fails if records may be missing at the end, because the log is damaged.
    fn ensure_end_is_known(&self, log: &Log) -> Result<()> {
        let upkeep = log.lock_upkeep();
        match &upkeep.damage {
            Some(damage) if upkeep.may_end_early => Err(damage.clone()),
            _ => Ok(()),
        }
    }
}

/// Whether the writer still appends to `last`. It begins a new segment without changing `state`.
/// After a failed write, it may also have completed or removed this one.
fn is_still_last(log: &Log, last: &Segment) -> Result<bool> {
    let open = |name| Segment::open_if_good(&*log.directory, name);
    let next = last.sequence.wrapping_add(1);
    Ok(open(Name::New(next))?.is_none()
        && open(Name::Tail(next))?.is_none()
        && open(last.name())?.is_some_and(|opened| last.follow(&opened)))
}

/// Lists the files again. Segments that are open already keep what was read from them.
fn reload(upkeep: &mut UpkeepGuard<'_>, writer: &mut Writer) -> Result<()> {
    let log = upkeep.log;
    let known = writer.tails().to_vec();
    // If the reload fails, readers can still open the files.
    writer.close_and_publish_names(log);
    let open = |name| {
        let opened = Segment::open(log.open_file(name)?, name)?;
        let same = known.iter().find(|segment| segment.follow(&opened));
        Ok(same.cloned().unwrap_or(opened))
    };
    let mut plan = Plan::make(&upkeep.state, false, &open)?;
    upkeep.load(&mut plan, writer)?;
    writer.resume(plan.tails, None, &log.shared);
    Ok(())
}

#[cfg(all(test, feature = "sim"))]
mod tests;

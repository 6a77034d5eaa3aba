//! Reading a log while another process writes it.
//!
//! A follower takes no lock of the directory and changes no file. Before each call, it compares the
//! file `state` and the last segment with what it knows. The writer may rename, replace or remove a
//! file at any moment, so an error only counts if it occurs again while `state` stays the same.

use crate::error::unless;
use crate::log::Log;
use crate::log::budget::Blocked;
use crate::log::producer_state;
use crate::log::recovery::Plan;
use crate::log::state::StateFile;
use crate::log::upkeep::UpkeepGuard;
use crate::log::write::Writer;
use crate::segment::{Name, Segment};
use crate::{ErrorKind, Result};
use std::sync::OnceLock;
use std::time::Duration;

/// How often a follower checks the files while a caller waits for records.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The most retries when another process changes the files during a read.
pub(super) const RETRIES_MAX: usize = 100;

type IsSameTopic = Box<dyn Fn() -> Result<bool> + Send + Sync>;

/// Keeps a log that is open for reading only up to date with its files.
#[derive(Default)]
pub(crate) struct Follower {
    /// Tells whether the directory still belongs to the same topic.
    is_same_topic: OnceLock<IsSameTopic>,
}

impl Follower {
    /// Makes the follower notice when the writer deletes the topic.
    pub(crate) fn watch_topic(&self, is_same_topic: IsSameTopic) {
        let _ = self.is_same_topic.set(is_same_topic);
    }

    /// Fails if the writer has deleted the topic. Files that were opened before this call may then
    /// belong to a new topic with the same name.
    pub(super) fn ensure_same_topic(&self, log: &Log) -> Result<()> {
        match self.is_same_topic.get() {
            Some(is_same_topic) if !is_same_topic()? => {
                log.health.close(error!(Closed, "the topic was deleted"));
                log.ensure_healthy()
            }
            _ => Ok(()),
        }
    }

    /// Catches up with the writer.
    pub(super) fn refresh(&self, log: &Log) -> Result<()> {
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
    pub(super) fn retry_if_files_changed<T>(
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
            self.forget_tails(log);
        }
        read()
    }

    /// Makes the next refresh read the last segments from their start. A failed sync may have lost
    /// batches that this process has seen, and the next writer may have put others in their place.
    pub(super) fn forget_tails(&self, log: &Log) {
        log.writer.lock().close_and_publish_names(log);
    }

    /// Fails if records may be missing at the end, because the log is damaged.
    pub(super) fn ensure_end_is_known(&self, log: &Log) -> Result<()> {
        let upkeep = log.lock_upkeep();
        match &upkeep.damage {
            Some(damage) if upkeep.may_end_early => Err(damage.clone()),
            _ => Ok(()),
        }
    }

    /// Fails if the log is damaged.
    pub(crate) fn ensure_undamaged(&self, log: &Log) -> Result<()> {
        log.lock_upkeep().damage.clone().map_or(Ok(()), Err)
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

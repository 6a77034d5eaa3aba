//! Recovery: finding the end of a log. [`Plan::make`] only reads the files, so a follower can use
//! it as well. [`Plan::carry_out`] then removes what does not belong to the log.
//!
//! The log ends at the first place where no batch follows. That is a torn write, unless something
//! proves that this place had been synced. Then it is damage, and nothing is changed. There are
//! three proofs:
//!
//! - a mark in the file `state` that lies behind the end
//! - a later batch in the same segment, stored when more had been synced than there is now
//! - a later segment that was synced, because all segments before it were synced first

use crate::storage::log::segments::Slot;
use crate::storage::log::state::{State, StateFile};
use crate::storage::segment::{COMPACTED, Damage, Name, Segment, TrailingBytes};
use crate::sys::disk::Directory;
use crate::{Error, ErrorKind, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a partition has found and removed when it was opened.
///
#[doc = example!(abc)]
/// let report = log.recovery_report()?;
/// if let Some(torn_write) = report.torn_write {
///     eprintln!("after a crash: {torn_write}");
/// }
/// assert_eq!(report.log_end_offset, 0); // the log was new
#[doc = example!(end)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// The records before this offset were known to be on the disk.
    ///
    /// Later ones were found in the files, for example after a crash. They stay, and the next sync
    /// writes them again.
    pub durable_offset: u64,
    /// Where the log ended.
    pub log_end_offset: u64,
    /// Where the parts of an unfinished write began. They were removed.
    pub torn_write: Option<Damage>,
    /// The names of removed files, which unfinished work or a truncation had left.
    pub removed_files: Vec<String>,
}

/// Opens a segment.
type Open<'a> = &'a dyn Fn(Name) -> Result<Arc<Segment>>;

/// What the files of a log say.
#[derive(Default)]
pub(crate) struct Plan {
    /// The complete segments by their first offsets.
    pub(super) complete: BTreeMap<u64, Slot>,
    /// The other segments, in order. The log ends in the last one. A log that never had a record
    /// may have none.
    pub(crate) tails: Vec<Arc<Segment>>,
    /// The last segment has an index and a footer.
    pub(crate) is_sealed: bool,
    /// All records before this offset are on the disk.
    pub(crate) durable: u64,
    /// The first damage that was found.
    pub(crate) damage: Option<Error>,
    /// Because of damage, records may be missing at the end.
    pub(super) may_end_early: bool,
    /// Complete segments whose records are all deleted, and the file of an unfinished compaction.
    deleted: Vec<String>,
    /// Those of them that [`Plan::carry_out`] could not remove, and why.
    pub(super) undeleted: Vec<(String, Error)>,
    /// Complete segments that compaction has put together into another one.
    replaced: Vec<Name>,
    /// Segments that hold no record of the log.
    unused: Vec<Name>,
    /// There are parts of batches behind the end of the last segment.
    is_torn: bool,
    /// No power cut can take back a name in the directory.
    has_synced_names: bool,
}

impl Plan {
    /// Finds out what the files say.
    ///
    /// With `is_writer`, no other process changes the files. So bytes after the end are not a write
    /// in progress, and are examined as well.
    pub(crate) fn make(state: &StateFile, is_writer: bool, open: Open<'_>) -> Result<Self> {
        let mut plan = Self::list(state, open)?;
        if is_writer {
            let checked = plan.check_merged(open);
            unless_damaged(&mut plan.damage, checked)?;
        }
        let first_damage = plan.damage.take();
        plan.find_end(state, is_writer)?;
        let lacks_end = first_damage.is_some() && (plan.tails.is_empty() || !state.exists);
        plan.may_end_early |= lacks_end || plan.damage.is_some();
        plan.damage = first_damage.or(plan.damage);
        Ok(plan)
    }

    /// Finds out which files belong to the log. It reads no batch.
    pub(super) fn list(state: &StateFile, open: Open<'_>) -> Result<Self> {
        // Records from here on have to be removed, or are removed already.
        let limit = state.get().cut_at.unwrap_or(u64::MAX);
        let mut plan = Self::default();
        let all_names = state.directory.names()?;
        if !state.exists {
            refuse_others(&*state.directory, &all_names)?;
        }
        plan.has_synced_names = all_names.is_empty();
        plan.deleted
            .extend(all_names.iter().filter(|name| *name == COMPACTED).cloned());
        let mut names: Vec<_> = all_names
            .iter()
            .filter_map(|name| Name::parse(name))
            .collect();
        names.sort_unstable_by_key(|name| name.order());
        let mut merged_to = 0;
        for name in names {
            match name {
                Name::Merged(start, end) if start < merged_to && merged_to < end => {
                    let message = format!(
                        "{name}: another file has a part of its offsets, those before {merged_to}"
                    );
                    plan.damaged(Error::damaged(message, name.to_string(), 0));
                    plan.complete.insert(start, Slot::closed(name));
                }
                Name::Complete(start) | Name::Merged(start, _) if start < merged_to => {
                    plan.replaced.push(name)
                }
                Name::Complete(start) | Name::Merged(start, _) if start > limit => {
                    plan.unused.push(name)
                }
                Name::Complete(start) | Name::Merged(start, _) => {
                    drop(plan.complete.insert(start, Slot::closed(name)))
                }
                // A restored backup has left this earlier name of the previous segment. It must not
                // cut off the segments that follow.
                Name::New(number)
                    if plan
                        .tails
                        .last()
                        .is_some_and(|tail| tail.sequence == number) =>
                {
                    plan.unused.push(name)
                }
                Name::New(_) | Name::Tail(_) => match open(name) {
                    Ok(segment) if segment.base_offset > limit => plan.unused.push(name),
                    // A power cut has torn the header before the first sync.
                    Err(error)
                        if error.kind() == ErrorKind::Corrupt && matches!(name, Name::New(_)) =>
                    {
                        plan.unused.push(name)
                    }
                    segment => plan
                        .tails
                        .extend(unless_damaged(&mut plan.damage, segment)?),
                },
            }
            if let Name::Merged(_, end) = name {
                merged_to = merged_to.max(end);
            }
        }
        if limit < u64::MAX
            && plan.tails.is_empty()
            && let Some((_, last)) = plan.complete.pop_last()
        {
            // The truncation ends in this segment, so it may grow again.
            plan.tails
                .extend(unless_damaged(&mut plan.damage, open(last.name))?);
        }
        plan.may_end_early = plan.damage.is_some();
        plan.find_old_tails(state.get());
        plan.find_start(state, open)?;
        Ok(plan)
    }

    /// The names of the complete segments, in order.
    pub(crate) fn complete_names(&self) -> impl Iterator<Item = Name> {
        self.complete.values().map(|slot| slot.name)
    }

    /// Keeps the first damage.
    fn damaged(&mut self, error: Error) {
        self.damage.get_or_insert(error);
    }

    fn missing(&mut self, what: String) {
        self.damaged(error!(Corrupt, "{what} is missing"));
    }

    /// Looks for tails that do not lie behind the complete segments. A backup that never deletes
    /// keeps files under their earlier names.
    fn find_old_tails(&mut self, state: State) {
        let Some((&start, last)) = self.complete.last_key_value() else {
            return;
        };
        let Some(tail) = self
            .tails
            .iter()
            .find(|tail| tail.base_offset <= start)
            .cloned()
        else {
            return;
        };
        let name = tail.name().to_string();
        let message = format!(
            "{name}: it begins with offset {}, and so does not follow on {}",
            tail.base_offset, last.name
        );
        self.damaged(Error::damaged(
            message + ". One of them may be from an older backup",
            name,
            0,
        ));
        if state.truncations == 0 {
            self.tails.retain(|tail| tail.base_offset > start);
        } else {
            // The complete files may be the old ones, with records that were truncated.
            self.complete.split_off(&tail.base_offset);
            self.may_end_early = true;
        }
    }

    /// Reads the merged segments whose originals are about to be removed. These may have the only
    /// good copy of a record.
    pub(super) fn check_merged(&self, open: Open<'_>) -> Result<()> {
        for name in self.complete.values().map(|slot| slot.name) {
            if let Name::Merged(start, end) = name
                && let Some(original) = self
                    .replaced
                    .iter()
                    .find(|name| (start..end).contains(&name.order().1))
            {
                let read =
                    open(name).and_then(|merged| merged.scan(None, end).and(merged.check_end(end)));
                read.map_err(|error| error.at(format_args!("cannot replace {original}")))?;
            }
        }
        Ok(())
    }

    /// Leaves out what is deleted, and looks for missing files. Only the first damage counts.
    fn find_start(&mut self, state: &StateFile, open: Open<'_>) -> Result<()> {
        let State {
            log_start, cut_at, ..
        } = state.get();
        let log_start = log_start.min(cut_at.unwrap_or(u64::MAX));
        // This stays valid below, where tails are only dropped if none of them was synced.
        let has_synced_tail = self.tails.iter().any(|segment| segment.was_synced());
        if !state.exists && self.complete.is_empty() && !has_synced_tail {
            // The file `state` was there before these segments, so a power cut has taken it, and
            // nothing in them was ever synced.
            self.unused
                .extend(self.tails.drain(..).map(|segment| segment.name()));
        }
        if let Some(first) = self.tails.first().cloned() {
            // A power cut can bring back any selection of deleted files.
            let ends = self.complete.keys().skip(1).chain([&first.base_offset]);
            let deleted = ends
                .take(self.complete.len())
                .take_while(|end| **end <= log_start)
                .count();
            self.deleted.extend(
                (0..deleted)
                    .filter_map(|_| self.complete.pop_first())
                    .map(|(_, slot)| slot.name.to_string()),
            );
            let follows = match self.complete.last_key_value() {
                None => first.base_offset <= log_start,
                Some((_, last)) => {
                    let Some(last) = unless_damaged(&mut self.damage, open(last.name))? else {
                        return Ok(());
                    };
                    // Without its footer, the segment is checked when it is read.
                    !last.read_footer()?
                        || first.sequence > last.sequence && first.base_offset == last.next_offset()
                }
            };
            if !follows && has_synced_tail {
                let name = first.name().to_string();
                self.damaged(Error::damaged(
                    format!("the segment before {name} is missing"),
                    name,
                    0,
                ));
            } else if !follows {
                // A power cut can remove any selection of files that were never synced.
                self.unused
                    .extend(self.tails.drain(..).map(|segment| segment.name()));
            }
        }
        let had_records = state.synced_to() > log_start;
        if self.tails.is_empty() && (had_records || !self.complete.is_empty()) {
            self.missing("the last segment".to_owned());
        }
        if !state.exists && (!self.complete.is_empty() || has_synced_tail) {
            self.missing("a good copy in the file state".to_owned());
        }
        if self
            .complete
            .keys()
            .next()
            .is_some_and(|first| *first > log_start)
        {
            self.missing(format!("the segment with offset {log_start}"));
        }
        Ok(())
    }

    /// Reads the segments that are not complete as one log, and finds its end.
    fn find_end(&mut self, state: &StateFile, is_writer: bool) -> Result<()> {
        let State {
            cut_at, log_start, ..
        } = state.get();
        let mark = state.synced.map(|synced| synced.mark);
        for at in 0..self.tails.len() {
            let (segment, next) = (&self.tails[at], self.tails.get(at + 1));
            self.is_sealed = false;
            if segment.was_synced() {
                self.durable = segment.base_offset;
            }
            match next {
                // This one was on the disk as a whole before the next one was synced.
                Some(next) if next.was_synced() && next.sequence == segment.sequence + 1 => {
                    segment.end_before(next)
                }
                _ if cut_at.is_none() && segment.read_sealed()? => {
                    self.is_sealed = true;
                    self.durable = segment.next_offset();
                }
                _ => segment.scan(
                    mark.as_ref()
                        .filter(|mark| mark.sequence == segment.sequence),
                    cut_at.unwrap_or(u64::MAX),
                )?,
            }
            let follows = |next: &Arc<Segment>| {
                let end = (segment.sequence + 1, segment.next_offset(), segment.end());
                (next.sequence, next.base_offset, next.previous_end) == end
            };
            if !next.is_none_or(follows) {
                self.unused
                    .extend(self.tails.drain(at + 1..).map(|segment| segment.name()));
                break;
            }
        }
        let Some(last) = self.tails.last().cloned() else {
            return Ok(());
        };
        let next_offset = last.next_offset();
        // A mark and a footer are only written once the names of the files are durable. If there
        // are several tails, one of them may have been renamed since.
        self.has_synced_names =
            self.tails.len() == 1 && (self.is_sealed || state.mark_at_end_of(&last).is_some());
        let damage = |message| Error::from(last.damage(last.end(), next_offset, message));
        if let Some(segment) = self
            .unused
            .iter()
            .find(|name| matches!(name, Name::Tail(_)))
            .filter(|_| cut_at.is_none())
        {
            self.damaged(damage(format!(
                "no good batch is here, but {segment} exists, so there was one"
            )));
        }
        let synced = state.synced_to().max(log_start);
        self.durable = self.durable.max(synced.min(next_offset));
        let least = cut_at.unwrap_or(synced);
        if next_offset < least {
            self.damaged(damage(format!(
                "no good batch is here, but all batches up to offset {least} were on the disk"
            )));
        }
        if is_writer && !self.is_sealed && cut_at.is_none() {
            match last.trailing_bytes()? {
                TrailingBytes::Zeros => {}
                TrailingBytes::Torn => self.is_torn = true,
                TrailingBytes::Synced => self.damaged(damage(
                    "no good batch is here, but a later one says that there was one".to_owned(),
                )),
            }
        }
        Ok(())
    }

    /// Removes what does not belong to the log. If this is cut off, it is done again from the
    /// start.
    ///
    /// Usually there is nothing to do: the next sync brings the batches that were found after a
    /// crash to the disk.
    pub(crate) fn carry_out(
        &mut self,
        directory: &dyn Directory,
        state: &mut StateFile,
    ) -> Result<()> {
        if let Some(damage) = &self.damage {
            return Err(damage.clone());
        }
        state.finish()?;
        if !self.replaced.is_empty() {
            // A power cut must not keep the removal of the originals without the merged file. They
            // also have to be gone before the merged file can be renamed.
            directory.sync()?;
            // The new generation tells followers that the files have changed.
            state.commit(&*state.open()?, |_| ())?;
            self.replaced
                .iter()
                .try_for_each(|name| directory.remove(&name.to_string()))?;
            directory.sync()?;
        }
        let cut_at = state.get().cut_at;
        let is_changed = cut_at.is_some() || self.is_torn || !self.unused.is_empty();
        if is_changed || !self.has_synced_names {
            // The last process may have ended before it has synced its names. If a power cut kept
            // only later changes, files would be missing.
            directory.sync()?;
        }
        if let Some(last) = self.tails.last() {
            // If the file ends behind its last batch, a killed process may have cut it there, and
            // not synced that.
            if cut_at.is_some() || self.is_torn || !self.is_sealed && last.file_len()? == last.end()
            {
                last.remove_trailing_bytes(directory)?;
            }
            if cut_at.is_some() {
                last.set_synced(last.end());
            }
        }
        if is_changed {
            for name in self.unused.iter().filter(|_| cut_at.is_none()) {
                // The file is emptied first. If this process is killed before the removal is
                // synced, a later power cut could bring the file back.
                let file = directory.open(&name.to_string())?;
                file.truncate(0).and_then(|()| file.sync())?;
            }
            // These files go before anything is appended: their batches must not follow on a new
            // one.
            self.unused
                .iter()
                .try_for_each(|name| directory.remove(&name.to_string()))?;
            directory.sync()?;
        }
        // These hold no record of the log, so it can be opened even if they stay.
        for name in std::mem::take(&mut self.deleted) {
            match directory.remove(&name) {
                Ok(()) => self.deleted.push(name),
                Err(error) => self.undeleted.push((name, error)),
            }
        }
        if let Some(cut_at) = cut_at {
            self.durable = cut_at;
            state.remove_marks()?;
            state.commit(&*state.open()?, |state| {
                (state.cut_at, state.log_start) = (None, state.log_start.min(cut_at))
            })?;
        }
        Ok(())
    }

    /// What [`Plan::carry_out`] has done to a log that has these offsets now.
    pub(super) fn report(&self, durable_offset: u64, log_end_offset: u64) -> RecoveryReport {
        let torn = |last: &Arc<Segment>| {
            last.damage(
                last.end(),
                log_end_offset,
                "an unfinished write was removed".to_owned(),
            )
        };
        let torn_write = self.tails.last().filter(|_| self.is_torn).map(torn);
        let removed_files = self
            .replaced
            .iter()
            .chain(&self.unused)
            .map(Name::to_string)
            .chain(self.deleted.clone())
            .collect();
        RecoveryReport {
            durable_offset,
            log_end_offset,
            torn_write,
            removed_files,
        }
    }
}

/// Notes the error if it is damage.
fn unless_damaged<T>(damage: &mut Option<Error>, result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::Corrupt => {
            damage.get_or_insert(error);
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Fails if a directory that has these names and no file `state` holds something else than a
/// partition.
fn refuse_others(directory: &dyn Directory, names: &[String]) -> Result<()> {
    let path = directory.path().display();
    let has_settings = |directory: &dyn Directory| {
        directory
            .names()
            .is_ok_and(|names| names.iter().any(|name| name == "topic"))
    };
    for name in names.iter().filter(|name| Name::parse(name).is_none()) {
        // The names of a broker's own directories begin with a tilde.
        let is_of_broker =
            |inner: Arc<dyn Directory>| name.starts_with('~') || has_settings(&*inner);
        if name == "topic" || directory.open_directory(name).is_ok_and(is_of_broker) {
            bail!(
                InvalidInput,
                "{path} is a broker or a topic, and no single partition: open the broker with `Broker::open`"
            );
        }
    }
    Ok(())
}

//! Reads one partition, without the lock of the data directory.

use crate::failure::warn;
use annals::{Durability, ErrorKind, Isolation, Partition, Reader, RecordRef, Records, Timestamp};
use indicatif::ProgressBar;
use std::collections::VecDeque;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// A partition that is being read.
///
/// By default, readers see only records that the writer has synced. A writer that was killed
/// leaves records that nobody syncs until it starts again. Recovering them would need the lock,
/// and the writer could not start meanwhile. So a source syncs the files itself, which needs no
/// lock and changes no file.
pub struct Source {
    pub log: Partition,
    /// `None` if a running broker has the files.
    directory: Option<PathBuf>,
    read_level: Durability,
    isolation: Isolation,
    /// `None` only while its options are changed.
    reader: Option<Reader>,
    /// The offset after the last record that was printed or skipped.
    pub next_offset: u64,
    /// Where reading ends without `--follow`. Only records before it are synced by the source.
    pub end: u64,
    /// Whether the source has synced the files. `None`: there was no need yet.
    has_synced: Option<bool>,
}

impl Source {
    pub fn new(
        log: Partition,
        directory: Option<PathBuf>,
        read_level: Durability,
        isolation: Isolation,
        start: u64,
        end: u64,
    ) -> Self {
        Self {
            reader: Some(log.read(start).isolation(isolation)),
            log,
            directory,
            read_level,
            isolation,
            next_offset: start,
            end,
            has_synced: None,
        }
    }

    pub fn seek(&mut self, offset: u64) {
        self.next_offset = offset;
        self.reader = Some(self.log.read(offset).isolation(self.isolation));
    }

    /// Tells the reader that the log is followed. It then pauses at an open transaction, even inside
    /// a committed one.
    pub fn follow(&self) {
        drop(self.reader.as_ref().map(Reader::readable));
    }

    /// Moves the end further if it has cut a transaction in two. Returns whether it has.
    pub fn complete_transaction(&mut self) -> bool {
        let is_inside = self
            .reader
            .as_ref()
            .is_some_and(Reader::is_inside_transaction);
        if !is_inside || self.next_offset < self.end {
            return false;
        }
        let old_end = std::mem::replace(&mut self.end, self.log.log_end_offset());
        self.has_synced = None;
        self.end > old_end
    }

    /// The offset at which an open transaction keeps the source from reaching its end.
    pub fn held_back_from(&self) -> Option<u64> {
        let is_short = self.isolation == Isolation::ReadCommitted && self.next_offset < self.end;
        let stable_end = is_short.then(|| self.log.last_stable_offset());
        stable_end.filter(|offset| *offset < self.end)
    }

    /// Returns the next records before the offset `end`, if there are any.
    pub fn read(&mut self, end: u64) -> annals::Result<Option<Records>> {
        let records = self.read_at_level(self.read_level, end)?;
        let end = end.min(self.end);
        if records.is_none() && self.next_offset < end && self.sync() {
            return self.read_at_level(Durability::Written, end);
        }
        Ok(records)
    }

    fn read_at_level(&mut self, level: Durability, end: u64) -> annals::Result<Option<Records>> {
        let reader = self.reader.take().expect("it is put back at once");
        let reader = self.reader.insert(reader.level(level).until(end));
        let records = reader.next().transpose()?;
        self.next_offset = reader.next_offset();
        Ok(records)
    }

    /// Returns whether all records before `self.end` are on the disk.
    fn sync(&mut self) -> bool {
        let Some(directory) = &self.directory else {
            return false;
        };
        *self.has_synced.get_or_insert_with(|| {
            let synced = sync_files(directory);
            if let Err(error) = &synced {
                let directory = directory.display();
                warn(format_args!(
                    "{directory}: the last records are left out, because they cannot be synced: \
                     {error}"
                ));
            }
            synced.is_ok()
        })
    }

    /// Finds the last `count` records that `is_wanted` accepts, and calls `found` with the time and
    /// offset of each, from the last to the first.
    ///
    /// Offsets can have gaps and most records may be unwanted, so this reads growing ranges of
    /// offsets from the end backwards.
    pub fn find_last(
        &mut self,
        mut count: usize,
        is_wanted: impl Fn(&RecordRef<'_>) -> bool,
        progress: &ProgressBar,
        mut found: impl FnMut(Timestamp, u64),
    ) -> annals::Result<()> {
        let mut end = self.end;
        let mut width = count as u64;
        'ranges: while count > 0 {
            let start = end.saturating_sub(width).max(self.log.log_start_offset());
            if start >= end {
                break;
            }
            self.seek(start);
            let mut last = VecDeque::new();
            while let Some(records) = self.read(end).transpose() {
                let records = match records {
                    Err(error) if self.is_overtaken(&error) => continue 'ranges,
                    records => records?,
                };
                for record in records.iter().filter(&is_wanted) {
                    if last.len() == count {
                        last.pop_front();
                    }
                    last.push_back((record.timestamp(), record.offset()));
                }
                progress.inc(records.len() as u64);
            }
            count -= last.len();
            for (time, offset) in last.into_iter().rev() {
                found(time, offset);
            }
            end = start;
            width = width.saturating_mul(2);
        }
        Ok(())
    }

    /// Whether a read has failed because its records were deleted, for example by retention.
    pub fn is_overtaken(&self, error: &annals::Error) -> bool {
        error.kind() == ErrorKind::OutOfRange && self.next_offset < self.log.log_start_offset()
    }
}

/// Syncs the directory of a partition and its files. Complete segments (`.log`) need no sync.
fn sync_files(directory: &Path) -> io::Result<()> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && entry.path().extension().is_none() {
            paths.push(entry.path());
        }
    }
    paths.push(directory.to_owned());
    for path in paths {
        if let Err(error) = crate::system::open_to_sync(&path).and_then(|file| file.sync_all()) {
            match error.kind() {
                // A running writer renames a segment when it has synced it.
                io::ErrorKind::NotFound => {}
                // A read-only file system has nothing to sync.
                io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::InvalidInput => {}
                _ => return Err(error),
            }
        }
    }
    Ok(())
}

//! State that annals keeps in a log: committed offsets, transactions, the definitions of processes,
//! and the tables of the server. The last record of each key counts.
//!
//! The owner of the state has it in memory, and encodes it. A [`StateLog`] does the rest: it replays
//! the records, appends changes, reopens the log after a failed write, and tells its owner when
//! records were lost, so that the owner appends them again.

use super::{Condition, Partition, Target, store};
use crate::record::{Batch, Header, Record, RecordRef};
use crate::storage::log::lookup;
use crate::sys::health::Activity;
use crate::sys::receipt::{Appended, Durability};
use crate::{Error, ErrorKind, Result};
use std::collections::BTreeMap;

/// A batch of plain records is full at this size.
const BATCH_BYTES: usize = 64 << 10;
const CHECKSUM_HEADER: &str = "checksum";

/// Sets the value of a key. `None` removes the key.
pub(crate) struct Change {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Option<Vec<u8>>,
}

/// The form of the records in a [`StateLog`].
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Form {
    /// Changes share batches, and any damage stops the replay.
    Plain,
    /// Each record has a checksum of the last records of all keys, so a replay can pass damage. The
    /// key of a damaged record is unknown. But if the good records have the checksum that the last
    /// one names, later records have replaced all that are damaged.
    ///
    /// The writer has to know all records. So in a cluster, an append fails with `Conflict` if
    /// another broker has appended since the last replay.
    Checksummed,
}

pub(crate) struct StateLog {
    partition: Partition,
    /// The end of what was replayed or appended.
    end: Appended,
    /// `None` for [`Form::Plain`].
    checksum: Option<Checksum>,
}

impl StateLog {
    /// Takes over a partition, of which nothing is replayed yet.
    pub(crate) fn open(partition: Partition, form: Form) -> Result<Self> {
        partition.reopen_if_failed()?;
        let start = partition.bounds().start;
        Ok(Self {
            end: Appended {
                next_offset: start,
                ..partition.all_appended()
            },
            checksum: (form == Form::Checksummed).then(Checksum::default),
            partition,
        })
    }

    pub(crate) fn partition(&self) -> &Partition {
        &self.partition
    }

    /// All records that were replayed or appended.
    pub(crate) fn end(&self) -> Appended {
        self.end
    }

    /// Passes the records to `visit` that follow those which were replayed or appended.
    ///
    /// Returns whether there is damage that later records have replaced. The health of the partition
    /// counts that, and [`StateLog::rewrite`] removes it.
    ///
    /// # Errors
    /// `Corrupt` if the last record of a key may be damaged. Otherwise as for reading.
    pub(crate) fn replay(
        &mut self,
        visit: &mut dyn FnMut(&RecordRef<'_>) -> Result<()>,
    ) -> Result<bool> {
        let log = &self.partition;
        let Some(checksum) = &mut self.checksum else {
            let mut reader = log.read(self.end.next_offset);
            for records in reader.by_ref() {
                records?.iter().try_for_each(|record| visit(&record))?;
            }
            self.end.next_offset = reader.next_offset();
            return Ok(false);
        };
        let mut reader = log.read(self.end.next_offset).level(Durability::Written);
        let (mut damage, mut is_complete) = (None, false);
        while let Some(records) = reader.next() {
            match (records, &log.0) {
                (Ok(records), _) => {
                    for record in &records {
                        visit(&record)?;
                        let value = (!record.is_tombstone()).then(|| record.value());
                        checksum.note(record.key().unwrap_or_default(), value);
                        let named = record.header(CHECKSUM_HEADER);
                        is_complete = named == Some(&checksum.sum.to_le_bytes());
                        self.end.next_offset = record.offset() + 1;
                    }
                }
                // A cluster repairs damage from other replicas instead.
                (Err(error), Target::Local(files)) if error.kind() == ErrorKind::Corrupt => {
                    damage.get_or_insert(error);
                    is_complete = false;
                    let Some(next) = lookup::good_batch_after(files, reader.next_offset())? else {
                        break;
                    };
                    reader = log.read(next).level(Durability::Written);
                }
                (Err(error), _) => return Err(error),
            }
        }
        match damage {
            Some(error) if !is_complete => Err(error),
            Some(error) => {
                log.monitor().failed_once(Activity::Open, &error);
                Ok(true)
            }
            None => Ok(false),
        }
    }

    /// Whether a write has failed, so that the log may lack records which were appended.
    pub(crate) fn is_behind(&self) -> bool {
        self.partition.has_failed() || self.partition.has_lost(&self.end)
    }

    /// Calls `write`, which appends changes. Its second argument says that records were lost, so that
    /// it has to append them again. If `write` fails, the next call says so again.
    pub(crate) fn write(
        &mut self,
        write: impl FnOnce(&mut Self, bool) -> Result<()>,
    ) -> Result<()> {
        self.partition.reopen_if_failed()?;
        // Read first, so that the next call notices a loss that comes from now on.
        let (old, present) = (self.end, self.partition.all_appended());
        let has_lost_records = self.partition.has_lost(&old);
        // The next append of a routed log is conditional on what was replayed.
        if !self.partition.is_routed() {
            self.end = present;
        }
        write(self, has_lost_records).inspect_err(|_| self.end = old)
    }

    /// Appends changes within [`StateLog::write`], or just after opening. Returns the new end.
    ///
    /// Up to 64 KiB of plain records are stored together
    /// or not at all. In a cluster, this blocks until the changes are durable.
    pub(crate) fn append(&mut self, changes: &[Change]) -> Result<Appended> {
        let mut batch = Batch::unlimited();
        for (index, Change { key, value }) in changes.iter().enumerate() {
            let value = value.as_deref();
            let record = value.map_or(Record::tombstone(), Record::new).key(key);
            if let Some(checksum) = &self.checksum {
                let sum = checksum.sum_with(key, value).to_le_bytes();
                batch.push(&record.headers(&[Header::new(CHECKSUM_HEADER, &sum)]));
            } else {
                batch.push(&record);
                if batch.framed_len() < BATCH_BYTES && index + 1 < changes.len() {
                    continue;
                }
            }
            self.end.next_offset = self.store(&mut batch)?;
            if let Some(checksum) = &mut self.checksum {
                checksum.note(key, value);
            }
        }
        Ok(self.end)
    }

    /// Returns the new end.
    fn store(&self, batch: &mut Batch) -> Result<u64> {
        let condition = match self.checksum {
            Some(_) => Condition::EndsAt(self.end.next_offset),
            None => Condition::None,
        };
        Ok(match &self.partition.0 {
            Target::Local(log) => store(log, batch, None)?.next_offset,
            Target::Routed(routed) => routed.append(batch, condition)?.wait()?.next_offset,
        })
    }

    /// Blocks until all that was replayed or appended is durable.
    pub(crate) fn sync(&self) -> Result<()> {
        self.partition.wait_durable(&self.end, None).map(drop)
    }

    /// Appends the whole state again, and deletes the earlier records. Otherwise damage among those
    /// would stop the compaction and the backups.
    pub(crate) fn rewrite(&mut self, state: &[Change]) -> Result<()> {
        let start = self.partition.bounds().end;
        self.partition.roll_segment()?;
        self.append(state)?;
        self.sync()?;
        self.partition.delete_here(start).map(drop)
    }
}

/// The checksum of the last records of all keys that have a value.
#[derive(Default)]
struct Checksum {
    by_key: BTreeMap<Box<[u8]>, u32>,
    /// The wrapping sum of the values of `by_key`.
    sum: u32,
}

impl Checksum {
    fn note(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.sum = self.sum_with(key, value);
        match value {
            Some(value) => self.by_key.insert(key.into(), crc(key, value)),
            None => self.by_key.remove(key),
        };
    }

    /// The sum after a change.
    fn sum_with(&self, key: &[u8], value: Option<&[u8]>) -> u32 {
        let old = self.by_key.get(key).copied().unwrap_or(0);
        let new = value.map_or(0, |value| crc(key, value));
        self.sum.wrapping_sub(old).wrapping_add(new)
    }
}

fn crc(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

/// If an internal topic of a broker that works alone is damaged, adds what the user can do.
pub(crate) fn with_repair_advice(topic: &str, error: Error) -> Error {
    if error.kind() != ErrorKind::Corrupt {
        return error;
    }
    let message = format!(
        "{error}. To go on without the damaged records, close the broker, run `annals repair \
         {topic} --to DIR`, and replace the directory {topic} with the copy"
    );
    error.restate(ErrorKind::Corrupt, message)
}

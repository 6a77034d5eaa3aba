//! Internal logs in which the last record of each key counts, and which can be read past damage.
//!
//! The key of a damaged record is unknown. So each record has a checksum of the last records of all
//! keys. If the good records have the checksum that the last one names, later records have replaced
//! all that are damaged.

use super::{Partition, Target};
use crate::record::{Batch, Header, Record, RecordRef};
use crate::storage::log::lookup;
use crate::sys::health::Activity;
use crate::sys::receipt::Durability;
use crate::{Error, ErrorKind, Result};
use std::collections::BTreeMap;

const CHECKSUM_HEADER: &str = "checksum";

/// The checksum of the last records of all keys that have a value.
#[derive(Default)]
pub(crate) struct KeyedChecksum {
    by_key: BTreeMap<Box<[u8]>, u32>,
    /// The wrapping sum of the values of `by_key`.
    sum: u32,
}

impl KeyedChecksum {
    /// The batch that gives a key a value, or deletes it. [`KeyedChecksum::note`] has to follow
    /// when the batch is stored.
    pub(crate) fn batch(&self, key: &[u8], value: Option<&[u8]>) -> Batch {
        let sum = self.sum_with(key, checksum(key, value)).to_le_bytes();
        let headers = [Header::new(CHECKSUM_HEADER, &sum)];
        let record = value.map_or(Record::tombstone(), Record::new);
        let mut batch = Batch::unlimited();
        batch.push(&record.key(key).headers(&headers));
        batch
    }

    pub(crate) fn note(&mut self, key: &[u8], value: Option<&[u8]>) {
        let new = checksum(key, value);
        self.sum = self.sum_with(key, new);
        match new {
            Some(new) => self.by_key.insert(key.into(), new),
            None => self.by_key.remove(key),
        };
    }

    fn sum_with(&self, key: &[u8], new: Option<u32>) -> u32 {
        let old = self.by_key.get(key).copied().unwrap_or(0);
        self.sum.wrapping_sub(old).wrapping_add(new.unwrap_or(0))
    }

    /// Notes the good records from the offset `from` on, and passes them to `visit`. Returns
    /// whether there is damage that later records have replaced. The log's health counts that.
    ///
    /// # Errors
    /// `Corrupt` if the last record of a key may be damaged. Otherwise as for reading.
    pub(crate) fn read(
        &mut self,
        log: &Partition,
        from: u64,
        mut visit: impl FnMut(&RecordRef<'_>) -> Result<()>,
    ) -> Result<bool> {
        let mut reader = log.read(from).level(Durability::Written);
        let (mut damage, mut is_complete) = (None, false);
        while let Some(records) = reader.next() {
            match (records, &log.0) {
                (Ok(records), _) => {
                    for record in &records {
                        visit(&record)?;
                        let value = (!record.is_tombstone()).then(|| record.value());
                        self.note(record.key().unwrap_or_default(), value);
                        let named = record.header(CHECKSUM_HEADER);
                        is_complete = named == Some(&self.sum.to_le_bytes());
                    }
                }
                // A cluster repairs damage from other replicas instead.
                (Err(error), Target::Local(files) | Target::Follower(files))
                    if error.kind() == ErrorKind::Corrupt =>
                {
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
}

/// `None` for a tombstone.
fn checksum(key: &[u8], value: Option<&[u8]>) -> Option<u32> {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(value?);
    Some(hasher.finalize())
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

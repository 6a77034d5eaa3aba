//! Detects if the inputs of a join do not have their keys in the same partitions.
//!
//! Any partitioner is fine as long as all inputs use it. So this compares the inputs with each
//! other, on a sample of the keys.

use super::operator::show_key;
use crate::Error;
use crate::record::RecordRef;
use std::collections::BTreeMap;

/// The sample has the keys with the smallest checksums, so all inputs contribute the same keys.
const KEYS_MAX: usize = 4096;
/// Longer keys are left out, to bound the memory.
const KEY_LEN_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct KeySample {
    by_checksum: BTreeMap<u32, Sighting>,
}

struct Sighting {
    key: Box<[u8]>,
    /// `None` if the key proves nothing, because one input has it in several partitions. An example
    /// is a table that is written to all partitions.
    partition: Option<u32>,
    /// The index of the input. `None`: the key was found among the stored states.
    input: Option<usize>,
}

impl KeySample {
    pub(super) fn add_state(&mut self, key: &[u8], partition: u32) {
        self.add(key, partition, None);
    }

    /// Returns an error if another input, or a stored state, has this key in a different partition.
    pub(super) fn add_record(&mut self, record: &RecordRef<'_>, input: usize) -> Option<Error> {
        let key = record.key()?;
        let other = self.add(key, record.partition(), Some(input))?;
        Some(error!(
            InvalidInput,
            "{} has the {} at offset {}, and another input has it in partition {other}. So its \
             records get different states. All producers of these topics need the same partitioner",
            record.topic_partition(),
            show_key(key),
            record.offset()
        ))
    }

    /// Returns the other partition in which another input has this key.
    fn add(&mut self, key: &[u8], partition: u32, input: Option<usize>) -> Option<u32> {
        let checksum = crc32fast::hash(key);
        let is_full = self.by_checksum.len() == KEYS_MAX;
        let largest = self.by_checksum.last_key_value();
        let is_outside = is_full && largest.is_some_and(|(largest, _)| checksum > *largest);
        if is_outside || key.is_empty() || key.len() > KEY_LEN_MAX {
            return None;
        }
        let Some(known) = self.by_checksum.get_mut(&checksum) else {
            if is_full {
                self.by_checksum.pop_last();
            }
            let sighting = Sighting {
                key: key.into(),
                partition: Some(partition),
                input,
            };
            self.by_checksum.insert(checksum, sighting);
            return None;
        };
        if *known.key != *key || known.partition == Some(partition) {
            return None;
        }
        // Each key is reported once.
        let other = known.partition.take()?;
        (input.is_some() && known.input != input).then_some(other)
    }
}

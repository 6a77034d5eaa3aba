//! The keys of one partition of a table, and how they follow its log.
//!
//! The records of a transaction are kept aside until its marker is read. That makes the transaction
//! atomic within a partition. To make it atomic across partitions, an update has two rounds:
//!
//! 1. Read each partition to its end, and apply each transaction whose marker is found.
//! 2. Those transactions had stored all their records before their first marker. So read each
//!    partition to its new end, and apply only what belongs to them.
//!
//! Other transactions stay aside until the next update. So an update needs no moment at which all
//! producers pause.

use super::{Decode, Value};
use crate::broker::partition::{Freshness, Partition, Reader};
use crate::error::unless;
use crate::record::{Marker, Outcome, RecordRef, Records, Timestamp, TransactionStep};
use crate::{Durability, ErrorKind, Result};
use std::collections::HashMap;
use std::ops::Range;
use std::time::Duration;

/// For each key, the offset and the value of its last record.
type Keys<V> = HashMap<Box<[u8]>, (u64, V)>;

pub(super) struct Part<T: ?Sized> {
    log: Partition,
    reader: Reader,
    values: Keys<Value<T>>,
    /// The committed transactions that are not applied yet.
    pending: Vec<Pending<T>>,
    /// The start offset of the log at the last call of `forget_before`.
    start: u64,
    /// The count of truncations when the reader began.
    truncations: u64,
    /// The first round of the last update has covered the log up to this offset.
    covered_to: u64,
    /// Before this offset, open transactions hide no confirmed record.
    searched_to: u64,
    /// When the running update has begun.
    update_start: Timestamp,
    /// When the last successful update has begun.
    current_at: Timestamp,
}

/// The records that one transaction has in this partition, as far as they were read.
struct Pending<T: ?Sized> {
    producer_id: i64,
    first_offset: u64,
    /// `None` until the marker was read.
    marker: Option<Marker>,
    /// `None` stands for a tombstone. A key is removed when a later record of it is applied.
    changes: Keys<Option<Value<T>>>,
}

/// What the partitions share during one update.
pub(super) struct Update<'a, T: ?Sized> {
    decode: &'a Decode<T>,
    /// How much longer the update may wait for open transactions.
    wait_left: Duration,
    /// For each producer, the epoch and the number of its last transaction in the first round.
    commits: HashMap<i64, (i16, u32)>,
    is_second_round: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Progress {
    Done,
    /// The update has to begin again with its first round.
    Repeat,
}

/// What one read has found.
enum Read {
    Records,
    End,
    /// The keys of the partition were cleared, and it is read again from its start.
    Restarted,
}

impl<'a, T: ?Sized> Update<'a, T> {
    pub(super) fn new(decode: &'a Decode<T>, timeout: Duration) -> Self {
        Self {
            decode,
            wait_left: timeout,
            commits: HashMap::new(),
            is_second_round: false,
        }
    }

    pub(super) fn begin_first_round(&mut self) {
        self.is_second_round = false;
    }

    pub(super) fn begin_second_round(&mut self) {
        self.is_second_round = true;
    }

    pub(super) fn has_commits(&self) -> bool {
        !self.commits.is_empty()
    }

    /// Whether this update applies the transaction that `marker` ends. The first round applies all.
    fn admit(&mut self, marker: Marker) -> bool {
        let transaction = (marker.producer_epoch, marker.transaction);
        if self.is_second_round {
            return Some(&transaction) <= self.commits.get(&marker.producer_id);
        }
        let last = self.commits.entry(marker.producer_id).or_default();
        *last = transaction.max(*last);
        true
    }

    /// Whether the table would be out of date without `step`, or have only a part of a transaction.
    fn needs(&self, step: &TransactionStep) -> bool {
        match step {
            TransactionStep::Records { producer_id, .. } => {
                self.is_second_round && self.commits.contains_key(producer_id)
            }
            TransactionStep::End { marker, .. } => marker.outcome == Outcome::Committed,
        }
    }
}

impl<T: ?Sized> Part<T> {
    pub(super) fn new(log: Partition) -> Self {
        let start = log.bounds().start;
        let reader = log.read(start);
        let now = log.clock().timestamp();
        Self {
            truncations: reader.truncations(),
            reader,
            log,
            values: HashMap::new(),
            pending: Vec::new(),
            start,
            covered_to: 0,
            searched_to: 0,
            update_start: now,
            current_at: now,
        }
    }

    pub(super) fn log(&self) -> &Partition {
        &self.log
    }

    pub(super) fn values(&self) -> &Keys<Value<T>> {
        &self.values
    }

    #[cfg(feature = "kafka")]
    pub(super) fn position(&self) -> u64 {
        self.reader.next_offset()
    }

    pub(super) fn start(&self) -> u64 {
        self.start
    }

    pub(super) fn begin_update(&mut self) {
        let now = self.log.clock().timestamp();
        if self.log.may_have_purged_silently(self.current_at) {
            *self = Self::new(self.log.clone());
        }
        self.update_start = now;
        self.covered_to = self.covered_to.max(self.reader.replaced_to());
    }

    pub(super) fn finish_update(&mut self) {
        self.current_at = self.update_start;
    }

    /// Removes the keys whose records the log has deleted.
    fn forget_before(&mut self, start: u64) {
        if start > self.start {
            self.values.retain(|_, (offset, _)| *offset >= start);
            for transaction in &mut self.pending {
                transaction
                    .changes
                    .retain(|_, (offset, _)| *offset >= start);
            }
            self.start = start;
        }
    }

    /// Whether compaction may have removed a record in favour of a later record that is not applied
    /// yet. Then the key would be missing from the table.
    pub(super) fn is_overtaken_by_compaction(&self) -> bool {
        self.reader.replaced_to() > self.covered_to
    }

    /// Waits until no open transaction hides an offset that the update needs. Returns the offsets
    /// of the log.
    pub(super) fn wait_for_offsets(&mut self, update: &mut Update<'_, T>) -> Result<Range<u64>> {
        let all = self.log.refresh(Durability::Written)?;
        let end = all.next_offset;
        if let Some(from) = self.log.held_back_from().filter(|from| *from < end)
            && unless(ErrorKind::OutOfRange, self.is_needed(from, end, update))? != Some(false)
        {
            let last = self.log.read(end - 1).level(Durability::Written);
            last.wait_for_transaction(&mut update.wait_left)?;
        }
        if !update.is_second_round {
            self.covered_to = self.covered_to.max(end);
        }
        Ok(all.offset..end)
    }

    /// Whether the update needs one of the offsets `from..end`, which an open transaction hides.
    /// It needs none if they hold only records of transactions that are open or aborted.
    fn is_needed(&mut self, mut from: u64, end: u64, update: &Update<'_, T>) -> Result<bool> {
        if !update.is_second_round && self.log.truncations() == self.truncations {
            from = from.max(self.searched_to);
        }
        let mut reader = self.log.read_all(from);
        loop {
            let records = reader.next_before(end)?;
            let is_plain = |record: RecordRef<'_>| !reader.is_transactional(record.offset());
            if reader.steps().iter().any(|step| update.needs(step))
                || records.iter().flatten().any(is_plain)
            {
                return Ok(true);
            }
            if records.is_none() {
                self.searched_to = reader.next_offset();
                return Ok(false);
            }
        }
    }

    /// Reads up to the end of `offsets`, and the rest of each transaction that begins before it.
    pub(super) fn follow(
        &mut self,
        offsets: Range<u64>,
        update: &mut Update<'_, T>,
    ) -> Result<Progress> {
        let end = offsets.end;
        self.apply_ended(update);
        loop {
            match self.read(end, update)? {
                Read::Records => {}
                Read::End => break,
                Read::Restarted => return Ok(Progress::Repeat),
            }
        }
        self.forget_before(offsets.start);
        let is_unfinished = |it: &Pending<T>| it.marker.is_none() && it.first_offset < end;
        // The transactions that begin before `read_to` have their markers before `markers_end`.
        let (mut read_to, mut markers_end) = (0, 0);
        while let Some(index) = self.pending.iter().position(is_unfinished) {
            if self.pending[index].first_offset >= read_to {
                // The records of this transaction could be read, so its marker is stored by now.
                read_to = self.reader.next_offset();
                Partition::refresh_bounds([&self.log], Freshness::Confirmed)?;
                markers_end = self.log.refresh(Durability::Written)?.next_offset;
            }
            if self.reader.next_offset() >= markers_end {
                // The marker was lost, for example in a repair. No later update would find it.
                self.apply(index);
                continue;
            }
            let position = self.reader.next_offset();
            match self.read(markers_end, update)? {
                Read::End if self.reader.next_offset() == position => {
                    self.reader.wait_for_transaction(&mut update.wait_left)?;
                }
                Read::Records | Read::End => {}
                Read::Restarted => return Ok(Progress::Repeat),
            }
        }
        Ok(Progress::Done)
    }

    fn read(&mut self, end: u64, update: &mut Update<'_, T>) -> Result<Read> {
        let records = self.reader.next_before(end);
        // Even a read that fails may have passed markers.
        self.add(records.as_ref().ok().and_then(Option::as_ref), update);
        match records {
            Ok(Some(_)) => Ok(Read::Records),
            Ok(None) if self.reader.truncations() == self.truncations => Ok(Read::End),
            Err(error) if error.kind() != ErrorKind::OutOfRange => Err(error),
            // Start again: records were removed before this table has read them, or the log was
            // truncated. A truncation ahead of the reader counts too, because it may have removed
            // the only record that compaction had left of a key.
            Ok(None) | Err(_) => {
                *self = Self::new(self.log.clone());
                Ok(Read::Restarted)
            }
        }
    }

    /// Handles the records and the markers of the last read, in the order of their offsets.
    fn add(&mut self, records: Option<&Records>, update: &mut Update<'_, T>) {
        let decode = update.decode;
        let change = |record: &RecordRef<'_>| (!record.is_tombstone()).then(|| decode(record));
        let keyed = records.into_iter().flatten();
        let mut keyed = keyed
            .filter_map(|record| Some((record.key()?, record)))
            .peekable();
        for step in self.reader.steps().to_vec() {
            let offsets = step.offsets();
            while let Some((key, record)) = keyed.next_if(|(_, it)| it.offset() < offsets.start) {
                self.set(key, record.offset(), change(&record));
            }
            match step {
                TransactionStep::Records { producer_id, .. } => {
                    let changes = &mut self.unfinished(producer_id, offsets.start).changes;
                    while let Some((key, record)) =
                        keyed.next_if(|(_, it)| it.offset() < offsets.end)
                    {
                        changes.insert(key.into(), (record.offset(), change(&record)));
                    }
                }
                TransactionStep::End { marker, .. } => {
                    if let Some(index) = self.find_unfinished(marker.producer_id) {
                        self.pending[index].marker = Some(marker);
                        self.apply_ended(update);
                    }
                }
            }
        }
        for (key, record) in keyed {
            self.set(key, record.offset(), change(&record));
        }
    }

    fn find_unfinished(&self, producer_id: i64) -> Option<usize> {
        (self.pending.iter()).rposition(|it| it.producer_id == producer_id && it.marker.is_none())
    }

    /// The transaction to which a producer's batch at `offset` belongs.
    fn unfinished(&mut self, producer_id: i64, offset: u64) -> &mut Pending<T> {
        let index = self.find_unfinished(producer_id).unwrap_or_else(|| {
            self.pending.push(Pending {
                producer_id,
                first_offset: offset,
                marker: None,
                changes: HashMap::new(),
            });
            self.pending.len() - 1
        });
        &mut self.pending[index]
    }

    /// Applies the transactions whose markers were read, as far as the update admits them.
    fn apply_ended(&mut self, update: &mut Update<'_, T>) {
        let mut is_due = |it: &Pending<T>| it.marker.is_some_and(|marker| update.admit(marker));
        while let Some(index) = self.pending.iter().position(&mut is_due) {
            self.apply(index);
        }
    }

    fn apply(&mut self, index: usize) {
        for (key, (offset, value)) in self.pending.remove(index).changes {
            self.set(&key, offset, value);
        }
    }

    /// Applies a record. No record of its key with a higher offset was applied before.
    fn set(&mut self, key: &[u8], offset: u64, value: Option<Value<T>>) {
        for Pending { changes, .. } in &mut self.pending {
            if changes.get(key).is_some_and(|(other, _)| *other < offset) {
                changes.remove(key);
            }
        }
        match value {
            Some(value) => drop(self.values.insert(key.into(), (offset, value))),
            None => drop(self.values.remove(key)),
        }
    }
}

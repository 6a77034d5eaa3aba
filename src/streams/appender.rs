//! Appends the batches of a task to one partition, in order and without a gap.
//!
//! In a cluster, a member that has lost a task may not know it yet. Two rules keep such a member
//! from doing harm:
//!
//! - A batch of a checkpoint is stored only if the log ends where the task expects. So all
//!   checkpoints form one chain, whichever member writes them.
//! - A batch of results carries the number of its first result, and a partition drops a batch whose
//!   number it has already passed. The checkpoint contains the batches, so all members send
//!   identical batches.
//!
//! Both rules need each batch to be stored before the next batch is sent. Otherwise a later batch
//! could take the place of a batch that has failed.

use crate::broker::partition::{Condition, Partition};
use crate::record::{Batch, BatchProducer, Compression, SealedBatch};
use crate::sys::receipt::{Appended, Durability, Receipt};
use crate::{Error, ErrorKind, Result};
use std::collections::VecDeque;
use std::task::Waker;

/// An append blocks while more batches than this wait for the leader.
const WAITING_MAX: usize = 256;

pub(super) struct Appender {
    pub(super) log: Partition,
    /// The last append. In a cluster, this is only kept for appends at the end.
    appended: Appended,
    /// Only in a cluster: the batch that was sent, and those that follow it.
    in_flight: Option<(Receipt, Condition)>,
    waiting: VecDeque<(SealedBatch, Condition)>,
}

impl Appender {
    pub(super) fn new(log: Partition) -> Self {
        Self {
            appended: log.all_appended(),
            log,
            in_flight: None,
            waiting: VecDeque::new(),
        }
    }

    /// For a log that only this task writes, and that it has read up to `end`.
    pub(super) fn at_end(log: Partition, end: u64) -> Self {
        let mut appender = Self::new(log);
        appender.appended.next_offset = end;
        appender
    }

    /// Where the log ends after all calls of [`Appender::append_at_end`].
    pub(super) fn end(&self) -> u64 {
        self.appended.next_offset
    }

    /// Appends a batch and empties it, if no other writer has appended meanwhile.
    ///
    /// # Errors
    /// In a cluster, this or a later call fails with `Fenced` if another member has appended.
    pub(super) fn append_at_end(&mut self, batch: &mut Batch) -> Result<()> {
        let end = self.end();
        if !self.log.is_routed() {
            return self.store(batch, Some(end));
        }
        let sealed = self.log.seal_batch(batch, Compression::None)?;
        self.appended.next_offset += batch.len() as u64;
        batch.clear();
        self.send(sealed, Condition::EndsAt(end))
    }

    /// Appends a batch of results. In a cluster, `producer` lets the partition drop a duplicate.
    pub(super) fn append_results(
        &mut self,
        mut batch: Batch,
        producer: BatchProducer,
    ) -> Result<()> {
        if self.log.is_routed() {
            let sealed = self.log.seal_batch(&mut batch, Compression::None)?;
            return self.send(sealed.with_producer(producer), Condition::None);
        }
        // A failed sync and a `reopen` may have lost earlier results. Appending more would hide the
        // gap, because recovery relies on results being sent in order.
        if self.log.has_lost(&self.appended) {
            bail!(Conflict, "{} has lost results", self.log.id());
        }
        self.store(&mut batch, None)
    }

    /// Whether all batches are durable. Without a waker, this blocks until they are.
    pub(super) fn poll_durable(&mut self, waker: Option<&Waker>) -> Result<bool> {
        while self.in_flight.is_some() {
            if !self.poll_in_flight(waker)? {
                return Ok(false);
            }
        }
        self.log.wait_durable(&self.appended, waker)
    }

    fn store(&mut self, batch: &mut Batch, expected_end: Option<u64>) -> Result<()> {
        self.appended = self.log.store(batch, expected_end)?;
        self.log.wake_readers();
        Ok(())
    }

    fn send(&mut self, batch: SealedBatch, condition: Condition) -> Result<()> {
        self.waiting.push_back((batch, condition));
        if self.in_flight.is_none() {
            self.send_next();
        } else if self.waiting.len() > WAITING_MAX {
            self.poll_in_flight(None)?;
        }
        Ok(())
    }

    fn send_next(&mut self) {
        self.in_flight = self.waiting.pop_front().map(|(batch, condition)| {
            let receipt = self
                .log
                .append_sealed(batch, Durability::Durable, condition);
            (receipt, condition)
        });
    }

    /// Sends the next batch if the one in flight is stored, and returns whether it is. After an
    /// error, the failed batch stays in flight, so that no later one is ever sent.
    fn poll_in_flight(&mut self, waker: Option<&Waker>) -> Result<bool> {
        if let Some((receipt, condition)) = &self.in_flight {
            let explain = |error: Error| match (error.kind(), condition) {
                (ErrorKind::Conflict, Condition::EndsAt(_)) => taken_over(&self.log),
                _ => error,
            };
            if receipt.finish(waker).map_err(explain)?.is_none() {
                return Ok(false);
            }
        }
        self.send_next();
        Ok(true)
    }
}

/// The error for a task whose changelog another member has written to.
pub(super) fn taken_over(changelog: &Partition) -> Error {
    error!(Fenced, "another member has written to {}", changelog.id())
}

//! A partition whose offsets another party gives out: the leader of its shard in a cluster, or
//! the broker that a client is connected to.
//!
//! Changes go over the [`Route`]. Reads use a replica in this process if there is one, and
//! otherwise fetch. A replica can be deleted or replaced at any time, so only [`Routed`] and its
//! readers ever hold one.
#![cfg_attr(
    not(feature = "cluster"),
    allow(dead_code, reason = "only a cluster has routes")
)]

use super::Freshness;
use crate::broker::replication::{Done, Waiting};
use crate::record::{Batch, Compression, Condition, Isolation, SealedBatch, TopicPartition};
use crate::storage::log::{
    FetchLimits, Fetched, KnownPurges, LiveSettings, Log, OffsetQuery, Offsets, Shared,
    UnreportedErrors,
};
use crate::storage::settings::TopicOptions;
use crate::sys::health::{Activity, Health, Monitor};
use crate::sys::receipt::{Durability, FirstError, Pending, Receipt};
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

/// An append waits this long while too many records are queued for the leader.
pub(crate) const ROOM_TIMEOUT: Duration = Duration::from_secs(60);
/// The default of [`Route::refresh_timeout`].
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// A replica has only records that are on the disks of a majority. So it is read at this level,
/// which never waits for its own disk.
pub(crate) const REPLICA_LEVEL: Durability = Durability::Written;

/// Whether a fetch at the end of the log waits for records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum AtEnd {
    Return,
    /// The fetch waits for a limited time, and may still return no batch.
    Wait,
}

/// The way to the leader of one partition. It needs no directory.
///
/// A method that returns a receipt never waits for the network. The receipt fails with
/// `Unavailable` if no leader responds for a long time. A read is given up when its receipt is
/// dropped.
pub(crate) trait Route: Send + Sync {
    /// Sends a batch. It is stored after all batches that were sent before.
    ///
    /// # Errors
    /// If the batch was not sent. `done` is not called then.
    fn append(&self, batch: SealedBatch, condition: Condition, done: Arc<dyn Done>) -> Result<()>;

    /// Blocks while too many batches are queued. Fails with `BufferFull` after `timeout`.
    fn wait_for_room(&self, timeout: Duration) -> Result<()>;

    /// A receipt that is done after all batches that were sent before.
    fn flush(&self) -> Receipt<()>;

    /// Deletes the records before an offset, after all batches that were sent before.
    fn delete_records(&self, before: u64) -> Receipt<()>;

    /// The replica in this process, if there is one that has caught up. It may be a moment behind
    /// the leader.
    fn replica(&self) -> Result<Option<Arc<Log>>>;

    /// Whether this process is only a client of the brokers, and so never has a replica.
    fn is_connection(&self) -> bool {
        false
    }

    /// Fetches the batches from the one that holds `from` on.
    ///
    /// An offset outside the log is no error, and gives no batch. A new leader may lack records
    /// that were read already, so a `log_end` before `from` has to cover all acknowledged records.
    fn fetch(&self, from: u64, limits: FetchLimits, at_end: AtEnd) -> Receipt<Fetched>;

    /// Asks the leader. The answer covers all records that were acknowledged before this call.
    ///
    /// For [`OffsetQuery::Last`], it may name an offset behind the last record.
    fn offsets(&self, query: OffsetQuery) -> Receipt<Offsets>;

    /// Tells that a read of the replica has failed with `Corrupt`, so that it gets repaired.
    fn report_damage(&self, _error: &Error) {}

    /// `false` while queries get no response. Callers that can do without one do not wait then.
    fn is_responsive(&self) -> bool;

    /// The longest time for which a call may block for a response.
    fn timeout(&self) -> Duration;

    /// How long a call waits that can do with the last known offsets.
    fn refresh_timeout(&self) -> Duration {
        self.timeout().min(REFRESH_TIMEOUT)
    }
}

/// A value that exists only in a build with routes. Without the features `cluster` and `client`, the
/// compiler knows that no partition is routed, and leaves out all code for that case.
#[derive(Clone)]
pub(super) struct IfRoutes<T>(T, HasRoutes);

#[cfg(any(feature = "cluster", feature = "client"))]
#[derive(Clone, Copy)]
struct HasRoutes;
#[cfg(not(any(feature = "cluster", feature = "client")))]
#[derive(Clone, Copy)]
enum HasRoutes {}

impl<T> IfRoutes<T> {
    #[cfg(any(feature = "cluster", feature = "client"))]
    pub(super) fn new(value: T) -> Self {
        Self(value, HasRoutes)
    }

    /// Wraps another value, which this one shows to be possible.
    pub(super) fn wrap<U>(&self, value: U) -> IfRoutes<U> {
        IfRoutes(value, self.1)
    }
}

impl<T> Deref for IfRoutes<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for IfRoutes<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

/// What all handles of a routed partition share.
pub(crate) struct Routed {
    pub(super) id: TopicPartition,
    pub(super) shared: Arc<Shared>,
    pub(super) settings: LiveSettings,
    /// The faults of appends, and whether the handle is closed. A replica has a monitor of its own.
    pub(super) health: Arc<Monitor>,
    pub(super) unreported: UnreportedErrors,
    /// The highest start and end that any replica or response has shown.
    start: AtomicU64,
    end: AtomicU64,
    /// The highest last stable offset that any replica or response has shown.
    stable_end: AtomicU64,
    /// The latest purges of tombstones that any replica or response has shown.
    pub(super) purges: KnownPurges,
    /// Without a replica: the fetch that wakes the callers of [`Routed::poll_readable`].
    /// There is one for each [`Isolation`].
    watch: Mutex<[Option<Receipt<Fetched>>; 2]>,
    route: Arc<dyn Route>,
}

/// Opening and closing.
impl Routed {
    pub(super) fn new(
        id: TopicPartition,
        settings: TopicOptions,
        shared: &Arc<Shared>,
        route: Arc<dyn Route>,
    ) -> Arc<Self> {
        Arc::new(Self {
            shared: shared.clone(),
            settings: LiveSettings::new(&id.topic, settings),
            health: shared.health().for_task(&id),
            unreported: UnreportedErrors::default(),
            start: AtomicU64::new(0),
            end: AtomicU64::new(0),
            stable_end: AtomicU64::new(0),
            purges: KnownPurges::default(),
            watch: Mutex::default(),
            route,
            id,
        })
    }

    /// Fails if the topic was deleted or the broker closed, and in a forked child.
    pub(super) fn ensure_open(&self) -> Result<()> {
        self.shared.check()?;
        if self.health.refuses_writes() {
            return Err(self.health.refusal());
        }
        Ok(())
    }

    pub(super) fn is_connected(&self) -> bool {
        self.route.is_connection()
    }

    pub(super) fn health(&self) -> Health {
        let replica = self.replica().unwrap_or_else(|error| {
            if matches!(error.kind(), ErrorKind::Diverged | ErrorKind::Poisoned) {
                self.health
                    .stop(Activity::Replication, &error, error.clone());
            }
            None
        });
        let mut health = replica.map_or_else(Health::default, |log| log.health.snapshot());
        health.include(self.health.snapshot());
        health
    }
}

/// Changes.
impl Routed {
    /// Sends a batch, and empties it. After an error the batch is unchanged.
    pub(super) fn send(
        self: &Arc<Self>,
        batch: &mut Batch,
        compression: Compression,
        condition: Condition,
        done: Arc<dyn Done>,
    ) -> Result<()> {
        self.shared.check_writable()?;
        let now = self.shared.schedule.clock.timestamp();
        let sealed = self
            .settings
            .seal_batch(&self.id, batch, compression, now)?;
        self.send_sealed(sealed, condition, done)?;
        batch.clear();
        Ok(())
    }

    fn send_sealed(
        self: &Arc<Self>,
        batch: SealedBatch,
        condition: Condition,
        done: Arc<dyn Done>,
    ) -> Result<()> {
        let partition = self.clone();
        let sent = Arc::new(Sent { partition, done });
        self.route.append(batch, condition, sent)
    }

    /// This does not wait for room. Only the receipt reports an error of this append.
    pub(super) fn append_sealed(
        self: &Arc<Self>,
        batch: SealedBatch,
        condition: Condition,
    ) -> Result<Receipt> {
        let waiting = Waiting::new(self.id.partition, FirstError::default());
        self.shared.check_writable()?;
        // The state of the shard has nothing of a forgotten producer. A replica may have, and its
        // batches are committed.
        if batch.batch().producer().is_some()
            && let Ok(Some(replica)) = self.replica()
            && let Some(offsets) = replica.producer_state.find_forgotten(batch.batch())
        {
            waiting.done(Ok(offsets));
        } else {
            self.send_sealed(batch, condition, waiting.clone())?;
        }
        Ok(Receipt::pending(waiting, 0))
    }

    /// Waits for room, and sends a batch. After an error the batch is unchanged.
    pub(super) fn append(
        self: &Arc<Self>,
        batch: &mut Batch,
        condition: Condition,
    ) -> Result<Receipt> {
        // A caller that has set a condition has to check the receipt, so no flush repeats an error.
        let first_error = match condition {
            Condition::EndsAt(_) => FirstError::default(),
            _ => self.unreported.of_receipts.clone(),
        };
        let waiting = Waiting::new(self.id.partition, first_error);
        self.wait_for_room(ROOM_TIMEOUT)?;
        self.send(batch, Compression::None, condition, waiting.clone())?;
        Ok(Receipt::pending(waiting, 0))
    }

    pub(super) fn wait_for_room(&self, timeout: Duration) -> Result<()> {
        self.shared.check_writable()?;
        self.route.wait_for_room(timeout)
    }

    /// A receipt that is done after all batches that were sent before.
    pub(super) fn flush(&self) -> Receipt<()> {
        self.route.flush()
    }

    /// Returns the new start.
    pub(super) fn delete_records(&self, before: u64) -> Result<u64> {
        // A forked child has no thread that would send the command.
        self.shared.check_writable()?;
        self.route.delete_records(before).wait()?;
        self.note(before..before);
        Ok(self.start())
    }
}

/// Offsets.
impl Routed {
    fn note(&self, offsets: Range<u64>) {
        // In this order, so that the start is never seen beyond the end.
        self.end.fetch_max(offsets.end, Ordering::AcqRel);
        self.start.fetch_max(offsets.start, Ordering::AcqRel);
    }

    /// Notes what a replica or the leader has said.
    fn note_bounds(&self, offsets: Range<u64>, stable_end: u64) {
        self.note(offsets);
        self.stable_end.fetch_max(stable_end, Ordering::AcqRel);
    }

    fn note_offsets(&self, offsets: &Offsets) {
        self.note_bounds(offsets.log_start..offsets.log_end, offsets.stable_end);
        self.purges.raise(offsets.purges);
    }

    /// The end of the records that a reader may get, as far as it was noted.
    pub(super) fn readable_end(&self, isolation: Isolation) -> u64 {
        match isolation {
            Isolation::ReadCommitted => self
                .stable_end
                .load(Ordering::Acquire)
                .max(self.noted().start),
            Isolation::ReadUncommitted => self.noted().end,
        }
    }

    /// The known stable end, if that is before the known end.
    pub(super) fn held_back_from(&self) -> Option<u64> {
        let end = self.known().end;
        let stable_end = self.readable_end(Isolation::ReadCommitted);
        (stable_end < end).then_some(stable_end)
    }

    /// The offsets of the log as of the last response or call of [`Routed::replica`].
    pub(super) fn noted(&self) -> Range<u64> {
        self.start.load(Ordering::Acquire)..self.end.load(Ordering::Acquire)
    }

    /// The offsets of the log, as far as this process knows. They never go back.
    pub(super) fn known(&self) -> Range<u64> {
        // After an error, the offsets keep their last values.
        let _ = self.replica();
        self.noted()
    }

    /// The start of the log. The leader is only asked if there is no replica.
    pub(super) fn start(&self) -> u64 {
        if matches!(self.replica(), Ok(None)) {
            self.refresh();
        }
        self.noted().start
    }

    /// Asks the leader for the offsets of the log. Without a response, returns the known ones.
    pub(super) fn refresh(&self) -> Range<u64> {
        self.finish_refresh(self.begin_refresh(OffsetQuery::Ends));
        self.known()
    }

    /// As [`Partition::refresh_bounds`](super::Partition::refresh_bounds).
    pub(super) fn refresh_all(all: &[&Arc<Self>], freshness: Freshness) -> Result<()> {
        let begin = |routed: &&Arc<Self>| match freshness {
            Freshness::Recent => routed.begin_refresh(OffsetQuery::Ends),
            Freshness::Confirmed => routed
                .may_block()
                .then(|| routed.offsets(OffsetQuery::Ends)),
        };
        let queries = Vec::from_iter(all.iter().map(begin));
        let mut result = Ok(());
        for (routed, query) in all.iter().zip(queries) {
            match (freshness, query) {
                (Freshness::Recent, query) => {
                    if routed.finish_refresh(query).is_none() {
                        result = result.and(routed.ensure_replica());
                    }
                }
                (Freshness::Confirmed, Some(query)) => _ = routed.block_on(&query)?,
                (Freshness::Confirmed, None) => {}
            }
        }
        result
    }

    /// Like [`Routed::refresh`], but fails without a response. Returns the end.
    pub(super) fn confirmed_end(&self) -> Result<u64> {
        let id = &self.id;
        let offsets = self.finish_refresh(self.begin_refresh(OffsetQuery::Ends));
        offsets.map(|it| it.log_end).ok_or_else(|| {
            error!(
                Unavailable,
                "the leader of {id} does not respond, so the end of the log is not known"
            )
        })
    }

    /// `false` if the caller's thread also runs the route, so that no response could arrive.
    pub(super) fn may_block(&self) -> bool {
        !self.route.timeout().is_zero()
    }

    /// Sends a query, unless the caller could not wait for the response anyway.
    pub(super) fn begin_refresh(&self, query: OffsetQuery) -> Option<Receipt<Offsets>> {
        let is_useful = self.ensure_open().is_ok() && self.may_block();
        (is_useful && self.route.is_responsive()).then(|| self.route.offsets(query))
    }

    /// Waits briefly for the response to [`Routed::begin_refresh`].
    pub(super) fn finish_refresh(&self, query: Option<Receipt<Offsets>>) -> Option<Offsets> {
        let timeout = if self.route.is_responsive() {
            self.route.refresh_timeout()
        } else {
            Duration::ZERO
        };
        let offsets = query?.wait_timeout(timeout).ok()??;
        self.note_offsets(&offsets);
        Some(offsets)
    }

    /// Asks the leader.
    pub(super) fn offsets(self: &Arc<Self>, query: OffsetQuery) -> Receipt<Offsets> {
        if let Err(error) = self.ensure_open() {
            return Receipt::done(Err(error));
        }
        let partition = self.clone();
        and_then(self.route.offsets(query), move |offsets| {
            partition.note_offsets(&offsets);
            Ok(offsets)
        })
    }

    /// Asks the replica if there is one, and otherwise the leader.
    pub(super) fn nearest_offsets(self: &Arc<Self>, query: OffsetQuery) -> Receipt<Offsets> {
        let local = self.with_intact_replica(|log| log.offsets(query, REPLICA_LEVEL));
        local
            .transpose()
            .map_or_else(|| self.offsets(query), Receipt::done)
    }

    /// Asks the leader, and blocks. If the leader does not respond, a replica answers instead.
    pub(super) fn look_up(self: &Arc<Self>, query: OffsetQuery) -> Result<Offsets> {
        if self.replica()?.is_some()
            && let Some(offsets) = self.finish_refresh(self.begin_refresh(query))
        {
            return Ok(offsets);
        }
        self.block_on(&self.nearest_offsets(query))
    }

    pub(super) fn block_on<T: Clone>(&self, response: &Receipt<T>) -> Result<T> {
        let timeout = self.route.timeout();
        let result = response.wait_timeout(timeout)?;
        result.ok_or_else(|| {
            let id = &self.id;
            error!(
                Unavailable,
                "the leader of {id} has not responded within {timeout:?}"
            )
        })
    }
}

/// Reading.
impl Routed {
    /// As [`Route::replica`].
    pub(super) fn replica(&self) -> Result<Option<Arc<Log>>> {
        self.ensure_open()?;
        let replica = self.route.replica()?;
        if let Some(log) = &replica {
            let stable_end = log.bounds.stable_end(REPLICA_LEVEL);
            self.note_bounds(log.bounds.start()..log.bounds.end(), stable_end);
            self.purges.raise(log.allowed_purges());
        }
        Ok(replica)
    }

    /// Calls `act` with the replica, and again with the next one if it is replaced meanwhile.
    /// `None`: there is no replica.
    pub(super) fn with_replica<T>(
        &self,
        mut act: impl FnMut(&Arc<Log>) -> Result<T>,
    ) -> Result<Option<T>> {
        let mut replica = self.replica()?;
        while let Some(log) = replica {
            let error = match act(&log) {
                Err(error) if log.refuses_writes() => error,
                result => return result.map(Some),
            };
            replica = self.replica()?;
            if replica.as_ref().is_some_and(|next| Arc::ptr_eq(next, &log)) {
                return Err(error);
            }
        }
        Ok(None)
    }

    /// Like [`Routed::with_replica`], for a read that the leader can serve as well. The result is
    /// also `None` if the read has met damage.
    pub(super) fn with_intact_replica<T>(
        &self,
        act: impl FnMut(&Arc<Log>) -> Result<T>,
    ) -> Result<Option<T>> {
        match self.with_replica(act) {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                self.report_damage(&error);
                Ok(None)
            }
            result => result,
        }
    }

    pub(super) fn report_damage(&self, error: &Error) {
        self.route.report_damage(error);
    }

    /// Like [`Routed::with_replica`], for work that only the files of a replica allow.
    pub(super) fn with_required_replica<T>(
        &self,
        act: impl FnMut(&Arc<Log>) -> Result<T>,
    ) -> Result<T> {
        let id = &self.id;
        self.with_replica(act)?
            .ok_or_else(|| error!(Unavailable, "this broker has no replica of {id}"))
    }

    /// Fails unless a replica can stand in for a leader that does not respond.
    pub(super) fn ensure_replica(&self) -> Result<()> {
        let id = &self.id;
        let none = || {
            error!(
                Unavailable,
                "the leader of {id} does not respond, and this broker has no replica"
            )
        };
        self.replica()?.map(drop).ok_or_else(none)
    }

    /// Fetches from the replica if that can serve the offset, and otherwise from the leader.
    pub(super) fn fetch(self: &Arc<Self>, from: u64, limits: FetchLimits) -> Receipt<Fetched> {
        let level = REPLICA_LEVEL;
        let local =
            self.with_intact_replica(|log| log.fetch(from, FetchLimits { level, ..limits }));
        match local {
            Ok(Some(fetched))
                if self.can_serve(
                    from,
                    limits.isolation,
                    fetched.readable_end(limits.isolation)..fetched.log_end,
                ) =>
            {
                Receipt::done(self.within_log(from, fetched))
            }
            Ok(_) => self.fetch_from_leader(from, limits, AtEnd::Return),
            Err(error) => Receipt::done(Err(error)),
        }
    }

    /// Whether a replica can serve a read at `offset`. It can if it has a readable record there, or
    /// if the leader is not known to have one. `withheld` runs from the replica's readable end to
    /// the end of its log.
    pub(super) fn can_serve(
        &self,
        offset: u64,
        isolation: Isolation,
        withheld: Range<u64>,
    ) -> bool {
        let is_at_end = offset == withheld.end && self.noted().end <= offset;
        let is_withheld = withheld.contains(&offset) && self.readable_end(isolation) <= offset;
        offset < withheld.start || is_withheld || is_at_end
    }

    /// # Errors
    /// By the receipt: `OutOfRange` if the log does not have the offset.
    pub(super) fn fetch_from_leader(
        self: &Arc<Self>,
        from: u64,
        limits: FetchLimits,
        at_end: AtEnd,
    ) -> Receipt<Fetched> {
        let partition = self.clone();
        and_then(self.route.fetch(from, limits, at_end), move |fetched| {
            partition.within_log(from, fetched)
        })
    }

    fn within_log(&self, from: u64, fetched: Fetched) -> Result<Fetched> {
        self.note_bounds(fetched.log_start..fetched.log_end, fetched.stable_end);
        self.purges.raise(fetched.purges);
        fetched.ensure_within(from, fetched.log_end)?;
        Ok(fetched)
    }

    /// Whether the log has a record at `offset` or later. If that is not known, registers `waker`.
    pub(super) fn poll_readable(
        &self,
        offset: u64,
        isolation: Isolation,
        waker: &Waker,
    ) -> Result<bool> {
        let poll = |log: &Arc<Log>| {
            Ok(offset < self.readable_end(isolation)
                || log.poll_readable(offset, REPLICA_LEVEL, isolation, waker)?)
        };
        if let Some(is_readable) = self.with_intact_replica(poll)? {
            return Ok(is_readable);
        }
        let watch = &mut self.watch.lock()[isolation as usize];
        let limits = FetchLimits {
            isolation,
            ..FetchLimits::NOTHING
        };
        while offset >= self.readable_end(isolation) {
            let fetch = watch.get_or_insert_with(|| {
                self.route
                    .fetch(self.readable_end(isolation), limits, AtEnd::Wait)
            });
            let Some(result) = fetch.finish(Some(waker)).transpose() else {
                return Ok(false);
            };
            // Only a finished fetch is dropped, so all wakers on it have been called.
            *watch = None;
            match result {
                Ok(fetched) => {
                    self.note_bounds(fetched.log_start..fetched.log_end, fetched.stable_end)
                }
                Err(error) if error.kind() == ErrorKind::Unavailable => {}
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Unregisters a waker. A fetch drops its wakers by itself, when it ends.
    pub(super) fn forget(&self, waker: &Waker) {
        if let Ok(Some(log)) = self.replica() {
            log.bounds.forget(waker);
        }
    }
}

/// Notes the outcome of an append before its sender hears of it.
struct Sent {
    partition: Arc<Routed>,
    done: Arc<dyn Done>,
}

impl Done for Sent {
    fn failed(&self, error: &Error) {
        self.done.failed(error);
    }

    fn done(&self, result: Result<Range<u64>>) {
        if let Ok(offsets) = &result {
            self.partition.note(0..offsets.end);
            self.partition.health.succeeded(Activity::Append);
        }
        self.done.done(result);
    }
}

/// A receipt for the result of `then`, which is called whenever `first` is asked and has a value.
fn and_then<T: Clone + Send + Sync + 'static>(
    first: Receipt<T>,
    then: impl Fn(T) -> Result<T> + Send + Sync + 'static,
) -> Receipt<T> {
    struct AndThen<T, F>(Receipt<T>, F);

    impl<T: Clone + Send + Sync, F: Fn(T) -> Result<T> + Send + Sync> Pending<T> for AndThen<T, F> {
        fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<T>> {
            self.0.finish(waker)?.map(&self.1).transpose()
        }
    }

    Receipt::pending(Arc::new(AndThen(first, then)), 0)
}

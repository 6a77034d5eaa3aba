//! Records that a stream has handed to the program, and how the program says what became of them.
//!
//! The records of one read share their bookkeeping, so that a record costs no allocation and no
//! lock. The stream reads the outcomes when it needs them, and is woken only if it waits for them.

use super::assigned::Sleeper;
use crate::Result;
use crate::record::{AsRecord, Chunk, Record, RecordRef, record_accessors};
use parking_lot::Mutex;
use serde::Deserialize;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU32, fence};
use std::task::Wake;

/// A record from a [`RecordStream`](crate::RecordStream), with its decoded event.
///
/// It dereferences to the event, borrows nothing, and can move to another task or thread. End it
/// with [`ack`](Self::ack), [`retry`](Self::retry) or [`reject`](Self::reject). Until the record is
/// finished, no commit passes it.
///
#[doc = example!(orders)]
/// let mut stream = broker.consumer().group("billing").subscribe(["orders"]).stream()?;
/// let delivery = stream.poll(Duration::ZERO)?.unwrap();
/// let worker = std::thread::spawn(move || {
///     assert_eq!(delivery.value(), b"a");
///     delivery.ack();
/// });
/// worker.join().unwrap();
/// stream.commit().wait()?;
/// assert_eq!(stream.consumer().committed(("orders", 0))?, Some(1.into()));
#[doc = example!(end)]
///
/// A delivery that is dropped without an outcome, for example by a panic, has failed and is
/// retried. If there is no topic for dead letters, the stream also returns an error at once.
///
/// A clone copies the event and shares the bytes. The first outcome of any clone counts.
#[derive(Clone)]
#[must_use = "call `ack` when the record is handled, or it is delivered again"]
pub struct Delivery<T = ()> {
    pub(super) claim: Claim,
    pub(super) event: T,
}

impl<T> Delivery<T> {
    /// Says that the record is finished, so that it can be committed.
    ///
    /// This does nothing if the partition has gone to another member meanwhile, or after a seek.
    #[inline]
    pub fn ack(self) {
        self.claim.ack();
    }

    /// Says that the record has failed, and may succeed later.
    ///
    /// It comes again after a delay. When its [`retries`](crate::RecordStream::retries) are used
    /// up, it is rejected with this `reason`.
    #[doc(alias = "nack")]
    pub fn retry(self, reason: impl fmt::Display) {
        self.claim.fail(Failure::Retry(reason.to_string()));
    }

    /// Says that the record will never succeed.
    ///
    /// It goes to the topic for [`dead_letters`](crate::RecordStream::dead_letters). Without one,
    /// the stream returns the error `Unacknowledged`, and delivers the record again later.
    pub fn reject(self, reason: impl fmt::Display) {
        self.claim.fail(Failure::Reject(reason.to_string()));
    }

    /// How often this stream has delivered the record, from 1.
    ///
    /// The count begins anew after a restart, and when the partition moves to another member.
    pub fn attempt(&self) -> u32 {
        self.claim.lease.0.attempt
    }

    /// Takes the event out. The rest still has to be acknowledged.
    pub fn into_parts(self) -> (T, Delivery) {
        let Self { claim, event } = self;
        (event, Delivery { claim, event: () })
    }

    /// Borrows the record, for calls that take a [`RecordRef`].
    #[inline]
    pub fn to_ref(&self) -> RecordRef<'_> {
        self.claim.record()
    }

    record_accessors!();

    /// Decodes the value from JSON.
    ///
    /// # Errors
    /// As for [`RecordRef::json`].
    pub fn json<'a, E: Deserialize<'a>>(&'a self) -> Result<E> {
        self.to_ref().json()
    }
}

impl<T> Deref for Delivery<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.event
    }
}

impl<T> AsRecord for Delivery<T> {
    fn with_record<R>(&self, use_record: impl FnOnce(&Record<'_>) -> R) -> R {
        self.to_ref().with_record(use_record)
    }
}

impl<T: fmt::Debug> fmt::Debug for Delivery<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Delivery")
            .field("event", &self.event)
            .field("attempt", &self.attempt())
            .field("record", &self.to_ref())
            .finish()
    }
}

/// Why a delivery was not acknowledged.
#[derive(Clone)]
pub(super) enum Failure {
    Retry(String),
    Reject(String),
    Dropped,
}

impl Failure {
    pub(super) fn reason(&self) -> &str {
        match self {
            Self::Retry(reason) | Self::Reject(reason) => reason,
            Self::Dropped => "its delivery was dropped without `ack`, `retry` or `reject`",
        }
    }
}

// The state of a record has two flags. The higher bits hold the count of its claims minus one.
/// The program has given an outcome. Later ones are ignored.
const HAS_OUTCOME: u32 = 1;
/// These `Outcomes` no longer hold back the commit for the record.
const FINISHED: u32 = 2;
const ONE_CLONE: u32 = 4;

/// The outcomes of the records of one read. The stream and the deliveries share this.
pub(super) struct Outcomes {
    pub(super) records: Chunk,
    pub(super) attempt: u32,
    states: Box<[AtomicU32]>,
    /// The failed records, by index. Each stays unfinished here until the stream has taken it over.
    failures: Mutex<Vec<(usize, Failure)>>,
    /// The stream waits for one of these records to finish.
    is_watched: AtomicBool,
    /// The partition was given up or lost, or its position was moved.
    pub(super) is_void: AtomicBool,
    sleeper: Arc<Sleeper>,
}

impl Outcomes {
    pub(super) fn new(records: Chunk, attempt: u32, sleeper: Arc<Sleeper>) -> Arc<Self> {
        Arc::new(Self {
            states: (0..records.len()).map(|_| AtomicU32::new(0)).collect(),
            records,
            attempt,
            failures: Mutex::default(),
            is_watched: AtomicBool::new(false),
            is_void: AtomicBool::new(false),
            sleeper,
        })
    }

    /// The indexes of the unfinished records, beginning at the index `from`.
    pub(super) fn unfinished(&self, from: usize) -> impl Iterator<Item = usize> {
        let states = self.states[from..].iter().zip(from..);
        states.filter_map(|(state, index)| (state.load(Acquire) & FINISHED == 0).then_some(index))
    }

    pub(super) fn is_finished(&self, index: usize) -> bool {
        self.states[index].load(Acquire) & FINISHED != 0
    }

    pub(super) fn finish(&self, index: usize) {
        self.states[index].fetch_or(HAS_OUTCOME | FINISHED, Release);
    }

    /// The offsets of the records that the program has retried or rejected, until the stream takes
    /// them over.
    pub(super) fn declined(&self) -> Vec<u64> {
        let failures = self.failures.lock();
        let declined = failures
            .iter()
            .filter(|(_, it)| !matches!(it, Failure::Dropped));
        declined
            .map(|(index, _)| self.records.get(*index).offset())
            .collect()
    }

    pub(super) fn take_failures(&self) -> Vec<(usize, Failure)> {
        std::mem::take(&mut self.failures.lock())
    }

    /// Asks for a wake-up when a record finishes. The caller then has to check the records again.
    ///
    /// An acknowledgement has no fence, so one that happens at this very moment can be missed. The
    /// drop of the [`Lease`] is never missed, and the stream's timer covers the time until then.
    pub(super) fn watch(&self) {
        self.is_watched.store(true, Relaxed);
        fence(SeqCst);
    }

    #[inline]
    fn wake_watcher(&self) {
        if self.is_watched.load(Relaxed) && self.is_watched.swap(false, Relaxed) {
            self.sleeper.wake_by_ref();
        }
    }
}

/// Shared by the claims of one read. Dropping the last claim wakes the stream if it waits.
pub(super) struct Lease(pub(super) Arc<Outcomes>);

impl Drop for Lease {
    fn drop(&mut self) {
        fence(SeqCst);
        self.0.wake_watcher();
    }
}

/// The duty to give an outcome for one record.
pub(super) struct Claim {
    lease: Arc<Lease>,
    index: usize,
}

impl Claim {
    /// The first claim for a record. All others are clones of it.
    #[inline]
    pub(super) fn new(lease: Arc<Lease>, index: usize) -> Self {
        Self { lease, index }
    }

    #[inline]
    pub(super) fn record(&self) -> RecordRef<'_> {
        self.lease.0.records.get(self.index)
    }

    #[inline]
    fn state(&self) -> &AtomicU32 {
        &self.lease.0.states[self.index]
    }

    #[inline]
    pub(super) fn ack(self) {
        let state = self.state();
        if state.load(Acquire) == 0 {
            // There is no clone that could give an outcome at the same time.
            state.store(HAS_OUTCOME | FINISHED, Release);
        } else if self.note_outcome() {
            self.lease.0.finish(self.index);
        }
        self.lease.0.wake_watcher();
    }

    #[cold]
    pub(super) fn fail(&self, failure: Failure) {
        if self.note_outcome() {
            let outcomes = &self.lease.0;
            outcomes.failures.lock().push((self.index, failure));
            outcomes.sleeper.wake_by_ref();
        }
    }

    /// Notes that the record has an outcome. Returns `false` if it had one already.
    fn note_outcome(&self) -> bool {
        self.state().fetch_or(HAS_OUTCOME, AcqRel) & HAS_OUTCOME == 0
    }
}

impl Clone for Claim {
    fn clone(&self) -> Self {
        self.state().fetch_add(ONE_CLONE, Relaxed);
        Self::new(self.lease.clone(), self.index)
    }
}

impl Drop for Claim {
    #[inline]
    fn drop(&mut self) {
        let state = self.state();
        if state.load(Relaxed) & HAS_OUTCOME == 0 && state.fetch_sub(ONE_CLONE, AcqRel) < ONE_CLONE
        {
            self.fail(Failure::Dropped);
        }
    }
}

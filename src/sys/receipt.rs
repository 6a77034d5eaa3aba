//! The receipt for work that has begun: wait for it, await it, or drop it.

use crate::sys::health::{Activity, Monitor};
use crate::sys::wait::{Budget, Watermark, sleep_until};
use crate::{Error, Result};
use parking_lot::Mutex;
use std::cell::Cell;
use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The failures that a stored record survives.
///
/// It is the level that an append or a producer waits for, and the level up to which a reader sees
/// records.
///
#[doc = example!(log)]
/// log.append_with(Durability::Written, [Record::new("fast")]).wait()?;
/// assert_eq!(log.durable_offset(), 0);
/// log.append_with(Durability::Durable, [Record::new("safe")]).wait()?;
/// assert_eq!(log.durable_offset(), 2);
#[doc = example!(end)]
///
/// It is displayed and parsed as `written` or `durable`, for example in a program's settings:
///
/// ```
/// use annals::Durability;
///
/// assert_eq!("written".parse::<Durability>()?, Durability::Written);
/// assert_eq!(Durability::Durable.to_string(), "durable");
/// assert!("all".parse::<Durability>().is_err());
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(serde::Serialize, serde::Deserialize)]
#[doc(alias = "acks")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// The record survives any end of the process.
    ///
    /// A power cut may lose the record.
    #[doc(alias = "acks=1")]
    Written,
    /// The record survives a power cut.
    #[default]
    Durable,
}

impl fmt::Display for Durability {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Written => "written",
            Self::Durable => "durable",
        })
    }
}

impl FromStr for Durability {
    type Err = Error;

    /// Parses `written` or `durable`, in upper or lower case.
    ///
    /// # Errors
    /// `InvalidInput` for any other text.
    fn from_str(text: &str) -> Result<Self> {
        [Self::Written, Self::Durable]
            .into_iter()
            .find(|level| level.to_string().eq_ignore_ascii_case(text))
            .ok_or_else(|| error!(InvalidInput, "expected written or durable, found {text:?}"))
    }
}

/// The partition and the offsets at which records were stored.
///
#[doc = example!(log)]
/// let stored = log.append([Record::new("a"), Record::new("b")]).wait()?;
/// assert_eq!(stored.offset()..stored.next_offset(), 0..2);
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    pub(crate) partition: u32,
    pub(crate) offset: u64,
    pub(crate) next_offset: u64,
}

impl Stored {
    /// The number of the partition in its topic.
    ///
    #[doc = example!(broker)]
    /// let orders = broker.create_topic("orders", TopicOptions::new().partitions(10))?;
    /// let stored = broker.producer().build()?.send(&orders, Record::new("42").key("alice"))?.wait()?;
    /// assert_eq!(stored.partition(), orders.partition_for_key("alice"));
    #[doc = example!(end)]
    pub fn partition(&self) -> u32 {
        self.partition
    }

    /// The offset of the first record.
    ///
    #[doc = example!(abc)]
    /// assert_eq!(log.append([Record::new("d"), Record::new("e")]).wait()?.offset(), 3);
    #[doc = example!(end)]
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// The offset after the last record.
    ///
    #[doc = example!(abc)]
    /// assert_eq!(log.append([Record::new("d"), Record::new("e")]).wait()?.next_offset(), 5);
    #[doc = example!(end)]
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }
}

/// A receipt for work that has begun: wait, await, or drop it.
///
/// Appends, sends, commits and flushes return one. Dropping it stops nothing: the records are
/// stored all the same, only the caller does not hear when. If a record was refused and its receipt
/// was dropped, the next `flush` returns the error, except that of an `append_if`.
///
/// ```
/// # use annals::{BrokerOptions, Record, TopicOptions};
/// # use std::time::Duration;
/// # let broker = BrokerOptions::default().open_in_memory()?;
/// # let orders = broker.create_topic("orders", TopicOptions::new())?;
/// let producer = broker.producer().linger(Duration::from_millis(5)).build()?;
/// producer.send(&orders, Record::new("42"))?; // a receipt that is not needed
/// let receipt = producer.send(&orders, Record::new("43"))?;
/// // Or `receipt.await`. Waiting ends the linger.
/// assert_eq!(receipt.wait()?.offset(), 1);
/// # Ok::<(), annals::Error>(())
/// ```
pub struct Receipt<T = Stored>(State<T>);

enum State<T> {
    Done(Result<T>),
    /// The records are in the log, and the result is known once they are durable.
    Appended(T, Arc<dyn DurableLog>, Appended),
    /// One of the receipts that wait for this work.
    Pending(Arc<dyn Pending<T>>, u32),
}

/// Records in a log that may not be durable yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Appended {
    pub(crate) offset: u64,
    pub(crate) next_offset: u64,
    /// How many truncations the log had seen when the records were appended. A later one may have
    /// removed them.
    pub(crate) truncations: u64,
}

/// The first error that no caller may have seen. The next flush that ends reports it, and so does
/// each other flush that had begun by then.
#[derive(Default)]
pub(crate) struct FlushError {
    pub(crate) unreported: Option<Error>,
    last_reported: Option<Error>,
    /// How many errors were reported. A flush notes this when it begins.
    pub(crate) reports: u64,
}

impl FlushError {
    /// The error for a flush that ends now. `reports` is the count that it noted when it began.
    pub(crate) fn report(&mut self, reports: u64) -> Option<Error> {
        if self.unreported.is_some() {
            (self.last_reported, self.reports) = (self.unreported.take(), self.reports + 1);
        }
        self.last_reported
            .clone()
            .filter(|_| self.reports > reports)
    }
}

/// The [`FlushError`] of a partition, which its receipts share.
pub(crate) type FirstError = Arc<Mutex<FlushError>>;

/// Work that has failed at once. If the receipt is dropped, the error is noted in `first_error`.
pub(crate) struct Refused {
    pub(crate) error: Error,
    pub(crate) is_seen: AtomicBool,
    pub(crate) first_error: FirstError,
    pub(crate) health: Arc<Monitor>,
}

impl<T> Pending<T> for Refused {
    fn finish(&self, _: u32, _: Option<&Waker>) -> Result<Option<T>> {
        self.is_seen.store(true, Ordering::Relaxed);
        Err(self.error.clone())
    }
}

impl Drop for Refused {
    fn drop(&mut self) {
        if !*self.is_seen.get_mut() {
            self.first_error
                .lock()
                .unreported
                .get_or_insert(self.error.clone());
            // The program may never flush.
            self.health.failed(Activity::Append, &self.error);
        }
    }
}

/// A commit that was refused at once. If the receipt is dropped, the error goes to the monitor.
pub(crate) struct RefusedCommit {
    error: Error,
    is_seen: AtomicBool,
    health: Arc<Monitor>,
}

impl RefusedCommit {
    #[cold]
    pub(crate) fn receipt(error: Error, health: &Arc<Monitor>) -> Receipt<()> {
        let refused = Self {
            error,
            is_seen: AtomicBool::new(false),
            health: health.clone(),
        };
        Receipt::pending(Arc::new(refused), 0)
    }
}

impl Pending<()> for RefusedCommit {
    fn finish(&self, _: u32, _: Option<&Waker>) -> Result<Option<()>> {
        self.is_seen.store(true, Ordering::Relaxed);
        Err(self.error.clone())
    }
}

impl Drop for RefusedCommit {
    fn drop(&mut self) {
        if !*self.is_seen.get_mut() {
            self.health.failed_once(Activity::Commit, &self.error);
        }
    }
}

/// A flush. At its end, it returns the first error that no caller may have seen.
struct Flushing {
    own: Receipt<()>,
    first_error: FirstError,
    /// See [`FlushError::report`].
    reports: u64,
    /// Kept for later polls of this flush, because `first_error` reports each error only once.
    result: OnceLock<Result<()>>,
}

impl Pending<()> for Flushing {
    fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<()>> {
        if self.result.get().is_none()
            && let Some(own) = self.own.finish(waker).transpose()
        {
            self.result.get_or_init(|| {
                self.first_error
                    .lock()
                    .report(self.reports)
                    .map_or(own, Err)
            });
        }
        self.result.get().cloned().transpose()
    }
}

/// A result that one thread sets once, and that any number of threads and tasks can wait for.
pub(crate) struct Promise<T> {
    result: OnceLock<Result<T>>,
    /// 1 when there is a result.
    has_result: Watermark,
}

impl<T> Default for Promise<T> {
    fn default() -> Self {
        Self {
            result: OnceLock::new(),
            has_result: Watermark::default(),
        }
    }
}

impl<T> Promise<T> {
    /// Sets the result, unless there is one. This calls wakers, so the caller must not hold a lock.
    pub(crate) fn set(&self, result: Result<T>) {
        let _ = self.result.set(result);
        self.has_result.increment();
    }

    #[inline]
    pub(crate) fn get(&self) -> Option<&Result<T>> {
        self.result.get()
    }

    /// The result. If there is none yet, `waker` is called later. Without a waker, this blocks.
    pub(crate) fn wait(&self, waker: Option<&Waker>) -> Option<&Result<T>> {
        self.has_result.wait(1, waker);
        self.get()
    }
}

impl<T: Clone + Send + Sync + 'static> Promise<T> {
    /// A new promise, and a receipt for its result.
    pub(crate) fn with_receipt() -> (Arc<Self>, Receipt<T>) {
        let promise = Arc::<Self>::default();
        (promise.clone(), Receipt::pending(promise, 0))
    }
}

impl<T: Clone + Send + Sync> Pending<T> for Promise<T> {
    fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<T>> {
        self.wait(waker).cloned().transpose()
    }
}

/// A receipt that calls a function when it first returns an error.
struct Watched<F> {
    receipt: Receipt<()>,
    on_error: Mutex<Option<F>>,
}

impl<F: FnOnce() + Send> Pending<()> for Watched<F> {
    fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<()>> {
        self.receipt.finish(waker).inspect_err(|_| {
            let on_error = self.on_error.lock().take();
            on_error.into_iter().for_each(|call| call());
        })
    }
}

impl Receipt<()> {
    /// Calls `on_error` just before the program first gets an error from this receipt.
    pub(crate) fn watch_error(self, on_error: impl FnOnce() + Send + 'static) -> Self {
        let watched = Watched {
            receipt: self,
            on_error: Mutex::new(Some(on_error)),
        };
        Self::pending(Arc::new(watched), 0)
    }

    /// Runs blocking work in a new thread with this name.
    pub(crate) fn spawn(name: &str, work: impl FnOnce() -> Result<()> + Send + 'static) -> Self {
        let (promise, receipt) = Promise::with_receipt();
        let run = move || {
            let result = catch_unwind(AssertUnwindSafe(work));
            let panicked = |_| Err(error!(Poisoned, "the background thread has panicked"));
            promise.set(result.unwrap_or_else(panicked));
        };
        match std::thread::Builder::new().name(name.into()).spawn(run) {
            Ok(_) => receipt,
            Err(error) => Self::done(Err(error.into())),
        }
    }

    /// Makes this receipt that of a flush, which also returns the error in `first_error`.
    pub(crate) fn into_flush(self, first_error: FirstError) -> Self {
        let reports = first_error.lock().reports;
        Self::pending(
            Arc::new(Flushing {
                own: self,
                first_error,
                reports,
                result: OnceLock::new(),
            }),
            0,
        )
    }
}

/// A log whose records become durable some time after they were appended.
pub(crate) trait DurableLog: Send + Sync {
    /// Whether the records are durable. If not, they will be synced soon, and then `waker` is
    /// called.
    ///
    /// Without a waker, this blocks until they are. It also does so without a background thread,
    /// because no other thread would sync them.
    ///
    /// # Errors
    /// `Conflict` if the records were truncated away.
    fn wait_durable(&self, records: &Appended, waker: Option<&Waker>) -> Result<bool>;
}

/// Work with several steps. One value serves several receipts, which have different numbers.
pub(crate) trait Pending<T>: Send + Sync {
    /// Returns the result if the work is done. If not, `waker` is called when the result may be
    /// there.
    ///
    /// Without a waker, this blocks until the work is done. The calling thread does it if no other
    /// thread does.
    fn finish(&self, number: u32, waker: Option<&Waker>) -> Result<Option<T>>;
}

impl<T: Clone> Receipt<T> {
    /// A receipt whose result is known.
    #[inline]
    pub(crate) fn done(result: Result<T>) -> Self {
        Self(State::Done(result))
    }

    /// A receipt for records that are in the log. Its result is `value` when they are durable.
    pub(crate) fn appended(value: T, log: Arc<dyn DurableLog>, records: Appended) -> Self {
        Self(State::Appended(value, log, records))
    }

    /// A receipt for work that other receipts share.
    pub(crate) fn pending(work: Arc<dyn Pending<T>>, number: u32) -> Self {
        Self(State::Pending(work, number))
    }

    /// Blocks until the work is done.
    ///
    #[doc = example!(log)]
    /// let receipt = log.append([Record::new("42")]);
    /// assert_eq!(log.durable_offset(), 0);
    /// receipt.wait()?;
    /// assert_eq!(log.durable_offset(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// The error of the call that returned this receipt, for example
    /// [`Partition::append`](crate::Partition::append). After `Io` or `OutcomeUnknown`, the records
    /// may be stored or not.
    #[inline(always)]
    pub fn wait(self) -> Result<T> {
        match self.0 {
            State::Done(result) => result,
            state => Self(state).block(),
        }
    }

    #[inline(never)]
    fn block(self) -> Result<T> {
        self.finish(None)
            .map(|result| result.expect("it blocks without a waker"))
    }

    /// Blocks until the work is done or the time is over.
    ///
    /// `None` means that the work goes on: it is not known yet whether the records are stored. With
    /// a time-out of zero, this does not block. It ends the linger all the same.
    ///
    #[doc = example!(log)]
    /// let receipt = log.append([Record::new("42")]);
    /// while receipt.wait_timeout(Duration::from_secs(1))?.is_none() {
    ///     eprintln!("the disk is slow");
    /// }
    /// assert_eq!(log.durable_offset(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`wait`](Self::wait).
    pub fn wait_timeout(&self, timeout: Duration) -> Result<Option<T>> {
        sleep_until(Some(timeout), |waker| self.finish(Some(waker)).transpose()).transpose()
    }

    /// As [`Pending::finish`].
    pub(crate) fn finish(&self, waker: Option<&Waker>) -> Result<Option<T>> {
        match &self.0 {
            State::Done(result) => result.clone().map(Some),
            State::Appended(value, log, records) => {
                Ok(log.wait_durable(records, waker)?.then(|| value.clone()))
            }
            State::Pending(work, number) => work.finish(*number, waker),
        }
    }
}

impl<T: Clone + Unpin> Future for Receipt<T> {
    type Output = Result<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        // Each receipt is awaited only once, so the thread keeps the count of ready receipts.
        thread_local!(static BUDGET: Cell<Budget> = Cell::default());
        let mut budget = BUDGET.take();
        if budget.must_yield(context.waker()) {
            return Poll::Pending;
        }
        let Some(result) = self.finish(Some(context.waker())).transpose() else {
            return Poll::Pending;
        };
        budget.spend(0);
        BUDGET.set(budget);
        Poll::Ready(result)
    }
}

debug!(<T> Receipt<T>, |receipt| is_done: matches!(receipt.0, State::Done(_)));

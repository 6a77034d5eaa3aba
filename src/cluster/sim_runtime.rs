//! The runtime of the simulation: one thread, and a clock that jumps to the next timer.
//!
//! Tasks run in the order in which they were woken, and all chance comes from one seed. So a seed
//! always gives the same run. A panic in any task fails the test.
//!
//! tokio's paused clock would not do: its timers round to milliseconds, which hides the races
//! between disk operations, and its watch channel wakes tasks in a random order.

use futures_util::future::{BoxFuture, FutureExt};
use openraft::AsyncRuntime;
use openraft::alias::AsyncRuntimeOf;
use openraft::async_runtime::watch::{self as traits, RecvError, SendError};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};

openraft::declare_raft_types!(pub(crate) Defaults: D = String, R = ());

/// openraft's default runtime. Its queues and its mutex need no running tokio, and are fair.
type Tokio = AsyncRuntimeOf<Defaults>;

/// The clock starts after a day, so that timeouts can be subtracted from it.
const START: Instant = Instant(86_400_000_000_000);

thread_local! {
    static EXECUTOR: RefCell<Option<Executor>> = const { RefCell::new(None) };
}

/// The state of the `block_on` that runs on this thread.
struct Executor {
    now: Instant,
    random: fastrand::Rng,
    /// By deadline and number. Timers with the same deadline fire in the order of their creation.
    timers: BTreeMap<(Instant, u64), Waker>,
    timer_count: u64,
    /// A slot is empty while its task is polled, and after that has ended.
    tasks: Vec<Option<(BoxFuture<'static, ()>, Waker)>>,
    free_slots: Vec<usize>,
    woken: Woken,
}

/// The tasks to poll next. Other threads may add to it.
type Woken = Arc<Mutex<VecDeque<Arc<Task>>>>;

/// The waker of a task.
struct Task {
    /// `None` for the future of `block_on`.
    slot: Option<usize>,
    /// Stays set when the task has ended, because another task may get its slot.
    is_queued: AtomicBool,
    woken: Woken,
}

impl Task {
    fn start(slot: Option<usize>, woken: &Woken) -> Waker {
        let waker = Waker::from(Arc::new(Self {
            slot,
            is_queued: AtomicBool::new(false),
            woken: woken.clone(),
        }));
        waker.wake_by_ref();
        waker
    }

    fn poll(self: &Arc<Self>, slot: usize, woken: &Woken) {
        let taken = executor(|executor| executor.tasks[slot].take());
        let (mut future, waker) = taken.expect("only live tasks are queued");
        if future
            .poll_unpin(&mut Context::from_waker(&waker))
            .is_pending()
        {
            executor(|executor| executor.tasks[slot] = Some((future, waker)));
            return;
        }
        if self.is_queued.swap(true, Ordering::AcqRel) {
            woken.lock().retain(|task| !Arc::ptr_eq(task, self));
        }
        executor(|executor| executor.free_slots.push(slot));
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            self.woken.lock().push_back(self.clone());
        }
    }
}

fn executor<T>(act: impl FnOnce(&mut Executor) -> T) -> T {
    EXECUTOR.with_borrow_mut(|executor| act(executor.as_mut().expect("`block_on` is running")))
}

/// Drops the remaining tasks and the executor when `block_on` returns or panics.
struct Leave;

impl Drop for Leave {
    fn drop(&mut self) {
        // Tasks use the executor while they are dropped.
        while let Some(task) = executor(|executor| executor.tasks.pop()) {
            drop(task);
        }
        executor(|executor| executor.woken.lock().clear());
        EXECUTOR.take();
    }
}

#[derive(Debug)]
pub(crate) struct Runtime {
    seed: u64,
}

impl Runtime {
    pub(crate) fn with_seed(seed: u64) -> Self {
        Self { seed }
    }

    /// A random number below `end`.
    pub(crate) fn below(end: u64) -> u64 {
        executor(|executor| executor.random.u64(..end))
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = oneshot::error::RecvError;
    type JoinHandle<T: Send + 'static> = oneshot::Receiver<T>;
    type Sleep = Sleep;
    type Instant = Instant;
    type TimeoutError = &'static str;
    type Timeout<R, T: Future<Output = R> + Send> = Timeout<T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = <Tokio as AsyncRuntime>::Mpsc;
    type Watch = Watch;
    type Oneshot = <Tokio as AsyncRuntime>::Oneshot;
    type Mutex<T: Send + 'static> = <Tokio as AsyncRuntime>::Mutex<T>;

    fn new(_threads: usize) -> Self {
        Self::with_seed(0)
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        let woken = Woken::default();
        EXECUTOR.set(Some(Executor {
            now: START,
            random: fastrand::Rng::with_seed(self.seed),
            timers: BTreeMap::new(),
            timer_count: 0,
            tasks: Vec::new(),
            free_slots: Vec::new(),
            woken: woken.clone(),
        }));
        let _leave = Leave;
        let mut future = pin!(future);
        let waker = Task::start(None, &woken);
        loop {
            let next = woken.lock().pop_front();
            let Some(task) = next else {
                executor(|executor| {
                    let timer = executor.timers.pop_first();
                    let ((deadline, _), waker) = timer.expect("deadlock: no task and no timer");
                    executor.now = deadline;
                    waker.wake();
                });
                continue;
            };
            task.is_queued.store(false, Ordering::Release);
            if let Some(slot) = task.slot {
                task.poll(slot, &woken);
            } else if let Poll::Ready(output) =
                future.as_mut().poll(&mut Context::from_waker(&waker))
            {
                return output;
            }
        }
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        let future = future.map(|output| drop(sender.send(output))).boxed();
        executor(|executor| {
            let slot = executor.free_slots.pop().unwrap_or(executor.tasks.len());
            if slot >= executor.tasks.len() {
                executor.tasks.resize_with(slot + 1, || None);
            }
            executor.tasks[slot] = Some((future, Task::start(Some(slot), &executor.woken)));
        });
        receiver
    }

    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = std::io::Result<T>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        // A thread would end at another moment in each run.
        std::future::ready(Ok(work()))
    }

    fn sleep(duration: Duration) -> Sleep {
        Self::sleep_until(executor(|executor| executor.now) + duration)
    }

    fn sleep_until(deadline: Instant) -> Sleep {
        Sleep(executor(|executor| {
            executor.timer_count += 1;
            (deadline, executor.timer_count)
        }))
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Timeout<F> {
        Timeout(Box::pin(future), Self::sleep(duration))
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(deadline: Instant, future: F) -> Timeout<F> {
        Timeout(Box::pin(future), Self::sleep_until(deadline))
    }

    fn is_panic(_: &Self::JoinError) -> bool {
        // A panic ends the whole simulation.
        false
    }

    fn thread_rng() -> SmallRng {
        SmallRng::seed_from_u64(Self::below(u64::MAX))
    }
}

/// Sleeps for a random time of up to `micros` microseconds.
pub(crate) async fn nap(micros: u64) {
    Runtime::sleep(Duration::from_micros(1 + Runtime::below(micros))).await;
}

/// A timer, with its deadline and its number.
pub(crate) struct Sleep((Instant, u64));

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        executor(|executor| {
            if executor.now >= self.0.0 {
                return Poll::Ready(());
            }
            executor.timers.insert(self.0, context.waker().clone());
            Poll::Pending
        })
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        EXECUTOR.with_borrow_mut(|executor| executor.as_mut()?.timers.remove(&self.0));
    }
}

pub(crate) struct Timeout<F>(Pin<Box<F>>, Sleep);

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, &'static str>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match self.0.poll_unpin(context) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => self.1.poll_unpin(context).map(|()| Err("timed out")),
        }
    }
}

/// A simulated time, in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Instant(u64);

impl openraft::Instant for Instant {
    fn now() -> Self {
        executor(|executor| executor.now)
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0
            .checked_add(duration.as_nanos().try_into().ok()?)
            .map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0
            .checked_sub(duration.as_nanos().try_into().ok()?)
            .map(Self)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        openraft::Instant::checked_add(&self, duration).expect("the time is in range")
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        openraft::Instant::checked_sub(&self, duration).expect("the time is in range")
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

/// tokio's watch channel, but its receivers wait in one queue.
pub(crate) struct Watch;
pub(crate) struct WatchSender<T>(watch::Sender<T>, NotifyOnDrop);
pub(crate) struct WatchReceiver<T>(watch::Receiver<T>, Arc<Notify>);

/// Lets the receivers see that a sender is gone. It is dropped after tokio's sender.
#[derive(Clone, Default)]
struct NotifyOnDrop(Arc<Notify>);

impl Drop for NotifyOnDrop {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

impl traits::Watch for Watch {
    type Sender<T: Send + Sync> = WatchSender<T>;
    type Receiver<T: Send + Sync> = WatchReceiver<T>;
    type Ref<'a, T: Send + 'a> = watch::Ref<'a, T>;

    fn channel<T: Send + Sync>(value: T) -> (WatchSender<T>, WatchReceiver<T>) {
        let sender = WatchSender(watch::Sender::new(value), NotifyOnDrop::default());
        let receiver = traits::WatchSender::subscribe(&sender);
        (sender, receiver)
    }
}

impl<T> Clone for WatchSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), self.1.clone())
    }
}

impl<T> Clone for WatchReceiver<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), self.1.clone())
    }
}

impl<T: Send + Sync> traits::WatchSender<Watch, T> for WatchSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.0.send(value).map_err(|error| SendError(error.0))?;
        self.1.0.notify_waiters();
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let is_modified = self.0.send_if_modified(modify);
        if is_modified {
            self.1.0.notify_waiters();
        }
        is_modified
    }

    fn borrow_watched(&self) -> <Watch as traits::Watch>::Ref<'_, T> {
        self.0.borrow()
    }

    fn subscribe(&self) -> WatchReceiver<T> {
        WatchReceiver(self.0.subscribe(), self.1.0.clone())
    }
}

impl<T: Send + Sync> traits::WatchReceiver<Watch, T> for WatchReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            if self.0.borrow_and_update().has_changed() {
                return Ok(());
            }
            self.0.has_changed().map_err(|_| RecvError(()))?;
            self.1.notified().await;
        }
    }

    fn borrow_watched(&self) -> <Watch as traits::Watch>::Ref<'_, T> {
        self.0.borrow()
    }

    fn borrow_and_update(&mut self) -> <Watch as traits::Watch>::Ref<'_, T> {
        self.0.borrow_and_update()
    }
}

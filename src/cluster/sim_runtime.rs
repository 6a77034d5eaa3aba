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
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tokio::sync::oneshot;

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
    /// The process of the task that is being polled.
    process: u32,
    /// The tasks of these processes are not polled before these times.
    suspended: BTreeMap<u32, Instant>,
}

/// The process of the tasks that belong to no broker.
const TEST_PROCESS: u32 = 0;

/// The tasks to poll next. Other threads may add to it.
type Woken = Arc<Mutex<VecDeque<Arc<Task>>>>;

/// The waker of a task.
struct Task {
    /// `None` for the future of `block_on`.
    slot: Option<usize>,
    /// A task belongs to the process of the task that has spawned it.
    process: u32,
    /// Stays set when the task has ended, because another task may get its slot.
    is_queued: AtomicBool,
    woken: Woken,
}

impl Task {
    fn start(slot: Option<usize>, process: u32, woken: &Woken) -> Waker {
        let waker = Waker::from(Arc::new(Self {
            slot,
            process,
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

impl Executor {
    /// Enters the process of a task. If that is suspended, this returns `false`, and wakes the task
    /// again when the process goes on.
    fn switch_to(&mut self, task: &Arc<Task>) -> bool {
        self.process = task.process;
        match self.suspended.get(&task.process) {
            Some(&end) if self.now < end => {
                // The tasks of a process that goes on run in any order.
                let key = (end, self.random.u64(1 << 63..));
                self.timers.insert(key, task.clone().into());
                false
            }
            _ => true,
        }
    }
}

fn executor<T>(act: impl FnOnce(&mut Executor) -> T) -> T {
    EXECUTOR.with_borrow_mut(|executor| act(executor.as_mut().expect("`block_on` is running")))
}

fn as_process<T>(process: u32, act: impl FnOnce() -> T) -> T {
    let before = executor(|executor| std::mem::replace(&mut executor.process, process));
    let result = act();
    executor(|executor| executor.process = before);
    result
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

    /// Polls a future so that the tasks that it spawns belong to a process.
    pub(crate) async fn in_process<T>(process: u32, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|context| as_process(process, || future.as_mut().poll(context))).await
    }

    /// Spawns a task that belongs to a process.
    pub(crate) fn spawn_in<T: Send + 'static>(
        process: u32,
        task: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        as_process(process, || Self::spawn(task))
    }

    /// Lets no task of a process run before `end`, as the signal `SIGSTOP` does.
    pub(crate) fn suspend(process: u32, end: Instant) {
        executor(|executor| executor.suspended.insert(process, end));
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
            process: TEST_PROCESS,
            suspended: BTreeMap::new(),
        }));
        let _leave = Leave;
        let mut future = pin!(future);
        let waker = Task::start(None, TEST_PROCESS, &woken);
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
            if !executor(|executor| executor.switch_to(&task)) {
                continue;
            }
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
        // Some futures are large, and `map` would copy them.
        let future = Box::pin(future)
            .map(|output| drop(sender.send(output)))
            .boxed();
        executor(|executor| {
            let slot = executor.free_slots.pop().unwrap_or(executor.tasks.len());
            if slot >= executor.tasks.len() {
                executor.tasks.resize_with(slot + 1, || None);
            }
            executor.tasks[slot] = Some((
                future,
                Task::start(Some(slot), executor.process, &executor.woken),
            ));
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
        executor(|executor| {
            executor.timer_count += 1;
            Sleep {
                key: (deadline, executor.timer_count),
                waker: None,
            }
        })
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

/// A timer.
pub(crate) struct Sleep {
    /// The deadline and the number of the timer.
    key: (Instant, u64),
    /// The waker that the executor has for it.
    waker: Option<Waker>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let waker = context.waker();
        executor(|executor| {
            if executor.now >= self.key.0 {
                return Poll::Ready(());
            }
            if !self.waker.as_ref().is_some_and(|own| own.will_wake(waker)) {
                executor.timers.insert(self.key, waker.clone());
                self.waker = Some(waker.clone());
            }
            Poll::Pending
        })
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if self.waker.is_some() {
            EXECUTOR.with_borrow_mut(|executor| executor.as_mut()?.timers.remove(&self.key));
        }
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

/// A watch channel whose receivers are woken in the order in which they began to wait.
pub(crate) struct Watch;
pub(crate) struct WatchSender<T>(Arc<Watched<T>>);

pub(crate) struct WatchReceiver<T> {
    watched: Arc<Watched<T>>,
    /// The last version that this receiver has seen.
    seen: u64,
    /// The waker that the next version after `seen` will wake.
    waker: Option<Waker>,
}

struct Watched<T> {
    value: RwLock<T>,
    state: Mutex<WatchState>,
}

#[derive(Default)]
struct WatchState {
    /// Counts the changes of the value.
    version: u64,
    sender_count: usize,
    waiting: Vec<Waker>,
}

impl traits::Watch for Watch {
    type Sender<T: Send + Sync> = WatchSender<T>;
    type Receiver<T: Send + Sync> = WatchReceiver<T>;
    type Ref<'a, T: Send + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: Send + Sync>(value: T) -> (WatchSender<T>, WatchReceiver<T>) {
        let sender = WatchSender::new(Arc::new(Watched {
            value: RwLock::new(value),
            state: Mutex::default(),
        }));
        let receiver = traits::WatchSender::subscribe(&sender);
        (sender, receiver)
    }
}

impl<T> WatchSender<T> {
    fn new(watched: Arc<Watched<T>>) -> Self {
        watched.state.lock().sender_count += 1;
        Self(watched)
    }
}

impl<T> Clone for WatchSender<T> {
    fn clone(&self) -> Self {
        Self::new(self.0.clone())
    }
}

impl<T> Drop for WatchSender<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.sender_count -= 1;
        if state.sender_count == 0 {
            state.waiting.drain(..).for_each(Waker::wake);
        }
    }
}

impl<T> Clone for WatchReceiver<T> {
    fn clone(&self) -> Self {
        Self {
            watched: self.watched.clone(),
            seen: self.seen,
            waker: None,
        }
    }
}

impl<T: Send + Sync> traits::WatchSender<Watch, T> for WatchSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        let has_receiver = Arc::strong_count(&self.0) > self.0.state.lock().sender_count;
        if !has_receiver {
            return Err(SendError(value));
        }
        self.send_if_modified(|present| {
            *present = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let is_modified = modify(&mut self.0.value.write());
        if is_modified {
            let mut state = self.0.state.lock();
            state.version += 1;
            state.waiting.drain(..).for_each(Waker::wake);
        }
        is_modified
    }

    fn borrow_watched(&self) -> <Watch as traits::Watch>::Ref<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> WatchReceiver<T> {
        WatchReceiver {
            watched: self.0.clone(),
            seen: self.0.state.lock().version,
            waker: None,
        }
    }
}

impl<T> WatchReceiver<T> {
    /// Notes that the receiver has seen a version, and returns whether that is a new one.
    fn see(&mut self, version: u64) -> bool {
        let is_new = version != self.seen;
        if is_new {
            self.seen = version;
            self.waker = None;
        }
        is_new
    }

    fn poll_changed(&mut self, waker: &Waker) -> Poll<Result<(), RecvError>> {
        let state = self.watched.state.lock();
        let (version, is_closed) = (state.version, state.sender_count == 0);
        drop(state);
        if self.see(version) {
            return Poll::Ready(Ok(()));
        }
        if is_closed {
            return Poll::Ready(Err(RecvError(())));
        }
        if !self.waker.as_ref().is_some_and(|own| own.will_wake(waker)) {
            self.watched.state.lock().waiting.push(waker.clone());
            self.waker = Some(waker.clone());
        }
        Poll::Pending
    }
}

impl<T: Send + Sync> traits::WatchReceiver<Watch, T> for WatchReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        poll_fn(|context| self.poll_changed(context.waker())).await
    }

    fn borrow_watched(&self) -> <Watch as traits::Watch>::Ref<'_, T> {
        self.watched.value.read()
    }

    fn borrow_and_update(&mut self) -> <Watch as traits::Watch>::Ref<'_, T> {
        let version = self.watched.state.lock().version;
        self.see(version);
        self.watched.value.read()
    }
}

//! Work that is due at some time, and the background thread that does it.
//!
//! A broker has two schedules. `upkeep` is for slow work on the disk: syncs that nobody waits for,
//! full segments, retention. `timer` is for work that must be done in time: lingering batches,
//! members of groups that are late or dead, and space for a log that grows fast. This work must not
//! wait for a sync. If a lingering batch finds no room in the log, `upkeep` appends it.

use crate::sys::clock::Clock;
use crate::sys::disk::{Directory, Lock};
use crate::sys::health::{Activity, Monitor};
use crate::{Error, ErrorKind, Result};
use crossbeam_channel::{Receiver, Select, Sender, unbounded};
use parking_lot::{Mutex, ReentrantMutex};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The shortest delay before a thread tries again to lock a directory or to open a file.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(1);

/// How long opening waits for a directory that is in use.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether annals has background threads for syncs, retention and other delayed work.
///
#[doc = example!(clock, disk)]
/// let options = Partition::options().maintenance(Maintenance::Manual).clock(clock);
/// let log = options.open_in(disk.root())?;
/// log.append_with(Durability::Written, [Record::new("42")]).wait()?;
/// log.maintain()?; // in place of the background thread
/// assert_eq!(log.durable_offset(), 1);
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Maintenance {
    /// A broker, or a partition opened by itself, has at most two threads.
    #[default]
    Background,
    /// There is no thread: the program calls `maintain` from time to time.
    ///
    /// Simulations use this, so that each run is the same.
    Manual,
}

/// Something that can be put on a schedule.
pub(crate) trait Work: Send + Sync {
    /// Does what is due, and adds itself to the schedule again if there will be more. It may be
    /// called too early, or once too often.
    fn run(self: Arc<Self>);

    /// Called when `run` has panicked. Passes the error to the callers that wait for this work,
    /// because the work will not be done.
    fn fail(&self, _: Error) {}
}

/// A queue of work, ordered by due time. When the schedule is closed or dropped, its thread ends.
pub(crate) struct Schedule {
    pub(crate) clock: Clock,
    pub(crate) maintenance: Maintenance,
    /// The health of the broker. Work that belongs to no partition reports its failures here.
    pub(crate) health: Arc<Monitor>,
    /// The name of the background thread, until that is started.
    unstarted: Mutex<Option<&'static str>>,
    sender: Sender<Message>,
    receiver: Receiver<Message>,
    /// Locked while work is done. So [`Schedule::run_all`] also waits for the work that the
    /// background thread has begun. The lock is reentrant because that work may call a user's
    /// waker, which may close the broker on the same thread.
    entries: ReentrantMutex<RefCell<Entries>>,
    is_closed: AtomicBool,
}

/// New work, and when it is due. `None` only wakes the thread.
type Message = Option<(Duration, Weak<dyn Work>)>;

/// Work in the order in which it is due. Most of it is added near one of the ends.
type Entries = VecDeque<(Duration, Weak<dyn Work>)>;

impl Schedule {
    pub(crate) fn new(clock: Clock, maintenance: Maintenance, name: &'static str) -> Arc<Self> {
        Arc::new_cyclic(|this: &Weak<Self>| {
            let this = this.clone();
            let wake_thread = move || this.upgrade().iter().for_each(|this| this.wake_thread());
            let health = Monitor::new(clock.clone(), wake_thread);
            Self::with_health(clock, maintenance, name, health)
        })
    }

    /// Another schedule of the same broker, with a thread of its own.
    pub(crate) fn sibling(&self, name: &'static str) -> Arc<Self> {
        Arc::new(Self::with_health(
            self.clock.clone(),
            self.maintenance,
            name,
            self.health.clone(),
        ))
    }

    fn with_health(
        clock: Clock,
        maintenance: Maintenance,
        name: &'static str,
        health: Arc<Monitor>,
    ) -> Self {
        let (sender, receiver) = unbounded();
        Self {
            clock,
            maintenance,
            health,
            unstarted: Mutex::new(Some(name)),
            sender,
            receiver,
            entries: ReentrantMutex::default(),
            is_closed: AtomicBool::new(false),
        }
    }

    /// Starts the background thread, unless it is running or maintenance is manual.
    ///
    /// # Errors
    /// `Io` if the system allows no more threads.
    pub(crate) fn start(self: &Arc<Self>) -> Result<()> {
        let mut unstarted = self.unstarted.lock();
        if let Some(name) = unstarted.filter(|_| self.maintenance == Maintenance::Background) {
            let (schedule, receiver) = (Arc::downgrade(self), self.receiver.clone());
            std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(move || run_thread(&schedule, &receiver))?;
            *unstarted = None;
        }
        Ok(())
    }

    /// Schedules `work` to run after `delay`.
    pub(crate) fn add(&self, delay: Duration, work: Weak<impl Work + 'static>) {
        self.add_at(self.clock.now().saturating_add(delay), work);
    }

    /// Schedules `work` to run when [`Clock::now`] has reached `due`.
    pub(crate) fn add_at(&self, due: Duration, work: Weak<impl Work + 'static>) {
        self.send(Some((due, work)));
    }

    /// Wakes the background thread, which then checks the schedule again.
    pub(crate) fn wake_thread(&self) {
        self.send(None);
    }

    fn send(&self, message: Message) {
        self.sender
            .send(message)
            .expect("the receiver lives as long as the sender");
    }

    /// Runs all work that is due. Returns the time until the next work is due, if there is any.
    pub(crate) fn run_due(&self) -> Option<Duration> {
        let entries = self.entries.lock();
        let now = self.clock.now();
        loop {
            self.receive(&mut entries.borrow_mut());
            // Receive first: a message may announce queued events, and that wake-up must not be
            // lost.
            self.send_events();
            let due = entries.borrow().front()?.0;
            if due > now {
                // The work may have taken some time.
                return Some(due.saturating_sub(self.clock.now()));
            }
            let (_, work) = entries.borrow_mut().pop_front()?;
            run(&work, &self.health);
        }
    }

    /// Runs all work now, due or not.
    pub(crate) fn run_all(&self) {
        let entries = self.entries.lock();
        self.receive(&mut entries.borrow_mut());
        entries
            .take()
            .iter()
            .for_each(|(_, work)| run(work, &self.health));
    }

    fn send_events(&self) {
        // A subscriber is a user's code. The panic hook reports its panic, and the thread goes on.
        let _ = catch_unwind(AssertUnwindSafe(|| self.health.send_events()));
    }

    fn receive(&self, entries: &mut Entries) {
        for (due, work) in self.receiver.try_iter().flatten() {
            if entries.len() == entries.capacity() {
                // Remove entries whose work was dropped. Their due time may be far in the future.
                entries.retain(|(_, work)| work.strong_count() > 0);
                entries.reserve(entries.len());
            }
            entries.insert(
                entries.partition_point(|(other, _)| *other <= due),
                (due, work),
            );
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Stops the thread after its current work.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.wake_thread();
    }
}

/// The next entry that a [`Schedule`] has for one piece of work. It keeps an owner that often moves
/// its deadline from filling the schedule.
///
/// When the work runs, it calls [`Alarm::clear_if_due`], does what is due, and sets the alarm to its
/// next deadline. So a deadline that moves to a later time needs no new entry.
#[derive(Default)]
pub(crate) struct Alarm {
    due: Option<Duration>,
}

impl Alarm {
    /// Makes sure that `work` runs at the time `due`, or earlier.
    pub(crate) fn set(
        &mut self,
        schedule: &Schedule,
        due: Duration,
        work: &Arc<impl Work + 'static>,
    ) {
        if self.due.is_none_or(|planned| due < planned) {
            self.due = Some(due);
            schedule.add_at(due, Arc::downgrade(work));
        }
    }

    /// Like [`Alarm::set`], for a time that is `delay` from now.
    pub(crate) fn set_after(
        &mut self,
        schedule: &Schedule,
        delay: Duration,
        work: &Arc<impl Work + 'static>,
    ) {
        self.set(schedule, schedule.clock.now().saturating_add(delay), work);
    }

    #[inline]
    pub(crate) fn due(&self) -> Option<Duration> {
        self.due
    }

    /// Forgets the entry if its time has come, and returns whether it has.
    pub(crate) fn clear_if_due(&mut self, now: Duration) -> bool {
        self.due.take_if(|due| *due <= now).is_some()
    }
}

/// Locks a directory. The background thread of a handle that was just dropped may still use it, so
/// this waits for a moment.
///
/// # Errors
/// `Locked` if another handle or another process uses the directory.
pub(crate) fn lock(directory: &dyn Directory, maintenance: Maintenance) -> Result<Lock> {
    let timeout = if maintenance == Maintenance::Background {
        LOCK_TIMEOUT
    } else {
        Duration::ZERO
    };
    let start = Instant::now();
    loop {
        match directory.lock() {
            Err(error) if error.kind() == ErrorKind::Locked && start.elapsed() < timeout => {
                std::thread::sleep(RETRY_DELAY)
            }
            result => return result,
        }
    }
}

/// Runs the work if it still exists. A panic is caught and passed to the work's waiters as an
/// error, and the thread continues.
fn run(work: &Weak<dyn Work>, health: &Monitor) {
    let Some(work) = work.upgrade() else { return };
    let again = work.clone();
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| again.run())) {
        let message = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or(panic.downcast_ref::<&str>().copied());
        let message = message.unwrap_or("no message");
        let error = error!(Poisoned, "the background thread has panicked: {message}");
        // The panic hook reports a second panic.
        let _ = catch_unwind(AssertUnwindSafe(|| {
            health.failed_once(Activity::Panic, &error);
            work.fail(error);
        }));
    }
}

/// The background thread. While it sleeps, it holds no strong reference to the schedule.
fn run_thread(schedule: &Weak<Schedule>, receiver: &Receiver<Message>) {
    while let Some(schedule) = schedule.upgrade().filter(|schedule| !schedule.is_closed()) {
        let pause = schedule.run_due().unwrap_or(Duration::MAX);
        if schedule.is_closed() {
            // `run_due` may have received the message that was meant to wake this thread.
            return;
        }
        let pause = schedule.clock.sleep_for(pause);
        drop(schedule);
        let mut messages = Select::new();
        messages.recv(receiver);
        // This is also ready when the schedule is dropped.
        let _ = messages.ready_timeout(pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::clock::Timestamp;

    /// Lets time pass while it runs.
    struct Slow(Clock, Sender<()>);

    impl Work for Slow {
        fn run(self: Arc<Self>) {
            self.0.advance(Duration::from_secs(1));
            self.1.send(()).unwrap();
        }
    }

    #[test]
    fn a_clock_that_moves_during_work_makes_other_work_due() {
        let clock = Clock::manual(Timestamp::from_millis(0));
        let schedule = Schedule::new(clock.clone(), Maintenance::Background, "test");
        let (sender, receiver) = unbounded();
        let work = Arc::new(Slow(clock, sender));
        for seconds in 0..3 {
            schedule.add(Duration::from_secs(seconds), Arc::downgrade(&work));
        }
        schedule.start().unwrap();
        for _ in 0..3 {
            receiver
                .recv_timeout(Duration::from_secs(20))
                .expect("the work is due");
        }
    }

    #[test]
    fn the_thread_ends_if_the_schedule_is_closed_during_work() {
        struct Closing(Arc<Schedule>);
        impl Work for Closing {
            fn run(self: Arc<Self>) {
                self.0.close();
            }
        }
        let work = Arc::new(Closing(Schedule::new(
            Clock::system(),
            Maintenance::Background,
            "test",
        )));
        work.0.add(Duration::ZERO, Arc::downgrade(&work));
        work.0.start().unwrap();
        // Only the monitor and the thread have weak references.
        crate::support::wait::wait_until("the thread ends", || Arc::weak_count(&work.0) <= 1);
    }

    /// A waker may close the broker, which runs all remaining work.
    #[test]
    fn work_can_do_the_work_that_is_due_at_the_same_time() {
        struct Closing(Arc<Schedule>, Sender<usize>, usize);
        impl Work for Closing {
            fn run(self: Arc<Self>) {
                self.0.run_all();
                self.1.send(self.2).unwrap();
            }
        }
        let schedule = Schedule::new(
            Clock::manual(Timestamp::from_millis(0)),
            Maintenance::Manual,
            "test",
        );
        let (sender, receiver) = unbounded();
        let work = [1, 2].map(|number| Arc::new(Closing(schedule.clone(), sender.clone(), number)));
        work.iter()
            .for_each(|work| schedule.add(Duration::ZERO, Arc::downgrade(work)));
        schedule.run_due();
        assert_eq!(receiver.try_iter().collect::<Vec<_>>(), [2, 1]);
    }

    #[test]
    fn work_that_is_gone_does_not_stay_until_it_is_due() {
        let schedule = Schedule::new(Clock::system(), Maintenance::Manual, "test");
        (0..1000).for_each(|_| schedule.add(Duration::MAX, Weak::<Slow>::new()));
        schedule.run_due();
        assert!(schedule.entries.lock().borrow().len() < 100);
    }
}

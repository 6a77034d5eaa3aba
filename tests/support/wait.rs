//! Waits for a condition, or until another thread waits. A time limit only bounds a failure.

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// Longer than anything takes on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(30);

const PAUSE_MIN: Duration = Duration::from_micros(200);
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// Calls `attempt` until it succeeds. After `limit`, this returns the last error.
pub fn try_within<T, E>(
    limit: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let start = Instant::now();
    loop {
        let result = attempt();
        if result.is_ok() || start.elapsed() >= limit {
            return result;
        }
        // A short wait ends promptly, and a long one takes little processor time.
        thread::sleep((start.elapsed() / 8).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// Like [`try_within`], and panics with the last error.
#[track_caller]
pub fn retry<T, E: Display>(limit: Duration, attempt: impl FnMut() -> Result<T, E>) -> T {
    match try_within(limit, attempt) {
        Ok(found) => found,
        Err(error) => panic!("after {limit:?}: {error}"),
    }
}

/// Calls `find` until it returns something.
#[track_caller]
pub fn wait_for<T>(what: &str, find: impl FnMut() -> Option<T>) -> T {
    wait_within(DEADLINE, what, find)
}

/// Like [`wait_for`], with another time limit.
#[track_caller]
pub fn wait_within<T>(limit: Duration, what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    retry(limit, || {
        find().ok_or_else(|| format!("waited in vain: {what}"))
    })
}

/// Calls `is_reached` until it returns `true`.
#[track_caller]
pub fn wait_until(what: &str, mut is_reached: impl FnMut() -> bool) {
    wait_for(what, || is_reached().then_some(()));
}

/// Tells whether a thread still has something to do, by asking the scheduler.
///
/// A thread that is only slow is not blocked. So a test can show that a call waits, or act while it
/// waits, however busy the machine is.
#[derive(Clone, Debug)]
pub struct ThreadWatch {
    /// The directory of the thread in `/proc`. Only Linux has one.
    directory: Option<PathBuf>,
}

impl ThreadWatch {
    /// Watches the calling thread.
    pub fn current() -> Self {
        Self::at(|| std::fs::canonicalize("/proc/thread-self").expect("/proc is mounted"))
    }

    /// Watches the main thread of a process.
    pub fn of_process(id: u32) -> Self {
        Self::at(|| format!("/proc/{id}").into())
    }

    fn at(directory: impl FnOnce() -> PathBuf) -> Self {
        let directory = cfg!(target_os = "linux").then(directory);
        Self { directory }
    }

    /// Returns when the thread is blocked or has ended. On other systems than Linux, the thread
    /// only gets a moment for that.
    #[track_caller]
    pub fn wait_until_blocked(&self) {
        let Some(directory) = &self.directory else {
            return thread::sleep(PAUSE_MAX);
        };
        wait_until("the thread is blocked", || {
            let status = std::fs::read_to_string(directory.join("status")).unwrap_or_default();
            // The thread is ready to run, or the kernel does some work for it.
            !status.contains("State:\tR") && !status.contains("State:\tD")
        });
    }
}

/// Starts a thread, and returns when it is blocked in `work` or has ended.
#[track_caller]
pub fn spawn_until_blocked<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> (JoinHandle<T>, ThreadWatch) {
    let (sender, receiver) = mpsc::channel();
    let thread = thread::spawn(move || {
        sender.send(ThreadWatch::current()).unwrap();
        work()
    });
    let watch = receiver.recv().unwrap();
    watch.wait_until_blocked();
    (thread, watch)
}

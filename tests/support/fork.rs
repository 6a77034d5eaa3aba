//! Forked children, for the tests of what annals does in them.
#![allow(unsafe_code, reason = "Rust's standard library has no fork")]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// A child that takes longer than this is considered hung.
const CHILD_TIME_MAX: Duration = Duration::from_secs(20);

unsafe extern "C" {
    fn fork() -> i32;
    fn waitpid(pid: i32, status: *mut i32, options: i32) -> i32;
    fn kill(pid: i32, signal: i32) -> i32;
    fn _exit(code: i32) -> !;
}

/// Ends this process at once, without running destructors or exit handlers.
pub fn exit_at_once() -> ! {
    // SAFETY: nothing runs after it.
    unsafe { _exit(0) }
}

/// Calls `act` in a forked child. Returns its exit code, which is 99 after a panic. `None`: the
/// child hung or was killed.
pub fn in_a_child(act: impl FnOnce() -> i32) -> Option<i32> {
    in_a_child_with((), |()| act()).1
}

/// The same, for a child that drops or consumes its copies of some values. The caller gets them
/// back.
pub fn in_a_child_with<T>(values: T, act: impl FnOnce(T) -> i32) -> (T, Option<i32>) {
    let (mut status, started) = (0, Instant::now());
    // SAFETY: the child never returns to the test harness. `kill` gets a child that was not waited
    // for.
    unsafe {
        let child = fork();
        if child == 0 {
            _exit(catch_unwind(AssertUnwindSafe(|| act(values))).unwrap_or(99));
        }
        while waitpid(child, &raw mut status, 1) != child {
            if started.elapsed() > CHILD_TIME_MAX {
                kill(child, 9);
                waitpid(child, &raw mut status, 0);
                return (values, None);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    (values, (status & 0x7f == 0).then_some(status >> 8))
}

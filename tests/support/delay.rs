//! Delays that are a part of a scenario. A test stays right if one of them takes much longer.
//!
//! None of them shows that another thread has done something. For that, see [`super::wait`].

use std::thread::sleep;
use std::time::Duration;

/// Plays a disk, a peer or a handler that is slow.
pub fn be_slow(time: Duration) {
    sleep(time);
}

/// Leaves a gap between two steps of a load.
pub fn pace(time: Duration) {
    sleep(time);
}

/// Moves the next step to a random moment, for example a kill.
pub fn vary_timing(time: Duration) {
    sleep(time);
}

/// Lets a fault, a load or a measurement go on.
pub fn let_last(time: Duration) {
    sleep(time);
}

/// Lets a timeout expire that has begun already, and that no manual clock controls.
pub fn let_expire(time: Duration) {
    sleep(time);
}

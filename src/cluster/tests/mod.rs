//! Most of these tests use a simulated runtime: one thread, simulated disks, and a clock that
//! jumps to the next event. The same seed gives the same run.

#[path = "../../../tests/support/history.rs"]
mod history;
mod renewal;
mod routed;
mod simulation;
mod storage;
mod wire;

//! The real disks and the simulated one.

mod power;
mod promises;
#[path = "../support/mod.rs"]
mod support;
mod system;
mod windows;

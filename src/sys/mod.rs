//! What annals needs from the machine: files, time, waiting and background work.

#[cfg(any(feature = "cluster", feature = "kafka"))]
pub(crate) mod certificate;
pub(crate) mod clock;
pub mod disk;
pub(crate) mod health;
pub(crate) mod receipt;
pub(crate) mod schedule;
pub(crate) mod wait;

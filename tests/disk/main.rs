//! The real disks and the simulated one.

#[cfg(target_os = "linux")] // It needs loop devices.
mod power;
mod promises;
#[path = "../support/mod.rs"]
mod support;
#[cfg(unix)] // Windows has no forks, limits or users of this kind.
mod system;
mod windows;

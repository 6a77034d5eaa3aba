//! Clusters: threads of one process, and processes that are killed, paused and cut off.

mod cleanup;
mod detach;
mod disks;
mod golden;
mod groups;
#[path = "../support/history.rs"]
mod history;
mod membership;
#[cfg(target_os = "linux")] // It needs signals and network namespaces.
mod processes;
mod reads;
mod servers;
mod stopping;
mod streams;
#[path = "../support/mod.rs"]
mod support;
mod tcp;
mod writes;

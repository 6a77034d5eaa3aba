//! Clusters: threads of one process, and processes that are killed, paused and cut off.

mod cleanup;
mod detach;
mod golden;
#[path = "../support/history.rs"]
mod history;
#[cfg(target_os = "linux")] // It needs signals and network namespaces.
mod processes;
mod stopping;
mod streams;
#[path = "../support/mod.rs"]
mod support;
mod threads;

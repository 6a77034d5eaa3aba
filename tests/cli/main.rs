//! Runs the tool `annals` as a process: every command, every error, unusual input, other users, and
//! kills.
#![allow(unreachable_pub, reason = "nothing outside can use a test")]

mod bootstrap;
#[cfg(feature = "cluster")]
mod cluster;
mod commands;
#[cfg(target_os = "linux")] // It sends signals, and reads /proc.
mod daemon;
mod errors;
mod input;
mod kills;
mod listings;
mod locks;
#[cfg(unix)] // Windows has no root.
mod owner;
mod process;
mod records;
mod serve;
mod streams;
#[path = "../support/mod.rs"]
mod support;
#[cfg(target_os = "linux")] // It needs `script` of util-linux.
mod terminal;
mod transactions;
#[cfg(feature = "cluster")]
mod upgrade;

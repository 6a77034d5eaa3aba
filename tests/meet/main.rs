//! Random histories in which all features and all faults meet, checked against one model.
//!
//! ```text
//!     features    what can happen in a history, and which pairs have met
//!     history     draws the steps, injects the faults, and checks the end
//!     writers     plain and transactional producers
//!     readers     readers, groups, streams, tables and a process
//!     operators   deletions, backups, repairs and changed settings
//!     kafka       a Kafka client that shares no code with annals
//!     model       what each partition has, and what each reader must see
//!     site        the brokers, their disks and their network
//! ```
//!
//! A new feature of annals joins by a variant of `Feature`, and a step in `History::step`. A failed
//! history prints its steps. With a directory, its seed repeats it exactly. In the other modes the
//! seed repeats the choices, but not the timing of the threads.
#![allow(unreachable_pub, reason = "nothing outside can use a test")]

// These two come first, because the others use their macros.
#[macro_use]
mod history;
#[macro_use]
mod kafka;

mod features;
mod model;
mod operators;
mod readers;
mod site;
#[path = "../support/mod.rs"]
mod support;
mod writers;

use features::{Coverage, Mode};
use history::History;
use support::size;

/// With this many histories, even the rarest pair of features has to meet.
const HISTORIES_FOR_ALL_PAIRS: u64 = 1_000;

fn run(mode: Mode, what: &str, goal: u64, threads_per_processor: usize) {
    let coverage = Coverage::default();
    support::repeat_waiting(what, goal, threads_per_processor, |seed| {
        coverage.add(&History::run(mode, seed));
        1
    });
    let missing = coverage.missing_pairs(mode);
    let pair_count = features::pairs(mode).count();
    let met_count = pair_count - missing.len();
    println!("figure: pairs of features in {what}: {met_count} of {pair_count} have met");
    if coverage.history_count() >= HISTORIES_FOR_ALL_PAIRS {
        assert_eq!(missing, [], "these pairs have met in no history");
    }
}

#[test]
fn all_features_meet_in_a_directory() {
    let goal = size(20, HISTORIES_FOR_ALL_PAIRS, 20_000);
    run(Mode::Directory, "histories with a directory", goal, 1);
}

#[test]
fn all_features_meet_through_a_connection() {
    let goal = size(4, 24, 1_000);
    run(Mode::Connected, "histories through a connection", goal, 4);
}

#[test]
fn all_features_meet_in_a_cluster() {
    let goal = size(2, 6, 1_000);
    run(Mode::Cluster, "histories in a cluster", goal, 6);
}

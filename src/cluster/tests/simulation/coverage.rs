//! Counts the rare situations that the random simulation reaches.
//!
//! A fault that no longer leads to its situation tests nothing, and no rule would show that.

use super::*;
use std::cell::RefCell;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Situation {
    CopyBrokenOff,
    FencedCommit,
    ForeignRequestRefused,
    NoSpace,
    Repair,
    ShardAdded,
    TwoVersions,
}

/// The situations that a run at CI size has to reach, with the names of their figures.
const FIGURES: [(Situation, &str); 7] = [
    (
        Situation::CopyBrokenOff,
        "brokers that were stopped while they copied records to another one",
    ),
    (Situation::FencedCommit, "commits that were fenced"),
    (
        Situation::ForeignRequestRefused,
        "foreign and malformed requests that were refused",
    ),
    (Situation::NoSpace, "appends that full disks refused"),
    (Situation::Repair, "damaged partitions that were repaired"),
    (Situation::ShardAdded, "shards that were added"),
    (
        Situation::TwoVersions,
        "faults that met brokers of two versions",
    ),
];

/// How often each situation was reached.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Coverage(BTreeMap<Situation, u64>);

thread_local! {
    /// All brokers and clients of a simulation run on one thread.
    static REACHED: RefCell<Coverage> = RefCell::default();
}

pub(super) fn reached(situation: Situation) {
    REACHED.with_borrow_mut(|coverage| *coverage.0.entry(situation).or_default() += 1);
}

impl Coverage {
    /// What this thread has reached since the last call.
    pub(super) fn take() -> Self {
        REACHED.take()
    }

    pub(super) fn add(&mut self, other: &Self) {
        for (situation, count) in &other.0 {
            *self.0.entry(*situation).or_default() += count;
        }
    }

    pub(super) fn print(&self) {
        for (situation, name) in FIGURES {
            let count = self.0.get(&situation).unwrap_or(&0);
            println!("figure: in simulated clusters, {name}: {count}");
        }
    }

    pub(super) fn assert_complete(&self) {
        for (situation, name) in FIGURES {
            assert!(self.0.contains_key(&situation), "there were no {name}");
        }
    }
}

//! Incidents that no poll returns as errors. They are counted, and summarized in a few warnings.

use crate::Error;
use std::time::Duration;

/// The least time between two warnings about incidents of one kind.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// If records are held back this long and none is handled, a warning names the process that they
/// wait for.
const HOLD_BACK_WARNING_DELAY: Duration = Duration::from_secs(60);

/// Something that happens to a record and may change the results.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Incident {
    Late,
    /// The record is late because a downstream process has advanced this task's watermark.
    LateByReader,
    WrongTime,
    /// Compaction has removed the record.
    Compacted,
    /// The record was skipped or sent as a dead letter.
    Failed,
}

impl Incident {
    const ALL: [Self; 5] = [
        Self::Late,
        Self::LateByReader,
        Self::WrongTime,
        Self::Compacted,
        Self::Failed,
    ];

    fn message(self) -> &'static str {
        match self {
            Self::Late => "records have come after their time: `grace` lets the time wait for them",
            Self::LateByReader => {
                "records are late because the input of a later process is further ahead in time: \
                 from now on, that process waits for this one"
            }
            Self::WrongTime => {
                "records are so far ahead of the clock or of the following records that they do \
                 not move the time: see `clock_skew_max`"
            }
            Self::Compacted => {
                "compaction has removed records before they were handled, so the process sees only \
                 the later values of their keys"
            }
            Self::Failed => "the function has failed for records, which are left out",
        }
    }
}

/// For each kind of incident, how many there were, and a description of the first.
#[derive(Default)]
pub(super) struct Incidents([(u64, Option<String>); Incident::ALL.len()]);

impl Incidents {
    #[cold]
    pub(super) fn add(&mut self, kind: Incident, count: u64, describe: impl FnOnce() -> String) {
        let (total, first) = &mut self.0[kind as usize];
        *total += count;
        first.get_or_insert_with(describe);
    }
}

/// The incidents of one member, and when it may warn again.
#[derive(Default)]
pub(super) struct Report {
    totals: [u64; Incident::ALL.len()],
    unreported: Incidents,
    next_warnings: [Duration; Incident::ALL.len()],
    held_back: Option<HeldBack>,
}

/// A period in which records wait for an upstream process, and no record is handled.
struct HeldBack {
    waits_for: String,
    /// `None` after the warning.
    warn_at: Option<Duration>,
}

impl Report {
    pub(super) fn add(&mut self, incidents: Incidents) {
        for (kind, (count, first)) in Incident::ALL.into_iter().zip(incidents.0) {
            if let Some(first) = first {
                self.totals[kind as usize] += count;
                self.unreported.add(kind, count, || first);
            }
        }
    }

    /// Sends the warnings that are due. `order_matters`: the process has states or several inputs.
    pub(super) fn warn(&mut self, process: &str, now: Duration, order_matters: bool) {
        for kind in Incident::ALL {
            let next_warning = &mut self.next_warnings[kind as usize];
            if now < *next_warning {
                continue;
            }
            let (count, first) = std::mem::take(&mut self.unreported.0[kind as usize]);
            if first.is_some() && (order_matters || kind == Incident::Failed) {
                tracing::warn!(process, count, first, "{}", kind.message());
                *next_warning = now.saturating_add(WARNING_INTERVAL);
            }
        }
    }

    /// Remembers which process the held-back records wait for, and warns once after a long wait.
    ///
    /// Returns when the warning is due.
    pub(super) fn hold_back(
        &mut self,
        process: &str,
        now: Duration,
        waits_for: Option<&str>,
    ) -> Option<Duration> {
        let Some(waits_for) = waits_for else {
            self.held_back = None;
            return None;
        };
        let held_back = self.held_back.get_or_insert_with(|| HeldBack {
            waits_for: String::new(),
            warn_at: Some(now.saturating_add(HOLD_BACK_WARNING_DELAY)),
        });
        waits_for.clone_into(&mut held_back.waits_for);
        if held_back
            .warn_at
            .take_if(|warn_at| *warn_at <= now)
            .is_some()
        {
            tracing::warn!(
                process,
                waits_for,
                "records or timers wait until an earlier process has caught up: run that one, give \
                 it an `idle_timeout` too, or remove it with `delete_process`"
            );
        }
        held_back.warn_at
    }

    pub(super) fn stats(&self, stopped: Vec<(u32, Error)>) -> ProcessStats {
        let total = |kind| self.totals[kind as usize];
        ProcessStats {
            late_count: total(Incident::Late) + total(Incident::LateByReader),
            wrong_time_count: total(Incident::WrongTime),
            failed_count: total(Incident::Failed),
            stopped,
            waits_for: self.held_back.as_ref().map(|held| held.waits_for.clone()),
        }
    }
}

/// Statistics of one member of a process, since it was built.
///
#[doc = example!(process)]
/// let mut process = broker.process("count").from(["orders"]).build(count)?;
/// while process.poll(Duration::ZERO)? > 0 {}
/// for (partition, error) in process.stats().stopped {
///     eprintln!("partition {partition} has stopped: {error}");
/// }
#[doc = example!(end)]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ProcessStats {
    /// The records whose event time was before the watermark.
    ///
    /// See [`Output::is_late`](super::Output::is_late).
    pub late_count: u64,
    /// The records that were too far ahead to advance the watermark.
    ///
    /// See [`clock_skew_max`](super::ProcessOptions::clock_skew_max).
    pub wrong_time_count: u64,
    /// The records that were skipped or sent as dead letters. See [`OnError`](super::OnError).
    pub failed_count: u64,
    /// The partitions that wait to be tried again, each with its error.
    pub stopped: Vec<(u32, Error)>,
    /// The upstream process for which records or timers wait, if any.
    pub waits_for: Option<String>,
}

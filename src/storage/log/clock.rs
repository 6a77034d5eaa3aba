//! The clock that measures the age of records, and the timer of a log's background work.

use crate::sys::clock::{Clock, Timestamp, time_between};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The most closed time that counts for each restart, if nothing is deleted by its age.
const CLOSED_MAX: Duration = Duration::from_secs(86_400);

/// The clock of a log: the seconds for which the log has existed, as far as they are known.
///
/// It measures the age of records. The time of day cannot do that, because it may be set, or be
/// wrong after a boot. While the log is open, this clock follows the monotonic clock of the system.
/// The time for which the log was closed is only known from the time of day, so it counts only up
/// to a limit. If the program trusts the time of day, this clock follows each of its steps forward.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogClock {
    /// What this clock showed when it was last set.
    start: Duration,
    /// What the monotonic clock showed then.
    set_at: Duration,
    /// The time of day then.
    time_of_day: Timestamp,
}

impl LogClock {
    /// Continues from `last`, the result of [`LogClock::note`] in an earlier process. `age` is the
    /// shortest age at which something is deleted.
    pub(super) fn resume(last: (u32, Timestamp), clock: &Clock, age: Option<Duration>) -> Self {
        // The stored time has whole seconds, so with a lower limit the clock might never move.
        let closed_max = age
            .map_or(CLOSED_MAX, |age| age / 4)
            .max(Duration::from_secs(1));
        Self {
            start: Duration::from_secs(last.0.into()) + clock.time_since(last.1, closed_max),
            set_at: clock.now(),
            time_of_day: clock.timestamp(),
        }
    }

    /// Sets the clock forward to `time`, unless it is later.
    pub(super) fn advance_to(&mut self, time: u32, clock: &Clock) {
        let present = self.exact_time(clock);
        self.start += Duration::from_secs(time.into()).saturating_sub(present);
    }

    /// The time of this clock, and the time of day at which that second began.
    pub(super) fn note(&mut self, clock: &Clock) -> (u32, Timestamp) {
        let time = self.exact_time(clock);
        let fraction = Duration::from_millis(time.subsec_millis().into());
        (seconds(time), clock.timestamp() - fraction)
    }

    /// The time of this clock, in seconds.
    pub(super) fn time(&mut self, clock: &Clock) -> u32 {
        seconds(self.exact_time(clock))
    }

    fn exact_time(&mut self, clock: &Clock) -> Duration {
        let now = clock.now();
        let passed = now.saturating_sub(self.set_at);
        if clock.is_trusted() {
            let time_of_day = clock.timestamp();
            let by_time_of_day = time_between(self.time_of_day, time_of_day);
            // The computer has slept, or the time of day was set. Smaller differences are noise.
            if by_time_of_day.abs_diff(passed) > Duration::from_secs(1) {
                self.start += by_time_of_day.max(passed);
                self.set_at = now;
                self.time_of_day = time_of_day;
                return self.start;
            }
        }
        self.start + passed
    }
}

fn seconds(time: Duration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX)
}

/// When a log was last used, and when its background work is due, by the monotonic clock.
pub(super) struct MaintenanceTimer {
    /// In nanoseconds. `u64::MAX`: no work is scheduled.
    due: AtomicU64,
    /// In nanoseconds.
    last_used: AtomicU64,
}

impl MaintenanceTimer {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            due: AtomicU64::new(u64::MAX),
            last_used: AtomicU64::new(nanos(now)),
        }
    }

    /// Makes the work due at this time. Returns `false` if it is due by then anyway.
    pub(super) fn bring_forward(&self, due: Duration) -> bool {
        self.due.fetch_min(nanos(due), Ordering::AcqRel) > nanos(due)
    }

    /// Returns whether the work is due. If so, it no longer counts as scheduled.
    pub(super) fn take_if_due(&self, now: Duration) -> bool {
        let is_due = self.due.load(Ordering::Acquire) <= nanos(now);
        if is_due {
            self.due.store(u64::MAX, Ordering::Release);
        }
        is_due
    }

    pub(super) fn note_use(&self, now: Duration) {
        self.last_used.store(nanos(now), Ordering::Relaxed);
    }

    pub(super) fn last_used(&self) -> Duration {
        Duration::from_nanos(self.last_used.load(Ordering::Relaxed))
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u32 = 3600;

    // SEMANTICS 14
    #[test]
    fn a_closed_log_ages_up_to_a_quarter_of_the_retention() {
        let (noon, week) = (
            Timestamp::from_millis(1_800_000_000_000),
            Some(Duration::from_secs(7 * 86_400)),
        );
        let after = |hours: i64| Timestamp::from_millis(noon.as_millis() + hours * 3_600_000);
        for (hours, counted) in [
            (-5, 0),
            (0, 0),
            (24, 24),
            (42, 42),
            (43, 42),
            (1_000_000, 42),
        ] {
            let system = Clock::manual(after(hours));
            let mut clock = LogClock::resume((HOUR, noon), &system, week);
            assert_eq!(clock.time(&system), HOUR * (1 + counted), "{hours}");
            system.advance(Duration::from_secs(3));
            assert_eq!(clock.time(&system), HOUR * (1 + counted) + 3, "{hours}");
        }
    }
}

//! Where the time comes from.

use crate::{Error, Result};
use parking_lot::Mutex;

use std::cell::Cell;
use std::fmt;
use std::ops::{Add, RangeInclusive, Sub};
use std::str::FromStr;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The source of time: the system, or a test.
///
/// A clock shows two times. The time of day goes into records, and can be set. Delays and ages use
/// a monotonic time, which never jumps. With a manual clock, both stand still until the test moves
/// them:
///
/// ```
/// use annals::{Clock, Timestamp};
/// use std::time::Duration;
///
/// let clock = Clock::manual(Timestamp::from_millis(1_000));
/// clock.advance(Duration::from_secs(5));
/// assert_eq!(clock.timestamp(), Timestamp::from_millis(6_000));
///
/// // The computer reaches the network and gets the correct time. No time passes.
/// clock.set(Timestamp::from_millis(1_700_000_000_000));
/// assert_eq!(clock.now(), Duration::from_secs(5));
/// ```
///
/// Calls that block for a given time, such as `poll`, always measure it by the system's clock.
#[derive(Clone, Debug)]
pub struct Clock {
    /// When the clock was made. A manual clock does not need it.
    start: Instant,
    /// `None`: this is the clock of the system.
    manual: Option<Arc<Mutex<ManualTime>>>,
    /// See [`Clock::trust_time_of_day`].
    is_trusted: bool,
}

#[derive(Clone, Copy, Debug)]
struct ManualTime {
    /// The time that the program has let pass.
    advanced: Duration,
    /// Set if the system's time passes as well.
    runs_since: Option<Instant>,
    /// What the time of day was, or would have been, when the clock was made.
    start: Timestamp,
}

impl ManualTime {
    fn now(&self) -> Duration {
        let running = self.runs_since.map_or(Duration::ZERO, |it| it.elapsed());
        self.advanced.saturating_add(running)
    }
}

#[cold]
fn manual_timestamp(manual: &Mutex<ManualTime>) -> Timestamp {
    let manual = *manual.lock();
    manual.start + manual.now()
}

impl Clock {
    /// The clock of the system.
    ///
    #[doc = example!()]
    /// let year_2020 = Timestamp::from_millis(1_577_836_800_000);
    /// assert!(Clock::system().timestamp() > year_2020);
    #[doc = example!(end)]
    pub fn system() -> Self {
        Self {
            start: Instant::now(),
            manual: None,
            is_trusted: false,
        }
    }

    /// A clock that shows `time` until the program moves it.
    ///
    /// Clones are the same clock.
    ///
    #[doc = example!()]
    /// let clock = Clock::manual(Timestamp::from_millis(1_000));
    /// clock.clone().advance(Duration::from_secs(1));
    /// assert_eq!(clock.timestamp().as_millis(), 2_000);
    #[doc = example!(end)]
    pub fn manual(time: Timestamp) -> Self {
        let manual = ManualTime {
            advanced: Duration::ZERO,
            runs_since: None,
            start: time,
        };
        Self {
            manual: Some(Arc::new(Mutex::new(manual))),
            ..Self::system()
        }
    }

    /// A clock that runs like that of the system, and that the program can also move.
    #[cfg(feature = "testing")]
    pub(crate) fn movable() -> Self {
        let clock = Self::manual(Timestamp::now());
        clock.change(|manual| manual.runs_since = Some(Instant::now()));
        clock
    }

    /// Lets records become older by the time of day, also while no program runs.
    ///
    /// By default, a clock that is set forward must not delete anything early. So the time while a
    /// broker is closed counts only up to a limit, and the time while the computer sleeps does not
    /// count. A program that runs rarely then keeps records much longer than their
    /// [`Retention::Age`](crate::Retention::Age). With this clock, all that time counts for records
    /// and tombstones, and the closed time for the offsets of groups. If the time of day jumps
    /// forward, by mistake or to correct a step back, they are deleted that much earlier.
    ///
    #[doc = example!(path)]
    /// // This job runs once a month, on a computer with a time server.
    /// let clock = Clock::system().trust_time_of_day();
    /// let broker = Broker::options().clock(clock).open(&path)?;
    #[doc = example!(end)]
    #[must_use]
    pub fn trust_time_of_day(self) -> Self {
        Self {
            is_trusted: true,
            ..self
        }
    }

    /// Whether the time of day is trusted.
    pub(crate) fn is_trusted(&self) -> bool {
        self.is_trusted
    }

    /// The time that has passed since the time of day was `earlier`. Unless the time of day is
    /// trusted, at most `limit` counts.
    pub(crate) fn time_since(&self, earlier: Timestamp, limit: Duration) -> Duration {
        let passed = time_between(earlier, self.timestamp());
        if self.is_trusted {
            passed
        } else {
            passed.min(limit)
        }
    }

    /// Lets time pass. Background threads then do what has become due.
    ///
    #[doc = example!()]
    /// let clock = Clock::manual(Timestamp::from_millis(0));
    /// clock.advance(Duration::from_secs(86_400));
    /// assert_eq!(clock.timestamp().to_string(), "1970-01-02T00:00:00.000Z");
    #[doc = example!(end)]
    ///
    /// # Panics
    /// If this is the clock of the system.
    pub fn advance(&self, by: Duration) {
        self.change(|manual| manual.advanced = manual.advanced.saturating_add(by));
    }

    /// Sets the time of day, as a user or a time server does.
    ///
    /// No time passes.
    ///
    #[doc = example!()]
    /// let clock = Clock::manual(Timestamp::from_millis(9_000));
    /// clock.set(Timestamp::from_millis(1_000));
    /// assert_eq!((clock.timestamp().as_millis(), clock.now()), (1_000, Duration::ZERO));
    #[doc = example!(end)]
    ///
    /// # Panics
    /// If this is the clock of the system.
    pub fn set(&self, time: Timestamp) {
        self.change(|manual| manual.start = time - manual.now());
    }

    fn change(&self, change: impl FnOnce(&mut ManualTime)) {
        change(
            &mut self
                .manual
                .as_ref()
                .expect("only a manual clock can be moved")
                .lock(),
        );
    }

    /// The time since the clock was made.
    ///
    /// It never goes back, whatever happens to the time of day.
    ///
    #[doc = example!()]
    /// let clock = Clock::manual(Timestamp::from_millis(9_000));
    /// clock.advance(Duration::from_secs(5));
    /// assert_eq!(clock.now(), Duration::from_secs(5));
    #[doc = example!(end)]
    pub fn now(&self) -> Duration {
        self.manual
            .as_ref()
            .map_or_else(|| self.start.elapsed(), |manual| manual.lock().now())
    }

    /// The time of day.
    ///
    #[doc = example!()]
    /// let clock = Clock::manual(Timestamp::from_millis(9_000));
    /// assert_eq!(clock.timestamp().as_millis(), 9_000);
    #[doc = example!(end)]
    #[inline]
    pub fn timestamp(&self) -> Timestamp {
        self.manual
            .as_ref()
            .map_or_else(time_of_day, |manual| manual_timestamp(manual))
    }

    /// How long a thread sleeps that has nothing to do for `pause`. A clock sends no notification
    /// when the program moves it, so the thread has to look.
    pub(crate) fn sleep_for(&self, pause: Duration) -> Duration {
        match self.manual.as_ref().map(|manual| manual.lock().runs_since) {
            None => pause,
            Some(None) => Duration::from_millis(1),
            Some(Some(_)) => pause.min(Duration::from_millis(20)),
        }
    }
}

pub(crate) fn millis(duration: Duration) -> i64 {
    duration.as_millis().try_into().unwrap_or(i64::MAX)
}

thread_local! {
    /// The cached time of day, and the value of the processor's counter up to which it is valid. 0:
    /// nothing is cached.
    static LAST: Cell<(Timestamp, u64)> = const { Cell::new((Timestamp(0), 0)) };
}

/// The same as `SystemTime::now().into()`. Each record needs it, so the result is cached until its
/// millisecond may have ended.
#[inline]
fn time_of_day() -> Timestamp {
    // Unlike `get`, this is always inlined. It cannot fail, because the value has no destructor.
    let (last, end) = LAST.try_with(Cell::get).unwrap_or((Timestamp(0), 0));
    // If the counter was set back, the difference is large as well.
    if end != 0 && end.wrapping_sub(ticks()) < NANOS_PER_MILLI {
        last
    } else {
        refresh_time_of_day()
    }
}

#[cold]
fn refresh_time_of_day() -> Timestamp {
    let ticks = HAS_STEADY_TICKS.then(ticks);
    let (now, nanos) = system_time();
    // Even on the slowest processors, a tick takes less than two nanoseconds.
    let ticks_left = (NANOS_PER_MILLI - nanos % NANOS_PER_MILLI) / 2;
    LAST.set((now, ticks.map_or(0, |ticks| ticks.wrapping_add(ticks_left))));
    now
}

const NANOS_PER_MILLI: u64 = 1_000_000;

/// The time of day, and the nanoseconds since its last full second. This takes fewer instructions
/// than `SystemTime`, and its seconds have 64 bits also on systems with 32.
#[cfg(unix)]
fn system_time() -> (Timestamp, u64) {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
    let nanos = time.tv_nsec as u64;
    let millis = time.tv_sec * 1000 + (nanos / NANOS_PER_MILLI) as i64;
    (Timestamp(millis), nanos)
}

#[cfg(not(unix))]
fn system_time() -> (Timestamp, u64) {
    let now = SystemTime::now();
    let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    (now.into(), since.subsec_nanos().into())
}

/// Whether Linux takes the time from the processor's counter. Then the counter is steady, and the
/// same on all processors.
static HAS_STEADY_TICKS: LazyLock<bool> = LazyLock::new(|| {
    let source = "/sys/devices/system/clocksource/clocksource0/current_clocksource";
    cfg!(target_arch = "x86_64")
        && std::fs::read(source).is_ok_and(|name| name.trim_ascii() == b"tsc")
});

/// The processor's counter. Reading it takes a third of the time of `clock_gettime`, which is a
/// sixth of an append.
#[cfg(target_arch = "x86_64")]
#[allow(unsafe_code, reason = "an instruction that only reads")]
#[inline]
fn ticks() -> u64 {
    // SAFETY: each of these processors has the instruction.
    unsafe { std::arch::x86_64::_rdtsc() }
}

#[cfg(not(target_arch = "x86_64"))]
fn ticks() -> u64 {
    0
}

/// A moment in milliseconds since 1970-01-01 00:00 UTC, negative before.
///
/// It is displayed and parsed in the format of RFC 3339:
///
/// ```
/// use annals::Timestamp;
///
/// let departure = Timestamp::from_millis(1_357_017_300_000);
/// assert_eq!(departure.to_string(), "2013-01-01T05:15:00.000Z");
/// assert_eq!("2013-01-01T00:15:00-05:00".parse::<Timestamp>()?, departure);
/// # Ok::<(), annals::Error>(())
/// ```
///
/// Durations can be added and subtracted. A result that is too early or too late becomes the
/// nearest possible moment.
///
/// ```
/// # use annals::Timestamp;
/// # use std::time::Duration;
/// # let departure = Timestamp::from_millis(1_357_017_300_000);
/// assert_eq!((departure + Duration::from_secs(60)).to_string(), "2013-01-01T05:16:00.000Z");
/// ```
///
/// With serde, it is its number of milliseconds.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(transparent)]
pub struct Timestamp(i64);

impl Timestamp {
    /// The present time of the system.
    ///
    /// A program whose tests use a manual clock asks [`Clock::timestamp`] instead.
    ///
    /// ```
    /// use annals::{StartAt, Timestamp};
    /// use std::time::Duration;
    ///
    /// let an_hour_ago = StartAt::Time(Timestamp::now() - Duration::from_secs(3600));
    /// ```
    pub fn now() -> Self {
        SystemTime::now().into()
    }

    /// The moment that is `millis` milliseconds after 1970-01-01 00:00 UTC.
    ///
    #[doc = example!()]
    /// assert_eq!(Timestamp::from_millis(1_500).to_string(), "1970-01-01T00:00:01.500Z");
    #[doc = example!(end)]
    pub const fn from_millis(millis: i64) -> Self {
        Self(millis)
    }

    /// Milliseconds since 1970-01-01 00:00 UTC.
    ///
    #[doc = example!()]
    /// let time = Timestamp::from(std::time::UNIX_EPOCH + Duration::from_secs(2));
    /// assert_eq!(time.as_millis(), 2_000);
    #[doc = example!(end)]
    pub const fn as_millis(self) -> i64 {
        self.0
    }
}

impl Add<Duration> for Timestamp {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(millis(duration)))
    }
}

impl Sub<Duration> for Timestamp {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(millis(duration)))
    }
}

impl From<SystemTime> for Timestamp {
    /// Rounds down. Times that are too far away become the nearest possible one.
    fn from(time: SystemTime) -> Self {
        Self(match time.duration_since(UNIX_EPOCH) {
            Ok(since) => millis(since),
            Err(before) => -millis(before.duration() + Duration::from_nanos(999_999)),
        })
    }
}

/// The timestamps that a `SystemTime` can express.
const SYSTEM_MILLIS: RangeInclusive<i64> = if cfg!(windows) {
    // Windows counts steps of 100 nanoseconds since 1601.
    const MILLIS_BEFORE_1970: i64 = 11_644_473_600_000;
    -MILLIS_BEFORE_1970..=i64::MAX / 10_000 - MILLIS_BEFORE_1970
} else {
    i64::MIN..=i64::MAX
};

impl From<Timestamp> for SystemTime {
    /// Times that the system cannot express become the nearest possible one. Windows has only the
    /// years 1601 to 30827.
    fn from(time: Timestamp) -> Self {
        let time = Timestamp(time.0.clamp(*SYSTEM_MILLIS.start(), *SYSTEM_MILLIS.end()));
        let distance = Duration::from_millis(time.0.unsigned_abs());
        if time.0 < 0 {
            UNIX_EPOCH - distance
        } else {
            UNIX_EPOCH + distance
        }
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (days, millis) = (self.0.div_euclid(86_400_000), self.0.rem_euclid(86_400_000));
        let (year, month, day) = date(days);
        let (seconds, millis) = (millis / 1000, millis % 1000);
        let (hour, minute, second) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
        write!(
            formatter,
            "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{millis:03}Z"
        )
    }
}

impl FromStr for Timestamp {
    type Err = Error;

    /// Parses a time in the format of RFC 3339, and everything that `Display` prints.
    ///
    /// Fractions of a millisecond are cut off. A leap second counts as the second before it.
    ///
    /// # Errors
    /// `InvalidInput` if the text has another format, lacks the offset from UTC, or names a day
    /// that does not exist.
    fn from_str(text: &str) -> Result<Self> {
        parse_rfc_3339(text).ok_or_else(|| {
            error!(
                InvalidInput,
                "expected a time such as 2026-01-31T08:00:00Z or 2026-01-31T09:00:00+01:00, \
                 found {text:?}"
            )
        })
    }
}

fn parse_rfc_3339(text: &str) -> Option<Timestamp> {
    let (day, time) = text.split_once(['T', 't', ' '])?;
    let (time, zone) = time.split_at(time.find(['Z', 'z', '+', '-'])?);
    let (time, fraction) = time.split_once('.').unwrap_or((time, "0"));
    let (hour_and_minute, second) = time.rsplit_once(':')?;
    let offset_minutes = match zone.split_at(1) {
        ("Z" | "z", "") => 0,
        ("+", offset) => parse_minutes(offset)?,
        ("-", offset) => -parse_minutes(offset)?,
        _ => return None,
    };
    if fraction.is_empty() || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let minutes = parse_minutes(hour_and_minute)? - offset_minutes;
    let seconds = minutes * 60 + parse_two_digits(second, 0..=60)?.min(59);
    let millis = seconds * 1000 + format!("{fraction:0<3.3}").parse::<i64>().ok()?;
    let millis = i128::from(parse_days(day)?) * 86_400_000 + i128::from(millis);
    millis.try_into().ok().map(Timestamp)
}

/// Parses `HH:MM` as a number of minutes.
fn parse_minutes(text: &str) -> Option<i64> {
    let (hour, minute) = text.split_once(':')?;
    Some(parse_two_digits(hour, 0..=23)? * 60 + parse_two_digits(minute, 0..=59)?)
}

/// Parses `YYYY-MM-DD` as a number of days after 1970-01-01. This is the inverse of [`date`].
fn parse_days(text: &str) -> Option<i64> {
    let (year_and_month, day) = text.rsplit_once('-')?;
    let (year, month) = year_and_month.rsplit_once('-')?;
    let year = i64::from(year.parse::<i32>().ok().filter(|_| year.len() >= 4)?);
    let month = parse_two_digits(month, 1..=12)?;
    let day = parse_two_digits(day, 1..=31)?;
    // As in `date`, years begin in March.
    let years = year - i64::from(month < 3);
    let leap_days = years.div_euclid(4) - years.div_euclid(100) + years.div_euclid(400);
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    let days = 365 * years + leap_days + day_of_year - 719_468;
    // A day that does not exist, such as February 30, comes back as a day of the next month.
    (date(days) == (year, month, day)).then_some(days)
}

fn parse_two_digits(text: &str, range: RangeInclusive<i64>) -> Option<i64> {
    let &[tens @ b'0'..=b'9', ones @ b'0'..=b'9'] = text.as_bytes() else {
        return None;
    };
    let number = i64::from((tens - b'0') * 10 + (ones - b'0'));
    range.contains(&number).then_some(number)
}

/// Year, month and day of the day that is `days` days after 1970-01-01.
fn date(days: i64) -> (i64, i64, i64) {
    // Years are counted from March here, so that the leap day is the last one. The calendar repeats
    // every 400 years.
    let days = days + 719_468;
    let (era, day_of_era) = (days.div_euclid(146_097), days.rem_euclid(146_097));
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    // March to July and August to December have 153 days each.
    let months = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * months + 2) / 5 + 1;
    let (month, is_next_year) = if months < 10 {
        (months + 3, 0)
    } else {
        (months - 9, 1)
    };
    (era * 400 + year_of_era + is_next_year, month, day)
}

/// The time that has passed between two readings of the time of day. It is zero if the clock was
/// obviously set in between.
pub(crate) fn time_between(earlier: Timestamp, later: Timestamp) -> Duration {
    /// 2026-01-01. annals is younger, but a device without a battery shows such a time after each
    /// start.
    const PLAUSIBLE_FROM: Timestamp = Timestamp(1_767_225_600_000);
    let was_set = later < earlier || earlier < PLAUSIBLE_FROM && later >= PLAUSIBLE_FROM;
    Duration::from_millis(if was_set {
        0
    } else {
        later.0.abs_diff(earlier.0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_get_the_time_of_the_system() {
        let start = Instant::now();
        while start.elapsed() < Duration::from_millis(100) {
            let (before, now, after) = (
                Timestamp::from(SystemTime::now()),
                time_of_day(),
                Timestamp::from(SystemTime::now()),
            );
            assert!(
                (before..=after).contains(&now),
                "{now} is not between {before} and {after}"
            );
        }
    }

    #[test]
    fn whatever_is_displayed_can_be_parsed() {
        let mut random = fastrand::Rng::with_seed(1);
        let times = (0..10_000).map(|_| random.i64(..) >> random.u32(..32));
        for time in times.chain([i64::MIN, i64::MAX]).map(Timestamp) {
            assert_eq!(time.to_string().parse().ok(), Some(time), "{time}");
        }
    }

    #[test]
    fn times_in_rfc_3339_are_parsed() {
        for (text, expected) in [
            ("2013-01-15T14:30:00+02:30", "2013-01-15T12:00:00.000Z"),
            ("2012-12-31 23:00:00.5-01:00", "2013-01-01T00:00:00.500Z"),
            ("2000-02-29t00:00:00.123999999z", "2000-02-29T00:00:00.123Z"),
            ("2016-12-31T23:59:60Z", "2016-12-31T23:59:59.000Z"),
        ] {
            assert_eq!(text.parse::<Timestamp>().unwrap().to_string(), expected);
        }
        for wrong in [
            "",
            "2013-01-15",
            "2013-01-15T12:00:00",
            "2013-01-15T12:00Z",
            "13-01-15T12:00:00Z",
            "2100-02-29T12:00:00Z",
            "2013-01-15T24:00:00Z",
            "2013-01-15T12:00:00.Z",
            "2013-01-15T12:00:00.ééZ",
            "2013-01-15T12:00:00Z ",
            "2013-01-15T12:00:00+2",
            "292278994-08-17T07:12:55.808Z",
        ] {
            let error = wrong.parse::<Timestamp>().unwrap_err();
            assert!(error.to_string().ends_with(&format!("found {wrong:?}")));
        }
    }

    #[test]
    fn timestamps_are_shown() {
        for (millis, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (-1, "1969-12-31T23:59:59.999Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (4_107_542_399_999, "2100-02-28T23:59:59.999Z"),
            (253_402_300_799_999, "9999-12-31T23:59:59.999Z"),
            (-62_167_219_200_000, "0000-01-01T00:00:00.000Z"),
            (i64::MAX, "292278994-08-17T07:12:55.807Z"),
            (i64::MIN, "-292275055-05-16T16:47:04.192Z"),
        ] {
            assert_eq!(Timestamp::from_millis(millis).to_string(), text);
            // The earliest moment is a millisecond further away than the latest one.
            assert_eq!(
                Timestamp::from(SystemTime::from(Timestamp(millis))),
                Timestamp(
                    millis
                        .clamp(*SYSTEM_MILLIS.start(), *SYSTEM_MILLIS.end())
                        .max(-i64::MAX)
                )
            );
        }
        assert_eq!(
            Timestamp::from(UNIX_EPOCH - Duration::from_micros(1500)),
            Timestamp::from_millis(-2)
        );
        assert_eq!(
            Timestamp::from(UNIX_EPOCH + Duration::from_micros(1500)),
            Timestamp::from_millis(1)
        );
        assert_eq!(
            Timestamp::from_millis(5) - Duration::from_millis(7),
            Timestamp::from_millis(-2)
        );
        assert_eq!(
            Timestamp::from_millis(5) + Duration::MAX,
            Timestamp::from_millis(i64::MAX)
        );
    }
}

//! Windows of time and their aggregates: ready-made states for a key.

use crate::Timestamp;
use crate::sys::clock::millis;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

/// The values of the last minutes: a sliding window.
///
/// ```
/// use annals::{Timestamp, streams::Sliding};
/// use std::time::Duration;
///
/// let at = |second: i64| Timestamp::from_millis(second * 1000);
/// let mut payments = Sliding::default();
/// payments.push(at(0), 700);
/// payments.push(at(40), 200);
/// assert_eq!(payments.last(Duration::from_secs(60), at(50)).sum::<i32>(), 900);
/// assert_eq!(payments.last(Duration::from_secs(60), at(70)).sum::<i32>(), 200);
/// ```
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sliding<T> {
    /// In the order of their times.
    values: VecDeque<(Timestamp, T)>,
}

impl<T> Default for Sliding<T> {
    fn default() -> Self {
        Self {
            values: VecDeque::new(),
        }
    }
}

impl<T> Sliding<T> {
    /// Adds a value. Its time may be earlier than that of other values.
    ///
    #[doc = example!(seconds)]
    /// let mut payments = Sliding::default();
    /// payments.push(second(40), 200);
    /// payments.push(second(10), 700); // arrives late
    /// assert!(payments.last(Duration::from_secs(60), second(50)).eq(&[700, 200]));
    #[doc = example!(end)]
    pub fn push(&mut self, time: Timestamp, value: T) {
        let index = self
            .values
            .iter()
            .rposition(|(other, _)| *other <= time)
            .map_or(0, |before| before + 1);
        self.values.insert(index, (time, value));
    }

    /// Returns the values of the last `length` up to `now`, and forgets older ones.
    ///
    #[doc = example!(seconds)]
    /// let mut payments = Sliding::default();
    /// payments.push(second(0), 700);
    /// payments.push(second(40), 200);
    /// assert!(payments.last(Duration::from_secs(60), second(70)).eq(&[200]));
    #[doc = example!(end)]
    pub fn last(&mut self, length: Duration, now: Timestamp) -> impl Iterator<Item = &T> {
        let from = now - length;
        while self.values.front().is_some_and(|(time, _)| *time <= from) {
            self.values.pop_front();
        }
        self.values
            .iter()
            .take_while(move |(time, _)| *time <= now)
            .map(|(_, value)| value)
    }
}

/// A summary of values that can be merged, as [`Windows::session`] needs it.
///
#[doc = example!()]
/// #[derive(Default)]
/// struct Largest(u64);
///
/// impl Aggregate for Largest {
///     fn merge(&mut self, other: Self) {
///         self.0 = self.0.max(other.0);
///     }
/// }
///
/// let mut largest = Largest(7);
/// largest.merge(Largest(9));
/// assert_eq!(largest.0, 9);
#[doc = example!(end)]
pub trait Aggregate: Default {
    /// Adds the values of `other`.
    ///
    /// Two sessions become one when a record arrives between them.
    fn merge(&mut self, other: Self);
}

/// Count, sum, smallest and largest of some numbers.
///
#[doc = example!()]
/// let mut delays = Summary::default();
/// [5.0, 1.0, 9.0].into_iter().for_each(|minutes| delays.add(minutes));
/// assert_eq!(delays, Summary { count: 3, sum: 15.0, min: 1.0, max: 9.0 });
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// How many numbers there are.
    pub count: u64,
    /// The sum of the numbers.
    pub sum: f64,
    /// The smallest number. 0 if there is none.
    pub min: f64,
    /// The largest number. 0 if there is none.
    pub max: f64,
}

impl Summary {
    /// Adds a number.
    ///
    #[doc = example!()]
    /// let mut delays = Summary::default();
    /// delays.add(5.0);
    /// assert_eq!((delays.count, delays.max), (1, 5.0));
    #[doc = example!(end)]
    pub fn add(&mut self, number: f64) {
        self.merge(Self {
            count: 1,
            sum: number,
            min: number,
            max: number,
        });
    }

    /// The average of the numbers. `None`: there are none.
    ///
    #[doc = example!()]
    /// assert_eq!(Summary { count: 2, sum: 12.0, min: 5.0, max: 7.0 }.mean(), Some(6.0));
    /// assert_eq!(Summary::default().mean(), None);
    #[doc = example!(end)]
    pub fn mean(&self) -> Option<f64> {
        (self.count > 0).then(|| self.sum / self.count as f64)
    }
}

impl Aggregate for Summary {
    fn merge(&mut self, other: Self) {
        if self.count == 0 {
            *self = other;
        } else if other.count > 0 {
            self.min = self.min.min(other.min);
            self.max = self.max.max(other.max);
            self.count += other.count;
            self.sum += other.sum;
        }
    }
}

impl Aggregate for u64 {
    fn merge(&mut self, other: Self) {
        *self += other;
    }
}

impl<T> Aggregate for Vec<T> {
    fn merge(&mut self, mut other: Self) {
        self.append(&mut other);
    }
}

/// An aggregate for each window of time.
///
/// The windows are tumbling windows of a fixed length, or sessions that end after a pause.
///
/// ```
/// use annals::{Timestamp, streams::{Summary, Windows}};
/// use std::time::Duration;
///
/// let minute = Duration::from_secs(60);
/// let at = |second: i64| Timestamp::from_millis(second * 1000);
/// let mut delays = Windows::<Summary>::default();
/// delays.tumbling(minute, at(10)).add(5.0);
/// delays.tumbling(minute, at(50)).add(7.0);
/// delays.tumbling(minute, at(61)).add(1.0);
///
/// // At 1:30 the first minute is over.
/// let complete: Vec<_> = delays.complete(at(90)).collect();
/// assert_eq!((complete.len(), complete[0].start, complete[0].aggregate.sum), (1, at(0), 12.0));
/// ```
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Windows<A> {
    /// In order. They do not overlap.
    windows: Vec<Window<A>>,
}

impl<A> Default for Windows<A> {
    fn default() -> Self {
        Self {
            windows: Vec::new(),
        }
    }
}

/// A window of time with its aggregate.
///
#[doc = example!(seconds)]
/// let mut clicks = Windows::<u64>::default();
/// *clicks.tumbling(Duration::from_secs(60), second(70)) += 1;
/// let expected = Window { start: second(60), end: second(120), aggregate: 1 };
/// assert_eq!(clicks.iter().next(), Some(&expected));
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Window<A> {
    /// The first moment of the window.
    pub start: Timestamp,
    /// The first moment after the window.
    pub end: Timestamp,
    /// The summary of its values.
    pub aggregate: A,
}

impl<A> Windows<A> {
    /// The aggregate of the window of this `length` that contains `time`.
    ///
    /// Windows begin at multiples of their length since 1970. If a new version of the program
    /// changes the length, open windows keep their old length, and new windows are shortened so
    /// that they do not overlap.
    ///
    #[doc = example!(seconds)]
    /// let mut clicks = Windows::<u64>::default();
    /// for time in [10, 50, 70] {
    ///     *clicks.tumbling(Duration::from_secs(60), second(time)) += 1;
    /// }
    /// assert!(clicks.iter().map(|minute| minute.aggregate).eq([2, 1]));
    #[doc = example!(end)]
    pub fn tumbling(&mut self, length: Duration, time: Timestamp) -> &mut A
    where
        A: Default,
    {
        let index = self.windows.partition_point(|window| window.end <= time);
        let next_start = self.windows.get(index).map(|next| next.start);
        if next_start.is_none_or(|start| start > time) {
            let length = millis(length).max(1);
            let start = time.as_millis().div_euclid(length).saturating_mul(length);
            let end = Timestamp::from_millis(start.saturating_add(length));
            let start = Timestamp::from_millis(start);
            let previous_end = self.windows[..index].last().map(|previous| previous.end);
            let window = Window {
                start: start.max(previous_end.unwrap_or(start)),
                end: end.min(next_start.unwrap_or(end)),
                aggregate: A::default(),
            };
            self.windows.insert(index, window);
        }
        &mut self.windows[index].aggregate
    }

    /// The aggregate of the session that contains `time`.
    ///
    /// A session ends when no record has come for `pause`.
    ///
    /// A record that arrives late can join two sessions.
    ///
    #[doc = example!(seconds)]
    /// let mut visits = Windows::<u64>::default();
    /// for time in [0, 50, 100, 500] {
    ///     *visits.session(Duration::from_secs(60), second(time)) += 1;
    /// }
    /// assert!(visits.iter().map(|visit| visit.aggregate).eq([3, 1]));
    #[doc = example!(end)]
    pub fn session(&mut self, pause: Duration, time: Timestamp) -> &mut A
    where
        A: Aggregate,
    {
        // A session ends one pause after its last record. It joins all sessions that it overlaps.
        let start = time;
        let end = time + pause.max(Duration::from_millis(1));
        let first = self.windows.partition_point(|window| window.end <= start);
        let after_last = first + self.windows[first..].partition_point(|window| window.start < end);
        if first == after_last {
            self.windows.insert(
                first,
                Window {
                    start,
                    end,
                    aggregate: A::default(),
                },
            );
            return &mut self.windows[first].aggregate;
        }
        let others: Vec<_> = self.windows.drain(first + 1..after_last).collect();
        let window = &mut self.windows[first];
        window.start = window.start.min(start);
        window.end = window.end.max(end);
        for other in others {
            window.end = window.end.max(other.end);
            window.aggregate.merge(other.aggregate);
        }
        &mut window.aggregate
    }

    /// Removes and returns the windows that have ended at `now`, the oldest first.
    ///
    /// [`Process::on_window`](super::Process::on_window) calls this at the right times.
    ///
    #[doc = example!(seconds)]
    /// let mut clicks = Windows::<u64>::default();
    /// *clicks.tumbling(Duration::from_secs(60), second(10)) += 1;
    /// assert_eq!(clicks.complete(second(59)).count(), 0);
    /// assert_eq!(clicks.complete(second(60)).count(), 1);
    #[doc = example!(end)]
    pub fn complete(&mut self, now: Timestamp) -> impl Iterator<Item = Window<A>> {
        let count = self.windows.partition_point(|window| window.end <= now);
        self.windows.drain(..count)
    }

    /// The end of the oldest window: the time for which to [set a timer](super::Output::set_timer).
    pub fn next_end(&self) -> Option<Timestamp> {
        self.windows.first().map(|window| window.end)
    }

    /// Iterates over the windows, the oldest first.
    ///
    #[doc = example!(seconds)]
    /// let mut clicks = Windows::<u64>::default();
    /// *clicks.tumbling(Duration::from_secs(60), second(70)) += 1;
    /// *clicks.tumbling(Duration::from_secs(60), second(10)) += 1;
    /// assert!(clicks.iter().map(|minute| minute.start).eq([second(0), second(60)]));
    #[doc = example!(end)]
    pub fn iter(&self) -> impl Iterator<Item = &Window<A>> {
        self.windows.iter()
    }
}

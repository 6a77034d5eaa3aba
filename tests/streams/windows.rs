//! Windows and aggregates compared with naive versions.

use crate::at;
use crate::support::size;
use annals::Timestamp;
use annals::streams::{Aggregate, Sliding, State, Summary, Window, Windows};
use fastrand::Rng;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

fn millis_of(time: Timestamp) -> i64 {
    time.as_millis()
}

/// Times that mostly grow. Some come late.
fn times(random: &mut Rng, count: usize) -> Vec<i64> {
    let mut now = random.i64(-500..500);
    let next = |_| {
        now += random.i64(0..40);
        now - if random.u8(..4) == 0 {
            random.i64(0..200)
        } else {
            0
        }
    };
    (0..count).map(next).collect()
}

/// Stores and loads a state.
fn restart<S: State>(state: &mut S) {
    *state = serde_json::from_value(serde_json::to_value(&*state).unwrap()).unwrap();
}

#[test]
fn a_sliding_window_has_the_values_of_its_time() {
    for seed in 0..50 {
        let random = &mut Rng::with_seed(seed);
        let length = random.u64(1..300);
        let (mut window, mut all) = (Sliding::<u64>::default(), Vec::new());
        let mut newest = i64::MIN;
        for (number, now) in (0_u64..).zip(times(random, 200)) {
            newest = newest.max(now);
            // What is older than a window of the newest record is forgotten.
            all.retain(|(time, _)| *time > newest - length as i64);
            window.push(at(now), number);
            all.push((now, number));
            let mut expected: Vec<_> = all
                .iter()
                .filter(|(time, _)| *time > newest - length as i64)
                .copied()
                .collect();
            expected.sort_by_key(|(time, _)| *time);
            let found: Vec<_> = window
                .last(Duration::from_millis(length), at(newest))
                .copied()
                .collect();
            assert_eq!(
                found,
                expected
                    .iter()
                    .map(|(_, number)| *number)
                    .collect::<Vec<_>>(),
                "seed {seed}"
            );
            if random.u8(..20) == 0 {
                restart(&mut window);
            }
        }
    }
}

/// The sums of windows, each with its start and end.
fn list(windows: impl Iterator<Item = Window<Summary>>) -> Vec<(Range<i64>, u64, f64)> {
    windows
        .map(|window| {
            (
                millis_of(window.start)..millis_of(window.end),
                window.aggregate.count,
                window.aggregate.sum,
            )
        })
        .collect()
}

#[test]
fn tumbling_windows_are_those_of_a_naive_version() {
    for seed in 0..size(10, 50, 500) {
        let random = &mut Rng::with_seed(seed);
        let length = random.i64(1..100);
        let (mut windows, mut naive) = (
            Windows::<Summary>::default(),
            BTreeMap::<i64, (u64, f64)>::new(),
        );
        for now in times(random, 200) {
            let value = f64::from(random.i32(..100));
            windows
                .tumbling(Duration::from_millis(length as u64), at(now))
                .add(value);
            let start = (0..length)
                .map(|back| now - back)
                .find(|start| start % length == 0)
                .unwrap();
            let (count, sum) = naive.entry(start).or_default();
            (*count, *sum) = (*count + 1, *sum + value);
            if random.u8(..20) == 0 {
                restart(&mut windows);
                let later = naive.split_off(&(now - length + 1));
                let complete = std::mem::replace(&mut naive, later).into_iter();
                let complete: Vec<_> = complete
                    .map(|(start, (count, sum))| (start..start + length, count, sum))
                    .collect();
                assert_eq!(list(windows.complete(at(now))), complete, "seed {seed}");
            }
        }
        let left: Vec<_> = naive
            .into_iter()
            .map(|(start, (count, sum))| (start..start + length, count, sum))
            .collect();
        assert_eq!(list(windows.iter().copied()), left, "seed {seed}");
    }
}

#[test]
fn sessions_are_those_of_a_naive_version() {
    for seed in 0..size(10, 50, 500) {
        let random = &mut Rng::with_seed(seed);
        let pause = random.i64(1..100);
        let (mut sessions, mut records) = (Windows::<Summary>::default(), Vec::new());
        for now in times(random, 100) {
            let value = f64::from(random.i32(..100));
            sessions
                .session(Duration::from_millis(pause as u64), at(now))
                .add(value);
            records.push((now, value));
        }
        records.sort_by_key(|(time, _)| *time);
        let naive: Vec<_> = records
            .chunk_by(|(time, _), (next, _)| next - time < pause)
            .map(|session| {
                let sum = session.iter().map(|(_, value)| value).sum();
                (
                    session[0].0..session[session.len() - 1].0 + pause,
                    session.len() as u64,
                    sum,
                )
            })
            .collect();
        restart(&mut sessions);
        assert_eq!(list(sessions.iter().copied()), naive, "seed {seed}");
        assert_eq!(list(sessions.complete(at(i64::MAX))), naive, "seed {seed}");
        assert_eq!(sessions, Windows::default());
    }
}

#[test]
fn a_summary_has_count_sum_and_limits() {
    for seed in 0..100 {
        let random = &mut Rng::with_seed(seed);
        let numbers: Vec<f64> = (0..random.usize(1..20))
            .map(|_| f64::from(random.i32(-100..100)))
            .collect();
        let (mut one, mut other) = (Summary::default(), Summary::default());
        numbers.iter().for_each(|number| {
            if random.bool() {
                one.add(*number)
            } else {
                other.add(*number)
            }
        });
        one.merge(other);
        let (count, sum) = (numbers.len() as u64, numbers.iter().sum::<f64>());
        let limit = |choose: fn(f64, f64) -> f64| numbers.iter().copied().reduce(choose).unwrap();
        assert_eq!(
            one,
            Summary {
                count,
                sum,
                min: limit(f64::min),
                max: limit(f64::max)
            }
        );
        assert_eq!(one.mean(), Some(sum / count as f64));
    }
    assert_eq!(Summary::default().mean(), None);
}

#[test]
fn windows_of_a_new_length_fit_beside_the_open_ones() {
    let mut windows = Windows::<Summary>::default();
    for (length, time) in [(10, 25), (100, 27), (100, 5), (100, 40), (10, 55)] {
        windows
            .tumbling(Duration::from_millis(length), at(time))
            .add(0.0);
    }
    let expected = [(0..20, 1, 0.0), (20..30, 2, 0.0), (30..100, 2, 0.0)];
    assert_eq!(list(windows.iter().copied()), expected);
}

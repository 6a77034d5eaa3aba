//! The tool is killed at random moments, and nothing that it has promised is lost.

use crate::process::{feed, piped, run, with_topic};
use crate::support::delay::vary_timing;
use crate::support::{repeat, size};
use fastrand::Rng;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::time::Duration;

/// The lines of `text` that end with a line feed. The process was killed while it wrote the last one.
fn whole_lines(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive('\n')
        .filter_map(|line| line.strip_suffix('\n'))
}

/// Each record whose offset was printed is stored there. No record is stored twice, and all are in the order of the input.
#[test]
fn produce_is_killed() {
    let lines: Vec<_> = (0..2_000)
        .map(|number| format!("key {}:{number}{}", number % 17, "x".repeat(number % 90)))
        .collect();
    let input = lines.join("\n");
    repeat("kills of `annals produce`", size(10, 40, 1_000), |seed| {
        let mut rng = Rng::with_seed(seed);
        let (level, mode) = (
            ["written", "durable"][rng.usize(..2)],
            ["automatic", "pwrite"][rng.usize(..2)],
        );
        let (_dir, data) = with_topic("lines --partitions 3");
        let options = format!(
            "--key-separator : --batch 10 --print-offsets --durability {level} --write-mode {mode}"
        );
        let mut child = piped(&data, &format!("produce lines {options}"));
        let mut stdin = child.stdin.take().unwrap();
        let mut stdout = child.stdout.take().unwrap();
        let mut printed = vec![0; rng.usize(..8_000)];
        std::thread::scope(|scope| {
            scope.spawn(|| drop(stdin.write_all(input.as_bytes())));
            stdout.read_exact(&mut printed).unwrap();
            vary_timing(Duration::from_micros(rng.u64(..2_000)));
            child.kill().unwrap();
            stdout.read_to_end(&mut printed).unwrap();
            child.wait().unwrap();
        });

        let mut stored = BTreeMap::new();
        let mut next_numbers = BTreeMap::new();
        for line in run(&data, "consume lines --format json").ok().lines() {
            let record: Value = serde_json::from_str(line).unwrap();
            let line = format!(
                "{}:{}",
                record["key"].as_str().unwrap(),
                record["value"].as_str().unwrap()
            );
            let number = lines
                .iter()
                .position(|sent| *sent == line)
                .expect("the line was sent");
            let next = next_numbers
                .entry(record["partition"].to_string())
                .or_insert(0);
            assert!(
                number >= *next,
                "line {number} is stored twice or in the wrong order"
            );
            *next = number + 1;
            stored.insert(
                format!("{} {}", record["partition"], record["offset"]),
                number,
            );
        }
        for (number, place) in whole_lines(&String::from_utf8(printed).unwrap()).enumerate() {
            assert_eq!(
                stored.get(place),
                Some(&number),
                "{level}, {mode}: line {number} was acknowledged at {place}"
            );
        }
        run(&data, "verify").ok();
        1
    });
}

/// The group commits only what was printed, so each record is printed at least once.
#[test]
fn consume_with_a_group_is_killed() {
    let (_dir, data) = with_topic("lines --partitions 3");
    let input: String = (0..100_000)
        .map(|number| format!("{}:{number}\n", number % 97))
        .collect();
    feed(&data, "produce lines --key-separator :", input).ok();
    let mut numbers = BTreeSet::new();
    let mut kills_left = size(10, 40, 1_000);
    loop {
        let mut child = piped(&data, "consume lines --group g");
        let mut stdout = child.stdout.take().unwrap();
        let mut printed = Vec::new();
        if kills_left > 0 {
            (&mut stdout)
                .take(fastrand::u64(..100_000))
                .read_to_end(&mut printed)
                .unwrap();
            vary_timing(Duration::from_micros(fastrand::u64(..3_000)));
            child.kill().unwrap();
        }
        stdout.read_to_end(&mut printed).unwrap();
        numbers.extend(
            whole_lines(&String::from_utf8(printed).unwrap())
                .map(|number| number.parse::<u32>().unwrap()),
        );
        let status = child.wait().unwrap();
        if kills_left == 0 {
            assert!(status.success());
            break;
        }
        kills_left -= 1;
    }
    assert_eq!(numbers.len(), 100_000);
}

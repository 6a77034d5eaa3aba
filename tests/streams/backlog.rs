//! A large backlog takes little memory, also if all of it has to be held back and merged.

use crate::support::{TempDir, own_process, size};
use crate::*;
use annals::streams::Windows;
use annals::{Batch, Durability};

const PARTITIONS: u64 = 4;
const VALUE_LEN: usize = 1000;
const MEMORY_MAX: u64 = 256 << 20;

/// The most memory that this process has used, with the pages of mapped files.
fn peak_memory() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(line.trim().trim_end_matches(" kB").parse::<u64>().ok()? << 10)
}

#[test]
#[ignore = "the other test starts it as a process of its own, to measure its memory"]
fn worker() {
    let record_count = size(8 << 20, 500 << 20, 10_000_000_000) / VALUE_LEN as u64;
    let directory = TempDir::new();
    let broker = Broker::open(&*directory).unwrap();
    let options = TopicOptions::new().durability(Durability::Written);
    let clicks = broker
        .create_topic("clicks", options.partitions(PARTITIONS as u32))
        .unwrap();
    broker
        .create_topic("by-page", options.partitions(2))
        .unwrap();
    let mut batch = Batch::new();
    for partition in 0..PARTITIONS {
        let log = clicks.partition(partition as u32).unwrap();
        for time in (partition..record_count).step_by(PARTITIONS as usize) {
            batch.push(&Record::new(&[b'x'; VALUE_LEN]).timestamp(at(time as i64)));
            if batch.len() == 100 || time + PARTITIONS >= record_count {
                log.append_batch(&mut batch).wait().unwrap();
            }
        }
    }

    // Each member sends all that it has before the next one begins: the worst case for the reader.
    let regroup = |_: &mut (), click: &RecordRef<'_>, output: &mut Output<'_>| {
        let page = (click.timestamp().as_millis() % 7).to_string();
        output.send("by-page", Record::new(click.value()).key(&page));
    };
    let first = broker.process("regroup").from(["clicks"]);
    let mut members = [(); PARTITIONS as usize].map(|()| first.clone().build(regroup).unwrap());
    let mut counts = std::collections::BTreeMap::<Timestamp, u64>::new();
    let second = broker.process("count").from(["by-page"]);
    let second = second.build(|seconds: &mut Windows<u64>, click, _| {
        *seconds.tumbling(SECOND, click.timestamp()) += 1;
    });
    let mut second = second.unwrap().on_window(|_, window, output| {
        assert!(!output.is_late());
        *counts.entry(window.start).or_default() += window.aggregate;
    });
    for member in &mut members {
        drain(member);
        drain(&mut second);
    }
    drop(second);
    assert_eq!(counts.len() as u64, (record_count - 1) / 1000);
    assert!(counts.values().all(|count| *count == 1000));

    let peak = peak_memory().expect("the system tells the memory of a process");
    let megabytes = record_count * VALUE_LEN as u64 / 1_000_000;
    println!(
        "figure: backlog of a chain of processes: {megabytes} MB took {} MiB of memory",
        peak >> 20
    );
    assert!(peak < MEMORY_MAX);
}

#[test]
#[cfg_attr(not(any(target_os = "linux", wine)), ignore = "it reads /proc")]
fn a_backlog_takes_little_memory() {
    assert!(own_process("backlog::worker").status().unwrap().success());
}

//! `consume` while other processes run: it keeps no service from starting, and no `produce` either.

use crate::commands::{files, objects};
use crate::errors::refused;
use crate::process::{Run, feed, on, piped, run, with_topic};
use crate::support::TempDir;
use crate::support::delay::let_expire;
use crate::support::wait::ThreadWatch;
use annals::{Broker, Durability, Maintenance, Record, StartAt};
use std::fs;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// A little more than the time between two commits of the tool.
const COMMIT_INTERVAL: Duration = Duration::from_millis(1_100);

/// The topic `orders` with one record that was not synced, as a killed service leaves it.
fn after_a_kill() -> (TempDir, PathBuf) {
    let (dir, data) = with_topic("orders");
    let options = Broker::options().maintenance(Maintenance::Manual);
    let log = options
        .open(&data)
        .unwrap()
        .topic("orders")
        .unwrap()
        .partition(0)
        .unwrap();
    log.append_with(Durability::Written, [Record::new("unsynced")])
        .wait()
        .unwrap();
    assert_eq!(log.durable_offset(), 0);
    (dir, data)
}

/// The topic `orders` with far more records than a pipe holds, and its text.
fn with_backlog() -> (TempDir, PathBuf, String) {
    let (dir, data) = with_topic("orders");
    let input: String = (0..10_000)
        .map(|number| format!("{number:0100}\n"))
        .collect();
    feed(&data, "produce orders", &input).ok();
    (dir, data, input)
}

/// Starts `consume`, and returns when it has begun to print. It then blocks on the full pipe.
fn blocked(data: &Path, args: &str) -> Child {
    let mut child = piped(data, args);
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    child
}

fn committed(data: &Path) -> u64 {
    let group = &objects(&run(data, "group describe g --format json").ok())[0];
    group["partitions"][0]["committed"].as_u64().unwrap()
}

#[test]
fn after_a_kill_everything_is_read_and_nothing_is_changed() {
    let (_dir, data) = after_a_kill();
    let before = files(&data);
    for args in [
        "topic list",
        "topic describe orders",
        "verify",
        "group list",
    ] {
        run(&data, args).ok();
    }
    for args in ["", "--last 1", "--follow --max 1"] {
        assert_eq!(
            run(&data, &format!("consume orders {args}")).ok(),
            "unsynced\n"
        );
    }
    assert!(files(&data) == before);
}

#[test]
#[ignore = "needs strace"]
fn consume_takes_no_lock_and_prints_only_what_is_on_the_disk() {
    let (dir, data) = after_a_kill();
    let (tool, trace) = (on(&data, "consume orders"), dir.join("trace"));
    let strace = |option: &str| {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-e", option, "-o"]).arg(&trace);
        Run::from(
            strace
                .arg(tool.get_program())
                .args(tool.get_args())
                .output()
                .unwrap(),
        )
    };
    assert_eq!(strace("trace=flock").ok(), "unsynced\n");
    assert!(!fs::read_to_string(&trace).unwrap().contains("flock("));
    let unsynced = strace("inject=fsync:error=EIO");
    assert_eq!(unsynced.out, b"");
    assert!(unsynced.err.contains("cannot be synced"), "{unsynced:?}");
}

#[test]
fn the_last_records_are_followed_by_new_ones() {
    let (_dir, data) = with_topic("orders");
    feed(
        &data,
        "produce orders --key-separator :",
        "k:1\nk:2\nother:3\n",
    )
    .ok();
    let mut child = piped(&data, "consume orders --last 1 --key k --follow --max 2");
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "2");
    feed(&data, "produce orders --key-separator :", "other:4\nk:5\n").ok();
    assert_eq!(lines.next().unwrap().unwrap(), "5");
    assert!(child.wait().unwrap().success());
}

#[test]
fn a_group_is_piped_into_produce_on_the_same_directory() {
    let (_dir, data, input) = with_backlog();
    run(&data, "topic create retry").ok();
    let pipe = |args: &str, topic: &str| {
        // Not the pipe of a `Child`: on Windows, a thread of this process would read and relay it.
        let (reader, writer) = io::pipe().unwrap();
        let consume = on(
            &data,
            &format!("consume orders --group g --format json {args}"),
        )
        .stdout(writer)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
        let produced = on(&data, &format!("produce {topic} --format json"))
            .stdin(reader)
            .output();
        Run::from(consume.wait_with_output().unwrap()).ok();
        Run::from(produced.unwrap())
    };
    // These records fit into the pipe, and nobody reads them.
    refused("no-topic", pipe("--max 2", "misspelled"));
    assert_eq!(committed(&data), 0);
    for args in ["--max 2", "", ""] {
        pipe(args, "retry").ok();
    }
    assert!(run(&data, "consume retry").ok() == input);
}

#[test]
fn a_service_starts_while_the_output_of_a_group_is_blocked() {
    let (_dir, data, _) = with_backlog();
    let child = blocked(&data, "consume orders --group g");
    refused("locked", run(&data, "consume orders --group g"));
    let broker = Broker::open(&data).unwrap();
    broker
        .reset_group_offsets("g", [(("orders", 0), StartAt::Offset(7))])
        .unwrap();
    broker.close().unwrap();
    refused("group-moved", child.wait_with_output().unwrap().into());
    assert_eq!(committed(&data), 7);
}

#[test]
fn records_that_wait_in_the_pipe_are_not_committed() {
    let (_dir, data, _) = with_backlog();
    let mut child = blocked(&data, "consume orders --group g --max 100");
    // The reader is slow, and fails when the tool has done all that it can do.
    let_expire(COMMIT_INTERVAL);
    ThreadWatch::of_process(child.id()).wait_until_blocked();
    drop(child.stdout.take());
    child.wait().unwrap();
    assert_eq!(committed(&data), 0);
}

#[test]
fn a_group_commits_before_the_end() {
    let (_dir, data, _) = with_backlog();
    let mut child = blocked(&data, "consume orders --group g");
    let_expire(COMMIT_INTERVAL);
    let mut half = child.stdout.as_mut().unwrap().take(505_000);
    io::copy(&mut half, &mut io::sink()).unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
    assert!((1..10_000).contains(&committed(&data)));
}

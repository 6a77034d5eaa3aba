//! Functions that fail or panic, and results that their topic refuses.

use crate::support::events::Events;
use crate::*;
use annals::streams::OnError;
use annals::{Activity, Compaction};
use std::panic::{AssertUnwindSafe, catch_unwind};
use tracing::Level;

/// Like `sum`, but it has changed the state and sent a result when it fails.
fn careless_sum(
    sum: &mut u64,
    record: &RecordRef<'_>,
    output: &mut Output<'_>,
) -> annals::Result<()> {
    *sum += 1000;
    output.send("out", Record::new("begun"));
    assert!(record.value() != b"panic", "on purpose");
    *sum = *sum - 1000 + record.json::<u64>()?;
    output.send("out", Record::new(&sum.to_string()));
    Ok(())
}

fn sums(bench: &Bench) -> Vec<String> {
    let values = bench.values("out");
    assert!(
        values.iter().step_by(2).all(|value| value == "begun"),
        "{values:?}"
    );
    values.into_iter().skip(1).step_by(2).collect()
}

#[test]
fn a_bad_record_stops_its_partition_right_before_it_and_no_other() {
    let bench = Bench::new(&[("in", 2)]);
    for value in ["1", "2", "three", "4"] {
        bench.send_to("in", 0, "alice", value, 0);
    }
    let start = || {
        bench
            .broker
            .process("p")
            .from(["in"])
            .build(careless_sum)
            .unwrap()
    };
    let mut process = start();
    let error = first_error(&mut process);
    assert_eq!(error.record().unwrap().value(), b"three");
    assert_error(
        error,
        ErrorKind::InvalidRecord,
        &["process p", "in-0 at offset 2", "key \"alice\""],
    );

    bench.send_to("in", 1, "bob", "50", 1);
    first_error(&mut process);
    assert_eq!(sums(&bench), ["1", "3", "50"]);
    assert_eq!(
        process
            .stats()
            .stopped
            .iter()
            .map(|(number, _)| *number)
            .collect::<Vec<_>>(),
        [0]
    );
    process.close().unwrap();

    bench
        .broker
        .reset_group_offsets("p", [(("in", 0), 3)])
        .unwrap();
    drain(&mut start());
    assert_eq!(sums(&bench), ["1", "3", "50", "7"]);
}

#[test]
fn a_panic_reaches_the_caller_with_the_place_of_the_record() {
    let bench = Bench::new(&[("in", 1)]);
    ["1", "panic"]
        .iter()
        .for_each(|value| bench.send("in", "alice", value, 0));
    let mut process = bench
        .broker
        .process("p")
        .from(["in"])
        .build(careless_sum)
        .unwrap();
    let panic = catch_unwind(AssertUnwindSafe(|| drain(&mut process))).unwrap_err();
    let message = panic.downcast::<String>().unwrap();
    assert!(
        message.contains("in-0 at offset 1") && message.contains("on purpose"),
        "{message}"
    );
    assert_eq!(sums(&bench), ["1"]);
}

#[test]
fn a_record_that_is_skipped_or_a_dead_letter_leaves_no_trace() {
    for on_error in [OnError::Skip, OnError::DeadLetter("bad".into())] {
        let bench = Bench::new(&[("in", 1), ("bad", 1)]);
        for value in ["three", "1", "panic", "2", "no time"] {
            bench.send("in", "alice", value, 0);
        }
        let options =
            bench
                .broker
                .process("p")
                .from(["in"])
                .event_time(|record| match record.value() {
                    b"no time" => Err("it has no time".into()),
                    _ => Ok(record.timestamp()),
                });
        let mut process = options
            .build(careless_sum)
            .unwrap()
            .on_error(on_error.clone());
        assert_eq!(drain(&mut process), 5);
        assert_eq!(sums(&bench), ["1", "3"]);
        assert_eq!(process.stats().failed_count, 3);
        let mut letters = Vec::new();
        read(&bench.broker.topic("bad").unwrap(), |letter| {
            assert!(
                letter
                    .header("annals.error")
                    .is_some_and(|reason| !reason.is_empty())
            );
            letters.push(text(letter.header("annals.error.offset").unwrap()).to_owned());
        });
        let expected: &[&str] = if on_error == OnError::Skip {
            &[]
        } else {
            &["0", "2", "4"]
        };
        assert_eq!(letters, expected);
    }
}

#[test]
fn a_record_that_fits_the_input_fits_an_output_and_a_dead_letter() {
    let bench = Bench::new(&[("in", 1), ("bad", 1)]);
    let largest = vec![b'x'; (1 << 20) - 72];
    bench
        .log("in", 0)
        .append([Record::new(&largest)])
        .wait()
        .unwrap();
    drain(&mut bench.broker.process("p").from(["in"]).build(echo).unwrap());
    let process = bench.broker.process("q").from(["in"]).build(sum).unwrap();
    drain(&mut process.on_error(OnError::DeadLetter("bad".into())));
    assert_eq!(
        (bench.values("out").len(), bench.values("bad").len()),
        (1, 1)
    );
}

#[test]
fn a_dead_letter_that_its_topic_would_refuse_does_not_stop_the_process() {
    let bench = Bench::new(&[("in", 1)]);
    let options = TopicOptions::new().compaction(Compaction::ByKey(DAY));
    let options = options.batch_bytes_max(1024);
    bench.broker.create_topic("bad", options).unwrap();
    let records = [Record::new("no key"), Record::new(&[b'x'; 2000]).key("k")];
    bench.log("in", 0).append(records).wait().unwrap();
    let process = bench.broker.process("p").from(["in"]).build(sum).unwrap();
    drain(&mut process.on_error(OnError::DeadLetter("bad".into())));
    assert_eq!(bench.values("bad").len(), 2);
}

#[test]
fn a_refused_result_is_an_error_that_the_function_can_see_and_that_passes() {
    let bench = Bench::new(&[("in", 1)]);
    let small = TopicOptions::new().batch_bytes_max(1024);
    let compacted = TopicOptions::new().compaction(Compaction::ByKey(DAY));
    bench.broker.create_topic("small", small).unwrap();
    bench.broker.create_topic("compacted", compacted).unwrap();
    bench.send("in", "k", "", 0);
    let process = bench
        .broker
        .process("p")
        .from(["in"])
        .build(|_: &mut (), _, output| {
            for topic in ["small", "compacted", "none", "__annals.p-checkpoints"] {
                let error = output.try_send(topic, Record::new(&[0; 2000])).unwrap_err();
                output.send("out", Record::new(&format!("{:?}", error.kind())));
            }
            output.send("later", Record::new("here"));
        });
    let mut process = process.unwrap();
    assert_error(
        first_error(&mut process),
        ErrorKind::NotFound,
        &["in-0 at offset 0", "no topic later"],
    );
    bench
        .broker
        .create_topic("later", TopicOptions::new())
        .unwrap();
    assert_eq!(drain(&mut process), 1);
    assert_eq!(
        bench.values("out"),
        ["TooLarge", "InvalidInput", "NotFound", "InvalidInput"]
    );
    assert!(process.stats().stopped.is_empty());
}

#[test]
fn a_stopped_partition_shows_in_the_health_of_the_broker_until_it_goes_on() {
    let events = Events::capture();
    let bench = Bench::new(&[("in", 2)]);
    let forward = |_: &mut (), record: &RecordRef<'_>, output: &mut Output<'_>| {
        output.send("later", Record::new(record.value()));
    };
    let start = || bench.broker.process("p").from(["in"]).build(forward);
    bench.send_to("in", 1, "k", "1", 0);
    let mut process = start().unwrap();
    first_error(&mut process);
    first_error(&mut process);
    let [failure] = &bench.broker.health().ongoing[..] else {
        panic!("{:?}", bench.broker.health());
    };
    assert_eq!(failure.activity, Activity::Process);
    assert_eq!(failure.partition, Some(("in", 1).into()));
    bench.broker.maintain();
    let fields = [("activity", "process"), ("error", "process p, partition 1")];
    events.take_one(Level::WARN).assert(Level::WARN, &fields);

    drop(process);
    assert!(bench.broker.health().is_ok());
    let mut process = start().unwrap();
    first_error(&mut process);
    assert!(!bench.broker.health().is_ok());
    let created = bench.broker.create_topic("later", TopicOptions::new());
    created.unwrap();
    drain(&mut process);
    let health = bench.broker.health();
    assert!(health.is_ok());
    assert_eq!(health.error_counts[&Activity::Process], 3);
}

#[test]
fn records_that_were_deleted_unread_stop_the_partition_unless_errors_are_skipped() {
    let bench = Bench::new(&[("in", 1)]);
    let start = || bench.broker.process("p").from(["in"]).build(sum).unwrap();
    bench.send("in", "k", "1", 0);
    drain(&mut start());
    ["2", "4"]
        .iter()
        .for_each(|value| bench.send("in", "k", value, 0));
    bench.log("in", 0).delete_records(2).unwrap();
    assert_error(
        first_error(&mut start()),
        ErrorKind::OutOfRange,
        &["from 1 to 2", "deleted"],
    );
    drain(&mut start().on_error(OnError::Skip));
    assert_eq!(bench.values("out"), ["1", "5"]);
}

#[test]
fn skipped_late_and_held_back_records_are_one_warning_each() {
    let bench = Bench::new(&[("first", 1), ("in", 1), ("other", 1)]);
    let events = Events::capture();
    let process = bench.broker.process("p").from(["in", "other"]).build(sum);
    let mut process = process.unwrap().on_error(OnError::Skip);
    for _ in 0..3 {
        bench.send("in", "k", "bad", 10);
        drain(&mut process);
    }
    events
        .take_one(Level::WARN)
        .assert(Level::WARN, &[("first", "in-0 at offset 0")]);

    bench.clock.advance(MINUTE);
    bench.send("other", "k", "1", 9);
    drain(&mut process);
    let warnings = events.take(Level::WARN);
    warnings[0].assert(
        Level::WARN,
        &[("first", "other-0 at offset 0"), ("count", "1")],
    );
    warnings[1].assert(
        Level::WARN,
        &[("first", "in-0 at offset 1"), ("count", "2")],
    );

    drop(
        bench
            .broker
            .process("paused")
            .from(["first"])
            .to(["in"])
            .build(echo)
            .unwrap(),
    );
    bench.send("first", "k", "1", 11);
    bench.send("other", "k", "1", 12);
    for _ in 0..3 {
        assert_eq!(drain(&mut process), 0);
        bench.clock.advance(MINUTE);
    }
    events
        .take_one(Level::WARN)
        .assert(Level::WARN, &[("waits_for", "paused")]);
    assert_eq!(process.stats().waits_for.unwrap(), "paused");
}

#[test]
fn tombstones_that_were_removed_during_a_pause_stop_the_partition_until_a_reset() {
    let bench = Bench::new(&[]);
    let options = TopicOptions::new().compaction(Compaction::ByKey(MINUTE));
    bench
        .broker
        .create_topic("in", options.segment_bytes_max(4096))
        .unwrap();
    let start = || bench.broker.process("p").from(["in"]).build(echo).unwrap();
    bench.send("in", "alice", "may log in", 0);
    drain(&mut start());
    let log = bench.log("in", 0);
    log.append([Record::tombstone().key("alice")])
        .wait()
        .unwrap();
    for _ in 0..8 {
        bench.send("in", "bob", &"x".repeat(3000), 0);
        bench.clock.advance(MINUTE);
        log.maintain().unwrap();
    }
    for _ in 0..2 {
        assert_error(
            first_error(&mut start()),
            ErrorKind::OutOfRange,
            &["tombstones"],
        );
    }
    bench
        .broker
        .reset_group_offsets("p", [(("in", 0), 1)])
        .unwrap();
    assert!(drain(&mut start()) > 0);
}

#[test]
fn a_reset_behind_a_bad_result_of_an_earlier_process_skips_only_that_one() {
    let bench = Bench::new(&[("first", 3), ("in", 1)]);
    for second in 0..30 {
        let value = if second == 5 { "bad" } else { "1" };
        bench.send_to("first", second as u32 % 3, "k", value, second);
    }
    let first = bench.broker.process("first").from(["first"]);
    drain(
        &mut first
            .build(|_: &mut (), record, output| output.send("in", record))
            .unwrap(),
    );
    let start = || bench.broker.process("p").from(["in"]).build(sum).unwrap();
    let offset = first_error(&mut start()).record().unwrap().offset();
    assert!(offset > 20, "most good records lie before it");
    bench
        .broker
        .reset_group_offsets("p", [(("in", 0), offset + 1)])
        .unwrap();
    drain(&mut start());
    assert_eq!(bench.values("out").last().unwrap(), "29");
}

#[test]
fn a_state_that_cannot_be_stored_is_an_error_of_the_record_that_has_made_it() {
    let bench = Bench::new(&[("in", 1)]);
    ["1", "null", "2"]
        .iter()
        .for_each(|value| bench.send("in", "k", value, 0));
    ["3", "null"]
        .iter()
        .for_each(|value| bench.send("in", "other", value, 0));
    let start = || {
        let options = bench.broker.process("p").from(["in"]);
        let keep = |last: &mut Option<serde_json::Value>,
                    record: &RecordRef<'_>,
                    output: &mut Output<'_>| {
            *last = record.json().ok();
            output.send("out", record);
        };
        options.build(keep).unwrap()
    };
    assert_error(
        first_error(&mut start()),
        ErrorKind::InvalidInput,
        &["offset 1", "`None`"],
    );
    drain(&mut start().on_error(OnError::Skip));
    assert_eq!(bench.values("out"), ["1", "2", "3"]);
}

#[test]
fn the_search_for_a_bad_record_does_not_encode_a_large_state_each_time() {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
    const COUNT: usize = 1000;
    static ENCODED_COUNT: AtomicUsize = AtomicUsize::new(0);
    #[derive(serde::Deserialize)]
    struct Page(String);
    impl serde::Serialize for Page {
        fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            ENCODED_COUNT.fetch_add(1, Relaxed);
            match &*self.0 {
                "bad" => Err(serde::ser::Error::custom("it cannot be stored")),
                page => to.serialize_str(page),
            }
        }
    }

    let bench = Bench::new(&[("in", 1)]);
    let page = "x".repeat(4000);
    (0..COUNT).for_each(|_| bench.send("in", "robot", &page, 0));
    bench.send("in", "robot", "bad", 0);
    let collect = |pages: &mut Vec<Page>, record: &RecordRef<'_>, _: &mut Output<'_>| {
        pages.push(Page(text(record.value()).to_owned()));
    };
    let mut process = bench
        .broker
        .process("p")
        .from(["in"])
        .build(collect)
        .unwrap();
    assert_error(
        first_error(&mut process),
        ErrorKind::InvalidInput,
        &["robot"],
    );
    assert!(
        ENCODED_COUNT.load(Relaxed) < 20 * COUNT,
        "{ENCODED_COUNT:?}"
    );
}

//! What an operator does to a process and its topics either takes effect or is refused.

use crate::*;
use annals::{Compaction, Retention};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

const CHECKPOINTS: &str = "__annals.p-checkpoints";

fn start(bench: &Bench) -> annals::Result<Process<'static, u64>> {
    bench.broker.process("p").from(["in"]).build(sum)
}

/// A broker in which the process "p" has added up 1 and 2, and is not running.
fn after_first_run() -> Bench {
    let bench = Bench::new(&[("in", 1)]);
    ["1", "2"]
        .iter()
        .for_each(|value| bench.send("in", "k", value, 0));
    let mut process = start(&bench).unwrap();
    drain(&mut process);
    process.close().unwrap();
    bench.after_kill()
}

#[test]
fn wrong_options_are_refused() {
    let bench = Bench::new(&[("two", 2), ("other", 2), ("three", 3)]);
    let error = |name: &str, inputs: &[&str]| {
        bench
            .broker
            .process(name)
            .from(inputs.to_vec())
            .build(sum)
            .unwrap_err()
    };
    assert_error(error("p", &[]), ErrorKind::InvalidInput, &["`from`"]);
    assert_error(
        error("p", &["two", "two"]),
        ErrorKind::InvalidInput,
        &["twice"],
    );
    assert_error(
        error("p", &["two", "three"]),
        ErrorKind::InvalidInput,
        &["three has 3"],
    );
    assert_error(error("p", &["none"]), ErrorKind::NotFound, &["none"]);
    assert_error(
        error(&"p".repeat(240), &["two"]),
        ErrorKind::InvalidInput,
        &["too long"],
    );
    assert!(bench.broker.processes().unwrap().is_empty());

    let _running = bench.broker.process("p").from(["two"]).build(echo).unwrap();
    assert_error(
        error("p", &["other"]),
        ErrorKind::Conflict,
        &["other topics"],
    );
    assert_error(error("p", &["two"]), ErrorKind::Conflict, &["another type"]);
    let error = bench
        .broker
        .consumer()
        .group("p")
        .assign([("two", 0)])
        .build()
        .unwrap_err();
    assert_error(error, ErrorKind::InUse, &["belongs to a process"]);
}

#[test]
fn the_topics_of_annals_cannot_be_changed() {
    let bench = after_first_run();
    let broker = &bench.broker;
    let mut internal = broker.topics().unwrap();
    internal.retain(|name| broker.topic(name).unwrap().is_internal());
    assert_eq!(internal, [CHECKPOINTS, "__annals.processes"]);
    for name in &internal {
        let keep_a_day = |options: TopicOptions| options.retention(Retention::Age(DAY));
        let (topic, log) = (broker.topic(name).unwrap(), bench.log(name, 0));
        for refused in [
            broker.force_alter_topic(name, keep_a_day),
            broker.force_delete_topic(name),
            broker
                .create_topic("__annals.mine", TopicOptions::new())
                .map(drop),
            log.delete_records(log.log_end_offset()).map(drop),
            log.truncate(log.log_start_offset()).map(drop),
            log.append([Record::new("mine")]).wait().map(drop),
            broker
                .producer()
                .build()
                .unwrap()
                .send(&topic, Record::new("mine"))
                .and_then(|sent| sent.wait())
                .map(drop),
        ] {
            assert_error(
                refused.unwrap_err(),
                ErrorKind::InvalidInput,
                &["belong to annals"],
            );
        }
    }
    let mut everything = broker
        .consumer()
        .group("all")
        .subscribe_matching(|_| true)
        .build()
        .unwrap();
    everything.poll(Duration::ZERO).unwrap();
    assert_eq!(everything.assignment().len(), 2);
}

#[test]
fn a_topic_of_the_user_with_a_similar_name_is_left_alone() {
    let bench = Bench::new(&[("in", 1), ("p-checkpoints", 1)]);
    bench.send("p-checkpoints", "border", "closed", 0);
    bench.send("in", "k", "1", 0);
    drain(&mut start(&bench).unwrap());
    assert_eq!(bench.values("p-checkpoints"), ["closed"]);
}

#[test]
fn checkpoints_of_an_earlier_version_are_refused() {
    let bench = Bench::new(&[("in", 1), ("p-checkpoints", 1)]);
    let positions = Record::new("input in 0000000000000000000000000000002a 7 -\n");
    bench
        .log("p-checkpoints", 0)
        .append([positions])
        .wait()
        .unwrap();
    assert_error(
        start(&bench).unwrap_err(),
        ErrorKind::Unsupported,
        &["earlier version"],
    );
}

#[test]
fn a_process_whose_checkpoints_are_gone_refuses_to_run_until_it_is_deleted() {
    for removes_topic in [true, false] {
        let bench = after_first_run();
        bench.broker.close().unwrap();
        let root = bench.disk.root();
        if removes_topic {
            root.remove_directory(CHECKPOINTS).unwrap();
        } else {
            // Opened by itself, a partition does not know whom it belongs to.
            let directory = root
                .open_directory(CHECKPOINTS)
                .unwrap()
                .open_directory("0")
                .unwrap();
            let log = annals::Partition::options().open_in(directory).unwrap();
            log.delete_records(log.log_end_offset() - 1).unwrap();
            log.close().unwrap();
        }
        let bench = bench.after_kill();
        let error = start(&bench).and_then(|mut process| process.poll(Duration::ZERO));
        assert_error(
            error.unwrap_err(),
            ErrorKind::Corrupt,
            &["`delete_process`"],
        );
        bench.broker.delete_process("p").unwrap();
        assert_eq!(drain(&mut start(&bench).unwrap()), 2);
    }
}

#[test]
fn a_crash_during_the_first_start_does_not_fix_the_count_of_partitions() {
    let bench = Bench::new(&[("in", 1)]);
    drop(start(&bench).unwrap());
    bench.broker.close().unwrap();
    // The topic of checkpoints was created, and the process was not defined yet.
    let root = bench.disk.root();
    root.remove_directory("__annals.processes").unwrap();
    let bench = bench.after_kill();
    let grow = |options: annals::TopicOptions| options.partitions(2);
    bench.broker.alter_topic("in", grow).unwrap();
    bench.send("in", "k", "1", 0);
    assert_eq!(drain(&mut start(&bench).unwrap()), 1);
}

#[test]
fn changes_that_would_break_a_process_need_insisting() {
    let bench = after_first_run();
    let broker = &bench.broker;
    let grow = |options: TopicOptions| options.partitions(2);
    assert_error(
        broker.alter_topic("in", grow).unwrap_err(),
        ErrorKind::InUse,
        &["process p", "force_alter"],
    );
    for topic in ["in", "out"] {
        assert_error(
            broker.delete_topic(topic).unwrap_err(),
            ErrorKind::InUse,
            &["process p", "force_delete"],
        );
    }
    assert_error(
        broker.delete_group("p").unwrap_err(),
        ErrorKind::InUse,
        &["delete_process"],
    );
    broker.alter_topic("out", grow).unwrap();

    let mut process = start(&bench).unwrap();
    drain(&mut process);
    assert_eq!(
        broker.delete_process("p").unwrap_err().kind(),
        ErrorKind::Conflict
    );
    broker.force_alter_topic("in", grow).unwrap();
    assert_error(
        first_error(&mut process),
        ErrorKind::InvalidInput,
        &["in has 2 partitions"],
    );
}

#[test]
fn an_input_that_was_created_again_is_refused() {
    let bench = after_first_run();
    bench.broker.force_delete_topic("in").unwrap();
    bench
        .broker
        .create_topic("in", TopicOptions::new())
        .unwrap();
    (0..3).for_each(|_| bench.send("in", "k", "1", 0));
    assert_error(
        first_error(&mut start(&bench).unwrap()),
        ErrorKind::InvalidInput,
        &["deleted"],
    );
}

#[test]
fn a_process_without_states_goes_on_with_more_partitions() {
    let bench = Bench::new(&[("in", 1)]);
    let mut process = bench.broker.process("p").from(["in"]).build(echo).unwrap();
    bench.send_to("in", 0, "k", "a", 0);
    drain(&mut process);
    bench
        .broker
        .alter_topic("in", |options| options.partitions(3))
        .unwrap();
    bench.send_to("in", 2, "k", "b", 1);
    drain(&mut process);
    assert_eq!(bench.values("out"), ["a", "b"]);
}

#[test]
fn changes_that_would_break_a_compacted_topic_need_insisting() {
    let bench = Bench::new(&[]);
    let broker = &bench.broker;
    broker
        .create_topic(
            "users",
            TopicOptions::new().compaction(Compaction::ByKey(DAY)),
        )
        .unwrap();
    broker
        .alter_topic("users", |options| options.partitions(2))
        .unwrap();
    bench.send("users", "alice", "may log in", 0);
    let changes: [fn(TopicOptions) -> TopicOptions; 2] = [
        |options| options.partitions(3),
        |options| options.retention(Retention::Age(DAY)),
    ];
    for change in changes {
        assert_error(
            broker.alter_topic("users", change).unwrap_err(),
            ErrorKind::InUse,
            &["compacted"],
        );
        broker.force_alter_topic("users", change).unwrap();
    }
}

#[test]
fn a_reset_moves_a_process_forward_once_and_never_back() {
    let bench = after_first_run();
    let reset = |topic, offset: u64| {
        bench
            .broker
            .reset_group_offsets("p", [((topic, 0), offset)])
    };
    assert_error(reset("in", 1).unwrap_err(), ErrorKind::InUse, &["twice"]);
    assert_error(
        reset("out", 0).unwrap_err(),
        ErrorKind::InUse,
        &["does not read"],
    );
    ["100", "4"]
        .iter()
        .for_each(|value| bench.send("in", "k", value, 0));
    reset("in", 3).unwrap();
    let bench = bench.after_kill();
    drain(&mut start(&bench).unwrap());
    let bench = bench.after_kill();
    drain(&mut start(&bench).unwrap());
    assert_eq!(bench.values("out"), ["1", "3", "7"]);
    assert_eq!(
        bench.broker.describe_group("p").unwrap().partitions[0].lag(),
        Some(0)
    );
}

#[test]
fn a_truncated_input_is_an_error_until_the_process_is_reset() {
    let bench = after_first_run();
    bench.log("in", 0).truncate(1).unwrap();
    // The log grows beyond the old position again.
    ["10", "20"]
        .iter()
        .for_each(|value| bench.send("in", "k", value, 0));
    assert_error(
        first_error(&mut start(&bench).unwrap()),
        ErrorKind::OutOfRange,
        &["truncated"],
    );
    bench
        .broker
        .reset_group_offsets("p", [(("in", 0), 1)])
        .unwrap();
    drain(&mut start(&bench).unwrap());
    assert_eq!(bench.values("out"), ["1", "3", "13", "33"]);
}

#[test]
fn the_group_says_where_a_new_process_begins() {
    let bench = Bench::new(&[("in", 1)]);
    ["1", "2"]
        .iter()
        .for_each(|value| bench.send("in", "k", value, 0));
    bench
        .broker
        .reset_group_offsets("p", [(("in", 0), 1)])
        .unwrap();
    drain(&mut start(&bench).unwrap());
    assert_eq!(bench.values("out"), ["2"]);
}

#[test]
fn an_async_poll_lets_others_run_and_can_be_dropped_at_any_moment() {
    let broker = Broker::options().open_in_memory().unwrap();
    let [input, output] = ["in", "out"].map(|name| {
        let topic = broker.create_topic(name, TopicOptions::new());
        topic.unwrap().partition(0).unwrap()
    });
    let mut process = broker.process("p").from(["in"]).build(sum).unwrap();
    let mut context = Context::from_waker(Waker::noop());
    let mut count = 0;
    for round in 0.. {
        if round < 50 {
            drop(input.append([Record::new("1")]));
        }
        let mut future = pin!(process.poll_async(Duration::ZERO));
        assert!(future.as_mut().poll(&mut context).is_pending());
        let mut polls = (0..round % 3).map(|_| future.as_mut().poll(&mut context));
        match polls.find(Poll::is_ready) {
            Some(Poll::Ready(Ok(0))) if round >= 50 => break,
            Some(Poll::Ready(polled)) => count += polled.unwrap(),
            _ => {}
        }
    }
    assert_eq!((count, output.log_end_offset()), (50, 50));

    // It is woken by its time-out, by a record, and for the checkpoint that sends the result.
    assert_eq!(
        block_on(process.poll_async(Duration::from_millis(20))).unwrap(),
        0
    );
    std::thread::scope(|scope| {
        scope.spawn(|| {
            drop(input.append([Record::new("1")]));
            let sent = output.read(50).readable().wait_timeout(MINUTE).unwrap();
            drop(input.append([Record::new("1")]));
            assert!(sent.is_some());
        });
        for _ in 0..2 {
            assert_eq!(block_on(process.poll_async(Duration::MAX)).unwrap(), 1);
        }
    });
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(std::thread::Thread);
    impl std::task::Wake for Unpark {
        fn wake(self: std::sync::Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(std::sync::Arc::new(Unpark(std::thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(result) => return result,
            Poll::Pending => std::thread::park(),
        }
    }
}

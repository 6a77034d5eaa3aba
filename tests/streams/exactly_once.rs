//! What happens between a checkpoint and its results. `plain_loop` tries all moments at random.

use crate::*;
use annals::Header;

fn start(bench: &Bench) -> Process<'static, ()> {
    bench.broker.process("p").from(["in"]).build(echo).unwrap()
}

/// A broker that was killed when the process had sent "a", "b" and "c", but not yet noted that.
/// The disk fails at each operation in turn until that moment is found.
fn killed_after_sending() -> Bench {
    for operations in 0.. {
        let bench = Bench::new(&[("in", 1)]);
        ["a", "b", "c"]
            .iter()
            .for_each(|value| bench.send("in", "k", value, 0));
        let mut process = start(&bench);
        bench.disk.stop_after(operations);
        while process.poll(Duration::ZERO).is_ok_and(|count| count > 0) {}
        let bench = bench.after_kill();
        if bench.values("out").len() == 3 {
            return bench;
        }
    }
    unreachable!("the loop has no end")
}

#[test]
fn results_that_are_there_are_not_sent_again() {
    let bench = killed_after_sending();
    drain(&mut start(&bench));
    assert_eq!(bench.values("out"), ["a", "b", "c"]);
}

#[test]
fn a_copy_of_a_later_result_hides_no_earlier_one() {
    let bench = killed_after_sending();
    let out = bench.log("out", 0);
    let last = out.last_record().unwrap().unwrap();
    // This stands for a power cut, after which somebody sends a result again.
    out.truncate(0).unwrap();
    out.append(&last).wait().unwrap();
    drain(&mut start(&bench));
    assert_eq!(bench.values("out"), ["c", "a", "b", "c"]);
}

#[test]
fn results_that_may_be_sent_twice_are_reported() {
    for (deleted, is_unknown) in [(2, false), (3, true)] {
        let bench = killed_after_sending();
        bench.log("out", 0).delete_records(deleted).unwrap();
        let mut process = start(&bench);
        if is_unknown {
            assert_error(
                first_error(&mut process),
                ErrorKind::OutcomeUnknown,
                &["out-0", "up to 3"],
            );
        }
        drain(&mut process);
        let expected: &[&str] = if is_unknown { &["a", "b", "c"] } else { &["c"] };
        assert_eq!(bench.values("out"), expected);
    }
}

#[test]
fn a_result_keeps_the_headers_of_the_user_and_gets_one_source() {
    let bench = Bench::new(&[("first", 1), ("in", 1)]);
    let headers = [Header::new("source", "web shop")];
    let record = Record::new("paid").headers(&headers).timestamp(at(42));
    bench.log("first", 0).append([record]).wait().unwrap();
    let first = bench.broker.process("first").from(["first"]);
    drain(
        &mut first
            .build(|_: &mut (), record, output| output.send("in", record))
            .unwrap(),
    );
    drain(&mut start(&bench));
    let result = bench.log("out", 0).last_record().unwrap().unwrap();
    let found: Vec<_> = result.first().unwrap().headers().collect();
    assert_eq!(
        found,
        [Header::new("annals.source", "p 0 0 42"), headers[0]]
    );
}

#[test]
fn results_are_found_behind_an_open_transaction_and_between_markers() -> annals::Result<()> {
    let bench = killed_after_sending();
    let (topic, out) = (bench.broker.topic("out")?, bench.log("out", 0));
    let results = out.read(0).next().unwrap()?;
    let results: Vec<_> = results.iter().collect();
    // This stands for a power cut in which the last result is lost. An aborted copy is no result.
    out.truncate(0)?;
    let producer = |id| {
        bench
            .broker
            .transactional_producer(id)
            .buffer_bytes(0)
            .build()
    };
    let (mut first, mut second) = (producer("1")?, producer("2")?);
    let (mut open, mut aborted) = (first.begin()?, second.begin()?);
    open.send(&topic, Record::new("open"))?;
    out.append(&results[..2]).wait()?;
    aborted.send(&topic, results[2])?;
    drop(aborted);
    producer("2")?;

    drain(&mut start(&bench));
    open.commit()?;
    assert_eq!(bench.values("out"), ["open", "a", "b", "c"]);
    Ok(())
}

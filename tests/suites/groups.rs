//! Groups at work: members come, go, panic, are late, and are killed. Each record is handled at
//! least once, and none is skipped.

use crate::support::delay::be_slow;
use crate::support::{TempDir, own_process, repeat, size};
use annals::{Broker, Consumer, Durability, ErrorKind, Record, TopicOptions};
use fastrand::Rng;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Stdio;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const PARTITIONS: u32 = 6;
const POLL_RECORDS_MAX: usize = 20;

/// How often each record was handled, by partition and offset.
type Handled = Mutex<BTreeMap<(u32, u64), u32>>;

fn member(broker: &Broker) -> annals::Result<Consumer> {
    let options = broker
        .consumer()
        .group("g")
        .subscribe(["t"])
        .poll_records_max(POLL_RECORDS_MAX);
    options.poll_interval_max(Duration::from_millis(30)).build()
}

/// Polls once, handles what came, and commits it.
fn handle(
    member: &mut Consumer,
    handled: &Handled,
    pause: Duration,
    dies: bool,
) -> annals::Result<()> {
    let records = member.poll(Duration::from_millis(5))?;
    records.iter().for_each(|record| {
        *handled
            .lock()
            .unwrap()
            .entry((record.partition(), record.offset()))
            .or_default() += 1
    });
    be_slow(pause);
    if dies {
        // Without the panic hook, which would print this each time.
        std::panic::resume_unwind(Box::new("on purpose"));
    }
    member.commit().wait()
}

// SEMANTICS 29, 30, 34, 39, 40
#[test]
fn whoever_comes_and_goes_no_record_is_skipped() {
    repeat(
        "groups whose members come, go, panic and are late",
        size(4, 40, 5000),
        |seed| {
            let broker = Broker::options().open_in_memory().unwrap();
            let topic = broker
                .create_topic("t", TopicOptions::new().partitions(PARTITIONS))
                .unwrap();
            let (handled, is_over) = (Handled::default(), AtomicBool::new(false));
            let count = Rng::with_seed(seed).u64(200..2000);
            std::thread::scope(|scope| {
                let (broker, handled, is_over) = (&broker, &handled, &is_over);
                scope.spawn(move || {
                    let producer = broker
                        .producer()
                        .durability(Durability::Written)
                        .build()
                        .unwrap();
                    for number in 0..count {
                        producer
                            .send_to(
                                &topic,
                                (number % u64::from(PARTITIONS)) as u32,
                                Record::new("x"),
                            )
                            .unwrap();
                    }
                    producer.close().unwrap();
                });
                for thread in 1..5 {
                    let mut random = Rng::with_seed(seed + (thread << 32));
                    scope.spawn(move || {
                        while !is_over.load(Relaxed) {
                            let mut member = member(broker).unwrap();
                            let life = || {
                                for _ in 0..random.u32(1..15) {
                                    let is_late = random.u8(..10) == 0;
                                    let pause = Duration::from_millis(if is_late {
                                        40
                                    } else {
                                        random.u64(..3)
                                    });
                                    if let Err(error) =
                                        handle(&mut member, handled, pause, random.u8(..20) == 0)
                                    {
                                        assert_eq!(error.kind(), ErrorKind::Fenced, "{error}");
                                    }
                                }
                            };
                            let _ = catch_unwind(AssertUnwindSafe(life));
                            if random.bool() {
                                member.close().unwrap();
                            }
                        }
                    });
                }
                // This one stays. Sooner or later all work is done.
                let mut last = member(broker).unwrap();
                let started = std::time::Instant::now();
                while handled.lock().unwrap().len() < count as usize {
                    if let Err(error) = handle(&mut last, handled, Duration::ZERO, false) {
                        assert_eq!(error.kind(), ErrorKind::Fenced, "{error}");
                    }
                    let missing = count as usize - handled.lock().unwrap().len();
                    assert!(
                        started.elapsed() < Duration::from_secs(60),
                        "{missing} of {count} records were skipped"
                    );
                }
                is_over.store(true, Relaxed);
            });
            1
        },
    );
}

/// The process that is killed. It prints each record that it has handled, and commits some time later.
#[test]
#[ignore = "the other tests start it as a process of its own"]
fn worker() {
    let broker = Broker::open(std::env::var("ANNALS_TEST_DIRECTORY").expect("the directory"))
        .expect("it opens after each kill");
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let options = broker
                    .consumer()
                    .group("g")
                    .subscribe(["t"])
                    .poll_records_max(POLL_RECORDS_MAX);
                let mut member = options.build().unwrap();
                loop {
                    let records = member.poll(Duration::from_millis(300)).unwrap();
                    if records.is_empty() {
                        return member.close().unwrap();
                    }
                    let lines = records
                        .iter()
                        .map(|record| format!("\nh {} {}\n", record.partition(), record.offset()));
                    std::io::stdout()
                        .write_all(lines.collect::<String>().as_bytes())
                        .unwrap();
                    be_slow(Duration::from_millis(1));
                    member.commit().wait().unwrap();
                }
            });
        }
    });
    broker.close().unwrap();
    println!("\ndone");
}

// SEMANTICS 30: a process that is killed between its work and its commit does the work again, and skips nothing.
#[test]
fn a_killed_group_goes_on_where_it_has_committed() {
    const COUNT: u64 = 3000;
    repeat("kills between work and commit", size(2, 40, 2000), |seed| {
        let (directory, random) = (TempDir::new(), &mut Rng::with_seed(seed));
        let broker = Broker::open(&*directory).unwrap();
        let topic = broker
            .create_topic("t", TopicOptions::new().partitions(PARTITIONS))
            .unwrap();
        for partition in 0..PARTITIONS {
            topic
                .partition(partition)
                .unwrap()
                .append((0..COUNT / 6).map(|_| Record::new("x")))
                .wait()
                .unwrap();
        }
        broker.close().unwrap();
        let (mut handled, mut kills) = (BTreeMap::<String, u64>::new(), 0);
        loop {
            let mut worker = own_process("groups::worker");
            worker
                .env("ANNALS_TEST_DIRECTORY", &*directory)
                .stdout(Stdio::piped())
                .stderr(Stdio::null());
            let mut worker = worker.spawn().unwrap();
            let mut lines = BufReader::new(worker.stdout.take().unwrap())
                .lines()
                .map_while(Result::ok);
            let life = random.usize(..1500);
            let mut is_done = false;
            let mut hear = |line: String| {
                is_done |= line == "done";
                if line.starts_with("h ") {
                    *handled.entry(line).or_default() += 1;
                }
            };
            lines.by_ref().take(life * 2).for_each(&mut hear);
            worker.kill().unwrap();
            // What it had printed before.
            lines.for_each(hear);
            worker.wait().unwrap();
            if is_done {
                break;
            }
            kills += 1;
        }
        assert_eq!(handled.len() as u64, COUNT, "records were skipped");
        let twice = handled.values().sum::<u64>() - COUNT;
        assert!(
            twice <= kills * 3 * POLL_RECORDS_MAX as u64,
            "{twice} records were handled twice after {kills} kills"
        );
        kills.max(1)
    });
}

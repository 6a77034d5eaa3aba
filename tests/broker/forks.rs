//! A forked child gets errors from the handles of its parent, and does none of its work.
//!
//! Each test runs in a process of its own, because other tests must not hold locks during a fork.

use super::*;
use crate::support::fork::{exit_at_once, in_a_child_with};
use crate::support::process::alone;
use crate::support::wait::wait_until;

use crate::support::size;
use annals::{Consumer, Receipt, StartAt};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;

const HOUR: Duration = Duration::from_secs(3600);

/// Everything that a program can hold when it forks.
struct Handles {
    broker: Broker,
    topic: Topic,
    log: Partition,
    producer: Producer,
    lingering: Producer,
    member: Consumer,
    single: Consumer,
    appended: Receipt,
    sent: Receipt,
    flushed: Receipt<()>,
    committed: Receipt<()>,
}

impl Handles {
    fn open(path: &Path) -> Result<Self> {
        let broker = Broker::open(path)?;
        let topic = broker.ensure_topic("t", TopicOptions::new())?;
        let log = topic.partition(0)?;
        log.append([Record::new("before")]).wait()?;
        let producer = broker.producer().build()?;
        let lingering = broker.producer().linger(HOUR).build()?;
        let mut member = broker.consumer().group("g").subscribe(["t"]).build()?;
        member.poll(SECOND)?;
        let single = broker
            .consumer()
            .assign([("t", 0)])
            .start_at(StartAt::Latest)
            .build()?;
        let committed = member.commit_offsets([(("t", 0), 1)]);
        let sent = lingering.send(&topic, Record::new("lingers"))?;
        let (appended, flushed) = (log.append([Record::new("x")]), log.flush());
        Ok(Self {
            broker,
            topic,
            log,
            producer,
            lingering,
            member,
            single,
            appended,
            sent,
            flushed,
            committed,
        })
    }
}

/// Polls a future once. If that is not enough, nobody will ever wake it.
fn poll<T>(future: impl Future<Output = Result<T>>) -> Result<()> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result.map(drop),
        Poll::Pending => panic!("it waits for ever"),
    }
}

type Call = fn(Handles) -> Result<()>;

/// What a child may try with the handles of its parent. All of it has to fail.
const CALLS: [(&str, Call); 49] = [
    ("Partition::append", |all| {
        all.log.append([Record::new("child")]).wait().map(drop)
    }),
    ("Partition::append_with", |all| {
        all.log
            .append_with(Durability::Written, [Record::new("child")])
            .wait()
            .map(drop)
    }),
    ("Partition::append_if", |all| {
        all.log
            .append_if(2, [Record::new("child")])
            .wait()
            .map(drop)
    }),
    ("Partition::flush", |all| all.log.flush().wait()),
    ("Partition::read", |all| {
        all.log.read(0).next().expect("there is a record").map(drop)
    }),
    ("Partition::offset_for_time", |all| {
        all.log.offset_for_time(Timestamp::from_millis(0)).map(drop)
    }),
    ("Partition::last_record", |all| {
        all.log.last_record().map(drop)
    }),
    ("Partition::stats", |all| all.log.stats().map(drop)),
    ("Partition::recovery_report", |all| {
        all.log.recovery_report().map(drop)
    }),
    ("Partition::poll_readable", |all| {
        all.log
            .poll_readable(5, Durability::Durable, Waker::noop())
            .map(drop)
    }),
    ("Reader::readable", |all| all.log.read(5).readable().wait()),
    ("Partition::delete_records", |all| {
        all.log.delete_records(1).map(drop)
    }),
    ("Partition::truncate", |all| all.log.truncate(1).map(drop)),
    ("Partition::maintain", |all| all.log.maintain()),
    ("Partition::reopen", |all| all.log.reopen()),
    ("Partition::close", |all| all.log.close()),
    ("Topic::partition", |all| all.topic.partition(0).map(drop)),
    ("Broker::create_topic", |all| {
        all.broker.create_topic("u", TopicOptions::new()).map(drop)
    }),
    ("Broker::ensure_topic", |all| {
        all.broker.ensure_topic("t", TopicOptions::new()).map(drop)
    }),
    ("Broker::topic", |all| all.broker.topic("t").map(drop)),
    ("Broker::topics", |all| all.broker.topics().map(drop)),
    ("Broker::alter_topic", |all| {
        all.broker.alter_topic("t", |options| options.partitions(2))
    }),
    ("Broker::delete_topic", |all| all.broker.delete_topic("t")),
    ("Broker::stats", |all| all.broker.stats().map(drop)),
    ("Broker::groups", |all| all.broker.groups().map(drop)),
    ("Broker::describe_group", |all| {
        all.broker.describe_group("g").map(drop)
    }),
    ("Broker::delete_group", |all| all.broker.delete_group("g")),
    ("Broker::close", |all| all.broker.close()),
    ("Producer::send", |all| {
        all.producer
            .send(&all.topic, Record::new("child"))
            .map(drop)
    }),
    ("Producer::send with linger", |all| {
        all.lingering
            .send(&all.topic, Record::new("child"))
            .map(drop)
    }),
    ("Producer::flush", |all| all.lingering.flush().wait()),
    ("Producer::close", |all| all.lingering.close()),
    ("ConsumerOptions::build", |all| {
        all.broker
            .consumer()
            .group("h")
            .subscribe(["t"])
            .build()
            .map(drop)
    }),
    ("Consumer::poll of a member", |mut all| {
        all.member.poll(HOUR).map(drop)
    }),
    ("Consumer::poll", |mut all| all.single.poll(HOUR).map(drop)),
    ("Consumer::recv", |mut all| poll(all.single.recv())),
    ("Consumer::seek", |mut all| {
        all.single
            .seek(("t", 0), StartAt::Time(Timestamp::from_millis(0)))
    }),
    ("Consumer::commit", |all| all.member.commit().wait()),
    ("Consumer::committed", |all| {
        all.member.committed(("t", 0)).map(drop)
    }),
    ("Consumer::subscribe", |mut all| all.member.subscribe(["u"])),
    ("Consumer::close", |all| all.member.close()),
    ("the receipt of an append", |all| {
        all.appended.wait().map(drop)
    }),
    ("awaiting an append", |all| poll(all.appended)),
    ("the receipt of a lingering record", |all| {
        all.sent.wait().map(drop)
    }),
    ("awaiting a lingering record", |all| poll(all.sent)),
    ("the receipt of a flush", |all| all.flushed.wait()),
    ("awaiting a flush", |all| poll(all.flushed)),
    ("the receipt of a commit", |all| all.committed.wait()),
    ("awaiting a commit", |all| poll(all.committed)),
];

/// A child has its own copies of all handles, but none of the threads. Two writers would store different records at the same offsets.
#[test]
#[cfg_attr(qemu, ignore = "qemu ignores MADV_WIPEONFORK")]
fn a_forked_child_gets_an_error_from_each_call() {
    alone("forks::a_forked_child_gets_an_error_from_each_call", || {
        let (place, mut wrong) = (TempDir::new(), Vec::new());
        let mut all = Handles::open(&place).unwrap();
        let mut end = all.log.log_end_offset();
        for (name, call) in CALLS {
            // Nothing has synced these records yet.
            (all.appended, all.flushed) =
                (all.log.append([Record::new("parent")]), all.log.flush());
            all.committed = all.member.commit_offsets([(("t", 0), end % 2)]);
            end += 1;
            let (handles, child) = in_a_child_with(all, |all| match call(all) {
                Err(error)
                    if error.kind() == ErrorKind::Closed
                        && error.to_string().contains("before a fork") =>
                {
                    0
                }
                Err(error) => {
                    eprintln!("{name}: {error}");
                    1
                }
                Ok(()) => 2,
            });
            all = handles;
            match child {
                Some(0) => {}
                Some(1) => wrong.push(format!("{name} fails for another reason")),
                Some(2) => wrong.push(format!("{name} succeeds")),
                Some(_) => wrong.push(format!("{name} panics")),
                None => wrong.push(format!("{name} hangs")),
            }
        }
        // The parent goes on.
        all.sent.wait().unwrap();
        all.broker.close().unwrap();
        let log = Broker::open(&*place)
            .unwrap()
            .topic("t")
            .unwrap()
            .partition(0)
            .unwrap();
        assert_eq!(log.log_end_offset(), end + 1);
        assert!(wrong.is_empty(), "{wrong:#?}");
    });
}

/// Nothing would look at the files for a child that waits, because it has no background thread.
#[test]
#[cfg_attr(qemu, ignore = "qemu ignores MADV_WIPEONFORK")]
fn a_forked_child_cannot_follow_a_writer() {
    type Call = fn(&Broker, &Partition, &mut Consumer) -> Result<()>;
    let calls: [(&str, Call); 11] = [
        ("Partition::read", |_, log, _| {
            log.read(0).next().expect("there is a record").map(drop)
        }),
        ("Reader::readable", |_, log, _| poll(log.read(1).readable())),
        ("Partition::flush", |_, log, _| log.flush().wait()),
        ("Consumer::seek", |_, _, consumer| {
            consumer.seek(("t", 0), 0)
        }),
        ("Partition::stats", |_, log, _| log.stats().map(drop)),
        ("Partition::maintain", |_, log, _| log.maintain()),
        ("Partition::close", |_, log, _| log.close()),
        ("Consumer::poll", |_, _, consumer| {
            consumer.poll(Duration::ZERO).map(drop)
        }),
        ("Consumer::recv", |_, _, consumer| poll(consumer.recv())),
        ("Broker::topics", |broker, _, _| broker.topics().map(drop)),
        ("Broker::close", |broker, _, _| broker.close()),
    ];
    alone("forks::a_forked_child_cannot_follow_a_writer", || {
        let place = TempDir::new();
        let written = Broker::open(&*place)
            .unwrap()
            .create_topic("t", TopicOptions::new())
            .unwrap()
            .partition(0)
            .unwrap();
        written.append([Record::new("42")]).wait().unwrap();
        written.close().unwrap();
        let broker = Broker::open_read_only(&*place).unwrap();
        let log = broker.topic("t").unwrap().partition(0).unwrap();
        let mut consumer = broker.consumer().assign([("t", 0)]).build().unwrap();
        assert_eq!(consumer.poll(SECOND).unwrap().len(), 1);
        for (name, call) in calls {
            let is_refused = || {
                call(&broker, &log, &mut consumer)
                    .is_err_and(|error| error.to_string().contains("before a fork"))
            };
            assert_eq!(
                in_a_child_with(is_refused, |mut is_refused| is_refused().into()).1,
                Some(1),
                "{name}"
            );
        }
    });
}

/// A thread of the parent may hold any lock at the moment of the fork, and the work that is due belongs to the parent.
#[test]
#[cfg_attr(qemu, ignore = "qemu ignores MADV_WIPEONFORK")]
fn a_forked_child_does_none_of_the_work_of_its_parent() {
    alone(
        "forks::a_forked_child_does_none_of_the_work_of_its_parent",
        || {
            let (place, clock) = (TempDir::new(), Clock::manual(Timestamp::from_millis(0)));
            let broker = Broker::options()
                .maintenance(Maintenance::Manual)
                .clock(clock.clone())
                .open(&*place)
                .unwrap();
            broker.create_topic("t", TopicOptions::new()).unwrap();
            let (events, called) = std::sync::mpsc::channel();
            let member = broker
                .consumer()
                .group("g")
                .subscribe(["t"])
                .on_rebalance(move |_| _ = events.send(()));
            let mut member = member.build().unwrap();
            member.poll(Duration::ZERO).unwrap();
            called.try_recv().unwrap();
            let closes_quietly =
                |member: Consumer| (member.close().is_err() && called.try_recv().is_err()).into();
            let (mut member, child) = in_a_child_with(member, closes_quietly);
            assert_eq!(child, Some(1), "Consumer::close");

            // The member is woken when its automatic commit is due.
            let woken = Arc::new(Woken::default());
            broker
                .topic("t")
                .unwrap()
                .partition(0)
                .unwrap()
                .append([Record::new("42")])
                .wait()
                .unwrap();
            member.close().unwrap();
            member = broker
                .consumer()
                .group("g")
                .subscribe(["t"])
                .auto_commit_every(SECOND)
                .build()
                .unwrap();
            member.poll(Duration::ZERO).unwrap();
            assert!(
                member
                    .poll_recv(&mut Context::from_waker(&woken.clone().into()))
                    .is_pending()
            );
            clock.advance(SECOND);
            let wakes = || {
                broker.maintain();
                woken.0.load(Relaxed).into()
            };
            assert_eq!(
                (in_a_child_with((), |()| wakes()).1, wakes()),
                (Some(0), 1),
                "Broker::maintain"
            );
        },
    );
}

/// A service opens its log too early, and becomes a daemon: it forks, and the parent ends.
#[test]
#[cfg_attr(qemu, ignore = "qemu ignores MADV_WIPEONFORK")]
fn a_daemon_can_open_its_log_again() {
    alone("forks::a_daemon_can_open_its_log_again", || {
        let place = TempDir::new();
        let (data, forked, result) = (
            place.join("data"),
            place.join("forked"),
            place.join("result"),
        );
        let daemon = |all| {
            drop::<Handles>(all);
            let parent = rustix::process::getppid();
            std::fs::write(&forked, "").unwrap();
            wait_until("the parent has ended", || {
                rustix::process::getppid() != parent
            });
            let end = Broker::open(&data)
                .and_then(|broker| broker.topic("t")?.partition(0))
                .map(|log| log.log_end_offset());
            std::fs::write(&result, format!("{end:?}")).unwrap();
            0
        };
        let parent = || {
            let all = Handles::open(&data).unwrap();
            std::thread::scope(|scope| {
                // It ends with the parent, which does not wait for the daemon.
                scope.spawn(|| in_a_child_with(all, daemon));
                wait_until("the daemon runs", || forked.exists());
                exit_at_once()
            })
        };
        assert_eq!(in_a_child_with((), |()| parent()).1, Some(0));
        wait_until("the daemon has a result", || {
            std::fs::metadata(&result).is_ok_and(|file| file.len() > 0)
        });
        // What lingered in the parent is lost.
        assert_eq!(std::fs::read_to_string(&result).unwrap(), "Ok(2)");
    });
}

/// The other threads of the parent hold locks at the moment of the fork. In the child, nobody will release them.
#[test]
#[cfg_attr(qemu, ignore = "qemu ignores MADV_WIPEONFORK")]
fn a_child_that_is_forked_beside_busy_threads_can_end() {
    alone(
        "forks::a_child_that_is_forked_beside_busy_threads_can_end",
        || {
            let (place, is_over) = (TempDir::new(), AtomicBool::new(false));
            let broker = Broker::open(&*place).unwrap();
            let topic = broker
                .create_topic(
                    "t",
                    TopicOptions::new()
                        .partitions(4)
                        .durability(Durability::Written),
                )
                .unwrap();
            std::thread::scope(|scope| {
                for linger in [Duration::ZERO, Duration::from_micros(50)] {
                    let (broker, topic, is_over) = (&broker, &topic, &is_over);
                    scope.spawn(move || {
                        let producer = broker.producer().linger(linger).build().unwrap();
                        while !is_over.load(Relaxed) {
                            producer.send(topic, Record::new("x")).unwrap();
                        }
                    });
                    scope.spawn(move || {
                        while !is_over.load(Relaxed) {
                            let mut member = broker
                                .consumer()
                                .group("g")
                                .subscribe(["t"])
                                .build()
                                .unwrap();
                            member.poll(Duration::from_millis(1)).unwrap();
                            drop(member.commit());
                        }
                    });
                }
                for _ in 0..size(50, 500, 5000) {
                    let handles = (
                        broker
                            .consumer()
                            .group("g")
                            .subscribe(["t"])
                            .build()
                            .unwrap(),
                        broker.producer().linger(SECOND).build().unwrap(),
                        topic.partition(0).unwrap(),
                        topic.clone(),
                        broker.clone(),
                    );
                    let sent = handles.1.send(&topic, Record::new("x")).unwrap();
                    let (_, child) = in_a_child_with((handles, sent), |(handles, sent)| {
                        let is_refused = handles.2.append([Record::new("x")]).wait().is_err()
                            && handles.4.close().is_err();
                        drop((handles, sent));
                        i32::from(!is_refused)
                    });
                    assert_eq!(child, Some(0), "it hung, or it could write");
                }
                is_over.store(true, Relaxed);
            });
            broker.close().unwrap();
        },
    );
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

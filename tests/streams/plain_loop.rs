//! The results of processes have to be those of a plain loop over the sorted records.
//!
//! Several members of seven processes work on a simulated disk. They come, go, pause and panic, and
//! some run in threads. At random moments the program is killed or the power is cut.
//!
//! ```text
//!     clicks --> regroup --> by-page --+--> join ----> bills ---> silence --> alarms
//!        |          |         prices --+
//!        |          +--> bad           +--> minutes -> by-minute --+--> hours --> by-hour
//!        |                                                limits --+--> audit --> audits
//!        +-----> visits --> ends
//! ```

use crate::support::delay::vary_timing;
use crate::support::{repeat, size};
use crate::{at, read, text};
use annals::disk::{Fault, Operation, SimDisk};
use annals::streams::{OnError, Output, Process, ProcessOptions, State, Windows};
use annals::{
    Broker, Clock, Error, ErrorKind, Maintenance, Record, RecordRef, Result, TopicOptions,
};
use fastrand::Rng;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// The lengths of the windows and time-outs, in milliseconds. They are short, so that few records
/// fill many windows.
const MINUTE: i64 = 20;
const HOUR: i64 = 60;
const SILENCE: i64 = 25;

const PROCESSES: [&str; 7] = [
    "regroup", "join", "silence", "minutes", "hours", "audit", "visits",
];

fn millis(millis: i64) -> Duration {
    Duration::from_millis(millis as u64)
}

fn time(record: &RecordRef<'_>) -> i64 {
    record.timestamp().as_millis()
}

fn key<'a>(record: &RecordRef<'a>) -> &'a str {
    text(record.key().unwrap())
}

/// A word of the value. The user's records are `TIME WORD`.
fn word<'a>(record: &RecordRef<'a>, index: usize) -> &'a str {
    text(record.value()).split(' ').nth(index).unwrap()
}

/// Pages fall into two groups.
fn group_of(page: &str) -> &'static str {
    if page < "c" { "early" } else { "other" }
}

fn send(output: &mut Output<'_>, topic: &str, key: &str, value: String) {
    assert!(!output.is_late(), "{topic} {key} {value} is late");
    output.send(topic, Record::new(&value).key(key));
}

/// Numbers the clicks of a user, and sends them on by page. It fails after its work for "bad".
fn regroup(count: &mut u64, click: &RecordRef<'_>, output: &mut Output<'_>) -> Result<(), String> {
    *count += 1;
    // With long results, a checkpoint needs several batches, and a reader several reads.
    let spaces = if count.is_multiple_of(16) { 50_000 } else { 0 };
    let value = format!(
        "{} {}#{count}{}",
        time(click),
        key(click),
        " ".repeat(spaces)
    );
    send(output, "by-page", word(click, 1), value);
    match word(click, 1) {
        "bad" => Err("there is no such page".to_owned()),
        _ => Ok(()),
    }
}

/// Sends each record of a stream with the last value of a table.
fn join(
    table: &'static str,
    to: &'static str,
) -> impl Fn(&mut String, &RecordRef<'_>, &mut Output<'_>) {
    move |last, record, output| {
        if record.topic() == table {
            *last = word(record, 1).to_owned();
        } else {
            let value = format!("{} {} {last}", word(record, 0), word(record, 1));
            send(output, to, key(record), value);
        }
    }
}

/// What is the same for all members in one run.
#[derive(Clone)]
struct World {
    clock: Clock,
    /// The records have the time of the clock, and their event time only in the value.
    has_time_in_value: bool,
    /// At the end, the clock ends the last windows.
    is_finishing: bool,
    partitions: [u32; 4],
}

impl World {
    fn open(&self, disk: &SimDisk) -> Result<Broker> {
        let options = Broker::options().maintenance(Maintenance::Manual);
        let broker = options.clock(self.clock.clone()).open_in(disk.root())?;
        let topics: [&[&str]; 4] = [
            &["clicks"],
            &["by-page", "prices"],
            &["by-minute", "limits"],
            &["bills"],
        ];
        let results = ["bad", "alarms", "by-hour", "audits", "ends"];
        let topics = topics
            .into_iter()
            .zip(self.partitions)
            .chain([(&results[..], 1)]);
        for (names, partitions) in topics {
            for name in names {
                broker.ensure_topic(name, TopicOptions::new().partitions(partitions))?;
            }
        }
        Ok(broker)
    }

    fn options(&self, broker: &Broker, name: &str) -> ProcessOptions {
        let mut options = broker.process(name).checkpoint_every(millis(10));
        if self.has_time_in_value {
            options = options.event_time(|record| match record.header("annals.source") {
                Some(_) => Ok(record.timestamp()),
                None => Ok(at(word(record, 0).parse()?)),
            });
        }
        if self.is_finishing {
            options = options.idle_timeout(Duration::ZERO);
        }
        options
    }

    /// A member of a process. Its function panics once, after so many calls.
    fn member(&self, broker: &Broker, name: &str, mut calls_left: u32) -> Result<Box<dyn Member>> {
        let mut risk = move || {
            calls_left = calls_left.checked_sub(1).unwrap_or(u32::MAX);
            if calls_left == 0 {
                // Without the panic hook, which would print this each time.
                resume_unwind(Box::new(OnPurpose));
            }
        };
        let options = self.options(broker, name);
        Ok(match name {
            "regroup" => {
                let process = options.from(["clicks"]).to(["by-page"]).build(regroup)?;
                Box::new(process.on_error(OnError::DeadLetter("bad".into())))
            }
            "join" => {
                let join = join("prices", "bills");
                let options = options.from(["prices", "by-page"]);
                Box::new(options.build(move |price, record, output| {
                    join(price, record, output);
                    risk();
                })?)
            }
            "silence" => {
                let process = options.from(["bills"]).build(|_: &mut (), bill, output| {
                    output.set_timer(bill.timestamp() + millis(SILENCE));
                })?;
                Box::new(process.on_timer(move |page, _, now, output| {
                    send(output, "alarms", text(page), now.as_millis().to_string());
                    risk();
                }))
            }
            "minutes" => {
                let options = options.from(["by-page"]).to(["by-minute"]);
                let process = options.build(move |minutes: &mut Windows<u64>, click, _| {
                    *minutes.tumbling(millis(MINUTE), click.timestamp()) += 1;
                    risk();
                })?;
                Box::new(process.on_window(|page, minute, output| {
                    let (page, start) = (text(page), minute.start.as_millis());
                    let value = format!("{start}/{page} {}", minute.aggregate);
                    send(output, "by-minute", group_of(page), value);
                }))
            }
            "hours" => {
                let options = options.from(["by-minute"]);
                let process = options.build(|hours: &mut Windows<u64>, minute, _| {
                    let count: u64 = word(minute, 1).parse().unwrap();
                    *hours.tumbling(millis(HOUR), minute.timestamp()) += count;
                })?;
                Box::new(process.on_window(|group, hour, output| {
                    let value = format!("{} {}", hour.start.as_millis(), hour.aggregate);
                    send(output, "by-hour", text(group), value);
                }))
            }
            "audit" => Box::new(
                options
                    .from(["limits", "by-minute"])
                    .build(join("limits", "audits"))?,
            ),
            _ => {
                let options = options.from(["clicks"]);
                let process = options.build(|visits: &mut Windows<u64>, click, _| {
                    *visits.session(millis(SILENCE), click.timestamp()) += 1;
                })?;
                Box::new(
                    process.on_time(millis(MINUTE), |user, visits, now, output| {
                        for visit in visits.complete(now) {
                            let (start, now) = (visit.start.as_millis(), now.as_millis());
                            send(
                                output,
                                "ends",
                                text(user),
                                format!("{start} {} {now}", visit.aggregate),
                            );
                        }
                    }),
                )
            }
        })
    }

    /// Appends some records of the user, each later than all before. Not all become durable.
    fn append(&self, broker: &Broker, random: &mut Rng) -> Result<()> {
        for _ in 0..random.usize(1..8) {
            let pause = if random.u8(..16) == 0 { 150 } else { 8 };
            self.clock.advance(millis(random.i64(1..pause)));
            let page = random.choice(["a", "a", "b", "c", "d"]).unwrap();
            let user = format!("user{}", random.u8(..5));
            let number = random.u8(..).to_string();
            let (topic, key, word) = match random.u8(..20) {
                0..3 => ("prices", page, &*number),
                3..5 => ("limits", group_of(page), &*number),
                5 => ("clicks", &*user, "bad"),
                _ => ("clicks", &*user, page),
            };
            let now = self.clock.timestamp();
            let value = format!("{} {word}", now.as_millis());
            let timestamp = if self.has_time_in_value {
                at(random.i64(..))
            } else {
                now
            };
            let topic = broker.topic(topic)?;
            let log = topic.partition(topic.partition_for_key(key))?;
            drop(log.append([Record::new(&value).key(key).timestamp(timestamp)]));
        }
        Ok(())
    }

    /// Does random things until one fails. A member whose poll fails is polled again later.
    fn work(&self, broker: &Broker, disk: &SimDisk, random: &mut Rng) -> Result<()> {
        let operations = [Operation::Read, Operation::Open, Operation::Any];
        let failing = random.choice(operations).filter(|_| random.u8(..4) == 0);
        // A member with a small weight pauses for long.
        let mut members: Vec<(Box<dyn Member>, u8)> = Vec::new();
        for _ in 0..random.usize(1..120) {
            match random.u8(..100) {
                0..15 => self.append(broker, random)?,
                15..35 if members.len() < 12 => {
                    let name = random.choice(PROCESSES).unwrap();
                    let calls_left = if random.u8(..4) == 0 {
                        random.u32(1..30)
                    } else {
                        0
                    };
                    members.push((self.member(broker, name, calls_left)?, random.u8(..)));
                }
                35..37 if !members.is_empty() => members
                    .swap_remove(random.usize(..members.len()))
                    .0
                    .close()?,
                37..39 => drop(members.pop()),
                39..42 => broker.maintain(),
                _ if !members.is_empty() => {
                    let index = random.usize(..members.len());
                    let (member, weight) = &mut members[index];
                    if let Some(operation) = failing.filter(|_| random.u8(..4) == 0) {
                        disk.inject(Fault::new(operation).after(random.u64(..30)));
                    }
                    for _ in 0..random.u8(..=*weight).div_ceil(48) {
                        poll(member).map_or_else(assert_of_disk, drop);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Lets members run in threads of their own, while this one appends.
    fn work_in_threads(&self, broker: &Broker, random: &mut Rng) -> Result<()> {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for name in PROCESSES
                .into_iter()
                .chain(random.choose_multiple(PROCESSES, 3))
            {
                let (is_done, calls_left) = (&is_done, random.u32(..100));
                scope.spawn(move || -> Result<()> {
                    let mut member = self.member(broker, name, calls_left)?;
                    while !is_done.load(Relaxed) {
                        if poll(&mut member).inspect_err(|error| assert_of_disk(error.clone()))?
                            == 0
                        {
                            std::thread::yield_now();
                        }
                    }
                    Ok(())
                });
            }
            let appended = (0..random.usize(5..30)).try_for_each(|_| {
                vary_timing(Duration::from_micros(random.u64(..300)));
                self.append(broker, random)
            });
            is_done.store(true, Relaxed);
            appended
        })
    }

    /// Handles everything that is there, with the processes in a random order.
    fn finish(&mut self, broker: &Broker, random: &mut Rng) {
        for is_finishing in [false, true] {
            self.is_finishing = is_finishing;
            let member = |name| self.member(broker, name, 0).unwrap();
            let mut members = PROCESSES.map(member);
            random.shuffle(&mut members);
            // A poll that only fires timers returns 0, and can give work to a later process.
            let mut idle_rounds = 0;
            while idle_rounds < 4 {
                let count: usize = members.iter_mut().map(|member| poll(member).unwrap()).sum();
                idle_rounds = if count == 0 { idle_rounds + 1 } else { 0 };
            }
            if !is_finishing {
                assert_nothing_is_held_back(broker);
            }
            self.clock.advance(millis(10 * HOUR));
        }
    }
}

struct OnPurpose;

trait Member: Send {
    fn poll(&mut self) -> Result<usize>;
    fn close(self: Box<Self>) -> Result<()>;
}

impl<S: State> Member for Process<'static, S> {
    fn poll(&mut self) -> Result<usize> {
        Process::poll(self, Duration::ZERO)
    }

    fn close(self: Box<Self>) -> Result<()> {
        Process::close(*self)
    }
}

fn poll(member: &mut Box<dyn Member>) -> Result<usize> {
    match catch_unwind(AssertUnwindSafe(|| member.poll())) {
        Err(panic) if panic.is::<OnPurpose>() => Ok(1),
        polled => polled.unwrap_or_else(|panic| resume_unwind(panic)),
    }
}

/// Fails unless the error comes from the disk, or from a panic that `close` has met.
fn assert_of_disk(error: Error) {
    let is_of_disk = matches!(error.kind(), ErrorKind::Io | ErrorKind::Poisoned);
    assert!(
        is_of_disk || error.to_string().contains("no message"),
        "{error:?}"
    );
}

/// An input of the user that is read to its end holds nobody back, also without `idle_timeout`.
fn assert_nothing_is_held_back(broker: &Broker) {
    for name in PROCESSES {
        let Ok(group) = broker.describe_group(name) else {
            continue;
        };
        for partition in group.partitions {
            assert!(
                partition.lag().is_none_or(|lag| lag == 0),
                "{name}: {partition:?}"
            );
        }
    }
}

/// For each topic and key, the values in their order.
type Results = BTreeMap<(&'static str, String), Vec<String>>;

/// The plain loop. It goes through each millisecond: first the timers, then the record.
fn expected(broker: &Broker) -> Results {
    let mut records = BTreeMap::new();
    for topic in ["clicks", "prices", "limits"] {
        read(&broker.topic(topic).unwrap(), |record| {
            let time: i64 = word(&record, 0).parse().unwrap();
            records.insert(
                time,
                (topic, key(&record).to_owned(), word(&record, 1).to_owned()),
            );
        });
    }
    let mut results = Results::new();
    let mut send = |topic, key: &str, value| {
        results
            .entry((topic, key.to_owned()))
            .or_default()
            .push(value)
    };
    let mut click_counts = BTreeMap::<String, u64>::new();
    let mut tables = BTreeMap::<String, String>::new();
    let mut alarms = BTreeMap::<String, i64>::new();
    let mut minute = BTreeMap::<String, u64>::new();
    let mut hour = BTreeMap::<&str, u64>::new();
    // For each user, the start, end and clicks of the visits that are not sent.
    let mut visits = BTreeMap::<String, Vec<(i64, i64, u64)>>::new();
    let last_time = records.last_key_value().map_or(0, |(time, _)| *time);
    for now in 0..last_time + 2 * HOUR {
        for (page, _) in alarms.iter().filter(|(_, due)| **due == now) {
            send("alarms", page, now.to_string());
        }
        if now % MINUTE == 0 {
            for (page, count) in std::mem::take(&mut minute) {
                let (group, value) = (group_of(&page), format!("{}/{page} {count}", now - MINUTE));
                let limit = tables.get(group).map_or("", String::as_str);
                send("audits", group, format!("{value} {limit}"));
                send("by-minute", group, value);
                *hour.entry(group).or_default() += count;
            }
            for (user, visits) in &mut visits {
                for (start, _, count) in visits.extract_if(.., |(_, end, _)| *end <= now) {
                    send("ends", user, format!("{start} {count} {now}"));
                }
            }
        }
        if now % HOUR == 0 {
            for (group, count) in std::mem::take(&mut hour) {
                send("by-hour", group, format!("{} {count}", now - HOUR));
            }
        }
        let Some((topic, key, word)) = records.remove(&now) else {
            continue;
        };
        if topic != "clicks" {
            tables.insert(key, word);
            continue;
        }
        let visits = visits.entry(key.clone()).or_default();
        match visits.last_mut() {
            Some((_, end, count)) if now < *end => (*end, *count) = (now + SILENCE, *count + 1),
            _ => visits.push((now, now + SILENCE, 1)),
        }
        if word == "bad" {
            send("bad", &key, format!("{now} bad"));
            continue;
        }
        let count = click_counts.entry(key.clone()).or_default();
        *count += 1;
        let price = tables.get(&word).map_or("", String::as_str);
        send("bills", &word, format!("{now} {key}#{count} {price}"));
        alarms.insert(word.clone(), now + SILENCE);
        *minute.entry(word).or_default() += 1;
    }
    results
}

fn check(broker: &Broker) {
    let mut expected = expected(broker);
    let mut found = Results::new();
    for topic in [
        "bad",
        "bills",
        "alarms",
        "by-minute",
        "by-hour",
        "audits",
        "ends",
    ] {
        read(&broker.topic(topic).unwrap(), |record| {
            let values = found.entry((topic, key(&record).to_owned())).or_default();
            values.push(text(record.value()).to_owned());
        });
    }
    // Several tasks send to one key of "by-minute". Their results for one minute have equal times.
    for ((topic, _), values) in expected.iter_mut().chain(&mut found) {
        if ["by-minute", "audits"].contains(topic) {
            values.sort();
        }
    }
    for key in expected.keys().chain(found.keys()) {
        assert_eq!(found.get(key), expected.get(key), "{key:?}");
    }
}

fn run(seed: u64) -> u64 {
    let random = &mut Rng::with_seed(seed);
    // Ids of topics and salts of segments come from here.
    fastrand::seed(seed);
    let mut world = World {
        clock: Clock::manual(at(0)),
        has_time_in_value: random.bool(),
        is_finishing: false,
        partitions: [(); 4].map(|()| random.u32(1..4)),
    };
    let mut disk = SimDisk::new(seed);
    let broker = world.open(&disk).unwrap();
    for name in ["regroup", "minutes"] {
        // The joins have to know of these before they begin.
        world.member(&broker, name, 0).unwrap();
    }
    drop(broker);
    for _ in 0..random.u8(1..4) {
        if random.u8(..4) > 0 {
            disk.stop_after(random.u64(..1500));
        }
        if random.u8(..8) == 0 {
            disk.inject(Fault::new(Operation::Sync).after(random.u64(..100)));
        }
        let worked = world.open(&disk).and_then(|broker| match random.u8(..25) {
            0 => world.work_in_threads(&broker, random),
            _ => world.work(&broker, &disk, random),
        });
        worked.unwrap_or_else(assert_of_disk);
        disk = if random.bool() {
            disk.after_kill()
        } else {
            disk.after_power_cut()
        };
    }
    let broker = world.open(&disk).unwrap();
    world.finish(&broker, random);
    check(&broker);
    1
}

#[test]
fn pauses_and_crashes_change_no_result() {
    repeat(
        "runs of stream processes beside a plain loop",
        size(8, 150, 100_000),
        run,
    );
}

//! Counts the flights of each airport and hour, in a program that is killed again and again.
//!
//! The flights are JSON, with their time in the value. A first process regroups them by airport,
//! and a second one counts them. The counts equal those of a plain loop.
//!
//!     cargo run --release --example hourly

use annals::streams::{Output, Windows};
use annals::{Broker, Record, RecordRef, Timestamp, TopicOptions};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const LINES: &str = include_str!("data/flights-2013-01.csv");
const HOUR: Duration = Duration::from_secs(3600);

#[derive(Serialize, Deserialize)]
struct Flight {
    scheduled: String,
    origin: String,
}

fn by_airport(_: &mut (), record: &RecordRef<'_>, output: &mut Output<'_>) -> Result<()> {
    let flight: Flight = record.json()?;
    output.send(
        "by-airport",
        Record::new(record.value()).key(&flight.origin),
    );
    Ok(())
}

fn count(hours: &mut Windows<u64>, flight: &RecordRef<'_>, _: &mut Output<'_>) {
    *hours.tumbling(HOUR, flight.timestamp()) += 1;
}

/// The program that is killed. It prints a line after each piece of work.
fn work(broker: &Broker) -> Result<()> {
    let counts = broker.topic("counts")?.typed::<(Timestamp, u64)>();
    let options = |name| broker.process(name).checkpoint_every(Duration::ZERO);
    let mut first = options("regroup")
        .from(["flights"])
        .event_time(|flight| Ok(flight.json::<Flight>()?.scheduled.parse()?))
        .build(by_airport)?;
    // No flight comes after the last hour, so the clock has to close that window.
    let second = options("count")
        .from(["by-airport"])
        .idle_timeout(Duration::ZERO);
    let mut second = second.build(count)?.on_window(|airport, hour, output| {
        output.send_event(&counts, airport, &(hour.start, hour.aggregate));
    });
    while first.poll(Duration::ZERO)? + second.poll(Duration::ZERO)? > 0 {
        println!("working");
    }
    Ok(())
}

fn main() -> Result<()> {
    if let Some(directory) = std::env::args().nth(1) {
        return work(&Broker::open(directory)?);
    }
    let directory = std::env::temp_dir().join(format!("annals-hourly-{}", std::process::id()));
    let broker = Broker::open(&directory)?;
    let topic = |name, count| broker.create_topic(name, TopicOptions::new().partitions(count));
    let flights = topic("flights", 4)?.typed::<Flight>();
    topic("by-airport", 3)?;
    topic("counts", 1)?;
    let producer = broker.producer().linger(Duration::from_millis(5)).build()?;
    let mut expected = BTreeMap::<_, u64>::new();
    for line in LINES.lines().skip(1) {
        let fields: Vec<_> = line.split(',').collect();
        let (scheduled, origin) = (format!("{}:00Z", fields[0]), fields[4].to_owned());
        let hour: Timestamp = format!("{}:00:00Z", &scheduled[..13]).parse()?;
        *expected.entry((origin.clone(), hour)).or_default() += 1;
        producer.send_event(&flights, fields[3], &Flight { scheduled, origin })?;
    }
    broker.close()?;

    let mut kill_count = 0;
    loop {
        let mut worker = Command::new(std::env::current_exe()?);
        let mut worker = worker.arg(&directory).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(worker.stdout.take().expect("it is piped")).lines();
        if lines.next().is_none() {
            assert!(worker.wait()?.success());
            break;
        }
        std::thread::sleep(Duration::from_millis(3));
        worker.kill()?;
        worker.wait()?;
        kill_count += 1;
    }

    let mut found = Vec::new();
    for records in Broker::open(&directory)?
        .topic("counts")?
        .partition(0)?
        .read(0)
    {
        for record in &records? {
            let airport = String::from_utf8_lossy(record.key().unwrap_or_default());
            let (hour, count) = record.json()?;
            found.push(((airport.into_owned(), hour), count));
        }
    }
    found.sort();
    assert!(found.iter().cloned().eq(expected));
    println!(
        "{} counts, each right and there once, after {kill_count} kills",
        found.len()
    );
    Ok(std::fs::remove_dir_all(directory)?)
}

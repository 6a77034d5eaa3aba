//! Real-time ETL: lines of text become flights with the names of their airlines.
//!
//!     cargo run --release --example enrich

use annals::streams::Output;
use annals::{Broker, Record, RecordRef, Result, Timestamp, TopicOptions};
use std::time::Duration;

const LINES: &str = include_str!("data/flights-2013-01.csv");
const CARRIERS: &str = include_str!("data/carriers.csv");

fn field(line: &[u8], number: usize) -> &str {
    let line = std::str::from_utf8(line).unwrap_or_default();
    line.split(',').nth(number).unwrap_or_default()
}

fn has_arrived(line: &[u8]) -> bool {
    field(line, 7).parse::<i32>().is_ok()
}

/// Drops flights that never arrived. Forwards the others, with their airline's code as the key.
fn clean(_: &mut (), line: &RecordRef<'_>, output: &mut Output<'_>) {
    if has_arrived(line.value()) {
        let code = field(line.value(), 1);
        output.send("flights", Record::new(line.value()).key(code));
    }
}

/// Joins each flight with the name that its airline had at that time.
fn join(name: &mut String, record: &RecordRef<'_>, output: &mut Output<'_>) {
    if record.topic() == "airlines" {
        *name = String::from_utf8_lossy(record.value()).into_owned();
    } else {
        let delay = field(record.value(), 7);
        output.send("delays", Record::new(&format!("{name}: {delay} minutes")));
    }
}

fn main() -> Result<()> {
    let broker = Broker::options().open_in_memory()?;
    let topic = |name, count| broker.create_topic(name, TopicOptions::new().partitions(count));
    let (lines, airlines) = (topic("lines", 4)?, topic("airlines", 3)?);
    let (_flights, delays) = (topic("flights", 3)?, topic("delays", 1)?);
    let producer = broker.producer().linger(Duration::from_millis(5)).build()?;
    for (code, name) in CARRIERS
        .lines()
        .skip(1)
        .flat_map(|line| line.split_once(','))
    {
        // The names are older than all flights.
        let since = Timestamp::from_millis(0);
        producer.send(&airlines, Record::new(name).key(code).timestamp(since))?;
    }
    for line in LINES.lines().skip(1) {
        producer.send(&lines, Record::new(line))?;
    }
    producer.close()?;

    let first = broker.process("clean").from(["lines"]).to(["flights"]);
    let second = broker.process("join").from(["airlines", "flights"]);
    let (mut first, mut second) = (first.build(clean)?, second.build(join)?);
    while first.poll(Duration::ZERO)? + second.poll(Duration::ZERO)? > 0 {}

    let mut found = Vec::new();
    for records in delays.partition(0)?.read(0) {
        for record in &records? {
            found.push(String::from_utf8_lossy(record.value()).into_owned());
        }
    }
    let arrived = LINES.lines().filter(|line| has_arrived(line.as_bytes()));
    assert_eq!(found.len(), arrived.count());
    assert!(found.iter().all(|delay| !delay.starts_with(':')));
    println!("{} flights, for example {}", found.len(), found[0]);
    broker.close()
}

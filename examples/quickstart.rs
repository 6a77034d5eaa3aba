//! Stores the flights that left New York in January 2013 in a topic, durably, and reads them back.
//!
//!     cargo run --example quickstart [DIRECTORY]
//!
//! Run it again, and it appends nothing. Kill it half-way, and the next run appends what is
//! missing.

use annals::{Broker, Record, Result, TopicOptions};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const FLIGHTS: &str = include_str!("data/flights-2013-01.csv");

fn main() -> Result<()> {
    let directory = std::env::args_os()
        .nth(1)
        .unwrap_or_else(|| std::env::temp_dir().join("annals-quickstart").into());
    let broker = Broker::open(directory)?;
    let topic = broker.ensure_topic("flights", TopicOptions::new().partitions(3))?;
    let partitions = (0..3)
        .map(|number| topic.partition(number))
        .collect::<Result<Vec<_>>>()?;

    // Each partition stores its flights in order, so its end offset says how many to skip.
    let mut present: Vec<_> = partitions
        .iter()
        .map(|partition| partition.log_end_offset())
        .collect();
    let (before, started) = (present.iter().sum::<u64>(), Instant::now());
    let producer = broker.producer().linger(Duration::from_millis(5)).build()?;
    for flight in FLIGHTS.lines().skip(1) {
        let carrier = flight.split(',').nth(1).unwrap_or_default();
        let present = &mut present[topic.partition_for_key(carrier.as_bytes()) as usize];
        if *present > 0 {
            *present -= 1;
        } else {
            producer.send(&topic, Record::new(flight).key(carrier))?;
        }
    }
    // When `close` returns, all flights are durable.
    producer.close()?;
    println!(
        "{} flights stored in {:.0?}, and {before} were there before\n",
        27_004 - before,
        started.elapsed()
    );

    let mut consumer = broker
        .consumer()
        .assign((0..3).map(|number| (&topic, number)))
        .build()?;
    // For each carrier: its flights, those that never left, and the delay of the others in minutes.
    let (mut count, mut carriers) = (0, BTreeMap::<String, (u32, u32, f64)>::new());
    while count < 27_004 {
        for record in &consumer.poll(Duration::from_secs(1))? {
            count += 1;
            let carrier = String::from_utf8_lossy(record.key().unwrap_or_default());
            let (flights, cancelled, minutes) = carriers.entry(carrier.into()).or_default();
            *flights += 1;
            let flight = String::from_utf8_lossy(record.value());
            match flight
                .split(',')
                .nth(6)
                .and_then(|delay| delay.parse::<f64>().ok())
            {
                Some(delay) => *minutes += delay,
                None => *cancelled += 1,
            }
        }
    }
    println!("carrier   flights   cancelled   minutes late, on average");
    for (carrier, (flights, cancelled, minutes)) in &carriers {
        println!(
            "{carrier:7}{flights:10}{cancelled:12}{:11.0}",
            minutes / f64::from((flights - cancelled).max(1))
        );
    }
    assert_eq!(
        (
            count,
            carriers.values().map(|(_, cancelled, _)| cancelled).sum()
        ),
        (27_004, 521)
    );
    broker.close()
}

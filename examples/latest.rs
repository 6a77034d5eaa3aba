//! Where is each aircraft? A topic keeps only its last flight, and a table has the answers in
//! memory.
//!
//!     cargo run --release --example latest

use annals::{Broker, Compaction, Maintenance, Record, Result, Table, TopicOptions};
use std::time::Duration;

const FLIGHTS: &str = include_str!("data/flights-2013-01.csv");

fn main() -> Result<()> {
    // By default, a background thread compacts topics. This example calls `maintain` instead, so
    // that compaction is done before the program ends.
    let broker = Broker::options()
        .maintenance(Maintenance::Manual)
        .open_in_memory()?;
    let a_day = Duration::from_secs(86_400);
    let options = TopicOptions::new()
        .compaction(Compaction::ByKey(a_day))
        .segment_bytes_max(64 << 10);
    let places = broker.create_topic("places", options)?;

    let producer = broker.producer().build()?;
    for flight in FLIGHTS.lines().skip(1) {
        let fields: Vec<_> = flight.split(',').collect();
        let (aircraft, destination) = (fields[3], fields[5]);
        if aircraft != "NA" {
            producer.send(&places, Record::new(destination).key(aircraft))?;
        }
    }
    // This aircraft was sold. A record without a value deletes its key.
    producer.send(&places, Record::tombstone().key("N14228"))?;
    producer.close()?;

    let log = places.partition(0)?;
    let before = log.stats()?.disk_bytes;
    broker.maintain();
    let after = log.stats()?.disk_bytes;

    let table = Table::open(&places)?;
    let place = |aircraft| {
        table
            .latest(aircraft)
            .map(|place| place.escape_ascii().to_string())
    };
    println!(
        "{} aircraft. N24211 is in {}",
        table.len(),
        place("N24211").unwrap_or_default()
    );
    println!(
        "the topic takes {} KiB, and not {} KiB",
        after >> 10,
        before >> 10
    );
    assert_eq!(
        (place("N24211").as_deref(), place("N14228")),
        (last_destination("N24211"), None)
    );
    assert!(after < before / 2);
    broker.close()
}

/// Computes the expected answer directly from the text.
fn last_destination(aircraft: &str) -> Option<&'static str> {
    let flights = FLIGHTS
        .lines()
        .rev()
        .map(|flight| flight.split(',').collect::<Vec<_>>());
    flights
        .into_iter()
        .find(|fields| fields[3] == aircraft)
        .map(|fields| fields[5])
}

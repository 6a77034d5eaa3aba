//! What do real records cost? `cargo bench --bench flights` encodes and reads the 27,004 flights of
//! the examples.
//!
//! The other benches use equal values without keys. Here records differ in length, and get a key, a
//! time of their own and a header, one after the other. The row `copy` is the limit: it only copies
//! the values. Criterion compares each run with the one before.

use annals::{
    Batch, Broker, Durability, Header, Maintenance, Partition, Record, Result, Timestamp,
    TopicOptions,
};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use std::hint::black_box;
use std::time::Duration;

const FLIGHTS: &str = include_str!("../examples/data/flights-2013-01.csv");
const HEADERS: [Header<'static>; 1] = [Header {
    name: "format",
    value: Some(b"csv"),
}];
const BATCH: usize = 100;

/// The flights as records with more and more parts.
fn kinds() -> [(&'static str, Vec<Record<'static>>); 4] {
    let lines = || FLIGHTS.lines().skip(1);
    let values = lines().map(Record::new);
    let keys = lines().map(|line| {
        Record::new(line).key(line.split(',').nth(1).expect("a line has several fields"))
    });
    // A flight leaves every 100 seconds.
    let times = keys
        .clone()
        .zip(0..)
        .map(|(record, number)| record.timestamp(Timestamp::from_millis(number * 100_000)));
    let headers = times.clone().map(|record| record.headers(&HEADERS));
    [
        ("values", values.collect()),
        ("keys", keys.collect()),
        ("times", times.collect()),
        ("headers", headers.collect()),
    ]
}

fn encode(criterion: &mut Criterion) {
    let (mut group, kinds) = (criterion.benchmark_group("encode"), kinds());
    group.throughput(Throughput::Elements(kinds[0].1.len() as u64));
    let mut bytes = Vec::new();
    group.bench_function("copy", |bencher| {
        bencher.iter(|| {
            for records in kinds[0].1.chunks(BATCH) {
                records
                    .iter()
                    .for_each(|record| bytes.extend_from_slice(record.value.unwrap_or_default()));
                black_box(&mut bytes).clear();
            }
        });
    });
    let mut batch = Batch::new();
    for (name, records) in &kinds {
        group.bench_function(*name, |bencher| {
            bencher.iter(|| {
                for records in records.chunks(BATCH) {
                    records.iter().for_each(|record| batch.push(record));
                    black_box(&mut batch).clear();
                }
            });
        });
    }
}

fn read(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("read");
    for (name, records) in kinds() {
        let log = store(&records).expect("the disk in memory does not fail");
        let expected: usize = records
            .iter()
            .map(|record| record.value.map_or(0, <[u8]>::len))
            .sum();
        group.throughput(Throughput::Elements(records.len() as u64));
        group.bench_function(name, |bencher| {
            bencher.iter(|| assert_eq!(values_len(&log).ok(), Some(expected)))
        });
    }
}

/// What does it cost to get records one by one, owned, and to acknowledge each? `poll` is the
/// limit.
fn consume(criterion: &mut Criterion) {
    let [_, (_, records), ..] = kinds();
    let options = Broker::options().maintenance(Maintenance::Manual);
    let broker = options.open_in_memory().expect("it is in memory");
    let topic = broker.create_topic("flights", TopicOptions::new()).unwrap();
    let log = topic.partition(0).unwrap();
    for batch in records.chunks(BATCH) {
        log.append(batch).wait().unwrap();
    }
    let (count, options) = (records.len(), broker.consumer().assign([("flights", 0)]));

    let mut group = criterion.benchmark_group("consume");
    group.throughput(Throughput::Elements(count as u64));
    group.bench_function("poll", |bencher| {
        bencher.iter(|| {
            let (mut consumer, mut left) = (options.clone().build().unwrap(), count);
            while left > 0 {
                for record in &consumer.poll(Duration::ZERO).unwrap() {
                    black_box(record.value());
                    left -= 1;
                }
            }
        });
    });
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let runtime = runtime.expect("it needs nothing from the system");
    group.bench_function("stream", |bencher| {
        bencher.iter(|| {
            let mut stream = options.clone().stream().unwrap();
            runtime.block_on(async {
                for _ in 0..count {
                    let delivery = stream.next().await.unwrap().unwrap();
                    black_box(delivery.value());
                    delivery.ack();
                }
            });
        });
    });
}

fn store(records: &[Record<'_>]) -> Result<Partition> {
    let log = Partition::options()
        .maintenance(Maintenance::Manual)
        .open_in(annals::disk::SimDisk::new(1).root())?;
    records
        .chunks(BATCH)
        .for_each(|records| drop(log.append_with(Durability::Written, records.iter().copied())));
    log.flush().wait().map(|()| log)
}

fn values_len(log: &Partition) -> Result<usize> {
    log.read(0)
        .map(|records| {
            Ok(records?
                .iter()
                .map(|record| record.value().len())
                .sum::<usize>())
        })
        .sum()
}

criterion_group!(benches, encode, read, consume);
criterion_main!(benches);

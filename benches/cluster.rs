//! What a cluster costs: three brokers compared with a single broker. `cargo bench --features
//! cluster --bench cluster` prints the table of `docs/cluster.md` in some minutes.
//!
//! All brokers are in this process and on one disk, so only the ratios mean something. Each append
//! waits for the disk. The writers are on one broker, and their records go to leaders on all of
//! them.

#[allow(unreachable_pub, reason = "nothing outside can use a benchmark")]
#[path = "../tests/support/ports.rs"]
mod ports;

use annals::cluster::Cluster;
use annals::{Broker, BrokerOptions, Record, Result, TopicOptions};
use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

const VALUE: [u8; 100] = [7; 100];
const ROUNDS: usize = 3;
const ROUND: Duration = Duration::from_secs(3);

struct Work {
    name: &'static str,
    writers: u32,
    partitions: u32,
    batch: usize,
}

const WORK: [Work; 4] = [
    Work {
        name: "1 writer",
        writers: 1,
        partitions: 1,
        batch: 1,
    },
    Work {
        name: "64 writers, 1 partition",
        writers: 64,
        partitions: 1,
        batch: 1,
    },
    Work {
        name: "100 writers, 100 partitions",
        writers: 100,
        partitions: 100,
        batch: 1,
    },
    Work {
        name: "16 writers, 4 partitions, batches of 100",
        writers: 16,
        partitions: 4,
        batch: 100,
    },
];

fn main() -> Result<()> {
    let directory = std::env::temp_dir().join(format!("annals-bench-{}", std::process::id()));
    let addresses = [(); 3].map(|()| ports::reserve_address());
    let open = |number: usize| {
        let cluster = Cluster::tcp(number as u32, &addresses[number - 1]).peers(&addresses);
        BrokerOptions::new()
            .cluster(cluster)
            .open(directory.join(number.to_string()))
    };
    let alone = Broker::open(directory.join("alone"))?;
    let brokers = thread::scope(|scope| {
        [1, 2, 3]
            .map(|number| scope.spawn(move || open(number)))
            .map(|thread| thread.join())
    });
    let [first, second, third] = brokers.map(|broker| broker.expect("no broker panics"));
    let (first, _second, third) = (first?, second?, third?);

    println!("| records of 100 bytes | alone | three brokers |\n|---|---|---|");
    for work in &WORK {
        let mut figures = [Vec::new(), Vec::new()];
        for round in 0..ROUNDS {
            for (broker, figures) in [&alone, &first].into_iter().zip(&mut figures) {
                figures.push(measure(broker, work, round)?);
            }
        }
        let [alone, cluster] = figures.map(|mut figures| {
            figures.sort_by(|one, other| one.0.total_cmp(&other.0));
            let (rate, median) = figures[ROUNDS / 2];
            format!("{rate:.0} a second, median {median:.1?}")
        });
        println!("| {} | {alone} | {cluster} |", work.name);
    }

    let before = processor_time();
    thread::sleep(Duration::from_secs(10));
    println!(
        "\nEach idle broker takes {:.2} % of a core.",
        (processor_time() - before).as_secs_f64() * 10.0 / 3.0
    );

    third.close()?;
    let topic = first.create_topic("away", TopicOptions::new().partitions(3))?;
    let producer = first.producer().linger(Duration::from_millis(5)).build()?;
    // A thousand records a second, for an hour.
    for number in 0..3_600_000 {
        producer.send_to(&topic, number % 3, Record::new(&VALUE))?;
    }
    producer.close()?;
    let returned = Instant::now();
    let third = open(3)?;
    for partition in 0..3 {
        while third
            .topic("away")
            .and_then(|topic| topic.partition(partition))
            .map_or(0, |log| log.log_end_offset())
            < 1_200_000
        {
            thread::sleep(Duration::from_millis(10));
        }
    }
    println!(
        "After an hour away with 1,000 records a second, a broker has everything after {:.1?}.",
        returned.elapsed()
    );
    fs::remove_dir_all(&directory)?;
    Ok(())
}

/// Returns the rate of records, and the median time of an append.
fn measure(broker: &Broker, work: &Work, round: usize) -> Result<(f64, Duration)> {
    let name = format!("{}-{}-{round}", work.writers, work.partitions);
    let topic = broker.create_topic(&name, TopicOptions::new().partitions(work.partitions))?;
    let write = |writer: u32| {
        let (log, started, mut times) = (
            topic.partition(writer % work.partitions)?,
            Instant::now(),
            Vec::new(),
        );
        while started.elapsed() < ROUND {
            let begun = Instant::now();
            log.append((0..work.batch).map(|_| Record::new(&VALUE)))
                .wait()?;
            times.push(begun.elapsed());
        }
        Ok(times)
    };
    let times = thread::scope(|scope| {
        let writers: Vec<_> = (0..work.writers)
            .map(|writer| scope.spawn(move || write(writer)))
            .collect();
        writers
            .into_iter()
            .map(|writer| writer.join().expect("no writer panics"))
            .collect::<Result<Vec<_>>>()
    })?;
    let mut times = times.concat();
    times.sort();
    broker.delete_topic(&name)?;
    Ok((
        (times.len() * work.batch) as f64 / ROUND.as_secs_f64(),
        times[times.len() / 2],
    ))
}

/// The processor time that this process has used so far, user and system.
fn processor_time() -> Duration {
    let stat = fs::read_to_string(Path::new("/proc/self/stat")).unwrap_or_default();
    // The name of the program ends with the last bracket. The two figures are in hundredths of a
    // second.
    let ticks = stat
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split(' ')
        .skip(12)
        .take(2);
    Duration::from_millis(
        10 * ticks
            .filter_map(|ticks| ticks.parse::<u64>().ok())
            .sum::<u64>(),
    )
}

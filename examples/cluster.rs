//! Three brokers in one program. The leader is killed while flights are sent, and the report is
//! still complete.
//!
//! `cargo run --features cluster --example cluster`

use annals::cluster::{Cluster, MemoryNetwork};
use annals::{Broker, Record, TopicOptions};
use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, thread};

const FLIGHTS: &str = include_str!("data/flights-2013-01.csv");

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = std::env::temp_dir().join(format!("annals-cluster-{}", std::process::id()));
    let network = MemoryNetwork::new(); // between machines: `Cluster::tcp(number, address)`
    let open = |number: u32| {
        let address = number.to_string();
        let cluster =
            Cluster::new(number, &address, network.transport(&address)).peers(["1", "2", "3"]);
        let broker = Broker::options()
            .cluster(cluster.clone())
            .open(root.join(address))?;
        Ok::<_, annals::Error>((cluster, broker))
    };
    // Opening returns when the brokers have found each other, so all three are opened at once.
    let brokers = thread::scope(|scope| {
        [1, 2, 3]
            .map(|number| scope.spawn(move || open(number)))
            .map(|thread| thread.join())
    });
    let mut brokers = brokers
        .into_iter()
        .map(|opened| opened.expect("no panic"))
        .collect::<Result<Vec<_>, _>>()?;

    let leader = brokers[0]
        .0
        .describe()?
        .leader()
        .map_or(1, |leader| leader.number);
    let (_, victim) = brokers.remove(leader as usize - 1);
    let (cluster, broker) = &brokers[0];
    let flights = broker.create_topic("flights", TopicOptions::new().partitions(3))?;
    let producer = broker.producer().linger(Duration::from_millis(5)).build()?;

    let mut victim = Some(victim);
    let mut sent = 0;
    for line in FLIGHTS.lines().skip(1) {
        let carrier = line.split(',').nth(1).ok_or("a line has no carrier")?;
        producer.send(&flights, Record::new(line).key(carrier))?;
        sent += 1;
        if sent == 10_000 {
            drop(victim.take());
            println!("broker {leader} was the leader, and is gone after {sent} flights");
        }
    }
    producer.flush().wait()?;

    let mut report = BTreeMap::<String, u32>::new();
    let mut consumer = broker
        .consumer()
        .group("report")
        .subscribe(["flights"])
        .build()?;
    while report.values().sum::<u32>() < sent {
        for record in &consumer.poll(Duration::from_secs(5))? {
            *report
                .entry(String::from_utf8_lossy(record.key().unwrap_or_default()).into_owned())
                .or_default() += 1;
        }
    }
    consumer.commit().wait()?;
    println!("{report:?}");
    println!(
        "broker {:?} leads now",
        cluster.describe()?.leader().map(|leader| leader.number)
    );
    assert_eq!(report.values().sum::<u32>(), sent);
    fs::remove_dir_all(&root)?;
    Ok(())
}

//! A device stores its readings on its own disk, and forwards them to a central Kafka whenever that
//! can be reached.
//!
//!     cargo run -p uplink                      # starts a stand-in for Kafka
//!     cargo run -p uplink -- localhost:9092    # or uses your own
//!
//! Each reading arrives at least once, and in order. After a crash or an outage, the last ones can
//! arrive again. Their keys and timestamps are then the same.

use annals::kafka::KafkaServer;
use annals::{Broker, ErrorKind, Record, Result, StartAt, TopicOptions};
use std::net::TcpListener;
use std::time::Duration;
use std::{env, fs, process};

const READINGS: &str = "readings";

/// Stores readings. This needs no network.
fn measure(device: &Broker, name: &str, numbers: std::ops::Range<u32>) -> Result<()> {
    let readings = device.ensure_topic(READINGS, TopicOptions::new())?;
    let producer = device.producer().build()?;
    for number in numbers {
        producer.send(&readings, Record::new(&number.to_string()).key(name))?;
    }
    producer.close()
}

/// Forwards what has not been forwarded yet, and returns the count. A real device calls this in a
/// loop, with a pause.
fn forward(device: &Broker, addresses: &str) -> Result<usize> {
    // For TLS and a login, use `annals::client::ClientOptions`.
    let center = Broker::connect(addresses)?;
    let target = center.topic(READINGS)?;
    let producer = center.producer().linger(Duration::from_secs(1)).build()?;
    // The group is on the device. Its committed offset says how far the center has the readings.
    let mut pending = device
        .consumer()
        .group("uplink")
        .subscribe([READINGS])
        .until_end()
        .build()?;
    let mut count = 0;
    while !pending.has_ended() {
        let readings = pending.poll(Duration::from_secs(1))?;
        for reading in readings.iter() {
            producer.send(&target, reading)?;
        }
        // In this order, so that a crash between the two repeats readings and loses none.
        producer.flush().wait()?;
        pending.commit().wait()?;
        count += readings.len();
    }
    center.close()?;
    Ok(count)
}

/// Like `forward`, but an outage is no error: the readings stay on the device.
fn try_to_forward(device: &Broker, addresses: &str) -> Result<()> {
    match forward(device, addresses) {
        Ok(count) => println!("forwarded {count} readings to {addresses}"),
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::Unavailable | ErrorKind::OutcomeUnknown
            ) =>
        {
            println!("offline: {error}");
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

fn main() -> Result<()> {
    let name = format!("device-{}", process::id());
    let directory = env::temp_dir().join(format!("annals-uplink-{name}"));
    let stand_in = Broker::open(directory.join("center"))?;
    let server = KafkaServer::bind(&stand_in, "127.0.0.1:0")?;
    let addresses = env::args().nth(1).unwrap_or(server.address().to_string());

    // A program at the center, which reads what arrives from now on.
    let center = Broker::connect(&addresses)?;
    if !center.topics()?.iter().any(|topic| topic == READINGS) {
        center.create_topic(READINGS, TopicOptions::new().partitions(3))?;
    }
    let topic = center.topic(READINGS)?;
    let partition = (&topic, topic.partition_for_key(&name));
    let mut analysis = center
        .consumer()
        .start_at(StartAt::Latest)
        .assign([partition])
        .build()?;
    analysis.position(partition)?;

    // The device is offline at first: nothing listens at this address.
    let nowhere = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    let device = Broker::open(directory.join("device"))?;
    measure(&device, &name, 0..5_000)?;
    try_to_forward(&device, &nowhere)?;
    measure(&device, &name, 5_000..8_000)?;
    try_to_forward(&device, &addresses)?;

    // After a restart it forwards only what is new.
    device.close()?;
    let device = Broker::open(directory.join("device"))?;
    measure(&device, &name, 8_000..10_000)?;
    try_to_forward(&device, &addresses)?;
    device.close()?;

    let mut next = 0;
    while next < 10_000 {
        let readings = analysis.poll(Duration::from_secs(60))?;
        assert!(!readings.is_empty(), "reading {next} is missing");
        for reading in readings
            .iter()
            .filter(|it| it.key() == Some(name.as_bytes()))
        {
            assert_eq!(reading.value(), next.to_string().as_bytes());
            next += 1;
        }
    }
    println!("the center has all {next} readings, in order");
    center.close()?;
    drop(server);
    stand_in.close()?;
    Ok(fs::remove_dir_all(directory)?)
}

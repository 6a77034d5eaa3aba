//! Sensors send readings by MQTT. Each is confirmed when it is on the disk, and a small disk keeps
//! the newest ones.
//!
//!     cargo run -p sensors

use annals::{BrokerOptions, Partition, Receipt, Record, Retention, TopicOptions};
use rumqttc::{Client, Event, MqttOptions, Outgoing, Packet, Publish, QoS};
use rumqttd::{Config, ConnectionSettings, RouterConfig, ServerSettings};
use std::collections::HashMap;
use std::error::Error;
use std::fs;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

const DISK_BYTES_MAX: u64 = 256 << 10;
const SENSORS: [&str; 2] = ["kitchen", "cellar"];
const READINGS: usize = 5_000;

/// Stores readings until all have come. Returns those that were confirmed.
fn store(mqtt: SocketAddr, log: &Partition) -> Result<Vec<Vec<u8>>> {
    let mut options = MqttOptions::new("store", mqtt.ip().to_string(), mqtt.port());
    // The MQTT broker keeps each reading until it is confirmed, and sends it again after a restart.
    options.set_manual_acks(true).set_clean_session(false);
    let (client, mut connection) = Client::new(options, 100);
    client.subscribe("readings/#", QoS::AtLeastOnce)?;
    let (appended, to_confirm) = mpsc::channel::<(Publish, Receipt)>();
    // While some readings wait for the disk, others arrive. One sync covers many readings.
    let confirmer = thread::spawn(move || -> Result<_> {
        let mut confirmed = Vec::new();
        for (reading, receipt) in to_confirm.iter().take(SENSORS.len() * READINGS) {
            // The loop below has to end as well.
            receipt.wait().inspect_err(|_| drop(client.disconnect()))?;
            client.ack(&reading)?;
            confirmed.push(reading.payload.to_vec());
        }
        client.disconnect()?;
        Ok(confirmed)
    });
    for event in connection.iter() {
        match event? {
            Event::Incoming(Packet::Publish(reading)) => {
                let receipt = log.append([Record::new(&reading.payload).key(&reading.topic)]);
                // If the other thread has ended, joining it returns its error.
                let _ = appended.send((reading, receipt));
            }
            // Start the sensors now: readings from before the subscription would be lost.
            Event::Incoming(Packet::SubAck(_)) => {
                for name in SENSORS {
                    thread::spawn(move || measure(mqtt, name));
                }
            }
            Event::Outgoing(Outgoing::Disconnect) => break,
            _ => {}
        }
    }
    confirmer.join().expect("the thread has panicked")
}

fn main() -> Result<()> {
    let directory = std::env::temp_dir().join(format!("annals-sensors-{}", std::process::id()));
    let broker = BrokerOptions::new()
        .disk_bytes_max(DISK_BYTES_MAX)
        .open(&directory)?;
    // Files are deleted as a whole, so they are small. The retention permits the deletion.
    let options = TopicOptions::new()
        .segment_bytes_max(16 << 10)
        .retention(Retention::Age(Duration::from_secs(365 * 86_400)));
    let log = broker.ensure_topic("readings", options)?.partition(0)?;

    let mqtt = start_mqtt_broker()?;
    let confirmed = store(mqtt, &log)?;

    let start = log.log_start_offset();
    let mut kept = Vec::new();
    for records in log.read(start) {
        kept.extend(records?.iter().map(|record| record.value().to_vec()));
    }
    let sizes = fs::read_dir(directory.join("readings/0"))?.map(|file| Ok(file?.metadata()?.len()));
    let bytes = sizes.sum::<io::Result<u64>>()?;
    println!(
        "{} readings were confirmed, and the newest {} are kept in {bytes} bytes",
        confirmed.len(),
        kept.len()
    );
    assert!(start > 0 && kept == confirmed[start as usize..]);
    // A partition has a small state file in addition to its segments.
    assert!(bytes <= DISK_BYTES_MAX + (20 << 10));
    broker.close()?;
    Ok(fs::remove_dir_all(directory)?)
}

/// A sensor.
fn measure(mqtt: SocketAddr, name: &str) {
    let (client, mut connection) = Client::new(
        MqttOptions::new(name, mqtt.ip().to_string(), mqtt.port()),
        100,
    );
    let topic = format!("readings/{name}");
    thread::spawn(move || {
        for number in 0..READINGS {
            let reading = format!(
                "reading {number}: {:.1} degrees",
                20.0 + (number % 50) as f32 / 10.0
            );
            client
                .publish(&topic, QoS::AtLeastOnce, false, reading)
                .expect("the connection is alive");
        }
    });
    connection.iter().take_while(Result::is_ok).for_each(drop);
}

/// Starts an MQTT broker in this program. Usually it is a program of its own.
fn start_mqtt_broker() -> Result<SocketAddr> {
    let listen = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let connections = ConnectionSettings {
        connection_timeout_ms: 5_000,
        max_payload_size: 10_000,
        max_inflight_count: 100,
        auth: None,
        external_auth: None,
        dynamic_filters: true,
    };
    let server = ServerSettings {
        name: "mqtt".to_owned(),
        listen,
        tls: None,
        next_connection_delay_ms: 1,
        connections,
    };
    let router = RouterConfig {
        max_connections: 10,
        max_outgoing_packet_count: 200,
        max_segment_size: 10 << 20,
        max_segment_count: 10,
        ..Default::default()
    };
    let config = Config {
        router,
        v4: Some(HashMap::from([("1".to_owned(), server)])),
        ..Default::default()
    };
    thread::spawn(move || {
        rumqttd::Broker::new(config)
            .start()
            .expect("the MQTT broker starts")
    });
    while TcpStream::connect(listen).is_err() {
        thread::sleep(Duration::from_millis(10));
    }
    Ok(listen)
}

//! Sends arbitrary requests to the Kafka server.
//!
//! Nothing may panic or allocate much. Each response must be a frame that answers its request, and
//! whatever the server has stored must be readable afterwards.
#![no_main]

use annals::kafka::{DirectConnection, KafkaOptions};
use annals::{Broker, Maintenance, Record, TopicOptions};
use annals_fuzz::ALLOCATION_MAX;
use libfuzzer_sys::fuzz_target;
use std::sync::atomic::Ordering::Relaxed;

/// Repairs the checksum of a batch at the end of a request, which a fuzzer would never get right.
fn repair_checksum(frame: &mut [u8]) {
    let is_batch = |at: usize| {
        let len = u32::from_be_bytes(frame[at + 8..at + 12].try_into().unwrap());
        frame[at + 16] == 2 && len as usize == frame.len() - at - 12
    };
    if let Some(at) = (0..frame.len().saturating_sub(60)).find(|at| is_batch(*at)) {
        let checksum = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, &frame[at + 21..]);
        frame[at + 17..at + 21].copy_from_slice(&(checksum as u32).to_be_bytes());
    }
}

fuzz_target!(|input: &[u8]| {
    // A compressed batch may expand to 64 MiB, and its codec needs buffers of its own.
    ALLOCATION_MAX.store(320 << 20, Relaxed);
    let options = Broker::options().maintenance(Maintenance::Manual).seed(1);
    let broker = options.open_in_memory().unwrap();
    let topic = broker.create_topic("t", TopicOptions::new()).unwrap();
    let log = topic.partition(0).unwrap();
    log.append([Record::new("a")]).wait().unwrap();
    let connection = DirectConnection::new(&broker, KafkaOptions::new()).unwrap();

    // Each frame follows a byte with its length.
    let mut rest = input;
    while let Some((&len, after)) = rest.split_first() {
        let (frame, after) = after.split_at(after.len().min(len.into()));
        let mut frame = frame.to_vec();
        rest = after;
        repair_checksum(&mut frame);
        match connection.send(&frame) {
            Ok(Some(response)) => {
                assert_eq!(response[..4], (response.len() as u32 - 4).to_be_bytes());
                assert_eq!(response[4..8], frame[4..8]);
            }
            Ok(None) => {}
            Err(error) => assert!(!error.to_string().contains("cannot be encoded"), "{error}"),
        }
    }
    if let Ok(log) = broker.topic("t").and_then(|topic| topic.partition(0)) {
        for records in log.read(log.log_start_offset()) {
            records.unwrap();
        }
    }
});

//! More than 1,000 on one card within a minute is an alert. Each alert comes once, although the
//! process is dropped in the middle of its work.
//!
//!     cargo run --release --example fraud

use annals::streams::{Output, Sliding};
use annals::{Broker, Record, RecordRef, Result, Timestamp, TopicOptions};
use std::collections::HashMap;
use std::time::{Duration, Instant};

const PAYMENTS: u64 = 1_000_000;
const MINUTE: Duration = Duration::from_secs(60);

fn detect(card: &mut Sliding<u64>, payment: &RecordRef<'_>, output: &mut Output<'_>) {
    let amount = std::str::from_utf8(payment.value())
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(0);
    let before: u64 = card.last(MINUTE, payment.timestamp()).sum();
    card.push(payment.timestamp(), amount);
    if before <= 1_000 && before + amount > 1_000 {
        output.send(
            "alerts",
            Record::new(&(before + amount).to_string()).key(payment.key().unwrap_or_default()),
        );
    }
}

fn main() -> Result<()> {
    let directory = std::env::temp_dir().join(format!("annals-fraud-{}", std::process::id()));
    let broker = Broker::open(&directory)?;
    let payments = broker.create_topic("payments", TopicOptions::new().partitions(4))?;
    let alerts = broker.create_topic("alerts", TopicOptions::new())?;

    // A thousand payments a second, and the alerts that they should cause.
    let producer = broker.producer().linger(Duration::from_millis(5)).build()?;
    let (mut cards, mut expected) = (HashMap::<_, Vec<(u64, u64)>>::new(), 0);
    for time in 0..PAYMENTS {
        let random = time.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let (card, amount) = (random % 20_011, random % 397 + 1);
        let recent = cards.entry(card).or_default();
        recent.retain(|(other, _)| other + 60_000 > time);
        let before: u64 = recent.iter().map(|(_, amount)| amount).sum();
        recent.push((time, amount));
        expected += u64::from(before <= 1_000 && before + amount > 1_000);
        let time = Timestamp::from_millis(time as i64);
        producer.send(
            &payments,
            Record::new(&amount.to_string())
                .key(&card.to_string())
                .timestamp(time),
        )?;
    }
    producer.close()?;

    let fraud = broker.process("fraud").from(["payments"]);
    let (mut lost, mut count, started) = (fraud.clone().build(detect)?, 0, Instant::now());
    while count < PAYMENTS / 2 {
        count += lost.poll(Duration::ZERO)? as u64;
    }
    // As after a crash, the next process resumes at the last checkpoint.
    drop(lost);
    let mut process = fraud.build(detect)?;
    loop {
        let more = process.poll(Duration::ZERO)? as u64;
        count += more;
        if more == 0 {
            break;
        }
    }
    process.close()?;
    // The payments since the last checkpoint were handled twice.
    println!(
        "{:.1} million payments a second",
        count as f64 / started.elapsed().as_secs_f64() / 1e6
    );

    assert_eq!(alerts.partition(0)?.log_end_offset(), expected);
    println!("{expected} alerts, each once");
    broker.close()?;
    Ok(std::fs::remove_dir_all(directory)?)
}

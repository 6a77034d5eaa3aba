//! How fast are a join and a chain of processes, compared with one process with one input?
//!
//!     cargo bench --bench streams
//!
//! Each row looks for fraud in the same payments, in one thread and with stored states.

use annals::streams::{Output, Sliding};
use annals::{Broker, Record, RecordRef, Result, Timestamp, TopicOptions};
use std::time::{Duration, Instant};

const MINUTE: Duration = Duration::from_secs(60);
const ROWS: [&str; 3] = ["one input", "join of two inputs", "chain of two processes"];

fn detect(card: &mut Sliding<u64>, payment: &RecordRef<'_>, output: &mut Output<'_>) {
    let amount = str::from_utf8(payment.value()).map_or(0, |text| text.parse().unwrap_or(0));
    let before: u64 = card.last(MINUTE, payment.timestamp()).sum();
    card.push(payment.timestamp(), amount);
    if before <= 1_000 && before + amount > 1_000 {
        output.send("alerts", payment);
    }
}

fn regroup(_: &mut (), payment: &RecordRef<'_>, output: &mut Output<'_>) {
    let card = payment.key().unwrap_or_default();
    output.send("by-card", Record::new(payment.value()).key(card));
}

/// Returns the payments a second and the number of alerts.
fn run(row: &str, count: u64) -> Result<(f64, u64)> {
    let directory = std::env::temp_dir().join(format!("annals-streams-{}", std::process::id()));
    let broker = Broker::open(&directory)?;
    let topic = |name| broker.create_topic(name, TopicOptions::new().partitions(4));
    let (online, in_shops, _by_card) = (topic("online")?, topic("in-shops")?, topic("by-card")?);
    let alerts = broker.create_topic("alerts", TopicOptions::new())?;
    let producer = broker.producer().linger(Duration::from_millis(5)).build()?;
    for time in 0..count {
        let random = time.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let (card, amount) = (
            (random % 20_011).to_string(),
            (random % 397 + 1).to_string(),
        );
        let payment = Record::new(&amount).key(&card);
        let is_in_shop = row == ROWS[1] && random % 2 == 0;
        let topic = if is_in_shop { &in_shops } else { &online };
        producer.send(
            topic,
            payment.timestamp(Timestamp::from_millis(time as i64)),
        )?;
    }
    producer.close()?;

    let started = Instant::now();
    let fraud = broker.process("fraud");
    if row == ROWS[2] {
        let mut first = broker.process("regroup").from(["online"]).build(regroup)?;
        let mut second = fraud.from(["by-card"]).build(detect)?;
        while first.poll(Duration::ZERO)? > 0 {}
        while second.poll(Duration::ZERO)? > 0 {}
    } else {
        let inputs = &["online", "in-shops"][..if row == ROWS[1] { 2 } else { 1 }];
        let mut process = fraud.from(inputs.iter().copied()).build(detect)?;
        while process.poll(Duration::ZERO)? > 0 {}
    }
    let speed = count as f64 / started.elapsed().as_secs_f64();
    let alert_count = alerts.partition(0)?.log_end_offset();
    broker.close()?;
    std::fs::remove_dir_all(directory)?;
    Ok((speed, alert_count))
}

fn main() -> Result<()> {
    // `cargo test` only checks that this works.
    let is_timed = std::env::args().any(|argument| argument == "--bench");
    let (count, round_count) = if is_timed {
        (2_000_000, 5)
    } else {
        (50_000, 1)
    };
    let mut speeds = ROWS.map(|_| Vec::new());
    let mut expected_alerts = None;
    for _ in 0..round_count {
        for (row, speeds) in ROWS.iter().zip(&mut speeds) {
            let (speed, alert_count) = run(row, count)?;
            assert_eq!(
                alert_count,
                *expected_alerts.get_or_insert(alert_count),
                "{row}"
            );
            speeds.push(speed);
        }
    }
    let medians = speeds.map(|mut speeds| {
        speeds.sort_by(f64::total_cmp);
        speeds[speeds.len() / 2]
    });
    for (row, median) in ROWS.iter().zip(medians) {
        let (millions, ratio) = (median / 1e6, median / medians[0]);
        println!("{row:<24} {millions:.2} million payments a second, {ratio:.2} of the first row");
    }
    Ok(())
}

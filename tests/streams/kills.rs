//! A real process looks for fraud, and is killed again and again.

use crate::read;
use crate::support::delay::vary_timing;
use crate::support::{TempDir, own_process, repeat, size};
use annals::streams::{Output, Sliding};
use annals::{Broker, Record, RecordRef, Timestamp, TopicOptions};
use fastrand::Rng;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);
const LIMIT: u64 = 1_000;
const CARDS: u32 = 500;
/// How many payments are made between two kills.
const PAYMENTS: u32 = 3_000;

fn amount(payment: &RecordRef<'_>) -> u64 {
    u64::from_le_bytes(payment.value().try_into().unwrap())
}

/// More than so much on one card within a minute is an alert. It has the offset of the payment.
fn detect(card: &mut Sliding<u64>, payment: &RecordRef<'_>, output: &mut Output<'_>) {
    let before: u64 = card.last(MINUTE, payment.timestamp()).sum();
    card.push(payment.timestamp(), amount(payment));
    if before <= LIMIT && before + amount(payment) > LIMIT {
        output.send(
            "alerts",
            Record::new(&payment.offset().to_le_bytes()).key(payment.key().unwrap()),
        );
    }
}

fn open(path: &Path) -> Broker {
    let broker = Broker::open(path).expect("it opens after each kill");
    broker
        .ensure_topic("payments", TopicOptions::new().partitions(4))
        .unwrap();
    broker
        .ensure_topic("alerts", TopicOptions::new().partitions(3))
        .unwrap();
    broker
}

/// The process that is killed. It ends when no payment is left.
#[test]
#[ignore = "the other test starts it as a process of its own"]
fn worker() {
    let broker = open(Path::new(
        &std::env::var("ANNALS_TEST_DIRECTORY").expect("the directory"),
    ));
    let options = broker
        .process("fraud")
        .from(["payments"])
        .checkpoint_every(Duration::from_millis(5));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                // The members come and go. Some leave without a word.
                let mut random = Rng::new();
                loop {
                    let mut process = options.clone().build(detect).unwrap();
                    let is_done = (0..random.usize(1..10))
                        .any(|_| process.poll(Duration::from_millis(200)).unwrap() == 0);
                    if is_done || random.bool() {
                        process.close().unwrap();
                    }
                    if is_done {
                        return;
                    }
                }
            });
        }
    });
    broker.close().unwrap();
}

/// Makes payments. Time goes on by about a second for each 50.
fn pay(broker: &Broker, random: &mut Rng, now: &mut i64) {
    let payments = broker.topic("payments").unwrap();
    let producer = broker
        .producer()
        .linger(Duration::from_secs(1))
        .build()
        .unwrap();
    for _ in 0..PAYMENTS {
        *now += random.i64(0..40);
        let (card, amount) = (
            random.u32(..CARDS).to_le_bytes(),
            random.u64(1..300).to_le_bytes(),
        );
        producer
            .send(
                &payments,
                Record::new(&amount)
                    .key(&card)
                    .timestamp(Timestamp::from_millis(*now)),
            )
            .unwrap();
    }
    producer.close().unwrap();
}

/// The offsets of the payments that are alerts, by card. This looks at all payments anew.
fn expected(broker: &Broker) -> BTreeMap<Vec<u8>, Vec<u64>> {
    let mut alerts = BTreeMap::<_, Vec<_>>::new();
    let mut cards = BTreeMap::<Vec<u8>, Vec<(i64, u64)>>::new();
    read(&broker.topic("payments").unwrap(), |payment| {
        let (key, time) = (
            payment.key().unwrap().to_vec(),
            payment.timestamp().as_millis(),
        );
        let card = cards.entry(key.clone()).or_default();
        card.retain(|(other, _)| *other > time - MINUTE.as_millis() as i64);
        let before: u64 = card.iter().map(|(_, amount)| amount).sum();
        card.push((time, amount(&payment)));
        if before <= LIMIT && before + amount(&payment) > LIMIT {
            alerts.entry(key).or_default().push(payment.offset());
        }
    });
    alerts
}

#[test]
fn each_alert_comes_once_however_often_the_process_is_killed() {
    let kill_count = size(5, 25, 25);
    repeat(
        "kills of a process that looks for fraud",
        size(1, 50, 1000),
        |seed| {
            let (directory, random, mut now) = (TempDir::new(), &mut Rng::with_seed(seed), 0);
            let worker = || {
                let mut worker = own_process("kills::worker");
                worker
                    .env("ANNALS_TEST_DIRECTORY", &*directory)
                    .stdout(Stdio::null());
                worker
            };
            for _ in 0..kill_count {
                let broker = open(&directory);
                pay(&broker, random, &mut now);
                broker.close().unwrap();
                let mut worker = worker().stderr(Stdio::null()).spawn().unwrap();
                vary_timing(Duration::from_millis(random.u64(5..150)));
                worker.kill().unwrap();
                worker.wait().unwrap();
            }
            assert!(
                worker().status().unwrap().success(),
                "the last run was not killed, and has failed"
            );
            let (broker, mut found) = (open(&directory), BTreeMap::<_, Vec<_>>::new());
            let alerts = broker.topic("alerts").unwrap();
            read(&alerts, |alert| {
                let payment = u64::from_le_bytes(alert.value().try_into().unwrap());
                found
                    .entry(alert.key().unwrap().to_vec())
                    .or_default()
                    .push(payment);
            });
            let expected = expected(&broker);
            assert!(
                expected.values().map(Vec::len).sum::<usize>() as u64 > 40 * kill_count,
                "too few alerts for a test"
            );
            assert_eq!(found, expected);
            kill_count
        },
    );
}

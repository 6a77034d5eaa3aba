//! Stream processes on three brokers that are killed and cut off.

use crate::detach::kill;
use crate::servers::{Server, open, three, values};
use crate::support::delay::vary_timing;
use crate::support::size;
use crate::support::wait::wait_for;
use annals::cluster::Cluster;
use annals::disk::SimDisk;
use annals::streams::{Output, Process, Sliding, TestDriver, Windows};
use annals::{Broker, ErrorKind, Record, RecordRef, Result, Timestamp, TopicOptions};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);

/// The function of `examples/fraud.rs`. An alert also names its payment.
fn detect(card: &mut Sliding<u64>, payment: &RecordRef<'_>, output: &mut Output<'_>) {
    let amount: u64 = payment.json().unwrap();
    let before: u64 = card.last(MINUTE, payment.timestamp()).sum();
    card.push(payment.timestamp(), amount);
    if before <= 1_000 && before + amount > 1_000 {
        let alert = format!("{} {}", payment.timestamp().as_millis(), before + amount);
        output.send("alerts", Record::new(&alert).key(payment.key().unwrap()));
    }
}

/// The card, the amount and the time of a payment. One comes each second.
fn payment(number: u64) -> (String, String, Timestamp) {
    let random = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    let time = Timestamp::from_millis(number as i64 * 1000);
    (
        (random % 13).to_string(),
        (random % 397 + 1).to_string(),
        time,
    )
}

fn create_topics(broker: &Broker) -> Result<()> {
    broker.create_topic("payments", TopicOptions::new().partitions(4))?;
    broker.create_topic("alerts", TopicOptions::new().partitions(2))?;
    Ok(())
}

fn pay(broker: &Broker, numbers: Range<u64>) -> Result<()> {
    let payments = wait_for("topic", || broker.topic("payments").ok());
    let producer = broker.producer().build()?;
    for (card, amount, time) in numbers.map(payment) {
        producer.send(&payments, Record::new(&amount).key(&card).timestamp(time))?;
    }
    producer.close()
}

fn sorted_values(broker: &Broker, topic: &str) -> Vec<String> {
    let mut values = values(broker, topic);
    values.sort();
    values
}

/// What a plain loop makes of the first `count` payments, sorted.
fn expected_alerts(count: u64) -> Vec<String> {
    let mut driver = TestDriver::new(detect);
    let mut alerts = Vec::new();
    for (card, amount, time) in (0..count).map(payment) {
        let sent = driver.send("payments", Record::new(&amount).key(&card).timestamp(time));
        let text = |alert: &annals::streams::TestOutput| alert.value.clone().unwrap();
        alerts.extend(sent.iter().map(|it| String::from_utf8(text(it)).unwrap()));
    }
    alerts.sort();
    alerts
}

fn fraud(broker: &Broker) -> Result<Process<'static, Sliding<u64>>> {
    let options = broker.process("fraud").from(["payments"]);
    options
        .checkpoint_every(Duration::from_millis(5))
        .build(detect)
}

fn drain<S: annals::streams::State>(process: &mut Process<'_, S>) -> Result<()> {
    while process.poll(Duration::ZERO)? > 0 {}
    Ok(())
}

/// Runs the last member until the first `count` payments have their alerts, and checks those. The
/// earlier members may not have left the group yet, so one poll need not find all partitions.
fn assert_alerts(broker: &Broker, count: u64) -> Result<()> {
    let (mut process, expected) = (fraud(broker)?, expected_alerts(count));
    assert!(expected.len() as u64 > count / 30);
    let found = wait_for("last alert", || {
        drain(&mut process).unwrap();
        Some(sorted_values(broker, "alerts")).filter(|it| it.len() >= expected.len())
    });
    assert_eq!(found, expected);
    Ok(())
}

/// A member of the process in a thread of its own.
struct Member {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<Result<()>>,
}

impl Member {
    fn start(server: &Server) -> Result<Self> {
        let (mut process, is_over) = (fraud(&server.broker)?, Arc::<AtomicBool>::default());
        let must_end = is_over.clone();
        let thread = thread::spawn(move || {
            while !must_end.load(Relaxed) {
                process.poll(Duration::from_millis(50))?;
            }
            drain(&mut process).and_then(|()| process.close())
        });
        Ok(Self { is_over, thread })
    }

    fn finish(self) -> Result<()> {
        self.is_over.store(true, Relaxed);
        self.thread.join().unwrap()
    }
}

#[test]
fn each_alert_comes_once_although_brokers_are_killed() -> Result<()> {
    const PER_KILL: u64 = 300;
    let (network, mut servers) = three();
    create_topics(&servers[0].broker)?;
    let mut members = servers
        .iter()
        .map(Member::start)
        .collect::<Result<Vec<_>>>()?;
    let (kill_count, mut random) = (size(2, 4, 200), fastrand::Rng::new());
    for round in 0..kill_count {
        let at = random.usize(..3);
        let (victim, member) = (servers.remove(at), members.remove(at));
        let (number, delay) = (victim.number, Duration::from_millis(random.u64(..60)));
        let broker = victim.broker.clone();
        let killer = thread::spawn(move || {
            vary_timing(delay);
            kill(victim)
        });
        pay(&servers[0].broker, round * PER_KILL..(round + 1) * PER_KILL)?;
        let disk = killer.join().unwrap();
        // Its disk and its network are gone, so these only end its threads.
        let _ = broker.close();
        let _ = member.finish();
        servers.insert(at, open(&network, number, disk));
        members.insert(at, Member::start(&servers[at])?);
    }
    members.into_iter().try_for_each(Member::finish)?;
    assert_alerts(&servers[0].broker, kill_count * PER_KILL)
}

#[test]
fn a_member_that_was_cut_off_repeats_no_result() -> Result<()> {
    let (_network, servers) = three();
    let [one, two] = [0, 1].map(|at| &servers[at].broker);
    create_topics(one)?;
    pay(one, 0..300)?;
    let options = two.process("fraud").from(["payments"]);
    let mut old = options.checkpoint_every(Duration::MAX).build(detect)?;
    drain(&mut old)?;
    pay(one, 300..450)?;
    // The old member has results now that are in no checkpoint.
    let mut handled = 0;
    while handled < 150 {
        handled += old.poll(Duration::ZERO)?;
    }
    pay(one, 450..600)?;

    servers[1].is_silent.store(true, Relaxed);
    let mut new = fraud(one)?;
    let expected = expected_alerts(600);
    wait_for("takeover", || {
        new.poll(Duration::from_millis(100)).unwrap();
        (values(one, "alerts").len() >= expected.len()).then_some(())
    });
    servers[1].is_silent.store(false, Relaxed);
    drain(&mut old)?;
    drop((old, new));

    // The next member must not begin at what the old one has tried to store.
    pay(one, 600..900)?;
    drain(&mut fraud(two)?)?;
    assert_alerts(one, 900)
}

#[test]
fn a_process_goes_on_from_one_broker_to_a_cluster_and_its_backup() -> Result<()> {
    let disk = SimDisk::new(1);
    let alone = Broker::options().open_in(disk.root())?;
    create_topics(&alone)?;
    pay(&alone, 0..200)?;
    drain(&mut fraud(&alone)?)?;
    alone.close()?;

    let network = annals::cluster::MemoryNetwork::new();
    let servers = crate::servers::open_all(&network, [disk, SimDisk::new(2), SimDisk::new(3)]);
    let member = Member::start(&servers[1])?;
    pay(&servers[2].broker, 200..600)?;
    let backup = SimDisk::new(4);
    servers[0].broker.backup_in(backup.root())?;
    let in_use = servers[2].broker.delete_topic("payments").unwrap_err();
    assert_eq!(in_use.kind(), ErrorKind::InUse);
    member.finish()?;
    wait_for("deletion", || {
        servers[2].broker.delete_process("fraud").ok()
    });
    wait_for("copy", || {
        servers[0].broker.processes().ok().filter(Vec::is_empty)
    });

    assert!(Cluster::detach_in(backup.root(), &[])?.is_consistent);
    let restored = Broker::options().open_in(backup.root())?;
    pay(&restored, 600..800)?;
    drain(&mut fraud(&restored)?)?;
    assert_eq!(sorted_values(&restored, "alerts"), expected_alerts(800));
    Ok(())
}

/// Each process runs on another broker, and the second one gets its first turns before the first.
#[test]
fn a_chain_on_two_brokers_keeps_the_order_of_time() -> Result<()> {
    let (_network, servers) = three();
    let [one, two, three] = [0, 1, 2].map(|at| &servers[at].broker);
    create_topics(one)?;
    one.create_topic("all", TopicOptions::new())?;
    one.create_topic("minutes", TopicOptions::new())?;
    pay(one, 0..601)?;

    let regroup = |_: &mut (), payment: &RecordRef<'_>, output: &mut Output<'_>| {
        output.send("all", Record::new(payment.value()).key("all"));
    };
    let options = two.process("regroup").from(["payments"]).to(["all"]);
    let mut first = options.clone().build(regroup)?;
    let mut idle = options.build(regroup)?;
    let count = |minutes: &mut Windows<u64>, payment: &RecordRef<'_>, _: &mut Output<'_>| {
        *minutes.tumbling(MINUTE, payment.timestamp()) += 1;
    };
    let counter = three.process("count").from(["all"]).build(count)?;
    let mut counter = counter.on_window(|_, minute, output| {
        output.send("minutes", Record::new(&minute.aggregate.to_string()));
    });

    // Half of the partitions are regrouped long before the others.
    drain(&mut first)?;
    assert!((1..601).contains(&values(two, "all").len()));
    drain(&mut counter)?;
    drain(&mut idle)?;
    drain(&mut counter)?;
    assert_eq!(values(three, "minutes"), ["60"; 10]);
    Ok(())
}

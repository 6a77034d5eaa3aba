//! A rolling upgrade of three processes, while clients write.
//!
//! `ANNALS_OLD_TOOL` names a build of the tool that supports a lower level. `.ci/run upgrade` makes
//! one from the history.

use crate::errors::refused;
use crate::process::{Run, tool};
use crate::support::TempDir;
use crate::support::delay::pace;
use crate::support::ports::reserve_address;
use crate::support::wait::retry;
use annals::cluster::{ClusterDescription, Remote};
use annals::{Broker, Record, StartAt, Topic, TopicOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const PARTITIONS: u32 = 6;
const TIMEOUT: Duration = Duration::from_secs(120);

/// A process that is killed when it is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        self.0.wait().unwrap();
    }
}

/// Ends the writers, also after a panic.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Where the three brokers run.
struct Machines {
    dir: TempDir,
    cluster: [String; 3],
    kafka: [String; 3],
}

impl Machines {
    fn new() -> Self {
        let [cluster, kafka] = [[(); 3]; 2].map(|it| it.map(|()| reserve_address()));
        Self {
            dir: TempDir::new(),
            cluster,
            kafka,
        }
    }

    fn serve(&self, program: &Path, index: usize) -> Command {
        let mut command = crate::support::program(program);
        command
            .args(["serve", "--log", "error", "--kafka", &self.kafka[index]])
            .args(["--cluster", &format!("{index}@{}", self.cluster[index])])
            .args(["--peers", &self.cluster.join(",")])
            .arg("--dir")
            .arg(self.dir.join(index.to_string()))
            .stdout(Stdio::null());
        command
    }

    fn start(&self, program: &Path, index: usize) -> Process {
        Process(self.serve(program, index).spawn().unwrap())
    }

    /// Waits until a broker says that the cluster is healthy, and meets a condition.
    fn wait_until(&self, index: usize, is_reached: impl Fn(&ClusterDescription) -> bool) {
        retry(TIMEOUT, || {
            let cluster = Remote::connect(&self.cluster[index], None).and_then(|it| it.describe());
            let is_healthy =
                |it: &ClusterDescription| it.problems().is_empty() && it.tolerated_failures() == 1;
            match cluster {
                Ok(cluster) if is_healthy(&cluster) && is_reached(&cluster) => Ok(()),
                other => Err(format!("{other:#?}")),
            }
        });
    }

    fn grow(&self) -> Run {
        let command = format!("cluster grow {} --shards 5", self.cluster[0]);
        tool(&command).output().unwrap().into()
    }
}

/// Sends the numbers from 0 on to a partition, until it is told to stop. Returns their count.
fn write(client: &Broker, topic: &Topic, partition: u32, is_done: &AtomicBool) -> u64 {
    let (producer, mut count) = (client.producer().build().unwrap(), 0_u64);
    while !is_done.load(Ordering::Relaxed) {
        let send = |number: u64| {
            let value = number.to_string();
            producer
                .send_to(topic, partition, Record::new(&value))
                .expect("no write fails")
        };
        for receipt in (count..count + 20).map(send).collect::<Vec<_>>() {
            assert_eq!(receipt.wait().expect("no write fails").offset(), count);
            count += 1;
        }
        pace(Duration::from_millis(10));
    }
    count
}

#[test]
fn no_write_fails_in_a_rolling_restart() {
    restart_one_by_one(None);
}

#[test]
#[ignore = "`.ci/run upgrade` builds an old tool, and runs it"]
fn no_write_fails_in_a_rolling_upgrade() {
    let old = std::env::var_os("ANNALS_OLD_TOOL").expect("ANNALS_OLD_TOOL names the old tool");
    restart_one_by_one(Some(old.into()));
}

/// The brokers begin with the `old` tool if there is one, and are restarted with the current one.
fn restart_one_by_one(old: Option<PathBuf>) {
    let new = Path::new(env!("CARGO_BIN_EXE_annals"));
    let (first, machines) = (old.as_deref().unwrap_or(new), Machines::new());
    let mut brokers = [0, 1, 2].map(|index| Some(machines.start(first, index)));
    machines.wait_until(0, |_| true);
    // The servers begin to listen a moment after their brokers have opened.
    let client = retry(TIMEOUT, || Broker::connect(machines.kafka.join(",")));
    let options = TopicOptions::new().partitions(PARTITIONS);
    let orders = client.create_topic("orders", options).unwrap();

    let is_done = AtomicBool::new(false);
    let counts: Vec<u64> = thread::scope(|scope| {
        let stop = Stop(&is_done);
        let (client, orders, is_done) = (&client, &orders, &is_done);
        let writers: Vec<_> = (0..PARTITIONS)
            .map(|partition| scope.spawn(move || write(client, orders, partition, is_done)))
            .collect();
        let mut restart = |program: &Path, index: usize| {
            brokers[index] = None;
            brokers[index] = Some(machines.start(program, index));
            machines.wait_until(index, |_| true);
        };
        if let Some(old) = &old {
            // Until the last broker is upgraded, the others can go back.
            restart(new, 2);
            restart(old, 2);
        }
        for index in 0..3 {
            if old.is_some() {
                refused("not-grown", machines.grow());
            }
            restart(new, index);
        }
        machines.wait_until(0, |it| it.brokers.iter().all(|one| one.level == it.level));
        machines.grow().ok();
        machines.wait_until(0, |cluster| cluster.shards.len() == 5);
        drop(stop);
        writers.into_iter().map(|it| it.join().unwrap()).collect()
    });

    // These partitions are on all five shards.
    let (events, producer) = (client.create_topic("events", options), client.producer());
    let (events, producer) = (events.unwrap(), producer.build().unwrap());
    for partition in 0..PARTITIONS {
        let sent = producer.send_to(&events, partition, Record::new("42"));
        sent.unwrap().wait().unwrap();
    }
    let consumer = client.consumer().group("audit").subscribe(["orders"]);
    let mut consumer = consumer.start_at(StartAt::Earliest).build().unwrap();
    let (mut read, started) = (vec![0_u64; PARTITIONS as usize], Instant::now());
    while read != counts {
        assert!(started.elapsed() < TIMEOUT, "{read:?} of {counts:?}");
        for record in &consumer.poll(Duration::from_secs(1)).unwrap() {
            let count = &mut read[record.partition() as usize];
            assert_eq!(record.value(), count.to_string().as_bytes());
            *count += 1;
        }
    }
    let Some(old) = old else { return };
    brokers[0] = None;
    let too_old = Run::from(machines.serve(&old, 0).output().unwrap());
    assert!(too_old.err.contains("version of annals"), "{too_old:?}");
    println!(
        "figure: a rolling upgrade of three processes: {} records and no failed write, with one \
         rollback, and shards that only the later version can add",
        counts.iter().sum::<u64>()
    );
}

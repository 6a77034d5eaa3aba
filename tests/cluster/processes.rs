//! Three brokers as processes. They are killed and paused, their disks are replaced, and links
//! between them are cut, also in one direction only. Whatever happens, their clients have to see a
//! log.
//!
//! Each process has a network of its own behind a switch. All of that is inside a namespace, which
//! ends with the test.

use crate::history::{Event, violations};
use crate::support::delay::{let_last, pace};
use crate::support::process::is_root;
use crate::support::wait::retry;
use crate::support::{TempDir, own_process, size, time_limit};
use annals::cluster::{Cluster, Remote};
use annals::{Broker, ErrorKind, Partition, Record, StartAt, TopicOptions};
use fastrand::Rng;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const BROKERS: u32 = 3;
const PARTITIONS: u32 = 3;
/// A cluster has so many rounds. Then its history is checked, and the next one begins.
const CLUSTER_ROUNDS: u64 = 20;
/// When all brokers run and all links work, everything has to go on within this time.
const PATIENCE: Duration = Duration::from_secs(60);

fn address(number: u32) -> String {
    format!("10.0.0.{number}:7400")
}

/// The same command, started by another one.
fn started_by(starter: &str, command: &Command) -> Command {
    let mut words = starter.split(' ');
    let mut outer = Command::new(words.next().expect("a program"));
    outer
        .args(words)
        .arg(command.get_program())
        .args(command.get_args());
    outer
}

fn run(command: &str) {
    let mut words = command.split(' ');
    let output = Command::new(words.next().expect("a program"))
        .args(words)
        .output()
        .expect(command);
    assert!(
        output.status.success(),
        "{command}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
#[ignore = "needs network namespaces"]
fn clients_see_a_log_whatever_happens_to_the_brokers() {
    let user = if is_root() {
        ""
    } else {
        " --user --map-root-user"
    };
    let namespace = format!("unshare --net --mount --pid --fork --kill-child{user}");
    let output = started_by(&namespace, &own_process("processes::rounds"))
        .output()
        .unwrap();
    println!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
#[ignore = "the test above starts it in a namespace"]
fn rounds() {
    // For the names of the networks.
    run("mount -t tmpfs tmpfs /run");
    run("ip link add name switch type bridge");
    run("ip address add 10.0.0.100/24 dev switch");
    run("ip link set switch up");
    for number in 1..=BROKERS {
        run(&format!("ip netns add {number}"));
        run(&format!(
            "ip link add name port{number} type veth peer name eth0 netns {number}"
        ));
        run(&format!("ip link set port{number} master switch up"));
        run(&format!("ip -n {number} link set lo up"));
        run(&format!(
            "ip -n {number} address add 10.0.0.{number}/24 dev eth0"
        ));
        run(&format!("ip -n {number} link set eth0 up"));
    }
    let (goal, started) = (size(3, 8, 500), Instant::now());
    let (mut rounds, mut records, mut pauses) = (0, 0, Vec::new());
    while rounds < goal && started.elapsed() < time_limit() {
        let mut brokers = Brokers::start();
        for _ in 0..CLUSTER_ROUNDS.min(goal - rounds) {
            brokers.disturb();
            rounds += 1;
        }
        pauses.append(&mut brokers.pauses);
        records += brokers.finish();
    }
    pauses.sort();
    let pause = |percent: usize| {
        pauses
            .get(pauses.len() * percent / 100)
            .copied()
            .unwrap_or_default()
    };
    println!(
        "figure: brokers that are killed, paused and cut off: {rounds} of {goal} rounds, {records} records. {} leaders were killed, and \
        writes went on after {:.1?}, or {:.1?} in the worst of 100 cases",
        pauses.len(),
        pause(50),
        pause(99)
    );
    assert!(
        pauses.len() < 100 || pause(99) < Duration::from_secs(2),
        "writes go on too late: {pauses:?}"
    );
}

/// A broker and its clients, as a process.
struct Process {
    child: Child,
    /// Counts all processes of the cluster.
    life: u32,
    listener: JoinHandle<()>,
}

/// What the processes have said.
#[derive(Default)]
struct Heard {
    history: Vec<Event>,
    /// The lives whose broker is open, and those whose writers have ended.
    open: BTreeSet<u32>,
    quiet: BTreeSet<u32>,
    /// When each writer has begun to send the last record that is stored.
    last_sent: BTreeMap<u32, Instant>,
}

impl Heard {
    fn hear(&mut self, life: u32, line: &str) {
        let mut words = line.split(' ');
        let kind = words.next().unwrap_or_default();
        let numbers: Vec<u64> = words.map_while(|word| word.parse().ok()).collect();
        let event = match (kind, &numbers[..]) {
            ("open", []) => {
                self.open.insert(life);
                return;
            }
            ("quiet", []) => {
                self.quiet.insert(life);
                return;
            }
            ("sent", &[client, value]) => Event::Sent {
                client: client as u32,
                value,
            },
            ("refused", &[value]) => Event::Refused { value },
            ("stored", &[client, micros, partition, offset, value]) => {
                self.last_sent.insert(
                    client as u32,
                    Instant::now() - Duration::from_micros(micros),
                );
                Event::Stored {
                    partition: partition as u32,
                    offset,
                    value,
                }
            }
            ("read", &[client, partition, offset, value]) => Event::Read {
                client: client as u32,
                partition: partition as u32,
                offset,
                value,
            },
            // Lines of the test harness.
            _ => return,
        };
        self.history.push(event);
    }
}

struct Brokers {
    directory: TempDir,
    running: BTreeMap<u32, Process>,
    lives: u32,
    heard: Arc<std::sync::Mutex<Heard>>,
    /// What was done to them, to be printed if something is wrong.
    faults: Vec<String>,
    /// How long writes have waited for another leader.
    pauses: Vec<Duration>,
}

impl Brokers {
    fn start() -> Self {
        let mut brokers = Self {
            directory: TempDir::new(),
            running: BTreeMap::new(),
            lives: 0,
            heard: Arc::default(),
            faults: Vec::new(),
            pauses: Vec::new(),
        };
        (1..=BROKERS).for_each(|number| brokers.open(number));
        brokers
    }

    fn open(&mut self, number: u32) {
        self.lives += 1;
        let mut command = started_by(
            &format!("ip netns exec {number}"),
            &own_process("processes::broker"),
        );
        command.env(
            "ANNALS_TEST_DIRECTORY",
            self.directory.join(number.to_string()),
        );
        command
            .env("ANNALS_TEST_BROKER", number.to_string())
            .env("ANNALS_TEST_LIFE", self.lives.to_string());
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (output, heard, life) = (
            BufReader::new(child.stdout.take().unwrap()),
            self.heard.clone(),
            self.lives,
        );
        let listener = thread::spawn(move || {
            output
                .lines()
                .map_while(Result::ok)
                .for_each(|line| heard.lock().unwrap().hear(life, &line));
        });
        self.running.insert(
            number,
            Process {
                child,
                life,
                listener,
            },
        );
    }

    fn kill(&mut self, number: u32) {
        let mut process = self.running.remove(&number).expect("it runs");
        process.child.kill().unwrap();
        process.child.wait().unwrap();
        process.listener.join().unwrap();
    }

    fn wait_until(&mut self, what: &str, is_reached: impl Fn(&Heard, u32) -> bool) {
        retry(PATIENCE, || {
            for (number, process) in &mut self.running {
                let ended = process.child.try_wait().unwrap();
                assert!(
                    ended.is_none(),
                    "broker {number} has ended by itself after {:#?}",
                    self.faults
                );
            }
            let heard = self.heard.lock().unwrap();
            if self
                .running
                .values()
                .all(|process| is_reached(&heard, process.life))
            {
                return Ok(());
            }
            Err(format!(
                "waited in vain until {what}. Before: {:#?}",
                self.faults
            ))
        });
    }

    /// Waits until each writer has stored a record that it has begun to send after this moment.
    fn wait_for_writes(&mut self, since: Instant) {
        self.wait_until("all writers go on", |heard, life| {
            writers(life).all(|writer| {
                heard
                    .last_sent
                    .get(&writer)
                    .is_some_and(|sent| *sent > since)
            })
        });
    }

    fn wait_until_all_is_well(&mut self) {
        self.wait_until("all brokers are open", |heard, life| {
            heard.open.contains(&life)
        });
        self.wait_for_writes(Instant::now());
    }

    /// One round.
    fn disturb(&mut self) {
        let random = &mut Rng::new();
        // Some troubles last longer than calls wait for an answer.
        let pause = Duration::from_millis(if random.u8(..100) == 0 {
            35_000
        } else {
            1 << random.u64(4..13)
        });
        let first = random.u32(1..=BROKERS);
        let some: Vec<_> = (1..=BROKERS)
            .filter(|number| *number == first || random.u8(..3) == 0)
            .collect();
        match random.u8(..9) {
            0..3 => self.kill_leader(),
            3 => {
                self.faults
                    .push(format!("{some:?} are killed, and return after {pause:?}"));
                some.iter().for_each(|number| self.kill(*number));
                let_last(pause);
                some.iter().for_each(|number| self.open(*number));
            }
            4 => {
                self.wait_until_all_is_well();
                self.faults.push(format!("{first} gets a new disk"));
                self.kill(first);
                std::fs::remove_dir_all(self.directory.join(first.to_string())).unwrap();
                self.open(first);
            }
            5 => {
                self.faults.push(format!("{some:?} sleep for {pause:?}"));
                let signal = |signal| {
                    some.iter().for_each(|number| {
                        kill_process(Pid::from_child(&self.running[number].child), signal).unwrap()
                    });
                };
                signal(Signal::STOP);
                let_last(pause);
                signal(Signal::CONT);
            }
            6 => {
                // Not each system can do it.
                let limit = format!(
                    "tc -n {first} qdisc add dev eth0 root tbf rate 16mbit burst 32kbit latency 400ms"
                );
                if Command::new("sh")
                    .args(["-c", &limit])
                    .status()
                    .unwrap()
                    .success()
                {
                    self.faults.push(format!(
                        "{first} can send 2 megabytes a second for {pause:?}"
                    ));
                    let_last(pause);
                    run(&format!("tc -n {first} qdisc delete dev eth0 root"));
                }
            }
            _ => {
                let all = (1..=BROKERS)
                    .flat_map(|from| (1..=BROKERS).map(move |to| (from, to)))
                    .filter(|(from, to)| from != to);
                let cut: Vec<_> = all.filter(|_| random.bool()).collect();
                self.faults.push(format!("{cut:?} are cut for {pause:?}"));
                for (from, to) in &cut {
                    // Nobody has this address, so all packets are dropped.
                    run(&format!(
                        "ip -n {from} neighbour replace 10.0.0.{to} lladdr 02:00:00:00:00:01 dev eth0 nud permanent"
                    ));
                }
                let_last(pause);
                for (from, to) in &cut {
                    run(&format!(
                        "ip -n {from} neighbour delete 10.0.0.{to} dev eth0"
                    ));
                }
            }
        }
        // Sometimes the next trouble comes before this one is over.
        if random.bool() {
            self.wait_until_all_is_well();
        }
    }

    fn kill_leader(&mut self) {
        self.wait_until_all_is_well();
        let brokers = Remote::connect(address(1), None)
            .and_then(|remote| remote.describe())
            .unwrap();
        let Some(leader) = Rng::new()
            .choice(brokers.shards)
            .and_then(|shard| shard.leader)
        else {
            return;
        };
        self.faults.push(format!("{leader} leads, and is killed"));
        let killed_at = Instant::now();
        self.kill(leader);
        self.wait_for_writes(killed_at);
        self.pauses.push(killed_at.elapsed());
        self.open(leader);
    }

    fn tell(&mut self, line: &str) {
        for process in self.running.values_mut() {
            writeln!(process.child.stdin.as_mut().expect("it is piped"), "{line}").unwrap();
        }
    }

    /// Lets all clients read everything, and checks what they have seen. Returns the count of records.
    fn finish(mut self) -> usize {
        self.wait_until_all_is_well();
        self.tell("end");
        self.wait_until("all writers end", |heard, life| heard.quiet.contains(&life));
        let mut ends = [0; PARTITIONS as usize];
        for event in &self.heard.lock().unwrap().history {
            if let Event::Stored {
                partition, offset, ..
            } = event
            {
                let end = &mut ends[*partition as usize];
                *end = (offset + 1).max(*end);
            }
        }
        self.tell(&ends.map(|end| end.to_string()).join(" "));
        for (number, mut process) in std::mem::take(&mut self.running) {
            process.listener.join().unwrap();
            assert!(
                process.child.wait().unwrap().success(),
                "broker {number} has failed after {:#?}",
                self.faults
            );
        }
        let found = violations(&self.heard.lock().unwrap().history);
        let first: Vec<_> = found.iter().take(20).collect();
        assert!(
            found.is_empty(),
            "{} violations, among them {first:#?} after {:#?}",
            found.len(),
            self.faults
        );
        ends.iter().sum::<u64>() as usize
    }
}

impl Drop for Brokers {
    fn drop(&mut self) {
        for process in self.running.values_mut() {
            let _ = process.child.kill();
        }
    }
}

/// The numbers of the clients that write in a process. The next ones read.
fn writers(life: u32) -> std::ops::Range<u32> {
    life * 100..life * 100 + PARTITIONS
}

/// One write for each line, so that no line is torn by another one.
fn say(line: &str) {
    std::io::stdout()
        .write_all(format!("\n{line}\n").as_bytes())
        .expect("the other end listens");
}

/// A broker with its clients. It goes on until it is told to end.
#[test]
#[ignore = "the other tests start it as a process of its own"]
fn broker() {
    let variable = |name| std::env::var(name).expect("it was set");
    let (number, life): (u32, u32) = (
        variable("ANNALS_TEST_BROKER").parse().unwrap(),
        variable("ANNALS_TEST_LIFE").parse().unwrap(),
    );
    // Several long faults may follow each other. The test limits the time after the last one.
    let cluster = Cluster::tcp(number, address(number))
        .peers((1..=BROKERS).map(address))
        .open_timeout(10 * PATIENCE);
    let broker = Broker::options()
        .cluster(cluster)
        .open(variable("ANNALS_TEST_DIRECTORY"))
        .expect("it opens after each fault");
    let topic = loop {
        match broker.ensure_topic("t", TopicOptions::new().partitions(PARTITIONS)) {
            Ok(topic) => break topic,
            Err(error) => assert!(
                matches!(
                    error.kind(),
                    ErrorKind::Unavailable | ErrorKind::OutcomeUnknown
                ),
                "{error:?}"
            ),
        }
    };
    say("open");
    let is_over = AtomicBool::new(false);
    let mut orders = std::io::stdin().lines().map_while(Result::ok);
    thread::scope(|scope| {
        for (writer, partition) in writers(life).zip(0..) {
            let (log, is_over) = (topic.partition(partition).unwrap(), &is_over);
            scope.spawn(move || end_after_a_panic(|| write(&log, writer, is_over)));
        }
        scope.spawn(|| end_after_a_panic(|| read_new(&broker, writers(life).end, &is_over)));
        let Some(_) = orders.next() else {
            std::process::exit(1)
        };
        is_over.store(true, Ordering::Relaxed);
    });
    say("quiet");
    let ends = orders.next().expect("the ends of the partitions");
    for (partition, end) in (0..).zip(ends.split(' ')) {
        read_all(
            &topic.partition(partition).unwrap(),
            writers(life).end + 1,
            partition,
            end.parse().unwrap(),
        );
    }
    broker.close().unwrap();
}

/// Otherwise the process would wait for the other threads.
fn end_after_a_panic(act: impl FnOnce()) {
    if std::panic::catch_unwind(std::panic::AssertUnwindSafe(act)).is_err() {
        std::process::exit(1);
    }
}

/// Appends some records at a time, and waits for them. At the end, the last ones have to be stored.
fn write(log: &Partition, client: u32, is_over: &AtomicBool) {
    let (mut random, mut value) = (Rng::new(), u64::from(client) << 32);
    let mut has_failed = false;
    loop {
        let (is_last, started) = (is_over.load(Ordering::Relaxed), Instant::now());
        let mut are_stored = true;
        let begun: Vec<_> = (0..random.u32(1..6))
            .map(|_| {
                value += 1;
                say(&format!("sent {client} {value}"));
                let mut bytes = vec![7; random.usize(8..4000)];
                bytes[..8].copy_from_slice(&value.to_le_bytes());
                (value, log.append([Record::new(&bytes)]))
            })
            .collect();
        for (value, receipt) in begun {
            match receipt.wait() {
                Ok(stored) => {
                    let (micros, partition, offset) = (
                        started.elapsed().as_micros(),
                        stored.partition(),
                        stored.offset(),
                    );
                    say(&format!(
                        "stored {client} {micros} {partition} {offset} {value}"
                    ));
                }
                Err(error) => {
                    are_stored = false;
                    match error.kind() {
                        ErrorKind::OutcomeUnknown => {}
                        ErrorKind::Unavailable => say(&format!("refused {value}")),
                        _ => panic!("{error:?}"),
                    }
                }
            }
        }
        has_failed |= !are_stored;
        if is_last && are_stored {
            // Closing the broker would report the records that a long outage has failed, unless a
            // flush has done so.
            if let Err(error) = log.flush().wait() {
                assert!(has_failed, "{error:?}");
            }
            return;
        }
        pace(Duration::from_millis(random.u64(..10)));
    }
}

fn value_of(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes[..8].try_into().expect("eight bytes"))
}

/// Reads what arrives.
fn read_new(broker: &Broker, client: u32, is_over: &AtomicBool) {
    let partitions = (0..PARTITIONS).map(|partition| ("t", partition));
    let mut consumer = broker
        .consumer()
        .assign(partitions)
        .start_at(StartAt::Latest)
        .build()
        .unwrap();
    while !is_over.load(Ordering::Relaxed) {
        for record in &consumer.poll(Duration::from_millis(100)).unwrap() {
            say(&format!(
                "read {client} {} {} {}",
                record.partition(),
                record.offset(),
                value_of(record.value())
            ));
        }
    }
}

/// Waits until the copy has all records, and reads them.
fn read_all(log: &Partition, client: u32, partition: u32, end: u64) {
    retry(PATIENCE, || match log.log_end_offset() {
        found if found < end => Err(format!("the replica ends at {found} and not at {end}")),
        _ => Ok(()),
    });
    for records in log.read(0) {
        for record in &records.unwrap() {
            say(&format!(
                "read {client} {partition} {} {}",
                record.offset(),
                value_of(record.value())
            ));
        }
    }
}

//! Clusters of real threads, in memory and over TCP.

use annals::cluster::{Cluster, Inbox, Lane, MemoryNetwork, Tls, Transport};
use annals::disk::{Fault, Operation, SimDisk};
use annals::{
    Broker, BrokerOptions, Consumer, ErrorKind, Record, Result, Retention, StartAt, TopicOptions,
};
use std::collections::BTreeSet;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(30);

/// A broker with what is needed to open it again.
pub(crate) struct Server {
    pub(crate) number: u32,
    pub(crate) disk: SimDisk,
    pub(crate) cluster: Cluster,
    pub(crate) broker: Broker,
    /// The others hear nothing of this broker.
    pub(crate) is_silent: Arc<AtomicBool>,
}

#[derive(Debug)]
struct Wire<T>(T, Arc<AtomicBool>);

impl<T: Transport> Transport for Wire<T> {
    fn start(&self, inbox: Inbox) -> Result<()> {
        self.0.start(inbox)
    }

    fn send(&self, to: &str, lane: Lane, frame: Vec<u8>) {
        if !self.1.load(Ordering::Relaxed) {
            self.0.send(to, lane, frame);
        }
    }

    fn close(&self) {
        self.0.close();
    }
}

pub(crate) fn open(network: &MemoryNetwork, number: u32, disk: SimDisk) -> Server {
    open_at(network, number, &number.to_string(), &["1", "2", "3"], disk)
}

pub(crate) fn open_at(
    network: &MemoryNetwork,
    number: u32,
    address: &str,
    peers: &[&str],
    disk: SimDisk,
) -> Server {
    let is_silent = Arc::<AtomicBool>::default();
    let opened = wait_for("free address", || {
        let transport = Wire(network.transport(address), is_silent.clone());
        let cluster = Cluster::new(number, address, transport).peers(peers.iter().copied());
        match BrokerOptions::new()
            .cluster(cluster.clone())
            .open_in(disk.root())
        {
            // The threads of a broker that was dropped a moment ago still use it.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => None,
            broker => Some((
                cluster,
                broker.unwrap_or_else(|error| panic!("broker {number}: {error}")),
            )),
        }
    });
    Server {
        number,
        disk,
        cluster: opened.0,
        broker: opened.1,
        is_silent,
    }
}

/// Opens three brokers at the same time.
pub(crate) fn open_all(network: &MemoryNetwork, disks: [SimDisk; 3]) -> Vec<Server> {
    thread::scope(|scope| {
        let threads: Vec<_> = (1..)
            .zip(disks)
            .map(|(number, disk)| scope.spawn(move || open(network, number, disk)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    })
}

/// A new cluster in which any one broker may fail.
pub(crate) fn three() -> (MemoryNetwork, Vec<Server>) {
    let network = MemoryNetwork::new();
    let servers = open_all(&network, [1, 2, 3].map(SimDisk::new));
    (network, servers)
}

/// Waits until each shard has three voters. A founder with topics opens before that.
fn wait_for_votes(server: &Server) {
    wait_for("vote", || {
        let cluster = server.cluster.describe().unwrap();
        (cluster.brokers.len() == 3 && cluster.tolerated_failures() == 1).then_some(())
    });
}

/// Calls `look` until it returns something.
pub(crate) fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(start.elapsed() < PATIENCE, "there is still no {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

pub(crate) fn values(broker: &Broker, topic: &str) -> Vec<String> {
    let Ok(topic) = broker.topic(topic) else {
        return Vec::new();
    };
    let mut values = Vec::new();
    for partition in 0..topic.partition_count() {
        let log = topic.partition(partition).unwrap();
        for records in log.read(log.log_start_offset()) {
            values.extend(
                records
                    .unwrap()
                    .iter()
                    .map(|record| String::from_utf8(record.value().to_vec()).unwrap()),
            );
        }
    }
    values
}

#[test]
fn every_broker_has_all_topics_and_records() {
    let (_network, servers) = three();
    let [one, two, three] = [0, 1, 2].map(|at| &servers[at].broker);
    let orders = two
        .create_topic("orders", TopicOptions::new().partitions(2))
        .unwrap();
    assert_eq!(
        two.create_topic("orders", TopicOptions::new())
            .unwrap_err()
            .kind(),
        ErrorKind::AlreadyExists
    );
    let producer = two.producer().build().unwrap();
    // The records behind it do not suffer.
    assert_eq!(
        producer
            .send(&orders, Record::new(&"x".repeat(2 << 20)))
            .unwrap_err()
            .kind(),
        ErrorKind::TooLarge
    );
    for number in 0..100 {
        producer
            .send_to(&orders, number % 2, Record::new(&number.to_string()))
            .unwrap();
    }
    producer.flush().wait().unwrap();
    // A broker has its own records when the receipt is done. The others follow.
    assert_eq!(values(two, "orders").len(), 100);
    for other in [one, three] {
        let found = wait_for("copy", || {
            Some(values(other, "orders")).filter(|values| values.len() == 100)
        });
        assert_eq!(found, values(two, "orders"));
    }

    let log = three.topic("orders").unwrap().partition(0).unwrap();
    let end = log.log_end_offset();
    assert_eq!(
        log.append_if(end, [Record::new("a")])
            .wait()
            .unwrap()
            .offset(),
        end
    );
    assert_eq!(
        log.append_if(end, [Record::new("b")])
            .wait()
            .unwrap_err()
            .kind(),
        ErrorKind::Conflict
    );
    assert_eq!(log.delete_records(30).unwrap(), 30);
    assert_eq!(
        log.delete_records(1000).unwrap_err().kind(),
        ErrorKind::OutOfRange
    );
    assert_eq!(log.truncate(40).unwrap_err().kind(), ErrorKind::Unsupported);
    assert_eq!(log.close().unwrap_err().kind(), ErrorKind::Unsupported);
    wait_for("deletion", || {
        (one.topic("orders")
            .unwrap()
            .partition(0)
            .unwrap()
            .log_start_offset()
            == 30)
            .then_some(())
    });

    three
        .alter_topic("orders", |options| {
            options.partitions(3).retention(Retention::Bytes(1 << 20))
        })
        .unwrap();
    wait_for("partition", || {
        (one.topic("orders").unwrap().partition_count() == 3).then_some(())
    });
    one.delete_topic("orders").unwrap();
    wait_for("deletion", || {
        (two.topic("orders").is_err() && three.topic("orders").is_err()).then_some(())
    });
    assert_eq!(
        log.append([Record::new("c")]).wait().unwrap_err().kind(),
        ErrorKind::NotFound
    );
    servers
        .iter()
        .for_each(|server| server.broker.close().unwrap());
}

#[test]
fn brokers_can_get_other_addresses() {
    let network = MemoryNetwork::new();
    let Server { disk, broker, .. } = open_at(&network, 1, "localhost", &[], SimDisk::new(1));
    let log = broker
        .create_topic("orders", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    log.append([Record::new("a")]).wait().unwrap();
    broker.close().unwrap();

    let one = open_at(&network, 1, "1", &[], disk);
    let _two = open_at(&network, 2, "2", &["1"], SimDisk::new(2));
    let Server { disk, broker, .. } = open_at(&network, 3, "3", &["1"], SimDisk::new(3));
    broker.close().unwrap();

    // The others have a majority, and keep their leader.
    let three = open_at(&network, 3, "another", &["1"], disk);
    one.broker
        .topic("orders")
        .unwrap()
        .partition(0)
        .unwrap()
        .append([Record::new("b")])
        .wait()
        .unwrap();
    wait_for("copy", || {
        (values(&three.broker, "orders") == ["a", "b"]).then_some(())
    });
}

#[test]
fn each_start_spares_the_next_one_old_entries() {
    let network = MemoryNetwork::new();
    let Server { disk, broker, .. } = open_at(&network, 1, "1", &[], SimDisk::new(1));
    let checkpoint_len = |disk: &SimDisk| {
        let catalog = disk
            .root()
            .open_directory("~cluster")
            .unwrap()
            .open_directory("0")
            .unwrap();
        catalog.open_read_only("checkpoint").unwrap().len().unwrap()
    };
    // The first checkpoint is written soon after the start.
    thread::sleep(Duration::from_secs(1));
    let len = checkpoint_len(&disk);
    broker.create_topic("orders", TopicOptions::new()).unwrap();
    broker.close().unwrap();
    assert_eq!(checkpoint_len(&disk), len);
    let _again = open_at(&network, 1, "1", &[], disk.clone());
    wait_for("checkpoint", || (checkpoint_len(&disk) > len).then_some(()));
}

#[test]
fn topics_hear_that_their_broker_was_dropped() {
    let (_network, mut servers) = three();
    let Server { broker, .. } = servers.remove(2);
    let log = broker
        .create_topic("orders", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    log.append([Record::new("a")]).wait().unwrap();
    drop(broker);
    // It may have been sent before the broker was closed.
    let kind = log.append([Record::new("b")]).wait().unwrap_err().kind();
    assert!(
        [ErrorKind::Closed, ErrorKind::OutcomeUnknown].contains(&kind),
        "{kind:?}"
    );
    let log = wait_for("topic", || servers[0].broker.topic("orders").ok())
        .partition(0)
        .unwrap();
    log.append([Record::new("c")]).wait().unwrap();
}

#[test]
fn a_cluster_that_was_never_founded_leaves_no_trace() {
    let (network, disk) = (MemoryNetwork::new(), SimDisk::new(1));
    let alone = BrokerOptions::new().open_in(disk.root()).unwrap();
    alone.create_topic("orders", TopicOptions::new()).unwrap();
    alone.close().unwrap();
    let cluster = Cluster::new(1, "1", network.transport("1"))
        .peers(["2"])
        .open_timeout(Duration::from_secs(1));
    let error = BrokerOptions::new()
        .cluster(cluster)
        .open_in(disk.root())
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let alone = wait_for("free directory", || {
        BrokerOptions::new().open_in(disk.root()).ok()
    });
    alone.topic("orders").unwrap();
}

#[test]
fn closing_sends_what_lingers() {
    let (_network, servers) = three();
    let orders = servers[0]
        .broker
        .create_topic("orders", TopicOptions::new())
        .unwrap();
    let producer = servers[0]
        .broker
        .producer()
        .linger(Duration::from_secs(60))
        .build()
        .unwrap();
    producer.send(&orders, Record::new("a")).unwrap();
    servers[0].broker.close().unwrap();
    wait_for("record", || {
        (values(&servers[1].broker, "orders") == ["a"]).then_some(())
    });
}

/// Two members of a group on the last two of three brokers. Each has one of the two partitions.
fn two_members(servers: &[Server], poll_interval_max: Duration) -> [Consumer; 2] {
    servers[0]
        .broker
        .create_topic("orders", TopicOptions::new().partitions(2))
        .unwrap();
    let mut consumers = [1, 2].map(|at: usize| {
        wait_for("topic", || servers[at].broker.topic("orders").ok());
        let options = servers[at]
            .broker
            .consumer()
            .group("workers")
            .subscribe(["orders"]);
        options
            .poll_interval_max(poll_interval_max)
            .build()
            .unwrap()
    });
    wait_for("fair share", || {
        (consumers.each_mut().map(partitions_of) == [1, 1]).then_some(())
    });
    consumers
}

/// Polls, and returns how many partitions the consumer has then.
fn partitions_of(consumer: &mut Consumer) -> usize {
    consumer.poll(Duration::ZERO).unwrap();
    consumer.assignment().len()
}

#[test]
fn late_members_lose_their_partitions_to_other_brokers() {
    let (_network, servers) = three();
    let mut consumers = two_members(&servers, Duration::from_secs(1));
    wait_for("successor", || {
        (partitions_of(&mut consumers[0]) == 2).then_some(())
    });
    wait_for("fair share", || {
        (consumers.each_mut().map(partitions_of) == [1, 1]).then_some(())
    });
}

#[test]
fn what_fails_in_an_outage_is_overtaken_by_nothing() {
    let (_network, servers) = three();
    let broker = &servers[0].broker;
    let orders = broker.create_topic("orders", TopicOptions::new()).unwrap();
    let mut consumer = broker
        .consumer()
        .group("workers")
        .assign([("orders", 0)])
        .build()
        .unwrap();
    orders
        .partition(0)
        .unwrap()
        .append([Record::new("a")])
        .wait()
        .unwrap();
    assert_eq!(consumer.poll(Duration::from_secs(10)).unwrap().len(), 1);
    consumer.commit().wait().unwrap();

    let producer = broker
        .producer()
        .linger(Duration::from_secs(600))
        .build()
        .unwrap();
    servers[1..]
        .iter()
        .for_each(|server| server.is_silent.store(true, Ordering::Relaxed));
    let first = producer.send(&orders, Record::new("b")).unwrap();
    drop(producer.flush());
    let second = producer.send(&orders, Record::new("c")).unwrap();
    broker.delete_group("workers").unwrap_err();
    let committed = broker.describe_group("workers").unwrap().partitions[0]
        .committed
        .clone();
    assert_eq!(committed.map(|committed| committed.offset), Some(1));
    // The first record has failed at about the same time, and the second one still lingers.
    thread::sleep(Duration::from_secs(2));
    servers[1..]
        .iter()
        .for_each(|server| server.is_silent.store(false, Ordering::Relaxed));
    second.wait().unwrap_err();
    first.wait().unwrap_err();
    producer.flush().wait().unwrap_err();
    producer
        .send(&orders, Record::new("d"))
        .unwrap()
        .wait()
        .unwrap();
    let values = values(broker, "orders");
    // It is not known whether the first record is stored.
    assert!(
        values == ["a", "d"] || values == ["a", "b", "d"],
        "{values:?}"
    );
}

#[test]
fn commits_in_an_outage_are_not_taken_for_stored() {
    let (_network, mut servers) = three();
    // It takes no partitions away while it is cut off.
    let leader = wait_for("leader", || {
        servers[0]
            .cluster
            .describe()
            .unwrap()
            .leader()
            .map(|leader| leader.number)
    });
    servers.rotate_left(leader as usize - 1);
    let broker = &servers[0].broker;
    let orders = broker.create_topic("orders", TopicOptions::new()).unwrap();
    orders
        .partition(0)
        .unwrap()
        .append([Record::new("a")])
        .wait()
        .unwrap();
    let member = broker.consumer().subscribe(["orders"]);
    let mut old = member.clone().group("old").build().unwrap();
    // The outage begins when this member has got its partition, and before it commits its start.
    let others = [1, 2].map(|at| servers[at].is_silent.clone());
    let new = member
        .group("new")
        .start_at(StartAt::Latest)
        .on_rebalance(move |event| {
            if let annals::Rebalance::Assigned(_) = event {
                others
                    .iter()
                    .for_each(|it| it.store(true, Ordering::Relaxed));
            }
        });
    let mut new = new.build().unwrap();
    wait_for("record", || {
        (old.poll(Duration::from_millis(100)).unwrap().len() == 1).then_some(())
    });
    old.commit().wait().unwrap();
    wait_for("partition", || (partitions_of(&mut new) == 1).then_some(()));
    // For five seconds, the last commit stands for an unchanged one.
    thread::sleep(Duration::from_secs(5));
    // The other brokers may have another offset by now. The start fails together with this commit.
    old.commit().wait().unwrap_err();
    assert_eq!(new.committed(("orders", 0)).unwrap(), None);
    servers[1..]
        .iter()
        .for_each(|server| server.is_silent.store(false, Ordering::Relaxed));
    wait_for("start of the group", || {
        partitions_of(&mut new);
        let committed = servers[1]
            .broker
            .describe_group("new")
            .ok()?
            .partitions
            .pop()?
            .committed?;
        (committed.offset == 1).then_some(())
    });
}

#[test]
fn a_topic_cannot_have_the_name_of_something_else() {
    let (_network, servers) = three();
    for server in &servers {
        server.disk.root().create("config").unwrap();
        server
            .disk
            .root()
            .create_directory("logs")
            .unwrap()
            .create("today")
            .unwrap();
    }
    let create = |name| {
        servers[0]
            .broker
            .create_topic(name, TopicOptions::new())
            .map(drop)
            .map_err(|error| error.kind())
    };
    let (refused, exists) = (Err(ErrorKind::InvalidInput), Err(ErrorKind::AlreadyExists));
    assert_eq!(
        ["config", "logs", "orders", "orders"].map(create),
        [refused, refused, Ok(()), exists]
    );
}

#[test]
fn a_broker_reads_more_than_fits_on_its_disk() {
    let (network, servers) = three();
    let fourth = open(&network, 4, SimDisk::new(4));
    let shard = wait_for("fair share", || {
        let shards = servers[0].cluster.describe().unwrap().shards;
        let (here, elsewhere): (Vec<_>, Vec<_>) =
            shards.iter().partition(|shard| shard.brokers.contains(&4));
        (here.len() == 2 && shards.iter().all(|shard| !shard.is_moving))
            .then(|| elsewhere[0].number)
    });
    let orders = servers[0]
        .broker
        .create_topic("orders", TopicOptions::new().partitions(3))
        .unwrap();
    let partition = (0..3)
        .find(|partition| 1 + (orders.id() as u32).wrapping_add(*partition) % 3 == shard)
        .unwrap();
    let producer = servers[0].broker.producer().build().unwrap();
    for _ in 0..8 {
        producer
            .send_to(&orders, partition, Record::new(&vec![7; 500_000]))
            .unwrap()
            .wait()
            .unwrap();
    }
    wait_for("topic", || fourth.broker.topic("orders").ok());
    fourth.disk.set_budget(fourth.disk.used_bytes() + (1 << 20));
    let mut consumer = fourth
        .broker
        .consumer()
        .assign([("orders", partition)])
        .build()
        .unwrap();
    let mut count = 0;
    wait_for("records", || {
        count += consumer.poll(Duration::from_millis(100)).unwrap().len();
        (count == 8).then_some(())
    });
    let log = fourth
        .broker
        .topic("orders")
        .unwrap()
        .partition(partition)
        .unwrap();
    assert_eq!(
        log.read(3)
            .map(|records| records.unwrap().len())
            .sum::<usize>(),
        5
    );
    assert_eq!(
        log.last_record()
            .unwrap()
            .unwrap()
            .first()
            .unwrap()
            .offset(),
        7
    );
    assert_eq!(
        log.offset_for_time(annals::Timestamp::from_millis(0))
            .unwrap(),
        Some(0)
    );
    assert_eq!(
        log.read(9).next().unwrap().unwrap_err().kind(),
        ErrorKind::OutOfRange
    );
    let stats = log.stats().unwrap();
    assert_eq!((stats.log_end_offset, stats.disk_bytes), (8, 0));
    assert_eq!(log.verify().unwrap_err().kind(), ErrorKind::Unavailable);
}

/// Its replica cannot tell what the other brokers have acknowledged meanwhile.
#[test]
fn a_table_is_not_updated_while_its_broker_is_cut_off() -> Result<()> {
    let (_network, servers) = three();
    let prices = servers[0]
        .broker
        .create_topic("prices", TopicOptions::new())?;
    let mut table = annals::Table::open(&prices)?;
    servers[0].is_silent.store(true, Ordering::Relaxed);
    let updating = thread::spawn(move || table.update());
    thread::sleep(Duration::from_secs(3));
    assert!(!updating.is_finished());
    servers[0].is_silent.store(false, Ordering::Relaxed);
    updating.join().unwrap()
}

#[test]
fn each_broker_knows_the_end_that_another_one_has_acknowledged() -> Result<()> {
    let (_network, servers) = three();
    servers[0]
        .broker
        .create_topic("orders", TopicOptions::new())?;
    let topics: Vec<_> = servers
        .iter()
        .map(|server| wait_for("topic", || server.broker.topic("orders").ok()))
        .collect();
    let consumer = servers[0]
        .broker
        .consumer()
        .group("billing")
        .assign([("orders", 0)])
        .build()?;
    consumer.commit().wait()?;
    for round in 0..60 {
        let log = topics[round % 3].partition(0)?;
        let end = log.append([Record::new("42")]).wait()?.next_offset();
        let other = topics[(round + 1 + round / 30) % 3].partition(0)?;
        match round % 4 {
            0 => assert_eq!(consumer.lag()[0].1, end),
            1 => assert_eq!(
                servers[0].broker.describe_group("billing")?.partitions[0].lag(),
                Some(end)
            ),
            _ => {
                assert_eq!(other.log_end_offset(), end);
                assert_eq!(other.read(end - 1).next().unwrap()?.len(), 1);
            }
        }
    }
    Ok(())
}

#[test]
fn members_take_over_from_a_broker_that_does_not_answer() {
    let (_network, servers) = three();
    let mut consumers = two_members(&servers, Duration::from_secs(300));
    let silent_since = Instant::now();
    servers[2].is_silent.store(true, Ordering::Relaxed);
    wait_for("successor", || {
        (partitions_of(&mut consumers[0]) == 2).then_some(())
    });
    assert!(
        (8..20).contains(&silent_since.elapsed().as_secs()),
        "after {:?}",
        silent_since.elapsed()
    );
}

#[test]
fn a_leader_that_was_cut_off_takes_no_partitions_away() {
    let (_network, mut servers) = three();
    let leader = wait_for("leader", || {
        servers[0]
            .cluster
            .describe()
            .unwrap()
            .leader()
            .map(|leader| leader.number)
    });
    servers.rotate_left(leader as usize - 1);
    let mut consumers = two_members(&servers, Duration::from_secs(300));
    let silence = |is_silent| {
        servers[1..]
            .iter()
            .for_each(|server| server.is_silent.store(is_silent, Ordering::Relaxed))
    };
    silence(true);
    thread::sleep(Duration::from_secs(12));
    silence(false);
    for _ in 0..300 {
        thread::sleep(Duration::from_millis(10));
        assert_eq!(consumers.each_mut().map(partitions_of), [1, 1]);
    }
}

#[test]
fn an_old_copy_of_a_directory_is_refused() {
    let (network, mut servers) = three();
    let Server { disk, broker, .. } = servers.pop().unwrap();
    let old = disk.after_kill();
    broker.close().unwrap();
    let again = open(&network, 3, disk);
    again
        .broker
        .create_topic("orders", TopicOptions::new())
        .unwrap();
    again.broker.close().unwrap();

    for _ in 0..3 {
        let refused = wait_for("refusal", || {
            let cluster = Cluster::new(3, "3", network.transport("3")).peers(["1", "2"]);
            let error = BrokerOptions::new()
                .cluster(cluster)
                .open_in(old.root())
                .unwrap_err();
            (error.kind() != ErrorKind::AlreadyExists).then_some(error)
        });
        assert_eq!(refused.kind(), ErrorKind::Conflict);
        assert!(
            refused.to_string().contains("is from an old copy"),
            "{refused}"
        );
    }
}

#[test]
fn records_are_neither_lost_nor_doubled_when_leaders_die() {
    let (network, mut servers) = three();
    servers[0]
        .broker
        .create_topic("orders", TopicOptions::new())
        .unwrap();
    for round in 0..3 {
        let leader = wait_for("leader", || {
            servers[0]
                .cluster
                .describe()
                .unwrap()
                .leader()
                .map(|leader| leader.number)
        });
        let at = servers
            .iter()
            .position(|server| server.number == leader)
            .unwrap();
        let survivor = &servers[(at + 1) % 3].broker;
        let orders = wait_for("topic", || survivor.topic("orders").ok());
        let producer = survivor
            .producer()
            .linger(Duration::from_millis(1))
            .build()
            .unwrap();
        let Server {
            disk,
            broker,
            cluster,
            ..
        } = servers.remove(at);
        let killer = thread::spawn(move || {
            thread::sleep(Duration::from_millis(20));
            // What is not on the disk now never gets there.
            disk.stop_after(0);
            let image = disk.after_power_cut();
            drop((broker, cluster));
            image
        });
        let receipts: Vec<_> = (0..500)
            .map(|number| {
                thread::sleep(Duration::from_micros(100));
                producer
                    .send(&orders, Record::new(&format!("{round}/{number}")))
                    .unwrap()
            })
            .collect();
        let offsets: Vec<_> = receipts
            .into_iter()
            .map(|receipt| receipt.wait().unwrap().offset())
            .collect();
        assert!(offsets.is_sorted_by(|one, next| one < next));
        let image = killer.join().unwrap();
        servers.insert(at, open(&network, leader, image));
    }
    let expected: Vec<_> = (0..3)
        .flat_map(|round| (0..500).map(move |number| format!("{round}/{number}")))
        .collect();
    for server in &servers {
        let found = wait_for("copy", || {
            Some(values(&server.broker, "orders")).filter(|values| values.len() >= expected.len())
        });
        assert!(
            found == expected,
            "broker {} has other records",
            server.number
        );
    }
}

#[test]
fn members_on_two_brokers_share_the_partitions() {
    let (_network, servers) = three();
    let [one, two, _] = [0, 1, 2].map(|at| &servers[at].broker);
    let orders = one
        .create_topic("orders", TopicOptions::new().partitions(4))
        .unwrap();
    wait_for("topic", || two.topic("orders").ok());
    let producer = one.producer().build().unwrap();
    let send = |from: u32, to: u32| {
        for number in from..to {
            producer
                .send_to(&orders, number % 4, Record::new(&number.to_string()))
                .unwrap();
        }
        producer.flush().wait().unwrap();
    };
    let mut first = one
        .consumer()
        .group("billing")
        .subscribe(["orders"])
        .build()
        .unwrap();
    let mut second = two
        .consumer()
        .group("billing")
        .subscribe(["orders"])
        .build()
        .unwrap();
    wait_for("fair share", || {
        first.poll(Duration::from_millis(10)).unwrap();
        second.poll(Duration::from_millis(10)).unwrap();
        (first.assignment().len() == 2 && second.assignment().len() == 2).then_some(())
    });
    assert!(
        first
            .assignment()
            .iter()
            .all(|partition| !second.assignment().contains(partition))
    );

    send(0, 40);
    let mut seen = BTreeSet::new();
    wait_for("record", || {
        for consumer in [&mut first, &mut second] {
            for record in &consumer.poll(Duration::from_millis(10)).unwrap() {
                assert!(seen.insert(record.value().to_vec()), "a record came twice");
            }
        }
        (seen.len() == 40).then_some(())
    });
    first.commit().wait().unwrap();
    second.commit().wait().unwrap();
    wait_for("commit", || {
        let group = one.describe_group("billing").unwrap();
        let ids: BTreeSet<_> = group
            .members
            .iter()
            .map(|member| &member.member_id)
            .collect();
        assert_eq!(ids.len(), 2);
        group
            .partitions
            .iter()
            .all(|partition| partition.lag() == Some(0) && partition.member_id.is_some())
            .then_some(())
    });

    // The other member goes on where this one has committed. This commit is on its way when the member leaves.
    drop(
        first.commit_offsets(
            first
                .assignment()
                .into_iter()
                .map(|partition| (partition, 9)),
        ),
    );
    drop(first.commit());
    first.close().unwrap();
    send(40, 80);
    wait_for("record", || {
        for record in &second.poll(Duration::from_millis(10)).unwrap() {
            assert!(seen.insert(record.value().to_vec()), "a record came twice");
        }
        (seen.len() == 80).then_some(())
    });
    assert_eq!(second.assignment().len(), 4);
}

#[test]
fn groups_without_members_are_forgotten_on_all_brokers() {
    let network = MemoryNetwork::new();
    let open = |number: u32| {
        let address = number.to_string();
        let cluster =
            Cluster::new(number, &address, network.transport(&address)).peers(["1", "2", "3"]);
        BrokerOptions::new()
            .cluster(cluster)
            .offsets_retention(Duration::from_secs(2))
            .open_in_memory()
            .unwrap()
    };
    let brokers = thread::scope(|scope| {
        [1, 2, 3]
            .map(|number| scope.spawn(move || open(number)))
            .map(|thread| thread.join().unwrap())
    });
    let [one, two, _] = &brokers;
    one.create_topic("orders", TopicOptions::new()).unwrap();
    wait_for("topic", || two.topic("orders").ok());
    let join = |group: &str| {
        let mut consumer = two
            .consumer()
            .group(group)
            .subscribe(["orders"])
            .build()
            .unwrap();
        wait_for("partition", || {
            consumer.poll(Duration::from_millis(10)).unwrap();
            (!consumer.assignment().is_empty()).then_some(())
        });
        consumer
            .commit_offsets([(("orders", 0), 0)])
            .wait()
            .unwrap();
        consumer
    };
    let (_busy, idle) = (join("busy"), join("idle"));
    assert!(one.groups().unwrap().iter().any(|group| &**group == "idle"));
    idle.close().unwrap();
    wait_for("end of the group", || {
        let is_forgotten = |broker: &Broker| {
            broker
                .describe_group("idle")
                .is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        brokers.iter().all(is_forgotten).then_some(())
    });
    let has_expired = |broker: &Broker, group: &str| {
        let consumer = broker.consumer().group(group).assign([("orders", 0)]);
        consumer.build().unwrap().offsets_have_expired()
    };
    // Changes of other topics do not disturb that.
    one.create_topic("other", TopicOptions::new()).unwrap();
    one.alter_topic("other", |options| options.partitions(2))
        .unwrap();
    one.delete_topic("other").unwrap();
    for broker in &brokers {
        assert!(has_expired(broker, "idle") && !has_expired(broker, "busy"));
    }
    let _back = join("idle");
    assert!(!has_expired(two, "idle"));
    for broker in &brokers {
        let busy = broker.describe_group("busy").unwrap();
        assert_eq!(
            busy.partitions[0]
                .committed
                .as_ref()
                .map(|committed| committed.offset),
            Some(0)
        );
    }
}

#[test]
fn a_broker_that_was_alone_founds_a_cluster() {
    let disks = [1, 2, 3].map(SimDisk::new);
    let alone = BrokerOptions::new().open_in(disks[1].root()).unwrap();
    let orders = alone
        .create_topic("orders", TopicOptions::new().segment_bytes_max(4096))
        .unwrap();
    for number in 0..1000 {
        orders
            .partition(0)
            .unwrap()
            .append([Record::new(&number.to_string())])
            .wait()
            .unwrap();
    }
    orders.partition(0).unwrap().delete_records(500).unwrap();
    alone
        .reset_group_offsets("billing", [(("orders", 0), 700)])
        .unwrap();
    let before = values(&alone, "orders");
    alone.close().unwrap();

    let network = MemoryNetwork::new();
    let mut servers = open_all(&network, disks);
    for server in &servers {
        assert_eq!(
            wait_for("copy", || Some(values(&server.broker, "orders"))
                .filter(|values| values.len() == 500)),
            before
        );
        let group = server.broker.describe_group("billing").unwrap();
        assert_eq!(
            group.partitions[0]
                .committed
                .as_ref()
                .map(|committed| committed.offset),
            Some(700)
        );
    }
    assert_eq!(
        BrokerOptions::new()
            .open_in(servers[0].disk.after_kill().root())
            .unwrap_err()
            .kind(),
        ErrorKind::InvalidInput
    );

    // A new disk takes the place of one that is gone.
    wait_for_votes(&servers[0]);
    drop(servers.remove(2));
    servers.push(open(&network, 3, SimDisk::new(4)));
    assert_eq!(
        wait_for("copy", || Some(values(&servers[2].broker, "orders"))
            .filter(|values| values.len() == 500)),
        before
    );
    wait_for_votes(&servers[2]);
    // Both others are needed for a majority with the new one.
    drop(servers.remove(0));
    servers[1]
        .broker
        .topic("orders")
        .unwrap()
        .partition(0)
        .unwrap()
        .append([Record::new("last")])
        .wait()
        .unwrap();
}

#[test]
fn five_brokers_share_the_replicas() {
    let (network, mut servers) = three();
    servers.extend([4, 5].map(|number| open(&network, number, SimDisk::new(number.into()))));
    let shards = wait_for("fair share", || {
        let shards = servers[0].cluster.describe().unwrap().shards;
        let load = |broker| {
            shards
                .iter()
                .filter(|shard| shard.brokers.contains(&broker))
                .count()
        };
        let is_fair = shards.iter().all(|shard| shard.brokers.len() == 3)
            && (1..=5).all(|broker| [1, 2].contains(&load(broker)));
        (shards.len() == 3 && is_fair).then_some(shards)
    });
    servers[0]
        .broker
        .create_topic("orders", TopicOptions::new().partitions(3))
        .unwrap();
    let mut expected = Vec::new();
    for server in &servers {
        let orders = wait_for("topic", || server.broker.topic("orders").ok());
        let producer = server.broker.producer().build().unwrap();
        for partition in 0..3 {
            let value = format!("{}/{partition}", server.number);
            // Also if this broker has no copy of the partition.
            producer
                .send_to(&orders, partition, Record::new(&value))
                .unwrap()
                .wait()
                .unwrap();
            expected.push(value);
        }
        producer.close().unwrap();
    }
    expected.sort();
    // Wherever a record is, each broker can read it. A poll does not wait until it is here.
    for server in &servers {
        let mut consumer = server
            .broker
            .consumer()
            .assign((0..3).map(|partition| ("orders", partition)))
            .build()
            .unwrap();
        let (started, mut count) = (Instant::now(), consumer.poll(Duration::ZERO).unwrap().len());
        assert!(
            started.elapsed() < Duration::from_secs(5),
            "a poll took {:?}",
            started.elapsed()
        );
        wait_for("records", || {
            count += consumer.poll(Duration::from_millis(100)).unwrap().len();
            (count == expected.len()).then_some(())
        });
        let found = wait_for("copy", || {
            Some(values(&server.broker, "orders")).filter(|values| values.len() == expected.len())
        });
        assert_eq!(
            BTreeSet::from_iter(found),
            BTreeSet::from_iter(expected.clone()),
            "on broker {}",
            server.number
        );
    }

    // To the broker with the fewest copies. Otherwise the cluster would move one back.
    let load = |broker: &u32| {
        shards
            .iter()
            .filter(|shard| shard.brokers.contains(broker))
            .count()
    };
    let to = (1..=5).min_by_key(load).unwrap();
    let (cluster, shard) = (
        &servers[0].cluster,
        shards
            .iter()
            .find(|shard| !shard.brokers.contains(&to))
            .unwrap(),
    );
    let from = *shard
        .brokers
        .iter()
        .max_by_key(|broker| load(broker))
        .unwrap();
    for (shard, from, to) in [
        (9, from, to),
        (shard.number, to, from),
        (shard.number, from, 9),
    ] {
        assert!(cluster.move_replica(shard, from, to).is_err());
    }
    cluster.move_replica(shard.number, from, to).unwrap();
    let expected: BTreeSet<_> = shard
        .brokers
        .iter()
        .map(|broker| if *broker == from { to } else { *broker })
        .collect();
    wait_for("move", || {
        let shards = cluster.describe().unwrap().shards;
        shards
            .iter()
            .any(|now| {
                now.number == shard.number
                    && !now.is_moving
                    && BTreeSet::from_iter(now.brokers.clone()) == expected
            })
            .then_some(())
    });

    // A broker that is removed cannot come back, and asks for it every 5 seconds.
    cluster.remove(5).unwrap();
    thread::sleep(Duration::from_secs(6));
    // An async program can ask as well.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let brokers = runtime
        .block_on(async { cluster.describe() })
        .unwrap()
        .brokers;
    assert_eq!(
        brokers
            .iter()
            .map(|broker| broker.number)
            .collect::<Vec<_>>(),
        [1, 2, 3, 4]
    );
}

#[test]
fn a_flush_waits_for_the_other_brokers() {
    let (_network, servers) = three();
    let log = servers[0]
        .broker
        .create_topic("orders", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    (0..100).for_each(|number: u32| drop(log.append([Record::new(&number.to_string())])));
    log.flush().wait().unwrap();
    assert_eq!(values(&servers[0].broker, "orders").len(), 100);
}

/// The certificates of this test, or those of others who call themselves the same.
fn certificates(owner: &str) -> Tls {
    let read = |name| std::fs::read(format!("tests/certificates/{owner}/{name}.pem")).unwrap();
    Tls::from_pem(read("ca"), read("cert"), read("key")).unwrap()
}

#[test]
fn brokers_find_each_other_over_tcp() {
    for tls in [None, Some(certificates("cluster"))] {
        let ports = [(); 4].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = ports
            .each_ref()
            .map(|port| port.local_addr().unwrap().to_string());
        drop(ports);
        let open = |number: usize| {
            let address = &addresses[number - 1];
            let cluster = match tls.clone() {
                None => Cluster::tcp(number as u32, address),
                Some(tls) => Cluster::tls(number as u32, address, tls),
            };
            BrokerOptions::new()
                .cluster(cluster.peers(&addresses[..3]))
                .open_in_memory()
                .unwrap()
        };
        let brokers = thread::scope(|scope| {
            [1, 2, 3]
                .map(|number| scope.spawn(move || open(number)))
                .map(|thread| thread.join().unwrap())
        });
        let orders = brokers[0]
            .create_topic("orders", TopicOptions::new())
            .unwrap();
        // More than one packet.
        let large = "x".repeat(500_000);
        for value in ["a", &large, "b"] {
            orders
                .partition(0)
                .unwrap()
                .append([Record::new(value)])
                .wait()
                .unwrap();
        }
        for broker in &brokers {
            assert_eq!(
                wait_for("copy", || Some(values(broker, "orders"))
                    .filter(|values| values.len() == 3)),
                ["a", &large, "b"]
            );
        }

        if tls.is_some() {
            // Nobody else gets in, and the error says why.
            let address = &addresses[3];
            for stranger in [
                Cluster::tcp(4, address),
                Cluster::tls(4, address, certificates("stranger")),
            ] {
                let stranger = stranger
                    .peers(&addresses[..1])
                    .open_timeout(Duration::from_secs(3));
                let error = BrokerOptions::new()
                    .cluster(stranger)
                    .open_in_memory()
                    .unwrap_err();
                assert!(
                    error.kind() == ErrorKind::Unavailable
                        && error.to_string().contains(&addresses[0]),
                    "{error}"
                );
            }
        }
        brokers.iter().for_each(|broker| broker.close().unwrap());
    }
}

#[test]
fn wrong_certificates_are_refused() {
    let read = |name: &str| std::fs::read(format!("tests/certificates/{name}.pem")).unwrap();
    let [authority, certificate, key, other_key] =
        ["cluster/ca", "cluster/cert", "cluster/key", "stranger/key"].map(read);
    for (authority, certificate, key, expected) in [
        (
            &b""[..],
            &certificate,
            &key,
            "the certificate of the authority",
        ),
        (&key, &certificate, &key, "the certificate of the authority"),
        (&authority, &key, &key, "the certificate of the broker"),
        (&authority, &certificate, &certificate, "the private key"),
        (
            &authority,
            &certificate,
            &other_key,
            "the certificate of the broker and its key",
        ),
    ] {
        let error = Tls::from_pem(authority, certificate, key).unwrap_err();
        assert!(
            error.kind() == ErrorKind::InvalidInput && error.to_string().starts_with(expected),
            "{error}"
        );
    }
}

#[test]
fn a_waiting_consumer_hears_that_the_disk_is_gone() {
    let server = open_at(&MemoryNetwork::new(), 1, "1", &[], SimDisk::new(1));
    let log = server
        .broker
        .create_topic("orders", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    let mut consumer = server
        .broker
        .consumer()
        .assign([("orders", 0)])
        .build()
        .unwrap();
    assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
    server.disk.inject(Fault::new(Operation::Any).forever());
    log.append([Record::new("a")]).wait().unwrap_err();
    consumer.poll(PATIENCE).unwrap_err();
}

#[test]
fn no_read_error_lets_a_broker_of_a_cluster_open_alone() {
    let server = open_at(&MemoryNetwork::new(), 1, "1", &[], SimDisk::new(1));
    for count in 0..10 {
        let disk = server.disk.after_kill();
        disk.inject(Fault::new(Operation::Any).after(count));
        BrokerOptions::new().open_in(disk.root()).unwrap_err();
    }
}

#[test]
fn a_broker_waits_if_it_has_too_many_files_to_rename_one() {
    let disk = SimDisk::new(1);
    disk.inject(Fault::new(Operation::Rename).error(ErrorKind::TooManyFiles));
    open_at(&MemoryNetwork::new(), 1, "1", &[], disk);
}

#[test]
fn a_new_broker_hears_that_old_records_do_not_fit() {
    let (network, disk) = (MemoryNetwork::new(), SimDisk::new(1));
    // These records are in no journal, so they are copied from the partition.
    let alone = BrokerOptions::new().open_in(disk.root()).unwrap();
    let log = alone
        .create_topic("orders", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    for _ in 0..16 {
        log.append([Record::new(&vec![7; 500_000])]).wait().unwrap();
    }
    alone.close().unwrap();
    let _first = open_at(&network, 1, "1", &[], disk);

    let small = SimDisk::new(2);
    small.set_budget(4 << 20);
    let read = || {
        let cluster = Cluster::new(2, "2", network.transport("2"))
            .peers(["1"])
            .open_timeout(PATIENCE);
        let second = BrokerOptions::new()
            .cluster(cluster)
            .open_in(small.root())?;
        second
            .consumer()
            .assign([("orders", 0)])
            .build()?
            .poll(PATIENCE)
    };
    let error = read().unwrap_err();
    assert!(error.to_string().contains("disk is full"), "{error}");
}

#[test]
fn silent_strangers_cannot_keep_many_connections_open() {
    let address = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string();
    let _broker = BrokerOptions::new()
        .cluster(Cluster::tcp(1, &address))
        .open_in_memory()
        .unwrap();
    // On a busy machine, the time for a handshake may be over first.
    wait_for("connection that is closed early", || {
        let start = Instant::now();
        let strangers: Vec<_> = (0..120)
            .map(|_| TcpStream::connect(&address).unwrap())
            .collect();
        assert_eq!(strangers[0].peek(&mut [0]).unwrap(), 0);
        (start.elapsed() < Duration::from_secs(2)).then_some(())
    });
}

#[test]
fn closing_waits_for_the_commit_of_a_partition_that_was_given_up() -> Result<()> {
    let (_network, servers) = three();
    let broker = &servers[0].broker;
    broker
        .create_topic("orders", TopicOptions::new())?
        .partition(0)?
        .append([Record::new("a")])
        .wait()?;
    let mut member = broker
        .consumer()
        .group("workers")
        .subscribe(["orders"])
        .auto_commit_every(PATIENCE)
        .build()?;
    assert_eq!(member.poll(PATIENCE)?.len(), 1);
    servers[0].is_silent.store(true, Ordering::Relaxed);
    member.subscribe(["others"])?;
    let closing = thread::spawn(move || member.close());
    thread::sleep(Duration::from_millis(300));
    assert!(!closing.is_finished(), "no other broker has the commit");
    servers[0].is_silent.store(false, Ordering::Relaxed);
    closing.join().unwrap()
}

#[test]
fn a_stream_goes_on_at_another_broker_after_its_last_finished_record() -> Result<()> {
    let (_network, servers) = three();
    let first = &servers[0].broker;
    let numbers = first.create_topic("numbers", TopicOptions::new())?;
    let failed = first.create_topic("failed", TopicOptions::new())?;
    let records = ["0", "not a number", "2", "3"].map(Record::new);
    numbers.partition(0)?.append(records).wait()?;

    for (server, expected) in servers.iter().zip([[0, 2], [2, 3]]) {
        let broker = &server.broker;
        let numbers = wait_for("topic", || broker.topic("numbers").ok()).typed::<u32>();
        let failed = wait_for("topic", || broker.topic("failed").ok());
        let stream = broker.consumer().group("g").events(&numbers)?;
        let mut stream = stream.dead_letters(&failed);
        let [finished, unfinished] = [(); 2].map(|()| stream.poll(PATIENCE).unwrap().unwrap());
        assert_eq!([*finished, *unfinished], expected);
        finished.ack();
        stream.close_async().wait()?;
    }
    assert_eq!(failed.partition(0)?.log_end_offset(), 1);
    Ok(())
}

/// A NAT is in between: the broker has another address, and cannot connect to the program.
#[test]
fn a_program_gets_its_response_on_the_connection_of_its_request() -> Result<()> {
    use std::io::{Read, Write};
    let own = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let cluster = Cluster::tcp(1, "behind.invalid:7400").listen(own.to_string());
    let _broker = Broker::options().cluster(cluster).open_in_memory()?;
    let nat = TcpListener::bind("127.0.0.1:0")?;
    let public = nat.local_addr()?.to_string();
    let returned = Arc::new(std::sync::Mutex::new(Vec::new()));
    let seen = returned.clone();
    thread::spawn(move || {
        for mut outer in nat.incoming().flatten() {
            let (mut inner, seen) = (TcpStream::connect(own).unwrap(), seen.clone());
            let (mut from, mut to) = (outer.try_clone().unwrap(), inner.try_clone().unwrap());
            thread::spawn(move || std::io::copy(&mut from, &mut to));
            thread::spawn(move || {
                let mut buffer = [0; 4096];
                while let Ok(len @ 1..) = inner.read(&mut buffer) {
                    seen.lock().unwrap().extend_from_slice(&buffer[..len]);
                    let _ = outer.write_all(&buffer[..len]);
                }
            });
        }
    });
    let description = annals::cluster::Remote::connect(public, None)?.describe()?;
    assert_eq!(description.brokers[0].address, "behind.invalid:7400");
    assert!(String::from_utf8_lossy(&returned.lock().unwrap()).contains("behind.invalid"));
    Ok(())
}

/// Drops the frames for broker 4 while the flag is set.
#[derive(Debug)]
struct Gate<T>(T, Arc<AtomicBool>);

impl<T: Transport> Transport for Gate<T> {
    fn start(&self, inbox: Inbox) -> Result<()> {
        self.0.start(inbox)
    }

    fn send(&self, to: &str, lane: Lane, frame: Vec<u8>) {
        if to != "4" || !self.1.load(Ordering::Relaxed) {
            self.0.send(to, lane, frame);
        }
    }

    fn close(&self) {
        self.0.close();
    }
}

#[test]
fn a_broker_that_lags_spreads_a_new_topic_over_the_added_shards() -> Result<()> {
    let (network, is_closed) = (MemoryNetwork::new(), Arc::<AtomicBool>::default());
    let open = |number: u32| {
        let (address, disk) = (number.to_string(), SimDisk::new(number.into()));
        let transport = Gate(network.transport(&address), is_closed.clone());
        let cluster = Cluster::new(number, &address, transport).peers(["1", "2", "3"]);
        let options = BrokerOptions::new().cluster(cluster.clone());
        (cluster, options.open_in(disk.root()).unwrap(), disk)
    };
    let founders = thread::scope(|scope| {
        let threads = [1, 2, 3].map(|number| scope.spawn(move || open(number)));
        threads.map(|thread| thread.join().unwrap())
    });
    let (_, lagging, disk) = open(4);
    is_closed.store(true, Ordering::Relaxed);
    wait_for("added shard", || founders[0].0.grow_shards(5).ok());
    thread::scope(|scope| {
        let creation = scope.spawn(|| lagging.create_topic("orders", TopicOptions::new()));
        thread::sleep(Duration::from_millis(200));
        is_closed.store(false, Ordering::Relaxed);
        creation.join().unwrap()
    })?;
    let file = disk.root().open_directory("orders")?.open("topic")?;
    let mut settings = vec![0; file.len()? as usize];
    file.read_at(&mut settings, 0)?;
    let settings = String::from_utf8_lossy(&settings);
    assert!(settings.contains("shard_counts"), "{settings}");
    Ok(())
}

//! Three brokers, each with a server.

use crate::client::*;
use crate::groups::{self, Classic, committed};
use crate::transactions::{NO_MEMBER, Producer, settled_count};
use crate::{admin, rights, wait_for};
use annals::cluster::{Cluster, Inbox, Lane, MemoryNetwork, Transport};
use annals::disk::SimDisk;
use annals::kafka::{KafkaServer, Listener};
use annals::{Broker, Result};
use kafka_wire::metadata_response::MetadataResponsePartition;
use kafka_wire::*;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

/// The numbers of the brokers whose frames are lost. No broker has the number 0.
#[derive(Debug, Default)]
struct Faults {
    /// This broker sends and receives nothing.
    cut_off: AtomicU32,
    /// This broker receives no requests of Raft, so its replicas cannot catch up.
    held_back: AtomicU32,
}

#[derive(Debug)]
struct Faulty<T> {
    transport: T,
    number: u32,
    faults: Arc<Faults>,
}

impl<T: Transport> Transport for Faulty<T> {
    fn start(&self, inbox: Inbox) -> Result<()> {
        self.transport.start(inbox)
    }

    fn send(&self, to: &str, lane: Lane, frame: Vec<u8>) {
        let receiver = to.parse().unwrap();
        let is_cut = [self.number, receiver].contains(&self.faults.cut_off.load(SeqCst));
        let is_held_back = receiver == self.faults.held_back.load(SeqCst)
            && frame.windows(4).any(|bytes| bytes == b"Raft");
        if !is_cut && !is_held_back {
            self.transport.send(to, lane, frame);
        }
    }

    fn close(&self) {
        self.transport.close();
    }
}

fn cluster(network: &MemoryNetwork, faults: &Arc<Faults>, number: u32) -> Cluster {
    let transport = Faulty {
        transport: network.transport(&number.to_string()),
        number,
        faults: faults.clone(),
    };
    Cluster::new(number, number.to_string(), transport).peers(["1", "2", "3"])
}

fn open(cluster: &Cluster, disk: &SimDisk) -> Broker {
    let options = Broker::options().cluster(cluster.clone());
    options.open_in(disk.root()).unwrap()
}

struct Three {
    network: MemoryNetwork,
    disks: [SimDisk; 3],
    brokers: Vec<Broker>,
    servers: Vec<KafkaServer>,
    faults: Arc<Faults>,
}

impl Three {
    /// The brokers have the numbers 1 to 3. The first `server_count` of them run a server.
    ///
    /// This returns when all know the topic and each other's servers.
    fn start(server_count: usize) -> Self {
        let (network, faults) = (MemoryNetwork::new(), Arc::<Faults>::default());
        let disks = [1, 2, 3].map(SimDisk::new);
        let clusters = [1, 2, 3].map(|number| cluster(&network, &faults, number));
        let brokers = std::thread::scope(|scope| {
            let (clusters, disks) = (&clusters, &disks);
            let threads = [0, 1, 2].map(|at| scope.spawn(move || open(&clusters[at], &disks[at])));
            Vec::from(threads.map(|thread| thread.join().unwrap()))
        });

        let bind = |broker| KafkaServer::bind(broker, "127.0.0.1:0").unwrap();
        let servers = brokers.iter().take(server_count).map(bind).collect();
        let three = Self {
            network,
            disks,
            brokers,
            servers,
            faults,
        };
        let created = three.client(1).call(7, admin::create("orders", 3, &[]));
        assert_eq!(created.topics[0].replication_factor, 3);
        // The catalog has the addresses before the topic.
        for broker in &three.brokers {
            wait_for("the topic", || broker.topic("orders").ok());
        }
        three
    }

    fn client(&self, number: i32) -> Client {
        Client::connect(self.servers[number as usize - 1].address())
    }

    /// Partition 0 as one broker sees it, if it knows a leader.
    fn partition(&self, asked: i32) -> Option<MetadataResponsePartition> {
        let topic = self.client(asked).topic("orders");
        topic
            .partitions
            .into_iter()
            .next()
            .filter(|it| it.error_code == 0)
    }

    /// Sends a batch to the leader that `asked` names, until that succeeds.
    fn produce(&self, asked: i32, batch: &[u8]) -> (MetadataResponsePartition, i64) {
        wait_for("a leader to take the batch", || {
            let partition = self.partition(asked)?;
            if partition.leader_id as u32 == self.faults.cut_off.load(SeqCst) {
                return None;
            }
            let mut leader = self.client(partition.leader_id);
            let (code, offset) = leader.produce("orders", 0, batch.to_vec());
            assert!(
                [0, 3, 6, 7].contains(&code),
                "clients do not retry after {code}"
            );
            (code == 0).then_some((partition, offset))
        })
    }
}

#[test]
fn each_broker_has_the_settings_that_a_client_has_set() {
    let three = Three::start(3);
    let hint = admin::alter("orders", &[(0, "preallocate", "true")]);
    assert_eq!(three.client(1).call(1, hint).responses[0].error_code, 0);
    for number in 1..=3 {
        wait_for("the setting", || {
            let settings = admin::own_settings(&mut three.client(number), "orders");
            (settings == "preallocate=true").then_some(())
        });
    }
}

#[test]
fn any_broker_sends_clients_to_the_leader() {
    let three = Three::start(3);
    let ports: Vec<_> = three
        .servers
        .iter()
        .map(|it| i32::from(it.address().port()))
        .collect();
    let cluster_ids = [1, 2, 3].map(|asked| {
        wait_for("all addresses", || {
            let response = three.client(asked).call(12, metadata("orders"));
            let is_complete = response.brokers.iter().map(|it| it.port).eq(ports.clone());
            is_complete.then_some(response.cluster_id.unwrap())
        })
    });
    assert!(
        cluster_ids
            .iter()
            .all(|id| id.len() == 22 && *id == cluster_ids[0])
    );
    let (partition, offset) = three.produce(2, &numbered_batch(7, 0, 0));
    assert_eq!((offset, partition.replica_nodes.len()), (0, 3));

    wait_for(
        "a follower to refuse, and the leader to check epochs",
        || {
            let partition = three.partition(1)?;
            let mut follower = three.client(partition.leader_id % 3 + 1);
            let mut leader = three.client(partition.leader_id);
            let [old, present, future] = [-1, 0, 1].map(|change| {
                let mut request = fetch("orders", 0, 0);
                request.topics[0].partitions[0].current_leader_epoch =
                    partition.leader_epoch + change;
                fetched(leader.call(12, request)).error_code
            });
            let codes = [
                follower.produce("orders", 0, numbered_batch(7, 0, 0)).0,
                follower.fetch("orders", 0, 0).error_code,
                follower.offset("orders", 0, -1).0,
            ];
            (codes == [6; 3] && [old, present, future] == [74, 0, 75]).then_some(())
        },
    );
}

#[test]
fn a_refused_batch_learns_where_the_leader_is() {
    let three = Three::start(3);
    three.produce(2, &numbered_batch(7, 0, 0));
    wait_for("a follower to name the leader", || {
        let partition = three.partition(1)?;
        let mut follower = three.client(partition.leader_id % 3 + 1);
        let response = follower.call(11, produce("orders", 0, batch()));
        let hint = &response.responses[0].partition_responses[0].current_leader;
        let port = three.servers[partition.leader_id as usize - 1]
            .address()
            .port();
        let found = (
            hint.leader_id,
            hint.leader_epoch,
            response.node_endpoints.first()?.port,
        );
        (found == (partition.leader_id, partition.leader_epoch, port.into())).then_some(())
    });
}

#[test]
fn a_broker_that_does_not_respond_is_offline_and_not_in_sync() {
    let three = Three::start(3);
    let wait_for_state = |what, brokers: &[i32], offline: &[i32]| {
        wait_for(what, || {
            let response = three.client(1).call(12, metadata("orders"));
            let mut partition = response.topics.first()?.partitions.first()?.clone();
            partition.isr_nodes.sort_unstable();
            let is_listed = response.brokers.iter().map(|it| &it.node_id).eq(brokers);
            let is_right = partition.isr_nodes == brokers
                && partition.offline_replicas == offline
                && partition.replica_nodes.len() == 3;
            (is_listed && is_right).then_some(())
        })
    };
    wait_for_state("all brokers", &[1, 2, 3], &[]);
    three.faults.cut_off.store(3, SeqCst);
    wait_for_state("the loss of broker 3", &[1, 2], &[3]);

    three.client(1).call(7, admin::create("more", 1, &[]));
    wait_for("broker 3 to be behind in the quorum", || {
        let topic = message!(describe_quorum_request::TopicData {
            topic_name: "__cluster_metadata".into(),
            partitions: vec![Default::default()],
        });
        let request = message!(DescribeQuorumRequest {
            topics: vec![topic]
        });
        let quorum = three
            .client(1)
            .call(1, request)
            .topics
            .remove(0)
            .partitions
            .remove(0);
        let has_all = quorum
            .current_voters
            .iter()
            .map(|it| it.log_end_offset == quorum.high_watermark);
        (quorum.leader_epoch > 0 && has_all.eq([true, true, false])).then_some(())
    });
    three.faults.cut_off.store(0, SeqCst);
    wait_for_state("the return of broker 3", &[1, 2, 3], &[]);
}

#[test]
fn one_server_is_enough_for_all_partitions() {
    let three = Three::start(1);
    let mut client = three.client(1);
    for partition in 0..3 {
        wait_for("the batch to be stored", || {
            (client.produce("orders", partition, numbered_batch(7, 0, 0)) == (0, 0)).then_some(())
        });
        // The shard may be changing its leader.
        let data = wait_for("a leader to respond", || {
            let data = fetched(client.call(12, long_fetch("orders", partition, 0)));
            Some(data).filter(|it| ![6, 7].contains(&it.error_code))
        });
        assert_eq!(base_offsets(&data), [0]);
    }
    // A second server takes its partitions, and gives them back when it stops.
    let mut broker_count = || client.call(12, metadata("orders")).brokers.len();
    let second = KafkaServer::bind(&three.brokers[1], "127.0.0.1:0").unwrap();
    wait_for("its address", || (broker_count() == 2).then_some(()));
    drop(second);
    wait_for("its withdrawal", || (broker_count() == 1).then_some(()));

    let everywhere = KafkaServer::options().allow_insecure();
    let error = everywhere.bind(&three.brokers[1], "0.0.0.0:0").unwrap_err();
    assert!(error.to_string().contains("`advertise`"), "{error}");
}

#[test]
fn clients_lose_nothing_when_the_leader_is_cut_off() {
    let three = Three::start(3);
    wait_for("all addresses", || {
        let count = |asked| {
            three
                .client(asked)
                .call(12, metadata("orders"))
                .brokers
                .len()
        };
        ([1, 2, 3].map(count) == [3; 3]).then_some(())
    });
    let (old, _) = three.produce(1, &numbered_batch(7, 0, 0));
    let (survivor, mut stranded) = (old.leader_id % 3 + 1, three.client(old.leader_id));
    three.faults.cut_off.store(old.leader_id as u32, SeqCst);

    // An append that the old leader cannot finish is refused long before its own timeout.
    stranded.send(11, &produce("orders", 0, numbered_batch(7, 0, 3)));
    stranded
        .stream
        .set_read_timeout(Some(crate::TIMEOUT / 2))
        .unwrap();
    assert!([6, 7].contains(&produced(stranded.receive(11)).0));

    // A client that has read to the end is never told that its offset is out of range.
    wait_for("a new leader with a new epoch", || {
        let new = three
            .partition(survivor)
            .filter(|it| it.leader_id != old.leader_id)?;
        let mut client = three.client(new.leader_id);
        let (fetch_code, (code, end, _)) = (
            client.fetch("orders", 0, 3).error_code,
            client.offset("orders", 0, -1),
        );
        assert!([0, 6, 7].contains(&fetch_code), "{fetch_code}");
        assert!(code != 0 || end == 3, "the log ends at {end}");
        // A broker may hear of the leader before it applies the entry that begins the epoch.
        (code == 0 && new.leader_epoch > old.leader_epoch).then_some(())
    });
    // The new leader recognises the repeat of a batch.
    assert_eq!(three.produce(survivor, &numbered_batch(7, 0, 0)).1, 0);
    assert_eq!(three.produce(survivor, &numbered_batch(7, 0, 3)).1, 3);

    // The old leader reports neither a stale end nor a bad offset, and soon sends clients away.
    let request = message!(FindCoordinatorRequest { key: "g".into() });
    wait_for("the old leader to step down", || {
        let fetch_code = stranded.fetch("orders", 0, 6).error_code;
        let offset_code = stranded.offset("orders", 0, -1).0;
        assert!(fetch_code != 1 && offset_code != 0);
        let coordinator = stranded.call(3, request.clone()).node_id;
        let idle_code = stranded.fetch("orders", 0, 3).error_code;
        (idle_code == 6 && coordinator != old.leader_id).then_some(())
    });
}

/// librdkafka would conclude from the success of the second batch that the first one is stored.
#[test]
fn no_batch_overtakes_one_that_another_broker_has_refused() {
    let three = Three::start(3);
    let assert_is_refused = |id, sequence| {
        wait_for("the leader to refuse the batch", || {
            let mut leader = three.client(three.partition(1)?.leader_id);
            let (code, _) = leader.produce("orders", 0, numbered_batch(id, 0, sequence));
            assert!([6, 7, 19].contains(&code), "the code is {code}");
            (code == 19).then_some(())
        })
    };
    assert_is_refused(7, 3);
    assert_eq!(three.produce(1, &numbered_batch(7, 0, 0)).1, 0);
    assert_is_refused(7, 6);
    assert_eq!(three.produce(1, &numbered_batch(7, 0, 3)).1, 3);

    // A producer that has no earlier batch goes on.
    three.produce_anywhere(&produce("orders", 0, numbered_batch(8, 0, 30)));
}

#[test]
fn a_broker_that_restarts_without_a_server_gets_no_clients() {
    let mut three = Three::start(2);
    let mut client = three.client(1);
    // A broker with an address stays among the replicas while it is offline.
    let mut has_address = || {
        let partition = client.topic("orders").partitions.remove(0);
        partition.replica_nodes.contains(&2)
    };
    // In this order the server cannot withdraw its address, as in a crash.
    three.brokers[1].close().unwrap();
    three.servers.pop();
    assert!(has_address());

    // The broker starts from a checkpoint of the catalog, which may be older than its address.
    three.faults.held_back.store(2, SeqCst);
    let cluster = cluster(&three.network, &three.faults, 2);
    let disk = three.disks[1].after_kill();
    let opening = std::thread::spawn(move || open(&cluster, &disk));
    wait_for("the withdrawal", || (!has_address()).then_some(()));
    three.faults.held_back.store(0, SeqCst);
    let _restarted = opening.join().unwrap();
    assert_eq!(client.call(12, metadata("orders")).brokers.len(), 1);
}

impl Three {
    /// The one broker that takes the requests of groups, apart from one that is cut off.
    fn coordinator(&self) -> i32 {
        let numbers = (1..=self.servers.len() as i32)
            .filter(|it| *it as u32 != self.faults.cut_off.load(SeqCst));
        wait_for("all brokers to agree on a coordinator", || {
            let find = |asked| {
                self.client(asked)
                    .call(3, FindCoordinatorRequest::default())
                    .node_id
            };
            let named = find(numbers.clone().next()?);
            let agrees = |number| {
                let code = committed(&mut self.client(number)).err();
                find(number) == named && code == (number != named).then_some(16)
            };
            (numbers.clone().any(|it| it == named) && numbers.clone().all(agrees)).then_some(named)
        })
    }
}

#[test]
fn one_broker_coordinates_even_if_some_run_no_server() {
    Three::start(2).coordinator();
}

#[test]
fn a_monitor_reads_the_commits_from_each_coordinator_in_turn() {
    const OFFSETS: &str = "__consumer_offsets";
    let three = Three::start(3);
    let mut position = 0;
    for offset in [0x0123_4567_89ab_i64, 0x0ba9_8765_4321] {
        let coordinator = three.coordinator();
        let mut client = three.client(coordinator);
        let partition = wait_for("the topic", || client.topic(OFFSETS).partitions.pop());
        assert_eq!(partition.leader_id, coordinator);
        // A pattern such as `.*` makes a group commit in both.
        for (topic, offset) in [("orders", offset), (OFFSETS, position)] {
            let response = client.call(8, groups::commit_request(topic, 0, offset));
            assert_eq!(response.topics[0].partitions[0].error_code, 0);
        }
        position = wait_for("the commit", || {
            let data = client.fetch(OFFSETS, 0, position);
            assert_eq!(data.error_code, 0);
            let mut numbers = data.records.as_ref()?.windows(8);
            let has_commit = numbers.any(|bytes| bytes == offset.to_be_bytes());
            has_commit.then_some(data.high_watermark)
        });
        three.faults.cut_off.store(coordinator as u32, SeqCst);
    }
}

#[test]
fn a_mixed_group_goes_on_at_the_next_coordinator_without_a_round() {
    let three = Three::start(3);
    let old = three.coordinator();
    let mut remote = Classic::new(three.servers[old as usize - 1].address()).alone(&[0, 1, 2]);
    // This member runs on another broker than the coordinator.
    let mut consumer = groups::local(&three.brokers[old as usize % 3]).unwrap();
    remote.await_round();
    remote.join(&[]);
    let share = remote.sync().unwrap();
    let mut all = wait_for("the other partitions", || {
        Some(groups::polled(&mut consumer))
            .filter(|it| !it.is_empty() && it.len() + share.len() == 3)
    });
    all.extend(&share);
    all.sort_unstable();
    assert_eq!(all, [0, 1, 2]);
    assert_eq!(remote.commit(share[0], 41), 0);

    three.faults.cut_off.store(old as u32, SeqCst);
    assert_eq!(remote.commit(share[0], 1), 16, "it cannot reach a majority");
    remote.client = three.client(three.coordinator());
    assert_eq!(remote.heartbeat(), 0);
    assert!(
        committed(&mut remote.client)
            .unwrap()
            .contains(&(share[0], 41))
    );
    assert_eq!(remote.commit(share[0], 42), 0);

    // The commit that was stuck in the old coordinator must not take the offset back.
    three.faults.cut_off.store(0, SeqCst);
    let returned = &three.brokers[old as usize - 1];
    returned
        .reset_group_offsets("after", [(("orders", 0), 0)])
        .unwrap();
    let group = returned.describe_group("billing").unwrap();
    let found = group.partitions[share[0] as usize].committed.as_ref();
    assert_eq!(found.map(|it| it.offset), Some(42));
}

impl Three {
    /// Sends a request to each broker in turn, until the leader of its partition takes it.
    fn produce_anywhere(&self, request: &ProduceRequest) {
        wait_for("a leader to take the batch", || {
            let mut numbers = (1..=3).filter(|it| *it as u32 != self.faults.cut_off.load(SeqCst));
            let is_taken = numbers.any(|number| {
                let (code, _) = produced(self.client(number).call(11, request.clone()));
                assert!([0, 3, 6, 7, 19].contains(&code), "{code} is fatal");
                code == 0
            });
            is_taken.then_some(())
        });
    }

    /// Opens a transaction with a batch in each partition, and with an offset.
    fn open_transaction(&self, producer: &mut Producer, sequence: i32, offset: i64) {
        assert_eq!(producer.add(&[0, 1, 2]), [0; 3]);
        for partition in 0..3 {
            self.produce_anywhere(&producer.batch(partition, sequence));
        }
        assert_eq!(producer.add_offset(offset, NO_MEMBER), 0);
    }

    /// Closes the broker with this number, and returns another one.
    fn close(&self, number: i32) -> &Broker {
        self.faults.cut_off.store(number as u32, SeqCst);
        let _ = self.brokers[number as usize - 1].close();
        &self.brokers[number as usize % 3]
    }
}

fn wait_for_counts(broker: &Broker, count: usize) {
    wait_for("the markers", || {
        let counts = [0, 1, 2].map(|partition| settled_count(broker, partition));
        (counts == [Some(count); 3]).then_some(())
    });
}

#[test]
fn a_transaction_is_committed_at_the_next_coordinator() {
    let three = Three::start(3);
    let old = three.coordinator();
    let mut producer = Producer::new(three.client(old), 600_000);
    three.open_transaction(&mut producer, 0, 1);
    assert_eq!(producer.end(false), 0);
    three.open_transaction(&mut producer, 3, 2);

    let survivor = three.close(old);
    producer.client = three.client(three.coordinator());
    assert_eq!(producer.end(true), 0);
    wait_for_counts(survivor, 3);
    assert_eq!(committed(&mut producer.client), Ok(vec![(0, 2)]));

    // A producer in process works on any broker.
    let orders = survivor.topic("orders").unwrap();
    let mut local = survivor.transactional_producer("local").build().unwrap();
    let mut transaction = local.begin().unwrap();
    for partition in 0..3 {
        let record = annals::Record::new("42");
        transaction.send_to(&orders, partition, record).unwrap();
    }
    transaction.commit().unwrap();
    wait_for_counts(survivor, 4);
}

#[test]
fn a_commit_that_was_stuck_in_the_old_coordinator_does_not_end_the_next_transaction() {
    let three = Three::start(3);
    let old = three.coordinator();
    let mut producer = Producer::new(three.client(old), 600_000);
    three.open_transaction(&mut producer, 0, 1);
    three.faults.cut_off.store(old as u32, SeqCst);
    assert_eq!(producer.end(true), 16, "it cannot reach a majority");

    let end = |producer: &mut Producer, committed: bool| {
        wait_for("a coordinator to respond", || {
            producer.client = three.client(three.coordinator());
            Some(producer.end(committed)).filter(|code| ![15, 16].contains(code))
        })
    };
    assert_eq!(end(&mut producer, true), 0);
    three.open_transaction(&mut producer, 3, 2);

    // This command is applied after the one that was stuck.
    three.faults.cut_off.store(0, SeqCst);
    let returned = &three.brokers[old as usize - 1];
    returned
        .reset_group_offsets("after", [(("orders", 0), 0)])
        .unwrap();
    assert_eq!(end(&mut producer, false), 0);
    wait_for_counts(returned, 3);
}

#[test]
fn the_next_coordinator_aborts_the_transaction_of_a_closed_broker() {
    let three = Three::start(3);
    let old = three.coordinator();
    let broker = &three.brokers[old as usize - 1];
    let orders = broker.topic("orders").unwrap();
    let options = broker.transactional_producer("local").buffer_bytes(0);
    let timeout = std::time::Duration::from_secs(3);
    let mut local = options.timeout(timeout).build().unwrap();
    let mut transaction = local.begin().unwrap();
    let record = annals::Record::new("42");
    transaction.send_to(&orders, 0, record).unwrap();

    let survivor = three.close(old);
    let log = survivor.topic("orders").unwrap().partition(0).unwrap();
    wait_for("the marker", || {
        (log.last_stable_offset() == 2).then_some(())
    });
    assert_eq!(settled_count(survivor, 0), Some(0));
}

#[test]
fn a_detached_broker_hides_the_leader_epochs_of_its_cluster() -> Result<()> {
    let (network, disk) = (MemoryNetwork::new(), SimDisk::new(0));
    let cluster = Cluster::new(1, "one", network.transport("one"));
    let broker = Broker::options().cluster(cluster).open_in(disk.root())?;
    let orders = broker.create_topic("orders", annals::TopicOptions::new())?;
    for _ in 0..2 {
        let record = annals::Record::new("42");
        orders.partition(0)?.append([record]).wait()?;
    }
    broker.close()?;
    Cluster::detach_in(disk.root(), &[])?;

    let broker = Broker::options().open_in(disk.root())?;
    let server = KafkaServer::bind(&broker, "127.0.0.1:0")?;
    let mut client = Client::connect(server.address());
    assert_eq!(client.topic("orders").partitions[0].leader_epoch, 0);
    let fetched = client.fetch("orders", 0, 0);
    assert_eq!(base_offsets(&fetched), [0, 1]);
    let batches = fetched.records.unwrap();
    for batch in batches.chunks(batches.len() / 2) {
        assert_eq!(batch[12..16], [0; 4]);
    }
    Ok(())
}

#[test]
fn no_server_starts_after_detaching_has_lost_the_access_control_lists() -> Result<()> {
    let (network, disk) = (MemoryNetwork::new(), SimDisk::new(0));
    let cluster = Cluster::new(1, "one", network.transport("one"));
    let broker = Broker::options().cluster(cluster).open_in(disk.root())?;
    let lists = broker.create_topic("__kafka_acls", annals::TopicOptions::new())?;
    let entry = annals::Record::tombstone().key("entry");
    lists.partition(0)?.append([entry]).wait()?;
    broker.close()?;
    // With more brokers, the shards of the partitions could be elsewhere.
    let shards = disk.root().open_directory("~cluster")?;
    for name in shards.names()? {
        if name.parse::<u32>().is_ok_and(|shard| shard > 0) {
            shards.remove_directory(&name)?;
        }
    }
    Cluster::detach_in(disk.root(), &[])?;

    let broker = Broker::options().open_in(disk.root())?;
    let refused = KafkaServer::bind(&broker, "127.0.0.1:0").unwrap_err();
    assert!(refused.to_string().contains("detached"), "{refused}");
    broker.delete_topic("__kafka_acls")?;
    KafkaServer::bind(&broker, "127.0.0.1:0").map(drop)
}

#[test]
fn a_removed_broker_serves_no_client() -> Result<()> {
    let network = MemoryNetwork::new();
    let first = Cluster::new(1, "1", network.transport("1"));
    let _first = open(&first, &SimDisk::new(1));
    let second = Cluster::new(2, "2", network.transport("2")).peers(["1"]);
    let server = KafkaServer::bind(&open(&second, &SimDisk::new(2)), "127.0.0.1:0")?;
    let is_served = || {
        let mut client = Client::connect(server.address());
        client.send(12, &metadata("orders"));
        client.read_frame().is_some()
    };
    assert!(is_served());
    first.remove(2)?;
    wait_for("the refusal", || (!is_served()).then_some(()));
    Ok(())
}

#[test]
fn access_control_lists_apply_on_all_brokers() {
    let three = Three::start(3);
    let denial = rights::create((rights::TOPIC, "orders"), "*", rights::DENY, rights::ALL);
    assert_eq!(three.client(1).call(3, denial).results[0].error_code, 0);
    for (code, asked) in [(29, 2), (0, 3)] {
        for number in 1..=3 {
            let mut client = three.client(number);
            wait_for("the lists", || {
                (client.topic("orders").error_code == code).then_some(())
            });
        }
        let deleted = three.client(asked).call(3, rights::delete("orders"));
        assert_eq!(
            deleted.filter_results[0].matching_acls.len(),
            usize::from(code != 0)
        );
    }
}

#[test]
fn a_client_is_sent_to_the_listeners_with_the_name_of_its_own() {
    let mut three = Three::start(1);
    three.servers.clear();
    for (broker, number) in three.brokers.iter().zip(1..) {
        let outer = Listener::new("outer", "127.0.0.1:0").advertise(format!("outer{number}:9093"));
        let options = KafkaServer::options().listener(outer);
        three
            .servers
            .push(options.bind(broker, "127.0.0.1:0").unwrap());
    }
    let hosts = |address| {
        wait_for("all addresses", || {
            let brokers = Client::connect(address)
                .call(12, metadata("orders"))
                .brokers;
            let hosts = brokers.into_iter().map(|it| it.host.into_string());
            Some(Vec::from_iter(hosts)).filter(|it| it.len() == 3)
        })
    };
    let outer = three.servers[2].address_of("outer").unwrap();
    assert_eq!(hosts(outer), ["outer1", "outer2", "outer3"]);
    assert_eq!(hosts(three.servers[2].address()), ["127.0.0.1"; 3]);
}

#[test]
fn the_catalog_applies_other_commands_while_a_large_topic_comes_and_goes() -> Result<()> {
    let three = Three::start(1);
    let (broker, root) = (&three.brokers[0], three.disks[0].root());
    // The count of entries in the directory that has no name yet, or no longer.
    let unnamed_count = || {
        let name = root
            .names()
            .ok()?
            .into_iter()
            .find(|it| it.starts_with("~topic-"))?;
        Some(root.open_directory(&name).ok()?.names().ok()?.len())
    };
    let change_beside_commits = |change: &(dyn Fn() -> Result<()> + Sync)| {
        std::thread::scope(|scope| {
            let (thread, mut commit_count) = (scope.spawn(change), 0);
            while !thread.is_finished() {
                let before = unnamed_count();
                broker
                    .reset_group_offsets("g", [(("orders", 0), 0)])
                    .unwrap();
                commit_count += u32::from(before.is_some() && unnamed_count().is_some());
            }
            assert!(commit_count >= 2, "{commit_count} commits");
            thread.join().unwrap()
        })
    };
    let options = annals::TopicOptions::new().partitions(4000);
    change_beside_commits(&|| broker.create_topic("large", options).map(drop))?;
    broker.alter_topic("large", |it| it.partitions(4250))?;
    for number in [0, 3999, 4249] {
        broker
            .topic("large")?
            .partition(number)?
            .append([annals::Record::new("x")])
            .wait()?;
    }
    broker.create_topic("Large", options).unwrap_err();
    change_beside_commits(&|| broker.delete_topic("large"))?;
    for disk in &three.disks {
        let is_left = |name: &String| name == "large" || name.starts_with("~topic-");
        wait_for("the removal", || {
            (!disk.root().names().ok()?.iter().any(is_left)).then_some(())
        });
    }
    Ok(())
}

#[test]
fn a_user_who_asks_all_brokers_at_once_gets_only_a_share_of_the_partitions() {
    let mut three = Three::start(1);
    let options = crate::security::with_alice().partitions_max(400);
    let bind = |broker| options.clone().bind(broker, "127.0.0.1:0").unwrap();
    three.servers = three.brokers.iter().map(bind).collect();
    let mut clients = [1, 2, 3].map(|number| {
        let mut client = three.client(number);
        crate::security::plain(&mut client, "\0alice\0secret").unwrap();
        wait_for("all addresses", || {
            (client.call(12, metadata("orders")).brokers.len() == 3).then_some(())
        });
        client
    });
    for count in [190, 60] {
        for (number, client) in clients.iter_mut().enumerate() {
            client.send(7, &admin::create(&format!("t{number}-{count}"), count, &[]));
        }
        let codes = clients
            .each_mut()
            .map(|it| it.receive::<CreateTopicsResponse>(7).topics[0].error_code);
        assert_eq!(codes.contains(&0), count == 60, "{codes:?}");
    }
}

//! Groups: both of Kafka's protocols, members in this process beside them, and offsets.

use crate::client::*;
use crate::{Fixture, wait_for};
use annals::disk::SimDisk;
use annals::kafka::{KafkaOptions, KafkaServer, Operation, Resource};
use annals::{Broker, Clock, Consumer, ErrorKind, GroupState, Timestamp, TopicOptions};
use kafka_wire::*;
use kafka_wire_core::{ApiVersion, Bytes, BytesMut, DecodeLimits, StrBytes, Uuid};
use std::net::SocketAddr;
use std::time::Duration;

const GROUP: &str = "billing";

/// A classic consumer of "orders", in the group "billing".
pub struct Classic {
    pub client: Client,
    pub id: StrBytes,
    pub generation: i32,
    instance: Option<StrBytes>,
}

pub fn join_request(protocol: &str, owned: &[i32]) -> JoinGroupRequest {
    let owned = message!(consumer_protocol_subscription::TopicPartition {
        topic: "orders".into(),
        partitions: owned.to_vec(),
    });
    let subscription = message!(ConsumerProtocolSubscription {
        topics: vec!["orders".into()],
        owned_partitions: vec![owned],
    });
    let mut bytes = BytesMut::new();
    encode_consumer_protocol_subscription(&mut bytes, &subscription, ApiVersion::new(1)).unwrap();
    let protocol = message!(join_group_request::JoinGroupRequestProtocol {
        name: protocol.into(),
        metadata: bytes.freeze(),
    });
    message!(JoinGroupRequest {
        group_id: GROUP.into(),
        session_timeout_ms: 100_000,
        rebalance_timeout_ms: 300_000,
        protocol_type: "consumer".into(),
        protocols: vec![protocol],
    })
}

fn encode_share(partitions: &[i32]) -> Bytes {
    let topic = message!(consumer_protocol_assignment::TopicPartition {
        topic: "orders".into(),
        partitions: partitions.to_vec(),
    });
    let share = message!(ConsumerProtocolAssignment {
        assigned_partitions: vec![topic]
    });
    let mut bytes = BytesMut::new();
    encode_consumer_protocol_assignment(&mut bytes, &share, ApiVersion::new(0)).unwrap();
    bytes.freeze()
}

fn decode_share(bytes: Bytes) -> Vec<i32> {
    let (_, share) = decode_consumer_protocol_assignment(bytes, DecodeLimits::default()).unwrap();
    share
        .assigned_partitions
        .into_iter()
        .flat_map(|it| it.partitions)
        .collect()
}

impl Classic {
    pub fn new(address: SocketAddr) -> Self {
        Self {
            client: Client::connect(address),
            id: StrBytes::default(),
            generation: -1,
            instance: None,
        }
    }

    /// The only member of its group, with these partitions.
    pub fn alone(mut self, partitions: &[i32]) -> Self {
        self.join(&[]);
        assert_eq!(
            self.lead(&[(&self.id.clone(), partitions)]),
            Ok(partitions.to_vec())
        );
        self
    }

    fn begin_join(&mut self, owned: &[i32]) {
        let mut request = join_request("range", owned);
        request.group_instance_id = self.instance.clone();
        if self.id.is_empty() && self.instance.is_none() {
            let response = self.client.call(9, request.clone());
            assert_eq!(response.error_code, 79);
            self.id = response.member_id;
        }
        request.member_id = self.id.clone();
        self.client.send(9, &request);
    }

    fn finish_join(&mut self) -> JoinGroupResponse {
        let response: JoinGroupResponse = self.client.receive(9);
        assert_eq!(response.error_code, 0);
        self.id = response.member_id.clone();
        self.generation = response.generation_id;
        response
    }

    pub fn join(&mut self, owned: &[i32]) -> JoinGroupResponse {
        self.begin_join(owned);
        self.finish_join()
    }

    fn lead(&mut self, shares: &[(&StrBytes, &[i32])]) -> Result<Vec<i32>, i16> {
        let describe = |(id, partitions): &(&StrBytes, &[i32])| {
            message!(sync_group_request::SyncGroupRequestAssignment {
                member_id: (*id).clone(),
                assignment: encode_share(partitions),
            })
        };
        let request = message!(SyncGroupRequest {
            group_id: GROUP.into(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            assignments: shares.iter().map(describe).collect(),
        });
        let response = self.client.call(5, request);
        match response.error_code {
            0 => Ok(decode_share(response.assignment)),
            code => Err(code),
        }
    }

    pub fn sync(&mut self) -> Result<Vec<i32>, i16> {
        self.lead(&[])
    }

    pub fn heartbeat(&mut self) -> i16 {
        let request = message!(HeartbeatRequest {
            group_id: GROUP.into(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            group_instance_id: self.instance.clone(),
        });
        self.client.call(4, request).error_code
    }

    pub fn await_round(&mut self) {
        wait_for("the next round", || (self.heartbeat() == 27).then_some(()));
    }

    pub fn commit(&mut self, partition: i32, offset: i64) -> i16 {
        commit(
            &mut self.client,
            (&self.id, self.generation),
            partition,
            offset,
        )
    }
}

pub fn commit_request(topic: &str, partition: i32, offset: i64) -> OffsetCommitRequest {
    let partition = message!(offset_commit_request::OffsetCommitRequestPartition {
        partition_index: partition,
        committed_offset: offset,
        committed_metadata: Some("note".into()),
    });
    let topic = message!(offset_commit_request::OffsetCommitRequestTopic {
        name: topic.into(),
        partitions: vec![partition],
    });
    message!(OffsetCommitRequest {
        group_id: GROUP.into(),
        topics: vec![topic]
    })
}

fn commit(client: &mut Client, (id, generation): (&str, i32), partition: i32, offset: i64) -> i16 {
    let mut request = commit_request("orders", partition, offset);
    request.member_id = id.into();
    request.generation_id_or_member_epoch = generation;
    client.call(9, request).topics[0].partitions[0].error_code
}

/// All offsets of the group, by partition.
pub fn committed(client: &mut Client) -> Result<Vec<(i32, i64)>, i16> {
    let request = message!(OffsetFetchRequest {
        group_id: GROUP.into(),
        topics: None
    });
    let response = client.call(7, request);
    let partitions = response.topics.iter().flat_map(|it| &it.partitions);
    match response.error_code {
        0 => Ok(partitions
            .map(|it| (it.partition_index, it.committed_offset))
            .collect()),
        code => Err(code),
    }
}

pub fn delete_offset(topic: &str, partition: i32) -> OffsetDeleteRequest {
    let partition = message!(offset_delete_request::OffsetDeleteRequestPartition {
        partition_index: partition
    });
    let topic = message!(offset_delete_request::OffsetDeleteRequestTopic {
        name: topic.into(),
        partitions: vec![partition],
    });
    message!(OffsetDeleteRequest {
        group_id: GROUP.into(),
        topics: vec![topic]
    })
}

fn delete_group(client: &mut Client) -> i16 {
    let request = message!(DeleteGroupsRequest {
        groups_names: vec![GROUP.into()]
    });
    client.call(2, request).results[0].error_code
}

pub fn first_heartbeat(id: &str) -> ConsumerGroupHeartbeatRequest {
    message!(ConsumerGroupHeartbeatRequest {
        group_id: GROUP.into(),
        member_id: id.into(),
        rebalance_timeout_ms: 20_000,
        subscribed_topic_names: Some(vec!["orders".into()]),
        topic_partitions: Some(Vec::new()),
    })
}

/// A consumer of "orders" that speaks KIP-848.
struct Modern {
    client: Client,
    id: &'static str,
    epoch: i32,
    topic_id: Uuid,
    assigned: Vec<i32>,
}

impl Modern {
    fn join(fixture: &Fixture, id: &'static str, instance: Option<&str>) -> Result<Self, i16> {
        let mut client = fixture.client();
        let mut member = Self {
            topic_id: client.topic("orders").topic_id,
            client,
            id,
            epoch: 0,
            assigned: Vec::new(),
        };
        let mut request = first_heartbeat(id);
        request.instance_id = instance.map(Into::into);
        member.send(request)?;
        Ok(member)
    }

    fn send(&mut self, request: ConsumerGroupHeartbeatRequest) -> Result<Vec<i32>, i16> {
        let response = self.client.call(1, request);
        if response.error_code != 0 {
            return Err(response.error_code);
        }
        self.epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            let topics = assignment.topic_partitions.into_iter();
            self.assigned = topics.flat_map(|it| it.partitions).collect();
        }
        Ok(self.assigned.clone())
    }

    fn heartbeat(&mut self, owned: Option<&[i32]>) -> Result<Vec<i32>, i16> {
        let describe = |owned: &[i32]| {
            vec![message!(
                consumer_group_heartbeat_request::TopicPartitions {
                    topic_id: self.topic_id,
                    partitions: owned.to_vec(),
                }
            )]
        };
        let request = message!(ConsumerGroupHeartbeatRequest {
            group_id: GROUP.into(),
            member_id: self.id.into(),
            member_epoch: self.epoch,
            topic_partitions: owned.map(describe),
        });
        self.send(request)
    }

    fn commit(&mut self, epoch: i32, partition: i32) -> i16 {
        commit(&mut self.client, (self.id, epoch), partition, 1)
    }
}

fn classic(fixture: &Fixture) -> Classic {
    Classic::new(fixture.server.address())
}

pub fn local(broker: &Broker) -> annals::Result<Consumer> {
    broker.consumer().group(GROUP).subscribe(["orders"]).build()
}

pub fn polled(consumer: &mut Consumer) -> Vec<i32> {
    consumer.poll(Duration::ZERO).unwrap();
    let assignment = consumer.assignment().into_iter();
    assignment.map(|it| it.partition as i32).collect()
}

fn with_manual_clock() -> (Fixture, Clock) {
    let clock = Clock::manual(Timestamp::now());
    let broker = Broker::options()
        .clock(clock.clone())
        .open_in_memory()
        .unwrap();
    broker
        .create_topic("orders", TopicOptions::new().partitions(2))
        .unwrap();
    let server = KafkaServer::bind(&broker, "127.0.0.1:0").unwrap();
    (Fixture { broker, server }, clock)
}

fn open(disk: &SimDisk) -> Fixture {
    let broker = Broker::options().open_in(disk.root()).unwrap();
    let server = KafkaServer::bind(&broker, "127.0.0.1:0").unwrap();
    Fixture { broker, server }
}

fn member_count(fixture: &Fixture) -> usize {
    fixture
        .broker
        .describe_group(GROUP)
        .map_or(0, |it| it.members.len())
}

#[test]
fn the_leader_of_classic_members_assigns() {
    let fixture = Fixture::new();
    let mut first = classic(&fixture).alone(&[0, 1]);
    let mut second = classic(&fixture);
    second.begin_join(&[]);
    first.await_round();
    assert_eq!(first.commit(1, 7), 0, "a member commits before it joins");
    let joined = first.join(&[]);
    assert_eq!((joined.generation_id, joined.members.len()), (2, 2));
    assert_eq!(
        joined.members[0].metadata,
        join_request("range", &[]).protocols[0].metadata
    );
    let followed = second.finish_join();
    assert_eq!(
        (followed.leader, followed.members.len()),
        (first.id.clone(), 0)
    );
    assert_eq!(first.commit(1, 8), 27, "nobody knows its share yet");
    let ids = [first.id.clone(), second.id.clone()];
    assert_eq!(first.lead(&[(&ids[0], &[1]), (&ids[1], &[0])]), Ok(vec![1]));
    assert_eq!(second.sync(), Ok(vec![0]));
    assert_eq!(commit(&mut first.client, (&ids[0], 1), 0, 9), 22);
    assert_eq!(commit(&mut first.client, ("nobody", 2), 0, 9), 25);
    assert_eq!(commit(&mut first.client, ("", -1), 0, 9), 25);
    assert_eq!(committed(&mut first.client), Ok(vec![(1, 7)]));

    let group = fixture.broker.describe_group(GROUP).unwrap();
    assert_eq!(
        (group.state, &*group.assignor),
        (GroupState::Stable, "range")
    );
    assert_eq!(group.members[1].partitions, [("orders", 0).into()]);
    assert_eq!(group.partitions[1].member_id.as_deref(), Some(&*ids[0]));
    let request = message!(DescribeGroupsRequest {
        groups: vec![GROUP.into()]
    });
    let group = first.client.call(6, request).groups.remove(0);
    assert_eq!(
        (&*group.group_state, &*group.members[0].client_host),
        ("Stable", "/127.0.0.1")
    );
    assert_eq!(group.members[0].member_assignment, encode_share(&[1]));

    let leave = message!(LeaveGroupRequest {
        group_id: GROUP.into(),
        member_id: ids[0].clone()
    });
    assert_eq!(first.client.call(2, leave).error_code, 0);
    assert_eq!((first.heartbeat(), second.heartbeat()), (25, 27));
    assert_eq!(second.join(&[]).leader, ids[1]);
}

#[test]
fn a_join_that_does_not_fit_is_refused() {
    let fixture = Fixture::new();
    let code = |change: &dyn Fn(&mut JoinGroupRequest)| {
        let mut request = join_request("stream", &[]);
        change(&mut request);
        fixture.client().call(3, request).error_code
    };
    assert_eq!(code(&|it| it.group_id = "".into()), 24);
    assert_eq!(code(&|it| it.session_timeout_ms = 999), 26);
    assert_eq!(code(&|it| it.member_id = "nobody".into()), 25);
    assert_eq!(code(&|it| it.protocols.clear()), 23);
    // Kafka Streams cannot be in a group with members that annals assigns to.
    let consumer = local(&fixture.broker).unwrap();
    assert_eq!(code(&|_| {}), 23);
    consumer.close().unwrap();
    assert_eq!(code(&|_| {}), 0);
    assert_eq!(
        local(&fixture.broker).unwrap_err().kind(),
        ErrorKind::Conflict
    );
    assert_eq!(Modern::join(&fixture, "a", None).err(), Some(23));
    assert_eq!(code(&|it| it.protocol_type = "connect".into()), 23);
    assert_eq!(code(&|it| it.protocols[0].name = "range".into()), 23);
}

#[test]
fn the_members_of_all_groups_have_a_limit_of_memory() {
    let fixture = Fixture::new();
    let join = |number: u32| {
        let mut request = join_request("range", &[]);
        request.group_id = number.to_string().into();
        request.protocols[0].metadata = vec![0xff; 3 << 20].into();
        fixture.client().call(3, request)
    };
    let joined: Vec<_> = (0..10).map(join).collect();
    assert!(joined.iter().all(|it| it.error_code == 0));
    assert_eq!(join(10).error_code, 81);
    let leave = message!(LeaveGroupRequest {
        group_id: "0".into(),
        member_id: joined[0].member_id.clone()
    });
    assert_eq!(fixture.client().call(2, leave).error_code, 0);
    assert_eq!(join(10).error_code, 0);
}

/// A join whose subscription is replaced.
fn join_with(subscription: &ConsumerProtocolSubscription) -> JoinGroupRequest {
    let mut bytes = BytesMut::new();
    encode_consumer_protocol_subscription(&mut bytes, subscription, ApiVersion::new(1)).unwrap();
    let mut request = join_request("range", &[]);
    request.protocols[0].metadata = bytes.freeze();
    request
}

#[test]
fn missing_topics_of_a_member_are_not_looked_up_one_by_one() {
    let disk = SimDisk::new(0);
    let fixture = open(&disk);
    fixture
        .broker
        .create_topic("orders", TopicOptions::new())
        .unwrap();
    let missing = (0..5000).map(|number| format!("missing-{number}").into());
    let request = join_with(&message!(ConsumerProtocolSubscription {
        topics: missing.chain(["orders".into()]).collect()
    }));
    let before = disk.count(annals::disk::Operation::Open);
    assert_eq!(fixture.client().call(3, request).error_code, 0);
    assert!(disk.count(annals::disk::Operation::Open) - before < 500);
}

#[test]
fn a_partition_that_a_request_repeats_counts_once() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut request = commit_request("orders", 0, 1);
    request.topics[0].partitions = vec![request.topics[0].partitions[0].clone(); 1000];
    request.topics.extend(commit_request("orders", 0, 2).topics);
    let response = client.call(9, request);
    assert_eq!(
        response.topics.iter().flat_map(|it| &it.partitions).count(),
        1
    );
    assert_eq!(committed(&mut client), Ok(vec![(0, 2)]));

    // Each of these entries would count with the name of its topic, and exceed the limit.
    let owned = message!(consumer_protocol_subscription::TopicPartition {
        topic: "x".repeat(200).into(),
        partitions: vec![0; 80_000],
    });
    let request = join_with(&message!(ConsumerProtocolSubscription {
        owned_partitions: vec![owned; 2]
    }));
    assert_eq!(client.call(3, request).error_code, 0);

    let topics = ["one", "other"].map(|name| {
        message!(describe_producers_request::TopicRequest {
            name: name.into(),
            partition_indexes: (0..50_001).collect(),
        })
    });
    let topics = topics.to_vec();
    client.send(0, &message!(DescribeProducersRequest { topics: topics }));
    assert!(client.is_closed());
}

#[test]
fn the_partitions_of_all_groups_or_directories_of_a_request_count_together() {
    let fixture = Fixture::new();
    let topic = message!(offset_fetch_request::OffsetFetchRequestTopics {
        name: "orders".into(),
        partition_indexes: (0..50_001).collect(),
    });
    let groups = ["one", "other"].map(|name| {
        message!(offset_fetch_request::OffsetFetchRequestGroup {
            group_id: name.into(),
            topics: Some(vec![topic.clone()]),
        })
    });
    let mut client = fixture.client();
    client.send(
        8,
        &message!(OffsetFetchRequest {
            groups: groups.to_vec()
        }),
    );
    assert!(client.is_closed());

    let topic = message!(alter_replica_log_dirs_request::AlterReplicaLogDirTopic {
        name: "orders".into(),
        partitions: (0..50_001).collect(),
    });
    let directory = message!(alter_replica_log_dirs_request::AlterReplicaLogDir {
        topics: vec![topic]
    });
    let mut client = fixture.client();
    client.send(
        2,
        &message!(AlterReplicaLogDirsRequest {
            dirs: vec![directory; 2]
        }),
    );
    assert!(client.is_closed());
}

#[test]
fn a_group_that_reads_the_topic_with_the_offsets_has_a_lag() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    // The first commit creates that topic.
    for topic in ["orders", "__consumer_offsets"] {
        let response = client.call(9, commit_request(topic, 0, 0));
        assert_eq!(response.topics[0].partitions[0].error_code, 0);
    }
    let partitions = fixture.broker.describe_group(GROUP).unwrap().partitions;
    let own = partitions
        .iter()
        .find(|it| &*it.partition.topic == "__consumer_offsets");
    assert!(own.unwrap().lag().is_some(), "{partitions:?}");
}

#[test]
fn the_name_of_a_group_has_a_limit() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut commit = |group: String| {
        let mut request = commit_request("orders", 0, 0);
        request.group_id = group.into();
        client.call(9, request).topics[0].partitions[0].error_code
    };
    assert_eq!(commit("x".repeat(1024)), 0);
    assert_eq!(commit("x".repeat(1025)), 24);
}

#[test]
fn the_leader_epoch_of_a_commit_is_stored() {
    let disk = SimDisk::new(0);
    let fixture = open(&disk);
    let three = TopicOptions::new().partitions(3);
    fixture.broker.create_topic("orders", three).unwrap();
    for (partition, epoch) in [(0, 0), (1, -1), (2, 7)] {
        let mut request = commit_request("orders", partition, 0);
        request.topics[0].partitions[0].committed_leader_epoch = epoch;
        fixture.client().call(9, request);
    }
    let request = message!(OffsetFetchRequest {
        group_id: GROUP.into(),
        topics: None
    });
    let response = open(&disk.after_power_cut()).client().call(7, request);
    let partitions = response.topics[0].partitions.iter();
    let epochs = Vec::from_iter(partitions.map(|it| it.committed_leader_epoch));
    assert_eq!(epochs, [0, -1, 7]);
}

#[test]
fn java_gets_no_leader_epoch_that_the_partition_has_not_reached() {
    let fixture = Fixture::new();
    for (partition, epoch) in [(0, 0), (1, 7)] {
        let mut request = commit_request("orders", partition, 0);
        request.topics[0].partitions[0].committed_leader_epoch = epoch;
        fixture.client().call(9, request);
    }
    for (software, expected) in [("apache-kafka-java", [0, -1]), ("librdkafka", [0, 7])] {
        let mut client = fixture.client();
        let greeting = message!(ApiVersionsRequest {
            client_software_name: software.into()
        });
        assert_eq!(client.call(3, greeting).error_code, 0);
        let request = message!(OffsetFetchRequest {
            group_id: GROUP.into(),
            topics: None
        });
        let response = client.call(7, request);
        let partitions = response.topics[0].partitions.iter();
        let epochs = Vec::from_iter(partitions.map(|it| it.committed_leader_epoch));
        assert_eq!(epochs, expected, "{software}");
    }
}

#[test]
fn a_static_member_returns_without_a_round() {
    let fixture = Fixture::new();
    let instance = || Classic {
        instance: Some("one".into()),
        ..classic(&fixture)
    };
    let (mut old, mut new) = (instance().alone(&[1]), instance());
    let joined = new.join(&[]);
    assert!(joined.skip_assignment && joined.generation_id == old.generation);
    assert_eq!(new.sync(), Ok(vec![1]));
    assert_eq!((old.heartbeat(), new.heartbeat()), (82, 0));
    assert_eq!((old.commit(1, 1), new.commit(1, 1)), (25, 0));
}

#[test]
fn heartbeats_keep_a_member_but_do_not_replace_its_join() {
    let (fixture, clock) = with_manual_clock();
    let (mut stuck, mut new) = (classic(&fixture).alone(&[0, 1]), classic(&fixture));
    new.begin_join(&[]);
    stuck.await_round();
    let mut seconds = 0;
    wait_for("the rebalance timeout", || {
        clock.advance(Duration::from_secs(20));
        seconds += 20;
        (stuck.heartbeat() == 25).then_some(())
    });
    assert!(seconds >= 300, "removed after {seconds} seconds");
    // The member that waited for so long has sent no heartbeats.
    assert_eq!(new.finish_join().members.len(), 1);
}

#[test]
fn a_group_can_be_deleted_as_soon_as_its_last_session_is_over() {
    let clock = Clock::manual(Timestamp::now());
    let options = Broker::options().clock(clock.clone());
    let broker = options
        .maintenance(annals::Maintenance::Manual)
        .open_in_memory()
        .unwrap();
    broker.create_topic("orders", TopicOptions::new()).unwrap();
    let server = KafkaServer::bind(&broker, "127.0.0.1:0").unwrap();
    let mut client = Client::connect(server.address());
    assert_eq!(client.call(1, first_heartbeat("one")).error_code, 0);
    assert_eq!(delete_group(&mut client), 68);
    clock.advance(Duration::from_secs(45));
    assert_ne!(delete_group(&mut client), 68);
}

#[test]
fn a_group_can_have_its_own_times() {
    let (fixture, clock) = with_manual_clock();
    let set = |name, value| {
        let mut request = crate::admin::alter(GROUP, &[(0, name, value)]);
        request.resources[0].resource_type = 32;
        fixture.client().call(1, request).responses[0].error_code
    };
    assert_eq!(set("consumer.heartbeat.interval.ms", "45000"), 40);
    assert_eq!(set("colour", "700"), 40);
    assert_eq!(set("consumer.heartbeat.interval.ms", "700"), 0);
    assert_eq!(set("consumer.session.timeout.ms", "600000"), 0);
    assert_eq!(fixture.client().topic_names(), ["orders"]);

    let server = KafkaServer::bind(&fixture.broker, "127.0.0.1:0").unwrap();
    let mut client = Client::connect(server.address());
    let described = client
        .call(4, crate::admin::describe(32, GROUP))
        .results
        .remove(0);
    let values = described.configs.iter().map(|it| it.value.as_deref());
    assert!(values.eq([Some("700"), Some("600000")]));
    assert_eq!(
        client.call(1, first_heartbeat("one")).heartbeat_interval_ms,
        700
    );
    let mut seconds = 0;
    wait_for("the session timeout", || {
        clock.advance(Duration::from_secs(20));
        seconds += 20;
        fixture.broker.describe_group(GROUP).err()
    });
    assert!(seconds >= 600, "removed after {seconds} seconds");
}

#[test]
fn a_silent_member_is_removed_even_if_its_server_is_gone() {
    let (fixture, clock) = with_manual_clock();
    let _silent = classic(&fixture).alone(&[0, 1]);
    let Fixture { broker, server } = fixture;
    drop(server);
    wait_for("the session timeout", || {
        clock.advance(Duration::from_secs(20));
        broker.describe_group(GROUP).err()
    });
}

#[test]
fn classic_members_share_a_group_with_one_in_this_process() {
    let fixture = Fixture::new();
    let mut remote = classic(&fixture).alone(&[0, 1]);
    let mut consumer = local(&fixture.broker).unwrap();
    assert_eq!(
        polled(&mut consumer),
        [0; 0],
        "the leader has given away all partitions"
    );
    remote.await_round();
    // A cooperative consumer goes on working during the round.
    let joined = remote.join(&[0, 1]);
    assert_eq!(
        (&*joined.leader, joined.protocol_name.as_deref()),
        ("", Some("range"))
    );
    let kept = remote.sync().unwrap();
    let moved = 1 - kept[0];
    assert_eq!((kept.len(), polled(&mut consumer).len()), (1, 0));
    assert_eq!(remote.commit(moved, 0), 0);
    remote.join(&kept);
    assert_eq!(
        (remote.sync(), polled(&mut consumer)),
        (Ok(kept.clone()), vec![moved])
    );
    assert_eq!(
        (remote.commit(kept[0], 0), remote.commit(moved, 0)),
        (0, 27)
    );
    assert_eq!(remote.heartbeat(), 0);

    consumer.close().unwrap();
    remote.await_round();
    assert_eq!(
        remote.join(&kept).leader,
        remote.id,
        "a client assigns again"
    );
}

#[test]
fn a_partition_moves_when_its_owner_has_reported_that_it_is_free() {
    let fixture = Fixture::new();
    let mut first = Modern::join(&fixture, "first", None).unwrap();
    assert_eq!(first.heartbeat(None), Ok(vec![0, 1]));
    let (old_epoch, mut second) = (first.epoch, Modern::join(&fixture, "second", None).unwrap());
    // This report was written before the member had heard of its partitions.
    let kept = wait_for("a revocation", || {
        first.heartbeat(Some(&[])).ok().filter(|it| it.len() == 1)
    });
    let moved = 1 - kept[0];
    assert_eq!(first.heartbeat(Some(&[0, 1])), Ok(kept.clone()));
    assert_eq!(
        (second.heartbeat(None), first.commit(old_epoch, moved)),
        (Ok(vec![]), 0)
    );
    first.heartbeat(Some(&kept)).unwrap();
    assert_eq!(second.heartbeat(None), Ok(vec![moved]));
    assert!(first.epoch > old_epoch);
    assert_eq!(
        (
            first.commit(old_epoch, kept[0]),
            first.commit(old_epoch, moved)
        ),
        (0, 113)
    );

    let request = message!(ConsumerGroupDescribeRequest {
        group_ids: vec![GROUP.into()]
    });
    let group = first.client.call(1, request).groups.remove(0);
    assert_eq!(
        (&*group.group_state, &*group.assignor_name),
        ("Stable", "uniform")
    );
    assert_eq!(
        group.members[1].assignment.topic_partitions[0].partitions,
        [moved]
    );

    // The member has missed the last response.
    let new_epoch = std::mem::replace(&mut first.epoch, old_epoch);
    assert_eq!((first.heartbeat(None), first.epoch), (Ok(kept), new_epoch));
    first.epoch += 1;
    assert_eq!(first.heartbeat(None), Err(110));
    first.epoch = -1;
    first.heartbeat(None).unwrap();
    wait_for("both partitions", || {
        second.heartbeat(None).ok().filter(|it| *it == [0, 1])
    });
}

#[test]
fn a_member_that_keeps_a_revoked_partition_is_removed() {
    let (fixture, clock) = with_manual_clock();
    let mut stuck = Modern::join(&fixture, "stuck", None).unwrap();
    let mut consumer = local(&fixture.broker).unwrap();
    let code = wait_for("the rebalance timeout", || {
        clock.advance(Duration::from_secs(5));
        polled(&mut consumer);
        stuck.heartbeat(Some(&[0, 1])).err()
    });
    assert_eq!((code, member_count(&fixture)), (25, 1));
    wait_for("both partitions", || {
        (polled(&mut consumer) == [0, 1]).then_some(())
    });
}

#[test]
fn an_instance_id_is_free_when_its_member_has_left() {
    let fixture = Fixture::new();
    let mut old = Modern::join(&fixture, "old", Some("one")).unwrap();
    assert_eq!(Modern::join(&fixture, "new", Some("one")).err(), Some(111));
    let mut leave = first_heartbeat("old");
    leave.member_epoch = -2;
    assert_eq!(
        old.send(leave.clone()),
        Err(42),
        "it has to name its instance"
    );
    leave.instance_id = Some("one".into());
    old.send(leave).unwrap();
    let new = Modern::join(&fixture, "new", Some("one")).unwrap();
    assert_eq!((new.assigned, member_count(&fixture)), (vec![0, 1], 1));
}

#[test]
fn a_pattern_matches_whole_names_and_later_topics() {
    let fixture = Fixture::new();
    let mut member = Modern::join(&fixture, "a", None).unwrap();
    let mut subscribe = |pattern: &str| {
        let mut request = first_heartbeat("a");
        request.subscribed_topic_names = None;
        request.subscribed_topic_regex = Some(pattern.into());
        member.send(request)
    };
    assert_eq!(subscribe("a)(b"), Err(128));
    assert_eq!(subscribe("order|new.*"), Ok(vec![]));
    fixture
        .broker
        .create_topic("news", TopicOptions::new())
        .unwrap();
    wait_for("the new topic", || {
        member.heartbeat(None).ok().filter(|it| *it == [0])
    });
}

#[test]
fn offsets_survive_a_power_cut_and_can_be_deleted() {
    let disk = SimDisk::new(0);

    let fixture = open(&disk);
    fixture
        .broker
        .create_topic("orders", TopicOptions::new().partitions(2))
        .unwrap();
    let mut client = fixture.client();
    client.produce("orders", 0, batch());
    // The second one is beyond the end of its log, and the others are refused.
    let offsets = [(0, 2), (1, 50), (2, 0), (0, -1)];
    let codes = offsets.map(|(partition, offset)| commit(&mut client, ("", -1), partition, offset));
    assert_eq!(codes, [0, 0, 3, 1]);

    let fixture = open(&disk.after_power_cut());
    let mut client = fixture.client();
    assert_eq!(committed(&mut client), Ok(vec![(0, 2), (1, 50)]));
    assert_eq!(client.call(0, delete_offset("orders", 1)).error_code, 0);
    assert_eq!(committed(&mut client), Ok(vec![(0, 2)]));
    let mut consumer = local(&fixture.broker).unwrap();
    polled(&mut consumer);
    let found = consumer.committed(("orders", 0)).unwrap().unwrap();
    assert_eq!((found.offset, &*found.metadata), (2, "note"));
    let refused = client.call(0, delete_offset("orders", 0));
    assert_eq!(
        (
            refused.topics[0].partitions[0].error_code,
            delete_group(&mut client)
        ),
        (86, 68)
    );
    let listed = client.call(5, ListGroupsRequest::default()).groups;
    assert_eq!(
        (&*listed[0].group_id, &*listed[0].group_type),
        (GROUP, "consumer")
    );
    consumer.close().unwrap();
    assert_eq!(
        (delete_group(&mut client), delete_group(&mut client)),
        (0, 69)
    );
    assert_eq!(client.call(0, delete_offset("orders", 0)).error_code, 69);
}

#[test]
fn a_client_can_only_look_at_the_group_of_a_process() {
    fn ignore(_: &mut u64, _: &annals::RecordRef<'_>, _: &mut annals::streams::Output<'_>) {}
    let fixture = Fixture::new();
    let process = fixture.broker.process(GROUP).from(["orders"]).build(ignore);
    process.unwrap().close().unwrap();
    let mut client = fixture.client();
    let before = committed(&mut client).unwrap();
    let codes = [
        commit(&mut client, ("", -1), 0, 5),
        client.call(9, join_request("range", &[])).error_code,
        client.call(1, first_heartbeat("one")).error_code,
        client.call(0, delete_offset("orders", 0)).error_code,
        delete_group(&mut client),
    ];
    assert_eq!(codes, [44; 5]);
    assert_eq!(committed(&mut client), Ok(before));

    fixture.broker.delete_process(GROUP).unwrap();
    assert_eq!(commit(&mut client, ("", -1), 0, 5), 0);
}

#[test]
fn the_description_of_a_group_names_only_visible_topics() {
    let options = KafkaOptions::new().authorize(|it| it.resource != Resource::Topic("secret"));
    let fixture = Fixture::with(options);
    let broker = &fixture.broker;
    broker.create_topic("secret", TopicOptions::new()).unwrap();
    let options = broker.consumer().group(GROUP);
    let mut consumer = options.subscribe(["orders", "secret"]).build().unwrap();
    wait_for("all partitions", || {
        (polled(&mut consumer).len() == 3).then_some(())
    });

    let mut client = fixture.client();
    client.send(
        6,
        &message!(DescribeGroupsRequest {
            groups: vec![GROUP.into()]
        }),
    );
    client.send(
        1,
        &message!(ConsumerGroupDescribeRequest {
            group_ids: vec![GROUP.into()]
        }),
    );
    for _ in 0..2 {
        let frame = client.read_frame().unwrap();
        let text = String::from_utf8_lossy(&frame);
        assert!(
            text.contains("orders") && !text.contains("secret"),
            "{text:?}"
        );
    }
}

#[test]
fn a_client_can_use_only_the_groups_that_the_program_allows() {
    let options = KafkaOptions::new().authorize(|access| match access.resource {
        Resource::Group(name) => name == GROUP && access.operation == Operation::Read,
        resource => resource == Resource::Topic("orders"),
    });
    let fixture = Fixture::with(options);
    fixture
        .broker
        .reset_group_offsets("secret", [(("orders", 0), 0)])
        .unwrap();
    let mut client = fixture.client();
    assert_eq!(
        (
            commit(&mut client, ("", -1), 0, 0),
            delete_group(&mut client)
        ),
        (0, 30)
    );
    assert_eq!(client.call(0, delete_offset("orders", 0)).error_code, 30);
    let response = client.call(9, commit_request("other", 0, 0));
    assert_eq!(response.topics[0].partitions[0].error_code, 29);
    let listed = client.call(5, ListGroupsRequest::default()).groups;
    assert_eq!(
        listed.iter().map(|it| &*it.group_id).collect::<Vec<_>>(),
        [GROUP]
    );
    let mut join = join_request("range", &[]);
    join.group_id = "secret".into();
    assert_eq!(client.call(9, join).error_code, 30);
    let fetch = message!(OffsetFetchRequest {
        group_id: "secret".into(),
        topics: None
    });
    assert_eq!(client.call(7, fetch).error_code, 30);
    let mut heartbeat = first_heartbeat("a");
    heartbeat.subscribed_topic_names = Some(vec!["other".into()]);
    assert_eq!(client.call(1, heartbeat).error_code, 29);
}

//! Transactions: their error codes, their offsets, and a restart in the middle of one.

use crate::client::*;
use crate::groups::{self, Classic};
use crate::{Fixture, wait_for};
use annals::disk::SimDisk;
use annals::kafka::{KafkaOptions, KafkaServer, Resource};
use annals::{Broker, Durability, TopicOptions};
use kafka_wire::*;

const ID: &str = "till";

/// A transactional producer for "orders", with the id `ID`.
pub struct Producer {
    pub client: Client,
    id: i64,
    epoch: i16,
}

pub fn init_request(timeout_ms: i32) -> InitProducerIdRequest {
    message!(InitProducerIdRequest {
        transactional_id: Some(ID.into()),
        transaction_timeout_ms: timeout_ms,
    })
}

pub fn add_request(topic: &str, partitions: &[i32]) -> AddPartitionsToTxnRequest {
    let topic = message!(add_partitions_to_txn_request::AddPartitionsToTxnTopic {
        name: topic.into(),
        partitions: partitions.to_vec(),
    });
    message!(AddPartitionsToTxnRequest {
        v3_and_below_transactional_id: ID.into(),
        v3_and_below_topics: vec![topic],
    })
}

pub fn offset_request(topic: &str, offset: i64) -> TxnOffsetCommitRequest {
    let partition = message!(txn_offset_commit_request::TxnOffsetCommitRequestPartition {
        committed_offset: offset
    });
    let topic = message!(txn_offset_commit_request::TxnOffsetCommitRequestTopic {
        name: topic.into(),
        partitions: vec![partition],
    });
    message!(TxnOffsetCommitRequest {
        transactional_id: ID.into(),
        group_id: "billing".into(),
        topics: vec![topic],
    })
}

pub fn describe_request() -> DescribeTransactionsRequest {
    message!(DescribeTransactionsRequest {
        transactional_ids: vec![ID.into()]
    })
}

impl Producer {
    pub fn new(mut client: Client, timeout_ms: i32) -> Self {
        let response = client.call(5, init_request(timeout_ms));
        assert_eq!(response.error_code, 0);
        Self {
            client,
            id: response.producer_id,
            epoch: response.producer_epoch,
        }
    }

    /// Asks for a new epoch, and names the present one.
    fn renew(&mut self) -> (i16, i16) {
        let mut request = init_request(60_000);
        request.producer_id = self.id;
        request.producer_epoch = self.epoch;
        let response = self.client.call(5, request);
        (response.error_code, response.producer_epoch)
    }

    pub fn add(&mut self, partitions: &[i32]) -> Vec<i16> {
        let mut request = add_request("orders", partitions);
        request.v3_and_below_producer_id = self.id;
        request.v3_and_below_producer_epoch = self.epoch;
        let response = self.client.call(3, request);
        let results = &response.results_by_topic_v3_and_below[0].results_by_partition;
        results.iter().map(|it| it.partition_error_code).collect()
    }

    /// The request for a batch of three records.
    pub fn batch(&self, partition: i32, sequence: i32) -> ProduceRequest {
        let batch = TestBatch {
            producer: (self.id, self.epoch, sequence),
            attributes: 0x10,
            ..TestBatch::default()
        };
        let mut request = produce("orders", partition, batch.encode());
        request.transactional_id = Some(ID.into());
        request
    }

    fn write(&mut self, partition: i32, sequence: i32) -> i16 {
        let request = self.batch(partition, sequence);
        produced(self.client.call(11, request)).0
    }

    pub fn add_group(&mut self) -> i16 {
        let request = message!(AddOffsetsToTxnRequest {
            transactional_id: ID.into(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            group_id: "billing".into(),
        });
        self.client.call(4, request).error_code
    }

    /// Adds an offset for partition 0. `member` has an id and a generation.
    pub fn add_offset(&mut self, offset: i64, member: (&str, i32)) -> i16 {
        let mut request = offset_request("orders", offset);
        request.producer_id = self.id;
        request.producer_epoch = self.epoch;
        request.member_id = member.0.into();
        request.generation_id_or_member_epoch = member.1;
        self.client.call(4, request).topics[0].partitions[0].error_code
    }

    pub fn end(&mut self, committed: bool) -> i16 {
        let request = message!(EndTxnRequest {
            transactional_id: ID.into(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            committed: committed,
        });
        self.client.call(4, request).error_code
    }

    pub fn state(&mut self) -> String {
        let mut response = self.client.call(0, describe_request());
        let state = response.transaction_states.remove(0);
        state.transaction_state.into_string()
    }
}

pub const NO_MEMBER: (&str, i32) = ("", -1);

/// How many committed records a partition of "orders" has, if no transaction is open there.
pub fn settled_count(broker: &Broker, partition: u32) -> Option<usize> {
    let log = broker
        .topic("orders")
        .unwrap()
        .partition(partition)
        .unwrap();
    let is_settled = log.last_stable_offset() == log.log_end_offset();
    is_settled.then(|| log.read(0).map(|records| records.unwrap().len()).sum())
}

/// The error code and the offset of the group in partition 0.
fn fetch_offset(client: &mut Client, require_stable: bool) -> (i16, i64) {
    let topic = message!(offset_fetch_request::OffsetFetchRequestTopic {
        name: "orders".into(),
        partition_indexes: vec![0],
    });
    let request = message!(OffsetFetchRequest {
        group_id: "billing".into(),
        topics: Some(vec![topic]),
        require_stable: require_stable,
    });
    let response = client.call(7, request);
    let found = &response.topics[0].partitions[0];
    (found.error_code, found.committed_offset)
}

#[test]
fn requests_out_of_order_get_the_codes_of_kafka() {
    let fixture = Fixture::new();
    for timeout_ms in [-1, 0, 86_400_000] {
        let response = fixture.client().call(5, init_request(timeout_ms));
        assert_eq!(response.error_code, 50);
    }
    let mut producer = Producer::new(fixture.client(), 60_000);
    assert_eq!([producer.end(true), producer.write(0, 0)], [48, 120]);
    assert_eq!(producer.add_offset(1, NO_MEMBER), 48);
    assert_eq!(producer.add(&[0, 9]), [55, 3]);
    assert_eq!(producer.state(), "Empty");

    assert_eq!(producer.add(&[0]), [0]);
    assert_eq!([producer.write(0, 0), producer.write(1, 0)], [0, 120]);
    assert_eq!(settled_count(&fixture.broker, 0), None);
    assert_eq!([true, true, false].map(|it| producer.end(it)), [0, 0, 48]);
    assert_eq!(producer.write(0, 3), 120);
    assert_eq!(producer.add(&[0]), [0]);
    assert_eq!([producer.write(0, 3), producer.end(false)], [0, 0]);
    assert_eq!(settled_count(&fixture.broker, 0), Some(3));

    producer.id += 1;
    assert_eq!(producer.add(&[0]), [49]);
}

#[test]
fn a_successor_fences_the_producer_for_good() {
    let fixture = Fixture::new();
    let mut old = Producer::new(fixture.client(), 60_000);
    // The second request repeats the first one, whose response was lost.
    assert_eq!([old.renew(), old.renew()], [(0, 1); 2]);
    old.epoch = 1;
    old.add(&[0]);
    assert_eq!(old.write(0, 0), 0);

    let mut new = Producer::new(fixture.client(), 60_000);
    assert_eq!((new.id, new.epoch), (old.id, 3));
    new.add(&[0]);
    assert_eq!(new.write(0, 0), 0);
    let codes = [
        old.add(&[0])[0],
        old.write(0, 3),
        old.end(true),
        old.renew().0,
    ];
    assert_eq!(codes, [90, 47, 90, 90]);
    assert_eq!(new.end(true), 0);
    assert_eq!(settled_count(&fixture.broker, 0), Some(3));
}

#[test]
fn a_producer_cannot_take_back_an_id_that_the_broker_has_forgotten() {
    let (first, second) = (Fixture::new(), Fixture::new());
    let mut producer = Producer::new(first.client(), 60_000);
    producer.client = second.client();
    assert_eq!(producer.renew().0, 90);
}

#[test]
fn offsets_count_from_the_commit_on() {
    let fixture = Fixture::new();
    let member = Classic::new(fixture.server.address()).alone(&[0, 1]);
    let (mut producer, mut client) = (Producer::new(fixture.client(), 60_000), fixture.client());
    assert_eq!(producer.add_group(), 0);
    assert_eq!(producer.add_offset(5, ("stranger", member.generation)), 25);
    assert_eq!(
        producer.add_offset(5, (&member.id, member.generation + 1)),
        22
    );
    assert_eq!(producer.add_offset(5, (&member.id, member.generation)), 0);
    assert_eq!(fetch_offset(&mut client, true), (88, -1));
    assert_eq!(fetch_offset(&mut client, false), (0, -1));
    assert_eq!(producer.end(true), 0);
    assert_eq!(fetch_offset(&mut client, true), (0, 5));

    // Older clients do not name their member.
    assert_eq!(
        [producer.add_group(), producer.add_offset(9, NO_MEMBER)],
        [0, 0]
    );
    assert_eq!(producer.end(false), 0);
    assert_eq!(fetch_offset(&mut client, true), (0, 5));
}

#[test]
fn a_member_that_has_lost_its_generation_adds_no_offsets() {
    let fixture = Fixture::new();
    let mut producer = Producer::new(fixture.client(), 60_000);
    assert_eq!(producer.add_group(), 0);
    // A consumer that assigns its own partitions may have an id.
    assert_eq!(producer.add_offset(1, ("former", -1)), 0);
    let _successor = Classic::new(fixture.server.address()).alone(&[0, 1]);
    assert_eq!(producer.add_offset(5, ("former", -1)), 22);
    assert_eq!(producer.end(true), 0);
    assert_eq!(fetch_offset(&mut fixture.client(), true), (0, 1));
}

fn start(disk: &SimDisk) -> Fixture {
    let broker = Broker::options().open_in(disk.root()).unwrap();
    // The records of a transaction are durable all the same.
    let options = TopicOptions::new().durability(Durability::Written);
    broker
        .ensure_topic("orders", options.partitions(2))
        .unwrap();
    let server = KafkaServer::bind(&broker, "127.0.0.1:0").unwrap();
    Fixture { broker, server }
}

#[test]
fn a_client_commits_after_a_power_cut() {
    let disk = SimDisk::new(1);
    let first = start(&disk);
    let mut producer = Producer::new(first.client(), 60_000);
    producer.add(&[0, 1]);
    assert_eq!(
        [producer.add_offset(2, NO_MEMBER), producer.write(0, 0)],
        [0, 0]
    );
    assert_eq!(producer.write(1, 0), 0);

    let second = start(&disk.after_power_cut());
    producer.client = second.client();
    assert_eq!(fetch_offset(&mut producer.client, true).0, 88);
    assert_eq!(producer.end(true), 0);
    assert_eq!(
        [0, 1].map(|it| settled_count(&second.broker, it)),
        [Some(3); 2]
    );
    assert_eq!(groups::committed(&mut producer.client), Ok(vec![(0, 2)]));
}

#[test]
fn a_restart_does_not_hide_that_a_transaction_has_lost_records() {
    let disk = SimDisk::new(1);
    let first = start(&disk);
    let mut producer = Producer::new(first.client(), 60_000);
    producer.add(&[0, 1]);
    assert_eq!([producer.write(0, 0), producer.write(1, 0)], [0, 0]);
    // The partition cannot store what it knows of its producers.
    disk.set_budget(disk.used_bytes());
    let log = first.broker.topic("orders").unwrap().partition(0).unwrap();
    log.delete_records(3).unwrap();
    // This fails if it finds no space, and must not forget the deletion either way.
    let _ = log.maintain();

    let restarted = disk.after_kill();
    restarted.set_budget(u64::MAX);
    let second = start(&restarted);
    producer.client = second.client();
    assert_eq!(producer.end(true), 90);
    assert_eq!(settled_count(&second.broker, 1), Some(0));
}

#[test]
fn a_silent_producer_is_aborted_and_can_begin_again() {
    let fixture = Fixture::new();
    let mut producer = Producer::new(fixture.client(), 1);
    producer.add(&[0]);
    wait_for("the abort", || {
        (producer.state() == "CompleteAbort").then_some(())
    });
    assert_eq!([producer.write(0, 0), producer.end(true)], [47, 90]);
    assert_eq!(producer.renew(), (0, 2));
}

#[test]
fn transactions_are_listed_and_described() {
    let fixture = Fixture::new();
    let unknown = fixture.client().call(0, describe_request());
    assert_eq!(unknown.transaction_states[0].error_code, 105);
    let _idle = fixture.broker.transactional_producer("local").build();
    let mut producer = Producer::new(fixture.client(), 60_000);
    producer.add(&[0, 1]);
    let described = producer.client.call(0, describe_request());
    let state = &described.transaction_states[0];
    assert_eq!(
        (state.producer_id, state.transaction_timeout_ms),
        (producer.id, 60_000)
    );
    assert_eq!(state.topics[0].partitions, [0, 1]);

    let mut list = |change: fn(&mut ListTransactionsRequest)| {
        let mut request = ListTransactionsRequest::default();
        change(&mut request);
        let listed = producer.client.call(2, request).transaction_states;
        Vec::from_iter(
            listed
                .into_iter()
                .map(|it| it.transactional_id.into_string()),
        )
    };
    assert_eq!(list(|_| {}), ["local", ID]);
    assert_eq!(list(|it| it.state_filters = vec!["Ongoing".into()]), [ID]);
    assert_eq!(
        list(|it| it.transactional_id_pattern = Some("l.*".into())),
        ["local"]
    );
    assert_eq!(list(|it| it.duration_filter = 600_000), [""; 0]);
    assert_eq!(list(|it| it.producer_id_filters = vec![-5]), [""; 0]);
}

#[test]
fn a_client_can_use_only_the_ids_that_the_program_allows() {
    let options = KafkaOptions::new().authorize(|it| it.resource != Resource::TransactionalId(ID));
    let fixture = Fixture::with(options);
    let _local = fixture.broker.transactional_producer(ID).build();
    let mut client = fixture.client();
    assert_eq!(client.call(5, init_request(1000)).error_code, 53);
    assert_eq!(
        client.call(0, describe_request()).transaction_states[0].error_code,
        53
    );
    assert!(
        client
            .call(2, ListTransactionsRequest::default())
            .transaction_states
            .is_empty()
    );
    let mut producer = Producer {
        client,
        id: 1,
        epoch: 0,
    };
    let codes = [
        producer.add(&[0])[0],
        producer.write(0, 0),
        producer.add_group(),
        producer.add_offset(1, NO_MEMBER),
        producer.end(true),
    ];
    assert_eq!(codes, [53; 5]);
}

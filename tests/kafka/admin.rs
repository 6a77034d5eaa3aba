//! Metadata, topics and their settings.

use crate::Fixture;
use crate::client::*;
use annals::kafka::{KafkaOptions, MissingTopics};
use annals::{Compaction, Retention, TopicOptions};
use kafka_wire::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_wire::*;
use std::collections::BTreeMap;
use std::time::Duration;

pub fn create(name: &str, partitions: i32, settings: &[(&str, &str)]) -> CreateTopicsRequest {
    let setting = |(name, value): &(&str, &str)| {
        message!(CreatableTopicConfig {
            name: (*name).into(),
            value: Some((*value).into()),
        })
    };
    let topic = message!(CreatableTopic {
        name: name.into(),
        num_partitions: partitions,
        replication_factor: -1,
        configs: settings.iter().map(setting).collect(),
    });
    message!(CreateTopicsRequest {
        topics: vec![topic]
    })
}

pub fn delete(name: &str) -> DeleteTopicsRequest {
    message!(DeleteTopicsRequest {
        topic_names: vec![name.into()]
    })
}

pub fn grow(name: &str, count: i32) -> CreatePartitionsRequest {
    let topic = message!(create_partitions_request::CreatePartitionsTopic {
        name: name.into(),
        count: count,
        assignments: None,
    });
    message!(CreatePartitionsRequest {
        topics: vec![topic]
    })
}

pub fn delete_records(name: &str, offset: i64) -> DeleteRecordsRequest {
    let partition = message!(delete_records_request::DeleteRecordsPartition { offset: offset });
    let topic = message!(delete_records_request::DeleteRecordsTopic {
        name: name.into(),
        partitions: vec![partition],
    });
    message!(DeleteRecordsRequest {
        topics: vec![topic]
    })
}

pub fn describe(resource_type: i8, name: &str) -> DescribeConfigsRequest {
    let resource = message!(describe_configs_request::DescribeConfigsResource {
        resource_type: resource_type,
        resource_name: name.into(),
        configuration_keys: None,
    });
    message!(DescribeConfigsRequest {
        resources: vec![resource]
    })
}

pub fn alter(name: &str, changes: &[(i8, &str, &str)]) -> IncrementalAlterConfigsRequest {
    use incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
    let change = |&(operation, name, value): &(i8, &str, &str)| {
        message!(AlterableConfig {
            name: name.into(),
            config_operation: operation,
            value: Some(value.into()),
        })
    };
    let resource = message!(AlterConfigsResource {
        resource_type: 2,
        resource_name: name.into(),
        configs: changes.iter().map(change).collect(),
    });
    message!(IncrementalAlterConfigsRequest {
        resources: vec![resource]
    })
}

pub fn replace_settings(name: &str, setting: &str, value: &str) -> AlterConfigsRequest {
    let config = message!(alter_configs_request::AlterableConfig {
        name: setting.into(),
        value: Some(value.into()),
    });
    let resource = message!(alter_configs_request::AlterConfigsResource {
        resource_type: 2,
        resource_name: name.into(),
        configs: vec![config],
    });
    message!(AlterConfigsRequest {
        resources: vec![resource]
    })
}

/// The settings that count as set for this topic, in the order of their names.
pub fn own_settings(client: &mut Client, name: &str) -> String {
    let configs = client.call(4, describe(2, name)).results.remove(0).configs;
    let own = configs.into_iter().filter(|it| it.config_source == 1);
    let own: BTreeMap<_, _> = own.map(|it| (it.name.to_string(), it.value)).collect();
    let show = |(name, value): (_, Option<_>)| format!("{name}={}", value.unwrap());
    own.into_iter().map(show).collect::<Vec<_>>().join(" ")
}

#[test]
fn metadata_names_the_address_at_which_clients_reach_the_server() {
    let address_of = |fixture: &Fixture| {
        let response = fixture.client().call(12, metadata("orders"));
        let (broker, partition) = (&response.brokers[0], &response.topics[0].partitions[1]);
        assert!(broker.node_id >= 0 && response.cluster_id.is_some());
        assert_eq!(
            [response.controller_id, partition.leader_id],
            [broker.node_id; 2]
        );
        assert_eq!(response.topics[0].topic_authorized_operations, i32::MIN);
        format!("{} {}", broker.host, broker.port)
    };
    let fixture = Fixture::new();
    let port = fixture.server.address().port();
    assert_eq!(address_of(&fixture), format!("127.0.0.1 {port}"));
    let advertising = |address| Fixture::with(KafkaOptions::new().advertise(address));
    assert_eq!(address_of(&advertising("a.example:19")), "a.example 19");
    assert_eq!(address_of(&advertising("[::1]:19")), "::1 19");
}

#[test]
fn topics_are_created_on_first_use_if_server_and_client_want_that() {
    let options = KafkaOptions::new().topic_defaults(TopicOptions::new().partitions(4));
    let fixture = Fixture::with(options);
    let mut client = fixture.client();
    let mut only_asking = metadata("new");
    only_asking.allow_auto_topic_creation = false;
    assert_eq!(client.call(12, only_asking).topics[0].error_code, 3);
    assert_eq!(client.topic("new").partitions.len(), 4);
    for name in ["a b", "", "..", "../x", "__consumer_offsets", "__annals.x"] {
        assert_eq!(client.topic(name).error_code, 17, "{name}");
    }
    assert_eq!(client.topic_names(), ["new", "orders"]);

    let fixture = Fixture::with(KafkaOptions::new().missing_topics(MissingTopics::Refuse));
    assert_eq!(fixture.client().topic("new").error_code, 3);
}

#[test]
fn a_topic_that_is_named_many_times_is_described_once() {
    let fixture = Fixture::new();
    let mut request = metadata("orders");
    let topics = request.topics.as_mut().unwrap();
    topics.resize(100, topics[0].clone());
    assert_eq!(fixture.client().call(12, request).topics.len(), 1);
}

#[test]
fn topics_are_created_grown_and_deleted() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut validation = create("new", 3, &[]);
    validation.validate_only = true;
    assert_eq!(client.call(7, validation.clone()).topics[0].error_code, 0);
    assert_eq!(client.topic_names(), ["orders"]);
    let created = client.call(7, create("new", 3, &[])).topics.remove(0);
    assert_eq!((created.num_partitions, created.replication_factor), (3, 1));
    assert_eq!(created.topic_id, client.topic("new").topic_id);

    let mut replicated = create("other", 1, &[]);
    replicated.topics[0].replication_factor = 3;
    let mut twice = create("other", 1, &[]);
    twice.topics.push(twice.topics[0].clone());
    for (request, code) in [
        (create("new", 1, &[]), 36),
        (validation, 36),
        (create("other", 0, &[]), 37),
        (create("other", 1_000_000, &[]), 37),
        (replicated, 38),
        (twice, 42),
        (create("a/b", 1, &[]), 17),
        (create("other", 1, &[("colour", "blue")]), 40),
        (create("other", 1, &[("retention.ms", "soon")]), 40),
        (create("other", 1, &[("max.message.bytes", "-1")]), 40),
        (
            create("other", 1, &[("min.cleanable.dirty.ratio", "1.5")]),
            40,
        ),
        (create("other", 1, &[("min.insync.replicas", "0")]), 40),
        (create("other", 1, &[("compression.type", "brotli")]), 40),
        (create("orders", 1, &[("min.insync.replicas", "2")]), 36),
        (create("other", 1, &[("flush.messages", "0")]), 40),
        (create("other", 1, &[("remote.storage.enable", "true")]), 40),
        (create("other", 1, &[("flush.ms", "soon")]), 40),
        (create("orders", 1, &[("flush.ms", "5000")]), 36),
    ] {
        let response = client.call(7, request.clone());
        assert_eq!(response.topics[0].error_code, code, "{request:?}");
    }

    let grown = [3, 5, -1].map(|count| client.call(3, grow("new", count)).results[0].error_code);
    assert_eq!(grown, [37, 0, 37]);
    assert_eq!(fixture.broker.topic("new").unwrap().partition_count(), 5);
    let deleted = [(); 2].map(|()| client.call(5, delete("new")).responses[0].error_code);
    assert_eq!(deleted, [0, 3]);
    let by_id = message!(delete_topics_request::DeleteTopicState {
        topic_id: client.topic("orders").topic_id
    });
    let request = message!(DeleteTopicsRequest {
        topics: vec![by_id]
    });
    assert_eq!(client.call(6, request).responses[0].error_code, 0);
    assert_eq!(client.topic_names(), [""; 0]);
}

#[test]
fn a_retention_deletes_only_with_the_policy_delete() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let (hour, day) = (Duration::from_secs(3600), Duration::from_secs(86_400));
    for (policy, retention, compaction) in [
        ("delete", Retention::Age(hour), Compaction::Off),
        ("compact", Retention::Forever, Compaction::ByKey(day)),
        (
            "delete, compact",
            Retention::Age(hour),
            Compaction::ByKey(day),
        ),
    ] {
        let settings = [("retention.ms", "3600000"), ("cleanup.policy", policy)];
        client.call(7, create("new", 1, &settings));
        let options = fixture.broker.topic("new").unwrap().options();
        assert_eq!(
            (options.retention, options.compaction),
            (retention, compaction)
        );
        client.call(5, delete("new"));
    }
}

#[test]
fn settings_are_changed_all_or_not_at_all() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    assert_eq!(own_settings(&mut client, "orders"), "");
    let mut change = |changes: &[(i8, &str, &str)]| {
        let code = client.call(1, alter("orders", changes)).responses[0].error_code;
        (code, own_settings(&mut client, "orders"))
    };
    assert_eq!(
        change(&[(0, "retention.ms", "5000")]),
        (0, "retention.ms=5000".into())
    );
    let half_wrong = [(1, "retention.ms", ""), (0, "segment.ms", "x")];
    assert_eq!(change(&half_wrong), (40, "retention.ms=5000".into()));
    let appended = change(&[(2, "cleanup.policy", "compact")]);
    assert_eq!(
        appended.1,
        "cleanup.policy=delete,compact retention.ms=5000"
    );
    let subtracted = change(&[(3, "cleanup.policy", "delete")]);
    assert_eq!(subtracted.1, "cleanup.policy=compact retention.ms=5000");

    client.call(
        2,
        replace_settings("orders", "annals.durability", "written"),
    );
    assert_eq!(
        own_settings(&mut client, "orders"),
        "annals.durability=written"
    );
    assert_eq!(client.topic("orders").partitions.len(), 2);
}

#[test]
fn the_settings_of_compaction_are_stored() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let ratio = (0, "min.cleanable.dirty.ratio", "0.29");
    client.call(
        1,
        alter("orders", &[ratio, (0, "min.compaction.lag.ms", "9000")]),
    );
    assert_eq!(
        own_settings(&mut client, "orders"),
        "min.cleanable.dirty.ratio=0.29 min.compaction.lag.ms=9000"
    );
    let contradiction = alter("orders", &[(0, "max.compaction.lag.ms", "8000")]);
    assert_eq!(client.call(1, contradiction).responses[0].error_code, 40);
}

#[cfg(all(feature = "lz4", feature = "zstd"))]
#[test]
fn batches_get_the_codec_of_their_topic() {
    /// The position of the low byte of a batch's attributes.
    const CODEC: usize = 22;
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut batch = large_batch(5000);
    // Each batch is sent again as it was stored.
    for (offset, (codec, number)) in (0..).zip([("lz4", 3), ("producer", 3), ("zstd", 4)]) {
        client.call(1, alter("orders", &[(0, "compression.type", codec)]));
        assert_eq!(client.produce("orders", 0, batch), (0, offset));
        batch = client.fetch("orders", 0, offset).records.unwrap().to_vec();
        assert_eq!(batch[CODEC], number, "{codec}");
        batch[..8].fill(0);
    }
    let records = fixture
        .broker
        .topic("orders")
        .unwrap()
        .partition(0)
        .unwrap()
        .read(2)
        .next();
    assert_eq!(
        records.unwrap().unwrap().first().unwrap().value(),
        [7; 5000]
    );
    let plain = [
        (0, "compression.type", "uncompressed"),
        (0, "max.message.bytes", "4000"),
    ];
    client.call(1, alter("orders", &plain));
    assert_eq!(client.produce("orders", 0, batch).0, 10);
}

#[test]
fn a_compacted_topic_names_the_records_without_a_key() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.call(7, create("prices", 1, &[("cleanup.policy", "compact")]));
    let response = client.call(9, produce("prices", 0, batch()));
    let refused = &response.responses[0].partition_responses[0];
    let indexes = Vec::from_iter(refused.record_errors.iter().map(|it| it.batch_index));
    assert_eq!((refused.error_code, indexes), (87, vec![0, 1, 2]));
}

#[test]
fn the_topic_of_offsets_can_be_read_but_not_changed() {
    const OFFSETS: &str = "__consumer_offsets";
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.call(3, message!(FindCoordinatorRequest { key: "any".into() }));
    assert_eq!(client.topic_names(), [OFFSETS, "orders"]);
    assert!(client.topic(OFFSETS).is_internal);
    // A group can also commit its position in that topic.
    for (topic, offset) in [("orders", 0), (OFFSETS, 1)] {
        let response = client.call(8, crate::groups::commit_request(topic, 0, offset));
        assert_eq!(response.topics[0].partitions[0].error_code, 0);
    }
    assert_eq!(base_offsets(&client.fetch(OFFSETS, 0, 0))[0], 0);
    assert_eq!(client.produce(OFFSETS, 0, batch()).0, 17);
    assert_eq!(client.call(5, delete(OFFSETS)).responses[0].error_code, 17);
    let deleted = client.call(2, delete_records(OFFSETS, 1));
    assert_eq!(deleted.topics[0].partitions[0].error_code, 17);
    let retention = alter(OFFSETS, &[(0, "cleanup.policy", "delete")]);
    assert_eq!(client.call(1, retention).responses[0].error_code, 17);
}

#[test]
fn a_broker_accepts_only_settings_that_it_satisfies() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    for (value, code) in [("1", 0), ("2", 42)] {
        let mut request = alter("0", &[(0, "num.partitions", value)]);
        request.resources[0].resource_type = 4;
        assert_eq!(client.call(1, request).responses[0].error_code, code);
    }
}

#[test]
fn records_are_deleted_up_to_the_end_of_the_log() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.produce("orders", 0, batch());
    let results = [2, 1, 4, -2, -1].map(|offset| {
        let response = client.call(2, delete_records("orders", offset));
        let result = &response.topics[0].partitions[0];
        (result.error_code, result.low_watermark)
    });
    assert_eq!(results, [(0, 2), (0, 2), (1, -1), (1, -1), (0, 3)]);
}

#[test]
fn pages_of_partitions_cover_each_one_once() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.call(7, create("clicks", 3, &[]));
    for limit in 1..=6 {
        let mut request = message!(DescribeTopicPartitionsRequest {
            response_partition_limit: limit
        });
        let mut seen = String::new();
        loop {
            let page = client.call(0, request.clone());
            for topic in page.topics {
                for partition in topic.partitions {
                    seen += &format!(
                        "{}{} ",
                        topic.name.as_ref().unwrap(),
                        partition.partition_index
                    );
                }
            }
            let Some(next) = page.next_cursor else { break };
            request.cursor = Some(message!(describe_topic_partitions_request::Cursor {
                topic_name: next.topic_name,
                partition_index: next.partition_index,
            }));
        }
        assert_eq!(seen, "clicks0 clicks1 clicks2 orders0 orders1 ", "{limit}");
    }
}

//! A topic keeps the settings that clients give it, and obeys them.

use crate::Fixture;
use crate::admin::{alter, create, delete_records, grow, own_settings};
use crate::client::*;
use annals::disk::SimDisk;
use annals::kafka::{KafkaOptions, KafkaServer};
use annals::{Broker, Clock, Compaction, Maintenance, Record, Retention, Timestamp, TopicOptions};
use std::time::Duration;

const SET: i8 = 0;
const POLICY: &str = "cleanup.policy";

#[track_caller]
fn set(client: &mut Client, name: &str, value: &str) {
    let response = client.call(1, alter("orders", &[(SET, name, value)]));
    assert_eq!(response.responses[0].error_code, 0, "{response:?}");
}

fn serve(broker: Broker) -> Fixture {
    broker.ensure_topic("orders", TopicOptions::new()).unwrap();
    let server = KafkaServer::bind(&broker, "127.0.0.1:0").unwrap();
    Fixture { broker, server }
}

#[test]
fn the_order_of_changes_does_not_matter() {
    let changes = [
        (POLICY, "compact,delete"),
        ("delete.retention.ms", "7000"),
        ("retention.ms", "60000"),
    ];
    for first_policy in ["delete", "compact"] {
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1]] {
            let fixture = Fixture::new();
            let mut client = fixture.client();
            set(&mut client, POLICY, first_policy);
            for (name, value) in order.map(|index| changes[index]) {
                set(&mut client, name, value);
            }
            let options = fixture.broker.topic("orders").unwrap().options();
            let [tombstone_age, age] = [7, 60].map(Duration::from_secs);
            assert_eq!(options.compaction, Compaction::ByKey(tombstone_age));
            assert_eq!(options.retention, Retention::Age(age));
        }
    }
}

#[test]
fn settings_come_back_as_they_were_set_also_after_a_power_cut_or_from_a_backup() {
    // They are rounded, unused, equal to the default, and without any effect.
    let settings = [
        (POLICY, "compact"),
        ("leader.replication.throttled.replicas", "0:1,1:2"),
        ("max.message.bytes", "104857600"),
        ("message.timestamp.type", "CreateTime"),
        ("retention.ms", "1"),
        ("segment.bytes", "200"),
        ("segment.index.bytes", "1024"),
    ];
    let (disk, backup) = (SimDisk::new(1), SimDisk::new(2));
    let fixture = serve(Broker::options().open_in(disk.root()).unwrap());
    let mut client = fixture.client();
    client.call(7, create("new", 1, &settings[..6]));
    fixture.broker.backup_in(backup.root()).unwrap();
    let (name, value) = settings[6];
    client.call(1, alter("new", &[(SET, name, value)]));
    fixture.broker.backup_in(backup.root()).unwrap();

    let expected = settings.map(|(name, value)| format!("{name}={value}"));
    for disk in [disk.after_power_cut(), backup] {
        let fixture = serve(Broker::options().open_in(disk.root()).unwrap());
        let found = own_settings(&mut fixture.client(), "new");
        assert_eq!(found, expected.join(" "));
    }
}

#[test]
fn a_change_by_the_program_replaces_what_a_client_has_set() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    set(&mut client, "max.message.bytes", "10");
    set(&mut client, "preallocate", "TRUE");
    assert_eq!(client.produce("orders", 0, batch()).0, 10);
    let change = |options: TopicOptions| options.batch_bytes_max(5000);
    fixture.broker.alter_topic("orders", change).unwrap();
    assert_eq!(client.produce("orders", 0, batch()).0, 0);
    assert_eq!(
        own_settings(&mut client, "orders"),
        "max.message.bytes=5000 preallocate=true"
    );
}

#[test]
fn a_policy_that_begins_to_delete_has_the_default_retention() {
    let week = Retention::Age(Duration::from_secs(7 * 86_400));
    let defaults = TopicOptions::new().retention(week);
    let fixture = Fixture::with(KafkaOptions::new().topic_defaults(defaults));
    let mut client = fixture.client();
    let retention = || fixture.broker.topic("new").unwrap().options().retention;
    client.call(7, create("new", 1, &[(POLICY, "compact")]));
    assert_eq!(retention(), Retention::Forever);
    client.call(1, alter("new", &[(SET, POLICY, "compact,delete")]));
    assert_eq!(retention(), week);
}

#[test]
fn a_limit_for_flushes_makes_each_append_wait_for_its_sync() {
    for (name, value, is_synced) in [
        ("flush.messages", "1", true),
        ("flush.ms", "0", true),
        ("flush.ms", "5000", false),
    ] {
        let options = Broker::options().maintenance(Maintenance::Manual);
        let fixture = serve(options.open_in_memory().unwrap());
        let mut client = fixture.client();
        set(&mut client, name, value);
        let mut request = produce("orders", 0, batch());
        request.acks = 1;
        client.call(9, request);
        let log = fixture
            .broker
            .topic("orders")
            .unwrap()
            .partition(0)
            .unwrap();
        assert_eq!(log.durable_offset() > 0, is_synced, "{name}={value}");
    }
}

#[test]
fn the_limits_for_timestamps_apply() {
    let clock = Clock::manual(Timestamp::now());
    let options = Broker::options().clock(clock.clone());
    let fixture = serve(options.open_in_memory().unwrap());
    let mut client = fixture.client();
    let batch = batch();
    let first = Timestamp::from_millis(i64::from_be_bytes(batch[27..35].try_into().unwrap()));
    let day = Duration::from_secs(86_400);

    clock.set(first - day);
    assert_eq!(client.produce("orders", 0, batch.clone()).0, 32);
    set(&mut client, "message.timestamp.after.max.ms", "172800000");
    assert_eq!(client.produce("orders", 0, batch.clone()).0, 0);

    clock.set(first + day);
    set(&mut client, "message.timestamp.before.max.ms", "86400000");
    assert_eq!(client.produce("orders", 0, batch.clone()).0, 0);
    set(&mut client, "message.timestamp.before.max.ms", "86399999");
    assert_eq!(client.produce("orders", 0, batch).0, 32);
}

#[test]
fn a_compacted_topic_can_grow_but_is_cleared_only_if_its_policy_deletes() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    set(&mut client, POLICY, "compact");
    let log = fixture
        .broker
        .topic("orders")
        .unwrap()
        .partition(0)
        .unwrap();
    log.append([Record::new("42").key("apple")]).wait().unwrap();
    assert_eq!(client.call(3, grow("orders", 3)).results[0].error_code, 0);
    for (policy, code, start) in [("compact", 44, 0), ("compact,delete", 0, 1)] {
        set(&mut client, POLICY, policy);
        let response = client.call(2, delete_records("orders", -1));
        assert_eq!(response.topics[0].partitions[0].error_code, code);
        assert_eq!(log.log_start_offset(), start);
    }
}

#[test]
fn a_retention_that_the_program_has_replaced_does_not_come_back() -> annals::Result<()> {
    let fixture = Fixture::new();
    let (broker, mut client) = (&fixture.broker, fixture.client());
    set(&mut client, "retention.ms", "2000");
    broker.alter_topic("orders", |it| it.retention(Retention::Forever))?;
    broker.alter_topic("orders", |it| {
        it.compaction(Compaction::ByKey(Duration::from_secs(9)))
    })?;
    set(&mut client, POLICY, "compact,delete");
    assert_eq!(
        broker.topic("orders")?.options().retention,
        Retention::Forever
    );
    Ok(())
}

#[cfg(feature = "client")]
#[test]
fn a_connected_program_can_give_a_retention_to_a_topic_without_a_policy() -> annals::Result<()> {
    let fixture = Fixture::new();
    set(&mut fixture.client(), POLICY, "");
    let hour = Retention::Age(Duration::from_secs(3600));
    let connected = Broker::connect(fixture.server.address().to_string())?;
    connected.alter_topic("orders", |it| it.retention(hour))?;
    assert_eq!(fixture.broker.topic("orders")?.options().retention, hour);
    Ok(())
}

//! No user takes all of a limit on groups, transactions, partitions or responses.

use crate::client::*;
use crate::security::{logged_in, with_alice};
use crate::{Fixture, admin, groups, transactions, wait_for};
use annals::TopicOptions;
use annals::kafka::KafkaOptions;
use kafka_wire::*;

const POLICY_VIOLATION: i16 = 44;
const GROUP_MAX_SIZE_REACHED: i16 = 81;

fn with_two_users() -> KafkaOptions {
    with_alice().user("bob", "secret")
}

fn create(client: &mut Client, name: &str, partitions: i32) -> i16 {
    client.call(7, admin::create(name, partitions, &[])).topics[0].error_code
}

/// Joins a new group with so much metadata.
fn join(client: &mut Client, group: &str, len: usize) -> i16 {
    let mut request = groups::join_request("range", &[]);
    request.group_id = group.into();
    request.protocol_type = "connect".into();
    request.protocols[0].metadata = vec![0; len].into();
    client.call(3, request).error_code
}

#[test]
fn a_user_gets_only_a_share_of_the_memory_for_members() {
    let fixture = Fixture::with(with_two_users());
    let mut alice = logged_in(&fixture, "alice");
    let codes =
        Vec::from_iter((0..8).map(|number| join(&mut alice, &format!("a{number}"), 4_000_000)));
    assert_eq!(codes[..4], [0; 4]);
    assert_eq!(codes[4..], [GROUP_MAX_SIZE_REACHED; 4]);
    assert_eq!(join(&mut logged_in(&fixture, "bob"), "b", 4_000_000), 0);
}

#[test]
fn a_user_gets_only_a_share_of_the_offsets() -> annals::Result<()> {
    let fixture = Fixture::with(with_two_users());
    let options = TopicOptions::new().partitions(100);
    fixture.broker.create_topic("wide", options)?;
    let commit = |client: &mut Client, group: &str| {
        let mut request = groups::commit_request("wide", 0, 0);
        request.group_id = group.into();
        let mut offset = request.topics[0].partitions.remove(0);
        offset.committed_metadata = Some("x".repeat(4096).into());
        for number in 0..100 {
            offset.partition_index = number;
            request.topics[0].partitions.push(offset.clone());
        }
        client.call(8, request).topics[0].partitions[0].error_code
    };
    let mut alice = logged_in(&fixture, "alice");
    let refused =
        (0..700).find(|number| commit(&mut alice, &format!("a{number}")) == POLICY_VIOLATION);
    // Half of 256 MiB is room for 312 such groups.
    assert!(matches!(refused, Some(305..=312)), "{refused:?}");
    assert_eq!(commit(&mut alice, "a0"), 0);
    assert_eq!(commit(&mut logged_in(&fixture, "bob"), "b"), 0);
    // Each of the groups would get an offset for each new partition.
    let grown = alice.call(3, admin::grow("wide", 4000));
    assert_eq!(grown.results[0].error_code, POLICY_VIOLATION);
    // They do not count for the share of another user.
    let grown = logged_in(&fixture, "bob").call(3, admin::grow("wide", 1500));
    assert_eq!(grown.results[0].error_code, 0);
    Ok(())
}

#[test]
fn a_user_with_many_transactional_ids_loses_only_its_own() {
    let fixture = Fixture::with(with_two_users());
    let init = |client: &mut Client, id: &str| {
        let mut request = transactions::init_request(60_000);
        request.transactional_id = Some(id.into());
        assert_eq!(client.call(4, request).error_code, 0);
    };
    let [mut alice, mut bob] = ["alice", "bob"].map(|user| logged_in(&fixture, user));
    init(&mut bob, "b");
    (0..50_001).for_each(|number| init(&mut alice, &format!("a{number}")));
    let listed = bob.call(0, ListTransactionsRequest::default());
    let has = |id: &str| {
        listed
            .transaction_states
            .iter()
            .any(|it| &*it.transactional_id == id)
    };
    assert!(has("b") && has("a50000") && !has("a0"));
    assert!(listed.transaction_states.len() <= 50_001);
}

#[test]
fn a_user_gets_only_a_share_of_the_partitions_also_after_a_restart() {
    let options = with_two_users()
        .partitions_max(102)
        .topic_partitions_max(40);
    let fixture = Fixture::with(options.clone());
    let mut alice = logged_in(&fixture, "alice");
    assert_eq!(create(&mut alice, "a", 41), POLICY_VIOLATION);
    assert_eq!(create(&mut alice, "a", 40), 0);
    assert_eq!(
        alice.call(3, admin::grow("a", 41)).results[0].error_code,
        POLICY_VIOLATION
    );
    assert_eq!(create(&mut alice, "b", 11), POLICY_VIOLATION);
    assert_eq!(create(&mut alice, "b", 10), 0);
    assert_eq!(alice.topic("by-first-use").error_code, POLICY_VIOLATION);

    let Fixture { broker, server } = fixture;
    drop(server);
    let server = options.bind(&broker, "127.0.0.1:0").unwrap();
    let fixture = Fixture { broker, server };
    let mut alice = logged_in(&fixture, "alice");
    assert_eq!(create(&mut alice, "c", 1), POLICY_VIOLATION);
    assert_eq!(create(&mut logged_in(&fixture, "bob"), "d", 25), 0);
    alice.call(5, admin::delete("a"));
    wait_for("room", || (create(&mut alice, "c", 1) == 0).then_some(()));
}

#[test]
fn without_users_the_partitions_still_have_a_limit() {
    let fixture = Fixture::with(KafkaOptions::new().partitions_max(12));
    assert_eq!(create(&mut fixture.client(), "a", 10), 0);
    assert_eq!(create(&mut fixture.client(), "b", 1), POLICY_VIOLATION);
}

#[test]
fn a_user_who_reads_no_responses_holds_up_only_itself() {
    let options = with_two_users().request_bytes_max(4 << 20);
    let fixture = Fixture::with(options.memory_bytes_max(64 << 20));
    for group in ["a", "b", "c", "d"] {
        let mut member = logged_in(&fixture, "alice");
        assert_eq!(join(&mut member, group, 4_000_000), 0);
        let mut sync = message!(SyncGroupRequest {
            group_id: group.into(),
            generation_id: 1
        });
        let described = member.call(
            0,
            message!(DescribeGroupsRequest {
                groups: vec![group.into()]
            }),
        );
        sync.member_id = described.groups[0].members[0].member_id.clone();
        assert_eq!(member.call(0, sync).error_code, 0);
    }
    // The response is larger than the buffers of a socket, and is the user's whole share.
    let groups = ["a", "b", "c", "d"].map(Into::into).to_vec();
    let mut hoarder = logged_in(&fixture, "alice");
    hoarder.send(0, &message!(DescribeGroupsRequest { groups: groups }));
    hoarder.stream.peek(&mut [0]).unwrap();

    let mut waiting = logged_in(&fixture, "alice");
    waiting.send(12, &metadata("later"));
    for _ in 0..20 {
        assert_eq!(logged_in(&fixture, "bob").topic_names(), ["orders"]);
    }
    assert!(hoarder.read_frame().unwrap().len() > 16_000_000);
    assert_eq!(
        waiting.receive::<MetadataResponse>(12).topics[0].error_code,
        0
    );
}

#[test]
fn a_user_who_reads_no_fetches_blocks_no_batch_of_another() -> annals::Result<()> {
    let options = with_two_users().request_bytes_max(8 << 20);
    let fixture = Fixture::with(options.memory_bytes_max(32 << 20));
    let options = TopicOptions::new().batch_bytes_max(8 << 20);
    fixture.broker.create_topic("large", options)?;
    let mut bob = logged_in(&fixture, "bob");
    assert_eq!(bob.produce("large", 0, large_batch(7_500_000)).0, 0);
    let hoard = |_| {
        let mut client = logged_in(&fixture, "alice");
        client.send(12, &fetch("large", 0, 0));
        client.stream.peek(&mut [0]).unwrap();
        client
    };
    let _hoarders = Vec::from_iter((0..8).map(hoard));
    assert_eq!(bob.produce("large", 0, large_batch(7_500_000)).0, 0);
    Ok(())
}

//! What each request needs, and access control lists.

use crate::client::*;
use crate::security::{logged_in, with_alice};
use crate::{Fixture, admin, groups, versions, wait_for};
use annals::kafka::{KafkaOptions, Operation, Resource};
use kafka_wire::*;
use std::io::Write;

/// These requests tell and change nothing that a right protects.
const NEED_NO_RIGHT: [&str; 9] = [
    "ApiVersionsRequest",
    "CreateDelegationTokenRequest",
    "DescribeClusterRequest",
    "DescribeDelegationTokenRequest",
    "ExpireDelegationTokenRequest",
    "FindCoordinatorRequest",
    "RenewDelegationTokenRequest",
    "SaslAuthenticateRequest",
    "SaslHandshakeRequest",
];

/// These requests leave out what the client may not see.
const ARE_FILTERED: [&str; 2] = ["ListGroupsRequest", "ListTransactionsRequest"];

/// The codes for a topic, a group, the cluster and a transactional id.
const DENIED: [i16; 4] = [29, 30, 31, 53];

/// The error codes in the `Debug` form of a response, without the one for success.
pub fn codes(response: &str) -> Vec<i16> {
    let after_names = response.split("error_code: ").skip(1);
    let numbers = after_names.map(|rest| rest.split([',', ' ']).next().unwrap().parse().unwrap());
    numbers.filter(|code| *code != 0).collect()
}

/// A new request fails this test until it is refused, or is listed above.
#[test]
fn each_request_is_refused_without_its_right() {
    let open = Fixture::new();
    versions::visit_all(open.server.address(), open.server.address());
    let broker = open.broker.clone();
    let state = || (broker.topics().unwrap(), broker.groups().unwrap());
    let before = state();
    let options = KafkaOptions::new().authorize(|_| false);
    let closed = Fixture {
        server: options.bind(&broker, "127.0.0.1:0").unwrap(),
        broker: broker.clone(),
    };
    for visit in versions::visit_all(closed.server.address(), open.server.address()) {
        let (name, response) = (visit.request_name, &visit.response);
        let codes = codes(response);
        if ARE_FILTERED.contains(&name) {
            assert!(
                response.contains("groups: []") || response.contains("states: []"),
                "{response}"
            );
        } else if name == "DescribeLogDirsRequest" && visit.version < 3 {
            // These versions have no place for the code.
            assert!(response.contains("results: []"), "{response}");
        } else if !NEED_NO_RIGHT.contains(&name) && visit.topic == "orders" {
            let is_denied = !codes.is_empty() && codes.iter().all(|it| DENIED.contains(it));
            assert!(is_denied, "{name} version {}: {response}", visit.version);
        }
    }
    assert_eq!(state(), before);
}

#[test]
fn each_request_has_a_limit_on_its_size() {
    let fixture = Fixture::with(KafkaOptions::new().request_bytes_max(8 << 20));
    let advertised = fixture.client().call(3, ApiVersionsRequest::default());
    for api in advertised.api_keys {
        let len_max: u32 = if api.api_key == 0 { 8 << 20 } else { 4 << 20 };
        let mut client = fixture.client();
        let start = [&(len_max + 1).to_be_bytes()[..], &api.api_key.to_be_bytes()].concat();
        client.stream.write_all(&start).unwrap();
        assert!(client.is_closed());
    }
}

pub const TOPIC: i8 = 2;
const GROUP: i8 = 3;
const CLUSTER: i8 = 4;
const ANY: i8 = 1;
const MATCH: i8 = 2;
const PREFIXED: i8 = 4;
pub const ALL: i8 = 2;
const READ: i8 = 3;
pub const DENY: i8 = 2;
const ALLOW: i8 = 3;

/// A name that ends in `.` is a prefix.
pub fn create(
    resource: (i8, &str),
    user: &str,
    permission: i8,
    operation: i8,
) -> CreateAclsRequest {
    let creation = message!(create_acls_request::AclCreation {
        resource_type: resource.0,
        resource_name: resource.1.into(),
        resource_pattern_type: if resource.1.ends_with('.') {
            PREFIXED
        } else {
            3
        },
        principal: format!("User:{user}").into(),
        host: "*".into(),
        operation: operation,
        permission_type: permission,
    });
    message!(CreateAclsRequest {
        creations: vec![creation]
    })
}

/// Asks for the entries that apply to a name, or for all.
pub fn describe(name: Option<&str>) -> DescribeAclsRequest {
    message!(DescribeAclsRequest {
        resource_type_filter: ANY,
        resource_name_filter: name.map(Into::into),
        pattern_type_filter: MATCH,
        principal_filter: None,
        host_filter: None,
        operation: ANY,
        permission_type: ANY,
    })
}

pub fn delete(name: &str) -> DeleteAclsRequest {
    let filter = message!(delete_acls_request::DeleteAclsFilter {
        resource_type_filter: ANY,
        resource_name_filter: Some(name.into()),
        pattern_type_filter: ANY,
        principal_filter: None,
        host_filter: None,
        operation: ANY,
        permission_type: ANY,
    });
    message!(DeleteAclsRequest {
        filters: vec![filter]
    })
}

#[track_caller]
fn add(client: &mut Client, request: CreateAclsRequest) {
    assert_eq!(client.call(3, request).results[0].error_code, 0);
}

/// alice may do everything, and bob may write to each topic.
fn with_function() -> KafkaOptions {
    with_alice().user("bob", "secret").authorize(|access| {
        let is_write = matches!(
            (access.operation, access.resource),
            (Operation::Write, Resource::Topic(_))
        );
        access.user == Some("alice") || is_write
    })
}

#[test]
fn lists_allow_and_deny_beside_the_function_and_are_stored() {
    let fixture = Fixture::with(with_function());
    let [mut alice, mut bob] = ["alice", "bob"].map(|user| logged_in(&fixture, user));
    alice.topic("shop.carts");
    assert_eq!(bob.fetch("shop.carts", 0, 0).error_code, 29);
    assert_eq!(bob.produce("orders", 0, batch()).0, 0);

    add(&mut alice, create((TOPIC, "shop."), "bob", ALLOW, READ));
    add(&mut alice, create((GROUP, "*"), "bob", ALLOW, READ));
    add(&mut alice, create((TOPIC, "orders"), "*", DENY, ALL));
    add(
        &mut alice,
        create((CLUSTER, "kafka-cluster"), "*", DENY, ALL),
    );
    let check = |alice: &mut Client, bob: &mut Client| {
        assert_eq!(bob.fetch("shop.carts", 0, 0).error_code, 0);
        let committed = bob.call(8, groups::commit_request("shop.carts", 0, 0));
        assert_eq!(committed.topics[0].partitions[0].error_code, 0);
        assert_eq!(bob.produce("orders", 0, batch()).0, 29);
        assert!(!bob.topic_names().contains(&"orders".to_owned()));
        assert_eq!(
            bob.call(5, admin::delete("shop.carts")).responses[0].error_code,
            29
        );
        // No entry locks an administrator out.
        assert_eq!(alice.produce("orders", 0, batch()).0, 0);
        assert_eq!(alice.call(3, describe(None)).resources.len(), 4);
        assert_eq!(
            alice.call(3, describe(Some("shop.carts"))).resources.len(),
            2
        );
        assert_eq!(alice.fetch("__kafka_acls", 0, 0).error_code, 29);
    };
    check(&mut alice, &mut bob);

    let second = Fixture {
        server: with_function()
            .bind(&fixture.broker, "127.0.0.1:0")
            .unwrap(),
        broker: fixture.broker.clone(),
    };
    let mut other_bob = logged_in(&second, "bob");
    check(&mut logged_in(&second, "alice"), &mut other_bob);
    let deleted = alice.call(3, delete("shop.")).filter_results.remove(0);
    assert_eq!((deleted.error_code, deleted.matching_acls.len()), (0, 1));
    assert_eq!(bob.fetch("shop.carts", 0, 0).error_code, 29);
    wait_for("the other server", || {
        (other_bob.fetch("shop.carts", 0, 0).error_code == 29).then_some(())
    });
}

#[test]
fn without_a_function_only_resources_with_a_list_are_protected() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    add(
        &mut client,
        create((TOPIC, "orders"), "ANONYMOUS", ALLOW, READ),
    );
    assert_eq!(client.fetch("orders", 0, 0).error_code, 0);
    assert_eq!(client.produce("orders", 0, batch()).0, 29);
    assert_eq!(client.topic("other").error_code, 0);
}

#[test]
fn an_entry_that_could_never_apply_is_refused() {
    let fixture = Fixture::new();
    let mistakes: [fn(&mut create_acls_request::AclCreation); 7] = [
        |it| it.resource_type = ANY,
        |it| it.resource_type = CLUSTER,
        |it| it.resource_pattern_type = MATCH,
        |it| it.resource_name = "".into(),
        |it| it.principal = "bob".into(),
        |it| it.host = "example.com".into(),
        |it| it.operation = ANY,
    ];
    for mistake in mistakes {
        let mut request = create((TOPIC, "orders"), "bob", DENY, READ);
        mistake(&mut request.creations[0]);
        assert_eq!(fixture.client().call(3, request).results[0].error_code, 42);
    }
    assert!(
        fixture
            .client()
            .call(3, describe(None))
            .resources
            .is_empty()
    );
}

#[test]
fn a_server_that_cannot_read_its_lists_does_not_start() -> annals::Result<()> {
    let Fixture { broker, server } = Fixture::new();
    add(
        &mut Client::connect(server.address()),
        create((TOPIC, "orders"), "*", DENY, ALL),
    );
    let entry = annals::Record::new("").key("from a later version");
    broker
        .topic("__kafka_acls")?
        .partition(0)?
        .append([entry])
        .wait()?;
    let error = KafkaOptions::new()
        .bind(&broker, "127.0.0.1:0")
        .unwrap_err();
    assert!(
        error.to_string().contains("access control lists"),
        "{error}"
    );
    Ok(())
}

#[test]
fn a_topic_that_a_user_may_not_see_cannot_be_deleted() {
    const DESCRIBE: i8 = 8;
    let fixture = Fixture::with(with_function());
    let [mut alice, mut bob] = ["alice", "bob"].map(|user| logged_in(&fixture, user));
    add(&mut alice, create((TOPIC, "orders"), "bob", ALLOW, ALL));
    add(&mut alice, create((TOPIC, "orders"), "bob", DENY, DESCRIBE));
    let deleted = bob.call(5, admin::delete("orders"));
    assert_eq!(deleted.responses[0].error_code, 29);
}

#[test]
fn a_writer_that_has_filled_the_disk_can_be_stopped() -> annals::Result<()> {
    let options = annals::Broker::options().disk_bytes_max(4 << 20);
    let broker = options.open_in_memory()?;
    let orders = broker.create_topic("orders", annals::TopicOptions::new())?;
    for len in [100_000, 1000, 10] {
        let (log, value) = (orders.partition(0)?, vec![0; len]);
        while log.append([annals::Record::new(&value)]).wait().is_ok() {}
    }
    let server = with_function().bind(&broker, "127.0.0.1:0")?;
    let fixture = Fixture { broker, server };
    let mut alice = logged_in(&fixture, "alice");
    add(&mut alice, create((TOPIC, "orders"), "bob", DENY, ALL));
    Ok(())
}

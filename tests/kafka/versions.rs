//! Each version that the server advertises gets a response.
//!
//! A response with a field that its version lacks cannot be encoded, and closes the connection.

use crate::client::*;
use crate::transactions;
use crate::{Fixture, admin, groups, rights};
use kafka_wire::*;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;

/// Sends each version of an API, and removes it from the advertised ones.
struct Tour {
    address: SocketAddr,
    left: BTreeMap<i16, (i16, i16)>,
    visits: Vec<Visit>,
}

/// One request, and the `Debug` form of its response.
pub struct Visit {
    pub request_name: &'static str,
    pub version: i16,
    pub topic: &'static str,
    pub response: String,
}

impl Tour {
    /// `request` gets the version, and the name of a topic that exists or of one that does not.
    fn visit<R: RequestResponsePair<Response: Debug>>(&mut self, request: impl Fn(i16, &str) -> R) {
        let (first, last) = self.left.remove(&R::API_KEY.value()).unwrap();
        for version in first.max(R::SUPPORTED_VERSIONS.min().value())..=last {
            for name in ["orders", "no such topic"] {
                let response = Client::connect(self.address).call(version, request(version, name));
                self.visits.push(Visit {
                    request_name: R::NAME,
                    version,
                    topic: name,
                    response: format!("{response:?}"),
                });
            }
        }
    }

    fn visit_default<R: RequestResponsePair<Response: Debug> + Default>(&mut self) {
        self.visit(|_, _| R::default());
    }
}

#[test]
fn each_advertised_version_is_answered() {
    let fixture = Fixture::new();
    visit_all(fixture.server.address(), fixture.server.address());
}

/// Sends each version of each request to `address`. The server at `open` describes its topics.
pub fn visit_all(address: SocketAddr, open: SocketAddr) -> Vec<Visit> {
    let advertised = Client::connect(open).call(3, ApiVersionsRequest::default());
    let range =
        |api: api_versions_response::ApiVersion| (api.api_key, (api.min_version, api.max_version));
    let left = advertised.api_keys.into_iter().map(range).collect();
    let id = Client::connect(open).topic("orders").topic_id;
    let mut tour = Tour {
        address,
        left,
        visits: Vec::new(),
    };
    // librdkafka 2.0 compresses only if this is so.
    assert_eq!(tour.left[&0].0, 0);

    tour.visit(|_, name| produce(name, 0, batch()));
    tour.visit(|version, name| {
        let mut request = fetch(name, 0, 0);
        if version >= 13 && name == "orders" {
            request.topics[0].topic_id = id;
        }
        request
    });
    tour.visit(|_, name| list_offsets(name, 0, 0));
    tour.visit(|version, name| {
        let mut request = metadata(name);
        request.include_topic_authorized_operations = version >= 8;
        request.include_cluster_authorized_operations = (8..=10).contains(&version);
        request
    });
    tour.visit(|_, name| {
        let topic = message!(offset_for_leader_epoch_request::OffsetForLeaderTopic {
            topic: name.into(),
            partitions: vec![Default::default()],
        });
        message!(OffsetForLeaderEpochRequest {
            topics: vec![topic]
        })
    });
    tour.visit(|version, name| match version {
        ..4 => message!(FindCoordinatorRequest { key: name.into() }),
        4.. => message!(FindCoordinatorRequest {
            coordinator_keys: vec![name.into()]
        }),
    });
    tour.visit(|version, name| admin::create(&format!("{name}{version}"), 1, &[]));
    tour.visit(|version, name| match version {
        ..6 => admin::delete(&format!("{name}{version}")),
        6.. => message!(DeleteTopicsRequest {
            topics: vec![message!(delete_topics_request::DeleteTopicState {
                name: (name == "orders").then(|| "orders6".into())
            })]
        }),
    });
    tour.visit(|version, name| admin::grow(name, 3 + i32::from(version)));
    tour.visit(|_, name| admin::delete_records(name, 1));
    tour.visit(|_, name| {
        let mut request = admin::describe(2, name);
        request.resources.extend(admin::describe(4, "0").resources);
        request.include_synonyms = true;
        request
    });
    tour.visit(|_, name| admin::alter(name, &[(0, "retention.ms", "9000000")]));
    tour.visit(|_, name| admin::replace_settings(name, "retention.ms", "9000000"));
    tour.visit(|_, _| message!(DescribeLogDirsRequest { topics: None }));
    tour.visit(|_, name| {
        let topic = message!(elect_leaders_request::TopicPartitions {
            topic: name.into(),
            partitions: vec![0],
        });
        message!(ElectLeadersRequest {
            topic_partitions: Some(vec![topic])
        })
    });
    tour.visit(|_, name| {
        let topic = message!(alter_partition_reassignments_request::ReassignableTopic {
            name: name.into(),
            partitions: vec![Default::default()],
        });
        message!(AlterPartitionReassignmentsRequest {
            topics: vec![topic]
        })
    });
    tour.visit(|_, _| {
        let topic = message!(describe_quorum_request::TopicData {
            topic_name: "__cluster_metadata".into(),
            partitions: vec![Default::default()],
        });
        message!(DescribeQuorumRequest {
            topics: vec![topic]
        })
    });
    tour.visit(|_, name| match name {
        "orders" => transactions::init_request(60_000),
        _ => message!(InitProducerIdRequest {
            transactional_id: None
        }),
    });
    tour.visit(|_, name| transactions::add_request(name, &[0]));
    tour.visit(|_, name| transactions::offset_request(name, 0));
    tour.visit(|_, _| transactions::describe_request());
    tour.visit_default::<AddOffsetsToTxnRequest>();
    tour.visit_default::<EndTxnRequest>();
    tour.visit_default::<ListTransactionsRequest>();
    tour.visit(|_, name| groups::commit_request(name, 0, 0));
    tour.visit(|version, name| {
        let mut request = groups::join_request("range", &[]);
        request.group_id = format!("{name} {version}").into();
        request.session_timeout_ms = if name == "orders" { 600_000 } else { 0 };
        request.group_instance_id = (version >= 5).then(|| "one".into());
        request
    });
    tour.visit(|version, name| {
        let mut request = groups::first_heartbeat(if name == "orders" { "a" } else { "\n" });
        request.subscribed_topic_regex = (version >= 1).then(|| "x".into());
        request
    });
    tour.visit(|version, name| {
        let group = message!(offset_fetch_request::OffsetFetchRequestGroup {
            group_id: "billing".into(),
            topics: None
        });
        let topic = message!(offset_fetch_request::OffsetFetchRequestTopic {
            name: name.into(),
            partition_indexes: vec![0]
        });
        match version {
            ..8 => message!(OffsetFetchRequest {
                group_id: "billing".into(),
                topics: Some(vec![topic])
            }),
            8.. => message!(OffsetFetchRequest {
                groups: vec![group]
            }),
        }
    });
    tour.visit(|_, name| groups::delete_offset(name, 0));
    let group_names = || {
        ["billing", "orders 9", "missing", ""]
            .map(Into::into)
            .to_vec()
    };
    tour.visit(|version, _| {
        message!(DescribeGroupsRequest {
            groups: group_names(),
            include_authorized_operations: version >= 3
        })
    });
    tour.visit(|_, _| {
        message!(ConsumerGroupDescribeRequest {
            group_ids: group_names()
        })
    });
    tour.visit(|_, _| {
        message!(DeleteGroupsRequest {
            groups_names: group_names()
        })
    });
    tour.visit_default::<ListGroupsRequest>();
    tour.visit_default::<SyncGroupRequest>();
    tour.visit_default::<HeartbeatRequest>();
    tour.visit_default::<LeaveGroupRequest>();
    tour.visit_default::<ApiVersionsRequest>();
    tour.visit(|_, name| {
        let topic = message!(describe_producers_request::TopicRequest {
            name: name.into(),
            partition_indexes: vec![0],
        });
        message!(DescribeProducersRequest {
            topics: vec![topic]
        })
    });
    tour.visit_default::<DescribeClusterRequest>();
    tour.visit(|_, name| {
        let topic = message!(describe_topic_partitions_request::TopicRequest { name: name.into() });
        message!(DescribeTopicPartitionsRequest {
            topics: vec![topic]
        })
    });
    tour.visit(|_, name| {
        let topic = message!(alter_replica_log_dirs_request::AlterReplicaLogDirTopic {
            name: name.into(),
            partitions: vec![0],
        });
        let directory = message!(alter_replica_log_dirs_request::AlterReplicaLogDir {
            topics: vec![topic]
        });
        message!(AlterReplicaLogDirsRequest {
            dirs: vec![directory]
        })
    });
    tour.visit_default::<ListPartitionReassignmentsRequest>();
    tour.visit_default::<SaslHandshakeRequest>();
    tour.visit_default::<SaslAuthenticateRequest>();
    tour.visit_default::<DescribeUserScramCredentialsRequest>();
    tour.visit(|_, _| crate::security::add_user("bob"));
    tour.visit(|_, _| rights::create((rights::TOPIC, "wages"), "bob", rights::DENY, rights::ALL));
    tour.visit(|_, _| rights::describe(None));
    tour.visit(|_, _| rights::delete("wages"));
    tour.visit_default::<CreateDelegationTokenRequest>();
    tour.visit_default::<RenewDelegationTokenRequest>();
    tour.visit_default::<ExpireDelegationTokenRequest>();
    tour.visit_default::<DescribeDelegationTokenRequest>();
    tour.visit_default::<DescribeClientQuotasRequest>();
    tour.visit(|_, _| {
        message!(AlterClientQuotasRequest {
            entries: vec![Default::default()]
        })
    });
    tour.visit_default::<UpdateFeaturesRequest>();
    assert_eq!(tour.left, BTreeMap::new(), "these APIs need a visit");
    tour.visits
}

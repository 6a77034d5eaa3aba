//! Finds the error codes in a response, for the metrics and for faults.

use crate::kafka::server::codes::NONE;
use crate::kafka::server::wire::*;
use std::collections::BTreeSet;

/// Where a response has an error code.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Place {
    /// The code is for the whole request.
    Top,
    /// The code is for a topic, a partition, or another part of the request.
    Part,
}

pub(crate) trait ErrorCodes {
    fn visit_codes(&mut self, visit: &mut dyn FnMut(Place, &mut i16));

    /// Each code that the response has anywhere, without the one for success.
    fn error_codes(&mut self) -> BTreeSet<i16> {
        let mut codes = BTreeSet::new();
        self.visit_codes(&mut |_, code| codes.extend(Some(*code).filter(|it| *it != NONE)));
        codes
    }
}

/// Each path leads through lists to a code.
macro_rules! error_codes {
    ($($response:ident: $($($field:ident).+),+;)*) => {$(
        impl ErrorCodes for $response {
            fn visit_codes(&mut self, visit: &mut dyn FnMut(Place, &mut i16)) {
                $(error_codes!(@visit visit Top self $($field)+);)+
            }
        }
    )*};
    (@visit $visit:ident $place:ident $value:ident $code:ident) => {
        $visit(Place::$place, &mut $value.$code)
    };
    (@visit $visit:ident $place:ident $value:ident $list:ident $($rest:ident)+) => {
        for element in &mut $value.$list {
            error_codes!(@visit $visit Part element $($rest)+);
        }
    };
}

error_codes! {
    ProduceResponse: responses.partition_responses.error_code;
    InitProducerIdResponse: error_code;
    DescribeProducersResponse: topics.partitions.error_code;
    FetchResponse: error_code, responses.partitions.error_code;
    ListOffsetsResponse: topics.partitions.error_code;
    OffsetForLeaderEpochResponse: topics.partitions.error_code;
    ApiVersionsResponse: error_code;
    MetadataResponse: topics.error_code, topics.partitions.error_code, error_code;
    FindCoordinatorResponse: error_code, coordinators.error_code;
    DescribeClusterResponse: error_code;
    DescribeTopicPartitionsResponse: topics.error_code, topics.partitions.error_code;
    JoinGroupResponse: error_code;
    SyncGroupResponse: error_code;
    HeartbeatResponse: error_code;
    LeaveGroupResponse: error_code, members.error_code;
    ConsumerGroupHeartbeatResponse: error_code;
    OffsetCommitResponse: topics.partitions.error_code;
    OffsetFetchResponse: error_code, topics.partitions.error_code, groups.error_code,
        groups.topics.partitions.error_code;
    OffsetDeleteResponse: error_code, topics.partitions.error_code;
    ListGroupsResponse: error_code;
    DescribeGroupsResponse: groups.error_code;
    ConsumerGroupDescribeResponse: groups.error_code;
    DeleteGroupsResponse: results.error_code;
    AddPartitionsToTxnResponse:
        results_by_topic_v3_and_below.results_by_partition.partition_error_code;
    AddOffsetsToTxnResponse: error_code;
    TxnOffsetCommitResponse: topics.partitions.error_code;
    EndTxnResponse: error_code;
    DescribeTransactionsResponse: transaction_states.error_code;
    ListTransactionsResponse: error_code;
    CreateTopicsResponse: topics.error_code;
    DeleteTopicsResponse: responses.error_code;
    CreatePartitionsResponse: results.error_code;
    DeleteRecordsResponse: topics.partitions.error_code;
    DescribeConfigsResponse: results.error_code;
    AlterConfigsResponse: responses.error_code;
    IncrementalAlterConfigsResponse: responses.error_code;
    DescribeLogDirsResponse: error_code, results.error_code;
    AlterReplicaLogDirsResponse: results.partitions.error_code;
    ElectLeadersResponse: error_code, replica_election_results.partition_result.error_code;
    AlterPartitionReassignmentsResponse: error_code, responses.partitions.error_code;
    ListPartitionReassignmentsResponse: error_code;
    DescribeQuorumResponse: error_code, topics.partitions.error_code;
    SaslHandshakeResponse: error_code;
    SaslAuthenticateResponse: error_code;
    DescribeUserScramCredentialsResponse: error_code, results.error_code;
    AlterUserScramCredentialsResponse: results.error_code;
    CreateAclsResponse: results.error_code;
    DescribeAclsResponse: error_code;
    DeleteAclsResponse: filter_results.error_code, filter_results.matching_acls.error_code;
    CreateDelegationTokenResponse: error_code;
    RenewDelegationTokenResponse: error_code;
    ExpireDelegationTokenResponse: error_code;
    DescribeDelegationTokenResponse: error_code;
    DescribeClientQuotasResponse: error_code;
    AlterClientQuotasResponse: entries.error_code;
    UpdateFeaturesResponse: error_code;
}

//! Which broker serves which partition, as clients are told.
//!
//! Any broker can append and fetch, because it forwards what it cannot do itself. Clients are sent
//! to the leader all the same, which saves that step. If the leader runs no Kafka server, each
//! broker serves the partition itself.

use crate::Result;
use crate::broker::partition::Partition;
use crate::broker::topic::Topic;
use crate::broker::{Broker, Leaders};
use crate::kafka::server::codes::Answer;
use crate::kafka::server::listener::find_advertised;
use crate::kafka::server::wire::{Endpoint, StrBytes, to_i32};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use std::collections::BTreeMap;

/// The cluster at one moment. A broker that works alone is a cluster of one.
pub(crate) struct ClusterView {
    leaders: Leaders,
    /// The brokers that are alive and run a Kafka server, by their numbers.
    pub(crate) endpoints: BTreeMap<i32, Endpoint>,
    pub(crate) this_broker: i32,
}

/// Where a partition is.
pub(crate) struct Placement {
    /// The broker to which clients send their requests. `None` during an election.
    pub(crate) leader: Option<i32>,
    pub(crate) epoch: i32,
    pub(crate) replicas: Vec<i32>,
    /// Those of `replicas` that keep up with the leader.
    pub(crate) in_sync: Vec<i32>,
}

impl ClusterView {
    /// For a client that has arrived at the listener `port`, and knows this broker as `own`.
    pub(crate) fn new(broker: &Broker, port: &str, own: &Endpoint) -> Result<Self> {
        let leaders = broker.leaders()?;
        if leaders.is_removed {
            // The client loses its connection, and turns to another broker.
            bail!(Closed, "this broker was removed from its cluster");
        }
        let this_broker = to_i32(leaders.this_broker);
        let others = leaders.client_addresses.iter();
        let others = others.filter(|(number, _)| !leaders.offline.contains(number));
        let others =
            others.filter_map(|(number, it)| Some((to_i32(*number), find_advertised(it, port)?)));
        Ok(Self {
            endpoints: others.chain([(this_broker, own.clone())]).collect(),
            this_broker,
            leaders,
        })
    }

    /// The id of the cluster, in Kafka's form. Some clients refuse to work without one.
    pub(crate) fn id(&self) -> StrBytes {
        match self.leaders.cluster_id {
            Some(id) => URL_SAFE_NO_PAD.encode(id.to_be_bytes()).into(),
            None => "annals".into(),
        }
    }

    /// All brokers, also those without a Kafka server.
    pub(crate) fn brokers(&self) -> Vec<i32> {
        self.leaders.brokers.iter().copied().map(to_i32).collect()
    }

    /// This includes the state of the catalog, which Kafka's tools know as the metadata quorum.
    pub(crate) fn leaders(&self) -> &Leaders {
        &self.leaders
    }

    /// Whether the broker had a Kafka server when it stopped responding.
    pub(crate) fn is_offline(&self, broker: i32) -> bool {
        let has_server = |number| self.leaders.client_addresses.contains_key(number);
        let mut offline = self.leaders.offline.iter();
        offline.any(|number| to_i32(*number) == broker && has_server(number))
    }

    /// How many replicas each partition has.
    pub(crate) fn replica_count(&self) -> usize {
        let first = self.leaders.shards.values().next();
        first.map_or(1, |shard| shard.replicas.len().max(1))
    }

    pub(crate) fn rack(&self, broker: i32) -> Option<StrBytes> {
        let rack = self.leaders.racks.get(&u32::try_from(broker).ok()?)?;
        Some(rack.as_str().into())
    }

    /// The broker to which clients send changes of topics. Any broker can make them.
    pub(crate) fn controller(&self) -> i32 {
        self.coordinator().unwrap_or(self.this_broker)
    }

    /// The broker to which clients send the requests of groups and transactions.
    pub(crate) fn coordinator(&self) -> Option<i32> {
        self.leaders.coordinator().map(|it| self.reachable(it))
    }

    /// The given broker if clients can reach it, and otherwise this one.
    fn reachable(&self, number: u32) -> i32 {
        let number = to_i32(number);
        if self.endpoints.contains_key(&number) {
            number
        } else {
            self.this_broker
        }
    }

    pub(crate) fn placement(&self, topic: &Topic, partition: u32) -> Placement {
        let leadership = self.leaders.of(topic, partition);
        Placement {
            leader: leadership.leader.map(|it| self.reachable(it)),
            epoch: to_i32(leadership.epoch),
            replicas: leadership.replicas.iter().copied().map(to_i32).collect(),
            in_sync: leadership.in_sync.iter().copied().map(to_i32).collect(),
        }
    }

    /// Like `placement`, for a number that a client has sent.
    pub(crate) fn find(&self, topic: &Topic, number: i32) -> Answer<(u32, Placement)> {
        match u32::try_from(number) {
            Ok(number) if number < topic.partition_count() => {
                Ok((number, self.placement(topic, number)))
            }
            _ => refuse!(
                UNKNOWN_TOPIC_OR_PARTITION,
                "topic {} has no partition {number}",
                topic.name()
            ),
        }
    }

    /// Opens a partition that this broker serves. Also returns its leader epoch.
    ///
    /// `known_epoch` is the leader epoch that the client knows, or -1.
    pub(crate) fn open(
        &self,
        topic: &Topic,
        number: i32,
        known_epoch: i32,
    ) -> Answer<(Partition, i32)> {
        let (number, Placement { leader, epoch, .. }) = self.find(topic, number)?;
        if leader != Some(self.this_broker) {
            refuse!(
                NOT_LEADER_OR_FOLLOWER,
                "this broker does not lead the partition"
            );
        }
        if (0..epoch).contains(&known_epoch) {
            refuse!(FENCED_LEADER_EPOCH, "the leader epoch is {epoch} by now");
        }
        if known_epoch > epoch {
            refuse!(UNKNOWN_LEADER_EPOCH, "the leader epoch is only {epoch}");
        }
        Ok((topic.partition(number)?, epoch))
    }
}

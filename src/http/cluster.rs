//! The route `/cluster`, and the metrics of a cluster.

use super::handler::{Parameters, Reply};
use super::metrics::{Labels, encode_family};
use crate::Result;
use crate::broker::Broker;
use crate::cluster::{
    BrokerDescription, ClusterDescription, Observer, ReplicaDescription, ReplicaState,
    ShardDescription,
};
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;
use serde_json::{Value, json};
use std::fmt;

/// Answers `/cluster`.
pub(super) fn describe(broker: &Broker, _: &Parameters) -> Result<Reply> {
    let view = Observer::of(broker)?.map(|observer| {
        let cluster = observer.describe();
        json!({
            "id": format!("{:032x}", cluster.id),
            "name": cluster.name,
            "level": cluster.level,
            "this_broker": observer.this_broker(),
            "tolerated_failures": cluster.tolerated_failures(),
            "problems": cluster.problems(),
            "brokers": cluster.brokers.iter().map(broker_view).collect::<Value>(),
            "shards": cluster.all_shards().map(shard_view).collect::<Value>(),
        })
    });
    Ok(Reply::json(&view))
}

fn broker_view(broker: &BrokerDescription) -> Value {
    json!({
        "number": broker.number,
        "address": broker.address,
        "rack": broker.rack,
        "level": broker.level,
        "is_alive": broker.is_alive,
        "silent_seconds": broker.silent_for.map(|time| time.as_secs_f64()),
        "round_trip_seconds": broker.round_trip.map(|time| time.as_secs_f64()),
        "free_bytes": broker.free_bytes,
        "is_full": broker.is_full,
    })
}

fn shard_view(shard: &ShardDescription) -> Value {
    let replica_view = |replica: &ReplicaDescription| {
        json!({
            "broker": replica.broker,
            "state": replica.state.to_string(),
            "has_vote": replica.has_vote,
            "lag": replica.lag,
            "error": replica.error,
            "damaged": replica.damaged,
        })
    };
    json!({
        "number": shard.number,
        "leader": shard.leader,
        "term": shard.term,
        "is_moving": shard.is_moving,
        "replicas": shard.replicas.iter().map(replica_view).collect::<Value>(),
    })
}

/// The name of a gauge of each `T`, its description, and its value if that is known.
type Gauge<T> = (&'static str, &'static str, fn(&T) -> Option<u64>);

const CLUSTER_GAUGES: [Gauge<ClusterDescription>; 2] = [
    (
        "annals_cluster_problems",
        "How much is wrong or unfinished in the cluster",
        |it| Some(it.problems().len() as u64),
    ),
    (
        "annals_cluster_tolerated_failures",
        "How many more brokers can be lost",
        |it| Some(it.tolerated_failures() as u64),
    ),
];

const BROKER_GAUGES: [Gauge<BrokerDescription>; 5] = [
    (
        "annals_cluster_broker_alive",
        "1 if it was heard recently",
        |it| Some(it.is_alive.into()),
    ),
    (
        "annals_cluster_broker_free_bytes",
        "The free space on its disk",
        |it| it.free_bytes,
    ),
    (
        "annals_cluster_broker_full",
        "1 if its disk makes appends fail",
        |it| it.is_alive.then_some(it.is_full.into()),
    ),
    (
        "annals_cluster_certificate_valid_seconds",
        "The time until its certificate expires",
        |it| it.certificate_valid_for.map(|time| time.as_secs()),
    ),
    (
        "annals_cluster_certificate_due",
        "1 if its certificate should have been renewed",
        |it| {
            it.certificate_valid_for
                .map(|_| it.is_certificate_due.into())
        },
    ),
];

const SHARD_GAUGES: [Gauge<ShardDescription>; 3] = [
    (
        "annals_cluster_shard_has_leader",
        "1 if it has a leader",
        |it| Some(it.leader.is_some().into()),
    ),
    (
        "annals_cluster_shard_leader",
        "The number of the broker that leads it",
        |it| it.leader.map(u64::from),
    ),
    (
        "annals_cluster_shard_term",
        "Raft's term, which rises with each election",
        |it| Some(it.term),
    ),
];

const REPLICA_GAUGES: [Gauge<ReplicaDescription>; 4] = [
    (
        "annals_cluster_replica_in_sync",
        "1 if it keeps up with its leader",
        |it| Some((it.state == ReplicaState::InSync).into()),
    ),
    (
        "annals_cluster_replica_stopped",
        "1 if it has stopped after a failure",
        |it| Some((it.state == ReplicaState::Stopped).into()),
    ),
    (
        "annals_cluster_replica_lag",
        "How many committed entries it lacks",
        |it| it.lag,
    ),
    (
        "annals_cluster_replica_damaged_partitions",
        "How many of its partitions wait for their repair",
        |it| Some(it.damaged.len() as u64),
    ),
];

/// Encodes nothing for a broker that works alone, or has left its cluster.
pub(super) fn encode_metrics(broker: &Broker, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let Ok(Some(observer)) = Observer::of(broker) else {
        return Ok(());
    };
    let mut cluster = observer.describe();
    for (name, help, value) in CLUSTER_GAUGES {
        let gauge = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        ConstGauge::new(value(&cluster).unwrap_or(0)).encode(gauge)?;
    }
    // While a broker is being replaced, two have its number. Prometheus refuses duplicate series.
    cluster.brokers.sort_by_key(|it| (it.number, !it.is_alive));
    cluster.brokers.dedup_by_key(|it| it.number);
    let label = |name, number: u32| (name, number.to_string());
    let brokers = cluster.brokers.iter();
    let brokers: Vec<_> = brokers
        .map(|it| (vec![label("broker", it.number)], it))
        .collect();
    let (mut shards, mut replicas) = (Vec::new(), Vec::new());
    for shard in cluster.all_shards() {
        let of_shard = label("shard", shard.number);
        for replica in &shard.replicas {
            replicas.push((
                vec![of_shard.clone(), label("broker", replica.broker)],
                replica,
            ));
        }
        shards.push((vec![of_shard], shard));
    }
    encode_all(encoder, &BROKER_GAUGES, &brokers)?;
    encode_all(encoder, &SHARD_GAUGES, &shards)?;
    encode_all(encoder, &REPLICA_GAUGES, &replicas)?;

    let (name, help) = ("annals_cluster_round_trip", "A round trip to the broker");
    let mut family =
        encoder.encode_descriptor(name, help, Some(&Unit::Seconds), MetricType::Gauge)?;
    for (labels, broker) in &brokers {
        if let Some(time) = broker.round_trip {
            ConstGauge::new(time.as_secs_f64()).encode(family.encode_family(labels)?)?;
        }
    }
    Ok(())
}

fn encode_all<T>(
    encoder: &mut DescriptorEncoder<'_>,
    gauges: &[Gauge<T>],
    items: &[(Labels, &T)],
) -> fmt::Result {
    for (name, help, value) in gauges {
        let values = items
            .iter()
            .filter_map(|(labels, item)| Some((labels.clone(), value(item)?)));
        encode_family(encoder, MetricType::Gauge, name, help, values)?;
    }
    Ok(())
}

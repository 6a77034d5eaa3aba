//! Metrics for Prometheus, collected at each scrape.

use super::handler::{Parameters, Reply};
use super::overview::{broker_health, partition_health, partitions};
use super::startup::ensure_ready;
use crate::broker::Broker;
use crate::broker::partition::{Partition, PartitionStats};
use crate::storage::topic_kind::OFFSETS_TOPIC;
use crate::sys::health::{Activity, Failure, Health, SyncTimes};
use crate::{ErrorKind, Result};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType::{self, Counter, Gauge, Histogram};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};
use std::fmt;

const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The metrics of a broker, for a registry of the host program.
///
#[doc = example!(orders)]
/// let mut registry = prometheus_client::registry::Registry::default();
/// registry.register_collector(Box::new(annals::http::Metrics::new(broker)));
/// let mut text = String::new();
/// prometheus_client::encoding::text::encode(&mut text, &registry)?;
/// assert!(text.contains(r#"annals_log_end_offset{topic="orders",partition="0"} 3"#));
#[doc = example!(end)]
///
/// | name | labels | what it is |
/// |---|---|---|
/// | `annals_ready` | | 1 if `/ready` succeeds |
/// | `annals_log_start_offset` | topic, partition | the offset of the first record |
/// | `annals_log_end_offset` | topic, partition | the offset that the next record gets. Its rate is the number of records in a second |
/// | `annals_durable_offset` | topic, partition | all records before this offset survive a power cut |
/// | `annals_disk_bytes` | topic, partition | the space that the files take |
/// | `annals_damaged` | topic, partition | 1 if the partition cannot be opened. With the topic `__consumer_offsets`: the lags cannot be read |
/// | `annals_group_lag` | group, topic, partition | how many offsets the group is behind |
///
/// The following come from [`Health`]. A read-only broker leaves them out, because only the process
/// that writes knows them.
///
/// | name | labels | what it is |
/// |---|---|---|
/// | `annals_healthy` | | 0 if a partition has stopped or background work is failing. Alert on this |
/// | `annals_stopped` | topic, partition | 1 if the partition refuses writes after a failure |
/// | `annals_failing` | activity | in how many places this [`Activity`] is failing now |
/// | `annals_errors_total` | activity | how often it has failed |
/// | `annals_last_error_timestamp_seconds` | activity, kind, topic, partition | when the last error was. `/health` has its message |
/// | `annals_undeleted_files` | | files with only deleted records that could not be removed |
/// | `annals_sync_duration_seconds` | | a histogram of the times that syncs have taken |
///
/// In a cluster, each broker reports on all brokers, as it sees them. Shard 0 is the catalog.
///
/// | name | labels | what it is |
/// |---|---|---|
/// | `annals_cluster_problems` | | how much is wrong or unfinished. `/cluster` has the list. Alert if it stays above 0 |
/// | `annals_cluster_tolerated_failures` | | how many more brokers can be lost. Alert if it stays at 0 |
/// | `annals_cluster_broker_alive` | broker | 1 if the broker was heard recently |
/// | `annals_cluster_broker_free_bytes` | broker | the free space on its disk |
/// | `annals_cluster_broker_full` | broker | 1 if appends fail, because it has reached `disk_bytes_max` or the reserve of its disk |
/// | `annals_cluster_certificate_valid_seconds` | broker | the time until its certificate expires |
/// | `annals_cluster_certificate_due` | broker | 1 in the last tenth of the life of that certificate, and at most in its last 14 days |
/// | `annals_cluster_round_trip_seconds` | broker | the shortest of the last round trips to it |
/// | `annals_cluster_shard_has_leader` | shard | 1 if the shard has a leader |
/// | `annals_cluster_shard_leader` | shard | the number of the broker that leads it |
/// | `annals_cluster_shard_term` | shard | Raft's term. Its increase counts the elections |
/// | `annals_cluster_replica_in_sync` | shard, broker | 1 if the replica keeps up with its leader |
/// | `annals_cluster_replica_stopped` | shard, broker | 1 if it has stopped after a failure |
/// | `annals_cluster_replica_lag` | shard, broker | how many committed entries it lacks |
/// | `annals_cluster_replica_damaged_partitions` | shard, broker | how many of its partitions wait for their repair |
///
/// The servers for Kafka's clients add the following. `docs/alerts.yml` has rules for alerts.
///
/// | name | labels | what it is |
/// |---|---|---|
/// | `annals_kafka_request_duration_seconds` | api | a histogram of the times until the responses were ready. Fetches and joins wait on purpose |
/// | `annals_kafka_errors_total` | api, code | the responses that had this error code of Kafka's protocol |
/// | `annals_kafka_received_bytes_total`, `annals_kafka_sent_bytes_total` | api | the bytes of requests and of responses |
/// | `annals_kafka_connections`, `annals_kafka_connections_max` | | the open connections, and their limit |
/// | `annals_kafka_logins_total` | result | the logins, by `success` or `failure` |
/// | `annals_kafka_denials_total` | user | how often access was denied |
/// | `annals_kafka_limit_refusals_total` | user, limit | how often the user has met a limit, or its share of it |
/// | `annals_kafka_certificate_valid_seconds`, `annals_kafka_certificate_due` | listener | as for a cluster |
#[derive(Debug)]
pub struct Metrics(Broker);

pub(super) type Labels = Vec<(&'static str, String)>;

/// What is known about a partition at the time of a scrape.
struct Sample {
    labels: Labels,
    stats: Option<PartitionStats>,
    is_stopped: Option<bool>,
}

/// The name of a gauge of each partition, its description, and its value if that is known.
type PartitionGauge = (&'static str, &'static str, fn(&Sample) -> Option<u64>);

const PARTITION_GAUGES: [PartitionGauge; 6] = [
    (
        "annals_log_start_offset",
        "The offset of the first record",
        |it| Some(it.stats.as_ref()?.log_start_offset),
    ),
    (
        "annals_log_end_offset",
        "The offset that the next record gets",
        |it| Some(it.stats.as_ref()?.log_end_offset),
    ),
    (
        "annals_durable_offset",
        "All records before this offset survive a power cut",
        |it| Some(it.stats.as_ref()?.durable_offset),
    ),
    (
        "annals_disk_bytes",
        "The space that the files take, in bytes",
        |it| Some(it.stats.as_ref()?.disk_bytes),
    ),
    ("annals_damaged", "1 if it cannot be opened", |it| {
        Some(it.stats.is_none().into())
    }),
    (
        "annals_stopped",
        "1 if it refuses writes after a failure",
        |it| it.is_stopped.map(u64::from),
    ),
];

impl Metrics {
    /// The metrics of this broker.
    pub fn new(broker: Broker) -> Self {
        Self(broker)
    }

    fn partitions(&self) -> Result<Vec<Sample>> {
        let mut all = Vec::new();
        for name in self.0.topics()? {
            let sample = |(number, log): (u32, Result<Partition>)| Sample {
                labels: partition_labels(&name, number),
                is_stopped: partition_health(&log).map(|health| health.stopped.is_some()),
                stats: log.and_then(|log| log.stats()).ok(),
            };
            match self.0.topic(&name) {
                Ok(topic) => all.extend(partitions(&topic).map(sample)),
                // The topic was deleted, or the broker was closed meanwhile.
                Err(error) if [ErrorKind::NotFound, ErrorKind::Closed].contains(&error.kind()) => {}
                // The number of its partitions is unknown, but it has a partition 0.
                Err(error) => all.push(sample((0, Err(error)))),
            }
        }
        Ok(all)
    }

    fn lags(&self, groups: &[String]) -> Vec<(Labels, u64)> {
        let mut lags = Vec::new();
        for group in groups.iter().flat_map(|name| self.0.describe_group(name)) {
            for progress in &group.partitions {
                let id = &progress.partition;
                let mut labels = vec![("group", group.name.to_string())];
                labels.extend(partition_labels(&id.topic, id.partition));
                lags.extend(progress.lag().map(|lag| (labels, lag)));
            }
        }
        lags
    }
}

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        // An error would also lose the other metrics of the registry.
        let mut partitions = self.partitions().unwrap_or_default();
        let groups = self.0.groups();
        if let Err(error) = &groups
            && [ErrorKind::Corrupt, ErrorKind::Io].contains(&error.kind())
        {
            // The lags are missing now, so an alert on them stays silent.
            partitions.push(Sample {
                labels: partition_labels(OFFSETS_TOPIC, 0),
                stats: None,
                is_stopped: None,
            });
        }
        for (name, help, value) in PARTITION_GAUGES {
            let values = partitions
                .iter()
                .filter_map(|it| Some((it.labels.clone(), value(it)?)));
            encode_family(&mut encoder, Gauge, name, help, values)?;
        }
        let help = "How many offsets the group is behind the end";
        let lags = self.lags(&groups.unwrap_or_default());
        encode_family(&mut encoder, Gauge, "annals_group_lag", help, lags)?;
        let help = "1 if the broker is open, and all shards of its cluster have a leader";
        let ready = encoder.encode_descriptor("annals_ready", help, None, Gauge)?;
        ConstGauge::new(u64::from(ensure_ready(&self.0).is_ok())).encode(ready)?;
        #[cfg(feature = "cluster")]
        super::cluster::encode_metrics(&self.0, &mut encoder)?;
        #[cfg(feature = "kafka")]
        super::kafka::encode_metrics(&self.0, &mut encoder)?;
        match broker_health(&self.0) {
            Some(health) => encode_health(&mut encoder, &health),
            None => Ok(()),
        }
    }
}

fn encode_health(encoder: &mut DescriptorEncoder<'_>, health: &Health) -> fmt::Result {
    for (name, help, value) in [
        (
            "annals_healthy",
            "0 if a partition has stopped or background work is failing",
            u64::from(health.is_ok()),
        ),
        (
            "annals_undeleted_files",
            "Files with only deleted records that could not be removed",
            health.undeleted_files as u64,
        ),
    ] {
        let gauge = encoder.encode_descriptor(name, help, None, Gauge)?;
        ConstGauge::new(value).encode(gauge)?;
    }

    let labels = |activity: &Activity| vec![("activity", activity.to_string())];
    let failing = Activity::ALL.iter().map(|activity| {
        let failures = health.ongoing.iter().filter(|it| it.activity == *activity);
        (labels(activity), failures.count() as u64)
    });
    let help = "In how many places the activity is failing now";
    encode_family(encoder, Gauge, "annals_failing", help, failing)?;

    let help = "How often the activity has failed";
    // Zeros are included, because Prometheus misses the first increase of a new series.
    let count = |activity| health.error_counts.get(activity).copied().unwrap_or(0);
    let errors = Activity::ALL.iter().map(|it| (labels(it), count(it)));
    encode_family(encoder, Counter, "annals_errors", help, errors)?;

    if let Some(failure) = &health.last_error {
        encode_last_error(encoder, failure)?;
    }
    encode_syncs(encoder, &health.syncs)
}

/// The message is not a label, because each new message would create a new series.
fn encode_last_error(encoder: &mut DescriptorEncoder<'_>, failure: &Failure) -> fmt::Result {
    let mut labels = vec![
        ("activity", failure.activity.to_string()),
        ("kind", format!("{:?}", failure.error.kind())),
    ];
    if let Some(id) = &failure.partition {
        labels.extend(partition_labels(&id.topic, id.partition));
    }
    let (name, help) = ("annals_last_error_timestamp", "When the last error was");
    let mut gauge = encoder.encode_descriptor(name, help, Some(&Unit::Seconds), Gauge)?;
    let seconds = failure.time.as_millis() as f64 / 1000.0;
    ConstGauge::new(seconds).encode(gauge.encode_family(&labels)?)
}

/// The upper bound of each bucket, with its own count. The encoder adds the counts up by itself.
pub(super) fn to_buckets(times: &SyncTimes) -> Vec<(f64, u64)> {
    let cumulative = times
        .buckets()
        .map(|(bound, count)| (bound.as_secs_f64(), count));
    let mut below = 0;
    cumulative
        .chain([(f64::INFINITY, times.count)])
        .map(|(bound, count)| (bound, count - std::mem::replace(&mut below, count)))
        .collect()
}

fn encode_syncs(encoder: &mut DescriptorEncoder<'_>, syncs: &SyncTimes) -> fmt::Result {
    let buckets = to_buckets(syncs);
    let (name, help) = ("annals_sync_duration", "The times that syncs have taken");
    encoder
        .encode_descriptor(name, help, Some(&Unit::Seconds), Histogram)?
        .encode_histogram::<NoLabelSet>(syncs.sum.as_secs_f64(), syncs.count, &buckets, None)
}

/// Encodes a family of gauges or of counters.
pub(super) fn encode_family(
    encoder: &mut DescriptorEncoder<'_>,
    kind: MetricType,
    name: &str,
    help: &str,
    values: impl IntoIterator<Item = (Labels, u64)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, kind)?;
    for (labels, value) in values {
        let mut metric = family.encode_family(&labels)?;
        match kind {
            Counter => metric.encode_counter::<NoLabelSet, _, u64>(&value, None)?,
            _ => metric.encode_gauge(&value)?,
        }
    }
    Ok(())
}

fn partition_labels(topic: &str, partition: u32) -> Labels {
    vec![
        ("topic", topic.to_owned()),
        ("partition", partition.to_string()),
    ]
}

/// Answers `/metrics`.
pub(super) fn text(broker: &Broker, _: &Parameters) -> Result<Reply> {
    // A closed broker has no metrics. An operator notices a failed scrape, but not an empty one.
    broker.check()?;
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Metrics::new(broker.clone())));
    let mut text = String::new();
    encode(&mut text, &registry).map_err(|_| error!(Io, "the metrics cannot be encoded"))?;
    Ok(Reply::new(CONTENT_TYPE, text.into_bytes()))
}

/// Answers `/metrics` while the broker is being opened.
pub(super) fn while_starting() -> Response {
    let text = "# TYPE annals_ready gauge\nannals_ready 0\n# EOF\n";
    ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response()
}

//! The routes `/topics`, `/groups` and `/health`.

use super::handler::{Parameters, Reply};
use crate::broker::Broker;
use crate::broker::group::{GroupDescription, GroupPartition, GroupState, MemberDescription};
use crate::broker::partition::{Freshness, Partition};
use crate::broker::topic::Topic;
use crate::error::unless;
use crate::storage::settings::TopicSetting;
use crate::sys::health::{Failure, Health};
use crate::{ErrorKind, Result};
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

#[derive(Serialize)]
struct TopicView {
    name: String,
    internal: bool,
    settings: Option<BTreeMap<&'static str, Value>>,
    /// Excludes the partitions that only other brokers have, if this process only reads.
    partitions: Vec<PartitionView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

#[derive(Serialize)]
struct PartitionView {
    partition: u32,
    #[serde(flatten)]
    stats: StatsView,
    health: Option<HealthView>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum StatsView {
    Readable {
        log_start_offset: u64,
        durable_offset: u64,
        log_end_offset: u64,
        segment_count: usize,
        disk_bytes: u64,
    },
    /// Only other brokers have a replica, and the offsets are from the leader.
    Elsewhere {
        log_start_offset: u64,
        durable_offset: u64,
        log_end_offset: u64,
    },
    Unreadable {
        error: String,
    },
}

#[derive(Serialize)]
struct HealthView {
    stopped: Option<FailureView>,
    ongoing: Vec<FailureView>,
    last_error: Option<FailureView>,
    error_counts: BTreeMap<&'static str, u64>,
    undeleted_files: usize,
    sync_count: u64,
    sync_seconds_sum: f64,
    sync_seconds_max: f64,
}

/// Only the broker has the histogram. For each partition it would triple the size of `/topics`.
#[derive(Serialize)]
struct BrokerHealthView {
    #[serde(flatten)]
    health: HealthView,
    /// Upper bounds in seconds, and the number of syncs that took at most that long.
    sync_buckets: Vec<(f64, u64)>,
}

#[derive(Serialize)]
struct FailureView {
    activity: &'static str,
    topic: Option<String>,
    partition: Option<u32>,
    message: String,
    time: String,
}

#[derive(Serialize)]
struct GroupView {
    name: String,
    state: String,
    /// `None` if the state is unknown, and so is `members`.
    member_count: Option<usize>,
    members: Option<Vec<MemberView>>,
    partitions: Vec<Progress>,
}

#[derive(Serialize)]
struct MemberView {
    member_id: String,
    client_id: String,
    partition_count: usize,
}

#[derive(Serialize)]
struct Progress {
    topic: String,
    partition: u32,
    committed: Option<u64>,
    log_end_offset: Option<u64>,
    lag: Option<u64>,
    member: Option<String>,
}

/// Answers `/topics`.
pub(super) fn topics(broker: &Broker, _: &Parameters) -> Result<Reply> {
    let mut views = Vec::new();
    for name in broker.topics()? {
        // The topic may have been deleted meanwhile.
        if let Some(topic) = unless(ErrorKind::NotFound, broker.topic(&name)).transpose() {
            views.push(TopicView::new(name, topic));
        }
    }
    Ok(Reply::json(&views))
}

/// Answers `/groups`.
pub(super) fn groups(broker: &Broker, _: &Parameters) -> Result<Reply> {
    let mut views = Vec::new();
    for name in broker.groups()? {
        // The group may have been deleted meanwhile.
        let group = unless(ErrorKind::NotFound, broker.describe_group(&name))?;
        views.extend(group.map(GroupView::from));
    }
    Ok(Reply::json(&views))
}

/// Answers `/health`.
pub(super) fn health(broker: &Broker, _: &Parameters) -> Result<Reply> {
    broker.check()?;
    let view = broker_health(broker).map(|health| BrokerHealthView {
        sync_buckets: (health.syncs.buckets())
            .map(|(bound, count)| (bound.as_secs_f64(), count))
            .collect(),
        health: health.into(),
    });
    Ok(Reply::json(&view))
}

/// `None` if the broker is closed or read-only. It then knows nothing of the process that writes.
pub(super) fn broker_health(broker: &Broker) -> Option<Health> {
    (!broker.is_read_only() && broker.check().is_ok()).then(|| broker.health())
}

/// Like [`broker_health`]. The health is known even if the files of the partition cannot be read.
pub(super) fn partition_health(log: &Result<Partition>) -> Option<Health> {
    let log = log.as_ref().ok()?;
    (!log.is_read_only()).then(|| log.health())
}

/// The partitions of a topic and their numbers, without those that only other brokers have.
pub(super) fn partitions(topic: &Topic) -> impl Iterator<Item = (u32, Result<Partition>)> {
    let all = (0..topic.partition_count()).map(|number| (number, topic.open_partition(number)));
    all.filter(|(_, log)| match log {
        Ok(log) => log.has_files(),
        Err(error) => error.kind() != ErrorKind::Unavailable,
    })
}

fn effective_settings(topic: &Topic) -> BTreeMap<&'static str, Value> {
    let options = topic.options();
    let all = TopicSetting::ALL.iter();
    all.map(|it| (it.name, it.effective(&options))).collect()
}

/// The script that tells the page how to show each setting.
pub(super) fn settings_script() -> String {
    let rows = TopicSetting::ALL.iter();
    let rows = rows.map(|it| json!([it.name, it.label, it.kind, it.unset, it.meaning]));
    format!("const SETTINGS = {};\n", Value::from_iter(rows))
}

impl TopicView {
    fn new(name: String, topic: Result<Topic>) -> Self {
        match topic {
            Ok(topic) => Self {
                internal: topic.is_internal(),
                name,
                settings: Some(effective_settings(&topic)),
                partitions: PartitionView::all(&topic),
                error: None,
            },
            Err(error) => Self {
                name,
                internal: false,
                settings: None,
                partitions: Vec::new(),
                error: Some(error.to_string()),
            },
        }
    }
}

impl PartitionView {
    fn all(topic: &Topic) -> Vec<Self> {
        let mut views: Vec<_> = partitions(topic).map(Self::new).collect();
        let numbers = 0..topic.partition_count();
        let is_listed = |number: &u32| {
            views
                .binary_search_by_key(number, |it| it.partition)
                .is_ok()
        };
        let others = numbers.filter(|number| !is_listed(number));
        let others: Vec<_> = others
            .flat_map(|number| topic.open_partition(number))
            .collect();
        let asked = Partition::refresh_bounds(&others, Freshness::Recent);
        for log in others {
            let offsets = log.bounds();
            let stats = match &asked {
                Ok(()) => StatsView::Elsewhere {
                    log_start_offset: offsets.start,
                    durable_offset: offsets.end,
                    log_end_offset: offsets.end,
                },
                Err(error) => StatsView::Unreadable {
                    error: error.to_string(),
                },
            };
            views.push(Self {
                partition: log.id().partition,
                stats,
                health: Some(log.health().into()),
            });
        }
        views.sort_by_key(|view| view.partition);
        views
    }

    fn new((partition, log): (u32, Result<Partition>)) -> Self {
        let health = partition_health(&log).map(HealthView::from);
        let stats = match log.and_then(|log| log.stats()) {
            Ok(stats) => StatsView::Readable {
                log_start_offset: stats.log_start_offset,
                durable_offset: stats.durable_offset,
                log_end_offset: stats.log_end_offset,
                segment_count: stats.segment_count,
                disk_bytes: stats.disk_bytes,
            },
            Err(error) => StatsView::Unreadable {
                error: error.to_string(),
            },
        };
        Self {
            partition,
            stats,
            health,
        }
    }
}

impl From<Health> for HealthView {
    fn from(health: Health) -> Self {
        let error_counts = health.error_counts.into_iter();
        Self {
            stopped: health.stopped.map(FailureView::from),
            ongoing: health.ongoing.into_iter().map(FailureView::from).collect(),
            last_error: health.last_error.map(FailureView::from),
            error_counts: error_counts
                .map(|(activity, count)| (activity.name(), count))
                .collect(),
            undeleted_files: health.undeleted_files,
            sync_count: health.syncs.count,
            sync_seconds_sum: health.syncs.sum.as_secs_f64(),
            sync_seconds_max: health.syncs.max.as_secs_f64(),
        }
    }
}

impl From<Failure> for FailureView {
    fn from(failure: Failure) -> Self {
        Self {
            activity: failure.activity.name(),
            topic: failure.partition.as_ref().map(|id| id.topic.to_string()),
            partition: failure.partition.map(|id| id.partition),
            message: failure.error.to_string(),
            time: failure.time.to_string(),
        }
    }
}

impl From<GroupDescription> for GroupView {
    fn from(group: GroupDescription) -> Self {
        let members: Option<Vec<_>> = (group.state != GroupState::Unknown)
            .then(|| group.members.into_iter().map(MemberView::from).collect());
        Self {
            name: group.name.to_string(),
            state: format!("{:?}", group.state),
            member_count: members.as_ref().map(Vec::len),
            members,
            partitions: group.partitions.into_iter().map(Progress::from).collect(),
        }
    }
}

impl From<MemberDescription> for MemberView {
    fn from(member: MemberDescription) -> Self {
        Self {
            member_id: member.member_id,
            client_id: member.client_id.to_string(),
            partition_count: member.partitions.len(),
        }
    }
}

impl From<GroupPartition> for Progress {
    fn from(progress: GroupPartition) -> Self {
        Self {
            topic: progress.partition.topic.to_string(),
            partition: progress.partition.partition,
            lag: progress.lag(),
            committed: progress.committed.map(|committed| committed.offset),
            log_end_offset: progress.log_end_offset,
            member: progress.member_id,
        }
    }
}

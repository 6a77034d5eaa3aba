//! The topics that this client knows, the leaders of their partitions, and their administration.

use crate::broker::WeakBroker;
use crate::broker::topic::{Topic, check_name};
use crate::error::Reason;
use crate::kafka::client::errors::{check, check_with, closed, is_unknown_topic, only, with_kind};
use crate::kafka::client::network::{Metadata, Network, Target};
use crate::kafka::protocol::codes;
use crate::kafka::protocol::configs::{self, TopicConfig};
use crate::kafka::protocol::wire::create_partitions_request::CreatePartitionsTopic;
use crate::kafka::protocol::wire::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use crate::kafka::protocol::wire::delete_topics_request::DeleteTopicState;
use crate::kafka::protocol::wire::describe_configs_request::DescribeConfigsResource;
use crate::kafka::protocol::wire::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use crate::kafka::protocol::wire::metadata_response::MetadataResponseTopic;
use crate::kafka::protocol::wire::{
    CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest, DescribeConfigsRequest,
    Endpoint, IncrementalAlterConfigsRequest, from_uuid, to_i32, to_uuid,
};
use crate::record::TopicPartition;
use crate::storage::settings::TopicOptions;
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Stands for the node id of a leader that is not known.
pub(super) const NO_LEADER: i32 = -1;

/// How long a metadata change may take to reach all brokers.
const PROPAGATION_TIME: Duration = Duration::from_secs(5);

/// Kafka's own topics, which [`Topics::names`] leaves out.
const HIDDEN: [&str; 3] = [
    "__consumer_offsets",
    "__transaction_state",
    "__share_group_state",
];

/// A partition with its topic id, which tells its topic from a later topic with the same name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address {
    pub(super) partition: TopicPartition,
    pub(super) topic_id: u128,
}

impl Address {
    /// The partition index for a request.
    pub(super) fn index(&self) -> i32 {
        to_i32(self.partition.partition)
    }
}

/// Whether a refresh also reads the settings of topics that are known already.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Settings {
    Keep,
    Read,
}

/// The topics that were used, as the brokers have last described them.
pub(super) struct Topics {
    pub(super) network: Arc<Network>,
    broker: WeakBroker,
    /// Held during a refresh, so that an older response cannot replace a newer one.
    refresh_lock: Mutex<()>,
    known: Mutex<BTreeMap<Arc<str>, Known>>,
}

struct Known {
    topic: Topic,
    /// By the number of the partition.
    leaders: Vec<Leader>,
    /// Leader epochs are comparable only within one cluster. They restart after a backup is
    /// restored.
    cluster_id: Option<String>,
    /// The broker that has last described the topic. If the same broker no longer knows the topic,
    /// it was deleted. `None`: the address may be a load balancer, so the broker is unknown.
    described_by: Option<Endpoint>,
    /// Since when other brokers have reported the topic as unknown. Their metadata may be behind.
    missing_since: Option<Instant>,
    /// Set while the handles of the topic are being closed.
    is_deleted: bool,
}

/// The leader of a partition, and the highest epoch for which any broker has reported a leader.
#[derive(Clone, Copy, PartialEq)]
struct Leader {
    node: i32,
    epoch: i32,
}

impl Leader {
    /// In a request, the epoch -1 turns off the broker's check of the leader epoch.
    const UNKNOWN: Self = Self {
        node: NO_LEADER,
        epoch: -1,
    };

    /// Takes what a broker reports, unless that is older than what is known.
    fn update(&mut self, node: i32, epoch: i32) {
        if epoch < self.epoch {
            return;
        }
        self.node = node.max(NO_LEADER);
        // Keep the old epoch while there is no leader. No broker would accept a request with the
        // new epoch.
        if self.node != NO_LEADER {
            self.epoch = epoch;
        }
    }
}

impl Topics {
    pub(super) fn new(network: Arc<Network>, broker: WeakBroker) -> Arc<Self> {
        Arc::new(Self {
            network,
            broker,
            refresh_lock: Mutex::default(),
            known: Mutex::default(),
        })
    }

    /// The names of all topics, in sorted order. This makes one attempt.
    pub(super) fn names(&self) -> Result<Vec<String>> {
        let topics = self.network.metadata(Target::Any, None)?.topics;
        let names = topics
            .into_iter()
            .filter_map(|it| Some(it.name?.to_string()));
        let mut names: Vec<_> = names.collect();
        names.retain(|name| !HIDDEN.contains(&&**name) && check_name(name).is_ok());
        names.sort_unstable();
        Ok(names)
    }

    /// The topic with this name, if it is known. This does not wait for the network.
    pub(super) fn get(&self, name: &str) -> Option<Topic> {
        Some(self.known.lock().get(name)?.topic.clone())
    }

    /// Like [`Topics::get`], by the id of the topic.
    pub(super) fn get_by_id(&self, id: u128) -> Option<Topic> {
        let known = self.known.lock();
        known
            .values()
            .map(|it| &it.topic)
            .find(|it| it.id() == id)
            .cloned()
    }

    /// Like [`Topics::get`], and asks the brokers if the topic is not known.
    pub(super) fn find(&self, name: &str) -> Result<Topic> {
        self.get(name).map_or_else(|| self.find_current(name), Ok)
    }

    /// Asks the brokers for a topic and its settings.
    pub(super) fn find_current(&self, name: &str) -> Result<Topic> {
        let refresh = || self.refresh(&[name.into()], Settings::Read);
        self.network.retry(Instant::now(), refresh)?;
        let missing = || error!(NotFound, "there is no topic {name}");
        self.get(name)
            .ok_or_else(|| missing().because(Reason::UnknownTopicOrPartition))
    }

    /// The node id of a partition's leader, or [`NO_LEADER`]. This does not wait for the network.
    ///
    /// # Errors
    /// `NotFound` if the topic was deleted, `Closed` if the client was closed.
    pub(super) fn leader(&self, address: &Address) -> Result<i32> {
        self.known_leader(address).map(|it| it.node)
    }

    /// The epoch of [`Topics::leader`], or -1. Requests carry it, so that a broker with a different
    /// leader epoch refuses them.
    pub(super) fn leader_epoch(&self, address: &Address) -> i32 {
        self.known_leader(address).unwrap_or(Leader::UNKNOWN).epoch
    }

    fn known_leader(&self, address: &Address) -> Result<Leader> {
        let TopicPartition { topic, partition } = &address.partition;
        match self.known.lock().get(topic) {
            Some(known) if known.topic.id() == address.topic_id => Ok(*known
                .leaders
                .get(*partition as usize)
                .unwrap_or(&Leader::UNKNOWN)),
            _ if self.network.is_closed() => Err(closed()),
            _ => Err(deleted(topic)),
        }
    }

    pub(super) fn is_deleted(&self, address: &Address) -> bool {
        match self.known.lock().get(&address.partition.topic) {
            Some(known) if known.topic.id() == address.topic_id => known.is_deleted,
            _ => !self.network.is_closed(),
        }
    }

    /// Asks for the leaders of these topics, after a request for them has failed.
    pub(super) fn find_leaders(&self, names: &[Arc<str>]) -> Result<()> {
        let leaders = || {
            let known = self.known.lock();
            let leaders = names
                .iter()
                .map(|name| Some(known.get(name)?.leaders.clone()));
            leaders.collect::<Vec<_>>()
        };
        let before = leaders();
        let asked = self.refresh(names, Settings::Keep)?;
        if leaders() == before {
            // Nothing has changed, so this broker may be cut off from the cluster. Try another.
            self.network.avoid_broker(Target::Any, &asked);
        }
        Ok(())
    }

    /// Refreshes these topics from a majority of the brokers. If a leader is cut off and was
    /// replaced, at least one broker of the majority knows the new leader.
    pub(super) fn ask_majority(&self, names: &[Arc<str>]) -> Result<()> {
        let (nodes, started) = (self.network.nodes(), Instant::now());
        let mut count = 0;
        for node in nodes
            .iter()
            .take_while(|_| !self.network.is_overdue(started))
        {
            let asked = self.refresh_at(Target::Node(*node), names, Settings::Keep);
            count += usize::from(asked.is_ok());
            if count > nodes.len() / 2 {
                return Ok(());
            }
        }
        bail!(
            Unavailable,
            "only {count} of {} brokers say which one leads",
            nodes.len()
        )
    }

    /// Refreshes all known topics.
    pub(super) fn refresh_all(&self) -> Result<()> {
        let names: Vec<_> = self.known.lock().keys().cloned().collect();
        self.refresh(&names, Settings::Read).map(drop)
    }

    /// Refreshes these topics with a single attempt. Returns the broker that has responded.
    pub(super) fn refresh(&self, names: &[Arc<str>], settings: Settings) -> Result<Endpoint> {
        self.refresh_at(Target::Any, names, settings)
    }

    fn refresh_at(
        &self,
        target: Target<'_>,
        names: &[Arc<str>],
        settings: Settings,
    ) -> Result<Endpoint> {
        let _guard = self.refresh_lock.lock();
        let mut metadata = self.network.metadata(target, Some(names))?;
        let (described, asked) = (std::mem::take(&mut metadata.topics), &metadata.asked);
        let mut wanted = BTreeSet::from_iter(names);
        let mut result = Ok(());
        let mut found = Vec::new();
        for topic in described {
            let name = Arc::<str>::from(topic.name.as_deref().unwrap_or_default());
            if !wanted.remove(&name) {
                continue;
            }
            match topic.error_code {
                codes::NONE if topic.partitions.is_empty() => {}
                codes::NONE if self.reconcile_id(&name, Some(from_uuid(topic.topic_id)), asked) => {
                    found.push((name, topic));
                }
                codes::NONE => {}
                codes::UNKNOWN_TOPIC_OR_PARTITION => drop(self.reconcile_id(&name, None, asked)),
                code => result = result.and(check(code).map_err(|error| error.at(&name))),
            }
        }
        let names = found.iter().map(|(name, _)| name);
        let unread = names.filter(|name| settings == Settings::Read || self.get(name).is_none());
        let mut options = self.read_settings(unread)?;
        for (name, topic) in found {
            let options = options.remove(&name);
            self.update(name, &topic, options, &metadata)?;
        }
        result.map(|()| metadata.asked)
    }

    /// Compares the topic id that the broker `asked` reports (`None`: unknown topic) with the
    /// cached id, and forgets the cached topic if it was deleted.
    ///
    /// Returns `false` if the report has to be ignored, because the broker may only be behind.
    fn reconcile_id(&self, name: &str, id: Option<u128>, asked: &Endpoint) -> bool {
        let mut all = self.known.lock();
        let Some(known) = all.get_mut(name).filter(|it| Some(it.topic.id()) != id) else {
            return true;
        };
        let missing_since = *known.missing_since.get_or_insert_with(Instant::now);
        let is_deleted = known.described_by.as_ref() == Some(asked)
            || missing_since.elapsed() > PROPAGATION_TIME;
        drop(all);
        if is_deleted {
            self.forget(name);
        } else {
            // This broker may stay behind for long, so ask another broker next time.
            self.network.avoid_broker(Target::Any, asked);
        }
        is_deleted
    }

    fn forget(&self, name: &str) {
        // Set the flag first: a group member that finds a closed handle checks `is_deleted`.
        if let Some(known) = self.known.lock().get_mut(name) {
            known.is_deleted = true;
        }
        // Close the handles before the entry is removed, which makes reads fail. A consumer that
        // wakes up from such a read then finds its handles closed.
        if let Ok(broker) = self.broker.upgrade() {
            broker.remove_remote_topic(name, &deleted(name));
        }
        self.known.lock().remove(name);
    }

    fn update(
        &self,
        name: Arc<str>,
        described: &MetadataResponseTopic,
        options: Option<TopicOptions>,
        metadata: &Metadata,
    ) -> Result<()> {
        let mut leaders = match self.known.lock().get(&name) {
            Some(known) if known.cluster_id == metadata.cluster_id => known.leaders.clone(),
            _ => Vec::new(),
        };
        leaders.resize(
            described.partitions.len().max(leaders.len()),
            Leader::UNKNOWN,
        );
        for partition in &described.partitions {
            let index = usize::try_from(partition.partition_index).ok();
            if let Some(leader) = index.and_then(|it| leaders.get_mut(it)) {
                leader.update(partition.leader_id, partition.leader_epoch);
            }
        }
        let count = u32::try_from(leaders.len()).expect("the decoder limits arrays");
        let topic = match (self.get(&name), options) {
            (Some(topic), options) => {
                // A broker that is behind may know fewer partitions.
                let count = count.max(topic.partition_count());
                topic.set_options(options.unwrap_or(topic.options()).partitions(count));
                topic
            }
            (None, Some(options)) => {
                let (broker, id) = (self.broker.upgrade()?, from_uuid(described.topic_id));
                broker.add_remote_topic(&name, id, options.partitions(count))?
            }
            (None, None) => bail!(
                Unavailable,
                "the settings of topic {name} are not known yet"
            ),
        };
        let known = Known {
            topic,
            leaders,
            cluster_id: metadata.cluster_id.clone(),
            described_by: metadata.is_one_broker.then(|| metadata.asked.clone()),
            missing_since: None,
            is_deleted: false,
        };
        let mut all = self.known.lock();
        // Checked under the lock, because nothing would remove the topic after `close`.
        if self.network.is_closed() {
            return Err(closed());
        }
        all.insert(name, known);
        Ok(())
    }

    /// The settings of topics, without their counts of partitions. Unknown topics are left out.
    fn read_settings<'a>(
        &self,
        names: impl Iterator<Item = &'a Arc<str>>,
    ) -> Result<BTreeMap<Arc<str>, TopicOptions>> {
        let resource = |name: &Arc<str>| {
            message!(DescribeConfigsResource {
                resource_type: configs::TOPIC,
                resource_name: (**name).into(),
                configuration_keys: Some(
                    configs::Setting::all().map(|it| it.name.into()).collect()
                ),
            })
        };
        let request = message!(DescribeConfigsRequest {
            resources: names.map(resource).collect()
        });
        let mut all = BTreeMap::new();
        if request.resources.is_empty() {
            return Ok(all);
        }
        for result in self
            .network
            .call(Target::Any, &request, |it| Ok(it.results))?
        {
            let options = match check_with(result.error_code, &result.error_message) {
                Ok(()) => TopicConfig::read(&result.configs),
                // In Kafka, a user may write to a topic without the right to see its settings.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => TopicOptions::new(),
                Err(error) if is_unknown_topic(&error) => continue,
                Err(error) => return Err(error),
            };
            all.insert((*result.resource_name).into(), options);
        }
        Ok(all)
    }

    /// Drops the cached topics. Each holds a reference to the client, which would never be freed.
    pub(super) fn close(&self) {
        let known = std::mem::take(&mut *self.known.lock());
        drop(known);
    }
}

/// Administration.
impl Topics {
    pub(super) fn create(&self, name: &str, options: TopicOptions) -> Result<Topic> {
        let config = |(name, value): (&str, Option<String>)| {
            message!(CreatableTopicConfig {
                name: name.into(),
                value: value.map(Into::into)
            })
        };
        let topic = message!(CreatableTopic {
            name: name.into(),
            num_partitions: to_i32(options.partitions),
            replication_factor: -1,
            configs: TopicConfig::changes(None, options).map(config).collect(),
        });
        let request = message!(CreateTopicsRequest {
            topics: vec![topic],
            timeout_ms: self.network.broker_timeout_ms(),
        });
        let id = self
            .network
            .call_with_retries(Target::Any, &request, |response| {
                let created = only(response.topics)?;
                check_with(created.error_code, &created.error_message)?;
                Ok(from_uuid(created.topic_id))
            })?;
        let started = Instant::now();
        let shown = self.wait_for(name, |topic| {
            let created = topic.filter(|it| it.id() == id);
            (created.is_some() || started.elapsed() > PROPAGATION_TIME).then_some(created)
        })?;
        // Another client can delete the topic before this one has seen it.
        let topic = shown.ok_or_else(|| deleted(name))?;
        // Kafka would refuse `durability` and `read_level`, so the request leaves them out if they
        // have their default values. But a broker of annals may have other defaults, so set them
        // now.
        let found = topic.options();
        let wanted = found
            .durability(options.durability)
            .read_level(options.read_level);
        self.alter(&topic, found, wanted)?;
        Ok(topic)
    }

    /// Changes the settings that differ, and then the count of partitions.
    pub(super) fn alter(&self, topic: &Topic, old: TopicOptions, new: TopicOptions) -> Result<()> {
        let name = topic.name();
        topic.ensure_no_partition_is_removed(old, new)?;
        let config = |(name, value): (&str, Option<String>)| {
            message!(AlterableConfig {
                name: name.into(),
                config_operation: if value.is_some() {
                    configs::SET
                } else {
                    configs::DELETE
                },
                value: value.map(Into::into),
            })
        };
        let configs: Vec<_> = TopicConfig::changes(Some(old), new).map(config).collect();
        if !configs.is_empty() {
            let resources = vec![message!(AlterConfigsResource {
                resource_type: configs::TOPIC,
                resource_name: name.into(),
                configs,
            })];
            let request = message!(IncrementalAlterConfigsRequest { resources });
            self.network
                .call_with_retries(Target::Any, &request, |response| {
                    let altered = only(response.responses)?;
                    check_with(altered.error_code, &altered.error_message)
                })?;
            // Wait until any option has changed, because the broker may round the new value. It may
            // even round to the old value, so limit the wait.
            let started = Instant::now();
            self.wait_for(name, |_| {
                (topic.options() != old || started.elapsed() > PROPAGATION_TIME).then_some(())
            })?;
        }
        if new.partitions > old.partitions {
            let request = message!(CreatePartitionsRequest {
                topics: vec![message!(CreatePartitionsTopic {
                    name: name.into(),
                    count: to_i32(new.partitions),
                    assignments: None,
                })],
                timeout_ms: self.network.broker_timeout_ms(),
            });
            self.network
                .call_with_retries(Target::Any, &request, |response| {
                    let grown = only(response.results)?;
                    check_with(grown.error_code, &grown.error_message)
                })?;
            self.wait_for(name, |_| {
                (topic.partition_count() >= new.partitions).then_some(())
            })?;
        }
        Ok(())
    }

    pub(super) fn delete(&self, name: &str) -> Result<()> {
        let id = self.find_current(name)?.id();
        let request = message!(DeleteTopicsRequest {
            topics: vec![message!(DeleteTopicState {
                topic_id: to_uuid(id)
            })],
            timeout_ms: self.network.broker_timeout_ms(),
        });
        self.network
            .call_with_retries(Target::Any, &request, |response| {
                let deleted = only(response.responses)?;
                check_with(deleted.error_code, &deleted.error_message)
            })?;
        self.wait_for(name, |_| {
            // The deletion was acknowledged, so do not wait for `PROPAGATION_TIME`.
            let _guard = self.refresh_lock.lock();
            let is_known = self.get(name).is_some_and(|it| it.id() == id);
            if is_known {
                self.forget(name);
            }
            (!is_known).then_some(())
        })
    }

    /// Refreshes a topic until `find` sees a change that a broker has acknowledged.
    fn wait_for<T>(&self, name: &str, find: impl Fn(Option<Topic>) -> Option<T>) -> Result<T> {
        let attempt = || {
            self.refresh(&[name.into()], Settings::Read)?;
            find(self.get(name))
                .ok_or_else(|| error!(Unavailable, "the change of topic {name} does not show yet"))
        };
        let found = self.network.retry(Instant::now(), attempt);
        found.map_err(|error| with_kind(ErrorKind::OutcomeUnknown, &error))
    }
}

fn deleted(name: &str) -> Error {
    error!(NotFound, "topic {name} was deleted").because(Reason::UnknownTopicOrPartition)
}

/// Groups items by their topics, as requests list them. `topic` makes the entry for each group.
pub(super) fn by_topic<'a, P, T>(
    items: impl IntoIterator<Item = (&'a Address, P)>,
    topic: impl Fn(&Address, Vec<P>) -> T,
) -> Vec<T> {
    let mut grouped = BTreeMap::new();
    for (address, item) in items {
        let entry = grouped.entry((&address.partition.topic, address.topic_id));
        entry.or_insert_with(|| (address, Vec::new())).1.push(item);
    }
    grouped
        .into_values()
        .map(|(address, items)| topic(address, items))
        .collect()
}

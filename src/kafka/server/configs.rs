//! Describing and changing the settings of topics, groups and brokers.

use crate::broker::Safeguards;
use crate::coordinator::ensure_group_name;
use crate::kafka::protocol::configs::{
    BROKER, Change, DELETE, GROUP, SET, SOURCE_BROKER, TOPIC, Type, entry, show_age,
};
use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::call::Call;
use crate::kafka::server::codes::{Answer, outcome};
use crate::kafka::server::group_settings::GroupSettings;
use crate::kafka::server::ledger::Limit;
use crate::kafka::server::options::MissingTopics;
use crate::kafka::server::partition_lists::named_once;
use crate::kafka::server::quotas::claim;
use crate::kafka::server::topics::blame_invalid_name;
use crate::kafka::server::wire::describe_configs_request::DescribeConfigsResource;
use crate::kafka::server::wire::describe_configs_response::{
    DescribeConfigsResourceResult as Entry, DescribeConfigsResult, DescribeConfigsSynonym,
};
use crate::kafka::server::wire::{
    AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, alter_configs_response,
    incremental_alter_configs_response,
};
use crate::storage::settings::TopicDefinition;
use std::collections::HashSet;

/// The settings of a broker that are the defaults of a topic's settings.
#[rustfmt::skip]
const TOPIC_DEFAULTS: &[(&str, &str)] = &[
    ("compression.type",                    "compression.type"),
    ("log.cleaner.delete.retention.ms",     "delete.retention.ms"),
    ("log.cleaner.max.compaction.lag.ms",   "max.compaction.lag.ms"),
    ("log.cleaner.min.cleanable.ratio",     "min.cleanable.dirty.ratio"),
    ("log.cleaner.min.compaction.lag.ms",   "min.compaction.lag.ms"),
    ("log.cleanup.policy",                  "cleanup.policy"),
    ("log.flush.interval.messages",         "flush.messages"),
    ("log.flush.interval.ms",               "flush.ms"),
    ("log.message.timestamp.after.max.ms",  "message.timestamp.after.max.ms"),
    ("log.message.timestamp.before.max.ms", "message.timestamp.before.max.ms"),
    ("log.message.timestamp.type",          "message.timestamp.type"),
    ("log.retention.bytes",                 "retention.bytes"),
    ("log.retention.ms",                    "retention.ms"),
    ("log.roll.ms",                         "segment.ms"),
    ("log.segment.bytes",                   "segment.bytes"),
    ("message.max.bytes",                   "max.message.bytes"),
    ("min.insync.replicas",                 "min.insync.replicas"),
    ("unclean.leader.election.enable",      "unclean.leader.election.enable"),
];

pub(crate) async fn describe_configs(
    call: Call,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let describe = |resource: &DescribeConfigsResource| {
        let described = describe_resource(&call, resource);
        let (error_code, error_message) = outcome(&described);
        let mut configs = described.unwrap_or_default();
        if let Some(keys) = &resource.configuration_keys
            && !keys.is_empty()
        {
            configs.retain(|entry| keys.contains(&entry.name));
        }
        if request.include_synonyms {
            for entry in &mut configs {
                entry.synonyms = vec![message!(DescribeConfigsSynonym {
                    name: entry.name.clone(),
                    value: entry.value.clone(),
                    source: entry.config_source,
                })];
            }
        }
        message!(DescribeConfigsResult {
            resource_type: resource.resource_type,
            resource_name: resource.resource_name.clone(),
            error_code,
            error_message,
            configs,
        })
    };
    // Otherwise a small request could ask for a huge response.
    let mut seen = HashSet::new();
    let resources = request.resources.iter();
    let distinct = resources.filter(|it| seen.insert((it.resource_type, &*it.resource_name)));
    message!(DescribeConfigsResponse {
        results: distinct.map(describe).collect()
    })
}

fn describe_resource(call: &Call, resource: &DescribeConfigsResource) -> Answer<Vec<Entry>> {
    let name = resource.resource_name.as_str();
    match resource.resource_type {
        TOPIC => {
            let topic = call.topic(name, Operation::DescribeConfigs);
            let stored = blame_invalid_name(topic, name)?.kafka_settings();
            Ok(call.topic_settings(stored).describe().collect())
        }
        GROUP => {
            call.authorize(Operation::DescribeConfigs, Resource::Group(name))?;
            ensure_group_name(name)?;
            Ok(call.service().group_settings.get(name)?.describe())
        }
        BROKER => describe_broker(call, name),
        other => refuse!(
            INVALID_REQUEST,
            "resources of type {other} have no settings"
        ),
    }
}

fn describe_broker(call: &Call, name: &str) -> Answer<Vec<Entry>> {
    call.authorize(Operation::DescribeConfigs, Resource::Cluster)?;
    let (cluster, service) = (call.cluster(), call.service());
    let number = cluster.this_broker.to_string();
    if name.is_empty() {
        // This asks for the settings that clients have changed for all brokers.
        return Ok(Vec::new());
    }
    if name != number {
        refuse!(INVALID_REQUEST, "this is broker {number}, not {name:?}");
    }
    let options = &service.options;
    let has_tls = call.session.port.tls.lock().is_some();
    let protocol = match (service.is_login_required, has_tls) {
        (false, false) => "PLAINTEXT",
        (false, true) => "SSL",
        (true, false) => "SASL_PLAINTEXT",
        (true, true) => "SASL_SSL",
    };
    let listener = format!("{protocol}://{}", call.session.endpoint);
    let creates_topics = options.missing_topics == MissingTopics::Create;
    let retention = options.topic_defaults.retention.age();
    let retention_hours = retention.map_or("-1".into(), |it| (it.as_secs() / 3600).to_string());
    #[rustfmt::skip]
    let own = [
        ("advertised.listeners",       Type::List,    listener),
        ("auto.create.topics.enable",  Type::Boolean, creates_topics.to_string()),
        ("broker.id",                  Type::Int,     number.clone()),
        ("connections.max.idle.ms",    Type::Long,    show_age(options.idle_max)),
        ("default.replication.factor", Type::Int,     cluster.replica_count().to_string()),
        ("delete.topic.enable",        Type::Boolean, true.to_string()),
        ("log.retention.hours",        Type::Int,     retention_hours),
        ("max.connections",            Type::Int,     options.connections_max.to_string()),
        ("node.id",                    Type::Int,     number),
        ("num.partitions",             Type::Int,     options.topic_defaults.partitions.to_string()),
        ("queued.max.request.bytes",   Type::Long,    options.memory_bytes_max.to_string()),
        ("socket.request.max.bytes",   Type::Int,     options.request_bytes_max.to_string()),
    ];
    // The defaults for topics, which Kafka Streams reads here.
    let new_topic = call.topic_settings((options.topic_defaults, Default::default()));
    let of_topics = new_topic.describe().filter_map(|mut entry| {
        let (name, _) = TOPIC_DEFAULTS.iter().find(|it| it.1 == &*entry.name)?;
        (entry.name, entry.config_source) = ((*name).into(), SOURCE_BROKER);
        entry.read_only = true;
        Some(entry)
    });
    let describe = |(name, kind, value)| {
        let mut entry = entry(name, kind, value, SOURCE_BROKER);
        entry.read_only = true;
        entry
    };
    Ok(own.into_iter().map(describe).chain(of_topics).collect())
}

/// Settings that the request leaves out get their defaults.
pub(crate) async fn alter_configs(
    call: Call,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let mut response = AlterConfigsResponse::default();
    let resources = named_once(&request.resources, |it| {
        (it.resource_type, &it.resource_name)
    });
    for (resource, is_single) in resources {
        let given = resource.configs.iter();
        let given = given.map(|it| (SET, &*it.name, it.value.as_deref()));
        let alteration = Alteration {
            changes: given.collect(),
            resets_others: true,
            is_validation: request.validate_only,
        };
        let altered = is_single.and_then(|()| {
            alteration.apply(&call, resource.resource_type, &resource.resource_name)
        });
        let (error_code, error_message) = outcome(&altered);
        response.responses.push(message!(
            alter_configs_response::AlterConfigsResourceResponse {
                resource_type: resource.resource_type,
                resource_name: resource.resource_name.clone(),
                error_code,
                error_message,
            }
        ));
    }
    response
}

pub(crate) async fn incremental_alter_configs(
    call: Call,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let mut response = IncrementalAlterConfigsResponse::default();
    let resources = named_once(&request.resources, |it| {
        (it.resource_type, &it.resource_name)
    });
    for (resource, is_single) in resources {
        let changes = resource.configs.iter();
        let changes = changes.map(|it| (it.config_operation, &*it.name, it.value.as_deref()));
        let alteration = Alteration {
            changes: changes.collect(),
            resets_others: false,
            is_validation: request.validate_only,
        };
        let altered = is_single.and_then(|()| {
            alteration.apply(&call, resource.resource_type, &resource.resource_name)
        });
        let (error_code, error_message) = outcome(&altered);
        response.responses.push(message!(
            incremental_alter_configs_response::AlterConfigsResourceResponse {
                resource_type: resource.resource_type,
                resource_name: resource.resource_name.clone(),
                error_code,
                error_message,
            }
        ));
    }
    response
}

/// Changes of one resource, which are made all or not at all.
struct Alteration<'a> {
    changes: Vec<Change<'a>>,
    /// Whether the settings that no change names get their defaults.
    resets_others: bool,
    is_validation: bool,
}

impl Alteration<'_> {
    fn apply(&self, call: &Call, resource_type: i8, name: &str) -> Answer<()> {
        self.check()?;
        match resource_type {
            TOPIC => self.apply_to_topic(call, name),
            GROUP => self.apply_to_group(call, name),
            BROKER => self.ensure_broker_satisfies(call, name),
            other => refuse!(
                INVALID_REQUEST,
                "resources of type {other} have no settings"
            ),
        }
    }

    /// Refuses changes that make no sense for any resource.
    fn check(&self) -> Answer<()> {
        let mut seen = HashSet::new();
        for &(operation, name, value) in &self.changes {
            if !seen.insert(name) {
                refuse!(INVALID_REQUEST, "{name} is changed twice");
            }
            if operation != DELETE && value.is_none() {
                refuse!(INVALID_REQUEST, "{name} needs a value");
            }
        }
        Ok(())
    }

    fn apply_to_group(&self, call: &Call, name: &str) -> Answer<()> {
        call.authorize(Operation::AlterConfigs, Resource::Group(name))?;
        ensure_group_name(name)?;
        let change = |old: GroupSettings| {
            let kept = if self.resets_others {
                GroupSettings::default()
            } else {
                old
            };
            kept.with(&self.changes)
        };
        let store = &call.service().group_settings;
        if self.is_validation {
            return change(store.get(name)?).map(drop);
        }
        let is_new = store.get(name)? == GroupSettings::default();
        let _claim = claim(call, Limit::GroupSettings, Some(name.into()), is_new.into())?;
        store.alter(name, change)?;
        call.audit("has changed the settings of a group", name);
        Ok(())
    }

    /// The settings of a broker are fixed while it runs, so a change must not need any.
    fn ensure_broker_satisfies(&self, call: &Call, name: &str) -> Answer<()> {
        call.authorize(Operation::AlterConfigs, Resource::Cluster)?;
        let present = describe_broker(call, name)?;
        for &(operation, name, value) in &self.changes {
            let is_present = |it: &Entry| &*it.name == name && it.value.as_deref() == value;
            // Also in Kafka, these settings apply only to a listener that offers Kerberos.
            let is_irrelevant = name.starts_with("sasl.kerberos.");
            let is_satisfied = operation == DELETE
                || is_irrelevant
                || operation == SET && present.iter().any(is_present);
            if !is_satisfied {
                refuse!(
                    INVALID_REQUEST,
                    "{name} cannot be changed while the server runs"
                );
            }
        }
        Ok(())
    }

    fn apply_to_topic(&self, call: &Call, name: &str) -> Answer<()> {
        let topic = blame_invalid_name(call.topic(name, Operation::AlterConfigs), name)?;
        let change = |stored| {
            let mut settings = call.topic_settings(stored);
            if self.resets_others {
                settings.reset_all();
            }
            for change in &self.changes {
                settings.change(change)?;
            }
            settings.to_stored()
        };
        if self.is_validation {
            return change(topic.kafka_settings()).map(drop);
        }
        // The changes are applied inside the call, so that no concurrent change is lost.
        let mut changed = Ok(());
        let alter = |topic: &mut TopicDefinition| {
            let new = change((topic.options, topic.kafka_configs.clone()));
            changed = new.map(|new| (topic.options, topic.kafka_configs) = new);
        };
        call.broker().alter(name, alter, Safeguards::ForProcesses)?;
        changed.inspect(|()| call.audit("has changed the settings of a topic", name))
    }
}

//! Describing and changing the settings of topics, groups and brokers.
//!
//! A topic stores its [`TopicOptions`](crate::TopicOptions), and not the texts that a client has
//! sent. So a client is always told the values that apply.

use crate::coordinator::ensure_group_name;
use crate::kafka::protocol::configs::{
    BROKER, Change, DELETE, GROUP, SET, SOURCE_BROKER, Setting, TOPIC, TopicConfig, Type, entry,
    show_age,
};
use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::call::Call;
use crate::kafka::server::codes::{Answer, outcome};
use crate::kafka::server::group_settings::GroupSettings;
use crate::kafka::server::ledger::Limit;
use crate::kafka::server::options::MissingTopics;
use crate::kafka::server::quotas::claim;
use crate::kafka::server::wire::describe_configs_request::DescribeConfigsResource;
use crate::kafka::server::wire::describe_configs_response::{
    DescribeConfigsResourceResult as Entry, DescribeConfigsResult, DescribeConfigsSynonym,
};
use crate::kafka::server::wire::{
    AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, alter_configs_response,
    incremental_alter_configs_response,
};
use std::collections::HashSet;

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
            let options = call.topic(name, Operation::DescribeConfigs)?.options();
            let defaults = call.service().options.topic_defaults;
            Ok(TopicConfig::describe(options, defaults, call.cluster().replica_count()).collect())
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
    let defaults = TopicConfig::of(options.topic_defaults);
    #[rustfmt::skip]
    let own = [
        ("advertised.listeners",       Type::List,    listener),
        ("auto.create.topics.enable",  Type::Boolean, creates_topics.to_string()),
        ("broker.id",                  Type::Int,     number.clone()),
        ("connections.max.idle.ms",    Type::Long,    show_age(options.idle_max)),
        ("default.replication.factor", Type::Int,     cluster.replica_count().to_string()),
        ("max.connections",            Type::Int,     options.connections_max.to_string()),
        ("node.id",                    Type::Int,     number),
        ("num.partitions",             Type::Int,     options.topic_defaults.partitions.to_string()),
        ("queued.max.request.bytes",   Type::Long,    options.memory_bytes_max.to_string()),
        ("socket.request.max.bytes",   Type::Int,     options.request_bytes_max.to_string()),
    ];
    // The defaults for topics, which Kafka Streams reads here.
    let of_topics = [
        ("log.cleanup.policy", "cleanup.policy"),
        ("log.message.timestamp.type", "message.timestamp.type"),
        ("log.retention.bytes", "retention.bytes"),
        ("log.retention.ms", "retention.ms"),
        ("log.segment.bytes", "segment.bytes"),
        ("message.max.bytes", "max.message.bytes"),
    ];
    let of_topics = of_topics.into_iter().filter_map(|(name, in_topics)| {
        let setting = Setting::find(in_topics)?;
        Some((name, setting.kind(), setting.get(&defaults)))
    });
    let describe = |(name, kind, value)| {
        let mut entry = entry(name, kind, value, SOURCE_BROKER);
        entry.read_only = true;
        entry
    };
    Ok(own.into_iter().chain(of_topics).map(describe).collect())
}

/// Settings that the request leaves out get their defaults.
pub(crate) async fn alter_configs(
    call: Call,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let mut response = AlterConfigsResponse::default();
    for resource in request.resources {
        let given = resource.configs.iter();
        let given = given.map(|it| (SET, &*it.name, it.value.as_deref()));
        let alteration = Alteration {
            changes: given.collect(),
            resets_others: true,
            is_validation: request.validate_only,
        };
        let altered = alteration.apply(&call, resource.resource_type, &resource.resource_name);
        let (error_code, error_message) = outcome(&altered);
        response.responses.push(message!(
            alter_configs_response::AlterConfigsResourceResponse {
                resource_type: resource.resource_type,
                resource_name: resource.resource_name,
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
    for resource in request.resources {
        let changes = resource.configs.iter();
        let changes = changes.map(|it| (it.config_operation, &*it.name, it.value.as_deref()));
        let alteration = Alteration {
            changes: changes.collect(),
            resets_others: false,
            is_validation: request.validate_only,
        };
        let altered = alteration.apply(&call, resource.resource_type, &resource.resource_name);
        let (error_code, error_message) = outcome(&altered);
        response.responses.push(message!(
            incremental_alter_configs_response::AlterConfigsResourceResponse {
                resource_type: resource.resource_type,
                resource_name: resource.resource_name,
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
        let topic = call.topic(name, Operation::AlterConfigs)?;
        let defaults = TopicConfig::of(call.service().options.topic_defaults);
        let change = |old| {
            let mut config = TopicConfig::of(old).with_replicas(call.cluster().replica_count());
            for setting in Setting::all().filter(|_| self.resets_others) {
                config.change(&(DELETE, setting.name, None), &defaults)?;
            }
            for change in &self.changes {
                config.change(change, &defaults)?;
            }
            config.to_options()
        };
        if self.is_validation {
            return change(topic.options()).map(drop);
        }
        // The changes are applied inside the call, so that no concurrent change is lost.
        let mut changed = Ok(());
        call.broker().alter_topic(name, |old| {
            change(old).unwrap_or_else(|refusal| {
                changed = Err(refusal);
                old
            })
        })?;
        changed.inspect(|()| call.audit("has changed the settings of a topic", name))
    }
}

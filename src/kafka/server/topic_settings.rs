//! The settings of a topic, as Kafka's clients set and see them.
//!
//! A topic stores its [`TopicOptions`], and beside them each text that a client has set. So a
//! client finds what it has declared, also if annals has rounded the value, has no use for it, or
//! uses it only with another `cleanup.policy`. A change by the program or the tool drops the texts
//! that it replaces.

use crate::broker::topic::Topic;
use crate::kafka::protocol::configs::{
    APPEND, Change, DELETE, SET, SOURCE_DEFAULT, SOURCE_TOPIC, SUBTRACT, Setting, TopicConfig,
    Type, entry, items,
};
use crate::kafka::server::codes::Answer;
use crate::kafka::server::wire::describe_configs_response::DescribeConfigsResourceResult as Entry;
use crate::record::{ClientLimits, Compression};
use crate::storage::settings::{KafkaConfigs, TopicOptions};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The longest value. Only the two lists of replicas can reach it, so all values together fit into
/// the file `topic`.
const VALUE_LEN_MAX: usize = 4096;

/// annals syncs each record within this many milliseconds anyway.
const SYNC_DELAY_MS: i64 = 1000;

const FLUSH_MESSAGES: &str = "flush.messages";
const FLUSH_MS: &str = "flush.ms";
const GZIP_LEVEL: &str = "compression.gzip.level";
const MESSAGE_BYTES_MAX: &str = "max.message.bytes";
const MIN_IN_SYNC: &str = "min.insync.replicas";
const REMOTE_STORAGE: &str = "remote.storage.enable";
const TIMESTAMP_AFTER_MAX: &str = "message.timestamp.after.max.ms";
const TIMESTAMP_BEFORE_MAX: &str = "message.timestamp.before.max.ms";

/// Kafka refuses a value below 1 for these, which the options would round up.
const POSITIVE: [&str; 2] = ["max.compaction.lag.ms", "segment.ms"];

/// One of Kafka's configs for which there is no option.
struct Extra {
    name: &'static str,
    kind: Type,
    default: &'static str,
    /// The limits of a number.
    range: RangeInclusive<i64>,
}

/// The types and limits are those of "Topic Configs" in the documentation of Apache Kafka 4.
#[rustfmt::skip]
const EXTRAS: &[Extra] = {
    use Type::{Boolean, Int, List, Long};
    const MAX: i64 = i64::MAX;
    const NO_LIMIT: &str = "9223372036854775807";
    const fn row(
        name: &'static str, kind: Type, default: &'static str, range: RangeInclusive<i64>,
    ) -> Extra {
        Extra { name, kind, default, range }
    }
    &[
        // These apply to each produce request: see `ProduceRules`.
        row(FLUSH_MESSAGES,                            Long,    NO_LIMIT,   1..=MAX),
        row(FLUSH_MS,                                  Long,    "1000",     0..=MAX),
        row(TIMESTAMP_AFTER_MAX,                       Long,    "3600000",  0..=MAX),
        row(TIMESTAMP_BEFORE_MAX,                      Long,    NO_LIMIT,   0..=MAX),

        // These are refused with a value that annals does not satisfy.
        row(MIN_IN_SYNC,                               Int,     "1",        1..=MAX),
        row(REMOTE_STORAGE,                            Boolean, "false",    0..=0),

        // These tune Kafka, or permit what annals never does. They change nothing for a client.
        row(GZIP_LEVEL,                                Int,     "-1",       -1..=9),
        row("compression.lz4.level",                   Int,     "9",        1..=17),
        row("compression.zstd.level",                  Int,     "3",        -131_072..=22),
        row("errors.deadletterqueue.group.enable",     Boolean, "false",    0..=0),
        row("file.delete.delay.ms",                    Long,    "0",        0..=MAX),
        row("follower.replication.throttled.replicas", List,    "",         0..=0),
        row("index.interval.bytes",                    Int,     "4096",     0..=MAX),
        row("leader.replication.throttled.replicas",   List,    "",         0..=0),
        row("local.retention.bytes",                   Long,    "-2",       -2..=MAX),
        row("local.retention.ms",                      Long,    "-2",       -2..=MAX),
        row("preallocate",                             Boolean, "false",    0..=0),
        row("remote.copy.lag.bytes",                   Long,    "-1",       -1..=MAX),
        row("remote.copy.lag.ms",                      Long,    "0",        -1..=MAX),
        row("remote.log.copy.disable",                 Boolean, "false",    0..=0),
        row("remote.log.delete.on.disable",            Boolean, "false",    0..=0),
        row("segment.index.bytes",                     Int,     "10485760", 4..=MAX),
        row("segment.jitter.ms",                       Long,    "0",        0..=MAX),
        row("unclean.leader.election.enable",          Boolean, "false",    0..=0),
    ]
};

impl Extra {
    /// Whether Kafka takes a text that has the right type.
    fn allows(&self, text: &str) -> bool {
        let is_replica = |item: &str| {
            let numbers = item.split_once(':');
            numbers.is_some_and(|(one, other)| one.parse::<u32>().and(other.parse::<u32>()).is_ok())
        };
        match self.kind {
            // Kafka has no level 0 of gzip.
            _ if self.name == GZIP_LEVEL && text == "0" => false,
            Type::List => text == "*" || items(text).all(is_replica),
            Type::Int | Type::Long => text.parse().is_ok_and(|it| self.range.contains(&it)),
            Type::Boolean | Type::Double | Type::String => true,
        }
    }
}

/// One of Kafka's configs of a topic.
#[derive(Clone, Copy)]
enum Config {
    Option(Setting),
    Extra(&'static Extra),
}

impl Config {
    fn all() -> impl Iterator<Item = Self> {
        let extras = EXTRAS.iter().map(Self::Extra);
        Setting::all().map(Self::Option).chain(extras)
    }

    fn find(name: &str) -> Answer<Self> {
        let found = Self::all().find(|config| config.name() == name);
        found.ok_or_else(|| refusal!(INVALID_CONFIG, "Unknown topic config name: {name}"))
    }

    fn name(self) -> &'static str {
        match self {
            Self::Option(setting) => setting.name,
            Self::Extra(extra) => extra.name,
        }
    }

    fn kind(self) -> Type {
        match self {
            Self::Option(setting) => setting.kind(),
            Self::Extra(extra) => extra.kind,
        }
    }
}

/// The settings of one topic.
pub(crate) struct TopicSettings {
    values: TopicConfig,
    /// By name, what clients have set. Each text agrees with `values`.
    texts: BTreeMap<String, String>,
    defaults: TopicConfig,
    replica_count: usize,
}

impl TopicSettings {
    /// Those of a topic that stores these options and texts, on a server with these `defaults`.
    pub(crate) fn new(
        (options, texts): (TopicOptions, KafkaConfigs),
        defaults: TopicOptions,
        replica_count: usize,
    ) -> Self {
        let (mut values, defaults) = (TopicConfig::of(options), TopicConfig::of(defaults));
        let mut texts = BTreeMap::clone(&texts);
        // The options lack each value that the policy does not use. The policy comes first here.
        for setting in Setting::all() {
            let mut changed = values;
            let is_valid = match texts.get(setting.name) {
                Some(text) => setting.set(&mut changed, text).is_some(),
                None => {
                    setting.copy(&mut changed, &defaults);
                    true
                }
            };
            if is_valid && changed.options() == options {
                values = changed;
            } else {
                texts.remove(setting.name);
            }
        }
        Self {
            values,
            texts,
            defaults,
            replica_count,
        }
    }

    /// What the topic has to store. This refuses values that do not fit together.
    pub(crate) fn to_stored(&self) -> Answer<(TopicOptions, KafkaConfigs)> {
        let options = self.values.options();
        if (options.compaction_lag_max).is_some_and(|max| options.compaction_lag_min > Some(max)) {
            refuse!(
                INVALID_CONFIG,
                "min.compaction.lag.ms must not be more than max.compaction.lag.ms"
            );
        }
        options.check()?;
        if let Some(Err(error)) = options.kafka_compression.map(Compression::codec) {
            refuse!(INVALID_CONFIG, "{error}");
        }
        Ok((options, self.texts.clone().into()))
    }

    /// Whether `cleanup.policy` has `delete`.
    pub(crate) fn deletes(&self) -> bool {
        self.values.deletes()
    }

    pub(crate) fn set(&mut self, name: &str, value: Option<&str>) -> Answer<()> {
        let config = Config::find(name)?;
        let Some(value) = value else {
            refuse!(INVALID_CONFIG, "{name} needs a value");
        };
        if value.len() > VALUE_LEN_MAX {
            refuse!(INVALID_CONFIG, "{name} can have {VALUE_LEN_MAX} bytes");
        }
        let text = config.kind().normalize(value).filter(|text| match config {
            Config::Option(_) if POSITIVE.contains(&name) && text.starts_with(['0', '-']) => false,
            Config::Option(setting) => setting.set(&mut self.values, text).is_some(),
            Config::Extra(extra) => extra.allows(text),
        });
        let text = text.ok_or_else(|| refusal!(INVALID_CONFIG, "{name} cannot be {value:?}"))?;
        self.ensure_satisfied(name, &text)?;
        self.texts.insert(name.into(), text);
        Ok(())
    }

    /// Refuses a valid value that promises what annals does not do.
    fn ensure_satisfied(&self, name: &str, text: &str) -> Answer<()> {
        // As in Kafka 4, a count above that of the replicas stands for all of them.
        let is_beyond_majority = |count: usize| count.min(self.replica_count) > self.majority();
        if name == MIN_IN_SYNC && text.parse().is_ok_and(is_beyond_majority) {
            refuse!(
                INVALID_CONFIG,
                "{name} is {text}, but a write waits for a majority of the replicas: use {} or less",
                self.majority()
            );
        }
        if name == REMOTE_STORAGE && text == "true" {
            refuse!(
                INVALID_CONFIG,
                "{name} is true, but there is no tiered storage"
            );
        }
        Ok(())
    }

    /// The count of replicas that each write reaches.
    fn majority(&self) -> usize {
        self.replica_count / 2 + 1
    }

    fn reset(&mut self, config: Config) {
        self.texts.remove(config.name());
        if let Config::Option(setting) = config {
            setting.copy(&mut self.values, &self.defaults);
        }
    }

    /// Gives each setting its default.
    pub(crate) fn reset_all(&mut self) {
        Config::all().for_each(|config| self.reset(config));
    }

    /// Applies one operation of IncrementalAlterConfigs.
    pub(crate) fn change(&mut self, &(operation, name, value): &Change<'_>) -> Answer<()> {
        let config = Config::find(name)?;
        match operation {
            SET => self.set(name, value),
            DELETE => {
                self.reset(config);
                Ok(())
            }
            APPEND | SUBTRACT if config.kind() == Type::List => {
                let present = self.value(config);
                let mut list = Vec::from_iter(items(&present));
                for item in items(value.unwrap_or_default()) {
                    if operation == SUBTRACT {
                        list.retain(|other| *other != item);
                    } else if !list.contains(&item) {
                        list.push(item);
                    }
                }
                self.set(name, Some(&list.join(",")))
            }
            APPEND | SUBTRACT => refuse!(INVALID_CONFIG, "{name} is not a list"),
            _ => refuse!(INVALID_REQUEST, "there is no operation {operation}"),
        }
    }

    fn value(&self, config: Config) -> String {
        match (self.texts.get(config.name()), config) {
            (Some(text), _) => text.clone(),
            (None, Config::Option(setting)) => setting.get(&self.values),
            (None, Config::Extra(extra)) if extra.name == MIN_IN_SYNC => {
                self.majority().to_string()
            }
            (None, Config::Extra(extra)) => extra.default.into(),
        }
    }

    /// All settings. An option that the program has changed counts as set for this topic, too.
    pub(crate) fn describe(&self) -> impl Iterator<Item = Entry> {
        Config::all().map(|config| {
            let is_set = self.texts.contains_key(config.name())
                || matches!(config, Config::Option(it) if it.differs(&self.values, &self.defaults));
            let source = if is_set { SOURCE_TOPIC } else { SOURCE_DEFAULT };
            entry(config.name(), config.kind(), self.value(config), source)
        })
    }
}

/// What a topic demands of a produce request.
pub(crate) struct ProduceRules {
    pub(crate) options: TopicOptions,
    pub(crate) limits: ClientLimits,
    /// Whether each append waits for its sync, whatever `acks` is. That keeps any limit on the
    /// count or the age of the records that are not synced.
    pub(crate) is_flushed: bool,
}

impl ProduceRules {
    pub(crate) fn of(topic: &Topic) -> Self {
        let (options, texts) = topic.kafka_settings();
        let number = |name: &str| texts.get(name)?.parse::<i64>().ok();
        let default = ClientLimits::DEFAULT;
        // The text adds a limit only if the option was rounded up from it.
        let is_smallest = options.batch_bytes_max == TopicOptions::BATCH_BYTES_MIN;
        let bytes_max = number(MESSAGE_BYTES_MAX).filter(|_| is_smallest);
        let bytes_max = bytes_max.and_then(|it| it.try_into().ok());
        Self {
            options,
            limits: ClientLimits {
                bytes_max: bytes_max.unwrap_or(default.bytes_max),
                timestamp_after_max: number(TIMESTAMP_AFTER_MAX)
                    .unwrap_or(default.timestamp_after_max),
                timestamp_before_max: number(TIMESTAMP_BEFORE_MAX)
                    .unwrap_or(default.timestamp_before_max),
            },
            is_flushed: number(FLUSH_MESSAGES).is_some_and(|count| count < i64::MAX)
                || number(FLUSH_MS).is_some_and(|millis| millis < SYNC_DELAY_MS),
        }
    }
}

//! The settings of topics, under Kafka's names.

use crate::kafka::protocol::codes::Answer;
use crate::kafka::protocol::wire::describe_configs_response::DescribeConfigsResourceResult as Entry;
use crate::record::{Compression, TimestampSource};
use crate::storage::settings::{FlatOptions, Retention, TopicOptions};
use std::time::Duration;

/// The types of resources.
pub(crate) const TOPIC: i8 = 2;
pub(crate) const BROKER: i8 = 4;
pub(crate) const GROUP: i8 = 32;

/// Where a value comes from.
pub(crate) const SOURCE_TOPIC: i8 = 1;
pub(crate) const SOURCE_BROKER: i8 = 4;
pub(crate) const SOURCE_DEFAULT: i8 = 5;
pub(crate) const SOURCE_GROUP: i8 = 8;

/// The operations of IncrementalAlterConfigs.
pub(crate) const SET: i8 = 0;
pub(crate) const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// An operation, the name of a setting, and a value.
pub(crate) type Change<'a> = (i8, &'a str, Option<&'a str>);

/// The types of values.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Type {
    Boolean = 1,
    String = 2,
    Int = 3,
    Long = 5,
    Double = 6,
    List = 7,
}

/// Kafka's default for how long tombstones stay.
const DEFAULT_TOMBSTONE_AGE: Duration = Duration::from_secs(86_400);

/// The options of a topic, in the shape that Kafka's settings have.
///
/// Kafka keeps the retention and the time for tombstones apart from the policy that uses them.
#[derive(Clone, Copy)]
pub(crate) struct TopicConfig {
    /// Its `tombstone_age` is not used.
    pub(crate) flat: FlatOptions,
    tombstone_age: Duration,
    compacts: bool,
    deletes: bool,
    replica_count: usize,
}

/// A setting that annals has.
pub(crate) struct Setting {
    pub(crate) name: &'static str,
    pub(crate) kind: Type,
    pub(crate) get: fn(&TopicConfig) -> String,
    /// `None` if the text is no valid value.
    set: fn(&mut TopicConfig, &str) -> Option<()>,
    /// Copies the value from another topic. Unlike `get` and `set`, this keeps it unset.
    copy: fn(&mut TopicConfig, &TopicConfig),
}

pub(crate) const SETTINGS: &[Setting] = &[
    Setting {
        name: "cleanup.policy",
        kind: Type::List,
        get: |config| match (config.compacts, config.deletes) {
            (true, true) => "compact,delete".into(),
            (true, false) => "compact".into(),
            (false, true) => "delete".into(),
            (false, false) => String::new(),
        },
        set: |config, text| {
            config.compacts = items(text).any(|item| item == "compact");
            config.deletes = items(text).any(|item| item == "delete");
            let is_known = |item| ["compact", "delete"].contains(&item);
            items(text).all(is_known).then_some(())
        },
        copy: |config, from| (config.compacts, config.deletes) = (from.compacts, from.deletes),
    },
    Setting {
        name: "retention.ms",
        kind: Type::Long,
        get: |config| config.flat.retention_age.map_or("-1".into(), show_age),
        set: |config, text| {
            config.flat.retention_age = parse_limit(text)?.map(to_age);
            Some(())
        },
        copy: |config, from| config.flat.retention_age = from.flat.retention_age,
    },
    Setting {
        name: "retention.bytes",
        kind: Type::Long,
        get: |config| (config.flat.retention_bytes).map_or("-1".into(), |it| it.to_string()),
        set: |config, text| {
            config.flat.retention_bytes = parse_limit(text)?;
            Some(())
        },
        copy: |config, from| config.flat.retention_bytes = from.flat.retention_bytes,
    },
    Setting {
        name: "delete.retention.ms",
        kind: Type::Long,
        get: |config| show_age(config.tombstone_age),
        set: |config, text| {
            config.tombstone_age = to_age(text.parse().ok()?);
            Some(())
        },
        copy: |config, from| config.tombstone_age = from.tombstone_age,
    },
    Setting {
        name: "max.compaction.lag.ms",
        kind: Type::Long,
        get: |config| show_age(config.options().compaction_lag().unwrap_or(Duration::MAX)),
        set: |config, text| {
            config.flat.compaction_lag_max = parse_limit(text)?.map(to_age);
            Some(())
        },
        copy: |config, from| config.flat.compaction_lag_max = from.flat.compaction_lag_max,
    },
    Setting {
        name: "min.compaction.lag.ms",
        kind: Type::Long,
        get: |config| show_age(config.flat.compaction_lag_min.unwrap_or_default()),
        set: |config, text| {
            let millis = text.parse().ok()?;
            config.flat.compaction_lag_min = (millis > 0).then(|| to_age(millis));
            Some(())
        },
        copy: |config, from| config.flat.compaction_lag_min = from.flat.compaction_lag_min,
    },
    Setting {
        name: "min.cleanable.dirty.ratio",
        kind: Type::Double,
        get: |config| (f64::from(config.flat.compaction_dirty_percent) / 100.0).to_string(),
        set: |config, text| {
            let ratio: f64 = text.parse().ok().filter(|it| (0.0..=1.0).contains(it))?;
            config.flat.compaction_dirty_percent = (ratio * 100.0).round() as u8;
            Some(())
        },
        copy: |config, from| {
            config.flat.compaction_dirty_percent = from.flat.compaction_dirty_percent;
        },
    },
    Setting {
        name: "compression.type",
        kind: Type::String,
        get: |config| match config.flat.kafka_compression {
            None => "producer".into(),
            Some(Compression::None) => "uncompressed".into(),
            Some(codec) => codec.to_string(),
        },
        set: |config, text| {
            config.flat.kafka_compression = match text {
                "producer" => None,
                "uncompressed" => Some(Compression::None),
                codec => Some(codec.parse().ok()?),
            };
            Some(())
        },
        copy: |config, from| config.flat.kafka_compression = from.flat.kafka_compression,
    },
    Setting {
        name: "segment.bytes",
        kind: Type::Int,
        get: |config| config.options().roll_bytes().to_string(),
        set: |config, text| {
            let bytes: u64 = text.parse().ok()?;
            config.flat.segment_bytes_max = Some(bytes.clamp(4 << 10, 1 << 30));
            Some(())
        },
        copy: |config, from| config.flat.segment_bytes_max = from.flat.segment_bytes_max,
    },
    Setting {
        name: "segment.ms",
        kind: Type::Long,
        get: |config| show_age(config.options().roll_age()),
        set: |config, text| {
            config.flat.segment_age_max = Some(to_age(text.parse().ok()?));
            Some(())
        },
        copy: |config, from| config.flat.segment_age_max = from.flat.segment_age_max,
    },
    Setting {
        name: "max.message.bytes",
        kind: Type::Int,
        get: |config| config.flat.batch_bytes_max.to_string(),
        set: |config, text| {
            config.flat.batch_bytes_max = text.parse().ok()?;
            Some(())
        },
        copy: |config, from| config.flat.batch_bytes_max = from.flat.batch_bytes_max,
    },
    Setting {
        name: "message.timestamp.type",
        kind: Type::String,
        get: |config| match config.flat.timestamps {
            TimestampSource::Producer => "CreateTime".into(),
            TimestampSource::Append => "LogAppendTime".into(),
        },
        set: |config, text| {
            config.flat.timestamps = match text {
                "CreateTime" => TimestampSource::Producer,
                "LogAppendTime" => TimestampSource::Append,
                _ => return None,
            };
            Some(())
        },
        copy: |config, from| config.flat.timestamps = from.flat.timestamps,
    },
    Setting {
        name: "annals.durability",
        kind: Type::String,
        get: |config| config.flat.durability.to_string(),
        set: |config, text| {
            config.flat.durability = text.parse().ok()?;
            Some(())
        },
        copy: |config, from| config.flat.durability = from.flat.durability,
    },
    Setting {
        name: "annals.read.level",
        kind: Type::String,
        get: |config| config.flat.read_level.to_string(),
        set: |config, text| {
            config.flat.read_level = text.parse().ok()?;
            Some(())
        },
        copy: |config, from| config.flat.read_level = from.flat.read_level,
    },
];

/// The settings whose values follow from others, unless they are set.
const DERIVED: [&str; 3] = ["max.compaction.lag.ms", "segment.bytes", "segment.ms"];

/// A setting of Kafka that a topic cannot change.
///
/// A client can set it only to a value that annals satisfies anyway. Nothing is stored then.
struct FixedSetting {
    name: &'static str,
    kind: Type,
    value: FixedValue,
    /// What the client can do instead. It is a part of the refusal.
    advice: &'static str,
}

/// What annals does, and which other values that satisfies.
#[derive(Clone, Copy)]
enum FixedValue {
    Exactly(&'static str),
    /// The setting is an upper limit, so annals also keeps any higher one.
    AtLeast(&'static str),
    /// The setting only permits something, which annals never does.
    NeverUsed,
    /// A write reaches a majority of the replicas, which also satisfies any lower count. As in
    /// Kafka 4, a count above that of the replicas stands for all of them.
    Majority,
}

#[rustfmt::skip]
const FIXED_SETTINGS: &[FixedSetting] = {
    use FixedValue::{AtLeast, Exactly, Majority, NeverUsed};
    const NO_LIMIT: &str = "9223372036854775807";
    const SYNC: &str = "use acks=all instead, which waits for an fsync";
    const OMIT: &str = "leave this setting out";
    const fn row(
        name: &'static str, kind: Type, value: FixedValue, advice: &'static str,
    ) -> FixedSetting {
        FixedSetting { name, kind, value, advice }
    }
    &[
        row("file.delete.delay.ms",            Type::Long,    AtLeast("0"),        OMIT),
        row("flush.messages",                  Type::Long,    Exactly(NO_LIMIT),   SYNC),
        row("flush.ms",                        Type::Long,    AtLeast("1000"),     SYNC),
        row("index.interval.bytes",            Type::Int,     AtLeast("4096"),     OMIT),
        row("local.retention.bytes",           Type::Long,    Exactly("-2"),       OMIT),
        row("local.retention.ms",              Type::Long,    Exactly("-2"),       OMIT),
        row("message.timestamp.after.max.ms",  Type::Long,    Exactly("3600000"),  OMIT),
        row("message.timestamp.before.max.ms", Type::Long,    Exactly(NO_LIMIT),   OMIT),
        row("min.insync.replicas",             Type::Int,     Majority,            OMIT),
        row("preallocate",                     Type::Boolean, Exactly("false"),    OMIT),
        row("remote.storage.enable",           Type::Boolean, Exactly("false"),    OMIT),
        row("segment.index.bytes",             Type::Int,     AtLeast("10485760"), OMIT),
        row("segment.jitter.ms",               Type::Long,    AtLeast("0"),        OMIT),
        row("unclean.leader.election.enable",  Type::Boolean, NeverUsed,           OMIT),
    ]
};

impl FixedSetting {
    /// The value that describes what annals does.
    fn value(&self, replica_count: usize) -> String {
        match self.value {
            FixedValue::Exactly(value) | FixedValue::AtLeast(value) => value.into(),
            FixedValue::NeverUsed => "false".into(),
            FixedValue::Majority => (replica_count / 2 + 1).to_string(),
        }
    }

    fn ensure_satisfies(&self, wanted: &str, replica_count: usize) -> Answer<()> {
        let own = self.value(replica_count);
        let numbers = wanted.parse::<f64>().ok().zip(own.parse::<f64>().ok());
        let (is_satisfied, others) = match self.value {
            FixedValue::Exactly(_) => (wanted.eq_ignore_ascii_case(&own), ""),
            FixedValue::AtLeast(_) => (numbers.is_some_and(|(it, own)| it >= own), " or more"),
            FixedValue::NeverUsed => (wanted.to_lowercase().parse::<bool>().is_ok(), " or true"),
            FixedValue::Majority => {
                let count = wanted.parse::<usize>().map(|it| it.min(replica_count));
                let is_reached = count.is_ok_and(|it| (1..=replica_count / 2 + 1).contains(&it));
                (is_reached, " or less, which is a majority of the replicas")
            }
        };
        if !is_satisfied {
            let Self { name, advice, .. } = self;
            refuse!(
                INVALID_CONFIG,
                "{name} is {wanted:?}, but annals supports only {own}{others}: {advice}"
            );
        }
        Ok(())
    }
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|it| !it.is_empty())
}

/// A number, or `None` for the values that stand for no limit.
fn parse_limit(text: &str) -> Option<Option<u64>> {
    match text.parse().ok()? {
        -1 | i64::MAX => Some(None),
        number => u64::try_from(number).ok().map(Some),
    }
}

/// Ages are rounded up to a second, which is the least that a topic can have.
fn to_age(millis: u64) -> Duration {
    Duration::from_millis(millis.max(1000))
}

pub(crate) fn show_age(age: Duration) -> String {
    crate::sys::clock::millis(age).to_string()
}

impl TopicConfig {
    pub(crate) fn of(options: TopicOptions) -> Self {
        // A new rule needs a row in the table above, or Kafka's clients cannot see or change it.
        let Retention { age: _, bytes: _ } = options.retention;
        let flat = FlatOptions::from(options);
        let compacts = flat.tombstone_age.is_some();
        Self {
            flat,
            tombstone_age: flat.tombstone_age.unwrap_or(DEFAULT_TOMBSTONE_AGE),
            compacts,
            deletes: !compacts || options.retention != Retention::Forever,
            replica_count: 1,
        }
    }

    /// The same topic in a cluster that keeps this many replicas of each partition.
    pub(crate) fn with_replicas(self, replica_count: usize) -> Self {
        Self {
            replica_count,
            ..self
        }
    }

    fn options(&self) -> TopicOptions {
        let mut flat = self.flat;
        flat.tombstone_age = self.compacts.then_some(self.tombstone_age);
        let options = TopicOptions::from(flat);
        if self.deletes {
            options
        } else {
            options.retention(Retention::Forever)
        }
    }

    pub(crate) fn to_options(self) -> Answer<TopicOptions> {
        let options = self.options();
        options.check()?;
        if let Some(Err(error)) = options.kafka_compression.map(Compression::codec) {
            refuse!(INVALID_CONFIG, "{error}");
        }
        Ok(options)
    }

    pub(crate) fn set(&mut self, name: &str, value: Option<&str>) -> Answer<()> {
        let Some(value) = value.map(str::trim) else {
            refuse!(INVALID_CONFIG, "{name} needs a value");
        };
        if let Some(setting) = find_setting(name)? {
            let set = (setting.set)(self, value);
            return set.ok_or_else(|| refusal!(INVALID_CONFIG, "{name} cannot be {value:?}"));
        }
        let fixed = FIXED_SETTINGS.iter().find(|it| it.name == name);
        let fixed = fixed.expect("`find_setting` has refused any other name");
        fixed.ensure_satisfies(value, self.replica_count)
    }

    /// Applies one operation of IncrementalAlterConfigs.
    pub(crate) fn change(&mut self, change: &Change<'_>, defaults: &Self) -> Answer<()> {
        let &(operation, name, value) = change;
        match (operation, find_setting(name)?) {
            (SET, _) => self.set(name, value),
            (DELETE, setting) => {
                setting.inspect(|setting| (setting.copy)(self, defaults));
                Ok(())
            }
            (APPEND | SUBTRACT, Some(setting)) if setting.kind == Type::List => {
                let (present, given) = ((setting.get)(self), value.unwrap_or_default());
                let mut list: Vec<_> = items(&present).collect();
                list.retain(|item| items(given).all(|other| other != *item));
                if operation == APPEND {
                    list.extend(items(given));
                }
                self.set(name, Some(&list.join(",")))
            }
            (APPEND | SUBTRACT, _) => refuse!(INVALID_CONFIG, "{name} is not a list"),
            _ => refuse!(INVALID_REQUEST, "there is no operation {operation}"),
        }
    }

    /// All settings of a topic. Those that differ from `defaults` count as set for this topic.
    pub(crate) fn describe(
        options: TopicOptions,
        defaults: TopicOptions,
        replica_count: usize,
    ) -> impl Iterator<Item = Entry> {
        let (config, defaults) = (Self::of(options), Self::of(defaults));
        let own = SETTINGS.iter().map(move |setting| {
            // A value that follows from other settings was not set itself.
            let mut reset = config;
            (setting.copy)(&mut reset, &defaults);
            let value = (setting.get)(&config);
            let is_set = value != (setting.get)(&reset)
                || DERIVED.contains(&setting.name) && config.flat != reset.flat;
            let source = if is_set { SOURCE_TOPIC } else { SOURCE_DEFAULT };
            entry(setting.name, setting.kind, value, source)
        });
        let fixed = FIXED_SETTINGS.iter().map(move |fixed| {
            let value = fixed.value(replica_count);
            let mut entry = entry(fixed.name, fixed.kind, value, SOURCE_DEFAULT);
            entry.read_only = true;
            entry
        });
        own.chain(fixed)
    }
}

/// For a client, whose broker may be Apache Kafka.
impl TopicConfig {
    /// The options that a broker has described. Values that annals cannot represent are left out.
    pub(crate) fn read(entries: &[Entry]) -> TopicOptions {
        let mut config = Self::of(TopicOptions::new());
        for entry in entries {
            let is_set = entry.config_source == SOURCE_TOPIC || !DERIVED.contains(&&*entry.name);
            if let Some(setting) = SETTINGS.iter().find(|it| it.name == &*entry.name)
                && let Some(value) = entry.value.as_deref().filter(|_| is_set)
            {
                (setting.set)(&mut config, value);
            }
        }
        config.options()
    }

    /// The settings that give a topic the options `new`. A value of `None` unsets its setting.
    ///
    /// `old` is `None` for a new topic. That gets all settings which are not derived, because
    /// Kafka's defaults differ. Only annals knows the settings with its prefix, so they are left out
    /// unless they change.
    pub(crate) fn changes(
        old: Option<TopicOptions>,
        new: TopicOptions,
    ) -> impl Iterator<Item = (&'static str, Option<String>)> {
        let (before, after) = (Self::of(old.unwrap_or_default()), Self::of(new));
        // Kafka keeps the values that a policy does not use, and the next policy would use them.
        let needs_all =
            old.is_none() || (before.compacts, before.deletes) != (after.compacts, after.deletes);
        SETTINGS.iter().filter_map(move |setting| {
            let (old, new) = (before.chosen_value(setting), after.chosen_value(setting));
            let is_common =
                !DERIVED.contains(&setting.name) && !setting.name.starts_with("annals.");
            (old != new || needs_all && is_common).then_some((setting.name, new))
        })
    }

    /// The value of a setting, unless it follows from others.
    fn chosen_value(&self, setting: &Setting) -> Option<String> {
        // No other setting may affect the value.
        let defaults = Self::of(TopicOptions::new());
        let mut alone = defaults;
        (setting.copy)(&mut alone, self);
        let is_derived = DERIVED.contains(&setting.name) && alone.flat == defaults.flat;
        (!is_derived).then(|| (setting.get)(&alone))
    }
}

/// The setting with this name. `None` if it is one of the fixed ones.
fn find_setting(name: &str) -> Answer<Option<&'static Setting>> {
    let setting = SETTINGS.iter().find(|setting| setting.name == name);
    if setting.is_none() && FIXED_SETTINGS.iter().all(|fixed| fixed.name != name) {
        refuse!(INVALID_CONFIG, "Unknown topic config name: {name}");
    }
    Ok(setting)
}

pub(crate) fn entry(name: &str, kind: Type, value: String, config_source: i8) -> Entry {
    message!(Entry {
        name: name.into(),
        value: Some(value.into()),
        config_source,
        config_type: kind as i8,
        documentation: None,
    })
}

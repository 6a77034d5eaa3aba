//! The settings of topics, under Kafka's names.

use crate::kafka::protocol::codes::Answer;
use crate::kafka::protocol::wire::describe_configs_response::DescribeConfigsResourceResult as Entry;
use crate::record::Compression;
use crate::storage::settings::{Compaction, Retention, SettingKind, TopicOptions, TopicSetting};
use serde_json::Value;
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
    /// These have a retention and a compaction even if the policy does not use them.
    kept: TopicOptions,
    compacts: bool,
    deletes: bool,
    replica_count: usize,
}

/// One of Kafka's configs that a topic can change.
#[derive(Clone, Copy)]
pub(crate) struct Setting {
    pub(crate) name: &'static str,
    /// `None` for `cleanup.policy`, which is stored only as its effect on other settings.
    row: Option<&'static TopicSetting>,
}

impl Setting {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let rows = TopicSetting::ALL.iter();
        let rows = rows.filter_map(|row| Some((row.kafka?, Some(row))));
        let all = [("cleanup.policy", None)].into_iter().chain(rows);
        all.map(|(name, row)| Self { name, row })
    }

    pub(crate) fn find(name: &str) -> Option<Self> {
        Self::all().find(|setting| setting.name == name)
    }

    pub(crate) fn kind(self) -> Type {
        let Some(row) = self.row else {
            return Type::List;
        };
        match row.kind {
            SettingKind::Choice(_) => Type::String,
            SettingKind::Percent => Type::Double,
            _ if i32::try_from(*row.range.end()).is_ok() => Type::Int,
            _ => Type::Long,
        }
    }

    /// Whether the value follows from other settings, unless it is set.
    fn is_derived(self) -> bool {
        self.row.is_some_and(|row| row.derived.is_some())
    }

    pub(crate) fn get(self, config: &TopicConfig) -> String {
        match self.row {
            Some(row) if self.is_derived() => show_value(row, &row.effective(&config.options())),
            Some(row) => show_value(row, &row.get(&config.kept)),
            None => match (config.compacts, config.deletes) {
                (true, true) => "compact,delete".into(),
                (true, false) => "compact".into(),
                (false, true) => "delete".into(),
                (false, false) => String::new(),
            },
        }
    }

    /// Returns `None` if the text is no valid value.
    fn set(self, config: &mut TopicConfig, text: &str) -> Option<()> {
        if let Some(row) = self.row {
            return row.set(&mut config.kept, &parse_value(row, text)?);
        }
        config.compacts = items(text).any(|item| item == "compact");
        config.deletes = items(text).any(|item| item == "delete");
        let is_known = |item| ["compact", "delete"].contains(&item);
        items(text).all(is_known).then_some(())
    }

    /// Copies the value from another topic. Unlike `get` and `set`, this keeps it unset.
    fn copy(self, config: &mut TopicConfig, from: &TopicConfig) {
        match self.row {
            Some(row) => row
                .set(&mut config.kept, &row.get(&from.kept))
                .expect("the value is from the same field"),
            None => (config.compacts, config.deletes) = (from.compacts, from.deletes),
        }
    }
}

/// Converts a stored value to Kafka's text.
fn show_value(row: &TopicSetting, value: &Value) -> String {
    let mut spellings = row.kafka_values.iter();
    if let Some((text, _)) = spellings.find(|(_, stored)| Value::from(*stored) == *value) {
        return (*text).to_owned();
    }
    match value.as_u64() {
        Some(percent) if row.kind == SettingKind::Percent => (percent as f64 / 100.0).to_string(),
        Some(number) => number.min(i64::MAX.unsigned_abs()).to_string(),
        None => value.as_str().unwrap_or_default().to_owned(),
    }
}

/// Converts Kafka's text to a stored value.
fn parse_value(row: &TopicSetting, text: &str) -> Option<Value> {
    if let Some((_, stored)) = row.kafka_values.iter().find(|it| it.0 == text) {
        return Some((*stored).into());
    }
    let number = match row.kind {
        SettingKind::Choice(_) => {
            // A word that Kafka spells differently is refused in its stored form.
            let word = Value::from(text.to_lowercase());
            return (word == show_value(row, &word)).then_some(word);
        }
        SettingKind::Percent => {
            let ratio: f64 = text.parse().ok().filter(|it| (0.0..=1.0).contains(it))?;
            (ratio * 100.0).round() as u64
        }
        _ => text.parse().ok()?,
    };
    let clamped = number.clamp(*row.range.start(), *row.range.end());
    Some(if row.is_clamped { clamped } else { number }.into())
}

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

pub(crate) fn show_age(age: Duration) -> String {
    crate::sys::clock::millis(age).to_string()
}

impl TopicConfig {
    pub(crate) fn of(options: TopicOptions) -> Self {
        let tombstone_age = options.compaction.tombstone_age();
        let compacts = tombstone_age.is_some();
        let compaction = Compaction::ByKey(tombstone_age.unwrap_or(DEFAULT_TOMBSTONE_AGE));
        Self {
            kept: options.compaction(compaction),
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
        let mut options = self.kept;
        if !self.compacts {
            options.compaction = Compaction::Off;
        }
        if !self.deletes {
            options.retention = Retention::Forever;
        }
        options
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
            let set = setting.set(self, value);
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
                setting.inspect(|setting| setting.copy(self, defaults));
                Ok(())
            }
            (APPEND | SUBTRACT, Some(setting)) if setting.kind() == Type::List => {
                let (present, given) = (setting.get(self), value.unwrap_or_default());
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
        let own = Setting::all().map(move |setting| {
            // A value that follows from other settings was not set itself.
            let mut reset = config;
            setting.copy(&mut reset, &defaults);
            let value = setting.get(&config);
            let is_set =
                value != setting.get(&reset) || setting.is_derived() && config.kept != reset.kept;
            let source = if is_set { SOURCE_TOPIC } else { SOURCE_DEFAULT };
            entry(setting.name, setting.kind(), value, source)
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
            if let Some(setting) = Setting::find(&entry.name)
                && (entry.config_source == SOURCE_TOPIC || !setting.is_derived())
                && let Some(value) = entry.value.as_deref()
            {
                setting.set(&mut config, value);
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
        Setting::all().filter_map(move |setting| {
            let (old, new) = (before.chosen_value(setting), after.chosen_value(setting));
            let is_common = !setting.is_derived() && !setting.name.starts_with("annals.");
            (old != new || needs_all && is_common).then_some((setting.name, new))
        })
    }

    /// The value of a setting, unless it follows from others.
    fn chosen_value(&self, setting: Setting) -> Option<String> {
        // No other setting may affect the value.
        let defaults = Self::of(TopicOptions::new());
        let mut alone = defaults;
        setting.copy(&mut alone, self);
        let is_derived = setting.is_derived() && alone.kept == defaults.kept;
        (!is_derived).then(|| setting.get(&alone))
    }
}

/// The setting with this name. `None` if it is one of the fixed ones.
fn find_setting(name: &str) -> Answer<Option<Setting>> {
    let setting = Setting::find(name);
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

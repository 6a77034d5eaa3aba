//! The settings of topics, under Kafka's names.

use crate::kafka::protocol::wire::describe_configs_response::DescribeConfigsResourceResult as Entry;
use crate::storage::settings::{Compaction, Retention, SettingKind, TopicOptions, TopicSetting};
use serde_json::Value;
use std::collections::BTreeSet;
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
pub(crate) const APPEND: i8 = 2;
pub(crate) const SUBTRACT: i8 = 3;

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

impl Type {
    /// The form in which Kafka shows a value. `None` if the text is no value of this type.
    pub(crate) fn normalize(self, text: &str) -> Option<String> {
        let text = text.trim();
        Some(match self {
            Self::Boolean => text.to_lowercase().parse::<bool>().ok()?.to_string(),
            Self::String => text.to_owned(),
            Self::Int => text.parse::<i32>().ok()?.to_string(),
            Self::Long => text.parse::<i64>().ok()?.to_string(),
            // As in Java, a whole number has a fraction.
            Self::Double => format!("{:?}", text.parse::<f64>().ok()?),
            Self::List => {
                let mut seen = BTreeSet::new();
                Vec::from_iter(items(text).filter(|item| seen.insert(*item))).join(",")
            }
        })
    }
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
    pub(crate) fn set(self, config: &mut TopicConfig, text: &str) -> Option<()> {
        if let Some(row) = self.row {
            return row.set(&mut config.kept, &parse_value(row, text)?);
        }
        config.compacts = items(text).any(|item| item == "compact");
        config.deletes = items(text).any(|item| item == "delete");
        let is_known = |item| ["compact", "delete"].contains(&item);
        items(text).all(is_known).then_some(())
    }

    /// Whether a topic has another value than the `defaults`, and not only as a result of others.
    pub(crate) fn differs(self, config: &TopicConfig, defaults: &TopicConfig) -> bool {
        let mut reset = *config;
        self.copy(&mut reset, defaults);
        self.get(config) != self.get(&reset) || self.is_derived() && config.kept != reset.kept
    }

    /// Copies the value from another topic. Unlike `get` and `set`, this keeps it unset.
    pub(crate) fn copy(self, config: &mut TopicConfig, from: &TopicConfig) {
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
            let word = Value::from(text);
            return (word == show_value(row, &word)).then_some(word);
        }
        SettingKind::Percent => {
            let ratio: f64 = text.parse().ok().filter(|it| (0.0..=1.0).contains(it))?;
            (ratio * 100.0).round() as u64
        }
        // Kafka takes any negative size for no limit.
        _ if row.kafka == Some("retention.bytes") && text.parse::<i64>().ok()? < 0 => {
            return Some(Value::Null);
        }
        _ => text.parse().ok()?,
    };
    let clamped = number.clamp(*row.range.start(), *row.range.end());
    Some(if row.is_clamped { clamped } else { number }.into())
}

pub(crate) fn items(list: &str) -> impl Iterator<Item = &str> {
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
        }
    }

    pub(crate) fn options(&self) -> TopicOptions {
        let mut options = self.kept;
        if !self.compacts {
            options.compaction = Compaction::Off;
        }
        if !self.deletes {
            options.retention = Retention::Forever;
        }
        options
    }

    /// Whether `cleanup.policy` has `delete`.
    pub(crate) fn deletes(&self) -> bool {
        self.deletes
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
        // A topic without a retention can also have a policy that lacks `delete`.
        let keeps_all = |options: TopicOptions| options.retention == Retention::Forever;
        let needs_all = old.is_none_or(|old| keeps_all(old) && !keeps_all(new))
            || (before.compacts, before.deletes) != (after.compacts, after.deletes);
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

pub(crate) fn entry(name: &str, kind: Type, value: String, config_source: i8) -> Entry {
    message!(Entry {
        name: name.into(),
        value: Some(value.into()),
        config_source,
        config_type: kind as i8,
        documentation: None,
    })
}

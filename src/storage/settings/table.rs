//! The table of the settings of a topic.
//!
//! The file `topic`, the limits, Kafka's configs, the tool, the console and the levels of a cluster
//! all go by this table. They handle each value in its stored form: a JSON number, string or `null`.

use super::{Compaction, TopicOptions};
use crate::Result;
use crate::error::Reason;
use crate::record::{Compression, TimestampSource};
use crate::sys::receipt::Durability;
use SettingKind::{Bytes, Choice, Count, Millis, Percent};
use serde::Deserialize;
use serde_json::{Value, json};
use std::ops::RangeInclusive;
use std::time::Duration;

/// A setting of this level or a higher one is stored only if it differs from its default. So
/// earlier versions can read all topics that do not use it.
///
/// The other settings are always stored, in the order of the table. That must not change, because
/// the catalog of a cluster compares the texts that different versions have written.
const OPTIONAL_FROM_LEVEL: u32 = 6;

/// Kafka's number for "no limit", besides -1.
const KAFKA_MAX: &str = "9223372036854775807";

/// One setting of a topic.
///
/// This is not a stable interface. It is public only for the tool.
///
/// ```
/// let partitions = &annals::TopicSetting::ALL[0];
/// assert_eq!(partitions.get(&annals::TopicOptions::new()), 1);
/// ```
#[doc(hidden)]
#[derive(Debug)]
pub struct TopicSetting {
    access: Access,
    /// The name in the file `topic`, and in all other JSON.
    pub name: &'static str,
    /// The tool's option.
    ///
    /// `None` for the rules of the retention, which share one option.
    pub option: Option<&'static str>,
    /// The title in the console.
    pub label: &'static str,
    /// The explanation in the console and in the tool's help.
    pub meaning: &'static str,
    pub kind: SettingKind,
    /// The word that stands for `null`, if the setting can have no value.
    pub unset: Option<&'static str>,
    /// The limits of a number.
    pub range: RangeInclusive<u64>,
    /// Computes the value that applies, if the default follows from other settings.
    pub derived: Option<fn(&TopicOptions) -> Value>,
    /// The name of Kafka's config, if there is one.
    pub kafka: Option<&'static str>,
    /// Kafka's own spellings, each with its stored form. `None` is `null`.
    pub kafka_values: &'static [(&'static str, Option<&'static str>)],
    /// Whether a Kafka client's number is moved into `range`, instead of being refused.
    pub is_clamped: bool,
    /// The level of a cluster from which all brokers know the setting.
    ///
    /// A new setting needs a new level: see `cluster::types::LEVEL`.
    pub level: u32,
}

/// What the value of a [`TopicSetting`] stands for.
///
/// ```
/// assert_eq!(annals::TopicSetting::ALL[0].kind, annals::SettingKind::Count);
/// ```
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(tag = "kind", content = "choices", rename_all = "lowercase")]
pub enum SettingKind {
    Count,
    Bytes,
    Millis,
    Percent,
    /// One of these words.
    Choice(&'static [&'static str]),
}

/// Reads and writes a field of [`TopicOptions`].
#[derive(Debug)]
struct Access {
    field: &'static str,
    get: fn(&TopicOptions) -> Value,
    set: fn(&mut TopicOptions, &Value) -> Option<()>,
}

macro_rules! field {
    ($($field:ident).+) => {
        Access {
            field: stringify!($($field).+),
            get: |options| options.$($field).+.to_value(),
            set: |options, value| Field::from_value(value).map(|new| options.$($field).+ = new),
        }
    };
}

/// Makes the table. A row has the field, its kind, its level, and the columns that differ from
/// [`TopicSetting::new`].
macro_rules! rows {
    ($($($field:ident).+: $kind:expr, level $level:literal { $($column:ident: $value:expr,)* })*) => {
        &[$(TopicSetting {
            $($column: $value,)*
            ..TopicSetting::new(field!($($field).+), $kind, $level)
        }),*]
    };
}

const SETTINGS: &[TopicSetting] = rows! {
    partitions: Count, level 0 {
        name: "partitions", option: Some("partitions"), label: "Partitions",
        meaning: "The number of partitions. Records with one key go to one partition",
        range: 1..=TopicOptions::PARTITIONS_MAX as u64,
    }
    segment_bytes_max: Bytes, level 0 {
        name: "segment_bytes_max", option: Some("segment-bytes-max"), label: "Segment size",
        meaning: "A new file begins at this size. The default is at most a quarter of the retention",
        range: 4 << 10..=1 << 30,
        derived: Some(|options| options.roll_bytes().to_value()),
        kafka: Some("segment.bytes"), is_clamped: true,
    }
    segment_age_max: Millis, level 0 {
        name: "segment_age_max_ms", option: Some("segment-age-max"), label: "Segment age",
        meaning: "A new file begins at this age",
        derived: Some(|options| options.roll_age().to_value()),
        kafka: Some("segment.ms"),
    }
    batch_bytes_max: Bytes, level 0 {
        name: "batch_bytes_max", option: Some("batch-bytes-max"), label: "Largest batch",
        meaning: "Larger batches are refused, and so are larger records",
        range: TopicOptions::BATCH_BYTES_MIN as u64..=64 << 20,
        kafka: Some("max.message.bytes"), is_clamped: true,
    }
    retention.age: Millis, level 0 {
        name: "retention_ms", label: "Retention time", unset: Some("forever"),
        meaning: "Older segments are deleted",
        kafka: Some("retention.ms"), kafka_values: &[("-1", None), (KAFKA_MAX, None)],
    }
    retention.bytes: Bytes, level 0 {
        name: "retention_bytes", label: "Retention size", unset: Some("unlimited"),
        meaning: "Beyond this size, a partition deletes its oldest segments",
        kafka: Some("retention.bytes"), kafka_values: &[("-1", None), (KAFKA_MAX, None)],
    }
    compaction: Millis, level 0 {
        name: "compaction_tombstones_ms", option: Some("compaction"), label: "Compaction",
        meaning: "Keeps only the last record of each key, and tombstones for this time",
        unset: Some("off"),
        kafka: Some("delete.retention.ms"),
    }
    compaction_lag_max: Millis, level 0 {
        name: "compaction_lag_max_ms", option: Some("compaction-lag-max"), label: "Compaction lag",
        meaning: "Replaced and deleted records are erased after this time. The default with \
                  compaction is 7 days",
        unset: Some("unlimited"),
        derived: Some(|options| options.compaction_lag().to_value()),
        kafka: Some("max.compaction.lag.ms"), kafka_values: &[(KAFKA_MAX, None), ("-1", None)],
    }
    compaction_lag_min: Millis, level 3 {
        name: "compaction_lag_min_ms", option: Some("compaction-lag-min"),
        label: "Compaction delay", unset: Some("none"),
        meaning: "A record replaces earlier ones only after this time",
        kafka: Some("min.compaction.lag.ms"), kafka_values: &[("0", None)],
    }
    compaction_dirty_percent: Percent, level 3 {
        name: "compaction_dirty_percent", option: Some("compaction-dirty-percent"),
        label: "Compaction threshold",
        meaning: "A compaction begins when this percentage of the log is new",
        kafka: Some("min.cleanable.dirty.ratio"),
    }
    kafka_compression: Choice(&["none", "gzip", "snappy", "lz4", "zstd"]), level 3 {
        name: "kafka_compression", option: Some("kafka-compression"), label: "Compression",
        meaning: "The codec in which the batches of Kafka's clients are stored. `producer` keeps \
                  them as they are sent",
        unset: Some("producer"),
        kafka: Some("compression.type"),
        kafka_values: &[("producer", None), ("uncompressed", Some("none"))],
    }
    timestamps: Choice(&["producer", "append"]), level 0 {
        name: "timestamps", option: Some("timestamps"), label: "Timestamps",
        meaning: "Whether the producer or the append sets the time of a record",
        kafka: Some("message.timestamp.type"),
        kafka_values: &[("CreateTime", Some("producer")), ("LogAppendTime", Some("append"))],
    }
    durability: Choice(&["written", "durable"]), level 0 {
        name: "durability", option: Some("durability"), label: "Durability",
        meaning: "The level at which a record is acknowledged, unless its producer sets another",
        kafka: Some("annals.durability"),
    }
    read_level: Choice(&["written", "durable"]), level 0 {
        name: "read_level", option: Some("read-level"), label: "Read level",
        meaning: "The level that a record needs before it is read",
        kafka: Some("annals.read.level"),
    }
};

impl TopicSetting {
    /// All settings, in the order in which they are stored and shown.
    pub const ALL: &[Self] = SETTINGS;

    /// The defaults of a row. An age is at least a second, and a shorter one is rounded up.
    const fn new(access: Access, kind: SettingKind, level: u32) -> Self {
        Self {
            access,
            name: "",
            option: None,
            label: "",
            meaning: "",
            kind,
            unset: None,
            range: match kind {
                Millis => 1000..=u64::MAX,
                Percent => 0..=100,
                Count | Bytes | Choice(_) => 0..=u64::MAX,
            },
            derived: None,
            kafka: None,
            kafka_values: &[],
            is_clamped: matches!(kind, Millis),
            level,
        }
    }

    /// The stored value.
    pub fn get(&self, options: &TopicOptions) -> Value {
        (self.access.get)(options)
    }

    /// The value that applies, also if the setting is not set.
    pub fn effective(&self, options: &TopicOptions) -> Value {
        self.derived.unwrap_or(self.access.get)(options)
    }

    /// Changes the value. Returns `None` if it does not fit into the field.
    ///
    /// The limits are checked when a topic gets the options.
    #[must_use]
    pub fn set(&self, options: &mut TopicOptions, value: &Value) -> Option<()> {
        (self.access.set)(options, value)
    }

    /// Whether the value differs from the default.
    pub(crate) fn is_set(&self, options: &TopicOptions) -> bool {
        self.get(options) != self.get(&TopicOptions::new())
    }

    /// Whether the file of a topic with these options has the setting.
    pub(super) fn is_stored(&self, options: &TopicOptions) -> bool {
        self.level < OPTIONAL_FROM_LEVEL || self.is_set(options)
    }

    pub(super) fn ensure_in_range(&self, options: &TopicOptions) -> Result<()> {
        let number = self.get(options).as_u64();
        let Some(number) = number.filter(|number| !self.range.contains(number)) else {
            return Ok(());
        };
        let unit = if self.kind == Millis { " ms" } else { "" };
        let limits = match (self.range.start(), self.range.end()) {
            (least, &u64::MAX) => format!("at least {least}{unit}"),
            (least, most) => format!("between {least} and {most}{unit}"),
        };
        let field = self.access.field;
        let error = error!(
            InvalidInput,
            "{field} is {number}{unit}: it must be {limits}"
        );
        Err(error.because(match field {
            "partitions" => Reason::InvalidPartitions,
            _ => Reason::InvalidSetting,
        }))
    }
}

/// The type of a field of [`TopicOptions`], which converts to and from its stored form.
trait Field: Sized {
    fn to_value(self) -> Value;
    fn from_value(value: &Value) -> Option<Self>;
}

macro_rules! fields_by_serde {
    ($($type:ty),*) => {$(
        impl Field for $type {
            fn to_value(self) -> Value {
                json!(self)
            }

            fn from_value(value: &Value) -> Option<Self> {
                Self::deserialize(value).ok()
            }
        }
    )*};
}

fields_by_serde!(u8, u32, u64, Compression, Durability, TimestampSource);

impl Field for Duration {
    fn to_value(self) -> Value {
        u64::try_from(self.as_millis()).unwrap_or(u64::MAX).into()
    }

    fn from_value(value: &Value) -> Option<Self> {
        value.as_u64().map(Self::from_millis)
    }
}

impl<T: Field> Field for Option<T> {
    fn to_value(self) -> Value {
        self.map_or(Value::Null, T::to_value)
    }

    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Null => Some(None),
            value => T::from_value(value).map(Some),
        }
    }
}

impl Field for Compaction {
    fn to_value(self) -> Value {
        self.tombstone_age().to_value()
    }

    fn from_value(value: &Value) -> Option<Self> {
        Some(Option::from_value(value)?.map_or(Self::Off, Self::ByKey))
    }
}

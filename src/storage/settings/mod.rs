//! The settings of a topic: their fields, defaults and limits, and the form in which they are
//! stored.
//!
//! To add a setting, add a field with its default and its setter to [`TopicOptions`], and a row to
//! the [`table`].

mod table;

pub use table::{SettingKind, TopicSetting};

use crate::Result;
use crate::error::Reason;
use crate::record::{Compression, TimestampSource};
use crate::storage::shard_map::ShardMap;
use crate::sys::receipt::Durability;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const DEFAULT_SEGMENT_BYTES: u64 = 64 << 20;
const DEFAULT_SEGMENT_AGE: Duration = Duration::from_secs(7 * 86_400);
const DEFAULT_COMPACTION_LAG: Duration = Duration::from_secs(7 * 86_400);
/// The smallest segment size that is derived from a retention by size. It has a minimum because
/// each segment costs syncs.
const DERIVED_SEGMENT_BYTES_MIN: u64 = 16 << 10;

/// The first line of the stored form, without the version.
const TITLE: &str = "annals topic ";
const VERSION: u32 = 2;

/// The settings of a topic, for [`Broker::create_topic`](crate::Broker::create_topic).
///
/// ```
/// use annals::{BrokerOptions, Retention, TopicOptions};
/// use std::time::Duration;
///
/// let broker = BrokerOptions::new().open_in_memory()?;
/// let a_week = Retention::Age(Duration::from_secs(7 * 86_400));
/// let options = TopicOptions::new().partitions(3).retention(a_week);
/// let orders = broker.create_topic("orders", options)?;
/// assert_eq!(orders.options().retention, a_week);
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicOptions {
    /// The number of partitions.
    pub partitions: u32,
    /// The size in bytes at which a segment is complete, if it was set.
    ///
    /// [`TopicOptions::roll_bytes`] is the size that applies.
    pub segment_bytes_max: Option<u64>,
    /// The age at which a segment is complete, if it was set.
    ///
    /// [`TopicOptions::roll_age`] is the age that applies.
    pub segment_age_max: Option<Duration>,
    /// The size of the largest batch, in bytes.
    pub batch_bytes_max: u32,
    /// How long records are kept.
    pub retention: Retention,
    /// Whether only the last record of each key is kept.
    pub compaction: Compaction,
    /// How long replaced or deleted records may stay in the files, if set.
    ///
    /// [`TopicOptions::compaction_lag`] is the time that applies.
    pub compaction_lag_max: Option<Duration>,
    /// The age from which a record replaces earlier ones, if set.
    pub compaction_lag_min: Option<Duration>,
    /// The percentage of new bytes in the log at which a compaction begins.
    pub compaction_dirty_percent: u8,
    /// The codec in which the Kafka server stores its clients' batches, if set.
    pub kafka_compression: Option<Compression>,
    /// Which timestamps records get.
    pub timestamps: TimestampSource,
    /// The level that receipts wait for.
    pub durability: Durability,
    /// The level that a record needs before a reader returns it.
    pub read_level: Durability,
}

impl Default for TopicOptions {
    fn default() -> Self {
        Self {
            partitions: 1,
            segment_bytes_max: None,
            segment_age_max: None,
            batch_bytes_max: 1 << 20,
            retention: Retention::Forever,
            compaction: Compaction::Off,
            compaction_lag_max: None,
            compaction_lag_min: None,
            compaction_dirty_percent: 50,
            kafka_compression: None,
            timestamps: TimestampSource::Producer,
            durability: Durability::Durable,
            read_level: Durability::Durable,
        }
    }
}

impl TopicOptions {
    /// The largest number of partitions that a topic can have.
    pub const PARTITIONS_MAX: u32 = 100_000;

    /// The smallest value of `batch_bytes_max`.
    pub(crate) const BATCH_BYTES_MIN: u32 = 1 << 10;

    /// The default options: one partition, records kept for ever, and durable appends.
    ///
    #[doc = example!()]
    /// let options = TopicOptions::new();
    /// assert_eq!((options.partitions, options.retention), (1, Retention::Forever));
    #[doc = example!(end)]
    pub fn new() -> Self {
        Self::default()
    }

    setters! {
        /// How many partitions the topic has.
        ///
        /// The default is 1, and the limit is 100,000.
        ///
        /// Records with the same key go to the same partition, and keep their order. A group can
        /// have as many working members as there are partitions. More can be added later, but none
        /// can be taken away.
        ///
        #[doc = setter_example!(broker)]
        /// let orders = broker.create_topic("orders", TopicOptions::new().partitions(3))?;
        /// assert_eq!(orders.partition_count(), 3);
        #[doc = example!(end)]
        #[doc(alias = "num.partitions")]
        partitions: u32 => partitions;

        /// The size in bytes at which a partition begins a new file.
        ///
        /// The size must be between 4 KiB and 1 GiB. The default is 64 MiB, or less if a limit
        /// needs that: a quarter of a [`Retention::Bytes`], and a quarter of the partition's share
        /// of [`disk_bytes_max`](crate::BrokerOptions::disk_bytes_max).
        ///
        #[doc = setter_example!(broker)]
        /// let options = TopicOptions::new().segment_bytes_max(4096);
        /// let log = broker.create_topic("photos", options)?.partition(0)?;
        /// log.append([Record::new(&[0; 3000])]).wait()?;
        /// log.append([Record::new(&[0; 3000])]).wait()?;
        /// assert_eq!(log.stats()?.segment_count, 2);
        #[doc = example!(end)]
        #[doc(alias = "segment.bytes")]
        segment_bytes_max: u64 => segment_bytes_max;

        /// The age at which a partition begins a new file.
        ///
        /// The default is 7 days. The age must be at least a second.
        ///
        /// Only complete files are deleted, so records may stay this much longer than their
        /// retention says. If the age of the retention is shorter, a new file begins at that age.
        ///
        #[doc = setter_example!()]
        /// // To erase records within 30 days: 29 days of retention, and one for the file.
        /// let day = Duration::from_secs(86_400);
        /// let options = TopicOptions::new()
        ///     .retention(Retention::Age(29 * day))
        ///     .segment_age_max(day);
        #[doc = example!(end)]
        #[doc(alias = "segment.ms")]
        segment_age_max: Duration => segment_age_max;

        /// The size in bytes of the largest batch, as it is stored.
        ///
        /// The default is 1 MiB. The size must be between 1 KiB and 64 MiB.
        ///
        #[doc = setter_example!(broker)]
        /// let options = TopicOptions::new().batch_bytes_max(1024);
        /// let log = broker.create_topic("notes", options)?.partition(0)?;
        /// let error = log.append([Record::new(&[0; 2000])]).wait().unwrap_err();
        /// assert_eq!(error.kind(), ErrorKind::TooLarge);
        #[doc = example!(end)]
        #[doc(alias = "max.message.bytes")]
        batch_bytes_max: u32 => batch_bytes_max;

        /// How long records are kept.
        ///
        /// The default is for ever.
        ///
        #[doc = setter_example!()]
        /// // Each partition keeps its last gigabyte.
        /// let options = TopicOptions::new().retention(Retention::Bytes(1 << 30));
        #[doc = example!(end)]
        #[doc(alias = "retention.ms")]
        #[doc(alias = "retention.bytes")]
        retention: Retention => retention;

        /// Whether only the last record of each key is kept.
        ///
        /// The default is that all records stay.
        ///
        #[doc = setter_example!()]
        /// // Only the last price of each product matters. Readers have a day to see that a product
        /// // was deleted.
        /// let day = Duration::from_secs(86_400);
        /// let options = TopicOptions::new().compaction(Compaction::ByKey(day));
        #[doc = example!(end)]
        #[doc(alias = "cleanup.policy")]
        compaction: Compaction => compaction;

        /// How long a replaced or deleted record may stay in the files.
        ///
        /// After this time a compaction begins, even if little has changed or the partition is not
        /// used. It includes the last segment, and records that
        /// [`delete_records`](crate::Partition::delete_records) has left at the start of a file.
        /// Allow for the time that it takes to read the partition. A tombstone itself, with its
        /// key, stays for the time of [`Compaction::ByKey`] after that.
        ///
        /// The default is 7 days for a topic that is compacted by key, and no limit for others. The
        /// time must be at least a second. [`Partition::compact`](crate::Partition::compact) does
        /// the same at once.
        ///
        #[doc = setter_example!()]
        /// // The address of a customer is erased two days after the tombstone at the latest.
        /// let day = Duration::from_secs(86_400);
        /// let options = TopicOptions::new()
        ///     .compaction(Compaction::ByKey(day))
        ///     .compaction_lag_max(2 * day);
        #[doc = example!(end)]
        #[doc(alias = "max.compaction.lag.ms")]
        compaction_lag_max: Duration => compaction_lag_max;

        /// The age from which a record replaces earlier ones.
        ///
        /// A reader that is less than this behind sees every change of a key. By default there is
        /// no such time. It must be at least a second, and at most `compaction_lag_max`, whose
        /// default grows to twice this time. [`Partition::compact`](crate::Partition::compact)
        /// does not wait for it.
        ///
        #[doc = setter_example!()]
        /// // The history of each price is complete for the last day.
        /// let day = Duration::from_secs(86_400);
        /// let options = TopicOptions::new()
        ///     .compaction(Compaction::ByKey(day))
        ///     .compaction_lag_min(day);
        #[doc = example!(end)]
        #[doc(alias = "min.compaction.lag.ms")]
        compaction_lag_min: Duration => compaction_lag_min;

        /// The percentage of new bytes in the log at which a compaction begins.
        ///
        /// The default is 50. A lower value keeps the log smaller, and rewrites it more often. Only
        /// complete segments count.
        ///
        #[doc = setter_example!()]
        /// let options = TopicOptions::new()
        ///     .compaction(Compaction::ByKey(Duration::from_secs(86_400)))
        ///     .compaction_dirty_percent(10);
        #[doc = example!(end)]
        #[doc(alias = "min.cleanable.dirty.ratio")]
        compaction_dirty_percent: u8 => compaction_dirty_percent;

        /// The codec in which the Kafka server stores the batches of its clients.
        ///
        /// By default, a batch stays as its client has sent it. With a codec, the server compresses
        /// each batch again that has another one, unless that would make it larger. Producers of
        /// this process have their own [`compression`](crate::ProducerOptions::compression).
        ///
        #[doc = setter_example!()]
        /// let options = TopicOptions::new().kafka_compression(Compression::Zstd);
        #[doc = example!(end)]
        #[doc(alias = "compression.type")]
        kafka_compression: Compression => kafka_compression;

        /// Which timestamps records get.
        ///
        /// The default is [`TimestampSource::Producer`].
        ///
        #[doc = setter_example!()]
        /// // The records come from devices whose clocks may be wrong.
        /// let options = TopicOptions::new().timestamps(TimestampSource::Append);
        #[doc = example!(end)]
        #[doc(alias = "message.timestamp.type")]
        timestamps: TimestampSource => timestamps;

        /// The level that receipts wait for, unless a producer sets its own.
        ///
        /// The default is [`Durability::Durable`].
        ///
        #[doc = setter_example!(broker)]
        /// let options = TopicOptions::new().durability(Durability::Written);
        /// let log = broker.create_topic("clicks", options)?.partition(0)?;
        /// log.append([Record::new("home")]).wait()?; // does not wait for the disk
        /// assert_eq!((log.log_end_offset(), log.durable_offset()), (1, 0));
        #[doc = example!(end)]
        #[doc(alias = "acks")]
        durability: Durability => durability;

        /// The level that a record needs before [`Partition::read`](crate::Partition::read) returns
        /// it.
        ///
        /// The default is [`Durability::Durable`]: a record that was returned is never lost.
        ///
        /// Consumers use it, too, unless they set a
        /// [`read_level`](crate::ConsumerOptions::read_level).
        ///
        #[doc = setter_example!(broker)]
        /// let options = TopicOptions::new().read_level(Durability::Written);
        /// let log = broker.create_topic("clicks", options)?.partition(0)?;
        /// log.append_with(Durability::Written, [Record::new("home")]).wait()?;
        /// assert_eq!(log.read(0).next().unwrap()?.len(), 1);
        /// assert_eq!(log.durable_offset(), 0); // reading has not caused a sync
        #[doc = example!(end)]
        read_level: Durability => read_level;
    }

    /// The size in bytes at which a partition begins a new segment.
    ///
    /// If `segment_bytes_max` is not set, the broker's `disk_bytes_max` can lower this further.
    pub fn roll_bytes(&self) -> u64 {
        // Only whole segments are deleted, so they have to be small relative to the retention.
        let Retention { age: _, bytes } = self.retention;
        let quarter = bytes.map_or(u64::MAX, |bytes| bytes / 4);
        let derived = quarter.clamp(DERIVED_SEGMENT_BYTES_MIN, DEFAULT_SEGMENT_BYTES);
        self.segment_bytes_max.unwrap_or(derived)
    }

    /// The time after which replaced and deleted records are erased, if any.
    pub fn compaction_lag(&self) -> Option<Duration> {
        let twice_lag_min = self
            .compaction_lag_min
            .unwrap_or_default()
            .saturating_mul(2);
        let default = DEFAULT_COMPACTION_LAG.max(twice_lag_min);
        let default = (self.compaction != Compaction::Off).then_some(default);
        self.compaction_lag_max.or(default)
    }

    /// Whether records can be removed because of their age or the size of the partition.
    pub(crate) fn removes_records(&self) -> bool {
        self.retention != Retention::Forever || self.compaction_lag().is_some()
    }

    /// The age at which a partition begins a new segment.
    ///
    /// Only whole segments are deleted, so this is never longer than the age of the retention.
    pub fn roll_age(&self) -> Duration {
        let age = self.segment_age_max.unwrap_or(DEFAULT_SEGMENT_AGE);
        age.min(self.retention.age().unwrap_or(Duration::MAX))
    }

    /// The shortest age at which something is deleted.
    pub(crate) fn shortest_age(&self) -> Option<Duration> {
        let ages = [self.retention.age(), self.compaction.tombstone_age()];
        ages.into_iter().flatten().min()
    }

    /// Refuses a setting that is outside of its limits.
    pub(crate) fn check(&self) -> Result<()> {
        for setting in TopicSetting::ALL {
            setting.ensure_in_range(self)?;
        }
        if (self.compaction_lag_max).is_some_and(|max| self.compaction_lag_min > Some(max)) {
            let error = error!(
                InvalidInput,
                "compaction_lag_min must not be longer than compaction_lag_max"
            );
            return Err(error.because(Reason::InvalidSetting));
        }
        Ok(())
    }

    /// The options that differ from `other`: their names in the topic's file, and both values.
    pub(crate) fn differences(self, other: Self) -> Vec<(&'static str, String, String)> {
        // Compare the stored form, because a topic keeps its durations only in milliseconds.
        let show = |value| match value {
            Value::Null => "none".to_owned(),
            Value::String(text) => text,
            number => number.to_string(),
        };
        let all = TopicSetting::ALL.iter();
        all.filter(|it| it.get(&self) != it.get(&other))
            .map(|it| (it.name, show(it.get(&self)), show(it.get(&other))))
            .collect()
    }
}

/// The configs that Kafka's clients have set for a topic, as texts under Kafka's names.
///
/// Only the Kafka server interprets them. Where they contradict the options, the options count.
pub(crate) type KafkaConfigs = Arc<BTreeMap<String, String>>;

/// All that the file `topic` says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TopicDefinition {
    pub(crate) id: u128,
    pub(crate) options: TopicOptions,
    pub(crate) kafka_configs: KafkaConfigs,
    /// A broker that works alone keeps this for the cluster that it may found.
    pub(crate) shards: ShardMap,
}

impl TopicDefinition {
    pub(crate) fn new(id: u128, options: TopicOptions) -> Self {
        Self {
            id,
            options,
            kafka_configs: KafkaConfigs::default(),
            shards: ShardMap::default(),
        }
    }

    /// Changes the options for the program or the tool, and drops the configs that this replaces.
    pub(crate) fn set_options(&mut self, new: TopicOptions) {
        /// Kafka's policy decides which of the others apply, so they are replaced together.
        const CLEANUP: [&str; 4] = [
            "cleanup.policy",
            "delete.retention.ms",
            "retention.bytes",
            "retention.ms",
        ];
        let old = std::mem::replace(&mut self.options, new);
        let changed = TopicSetting::ALL
            .iter()
            .filter(|it| it.get(&old) != it.get(&new));
        let mut replaced = Vec::from_iter(changed.filter_map(|it| it.kafka));
        if replaced.iter().any(|name| CLEANUP.contains(name)) {
            replaced.extend(CLEANUP);
        }
        Arc::make_mut(&mut self.kafka_configs).retain(|name, _| !replaced.contains(&name.as_str()));
    }

    /// The shard that has a partition, if the broker is in a cluster.
    pub(crate) fn shard_of(&self, partition: u32) -> u32 {
        self.shards.shard_of(self.id, partition)
    }

    /// The partitions that belong to a shard.
    #[cfg(feature = "cluster")]
    pub(crate) fn partitions_in(&self, shard: u32) -> impl Iterator<Item = u32> {
        (0..self.options.partitions).filter(move |partition| self.shard_of(*partition) == shard)
    }

    /// The content of the file `topic`. `docs/format.md` describes it.
    pub(crate) fn to_text(&self) -> String {
        let stored = StoredTopic {
            id: format!("{:032x}", self.id),
            settings: self.options,
            kafka_configs: self.kafka_configs.clone(),
            shard_counts: self.shards.clone(),
        };
        let json = serde_json::to_string_pretty(&stored).expect("numbers and names fit into JSON");
        with_checksum(&format!("{TITLE}{VERSION}\n{json}\n"))
    }

    /// Reads what `to_text` has written.
    ///
    /// # Errors
    /// - `Corrupt`: the text is damaged.
    /// - `Unsupported`: another version of annals has written it.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self> {
        let text = str::from_utf8(bytes).unwrap_or_default();
        let (title, rest) = text.split_once('\n').unwrap_or_default();
        let version = title
            .strip_prefix(TITLE)
            .and_then(|it| it.parse::<u32>().ok());
        // Check the version first: another version may compute the checksum differently.
        if let Some(version) = version.filter(|version| *version != VERSION) {
            bail!(
                Unsupported,
                "the file has version {version}, and this version of annals knows version {VERSION}"
            );
        }
        let (json, _) = rest.rsplit_once("crc32 ").unwrap_or_default();
        if version.is_none() || with_checksum(&format!("{title}\n{json}")) != text {
            bail!(Corrupt, "the file is damaged");
        }
        // The checksum is right, so what cannot be understood is from a later version.
        let unknown = |reason: &dyn std::fmt::Display| {
            error!(
                Unsupported,
                "the file has settings that this version of annals does not know: {reason}"
            )
        };
        let stored: StoredTopic = serde_json::from_str(json).map_err(|error| unknown(&error))?;
        let id = u128::from_str_radix(&stored.id, 16).map_err(|error| unknown(&error))?;
        let (options, shards) = (stored.settings, stored.shard_counts);
        options.check().map_err(|error| unknown(&error))?;
        if !shards.is_valid(options.partitions) {
            return Err(unknown(&"`shard_counts` is out of range"));
        }
        Ok(Self {
            id,
            options,
            kafka_configs: stored.kafka_configs,
            shards,
        })
    }
}

fn with_checksum(text: &str) -> String {
    format!("{text}crc32 {:08x}\n", crc32fast::hash(text.as_bytes()))
}

/// How long records are kept.
///
/// A retention is a set of rules. Whole segments are deleted, the oldest first, as soon as one of
/// the rules says so.
///
/// ```
/// use annals::{Retention, TopicOptions};
/// use std::time::Duration;
///
/// let week = Duration::from_secs(7 * 86_400);
/// let retention = Retention::Age(week).or(Retention::Bytes(1 << 30));
/// let options = TopicOptions::new().retention(retention);
/// assert_eq!(options.retention.age(), Some(week));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    pub(crate) age: Option<Duration>,
    pub(crate) bytes: Option<u64>,
}

// The rules are written like the variants of an enum, as those of `Compaction` are. An enum would
// need a variant for each combination of rules.
#[allow(non_snake_case, non_upper_case_globals)]
impl Retention {
    /// Nothing is deleted. This is the default.
    pub const Forever: Self = Self {
        age: None,
        bytes: None,
    };

    /// A segment is deleted when its last record is older than this.
    ///
    /// The time while the log is closed counts as well, up to a limit for each restart. The limit
    /// is a quarter of this age, or of the time for which tombstones stay if that is shorter, and
    /// at least a second. So setting the system clock forward does not expire fresh records. While
    /// the computer sleeps, records do not become older. To count all of this time, use
    /// [`Clock::trust_time_of_day`](crate::Clock::trust_time_of_day).
    #[doc(alias = "retention.ms")]
    pub const fn Age(age: Duration) -> Self {
        Self {
            age: Some(age),
            ..Self::Forever
        }
    }

    /// A segment is deleted if the partition keeps this many bytes without it.
    #[doc(alias = "retention.bytes")]
    pub const fn Bytes(bytes: u64) -> Self {
        Self {
            bytes: Some(bytes),
            ..Self::Forever
        }
    }

    /// Short for `Retention::Age(age).or(Retention::Bytes(bytes))`.
    pub fn AgeOrBytes(age: Duration, bytes: u64) -> Self {
        Self::Age(age).or(Self::Bytes(bytes))
    }

    /// A segment is deleted as soon as `self` or `other` would delete it.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            age: self.age.into_iter().chain(other.age).min(),
            bytes: self.bytes.into_iter().chain(other.bytes).min(),
        }
    }

    /// The age at which records are deleted, if there is one.
    pub fn age(self) -> Option<Duration> {
        self.age
    }

    /// The size in bytes that the log keeps at least, if there is one.
    pub fn bytes(self) -> Option<u64> {
        self.bytes
    }
}

/// Whether a record is removed when a later record has the same key.
///
/// ```
/// use annals::{BrokerOptions, Compaction, Record, TopicOptions};
/// use std::time::Duration;
///
/// let broker = BrokerOptions::new().open_in_memory()?;
/// let a_day = Duration::from_secs(86_400);
/// let options = TopicOptions::new().compaction(Compaction::ByKey(a_day));
/// let prices = broker.create_topic("prices", options)?;
/// prices.partition(0)?.append([Record::new("42").key("apple")]).wait()?;
///
/// // A record without a key is refused.
/// assert!(prices.partition(0)?.append([Record::new("42")]).wait().is_err());
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Compaction {
    /// All records stay until the [`Retention`] deletes them.
    #[default]
    Off,
    /// Only the last record of each key stays.
    ///
    /// The [`Retention`] can delete that record, too. By default, earlier records are removed when
    /// half of the log is not compacted yet, and after
    /// [`compaction_lag_max`](TopicOptions::compaction_lag_max) at the latest. A partition with a
    /// damaged record is not compacted until it is repaired.
    ///
    /// A record without a value, a tombstone, deletes its key. It stays for at least this time, so
    /// that readers see it. A reader that begins at the start of the log ends with the last value
    /// of each key. If it is so slow that it would miss a tombstone, it gets
    /// [`OutOfRange`](crate::ErrorKind::OutOfRange) and has to begin again. Consumers do that by
    /// themselves: see [`reset_below_start`](crate::ConsumerOptions::reset_below_start). They emit
    /// a `tracing` warning then. A group stores what the check needs with its offsets, so it also
    /// works after a rebalance or a restart. The check starts over when a consumer seeks forward or
    /// a [`Reader`](crate::Reader) is moved. After a restart or in another process less is known,
    /// and a reader may have to begin again although it has missed none.
    ///
    /// Until `compaction_lag_max` has passed, the last segment is not compacted. A new file is
    /// written before the old ones are removed, which takes space for a moment. Small files are
    /// merged unless records are deleted by their age.
    ///
    /// Records without a key are refused. Those that were there before stay.
    #[doc(alias = "compact")]
    #[doc(alias = "delete.retention.ms")]
    ByKey(Duration),
}

impl Compaction {
    /// How long tombstones stay at least. `None` without compaction.
    ///
    #[doc = example!()]
    /// let day = Duration::from_secs(86_400);
    /// assert_eq!(Compaction::ByKey(day).tombstone_age(), Some(day));
    #[doc = example!(end)]
    pub fn tombstone_age(self) -> Option<Duration> {
        match self {
            Self::ByKey(age) => Some(age),
            Self::Off => None,
        }
    }
}

/// The JSON in the file `topic`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredTopic {
    id: String,
    #[serde(serialize_with = "write_settings", deserialize_with = "read_settings")]
    settings: TopicOptions,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    kafka_configs: KafkaConfigs,
    #[serde(default, skip_serializing_if = "ShardMap::is_initial")]
    shard_counts: ShardMap,
}

fn write_settings<S: Serializer>(options: &TopicOptions, to: S) -> Result<S::Ok, S::Error> {
    let stored = TopicSetting::ALL.iter().filter(|it| it.is_stored(options));
    to.collect_map(stored.map(|setting| (setting.name, setting.get(options))))
}

/// A setting that the file lacks has its default.
fn read_settings<'de, D: Deserializer<'de>>(from: D) -> Result<TopicOptions, D::Error> {
    let mut options = TopicOptions::new();
    for (name, value) in Map::deserialize(from)? {
        let setting = TopicSetting::ALL.iter().find(|it| it.name == name);
        setting
            .and_then(|setting| setting.set(&mut options, &value))
            .ok_or_else(|| de::Error::custom(format_args!("`{name}` is {value}")))?;
    }
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    /// Brokers of different versions compare this text, so a new setting must not appear in it.
    #[test]
    fn the_text_of_a_default_topic_stays_the_same() {
        let text = TopicDefinition::new(42, TopicOptions::new()).to_text();
        assert!(text.ends_with("crc32 d9bee11a\n"), "{text}");
    }

    #[test]
    fn each_row_has_its_names() {
        for setting in TopicSetting::ALL {
            let texts = [setting.name, setting.label, setting.meaning];
            assert!(!texts.contains(&""), "{setting:?}");
        }
    }

    /// This names all fields, so it fails if a new one has no row in the table.
    #[test]
    fn settings_come_back_from_their_text() {
        let age = Duration::from_secs(3600);
        let all_set = TopicOptions {
            partitions: 7,
            segment_bytes_max: Some(DEFAULT_SEGMENT_BYTES),
            segment_age_max: Some(2 * age),
            batch_bytes_max: 5000,
            retention: Retention {
                age: Some(3 * age),
                bytes: Some(2),
            },
            compaction: Compaction::ByKey(age),
            compaction_lag_max: Some(4 * age),
            compaction_lag_min: Some(age),
            compaction_dirty_percent: 7,
            kafka_compression: Some(Compression::Lz4),
            timestamps: TimestampSource::Append,
            durability: Durability::Written,
            read_level: Durability::Written,
        };
        for options in [TopicOptions::new(), all_set] {
            let topic = TopicDefinition::new(u128::MAX, options);
            let parsed = TopicDefinition::parse(topic.to_text().as_bytes());
            assert_eq!(parsed.unwrap(), topic);
        }
    }

    #[test]
    fn the_longest_shard_map_fits_into_the_file() {
        use crate::storage::shard_map::SHARD_COUNT_MAX;
        let count = TopicOptions::PARTITIONS_MAX;
        let mut topic = TopicDefinition::new(7, TopicOptions::new().partitions(count));
        let before: Vec<_> = (0..100).map(|it| topic.shard_of(it)).collect();
        for shard_count in 1..=SHARD_COUNT_MAX {
            let first = count - 1 - SHARD_COUNT_MAX + shard_count;
            topic.shards.spread_from(first, shard_count);
        }
        assert!((0..100).map(|it| topic.shard_of(it)).eq(before));
        let text = topic.to_text();
        // The rest is for the longest settings.
        assert!(text.len() < 3000, "{text}");
        assert_eq!(TopicDefinition::parse(text.as_bytes()).unwrap(), topic);
    }

    #[test]
    fn the_stricter_rule_of_two_retentions_counts() {
        let [short, long] = [1, 2].map(Duration::from_secs);
        let retention = Retention::AgeOrBytes(short, 9).or(Retention::AgeOrBytes(long, 5));
        assert_eq!((retention.age(), retention.bytes()), (Some(short), Some(5)));
        assert_eq!(retention.or(Retention::Forever), retention);
    }

    #[test]
    fn damage_and_later_versions_are_told_apart() {
        let text = TopicDefinition::new(42, TopicOptions::new()).to_text();
        let kind = |text: &[u8]| TopicDefinition::parse(text).unwrap_err().kind();
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            let expected = if at == TITLE.len() {
                ErrorKind::Unsupported
            } else {
                ErrorKind::Corrupt
            };
            assert_eq!(kind(&bytes), expected, "byte {at}");
            let cut = &text.as_bytes()[..at];
            assert_eq!(kind(cut), ErrorKind::Corrupt, "{at} bytes");
        }
        let (body, _) = text.rsplit_once("crc32").unwrap();
        for (old, new) in [
            (r#""partitions": 1"#, r#""partitions": 1, "colour": "blue""#),
            (r#""partitions": 1"#, r#""partitions": 4000000"#),
            (r#""producer""#, r#""broker""#),
            (r#""id""#, r#""shard_counts": {"0": 0}, "id""#),
            (r#""id""#, r#""shard_counts": {"0": 101}, "id""#),
            (r#""id""#, r#""shard_counts": {"1": 4}, "id""#),
        ] {
            let later = with_checksum(&body.replace(old, new));
            assert_eq!(kind(later.as_bytes()), ErrorKind::Unsupported, "{new}");
        }
    }
}

//! The last value of each key of a topic, in memory.

mod part;

use crate::broker::partition::{Freshness, Partition, TRANSACTION_WAIT};
use crate::broker::topic::Topic;
use crate::broker::typed::TypedTopic;
use crate::record::RecordRef;
use crate::{Error, Result};
use part::{Part, Progress, Update};
use std::time::Duration;

/// The last value of each key of a topic, in memory.
///
/// [`update`](Table::update) applies the records that were stored since the last call. Between two
/// updates, the table does not change. A record without a value removes its key. After an
/// update, the table has each transaction completely or not at all.
///
/// ```
/// use annals::{BrokerOptions, Compaction, Record, Table, TopicOptions};
/// use std::time::Duration;
///
/// let broker = BrokerOptions::new().open_in_memory()?;
/// let a_day = Duration::from_secs(86_400);
/// let topic = broker.create_topic("prices", TopicOptions::new().compaction(Compaction::ByKey(a_day)))?;
/// let producer = broker.producer().build()?;
/// producer.send(&topic, Record::new("40").key("apple"))?;
/// producer.send(&topic, Record::new("42").key("apple"))?;
///
/// let mut prices = Table::open(&topic)?;
/// assert_eq!(prices.latest("apple"), Some(&b"42"[..]));
///
/// producer.send(&topic, Record::tombstone().key("apple"))?;
/// prices.update()?;
/// assert_eq!(prices.latest("apple"), None);
/// # Ok::<(), annals::Error>(())
/// ```
///
/// The values are bytes, or [events of your own type](Table::open_typed).
///
/// The topic need not be [compacted](crate::Compaction). If it is, it takes little space, and a
/// table loads quickly after a restart. Records without a key are left out. All values have to fit
/// into memory. Records that the retention deletes are removed from the table as well, so a
/// retention is a time to live for keys. Each table warns of that once, by `tracing`.
///
/// Do not add partitions to such a topic: the later records of a key may then be in another
/// partition, and its old value stays in the first.
pub struct Table<T: ?Sized = [u8]> {
    topic: Topic,
    partitions: Vec<Part<T>>,
    decode: Box<Decode<T>>,
    /// The table warns only once that records of its topic were deleted.
    has_warned: bool,
}

/// A value, or why its record does not decode. Plain bytes always decode.
type Value<T> = Result<Box<T>>;
type Decode<T> = dyn Fn(&RecordRef<'_>) -> Value<T> + Send + Sync;

impl Table {
    /// Reads the whole topic into a new table.
    ///
    #[doc = example!(table)]
    /// assert_eq!(Table::open(&prices)?.latest("apple"), Some(&b"42"[..]));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Table::update`].
    pub fn open(topic: &Topic) -> Result<Self> {
        Self::open_with(topic, Box::new(|record| Ok(record.value().into())))
    }

    /// The last value of a key. `None` if the key is unknown or deleted.
    ///
    #[doc = example!(table)]
    /// let table = Table::open(&prices)?;
    /// assert_eq!((table.latest("apple"), table.latest("pear")), (Some(&b"42"[..]), None));
    #[doc = example!(end)]
    pub fn latest(&self, key: &(impl AsRef<[u8]> + ?Sized)) -> Option<&[u8]> {
        self.find(key.as_ref())?.as_deref().ok()
    }

    /// All keys with their last values, in no order.
    ///
    #[doc = example!(table)]
    /// assert!(Table::open(&prices)?.iter().eq([(&b"apple"[..], &b"42"[..])]));
    #[doc = example!(end)]
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.entries().filter_map(Result::ok)
    }
}

impl<T: 'static> Table<T> {
    /// Reads a whole typed topic into a new table of its events.
    ///
    /// Each value is decoded once, when it is read. A value that does not decode is an error only
    /// for its key, until a later record replaces it.
    ///
    #[doc = example!(table)]
    /// let table = Table::open_typed(&prices.typed::<u32>())?;
    /// assert_eq!(table.latest("apple")?, Some(&42));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Table::update`].
    pub fn open_typed(topic: &TypedTopic<T>) -> Result<Self> {
        let typed = topic.clone();
        let decode = move |record: &RecordRef<'_>| typed.decode(record).map(Box::new);
        Self::open_with(topic, Box::new(decode))
    }

    /// The last event of a key. `None` if the key is unknown or deleted.
    ///
    /// # Errors
    /// `InvalidRecord` if the last record of the key does not decode.
    pub fn latest(&self, key: &(impl AsRef<[u8]> + ?Sized)) -> Result<Option<&T>> {
        let value = self.find(key.as_ref());
        value
            .map(|value| value.as_deref().map_err(Error::clone))
            .transpose()
    }

    /// All keys with their last events, in no order.
    ///
    /// A key whose last record does not decode appears as an `InvalidRecord` error.
    pub fn iter(&self) -> impl Iterator<Item = Result<(&[u8], &T)>> {
        self.entries()
    }
}

impl<T: ?Sized> Table<T> {
    fn open_with(topic: &Topic, decode: Box<Decode<T>>) -> Result<Self> {
        let mut table = Self {
            topic: topic.clone(),
            partitions: Vec::new(),
            decode,
            has_warned: false,
        };
        table.update()?;
        Ok(table)
    }

    fn find(&self, key: &[u8]) -> Option<&Value<T>> {
        // Try the default partition of the key first. A producer may have used another partitioner.
        let expected = self
            .partitions
            .get(self.topic.partition_for_key(key) as usize);
        let (_, value) = expected
            .into_iter()
            .chain(&self.partitions)
            .find_map(|part| part.values().get(key))?;
        Some(value)
    }

    fn entries(&self) -> impl Iterator<Item = Result<(&[u8], &T)>> {
        let entries = self.partitions.iter().flat_map(Part::values);
        entries.map(|(key, (_, value))| Ok((&**key, value.as_deref().map_err(Error::clone)?)))
    }

    /// Reads all records that were stored before this call.
    ///
    /// The table then has every record that a receipt has confirmed, in a cluster also on another
    /// broker. For that it asks the leaders, and fails with `Unavailable` if one does not respond.
    ///
    /// Confirmed records cannot be read while a transaction that began before them is open. The
    /// call waits for up to two seconds for such transactions. Through a connection to Apache
    /// Kafka, a transaction may appear in one partition an update earlier than in another.
    ///
    /// If the table was not updated for so long that it has missed tombstones, it is read again
    /// from the start of the topic.
    ///
    #[doc = example!(table)]
    /// let mut table = Table::open(&prices)?;
    /// prices.partition(0)?.append([Record::new("45").key("apple")]).wait()?;
    /// table.update()?;
    /// assert_eq!(table.latest("apple"), Some(&b"45"[..]));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Unavailable` with [`Cause::OpenTransaction`](crate::Cause::OpenTransaction) if a
    /// transaction is still open after the wait. Otherwise as for [`Topic::partition`] and
    /// [`Partition::read`]. After an error, the table is behind, and may have a part of a
    /// transaction. The next call goes on from there.
    pub fn update(&mut self) -> Result<()> {
        self.update_within(TRANSACTION_WAIT)
    }

    /// Like [`update`](Self::update), and waits for up to `timeout` for open transactions.
    ///
    #[doc = example!(table)]
    /// let mut table = Table::open(&prices)?;
    /// table.update_within(Duration::from_secs(60))?;
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Table::update`].
    pub fn update_within(&mut self, timeout: Duration) -> Result<()> {
        for number in self.partitions.len() as u32..self.topic.partition_count() {
            self.partitions
                .push(Part::new(self.topic.partition(number)?));
        }
        let mut update = Update::new(&*self.decode, timeout);
        while Self::catch_up(&mut self.partitions, &mut update)? == Progress::Repeat {}
        for (number, part) in (0..).zip(&mut self.partitions) {
            part.finish_update();
            if part.start() > 0 && !std::mem::replace(&mut self.has_warned, true) {
                tracing::warn!(
                    topic = self.topic.name(),
                    partition = number,
                    log_start_offset = part.start(),
                    "records of a table's topic were deleted: keys without a later record are missing"
                );
            }
        }
        Ok(())
    }

    /// The sum of the offsets up to which the partitions were read. It grows with each change.
    #[cfg(feature = "kafka")]
    pub(crate) fn progress(&self) -> u64 {
        self.partitions.iter().map(Part::position).sum()
    }

    /// Reads all partitions, in the two rounds that [`part`] explains.
    fn catch_up(parts: &mut [Part<T>], update: &mut Update<'_, T>) -> Result<Progress> {
        update.begin_first_round();
        parts.iter_mut().for_each(Part::begin_update);
        let mut progress = Self::read_round(parts, update)?;
        if progress == Progress::Done && parts.len() > 1 && update.has_commits() {
            update.begin_second_round();
            progress = Self::read_round(parts, update)?;
        }
        let is_overtaken = parts.iter().any(Part::is_overtaken_by_compaction);
        Ok(if is_overtaken {
            Progress::Repeat
        } else {
            progress
        })
    }

    fn read_round(parts: &mut [Part<T>], update: &mut Update<'_, T>) -> Result<Progress> {
        Partition::refresh_bounds(parts.iter().map(Part::log), Freshness::Confirmed)?;
        // Wait for all partitions before reading any. So if a transaction stays open, the update
        // usually fails without changing the table.
        let offsets = parts.iter_mut().map(|part| part.wait_for_offsets(update));
        let offsets = offsets.collect::<Result<Vec<_>>>()?;
        let mut progress = Progress::Done;
        for (part, offsets) in parts.iter_mut().zip(offsets) {
            if part.follow(offsets, update)? == Progress::Repeat {
                progress = Progress::Repeat;
            }
        }
        Ok(progress)
    }

    /// The number of keys that have a value.
    ///
    #[doc = example!(table)]
    /// assert_eq!(Table::open(&prices)?.len(), 1);
    #[doc = example!(end)]
    pub fn len(&self) -> usize {
        self.partitions.iter().map(|part| part.values().len()).sum()
    }

    /// Whether no key has a value.
    ///
    #[doc = example!(table)]
    /// prices.partition(0)?.append([Record::tombstone().key("apple")]).wait()?;
    /// assert!(Table::open(&prices)?.is_empty());
    #[doc = example!(end)]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

debug!(<T: ?Sized> Table<T>, |table| topic: table.topic.name(), len: table.len());

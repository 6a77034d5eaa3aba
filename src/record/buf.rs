//! Records that own their bytes, and the trait for everything that can be sent.

use super::{Header, Record, RecordRef, Timestamp, text};

/// Anything that can be sent or appended as a record.
///
/// These are [`Record`], [`RecordBuf`], records that were read, and references to all of them. A
/// record that was read keeps its key, value, headers and timestamp:
///
#[doc = example!(record)]
/// let archive = broker.create_topic("archive", TopicOptions::new())?;
/// broker.producer().build()?.send(&archive, record)?.wait()?;
///
/// let copies = archive.partition(0)?.read(0).next().unwrap()?;
/// assert_eq!(copies.first().unwrap().header("type"), Some(&b"paid"[..]));
#[doc = example!(end)]
pub trait AsRecord {
    /// Calls `use_record` with a [`Record`] that borrows from `self`.
    fn with_record<R>(&self, use_record: impl FnOnce(&Record<'_>) -> R) -> R;
}

impl AsRecord for Record<'_> {
    #[inline(always)]
    fn with_record<R>(&self, use_record: impl FnOnce(&Record<'_>) -> R) -> R {
        use_record(self)
    }
}

impl<T: AsRecord> AsRecord for &T {
    #[inline(always)]
    fn with_record<R>(&self, use_record: impl FnOnce(&Record<'_>) -> R) -> R {
        T::with_record(self, use_record)
    }
}

impl AsRecord for RecordRef<'_> {
    fn with_record<R>(&self, use_record: impl FnOnce(&Record<'_>) -> R) -> R {
        use_record(&Record {
            key: self.key(),
            value: (!self.is_tombstone()).then(|| self.value()),
            headers: &self.headers().collect::<Vec<_>>(),
            timestamp: Some(self.timestamp()),
        })
    }
}

/// A record to be stored that owns its bytes.
///
/// It is to [`Record`] what `PathBuf` is to `Path`: a function can build one and return it.
///
/// ```
/// use annals::{Broker, RecordBuf, Result, TopicOptions};
///
/// fn order_placed(customer: &str, cents: u64) -> Result<RecordBuf> {
///     let event = serde_json::json!({ "cents": cents });
///     Ok(RecordBuf::json(&event)?.key(customer).header("type", "placed"))
/// }
///
/// let broker = Broker::options().open_in_memory()?;
/// let orders = broker.create_topic("orders", TopicOptions::new())?;
/// broker.producer().build()?.send(&orders, order_placed("alice", 4200)?)?.wait()?;
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordBuf {
    /// The key, which chooses the partition. An empty key is a key.
    pub key: Option<Vec<u8>>,
    /// The value. `None` is a tombstone.
    pub value: Option<Vec<u8>>,
    /// The names and values of the headers.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// The time of the event. `None`: the time when the record is sent.
    pub timestamp: Option<Timestamp>,
}

impl RecordBuf {
    /// A record with a value, such as a `Vec<u8>`, a `String` or `Bytes`.
    pub fn new(value: impl Into<Vec<u8>>) -> Self {
        Self {
            value: Some(value.into()),
            ..Self::tombstone()
        }
    }

    /// A record without a value, which deletes its key.
    pub fn tombstone() -> Self {
        Self {
            key: None,
            value: None,
            headers: Vec::new(),
            timestamp: None,
        }
    }

    /// Sets the key, which chooses the partition of the record.
    #[must_use]
    pub fn key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.key = Some(key.as_ref().to_vec());
        self
    }

    /// Adds a header after those that the record has.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl AsRef<[u8]>) -> Self {
        self.headers
            .push((name.into(), Some(value.as_ref().to_vec())));
        self
    }

    /// Sets the time of the event.
    ///
    /// The default is the time at which the record is sent.
    #[must_use]
    pub fn timestamp(mut self, timestamp: Timestamp) -> Self {
        self.timestamp = Some(timestamp);
        self
    }
}

impl AsRecord for RecordBuf {
    fn with_record<R>(&self, use_record: impl FnOnce(&Record<'_>) -> R) -> R {
        let headers = self.headers.iter().map(|(name, value)| Header {
            name,
            value: value.as_deref(),
        });
        use_record(&Record {
            key: self.key.as_deref(),
            value: self.value.as_deref(),
            headers: &headers.collect::<Vec<_>>(),
            timestamp: self.timestamp,
        })
    }
}

impl From<Record<'_>> for RecordBuf {
    fn from(record: Record<'_>) -> Self {
        let copy = |header: &Header<'_>| (header.name.to_owned(), header.value.map(Vec::from));
        Self {
            key: record.key.map(Vec::from),
            value: record.value.map(Vec::from),
            headers: record.headers.iter().map(copy).collect(),
            timestamp: record.timestamp,
        }
    }
}

impl From<RecordRef<'_>> for RecordBuf {
    /// Copies a record that was read, so that it can be changed before it is sent on.
    fn from(record: RecordRef<'_>) -> Self {
        record.with_record(|record| Self::from(*record))
    }
}

debug!(RecordBuf, |record| key: record.key.as_deref().map(text),
    value: record.value.as_deref().map(text), timestamp: record.timestamp,
    headers: record.headers.iter().map(|(name, value)| (name, value.as_deref().map(text)))
        .collect::<Vec<_>>());

//! Typed events: how a value of the program's own type becomes a record, and back.

mod json;

use crate::broker::topic::Topic;
use crate::error::BoxError;
use crate::record::{OwnedRecord, RecordBuf, RecordRef};
use crate::{Error, ErrorKind, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ops::Deref;
use std::sync::Arc;

/// A topic whose records are events of the type `T`.
///
/// The type and the [`Format`] are named once, here, and the compiler checks each send against
/// them. They are not stored in the topic. A typed topic dereferences to its [`Topic`].
///
/// ```
/// use annals::{Broker, TopicOptions};
/// use serde::{Deserialize, Serialize};
/// use std::time::Duration;
///
/// #[derive(Debug, PartialEq, Serialize, Deserialize)]
/// struct Order {
///     cents: u64,
/// }
///
/// let broker = Broker::options().open_in_memory()?;
/// let orders = broker.ensure_topic("orders", TopicOptions::new())?.typed::<Order>();
///
/// let producer = broker.producer().build()?;
/// producer.send_event(&orders, "alice", &Order { cents: 4200 })?.wait()?;
///
/// let mut billing = broker.consumer().group("billing").subscribe(["orders"]).build()?;
/// let records = billing.poll(Duration::from_secs(5))?;
/// assert_eq!(orders.decode(&records.first().unwrap())?, Order { cents: 4200 });
/// # Ok::<(), annals::Error>(())
/// ```
pub struct TypedTopic<T> {
    topic: Topic,
    format: Arc<dyn Format<T>>,
}

impl Topic {
    /// This topic with events of the type `T`, stored as JSON.
    pub fn typed<T: Serialize + DeserializeOwned>(&self) -> TypedTopic<T> {
        self.typed_with(Json)
    }

    /// This topic with events of the type `T`, stored in another [`Format`].
    pub fn typed_with<T>(&self, format: impl Format<T> + 'static) -> TypedTopic<T> {
        TypedTopic {
            topic: self.clone(),
            format: Arc::new(format),
        }
    }
}

impl<T> TypedTopic<T> {
    /// Encodes an event as a record, to which you can add key and headers.
    ///
    #[doc = example!(topic)]
    /// let orders = orders.typed::<Vec<u32>>();
    /// let record = orders.encode(&vec![4, 2])?.key("alice").header("trace", "7f3a");
    /// broker.producer().build()?.send(&orders, record)?.wait()?;
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `InvalidInput` if the format cannot represent the event.
    pub fn encode(&self, event: &T) -> Result<RecordBuf> {
        RecordBuf::encode(event, &*self.format)
    }

    /// Decodes the value of a record.
    ///
    /// # Errors
    /// `InvalidRecord` if the value is not a `T`. [`Error::record`] returns
    /// the record.
    pub fn decode(&self, record: &RecordRef<'_>) -> Result<T> {
        record.decode(&*self.format)
    }
}

impl<T> Deref for TypedTopic<T> {
    type Target = Topic;

    fn deref(&self) -> &Topic {
        &self.topic
    }
}

impl<T> Clone for TypedTopic<T> {
    fn clone(&self) -> Self {
        Self {
            topic: self.topic.clone(),
            format: self.format.clone(),
        }
    }
}

debug!(<T> TypedTopic<T>, |topic| name: topic.name(), events: std::any::type_name::<T>());

/// How events of the type `T` are stored in the values of records.
///
/// The default is [`Json`]. Any other format plugs in, with serde or without:
///
/// ```
/// use annals::{Broker, Format, TopicOptions};
/// use std::error::Error;
///
/// struct BigEndian;
///
/// impl Format<u64> for BigEndian {
///     fn encode(&self, number: &u64) -> Result<Vec<u8>, Box<dyn Error + Send + Sync>> {
///         Ok(number.to_be_bytes().to_vec())
///     }
///
///     fn decode(&self, value: &[u8]) -> Result<u64, Box<dyn Error + Send + Sync>> {
///         Ok(u64::from_be_bytes(value.try_into()?))
///     }
/// }
///
/// let broker = Broker::options().open_in_memory()?;
/// let counts = broker.create_topic("counts", TopicOptions::new())?.typed_with(BigEndian);
/// assert_eq!(counts.encode(&7)?.value, Some(vec![0, 0, 0, 0, 0, 0, 0, 7]));
/// # Ok::<(), annals::Error>(())
/// ```
pub trait Format<T>: Send + Sync {
    /// Turns an event into the value of a record.
    ///
    /// # Errors
    /// If the format cannot represent the event.
    fn encode(&self, event: &T) -> Result<Vec<u8>, BoxError>;

    /// Turns the value of a record into an event.
    ///
    /// # Errors
    /// If the bytes are not such an event. annals adds which record it was.
    fn decode(&self, value: &[u8]) -> Result<T, BoxError>;

    /// The event that a tombstone stands for.
    ///
    /// The default is `None`: a tombstone does not decode.
    fn tombstone(&self) -> Option<T> {
        None
    }
}

/// The default [`Format`]: JSON, for every type that implements serde's traits.
///
/// Each number comes back as it was sent. JSON has no NaN and no infinity, so an event with one is
/// refused. So is one that is nested too deeply to be decoded.
///
/// A tombstone decodes as `null`. So the events of a topic with tombstones are `Option`s:
///
#[doc = example!(topic)]
/// orders.partition(0)?.append([Record::new("42"), Record::tombstone()]).wait()?;
/// let orders = orders.typed_with::<Option<u32>>(Json); // the same as `typed`
/// let records = orders.partition(0)?.read(0).next().unwrap()?;
/// assert_eq!(orders.decode(&records.first().unwrap())?, Some(42));
/// assert_eq!(orders.decode(&records.last().unwrap())?, None);
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Json;

impl<T: Serialize + DeserializeOwned> Format<T> for Json {
    fn encode(&self, event: &T) -> Result<Vec<u8>, BoxError> {
        Ok(json::encode(event)?)
    }

    fn decode(&self, value: &[u8]) -> Result<T, BoxError> {
        Ok(serde_json::from_slice(value)?)
    }

    fn tombstone(&self) -> Option<T> {
        from_null()
    }
}

fn from_null<'a, T: Deserialize<'a>>() -> Option<T> {
    serde_json::from_str("null").ok()
}

impl RecordBuf {
    /// A record whose value is `event` in JSON.
    ///
    /// For other formats, see [`TypedTopic::encode`].
    ///
    /// # Errors
    /// `InvalidInput` if JSON cannot represent the event, for example NaN, or a map whose keys are
    /// lists.
    pub fn json<T: Serialize + ?Sized>(event: &T) -> Result<Self> {
        Self::encoded::<T>(json::encode(event).map_err(Into::into))
    }

    /// A record whose value is `event` in `format`.
    fn encode<T>(event: &T, format: &dyn Format<T>) -> Result<Self> {
        Self::encoded::<T>(format.encode(event))
    }

    fn encoded<T: ?Sized>(value: Result<Vec<u8>, BoxError>) -> Result<Self> {
        value.map(Self::new).map_err(|cause| {
            let message = format!("cannot encode a value of `{}`", std::any::type_name::<T>());
            Error::with_source(ErrorKind::InvalidInput, message, cause)
        })
    }
}

impl<'a> RecordRef<'a> {
    /// Decodes the value from JSON. The event can borrow from the record.
    ///
    /// For other formats, see [`TypedTopic::decode`].
    ///
    #[doc = example!(record)]
    /// assert_eq!(record.json::<u32>()?, 42);
    ///
    /// let error = record.json::<String>().unwrap_err();
    /// assert_eq!(error.kind(), ErrorKind::InvalidRecord);
    /// assert_eq!(error.record().unwrap().value(), b"42");
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `InvalidRecord` if the value is not a `T`. [`Error::record`] returns the record.
    pub fn json<T: Deserialize<'a>>(&self) -> Result<T> {
        self.decode_by(|value| Ok(serde_json::from_slice(value)?), from_null)
    }

    /// Decodes the value from `format`.
    fn decode<T>(&self, format: &dyn Format<T>) -> Result<T> {
        self.decode_by(|value| format.decode(value), || format.tombstone())
    }

    fn decode_by<T>(
        &self,
        decode: impl FnOnce(&'a [u8]) -> Result<T, BoxError>,
        tombstone: impl FnOnce() -> Option<T>,
    ) -> Result<T> {
        let event = if self.is_tombstone() {
            tombstone().ok_or_else(|| "it is a tombstone, which has no value".into())
        } else {
            decode(self.value())
        };
        event.map_err(|cause| {
            let problem = format!("does not decode as `{}`", std::any::type_name::<T>());
            self.error(ErrorKind::InvalidRecord, &problem, cause)
        })
    }

    /// An error that names this record, and carries a copy of it.
    #[cold]
    pub(crate) fn error(&self, kind: ErrorKind, problem: &str, cause: BoxError) -> Error {
        let offset = self.offset();
        let message = match self.topic() {
            "" => format!("the record at offset {offset} {problem}"),
            _ => {
                let partition = self.topic_partition();
                format!("the record at offset {offset} of {partition} {problem}")
            }
        };
        Error::with_source(kind, message, cause).attach(self.detach())
    }
}

impl OwnedRecord {
    /// Decodes the value from JSON.
    ///
    /// # Errors
    /// As for [`RecordRef::json`].
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T> {
        self.to_ref().json()
    }
}

impl Error {
    /// The record that this error is about, if it concerns a single one.
    ///
    /// It has the topic, the partition, the offset and the bytes, and can be sent on as it is.
    pub fn record(&self) -> Option<&OwnedRecord> {
        self.attachment()
    }
}

//! A record as a line of JSON. `consume` prints this format, and `produce` reads it.

use annals::{Header, Record, RecordRef, Timestamp};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Deserializer, Serialize};
use std::borrow::Cow;
use std::ops::RangeInclusive;

/// RFC 3339 has the years 0 to 9999 only.
const RFC_3339_MILLIS: RangeInclusive<i64> = -62_167_219_200_000..=253_402_300_799_999;

/// A text field that can be missing (`None`) or null (`Some(None)`).
type Text<'a> = Option<Option<Cow<'a, str>>>;

/// Bytes that are not UTF-8 are in the field whose name ends in `_base64`.
///
/// Unknown fields are refused. Otherwise a misspelled `key` would store records without keys.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with the field `value`")]
pub struct JsonRecord<'a> {
    topic: Option<Cow<'a, str>>,
    partition: Option<u32>,
    offset: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    timestamp: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    timestamp_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(default, deserialize_with = "present")]
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    /// A list, because a name can occur more than once.
    #[serde(default)]
    headers: Vec<JsonHeader<'a>>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `name` and `value`")]
struct JsonHeader<'a> {
    name: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Text<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
}

/// By default, serde reads null as a missing field. For a value, null is a tombstone.
fn present<'de, 'a, D: Deserializer<'de>>(field: D) -> Result<Text<'a>, D::Error> {
    Option::deserialize(field).map(Some)
}

impl<'a> From<&RecordRef<'a>> for JsonRecord<'a> {
    fn from(record: &RecordRef<'a>) -> Self {
        let time = record.timestamp();
        let has_date = RFC_3339_MILLIS.contains(&time.as_millis());
        let (key, key_base64) = encode(record.key());
        let (value, value_base64) = encode((!record.is_tombstone()).then(|| record.value()));
        Self {
            topic: Some(record.topic().into()),
            partition: Some(record.partition()),
            offset: Some(record.offset()),
            timestamp: has_date.then(|| time.to_string()),
            timestamp_ms: (!has_date).then(|| time.as_millis()),
            key,
            key_base64,
            value,
            value_base64,
            headers: record.headers().map(JsonHeader::from).collect(),
        }
    }
}

impl<'a> From<Header<'a>> for JsonHeader<'a> {
    fn from(header: Header<'a>) -> Self {
        let (value, value_base64) = encode(header.value);
        Self {
            name: header.name.into(),
            value,
            value_base64,
        }
    }
}

/// Returns the text field and the base64 field for these bytes. Exactly one of them is present.
fn encode(bytes: Option<&[u8]>) -> (Text<'_>, Option<String>) {
    match bytes.map(|bytes| (bytes, str::from_utf8(bytes))) {
        None => (Some(None), None),
        Some((_, Ok(text))) => (Some(Some(text.into())), None),
        Some((bytes, Err(_))) => (None, Some(STANDARD.encode(bytes))),
    }
}

/// The inverse of [`encode`]. `name` is the name of the text field.
fn decode(name: &str, text: Text<'_>, base64: Option<String>) -> Result<Option<Vec<u8>>, String> {
    match (text.flatten(), base64) {
        (Some(_), Some(_)) => Err(format!("expected `{name}` or `{name}_base64`, found both")),
        (text, None) => Ok(text.map(|text| text.into_owned().into_bytes())),
        (None, Some(base64)) => STANDARD
            .decode(base64)
            .map(Some)
            .map_err(|error| format!("`{name}_base64` is not base64: {error}")),
    }
}

/// A record that was read from a line of JSON.
pub struct ParsedRecord {
    /// The partition that the record was read from.
    pub partition: Option<u32>,
    pub timestamp: Option<Timestamp>,
    pub key: Option<Vec<u8>>,
    /// `None` for a tombstone.
    value: Option<Vec<u8>>,
    headers: Vec<(String, Option<Vec<u8>>)>,
}

/// Says what is wrong with a line. The parser's own message would always name line 1.
fn describe(line: &[u8], error: &serde_json::Error) -> String {
    // The errors of a `Value` name no place.
    let problem = match serde_json::from_slice::<serde_json::Value>(line) {
        Ok(value) => JsonRecord::deserialize(&value).map_or_else(
            |error| error.to_string(),
            |_| "a field appears twice".to_owned(),
        ),
        Err(error) if error.is_eof() => "the JSON ends too early".to_owned(),
        Err(_) => "invalid JSON".to_owned(),
    };
    format!("{problem} at column {}", error.column())
}

impl ParsedRecord {
    /// Parses a line. The error says what is wrong with it.
    pub fn parse(line: &[u8]) -> Result<Self, String> {
        let json: JsonRecord<'_> =
            serde_json::from_slice(line).map_err(|error| describe(line, &error))?;
        if json.value.is_none() && json.value_base64.is_none() {
            return Err("missing field `value`, which is null for a tombstone".to_owned());
        }
        let timestamp = match (json.timestamp, json.timestamp_ms) {
            (Some(_), Some(_)) => {
                return Err("expected `timestamp` or `timestamp_ms`, found both".to_owned());
            }
            (Some(text), None) => Some(text.parse().map_err(|error| format!("{error}"))?),
            (None, millis) => millis.map(Timestamp::from_millis),
        };
        let headers = json.headers.into_iter().map(|header| {
            let value = decode("value", header.value, header.value_base64)
                .map_err(|error| format!("header {:?}: {error}", header.name))?;
            Ok((header.name.into_owned(), value))
        });
        Ok(Self {
            partition: json.partition,
            timestamp,
            key: decode("key", json.key, json.key_base64)?,
            value: decode("value", json.value, json.value_base64)?,
            headers: headers.collect::<Result<_, String>>()?,
        })
    }

    /// The record without its headers.
    pub fn record(&self) -> Record<'_> {
        let mut record = self
            .value
            .as_ref()
            .map_or_else(Record::tombstone, Record::new);
        if let Some(key) = &self.key {
            record = record.key(key);
        }
        if let Some(timestamp) = self.timestamp {
            record = record.timestamp(timestamp);
        }
        record
    }

    pub fn headers(&self) -> impl Iterator<Item = Header<'_>> {
        self.headers.iter().map(|(name, value)| Header {
            name,
            value: value.as_deref(),
        })
    }
}

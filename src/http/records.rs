//! The routes `/records`, `/scan` and `/content`.

use super::handler::{Parameters, Reply, to_json};
use super::scan::{Cursor, Direction, Filter, READ_BYTES_MAX, RESPONSE_BYTES_MAX, Scan, Start};
use crate::broker::Broker;
use crate::broker::topic::Topic;
use crate::record::{RecordRef, Records, Timestamp};
use crate::storage::topic_kind::USERS_TOPIC;
use crate::sys::receipt::Durability;
use crate::{ErrorKind, Result};
use memchr::memmem::Finder;
use serde::Serialize;
use std::ops::Range;

/// The number of records if the request has no `count`.
const COUNT_DEFAULT: u64 = 20;
/// The highest `count`.
const COUNT_MAX: u64 = 1000;
/// The most partitions of one scan. Its cursor has to fit into a URL.
const SCAN_PARTITIONS_MAX: usize = 512;
/// A list shows this many bytes of a key, a value or a header.
const PREVIEW_BYTES_MAX: usize = 1000;
/// A list shows this many headers of a record.
const PREVIEW_HEADERS_MAX: usize = 100;

/// A record in `/records`, where all bytes are shown as text, and in `/scan`, where they are exact.
#[derive(Serialize)]
struct RecordView<Content> {
    partition: u32,
    offset: u64,
    timestamp: String,
    key: Option<Content>,
    /// `None` for a tombstone.
    value: Option<Content>,
    headers: Vec<(Content, Option<Content>)>,
    header_count: usize,
}

impl<Content> RecordView<Content> {
    fn new(record: &RecordRef<'_>, show: fn(&[u8]) -> Content) -> Self {
        let headers = record.headers().take(PREVIEW_HEADERS_MAX);
        Self {
            partition: record.partition(),
            offset: record.offset(),
            timestamp: record.timestamp().to_string(),
            key: record.key().map(show),
            value: (!record.is_tombstone()).then(|| show(record.value())),
            headers: headers
                .map(|header| (show(header.name.as_bytes()), header.value.map(show)))
                .collect(),
            header_count: record.headers().count(),
        }
    }
}

/// The first bytes of a key, a value or a header, and the length of all of it.
#[derive(Serialize)]
#[serde(untagged)]
enum Preview {
    Text { len: usize, text: String },
    Binary { len: usize, hex: String },
}

impl Preview {
    fn new(bytes: &[u8]) -> Self {
        let len = bytes.len();
        let head = &bytes[..len.min(PREVIEW_BYTES_MAX)];
        let text = match str::from_utf8(head) {
            // The cut has split a character.
            Err(error) if error.error_len().is_none() && head.len() < len => {
                str::from_utf8(&head[..error.valid_up_to()])
            }
            text => text,
        };
        match text.map(str::to_owned) {
            Ok(text) => Self::Text { len, text },
            Err(_) => {
                let hex = head.iter().map(|byte| format!("{byte:02x}")).collect();
                Self::Binary { len, hex }
            }
        }
    }
}

fn lossy_preview(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(PREVIEW_BYTES_MAX)]);
    if bytes.len() > PREVIEW_BYTES_MAX {
        format!("{text}… ({} bytes)", bytes.len())
    } else {
        text.into_owned()
    }
}

/// What `/records` and `/scan` both take from their parameters.
struct Selection {
    topic: Topic,
    /// `None` stands for all partitions.
    partition: Option<u32>,
    count_max: usize,
}

/// The topic with this name, if the console may show its records.
fn readable_topic(broker: &Broker, name: &str) -> Result<Topic> {
    // Some file systems ignore the case of letters.
    if name.eq_ignore_ascii_case(USERS_TOPIC) {
        bail!(
            PermissionDenied,
            "the topic {name} has the keys of users, and is not shown"
        );
    }
    broker.topic(name)
}

impl Selection {
    fn new(broker: &Broker, parameters: &Parameters) -> Result<Self> {
        let name: String = parameters.required("topic")?;
        let partition: Option<u32> = parameters.optional("partition")?;
        let count = parameters.optional("count")?.unwrap_or(COUNT_DEFAULT);
        let topic = readable_topic(broker, &name)?;
        if let Some(partition) = partition.filter(|it| *it >= topic.partition_count()) {
            bail!(NotFound, "topic {name} has no partition {partition}");
        }
        Ok(Self {
            topic,
            partition,
            count_max: count.min(COUNT_MAX) as usize,
        })
    }

    fn partitions(&self) -> Range<u32> {
        match self.partition {
            Some(partition) => partition..partition + 1,
            None => 0..self.topic.partition_count(),
        }
    }
}

/// Answers `/records`.
pub(super) fn list(broker: &Broker, parameters: &Parameters) -> Result<Reply> {
    let selection = Selection::new(broker, parameters)?;
    let from = parameters.optional::<u64>("from")?;
    if let Some(from) = from {
        let Some(partition) = selection.partition else {
            bail!(
                InvalidInput,
                "`from` needs `partition`, because each partition has its own offsets"
            );
        };
        let log = selection.topic.open_partition(partition)?;
        let (start, mut end) = (log.log_start_offset(), log.log_end_offset());
        if from > end {
            // In a cluster, that may have been only the last known end.
            end = log.confirmed_end()?;
        }
        if !(start..=end).contains(&from) {
            bail!(
                OutOfRange,
                "offset {from}: the log has the offsets {start} to {end}"
            );
        }
    }
    let (mut records, mut json_len, mut read_bytes) = (Vec::new(), 0, 0);
    for partition in selection.partitions() {
        if json_len > RESPONSE_BYTES_MAX || read_bytes > READ_BYTES_MAX {
            bail!(
                TooLarge,
                "the records of all partitions are too large for one request: add `partition`"
            );
        }
        let scan = Scan {
            topic: &selection.topic,
            partitions: partition..partition + 1,
            direction: from.map_or(Direction::Backward, |_| Direction::Forward),
            start: from.map_or(Start::Edge, Start::Offset),
            until: None,
            filter: Filter::default(),
            count_max: selection.count_max,
            shared_by: selection.partitions().len(),
        };
        let mut page = scan.run(|record| RecordView::new(record, lossy_preview));
        // Among many partitions, `/topics` reports one that is damaged.
        if let (Some((_, error)), Some(_)) = (page.errors.pop(), selection.partition) {
            return Err(error);
        }
        page.records.sort_by_key(|record| record.offset);
        json_len += to_json(&page.records).len();
        read_bytes += page.read_bytes;
        records.append(&mut page.records);
    }
    Ok(Reply::json(&records))
}

#[derive(Serialize)]
struct PageView {
    records: Vec<RecordView<Preview>>,
    start: Cursor,
    next: Cursor,
    has_more: bool,
    /// Why records may be missing.
    notices: Vec<String>,
}

/// Answers `/scan`.
pub(super) fn scan(broker: &Broker, parameters: &Parameters) -> Result<Reply> {
    let selection = Selection::new(broker, parameters)?;
    if selection.partitions().len() > SCAN_PARTITIONS_MAX {
        bail!(
            TooLarge,
            "the topic has more than {SCAN_PARTITIONS_MAX} partitions: choose one of them"
        );
    }
    let start = match (
        parameters.optional("offset")?,
        parameters.optional("time")?,
        parameters.optional("cursor")?,
    ) {
        (None, None, None) => Start::Edge,
        (Some(offset), None, None) => Start::Offset(offset),
        (None, Some(millis), None) => Start::Time(Timestamp::from_millis(millis)),
        (None, None, Some(cursor)) => Start::Cursor(cursor),
        _ => bail!(
            InvalidInput,
            "give only one of `offset`, `time` and `cursor`"
        ),
    };
    let direction = parameters.optional("direction")?;
    let text = parameters.text("text").map(str::to_ascii_lowercase);
    let scan = Scan {
        topic: &selection.topic,
        partitions: selection.partitions(),
        direction: direction.unwrap_or(Direction::Forward),
        start,
        until: parameters.optional("until")?,
        filter: Filter {
            key: parameters.text("key").map(str::as_bytes),
            text: text.as_ref().map(Finder::new),
        },
        count_max: selection.count_max,
        shared_by: 1,
    };
    let page = scan.run(|record| RecordView::new(record, Preview::new));
    let errors = page.errors.iter().map(|(partition, error)| {
        if error.kind() == ErrorKind::Unavailable {
            error.to_string()
        } else {
            format!("partition {partition} cannot be read further: {error}")
        }
    });
    Ok(Reply::json(&PageView {
        notices: errors.chain(page.notices).collect(),
        records: page.records,
        start: page.start,
        next: page.next,
        has_more: page.has_more,
    }))
}

/// Answers `/content`.
pub(super) fn content(broker: &Broker, parameters: &Parameters) -> Result<Reply> {
    let topic = readable_topic(broker, &parameters.required::<String>("topic")?)?;
    let log = topic.open_partition(parameters.required("partition")?)?;
    let offset: u64 = parameters.required("offset")?;
    let is_visible = topic.options().read_level != Durability::Durable
        || offset < log.bounds().durable_end
        || offset < log.confirmed_end()?.min(log.bounds().durable_end);
    let mut reader = log.read(offset).until(offset.saturating_add(1));
    let records = if is_visible { reader.next() } else { None }.transpose()?;
    let Some(record) = records.as_ref().and_then(Records::first) else {
        bail!(NotFound, "there is no record with the offset {offset}");
    };
    let part = parameters.text("part").unwrap_or("value");
    let bytes = match (part, part.parse()) {
        ("value", _) => (!record.is_tombstone()).then(|| record.value()),
        ("key", _) => record.key(),
        (_, Ok(index)) => record.headers().nth(index).and_then(|header| header.value),
        (_, Err(_)) => bail!(
            InvalidInput,
            "part is {part:?}: expected value, key, or the index of a header"
        ),
    };
    let Some(bytes) = bytes else {
        bail!(NotFound, "the record has no part {part}");
    };
    Ok(Reply::new("application/octet-stream", bytes.to_vec()))
}

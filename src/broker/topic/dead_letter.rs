//! Dead letters: copies of failed records, in a form that their topic accepts.
//!
//! A record stays unfinished until its dead letter is stored. So a dead letter that its topic
//! refuses would stop the commits of a stream, or a whole process, for ever.

use super::Topic;
use crate::record::{AsRecord, Batch, FRAME_LEN, RecordBuf, RecordRef};
use crate::storage::settings::Compaction;
use std::fmt::Display;

/// The longest reason in a dead letter. A reason may quote the value.
const REASON_LEN_MAX: usize = 1024;
/// The longest key and the longest reason if there is no room for more. Both fit into the smallest
/// batch that a topic can allow, together with the other headers.
const SHORT_LEN_MAX: usize = 200;

/// A whole copy of `record`. Headers say why the record failed and where it was.
///
/// If the record is a dead letter that was replayed, the new headers replace the old ones.
pub(crate) fn dead_letter(record: &RecordRef<'_>, reason: &str) -> RecordBuf {
    let mut letter = RecordBuf::from(*record);
    add_origin(&mut letter, record, prefix(reason, REASON_LEN_MAX));
    letter
}

impl Topic {
    /// Like [`dead_letter`], but shortened or with a key if this topic needs that.
    pub(crate) fn fitting_dead_letter(&self, record: &RecordRef<'_>, reason: &str) -> RecordBuf {
        let (options, mut letter) = (self.options(), dead_letter(record, reason));
        if letter.key.is_none() && options.compaction != Compaction::Off {
            // With this key, compaction replaces the letter only by one of the same record.
            letter = letter.key(format!("{}@{}", record.topic_partition(), record.offset()));
        }
        let excess =
            |letter: &RecordBuf| batch_len(letter).saturating_sub(options.batch_bytes_max as usize);
        if excess(&letter) == 0 {
            return letter;
        }

        let value_len = record.value().len();
        if excess(&letter) + SHORT_LEN_MAX > value_len {
            // Shortening the value may not be enough.
            letter.headers.clear();
            add_origin(&mut letter, record, prefix(reason, SHORT_LEN_MAX));
            if let Some(key) = &mut letter.key {
                key.truncate(SHORT_LEN_MAX);
            }
        }
        set_header(&mut letter, "annals.error.truncated", value_len);
        let kept_len = value_len.saturating_sub(excess(&letter));
        if let Some(value) = &mut letter.value {
            value.truncate(kept_len);
        }
        letter
    }
}

fn add_origin(letter: &mut RecordBuf, record: &RecordRef<'_>, reason: &str) {
    set_header(letter, "annals.error", reason);
    set_header(letter, "annals.error.topic", record.topic());
    set_header(letter, "annals.error.partition", record.partition());
    set_header(letter, "annals.error.offset", record.offset());
}

fn set_header(letter: &mut RecordBuf, name: &str, value: impl Display) {
    letter.headers.retain(|(old, _)| old != name);
    let value = value.to_string().into_bytes();
    letter.headers.push((name.to_owned(), Some(value)));
}

/// The bytes of a batch that has only this record.
fn batch_len(letter: &RecordBuf) -> usize {
    let mut batch = Batch::new();
    letter.with_record(|record| batch.push(record));
    batch.framed_len() - FRAME_LEN
}

/// The start of `text`, with at most `len_max` bytes.
fn prefix(text: &str, len_max: usize) -> &str {
    let mut ends = (0..=len_max.min(text.len())).rev();
    ends.find_map(|end| text.get(..end)).unwrap_or_default()
}

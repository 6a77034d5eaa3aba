//! The headers that say where a result of a process comes from, and where it goes.
#![cfg_attr(
    not(feature = "streams"),
    allow(dead_code, reason = "backups use only a part")
)]

use super::{Moment, Phase};
use crate::record::{RecordRef, Timestamp, TopicPartition};

/// The header that says where a result comes from: `PROCESS PARTITION NUMBER TIME`.
///
/// The task numbers its results, which tells after a crash which of them were sent. The time is
/// that of the result's [`Moment`], followed by a `t` if a timer has made the result.
pub(crate) const SOURCE_HEADER: &str = "annals.source";

/// The parts of a [`SOURCE_HEADER`].
pub(crate) struct Source<'a> {
    /// `PROCESS PARTITION`
    pub(crate) task: &'a [u8],
    number: &'a [u8],
    time: &'a [u8],
}

impl<'a> Source<'a> {
    #[inline]
    pub(crate) fn of(record: &RecordRef<'a>) -> Option<Self> {
        // The outbox puts this header first.
        let first = record.headers().next()?;
        let text = first.value.filter(|_| first.name == SOURCE_HEADER)?;
        let mut parts = text.rsplitn(3, |byte| *byte == b' ');
        Some(Self {
            time: parts.next()?,
            number: parts.next()?,
            task: parts.next()?,
        })
    }

    pub(crate) fn process_and_partition(&self) -> Option<(&'a str, usize)> {
        let (process, partition) = str::from_utf8(self.task).ok()?.split_once(' ')?;
        Some((process, partition.parse().ok()?))
    }

    pub(crate) fn number(&self) -> Option<u64> {
        parse_digits(self.number)
    }

    #[inline]
    pub(crate) fn moment(&self) -> Option<Moment> {
        let (time, phase) = match self.time.strip_suffix(b"t") {
            Some(time) => (time, Phase::Timers),
            None => (self.time, Phase::Records),
        };
        let millis = match time.strip_prefix(b"-") {
            Some(digits) => 0_i64.checked_sub_unsigned(parse_digits(digits)?)?,
            None => i64::try_from(parse_digits(time)?).ok()?,
        };
        let time = Timestamp::from_millis(millis);
        Some(Moment { time, phase })
    }
}

/// Parses a decimal number. This runs for each result that a process reads, so it avoids the UTF-8
/// check that `str::parse` would need.
#[inline]
fn parse_digits(digits: &[u8]) -> Option<u64> {
    digits.iter().try_fold(0_u64, |number, byte| {
        let digit = byte.is_ascii_digit().then(|| u64::from(byte - b'0'))?;
        number.checked_mul(10)?.checked_add(digit)
    })
}

/// The header of a batch of results: `TOPIC PARTITION OFFSET`. `OFFSET` is a lower bound for the
/// offsets that the results will get.
pub(crate) const TO_HEADER: &str = "annals.to";

/// The parts of a [`TO_HEADER`]. `None` if the record has no results.
pub(crate) fn parse_destination(record: &RecordRef<'_>) -> Option<(TopicPartition, u64)> {
    let mut to = str::from_utf8(record.header(TO_HEADER)?).ok()?.split(' ');
    let partition = (to.next()?, to.next()?.parse::<u32>().ok()?).into();
    Some((partition, to.next()?.parse().ok()?))
}

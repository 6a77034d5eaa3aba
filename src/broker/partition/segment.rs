//! The public description of a segment.

use super::{Partition, Reader};
use crate::Result;
use crate::record::Timestamp;
use crate::storage::log::{SegmentFacts, lookup};
use std::ops::Range;
use std::time::Duration;

/// One file of a partition, as it was when [`Partition::segments`] was called.
///
/// A partition appends to its last segment until that is full. Retention deletes whole segments.
///
/// This value keeps no file open, and its figures never change. The partition goes on meanwhile: it
/// may append to the segment, compact it, merge it with others, or delete it.
/// [`read`](Self::read) says what that means for its records.
///
#[doc = example!(options)]
/// let settings = TopicOptions::new().segment_bytes_max(4096);
/// let log = options.settings(settings).open_in(disk.root())?;
/// for _ in 0..3 {
///     log.append([Record::new(&[0; 1500])]).wait()?;
/// }
/// let segments = log.segments()?;
/// assert_eq!((segments[0].offsets(), segments[0].is_active()), (0..2, false));
/// assert_eq!((segments[1].offsets(), segments[1].is_active()), (2..3, true));
/// assert_eq!(segments[0].read().next().unwrap()?.len(), 2);
#[doc = example!(end)]
#[derive(Clone)]
pub struct Segment {
    partition: Partition,
    offsets: Range<u64>,
    facts: SegmentFacts,
    age: Duration,
    is_active: bool,
}

impl Partition {
    /// The segments of the partition, from the oldest to the active one.
    ///
    /// Their offsets have no gaps, and reach from the start of the log to its end. A partition that
    /// never had a record may have no segment. A read-only handle first catches up with the writer.
    /// In a cluster, these are the segments of this broker's replica, which may be behind the
    /// leader. Other replicas divide the same records differently.
    ///
    /// See [`Segment`] for an example.
    ///
    /// # Errors
    /// `Io` or `Corrupt` if a file cannot be read. `Closed` if the partition was closed.
    /// `Unavailable` if this broker of a cluster has no replica. `Unsupported` through a
    /// connection, because Kafka's protocol knows no segments.
    pub fn segments(&self) -> Result<Vec<Segment>> {
        if self.is_connected() {
            bail!(
                Unsupported,
                "only a broker with the files of {} knows its segments, and this one is connected \
                 to others",
                self.id()
            );
        }
        self.check_not_closed()?;
        self.with_log(|log| {
            let mut segments = Vec::new();
            for (offsets, facts) in lookup::segments(log)? {
                let age = log.time().saturating_sub(facts.last_append);
                segments.push(Segment {
                    partition: self.clone(),
                    offsets,
                    facts,
                    age: Duration::from_secs(age.into()),
                    is_active: false,
                });
            }
            if let Some(last) = segments.last_mut() {
                last.is_active = true;
            }
            Ok(segments)
        })
    }
}

impl Segment {
    /// The offsets of the segment, without those that are deleted.
    ///
    /// Compaction and the markers of transactions leave offsets without a record.
    pub fn offsets(&self) -> Range<u64> {
        self.offsets.clone()
    }

    /// The length of the file, in bytes.
    ///
    /// It includes the index, and in the active segment the space for the next appends.
    pub fn disk_bytes(&self) -> u64 {
        self.facts.bytes
    }

    /// A time that no record's timestamp is after. `None`: the segment has no offsets.
    ///
    /// It is the largest timestamp of the segment, unless that record was removed.
    pub fn max_timestamp(&self) -> Option<Timestamp> {
        (!self.offsets.is_empty()).then_some(self.facts.max_timestamp)
    }

    /// The whole seconds since the last append. `None`: the segment has no offsets.
    ///
    /// This is the age that [`Retention`](crate::Retention) counts. It does not depend on the
    /// timestamps of the records.
    pub fn age(&self) -> Option<Duration> {
        (!self.offsets.is_empty()).then_some(self.age)
    }

    /// Whether this is the last segment, which gets the appends while it has room.
    pub fn is_active(&self) -> bool {
        self.is_active
    }

    /// Returns a reader of the records that the partition has at these [offsets](Self::offsets).
    ///
    /// It is `partition.read(start).until(end)`. So it returns no record that was appended behind
    /// them, and none that compaction has removed meanwhile. After a truncation, it returns the
    /// records that have these offsets now.
    ///
    /// # Errors
    /// By the reader: `OutOfRange` if the first offset was deleted meanwhile, or if the log was
    /// truncated before it. Otherwise as for [`Partition::read`].
    pub fn read(&self) -> Reader {
        let Range { start, end } = self.offsets;
        self.partition.read(start).until(end)
    }
}

debug!(Segment, |segment| offsets: segment.offsets, is_active: segment.is_active);

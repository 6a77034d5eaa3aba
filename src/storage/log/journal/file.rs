//! The files of the journal. `docs/format.md` describes them byte by byte.
//!
//! ```text
//!     group | group | ... | zeros         a group is what one sync has stored
//!     group = header | entry | entry ...  an entry is a copy of some bytes of a segment
//! ```
//!
//! A group is only written after the one before it was synced. So a bad group is a torn write if it
//! is the last one, and damage if a good one follows.

use crate::record::{Timestamp, TopicPartition};
use crate::storage::segment::{Mark, u32_at, u64_at};
use crate::sys::disk::Directory;
use crate::{Error, Result};
use std::fmt;

const NAME_PREFIX: &str = "~journal-";
const MAGIC: &[u8; 8] = b"annaljnl";
const VERSION: u32 = 1;
const GROUP_HEADER_LEN: usize = 32;
const GROUP_ALIGN: usize = 8;
/// The fields of an entry before the name of its topic.
const ENTRY_HEADER_LEN: usize = 73;
/// The longest file. Opening a broker after a crash reads its files into memory.
pub(super) const LEN_MAX: u32 = 32 << 20;

/// The name of a journal file. It is a random number, which each group repeats. So the bytes of a
/// record, or of another file, are never taken for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileName(pub(super) u64);

impl FileName {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let number = u64::from_str_radix(name.strip_prefix(NAME_PREFIX)?, 16).ok()?;
        Some(Self(number)).filter(|parsed| parsed.to_string() == name)
    }

    /// The journal files in the directory of a broker.
    pub(crate) fn list(directory: &dyn Directory) -> Result<Vec<Self>> {
        let names = directory.names()?;
        Ok(names.iter().filter_map(|name| Self::parse(name)).collect())
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{NAME_PREFIX}{:016x}", self.0)
    }
}

/// Identifies a partition, also among those of earlier topics with the same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartitionKey {
    pub(crate) topic_id: u128,
    pub(crate) id: TopicPartition,
}

/// Says where the bytes of an entry belong.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    /// The count of truncations in the partition's file `state`. After one more truncation, other
    /// batches may have these positions.
    pub(crate) truncations: u64,
    /// The salt of the segment.
    pub(crate) salt: u64,
    /// The position of the first byte.
    pub(crate) start: u32,
    /// The end of the bytes.
    pub(crate) mark: Mark,
}

/// A group that is being put together.
pub(super) struct Group {
    bytes: Vec<u8>,
}

impl Group {
    pub(super) fn new() -> Self {
        let bytes = vec![0; GROUP_HEADER_LEN];
        Self { bytes }
    }

    /// The space that the group takes in a file.
    pub(super) fn len(&self) -> u32 {
        let len = self.bytes.len().next_multiple_of(GROUP_ALIGN);
        u32::try_from(len).expect("the journal limits its groups")
    }

    /// Adds an entry, whose bytes `read` has to fill in. If that returns `false`, nothing is added.
    pub(super) fn add(
        &mut self,
        key: &PartitionKey,
        place: &Place,
        read: impl FnOnce(&mut [u8]) -> bool,
    ) -> bool {
        let (old_len, mark) = (self.bytes.len(), place.mark);
        let name = key.id.topic.as_bytes();
        let name_len = u8::try_from(name.len()).expect("a topic's name has up to 249 bytes");
        let fields: [&[u8]; 12] = [
            &key.topic_id.to_le_bytes(),
            &place.truncations.to_le_bytes(),
            &place.salt.to_le_bytes(),
            &mark.sequence.to_le_bytes(),
            &mark.next_offset.to_le_bytes(),
            &mark.max_timestamp.as_millis().to_le_bytes(),
            &place.start.to_le_bytes(),
            &mark.last_batch.to_le_bytes(),
            &mark.end.to_le_bytes(),
            &key.id.partition.to_le_bytes(),
            &[name_len],
            name,
        ];
        for field in fields {
            self.bytes.extend_from_slice(field);
        }
        let at = self.bytes.len();
        self.bytes.resize(at + (place.start..mark.end).len(), 0);
        let is_read = read(&mut self.bytes[at..]);
        if !is_read {
            self.bytes.truncate(old_len);
        }
        is_read
    }

    /// Completes the header for a position of a file, and returns the bytes to write there.
    pub(super) fn finish(&mut self, name: FileName, position: u32) -> &[u8] {
        let len = self.bytes.len() as u32;
        self.bytes[..8].copy_from_slice(MAGIC);
        self.bytes[12..16].copy_from_slice(&VERSION.to_le_bytes());
        self.bytes[16..24].copy_from_slice(&name.0.to_le_bytes());
        self.bytes[24..28].copy_from_slice(&position.to_le_bytes());
        self.bytes[28..32].copy_from_slice(&len.to_le_bytes());
        let crc = crc32fast::hash(&self.bytes[12..]);
        self.bytes[8..12].copy_from_slice(&crc.to_le_bytes());
        &self.bytes
    }
}

/// An entry that was read from a file.
pub(crate) struct Entry<'a> {
    /// Where the entry begins in the journal file.
    #[cfg_attr(
        not(feature = "cli"),
        expect(dead_code, reason = "only `dump` shows it")
    )]
    pub(crate) position: usize,
    pub(crate) key: PartitionKey,
    pub(crate) place: Place,
    pub(crate) bytes: &'a [u8],
}

/// Calls `visit` for the entries of all good groups. Returns the first position at which a group is
/// damaged. A torn write at the end is no damage.
///
/// # Errors
/// `Unsupported` if another version has written the file, `Corrupt` if it is no journal file.
pub(crate) fn read(
    directory: &dyn Directory,
    name: FileName,
    visit: &mut dyn FnMut(Entry<'_>),
) -> Result<Option<usize>> {
    let invalid = |position: usize, what: &str| {
        let message = format!("{name}: {what}, at position {position}");
        Error::damaged(message, name.to_string(), position as u64)
    };
    let file = directory.open_read_only(&name.to_string())?;
    let len = u32::try_from(file.len()?).unwrap_or(u32::MAX);
    if len > LEN_MAX {
        return Err(invalid(LEN_MAX as usize, "the file is too long"));
    }
    let mut bytes = vec![0; len as usize];
    file.read_at(&mut bytes, 0)?;

    let (mut position, mut first_gap, mut damage) = (0, None, None);
    while position < bytes.len() {
        let Some(group) = group_at(&bytes, name, position) else {
            first_gap.get_or_insert(position);
            position += GROUP_ALIGN;
            continue;
        };
        damage = first_gap;
        let version = u32_at(group, 12);
        if version != VERSION {
            bail!(
                Unsupported,
                "{name}: the format has version {version}, and this version of annals knows \
                 {VERSION}"
            );
        }
        let (mut at, end) = (position + GROUP_HEADER_LEN, position + group.len());
        while at < end {
            let entry = entry_at(&bytes[..end], at);
            let entry = entry.ok_or_else(|| invalid(at, "an entry does not fit its group"))?;
            at += ENTRY_HEADER_LEN + entry.key.id.topic.len() + entry.bytes.len();
            visit(entry);
        }
        position = end.next_multiple_of(GROUP_ALIGN);
    }
    Ok(damage)
}

/// The group at a position of a file, if there is a good one.
fn group_at(file: &[u8], name: FileName, position: usize) -> Option<&[u8]> {
    let rest = &file[position..];
    let header = rest.get(..GROUP_HEADER_LEN)?;
    let is_in_place = header.starts_with(MAGIC)
        && u64_at(header, 16) == name.0
        && u32_at(header, 24) as usize == position;
    if !is_in_place {
        return None;
    }
    let group = rest.get(..(u32_at(header, 28) as usize).max(GROUP_HEADER_LEN))?;
    (crc32fast::hash(&group[12..]) == u32_at(header, 8)).then_some(group)
}

fn entry_at(bytes: &[u8], position: usize) -> Option<Entry<'_>> {
    let (header, rest) = bytes[position..].split_first_chunk::<ENTRY_HEADER_LEN>()?;
    let (name, rest) = rest.split_at_checked(header[72].into())?;
    let mark = Mark {
        sequence: u64_at(header, 32),
        next_offset: u64_at(header, 40),
        max_timestamp: Timestamp::from_millis(u64_at(header, 48) as i64),
        last_batch: u32_at(header, 60),
        end: u32_at(header, 64),
    };
    let place = Place {
        truncations: u64_at(header, 16),
        salt: u64_at(header, 24),
        start: u32_at(header, 56),
        mark,
    };
    let key = PartitionKey {
        topic_id: u128::from_le_bytes(*header.first_chunk()?),
        id: (str::from_utf8(name).ok()?, u32_at(header, 68)).into(),
    };
    Some(Entry {
        position,
        key,
        place,
        bytes: rest.get(..mark.end.checked_sub(place.start)? as usize)?,
    })
}

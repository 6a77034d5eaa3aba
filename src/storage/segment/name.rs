//! The names of segment files. A file is renamed as its segment is synced and completed.

use std::cmp::Reverse;
use std::fmt;

/// The name of a segment's file, which tells whether the segment was synced and whether it is
/// complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Name {
    /// `new-7`: the segment was never synced. After a power cut, anything may be wrong with it.
    New(u64),
    /// `tail-7`: the segment was synced at least once, and all segments before it are on the disk.
    /// It may still grow.
    Tail(u64),
    /// `00000000000000004711.log`: the segment is complete. It begins with this offset.
    Complete(u64),
    /// `00000000000000004711-00000000000000009000.log`: compaction has made it of several complete
    /// segments. It has the offsets 4711 to 8999, and takes the place of all other files that begin
    /// between them.
    Merged(u64, u64),
}

impl Name {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let name = match (text.strip_suffix(".log"), text.split_once('-')) {
            (Some(offsets), Some((start, _))) => Self::Merged(
                start.parse().ok()?,
                offsets.split_once('-')?.1.parse().ok()?,
            ),
            (Some(offset), _) => Self::Complete(offset.parse().ok()?),
            (_, Some(("new", sequence))) => Self::New(sequence.parse().ok()?),
            (_, Some(("tail", sequence))) => Self::Tail(sequence.parse().ok()?),
            _ => return None,
        };
        (name.to_string() == text).then_some(name)
    }

    /// Sorts the files of a log. A merged one comes before those that it replaces, and those that
    /// are not complete come last.
    pub(crate) fn order(self) -> (bool, u64, Reverse<Self>) {
        let (Self::New(number)
        | Self::Tail(number)
        | Self::Complete(number)
        | Self::Merged(number, _)) = self;
        (!self.is_complete(), number, Reverse(self))
    }

    /// Whether the segment never grows again.
    pub(crate) fn is_complete(self) -> bool {
        matches!(self, Self::Complete(_) | Self::Merged(..))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::New(sequence) => write!(formatter, "new-{sequence}"),
            Self::Tail(sequence) => write!(formatter, "tail-{sequence}"),
            Self::Complete(base_offset) => write!(formatter, "{base_offset:020}.log"),
            Self::Merged(base_offset, end) => write!(formatter, "{base_offset:020}-{end:020}.log"),
        }
    }
}

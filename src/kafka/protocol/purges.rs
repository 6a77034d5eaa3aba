//! The one extension of Kafka's protocol: a tagged field that says which tombstones were removed.
//!
//! A client of annals asks for it with an empty field of the same tag in Fetch and OffsetFetch.
//! Apache Kafka ignores that. Other clients never get the field, because some of them cannot skip a
//! tag that they do not know. `docs/kafka.md` describes its bytes.
#![cfg_attr(
    not(all(feature = "kafka", feature = "client")),
    allow(dead_code, reason = "server and client each use one half")
)]

use super::wire::{Bytes, TaggedField, TaggedFields};
use crate::storage::log::Purges;

/// Kafka counts its own tags from 0, and has used fewer than ten in any message.
const TAG: u32 = 10_000;

fn only(data: Bytes) -> TaggedFields {
    TaggedFields::from_sorted(vec![TaggedField::new(TAG, data)]).expect("one field is in order")
}

/// The fields with which a request asks for purges.
pub(crate) fn request() -> TaggedFields {
    only(Bytes::new())
}

pub(crate) fn is_requested(fields: &TaggedFields) -> bool {
    fields.contains_tag(TAG)
}

/// The fields for one partition of a response.
pub(crate) fn encode(purges: Purges) -> TaggedFields {
    if purges.is_none() {
        return TaggedFields::default();
    }
    only(
        [&purges.count.to_be_bytes()[..], &purges.end.to_be_bytes()]
            .concat()
            .into(),
    )
}

/// The purges in one partition of a response. There are none if the broker does not tell.
pub(crate) fn decode(fields: &TaggedFields) -> Purges {
    let find = || {
        let field = fields.iter().find(|field| field.tag() == TAG)?;
        let (count, rest) = field.data().split_first_chunk()?;
        Some(Purges {
            count: u32::from_be_bytes(*count),
            end: u64::from_be_bytes(*rest.first_chunk()?),
            ..Purges::default()
        })
    };
    find().unwrap_or_default()
}

//! What clients have seen of a log, and whether a log may behave like that. The rules are those of
//! Jepsen's test for Kafka.

use std::collections::{BTreeMap, BTreeSet};

/// Something that a client has seen. A history has the events of each client in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// A client begins to send a value. Each value is sent once.
    Sent { client: u32, value: u64 },
    /// The value was acknowledged.
    Stored {
        partition: u32,
        offset: u64,
        value: u64,
    },
    /// The value was not stored, and never will be.
    Refused { value: u64 },
    /// A client has read the value. A client that seeks or reopens the log counts as a new client.
    Read {
        client: u32,
        partition: u32,
        offset: u64,
        value: u64,
    },
}

/// What a log must not do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Violation {
    /// Different values were seen at one offset.
    Changed { partition: u32, offset: u64 },
    /// A value is at two offsets.
    Duplicate { value: u64 },
    /// A value was acknowledged, and readers have seen only later ones.
    Lost { value: u64 },
    /// A value was acknowledged, and no reader has reached its offset.
    Unseen { value: u64 },
    /// A value was read that was refused, or never sent.
    Unexpected { value: u64 },
    /// A value lies before one that the same client has sent earlier.
    Reordered { value: u64 },
    /// A reader went back, or skipped an offset.
    Jump {
        client: u32,
        partition: u32,
        offset: u64,
    },
}

/// Everything in a complete history that a log must not do.
pub(crate) fn violations(history: &[Event]) -> BTreeSet<Violation> {
    let mut found = BTreeSet::new();
    let (mut values, mut places) = (BTreeMap::new(), BTreeMap::new());
    let (mut expected, mut read, mut next_offsets) =
        (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
    for event in history {
        let (partition, offset, value) = match *event {
            Event::Sent { value, .. } => {
                expected.insert(value);
                continue;
            }
            Event::Refused { value } => {
                expected.remove(&value);
                continue;
            }
            Event::Stored {
                partition,
                offset,
                value,
            } => (partition, offset, value),
            Event::Read {
                client,
                partition,
                offset,
                value,
            } => {
                read.insert(value);
                if next_offsets
                    .insert((client, partition), offset + 1)
                    .is_some_and(|next| next != offset)
                {
                    found.insert(Violation::Jump {
                        client,
                        partition,
                        offset,
                    });
                }
                (partition, offset, value)
            }
        };
        if *values.entry((partition, offset)).or_insert(value) != value {
            found.insert(Violation::Changed { partition, offset });
        }
        if *places.entry(value).or_insert((partition, offset)) != (partition, offset) {
            found.insert(Violation::Duplicate { value });
        }
    }
    found.extend(
        read.difference(&expected)
            .map(|value| Violation::Unexpected { value: *value }),
    );

    let mut read_ends = BTreeMap::new();
    for value in &read {
        let (partition, offset) = places[value];
        let end = read_ends.entry(partition).or_insert(0);
        *end = offset.max(*end);
    }
    let mut last_offsets = BTreeMap::new();
    for event in history {
        match *event {
            Event::Stored {
                partition,
                offset,
                value,
            } if !read.contains(&value) => {
                let is_passed = read_ends.get(&partition).is_some_and(|end| offset < *end);
                found.insert(if is_passed {
                    Violation::Lost { value }
                } else {
                    Violation::Unseen { value }
                });
            }
            Event::Sent { client, value } => {
                let Some(&(partition, offset)) = places.get(&value) else {
                    continue;
                };
                if last_offsets
                    .insert((client, partition), offset)
                    .is_some_and(|last| last > offset)
                {
                    found.insert(Violation::Reordered { value });
                }
            }
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Client 1 sends 10 to 13. The outcome of 11 is not known, and 12 is refused. Client 2 reads
    /// the others.
    fn good() -> Vec<Event> {
        let mut history: Vec<_> = (10..14)
            .map(|value| Event::Sent { client: 1, value })
            .collect();
        history.push(Event::Refused { value: 12 });
        history.extend([(0, 10), (2, 13)].map(|(offset, value)| Event::Stored {
            partition: 0,
            offset,
            value,
        }));
        history.extend(
            [(0, 10), (1, 11), (2, 13)].map(|(offset, value)| Event::Read {
                client: 2,
                partition: 0,
                offset,
                value,
            }),
        );
        history
    }

    /// The violations after events were added to the good history.
    fn with(events: &[Event]) -> Vec<Violation> {
        violations(&[&good(), events].concat())
            .into_iter()
            .collect()
    }

    #[test]
    fn each_kind_of_violation_is_found() {
        assert_eq!(with(&[]), []);
        let (partition, offset) = (0, 3);
        let read = |client, offset, value| Event::Read {
            client,
            partition,
            offset,
            value,
        };
        assert_eq!(
            with(&[read(2, offset, 99)]),
            [Violation::Unexpected { value: 99 }]
        );
        assert_eq!(
            with(&[Event::Read {
                client: 2,
                partition: 1,
                offset: 0,
                value: 12
            }]),
            [Violation::Unexpected { value: 12 }]
        );
        assert_eq!(
            with(&[read(2, offset, 11)]),
            [Violation::Duplicate { value: 11 }]
        );
        assert_eq!(
            with(&[read(2, 1, 11)]),
            [Violation::Jump {
                client: 2,
                partition,
                offset: 1
            }]
        );
        assert_eq!(
            with(&[read(3, 0, 10), read(3, 2, 13)]),
            [Violation::Jump {
                client: 3,
                partition,
                offset: 2
            }]
        );

        let sent = [14, 15].map(|value| Event::Sent { client: 1, value });
        let stored = |offset, value| Event::Stored {
            partition,
            offset,
            value,
        };
        assert_eq!(
            with(&[sent[0], stored(offset, 14)]),
            [Violation::Unseen { value: 14 }]
        );
        assert_eq!(
            with(&[sent[0], sent[1], stored(offset, 14), read(3, 4, 15)]),
            [Violation::Lost { value: 14 }]
        );
        assert_eq!(
            with(&[sent[0], sent[1], read(2, offset, 15), read(2, 4, 14)]),
            [Violation::Reordered { value: 15 }]
        );
        assert!(
            with(&[sent[0], read(3, 2, 14)]).contains(&Violation::Changed {
                partition,
                offset: 2
            })
        );
    }
}

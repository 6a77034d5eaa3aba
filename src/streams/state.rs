//! The states of keys: their migration, and the store that holds them with their timers.

use super::BoxError;
use super::encoding::{Shapes, decode, encode, is_encoded_as};
use super::operator::show_key;
use super::output::RECORD_BYTES_MAX;
use crate::broker::topology::StateForm;
use crate::record::Timestamp;
use crate::{Error, ErrorKind, Result};
use indexmap::IndexMap;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What a process remembers for a key: any serde type with a default.
///
/// A key begins with the default. A state that equals the default is not stored, so a function lets
/// annals forget a key by resetting its state to the default.
///
/// States are stored as CBOR (RFC 8949), with the names of their fields and variants. So a new
/// version of the program may reorder fields, and may add variants and fields that have a
/// `#[serde(default)]`. If a stored state does not fit the type, or has a field that the type
/// lacks, the process refuses to run. [`Process::migrate`](super::Process::migrate) converts it.
///
#[doc = example!()]
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Account {
///     balance: i64,
///     owners: Vec<String>,
/// }
///
/// let mut test = TestDriver::new(|account: &mut Account, _, _| account.balance += 5);
/// test.send("payments", Record::new("5").key("alice"));
/// assert_eq!(test.state("alice").unwrap().balance, 5);
#[doc = example!(end)]
pub trait State: Serialize + DeserializeOwned + Default + Send + 'static {}

impl<S: Serialize + DeserializeOwned + Default + Send + 'static> State for S {}

/// Encodes a state and decodes it again, as a restart would.
pub(super) fn round_trip<S: State>(key: &[u8], state: &S) -> Result<S> {
    let mut bytes = Vec::new();
    encode_checked(key, state, &mut bytes, &mut Shapes::default())?;
    decode(&bytes).map_err(|cause| cannot_store::<S>(key, cause))
}

/// Fails if a state cannot be stored and read back. Adds the bytes that it has encoded to `work`.
pub(super) fn check<S: State>(key: &[u8], state: &S, work: &mut u64) -> Result<()> {
    let mut bytes = Vec::new();
    // With empty `Shapes`, every state counts as new, and is also decoded.
    let checked = encode_checked(key, state, &mut bytes, &mut Shapes::default());
    *work += bytes.len() as u64;
    checked
}

/// Whether a state is cheap to check: encoding it finishes, or fails, within 16 KiB.
pub(super) fn is_small(state: &impl Serialize) -> bool {
    const SMALL_BYTES: usize = 16 << 10;
    let encoded = ciborium::into_writer(state, &mut [0; SMALL_BYTES][..]);
    !matches!(encoded, Err(ciborium::ser::Error::Io(_)))
}

/// Encodes a state, and fails if a checkpoint could not take it.
///
/// A state of a new shape is also decoded. A type that cannot read what it writes then fails at
/// once, and not at the next start.
fn encode_checked<S: State>(
    key: &[u8],
    state: &S,
    bytes: &mut Vec<u8>,
    shapes: &mut Shapes,
) -> Result<()> {
    let encoded = shapes.check(state).and_then(|is_new| {
        encode(state, bytes)?;
        if is_new {
            decode::<S>(bytes)?;
        }
        Ok(())
    });
    encoded.map_err(|cause| cannot_store::<S>(key, cause))?;
    let len = key.len() + bytes.len();
    if len > RECORD_BYTES_MAX {
        let key = show_key(key);
        bail!(
            TooLarge,
            "the state of {key} has {len} bytes, and the limit is {RECORD_BYTES_MAX}"
        );
    }
    Ok(())
}

fn cannot_store<S>(key: &[u8], cause: BoxError) -> Error {
    let message = format!(
        "the state of {} cannot be stored and read back as `{}`",
        show_key(key),
        type_name::<S>()
    );
    Error::with_source(ErrorKind::InvalidInput, message, cause)
}

/// The version of the program's state type, and the older versions that it can read.
pub(super) struct Migrations<'f, S> {
    /// By the version that they read. The present version is the one after the last of them.
    by_version: BTreeMap<u32, Box<Migration<'f, S>>>,
}

type Migration<'f, S> = dyn Fn(&[u8]) -> Result<S, BoxError> + Send + 'f;

impl<'f, S: State> Migrations<'f, S> {
    pub(super) fn new() -> Self {
        Self {
            by_version: BTreeMap::new(),
        }
    }

    pub(super) fn add<Old: Serialize + DeserializeOwned>(
        &mut self,
        version: u32,
        convert: impl Fn(Old) -> S + Send + 'f,
    ) {
        let migration = move |bytes: &[u8]| decode(bytes).map(&convert);
        self.by_version.insert(version, Box::new(migration));
    }

    /// The form in which the program stores its states.
    pub(super) fn form(&self) -> StateForm {
        let last = self.by_version.last_key_value();
        StateForm {
            type_name: type_name::<S>().to_owned(),
            version: last.map_or(0, |(version, _)| version.saturating_add(1)),
        }
    }

    /// Decodes a state that was stored in the form `stored`.
    ///
    /// # Errors
    /// `Unsupported` if the program cannot read it. The message names both forms.
    pub(super) fn load(&self, stored: &StateForm, key: &[u8], bytes: &[u8]) -> Result<S> {
        let last = self.by_version.last_key_value();
        let own_version = last.map_or(0, |(version, _)| version.saturating_add(1));
        let state = match self.by_version.get(&stored.version) {
            Some(migration) => migration(bytes),
            None if stored.version == own_version => decode(bytes),
            None => Err("the program has no migration from that version".into()),
        };
        state.map_err(|cause| {
            let message = format!(
                "the states were stored as `{}` (version {}), and the program has `{}` (version \
                 {own_version}). Convert them with `migrate({}, ..)`, or start over with \
                 `delete_process`. The state of key \"{}\" does not fit",
                stored.type_name,
                stored.version,
                type_name::<S>(),
                stored.version,
                key.escape_ascii(),
            );
            Error::with_source(ErrorKind::Unsupported, message, cause)
        })
    }
}

/// The states and timers of all keys of one task.
pub(super) struct Store<S> {
    entries: IndexMap<Arc<[u8]>, Entry<S>>,
    /// The indexes of the entries that a function has been called for since the last checkpoint.
    touched: Vec<usize>,
    /// Each key that has a timer is here once, under its `queued_at`.
    queue: BTreeSet<(Timestamp, Arc<[u8]>)>,
    /// The encoding of the default state, and a buffer of the same length for comparisons with it.
    default: Vec<u8>,
    scratch: Vec<u8>,
    shapes: Shapes,
}

#[derive(Default)]
struct Entry<S> {
    state: S,
    timer: Option<Timestamp>,
    /// Never later than `timer`. Most timers are only postponed, which needs no change to the
    /// queue.
    queued_at: Option<Timestamp>,
    /// What the last checkpoint has for this key: the checksum of the state, and the timer.
    stored: Option<(u64, Option<Timestamp>)>,
    is_touched: bool,
}

/// A state for a checkpoint. Without a value, the key is forgotten.
pub(super) struct Change<'a> {
    pub(super) key: &'a [u8],
    pub(super) value: Option<&'a [u8]>,
    pub(super) timer: Option<Timestamp>,
}

/// Which states a checkpoint gets.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Extent {
    Changed,
    All,
}

fn checksum(bytes: &[u8]) -> u64 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, bytes)
}

impl<S: State> Store<S> {
    pub(super) fn new() -> Self {
        let mut default = Vec::new();
        if encode(&S::default(), &mut default).is_err() {
            // No state has an empty encoding, so none will count as the default. The error is
            // reported when a default state is stored.
            default.clear();
        }
        Self {
            entries: IndexMap::new(),
            touched: Vec::new(),
            queue: BTreeSet::new(),
            scratch: default.clone(),
            default,
            shapes: Shapes::default(),
        }
    }

    /// Adds a state from a checkpoint, where it had the encoding `bytes`.
    pub(super) fn restore(&mut self, key: &[u8], state: S, bytes: &[u8], timer: Option<Timestamp>) {
        let entry = Entry {
            state,
            stored: Some((checksum(bytes), timer)),
            ..Entry::default()
        };
        let (index, _) = self.entries.insert_full(key.into(), entry);
        self.set_timer(index, timer);
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.entries.keys().map(|key| &**key)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&S> {
        self.entries.get(key).map(|entry| &entry.state)
    }

    /// The index of a key's entry. It is valid until the next call of `sort` or `save`.
    #[inline]
    pub(super) fn find_or_insert(&mut self, key: &[u8]) -> usize {
        match self.entries.get_index_of(key) {
            Some(index) => index,
            None => self.entries.insert_full(key.into(), Entry::default()).0,
        }
    }

    /// The key, state and timer of an entry, for a function that may change them.
    #[inline]
    pub(super) fn touch(&mut self, index: usize) -> (&[u8], &mut S, Option<Timestamp>) {
        let (key, entry) = self.entries.get_index_mut(index).expect("a valid index");
        if !entry.is_touched {
            entry.is_touched = true;
            self.touched.push(index);
        }
        (key, &mut entry.state, entry.timer)
    }

    /// Whether the state of an entry equals the default. This encodes only its first bytes.
    pub(super) fn is_default(&mut self, index: usize) -> bool {
        is_encoded_as(&self.entries[index].state, &self.default, &mut self.scratch)
    }

    /// Puts the entries into the order of their keys, so that each run visits them in this order.
    pub(super) fn sort(&mut self) {
        if !self.entries.keys().is_sorted() {
            // This sort is fast if only the last keys are new.
            self.entries.sort_keys();
            let entries = self.entries.values().enumerate();
            let touched = entries.filter(|(_, entry)| entry.is_touched);
            self.touched = touched.map(|(index, _)| index).collect();
        }
    }

    #[inline]
    pub(super) fn set_timer(&mut self, index: usize, timer: Option<Timestamp>) {
        let entry = &mut self.entries[index];
        entry.timer = timer;
        let is_queued_in_time = match (entry.queued_at, timer) {
            (Some(queued_at), Some(timer)) => queued_at <= timer,
            (queued_at, timer) => queued_at == timer,
        };
        if !is_queued_in_time {
            self.requeue(index);
        }
    }

    fn requeue(&mut self, index: usize) {
        let (key, entry) = self.entries.get_index_mut(index).expect("a valid index");
        if let Some(queued_at) = entry.queued_at {
            self.queue.remove(&(queued_at, key.clone()));
        }
        entry.queued_at = entry.timer;
        if let Some(timer) = entry.timer {
            self.queue.insert((timer, key.clone()));
        }
    }

    /// The earliest timer and the index of its entry, unless it is later than `until`.
    #[inline]
    pub(super) fn first_timer(&mut self, until: Timestamp) -> Option<(Timestamp, usize)> {
        loop {
            let (queued_at, key) = self.queue.first()?;
            if *queued_at > until {
                return None;
            }
            let (index, _, entry) = self.entries.get_full(key).expect("a timer has an entry");
            if entry.timer == Some(*queued_at) {
                return Some((*queued_at, index));
            }
            self.requeue(index);
        }
    }

    /// Passes states to `write`, and forgets the keys that have a default state and no timer.
    ///
    /// After an error, the store no longer knows what the checkpoints have, and must be dropped.
    pub(super) fn save(
        &mut self,
        extent: Extent,
        mut write: impl FnMut(Change<'_>) -> Result<()>,
    ) -> Result<()> {
        if extent == Extent::All {
            self.touched = (0..self.entries.len()).collect();
        }
        // Go from the highest index down, because a removal moves the last entry into the gap.
        self.touched.sort_unstable();
        let mut bytes = Vec::new();
        while let Some(index) = self.touched.pop() {
            let (key, entry) = self.entries.get_index_mut(index).expect("a valid index");
            entry.is_touched = false;
            encode_checked(key, &entry.state, &mut bytes, &mut self.shapes)?;
            let is_empty = entry.timer.is_none() && bytes == self.default;
            let present = (!is_empty).then(|| (checksum(&bytes), entry.timer));
            let is_needed = match extent {
                Extent::Changed => present != entry.stored,
                Extent::All => !is_empty,
            };
            if is_needed {
                entry.stored = present;
                write(Change {
                    key,
                    value: (!is_empty).then_some(&bytes),
                    timer: entry.timer,
                })?;
            }
            if is_empty {
                self.entries.swap_remove_index(index);
            }
        }
        Ok(())
    }
}

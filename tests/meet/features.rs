//! What can happen in a history, and which pairs of features have met.

use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// How the program reaches its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// `Broker::open`, on a simulated disk.
    Directory,
    /// `Broker::connect`, through a proxy, to a server on a simulated disk.
    Connected,
    /// One of three brokers on simulated disks, with a network in memory.
    Cluster,
}

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A feature of annals, or a fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature {
            $($(#[$doc])* $name,)*
        }

        impl Feature {
            const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

features! {
    // Writers.
    PlainWriter,
    IdempotentWriter,
    Commit,
    Abort,
    TransactionTimeout,
    Fencing,
    Compression,
    NearSizeLimit,
    KafkaWriter,

    // Readers.
    Reader,
    /// A `Reader` that begins at the start of its log.
    NewReader,
    Group,
    /// A stream with retries and dead letters.
    Stream,
    /// A loop that commits its results and its positions in one transaction.
    Copier,
    /// A consumer that ends at the present end of its partitions.
    BatchJob,
    Table,
    Process,
    ReadOnly,
    KafkaReader,

    // What removes records.
    Retention,
    Compaction,
    Tombstone,
    DeleteRecords,
    Truncate,
    /// A topic is deleted, and created again.
    Recreate,
    DiskLimit,

    // Operators.
    Backup,
    Restore,
    RestoreTopic,
    Repair,
    ResetGroup,
    Rebalance,
    MorePartitions,
    ChangedSettings,

    // Faults.
    Kill,
    PowerCut,
    FullDisk,
    LostResponse,
    Restart,
    NewLeader,
    /// Nothing happens for weeks.
    Pause,
    ClockStep,
}

impl Mode {
    /// All features but those that are unsupported in this mode, or that it has no parts for.
    pub fn features(self) -> impl Iterator<Item = Feature> {
        use Feature::*;
        let missing: &[Feature] = match self {
            Self::Directory => &[NewLeader],
            Self::Connected => &[NewLeader, Process, Truncate, RestoreTopic, Repair],
            // A replica repairs itself, and must not get the files of a backup.
            Self::Cluster => &[Truncate, RestoreTopic, Repair],
        };
        let all = Feature::ALL.iter().copied();
        all.filter(|feature| !missing.contains(feature))
    }
}

/// All pairs that can meet.
pub fn pairs(mode: Mode) -> impl Iterator<Item = (Feature, Feature)> {
    mode.features().flat_map(move |first| {
        let later = mode.features().filter(move |second| first < *second);
        later.map(move |second| (first, second))
    })
}

/// The features that have had an effect in one history, each with its topic. A feature without a
/// topic concerns the whole broker.
#[derive(Clone, Default)]
pub struct Effects(BTreeSet<(Feature, Option<usize>)>);

impl Effects {
    pub fn note(&mut self, feature: Feature, topic: usize) {
        self.0.insert((feature, Some(topic)));
    }

    pub fn note_everywhere(&mut self, feature: Feature) {
        self.0.insert((feature, None));
    }
}

/// The pairs that have met: both have had an effect on the same topic in the same history.
#[derive(Default)]
pub struct Coverage {
    pairs: Mutex<BTreeSet<(Feature, Feature)>>,
    history_count: AtomicU64,
}

impl Coverage {
    pub fn add(&self, effects: &Effects) {
        let mut pairs = self.pairs.lock();
        for (first, first_topic) in &effects.0 {
            for (second, second_topic) in &effects.0 {
                if first_topic.is_none() || second_topic.is_none() || first_topic == second_topic {
                    pairs.insert((*first, *second));
                }
            }
        }
        self.history_count.fetch_add(1, Relaxed);
    }

    pub fn history_count(&self) -> u64 {
        self.history_count.load(Relaxed)
    }

    pub fn missing_pairs(&self, mode: Mode) -> Vec<(Feature, Feature)> {
        let met = self.pairs.lock();
        pairs(mode).filter(|pair| !met.contains(pair)).collect()
    }
}

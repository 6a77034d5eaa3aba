//! The aborts of transactional producers, which their consumers watch.
//!
//! A transaction that ends before it has got positions does not know its consumers. So the producer
//! only counts its aborts here, and the consumers rewind when they see a new count
//! (`consumer/rewind.rs`).
//!
//! A program may replace its producer after each error. So an abort also counts for the older
//! producers with the same id, which consumers may still watch. It does not count for newer
//! producers, because a fenced producer must not disturb its successor.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Instant;

/// At this many transactional ids, the ids that no producer or consumer uses are forgotten.
const IDS_MAX: usize = 10_000;

/// How the program learns that a transaction has failed.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Report {
    /// A call has returned an error, or the program has ended the transaction itself.
    #[default]
    AtOnce,
    /// The program may learn of the failure at any time or never, and may keep its records.
    Later,
}

/// How far the program has got with a transaction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Closed,
    Open,
    HasResults,
}

/// The transactions of a producer that were aborted, or could not begin.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct AbortCounts {
    pub(crate) reported_at_once: u64,
    pub(crate) reported_later: u64,
    /// Only used to order aborts and polls. A manual clock could give both the same time.
    pub(crate) last_at: Option<Instant>,
}

/// A consumer whose results a producer stores.
pub(crate) trait Watcher: Send + Sync {
    /// Whether the program may have records of the consumer whose positions no transaction has got.
    fn has_records_without_positions(&self) -> bool;
}

/// The aborts of one producer and of its successors.
pub(crate) struct Aborts {
    pub(crate) id: Arc<str>,
    stage: Mutex<Stage>,
    counts: Mutex<AbortCounts>,
    watchers: Mutex<Vec<Weak<dyn Watcher>>>,
    /// Take this lock before `stage` or `counts` of any producer.
    lineage: Arc<Mutex<Lineage>>,
}

/// The producers of one transactional id.
#[derive(Default)]
struct Lineage {
    /// Oldest first.
    producers: Vec<Weak<Aborts>>,
    last_abort_at: Option<Instant>,
}

impl Aborts {
    pub(crate) fn counts(&self) -> AbortCounts {
        *self.counts.lock()
    }

    /// Counts an abort of this producer.
    pub(crate) fn note(&self, report: Report) {
        self.note_up_to(Some(self), report);
    }

    /// Counts an error that is not an abort, but after which the program may drop its records: a
    /// poll, a receipt or the start of a producer has failed. It counts for all producers of the
    /// id.
    pub(crate) fn note_error(&self) {
        self.note_up_to(None, Report::Later);
    }

    pub(crate) fn add_watcher(&self, watcher: &Arc<impl Watcher + 'static>) {
        let watcher = Arc::downgrade(watcher);
        let mut watchers = self.watchers.lock();
        watchers.retain(|it| it.strong_count() > 0);
        watchers.push(watcher);
    }

    /// Whether the open transaction has results, and lacks the positions of a consumer.
    pub(crate) fn lacks_positions(&self) -> bool {
        // Copy the list, because a watcher's lock must not be taken while `watchers` is locked.
        let watchers = self.watchers.lock().clone();
        let mut watchers = watchers.iter().filter_map(Weak::upgrade);
        let has_results = *self.stage.lock() == Stage::HasResults;
        has_results && watchers.any(|it| it.has_records_without_positions())
    }

    pub(crate) fn set_stage(&self, stage: Stage) {
        *self.stage.lock() = stage;
    }

    /// The furthest stage of a transaction among all producers of the id.
    pub(crate) fn stage(&self) -> Stage {
        let lineage = self.lineage.lock();
        let producers = lineage.producers.iter().filter_map(Weak::upgrade);
        let stages = producers.map(|producer| *producer.stage.lock());
        stages.max().unwrap_or(Stage::Closed)
    }

    /// Counts an abort for the producers from the oldest up to `last`, or for all of them.
    fn note_up_to(&self, last: Option<&Self>, report: Report) {
        let mut lineage = self.lineage.lock();
        lineage.last_abort_at = Some(Instant::now());
        for producer in lineage.producers.iter().filter_map(Weak::upgrade) {
            let mut counts = producer.counts.lock();
            counts.last_at = lineage.last_abort_at;
            match report {
                Report::AtOnce => counts.reported_at_once += 1,
                Report::Later => counts.reported_later += 1,
            }
            if last.is_some_and(|last| std::ptr::eq(last, &*producer)) {
                break;
            }
        }
    }
}

/// The producers of a broker, by their transactional ids.
#[derive(Default)]
pub(crate) struct AbortsById(Mutex<HashMap<Arc<str>, Arc<Mutex<Lineage>>>>);

impl AbortsById {
    /// Notes that a producer with this id could not be built.
    pub(crate) fn note_failed_start(&self, id: &Arc<str>) {
        self.begin(id).note_error();
    }

    /// The aborts of a new producer.
    pub(crate) fn begin(&self, id: &Arc<str>) -> Arc<Aborts> {
        let mut all = self.0.lock();
        if all.len() >= IDS_MAX {
            all.retain(|_, lineage| Arc::strong_count(lineage) > 1);
        }
        let shared = all.entry(id.clone()).or_default();
        let mut lineage = shared.lock();
        let aborts = Arc::new(Aborts {
            id: id.clone(),
            stage: Mutex::new(Stage::Closed),
            counts: Mutex::new(AbortCounts {
                last_at: lineage.last_abort_at,
                ..AbortCounts::default()
            }),
            watchers: Mutex::default(),
            lineage: shared.clone(),
        });
        lineage.producers.retain(|it| it.strong_count() > 0);
        lineage.producers.push(Arc::downgrade(&aborts));
        aborts
    }
}

//! The aborts of transactional producers, which their consumers watch.
//!
//! A transaction that ends before it has got positions does not know its consumers. So the producer
//! only counts its aborts here, and `consumer/rewind.rs` draws the conclusions.
//!
//! A program may replace its producer after each error. So an abort also counts for the earlier
//! producers with the same id, which consumers may still watch. It does not count for later ones
//! that exist already, or a fenced producer would disturb its successor.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Instant;

/// With more transactional ids, those are forgotten that no producer or consumer uses.
const IDS_MAX: usize = 10_000;

/// How the program hears that a transaction has failed.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Report {
    /// A call has returned an error, or the program has ended the transaction itself.
    #[default]
    AtOnce,
    /// The program may hear of it at any time or never, and may keep the records that it has.
    Later,
    /// No transaction has failed, but a call between two transactions. A program that polls again
    /// may have dropped the records that it had, or may have kept them.
    Outside,
}

/// The transactions of a producer that were aborted, or could not begin.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct AbortCounts {
    pub(crate) reported_at_once: u64,
    pub(crate) reported_later: u64,
    pub(crate) errors_outside: u64,
    /// This time only orders aborts and polls, which a manual clock could not do.
    pub(crate) last_at: Option<Instant>,
}

/// The aborts of one producer and of its successors.
pub(crate) struct Aborts {
    pub(crate) id: Arc<str>,
    /// The program has a transaction of this producer in its hands.
    pub(crate) is_open: AtomicBool,
    counts: Mutex<AbortCounts>,
    /// The lock comes before that of any `counts`.
    lineage: Arc<Mutex<Lineage>>,
}

/// The producers of one transactional id.
#[derive(Default)]
struct Lineage {
    /// The oldest is the first.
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

    /// Counts a failure a second time, because its receipt has shown it. The program may drop its
    /// records now, whichever producer of the id it uses by this time.
    pub(crate) fn note_receipt(&self) {
        self.note_up_to(None, Report::Later);
    }

    /// Counts a failed call between two transactions, for all producers of the id.
    pub(crate) fn note_error(&self) {
        self.note_up_to(None, Report::Outside);
    }

    fn note_up_to(&self, last: Option<&Self>, report: Report) {
        let mut lineage = self.lineage.lock();
        lineage.last_abort_at = Some(Instant::now());
        for producer in lineage.producers.iter().filter_map(Weak::upgrade) {
            let mut counts = producer.counts.lock();
            counts.last_at = lineage.last_abort_at;
            match report {
                Report::AtOnce => counts.reported_at_once += 1,
                Report::Later => counts.reported_later += 1,
                Report::Outside => counts.errors_outside += 1,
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
            is_open: AtomicBool::new(false),
            counts: Mutex::new(AbortCounts {
                last_at: lineage.last_abort_at,
                ..AbortCounts::default()
            }),
            lineage: shared.clone(),
        });
        lineage.producers.retain(|it| it.strong_count() > 0);
        lineage.producers.push(Arc::downgrade(&aborts));
        aborts
    }
}

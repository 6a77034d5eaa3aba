//! The aborts of transactional producers, which their consumers watch.
//!
//! A transaction that ends before it has got positions does not know its consumers. So the producer
//! only counts its aborts here, and `consumer/rewind.rs` draws the conclusions.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// With more transactional ids, those are forgotten that no producer or consumer uses.
const IDS_MAX: usize = 10_000;

/// The transactions of one producer that were aborted, or could not begin.
#[derive(Default)]
pub(crate) struct Aborts {
    pub(crate) count: u64,
    /// The times of the first and the last abort. They only order aborts and polls, which a manual
    /// clock could not do.
    pub(crate) times: Option<Range<Instant>>,
    /// What `count` was at the last abort of which the program has heard at once.
    pub(crate) count_at_last_report: u64,
    /// The last abort is a failure in the background that no receipt has shown yet.
    pub(crate) is_unheard: bool,
    /// Counts each time that one of the producer's consumers has looked for records.
    pub(crate) look_count: u64,
    /// What `count` was at the last of these times.
    pub(crate) count_at_last_look: u64,
}

/// How the program hears that a transaction has failed.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Report {
    /// A call has returned an error, or the program has ended the transaction itself.
    #[default]
    AtOnce,
    /// The program began the commit at this time, and went on. The failure counts when it happens,
    /// and again when the receipt shows it, because the program may drop its records then.
    ByReceipt(Instant),
}

impl Aborts {
    pub(crate) fn note_abort(&mut self, report: Report) {
        let now = Instant::now();
        self.count += 1;
        self.is_unheard = report != Report::AtOnce;
        let mut start = now;
        match report {
            Report::AtOnce => self.count_at_last_report = self.count,
            Report::ByReceipt(began_at) => start = began_at,
        }
        self.times.get_or_insert(start..now).end = now;
    }

    pub(crate) fn note_look(&mut self) {
        self.look_count += 1;
        self.count_at_last_look = self.count;
    }
}

/// The aborts of the latest producer of each transactional id.
#[derive(Default)]
pub(crate) struct AbortsById(Mutex<HashMap<Arc<str>, Arc<Mutex<Aborts>>>>);

impl AbortsById {
    /// The aborts of a new producer. They begin with those of its predecessor, because a program
    /// may replace its producer after each error. Later aborts of the predecessor do not count.
    pub(crate) fn begin(&self, id: &Arc<str>) -> Arc<Mutex<Aborts>> {
        let mut all = self.0.lock();
        let times = all.get(id).and_then(|it| it.lock().times.clone());
        if all.len() >= IDS_MAX {
            all.retain(|_, aborts| Arc::strong_count(aborts) > 1);
        }
        let aborts = Arc::new(Mutex::new(Aborts {
            // The aborts of the predecessors count as one.
            count: times.is_some().into(),
            times,
            ..Aborts::default()
        }));
        all.insert(id.clone(), aborts.clone());
        aborts
    }

    /// Notes that a receipt has shown a failure of the producer with these `aborts`. If that has a
    /// successor by now, the records that the program drops are those of the successor.
    pub(crate) fn note_receipt(&self, id: &str, aborts: &Arc<Mutex<Aborts>>, report: Report) {
        let note = |aborts: &Mutex<Aborts>| {
            let mut aborts = aborts.lock();
            aborts.note_abort(report);
            aborts.is_unheard = false;
        };
        note(aborts);
        if let Some(latest) = self.0.lock().get(id).filter(|it| !Arc::ptr_eq(it, aborts)) {
            note(latest);
        }
    }
}

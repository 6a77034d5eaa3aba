//! The aborts of transactional producers, which their consumers watch.
//!
//! A transaction that ends before it has got positions does not know its consumers. So the producer
//! only counts its aborts here, and `consumer/rewind.rs` draws the conclusions.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Weak};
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
    /// Those of earlier producers with the same id. A consumer watches them until it first gives its
    /// positions to this producer.
    predecessors: Vec<Weak<Mutex<Aborts>>>,
}

/// How the program hears that a transaction has failed.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Report {
    /// A call has returned an error, or the program has ended the transaction itself.
    #[default]
    AtOnce,
    /// The program began the commit at this time, and went on. It has not heard of the failure.
    NotYet(Instant),
    /// The receipt of such a commit has shown the failure. It counts a second time, because the
    /// program may drop its records now.
    ByReceipt(Instant),
}

impl Aborts {
    /// Counts an abort of the producer with these `aborts`.
    pub(crate) fn note(aborts: &Mutex<Self>, report: Report) {
        let mut own = aborts.lock();
        own.count_abort(report);
        let predecessors = Vec::from_iter(own.predecessors.iter().filter_map(Weak::upgrade));
        drop(own);
        for predecessor in predecessors {
            predecessor.lock().count_abort(report);
        }
    }

    fn count_abort(&mut self, report: Report) {
        let now = Instant::now();
        self.count += 1;
        self.is_unheard = matches!(report, Report::NotYet(_));
        let mut start = now;
        match report {
            Report::AtOnce => self.count_at_last_report = self.count,
            Report::NotYet(began_at) | Report::ByReceipt(began_at) => start = began_at,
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
        let (mut times, mut predecessors) = (None, Vec::new());
        if let Some(last) = all.get(id) {
            predecessors.push(Arc::downgrade(last));
            let last = last.lock();
            let watched = last.predecessors.iter().filter(|it| it.strong_count() > 0);
            predecessors.extend(watched.cloned());
            times = last.times.clone();
        }
        if all.len() >= IDS_MAX {
            all.retain(|_, aborts| Arc::strong_count(aborts) > 1);
        }
        let aborts = Arc::new(Mutex::new(Aborts {
            // The aborts of the predecessors count as one.
            count: times.is_some().into(),
            times,
            predecessors,
            ..Aborts::default()
        }));
        all.insert(id.clone(), aborts.clone());
        aborts
    }

    /// Notes that a receipt has shown a failure of the producer with these `aborts`. If that has a
    /// successor by now, the records that the program drops are those of the successor.
    pub(crate) fn note_receipt(&self, id: &str, aborts: &Arc<Mutex<Aborts>>, began_at: Instant) {
        let latest = self.0.lock().get(id).cloned();
        Aborts::note(
            latest.as_ref().unwrap_or(aborts),
            Report::ByReceipt(began_at),
        );
    }
}

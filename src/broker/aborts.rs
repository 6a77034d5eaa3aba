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
    /// How the program hears of the last abort.
    pub(crate) last_report: Report,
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
    /// The program began the commit at this time, and went on. It can look at the receipt after
    /// further polls, or never.
    ByReceipt(Instant),
}

impl Aborts {
    pub(crate) fn note_abort(&mut self, report: Report) {
        let now = Instant::now();
        self.count += 1;
        let start = match report {
            Report::AtOnce => now,
            Report::ByReceipt(began_at) => began_at,
        };
        self.times.get_or_insert(start..now).end = now;
        self.last_report = report;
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
            times,
            ..Aborts::default()
        }));
        all.insert(id.clone(), aborts.clone());
        aborts
    }
}

//! The aborts of transactional producers, which their consumers watch.
//!
//! A transaction that ends before it has got positions does not know its consumers. So the producer
//! only counts its aborts here, and `consumer/rewind.rs` draws the conclusions.
//!
//! A program may replace its producer after each error. So an abort also counts for the earlier
//! producers with the same id, which consumers may still watch. It does not count for later ones,
//! or a fenced producer would disturb its successor.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

/// With more transactional ids, those are forgotten that no producer or consumer uses.
const IDS_MAX: usize = 10_000;

/// The transactions of one producer that were aborted, or could not begin.
#[derive(Default)]
pub(crate) struct Aborts {
    pub(crate) count: u64,
    /// The count after the last abort that was reported in each of the three ways.
    pub(crate) last_at_once: u64,
    pub(crate) last_not_yet: u64,
    pub(crate) last_by_receipt: u64,
    /// When the last commit began that has failed in the background.
    last_background_commit: Option<Instant>,
    /// The last aborts that have had no poll between them: the count before the first of them, and
    /// the count of looks.
    last_series: (u64, u64),
    /// The aborts of this producer, and those of its predecessors before it was built.
    pub(crate) past: Option<Past>,
    /// Counts each time that a consumer has looked for records. All producers of an id share it.
    pub(crate) looks: Arc<AtomicU64>,
    predecessors: Vec<Weak<Mutex<Aborts>>>,
}

/// What a consumer can learn of the aborts that it has not watched.
#[derive(Clone)]
pub(crate) struct Past {
    /// The times of the first and the last abort. They only order aborts and polls, which a manual
    /// clock could not do.
    pub(crate) times: Range<Instant>,
    /// The count of looks at the first abort.
    pub(crate) look_count: u64,
}

/// How the program hears that a transaction has failed.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Report {
    /// A call has returned an error, or the program has ended the transaction itself.
    #[default]
    AtOnce,
    /// The program has begun the commit at this moment, and has gone on without its outcome.
    NotYet(Moment),
    /// The receipt of such a commit has shown the failure. It counts a second time, because the
    /// program may drop its records now.
    ByReceipt(Moment),
}

/// A time, and the count of looks at that time.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Moment {
    time: Instant,
    pub(crate) look_count: u64,
}

impl Aborts {
    pub(crate) fn now(&self) -> Moment {
        Moment {
            time: Instant::now(),
            look_count: self.looks.load(Ordering::SeqCst),
        }
    }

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
        let now = self.now();
        if self.last_series.1 != now.look_count {
            self.last_series = (self.count, now.look_count);
        }
        self.count += 1;
        let began = match report {
            Report::AtOnce => {
                self.last_at_once = self.count;
                now
            }
            Report::NotYet(began) => {
                self.last_not_yet = self.count;
                self.last_background_commit = Some(began.time);
                began
            }
            Report::ByReceipt(began) => {
                // The receipt of an earlier commit does not tell of the last failure.
                if self.last_background_commit <= Some(began.time) {
                    self.last_by_receipt = self.count;
                }
                began
            }
        };
        let past = self.past.get_or_insert(Past {
            times: began.time..now.time,
            look_count: began.look_count,
        });
        past.times.end = now.time;
    }

    /// The count of looks at the aborts after the first `known` ones, if all have the same.
    pub(crate) fn look_count_since(&self, known: u64) -> Option<u64> {
        let (count_before, look_count) = self.last_series;
        (count_before <= known).then_some(look_count)
    }
}

/// The aborts of the latest producer of each transactional id.
#[derive(Default)]
pub(crate) struct AbortsById(Mutex<HashMap<Arc<str>, Arc<Mutex<Aborts>>>>);

impl AbortsById {
    /// The aborts of a new producer.
    pub(crate) fn begin(&self, id: &Arc<str>) -> Arc<Mutex<Aborts>> {
        let (mut all, mut aborts) = (self.0.lock(), Aborts::default());
        if let Some(last) = all.get(id) {
            aborts.predecessors.push(Arc::downgrade(last));
            let last = last.lock();
            let watched = last.predecessors.iter().filter(|it| it.strong_count() > 0);
            aborts.predecessors.extend(watched.cloned());
            aborts.past = last.past.clone();
            aborts.looks = last.looks.clone();
        }
        if all.len() >= IDS_MAX {
            all.retain(|_, aborts| Arc::strong_count(aborts) > 1);
        }
        let aborts = Arc::new(Mutex::new(aborts));
        all.insert(id.clone(), aborts.clone());
        aborts
    }

    /// Notes that a receipt has shown a failure of the producer with these `aborts`. If that has a
    /// successor by now, the records that the program drops are those of the successor.
    pub(crate) fn note_receipt(&self, id: &str, aborts: &Arc<Mutex<Aborts>>, began: Moment) {
        let latest = self.0.lock().get(id).cloned();
        Aborts::note(latest.as_ref().unwrap_or(aborts), Report::ByReceipt(began));
    }
}

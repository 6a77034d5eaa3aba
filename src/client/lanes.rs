//! The threads that work for partitions: one for each leader, and one that retries.
//!
//! Work that has failed goes to the lane `NO_LEADER`. That lane pauses, asks for the leaders, and
//! passes the work on. So a partition in trouble holds up no other one.

use crate::client::errors::closed;
use crate::client::topics::{Address, Topics};
use crate::receipt::{Pending, Receipt};
use crate::wait::Watermark;
use crate::{Error, Result};
use crossbeam_channel::{Receiver, Sender};
use parking_lot::Mutex;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::Instant;

/// A thread and its queue for each key. Each starts with its first job.
pub(super) struct Lanes<K, J> {
    name: &'static str,
    /// `None` when the client is closed.
    senders: Mutex<Option<BTreeMap<K, Sender<J>>>>,
}

impl<K: Ord, J: Send + 'static> Lanes<K, J> {
    pub(super) fn new(name: &'static str) -> Self {
        Self {
            name,
            senders: Mutex::new(Some(BTreeMap::new())),
        }
    }

    /// Queues a job. If the lane is new, its thread runs `serve`. After an error, the job comes back.
    pub(super) fn push(
        &self,
        key: K,
        job: J,
        serve: impl FnOnce(Receiver<J>) + Send + 'static,
    ) -> Result<(), (J, Error)> {
        let mut senders = self.senders.lock();
        let sender = match senders.as_mut().map(|all| all.entry(key)) {
            None => return Err((job, closed())),
            Some(Entry::Occupied(known)) => known.into_mut(),
            Some(Entry::Vacant(new)) => match spawn(self.name, serve) {
                Ok(sender) => new.insert(sender),
                Err(error) => return Err((job, error)),
            },
        };
        sender.send(job).map_err(|unsent| (unsent.0, panicked()))
    }

    /// Lets each thread end when it has done its queue.
    pub(super) fn close(&self) {
        self.senders.lock().take();
    }
}

/// Starts a thread that works on a queue.
pub(super) fn spawn<J: Send + 'static>(
    name: &str,
    serve: impl FnOnce(Receiver<J>) + Send + 'static,
) -> Result<Sender<J>> {
    let (sender, jobs) = crossbeam_channel::unbounded();
    std::thread::Builder::new()
        .name(name.into())
        .spawn(move || serve(jobs))?;
    Ok(sender)
}

pub(super) fn panicked() -> Error {
    error!(Poisoned, "a thread of the connection has panicked")
}

/// Work for the leader of one partition.
pub(super) trait Job: Sized {
    fn address(&self) -> &Address;

    fn progress(&mut self) -> &mut Progress;
}

/// For how long a job has been without success, and why.
pub(super) struct Progress {
    since: Instant,
    pub(super) last_error: Option<Error>,
}

impl Progress {
    pub(super) fn new() -> Self {
        Self {
            since: Instant::now(),
            last_error: None,
        }
    }
}

/// The work of the lane `NO_LEADER`. `pass_on` gets each job with its leader, or with the error
/// that ends it.
pub(super) fn retry<J: Job>(topics: &Topics, jobs: &Receiver<J>, pass_on: impl Fn(J, Result<i32>)) {
    let network = &topics.network;
    while let Ok(first) = jobs.recv() {
        let mut all: Vec<_> = [first].into_iter().chain(jobs.try_iter()).collect();
        let youngest = all.iter_mut().map(|job| job.progress().since).max();
        let is_open = network.pause(youngest.expect("there is a job"));
        all.extend(jobs.try_iter());
        let names = all.iter().map(|job| job.address().partition.topic.clone());
        let names = Vec::from_iter(names.collect::<BTreeSet<_>>());
        let refreshed = if is_open {
            topics.find_leaders(&names)
        } else {
            Err(closed())
        };
        let mut overdue = None;
        for mut job in all {
            let mut leader = topics.leader(job.address());
            if leader.is_ok() && network.is_overdue(job.progress().since) {
                let cause = job.progress().last_error.take().or(refreshed.clone().err());
                let cause = cause.unwrap_or_else(|| error!(Unavailable, "it has no leader"));
                let error = network.timed_out(&cause).at(&job.address().partition);
                leader = Err(overdue.insert(error).clone());
            }
            pass_on(job, leader);
        }
        if let Some(error) = overdue {
            // A consumer waits through an outage, so nothing else may tell of it.
            tracing::warn!(%error, "the leader of a partition cannot be reached");
        }
    }
}

/// The result of work that another thread does.
pub(super) struct Reply<T> {
    result: OnceLock<Result<T>>,
    has_result: Watermark,
}

impl<T: Clone + Send + Sync + 'static> Reply<T> {
    pub(super) fn new() -> (Arc<Self>, Receipt<T>) {
        let reply = Arc::new(Self {
            result: OnceLock::new(),
            has_result: Watermark::default(),
        });
        (reply.clone(), Receipt::pending(reply, 0))
    }

    /// The caller must not hold a lock, because this calls wakers.
    pub(super) fn set(&self, result: Result<T>) {
        let _ = self.result.set(result);
        self.has_result.increment();
    }
}

impl<T: Clone + Send + Sync> Pending<T> for Reply<T> {
    fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<T>> {
        self.has_result.wait(1, waker);
        self.result.get().cloned().transpose()
    }
}

//! A *lane* is a thread with a job queue. There is one for each leader, and one for retries.
//!
//! A failed job goes to the lane `NO_LEADER`. That lane backs off, refreshes the metadata, and
//! passes the job to its leader's lane. So a failing partition does not delay other partitions.

use crate::kafka::client::errors::closed;
use crate::kafka::client::topics::{Address, NO_LEADER, Topics};
use crate::{Error, Result};
use crossbeam_channel::{Receiver, Sender};
use parking_lot::Mutex;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The most leaders that have a lane. Jobs for further leaders wait in the retry lane.
const LEADERS_MAX: usize = 1000;
/// A lane ends when it has had no job for this long.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);

/// The queue of each lane. `None` when the client is closed.
type Senders<K, J> = Mutex<Option<BTreeMap<K, Sender<J>>>>;

/// A thread and its queue for each key that has had a job lately.
pub(super) struct Lanes<K, J> {
    name: &'static str,
    idle_time_max: Duration,
    senders: Arc<Senders<K, J>>,
}

/// The receiving end of a lane's queue.
pub(super) struct Jobs<K, J> {
    key: K,
    receiver: Receiver<J>,
    idle_time_max: Duration,
    senders: Arc<Senders<K, J>>,
}

impl<K: Ord, J> Jobs<K, J> {
    /// Waits for the next job. `None`: the lane has ended, and its thread has to return.
    pub(super) fn wait(&self) -> Option<J> {
        if let Ok(job) = self.receiver.recv_timeout(self.idle_time_max) {
            return Some(job);
        }
        // Jobs are queued under this lock, so none is left behind.
        let mut senders = self.senders.lock();
        let job = self.receiver.try_recv().ok();
        if let (None, Some(senders)) = (&job, &mut *senders) {
            senders.remove(&self.key);
        }
        job
    }

    /// Takes the queued jobs without waiting.
    pub(super) fn queued(&self) -> impl Iterator<Item = J> {
        self.receiver.try_iter()
    }
}

impl<J> Lanes<i32, J> {
    /// The lane for a job whose leader is `node`. The metadata could list any number of leaders, so
    /// this limits the threads.
    pub(super) fn choose(&self, node: i32) -> i32 {
        match &*self.senders.lock() {
            Some(all) if all.len() >= LEADERS_MAX && !all.contains_key(&node) => NO_LEADER,
            _ => node,
        }
    }
}

impl<K: Copy + Ord + Send + 'static, J: Send + 'static> Lanes<K, J> {
    pub(super) fn new(name: &'static str) -> Self {
        Self {
            name,
            idle_time_max: IDLE_TIME_MAX,
            senders: Arc::new(Mutex::new(Some(BTreeMap::new()))),
        }
    }

    /// Queues a job. If the lane is new, its thread runs `serve`. An error returns the job too.
    pub(super) fn push(
        &self,
        key: K,
        job: J,
        serve: impl FnOnce(Jobs<K, J>) + Send + 'static,
    ) -> Result<(), (J, Error)> {
        let mut senders = self.senders.lock();
        let sender = match senders.as_mut().map(|all| all.entry(key)) {
            None => return Err((job, closed())),
            Some(Entry::Occupied(known)) => known.into_mut(),
            Some(Entry::Vacant(new)) => {
                let (senders, idle_time_max) = (self.senders.clone(), self.idle_time_max);
                let jobs = move |receiver| Jobs {
                    key,
                    receiver,
                    idle_time_max,
                    senders,
                };
                match spawn(self.name, move |receiver| serve(jobs(receiver))) {
                    Ok(sender) => new.insert(sender),
                    Err(error) => return Err((job, error)),
                }
            }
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

/// Runs the retry lane, `NO_LEADER`. `pass_on` gets each job with its leader, or with the error
/// with which the job has to fail.
pub(super) fn retry<J: Job>(
    topics: &Topics,
    jobs: &Jobs<i32, J>,
    pass_on: impl Fn(J, Result<i32>),
) {
    let network = &topics.network;
    while let Some(first) = jobs.wait() {
        let mut all: Vec<_> = [first].into_iter().chain(jobs.queued()).collect();
        let youngest = all.iter_mut().map(|job| job.progress().since).max();
        let is_open = network.pause(youngest.expect("there is a job"));
        all.extend(jobs.queued());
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
            // A consumer's poll returns no error during an outage, so this may be the only sign.
            tracing::warn!(%error, "the leader of a partition cannot be reached");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_lanes_end_and_lose_no_job() {
        let lanes = Lanes {
            idle_time_max: Duration::ZERO,
            ..Lanes::new("test")
        };
        let (sender, done) = crossbeam_channel::unbounded();
        for job in 0..500 {
            let sender = sender.clone();
            let serve = move |jobs: Jobs<i32, i32>| {
                std::iter::from_fn(|| jobs.wait()).for_each(|job| sender.send(job).unwrap());
            };
            lanes.push(job % 2, job, serve).unwrap();
        }
        drop(sender);
        // This ends when all threads have ended.
        assert_eq!(BTreeSet::from_iter(done), BTreeSet::from_iter(0..500));
        assert!(lanes.senders.lock().as_ref().unwrap().is_empty());
    }

    #[test]
    fn further_leaders_get_no_lane() {
        let lanes = Lanes::<i32, ()>::new("test");
        let all = (0..LEADERS_MAX as i32).map(|node| (node, crossbeam_channel::unbounded().0));
        *lanes.senders.lock() = Some(all.collect());
        assert_eq!([7, 1 << 20].map(|it| lanes.choose(it)), [7, NO_LEADER]);
    }
}

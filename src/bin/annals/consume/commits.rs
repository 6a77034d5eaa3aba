//! `consume --group`: commits what was printed, and holds the lock only for a commit.
//!
//! So a slow or stopped reader of the output does not keep a service from starting, and the output
//! can go to an `annals produce` on the same data directory.

use crate::DataDirectory;
use crate::failure::{Failure, Failures, GROUP_MOVED, LOCKED, OUTPUT, Outcome, of_group};
use crate::output::Output;
use crate::system;
use annals::{Broker, Compaction, Consumer, ConsumerOptions, ErrorKind, StartAt, Topic};

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The time between two commits while records are printed.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// A commit is abandoned if the reader of a pipe reads nothing for this time.
const PIPE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the last commit waits for the lock, which the reader of a pipe may hold until it ends.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the first poll waits for a response, or behind an open transaction.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// An offset for each partition.
pub type Offsets = BTreeMap<u32, u64>;

pub struct Commits<'a> {
    data: &'a DataDirectory,
    group: &'a str,
    topic: Topic,
    /// What this process has committed. Damaged partitions are missing.
    committed: Offsets,
    last_attempt: Instant,
    /// Keeps a second `consume --group` from printing the same records. Brokers ignore this lock.
    /// With `--bootstrap` there is none, and only a commit notices the second process.
    _topic_lock: Option<File>,
}

impl<'a> Commits<'a> {
    /// Finds the offsets at which the group resumes, and commits them.
    ///
    /// If a service has the directory open, this fails before anything is printed.
    pub fn begin(
        data: &'a DataDirectory,
        group: &'a str,
        topic: &Topic,
        start: StartAt,
        failures: &mut Failures,
    ) -> Outcome<Self> {
        let mut commits = Self {
            data,
            group,
            topic: topic.clone(),
            committed: Offsets::new(),
            last_attempt: Instant::now(),
            _topic_lock: lock_topic(data, topic)?,
        };
        let broker = data.open()?;
        let mut receipts = Vec::new();
        for number in 0..topic.partition_count() {
            let (consumer, offset) = match commits.resume(&broker, number, start) {
                Err(error) if error.kind() == ErrorKind::Corrupt => {
                    failures.add(error);
                    continue;
                }
                resumed => resumed?,
            };
            receipts.push(consumer.commit_offsets([((topic, number), offset)]));
            commits.committed.insert(number, offset);
        }
        receipts
            .into_iter()
            .try_for_each(|receipt| receipt.wait())
            .map_err(of_group(Failure::from))?;
        broker.close()?;
        commits.last_attempt = Instant::now();
        Ok(commits)
    }

    /// Returns a consumer of a partition, and the offset at which the group resumes.
    fn resume(
        &self,
        broker: &Broker,
        number: u32,
        start: StartAt,
    ) -> annals::Result<(Consumer, u64)> {
        let mut consumer = self.options(broker, number, start).until_end().build()?;
        let mut offset = consumer.position((&self.topic, number))?;
        if self.topic.options().compaction != Compaction::Off {
            // Only a poll finds out that the group has missed tombstones. It then sends a warning,
            // and returns the first records of the partition.
            let records = consumer.poll(FIRST_POLL_TIMEOUT)?;
            let first = records.iter().next().map(|record| record.offset());
            offset = first.map_or(offset, |first| first.min(offset));
        }
        Ok((consumer, offset))
    }

    pub fn committed(&self) -> &Offsets {
        &self.committed
    }

    /// Commits if a commit is due, unless the output is stalled or another process has the lock.
    pub fn commit_if_due(&mut self, printed: &Offsets, out: &mut Output) -> Outcome {
        if self.last_attempt.elapsed() < COMMIT_INTERVAL {
            return Ok(());
        }
        let result = if deliver(out)? {
            self.commit(printed)
        } else {
            Ok(())
        };
        self.last_attempt = Instant::now();
        match result {
            Err(failure) if failure.is(LOCKED) => Ok(()),
            result => result,
        }
    }

    /// Closes the output, and commits for the last time.
    pub fn finish(mut self, printed: &Offsets, out: &mut Output) -> Outcome {
        let note = "the last records were printed, but not committed";
        if !deliver(out)? {
            let seconds = PIPE_TIMEOUT.as_secs();
            let message = format!("nothing was read from the pipe for {seconds} seconds");
            return Err(Failure::new(OUTPUT, message).with(note));
        }
        // An `annals produce` that reads the output releases the lock at the end of its input.
        system::close_output(out.get_mut())?;
        let started = Instant::now();
        loop {
            match self.commit(printed) {
                Err(failure) if failure.is(LOCKED) && started.elapsed() < LOCK_TIMEOUT => {
                    sleep(RETRY_DELAY);
                }
                result => return result.map_err(|failure| failure.with(note)),
            }
        }
    }

    fn commit(&mut self, printed: &Offsets) -> Outcome {
        if *printed == self.committed {
            return Ok(());
        }
        let broker = self.data.open_without_waiting()?;
        super::same_topic(&broker, &self.topic)?;
        let mut receipts = Vec::new();
        for (&number, &offset) in printed {
            let before = self.committed[&number];
            if offset == before {
                continue;
            }
            let partition = (&self.topic, number);
            let consumer = self.options(&broker, number, StartAt::Earliest).build()?;
            if consumer.committed(partition)?.map(|now| now.offset) != Some(before) {
                let message = format!("another process has moved group {} meanwhile", self.group);
                return Err(Failure::new(GROUP_MOVED, message));
            }
            receipts.push(consumer.commit_offsets([(partition, offset)]));
        }
        receipts
            .into_iter()
            .try_for_each(|receipt| receipt.wait())
            .map_err(of_group(Failure::from))?;
        self.committed.clone_from(printed);
        Ok(broker.close()?)
    }

    /// Each partition has a consumer of its own, so that a damaged one does not stop the others.
    fn options(&self, broker: &Broker, number: u32, start: StartAt) -> ConsumerOptions {
        let consumer = broker.consumer().group(self.group).start_at(start);
        consumer.assign([(&self.topic, number)])
    }
}

fn lock_topic(data: &DataDirectory, topic: &Topic) -> Outcome<Option<File>> {
    let Some(path) = data.files_of(topic.name()) else {
        return Ok(None);
    };
    let lock = system::try_lock_topic(&path)
        .map_err(|error| annals::Error::from(error).at(path.display()))?;
    lock.map(Some).ok_or_else(|| {
        let message = format!("another `annals consume --group` reads {}", topic.name());
        Failure::new(LOCKED, message)
    })
}

/// Flushes the output, and returns whether it is synced to its file or was read from its pipe. An
/// earlier commit could skip records.
fn deliver(out: &mut Output) -> io::Result<bool> {
    out.flush()?;
    let file = out.get_ref();
    if system::is_pipe(file) {
        // With a timeout, because a parent may read only after this process ends.
        return system::wait_until_empty(file, PIPE_TIMEOUT);
    }
    system::sync_output(file).map(|()| true)
}

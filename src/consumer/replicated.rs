//! Consumers in a cluster: a copy can be replaced, and the other brokers say later whether they have a commit.

use super::*;
use crate::group::offsets::Commit;

impl Consumer {
    /// Sends offsets to the other brokers. The caller has the lock of the group.
    pub(super) fn send_commit(&self, group: &Group, commits: Vec<Commit>) -> Result<Receipt<()>> {
        let waiting = group.offsets.commit_on_all(&group.name, commits, self.sleeper.member.get().is_some());
        let receipt = || waiting.clone().map(|waiting| Receipt::pending(waiting, 0));
        let mut sent = self.sent_commits.lock();
        // They get their results in order.
        while sent.front().is_some_and(|earlier| !matches!(earlier.finish(Some(Waker::noop())), Ok(None))) {
            sent.pop_front();
        }
        sent.push_back(receipt().unwrap_or_else(|error| Receipt::done(Err(error))));
        receipt()
    }

    /// Forgets commits that were refused because a partition is lost. Nobody could store them any more.
    pub(super) fn forget_refused_commits(&mut self) {
        let is_refused = |error: Error| [ErrorKind::Fenced, ErrorKind::NotFound].contains(&error.kind());
        self.sent_commits.get_mut().retain(|receipt| !receipt.finish(Some(Waker::noop())).is_err_and(is_refused));
    }

    /// Blocks until all commits are done. Returns the first error.
    pub(super) fn wait_for_commits(&mut self) -> Result<()> {
        self.sent_commits.get_mut().drain(..).map(Receipt::wait).fold(Ok(()), Result::and)
    }

    /// Commits automatically. Also returns the error of an earlier commit.
    pub(super) fn commit_on_all(&mut self) -> Result<()> {
        let mut earlier = Ok(());
        self.auto_commits.retain(|receipt| match receipt.wait_timeout(Duration::ZERO) {
            Ok(done) => done.is_none(),
            Err(error) => {
                earlier = Err(error);
                false
            }
        });
        if earlier.is_err() {
            // All is committed again.
            self.partitions.iter_mut().for_each(|assigned| assigned.committed = None);
        }
        let receipt = self.commit_where(Assigned::is_behind)?;
        self.auto_commits.push(receipt);
        earlier
    }

    /// Keeps the receipt for where the group begins. The consumer is woken when it is done.
    pub(super) fn watch_start(&mut self, receipt: Receipt<()>) {
        if !matches!(receipt.finish(Some(&self.sleeper.clone().into())), Ok(Some(()))) {
            self.start_commits.push(receipt);
        }
    }

    /// Commits again where the group begins, if the other brokers have not taken it.
    pub(super) fn commit_start_again(&mut self) {
        let mut has_failed = false;
        self.start_commits.retain(|receipt| {
            let result = receipt.finish(Some(&self.sleeper.clone().into()));
            has_failed |= result.is_err();
            matches!(result, Ok(None))
        });
        if let Some(group) = self.group.as_ref().filter(|_| has_failed) {
            let receipt = self.commit_offsets(self.partitions.iter().filter_map(|assigned| assigned.lacking_start(group)));
            self.watch_start(receipt);
        }
    }
}

impl Assigned {
    /// Where this consumer has begun, if the group has no offset in the log. Any other one is from the program, and has to stay.
    fn lacking_start(&self, group: &Group) -> Option<(TopicPartition, u64)> {
        let (log_start, start) = (self.log.as_ref()?.log_start_offset(), self.committed?);
        let known = group.offsets.committed(&group.name, &self.partition, self.topic_id);
        known.is_none_or(|known| known.offset < log_start.min(start)).then(|| (self.partition.clone(), start))
    }

    /// Opens the partition again, and goes on where it was.
    pub(super) fn forget_log(&mut self) {
        (self.start, self.log, self.reader) = (Some(StartAt::Offset(self.position)), None, None);
    }
}

//! Consumers in a cluster:  the other brokers say later whether they have a commit.

use super::*;
use crate::group::offsets::Commit;
use parking_lot::Mutex;

/// Commits that the other brokers may not have yet. A failure has another effect for each of the three kinds.
#[derive(Default)]
pub(super) struct SentCommits {
    /// If one fails, the next automatic commit returns the error, and includes all partitions.
    automatic: Vec<Receipt<()>>,
    /// Commits of where the group begins. If one fails, the consumer is woken and sends it again.
    starts: Vec<Receipt<()>>,
    /// The last commit for each partition, automatic or not. If it fails, `close` returns the error.
    last: Mutex<BTreeMap<TopicPartition, LastCommit>>,
}

/// An offset, and its receipt or why it could not be sent.
type LastCommit = (Committed, Result<Receipt<()>>);

impl Consumer {
    /// Sends offsets to the other brokers. The caller has the lock of the group.
    pub(super) fn send_commit(&self, group: &Group, commits: Vec<Commit>) -> Result<Receipt<()>> {
        let offsets: Vec<_> = commits
            .iter()
            .map(|(partition, committed, _)| (partition.clone(), committed.clone()))
            .collect();
        let waiting =
            group
                .offsets
                .commit_on_all(&group.name, commits, self.sleeper.member.get().is_some());
        let receipt = || waiting.clone().map(|waiting| Receipt::pending(waiting, 0));
        self.sent.last.lock().extend(
            offsets
                .into_iter()
                .map(|(partition, offset)| (partition, (offset, receipt()))),
        );
        receipt()
    }

    /// Looks at what has become of the commits. Each poll does this.
    pub(super) fn follow_commits(&mut self) {
        if self.sent.last.get_mut().len() > self.partitions.len() {
            self.forget_lost_commits();
        }
        self.commit_start_again();
    }

    /// Forgets the commits for lost partitions, unless they are on their way. If one has failed, nobody could store it any more.
    pub(super) fn forget_lost_commits(&self) {
        self.sent.last.lock().retain(|partition, (_, receipt)| {
            match receipt
                .as_ref()
                .map(|receipt| receipt.finish(Some(Waker::noop())))
            {
                Ok(Ok(None)) | Err(_) => true,
                Ok(Err(error))
                    if [ErrorKind::Fenced, ErrorKind::NotFound].contains(&error.kind()) =>
                {
                    false
                }
                Ok(_) => self.find(partition).is_ok(),
            }
        });
    }

    /// Blocks until all commits are done. Fails if the last one of a partition is not stored.
    pub(super) fn wait_for_commits(&mut self) -> Result<()> {
        let Some(group) = &self.group else {
            return Ok(());
        };
        // One that fails also has its place in `last`.
        self.sent
            .starts
            .drain(..)
            .for_each(|receipt| drop(receipt.wait()));
        let wait =
            |(partition, (last, receipt)): (TopicPartition, LastCommit)| match receipt?.wait() {
                // It has arrived after all, or was sent again.
                Err(_) if group.offsets.stored(&group.name, &partition) == Some(last) => Ok(()),
                result => result,
            };
        std::mem::take(self.sent.last.get_mut())
            .into_iter()
            .map(wait)
            .fold(Ok(()), Result::and)
    }

    /// Commits automatically. Also returns the error of an earlier commit.
    pub(super) fn commit_on_all(&mut self) -> Result<()> {
        let mut earlier = Ok(());
        self.sent
            .automatic
            .retain(|receipt| match receipt.wait_timeout(Duration::ZERO) {
                Ok(done) => done.is_none(),
                Err(error) => {
                    earlier = Err(error);
                    false
                }
            });
        if earlier.is_err() {
            // All is committed again.
            self.partitions
                .iter_mut()
                .for_each(|assigned| assigned.committed = None);
        }
        let receipt = self.commit_where(Assigned::is_behind)?;
        self.sent.automatic.push(receipt);
        earlier
    }

    /// Keeps the receipt for where the group begins. The consumer is woken when it is done.
    pub(super) fn watch_start(&mut self, receipt: Receipt<()>) {
        if !matches!(
            receipt.finish(Some(&self.sleeper.clone().into())),
            Ok(Some(()))
        ) {
            self.sent.starts.push(receipt);
        }
    }

    /// Commits again where the group begins, if the other brokers have not taken it.
    pub(super) fn commit_start_again(&mut self) {
        let mut has_failed = false;
        self.sent.starts.retain(|receipt| {
            let result = receipt.finish(Some(&self.sleeper.clone().into()));
            has_failed |= result.is_err();
            matches!(result, Ok(None))
        });
        if let Some(group) = self.group.as_ref().filter(|_| has_failed) {
            // This must not hide that a later commit has failed.
            let mut earlier = std::mem::take(self.sent.last.get_mut());
            let receipt = self.commit_offsets(
                self.partitions
                    .iter()
                    .filter_map(|assigned| assigned.lacking_start(group)),
            );
            self.sent.last.get_mut().append(&mut earlier);
            self.watch_start(receipt);
        }
    }
}

impl Assigned {
    /// Where this consumer has begun, if the group has no offset in the log. Any other one is from the program, and has to stay.
    fn lacking_start(&self, group: &Group) -> Option<(TopicPartition, u64)> {
        let (log_start, start) = (self.log.as_ref()?.known_offsets().start, self.committed?);
        let known = group
            .offsets
            .committed(&group.name, &self.partition, self.topic_id);
        known
            .is_none_or(|known| known.offset < log_start.min(start))
            .then(|| (self.partition.clone(), start))
    }
}

//! Where partitions have to end, so that a backup has each transaction completely or not at all.
//!
//! The backup gets the log of transactions as it is at one [`Moment`]. The snapshots of the
//! partitions come later, so they have all records of each transaction that is decided by then.
//! They may also have batches and markers that this log knows nothing of. Each partition ends before
//! the first of those. Opening the backup then finishes the transactions, as after a power cut.

use super::changed;
use super::replicas::Replicas;
use super::snapshot::{Header, Snapshot};
use crate::Result;
use crate::broker::{TRANSACTIONS_TOPIC, decode_transaction};
use crate::coordinator::{Status, TransactionState, Transactions};
use crate::record::{Outcome, TopicPartition};
use crate::storage::topic_kind::OFFSETS_TOPIC;
use crate::sys::disk::Directory;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The state of each transactional id.
type States = BTreeMap<Arc<str>, TransactionState>;

/// What is known of the transactions. It is empty for a broker that has none.
#[derive(Default)]
pub(super) struct Moment {
    /// Where each partition ended shortly before the moment. What lies below needs no check.
    floors: BTreeMap<TopicPartition, u64>,
    /// The segments that these partitions had then.
    segments: BTreeSet<Header>,
    /// By producer id: its state before the floors were noted, and at the moment.
    before: BTreeMap<i64, TransactionState>,
    producers: BTreeMap<i64, TransactionState>,
    /// Those of the transactions' log and of the committed offsets.
    snapshots: BTreeMap<TopicPartition, Snapshot>,
}

impl Moment {
    /// Chooses the present moment. `directories` has all partitions that transactions use.
    pub(super) fn find(
        directories: BTreeMap<&TopicPartition, &Arc<dyn Directory>>,
    ) -> Result<Self> {
        let mut moment = Self::default();
        let log_id = TopicPartition::from((TRANSACTIONS_TOPIC, 0));
        let offsets_id = TopicPartition::from((OFFSETS_TOPIC, 0));
        let Some(log_directory) = directories.get(&log_id) else {
            return Ok(moment);
        };
        let take_log = || Snapshot::take(log_directory, |_| true).map_err(|it| it.at(&log_id));
        let first = take_log()?;
        for (id, directory) in &directories {
            if ![&log_id, &offsets_id].contains(id) {
                moment.note_floor(id, directory)?;
            }
        }

        // The offsets must have no transaction that the log does not know as committed. So they come
        // first, and lack the offsets of each transaction that publishes them in between.
        let offsets_from = take_log()?.end();
        if let Some(directory) = directories.get(&offsets_id) {
            let offsets = Snapshot::take(directory, |_| true).map_err(|it| it.at(&offsets_id))?;
            moment.snapshots.insert(offsets_id, offsets);
        }
        let log = take_log()?;
        if log.state.truncations != first.state.truncations {
            return Err(changed("the log of transactions was truncated"));
        }

        let mut states = States::new();
        first.read(&log_id, first.start(), |_, record| {
            let (id, state) = decode_transaction(&record)?;
            replace(&mut states, id, state);
            Ok(())
        })?;
        moment.before = by_producer(states.clone());
        let mut record_count = 0;
        log.read(&log_id, first.end(), |_, record| {
            record_count += 1;
            let (id, state) = decode_transaction(&record)?;
            let producer_id = state.as_ref().map(|it| it.producer.id);
            let publishing = state.as_ref().filter(|it| it.must_publish_offsets());
            let publishing = publishing.map(TransactionState::key);
            let Some(old) = replace(&mut states, id, state) else {
                return Ok(());
            };
            if producer_id != Some(old.producer.id) {
                return Err(changed("a transactional id has got another producer id"));
            }
            let has_published = old.must_publish_offsets() && publishing != Some(old.key());
            if has_published && record.offset() >= offsets_from {
                return Err(changed("a transaction has committed offsets"));
            }
            Ok(())
        })?;
        if first.end() + record_count != log.end() {
            return Err(changed("the log of transactions was compacted"));
        }
        moment.producers = by_producer(states);
        moment.snapshots.insert(log_id, log);
        Ok(moment)
    }

    /// Like [`Moment::find`], for a broker of a cluster. Its catalog has the transactions and the
    /// offsets, so the moment is that of the copy which `replicas` keeps.
    pub(super) fn find_in_cluster(
        directories: BTreeMap<&TopicPartition, &Arc<dyn Directory>>,
        replicas: &mut Replicas,
    ) -> Result<Self> {
        let states = |all: Transactions| -> States {
            all.iter()
                .map(|(id, it)| (id.clone(), it.clone()))
                .collect()
        };
        let mut moment = Self::default();
        let before = states(replicas.copy_catalog()?);
        for (id, directory) in directories {
            moment.note_floor(id, directory)?;
        }
        let present = states(replicas.copy_catalog()?);
        for (id, old) in &before {
            if present.get(id).map(|it| it.producer.id) != Some(old.producer.id) {
                return Err(changed("a transactional id has got another producer id"));
            }
        }
        moment.before = by_producer(before);
        moment.producers = by_producer(present);
        Ok(moment)
    }

    fn note_floor(&mut self, id: &TopicPartition, directory: &Arc<dyn Directory>) -> Result<()> {
        let listed = Snapshot::describe(directory).map_err(|it| it.at(id))?;
        self.floors.insert(id.clone(), listed.end());
        self.segments
            .extend(listed.parts.iter().map(|part| part.header));
        Ok(())
    }

    /// The offset from which [`Moment::end`] reads a partition.
    pub(super) fn floor(&self, id: &TopicPartition) -> Option<u64> {
        self.floors.get(id).copied()
    }

    /// The snapshot of a partition, if it was taken at the moment.
    pub(super) fn take_snapshot(&mut self, id: &TopicPartition) -> Option<Snapshot> {
        self.snapshots.remove(id)
    }

    /// The offset of the first batch or marker that the log of transactions does not account for.
    /// That one was appended after the moment.
    pub(super) fn end(&self, id: &TopicPartition, snapshot: &Snapshot) -> Result<u64> {
        let mut end = snapshot.end();
        let Some(floor) = self.floor(id) else {
            return Ok(end);
        };
        // By producer id: the first batch that no marker has followed yet.
        let mut unmarked = BTreeMap::new();
        // The producers whose last known transaction has its marker here.
        let mut marked = BTreeSet::new();
        // Whether the backup aborts a transaction that the broker has committed since the moment.
        let mut undoes_commit = false;
        snapshot.read_batches(floor.max(snapshot.start()), |batch| {
            let offset = batch.base_offset();
            let Some(marker) = batch.marker() else {
                if let Some(producer_id) = batch.transactional_producer() {
                    unmarked.entry(producer_id).or_insert(offset);
                }
                return;
            };
            let first = unmarked.remove(&marker.producer_id).unwrap_or(offset);
            match self.producers.get(&marker.producer_id) {
                Some(known) if marker.transaction < known.number => return,
                Some(known) if marker.transaction > known.number => end = end.min(first),
                Some(known) if known.status != Status::Open => {}
                Some(known) if known.partitions.contains(id) => {
                    end = end.min(offset);
                    undoes_commit |= marker.outcome == Outcome::Committed;
                }
                _ => end = end.min(first),
            }
            marked.insert(marker.producer_id);
        })?;
        // Compaction may have removed the values that this transaction has replaced.
        let mut complete = snapshot.parts.iter().filter(|part| part.name.is_complete());
        if undoes_commit && complete.any(|part| !self.segments.contains(&part.header)) {
            return Err(changed("a partition was compacted after a commit"));
        }
        for (producer_id, first) in unmarked {
            if marked.contains(&producer_id) || !self.may_be_unfinished(producer_id, id)? {
                end = end.min(first);
            }
        }
        Ok(end)
    }

    /// Whether a batch above the floor can belong to a transaction that is unfinished at the moment.
    fn may_be_unfinished(&self, producer_id: i64, id: &TopicPartition) -> Result<bool> {
        let known = self.producers.get(&producer_id);
        let Some(known) = known.filter(|known| known.partitions.contains(id)) else {
            return Ok(false);
        };
        let before = self.before.get(&producer_id);
        match before
            .filter(|it| it.key() == known.key())
            .map(|it| it.status)
        {
            // All its batches are below the floor, and its marker may be, too.
            Some(Status::Ending(Outcome::Committed)) => Ok(false),
            // The batch may be a late one of this transaction, or the first of the next.
            Some(Status::Ending(Outcome::Aborted)) => Err(changed("a transaction was aborted")),
            _ => Ok(true),
        }
    }
}

fn replace(
    states: &mut States,
    id: Arc<str>,
    state: Option<TransactionState>,
) -> Option<TransactionState> {
    match state {
        Some(state) => states.insert(id, state),
        None => states.remove(&id),
    }
}

fn by_producer(states: States) -> BTreeMap<i64, TransactionState> {
    let states = states.into_values();
    states.map(|state| (state.producer.id, state)).collect()
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use super::*;
    use crate::ErrorKind;
    use crate::broker::Broker;
    use crate::record::Record;
    use crate::storage::settings::{Compaction, TopicOptions};
    use crate::sys::disk::SimDisk;
    use crate::sys::schedule::Maintenance;
    use std::time::Duration;

    #[test]
    fn a_commit_is_not_left_out_after_compaction_has_relied_on_it() -> Result<()> {
        let disk = SimDisk::new(1);
        let options = Broker::options().maintenance(Maintenance::Manual);
        let broker = options.open_in(disk.root())?;
        let by_key = Compaction::ByKey(Duration::from_secs(60));
        let topic = broker.create_topic("prices", TopicOptions::new().compaction(by_key))?;
        let prices = topic.partition(0)?;
        prices.append([Record::new("old").key("tea")]).wait()?;
        let unbuffered = broker.transactional_producer("shop").buffer_bytes(1);
        let mut producer = unbuffered.build()?;
        let mut transaction = producer.begin()?;
        transaction.send(&topic, Record::new("new").key("tea"))?;
        prices.local_log().unwrap().roll()?;

        let id = TopicPartition::from(("prices", 0));
        let log_id = TopicPartition::from((TRANSACTIONS_TOPIC, 0));
        let open = |name: &str| disk.root().open_directory(name)?.open_directory("0");
        let (directory, log_directory) = (open("prices")?, open(TRANSACTIONS_TOPIC)?);
        let directories = [(&id, &directory), (&log_id, &log_directory)];
        let moment = Moment::find(BTreeMap::from(directories))?;
        let end = || moment.end(&id, &Snapshot::take(&directory, |_| true)?);

        // The backup ends before the marker, so it aborts the transaction and needs the old value.
        transaction.commit()?;
        assert_eq!(end()?, 2);
        prices.maintain()?;
        assert_eq!(end().unwrap_err().kind(), ErrorKind::Conflict);
        Ok(())
    }
}

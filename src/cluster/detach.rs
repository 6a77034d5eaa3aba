//! Turns the directory of a broker of a cluster, or a backup of one, into that of a lone broker.
//!
//! 1. Each data shard is taken from the broker whose journal of it is furthest ahead. A partition is
//!    then taken from a backup if it is longer there. All sources are read in full before anything
//!    is changed, so a directory that is refused can still be a source for another one.
//! 2. These journals are replayed into the topics and partitions. A backup has only committed
//!    records, so a journal that contradicts it is from a leader that was replaced, and is ignored
//!    for that partition.
//! 3. The transactions that are open in a partition get their markers.
//! 4. The committed offsets move from the catalog to their topic.
//! 5. The directory `~cluster` is removed, by a rename.
//!
//! Steps 1 to 4 can be repeated, and the directory cannot be opened alone before step 5. So after a
//! crash, the user only has to detach it again.

use crate::broker::group::replace_stored_offsets;
use crate::broker::partition::{Condition, Partition};
use crate::broker::replication::{CATALOG, Command};
use crate::broker::topic::{LOST_ACLS_KEY, Removal, Topic, UNNAMED};
use crate::broker::topology::{Checkpoint, process_of_checkpoints};
use crate::broker::{Broker, BrokerOptions, CLUSTER_DIRECTORY, Peers, TRANSACTIONS_TOPIC};
use crate::cluster::catch_up::read_records;
use crate::cluster::metadata::Metadata;
use crate::cluster::raft::state_machine::match_topics;
use crate::cluster::replica_log::{BatchSummary, PartitionKey, ReplicaLog};
use crate::cluster::stored::{
    CatalogCopy, InShard, JournalEnd, StoredReplica, is_backup, was_removed,
};
use crate::cluster::types::parse_settings;
use crate::coordinator::{
    Committed, CommittedOffset, Offsets, Status, TransactionState, Transactions,
};
use crate::error::unless;
use crate::record::{
    BatchRef, FRAME_LEN, Outcome, Record, Revision, SealedBatch, Timestamp, TopicPartition, place,
};
use crate::storage::log::{OffsetQuery, Purges};
use crate::storage::settings::{KafkaConfigs, TopicDefinition, TopicOptions};
use crate::storage::shard_map::SHARD_COUNT_MAX;
use crate::storage::topic_kind::{ACLS_TOPIC, USERS_TOPIC};
use crate::sys::disk::Directory;
use crate::sys::receipt::Durability;
use crate::sys::schedule::Maintenance;
use crate::{Error, ErrorKind, Result};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

/// What [`Cluster::detach`](super::Cluster::detach) has found, and what may be missing.
///
/// Each partition may lack its last records, and each group its last commits, because the other
/// brokers could acknowledge them without this one.
///
#[doc = example!(detached)]
/// assert!(report.partitions.iter().all(|partition| partition.has_replica));
#[doc = example!(end)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DetachReport {
    /// All partitions, in sorted order.
    pub partitions: Vec<DetachedPartition>,
    /// The number of groups whose offsets were kept.
    ///
    /// `None`: the directory had no catalog, so all commits in the cluster are lost.
    pub group_count: Option<usize>,
    /// The committed offsets that were beyond the end of their partitions.
    ///
    /// They are at the end now. The records in between are lost for certain.
    pub rewound_offsets: Vec<RewoundOffset>,
    /// Whether topics are missing, because their creation has not reached this broker or backup.
    pub lacks_topics: bool,
    /// Whether all partitions and offsets fit together.
    ///
    /// They do in a backup that a running broker has made of itself. Otherwise the last transactions
    /// may be there only in part, and stream processes may repeat or lack their last results.
    pub is_consistent: bool,
}

/// A partition in a [`DetachReport`].
///
#[doc = example!(detached)]
/// assert_eq!(report.partitions[0].log_end_offset, 1);
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DetachedPartition {
    /// The topic and the number.
    pub partition: TopicPartition,
    /// Whether a directory had a replica.
    ///
    /// If not, the partition lacks all or most of its records.
    pub has_replica: bool,
    /// The offset that the next record gets.
    pub log_end_offset: u64,
    /// The timestamp of the last record, if that can be read.
    pub last_timestamp: Option<Timestamp>,
    /// The number of transactions that were open here, and had to be aborted.
    pub aborted_count: usize,
}

/// A committed offset that was moved back to the end of its partition.
///
#[doc = example!(detached)]
/// for lost in &report.rewound_offsets {
///     println!("{} has lost the offsets {} to {}", lost.partition, lost.to, lost.from);
/// }
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RewoundOffset {
    /// The name of the group.
    pub group: String,
    /// The partition that has lost records.
    pub partition: TopicPartition,
    /// The offset that the group had committed.
    pub from: u64,
    /// The offset at which the group continues.
    pub to: u64,
}

/// Opens a directory with the rules of a cluster, under which its logs delete nothing by
/// themselves, but without a node.
#[derive(Debug)]
struct Offline;

impl Peers for Offline {
    fn join(&self, _: &Broker) -> Result<()> {
        Ok(())
    }
}

/// Detaches `directory`, and takes the shards that it lacks from `others`, and those that are newer
/// there.
pub(super) fn detach(
    directory: Arc<dyn Directory>,
    others: &[Arc<dyn Directory>],
) -> Result<DetachReport> {
    let own = cluster_directory(&*directory)?;
    let mut options = BrokerOptions::new().maintenance(Maintenance::Manual);
    options.peers = Some(Arc::new(Offline));
    let broker = options.open_in(directory.clone())?;
    // After a refusal, the directory has to be unlocked at once, because the next attempt may name it.
    let report =
        recover(&broker, directory.path(), own, others).inspect_err(|_| drop(broker.close()))?;
    // The next open removes a directory with this prefix, if a crash leaves it.
    let removed = format!("{UNNAMED}cluster");
    directory.rename(CLUSTER_DIRECTORY, &removed)?;
    directory.sync()?;
    if let Err(error) = directory.remove_directory(&removed) {
        tracing::warn!(%error, "the journals of the cluster are removed at the next start");
    }
    broker.close()?;
    Ok(report)
}

fn cluster_directory(directory: &dyn Directory) -> Result<Arc<dyn Directory>> {
    let found = unless(
        ErrorKind::NotFound,
        directory.open_directory(CLUSTER_DIRECTORY),
    )?;
    match found {
        // It is empty if the first start has failed.
        Some(found) if !found.names()?.is_empty() => Ok(found),
        _ => bail!(
            InvalidInput,
            "{} belongs to no cluster",
            directory.path().display()
        ),
    }
}

/// Takes the steps 1 to 4. All changes are durable when this returns.
fn recover(
    broker: &Broker,
    path: &Path,
    own: Arc<dyn Directory>,
    others: &[Arc<dyn Directory>],
) -> Result<DetachReport> {
    let catalog = CatalogCopy::read(&own).map_err(|error| with_advice(error, &*own))?;
    if !others.is_empty() {
        ensure_has_catalog(path, &catalog)?;
    }
    let others = others.iter().map(|other| Survivor::open(other, &catalog));
    let others = others.collect::<Result<Vec<_>>>()?;
    ensure_no_topic_is_left_behind(broker, &*own, &catalog, &others)?;
    let newer_shards = choose_shards(broker, &*own, &catalog, &others)?;

    // This makes the first changes. All that can refuse a directory comes before it.
    let mut catalog = replay_catalog(broker, &own).map_err(|error| with_advice(error, &*own))?;
    let is_own_backup = is_backup(&*own)?;
    let mut logs = Logs::open(broker, &catalog, is_own_backup)?;
    for (other, shards) in others.iter().zip(&newer_shards) {
        for &shard in shards {
            let choice = Choice::for_shard(&*own, &catalog, shard)?;
            catalog.note_inconsistency(&own)?;
            catalog.remove_journal(&*own, shard)?;
            logs.take_partitions(other, &[shard].into(), choice, &mut || Ok(()))?;
            logs.whole_shards.insert(shard);
        }
    }
    for other in &others {
        if is_backup(&*other.cluster)? {
            let mut before_copy = || catalog.note_inconsistency(&own);
            let shards = &other.catalog.shards;
            logs.take_partitions(other, shards, Choice::Longer, &mut before_copy)?;
        }
    }
    let journals = others.iter().map(|other| &other.cluster).zip(&newer_shards);
    for (cluster, shards) in journals.chain([(&own, &catalog.shards)]) {
        for shard in shards {
            let replayed = logs.replay(&**cluster, *shard);
            replayed.map_err(|error| with_advice(error, &**cluster))?;
        }
    }

    let transactions = catalog.transactions();
    let processes = broker.topology();
    let mut partitions = Vec::new();
    for topic in logs.topics.values() {
        // A broker that works alone would keep these files for ever.
        topic.remove_unfinished_replacements()?;
        let is_input = |inputs: &[String]| inputs.iter().any(|input| input == topic.name());
        let readers = processes.names(broker, |process| is_input(&process.inputs))?;
        for number in 0..topic.partition_count() {
            let log = topic.log(number)?;
            let partition = Partition::local(log.clone());
            if topic.name() == TRANSACTIONS_TOPIC {
                // These states are from before the cluster was founded. No transaction is left
                // open, so producers can begin with new ids.
                partition.delete_here(partition.log_end_offset())?;
            }
            let aborted_count = end_transactions(broker, &partition, &transactions)?;
            let has_replica = logs.has_replica(topic, number);
            if topic.name() == USERS_TOPIC && !has_replica {
                // What is left here may be the password of a user who was deleted since.
                partition.delete_here(partition.log_end_offset())?;
            }
            if topic.name() == ACLS_TOPIC && !has_replica {
                // Otherwise a server would start, and allow what the lists have denied.
                let loss = Record::new("").key(LOST_ACLS_KEY);
                partition.append([loss]).wait()?;
            }
            log.sync()?;
            if !readers.is_empty() {
                // A process may have handled later records. It must notice that they are lost, also
                // when other records have got their offsets.
                log.note_lost_end()?;
            }
            let last = log.offsets(OffsetQuery::Last, Durability::Written);
            let last = unless(ErrorKind::Corrupt, last)?.and_then(|offsets| offsets.found);
            partitions.push(DetachedPartition {
                partition: log.id.clone(),
                has_replica,
                log_end_offset: log.bounds.end(),
                last_timestamp: last.map(|(_, millis)| Timestamp::from_millis(millis)),
                aborted_count,
            });
        }
    }
    partitions.sort_by(|one, other| one.partition.cmp(&other.partition));

    let mut offsets = committed_offsets(&catalog, &transactions);
    let rewound_offsets = logs.fit_offsets(&mut offsets)?;
    logs.mark_purges_of_processes(&mut offsets)?;
    // Without a catalog, the offsets from before the cluster was founded are better than none.
    if catalog.state.is_some()
        && let Some(log) = broker.offsets_partition(!offsets.groups.is_empty())?
    {
        replace_stored_offsets(&log, &offsets, broker.clock().timestamp())?;
    }
    Ok(DetachReport {
        partitions,
        group_count: catalog.state.is_some().then_some(offsets.groups.len()),
        rewound_offsets,
        lacks_topics: logs.lacks_topics,
        is_consistent: catalog.is_consistent,
    })
}

/// Only records are taken from `others`. So this fails if one of them has a topic that the result
/// would lack, or a newer catalog that says something else.
fn ensure_no_topic_is_left_behind(
    broker: &Broker,
    own: &dyn Directory,
    catalog: &CatalogCopy,
    others: &[Survivor],
) -> Result<()> {
    let (present, is_own_backup) = (topics_on_disk(broker)?, is_backup(own)?);
    // A broker's topics follow its catalog. Those of a backup stay as they are, and can be newer or
    // older than its catalog. So for a backup, an equal catalog can say something else too.
    let listed = topics_in_catalog(catalog)?;
    let kept = if is_own_backup { &present } else { &listed };
    let newest = others.iter().max_by_key(|it| it.catalog.catalog_end());
    let may_differ =
        |end| end > catalog.catalog_end() || is_own_backup && end == catalog.catalog_end();
    if let Some(newest) = newest.filter(|it| may_differ(it.catalog.catalog_end()))
        && let Some(difference) = find_difference(kept.clone(), catalog, &newest.catalog)?
    {
        return Err(newest.has_more(&format!("a newer catalog with {difference}")));
    }
    for other in others {
        let is_other_backup = is_backup(&*other.cluster)?;
        let listed_there = topics_in_catalog(&other.catalog)?;
        for (id, topic) in other.read(topics_on_disk)? {
            let name = &topic.0;
            // A backup has no journals, which would notice that the files are gone.
            if is_own_backup && listed.contains_key(&id) && !present.contains_key(&id) {
                return Err(other.has_more(&format!("the files of the topic {name}")));
            }
            let is_in = |topics: &Topics| topics.get(&id) == Some(&topic);
            let may_be_newer =
                other.catalog.end_after_copy > catalog.catalog_end() || !is_in(&listed_there);
            if is_other_backup && may_be_newer && !is_in(kept) {
                let change = format!("a state of the topic {name} that may be the newer one");
                return Err(other.has_more(&change));
            }
        }
    }
    Ok(())
}

/// The name of a topic, and its settings apart from the count of partitions.
type NamedSettings = (String, (TopicOptions, KafkaConfigs));

/// By id.
type Topics = BTreeMap<u128, NamedSettings>;

fn to_entry(name: &str, topic: TopicDefinition) -> (u128, NamedSettings) {
    let settings = (topic.options.partitions(1), topic.kafka_configs);
    (topic.id, (name.to_owned(), settings))
}

fn topics_on_disk(broker: &Broker) -> Result<Topics> {
    let names = broker.topics()?.into_iter();
    Result::from_iter(names.map(|name| Ok(to_entry(&name, broker.topic(&name)?.definition()))))
}

fn topics_in_catalog(catalog: &CatalogCopy) -> Result<Topics> {
    let rows = catalog
        .state
        .iter()
        .flat_map(|it| it.catalog.topics.values());
    Result::from_iter(rows.map(|row| Ok(to_entry(&row.name, parse_settings(&row.settings)?))))
}

/// Without a catalog, it is unknown whose topics and settings are the newer ones.
fn ensure_has_catalog(directory: &Path, catalog: &CatalogCopy) -> Result<()> {
    if catalog.state.is_none() {
        bail!(
            Conflict,
            "{} has no catalog, so it cannot be combined with other directories: detach it by \
             itself, and the others together without it",
            directory.display()
        );
    }
    Ok(())
}

/// For each of `others`, the shards whose journals replace the own ones. This changes nothing, and
/// fails unless all records that will be needed can be read.
fn choose_shards(
    broker: &Broker,
    own: &dyn Directory,
    catalog: &CatalogCopy,
    others: &[Survivor],
) -> Result<Vec<BTreeSet<u32>>> {
    let needed = empty_partitions(catalog);
    let mut backups = Vec::new();
    for other in others {
        if is_backup(&*other.cluster)? {
            for &shard in &other.catalog.shards {
                backups.push(other.verify(shard, &needed)?);
            }
        }
    }

    let mut newer_shards = vec![BTreeSet::new(); others.len()];
    for shard in 1..=SHARD_COUNT_MAX {
        let own_end = catalog.end_of(shard);
        let ends = others.iter().map(|other| other.catalog.end_of(shard));
        let end = ends.max().flatten();
        let is_own_damaged = || verify_shard(broker, own, shard, &needed).is_err();
        if end > own_end || end.is_some() && end == own_end && is_own_damaged() {
            let index = first_intact(others, shard, end, &needed)?;
            newer_shards[index].insert(shard);
            if Choice::for_shard(own, catalog, shard)? == Choice::Other {
                continue;
            }
        }
        // The own files are needed. A damaged batch stays, because the other records are of use.
        let mut ends = needed.clone();
        ends.extend(ends_of(broker, shard, |log| Ok(log.log_end_offset()))?);
        for (key, (_, end)) in &mut ends {
            let backed_up = backups.iter().filter_map(|ends| ends.get(key));
            *end = backed_up.fold(*end, |end, (_, other)| end.max(*other));
        }
        let checked = ensure_journal_completes(own, shard, ends);
        checked.map_err(|error| with_advice(error.attach(InShard(shard)), own))?;
    }
    Ok(newer_shards)
}

/// The index of the first directory whose journal of `shard` has this `end`, and that can be read.
fn first_intact(
    others: &[Survivor],
    shard: u32,
    end: Option<JournalEnd>,
    needed: &Ends,
) -> Result<usize> {
    let mut refusal = None;
    for (index, other) in others.iter().enumerate() {
        if other.catalog.end_of(shard) == end {
            match other.verify(shard, needed) {
                Ok(_) => return Ok(index),
                Err(error) => refusal = Some(error),
            }
        }
    }
    Err(refusal.expect("one of the directories has this end"))
}

/// Adds to the error of a shard how the user can go on without its journal.
fn with_advice(error: Error, cluster: &dyn Directory) -> Error {
    use ErrorKind::{Conflict, Corrupt, Diverged};
    let (Some(InShard(shard)), Conflict | Corrupt | Diverged) = (error.attachment(), error.kind())
    else {
        return error;
    };
    let path = cluster.path().join(shard.to_string());
    let loss = match *shard {
        CATALOG => "the commits of all groups, and without other directories",
        _ => "the last records of this shard",
    };
    let message = format!(
        "shard {shard} cannot be replayed. To go on without {loss}, remove {} and detach again. \
         The cause: {error}",
        path.display()
    );
    error.restate(Corrupt, message)
}

/// Reads the catalog, and makes the changes of topics that only its journal has.
fn replay_catalog(broker: &Broker, cluster: &Arc<dyn Directory>) -> Result<CatalogCopy> {
    let install = || match StoredReplica::open(&**cluster, CATALOG)? {
        // A crash has interrupted the installation of a snapshot.
        Some(replica) if replica.checkpoint.is_installing => {
            match_topics(broker, &replica.checkpoint_state()?, &Metadata::default())
        }
        _ => Ok(()),
    };
    install().map_err(|error| error.attach(InShard(CATALOG)))?;
    CatalogCopy::read_with(cluster, &mut |command, _, _| match command {
        Command::CreateTopic { name, settings } => {
            let topic = parse_settings(settings)?;
            // After an interrupted attempt, a later topic with this name may be there already. The
            // replay then finds the deletion of this one.
            unless(ErrorKind::Diverged, broker.apply_creation(name, &topic)).map(drop)
        }
        Command::AlterTopic { name, settings, .. } => {
            let new = parse_settings(settings)?;
            match unless(ErrorKind::NotFound, broker.topic(name))? {
                Some(topic) if topic.id() == new.id => broker.apply_alteration(name, &new),
                _ => Ok(()),
            }
        }
        Command::DeleteTopic { name, topic_id } => {
            broker.apply_deletion(name, *topic_id, Removal::AtOnce)
        }
        _ => Ok(()),
    })
}

/// Another directory of the cluster, which is only read.
struct Survivor {
    directory: Arc<dyn Directory>,
    /// Its directory `~cluster`.
    cluster: Arc<dyn Directory>,
    catalog: CatalogCopy,
}

impl Survivor {
    /// Fails unless the directory that is being detached, whose catalog is `own`, can take shards
    /// from this one.
    fn open(directory: &Arc<dyn Directory>, own: &CatalogCopy) -> Result<Self> {
        let cluster = cluster_directory(&**directory)?;
        // Its broker must not run.
        let _lock = directory.lock()?;
        let catalog = CatalogCopy::read(&cluster).map_err(|it| unreadable(&**directory, it))?;
        ensure_has_catalog(directory.path(), &catalog)?;
        let path = directory.path().display();
        if catalog.cluster != own.cluster {
            bail!(Conflict, "{path} belongs to another cluster");
        }
        Ok(Self {
            directory: directory.clone(),
            cluster,
            catalog,
        })
    }

    /// The refusal because this directory has something that the detached one cannot take over.
    fn has_more(&self, difference: &str) -> Error {
        error!(
            Conflict,
            "{} has {difference}, which would be lost: detach that directory, and name this one \
             among the others. If that is refused too, leave out one of the two",
            self.directory.path().display()
        )
    }

    /// Calls `read` with a broker that reads the directory.
    fn read<T>(&self, read: impl FnOnce(&Broker) -> Result<T>) -> Result<T> {
        let _lock = self.directory.lock()?;
        let options = BrokerOptions::new().maintenance(Maintenance::Manual);
        read(&options.open_read_only_in(self.directory.clone())?)
    }

    /// As [`verify_shard`].
    fn verify(&self, shard: u32, needed: &Ends) -> Result<Ends> {
        let verified = self.read(|source| verify_shard(source, &*self.cluster, shard, needed));
        verified.map_err(|error| unreadable(&*self.directory, error))
    }
}

/// Adds to the error of another directory how the user can go on.
fn unreadable(directory: &dyn Directory, error: Error) -> Error {
    let kind = error.kind();
    if [ErrorKind::Locked, ErrorKind::Unsupported].contains(&kind) {
        return error;
    }
    let message = format!(
        "{} cannot be read, and nothing was taken from it. Repair it, leave it out, or detach \
         that directory and name this one among the others. The cause: {error}",
        directory.path().display()
    );
    error.restate(kind, message)
}

/// The name of each partition, and the offset at which its files end.
type Ends = BTreeMap<PartitionKey, (TopicPartition, u64)>;

/// Calls `visit` with the topic and the number of each partition.
fn for_each_partition(
    broker: &Broker,
    mut visit: impl FnMut(&Topic, u32) -> Result<()>,
) -> Result<()> {
    for name in broker.topics()? {
        let topic = broker.topic(&name)?;
        (0..topic.partition_count()).try_for_each(|number| visit(&topic, number))?;
    }
    Ok(())
}

/// The partitions of a shard that a directory has, each with the result of `measure`.
fn ends_of(
    broker: &Broker,
    shard: u32,
    measure: impl Fn(&ReplicaLog) -> Result<u64>,
) -> Result<Ends> {
    let mut ends = Ends::new();
    for_each_partition(broker, |topic, number| {
        if topic.shard_of(number) == shard {
            let log = ReplicaLog(topic.log(number)?);
            let end = measure(&log).map_err(|error| error.at(log.id()))?;
            ends.insert((topic.id(), number), (log.id().clone(), end));
        }
        Ok(())
    })?;
    Ok(ends)
}

/// Fails unless the partitions of a shard can be read, and have all its records together with the
/// journal in `cluster`. Each of the `needed` partitions that has no files counts as empty.
fn verify_shard(
    broker: &Broker,
    cluster: &dyn Directory,
    shard: u32,
    needed: &Ends,
) -> Result<Ends> {
    let found = ends_of(broker, shard, verify_log)?;
    let mut ends = needed.clone();
    ends.extend(found.clone());
    ensure_journal_completes(cluster, shard, ends).map(|()| found)
}

/// All partitions of a catalog, as if they had no files.
fn empty_partitions(catalog: &CatalogCopy) -> Ends {
    let mut ends = Ends::new();
    for (id, row) in catalog.state.iter().flat_map(|state| &state.catalog.topics) {
        let empty = |number| ((*id, number), ((&*row.name, number).into(), 0));
        ends.extend((0..row.partition_count).map(empty));
    }
    ends
}

/// Fails unless the journal of a shard has all records that come after these `ends`.
fn ensure_journal_completes(cluster: &dyn Directory, shard: u32, mut ends: Ends) -> Result<()> {
    let mut extend = |command: &Command, offset: u64, _| {
        if let Command::Append {
            topic_id,
            partition,
            batch,
            ..
        } = command
            && let Some((id, end)) = ends.get_mut(&(*topic_id, *partition))
        {
            let Some(batch) = BatchRef::verify(batch).filter(|_| offset <= *end) else {
                bail!(
                    Corrupt,
                    "the journal does not continue {id} at offset {end}"
                );
            };
            *end = (offset + batch.next_offset() - batch.base_offset()).max(*end);
        }
        Ok(())
    };
    let Some(replica) = StoredReplica::open(cluster, shard)? else {
        return Ok(());
    };
    for (key, row) in &replica.replay(&mut extend)?.shard.logs {
        if let Some((id, end)) = ends.get(key).filter(|(_, end)| *end < row.end) {
            bail!(
                Corrupt,
                "{id} ends at offset {end}, but its shard has stored records up to offset {}",
                row.end
            );
        }
    }
    Ok(())
}

/// Describes something that a `newer` catalog has and the own directory lacks. Added partitions do not count,
/// because they come with their records.
fn find_difference(
    mut own_topics: Topics,
    own: &CatalogCopy,
    newer: &CatalogCopy,
) -> Result<Option<String>> {
    for (id, (name, settings)) in topics_in_catalog(newer)? {
        match own_topics.remove(&id) {
            None => return Ok(Some(format!("the topic {name}"))),
            Some((_, own)) if own != settings => {
                return Ok(Some(format!("other settings of the topic {name}")));
            }
            Some(_) => {}
        }
    }
    if let Some((name, _)) = own_topics.into_values().next() {
        return Ok(Some(format!("the deletion of the topic {name}")));
    }

    let [own_transactions, transactions] = [own, newer].map(CatalogCopy::transactions);
    let own_offsets = committed_offsets(own, &own_transactions);
    for (name, group) in &committed_offsets(newer, &transactions).groups {
        let differs = |(partition, new): (_, &Committed)| {
            let own = own_offsets.get(name, partition);
            own.map_or(0, |it| it.offset.offset) != new.offset.offset
        };
        if group.partitions.iter().any(differs) {
            return Ok(Some(format!("other offsets of the group {name}")));
        }
    }
    let commits_of = |all: &Transactions| {
        let commits = all.unfinished().filter(|(_, it)| is_being_committed(it));
        BTreeSet::from_iter(commits.map(|(id, it)| (id.to_string(), it.number)))
    };
    let own_commits = commits_of(&own_transactions);
    let mut commits = commits_of(&transactions).into_iter();
    let unknown = commits.find(|commit| !own_commits.contains(commit));
    Ok(unknown.map(|(id, _)| format!("a commit of the transactional id {id}")))
}

/// Checks each batch of a log, and returns its end.
fn verify_log(log: &ReplicaLog) -> Result<u64> {
    let mut next = log.log_start_offset();
    loop {
        let batches = read_records(log, next)?.batches;
        if batches.is_empty() {
            return Ok(next);
        }
        for (_, batch) in &batches {
            let damaged = || error!(Corrupt, "{} is damaged at offset {next}", log.id());
            next = BatchRef::verify(batch).ok_or_else(damaged)?.next_offset();
        }
    }
}

/// Which of two copies of a partition is kept.
#[derive(Clone, Copy, PartialEq)]
enum Choice {
    /// That of the other directory, whose journal has all that was committed in the own one.
    Other,
    /// The longer one. Both have only committed records. Of two equal ones, the one that is intact.
    Longer,
}

impl Choice {
    /// For a shard whose journal comes from another directory. Only the own journal can have stored
    /// records that were never committed, and an earlier attempt may have removed it.
    fn for_shard(own: &dyn Directory, catalog: &CatalogCopy, shard: u32) -> Result<Self> {
        if catalog.end_of(shard).is_some() || was_removed(own, shard)? {
            Ok(Self::Other)
        } else {
            Ok(Self::Longer)
        }
    }
}

/// The partitions of the directory that is being detached.
struct Logs<'a> {
    broker: &'a Broker,
    /// By id.
    topics: BTreeMap<u128, Topic>,
    /// The data shards of which the directory has replicas, or has got them from another broker.
    whole_shards: BTreeSet<u32>,
    /// The partitions that have all records of a replica in another directory.
    copied: BTreeSet<PartitionKey>,
    /// The partitions that have all records of a backup, and so may contradict a journal.
    backed_up: BTreeSet<PartitionKey>,
    /// The count of entries of the catalog that the directory has.
    catalog_len: u64,
    /// See [`DetachReport::lacks_topics`].
    lacks_topics: bool,
    /// The purges of tombstones that the shards have allowed.
    purges: BTreeMap<PartitionKey, Purges>,
}

impl<'a> Logs<'a> {
    fn open(broker: &'a Broker, catalog: &CatalogCopy, is_backup: bool) -> Result<Self> {
        let mut topics = BTreeMap::new();
        for name in broker.topics()? {
            let topic = broker.topic(&name)?;
            topics.insert(topic.id(), topic);
        }
        let mut lacks_topics = false;
        for (id, row) in catalog.state.iter().flat_map(|state| &state.catalog.topics) {
            if topics.contains_key(id) {
                continue;
            }
            if is_backup {
                lacks_topics = true;
            } else {
                // Its directory is gone. The journals or other directories have its records.
                broker.apply_creation(&row.name, &parse_settings(&row.settings)?)?;
                topics.insert(*id, broker.topic(&row.name)?);
            }
        }
        Ok(Self {
            broker,
            topics,
            whole_shards: catalog.shards.clone(),
            copied: BTreeSet::new(),
            backed_up: BTreeSet::new(),
            catalog_len: catalog.entry_count(),
            lacks_topics,
            purges: catalog.purges.clone(),
        })
    }

    /// The log of a partition. `None`: the topic was deleted, or its creation has not arrived.
    fn find(&self, topic_id: u128, partition: u32) -> Result<Option<ReplicaLog>> {
        let Some(topic) = self.topics.get(&topic_id) else {
            return Ok(None);
        };
        if partition >= topic.partition_count() {
            // The shard has records for a partition that was added after the end of this catalog.
            let mut grown = topic.definition();
            grown.options.partitions = partition.saturating_add(1);
            grown.options.check()?;
            self.broker.apply_alteration(topic.name(), &grown)?;
        }
        topic.log(partition).map(|log| Some(ReplicaLog(log)))
    }

    fn has_replica(&self, topic: &Topic, number: u32) -> bool {
        self.whole_shards.contains(&topic.shard_of(number))
            || self.copied.contains(&(topic.id(), number))
    }

    /// Keeps the later of each two counts of purges.
    fn merge_purges(&mut self, purges: impl IntoIterator<Item = (PartitionKey, Purges)>) {
        for (key, purges) in purges {
            let known = self.purges.entry(key).or_insert(purges);
            if purges.count >= known.count {
                *known = purges;
            }
        }
    }

    /// Stores the records that the journal of a shard has. A backup has no journals.
    fn replay(&mut self, cluster: &dyn Directory, shard: u32) -> Result<()> {
        let mut has_skipped = false;
        let mut contradicted = BTreeSet::new();
        let mut effect = |command: &Command, offset, epoch| match command {
            Command::Append {
                topic_id,
                partition,
                ..
            }
            | Command::DeleteRecords {
                topic_id,
                partition,
                ..
            } if contradicted.contains(&(*topic_id, *partition)) => Ok(()),
            Command::Append {
                topic_id,
                partition,
                batch,
                ..
            } => {
                let Some(log) = self.find(*topic_id, *partition)? else {
                    has_skipped = true;
                    return Ok(());
                };
                let mut framed = [&[0; FRAME_LEN], &batch[..]].concat();
                place(&mut framed, offset, epoch);
                let key = (*topic_id, *partition);
                if self.backed_up.contains(&key)
                    && offset < log.log_end_offset()
                    && let Some(batch) = BatchRef::verify(&framed[FRAME_LEN..])
                    // The backup ends with a whole batch, even if it has deleted that batch.
                    && (batch.next_offset() > log.log_end_offset()
                        || log.find_contradiction(&BatchSummary::of(batch))?.is_some())
                {
                    contradicted.insert(key);
                    return Ok(());
                }
                log.append(&mut framed, None)
            }
            Command::DeleteRecords {
                topic_id,
                partition,
                before,
            } => match self.find(*topic_id, *partition)? {
                Some(log) if *before > log.log_start_offset() => {
                    log.delete_records(*before).map(drop)
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        };
        let replayed = StoredReplica::open(cluster, shard)
            .and_then(|replica| replica.map(|it| it.replay(&mut effect)).transpose());
        if let Some(state) = replayed.map_err(|error| error.attach(InShard(shard)))? {
            self.lacks_topics |= has_skipped && state.shard.catalog_len > self.catalog_len;
            // Without a catalog, only the shards remember a topic whose files are gone.
            let mut ids = state.shard.logs.keys().map(|(id, _)| id);
            self.lacks_topics |=
                self.catalog_len == 0 && ids.any(|id| !self.topics.contains_key(id));
            self.merge_purges(state.shard.purges());
        }
        Ok(())
    }

    /// Replaces partitions of `shards` by those of another directory.
    fn take_partitions(
        &mut self,
        other: &Survivor,
        shards: &BTreeSet<u32>,
        choice: Choice,
        before_copy: &mut dyn FnMut() -> Result<()>,
    ) -> Result<()> {
        self.merge_purges(other.catalog.purges.clone());
        let take = |found: &Topic, number| {
            let Some(topic) = self.topics.get(&found.id()).cloned() else {
                return Ok(());
            };
            if number == 0 {
                // It may have later partitions there, which are spread over more shards.
                topic.extend_shards(&found.definition().shards);
            }
            let (key, shard) = ((topic.id(), number), found.shard_of(number));
            if !shards.contains(&shard) {
                return Ok(());
            }
            let own = match self.find(key.0, number) {
                // The copy also replaces a partition that cannot be opened.
                Err(error) if choice == Choice::Other && error.is_permanent() => None,
                own => own?,
            };
            let source = ReplicaLog(found.log(number)?);
            self.copied.insert(key);
            if choice == Choice::Longer {
                self.backed_up.insert(key);
                let progress = |log: &ReplicaLog| (log.log_end_offset(), log.log_start_offset());
                let is_kept = |own: &ReplicaLog| match progress(own).cmp(&progress(&source)) {
                    Ordering::Equal => verify_log(own).is_ok(),
                    order => order.is_gt(),
                };
                if own.as_ref().is_some_and(is_kept) {
                    return Ok(());
                }
            }
            drop(own);
            before_copy()?;
            copy_log(&source, &topic, number)
        };
        other.read(|source| for_each_partition(source, take))
    }

    /// Removes the offsets of topics that are gone, and moves those beyond an end back to it.
    fn fit_offsets(&self, offsets: &mut Offsets) -> Result<Vec<RewoundOffset>> {
        let mut rewound = Vec::new();
        for (name, group) in &mut offsets.groups {
            group.partitions.retain(|partition, committed| {
                let topic = self.topics.get(&committed.topic_id);
                topic.is_some_and(|topic| partition.partition < topic.partition_count())
            });
            for (partition, committed) in &mut group.partitions {
                let log = self.topics[&committed.topic_id].partition(partition.partition)?;
                let (offset, end) = (committed.offset.offset, log.log_end_offset());
                if offset > end {
                    rewound.push(RewoundOffset {
                        group: name.to_string(),
                        partition: partition.clone(),
                        from: offset,
                        to: end,
                    });
                    committed.offset.offset = end;
                }
                // A lone broker has no leader epochs, and a new cluster counts them anew.
                committed.leader_epoch = None;
                let seen = committed.revision.purges;
                committed.revision = self.translate(committed.topic_id, &log, seen, offset);
            }
        }
        offsets
            .groups
            .retain(|_, group| !group.partitions.is_empty());
        Ok(rewound)
    }

    /// The revision of `log` for a reader at `offset`, which has begun after `seen` purges of the
    /// shard. From now on, the counts of the log apply.
    fn translate(&self, topic_id: u128, log: &Partition, seen: u32, offset: u64) -> Revision {
        let purges = self.purges.get(&(topic_id, log.id().partition));
        let end = log.log_end_offset();
        let mut revision = log.read(end).revision_at(end);
        if purges.copied().unwrap_or_default().affect(seen, offset) {
            revision.purges = Revision::MISSED_PURGE;
        }
        revision
    }

    /// Translates the counts of purges in the last checkpoints of all stream processes.
    ///
    /// The results go into the offsets of their groups. If the checkpoints were changed instead, a
    /// second attempt to detach would translate them twice.
    fn mark_purges_of_processes(&self, offsets: &mut Offsets) -> Result<()> {
        for topic in self.topics.values() {
            let Some(process) = process_of_checkpoints(topic.name()) else {
                continue;
            };
            for task in 0..topic.partition_count() {
                let last = Checkpoint::find_last(&Partition::local(topic.log(task)?));
                // The process reports damaged checkpoints itself.
                if let Some(last) = unless(ErrorKind::Corrupt, last)? {
                    self.mark_purges_of_task(offsets, process, task, &last)?;
                }
            }
        }
        Ok(())
    }

    fn mark_purges_of_task(
        &self,
        offsets: &mut Offsets,
        process: &str,
        task: u32,
        last: &Checkpoint,
    ) -> Result<()> {
        for position in last.inputs.values() {
            let input = self.topics.get(&position.topic_id);
            let input = input.filter(|input| task < input.partition_count());
            let (Some(input), Some(stored)) = (input, position.revision) else {
                continue;
            };
            let log = input.partition(task)?;
            let committed = offsets.get(process, log.id());
            let metadata = committed.map_or("", |committed| &committed.offset.metadata);
            // The directory may have been detached before, and the task has not run since.
            let seen = last.marked_purges(metadata).unwrap_or(stored.purges);
            let revision = self.translate(input.id(), &log, seen, position.offset());
            // After a reset, the task does not use its count.
            if revision.purges == seen || metadata == last.reset_mark() {
                continue;
            }
            let offset = CommittedOffset::new(position.offset().min(log.log_end_offset()));
            let committed = Committed {
                topic_id: input.id(),
                offset: offset.metadata(last.purges_mark(revision.purges)),
                revision,
                leader_epoch: None,
            };
            let group = offsets.groups.entry(process.into()).or_default();
            group.partitions.insert(log.id().clone(), committed);
        }
        Ok(())
    }
}

/// Replaces a partition of `topic` by a copy of `source`, as a whole or not at all.
fn copy_log(source: &ReplicaLog, topic: &Topic, number: u32) -> Result<()> {
    let start = source.log_start_offset();
    let mut copied = read_records(source, start)?;
    // The log may start within its first batch.
    let first = copied.batches.first();
    let first = first.and_then(|(_, batch)| BatchRef::verify(batch));
    let new = topic.begin_replacement(number)?;
    let log = ReplicaLog(new.log().clone());
    log.0
        .begin_at(first.map_or(start, |batch| batch.base_offset()))?;
    log.0.advance_time(copied.time);
    while !copied.batches.is_empty() {
        for (time, batch) in &copied.batches {
            log.append(&mut [&[0; FRAME_LEN], &batch[..]].concat(), Some(*time))?;
        }
        copied = read_records(source, log.log_end_offset())?;
    }
    if log.log_start_offset() < start {
        log.delete_records(start)?;
    }
    new.commit()
}

fn is_being_committed(transaction: &TransactionState) -> bool {
    transaction.status == Status::Ending(Outcome::Committed)
}

/// Appends a marker for each transaction that is open in a partition. Returns how many were
/// aborted.
///
/// A batch does not say to which transaction of its producer it belongs, and the catalog may be
/// ahead of the partition or behind it. So only a transaction that is just being committed counts
/// as committed.
fn end_transactions(broker: &Broker, log: &Partition, all: &Transactions) -> Result<usize> {
    let mut aborted_count = 0;
    for producer in log.open_transactions()? {
        let is_committed = all.unfinished().any(|(_, transaction)| {
            is_being_committed(transaction)
                && transaction.producer.id == producer.id
                && transaction.partitions.contains(log.id())
                && producer.last_transaction < Some(transaction.number)
        });
        aborted_count += usize::from(!is_committed);
        let marker = producer.marker(if is_committed {
            Outcome::Committed
        } else {
            Outcome::Aborted
        });
        let batch = SealedBatch::marker(marker, broker.clock().timestamp());
        log.append_sealed(batch, Durability::Written, Condition::None)
            .wait()?;
    }
    Ok(aborted_count)
}

/// The offsets in the catalog, with those of the transactions that are being committed.
fn committed_offsets(catalog: &CatalogCopy, transactions: &Transactions) -> Offsets {
    let Some(state) = &catalog.state else {
        return Offsets::default();
    };
    let mut offsets = state.catalog.coordinator.lock().offsets().clone();
    let unfinished = transactions.unfinished().map(|(_, it)| it);
    for transaction in unfinished.filter(|it| is_being_committed(it)) {
        for (name, committed) in &transaction.offsets {
            let group = offsets.groups.entry(name.clone()).or_default();
            group.partitions.extend(committed.clone());
        }
    }
    offsets
}

//! What operators do: they delete, truncate, change settings, back up, restore and repair.

use crate::features::{Feature, Mode};
use crate::history::{HOUR, History, World};
use crate::model::{Id, Log, Model, Place, RESULTS, Status, TOPICS};
use crate::readers::{DEAD_LETTERS, scan};
use crate::site::HOME;
use annals::cluster::Cluster;
use annals::disk::{Directory, SimDisk};
use annals::{
    Broker, Compaction, ErrorKind, Isolation, Partition, Result, Retention, TopicOptions,
};
use std::collections::BTreeSet;
use std::time::Duration;

pub const BATCH_BYTES_MAX: usize = 4096;
const RETENTION: Duration = HOUR;
const TOMBSTONE_AGE: Duration = Duration::from_secs(20 * 60);

/// Repeats a call that has to succeed, while a cluster or a server catches up.
#[track_caller]
pub fn persist<T>(world: &mut World, mut call: impl FnMut(&Broker) -> Result<T>) -> T {
    let mut value = None;
    world.eventually(|world| {
        value = Some(call(&world.program).map_err(|error| format!("{error:?}"))?);
        Ok(())
    });
    value.unwrap()
}

/// Chooses what removes the records of a topic.
fn any_cleanup(world: &mut World, settings: TopicOptions) -> TopicOptions {
    let retention = match world.chance(Feature::Retention, 2) {
        true => Retention::Age(RETENTION),
        false => Retention::Forever,
    };
    let compaction = match world.chance(Feature::Compaction, 2) {
        true => Compaction::ByKey(TOMBSTONE_AGE),
        false => Compaction::default(),
    };
    let settings = settings.segment_bytes_max(world.choose(&[4096, 4096, 16_384]));
    settings.retention(retention).compaction(compaction)
}

fn create_topic(world: &mut World, topic: usize) {
    let mut settings = TopicOptions::new().batch_bytes_max(BATCH_BYTES_MAX as u32);
    if topic != RESULTS {
        settings = any_cleanup(world, settings).partitions(world.random.u32(1..3));
    }
    trace!(world, "create topic {topic} with {}", summary(&settings));
    world.program.create_topic(TOPICS[topic], settings).unwrap();
    world.model.settings[topic] = settings;
}

fn summary(settings: &TopicOptions) -> String {
    let TopicOptions {
        partitions,
        retention,
        compaction,
        ..
    } = settings;
    format!("{partitions} partitions, {retention:?}, {compaction:?}")
}

pub fn create_topics(world: &mut World) {
    for topic in 0..TOPICS.len() {
        create_topic(world, topic);
    }
    let settings = TopicOptions::new().batch_bytes_max(BATCH_BYTES_MAX as u32);
    world.program.create_topic(DEAD_LETTERS, settings).unwrap();
}

fn any_place(world: &mut World) -> Place {
    let topic = world.data_topic();
    let partition = world.random.u32(..world.model.settings[topic].partitions);
    Place { topic, partition }
}

fn alter(world: &mut World, topic: usize, settings: TopicOptions, feature: Feature) {
    trace!(world, "alter topic {topic} to {}", summary(&settings));
    match world.program.alter_topic(TOPICS[topic], |_| settings) {
        Ok(()) => {
            world.model.settings[topic] = settings;
            world.model.grant_permissions();
        }
        // A safeguard protects a compacted topic, or the input of the process.
        Err(error) if error.kind() == ErrorKind::InUse => trace!(world, "    {error:?}"),
        Err(error) => panic!("{error:?}"),
    }
    world.model.effects.note(feature, topic);
}

pub fn add_partition(world: &mut World) {
    let topic = world.data_topic();
    let settings = world.model.settings[topic];
    if settings.partitions < 3 {
        let settings = settings.partitions(settings.partitions + 1);
        alter(world, topic, settings, Feature::MorePartitions);
    }
}

pub fn change_settings(world: &mut World) {
    let topic = world.data_topic();
    let settings = any_cleanup(world, world.model.settings[topic]);
    alter(world, topic, settings, Feature::ChangedSettings);
}

pub fn delete_records(world: &mut World) {
    if world.allows(Feature::DeleteRecords) {
        let place = any_place(world);
        let Log { start, end, .. } = *world.model.log(place);
        let before = world.random.u64(start..=end);
        delete_before(world, place, before);
    }
}

pub fn delete_before(world: &mut World, place: Place, before: u64) {
    trace!(world, "delete the records of {place:?} before {before}");
    let model = &mut world.model;
    for id in &model.logs[&place].stored {
        let entry = &mut model.entries[*id];
        if entry.offset < Some(before) {
            entry.deletable_by = Some(Feature::DeleteRecords);
        }
    }
    model.grant_permissions();
    let deleted = (place.open(&world.program)).and_then(|it| it.delete_records(before));
    if let Some(start) = world.ok(deleted) {
        assert!(start >= before);
    }
}

pub fn compact(world: &mut World) {
    let place = any_place(world);
    let index = world.random.usize(..world.site.server_count());
    trace!(world, "compact {place:?} at broker {index}");
    match place
        .open(&world.site.broker(index))
        .and_then(|it| it.compact())
    {
        // That broker has not heard of the partition yet.
        Err(error) if error.kind() == ErrorKind::NotFound && index != HOME => {}
        result => drop(world.ok(result)),
    }
}

/// Checks that a topic has only the records that its settings keep for ever.
pub fn check_shrunk(world: &mut World, topic: usize) -> Result<(), String> {
    let settings = world.model.settings[topic];
    let is_compacted = settings.compaction != Compaction::default();
    let has_retention = settings.retention != Retention::Forever;
    if !is_compacted && !has_retention {
        return Ok(());
    }
    for place in world.model.places(topic) {
        let partition = place.open(&world.home()).unwrap();
        let reader = partition.read(partition.log_start_offset());
        let mut keys = BTreeSet::new();
        for records in reader.isolation(Isolation::ReadUncommitted) {
            for record in &records.map_err(|error| error.to_string())? {
                let seen = crate::model::Seen::of(&record).unwrap();
                let is_live = world.model.status(seen.id) != Status::Aborted
                    && seen.value.is_some()
                    && keys.insert(seen.key.to_vec());
                if has_retention || !is_live {
                    return Err(format!("{place:?} keeps record {} for ever", seen.id));
                }
            }
        }
    }
    Ok(())
}

/// A directory for backups, and the model at the time of the last one.
pub struct Backup {
    disk: SimDisk,
    contents: Option<Contents>,
}

struct Contents {
    model: Model,
    topic_ids: [u128; TOPICS.len()],
}

impl Backup {
    pub fn new(world: &World) -> Self {
        Self {
            disk: world.site.new_disk(),
            contents: None,
        }
    }

    /// A copy of the backup that a broker can open alone.
    fn copy(&self, mode: Mode) -> SimDisk {
        let disk = self.disk.after_power_cut();
        if mode == Mode::Cluster {
            assert!(Cluster::detach_in(disk.root(), &[]).unwrap().is_consistent);
        }
        disk
    }
}

fn topic_ids(broker: &Broker) -> [u128; TOPICS.len()] {
    TOPICS.map(|name| broker.topic(name).unwrap().id())
}

impl History {
    pub fn truncate(&mut self) {
        let world = &mut self.world;
        let place = any_place(world);
        let log = world.model.log(place).clone();
        // Groups can tell only the last truncation.
        if log.was_truncated || log.start == log.end {
            return;
        }
        let from = world.random.u64(log.start..log.end);
        trace!(world, "truncate {place:?} from {from}");
        let end = match place.open(&world.program).unwrap().truncate(from) {
            Ok(end) => end,
            // The truncation would split a transaction.
            Err(error) if error.kind() == ErrorKind::Conflict => {
                let has_transaction = |id: &Id| world.model.entries[*id].transaction.is_some();
                return assert!(log.stored.iter().any(has_transaction), "{error}");
            }
            Err(error) => return world.tolerate(&error),
        };
        trace!(world, "    it ends at {end}");
        self.writers.forget_last_request();
        self.readers.restart_kafka_reader(world);
        let model = &mut world.model;
        model.effects.note(Feature::Truncate, place.topic);
        model.lose(place, |offset| offset >= end.min(from));
        model.threaten_transactions(place.topic);
        let log = model.log(place);
        log.end = end.min(from);
        // The whole batch goes, also if it begins before the start of the log.
        log.start = log.start.min(log.end);
        log.durable_end = log.end;
        log.stable_end = 0;
        log.was_truncated = true;
        log.may_rewind = true;
    }

    pub fn recreate_topic(&mut self) {
        let world = &mut self.world;
        let topic = world.data_topic();
        self.readers.leave_topic(world, topic);
        self.writers.forget_last_request();
        trace!(world, "delete topic {topic}");
        world.program.delete_topic(TOPICS[topic]).unwrap();
        world.model.clear_topic(topic);
        create_topic(world, topic);
        world.model.effects.note(Feature::Recreate, topic);
    }

    /// Makes a backup, and tests it.
    pub fn back_up(&mut self) {
        let world = &mut self.world;
        trace!(world, "make a backup");
        match world.home().backup_in(self.backup.disk.root()) {
            Ok(_) => {}
            // Transactions keep writing to a topic of the process.
            Err(error) if error.kind() == ErrorKind::Conflict => {
                trace!(world, "    {error:?}");
                return self.backup = Backup::new(world);
            }
            Err(error) => {
                world.tolerate(&error);
                return self.backup = Backup::new(world);
            }
        }
        world.observe();
        world.model.effects.note_everywhere(Feature::Backup);
        let mut model = world.model.clone();
        self.readers.describe_end(&mut model);
        model.abandon_transactions();
        for log in model.logs.values_mut() {
            log.durable_end = 0;
            log.stable_end = 0;
        }

        // Some operators test the backup itself, and not a copy.
        let disk = match world.mode != Mode::Cluster && world.random.u32(..3) == 0 {
            true => self.backup.disk.clone(),
            false => self.backup.copy(world.mode),
        };
        trace!(world, "    and test it");
        let restored = world.site.options().open_in(disk.root()).unwrap();
        let mut tested = model.clone();
        tested.time += world.closed_time_max();
        tested.grant_permissions();
        tested.observe(&restored).unwrap();
        for topic in 0..TOPICS.len() {
            scan(&mut tested, &restored, topic, |log| log.stable_end).unwrap();
        }
        tested.observe(&restored).unwrap();
        restored.close().unwrap();
        self.backup.contents = Some(Contents {
            model,
            topic_ids: topic_ids(&world.home()),
        });
    }

    /// Gives up the brokers, and goes on with the last backup.
    pub fn restore(&mut self) {
        let Some(contents) = self.backup.contents.take() else {
            return;
        };
        trace!(self.world, "restore the backup");
        self.stop_program();
        let world = &mut self.world;
        self.writers.replace_kafka_clients(world);
        world.site.stop_all();
        world.model = Model {
            time: world.model.time + 2 * world.closed_time_max(),
            effects: world.model.effects.clone(),
            ..contents.model
        };
        world.model.effects.note_everywhere(Feature::Restore);
        world.model.grant_permissions();
        world.site.open_all(self.backup.copy(world.mode));
        world.program = world.site.start_program();
        self.backup = Backup::new(world);
    }

    /// Closes the broker, lets `change` work on its files, and opens it again.
    fn while_closed(&mut self, change: impl FnOnce(&mut World, &SimDisk)) {
        self.stop_program();
        self.writers.replace_kafka_clients(&mut self.world);
        self.world.observe();
        let (disk, closed) = self.world.site.stop(HOME, Feature::Restart);
        self.world.ok(closed);
        change(&mut self.world, &disk);
        self.expect_start();
        self.world.site.open(HOME, disk);
        self.world.program = self.world.site.start_program();
        self.world.observe();
    }

    /// Replaces the directory of one topic by that of the backup.
    pub fn restore_topic(&mut self) {
        let topic = self.world.data_topic();
        let ids = topic_ids(&self.world.home());
        let is_same_topic = |it: &mut Contents| it.topic_ids[topic] == ids[topic];
        let Some(Contents { model: old, .. }) = self.backup.contents.take_if(is_same_topic) else {
            return;
        };
        trace!(self.world, "restore topic {topic}");
        self.readers.delete_process_of(&mut self.world, topic);
        let backup = std::mem::replace(&mut self.backup, Backup::new(&self.world));
        self.while_closed(|world, disk| {
            let open = |disk: &SimDisk| disk.root().open_directory(TOPICS[topic]).unwrap();
            replace_files(&*open(&backup.disk), &*open(disk)).unwrap();
            world.model.restore_topic(topic, &old);
            world.model.time += world.closed_time_max();
        });
        self.world.model.effects.note(Feature::RestoreTopic, topic);
        self.readers.reset_groups_of(&mut self.world, topic);
    }

    /// A bit flips in a segment, and the operator replaces the partition by a repaired copy.
    pub fn repair(&mut self) {
        let place = any_place(&mut self.world);
        self.while_closed(|world, disk| {
            let prefix = format!("{}/{}/", TOPICS[place.topic], place.partition);
            let mut files = disk.files();
            files.retain(|(path, len)| {
                path.contains(&prefix) && path.ends_with(".log") && *len > 200
            });
            let Some((path, len)) = world.random.choice(files) else {
                return;
            };
            let position = world.random.u64(100..len);
            trace!(
                world,
                "repair {place:?} after damage at {position} of {path}"
            );
            disk.flip_bit(path, position, 0).unwrap();
            let topic = disk.root().open_directory(TOPICS[place.topic]).unwrap();
            let damaged = topic.open_directory(&place.partition.to_string()).unwrap();
            let copy = world.site.new_disk().root();
            let lost = Partition::repair_in(damaged.clone(), copy.clone()).unwrap();
            trace!(world, "    {lost:?} are lost");
            replace_files(&*copy, &*damaged).unwrap();
            let model = &mut world.model;
            model.lose(place, |offset| lost.iter().any(|it| it.contains(&offset)));
            model.effects.note(Feature::Repair, place.topic);
            // The copy may have been made of records that are older than those in the backup.
            world.model.threaten_transactions(place.topic);
        });
    }
}

/// Makes one directory a copy of another one.
fn replace_files(from: &dyn Directory, to: &dyn Directory) -> Result<()> {
    for name in to.names()? {
        match to.open_directory(&name) {
            Ok(_) => to.remove_directory(&name)?,
            Err(_) => to.remove(&name)?,
        }
    }
    for name in from.names()? {
        if let Ok(directory) = from.open_directory(&name) {
            replace_files(&*directory, &*to.create_directory(&name)?)?;
            continue;
        }
        let (original, copy) = (from.open_read_only(&name)?, to.create(&name)?);
        let mut bytes = vec![0; original.len()? as usize];
        assert_eq!(original.read_at(&mut bytes, 0)?, bytes.len());
        copy.write_at(&bytes, 0)?;
        copy.sync()?;
    }
    to.sync()
}

//! The logs that are measured, behind one trait, so that all of them do the same work.
//!
//! Each is used as its documentation advises, with checksums, without compression, and with files that are large enough.

use annals::{
    Broker, Durability, Partition, Producer, Record, Topic, TopicOptions, TopicPartition,
};
use memmap2::{MmapOptions, MmapRaw};
use parking_lot::{Condvar, Mutex, MutexGuard};
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::slice::Chunks;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub trait Log: Send + Sized {
    /// Records may be lost that were appended shortly before the process was killed.
    const MAY_LOSE: bool = false;

    /// Opens the log, or creates it. It will hold `bytes` of values. `durable`: all appends are durable ones.
    fn open(directory: &Path, bytes: u64, durable: bool) -> Result<Self>;

    /// Appends records as one batch, or one after the other if the log has no batches. The disk is not waited for.
    fn append(&mut self, records: Chunks<'_, u8>) -> Result<()>;

    /// Appends records that survive a power cut when this returns.
    fn append_durable(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        self.append(records)?;
        self.sync()
    }

    /// Brings everything to the disk.
    fn sync(&mut self) -> Result<()>;

    /// Reads all records from the first one on.
    fn read(&mut self, visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()>;

    /// Another handle to the same log, for another thread. `None`: the threads have to share this one under a lock.
    fn share(&self) -> Option<Self> {
        None
    }

    fn close(mut self) -> Result<()> {
        self.sync()
    }
}

pub struct Annals {
    partition: Partition,
}

impl Log for Annals {
    fn open(directory: &Path, _bytes: u64, durable: bool) -> Result<Self> {
        let durability = if durable {
            Durability::Durable
        } else {
            Durability::Written
        };
        Ok(Self {
            partition: Partition::options()
                .settings(TopicOptions::new().durability(durability))
                .open(directory)?,
        })
    }

    fn append(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        self.partition.append(records.map(Record::new)).wait()?;
        Ok(())
    }

    fn append_durable(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        self.append(records)
    }

    fn sync(&mut self) -> Result<()> {
        self.partition.flush().wait()?;
        Ok(())
    }

    fn read(&mut self, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        for records in self.partition.read(0) {
            records?
                .iter()
                .try_for_each(|record| visit(record.value()))?;
        }
        Ok(())
    }

    fn share(&self) -> Option<Self> {
        Some(Self {
            partition: self.partition.clone(),
        })
    }

    fn close(self) -> Result<()> {
        Ok(self.partition.close()?)
    }
}

/// annals by its producer, which collects batches.
pub struct AnnalsProducer {
    broker: Broker,
    topic: Topic,
    producer: Producer,
}

impl Log for AnnalsProducer {
    fn open(directory: &Path, _bytes: u64, _durable: bool) -> Result<Self> {
        let broker = Broker::open(directory)?;
        let topic = broker.ensure_topic("bench", TopicOptions::new())?;
        let producer = broker
            .producer()
            .linger(Duration::from_millis(5))
            .durability(Durability::Written)
            .build()?;
        Ok(Self {
            broker,
            topic,
            producer,
        })
    }

    fn append(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        for record in records {
            self.producer.send(&self.topic, Record::new(record))?;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        Ok(self.producer.flush().wait()?)
    }

    fn read(&mut self, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let partition = TopicPartition {
            topic: "bench".into(),
            partition: 0,
        };
        let mut consumer = self.broker.consumer().assign([partition]).build()?;
        loop {
            // The first records may still be on their way to the disk.
            let records = consumer.poll(Duration::from_secs(1))?;
            if records.is_empty() {
                return Ok(());
            }
            records
                .iter()
                .try_for_each(|record| visit(record.value()))?;
        }
    }
}

pub struct Khata {
    /// Borrows from a queue that is never dropped.
    writer: khata_rs::Writer<'static>,
    queue: &'static khata_rs::Queue,
}

impl Log for Khata {
    fn open(directory: &Path, bytes: u64, _durable: bool) -> Result<Self> {
        // A file has a fixed size, and the next one is begun on the next day only.
        let file_bytes = (bytes + bytes / 2 + (64 << 20)).next_multiple_of(1 << 20);
        let queue = khata_rs::Queue::new(directory)
            .checksums(true)
            .block_size(file_bytes as usize)
            .build()?;
        let queue: &'static _ = Box::leak(Box::new(queue));
        Ok(Self {
            writer: queue.writer()?,
            queue,
        })
    }

    fn append(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        records
            .into_iter()
            .try_for_each(|record| self.writer.write(record).map(drop))?;
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        Ok(self.writer.flush()?)
    }

    fn read(&mut self, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let mut reader = self.queue.reader()?;
        reader.rewind()?;
        while let Some(record) = reader.read()? {
            visit(record)?;
        }
        Ok(())
    }
}

pub struct Seglog {
    path: PathBuf,
    writer: seglog::write::Writer<0>,
}

impl Log for Seglog {
    const MAY_LOSE: bool = true;

    fn open(directory: &Path, bytes: u64, _durable: bool) -> Result<Self> {
        let path = directory.join("segment");
        let size = (bytes + bytes / 2 + (64 << 20)) as usize;
        let writer = if path.exists() {
            seglog::write::Writer::open(&path, size, 0)?
        } else {
            fs::create_dir_all(directory)?;
            seglog::write::Writer::create(&path, size, 0)?
        };
        Ok(Self { path, writer })
    }

    fn append(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        records
            .into_iter()
            .try_for_each(|record| self.writer.append_data(record).map(drop))?;
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        // A record without the mark of a commit behind it is dropped at the next open.
        self.writer.commit(0)?;
        Ok(())
    }

    fn read(&mut self, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let mut reader =
            seglog::read::Reader::<0>::open(&self.path, Some(self.writer.flushed_offset()))?;
        let mut records = reader.iter(0);
        while let Some(record) = records.next_record()? {
            visit(&record.data)?;
        }
        Ok(())
    }
}

/// It takes its directory from the variable `WALRUS_DATA_DIR`.
#[derive(Clone)]
pub struct Walrus {
    log: Arc<walrus_rust::Walrus>,
    directory: PathBuf,
}

impl Log for Walrus {
    fn open(directory: &Path, _bytes: u64, durable: bool) -> Result<Self> {
        use walrus_rust::{FsyncSchedule, ReadConsistency, Walrus};
        let schedule = if durable {
            FsyncSchedule::SyncEach
        } else {
            FsyncSchedule::NoFsync
        };
        let consistency = ReadConsistency::AtLeastOnce {
            persist_every: u32::MAX,
        };
        let log = Arc::new(Walrus::with_consistency_and_schedule(
            consistency,
            schedule,
        )?);
        Ok(Self {
            log,
            directory: directory.to_owned(),
        })
    }

    fn append(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        if records.len() == 1 {
            return Ok(records
                .into_iter()
                .try_for_each(|record| self.log.append_for_topic("bench", record))?);
        }
        Ok(self
            .log
            .batch_append_for_topic("bench", &records.collect::<Vec<_>>())?)
    }

    fn append_durable(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        self.append(records)
    }

    fn sync(&mut self) -> Result<()> {
        sync_files(&self.directory)
    }

    fn read(&mut self, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        loop {
            // With a limit below the size of a block, records at the end of the last full block are left out.
            let records = self.log.batch_read_for_topic("bench", 16 << 20, true)?;
            if records.is_empty() {
                return Ok(());
            }
            records.iter().try_for_each(|record| visit(&record.data))?;
        }
    }

    fn share(&self) -> Option<Self> {
        Some(self.clone())
    }
}

pub struct CommitLog {
    log: commitlog::CommitLog,
    directory: PathBuf,
}

impl Log for CommitLog {
    fn open(directory: &Path, _bytes: u64, durable: bool) -> Result<Self> {
        if durable {
            return Err("commitlog never syncs".into());
        }
        let log = commitlog::CommitLog::new(commitlog::LogOptions::new(directory))?;
        Ok(Self {
            log,
            directory: directory.to_owned(),
        })
    }

    fn append(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        let mut batch = commitlog::message::MessageBuf::default();
        records
            .into_iter()
            .try_for_each(|record| batch.push(record))
            .map_err(|error| format!("{error:?}"))?;
        self.log.append(&mut batch)?;
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        sync_files(&self.directory)
    }

    fn read(&mut self, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        use commitlog::message::MessageSet;
        let mut next = 0;
        while next < self.log.next_offset() {
            let records = self
                .log
                .read(next, commitlog::ReadLimit::max_bytes(128 << 10))?;
            for record in records.iter() {
                visit(record.payload())?;
                next = record.offset() + 1;
            }
        }
        Ok(())
    }
}

pub struct RaftEngine {
    engine: Arc<Engine>,
    batch: LogBatch,
    /// Each thread writes to a group of its own, as the threads of a Raft store do.
    group: u64,
    groups: Arc<AtomicU64>,
    next_index: u64,
}

/// An entry has its index in the first 8 bytes.
struct Entry;

impl MessageExt for Entry {
    type Entry = protobuf::well_known_types::BytesValue;

    fn index(entry: &Self::Entry) -> u64 {
        entry
            .value
            .first_chunk()
            .map_or(0, |index| u64::from_le_bytes(*index))
    }
}

impl Log for RaftEngine {
    fn open(directory: &Path, _bytes: u64, _durable: bool) -> Result<Self> {
        let dir = directory
            .to_str()
            .ok_or("the directory needs a name in UTF-8")?
            .to_owned();
        let engine = Engine::open(Config {
            dir,
            batch_compression_threshold: ReadableSize(0),
            ..Config::default()
        })?;
        let next_index = engine.last_index(0).map_or(1, |last| last + 1);
        Ok(Self {
            engine: Arc::new(engine),
            batch: LogBatch::default(),
            group: 0,
            groups: Arc::new(AtomicU64::new(1)),
            next_index,
        })
    }

    fn append(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        self.write(records, false)
    }

    fn append_durable(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        self.write(records, true)
    }

    fn sync(&mut self) -> Result<()> {
        Ok(self.engine.sync()?)
    }

    fn read(&mut self, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        for group in 0..self.groups.load(Ordering::Relaxed) {
            let Some(mut next) = self.engine.first_index(group) else {
                continue;
            };
            let end = self.engine.last_index(group).map_or(next, |last| last + 1);
            while next < end {
                let mut entries = Vec::new();
                let until = end.min(next + 1000);
                self.engine
                    .fetch_entries_to::<Entry>(group, next, until, None, &mut entries)?;
                entries
                    .iter()
                    .try_for_each(|entry| visit(&entry.value[8..]))?;
                next = until;
            }
        }
        Ok(())
    }

    fn share(&self) -> Option<Self> {
        let (engine, groups) = (self.engine.clone(), self.groups.clone());
        let group = groups.fetch_add(1, Ordering::Relaxed);
        Some(Self {
            engine,
            batch: LogBatch::default(),
            group,
            groups,
            next_index: 1,
        })
    }
}

impl RaftEngine {
    fn write(&mut self, records: Chunks<'_, u8>, sync: bool) -> Result<()> {
        let entry = |(index, record): (u64, &[u8])| {
            let mut entry = protobuf::well_known_types::BytesValue::new();
            entry.value = [&index.to_le_bytes(), record].concat();
            entry
        };
        let entries: Vec<_> = (self.next_index..).zip(records).map(entry).collect();
        self.next_index += entries.len() as u64;
        self.batch.add_entries::<Entry>(self.group, &entries)?;
        self.engine.write(&mut self.batch, sync)?;
        Ok(())
    }
}

/// Syncs each file, for logs that cannot do it.
fn sync_files(directory: &Path) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            sync_files(&path)?
        } else {
            File::open(path)?.sync_data()?
        }
    }
    Ok(())
}

static ZEROS: [u8; 1 << 20] = [0; 1 << 20];

/// The limit for everything that does not wait for the disk: a checksum of each record, and a copy into a mapped file.
///
/// With the header of [`BATCH`], it shows what the format of annals costs a loop that does nothing else.
pub struct MappedFile<const HEADER_LEN: usize> {
    file: File,
    map: MmapRaw,
    end: usize,
    /// Zeros are written ahead up to here, so the pages are in memory.
    reserved: usize,
}

impl<const HEADER_LEN: usize> Log for MappedFile<HEADER_LEN> {
    fn open(directory: &Path, bytes: u64, _durable: bool) -> Result<Self> {
        let file = create(directory)?;
        let map = MmapOptions::new()
            .len((bytes * 2) as usize + ZEROS.len())
            .map_raw(&file)?;
        Ok(Self {
            file,
            map,
            end: 0,
            reserved: 0,
        })
    }

    fn append(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        for record in records {
            let end = self.end + HEADER_LEN + record.len();
            if end > self.reserved {
                self.file.write_all_at(&ZEROS, self.reserved as u64)?;
                self.reserved += ZEROS.len();
            }
            assert!(end <= self.map.len());
            // SAFETY: the range lies in the map and in the file. This is the only thread that uses the map.
            let to = unsafe {
                std::slice::from_raw_parts_mut(self.map.as_mut_ptr().add(self.end), end - self.end)
            };
            put::<HEADER_LEN>(to, record);
            self.end = end;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        Ok(self.file.sync_data()?)
    }

    fn read(&mut self, visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        parse::<HEADER_LEN>(&self.file, self.end as u64, visit)
    }
}

/// The limit for one thread that waits for the disk: a write and a sync of 4 KiB for each durable append, and otherwise of 1 MiB.
pub struct SyncedFile<const HEADER_LEN: usize> {
    file: File,
    buffer: Vec<u8>,
    end: u64,
}

impl<const HEADER_LEN: usize> Log for SyncedFile<HEADER_LEN> {
    fn open(directory: &Path, bytes: u64, durable: bool) -> Result<Self> {
        let file = create(directory)?;
        if durable {
            // A sync of a file that grows takes longer. A record and its share of a block take less than 4 KiB.
            (0..=(bytes * 41) >> 20).try_for_each(|at| file.write_all_at(&ZEROS, at << 20))?;
            file.sync_all()?;
        }
        Ok(Self {
            file,
            buffer: Vec::new(),
            end: 0,
        })
    }

    fn append(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        for record in records {
            add::<HEADER_LEN>(&mut self.buffer, record);
            if self.buffer.len() >= 1 << 20 {
                self.sync()?;
            }
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        self.buffer
            .resize(padded::<HEADER_LEN>(self.buffer.len() as u64) as usize, 0);
        self.file.write_all_at(&self.buffer, self.end)?;
        self.end += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(self.file.sync_data()?)
    }

    fn read(&mut self, visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        parse::<HEADER_LEN>(&self.file, self.end, visit)
    }
}

/// The limit for threads that wait for the disk: one of them writes and syncs for all that wait at this moment.
#[derive(Clone)]
pub struct SharedFile {
    file: Arc<Mutex<SyncedFile<PLAIN>>>,
    waiting: Arc<Mutex<Waiting>>,
    synced: Arc<Condvar>,
}

#[derive(Default)]
struct Waiting {
    buffer: Vec<u8>,
    /// How many appends were begun, and how many of them are on the disk.
    begun: u64,
    durable: u64,
}

impl Log for SharedFile {
    fn open(directory: &Path, bytes: u64, durable: bool) -> Result<Self> {
        let file = Arc::new(Mutex::new(SyncedFile::open(directory, bytes, durable)?));
        Ok(Self {
            file,
            waiting: Arc::default(),
            synced: Arc::default(),
        })
    }

    fn append(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        self.file.lock().append(records)
    }

    fn append_durable(&mut self, records: Chunks<'_, u8>) -> Result<()> {
        let mut waiting = self.waiting.lock();
        records.for_each(|record| add::<PLAIN>(&mut waiting.buffer, record));
        waiting.begun += 1;
        let number = waiting.begun;
        while waiting.durable < number {
            let Some(mut file) = self.file.try_lock() else {
                self.synced.wait(&mut waiting);
                continue;
            };
            std::mem::swap(&mut file.buffer, &mut waiting.buffer);
            let begun = waiting.begun;
            MutexGuard::unlocked(&mut waiting, || file.sync())?;
            waiting.durable = begun;
            self.synced.notify_all();
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        self.file.lock().sync()
    }

    fn read(&mut self, visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        self.file.lock().read(visit)
    }

    fn share(&self) -> Option<Self> {
        Some(self.clone())
    }
}

fn create(directory: &Path) -> Result<File> {
    fs::create_dir_all(directory)?;
    Ok(File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .open(directory.join("file"))?)
}

/// The header of a record is its length and its checksum.
pub const PLAIN: usize = 8;
/// A record of 100 bytes takes so many more in a file of annals if it is a batch of its own.
pub const BATCH: usize = 92;
/// The checksum of a batch also covers its header from here on.
const CHECKED_FROM: usize = 42;

#[inline]
fn put<const HEADER_LEN: usize>(to: &mut [u8], record: &[u8]) {
    to[..4].copy_from_slice(&(record.len() as u32).to_le_bytes());
    to[PLAIN..HEADER_LEN].fill(1);
    to[HEADER_LEN..].copy_from_slice(record);
    let crc = if HEADER_LEN == PLAIN {
        crc_fast::crc32_iscsi(record)
    } else {
        crc_fast::crc32_iscsi(&to[CHECKED_FROM..])
    };
    to[4..8].copy_from_slice(&crc.to_le_bytes());
}

fn add<const HEADER_LEN: usize>(buffer: &mut Vec<u8>, record: &[u8]) {
    let start = buffer.len();
    buffer.resize(start + HEADER_LEN + record.len(), 0);
    put::<HEADER_LEN>(&mut buffer[start..], record);
}

/// Reads and checks the records of a file. Where a length is 0, the next record begins behind a multiple of 4 KiB.
fn parse<const HEADER_LEN: usize>(
    file: &File,
    end: u64,
    mut visit: impl FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    let mut buffer = vec![0; 128 << 10];
    let mut position = 0;
    while position < end {
        let len = buffer.len().min((end - position) as usize);
        file.read_exact_at(&mut buffer[..len], position)?;
        let start = position;
        while let Some((header, rest)) = buffer[..len]
            .get((position - start) as usize..)
            .and_then(|rest| rest.split_at_checked(HEADER_LEN))
        {
            let record_len = u32::from_le_bytes(header[..4].try_into()?) as usize;
            if record_len == 0 {
                position = padded::<HEADER_LEN>(position);
                continue;
            }
            // What is cut off at the end of the buffer is read again.
            let Some(record) = rest.get(..record_len) else {
                break;
            };
            let from = (position - start) as usize
                + if HEADER_LEN == PLAIN {
                    PLAIN
                } else {
                    CHECKED_FROM
                };
            let end = (position - start) as usize + HEADER_LEN + record_len;
            if header[4..8] != crc_fast::crc32_iscsi(&buffer[from..end]).to_le_bytes() {
                return Err("a damaged record".into());
            }
            visit(record)?;
            position += (HEADER_LEN + record_len) as u64;
        }
    }
    Ok(())
}

/// The end of a write to [`SyncedFile`], with a header of zeros behind its last record.
fn padded<const HEADER_LEN: usize>(end: u64) -> u64 {
    (end + HEADER_LEN as u64).next_multiple_of(4096)
}

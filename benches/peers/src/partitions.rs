//! Durable records in many partitions: the stores that are measured, and the work that they do.
//!
//! A store without partitions gets the number of the partition as the first part of its key.

use crate::logs::{Log, Result, SharedFile};
use crate::work::{Work, content};
use annals::{Broker, Producer, Record, Topic, TopicOptions};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit, setrlimit};
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc;
use std::time::{Duration, Instant};

const VALUE_LEN: usize = 100;
/// A single thread stores this many records before it waits for the disk.
const ROUND: u64 = 100;

/// A record. Its value begins with its number.
struct Numbered {
    partition: u32,
    number: u64,
    value: Vec<u8>,
}

impl Numbered {
    /// The partition and then the number, in the order of the bytes.
    fn key(&self) -> Vec<u8> {
        key(self.partition, self.number)
    }
}

fn key(partition: u32, number: u64) -> Vec<u8> {
    [&partition.to_be_bytes()[..], &number.to_be_bytes()].concat()
}

trait Store: Sync + Sized {
    fn open(directory: &Path, partitions: u32) -> Result<Self>;

    /// Stores records that survive a power cut when this returns.
    fn store(&self, records: &[Numbered]) -> Result<()>;

    /// Reads the values of a partition, from the record with the number `from` on. That is only
    /// more than 0 if there is one partition and one writer.
    fn read(&self, partition: u32, from: u64, visit: &mut dyn FnMut(&[u8])) -> Result<()>;

    /// Calls `visit` for each of the first `count` records as soon as it is durable. A store that
    /// cannot wake a reader relies on the writer, which sends each number after it has stored it.
    fn follow(
        &self,
        count: u64,
        stored: mpsc::Receiver<u64>,
        visit: &mut dyn FnMut(),
    ) -> Result<()> {
        for _ in 0..count {
            self.read(0, stored.recv()?, &mut |_| visit())?;
        }
        Ok(())
    }
}

/// Measures one store with about `bytes` of values.
pub fn measure(work: &Work, log: &str, directory: &Path, bytes: u64) -> Result<Vec<f64>> {
    // Each partition keeps a file or two open, and the usual limit is 1,024.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;
    let count = bytes / VALUE_LEN as u64;
    let figure = match log {
        "annals" => run::<Annals>(work, directory, count),
        "raft-engine" => run::<RaftEngine>(work, directory, count),
        "fjall" => run::<Fjall>(work, directory, count),
        "SQLite" => run::<Sqlite>(work, directory, count),
        "limit" => run::<Loop>(work, directory, count),
        _ => Err(format!("{log} has no partitions").into()),
    };
    Ok(vec![figure?])
}

fn run<S: Store>(work: &Work, directory: &Path, count: u64) -> Result<f64> {
    fs::create_dir_all(directory)?;
    match *work {
        Work::Spread {
            partitions,
            threads,
        } => spread(&S::open(directory, partitions)?, partitions, threads, count),
        _ => deliver(&S::open(directory, 1)?, count),
    }
}

fn records(numbers: Range<u64>, partitions: u32) -> Vec<Numbered> {
    let content = content(VALUE_LEN);
    let record = |number: u64| Numbered {
        partition: (number % u64::from(partitions)) as u32,
        number,
        value: [&number.to_le_bytes(), &content[8..]].concat(),
    };
    numbers.map(record).collect()
}

/// Thousands of records a second that go to the partitions in turn. This is a mean, so it includes
/// the work that a store does later.
fn spread(store: &impl Store, partitions: u32, threads: u64, count: u64) -> Result<f64> {
    let round = if threads == 1 { ROUND } else { 1 };
    // The first record of a partition creates its files, and is not timed.
    let warm = u64::from(partitions);
    let each = count.div_ceil(round * threads) * round;
    let all = records(0..warm + each * threads, partitions);
    let (first, timed) = all.split_at(warm as usize);
    store.store(first)?;

    let started = Instant::now();
    std::thread::scope(|scope| {
        let work = |own: &[Numbered]| {
            own.chunks(round as usize)
                .try_for_each(|it| store.store(it))
        };
        let start = |own| scope.spawn(move || work(own));
        let threads: Vec<_> = timed.chunks(each as usize).map(start).collect();
        let mut threads = threads.into_iter();
        threads.try_for_each(|thread| thread.join().map_err(|_| "a thread has panicked")?)
    })?;
    let rate = timed.len() as f64 / started.elapsed().as_secs_f64() / 1e3;

    let mut found = Vec::new();
    for partition in 0..partitions {
        store.read(partition, 0, &mut |it| found.push((partition, it.to_vec())))?;
    }
    let mut expected: Vec<_> = all.into_iter().map(|it| (it.partition, it.value)).collect();
    found.sort_unstable();
    expected.sort_unstable();
    if found != expected {
        return Err("other records were read than were stored".into());
    }
    Ok(rate)
}

/// The median of the microseconds from the start of a durable append until another thread has read
/// it.
fn deliver(store: &impl Store, count: u64) -> Result<f64> {
    let ((say_stored, stored), (say_read, read)) = (mpsc::channel(), mpsc::channel());
    let mut times = std::thread::scope(|scope| -> Result<_> {
        let mut note = move || say_read.send(Instant::now()).expect("the writer waits");
        let reader = scope.spawn(move || store.follow(count, stored, &mut note));
        let (mut times, say_stored) = (Vec::new(), say_stored);
        for record in records(0..count, 1).chunks(1) {
            // The reader shall be asleep.
            std::thread::sleep(Duration::from_micros(200));
            let started = Instant::now();
            store.store(record)?;
            // A reader that does not need this may have ended.
            let _ = say_stored.send(record[0].number);
            times.push(read.recv()? - started);
        }
        reader.join().map_err(|_| "the reader has panicked")??;
        Ok(times)
    })?;
    times.sort_unstable();
    Ok(times[times.len() / 2].as_secs_f64() * 1e6)
}

struct Annals {
    broker: Broker,
    topic: Topic,
    producer: Producer,
}

impl Store for Annals {
    fn open(directory: &Path, partitions: u32) -> Result<Self> {
        let broker = Broker::open(directory)?;
        Ok(Self {
            topic: broker.create_topic("t", TopicOptions::new().partitions(partitions))?,
            producer: broker.producer().build()?,
            broker,
        })
    }

    fn store(&self, records: &[Numbered]) -> Result<()> {
        let send = |it: &Numbered| {
            let record = Record::new(&it.value);
            self.producer.send_to(&self.topic, it.partition, record)
        };
        if let [record] = records {
            send(record)?.wait()?;
        } else {
            records.iter().try_for_each(|it| send(it).map(drop))?;
            self.producer.flush().wait()?;
        }
        Ok(())
    }

    fn read(&self, partition: u32, from: u64, visit: &mut dyn FnMut(&[u8])) -> Result<()> {
        for records in self.topic.partition(partition)?.read(from) {
            records?.iter().for_each(|record| visit(record.value()));
        }
        Ok(())
    }

    fn follow(&self, count: u64, _: mpsc::Receiver<u64>, visit: &mut dyn FnMut()) -> Result<()> {
        let mut consumer = self.broker.consumer().assign([("t", 0)]).build()?;
        for _ in 0..count {
            if consumer.poll(Duration::from_secs(60))?.len() != 1 {
                return Err("a poll has not returned the record".into());
            }
            visit();
        }
        Ok(())
    }
}

/// Each partition is a Raft group. Its records are key-value pairs, which take the same way to the
/// disk as entries. Entries would need a lock that keeps the threads of one partition in order.
struct RaftEngine(raft_engine::Engine);

impl Store for RaftEngine {
    fn open(directory: &Path, _partitions: u32) -> Result<Self> {
        Ok(Self(raft_engine::Engine::open(raft_engine::Config {
            dir: directory.to_string_lossy().into_owned(),
            batch_compression_threshold: raft_engine::ReadableSize(0),
            ..raft_engine::Config::default()
        })?))
    }

    fn store(&self, records: &[Numbered]) -> Result<()> {
        let mut batch = raft_engine::LogBatch::default();
        for record in records {
            batch.put(record.partition.into(), record.key(), record.value.clone())?;
        }
        self.0.write(&mut batch, true)?;
        Ok(())
    }

    fn read(&self, partition: u32, from: u64, visit: &mut dyn FnMut(&[u8])) -> Result<()> {
        let visit = |_: &[u8], value: &[u8]| {
            visit(value);
            true
        };
        let start = key(partition, from);
        Ok((self.0).scan_raw_messages(partition.into(), Some(&start), None, false, visit)?)
    }
}

struct Fjall {
    database: fjall::Database,
    records: fjall::Keyspace,
}

impl Store for Fjall {
    fn open(directory: &Path, _partitions: u32) -> Result<Self> {
        let database = fjall::Database::builder(directory).open()?;
        let records = database.keyspace("records", fjall::KeyspaceCreateOptions::default)?;
        Ok(Self { database, records })
    }

    fn store(&self, records: &[Numbered]) -> Result<()> {
        let batch = self.database.batch();
        let mut batch = batch.durability(Some(fjall::PersistMode::SyncData));
        for record in records {
            batch.insert(&self.records, record.key(), &record.value[..]);
        }
        Ok(batch.commit()?)
    }

    fn read(&self, partition: u32, from: u64, visit: &mut dyn FnMut(&[u8])) -> Result<()> {
        for pair in (self.records).range(key(partition, from)..key(partition + 1, 0)) {
            visit(&pair.value()?);
        }
        Ok(())
    }
}

/// A table as a log, with a write-ahead log and a sync for each commit. SQLite has one writer at a
/// time, so the threads share a connection.
struct Sqlite(Mutex<rusqlite::Connection>);

impl Store for Sqlite {
    fn open(directory: &Path, _partitions: u32) -> Result<Self> {
        let connection = rusqlite::Connection::open(directory.join("log.db"))?;
        connection.execute_batch(
            "PRAGMA journal_mode = WAL;
             PRAGMA synchronous = FULL;
             CREATE TABLE log (part INTEGER, number INTEGER, value BLOB, PRIMARY KEY (part, number))
             WITHOUT ROWID;",
        )?;
        Ok(Self(Mutex::new(connection)))
    }

    fn store(&self, records: &[Numbered]) -> Result<()> {
        let mut connection = self.0.lock();
        let transaction = connection.transaction()?;
        let mut insert = transaction.prepare("INSERT INTO log VALUES (?, ?, ?)")?;
        for record in records {
            insert.execute((record.partition, record.number as i64, &record.value))?;
        }
        drop(insert);
        Ok(transaction.commit()?)
    }

    fn read(&self, partition: u32, from: u64, visit: &mut dyn FnMut(&[u8])) -> Result<()> {
        let connection = self.0.lock();
        let mut select =
            connection.prepare("SELECT value FROM log WHERE part = ? AND number >= ?")?;
        let mut rows = select.query((partition, from as i64))?;
        while let Some(row) = rows.next()? {
            visit(row.get_ref(0)?.as_blob()?);
        }
        Ok(())
    }
}

/// The limit: a write to the file of each partition, and one sync of a journal for all that wait.
/// It never syncs the files of the partitions.
struct Loop {
    /// Each file with the position of its end.
    files: Vec<(File, AtomicU64)>,
    journal: SharedFile,
}

impl Store for Loop {
    fn open(directory: &Path, partitions: u32) -> Result<Self> {
        let create = |number: u32| {
            let file = File::create_new(directory.join(number.to_string()))?;
            Ok((file, AtomicU64::new(0)))
        };
        Ok(Self {
            files: (0..partitions).map(create).collect::<Result<_>>()?,
            journal: SharedFile::open(directory, 32 << 20, true)?,
        })
    }

    fn store(&self, records: &[Numbered]) -> Result<()> {
        let mut sorted: Vec<_> = records.iter().collect();
        sorted.sort_by_key(|record| record.partition);
        let mut values = Vec::with_capacity(records.len() * VALUE_LEN);
        for same in sorted.chunk_by(|one, other| one.partition == other.partition) {
            let start = values.len();
            same.iter().for_each(|it| values.extend(&it.value));
            let (file, end) = &self.files[same[0].partition as usize];
            let position = end.fetch_add((values.len() - start) as u64, Relaxed);
            file.write_all_at(&values[start..], position)?;
        }
        self.journal
            .clone()
            .append_durable(values.chunks(VALUE_LEN))
    }

    fn read(&self, partition: u32, from: u64, visit: &mut dyn FnMut(&[u8])) -> Result<()> {
        let ((file, end), start) = (&self.files[partition as usize], from * VALUE_LEN as u64);
        let mut bytes = vec![0; (end.load(Relaxed) - start) as usize];
        file.read_exact_at(&mut bytes, start)?;
        bytes.chunks(VALUE_LEN).for_each(visit);
        Ok(())
    }
}

//! Idempotent and transactional producers write to one log, and send batches again. The log is
//! compacted, truncated and deleted from, its syncs fail, its power is cut, and its file
//! `producers` is lost, damaged or replaced by an older one.
//!
//! There are two oracles. What readers get has to follow from a plain list of all batches. And the
//! state has to be the one that a replay of the whole log gives.

use super::*;
use crate::support::{repeat, size};
use fastrand::Rng;

const IDEMPOTENT_ID: i64 = 0;
const TOMBSTONE_AGE: Duration = Duration::from_secs(10);

type Stored = (u64, String, String);

/// A batch that is in the log, or that was there before it was compacted or deleted.
struct Sent {
    offset: u64,
    sealed: SealedBatch,
    records: Vec<Stored>,
    /// The producer and the number of the transaction that it belongs to or ends.
    transaction: Option<(i64, u32)>,
}

impl Sent {
    fn condition(&self) -> Condition {
        match self.transaction {
            Some((_, number)) if !self.is_marker() => Condition::InTransaction(number),
            _ => Condition::None,
        }
    }

    fn is_marker(&self) -> bool {
        self.sealed.batch().is_control()
    }

    fn end(&self) -> u64 {
        self.offset + self.sealed.batch().next_offset()
    }
}

/// The decision is durable before the first marker is written. So it stays if a marker is lost.
fn outcome((id, number): (i64, u32)) -> Outcome {
    if (id + i64::from(number)) % 3 == 0 {
        Outcome::Aborted
    } else {
        Outcome::Committed
    }
}

struct World {
    random: Rng,
    clock: Clock,
    is_compacted: bool,
    /// Records were deleted, so a replay knows less than the log may know.
    has_deleted: bool,
    sent: Vec<Sent>,
    /// Counts the records, so that no value is like another one.
    count: u64,
    /// Earlier contents of the file `producers`.
    old_files: Vec<Vec<u8>>,
}

impl World {
    /// The batches and markers of a producer, the last one first.
    fn sent_by(&self, id: i64) -> impl Iterator<Item = &Sent> {
        let is_own =
            move |sent: &&Sent| sent.sealed.batch().producer().is_some_and(|by| by.id == id);
        self.sent.iter().rev().filter(is_own)
    }

    /// The epoch, the next sequence and the transaction with which a producer goes on.
    fn position_of(&self, id: i64) -> (i16, i32, u32) {
        let sender = |sent: &Sent| sent.sealed.batch().producer().unwrap();
        let epoch = self.sent_by(id).next().map_or(0, |last| sender(last).epoch);
        let last = self.sent_by(id).find(|sent| !sent.is_marker());
        let sequence = match last {
            Some(last) if sender(last).epoch == epoch => {
                sender(last).base_sequence + last.records.len() as i32
            }
            _ => 0,
        };
        let markers = self.sent_by(id).filter(|sent| sent.is_marker());
        (epoch, sequence, markers.count() as u32)
    }

    fn send_new(&mut self, log: &Partition) -> Result<()> {
        let offset = self.sent.last().map_or(0, Sent::end);
        let mut records: Vec<Stored> = (offset..offset + self.random.u64(1..4))
            .map(|offset| {
                self.count += 1;
                let value = self.count.to_string().repeat(self.random.usize(..8) * 20);
                (offset, self.random.u8(..12).to_string(), value)
            })
            .collect();
        let pairs: Vec<_> = records
            .iter()
            .map(|(_, key, value)| (&**key, &**value))
            .collect();
        let id = self.random.i64(-1..3);
        let (epoch, sequence, number) = self.position_of(id);
        let mut sealed = match id {
            -1 => plain(&pairs),
            IDEMPOTENT_ID => idempotent((id, epoch, sequence), &pairs),
            _ if self.random.u8(..5) < 2 => {
                records.clear();
                let epoch = epoch + i16::from(self.random.u8(..8) == 0);
                marker((id, epoch), number, outcome((id, number)))
            }
            _ => transactional((id, epoch, sequence), &pairs),
        };
        let compression = Compression::ALL.get(self.random.usize(..40)).copied();
        if let Some(compression) = compression
            && compression.codec().is_ok()
            && !records.is_empty()
        {
            sealed = sealed.compress(compression)?;
        }
        let sent = Sent {
            offset,
            sealed: sealed.clone(),
            records,
            transaction: (id > IDEMPOTENT_ID).then_some((id, number)),
        };
        let condition = sent.condition();
        // The batch may be stored even if the append is cut off.
        self.sent.push(sent);
        assert_eq!(try_send(log, sealed, condition)?.offset, offset);
        Ok(())
    }

    /// Sends an earlier batch or marker again. It must never be stored a second time.
    fn send_again(&mut self, log: &Partition) -> Result<()> {
        let (id, age) = (self.random.i64(0..3), self.random.usize(..8));
        let Some(sent) = self.sent_by(id).nth(age) else {
            return Ok(());
        };
        if sent.offset < log.log_start_offset() {
            return Ok(());
        }
        let end = log.log_end_offset();
        let is_in_flight =
            age < 5 && sent.sealed.batch().producer().unwrap().epoch == self.position_of(id).0;
        match try_send(log, sent.sealed.clone(), sent.condition()) {
            Ok(appended) => assert!(sent.is_marker() || appended.offset == sent.offset),
            Err(error) if error.reason().is_some() => {
                assert!(!is_in_flight && !sent.is_marker(), "{error}")
            }
            Err(error) => return Err(error),
        }
        assert_eq!(log.log_end_offset(), end);
        Ok(())
    }

    /// Does random operations until one fails.
    fn work(&mut self, log: &Partition, follower: &Partition, disk: &SimDisk) -> Result<()> {
        for _ in 0..self.random.usize(1..70) {
            let offset = self
                .random
                .u64(log.log_start_offset()..=log.log_end_offset());
            match self.random.u8(..100) {
                0..60 => self.send_new(log)?,
                60..75 => self.send_again(log)?,
                75..80 => log.flush().wait()?,
                80..84 => {
                    self.clock.advance(TOMBSTONE_AGE * 2);
                    log.maintain()?;
                }
                84..88 => {
                    save(&mut log_of(log).lock_upkeep_for_write()?)?;
                    self.old_files.extend(read_file(disk));
                }
                88..92 => self.check_reads(follower)?,
                92..94 => {
                    disk.inject(Fault::new(Operation::Sync));
                    let flushed = log.flush().wait();
                    disk.clear_faults();
                    if flushed.is_err() {
                        log.reopen()?;
                        self.forget_lost(log);
                    }
                }
                94..98 if self.is_compacted => log.compact()?,
                94..97 => {
                    // It is refused within a transaction.
                    unless(ErrorKind::Conflict, log.truncate(offset))?;
                    self.forget_lost(log);
                }
                98 => {
                    self.has_deleted = true;
                    log.delete_records(offset)?;
                }
                _ => self.check_reads(log)?,
            }
        }
        Ok(())
    }

    fn forget_lost(&mut self, log: &Partition) {
        let end = log.log_end_offset();
        self.sent.retain(|sent| sent.offset < end);
        assert_eq!(self.sent.last().map_or(0, Sent::end), end);
    }

    fn check_reads(&self, log: &Partition) -> Result<()> {
        log_of(log).refresh()?;
        let bounds = &log_of(log).bounds;
        let (start, stable_end) = (bounds.start(), bounds.stable_end(Durability::Written));
        let is_open = |sent: &&Sent| {
            sent.transaction
                .is_some_and(|(id, number)| self.position_of(id).2 == number)
        };
        let open = || self.sent.iter().filter(is_open);
        let stop = |first: Option<&Sent>| first.map_or(bounds.end(), |sent| sent.offset.max(start));
        // A transaction whose records are all deleted may be known or not.
        let expected = stop(open().next())..=stop(open().find(|sent| sent.end() > start));
        assert!(
            expected.contains(&stable_end),
            "{stable_end} is not in {expected:?}"
        );

        let is_committed = |sent: &&Sent| {
            sent.transaction
                .is_none_or(|ended| outcome(ended) == Outcome::Committed)
        };
        let committed = self
            .sent
            .iter()
            .filter(is_committed)
            .flat_map(|sent| &sent.records);
        let expected: Vec<_> = committed
            .filter(|(offset, ..)| (start..stable_end).contains(offset))
            .cloned()
            .collect();
        // A reader that follows the log pauses at an open transaction, even inside a committed one.
        let follow = || {
            let reader = log.read(start).level(Durability::Written);
            drop(reader.readable());
            reader
        };
        for records in follow() {
            // The disk may have stopped.
            records?;
        }
        let found = read(follow());
        if self.is_compacted {
            assert!(
                found
                    .iter()
                    .all(|record| expected.binary_search(record).is_ok())
            );
            assert_eq!(last_values(&found), last_values(&expected));
        } else {
            assert_eq!(found, expected);
        }
        Ok(())
    }

    fn check_state(&self, partition: &Partition) {
        let log = log_of(partition);
        let mut replayed = Snapshot {
            next_offset: log.bounds.start(),
            ..Snapshot::default()
        };
        replayed.replay(log, &State::default()).unwrap();
        assert!(!replayed.has_gap);
        if self.has_deleted {
            return;
        }
        let mut expected = Snapshot::default();
        for sent in &self.sent {
            let mut sealed = sent.sealed.clone();
            expected.note(BatchRef::framed(sealed.framed(sent.offset)), 0);
        }
        let current = log.producer_state.current.lock().clone();
        // Compaction removes aborted records, the oldest first, and the index then forgets them.
        let with_records = all_batches(partition);
        let with_records = with_records.iter().filter(|it| it.batch().count() > 0);
        let judge = |snapshot: &Snapshot| {
            let index = &snapshot.transactions;
            let is_aborted = |it: &SealedBatch| index.find_aborted(it.batch()).is_some();
            let aborted: Vec<_> = with_records.clone().map(is_aborted).collect();
            (aborted, index.first_open())
        };
        for found in [current, replayed] {
            assert_eq!(judge(&found), judge(&expected));
            assert!(self.is_compacted || found.transactions == expected.transactions);
            assert_eq!(found.producers.describe(), expected.producers.describe());
            // After compaction, a replay may not see that a marker has raised the epoch.
            assert!(self.is_compacted || found.producers == expected.producers);
        }
    }

    fn spoil_file(&mut self, disk: &SimDisk) -> Result<()> {
        match (self.random.u8(..8), read_file(disk)) {
            (0, Some(_)) => disk.root().remove(NAME),
            (1, Some(bytes)) if !bytes.is_empty() => {
                disk.flip_bit(format!("/{NAME}"), self.random.u64(..bytes.len() as u64), 0)
            }
            (2 | 3, _) => match self.random.choice(&self.old_files) {
                Some(bytes) => disk.root().create(NAME)?.write_at(bytes, 0),
                None => Ok(()),
            },
            _ => Ok(()),
        }
    }
}

fn read_file(disk: &SimDisk) -> Option<Vec<u8>> {
    let file = disk.root().open_read_only(NAME).ok()?;
    let mut bytes = vec![0; file.len().ok()? as usize];
    file.read_at(&mut bytes, 0).ok()?;
    Some(bytes)
}

fn last_values(records: &[Stored]) -> BTreeMap<&str, &str> {
    let pairs = records.iter().map(|(_, key, value)| (&**key, &**value));
    let mut values: BTreeMap<_, _> = pairs.collect();
    values.retain(|_, value| !value.is_empty());
    values
}

#[test]
fn producers_and_transactions_survive_crashes() {
    const LIVES: u64 = 6;
    repeat(
        "crashes with producers and transactions",
        size(120, 6_000, 600_000),
        |seed| {
            let (mut options, clock, _) = options();
            let mut disk = SimDisk::new(seed);
            let mut world = World {
                random: Rng::with_seed(seed),
                clock,
                is_compacted: seed % 2 == 0,
                has_deleted: false,
                sent: Vec::new(),
                count: 0,
                old_files: Vec::new(),
            };
            if world.is_compacted {
                options = options
                    .adjust(|settings| settings.compaction(Compaction::ByKey(TOMBSTONE_AGE)));
            }
            for _ in 0..LIVES {
                let log = options.clone().open_in(disk.root()).unwrap();
                let follower = options.clone().open_with(disk.root(), None).unwrap();
                world.forget_lost(&log);
                world.check_state(&log);
                world.check_reads(&log).unwrap();
                let is_stopped = world.random.bool();
                if is_stopped {
                    disk.stop_after(world.random.u64(..150));
                }
                match world.work(&log, &follower, &disk) {
                    Ok(()) if !is_stopped => world.check_state(&log),
                    Ok(()) => {}
                    Err(error) => assert!(is_stopped && error.reason().is_none(), "{error:?}"),
                }
                disk = if world.random.bool() {
                    disk.after_kill()
                } else {
                    disk.after_power_cut()
                };
                world.spoil_file(&disk).unwrap();
            }
            LIVES
        },
    );
}

//! Loops that copy records in transactions, and go on after errors, neither skip nor double any.

use super::*;
use annals::disk::{Fault, Operation};
use annals::{ConsumerOptions, Result, Transaction, TransactionalProducer};

/// Copies the numbers in the topic "t" to the topic "copies".
struct Copier {
    broker: Broker,
    source: Topic,
    copies: Topic,
}

impl Copier {
    /// Partition 0 has the numbers up to `count`, partition 1 the next ones, and so on.
    fn new(broker: Broker, partitions: u32, count: u64) -> Result<Self> {
        let source = topic(&broker, partitions);
        for partition in 0..partitions {
            let first = u64::from(partition) * count;
            if count > 0 {
                append(&source, partition, first..first + count);
            }
        }
        let copies = broker.create_topic("copies", TopicOptions::new())?;
        Ok(Self {
            broker,
            source,
            copies,
        })
    }

    fn producer(&self) -> Result<TransactionalProducer> {
        self.broker.transactional_producer("copier").build()
    }

    fn member(&self) -> ConsumerOptions {
        let options = self.broker.consumer().group("g").subscribe(["t"]);
        options.poll_records_max(2)
    }

    /// Begins a transaction with copies of `records`.
    fn begin<'a>(
        &self,
        producer: &'a mut TransactionalProducer,
        records: &Records,
    ) -> Result<Transaction<'a>> {
        let mut transaction = producer.begin()?;
        for record in records {
            transaction.send(&self.copies, record)?;
        }
        Ok(transaction)
    }

    fn copy(
        &self,
        producer: &mut TransactionalProducer,
        consumer: &Consumer,
        records: &Records,
    ) -> Result<()> {
        let mut transaction = self.begin(producer, records)?;
        transaction.send_positions(consumer)?;
        transaction.commit()
    }

    /// Polls, and begins a commit of the copies that fails in the background.
    fn commit_in_vain(
        &self,
        producer: &mut TransactionalProducer,
        consumer: &mut Consumer,
    ) -> Result<annals::Receipt<()>> {
        let doomed = self.broker.create_topic("doomed", TopicOptions::new())?;
        let mut transaction = self.begin(producer, &consumer.poll_now()?)?;
        transaction.send(&doomed, Record::new("x"))?;
        transaction.send_positions(consumer)?;
        self.broker.delete_topic("doomed")?;
        Ok(transaction.commit_async())
    }

    /// Runs the ordinary loop until nothing is left. Returns the errors that it has met.
    fn finish(
        &self,
        producer: &mut TransactionalProducer,
        consumer: &mut Consumer,
    ) -> Vec<ErrorKind> {
        let mut errors = Vec::new();
        loop {
            let records = consumer.poll_now().unwrap();
            match self.copy(producer, consumer, &records) {
                Ok(()) if records.is_empty() => return errors,
                Ok(()) => {}
                Err(error) => errors.push(error.kind()),
            }
            assert!(errors.len() < 5, "{errors:?}");
        }
    }

    /// The numbers that were copied, in sorted order.
    fn copied(&self) -> Vec<u64> {
        let reader = self.copies.partition(0).unwrap().read(0);
        let copies = reader.flat_map(Result::unwrap);
        let mut numbers = Vec::from_iter(copies.map(|it| it.json::<u64>().unwrap()));
        numbers.sort_unstable();
        numbers
    }
}

#[test]
fn an_abort_moves_the_consumer_back() -> Result<()> {
    let copier = Copier::new(manual(), 1, 8)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    for (has_positions, start) in [(true, 0), (false, 2), (true, 4)] {
        let records = consumer.poll_now()?;
        let mut transaction = copier.begin(&mut producer, &records)?;
        if has_positions {
            transaction.send_positions(&consumer)?;
        }
        drop(transaction);
        assert_eq!(consumer.position(("t", 0))?, start);
        consumer.commit().wait()?;
        assert_eq!(consumer.committed(("t", 0))?, Some(start.into()));

        let records = consumer.poll_now()?;
        assert_eq!(seen(&records), [(0, start), (0, start + 1)]);
        copier.copy(&mut producer, &consumer, &records)?;
    }
    assert_eq!(copier.finish(&mut producer, &mut consumer), []);
    assert_eq!(copier.copied(), Vec::from_iter(0..8));
    Ok(())
}

#[test]
fn an_abort_before_the_first_positions_skips_nothing() -> Result<()> {
    let copier = Copier::new(manual(), 1, 6)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    drop(copier.begin(&mut producer, &consumer.poll_now()?)?);
    let errors = copier.finish(&mut producer, &mut consumer);
    assert_eq!(copier.copied(), Vec::from_iter(0..6));
    assert_eq!(errors, [ErrorKind::Conflict]);
    Ok(())
}

#[test]
fn positions_are_refused_after_an_abort_until_the_next_poll() -> Result<()> {
    let copier = Copier::new(manual(), 1, 10)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    // The program repeats the transaction, or has dropped the records.
    for keeps_records in [true, false, true, false] {
        let mut records = consumer.poll_now()?;
        drop(copier.begin(&mut producer, &records)?);
        if !keeps_records {
            records = Records::default();
        }
        let refused = copier.copy(&mut producer, &consumer, &records);
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);
        let records = consumer.poll_now()?;
        copier.copy(&mut producer, &consumer, &records)?;
    }
    assert_eq!(copier.finish(&mut producer, &mut consumer), []);
    assert_eq!(copier.copied(), Vec::from_iter(0..10));
    Ok(())
}

#[test]
fn a_seek_does_not_pass_the_records_of_an_aborted_transaction() -> Result<()> {
    let copier = Copier::new(manual(), 1, 0)?;
    let mut producer = copier.producer()?;
    // Each record has a marker after it.
    for number in ["0", "1", "2", "3"] {
        let mut transaction = producer.begin()?;
        transaction.send(&copier.source, Record::new(number))?;
        transaction.commit()?;
    }
    let mut consumer = copier.member().transactional(&producer).build()?;
    let records = consumer.poll_now()?;
    copier.copy(&mut producer, &consumer, &records)?;
    let records = consumer.poll_now()?;
    assert_eq!(seen(&records), [(0, 4), (0, 6)]);
    drop(copier.begin(&mut producer, &records)?);
    for offset in [5, 7, 8] {
        let refused = consumer.seek(("t", 0), offset);
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);
    }
    consumer.seek(("t", 0), 4)?;
    assert_eq!(copier.finish(&mut producer, &mut consumer), []);
    assert_eq!(copier.copied(), [0, 1, 2, 3]);
    Ok(())
}

/// Four records, of which none is in memory.
fn reopened(disk: &SimDisk, clock: &annals::Clock) -> Result<Copier> {
    let options = Broker::options().maintenance(Maintenance::Manual);
    let options = options.clock(clock.clone());
    Copier::new(options.clone().open_in(disk.root())?, 1, 4)?
        .broker
        .close()?;
    let broker = options.open_in(disk.root())?;
    let (source, copies) = (broker.topic("t")?, broker.topic("copies")?);
    Ok(Copier {
        broker,
        source,
        copies,
    })
}

#[test]
fn a_record_comes_again_although_its_error_aborts_the_transaction() -> Result<()> {
    let copier = Copier::new(with_threads(), 1, 3)?;
    let mut producer = copier.producer()?;
    let stream = copier.member().transactional(&producer).stream()?;
    let (mut stream, mut must_fail) = (stream.retries(0, NOW), true);
    let mut copy_all = || -> Result<()> {
        let mut transaction = producer.begin()?;
        let mut count = 0;
        while count < 3 {
            let delivery = stream.poll(LONG)?.unwrap();
            if delivery.to_ref().offset() != 1 || !std::mem::take(&mut must_fail) {
                transaction.send(&copier.copies, delivery.to_ref())?;
                delivery.ack();
                count += 1;
            }
        }
        transaction.send_acks(&mut stream)?;
        transaction.commit()
    };
    assert_eq!(copy_all().unwrap_err().kind(), ErrorKind::Unacknowledged);
    copy_all()?;
    assert_eq!(copier.copied(), [0, 1, 2]);
    Ok(())
}

#[test]
fn a_delivery_that_is_kept_across_an_abort_doubles_nothing() -> Result<()> {
    let copier = Copier::new(with_threads(), 1, 1)?;
    let mut producer = copier.producer()?;
    let mut stream = copier.member().transactional(&producer).stream()?;
    let mut queue = vec![stream.poll(LONG)?.unwrap()];
    producer.begin()?.abort()?;
    let mut copy_all = || -> Result<()> {
        let mut transaction = producer.begin()?;
        queue.extend(stream.poll(LONG)?);
        for delivery in queue.drain(..) {
            transaction.send(&copier.copies, delivery.to_ref())?;
            delivery.ack();
        }
        transaction.send_acks(&mut stream)?;
        transaction.commit()
    };
    assert_eq!(copy_all().unwrap_err().kind(), ErrorKind::Conflict);
    copy_all()?;
    assert_eq!(copier.copied(), [0]);
    Ok(())
}

#[test]
fn a_consumer_by_hand_does_not_repeat_what_another_instance_has_committed() -> Result<()> {
    let copier = Copier::new(manual(), 1, 2)?;
    let by_hand = || {
        copier
            .broker
            .consumer()
            .group("g")
            .assign([("t", 0)])
            .build()
    };
    let (mut old, mut new) = (by_hand()?, by_hand()?);
    let records = new.poll_now()?;
    copier.finish(&mut copier.producer()?, &mut old);
    let refused = copier.copy(&mut copier.producer()?, &new, &records);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Fenced);
    assert_eq!(copier.copied(), [0, 1]);
    Ok(())
}

#[test]
fn an_old_seek_does_not_hide_what_another_instance_has_committed() -> Result<()> {
    let copier = Copier::new(manual(), 1, 4)?;
    let by_hand = || copier.broker.consumer().group("g").assign([("t", 0)]);
    let mut old = by_hand().poll_records_max(2).build()?;
    old.poll_now()?;
    old.seek(("t", 0), 0)?;
    let records = old.poll_now()?;
    copier.copy(&mut copier.producer()?, &old, &records)?;
    copier.finish(&mut copier.producer()?, &mut by_hand().build()?);
    let records = old.poll_now()?;
    let refused = copier.copy(&mut copier.producer()?, &old, &records);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Fenced);
    assert_eq!(copier.copied(), [0, 1, 2, 3]);
    Ok(())
}

#[test]
fn a_missed_tombstone_does_not_double_results() -> Result<()> {
    let clock = annals::Clock::manual(Timestamp::from_millis(0));
    let options = Broker::options().maintenance(Maintenance::Manual);
    let copier = Copier::new(options.clock(clock.clone()).open_in_memory()?, 1, 0)?;
    let compact = |it: TopicOptions| it.compaction(annals::Compaction::ByKey(LONG));
    copier.broker.alter_topic("t", compact)?;
    let (log, mut producer) = (copier.source.partition(0)?, copier.producer()?);
    let append = |number| log.append([Record::new(number).key(number)]).wait();
    append("0")?;
    append("1")?;
    copier.finish(&mut producer, &mut copier.member().build()?);
    log.append([Record::tombstone().key("1")]).wait()?;
    for number in ["2", "3"] {
        append(number)?;
        log.compact()?;
        clock.advance(2 * LONG);
        copier.broker.maintain();
    }
    log.compact()?;

    let mut consumer = copier.member().transactional(&producer).build()?;
    assert_eq!(
        consumer.poll_now().unwrap_err().kind(),
        ErrorKind::OutOfRange
    );
    consumer.seek(("t", 0), 2)?;
    copier.finish(&mut producer, &mut consumer);
    assert_eq!(copier.copied(), [0, 1, 2, 3]);
    Ok(())
}

#[test]
fn a_poll_that_fails_within_a_transaction_skips_nothing() -> Result<()> {
    let disk = SimDisk::new(1);
    let copier = reopened(&disk, &annals::Clock::manual(Timestamp::from_millis(0)))?;
    let mut producer = copier.producer()?;
    let mut consumer = copier.member().transactional(&producer).build()?;
    let mut transaction = producer.begin()?;
    consumer.poll(NOW)?;
    // This frees what was read ahead.
    consumer.seek(("t", 0), 2)?;
    disk.inject(Fault::new(Operation::Read));
    consumer.poll(NOW).unwrap_err();
    disk.clear_faults();
    // The program has dropped its records with the error, and goes on with the transaction.
    let sent = transaction.send_positions(&consumer);
    assert_eq!(sent.unwrap_err().kind(), ErrorKind::Conflict);
    drop(transaction);
    copier.finish(&mut producer, &mut consumer);
    assert_eq!(copier.copied(), [0, 1, 2, 3]);
    Ok(())
}

#[test]
fn an_error_between_a_poll_and_its_transaction_skips_nothing() -> Result<()> {
    for operation in [Operation::Read, Operation::Sync] {
        let disk = SimDisk::new(1);
        let clock = annals::Clock::manual(Timestamp::from_millis(0));
        let copier = reopened(&disk, &clock)?;
        let mut consumer = copier.member().transactional(&copier.producer()?).build()?;
        consumer.poll(NOW)?;
        // This frees what was read ahead.
        consumer.seek(("t", 0), 2)?;
        disk.inject(Fault::new(operation));
        match operation {
            Operation::Read => drop(consumer.poll(NOW).unwrap_err()),
            _ => drop(copier.producer().unwrap_err()),
        }
        disk.clear_faults();
        clock.advance(LONG);
        copier.broker.maintain();
        // The program has dropped its records, and its next poll is empty.
        let mut producer = copier.producer()?;
        consumer.wakeup().wake();
        let records = consumer.poll(NOW)?;
        let _ = copier.copy(&mut producer, &consumer, &records);
        copier.finish(&mut producer, &mut consumer);
        assert_eq!(copier.copied(), [0, 1, 2, 3], "{operation:?}");
    }
    Ok(())
}

#[test]
fn an_abort_takes_back_a_seek_past_the_results_in_its_transaction() -> Result<()> {
    let copier = Copier::new(manual(), 1, 4)?;
    let mut producer = copier.producer()?;
    let mut consumer = copier.member().transactional(&producer).build()?;
    let transaction = copier.begin(&mut producer, &consumer.poll_now()?)?;
    consumer.seek(("t", 0), 3)?;
    drop(transaction);
    assert_eq!(seen(&consumer.poll_now()?), [(0, 0), (0, 1)]);
    Ok(())
}

#[test]
fn a_seek_stands_if_it_leaves_no_results_behind() -> Result<()> {
    let copier = Copier::new(manual(), 1, 10)?;
    let mut producer = copier.producer()?;
    let mut consumer = copier.member().transactional(&producer).build()?;
    let empty = producer.begin()?;
    consumer.poll_now()?;
    consumer.seek(("t", 0), 3)?;
    drop(empty);

    let mut transaction = copier.begin(&mut producer, &consumer.poll_now()?)?;
    transaction.send_positions(&consumer)?;
    consumer.seek(("t", 0), 8)?;
    transaction.commit()?;
    drop(producer.begin()?);
    assert_eq!(copier.finish(&mut producer, &mut consumer), []);
    assert_eq!(copier.copied(), [3, 4, 8, 9]);
    Ok(())
}

#[test]
fn a_delivery_that_an_abort_drops_keeps_its_attempts() -> Result<()> {
    let copier = Copier::new(with_threads(), 1, 1)?;
    let mut producer = copier.producer()?;
    let stream = copier.member().transactional(&producer).stream()?;
    let mut stream = stream.retries(5, NOW);
    stream.poll(LONG)?.unwrap().retry("not now");
    for _ in 0..3 {
        let delivery = stream.poll(LONG)?.unwrap();
        assert_eq!(delivery.attempt(), 2);
        producer.begin()?.abort()?;
    }
    Ok(())
}

#[test]
fn an_error_of_a_stream_before_its_transaction_skips_nothing() -> Result<()> {
    let copier = Copier::new(with_threads(), 1, 2)?;
    let records = [Record::new("no number"), Record::new("2")];
    copier.source.partition(0)?.append(records).wait()?;
    let mut producer = copier.producer()?;
    let options = copier.member().transactional(&producer).until_end();
    let mut stream = options.events(&copier.source.typed::<u64>())?;
    for _ in 0..5 {
        let mut copy = || -> Result<()> {
            let mut numbers = Vec::new();
            for delivery in stream.iter() {
                let delivery = delivery?;
                numbers.push(delivery.to_string());
                delivery.ack();
            }
            let mut transaction = producer.begin()?;
            for number in &numbers {
                transaction.send(&copier.copies, Record::new(number))?;
            }
            transaction.send_acks(&mut stream)?;
            transaction.commit()
        };
        let _ = copy();
    }
    assert_eq!(copier.copied(), [0, 1, 2]);
    Ok(())
}

#[test]
fn a_producer_that_cannot_begin_makes_no_dead_letters() -> Result<()> {
    let copier = Copier::new(with_threads(), 1, 1)?;
    let failed = copier.broker.create_topic("failed", TopicOptions::new())?;
    let mut fenced = copier.producer()?;
    let stream = copier.member().transactional(&fenced).stream()?;
    let mut stream = stream.retries(1, NOW).dead_letters(&failed);
    let _successor = copier.producer()?;
    for _ in 0..5 {
        let delivery = stream.poll(LONG)?.unwrap();
        assert_eq!(delivery.attempt(), 1);
        assert_eq!(fenced.begin().unwrap_err().kind(), ErrorKind::Fenced);
    }
    Ok(())
}

#[test]
fn a_stream_does_not_skip_a_new_record_at_the_offset_of_a_skipped_one() -> Result<()> {
    let copier = Copier::new(with_threads(), 1, 1)?;
    let log = copier.source.partition(0)?;
    log.append([Record::new("no number")]).wait()?;
    let mut producer = copier.producer()?;
    let options = copier.member().reset_beyond_end(annals::Reset::Latest);
    let options = options.transactional(&producer);
    let mut stream = options.events(&copier.source.typed::<u64>())?;
    let mut transaction = producer.begin()?;
    stream.poll(LONG)?.unwrap().ack();
    transaction.send_acks(&mut stream)?;
    transaction.commit()?;
    stream.poll(LONG).unwrap_err();
    assert!(stream.poll(NOW)?.is_none());
    log.truncate(1)?;
    assert!(stream.poll(NOW)?.is_none());
    append(&copier.source, 0, [1, 2]);
    assert_eq!(*stream.poll(LONG)?.unwrap(), 1);
    Ok(())
}

#[test]
fn a_reset_after_a_truncation_settles_no_record() -> Result<()> {
    let copier = Copier::new(manual(), 1, 1)?;
    append(&copier.source, 0, [1]);
    let mut producer = copier.producer()?;
    let options = copier.member().reset_beyond_end(annals::Reset::Latest);
    let mut consumer = options.transactional(&producer).build()?;
    let transaction = copier.begin(&mut producer, &consumer.poll_now()?)?;
    copier.source.partition(0)?.truncate(1)?;
    consumer.poll_now()?;
    drop(transaction);
    let committed = consumer.committed(("t", 0))?;
    assert!(committed.is_none_or(|it| it.offset == 0));
    copier.finish(&mut producer, &mut consumer);
    assert_eq!(copier.copied(), [0]);
    Ok(())
}

#[test]
fn records_whose_failures_abort_each_transaction_become_dead_letters() -> Result<()> {
    let copier = Copier::new(with_threads(), 1, 4)?;
    let (source, mut producer) = (copier.source.typed::<u64>(), copier.producer()?);
    let mut expected = Vec::new();
    for (batch_len, is_dropped) in [(1, true), (4, true), (4, false)] {
        let name = format!("{batch_len}-{is_dropped}");
        let failed = copier.broker.create_topic(&name, TopicOptions::new())?;
        let options = copier.broker.consumer().group(&name).until_end();
        let stream = options.transactional(&producer).events(&source)?;
        let mut stream = stream.retries(2, NOW).dead_letters(&failed);
        let mut round_count = 0;
        while !stream.has_ended() {
            let mut step = || -> Result<()> {
                let batch = stream.iter().take(batch_len).collect::<Result<Vec<_>>>()?;
                let mut transaction = producer.begin()?;
                for delivery in batch {
                    match *delivery {
                        // The rest of the batch is dropped, and is not to blame.
                        1 | 2 if is_dropped => {
                            delivery.retry("not now");
                            return Ok(());
                        }
                        1 | 2 => delivery.retry("not now"),
                        _ => {
                            transaction.send(&copier.copies, delivery.to_ref())?;
                            delivery.ack();
                        }
                    }
                }
                transaction.send_acks(&mut stream)?;
                transaction.commit()
            };
            if let Err(error) = step() {
                assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
            }
            round_count += 1;
            assert!(round_count < 100, "{name}");
        }
        stream.close()?;
        expected.extend([0, 3]);
        expected.sort_unstable();
        assert_eq!(copier.copied(), expected, "{name}");
        let letters = failed.partition(0)?.read(0).flat_map(Result::unwrap);
        let letters = BTreeSet::from_iter(letters.map(|it| it.json::<u64>().unwrap()));
        assert_eq!(letters, BTreeSet::from([1, 2]), "{name}");
    }
    Ok(())
}

#[test]
fn the_transactions_of_a_consumer_need_one_id() -> Result<()> {
    let copier = Copier::new(manual(), 1, 4)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    let records = consumer.poll_now()?;
    copier.copy(&mut producer, &consumer, &records)?;
    let mut other = copier.broker.transactional_producer("other").build()?;
    let refused = other.begin()?.send_positions(&consumer);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::InvalidInput);
    Ok(())
}

#[test]
fn a_poll_of_one_consumer_after_an_abort_skips_nothing_of_another() -> Result<()> {
    for order in [[0, 1], [1, 0]] {
        let copier = Copier::new(manual(), 1, 2)?;
        let other = copier.broker.create_topic("other", TopicOptions::new())?;
        append(&other, 0, 2..4);
        let mut producer = copier.producer()?;
        let second = copier.broker.consumer().group("h").subscribe(["other"]);
        let mut consumers = [
            copier.member().transactional(&producer).build()?,
            second.transactional(&producer).build()?,
        ];
        let mut copy = |consumers: &[Consumer], polls: &[Records], is_aborted| {
            let mut transaction = producer.begin()?;
            for record in polls.iter().flatten() {
                transaction.send(&copier.copies, record)?;
            }
            for index in order {
                transaction.send_positions(&consumers[index])?;
            }
            match is_aborted {
                true => transaction.abort(),
                false => transaction.commit(),
            }
        };
        let records = consumers[0].poll_now()?;
        copy(&consumers, &[records], true)?;
        let records = [consumers[1].poll_now()?];
        for _ in 0..2 {
            let refused = copy(&consumers, &records, false);
            assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);
        }
        let records = [consumers[0].poll_now()?, consumers[1].poll_now()?];
        copy(&consumers, &records, false)?;
        assert_eq!(copier.copied(), Vec::from_iter(0..4));
    }
    Ok(())
}

#[test]
fn an_abort_keeps_a_seek_and_no_commit_passes_its_records() -> Result<()> {
    let copier = Copier::new(manual(), 1, 9)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    let records = consumer.poll_now()?;
    copier.copy(&mut producer, &consumer, &records)?;
    consumer.seek(("t", 0), 4)?;
    drop(copier.begin(&mut producer, &consumer.poll_now()?)?);
    let records = consumer.poll_now()?;
    assert_eq!(seen(&records), [(0, 4), (0, 5)]);
    // A function for rebalances may do this in the middle of a transaction.
    for refused in [
        consumer.commit(),
        consumer.commit_through(&records.first().unwrap()),
    ] {
        assert_eq!(refused.wait().unwrap_err().kind(), ErrorKind::Conflict);
    }
    producer.begin()?.abort()?;
    assert_eq!(seen(&consumer.poll_now()?), [(0, 4), (0, 5)]);
    Ok(())
}

#[test]
fn an_abort_takes_back_a_seek_that_has_put_back_a_part_of_the_poll() -> Result<()> {
    let copier = Copier::new(manual(), 1, 3)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    assert_eq!(seen(&consumer.poll_now()?), [(0, 0), (0, 1)]);
    let mut transaction = producer.begin()?;
    consumer.seek(("t", 0), 1)?;
    transaction.send_positions(&consumer)?;
    transaction.abort()?;
    assert_eq!(seen(&consumer.poll_now()?), [(0, 0), (0, 1)]);
    Ok(())
}

#[test]
fn a_transaction_for_each_record_does_not_pass_an_aborted_one() -> Result<()> {
    let copier = Copier::new(manual(), 1, 2)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    consumer.poll_now()?;
    let mut first = producer.begin()?;
    first.send_offsets(&consumer, [(("t", 0), 1)])?;
    drop(first);
    let mut second = producer.begin()?;
    let refused = second.send_offsets(&consumer, [(("t", 0), 2)]);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(second.commit().unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(seen(&consumer.poll_now()?), [(0, 0), (0, 1)]);
    Ok(())
}

#[test]
fn a_transaction_cannot_commit_a_poll_after_its_positions() -> Result<()> {
    let copier = Copier::new(manual(), 1, 6)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    for is_async in [false, true] {
        let mut transaction = copier.begin(&mut producer, &consumer.poll_now()?)?;
        transaction.send_positions(&consumer)?;
        for record in &consumer.poll_now()? {
            transaction.send(&copier.copies, record)?;
        }
        let committed = match is_async {
            true => transaction.commit_async().wait(),
            false => transaction.commit(),
        };
        assert_eq!(committed.unwrap_err().kind(), ErrorKind::Conflict);
    }
    // The consumer cannot know that the program has seen the receipt, and has dropped its records.
    let errors = copier.finish(&mut producer, &mut consumer);
    assert_eq!(errors, [ErrorKind::Conflict]);
    assert_eq!(copier.copied(), Vec::from_iter(0..6));
    Ok(())
}

#[test]
fn a_transaction_cannot_commit_results_of_a_revoked_partition() -> Result<()> {
    let copier = Copier::new(manual(), 2, 3)?;
    let (mut producer, mut first) = (copier.producer()?, copier.member().build()?);
    let mut transaction = producer.begin()?;
    let mut copy_all = |consumer: &mut Consumer| loop {
        let records = consumer.poll_now().unwrap();
        if records.is_empty() {
            break;
        }
        for record in &records {
            transaction.send(&copier.copies, record).unwrap();
        }
    };
    copy_all(&mut first);
    let mut second = copier.member().build()?;
    copy_all(&mut first);
    assert_eq!(first.assignment().len(), 1);
    let refused = transaction.send_positions(&first);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Fenced);
    assert_eq!(transaction.commit().unwrap_err().kind(), ErrorKind::Fenced);

    assert_eq!(copier.finish(&mut producer, &mut first), []);
    assert_eq!(copier.finish(&mut producer, &mut second), []);
    assert_eq!(copier.copied(), Vec::from_iter(0..6));
    Ok(())
}

#[test]
fn a_rebalance_between_transactions_is_no_error() -> Result<()> {
    let copier = Copier::new(manual(), 2, 3)?;
    let (mut producer, mut first) = (copier.producer()?, copier.member().build()?);
    assert_eq!(copier.finish(&mut producer, &mut first), []);
    let _second = copier.member().build()?;
    append(&copier.source, 0, [6]);
    append(&copier.source, 1, [7]);
    assert_eq!(first.poll_now()?.len(), 1);
    drop(producer.begin()?);
    assert_eq!(copier.finish(&mut producer, &mut first), []);
    Ok(())
}

#[test]
fn a_poll_beside_an_async_commit_that_fails_skips_nothing() -> Result<()> {
    // With two records, that poll is empty.
    for count in [6, 2] {
        let disk = SimDisk::new(1);
        let options = Broker::options().maintenance(Maintenance::Manual);
        let copier = Copier::new(options.open_in(disk.root())?, 1, count)?;
        let unbuffered = copier.broker.transactional_producer("copier");
        let mut producer = unbuffered.buffer_bytes(0).build()?;
        let mut consumer = copier.member().build()?;
        let doomed = copier.broker.create_topic("doomed", TopicOptions::new())?;
        let records = consumer.poll(NOW)?;
        let mut transaction = copier.begin(&mut producer, &records)?;
        transaction.send(&doomed, Record::new("x"))?;
        copier.broker.delete_topic("doomed")?;
        transaction.send_positions(&consumer)?;

        // The commit waits at its first sync until the next poll has returned.
        let (resume, resumed) = std::sync::mpsc::channel::<()>();
        let resumed = std::sync::Mutex::new(resumed);
        disk.on_sync(move || {
            let _ = resumed.lock().unwrap().recv();
        });
        let receipt = transaction.commit_async();
        let records = consumer.poll(NOW)?;
        drop(resume);
        receipt.wait().unwrap_err();
        let _ = copier.copy(&mut producer, &consumer, &records);
        assert_eq!(copier.finish(&mut producer, &mut consumer), []);
        assert_eq!(copier.copied(), Vec::from_iter(0..count));
    }
    Ok(())
}

#[test]
fn a_poll_between_a_failed_async_commit_and_its_receipt_skips_nothing() -> Result<()> {
    // Only the failure gives the second poll any records.
    let copier = Copier::new(manual(), 1, 2)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    let receipt = copier.commit_in_vain(&mut producer, &mut consumer)?;
    assert_eq!(consumer.poll(LONG)?.len(), 2);
    // The program drops the records of that poll, and has no reason to begin a transaction.
    receipt.wait().unwrap_err();
    assert_eq!(consumer.position(("t", 0))?, 0);
    let errors = copier.finish(&mut producer, &mut consumer);
    assert_eq!(copier.copied(), [0, 1]);
    assert_eq!(errors, [ErrorKind::Conflict]);
    Ok(())
}

#[test]
fn a_failed_async_commit_of_a_part_of_a_poll_doubles_nothing() -> Result<()> {
    let copier = Copier::new(manual(), 1, 2)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    let doomed = copier.broker.create_topic("doomed", TopicOptions::new())?;
    consumer.poll_now()?;
    let mut transaction = producer.begin()?;
    transaction.send(&doomed, Record::new("x"))?;
    transaction.send_offsets(&consumer, [(("t", 0), 1)])?;
    copier.broker.delete_topic("doomed")?;
    drop(transaction.commit_async());
    // The program still has the second record, and now gets it again.
    assert_eq!(consumer.poll(LONG)?.len(), 2);
    let refused = producer.begin()?.send_positions(&consumer);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(copier.finish(&mut producer, &mut consumer), []);
    assert_eq!(copier.copied(), [0, 1]);
    Ok(())
}

#[test]
fn a_commit_does_not_undo_the_receipt_of_an_earlier_failure() -> Result<()> {
    let copier = Copier::new(manual(), 1, 2)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    let failed = copier.commit_in_vain(&mut producer, &mut consumer)?;
    // This waits for the end of the commit.
    drop(producer.begin()?);
    let records = consumer.poll_now()?;
    let mut transaction = producer.begin()?;
    transaction.send(&copier.copies, records.first().unwrap())?;
    transaction.send_offsets(&consumer, [(("t", 0), 1)])?;
    // The program drops the second record.
    failed.wait().unwrap_err();
    transaction.commit()?;
    copier.finish(&mut producer, &mut consumer);
    assert_eq!(copier.copied(), [0, 1]);
    Ok(())
}

#[test]
fn a_seek_does_not_skip_the_records_of_a_commit_that_has_failed_in_the_background() -> Result<()> {
    for is_heard in [false, true] {
        let copier = Copier::new(manual(), 1, 2)?;
        let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
        let failed = copier.commit_in_vain(&mut producer, &mut consumer)?;
        while consumer.position(("t", 0))? > 0 {
            std::thread::yield_now();
        }
        if is_heard {
            failed.wait().unwrap_err();
        }
        let _ = consumer.seek(("t", 0), 2);
        copier.finish(&mut producer, &mut consumer);
        assert_eq!(copier.copied(), [0, 1]);
    }
    Ok(())
}

#[test]
fn no_commit_passes_the_positions_in_a_transaction() -> Result<()> {
    let copier = Copier::new(manual(), 1, 4)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    let mut transaction = copier.begin(&mut producer, &consumer.poll_now()?)?;
    transaction.send_positions(&consumer)?;
    let last = consumer.poll_now()?;
    for receipt in [
        consumer.commit(),
        consumer.commit_through(&last.first().unwrap()),
    ] {
        assert_eq!(receipt.wait().unwrap_err().kind(), ErrorKind::Unavailable);
    }
    drop(transaction);
    assert_eq!(copier.finish(&mut producer, &mut consumer), []);
    assert_eq!(copier.copied(), Vec::from_iter(0..4));
    Ok(())
}

#[test]
fn no_commit_and_no_put_back_passes_the_records_of_an_unheard_failure() -> Result<()> {
    let copier = Copier::new(manual(), 1, 4)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    let _unheard = copier.commit_in_vain(&mut producer, &mut consumer)?;
    while consumer.position(("t", 0))? > 0 {
        std::thread::yield_now();
    }
    let refused = consumer.commit_offsets([(("t", 0), 3)]).wait();
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);
    copier.finish(&mut producer, &mut consumer);
    assert_eq!(copier.copied(), Vec::from_iter(0..4));

    // A receipt makes the consumer go back while the program has the records of a later poll.
    append(&copier.source, 0, 4..8);
    let failed = copier.commit_in_vain(&mut producer, &mut consumer)?;
    drop(producer.begin()?);
    assert_eq!(seen(&consumer.poll_now()?), [(0, 4), (0, 5)]);
    assert_eq!(seen(&consumer.poll_now()?), [(0, 6), (0, 7)]);
    failed.wait().unwrap_err();
    consumer.poll_now()?;
    consumer.seek(("t", 0), 7)?;
    copier.finish(&mut producer, &mut consumer);
    assert_eq!(copier.copied(), Vec::from_iter(0..8));
    Ok(())
}

#[test]
fn the_abort_of_a_later_transaction_does_not_tell_of_an_unheard_failure() -> Result<()> {
    let copier = Copier::new(manual(), 1, 4)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    let _unheard = copier.commit_in_vain(&mut producer, &mut consumer)?;
    let refused = producer.begin()?.send_positions(&consumer);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);
    let refused = consumer.commit_offsets([(("t", 0), 3)]).wait();
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);
    let _ = consumer.seek(("t", 0), 2);
    assert_eq!(copier.finish(&mut producer, &mut consumer), []);
    assert_eq!(copier.copied(), Vec::from_iter(0..4));
    Ok(())
}

#[test]
fn a_repetition_of_one_record_does_not_skip_the_others() -> Result<()> {
    let copier = Copier::new(manual(), 1, 4)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    let records = consumer.poll_now()?;
    // The program repeats its first transaction, and drops the rest of the poll.
    for (offset, ends_with_commit) in [(0, false), (0, true)] {
        let mut transaction = producer.begin()?;
        transaction.send(&copier.copies, records.iter().nth(offset).unwrap())?;
        let sent = transaction.send_offsets(&consumer, [(("t", 0), offset as u64 + 1)]);
        if sent.is_ok() && ends_with_commit {
            transaction.commit()?;
        }
    }
    copier.finish(&mut producer, &mut consumer);
    assert_eq!(copier.copied(), Vec::from_iter(0..4));
    Ok(())
}

#[test]
fn a_consumer_hears_the_aborts_of_its_producers_successors() -> Result<()> {
    let copier = Copier::new(manual(), 1, 2)?;
    let mut consumer = copier.member().transactional(&copier.producer()?).build()?;
    for _ in 0..3 {
        let records = consumer.poll_now()?;
        assert_eq!(seen(&records), [(0, 0), (0, 1)]);
        drop(copier.begin(&mut copier.producer()?, &records)?);
    }
    Ok(())
}

#[test]
fn a_new_producer_after_each_failure_skips_nothing() -> Result<()> {
    for failures in [&[0][..], &[1, 2], &[0, 2, 3]] {
        let copier = Copier::new(manual(), 1, 8)?;
        let mut consumer = copier.member().build()?;
        for round in 0..12 {
            let records = consumer.poll_now()?;
            let mut producer = copier.producer()?;
            if failures.contains(&round) {
                drop(copier.begin(&mut producer, &records)?);
            } else {
                let _ = copier.copy(&mut producer, &consumer, &records);
            }
        }
        assert_eq!(copier.copied(), Vec::from_iter(0..8), "{failures:?}");
    }
    Ok(())
}

#[test]
fn the_repetition_of_one_consumer_skips_nothing_of_another() -> Result<()> {
    for (knows_producer, abort_count) in [(true, 1), (false, 0), (false, 1)] {
        let copier = Copier::new(manual(), 1, 2)?;
        let other = copier.broker.create_topic("other", TopicOptions::new())?;
        append(&other, 0, 2..4);
        let mut producer = copier.producer()?;
        let second = copier.broker.consumer().group("h").subscribe(["other"]);
        let [mut first, mut second] = [copier.member(), second].map(|options| {
            let options = match knows_producer {
                true => options.transactional(&producer),
                false => options,
            };
            options.build().unwrap()
        });
        drop(copier.begin(&mut producer, &first.poll_now()?)?);
        let records = second.poll_now()?;
        for _ in 0..abort_count {
            drop(copier.begin(&mut producer, &records)?);
        }
        let mut transaction = copier.begin(&mut producer, &records)?;
        let _ = transaction.send_positions(&first);
        let _ = transaction.send_positions(&second);
        assert_eq!(
            transaction.commit().unwrap_err().kind(),
            ErrorKind::Conflict
        );
        copier.finish(&mut producer, &mut first);
        copier.finish(&mut producer, &mut second);
        assert_eq!(copier.copied(), Vec::from_iter(0..4));
    }
    Ok(())
}

#[test]
fn an_abort_takes_back_a_seek_after_the_positions() -> Result<()> {
    let copier = Copier::new(manual(), 1, 6)?;
    let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
    let mut transaction = copier.begin(&mut producer, &consumer.poll_now()?)?;
    transaction.send_positions(&consumer)?;
    consumer.poll_now()?;
    consumer.seek(("t", 0), 3)?;
    drop(transaction);
    assert_eq!(seen(&consumer.poll_now()?), [(0, 0), (0, 1)]);
    Ok(())
}

#[test]
fn a_transaction_cannot_commit_positions_that_a_seek_has_moved_back() -> Result<()> {
    for offset in [0, 1] {
        let copier = Copier::new(manual(), 1, 2)?;
        let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
        consumer.poll_now()?;
        let mut transaction = producer.begin()?;
        transaction.send_positions(&consumer)?;
        consumer.seek(("t", 0), offset)?;
        assert_eq!(
            transaction.commit().unwrap_err().kind(),
            ErrorKind::Conflict
        );
        assert_eq!(copier.finish(&mut producer, &mut consumer), []);
        assert_eq!(copier.copied(), [0, 1]);
    }
    Ok(())
}

#[test]
fn a_record_that_does_not_decode_stays_skipped_after_an_abort() -> Result<()> {
    let copier = Copier::new(manual(), 1, 2)?;
    let records = [Record::new("no number"), Record::new("2")];
    copier.source.partition(0)?.append(records).wait()?;
    let mut producer = copier.producer()?;
    let options = copier.member().transactional(&producer).until_end();
    let mut stream = options.events(&copier.source.typed::<u64>())?;
    let mut errors = Vec::new();
    while !stream.has_ended() {
        let mut copy = || -> Result<()> {
            let mut transaction = producer.begin()?;
            for delivery in stream.iter() {
                let delivery = delivery?;
                transaction.send(&copier.copies, delivery.to_ref())?;
                delivery.ack();
            }
            transaction.send_acks(&mut stream)?;
            transaction.commit()
        };
        errors.extend(copy().err().map(|error| error.kind()));
        assert!(errors.len() < 2, "{errors:?}");
    }
    assert_eq!(errors, [ErrorKind::InvalidRecord]);
    assert_eq!(copier.copied(), [0, 1, 2]);
    Ok(())
}

#[test]
fn a_group_is_not_reset_while_a_transaction_has_its_offset() -> Result<()> {
    let copier = Copier::new(manual(), 1, 4)?;
    copier.broker.reset_group_offsets("g", [(("t", 0), 1)])?;
    let unbuffered = copier.broker.transactional_producer("copier");
    let mut producer = unbuffered.buffer_bytes(0).build()?;
    let options = copier.broker.consumer().group("g").assign([("t", 0)]);
    let mut consumer = options.build()?;
    consumer.poll_now()?;
    let mut transaction = producer.begin()?;
    transaction.send_positions(&consumer)?;
    transaction.send(&copier.copies, Record::new("0"))?;

    let reset = || copier.broker.reset_group_offsets("g", [(("t", 0), 0)]);
    let message = reset().unwrap_err().to_string();
    assert!(message.contains("open transaction"), "{message}");
    transaction.abort()?;
    reset()?;
    assert_eq!(consumer.committed(("t", 0))?, Some(0.into()));
    Ok(())
}

#[test]
fn a_poll_that_is_woken_after_an_abort_skips_nothing() -> Result<()> {
    for has_positions in [true, false] {
        let copier = Copier::new(manual(), 1, 4)?;
        let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
        let mut transaction = copier.begin(&mut producer, &consumer.poll_now()?)?;
        if has_positions {
            transaction.send_positions(&consumer)?;
        }
        drop(transaction);
        consumer.wakeup().wake();
        let records = consumer.poll(NOW)?;
        assert!(records.is_empty());
        let _ = copier.copy(&mut producer, &consumer, &records);
        assert_eq!(copier.finish(&mut producer, &mut consumer), []);
        assert_eq!(copier.copied(), Vec::from_iter(0..4));
    }
    Ok(())
}

#[test]
fn a_stopped_stream_does_not_commit_what_was_aborted() -> Result<()> {
    let copier = Copier::new(manual(), 1, 1)?;
    let mut producer = copier.producer()?;
    let mut stream = copier.member().transactional(&producer).stream()?;
    let delivery = stream.poll(LONG)?.unwrap();
    let mut transaction = producer.begin()?;
    transaction.send(&copier.copies, delivery.to_ref())?;
    delivery.ack();
    stream.stopper().wake();
    assert!(stream.iter().next().is_none());
    transaction.send_acks(&mut stream)?;
    drop(transaction);

    // The next round of the loop gets no records.
    assert!(stream.iter().next().is_none());
    let mut transaction = producer.begin()?;
    let _ = transaction.send_acks(&mut stream);
    let _ = transaction.commit();
    stream.close()?;
    let mut consumer = copier.member().build()?;
    assert_eq!(copier.finish(&mut producer, &mut consumer), []);
    assert_eq!(copier.copied(), [0]);
    Ok(())
}

#[test]
fn a_commit_that_fails_at_any_sync_neither_skips_nor_doubles() -> Result<()> {
    let mut errors = Vec::new();
    for count in 0..8 {
        let (disk, clock) = (
            SimDisk::new(count),
            annals::Clock::manual(Timestamp::from_millis(0)),
        );
        let options = Broker::options().maintenance(Maintenance::Manual);
        let copier = Copier::new(options.clock(clock.clone()).open_in(disk.root())?, 1, 6)?;
        let (mut producer, mut consumer) = (copier.producer()?, copier.member().build()?);
        let records = consumer.poll(NOW)?;
        copier.copy(&mut producer, &consumer, &records)?;

        let records = consumer.poll(NOW)?;
        disk.inject(Fault::new(Operation::Sync).after(count));
        let failure = copier.copy(&mut producer, &consumer, &records).err();
        if let (None, Ok(committed)) = (&failure, consumer.committed(("t", 0))) {
            assert_eq!(committed, Some(4.into()), "sync {count}");
        }
        if failure.is_some() {
            // Kafka's consumers have to do this.
            consumer.seek(("t", 0), 2)?;
        }
        errors.extend(failure.map(|error| error.kind()));
        disk.clear_faults();
        copier.copies.partition(0)?.reopen()?;
        clock.advance(LONG);
        copier.broker.maintain();
        copier.finish(&mut producer, &mut consumer);
        assert_eq!(copier.copied(), Vec::from_iter(0..6), "sync {count}");
    }
    assert!(errors.contains(&ErrorKind::OutcomeUnknown), "{errors:?}");
    Ok(())
}

#[test]
fn a_job_does_not_end_after_its_only_transaction_was_dropped() -> Result<()> {
    let copier = Copier::new(with_threads(), 1, 2)?;
    let mut producer = copier.producer()?;
    let mut consumer = copier
        .member()
        .transactional(&producer)
        .until_end()
        .build()?;
    drop(copier.begin(&mut producer, &consumer.poll(LONG)?)?);
    while !consumer.has_ended() {
        let records = consumer.poll(LONG)?;
        copier.copy(&mut producer, &consumer, &records)?;
    }
    assert_eq!(copier.copied(), [0, 1]);
    Ok(())
}

#[test]
fn a_typed_stream_copies_each_event_once_whatever_fails() -> Result<()> {
    let copier = Copier::new(with_threads(), 2, 10)?;
    let (source, copies) = (copier.source.typed::<u64>(), copier.copies.typed::<u64>());
    source
        .partition(0)?
        .append([Record::new("no number")])
        .wait()?;
    let failed = copier.broker.create_topic("failed", TopicOptions::new())?;
    let mut producer = copier.producer()?;
    for seed in 0..8 {
        let (group, mut random) = (format!("g{seed}"), fastrand::Rng::with_seed(seed));
        let options = copier.broker.consumer().group(&group).until_end();
        let stream = options.transactional(&producer).events(&source)?;
        let mut stream = stream.retries(u32::MAX, NOW).dead_letters(&failed);
        let start = Instant::now();
        while !stream.has_ended() {
            let mut step = || -> Result<()> {
                let batch = stream.iter().take(random.usize(1..4));
                let batch = batch.collect::<Result<Vec<_>>>()?;
                let mut transaction = producer.begin()?;
                for delivery in batch {
                    match random.u8(..12) {
                        _ if *delivery == 7 => delivery.reject("unlucky"),
                        0 => return Ok(()),
                        1 => delivery.retry("not now"),
                        _ => {
                            transaction.send_event(&copies, "", &(seed * 20 + *delivery))?;
                            delivery.ack();
                        }
                    }
                }
                transaction.send_acks(&mut stream)?;
                match random.u8(..5) {
                    0 => transaction.abort(),
                    _ => transaction.commit(),
                }
            };
            if let Err(error) = step() {
                assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
            }
            assert!(start.elapsed() < LONG, "seed {seed}: {stream:?}");
        }
        stream.close()?;
        let expected = (0..(seed + 1) * 20).filter(|number| number % 20 != 7);
        assert_eq!(copier.copied(), Vec::from_iter(expected), "seed {seed}");
    }
    Ok(())
}

#[test]
fn a_transactional_stream_keeps_the_order_and_counts_its_retries() -> Result<()> {
    let copier = Copier::new(with_threads(), 1, 2)?;
    let failed = copier.broker.create_topic("failed", TopicOptions::new())?;
    let mut producer = copier.producer()?;
    let stream = copier.member().transactional(&producer).stream()?;
    let mut stream = stream
        .retries(2, Duration::from_millis(1))
        .dead_letters(&failed);
    for attempt in 1..=3 {
        let delivery = stream.poll(LONG)?.unwrap();
        assert_eq!((delivery.offset(), delivery.attempt()), (0, attempt));
        let _aborted = producer.begin()?;
        delivery.retry("not now");
    }
    let delivery = stream.poll(LONG)?.unwrap();
    assert_eq!(delivery.offset(), 1);
    // To acknowledge after the commit would store results without their position.
    let refused = producer.begin()?.send_acks(&mut stream);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);
    delivery.ack();
    stream.close()?;

    let mut automatic = copier.member().stream()?;
    assert_eq!(automatic.consumer().committed(("t", 0))?, None);
    let refused = producer.begin()?.send_acks(&mut automatic);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::InvalidInput);
    Ok(())
}

also_connected! {
    a_job_does_not_end_after_its_only_transaction_was_dropped,
    a_typed_stream_copies_each_event_once_whatever_fails,
    a_transactional_stream_keeps_the_order_and_counts_its_retries,
    an_abort_moves_the_consumer_back,
    an_abort_before_the_first_positions_skips_nothing,
    positions_are_refused_after_an_abort_until_the_next_poll,
    an_abort_keeps_a_seek_and_no_commit_passes_its_records,
    a_transaction_cannot_commit_a_poll_after_its_positions,
    a_transaction_cannot_commit_results_of_a_revoked_partition,
}

#[test]
fn results_are_not_committed_without_any_positions() -> Result<()> {
    let copier = Copier::new(manual(), 1, 2)?;
    let mut producer = copier.producer()?;
    let mut consumer = copier.member().transactional(&producer).build()?;
    let refused = copier.begin(&mut producer, &consumer.poll_now()?)?.commit();
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(copier.finish(&mut producer, &mut consumer), []);
    assert_eq!(copier.copied(), [0, 1]);
    Ok(())
}

#[test]
fn no_reset_goes_back_to_records_that_have_results() -> Result<()> {
    let broker = Broker::options().open_in_memory()?;
    let copier = Copier::new(broker, 1, 2)?;
    append(&copier.source, 0, [2]);
    let mut producer = copier.producer()?;
    let mut consumer = copier.member().reset_beyond_end(Reset::Earliest).build()?;
    assert_eq!(copier.finish(&mut producer, &mut consumer), []);

    copier.source.partition(0)?.truncate(2)?;
    let refused = consumer.poll_now().unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::OutOfRange);
    consumer.seek(("t", 0), 2)?;
    append(&copier.source, 0, [3]);
    copier.finish(&mut producer, &mut consumer);
    assert_eq!(copier.copied(), [0, 1, 2, 3]);
    Ok(())
}

#[test]
fn a_record_with_a_dead_letter_does_not_come_again_after_a_seek() -> Result<()> {
    let copier = Copier::new(with_threads(), 1, 3)?;
    let failed = copier.broker.create_topic("failed", TopicOptions::new())?;
    let mut producer = copier.producer()?;
    let options = copier.broker.consumer().group("g").until_end();
    let stream = options.transactional(&producer);
    let mut stream = stream
        .events(&copier.source.typed::<u64>())?
        .dead_letters(&failed);
    {
        let mut transaction = producer.begin()?;
        for delivery in stream.iter().take(3) {
            match delivery? {
                delivery if *delivery == 1 => delivery.reject("bad"),
                delivery => delivery.ack(),
            }
        }
        transaction.send_acks(&mut stream)?;
    }

    let first = stream.iter().next().unwrap()?;
    stream.seek(("t", 0), first.offset())?;
    let deliveries = stream.iter().take(2).collect::<Result<Vec<_>>>()?;
    assert_eq!([*deliveries[0], *deliveries[1]], [0, 2]);
    Ok(())
}

#[test]
fn a_dead_letter_does_not_hide_the_record_that_replaces_it() -> Result<()> {
    let copier = Copier::new(Broker::options().open_in_memory()?, 1, 1)?;
    let failed = copier.broker.create_topic("failed", TopicOptions::new())?;
    let producer = copier.producer()?;
    let stream = copier.member().transactional(&producer);
    let mut stream = stream
        .events(&copier.source.typed::<u64>())?
        .dead_letters(&failed);
    stream.iter().next().unwrap()?.reject("bad");
    while failed.partition(0)?.durable_offset() == 0 {
        assert!(stream.poll(NOW)?.is_none());
    }

    copier.source.partition(0)?.truncate(0)?;
    append(&copier.source, 0, [7, 8]);
    stream.seek(("t", 0), 0)?;
    assert_eq!(*stream.iter().next().unwrap()?, 7);
    Ok(())
}

#[test]
fn each_consumer_of_a_producer_can_have_its_own_transaction() -> Result<()> {
    let copier = Copier::new(manual(), 2, 2)?;
    let mut producer = copier.producer()?;
    let mut inputs = Vec::new();
    for partition in 0..2 {
        let options = copier
            .broker
            .consumer()
            .group("g")
            .assign([("t", partition)]);
        let mut consumer = options.transactional(&producer).build()?;
        inputs.push((consumer.poll_now()?, consumer));
    }
    for (records, consumer) in &inputs {
        copier.copy(&mut producer, consumer, records)?;
    }
    assert_eq!(copier.copied(), [0, 1, 2, 3]);
    Ok(())
}

#[test]
fn after_a_truncation_only_the_same_record_keeps_its_dead_letter() -> Result<()> {
    for (cut, seeks, expected) in [
        (1, false, [0, 11, 12]),
        (1, true, [0, 11, 12]),
        (3, true, [0, 2, 11]),
    ] {
        let copier = Copier::new(Broker::options().open_in_memory()?, 1, 1)?;
        // A truncation removes whole batches.
        for number in 1..4 {
            append(&copier.source, 0, [number]);
        }
        let failed = copier.broker.create_topic("failed", TopicOptions::new())?;
        let mut producer = copier.producer()?;
        let options = copier.broker.consumer().group("g").transactional(&producer);
        let stream = options.events(&copier.source.typed::<u64>())?;
        let mut stream = stream.dead_letters(&failed);
        let mut transaction = producer.begin()?;
        for delivery in stream.iter().take(3) {
            match delivery? {
                delivery if *delivery == 1 => delivery.reject("bad"),
                delivery => delivery.ack(),
            }
        }
        transaction.send_acks(&mut stream)?;
        drop(transaction);

        copier.source.partition(0)?.truncate(cut)?;
        append(&copier.source, 0, [11, 12]);
        if seeks {
            stream.seek(("t", 0), 0)?;
        }
        let next = |_| {
            let delivery = stream.poll(LONG).unwrap().unwrap();
            let number = *delivery;
            delivery.ack();
            number
        };
        assert_eq!([(); 3].map(next), expected);
    }
    Ok(())
}

#[test]
fn results_without_positions_are_also_refused_the_second_time() -> Result<()> {
    let copier = Copier::new(manual(), 1, 2)?;
    let mut producer = copier.producer()?;
    let mut consumer = copier.member().transactional(&producer).build()?;
    let records = consumer.poll_now()?;
    for _ in 0..2 {
        let refused = copier.begin(&mut producer, &records)?.commit().unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Conflict);
    }
    let records = consumer.poll_now()?;
    copier.copy(&mut producer, &consumer, &records)?;
    assert_eq!(copier.copied(), [0, 1]);
    Ok(())
}

#[test]
fn a_reset_after_a_restart_doubles_no_results() -> Result<()> {
    let copier = Copier::new(manual(), 1, 1)?;
    append(&copier.source, 0, [1]);
    let mut producer = copier.producer()?;
    let options = copier.member().reset_beyond_end(Reset::Earliest);
    let mut consumer = options.clone().build()?;
    let records = consumer.poll_now()?;
    copier.copy(&mut producer, &consumer, &records)?;
    consumer.close()?;

    copier.source.partition(0)?.truncate(1)?;
    append(&copier.source, 0, [7]);
    let mut consumer = options.build()?;
    let records = consumer.poll_now()?;
    let refused = copier.copy(&mut producer, &consumer, &records).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::OutOfRange);
    // The poll goes back after the abort, and the program then says where to go on.
    consumer.poll_now()?;
    consumer.seek(("t", 0), 1)?;
    let records = consumer.poll_now()?;
    copier.copy(&mut producer, &consumer, &records)?;
    assert_eq!(copier.copied(), [0, 1, 7]);
    Ok(())
}

#[test]
fn an_abort_brings_back_the_records_that_a_reset_to_the_end_has_passed() -> Result<()> {
    let copier = Copier::new(manual(), 1, 1)?;
    append(&copier.source, 0, [1]);
    let mut producer = copier.producer()?;
    let options = copier.member().reset_beyond_end(Reset::Latest);
    let mut consumer = options.transactional(&producer).build()?;
    let transaction = copier.begin(&mut producer, &consumer.poll_now()?)?;
    copier.source.partition(0)?.truncate(1)?;
    append(&copier.source, 0, [7, 8]);
    assert!(consumer.poll_now()?.is_empty());
    drop(transaction);

    copier.finish(&mut producer, &mut consumer);
    assert_eq!(copier.copied(), [0, 7, 8]);
    Ok(())
}

#[test]
fn an_abort_brings_back_the_records_that_came_after_a_reset_to_the_end() -> Result<()> {
    let copier = Copier::new(manual(), 1, 1)?;
    let mut producer = copier.producer()?;
    let options = copier.member().reset_below_start(Reset::Latest);
    let mut consumer = options.transactional(&producer).build()?;
    let transaction = copier.begin(&mut producer, &consumer.poll_now()?)?;
    append(&copier.source, 0, [1, 2]);
    copier.source.partition(0)?.delete_records(2)?;
    assert!(consumer.poll_now()?.is_empty());
    append(&copier.source, 0, [7, 8]);
    assert_eq!(consumer.poll_now()?.len(), 2);
    drop(transaction);

    // The first poll only commits the position after the reset.
    assert!(consumer.poll_now()?.is_empty());
    copier.finish(&mut producer, &mut consumer);
    assert_eq!(copier.copied(), [7, 8]);
    Ok(())
}

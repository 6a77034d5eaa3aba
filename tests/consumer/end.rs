//! Consumers and streams that end at the present end of their partitions.

use super::*;
use annals::{Compaction, ConsumerOptions, Delivery, Result};

fn job(broker: &Broker) -> ConsumerOptions {
    broker.consumer().group("g").subscribe(["t"]).until_end()
}

/// All that a consumer returns, in sorted order. No poll may wait for its timeout.
fn read_to_end(consumer: &mut Consumer) -> Result<Vec<(u32, u64)>> {
    let (mut all, start) = (Vec::new(), Instant::now());
    while !consumer.has_ended() {
        all.extend(seen(&consumer.poll(LONG)?));
        assert!(start.elapsed() < LONG, "no end after {all:?}");
    }
    assert!(consumer.poll(LONG)?.is_empty() && start.elapsed() < LONG);
    all.sort_unstable();
    Ok(all)
}

#[test]
fn a_consumer_ends_where_its_partitions_ended_when_it_was_built() -> Result<()> {
    let broker = with_threads();
    let topic = topic(&broker, 3);
    append(&topic, 0, 0..3);
    append(&topic, 2, 0..1);
    let by_hand = broker.consumer().assign((0..3).map(|it| ("t", it)));
    let mut consumers = [job(&broker).build()?, by_hand.until_end().build()?];
    (0..3).for_each(|partition| append(&topic, partition, 0..1));
    for consumer in &mut consumers {
        assert_eq!(read_to_end(consumer)?, [(0, 0), (0, 1), (0, 2), (2, 0)]);
    }
    let [member, mut by_hand] = consumers;
    by_hand.seek(("t", 0), 2)?;
    assert_eq!(read_to_end(&mut by_hand)?, [(0, 2)]);

    member.commit().wait()?;
    member.close()?;
    let next_run = read_to_end(&mut job(&broker).build()?)?;
    assert_eq!(next_run, [(0, 3), (1, 0), (2, 1)]);
    let misspelled = job(&broker).subscribe(["tt"]).build();
    assert_eq!(misspelled.unwrap_err().kind(), ErrorKind::NotFound);
    Ok(())
}

#[test]
fn a_consumer_ends_behind_markers_and_aborted_and_deleted_records() -> Result<()> {
    let broker = with_threads();
    let topic = topic(&broker, 3);
    let options = broker.transactional_producer("p");
    let mut producer = options.buffer_bytes(0).build()?;
    for partition in 0..2 {
        let mut transaction = producer.begin()?;
        transaction.send_to(&topic, partition, Record::new("committed"))?;
        transaction.commit()?;
    }
    producer
        .begin()?
        .send_to(&topic, 1, Record::new("aborted"))?;
    append(&topic, 2, 0..5);
    topic.partition(2)?.delete_records(5)?;
    broker.reset_group_offsets("g", [(("t", 2), 1)])?;
    let (mut first, mut second) = (job(&broker).build()?, job(&broker).group("h").build()?);
    assert_eq!(read_to_end(&mut first)?, [(0, 0), (1, 0)]);
    (0..3).for_each(|partition| append(&topic, partition, 0..1));
    assert_eq!(read_to_end(&mut second)?, [(0, 0), (1, 0)]);
    Ok(())
}

#[test]
fn a_consumer_ends_in_a_gap_of_compaction_and_at_a_truncation() -> Result<()> {
    let broker = manual();
    let options = TopicOptions::new().compaction(Compaction::ByKey(LONG));
    let log = broker.create_topic("t", options)?.partition(0)?;
    let append = |key| log.append([Record::new("x").key(key)]).wait();
    append("a")?;
    append("b")?;
    let mut compacted = job(&broker).build()?;
    append("b")?;
    log.compact()?;
    assert_eq!(read_to_end(&mut compacted)?, [(0, 0)]);

    append("c")?;
    let mut truncated = job(&broker).group("h").build()?;
    log.truncate(3)?;
    assert_eq!(read_to_end(&mut truncated)?, [(0, 0), (0, 2)]);
    Ok(())
}

#[test]
fn a_consumer_does_not_end_at_an_open_transaction() -> Result<()> {
    let broker = with_threads();
    let topic = topic(&broker, 1);
    let options = broker.transactional_producer("p");
    let mut producer = options.buffer_bytes(0).build()?;
    let mut transaction = producer.begin()?;
    transaction.send(&topic, Record::new("open"))?;
    append(&topic, 0, 0..1);
    let mut consumer = job(&broker).build()?;
    assert!(consumer.poll_now()?.is_empty() && !consumer.has_ended());
    transaction.abort()?;
    assert_eq!(read_to_end(&mut consumer)?, [(0, 1)]);
    Ok(())
}

#[test]
fn a_member_waits_for_its_own_partitions_and_for_no_others() -> Result<()> {
    let broker = with_threads();
    let topic = topic(&broker, 2);
    let mut first = job(&broker).build()?;
    assert_eq!(read_to_end(&mut first)?, []);
    (0..2).for_each(|partition| append(&topic, partition, 0..1));

    let mut second = job(&broker).build()?;
    assert!(second.poll_now()?.is_empty() && !second.has_ended());
    first.poll_now()?;
    assert_eq!(read_to_end(&mut second)?.len(), 1);
    // Nothing is left for a third member.
    assert_eq!(read_to_end(&mut job(&broker).build()?)?, []);
    Ok(())
}

#[test]
fn a_stream_ends_when_its_last_batch_and_its_retries_are_finished() -> Result<()> {
    let broker = with_threads();
    append(&topic(&broker, 1), 0, 0..5);
    let mut stream = job(&broker).stream()?.retries(1, NOW);
    let mut batches = Vec::new();
    while !stream.has_ended() {
        let batch = stream.iter().take(3).collect::<Result<Vec<_>>>()?;
        batches.push(Vec::from_iter(batch.iter().map(Delivery::offset)));
        for delivery in batch {
            match (delivery.offset(), delivery.attempt()) {
                (4, 1) => delivery.retry("not now"),
                _ => delivery.ack(),
            }
        }
    }
    assert_eq!(batches, [vec![0, 1, 2], vec![3, 4], vec![4]]);
    assert!(stream.poll(LONG)?.is_none());
    stream.close()?;
    assert_eq!(job(&broker).stream()?.iter().count(), 0);

    // A job does not report success while a retry is left.
    let mut stream = job(&broker).group("h").stream()?;
    for delivery in stream.iter().collect::<Result<Vec<_>>>()? {
        delivery.retry("too late");
    }
    let error = stream.close().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unacknowledged);
    Ok(())
}

#[cfg(feature = "cluster")]
#[test]
fn a_member_ends_in_a_cluster() -> Result<()> {
    use annals::cluster::{Cluster, MemoryNetwork};

    let cluster = Cluster::new(1, "one", MemoryNetwork::new().transport("one"));
    let broker = Broker::options().cluster(cluster).open_in_memory()?;
    let topic = topic(&broker, 1);
    append(&topic, 0, 0..2);
    let mut member = job(&broker).build()?;
    append(&topic, 0, 2..3);
    assert_eq!(read_to_end(&mut member)?, [(0, 0), (0, 1)]);
    assert_eq!(read_to_end(&mut job(&broker).build()?)?, []);
    Ok(())
}

also_connected! {
    a_consumer_ends_where_its_partitions_ended_when_it_was_built,
    a_consumer_ends_behind_markers_and_aborted_and_deleted_records,
    a_consumer_does_not_end_at_an_open_transaction,
    a_member_waits_for_its_own_partitions_and_for_no_others,
    a_stream_ends_when_its_last_batch_and_its_retries_are_finished,
}

//! A broker that only reads follows the writer of another process.

use super::*;

#[test]
fn a_reader_does_not_take_a_new_topic_for_the_old_one() {
    let place = TempDir::new();
    let writer = Broker::options()
        .maintenance(Maintenance::Manual)
        .open(&*place)
        .unwrap();
    let create = |count| {
        let topic = writer.create_topic("t", TopicOptions::new()).unwrap();
        topic
            .partition(0)
            .unwrap()
            .append(vec![Record::new("a"); count])
            .wait()
            .unwrap();
    };
    create(10);
    let reader = Broker::open_read_only(&*place).unwrap();
    let log = reader.topic("t").unwrap().partition(0).unwrap();
    let mut consumer = reader.consumer().assign([("t", 0)]).build().unwrap();
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 10);
    writer.delete_topic("t").unwrap();
    create(20);
    assert_eq!(kind(consumer.poll(60 * SECOND)), ErrorKind::NotFound);
    assert_eq!(kind(log.read(0).next().unwrap()), ErrorKind::Closed);
    assert_eq!(
        values(&reader.topic("t").unwrap().partition(0).unwrap()).len(),
        20
    );
    writer.delete_topic("t").unwrap();
    writer.create_topic("other", TopicOptions::new()).unwrap();
    assert!(
        reader.stats().unwrap().is_empty(),
        "files of a deleted topic stay open"
    );
}

#[test]
fn a_reader_beside_the_writer_follows_it() {
    let path = TempDir::new();
    let writer = Broker::open(&path).unwrap();
    let reader = Broker::open_read_only(&path).unwrap();
    assert!(reader.topics().unwrap().is_empty());
    let topic = writer.create_topic("t", TopicOptions::new()).unwrap();
    let log = topic.partition(0).unwrap();
    log.append([Record::new("x")]).wait().unwrap();
    let seen = reader.topic("t").unwrap();
    assert_eq!(
        (seen.id(), values(&seen.partition(0).unwrap())),
        (topic.id(), vec!["x".to_owned()])
    );
    log.append([Record::new("y")]).wait().unwrap();
    writer
        .alter_topic("t", |options| options.partitions(3))
        .unwrap();
    assert_eq!(values(&seen.partition(0).unwrap()), ["x", "y"]);
    assert_eq!(reader.topic("t").unwrap().partition_count(), 3);
    let errors = [
        kind(reader.create_topic("u", TopicOptions::new())),
        kind(reader.delete_topic("t")),
        kind(reader.alter_topic("t", |options| options)),
        kind(
            reader
                .producer()
                .build()
                .unwrap()
                .send(&seen, Record::new("z")),
        ),
    ];
    assert_eq!(errors, [ErrorKind::ReadOnly; 4]);

    assert!(reader.groups().unwrap().is_empty());
    for offset in [1, 2] {
        writer
            .reset_group_offsets("g", [(("t", 0), offset)])
            .unwrap();
        assert_eq!(
            reader.describe_group("g").unwrap().partitions[0].lag(),
            Some(2 - offset)
        );
    }
    writer.delete_topic("t").unwrap();
    writer.create_topic("t", TopicOptions::new()).unwrap();
    assert_ne!(reader.topic("t").unwrap().id(), topic.id());
    assert_eq!(reader.topics().unwrap(), ["t"]);
    assert!(values(&reader.topic("t").unwrap().partition(0).unwrap()).is_empty());
    reader.close().unwrap();
    writer.close().unwrap();
}

#[test]
fn a_reader_beside_the_writer_finds_files_that_were_never_synced() {
    let place = TempDir::new();
    let writer = BrokerOptions::new()
        .maintenance(Maintenance::Manual)
        .open(&*place)
        .unwrap();
    let log = writer
        .create_topic("t", TopicOptions::new().segment_bytes_max(4096))
        .unwrap()
        .partition(0)
        .unwrap();
    log.append([Record::new("first")]).wait().unwrap();
    let viewer = Broker::open_read_only(&*place).unwrap();
    let seen = viewer.topic("t").unwrap().partition(0).unwrap();
    for end in 2..12 {
        log.append_with(Durability::Written, [Record::new(&[7; 1000])])
            .wait()
            .unwrap();
        assert_eq!((seen.log_end_offset(), seen.durable_offset()), (end, 1));
    }
}

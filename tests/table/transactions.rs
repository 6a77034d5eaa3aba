//! Tables and readers are current and show whole transactions, or say that they are behind.

use crate::connect::or_connected;
use annals::{Broker, Cause, ErrorKind, Record, Result, Table, Topic, TopicOptions};
use annals::{Format, Records, TransactionalProducer};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Mutex, mpsc};
use std::time::Duration;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

fn open(partitions: u32) -> Result<(Broker, Topic)> {
    let broker = or_connected(Broker::options().open_in_memory()?);
    let topic = broker.create_topic("t", TopicOptions::new().partitions(partitions))?;
    Ok((broker, topic))
}

/// A producer that writes each record at once.
fn unbuffered(broker: &Broker, id: &str) -> Result<TransactionalProducer> {
    broker.transactional_producer(id).buffer_bytes(0).build()
}

fn wait_for_end(topic: &Topic, end: u64) -> Result<()> {
    let reader = topic.partition(0)?.read(end - 1);
    reader
        .isolation(annals::Isolation::ReadUncommitted)
        .readable()
        .wait()
}

#[track_caller]
fn assert_behind<T: std::fmt::Debug>(result: Result<T>, at: u64) {
    let error = result.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(matches!(error.cause(), Some(Cause::OpenTransaction { offset, .. }) if *offset == at));
}

fn values(reader: annals::Reader) -> Result<String> {
    let all = reader.collect::<Result<Vec<Records>>>()?;
    let values = all.iter().flatten().map(|record| record.value()[0]);
    Ok(values.map(char::from).collect())
}

#[test]
fn a_table_says_when_an_open_transaction_hides_a_confirmed_record() -> Result<()> {
    let (broker, topic) = open(1)?;
    let mut producer = unbuffered(&broker, "import")?;
    let mut import = producer.begin()?;
    import.send(&topic, Record::new("imported").key("alice"))?;
    wait_for_end(&topic, 1)?;
    // Nothing is confirmed yet, so the table is current.
    let mut table = Table::open(&topic)?;
    assert!(table.is_empty());

    let log = topic.partition(0)?;
    log.append([Record::new("blocked").key("alice")]).wait()?;
    assert_behind(table.update_within(Duration::ZERO), 0);
    assert!(table.is_empty());
    import.send(&topic, Record::new("imported").key("bob"))?;
    import.commit()?;
    table.update()?;
    assert_eq!(table.latest("alice"), Some(&b"blocked"[..]));
    assert_eq!(table.latest("bob"), Some(&b"imported"[..]));
    Ok(())
}

#[test]
fn a_table_shows_whole_transactions_of_busy_producers() -> Result<()> {
    let (broker, topic) = open(2)?;
    let is_done = AtomicBool::new(false);
    let keys = |id: &str| [0, 1, 2, 3].map(|index| format!("{id}{index}"));
    let write = |id: &str| -> Result<()> {
        let mut producer = unbuffered(&broker, id)?;
        for number in 0..100_u8 {
            let mut transaction = producer.begin()?;
            for (key, partition) in keys(id).iter().zip([0, 1, 0, 1]) {
                transaction.send_to(&topic, partition, Record::new(&[number]).key(key))?;
            }
            transaction.commit()?;
        }
        Ok(())
    };
    let mut table = Table::open(&topic)?;
    std::thread::scope(|scope| {
        let writers = ["a", "b"].map(|id| scope.spawn(move || write(id)));
        while !is_done.swap(writers.iter().all(|it| it.is_finished()), SeqCst) {
            table.update_within(Duration::from_secs(60))?;
            for id in ["a", "b"] {
                let seen = keys(id).map(|key| table.latest(&key));
                assert_eq!(seen, [seen[0]; 4]);
            }
        }
        assert_eq!(
            [table.latest("a0"), table.latest("b3")],
            [Some(&[99][..]); 2]
        );
        writers.into_iter().try_for_each(|it| it.join().unwrap())
    })
}

/// Calls a function with each value that a table decodes.
struct OnDecode<F>(F);

impl<F: Fn(&[u8]) + Send + Sync> Format<()> for OnDecode<F> {
    fn encode(&self, _: &()) -> Result<Vec<u8>, BoxError> {
        unreachable!("the test sends bytes")
    }

    fn decode(&self, value: &[u8]) -> Result<(), BoxError> {
        self.0(value);
        Ok(())
    }
}

#[test]
fn a_table_reads_all_of_a_transaction_that_it_has_waited_for() -> Result<()> {
    let (broker, topic) = open(1)?;
    let (mut short, mut long) = (unbuffered(&broker, "short")?, unbuffered(&broker, "long")?);
    let (mut short, mut long) = (short.begin()?, long.begin()?);
    let log = topic.partition(0)?;
    log.append([Record::new("plain").key("a")]).wait()?;
    short.send(&topic, Record::new("short").key("b"))?;
    long.send(&topic, Record::new("long").key("c"))?;
    wait_for_end(&topic, 3)?;

    let (read, was_read) = mpsc::channel();
    let (resume, resumed) = mpsc::channel::<()>();
    let resumed = Mutex::new(resumed);
    let typed = topic.typed_with(OnDecode(move |_: &[u8]| {
        let _ = read.send(());
        let _ = resumed.lock().unwrap().recv();
    }));
    let table = std::thread::spawn(move || Table::open_typed(&typed));
    // The marker of the short transaction comes after the update has begun. To get there, the
    // table has to wait for the long one, which then grows.
    was_read.recv().unwrap();
    short.commit()?;
    drop(resume);
    let _ = was_read.recv_timeout(Duration::from_secs(5));
    long.send(&topic, Record::new("long").key("d"))?;
    long.send(&topic, Record::new("long").key("e"))?;
    long.commit()?;
    let table = table.join().unwrap()?;
    assert_eq!(table.latest("c")?, table.latest("e")?);
    Ok(())
}

#[test]
fn a_read_does_not_end_inside_a_committed_transaction() -> Result<()> {
    let (broker, topic) = open(1)?;
    let log = topic.partition(0)?;
    let (mut first, mut second) = (unbuffered(&broker, "1")?, unbuffered(&broker, "2")?);
    let (mut transfer, mut import) = (first.begin()?, second.begin()?);
    transfer.send(&topic, Record::new("a"))?;
    wait_for_end(&topic, 1)?;
    import.send(&topic, Record::new("b"))?;
    wait_for_end(&topic, 2)?;
    transfer.send(&topic, Record::new("c"))?;
    transfer.commit()?;

    std::thread::scope(|scope| {
        scope.spawn(|| assert_behind(log.last_record(), 1));
        assert_behind(values(log.read(0)), 1);
    });
    // These two have asked for less.
    assert_eq!(values(log.read(0).until(1))?, "a");
    let follower = log.read(0);
    follower.readable().wait()?;
    assert_eq!(values(follower)?, "a");

    let mut reader = log.read(0);
    assert_eq!(reader.next().unwrap()?.len(), 1);
    std::thread::scope(|scope| {
        let rest = scope.spawn(|| values(reader));
        import.commit()?;
        assert_eq!(rest.join().unwrap()?, "bc");
        Ok(())
    })
}

#[test]
fn a_read_needs_no_marker_to_end_behind_a_transaction() -> Result<()> {
    let (broker, topic) = open(1)?;
    let (mut first, mut second) = (unbuffered(&broker, "1")?, unbuffered(&broker, "2")?);
    let (mut transfer, mut import) = (first.begin()?, second.begin()?);
    transfer.send(&topic, Record::new("a"))?;
    wait_for_end(&topic, 1)?;
    import.send(&topic, Record::new("b"))?;
    wait_for_end(&topic, 2)?;
    transfer.commit()?;
    let log = topic.partition(0)?;
    assert_eq!(values(log.read(0))?, "a");
    assert_eq!(log.last_record()?.unwrap().first().unwrap().value(), b"a");
    Ok(())
}

also_connected! {
    a_table_says_when_an_open_transaction_hides_a_confirmed_record,
    a_table_shows_whole_transactions_of_busy_producers,
    a_read_does_not_end_inside_a_committed_transaction,
    a_read_needs_no_marker_to_end_behind_a_transaction,
}

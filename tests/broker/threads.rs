//! No panic, waker or background thread makes another caller hang.

use super::*;
use crate::support::wait::wait_until;

struct Flag(AtomicBool, thread::Thread);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
        self.1.unpark();
    }
}

/// Wakers are a user's code. One that panics ends neither the background thread nor the waiting of others.
#[test]
fn a_waker_that_panics_harms_nobody() {
    struct Panics;
    impl Wake for Panics {
        fn wake(self: Arc<Self>) {
            panic!("this waker panics on purpose");
        }
    }
    let broker = BrokerOptions::new()
        .open_in(SimDisk::new(1).root())
        .unwrap();
    let topic = broker.create_topic("t", TopicOptions::new()).unwrap();
    let producer = broker.producer().build().unwrap();
    for _ in 0..3 {
        let flag = Arc::new(Flag(AtomicBool::new(false), thread::current()));
        let (mut first, mut second) = (
            pin!(producer.send(&topic, Record::new("x")).unwrap()),
            pin!(producer.send(&topic, Record::new("y")).unwrap()),
        );
        let is_pending = first
            .as_mut()
            .poll(&mut Context::from_waker(&Waker::from(Arc::new(Panics))))
            .is_pending();
        let waker = Waker::from(flag.clone());
        while second
            .as_mut()
            .poll(&mut Context::from_waker(&waker))
            .is_pending()
        {
            thread::park_timeout(10 * SECOND);
            assert!(flag.0.load(Ordering::Relaxed), "nobody woke it");
        }
        assert!(
            !is_pending
                || first
                    .as_mut()
                    .poll(&mut Context::from_waker(&waker))
                    .is_ready()
        );
    }
    broker.close().unwrap();
}

/// If the disk itself panics in the background thread, those that wait get an error, and the other partitions go on.
#[test]
fn a_panic_in_the_background_is_an_error_for_all_that_wait() {
    let disk = SimDisk::new(1);
    let broker = BrokerOptions::new().open_in(disk.root()).unwrap();
    let topic = broker
        .create_topic("t", TopicOptions::new().partitions(2))
        .unwrap();
    let producer = broker.producer().build().unwrap();
    (0..2).for_each(|partition| {
        assert!(
            producer
                .send_to(&topic, partition, Record::new("x"))
                .unwrap()
                .wait()
                .is_ok()
        )
    });
    let panics = Arc::new(AtomicBool::new(true));
    let armed = panics.clone();
    disk.on_sync(move || {
        assert!(
            !armed.swap(false, Ordering::Relaxed),
            "this disk panics on purpose"
        )
    });
    let receipts = [0, 1].map(|_| producer.send_to(&topic, 0, Record::new("y")).unwrap());
    for receipt in &receipts {
        // With a time-out, the background thread does the sync.
        assert_eq!(kind(receipt.wait_timeout(10 * SECOND)), ErrorKind::Poisoned);
    }
    assert!(!panics.load(Ordering::Relaxed));
    let receipt = producer.send_to(&topic, 1, Record::new("y")).unwrap();
    assert_eq!(
        receipt.wait_timeout(10 * SECOND).unwrap().unwrap().offset(),
        1
    );
    topic.partition(0).unwrap().reopen().unwrap();
    assert!(
        producer
            .send_to(&topic, 0, Record::new("z"))
            .unwrap()
            .wait()
            .is_ok()
    );
}

#[test]
fn the_threads_follow_a_clock_that_is_moved_by_hand() {
    let clock = clock();
    let broker = BrokerOptions::new()
        .clock(clock.clone())
        .open_in(SimDisk::new(1).root())
        .unwrap();
    let topic = broker.create_topic("t", TopicOptions::new()).unwrap();
    let [late, early] = [2 * SECOND, SECOND].map(|linger| {
        let options = broker.producer().durability(Durability::Written);
        options.linger(linger).build().unwrap()
    });
    let log = topic.partition(0).unwrap();
    late.send(&topic, Record::new("late")).unwrap();
    early.send(&topic, Record::new("early")).unwrap();
    // The second record overtakes the first one, so that one has lingered.
    for expected in [&["early"][..], &["early", "late"]] {
        clock.advance(SECOND);
        wait_until("a batch is appended", || {
            log.log_end_offset() >= expected.len() as u64
        });
        log.flush().wait().unwrap();
        assert_eq!(values(&log), expected);
    }
}

#[test]
fn handles_can_be_shared() {
    fn is_shared<T: Clone + Send + Sync>() {}
    is_shared::<(Broker, Topic, Partition, Producer)>();
}

/// Some executors run a task in the thread that wakes it.
#[test]
fn a_waker_can_use_the_broker_when_its_topic_is_deleted() {
    struct Closing(Broker);
    impl Wake for Closing {
        fn wake(self: Arc<Self>) {
            assert_eq!(kind(self.0.topic("t")), ErrorKind::NotFound);
            self.0.close().unwrap();
        }
    }
    for is_member in [false, true] {
        let (broker, _) = topic(1);
        let options = if is_member {
            broker.consumer().group("g").subscribe(["t"])
        } else {
            broker.consumer().assign([("t", 0)])
        };
        let mut consumer = options.build().unwrap();
        let waker = Waker::from(Arc::new(Closing(broker.clone())));
        assert!(
            consumer
                .poll_recv(&mut Context::from_waker(&waker))
                .is_pending()
        );
        let (sender, deleted) = std::sync::mpsc::channel();
        let deleting = broker.clone();
        thread::spawn(move || sender.send(deleting.delete_topic("t")));
        deleted
            .recv_timeout(20 * SECOND)
            .expect("the waker does not wait for its own thread")
            .unwrap();
        assert_eq!(kind(broker.topics()), ErrorKind::Closed);
    }
}

#[test]
fn a_sync_that_panics_does_not_block_other_partitions() -> Result<()> {
    let disk = SimDisk::new(1);
    let broker = Broker::options()
        .maintenance(Maintenance::Manual)
        .unsynced_bytes_max(64 << 10)
        .open_in(disk.root())?;
    let topic = broker.create_topic("t", TopicOptions::new().partitions(2))?;
    let log = topic.partition(0)?;
    log.append([Record::new("a")]).wait()?;
    log.append_with(Durability::Written, [Record::new(&vec![7; 200_000])])
        .wait()?;
    disk.on_sync(|| panic!("the disk of this test panics"));
    thread::spawn(move || log.flush().wait())
        .join()
        .unwrap_err();
    disk.on_sync(|| {});
    let (other, (sender, result)) = (topic.partition(1)?, std::sync::mpsc::channel());
    thread::spawn(move || sender.send(other.append([Record::new("b")]).wait()));
    result.recv_timeout(10 * SECOND).unwrap().map(drop)
}

#[test]
fn a_reader_is_woken_when_an_idle_partition_fails() -> Result<()> {
    #[derive(Default)]
    struct Woken(AtomicBool);
    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (disk, clock, woken) = (SimDisk::new(1), clock(), Arc::<Woken>::default());
    let broker = open_with(&disk, &clock)?;
    let log = broker
        .create_topic("t", TopicOptions::new())?
        .partition(0)?;
    log.append([Record::new("a")]).wait()?;
    for _ in 0..3 {
        clock.advance(60 * SECOND);
        broker.maintain();
    }
    assert!(!log.poll_readable(1, Durability::Durable, &woken.clone().into())?);
    disk.inject(Fault::new(Operation::Write));
    log.truncate(0).unwrap_err();
    broker.maintain();
    assert!(woken.0.load(Ordering::Relaxed));
    Ok(())
}

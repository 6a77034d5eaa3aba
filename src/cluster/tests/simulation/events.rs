//! What an operator finds in the log.

use super::*;
use std::fmt::{Debug, Write};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record as Values};
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Metadata, Subscriber};

/// Collects the events of the cluster, each as one line.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    /// Runs a simulation, and collects its events.
    fn during(test: impl AsyncFnOnce(&Log)) {
        // With a single dispatcher, `tracing` would let the threads of other tests decide whether
        // an event is wanted.
        let _second = Dispatch::new(NoSubscriber::new());
        let log = Self::default();
        let run = || Runtime::with_seed(1).block_on(test(&log));
        tracing::subscriber::with_default(log.clone(), run);
    }

    /// Checks how many events contain all of these texts.
    #[track_caller]
    fn assert_count(&self, count: usize, texts: &[&str]) {
        let lines = self.0.lock();
        let has_all = |line: &&String| texts.iter().all(|text| line.contains(text));
        let found = lines.iter().filter(has_all).count();
        assert_eq!(found, count, "{texts:?} in {lines:#?}");
    }

    fn clear(&self) {
        self.0.lock().clear();
    }
}

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("annals::cluster")
    }

    fn event(&self, event: &tracing::Event<'_>) {
        let mut line = event.metadata().level().to_string();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            write!(line, " {field}={value:?}").unwrap();
        });
        self.0.lock().push(line);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Values<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[test]
fn an_outage_is_reported_once_and_a_healthy_cluster_is_quiet() {
    Log::during(async |log| {
        let mut world = World::with_orders().await;
        log.assert_count(1, &["founding a cluster"]);
        log.assert_count(0, &["WARN"]);
        log.clear();
        world.append_to_all("orders", 1).await;
        sleep(30_000).await;
        log.assert_count(0, &[]);

        // Broker 3 leads shard 2.
        let disk = world.stop(3).await;
        sleep(30_000).await;
        log.assert_count(1, &["a new leader", "broker=1 shard=2", "term=3"]);
        log.assert_count(1, &["WARN", "not respond", "broker=1 address=\"3\""]);
        log.assert_count(2, &["WARN"]);
        world.start(3, disk).await;
        sleep(30_000).await;
        log.assert_count(1, &["responds again", "broker=1 address=\"3\""]);

        log.clear();
        world.restart(&[3], |_| SimDisk::new(3)).await;
        sleep(30_000).await;
        for what in ["is being replaced", "became a voter", "was removed"] {
            log.assert_count(1, &[what, "broker=1 shard=2 replica=3"]);
        }
    });
}

#[test]
fn a_neighbour_is_reported_once_on_both_sides() {
    Log::during(async |log| {
        let mut world = World::with_orders().await;
        world.stop(3).await;
        let _neighbour = world.start_neighbour(3, ORDERS).await;
        sleep(30_000).await;
        log.assert_count(1, &["WARN", "has the address of a peer", "broker=1"]);
        log.assert_count(1, &["WARN", "foreign message", "broker=3 address=\"1\""]);
    });
}

#[test]
fn a_stopped_replica_and_a_failing_task_are_reported_once() {
    Log::during(async |log| {
        let mut world = World::with_orders().await;
        let (source, target) = world.add_broker().await;
        // This file is in the way of the shard.
        let node = world.node(target);
        node.context.directory.create("2").unwrap();
        node.controller
            .move_replica(2, source, target)
            .await
            .unwrap();
        sleep(20_000).await;
        node.context.directory.remove("2").unwrap();
        sleep(1000).await;
        for what in ["failed", "works again"] {
            log.assert_count(1, &[what, "shard=2 task=\"open the replica\""]);
        }

        world.disk(1).inject(Fault::new(Operation::Any).forever());
        let orders = world.broker(3).topic("orders").unwrap();
        let partition = orders.partition(0).unwrap();
        partition.append([Record::new(&[7; 50_000])]).await.unwrap();
        sleep(20_000).await;
        log.assert_count(1, &["ERROR", "has stopped", "broker=1 shard=2 error="]);
        let ongoing = world.broker(1).health().ongoing;
        let is_replication =
            |failure: &crate::Failure| failure.activity == crate::Activity::Replication;
        assert!(ongoing.iter().any(is_replication), "{ongoing:?}");
    });
}

#[test]
fn a_foreign_file_with_the_name_of_a_new_topic_is_set_aside() {
    Log::during(async |log| {
        let world = World::with_orders().await;
        let (one, two) = (world.disk(1).root(), world.disk(2).root());
        for root in [&one, &two] {
            root.create("news~foreign-1").unwrap();
        }
        one.create("news").unwrap();
        two.create_directory("news")
            .unwrap()
            .create("notes")
            .unwrap();
        let context = &world.node(3).context;
        context.submit(create("news", 3)).await.unwrap();
        sleep(300).await;
        world.append_to_all("news", 1).await;
        world.assert_works().await;
        log.assert_count(2, &["WARN", "renamed", "news~foreign-2"]);
        one.open("news~foreign-2").unwrap();
        let kept = two.open_directory("news~foreign-2").unwrap();
        assert_eq!(kept.names().unwrap(), ["notes"]);
        assert_eq!(world.broker(2).topics().unwrap(), ["news", "orders"]);
    });
}

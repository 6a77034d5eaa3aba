//! Idempotent and transactional producers send their batches again, and to other brokers.

use super::reads::read_to;
use super::*;
use crate::cluster::raft::state_machine::initial_state;
use crate::coordinator::{Init, Origin, ProducerEpoch, TransactionAction};
use crate::error::Reason;
use crate::record::{Condition, Outcome, SealedBatch};
use crate::storage::log::producer_state::tests::{idempotent, marker, transactional};
use crate::storage::shard_map::INITIAL_SHARD_COUNT;
use crate::{Durability, Isolation, Receipt, Records};

impl World {
    fn orders_at(&self, number: u32) -> Partition {
        let topic = self.broker(number).topic("orders").unwrap();
        topic.open_partition(0).unwrap()
    }

    fn send_at(&self, number: u32, batch: SealedBatch, condition: Condition) -> Receipt {
        let log = self.orders_at(number);
        log.append_sealed(batch, Durability::Durable, condition)
    }

    /// Opens a producer's transaction `number` at the coordinator. Until that ends, the cluster
    /// leaves it to the test to write the producer's markers up to this number.
    async fn open_transaction(&self, id: i64, number: u32) {
        let (broker, name) = (self.broker(1), id.to_string().into());
        let change = async |action| {
            let changed = broker.change_transaction(&name, action, None);
            changed.await.unwrap();
        };
        let init = Init {
            token: id,
            timeout: Duration::from_secs(3600),
            origin: Origin::Client,
            current: None,
        };
        change(TransactionAction::Init(init)).await;
        let producer = ProducerEpoch { id, epoch: 0 };
        for _ in 1..number {
            change(TransactionAction::AddPartitions(producer, Vec::new())).await;
            let ended = broker.end_transaction(&name, producer, Outcome::Aborted, None);
            ended.await.unwrap();
        }
        let partitions = vec![("orders", 0).into()];
        change(TransactionAction::AddPartitions(producer, partitions)).await;
    }

    /// Sends a batch to two brokers at a time, until one of them acknowledges it. The other copies
    /// may arrive at any later time. Returns its offset.
    async fn send_repeatedly(&self, batch: &SealedBatch, condition: Condition) -> u64 {
        loop {
            let send = || self.send_at(1 + below(3) as u32, batch.clone(), condition);
            let (_other, receipt) = (send(), send());
            match Types::timeout(Duration::from_secs(2), receipt).await {
                Ok(Ok(stored)) => return stored.offset(),
                Ok(Err(error)) => assert_eq!(error.reason(), None, "{error}"),
                Err(_) => self.net.0.lock().cut.clear(),
            }
            sleep(50).await;
        }
    }

    /// A broker that has just restarted has not.
    fn has_opened_its_shards(&self, number: u32) -> bool {
        let node = self.node(number);
        (CATALOG..=INITIAL_SHARD_COUNT).all(|shard| node.shards.get(shard).is_some())
    }

    fn producer_ids(&self, number: u32) -> [Vec<i64>; 2] {
        let shard = self.node(number).shards.get(2).unwrap();
        let in_state = shard.machine.state().shard.logs[&(ORDERS, 0)]
            .producers
            .describe();
        let in_log = self.orders_at(number).producers().unwrap();
        [in_state, in_log].map(|found| found.iter().map(|producer| producer.id).collect())
    }
}

fn offsets(records: &[Records]) -> Vec<u64> {
    records.iter().flatten().map(|one| one.offset()).collect()
}

#[test]
fn each_batch_is_stored_once_whatever_happens_to_the_brokers() {
    let goal = crate::support::size(2, 20, 2_000);
    crate::support::repeat("histories of producers in a cluster", goal, |seed| {
        Runtime::with_seed(seed).block_on(async {
            let mut world = World::with_orders().await;
            world.open_transaction(1, 12).await;
            let (mut end, mut committed) = (1, vec![0]);
            for number in 0..12 {
                let outcome = [Outcome::Aborted, Outcome::Committed][below(2) as usize];
                let (sequence, records) = (number as i32, [("key", "value")]);
                let steps = [
                    (
                        transactional((1, 0, sequence), &records),
                        Condition::InTransaction(number),
                        outcome == Outcome::Committed,
                    ),
                    (
                        idempotent((2, 0, sequence), &records),
                        Condition::None,
                        true,
                    ),
                    (marker((1, 0), number, outcome), Condition::None, false),
                ];
                for (batch, condition, is_visible) in steps {
                    let victim = 1 + below(3) as u32;
                    match below(12) {
                        0 => world.cut_off(victim),
                        1 => {
                            world.net.0.lock().cut.clear();
                            world.restart(&[victim], after_crash).await;
                        }
                        2 if world.has_opened_its_shards(victim) => world.checkpoint(victim),
                        _ => {}
                    }
                    assert_eq!(world.send_repeatedly(&batch, condition).await, end);
                    committed.extend(is_visible.then_some(end));
                    end += 1;
                }
            }
            world.net.0.lock().cut.clear();
            sleep(5_000).await;
            until("all have applied the same", || {
                have_applied_the_same(&world.servers.lock())
            })
            .await;
            compare_states(&world.servers.lock());
            for number in 1..=3 {
                let log = world.orders_at(number);
                assert_eq!(offsets(&read_to(&mut log.read(0), end).await), committed);
                let bounds = log.bounds();
                assert_eq!(bounds.start..bounds.end, 0..end);
            }
        });
        1
    });
}

#[test]
fn a_consumer_without_a_replica_is_not_reset_into_an_open_transaction() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (_, target) = world.add_broker().await;
        world.open_transaction(1, 1).await;
        let batch = transactional((1, 0, 0), &[("key", "value")]);
        let sent = world.send_at(target, batch, Condition::InTransaction(0));
        assert_eq!(sent.await.unwrap().offset(), 1);
        let options = world.broker(target).consumer().assign([("orders", 0)]);
        let options = options.start_at(crate::StartAt::Offset(99));
        let mut consumer = options
            .reset_beyond_end(crate::Reset::Latest)
            .build()
            .unwrap();
        for _ in 0..5 {
            assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
            sleep(100).await;
        }
        assert_eq!(consumer.position(("orders", 0)).unwrap(), 1);
    });
}

#[test]
fn readers_wait_for_the_marker_with_and_without_a_replica() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (source, target) = world.add_broker().await;
        for id in [1, 2] {
            world.open_transaction(id, 1).await;
            let batch = transactional((id, 0, 0), &[("key", "value")]);
            world
                .send_at(target, batch, Condition::InTransaction(0))
                .await
                .unwrap();
        }
        let mut readers = [source, target].map(|number| world.orders_at(number).read(1));
        for reader in &mut readers {
            let readable = Types::timeout(Duration::from_secs(3), reader.readable()).await;
            assert!(readable.is_err() && reader.try_next().unwrap().is_none());
        }
        let mut all = world
            .orders_at(target)
            .read(1)
            .isolation(Isolation::ReadUncommitted);
        assert_eq!(offsets(&read_to(&mut all, 3).await), [1, 2]);

        for (id, outcome) in [(1, Outcome::Aborted), (2, Outcome::Committed)] {
            world
                .send_at(target, marker((id, 0), 0, outcome), Condition::None)
                .await
                .unwrap();
        }
        for reader in &mut readers {
            reader.readable().await.unwrap();
            assert_eq!(offsets(&read_to(reader, 5).await), [2]);
        }
        // The reason has come from another broker.
        let late = transactional((1, 0, 1), &[("key", "value")]);
        let error = world
            .send_at(target, late, Condition::InTransaction(0))
            .await
            .unwrap_err();
        assert_eq!(error.reason(), Some(Reason::InvalidTransactionState));
    });
}

#[test]
fn the_leader_aborts_only_the_transactions_that_the_catalog_does_not_know() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        world.open_transaction(2, 1).await;
        for id in [1, 2] {
            let batch = transactional((id, 0, 0), &[("key", "value")]);
            let sent = world.send_at(1, batch, Condition::InTransaction(1));
            sent.await.unwrap();
        }
        sleep(20_000).await;
        for number in 1..=3 {
            let log = world.orders_at(number);
            assert_eq!((log.bounds().stable_end, log.bounds().end), (2, 4));
        }
    });
}

#[test]
fn a_transaction_is_not_committed_after_another_broker_has_deleted_its_topic() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        world.open_transaction(1, 1).await;
        let deletion = Command::DeleteTopic {
            name: "orders".into(),
            topic_id: ORDERS,
        };
        world.node(2).context.submit(deletion).await.unwrap();
        let (broker, id) = (world.broker(1), "1".into());
        let producer = ProducerEpoch { id: 1, epoch: 0 };
        let commit = broker.end_transaction(&id, producer, Outcome::Committed, None);
        assert_eq!(commit.await.unwrap_err().kind(), ErrorKind::NotFound);
    });
}

#[test]
fn all_replicas_forget_the_same_producers() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        for id in [1, 2] {
            let batch = idempotent((id, 0, 0), &[("key", "value")]);
            world.send_at(1, batch, Condition::None).await.unwrap();
        }
        let forget = Command::ForgetProducers {
            topic_id: ORDERS,
            partition: 0,
            before: 2,
        };
        let proposals = world.node(1).context.proposals(2).clone();
        proposals.submit(forget, Arc::new(Detached)).unwrap();
        sleep(1_000).await;
        for number in 1..=3 {
            assert_eq!(world.producer_ids(number), [[2], [2]]);
            // Each replica still recognizes a late retry.
            let retry = idempotent((1, 0, 0), &[("key", "value")]);
            let stored = world.send_at(number, retry, Condition::None).await;
            assert_eq!(stored.unwrap().offset(), 1);
        }
    });
}

#[test]
fn a_new_leader_sends_no_client_away() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let leads = |number: &u32| world.node(*number).shards.get(2).unwrap().has_majority();
        let old = (1..=3).find(leads).unwrap();
        world.cut_off(old);
        let find_new = || (1..=3).filter(|number| *number != old).find(leads);
        for _ in 0..10_000 {
            if find_new().is_none() {
                sleep(1).await;
            }
        }
        let new = find_new().unwrap();
        assert_eq!(
            world.node(new).router.leaders().shards[&2].leader,
            Some(new)
        );
    });
}

#[test]
fn a_broker_that_founds_a_cluster_keeps_its_producers() -> Result<()> {
    let broker = Broker::options().open_in_memory()?;
    let topic = broker.create_topic("orders", TopicOptions::new())?;
    let log = topic.partition(0)?;
    let batch = transactional((1, 0, 0), &[("key", "value")]);
    log.append_sealed(batch, Durability::Durable, Condition::InTransaction(0))
        .wait()?;
    let state = initial_state(&broker, topic.shard_of(0))?;
    let found = state.shard.logs[&(topic.id(), 0)].producers.describe();
    assert_eq!((found.len(), found[0].transaction_start), (1, Some(0)));
    Ok(())
}

//! Transactional producers work through all faults of the simulation, as Kafka's clients would.
//!
//! Each transaction writes the next job of its id to both partitions, and commits the number of the
//! following job as the offset of a group. So each partition must end up with each job once, and the
//! offset has to agree. A producer that asks for a commit after its successor has begun must fail.

use super::neighbours::assert_says;
use super::reads::read_to;
use super::*;
use crate::coordinator::{Origin, ProducerEpoch, TransactionAction};
use crate::error::Reason;
use crate::record::{Condition, Outcome, TopicPartition};
use crate::storage::log::OffsetQuery;
use crate::storage::log::producer_state::tests::transactional;
use crate::{CommittedOffset, Durability};

const IDS: [&str; 2] = ["left", "right"];
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(8);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// What the producers of one transactional id share.
struct Job {
    id: Arc<str>,
    servers: Servers,
    is_over: Arc<AtomicBool>,
    /// By attempt: the outcome that its producer knows for sure.
    outcomes: Mutex<Vec<Option<Outcome>>>,
    /// The highest epoch that a producer has been given.
    last_epoch: Mutex<i16>,
}

fn partitions() -> Vec<TopicPartition> {
    Vec::from_iter((0..PARTITIONS).map(|number| ("orders", number).into()))
}

impl Job {
    /// Repeats a request at any broker until one answers. `request` returns `None` if its broker is
    /// the wrong one. The result is `None` after a refusal that a client would not retry.
    async fn retry<T, F>(&self, request: impl Fn(Broker) -> Option<F>) -> Option<T>
    where
        F: Future<Output = Result<T>> + Send,
        T: Send,
    {
        loop {
            let number = 1 + below(3) as u32;
            let broker = self.servers.lock().get(&number).map(|it| it.broker.clone());
            if let Some(response) = broker.and_then(&request) {
                match Types::timeout(REQUEST_TIMEOUT, response).await {
                    Ok(Ok(result)) => return Some(result),
                    Ok(Err(error)) => match error.reason() {
                        Some(Reason::OldProducerEpoch | Reason::InvalidTransactionState) => {
                            return None;
                        }
                        reason => assert_ne!(reason, Some(Reason::OutOfOrderSequence), "{error}"),
                    },
                    Err(_) => {}
                }
            }
            sleep(20).await;
        }
    }

    /// Returns the number that the id's last transaction has afterwards.
    async fn change(&self, action: TransactionAction) -> Option<u32> {
        self.retry(|broker| {
            let (epoch, action) = (broker.coordinator_epoch()?, action.clone());
            Some(async move {
                broker
                    .change_transaction(&self.id, action, Some(epoch))
                    .await?;
                broker.read_transactions(|all| all.get(&self.id).unwrap().number)
            })
        })
        .await
    }

    fn next_job(&self, broker: &Broker) -> u64 {
        let committed = broker
            .groups_here()
            .committed(&self.id, &partitions()[0], ORDERS);
        committed.map_or(0, |it| it.offset)
    }

    /// Takes the id. Returns the producer, and the job at which it begins.
    async fn init(&self) -> Option<(ProducerEpoch, u64)> {
        self.retry(|broker| {
            let epoch = Some(broker.coordinator_epoch()?);
            Some(async move {
                let (id, origin) = (&self.id, Origin::Client);
                let init =
                    broker.init_transactional_id(id, TRANSACTION_TIMEOUT, origin, None, epoch);
                Ok((init.await?, self.next_job(&broker)))
            })
        })
        .await
    }

    /// Opens a transaction, and gives it the records and the offset of a job.
    async fn write(
        &self,
        producer: ProducerEpoch,
        sequence: i32,
        job: u64,
        attempt: usize,
    ) -> Option<()> {
        let number = self
            .change(TransactionAction::AddPartitions(producer, partitions()))
            .await?;
        let value = format!("{job} {attempt}");
        let batch = transactional(
            (producer.id, producer.epoch, sequence),
            &[(&self.id, &value)],
        );
        for partition in 0..PARTITIONS {
            self.retry(|broker| {
                let log = broker
                    .topic("orders")
                    .ok()?
                    .open_partition(partition)
                    .ok()?;
                let condition = Condition::InTransaction(number);
                Some(log.append_sealed(batch.clone(), Durability::Durable, condition))
            })
            .await?;
        }
        let entry = CommitEntry {
            partition: partitions().remove(0),
            ownership: None,
            committed: Committed {
                topic_id: ORDERS,
                offset: CommittedOffset::new(job + 1),
                revision: Default::default(),
                leader_epoch: None,
            },
        };
        let commit = Commit {
            group: self.id.clone(),
            member: None,
            kind: CommitKind::Remote { generation: -1 },
            entries: vec![entry],
        };
        self.change(TransactionAction::AddOffsets(producer, commit))
            .await
            .map(drop)
    }

    /// The life of one producer. It ends when the producer is fenced, or dies in a transaction.
    async fn run_producer(&self) -> Option<()> {
        let (producer, mut job) = self.init().await?;
        let last_epoch = producer.epoch.max(*self.last_epoch.lock());
        *self.last_epoch.lock() = last_epoch;
        for sequence in 0.. {
            nap(STORM.client).await;
            let attempt = self.outcomes.lock().len();
            // Until the producer asks for a commit, nothing else can become of the transaction.
            self.outcomes.lock().push(Some(Outcome::Aborted));
            self.write(producer, sequence, job, attempt).await?;
            // Now and then the producer stalls, for up to twice the timeout.
            if below(10) == 0 {
                nap(2 * TRANSACTION_TIMEOUT.as_micros() as u64).await;
            }
            if below(12) == 0 || self.is_over.load(Ordering::Relaxed) {
                break;
            }
            let outcome = [Outcome::Committed, Outcome::Aborted][usize::from(below(4) == 0)];
            let is_fenced = *self.last_epoch.lock() > producer.epoch;
            if outcome == Outcome::Committed && !is_fenced {
                self.outcomes.lock()[attempt] = None;
                job += 1;
            }
            if below(4) == 0 {
                // As if the coordinator died after the decision. Its timers write the markers.
                self.change(TransactionAction::End(producer, outcome))
                    .await?;
            } else {
                self.retry(|broker| {
                    let epoch = Some(broker.coordinator_epoch()?);
                    Some(async move {
                        broker
                            .end_transaction(&self.id, producer, outcome, epoch)
                            .await
                    })
                })
                .await?;
            }
            assert!(!is_fenced, "a replaced producer has ended a transaction");
            self.outcomes.lock()[attempt] = Some(outcome);
        }
        None
    }

    /// Starts one producer after the other, each after a pause of up to so many microseconds.
    async fn run(self: Arc<Self>, pause: u64) {
        while !self.is_over.load(Ordering::Relaxed) {
            nap(pause).await;
            self.run_producer().await;
        }
    }

    /// The jobs that a broker shows in a partition, each with its attempt.
    async fn read(&self, broker: &Broker, partition: u32) -> Vec<(u64, usize)> {
        let log = broker
            .topic("orders")
            .unwrap()
            .partition(partition)
            .unwrap();
        let end = log
            .nearest_offsets(OffsetQuery::Ends)
            .await
            .unwrap()
            .log_end;
        // This fails if a transaction is still open.
        let records = read_to(&mut log.read(0), end).await;
        let own = records
            .iter()
            .flatten()
            .filter(|it| it.key() == Some(self.id.as_bytes()));
        Vec::from_iter(own.map(|record| {
            let (job, attempt) = str::from_utf8(record.value())
                .unwrap()
                .split_once(' ')
                .unwrap();
            (job.parse().unwrap(), attempt.parse().unwrap())
        }))
    }

    async fn check(&self, world: &World) {
        let done = self.read(&world.broker(1), 0).await;
        assert!(!done.is_empty(), "{} has committed nothing", self.id);
        for broker in (1..=3).map(|number| world.broker(number)) {
            let jobs = Vec::from_iter(done.iter().map(|(job, _)| *job));
            assert_eq!(jobs, Vec::from_iter(0..self.next_job(&broker)));
            for partition in 0..PARTITIONS {
                assert_eq!(
                    self.read(&broker, partition).await,
                    done,
                    "a transaction is torn"
                );
            }
        }
        for (attempt, outcome) in self.outcomes.lock().iter().enumerate() {
            let is_visible = done.iter().any(|it| it.1 == attempt);
            let fits = outcome.is_none_or(|it| is_visible == (it == Outcome::Committed));
            assert!(fits, "attempt {attempt} of {} was {outcome:?}", self.id);
        }
    }
}

#[test]
fn transactions_are_whole_whatever_happens_to_the_brokers() {
    repeat(
        "faults of simulated clusters with transactions",
        size(8, 100, 20_000),
        |seed| {
            Runtime::with_seed(seed).block_on(async {
                let mut world = World::with_orders().await;
                let is_over = Arc::new(AtomicBool::new(false));
                let jobs = IDS.map(|id| {
                    Arc::new(Job {
                        id: id.into(),
                        servers: world.servers.clone(),
                        is_over: is_over.clone(),
                        outcomes: Mutex::default(),
                        last_epoch: Mutex::default(),
                    })
                });
                // The third one fences the producer of its id now and then.
                let producers = [(0, 500_000), (1, 500_000), (1, 20_000_000)]
                    .map(|(index, pause)| Types::spawn(jobs[index].clone().run(pause)));
                for _ in 0..8 {
                    nap(2 * STORM.peace).await;
                    world.disturb().await;
                }
                world.net.calm_down();
                let has_committed =
                    |job: &Arc<Job>| job.outcomes.lock().contains(&Some(Outcome::Committed));
                until("each id has a commit", || jobs.iter().all(has_committed)).await;
                is_over.store(true, Ordering::Relaxed);
                for producer in producers {
                    let ended = Types::timeout(Duration::from_secs(120), producer).await;
                    ended.expect("a producer gets no answer").unwrap();
                }
                // Each producer has left a transaction open, which only its timeout ends.
                Types::sleep(TRANSACTION_TIMEOUT).await;
                until("all transactions are finished on all brokers", || {
                    let servers = world.servers.lock();
                    let unfinished =
                        |it: &Server| it.broker.read_transactions(|all| all.unfinished().count());
                    trouble(&servers, 3).is_none()
                        && servers.values().all(|it| unfinished(it).unwrap() == 0)
                        && have_applied_the_same(&servers)
                })
                .await;
                world.assert_heals(1).await;
                compare_states(&world.servers.lock());
                for job in jobs {
                    job.check(&world).await;
                }
                world.summary.faults
            })
        },
    );
}

#[test]
fn a_transaction_whose_records_were_deleted_is_not_committed() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let job = Job {
            id: "left".into(),
            servers: world.servers.clone(),
            is_over: Arc::default(),
            outcomes: Mutex::default(),
            last_epoch: Mutex::default(),
        };
        // The first transaction has offset 1 and its marker offset 2. The second one has offset 3.
        let (producer, _) = job.init().await.unwrap();
        let mut results = Vec::new();
        for (sequence, before) in [(0, 1), (1, 4)] {
            job.write(producer, sequence, 0, 0).await.unwrap();
            sleep(300).await;
            let log = world
                .broker(2)
                .topic("orders")
                .unwrap()
                .partition(0)
                .unwrap();
            let deletion = Command::DeleteRecords {
                topic_id: ORDERS,
                partition: 0,
                before,
            };
            let proposals = world.node(2).context.proposals(2).clone();
            proposals.submit(deletion, Arc::new(Detached)).unwrap();
            until("they are deleted", || log.bounds().start == before).await;
            let broker = world.broker(1);
            let commit = broker.end_transaction(&job.id, producer, Outcome::Committed, None);
            results.push(commit.await.map_err(|error| error.kind()));
        }
        assert_eq!(results, [Ok(()), Err(ErrorKind::Conflict)]);
    });
}

#[test]
fn a_transaction_is_not_committed_while_no_leader_can_say_that_it_is_complete() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let job = Job {
            id: "left".into(),
            servers: world.servers.clone(),
            is_over: Arc::default(),
            outcomes: Mutex::default(),
            last_epoch: Mutex::default(),
        };
        let (producer, _) = job.init().await.unwrap();
        job.write(producer, 0, 0, 0).await.unwrap();
        sleep(300).await;
        // The catalog goes on, and so does the replica of broker 1.
        for number in [2, 3] {
            let replica = world.node(number).shards.get(2).unwrap();
            replica.stop(&error!(Io, "the disk has failed")).await;
        }
        let broker = world.broker(1);
        let commit = broker.end_transaction(&job.id, producer, Outcome::Committed, None);
        assert_eq!(commit.await.unwrap_err().kind(), ErrorKind::Unavailable);
    });
}

/// Opens a transaction with a long timeout, and deletes its record in partition 0.
async fn open_incomplete_transaction(world: &World) -> (Arc<str>, ProducerEpoch) {
    let job = Job {
        id: "left".into(),
        servers: world.servers.clone(),
        is_over: Arc::default(),
        outcomes: Mutex::default(),
        last_epoch: Mutex::default(),
    };
    let (broker, timeout) = (world.broker(1), Duration::from_secs(600));
    let init = broker.init_transactional_id(&job.id, timeout, Origin::Client, None, None);
    let producer = init.await.unwrap();
    job.write(producer, 0, 0, 0).await.unwrap();
    let deletion = Command::DeleteRecords {
        topic_id: ORDERS,
        partition: 0,
        before: 2,
    };
    let proposals = world.node(1).context.proposals(2).clone();
    proposals.submit(deletion, Arc::new(Detached)).unwrap();
    sleep(1000).await;
    (job.id, producer)
}

#[test]
fn a_leader_that_never_had_the_deleted_records_refuses_their_transaction() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (id, producer) = open_incomplete_transaction(&world).await;
        let placement = world.node(1).context.metadata.placement();
        let leader = placement.preferred_leader(2).unwrap();
        (1..=3).for_each(|number| world.checkpoint(number));
        world.restart(&[leader], |_| new_disk(9)).await;
        world.entered(leader).await.unwrap();
        let replica = || world.node(leader).shards.get(2);
        until("it leads", || {
            replica().is_some_and(|it| it.raft.is_leader())
        })
        .await;
        let broker = world.broker(1);
        let commit = broker.end_transaction(&id, producer, Outcome::Committed, None);
        assert_says(&commit.await.unwrap_err(), ErrorKind::Conflict, "deleted");
    });
}

/// A producer that is told of an abort writes its records again.
#[test]
fn an_incomplete_transaction_is_not_reported_as_aborted_while_it_is_open() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let (id, producer) = open_incomplete_transaction(&world).await;
        let outage = error!(Unavailable, "the catalog has no leader");
        world.node(1).context.proposals(CATALOG).close(outage);
        let broker = world.broker(1);
        let commit = broker.end_transaction(&id, producer, Outcome::Committed, None);
        assert_eq!(commit.await.unwrap_err().kind(), ErrorKind::Unavailable);
    });
}

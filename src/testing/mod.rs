//! A Kafka in memory for one test, with faults on command.
//!
//! ```
//! use annals::testing::{RequestFault, TestCluster};
//!
//! let kafka = TestCluster::options().topic("orders", annals::TopicOptions::new()).start()?;
//! let bootstrap_servers = kafka.bootstrap_servers(); // for any client of Kafka
//! kafka.inject(RequestFault::lost_response().request("Produce"))?;
//! # Ok::<(), annals::Error>(())
//! ```
//!
//! These are the brokers and the servers of production, on simulated disks. `docs/testing.md` shows
//! the same for other languages.

mod host;

pub use crate::kafka::server::RequestFault;

use crate::broker::Broker;
use crate::coordinator::{Action, Command};
use crate::error::unless;
use crate::kafka::protocol::codes::KAFKA_STORAGE_ERROR;
use crate::kafka::server::{Faults, KafkaOptions, request_names};
use crate::storage::settings::TopicOptions;
use crate::sys::clock::Clock;
use crate::{ErrorKind, Result};
use host::{Host, Setup};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

const BROKERS_MAX: u32 = 9;

/// How long a call waits until the brokers agree on what it has changed.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const AGREEMENT_INTERVAL: Duration = Duration::from_millis(2);

/// The options of a [`TestCluster`].
///
/// ```
/// use annals::kafka::KafkaOptions;
/// use annals::testing::TestCluster;
///
/// let server = KafkaOptions::new().user("alice", "secret");
/// let kafka = TestCluster::options().server(server).start()?;
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone, Debug)]
#[must_use = "options do nothing until `start` is called"]
pub struct TestClusterOptions {
    broker_count: u32,
    topics: Vec<(String, TopicOptions)>,
    server: KafkaOptions,
    address: SocketAddr,
}

impl TestClusterOptions {
    /// How many brokers there are, from 1 to 9.
    ///
    /// The default is one, which has the number 0. Several brokers have the numbers from 1 on, and
    /// need the feature `cluster`.
    pub fn brokers(mut self, count: u32) -> Self {
        self.broker_count = count;
        self
    }

    /// Adds a topic that exists from the start.
    pub fn topic(mut self, name: impl Into<String>, options: TopicOptions) -> Self {
        self.topics.push((name.into(), options));
        self
    }

    /// The options of each broker's server.
    ///
    /// They always [allow fewer replicas](KafkaOptions::allow_fewer_replicas).
    pub fn server(mut self, options: KafkaOptions) -> Self {
        self.server = options;
        self
    }

    /// Where the first broker listens.
    ///
    /// The others take free ports at the same IP address. The default is a free port on 127.0.0.1.
    pub fn address(mut self, address: SocketAddr) -> Self {
        self.address = address;
        self
    }

    /// Starts the brokers, and returns when each serves all topics.
    ///
    /// # Errors
    /// - `InvalidInput`: an option or a topic is invalid.
    /// - `Unsupported`: there are several brokers, and the feature `cluster` is off.
    /// - `InUse`, `Io`: the address is not free.
    pub fn start(self) -> Result<TestCluster> {
        let numbers = match self.broker_count {
            1 => 0..=0,
            count @ 2..=BROKERS_MAX => 1..=count,
            count => bail!(
                InvalidInput,
                "there are {count} brokers: expected 1 to {BROKERS_MAX}"
            ),
        };
        if self.broker_count > 1 && self.server.first.advertised.is_some() {
            bail!(InvalidInput, "several brokers cannot advertise one address");
        }
        let faults = Arc::<Faults>::default();
        let mut server = self.server.allow_fewer_replicas();
        server.faults = Some(faults.clone());
        let mut address = self.address;
        let host = |number| {
            let host = Host::new(number, address);
            address.set_port(0);
            host
        };
        let mut cluster = TestCluster {
            setup: Setup::new(self.broker_count, server)?,
            hosts: numbers.map(host).collect(),
            faults,
        };
        cluster.restart()?;
        for (name, options) in &self.topics {
            cluster.broker()?.create_topic(name, *options)?;
            cluster.wait_until("a topic", |broker| Ok(broker.topic(name).is_ok()))?;
        }
        Ok(cluster)
    }
}

/// Brokers in memory that serve Kafka's clients, and fail on command.
///
/// They run until this is dropped. Each call returns when all running brokers know of its effect.
///
/// ```
/// use annals::testing::TestCluster;
/// use annals::{Record, TopicOptions};
///
/// let mut kafka = TestCluster::options().topic("orders", TopicOptions::new()).start()?;
/// kafka.broker()?.topic("orders")?.partition(0)?.append([Record::new("42")]).wait()?;
/// kafka.cut_power(0)?;
/// kafka.restart()?; // at the same address
/// assert_eq!(kafka.broker()?.topic("orders")?.partition(0)?.log_end_offset(), 1);
/// # Ok::<(), annals::Error>(())
/// ```
#[must_use = "the brokers stop when this is dropped"]
pub struct TestCluster {
    setup: Setup,
    hosts: Vec<Host>,
    faults: Arc<Faults>,
}

impl TestCluster {
    /// Starts one broker without topics, on a free port.
    ///
    /// # Errors
    /// `Io` if no port is free.
    pub fn start() -> Result<Self> {
        Self::options().start()
    }

    /// The default options: one broker, which creates topics on first use.
    pub fn options() -> TestClusterOptions {
        TestClusterOptions {
            broker_count: 1,
            topics: Vec::new(),
            server: KafkaOptions::new(),
            address: (Ipv4Addr::LOCALHOST, 0).into(),
        }
    }

    /// The value for `bootstrap.servers`: all addresses, in the order of the brokers' numbers.
    pub fn bootstrap_servers(&self) -> String {
        Vec::from_iter(self.hosts.iter().map(|host| host.address.to_string())).join(",")
    }

    /// A handle of a running broker, whose calls no [`RequestFault`] hits.
    ///
    /// # Errors
    /// `Unavailable` if all brokers are stopped.
    pub fn broker(&self) -> Result<&Broker> {
        let first = self.running().next();
        first.ok_or_else(|| error!(Unavailable, "all brokers are stopped: restart them first"))
    }

    /// The clock of all brokers. It runs, and a test can also move it.
    ///
    /// [`Clock::advance`] lets records, tombstones and sessions become older. [`Clock::set`] changes
    /// only the time of day.
    pub fn clock(&self) -> &Clock {
        &self.setup.clock
    }

    /// Lets later requests fail.
    ///
    /// # Errors
    /// `InvalidInput` if the fault could never hit a request, or would do nothing.
    pub fn inject(&self, fault: RequestFault) -> Result<()> {
        if let Some(name) = &fault.request
            && request_names().all(|known| known != name)
        {
            let known = Vec::from_iter(request_names()).join(", ");
            bail!(
                InvalidInput,
                "there is no request {name:?}: expected one of {known}"
            );
        }
        if let Some(number) = fault.broker {
            self.index_of(number)?;
        }
        self.faults.add(fault)
    }

    /// Removes the faults that still wait for requests, and frees each full disk.
    pub fn clear_faults(&self) {
        self.hosts.iter().for_each(Host::free_disk);
        self.faults.clear();
    }

    /// Fills the disk of a broker until [`clear_faults`](Self::clear_faults).
    ///
    /// The broker refuses all records with `KAFKA_STORAGE_ERROR`, and goes on serving those it has.
    ///
    /// # Errors
    /// `InvalidInput` if no broker has this number.
    pub fn fill_disk(&self, broker: u32) -> Result<()> {
        self.hosts[self.index_of(broker)?].fill_disk(&self.setup);
        // Otherwise the room that the partitions have reserved would last for a while.
        let refusal = RequestFault::error(KAFKA_STORAGE_ERROR).request("Produce");
        self.inject(refusal.broker(broker).count(u64::MAX))
    }

    /// Stops a broker as SIGTERM does: it hands its leaders over, and loses nothing.
    ///
    /// # Errors
    /// `InvalidInput` if no running broker has this number. Otherwise as for [`Broker::close`].
    pub fn stop_broker(&mut self, broker: u32) -> Result<()> {
        let index = self.index_of(broker)?;
        self.hosts[index].stop()
    }

    /// Stops a broker at once. Its disk may lose what was not synced.
    ///
    /// The other brokers notice that by themselves, after this has returned.
    ///
    /// # Errors
    /// `InvalidInput` if no running broker has this number.
    pub fn cut_power(&mut self, broker: u32) -> Result<()> {
        let index = self.index_of(broker)?;
        self.hosts[index].cut_power()
    }

    /// Starts all brokers that are stopped, with their disks and addresses.
    ///
    /// # Errors
    /// As for [`Broker::open`], for example `NoSpace` on a full disk.
    pub fn restart(&mut self) -> Result<()> {
        let setup = &self.setup;
        // A broker of a cluster waits for the others.
        for_each_at_once(&mut self.hosts, |host| host.start(setup))?;
        let count = self.hosts.len();
        self.wait_until("the leaders", |broker| {
            let leaders = broker.leaders()?;
            Ok((count == 1 || leaders.client_addresses.len() == count)
                && leaders.offline.is_empty()
                && leaders.controller.is_some()
                && leaders.shards.values().all(|it| it.leader.is_some()))
        })
    }

    /// Gives a partition another leader, and returns the number of that broker.
    ///
    /// The other partitions of its shard move as well.
    ///
    /// # Errors
    /// - `NotFound`: there is no such partition.
    /// - `InvalidInput`: fewer than two brokers are running.
    /// - `Unavailable`: no other broker has taken over within 30 seconds.
    pub fn move_leader(&self, topic: &str, partition: u32) -> Result<u32> {
        let topic = self.broker()?.topic(topic)?;
        topic.partition(partition)?;
        if self.running().count() < 2 {
            bail!(
                InvalidInput,
                "another leader needs at least two running brokers"
            );
        }
        self.ensure_majority()?;
        let shard = topic.shard_of(partition);
        for host in &self.hosts {
            host.keep_leader(shard)?;
        }
        let old = self.agreed_leader(&topic, partition, &|_| Ok(true))?;
        let stopped = self.hosts.iter().filter(|host| host.broker().is_none());
        let stopped = Vec::from_iter(stopped.map(|host| host.number));
        self.agreed_leader(&topic, partition, &|leader| {
            if leader == old {
                self.hosts[self.index_of(old)?].hand_shard_over(shard, &stopped)?;
            }
            Ok(leader != old)
        })
    }

    /// Waits until all running brokers name one of them as the leader, and `is_wanted` accepts it.
    fn agreed_leader(
        &self,
        topic: &crate::Topic,
        partition: u32,
        is_wanted: &dyn Fn(u32) -> Result<bool>,
    ) -> Result<u32> {
        wait_for("a leader", || {
            let mut named = Vec::new();
            for broker in self.running() {
                named.push(broker.leaders()?.of(topic, partition).leader);
            }
            named.dedup();
            let [Some(leader)] = named[..] else {
                return Ok(None);
            };
            let is_running = self.hosts[self.index_of(leader)?].broker().is_some();
            Ok((is_running && is_wanted(leader)?).then_some(leader))
        })
    }

    /// Removes Kafka's clients from a group, as if their sessions had expired.
    ///
    /// They lose their partitions, and join again.
    ///
    /// # Errors
    /// `NotFound` if the group has no such member. `Unavailable` if most brokers are stopped.
    pub fn rebalance(&self, group: &str) -> Result<()> {
        self.ensure_majority()?;
        let groups = self.broker()?.loaded_groups()?;
        groups.barrier().wait()?;
        let removals = groups.read_members(group, |members| {
            let members = members.into_iter().flat_map(|members| members.iter());
            let clients = members.filter(|(_, member)| member.profile.remote.is_some());
            Vec::from_iter(clients.map(|(id, member)| Command::Member {
                group: group.into(),
                member: id.clone(),
                action: Action::Remove {
                    number: member.number,
                },
            }))
        });
        if removals.is_empty() {
            bail!(
                NotFound,
                "no client of Kafka is a member of the group {group:?}"
            );
        }
        let mut removals = removals.into_iter();
        removals.try_for_each(|removal| groups.execute(removal).wait())
    }

    /// Compacts each replica of each partition of a topic now.
    ///
    /// # Errors
    /// `NotFound` if there is no such topic. Otherwise as for [`Partition::compact`](crate::Partition::compact).
    pub fn compact(&self, topic: &str) -> Result<()> {
        self.broker()?;
        for broker in self.running() {
            let topic = broker.topic(topic)?;
            for number in 0..topic.partition_count() {
                // With more than three brokers, some have no replica.
                unless(ErrorKind::Unavailable, topic.partition(number)?.compact())?;
            }
        }
        Ok(())
    }

    /// Without a majority, a change would wait in vain until its timeout.
    fn ensure_majority(&self) -> Result<()> {
        if 2 * self.running().count() <= self.hosts.len() {
            bail!(
                Unavailable,
                "too many brokers are stopped: restart them first"
            );
        }
        Ok(())
    }

    fn running(&self) -> impl Iterator<Item = &Broker> {
        self.hosts.iter().filter_map(Host::broker)
    }

    fn index_of(&self, number: u32) -> Result<usize> {
        let numbers = Vec::from_iter(self.hosts.iter().map(|host| host.number));
        let index = numbers.iter().position(|it| *it == number);
        index.ok_or_else(|| {
            error!(
                InvalidInput,
                "there is no broker {number}, only {numbers:?}"
            )
        })
    }

    /// Waits until each running broker `knows` something.
    fn wait_until(&self, what: &str, knows: impl Fn(&Broker) -> Result<bool>) -> Result<()> {
        let mut brokers = self.running();
        brokers.try_for_each(|broker| wait_for(what, || Ok(knows(broker)?.then_some(()))))
    }
}

fn wait_for<T>(what: &str, find: impl Fn() -> Result<Option<T>>) -> Result<T> {
    let deadline = Instant::now() + AGREEMENT_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(found) = find()? {
            return Ok(found);
        }
        thread::sleep(AGREEMENT_INTERVAL);
    }
    bail!(
        Unavailable,
        "the brokers have not agreed on {what} within {AGREEMENT_TIMEOUT:?}"
    )
}

fn for_each_at_once(
    hosts: &mut [Host],
    act: impl Fn(&mut Host) -> Result<()> + Sync,
) -> Result<()> {
    thread::scope(|scope| {
        let threads = Vec::from_iter(hosts.iter_mut().map(|host| scope.spawn(|| act(host))));
        let mut results = threads.into_iter().map(|thread| thread.join());
        results.try_for_each(|it| it.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // One after the other, each broker would try to hand over to those that are left.
        let _ = for_each_at_once(&mut self.hosts, Host::cut_power);
    }
}

debug!(TestCluster, |cluster| bootstrap_servers: cluster.bootstrap_servers());

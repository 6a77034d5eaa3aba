//! Founds or joins a cluster, and checks at each start that the directory belongs to it.

use crate::broker::Broker;
use crate::broker::replication::CATALOG;
use crate::cluster::balance::REPLICATION_FACTOR;
use crate::cluster::codec::Wire;
use crate::cluster::context::Context;
use crate::cluster::description::ShardDescription;
use crate::cluster::message::{Call, Greeting, Request};
use crate::cluster::raft::hard_state::{HardState, HardStateFile};
use crate::cluster::raft::state_machine::initial_state;
use crate::cluster::shard::Shard;
use crate::cluster::shards::Shards;
use crate::cluster::status::Statuses;
use crate::cluster::transport::Lane;
use crate::cluster::types::{ClusterId, Types, ensure_level};
use crate::error::unless;
use crate::sys::disk::Directory;
use crate::{Error, ErrorKind, Result};
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The pause between two attempts of a new broker to find or join a cluster.
const JOIN_PAUSE: Duration = Duration::from_millis(200);

/// Makes this broker a member of a cluster.
pub(crate) struct Bootstrap {
    context: Arc<Context>,
    shards: Arc<Shards>,
    /// What keeps this broker from being a member, as long as it is none.
    obstacle: Mutex<String>,
    /// See [`Greeting::is_founding`].
    is_founding: AtomicBool,
}

impl Bootstrap {
    pub(crate) fn new(context: Arc<Context>, shards: Arc<Shards>) -> Self {
        Self {
            context,
            shards,
            obstacle: Mutex::new("it is greeting its peers".to_owned()),
            is_founding: AtomicBool::new(false),
        }
    }

    /// What a broker that is no member of a cluster yet is waiting for.
    pub(crate) fn obstacle(&self) -> String {
        self.obstacle.lock().clone()
    }

    /// Says why a new broker can neither found nor join a cluster after these greetings.
    fn describe_wait(&self, greetings: &BTreeMap<String, Option<Greeting>>) -> String {
        let describe = |(address, _): (&String, _)| match self.context.rpc.trouble(address) {
            Some(trouble) => format!("{address} ({trouble})"),
            None => address.clone(),
        };
        let missing = greetings.iter().filter(|(_, greeting)| greeting.is_none());
        let missing: Vec<_> = missing.map(describe).collect();
        if missing.is_empty() {
            return "it waits for one of its peers to found the cluster".to_owned();
        }
        let missing = missing.join(", ");
        format!("a new cluster needs all peers, and these do not respond: {missing}")
    }

    /// Fails if all peers belong to another cluster, or if one of them knows of a later start of
    /// this broker. In that case the directory is an old backup, which lacks the votes and entries
    /// that this broker has acknowledged since.
    pub(crate) async fn refuse_wrong_directory(&self, starts: u64) -> Result<()> {
        let responses = self.call_peers(|| Request::starts(self.context.id)).await;
        // A single foreign peer proves nothing: it may have got the address of a broker that is
        // gone.
        let is_foreign = |response: &Result<u64>| {
            let kind = response.as_ref().err().map(Error::kind);
            kind == Some(ErrorKind::Conflict)
        };
        if responses.values().all(is_foreign)
            && let Some(Err(error)) = responses.values().next()
        {
            bail!(
                Conflict,
                "{} is not from the cluster of its peers, so the directory or the list of peers is \
                 wrong: {error}",
                self.context.directory.path().display()
            );
        }
        let known = responses.into_values().flatten().max().unwrap_or(0);
        if known < starts {
            return Ok(());
        }
        if known == u64::MAX {
            bail!(
                Conflict,
                "this broker was removed from the cluster: begin with an empty directory"
            );
        }
        let path = self.context.directory.path().display();
        let message = format!(
            "{path} is from an old copy: this is start {starts} of the broker, and the others know \
             of start {known}. Begin with an empty directory"
        );
        Err(Error::new(ErrorKind::Conflict, message))
    }

    /// Returns when another broker confirms that this one was removed. The leader sends no entries
    /// to a removed broker, so its own catalog may never say so.
    pub(crate) async fn wait_for_removal(&self, statuses: &Statuses) {
        let (rpc, request) = (&self.context.rpc, Request::starts(self.context.id));
        loop {
            self.context.tick().await;
            if self.shards.catalog().is_member() && !statuses.is_unknown_to_leader() {
                continue;
            }
            for address in self.shards.addresses() {
                let timeout = self.context.request_timeout();
                let starts = rpc.call(&address, Lane::Control, &request, timeout);
                if starts.await.is_ok_and(|starts| starts == u64::MAX) {
                    return;
                }
            }
        }
    }

    /// Stores the id of the cluster, and only then accepts messages that have it.
    pub(crate) async fn adopt_cluster(&self, id: ClusterId) -> Result<()> {
        let name = self.context.options.cluster_name.clone();
        self.shards.catalog().store_cluster(id, name).await?;
        self.context.rpc.set_cluster(id);
        Ok(())
    }

    pub(crate) async fn open_catalog(&self, broker: Broker) -> Result<()> {
        let shard = Shard::open(&self.context, CATALOG, self.context.id, move || {
            initial_state(&broker, CATALOG)
        })
        .await?;

        self.shards.insert(shard);
        Ok(())
    }

    pub(crate) async fn join_catalog(&self) -> Result<()> {
        let (catalog, mut refused_since) = (self.shards.catalog(), None);
        while !catalog.is_member() {
            let greetings = self.call_peers(Request::greet).await;
            let greetings: BTreeMap<_, Option<Greeting>> = greetings
                .into_iter()
                .map(|(address, greeting)| (address, greeting.ok()))
                .collect();
            let broker = self.context.options.member.number;
            let own = self.greeting().await;
            match next_step(&own, &greetings) {
                Step::Found => {
                    let peers = greetings.values().flatten().map(|peer| peer.number);
                    let count = peers.collect::<BTreeSet<_>>().len() + 1;
                    // Copying the topics of a lone broker can take hours, so it serves meanwhile.
                    let is_founding = count >= REPLICATION_FACTOR && !own.has_topics;
                    self.is_founding.store(is_founding, Ordering::Relaxed);

                    if self.context.rpc.cluster().is_none() {
                        let cluster =
                            ClusterId(self.context.broker.upgrade()?.fork_random().u128(..));
                        self.adopt_cluster(cluster).await?;
                        tracing::info!(broker, %cluster, "founding a cluster");
                    }
                    let members =
                        BTreeMap::from([(self.context.id, self.context.options.member.clone())]);
                    // An error means that the catalog is initialized already.
                    let _ = catalog.raft.initialize(members).await;
                }
                Step::Join(address, cluster) => {
                    if let Some(greeting) = &greetings[&address] {
                        ensure_level(greeting.cluster_level, self.context.options.member.level)?;
                        self.is_founding
                            .store(greeting.is_founding, Ordering::Relaxed);
                    }
                    if self.context.rpc.cluster().is_none() {
                        self.adopt_cluster(cluster).await?;
                        tracing::info!(broker, %cluster, address, "joining a cluster");
                    }
                    let request = Request::join(
                        CATALOG,
                        self.context.id,
                        self.context.options.member.clone(),
                    );
                    let response = self
                        .context
                        .rpc
                        .call(
                            &address,
                            Lane::Control,
                            &request,
                            2 * self.context.request_timeout(),
                        )
                        .await;
                    *self.obstacle.lock() = match &response {
                        Ok(None) => format!("the cluster of {address} is adding it"),
                        Ok(Some(reason)) => reason.clone(),
                        Err(_) => format!("the cluster of {address} has no leader to add it"),
                    };
                    match response {
                        // The broker that this one replaces may have died a moment ago, and still
                        // count as alive. So a refusal is final only if it lasts.
                        Ok(Some(reason))
                            if Types::now() - *refused_since.get_or_insert_with(Types::now)
                                > 3 * self.context.timing().liveness_timeout() =>
                        {
                            return Err(Error::new(ErrorKind::Conflict, reason));
                        }
                        // The cluster that this broker began to join is not at this address any
                        // more.
                        Err(error) if self.context.rpc.cluster() != Some(cluster) => {
                            return Err(error);
                        }
                        _ => {}
                    }
                }
                Step::Wait => *self.obstacle.lock() = self.describe_wait(&greetings),
                Step::Refuse(message) => return Err(Error::new(ErrorKind::Conflict, message)),
            }
            Types::sleep(JOIN_PAUSE).await;
            catalog.ensure_running()?;
        }
        Ok(())
    }

    /// Lets the first brokers of a cluster wait until any one of them may fail. Each shard begins
    /// on the founder alone, where an acknowledged record would have no second copy.
    pub(crate) async fn finish_founding(&self, statuses: &Statuses) -> Result<()> {
        let is_replicated = |shard: &ShardDescription| {
            let voters = shard.replicas.iter().filter(|replica| replica.has_vote);
            !shard.is_moving && voters.count() >= REPLICATION_FACTOR
        };
        while self.is_founding() && !statuses.describe_now().all_shards().all(is_replicated) {
            self.context.pause_before_retry().await;
            self.shards.ensure_recoverable()?;
        }
        self.is_founding.store(false, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn is_founding(&self) -> bool {
        self.is_founding.load(Ordering::Relaxed)
    }

    pub(crate) async fn greeting(&self) -> Greeting {
        let catalog = self.shards.catalog();
        // Topics without an applied entry date from the time when this broker worked alone. With an
        // entry, they came from the cluster that it was joining when the leader died.
        let has_topics = catalog
            .machine
            .with_state(|state| state.applied.is_none() && !state.catalog.topics.is_empty())
            .await;
        // Read this second: if the broker founds the cluster in between, the greeting must show
        // either its topics or its membership.
        let is_member = catalog.is_member();
        Greeting {
            number: self.context.options.member.number,
            cluster: self.context.rpc.cluster().filter(|_| is_member),
            cluster_name: self.context.options.cluster_name.clone(),
            has_topics,
            cluster_level: self.context.metadata.placement().level,
            is_founding: self.is_founding(),
        }
    }

    /// Sends a request to all configured peers at once. A peer that times out has an error.
    async fn call_peers<A: Wire + Send + 'static>(
        &self,
        request: impl Fn() -> Call<A>,
    ) -> BTreeMap<String, Result<A>> {
        let others = self
            .context
            .options
            .peers
            .iter()
            .filter(|address| **address != self.context.options.member.address);
        let responses: Vec<_> = others
            .map(|address| {
                let (rpc, to, request) = (self.context.rpc.clone(), address.clone(), request());
                let timeout = self.context.request_timeout();
                let response = async move { rpc.call(&to, Lane::Control, &request, timeout).await };
                (address.clone(), Types::spawn(response))
            })
            .collect();
        let mut all = BTreeMap::new();
        for (address, response) in responses {
            let ended = |_| Err(error!(Closed, "the broker has left its cluster"));
            all.insert(address, response.await.unwrap_or_else(ended));
        }
        all
    }
}

/// Reads the hard state of the catalog. A new broker gets the default.
pub(crate) fn stored_catalog(directory: &dyn Directory) -> Result<HardState> {
    let opened = directory.open_directory(&CATALOG.to_string());
    match unless(ErrorKind::NotFound, opened)? {
        Some(catalog) => Ok(HardStateFile::open(catalog)?.get()),
        None => Ok(HardState::default()),
    }
}

/// The next step of a broker that belongs to no cluster yet.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// Found a new cluster.
    Found,
    /// Ask the broker at this address to add this broker to its cluster.
    Join(String, ClusterId),
    /// Greet the peers again later.
    Wait,
    /// Fail with this message.
    Refuse(String),
}

/// Decides what a new broker does. `others` has the address of each peer, and its response if any.
///
/// A cluster is founded only if all peers have responded and none is in a cluster. So brokers with
/// wiped disks that start first never found an empty cluster.
///
/// A list may have an address that another cluster has taken over. If the names tell the clusters
/// apart, the broker joins its own. Otherwise it refuses to guess.
fn next_step(own: &Greeting, others: &BTreeMap<String, Option<Greeting>>) -> Step {
    let (namesakes, strangers): (Vec<_>, Vec<_>) = others
        .iter()
        .filter_map(|(address, other)| Some((address, other.as_ref()?)))
        .partition(|(_, other)| other.cluster_name == own.cluster_name);
    let responses = || namesakes.iter().map(|(_, other)| *other);
    if responses().any(|other| other.number == own.number && other.cluster.is_none()) {
        return Step::Refuse(format!("two brokers have the number {}", own.number));
    }
    let mut members = namesakes
        .iter()
        .filter_map(|(address, other)| Some((*address, other.cluster?)));
    if let Some((address, cluster)) = members.next() {
        if let Some((other, _)) = members.find(|(_, other)| *other != cluster) {
            return Step::Refuse(format!(
                "the brokers at {address} and {other} belong to different clusters: list only the \
                 peers of one cluster"
            ));
        }
        if own.has_topics {
            let message = format!(
                "this broker has topics, but the cluster with {address} exists already: begin \
                 with an empty directory"
            );
            return Step::Refuse(message);
        }
        return Step::Join(address.clone(), cluster);
    }
    if others.values().any(Option::is_none) {
        return Step::Wait;
    }
    if let Some((address, other)) = strangers.first() {
        return Step::Refuse(format!(
            "the broker at {address} belongs to another cluster: it has {}, and this broker has {}",
            describe_name(other.cluster_name.as_deref()),
            describe_name(own.cluster_name.as_deref()),
        ));
    }
    let all = || responses().chain([own]);
    let with_topics: Vec<_> = all()
        .filter(|greeting| greeting.has_topics)
        .map(|greeting| greeting.number)
        .collect();
    let founder = match with_topics[..] {
        [] => all().map(|greeting| greeting.number).min(),
        [only] => Some(only),
        _ => {
            let message = format!(
                "the brokers {with_topics:?} have topics, and a new cluster can take over those of \
                 only one: give the others empty directories"
            );
            return Step::Refuse(message);
        }
    };
    if founder == Some(own.number) {
        Step::Found
    } else {
        Step::Wait
    }
}

fn describe_name(name: Option<&str>) -> String {
    name.map_or("no cluster name".to_owned(), |name| {
        format!("the cluster name {name:?}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn greeting(number: u32, is_member: bool, has_topics: bool) -> Greeting {
        Greeting {
            number,
            cluster: is_member.then_some(ClusterId(7)),
            cluster_name: None,
            has_topics,
            cluster_level: is_member.into(),
            is_founding: false,
        }
    }

    #[test]
    fn one_broker_founds_the_cluster() {
        let step = |own: Greeting, others: &[Option<Greeting>]| {
            next_step(
                &own,
                &others
                    .iter()
                    .enumerate()
                    .map(|(at, other)| (at.to_string(), other.clone()))
                    .collect(),
            )
        };
        let new = |number| greeting(number, false, false);
        assert_eq!(step(new(1), &[]), Step::Found);
        assert_eq!(step(new(1), &[Some(new(2)), Some(new(3))]), Step::Found);
        assert_eq!(step(new(2), &[Some(new(1)), Some(new(3))]), Step::Wait);
        // A broker that does not respond may be in a cluster.
        assert_eq!(step(new(1), &[Some(new(2)), None]), Step::Wait);
        assert_eq!(
            step(new(1), &[None, Some(greeting(3, true, false))]),
            Step::Join("1".to_owned(), ClusterId(7))
        );
        // The broker with topics is the founder, whatever its number is.
        assert_eq!(step(new(1), &[Some(greeting(2, false, true))]), Step::Wait);
        assert_eq!(step(greeting(2, false, true), &[Some(new(1))]), Step::Found);
        for (own, other) in [
            (greeting(1, false, true), greeting(2, false, true)),
            (greeting(1, false, true), greeting(2, true, false)),
            (new(1), new(1)),
        ] {
            assert!(matches!(step(own, &[Some(other)]), Step::Refuse(_)));
        }

        // Two clusters are in the list. Only a name tells which one is meant.
        let (member, foreign) = (greeting(2, true, false), ClusterId(8));
        let neighbour = Greeting {
            cluster: Some(foreign),
            ..member.clone()
        };
        let named = |greeting: &Greeting| Greeting {
            cluster_name: Some("shop".to_owned()),
            ..greeting.clone()
        };
        let both = [Some(member.clone()), Some(neighbour.clone())];
        assert!(matches!(step(new(1), &both), Step::Refuse(_)));
        assert_eq!(
            step(named(&new(1)), &[both[0].clone(), Some(named(&neighbour))]),
            Step::Join("1".to_owned(), foreign)
        );
        assert_eq!(step(named(&new(1)), &[both[0].clone(), None]), Step::Wait);
        for (own, other) in [
            (named(&new(1)), member.clone()),
            (new(1), named(&member)),
            (named(&new(1)), new(2)),
        ] {
            assert!(matches!(step(own, &[Some(other)]), Step::Refuse(_)));
        }
    }
}

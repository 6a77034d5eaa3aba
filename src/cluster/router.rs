//! Finds the leader of each shard, and sends the proposals of this broker to it.

use crate::Result;
use crate::broker::replication::CATALOG;
use crate::broker::{Leaders, Leadership};
use crate::cluster::command::Proposal;
use crate::cluster::context::Context;
use crate::cluster::message::{LeaderAndEpoch, Request};
use crate::cluster::shard::Shard;
use crate::cluster::shards::Shards;
use crate::cluster::state::Session;
use crate::cluster::transport::Lane;
use crate::cluster::types::Types;
use openraft::async_runtime::Select2;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A broker without a replica of a shard asks for its leader after this many ticks.
const LEADERSHIP_TICKS: u32 = 5;

/// Finds the leaders of shards, and sends proposals to them.
pub(crate) struct Router {
    context: Arc<Context>,
    shards: Arc<Shards>,
    /// The last known leader of each shard whose local replica is missing or knows no leader.
    leaders: Mutex<BTreeMap<u32, String>>,
    /// By shard, for clients. [`Router::watch_leader`] keeps it up to date.
    leadership: Mutex<BTreeMap<u32, LeaderAndEpoch>>,
}

impl Router {
    pub(crate) fn new(context: Arc<Context>, shards: Arc<Shards>) -> Self {
        Self {
            context,
            shards,
            leaders: Mutex::default(),
            leadership: Mutex::default(),
        }
    }

    /// Sends this broker's proposals for a shard, one at a time, and retries each until it is
    /// completed.
    pub(crate) async fn send_all(self: Arc<Self>, shard: u32) {
        let proposals = self.context.proposals(shard);
        loop {
            let (sequence, proposal) = proposals.next().await;
            loop {
                let sending = async {
                    match self.propose(shard, &proposal).await {
                        None => self.context.pause_before_retry().await,
                        // The local replica completes the proposal when it applies the entry.
                        Some(_) if self.shards.has_replica(shard) => {
                            Types::sleep(self.context.timing().timeout_for(proposal.0.len())).await
                        }
                        Some(session) => proposals.complete(session),
                    }
                };
                // The local replica may apply the proposal before the leader has responded.
                if let Select2::First(()) =
                    Types::select2(proposals.completed(sequence), sending).await
                {
                    break;
                }
            }
        }
    }

    /// Sends a proposal to the leader of a shard. Returns its outcomes, or `None` if it has to be
    /// retried.
    async fn propose(&self, number: u32, proposal: &Proposal) -> Option<Session> {
        if let Some(shard) = self.shards.get(number)
            && shard.raft.is_leader()
        {
            return shard.propose(proposal.clone()).await;
        }
        let leader = self.leader_of(number).await?;
        let request = Request::propose(number, proposal.clone());
        let response = self.context.rpc.call(
            &leader,
            Lane::Records,
            &request,
            self.context.timing().timeout_for(2 * proposal.0.len()),
        );
        if let Select2::First(Ok(Some(session))) =
            Types::select2(response, self.wait_for_next_leader(number, &leader)).await
        {
            return Some(session);
        }
        self.forget_leader(number);
        None
    }

    /// Waits until a shard has another leader than the one at this address.
    pub(crate) async fn wait_for_next_leader(&self, number: u32, address: &str) {
        loop {
            Types::sleep(self.context.request_timeout()).await;
            self.forget_leader(number);
            if self
                .leader_of(number)
                .await
                .is_some_and(|leader| leader != address)
            {
                return;
            }
        }
    }

    /// The address of a shard's leader. If no local replica knows it, the other brokers are asked.
    pub(crate) async fn leader_of(&self, number: u32) -> Option<String> {
        let known = self
            .shards
            .get(number)
            .and_then(|shard| shard.leader_address());
        let known = known.or_else(|| self.leaders.lock().get(&number).cloned());
        if known.is_some() {
            return known;
        }
        let leader = self
            .find_leader(number, self.shards.addresses_for(number))
            .await?;
        self.leaders.lock().insert(number, leader.clone());
        Some(leader)
    }

    /// Asks one broker after the other for the leader of a shard, until one knows it.
    async fn find_leader(&self, number: u32, addresses: Vec<String>) -> Option<String> {
        for address in addresses {
            let request = Request::leader(number);
            let response = self
                .context
                .rpc
                .call(
                    &address,
                    Lane::Control,
                    &request,
                    self.context.request_timeout(),
                )
                .await;
            if let Ok(Some(leader)) = response {
                return Some(leader);
            }
        }
        None
    }

    /// Asks the leader to add this replica again. The leader may have an old address for it, or may
    /// have removed it as a learner.
    pub(crate) async fn join_again(&self, shard: &Shard) -> Result<()> {
        let mut addresses = self.shards.addresses();
        addresses.extend(
            self.context
                .options
                .peers
                .iter()
                .filter(|address| **address != self.context.options.member.address)
                .cloned(),
        );
        // Some brokers may name an old leader, so do not always ask the same one first.
        self.context
            .broker
            .upgrade()?
            .fork_random()
            .shuffle(&mut addresses);
        let Some(leader) = self.find_leader(shard.number, addresses).await else {
            return Ok(());
        };
        let request = Request::join(shard.number, shard.id, self.context.options.member.clone());
        self.context
            .rpc
            .call(
                &leader,
                Lane::Control,
                &request,
                self.context.request_timeout(),
            )
            .await
            .map(drop)
    }

    /// The leaders of all shards, as they were a moment ago.
    pub(crate) fn leaders(&self) -> Leaders {
        let describe = |number| {
            let (mut leader, epoch) = self.leadership(number);
            // Other brokers may send clients here before the next tick has noticed an election.
            let this_broker = Some(self.context.options.member.number);
            let leads = |shard: Arc<Shard>| shard.has_majority() && shard.ensure_running().is_ok();
            if leader != this_broker && self.shards.get(number).is_some_and(leads) {
                leader = this_broker;
            }
            let replicas = self.shards.wanted(number).into_iter().collect();
            (
                number,
                Leadership {
                    leader,
                    epoch,
                    replicas,
                    ..Leadership::default()
                },
            )
        };
        let (controller, controller_epoch) = self.leadership(CATALOG);
        let placement = self.context.metadata.placement();
        Leaders {
            cluster_id: self.context.rpc.cluster().map(|cluster| cluster.0),
            this_broker: self.context.options.member.number,
            brokers: self.shards.brokers().into_iter().collect(),
            client_addresses: placement.client_addresses.clone(),
            racks: placement.racks.clone(),
            controller,
            controller_epoch,
            shards: placement.data_shards().map(describe).collect(),
            ..Leaders::default()
        }
    }

    pub(crate) fn leadership(&self, number: u32) -> LeaderAndEpoch {
        self.leadership
            .lock()
            .get(&number)
            .copied()
            .unwrap_or_default()
    }

    /// Follows the leadership of a shard, in the local replica or by asking the leader.
    pub(crate) async fn watch_leader(self: Arc<Self>, number: u32) {
        // The author of the last applied entry. The epoch changes only with it.
        let mut author = None;
        loop {
            let (_, mut epoch) = self.leadership(number);
            match self.shards.get(number) {
                Some(shard) if shard.is_member() && shard.ensure_running().is_ok() => {
                    let (applied, node) =
                        shard.with_metrics(|it| (it.last_applied, it.current_leader));
                    let last = applied.map(|entry| entry.leader_id);
                    if std::mem::replace(&mut author, last) != last {
                        epoch = epoch.max(shard.machine.with_state(|state| state.epoch).await);
                    }
                    let members = shard.members();
                    let leader = node.filter(|node| *node != shard.id || shard.has_majority());
                    let leader = leader.and_then(|node| members.membership().get_node(&node));
                    let leader = leader.map(|member| member.number);
                    self.leadership.lock().insert(number, (leader, epoch));
                    // Clients wait for the new leader and its epoch, so these must not take a tick.
                    if node.is_some() && node != last.map(|author| author.node_id) {
                        self.context.pause_before_retry().await;
                    } else {
                        Types::select2(self.context.tick(), shard.wait_for_other_leader(node))
                            .await;
                    }
                }
                _ => {
                    let (leader, its_epoch) =
                        self.ask_for_leadership(number).await.unwrap_or_default();
                    epoch = epoch.max(its_epoch);
                    self.leadership.lock().insert(number, (leader, epoch));
                    for _ in 0..leader.map_or(1, |_| LEADERSHIP_TICKS) {
                        self.context.tick().await;
                    }
                }
            }
        }
    }

    async fn ask_for_leadership(&self, number: u32) -> Option<LeaderAndEpoch> {
        let (address, request) = (self.leader_of(number).await?, Request::leadership(number));
        let response = self.context.rpc.call(
            &address,
            Lane::Control,
            &request,
            self.context.request_timeout(),
        );
        // Only the leader responds.
        response
            .await
            .inspect_err(|_| self.forget_leader(number))
            .ok()
    }

    /// Drops the cached leader of a shard, so that the next request looks it up again.
    pub(crate) fn forget_leader(&self, number: u32) {
        self.leaders.lock().remove(&number);
    }
}

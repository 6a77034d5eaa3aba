//! What all parts of a node share. A *node* is a broker with one particular directory: a broker
//! whose disk is replaced keeps its number, but is a new node.

use crate::Result;
use crate::broker::replication::{CATALOG, Command, Waiting};
use crate::broker::{Broker, WeakBroker};
use crate::cluster::addresses::AddressBook;
use crate::cluster::damage::DamageList;
use crate::cluster::events::Tasks;
use crate::cluster::metadata::Metadata;
use crate::cluster::proposals::ProposalQueue;
use crate::cluster::rpc::Rpc;
use crate::cluster::space::{Room, SpaceWatch};
use crate::cluster::timing::Timing;
use crate::cluster::transport::Transport;
use crate::cluster::transport::tls::Tls;
use crate::cluster::types::{BrokerInfo, Types};
use crate::storage::shard_map::SHARD_COUNT_MAX;
use crate::sys::disk::Directory;
use crate::sys::receipt::Receipt;
use openraft::alias::{InstantOf, WatchSenderOf};
use openraft::async_runtime::watch::{WatchReceiver, WatchSender};
use openraft::type_config::TypeConfigExt;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The shortest pause before a request is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// How often a leader enforces retention and checks whether another replica should lead.
pub(crate) const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);

/// How large the journal of a shard may get, and how a snapshot takes its place.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JournalSizes {
    /// A checkpoint is written after this many appended bytes. A restart replays the later entries.
    pub(crate) checkpoint_bytes: u64,
    /// This many bytes are kept for replicas that were away briefly. A replica that is further
    /// behind gets a snapshot and copies the records.
    pub(crate) kept_bytes: u64,
    /// A snapshot is sent in chunks of this size.
    pub(crate) snapshot_chunk_bytes: usize,
}

impl Default for JournalSizes {
    fn default() -> Self {
        Self {
            checkpoint_bytes: 64 << 20,
            kept_bytes: 64 << 20,
            snapshot_chunk_bytes: 1 << 20,
        }
    }
}

/// The options of a node.
#[derive(Clone, Debug)]
pub(crate) struct NodeOptions {
    pub(crate) member: BrokerInfo,
    /// A new broker joins only a cluster with this name.
    pub(crate) cluster_name: Option<String>,
    pub(crate) rack: Option<String>,
    pub(crate) transport: Arc<dyn Transport>,
    /// The certificates that the transport uses.
    pub(crate) tls: Option<Tls>,
    /// The addresses of the other brokers, as far as they are known.
    pub(crate) peers: BTreeSet<String>,
    pub(crate) sizes: JournalSizes,
    pub(crate) timing: Timing,
    /// Appends are refused when the disk has less free space. `None`: the default.
    pub(crate) reserved_bytes: Option<u64>,
    /// A replica that is placed elsewhere is deleted after this time.
    pub(crate) unneeded_max: Duration,
}

/// The identity, the options and the services of a node, which all of its parts share.
pub(crate) struct Context {
    /// The id of this node. It is never reused, not even by a new directory for the same broker.
    pub(crate) id: u64,
    /// Counts the starts of this node, this one included.
    pub(crate) session: u64,
    pub(crate) options: NodeOptions,
    /// The broker's option with this name.
    pub(crate) offsets_retention: Duration,
    /// The directory `~cluster`.
    pub(crate) directory: Arc<dyn Directory>,
    pub(crate) rpc: Arc<Rpc>,
    pub(crate) addresses: Arc<AddressBook>,
    pub(crate) space: SpaceWatch,
    pub(crate) damage: DamageList,
    pub(crate) tasks: Arc<Tasks>,
    pub(crate) broker: WeakBroker,
    pub(crate) metadata: Arc<Metadata>,
    /// Indexed by the number of the shard. Shards that may be added later have theirs already.
    proposal_queues: Vec<Arc<ProposalQueue>>,
    /// The time of the first tick.
    started_at: InstantOf<Types>,
    /// Becomes true when the node has to stop.
    stop: WatchSenderOf<Types, bool>,
}

impl Context {
    /// Starts the transport. `session` counts the starts of this node, this one included.
    pub(crate) fn start(
        broker: &Broker,
        options: NodeOptions,
        directory: Arc<dyn Directory>,
        id: u64,
        session: u64,
    ) -> Result<Self> {
        let number = options.member.number;
        let first_request = broker.fork_random().u64(..);
        let metadata = Arc::new(Metadata::default());
        let proposal_queues: Vec<_> = (CATALOG..=SHARD_COUNT_MAX)
            .map(|_| ProposalQueue::new(id, session, metadata.clone()))
            .collect();
        let transport = options.transport.clone();
        Ok(Self {
            id,
            session,
            directory,
            rpc: Rpc::start(transport, Some(number), first_request, options.timing)?,
            addresses: Arc::default(),
            space: SpaceWatch::new(options.reserved_bytes),
            damage: DamageList::new(number, metadata.clone()),
            tasks: Arc::new(Tasks::new(number)),
            options,
            offsets_retention: broker.groups_here().offsets_retention,
            broker: broker.downgrade(),
            metadata,
            proposal_queues,
            started_at: Types::now(),
            stop: Types::watch_channel(false).0,
        })
    }

    pub(crate) fn timing(&self) -> Timing {
        self.options.timing
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.options.timing.request_timeout()
    }

    pub(crate) fn proposal_timeout(&self) -> Duration {
        self.options.timing.proposal_timeout
    }

    /// The sizes for a journal whose last checkpoint has `checkpoint_len` bytes. They are smaller
    /// while the disk has little room.
    pub(crate) fn journal_sizes(&self, checkpoint_len: u64) -> JournalSizes {
        let mut sizes = self.options.sizes;
        if self.space.room() != Room::Enough {
            // An early checkpoint must not need more room than it gives back.
            let usual = sizes.checkpoint_bytes;
            sizes.checkpoint_bytes = checkpoint_len.clamp(usual / 16, usual);
            sizes.kept_bytes = 0;
        }
        sizes
    }

    /// The queue of the commands that this broker has submitted to a shard.
    pub(crate) fn proposals(&self, shard: u32) -> &Arc<ProposalQueue> {
        &self.proposal_queues[shard as usize]
    }

    /// The queues of the catalog, and of the data shards that this broker knows of.
    pub(crate) fn proposal_queues(&self) -> &[Arc<ProposalQueue>] {
        &self.proposal_queues[..=self.metadata.placement().shard_count() as usize]
    }

    /// Fails all pending commands, and refuses new ones.
    pub(crate) fn close_proposals(&self, reason: &crate::Error) {
        for proposals in &self.proposal_queues {
            proposals.close(reason.clone());
        }
    }

    /// Submits a command to the catalog, and waits until it is applied.
    pub(crate) async fn submit(&self, command: Command) -> Result<()> {
        let waiting = Arc::<Waiting>::default();
        self.proposals(CATALOG).submit(command, waiting.clone())?;
        Receipt::<()>::pending(waiting, 0).await
    }

    /// Waits until the node is stopped.
    pub(crate) async fn stopped(&self) {
        let mut stop = self.stop.subscribe();
        while !*stop.borrow_watched() && stop.changed().await.is_ok() {}
    }

    /// Ends all tasks that [`Context::spawn`] has started.
    pub(crate) fn stop(&self) {
        self.stop.send_if_different(true);
    }

    /// Waits for the next round of periodic work. There is one for each heartbeat.
    ///
    /// All tasks get their ticks at the same moments, because waking the thread costs an idle
    /// broker more than their work does. So the first tick can come at once.
    pub(crate) async fn tick(&self) {
        let (now, interval) = (Types::now(), self.options.timing.heartbeat);
        let since_tick = (now - self.started_at).as_nanos() % interval.as_nanos();
        Types::sleep_until(now + interval - Duration::from_nanos(since_tick as u64)).await;
    }

    /// Waits before a request is retried. Most retries wait for an election, whose length follows
    /// from the heartbeat.
    pub(crate) async fn pause_before_retry(&self) {
        Types::sleep(RETRY_PAUSE.max(self.timing().heartbeat / 10)).await;
    }

    pub(crate) fn is_stopped(&self) -> bool {
        *self.stop.subscribe().borrow_watched()
    }

    /// Runs a task until it ends or the node is stopped.
    pub(crate) fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let context = self.clone();
        Types::spawn(async move {
            Types::select2(context.stopped(), task).await;
        });
    }
}

//! Queues the commands that this broker has submitted until they are applied. Each shard has a
//! queue.
//!
//! All waiting commands go into one proposal, and the next proposal is sent only when the previous
//! one was applied. So commands keep their order, and proposals grow with the load. A proposal is
//! sent again until it is applied. The state machine recognizes duplicates by their sequence.

use crate::broker::replication::{Command, Done};
use crate::cluster::codec::Wire;
use crate::cluster::command::{Proposal, Sender};
use crate::cluster::metadata::Metadata;
use crate::cluster::state::Session;
use crate::cluster::types::{Types, ensure_reached, level_of};
use crate::coordinator;
use crate::sys::wait::{Watermark, sleep_until};
use crate::{Error, ErrorKind, Result};
use openraft::alias::InstantOf;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// The most bytes in a proposal, unless its first command alone is larger.
const PROPOSAL_BYTES_MAX: usize = 4 << 20;
/// The largest command is an append of a 64 MiB batch.
const COMMAND_BYTES_MAX: usize = (64 << 20) + 1024;
/// Producers block while the queued commands have this many bytes.
const WAITING_BYTES_MAX: usize = 64 << 20;

pub(crate) struct ProposalQueue {
    node: u64,
    session: u64,
    metadata: Arc<Metadata>,
    queue: Mutex<Queue>,
    /// Grows whenever a command is submitted or completed.
    events: Watermark,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Queued>,
    bytes: usize,
    /// The sequence of the last proposal.
    sequence: u64,
    /// The proposal that is in flight.
    sent: Option<Sent>,
    /// When the last proposal was completed. Commands do not time out while the queue makes
    /// progress.
    moved_at: Option<InstantOf<Types>>,
    /// Set while failed commands are being reported. New appends are refused meanwhile, so that
    /// they cannot overtake the failed ones.
    failing: Option<Error>,
    /// Counts the failed appends and commits.
    failures: usize,
    /// Why the queue accepts no more commands.
    closed: Option<Error>,
}

struct Queued {
    command: Command,
    /// The result of [`len`].
    len: usize,
    done: Arc<dyn Done>,
    at: InstantOf<Types>,
}

struct Sent {
    bytes: usize,
    has_data: bool,
    done: Vec<Arc<dyn Done>>,
    at: InstantOf<Types>,
}

/// Whether a command carries data of the user. The broker itself repeats the others if they fail.
fn has_data(command: &Command) -> bool {
    match command {
        Command::Append { .. } => true,
        Command::Group { command, .. } => matches!(command, coordinator::Command::Commit(_)),
        _ => false,
    }
}

/// The approximate encoded length of a command.
fn len(command: &Command) -> usize {
    64 + match command {
        Command::Append { batch, .. } => batch.len(),
        Command::Group { .. } => command.to_bytes().len(),
        _ => 0,
    }
}

impl Queue {
    /// Producers block by `bytes`, so a wrong count would block them for ever, or never.
    fn debug_assert_bytes(&self) {
        debug_assert_eq!(
            self.bytes,
            self.waiting.iter().map(|it| it.len).sum::<usize>()
                + self.sent.as_ref().map_or(0, |sent| sent.bytes),
        );
    }

    fn pop_if(&mut self, is_wanted: impl FnOnce(&Queued) -> bool) -> Option<Queued> {
        self.waiting
            .front()
            .is_some_and(is_wanted)
            .then(|| self.waiting.pop_front())
            .flatten()
    }
}

impl ProposalQueue {
    pub(crate) fn new(node: u64, session: u64, metadata: Arc<Metadata>) -> Arc<Self> {
        Arc::new(Self {
            node,
            session,
            metadata,
            queue: Mutex::default(),
            events: Watermark::default(),
        })
    }

    pub(crate) fn node(&self) -> u64 {
        self.node
    }

    /// Whether this process or an earlier one with this directory can have sent the proposal.
    pub(crate) fn may_have_sent(&self, proposal: &Session) -> bool {
        (proposal.number, proposal.sequence) <= (self.session, self.queue.lock().sequence)
    }

    pub(crate) fn submit(&self, command: Command, done: Arc<dyn Done>) -> Result<()> {
        let len = len(&command);
        if len > COMMAND_BYTES_MAX {
            bail!(
                TooLarge,
                "a command has {len} bytes: the limit is {COMMAND_BYTES_MAX}"
            );
        }
        let needed = level_of(&command)?;
        if needed > 0 {
            ensure_reached(self.metadata.placement().level, needed)?;
        }
        let mut queue = self.queue.lock();
        // Only appends are refused. A group member repeats its command from within the report of a
        // failure, and that has to work.
        let failing = queue
            .failing
            .as_ref()
            .filter(|_| matches!(command, Command::Append { .. }));
        if let Some(reason) = queue.closed.as_ref().or(failing) {
            return Err(reason.clone());
        }
        queue.bytes += len;
        queue.waiting.push_back(Queued {
            command,
            len,
            done,
            at: Types::now(),
        });
        drop(queue);
        self.events.increment();
        Ok(())
    }

    /// Blocks while the queue is full.
    pub(crate) fn wait_for_room(&self, timeout: Duration) -> Result<()> {
        if self.wait_until(timeout, |queue| queue.bytes < WAITING_BYTES_MAX) {
            return Ok(());
        }
        Err(error!(
            BufferFull,
            "no majority of the brokers has acknowledged records for {timeout:?}: see `block_max`"
        ))
    }

    /// How many appends and commits have failed.
    pub(crate) fn failures(&self) -> usize {
        self.queue.lock().failures
    }

    /// Blocks until the queue is empty, or the timeout is over. Returns whether all appends and
    /// commits were applied. `failures` is an earlier result of [`ProposalQueue::failures`].
    pub(crate) fn wait_until_empty(&self, failures: usize, timeout: Duration) -> bool {
        self.wait_until(timeout, |queue| {
            queue.sent.is_none() && queue.waiting.is_empty()
        });
        let queue = self.queue.lock();
        queue.failures == failures
            && !queue.sent.as_ref().is_some_and(|sent| sent.has_data)
            && !queue.waiting.iter().any(|queued| has_data(&queued.command))
    }

    fn wait_until(&self, timeout: Duration, is_reached: impl Fn(&Queue) -> bool) -> bool {
        let look = || is_reached(&self.queue.lock()).then_some(());
        // Usually there is nothing to wait for.
        look().is_some()
            || sleep_until(Some(timeout), |waker| {
                self.events.poll_for(Some(waker), look)
            })
            .is_some()
    }

    /// Waits for commands, and returns them as the next proposal, with its sequence.
    pub(crate) async fn next(&self) -> (u64, Proposal) {
        self.events.wait_for(|| self.take()).await
    }

    fn take(&self) -> Option<(u64, Proposal)> {
        let mut queue = self.queue.lock();
        if queue.sent.is_some() || queue.waiting.is_empty() {
            return None;
        }
        let (mut bytes, mut commands, mut done) = (0, Vec::new(), Vec::new());
        let at = queue.waiting.front()?.at;
        // The deletion of a topic needs a proposal of its own: see `StateMachine::apply_proposal`.
        let is_deletion = |command: &Command| matches!(command, Command::DeleteTopic { .. });
        let fits = |queued: &Queued, bytes: usize, last: Option<&Command>| {
            let Some(last) = last else { return true };
            bytes + queued.len <= PROPOSAL_BYTES_MAX
                && !is_deletion(&queued.command)
                && !is_deletion(last)
        };
        while let Some(queued) = queue.pop_if(|queued| fits(queued, bytes, commands.last())) {
            bytes += queued.len;
            commands.push(queued.command);
            done.push(queued.done);
        }
        assert!(!commands.is_empty(), "the first command always fits");
        assert!(commands.len() == 1 || bytes <= PROPOSAL_BYTES_MAX);
        assert!(commands.len() == 1 || !commands.iter().any(is_deletion));
        queue.sequence += 1;
        queue.sent = Some(Sent {
            bytes,
            has_data: commands.iter().any(has_data),
            done,
            at,
        });
        queue.debug_assert_bytes();
        let sequence = queue.sequence;
        drop(queue);
        let sender = Sender {
            node: self.node,
            session: self.session,
            sequence,
            catalog_len: self.metadata.len(),
        };
        Some((sequence, Proposal::new(sender, commands.iter())))
    }

    /// Waits until the proposal with this sequence was applied or has failed.
    pub(crate) async fn completed(&self, sequence: u64) {
        let is_open = |queue: &Queue| queue.sent.is_some() && queue.sequence == sequence;
        self.events
            .wait_for(|| (!is_open(&self.queue.lock())).then_some(()))
            .await;
    }

    /// Reports the outcomes of a proposal of this node, which any replica may have applied.
    pub(crate) fn complete(
        &self,
        Session {
            number,
            sequence,
            outcomes,
        }: Session,
    ) {
        let mut queue = self.queue.lock();
        if (number, sequence) != (self.session, queue.sequence) {
            return;
        }
        let Some(sent) = queue.sent.take() else {
            return;
        };
        queue.bytes -= sent.bytes;
        queue.moved_at = Some(Types::now());
        drop(queue);
        let outcomes = sent.done.into_iter().zip(outcomes);
        outcomes.for_each(|(done, outcome)| {
            let _ = outcome.as_ref().inspect_err(|error| done.failed(error));
            done.done(outcome);
        });
        self.events.increment();
    }

    /// Fails the commands that have waited for longer than `timeout`. `causes` returns what is
    /// known to be wrong, for the message.
    pub(crate) fn fail_overdue(&self, timeout: Duration, causes: impl FnOnce() -> Vec<String>) {
        self.fail(timeout, || {
            let mut message = format!("no majority of the brokers has responded for {timeout:?}");
            message.extend(causes().iter().map(|cause| format!(" ({cause})")));
            Error::new(ErrorKind::Unavailable, message)
        });
    }

    /// Fails all pending commands, and refuses new ones.
    pub(crate) fn close(&self, reason: Error) {
        self.queue.lock().closed.get_or_insert(reason.clone());
        self.fail(Duration::ZERO, || reason);
    }

    /// Fails the commands that have waited for `age` without progress. Those in flight get
    /// `OutcomeUnknown`.
    fn fail(&self, age: Duration, reason: impl FnOnce() -> Error) {
        let mut queue = self.queue.lock();
        let moved_at = queue.moved_at;
        let is_late = |at: InstantOf<Types>| {
            Types::now() - moved_at.map_or(at, |moved_at| moved_at.max(at)) >= age
        };
        let sent = queue.sent.take_if(|sent| is_late(sent.at));
        let mut late = Vec::new();
        // All commands behind a failed one fail too, so that no record overtakes another.
        while let Some(queued) =
            queue.pop_if(|queued| sent.is_some() || !late.is_empty() || is_late(queued.at))
        {
            queue.bytes -= queued.len;
            queue.failures += usize::from(has_data(&queued.command));
            late.push(queued.done);
        }
        queue.bytes -= sent.as_ref().map_or(0, |sent| sent.bytes);
        queue.failures += usize::from(sent.as_ref().is_some_and(|sent| sent.has_data));
        if sent.is_none() && late.is_empty() {
            return;
        }
        queue.debug_assert_bytes();
        assert!(
            queue.waiting.is_empty(),
            "no command overtakes a failed one"
        );
        let reason = reason();
        let unchanged = Error::new(reason.kind(), format!("{reason}: nothing was changed"));
        queue.failing = Some(unchanged.clone());
        drop(queue);
        let unknown = error!(OutcomeUnknown, "{reason}: the change may still be applied");
        let sent = sent
            .into_iter()
            .flat_map(|sent| sent.done)
            .map(|done| (done, &unknown));
        let failed: Vec<_> = sent
            .chain(late.into_iter().map(|done| (done, &unchanged)))
            .collect();
        failed.iter().for_each(|(done, error)| done.failed(error));
        self.queue.lock().failing = None;
        failed
            .into_iter()
            .for_each(|(done, error)| done.done(Err(error.clone())));
        self.events.increment();
    }
}

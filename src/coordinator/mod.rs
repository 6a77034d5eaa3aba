//! The rules of consumer groups: who is a member, who owns a partition, and who may commit.
//!
//! It also has the rules of [`transactions`], because those commit the offsets of groups.
//!
//! The [`Coordinator`] is plain data, which changes only by [`Command`]s and by changes of topics.
//! It has no lock, no clock and no files. A broker that works alone applies each command at once.
//! In a cluster the catalog orders the commands, and each broker applies all of them.
//!
//! So the result of a command must depend only on the state and the command:
//!
//! - Assignors run outside. They may be closures, which only some brokers have, and they may
//!   improve from one version to the next. Their result arrives as a command.
//! - Timers run outside, and submit commands. A member times its own polls. [`SessionTimers`] time
//!   the static members that are away. `group::remote` times the members of Kafka's protocol.
//!
//! Only changes are commands. A poll that finds nothing new does not reach the coordinator.

mod command;
mod members;
mod offsets;
mod transactions;
#[cfg(feature = "kafka")]
mod usage;

pub(crate) use command::{
    Action, Command, Commit, CommitEntry, CommitKind, Host, MemberId, Ownership, Profile,
    Subscription, Takeover, Targets,
};
#[cfg(any(test, feature = "kafka"))]
pub(crate) use command::{Classic, ClassicAssignment, Metadata, Remote};
#[cfg(any(test, feature = "cluster", feature = "kafka"))]
pub(crate) use members::remote::Duty;
pub(crate) use members::{Members, Presence, replaced};
#[cfg(any(test, feature = "kafka"))]
pub(crate) use members::{remote::to_wire_epoch, rounds::Phase};
pub use offsets::CommittedOffset;
pub(crate) use offsets::{Committed, GroupOffsets, METADATA_LEN_MAX, Millis, Offsets, to_millis};
#[cfg(feature = "client")]
pub(crate) use transactions::forgotten_producer;
pub(crate) use transactions::{
    Init, Origin, ProducerEpoch, Status, TransactionAction, TransactionCommand, TransactionKey,
    TransactionRules, TransactionState, TransactionTimers, Transactions, replaced_producer,
};
#[cfg(feature = "kafka")]
pub(crate) use usage::{Growth, Pool};
#[cfg(feature = "kafka")]
pub(crate) use {command::Pattern, members::Member, members::rounds::rebalancing};

use crate::error::Reason;
use crate::record::TopicPartition;
use crate::{Error, ErrorKind, Result};
use members::unknown_member;

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The most groups that can have members at the same time. Remote clients also cannot commit for
/// a new group while so many have offsets.
const GROUPS_MAX: usize = 100_000;
/// The most memory that the remote members of all groups may take, with their metadata and shares.
const REMOTE_BYTES_MAX: usize = 32 << 20;
/// Remote clients cannot add offsets beyond this total, as [`Offsets::bytes`] counts it.
const OFFSETS_BYTES_MAX: usize = 256 << 20;
/// The longest name of a group or of a transactional id, in bytes. Each stored offset repeats it.
const GROUP_NAME_LEN_MAX: usize = 1024;

/// What a group has to know of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TopicFacts {
    /// Another topic of the same name has another id.
    pub(crate) id: u128,
    pub(crate) partition_count: u32,
}

/// Looks up a topic by its name. `None` means that it does not exist.
pub(crate) type FactsOf<'a> = &'a dyn Fn(&str) -> Option<TopicFacts>;

/// The members and the committed offsets of all groups, and the transactions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Coordinator {
    /// Only the groups that have members.
    members: BTreeMap<Arc<str>, Members>,
    /// The highest epoch of a group that has lost all its members. A group that gets its first
    /// member starts here, so that no epoch of a group comes twice.
    epoch_floor: u64,
    offsets: Offsets,
    #[serde(default)]
    transactions: Transactions,
    /// In a cluster, the catalog sets this from its level before each command.
    #[serde(skip)]
    pub(crate) transaction_rules: TransactionRules,
    /// The sum of [`remote_bytes`] over all groups.
    #[serde(default, skip_serializing_if = "is_zero")]
    remote_bytes: usize,
    /// What has happened since [`Coordinator::take_events`], each with the name of its group.
    #[serde(skip)]
    events: Vec<(Arc<str>, Event)>,
}

/// A change in a group that somebody outside of the coordinator has to act on.
///
/// A broker that installs a snapshot gets no events. So they only say where to look.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// The member has to look at its partitions.
    News(MemberId),
    /// Another member has joined with the instance id of this one.
    Replaced(MemberId),
    /// A member has to run the assignor.
    AssignmentDue,
    /// The group has a new assignment.
    Assigned {
        epoch: u64,
        members: usize,
        partitions: usize,
    },
    /// A group that has or had remote members may have changed.
    Remote,
    /// A static member has left, so its session timer starts.
    Away,
    /// A static member has not returned in time.
    SessionExpired {
        member: MemberId,
        session_timeout: Duration,
    },
    /// An offset was committed or removed. It may be the same as `before`.
    Offset {
        partition: TopicPartition,
        before: Option<Committed>,
    },
    /// The group has offsets, and has got its first member or has none any more.
    IdleChanged,
    /// The group has no members, and was used again.
    Renewed,
    /// The offsets of the group are gone, or so is the note that they have expired.
    Forgotten,
    /// The offsets of the group have expired.
    Expired,
    /// A transactional id has changed. It stands in place of the group's name.
    Transaction,
}

impl Event {
    /// Sends a `tracing` event, if an operator wants to know of this one. No lock may be held.
    pub(crate) fn report(&self, group: &str) {
        match self {
            Self::Assigned {
                epoch,
                members,
                partitions,
            } => tracing::info!(
                group,
                generation = epoch,
                members,
                partitions,
                "the group rebalances"
            ),
            Self::SessionExpired {
                member,
                session_timeout,
            } => tracing::warn!(
                group,
                member = &**member,
                ?session_timeout,
                "a static member has not returned in time, and is expelled"
            ),
            // The program has asked for expiry. Only a consumer that comes back gets a warning.
            Self::Expired => tracing::info!(group, "the offsets of a group have expired"),
            _ => {}
        }
    }
}

impl Coordinator {
    /// Applies a command at the time `now`. A command that fails changes nothing.
    ///
    /// # Errors
    /// - `Fenced`: the member is not in the group, or has lost a partition that it commits.
    /// - `Conflict`: the group must not have members, or they have no assignor in common.
    /// - `NotFound`: a topic was deleted, or there is no group to delete.
    /// - `InvalidInput`, `TooLarge`: the command is malformed, or exceeds a limit.
    pub(crate) fn apply(
        &mut self,
        command: &Command,
        facts_of: FactsOf<'_>,
        now: Millis,
    ) -> Result<()> {
        match command {
            Command::Member {
                group,
                member,
                action,
            } => {
                ensure_group_name(group)?;
                self.ensure_room(group, member, action)?;
                self.change_members(group, now, |it| it.apply(member, action, facts_of))
            }
            Command::Assign {
                group,
                epoch,
                targets,
            } => self.change_members(group, now, |it| it.assign(*epoch, targets)),
            Command::Commit(commit) => self.commit(commit, facts_of, now),
            Command::Transaction(command) => self.apply_to_transactions(command, facts_of, now),
            Command::DeleteGroup { group } => {
                self.ensure_no_members(group)?;
                self.transactions.ensure_settled(group, |_| true)?;
                if !self.offsets.remove_group(group, &mut self.events) {
                    return Err(no_group(group));
                }
                Ok(())
            }
            Command::DeleteOffsets { group, partitions } => {
                let members = self.members(group);
                if members.is_none() && !self.offsets.groups.contains_key(group) {
                    return Err(no_group(group));
                }
                if members.is_some_and(|all| partitions.iter().any(|it| all.may_read(&it.topic))) {
                    let error = error!(Conflict, "a member of group {group} reads the topic");
                    return Err(error.because(Reason::NonEmptyGroup));
                }
                self.transactions
                    .ensure_settled(group, |it| partitions.contains(it))?;
                self.offsets.remove(group, partitions, &mut self.events);
                Ok(())
            }
            Command::Barrier => Ok(()),
            Command::Disconnect(last) => {
                self.disconnect(&|it| it.node == last.node && it <= *last, now);
                Ok(())
            }
        }
    }

    /// Fails if an action would exceed a limit that all groups share.
    fn ensure_room(&self, group: &str, member: &str, action: &Action) -> Result<()> {
        let members = self.members(group);
        if matches!(action, Action::Join { .. })
            && members.is_none()
            && self.members.len() >= GROUPS_MAX
        {
            let error = error!(
                TooLarge,
                "{GROUPS_MAX} groups have members, which is the limit"
            );
            return Err(error.because(Reason::GroupFull));
        }
        let added = self.added_remote_bytes(group, member, action);
        if added > 0 {
            ensure_remote_bytes_fit(self.remote_bytes + added)?;
        }
        Ok(())
    }

    fn added_remote_bytes(&self, group: &str, member: &str, action: &Action) -> usize {
        let replaced_bytes = match (action, self.members(group).and_then(|it| it.get(member))) {
            (Action::Sync { .. }, _) | (_, None) => 0,
            (_, Some(old)) => old.profile.remote_bytes(),
        };
        action.remote_bytes().saturating_sub(replaced_bytes)
    }

    fn commit(&mut self, commit: &Commit, facts_of: FactsOf<'_>, now: Millis) -> Result<()> {
        let group = &commit.group;
        if commit.member.is_none() {
            self.ensure_no_members(group)?;
        }
        for (partition, committed) in self.accepted_entries(commit, facts_of)? {
            self.offsets
                .insert(group, partition, committed, &mut self.events);
        }
        self.renew(group, now);
        Ok(())
    }

    /// Whether a commit would succeed, and would change no offset.
    pub(crate) fn has_already(&self, commit: &Commit, facts_of: FactsOf<'_>) -> bool {
        let is_stored = |entry: &CommitEntry| {
            self.offsets.get(&commit.group, &entry.partition) == Some(&entry.committed)
        };
        commit.entries.iter().all(is_stored)
            && (commit.member.is_some() || self.ensure_no_members(&commit.group).is_ok())
            && self.accepted_entries(commit, facts_of).is_ok()
    }

    /// Checks the entries of a commit, and returns those that count.
    ///
    /// If a partition has several, only the last one counts. The store relies on one event for each
    /// partition, because it knows only the records before the last offset.
    fn accepted_entries(
        &self,
        commit: &Commit,
        facts_of: FactsOf<'_>,
    ) -> Result<BTreeMap<TopicPartition, Committed>> {
        let group = &commit.group;
        ensure_group_name(group)?;
        if matches!(commit.kind, CommitKind::Remote { .. })
            && self.offsets.groups.len() >= GROUPS_MAX
            && !self.offsets.groups.contains_key(group)
        {
            bail!(
                TooLarge,
                "{GROUPS_MAX} groups have offsets, which is the limit"
            );
        }
        let mut accepted = BTreeMap::new();
        for entry in &commit.entries {
            ensure_metadata_len(entry)?;
            match (self.check_entry(commit, entry, facts_of), commit.kind) {
                (Ok(()), _) => {
                    accepted.insert(entry.partition.clone(), entry.committed.clone());
                }
                (Err(_), CommitKind::Start) => {}
                (Err(error), CommitKind::Automatic) if error.kind() == ErrorKind::NotFound => {}
                (Err(error), _) => return Err(error),
            }
        }
        let is_changed = |partition: &TopicPartition| accepted.contains_key(partition);
        self.transactions.ensure_settled(group, is_changed)?;
        if matches!(commit.kind, CommitKind::Remote { .. }) {
            let added = self.offsets.growth(group, &accepted);
            if added > 0 && self.offsets.bytes() + added > OFFSETS_BYTES_MAX {
                bail!(
                    TooLarge,
                    "the offsets of all groups would take more than {OFFSETS_BYTES_MAX} bytes: \
                     delete groups that are not needed"
                );
            }
        }
        Ok(accepted)
    }

    /// Fails unless the sender of a commit may set the offset of one partition.
    fn check_entry(
        &self,
        commit: &Commit,
        entry: &CommitEntry,
        facts_of: FactsOf<'_>,
    ) -> Result<()> {
        let (group, partition) = (&commit.group, &entry.partition);
        if let (Some(member), CommitKind::Remote { generation }) = (&commit.member, commit.kind) {
            let members = self.members(group).ok_or_else(|| unknown_member(member))?;
            members.ensure_may_commit(member, generation, partition)?;
        } else if let Some(member) = &commit.member {
            let Some(ownership) = entry.ownership else {
                bail!(Fenced, "{member} has never owned {partition}");
            };
            let owned = self.ensure_owner(group, member, partition, ownership);
            let is_first_offset = || {
                commit.kind == CommitKind::Start
                    && self.offsets.get(group, partition).is_none()
                    && !self
                        .members(group)
                        .is_some_and(|it| it.has_owner(partition))
            };
            // An ownership ends with its topic, so the topic of an owner exists.
            if owned.is_ok() || !is_first_offset() {
                return owned;
            }
        }
        match facts_of(&partition.topic) {
            Some(topic) if topic.id == entry.committed.topic_id => Ok(()),
            _ => Err(deleted(partition)),
        }
    }

    /// Fails unless a member has owned a partition without a break since it got `ownership`.
    ///
    /// # Errors
    /// `NotFound` if the topic was deleted, and otherwise `Fenced`.
    pub(crate) fn ensure_owner(
        &self,
        group: &str,
        member: &str,
        partition: &TopicPartition,
        ownership: Ownership,
    ) -> Result<()> {
        let members = self.members(group).ok_or_else(|| unknown_member(member))?;
        members.ensure_owner(member, partition, ownership)
    }

    fn ensure_no_members(&self, group: &str) -> Result<()> {
        if self.members.contains_key(group) {
            let error = error!(
                Conflict,
                "group {group} has members: only they can change its offsets"
            );
            return Err(error.because(Reason::NonEmptyGroup));
        }
        Ok(())
    }

    /// Changes the members of a group. While it has none, the time until its expiry runs.
    fn change_members<T>(
        &mut self,
        group: &Arc<str>,
        now: Millis,
        change: impl FnOnce(&mut Members) -> T,
    ) -> T {
        let entry = self.members.entry(group.clone());
        let members = entry.or_insert_with(|| Members::new(self.epoch_floor));
        let was_empty = members.is_empty();
        let bytes_before = remote_bytes(group, members);
        let epoch_before = members.epoch();
        let result = change(members);
        members.advance_round();
        assert!(members.epoch() >= epoch_before, "epochs fence old commits");
        if cfg!(debug_assertions) {
            members.assert_invariants();
        }
        let bytes = remote_bytes(group, members);
        self.remote_bytes = (self.remote_bytes + bytes).saturating_sub(bytes_before);
        if bytes + bytes_before > 0 {
            members.events.push(Event::Remote);
        }
        let events = members.events.drain(..);
        self.events.extend(events.map(|it| (group.clone(), it)));
        let is_empty = members.is_empty();
        if is_empty {
            self.epoch_floor = self.epoch_floor.max(members.epoch());
            self.members.remove(group);
        }
        if is_empty != was_empty {
            self.offsets
                .set_idle_since(group, is_empty.then_some(now), &mut self.events);
        }
        result
    }

    fn change_all_members(&mut self, now: Millis, change: impl Fn(&mut Members)) {
        let groups: Vec<_> = self.members.keys().cloned().collect();
        for group in groups {
            self.change_members(&group, now, &change);
        }
    }

    /// Lets the members leave whose processes are gone.
    pub(crate) fn disconnect(&mut self, is_gone: &dyn Fn(Host) -> bool, now: Millis) {
        self.change_all_members(now, |members| members.disconnect(is_gone));
    }

    /// Notes that topics were created, altered or deleted.
    pub(crate) fn update_topics(&mut self, facts_of: FactsOf<'_>, now: Millis) {
        self.change_all_members(now, |members| {
            members.update_topics(facts_of);
            members.notify_rules();
        });
    }

    /// Lets the groups that have read a topic begin at the first record of its new partitions.
    pub(crate) fn add_partitions(&mut self, topic: &Arc<str>, topic_id: u128, added: Range<u32>) {
        self.offsets
            .add_partitions(topic, topic_id, added, &mut self.events);
    }

    /// Removes the offsets of a deleted topic.
    pub(crate) fn forget_topic(&mut self, topic: &str, topic_id: u128) {
        self.offsets.remove_topic(topic, topic_id, &mut self.events);
    }

    /// Notes that a group is in use, so that the time until its expiry starts again.
    pub(crate) fn renew(&mut self, group: &Arc<str>, now: Millis) {
        if !self.members.contains_key(group) {
            self.offsets
                .set_idle_since(group, Some(now), &mut self.events);
        }
    }

    /// Removes the offsets of the groups that have had no members and no commits for `retention`.
    pub(crate) fn expire(&mut self, now: Millis, retention: Duration) {
        let limit = now.saturating_sub(to_millis(retention));
        self.offsets.expire(limit, &mut self.events);
    }

    /// Adds offsets that were read from the disk.
    pub(crate) fn add_offsets(&mut self, offsets: Offsets) {
        self.offsets.extend(offsets);
    }

    /// Replaces all offsets, for example by those that another process has stored.
    pub(crate) fn replace_offsets(&mut self, offsets: Offsets) {
        self.offsets = offsets;
    }

    /// Returns the events since the last call, each with the name of its group.
    pub(crate) fn take_events(&mut self) -> Vec<(Arc<str>, Event)> {
        std::mem::take(&mut self.events)
    }

    pub(crate) fn offsets(&self) -> &Offsets {
        &self.offsets
    }

    /// The members of a group, if it has any.
    pub(crate) fn members(&self, group: &str) -> Option<&Members> {
        self.members.get(group)
    }

    /// The names of the groups that have members or offsets.
    pub(crate) fn group_names(&self) -> BTreeSet<&Arc<str>> {
        let with_offsets = self.offsets.groups.keys();
        with_offsets.chain(self.members.keys()).collect()
    }

    /// The processes in which members run.
    #[cfg(feature = "cluster")]
    pub(crate) fn hosts(&self) -> BTreeSet<Host> {
        let members = self.members.values().flat_map(Members::iter);
        members.filter_map(|(_, member)| member.host()).collect()
    }
}

/// About how much memory a group takes for its remote members. It is zero if there are none.
fn remote_bytes(name: &str, members: &Members) -> usize {
    match members.remote_bytes() {
        0 => 0,
        bytes => bytes + name.len(),
    }
}

/// Fails if this is more memory than the remote members of all groups may take.
pub(crate) fn ensure_remote_bytes_fit(bytes: usize) -> Result<()> {
    if bytes > REMOTE_BYTES_MAX {
        let error = error!(
            TooLarge,
            "the remote members of all groups would take more than {REMOTE_BYTES_MAX} bytes"
        );
        return Err(error.because(Reason::GroupFull));
    }
    Ok(())
}

fn is_zero(number: &usize) -> bool {
    *number == 0
}

fn no_group(name: &str) -> Error {
    error!(NotFound, "there is no group {name}").because(Reason::UnknownGroup)
}

/// Times the static members that are away. In a cluster, only the leader of the catalog does this,
/// and a new leader starts all timers anew.
#[derive(Default)]
pub(crate) struct SessionTimers {
    /// The end of each session, by group and member.
    deadlines: BTreeMap<(Arc<str>, MemberId), Duration>,
}

impl SessionTimers {
    /// Starts the timers of members that have left since the last call, and drops those of members
    /// that are gone. Returns the commands that expel the members whose time is over.
    pub(crate) fn update(&mut self, coordinator: &Coordinator, now: Duration) -> Vec<Command> {
        let running = std::mem::take(&mut self.deadlines);
        let mut commands = Vec::new();
        for (group, members) in &coordinator.members {
            let away = members.iter().filter(|it| it.1.presence == Presence::Away);
            for (id, member) in away {
                let key = (group.clone(), id.clone());
                let new = now.saturating_add(member.profile.session_timeout);
                let deadline = running.get(&key).copied().unwrap_or(new);
                if deadline <= now {
                    commands.push(Command::Member {
                        group: group.clone(),
                        member: id.clone(),
                        action: Action::Expel,
                    });
                }
                self.deadlines.insert(key, deadline);
            }
        }
        commands
    }

    /// When the next session ends after `now`.
    pub(crate) fn next_deadline(&self, now: Duration) -> Option<Duration> {
        let deadlines = self.deadlines.values().copied();
        deadlines.filter(|deadline| *deadline > now).min()
    }
}

/// Fails unless a group can have this name. Kafka's clients use any text, and not only what a topic
/// may be called. Control characters are refused, because names are shown in terminals.
pub(crate) fn ensure_group_name(name: &str) -> Result<()> {
    if !(1..=GROUP_NAME_LEN_MAX).contains(&name.len()) || name.contains(char::is_control) {
        let error = error!(
            InvalidInput,
            "{name:?} is no name for a group: it needs 1 to {GROUP_NAME_LEN_MAX} bytes, and no \
             control characters"
        );
        return Err(error.because(Reason::InvalidGroupName));
    }
    Ok(())
}

/// Fails if the text beside an offset is too long.
pub(crate) fn ensure_metadata_len(entry: &CommitEntry) -> Result<()> {
    let len = entry.committed.offset.metadata.len();
    if len > METADATA_LEN_MAX {
        bail!(
            TooLarge,
            "a commit with a text of {len} bytes: the limit is {METADATA_LEN_MAX}"
        );
    }
    Ok(())
}

/// The error for a commit to a topic that was deleted.
pub(crate) fn deleted(partition: &TopicPartition) -> Error {
    error!(NotFound, "{partition} is gone: its topic was deleted")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_offsets_have_a_common_limit_that_spares_groups_which_do_not_grow() -> Result<()> {
        let mut coordinator = Coordinator::default();
        let facts = TopicFacts {
            id: 1,
            partition_count: 1000,
        };
        let committed = Committed {
            topic_id: facts.id,
            offset: CommittedOffset::new(0).metadata("x".repeat(METADATA_LEN_MAX)),
            revision: Default::default(),
            leader_epoch: None,
        };
        let entry = |number| CommitEntry {
            partition: ("orders", number).into(),
            ownership: None,
            committed: committed.clone(),
        };
        let commit = |group: usize| {
            Command::Commit(Commit {
                group: group.to_string().into(),
                member: None,
                kind: CommitKind::Remote { generation: -1 },
                entries: (0..facts.partition_count).map(entry).collect(),
            })
        };
        let mut apply = |command| coordinator.apply(&command, &|_| Some(facts), 0);
        let refused = (0..70).find(|group| apply(commit(*group)).is_err());
        assert_eq!(refused, Some(62));
        apply(commit(1))?;
        apply(Command::DeleteGroup { group: "61".into() })?;
        apply(commit(62))
    }
}

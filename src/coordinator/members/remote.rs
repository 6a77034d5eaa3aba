//! Members that speak Kafka's protocol: their commits, their deadlines, and those of KIP-848.
//!
//! A member of KIP-848 hears of its partitions in the response to a heartbeat, and says in a later
//! heartbeat what it has given up. It takes new partitions only when it has nothing to give up.

use super::rounds::{Phase, rebalancing};
use super::{Member, Members, Place, Presence, unknown_member};
use crate::Result;
use crate::coordinator::command::{MemberId, Ownership, Takeover};
use crate::error::Reason;
use crate::record::TopicPartition;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// How far a member of KIP-848 has followed its group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The last epoch of the group in which the member had nothing to give up.
    pub(crate) epoch: u64,
    /// The member still sends this one if it has missed the last response.
    pub(crate) previous_epoch: u64,
    /// The member was told to give these up.
    pub(crate) revoking: BTreeSet<TopicPartition>,
}

impl Progress {
    pub(super) fn new(epoch: u64) -> Self {
        Self {
            epoch,
            previous_epoch: epoch,
            revoking: BTreeSet::new(),
        }
    }
}

/// What a remote member has to do to stay in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Duty {
    /// It waits for other members, and cannot send heartbeats meanwhile.
    None,
    Heartbeat,
    /// It also has to take its part in a rebalance. Each `step` has a timeout of its own.
    Rebalance {
        step: u64,
        timeout: Duration,
    },
}

/// An epoch as Kafka's protocol has it. It begins at 1 again after the highest number.
pub(crate) fn to_wire_epoch(epoch: u64) -> i32 {
    let count = u64::from(i32::MAX.unsigned_abs());
    i32::try_from(epoch.saturating_sub(1) % count + 1).expect("it is at most `count`")
}

impl Members {
    /// About how much memory the remote members take. It is zero only if there are none.
    pub(crate) fn remote_bytes(&self) -> usize {
        let profiles = self.iter().map(|(_, member)| member.profile.remote_bytes());
        let shares = self.round().and_then(|it| it.shares.as_ref());
        let shares = shares.into_iter().flatten().map(|(_, share)| share.size());
        profiles.chain(shares).sum()
    }

    /// The remote members that are not away, with their duties.
    pub(crate) fn duties(&self) -> Vec<(&MemberId, &Member, Duty)> {
        let classic = self.members.values().filter(|it| it.is_classic());
        let timeouts = classic.filter_map(|it| Some(it.profile.remote.as_ref()?.rebalance_timeout));
        let round_timeout = timeouts.max().unwrap_or_default();
        let duty = |id: &MemberId, member: &Member| {
            let remote = member.profile.remote.as_ref()?;
            if let Some(progress) = &member.progress {
                let revoke = Duty::Rebalance {
                    step: progress.epoch,
                    timeout: remote.rebalance_timeout,
                };
                let is_revoking = !progress.revoking.is_empty();
                return Some(if is_revoking { revoke } else { Duty::Heartbeat });
            }
            let round = self.round()?;
            let act = |half| Duty::Rebalance {
                step: 2 * u64::from(round.generation.unsigned_abs()) + half,
                timeout: round_timeout,
            };
            Some(match round.phase {
                Phase::Syncing if round.leader.as_ref() == Some(id) => act(0),
                Phase::Joining if !round.joined.contains(id) => act(1),
                Phase::Joining | Phase::Syncing => Duty::None,
                Phase::Stable => Duty::Heartbeat,
            })
        };
        self.iter()
            .filter(|(_, member)| member.presence != Presence::Away)
            .filter_map(|(id, member)| Some((id, member, duty(id, member)?)))
            .collect()
    }

    /// Fails unless a remote member may commit an offset of a partition. `generation` is what the
    /// member has sent: its generation if it is classic, and otherwise its epoch.
    ///
    /// # Errors
    /// `Fenced` or `Conflict`, with the reason that the member's protocol has for the case.
    pub(crate) fn ensure_may_commit(
        &self,
        id: &str,
        generation: i32,
        partition: &TopicPartition,
    ) -> Result<()> {
        let owner = self.places.get(partition).and_then(|it| it.owner.as_ref());
        let has_other_owner = owner.is_some_and(|(owner, _)| **owner != *id);
        let Some(progress) = self.progress(id) else {
            let round = self.ensure_generation(id, generation)?;
            if round.phase == Phase::Syncing || has_other_owner {
                return Err(rebalancing());
            }
            return Ok(());
        };
        // The epoch also grows if other partitions move. That does not fence a commit on its way.
        let age = i64::from(to_wire_epoch(progress.epoch)) - i64::from(generation);
        let seen = u64::try_from(age).map(|age| progress.epoch.saturating_sub(age));
        let has_owned = |(_, since): &(_, Ownership)| seen.is_ok_and(|seen| since.0 <= seen);
        if has_other_owner || !(age == 0 || owner.is_some_and(has_owned)) {
            let error = error!(Fenced, "{id} has not owned {partition} since that epoch");
            return Err(error.because(Reason::StaleMemberEpoch));
        }
        Ok(())
    }

    /// `None` unless `id` is a member of KIP-848 that has not left.
    pub(crate) fn progress(&self, id: &str) -> Option<&Progress> {
        let member = self.get(id).filter(|it| it.presence != Presence::Away)?;
        member.progress.as_ref()
    }

    /// The id of a topic of which the group has partitions.
    pub(crate) fn topic_id(&self, topic: &str) -> Option<u128> {
        Some(self.topics.get(topic)?.facts.id)
    }

    /// Whether a member has subscribed to a topic, or may have without the coordinator knowing.
    pub(crate) fn may_read(&self, topic: &str) -> bool {
        self.members.values().any(|member| {
            let topics = &member.profile.subscription.topics;
            topics.contains(topic) || member.is_classic() && topics.is_empty()
        })
    }

    /// Each partition with its owner and its target.
    pub(crate) fn places(&self) -> impl Iterator<Item = (&TopicPartition, [Option<&MemberId>; 2])> {
        let places = self.places.iter();
        places.map(|(partition, place)| (partition, [Place::owner(place), place.target.as_ref()]))
    }

    /// The partitions of a member of KIP-848: first those that it may work on, then those that it
    /// was told to give up.
    pub(crate) fn told(&self, id: &MemberId) -> [Vec<(TopicPartition, Ownership)>; 2] {
        let revoking = self.progress(id).map(|it| &it.revoking);
        let owned = self.view(id, Takeover::FromAll).owned.into_iter();
        let (kept, revoked) = owned.partition(|it| revoking.is_none_or(|all| !all.contains(&it.0)));
        [kept, revoked]
    }

    /// Whether [`Action::Reconcile`](crate::coordinator::Action::Reconcile) would change a member
    /// of KIP-848 that releases nothing.
    pub(crate) fn has_news_for(&self, id: &MemberId) -> bool {
        let Some(progress) = self.progress(id) else {
            return false;
        };
        let (revoking, can_take) = self.next_revoking(id, progress);
        let can_advance = revoking.is_empty() && !self.is_assignment_due();
        revoking != progress.revoking || can_advance && (can_take || progress.epoch != self.epoch)
    }

    /// What a member has to give up, and whether it could take a partition.
    ///
    /// A partition stays revoked if it becomes a target of the member again, because the member
    /// may have begun to give it up.
    fn next_revoking(
        &self,
        id: &MemberId,
        progress: &Progress,
    ) -> (BTreeSet<TopicPartition>, bool) {
        let view = self.view(id, Takeover::FromAll);
        let owned = view.owned.into_iter().map(|(partition, _)| partition);
        let told = owned.filter(|partition| progress.revoking.contains(partition));
        (told.chain(view.revoked).collect(), view.can_take)
    }

    pub(super) fn reconcile(
        &mut self,
        id: &MemberId,
        seen: u64,
        released: &[(TopicPartition, Ownership)],
    ) -> Result<()> {
        let mut progress = self.progress(id).ok_or_else(|| unknown_member(id))?.clone();
        if progress.epoch != seen {
            return Ok(());
        }
        self.release(id, released);
        progress.revoking = self.next_revoking(id, &progress).0;
        if progress.revoking.is_empty() && !self.is_assignment_due() {
            self.take(id, Takeover::FromAll);
            if progress.epoch != self.epoch {
                progress.previous_epoch = std::mem::replace(&mut progress.epoch, self.epoch);
            }
        }
        self.members.get_mut(id).expect("it was found").progress = Some(progress);
        Ok(())
    }
}

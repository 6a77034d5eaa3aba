//! Members that speak Kafka's classic protocol, which learn of their partitions only in rounds.
//!
//! ```text
//!     Joining   all classic members have to join again, and say what they still own
//!     Syncing   the generation has grown, and they wait for their shares
//!     Stable    they work, until a heartbeat tells them of the next round
//! ```
//!
//! If all members are classic, one of them is the *leader* and assigns. Its shares are passed on as
//! bytes, and the group has no places. Otherwise the group is *mixed*: an assignor of annals names
//! the targets, and a classic member gets those that are free at the end of a round.
//!
//! Two rules keep a mixed group right:
//!
//! 1. A member that joins a group with a leader gets nothing until the next round has ended. Only
//!    then is it known what the classic members own.
//! 2. A round begins when a classic member has to give up a partition, or can take one. It has no
//!    other way to hear of that.

use super::{Member, Members, may_take, unknown_member};
use crate::Result;
use crate::coordinator::Event;
use crate::coordinator::command::{ClassicAssignment, MemberId, Ownership, Profile, Takeover};
use crate::error::Reason;
use crate::record::TopicPartition;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What the classic members of a group have agreed on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Round {
    pub(crate) phase: Phase,
    /// Counts the rounds in which all members have joined.
    pub(crate) generation: i32,
    /// The members of this generation. Some may have left since.
    pub(crate) members: BTreeSet<MemberId>,
    /// An assignor that all members of this generation have offered.
    pub(crate) protocol: Arc<str>,
    /// The member that assigns in this generation. `None` if the group is mixed.
    pub(crate) leader: Option<MemberId>,
    /// `None` until this generation has its assignment. Empty if the group is mixed.
    pub(crate) shares: Option<BTreeMap<MemberId, ClassicAssignment>>,
    /// The members that wait for the next generation.
    pub(crate) joined: BTreeSet<MemberId>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    #[default]
    Joining,
    Syncing,
    Stable,
}

impl Members {
    /// `None` if the group has no classic members.
    pub(crate) fn round(&self) -> Option<&Round> {
        self.round.as_ref()
    }

    /// Whether a client has assigned the partitions, so that their owners are not known here.
    pub(crate) fn has_leader(&self) -> bool {
        self.round().is_some_and(|round| round.leader.is_some())
    }

    pub(crate) fn is_all_classic(&self) -> bool {
        self.members.values().all(Member::is_classic)
    }

    /// Returns the round, if `id` is a classic member of its present generation.
    ///
    /// # Errors
    /// `Fenced` otherwise.
    pub(crate) fn ensure_generation(&self, id: &str, generation: i32) -> Result<&Round> {
        let (Some(round), Some(true)) = (self.round(), self.get(id).map(Member::is_classic)) else {
            return Err(unknown_member(id));
        };
        if generation != round.generation || !round.members.contains(id) {
            let error = error!(Fenced, "the group is at generation {}", round.generation);
            return Err(error.because(Reason::IllegalGeneration));
        }
        Ok(round)
    }

    /// What a classic member may work on in a generation. It has to give up all else. `None` means
    /// that it has to wait. In a mixed group, a share has no bytes.
    ///
    /// A member gets its share even if the next round has begun. In a mixed group, that is how it
    /// learns what it has to give up in that round.
    ///
    /// # Errors
    /// `Conflict` if the member has to join the next round. Otherwise as `ensure_generation`.
    pub(crate) fn share(
        &self,
        id: &MemberId,
        generation: i32,
    ) -> Result<Option<ClassicAssignment>> {
        let round = self.ensure_generation(id, generation)?;
        let shares = match &round.shares {
            Some(shares) if !round.joined.contains(id) => shares,
            _ if round.phase == Phase::Syncing => return Ok(None),
            _ => return Err(rebalancing()),
        };
        let mut share = shares.get(id).cloned().unwrap_or_default();
        for (partition, place) in &self.places {
            if place.owner() == Some(id) && place.target.as_ref() == Some(id) {
                share.partitions.push(partition.clone());
            }
        }
        Ok(Some(share))
    }

    /// Lets a member wait for the next generation, if it is classic.
    pub(super) fn join_round(&mut self, id: &MemberId) {
        if self.members[id].is_classic() {
            let round = self.round.get_or_insert_default();
            round.phase = Phase::Joining;
            round.joined.insert(id.clone());
        }
    }

    /// Gives a static member the share of its predecessor without a round, if that is possible.
    pub(super) fn succeed_in_round(&mut self, id: &MemberId, old_id: &MemberId, old: &Profile) {
        let new = &self.members[id].profile;
        let protocol_types = [new, old].map(|it| it.classic().map(|it| &it.protocol_type));
        let is_same = protocol_types[0] == protocol_types[1]
            && new.assignors == old.assignors
            && new.subscription == old.subscription;
        let is_settled =
            |round: &&mut Round| round.phase == Phase::Stable && round.leader.is_some();
        let Some(round) = self.round.as_mut().filter(|it| is_same && is_settled(it)) else {
            return self.join_round(id);
        };
        round.members.remove(old_id);
        round.members.insert(id.clone());
        if round.leader.as_ref() == Some(old_id) {
            round.leader = Some(id.clone());
        }
        if let Some(shares) = &mut round.shares
            && let Some(share) = shares.remove(old_id)
        {
            shares.insert(id.clone(), share);
        }
    }

    /// Lets a classic member join the next round. It gives up what it no longer claims to own.
    pub(super) fn rejoin(&mut self, id: &MemberId, profile: &Profile, seen: i32) -> Result<()> {
        // What a member has owned in an earlier generation says nothing about this one.
        if self.round().is_none_or(|round| round.generation != seen) {
            return Err(rebalancing());
        }
        self.update(id, profile)?;
        let claimed: BTreeSet<_> = self.members[id].claims().collect();
        let mut given_up = self.view(id, Takeover::FromAll).owned;
        given_up.retain(|(partition, _)| !claimed.contains(partition));
        self.release(id, &given_up);
        self.join_round(id);
        Ok(())
    }

    /// Stores the shares, if they come from the leader of a generation that still waits for them.
    pub(super) fn sync(
        &mut self,
        id: &MemberId,
        seen: i32,
        shares: &BTreeMap<MemberId, ClassicAssignment>,
    ) {
        if let Some(round) = &mut self.round
            && round.phase == Phase::Syncing
            && round.generation == seen
            && round.leader.as_ref() == Some(id)
        {
            let mut shares = shares.clone();
            shares.retain(|id, _| round.members.contains(id));
            self.events.push(Event::Assigned {
                epoch: seen.unsigned_abs().into(),
                members: round.members.len(),
                partitions: shares.values().map(|it| it.partitions.len()).sum(),
            });
            round.shares = Some(shares);
            round.phase = Phase::Stable;
        }
    }

    /// Takes the round as far as it can go. This follows each change of the group.
    pub(in crate::coordinator) fn advance_round(&mut self) {
        let Some(mut round) = self.round.take() else {
            return;
        };
        let had_leader = round.leader.is_some();
        let classic = self.iter().filter(|(_, member)| member.is_classic());
        let classic: BTreeSet<_> = classic.map(|(id, _)| id.clone()).collect();
        round.joined.retain(|id| classic.contains(id));
        if round.phase == Phase::Joining && round.joined == classic && !classic.is_empty() {
            self.begin_generation(&mut round);
        }
        if had_leader && (round.leader.is_none() || classic.is_empty()) {
            // No assignment was due as long as the group had a leader.
            self.epoch += 1;
            self.events.push(Event::AssignmentDue);
        }
        if classic.is_empty() {
            return;
        }
        if round.phase == Phase::Syncing && round.leader.is_none() && !self.is_assignment_due() {
            for id in round.members.intersection(&classic) {
                self.take(id, Takeover::FromAll);
            }
            round.shares = Some(BTreeMap::new());
            round.phase = Phase::Stable;
        }
        if round.phase != Phase::Joining && self.is_outdated(&round) {
            round.phase = Phase::Joining;
        }
        self.round = Some(round);
    }

    fn begin_generation(&mut self, round: &mut Round) {
        round.phase = Phase::Syncing;
        round.generation = round.generation.checked_add(1).unwrap_or(1);
        round.members = std::mem::take(&mut round.joined);
        round.shares = None;
        let protocol = self.common_assignor(Member::is_classic);
        round.protocol = protocol.cloned().unwrap_or_default();
        if self.is_all_classic() {
            let oldest = self.iter().min_by_key(|(_, member)| member.number);
            round.leader.take_if(|id| !round.members.contains(id));
            round.leader = round.leader.take().or(oldest.map(|(id, _)| id.clone()));
            self.places.clear();
        } else if round.leader.take().is_some() {
            self.adopt_claims();
        }
    }

    /// Makes the classic members the owners of what their last leader has left with them.
    fn adopt_claims(&mut self) {
        for (id, member) in &self.members {
            for partition in member.claims() {
                let topic = self.topics.get(&partition.topic);
                if topic.is_some_and(|it| partition.partition < it.facts.partition_count) {
                    let place = self.places.entry(partition.clone()).or_default();
                    let ownership = Ownership(self.epoch);
                    place.owner.get_or_insert((id.clone(), ownership));
                }
            }
        }
    }

    /// Whether the classic members have to hear of a change. `round` is taken out of `self`.
    fn is_outdated(&self, round: &Round) -> bool {
        if round.leader.is_some() {
            return !self.members.keys().eq(&round.members);
        }
        // The group is no longer mixed, so a leader assigns again.
        if self.is_all_classic() {
            return true;
        }
        let is_classic = |id: &&MemberId| self.get(id).is_some_and(Member::is_classic);
        !self.is_assignment_due()
            && self.places.values().any(|place| {
                let (owner, target) = (place.owner(), place.target.as_ref());
                let can_take = |id| may_take(&self.members, place, id, Takeover::FromAll);
                owner != target && owner.filter(is_classic).is_some()
                    || target.filter(is_classic).is_some_and(can_take)
            })
    }
}

impl Member {
    pub(crate) fn is_classic(&self) -> bool {
        self.profile.classic().is_some()
    }

    /// The partitions that a classic member still owned when it last joined, by its own word.
    fn claims(&self) -> impl Iterator<Item = &TopicPartition> {
        let classic = self.profile.classic();
        classic
            .and_then(|it| it.owned.as_ref())
            .into_iter()
            .flatten()
    }
}

/// The error for a classic member that has to join the next round first.
pub(crate) fn rebalancing() -> crate::Error {
    error!(Conflict, "the group rebalances").because(Reason::RebalanceInProgress)
}

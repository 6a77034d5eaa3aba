//! The members of one group, and which member works on which partition.
//!
//! Each partition has an *owner*, which works on it, and a *target*, which the assignor has chosen:
//!
//! ```text
//!     a member joins, leaves or is late  ->  the epoch grows, and an assignment is due
//!     any member polls                   ->  it runs the assignor, which names the targets
//!     an owner polls                     ->  it releases the partitions with another target
//!     a target polls                     ->  it takes what is free, or belongs to a late member
//! ```
//!
//! So a partition has one owner or none, and only partitions that move are given up. This is the
//! model of Kafka's KIP-848.
//!
//! Members in a broker's process poll. [`remote`] and [`rounds`] add those of Kafka's protocol.

#[cfg_attr(
    not(feature = "kafka"),
    allow(dead_code, reason = "the server uses it")
)]
pub(super) mod remote;
#[cfg_attr(
    not(feature = "kafka"),
    allow(dead_code, reason = "the server uses it")
)]
pub(super) mod rounds;

use super::command::{Action, Host, MemberId, Ownership, Profile, Subscription, Takeover, Targets};
use super::{Event, FactsOf, TopicFacts, deleted};
use crate::error::Reason;
use crate::record::TopicPartition;
use crate::{Error, Result};
use remote::Progress;
use rounds::{Phase, Round};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The largest number of members that a group can have.
const MEMBERS_MAX: usize = 10_000;

/// The members of a group, and their partitions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Members {
    /// Grows with each change that needs a new assignment.
    epoch: u64,
    /// The epoch for which the targets were chosen.
    assigned_epoch: u64,
    members: BTreeMap<MemberId, Member>,
    /// The number of the member that has joined last.
    joins: u64,
    /// The topics that members have subscribed to, as far as they exist.
    topics: BTreeMap<Arc<str>, KnownTopic>,
    /// Each place has an owner or a target. Both are members, and no owner is away.
    places: BTreeMap<TopicPartition, Place>,
    /// Set while the group has classic members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    round: Option<Round>,
    /// What has happened since the coordinator last collected it.
    #[serde(skip)]
    pub(super) events: Vec<Event>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) profile: Profile,
    pub(crate) presence: Presence,
    /// A member that has joined later has a higher number.
    pub(crate) number: u64,
    /// The epoch in which the member last became late. Brokers have no common clock, so this says
    /// which of two members was late first.
    late_epoch: u64,
    /// Set for a member of KIP-848.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) progress: Option<Progress>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Presence {
    Active,
    /// The member has not polled in time. It keeps its partitions until other members take them.
    Late,
    /// The member is static, and has left. It owns nothing, but keeps its targets.
    Away,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct KnownTopic {
    facts: TopicFacts,
    /// An ownership from before this epoch belongs to an earlier topic of the same name.
    first_epoch: u64,
}

/// Which members have a partition, now and in future.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Place {
    owner: Option<(MemberId, Ownership)>,
    target: Option<MemberId>,
}

impl Place {
    fn owner(&self) -> Option<&MemberId> {
        self.owner.as_ref().map(|(id, _)| id)
    }

    fn is_used(&self) -> bool {
        self.owner.is_some() || self.target.is_some()
    }
}

/// The partitions of a group, as one member sees them.
#[derive(Debug, Default)]
pub(crate) struct View {
    /// The partitions that the member owns, in order.
    pub(crate) owned: Vec<(TopicPartition, Ownership)>,
    /// Those of them that the member has to release.
    pub(crate) revoked: Vec<TopicPartition>,
    /// [`Action::Take`] would give the member another partition.
    pub(crate) can_take: bool,
    /// A late member owns a target of this member.
    pub(crate) waits_for_late: bool,
}

impl Members {
    /// A group without members, whose epochs follow on `epoch`.
    pub(super) fn new(epoch: u64) -> Self {
        Self {
            epoch,
            assigned_epoch: epoch,
            // A member that returns to a group that was empty gets another number.
            joins: epoch,
            ..Self::default()
        }
    }

    /// Panics unless the invariants hold that each change has to keep. This visits all places.
    pub(super) fn assert_invariants(&self) {
        assert!(self.assigned_epoch <= self.epoch);
        let mut instance_ids = BTreeSet::new();
        for member in self.members.values() {
            assert!(member.number <= self.joins);
            assert!(member.late_epoch <= self.epoch);
            if let Some(id) = &member.profile.instance_id {
                assert!(
                    instance_ids.insert(id),
                    "two members have the instance id {id}"
                );
            }
        }
        for (partition, place) in &self.places {
            assert!(place.is_used(), "{partition} has no owner and no target");
            assert!(self.topics.contains_key(&partition.topic));
            assert!(place.target.iter().all(|id| self.members.contains_key(id)));
            if let Some((owner, ownership)) = &place.owner {
                assert!(self.members.contains_key(owner), "{owner} has left");
                assert!(ownership.0 <= self.epoch);
            }
        }
        if let Some(round) = &self.round {
            assert!(round.joined.iter().all(|id| self.members.contains_key(id)));
            assert!(round.leader.iter().all(|id| round.members.contains(id)));
            assert!(round.phase != Phase::Stable || round.shares.is_some());
        }
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The epoch for which the targets were chosen.
    #[cfg(feature = "kafka")]
    pub(crate) fn assigned_epoch(&self) -> u64 {
        self.assigned_epoch
    }

    /// Whether the group has changed since its targets were chosen, and no client assigns.
    pub(crate) fn is_assignment_due(&self) -> bool {
        self.assigned_epoch != self.epoch && !self.has_leader()
    }

    /// Whether each partition is with its target.
    pub(crate) fn is_stable(&self) -> bool {
        let is_settled = |place: &Place| place.owner() == place.target.as_ref();
        !self.is_assignment_due()
            && self.places.values().all(is_settled)
            && self
                .round()
                .is_none_or(|round| round.phase == Phase::Stable)
    }

    /// The count of partitions in the topics that the members have subscribed to.
    #[cfg(feature = "kafka")]
    pub(super) fn partition_count(&self) -> usize {
        let topics = self.topics.values();
        topics.map(|it| it.facts.partition_count as usize).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(crate) fn get(&self, id: &str) -> Option<&Member> {
        self.members.get(id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&MemberId, &Member)> {
        self.members.iter()
    }

    /// The id of the member that has this instance id.
    pub(crate) fn find_instance(&self, instance_id: Option<&str>) -> Option<&MemberId> {
        instance_id?;
        self.iter()
            .find(|(_, member)| member.profile.instance_id.as_deref() == instance_id)
            .map(|(id, _)| id)
    }

    /// The members in Kafka's order: first the static ones by their instance ids, so that they get
    /// the same partitions again, and then the others by age.
    pub(crate) fn in_order(&self) -> Vec<(&MemberId, &Member)> {
        let mut members: Vec<_> = self.iter().collect();
        members.sort_unstable_by_key(|(_, member)| {
            let instance_id = member.profile.instance_id.as_deref();
            (instance_id.is_none(), instance_id, member.number)
        });
        members
    }

    /// Each partition with its owner, or with its target if it is free. If a client assigns, this
    /// is what it has last decided.
    pub(crate) fn holders(&self) -> impl Iterator<Item = (&TopicPartition, &MemberId)> {
        let shares = self.round().and_then(|round| round.shares.as_ref());
        let shares = shares
            .into_iter()
            .flatten()
            .filter(|(id, _)| self.members.contains_key(*id));
        let given = shares.flat_map(|(id, share)| share.partitions.iter().map(move |it| (it, id)));
        let placed = self.places.iter().filter_map(|(partition, place)| {
            Some((partition, place.owner().or(place.target.as_ref())?))
        });
        placed.chain(given)
    }

    /// The name of the assignor that the group uses. In a mixed group, classic members have no say.
    pub(crate) fn assignor(&self) -> Option<&Arc<str>> {
        match self.round() {
            Some(round) if round.leader.is_some() => Some(&round.protocol),
            _ => self.common_assignor(|member| !member.is_classic()),
        }
    }

    /// An assignor that all of these members offer. The preference of the oldest one counts.
    fn common_assignor(&self, is_counted: fn(&Member) -> bool) -> Option<&Arc<str>> {
        let members = || self.members.values().filter(|member| is_counted(member));
        let oldest = members().min_by_key(|member| member.number)?;
        let mut offered = oldest.profile.assignors.iter();
        offered.find(|name| members().all(|member| member.profile.assignors.contains(name)))
    }

    /// The partitions that need a target, in order. The topics of late members do not count.
    pub(crate) fn wanted_partitions(&self) -> Vec<TopicPartition> {
        let mut partitions = Vec::new();
        for (topic, known) in &self.topics {
            if self.members.values().any(|member| member.wants(topic)) {
                partitions.extend((0..known.facts.partition_count).map(|partition| {
                    let topic = topic.clone();
                    TopicPartition { topic, partition }
                }));
            }
        }
        partitions
    }

    /// What a member owns, and what it has to do. While an assignment is due, nothing moves.
    pub(crate) fn view(&self, id: &MemberId, takeover: Takeover) -> View {
        let is_due = self.is_assignment_due();
        let mut view = View::default();
        for (partition, place) in &self.places {
            let is_target = place.target.as_ref() == Some(id);
            match &place.owner {
                Some((owner, ownership)) if owner == id => {
                    view.owned.push((partition.clone(), *ownership));
                    if !is_target && !is_due {
                        view.revoked.push(partition.clone());
                    }
                }
                _ if is_target && !is_due => {
                    view.can_take |= may_take(&self.members, place, id, takeover);
                    view.waits_for_late |= late_owner(&self.members, place).is_some();
                }
                _ => {}
            }
        }
        view
    }

    /// The partitions that the assignor has chosen for a member, in order.
    pub(crate) fn targets_of(&self, id: &MemberId) -> Vec<TopicPartition> {
        let places = self.places.iter();
        let targets = places.filter(|(_, place)| place.target.as_ref() == Some(id));
        targets.map(|(partition, _)| partition.clone()).collect()
    }

    pub(super) fn has_owner(&self, partition: &TopicPartition) -> bool {
        self.places.get(partition).and_then(Place::owner).is_some()
    }

    /// Fails unless a member has owned a partition without a break since it got `ownership`.
    ///
    /// # Errors
    /// `NotFound` if the topic was deleted. `Fenced` if the member has lost the partition in
    /// another way.
    pub(super) fn ensure_owner(
        &self,
        id: &str,
        partition: &TopicPartition,
        ownership: Ownership,
    ) -> Result<()> {
        let owner = self.places.get(partition).and_then(|it| it.owner.as_ref());
        if owner.is_some_and(|owner| *owner.0 == *id && owner.1 == ownership) {
            return Ok(());
        }
        if self.get(id).is_none_or(|it| it.presence == Presence::Away) {
            return Err(unknown_member(id));
        }
        let topic = self.topics.get(&partition.topic);
        if topic.is_none_or(|topic| ownership.0 < topic.first_epoch) {
            return Err(deleted(partition));
        }
        bail!(
            Fenced,
            "{partition} has gone to another member of the group. If this member did not poll in \
             time, raise `poll_interval_max`, or lower `poll_records_max`"
        );
    }

    /// Applies a command that concerns one member.
    ///
    /// # Errors
    /// `Fenced` if the group has no such member. For [`Action::Join`], `Conflict` if the other
    /// members offer none of its assignors, and `TooLarge` if the group is full.
    pub(super) fn apply(
        &mut self,
        id: &MemberId,
        action: &Action,
        facts_of: FactsOf<'_>,
    ) -> Result<()> {
        let presence = self.get(id).map(|member| member.presence);
        match (action, presence) {
            (Action::Join { profile, previous }, None) => {
                self.join(id, profile, previous.as_ref())?;
                self.update_topics(facts_of);
            }
            (Action::Subscribe(subscription), Some(Presence::Active | Presence::Late)) => {
                self.subscribe(id, subscription);
                self.update_topics(facts_of);
            }
            (Action::Update(profile), Some(Presence::Active)) => {
                self.update(id, profile)?;
                self.update_topics(facts_of);
            }
            (
                Action::Rejoin {
                    profile,
                    generation,
                },
                Some(_),
            ) => {
                self.rejoin(id, profile, *generation)?;
                self.update_topics(facts_of);
            }
            (Action::Sync { generation, shares }, Some(_)) => self.sync(id, *generation, shares),
            (Action::Reconcile { epoch, released }, Some(_)) => {
                self.reconcile(id, *epoch, released)?
            }
            (Action::Remove { number }, Some(_)) if self.members[id].number == *number => {
                self.remove(id)
            }
            (Action::Take(takeover), Some(Presence::Active)) => self.take(id, *takeover),
            (Action::Release(partitions), Some(_)) => self.release(id, partitions),
            (Action::Late, Some(Presence::Active)) => self.set_presence(id, Presence::Late),
            (Action::Resume, Some(Presence::Late)) => self.set_presence(id, Presence::Active),
            (Action::Leave, Some(Presence::Active | Presence::Late)) => self.leave(id),
            (Action::Expel, Some(Presence::Away)) => {
                self.events.push(Event::SessionExpired {
                    member: id.clone(),
                    session_timeout: self.members[id].profile.session_timeout,
                });
                self.remove(id);
            }
            // The command is repeated, or another one has made it needless.
            (_, Some(_))
            | (Action::Late | Action::Leave | Action::Expel | Action::Remove { .. }, None) => {}
            (_, None) => return Err(unknown_member(id)),
        }
        Ok(())
    }

    fn join(
        &mut self,
        id: &MemberId,
        profile: &Profile,
        previous: Option<&MemberId>,
    ) -> Result<()> {
        let old_id = self.find_instance(profile.instance_id.as_deref()).cloned();
        if previous.is_some() && old_id.is_some() && previous != old_id.as_ref() {
            return Err(replaced());
        }
        let has_heartbeats = profile.remote.is_some() && profile.classic().is_none();
        if has_heartbeats
            && old_id
                .as_ref()
                .is_some_and(|it| self.progress(it).is_some())
        {
            let error = error!(Conflict, "the member with this instance id has not left");
            return Err(error.because(Reason::UnreleasedInstanceId));
        }
        self.ensure_fits(profile, old_id.as_ref())?;
        self.joins += 1;
        let member = Member {
            profile: profile.clone(),
            presence: Presence::Active,
            number: self.joins,
            late_epoch: 0,
            progress: has_heartbeats.then(|| Progress::new(self.epoch)),
        };
        let known = self.members.insert(id.clone(), member);
        assert!(known.is_none(), "a member joins only once");
        self.events.push(Event::News(id.clone()));
        let Some((old_id, old)) = old_id.and_then(|old_id| self.members.remove_entry(&old_id))
        else {
            self.next_epoch();
            self.join_round(id);
            return Ok(());
        };
        // Nothing is reserved for a late member. And if an assignment is due, a running assignor
        // would name the old member, so its result must not count.
        if old.presence == Presence::Late
            || self.is_assignment_due()
            || old.profile.subscription.topics != profile.subscription.topics
            || old.profile.assignors != profile.assignors
        {
            self.next_epoch();
        }
        self.release_all(&old_id);
        for place in self.places.values_mut() {
            if place.target.as_ref() == Some(&old_id) {
                place.target = Some(id.clone());
            }
        }
        self.succeed_in_round(id, &old_id, &old.profile);
        self.events.push(Event::Replaced(old_id));
        Ok(())
    }

    /// Fails unless a member can be in the group, in the place of the member `replaced`.
    ///
    /// # Errors
    /// `Conflict` if it cannot agree with the others on an assignor. `TooLarge` if the group is
    /// full.
    pub(crate) fn ensure_fits(&self, profile: &Profile, replaced: Option<&MemberId>) -> Result<()> {
        let inconsistent = |error: Error| Err(error.because(Reason::InconsistentProtocol));
        let others = self.iter().filter(|(id, _)| Some(*id) != replaced);
        let others: Vec<_> = others.map(|(_, member)| &member.profile).collect();
        let (alike, unlike): (Vec<&Profile>, Vec<_>) = (others.iter().copied())
            .partition(|it| it.classic().is_some() == profile.classic().is_some());
        let is_common = |name| alike.iter().all(|other| other.assignors.contains(name));
        if !profile.assignors.iter().any(is_common) {
            return inconsistent(error!(
                Conflict,
                "the members of the group have no assignor in common with [{}]",
                profile.assignors.join(", ")
            ));
        }
        let all = others.iter().copied().chain([profile]);
        let classic: Vec<_> = all.filter_map(Profile::classic).collect();
        if classic
            .iter()
            .any(|it| it.protocol_type != classic[0].protocol_type)
        {
            return inconsistent(error!(Conflict, "the group has another protocol type"));
        }
        if !unlike.is_empty() && classic.iter().any(|it| it.owned.is_none()) {
            return inconsistent(error!(
                Conflict,
                "a client with an assignor or a protocol type of its own, such as Kafka Streams, \
                 can be in a group only with clients like itself: use another group"
            ));
        }
        if others.len() >= MEMBERS_MAX {
            let error = error!(
                TooLarge,
                "the group has {MEMBERS_MAX} members, which is the limit"
            );
            return Err(error.because(Reason::GroupFull));
        }
        Ok(())
    }

    /// Replaces the profile of a remote member. Its instance id stays.
    fn update(&mut self, id: &MemberId, profile: &Profile) -> Result<()> {
        self.ensure_fits(profile, Some(id))?;
        self.subscribe(id, &profile.subscription);
        let member = self.members.get_mut(id).expect("`apply` has found it");
        let old = std::mem::replace(&mut member.profile, profile.clone());
        member.profile.instance_id = old.instance_id;
        if old.assignors != profile.assignors {
            self.next_epoch();
        }
        Ok(())
    }

    fn subscribe(&mut self, id: &MemberId, new: &Subscription) {
        let member = self.members.get_mut(id).expect("`apply` has found it");
        let old = std::mem::replace(&mut member.profile.subscription, new.clone());
        // The member has not heard of the topics that were created since it applied its new rule.
        self.events.push(Event::News(id.clone()));
        if old.topics == new.topics {
            return;
        }
        self.next_epoch();
        if new.is_by_rule && new.topics.is_superset(&old.topics) {
            // Members whose rules have chosen the same topics most likely choose the new ones too.
            // Without this guess, partitions would move back and forth until all have polled.
            for member in self.members.values_mut() {
                let other = &mut member.profile.subscription;
                if other.is_by_rule && other.topics == old.topics {
                    other.topics = new.topics.clone();
                }
            }
            self.notify_rules();
        }
    }

    fn take(&mut self, id: &MemberId, takeover: Takeover) {
        // The targets are outdated. The next assignment notifies the member again.
        if self.is_assignment_due() {
            return;
        }
        let mut notified = BTreeSet::new();
        for place in self.places.values_mut() {
            if place.target.as_ref() == Some(id) && may_take(&self.members, place, id, takeover) {
                let old = place.owner.replace((id.clone(), Ownership(self.epoch)));
                debug_assert!(
                    old.as_ref().is_none_or(|(_, since)| since.0 < self.epoch),
                    "the new ownership has to fence the commits of the late member"
                );
                notified.extend(old.map(|(old, _)| old));
                notified.insert(id.clone());
            }
        }
        self.notify(notified);
    }

    fn release(&mut self, id: &MemberId, partitions: &[(TopicPartition, Ownership)]) {
        let mut notified = BTreeSet::new();
        for (partition, ownership) in partitions {
            if let Some(place) = self.places.get_mut(partition)
                && place.owner == Some((id.clone(), *ownership))
            {
                place.owner = None;
                notified.extend(place.target.clone());
            }
        }
        self.places.retain(|_, place| place.is_used());
        self.notify(notified);
    }

    fn release_all(&mut self, id: &MemberId) {
        let owned = self.view(id, Takeover::FromAll).owned;
        self.release(id, &owned);
    }

    fn set_presence(&mut self, id: &MemberId, presence: Presence) {
        if presence != Presence::Away {
            self.next_epoch();
        }
        let member = self.members.get_mut(id).expect("`apply` has found it");
        member.presence = presence;
        if presence == Presence::Late {
            member.late_epoch = self.epoch;
        }
        self.events.push(Event::News(id.clone()));
    }

    fn leave(&mut self, id: &MemberId) {
        let Member {
            profile, presence, ..
        } = &self.members[id];
        // A late member has no targets that could be reserved for it.
        if profile.instance_id.is_some()
            && !profile.session_timeout.is_zero()
            && *presence == Presence::Active
        {
            self.set_presence(id, Presence::Away);
            self.release_all(id);
            self.events.push(Event::Away);
        } else {
            self.remove(id);
        }
    }

    fn remove(&mut self, id: &MemberId) {
        self.members.remove(id);
        self.places.retain(|_, place| {
            place.owner.take_if(|(owner, _)| owner == id);
            place.target.take_if(|target| target == id);
            place.is_used()
        });
        // If its broker was only cut off, the member has to join again.
        self.events.push(Event::News(id.clone()));
        self.next_epoch();
    }

    /// Lets the members leave whose processes are gone.
    pub(super) fn disconnect(&mut self, is_gone: &dyn Fn(Host) -> bool) {
        let gone: Vec<_> = self
            .iter()
            .filter(|(_, it)| it.host().is_some_and(is_gone))
            .map(|(id, _)| id.clone())
            .collect();
        gone.iter().for_each(|id| self.leave(id));
    }

    /// Sets the targets, unless they were chosen for another epoch, or another assignment for this
    /// epoch came first.
    ///
    /// # Errors
    /// `InvalidInput` unless each wanted partition goes to one member that wants it.
    pub(crate) fn assign(&mut self, epoch: u64, targets: &Targets) -> Result<()> {
        if epoch != self.epoch || !self.is_assignment_due() {
            return Ok(());
        }
        let mut assigned: Vec<_> = targets.values().flatten().collect();
        assigned.sort_unstable();
        let is_wanted = |(id, partitions): (&MemberId, &Vec<TopicPartition>)| {
            let wants_all = |member: &Member| partitions.iter().all(|it| member.wants(&it.topic));
            self.get(id).is_some_and(wants_all)
        };
        if !assigned.iter().copied().eq(&self.wanted_partitions()) || !targets.iter().all(is_wanted)
        {
            bail!(
                InvalidInput,
                "the assignment does not give each partition to one member that wants it"
            );
        }
        self.assigned_epoch = epoch;
        self.events.push(Event::Assigned {
            epoch,
            members: targets.len(),
            partitions: assigned.len(),
        });
        for place in self.places.values_mut() {
            place.target = None;
        }
        for (id, partitions) in targets {
            for partition in partitions {
                self.places.entry(partition.clone()).or_default().target = Some(id.clone());
            }
        }
        self.places.retain(|_, place| place.is_used());
        let mut notified = BTreeSet::new();
        for place in self.places.values() {
            if place.owner.is_none() || late_owner(&self.members, place).is_some() {
                notified.extend(&place.target);
            } else if place.owner() != place.target.as_ref() {
                notified.extend(place.owner());
            }
        }
        let notified = notified.into_iter().cloned().collect();
        self.notify(notified);
        Ok(())
    }

    /// Looks up again the topics that members have subscribed to.
    pub(super) fn update_topics(&mut self, facts_of: FactsOf<'_>) {
        let members = self.members.values();
        let subscribed = members.flat_map(|member| &member.profile.subscription.topics);
        // A member may still own partitions of a topic that it no longer subscribes to.
        let names: BTreeSet<_> = subscribed.chain(self.topics.keys()).collect();
        let found: BTreeMap<_, _> = names
            .into_iter()
            .filter_map(|name| Some((name.clone(), facts_of(name)?)))
            .collect();
        let known = self.topics.iter().map(|(name, topic)| (name, &topic.facts));
        if known.eq(&found) {
            return;
        }
        self.next_epoch();
        // The name of a deleted topic may belong to a new topic already.
        self.topics
            .retain(|name, topic| found.get(name).is_some_and(|it| it.id == topic.facts.id));
        let mut losers = BTreeSet::new();
        self.places.retain(|partition, place| {
            let is_kept = self.topics.contains_key(&partition.topic);
            if !is_kept {
                losers.extend(place.owner().cloned());
            }
            is_kept
        });
        if losers.iter().any(|id| self.members[id].is_classic())
            && let Some(round) = &mut self.round
        {
            round.phase = Phase::Joining;
        }
        self.notify(losers);
        for (name, facts) in found {
            let first_epoch = self.epoch;
            let new = KnownTopic { facts, first_epoch };
            self.topics.entry(name).or_insert(new).facts = facts;
        }
    }

    /// Notifies the members that choose their topics by a rule, so that they apply it again.
    pub(super) fn notify_rules(&mut self) {
        let members = self.iter();
        let by_rule = members.filter(|(_, member)| member.profile.subscription.is_by_rule);
        let ids = by_rule.map(|(id, _)| id.clone()).collect();
        self.notify(ids);
    }

    fn notify(&mut self, ids: BTreeSet<MemberId>) {
        self.events.extend(ids.into_iter().map(Event::News));
    }

    fn next_epoch(&mut self) {
        if !self.is_assignment_due() {
            self.events.push(Event::AssignmentDue);
        }
        self.epoch += 1;
    }
}

impl Member {
    /// The process in which the member runs. `None` if it is remote or away.
    pub(super) fn host(&self) -> Option<Host> {
        let is_local = self.presence != Presence::Away && self.profile.remote.is_none();
        is_local.then_some(self.profile.host)
    }

    /// Whether an assignor may give partitions of a topic to this member.
    fn wants(&self, topic: &str) -> bool {
        self.presence != Presence::Late && self.profile.subscription.topics.contains(topic)
    }
}

fn late_owner<'a>(members: &'a BTreeMap<MemberId, Member>, place: &Place) -> Option<&'a Member> {
    let owner = members.get(place.owner()?)?;
    (owner.presence == Presence::Late).then_some(owner)
}

/// Whether the target of a partition may take it now.
fn may_take(
    members: &BTreeMap<MemberId, Member>,
    place: &Place,
    target: &MemberId,
    takeover: Takeover,
) -> bool {
    let Some(owner) = late_owner(members, place) else {
        return place.owner.is_none();
    };
    let is_slower = |target: &Member| owner.late_epoch < target.late_epoch;
    takeover == Takeover::FromAll || members.get(target).is_some_and(is_slower)
}

pub(super) fn unknown_member(id: &str) -> Error {
    error!(
        Fenced,
        "{id} is no longer a member of the group: another consumer has joined with the same \
         `group_instance_id`, or its broker has not responded for some time"
    )
    .because(Reason::UnknownMember)
}

/// The error of a static member that has a successor.
pub(crate) fn replaced() -> Error {
    error!(
        Fenced,
        "another consumer has joined the group with the same `group_instance_id`, and has \
         replaced this one"
    )
}

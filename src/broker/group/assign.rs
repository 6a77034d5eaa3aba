//! Assignors: which member of a group reads which partition.

use crate::broker::group::MemberDescription;
use crate::{Result, TopicPartition};
use std::fmt;
use std::iter::repeat_n;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// How the members of a group share the partitions.
///
/// Whatever the rule, a member in this process gives up only the partitions that another member
/// gets.
///
/// ```
/// use annals::{Assignor, Broker, TopicOptions};
/// use std::time::Duration;
///
/// let broker = Broker::options().open_in_memory()?;
/// broker.create_topic("orders", TopicOptions::new().partitions(3))?;
/// let members = broker.consumer().group("billing").subscribe(["orders"]).assignor(Assignor::Range);
/// let (mut first, mut second) = (members.clone().build()?, members.build()?);
/// first.poll(Duration::ZERO)?;
/// second.poll(Duration::ZERO)?;
/// assert_eq!((first.assignment().len(), second.assignment().len()), (2, 1));
/// # Ok::<(), annals::Error>(())
/// ```
#[doc(alias = "partition.assignment.strategy")]
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum Assignor {
    /// For each topic, every member gets a range of neighbouring partitions.
    ///
    /// Partitions with the same number go to the same member if their topics have the same count of
    /// partitions. If a topic does not divide evenly, the first members get one partition more.
    #[doc(alias = "RangeAssignor")]
    Range,
    /// The members take turns, over all partitions of all topics.
    #[doc(alias = "RoundRobinAssignor")]
    RoundRobin,
    /// The shares are as even as possible, and few partitions change their member.
    ///
    /// No other assignment is more even. If all members want the same topics, as few partitions
    /// move as possible. Otherwise some more may move, about two in a hundred.
    #[default]
    #[doc(alias = "CooperativeStickyAssignor")]
    #[doc(alias = "StickyAssignor")]
    CooperativeSticky,
    /// A rule of your own. See [`Assignor::custom`].
    Custom(Arc<str>, Arc<Rule>),
}

/// Returns the index of a member for each partition.
type Rule = dyn Fn(&[MemberDescription], &[TopicPartition]) -> Vec<usize> + Send + Sync;

impl Assignor {
    /// A rule of your own, under a name that all members must use.
    ///
    /// The rule gets the members and the partitions that they want, both in order. For each
    /// partition, it returns the index of a member that has subscribed to the topic. The rule runs
    /// during the poll of any member, or on the timer's thread if the group has Kafka clients. So
    /// it must not wait for members.
    ///
    /// ```
    /// use annals::{Assignor, Broker, TopicOptions};
    /// use std::time::Duration;
    ///
    /// // All partitions go to the first member that wants them. The others are there in case it leaves.
    /// let first = Assignor::custom("first", |members, partitions| {
    ///     let wants = |topic| members.iter().position(|member| member.topics.contains(topic)).unwrap_or(0);
    ///     partitions.iter().map(|partition| wants(&partition.topic)).collect()
    /// });
    /// let broker = Broker::options().open_in_memory()?;
    /// broker.create_topic("orders", TopicOptions::new().partitions(3))?;
    /// let mut member = broker.consumer().group("billing").subscribe(["orders"]).assignor(first).build()?;
    /// member.poll(Duration::ZERO)?;
    /// assert_eq!(member.assignment().len(), 3);
    /// # Ok::<(), annals::Error>(())
    /// ```
    pub fn custom(
        name: impl Into<Arc<str>>,
        rule: impl Fn(&[MemberDescription], &[TopicPartition]) -> Vec<usize> + Send + Sync + 'static,
    ) -> Self {
        Self::Custom(name.into(), Arc::new(rule))
    }

    /// The name by which the members of a group agree.
    ///
    /// The built-in assignors have Kafka's names.
    ///
    #[doc = example!()]
    /// assert_eq!(Assignor::default().name(), "cooperative-sticky");
    #[doc = example!(end)]
    pub fn name(&self) -> &str {
        match self {
            Self::Range => "range",
            Self::RoundRobin => "roundrobin",

            Self::CooperativeSticky => "cooperative-sticky",
            Self::Custom(name, _) => name,
        }
    }

    /// The assignors that each broker has. The default comes first.
    pub(crate) const BUILT_IN: [Self; 3] = [Self::CooperativeSticky, Self::Range, Self::RoundRobin];

    pub(crate) fn built_in(name: &str) -> Option<Self> {
        Self::BUILT_IN.into_iter().find(|it| it.name() == name)
    }

    /// Returns the index of a member for each partition.
    ///
    /// Each partition is wanted by at least one member. The partitions are in order, so those of
    /// one topic follow each other.
    ///
    /// # Errors
    /// `InvalidInput` if a custom rule panics, or does not give each partition to a member that
    /// wants it.
    pub(crate) fn assign(
        &self,
        members: &[MemberDescription],
        partitions: &[TopicPartition],
    ) -> Result<Vec<usize>> {
        if partitions.is_empty() {
            return Ok(Vec::new());
        }
        match self {
            Self::Range => Ok(range(members, partitions)),
            Self::RoundRobin => Ok(round_robin(members, partitions)),
            Self::CooperativeSticky => Ok(sticky(members, partitions)),
            Self::Custom(name, rule) => custom(&**rule, members, partitions)
                .map_err(|what| error!(InvalidInput, "the assignor {name:?} {what}")),
        }
    }
}

impl fmt::Debug for Assignor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// For each topic, the number of its partitions and the members that want it, in order.
fn topics(
    members: &[MemberDescription],
    partitions: &[TopicPartition],
) -> impl Iterator<Item = (usize, Vec<usize>)> {
    partitions
        .chunk_by(|one, next| one.topic == next.topic)
        .map(|topic| {
            let takers = (0..members.len())
                .filter(|member| members[*member].topics.contains(&topic[0].topic));
            (topic.len(), takers.collect())
        })
}

/// Calls a rule of the user and checks its result. The error says what the rule did wrong.
fn custom(
    rule: &Rule,
    members: &[MemberDescription],
    partitions: &[TopicPartition],
) -> Result<Vec<usize>, String> {
    let owners =
        catch_unwind(AssertUnwindSafe(|| rule(members, partitions))).map_err(|_| "panicked")?;
    if owners.len() != partitions.len() {
        return Err(format!(
            "returned {} members for {} partitions",
            owners.len(),
            partitions.len()
        ));
    }
    for (partition, &owner) in partitions.iter().zip(&owners) {
        if members
            .get(owner)
            .is_none_or(|member| !member.topics.contains(&partition.topic))
        {
            return Err(format!(
                "gave {partition} to member {owner}, which does not exist or has not subscribed to it"
            ));
        }
    }
    Ok(owners)
}

fn range(members: &[MemberDescription], partitions: &[TopicPartition]) -> Vec<usize> {
    let mut owners = Vec::with_capacity(partitions.len());
    for (count, takers) in topics(members, partitions) {
        let (each, more) = (count / takers.len(), count % takers.len());
        for (number, &taker) in takers.iter().enumerate() {
            owners.extend(repeat_n(taker, each + usize::from(number < more)));
        }
    }
    owners
}

fn round_robin(members: &[MemberDescription], partitions: &[TopicPartition]) -> Vec<usize> {
    let mut owners = Vec::with_capacity(partitions.len());
    for (count, takers) in topics(members, partitions) {
        // Continue with the member after the one that got the last partition.
        let passed = owners
            .last()
            .map_or(0, |last| takers.partition_point(|taker| taker <= last));
        owners.extend(takers.into_iter().cycle().skip(passed).take(count));
    }
    owners
}

fn sticky(members: &[MemberDescription], partitions: &[TopicPartition]) -> Vec<usize> {
    let (counts, takers): (Vec<_>, Vec<_>) = topics(members, partitions).unzip();
    let topic_of = counts
        .into_iter()
        .enumerate()
        .flat_map(|(topic, count)| repeat_n(topic, count))
        .collect();
    let mut before = vec![None; partitions.len()];
    for (member, description) in members.iter().enumerate() {
        let kept = description
            .partitions
            .iter()
            .filter(|partition| description.topics.contains(&partition.topic));
        for index in kept.filter_map(|partition| partitions.binary_search(partition).ok()) {
            before[index] = Some(member);
        }
    }
    let (owners, partitions_of) = (vec![0; partitions.len()], vec![Vec::new(); members.len()]);
    let mut shares = Shares {
        topic_of,
        takers,
        owners,
        partitions_of,
        before,
    };
    shares.fill();
    shares.balance();
    shares.take_back();
    shares.owners
}

/// An assignment that is being made. Members, topics and partitions are numbers here.
struct Shares {
    /// The topic of each partition.
    topic_of: Vec<usize>,
    /// The members that want each topic, in order.
    takers: Vec<Vec<usize>>,
    /// The owner of each partition.
    owners: Vec<usize>,
    /// The partitions of each member.
    partitions_of: Vec<Vec<usize>>,
    /// The previous owner of each partition, if that member still wants the topic.
    before: Vec<Option<usize>>,
}

impl Shares {
    /// Leaves each partition with its previous owner. Gives each remaining partition to the member
    /// that has the fewest.
    fn fill(&mut self) {
        let (kept, new): (Vec<_>, Vec<_>) =
            (0..self.owners.len()).partition(|partition| self.before[*partition].is_some());
        for partition in kept.into_iter().chain(new) {
            let takers = &self.takers[self.topic_of[partition]];
            let least = || {
                *takers
                    .iter()
                    .min_by_key(|taker| self.partitions_of[**taker].len())
                    .expect("each topic is wanted")
            };
            let member = self.before[partition].unwrap_or_else(least);
            self.partitions_of[member].push(partition);
            self.owners[partition] = member;
        }
    }

    /// Moves partitions until no move and no chain of moves makes the shares more even.
    ///
    /// In a chain, a member gives a partition to a second one, which gives another partition to a
    /// third one. This helps if the first and the third want no common topic.
    fn balance(&mut self) {
        // What a search has reached: first a flag for each member, then one for each topic.
        let mut seen = vec![false; self.partitions_of.len() + self.takers.len()];
        // The member with the most partitions gives first. If it can give nothing, the members that
        // its search has reached cannot either, so later searches skip them.
        while let Some(giver) = (0..self.partitions_of.len())
            .filter(|member| !seen[*member])
            .max_by_key(|member| self.partitions_of[*member].len())
        {
            let mut attempt = seen.clone();
            if !self.follow_chain(giver, &mut attempt) {
                seen = attempt;
            }
        }
    }

    /// Moves partitions along the shortest chain that ends at a member with at least two partitions
    /// fewer than `giver`. Returns `false` if there is none.
    fn follow_chain(&mut self, giver: usize, seen: &mut [bool]) -> bool {
        seen[giver] = true;
        // Each member that was reached, with the partition that it would get, and the index of its
        // giver in this list.
        let mut reached = vec![(giver, 0, 0)];
        let mut next = 0;
        while let Some(&(member, ..)) = reached.get(next) {
            for &partition in &self.partitions_of[member] {
                let topic = self.topic_of[partition];
                if std::mem::replace(&mut seen[self.partitions_of.len() + topic], true) {
                    continue;
                }
                let first_new = reached.len();
                for &taker in &self.takers[topic] {
                    if !std::mem::replace(&mut seen[taker], true) {
                        reached.push((taker, partition, next));
                    }
                }
                let last = (first_new..reached.len())
                    .min_by_key(|index| self.partitions_of[reached[*index].0].len());
                if let Some(mut index) = last.filter(|index| {
                    self.partitions_of[reached[*index].0].len() + 2
                        <= self.partitions_of[giver].len()
                }) {
                    while index > 0 {
                        let (taker, partition, from) = reached[index];
                        self.move_to(partition, taker);
                        index = from;
                    }
                    return true;
                }
            }
            next += 1;
        }
        false
    }

    /// Returns partitions to the members that had them before, where this leaves the shares as even
    /// as they are.
    fn take_back(&mut self) {
        let has_new = |member: usize| {
            self.partitions_of[member]
                .iter()
                .any(|partition| self.before[*partition] != Some(member))
        };
        let has_new: Vec<_> = (0..self.partitions_of.len()).map(has_new).collect();
        let mut is_changed = true;
        while std::mem::take(&mut is_changed) {
            for partition in 0..self.owners.len() {
                let now = self.owners[partition];
                let Some(before) = self.before[partition].filter(|before| *before != now) else {
                    continue;
                };
                // The earlier owner gets the partition back if it has fewer partitions, or can give
                // a newly assigned one in exchange.
                let is_wanted = |other: &usize| {
                    self.takers[self.topic_of[*other]]
                        .binary_search(&now)
                        .is_ok()
                };
                let offered = if has_new[before] {
                    &self.partitions_of[before][..]
                } else {
                    &[]
                };
                let exchange = offered
                    .iter()
                    .find(|other| self.before[**other] != Some(before) && is_wanted(other))
                    .copied();
                if self.partitions_of[before].len() < self.partitions_of[now].len() {
                    self.move_to(partition, before);
                } else if let Some(other) = exchange {
                    self.move_to(partition, before);
                    self.move_to(other, now);
                } else {
                    continue;
                }
                is_changed = true;
            }
        }
    }

    fn move_to(&mut self, partition: usize, member: usize) {
        let share = &mut self.partitions_of[self.owners[partition]];
        let index = share
            .iter()
            .position(|other| *other == partition)
            .expect("a partition is in the share of its owner");
        share.swap_remove(index);
        self.partitions_of[member].push(partition);
        self.owners[partition] = member;
    }
}

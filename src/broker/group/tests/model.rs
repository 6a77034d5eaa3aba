//! Members come and go at random, beside a plain model of what each of them believes.
//!
//! The same histories run on a broker that works alone, and with a catalog that delays and loses
//! commands, disconnects the members, and skips events as a snapshot does.

use super::{names, partition};
use crate::broker::group::{Assignor, Groups, Member, MemberOptions, Membership, Topics};
use crate::broker::partition::Partition;
use crate::broker::replication::{self, Done, Replication};
use crate::coordinator::{
    Action, Command, Host, Ownership, SessionTimers, Subscription, TopicFacts,
};
use crate::support::{repeat, size};
use crate::sys::clock::{Clock, Timestamp};
use crate::sys::schedule::{Maintenance, Schedule};
use crate::{ErrorKind, Result, TopicPartition};
use fastrand::Rng;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::task::Wake;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(60);
const SESSION: Duration = Duration::from_secs(10);

#[derive(Clone, Default)]
pub(super) struct TopicList(pub(super) Arc<Mutex<BTreeMap<Arc<str>, TopicFacts>>>);

impl Topics for TopicList {
    fn facts(&self, name: &str) -> Option<TopicFacts> {
        self.0.lock().get(name).copied()
    }

    fn possible_names(&self) -> Option<std::collections::HashSet<String>> {
        None
    }

    fn offsets_partition(&self, _: bool) -> Result<Option<Partition>> {
        Ok(None)
    }

    fn coordinator_epoch(&self) -> Option<u32> {
        Some(0)
    }
}

/// The commands that are in flight.
#[derive(Default)]
struct Queue(Mutex<VecDeque<(Command, Arc<dyn Done>)>>);

impl Replication for Queue {
    fn submit(&self, command: replication::Command, done: Arc<dyn Done>) -> Result<()> {
        let replication::Command::Group { command, .. } = command else {
            panic!("{command:?} is not about groups");
        };
        self.0.lock().push_back((command, done));
        Ok(())
    }
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

/// A member as it sees itself.
struct View {
    member: Arc<Member>,
    woken: Arc<Woken>,
    topics: BTreeSet<Arc<str>>,
    instance_id: Option<Arc<str>>,
    owned: BTreeMap<TopicPartition, Ownership>,
    /// The member was told to give these up, and does so some time later.
    revoked: Vec<TopicPartition>,
    is_waiting: bool,
    last_seen: Duration,
    /// The member was late or disconnected, and may not have heard yet what it has lost.
    is_in_doubt: bool,
    /// Another member has had the same instance id.
    has_twin: bool,
}

impl View {
    fn is_on_time(&self, now: Duration) -> bool {
        self.is_waiting || now < self.last_seen + POLL_INTERVAL
    }
}

struct Model {
    groups: Arc<Groups>,
    timer: Arc<Schedule>,
    topics: TopicList,
    views: BTreeMap<u64, View>,
    joins: u64,
    /// How often a partition has got another owner.
    moves: u64,
    is_replicated: bool,
    queue: Arc<Queue>,
    /// A command whose outcome is unknown. It may be applied until a later one is.
    unknown: Option<Command>,
    sessions: SessionTimers,
}

impl Model {
    fn new(is_replicated: bool) -> Self {
        let clock = Clock::manual(Timestamp::from_millis(0));
        let timer = Schedule::new(clock, Maintenance::Manual, "timer");
        let topics = TopicList::default();
        let groups = Groups::new(topics.clone(), timer.clone(), timer.clone(), Duration::MAX);
        let queue = Arc::<Queue>::default();
        if is_replicated {
            groups.replicate(queue.clone());
            groups.set_host(Host::default());
        }
        Self {
            groups,
            timer,
            topics,
            views: BTreeMap::new(),
            joins: 0,
            moves: 0,
            is_replicated,
            queue,
            unknown: None,
            sessions: SessionTimers::default(),
        }
    }

    fn now(&self) -> Duration {
        self.timer.clock.now()
    }

    fn pass(&mut self, time: Duration) {
        self.timer.clock.advance(time);
        self.timer.run_due();
        let now = self.now();
        if self.is_replicated {
            let commands = self.sessions.update(&self.groups.coordinator.lock(), now);
            commands.iter().for_each(|it| self.apply(it).unwrap());
        }
        for view in self.views.values_mut() {
            view.is_in_doubt |= !view.is_on_time(now);
        }
    }

    /// Applies a command as the catalog does.
    fn apply(&self, command: &Command) -> Result<()> {
        let facts_of = |name: &str| self.topics.facts(name);
        let result = self.groups.coordinator.lock().apply(command, &facts_of, 0);
        self.groups.dispatch_events();
        result
    }

    /// Applies the oldest command in flight. Returns `false` if there is none.
    fn complete_one(&mut self) -> bool {
        let Some((command, done)) = self.queue.0.lock().pop_front() else {
            return false;
        };
        self.unknown = None;
        done.done(self.apply(&command).map(|()| 0..0));
        true
    }

    /// Fails all commands in flight. The outcome of the first one is unknown.
    fn lose_majority(&mut self) {
        let failed = std::mem::take(&mut *self.queue.0.lock());
        for (index, (command, done)) in failed.into_iter().enumerate() {
            if index == 0 {
                self.unknown = Some(command);
                done.done(Err(error!(OutcomeUnknown, "no majority")));
            } else {
                done.done(Err(error!(Unavailable, "no majority")));
            }
        }
    }

    fn apply_unknown(&mut self) {
        self.unknown.take().iter().for_each(|it| _ = self.apply(it));
    }

    /// The members hear of this only by a snapshot.
    fn disconnect(&mut self) {
        let command = Command::Disconnect(Host::default());
        let mut coordinator = self.groups.coordinator.lock();
        coordinator.apply(&command, &|_| None, 0).unwrap();
        coordinator.take_events();
        drop(coordinator);
        self.groups.notify_all();
        self.views.values_mut().for_each(|it| it.is_in_doubt = true);
    }

    fn disturb(&mut self, random: &mut Rng) {
        match random.u8(..40) {
            0..2 => self.lose_majority(),
            2..12 => self.apply_unknown(),
            12 => self.disconnect(),
            _ => while random.u8(..4) > 0 && self.complete_one() {},
        }
    }

    fn can_commit(&self, view: &View, partition: &TopicPartition, ownership: Ownership) -> bool {
        let id = view.member.id();
        let coordinator = self.groups.coordinator.lock();
        coordinator
            .ensure_owner("g", &id, partition, ownership)
            .is_ok()
    }

    fn join(&mut self, random: &mut Rng) {
        let topics: BTreeSet<_> = ["a", "b", "c"]
            .into_iter()
            .filter(|_| random.u8(..) < 200)
            .map(Arc::from)
            .collect();
        let instance_id = (random.u8(..) < 80).then(|| Arc::from(["x", "y"][random.usize(..2)]));
        let woken = Arc::<Woken>::default();
        let options = MemberOptions {
            instance_id: instance_id.clone(),
            client_id: "annals".into(),
            subscription: Subscription {
                topics: topics.clone(),
                is_by_rule: false,
            },
            assignors: vec![Assignor::CooperativeSticky],
            poll_interval_max: POLL_INTERVAL,
            session_timeout: SESSION,
            waker: woken.clone().into(),
        };
        let member = Member::join(&self.groups.group("g").unwrap(), options).unwrap();
        let twins: Vec<_> = self
            .views
            .iter()
            .filter(|(_, view)| instance_id.is_some() && view.instance_id == instance_id)
            .map(|(number, _)| *number)
            .collect();
        for number in &twins {
            self.views.get_mut(number).unwrap().has_twin = true;
            if !self.is_replicated {
                let old = &self.views[number];
                assert_eq!(old.member.poll().unwrap_err().kind(), ErrorKind::Fenced);
                assert!(!old.owned.iter().any(|it| self.can_commit(old, it.0, *it.1)));
                self.leave(*number);
            }
        }
        self.joins += 1;
        let view = View {
            member,
            woken,
            topics,
            // A member that has left may still be on its way into the group.
            has_twin: self.is_replicated && instance_id.is_some(),
            instance_id,
            owned: BTreeMap::new(),
            revoked: Vec::new(),
            is_waiting: false,
            last_seen: self.now(),
            is_in_doubt: false,
        };
        self.views.insert(self.joins, view);
    }

    fn leave(&mut self, number: u64) {
        let view = self.views.remove(&number).unwrap();
        view.member.leave();
        let can_commit = view
            .owned
            .iter()
            .any(|it| self.can_commit(&view, it.0, *it.1));
        assert!(self.is_replicated || !can_commit);
    }

    fn poll(&mut self, number: u64, waits: bool) {
        let now = self.now();
        let view = self.views.get_mut(&number).unwrap();
        view.woken.0.store(false, Relaxed);
        let revoked = std::mem::take(&mut view.revoked).into_iter();
        let released = revoked.filter_map(|partition| view.owned.remove_entry(&partition));
        let released: Vec<_> = released.collect();
        if !released.is_empty() {
            view.member.release(released);
        }
        let polled = match view.member.poll() {
            Ok(polled) => polled,
            Err(error) => {
                assert!(
                    view.has_twin && error.kind() == ErrorKind::Fenced,
                    "{error}"
                );
                return self.leave(number);
            }
        };
        if let Some(assignment) = polled {
            let view = &self.views[&number];
            let is_late = assignment.late_by.is_some();
            assert!(self.is_replicated || is_late != view.is_on_time(now));
            for (partition, ownership) in &assignment.owned {
                if view.owned.get(partition) == Some(ownership) {
                    continue;
                }
                assert!(self.is_replicated || view.topics.contains(&partition.topic));
                // SEMANTICS 29: the owner before has given it up, or it did not poll in time.
                for (_, other) in self.views.iter().filter(|(other, _)| **other != number) {
                    let Some(theirs) = other.owned.get(partition) else {
                        continue;
                    };
                    let may_lose = other.is_in_doubt || other.has_twin;
                    assert!(may_lose, "{partition} was taken from {}", other.member.id());
                    assert!(!self.can_commit(other, partition, *theirs));
                }
                self.moves += 1;
            }
            assert!(assignment.owned.is_sorted());
            let view = self.views.get_mut(&number).unwrap();
            view.owned = assignment.owned.into_iter().collect();
            view.revoked = assignment.revoked;
        }
        let view = self.views.get_mut(&number).unwrap();
        if waits {
            view.member.wait();
        }
        view.last_seen = now;
        view.is_waiting = waits;
        view.is_in_doubt &= !self.queue.0.lock().is_empty() || self.unknown.is_some();
        let view = &self.views[&number];
        assert!(
            view.owned
                .iter()
                .all(|it| self.can_commit(view, it.0, *it.1)),
            "a member cannot commit what it owns"
        );
    }

    fn change_topic(&mut self, random: &mut Rng) {
        let topic: Arc<str> = ["a", "b", "c"][random.usize(..3)].into();
        let mut topics = self.topics.0.lock();
        match topics.get_mut(&topic) {
            Some(facts) if random.bool() => facts.partition_count += 1,
            Some(_) => drop(topics.remove(&topic)),
            None => drop(topics.insert(
                topic.clone(),
                TopicFacts {
                    id: random.u128(..),
                    partition_count: random.u32(1..8),
                },
            )),
        }
        drop(topics);
        if self.is_replicated {
            let facts_of = |name: &str| self.topics.facts(name);
            self.groups.coordinator.lock().update_topics(&facts_of, 0);
            self.groups.dispatch_events();
        } else {
            self.groups.update_topics().deliver();
        }
        if self.topics.facts(&topic).is_some() {
            return;
        }
        // A deleted topic cannot be committed, even before its owners hear of that.
        for view in self.views.values() {
            let mut gone = view.owned.iter().filter(|it| it.0.topic == topic);
            assert!(!gone.any(|it| self.can_commit(view, it.0, *it.1)));
        }
        for view in self.views.values_mut() {
            view.owned.retain(|partition, _| partition.topic != topic);
        }
    }

    fn step(&mut self, random: &mut Rng) {
        self.pass(Duration::from_millis(random.u64(..3000)));
        if self.is_replicated {
            self.disturb(random);
        }
        let numbers: Vec<_> = self.views.keys().copied().collect();
        match (random.u8(..100), random.choice(numbers)) {
            (0..6, _) if self.views.len() < 12 => self.join(random),
            (6..10, Some(number)) => self.leave(number),
            (10..12, _) => self.change_topic(random),
            (12..14, Some(number)) => {
                let view = self.views.get_mut(&number).unwrap();
                view.topics = names(["a", "a b", "b c"][random.usize(..3)]);
                let subscribed = view.member.subscribe(Subscription {
                    topics: view.topics.clone(),
                    is_by_rule: false,
                });
                assert!(subscribed.is_ok() || view.has_twin);
                self.poll(number, random.bool());
            }
            (_, Some(number)) => self.poll(number, random.bool()),
            _ => {}
        }
    }

    /// Lets all members wait for records. A member that already waits polls only if it is woken.
    fn run_until_quiet(&mut self) {
        self.unknown = None;
        for _ in 0..100 {
            while self.complete_one() {}
            let must_poll = |view: &View| {
                !view.is_waiting || view.woken.0.load(Relaxed) || !view.revoked.is_empty()
            };
            let views = self.views.iter();
            let numbers: Vec<_> = views.filter(|it| must_poll(it.1)).map(|it| *it.0).collect();
            if numbers.is_empty() {
                return;
            }
            numbers.into_iter().for_each(|it| self.poll(it, true));
        }
        panic!("the group does not come to rest");
    }

    /// When nothing happens any more, each partition has one owner, and the shares are even.
    fn settle(&mut self) {
        for _ in 0..2 {
            self.run_until_quiet();
            self.pass(SESSION);
        }
        self.run_until_quiet();
        let members = self.groups.coordinator.lock().members("g").cloned();
        let count = members.as_ref().map_or(0, |it| it.in_order().len());
        assert_eq!(count, self.views.len(), "{members:?}");
        assert!(members.iter().all(|it| it.is_stable()), "{members:?}");
        for (topic, facts) in self.topics.0.lock().iter() {
            for partition in (0..facts.partition_count).map(|number| partition(topic, number)) {
                let views = || self.views.values();
                let owners = views().filter(|view| view.owned.contains_key(&partition));
                let is_wanted = views().any(|view| view.topics.contains(topic));
                assert_eq!(owners.count(), usize::from(is_wanted), "{partition}");
            }
        }
        for few in self.views.values() {
            assert!(few.owned.keys().all(|it| few.topics.contains(&it.topic)));
            let others = self.views.values();
            for many in others.filter(|many| many.owned.len() > few.owned.len() + 1) {
                assert!(
                    many.owned.keys().all(|it| !few.topics.contains(&it.topic)),
                    "the shares are not even: {members:?}"
                );
            }
        }
    }
}

fn run(name: &'static str, is_replicated: bool) {
    let moves = AtomicU64::new(0);
    repeat(name, size(100, 1_000, 100_000), |seed| {
        let (mut model, random) = (Model::new(is_replicated), &mut Rng::with_seed(seed));
        for _ in 0..5 {
            (0..random.usize(10..200)).for_each(|_| model.step(random));
            model.settle();
        }
        moves.fetch_add(model.moves, Relaxed);
        1
    });
    let moves = moves.into_inner();
    println!("figure: {name}, partitions that got an owner: {moves}");
}

/// SEMANTICS 29, 30, 34, 35, 39
#[test]
fn a_partition_has_one_owner_whoever_comes_and_goes() {
    run("groups beside a model", false);
}

#[test]
fn a_partition_has_one_owner_although_commands_are_late_or_lost() {
    run("groups of a cluster beside a model", true);
}

#[test]
fn a_join_that_is_applied_after_a_disconnection_leaves_no_member_behind() {
    // Some of these members are static.
    for seed in 0..10 {
        let mut model = Model::new(true);
        model.join(&mut Rng::with_seed(seed));
        // The member repeats its join, and the first one is applied meanwhile.
        model.lose_majority();
        model.poll(1, false);
        model.apply_unknown();
        model.poll(1, false);
        model.lose_majority();
        model.disconnect();
        model.poll(1, false);
        model.apply_unknown();
        model.settle();
    }
}

#[test]
fn a_poll_returns_a_revocation_whose_event_is_still_to_come() {
    let mut model = Model::new(true);
    let facts = TopicFacts {
        id: 1,
        partition_count: 2,
    };
    model.topics.0.lock().insert("t".into(), facts);
    let group = model.groups.group("g").unwrap();
    let [first, second] = [(); 2].map(|()| {
        let options = MemberOptions {
            instance_id: None,
            client_id: "annals".into(),
            subscription: Subscription {
                topics: names("t"),
                is_by_rule: false,
            },
            assignors: vec![Assignor::Range],
            poll_interval_max: POLL_INTERVAL,
            session_timeout: SESSION,
            waker: Arc::<Woken>::default().into(),
        };
        Member::join(&group, options).unwrap()
    });
    let settle = |model: &mut Model, member: &Arc<Member>| {
        for _ in 0..5 {
            while model.complete_one() {}
            member.poll().unwrap();
        }
    };
    settle(&mut model, &first);
    model.pass(SESSION);
    settle(&mut model, &second);
    // Both become late. The first one returns and spares the other, so each of its polls looks at
    // the coordinator.
    model.pass(POLL_INTERVAL - SESSION / 2);
    model.pass(SESSION);
    settle(&mut model, &first);

    let resume = Command::Member {
        group: "g".into(),
        member: second.id(),
        action: Action::Resume,
    };
    model.apply(&resume).unwrap();
    let mut coordinator = model.groups.coordinator.lock();
    let assign = Command::Assign {
        group: "g".into(),
        epoch: coordinator.members("g").unwrap().epoch(),
        targets: BTreeMap::from([(second.id(), vec![partition("t", 0), partition("t", 1)])]),
    };
    coordinator.apply(&assign, &|_| None, 0).unwrap();
    drop(coordinator);
    assert_eq!(first.poll().unwrap().unwrap().revoked, [partition("t", 0)]);
}

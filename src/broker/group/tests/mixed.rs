//! Members of all kinds come and go at random: classic ones that give up all partitions in each
//! round or only some, those of KIP-848, and those in this process.
//!
//! Each client knows only what its protocol has told it, and acts on a response some time later.

use super::model::TopicList;
use super::{names, partition};
use crate::broker::group::{Assignor, Groups, Member, MemberOptions, Membership};
use crate::coordinator::{
    Action, Classic, ClassicAssignment, Command, Host, MemberId, Members, Metadata, Phase, Profile,
    Remote, Subscription, TopicFacts, to_wire_epoch,
};
use crate::support::{repeat, size};
use crate::sys::clock::{Clock, Timestamp};
use crate::sys::schedule::{Maintenance, Schedule};
use crate::{Result, TopicPartition};
use fastrand::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

const PARTITION_COUNT: u32 = 6;

/// The clock of the model stands, so no member runs out of this time.
const TIMEOUT: Duration = Duration::from_secs(60);

type Partitions = BTreeSet<TopicPartition>;

enum Kind {
    Classic {
        is_eager: bool,
        stage: Stage,
    },
    /// With the response that it has not acted on, and the epoch of the last one that it has.
    Heartbeats(Option<(Partitions, u64)>, u64),
    Local(Arc<Member>),
}

enum Stage {
    MustJoin,
    AwaitsJoin,
    /// A leader has its shares.
    MustSync(i32, Option<BTreeMap<MemberId, ClassicAssignment>>),
    HasShare(i32, Partitions),
    Works(i32),
}

struct Client {
    id: MemberId,
    kind: Kind,
    works_on: Partitions,
}

struct Model {
    groups: Arc<Groups>,
    timer: Arc<Schedule>,
}

fn subscription() -> Subscription {
    Subscription {
        topics: names("a"),
        is_by_rule: false,
    }
}

/// `owned` is `None` for a member of KIP-848.
fn profile(owned: Option<&Partitions>) -> Profile {
    let classic = owned.map(|owned| Classic {
        protocol_type: "consumer".into(),
        metadata: vec![Metadata(Vec::new())],
        owned: Some(owned.iter().cloned().collect()),
    });
    let remote = Remote {
        address: "::1".into(),
        rebalance_timeout: TIMEOUT,
        classic,
        pattern: None,
    };
    Profile {
        host: Host::default(),
        instance_id: None,
        client_id: "client".into(),
        subscription: subscription(),
        assignors: vec!["range".into()],
        session_timeout: TIMEOUT,
        remote: Some(Box::new(remote)),
    }
}

/// As a cooperative assignor does, this holds back a partition that another member still owns.
fn lead(members: &Members, ids: &BTreeSet<MemberId>) -> BTreeMap<MemberId, ClassicAssignment> {
    let owned = |id: &MemberId| members.get(id)?.profile.classic()?.owned.as_ref();
    let mut shares = BTreeMap::new();
    for (number, id) in (0..PARTITION_COUNT).zip(ids.iter().cycle()) {
        let partition = partition("a", number);
        let mut others = ids.iter().filter(|other| *other != id).filter_map(owned);
        if !others.any(|owned| owned.contains(&partition)) {
            let share = shares.entry(id.clone()).or_insert(ClassicAssignment {
                bytes: Metadata(Vec::new()),
                partitions: Vec::new(),
            });
            share.partitions.push(partition);
        }
    }
    shares
}

impl Model {
    fn new() -> Self {
        let clock = Clock::manual(Timestamp::from_millis(0));
        let timer = Schedule::new(clock, Maintenance::Manual, "timer");
        let topics = TopicList::default();
        let facts = TopicFacts {
            id: 1,
            partition_count: PARTITION_COUNT,
        };
        topics.0.lock().insert("a".into(), facts);
        let groups = Groups::new(topics, timer.clone(), timer.clone(), Duration::MAX);
        Self { groups, timer }
    }

    fn members(&self) -> Members {
        self.groups
            .read_members("g", |it| it.cloned().unwrap_or_default())
    }

    fn submit(&self, id: &MemberId, action: Action) -> Result<()> {
        let (group, member) = ("g".into(), id.clone());
        let command = Command::Member {
            group,
            member,
            action,
        };
        self.groups.execute(command).wait()
    }

    fn join(&self, id: &MemberId, profile: Profile) {
        let previous = None;
        self.submit(id, Action::Join { profile, previous }).unwrap();
    }

    fn new_client(&self, id: MemberId, random: &mut Rng) -> Client {
        let kind = match random.u8(..6) {
            0 => {
                self.join(&id, profile(None));
                Kind::Heartbeats(None, 0)
            }
            1 => {
                let options = MemberOptions {
                    instance_id: None,
                    client_id: "annals".into(),
                    subscription: subscription(),
                    assignors: vec![Assignor::Range],
                    poll_interval_max: TIMEOUT,
                    session_timeout: TIMEOUT,
                    waker: Waker::noop().clone(),
                };
                Kind::Local(Member::join(&self.groups.group("g").unwrap(), options).unwrap())
            }
            _ => Kind::Classic {
                is_eager: random.bool(),
                stage: Stage::MustJoin,
            },
        };
        let works_on = Partitions::new();
        Client { id, kind, works_on }
    }

    fn leave(&self, client: &Client) {
        if let Kind::Local(member) = &client.kind {
            member.leave();
        } else if let Some(member) = self.members().get(&client.id) {
            let number = member.number;
            self.submit(&client.id, Action::Remove { number }).unwrap();
        }
    }

    fn step(&self, Client { id, kind, works_on }: &mut Client) {
        match kind {
            Kind::Classic { is_eager, stage } => {
                if *is_eager && matches!(stage, Stage::MustJoin) {
                    works_on.clear();
                }
                let old = std::mem::replace(stage, Stage::MustJoin);
                *stage = self.step_classic(id, old, works_on);
            }
            Kind::Heartbeats(response, epoch) => match response.take() {
                Some((partitions, new_epoch)) => (*works_on, *epoch) = (partitions, new_epoch),
                None => *response = Some(self.heartbeat(id, works_on)),
            },
            Kind::Local(member) => {
                if let Some(assignment) = member.poll().unwrap() {
                    let owned = assignment.owned.into_iter();
                    let (revoked, kept): (Vec<_>, Vec<_>) =
                        owned.partition(|it| assignment.revoked.contains(&it.0));
                    *works_on = kept.into_iter().map(|it| it.0).collect();
                    if !revoked.is_empty() {
                        member.release(revoked);
                    }
                }
            }
        }
        if let Kind::Heartbeats(_, epoch) = kind {
            let members = self.members();
            for partition in works_on.iter() {
                let allowed = members.ensure_may_commit(id, to_wire_epoch(*epoch), partition);
                allowed.expect("a member can commit what it works on");
            }
        }
    }

    fn heartbeat(&self, id: &MemberId, works_on: &Partitions) -> (Partitions, u64) {
        let members = self.members();
        let [_, mut released] = members.told(id);
        released.retain(|it| !works_on.contains(&it.0));
        if !released.is_empty() || members.has_news_for(id) {
            let epoch = members.progress(id).unwrap().epoch;
            self.submit(id, Action::Reconcile { epoch, released })
                .unwrap();
        }
        let members = self.members();
        let [kept, _] = members.told(id);
        let kept = kept.into_iter().map(|it| it.0).collect();
        (kept, members.progress(id).unwrap().epoch)
    }

    fn step_classic(&self, id: &MemberId, stage: Stage, works_on: &mut Partitions) -> Stage {
        let members = self.members();
        let Some(round) = members.round().filter(|_| members.get(id).is_some()) else {
            self.join(id, profile(Some(works_on)));
            return Stage::AwaitsJoin;
        };
        match stage {
            Stage::MustJoin => {
                let (profile, generation) = (profile(Some(works_on)), round.generation);
                self.submit(
                    id,
                    Action::Rejoin {
                        profile,
                        generation,
                    },
                )
                .unwrap();
                Stage::AwaitsJoin
            }
            Stage::AwaitsJoin if round.joined.contains(id) => Stage::AwaitsJoin,
            Stage::AwaitsJoin => {
                let is_leader = round.leader.as_ref() == Some(id);
                Stage::MustSync(
                    round.generation,
                    is_leader.then(|| lead(&members, &round.members)),
                )
            }
            Stage::MustSync(generation, Some(shares)) => {
                self.submit(id, Action::Sync { generation, shares })
                    .unwrap();
                Stage::MustSync(generation, None)
            }
            Stage::MustSync(generation, None) => match members.share(id, generation) {
                Ok(Some(share)) => {
                    Stage::HasShare(generation, share.partitions.into_iter().collect())
                }
                Ok(None) => Stage::MustSync(generation, None),
                Err(_) => Stage::MustJoin,
            },
            Stage::HasShare(generation, share) => {
                let has_revoked = !works_on.is_subset(&share);
                *works_on = share;
                match has_revoked {
                    true => Stage::MustJoin,
                    false => Stage::Works(generation),
                }
            }
            Stage::Works(generation) => {
                assert_eq!(
                    generation, round.generation,
                    "a round has ended without {id}"
                );
                match round.phase {
                    Phase::Joining => Stage::MustJoin,
                    _ => Stage::Works(generation),
                }
            }
        }
    }
}

/// Returns how many partitions have an owner.
fn count_owned(clients: &[Client]) -> usize {
    let all: Vec<_> = clients.iter().flat_map(|it| &it.works_on).collect();
    let distinct: BTreeSet<_> = all.iter().collect();
    assert_eq!(all.len(), distinct.len(), "a partition has two owners");
    all.len()
}

#[test]
fn members_of_all_kinds_never_share_a_partition_and_no_round_hangs() {
    repeat(
        "mixed groups beside a model",
        size(100, 1_000, 100_000),
        |seed| {
            let (model, random) = (Model::new(), &mut Rng::with_seed(seed));
            let mut clients = Vec::new();
            for number in 0..4 {
                for step in 0..random.usize(10..150) {
                    let index = random.usize(..clients.len().max(1));
                    match random.u8(..100) {
                        0..6 if clients.len() < 5 => {
                            let id = format!("{}-{number}-{step}", random.u8(..));
                            clients.push(model.new_client(id.into(), random));
                        }
                        6..25 => drop(model.timer.run_due()),
                        _ if clients.is_empty() => {}
                        25..29 => model.leave(&clients.swap_remove(index)),
                        _ => model.step(&mut clients[index]),
                    }
                    count_owned(&clients);
                }
                for _ in 0..40 {
                    for index in 0..clients.len() {
                        model.timer.run_due();
                        model.step(&mut clients[index]);
                        count_owned(&clients);
                    }
                }
                if let Some(members) = Some(model.members()).filter(|_| !clients.is_empty()) {
                    assert!(members.is_stable(), "{members:?}");
                    assert_eq!(
                        count_owned(&clients),
                        PARTITION_COUNT as usize,
                        "{members:?}"
                    );
                    assert!(
                        clients.iter().all(|it| !it.works_on.is_empty()),
                        "{members:?}"
                    );
                }
            }
            clients.iter().for_each(|it| model.leave(it));
            1
        },
    );
}

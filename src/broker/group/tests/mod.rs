//! The assignors, checked by tables and against the best possible assignment.

mod mixed;
mod model;

use super::{Assignor, MemberDescription};
use crate::{ErrorKind, TopicPartition};
use fastrand::Rng;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

fn partition(topic: &str, partition: u32) -> TopicPartition {
    TopicPartition {
        topic: topic.into(),
        partition,
    }
}

fn names(topics: &str) -> BTreeSet<Arc<str>> {
    topics.split_whitespace().map(Arc::from).collect()
}

fn member(topics: &str) -> MemberDescription {
    let (member_id, client_id) = (String::new(), "annals".into());
    MemberDescription {
        member_id,
        instance_id: None,
        client_id,
        topics: names(topics),
        partitions: Vec::new(),
    }
}

/// The partitions of the topics that somebody wants.
fn partitions(topics: &[(&str, u32)], members: &[MemberDescription]) -> Vec<TopicPartition> {
    let wanted = topics
        .iter()
        .filter(|(topic, _)| members.iter().any(|member| member.topics.contains(*topic)));
    wanted
        .flat_map(|(topic, count)| (0..*count).map(|number| partition(topic, number)))
        .collect()
}

/// SEMANTICS 35: range assigns topic by topic, and members with different subscriptions are served.
/// Some may get nothing.
#[test]
fn range_and_round_robin_share_as_kafka_does() {
    use Assignor::{Range, RoundRobin};
    type Case<'a> = (Assignor, &'a [(&'a str, u32)], &'a [&'a str], &'a [usize]);
    let cases: [Case<'_>; 10] = [
        (
            Range,
            &[("t", 3), ("u", 3)],
            &["t u", "t u"],
            &[0, 0, 1, 0, 0, 1],
        ),
        (
            Range,
            &[("t", 3), ("u", 3)],
            &["t", "t u"],
            &[0, 0, 1, 1, 1, 1],
        ),
        (Range, &[("t", 2)], &["t", "t", "t"], &[0, 1]),
        (Range, &[("t", 7)], &["t", "t", "t"], &[0, 0, 0, 1, 1, 2, 2]),
        (Range, &[("t", 0), ("u", 1)], &["t missing", ""], &[]),
        (
            RoundRobin,
            &[("t", 3), ("u", 3)],
            &["t u", "t u"],
            &[0, 1, 0, 1, 0, 1],
        ),
        (
            RoundRobin,
            &[("t", 1), ("u", 2), ("v", 3)],
            &["t", "t u", "t u v"],
            &[0, 1, 2, 2, 2, 2],
        ),
        (RoundRobin, &[("t", 2)], &["t", "t", "t"], &[0, 1]),
        (
            RoundRobin,
            &[("t", 3), ("u", 1)],
            &["u", "t", "t u"],
            &[1, 2, 1, 2],
        ),
        (RoundRobin, &[("t", 4)], &["t"], &[0, 0, 0, 0]),
    ];
    for (assignor, topics, wants, expected) in cases {
        let members: Vec<_> = wants.iter().map(|topics| member(topics)).collect();
        let owners = assignor
            .assign(&members, &partitions(topics, &members))
            .unwrap();
        assert_eq!(owners, expected, "{assignor:?} {topics:?} {wants:?}");
    }
}

/// The sum of the squares of all shares, which is least if they are as even as can be, and the
/// partitions that have left their owner.
fn score(owners: &[usize], before: &[Option<usize>]) -> (usize, usize) {
    let share = |member| owners.iter().filter(|owner| **owner == member).count();
    let moves = owners
        .iter()
        .zip(before)
        .filter(|(owner, before)| before.is_some_and(|before| before != **owner));
    (
        (0..8).map(|member| share(member).pow(2)).sum(),
        moves.count(),
    )
}

/// The best score of all assignments that there are.
fn best_score(
    takers: &[Vec<usize>],
    before: &[Option<usize>],
    owners: &mut Vec<usize>,
) -> (usize, usize) {
    let Some(takers_of_next) = takers.get(owners.len()) else {
        return score(owners, before);
    };
    let scores = takers_of_next.iter().map(|taker| {
        owners.push(*taker);
        let best = best_score(takers, before, owners);
        owners.pop();
        best
    });
    scores.min().unwrap()
}

/// SEMANTICS 35
#[test]
fn sticky_is_as_even_as_can_be_and_moves_few() {
    let random = &mut Rng::with_seed(1);
    let (mut moves, mut moves_min) = (0, 0);
    for round in 0..1_000 {
        let is_equal = round % 2 == 0;
        let topics = [
            ("t", random.u32(0..4)),
            ("u", random.u32(0..4)),
            ("v", random.u32(0..3)),
        ];
        let wish = |random: &mut Rng| {
            ["t", "u", "v"]
                .map(|topic| if is_equal || random.bool() { topic } else { "" })
                .join(" ")
        };
        let mut members: Vec<_> = (0..random.usize(1..5))
            .map(|_| member(&wish(random)))
            .collect();
        for partition in partitions(&topics, &members) {
            // Some have no owner, and some have one that does not want them any more.
            if let Some(owner) = members.get_mut(random.usize(..5)) {
                owner.partitions.push(partition);
            }
        }
        let partitions = partitions(&topics, &members);
        let takers_of = |partition: &TopicPartition| {
            (0..members.len())
                .filter(|member| members[*member].topics.contains(&partition.topic))
                .collect::<Vec<_>>()
        };
        let takers: Vec<_> = partitions.iter().map(takers_of).collect();
        let owner_of = |(partition, takers): (&TopicPartition, &Vec<usize>)| {
            takers
                .iter()
                .copied()
                .find(|member| members[*member].partitions.contains(partition))
        };
        let before: Vec<_> = partitions.iter().zip(&takers).map(owner_of).collect();
        let owners = Assignor::CooperativeSticky
            .assign(&members, &partitions)
            .unwrap();
        assert!(
            owners
                .iter()
                .zip(&takers)
                .all(|(owner, takers)| takers.contains(owner))
        );
        let (found, best) = (
            score(&owners, &before),
            best_score(&takers, &before, &mut Vec::new()),
        );
        assert_eq!(found.0, best.0, "{members:?}: {owners:?}");
        assert!(found.1 == best.1 || !is_equal, "{members:?}: {owners:?}");
        (moves, moves_min) = (moves + found.1, moves_min + best.1);
    }
    assert!(
        moves * 100 <= moves_min * 105,
        "{moves} partitions moved, and {moves_min} would have been enough"
    );
}

#[test]
fn a_thousand_members_share_ten_thousand_partitions() {
    let random = &mut Rng::with_seed(1);
    let topics: Vec<_> = (0..100).map(|topic| format!("{topic:02}")).collect();
    let partitions: Vec<_> = topics
        .iter()
        .flat_map(|topic| (0..100).map(|number| partition(topic, number)))
        .collect();
    for wish_count in [100, 20] {
        let wish = |random: &mut Rng| {
            random
                .choose_multiple(&topics, wish_count)
                .into_iter()
                .map(String::as_str)
                .collect::<Vec<_>>()
                .join(" ")
        };
        let mut members: Vec<_> = (0..1_000).map(|_| member(&wish(random))).collect();
        for (leaver, round) in ["all join", "one leaves", "another one leaves"]
            .into_iter()
            .enumerate()
        {
            let started = std::time::Instant::now();
            let owners = Assignor::CooperativeSticky
                .assign(&members, &partitions)
                .unwrap();
            println!(
                "{round}, {wish_count} topics for each: {:.1?}",
                started.elapsed()
            );
            members
                .iter_mut()
                .for_each(|member| member.partitions.clear());
            partitions
                .iter()
                .zip(owners)
                .for_each(|(partition, owner)| members[owner].partitions.push(partition.clone()));
            assert!(
                members
                    .iter()
                    .all(|member| member.partitions.len().abs_diff(10) <= 1)
            );
            members.remove(leaver * 7);
        }
    }
}

#[test]
fn a_rule_that_fails_is_an_error() {
    let members = [member("t"), member("u")];
    let partitions = partitions(&[("t", 1), ("u", 1)], &members);
    let assign = |owners: &'static [usize]| {
        let rule = Assignor::custom("mine", move |_, _| {
            if owners.is_empty() {
                panic!("on purpose")
            } else {
                owners.to_vec()
            }
        });
        rule.assign(&members, &partitions)
            .map_err(|error| (error.kind(), error.to_string()))
    };
    let error = |what: &str| {
        Err((
            ErrorKind::InvalidInput,
            format!("the assignor \"mine\" {what}"),
        ))
    };
    assert_eq!(assign(&[0, 1]), Ok(vec![0, 1]));
    assert_eq!(assign(&[0]), error("returned 1 members for 2 partitions"));
    assert_eq!(
        assign(&[0, 0]),
        error("gave u-0 to member 0, which does not exist or has not subscribed to it")
    );
    assert_eq!(
        assign(&[0, 2]),
        error("gave u-0 to member 2, which does not exist or has not subscribed to it")
    );
    assert_eq!(assign(&[]), error("panicked"));
}

#[test]
fn a_second_member_soon_gets_half_of_the_largest_topic() {
    let mut members = [member("t"), member("t")];
    members[0].partitions = partitions(&[("t", 100_000)], &members);
    let start = std::time::Instant::now();
    let owners = Assignor::CooperativeSticky
        .assign(&members, &members[0].partitions)
        .unwrap();
    assert_eq!(owners.iter().sum::<usize>(), 50_000);
    // It takes a fraction of a second, and about twenty on an emulated processor that is busy.
    assert!(start.elapsed() < Duration::from_secs(60));
}

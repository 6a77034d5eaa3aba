//! Decides which brokers have the replicas of each shard, and which of them leads.
//!
//! These are pure functions of the catalog, so all brokers come to the same result.

use crate::storage::shard_map::{INITIAL_SHARD_COUNT, SHARD_COUNT_MAX};
use std::collections::{BTreeMap, BTreeSet};

/// The number of brokers that have a replica of each data shard.
pub(crate) const REPLICATION_FACTOR: usize = 3;

/// By shard: the numbers of the brokers that have a replica.
pub(crate) type ReplicaSets = BTreeMap<u32, BTreeSet<u32>>;

/// By the number of a broker: its rack.
pub(crate) type Racks = BTreeMap<u32, String>;

/// The fewest shards for a cluster of this size. When the initial shards would leave a broker
/// without a replica, each broker gets a shard to lead.
pub(crate) fn shard_count_for(broker_count: usize) -> u32 {
    if broker_count <= INITIAL_SHARD_COUNT as usize * REPLICATION_FACTOR {
        return INITIAL_SHARD_COUNT;
    }
    broker_count.min(SHARD_COUNT_MAX as usize) as u32
}

/// How many other brokers of `replicas` are in the same rack as `broker`.
fn neighbour_count(racks: &Racks, replicas: &BTreeSet<u32>, broker: u32) -> usize {
    let Some(rack) = racks.get(&broker) else {
        return 0;
    };
    let others = replicas.iter().filter(|other| **other != broker);
    others.filter(|it| racks.get(it) == Some(rack)).count()
}

/// Whether the replicas share racks less, alike or more, if that on `from` moves to `to`.
pub(crate) fn compare_sharing(
    racks: &Racks,
    replicas: &BTreeSet<u32>,
    from: u32,
    to: u32,
) -> std::cmp::Ordering {
    let staying = replicas - &BTreeSet::from([from]);
    neighbour_count(racks, &staying, to).cmp(&neighbour_count(racks, &staying, from))
}

/// Spreads replicas over brokers.
pub(crate) struct Balancer<'a> {
    pub(crate) brokers: &'a BTreeSet<u32>,
    pub(crate) racks: &'a Racks,
    /// By shard: about how many partitions it has, in any unit.
    pub(crate) weights: &'a BTreeMap<u32, u64>,
}

/// A replica of `shard` goes to another broker.
struct Move {
    shard: u32,
    from: u32,
    to: u32,
}

impl Balancer<'_> {
    /// Decides the placement of all shards. A replica moves only if its broker is gone, if it can
    /// get out of a shared rack, or if its broker has at least two replicas more than another one.
    pub(crate) fn spread(&self, present: &ReplicaSets) -> ReplicaSets {
        let mut placement = self.fill(present);
        // Each move lessens the sharing of racks, or keeps that and evens out the load. So this ends.
        while let Some(Move { shard, from, to }) = self.next_move(&placement) {
            let replicas = placement.entry(shard).or_default();
            replicas.remove(&from);
            replicas.insert(to);
        }
        placement
    }

    /// Gives each shard the replicas that it lacks, and moves none.
    pub(crate) fn fill(&self, present: &ReplicaSets) -> ReplicaSets {
        let mut placement: ReplicaSets = present
            .iter()
            .map(|(shard, replicas)| (*shard, replicas & self.brokers))
            .collect();
        let mut loads = self.loads(&placement);
        for replicas in placement.values_mut() {
            while replicas.len() < REPLICATION_FACTOR
                && let Some(&to) = self.brokers.difference(replicas).min_by_key(|broker| {
                    let neighbours = neighbour_count(self.racks, replicas, **broker);
                    (self.lacks_rack(**broker), neighbours, loads[broker])
                })
            {
                replicas.insert(to);
                *loads.entry(to).or_default() += 1;
            }
        }
        placement
    }

    /// A broker tells its rack a moment after it has joined. Until then, it gets only replicas that
    /// have no other place, because they might have to move again.
    fn lacks_rack(&self, broker: u32) -> bool {
        let has_rack = |broker| self.racks.contains_key(broker);
        !has_rack(&broker) && self.brokers.iter().any(has_rack)
    }

    /// By broker: the count of its replicas.
    fn loads(&self, placement: &ReplicaSets) -> BTreeMap<u32, usize> {
        let mut loads: BTreeMap<_, _> = self.brokers.iter().map(|broker| (*broker, 0)).collect();
        for broker in placement.values().flatten() {
            *loads.entry(*broker).or_default() += 1;
        }
        loads
    }

    /// The best move from the fullest broker to the emptiest one that any move helps.
    fn next_move(&self, placement: &ReplicaSets) -> Option<Move> {
        let loads = self.loads(placement);
        let weight = |shard: &u32| self.weights.get(shard).copied().unwrap_or(0);
        let on = |broker| placement.iter().filter(move |(_, it)| it.contains(&broker));
        let weight_on = |broker| on(broker).map(|(shard, _)| weight(shard)).sum::<u64>();
        let mut by_load: Vec<_> = self.brokers.iter().copied().collect();
        by_load.sort_by_cached_key(|broker| (loads[broker], weight_on(*broker)));
        let targets = by_load.iter().filter(|to| !self.lacks_rack(**to));
        for &from in by_load.iter().rev() {
            let own: Vec<_> = on(from).collect();
            for &to in targets.clone() {
                let is_uneven = loads[&from] > loads[&to] + 1;
                let helps = |replicas: &BTreeSet<u32>| {
                    let sharing = compare_sharing(self.racks, replicas, from, to);
                    !replicas.contains(&to) && (sharing.is_lt() || sharing.is_eq() && is_uneven)
                };
                // Old shards have more partitions than added ones, and must not gather anywhere.
                let imbalance = |shard: &u32| {
                    (weight_on(from) - weight(shard)).abs_diff(weight_on(to) + weight(shard))
                };
                let movable = own.iter().filter(|(_, replicas)| helps(replicas));
                if let Some(shard) = movable.map(|(shard, _)| **shard).min_by_key(imbalance) {
                    return Some(Move { shard, from, to });
                }
            }
        }
        None
    }
}

/// By shard: the broker whose turn it is to lead, among those with its replicas.
pub(crate) fn leaders_in_turn(placement: &ReplicaSets) -> BTreeMap<u32, u32> {
    let in_turn = |(shard, replicas): (&u32, &BTreeSet<u32>)| {
        Some((*shard, *replicas.iter().cycle().nth(*shard as usize)?))
    };
    placement.iter().filter_map(in_turn).collect()
}

/// By shard: the broker that should lead. No other choice gives the busiest broker fewer shards.
///
/// This is an optimal semi-matching, found by cost-reducing paths (Harvey, Ladner, Lovász and
/// Tamir, "Semi-matchings for bipartite graphs and load balancing", 2006).
pub(crate) fn balanced_leaders(placement: &ReplicaSets) -> BTreeMap<u32, u32> {
    let mut leaders = leaders_in_turn(placement);
    let brokers: BTreeSet<_> = placement.values().flatten().copied().collect();
    while brokers.iter().any(|&broker| {
        let count = led_by(&leaders, broker).len();
        let mut visited = BTreeSet::from([broker]);
        count > 1 && hand_over(placement, &mut leaders, broker, count - 2, &mut visited)
    }) {}
    leaders
}

fn led_by(leaders: &BTreeMap<u32, u32>, broker: u32) -> Vec<u32> {
    let led = leaders.iter().filter(|(_, leader)| **leader == broker);
    led.map(|(shard, _)| *shard).collect()
}

/// Takes a shard from `broker`. It goes to a broker that leads at most `count_max` shards, or to
/// one that can hand over another shard in the same way. Returns whether that was possible.
fn hand_over(
    placement: &ReplicaSets,
    leaders: &mut BTreeMap<u32, u32>,
    broker: u32,
    count_max: usize,
    visited: &mut BTreeSet<u32>,
) -> bool {
    for shard in led_by(leaders, broker) {
        for &other in &placement[&shard] {
            if visited.insert(other)
                && (led_by(leaders, other).len() <= count_max
                    || hand_over(placement, leaders, other, count_max, visited))
            {
                leaders.insert(shard, other);
                return true;
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spread(present: &ReplicaSets, brokers: &[u32], racks: &Racks) -> ReplicaSets {
        // Only the initial shards have partitions.
        let weights = (1..=3).map(|shard| (shard, 1)).collect();
        let balancer = Balancer {
            brokers: &brokers.iter().copied().collect(),
            racks,
            weights: &weights,
        };
        balancer.spread(present)
    }

    fn on_one_broker(shard_count: u32) -> ReplicaSets {
        (1..=shard_count).map(|it| (it, [1].into())).collect()
    }

    fn load(placement: &ReplicaSets, broker: u32) -> usize {
        placement.values().filter(|it| it.contains(&broker)).count()
    }

    #[test]
    fn replicas_are_spread_and_seldom_move() {
        let (alone, racks) = (on_one_broker(3), &Racks::new());
        assert_eq!(spread(&alone, &[1], racks), alone);
        let three = spread(&alone, &[1, 2, 3], racks);
        assert!(three.values().all(|it| *it == [1, 2, 3].into()));
        assert_eq!(load(&spread(&three, &[1, 2, 3, 4], racks), 4), 2);
        let five = spread(&three, &[1, 2, 3, 4, 5], racks);
        assert!((1..=5).all(|it| (1..=2).contains(&load(&five, it))));
        assert_eq!(spread(&five, &[1, 2, 3, 4, 5], racks), five);
        // The replicas of a removed broker move to the others, and no other replica moves.
        for (shard, replicas) in spread(&five, &[2, 3, 4, 5], racks) {
            assert_eq!(replicas.len(), 3);
            assert!(replicas.is_superset(&(&five[&shard] - &[1].into())));
        }
    }

    #[test]
    fn the_shards_with_partitions_are_shared_as_a_cluster_grows() {
        let (mut placement, brokers) = (on_one_broker(15), Vec::from_iter(1..=15));
        for count in 1..=15 {
            placement = spread(&placement, &brokers[..count], &Racks::new());
        }
        assert!(brokers.iter().all(|it| load(&placement, *it) == 3));
        placement.retain(|shard, _| *shard <= 3);
        assert!(brokers.iter().all(|it| load(&placement, *it) <= 1));
    }

    #[test]
    fn a_broker_gets_no_replica_until_it_has_told_its_rack() {
        let mut racks: Racks = (1..=3).map(|it| (it, format!("zone {it}"))).collect();
        let three = spread(&on_one_broker(3), &[1, 2, 3], &racks);
        assert_eq!(spread(&three, &[1, 2, 3, 4], &racks), three);
        racks.insert(4, "zone 2".to_owned());
        let four = spread(&three, &[1, 2, 3, 4], &racks);
        assert_eq!([1, 2, 3, 4].map(|it| load(&four, it)), [3, 2, 3, 1]);
    }

    #[test]
    fn any_cluster_ends_with_the_most_racks_and_even_leaders() {
        for seed in 0..60 {
            let random = &mut fastrand::Rng::with_seed(seed);
            let brokers = Vec::from_iter(1..=random.u32(3..16));
            let rack_count = random.u32(1..5);
            let racks: Racks = (brokers.iter())
                .map(|it| (*it, random.u32(..rack_count).to_string()))
                .collect();
            let all_racks = BTreeSet::from_iter(racks.values()).len();
            // The racks are told after the replicas were placed.
            let before = spread(&on_one_broker(random.u32(3..20)), &brokers, &Racks::new());
            let placement = spread(&before, &brokers, &racks);
            assert_eq!(spread(&placement, &brokers, &racks), placement);
            for replicas in placement.values() {
                let used = BTreeSet::from_iter(replicas.iter().map(|it| &racks[it])).len();
                assert_eq!((replicas.len(), used), (3, all_racks.min(3)), "seed {seed}");
            }
            let leaders = balanced_leaders(&before);
            assert!(leaders.iter().all(|(shard, it)| before[shard].contains(it)));
            let most = brokers.iter().map(|it| led_by(&leaders, *it).len()).max();
            let least_possible = before.len().div_ceil(brokers.len());
            assert!(most <= Some(least_possible + 1), "seed {seed}");
            if before.len() == brokers.len() {
                assert_eq!(most, Some(1), "seed {seed}");
            }
        }
    }
}

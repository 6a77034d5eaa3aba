//! Clusters that get more shards, racks and versions.

use super::*;
use crate::storage::settings::TopicDefinition;

/// The version and the rack with which each broker is started next.
#[derive(Default)]
pub(super) struct Deployment {
    /// The brokers that have an earlier version, which cannot add shards.
    pub(super) old: BTreeSet<u32>,
    /// Those of `old` that have never had the present version. They keep the level from rising.
    never_upgraded: BTreeSet<u32>,
    pub(super) racks: BTreeMap<u32, String>,
}

impl Deployment {
    /// Some clusters begin with the previous version, and some have racks.
    pub(super) fn any(count: u32) -> Self {
        let mut deployment = match below(3) {
            0 => Self::old(count),
            _ => Self::default(),
        };
        if below(2) == 0 {
            deployment.racks = Self::in_three_racks(count).racks;
        }
        deployment
    }

    pub(super) fn old(count: u32) -> Self {
        Self {
            old: (1..=count).collect(),
            never_upgraded: (1..=count).collect(),
            ..Self::default()
        }
    }

    fn in_three_racks(count: u32) -> Self {
        // The first brokers share a rack, so their order does not spread the votes.
        let rack = |number: u32| (number, format!("rack {}", (number - 1) * 3 / count));
        Self {
            racks: (1..=count).map(rack).collect(),
            ..Self::default()
        }
    }

    pub(super) fn level(&self, number: u32) -> u32 {
        if self.old.contains(&number) {
            GROWTH_LEVEL - 1
        } else {
            LEVEL
        }
    }

    pub(super) fn upgrade(&mut self, number: u32) {
        self.old.remove(&number);
        self.never_upgraded.remove(&number);
    }
}

impl World {
    /// What an operator may do between two faults: upgrade a broker, take an upgrade back, change a
    /// rack, or add a shard.
    pub(super) async fn evolve(&mut self) {
        let number = 1 + below(self.count.into()) as u32;
        // An old broker that has not joined yet cannot keep the level from rising.
        let has_risen =
            (1..=self.count).any(|it| self.node(it).context.metadata.placement().level == LEVEL);
        let deployment = &mut self.deployment;
        let is_held_back = deployment.never_upgraded.iter().any(|it| *it != number);
        if let Some(&old) = deployment.old.iter().nth(below(4) as usize % 3) {
            deployment.upgrade(old);
            self.restart(&[old], after_crash).await;
        } else if is_held_back && below(4) == 0 && !has_risen {
            deployment.old.insert(number);
            self.restart(&[number], after_crash).await;
        } else if let Some(rack) = deployment.racks.get_mut(&number) {
            // It counts from the next start on.
            *rack = format!("rack {}", below(3));
        }
        let node = self.node(number);
        let count = node.context.metadata.placement().shard_count();
        if count < 5 && below(12) == 0 {
            let grow = node.controller.grow(count + 1);
            if let Ok(Ok(())) = Types::timeout(Duration::from_secs(2), grow).await {
                let members = node.shards.brokers();
                assert!(self.deployment.never_upgraded.is_disjoint(&members));
                reached(Situation::ShardAdded);
            }
        }
        if (1..self.count as usize).contains(&self.deployment.old.len()) {
            reached(Situation::TwoVersions);
        }
    }

    async fn settle(&self) {
        for _ in 0..120 {
            sleep(1000).await;
            let cluster = self.node(1).statuses.describe().await;
            let placement = self.node(1).context.metadata.placement();
            let is_led = |shard: &crate::cluster::ShardDescription| {
                shard.leader == placement.preferred_leader(shard.number)
            };
            if cluster.brokers.len() == self.count as usize
                && cluster.problems().is_empty()
                && cluster.shards.iter().all(is_led)
            {
                return;
            }
        }
        panic!("{:#?}", self.node(1).statuses.describe().await);
    }

    /// Appends to each partition through broker 1, and returns the offsets of the records.
    async fn append_to_each(&self, name: &str) -> Vec<u64> {
        let (topic, mut offsets) = (self.broker(1).topic(name).unwrap(), Vec::new());
        for number in 0..topic.partition_count() {
            let log = topic.open_partition(number).unwrap();
            offsets.push(log.append([Record::new("42")]).await.unwrap().offset());
        }
        offsets
    }

    /// Asserts that no broker holds or leads more than twice the mean, of the shards and of the
    /// partitions of a topic.
    async fn assert_is_even(&self, topic: &str) {
        let cluster = self.node(1).statuses.describe().await;
        let topic = self.broker(1).topic(topic).unwrap();
        let partitions = (0..topic.partition_count()).map(|it| topic.shard_of(it));
        let partitions = partitions.map(|shard| &cluster.shards[shard as usize - 1]);
        for shards in [cluster.shards.iter().collect(), Vec::from_iter(partitions)] {
            let (total, count) = (shards.len(), self.count as usize);
            for number in 1..=self.count {
                let has_replica = |it: &u32| self.node(number).shards.has_replica(*it);
                let held = shards
                    .iter()
                    .map(|it| it.number)
                    .filter(has_replica)
                    .count();
                let led = shards.iter().filter(|it| it.leader == Some(number)).count();
                assert!(
                    held > 0 && held * count <= 2 * 3 * total,
                    "{number} holds {held}"
                );
                assert!(led > 0 && led * count <= 2 * total, "{number} leads {led}");
            }
        }
    }
}

/// Creates a topic on all shards that a broker knows.
pub(super) fn create_on_all(node: &Node, name: &str, mut topic: TopicDefinition) -> Command {
    let shard_count = node.context.metadata.placement().shard_count();
    topic.shards.spread_from(0, shard_count);
    Command::CreateTopic {
        name: name.into(),
        settings: topic.to_text(),
    }
}

async fn create_events(world: &World, partition_count: u32) {
    let (node, options) = (
        world.node(1),
        TopicOptions::new().partitions(partition_count),
    );
    let create = create_on_all(&node, "events", TopicDefinition::new(9, options));
    node.context.submit(create).await.unwrap();
}

#[test]
fn fifteen_brokers_share_the_work_and_survive_the_loss_of_a_rack() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::deploy(15, STORM, 0, Deployment::in_three_racks(15)).await;
        // The first topic has all shards, however early it is created.
        world.entered(1).await.unwrap();
        create_events(&world, 30).await;
        assert_eq!(world.append_to_each("events").await, [0; 30]);
        world.settle().await;
        // The replicas that have moved are deleted meanwhile.
        sleep(7000).await;
        world.assert_is_even("events").await;
        let cluster = world.node(1).statuses.describe().await;
        for rack in ["rack 0", "rack 1", "rack 2"] {
            let is_there = |number: &u32| world.deployment.racks[number] == rack;
            for shard in &cluster.shards {
                assert_eq!(shard.brokers.iter().copied().filter(is_there).count(), 1);
            }
            let voters = cluster.brokers.iter().filter(|broker| broker.has_vote);
            let count = voters.filter(|broker| is_there(&broker.number)).count();
            assert!((1..=2).contains(&count), "{count} voters are in {rack}");
        }
        for number in 6..=10 {
            world.stop(number).await;
        }
        sleep(3000).await;
        assert_eq!(world.append_to_each("events").await, [1; 30]);
        let node = world.node(1);
        node.context.submit(create("news", 3)).await.unwrap();
    });
}

#[test]
fn a_cluster_that_grows_to_fifteen_brokers_adds_shards_by_itself() {
    Runtime::with_seed(2).block_on(async {
        let mut world = World::with_orders().await;
        for number in 4..=15 {
            world.count = number;
            world.start(number, new_disk(world.starts)).await;
            world.entered(number).await.unwrap();
        }
        world.settle().await;
        sleep(7000).await;
        create_events(&world, 45).await;
        assert_eq!(world.append_to_each("events").await, [0; 45]);
        assert_eq!(world.append_to_each("orders").await, [1, 1]);
        world.assert_is_even("events").await;
    });
}

#[test]
fn an_added_shard_starts_without_any_one_of_its_founders() {
    for number in 1..=3 {
        Runtime::with_seed(number.into()).block_on(async {
            let mut world = World::with_orders().await;
            world.node(1).controller.grow(4).await.unwrap();
            // The disk is lost before the broker has opened the new shard.
            assert!(world.node(number).shards.get(4).is_none());
            world.restart(&[number], |_| SimDisk::new(9)).await;
            world.settle().await;
            create_events(&world, 4).await;
            assert_eq!(world.append_to_each("events").await, [0; 4]);
            world.assert_works().await;
            let placement = || world.node(1).context.metadata.placement();
            until("it has started", || placement().starting.is_empty()).await;
        });
    }
}

#[test]
fn a_founder_that_has_missed_the_start_of_a_shard_keeps_its_vote() {
    Runtime::with_seed(3).block_on(async {
        let mut world = World::with_orders().await;
        world.node(1).controller.grow(4).await.unwrap();
        assert!(world.node(3).shards.get(4).is_none());
        let disk = world.stop(3).await;
        sleep(3000).await;
        create_events(&world, 4).await;
        assert_eq!(world.append_to_each("events").await, [0; 4]);
        // Only this disk is lost, so the other two brokers are a majority.
        world.stop(2).await;
        world.start(3, disk).await;
        world.entered(3).await.unwrap();
        assert_eq!(world.append_to_each("events").await, [1; 4]);
    });
}

#[test]
fn shards_and_racks_wait_for_the_last_upgrade() {
    Runtime::with_seed(1).block_on(async {
        let mut deployment = Deployment::old(3);
        deployment.racks = Deployment::in_three_racks(3).racks;
        let mut world = World::deploy(3, STORM, 0, deployment).await;
        for number in 1..=3 {
            world.settle().await;
            let refusal = world.node(1).controller.grow(4).await.unwrap_err();
            assert_eq!(refusal.kind(), ErrorKind::Unsupported, "{refusal}");
            // The leader would refuse the command as well.
            let add = Command::AddShards {
                seen: 3,
                founders: vec![[world.node(1).context.id].into()],
            };
            assert!(world.propose(CATALOG, 1, &[add]).await.is_none());
            assert!(world.node(1).context.metadata.placement().racks.is_empty());
            world.deployment.upgrade(number);
            world.restart(&[number], SimDisk::after_kill).await;
        }
        let racks = || world.node(1).context.metadata.placement().racks.clone();
        until("all racks are known", || racks() == world.deployment.racks).await;
        world.node(2).controller.grow(4).await.unwrap();
        world.settle().await;
    });
}

#[test]
fn wrong_requests_for_shards_change_nothing() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let (node, own) = (world.node(1), world.node(1).context.id);
        for count in [0, 2, 101, u32::MAX] {
            let refusal = node.controller.grow(count).await.unwrap_err();
            assert_eq!(refusal.kind(), ErrorKind::InvalidInput, "{refusal}");
        }
        let add = |seen, founders| Command::AddShards { seen, founders };
        let mut orders = world.broker(1).topic("orders").unwrap().definition();
        let seen = orders.to_text();
        orders.shards.spread_from(0, 4);
        let move_orders = Command::AlterTopic {
            name: "orders".into(),
            seen,
            settings: orders.to_text(),
        };
        for command in [
            add(4, vec![[own].into()]),
            add(3, vec![[own].into(); 98]),
            add(3, vec![[own].into(), [].into()]),
            add(3, vec![[own].into(), [42].into()]),
            move_orders.clone(),
        ] {
            node.context.submit(command).await.unwrap_err();
            assert_eq!(node.context.metadata.placement().shard_count(), 3);
        }
        node.controller.grow(4).await.unwrap();
        node.context.submit(move_orders).await.unwrap_err();
        world.settle().await;
        world.assert_works().await;
    });
}

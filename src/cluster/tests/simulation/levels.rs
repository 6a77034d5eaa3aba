//! Brokers of different versions: the level of a cluster rises, and then keeps earlier ones out.

use super::*;
use crate::storage::settings::TopicSetting;

impl World {
    /// Starts a broker as a version that supports one more level.
    async fn upgrade(&mut self, number: u32) {
        let disk = self.stop(number).await;
        let mut options = self.options(number);
        options.member.level = LEVEL + 1;
        self.starts += 1;
        let server = start(options, disk, self.starts).await.unwrap();
        server.entered().await.unwrap();
        self.servers.lock().insert(number, server);
        // A follower reports its new level within this time.
        sleep(7000).await;
    }

    async fn level(&self) -> u32 {
        self.node(1).statuses.describe().await.level
    }

    /// Starts a broker of the present version, which the cluster has left behind.
    async fn assert_too_old(&mut self, number: u32, disk: SimDisk) {
        let error = self.refusal(self.options(number), disk).await;
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
        let expected = format!("the cluster is at level {}", LEVEL + 1);
        assert!(error.to_string().contains(&expected), "{error}");
    }
}

#[test]
fn the_level_rises_with_the_last_broker_and_never_falls() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        // Until the last broker is upgraded, the others can go back.
        world.upgrade(3).await;
        world.restart(&[3], SimDisk::after_kill).await;
        world.entered(3).await.unwrap();
        for number in 1..=3 {
            assert_eq!(world.level().await, LEVEL);
            world.upgrade(number).await;
            world.assert_works().await;
        }
        assert_eq!(world.level().await, LEVEL + 1);

        // A new broker is refused before it becomes a member.
        world.assert_too_old(4, SimDisk::new(4)).await;
        // So is one that has greeted the cluster just before the level rose.
        let late = world.options(4).member;
        world.leader(CATALOG).note_joining(42, late);
        sleep(1000).await;
        assert_eq!(world.node(1).shards.brokers().len(), 3);

        // A member finds the level in its checkpoint or in its journal.
        let without_checkpoint = world.disk(3).after_kill();
        world.checkpoint(3);
        let with_checkpoint = world.stop(3).await;
        world.assert_too_old(3, with_checkpoint).await;
        world.assert_too_old(3, without_checkpoint).await;
        sleep(7000).await;
        assert_eq!(world.level().await, LEVEL + 1);
    });
}

#[test]
fn this_version_supports_the_level_of_each_setting() {
    assert!(TopicSetting::ALL.iter().all(|it| it.level <= LEVEL));
}

#[test]
fn a_rolling_upgrade_across_a_new_setting_keeps_all_replicas_equal() {
    let plain = TopicOptions::new().partitions(PARTITIONS);
    // The old brokers are one level below this setting.
    let new = plain.compaction_lag_min(Duration::from_secs(60));
    let commands = [
        Command::CreateTopic {
            name: "prices".into(),
            settings: new.to_text(8),
        },
        Command::AlterTopic {
            name: "orders".into(),
            seen: plain.to_text(ORDERS),
            settings: new.to_text(ORDERS),
        },
    ];
    Runtime::with_seed(1).block_on(async {
        let mut world = World::deploy_with_orders(Deployment::old(3)).await;
        for number in 1..=3 {
            world.deployment.upgrade(number);
            world.restart(&[number], SimDisk::after_kill).await;
            world.entered(number).await.unwrap();
            sleep(7000).await;
            let context = world.node(number).context.clone();
            for command in &commands {
                let result = context.submit(command.clone()).await;
                if number == 3 {
                    result.unwrap();
                    continue;
                }
                assert_eq!(result.unwrap_err().kind(), ErrorKind::Unsupported);
                // The leader refuses it too, if a broker sends it anyway.
                let sent = world.propose(CATALOG, 1, std::slice::from_ref(command));
                assert!(sent.await.is_none());
            }
            // Topics without the setting, and barriers, work at each step.
            let other = create(&format!("plain-{number}"), 100 + u128::from(number));
            context.submit(other).await.unwrap();
            let orders = world.broker(number).topic("orders").unwrap();
            orders.open_partition(0).unwrap().flush().await.unwrap();
            world.assert_works().await;
            compare_states(&world.servers.lock());
        }
        for number in 1..=3 {
            for name in ["orders", "prices"] {
                assert_eq!(world.broker(number).topic(name).unwrap().options(), new);
            }
        }
    });
}

#[test]
fn a_setting_that_a_replica_cannot_read_stops_it() {
    let text = TopicOptions::new().to_text(8);
    let (body, _) = text.rsplit_once("crc32").unwrap();
    let body = body.replace(r#""partitions""#, r#""colour": "blue", "partitions""#);
    let commands = [Command::CreateTopic {
        name: "prices".into(),
        settings: format!("{body}crc32 {:08x}\n", crc32fast::hash(body.as_bytes())),
    }];
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        // A leader of this version keeps the command out of the journal.
        assert!(world.propose(CATALOG, 1, &commands).await.is_none());
        world.assert_works().await;

        // A leader of a later version would accept it, and create the topic.
        let leader = world.leader(CATALOG);
        let sender = Sender {
            node: leader.id,
            session: 2,
            sequence: 1,
            catalog_len: 1,
        };
        let proposal = Proposal::new(sender, commands.iter());
        assert!(leader.raft.client_write(proposal).await.is_err());
        let failure = leader.machine.failure().unwrap();
        assert_eq!(failure.kind(), ErrorKind::Unsupported, "{failure}");
    });
}

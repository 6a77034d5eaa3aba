//! Brokers of different versions: the level of a cluster rises, and then keeps earlier ones out.

use super::*;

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

//! Keeps the partitions of this broker within `disk_bytes_max`.
//!
//! A replica can neither refuse a committed record nor delete one by itself. So its logs only count
//! their space, and this task acts on the count. Near the limit, it proposes to delete the oldest
//! segment whose retention permits that, which deletes these records in all replicas. If there is
//! none at the limit, the broker tells all others that it is full, as it does for a full disk.

use crate::Result;
use crate::broker::replication::{CATALOG, Command, Waiting};
use crate::cluster::context::Context;
use crate::cluster::shards::Shards;
use crate::cluster::status::Statuses;
use crate::cluster::types::on_disk;
use crate::storage::log::{Log, shared::SpaceAdvice};
use crate::sys::receipt::Receipt;
use std::sync::Arc;

/// Runs until the node stops.
pub(crate) async fn enforce_disk_limit(
    context: Arc<Context>,
    shards: Arc<Shards>,
    statuses: Arc<Statuses>,
) {
    loop {
        let result = free_space(&context, &shards).await;
        if let Ok(is_full) = result
            && context.space.note_limit(is_full)
        {
            statuses.publish();
        }
        let task = "enforce disk_bytes_max";
        context.tasks.report(CATALOG, task, result.map(drop));
        context.tick().await;
    }
}

/// Deletes segments until the partitions fit, or none can be deleted. Returns whether the limit is
/// still reached.
async fn free_space(context: &Arc<Context>, shards: &Arc<Shards>) -> Result<bool> {
    loop {
        let (own, shards) = (context.clone(), shards.clone());
        let (shard, command) = match on_disk(move || advise(&own, &shards)).await? {
            SpaceAdvice::Fits => return Ok(false),
            SpaceAdvice::Full => return Ok(true),
            SpaceAdvice::Delete {
                owner: (topic_id, shard),
                partition,
                before,
            } => (
                shard,
                Command::DeleteRecords {
                    topic_id,
                    partition,
                    before,
                },
            ),
        };
        let waiting = Arc::<Waiting>::default();
        context.proposals(shard).submit(command, waiting.clone())?;
        // It is done when this broker has deleted the file.
        Receipt::<()>::pending(waiting, 0).await?;
    }
}

/// Measures the partitions. The owner of a segment is the id of its topic, and its shard.
fn advise(context: &Context, shards: &Shards) -> Result<SpaceAdvice<(u128, u32)>> {
    let broker = context.broker.upgrade()?;
    // A replica that is catching up would not see its deletion applied.
    let owner = |log: &Arc<Log>| {
        let topic = broker.topic(&log.id.topic).ok()?;
        let is_present = Arc::ptr_eq(&topic.log(log.id.partition).ok()?, log);
        let shard = topic.shard_of(log.id.partition);
        (is_present && shards.has_replica(shard)).then_some((topic.id(), shard))
    };
    Ok(broker.advise_on_space(owner))
}

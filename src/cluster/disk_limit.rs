//! Keeps the partitions of this broker within `disk_bytes_max`.
//!
//! A replica can neither refuse a committed record nor delete one by itself. So its logs only count
//! their space, and this task acts on the count. Near the limit, it proposes to delete the oldest
//! segment whose retention permits that, which deletes these records in all replicas. If there is
//! none, the broker refuses appends to its shards at the limit.

use crate::Result;
use crate::cluster::context::Context;
use crate::cluster::shards::Shards;
use crate::cluster::types::on_disk;
use crate::log::{Log, shared::SpaceAdvice};
use crate::receipt::Receipt;
use crate::replication::{CATALOG, Command, Waiting, shard_for, shard_of};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Fails with `NoSpace` if an append to this shard would go beyond the limit of this broker.
pub(crate) fn ensure_below_limit(context: &Context, shards: &Shards, shard: u32) -> Result<()> {
    if context.is_at_disk_limit.load(Ordering::Relaxed) && shards.get(shard).is_some() {
        bail!(
            NoSpace,
            "disk_bytes_max is reached, and the retention permits no deletion"
        );
    }
    Ok(())
}

/// Runs until the node stops.
pub(crate) async fn enforce_disk_limit(context: Arc<Context>, shards: Arc<Shards>) {
    loop {
        let result = free_space(&context, &shards).await;
        context
            .tasks
            .report(CATALOG, "enforce disk_bytes_max", result);
        context.tick().await;
    }
}

/// Deletes segments until the partitions fit, or none can be deleted.
async fn free_space(context: &Arc<Context>, shards: &Arc<Shards>) -> Result<()> {
    loop {
        let (own, shards) = (context.clone(), shards.clone());
        let Some(command) = on_disk(move || next_deletion(&own, &shards)).await? else {
            return Ok(());
        };
        let waiting = Arc::<Waiting>::default();
        let proposals = context.proposals(shard_for(&command));
        proposals.submit(command, waiting.clone())?;
        // It is done when this broker has deleted the file.
        Receipt::<()>::pending(waiting, 0).await?;
    }
}

/// Measures the partitions, and notes whether the limit is reached.
fn next_deletion(context: &Context, shards: &Shards) -> Result<Option<Command>> {
    let broker = context.broker.upgrade()?;
    // A replica that is catching up would not see its deletion applied.
    let topic_id = |log: &Arc<Log>| {
        let topic = broker.topic(&log.id.topic).ok()?;
        let is_present = Arc::ptr_eq(&topic.log(log.id.partition).ok()?, log);
        let is_ready = shards.has_replica(shard_of(topic.id(), log.id.partition));
        (is_present && is_ready).then_some(topic.id())
    };
    let advice = broker.advise_on_space(topic_id);
    let is_full = matches!(advice, SpaceAdvice::Full);
    context.is_at_disk_limit.store(is_full, Ordering::Relaxed);
    Ok(match advice {
        SpaceAdvice::Fits | SpaceAdvice::Full => None,
        SpaceAdvice::Delete {
            owner,
            partition,
            before,
        } => Some(Command::DeleteRecords {
            topic_id: owner,
            partition,
            before,
        }),
    })
}

//! Decides when the replicas of a partition may remove its tombstones and markers.
//!
//! A replica that is far behind copies records from the leader's log. If a tombstone were gone
//! there, the replica would keep the deleted value for ever. So the leader asks all members how far
//! they have compacted, and proposes a purge only up to the lowest of these offsets. Then no replica
//! and no new reader can meet a value that one of these tombstones deletes.
//!
//! The marker of a transaction is needed in the same way: without it, the transaction would stay
//! open in that replica.

use crate::Result;
use crate::cluster::context::Context;
use crate::cluster::message::Request;

use crate::broker::replication::{Command, Detached};
use crate::cluster::shard::Shard;
use crate::cluster::transport::Lane;
use crate::cluster::types::{MARKER_PURGES_LEVEL, PURGES_LEVEL, on_disk};
use crate::storage::log::{PurgeEnds, Purges};
use std::sync::Arc;

/// A partition whose tombstones or markers are old enough.
struct Candidate {
    key: (u128, u32),
    /// What may be removed already.
    allowed: Purges,
    /// The offsets up to which the purge can go, as far as is known.
    ends: PurgeEnds,
}

impl Candidate {
    fn goes_further(&self) -> bool {
        self.ends.tombstones > self.allowed.end || self.ends.markers > self.allowed.removable_end()
    }
}

/// Proposes the purges that are due in a shard which this broker leads.
pub(crate) async fn purge_tombstones(context: &Arc<Context>, shard: &Shard) -> Result<()> {
    let level = context.metadata.placement().level;
    if level < PURGES_LEVEL {
        return Ok(());
    }
    let (own, number) = (context.clone(), shard.number);
    let mut candidates = on_disk(move || find_candidates(&own, number)).await?;
    if level < MARKER_PURGES_LEVEL {
        candidates.iter_mut().for_each(|it| it.ends.markers = 0);
    }
    candidates.retain(Candidate::goes_further);
    if candidates.is_empty() {
        return Ok(());
    }
    let keys = candidates.iter().map(|it| it.key).collect();
    let (request, metrics) = (Request::compacted(number, keys), shard.metrics());
    let others = metrics.membership_config.nodes();
    for (node, member) in others.filter(|(node, _)| **node != shard.id) {
        let response = async {
            if !shard.is_alive(&metrics, *node) {
                return None;
            }
            let (rpc, timeout) = (&context.rpc, context.request_timeout());
            let address = context.addresses.of(*node, member);
            let call = rpc.call(&address, Lane::Control, &request, timeout);
            call.await.ok().filter(|it| it.len() == candidates.len())
        };
        // A replica that does not respond is reported elsewhere.
        let Some(offsets) = response.await else {
            return Ok(());
        };
        for (Candidate { ends, .. }, compacted_to) in candidates.iter_mut().zip(offsets) {
            ends.tombstones = ends.tombstones.min(compacted_to);
            ends.markers = ends.markers.min(compacted_to);
        }
    }
    candidates.retain(Candidate::goes_further);
    for Candidate { key, ends, .. } in candidates {
        let command = Command::PurgeTombstones {
            topic_id: key.0,
            partition: key.1,
            before: ends.tombstones,
            markers_before: ends.markers,
        };
        context
            .proposals(number)
            .submit(command, Arc::new(Detached))?;
    }
    Ok(())
}

fn find_candidates(context: &Context, shard: u32) -> Result<Vec<Candidate>> {
    let (broker, metadata) = (context.broker.upgrade()?, &context.metadata);
    let (mut candidates, damaged) = (Vec::new(), context.damage.all());
    for key in metadata.partitions_of(shard) {
        if damaged.contains_key(&key) {
            continue;
        }
        let found = metadata.with_partition(&broker, key, |log| {
            Ok((log.0.allowed_purges(), log.0.wanted_purge()?))
        });
        // A damaged partition must not hold up the others. Its own health shows the error.
        if let Ok(Some((allowed, Some(ends)))) = found {
            candidates.push(Candidate { key, allowed, ends });
        }
    }
    Ok(candidates)
}

/// Up to which offsets this broker has compacted some partitions. 0 stands for unknown.
///
/// A damaged partition counts as not compacted: its repair may have copied a value that the old log
/// has dropped since, and then needs the tombstone too.
pub(crate) async fn compacted_offsets(
    context: &Context,
    keys: Vec<(u128, u32)>,
) -> Result<Vec<u64>> {
    let (broker, metadata) = (context.broker.upgrade()?, context.metadata.clone());
    let damaged = context.damage.all();
    let compacted_to = move |key| {
        if damaged.contains_key(&key) {
            return 0;
        }
        let found = metadata.with_partition(&broker, key, |log| log.0.compacted_to());
        found.ok().flatten().unwrap_or(0)
    };
    Ok(on_disk(move || keys.into_iter().map(compacted_to).collect()).await)
}

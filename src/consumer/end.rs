//! The end offsets of a consumer that was built with [`ConsumerOptions::until_end`].
//!
//! An empty poll does not show that a partition was read to its end: a response may be on its way,
//! or a transaction may be open. So the consumer asks each partition once where it ends, and
//! compares its position with that offset. The position also passes markers, aborted records and
//! the gaps of compaction, so it always reaches the end.

use super::options::{ConsumerOptions, Subscription};
use crate::broker::partition::Partition;
use crate::broker::topic::Topic;
use crate::error::unless;
use crate::record::Isolation;
use crate::storage::log::{OffsetQuery, Offsets};
use crate::sys::receipt::{Durability, Receipt};
use crate::{ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::task::Waker;

/// The responses of the partitions, by the id of the topic and the number of the partition.
///
/// A member keeps the ends of partitions that it does not own, because it may get them later.
#[derive(Default)]
pub(super) struct Ends(Mutex<BTreeMap<(u128, u32), Receipt<Offsets>>>);

impl Ends {
    /// Queries the ends of all partitions that the consumer may get. Blocks as long as a read
    /// would.
    ///
    /// # Errors
    /// `NotFound` if a topic does not exist. Otherwise a wrong name would look like an empty topic.
    pub(super) fn of(options: &ConsumerOptions) -> Result<Self> {
        let broker = &options.broker;
        let mut partitions = Vec::new();
        for partition in &options.assigned {
            partitions.push((broker.find_topic(&partition.topic)?, partition.partition));
        }
        if let Some(subscription) = &options.subscription {
            for name in subscription.resolve(broker)?.topics {
                let topic = match (broker.topic(&name), subscription) {
                    (Ok(topic), _) => topic,
                    (Err(_), Subscription::Matching(_)) => continue,
                    (Err(error), Subscription::Names(_)) => return Err(error),
                };
                let numbers = 0..topic.partition_count();
                partitions.extend(numbers.map(|number| (topic.clone(), number)));
            }
        }
        let mut queries = Vec::new();
        for (topic, number) in partitions {
            // If this fails, the poll that reads the partition tries again and returns the error.
            if let Ok(log) = topic.open_partition(number) {
                queries.push(((topic.id(), number), ask(&topic, &log, options), log));
            }
        }
        for (_, response, log) in &queries {
            log.wait_for_offsets(response);
            if !matches!(response.finish(Some(Waker::noop())), Ok(Some(_))) {
                // One timeout is enough. Polls wait for the responses that are missing.
                break;
            }
        }
        let ends = queries
            .into_iter()
            .map(|(key, response, _)| (key, response));
        Ok(Self(Mutex::new(ends.collect())))
    }

    /// The end of a partition. `None`: `waker` is called when its leader has responded.
    pub(super) fn poll(
        &self,
        topic: &Topic,
        log: &Partition,
        options: &ConsumerOptions,
        waker: &Waker,
    ) -> Result<Option<u64>> {
        let (mut ends, key) = (self.0.lock(), (topic.id(), log.id().partition));
        loop {
            let response = ends.remove(&key);
            let response = response.unwrap_or_else(|| ask(topic, log, options));
            // After `Unavailable`, ask again: a consumer waits until an outage is over.
            let Some(offsets) = unless(ErrorKind::Unavailable, response.finish(Some(waker)))?
            else {
                continue;
            };
            ends.insert(key, response);
            // A read-only broker stops before open transactions. If the writing process has died,
            // they would never end.
            let is_stable = log.is_read_only() && options.isolation == Isolation::ReadCommitted;
            return Ok(offsets.map(|it| if is_stable { it.stable_end } else { it.log_end }));
        }
    }
}

fn ask(topic: &Topic, log: &Partition, options: &ConsumerOptions) -> Receipt<Offsets> {
    let level = if log.is_read_only() {
        // Only the writer can sync its records, and it may have died.
        options.read_level.unwrap_or(topic.options().read_level)
    } else {
        Durability::Written
    };
    log.offsets(OffsetQuery::Ends, level)
}

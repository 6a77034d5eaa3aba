//! Keeps the later batches of an idempotent producer from overtaking its first one.
//!
//! A partition takes any sequence from a producer that it does not know. Clients send several
//! batches ahead, so if the first one fails, the second one would be stored. librdkafka concludes
//! from this success that the first one is stored too, and reports its records as delivered.

use crate::kafka::codes::{self, Answer};
use crate::kafka::wire::produce_request::PartitionProduceData;
use crate::log::ProducerDescription;
use crate::partition::Partition;
use crate::receipt::Receipt;
use crate::record::{BatchProducer, BatchRef};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The most first batches that a connection remembers.
const COUNT_MAX: usize = 4096;

/// A batch is forgotten after this time, because its client may have repeated it elsewhere.
const AGE_MAX: Duration = Duration::from_secs(60);

/// After these codes, a client sends its batch again.
const RETRIED_CODES: [i16; 5] = [
    codes::UNKNOWN_TOPIC_OR_PARTITION,
    codes::NOT_LEADER_OR_FOLLOWER,
    codes::REQUEST_TIMED_OUT,
    codes::NOT_ENOUGH_REPLICAS,
    codes::KAFKA_STORAGE_ERROR,
];

/// The batches with the sequence 0 that one connection has received, and that may not be stored.
#[derive(Default)]
pub(crate) struct FirstBatches(Mutex<HashMap<u64, FirstBatch>>);

#[derive(Clone)]
struct FirstBatch {
    received: Instant,
    /// `None` if the batch has failed.
    receipt: Option<Arc<Receipt>>,
}

impl FirstBatches {
    /// Notes a batch if it is a first one. It has no receipt if its append could not begin.
    pub(crate) fn note(
        &self,
        topic: &str,
        data: &PartitionProduceData,
        receipt: Option<&Arc<Receipt>>,
    ) {
        let Some((key, _)) = identify(topic, data).filter(|it| it.1.base_sequence == 0) else {
            return;
        };
        let (mut batches, received) = (self.0.lock(), Instant::now());
        if batches.len() >= COUNT_MAX {
            batches.retain(|_, it| received.duration_since(it.received) < AGE_MAX);
        }
        if batches.len() < COUNT_MAX {
            let receipt = receipt.cloned();
            batches.insert(key, FirstBatch { received, receipt });
        }
    }

    /// Notes the code with which a batch is answered.
    pub(crate) fn note_response(&self, topic: &str, data: &PartitionProduceData, code: i16) {
        if RETRIED_CODES.contains(&code) {
            self.note(topic, data, None);
        } else if let Some((key, _)) = identify(topic, data).filter(|it| it.1.base_sequence == 0) {
            self.0.lock().remove(&key);
        }
    }

    /// Fails if this batch would overtake the first one of its producer.
    ///
    /// In a cluster, this blocks until the first one is stored or has failed, or until `deadline`.
    pub(crate) fn ensure_in_order(
        &self,
        partition: &Partition,
        data: &PartitionProduceData,
        deadline: Instant,
    ) -> Answer<()> {
        let found = identify(&partition.id().topic, data);
        let Some((key, sender)) = found.filter(|it| it.1.base_sequence > 0) else {
            return Ok(());
        };
        let Some(first) = self.0.lock().get(&key).cloned() else {
            return Ok(());
        };
        let is_sender = |it: &ProducerDescription| {
            // If only markers of the producer are known, any sequence would pass.
            it.id == sender.id && (it.last_sequence.is_some() || it.epoch > sender.epoch)
        };
        let is_stored = |receipt: Arc<Receipt>| {
            let timeout = deadline.saturating_duration_since(Instant::now());
            matches!(receipt.wait_timeout(timeout), Ok(Some(_)))
        };
        // A partition that knows the producer checks the sequence itself.
        let may_follow = first.received.elapsed() >= AGE_MAX
            || partition
                .producers()
                .is_ok_and(|all| all.iter().any(is_sender))
            || first.receipt.is_some_and(is_stored);
        if !may_follow {
            // Clients retry after this code, and know that nothing was stored.
            refuse!(NOT_ENOUGH_REPLICAS, "the producer's first batch is missing");
        }
        self.0.lock().remove(&key);
        Ok(())
    }
}

/// The producer of a batch, after a hash of its id, its epoch and the partition.
fn identify(topic: &str, data: &PartitionProduceData) -> Option<(u64, BatchProducer)> {
    let producer = BatchRef::unverified(data.records.as_deref()?)?.producer()?;
    let mut hasher = DefaultHasher::new();
    (topic, data.index, producer.id, producer.epoch).hash(&mut hasher);
    Some((hasher.finish(), producer))
}

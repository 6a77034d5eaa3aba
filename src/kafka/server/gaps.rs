//! Tells a gap in a producer's sequences that will close from one that will stay.
//!
//! Clients send several batches ahead. So when one fails, the next ones reach the partition too
//! early, perhaps through another connection or another leader. The partition refuses them (see
//! `Producers::ensure_continues`), and the client gets a code after which it only retries. Kafka's
//! answers would be dangerous here:
//!
//! - After OUT_OF_ORDER_SEQUENCE_NUMBER, librdkafka raises its epoch, and gives new sequences to
//!   the unconfirmed batches of all partitions. Those that were stored are then stored again.
//! - Kafka takes any sequence from a producer that it does not know. librdkafka concludes from this
//!   success that the earlier batches are stored too, and reports their records as delivered.
//!
//! But a gap never closes if the partition has forgotten the producer, or has lost records. A
//! client retries from its oldest unconfirmed batch on. So if a refused batch keeps coming back,
//! and no earlier one comes in between, the gap is final. Only then does the batch get Kafka's
//! answer.

use crate::kafka::protocol::CLIENT_ID;
use crate::record::BatchProducer;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a gap has to stay before it is final.
///
/// One retry is not proof enough. After a change of leader, one thread of librdkafka can send later
/// batches while another one has not yet put a failed batch back into the queue.
const WAIT: Duration = Duration::from_secs(2);

/// The most gaps that a server remembers. Further ones cannot become final until there is room.
const COUNT_MAX: usize = 10_000;

/// At that limit, a gap is dropped if its batch has not come for this long.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The gaps at which this server has refused batches. Forgetting one only causes more retries.
#[derive(Default)]
pub(crate) struct Gaps(Mutex<BTreeMap<Sender, Gap>>);

/// The ids of a topic, a partition and a producer, and the producer's epoch.
type Sender = (u128, i32, i64, i16);

/// A batch of an idempotent or transactional producer.
#[derive(Clone, Copy)]
pub(crate) struct NumberedBatch {
    sender: Sender,
    sequence: i32,
}

struct Gap {
    /// The sequence of the first batch behind the gap.
    sequence: i32,
    refused_at: Instant,
    /// When that batch has last arrived.
    repeated_at: Instant,
}

impl NumberedBatch {
    pub(crate) fn new(topic_id: u128, partition: i32, producer: BatchProducer) -> Self {
        Self {
            sender: (topic_id, partition, producer.id, producer.epoch),
            sequence: producer.base_sequence,
        }
    }

    /// Sequences wrap around, so the shorter distance decides.
    fn precedes(self, sequence: i32) -> bool {
        (1..1 << 30).contains(&(sequence.wrapping_sub(self.sequence) & i32::MAX))
    }
}

impl Gaps {
    /// Notes a batch that a client has sent, and returns whether it lies behind a final gap.
    ///
    /// This has to see each batch, also one that fails before it reaches its partition.
    pub(crate) fn note_arrival(&self, batch: NumberedBatch, client_id: &str) -> bool {
        let mut gaps = self.0.lock();
        let Some(gap) = gaps.get_mut(&batch.sender) else {
            return false;
        };
        if batch.sequence == gap.sequence {
            gap.repeated_at = Instant::now();
            // The client of this crate always retries its oldest batch, and that one alone.
            return client_id == CLIENT_ID || gap.refused_at.elapsed() >= WAIT;
        }
        // The client either has an earlier batch, or has left this gap behind.
        if batch.precedes(gap.sequence) || gap.repeated_at.elapsed() >= WAIT {
            gaps.remove(&batch.sender);
        }
        false
    }

    /// Notes that a partition has refused a batch because of its sequence.
    pub(crate) fn note_refusal(&self, batch: NumberedBatch) {
        let (mut gaps, now) = (self.0.lock(), Instant::now());
        if gaps.len() >= COUNT_MAX {
            gaps.retain(|_, gap| now.duration_since(gap.repeated_at) < IDLE_MAX);
        }
        if gaps.len() < COUNT_MAX {
            gaps.entry(batch.sender).or_insert(Gap {
                sequence: batch.sequence,
                refused_at: now,
                repeated_at: now,
            });
        }
    }
}

//! The settings of an open log, and the check of a batch against them.

use crate::error::Reason;
use crate::record::{
    Batch, BatchRules, ClientLimits, Compression, FRAME_LEN, SealedBatch, Timestamp,
    TimestampSource, TopicPartition,
};
use crate::storage::settings::{Compaction, TopicOptions};
use crate::storage::topic_kind::TopicKind;
use crate::sys::receipt::Durability;
use crate::{Cause, Error, Result};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};

#[cold]
pub(crate) fn belongs_to_annals(topic: &str) -> Error {
    let topic = topic.to_owned();
    Error::from(Cause::InternalTopic { topic }).because(Reason::InvalidName)
}

/// Settings that can change at any time. Those that each append needs are also kept in atomics.
#[derive(Default)]
pub(crate) struct LiveSettings {
    options: Mutex<TopicOptions>,
    batch_bytes_max: AtomicU32,
    has_append_time: AtomicBool,
    needs_keys: AtomicBool,
    is_durable: AtomicBool,
}

impl LiveSettings {
    pub(crate) fn new(topic: &str, options: TopicOptions) -> Self {
        let settings = Self::default();
        settings.set(topic, options);
        settings
    }

    pub(crate) fn get(&self) -> TopicOptions {
        *self.options.lock()
    }

    pub(crate) fn set(&self, topic: &str, options: TopicOptions) {
        // The atomics are stored under the lock, so that concurrent changes are not mixed.
        let mut stored = self.options.lock();
        *stored = options;
        // No batch of a user fits into an internal topic. This way, appends need no further check.
        let batch_bytes_max = if TopicKind::of(topic) == TopicKind::Internal {
            0
        } else {
            options.batch_bytes_max
        };
        self.batch_bytes_max.store(batch_bytes_max, Relaxed);
        self.has_append_time
            .store(options.timestamps == TimestampSource::Append, Relaxed);
        self.needs_keys
            .store(options.compaction != Compaction::Off, Relaxed);
        self.is_durable
            .store(options.durability == Durability::Durable, Relaxed);
    }

    #[inline]
    pub(crate) fn batch_bytes_max(&self) -> usize {
        self.batch_bytes_max.load(Relaxed) as usize
    }

    #[inline]
    pub(crate) fn needs_keys(&self) -> bool {
        self.needs_keys.load(Relaxed)
    }

    #[inline]
    pub(crate) fn durability(&self) -> Durability {
        if self.is_durable.load(Relaxed) {
            Durability::Durable
        } else {
            Durability::Written
        }
    }

    #[inline]
    pub(crate) fn timestamps(&self) -> TimestampSource {
        if self.has_append_time.load(Relaxed) {
            TimestampSource::Append
        } else {
            TimestampSource::Producer
        }
    }

    /// Fails if the log `id` cannot take this batch.
    #[inline]
    pub(crate) fn validate(&self, id: &TopicPartition, batch: &Batch) -> Result<()> {
        let len = batch.framed_len() - FRAME_LEN;
        let lacks_keys = batch.lacks_keys && self.needs_keys();
        if batch.is_empty() || lacks_keys || len > self.batch_bytes_max() && !batch.is_unlimited {
            return Err(self.refusal(id, batch));
        }
        Ok(())
    }

    /// Checks the bytes that a Kafka client has sent for the log `id`. `now` is the time of day.
    #[allow(dead_code, reason = "only the Kafka server uses it")]
    pub(crate) fn seal(
        &self,
        id: &TopicPartition,
        bytes: &[u8],
        limits: ClientLimits,
        now: Timestamp,
    ) -> Result<SealedBatch> {
        if TopicKind::of(&id.topic) == TopicKind::Internal {
            return Err(belongs_to_annals(&id.topic));
        }
        let rules = BatchRules {
            bytes_max: self.batch_bytes_max(),
            needs_keys: self.needs_keys(),
            timestamps: self.timestamps(),
            limits,
            now,
        };
        let sealed = SealedBatch::from_client(bytes, &rules)?;
        match self.get().kafka_compression {
            Some(compression) => sealed.recompress(compression, &rules),
            None => Ok(sealed),
        }
    }

    /// Checks a batch of this process for the log `id`, and returns a complete copy of it. The
    /// limit applies before the compression, so that no caller has to guess whether a record fits.
    pub(crate) fn seal_batch(
        &self,
        id: &TopicPartition,
        batch: &mut Batch,
        compression: Compression,
        now: Timestamp,
    ) -> Result<SealedBatch> {
        self.validate(id, batch)?;
        batch.finish(now, self.timestamps())?;
        let sealed = SealedBatch::from_batch(batch);
        match compression {
            Compression::None => Ok(sealed),
            _ => sealed.compress(compression),
        }
    }

    #[cold]
    fn refusal(&self, id: &TopicPartition, batch: &Batch) -> Error {
        let len = batch.framed_len() - FRAME_LEN;
        let len_max = self.batch_bytes_max();
        if batch.is_empty() {
            error!(InvalidInput, "a batch must have a record")
        } else if TopicKind::of(&id.topic) == TopicKind::Internal {
            belongs_to_annals(&id.topic)
        } else if len > len_max {
            error!(
                TooLarge,
                "the batch has {len} bytes: batch_bytes_max is {len_max}"
            )
        } else {
            error!(
                InvalidInput,
                "a record has no key, and only the last record of each key is kept here"
            )
        }
    }
}

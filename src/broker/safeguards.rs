//! Changes that would silently break a stream process or a compacted topic, and how to insist.

use super::{Broker, refuse_own};
use crate::broker::topic::Topic;
use crate::error::unless;
use crate::storage::settings::{Compaction, Retention, TopicOptions};
use crate::storage::topic_kind::TopicKind;
use crate::{Cause, ErrorKind, Result};

/// Whether a change is checked for what it would break.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Safeguards {
    On,
    /// Only stream processes are protected. Kafka's clients expect that all else is allowed, and
    /// have no way to insist.
    #[cfg(feature = "kafka")]
    ForProcesses,
    Off,
}

impl Broker {
    /// Like [`alter_topic`](Self::alter_topic), also if that breaks a process or a compacted topic.
    ///
    /// After more partitions, keys have other partitions than before. A process with states then
    /// refuses to run until it is [deleted](Self::delete_process), and the old value of a key in a
    /// compacted topic is no longer replaced or deleted.
    ///
    /// # Errors
    /// As for `alter_topic`, except for these refusals.
    pub fn force_alter_topic(
        &self,
        name: &str,
        change: impl FnOnce(TopicOptions) -> TopicOptions,
    ) -> Result<()> {
        self.alter(
            name,
            |it| it.set_options(change(it.options)),
            Safeguards::Off,
        )
    }

    /// Like [`delete_topic`](Self::delete_topic), also if a process reads it or sends to it.
    ///
    /// # Errors
    /// As for `delete_topic`, except for that refusal.
    pub fn force_delete_topic(&self, name: &str) -> Result<()> {
        refuse_internal(name)?;
        self.delete(name)
    }

    /// Returns the check of a topic's new options. Calling it takes no lock of the broker.
    pub(super) fn safeguard(
        &self,
        topic: &Topic,
        safeguards: Safeguards,
    ) -> Result<impl Fn(TopicOptions, TopicOptions) -> Result<()> + use<>> {
        let name = topic.name().to_owned();
        let mut readers = Vec::new();
        if safeguards != Safeguards::Off {
            readers = self
                .processes_where(|process| process.is_stateful && process.inputs.contains(&name))?;
        }
        let (topic, broker) = (topic.clone(), self.clone());
        Ok(move |old: TopicOptions, new: TopicOptions| {
            if safeguards == Safeguards::Off {
                return Ok(());
            }
            let is_compacted =
                old.compaction != Compaction::Off && new.compaction != Compaction::Off;
            let grows = new.partitions > old.partitions;
            let separates_states = grows && !readers.is_empty();
            let harm = if separates_states {
                format!(
                    "more partitions would separate the keys of {name} from their states in {}",
                    list_processes(&readers)
                )
            } else if grows && is_compacted && !broker.backend().is_known_to_be_unused(&topic)? {
                format!(
                    "more partitions would move the keys of the compacted topic {name}, so their old \
                     values would never be replaced or deleted"
                )
            } else if is_compacted
                && old.retention == Retention::Forever
                && new.retention != old.retention
            {
                format!(
                    "a retention would delete the last values of keys in the compacted topic {name}"
                )
            } else {
                return Ok(());
            };
            if safeguards != Safeguards::On && !separates_states {
                tracing::warn!(harm, "a Kafka client changes a compacted topic");
                return Ok(());
            }
            let remedy = "To insist, call `force_alter_topic`";
            Err(Cause::Safeguard { harm, remedy }.into())
        })
    }

    /// Fails if a process reads the topic or sends to it.
    pub(super) fn ensure_no_process_uses(&self, name: &str) -> Result<()> {
        let users = self.processes_where(|process| {
            process.outputs.contains(name) || process.inputs.iter().any(|input| input == name)
        })?;
        if !users.is_empty() && unless(ErrorKind::NotFound, self.find_topic(name))?.is_some() {
            let harm = format!("the topic {name} is used by {}", list_processes(&users));
            let remedy = "To insist, call `force_delete_topic`";
            return Err(Cause::Safeguard { harm, remedy }.into());
        }
        Ok(())
    }
}

fn list_processes(names: &[String]) -> String {
    match names {
        [name] => format!("the process {name}"),
        _ => format!("the processes {}", names.join(", ")),
    }
}

/// Fails unless a user's topic can have this name.
pub(super) fn refuse_internal(name: &str) -> Result<()> {
    if TopicKind::of(name) == TopicKind::Internal {
        return Err(crate::storage::log::belongs_to_annals(name));
    }
    refuse_own(name)
}

//! Process records with a state for each key, and send each result exactly once.
//!
//! A [`Process`] reads topics as a member of a group, and calls a function for each record. The
//! function gets the state of the record's key, and can send records to other topics and set a
//! timer. Several processes of one name, for example one in each thread, share the partitions.
//!
//! ```
//! use annals::streams::{Output, Sliding};
//! use annals::{Broker, Record, RecordRef, Result, TopicOptions};
//! use std::time::Duration;
//!
//! const MINUTE: Duration = Duration::from_secs(60);
//!
//! /// More than 1,000 on one card within a minute is an alert.
//! fn detect(
//!     card: &mut Sliding<u64>,
//!     payment: &RecordRef<'_>,
//!     output: &mut Output<'_>,
//! ) -> Result<()> {
//!     let amount: u64 = payment.json()?;
//!     let before: u64 = card.last(MINUTE, payment.timestamp()).sum();
//!     card.push(payment.timestamp(), amount);
//!     if before <= 1_000 && before + amount > 1_000 {
//!         output.send("alerts", payment);
//!     }
//!     Ok(())
//! }
//!
//! let broker = Broker::options().open_in_memory()?;
//! let payments = broker.create_topic("payments", TopicOptions::new().partitions(4))?;
//! let alerts = broker.create_topic("alerts", TopicOptions::new())?;
//! let producer = broker.producer().build()?;
//! for amount in ["700", "200", "150"] {
//!     producer.send(&payments, Record::new(amount).key("card 1"))?;
//! }
//!
//! let mut process = broker.process("fraud").from(["payments"]).build(detect)?;
//! while process.poll(Duration::from_millis(100))? > 0 {}
//! assert_eq!(alerts.partition(0)?.log_end_offset(), 1);
//! # Ok::<(), annals::Error>(())
//! ```
//!
//! # The same results, whenever it runs
//!
//! If your records are stored in the order of their event times, the results are those of a plain
//! loop over them in that order. This holds after pauses and crashes, with any number of threads,
//! for several inputs, and through a chain of processes. [`Output::is_late`] identifies a record
//! that is out of order.
//!
//! # Exactly once
//!
//! About ten times a second, the process stores a *checkpoint*: the next offset of each input, the
//! states that have changed, and the results. It sends the results when the checkpoint is durable.
//! After a crash, the next process of this name resumes at the last checkpoint, and sends the
//! results of that checkpoint that are missing. A function may run twice for a record, but only one
//! run counts.

mod appender;
mod changelog;
mod copartition;
mod encoding;
mod input;
mod operator;
mod output;
mod process;
mod report;
mod state;
mod task;
mod test_driver;
mod windows;

pub use operator::{OnError, Outcome};
pub use output::Output;
pub use process::Process;
pub use report::ProcessStats;
pub use state::State;
pub use test_driver::{TestDriver, TestOutput};
pub use windows::{Aggregate, Sliding, Summary, Window, Windows};

use crate::broker::topic::{Topic, check_name};
use crate::broker::topology::{Definition, Topics, checkpoints_topic};
use crate::error::{BoxError, unless};
use crate::record::{RecordRef, Timestamp};
use crate::storage::settings::TopicOptions;
use crate::{Assignor, Broker, ErrorKind, Result};
use operator::Functions;
use std::sync::Arc;
use std::time::Duration;

type EventTime = Arc<dyn Fn(&RecordRef<'_>) -> Result<Timestamp, BoxError> + Send + Sync>;

/// The options of a process, from [`Broker::process`].
///
#[doc = example!(process)]
/// let options = broker.process("count").from(["orders"]).checkpoint_every(Duration::from_secs(1));
/// assert_eq!(options.build(count)?.poll(Duration::ZERO)?, 3);
#[doc = example!(end)]
#[derive(Clone)]
pub struct ProcessOptions {
    settings: Settings,
}

debug!(ProcessOptions, |options| name: options.settings.name, inputs: options.settings.inputs);

#[derive(Clone)]
struct Settings {
    broker: Broker,
    name: String,
    inputs: Vec<String>,
    outputs: Vec<String>,
    event_time: Option<EventTime>,
    grace: Duration,
    idle_timeout: Option<Duration>,
    clock_skew_max: Duration,
    checkpoint_every: Duration,
}

impl Broker {
    /// The options of a new process, which calls a function for each record.
    ///
    /// See [`streams`](crate::streams). `name` is also the name of its group. Its checkpoints are
    /// in the topic `__annals.NAME-checkpoints`.
    ///
    #[doc = example!(process)]
    /// let mut process = broker.process("count").from(["orders"]).build(count)?;
    /// assert_eq!(process.poll(Duration::ZERO)?, 3);
    /// assert_eq!(broker.processes()?, ["count"]);
    #[doc = example!(end)]
    pub fn process(&self, name: impl Into<String>) -> ProcessOptions {
        let settings = Settings {
            broker: self.clone(),
            name: name.into(),
            inputs: Vec::new(),
            outputs: Vec::new(),
            event_time: None,
            grace: Duration::ZERO,
            idle_timeout: None,
            clock_skew_max: Duration::from_secs(1),
            checkpoint_every: Duration::from_millis(100),
        };
        ProcessOptions { settings }
    }
}

impl ProcessOptions {
    /// The topics to read.
    ///
    /// If there are several, a key has one state for all of them, and their records come in the
    /// order of their event times. At equal times, the topic that is named first comes first. To
    /// join a stream with a table, name the table first, and keep its last record in the state.
    ///
    /// A key has to be in the same partition of each topic. So they need the same number of
    /// partitions, and their producers need the same partitioner. The process checks both.
    ///
    #[doc = example!(process)]
    /// let refunds = broker.create_topic("refunds", TopicOptions::new())?;
    /// refunds.partition(0)?.append([Record::new("d")]).wait()?;
    /// let mut process = broker.process("count").from(["orders", "refunds"]).build(count)?;
    /// while process.poll(Duration::ZERO)? > 0 {}
    /// assert_eq!(counts.partition(0)?.log_end_offset(), 4);
    #[doc = example!(end)]
    #[must_use]
    pub fn from<N: Into<String>>(mut self, topics: impl IntoIterator<Item = N>) -> Self {
        self.settings.inputs = topics.into_iter().map(Into::into).collect();
        self
    }

    /// Declares in advance all topics that the process sends to.
    ///
    /// A downstream process that reads such a topic waits for this process, so that it gets its
    /// records in order. annals learns the topics from the first results. Declare them here if the
    /// downstream process may be handling records before the first result arrives. That can happen
    /// if it has other inputs, or if the topic has other writers. This also lets annals forget the
    /// topics of an earlier version of the program.
    #[must_use]
    pub fn to<N: Into<String>>(mut self, topics: impl IntoIterator<Item = N>) -> Self {
        self.settings.outputs = topics.into_iter().map(Into::into).collect();
        self
    }

    /// Takes the time of an event from its record, for example from the value.
    ///
    /// The default is the record's timestamp. The function of the process sees this time as
    /// [`RecordRef::timestamp`], and its results get it. An error here is treated like an error of
    /// that function.
    ///
    #[doc = example!(topic)]
    /// #[derive(serde::Deserialize)]
    /// struct Order {
    ///     placed_at: String,
    /// }
    ///
    /// let order = Record::new(r#"{"placed_at": "1969-07-20T20:17:00Z"}"#);
    /// orders.partition(0)?.append([order]).wait()?;
    /// let mut process = broker
    ///     .process("last-order")
    ///     .from(["orders"])
    ///     .event_time(|order| Ok(order.json::<Order>()?.placed_at.parse()?))
    ///     .build(|last: &mut Timestamp, order, _| *last = order.timestamp())?;
    /// process.poll(Duration::ZERO)?;
    /// assert_eq!(process.state("")?.unwrap().to_string(), "1969-07-20T20:17:00.000Z");
    #[doc = example!(end)]
    #[doc(alias = "TimestampExtractor")]
    #[must_use]
    pub fn event_time(
        mut self,
        function: impl Fn(&RecordRef<'_>) -> Result<Timestamp, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.settings.event_time = Some(Arc::new(function));
        self
    }

    setters! {
        /// How long timers and windows wait for records that are out of order.
        ///
        /// The default is not to wait. The time of the process, its *watermark*, is the latest
        /// event time of any of its partitions, minus this duration. Choose it as large as your
        /// records can be out of order, also between partitions. The process waits for batches that
        /// linger in a producer of the same broker, except in a cluster. There, add the producers'
        /// `linger`.
        #[doc(alias = "allowed_lateness")]
        #[doc(alias = "watermark")]
        grace: Duration => settings.grace;

        /// Advances event time with the clock once a partition has been idle this long.
        ///
        /// By default, event time stands still while no partition gets a record, so the last window
        /// waits for the next record. With this option, the event time of a partition that is read
        /// to its end advances to the broker's clock minus this timeout. Records that take longer
        /// to arrive are late. In a chain, each process with timers needs the option.
        #[doc(alias = "withIdleness")]
        idle_timeout: Duration => settings.idle_timeout;

        /// How far an event time may be ahead and still advance the watermark.
        ///
        /// The default is one second. A record that is further ahead of the broker's clock, or of
        /// the records that follow it, is handled as usual but does not advance the watermark. So
        /// one device with a wrong clock cannot close the windows of other devices.
        clock_skew_max: Duration => settings.clock_skew_max;

        /// How long results wait for a checkpoint.
        ///
        /// The default is 100 milliseconds. Each checkpoint syncs one file for each partition that
        /// was read, and one for each partition that got results. After a crash, the work since the
        /// last checkpoint is repeated.
        #[doc(alias = "commit.interval.ms")]
        checkpoint_every: Duration => settings.checkpoint_every;
    }

    /// Builds a process that calls `function` for each record, with its key's state.
    ///
    /// The function returns nothing, or a `Result`: see [`Process::on_error`]. Records without a
    /// key share one state for each partition.
    ///
    #[doc = example!(orders)]
    /// let mut seen = Vec::new();
    /// let mut process = broker.process("sum").from(["orders"]).build(|bytes: &mut u64, order, _| {
    ///     *bytes += order.value().len() as u64;
    ///     seen.push(*bytes);
    /// })?;
    /// process.poll(Duration::ZERO)?;
    /// process.close()?;
    /// assert_eq!(seen, [1, 2, 3]);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `InvalidInput`: there is no input. Or the process has states, and its inputs have
    ///   different numbers of partitions, or have gained partitions since it first ran.
    /// - `Conflict`: a running process of this name has other inputs or another type of state, or
    ///   plain consumers use its group.
    /// - `NotFound`: an input does not exist.
    /// - `Corrupt`: the topic with the checkpoints is gone, or was replaced.
    /// - `Unsupported`: the broker is a client of remote brokers, and has no data directory.
    /// - `Unavailable`, `OutcomeUnknown`: most brokers of a cluster do not respond.
    pub fn build<'f, S, F, R>(self, function: F) -> Result<Process<'f, S>>
    where
        S: State,
        F: FnMut(&mut S, &RecordRef<'_>, &mut Output<'_>) -> R + Send + 'f,
        R: Outcome,
    {
        self.settings.validate()?;
        Process::new(self.settings, Functions::new(function))
    }
}

impl Settings {
    fn validate(&self) -> Result<()> {
        let Self { name, inputs, .. } = self;
        self.broker.ensure_processes_can_run()?;
        // Another broker may have created the topics just now.
        self.broker.barrier()?;
        check_name(name)?;
        check_name(&checkpoints_topic(name))
            .map_err(|error| error.at("the name of the process is too long for its checkpoints"))?;
        if inputs.is_empty() {
            bail!(
                InvalidInput,
                "the process {name} needs a topic to read: call `from`"
            );
        }
        for (index, input) in inputs.iter().enumerate() {
            if inputs[..index].contains(input) {
                bail!(
                    InvalidInput,
                    "the process {name} has the input {input} twice"
                );
            }
        }
        for topic in inputs.iter().chain(&self.outputs) {
            self.broker.topic(topic)?.ensure_not_internal()?;
        }
        Ok(())
    }

    /// The input topics. Fails if the partition counts do not fit a stateful process: each key has
    /// to stay in the partition that has its state.
    fn input_topics(&self, is_stateful: bool) -> Result<Vec<Topic>> {
        let inputs = self.inputs.iter().map(|name| self.broker.topic(name));
        let inputs = inputs.collect::<Result<Vec<_>>>()?;
        if !is_stateful {
            return Ok(inputs);
        }
        let first = &inputs[0];
        let count = first.partition_count();
        if let Some(other) = inputs.iter().find(|other| other.partition_count() != count) {
            bail!(
                InvalidInput,
                "{} has {} partitions, and {} has {count}: the inputs of a process with states \
                 need the same number",
                other.name(),
                other.partition_count(),
                first.name(),
            );
        }
        let checkpoints = self.broker.topic(&checkpoints_topic(&self.name));
        if let Some(checkpoints) = unless(ErrorKind::NotFound, checkpoints)?
            && checkpoints.partition_count() != count
        {
            bail!(
                InvalidInput,
                "{} has {count} partitions, and the process {} has its states in {}. To start \
                 over, call `delete_process`",
                first.name(),
                self.name,
                checkpoints.partition_count(),
            );
        }
        Ok(inputs)
    }

    /// Deletes an unused checkpoint topic that has fewer partitions than the inputs. A crash can
    /// leave such a topic before the process is defined, and the inputs can gain partitions
    /// afterwards.
    fn discard_unfit_checkpoints(&self) -> Result<()> {
        let name = checkpoints_topic(&self.name);
        let count = self
            .input_topics(false)?
            .iter()
            .map(Topic::partition_count)
            .max();
        if let Some(topic) = unless(ErrorKind::NotFound, self.broker.topic(&name))?
            && Some(topic.partition_count()) < count
            && !self.broker.is_process(&self.name)?
            && topic.is_unused()?
        {
            unless(ErrorKind::NotFound, self.broker.delete(&name))?;
        }
        Ok(())
    }

    /// Stores the definition of the process, and creates its checkpoints if it is new.
    fn define(&self, is_stateful: bool) -> Result<()> {
        let Self { broker, name, .. } = self;
        broker.topology().define(broker, name, |old| {
            let mut definition = match old {
                Some(old) => self.find_checkpoints(&old).map(|()| old)?,
                None => Definition {
                    inputs: Vec::new(),
                    outputs: Default::default(),
                    checkpoints_id: self.create_checkpoints()?.id(),
                    is_stateful,
                },
            };
            definition.inputs.clone_from(&self.inputs);
            if !self.outputs.is_empty() {
                definition.outputs = self.outputs.iter().cloned().collect();
            }
            definition.is_stateful |= is_stateful;
            Ok(definition)
        })
    }

    fn find_checkpoints(&self, definition: &Definition) -> Result<()> {
        // Another broker may have stored the definition just now.
        self.broker.barrier()?;
        let name = checkpoints_topic(&self.name);
        match unless(ErrorKind::NotFound, self.broker.topic(&name))? {
            Some(topic) if topic.id() == definition.checkpoints_id => Ok(()),
            _ => bail!(
                Corrupt,
                "the topic {name} with the states of the process is gone or was replaced. Restore \
                 it from a backup, or start over with `delete_process`"
            ),
        }
    }

    fn create_checkpoints(&self) -> Result<Topic> {
        self.refuse_old_checkpoints()?;
        let inputs = self.input_topics(false)?;
        let count = inputs.iter().map(Topic::partition_count).max();
        let options = TopicOptions::new().partitions(count.expect("there is an input"));
        let name = checkpoints_topic(&self.name);
        let topic = self.broker.ensure_internal(&name, options)?;
        // An unused topic is fine: a crash may have happened after the topic was created and before
        // the definition was stored.
        if !topic.is_unused()? {
            bail!(
                Corrupt,
                "the topic {name} has checkpoints of a process that the broker does not know. To \
                 start over, call `delete_process`"
            );
        }
        Ok(topic)
    }

    /// Fails if an earlier version of annals has run this process. Its states would be lost.
    fn refuse_old_checkpoints(&self) -> Result<()> {
        let name = format!("{}-checkpoints", self.name);
        let Some(topic) = unless(ErrorKind::NotFound, self.broker.topic(&name))? else {
            return Ok(());
        };
        for partition in 0..topic.partition_count() {
            let last = topic
                .partition(partition)?
                .last_record()?
                .unwrap_or_default();
            let is_old = |record: RecordRef<'_>| {
                let mut lines = record.value().split(|byte| *byte == b'\n');
                record.key().is_none() && lines.any(|line| line.starts_with(b"input "))
            };
            if last.iter().any(is_old) {
                bail!(
                    Unsupported,
                    "the topic {name} has checkpoints of an earlier version of annals, which this \
                     one cannot read. Delete it to resume at the group's offsets with empty states"
                );
            }
        }
        Ok(())
    }
}

/// Gives the topic with the checkpoints at least `count` partitions, and the options that it needs.
fn prepare_checkpoints(broker: &Broker, checkpoints: &Topic, count: u32) -> Result<()> {
    /// The replicas of a cluster cannot roll a segment at each snapshot. So compaction erases the
    /// outdated checkpoints from their first segment within this time.
    const ERASURE_LAG: Duration = Duration::from_secs(3600);
    broker.alter_internal(checkpoints, |old| {
        let new = old.partitions(old.partitions.max(count));
        if !broker.works_alone() {
            new.compaction_lag_max(ERASURE_LAG)
        } else {
            new
        }
    })
}

/// Gives all partitions with the same number to the same member, and moves as few as possible.
///
/// The assignor's name contains the inputs, so the group refuses a member with other inputs. Such a
/// member would get a partition of its new input at once, and write to the checkpoints of another
/// member.
fn by_number(inputs: &[String]) -> Assignor {
    let mut inputs = inputs.to_vec();
    inputs.sort_unstable();
    Assignor::custom(
        format!("by-number({})", inputs.join(",")),
        |members, partitions| {
            let topics = partitions.chunk_by(|one, next| one.topic == next.topic);
            let longest = topics.max_by_key(|topic| topic.len()).unwrap_or_default();
            let owners = Assignor::CooperativeSticky
                .assign(members, longest)
                .unwrap_or_default();
            partitions
                .iter()
                .map(|partition| owners[partition.partition as usize])
                .collect()
        },
    )
}

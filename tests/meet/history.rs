//! One random history: its steps, its faults, and what has to hold when the faults have stopped.

use crate::features::{Effects, Feature, Mode};
use crate::model::{Model, RESULTS, Status, TOPICS};
use crate::operators::{self, Backup};
use crate::readers::Readers;
use crate::site::{HOME, Site, TIMEOUT};
use crate::support::delay::{let_last, pace, vary_timing};
use crate::writers::{TRANSACTION_TIMEOUT, Writers};
use annals::{Broker, Clock, Error, ErrorKind, Result, Timestamp, Topic};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

pub const HOUR: Duration = Duration::from_secs(3600);
const WEEK: Duration = Duration::from_secs(7 * 86_400);

/// Floods of records reach this limit, and the topics without a retention do not.
pub const DISK_BYTES_MAX: u64 = 768 << 10;

/// A server refuses timestamps from the future, and connected clients use the system's clock. So
/// the manual clock begins in 2096.
const FIRST_TIMESTAMP: Timestamp = Timestamp::from_millis(4_000_000_000_000);

fn step_count(mode: Mode) -> usize {
    match mode {
        Mode::Directory | Mode::Connected => 80,
        Mode::Cluster => 60,
    }
}

/// Adds a line to the steps that a failed history prints.
macro_rules! trace {
    ($world:expr, $($text:tt)+) => {{
        let line = format!($($text)+);
        $world.trace.add(line)
    }};
}

/// The steps of a history. They are printed if it fails, and at once if it runs alone.
pub struct Trace {
    start: Instant,
    lines: Vec<String>,
    is_alone: bool,
}

impl Trace {
    fn new(title: String) -> Self {
        let mut trace = Self {
            start: Instant::now(),
            lines: Vec::new(),
            is_alone: std::env::var_os("ANNALS_SEED").is_some(),
        };
        trace.add(title);
        trace
    }

    pub fn add(&mut self, text: String) {
        let line = format!("{:7.3} {text}", self.start.elapsed().as_secs_f64());
        if self.is_alone {
            eprintln!("{line}");
        } else {
            self.lines.push(line);
        }
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}", self.lines.join("\n"));
        }
    }
}

/// What writers, readers and operators share.
pub struct World {
    pub mode: Mode,
    pub random: fastrand::Rng,
    pub clock: Clock,
    pub site: Arc<Site>,
    /// The broker that the program uses.
    pub program: Broker,
    pub model: Model,
    /// A fault is under way, so calls may fail.
    pub is_troubled: bool,
    /// Calls may fail with `NoSpace` at any time.
    pub may_lack_space: bool,
    pub trace: Trace,
    /// Each history leaves some features out, so that these do not excuse the faults of others.
    enabled: BTreeSet<Feature>,
    has_stepped_clock: bool,
}

impl World {
    pub fn allows(&self, feature: Feature) -> bool {
        self.enabled.contains(&feature)
    }

    /// True once in `count` calls if the history has the feature.
    pub fn chance(&mut self, feature: Feature, count: u32) -> bool {
        self.allows(feature) && self.random.u32(..count) == 0
    }

    pub fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.usize(..choices.len())]
    }

    /// One of the topics that readers and operators work on.
    pub fn data_topic(&mut self) -> usize {
        self.random.usize(..RESULTS)
    }

    pub fn topic(&self, topic: usize) -> Result<Topic> {
        self.program.topic(TOPICS[topic])
    }

    /// The broker that has the files of the program's broker.
    pub fn home(&self) -> Broker {
        self.site.broker(HOME)
    }

    /// Fails the history unless a fault explains the error.
    #[track_caller]
    pub fn tolerate(&mut self, error: &Error) {
        use ErrorKind::*;
        trace!(self, "    {error:?}");
        let is_explained = match error.kind() {
            NoSpace | OutcomeUnknown if self.may_lack_space => true,
            // A busy machine can exceed any timeout.
            Unavailable | OutcomeUnknown if self.mode != Mode::Directory => true,
            NoSpace | Io | Poisoned | Unavailable | OutcomeUnknown => self.is_troubled,
            _ => false,
        };
        assert!(is_explained, "no fault explains {error:?}");
    }

    #[track_caller]
    pub fn ok<T>(&mut self, result: Result<T>) -> Option<T> {
        result.inspect_err(|error| self.tolerate(error)).ok()
    }

    /// Reads what is new in the logs, and checks it.
    pub fn observe(&mut self) {
        // In a cluster, a deletion can overtake the reader.
        let is_overtaken = |error: &Error| error.kind() == ErrorKind::OutOfRange;
        while let Err(error) = self.model.observe(&self.home()) {
            assert!(
                self.mode == Mode::Cluster && is_overtaken(&error),
                "{error:?}"
            );
        }
    }

    /// The time that a start may add to the age of records. A broker cannot tell a step of the
    /// clock from time that has passed while it was closed.
    pub fn closed_time_max(&self) -> Duration {
        match self.has_stepped_clock {
            true => 24 * HOUR,
            false => Duration::ZERO,
        }
    }

    /// Lets time pass, and does the work that becomes due.
    pub fn advance(&mut self, by: Duration) {
        self.model.time += by;
        self.model.grant_permissions();
        self.clock.advance(by);
        self.site.maintain();
    }

    /// Calls `check` until it returns `Ok`, while a little time passes.
    #[track_caller]
    pub fn eventually(&mut self, mut check: impl FnMut(&mut Self) -> Result<(), String>) {
        let start = Instant::now();
        for round in 0.. {
            let Err(problem) = check(self) else { break };
            if self.mode == Mode::Directory {
                assert!(round < 100, "{problem}");
                self.advance(Duration::from_secs(1));
            } else {
                assert!(start.elapsed() < TIMEOUT, "after {round} rounds: {problem}");
                pace(Duration::from_millis(round.min(100)));
                self.advance(Duration::from_millis(10 * round.min(10)));
                self.program.maintain();
            }
            self.observe();
        }
    }

    /// Checks that no partition waits for a transaction that has ended.
    fn check_stable_ends(&mut self) {
        self.eventually(|world| {
            for place in world.model.all_places() {
                let log = &world.model.logs[&place];
                let is_reported = world.is_troubled && !world.home().health().is_ok();
                if log.stable_end < log.end && !world.model.may_be_held_up(place) && !is_reported {
                    return Err(format!("{place:?} is held up at {}", log.stable_end));
                }
            }
            Ok(())
        });
    }
}

pub struct History {
    pub writers: Writers,
    pub readers: Readers,
    pub backup: Backup,
    pub world: World,
}

impl History {
    /// Panics if annals does something that the model does not allow.
    pub fn run(mode: Mode, seed: u64) -> Effects {
        let mut history = Self::new(mode, seed);
        for _ in 0..step_count(mode) {
            history.step();
            history.world.observe();
            history.world.check_stable_ends();
        }
        history.finish();
        history.stop_program();
        history.world.model.effects.clone()
    }

    fn new(mode: Mode, seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let enabled = BTreeSet::from_iter(mode.features().filter(|feature| match feature {
            // The limit explains most failures and deletions, and so it hides them.
            Feature::DiskLimit => random.u32(..4) == 0,
            _ => random.u32(..4) != 0,
        }));
        let has_disk_limit = enabled.contains(&Feature::DiskLimit);
        let clock = Clock::manual(FIRST_TIMESTAMP);
        let site = Site::new(mode, seed, &clock, has_disk_limit.then_some(DISK_BYTES_MAX));
        let mut world = World {
            mode,
            random,
            clock,
            program: site.start_program(),
            site: Arc::new(site),
            model: Model::default(),
            is_troubled: false,
            may_lack_space: has_disk_limit,
            trace: Trace::new(format!("{mode:?} with {enabled:?}")),
            enabled,
            has_stepped_clock: false,
        };
        world.model.has_disk_limit = has_disk_limit;
        operators::create_topics(&mut world);
        world.observe();
        Self {
            writers: Writers::default(),
            readers: Readers::new(&mut world),
            backup: Backup::new(&world),
            world,
        }
    }

    fn step(&mut self) {
        use Feature::*;
        // Those that are listed twice often find that they cannot act.
        const RARE: &[Feature] = &[
            Truncate,
            Recreate,
            DiskLimit,
            DiskLimit,
            Backup,
            Backup,
            Restore,
            RestoreTopic,
            RestoreTopic,
            Repair,
            ResetGroup,
            MorePartitions,
            ChangedSettings,
            Fencing,
            TransactionTimeout,
            Kill,
            PowerCut,
            FullDisk,
            LostResponse,
            Restart,
            NewLeader,
            Pause,
            ClockStep,
        ];
        let world = &mut self.world;
        let feature = match world.random.u32(..100) {
            ..60 => return self.work(),
            60..73 => return self.readers.check_one(world),
            _ => world.choose(RARE),
        };
        if !world.allows(feature) {
            return;
        }
        match feature {
            Truncate => self.truncate(),
            Recreate => self.recreate_topic(),
            DiskLimit => self.writers.flood(world),
            Backup => self.back_up(),
            Restore => self.restore(),
            RestoreTopic => self.restore_topic(),
            Repair => self.repair(),
            ResetGroup => self.readers.reset_group(world),
            MorePartitions => operators::add_partition(world),
            ChangedSettings => operators::change_settings(world),
            Fencing => self.writers.fence(world),
            TransactionTimeout => self.writers.time_out(world),
            Pause => self.pause(),
            ClockStep => self.step_clock(),
            fault => self.inject(fault),
        }
    }

    /// One piece of everyday work, which a fault can interrupt. It does not look at the logs.
    fn work(&mut self) {
        let world = &mut self.world;
        match world.random.u32(..100) {
            ..62 => self.writers.work(world),
            62..85 => self.readers.work(world),
            85..89 => operators::delete_records(world),
            89..93 => operators::compact(world),
            _ => {
                let seconds = world.choose(&[1, 40, 700, 1300, 4000]);
                trace!(world, "{seconds} seconds pass");
                self.readers.expect_expired_sessions(world);
                world.advance(Duration::from_secs(seconds));
            }
        }
    }

    /// Drops all handles of the program, as its end does.
    pub fn stop_program(&mut self) {
        self.writers.stop(&mut self.world);
        self.readers.stop(&mut self.world);
        if self.world.mode == Mode::Connected {
            let _ = self.world.program.close();
        }
    }

    /// Notes that a broker is about to be opened again.
    pub fn expect_start(&mut self) {
        self.world.model.time += self.world.closed_time_max();
        self.world.model.grant_permissions();
    }
}

/// Faults.
impl History {
    fn inject(&mut self, fault: Feature) {
        let world = &mut self.world;
        let index = world.random.usize(..world.site.server_count());
        trace!(world, "{fault:?} at broker {index}");
        let is_restart = matches!(fault, Feature::Kill | Feature::PowerCut | Feature::Restart);
        match world.mode {
            Mode::Directory if fault == Feature::FullDisk => self.fill_disk(),
            Mode::Directory if fault == Feature::LostResponse => {
                return self.writers.repeat_request(world);
            }
            Mode::Directory | Mode::Cluster if is_restart && index == HOME => self.restart(fault),
            _ => self.work_during(fault, index),
        }
        self.world.model.effects.note_everywhere(fault);
    }

    /// The program ends with its broker, and starts again.
    fn restart(&mut self, how: Feature) {
        let is_alone = self.world.mode == Mode::Directory;
        if is_alone && how != Feature::Restart && self.world.random.u32(..4) != 0 {
            let changes = self.world.random.u64(..24);
            trace!(self.world, "    after {changes} changes of the disk");
            self.world.site.disk(HOME).stop_after(changes);
            self.world.is_troubled = true;
            self.work();
        } else if how == Feature::Restart && self.world.random.bool() {
            self.stop_program();
        }
        let (disk, closed) = self.world.site.stop(HOME, how);
        self.stop_program();
        let world = &mut self.world;
        if let Err(error) = closed {
            trace!(world, "    {error:?}");
        }
        if is_alone && how == Feature::PowerCut {
            world.model.cut_power();
        }
        self.expect_start();
        let world = &mut self.world;
        world.is_troubled = false;
        world.site.open(HOME, disk);
        world.site.wait_for_replicas();
        world.program = world.site.start_program();
    }

    /// Another thread causes the fault, and ends it, while the program works.
    fn work_during(&mut self, fault: Feature, index: usize) {
        let world = &mut self.world;
        let site = world.site.clone();
        let delay = Duration::from_micros(world.random.u64(..2000));
        let choice = world.random.u64(..4);
        if fault == Feature::LostResponse && world.mode == Mode::Connected {
            site.lose_response(choice);
        }
        let cause = move || {
            if fault == Feature::LostResponse {
                return site.lose_messages(index);
            }
            if fault == Feature::FullDisk {
                let disk = site.disk(index);
                disk.set_budget(disk.used_bytes());
                let_last(20 * delay);
                return disk.set_budget(u64::MAX);
            }
            vary_timing(delay);
            if fault == Feature::NewLeader {
                site.depose_leader(choice as usize);
            } else {
                site.open(index, site.stop(index, fault).0);
            }
            site.wait_for_replicas();
        };
        world.is_troubled = true;
        // The other brokers hear of a full disk, and of its end, with a delay.
        world.may_lack_space |= fault == Feature::FullDisk && world.mode == Mode::Cluster;
        self.readers.expect_lost_partitions(world);
        if index == HOME {
            self.readers.close_read_only(world);
        }
        self.expect_start();
        thread::scope(|scope| {
            scope.spawn(cause);
            let world = &mut self.world;
            if world.random.bool() {
                self.writers.work(world);
            } else {
                self.readers.work_on_member(world);
            }
        });
        let world = &mut self.world;
        self.readers.expect_lost_partitions(world);
        world.site.lose_no_response();
        world.is_troubled = false;
        if fault == Feature::PowerCut && world.mode == Mode::Connected {
            world.model.cut_power();
        }
    }

    /// The disk is full for several steps, and sometimes at the next start.
    fn fill_disk(&mut self) {
        let disk = self.world.site.disk(HOME);
        let budget = disk.used_bytes() + self.world.choose(&[0, 0, 4096, 8192]);
        disk.set_budget(budget);
        self.world.is_troubled = true;
        for _ in 0..self.world.random.u32(1..8) {
            self.work();
            self.world.observe();
        }
        if self.world.chance(Feature::Pause, 3) {
            self.pause();
        }
        if self.world.chance(Feature::Kill, 4) {
            trace!(self.world, "Kill, and a start on the full disk");
            let (disk, _) = self.world.site.stop(HOME, Feature::Kill);
            self.stop_program();
            self.expect_start();
            disk.set_budget(budget);
            self.world.site.open(HOME, disk);
            self.world.program = self.world.site.start_program();
        }
        trace!(self.world, "the disk has space again");
        self.world.site.disk(HOME).set_budget(u64::MAX);
        self.world.is_troubled = false;
    }

    /// Weeks pass, so all transactions that have written records end by their timeout.
    fn pause(&mut self) {
        let world = &mut self.world;
        trace!(world, "three weeks pass");
        world.model.effects.note_everywhere(Feature::Pause);
        self.readers.expect_expired_sessions(world);
        world.advance(3 * WEEK);
        world.observe();
        // A cluster measures timeouts in real time.
        if world.mode == Mode::Cluster {
            return;
        }
        const { assert!(TRANSACTION_TIMEOUT.as_secs() < WEEK.as_secs()) };
        let model = &mut world.model;
        for transaction in &mut model.transactions {
            let mut entries = transaction.entries.iter();
            if transaction.status == Status::Open {
                if !entries.any(|id| model.entries[*id].offset.is_some()) {
                    continue;
                }
                transaction.status = Status::Aborted;
            }
            transaction.is_settled = true;
        }
        world.check_stable_ends();
    }

    fn step_clock(&mut self) {
        let world = &mut self.world;
        let now = world.clock.timestamp();
        let time = world.choose(&[now + 4 * WEEK, now - 4 * WEEK]);
        trace!(world, "the clock steps from {now} to {time}");
        world.clock.set(time);
        world.has_stepped_clock = true;
        world.model.effects.note_everywhere(Feature::ClockStep);
        world.advance(Duration::from_secs(1));
    }
}

/// The end of a history.
impl History {
    /// When the faults have stopped, all readers reach the end, no transaction stays open, the
    /// brokers are healthy, and the files shrink.
    fn finish(&mut self) {
        trace!(self.world, "the faults have stopped");
        if self.world.mode == Mode::Cluster {
            // Its producer is about to be replaced.
            self.readers.abandon(&mut self.world, Feature::Copier);
        }
        self.writers.finish(&mut self.world);
        let world = &mut self.world;
        world.observe();
        self.readers.expect_expired_sessions(world);
        world.advance(TRANSACTION_TIMEOUT);
        for transaction in &mut world.model.transactions {
            transaction.is_settled = true;
        }
        world.observe();
        world.check_stable_ends();
        self.readers.finish(world);

        world.eventually(|world| {
            let brokers = (0..world.site.server_count()).map(|it| world.site.broker(it));
            let sick = brokers.map(|it| it.health()).find(|it| !it.is_ok());
            sick.map_or(Ok(()), |health| Err(format!("{health:?}")))
        });

        self.readers.stop(world);
        trace!(world, "months pass");
        world.eventually(|world| {
            world.advance(2 * WEEK);
            world.observe();
            (0..RESULTS).try_for_each(|topic| operators::check_shrunk(world, topic))
        });
        for topic in 0..TOPICS.len() {
            crate::readers::check_new_readers(world, topic);
        }
    }
}

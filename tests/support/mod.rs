//! What the suites share: how much they run, their seeds, and the lines in which they say what they
//! did.
//!
//! ```text
//!     ANNALS_PROOF=quick|ci|full    how much each suite runs. `quick` is the default
//!     ANNALS_SECONDS=60             no suite runs longer than this
//!     ANNALS_SEED=4711              runs only this seed of a suite, to repeat a failure
//! ```
//!
//! At full size, a suite goes on after a seed has failed, and lists such seeds at its end.
#![allow(dead_code, unreachable_pub, reason = "shared by several test binaries")]

pub mod delay;
pub mod events;
#[cfg(unix)]
pub mod fork;
pub mod golden;
#[cfg(unix)]
pub mod loop_disk;
pub mod ports;
pub mod process;
pub mod wait;

use annals::{PartitionOptions, TopicOptions};
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

/// The variable with the command of the emulator that runs this program, if there is one.
const EMULATOR: &str = "ANNALS_EMULATOR";

/// Picks the number for the size that `ANNALS_PROOF` has chosen.
pub fn size(quick: u64, ci: u64, full: u64) -> u64 {
    match std::env::var("ANNALS_PROOF").as_deref() {
        Err(_) | Ok("quick") => quick,
        Ok("ci") => ci,
        Ok("full") => full,
        Ok(other) => panic!("ANNALS_PROOF={other}: expected quick, ci or full"),
    }
}

/// Lets a test change some settings in the options that its suite shares.
pub trait Adjust {
    fn adjust(self, change: impl FnOnce(TopicOptions) -> TopicOptions) -> Self;
}

impl Adjust for PartitionOptions {
    fn adjust(self, change: impl FnOnce(TopicOptions) -> TopicOptions) -> Self {
        let settings = change(self.settings);
        self.settings(settings)
    }
}

/// An empty disk for a suite with seeds. One in three has the rules of Windows.
#[cfg(feature = "sim")]
pub fn any_disk(seed: u64) -> annals::disk::SimDisk {
    match seed % 3 {
        2 => annals::disk::SimDisk::windows(seed),
        _ => annals::disk::SimDisk::new(seed),
    }
}

/// Calls `run` with one seed after the other, on all processors, until the numbers that it returns
/// add up to `goal`.
///
/// `what` says what is counted, for example "crash images of a partition".
pub fn repeat(what: &str, goal: u64, run: impl Fn(u64) -> u64 + Sync) {
    repeat_waiting(what, goal, 1, run);
}

/// The same with several threads for each processor, for a suite that waits more than it computes.
pub fn repeat_waiting(
    what: &str,
    goal: u64,
    threads_per_processor: usize,
    run: impl Fn(u64) -> u64 + Sync,
) {
    let is_reached = |done, _| done >= goal;
    repeat_until(
        what,
        &goal.to_string(),
        threads_per_processor,
        is_reached,
        run,
    );
}

/// The same for a suite whose size is a time.
pub fn repeat_for(what: &str, seconds: u64, run: impl Fn(u64) -> u64 + Sync) {
    repeat_until(
        what,
        &format!("{seconds}s"),
        1,
        |_, time| time.as_secs() >= seconds,
        run,
    );
}

fn repeat_until(
    what: &str,
    goal: &str,
    threads_per_processor: usize,
    is_reached: impl Fn(u64, Duration) -> bool + Sync,
    run: impl Fn(u64) -> u64 + Sync,
) {
    if let Some(seed) = number("ANNALS_SEED") {
        println!("figure: {what}: {} with seed {seed} alone", run(seed));
        return;
    }
    // Each run at full size tries new seeds.
    let now = SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(0, |since| since.as_secs());
    let first_seed = size(0, 0, now << 24);
    let next_seed = AtomicU64::new(first_seed);
    let seconds = time_limit();
    let (started, done) = (Instant::now(), AtomicU64::new(0));
    // A long run goes on after a failure, because another seed may find another bug.
    let (failures, failures_max) = (Mutex::new(Vec::new()), size(1, 1, 20) as usize);
    let work = || {
        while !is_reached(done.load(Relaxed), started.elapsed())
            && started.elapsed() < seconds
            && failures.lock().unwrap().len() < failures_max
        {
            let seed = next_seed.fetch_add(1, Relaxed);
            match catch_unwind(AssertUnwindSafe(|| run(seed))) {
                Ok(count) => drop(done.fetch_add(count, Relaxed)),
                Err(panic) => {
                    failures
                        .lock()
                        .unwrap()
                        .push(format!("ANNALS_SEED={seed}: {}", summary_of(&*panic)));
                    let test = std::thread::current().name().unwrap_or_default().to_owned();
                    eprintln!(
                        "{what}: failed after {:.1?}. Repeat with: ANNALS_SEED={seed} cargo test \
                         {test}",
                        started.elapsed()
                    );
                }
            }
        }
    };
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    std::thread::scope(|scope| {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        for _ in 0..processors * threads_per_processor {
            std::thread::Builder::new()
                .name(test.clone())
                .spawn_scoped(scope, work)
                .expect("threads can be started");
        }
    });

    let (done, seeds) = (done.into_inner(), next_seed.into_inner() - first_seed);
    println!(
        "figure: {what}: {done} in {:.0?}, from {seeds} seeds. The goal is {goal}",
        started.elapsed()
    );
    let failures = failures.into_inner().unwrap();
    assert!(
        failures.is_empty(),
        "{what}: these seeds have failed, see above:\n{}",
        failures.join("\n")
    );
}

/// The beginning of the message of a panic.
fn summary_of(panic: &(dyn Any + Send)) -> String {
    let message = panic.downcast_ref::<String>().map(String::as_str);
    let message = message.or(panic.downcast_ref::<&str>().copied());
    let first_line = message.and_then(|message| message.lines().next());
    first_line.unwrap_or_default().chars().take(200).collect()
}

/// No suite shall run longer than this.
pub fn time_limit() -> Duration {
    number("ANNALS_SECONDS").map_or(Duration::MAX, Duration::from_secs)
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable}={text}: expected a number")),
    )
}

/// The command that runs a program that was built for the same processor as this one.
pub fn program(path: impl AsRef<Path>) -> Command {
    let emulator = std::env::var(EMULATOR).unwrap_or_default();
    let mut words = (emulator.split_whitespace().map(Path::new)).chain([path.as_ref()]);
    let mut command = Command::new(words.next().expect("there is the path"));
    command.args(words);
    command
}

/// The command that runs one test as a process of its own: to be killed, limited, or alone.
pub fn own_process(test: &str) -> Command {
    let mut command = program(std::env::current_exe().expect("the path of this program"));
    command.args([test, "--exact", "--ignored", "--nocapture"]);
    command
}

/// The names of the journal files in the directory of a broker.
pub fn journal_files(directory: &dyn annals::disk::Directory) -> Vec<String> {
    let mut names = directory.names().expect("the directory can be listed");
    names.retain(|name| name.starts_with("~journal-"));
    names
}

pub fn has_journal(directory: &dyn annals::disk::Directory) -> bool {
    !journal_files(directory).is_empty()
}

/// An empty directory that is removed when this is dropped.
pub struct TempDir(PathBuf);

impl TempDir {
    pub fn new() -> Self {
        Self::inside(&std::env::temp_dir())
    }

    pub fn inside(parent: &Path) -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let name = format!(
            "annals-test-{}-{}",
            std::process::id(),
            COUNT.fetch_add(1, Relaxed)
        );
        let path = parent.join(name);
        std::fs::create_dir_all(&path).expect("a temporary directory");
        Self(path)
    }
}

impl std::ops::Deref for TempDir {
    type Target = std::path::Path;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl AsRef<Path> for TempDir {
    fn as_ref(&self) -> &Path {
        self
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

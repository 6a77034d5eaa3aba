//! Keeps the simulated disk honest: whatever a power cut leaves on a real file system, it must be
//! able to leave on the simulated one.

use crate::support::loop_disk::{Journal, LoopDisk, write_mapped};
use crate::support::size;
use annals::disk::{Directory, File, RealDirectory, SimDisk, WriteMode};
use fastrand::Rng;
use rustix::fs::{Advice, fadvise};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const NAMES: [&str; 3] = ["a", "b", "c"];
const SECTOR: usize = 512;
/// Several directories go through each power cut, because mounting takes most of the time.
const DIRECTORIES: u64 = 40;

#[derive(Clone, Copy, Debug)]
enum Step {
    Create(&'static str),
    /// All bytes have the same value, which is another one for each write.
    Write {
        name: &'static str,
        at: u64,
        len: usize,
        value: u8,
    },
    Reserve(&'static str, u64),
    Truncate(&'static str, u64),
    Sync(&'static str),
    Rename(&'static str, &'static str),
    Remove(&'static str),
    SyncDirectory,
    /// The system writes some pages to the disk without being told to. The simulated disk does this by chance.
    WriteBack {
        name: &'static str,
        from: u64,
        len: u64,
    },
}

fn steps(random: &mut Rng) -> Vec<Step> {
    let mut steps = Vec::new();
    for value in 1..=random.u8(1..25) {
        let (name, at) = (NAMES[random.usize(..3)], random.u64(..20_000));
        steps.push(match random.u8(..20) {
            0..3 => Step::Create(name),
            3..10 => Step::Write {
                name,
                at,
                len: random.usize(1..8_000),
                value,
            },
            10 => Step::Reserve(name, at),
            11 => Step::Truncate(name, at),
            12..14 => Step::Sync(name),
            14 => Step::Rename(name, NAMES[random.usize(..3)]),
            15 => Step::Remove(name),
            16 => Step::SyncDirectory,
            _ => Step::WriteBack {
                name,
                from: at,
                len: random.u64(1..20_000),
            },
        });
    }
    steps
}

/// Does the steps. Those that name a missing file do nothing. Returns the files that are open.
fn execute(steps: &[Step], directory: &dyn Directory) -> annals::Result<Vec<Arc<dyn File>>> {
    let mut files = BTreeMap::new();
    for step in steps {
        match *step {
            Step::Create(name) => drop(files.insert(name, directory.create(name)?)),
            Step::Rename(from, to) if from != to => {
                if let Some(file) = files.remove(from) {
                    directory.rename(from, to)?;
                    files.insert(to, file);
                }
            }
            Step::Rename(..) => {}
            Step::Remove(name) => {
                if files.remove(name).is_some() {
                    directory.remove(name)?;
                }
            }
            Step::SyncDirectory => directory.sync()?,
            Step::Write { name, .. }
            | Step::Reserve(name, _)
            | Step::Truncate(name, _)
            | Step::Sync(name)
            | Step::WriteBack { name, .. } => {
                let Some(file) = files.get(name) else {
                    continue;
                };
                match *step {
                    Step::Write { at, len, value, .. } => {
                        write_mapped(&**file, &vec![value; len], at)?
                    }
                    Step::Reserve(_, len) => file.reserve(len)?,
                    Step::Truncate(_, len) => file.truncate(len)?,
                    Step::Sync(_) => file.sync()?,
                    _ => write_back(directory, *step),
                }
            }
        }
    }
    Ok(files.into_values().collect())
}

/// Lets a real system write some pages.
fn write_back(directory: &dyn Directory, step: Step) {
    if let Step::WriteBack { name, from, len } = step
        && let Ok(file) = std::fs::File::open(directory.path().join(name))
    {
        fadvise(&file, from, std::num::NonZero::new(len), Advice::DontNeed).unwrap();
    }
}

/// What can be seen of a file after a power cut. All of these facts have to be possible, each for itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fact {
    Names(Vec<String>),
    Len(String, usize),
    /// The values in one sector, in order. It does not matter where one ends: the system may write a sector while a program fills it,
    /// so it can be torn at any byte.
    Sector(String, usize, Vec<u8>),
}

fn facts(directory: &dyn Directory) -> BTreeSet<Fact> {
    let mut names = directory.names().unwrap();
    names.sort();
    let mut facts = BTreeSet::new();
    for name in &names {
        let file = directory.open_read_only(name).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        facts.insert(Fact::Len(name.clone(), bytes.len()));
        facts.extend(bytes.chunks(SECTOR).enumerate().map(|(at, bytes)| {
            let mut values = bytes.to_vec();
            values.dedup();
            Fact::Sector(name.clone(), at, values)
        }));
    }
    facts.insert(Fact::Names(names));
    facts
}

/// Fails unless the simulated disk can leave the same facts after the same steps.
fn assert_possible(steps: &[Step], mut facts_left: BTreeSet<Fact>) {
    // Most facts take a few seeds. A sector that is torn between two earlier writes takes very many.
    for seed in 0..2_000_000 {
        let disk = SimDisk::new(seed);
        execute(steps, &*disk.root()).unwrap();
        for _ in 0..4 {
            let found = facts(&*disk.after_power_cut().root());
            facts_left.retain(|fact| !found.contains(fact));
        }
        if facts_left.is_empty() {
            return;
        }
    }
    panic!("after {steps:#?}\nthe simulated disk cannot leave {facts_left:?}");
}

fn compare(kind: &str) {
    let disk = LoopDisk::new(kind);
    let mut random = Rng::with_seed(1);
    let count = size(3, 25, 1_000);
    for _ in 0..count {
        let root = RealDirectory::open(disk.path()).unwrap();
        let mut tries = Vec::new();
        for number in 0..DIRECTORIES {
            let mode = if number % 2 == 0 {
                WriteMode::Mapped
            } else {
                WriteMode::SystemCalls
            };
            let directory = root
                .clone()
                .write_mode(mode)
                .create_directory(&number.to_string())
                .unwrap();
            root.sync().unwrap();
            let steps = steps(&mut random);
            let files = execute(&steps, &*directory).unwrap();
            tries.push((number, steps, files));
        }
        let journal = if random.bool() {
            Journal::Lost
        } else {
            Journal::Written
        };
        let mut steps = Vec::new();
        drop(root);
        disk.cut_power(journal, || {
            steps.extend(tries.into_iter().map(|(number, steps, _)| (number, steps)))
        });
        let root = RealDirectory::open(disk.path()).unwrap();
        for (number, steps) in steps {
            let directory = root.open_directory(&number.to_string()).unwrap();
            assert_possible(&steps, facts(&*directory));
            root.remove_directory(&number.to_string()).unwrap();
        }
    }
    println!(
        "figure: histories of files on {kind}: {} through {count} power cuts",
        count * DIRECTORIES
    );
}

/// ext4 has done this.
#[test]
fn bytes_that_were_cut_off_without_a_sync_can_come_back() {
    let steps = [
        Step::Create("a"),
        Step::Write {
            name: "a",
            at: 0,
            len: SECTOR,
            value: 1,
        },
        Step::Truncate("a", 0),
    ];
    assert_possible(&steps, [Fact::Sector("a".to_owned(), 0, vec![1])].into());
}

#[test]
#[ignore = "needs loop devices"]
fn ext4_leaves_nothing_unexpected() {
    compare("ext4");
}

#[test]
#[ignore = "needs loop devices"]
fn xfs_leaves_nothing_unexpected() {
    compare("xfs");
}

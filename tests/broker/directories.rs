//! A broker uses only a directory of its own, and leaves it usable for its owner.

use super::*;
use crate::support::size;
use annals::disk::{Directory, RealDirectory};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

#[test]
fn other_directories_are_refused() {
    let disk = SimDisk::new(1);
    Partition::options()
        .open_in(disk.root())
        .unwrap()
        .append([Record::new("x")])
        .wait()
        .unwrap();
    let error = open(&disk.after_kill()).unwrap_err();
    assert!(
        error.kind() == ErrorKind::InvalidInput && error.to_string().contains("single partition"),
        "{error}"
    );
}

#[test]
fn a_partition_of_a_broker_is_not_opened_by_itself() {
    let place = TempDir::new();
    let broker = Broker::open(&*place).unwrap();
    let log = broker
        .create_topic("t", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    log.append([Record::new("a")]).wait().unwrap();
    assert_eq!(
        kind(Partition::open(place.join("t/0"))),
        ErrorKind::InvalidInput
    );
    assert_eq!(
        values(&Partition::open_read_only(place.join("t/0")).unwrap()),
        ["a"]
    );
}

/// With a file `state` in it, the directory would look like a single partition from then on.
#[test]
fn a_broker_or_a_topic_is_not_opened_as_a_partition() {
    let place = TempDir::new();
    let broker = Broker::open(&*place).unwrap();
    broker.create_topic("t", TopicOptions::new()).unwrap();
    broker.close().unwrap();
    for path in [place.to_owned(), place.join("t")] {
        for error in [
            Partition::open(&path).unwrap_err(),
            Partition::open_read_only(&path).unwrap_err(),
        ] {
            assert!(
                error.kind() == ErrorKind::InvalidInput
                    && error.to_string().contains("Broker::open"),
                "{error}"
            );
        }
    }
    assert_eq!(Broker::open(&*place).unwrap().topics().unwrap(), ["t"]);
}

#[test]
fn other_files_are_no_topics() {
    let place = TempDir::new();
    std::fs::write(place.join("notes.txt"), "a file of somebody").unwrap();
    std::fs::create_dir(place.join("backup")).unwrap();
    let broker = Broker::open(&*place).unwrap();
    broker.create_topic("t", TopicOptions::new()).unwrap();
    assert_eq!(broker.topics().unwrap(), ["t"]);
    assert_eq!(kind(broker.topic("notes.txt")), ErrorKind::NotFound);
    assert_eq!(
        kind(broker.create_topic("notes.txt", TopicOptions::new())),
        ErrorKind::InvalidInput
    );
    std::fs::write(place.join("backup/file"), "").unwrap();
    assert_eq!(
        kind(broker.ensure_topic("backup", TopicOptions::new())),
        ErrorKind::InvalidInput
    );
}

#[test]
fn the_directory_of_a_topic_is_no_broker() -> Result<()> {
    let disk = SimDisk::new(1);
    open(&disk)?.create_topic("t", TopicOptions::new())?;
    assert_eq!(
        kind(Broker::options().open_in(disk.root().open_directory("t")?)),
        ErrorKind::InvalidInput
    );
    Ok(())
}

/// Gives a directory to a user and a group. Returns `false` if this process may not do that.
fn give_away(path: &Path, user: u32, group: u32) -> bool {
    let is_root = rustix::process::geteuid().is_root()
        && std::os::unix::fs::chown(path, Some(user), Some(group)).is_ok();
    if !is_root {
        println!("skipped: files that root creates: it needs root");
    }
    is_root
}

#[test]
fn root_gives_away_no_directory_that_a_link_leads_to() -> Result<()> {
    let (data, victim) = (TempDir::new(), TempDir::new());
    if !give_away(&data, 1000, 1000) {
        return Ok(());
    }
    let (directory, new, is_over) = (
        RealDirectory::open(&data)?,
        data.join("new"),
        AtomicBool::new(false),
    );
    std::thread::scope(|scope| {
        // The owner of the data.
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                let _ =
                    fs::remove_dir(&new).and_then(|()| std::os::unix::fs::symlink(&victim, &new));
            }
        });
        for _ in 0..size(500, 5_000, 100_000) {
            let _ = (
                directory.create_directory("new"),
                fs::remove_file(&new),
                fs::remove_dir(&new),
            );
        }
        is_over.store(true, Relaxed);
    });
    assert_eq!(fs::metadata(&victim)?.uid(), 0);
    Ok(())
}

#[test]
fn root_does_not_lock_out_a_service_that_writes_by_its_group() -> Result<()> {
    let data = TempDir::new();
    if give_away(&data, 0, 1000) {
        fs::set_permissions(&data, std::os::unix::fs::PermissionsExt::from_mode(0o770))?;
        RealDirectory::create(data.join("private"))?;
        fs::create_dir(data.join("by the umask"))?;
        assert_eq!(
            fs::metadata(data.join("private"))?.mode(),
            fs::metadata(data.join("by the umask"))?.mode()
        );
        Broker::open(&data)?
            .create_topic("t", TopicOptions::new())?
            .partition(0)?
            .append([Record::new("a")])
            .wait()?;
        for (name, rights) in [("t", 0o070), ("t/0/tail-1", 0o060), ("~lock", 0o060)] {
            let facts = fs::metadata(data.join(name))?;
            assert_eq!(
                (facts.gid(), facts.mode() & 0o070),
                (1000, rights),
                "{name}"
            );
        }
    }
    Ok(())
}

#[cfg(target_os = "linux")]
#[test]
fn the_name_of_a_new_directory_need_not_be_utf8() -> Result<()> {
    use std::os::unix::ffi::OsStrExt;
    let parent = TempDir::new();
    Partition::open(parent.join(std::ffi::OsStr::from_bytes(b"caf\xe9")))?.close()
}

//! What a real directory has to do with the operating system: forks, limits, users, full disks.
#![allow(unsafe_code, reason = "Rust's standard library cannot change the user")]

use crate::support::TempDir;
use crate::support::fork::in_a_child;
use crate::support::loop_disk::{LoopDisk, write_mapped};
use crate::support::process::alone;
use crate::support::wait::wait_until;
use annals::disk::{Directory, RealDirectory, WriteMode};
use annals::{Broker, Durability, ErrorKind, Maintenance, Partition, Record, TopicOptions};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

const NOBODY: u32 = 65534;

unsafe extern "C" {
    fn setuid(user: u32) -> i32;
}

#[test]
fn a_moved_directory_keeps_its_files() {
    let place = TempDir::new();
    let directory = RealDirectory::create(place.join("data")).unwrap();
    let inner = directory.create_directory("inner").unwrap();
    fs::rename(place.join("data"), place.join("moved")).unwrap();
    fs::create_dir_all(place.join("data/inner")).unwrap();
    inner.create("file").unwrap().write_at(b"x", 0).unwrap();
    assert!(place.join("moved/inner/file").exists() && !place.join("data/inner/file").exists());
    // After a deletion nothing can be stored any more.
    fs::remove_dir_all(place.join("moved")).unwrap();
    assert_eq!(
        inner.create("other").unwrap_err().kind(),
        ErrorKind::NotFound
    );
}

#[test]
fn no_record_is_acknowledged_in_a_topic_that_was_moved_away() {
    for (moved, is_replaced) in [
        ("orders", false),
        ("orders", true),
        ("orders/0", false),
        ("orders/0", true),
    ] {
        let place = TempDir::new();
        let broker = Broker::open(place.join("data")).unwrap();
        let log = broker
            .create_topic("orders", TopicOptions::new())
            .unwrap()
            .partition(0)
            .unwrap();
        log.append([Record::new("found")]).wait().unwrap();
        fs::rename(place.join("data").join(moved), place.join("elsewhere")).unwrap();
        if is_replaced {
            fs::create_dir_all(place.join("data/orders/0")).unwrap();
        }
        let error = log.append([Record::new("lost")]).wait().unwrap_err();
        assert!(
            error.to_string().contains("orders/0 was moved or replaced"),
            "{error}"
        );
    }
}

#[test]
#[cfg_attr(qemu, ignore = "qemu ignores MADV_WIPEONFORK")]
fn a_forked_child_has_no_lock() {
    alone("system::a_forked_child_has_no_lock", || {
        let place = TempDir::new();
        let directory = RealDirectory::open(&*place).unwrap();
        let lock = directory.lock().unwrap();
        let clone = lock.clone();
        let child = in_a_child(move || {
            let error = clone.check().unwrap_err();
            assert!(
                error.kind() == ErrorKind::Closed && error.to_string().contains("before a fork"),
                "{error}"
            );
            clone.release();
            drop(clone);
            i32::from(directory.lock().unwrap_err().kind() == ErrorKind::Locked)
        });
        assert_eq!(child, Some(1));
        let directory = RealDirectory::open(&*place).unwrap();
        assert!(lock.check().is_ok() && directory.lock().is_err());
        drop(lock);
        directory.lock().unwrap();
    });
}

#[test]
#[cfg_attr(qemu, ignore = "qemu ignores MADV_WIPEONFORK")]
fn a_child_that_lives_longer_than_its_parent_is_named() {
    alone(
        "system::a_child_that_lives_longer_than_its_parent_is_named",
        || {
            let place = TempDir::new();
            let directory = RealDirectory::open(&*place).unwrap();
            let child = in_a_child(|| {
                let (lock, place) = (directory.lock().unwrap(), directory.path().to_owned());
                let parent = std::process::id();
                // The child of the child is not waited for.
                std::thread::spawn(move || {
                    in_a_child(move || {
                        let _inherited = lock;
                        fs::write(place.join("begun"), "").unwrap();
                        wait_until("the test ends", || {
                            !place.exists() || place.join("end").exists()
                        });
                        0
                    })
                });
                wait_until("the child has begun", || {
                    directory.path().join("begun").exists()
                });
                fs::write(directory.path().join("parent"), parent.to_string()).unwrap();
                0
            });
            assert_eq!(child, Some(0));
            let parent = fs::read_to_string(directory.path().join("parent")).unwrap();
            let error = directory.lock().unwrap_err().to_string();
            directory.create("end").unwrap();
            assert!(
                error.contains(&format!("a child of process {parent}, which has ended")),
                "{error}"
            );
            // When the child ends, so does its lock.
            wait_until("the lock is free", || directory.lock().is_ok());
        },
    );
}

#[test]
fn limits_of_the_process_are_errors() {
    alone("system::limits_of_the_process_are_errors", || {
        let place = TempDir::new();
        let directory = RealDirectory::open(&*place)
            .unwrap()
            .write_mode(WriteMode::Mapped);
        let limit = |resource, current| {
            let old = getrlimit(resource);
            setrlimit(
                resource,
                Rlimit {
                    current,
                    maximum: old.maximum,
                },
            )
            .unwrap();
            old
        };

        // Without this limit being known, the system would end the process.
        let old = limit(Resource::Fsize, Some(1 << 20));
        let file = directory.create("long").unwrap();
        file.reserve(1 << 20).unwrap();
        assert_eq!(
            file.reserve(2 << 20).unwrap_err().kind(),
            ErrorKind::NoSpace
        );
        assert_eq!(
            file.write_at(b"xy", (1 << 20) - 1).unwrap_err().kind(),
            ErrorKind::NoSpace
        );
        assert_eq!(file.len().unwrap(), 1 << 20);
        setrlimit(Resource::Fsize, old).unwrap();

        // No memory can be mapped, so all writes are system calls.
        let log = open_log(&directory, "unmapped");
        let old = limit(Resource::As, Some(1 << 20));
        let appended = append(&log);
        let is_mapped = is_mapped("unmapped");
        setrlimit(Resource::As, old).unwrap();
        appended.unwrap();
        // qemu ignores a limit of the address space.
        assert!(cfg!(qemu) || !is_mapped);

        let old = limit(Resource::Nofile, Some(5));
        let files: Vec<_> = (0..5)
            .map(|name| directory.create(&name.to_string()))
            .collect();
        let error = files.into_iter().find_map(Result::err).unwrap();
        setrlimit(Resource::Nofile, old).unwrap();
        assert_eq!(error.kind(), ErrorKind::TooManyFiles, "{error}");
    });
}

fn open_log(directory: &RealDirectory, name: &str) -> Partition {
    let options = Partition::options()
        .maintenance(Maintenance::Manual)
        .settings(TopicOptions::new().durability(Durability::Written));
    options
        .open_in(directory.create_directory(name).unwrap())
        .unwrap()
}

/// Appends more than the first records after a sync, which are always system calls.
fn append(log: &Partition) -> annals::Result<()> {
    (0..200).try_for_each(|_| log.append([Record::new("a")]).wait().map(drop))
}

/// Whether a file in this directory is mapped.
fn is_mapped(directory: &str) -> bool {
    fs::read_to_string("/proc/self/maps")
        .unwrap()
        .contains(&format!("/{directory}/"))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it reads /proc")]
fn the_write_mode_is_kept() {
    let place = TempDir::new();
    for (name, mode) in [
        ("mapped-log", WriteMode::Mapped),
        ("other-log", WriteMode::SystemCalls),
    ] {
        let log = open_log(
            &RealDirectory::open(&*place).unwrap().write_mode(mode),
            name,
        );
        append(&log).unwrap();
        assert_eq!(is_mapped(name), mode == WriteMode::Mapped);
        log.close().unwrap();
        assert!(!is_mapped(name));
    }
}

/// Whatever root does in the directory of a service, the service can go on.
#[test]
#[ignore = "needs root"]
fn root_creates_files_for_the_owner() {
    let place = TempDir::new();
    fs::create_dir(place.join("service")).unwrap();
    chown(place.join("service"), Some(NOBODY), Some(NOBODY)).unwrap();
    let directory = RealDirectory::create(place.join("service/new/data")).unwrap();
    directory.create("a").unwrap();
    directory
        .create_directory("b")
        .unwrap()
        .create("c")
        .unwrap();
    drop(directory.lock().unwrap());
    for path in [
        "new",
        "new/data",
        "new/data/a",
        "new/data/b",
        "new/data/b/c",
        "new/data/~lock",
    ] {
        let metadata = fs::metadata(place.join("service").join(path)).unwrap();
        assert_eq!((metadata.uid(), metadata.gid()), (NOBODY, NOBODY), "{path}");
    }

    // The file of a service that shares the directory stays its own.
    let lock = place.join("service/new/data/~lock");
    chown(&lock, Some(1), Some(1)).unwrap();
    drop(directory.lock().unwrap());
    assert_eq!(fs::metadata(lock).unwrap().uid(), 1);

    // A file that replaces another one keeps its owner and mode.
    let path = place.join("service/new/data/a");
    chown(&path, Some(1), Some(2)).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    directory.create("next").unwrap();
    directory.rename("next", "a").unwrap();
    directory.create("a").unwrap();
    let metadata = fs::metadata(&path).unwrap();
    assert_eq!(
        (metadata.uid(), metadata.gid(), metadata.mode() & 0o777),
        (1, 2, 0o640)
    );
}

#[test]
#[ignore = "needs root"]
fn a_refusal_names_the_owner_and_the_user() {
    alone("system::a_refusal_names_the_owner_and_the_user", || {
        // The other user may not be allowed to enter `TMPDIR`.
        let place = TempDir::inside(Path::new("/tmp"));
        fs::set_permissions(&*place, fs::Permissions::from_mode(0o755)).unwrap();
        let directory = RealDirectory::open(&*place).unwrap();
        directory.create("state").unwrap();
        fs::set_permissions(place.join("state"), fs::Permissions::from_mode(0o600)).unwrap();
        let child = in_a_child(|| {
            // SAFETY: this process has one thread and does nothing else any more.
            assert_eq!(unsafe { setuid(NOBODY) }, 0);
            let message = directory.open("state").unwrap_err().to_string();
            let expected = [
                "/state",
                "belongs to root (user 0)",
                "mode 600",
                "runs as nobody (user 65534)",
            ];
            assert!(
                expected.iter().all(|part| message.contains(part)),
                "{message}"
            );
            let message = directory.create("other").unwrap_err().to_string();
            assert!(
                message.contains("/other") && message.contains("belongs to root"),
                "{message}"
            );
            0
        });
        assert_eq!(child, Some(0));
    });
}

#[test]
fn the_umask_says_who_may_open_files() {
    alone("system::the_umask_says_who_may_open_files", || {
        for (umask, file_mode, directory_mode) in [(0o002, 0o664, 0o775), (0o077, 0o600, 0o700)] {
            let place = TempDir::new();
            rustix::process::umask(rustix::fs::Mode::from_raw_mode(umask));
            let directory = RealDirectory::open(&*place).unwrap();
            directory.create("file").unwrap();
            directory.create_directory("directory").unwrap();
            let mode = |path: &str| fs::metadata(place.join(path)).unwrap().mode() & 0o777;
            assert_eq!(
                (mode("file"), mode("directory")),
                (file_mode, directory_mode)
            );
        }
    });
}

/// Reserved space can be written and synced when the disk is full.
fn fill(kind: &str) {
    let disk = LoopDisk::new(kind);
    for mode in [WriteMode::Mapped, WriteMode::SystemCalls] {
        let directory = RealDirectory::open(disk.path()).unwrap().write_mode(mode);
        let log = directory.create("log").unwrap();
        log.reserve(1 << 20).unwrap();
        let other = directory.create("other").unwrap();
        let mut len = 0;
        let error = loop {
            match other.reserve(len + (3 << 20)) {
                Ok(()) => len += 3 << 20,
                Err(error) => break error,
            }
        };
        assert!(
            error.kind() == ErrorKind::NoSpace && error.to_string().contains("other"),
            "{error}"
        );
        assert_eq!(other.len().unwrap(), len);
        while other.write_at(&[7; 4096], len).is_ok() {
            len += 4096;
        }
        write_mapped(&*log, &vec![7; 1 << 20], 0).unwrap();
        log.sync().unwrap();
        drop((log, other));
        assert!(fs::read(disk.path().join("log")).unwrap() == vec![7; 1 << 20]);
        directory.lock().unwrap();
        directory.remove("log").unwrap();
        directory.remove("other").unwrap();
    }
}

#[test]
#[ignore = "needs loop devices"]
fn reserved_space_is_there_when_the_disk_is_full() {
    fill("ext4");
    fill("xfs");
}

/// A link in the directory leads root to no other file.
#[test]
fn links_are_not_followed() {
    let place = TempDir::new();
    fs::create_dir(place.join("data")).unwrap();
    fs::write(place.join("secret"), "secret").unwrap();
    fs::create_dir(place.join("other")).unwrap();
    fs::write(place.join("other/file"), "file").unwrap();
    let link = |from: &str, to: &str| {
        std::os::unix::fs::symlink(Path::new("..").join(from), place.join("data").join(to)).unwrap()
    };
    let directory = RealDirectory::open(place.join("data")).unwrap();
    link("secret", "state");
    link("other", "topic");
    assert!(directory.open("state").is_err() && directory.create("state").is_err());
    directory.remove_directory("topic").unwrap();
    assert_eq!(fs::read(place.join("secret")).unwrap(), b"secret");
    assert_eq!(fs::read(place.join("other/file")).unwrap(), b"file");
}

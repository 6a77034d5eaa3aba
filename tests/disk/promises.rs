//! The promises of `Directory` and `File`, on real and simulated disks.

use crate::support::{TempDir, repeat, size};
use annals::ErrorKind;
use annals::disk::{Directory, File, MemoryDirectory, RealDirectory, SimDisk, WriteMode};
use fastrand::Rng;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Calls `test` with each kind of directory.
fn for_each_disk(test: impl Fn(Arc<dyn Directory>)) {
    test(MemoryDirectory::root());
    test(SimDisk::new(1).root());
    test(SimDisk::windows(1).root());
    for mode in [
        WriteMode::Automatic,
        WriteMode::Mapped,
        WriteMode::SystemCalls,
    ] {
        let path = TempDir::new();
        test(Arc::new(
            RealDirectory::create(path.join("data"))
                .unwrap()
                .write_mode(mode),
        ));
    }
}

fn names(directory: &dyn Directory) -> Vec<String> {
    let mut names = directory.names().unwrap();
    names.sort();
    names
}

fn bytes_of(file: &dyn File) -> Vec<u8> {
    // One byte more, to see that the file ends there.
    let mut bytes = vec![0xee; file.len().unwrap() as usize + 1];
    let count = file.read_at(&mut bytes, 0).unwrap();
    assert_eq!(count + 1, bytes.len());
    bytes.truncate(count);
    bytes
}

/// The kind of an error that names the file.
fn kind<T>(result: annals::Result<T>, name: &str) -> ErrorKind {
    let error = result
        .err()
        .unwrap_or_else(|| panic!("{name}: this succeeded"));
    assert!(
        error.to_string().replace('\\', "/").contains(name),
        "{error}: the name {name} is missing"
    );
    error.kind()
}

#[test]
fn names_change() {
    for_each_disk(|directory| {
        let directory = &*directory;
        assert_eq!(names(directory), [""; 0]);
        directory
            .create("a")
            .unwrap()
            .write_at(b"first", 0)
            .unwrap();
        directory
            .create("b")
            .unwrap()
            .write_at(b"second", 0)
            .unwrap();
        assert_eq!(names(directory), ["a", "b"]);
        // The open file goes on under its new name.
        let file = directory.open("b").unwrap();
        directory.rename("b", "a").unwrap();
        file.write_at(b"S", 0).unwrap();
        assert_eq!(names(directory), ["a"]);
        assert_eq!(bytes_of(&*directory.open("a").unwrap()), b"Second");
        assert_eq!(bytes_of(&*directory.create("a").unwrap()), b"");
        file.write_at(b"third", 0).unwrap();
        directory.remove("a").unwrap();
        assert_eq!(names(directory), [""; 0]);
        // A reader can finish.
        assert_eq!(bytes_of(&*file), b"third");
        directory.sync().unwrap();
    });
}

/// Nobody may believe that something is stored in it.
#[test]
#[cfg_attr(wine, ignore = "Wine 8 does not tell that an open file was deleted")]
fn a_removed_file_cannot_be_synced() {
    for_each_disk(|directory| {
        let file = directory.create("b").unwrap();
        directory.rename("b", "a").unwrap();
        file.write_at(b"first", 0).unwrap();
        directory.remove("a").unwrap();
        assert_eq!(kind(file.sync(), "a"), ErrorKind::NotFound);
    });
}

#[test]
fn directories_contain_directories() {
    for_each_disk(|top| {
        let orders = top.create_directory("orders").unwrap();
        let partition = orders.create_directory("0").unwrap();
        partition
            .create("state")
            .unwrap()
            .write_at(b"x", 0)
            .unwrap();
        partition.sync().unwrap();
        assert_eq!(
            (names(&*top), names(&*orders)),
            (vec!["orders".to_owned()], vec!["0".to_owned()])
        );
        assert_eq!(names(&*top.create_directory("orders").unwrap()), ["0"]);
        assert!(partition.path().ends_with("orders/0"));
        top.rename("orders", "bills").unwrap();
        assert_eq!(
            kind(partition.open("state"), "orders/0"),
            ErrorKind::NotFound
        );
        let partition = top
            .open_directory("bills")
            .unwrap()
            .open_directory("0")
            .unwrap();
        assert_eq!(bytes_of(&*partition.open("state").unwrap()), b"x");
        top.remove_directory("bills").unwrap();
        assert_eq!(names(&*top), [""; 0]);
    });
}

#[test]
fn errors_name_the_file() {
    for_each_disk(|directory| {
        let directory = &*directory;
        assert_eq!(
            kind(directory.open("absent"), "absent"),
            ErrorKind::NotFound
        );
        assert_eq!(
            kind(directory.open_read_only("absent"), "absent"),
            ErrorKind::NotFound
        );
        assert_eq!(
            kind(directory.rename("absent", "x"), "absent"),
            ErrorKind::NotFound
        );
        assert_eq!(
            kind(directory.remove("absent"), "absent"),
            ErrorKind::NotFound
        );
        assert_eq!(
            kind(directory.open_directory("absent"), "absent"),
            ErrorKind::NotFound
        );
        assert_eq!(
            kind(directory.remove_directory("absent"), "absent"),
            ErrorKind::NotFound
        );
        directory.create("file").unwrap().write_at(b"x", 0).unwrap();
        let file = directory.open_read_only("file").unwrap();
        assert_eq!(bytes_of(&*file), b"x");
        assert_eq!(kind(file.write_at(b"y", 0), "file"), ErrorKind::ReadOnly);
        assert_eq!(kind(file.reserve(10), "file"), ErrorKind::ReadOnly);
        assert_eq!(kind(file.truncate(0), "file"), ErrorKind::ReadOnly);
        assert_eq!(bytes_of(&*file), b"x");
        kind(directory.create_directory("file"), "file");
        kind(directory.open_directory("file"), "file");
        directory.create_directory("directory").unwrap();
        kind(directory.create("directory"), "directory");
        kind(directory.remove("directory"), "directory");
    });
}

#[test]
fn a_lock_has_one_holder() {
    for_each_disk(|directory| {
        let lock = directory.lock().unwrap();
        assert_eq!(names(&*directory), [""; 0]);
        let error = directory.lock().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Locked);
        assert!(
            error
                .to_string()
                .contains(&format!("process {}", std::process::id())),
            "{error}"
        );
        // Everything but a second lock goes on.
        directory
            .create_directory("inner")
            .unwrap()
            .lock()
            .unwrap()
            .check()
            .unwrap();
        let clone = lock.clone();
        drop(lock);
        assert!(clone.check().is_ok() && directory.lock().is_err());
        clone.release();
        assert_eq!(clone.check().unwrap_err().kind(), ErrorKind::Closed);
        let next = directory.lock().unwrap();
        // This was released before, so nothing happens.
        clone.release();
        drop(clone);
        assert!(next.check().is_ok() && directory.lock().is_err());
        drop(next);
        directory.lock().unwrap();
    });
}

/// Random operations have the same result as with a vector.
#[test]
fn a_file_is_a_vector() {
    repeat(
        "random operations on a file",
        size(2_000, 15_000, 2_000_000),
        |seed| {
            for_each_disk(|directory| {
                let random = &mut Rng::with_seed(seed);
                let (file, mut model) = (directory.create("file").unwrap(), Vec::new());
                for _ in 0..50 {
                    let at = random.usize(..=model.len() + 10);
                    let len_max = [10, 10_000, 1_500_000][random.usize(..3)];
                    match random.u8(..8) {
                        0 => {
                            let len = at + random.usize(..len_max);
                            file.reserve(len as u64).unwrap();
                            model.resize(len.max(model.len()), 0);
                        }
                        1 => {
                            file.truncate(at as u64).unwrap();
                            model.truncate(at);
                        }
                        2 => file.sync().unwrap(),
                        _ => {
                            let bytes = vec![random.u8(..); random.usize(..len_max.min(20_000))];
                            file.write_at(&bytes, at as u64).unwrap();
                            if !bytes.is_empty() {
                                model.resize(model.len().max(at + bytes.len()), 0);
                                model[at..at + bytes.len()].copy_from_slice(&bytes);
                            }
                        }
                    }
                }
                assert!(bytes_of(&*file) == model, "{directory:?}");
                let (from, mut bytes) =
                    (random.usize(..=model.len()), vec![0; random.usize(..100)]);
                let count = file.read_at(&mut bytes, from as u64).unwrap();
                assert_eq!(
                    bytes[..count],
                    model[from..(from + bytes.len()).min(model.len())]
                );
            });
            250
        },
    );
}

#[test]
fn a_file_that_is_being_renamed_is_listed() {
    // Wine searches the whole directory for each new name.
    const COUNT: usize = if cfg!(windows) { 1000 } else { 3000 };
    // Only Linux lists a directory in one step. Other systems can miss a file that is renamed twice
    // during one call of `names`.
    let round_count = if cfg!(target_os = "linux") { 3 } else { 1 };
    let place = TempDir::new();
    let directory = RealDirectory::create(&*place).unwrap();
    // A new name comes earlier in the alphabet, as that of a segment does when it is complete.
    let name = |round: usize, number: usize| format!("{}-{number}", round_count - round);
    for number in 0..COUNT {
        directory.create(&name(0, number)).unwrap();
    }
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..round_count {
                for number in 0..COUNT {
                    let renamed = directory.rename(&name(round, number), &name(round + 1, number));
                    renamed.unwrap();
                }
            }
        });
        while !writer.is_finished() {
            let names = directory.names().unwrap();
            let numbers: BTreeSet<_> = names.iter().map(|name| name.split('-').nth(1)).collect();
            assert_eq!(numbers.len(), COUNT);
        }
    });
}

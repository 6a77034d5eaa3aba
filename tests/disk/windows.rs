//! Open files are replaced and removed as a whole under the rules of Windows, whenever a crash
//! comes.

use crate::support::{TempDir, repeat, size};
use annals::disk::{Directory, File, Operation, RealDirectory, SimDisk, WriteMode};
use annals::{ErrorKind, Result};
use std::sync::Arc;

fn write(directory: &dyn Directory, name: &str, text: &str) -> Result<Arc<dyn File>> {
    let file = directory.create(name)?;
    file.write_at(text.as_bytes(), 0)?;
    file.sync()?;
    directory.sync().map(|()| file)
}

fn text_of(file: &dyn File) -> Result<String> {
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(&mut bytes, 0)?;
    Ok(String::from_utf8(bytes).unwrap())
}

/// All files of a directory, as `name=text`.
fn listing(directory: &dyn Directory) -> Result<String> {
    let mut names = directory.names()?;
    names.sort();
    let line = |name: &String| Ok(format!("{name}={}", text_of(&*directory.open(name)?)?));
    let lines: Result<Vec<_>> = names.iter().map(line).collect();
    Ok(lines?.join(" "))
}

fn log_of(disk: &SimDisk) -> Result<Arc<dyn Directory>> {
    disk.root().open_directory("log")
}

fn replace_with_crashes(seed: u64) -> Result<u64> {
    const BEFORE: &str = "a=old b=new";
    const AFTER: &str = "a=new";
    let disk = SimDisk::windows(seed);
    let log = disk.root().create_directory("log")?;
    disk.root().sync()?;
    let old = write(&*log, "a", "old")?;
    let _new = write(&*log, "b", "new")?;
    disk.stop_after(seed % 9);
    let is_durable = log.rename("b", "a").and_then(|()| log.sync()).is_ok();
    assert_eq!(text_of(&*old)?, "old");

    for next in [disk.after_kill(), disk.after_power_cut()] {
        let found = listing(&*log_of(&next)?)?;
        assert!(found == AFTER || found == BEFORE && !is_durable, "{found}");
        // The next process removes the file, and the power is cut. The old file must not come back
        // in the place of the new one.
        next.stop_after(seed / 9 % 9);
        let log = log_of(&next)?;
        let is_removed = log.remove("a").and_then(|()| log.sync()).is_ok();
        let allowed: &[&str] = match (&*found, is_removed) {
            (BEFORE, true) => &["b=new"],
            (BEFORE, false) => &["b=new", BEFORE],
            (_, true) => &[""],
            (_, false) if is_durable => &["", AFTER],
            (_, false) => &["", AFTER, BEFORE],
        };
        for _ in 0..4 {
            let last = listing(&*log_of(&next.after_power_cut())?)?;
            assert!(allowed.contains(&&*last), "{found}, and then {last:?}");
        }
    }
    Ok(10)
}

#[test]
fn an_open_file_is_replaced_as_a_whole() {
    repeat(
        "crash images of a replaced file with the rules of Windows",
        size(5_000, 50_000, 1_000_000),
        |seed| replace_with_crashes(seed).unwrap_or_else(|error| panic!("{error}")),
    );
}

#[test]
fn the_rules_take_more_renames_only_for_an_open_file() -> Result<()> {
    for (disk, rename_count) in [(SimDisk::new(1), 1), (SimDisk::windows(1), 2)] {
        let root = disk.root();
        let _old = write(&*root, "a", "old")?;
        write(&*root, "b", "new")?;
        root.rename("b", "a")?;
        assert_eq!(disk.count(Operation::Rename), rename_count);
    }
    Ok(())
}

#[test]
fn names_are_free_while_removed_files_are_open() -> Result<()> {
    let path = TempDir::new();
    let disk = SimDisk::windows(1);
    for root in [disk.root(), Arc::new(RealDirectory::open(&path)?)] {
        let mut readers = Vec::new();
        for text in ["first", "second", "third"] {
            let log = root.create_directory("topic")?.create_directory("0")?;
            write(&*log, "a", "removed")?;
            readers.push((log.open_read_only("a")?, "removed"));
            log.remove("a")?;
            write(&*log, "a", "replaced")?;
            readers.push((log.open_read_only("a")?, "replaced"));
            write(&*log, "b", text)?;
            log.rename("b", "a")?;
            assert_eq!(listing(&*log)?, format!("a={text}"));
            readers.push((log.open_read_only("a")?, text));
            root.remove_directory("topic")?;
            assert_eq!(listing(&*root)?, "");
        }
        for (reader, text) in readers {
            assert_eq!(text_of(&*reader)?, text);
        }
    }
    assert_eq!(disk.used_bytes(), 0);
    assert_eq!(std::fs::read_dir(&path)?.count(), 0);
    Ok(())
}

/// Windows refuses to cut a mapped file, and a log cuts files that are open.
#[test]
fn no_file_is_mapped_with_the_rules_of_windows() -> Result<()> {
    assert!(SimDisk::windows(1).root().create("a")?.mappable().is_none());
    let path = TempDir::new();
    let directory = RealDirectory::open(&path)?.write_mode(WriteMode::Mapped);
    assert_eq!(directory.create("a")?.mappable().is_none(), cfg!(windows));
    Ok(())
}

#[test]
fn the_next_writer_frees_the_space_of_files_that_were_open_in_a_crash() -> Result<()> {
    let disk = SimDisk::windows(1);
    let _reader = write(&*disk.root(), "a", "text")?;
    disk.root().remove("a")?;
    disk.root().sync()?;
    assert_eq!(disk.after_kill().used_bytes(), 0);
    let next = disk.after_power_cut();
    assert!(next.used_bytes() > 0 && next.files().is_empty());
    // The scanner may be in the way once.
    (0..5).try_for_each(|_| next.root().lock().map(drop))?;
    assert_eq!(next.used_bytes(), 0);
    Ok(())
}

#[test]
fn a_replacement_that_a_crash_has_interrupted_is_understood_on_each_system() -> Result<()> {
    let path = TempDir::new();
    for (name, text) in [
        ("a~replaced", "old"),
        ("b~replaced", "old"),
        ("b", "new"),
        ("~deleted-1", "gone"),
    ] {
        std::fs::write(path.join(name), text)?;
    }
    let directory = RealDirectory::open(&path)?;
    assert_eq!(listing(&directory)?, "a=old b=new");
    directory.remove("b")?;
    directory.rename("a", "c")?;
    assert_eq!(listing(&directory)?, "c=old");
    assert_eq!(directory.open("a").unwrap_err().kind(), ErrorKind::NotFound);
    Ok(())
}

/// A virus scanner or a backup program opens a file without letting others delete it.
#[cfg(windows)]
#[test]
fn a_file_that_another_program_holds_is_waited_for() -> Result<()> {
    use std::os::windows::fs::OpenOptionsExt;
    const FILE_SHARE_READ: u32 = 1;
    let path = TempDir::new();
    let directory = RealDirectory::open(&path)?;
    write(&directory, "a", "text")?;
    let mut options = std::fs::File::options();
    let held = (options.read(true).share_mode(FILE_SHARE_READ)).open(path.join("a"))?;
    assert_eq!(directory.remove("a").unwrap_err().kind(), ErrorKind::Locked);
    std::thread::spawn(|| {
        crate::support::delay::let_last(std::time::Duration::from_millis(20));
        drop(held);
    });
    directory.remove("a")
}

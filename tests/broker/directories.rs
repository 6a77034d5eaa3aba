//! A broker uses only a directory of its own.

use super::*;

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

#[cfg(target_os = "linux")]
#[test]
fn the_name_of_a_new_directory_need_not_be_utf8() -> Result<()> {
    use std::os::unix::ffi::OsStrExt;
    let parent = TempDir::new();
    Partition::open(parent.join(std::ffi::OsStr::from_bytes(b"caf\xe9")))?.close()
}

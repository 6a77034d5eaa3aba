//! Root works on the data of a service, which runs as another user.

use crate::process::{Run, feed, on, run};
use crate::support::TempDir;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

/// The user of the service, who needs no entry in `/etc/passwd`.
const SERVICE: u32 = 64_999;

/// Runs the tool as the service does.
fn as_service(data: &Path, args: &str) -> Run {
    on(data, args)
        .uid(SERVICE)
        .gid(SERVICE)
        .output()
        .unwrap()
        .into()
}

/// A data directory of the service with the topic `orders`.
fn of_service() -> (TempDir, PathBuf) {
    let dir = TempDir::new();
    let data = dir.join("data");
    fs::create_dir(&data).unwrap();
    chown(&data, Some(SERVICE), Some(SERVICE)).unwrap();
    as_service(&data, "topic create orders --partitions 2").ok();
    (dir, data)
}

fn check_owner(path: &Path, command: &str) {
    let owner = fs::metadata(path).unwrap();
    assert_eq!(
        (owner.uid(), owner.gid()),
        (SERVICE, SERVICE),
        "{} after {command}",
        path.display()
    );
    if path.is_dir() {
        fs::read_dir(path)
            .unwrap()
            .for_each(|entry| check_owner(&entry.unwrap().path(), command));
    }
}

#[test]
#[ignore = "needs root"]
fn root_does_no_harm_to_the_data_of_a_service() {
    let (dir, data) = of_service();
    let copy = dir.join("copy");
    for command in [
        "topic create more",
        "topic alter orders --partitions 5 --retention 7d",
        "produce orders",
        "produce more",
        "consume orders --group audit",
        "consume orders",
        "group reset billing orders --to latest",
        "group delete billing",
        "bench --records 100",
        "verify",
        "topic delete more",
        &format!("repair orders --to {}", copy.display()),
    ] {
        let done = feed(&data, command, "a line of root\n");
        assert_eq!((done.code, done.err.as_str()), (Some(0), ""), "{command}");
        check_owner(&data, command);
        as_service(&data, "topic create own --if-not-exists").ok();
        as_service(&data, "consume orders --group billing").ok();
    }
    check_owner(&copy, "repair");
}

#[test]
#[ignore = "needs root"]
fn an_error_names_file_owner_and_user() {
    let (_dir, data) = of_service();
    let file = data.join("orders/topic");
    chown(&file, Some(0), Some(0)).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    let refused = as_service(&data, "topic describe orders");
    for part in ["orders/topic", "user 0", &format!("user {SERVICE}")] {
        assert!(
            refused.err.contains(part),
            "{part:?} is missing in\n{}",
            refused.err
        );
    }
    crate::errors::refused("read-only", refused);
    run(&data, "topic describe orders").ok();
}

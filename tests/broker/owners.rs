//! Root leaves a directory usable for its owner.

use super::*;
use crate::support::size;
use annals::disk::{Directory, RealDirectory};
use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::sync::atomic::Ordering::Relaxed;

#[test]
#[ignore = "needs root"]
fn root_gives_away_no_directory_that_a_link_leads_to() -> Result<()> {
    let (data, victim) = (TempDir::new(), TempDir::new());
    chown(&data, Some(1000), Some(1000))?;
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
#[ignore = "needs root"]
fn root_does_not_lock_out_a_service_that_writes_by_its_group() -> Result<()> {
    let data = TempDir::new();
    chown(&data, Some(0), Some(1000))?;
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
    Ok(())
}

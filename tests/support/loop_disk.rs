//! A real file system in an image file, whose power can be cut.
#![allow(unsafe_code, reason = "mapped memory")]

use super::TempDir;
use super::wait::{DEADLINE, retry};
use annals::disk::File;
use memmap2::MmapOptions;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A mounted file system. Dropping it removes it.
pub struct LoopDisk {
    directory: TempDir,
}

/// What a power cut does to changes of names and lengths that were not synced.
#[derive(Clone, Copy, Debug)]
pub enum Journal {
    Lost,
    /// They reach the disk. The contents of files do not.
    Written,
}

impl LoopDisk {
    /// Makes a file system of the kind `ext4` or `xfs`.
    pub fn new(kind: &str) -> Self {
        // In memory, where that is possible: this test is not about the disk under the image.
        let memory = Path::new("/dev/shm");
        let disk = Self {
            directory: if memory.is_dir() {
                TempDir::inside(memory)
            } else {
                TempDir::new()
            },
        };
        std::fs::create_dir(disk.path()).expect("a place to mount at");
        let image = std::fs::File::create(disk.image()).expect("an image file");
        image
            .set_len(if kind == "xfs" { 320 << 20 } else { 64 << 20 })
            .expect("space for the image");
        run(Command::new(format!("mkfs.{kind}"))
            .arg("-q")
            .arg(disk.image()))
        .expect("the file system can be made");
        disk.mount().expect("this user can mount loop devices");
        disk
    }

    /// The directory where it is mounted.
    pub fn path(&self) -> PathBuf {
        self.directory.join("mounted")
    }

    fn image(&self) -> PathBuf {
        self.directory.join("image")
    }

    /// Cuts the power and mounts the file system again. `close` is called in between. It has to
    /// close all files on it.
    ///
    /// A sync that runs at this moment may return `Ok` although it has no effect.
    pub fn cut_power(&self, journal: Journal, close: impl FnOnce()) {
        let shutdown = match journal {
            Journal::Lost => "shutdown",
            Journal::Written => "shutdown -f",
        };
        run(Command::new("xfs_io")
            .args(["-x", "-c", shutdown])
            .arg(self.path()))
        .expect("the file system can be shut down");
        close();
        // The file system can be busy for a moment: a process that another thread has just started
        // inherits open files.
        retry(DEADLINE, || run(Command::new("umount").arg(self.path())));
        self.mount().expect("a file system that was mounted before");
    }

    fn mount(&self) -> Result<(), String> {
        run(Command::new("mount")
            .args(["-o", "loop"])
            .arg(self.image())
            .arg(self.path()))
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // After a failure, a file on it may still be open.
        let _ = run(Command::new("umount").arg("-l").arg(self.path()));
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command
        .output()
        .map_err(|error| format!("{program}: {error}"))?;
    let message = String::from_utf8_lossy(&output.stderr);
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("{program}: {}", message.trim()))
    }
}

/// Writes as an append does: by copying into mapped memory, if the file permits that and is long
/// enough.
pub fn write_mapped(file: &dyn File, bytes: &[u8], at: u64) -> annals::Result<()> {
    let end = at + bytes.len() as u64;
    match file.mappable() {
        Some(descriptor) if end <= file.len()? => {
            // SAFETY: no other code truncates the file meanwhile.
            let mut map =
                unsafe { MmapOptions::new().len(end as usize).map_mut(descriptor) }.unwrap();
            map[at as usize..].copy_from_slice(bytes);
            Ok(())
        }
        _ => file.write_at(bytes, at),
    }
}

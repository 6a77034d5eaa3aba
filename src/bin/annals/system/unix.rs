//! Linux, macOS and other POSIX systems.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::FileType;
use rustix::io::{Errno, ioctl_fionread};
use rustix::process::{Resource, getrlimit, setrlimit};
use sd_notify::NotifyState;
use std::fs::{File, Metadata, TryLockError};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// How often the tool checks whether a pipe is empty.
const PIPE_INTERVAL: Duration = Duration::from_millis(5);

/// A second handle of a standard stream.
pub fn duplicate(stream: impl AsFd) -> io::Result<File> {
    Ok(stream.as_fd().try_clone_to_owned()?.into())
}

pub fn is_pipe(file: impl AsFd) -> bool {
    rustix::fs::fstat(file).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_fifo())
}

/// Waits for input. Returns whether a read from standard input returns at once.
pub fn has_input(timeout: Duration) -> bool {
    let stdin = io::stdin();
    let mut files = [PollFd::new(&stdin, PollFlags::IN)];
    let timeout = Timespec::try_from(timeout).ok();
    // After an error, the read says what is wrong.
    poll(&mut files, timeout.as_ref()).map_or(true, |ready_count| ready_count > 0)
}

/// Fails if the reader of standard output has closed the pipe. Otherwise only a write finds out.
pub fn refuse_closed_pipe() -> io::Result<()> {
    let stdout = io::stdout();
    let mut files = [PollFd::new(&stdout, PollFlags::empty())];
    poll(&mut files, Some(&Timespec::default()))?;
    if files[0].revents().contains(PollFlags::ERR) {
        return Err(io::ErrorKind::BrokenPipe.into());
    }
    Ok(())
}

/// Waits until the reader has taken everything from the pipe of standard output. Fails if the
/// reader ends before that. Returns `false` if it takes nothing for `timeout`.
pub fn wait_until_empty(pipe: &File, timeout: Duration) -> io::Result<bool> {
    let mut last_len = u64::MAX;
    let mut last_progress = Instant::now();
    loop {
        // Check the reader before the length: it may read the remaining bytes just before it ends.
        let is_open = refuse_closed_pipe();
        let len = ioctl_fionread(pipe).unwrap_or(0);
        if len == 0 {
            return Ok(true);
        }
        is_open?;
        if len < last_len {
            last_len = len;
            last_progress = Instant::now();
        } else if last_progress.elapsed() >= timeout {
            return Ok(false);
        }
        std::thread::sleep(PIPE_INTERVAL);
    }
}

/// Brings the output to the disk if it is a file. Terminals and sockets cannot be synced.
pub fn sync_output(file: &File) -> io::Result<()> {
    match rustix::fs::fsync(file) {
        Ok(()) | Err(Errno::INVAL | Errno::ROFS | Errno::NOTSUP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Opens a file or a directory with the least rights that a sync needs.
pub fn open_to_sync(path: &Path) -> io::Result<File> {
    File::open(path)
}

/// Closes standard output and its second handle `out`. What is written later is discarded.
pub fn close_output(out: &mut File) -> io::Result<()> {
    *out = File::options().write(true).open("/dev/null")?;
    Ok(rustix::stdio::dup2_stdout(out)?)
}

/// Locks a topic against other processes of the tool. `None`: another one has the lock.
pub fn try_lock_topic(directory: &Path) -> io::Result<Option<File>> {
    let directory = File::open(directory)?;
    match directory.try_lock() {
        Err(TryLockError::WouldBlock) => Ok(None),
        // Network file systems cannot lock a directory. There, a commit notices the other process.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(Some(directory)),
    }
}

/// Gives `path` to the owner of `original`. Only root can do this, and for others nothing changes.
pub fn copy_owner(original: &Metadata, path: &Path) {
    let _ = std::os::unix::fs::chown(path, Some(original.uid()), Some(original.gid()));
}

/// Lets the process open as many files as its hard limit allows. The usual soft limit of 1,024 only
/// serves programs that use `select`.
pub fn raise_open_files_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    let (soft, hard) = (
        limit.current.unwrap_or(u64::MAX),
        limit.maximum.unwrap_or(u64::MAX),
    );
    // macOS reports no hard limit, and may accept no more than the second number.
    for count in [hard.min(1 << 20), hard.min(10_240)] {
        limit.current = Some(count);
        if count <= soft || setrlimit(Resource::Nofile, limit).is_ok() {
            return;
        }
    }
}

/// Makes the allocator return large buffers to the system when they are freed.
///
/// By default, glibc raises these thresholds to the largest buffer that it has seen, and each of its
/// arenas then keeps twice that much. Clients with large requests could so double the memory of a
/// server, beyond all its limits. The parameters are those of `mallopt(3)`.
#[allow(unsafe_code, reason = "this is a call of the C library")]
pub fn limit_retained_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        use std::ffi::c_int;
        const M_TRIM_THRESHOLD: c_int = -1;
        const M_MMAP_THRESHOLD: c_int = -3;
        // SAFETY: this is the signature in `malloc.h`. The function checks its arguments.
        unsafe extern "C" {
            safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
        }
        // The usual batches and fetches have up to 1 MiB, and are still reused.
        mallopt(M_MMAP_THRESHOLD, 2 << 20);
        mallopt(M_TRIM_THRESHOLD, 4 << 20);
    }
}

/// Handles SIGTERM and SIGINT from now on. The future is ready at the first of them.
pub fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(std::future::poll_fn(move |context| {
        match (terminate.poll_recv(context), interrupt.poll_recv(context)) {
            (Poll::Pending, Poll::Pending) => Poll::Pending,
            _ => Poll::Ready(()),
        }
    }))
}

/// Calls `note` at each SIGHUP, as long as the present runtime is driven.
pub fn on_reload_signal(note: impl Fn() + Send + 'static) -> io::Result<()> {
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            note();
        }
    });
    Ok(())
}

/// Tells systemd that the server is ready, if systemd has asked for that.
pub fn report_ready() -> io::Result<()> {
    sd_notify::notify(&[NotifyState::Ready])
}

/// The process that has started this one.
pub struct Parent(u32);

impl Parent {
    pub fn find() -> Self {
        Self(std::os::unix::process::parent_id())
    }

    /// When it ends, this process gets another parent.
    pub fn wait_for_end(self) {
        while Self::find().0 == self.0 {
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

//! Windows. The functions have the same meaning as those in `unix.rs`.
#![allow(
    unsafe_code,
    reason = "calls of Windows that the standard library lacks"
)]

use std::fs::{File, Metadata};
use std::io::{self, IsTerminal};
use std::os::windows::fs::OpenOptionsExt;
use std::os::windows::io::{AsHandle, AsRawHandle, FromRawHandle, IntoRawHandle, OwnedHandle};
use std::path::Path;
use std::ptr::null_mut;
use std::time::{Duration, Instant};
use windows_sys::Wdk::Storage::FileSystem::{
    FILE_PIPE_CONNECTED_STATE, FILE_PIPE_LOCAL_INFORMATION, FilePipeLocalInformation,
    NtQueryInformationFile,
};
use windows_sys::Win32::Foundation::{ERROR_LOCK_VIOLATION, STATUS_SUCCESS};
use windows_sys::Win32::Storage::FileSystem::{
    FILE_FLAG_BACKUP_SEMANTICS, FILE_TYPE_DISK, FILE_TYPE_PIPE, GetFileType, LockFile,
};
use windows_sys::Win32::System::Console::{STD_OUTPUT_HANDLE, SetStdHandle};
use windows_sys::Win32::System::IO::IO_STATUS_BLOCK;
use windows_sys::Win32::System::Pipes::PeekNamedPipe;

/// How often the tool checks whether a pipe has input. Windows has no call that waits for that.
const INPUT_INTERVAL: Duration = Duration::from_millis(1);
/// The byte of the file `topic` that is locked. It lies behind the end, so readers do not notice.
const LOCKED_BYTE: u32 = 1 << 30;

pub fn duplicate(stream: impl AsHandle) -> io::Result<File> {
    Ok(stream.as_handle().try_clone_to_owned()?.into())
}

fn file_type(file: impl AsHandle) -> u32 {
    // SAFETY: the handle is borrowed for the call.
    unsafe { GetFileType(file.as_handle().as_raw_handle()) }
}

pub fn is_pipe(file: impl AsHandle) -> bool {
    file_type(file) == FILE_TYPE_PIPE
}

pub fn has_input(timeout: Duration) -> bool {
    let (stdin, started) = (io::stdin(), Instant::now());
    // A console does not tell whether a whole line was typed, so it counts as having no input.
    let is_ready = || match is_pipe(&stdin) {
        true => available_len(&stdin) != Some(0),
        false => !stdin.is_terminal(),
    };
    while !is_ready() {
        if started.elapsed() >= timeout {
            return false;
        }
        std::thread::sleep(INPUT_INTERVAL);
    }
    true
}

/// How many bytes a pipe has. `None`: a read would end or fail at once.
fn available_len(pipe: impl AsHandle) -> Option<u32> {
    let (pipe, mut len) = (pipe.as_handle().as_raw_handle(), 0);
    // SAFETY: the handle is borrowed for the call, and only `len` is written.
    let status =
        unsafe { PeekNamedPipe(pipe, null_mut(), 0, null_mut(), &raw mut len, null_mut()) };
    (status != 0).then_some(len)
}

/// Whether the reader of standard output has closed the pipe. `None`: the output is no pipe, or its
/// handle lacks the right to read attributes.
fn is_pipe_closed() -> Option<bool> {
    let mut status = IO_STATUS_BLOCK::default();
    let mut facts = FILE_PIPE_LOCAL_INFORMATION::default();
    // SAFETY: `facts` has the type and the size that this class needs.
    let result = unsafe {
        NtQueryInformationFile(
            io::stdout().as_raw_handle(),
            &raw mut status,
            (&raw mut facts).cast(),
            size_of_val(&facts) as u32,
            FilePipeLocalInformation,
        )
    };
    (result == STATUS_SUCCESS).then_some(facts.NamedPipeState != FILE_PIPE_CONNECTED_STATE)
}

pub fn refuse_closed_pipe() -> io::Result<()> {
    if is_pipe_closed() == Some(true) {
        return Err(io::ErrorKind::BrokenPipe.into());
    }
    Ok(())
}

pub fn wait_until_empty(pipe: &File, timeout: Duration) -> io::Result<bool> {
    // For a pipe, `FlushFileBuffers` waits for the reader, and has no timeout.
    let (pipe, (sender, flushed)) = (pipe.try_clone()?, std::sync::mpsc::channel());
    std::thread::Builder::new().spawn(move || sender.send(pipe.sync_all()))?;
    let Ok(flushed) = flushed.recv_timeout(timeout) else {
        return Ok(false);
    };
    // A pipe whose reader has ended is empty, whether or not its bytes were read.
    match is_pipe_closed() {
        Some(false) => flushed.map(|()| true),
        Some(true) => Err(io::ErrorKind::BrokenPipe.into()),
        None => flushed.and(Err(io::Error::other(
            "Windows does not tell whether this pipe was read: redirect the output to a file",
        ))),
    }
}

pub fn sync_output(file: &File) -> io::Result<()> {
    if file_type(file) == FILE_TYPE_DISK {
        file.sync_all()?;
    }
    Ok(())
}

pub fn open_to_sync(path: &Path) -> io::Result<File> {
    // `FlushFileBuffers` needs write access, and only this flag lets a directory be opened.
    let mut options = File::options();
    options
        .write(true)
        .custom_flags(FILE_FLAG_BACKUP_SEMANTICS)
        .open(path)
}

pub fn close_output(out: &mut File) -> io::Result<()> {
    *out = File::options().write(true).open("NUL")?;
    let (old, new) = (io::stdout().as_raw_handle(), out.try_clone()?);
    // SAFETY: the new handle is never closed. The standard library asks for the handle of standard
    // output at each use, so nothing refers to the old one afterwards.
    unsafe {
        if SetStdHandle(STD_OUTPUT_HANDLE, new.into_raw_handle()) == 0 {
            return Err(io::Error::last_os_error());
        }
        // A parent may have passed one handle for both streams.
        if old != io::stderr().as_raw_handle() {
            drop(OwnedHandle::from_raw_handle(old));
        }
    }
    Ok(())
}

pub fn try_lock_topic(directory: &Path) -> io::Result<Option<File>> {
    // A directory cannot be locked. If the settings are replaced meanwhile, or the file system has
    // no locks, a commit notices the other process.
    let file = File::open(directory.join("topic"))?;
    // SAFETY: the handle is open.
    let is_refused = unsafe { LockFile(file.as_raw_handle(), LOCKED_BYTE, 0, 1, 0) } == 0
        && io::Error::last_os_error().raw_os_error() == Some(ERROR_LOCK_VIOLATION.cast_signed());
    Ok((!is_refused).then_some(file))
}

/// A new directory inherits its rights from its parent, so nothing has to be done.
pub fn copy_owner(_original: &Metadata, _path: &Path) {}

/// Windows has no limit that a process could raise.
pub fn raise_open_files_limit() {}

/// Windows returns large buffers to the system by itself.
pub fn limit_retained_memory() {}

/// Handles Ctrl-C and Ctrl-Break from now on. The future is ready at the first of them.
pub fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    use std::task::Poll;
    use tokio::signal::windows::{ctrl_break, ctrl_c};

    let (mut interrupt, mut terminate) = (ctrl_c()?, ctrl_break()?);
    Ok(std::future::poll_fn(move |context| {
        match (terminate.poll_recv(context), interrupt.poll_recv(context)) {
            (Poll::Pending, Poll::Pending) => Poll::Pending,
            _ => Poll::Ready(()),
        }
    }))
}

/// Windows has no such signal. Certificates are still read again when their files change.
pub fn on_reload_signal(_: impl Fn() + Send + 'static) -> io::Result<()> {
    Ok(())
}

/// The tool is no service of Windows, so there is nobody to tell.
pub fn report_ready() -> io::Result<()> {
    Ok(())
}

/// The process that has started this one.
pub struct Parent;

impl Parent {
    pub fn find() -> Self {
        Self
    }

    /// Its end shows only if it has given this process a pipe as its standard input.
    pub fn wait_for_end(self) {
        while !is_pipe(io::stdin()) {
            std::thread::park();
        }
        // An error ends the input as well.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
    }
}

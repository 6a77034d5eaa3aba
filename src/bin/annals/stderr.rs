//! Standard error. A server writes to it through a queue, so that a reader who hangs blocks nothing.

use crossbeam_channel::{Receiver, Sender};
use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The most messages that wait. Further ones are dropped, and counted.
const QUEUED_MAX: usize = 1024;

/// A longer message is cut short in the queue.
const MESSAGE_LEN_MAX: usize = 8 << 10;

/// How long the process waits for its last messages before it ends.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: OnceLock<Sender<Entry>> = OnceLock::new();
static DROPPED_COUNT: AtomicU64 = AtomicU64::new(0);

enum Entry {
    Message(Vec<u8>),
    /// The sender is dropped when all earlier entries are written.
    Flush(Sender<()>),
}

/// One or more lines, which are printed together when this is dropped.
#[derive(Default)]
pub struct Message(Vec<u8>);

impl Write for Message {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Message {
    fn drop(&mut self) {
        let mut text = std::mem::take(&mut self.0);
        let Some(queue) = QUEUE.get() else {
            return print(&text);
        };
        if text.len() > MESSAGE_LEN_MAX {
            text = [&text[..MESSAGE_LEN_MAX], b"\n"].concat();
        }
        if queue.try_send(Entry::Message(text)).is_err() {
            DROPPED_COUNT.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Lets a thread of its own print all later messages.
pub fn start_queue() -> io::Result<()> {
    let (sender, entries) = crossbeam_channel::bounded(QUEUED_MAX);
    let thread = std::thread::Builder::new().name("annals-stderr".to_owned());
    thread.spawn(move || print_all(&entries))?;
    QUEUE.get_or_init(|| sender);
    Ok(())
}

/// Waits briefly until the queued messages are printed.
pub fn flush() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    let (sender, is_done) = crossbeam_channel::bounded(0);
    if let Some(queue) = QUEUE.get()
        && queue.send_deadline(Entry::Flush(sender), deadline).is_ok()
    {
        let _ = is_done.recv_deadline(deadline);
    }
}

fn print_all(entries: &Receiver<Entry>) {
    for entry in entries {
        match entry {
            Entry::Message(text) => print(&text),
            Entry::Flush(sender) => drop(sender),
        }
        let count = DROPPED_COUNT.swap(0, Ordering::Relaxed);
        if count > 0 {
            let note =
                format!("annals: {count} messages were dropped, because the log was blocked\n");
            print(note.as_bytes());
        }
    }
}

/// Prints at the start of an empty line. A progress bar is drawn again below the text.
fn print(text: &[u8]) {
    let mut stderr = io::stderr().lock();
    // If standard error is closed, the exit code has to be enough.
    if stderr.is_terminal() {
        let _ = stderr.write_all(b"\r\x1b[K");
    }
    let _ = stderr.write_all(text);
}

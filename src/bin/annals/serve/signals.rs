//! The signals that stop a server, or make it read its files again.

use crate::{stderr, system};
use crossbeam_channel::{Receiver, RecvTimeoutError};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Waits for signals in a thread of its own.
pub struct Signals {
    /// The thread drops the sender at the signal.
    receiver: Receiver<()>,
    is_deferred: Arc<AtomicBool>,
    must_reload: Arc<AtomicBool>,
}

impl Signals {
    /// Until [`defer`](Self::defer), a signal ends the process at once. Opening a broker can wait
    /// for hours, and can be interrupted at any moment.
    pub fn listen() -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()?;
        let signal = runtime.block_on(async { system::stop_signal() })?;
        let must_reload = Arc::<AtomicBool>::default();
        let flag = must_reload.clone();
        let note_reload = move || flag.store(true, Ordering::SeqCst);
        runtime.block_on(async { system::on_reload_signal(note_reload) })?;
        let (sender, receiver) = crossbeam_channel::bounded(0);
        let is_deferred = Arc::<AtomicBool>::default();
        let is_deferred_now = is_deferred.clone();
        let wait = move || {
            runtime.block_on(signal);
            tracing::info!("the server is stopping");
            if !is_deferred_now.load(Ordering::SeqCst) {
                stderr::flush();
                std::process::exit(0);
            }
            drop(sender);
            // Closing has no end if a disk hangs.
            if let Ok(signal) = runtime.block_on(async { system::stop_signal() }) {
                runtime.block_on(signal);
                tracing::warn!("the server ends at once, because of a second signal");
                stderr::flush();
                std::process::exit(1);
            }
        };
        let thread = std::thread::Builder::new().name("annals-signals".to_owned());
        thread.spawn(wait)?;
        Ok(Self {
            receiver,
            is_deferred,
            must_reload,
        })
    }

    /// From now on, the caller waits for the signal, and closes what it has opened.
    pub fn defer(&self) {
        self.is_deferred.store(true, Ordering::SeqCst);
    }

    /// Whether the operator has asked for a reload since the last call.
    pub fn take_reload(&self) -> bool {
        self.must_reload.swap(false, Ordering::SeqCst)
    }

    /// Returns whether the signal to stop has come within `timeout`.
    pub fn wait_for_stop(&self, timeout: Duration) -> bool {
        self.receiver.recv_timeout(timeout) != Err(RecvTimeoutError::Timeout)
    }
}

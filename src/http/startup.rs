//! A console that is served before its broker is open, and the routes `/alive` and `/ready`.

use crate::broker::Broker;
#[cfg(feature = "cluster")]
use crate::cluster::Observer;
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

/// Gives a console its broker later, from [`Console::starting`](super::Console::starting).
///
#[doc = example!()]
/// let (console, startup) = annals::http::Console::starting();
/// // Serve `console` now: `/alive` succeeds, and `/ready` fails with this text.
/// startup.report("the broker is opening its directory");
/// startup.finish(Broker::options().open_in_memory()?);
#[doc = example!(end)]
#[derive(Debug)]
pub struct Startup(pub(super) Arc<BrokerSlot>);

impl Startup {
    /// Sets what `/ready` and the page say until the broker is open.
    pub fn report(&self, reason: impl Into<String>) {
        *self.0.reason.lock() = reason.into();
    }

    /// Lets the console show this broker from now on.
    pub fn finish(self, broker: Broker) {
        self.0.broker.get_or_init(|| broker);
    }
}

/// The broker of a console, once it is open.
#[derive(Debug)]
pub(super) struct BrokerSlot {
    broker: OnceLock<Broker>,
    /// Why there is no broker yet.
    reason: Mutex<String>,
}

impl BrokerSlot {
    pub(super) fn empty() -> Arc<Self> {
        Arc::new(Self {
            broker: OnceLock::new(),
            reason: Mutex::new("the broker is not open yet".to_owned()),
        })
    }

    /// # Errors
    /// `Unavailable` until the broker is open.
    pub(super) fn get(&self) -> Result<&Broker> {
        let starting = || Error::new(ErrorKind::Unavailable, self.reason.lock().clone());
        self.broker.get().ok_or_else(starting)
    }

    /// Fails if the broker will not work again until it is opened anew. Waiting is no failure.
    pub(super) fn ensure_alive(&self) -> Result<()> {
        let Some(broker) = self.broker.get() else {
            return Ok(());
        };
        broker.check()?;
        #[cfg(feature = "cluster")]
        if let Some(observer) = Observer::of(broker)? {
            observer.ensure_alive()?;
        }
        Ok(())
    }

    /// Fails unless clients should be sent to the broker.
    pub(super) fn ensure_ready(&self) -> Result<()> {
        ensure_ready(self.get()?)
    }
}

pub(super) fn ensure_ready(broker: &Broker) -> Result<()> {
    broker.check()?;
    #[cfg(feature = "cluster")]
    if let Some(observer) = Observer::of(broker)? {
        observer.ensure_ready()?;
    }
    Ok(())
}

//! The figures of the Kafka servers of a broker. `http` turns them into metrics.

use crate::broker::Broker;
use crate::sys::certificate::Validity;
use crate::sys::health::SyncTimes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// All counts are since the broker was opened. A user is `None` on a server without logins.
#[derive(Clone, Default)]
pub(crate) struct Figures {
    /// By the name of the API.
    pub(crate) requests: BTreeMap<&'static str, Requests>,
    pub(crate) open_connections: u64,
    /// The sum of the limits of the servers that run.
    pub(crate) connections_max: u64,
    pub(crate) logins: u64,
    pub(crate) failed_logins: u64,
    /// By the user.
    pub(crate) denials: BTreeMap<Option<Arc<str>>, u64>,
    /// How often a user was refused because of a limit, by the user and the name of the limit.
    pub(crate) limit_refusals: BTreeMap<(Option<Arc<str>>, &'static str), u64>,
    /// By the address of the listener.
    pub(crate) certificates: BTreeMap<SocketAddr, Validity>,
}

/// The requests of one API.
#[derive(Clone, Default)]
pub(crate) struct Requests {
    /// From the arrival of a request until its response was ready.
    pub(crate) times: SyncTimes,
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
    /// By error code: the count of responses that had it.
    pub(crate) errors: BTreeMap<i16, u64>,
}

#[derive(Default)]
pub(crate) struct Stats(Mutex<Figures>);

impl Stats {
    /// Those that all servers of a broker share.
    pub(crate) fn of(broker: &Broker) -> Arc<Self> {
        broker.server_stats().get_or_init(|| Arc::<Self>::default());
        Self::find(broker).expect("they were just set")
    }

    /// `None` if the broker has never had a server.
    pub(crate) fn find(broker: &Broker) -> Option<Arc<Self>> {
        broker.server_stats().get()?.clone().downcast().ok()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Figures> {
        self.0.lock()
    }
}

//! Most of these tests use a simulated runtime: one thread, simulated disks, and a clock that
//! jumps to the next event. The same seed gives the same run.

#[path = "../../../tests/support/history.rs"]
mod history;
mod renewal;
mod routed;
mod simulation;
mod storage;
mod wire;

use crate::cluster::sim_runtime::{Runtime, nap};
use crate::cluster::types::Blocking;
use crate::storage::settings::{TopicDefinition, TopicOptions};
use parking_lot::{Mutex, MutexGuard};

impl Blocking for Runtime {
    /// Work on the disk takes a random time.
    async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
        nap(300).await;
        work()
    }

    fn spawn_blocking(work: impl FnOnce() + Send + 'static) {
        drop(<Self as openraft::AsyncRuntime>::spawn(Self::run_blocking(
            work,
        )));
    }

    /// With one thread, a lock would always be free, and its caller would never have to wait.
    fn try_lock<T>(_: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
        None
    }
}

impl TopicOptions {
    /// The file of a topic with these options, in a cluster with its initial shards.
    fn to_text(self, id: u128) -> String {
        TopicDefinition::new(id, self).to_text()
    }
}

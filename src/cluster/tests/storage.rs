//! openraft's own tests for everything that stores something.

use crate::broker::partition::PartitionOptions;
use crate::broker::replication::CATALOG;
use crate::broker::{Broker, BrokerOptions};
use crate::cluster::metadata::Metadata;
use crate::cluster::proposals::ProposalQueue;
use crate::cluster::raft::hard_state::{CheckpointFile, HardStateFile};
use crate::cluster::raft::log_store::Journal;
use crate::cluster::raft::state_machine::StateMachine;
use crate::cluster::sim_runtime::Runtime;
use crate::cluster::types::{LEVEL, Types};
use crate::support::Adjust;
use crate::sys::disk::SimDisk;
use crate::sys::receipt::Durability;
use crate::sys::schedule::Maintenance;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{AsyncRuntime, StorageError};
use std::sync::Arc;

struct Builder;

impl StoreBuilder<Types, Journal, StateMachine, Broker> for Builder {
    async fn build(&self) -> Result<(Broker, Journal, StateMachine), StorageError<Types>> {
        let disk = SimDisk::new(1);
        let broker = BrokerOptions::new()
            .maintenance(Maintenance::Manual)
            .seed(1)
            .open_in(disk.root())
            .unwrap();
        let directory = disk.root().create_directory("replica").unwrap();
        let hard_state = Arc::new(HardStateFile::open(directory.clone()).unwrap());
        let log = PartitionOptions::default()
            .maintenance(Maintenance::Manual)
            .adjust(|settings| settings.read_level(Durability::Written))
            .seed(1);
        let log = log
            .open_in(disk.root().create_directory("journal").unwrap())
            .unwrap();
        let journal = Journal::open(log, hard_state).unwrap();
        let metadata = Arc::new(Metadata::default());
        let proposals = ProposalQueue::new(1, 1, metadata.clone());
        let machine = StateMachine::open(
            CATALOG,
            broker.downgrade(),
            journal.clone(),
            Arc::new(CheckpointFile::open(directory).unwrap()),
            proposals,
            metadata,
            LEVEL,
        )
        .unwrap();
        Ok((broker, journal, machine))
    }
}

#[test]
fn openraft_accepts_the_storage() {
    Runtime::with_seed(1)
        .block_on(Suite::test_all(Builder))
        .unwrap();
}

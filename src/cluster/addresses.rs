//! Where the replicas of other brokers are at present.
//!
//! The membership of a shard has the address of each replica, but only a leader can change it. If
//! most brokers get new addresses at once, they cannot elect one by the stored addresses. So what a
//! broker has said about itself counts more than the membership.

use crate::cluster::types::BrokerInfo;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The addresses that brokers have announced, by the id of each of their replicas.
///
/// An old address cannot serve as the key, because brokers may swap their addresses. A wrong entry
/// does no harm: each Raft message names the replica that it is meant for.
#[derive(Default)]
pub(crate) struct AddressBook(Mutex<BTreeMap<u64, String>>);

impl AddressBook {
    pub(crate) fn note(&self, replica: u64, address: &str) {
        self.0.lock().insert(replica, address.to_owned());
    }

    /// The address of a replica, which a membership lists as `member`.
    pub(crate) fn of(&self, replica: u64, member: &BrokerInfo) -> String {
        let announced = self.0.lock();
        announced.get(&replica).unwrap_or(&member.address).clone()
    }
}

//! Brokers that are closed, fall silent, or cannot go on.

use crate::threads::three;
use annals::Result;
use std::sync::atomic::Ordering::SeqCst;

#[test]
fn a_description_goes_by_fresh_responses() -> Result<()> {
    let (_network, servers) = three();
    servers[1].is_silent.store(true, SeqCst);
    let cluster = servers[0].cluster.describe()?;
    assert!(!cluster.brokers[1].is_alive);
    assert_eq!(cluster.tolerated_failures(), 0);
    Ok(())
}

//! Addresses that have to be known before their server starts, or that outlive a restart.
//!
//! All other servers bind port 0, and tell their address.

use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;
use std::time::Duration;

/// Linux, macOS and Windows use only higher ports for port 0 and for outgoing connections.
const PORTS: Range<u16> = 20_000..32_000;

/// Returns a local TCP address that no other test gets while this process lives.
///
/// The UDP port with the same number is the lock, which the system releases when the process ends.
/// The examples in `src/macros.rs` and the scripts in `tests/interop` take the same locks.
pub fn reserve_address() -> String {
    for port in PORTS {
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let Ok(lock) = UdpSocket::bind(address) else {
            continue;
        };
        // Another program may listen there. A bind would be no good check: a process that another
        // thread starts meanwhile keeps the listener for a moment.
        if TcpStream::connect_timeout(&address, Duration::from_millis(100)).is_err() {
            std::mem::forget(lock);
            return address.to_string();
        }
    }
    panic!("all ports in {PORTS:?} are taken");
}

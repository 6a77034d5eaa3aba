//! Frames that no broker of the cluster has sent: those of another cluster or version, truncated
//! ones, and garbage.
//!
//! Each is made from a real frame, and comes from the same address. So there are foreign frames of
//! each kind, and they arrive at the moments at which their content would matter.

use super::*;
use crate::cluster::types::ClusterId;

/// Forges frames, and checks that no forged request is accepted.
#[derive(Default)]
pub(super) struct Forger {
    /// Of 100 frames, this many get a forged twin.
    pub(super) percent: u64,
    /// The numbers of the forged requests.
    requests: BTreeSet<u64>,
}

/// Requests of a later version.
#[derive(serde::Serialize, serde::Deserialize)]
enum LaterRequest {
    Defragment(u32),
    /// The name is known, and the content is not.
    Leader(String),
}

impl Forger {
    /// Now and then, returns a forged twin of a frame.
    pub(super) fn forge(&mut self, frame: &[u8]) -> Option<Vec<u8>> {
        if self.percent == 0 || below(100) >= self.percent {
            return None;
        }
        let (mut header, body) = Header::split(frame).unwrap();
        // A forged response keeps its number, so that the caller takes it for the real one.
        if header.kind == Kind::Request {
            header.number = below(u64::MAX);
            self.requests.insert(header.number);
        }
        let garbage = || Vec::from_iter((0..1 + below(100)).map(|_| below(256) as u8));
        let mut twin = [&header.to_empty_frame(), body].concat();
        match (below(7), header.kind) {
            (0, _) => twin.truncate(below(twin.len() as u64) as usize),
            (1, _) => twin = garbage(),
            // The first byte is the version of the protocol.
            (2, _) => twin[0] ^= 1 + below(255) as u8,
            (3, Kind::Request) => twin.extend(garbage()),
            (4, Kind::Request) => {
                let request = match below(2) {
                    0 => LaterRequest::Defragment(1),
                    _ => LaterRequest::Leader("orders".to_owned()),
                };
                twin = header.to_frame(&request);
            }
            _ => {
                header.cluster = Some(ClusterId(below(u64::MAX).into()));
                twin = [&header.to_empty_frame(), body].concat();
            }
        }
        Some(twin)
    }

    /// Whether a frame is the refusal of a forged request. Any other response to one is a failure.
    pub(super) fn takes(&self, frame: &[u8]) -> bool {
        if self.requests.is_empty() {
            return false;
        }
        let (header, _) = Header::split(frame).unwrap();
        let is_ours = self.requests.contains(&header.number);
        if is_ours {
            assert_eq!(header.kind, Kind::Refusal, "a forged request was accepted");
            reached(Situation::ForeignRequestRefused);
        }
        is_ours
    }
}

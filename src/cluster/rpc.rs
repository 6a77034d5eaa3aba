//! Requests and responses over a [`Transport`].
//!
//! Each request has a number, which its response repeats. Lost frames are not sent again here: the
//! caller knows whether a retry is needed.
//!
//! Each frame carries the id of the sender's cluster. Addresses are reused, so a frame can reach a
//! broker of another cluster. This module refuses such requests and drops such responses, so the
//! check holds for every transport.

use crate::Result;
use crate::cluster::codec::{Wire, decode, encode};
use crate::cluster::events::{Peers, Strangers};
use crate::cluster::message::{Call, Request};
use crate::cluster::timing::Timing;
use crate::cluster::transport::{Inbox, Lane, Transport};
use crate::cluster::types::{ClusterId, Types};
use crate::sys::wait::Watermark;
use openraft::alias::OneshotSenderOf;
use openraft::async_runtime::OneshotSender;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The most queued requests. Further ones are dropped, as if the network had lost them.
const REQUESTS_MAX: usize = 10_000;
/// The first byte of each frame. Brokers with different versions refuse each other. A change that
/// earlier brokers can live with raises [`LEVEL`](super::types::LEVEL) instead.
const VERSION: u8 = 9;

/// The header of each frame. It changes only with [`VERSION`], so it is encoded without names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) kind: Kind,
    pub(super) number: u64,
    /// The cluster of the sender. It is `None` in a greeting, which any broker may respond to.
    pub(super) cluster: Option<ClusterId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Request,
    Response,
    /// The receiver of the request is not in the sender's cluster. There is no body.
    Refusal,
}

impl Header {
    /// Encodes the version and this header. That is a frame without a body.
    pub(super) fn to_empty_frame(self) -> Vec<u8> {
        let mut frame = Vec::with_capacity(256);
        frame.push(VERSION);
        encode(&(self.kind, self.number, self.cluster), &mut frame);
        frame
    }

    /// Encodes a frame: the version, this header, and the body.
    pub(super) fn to_frame(self, body: &impl Serialize) -> Vec<u8> {
        let mut frame = self.to_empty_frame();
        encode(body, &mut frame);
        frame
    }

    /// Splits a frame into its header and its body.
    pub(super) fn split(frame: &[u8]) -> Result<(Self, &[u8])> {
        let (version, mut rest) = frame.split_first().unwrap_or((&VERSION, &[]));
        if *version != VERSION {
            bail!(
                Unsupported,
                "the frame has protocol version {version}, and this version of annals has {VERSION}"
            );
        }
        let (kind, number, cluster) = decode(&mut rest)?;
        Ok((
            Self {
                kind,
                number,
                cluster,
            },
            rest,
        ))
    }
}

pub(crate) struct Rpc {
    pub(crate) timing: Timing,
    transport: Arc<dyn Transport>,
    /// Empty until this broker founds or joins a cluster. It never changes afterwards.
    cluster: OnceLock<ClusterId>,
    next_number: AtomicU64,
    /// The requests of this broker that wait for a response, by their number.
    open: Mutex<BTreeMap<u64, PendingCall>>,
    /// The requests of other brokers that have not been handled yet.
    requests: Mutex<VecDeque<Incoming>>,
    /// Counts the incoming requests.
    arrived: Watermark,
    peers: Peers,
    strangers: Strangers,
}

/// A request of this broker that waits for its response.
struct PendingCall {
    to: String,
    lane: Lane,
    len: usize,
    /// The cluster that the response has to come from. `None`: any broker may respond.
    cluster: Option<ClusterId>,
    response: OneshotSenderOf<Types, Result<Vec<u8>>>,
}

/// A request of another broker.
#[derive(Debug)]
pub(crate) struct Incoming {
    /// The address of the sender.
    pub(crate) from: String,
    header: Header,
    /// The length of the encoded request, in bytes.
    pub(crate) len: usize,
    /// The frame, which ends with the request.
    frame: Vec<u8>,
}

/// Removes a pending call when its caller stops waiting.
struct Open<'a>(&'a Rpc, u64);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.open.lock().remove(&self.1);
    }
}

debug!(Rpc, |rpc| transport: rpc.transport);

impl Rpc {
    /// Starts the transport. `broker` is the number of this broker, for events.
    ///
    /// `first_number` has to be random. Otherwise a late response to an earlier process at this
    /// address could be taken for the response to a request of this one.
    pub(crate) fn start(
        transport: Arc<dyn Transport>,
        broker: Option<u32>,
        first_number: u64,
        timing: Timing,
    ) -> Result<Arc<Self>> {
        let rpc = Arc::new(Self {
            timing,
            transport,
            cluster: OnceLock::new(),
            next_number: AtomicU64::new(first_number),
            open: Mutex::default(),
            requests: Mutex::default(),
            arrived: Watermark::default(),
            peers: Peers::new(broker, timing),
            strangers: Strangers::new(broker),
        });
        let weak = Arc::downgrade(&rpc);
        rpc.transport.start(Inbox::new(move |from, frame| {
            if let Some(rpc) = weak.upgrade()
                && let Err(error) = rpc.deliver(from, frame)
            {
                rpc.strangers.report(from, &error);
            }
        }))?;
        Ok(rpc)
    }

    /// The cluster of this broker. `None`: it has not founded or joined one yet.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    /// Exchanges messages with this cluster from now on. Only the first call has an effect.
    pub(crate) fn set_cluster(&self, cluster: ClusterId) {
        self.cluster.get_or_init(|| cluster);
    }

    fn deliver(&self, from: &str, frame: Vec<u8>) -> Result<()> {
        let (header, body) = Header::split(&frame)?;
        if header.kind == Kind::Request {
            let mut requests = self.requests.lock();
            if requests.len() < REQUESTS_MAX {
                requests.push_back(Incoming {
                    from: from.to_owned(),
                    header,
                    len: body.len(),
                    frame,
                });
            }
            drop(requests);
            self.arrived.increment();
            return Ok(());
        }
        let Some(pending) = self.open.lock().remove(&header.number) else {
            return Ok(());
        };
        let result = ensure_same_cluster(&pending.to, header.cluster, pending.cluster);
        let result = result.and_then(|()| match header.kind {
            Kind::Refusal => Err(error!(
                Unavailable,
                "{} has refused the request", pending.to
            )),
            _ => Ok(body.to_vec()),
        });
        // An error means that the caller has stopped waiting.
        let _ = pending.response.send(result);
        Ok(())
    }

    /// Sends a request, and waits for the response. The transfer time of earlier requests in the
    /// same lane is added to `timeout`.
    ///
    /// # Errors
    /// - `Unavailable` if there is no response in time. The request may have arrived.
    /// - `Conflict` if the broker at this address belongs to another cluster.
    pub(crate) async fn call<A: Wire>(
        &self,
        to: &str,
        lane: Lane,
        call: &Call<A>,
        timeout: Duration,
    ) -> Result<A> {
        let header = Header {
            kind: Kind::Request,
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
            cluster: match call.0 {
                Request::Greet => None,
                _ => self.cluster(),
            },
        };
        let (response, receiver) = Types::oneshot();
        let frame = header.to_frame(&call.0);
        // Allow for the requests ahead of this one. Otherwise retries could fill a slow link for
        // ever.
        let ahead = self
            .open
            .lock()
            .values()
            .filter(|pending| pending.lane == lane && pending.to == to)
            .map(|pending| pending.len)
            .sum();
        let timeout = timeout + self.timing.transfer_time(ahead);
        self.open.lock().insert(
            header.number,
            PendingCall {
                to: to.to_owned(),
                lane,
                len: frame.len(),
                cluster: header.cluster,
                response,
            },
        );
        let _open = Open(self, header.number);
        self.peers.note_request(to, || self.trouble(to));
        self.transport.send(to, lane, frame);
        match Types::timeout(timeout, receiver).await {
            Ok(Ok(Ok(response))) => {
                self.peers.note_response(to);
                A::from_bytes(&response)
            }
            Ok(Ok(Err(refusal))) => {
                self.peers.note_refusal(to, &refusal);
                Err(refusal)
            }
            _ => {
                let trouble = self
                    .trouble(to)
                    .map_or_else(String::new, |trouble| format!(": {trouble}"));
                Err(error!(
                    Unavailable,
                    "{to} has not responded within {timeout:?}{trouble}"
                ))
            }
        }
    }

    /// Why requests to this address fail, if that is known.
    pub(crate) fn trouble(&self, to: &str) -> Option<String> {
        self.transport
            .trouble(to)
            .or_else(|| self.peers.refusal(to))
    }

    /// Sends a response. With `None`, nothing is sent, so the caller times out and retries.
    pub(crate) fn respond(&self, request: &Incoming, lane: Lane, response: Option<impl Wire>) {
        if let Some(response) = response {
            let header = self.header_for(request, Kind::Response);
            self.transport
                .send(&request.from, lane, header.to_frame(&response));
        }
    }

    /// The header of the response to a request.
    fn header_for(&self, request: &Incoming, kind: Kind) -> Header {
        Header {
            kind,
            number: request.header.number,
            cluster: self.cluster(),
        }
    }

    /// Waits for the next request that this broker may handle, and refuses all others.
    pub(crate) async fn next_request(&self) -> (Incoming, Request) {
        loop {
            let mut incoming = self
                .arrived
                .wait_for(|| self.requests.lock().pop_front())
                .await;
            let frame = std::mem::take(&mut incoming.frame);
            match self.admit(&incoming, &frame[frame.len() - incoming.len..]) {
                Ok(request) => return (incoming, request),
                Err(error) => {
                    // While this broker is new, the others still send to the one that it replaces.
                    if self.cluster().is_some() {
                        self.strangers.report(&incoming.from, &error);
                    }
                    let refusal = self.header_for(&incoming, Kind::Refusal).to_empty_frame();
                    self.transport.send(&incoming.from, Lane::Control, refusal);
                }
            }
        }
    }

    /// Decodes a request, unless its sender may not send it to this broker.
    fn admit(&self, incoming: &Incoming, body: &[u8]) -> Result<Request> {
        use Request::Greet;
        if incoming.header.cluster.is_none() && matches!(Wire::from_bytes(body), Ok(Greet)) {
            return Ok(Greet);
        }
        let Some(own) = self.cluster() else {
            bail!(Unavailable, "this broker belongs to no cluster yet");
        };
        ensure_same_cluster(&incoming.from, incoming.header.cluster, Some(own))?;
        Wire::from_bytes(body)
    }

    pub(crate) fn close(&self) {
        self.transport.close();
    }
}

/// Fails unless the broker at `address`, which is in the cluster `found`, is in the `expected` one.
fn ensure_same_cluster(
    address: &str,
    found: Option<ClusterId>,
    expected: Option<ClusterId>,
) -> Result<()> {
    match (found, expected) {
        (Some(found), Some(expected)) if found != expected => Err(error!(
            Conflict,
            "the broker at {address} belongs to another cluster: its cluster id is {found}, not \
             {expected}"
        )),
        (None, Some(_)) => Err(error!(
            Unavailable,
            "the broker at {address} belongs to no cluster yet"
        )),
        _ => Ok(()),
    }
}

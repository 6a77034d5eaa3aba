//! Requests of programs that are no brokers, such as the command line tool.
//!
//! Brokers send a response over a connection of their own. A *guest* may be behind a NAT or a
//! firewall, so it gets the response on the connection of its request. After the handshake, each
//! connection carries one frame in each direction.

use crate::Result;
use crate::cluster::transport::frames::{connect, expect_magic, read_frame, write_frame};
use crate::cluster::transport::tls::{Stream, Tls};
use crate::cluster::transport::{FRAME_LEN_MAX, Inbox, Lane, Transport};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The first bytes of a guest's connection, in both directions.
pub(super) const GUEST_MAGIC: &[u8; 8] = b"annalsg1";
/// Begins the name by which a broker knows a guest. No host name has a space.
const PREFIX: &str = "guest ";
/// The longest life of a guest's connection. Its caller has given up by then.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(40);
/// How long [`Guest::is_refused`] waits for the handshake.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The guests that wait for a response of this broker. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Guests(Arc<Mutex<BTreeMap<String, oneshot::Sender<Vec<u8>>>>>);

impl Guests {
    /// Delivers the request of the guest at `peer`, and sends it the response.
    pub(super) async fn serve(self, mut stream: impl Stream, peer: SocketAddr, inbox: Inbox) {
        let name = format!("{PREFIX}{peer}");
        let exchange = async {
            stream.write_all(GUEST_MAGIC).await?;
            stream.flush().await?;
            let request = read_frame(&mut stream, FRAME_LEN_MAX).await?;
            let (sender, response) = oneshot::channel();
            self.0.lock().insert(name.clone(), sender);
            inbox.deliver(&name, request);
            write_frame(&mut stream, &response.await.map_err(io::Error::other)?).await?;
            stream.shutdown().await
        };
        // After an error, the guest reports that it has got no response.
        let _ = timeout(EXCHANGE_TIMEOUT, exchange).await;
        self.0.lock().remove(&name);
    }

    pub(super) fn is_guest(address: &str) -> bool {
        address.starts_with(PREFIX)
    }

    /// Passes a response on to a guest, unless that has gone.
    pub(super) fn respond(&self, name: &str, frame: Vec<u8>) {
        if let Some(sender) = self.0.lock().remove(name) {
            let _ = sender.send(frame);
        }
    }
}

/// The transport of a guest. It can send only requests.
#[derive(Debug)]
pub(crate) struct Guest {
    tls: Option<Tls>,
    runtime: Handle,
    inbox: OnceLock<Inbox>,
    /// Why the last request has failed.
    trouble: Arc<Mutex<Option<String>>>,
}

impl Guest {
    pub(crate) fn new(tls: Option<Tls>, runtime: Handle) -> Self {
        Self {
            tls,
            runtime,
            inbox: OnceLock::new(),
            trouble: Arc::default(),
        }
    }

    /// Whether the broker at `address` closes the connections of guests, as those before level 3 do.
    /// This blocks.
    pub(crate) fn is_refused(&self, address: &str) -> bool {
        let (address, tls) = (address.to_owned(), self.tls.clone());
        let (sender, receiver) = crossbeam_channel::bounded(1);
        self.runtime.spawn(async move {
            let _ = sender.send(open(&address, tls).await.map(drop));
        });
        use io::ErrorKind::{ConnectionReset, UnexpectedEof};
        let opened = receiver.recv_timeout(PROBE_TIMEOUT);
        matches!(opened, Ok(Err(error)) if matches!(error.kind(), UnexpectedEof | ConnectionReset))
    }
}

async fn open(address: &str, tls: Option<Tls>) -> io::Result<Box<dyn Stream>> {
    let mut stream = connect(address, tls.as_ref(), EXCHANGE_TIMEOUT).await?;
    stream.write_all(GUEST_MAGIC).await?;
    stream.flush().await?;
    expect_magic(&mut stream, GUEST_MAGIC).await?;
    Ok(stream)
}

impl Transport for Guest {
    fn start(&self, inbox: Inbox) -> Result<()> {
        self.inbox.get_or_init(|| inbox);
        Ok(())
    }

    fn send(&self, to: &str, _: Lane, frame: Vec<u8>) {
        let Some(inbox) = self.inbox.get().cloned() else {
            return;
        };
        let (to, tls, trouble) = (to.to_owned(), self.tls.clone(), self.trouble.clone());
        self.runtime.spawn(async move {
            let exchange = async {
                let mut stream = open(&to, tls).await?;
                write_frame(&mut stream, &frame).await?;
                stream.flush().await?;
                read_frame(&mut stream, FRAME_LEN_MAX).await
            };
            if let Ok(result) = timeout(EXCHANGE_TIMEOUT, exchange).await {
                let result = result.map(|response| inbox.deliver(&to, response));
                *trouble.lock() = result.err().map(|error| error.to_string());
            }
        });
    }

    fn trouble(&self, _: &str) -> Option<String> {
        self.trouble.lock().clone()
    }

    fn close(&self) {
        // The connections end with the runtime.
    }
}

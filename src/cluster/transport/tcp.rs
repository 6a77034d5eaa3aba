//! The transport over TCP.
//!
//! The sender opens one connection for each lane to another broker. In a handshake, it sends its
//! address and the receiver confirms. Frames follow, each with its length in front. A broken
//! connection is opened again for the next frame. With certificates, all of this is encrypted.
//!
//! The connections are tasks on the runtime of the node, and end with it. On a thread of their own,
//! each frame would have to wake two threads at both ends.

use crate::cluster::transport::frames::{connect, expect_magic, read_frame, write_frame};
use crate::cluster::transport::guest::{GUEST_MAGIC, Guests};
use crate::cluster::transport::tls::{Stream, Tls};
use crate::cluster::transport::{FRAME_LEN_MAX, Inbox, Lane, Transport};
use crate::{Cause, Error, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, BufWriter};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The first bytes of each connection, in both directions.
const MAGIC: &[u8; 8] = b"annalsn1";
/// The most frames in a queue. Further ones are dropped.
const QUEUE_MAX: usize = 1000;
/// A connection that was not used for this time is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The most connections in their handshake. Beyond that the oldest is closed, so that strangers
/// cannot use up the file descriptors of the process.
const HANDSHAKES_MAX: usize = 100;
const ADDRESS_LEN_MAX: u32 = 1000;
/// The pause between attempts to connect. Frames that are sent meanwhile are dropped.
const CONNECT_PAUSE: Duration = Duration::from_millis(50);
/// If sending a frame takes longer, the connection is closed. Otherwise a peer that has vanished
/// would block the queue for ever.
const SEND_TIMEOUT: Duration = Duration::from_secs(70);

#[derive(Debug)]
pub(crate) struct Tcp {
    /// Where the other brokers reach this one, as host and port.
    address: String,
    /// Where this broker listens, if that is not `address`.
    listen: Option<String>,
    /// The time to connect and to finish the handshake, which take up to four round trips.
    connect_timeout: Duration,
    /// `None`: the connections are not encrypted.
    tls: Option<Tls>,
    running: Mutex<Option<Running>>,
    troubles: Troubles,
    guests: Guests,
}

/// Why a broker cannot be reached, by its address.
type Troubles = Arc<Mutex<BTreeMap<String, String>>>;

#[derive(Debug)]
struct Running {
    runtime: Handle,
    /// The task that owns the listener.
    accepting: JoinHandle<()>,
    queues: BTreeMap<(String, Lane), mpsc::Sender<Vec<u8>>>,
}

impl Tcp {
    pub(crate) fn new(
        address: String,
        listen: Option<String>,
        tls: Option<Tls>,
        connect_timeout: Duration,
    ) -> Self {
        Self {
            address,
            listen,
            connect_timeout,
            tls,
            running: Mutex::new(None),
            troubles: Troubles::default(),
            guests: Guests::default(),
        }
    }
}

impl Transport for Tcp {
    /// This has to be called on a runtime.
    fn start(&self, inbox: Inbox) -> Result<()> {
        let is_wildcard = |address: SocketAddr| address.ip().is_unspecified();
        if self.address.parse().is_ok_and(is_wildcard) {
            bail!(
                InvalidInput,
                "other brokers cannot reach this one at {}: name an address at which they can, and \
                 give this one to `listen`",
                self.address
            );
        }
        let local = self.listen.as_ref().unwrap_or(&self.address);
        let listen = || {
            let listener = std::net::TcpListener::bind(local)?;
            listener.set_nonblocking(true)?;
            Ok(listener)
        };
        let listener = listen().map_err(|error: io::Error| {
            let is_foreign = self.listen.is_none() && error.kind() != io::ErrorKind::AddrInUse;
            let address = local.to_string();
            let error = Error::from(error).during(Cause::CannotListen { address });
            if !is_foreign {
                return error;
            }
            let advice =
                "if this computer does not have the address, set `listen` to one that it has";
            error.restate(error.kind(), format!("{error}: {advice}"))
        })?;
        let listener = TcpListener::from_std(listener)?;
        let (tls, guests) = (self.tls.clone(), self.guests.clone());
        let accepting = accept(listener, tls, guests, inbox, self.connect_timeout);
        *self.running.lock() = Some(Running {
            runtime: Handle::current(),
            accepting: tokio::spawn(accepting),
            queues: BTreeMap::new(),
        });
        Ok(())
    }

    fn send(&self, to: &str, lane: Lane, frame: Vec<u8>) {
        if Guests::is_guest(to) {
            return self.guests.respond(to, frame);
        }
        let mut running = self.running.lock();
        let Some(Running {
            runtime, queues, ..
        }) = &mut *running
        else {
            return;
        };
        let key = (to.to_owned(), lane);
        if queues.get(&key).is_none_or(mpsc::Sender::is_closed) {
            queues.retain(|_, queue| !queue.is_closed());
            let (sender, receiver) = mpsc::channel(QUEUE_MAX);
            let (from, tls, troubles) = (
                self.address.clone(),
                self.tls.clone(),
                self.troubles.clone(),
            );
            runtime.spawn(
                Sender {
                    from,
                    to: to.to_owned(),
                    connect_timeout: self.connect_timeout,
                    tls,
                    troubles,
                }
                .send_all(receiver),
            );
            queues.insert(key.clone(), sender);
        }
        // If the queue is full, the frame is dropped.
        let _ = queues[&key].try_send(frame);
    }

    fn trouble(&self, to: &str) -> Option<String> {
        self.troubles.lock().get(to).cloned()
    }

    fn close(&self) {
        if let Some(running) = self.running.lock().take() {
            running.accepting.abort();
        }
    }
}

async fn accept(
    listener: TcpListener,
    tls: Option<Tls>,
    guests: Guests,
    inbox: Inbox,
    connect_timeout: Duration,
) {
    let mut handshakes = VecDeque::new();
    let mut is_failing = false;
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            // For example, too many files are open.
            Err(error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    tracing::warn!(%error, "cannot accept connections of other brokers");
                }
                tokio::time::sleep(CONNECT_PAUSE).await;
                continue;
            }
        };
        is_failing = false;
        // Errors of a handshake are ignored, because the peer connects again.
        handshakes.push_back(tokio::spawn(timeout(
            connect_timeout,
            handshake(stream, tls.clone(), guests.clone(), inbox.clone()),
        )));
        handshakes.retain(|handshake| !handshake.is_finished());
        if handshakes.len() > HANDSHAKES_MAX
            && let Some(oldest) = handshakes.pop_front()
        {
            oldest.abort();
            let _ = oldest.await;
        }
    }
}

/// Reads the address of the peer, and starts a task that receives its frames.
async fn handshake(
    stream: TcpStream,
    tls: Option<Tls>,
    guests: Guests,
    inbox: Inbox,
) -> io::Result<()> {
    let peer = stream.peer_addr()?;
    let mut stream = BufReader::new(match tls {
        None => Box::new(stream),
        Some(tls) => tls.accept(stream).await?,
    });
    let mut magic = [0; MAGIC.len()];
    stream.read_exact(&mut magic).await?;
    if magic == *GUEST_MAGIC {
        tokio::spawn(guests.serve(stream, peer, inbox));
        return Ok(());
    }
    if magic != *MAGIC {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let from = String::from_utf8(read_frame(&mut stream, ADDRESS_LEN_MAX).await?)
        .map_err(io::Error::other)?;
    stream.write_all(MAGIC).await?;
    stream.flush().await?;
    tokio::spawn(receive_all(stream, from, inbox));
    Ok(())
}

async fn receive_all(
    mut stream: BufReader<impl Stream>,
    from: String,
    inbox: Inbox,
) -> io::Result<()> {
    loop {
        // A computer that has vanished does not close its connections.
        inbox.deliver(
            &from,
            timeout(
                IDLE_TIMEOUT + SEND_TIMEOUT,
                read_frame(&mut stream, FRAME_LEN_MAX),
            )
            .await??,
        );
    }
}

/// Sends frames to one broker.
struct Sender {
    from: String,
    to: String,
    connect_timeout: Duration,
    tls: Option<Tls>,
    troubles: Troubles,
}

impl Sender {
    /// Sends the frames of a queue until it is closed, or has been idle for [`IDLE_TIMEOUT`].
    async fn send_all(self, mut queue: mpsc::Receiver<Vec<u8>>) {
        let mut connection = None;
        while let Ok(Some(frame)) = timeout(IDLE_TIMEOUT, queue.recv()).await {
            let sent = async {
                if connection.is_none() {
                    let stream = timeout(self.connect_timeout, self.connect()).await??;
                    connection = Some(BufWriter::new(stream));
                }
                let stream = connection.as_mut().expect("it was just opened");
                timeout(SEND_TIMEOUT, write_frame(stream, &frame)).await??;
                // Short frames share a packet, such as the heartbeats of all shards.
                if queue.is_empty() {
                    timeout(SEND_TIMEOUT, stream.flush()).await??;
                }
                Ok(())
            };
            match sent.await {
                Ok(()) => drop(self.troubles.lock().remove(&self.to)),
                Err(error) => {
                    self.troubles
                        .lock()
                        .insert(self.to.clone(), io::Error::to_string(&error));
                    connection = None;
                    tokio::time::sleep(CONNECT_PAUSE).await;
                    while queue.try_recv().is_ok() {}
                }
            }
        }
    }

    async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        let mut stream = connect(&self.to, self.tls.as_ref(), self.connect_timeout).await?;
        stream.write_all(MAGIC).await?;
        write_frame(&mut stream, self.from.as_bytes()).await?;
        stream.flush().await?;
        expect_magic(&mut stream, MAGIC).await?;
        Ok(stream)
    }
}

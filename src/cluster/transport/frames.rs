//! Opens TCP connections to brokers, and carries frames on them, each with its length in front.

use crate::cluster::transport::tls::{Stream, Tls};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// A connection is closed if the peer has acknowledged no data for this long, or for the timeout of
/// a handshake if that is longer.
#[cfg(target_os = "linux")]
const UNANSWERED_MAX: Duration = Duration::from_secs(5);
/// The most memory that is reserved for a frame on the word of its sender. The buffer of a longer
/// frame grows as its bytes arrive.
const RESERVED_LEN_MAX: u32 = 5 << 20;

/// Connects to the broker at `address`. `timeout` is the time that the caller allows for the
/// handshake.
#[cfg_attr(
    not(target_os = "linux"),
    allow(unused_variables, reason = "see `UNANSWERED_MAX`")
)]
pub(super) async fn connect(
    address: &str,
    tls: Option<&Tls>,
    timeout: Duration,
) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect(&*resolve(address).await?).await?;
    stream.set_nodelay(true)?;
    // Otherwise TCP's retransmission backoff keeps a machine that has returned unreachable for
    // up to two minutes.
    #[cfg(target_os = "linux")]
    rustix::net::sockopt::set_tcp_user_timeout(
        &stream,
        UNANSWERED_MAX.max(timeout).as_millis() as u32,
    )?;
    Ok(match tls {
        None => Box::new(stream),
        Some(tls) => tls.connect(address, stream).await?,
    })
}

/// Reads the bytes with which a broker confirms a handshake.
pub(super) async fn expect_magic(stream: &mut impl Stream, expected: &[u8; 8]) -> io::Result<()> {
    // A broker that rejects the certificate fails this read.
    let mut magic = [0; 8];
    stream.read_exact(&mut magic).await?;
    if magic != *expected {
        return Err(io::Error::other(
            "the peer is not a broker, or it expects an encrypted connection",
        ));
    }
    Ok(())
}

/// Looks up a host and port. This takes a thread of its own, because a runtime that ends waits for
/// its blocking threads, and a name server may take long.
async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let (address, (sender, receiver)) = (address.to_owned(), oneshot::channel());
    std::thread::Builder::new()
        .name("annals-dns".to_owned())
        .spawn(move || drop(sender.send(address.to_socket_addrs().map(Vec::from_iter))))?;
    receiver.await.map_err(io::Error::other)?
}

pub(super) async fn write_frame(stream: &mut impl Stream, frame: &[u8]) -> io::Result<()> {
    let len = u32::try_from(frame.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    stream.write_u32_le(len).await?;
    stream.write_all(frame).await
}

pub(super) async fn read_frame(stream: &mut impl Stream, len_max: u32) -> io::Result<Vec<u8>> {
    let len = stream.read_u32_le().await?;
    if len > len_max {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut bytes = Vec::with_capacity(len.min(RESERVED_LEN_MAX) as usize);
    stream.take(len.into()).read_to_end(&mut bytes).await?;
    if bytes.len() == len as usize {
        Ok(bytes)
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

//! Reads and writes of a socket that wait for a limited time, and can then be repeated.
//!
//! On Unix, the timeouts of the socket do that. On Windows, a call that meets such a timeout can
//! lose bytes, and Microsoft says to close the connection afterwards (`SO_RCVTIMEO` and
//! `SO_SNDTIMEO` in the documentation of Winsock). So there the socket never blocks, and the thread
//! waits in `WSAPoll`.

use std::io::{self, Read};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

/// What a call on a socket does.
#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Read,
    Write,
}

/// A socket whose calls fail with `WouldBlock` if nothing can be transferred within a timeout.
pub(crate) struct TimedSocket {
    tcp: Arc<TcpStream>,
    #[cfg(windows)]
    timeout: rustix::event::Timespec,
}

#[cfg(unix)]
impl TimedSocket {
    pub(crate) fn new(tcp: Arc<TcpStream>, timeout: Duration) -> io::Result<Self> {
        tcp.set_read_timeout(Some(timeout))?;
        tcp.set_write_timeout(Some(timeout))?;
        Ok(Self { tcp })
    }

    /// Makes one read or write, which may wait for the timeout.
    pub(crate) fn transfer(
        &self,
        _direction: Direction,
        mut call: impl FnMut(&TcpStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        call(&self.tcp)
    }

    /// Reads bytes that have arrived, without waiting.
    pub(crate) fn read_available(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.tcp.set_nonblocking(true)?;
        let result = (&*self.tcp).read(buffer);
        self.tcp.set_nonblocking(false)?;
        result
    }
}

#[cfg(windows)]
impl TimedSocket {
    pub(crate) fn new(tcp: Arc<TcpStream>, timeout: Duration) -> io::Result<Self> {
        tcp.set_nonblocking(true)?;
        let timeout = timeout.try_into().map_err(io::Error::other)?;
        Ok(Self { tcp, timeout })
    }

    pub(crate) fn transfer(
        &self,
        direction: Direction,
        mut call: impl FnMut(&TcpStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        use rustix::event::{PollFd, PollFlags, poll};
        match call(&self.tcp) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return result,
        }
        let flags = match direction {
            Direction::Read => PollFlags::IN,
            Direction::Write => PollFlags::OUT,
        };
        poll(&mut [PollFd::new(&*self.tcp, flags)], Some(&self.timeout))?;
        call(&self.tcp)
    }

    pub(crate) fn read_available(&self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self.tcp).read(buffer)
    }
}

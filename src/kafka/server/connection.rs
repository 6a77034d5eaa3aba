//! One connection: it reads frames, lets [`apis`] answer them, and writes the responses in order.
//!
//! A connection has one thread, which blocks. Whatever a client does wrong closes only its own
//! connection, and every wait for the client has a deadline.

use crate::Result;
use crate::kafka::server::apis::{self, PendingResponse, Request};
use crate::kafka::server::call::{Login, Session};
use crate::kafka::server::shares::Principal;
use crate::kafka::server::socket::{Direction, TimedSocket};
use crate::kafka::server::tls::ServerTls;
use crate::kafka::server::wire::LENGTH_LEN;
use crate::sys::certificate;
use rustls::{ServerConnection, StreamOwned};
use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// The most produce requests that wait for their syncs at a time. Clients send up to five ahead.
const PIPELINED_MAX: usize = 16;

/// The time that a client has from connecting until it has logged in and sent a request.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The time in which a request has to arrive once it has begun, or a response has to be taken.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a waiting thread checks its deadline, and whether client and server are still there.
///
/// On Windows, shutting a socket down does not end a wait that has begun.
const CHECK_INTERVAL: Duration = Duration::from_secs(if cfg!(windows) { 1 } else { 5 });

const READ_BUFFER_LEN: usize = 8 << 10;

/// Serves a client until it leaves, breaks a rule, or the server is closed.
///
/// `admit` is called when the client has logged in, and can refuse the client.
pub(crate) fn serve(
    tcp: Arc<TcpStream>,
    session: Arc<Session>,
    admit: &dyn Fn() -> Result<()>,
) -> Result<()> {
    let options = &session.service.options;
    let check_interval = CHECK_INTERVAL.min(options.idle_max / 2);
    tcp.set_nodelay(true)?;
    let login_deadline = Instant::now() + LOGIN_TIMEOUT.min(options.idle_max);
    let socket = Socket {
        tcp: TimedSocket::new(tcp, check_interval)?,
        session: session.clone(),
        deadline: login_deadline,
        reading: Reading::Wait,
    };
    let tls = session.port.tls.lock().clone();
    let stream = match &tls {
        Some(tls) => Stream::Tls(Box::new(shake_hands(tls.accept()?, socket)?)),
        None => Stream::Plain(socket),
    };
    let mut connection = Connection {
        session,
        tls,
        stream: BufReader::with_capacity(READ_BUFFER_LEN, stream),
        incoming: Incoming::default(),
        pending: VecDeque::new(),
        signal: Arc::new(Signal {
            thread: thread::current(),
            is_set: AtomicBool::new(false),
        }),
        login_deadline: Some(login_deadline),
        check_interval,
    };
    connection.run(admit)
}

/// Performs the handshake of TLS. A client with a certificate is logged in afterwards.
fn shake_hands(
    mut tls: ServerConnection,
    mut socket: Socket,
) -> Result<StreamOwned<ServerConnection, Socket>> {
    let session = socket.session.clone();
    while tls.is_handshaking() {
        tls.complete_io(&mut socket).map_err(|error| {
            let cause = error.get_ref().and_then(|it| it.downcast_ref());
            if let Some(rustls::Error::InvalidCertificate(_)) = cause {
                session.note_failed_login(None);
            }
            connection_error(error)
        })?;
    }
    if let Some(certificate) = tls.peer_certificates().and_then(<[_]>::first) {
        let name = certificate::common_name(certificate);
        let user = name
            .inspect_err(|_| session.note_failed_login(None))?
            .into();
        session.note_login(&user, "certificate");
        *session.login.lock() = Login::Done(Some(user));
    }
    Ok(StreamOwned::new(tls, socket))
}

struct Connection {
    session: Arc<Session>,
    /// What has last checked the client's certificate, if it has one.
    tls: Option<ServerTls>,
    stream: BufReader<Stream>,
    incoming: Incoming,
    /// In the order of the requests. If there are several, all are produce requests.
    pending: VecDeque<PendingResponse>,
    signal: Arc<Signal>,
    /// `None` once the client has logged in and sent a request.
    login_deadline: Option<Instant>,
    check_interval: Duration,
}

/// The part of the next request that has arrived.
#[derive(Default)]
struct Incoming {
    /// The length and the API key, which decide how much memory the request may take.
    prefix: [u8; LENGTH_LEN + 2],
    prefix_len: usize,
    /// Allocated when the prefix is complete.
    request: Option<Request>,
    request_len: usize,
}

/// Whether a read waits for bytes that have not arrived yet.
#[derive(Clone, Copy, PartialEq)]
enum Reading {
    Wait,
    Available,
}

impl Connection {
    fn run(&mut self, admit: &dyn Fn() -> Result<()>) -> Result<()> {
        let waker = Waker::from(self.signal.clone());
        let mut is_admitted = false;
        loop {
            if !is_admitted && self.session.is_logged_in() {
                admit()?;
                is_admitted = true;
            }
            // The appends of further requests can share the sync that the earlier ones wait for.
            // Any other request has to see what the earlier ones did.
            let reading = match self.pending.back() {
                None => Reading::Wait,
                Some(last) if last.is_produce && self.pending.len() < PIPELINED_MAX => {
                    Reading::Available
                }
                Some(_) => {
                    self.send_first(&waker)?;
                    continue;
                }
            };
            match self.read_request(reading) {
                Ok(Some(request)) => {
                    if !request.is_produce() {
                        self.send_all(&waker)?;
                    }
                    if let Err(error) = self.ensure_user_exists() {
                        return self.send_all(&waker).and(Err(error));
                    }
                    let response = apis::begin(&self.session, request, &waker);
                    self.pending.push_back(response);
                }
                Ok(None) => self.send_first(&waker)?,
                Err(error) => return self.send_all(&waker).and(Err(error)),
            }
            while self.pending.front_mut().is_some_and(|it| it.poll(&waker)) {
                self.send_first(&waker)?;
            }
        }
    }

    /// Fails if the user, or the authority of its certificate, was removed since the login.
    fn ensure_user_exists(&mut self) -> Result<()> {
        let Principal::User(user) = self.session.principal() else {
            return Ok(());
        };
        let chain = match self.stream.get_ref() {
            Stream::Tls(stream) => stream.conn.peer_certificates(),
            Stream::Plain(_) => None,
        };
        let exists = match chain {
            None => self.session.service.users.exists(&user),
            Some(chain) => {
                let present = self.session.port.tls.lock().clone();
                let checked = std::mem::replace(&mut self.tls, present);
                let both = self.tls.as_ref().zip(checked);
                both.is_some_and(|(present, checked)| {
                    present.is_same(&checked) || present.accepts(chain)
                })
            }
        };
        if !exists {
            bail!(
                PermissionDenied,
                "the login of the user {user:?} is no longer valid"
            );
        }
        Ok(())
    }

    /// The next request. `None` only with `Reading::Available`, if it is not complete yet.
    fn read_request(&mut self, reading: Reading) -> Result<Option<Request>> {
        self.socket().reading = reading;
        let options = &self.session.service.options;
        let idle_max = options.idle_max;
        self.set_timeout(idle_max);
        let mut incoming = std::mem::take(&mut self.incoming);
        if !self.continue_request(&mut incoming, reading)? {
            self.incoming = incoming;
            return Ok(None);
        }
        if self.session.is_logged_in() {
            self.login_deadline = None;
        }
        Ok(incoming.request)
    }

    /// Reads more of a request. Returns whether it is complete.
    fn continue_request(&mut self, incoming: &mut Incoming, reading: Reading) -> Result<bool> {
        let Incoming {
            prefix,
            prefix_len,
            request,
            request_len,
        } = incoming;
        if !self.fill(&mut prefix[..LENGTH_LEN], prefix_len)? {
            return Ok(false);
        }
        self.set_timeout(TRANSFER_TIMEOUT);
        if request.is_none() {
            let [length @ .., _, _] = *prefix;
            let len = apis::checked_len(&self.session, i32::from_be_bytes(length))?;
            if !self.fill(prefix, prefix_len)? {
                return Ok(false);
            }
            let [.., high, low] = *prefix;
            *request = self.allocate(len, [high, low], reading)?;
            *request_len = prefix.len() - LENGTH_LEN;
        }
        match request {
            Some(request) => self.fill(&mut request.frame, request_len),
            None => Ok(false),
        }
    }

    /// The memory for a request.
    ///
    /// With `Reading::Available` this does not wait, because the pending requests of this
    /// connection may hold the memory that is missing.
    fn allocate(&mut self, len: usize, key: [u8; 2], reading: Reading) -> Result<Option<Request>> {
        if reading == Reading::Available {
            return Request::allocate(&self.session, len, key, Duration::ZERO);
        }
        loop {
            let request = Request::allocate(&self.session, len, key, self.check_interval)?;
            if request.is_some() {
                return Ok(request);
            }
            self.session.service.ensure_open()?;
            let session = self.session.clone();
            self.socket().ensure_time_is_left().map_err(|_| {
                session.note_limit("memory");
                error!(
                    BufferFull,
                    "a request of {len} bytes has found no room within `memory_bytes_max`"
                )
            })?;
        }
    }

    /// Reads until `filled` has reached the length of `buffer`. Returns whether it has.
    fn fill(&mut self, buffer: &mut [u8], filled: &mut usize) -> Result<bool> {
        while *filled < buffer.len() {
            match self.stream.read(&mut buffer[*filled..]) {
                Ok(0) => return Err(client_has_left()),
                Ok(len) => *filled += len,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(connection_error(error)),
            }
        }
        Ok(true)
    }

    fn send_all(&mut self, waker: &Waker) -> Result<()> {
        while !self.pending.is_empty() {
            self.send_first(waker)?;
        }
        Ok(())
    }

    /// Waits for the oldest pending response, and writes it.
    fn send_first(&mut self, waker: &Waker) -> Result<()> {
        let Some(mut pending) = self.pending.pop_front() else {
            return Ok(());
        };
        let mut next_check = None;
        while !pending.poll(waker) {
            let service = &self.session.service;
            service.ensure_may_respond()?;
            if pending.waits_for_clients {
                service.ensure_open()?;
            }
            let now = Instant::now();
            let check = next_check.get_or_insert(now + self.check_interval);
            if *check <= now {
                *check = now + self.check_interval;
                self.ensure_client_waits()?;
            }
            let until = pending.deadline().map_or(*check, |it| it.min(*check));
            self.signal.wait(until.saturating_duration_since(now));
        }
        let response = pending.finish();
        if let Some(frame) = &response.frame {
            self.set_timeout(TRANSFER_TIMEOUT);
            let stream = self.stream.get_mut();
            let written = stream.write_all(frame).and_then(|()| stream.flush());
            written.map_err(connection_error)?;
        }
        response.close.map_or(Ok(()), Err)
    }

    /// Fails if the client has closed the connection. Its fetch could wait for a long time.
    fn ensure_client_waits(&mut self) -> Result<()> {
        if self.session.service.ensure_open().is_err() {
            // The server reads no more, so it cannot tell.
            return Ok(());
        }
        self.socket().reading = Reading::Available;
        self.set_timeout(TRANSFER_TIMEOUT);
        match self.stream.fill_buf() {
            Ok([]) => Err(client_has_left()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(connection_error(error)),
            _ => Ok(()),
        }
    }

    /// Sets the time for the following reads and writes together.
    fn set_timeout(&mut self, timeout: Duration) {
        /// Longer times could overflow an `Instant`.
        const YEAR: Duration = Duration::from_secs(365 * 86_400);
        let timeout = timeout.min(self.session.service.options.idle_max).min(YEAR);
        let deadline = Instant::now() + timeout;
        self.socket().deadline = self.login_deadline.unwrap_or(deadline);
    }

    fn socket(&mut self) -> &mut Socket {
        match self.stream.get_mut() {
            Stream::Plain(socket) => socket,
            Stream::Tls(stream) => &mut stream.sock,
        }
    }
}

fn client_has_left() -> crate::Error {
    error!(Closed, "the client has closed the connection")
}

/// The usual ways in which a connection ends become `Closed`, which is not worth a warning.
fn connection_error(error: io::Error) -> crate::Error {
    use io::ErrorKind::*;
    match error.kind() {
        UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe | TimedOut => {
            error!(Closed, "{error}")
        }
        _ => error.into(),
    }
}

/// Wakes the thread of a connection.
///
/// It has a flag because a request may park the thread for reasons of its own, which would use up
/// an `unpark`.
struct Signal {
    thread: Thread,
    is_set: AtomicBool,
}

impl Signal {
    /// Returns after a wake-up or the timeout, and sometimes earlier.
    fn wait(&self, timeout: Duration) {
        if !self.is_set.swap(false, Ordering::SeqCst) {
            thread::park_timeout(timeout);
            self.is_set.swap(false, Ordering::SeqCst);
        }
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::SeqCst);
        self.thread.unpark();
    }
}

/// A socket whose calls end at a deadline, however slowly the bytes arrive.
struct Socket {
    tcp: TimedSocket,
    session: Arc<Session>,
    deadline: Instant,
    reading: Reading,
}

impl Socket {
    fn ensure_time_is_left(&self) -> io::Result<()> {
        if Instant::now() >= self.deadline {
            let message = "the client was idle or too slow";
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }
        Ok(())
    }

    /// Repeats a call whenever the socket's own timeout has ended it.
    fn retry(
        &self,
        direction: Direction,
        mut call: impl FnMut(&TcpStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        use io::ErrorKind::*;
        loop {
            match direction {
                Direction::Read => self.session.service.ensure_open()?,
                Direction::Write => self.session.service.ensure_may_respond()?,
            }
            self.ensure_time_is_left()?;
            match self.tcp.transfer(direction, &mut call) {
                Err(error) if matches!(error.kind(), WouldBlock | Interrupted) => {}
                result => return result,
            }
        }
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.reading {
            Reading::Wait => self.retry(Direction::Read, |mut tcp| tcp.read(buffer)),
            Reading::Available => {
                self.session.service.ensure_open()?;
                self.tcp.read_available(buffer)
            }
        }
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry(Direction::Write, |mut tcp| tcp.write(bytes))
    }

    fn write_vectored(&mut self, parts: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.retry(Direction::Write, |mut tcp| tcp.write_vectored(parts))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

enum Stream {
    Plain(Socket),
    Tls(Box<StreamOwned<ServerConnection, Socket>>),
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.read(buffer),
            Self::Tls(stream) => stream.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.write(bytes),
            Self::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.flush(),
            Self::Tls(stream) => stream.flush(),
        }
    }
}

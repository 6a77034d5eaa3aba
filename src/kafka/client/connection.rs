//! One connection to a broker: its socket, its TLS and its login. All calls block.

use crate::kafka::client::errors::{check, check_with};
use crate::kafka::client::options::{ClientOptions, Login};
use crate::kafka::protocol::CLIENT_ID;
use crate::kafka::protocol::scram::{self, ClientLogin};
use crate::kafka::protocol::wire::{self, *};
use crate::{Cause, Error, ErrorKind, Result};
use rustls::{ClientConnection, StreamOwned};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// The largest response to a fetch. Memory is allocated only for the bytes that arrive.
const FETCH_LEN_MAX: usize = 256 << 20;
/// The most bytes of any response that are not records. Decoding can make them 25 times as large.
const FIELDS_LEN_MAX: usize = 16 << 20;

/// What happens if a broker gets a request twice.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Effect {
    /// The request changes nothing.
    None,
    /// The duplicate does no harm.
    Repeatable,
    /// The duplicate fails, or makes a second change.
    Once,
}

/// A request that this client sends.
pub(super) trait Api: RequestResponsePair {
    const VERSION: i16;
    const EFFECT: Effect;
}

macro_rules! apis {
    ($($request:ident $version:literal $effect:ident,)*) => {
        $(impl Api for $request {
            const VERSION: i16 = $version;
            const EFFECT: Effect = Effect::$effect;
        })*
    };
}

// One version of each request, which both annals and Kafka 4.0 have. With later versions of Produce
// and of the requests of transactions, Kafka would expect the protocol of KIP-890.
apis! {
    ApiVersionsRequest              0  None,
    SaslHandshakeRequest            1  None,
    SaslAuthenticateRequest         2  None,
    MetadataRequest                 12 None,
    FindCoordinatorRequest          4  None,

    InitProducerIdRequest           4  Repeatable,
    ProduceRequest                  10 Repeatable,
    FetchRequest                    13 None,
    ListOffsetsRequest              7  None,
    DeleteRecordsRequest            2  Repeatable,

    CreateTopicsRequest             7  Once,
    DeleteTopicsRequest             6  Once,
    CreatePartitionsRequest         3  Once,
    DescribeConfigsRequest          4  None,
    IncrementalAlterConfigsRequest  1  Repeatable,

    ConsumerGroupHeartbeatRequest   1  Repeatable,
    OffsetCommitRequest             9  Repeatable,
    OffsetFetchRequest              9  None,
    ListGroupsRequest               4  None,
    ConsumerGroupDescribeRequest    0  None,
    DescribeGroupsRequest           5  None,
    DeleteGroupsRequest             2  Repeatable,

    AddPartitionsToTxnRequest       3  Repeatable,
    AddOffsetsToTxnRequest          3  Repeatable,
    TxnOffsetCommitRequest          3  Repeatable,
    EndTxnRequest                   3  Repeatable,
    ListTransactionsRequest         0  None,
    DescribeTransactionsRequest     0  None,
}

/// A socket whose reads and writes fail after a deadline.
///
/// The socket timeouts of the operating system restart with each byte, so a broker that sends very
/// slowly could block a call for ever. The deadline is checked below TLS, because TLS keeps reading
/// until it has a whole record.
struct Socket {
    tcp: TcpStream,
    deadline: Instant,
}

impl Socket {
    fn before_deadline(&self) -> io::Result<&TcpStream> {
        if Instant::now() > self.deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(&self.tcp)
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.before_deadline()?.read(buffer)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.before_deadline()?.write(bytes)
    }

    fn write_vectored(&mut self, parts: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.before_deadline()?.write_vectored(parts)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.tcp.flush()
    }
}

trait Stream: Read + Write + Send {
    fn socket(&mut self) -> &mut Socket;
}

impl Stream for Socket {
    fn socket(&mut self) -> &mut Socket {
        self
    }
}

impl Stream for StreamOwned<ClientConnection, Socket> {
    fn socket(&mut self) -> &mut Socket {
        &mut self.sock
    }
}

/// A connection that is ready for requests. It must not be used after an error.
pub(super) struct Connection {
    pub(super) endpoint: Endpoint,
    stream: Box<dyn Stream>,
    /// The longest time for sending one request, or for receiving one response.
    timeout: Duration,
    /// What the broker supports, by API key.
    versions: BTreeMap<i16, RangeInclusive<i16>>,
    /// The correlation ids of the last request and of the last response.
    sent: i32,
    received: i32,
}

impl Connection {
    /// # Errors
    /// `PermissionDenied` if the login or the broker's certificate is refused. `Unavailable` if the
    /// broker does not respond.
    pub(super) fn open(endpoint: &Endpoint, options: &ClientOptions) -> Result<Self> {
        let tcp = connect(endpoint, options.silence_max())
            .map_err(|error| failure(endpoint, ErrorKind::Unavailable, error))?;
        let socket = Socket {
            tcp,
            deadline: Instant::now(),
        };
        let stream: Box<dyn Stream> = match &options.tls {
            Some(tls) => Box::new(StreamOwned::new(tls.connect(&endpoint.host)?, socket)),
            None => Box::new(socket),
        };
        let own_version = ApiVersionsRequest::VERSION..=ApiVersionsRequest::VERSION;
        let mut connection = Self {
            endpoint: endpoint.clone(),
            stream,
            timeout: options.timeout,
            versions: BTreeMap::from([(ApiVersionsRequest::API_KEY.value(), own_version)]),
            sent: 0,
            received: 0,
        };
        let response = connection.call(CLIENT_ID, &ApiVersionsRequest::default())?;
        check(response.error_code)?;
        for api in response.api_keys {
            connection
                .versions
                .insert(api.api_key, api.min_version..=api.max_version);
        }
        if let Some(login) = &options.login {
            let place = format_args!("{} as {}", login.mechanism, login.user).to_string();
            connection.log_in(login).map_err(|error| error.at(place))?;
        }
        Ok(connection)
    }

    fn log_in(&mut self, login: &Login) -> Result<()> {
        let Login {
            mechanism,
            user,
            password,
        } = login;
        let handshake = message!(SaslHandshakeRequest {
            mechanism: mechanism.to_string().into()
        });
        check(self.call(CLIENT_ID, &handshake)?.error_code)?;
        let mut exchange = |token: String| -> Result<Bytes> {
            let request = message!(SaslAuthenticateRequest {
                auth_bytes: token.into()
            });
            let response = self.call(CLIENT_ID, &request)?;
            check_with(response.error_code, &response.error_message)?;
            Ok(response.auth_bytes)
        };
        let Some(hash) = mechanism.scram() else {
            return exchange(format!("\0{user}\0{password}")).map(drop);
        };
        let scram = ClientLogin::new(hash, user, scram::nonce()?);
        let challenge = exchange(scram.first_message())?;
        let Some((proof, expected)) = scram.respond(password, &challenge) else {
            bail!(
                PermissionDenied,
                "the broker's challenge is malformed or too weak"
            );
        };
        if exchange(proof)? != expected.as_bytes() {
            bail!(PermissionDenied, "the broker does not know the password");
        }
        Ok(())
    }

    /// Sends a request, and waits for its response.
    pub(super) fn call<R: Api>(&mut self, client_id: &str, request: &R) -> Result<R::Response> {
        self.send(client_id, request)?;
        self.receive::<R>()
    }

    /// Sends a request. Responses arrive in the order of their requests.
    pub(super) fn send<R: Api>(&mut self, client_id: &str, request: &R) -> Result<()> {
        let versions = self.versions.get(&R::API_KEY.value());
        if !versions.is_some_and(|it| it.contains(&R::VERSION)) {
            return Err(Cause::OldBroker {
                address: self.endpoint.to_string(),
                request: R::NAME,
                version: R::VERSION,
            }
            .into());
        }
        self.sent = self.sent.wrapping_add(1);
        let frame = wire::encode_request(request, R::VERSION, self.sent, client_id)?;
        self.stream.socket().deadline = Instant::now() + self.timeout;
        let written = self
            .stream
            .write_all(&frame)
            .and_then(|()| self.stream.flush());
        written.map_err(|error| self.failure::<R>(error))
    }

    /// Waits for the response to the oldest request in flight.
    pub(super) fn receive<R: Api>(&mut self) -> Result<R::Response> {
        self.received = self.received.wrapping_add(1);
        self.stream.socket().deadline = Instant::now() + self.timeout;
        let frame = self
            .read_frame::<R>()
            .map_err(|error| self.failure::<R>(error))?;
        wire::decode_response(frame, R::VERSION, self.received)
            .map_err(|error| self.failure::<R>(io::Error::other(error)))
    }

    fn read_frame<R: Api>(&mut self) -> io::Result<Bytes> {
        let mut len = [0; LENGTH_LEN];
        self.stream.read_exact(&mut len)?;
        let len = u32::from_be_bytes(len) as usize;
        let too_large = || {
            io::Error::other(format!(
                "the response has {len} bytes, so it is too large or not of Kafka's protocol"
            ))
        };
        let is_fetch = R::API_KEY == FetchRequest::API_KEY;
        if len
            > if is_fetch {
                FETCH_LEN_MAX
            } else {
                FIELDS_LEN_MAX
            }
        {
            return Err(too_large());
        }
        let mut frame = Vec::with_capacity(len.min(1 << 20));
        if (&mut self.stream)
            .take(len as u64)
            .read_to_end(&mut frame)?
            < len
        {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let frame = Bytes::from(frame);
        if len > FIELDS_LEN_MAX {
            let records_len = wire::fetched_records_len(frame.clone()).map_err(io::Error::other)?;
            if len - records_len > FIELDS_LEN_MAX {
                return Err(too_large());
            }
        }
        Ok(frame)
    }

    fn failure<R: Api>(&self, error: io::Error) -> Error {
        let kind = match R::EFFECT {
            Effect::None => ErrorKind::Unavailable,
            Effect::Repeatable | Effect::Once => ErrorKind::OutcomeUnknown,
        };
        failure(&self.endpoint, kind, error)
    }

    /// Whether the broker has neither closed this idle connection nor sent anything.
    pub(super) fn is_alive(&mut self) -> bool {
        let socket = &self.stream.socket().tcp;
        let peeked = socket
            .set_nonblocking(true)
            .and_then(|()| socket.peek(&mut [0]));
        peeked.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            && socket.set_nonblocking(false).is_ok()
    }
}

fn connect(endpoint: &Endpoint, timeout: Duration) -> io::Result<TcpStream> {
    let mut result = Err(io::Error::other("the host has no address"));
    for address in (&*endpoint.host, endpoint.port).to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, timeout));
    }
    let socket = result?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    Ok(socket)
}

fn failure(endpoint: &Endpoint, kind: ErrorKind, error: io::Error) -> Error {
    let of_tls = error.get_ref().and_then(|it| it.downcast_ref());
    let (kind, problem) = match (error.kind(), of_tls) {
        (_, Some(rustls::Error::InvalidCertificate(_))) => {
            (ErrorKind::PermissionDenied, "is not trusted")
        }
        (io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut, _) => {
            return Error::new(kind, format!("{endpoint} has not responded in time"));
        }
        (io::ErrorKind::UnexpectedEof, _) => {
            return Error::new(kind, format!("{endpoint} has closed the connection"));
        }
        _ => (kind, "cannot be reached"),
    };
    Error::with_source(kind, format_args!("{endpoint} {problem}"), error)
}

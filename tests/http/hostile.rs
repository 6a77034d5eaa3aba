//! Clients that try to read what they should not, or to use up the server.

use crate::support::delay::{be_slow, pace};
use crate::support::wait::wait_until;
use crate::{TIMEOUT, broker, exchange, mount, request, serve, spawn_server};
use annals::http::{Console, Host};
use annals::{Broker, Record, TopicOptions};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

const SHORT: Duration = Duration::from_millis(300);
const GET_TOPICS: &str = "GET /topics HTTP/1.1\r\nhost: localhost\r\n";

fn serve_alone(broker: Broker, client_timeout: Duration) -> SocketAddr {
    let console = Console::new(broker).client_timeout(client_timeout);
    spawn_server(async |listener| match console.serve(listener).await {})
}

fn send(address: SocketAddr, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    stream
}

/// Returns what the server sends until it closes the connection.
fn read_until_closed(mut stream: TcpStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Err(error) = stream.read_to_end(&mut bytes) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "it stays open");
    }
    bytes
}

fn read_status(stream: &mut TcpStream) -> u16 {
    let mut start = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut start).unwrap();
    str::from_utf8(&start[9..]).unwrap().parse().unwrap()
}

/// A broker whose topic "large" has one record of this size.
fn with_large_record(len: usize) -> Broker {
    let broker = broker();
    let options = TopicOptions::new().batch_bytes_max(64 << 20);
    let log = broker
        .create_topic("large", options)
        .unwrap()
        .partition(0)
        .unwrap();
    log.append([Record::new(&vec![b'x'; len])]).wait().unwrap();
    broker
}

#[test]
fn only_known_hosts_are_answered() {
    let console = Console::new(broker()).allow_host("Logs.Example".parse().unwrap());
    let address = mount(console.router());
    let status = |target: &str, headers: &str| {
        exchange(address, &format!("GET {target} HTTP/1.1\r\n{headers}")).0
    };
    let known = [
        "localhost",
        "LOCALHOST.:80",
        "10.0.0.1:8470",
        "[::1]",
        "[::1]:1",
        "logs.example:443",
        "",
    ];
    for host in known {
        assert_eq!(
            status("/log/topics", &format!("host: {host}\r\n")),
            200,
            "{host}"
        );
    }
    assert_eq!(status("/log/topics", ""), 200);
    for host in [
        "attacker.example",
        "localhost.attacker.example",
        "127.0.0.1.attacker.example:80",
        "evillogs.example",
        "localhost:80@attacker.example",
        "[attacker.example]",
        "löcalhost",
        "localhost\r\nhost: attacker.example",
    ] {
        assert_eq!(
            status("/log/topics", &format!("host: {host}\r\n")),
            403,
            "{host}"
        );
    }
    assert_eq!(
        status("http://attacker.example/log/topics", "host: localhost\r\n"),
        403
    );
    for path in [
        "", "/groups", "/health", "/records", "/scan", "/content", "/metrics",
    ] {
        let head = format!("GET /log{path}?topic=orders HTTP/1.1\r\nhost: attacker.example\r\n");
        let (status, body) = exchange(address, &head);
        assert!(
            status == 403 && body.contains("--allow-host"),
            "{path}: {body}"
        );
    }
}

#[test]
fn all_hosts_can_be_allowed_and_the_routes_of_the_host_program_are_left_alone() {
    let foreign = |address, path| {
        exchange(
            address,
            &format!("GET /log/{path} HTTP/1.1\r\nhost: other.example\r\n"),
        )
        .0
    };
    let console = Console::new(broker());
    let own = axum::routing::get(async || "own");
    assert_eq!(
        foreign(mount(console.clone().router().route("/own", own)), "own"),
        200
    );
    assert_eq!(
        foreign(
            mount(console.allow_host("*".parse().unwrap()).router()),
            "topics"
        ),
        200
    );
    for wrong in ["", "logs.example:80", "http://logs.example", "*.example"] {
        assert!(wrong.parse::<Host>().is_err(), "{wrong}");
    }
}

#[test]
fn a_browser_may_not_run_or_share_the_content_of_a_record() {
    let head = "GET /log/content?topic=orders&partition=1&offset=0 HTTP/1.0\r\n\r\n";
    let response = String::from_utf8(read_until_closed(send(serve(&broker()), head))).unwrap();
    for header in [
        "content-type: application/octet-stream",
        "x-content-type-options: nosniff",
        "cross-origin-resource-policy: same-origin",
        "content-security-policy: default-src 'none'; script-src 'self';",
    ] {
        assert!(response.contains(header), "{response}");
    }
}

#[test]
fn silent_idle_and_trickling_clients_are_disconnected() {
    let address = serve_alone(broker(), SHORT);
    assert_eq!(read_until_closed(send(address, "")), b"");
    let idle = send(address, &format!("{GET_TOPICS}\r\n"));
    assert!(read_until_closed(idle).starts_with(b"HTTP/1.1 200"));
    for start in ["x-slow: ", "content-length: 1000000\r\n\r\n"] {
        let mut trickling = send(address, &format!("{GET_TOPICS}{start}"));
        let began = Instant::now();
        while trickling.write_all(b"x").is_ok() {
            assert!(began.elapsed() < TIMEOUT, "it stays open");
            be_slow(SHORT / 10);
        }
    }
}

#[test]
fn a_client_that_keeps_asking_stays_connected() {
    let timeout = Duration::from_secs(2);
    let mut stream = send(serve_alone(broker(), timeout), "");
    for _ in 0..12 {
        write!(stream, "{GET_TOPICS}\r\n").unwrap();
        pace(timeout / 10);
    }
    write!(stream, "{GET_TOPICS}connection: close\r\n\r\n").unwrap();
    let responses = String::from_utf8(read_until_closed(stream)).unwrap();
    assert_eq!(responses.matches("HTTP/1.1 200").count(), 13);
}

#[test]
fn a_client_that_does_not_read_its_responses_is_disconnected() {
    let address = serve_alone(with_large_record(1_000_000), SHORT);
    let get = "GET /content?topic=large&partition=0&offset=0 HTTP/1.1\r\n\r\n";
    let mut stream = send(address, &get.repeat(100));
    // Unlike a read, a write shows that the connection is closed without helping the server.
    wait_until("the connection is closed", || {
        stream.write_all(b"\r\n").is_err()
    });
    assert!(read_until_closed(stream).len() < 50_000_000);
}

#[test]
fn a_huge_request_head_is_refused() {
    let head = format!("{GET_TOPICS}x-large: {}", "x".repeat(70_000));
    let mut stream = send(serve_alone(broker(), 2 * TIMEOUT), "");
    // The server may close the connection before all is written.
    let _ = stream.write_all(head.as_bytes());
    assert_eq!(read_status(&mut stream), 431);
}

#[test]
fn idle_connections_neither_pile_up_nor_lock_others_out() {
    let address = serve_alone(broker(), 2 * TIMEOUT);
    let idle: Vec<_> = (0..150).map(|_| send(address, "GET /")).collect();
    assert_eq!(exchange(address, GET_TOPICS).0, 200);
    let is_open = |mut stream: &TcpStream| {
        stream.set_nonblocking(true).unwrap();
        (stream.read(&mut [0])).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    let open_count = || idle.iter().filter(|stream| is_open(stream)).count();
    // The response may arrive before the last connection is seen to be closed.
    wait_until("connections are closed", || open_count() <= 63);
    assert_eq!(open_count(), 63);
}

#[test]
fn unread_responses_take_limited_memory_in_a_host_program() {
    let address = serve(&with_large_record(30 << 20));
    let get = "GET /log/content?topic=large&partition=0&offset=0 HTTP/1.1\r\n\r\n";
    let mut stalled = Vec::new();
    for expected in [200, 200, 200, 200, 503] {
        let mut stream = send(address, get);
        assert_eq!(read_status(&mut stream), expected);
        stalled.push(stream);
    }
    assert_eq!(request(address, "/metrics").0, 200);
    drop(stalled);
    wait_until("the memory is released", || {
        read_status(&mut send(address, get)) == 200
    });
}

#[test]
fn a_flood_of_requests_takes_few_threads_and_a_short_queue_in_a_host_program() {
    let app = annals::http::router(broker());
    let threads = Arc::new(AtomicUsize::new(0));
    let counter = threads.clone();
    let (release, released) = crossbeam_channel::unbounded::<()>();
    // Each blocking thread hangs at its start, as it would on a disk that does not answer.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .on_thread_start(move || {
            counter.fetch_add(1, Relaxed);
            let _ = released.recv();
        })
        .build()
        .unwrap();
    let listener = runtime
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || runtime.block_on(async { axum::serve(listener, app).await }));

    let get = format!("{GET_TOPICS}\r\n");
    let mut clients: Vec<_> = (0..260).map(|_| send(address, &get)).collect();
    let is_answered = |stream: &TcpStream| {
        stream.set_nonblocking(true).unwrap();
        let is_answered = stream.peek(&mut [0]).is_ok();
        stream.set_nonblocking(false).unwrap();
        is_answered
    };
    wait_until("requests are refused", || {
        threads.load(Relaxed) >= 4 && clients.iter().filter(|it| is_answered(it)).count() >= 4
    });
    assert_eq!(threads.load(Relaxed), 4);
    drop(release);
    let statuses: Vec<_> = clients.iter_mut().map(read_status).collect();
    let count = |wanted| statuses.iter().filter(|status| **status == wanted).count();
    assert_eq!((count(200), count(503)), (256, 4));
}

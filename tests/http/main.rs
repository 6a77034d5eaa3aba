//! `annals::http`: its routes, its defences, and the console in a real browser.

mod browser;
#[cfg(feature = "cluster")]
mod cluster;
mod console;
mod hostile;
mod routes;
#[path = "../support/mod.rs"]
mod support;

use annals::disk::{Fault, Operation, SimDisk};
use annals::{Broker, Clock, Header, Maintenance, Record, Timestamp, TopicOptions, http};
use serde_json::Value;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// A test fails when it has waited this long for something.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a server on a free port, in a thread of its own.
fn spawn_server(run: impl AsyncFnOnce(tokio::net::TcpListener) + Send + 'static) -> SocketAddr {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async { run(tokio::net::TcpListener::from_std(listener).unwrap()).await });
    });
    address
}

/// Serves the routes below `/log`, as a host program does.
fn mount(router: axum::Router) -> SocketAddr {
    let app = axum::Router::new().nest("/log", router);
    spawn_server(async |listener| axum::serve(listener, app).await.unwrap())
}

fn serve(broker: &Broker) -> SocketAddr {
    mount(http::router(broker.clone()))
}

fn request(address: SocketAddr, path: &str) -> (u16, String) {
    let path = path.replace("/?", "?");
    exchange(
        address,
        &format!("GET /log{path} HTTP/1.1\r\nhost: localhost\r\n"),
    )
}

/// Sends a request line and headers. Returns the status and the body of the response.
fn exchange(address: SocketAddr, head: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
        .write_all(format!("{head}connection: close\r\n\r\n").as_bytes())
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (
        head.split(' ').nth(1).unwrap().parse().unwrap(),
        body.to_owned(),
    )
}

fn json(address: SocketAddr, path: &str) -> Value {
    let (status, body) = request(address, path);
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).unwrap()
}

/// A record that would change the page if it became a part of it.
const SCRIPT: &str =
    "<script>document.title='broken'</script><img src=x onerror=\"document.title='broken'\">";

fn broker() -> Broker {
    let broker = Broker::options().open_in_memory().unwrap();
    let orders = broker
        .create_topic("orders", TopicOptions::new().partitions(2))
        .unwrap();
    for number in 0..100 {
        let (text, headers) = (number.to_string(), [Header::new("shop", "Ulm")]);
        orders
            .partition(0)
            .unwrap()
            .append([Record::new(&text).key("alice").headers(&headers)])
            .wait()
            .unwrap();
    }
    // The page shows the latest ones first.
    let later = Timestamp::from_millis(4_000_000_000_000);
    orders
        .partition(1)
        .unwrap()
        .append([Record::new(SCRIPT).timestamp(later)])
        .wait()
        .unwrap();
    broker
        .reset_group_offsets("billing", [(("orders", 0), 58)])
        .unwrap();
    broker
}

/// A broker on a simulated disk whose syncs take 3 ms. The partition orders-1 has stopped after a
/// failed sync, and the files of the deleted records of orders-0 cannot be removed.
fn failing_broker() -> (Broker, SimDisk) {
    let clock = Clock::manual(Timestamp::from_millis(1_800_000_000_000));
    let disk = SimDisk::new(1);
    let options = Broker::options()
        .clock(clock.clone())
        .maintenance(Maintenance::Manual);
    let broker = options.open_in(disk.root()).unwrap();
    let options = TopicOptions::new().partitions(2).segment_bytes_max(4096);
    let orders = broker.create_topic("orders", options).unwrap();
    let [first, second] = [0, 1].map(|number| orders.partition(number).unwrap());
    disk.on_sync(move || clock.advance(Duration::from_millis(3)));
    for log in [&first, &first, &first, &second] {
        log.append([Record::new(&[b'x'; 3000])]).wait().unwrap();
    }
    disk.inject(Fault::new(Operation::Remove).forever());
    // The records are deleted, whether or not the caller hears about their files.
    let _ = first.delete_records(2);
    disk.inject(Fault::new(Operation::Sync));
    second.append([Record::new("lost")]).wait().unwrap_err();
    (broker, disk)
}

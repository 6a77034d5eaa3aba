//! A web server and a worker talk over topics. The worker dies in the middle, and still each
//! booking gets one answer and a seat of its own.
//!
//!     cargo run -p messaging

use annals::streams::Output;
use annals::{
    Broker, Producer, RecordBuf, RecordRef, RecordStream, Result, StartAt, Topic, TopicOptions,
};
use axum::extract::{Path, State};
use axum::{Router, http::StatusCode, routing::post};
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

const CLIENTS: usize = 8;
/// The bookings of each client.
const BOOKINGS: usize = 50;
static ANSWERED: AtomicUsize = AtomicUsize::new(0);

/// The web server: sends each booking to the worker, and waits for the reply with the same id.
struct Server {
    producer: Producer,
    bookings: Topic,
    waiting: Mutex<HashMap<String, oneshot::Sender<String>>>,
}

async fn book(
    State(server): State<Arc<Server>>,
    Path(flight): Path<String>,
) -> Result<String, StatusCode> {
    let id = format!("{:032x}", fastrand::u128(..));
    let (sender, reply) = oneshot::channel();
    server.waiting.lock().unwrap().insert(id.clone(), sender);
    let booking = RecordBuf::new("one seat").key(&flight).header("id", &id);
    let result = match server.producer.send(&server.bookings, booking) {
        Ok(_) => tokio::time::timeout(Duration::from_secs(30), reply)
            .await
            .map_err(|_| StatusCode::GATEWAY_TIMEOUT),
        Err(_) => {
            // After an error, the producer refuses records until a flush has returned that error.
            let _ = server.producer.flush().await;
            Err(StatusCode::SERVICE_UNAVAILABLE)
        }
    };
    server.waiting.lock().unwrap().remove(&id);
    result?.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
}

/// Hands each reply to the request that waits for it.
async fn deliver(server: Arc<Server>, mut replies: RecordStream) -> Result<()> {
    while let Some(reply) = replies.next().await {
        let reply = reply?;
        let id = String::from_utf8_lossy(reply.header("id").unwrap_or_default());
        // A reply that nobody waits for came too late.
        if let Some(sender) = server.waiting.lock().unwrap().remove(&*id) {
            let _ = sender.send(String::from_utf8_lossy(reply.value()).into_owned());
        }
        reply.ack();
    }
    Ok(())
}

/// Gives out the seats of a flight. The process keeps the state of each flight, also across a
/// crash.
fn give_seat(seats_taken: &mut u32, booking: &RecordRef<'_>, output: &mut Output<'_>) {
    *seats_taken += 1;
    // The id goes back with the reply.
    let id = booking.header("id").unwrap_or_default();
    let reply = RecordBuf::new(format!("seat {seats_taken}"));
    output.send("replies", reply.header("id", id));
}

/// Works until this many bookings are answered, and then ends as in a crash: what was not saved
/// will be done again.
fn work(broker: &Broker, answered_max: usize) -> Result<()> {
    // Replies wait for the next checkpoint, so there is one every 5 ms.
    let process = broker
        .process("seats")
        .from(["bookings"])
        .checkpoint_every(Duration::from_millis(5));
    let mut process = process.build(give_seat)?;
    while ANSWERED.load(Ordering::Relaxed) < answered_max {
        process.poll(Duration::from_millis(100))?;
    }
    Ok(())
}

/// A client that books seats of a flight by HTTP.
fn buy(url: &str) -> Vec<String> {
    let book = |_| {
        let mut reply = ureq::post(url).send_empty().expect("the server replies");
        ANSWERED.fetch_add(1, Ordering::Relaxed);
        format!(
            "{url} {}",
            reply
                .body_mut()
                .read_to_string()
                .expect("the reply is a text")
        )
    };
    (0..BOOKINGS).map(book).collect()
}

fn main() -> Result<()> {
    let directory = std::env::temp_dir().join(format!("annals-messaging-{}", std::process::id()));
    let broker = Broker::open(&directory)?;
    let bookings = broker.ensure_topic("bookings", TopicOptions::new().partitions(2))?;
    let replies = broker.ensure_topic("replies", TopicOptions::new().partitions(2))?;
    let replies = broker
        .consumer()
        .assign([(&replies, 0), (&replies, 1)])
        .start_at(StartAt::Latest)
        .stream()?;

    let server = Arc::new(Server {
        producer: broker.producer().build()?,
        bookings,
        waiting: Mutex::default(),
    });
    let runtime = tokio::runtime::Runtime::new()?;
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
    let flights = ["AA1141", "UA1545"].map(|flight| {
        format!(
            "http://{}/{flight}",
            listener.local_addr().expect("it listens")
        )
    });
    runtime.spawn(deliver(server.clone(), replies));
    runtime.spawn(async {
        axum::serve(
            listener,
            Router::new()
                .route("/{flight}", post(book))
                .with_state(server),
        )
        .await
    });

    let clients: Vec<_> = flights
        .iter()
        .cycle()
        .take(CLIENTS)
        .cloned()
        .map(|url| thread::spawn(move || buy(&url)))
        .collect();
    work(&broker, CLIENTS * BOOKINGS / 2)?;
    println!("the worker has died, and another one takes over");
    work(&broker, CLIENTS * BOOKINGS)?;
    let seats: BTreeSet<_> = clients
        .into_iter()
        .flat_map(|client| client.join().expect("the client has panicked"))
        .collect();
    println!("{} bookings have got a seat each", seats.len());
    let expected = flights
        .iter()
        .flat_map(|url| (1..=CLIENTS * BOOKINGS / 2).map(move |seat| format!("{url} seat {seat}")));
    assert_eq!(seats, expected.collect());
    broker.close()?;
    Ok(std::fs::remove_dir_all(directory)?)
}

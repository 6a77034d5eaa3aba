//! A billing service on tokio: typed events, retries, dead letters and a graceful shutdown.
//!
//! `cargo run --example service` bills a few orders in memory, and ends after a second. With a
//! directory as its argument, it bills the orders in that broker until it gets SIGTERM, or Ctrl-C on
//! Windows.

use annals::{Broker, Result, TopicOptions};
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};
use std::time::Duration;

#[derive(Serialize, Deserialize)]
struct Order {
    id: u64,
    cents: u64,
}

/// Bills up to 16 orders at a time.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<()> {
    tracing_subscriber::fmt().init();
    #[cfg(unix)]
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut terminate = tokio::signal::windows::ctrl_c()?;
    let directory = std::env::args().nth(1);
    let broker = match &directory {
        Some(directory) => Broker::open(directory)?,
        None => Broker::options().open_in_memory()?,
    };
    let orders = broker.ensure_topic("orders", TopicOptions::new().partitions(3))?;
    let orders = orders.typed::<Order>();
    let failed = broker.ensure_topic("orders-failed", TopicOptions::new())?;

    let billing = broker.consumer().group("billing").events(&orders)?;
    let mut billing = billing
        .retries(3, Duration::from_millis(10))
        .dead_letters(&failed)
        .stop_on(async move { terminate.recv().await });

    if directory.is_none() {
        let producer = broker.producer().build()?;
        for (id, cents) in (1..).zip([4200, 0, 1999, 250_000, 990]) {
            producer.send_event(&orders, id.to_string(), &Order { id, cents })?;
        }
        producer.flush().await?;
        billing = billing.stop_on(tokio::time::sleep(Duration::from_secs(1)));
    }

    let work = (&mut billing).try_for_each_concurrent(16, async |order| {
        tokio::time::sleep(Duration::from_millis(order.id % 5)).await; // calls the bank
        match order.cents {
            0 => order.reject("there is nothing to pay"),
            100_000.. => order.retry("the bank refuses so much"),
            _ if order.id % 3 == 0 && order.attempt() == 1 => order.retry("the bank is busy"),
            cents => {
                tracing::info!(id = order.id, cents, "charged");
                order.ack();
            }
        }
        Ok(())
    });
    work.await?; // ends after the signal, when all orders that have begun are finished
    billing.close_async().await?;
    broker.close_async().await
}

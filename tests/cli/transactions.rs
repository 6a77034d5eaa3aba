//! `annals transaction`, on a directory and on a running broker.

use crate::commands::objects;
use crate::errors::refused;
use crate::process::{Run, run, tool, with_topic};
use annals::kafka::KafkaServer;
use annals::{Broker, ErrorKind, Record, Result};
use serde_json::{Value, json};

/// The id, the state and the partitions of each transaction that `transaction list` has printed.
fn listed(run: Run) -> Vec<Value> {
    let rows = objects(&run.ok()).remove(0);
    let summary = |row: &Value| json!([row["id"], row["state"], row["partitions"]]);
    rows.as_array().unwrap().iter().map(summary).collect()
}

#[test]
fn an_open_transaction_is_listed_and_aborted_at_a_running_broker() -> Result<()> {
    let (_dir, data) = with_topic("orders");
    let broker = Broker::open(&data)?;
    let server = KafkaServer::bind(&broker, "127.0.0.1:0")?;
    let remote = |args: &str| -> Run {
        let mut command = tool(&format!("{args} --bootstrap {}", server.address()));
        command.output().unwrap().into()
    };
    let options = broker.transactional_producer("till").buffer_bytes(0);
    let mut producer = options.build()?;
    let mut transaction = producer.begin()?;
    transaction.send(&broker.topic("orders")?, Record::new("42"))?;

    let (list, expected) = (
        "transaction list --format json",
        [json!(["till", "open", ["orders-0"]])],
    );
    assert_eq!(listed(run(&data, list)), expected);
    assert_eq!(listed(remote(list)), expected);
    refused("no-transaction", remote("transaction abort other"));
    remote("transaction abort till").ok();
    assert!(listed(remote(list)).is_empty());
    assert_eq!(transaction.commit().unwrap_err().kind(), ErrorKind::Fenced);
    Ok(())
}

#[test]
fn a_transaction_with_the_offset_of_a_group_is_named_as_the_obstacle() -> Result<()> {
    let (_dir, data) = with_topic("orders");
    let broker = Broker::open(&data)?;
    let server = KafkaServer::bind(&broker, "127.0.0.1:0")?;
    let options = broker.consumer().group("g").assign([("orders", 0)]);
    let consumer = options.build()?;
    let options = broker.transactional_producer("till").buffer_bytes(0);
    let mut producer = options.build()?;
    let mut transaction = producer.begin()?;
    transaction.send_positions(&consumer)?;
    transaction.send(&broker.topic("orders")?, Record::new("42"))?;
    for args in [
        "group reset g orders --to earliest",
        "consume orders --group g",
    ] {
        let mut command = tool(&format!("{args} --bootstrap {}", server.address()));
        refused("held-offset", command.output().unwrap().into());
    }
    Ok(())
}

#[test]
fn a_hanging_transaction_is_listed_and_aborted() -> Result<()> {
    let (_dir, data) = with_topic("orders");
    let broker = Broker::open(&data)?;
    let orders = broker.topic("orders")?;
    let options = broker.transactional_producer("till").buffer_bytes(0);
    let mut producer = options.build()?;
    let mut transaction = producer.begin()?;
    transaction.send(&orders, Record::new("never committed"))?;
    orders.partition(0)?.append([Record::new("later")]).wait()?;
    broker.close()?;
    std::fs::remove_dir_all(data.join("__annals.transactions"))?;

    let list = "transaction list --format json";
    let hanging = json!([null, "hanging", ["orders-0"]]);
    assert_eq!(listed(run(&data, list)), [hanging]);
    let aborted = run(&data, "transaction abort --hanging --log off").ok();
    assert_eq!(aborted, "aborted 1 hanging transaction\n");
    assert!(listed(run(&data, list)).is_empty());
    assert_eq!(run(&data, "consume orders").ok(), "later\n");
    Ok(())
}

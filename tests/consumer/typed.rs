//! Typed events, and records that own their bytes.

use super::*;
use annals::{AsRecord, Format, Header, OwnedRecord, RecordBuf, Table};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::error::Error;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    customer: String,
    cents: u64,
}

fn order(cents: u64) -> Order {
    let customer = "alice".to_owned();
    Order { customer, cents }
}

struct Cbor;

impl<T: Serialize + DeserializeOwned> Format<T> for Cbor {
    fn encode(&self, event: &T) -> Result<Vec<u8>, Box<dyn Error + Send + Sync>> {
        let mut value = Vec::new();
        ciborium::into_writer(event, &mut value)?;
        Ok(value)
    }

    fn decode(&self, value: &[u8]) -> Result<T, Box<dyn Error + Send + Sync>> {
        Ok(ciborium::from_reader(value)?)
    }
}

fn read_all(topic: &Topic) -> Vec<OwnedRecord> {
    let reader = topic.partition(0).unwrap().read(0);
    let reader = reader.level(Durability::Written);
    reader.flat_map(Result::unwrap).collect()
}

fn parts(record: impl AsRecord) -> RecordBuf {
    record.with_record(|record| RecordBuf::from(*record))
}

#[test]
fn an_event_comes_back_in_each_format() -> annals::Result<()> {
    let broker = manual();
    let (topic, producer) = (topic(&broker, 1), broker.producer().build()?);
    let (json, cbor) = (topic.typed::<Order>(), topic.typed_with::<Order>(Cbor));
    producer.send_event(&json, "alice", &order(1))?;
    producer.send_event(&cbor, "bob", &order(2))?;
    producer.flush().wait()?;

    let records = read_all(&topic);
    assert_eq!(records[0].value(), br#"{"customer":"alice","cents":1}"#);
    assert_eq!(records[1].key(), Some(&b"bob"[..]));
    assert_eq!(json.decode(&records[0].to_ref())?, order(1));
    assert_eq!(cbor.decode(&records[1].to_ref())?, order(2));
    assert!(json.decode(&records[1].to_ref()).is_err());
    Ok(())
}

#[test]
fn an_error_of_decoding_names_and_carries_its_record() -> annals::Result<()> {
    let topic = topic(&manual(), 1);
    let values = [Record::tombstone(), Record::new("{\"cents\":").key("k")];
    topic.partition(0)?.append(values).wait()?;
    let records = read_all(&topic);

    let error = records[1].json::<Order>().unwrap_err().at("billing");
    assert_eq!(error.kind(), ErrorKind::InvalidRecord);
    assert!(error.to_string().contains("offset 1 of t-0"), "{error}");
    assert!(error.source().unwrap().is::<serde_json::Error>());
    let record = error.record().unwrap();
    assert_eq!((record.topic(), record.offset()), ("t", 1));
    assert_eq!(parts(record), parts(&records[1]));

    let error = records[0].json::<Order>().unwrap_err();
    assert!(error.to_string().contains("tombstone"), "{error}");
    assert_eq!(records[0].json::<Option<Order>>()?, None);

    let unencodable = std::collections::BTreeMap::from([(vec![1], 2)]);
    let error = RecordBuf::json(&unencodable).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    Ok(())
}

#[test]
fn a_record_that_was_read_is_sent_on_unchanged() -> annals::Result<()> {
    let broker = manual();
    let (topic, producer) = (topic(&broker, 1), broker.producer().build()?);
    let without_value = Header {
        name: "none",
        value: None,
    };
    let sent = [
        RecordBuf::new(vec![1, 2]),
        RecordBuf::new(String::new()).key(""),
        RecordBuf::new(bytes::Bytes::from(vec![7; 300])).key("key"),
        RecordBuf::tombstone().header("a", "1").header("a", "2"),
        Record::new("v").key("k").headers(&[without_value]).into(),
    ]
    .map(|record| record.timestamp(Timestamp::from_millis(7)));
    topic.partition(0)?.append(&sent).wait()?;

    let copies = broker.create_topic("copies", TopicOptions::new())?;
    for record in read_all(&topic) {
        producer.send(&copies, record.to_ref().detach())?;
    }
    producer.flush().wait()?;
    let copied: Vec<_> = read_all(&copies).into_iter().map(parts).collect();
    assert_eq!(copied, sent);
    Ok(())
}

#[test]
fn a_poll_can_be_consumed_by_value() -> annals::Result<()> {
    let broker = manual();
    let topic = topic(&broker, 2);
    (0..2).for_each(|partition| append(&topic, partition, 0..3));
    let consumer = broker.consumer().assign([("t", 0), ("t", 1)]);
    let records = consumer.build()?.poll_now()?;
    let (expected, owned) = (seen(&records), records.into_iter());
    // With a connection, the records of the second partition may arrive later.
    assert!(owned.len() == 6 || crate::connect::is_connected() && owned.len() == 3);
    let owned = owned.map(|record| (record.partition(), record.offset()));
    assert_eq!(owned.collect::<Vec<_>>(), expected);
    Ok(())
}

#[test]
fn a_bad_value_in_a_table_is_an_error_of_its_key_alone() -> annals::Result<()> {
    let broker = manual();
    let (orders, producer) = (topic(&broker, 2).typed(), broker.producer().build()?);
    producer.send_event(&orders, "good", &order(1))?;
    producer.send_event(&orders, "bad", &order(2))?;
    producer.send(&orders, Record::new("?").key("bad"))?;
    producer.flush().wait()?;

    let mut table = Table::open_typed(&orders)?;
    assert_eq!(table.latest("good")?, Some(&order(1)));
    assert_eq!(table.latest("unknown")?, None);
    let error = table.latest("bad").unwrap_err();
    assert_eq!(error.record().unwrap().value(), b"?");
    assert_eq!(table.iter().filter(Result::is_err).count(), 1);

    producer.send_event(&orders, "bad", &order(3))?;
    producer.send(&orders, Record::tombstone().key("good"))?;
    producer.flush().wait()?;
    table.update()?;
    let all: Vec<_> = table.iter().collect::<Result<_, _>>()?;
    assert_eq!(all, [(&b"bad"[..], &order(3))]);
    Ok(())
}

#[test]
fn debug_shows_values_and_headers_as_text() {
    let record = annals::RecordBuf::new(b"{\"a\":1}\xff".to_vec());
    assert!(format!("{record:?}").contains(r#"Some("{\"a\":1}\xff")"#));
    let header = annals::Header::new("type", "paid");
    assert!(format!("{header:?}").contains(r#"Some("paid")"#));
}

also_connected! {
    an_event_comes_back_in_each_format,
    an_error_of_decoding_names_and_carries_its_record,
    a_record_that_was_read_is_sent_on_unchanged,
    a_bad_value_in_a_table_is_an_error_of_its_key_alone,
    a_poll_can_be_consumed_by_value,
}

#[test]
fn json_returns_each_number_as_it_was_sent() -> annals::Result<()> {
    let broker = annals::Broker::options().open_in_memory()?;
    let topic = broker.create_topic("readings", annals::TopicOptions::new())?;
    let readings = topic.typed::<(f64, Option<f32>)>();
    let numbers = (1..=2000).map(|number| f64::from(number) / 7.0 * 1.19);
    let sent: Vec<_> = numbers
        .map(|it| (it, (it < 9.0).then_some(it as f32)))
        .collect();
    let records = sent.iter().map(|reading| readings.encode(reading).unwrap());
    topic.partition(0)?.append(records).wait()?;
    for (record, reading) in read_all(&topic).iter().zip(sent) {
        assert_eq!(readings.decode(&record.to_ref())?, reading);
    }
    Ok(())
}

#[test]
fn json_refuses_what_it_could_not_read_back() -> annals::Result<()> {
    let is_refused = |record: annals::Result<RecordBuf>| {
        record.is_err_and(|error| error.kind() == annals::ErrorKind::InvalidInput)
    };
    let broker = annals::Broker::options().open_in_memory()?;
    let topic = broker.create_topic("readings", annals::TopicOptions::new())?;
    for number in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
        assert!(is_refused(topic.typed().encode(&number)));
        assert!(is_refused(topic.typed().encode(&vec![None, Some(number)])));
        let map = std::collections::BTreeMap::from([("key", Ok::<_, ()>((1, number as f32)))]);
        assert!(is_refused(RecordBuf::json(&map)));
    }
    let mut nested = serde_json::Value::Null;
    for _ in 0..130 {
        nested = serde_json::Value::Array(vec![nested]);
        let is_readable = serde_json::from_str::<serde_json::Value>(&nested.to_string()).is_ok();
        assert_eq!(is_refused(RecordBuf::json(&nested)), !is_readable);
    }
    Ok(())
}

//! Which records `consume` selects, and what `produce` keeps of them.

use crate::commands::objects;
use crate::errors::refused;
use crate::process::{feed, run, with_topic};
use annals::{Broker, Clock, Header, Maintenance, Record, Timestamp};
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

/// The records of a topic as JSON, without the name of the topic.
fn export(data: &Path, topic: &str) -> Vec<Value> {
    let mut records = objects(&run(data, &format!("consume {topic} --format json")).ok());
    for record in &mut records {
        record.as_object_mut().unwrap().remove("topic");
    }
    records
}

fn values(data: &Path, args: &str) -> String {
    let printed = run(data, &format!("consume {args}")).ok();
    printed.lines().collect::<Vec<_>>().join(" ")
}

#[test]
fn a_copy_through_json_is_the_same() {
    let (_dir, data) = with_topic("original --partitions 3 --batch-bytes-max 4KiB");
    run(
        &data,
        "topic create copy --partitions 3 --batch-bytes-max 4KiB",
    )
    .ok();
    let broker = Broker::open(&data).unwrap();
    let topic = broker.topic("original").unwrap();
    let producer = broker.producer().build().unwrap();
    let null = |name| Header { name, value: None };
    let headers = [Header::new("h", "1"), Header::new("h", &[0x80]), null("n")];
    // The last two records are the longest in JSON that a batch can hold.
    let (zeros, empty_headers) = ([0; 3_900], [null(""); 1_900]);
    let records = [
        Record::new(&[0xff, 0xfe]).key(&[0xc3]),
        Record::tombstone().key("k"),
        Record::new("").key(""),
        Record::new("two\nlines\r").headers(&headers),
        Record::new(&zeros),
        Record::new("").headers(&empty_headers),
    ];
    for millis in [i64::MIN, -1, 0, 1_358_251_200_123, i64::MAX] {
        for record in records {
            let record = record.timestamp(Timestamp::from_millis(millis));
            producer.send(&topic, record).unwrap();
        }
    }
    broker.close().unwrap();
    let exported = run(&data, "consume original --format json").ok();
    feed(&data, "produce copy --format json", exported).ok();
    assert_eq!(export(&data, "copy").len(), 30);
    assert!(export(&data, "copy") == export(&data, "original"));
}

#[test]
fn a_key_decides_about_the_partition_unless_partitions_are_kept() {
    let (_dir, data) = with_topic("orders --partitions 3");
    let of_key = feed(&data, "produce orders --key k --print-offsets", "1").ok();
    let of_key: u32 = of_key[..1].parse().unwrap();
    let other = (of_key + 1) % 3;
    let produce = |args: &str, key: Option<&str>, partition: u32| {
        let line = json!({ "key": key, "value": "v", "partition": partition }).to_string();
        feed(
            &data,
            &format!("produce orders --format json --print-offsets {args}"),
            line,
        )
    };
    for (args, key, partition, expected) in [
        ("", Some("k"), other, of_key),
        ("", None, other, other),
        ("--key k", None, other, of_key),
        ("--keep-partitions", Some("k"), other, other),
        ("--partition 2", None, 0, 2),
    ] {
        let printed = produce(args, key, partition).ok();
        assert_eq!(printed[..1], expected.to_string(), "{args} {key:?}");
    }
    produce("", None, 3).ok();
    refused("no-partition", produce("--keep-partitions", None, 3));
}

#[test]
fn options_set_key_time_headers_and_tombstones() {
    let (_dir, data) = with_topic("prices");
    let options = "--timestamp 2013-01-15T12:00:00Z -H a=1=2 --header a=";
    feed(
        &data,
        &format!("produce prices --key k --tombstones {options}"),
        "42\n\n",
    )
    .ok();
    feed(
        &data,
        &format!("produce prices --format key-value {options}"),
        "k\t\n",
    )
    .ok();
    let line = r#"{"key":"k","value":"j","timestamp_ms":5,"headers":[{"name":"own"}]}"#;
    feed(
        &data,
        &format!("produce prices --format json {options}"),
        format!("\u{feff}{line}\r\n\n"),
    )
    .ok();
    let mut expected: Vec<_> = (0..)
        .zip([Some("42"), None, Some(""), Some("j")])
        .map(|(offset, value)| {
            json!({
                "partition": 0, "offset": offset, "timestamp": "2013-01-15T12:00:00.000Z",
                "key": "k", "value": value,
                "headers": [{ "name": "a", "value": "1=2" }, { "name": "a", "value": "" }],
            })
        })
        .collect();
    let headers = expected[3]["headers"].as_array_mut().unwrap();
    headers.insert(0, json!({ "name": "own", "value": null }));
    assert_eq!(export(&data, "prices"), expected);

    run(&data, "topic alter prices --timestamps append").ok();
    let replaced = feed(
        &data,
        "produce prices --format json",
        format!("{line}\n{line}"),
    );
    assert_eq!(replaced.err.matches("replaces each timestamp").count(), 1);
    feed(&data, "produce prices", "no time, no warning").ok();
}

#[test]
fn a_wrong_line_of_json_is_named() {
    let (_dir, data) = with_topic("orders");
    let wrong_lines = [
        ("plain text", "at column 1"),
        (r#"{"key":"k"}"#, "missing field `value`"),
        (r#"{"value":"v","kee":"k"}"#, "unknown field `kee`"),
        (r#"{"value":{"a":1}}"#, "expected a string"),
        (r#"{"value":"v","value_base64":"dg=="}"#, "found both"),
        (r#"{"value":"v","key_base64":"?"}"#, "`key_base64` is not"),
        (r#"{"value":"v","timestamp":"noon"}"#, "found \"noon\""),
    ];
    for (line, reason) in wrong_lines {
        let input = format!("{{\"value\":\"good\"}}\n{line}\n{{\"value\":\"late\"}}\n");
        let produced = feed(&data, "produce orders --format json", input);
        for part in ["line 2 ", reason, "(1 record acknowledged)"] {
            assert!(produced.err.contains(part), "{part}: {}", produced.err);
        }
        refused("bad-json", produced);
    }
    assert_eq!(
        run(&data, "consume orders").ok(),
        "good\n".repeat(wrong_lines.len())
    );
}

/// The record `n` is `n` hours old. It is in the partition `n % 3`, and has the key `n % 20`.
#[test]
fn records_are_selected_by_count_time_and_key() {
    let (_dir, data) = with_topic("orders --partitions 3");
    let line = |hours: u64| {
        let time = Timestamp::now() - Duration::from_secs(hours * 3_600);
        json!({
            "partition": hours % 3, "key": (hours % 20).to_string(), "value": hours.to_string(),
            "timestamp": time.to_string(),
        })
    };
    let input: String = (1..=60)
        .rev()
        .map(|hours| format!("{}\n", line(hours)))
        .collect();
    feed(
        &data,
        "produce orders --format json --keep-partitions --batch 7",
        input,
    )
    .ok();
    for (args, expected) in [
        ("--last 5", "5 4 3 2 1"),
        ("--last 0", ""),
        ("--last 5 --max 2", "5 4"),
        ("--last 2 --partition 0", "6 3"),
        ("--last 2 --key 19", "39 19"),
        ("--last 9 --key 19", "59 39 19"),
        ("--last 2 --until 10h30m", "12 11"),
        ("--key 19", "39 19 59"),
        ("--key 19 --max 1", "39"),
        ("--key none", ""),
        ("--from 150m", "1 2"),
        ("--from -10h30m --until 4h30m --partition 1", "10 7"),
        ("--partition 0 --from 1 --until 3", "57 54"),
        ("--partition 0 --from 18 --until 1000", "6 3"),
        ("--partition 0 --from 3 --until 3", ""),
    ] {
        assert_eq!(values(&data, &format!("orders {args}")), expected, "{args}");
    }
    run(&data, "group reset g orders --to 90m").ok();
    assert_eq!(values(&data, "orders --group g --until 2h"), "");
    assert_eq!(values(&data, "orders --group g"), "1");
}

#[test]
fn the_last_records_of_a_partition_stay_in_order() {
    let (_dir, data) = with_topic("orders");
    let line = |millis| format!("{{\"value\":\"{millis}\",\"timestamp_ms\":{millis}}}\n");
    feed(
        &data,
        "produce orders --format json",
        [9, 5, 7, 1].map(line).concat(),
    )
    .ok();
    assert_eq!(values(&data, "orders --last 3"), "5 7 1");
}

#[test]
fn the_last_records_are_counted_across_gaps_in_the_offsets() {
    let (dir, data) = with_topic("orders");
    let input: String = (0..30).map(|number| format!("{number}\n")).collect();
    feed(&data, "produce orders --batch 10", input).ok();
    crate::errors::damage_batch(&data.join("orders/0/tail-1"), 1);
    let damaged = run(&data, "consume orders --last 11");
    refused("damage", damaged);
    // The copy has no records at the offsets 10 to 19.
    let repaired = dir.join("repaired");
    std::fs::create_dir(&repaired).unwrap();
    run(
        &data,
        &format!("repair orders --to {}/orders", repaired.display()),
    )
    .ok();
    assert!(values(&repaired, "orders --last 12").starts_with("8 9 20 "));
}

#[test]
fn a_group_that_has_missed_a_tombstone_is_told_so_and_begins_again() -> annals::Result<()> {
    let (_dir, data) = with_topic("prices --compaction 1h --segment-bytes-max 4KiB");
    let consume = || run(&data, "consume prices --group g --format key-value");
    let produce = "produce prices --key-separator : --tombstones";
    feed(&data, produce, "apple:1\npear:2\n").ok();
    consume().ok();
    feed(&data, produce, "pear:\n").ok();

    let clock = Clock::manual(Timestamp::now());
    let options = Broker::options().maintenance(Maintenance::Manual);
    let broker = options.clock(clock.clone()).open(&data)?;
    let log = broker.topic("prices")?.partition(0)?;
    for _ in 0..20 {
        log.append([Record::new(&[b'3'; 3000]).key("plum")])
            .wait()?;
        clock.advance(Duration::from_secs(3600));
        broker.maintain();
    }
    broker.close()?;

    let again = consume();
    assert!(again.err.contains("missed tombstones"), "{}", again.err);
    assert!(again.out.starts_with(b"apple\t1\nplum\t"));
    assert_eq!(consume().ok(), "");
    Ok(())
}

#[test]
fn compressed_records_are_read_like_others() {
    let lines: String = (0..500)
        .map(|number| format!("order number {number}\n"))
        .collect();
    for codec in ["gzip", "snappy", "lz4", "zstd"] {
        let (_dir, data) = with_topic("orders");
        feed(
            &data,
            &format!("produce orders --compression {codec}"),
            &lines,
        )
        .ok();
        assert_eq!(run(&data, "consume orders").ok(), lines);
        run(&data, "verify").ok();
        let mut parts = String::new();
        let show = &mut |part: annals::dump::Part| parts += &part.text;
        let segment = data.join("orders").join("0").join("tail-1");
        annals::dump::dump(segment, annals::dump::Detail::Records, show).unwrap();
        assert!(parts.contains(&format!(" compression={codec}")), "{parts}");
        assert!(parts.contains("order number 499"), "{parts}");
    }
}

#[test]
fn consume_does_not_end_inside_a_committed_transaction() -> annals::Result<()> {
    let (_dir, data) = with_topic("orders");
    let broker = Broker::open(&data)?;
    let orders = broker.topic("orders")?;
    let producer = |id| broker.transactional_producer(id).buffer_bytes(0).build();
    let (mut first, mut second) = (producer("1")?, producer("2")?);
    let (mut transfer, mut import) = (first.begin()?, second.begin()?);
    transfer.send(&orders, Record::new("a"))?;
    import.send(&orders, Record::new("b"))?;
    transfer.send(&orders, Record::new("c"))?;
    transfer.commit()?;
    let consumed = run(&data, "consume orders");
    assert!(
        consumed.err.contains("open transaction"),
        "{}",
        consumed.err
    );
    refused("open-transaction", consumed);
    import.commit()?;
    assert_eq!(values(&data, "orders"), "a b c");
    Ok(())
}

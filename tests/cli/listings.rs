//! Listings and reports as JSON, whose field names scripts rely on.

use crate::errors::{damage_batch, refused};
use crate::process::{Run, feed, run, with_topic};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

fn document(run: &Run) -> Value {
    serde_json::from_slice(&run.out).unwrap()
}

fn json(data: &Path, args: &str) -> Value {
    serde_json::from_str(&run(data, &format!("{args} --format json")).ok()).unwrap()
}

#[test]
fn topics() {
    let (_dir, data) =
        with_topic("prices --compaction 1d --retention 7d,1.5GB --segment-bytes-max 100MB");
    feed(&data, "produce prices --key apple", "1\n2\n3\n").ok();
    let bytes = fs::metadata(data.join("prices/0/tail-1")).unwrap().len();
    assert_eq!(
        run(&data, "topic list").ok(),
        format!("prices\t1 partition\tup to 3 records\t{bytes} B\n")
    );
    assert_eq!(
        json(&data, "topic list"),
        json!([{
            "name": "prices", "partition_count": 1, "record_count": 3, "disk_bytes": bytes,
            "is_compacted": true, "is_internal": false,
        }])
    );
    let described = json(&data, "topic describe prices");
    assert_eq!(
        described["settings"],
        json!({
            "retention_ms": 604_800_000, "retention_bytes": 1_500_000_000,
            "compaction_tombstones_ms": 86_400_000, "segment_bytes_max": 100_000_000,
            "compaction_lag_max_ms": 604_800_000, "compaction_lag_min_ms": null,
            "compaction_dirty_percent": 50, "kafka_compression": null, "partitions": 1,
            "segment_age_max_ms": 604_800_000, "batch_bytes_max": 1 << 20,
            "timestamps": "producer", "durability": "durable", "read_level": "durable",
        })
    );
    assert_eq!(
        described["partitions"],
        json!([{
            "partition": 0, "log_start_offset": 0, "durable_offset": 3, "log_end_offset": 3,
            "disk_bytes": bytes,
        }])
    );
    let segment = &json(&data, "topic describe prices --segments")["segments"][0];
    assert_eq!(
        ["start_offset", "end_offset", "disk_bytes", "is_active"].map(|name| segment[name].clone()),
        [json!(0), json!(3), json!(bytes), json!(true)]
    );
    assert!(
        run(&data, "topic describe prices")
            .ok()
            .contains("\t7 d, 1.5 GB\n")
    );
}

#[test]
fn a_damaged_topic_is_listed_without_figures_and_can_be_deleted() {
    let (_dir, data) = with_topic("orders --partitions 2");
    fs::remove_dir_all(data.join("orders/1")).unwrap();
    let listed = run(&data, "topic list --format json");
    let topic = &document(&listed)[0];
    assert!(
        topic["record_count"].is_null() && topic["error"].is_string(),
        "{topic}"
    );
    refused("damage", listed);
    assert_eq!(
        run(&data, "topic delete orders").ok(),
        "deleted topic orders (2 partitions, cannot be read)\n"
    );
}

#[test]
fn a_topic_with_damaged_settings_can_be_deleted() {
    let (_dir, data) = with_topic("orders");
    feed(&data, "produce orders", "1\n").ok();
    fs::write(data.join("orders/topic"), "annals top").unwrap();
    assert_eq!(
        run(&data, "topic delete orders").ok(),
        "deleted topic orders (its settings are damaged)\n"
    );
    assert!(!data.join("orders").exists());
    run(&data, "topic create orders").ok();
    assert_eq!(json(&data, "topic list")[0]["record_count"], 0);
}

#[test]
fn groups() {
    let (_dir, data) = with_topic("orders");
    assert_eq!(json(&data, "group list"), json!([]));
    feed(&data, "produce orders", "1\n2\n3\n").ok();
    let partitions = json!([
        { "topic": "orders", "partition": 0, "committed": 1, "log_end_offset": 3, "lag": 2 },
    ]);
    let group = json!({
        "name": "g", "state": null, "members": null, "lag": 2, "partitions": partitions,
    });
    assert_eq!(json(&data, "group reset g orders --to 1"), partitions);
    assert_eq!(json(&data, "group describe g"), group);
    assert_eq!(json(&data, "group list"), json!([group]));
}

#[test]
fn bench() {
    let (_dir, data) = with_topic("orders");
    let results = json(&data, "bench --records 10");
    assert_eq!(results["records"], 10);
    for figure in [
        "/append_written/seconds",
        "/append_durable/records_per_second",
        "/read/bytes_per_second",
        "/single_append_p99_seconds",
    ] {
        let figure = results.pointer(figure).and_then(Value::as_f64);
        assert!(figure > Some(0.0), "{results}");
    }
}

#[test]
fn damage() {
    let (dir, data) = with_topic("orders");
    feed(&data, "produce orders --batch 10", "a line\n".repeat(30)).ok();
    assert_eq!(
        json(&data, "verify"),
        json!({ "topic_count": 1, "partition_count": 1, "offset_count": 30, "damage": [] })
    );
    damage_batch(&data.join("orders/0/tail-1"), 0);
    let verified = run(&data, "verify --format json");
    assert_eq!(
        document(&verified)["damage"],
        json!([{
            "topic": "orders", "partition": 0, "file": "tail-1", "position": 48, "offset": 0,
            "message": "no good batch has the offsets 0 to 9",
        }])
    );
    refused("damage-found", verified);
    let repaired = json(
        &data,
        &format!("repair orders --to {}", dir.join("copy").display()),
    );
    assert_eq!(
        repaired[0]["lost_offsets"],
        json!([{ "start": 0, "end": 10 }])
    );
}

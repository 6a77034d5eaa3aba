//! What the routes return.

use crate::{broker, json, request, serve, support};
use crate::{exchange, mount};
use annals::disk::SimDisk;
use annals::{Broker, Compaction, Header, Maintenance, Partition, Record, Timestamp, TopicOptions};
use serde_json::Value;
use std::net::SocketAddr;
use std::time::Duration;

#[test]
fn topics_groups_and_records_are_shown() {
    let address = serve(&broker());
    let topics = json(address, "/topics");
    assert_eq!(
        (
            &topics[0]["name"],
            &topics[0]["partitions"][0]["log_end_offset"]
        ),
        (&"orders".into(), &100.into())
    );
    let group = &json(address, "/groups")[0];
    assert_eq!(
        (&group["name"], &group["partitions"][0]["lag"]),
        (&"billing".into(), &42.into())
    );
    let last = json(address, "/records?topic=orders&count=3");
    let offsets: Vec<_> = last
        .as_array()
        .unwrap()
        .iter()
        .map(|record| record["offset"].as_u64().unwrap())
        .collect();
    assert_eq!(offsets, [97, 98, 99, 0]);
    assert_eq!(
        json(address, "/records?topic=orders&count=0"),
        serde_json::json!([])
    );
    let some = json(address, "/records?topic=orders&partition=0&from=42&count=2");
    assert_eq!(
        (some.as_array().unwrap().len(), &some[0]["value"]),
        (2, &"42".into())
    );
    assert_eq!(some[0]["headers"], serde_json::json!([["shop", "Ulm"]]));
}

#[test]
fn records_behind_a_gap_are_shown() {
    let dir = support::TempDir::new();
    let broker = Broker::open(dir.join("data")).unwrap();
    let orders = broker.create_topic("orders", TopicOptions::new()).unwrap();
    for value in ["lost", "good"] {
        orders
            .partition(0)
            .unwrap()
            .append((0..5).map(|_| Record::new(value)))
            .wait()
            .unwrap();
    }
    broker.close().unwrap();
    let (place, damaged) = (dir.join("data/orders/0"), dir.join("damaged"));
    std::fs::rename(&place, &damaged).unwrap();
    let mut bytes = std::fs::read(damaged.join("tail-1")).unwrap();
    let position = bytes.windows(4).position(|bytes| bytes == b"lost").unwrap();
    bytes[position] ^= 1;
    std::fs::write(damaged.join("tail-1"), bytes).unwrap();
    Partition::repair(&damaged, &place).unwrap();

    let found = json(
        serve(&Broker::open(dir.join("data")).unwrap()),
        "/records?topic=orders&partition=0&from=0&count=2",
    );
    let offsets: Vec<_> = found
        .as_array()
        .unwrap()
        .iter()
        .map(|record| record["offset"].as_u64().unwrap())
        .collect();
    assert_eq!(offsets, [5, 6]);
}

#[test]
fn wrong_requests_get_a_reason() {
    let address = serve(&broker());
    for (path, status, reason) in [
        ("/records", 400, "`topic` is missing"),
        ("/records?topic=nothing", 404, "there is no topic nothing"),
        (
            "/records?topic=orders&partition=x",
            400,
            "partition is \\\"x\\\"",
        ),
        ("/records?topic=orders&partition=2", 404, "no partition 2"),
        (
            "/records?topic=orders&from=1",
            400,
            "`from` needs `partition`",
        ),
        ("/records?topic=orders&partition=0&from=1000", 400, "1000"),
        ("/scan?topic=orders&cursor=0", 400, "such as 0:42"),
        ("/scan?topic=orders&offset=1&time=1", 400, "only one of"),
        (
            "/scan?topic=orders&direction=up",
            400,
            "forward or backward",
        ),
        (
            "/scan?topic=orders&offset=18446744073709551616",
            400,
            "too large",
        ),
        (
            "/content?topic=orders&partition=0&offset=18446744073709551615",
            404,
            "no record",
        ),
        (
            "/content?topic=orders&partition=0&offset=0&part=1",
            404,
            "no part 1",
        ),
        ("/?file=../Cargo.toml", 404, "no file"),
    ] {
        let (found, body) = request(address, path);
        assert!(
            found == status && body.contains(reason),
            "{path}: {found} {body}"
        );
    }
}

#[test]
fn prometheus_gets_its_figures() {
    let (status, text) = request(serve(&broker()), "/metrics");
    assert_eq!(status, 200);
    for line in [
        "annals_log_end_offset{topic=\"orders\",partition=\"0\"} 100",
        "annals_damaged{topic=\"orders\",partition=\"1\"} 0",
        "annals_group_lag{group=\"billing\",topic=\"orders\",partition=\"0\"} 42",
        "# EOF",
    ] {
        assert!(
            text.lines().any(|other| other == line),
            "{line} is missing in\n{text}"
        );
    }
}

#[test]
fn lags_that_cannot_be_read_count_as_damage() -> annals::Result<()> {
    let dir = support::TempDir::new();
    let broker = Broker::open(&*dir)?;
    broker.create_topic("orders", TopicOptions::new())?;
    broker.reset_group_offsets("billing", [(("orders", 0), 0)])?;
    broker.close()?;
    let is_damaged = || -> annals::Result<bool> {
        let (_, text) = request(serve(&Broker::open_read_only(&*dir)?), "/metrics");
        Ok(text.contains(r#"annals_damaged{topic="__consumer_offsets",partition="0"} 1"#))
    };
    assert!(!is_damaged()?);
    std::fs::write(dir.join("__consumer_offsets/topic"), "damaged")?;
    assert!(is_damaged()?);
    Ok(())
}

#[test]
fn a_read_only_broker_does_not_claim_to_know_members_or_health() {
    let dir = support::TempDir::new();
    let service = Broker::open(dir.join("data")).unwrap();
    let orders = service.create_topic("orders", TopicOptions::new()).unwrap();
    orders
        .partition(0)
        .unwrap()
        .append([Record::new("a")])
        .wait()
        .unwrap();
    let mut member = service
        .consumer()
        .group("billing")
        .subscribe(["orders"])
        .build()
        .unwrap();
    member.poll(crate::TIMEOUT).unwrap();
    member.commit().wait().unwrap();
    let group = &json(serve(&service), "/groups")[0];
    assert_eq!(
        (&group["state"], &group["member_count"]),
        (&"Stable".into(), &1.into())
    );

    let viewer = Broker::open_read_only(dir.join("data")).unwrap();
    let group = &json(serve(&viewer), "/groups")[0];
    assert_eq!(
        (&group["state"], &group["member_count"]),
        (&"Unknown".into(), &Value::Null)
    );
    assert_eq!(group["partitions"][0]["committed"], 1);
    assert_eq!(json(serve(&viewer), "/health"), Value::Null);
    let metrics = request(serve(&viewer), "/metrics").1;
    assert!(!metrics.contains("annals_healthy") && !metrics.contains("annals_stopped{"));
}

/// Follows the cursors of a scan to its end. Returns the partition and the offset of each record,
/// and the number of requests.
fn scan_all(address: SocketAddr, query: &str, start: &str) -> (Vec<(u64, u64)>, usize) {
    let (mut found, mut position) = (Vec::new(), start.to_owned());
    for requests in 1..10_000 {
        let page = json(address, &format!("/scan?{query}&{position}"));
        assert_eq!(page["notices"], serde_json::json!([]));
        let place = |it: &Value| {
            (
                it["partition"].as_u64().unwrap(),
                it["offset"].as_u64().unwrap(),
            )
        };
        found.extend(page["records"].as_array().unwrap().iter().map(place));
        if page["has_more"] == false {
            return (found, requests);
        }
        position = format!("cursor={}", page["next"].as_str().unwrap());
    }
    panic!("the scan {query} does not end");
}

#[test]
fn the_pages_of_a_scan_equal_a_plain_filter() {
    for seed in 0..support::size(8, 40, 1000) {
        let mut random = fastrand::Rng::with_seed(seed);
        let broker = Broker::options().open_in_memory().unwrap();
        let topic = broker
            .create_topic("t", TopicOptions::new().partitions(4))
            .unwrap();
        let is_in_order = seed % 2 == 0;
        let (mut all, mut ends) = (Vec::new(), [0; 4]);
        for number in 0..150 {
            let partition = random.usize(..3);
            let time = if is_in_order {
                number
            } else {
                random.i64(-5..5)
            };
            let (key, value) = (
                ["a", "ab"][random.usize(..2)],
                ["Hay", "NeedLe"][random.usize(..2)],
            );
            let record = Record::new(value)
                .key(key)
                .timestamp(Timestamp::from_millis(time));
            topic
                .partition(partition as u32)
                .unwrap()
                .append([record])
                .wait()
                .unwrap();
            all.push(((partition as u64, ends[partition]), key, value));
            ends[partition] += 1;
        }
        let address = serve(&broker);
        for (filter, key, value) in [("", "", ""), ("key=a", "a", ""), ("text=EDl", "", "NeedLe")] {
            let mut expected: Vec<_> = (all.iter())
                .filter(|it| (key.is_empty() || it.1 == key) && (value.is_empty() || it.2 == value))
                .map(|it| it.0)
                .collect();
            if !is_in_order {
                expected.sort_by_key(|(partition, _)| *partition);
            }
            for direction in ["forward", "backward"] {
                let count = random.usize(1..40);
                let query = format!("topic=t&{filter}&direction={direction}&count={count}");
                let (mut found, _) = scan_all(address, &query, "");
                if direction == "backward" {
                    found.reverse();
                }
                if !is_in_order {
                    // The sort is stable, so this still checks the order within each partition.
                    found.sort_by_key(|(partition, _)| *partition);
                }
                assert_eq!(found, expected, "seed {seed}: {query}");
            }
        }
        if is_in_order {
            let later: Vec<_> = all[100..].iter().map(|it| it.0).collect();
            assert_eq!(scan_all(address, "topic=t", "time=100").0, later);
        }
    }
}

#[test]
fn a_search_through_much_data_takes_several_requests_and_keeps_the_order() {
    let broker = Broker::options().open_in_memory().unwrap();
    let topic = broker
        .create_topic("t", TopicOptions::new().partitions(2))
        .unwrap();
    let hay = vec![b'x'; 500_000];
    let append = |partition, key, value: &[u8], millis| {
        let record = Record::new(value)
            .key(key)
            .timestamp(Timestamp::from_millis(millis));
        topic
            .partition(partition)
            .unwrap()
            .append([record])
            .wait()
            .unwrap();
    };
    for number in 0..60 {
        append(0, if number == 30 { "needle" } else { "hay" }, &hay, number);
    }
    append(1, "needle", b"", 0);
    append(1, "needle", b"", 59);
    let address = serve(&broker);
    let (found, requests) = scan_all(address, "topic=t&key=needle", "");
    assert_eq!((found, requests), (vec![(1, 0), (0, 30), (1, 1)], 4));
    let (found, requests) = scan_all(address, "topic=t&key=needle&direction=backward", "");
    assert_eq!((found, requests), (vec![(1, 1), (0, 30), (1, 0)], 4));
}

#[test]
fn a_response_is_small_whatever_the_records_are() {
    let broker = Broker::options().open_in_memory().unwrap();
    let log = broker
        .create_topic("t", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    // Each of these bytes takes six in JSON.
    let controls = [1; 1000];
    let headers: Vec<_> = (0..101).map(|_| Header::new("h", &controls)).collect();
    for _ in 0..10 {
        log.append([Record::new("v").headers(&headers)])
            .wait()
            .unwrap();
    }
    let address = serve(&broker);
    for route in ["records", "scan"] {
        let (status, body) = request(address, &format!("/{route}?topic=t&count=1000"));
        assert_eq!(status, 200);
        assert!((3 << 20..4 << 20).contains(&body.len()), "{}", body.len());
        assert!(body.contains(r#""header_count":101"#));
    }
}

#[test]
fn a_scan_says_which_records_are_missing() {
    let broker = broker();
    broker
        .topic("orders")
        .unwrap()
        .partition(0)
        .unwrap()
        .delete_records(90)
        .unwrap();
    let page = json(
        serve(&broker),
        "/scan?topic=orders&cursor=0:10,1:18446744073709551615",
    );
    assert_eq!(page["records"][0]["offset"], 90);
    assert_eq!(page["next"], "0:100,1:1");
    assert_eq!(
        page["notices"][0],
        "partition 0 has no offset 10: it begins at 90"
    );
    assert_eq!(
        page["notices"][1],
        "partition 1 has no offset 18446744073709551615: it ends at 1"
    );
}

#[test]
fn content_is_cut_in_a_list_and_whole_on_request() {
    let broker = Broker::options().open_in_memory().unwrap();
    let log = broker
        .create_topic("t", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    let (value, headers) = ("€".repeat(1000), [Header::new("reason", "timeout")]);
    log.append([Record::new(&value).key(&[0xff, 0]).headers(&headers)])
        .wait()
        .unwrap();
    let address = serve(&broker);
    let record = &json(address, "/scan?topic=t&text=TIMEOUT")["records"][0];
    assert_eq!(
        record["key"],
        serde_json::json!({ "len": 2, "hex": "ff00" })
    );
    assert_eq!(
        record["value"],
        serde_json::json!({ "len": 3000, "text": "€".repeat(333) })
    );
    let content = "/content?topic=t&partition=0&offset=0";
    assert_eq!(request(address, content), (200, value));
    assert_eq!(request(address, &format!("{content}&part=0")).1, "timeout");
}

#[test]
fn failures_and_sync_times_are_reported() {
    let (broker, disk) = crate::failing_broker();
    let address = serve(&broker);
    let has_metrics = |lines: &[&str]| {
        let text = request(address, "/metrics").1;
        for line in lines {
            let is_there = text.lines().any(|other| other.starts_with(line));
            assert!(is_there, "{line} is missing in\n{text}");
        }
    };
    let syncs = broker.health().syncs.count;
    has_metrics(&[
        "annals_healthy 0",
        r#"annals_stopped{topic="orders",partition="0"} 0"#,
        r#"annals_stopped{topic="orders",partition="1"} 1"#,
        r#"annals_failing{activity="deletion"} 1"#,
        r#"annals_errors_total{activity="write"} 1"#,
        r#"annals_errors_total{activity="compaction"} 0"#,
        r#"annals_last_error_timestamp_seconds{activity="write",kind="Io",topic="orders",partition="1"} 1800000000."#,
        "annals_undeleted_files 2",
        r#"annals_sync_duration_seconds_bucket{le="0.0025"} 0"#,
        &format!(r#"annals_sync_duration_seconds_bucket{{le="0.005"}} {syncs}"#),
        &format!(r#"annals_sync_duration_seconds_bucket{{le="+Inf"}} {syncs}"#),
    ]);
    let health = json(address, "/health");
    assert_eq!(health["last_error"]["partition"], 1);
    assert_eq!(health["ongoing"][0]["activity"], "deletion");
    let stopped = &json(address, "/topics")[0]["partitions"][1]["health"]["stopped"];
    assert!(stopped["message"].is_string() && *stopped == health["stopped"]);
    // What was synced before the failure can still be browsed.
    let page = json(address, "/scan?topic=orders&partition=1&direction=backward");
    assert_eq!(page["records"][0]["offset"], 0);

    disk.clear_faults();
    let orders = broker.topic("orders").unwrap();
    orders.partition(0).unwrap().maintain().unwrap();
    orders.partition(1).unwrap().reopen().unwrap();
    has_metrics(&[
        "annals_healthy 1",
        r#"annals_errors_total{activity="write"} 1"#,
    ]);
}

/// A partition with many small segments, and the disk that it is on.
fn segmented(options: TopicOptions, key_of: fn(u64) -> u64) -> (Broker, Partition, SimDisk) {
    let disk = SimDisk::new(1);
    let manual = Broker::options().maintenance(Maintenance::Manual);
    let broker = manual.open_in(disk.root()).unwrap();
    let topic = broker
        .create_topic("t", options.segment_bytes_max(4096))
        .unwrap();
    let log = topic.partition(0).unwrap();
    for offset in 0..300 {
        let key = key_of(offset).to_string();
        log.append([Record::new(&[b'x'; 200]).key(&key)])
            .wait()
            .unwrap();
    }
    log.maintain().unwrap();
    (broker, log, disk)
}

#[test]
fn a_scan_crosses_the_gaps_of_a_compacted_log() {
    let options = TopicOptions::new().compaction(Compaction::ByKey(Duration::from_secs(60)));
    let (broker, log, _) = segmented(options, |offset| if offset % 70 == 5 { offset } else { 0 });
    let all: Vec<_> = log.read(0).map(Result::unwrap).collect();
    let mut expected: Vec<_> = all.iter().flatten().map(|it| (0, it.offset())).collect();
    assert!(expected.len() < 50);
    let address = serve(&broker);
    assert_eq!(scan_all(address, "topic=t&count=2", "").0, expected);
    expected.reverse();
    assert_eq!(
        scan_all(address, "topic=t&count=2&direction=backward", "").0,
        expected
    );
    assert_eq!(
        request(address, "/content?topic=t&partition=0&offset=6").0,
        404
    );
}

#[test]
fn a_scan_returns_the_records_up_to_damage_and_reports_it() {
    let (broker, _, disk) = segmented(TopicOptions::new(), |offset| offset);
    let files = disk.files();
    let (path, _) = files
        .iter()
        .filter(|(path, _)| path.ends_with(".log"))
        .nth(10)
        .unwrap();
    disk.flip_bit(path, 2000, 0).unwrap();
    let address = serve(&broker);
    let mut found = 0;
    for direction in ["forward", "backward"] {
        let page = json(
            address,
            &format!("/scan?topic=t&count=1000&direction={direction}"),
        );
        let notice = page["notices"][0].as_str().unwrap();
        assert!(
            notice.starts_with("partition 0 cannot be read further"),
            "{notice}"
        );
        found += page["records"].as_array().unwrap().len();
    }
    // The index leads a reader through the damage to the rest of that segment.
    assert!((285..300).contains(&found), "{found}");
}

#[cfg(feature = "cluster")]
#[test]
fn a_broker_of_a_cluster_also_shows_the_partitions_of_the_others() -> annals::Result<()> {
    use annals::cluster::{Cluster, MemoryNetwork};
    let network = MemoryNetwork::new();
    let mut brokers = Vec::new();
    // The fourth broker gets replicas of only two of the three shards.
    for number in 1..=4 {
        let address = number.to_string();
        let cluster = Cluster::new(number, &address, network.transport(&address)).peers(["1"]);
        brokers.push(
            annals::Broker::options()
                .cluster(cluster)
                .open_in_memory()?,
        );
    }
    let broker = &brokers[3];
    let orders = broker.create_topic("orders", annals::TopicOptions::new().partitions(3))?;
    for number in 0..3 {
        orders
            .partition(number)?
            .append([annals::Record::new("42")])
            .wait()?;
    }
    broker.reset_group_offsets("billing", [(("orders", 0), 0)])?;

    let address = crate::serve(broker);
    let topics = crate::json(address, "/topics");
    let partitions = topics[0]["partitions"].as_array().unwrap();
    assert_eq!(partitions.len(), 3);
    assert!(partitions.iter().all(|it| it["log_end_offset"] == 1));
    assert!(partitions.iter().any(|it| it["segment_count"].is_null()));
    let records = crate::json(address, "/records?topic=orders");
    assert_eq!(records.as_array().unwrap().len(), 3);
    assert_eq!(
        crate::json(address, "/groups")[0]["partitions"][0]["lag"],
        1
    );
    Ok(())
}

#[test]
fn the_keys_of_users_are_never_shown_and_a_port_for_metrics_shows_no_record() {
    let broker = annals::Broker::options().open_in_memory().unwrap();
    for name in ["orders", "__kafka_users"] {
        let topic = broker
            .create_topic(name, annals::TopicOptions::new())
            .unwrap();
        let log = topic.partition(0).unwrap();
        log.append([annals::Record::new("secret")]).wait().unwrap();
    }
    let console = crate::serve(&broker);
    let metrics = crate::mount(annals::http::Console::new(broker).metrics_only().router());
    for route in ["records", "scan", "content"] {
        let status = |address, topic| {
            crate::request(
                address,
                &format!("/{route}?topic={topic}&partition=0&offset=0"),
            )
            .0
        };
        assert_eq!(status(console, "orders"), 200);
        assert_eq!(status(console, "__kafka_users"), 403);
        assert_eq!(status(metrics, "orders"), 404);
    }
    for path in ["/metrics", "/alive", "/ready"] {
        assert_eq!(crate::request(metrics, path).0, 200);
    }
}

#[test]
fn a_login_guards_all_routes_but_the_probes() {
    let console = annals::http::Console::new(broker());
    let address = mount(
        console
            .login(|name, password| (name, password) == ("a", "b:c"))
            .router(),
    );
    let status = |path: &str, header: &str| {
        exchange(
            address,
            &format!("GET /log{path} HTTP/1.1\r\nhost: localhost\r\n{header}"),
        )
        .0
    };
    for path in ["", "/topics", "/metrics", "/records?topic=orders"] {
        // These are "a:b", and "a:b:c".
        for wrong in [
            "",
            "authorization: Basic YTpi\r\n",
            "authorization: Bearer YTpiOmM=\r\n",
        ] {
            assert_eq!(status(path, wrong), 401);
        }
        assert_eq!(status(path, "authorization: Basic YTpiOmM=\r\n"), 200);
    }
    assert_eq!([status("/alive", ""), status("/ready", "")], [200; 2]);
}

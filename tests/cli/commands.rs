//! Every command, as a person or a script uses it.

use crate::errors::damage_batch;
use crate::process::{Run, feed, on, piped, run, tool, with_topic};
use crate::support::TempDir;
use crate::support::wait::wait_for;
use annals::{Broker, Clock, Header, Maintenance, Record, StartAt, Timestamp, TopicOptions};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

/// One object for each line.
pub(crate) fn objects(text: &str) -> Vec<Value> {
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// The bytes of all files below a directory, except for lock files.
pub(crate) fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if path.is_dir() {
            files.append(&mut self::files(&path));
        } else {
            files.insert(path.clone(), fs::read(&path).unwrap());
        }
    }
    files
}

#[track_caller]
fn has_lines(text: &str, lines: &[&str]) {
    for line in lines {
        assert!(
            text.lines().any(|found| found == *line),
            "{line:?} is missing in\n{text}"
        );
    }
}

#[test]
fn topics() {
    let dir = TempDir::new();
    let data = dir.join("data");
    run(&data, "topic create plain").ok();
    run(
        &data,
        "topic create full --partitions 3 --retention 7d,10GiB --segment-bytes-max 8MiB --segment-age-max 12h
            --batch-bytes-max 64KiB --compaction 1d --timestamps append --durability written --read-level written",
    )
    .ok();
    assert_eq!(
        run(&data, "topic list").ok(),
        "full\t3 partitions\t0 records\t0 B\nplain\t1 partition\t0 records\t0 B\n"
    );
    let settings = [
        "segment-bytes-max\t8 MiB",
        "segment-age-max\t12 h",
        "batch-bytes-max\t64 KiB",
        "compaction\t1 d",
        "timestamps\tappend",
        "durability\twritten",
        "read-level\twritten",
        "2\t0\t0\t0\t0 B",
    ];
    let described = run(&data, "topic describe full").ok();
    has_lines(&described, &settings);
    has_lines(&described, &["partitions\t3", "retention\t7 d, 10 GiB"]);
    run(&data, "topic alter full --partitions 5 --retention forever").ok();
    let described = run(&data, "topic describe full").ok();
    has_lines(&described, &settings);
    has_lines(
        &described,
        &["partitions\t5", "retention\tforever", "4\t0\t0\t0\t0 B"],
    );
    run(&data, "topic create full --if-not-exists").ok();
    run(&data, "topic create full --if-not-exists --partitions 5").ok();
    let other = run(&data, "topic create full --if-not-exists --partitions 6");
    assert!(other.code == Some(0) && other.err.contains("other settings"));
    has_lines(&run(&data, "topic describe full").ok(), &["partitions\t5"]);
    assert_eq!(
        run(&data, "topic delete full").ok(),
        "deleted topic full (5 partitions, 0 records, 0 B)\n"
    );
    assert_eq!(
        run(&data, "topic list").ok(),
        "plain\t1 partition\t0 records\t0 B\n"
    );
    assert!(!data.join("full").exists());
}

#[test]
fn records_are_erased_on_request() {
    let (_dir, data) = with_topic("customers --compaction 1d --compaction-lag-max 2d");
    has_lines(
        &run(&data, "topic describe customers").ok(),
        &["compaction-lag-max\t2 d"],
    );
    let is_in_files = |text: &str| {
        let contains = |bytes: &Vec<u8>| bytes.windows(text.len()).any(|it| it == text.as_bytes());
        files(&data).values().any(contains)
    };
    let lines = "alice:first street\nbob:second street\ncarol:third street\nalice:";
    feed(
        &data,
        "produce customers --key-separator : --tombstones",
        lines,
    )
    .ok();
    assert!(is_in_files("first street"));
    run(&data, "topic compact customers").ok();
    assert!(!is_in_files("first street") && is_in_files("second street"));

    assert_eq!(
        run(&data, "topic delete-records customers --before 2").ok(),
        "deleted 2 records of topic customers\n"
    );
    assert!(!is_in_files("second street") && is_in_files("third street"));
    run(&data, "topic delete-records customers --partition 0 --all").ok();
    assert!(!is_in_files("third street"));
}

#[test]
fn an_offset_deletes_no_records_of_several_partitions() {
    let (_dir, data) = with_topic("orders --partitions 2");
    for partition in 0..2 {
        feed(
            &data,
            &format!("produce orders --partition {partition}"),
            "a\nb\n",
        )
        .ok();
    }
    let refused = run(&data, "topic delete-records orders --before 1");
    assert_eq!(refused.code, Some(2));
    assert_eq!(run(&data, "consume orders").ok().lines().count(), 4);
}

#[test]
fn a_shorter_retention_is_applied_at_once() {
    let dir = TempDir::new();
    let earlier = SystemTime::now() - Duration::from_secs(60);
    let options = Broker::options().clock(Clock::manual(earlier.into()));
    let broker = options.open(&*dir).unwrap();
    let topic = broker.create_topic("logs", TopicOptions::new()).unwrap();
    topic
        .partition(0)
        .unwrap()
        .append([Record::new("old")])
        .wait()
        .unwrap();
    broker.close().unwrap();
    run(&dir, "topic alter logs --retention 10s").ok();
    assert_eq!(run(&dir, "consume logs").ok(), "");
}

#[test]
fn records_with_and_without_keys() {
    let (_dir, data) = with_topic("orders --partitions 3");
    let lines = "alice:42\nbob:7\nalice:43:44\n:empty key\nno key";
    let printed = feed(
        &data,
        "produce orders --key-separator : --print-offsets",
        lines,
    )
    .ok();
    let expected = [
        (Some("alice"), "42"),
        (Some("bob"), "7"),
        (Some("alice"), "43:44"),
        (Some(""), "empty key"),
        (None, "no key"),
    ];
    assert_eq!(printed.lines().count(), expected.len());
    let consumed = objects(&run(&data, "consume orders --format json").ok());
    assert_eq!(consumed.len(), expected.len());
    for ((key, value), place) in expected.into_iter().zip(printed.lines()) {
        let is_there =
            |object: &&Value| format!("{} {}", object["partition"], object["offset"]) == place;
        let mut found = consumed.iter().find(is_there).unwrap().clone();
        found
            .as_object_mut()
            .unwrap()
            .retain(|name, _| ["topic", "key", "value", "headers"].contains(&name.as_str()));
        assert_eq!(
            found,
            json!({ "topic": "orders", "key": key, "value": value, "headers": [] })
        );
    }
    let partition_of_alice = printed.split(' ').next().unwrap();
    let values = run(
        &data,
        &format!("consume orders --partition {partition_of_alice}"),
    )
    .ok();
    has_lines(&values, &["42", "43:44"]);
    let pairs = run(
        &data,
        "consume orders --format key-value --key-separator =>",
    )
    .ok();
    has_lines(&pairs, &["alice=>42", "=>no key"]);
    assert_eq!(
        feed(&data, "produce orders", "").ok(),
        "",
        "no line is no record"
    );
}

#[test]
fn json_has_everything_of_a_record() {
    let dir = TempDir::new();
    let broker = Broker::open(&*dir).unwrap();
    let partition = broker
        .create_topic("odd", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    let headers = [
        Header::new("h", "1"),
        Header::new("h", &[0x80_u8]),
        Header {
            name: "n",
            value: None,
        },
    ];
    for record in [
        Record::new(&[0xff_u8, 0xfe])
            .key(&[0xc3_u8])
            .timestamp(Timestamp::from_millis(0)),
        Record::tombstone()
            .key("k")
            .timestamp(Timestamp::from_millis(1_358_251_200_123)),
        Record::new("q\"\\\n\u{1}é").timestamp(Timestamp::from_millis(-1)),
        Record::new("")
            .headers(&headers)
            .timestamp(Timestamp::from_millis(-100_000_000_000_000)),
    ] {
        partition.append([record]).wait().unwrap();
    }
    broker.close().unwrap();
    let expected = [
        json!({ "timestamp": "1970-01-01T00:00:00.000Z", "key_base64": "ww==", "value_base64": "//4=", "headers": [] }),
        json!({ "timestamp": "2013-01-15T12:00:00.123Z", "key": "k", "value": null, "headers": [] }),
        json!({ "timestamp": "1969-12-31T23:59:59.999Z", "key": null, "value": "q\"\\\n\u{1}é", "headers": [] }),
        json!({ "timestamp_ms": -100_000_000_000_000_i64, "key": null, "value": "", "headers": [
            { "name": "h", "value": "1" }, { "name": "h", "value_base64": "gA==" }, { "name": "n", "value": null },
        ] }),
    ];
    let printed = run(&dir, "consume odd --format json").ok();
    assert!(
        printed.starts_with(r#"{"topic":"odd","partition":0,"offset":0,"timestamp":"#),
        "{printed}"
    );
    for (offset, (mut found, expected)) in objects(&printed).into_iter().zip(expected).enumerate() {
        let fields = found.as_object_mut().unwrap();
        assert_eq!(
            ["topic", "partition", "offset"].map(|name| fields.remove(name).unwrap()),
            [json!("odd"), json!(0), json!(offset)]
        );
        assert_eq!(found, expected);
    }
    // The first record with this time or a later one, and all behind it.
    assert_eq!(
        run(&dir, "consume odd --from 2000-01-01T01:00:00+01:00")
            .ok()
            .lines()
            .count(),
        4
    );
    assert_eq!(
        run(&dir, "consume odd --from 2013-01-15T12:00:00.124Z").ok(),
        ""
    );
}

#[test]
fn consume_begins_and_ends_where_it_should() {
    let (_dir, data) = with_topic("one");
    let input: String = (0..100).map(|number| format!("{number}\n")).collect();
    feed(&data, "produce one --batch 7", &input).ok();
    for (args, expected) in [
        ("", &*input),
        ("--from latest", ""),
        ("--from 100", ""),
        ("--from 98", "98\n99\n"),
        ("--from 10 --max 3", "10\n11\n12\n"),
        ("--max 0", ""),
        ("--from earliest --partition 0 --max 1", "0\n"),
    ] {
        assert_eq!(
            run(&data, &format!("consume one {args}")).ok(),
            expected,
            "{args}"
        );
    }
}

#[test]
fn commands_that_read_work_beside_a_writer() {
    let (_dir, data) = with_topic("orders --partitions 3");
    let broker = Broker::open(&data).unwrap();
    let append = |partition, value| {
        let topic = broker.topic("orders").unwrap();
        topic
            .partition(partition)
            .unwrap()
            .append([Record::new(value)])
            .wait()
            .unwrap();
    };
    append(1, "first");
    let mut follower = piped(&data, "consume orders --follow --max 4");
    let mut lines = BufReader::new(follower.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "first");
    for (partition, value) in [(0, "second"), (2, "third")] {
        append(partition, value);
        assert_eq!(lines.next().unwrap(), value);
    }
    // A partition that is added later is read from its beginning.
    broker
        .alter_topic("orders", |options| options.partitions(4))
        .unwrap();
    append(3, "fourth");
    assert_eq!(lines.next().unwrap(), "fourth");
    assert!(
        follower.wait().unwrap().success(),
        "it ends after four records"
    );

    let segment = data.join("orders/1/tail-1");
    for args in [
        "topic list",
        "topic describe orders",
        "verify",
        "consume orders",
        &format!("dump {}", segment.display()),
    ] {
        assert!(!run(&data, args).ok().is_empty(), "{args}");
    }
    broker.close().unwrap();
}

#[test]
fn one_partition_is_followed_from_its_end() {
    let (_dir, data) = with_topic("orders --partitions 3");
    let broker = Broker::open(&data).unwrap();
    let topic = broker.topic("orders").unwrap();
    let mut child = piped(
        &data,
        "consume orders --partition 2 --from latest --follow --max 1",
    );
    // What is appended before the tool has begun is not the latest.
    wait_for("the end of the tool", || {
        topic
            .partition(0)
            .unwrap()
            .append([Record::new("other")])
            .wait()
            .unwrap();
        topic
            .partition(2)
            .unwrap()
            .append([Record::new("this")])
            .wait()
            .unwrap();
        child.try_wait().unwrap()
    });
    assert_eq!(Run::from(child.wait_with_output().unwrap()).ok(), "this\n");
    broker.close().unwrap();
}

/// The service keeps its groups for longer than a week.
#[test]
fn the_tool_forgets_no_group() {
    let (_dir, data) = with_topic("orders");
    let day = Duration::from_secs(86_400);
    let clock = Clock::manual(Timestamp::from(SystemTime::now()) - 20 * day);
    let options = Broker::options()
        .clock(clock.clone())
        .maintenance(Maintenance::Manual)
        .offsets_retention(90 * day);
    let commit = |broker: &Broker, group| {
        broker
            .reset_group_offsets(group, [(("orders", 0), StartAt::Earliest)])
            .unwrap()
    };
    let broker = options.clone().open(&data).unwrap();
    commit(&broker, "monthly");
    broker.close().unwrap();
    let broker = options.open(&data).unwrap();
    assert_eq!(broker.groups().unwrap(), ["monthly"]);
    clock.advance(20 * day);
    commit(&broker, "other");
    broker.close().unwrap();
    run(&data, "group reset third orders --to earliest").ok();
    assert_eq!(run(&data, "group list").ok(), "monthly\nother\nthird\n");
}

#[test]
fn a_group_goes_on_where_it_has_stopped() {
    let (_dir, data) = with_topic("orders --partitions 3");
    let produce = |numbers: std::ops::Range<u32>| {
        let lines: String = numbers
            .map(|number| format!("key {number}:{number}\n"))
            .collect();
        feed(&data, "produce orders --key-separator :", lines).ok();
    };
    let sorted = |text: &str| {
        let mut numbers: Vec<u32> = text.lines().map(|line| line.parse().unwrap()).collect();
        numbers.sort_unstable();
        numbers
    };
    produce(0..100);
    assert_eq!(run(&data, "group list").ok(), "");
    let first = run(&data, "consume orders --group billing --max 30").ok();
    assert_eq!(first.lines().count(), 30);
    let rest = run(&data, "consume orders --group billing").ok();
    assert_eq!(
        sorted(&(first + &rest)),
        (0..100).collect::<Vec<_>>(),
        "each record once"
    );
    assert_eq!(run(&data, "consume orders --group billing").ok(), "");
    assert_eq!(run(&data, "group list").ok(), "billing\n");

    produce(100..110);
    let broker = Broker::open(&data).unwrap();
    let described = run(&data, "group describe billing").ok();
    let (head, table) = described.split_once("\n\n").unwrap();
    assert_eq!(head, "state\tunknown\nmembers\tunknown");
    let lags = table
        .lines()
        .skip(1)
        .map(|line| line.rsplit('\t').next().unwrap().parse::<u64>().unwrap());
    assert_eq!(
        (lags.sum::<u64>(), table.lines().count()),
        (10, 4),
        "{described}"
    );
    broker.close().unwrap();

    let reset = run(&data, "group reset billing orders --to earliest").ok();
    assert_eq!(reset, "orders-0\t0\norders-1\t0\norders-2\t0\n");
    assert_eq!(
        sorted(&run(&data, "consume orders --group billing").ok()),
        (0..110).collect::<Vec<_>>()
    );
    run(&data, "group reset billing orders --partition 1 --to 5").ok();
    let described = run(&data, "group describe billing").ok();
    assert!(
        described
            .lines()
            .any(|line| line.starts_with("orders-1\t5\t")),
        "{described}"
    );
    run(
        &data,
        "group reset billing orders --to 2100-01-01T00:00:00Z",
    )
    .ok();
    assert_eq!(run(&data, "consume orders --group billing").ok(), "");
    run(&data, "group delete billing").ok();
    assert_eq!(run(&data, "group list").ok(), "");
    assert_eq!(
        run(&data, "consume orders --group new --from latest").ok(),
        ""
    );
    // The next run goes on there.
    feed(&data, "produce orders", "later\n").ok();
    assert_eq!(
        run(&data, "consume orders --group new --from latest").ok(),
        "later\n"
    );
}

#[test]
fn files_are_dumped() {
    let (_dir, data) = with_topic("orders");
    feed(
        &data,
        "produce orders --key-separator :",
        "alice:42\nalice:43\n",
    )
    .ok();
    let dump = |args: &str| {
        Run::from(
            tool(&format!("dump {}/orders/{args}", data.display()))
                .output()
                .unwrap(),
        )
        .ok()
    };
    let segment = dump("0/tail-1 --records");
    for part in [
        "0 header sequence=1",
        "48 batch base_offset=0 records=2",
        "key=alice value=42",
        "key=alice value=43",
    ] {
        assert!(segment.contains(part), "{part:?} is missing in\n{segment}");
    }
    assert!(dump("0/state").contains("log_start=0"));
    // A fast log prepares its next file, which has no header yet.
    std::fs::write(data.join("orders/0/new-2"), [0; 8192]).unwrap();
    assert_eq!(dump("0/new-2").trim(), "0 free bytes=8192");
}

#[test]
fn verify_changes_nothing() {
    let (_dir, data) = with_topic("orders --partitions 3");
    let input: String = (0..1_000)
        .map(|number| format!("{number}:{number}\n"))
        .collect();
    feed(&data, "produce orders --key-separator :", input).ok();
    let before = files(&data);
    let printed = run(&data, "verify").ok();
    assert!(
        printed.contains("1 topic, 3 partitions") && printed.contains("1,000 offsets: no damage"),
        "{printed}"
    );
    let printed = run(&data, "verify orders --partition 1").ok();
    assert!(printed.contains("1 topic, 1 partition,"), "{printed}");
    assert!(files(&data) == before);
}

/// One partition that cannot be opened does not hide the others, and the committed offsets are looked at as well.
#[test]
fn verify_lists_all_damage() {
    let (dir, data) = with_topic("orders --partitions 3");
    let input: String = (0..100)
        .map(|number| format!("{number}:{number}\n"))
        .collect();
    feed(&data, "produce orders --batch 10 --key-separator :", input).ok();
    run(&data, "consume orders --group g").ok();
    damage_batch(&data.join("orders/2/tail-1"), 0);
    damage_batch(&data.join("__consumer_offsets/0/tail-1"), 0);
    std::fs::remove_dir_all(data.join("orders/0")).unwrap();
    let verified = run(&data, "verify");
    let printed = String::from_utf8(verified.out).unwrap();
    for place in [
        "orders-0: damaged",
        "orders-2: damaged",
        "__consumer_offsets: damaged",
    ] {
        assert!(printed.contains(place), "{place} is missing in\n{printed}");
    }
    let printed = run(
        &data,
        &format!("repair orders --to {}", dir.join("copy").display()),
    )
    .ok();
    assert!(
        printed.contains("orders-0: its directory is missing")
            && printed.contains("orders-2: copied"),
        "{printed}"
    );
    assert!(
        printed.contains("`annals group reset GROUP orders --partition 0 --to earliest`"),
        "{printed}"
    );
    run(
        &data,
        &format!(
            "repair __consumer_offsets --to {}",
            dir.join("offsets").display()
        ),
    )
    .ok();
}

#[test]
#[cfg(unix)] // On Windows, a link needs a privilege.
fn repair_follows_no_link() {
    let (dir, data) = with_topic("orders");
    run(&data, "consume orders --group g --from latest").ok();
    let settings = data.join("__consumer_offsets/topic");
    fs::write(dir.join("secret"), "secret").unwrap();
    fs::remove_file(&settings).unwrap();
    std::os::unix::fs::symlink(dir.join("secret"), settings).unwrap();
    assert_ne!(
        run(
            &data,
            &format!(
                "repair __consumer_offsets --to {}",
                dir.join("copy").display()
            )
        )
        .code,
        Some(0)
    );
    assert!(!dir.join("copy/topic").exists());
}

#[test]
fn a_partition_that_only_looks_empty_is_damage() {
    let (_dir, data) = with_topic("orders --segment-bytes-max 4KiB --batch-bytes-max 2KiB");
    feed(&data, "produce orders --batch 1", "a line\n".repeat(200)).ok();
    for file in fs::read_dir(data.join("orders/0"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if file.extension().is_none() {
            fs::remove_file(file).unwrap();
        }
    }
    assert_eq!(run(&data, "consume orders").code, Some(3));
}

#[test]
fn numbers_that_are_too_large_are_refused() {
    let (_dir, data) = with_topic("orders");
    for command in [
        "verify orders",
        "consume orders",
        "group reset g orders --to earliest",
    ] {
        assert_eq!(
            run(&data, &format!("{command} --partition 4294967295")).code,
            Some(2),
            "{command}"
        );
    }
    assert_eq!(
        run(&data, "bench --record-bytes 1MiB --records 100").code,
        Some(2)
    );
}

/// The offsets of the good records stay, and the group goes on where it has stopped.
#[test]
fn logins_and_rights_are_not_repaired() {
    for topic in ["__kafka_acls", "__kafka_users"] {
        let (dir, data) = with_topic(topic);
        let copy = dir.join("copy");
        let refused = run(&data, &format!("repair {topic} --to {}", copy.display()));
        assert_eq!(refused.code, Some(1));
        assert!(!copy.exists());
    }
}

#[test]
fn a_damaged_topic_is_repaired() {
    let (dir, data) = with_topic("orders --partitions 2");
    let produce = |data: &Path, numbers: std::ops::Range<u32>| {
        let input: String = numbers
            .map(|number| format!("{number}:{number}\n"))
            .collect();
        feed(data, "produce orders --batch 10 --key-separator :", input).ok()
    };
    produce(&data, 0..100);
    let before = run(&data, "consume orders --format json --group g").ok();
    damage_batch(&data.join("orders/1/tail-1"), 4);
    assert_eq!(run(&data, "verify").code, Some(3));

    let copy = dir.join("copy");
    let printed = run(&data, &format!("repair orders --to {}", copy.display())).ok();
    let lost = printed
        .lines()
        .find_map(|line| line.strip_prefix("orders-1: offsets "))
        .unwrap();
    let [from, to] = [0, 2].map(|word| lost.split(' ').nth(word).unwrap().parse::<u64>().unwrap());
    assert!(
        lost.ends_with("(exclusive) are lost") && from < to,
        "{printed}"
    );
    fs::rename(data.join("orders"), dir.join("damaged")).unwrap();
    fs::rename(&copy, data.join("orders")).unwrap();

    run(&data, "verify").ok();
    let is_lost = |line: &Value| {
        line["partition"] == 1 && (from..to).contains(&line["offset"].as_u64().unwrap())
    };
    let expected: Vec<_> = objects(&before)
        .into_iter()
        .filter(|line| !is_lost(line))
        .collect();
    assert_eq!(
        objects(&run(&data, "consume orders --format json").ok()),
        expected
    );
    produce(&data, 100..110);
    assert_eq!(
        run(&data, "consume orders --group g").ok().lines().count(),
        10
    );
}

/// If the settings of a topic are damaged, its partitions can be copied into a new topic.
#[test]
fn partitions_of_a_damaged_topic_are_saved() {
    let (dir, data) = with_topic("orders --partitions 2");
    feed(
        &data,
        "produce orders --key-separator :",
        "a:1\nb:2\nc:3\nd:4\n",
    )
    .ok();
    let before = run(&data, "consume orders").ok();
    fs::write(data.join("orders/topic"), "rubbish").unwrap();
    crate::errors::refused("damage", run(&data, "consume orders"));
    let new = dir.join("new");
    run(&new, "topic create orders --partitions 2").ok();
    for partition in 0..2 {
        let to = new.join(format!("orders/{partition}"));
        run(
            &data,
            &format!(
                "repair orders --partition {partition} --to {}",
                to.display()
            ),
        )
        .ok();
    }
    assert_eq!(run(&new, "consume orders").ok(), before);
}

/// There are more partitions than files that the process may open.
#[test]
#[cfg_attr(
    any(not(target_os = "linux"), qemu),
    ignore = "the bash of Linux has to start the tool directly"
)]
fn many_partitions_need_few_files() {
    let (dir, data) = with_topic("many --partitions 100");
    let input = dir.join("input");
    fs::write(
        &input,
        (0..5_000)
            .map(|number| format!("{number}:{number}\n"))
            .collect::<String>(),
    )
    .unwrap();
    for args in [
        "produce many --key-separator :",
        "consume many",
        "consume many --group g",
        "verify",
        "group describe g",
    ] {
        let script = format!(
            "ulimit -n 40; exec {} {args} --dir {}",
            env!("CARGO_BIN_EXE_annals"),
            data.display()
        );
        let printed = Command::new("bash")
            .args(["-c", &script])
            .stdin(fs::File::open(&input).unwrap())
            .output()
            .unwrap();
        let printed = Run::from(printed).ok();
        assert!(
            !args.starts_with("consume") || printed.lines().count() == 5_000,
            "{args}: {}",
            printed.lines().count()
        );
    }
}

#[test]
fn bench_prints_its_results_and_leaves_nothing() {
    let dir = TempDir::new();
    for mode in ["automatic", "pwrite"] {
        let args =
            format!("bench --records 1000 --record-bytes 1KiB --batch 10 --write-mode {mode}");
        let printed = run(&dir, &args).ok();
        let expected = [
            "1,000 records of 1 KiB, 10 to a batch",
            "append, written:",
            "append, durable:",
            "read, verified:",
            "p99",
        ];
        for part in expected {
            assert!(printed.contains(part), "{part:?} is missing in\n{printed}");
        }
        assert_eq!(fs::read_dir(&*dir).unwrap().count(), 0);
    }
}

/// The reader of the output may close the pipe at any time.
#[test]
fn a_closed_pipe_is_no_error() {
    let (_dir, data) = with_topic("orders");
    let input: String = (0..200_000)
        .map(|number| format!("line {number}\n"))
        .collect();
    feed(&data, "produce orders", &input).ok();
    for args in [
        "consume orders",
        "consume orders --format json",
        "produce orders --print-offsets --batch 10",
    ] {
        let mut child = piped(&data, args);
        let mut stdin = child.stdin.take().unwrap();
        let mut stdout = child.stdout.take().unwrap();
        std::thread::scope(|scope| {
            let input = &input;
            scope.spawn(move || drop(stdin.write_all(input.as_bytes())));
            stdout.read_exact(&mut [0; 3]).unwrap();
            drop(stdout);
            let run = Run::from(child.wait_with_output().unwrap());
            assert_eq!((run.code, run.err.as_str()), (Some(0), ""), "{args}");
        });
    }
    // The records are stored although nobody has read their offsets.
    assert_eq!(run(&data, "consume orders").ok().lines().count(), 400_000);
    // The exit code is the same if nobody reads the error.
    let mut child = piped(&data, "consume none");
    drop(child.stderr.take());
    assert_eq!(child.wait().unwrap().code(), Some(1));
}

#[test]
fn help_has_examples() {
    for args in [
        "",
        "topic create",
        "topic list",
        "topic describe",
        "topic alter",
        "topic delete",
        "produce",
        "consume",
        "group list",
        "group describe",
        "group reset",
        "group delete",
        "process list",
        "process delete",
        "transaction list",
        "transaction abort",
        "dump",
        "verify",
        "repair",
        "bench",
        "completions",
    ] {
        let printed = Run::from(tool(&format!("{args} --help")).output().unwrap()).ok();
        assert!(
            printed.contains("Example"),
            "{args} has no example:\n{printed}"
        );
    }
    let version = Run::from(tool("--version").output().unwrap()).ok();
    assert_eq!(version, format!("annals {}\n", env!("CARGO_PKG_VERSION")));
}

#[test]
#[cfg_attr(
    any(not(target_os = "linux"), qemu),
    ignore = "the bash of Linux has to start the tool directly"
)]
fn bash_completes_commands_and_options() {
    let script = r#"source <("$0" completions bash); COMP_WORDS=(annals "$@"); COMP_CWORD=$#
        _annals annals "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[@]}""#;
    for (words, expected) in [
        ("top", "topic\n"),
        ("consume --unt", "--until\n"),
        ("produce --format j", "json\n"),
    ] {
        let mut bash = Command::new("bash");
        bash.args(["-c", script, env!("CARGO_BIN_EXE_annals")]);
        let output = bash.args(words.split(' ')).output().unwrap();
        assert_eq!(Run::from(output).ok(), expected);
    }
}

#[test]
fn the_environment_names_the_directory() {
    let (_dir, data) = with_topic("orders");
    // `--dir` wins over the variable.
    for (mut command, directory) in [
        (tool("topic list"), data.as_path()),
        (on(&data, "topic list"), Path::new("nowhere")),
    ] {
        assert_eq!(
            Run::from(command.env("ANNALS_DIR", directory).output().unwrap()).ok(),
            "orders\t1 partition\t0 records\t0 B\n"
        );
    }
}

#[test]
fn a_backup_is_made_beside_a_service() {
    let (dir, data) = with_topic("orders");
    let service = annals::Broker::open(&data).unwrap();
    let orders = service.topic("orders").unwrap().partition(0).unwrap();
    let copy = dir.join("copy");
    let backup = |to: &Path| Run::from(on(&data, "backup").arg(to).output().unwrap());
    for (value, expected) in [("first", "first\n"), ("second", "first\nsecond\n")] {
        orders.append([annals::Record::new(value)]).wait().unwrap();
        assert!(
            backup(&copy)
                .ok()
                .starts_with("the backup has 1 topic and ")
        );
        let consumed = on(&copy, "consume orders").output().unwrap();
        assert_eq!(Run::from(consumed).ok(), expected);
    }
    let swapped = on(&copy, "backup").arg(&data).output().unwrap();
    assert_eq!(swapped.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&swapped.stderr).contains("is no backup"));
}

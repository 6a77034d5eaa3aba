//! Each row of the table of errors in `docs/tool.md`: what causes it, its exit code and its advice.

use crate::process::{Run, feed, on, piped, run, tool, with_topic};
use crate::support::TempDir;
use annals::{Broker, Partition, Record, TopicOptions};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const TABLE: &str = include_str!("../../docs/tool.md");

/// Compares what a process has printed with the row of its error.
#[track_caller]
pub(crate) fn refused(error: &str, run: Run) {
    let row = TABLE
        .lines()
        .find(|line| line.starts_with(&format!("| {error} | ")));
    let cells: Vec<_> = row
        .expect("each error has a row")
        .trim_end_matches(" |")
        .split(" | ")
        .collect();
    let (code, advice) = (cells[1].parse().unwrap(), cells[3]);
    assert_eq!(run.code, Some(code), "{error}: {}", run.err);
    if error == "wrong-usage" {
        return assert!(run.err.contains(advice), "{}", run.err);
    }
    let lines: Vec<_> = run.err.lines().rev().take(2).collect();
    assert_eq!(lines[0], format!("  next: {advice}"), "{}", run.err);
    assert!(
        lines[1].len() > "annals: ".len() && lines[1].starts_with("annals: "),
        "{}",
        run.err
    );
}

/// The topic `orders` with a hundred records in ten batches, and the segment that they are in.
fn with_records() -> (TempDir, PathBuf, PathBuf) {
    let (dir, data) = with_topic("orders");
    let input: String = (0..100)
        .map(|number| format!("record {number}\n"))
        .collect();
    feed(&data, "produce orders --batch 10", input).ok();
    let segment = data.join("orders/0/tail-1");
    (dir, data, segment)
}

/// Changes a byte of the batch with this number.
pub(crate) fn damage_batch(segment: &Path, batch: usize) {
    let dumped = Run::from(tool("dump").arg(segment).output().unwrap()).ok();
    let line = dumped
        .lines()
        .filter(|line| line.contains(" batch "))
        .nth(batch)
        .expect("there are ten");
    let position: usize = line.split(' ').next().unwrap().parse().unwrap();
    let mut bytes = fs::read(segment).unwrap();
    bytes[position + 90] ^= 0x10;
    fs::write(segment, bytes).unwrap();
}

#[test]
fn usage() {
    let (_dir, data) = with_topic("orders --partitions 3");
    for args in [
        "topic",
        "topic create",
        "frobnicate",
        "produce orders --batch 0",
        "produce orders --key-separator=",
        "produce orders --durability perhaps",
        "consume orders --from noon",
        "consume orders --from 9223372036854775808",
        "consume orders --max -1",
        "consume orders --format xml",
        "consume orders --group g --follow",
        "consume orders --group g --partition 0",
        "consume orders --key-separator :",
        "consume orders --group g --key k",
        "consume orders --last 1 --from 2h",
        "consume orders --until 2h --follow",
        "consume orders --from -5",
        "consume orders --from 1h --until 2h",
        "consume orders --partition 0 --from 5 --until 3",
        "produce orders --header without-value",
        "produce orders --format json --key-separator :",
        "produce orders --format json --tombstones",
        "produce orders --keep-partitions",
        "topic alter orders --retention 1.5",
        "topic create x --retention 7d,7d",
        "topic alter orders --retention 30",
        "topic alter orders --retention 6M",
        "topic create x --compaction never",
        "topic create x --segment-bytes-max 1line",
        "topic create x --segment-age-max soon",
        "verify --partition 1",
        "repair orders",
        "bench --records 0",
        "bench --records 1 --record-bytes 64MiB",
        "bench --records 65000 --batch 65000 --record-bytes 1030",
    ] {
        refused("wrong-usage", run(&data, args));
    }
    refused("no-directory", tool("topic list").output().unwrap().into());
}

#[test]
fn names_and_values() {
    let (dir, data) = with_topic("orders --partitions 3");
    for (error, args) in [
        ("bad-value", "topic create a/b"),
        ("bad-value", "topic create .."),
        ("bad-value", "topic create x --partitions 0"),
        ("bad-value", "topic create x --segment-bytes-max 1"),
        ("bad-value", "topic alter orders --partitions 2"),
        ("bad-value", "topic alter orders --batch-bytes-max 1"),
        ("bad-value", "group describe a\u{7}b"),
        ("bad-value", "consume orders --group a\u{7}b"),
        ("offset-of-many", "consume orders --from 1"),
        ("offset-of-many", "consume orders --from 1 --group g"),
        ("offset-of-many", "consume orders --until 1"),
        ("no-partition", "produce orders --partition 3"),
        ("offset-of-many", "group reset g orders --to 1"),
        ("no-topic", "topic describe x"),
        ("no-topic", "topic alter x"),
        ("no-topic", "topic delete x"),
        ("no-topic", "produce x"),
        ("no-topic", "consume x"),
        ("no-topic", "verify x"),
        ("no-topic", "repair x --to y"),
        ("no-partition", "consume orders --partition 3"),
        ("no-partition", "verify orders --partition 3"),
        ("no-partition", "repair orders --partition 3 --to y"),
        (
            "no-partition",
            "group reset g orders --partition 3 --to latest",
        ),
        ("no-group", "group describe x"),
        ("no-group", "group delete x"),
        ("topic-exists", "topic create orders"),
    ] {
        refused(error, run(&data, args));
    }
    assert_eq!(
        run(&data, "topic list").ok(),
        "orders\t3 partitions\t0 records\t0 B\n"
    );
    let nowhere = dir.join("nowhere");
    for args in [
        "topic list",
        "topic describe x",
        "topic alter x",
        "topic delete x",
        "produce x",
        "consume x",
        "verify",
    ] {
        refused("no-data", run(&nowhere, args));
        assert!(!nowhere.exists(), "{args} has created the directory");
    }
    Partition::open(&nowhere)
        .unwrap()
        .append([Record::new("a")])
        .wait()
        .unwrap();
    refused("single-partition", run(&nowhere, "topic create x"));
}

#[test]
fn an_empty_directory_does_not_become_a_data_directory() {
    let dir = TempDir::new();
    for args in [
        "produce x",
        "topic delete x",
        "consume x --group g",
        "verify",
    ] {
        let run = run(&dir, args);
        assert_eq!(fs::read_dir(&*dir).unwrap().count(), 0, "{args}");
        refused("no-data", run);
    }
}

#[test]
fn a_refused_partition_leaves_no_directory() {
    let (dir, data) = with_topic("orders");
    let (log, in_topic) = (dir.join("log"), data.join("orders/1"));
    Partition::options()
        .settings(TopicOptions::new().segment_bytes_max(1))
        .open(&log)
        .unwrap_err();
    Partition::open(&in_topic).unwrap_err();
    assert_eq!([log.exists(), in_topic.exists()], [false; 2]);
}

#[test]
fn a_topic_is_deleted_while_it_is_followed() {
    for args in [
        "consume orders --follow",
        "consume orders --follow --partition 1",
    ] {
        let (_dir, data) = with_topic("orders --partitions 3");
        let broker = Broker::open(&data).unwrap();
        let topic = broker.topic("orders").unwrap();
        topic
            .partition(1)
            .unwrap()
            .append([Record::new("first")])
            .wait()
            .unwrap();
        let mut child = piped(&data, args);
        let mut first = [0; 6];
        child
            .stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut first)
            .unwrap();
        broker.delete_topic("orders").unwrap();
        refused("topic-gone", child.wait_with_output().unwrap().into());
    }
}

#[test]
fn a_copy_needs_a_new_place() {
    let (dir, data) = with_topic("orders");
    fs::create_dir_all(dir.join("full/of/files")).unwrap();
    for (to, args) in [
        (&*dir.join("full"), ""),
        (&data.join("copy"), ""),
        (&dir.join("full"), "--partition 0"),
    ] {
        refused(
            "bad-place",
            run(
                &data,
                &format!("repair orders {args} --to {}", to.display()),
            ),
        );
    }
    assert!(!data.join("copy").exists());
    fs::write(dir.join("file"), "").unwrap();
    // Windows removes `none/..` from a path without looking at the disk.
    let through_nothing = cfg!(unix).then_some("none/../copy");
    for to in ["file", "file/copy"].into_iter().chain(through_nothing) {
        refused(
            "bad-place",
            run(
                &data,
                &format!("repair orders --to {}", dir.join(to).display()),
            ),
        );
    }
}

#[test]
fn another_process_has_the_directory_open() {
    let (_dir, data) = with_topic("orders");
    let broker = Broker::open(&data).unwrap();
    for args in [
        "topic create x",
        "topic alter orders",
        "topic delete orders",
        "produce orders",
        "consume orders --group g",
        "group reset g orders --to latest",
        "group delete g",
        "repair orders --to copy",
    ] {
        let run = run(&data, args);
        assert!(
            run.err.contains(&format!("process {}", std::process::id())),
            "it names the process: {}",
            run.err
        );
        refused("locked", run);
    }
    broker.close().unwrap();
}

#[test]
fn offsets_out_of_range() {
    let (_dir, data, _) = with_records();
    refused("out-of-range", run(&data, "consume orders --from 101"));
    refused("out-of-range", run(&data, "group reset g orders --to 101"));
    run(&data, "group reset g orders --to 10").ok();
    let broker = Broker::open(&data).unwrap();
    broker
        .topic("orders")
        .unwrap()
        .partition(0)
        .unwrap()
        .delete_records(50)
        .unwrap();
    broker.close().unwrap();
    refused("out-of-range", run(&data, "consume orders --from 49"));
    let behind = run(&data, "consume orders --group g --max 1");
    assert!(
        behind.err.contains("offsets 10 to 49 were deleted"),
        "{behind:?}"
    );
    assert_eq!(behind.out, b"record 50\n");
    assert_eq!(
        run(&data, "consume orders --group g --max 1").ok(),
        "record 51\n"
    );
    assert_eq!(
        run(&data, "consume orders --from 50").ok().lines().count(),
        50
    );
}

#[test]
fn events_of_the_library_are_printed() {
    for (log, is_printed) in [("", true), ("--log error", false)] {
        let (_dir, data) = with_topic("orders");
        let options = Broker::options().maintenance(annals::Maintenance::Manual);
        let log_of_service = options
            .open(&data)
            .unwrap()
            .topic("orders")
            .unwrap()
            .partition(0)
            .unwrap();
        log_of_service
            .append([Record::new("synced")])
            .wait()
            .unwrap();
        log_of_service
            .append_with(annals::Durability::Written, [Record::new(&[1; 500])])
            .wait()
            .unwrap();
        drop(log_of_service);
        damage_batch(&data.join("orders/0/tail-1"), 1);
        let produced = feed(&data, &format!("produce orders {log}"), "a line");
        assert_eq!(produced.code, Some(0));
        assert_eq!(produced.err.contains(" WARN "), is_printed, "{produced:?}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it needs /dev/full")]
fn standard_input_and_output_fail() {
    let (dir, data, _) = with_records();
    let directory = File::open(&*dir).unwrap();
    refused(
        "input",
        on(&data, "produce orders")
            .stdin(directory)
            .output()
            .unwrap()
            .into(),
    );
    for args in ["consume orders", "topic list", "verify"] {
        let full = File::options().write(true).open("/dev/full").unwrap();
        let child = on(&data, args)
            .stdout(full)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        refused("output", child.wait_with_output().unwrap().into());
    }
    fs::write(dir.join("output"), "").unwrap();
    let read_only = File::open(dir.join("output")).unwrap();
    refused(
        "output",
        on(&data, "consume orders --group g")
            .stdout(read_only)
            .output()
            .unwrap()
            .into(),
    );
    assert_eq!(
        run(&data, "consume orders --group g").ok(),
        run(&data, "consume orders").ok()
    );
}

#[test]
#[ignore = "needs strace"]
fn the_disk_fails() {
    for (error, calls, fault, args) in [
        (
            "no-space",
            "pwrite64,fallocate",
            "ENOSPC",
            "topic create more",
        ),
        ("read-only", "mkdir,mkdirat", "EROFS", "topic create more"),
        (
            "disk",
            "fsync,fdatasync,msync",
            "EIO",
            "produce orders --print-offsets",
        ),
    ] {
        let (dir, data) = with_topic("orders");
        let input = dir.join("input");
        fs::write(&input, "a line").unwrap();
        let mut strace = Command::new("strace");
        strace.args([
            "-f",
            "-qq",
            "-o",
            "/dev/null",
            "-e",
            &format!("inject={calls}:error={fault}"),
        ]);
        let tool = on(&data, args);
        strace
            .arg(tool.get_program())
            .args(tool.get_args())
            .stdin(File::open(&input).unwrap());
        let run = Run::from(strace.output().unwrap());
        assert_eq!(run.out, b"", "nothing is acknowledged");
        refused(error, run);
    }
}

/// A signal interrupts every second call of a kind. It is made again, and nobody notices.
#[test]
#[ignore = "needs strace"]
fn interrupted_calls_are_no_errors() {
    for call in [
        "openat",
        "pread64",
        "pwrite64",
        "ftruncate",
        "fdatasync",
        "fsync",
    ] {
        let (dir, data) = with_topic("orders");
        let (input, trace) = (dir.join("input"), dir.join("trace"));
        fs::write(&input, "a line\n").unwrap();
        let mut strace = Command::new("strace");
        strace
            .args([
                "-f",
                "-qq",
                "-e",
                &format!("inject={call}:error=EINTR:when=1+2"),
                "-o",
            ])
            .arg(&trace);
        // Only calls for these files, and none that load the program.
        for path in [
            "",
            "orders/0",
            "orders/topic",
            "orders/0/state",
            "orders/0/new-1",
            "orders/0/tail-1",
        ] {
            strace.arg("-P").arg(data.join(path).components().as_path());
        }
        let tool = on(&data, "produce orders --print-offsets");
        strace
            .arg(tool.get_program())
            .args(tool.get_args())
            .stdin(File::open(&input).unwrap());
        let produced = Run::from(strace.output().unwrap());
        assert_eq!(produced.code, Some(0), "{call}: {}", produced.err);
        assert!(
            fs::read_to_string(&trace).unwrap().contains("INJECTED"),
            "no {call} was interrupted"
        );
        assert_eq!(run(&data, "consume orders").ok(), "a line\n");
    }
}

#[test]
fn files_that_cannot_be_dumped() {
    let dir = TempDir::new();
    let dump = |path: &Path| Run::from(tool("dump").arg(path).output().unwrap());
    refused("no-file", dump(&dir.join("none.log")));
    let notes = dir.join("notes");
    fs::write(&notes, "these are notes").unwrap();
    for path in [
        &notes,
        &*dir,
        Path::new(if cfg!(windows) { "NUL" } else { "/dev/null" }),
    ] {
        refused("not-our-file", dump(path));
    }
}

#[test]
fn another_version_has_written_the_data() {
    // A topic of another version does not hide the others.
    let (_dir, data, _) = with_records();
    run(&data, "topic create newer").ok();
    fs::write(data.join("newer/topic"), "annals topic 99\n").unwrap();
    let verified = run(&data, "verify");
    assert!(
        String::from_utf8_lossy(&verified.out)
            .contains("1 topic, 1 partition, 100 offsets: no damage"),
        "{verified:?}"
    );
    refused("unsupported", verified);
}

#[test]
fn damaged_settings_of_the_committed_offsets_are_not_copied() {
    let [(dir, data, _), (_other_dir, other, _)] = [with_records(), with_records()];
    run(&data, "consume orders --group g").ok();
    run(&other, "consume orders --group other").ok();
    let settings = "__consumer_offsets/topic";
    fs::write(data.join(settings), "damaged").unwrap();
    refused(
        "damage",
        run(
            &data,
            &format!(
                "repair __consumer_offsets --to {}",
                dir.join("copy").display()
            ),
        ),
    );
    // What docs/tool.md advises.
    fs::copy(other.join(settings), data.join(settings)).unwrap();
    assert_eq!(run(&data, "consume orders --group g").ok(), "");
}

#[test]
fn damage() {
    let (_dir, data, segment) = with_records();
    damage_batch(&segment, 4);
    for args in ["consume orders", "consume orders --group g"] {
        let consumed = run(&data, args);
        assert_eq!(
            consumed.out.split(|byte| *byte == b'\n').count(),
            41,
            "{args} prints the records before the damage"
        );
        refused("damage", consumed);
    }
    let dumped = Run::from(tool("dump").arg(&segment).output().unwrap());
    let text = String::from_utf8_lossy(&dumped.out).into_owned();
    assert_eq!(
        (
            text.matches(" batch ").count(),
            text.matches(" damage ").count()
        ),
        (9, 1),
        "{text}"
    );
    refused("damage", dumped);
    let verified = run(&data, "verify");
    assert!(
        String::from_utf8_lossy(&verified.out).contains("orders-0: damaged"),
        "{verified:?}"
    );
    refused("damage-found", verified);
    // Appending needs the header of the last segment, but not the damaged batch.
    feed(&data, "produce orders", "one more").ok();
    let mut bytes = fs::read(&segment).unwrap();
    bytes[20] ^= 0x10;
    fs::write(&segment, bytes).unwrap();
    refused("damage", feed(&data, "produce orders", "another one"));
}

#[test]
fn a_reader_does_not_end_silently_without_the_state() {
    for count in [1, 20] {
        let (_dir, data) = with_topic("orders --segment-bytes-max 4KiB");
        feed(
            &data,
            "produce orders --batch 1",
            format!("{}\n", "x".repeat(500)).repeat(count),
        )
        .ok();
        let directory = data.join("orders/0");
        fs::remove_file(directory.join("state")).unwrap();
        // As after a kill, the last segment has no footer.
        let last = fs::read_dir(&directory)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .max()
            .unwrap();
        let last = File::options().write(true).open(last).unwrap();
        last.set_len(last.metadata().unwrap().len() - 1).unwrap();
        refused("damage", run(&data, "consume orders"));
        let error = Partition::open_read_only(&directory)
            .unwrap()
            .read(0)
            .find_map(Result::err)
            .unwrap();
        assert!(error.to_string().contains("the file state"), "{error}");
    }
}

#[test]
fn a_group_is_described_with_its_damaged_topics() {
    for lost in ["orders/topic", "orders/0"] {
        let (dir, data, _) = with_records();
        run(&data, "topic create returns").ok();
        run(&data, "group reset g orders --to latest").ok();
        run(&data, "group reset g returns --to latest").ok();
        fs::rename(data.join(lost), dir.join("lost")).unwrap();
        let described = run(&data, "group describe g");
        let table = String::from_utf8_lossy(&described.out);
        assert!(
            table.contains("orders-0") && table.contains("returns-0"),
            "{table}"
        );
        refused("damage", described);
    }
}

#[test]
fn a_complete_segment_has_no_free_space() {
    let (_dir, data) = with_topic("orders --segment-bytes-max 4KiB");
    feed(
        &data,
        "produce orders --batch 1",
        format!("{}\n", "x".repeat(500)).repeat(20),
    )
    .ok();
    let segment = data.join("orders/0/00000000000000000000.log");
    let dump = || Run::from(tool("dump").arg(&segment).output().unwrap());
    let positions: Vec<usize> = dump()
        .ok()
        .lines()
        .map(|line| line.split(' ').next().unwrap().parse().unwrap())
        .collect();
    let [.., last_batch, index] = positions[..] else {
        panic!("{positions:?}")
    };
    let mut bytes = fs::read(&segment).unwrap();
    // On a full disk, a segment gets no index.
    fs::write(&segment, &bytes[..index]).unwrap();
    dump().ok();
    for from in [last_batch + 100, last_batch] {
        bytes[from..].fill(0);
        fs::write(&segment, &bytes).unwrap();
        refused("damage", dump());
    }
}

#[test]
fn the_first_and_the_last_time_are_no_errors() {
    let (_dir, data, _) = with_records();
    for (time, count) in [
        ("0000-01-01T00:00:00Z", 100),
        ("9999-12-31T23:59:59Z", 0),
        ("9999-12-31T23:59:59.999-12:00", 0),
    ] {
        assert_eq!(
            run(&data, &format!("consume orders --from {time}"))
                .ok()
                .lines()
                .count(),
            count
        );
    }
}

#[test]
fn a_closed_pipe_does_not_hide_damage() {
    // Each command has to print more than its buffer holds. `verify` prints the name in each line.
    let name = "n".repeat(249);
    let (_dir, data) = with_topic(&format!("{name} --partitions 400"));
    feed(
        &data,
        &format!("produce {name} --key-separator : --batch 1"),
        format!("k:{}\n", "x".repeat(300_000)).repeat(2),
    )
    .ok();
    let directories = (0..400).map(|number| data.join(format!("{name}/{number}")));
    let (used, empty): (Vec<_>, Vec<_>) =
        directories.partition(|directory| directory.join("tail-1").exists());
    empty
        .iter()
        .for_each(|directory| fs::remove_dir_all(directory).unwrap());
    let code = |args: &str| {
        let (_, closed) = std::io::pipe().unwrap();
        on(&data, args)
            .stdout(closed)
            .output()
            .unwrap()
            .status
            .code()
    };
    let (verified, consumed) = (code("verify"), code(&format!("consume {name}")));
    let segment = used[0].join("tail-1");
    damage_batch(&segment, 0);
    let dumped = code(&format!("dump --records {}", segment.display()));
    assert_eq!([verified, consumed, dumped], [Some(3); 3]);
}

#[test]
fn a_page_is_served_beside_a_writer() {
    let (_dir, data) = with_topic("orders");
    let _writer = Broker::open(&data).unwrap();
    let mut server = on(&data, "serve --http 127.0.0.1:0 --allow-host logs.example")
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut url = String::new();
    BufReader::new(server.stdout.take().unwrap())
        .read_line(&mut url)
        .unwrap();
    let address = url
        .trim()
        .trim_start_matches("http://")
        .trim_end_matches('/');
    let get = |host: &str| {
        let mut stream = TcpStream::connect(address).unwrap();
        write!(stream, "GET /topics HTTP/1.0\r\nhost: {host}\r\n\r\n").unwrap();
        std::io::read_to_string(stream).unwrap()
    };
    assert!(get("attacker.example").starts_with("HTTP/1.0 403"));
    let answer = get("logs.example");
    assert!(
        answer.starts_with("HTTP/1.0 200") && answer.contains("\"name\":\"orders\""),
        "{answer}"
    );
    refused("address", run(&data, &format!("serve --http {address}")));
    server.kill().unwrap();
    server.wait().unwrap();
}

#[test]
fn a_journal_that_a_power_cut_has_left() -> annals::Result<()> {
    let (_dir, data) = with_topic("orders --partitions 2");
    let broker = Broker::options().maintenance(annals::Maintenance::Manual);
    let orders = broker.open(&data)?.topic("orders")?;
    for value in ["first", "second"] {
        drop(orders.partition(1)?.append([Record::new(value)]));
        orders.partition(0)?.append([Record::new(value)]).wait()?;
    }
    drop(orders);
    fs::remove_file(data.join("orders/0/new-1"))?;
    let consumed = run(&data, "consume orders --partition 0").ok();
    assert_eq!(consumed, "first\nsecond\n");
    run(&data, "verify").ok();

    let names = crate::support::journal_files(&annals::disk::RealDirectory::open(&data)?);
    let journal = data.join(&names[0]);
    let dumped = Run::from(tool("dump").arg(&journal).output()?).ok();
    assert_eq!(dumped.matches(" entry topic=orders ").count(), 4);
    let sound = fs::read(&journal)?;
    fs::write(&journal, [&[0; 40], &sound[40..]].concat())?;
    let verified = run(&data, "verify orders --partition 1");
    assert_eq!(verified.code, Some(3));
    assert!(String::from_utf8_lossy(&verified.out).contains(&names[0]));
    fs::write(&journal, sound)?;

    run(&data, "recover").ok();
    let consumed = run(&data, "consume orders --partition 0").ok();
    assert_eq!(consumed, "first\nsecond\n");
    Ok(())
}

//! Input that is not plain text: endless lines, text from Windows, and lines that arrive slowly.

use crate::errors::refused;
use crate::process::{feed, piped, run, with_topic};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::Command;

#[test]
#[cfg_attr(
    any(not(target_os = "linux"), qemu),
    ignore = "the bash of Linux has to start the tool directly"
)]
fn an_endless_line_ends_the_command_with_little_memory() {
    let (_dir, data) = with_topic("logs");
    let script = r#"ulimit -v 600000; cat <(echo short) /dev/zero | "$0" produce logs --dir "$1""#;
    let found = Command::new("bash")
        .args(["-c", script, env!("CARGO_BIN_EXE_annals")])
        .arg(&data)
        .output()
        .unwrap();
    let err = String::from_utf8(found.stderr.clone()).unwrap();
    assert!(
        err.contains("line 2 ") && err.contains("1 MiB") && err.contains("(1 record acknowledged)"),
        "{err}"
    );
    refused("too-large", found.into());
    assert_eq!(run(&data, "consume logs").ok(), "short\n");
}

#[test]
fn a_compacted_topic_needs_keys() {
    let (_dir, data) = with_topic("prices --compaction 1d");
    refused(
        "no-key",
        feed(
            &data,
            "produce prices --key-separator :",
            "apple:42\npear\n",
        ),
    );
    assert_eq!(run(&data, "consume prices").ok(), "42\n");
}

#[test]
fn long_lines_can_be_skipped() {
    let (_dir, data) = with_topic("logs --batch-bytes-max 1KiB");
    // The batch of a record is longer than the record, so not all lines below the limit fit.
    let lens = [10, 5_000_000, 900, 1_024, 1_025, 1_023, 0, 20, 2_000];
    let input: String = lens.map(|len| "x".repeat(len) + "\n").concat();
    let produced = feed(&data, "produce logs --skip-long-lines", &input);
    assert!(
        produced.err.contains("line 2 ") && produced.err.contains("skipped 5 lines"),
        "{}",
        produced.err
    );
    assert_eq!(produced.code, Some(0));
    let found: Vec<_> = run(&data, "consume logs")
        .ok()
        .lines()
        .map(str::len)
        .collect();
    assert_eq!(found, [10, 900, 0, 20]);
}

#[test]
fn the_largest_record_of_a_topic_can_be_produced() {
    let (_dir, data) = with_topic("logs --batch-bytes-max 64MiB");
    let line = "x".repeat((64 << 20) - 1_000);
    feed(&data, "produce logs", &line).ok();
    assert_eq!(run(&data, "consume logs").ok().len(), line.len() + 1);
}

#[test]
fn text_from_windows_is_cleaned_if_asked() {
    let (_dir, data) = with_topic("table");
    let text = "\u{feff}alice,1\r\nbob,2\r\n\r\nalice,3";
    let produce = "produce table --key-separator ,";
    let consume = "consume table --format key-value --key-separator =";
    feed(&data, &format!("{produce} --windows-text"), text).ok();
    assert_eq!(run(&data, consume).ok(), "alice=1\nbob=2\n=\nalice=3\n");

    // Without the option, nothing is removed, and there is one warning.
    for (input, expected) in [
        (text, "\u{feff}alice=1\r\nbob=2\r\n=\r\nalice=3\n"),
        ("no,mark\r\n", "no=mark\r\n"),
    ] {
        run(&data, "topic delete table").ok();
        run(&data, "topic create table").ok();
        let produced = feed(&data, produce, input);
        assert_eq!(
            (
                produced.code,
                produced.err.matches("--windows-text").count()
            ),
            (Some(0), 1),
            "{}",
            produced.err
        );
        assert_eq!(run(&data, consume).ok(), expected);
    }
}

#[test]
fn utf_16_is_refused() {
    let (_dir, data) = with_topic("table");
    for input in ["\u{feff}", "\u{feff}a\n"] {
        let little: Vec<u8> = input.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = input.encode_utf16().flat_map(u16::to_be_bytes).collect();
        refused("utf-16", feed(&data, "produce table", &little));
        refused("utf-16", feed(&data, "produce table --windows-text", &big));
    }
    assert_eq!(run(&data, "consume table").ok(), "");
}

/// A batch could hold a thousand lines, and the next line has begun. Even so, each line is acknowledged at once.
#[test]
fn slow_input_does_not_wait_for_a_full_batch() {
    let (_dir, data) = with_topic("orders --partitions 3");
    let mut child = piped(&data, "produce orders --print-offsets");
    let mut stdin = child.stdin.take().unwrap();
    let mut out = BufReader::new(child.stdout.take().unwrap());
    for number in 0..5 {
        write!(stdin, "{number}\nbegun ").unwrap();
        let mut line = String::new();
        out.read_line(&mut line).unwrap();
        assert!(
            line.ends_with('\n') && line.split(' ').count() == 2,
            "{line:?}"
        );
    }
    drop(stdin);
    assert!(child.wait().unwrap().success());
    assert_eq!(run(&data, "consume orders").ok().lines().count(), 6);
}

/// Any bytes come back as they were, and the records of each key in order.
#[test]
fn any_bytes_make_a_round_trip() {
    let (_dir, data) = with_topic("lines --partitions 3");
    let pieces: [&[u8]; 8] = [
        b"\"quoted\"",
        b"back\\slash",
        b"\t",
        b"\r",
        b"\0",
        b"\xff\xfe",
        "é€😀".as_bytes(),
        b"\xed\xa0\x80",
    ];
    let mut expected: BTreeMap<Option<Vec<u8>>, Vec<Vec<u8>>> = BTreeMap::new();
    let mut input = Vec::new();
    for number in 0..20_000 {
        let key = [
            None,
            Some(vec![]),
            Some(b"\xff".to_vec()),
            Some((number % 100).to_string().into_bytes()),
        ][number % 4]
            .clone();
        let mut value = format!("{number:05}").into_bytes();
        (0..number % 5).for_each(|_| value.extend(pieces[fastrand::usize(..pieces.len())]));
        if number % 5_000 == 4_999 {
            value.resize(900_000, b'x');
        }
        if let Some(key) = &key {
            input.extend_from_slice(&[key, &b"::"[..]].concat());
        }
        input.extend_from_slice(&[&value, &b"\n"[..]].concat());
        expected.entry(key).or_default().push(value);
    }
    feed(&data, "produce lines --key-separator ::", input).ok();

    let mut found: BTreeMap<Option<Vec<u8>>, Vec<Vec<u8>>> = BTreeMap::new();
    for line in run(&data, "consume lines --format json").ok().lines() {
        let record: Value = serde_json::from_str(line).unwrap();
        let bytes = |name: &str| match &record[name] {
            Value::String(text) => Some(text.clone().into_bytes()),
            _ => record[format!("{name}_base64")]
                .as_str()
                .map(|encoded| STANDARD.decode(encoded).unwrap()),
        };
        found
            .entry(bytes("key"))
            .or_default()
            .push(bytes("value").unwrap());
    }
    // Records without a key go to all partitions, which have no common order.
    found.get_mut(&None).unwrap().sort();
    assert!(found == expected);
}

//! What the tool does only on a terminal: progress bars, aligned columns, and questions.

use crate::errors::refused;
use crate::process::{Run, feed, run, tool, with_topic};
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Starts a command line of the shell on a terminal. `$annals` is the tool.
fn on_terminal(data: &Path, command: &str) -> Child {
    let tool = tool("");
    let words: Vec<_> = [tool.get_program()]
        .into_iter()
        .chain(tool.get_args())
        .collect();
    Command::new("script")
        .args(["-qec", command, "/dev/null"])
        .env("annals", words.join(" ".as_ref()))
        .env("ANNALS_DIR", data)
        .env("TERM", "xterm")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("`script` of util-linux is installed")
}

/// Waits for the end. A terminal shows both outputs, so all its text is in `err`.
fn screen(mut child: Child) -> Run {
    let _keyboard = child.stdin.take();
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    Run {
        code: output.status.code(),
        out: Vec::new(),
        err: text.replace("\r\x1b[K", "").replace("\r\n", "\n"),
    }
}

#[test]
#[ignore = "needs script"]
fn long_work_shows_its_progress() {
    let (dir, data) = with_topic("orders");
    std::fs::write(dir.join("input"), "a line\n".repeat(1_024)).unwrap();
    let dir = dir.display();
    for (command, expected) in [
        (format!("produce orders < {dir}/input"), " of 7.00 KiB"),
        (
            format!("consume orders > {dir}/output"),
            "read: 1,024 of 1,024",
        ),
        ("verify".to_owned(), "verified: 1,000 of 1,024"),
        (
            format!("repair orders --to {dir}/copy"),
            "copied: 1,000 of 1,024",
        ),
    ] {
        let child = on_terminal(&data, &format!("$annals {command}"));
        let screen = screen(child);
        assert!(screen.err.contains(expected), "{command}: {screen:?}");
    }
}

#[test]
#[ignore = "needs script"]
fn columns_are_aligned() {
    let (_dir, data) = with_topic("orders");
    let child = on_terminal(&data, "$annals topic describe orders");
    let table = screen(child).err;
    let expected = "partition  log start  durable  log end  size\n\
                    0          0          0        0        0 B\n";
    assert!(table.ends_with(expected), "{table}");
}

#[test]
#[ignore = "needs script"]
fn a_deletion_has_to_be_confirmed() {
    let (_dir, data) = with_topic("orders");
    let delete = |answer: &str, meanwhile: &[&str]| {
        let mut child = on_terminal(&data, "$annals topic delete orders");
        let (mut question, mut byte) = (Vec::new(), [0]);
        while !question.ends_with(b"[y/N] ") {
            child
                .stdout
                .as_mut()
                .unwrap()
                .read_exact(&mut byte)
                .unwrap();
            question.extend(byte);
        }
        // These need the lock.
        meanwhile
            .iter()
            .for_each(|args| drop(run(&data, args).ok()));
        writeln!(child.stdin.as_mut().unwrap(), "{answer}").unwrap();
        screen(child)
    };
    refused("not-confirmed", delete("", &[]));
    let replaced = delete("y", &["topic delete orders", "topic create orders"]);
    refused("topic-gone", replaced);
    feed(&data, "produce orders", "1\n2\n").ok();
    let deleted = delete("y", &[]).err;
    assert!(
        deleted.contains("deleted topic orders (1 partition, 2 records, "),
        "{deleted}"
    );
    assert_eq!(run(&data, "topic list").ok(), "");

    run(&data, "topic create orders").ok();
    let unasked = screen(on_terminal(&data, "$annals topic delete orders --yes"));
    assert!(
        unasked.err.starts_with("deleted topic orders"),
        "{unasked:?}"
    );
}

//! Tests the suites: each bug of `tests/planted.txt` is put into a copy of the source, and a suite
//! has to find it within a minute.

use crate::support::{size, time_limit};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

/// A small edit of one file, after which the crate breaks a promise.
struct Bug<'a> {
    name: &'a str,
    file: &'a str,
    /// The tests that have to fail: the name of a file in `tests`, or `lib` for those in the source, or `cluster` for those of a cluster. Then
    /// a part of their names.
    target: &'a str,
    tests: &'a str,
    before: String,
    after: String,
}

/// Reads a bug from a paragraph like this one:
///
/// ```text
/// # acknowledge before the sync
/// src/storage/log/mod.rs, found by suites partition_crash
///  a line that stays
/// -a line that goes
/// +a line that comes
/// ```
fn parse(paragraph: &str) -> Option<Bug<'_>> {
    let (name, rest) = paragraph.strip_prefix("# ")?.split_once('\n')?;
    let (place, edit) = rest.split_once('\n')?;
    let (file, found_by) = place.split_once(", found by ")?;
    let (target, tests) = found_by.split_once(' ')?;
    let lines = |other: char| {
        edit.lines()
            .filter(|line| !line.starts_with(other))
            .map(|line| format!("{}\n", &line[1..]))
            .collect()
    };
    Some(Bug {
        name,
        file,
        target,
        tests,
        before: lines('+'),
        after: lines('-'),
    })
}

/// The characters of the code that rustfmt never changes, each with its position. rustfmt adds and
/// removes white space, and the comma after the last item of a list.
fn significant_characters(code: &str) -> Vec<(usize, char)> {
    let is_layout = |&(position, character): &(usize, char)| {
        let rest = code[position + character.len_utf8()..].trim_start();
        character.is_whitespace() || character == ',' && rest.starts_with([')', ']', '}'])
    };
    code.char_indices()
        .filter(|character| !is_layout(character))
        .collect()
}

impl Bug<'_> {
    /// The text of the file with the bug in it. The layout of the file does not matter.
    fn plant(&self, text: &str) -> Result<String, String> {
        // Only the next line of the file decides whether a comma at the end is layout.
        let (before, after) = match (
            self.before.trim_end().strip_suffix(','),
            self.after.trim_end().strip_suffix(','),
        ) {
            (Some(before), Some(after)) => (before, after),
            _ => (&*self.before, &*self.after),
        };
        let (source, pattern) = (significant_characters(text), significant_characters(before));
        let is_match = |window: &&[(usize, char)]| {
            window
                .iter()
                .zip(&pattern)
                .all(|(found, wanted)| found.1 == wanted.1)
        };
        let matches: Vec<_> = source.windows(pattern.len()).filter(is_match).collect();
        let [[(start, _), .., (last_position, last)]] = matches[..] else {
            return Err(format!(
                "the edit does not apply: its lines occur {} times in {}",
                matches.len(),
                self.file
            ));
        };
        let end = last_position + last.len_utf8();
        Ok(format!("{}{after}{}", &text[..*start], &text[end..]))
    }
}

#[test]
fn a_bug_is_planted_whatever_the_layout_is() {
    let bug = parse(
        "# wrong order\nlib.rs, found by lib all\n-call(first, second);\n+call(second, first);",
    )
    .unwrap();
    for source in [
        "a(); call(first, second); b();",
        "a(); call(\n    first,\n    second,\n); b();",
    ] {
        assert_eq!(
            bug.plant(source).unwrap(),
            "a(); call(second, first);\n b();"
        );
    }
    assert!(bug.plant("call(first second);").is_err());
}

fn bugs(page: &str) -> Vec<Bug<'_>> {
    page.split("\n\n")
        .skip(1)
        .map(|text| parse(text).unwrap_or_else(|| panic!("not a bug: {text}")))
        .collect()
}

/// Runs tests until the first one fails. Returns whether one did.
fn fails(mut tests: Command) -> bool {
    let (output, writer) = std::io::pipe().unwrap();
    let mut child = tests
        .stdout(writer.try_clone().unwrap())
        .stderr(writer)
        .spawn()
        .unwrap();
    // It has the pipe open.
    drop(tests);
    let mut lines = BufReader::new(output).lines().map_while(Result::ok);
    let has_failed = lines.any(|line| line.contains("FAILED") || line.contains(": failed after "));
    if has_failed {
        // `timeout` passes this on to all that it has started.
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    }
    // So cargo says that a test has failed.
    child.wait().unwrap().code() == Some(101) || has_failed
}

/// Puts the bug into the copy and runs the tests. Returns what went wrong, if they did not find it.
fn look_for(bug: &Bug<'_>, opt_level: &str, copy: &Path, target: &Path) -> Result<(), String> {
    let file = copy.join(bug.file);
    let sound = fs::read_to_string(&file).map_err(|error| format!("{}: {error}", bug.file))?;
    fs::write(&file, bug.plant(&sound)?).unwrap();
    let cargo = |seconds: &str, arguments: &[&str]| {
        let mut command = Command::new("timeout");
        command
            .args([seconds, "cargo", "test"])
            .args(match bug.target {
                "lib" => vec!["--lib"],
                "cluster" => vec!["--lib", "--features", "cluster"],
                "real-cluster" => vec!["--test", "cluster", "--features", "cluster"],
                other => vec!["--test", other],
            });
        command
            .arg("--target-dir")
            .arg(target)
            .args(arguments)
            .current_dir(copy);
        command
            .env("ANNALS_PROOF", "ci")
            .env_remove("ANNALS_SECONDS")
            .env_remove("RUST_TEST_THREADS");
        // Each bug changes only a few lines.
        command
            .env("CARGO_INCREMENTAL", "1")
            .env("CARGO_PROFILE_DEV_OPT_LEVEL", opt_level);
        command
    };
    let built = cargo("1000", &["--no-run"]).output().unwrap();
    let started = Instant::now();
    let result = if !built.status.success() {
        Err(format!(
            "it does not compile: {}",
            String::from_utf8_lossy(&built.stderr)
        ))
    } else if fails(cargo("60", &["--", bug.tests, "--nocapture"])) {
        Ok(())
    } else {
        Err(format!(
            "{} {} does not find it within a minute",
            bug.target, bug.tests
        ))
    };
    println!(
        "{}: {} after {:.1?}",
        bug.name,
        if result.is_ok() { "found" } else { "NOT FOUND" },
        started.elapsed()
    );
    fs::write(&file, sound).unwrap();
    result
}

#[test]
fn each_planted_bug_fits_the_source() {
    let mut problems = Vec::new();
    for bug in bugs(&fs::read_to_string("tests/planted.txt").unwrap()) {
        if let Err(problem) = bug.plant(&fs::read_to_string(bug.file).unwrap()) {
            problems.push(format!(
                "adapt `{}` in tests/planted.txt: {problem}",
                bug.name
            ));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
#[ignore = "takes minutes, and compiles the crate again for each bug"]
fn each_planted_bug_is_found() {
    let page = fs::read_to_string("tests/planted.txt").unwrap();
    let mut bugs = bugs(&page);
    let word = std::env::var("ANNALS_BUG").unwrap_or_default();
    bugs.retain(|bug| bug.name.contains(&word));
    let count = size(2, 2, u64::MAX).min(bugs.len() as u64);
    let program = std::env::current_exe().unwrap();
    let target = program
        .ancestors()
        .nth(3)
        .expect("TARGET/PROFILE/deps/PROGRAM");
    let copy = target.join("planted");
    let _ = fs::remove_dir_all(&copy);
    fs::create_dir_all(&copy).unwrap();
    let parts = [
        "Cargo.toml",
        "Cargo.lock",
        "README.md",
        "src",
        "tests",
        "examples",
        "benches",
        "docs",
    ]
    .map(Path::new);
    let copied = Command::new("cp")
        .arg("-r")
        .args(parts.iter().filter(|part| part.exists()))
        .arg(&copy)
        .status();
    assert!(copied.unwrap().success());
    // With another version, cargo does not mix up its files with those of this package.
    let manifest = fs::read_to_string("Cargo.toml").unwrap().replacen(
        "\nversion = \"",
        "\nversion = \"99.0.0-",
        1,
    );
    fs::write(copy.join("Cargo.toml"), manifest).unwrap();
    let (started, mut missed, mut tried) = (Instant::now(), Vec::new(), 0);
    for bug in bugs[..count as usize]
        .iter()
        .take_while(|_| started.elapsed() < time_limit())
    {
        // Most bugs are found at once, so optimizing would take longer than it saves.
        let found =
            look_for(bug, "0", &copy, target).or_else(|_| look_for(bug, "1", &copy, target));
        missed.extend(found.err().map(|reason| format!("{}: {reason}", bug.name)));
        tried += 1;
    }
    assert!(missed.is_empty(), "{}", missed.join("\n\n"));
    println!("figure: planted bugs: {tried} of {count} tried, and each found within a minute");
}

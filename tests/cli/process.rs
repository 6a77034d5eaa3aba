//! Running the tool, and what comes out.

use crate::support::TempDir;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

/// What a process has printed, and its exit code.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) code: Option<i32>,
    pub(crate) out: Vec<u8>,
    pub(crate) err: String,
}

impl From<Output> for Run {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code(),
            out: output.stdout,
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

impl Run {
    /// The output of a process that has succeeded without any error or warning.
    #[track_caller]
    pub(crate) fn ok(self) -> String {
        assert_eq!(
            (self.code, self.err.as_str()),
            (Some(0), ""),
            "{}",
            String::from_utf8_lossy(&self.out)
        );
        String::from_utf8(self.out).unwrap()
    }
}

/// The tool, with arguments that are separated by spaces.
pub(crate) fn tool(args: &str) -> Command {
    let mut command = crate::support::program(env!("CARGO_BIN_EXE_annals"));
    command
        .args(args.split_whitespace())
        .env_remove("ANNALS_DIR")
        .stdin(Stdio::null());
    command
}

/// The tool on a data directory.
pub(crate) fn on(data: &Path, args: &str) -> Command {
    let mut command = tool(args);
    command.arg("--dir").arg(data);
    command
}

pub(crate) fn run(data: &Path, args: &str) -> Run {
    on(data, args).output().unwrap().into()
}

/// Runs the tool with this input.
pub(crate) fn feed(data: &Path, args: &str, input: impl AsRef<[u8]> + Send) -> Run {
    let mut child = piped(data, args);
    let mut stdin = child.stdin.take().unwrap();
    std::thread::scope(|scope| {
        // The process may end before it has read everything.
        scope.spawn(move || drop(stdin.write_all(input.as_ref())));
        child.wait_with_output().unwrap().into()
    })
}

/// Starts the tool with pipes for input, output and errors.
pub(crate) fn piped(data: &Path, args: &str) -> Child {
    on(data, args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// A data directory with a topic, for example `orders --partitions 3`.
pub(crate) fn with_topic(topic: &str) -> (TempDir, PathBuf) {
    let dir = TempDir::new();
    let data = dir.join("data");
    run(&data, &format!("topic create {topic}")).ok();
    (dir, data)
}

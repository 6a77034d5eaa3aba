//! What is printed: listings on standard output, and progress on standard error.

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde::Serialize;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};

use tabwriter::TabWriter;

/// Standard output with a buffer. `main` flushes it at the end.
///
/// It is a file, because `Stdout` reports no error if it is not open for writing.
pub type Output = BufWriter<File>;

/// The option `--format` of the commands that print a listing or a report.
#[derive(Args, Clone, Copy, Debug)]
pub struct Listing {
    /// How the result is printed.
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    format: ListingFormat,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ListingFormat {
    /// Columns: aligned on a terminal, and otherwise separated by tabs.
    Text,
    /// One JSON document.
    Json,
}

impl Listing {
    /// Prints a result. Its `Display` writes lines whose columns are separated by tabs.
    pub fn print(self, out: &mut Output, result: &(impl Display + Serialize)) -> io::Result<()> {
        match (self.format, io::stdout().is_terminal()) {
            (ListingFormat::Text, false) => write!(out, "{result}"),
            (ListingFormat::Text, true) => {
                let mut table = TabWriter::new(out);
                write!(table, "{result}")?;
                table.flush()
            }
            (ListingFormat::Json, false) => writeln!(out, "{}", serde_json::to_string(result)?),
            (ListingFormat::Json, true) => {
                writeln!(out, "{}", serde_json::to_string_pretty(result)?)
            }
        }
    }
}

/// A cell of a table. An unknown value is shown as `-`.
pub fn cell(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// A progress bar that counts things. Without a total, it shows only the count and the rate.
///
/// Like all bars, it is drawn only if standard error is a terminal, and erased when it is dropped.
pub fn count_bar(what: &'static str, total: Option<u64>) -> ProgressBar {
    let template = match total {
        Some(_) => "{prefix}: {human_pos} of {human_len} [{wide_bar}] {percent} %, {eta} left",
        None => "{prefix}: {human_pos}, {per_sec:0}, {elapsed}",
    };
    bar(what, total, template)
}

/// A progress bar that counts bytes, and shows its message in front of them.
pub fn bytes_bar(what: &'static str, total: Option<u64>) -> ProgressBar {
    let template = match total {
        Some(_) => "{prefix}: {msg} [{wide_bar}] {bytes} of {total_bytes}, {eta} left",
        None => "{prefix}: {msg}, {bytes}, {bytes_per_sec}, {elapsed}",
    };
    bar(what, total, template)
}

fn bar(what: &'static str, total: Option<u64>, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the templates above are valid");
    total
        .map_or_else(ProgressBar::no_length, ProgressBar::new)
        .with_style(style.progress_chars("=> "))
        .with_prefix(what)
        .with_finish(ProgressFinish::AndClear)
}

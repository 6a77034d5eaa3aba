//! Runs annals beside other logs for Rust, and beside simple loops, which show what the machine can do.
//!
//! ```text
//! cargo run --release -- run DIRECTORY         measures everything, and prints the table. Writes `figures.txt`, and the
//!                                              table and the chart into `docs/`
//! cargo run --release -- run DIRECTORY durable measures only the rows with this word. All other figures stay
//! cargo run --release -- run DIRECTORY short   only measures and prints, with little data, in less than a minute: to see that it works
//! cargo run --release -- run DIRECTORY short partition    the same for the rows with this word
//! cargo run --release -- publish               writes the figures of `figures.txt` into `docs/` again
//! ```
//!
//! All logs do the same work, in turns: each round measures each log once, in a process and a directory of its own. A figure is the
//! median of 15 rounds, or of fewer, even one, if the log is slow or far behind. Everything that was appended is read back and checked.

mod logs;
mod partitions;
mod report;
mod work;

use logs::Result;
use memmap2::{Advice, MmapMut};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs};
use work::{ROWS, Row, is_peer};

/// The speed of a virtual machine changes by a third from one second to the next. So the median needs many rounds.
const ROUNDS: usize = 15;
/// A log that has taken this time for a row is left out of its further rounds.
const PATIENCE: Duration = Duration::from_secs(15);
/// The goals compare annals with the simple loop, so these two have at least so many rounds.
const ROUNDS_MIN: usize = 5;
/// The files of one measurement have at most so many bytes.
const MEMORY_MAX: u64 = 4608 << 20;
/// If another log is so many times as fast in the first round, a log cannot be the best one, and is left out as well.
const FAR_BEHIND: f64 = 3.0;

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["run", directory] => run(Path::new(directory), ROUNDS, 1, "")?,
        ["run", directory, "short"] => run(Path::new(directory), 1, 256, "")?,
        ["run", directory, "short", word] => run(Path::new(directory), 1, 256, word)?,
        ["run", directory, word] => run(Path::new(directory), ROUNDS, 1, word)?,
        ["publish"] => report::publish(&report::load()?)?,
        // One measurement, in a process of its own.
        ["measure", row, log, directory, divisor] => {
            let figures = work::measure(
                &ROWS[row.parse::<usize>()?],
                log,
                Path::new(directory),
                divisor.parse()?,
            )?;
            figures.iter().for_each(|figure| println!("{figure}"));
        }
        ["fill", row, log, directory, divisor] => {
            work::fill(
                &ROWS[row.parse::<usize>()?],
                log,
                Path::new(directory),
                divisor.parse()?,
            )?;
        }
        _ => return Err("see the first lines of main.rs".into()),
    }
    Ok(())
}

/// Measures each row that has `word` in its name with each log. All sizes are divided by `divisor`.
fn run(directory: &Path, rounds: usize, divisor: u64, word: &str) -> Result<()> {
    fs::create_dir(directory)?;
    let mut figures = BTreeMap::<_, Vec<f64>>::new();
    for (number, row) in ROWS
        .iter()
        .enumerate()
        .filter(|(_, row)| row.figures[0].name.contains(word))
    {
        let mut times = vec![Duration::ZERO; row.logs.len()];
        for round in 1..=rounds {
            let must_run = |log| round <= ROUNDS_MIN && ["annals", "limit"].contains(&log);
            for (log, time) in row
                .logs
                .iter()
                .zip(&mut times)
                .filter(|(log, time)| **time < PATIENCE || must_run(**log))
            {
                let (name, started) = (row.figures[0].name, Instant::now());
                let results = in_processes(number, log, &directory.join(log), divisor)
                    .map_err(|error| format!("{name}, {log}: {error}"))?;
                *time += started.elapsed();
                eprintln!("{round} of {rounds}: {name}, {log}: {results:.1?}");
                for (figure, result) in row.figures.iter().zip(results) {
                    figures
                        .entry((figure.name.to_owned(), log.to_string()))
                        .or_default()
                        .push(result);
                }
            }
            let figure = &row.figures[0];
            let first = |log: &str| figures[&(figure.name.to_owned(), log.to_owned())][0];
            for (log, time) in row
                .logs
                .iter()
                .zip(&mut times)
                .filter(|(log, _)| is_peer(log))
            {
                if row.logs.iter().any(|other| {
                    is_peer(other) && figure.ratio(first(other), first(log)) > FAR_BEHIND
                }) {
                    *time = PATIENCE;
                }
            }
        }
    }
    fs::remove_dir(directory)?;
    let figures = figures.into_iter().map(|(key, mut all)| {
        all.sort_by(f64::total_cmp);
        (key, all[all.len() / 2])
    });
    let figures = if word.is_empty() {
        figures.collect()
    } else {
        report::load()?.into_iter().chain(figures).collect()
    };
    if divisor == 1 {
        report::save(&figures)?;
        report::publish(&figures)?;
    }
    print!("{}", report::table(&figures));
    Ok(())
}

/// Measures one log in processes of its own, so that it inherits neither memory nor open files.
fn in_processes(row: usize, log: &str, directory: &Path, divisor: u64) -> Result<Vec<f64>> {
    let start = |task: &str| {
        Command::new(env::current_exe()?)
            .args([task, &row.to_string(), log])
            .arg(directory)
            .arg(divisor.to_string())
            .envs([
                ("WALRUS_QUIET", "1".as_ref()),
                ("WALRUS_DATA_DIR", directory.as_os_str()),
            ])
            .stdout(Stdio::piped())
            .spawn()
    };
    if let Row {
        work: work::Work::Open(_),
        ..
    } = ROWS[row]
    {
        // It says when the log is full, and is killed at work. If it closes the log, it ends before that.
        let mut filling = start("fill")?;
        let mut line = String::new();
        BufReader::new(filling.stdout.take().expect("it is piped")).read_line(&mut line)?;
        filling.kill()?;
        filling.wait()?;
        if line.trim() != "full" {
            return Err("the log could not be filled".into());
        }
    }
    // Small records take up to twice their size in a file.
    take_memory((ROWS[row].bytes * 3).min(MEMORY_MAX) / divisor)?;
    let output = start("measure")?.wait_with_output()?;
    fs::remove_dir_all(directory)?;
    if divisor == 1 {
        // What this log has left to the disk shall not slow down the next one.
        Command::new("sync").status()?;
    }
    if !output.status.success() {
        return Err(format!("{}", output.status).into());
    }
    String::from_utf8(output.stdout)?
        .lines()
        .map(|line| Ok(line.parse()?))
        .collect()
}

/// Uses so much memory for a moment. A virtual machine gives what is not in use back to its host, and no log shall wait until it has it again.
fn take_memory(bytes: u64) -> Result<()> {
    let mut memory = MmapMut::map_anon(bytes as usize)?;
    // Small pages would leave the memory in pieces.
    memory.advise(Advice::HugePage)?;
    memory.fill(1);
    Ok(())
}

//! The log lines of a program go into a topic. All of them are there after a SIGKILL, and they can
//! be searched by time.
//!
//!     cargo run -p logs
//!
//! The program starts itself a second time, lets that process log, and kills it.

use annals::{
    Broker, Durability, Producer, Record, Result, Retention, Timestamp, Topic, TopicOptions,
};
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

/// Takes the lines that `tracing_subscriber` has formatted.
struct LogWriter {
    producer: Producer,
    topic: Topic,
}

impl Write for &LogWriter {
    /// Called once for each event.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // Without `linger`, the line is in the page cache when this returns, and survives whatever
        // happens to the process. After an error, the producer refuses lines until a flush has
        // returned that error.
        self.producer
            .send(&self.topic, Record::new(line.trim_ascii()))
            .inspect_err(|_| drop(self.producer.flush().wait()))?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends all events of `tracing` to the topic `logs`.
fn log_to(broker: &Broker) -> Result<()> {
    let options = TopicOptions::new()
        // No line waits for the disk. A power cut may lose the last lines.
        .durability(Durability::Written)
        .retention(Retention::AgeOrBytes(
            Duration::from_secs(30 * 86_400),
            1 << 30,
        ));
    let writer = LogWriter {
        producer: broker.producer().build()?,
        topic: broker.ensure_topic("logs", options)?,
    };
    tracing_subscriber::fmt()
        .with_ansi(false)
        .without_time()
        .with_writer(Arc::new(writer))
        .init();
    Ok(())
}

/// The lines of the time from `from` until `to`, without reading the whole log.
fn search(logs: &Topic, from: Timestamp, to: Timestamp) -> Result<Vec<String>> {
    let (log, mut lines) = (logs.partition(0)?, Vec::new());
    let Some(start) = log.offset_for_time(from)? else {
        return Ok(lines);
    };
    // Lines of several threads can be a little out of order, so this reads a second more.
    let end = log
        .offset_for_time(to + Duration::from_secs(1))?
        .unwrap_or(u64::MAX);
    for records in log.read(start).until(end) {
        let records = records?;
        let found = records
            .iter()
            .filter(|record| (from..to).contains(&record.timestamp()));
        lines.extend(found.map(|record| String::from_utf8_lossy(record.value()).into_owned()));
    }
    Ok(lines)
}

/// Logs until it is killed, and says on its standard output which lines it has logged.
fn work(directory: &Path) -> Result<()> {
    log_to(&Broker::open(directory)?)?;
    for order in 0.. {
        tracing::info!(order, customer = "alice", "paid");
        println!("{order}");
    }
    Ok(())
}

fn main() -> Result<()> {
    if let Some(directory) = std::env::args_os().nth(1) {
        return work(directory.as_ref());
    }
    let directory = std::env::temp_dir().join(format!("annals-logs-{}", std::process::id()));
    let mut worker = Command::new(std::env::current_exe()?)
        .arg(&directory)
        .stdout(Stdio::piped())
        .spawn()?;
    let mut logged = BufReader::new(worker.stdout.take().expect("it is piped")).lines();
    logged.by_ref().take(20_000).for_each(drop);
    thread::sleep(Duration::from_millis(3));
    worker.kill()?;
    worker.wait()?;
    // The lines that the worker reported before it died.
    let count = 20_000 + logged.map_while(|line| line.ok()).count();

    // `open_read_only` would work while the program is still logging.
    let broker = Broker::open(&directory)?;
    let logs = broker.topic("logs")?;
    let mut all = Vec::new();
    let log = logs.partition(0)?;
    for records in log.read(log.log_start_offset()) {
        all.extend(records?.iter().map(|record| {
            (
                record.timestamp(),
                String::from_utf8_lossy(record.value()).into_owned(),
            )
        }));
    }
    println!(
        "{} lines are there, and the last one is: {}",
        all.len(),
        all[all.len() - 1].1
    );
    assert!(all.len() >= count);
    assert!(
        all.iter()
            .enumerate()
            .all(|(order, (_, line))| line.contains(&format!("order={order} ")))
    );

    let (from, to) = (all[all.len() / 3].0, all[all.len() / 2].0);
    let found = search(&logs, from, to)?;
    let scanned: Vec<_> = all
        .into_iter()
        .filter(|(time, _)| (from..to).contains(time))
        .map(|(_, line)| line)
        .collect();
    println!("{} lines from {from} until {to}", found.len());
    assert!(!found.is_empty() && found == scanned);
    broker.close()?;
    Ok(std::fs::remove_dir_all(directory)?)
}

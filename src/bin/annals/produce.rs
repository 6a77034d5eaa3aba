//! `annals produce`: appends each line of standard input as a record.

use super::failure::{
    BAD_JSON, Failure, NO_KEY, NO_PARTITION, Outcome, TOO_LARGE, UTF_16, missing, warn,
};
use super::input::Lines;
use super::json::ParsedRecord;
use super::output::{Output, bytes_bar};
use super::system::{self, has_input, is_pipe};
use super::topic::user_topic;
use super::values::{
    Level, RecordFormat, count_of, parse_time, partition_number, show_exact_bytes,
};
use super::{DataDirectory, wrong_usage};
use annals::{ErrorKind, Header, Producer, Receipt, Record, Timestamp, TimestampSource, Topic};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use indicatif::ProgressBar;
use std::collections::VecDeque;
use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

/// When this many records are not acknowledged yet, the tool waits for half of them before it reads
/// more input.
const UNACKNOWLEDGED_MAX: usize = 50_000;
/// While records wait for the disk and there is no input, the tool polls the receipts and the input
/// at this interval.
const INPUT_PAUSE: Duration = Duration::from_millis(1);
/// Long enough that only `--batch` and the end of the available input decide which records are
/// appended together.
const LINGER: Duration = Duration::from_secs(1);
/// How long the tool waits for the first input from a pipe before it takes the lock.
const FIRST_INPUT_TIMEOUT: Duration = Duration::from_secs(1);
/// A line of JSON is at most this many times as long as its record. The worst case is a record with
/// many empty headers, each of which takes 2 bytes in a batch and 25 in JSON.
const JSON_GROWTH_MAX: usize = 16;

#[derive(Args, Debug)]
#[command(after_help = r#"Examples:
  annals produce orders < orders.txt
  printf 'alice:42\nbob:7\n' | annals produce orders --key-separator :
  echo 42 | annals produce orders --key alice --header source=shell
  echo | annals produce prices --key apple --tombstones
  tail -f app.log | annals produce logs --durability written --skip-long-lines
  annals consume failed --format json | annals produce retry --format json

With --key-separator, the text before the first separator in a line is the key. A line without a
separator becomes a record without a key. Records with the same key go to the same partition.

With --format json, each line is an object as `annals consume --format json` prints it:
  {"key":"alice","value":"42","timestamp":"2026-01-31T08:00:00Z","headers":[{"name":"a","value":"b"}]}
Only "value" is required. It is a string, or null for a tombstone. Binary data is in "key_base64"
and "value_base64". "timestamp_ms" is a time in milliseconds since 1970. "topic" and "offset" are
ignored. A record without a key goes to its "partition", if the topic has it.

With --print-offsets, "PARTITION OFFSET" is printed for each record, in the order of the input, as
soon as the record is as durable as --durability says."#)]
pub struct Options {
    /// The topic to append to.
    topic: String,

    /// How a line is read [default: value, or key-value with --key-separator].
    #[arg(long, value_name = "FORMAT")]
    format: Option<RecordFormat>,

    /// The text between key and value in a line [default with --format key-value: a tab].
    #[arg(long, value_name = "SEP", value_parser = NonEmptyStringValueParser::new())]
    key_separator: Option<String>,

    /// Give each record this key.
    #[arg(short, long, conflicts_with = "key_separator")]
    key: Option<OsString>,

    /// Add this header to each record. Can be repeated.
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,

    /// Give each record this time: 2026-01-31T08:00:00Z, now, or a time ago such as 2h.
    #[arg(long, value_name = "TIME", value_parser = parse_time, allow_hyphen_values = true)]
    timestamp: Option<Timestamp>,

    /// Append all records to this partition.
    #[arg(short, long, value_name = "N", value_parser = partition_number())]
    partition: Option<u32>,

    /// With --format json, append each record to its "partition", whatever its key is.
    #[arg(long, conflicts_with = "partition")]
    keep_partitions: bool,

    /// Store an empty value as a tombstone, which deletes its key from a compacted topic.
    #[arg(long)]
    tombstones: bool,

    /// When a record counts as acknowledged [default: the topic's setting].
    #[arg(long, value_name = "LEVEL")]
    durability: Option<Level>,

    /// Compress each batch with this codec: none, gzip, snappy, lz4 or zstd.
    #[arg(short = 'z', long, value_name = "CODEC", default_value_t)]
    compression: annals::Compression,

    /// Append at most this many lines together, 1 to 100000.
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100_000))]
    batch: u64,

    /// Print partition and offset of each record when it is acknowledged.
    #[arg(long)]
    print_offsets: bool,

    /// Skip lines that are too long for the topic, and say how many there were.
    #[arg(long)]
    skip_long_lines: bool,

    /// Remove what Windows adds to text: a byte order mark, and a carriage return at the end of
    /// each line.
    #[arg(long)]
    windows_text: bool,
}

fn parse_header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

pub fn run(options: &Options, data: &DataDirectory, out: &mut Output) -> Outcome {
    options.check();
    if is_pipe(io::stdin()) {
        // The pipe may come from `annals consume --group`, which needs the lock before it prints.
        has_input(FIRST_INPUT_TIMEOUT);
    }
    let broker = data.open()?;
    let topic = user_topic(&broker, &options.topic)?;
    if let Some(number) = options.partition {
        topic.partition(number).map_err(missing(NO_PARTITION))?;
    }
    let mut producer = broker
        .producer()
        .linger(LINGER)
        .compression(options.compression);
    if let Some(level) = options.durability {
        producer = producer.durability(level.into());
    }
    // A user who types, or reads offsets, does not want to see progress in the same terminal.
    let is_watched =
        io::stdin().is_terminal() || (options.print_offsets && io::stdout().is_terminal());
    let progress = if is_watched {
        ProgressBar::hidden()
    } else {
        bytes_bar("appended", input_len()).with_message(count_of(0, "record"))
    };
    let mut sender = Sender::new(options, topic, producer.build()?);
    let mut sent = Sent {
        receipts: VecDeque::new(),
        acknowledged_count: 0,
        prints_offsets: options.print_offsets,
        out,
        progress,
    };
    let result = sender.send_lines(&mut sent);
    // The lines before one that failed are stored. If storing them fails, that error comes first.
    let result = sent.acknowledge(0).and(result);
    let count = sent.acknowledged_count;
    drop(sent);
    result.map_err(|failure| {
        failure.with(format_args!("{} acknowledged", count_of(count, "record")))
    })?;
    Ok(broker.close()?)
}

/// The size of standard input, if it is a file.
fn input_len() -> Option<u64> {
    let input = system::duplicate(io::stdin()).ok()?;
    let metadata = input.metadata().ok()?;
    // Windows calls a pipe a file, too.
    (metadata.is_file() && !is_pipe(&input)).then_some(metadata.len())
}

/// Turns lines into records, and sends them.
struct Sender<'a> {
    options: &'a Options,
    topic: Topic,
    producer: Producer,
    /// The headers that each record gets.
    headers: Vec<Header<'a>>,
    /// The longest line that can hold a record of the topic. `send` checks the exact length.
    line_len_max: usize,
    /// The topic replaces the timestamps of records, and the user has not been warned yet.
    must_warn_of_time: bool,
}

impl<'a> Sender<'a> {
    fn new(options: &'a Options, topic: Topic, producer: Producer) -> Self {
        let settings = topic.options();
        let batch_len_max = settings.batch_bytes_max as usize;
        let headers = options.headers.iter();
        Self {
            options,
            topic,
            producer,
            headers: headers
                .map(|(name, value)| Header::new(name, value))
                .collect(),
            line_len_max: if options.is_json() {
                batch_len_max * JSON_GROWTH_MAX
            } else {
                batch_len_max + options.separator().map_or(0, <[u8]>::len)
            },
            must_warn_of_time: settings.timestamps == TimestampSource::Append,
        }
    }

    fn send_lines(&mut self, sent: &mut Sent<'_>) -> Outcome {
        let options = self.options;
        let input = sent.progress.wrap_read(io::stdin().lock());
        let mut lines = Lines::new(input, self.line_len_max);
        let (mut number, mut skipped_count) = (0, 0);
        while let Some(mut line) = lines.next(|| sent.before_read())? {
            number += 1;
            let is_cut_off = line.len() > self.line_len_max;
            if number == 1 {
                check_encoding(line, options)?;
            }
            if options.windows_text || options.is_json() {
                line = line
                    .strip_prefix(BYTE_ORDER_MARK)
                    .filter(|_| number == 1)
                    .unwrap_or(line);
                line = line.strip_suffix(b"\r").unwrap_or(line);
            }
            let result = if is_cut_off {
                Err(self.too_large())
            } else if !options.is_json() {
                self.send_text(line)
            } else if line.trim_ascii().is_empty() {
                continue;
            } else {
                self.send_json(line)
            };
            match result {
                Ok(receipt) => sent.receipts.push_back(receipt),
                Err(failure) if failure.is(TOO_LARGE) && options.skip_long_lines => {
                    skipped_count += 1;
                    if skipped_count == 1 {
                        warn(format_args!("{}; skipped", failure.at_line(number)));
                    }
                }
                Err(failure) => return Err(failure.at_line(number)),
            }
            if number % options.batch == 0 {
                // The receipts report the errors of the flush.
                drop(self.producer.flush());
            }
            if sent.receipts.len() >= UNACKNOWLEDGED_MAX {
                sent.acknowledge(UNACKNOWLEDGED_MAX / 2)?;
            }
        }
        if skipped_count > 1 {
            warn(format_args!(
                "skipped {} that are too long",
                count_of(skipped_count, "line")
            ));
        }
        Ok(())
    }

    fn send_text(&mut self, line: &[u8]) -> Outcome<Receipt> {
        let (key, value) = self.options.split(line);
        let mut record = if value.is_empty() && self.options.tombstones {
            Record::tombstone()
        } else {
            Record::new(value)
        };
        if let Some(key) = key {
            record = record.key(key);
        }
        self.warn_of_time(None);
        self.send(record.headers(&self.headers), None)
    }

    fn send_json(&mut self, line: &[u8]) -> Outcome<Receipt> {
        let parsed = ParsedRecord::parse(line).map_err(|error| Failure::new(BAD_JSON, error))?;
        self.warn_of_time(parsed.timestamp);
        let headers: Vec<_> = parsed
            .headers()
            .chain(self.headers.iter().copied())
            .collect();
        // A key determines the partition, because this topic may have another partition count.
        // Records without a key stay in their partition, so that they stay in order.
        let has_key = parsed.key.is_some() || self.options.key.is_some();
        let partition = parsed.partition.filter(|&number| {
            self.options.keep_partitions || !has_key && number < self.topic.partition_count()
        });
        self.send(parsed.record().headers(&headers), partition)
    }

    /// Sends a record. The options replace the key, time and partition of its line.
    fn send<'r>(&'r self, mut record: Record<'r>, partition: Option<u32>) -> Outcome<Receipt> {
        if let Some(key) = &self.options.key {
            record = record.key(key.as_encoded_bytes());
        }
        if let Some(timestamp) = self.options.timestamp {
            record = record.timestamp(timestamp);
        }
        let sent = match self.options.partition.or(partition) {
            Some(number) => self.producer.send_to(&self.topic, number, record),
            None => self.producer.send(&self.topic, record),
        };
        sent.map_err(|error| match error.kind() {
            ErrorKind::TooLarge => self.too_large(),
            // A missing key is the only invalid input that is possible here.
            ErrorKind::InvalidInput => Failure::new(NO_KEY, error),
            _ => missing(NO_PARTITION)(error),
        })
    }

    fn too_large(&self) -> Failure {
        let message = format!(
            "the record is too long: a batch of topic {} has at most {}",
            self.topic.name(),
            show_exact_bytes(self.topic.options().batch_bytes_max.into())
        );
        Failure::new(TOO_LARGE, message)
    }

    fn warn_of_time(&mut self, time_in_line: Option<Timestamp>) {
        if self.must_warn_of_time && time_in_line.or(self.options.timestamp).is_some() {
            self.must_warn_of_time = false;
            let name = self.topic.name();
            warn(format_args!(
                "topic {name} replaces each timestamp by the time of the append\n  \
                 next: keep timestamps with `annals topic alter {name} --timestamps create`"
            ));
        }
    }
}

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Checks the first line. Refuses UTF-16, where a line feed is only half of a character, and warns
/// about other text from Windows.
fn check_encoding(line: &[u8], options: &Options) -> Outcome {
    if line.starts_with(b"\xff\xfe") || line.starts_with(b"\xfe\xff") {
        return Err(Failure::new(
            UTF_16,
            "the input is UTF-16 text, which cannot be split into lines",
        ));
    }
    let surprise = if line.starts_with(BYTE_ORDER_MARK) {
        "the input begins with a byte order mark, which becomes a part of the first record"
    } else if line.ends_with(b"\r") {
        "the first line ends with a carriage return, which becomes a part of the record"
    } else {
        return Ok(());
    };
    if !options.windows_text && !options.is_json() {
        warn(format_args!(
            "{surprise}\n  next: remove what Windows adds to text with --windows-text"
        ));
    }
    Ok(())
}

impl Options {
    /// Refuses options that would have no effect in this format.
    fn check(&self) {
        let conflict = match self.format {
            Some(RecordFormat::Value | RecordFormat::Json) if self.key_separator.is_some() => {
                "--key-separator is used only with --format key-value"
            }
            Some(RecordFormat::KeyValue) if self.key.is_some() => {
                "--key cannot be used with --format key-value"
            }
            Some(RecordFormat::Json) if self.tombstones => {
                "--tombstones cannot be used with --format json, where a tombstone has the value \
                 null"
            }
            _ if self.keep_partitions && !self.is_json() => {
                "--keep-partitions is used only with --format json"
            }
            _ => return,
        };
        wrong_usage("produce", conflict);
    }

    fn is_json(&self) -> bool {
        self.format == Some(RecordFormat::Json)
    }

    /// The text between key and value, if lines have keys.
    fn separator(&self) -> Option<&[u8]> {
        let default = (self.format == Some(RecordFormat::KeyValue)).then_some("\t");
        self.key_separator.as_deref().or(default).map(str::as_bytes)
    }

    /// Splits a line of text into key and value.
    fn split<'a>(&self, line: &'a [u8]) -> (Option<&'a [u8]>, &'a [u8]) {
        let Some(separator) = self.separator() else {
            return (None, line);
        };
        // Comparing the first byte first makes this much faster.
        let is_separator = |bytes: &[u8]| bytes[0] == separator[0] && bytes == separator;
        match line.windows(separator.len()).position(is_separator) {
            Some(position) => (Some(&line[..position]), &line[position + separator.len()..]),
            None => (None, line),
        }
    }
}

/// The records that were sent.
struct Sent<'a> {
    /// The receipts of the records that are not acknowledged yet, in order.
    receipts: VecDeque<Receipt>,
    acknowledged_count: u64,
    prints_offsets: bool,
    out: &'a mut Output,
    progress: ProgressBar,
}

impl Sent<'_> {
    /// Prints which records are acknowledged by now. Waits until at most `count_max` are not.
    fn acknowledge(&mut self, count_max: usize) -> Outcome {
        let before = self.acknowledged_count;
        while let Some(receipt) = self.receipts.front() {
            let timeout = if self.receipts.len() > count_max {
                Duration::MAX
            } else {
                Duration::ZERO
            };
            // A record that has failed stays at the front. So nothing after it is printed, and the
            // output has no gap.
            let Some(stored) = receipt.wait_timeout(timeout)? else {
                break;
            };
            self.receipts.pop_front();
            self.acknowledged_count += 1;
            if self.prints_offsets {
                let printed = writeln!(self.out, "{} {}", stored.partition(), stored.offset());
                self.note_output(printed)?;
            }
        }
        if self.acknowledged_count > before {
            self.progress
                .set_message(count_of(self.acknowledged_count, "record"));
        }
        if self.prints_offsets {
            let flushed = self.out.flush();
            self.note_output(flushed)?;
        }
        Ok(())
    }

    /// If nobody reads the offsets any more, the records are still stored.
    fn note_output(&mut self, result: io::Result<()>) -> Outcome {
        if result
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
        {
            self.prints_offsets = false;
            return Ok(());
        }
        Ok(result?)
    }

    /// Called before each read from standard input. While that would have to wait, this prints what
    /// is acknowledged.
    fn before_read(&mut self) -> Outcome {
        loop {
            self.acknowledge(usize::MAX)?;
            if self.receipts.is_empty() || has_input(INPUT_PAUSE) {
                return Ok(());
            }
        }
    }
}

//! Flights arrive in a topic. They are cleaned, joined with the names of the carriers, and written
//! into Parquet files, each flight once.
//!
//!     cargo run -p flights-to-parquet

use annals::{Broker, Record, TopicOptions};
use chrono::NaiveDateTime;
use parquet::basic::Compression;
use parquet::file::properties::WriterProperties;
use parquet::file::reader::SerializedFileReader;
use parquet::file::writer::SerializedFileWriter;
use parquet::record::{RecordWriter, RowAccessor};
use parquet_derive::ParquetRecordWriter;
use std::collections::HashMap;
use std::error::Error;
use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

const FLIGHTS: &str = include_str!("../../../data/flights-2013-01.csv");
const CARRIERS: &str = include_str!("../../../data/carriers.csv");

/// A row of the files.
#[derive(ParquetRecordWriter)]
struct Flight<'a> {
    scheduled: NaiveDateTime,
    carrier: &'a str,
    origin: &'a str,
    destination: &'a str,
    /// In minutes.
    delay: i32,
    miles: i32,
}

impl<'a> Flight<'a> {
    /// `None`: the flight was cancelled, or the line is not a flight.
    fn new(line: &'a str, carriers: &'a HashMap<String, String>) -> Option<Self> {
        let fields: Vec<_> = line.split(',').collect();
        let [
            scheduled,
            carrier,
            _,
            _,
            origin,
            destination,
            delay,
            _,
            _,
            miles,
        ] = fields[..]
        else {
            return None;
        };
        Some(Self {
            scheduled: NaiveDateTime::parse_from_str(scheduled, "%Y-%m-%dT%H:%M").ok()?,
            carrier: carriers.get(carrier).map_or(carrier, String::as_str),
            origin,
            destination,
            delay: delay.parse().ok()?,
            miles: miles.parse().ok()?,
        })
    }
}

/// Writes what has arrived so far into files. With `crashes`, it ends after the first file.
fn write_files(broker: &Broker, directory: &Path, crashes: bool) -> Result<()> {
    let mut carriers = HashMap::new();
    for records in broker.topic("carriers")?.partition(0)?.read(0) {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        carriers.extend(records?.iter().map(|carrier| {
            (
                text(carrier.key().unwrap_or_default()),
                text(carrier.value()),
            )
        }));
    }
    let mut consumer = broker
        .consumer()
        .group("parquet")
        .subscribe(["flights"])
        .poll_records_max(5_000)
        .until_end()
        .build()?;
    while !consumer.has_ended() {
        let records = consumer.poll(Duration::from_secs(1))?;
        let Some(first) = records.first() else {
            continue;
        };
        let lines = records
            .iter()
            .map(|record| str::from_utf8(record.value()).unwrap_or_default());
        let flights: Vec<_> = lines
            .filter_map(|line| Flight::new(line, &carriers))
            .collect();
        // The name is the offset of the first flight. So after a crash, the same file is written
        // again, and no flight is in two files.
        write_file(
            &directory.join(format!("{:012}.parquet", first.offset())),
            &flights,
        )?;
        if crashes {
            return Ok(());
        }
        consumer.commit().wait()?;
    }
    Ok(())
}

/// The file gets its name when it is complete and on the disk.
fn write_file(path: &Path, flights: &[Flight<'_>]) -> Result<()> {
    let unnamed = path.with_extension("new");
    let properties = WriterProperties::builder()
        .set_compression(Compression::SNAPPY)
        .build();
    let mut writer = SerializedFileWriter::new(
        File::create(&unnamed)?,
        flights.schema()?,
        Arc::new(properties),
    )?;
    let mut rows = writer.next_row_group()?;
    flights.write_to_row_group(&mut rows)?;
    rows.close()?;
    writer.into_inner()?.sync_all()?;
    fs::rename(unnamed, path)?;
    Ok(File::open(path.parent().unwrap_or(path))?.sync_all()?)
}

fn main() -> Result<()> {
    let directory = std::env::temp_dir().join(format!("annals-flights-{}", std::process::id()));
    let broker = Broker::open(directory.join("log"))?;
    let files = directory.join("files");
    fs::create_dir_all(&files)?;
    let carriers = broker.ensure_topic("carriers", TopicOptions::new())?;
    let flights = broker.ensure_topic("flights", TopicOptions::new())?;
    let producer = broker.producer().linger(Duration::from_millis(5)).build()?;
    for (code, name) in CARRIERS
        .lines()
        .skip(1)
        .filter_map(|line| line.split_once(','))
    {
        producer.send(&carriers, Record::new(name).key(code))?;
    }
    producer.flush().wait()?;

    let airport = thread::spawn(move || {
        FLIGHTS
            .lines()
            .skip(1)
            .try_for_each(|flight| producer.send(&flights, Record::new(flight)).map(drop))?;
        producer.close()
    });
    let first_flight = broker.topic("flights")?.partition(0)?.read(0).readable();
    first_flight.wait()?;
    write_files(&broker, &files, true)?;
    airport.join().expect("the thread has panicked")?;
    write_files(&broker, &files, false)?;

    let (mut count, mut delay, mut miles) = (0, 0, 0);
    for file in fs::read_dir(&files)? {
        for row in SerializedFileReader::new(File::open(file?.path())?)? {
            let row = row?;
            (count, delay, miles) = (count + 1, delay + row.get_int(4)?, miles + row.get_int(5)?);
        }
    }
    println!("{count} flights left {delay} minutes late, and flew {miles} miles");
    // Compute the expected figures directly from the text.
    let fields = FLIGHTS
        .lines()
        .skip(1)
        .map(|line| line.split(',').collect::<Vec<_>>());
    let left: Vec<_> = fields.filter(|fields| fields[6] != "NA").collect();
    let sum = |column: usize| {
        left.iter()
            .map(|fields| fields[column].parse::<i32>())
            .sum::<Result<i32, _>>()
    };
    assert_eq!((count, delay, miles), (left.len(), sum(6)?, sum(9)?));
    broker.close()?;
    Ok(fs::remove_dir_all(directory)?)
}

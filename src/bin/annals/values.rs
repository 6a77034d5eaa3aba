//! Sizes, durations, times and offsets, as people write and read them.

use annals::{Durability, StartAt, Timestamp};
use bytesize::ByteSize;
use clap::ValueEnum;
use indicatif::HumanCount;
use jiff::{SignedDuration, Span, SpanRelativeTo};
use std::time::Duration;

/// Parses a partition number. `u32::MAX` is excluded, so that `number + 1` cannot overflow.
pub fn partition_number() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(..i64::from(u32::MAX))
}

/// How durable a record is.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Level {
    /// In the page cache: it survives the end of the process.
    #[value(alias = "buffered")]
    Written,
    /// On the disk: it survives a power cut.
    Durable,
}

impl From<Level> for Durability {
    fn from(level: Level) -> Self {
        match level {
            Level::Written => Self::Written,
            Level::Durable => Self::Durable,
        }
    }
}

/// How a record is written as a line, by `consume` and for `produce`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RecordFormat {
    /// The value.
    Value,
    /// The key, a separator and the value.
    KeyValue,
    /// A JSON object. Only this format keeps timestamps, headers, tombstones and binary data.
    Json,
}

/// Reads a number of bytes: `1048576`, `100MB`, `1.5GiB` or `64M`.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    // A single letter is a power of 1024, as for `du`. `ByteSize` would take a power of 1000.
    let is_letter = text.to_ascii_lowercase().ends_with(['k', 'm', 'g', 't']);
    let size = format!("{text}{}", if is_letter { "iB" } else { "" }).parse();
    let is_fraction_of_byte = text.contains('.') && text.parse::<f64>().is_ok();
    match size {
        // A size that is too large is parsed as the largest number.
        Ok(ByteSize(bytes)) if bytes < u64::MAX && !is_fraction_of_byte => Ok(bytes),
        _ => Err("expected a size, as in 4096, 100MB, 1.5GB or 64MiB".to_owned()),
    }
}

/// Reads a number of bytes below 4 GiB.
pub fn parse_bytes_u32(text: &str) -> Result<u32, String> {
    u32::try_from(parse_bytes(text)?).map_err(|_| "expected less than 4GiB".to_owned())
}

/// Reads a duration: `500ms`, `90s` or `7d 12h`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    parse_signed_duration(text)
        .and_then(|duration| Duration::try_from(duration).ok())
        .ok_or_else(|| "expected a duration, as in 500ms, 90s, 12h or 7d".to_owned())
}

/// Also reads `-7d` and `7d ago`.
fn parse_signed_duration(text: &str) -> Option<SignedDuration> {
    let span = text.parse::<Span>().ok()?;
    span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()
}

/// Reads a position in a log: `earliest`, `latest`, an offset (digits only) or a time.
pub fn parse_position(text: &str) -> Result<StartAt, String> {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    match text {
        "earliest" => Ok(StartAt::Earliest),
        "latest" => Ok(StartAt::Latest),
        _ if is_number(text) => text
            .parse::<i64>()
            .map(|offset| StartAt::Offset(offset.unsigned_abs()))
            .map_err(|_| format!("the largest offset is {}", i64::MAX)),
        _ if text.strip_prefix('-').is_some_and(is_number) => Err(
            "an offset is not negative; `annals consume --last N` prints the last records".into(),
        ),
        _ => parse_time(text)
            .map(StartAt::Time)
            .map_err(|_| format!("expected earliest, latest, an offset, {TIMES}")),
    }
}

const TIMES: &str = "a time as in 2026-01-31T08:00:00Z, or a time ago as in 15m, 2h or 7d";

/// Reads a time: in RFC 3339, `now`, or a time ago (`2h`, `-2h` or `2h ago`).
pub fn parse_time(text: &str) -> Result<Timestamp, String> {
    if text == "now" {
        Ok(Timestamp::now())
    } else if let Ok(time) = text.parse() {
        Ok(time)
    } else if let Ok(time) = text.parse::<jiff::Timestamp>() {
        // Other forms of ISO 8601, for example without seconds.
        Ok(Timestamp::from_millis(time.as_millisecond()))
    } else if let Some(ago) = parse_signed_duration(text).filter(|_| !text.starts_with('+')) {
        Ok(Timestamp::now() - ago.unsigned_abs())
    } else {
        Err(format!("expected {TIMES}"))
    }
}

/// A number of bytes, rounded to one decimal place: `1.5 KiB`, `64 MiB`.
pub fn show_bytes(bytes: u64) -> String {
    ByteSize(bytes)
        .display()
        .iec()
        .to_string()
        .replace(".0 ", " ")
}

/// A number of bytes without rounding, so that a setting is shown as it was entered.
pub fn show_exact_bytes(bytes: u64) -> String {
    let decimal = ByteSize(bytes)
        .display()
        .si()
        .to_string()
        .replace(".0 ", " ");
    [show_bytes(bytes), decimal]
        .into_iter()
        .find(|text| parse_bytes(text) == Ok(bytes))
        .unwrap_or_else(|| format!("{bytes} B"))
}

/// A duration in the largest unit of which it is a multiple.
pub fn show_duration(duration: Duration) -> String {
    let millis = duration.as_millis();
    let units = [
        ("d", 86_400_000),
        ("h", 3_600_000),
        ("min", 60_000),
        ("s", 1_000),
    ];
    let unit = units
        .into_iter()
        .find(|(_, factor)| millis > 0 && millis.is_multiple_of(*factor));
    let (name, factor) = unit.unwrap_or(("ms", 1));
    format!("{} {name}", millis / factor)
}

/// A number of things, with an `s` if there are several: `1,000 records`.
pub fn count_of(count: u64, thing: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{} {thing}{plural}", HumanCount(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_counts() {
        for (text, expected) in [
            ("0", 0),
            ("17", 17),
            ("1k", 1 << 10),
            ("64MiB", 64 << 20),
            ("10 GiB", 10 << 30),
            ("3B", 3),
            ("64M", 64 << 20),
            ("1.5G", 3 << 29),
            ("100MB", 100_000_000),
            ("1.5gb", 1_500_000_000),
        ] {
            assert_eq!(parse_bytes(text), Ok(expected), "{text}");
        }
        for wrong in ["", "MiB", "-1", "1.5", "1X", "99999999999T", "1 2"] {
            assert!(parse_bytes(wrong).is_err(), "{wrong}");
        }
        assert!(parse_bytes_u32("4GiB").is_err());
        for (bytes, text) in [
            (17, "17 B"),
            (64 << 20, "64 MiB"),
            (1_536, "1.5 KiB"),
            (100_000_000, "100 MB"),
            (100_000_001, "100000001 B"),
        ] {
            assert_eq!(show_exact_bytes(bytes), text);
        }
        assert_eq!(show_bytes(100_000_000), "95.4 MiB");
        assert_eq!(count_of(1_234, "record"), "1,234 records");
    }

    #[test]
    fn durations() {
        for (text, millis, shown) in [
            ("90s", 90_000, "90 s"),
            ("7d", 604_800_000, "7 d"),
            ("1d 12h", 129_600_000, "36 h"),
            ("0s", 0, "0 ms"),
        ] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(millis)),
                "{text}"
            );
            assert_eq!(show_duration(Duration::from_millis(millis)), shown);
        }
        for wrong in ["", "7", "-7d", "1mo", "soon"] {
            assert!(parse_duration(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn positions() {
        assert_eq!(parse_position("latest"), Ok(StartAt::Latest));
        assert_eq!(parse_position("2026"), Ok(StartAt::Offset(2026)));
        let noon = StartAt::Time(Timestamp::from_millis(1_358_251_200_000));
        assert_eq!(parse_position("2013-01-15T12:00:00Z"), Ok(noon));
        assert_eq!(parse_position("2013-01-15T14:00:00+02:00"), Ok(noon));
        assert_eq!(parse_position("2013-01-15T14:00+02"), Ok(noon));
        for text in ["2h", "-2h", "2h ago", "1h 60m"] {
            let expected = || Timestamp::now() - Duration::from_secs(7_200);
            let before = expected();
            let time = parse_time(text).unwrap();
            assert!((before..=expected()).contains(&time), "{text}");
        }
        for wrong in [
            "",
            "+2h",
            "-1",
            "+1",
            "1.0",
            "noon",
            "2013-01-15",
            "2013-01-15T12:00",
            "9223372036854775808",
        ] {
            assert!(parse_position(wrong).is_err(), "{wrong}");
        }
    }
}

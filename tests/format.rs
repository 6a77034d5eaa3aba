//! Reads the files of a partition with nothing but `docs/format.md`: its tables say where each
//! field is.

mod support;

use annals::{Broker, Maintenance, Partition, Record, Timestamp, TopicOptions};
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use support::TempDir;

const PAGE: &str = include_str!("../docs/format.md");

/// The fields of a table on the page, by name.
struct Table(BTreeMap<&'static str, Range<usize>>);

impl Table {
    /// The first table with the columns `at`, a field and `bytes` behind the line `heading`.
    fn behind(heading: &str) -> Self {
        let (_, section) = PAGE
            .split_once(heading)
            .unwrap_or_else(|| panic!("the page has no {heading:?}"));
        let rows = section
            .lines()
            .skip_while(|line| !line.starts_with("| at |"))
            .skip(2);
        let fields = rows.take_while(|line| line.starts_with('|')).map(|row| {
            let cells: Vec<_> = row.split('|').map(str::trim).collect();
            let at: usize = cells[1].parse().unwrap();
            (cells[2], at..at + cells[3].parse::<usize>().unwrap())
        });
        Self(fields.collect())
    }

    fn bytes<'a>(&self, name: &str, of: &'a [u8]) -> &'a [u8] {
        &of[self.0[name].clone()]
    }

    fn number(&self, name: &str, of: &[u8]) -> u64 {
        self.bytes(name, of)
            .iter()
            .rev()
            .fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    fn len(&self) -> usize {
        self.0.values().map(|range| range.end).max().unwrap()
    }
}

fn hash(bytes: &[u8]) -> u64 {
    crc32fast::hash(bytes).into()
}

/// The hash in a frame, as the page describes it.
fn check(salt: u64, position: usize, frame: &[u8]) -> u64 {
    let word = |at: usize| u64::from_le_bytes(frame[at..at + 8].try_into().unwrap());
    let mix = |a: u64, b: u64| {
        let product = u128::from(a) * u128::from(b);
        (product >> 64) as u64 ^ product as u64
    };
    let seed = salt ^ position as u64;
    let (first, second) = (
        mix(word(0) >> 32 ^ seed, word(8) ^ seed),
        mix(word(16) ^ seed, word(24) ^ seed),
    );
    mix(first ^ seed, second ^ word(29)) >> 32 | 1
}

/// Reads a sealed segment. Returns its number, and the offset of each batch.
fn read_segment(bytes: &[u8]) -> (u64, Vec<u64>) {
    let (header, frame) = (
        Table::behind("\n### The header\n"),
        Table::behind("\n### The frame\n"),
    );
    assert_eq!(header.bytes("magic", bytes), b"annalseg");
    assert_eq!(header.number("version", bytes), 2);
    assert_eq!(
        header.number("checksum", bytes),
        hash(&bytes[..header.0["checksum"].start])
    );
    let salt = header.number("salt", bytes);

    let (entry, footer) = (
        Table::behind("\nAn index entry has"),
        Table::behind("\nThe footer has"),
    );
    let foot = &bytes[bytes.len() - footer.len()..];
    assert_eq!(footer.bytes("magic", foot), b"annalidx");
    let mut crc = crc32fast::Hasher::new_with_initial(salt as u32);
    crc.update(&foot[..footer.0["checksum"].start]);
    assert_eq!(footer.number("checksum", foot), u64::from(crc.finalize()));
    let end = footer.number("end", foot) as usize;
    let index = &bytes[end..bytes.len() - footer.len()];
    assert_eq!(footer.number("index checksum", foot), hash(index));

    let (mut position, mut offsets) = (header.len(), Vec::new());
    let mut entries = index.chunks_exact(entry.len());
    while position < end {
        let framed = &bytes[position..];
        assert_eq!(frame.number("check", framed), check(salt, position, framed));
        let next =
            (position + frame.len() + frame.number("length", framed) as usize).next_multiple_of(8);
        let offset = u64::from_be_bytes(framed[frame.len()..frame.len() + 8].try_into().unwrap());
        if position / 4096 != next / 4096 {
            let entry_bytes = entries.next().unwrap();
            assert_eq!(entry.number("position", entry_bytes), position as u64);
            assert_eq!(entry.number("offset", entry_bytes), offset);
        }
        offsets.push(offset);
        position = next;
    }
    assert!(entries.next().is_none() && position == end);
    assert_eq!(header.number("base offset", bytes), offsets[0]);
    assert_eq!(
        footer.number("next offset", foot),
        offsets.last().unwrap() + 2
    );
    (header.number("sequence", bytes), offsets)
}

fn read_state(bytes: &[u8]) -> [Vec<u64>; 4] {
    let block = Table::behind("\n## The file `state`\n");
    [
        (0, "annalsta"),
        (4096, "annalsta"),
        (8192, "annalmrk"),
        (12288, "annalmrk"),
    ]
    .map(|(at, magic)| {
        let mut bytes = bytes[at..at + block.len()].to_vec();
        assert_eq!(block.bytes("magic", &bytes), magic.as_bytes());
        let crc = block.number("checksum", &bytes);
        bytes[block.0["checksum"].clone()].fill(0);
        assert_eq!(crc, hash(&bytes));
        let numbers = block.bytes("numbers", &bytes).chunks_exact(8);
        numbers
            .map(|number| u64::from_le_bytes(number.try_into().unwrap()))
            .collect()
    })
}

#[test]
fn the_page_describes_the_files() {
    let path = &*TempDir::new();
    let log = Partition::options()
        .settings(TopicOptions::new().segment_bytes_max(64 << 10))
        .open(path)
        .unwrap();
    for number in 0..300 {
        let record = Record::new(&[7; 500]).timestamp(Timestamp::from_millis(number));
        log.append([record, record]).wait().unwrap();
    }
    log.delete_records(10).unwrap();
    log.close().unwrap();

    let mut segments = BTreeMap::new();
    for entry in fs::read_dir(path).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        if name == "state" || name == "~lock" {
            continue;
        }
        let (sequence, offsets) = read_segment(&fs::read(path.join(&name)).unwrap());
        let expected = if sequence == 6 {
            "tail-6".to_owned()
        } else {
            format!("{:020}.log", offsets[0])
        };
        assert_eq!(name, expected);
        segments.insert(sequence, offsets);
    }
    assert_eq!(
        segments.keys().copied().collect::<Vec<_>>(),
        [1, 2, 3, 4, 5, 6]
    );
    assert_eq!(
        segments.into_values().flatten().collect::<Vec<_>>(),
        (0..600).step_by(2).collect::<Vec<u64>>()
    );

    let [first, second, marks @ ..] = read_state(&fs::read(path.join("state")).unwrap());
    assert_eq!(first, second);
    assert_eq!((first[1], first[2]), (10, u64::MAX));
    let last = marks.iter().max_by_key(|mark| mark[0]).unwrap();
    assert_eq!((last[1], last[3], last[4]), (6, 600, 299));
}

#[test]
fn the_page_is_enough_to_read_a_journal() -> annals::Result<()> {
    let directory = TempDir::new();
    let options = Broker::options().maintenance(Maintenance::Manual);
    let broker = options.open(&directory)?;
    let topic = broker.create_topic("orders", TopicOptions::new().partitions(2))?;
    drop(topic.partition(0)?.append([Record::new("a")]));
    topic.partition(1)?.append([Record::new("b")]).wait()?;

    let root = annals::disk::RealDirectory::open(&directory)?;
    let name = support::journal_files(&root).remove(0);
    let bytes = fs::read(directory.join(&name))?;
    let (group, entry) = (
        Table::behind("\n## The journal\n"),
        Table::behind("\n### An entry of the journal\n"),
    );
    assert_eq!(group.bytes("magic", &bytes), b"annaljnl");
    assert_eq!(group.number("version", &bytes), 1);
    assert_eq!(group.number("position", &bytes), 0);
    assert_eq!(
        name,
        format!("~journal-{:016x}", group.number("file", &bytes))
    );
    let bytes = &bytes[..group.number("length", &bytes) as usize];
    let checked = &bytes[group.0["checksum"].end..];
    assert_eq!(group.number("checksum", bytes), hash(checked));

    let mut rest = &bytes[group.len()..];
    for partition in [1, 0] {
        let number = |field| entry.number(field, rest);
        assert_eq!(entry.bytes("topic id", rest), topic.id().to_le_bytes());
        let fields = [
            "partition",
            "truncations",
            "sequence",
            "next offset",
            "last batch",
        ];
        assert_eq!(fields.map(number), [partition, 0, 1, 1, 48]);
        let segment = fs::read(directory.join(format!("orders/{partition}/new-1")))?;
        let salt = Table::behind("\n### The header\n").number("salt", &segment);
        assert_eq!((number("salt"), number("name length")), (salt, 6));
        let copied = &segment[number("start") as usize..number("end") as usize];
        let after_fields = rest[entry.len()..].strip_prefix(b"orders").unwrap();
        rest = after_fields.strip_prefix(copied).unwrap();
    }
    assert!(rest.is_empty());
    broker.close()
}

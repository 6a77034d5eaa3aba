//! A Kafka client that shares no code with annals: a connection, and the format of batches.
//!
//! The format is that of "Message Format" in Kafka's documentation.

use crate::model::{ID_HEADER, Id, Model, Seen, parse_id};
use crate::site::{TIMEOUT, read_frame};
use annals::Compression;
use kafka_wire::{
    KafkaRequest, RequestHeader, RequestResponsePair, ResponseHeader, request_header_version,
    response_header_version,
};
use kafka_wire_core::{ApiVersion, BytesMut, DecodeLimits, Decoder, KafkaDecode, KafkaEncode};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};

/// Builds a message like a struct literal. Fields that are left out have their defaults.
macro_rules! message {
    ($($name:ident)::+ { $($field:ident: $value:expr),* $(,)? }) => {{
        let mut message = $($name)::+::default();
        $(message.$field = $value;)*
        message
    }};
}

pub const OFFSET_OUT_OF_RANGE: i16 = 1;
pub const MESSAGE_TOO_LARGE: i16 = 10;
pub const NETWORK_EXCEPTION: i16 = 13;
pub const NOT_ENOUGH_REPLICAS: i16 = 19;
pub const KAFKA_STORAGE_ERROR: i16 = 56;

/// The codes for a batch that does not follow the last one that its partition remembers.
pub const UNEXPECTED_SEQUENCE: [i16; 3] = [NOT_ENOUGH_REPLICAS, 45, 59];

/// The codes about leaders, coordinators, timeouts and disks, after which clients retry.
pub const RETRIABLE: [i16; 13] = [3, 5, 6, 7, 13, 14, 15, 16, 19, 20, 51, 56, 78];

const TRANSACTIONAL: i16 = 0x10;
const CONTROL: i16 = 0x20;

/// A connection that is opened when it is needed.
#[derive(Default)]
pub struct Connection(Option<TcpStream>);

impl Connection {
    /// `None` if no response has come.
    pub fn call<R: RequestResponsePair>(
        &mut self,
        address: SocketAddr,
        version: i16,
        request: &R,
    ) -> Option<R::Response> {
        let version = ApiVersion::new(version);
        let is_flexible = R::is_flexible(version);
        let header = message!(RequestHeader {
            request_api_key: <R as KafkaRequest>::API_KEY.value(),
            request_api_version: version.value(),
        });
        let header_version = ApiVersion::new(request_header_version(is_flexible));
        let mut bytes = BytesMut::new();
        header.encode_into(&mut bytes, header_version).unwrap();
        request.encode_into(&mut bytes, version).unwrap();

        let mut frame = self.exchange(address, &with_len(&bytes)).ok()?;
        let mut decoder = Decoder::new(frame.split_off(4).into(), DecodeLimits::default()).unwrap();
        let key = <R as KafkaRequest>::API_KEY;
        let header_version = ApiVersion::new(response_header_version(key, version, is_flexible));
        ResponseHeader::decode(&mut decoder, header_version).unwrap();
        Some(R::Response::decode(&mut decoder, version).unwrap())
    }

    fn exchange(&mut self, address: SocketAddr, request: &[u8]) -> io::Result<Vec<u8>> {
        let mut stream = match self.0.take() {
            Some(stream) => stream,
            None => TcpStream::connect(address)?,
        };
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(request)?;
        let response = read_frame(&stream)?;
        self.0 = Some(stream);
        Ok(response)
    }
}

fn with_len(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

/// The fields of a batch that its producer chooses.
#[derive(Clone, Copy)]
pub struct BatchHeader {
    pub producer_id: i64,
    pub epoch: i16,
    pub sequence: i32,
    pub is_transactional: bool,
    pub codec: Compression,
    pub timestamp: i64,
}

pub fn encode_batch(header: BatchHeader, model: &Model, ids: &[Id]) -> Vec<u8> {
    let mut records = Vec::new();
    for (delta, id) in (0..).zip(ids) {
        let entry = &model.entries[*id];
        // The attributes and the delta of the timestamp are zero.
        let mut record = vec![0, 0];
        put_varint(&mut record, delta);
        put_bytes(&mut record, Some(entry.key.as_bytes()));
        put_bytes(&mut record, entry.value.as_deref());
        put_varint(&mut record, 1);
        put_bytes(&mut record, Some(ID_HEADER.as_bytes()));
        put_bytes(&mut record, Some(id.to_string().as_bytes()));
        put_bytes(&mut records, Some(&record));
    }
    let (codec, records) = compress(header.codec, &records).unwrap();
    let attributes = codec
        | if header.is_transactional {
            TRANSACTIONAL
        } else {
            0
        };
    let count = ids.len() as i32;
    let summed = [
        &attributes.to_be_bytes()[..],
        &(count - 1).to_be_bytes(),
        &header.timestamp.to_be_bytes(),
        &header.timestamp.to_be_bytes(),
        &header.producer_id.to_be_bytes(),
        &header.epoch.to_be_bytes(),
        &header.sequence.to_be_bytes(),
        &count.to_be_bytes(),
        &records,
    ]
    .concat();
    // The leader epoch is zero, and the version is 2.
    let batch = [&[0, 0, 0, 0, 2][..], &checksum(&summed), &summed].concat();
    [vec![0; 8], with_len(&batch)].concat()
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    (crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32).to_be_bytes()
}

fn put_varint(bytes: &mut Vec<u8>, number: i64) {
    let mut rest = ((number << 1) ^ (number >> 63)) as u64;
    while rest > 127 {
        bytes.push(rest as u8 | 128);
        rest >>= 7;
    }
    bytes.push(rest as u8);
}

fn put_bytes(bytes: &mut Vec<u8>, field: Option<&[u8]>) {
    put_varint(bytes, field.map_or(-1, |it| it.len() as i64));
    bytes.extend(field.unwrap_or_default());
}

/// The number of the codec, and the compressed bytes.
fn compress(codec: Compression, bytes: &[u8]) -> io::Result<(i16, Vec<u8>)> {
    match codec {
        Compression::None => Ok((0, bytes.to_vec())),
        Compression::Lz4 => {
            let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
            encoder.write_all(bytes)?;
            Ok((3, encoder.finish()?))
        }
        Compression::Zstd => Ok((4, zstd::bulk::compress(bytes, 1)?)),
        other => unreachable!("no writer uses {other:?}"),
    }
}

fn decompress(codec: i16, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    match codec {
        0 => plain.extend(bytes),
        3 => drop(lz4_flex::frame::FrameDecoder::new(bytes).read_to_end(&mut plain)?),
        4 => plain = zstd::decode_all(bytes)?,
        other => panic!("a batch has the codec {other}, which no writer uses"),
    }
    Ok(plain)
}

/// A batch of a fetch response.
pub struct FetchedBatch {
    base_offset: u64,
    pub next_offset: u64,
    pub producer_id: i64,
    attributes: i16,
    pub record_count: i32,
    records: Vec<u8>,
}

impl FetchedBatch {
    pub fn split(mut bytes: &[u8]) -> Vec<Self> {
        let mut batches = Vec::new();
        while !bytes.is_empty() {
            let len = 12 + u32::from_be_bytes(field(bytes, 8)) as usize;
            let batch = bytes.split_off(..len).expect("a whole batch");
            assert_eq!(field(batch, 17), checksum(&batch[21..]));
            let base_offset = u64::from_be_bytes(field(batch, 0));
            let attributes = i16::from_be_bytes(field(batch, 21));
            batches.push(Self {
                base_offset,
                next_offset: base_offset + u64::from(u32::from_be_bytes(field(batch, 23))) + 1,
                producer_id: i64::from_be_bytes(field(batch, 43)),
                attributes,
                record_count: i32::from_be_bytes(field(batch, 57)),
                records: decompress(attributes & 7, &batch[61..]).unwrap(),
            });
        }
        batches
    }

    pub fn is_transactional(&self) -> bool {
        self.attributes & TRANSACTIONAL != 0
    }

    pub fn is_control(&self) -> bool {
        self.attributes & CONTROL != 0
    }

    /// The key of a marker has a version, and then 0 for an abort.
    pub fn is_abort_marker(&self) -> bool {
        self.is_control() && self.records().first().is_some_and(|it| it.key == [0; 4])
    }

    /// A marker gets the id 0.
    pub fn records(&self) -> Vec<Seen<'_>> {
        let mut rest = &self.records[..];
        let decode = |_| {
            let mut record = &take_bytes(&mut rest).unwrap()[1..];
            let _timestamp_delta = take_varint(&mut record);
            let offset = self.base_offset + take_varint(&mut record) as u64;
            let key = take_bytes(&mut record).unwrap();
            let value = take_bytes(&mut record);
            let mut id = 0;
            for _ in 0..take_varint(&mut record) {
                assert_eq!(take_bytes(&mut record), Some(ID_HEADER.as_bytes()));
                id = parse_id(take_bytes(&mut record).unwrap());
            }
            Seen {
                id,
                offset,
                key,
                value,
            }
        };
        (0..self.record_count).map(decode).collect()
    }
}

fn field<const LEN: usize>(bytes: &[u8], position: usize) -> [u8; LEN] {
    bytes[position..][..LEN].try_into().unwrap()
}

fn take_varint(bytes: &mut &[u8]) -> i64 {
    let mut number = 0;
    for shift in (0..).step_by(7) {
        let byte = *bytes.split_off_first().unwrap();
        number |= u64::from(byte & 127) << shift;
        if byte < 128 {
            break;
        }
    }
    (number >> 1) as i64 ^ -((number & 1) as i64)
}

fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_varint(bytes)).ok()?;
    Some(bytes.split_off(..len).unwrap())
}

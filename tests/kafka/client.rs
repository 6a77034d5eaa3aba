//! A blocking client that sends single requests, and the requests that many tests need.

use crate::TIMEOUT;
use annals::Timestamp;
use kafka_wire::fetch_request::{FetchPartition, FetchTopic};
use kafka_wire::fetch_response::PartitionData;
use kafka_wire::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_wire::metadata_request::MetadataRequestTopic;
use kafka_wire::metadata_response::MetadataResponseTopic;
use kafka_wire::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_wire::*;
use kafka_wire_core::{ApiVersion, BytesMut, DecodeLimits, Decoder, KafkaDecode, KafkaEncode};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

/// Builds a message like a struct literal. Fields that are left out have their defaults.
macro_rules! message {
    ($($name:ident)::+ { $($field:ident: $value:expr),* $(,)? }) => {{
        let mut message = $($name)::+::default();
        $(message.$field = $value;)*
        message
    }};
}

pub struct Client<S = TcpStream> {
    pub stream: S,
    sent: i32,
    received: i32,
}

impl Client {
    pub fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Self::over(stream)
    }
}

impl<S: Read + Write> Client<S> {
    pub fn over(stream: S) -> Self {
        Self {
            stream,
            sent: 0,
            received: 0,
        }
    }

    /// The next request, without the length of its frame.
    pub fn encode<R: KafkaRequest>(&mut self, version: i16, request: &R) -> Vec<u8> {
        self.sent += 1;
        let header = message!(RequestHeader {
            request_api_key: R::API_KEY.value(),
            request_api_version: version,
            correlation_id: self.sent,
        });
        let version = ApiVersion::new(version);
        let header_version = ApiVersion::new(request_header_version(R::is_flexible(version)));
        let mut bytes = BytesMut::new();
        header.encode_into(&mut bytes, header_version).unwrap();
        request.encode_into(&mut bytes, version).unwrap();
        bytes.to_vec()
    }

    /// The server may close the connection before it has all bytes, so this ignores errors.
    pub fn write_frame(&mut self, content: &[u8]) {
        let _ = self.stream.write_all(&framed(content));
    }

    pub fn send<R: KafkaRequest>(&mut self, version: i16, request: &R) {
        let content = self.encode(version, request);
        self.write_frame(&content);
    }

    /// Skips the number of a request that gets no response.
    pub fn expect_no_response(&mut self) {
        self.received += 1;
    }

    /// `None` if the server has closed the connection.
    pub fn read_frame(&mut self) -> Option<Vec<u8>> {
        let mut length = [0; 4];
        if let Err(error) = self.stream.read_exact(&mut length) {
            let is_silent = [ErrorKind::WouldBlock, ErrorKind::TimedOut].contains(&error.kind());
            assert!(!is_silent, "the server neither answers nor closes");
            return None;
        }
        let mut content = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut content).unwrap();
        Some(content)
    }

    pub fn is_closed(&mut self) -> bool {
        self.read_frame().is_none()
    }

    #[track_caller]
    pub fn receive<R: KafkaResponse>(&mut self, version: i16) -> R {
        let Some(content) = self.read_frame() else {
            panic!("closed in place of {} version {version}", R::NAME);
        };
        let mut decoder = Decoder::new(content.into(), DecodeLimits::default()).unwrap();
        let version = ApiVersion::new(version);
        let header_version = response_header_version(R::API_KEY, version, R::is_flexible(version));
        let header = ResponseHeader::decode(&mut decoder, ApiVersion::new(header_version));
        self.received += 1;
        assert_eq!(header.unwrap().correlation_id, self.received);
        let response = R::decode(&mut decoder, version).unwrap();
        decoder.finish().unwrap();
        response
    }

    #[track_caller]
    pub fn call<R: RequestResponsePair>(&mut self, version: i16, request: R) -> R::Response {
        self.send(version, &request);
        self.receive(version)
    }

    /// The error code and the first offset.
    #[track_caller]
    pub fn produce(&mut self, topic: &str, partition: i32, batch: Vec<u8>) -> (i16, i64) {
        produced(self.call(11, produce(topic, partition, batch)))
    }

    /// Does not wait for records.
    #[track_caller]
    pub fn fetch(&mut self, topic: &str, partition: i32, offset: i64) -> PartitionData {
        fetched(self.call(12, fetch(topic, partition, offset)))
    }

    /// The error code, the offset and the timestamp.
    #[track_caller]
    pub fn offset(&mut self, topic: &str, partition: i32, timestamp: i64) -> (i16, i64, i64) {
        let response = self.call(10, list_offsets(topic, partition, timestamp));
        let found = &response.topics[0].partitions[0];
        (found.error_code, found.offset, found.timestamp)
    }

    /// Asks for the topic to be created if it is missing.
    #[track_caller]
    pub fn topic(&mut self, name: &str) -> MetadataResponseTopic {
        self.call(12, metadata(name)).topics.remove(0)
    }

    #[track_caller]
    /// Makes many round trips. Meanwhile, the server begins what other clients have sent before.
    /// The busier the machine is, the longer they take.
    pub fn let_earlier_requests_arrive(&mut self) {
        for _ in 0..100 {
            self.topic_names();
        }
    }

    pub fn topic_names(&mut self) -> Vec<String> {
        let response = self.call(12, message!(MetadataRequest { topics: None }));
        let names = response.topics.into_iter().map(|topic| topic.name.unwrap());
        names.map(|name| name.into_string()).collect()
    }
}

pub fn framed(content: &[u8]) -> Vec<u8> {
    [&(content.len() as u32).to_be_bytes(), content].concat()
}

pub fn metadata(name: &str) -> MetadataRequest {
    let topic = message!(MetadataRequestTopic {
        name: Some(name.into())
    });
    message!(MetadataRequest {
        topics: Some(vec![topic])
    })
}

pub fn produce(topic: &str, partition: i32, batch: Vec<u8>) -> ProduceRequest {
    let partition = message!(PartitionProduceData {
        index: partition,
        records: Some(batch.into()),
    });
    let topic = message!(TopicProduceData {
        name: topic.into(),
        partition_data: vec![partition],
    });
    message!(ProduceRequest {
        acks: -1,
        topic_data: vec![topic]
    })
}

pub fn produced(response: ProduceResponse) -> (i16, i64) {
    let partition = &response.responses[0].partition_responses[0];
    (partition.error_code, partition.base_offset)
}

pub fn fetch(topic: &str, partition: i32, offset: i64) -> FetchRequest {
    let partition = message!(FetchPartition {
        partition: partition,
        fetch_offset: offset,
        partition_max_bytes: 1 << 20,
    });
    let topic = message!(FetchTopic {
        topic: topic.into(),
        partitions: vec![partition],
    });
    message!(FetchRequest {
        min_bytes: 1,
        topics: vec![topic]
    })
}

/// A fetch that would wait for longer than the test does.
pub fn long_fetch(topic: &str, partition: i32, offset: i64) -> FetchRequest {
    let mut request = fetch(topic, partition, offset);
    request.max_wait_ms = 600_000;
    request
}

pub fn fetched(mut response: FetchResponse) -> PartitionData {
    response.responses.remove(0).partitions.remove(0)
}

/// The first offset of each batch.
pub fn base_offsets(data: &PartitionData) -> Vec<i64> {
    let (mut rest, mut offsets) = (&data.records.as_ref().unwrap()[..], Vec::new());
    while !rest.is_empty() {
        offsets.push(i64::from_be_bytes(rest[..8].try_into().unwrap()));
        rest = &rest[12 + u32::from_be_bytes(rest[8..12].try_into().unwrap()) as usize..];
    }
    offsets
}

pub fn list_offsets(topic: &str, partition: i32, timestamp: i64) -> ListOffsetsRequest {
    let partition = message!(ListOffsetsPartition {
        partition_index: partition,
        timestamp: timestamp,
    });
    let topic = message!(ListOffsetsTopic {
        name: topic.into(),
        partitions: vec![partition],
    });
    message!(ListOffsetsRequest {
        topics: vec![topic]
    })
}

/// A batch as a client sends it, written without any code of annals.
pub struct TestBatch<'a> {
    pub values: &'a [&'a [u8]],
    /// The time of the first record. Each further one is 10 milliseconds later.
    pub time: i64,
    /// Id, epoch and first sequence.
    pub producer: (i64, i16, i32),
    pub attributes: i16,
}

impl Default for TestBatch<'_> {
    fn default() -> Self {
        Self {
            values: &[b"a", b"b", b"c"],
            time: Timestamp::now().as_millis(),
            producer: (-1, -1, -1),
            attributes: 0,
        }
    }
}

impl TestBatch<'_> {
    pub fn encode(&self) -> Vec<u8> {
        let count = self.values.len() as i32;
        let mut summed = [
            &self.attributes.to_be_bytes()[..],
            &(count - 1).to_be_bytes(),
            &self.time.to_be_bytes(),
            &(self.time + 10 * i64::from(count - 1)).to_be_bytes(),
            &self.producer.0.to_be_bytes(),
            &self.producer.1.to_be_bytes(),
            &self.producer.2.to_be_bytes(),
            &count.to_be_bytes(),
        ]
        .concat();
        for (number, value) in self.values.iter().enumerate() {
            let (time, offset, len) = (varint(10 * number), varint(number), varint(value.len()));
            // No attributes, no key and no headers.
            let record = [&[0][..], &time, &offset, &[1], &len, value, &[0]].concat();
            summed.extend(varint(record.len()));
            summed.extend(record);
        }
        let checksum = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, &summed) as u32;
        let after_length = [&[0, 0, 0, 0, 2][..], &checksum.to_be_bytes(), &summed].concat();
        [vec![0; 8], framed(&after_length)].concat()
    }
}

/// A batch of three records.
pub fn batch() -> Vec<u8> {
    TestBatch::default().encode()
}

/// A batch of one record whose value has `len` bytes.
pub fn large_batch(len: usize) -> Vec<u8> {
    let batch = TestBatch {
        values: &[&vec![7; len]],
        ..TestBatch::default()
    };
    batch.encode()
}

/// A batch of three records from an idempotent producer.
pub fn numbered_batch(id: i64, epoch: i16, sequence: i32) -> Vec<u8> {
    let batch = TestBatch {
        producer: (id, epoch, sequence),
        ..TestBatch::default()
    };
    batch.encode()
}

fn varint(number: usize) -> Vec<u8> {
    let (mut rest, mut bytes) = (number << 1, Vec::new());
    while rest > 127 {
        bytes.push(rest as u8 | 128);
        rest >>= 7;
    }
    bytes.push(rest as u8);
    bytes
}

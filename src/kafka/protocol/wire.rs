//! Kafka's messages and their frames. This is the only module that names the codec's crates.
//!
//! A frame is a length of four bytes, a header, and a message. The source of the format is the
//! "Kafka protocol guide" of the Apache Kafka project.

use crate::{Error, Result};
use kafka_wire_core::{DecodeLimits, KafkaDecode, KafkaEncode};

pub(crate) use kafka_wire::*;
pub(crate) use kafka_wire_core::{
    ApiVersion, Bytes, BytesMut, Decoder, StrBytes, TaggedField, TaggedFields, Uuid,
};

/// The size of the length at the start of a frame.
pub(crate) const LENGTH_LEN: usize = 4;

/// The most elements of one array. A broker has no more topics, and a topic no more partitions.
pub(crate) const ELEMENTS_MAX: usize = 100_000;

/// The longest string. Only the newer versions of a message could encode a longer one.
pub(crate) const STRING_LEN_MAX: usize = i16::MAX as usize;

/// Builds a message like a struct literal. Fields that are left out have their defaults.
///
/// The codec's types are `non_exhaustive`, so they have no literals. Encoding fails if a field is
/// set that the version lacks, unless the protocol calls that field ignorable.
macro_rules! message {
    ($($name:ident)::+ { $($field:ident $(: $value:expr)?),* $(,)? }) => {{
        let mut message = $($name)::+::default();
        $(message.$field = message!(@value $field $($value)?);)*
        message
    }};
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
}

/// A decoder for the bytes of a frame after its length.
///
/// The caller has limited the size of the frame. The decoder never allocates by a count that it
/// has read.
pub(crate) fn decoder(frame: Bytes) -> Result<Decoder> {
    let mut limits = DecodeLimits::default();
    limits.max_frame_bytes = frame.len();
    limits.max_bytes_bytes = frame.len();
    limits.max_string_bytes = STRING_LEN_MAX;
    limits.max_array_elements = ELEMENTS_MAX;
    limits.max_tagged_fields = 64;
    Decoder::new(frame, limits).map_err(malformed)
}

/// Decodes the next message, and ignores what follows it.
///
/// librdkafka ends a request for the metadata of all topics with three surplus bytes.
pub(crate) fn decode<M: KafkaMessage>(decoder: &mut Decoder, version: i16) -> Result<M> {
    M::decode(decoder, ApiVersion::new(version))
        .map_err(|error| malformed(error).at(format_args!("{} version {version}", M::NAME)))
}

/// Decodes a message that a consumer has put into the bytes of another one, after its version.
///
/// Later versions only add fields at the end, so they are read as the last known one.
pub(crate) fn decode_embedded<M: KafkaMessage>(bytes: Bytes) -> Option<M> {
    let mut decoder = decoder(bytes).ok()?;
    let version = decoder.read_i16().ok()?;
    decode(
        &mut decoder,
        version.min(M::SUPPORTED_VERSIONS.max().value()),
    )
    .ok()
}

/// The opposite of [`decode_embedded`]. It writes version 0, which each client can read.
pub(crate) fn encode_embedded<M: KafkaMessage>(message: &M) -> Result<Bytes> {
    let mut bytes = BytesMut::zeroed(size_of::<i16>());
    let encoded = message.encode_into(&mut bytes, ApiVersion::new(0));
    encoded.map_err(|error| error!(InvalidInput, "{} cannot be encoded: {error}", M::NAME))?;
    Ok(bytes.freeze())
}

/// The API key and the version at the start of a request, and its correlation id.
///
/// These are in the same place in all versions of the header.
pub(crate) fn request_prefix(frame: &[u8]) -> Option<(i16, i16, i32)> {
    let (key, rest) = frame.split_first_chunk()?;
    let (version, rest) = rest.split_first_chunk()?;
    let correlation_id = i32::from_be_bytes(*rest.first_chunk()?);
    let [key, version] = [*key, *version].map(i16::from_be_bytes);
    Some((key, version, correlation_id))
}

/// Decodes the header of a request for the message `M`.
pub(crate) fn decode_request_header<M: KafkaMessage>(
    decoder: &mut Decoder,
    version: i16,
) -> Result<RequestHeader> {
    let header_version = request_header_version(M::is_flexible(ApiVersion::new(version)));
    RequestHeader::decode(decoder, ApiVersion::new(header_version)).map_err(malformed)
}

/// Refuses a produce request with more than `count_max` topics and partitions, before it is decoded.
///
/// Such a request may be large for its records. If it consisted of empty partitions instead, it
/// would take many times its size once it is decoded.
pub(crate) fn limit_produce_entries(
    mut body: Decoder,
    version: i16,
    count_max: usize,
) -> Result<()> {
    let is_flexible = ProduceRequest::is_flexible(ApiVersion::new(version));
    let mut count = 0;
    let mut scan = || {
        let read_count = |body: &mut Decoder| match is_flexible {
            true => body.read_compact_array_len(),
            false => body.read_array_len(),
        };
        let skip_string = |body: &mut Decoder| match is_flexible {
            true => body.read_compact_nullable_string(),
            false => body.read_nullable_string(),
        };
        let count_tags = |body: &mut Decoder| match is_flexible {
            true => body.read_tagged_fields().map(|tags| tags.len()),
            false => Ok(0),
        };
        // The transactional id, the acks and the timeout.
        skip_string(&mut body)?;
        body.take_bytes(2 + 4)?;
        for _ in 0..read_count(&mut body)?.get() {
            skip_string(&mut body)?;
            for _ in 0..read_count(&mut body)?.get() {
                body.read_i32()?;
                match is_flexible {
                    true => body.read_compact_nullable_bytes()?,
                    false => body.read_nullable_bytes()?,
                };
                count += 1 + count_tags(&mut body)?;
            }
            count += 1 + count_tags(&mut body)?;
        }
        Ok::<_, kafka_wire_core::DecodeError>(())
    };
    scan().map_err(malformed)?;
    if count > count_max {
        bail!(
            TooLarge,
            "a produce request names {count} topics and partitions: the limit is {count_max}"
        );
    }
    Ok(())
}

/// The bytes of records in the frame of a response to Fetch 13, found without decoding it.
///
/// The other bytes take many times their size once they are decoded.
#[cfg(feature = "client")]
pub(crate) fn fetched_records_len(frame: Bytes) -> Result<usize> {
    let (mut body, mut len) = (decoder(frame)?, 0);
    let mut scan = || {
        // The header. Then the throttle time, the error code and the session id.
        body.read_i32()?;
        body.read_tagged_fields()?;
        body.take_bytes(4 + 2 + 4)?;
        for _ in 0..body.read_compact_array_len()?.get() {
            body.read_uuid()?;
            for _ in 0..body.read_compact_array_len()?.get() {
                // The index, the error code and three offsets.
                body.take_bytes(4 + 2 + 3 * 8)?;
                let aborted = body.read_compact_nullable_array_len()?;
                for _ in 0..aborted.map_or(0, |it| it.get()) {
                    // The producer id and the first offset.
                    body.take_bytes(8 + 8)?;
                    body.read_tagged_fields()?;
                }
                // The preferred replica.
                body.read_i32()?;
                len += body.read_compact_nullable_bytes()?.map_or(0, |it| it.len());
                body.read_tagged_fields()?;
            }
            body.read_tagged_fields()?;
        }
        Ok::<_, kafka_wire_core::DecodeError>(())
    };
    scan().map_err(malformed)?;
    Ok(len)
}

/// The whole frame of a response.
pub(crate) fn encode_response<M: KafkaResponse>(
    response: &M,
    version: i16,
    correlation_id: i32,
) -> Result<Bytes> {
    let version = ApiVersion::new(version);
    let header_version = response_header_version(M::API_KEY, version, M::is_flexible(version));
    let failed = |error| {
        error!(
            InvalidInput,
            "{} version {version} cannot be encoded: {error}",
            M::NAME
        )
    };
    let mut frame = BytesMut::zeroed(LENGTH_LEN);
    message!(ResponseHeader { correlation_id })
        .encode_into(&mut frame, ApiVersion::new(header_version))
        .map_err(failed)?;
    response.encode_into(&mut frame, version).map_err(failed)?;
    finish_frame(frame)
}

/// The whole frame of a request.
pub(crate) fn encode_request<M: KafkaRequest>(
    request: &M,
    version: i16,
    correlation_id: i32,
    client_id: &str,
) -> Result<Bytes> {
    let header = message!(RequestHeader {
        request_api_key: M::API_KEY.value(),
        request_api_version: version,
        correlation_id,
        client_id: Some(client_id.into()),
    });
    let version = ApiVersion::new(version);
    let header_version = ApiVersion::new(request_header_version(M::is_flexible(version)));
    let failed = |error| error!(InvalidInput, "{} cannot be encoded: {error}", M::NAME);
    let mut frame = BytesMut::zeroed(LENGTH_LEN);
    header
        .encode_into(&mut frame, header_version)
        .map_err(failed)?;
    request.encode_into(&mut frame, version).map_err(failed)?;
    finish_frame(frame)
}

/// Decodes the bytes of a frame after its length, as the response with this correlation id.
pub(crate) fn decode_response<M: KafkaResponse>(
    frame: Bytes,
    version: i16,
    correlation_id: i32,
) -> Result<M> {
    let (mut decoder, wanted) = (decoder(frame)?, ApiVersion::new(version));
    let header_version = response_header_version(M::API_KEY, wanted, M::is_flexible(wanted));
    let header = ResponseHeader::decode(&mut decoder, ApiVersion::new(header_version));
    let found = header.map_err(malformed)?.correlation_id;
    if found != correlation_id {
        return Err(malformed(format_args!(
            "expected the correlation id {correlation_id}, found {found}"
        )));
    }
    decode(&mut decoder, version)
}

/// The frame of bytes that have no header.
pub(crate) fn encode_raw(content: &[u8]) -> Result<Bytes> {
    let mut frame = BytesMut::zeroed(LENGTH_LEN);
    frame.extend_from_slice(content);
    finish_frame(frame)
}

fn finish_frame(mut frame: BytesMut) -> Result<Bytes> {
    let len = frame.len() - LENGTH_LEN;
    let len = i32::try_from(len).map_err(|_| error!(TooLarge, "a frame has {len} bytes"))?;
    frame[..LENGTH_LEN].copy_from_slice(&len.to_be_bytes());
    Ok(frame.freeze())
}

/// The error for bytes that break the protocol.
pub(crate) fn malformed(reason: impl std::fmt::Display) -> Error {
    error!(InvalidInput, "malformed message: {reason}")
}

/// An offset, a size or a count as the protocol has it. What does not fit becomes the maximum.
pub(crate) fn to_i64(number: u64) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

/// Like [`to_i64`], for the numbers of partitions and brokers, and for epochs.
pub(crate) fn to_i32(number: impl Into<u64>) -> i32 {
    number.into().try_into().unwrap_or(i32::MAX)
}

/// The id of a topic as the protocol has it.
pub(crate) fn to_uuid(id: u128) -> Uuid {
    Uuid::from_bytes(id.to_be_bytes())
}

/// The opposite of [`to_uuid`].
pub(crate) fn from_uuid(id: Uuid) -> u128 {
    u128::from_be_bytes(id.to_bytes())
}

/// A host and a port, at which clients reach a broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl std::str::FromStr for Endpoint {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (host, port) = text.rsplit_once(':')?;
            let port = port.parse().ok().filter(|port| *port != 0)?;
            let in_brackets = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
            let is_valid = |letter: char| {
                letter.is_ascii_alphanumeric()
                    || ".-_".contains(letter)
                    || in_brackets.is_some() && letter == ':'
            };
            let host = in_brackets.unwrap_or(host).to_owned();
            let is_host = (1..=255).contains(&host.len()) && host.chars().all(is_valid);
            is_host.then_some(Self { host, port })
        };
        parse().ok_or_else(|| {
            error!(
                InvalidInput,
                "expected a host and a port, such as kafka.example.com:9092, found {text:?}"
            )
        })
    }
}

impl From<std::net::SocketAddr> for Endpoint {
    fn from(address: std::net::SocketAddr) -> Self {
        Self {
            host: address.ip().to_canonical().to_string(),
            port: address.port(),
        }
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') {
            write!(formatter, "[{host}]:{port}")
        } else {
            write!(formatter, "{host}:{port}")
        }
    }
}

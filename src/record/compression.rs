//! The codecs with which the records of a batch can be compressed.
//!
//! Each codec comes from a library, behind a feature of its name. The forms are those that Kafka's
//! clients write and read. `docs/format.md` lists them.

use crate::error::Reason;
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::io;
use std::str::FromStr;

/// The most bytes that the records of a compressed batch may have. It is the largest
/// `batch_bytes_max`, so each batch that can be stored can also be compressed.
pub(crate) const RECORDS_LEN_MAX: usize = 64 << 20;

/// The codec with which a producer compresses its batches.
///
/// A batch stays compressed on the disk and on its way to other brokers. Readers decompress it
/// without being asked to. Writer and reader need the crate feature that has the name of the codec.
/// The feature `compression` turns on all four.
///
#[doc = example!()]
/// let compression: Compression = "lz4".parse()?;
/// assert_eq!((compression, compression.to_string()), (Compression::Lz4, "lz4".into()));
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Compression {
    /// The records are stored as they are.
    #[default]
    None,
    /// Slow, and understood by the oldest Kafka clients.
    Gzip,
    /// Fast, with about the sizes of [`Lz4`](Self::Lz4).
    Snappy,
    /// The fastest codec.
    Lz4,
    /// Usually the smallest batches. Building it needs a C compiler.
    Zstd,
}

impl Compression {
    /// In the order of their numbers in the attributes of a batch.
    pub(crate) const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Snappy => "snappy",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }

    /// The functions of the codec.
    ///
    /// # Errors
    /// `Unsupported` if annals was built without its feature.
    pub(crate) fn codec(self) -> Result<Codec> {
        match self {
            Self::None => Ok(IDENTITY),
            #[cfg(feature = "gzip")]
            Self::Gzip => Ok(gzip::CODEC),
            #[cfg(feature = "snappy")]
            Self::Snappy => Ok(snappy::CODEC),
            #[cfg(feature = "lz4")]
            Self::Lz4 => Ok(lz4::CODEC),
            #[cfg(feature = "zstd")]
            Self::Zstd => Ok(zstandard::CODEC),
            #[allow(unreachable_patterns, reason = "all features may be turned on")]
            _ => Err(error!(
                Unsupported,
                "compression with {self} needs the feature `{self}` of the crate annals"
            )
            .because(Reason::UnsupportedCompression)),
        }
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.name())
    }
}

impl FromStr for Compression {
    type Err = Error;

    /// Takes the values of Kafka's `compression.type`.
    fn from_str(name: &str) -> Result<Self> {
        let found = Self::ALL.into_iter().find(|codec| codec.name() == name);
        found.ok_or_else(|| {
            error!(
                InvalidInput,
                "expected none, gzip, snappy, lz4 or zstd as the compression, found {name:?}"
            )
        })
    }
}

/// Both functions add their result to the end of the vector.
#[derive(Clone, Copy)]
pub(crate) struct Codec {
    pub(super) compress: fn(&[u8], &mut Vec<u8>) -> io::Result<()>,
    /// Fails with [`io::ErrorKind::FileTooLarge`] if the result has more than this many bytes.
    pub(super) decompress: fn(&[u8], &mut Vec<u8>, usize) -> io::Result<()>,
}

const IDENTITY: Codec = Codec {
    compress: copy,
    // The records take no more memory than the batch has taken already.
    decompress: |from, to, _| copy(from, to),
};

fn copy(from: &[u8], to: &mut Vec<u8>) -> io::Result<()> {
    to.extend_from_slice(from);
    Ok(())
}

/// Reads all that a decoder returns. Memory is only taken for bytes that have been decoded.
#[cfg(any(feature = "gzip", feature = "lz4", feature = "zstd"))]
fn read_within_limit(decoder: impl io::Read, to: &mut Vec<u8>, len_max: usize) -> io::Result<()> {
    let mut limited = decoder.take(len_max as u64 + 1);
    if io::Read::read_to_end(&mut limited, to)? > len_max {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(())
}

#[cfg(feature = "gzip")]
mod gzip {
    use flate2::{bufread::MultiGzDecoder, write::GzEncoder};
    use std::io::Write;

    pub(super) const CODEC: super::Codec = super::Codec {
        compress: |from, to| {
            let mut encoder = GzEncoder::new(to, flate2::Compression::default());
            encoder.write_all(from)?;
            encoder.try_finish()
        },
        decompress: |from, to, len_max| {
            super::read_within_limit(MultiGzDecoder::new(from), to, len_max)
        },
    };
}

/// Kafka does not use snappy's own framing. A batch is either one raw block, or a series of blocks
/// in the framing of the Java library snappy-java.
#[cfg(feature = "snappy")]
mod snappy {
    use snap::raw::{Decoder, Encoder, decompress_len, max_compress_len};
    use std::io;

    pub(super) const CODEC: super::Codec = super::Codec {
        compress,
        decompress,
    };

    const MAGIC: &[u8] = b"\x82SNAPPY\0";
    /// The version of the framing, and the oldest version that can read it.
    const VERSIONS: [u8; 8] = [0, 0, 0, 1, 0, 0, 0, 1];
    const BLOCK_LEN: usize = 32 << 10;
    /// No block grows more than this: the densest element makes 64 bytes of 3.
    const RATIO_MAX: usize = 22;

    fn compress(from: &[u8], to: &mut Vec<u8>) -> io::Result<()> {
        to.extend_from_slice(MAGIC);
        to.extend_from_slice(&VERSIONS);
        let mut encoder = Encoder::new();
        for block in from.chunks(BLOCK_LEN) {
            let start = to.len() + 4;
            to.resize(start + max_compress_len(block.len()), 0);
            let len = encoder.compress(block, &mut to[start..])?;
            to[start - 4..start].copy_from_slice(&(len as u32).to_be_bytes());
            to.truncate(start + len);
        }
        Ok(())
    }

    fn decompress(from: &[u8], to: &mut Vec<u8>, len_max: usize) -> io::Result<()> {
        let end_max = to.len() + len_max;
        let Some(mut rest) = from.strip_prefix(MAGIC) else {
            return decompress_block(from, to, end_max);
        };
        let cut_short = || io::Error::from(io::ErrorKind::UnexpectedEof);
        rest.split_off(..VERSIONS.len()).ok_or_else(cut_short)?;
        while !rest.is_empty() {
            let (len, blocks) = rest.split_first_chunk().ok_or_else(cut_short)?;
            rest = blocks;
            let block = rest.split_off(..u32::from_be_bytes(*len) as usize);
            decompress_block(block.ok_or_else(cut_short)?, to, end_max)?;
        }
        Ok(())
    }

    fn decompress_block(block: &[u8], to: &mut Vec<u8>, end_max: usize) -> io::Result<()> {
        let start = to.len();
        let len = decompress_len(block)?;
        if len / RATIO_MAX > block.len() {
            return Err(io::Error::other("a block is too short for its content"));
        }
        if len > end_max - start {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        to.resize(start + len, 0);
        Decoder::new().decompress(block, &mut to[start..])?;
        Ok(())
    }
}

/// Kafka's Java client reads only one frame, and only independent blocks. Other forms are refused,
/// because they would stop such a consumer.
#[cfg(feature = "lz4")]
mod lz4 {
    use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
    use std::io::{self, Write};

    pub(super) const CODEC: super::Codec = super::Codec {
        compress,
        decompress,
    };

    /// The bit in the byte after the magic number that says that the blocks are independent.
    const INDEPENDENT_BLOCKS: u8 = 1 << 5;

    fn compress(from: &[u8], to: &mut Vec<u8>) -> io::Result<()> {
        let frame = FrameInfo::new()
            .block_size(BlockSize::Max64KB)
            .block_mode(BlockMode::Independent);
        let mut encoder = FrameEncoder::with_frame_info(frame, to);
        encoder.write_all(from)?;
        Ok(encoder.try_finish()?)
    }

    fn decompress(mut from: &[u8], to: &mut Vec<u8>, len_max: usize) -> io::Result<()> {
        if !matches!(from, [0x04, 0x22, 0x4d, 0x18, flags, ..] if flags & INDEPENDENT_BLOCKS != 0) {
            return Err(io::Error::other("expected a frame of independent blocks"));
        }
        super::read_within_limit(FrameDecoder::new(&mut from), to, len_max)?;
        if !from.is_empty() {
            return Err(io::Error::other("there are bytes after the frame"));
        }
        Ok(())
    }
}

#[cfg(feature = "zstd")]
mod zstandard {
    use zstd::{DEFAULT_COMPRESSION_LEVEL, Decoder, bulk};

    pub(super) const CODEC: super::Codec = super::Codec {
        compress: |from, to| super::copy(&bulk::compress(from, DEFAULT_COMPRESSION_LEVEL)?, to),
        // The library refuses windows above 128 MiB, as it does in Kafka's clients.
        decompress: |from, to, len_max| {
            super::read_within_limit(Decoder::with_buffer(from)?, to, len_max)
        },
    };
}

//! The encoding of all that brokers send to each other, or store in journals and checkpoints.
//!
//! It is CBOR (RFC 8949), written by ciborium through serde. A type only has to derive `Serialize`
//! and `Deserialize`. These rules keep the format stable and small:
//!
//! - The names of fields and variants are part of the format. Their order is not.
//! - A new field needs `#[serde(default)]`. Earlier versions skip it.
//! - A `Vec<u8>` needs `#[serde(with = "serde_bytes")]`. Otherwise it becomes an array of numbers.
//! - `Some(None)` and `Some(())` are read back as `None`, so they must not be encoded.
//! - A type of another crate is encoded as its [`Mirror`].
//!
//! Input comes from the network, a disk or a later version, so malformed input is an error and
//! never a panic. The decoder limits the depth of nesting. It grows strings as their bytes arrive,
//! and reserves at most 1 MiB for a list, whatever length the input claims.

use crate::{Error, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::{fmt, io};

/// A value that can be encoded and decoded.
pub(crate) trait Wire: Serialize + DeserializeOwned {
    fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(128);
        encode(self, &mut bytes);
        bytes
    }

    /// Decodes a value. Trailing bytes are an error.
    fn from_bytes(mut bytes: &[u8]) -> Result<Self> {
        let value = decode(&mut bytes)?;
        if !bytes.is_empty() {
            return Err(malformed(format_args!("{} bytes too many", bytes.len())));
        }
        Ok(value)
    }
}

impl<T: Serialize + DeserializeOwned> Wire for T {}

/// Appends the encoding of a value to `bytes`.
pub(crate) fn encode(value: &(impl Serialize + ?Sized), bytes: &mut Vec<u8>) {
    ciborium::into_writer(value, Output(bytes)).expect("writing to memory cannot fail");
}

/// Leaves room after a long string. Otherwise the next field would make the vector move it.
struct Output<'a>(&'a mut Vec<u8>);

impl io::Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.len() > self.0.capacity() {
            self.0.reserve(bytes.len() + 256);
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Decodes the value at the front of `bytes`, and leaves the rest there.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T> {
    use ciborium::de::Error::{Io, RecursionLimitExceeded, Semantic, Syntax};
    ciborium::from_reader(bytes).map_err(|error| match error {
        Io(_) => malformed("it ends too early"),
        Syntax(position) => malformed(format_args!("byte {position} is not valid CBOR")),
        Semantic(_, message) => malformed(message),
        RecursionLimitExceeded => malformed("it is nested too deeply"),
    })
}

pub(crate) fn malformed(what: impl fmt::Display) -> Error {
    error!(
        Corrupt,
        "a message or a record of the cluster is damaged, or of a later version: {what}"
    )
}

/// A type that is encoded as another one, because it must not implement serde's traits itself.
///
/// openraft does not promise a stable format for its types, and [`Error`] is public. A field of
/// such a type has `#[serde(with = "mirror")]`. A whole message is wrapped in [`Mirrored`].
pub(crate) trait Mirror: Sized {
    type Encoded: Wire;

    fn to_encoded(&self) -> Self::Encoded;
    fn from_encoded(encoded: Self::Encoded) -> Result<Self>;
}

/// Gives serde's traits to a [`Mirror`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Mirrored<T: Mirror>(#[serde(with = "mirror")] pub(crate) T);

/// The functions for `#[serde(with = "mirror")]`.
pub(crate) mod mirror {
    use super::{Deserialize, Deserializer, Mirror, Serialize, Serializer};

    pub(crate) fn serialize<T: Mirror, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
        value.to_encoded().serialize(to)
    }

    pub(crate) fn deserialize<'de, T: Mirror, D: Deserializer<'de>>(
        from: D,
    ) -> Result<T, D::Error> {
        T::from_encoded(Deserialize::deserialize(from)?).map_err(serde::de::Error::custom)
    }
}

impl<T: Mirror> Mirror for Option<T> {
    type Encoded = Option<T::Encoded>;

    fn to_encoded(&self) -> Self::Encoded {
        self.as_ref().map(T::to_encoded)
    }

    fn from_encoded(encoded: Self::Encoded) -> Result<Self> {
        encoded.map(T::from_encoded).transpose()
    }
}

impl<T: Mirror> Mirror for Vec<T> {
    type Encoded = Vec<T::Encoded>;

    fn to_encoded(&self) -> Self::Encoded {
        self.iter().map(T::to_encoded).collect()
    }

    fn from_encoded(encoded: Self::Encoded) -> Result<Self> {
        encoded.into_iter().map(T::from_encoded).collect()
    }
}

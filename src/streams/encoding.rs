//! The encoding of states: CBOR, with checks that decoding loses nothing.

use super::BoxError;
use ciborium::Value;
use serde::de::DeserializeOwned;
use serde::ser::{self, Error as _, Serialize};
use std::any::type_name;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// Replaces `bytes` by the encoding of a state.
pub(super) fn encode(state: &impl Serialize, bytes: &mut Vec<u8>) -> Result<(), BoxError> {
    bytes.clear();
    Ok(ciborium::into_writer(state, bytes)?)
}

/// Whether a state has this encoding. `scratch` is as long as `bytes`, so the encoding of a longer
/// state stops early.
pub(super) fn is_encoded_as(state: &impl Serialize, bytes: &[u8], scratch: &mut [u8]) -> bool {
    let mut rest = &mut *scratch;
    ciborium::into_writer(state, &mut rest).is_ok() && rest.is_empty() && scratch == bytes
}

/// Decodes a state, and fails if that loses a part of it.
///
/// serde ignores a field that the type lacks. So the state is encoded again, and has to have all
/// values that were stored, under the same names.
pub(super) fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
    let state = parse(bytes)?;
    let mut again = Vec::with_capacity(bytes.len());
    encode(&state, &mut again)?;
    if again == bytes {
        return Ok(state);
    }
    let mut missing = HashMap::<u64, i64>::new();
    for_each_leaf(&parse(&again)?, &mut |leaf, _| {
        *missing.entry(leaf).or_default() -= 1
    })?;
    let mut lost = None;
    for_each_leaf(&parse(bytes)?, &mut |leaf, field| {
        let count = missing.entry(leaf).or_default();
        *count += 1;
        if *count > 0 && lost.is_none() {
            lost = Some(match field {
                Some(name) => format!("the type would lose or change the value of `{name}`"),
                None => "the type would lose or change a value".to_owned(),
            });
        }
    })?;
    lost.map_or(Ok(state), |message| Err(message.into()))
}

fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
    // The decoder needs a buffer that can hold the longest string.
    let mut scratch = vec![0; bytes.len()];
    ciborium::de::from_reader_with_buffer(bytes, &mut scratch).map_err(|error| match error {
        ciborium::de::Error::Semantic(_, message) => message.into(),
        error => error.into(),
    })
}

/// Visits the numbers, texts and other plain values in a state.
///
/// `visit` gets a hash of the value and of the keys of all maps on the way to it, and the name of
/// the nearest field. Positions in arrays are ignored, because a set has no fixed order.
fn for_each_leaf(state: &Value, visit: &mut dyn FnMut(u64, Option<&str>)) -> Result<(), BoxError> {
    let mut bytes = Vec::new();
    let mut hash = |path: u64, value: &Value| -> Result<u64, BoxError> {
        bytes.clear();
        ciborium::into_writer(value, &mut bytes)?;
        Ok(BuildHasherDefault::<DefaultHasher>::default().hash_one((path, &bytes)))
    };
    let mut to_visit = vec![(state, 0, None)];
    while let Some((value, path, field)) = to_visit.pop() {
        match value {
            Value::Array(elements) => {
                to_visit.extend(elements.iter().map(|element| (element, path, field)));
            }
            Value::Map(entries) => {
                for (key, value) in entries {
                    if key.is_map() || key.is_array() {
                        // A compound key may have changed compatibly, for example by a new field.
                        // So visit its leaves instead of hashing its bytes.
                        to_visit.extend([(key, path, field), (value, path, field)]);
                    } else {
                        to_visit.push((value, hash(path, key)?, key.as_text().or(field)));
                    }
                }
            }

            _ => visit(hash(path, value)?, field),
        }
    }
    Ok(())
}

/// The fields, variants and types that have occurred in states, as a Bloom filter.
///
/// As a serializer, it walks through a state and returns whether the state is encoded as null.
pub(super) struct Shapes {
    bits: [u64; 64],
    has_new_shape: bool,
}

impl Default for Shapes {
    fn default() -> Self {
        Self {
            bits: [0; 64],
            has_new_shape: true,
        }
    }
}

impl Shapes {
    /// Returns whether a state has a field, variant or type that no earlier state had.
    ///
    /// Fails for a value such as `Some(None)` or `Some(())`, which would come back as `None`.
    pub(super) fn check(&mut self, state: &impl Serialize) -> Result<bool, BoxError> {
        state.serialize(&mut *self)?;
        Ok(std::mem::take(&mut self.has_new_shape))
    }

    /// Visits a field, element or variant. Names are constants, so hashing their addresses is
    /// enough.
    #[inline]
    fn part<T: Serialize + ?Sized>(
        &mut self,
        name: &'static str,
        part: &T,
    ) -> Result<bool, Ambiguous> {
        let addresses = name.as_ptr().addr().rotate_left(16) ^ type_name::<T>().as_ptr().addr();
        let hash = ((addresses as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 52) as usize;
        let (word, bit) = (&mut self.bits[hash / 64], 1 << (hash % 64));
        self.has_new_shape |= *word & bit == 0;
        *word |= bit;
        part.serialize(self)
    }
}

type Ambiguous = serde::de::value::Error;

macro_rules! not_null {
    ($($method:ident($($type:ty),*);)*) => {$(
        #[inline]
        fn $method(self, $(_: $type),*) -> Result<bool, Ambiguous> {
            Ok(false)
        }
    )*};
}

macro_rules! begin_compound {
    ($($method:ident($($type:ty),*);)*) => {$(
        #[inline]
        fn $method(self, $(_: $type),*) -> Result<Self, Ambiguous> {
            Ok(self)
        }
    )*};
}

impl ser::Serializer for &mut Shapes {
    type Ok = bool;
    type Error = Ambiguous;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    not_null! {
        serialize_bool(bool);
        serialize_i8(i8);
        serialize_i16(i16);
        serialize_i32(i32);
        serialize_i64(i64);
        serialize_i128(i128);
        serialize_u8(u8);
        serialize_u16(u16);
        serialize_u32(u32);
        serialize_u64(u64);
        serialize_u128(u128);
        serialize_f32(f32);
        serialize_f64(f64);
        serialize_char(char);
        serialize_str(&str);
        serialize_bytes(&[u8]);
        serialize_unit_variant(&'static str, u32, &'static str);
    }

    begin_compound! {
        serialize_seq(Option<usize>);
        serialize_tuple(usize);
        serialize_tuple_struct(&'static str, usize);
        serialize_tuple_variant(&'static str, u32, &'static str, usize);
        serialize_map(Option<usize>);
        serialize_struct(&'static str, usize);
        serialize_struct_variant(&'static str, u32, &'static str, usize);
    }

    fn serialize_none(self) -> Result<bool, Ambiguous> {
        Ok(true)
    }

    fn serialize_unit(self) -> Result<bool, Ambiguous> {
        Ok(true)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<bool, Ambiguous> {
        Ok(true)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<bool, Ambiguous> {
        if self.part("", value)? {
            return Err(Ambiguous::custom(format_args!(
                "`Some` of an empty `{}` would come back as `None`: use a `bool` or an enum \
                 instead",
                type_name::<T>()
            )));
        }
        Ok(false)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<bool, Ambiguous> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<bool, Ambiguous> {
        self.part(variant, value).map(|_| false)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! check_parts {
    ($($compound:ident: $($method:ident($($name:ident)?))+;)*) => {$(
        impl ser::$compound for &mut Shapes {
            type Ok = bool;
            type Error = Ambiguous;

            $(
                #[inline]
                fn $method<T: Serialize + ?Sized>(
                    &mut self,
                    $($name: &'static str,)?
                    part: &T,
                ) -> Result<(), Ambiguous> {
                    self.part([$($name,)? ""][0], part).map(drop)
                }
            )+

            fn end(self) -> Result<bool, Ambiguous> {
                Ok(false)
            }
        }
    )*};
}

check_parts! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key() serialize_value();
    SerializeStruct: serialize_field(name);
    SerializeStructVariant: serialize_field(name);
}

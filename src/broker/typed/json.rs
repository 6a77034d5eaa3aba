//! Encodes events as JSON, and refuses those that serde_json would not read back.

use serde::ser::{self, Error as _, Serialize};
use serde_json::ser::Formatter;
use serde_json::{Error, Result};
use std::io::{self, Write};

/// serde_json decodes no value with more nested arrays and objects.
const DEPTH_MAX: usize = 127;

pub(super) fn encode<T: Serialize + ?Sized>(event: &T) -> Result<Vec<u8>> {
    let (mut bytes, mut notes) = (Vec::with_capacity(128), Notes::default());
    event.serialize(&mut serde_json::Serializer::with_formatter(
        &mut bytes, &mut notes,
    ))?;
    // serde_json writes NaN and infinity as `null`, so only such an event needs a second pass.
    if notes.has_null {
        event.serialize(FiniteCheck)?;
    }
    Ok(bytes)
}

/// Writes compact JSON, and notes what it has written.
#[derive(Default)]
struct Notes {
    has_null: bool,
    depth: usize,
}

impl Notes {
    fn open(&mut self, writer: &mut (impl Write + ?Sized), bracket: &[u8]) -> io::Result<()> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(io::Error::other(format!(
                "it has more than {DEPTH_MAX} nested levels"
            )));
        }
        writer.write_all(bracket)
    }

    fn close(&mut self, writer: &mut (impl Write + ?Sized), bracket: &[u8]) -> io::Result<()> {
        self.depth -= 1;
        writer.write_all(bracket)
    }
}

impl Formatter for &mut Notes {
    fn write_null<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.has_null = true;
        writer.write_all(b"null")
    }

    fn begin_array<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.open(writer, b"[")
    }

    fn end_array<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.close(writer, b"]")
    }

    fn begin_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.open(writer, b"{")
    }

    fn end_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.close(writer, b"}")
    }
}

/// Walks through an event, and fails at the first number that is not finite.
#[derive(Clone, Copy)]
struct FiniteCheck;

/// Defines methods that ignore their arguments, and return `$value`.
macro_rules! accept {
    ($result:ty = $value:expr; $($method:ident($($type:ty),*);)*) => {$(
        fn $method(self, $(_: $type),*) -> Result<$result> {
            Ok($value)
        }
    )*};
}

/// Defines methods that check the value in their last argument.
macro_rules! descend {
    ($this:ty; $($method:ident($($type:ty),*);)*) => {$(
        fn $method<T: Serialize + ?Sized>(self: $this, $(_: $type,)* value: &T) -> Result<()> {
            value.serialize(FiniteCheck)
        }
    )*};
}

impl ser::Serializer for FiniteCheck {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    fn serialize_f32(self, number: f32) -> Result<()> {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> Result<()> {
        if number.is_finite() {
            return Ok(());
        }
        Err(Error::custom(format_args!(
            "JSON cannot represent the number {number}"
        )))
    }

    accept! {
        () = ();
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
        serialize_char(char);
        serialize_str(&str);
        serialize_bytes(&[u8]);
        serialize_none();
        serialize_unit();
        serialize_unit_struct(&'static str);
        serialize_unit_variant(&'static str, u32, &'static str);
    }

    accept! {
        Self = FiniteCheck;
        serialize_seq(Option<usize>);
        serialize_tuple(usize);
        serialize_tuple_struct(&'static str, usize);
        serialize_tuple_variant(&'static str, u32, &'static str, usize);
        serialize_map(Option<usize>);
        serialize_struct(&'static str, usize);
        serialize_struct_variant(&'static str, u32, &'static str, usize);
    }

    descend! {
        Self;
        serialize_some();
        serialize_newtype_struct(&'static str);
        serialize_newtype_variant(&'static str, u32, &'static str);
    }
}

macro_rules! check_parts {
    ($($compound:ident { $($methods:tt)* })*) => {$(
        impl ser::$compound for FiniteCheck {
            type Ok = ();
            type Error = Error;

            descend! { &mut Self; $($methods)* }
            accept! { () = (); end(); }
        }
    )*};
}

check_parts! {
    SerializeSeq { serialize_element(); }
    SerializeTuple { serialize_element(); }
    SerializeTupleStruct { serialize_field(); }
    SerializeTupleVariant { serialize_field(); }
    SerializeMap { serialize_key(); serialize_value(); }
    SerializeStruct { serialize_field(&'static str); }
    SerializeStructVariant { serialize_field(&'static str); }
}

//! Writes the same bytes as `postcard::Serializer`, but rejects values that postcard could not decode.

use std::any::type_name;
use std::fmt::Display;
use std::panic::Location;
use std::path::Path;

use disruptor_runtime::BoxError;
use postcard::ser_flavors::Flavor;
use serde::ser::{self, Serialize};

use crate::encode::Encoder;

/// Types that can hold any kind of value. They can only be decoded from a self-describing format.
const ANY: [&str; 5] = [
    "serde_json::value::Value",
    "serde_json::number::Number",
    "serde_yaml::value::Value",
    "toml::value::Value",
    "ciborium::value::Value",
];

pub(super) fn write<T: Serialize + ?Sized>(value: &T, into: &mut Encoder<'_>) -> Result<(), BoxError> {
    Ok(Strict(postcard::Serializer { output: Output(into) }).part(value)?)
}

struct Output<'a, 'b>(&'a mut Encoder<'b>);

impl Flavor for Output<'_, '_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.put(&[byte]);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.put(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// Why a value was rejected. Boxed, so that a `Result` has the size of a pointer.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Refused(Box<Reason>);

#[derive(Debug, thiserror::Error)]
enum Reason {
    #[error(transparent)]
    Postcard(postcard::Error),
    #[error("{0}")]
    Text(String),
}

impl From<postcard::Error> for Refused {
    #[cold]
    fn from(error: postcard::Error) -> Self {
        Self(Reason::Postcard(error).into())
    }
}

impl ser::Error for Refused {
    #[cold]
    fn custom<T: Display>(message: T) -> Self {
        Self(Reason::Text(message.to_string()).into())
    }
}

#[cold]
fn refused(message: impl Display) -> Refused {
    ser::Error::custom(message)
}

/// True if a struct's first field is the variant's name, as written by `#[serde(tag = "…")]`.
///
/// A derived `Serialize` passes a bare `str` only for a tag. A hand-written `Serialize` may pass a `str` for
/// any field. Source locations tell the two apart: in derived code, the call that began the struct (`begun`)
/// and the call that writes the field (`caller`) are both located at the `derive`.
#[inline]
fn is_tag<T: ?Sized>(begun: Option<&Location<'_>>, caller: &Location<'_>) -> bool {
    type_name::<T>().ends_with("::AdjacentlyTaggedEnumVariant")
        || (type_name::<T>() == "str" && begun.is_some_and(|begun| begun == caller || is_tagging(caller)))
}

/// True if the caller is serde's internal code that inserts the tag of a newtype variant into the struct that
/// the variant wraps.
fn is_tagging(caller: &Location<'_>) -> bool {
    Path::new(caller.file()).ends_with("src/private/ser.rs")
}

#[cold]
fn tagged(tag: impl Display) -> Refused {
    refused(format_args!(
        "postcard could not decode a type with `#[serde(tag = \"{tag}\")]`: remove the attribute"
    ))
}

struct Strict<F: Flavor>(postcard::Serializer<F>);

impl<F: Flavor> Strict<F> {
    #[inline]
    fn part<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Refused> {
        if ANY.contains(&type_name::<T>()) {
            return Err(refused(format_args!(
                "postcard could not decode a `{}`, since it stores no types: journal it as text",
                type_name::<T>()
            )));
        }
        value.serialize(self)
    }
}

/// A struct or tuple that is being written.
struct Fields<'a, F: Flavor> {
    serializer: &'a mut Strict<F>,
    name: &'static str,
    /// The source location of the call that began the struct. Cleared once the first field is written.
    begun: Option<&'static Location<'static>>,
}

/// A sequence or map that is being written.
struct Elements<'a, F: Flavor> {
    serializer: &'a mut Strict<F>,
    /// The announced length, minus the number of elements written so far.
    due: usize,
}

/// Generates the methods for primitive values, which are passed on to postcard unchanged.
macro_rules! forward {
    ($($method:ident($($name:ident: $type:ty),*))*) => {$(
        #[inline]
        fn $method(self, $($name: $type),*) -> Result<(), Refused> {
            Ok(ser::Serializer::$method(&mut self.0, $($name),*)?)
        }
    )*};
}

impl<'a, F: Flavor> ser::Serializer for &'a mut Strict<F> {
    type Ok = ();
    type Error = Refused;
    type SerializeSeq = Elements<'a, F>;
    type SerializeTuple = Fields<'a, F>;
    type SerializeTupleStruct = Fields<'a, F>;
    type SerializeTupleVariant = Fields<'a, F>;
    type SerializeMap = Elements<'a, F>;
    type SerializeStruct = Fields<'a, F>;
    type SerializeStructVariant = Fields<'a, F>;

    forward! {
        serialize_bool(value: bool)
        serialize_i8(value: i8)
        serialize_i16(value: i16)
        serialize_i32(value: i32)
        serialize_i64(value: i64)
        serialize_i128(value: i128)
        serialize_u8(value: u8)
        serialize_u16(value: u16)
        serialize_u32(value: u32)
        serialize_u64(value: u64)
        serialize_u128(value: u128)
        serialize_f32(value: f32)
        serialize_f64(value: f64)
        serialize_char(value: char)
        serialize_str(value: &str)
        serialize_bytes(value: &[u8])
        serialize_none()
        serialize_unit()
        serialize_unit_struct(name: &'static str)
        serialize_unit_variant(name: &'static str, index: u32, variant: &'static str)
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        false
    }

    #[inline]
    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<(), Refused> {
        Ok(ser::Serializer::collect_str(&mut self.0, value)?)
    }

    // Write postcard's `Some` prefix by serializing `Some(())`, because `()` itself encodes to no bytes.
    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Refused> {
        ser::Serializer::serialize_some(&mut self.0, &())?;
        self.part(value)
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<(), Refused> {
        self.part(value)
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<(), Refused> {
        ser::Serializer::serialize_unit_variant(&mut self.0, name, index, variant)?;
        self.part(value)
    }

    #[inline]
    fn serialize_seq(self, length: Option<usize>) -> Result<Elements<'a, F>, Refused> {
        let Some(due) = length else {
            return Err(refused("a sequence must know its length before postcard can write it"));
        };
        ser::Serializer::serialize_seq(&mut self.0, length)?;
        Ok(Elements { serializer: self, due })
    }

    #[inline]
    fn serialize_map(self, length: Option<usize>) -> Result<Elements<'a, F>, Refused> {
        let Some(due) = length else {
            return Err(refused(
                "a map must know its length before postcard can write it, but `#[serde(flatten)]` creates a \
                 map of unknown length: remove the attribute",
            ));
        };
        ser::Serializer::serialize_map(&mut self.0, length)?;
        Ok(Elements { serializer: self, due })
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Fields<'a, F>, Refused> {
        Ok(Fields { serializer: self, name: "", begun: None })
    }

    #[inline]
    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Fields<'a, F>, Refused> {
        Ok(Fields { serializer: self, name, begun: None })
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Fields<'a, F>, Refused> {
        ser::Serializer::serialize_unit_variant(&mut self.0, name, index, variant)?;
        Ok(Fields { serializer: self, name: variant, begun: None })
    }

    #[inline]
    #[track_caller]
    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Fields<'a, F>, Refused> {
        // This is not a Rust name: serde_json, toml and others use such names to mark values that only their
        // own format understands.
        if name.starts_with('$') {
            return Err(refused(format_args!("postcard could not decode a `{name}`: journal it as text")));
        }
        Ok(Fields { serializer: self, name, begun: Some(Location::caller()) })
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Fields<'a, F>, Refused> {
        ser::Serializer::serialize_unit_variant(&mut self.0, name, index, variant)?;
        Ok(Fields { serializer: self, name: variant, begun: None })
    }
}

/// Implements the serializers for tuple elements, which postcard stores one after the other.
macro_rules! tuples {
    ($($kind:ident::$part:ident)*) => {$(
        impl<F: Flavor> ser::$kind for Fields<'_, F> {
            type Ok = ();
            type Error = Refused;

            #[inline]
            fn $part<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Refused> {
                self.serializer.part(value)
            }

            #[inline]
            fn end(self) -> Result<(), Refused> {
                Ok(())
            }
        }
    )*};
}

tuples! {
    SerializeTuple::serialize_element
    SerializeTupleStruct::serialize_field
    SerializeTupleVariant::serialize_field
}

/// Like `tuples`, but for named fields. No field may be omitted.
macro_rules! structs {
    ($($kind:ident)*) => {$(
        impl<F: Flavor> ser::$kind for Fields<'_, F> {
            type Ok = ();
            type Error = Refused;

            #[inline]
            #[track_caller]
            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                key: &'static str,
                value: &T,
            ) -> Result<(), Refused> {
                if is_tag::<T>(self.begun.take(), Location::caller()) {
                    return Err(tagged(key));
                }
                self.serializer.part(value)
            }

            #[cold]
            fn skip_field(&mut self, key: &'static str) -> Result<(), Refused> {
                Err(refused(format_args!(
                    "`{}` leaves out its field `{key}`, and postcard could not decode the rest: \
                     remove `skip_serializing_if`",
                    self.name
                )))
            }

            #[inline]
            fn end(self) -> Result<(), Refused> {
                Ok(())
            }
        }
    )*};
}

structs! { SerializeStruct SerializeStructVariant }

impl<F: Flavor> Elements<'_, F> {
    #[inline]
    fn finish(self) -> Result<(), Refused> {
        match self.due {
            0 => Ok(()),
            _ => Err(refused("a sequence or map has a different length than it announced")),
        }
    }
}

impl<F: Flavor> ser::SerializeSeq for Elements<'_, F> {
    type Ok = ();
    type Error = Refused;

    #[inline]
    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Refused> {
        self.due = self.due.wrapping_sub(1);
        self.serializer.part(value)
    }

    #[inline]
    fn end(self) -> Result<(), Refused> {
        self.finish()
    }
}

impl<F: Flavor> ser::SerializeMap for Elements<'_, F> {
    type Ok = ();
    type Error = Refused;

    #[inline]
    #[track_caller]
    fn serialize_entry<K: Serialize + ?Sized, V: Serialize + ?Sized>(
        &mut self,
        key: &K,
        value: &V,
    ) -> Result<(), Refused> {
        if type_name::<V>() == "str" && is_tagging(Location::caller()) {
            return Err(tagged("…"));
        }
        self.serialize_key(key)?;
        self.serialize_value(value)
    }

    #[inline]
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Refused> {
        self.due = self.due.wrapping_sub(1);
        self.serializer.part(key)
    }

    #[inline]
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Refused> {
        self.serializer.part(value)
    }

    #[inline]
    fn end(self) -> Result<(), Refused> {
        self.finish()
    }
}

//! Writes the same bytes as `postcard::Serializer`, and notices the parts that a value leaves out.
//! Reading back misses those, because the later bytes may move up and form another valid value.

use std::convert::Infallible;
use std::fmt::Display;

use disruptor_runtime::BoxError;
use postcard::SerializerError;
use postcard::ser_flavors::Flavor;
use serde::ser::{self, Serialize};

use crate::encode::Encoder;

/// Returns a sum over the lengths of the value's tuple structs and tuple variants. Only those lengths show
/// that `skip_serializing_if` has left out an unnamed field.
#[inline]
pub(super) fn write<T: Serialize + ?Sized>(value: &T, into: &mut Encoder<'_>) -> Result<u64, BoxError> {
    let mut strict = Strict(postcard::Serializer::from_flavor(Output(into)), 0);
    value.serialize(&mut strict)?;
    Ok(strict.1)
}

struct Output<'a, 'b>(&'a mut Encoder<'b>);

impl Flavor for Output<'_, '_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.put(&[byte]);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0.put(bytes);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

/// Why a value was rejected. Boxed, so that a `Result` has the size of a pointer.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Refused(Box<BoxError>);

impl<P, F> From<SerializerError<P, F>> for Refused {
    #[cold]
    fn from(error: SerializerError<P, F>) -> Self {
        refused(error)
    }
}

impl ser::Error for Refused {
    #[cold]
    fn custom<T: Display>(message: T) -> Self {
        Self(Box::new(message.to_string().into()))
    }
}

#[cold]
fn refused(message: impl Display) -> Refused {
    ser::Error::custom(message)
}

/// The second field is the hash that [`write`] returns.
struct Strict<F: Flavor>(postcard::Serializer<F>, u64);

impl<F: Flavor> Strict<F> {
    #[inline]
    fn note_length(&mut self, length: usize) {
        self.1 = self.1.wrapping_add((length as u64 + 1).wrapping_pow(5));
    }
}

/// A struct or tuple that is being written.
struct Fields<'a, F: Flavor> {
    serializer: &'a mut Strict<F>,
    name: &'static str,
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
        value.serialize(self)
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<(), Refused> {
        value.serialize(self)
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
        value.serialize(self)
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
        Ok(Fields { serializer: self, name: "" })
    }

    #[inline]
    fn serialize_tuple_struct(self, name: &'static str, length: usize) -> Result<Fields<'a, F>, Refused> {
        self.note_length(length);
        Ok(Fields { serializer: self, name })
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        length: usize,
    ) -> Result<Fields<'a, F>, Refused> {
        self.note_length(length);
        ser::Serializer::serialize_unit_variant(&mut self.0, name, index, variant)?;
        Ok(Fields { serializer: self, name: variant })
    }

    #[inline]
    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Fields<'a, F>, Refused> {
        Ok(Fields { serializer: self, name })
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
        Ok(Fields { serializer: self, name: variant })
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
                value.serialize(&mut *self.serializer)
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
            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                _: &'static str,
                value: &T,
            ) -> Result<(), Refused> {
                value.serialize(&mut *self.serializer)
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
        value.serialize(&mut *self.serializer)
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
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Refused> {
        self.due = self.due.wrapping_sub(1);
        key.serialize(&mut *self.serializer)
    }

    #[inline]
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Refused> {
        value.serialize(&mut *self.serializer)
    }

    #[inline]
    fn end(self) -> Result<(), Refused> {
        self.finish()
    }
}

//! Gives a sample to a type's `Deserialize`, and records how the type reacts.
//!
//! Inside `tag`, `untagged` and `flatten`, serde buffers the input, so the deserializer never learns what the
//! type asks for. But the type still makes its errors through the deserializer's error type. So that type
//! records them, even those that serde then drops.

use std::any::type_name;
use std::cell::RefCell;
use std::fmt::Display;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{
    self, DeserializeSeed, Deserializer, EnumAccess, Expected, IntoDeserializer, MapAccess, Unexpected,
    VariantAccess, Visitor,
};

use crate::shape::{Format, Kind};

/// What a [`Sample::Hole`] becomes in a buffer. No type takes it, not even a string.
const POISON: &[u8] = b"\xff";

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Sample {
    /// Makes the type say what it wants here.
    Hole,
    Null,
    Bool(bool),
    Number(u64),
    Text(String),
    Bytes(usize),
    Some(Box<Self>),
    List(Vec<Self>),
    /// Also a variant, as its name and its content.
    Map(Vec<(Self, Self)>),
    /// A map of which only a value is read, because no valid key is known.
    MapValue(Box<Self>),
}

impl Sample {
    pub(crate) fn text(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

/// What a type has asked for at a hole.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Request {
    Scalar(Kind),
    Option,
    Sequence,
    Map,
    Tuple(usize),
    Struct(&'static [&'static str]),
    Enum(&'static [&'static str]),
    /// The type has read from a buffer, so only its words are known.
    Buffered,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Wanted {
    pub(crate) request: Request,
    /// What the visitor says that it expects.
    pub(crate) words: String,
    /// Empty if it isn't known.
    pub(crate) type_name: &'static str,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Reaction {
    Wants(Wanted),
    Missing(&'static str),
    Duplicate(&'static str),
    WrongLength,
    UnknownVariant(&'static [&'static str]),
    UnknownField,
    Rejects,
    Custom(String),
}

#[derive(Default)]
pub(crate) struct Record {
    pub(crate) reactions: Vec<Reaction>,
    /// Identifies the field or variant whose name was read last. Aliases have the same value.
    pub(crate) last_member: Option<u64>,
}

thread_local! {
    static RECORD: RefCell<Record> = RefCell::default();
}

/// Runs `read`, and returns the type's reactions with the result.
pub(crate) fn record<T>(read: impl FnOnce() -> Option<T>) -> (Record, Option<T>) {
    RECORD.take();
    let result = catch_unwind(AssertUnwindSafe(read)).unwrap_or_else(|_| {
        Stop::at(Reaction::Rejects);
        None
    });
    (RECORD.take(), result)
}

fn note_member<T>(identifier: T) -> T {
    // Serde's derive reads a name as a variant of this enum.
    let member = type_name::<T>().ends_with("::__Field").then(|| std::mem::discriminant(&identifier));
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    RECORD.with_borrow_mut(|record| record.last_member = member.map(|it| hasher.hash_one(it)));
    identifier
}

#[derive(Debug, thiserror::Error)]
#[error("the sample is invalid")]
pub(crate) struct Stop;

impl Stop {
    fn at(reaction: Reaction) -> Self {
        RECORD.with_borrow_mut(|record| record.reactions.push(reaction));
        Self
    }

    fn wanting(request: Request, words: &dyn Expected, type_name: &'static str) -> Self {
        Self::at(Reaction::Wants(Wanted { request, words: words.to_string(), type_name }))
    }
}

impl de::Error for Stop {
    fn custom<T: Display>(text: T) -> Self {
        Self::at(Reaction::Custom(text.to_string()))
    }

    fn invalid_type(found: Unexpected<'_>, words: &dyn Expected) -> Self {
        match found {
            Unexpected::Bytes(POISON) => Self::wanting(Request::Buffered, words, ""),
            _ => Self::at(Reaction::Rejects),
        }
    }

    fn invalid_value(found: Unexpected<'_>, words: &dyn Expected) -> Self {
        Self::invalid_type(found, words)
    }

    fn invalid_length(_: usize, _: &dyn Expected) -> Self {
        Self::at(Reaction::WrongLength)
    }

    fn unknown_variant(_: &str, variants: &'static [&'static str]) -> Self {
        Self::at(Reaction::UnknownVariant(variants))
    }

    fn unknown_field(_: &str, _: &'static [&'static str]) -> Self {
        Self::at(Reaction::UnknownField)
    }

    fn missing_field(field: &'static str) -> Self {
        Self::at(Reaction::Missing(field))
    }

    fn duplicate_field(field: &'static str) -> Self {
        Self::at(Reaction::Duplicate(field))
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Probe<'a>(pub(crate) &'a Sample, pub(crate) Format);

impl Probe<'_> {
    fn answer<'de, V: Visitor<'de>>(self, request: Request, visitor: V) -> Result<V::Value, Stop> {
        self.answer_as(type_name::<V::Value>(), request, visitor)
    }

    fn answer_as<'de, V: Visitor<'de>>(
        self,
        type_name: &'static str,
        request: Request,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        match (self.0, request) {
            (Sample::Hole, request) => Err(Stop::wanting(request, &visitor, type_name)),
            (Sample::Text(_), Request::Enum(_)) => {
                visitor.visit_enum(Entry(self, Probe(&Sample::Null, self.1)))
            }
            (Sample::Map(entries), Request::Enum(_)) if entries.len() == 1 => {
                visitor.visit_enum(Entry(Probe(&entries[0].0, self.1), Probe(&entries[0].1, self.1)))
            }
            (Sample::Null, Request::Option) => visitor.visit_none(),
            (Sample::Some(_), _) => self.deserialize_any(visitor),
            (_, Request::Option) => visitor.visit_some(self),
            _ => self.deserialize_any(visitor),
        }
    }
}

macro_rules! requests {
    ($($method:ident($($argument:tt: $type:ty),*) $request:expr,)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, Stop> {
            self.answer($request, visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Stop;

    requests! {
        deserialize_bool() Request::Scalar(Kind::Bool),
        deserialize_u8() Request::Scalar(Kind::U8),
        deserialize_u16() Request::Scalar(Kind::U16),
        deserialize_u32() Request::Scalar(Kind::U32),
        deserialize_u64() Request::Scalar(Kind::U64),
        deserialize_u128() Request::Scalar(Kind::U128),
        deserialize_i8() Request::Scalar(Kind::I8),
        deserialize_i16() Request::Scalar(Kind::I16),
        deserialize_i32() Request::Scalar(Kind::I32),
        deserialize_i64() Request::Scalar(Kind::I64),
        deserialize_i128() Request::Scalar(Kind::I128),
        deserialize_f32() Request::Scalar(Kind::F32),
        deserialize_f64() Request::Scalar(Kind::F64),
        deserialize_char() Request::Scalar(Kind::Char),
        deserialize_str() Request::Scalar(Kind::String),
        deserialize_string() Request::Scalar(Kind::String),
        deserialize_identifier() Request::Scalar(Kind::String),
        deserialize_bytes() Request::Scalar(Kind::Bytes),
        deserialize_byte_buf() Request::Scalar(Kind::Bytes),
        deserialize_unit() Request::Scalar(Kind::Unit),
        deserialize_unit_struct(_: &'static str) Request::Scalar(Kind::Unit),
        deserialize_option() Request::Option,
        deserialize_seq() Request::Sequence,
        deserialize_map() Request::Map,
        deserialize_tuple(length: usize) Request::Tuple(length),
        deserialize_tuple_struct(_: &'static str, length: usize) Request::Tuple(length),
        deserialize_struct(_: &'static str, fields: &'static [&'static str]) Request::Struct(fields),
        deserialize_enum(_: &'static str, variants: &'static [&'static str]) Request::Enum(variants),
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        let probe = |sample| Probe(sample, self.1);
        match self.0 {
            Sample::Hole => visitor.visit_bytes(POISON),
            Sample::Null => visitor.visit_unit(),
            Sample::Bool(value) => visitor.visit_bool(*value),
            Sample::Number(number) => visitor.visit_u64(*number),
            Sample::Text(text) => visitor.visit_str(text),
            Sample::Bytes(length) => visitor.visit_bytes(&vec![0; *length]),
            Sample::Some(content) => visitor.visit_some(probe(content)),
            Sample::List(items) => visitor.visit_seq(SeqDeserializer::new(items.iter().map(probe))),
            Sample::Map(entries) => {
                let entries = entries.iter().map(|(key, value)| (probe(key), probe(value)));
                visitor.visit_map(Noting(MapDeserializer::new(entries)))
            }
            Sample::MapValue(value) => visitor.visit_map(Entry(probe(&Sample::Null), probe(value))),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_unit()
    }

    fn is_human_readable(&self) -> bool {
        self.1 == Format::Json
    }
}

impl IntoDeserializer<'_, Stop> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Notes which field each key names.
struct Noting<A>(A);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Noting<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        Ok(self.0.next_key_seed(seed)?.map(note_member))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.0.next_value_seed(seed)
    }
}

/// A variant's name and content, or the entry of a [`Sample::MapValue`].
struct Entry<'a>(Probe<'a>, Probe<'a>);

impl<'de> MapAccess<'de> for Entry<'_> {
    type Error = Stop;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, _: K) -> Result<Option<K::Value>, Stop> {
        Err(Stop::at(Reaction::Rejects))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Stop> {
        seed.deserialize(self.1)
    }

    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        _: K,
        value: V,
    ) -> Result<Option<(K::Value, V::Value)>, Stop> {
        self.next_value_seed(value).map(|_| None)
    }
}

impl<'de, 'a> EnumAccess<'de> for Entry<'a> {
    type Error = Stop;
    type Variant = Probe<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Probe<'a>), Stop> {
        Ok((note_member(seed.deserialize(self.0)?), self.1))
    }
}

// A variant's visitor makes a value of the whole enum, whose name would look like a recursion.
impl<'de> VariantAccess<'de> for Probe<'_> {
    type Error = Stop;

    fn unit_variant(self) -> Result<(), Stop> {
        de::Deserialize::deserialize(self)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Stop> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Stop> {
        self.answer_as("", Request::Tuple(length), visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.answer_as("", Request::Struct(fields), visitor)
    }
}

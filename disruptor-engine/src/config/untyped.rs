//! In YAML, the expected type decides whether `1.10` is a string, and what a key without a value holds.

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, IntoDeserializer, Visitor};
use serde_json::{Error, Value};

use super::places::Place;

#[derive(Clone, Copy)]
pub(super) struct Untyped<'a>(pub(super) &'a Value, pub(super) Option<&'a Place>);

impl<'a> Untyped<'a> {
    fn inside(self, key: &str, value: &'a Value) -> Self {
        Self(value, self.1.and_then(|place| place.inside.get(key)))
    }

    fn entries(self) -> MapDeserializer<'a, impl Iterator<Item = (&'a str, Self)>, Error> {
        MapDeserializer::new(
            self.0.as_object().into_iter().flatten().map(move |(key, it)| (&**key, self.inside(key, it))),
        )
    }
}

impl<'a> IntoDeserializer<'a, Error> for Untyped<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'a> Deserializer<'a> for Untyped<'a> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(_) => self.deserialize_seq(visitor),
            Value::Object(_) => visitor.visit_map(self.entries()),
            other => other.deserialize_any(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        match (self.0, self.1.and_then(|place| place.literal.as_ref())) {
            (Value::Number(_) | Value::Bool(_), Some(literal)) => visitor.visit_str(literal),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_seq<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        if !self.0.is_array() && !self.0.is_null() {
            return self.deserialize_any(visitor);
        }
        let items = self.0.as_array().into_iter().flatten().enumerate();
        visitor.visit_seq(SeqDeserializer::new(items.map(|(at, it)| self.inside(&at.to_string(), it))))
    }

    fn deserialize_map<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_map(self.entries()) } else { self.deserialize_any(visitor) }
    }

    fn deserialize_struct<V: Visitor<'a>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.deserialize_map(visitor)
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'a>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.0 {
            Value::Object(table) if table.len() == 1 => {
                visitor.visit_enum(MapAccessDeserializer::new(self.entries()))
            }
            Value::Object(table) => Err(serde::de::Error::custom(format!(
                "it has {} kinds\nhelp: give it exactly one",
                table.len()
            ))),
            other => other.deserialize_enum(name, variants, visitor),
        }
    }

    serde::forward_to_deserialize_any! {
        <V: Visitor<'a>>
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str bytes byte_buf unit unit_struct tuple
        tuple_struct identifier ignored_any
    }
}

//! An input that keeps the messages of other services apart from the calls of clients.

use std::borrow::Cow;

use disruptor_journal::{BoxError, Decode, Encode, Encoder, FromBytes};
use disruptor_shape::{Mismatch, Shape};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::types::{Shaped, StoredType};

/// Precedes a stored message. A call is stored as if its type were the whole input.
const MESSAGE: &[u8] = b"@message ";

/// The input of a service that takes calls of the type `C` and [messages](crate::To) of the type `M`.
///
/// Clients see only `C`, also in the service's OpenAPI. A message can come only from a channel, or from the
/// service's own timers and effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input<C, M> {
    /// What any caller may send.
    Call(C),
    /// What only services may send.
    Message(M),
}

impl<'a> Input<&'a [u8], &'a [u8]> {
    #[inline]
    pub(crate) fn split(stored: &'a [u8]) -> Self {
        stored.strip_prefix(MESSAGE).map_or(Self::Call(stored), Self::Message)
    }

    pub(crate) fn prefix_and_value(stored: &'a [u8]) -> (&'a [u8], &'a [u8]) {
        stored.split_at(if stored.starts_with(MESSAGE) { MESSAGE.len() } else { 0 })
    }
}

impl<C: Shaped, M: Shaped> Shaped for Input<C, M> {
    fn stored_type() -> StoredType {
        StoredType::Input(Box::new([C::stored_type(), M::stored_type()]))
    }

    fn check_binary(stored: &[u8], reader: &Shape) -> Result<(), Mismatch> {
        match Input::split(stored) {
            Input::Call(call) => C::check_binary(call, reader),
            Input::Message(message) => M::check_binary(message, reader),
        }
    }

    fn ignored_field(sent: &[u8], stored: &[u8]) -> Option<String> {
        C::ignored_field(sent, stored)
    }
}

// Only a service that knows both shapes refuses the messages of clients.
impl<C: Encode + Shaped, M: Encode + Shaped> Encode for Input<C, M> {
    #[inline]
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        match self {
            Self::Call(call) => call.encode(into),
            Self::Message(message) => {
                into.put(MESSAGE);
                message.encode(into)
            }
        }
    }
}

impl<C: FromBytes, M: FromBytes> Decode for Input<C, M> {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        Self::decode_new(bytes).map(|input| *self = input)
    }
}

impl<C: FromBytes, M: FromBytes> FromBytes for Input<C, M> {
    fn decode_new(bytes: &[u8]) -> Result<Self, BoxError> {
        match Input::split(bytes) {
            Input::Call(call) => C::decode_new(call).map(Self::Call),
            Input::Message(message) => M::decode_new(message).map(Self::Message),
        }
    }
}

/// Reads a call.
impl<'de, C: Deserialize<'de>, M> Deserialize<'de> for Input<C, M> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        C::deserialize(from).map(Self::Call)
    }
}

/// Writes the call or the message alone.
impl<C: Serialize, M: Serialize> Serialize for Input<C, M> {
    fn serialize<S: Serializer>(&self, into: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Call(call) => call.serialize(into),
            Self::Message(message) => message.serialize(into),
        }
    }
}

/// Describes the calls.
impl<C: JsonSchema, M> JsonSchema for Input<C, M> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        C::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        generator.subschema_for::<C>()
    }
}

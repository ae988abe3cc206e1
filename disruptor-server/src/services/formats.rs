//! Converts between what clients send and receive, and a service's own types.

use std::any::{Any, TypeId};
use std::sync::OnceLock;

use disruptor_service::{BoxError, Declaration};
use disruptor_shape::write_json;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::binary::BinaryFormat;
use super::reply::RequestError;

type Parse<T> = Box<dyn Fn(&[u8]) -> Result<T, BoxError> + Send + Sync>;
/// Appends a reply as JSON.
type WriteReply<T> = Box<dyn Fn(T, &mut Vec<u8>) -> serde_json::Result<()> + Send + Sync>;

/// The conversions of one service.
pub(super) struct Formats<D: Declaration> {
    parse: Parse<D::Input>,
    pub(super) syntax: Syntax,
    pub(super) write_json: WriteReply<D::Reply>,
    /// The conversions for binary calls, which use postcard. `None` if the user supplies custom conversions,
    /// because the service's types may then lack serde's traits.
    pub(super) binary: Option<BinaryFormat<D>>,
    /// The `types` of each welcome. They are kept, because finding a shape takes many attempts.
    pub(super) call_types: OnceLock<Vec<u8>>,
}

/// What a request's body is to the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    /// JSON, so whitespace and the order of keys mean nothing.
    Json,
    /// The input itself, as the log stores it.
    Encoded,
    /// Whatever the user's function makes of it.
    Custom,
}

/// Returns the body itself as the input if `T` is `Vec<u8>` or `String`, and `None` for any other type.
#[inline]
fn unparsed_input<T: Any>(body: &[u8]) -> Result<Option<T>, BoxError> {
    let mut input = None::<T>;
    // A downcast succeeds only if `T` is that very type, and then lets this generic code fill in `input`.
    let any_input: &mut dyn Any = &mut input;
    if let Some(bytes_input) = any_input.downcast_mut::<Option<Vec<u8>>>() {
        *bytes_input = Some(body.to_vec());
    } else if let Some(text_input) = any_input.downcast_mut::<Option<String>>() {
        *text_input = Some(str::from_utf8(body)?.to_owned());
    }
    Ok(input)
}

/// Parses a body as JSON. If `T` is `Vec<u8>` or `String`, the body becomes the input unchanged instead.
#[inline]
fn parse_input<T: DeserializeOwned + Any>(body: &[u8]) -> Result<T, BoxError> {
    match unparsed_input::<T>(body)? {
        Some(input) => Ok(input),
        None => Ok(serde_json::from_slice(body)?),
    }
}

/// Returns how `parse_input` treats a body for an input of the type `T`: as the input itself, or as JSON.
fn input_syntax<T: Any>() -> Syntax {
    let input_type = TypeId::of::<T>();
    let is_unparsed = input_type == TypeId::of::<Vec<u8>>() || input_type == TypeId::of::<String>();
    if is_unparsed { Syntax::Encoded } else { Syntax::Json }
}

/// Appends a reply as JSON. A `Vec<u8>` doesn't become an array of numbers. Like an event's data, it is
/// written as the JSON that it holds, or else as a string, or else as `{"base64": ...}`.
#[inline]
fn write_reply_as_json<T: Serialize + Any>(reply: T, into: &mut Vec<u8>) -> serde_json::Result<()> {
    match (&reply as &dyn Any).downcast_ref::<Vec<u8>>() {
        Some(bytes) => serde_json::to_writer(into, &crate::lines::data_as_json(bytes)),
        None => write_json(&reply, into),
    }
}

impl<D: Declaration> Formats<D> {
    /// Returns the formats for types with serde's traits: JSON, and postcard for binary calls. If the input's
    /// type is `Vec<u8>` or `String`, the body isn't parsed as JSON, but becomes the input unchanged.
    pub(super) fn with_serde() -> Self
    where
        D::Input: DeserializeOwned,
        D::Reply: Serialize,
    {
        Self {
            parse: Box::new(parse_input::<D::Input>),
            syntax: input_syntax::<D::Input>(),
            write_json: Box::new(write_reply_as_json::<D::Reply>),
            binary: Some(BinaryFormat::new()),
            call_types: OnceLock::new(),
        }
    }

    /// Uses the user's own conversions. `show` turns a reply into the value that is sent as JSON.
    pub(super) fn custom<R: Serialize>(
        parse: impl Fn(&[u8]) -> Result<D::Input, BoxError> + Send + Sync + 'static,
        show: impl Fn(D::Reply) -> R + Send + Sync + 'static,
    ) -> Self {
        let write_json = Box::new(move |reply, into: &mut Vec<u8>| write_json(&show(reply), into));
        Self {
            parse: Box::new(parse),
            syntax: Syntax::Custom,
            write_json,
            binary: None,
            call_types: OnceLock::new(),
        }
    }

    pub(super) fn parse(&self, body: &[u8]) -> Result<D::Input, String> {
        (self.parse)(body).map_err(|error| format!("the input is invalid: {error}"))
    }

    #[inline]
    pub(super) fn binary(&self) -> Result<&BinaryFormat<D>, RequestError> {
        let reason = "this service has formats of its own, and takes no binary calls: send it JSON";
        self.binary.as_ref().ok_or_else(|| RequestError::Invalid(reason.to_owned()))
    }
}

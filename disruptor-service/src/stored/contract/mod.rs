//! A service's contract: the shapes of its stored types, and the schemas that it publishes.
//!
//! | module | contents |
//! |---|---|
//! | `types` | how one type is stored |
//! | `message` | an input that keeps messages apart from calls |
//! | `history` | the types of all builds, and whether a build can read all of them |

mod history;
mod message;
mod types;

use disruptor_journal::{BoxError, Decode};
use disruptor_shape::{Format, Shape};
use schemars::{JsonSchema, Schema, SchemaGenerator};

pub(crate) use history::{FieldCheck, INPUT, RAW_INPUT, REPLY, Rollback, STATE_PREFIX, TypeHistory};
pub use message::Input;
pub use types::{Codec, CodecOf, OwnCodec, Shaped, StoredType};

use crate::base::declaration::Declaration;

/// Adds a type to a generator's definitions, and returns the schema that refers to it.
pub type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

/// Appends a stored value as JSON.
pub type WriteJson = fn(&[u8], &mut Vec<u8>) -> Result<(), BoxError>;

/// The codecs of the input and the reply, and those of the states, each with its stage's index.
pub type Codecs = ([Codec; 2], Vec<(usize, Codec)>);

/// The types that a service publishes and stores.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Contract {
    /// The input.
    pub input: Option<SchemaFn>,
    /// The JSON in an input of bytes or text.
    pub raw_input: Option<SchemaFn>,
    /// The reply.
    pub reply: Option<SchemaFn>,
    /// The outputs.
    pub output: Option<SchemaFn>,
    /// Present if the outputs aren't stored as JSON.
    pub output_as_json: Option<WriteJson>,
    /// The private messages.
    pub message: Option<SchemaFn>,
    /// The stored types, each with the name that begins its paths.
    pub(crate) parts: Vec<(String, Codec)>,
    pub(crate) accepted_paths: Vec<String>,
}

/// A stored type with a schema. [`stored_as_json!`](crate::stored_as_json) and
/// [`stored_as_binary!`](crate::stored_as_binary) implement it for types that derive `JsonSchema`. If your
/// own codec writes JSON, write `impl StoredSchema for Command {}`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no schema",
    note = "derive `schemars::JsonSchema`, and pass the type to `stored_as_json!` or `stored_as_binary!`"
)]
pub trait StoredSchema: JsonSchema + Sized {
    #[doc(hidden)]
    #[must_use]
    fn codec() -> Codec {
        Codec::OWN
    }

    /// Appends a stored value as the JSON that the schema describes.
    #[doc(hidden)]
    fn write_json(stored: &[u8], into: &mut Vec<u8>) -> Result<(), BoxError> {
        into.extend_from_slice(stored);
        Ok(())
    }
}

impl<T: StoredSchema, E: StoredSchema> StoredSchema for Result<T, E> {
    fn codec() -> Codec {
        Codec::new(|| StoredType::Result(Box::new([(T::codec().stored_type)(), (E::codec().stored_type)()])))
    }

    fn write_json(stored: &[u8], into: &mut Vec<u8>) -> Result<(), BoxError> {
        // A stored `Result` is `+` for `Ok` or `-` for `Err`, followed by the stored value.
        match stored {
            [b'+', value @ ..] => {
                into.extend_from_slice(br#"{"Ok":"#);
                T::write_json(value, into)?;
            }
            [b'-', value @ ..] => {
                into.extend_from_slice(br#"{"Err":"#);
                E::write_json(value, into)?;
            }
            _ => return Err("the bytes aren't a `Result`".into()),
        }
        into.push(b'}');
        Ok(())
    }
}

impl<C: StoredSchema, M> StoredSchema for Input<C, M> {}

macro_rules! plain {
    ($($type:ty),*) => {$(
        impl Shaped for $type {
            fn stored_type() -> StoredType {
                StoredType::Plain(Shape::read_by::<Self>(Format::Binary))
            }
        }

        impl StoredSchema for $type {
            fn codec() -> Codec {
                Codec::new(Self::stored_type)
            }

            fn write_json(stored: &[u8], into: &mut Vec<u8>) -> Result<(), BoxError> {
                let mut value = Self::default();
                value.decode(stored)?;
                Ok(serde_json::to_writer(into, &value)?)
            }
        }
    )*};
}

plain!((), String, Vec<u8>, u8, u16, u32, u64, u128, i8, i16, i32, i64, i128, f32, f64);

impl Contract {
    /// Returns a contract with the types that a declaration names.
    pub(crate) fn of<D: Declaration>((input_and_reply, states): Codecs) -> Self {
        let named = [INPUT, REPLY].map(str::to_owned).into_iter().zip(input_and_reply);
        let states =
            states.iter().map(|(stage, it)| (format!("{STATE_PREFIX}{}", D::STAGES[*stage].name), *it));
        Self { parts: named.chain(states).collect(), ..Self::default() }
    }

    /// Adds a stored type under a name such as `output`, in place of any earlier type with that name.
    pub(crate) fn add(&mut self, name: &str, codec: Codec) {
        self.parts.retain(|(known, _)| known != name);
        self.parts.push((name.to_owned(), codec));
    }

    pub(crate) fn codec(&self, name: &str) -> Option<Codec> {
        self.parts.iter().find(|(known, _)| known == name).map(|(_, codec)| *codec)
    }

    pub(crate) fn stored_type(&self, name: &str) -> Option<StoredType> {
        self.codec(name).map(|codec| (codec.stored_type)())
    }

    /// Returns the stored types of the input and the reply.
    #[must_use]
    pub fn call_types(&self) -> [StoredType; 2] {
        [INPUT, REPLY].map(|name| self.stored_type(name).unwrap_or(StoredType::Own))
    }
}

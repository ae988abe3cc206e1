//! A service's contract: the schemas of its types.
//!
//! | module | contents |
//! |---|---|
//! | `history` | the stored schemas, and whether a build can read all of them |
//! | `json` | compares two JSON Schemas |
//! | `layout` | compares two types of the binary codec, whose order of fields no JSON Schema shows |
//! | `trace` | finds such a layout |

mod history;
mod json;
mod layout;
mod trace;

use disruptor_journal::{BoxError, Decode};
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) use history::{History, INPUT, RAW_INPUT, Rollback, STATE_PREFIX};
pub use layout::Layout;

/// Adds a type to a generator's definitions, and returns the schema that refers to it.
pub type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

/// Appends a stored value as JSON.
pub type WriteJson = fn(&[u8], &mut Vec<u8>) -> Result<(), BoxError>;

const DOCUMENTING_KEYWORDS: [&str; 8] =
    ["title", "description", "examples", "default", "deprecated", "readOnly", "writeOnly", "$schema"];

type Describe = fn(Direction) -> StoredType;

/// The types that a service publishes.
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
    pub(crate) parts: Vec<(String, Describe)>,
    pub(crate) accepted_paths: Vec<String>,
}

/// A type can accept more than it writes, such as a missing field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Direction {
    /// What the type writes.
    Written,
    /// What the type accepts.
    Read,
}

/// Describes the stored bytes of a type. `docs/reference/formats.md` specifies its JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[doc(hidden)]
pub enum StoredType {
    /// A JSON Schema.
    Json(Value),
    /// Postcard, and the JSON Schema of the same type.
    Binary(Layout, Value),
    /// The name of a type that the journal encodes itself.
    Plain(String),
    /// A `Result`.
    Result(Box<[StoredType; 2]>),
}

impl StoredType {
    /// Describes how `T` is stored: as postcard with this `layout`, or as JSON if `layout` is `None`.
    /// `direction` chooses between the schema of what `T` writes and that of what it accepts.
    #[must_use]
    pub fn of<T: JsonSchema>(layout: Option<Layout>, direction: Direction) -> Self {
        // Remove the documentation from the schema. It changes often, and says nothing about the data.
        let strip = RecursiveTransform(|schema: &mut Schema| {
            for keyword in DOCUMENTING_KEYWORDS {
                schema.remove(keyword);
            }
        });
        let settings = SchemaSettings::draft2020_12().with_transform(strip);
        // By default, schemars describes what a type accepts.
        let settings = if direction == Direction::Written { settings.for_serialize() } else { settings };
        let schema = settings.into_generator().into_root_schema_for::<T>().to_value();
        match layout {
            Some(layout) => Self::Binary(layout, schema),
            None => Self::Json(schema),
        }
    }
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
    fn stored_type(direction: Direction) -> StoredType {
        StoredType::of::<Self>(None, direction)
    }

    /// Appends a stored value as the JSON that the schema describes.
    #[doc(hidden)]
    fn write_json(stored: &[u8], into: &mut Vec<u8>) -> Result<(), BoxError> {
        into.extend_from_slice(stored);
        Ok(())
    }
}

impl<T: StoredSchema, E: StoredSchema> StoredSchema for Result<T, E> {
    fn stored_type(direction: Direction) -> StoredType {
        StoredType::Result(Box::new([T::stored_type(direction), E::stored_type(direction)]))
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

macro_rules! plain {
    ($($type:ty),*) => {$(
        impl StoredSchema for $type {
            fn stored_type(_: Direction) -> StoredType {
                StoredType::Plain(stringify!($type).to_owned())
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
    /// Adds a stored type under a name such as `reply`, in place of any earlier type with that name.
    pub(crate) fn add(&mut self, name: &str, stored: Describe) {
        self.parts.retain(|(known, _)| known != name);
        self.parts.push((name.to_owned(), stored));
    }
}

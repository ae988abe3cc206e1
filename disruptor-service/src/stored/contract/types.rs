//! How a type is stored: its codec and its shape.

use std::marker::PhantomData;

use disruptor_shape::{Breaks, Format, Member, Mismatch, Shape};
use serde::{Deserialize, Serialize};

/// Describes the stored bytes of a type. `docs/reference/formats.md` specifies its JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoredType {
    /// JSON.
    Json(Shape),
    /// Postcard.
    Binary(Shape),
    /// A type that the journal encodes itself.
    Plain(Shape),
    /// JSON that a stage parses from an input of bytes or text.
    Raw(Shape),
    /// A `Result`.
    Result(Box<[StoredType; 2]>),
    /// An [`Input`](crate::Input): the type of the calls, and that of the messages.
    Input(Box<[StoredType; 2]>),
    /// The user's own codec, of which nothing is known.
    Own,
}

impl StoredType {
    /// Returns each change that keeps the `new` type from reading this one's data. See [`Shape::breaks`].
    pub(crate) fn breaks(&self, new: &Self, is_next: bool, path: &str) -> Breaks {
        let of_pairs = |old: &[Self; 2], new: &[Self; 2], names: [&str; 2]| {
            (0..2).flat_map(|at| old[at].breaks(&new[at], is_next, &format!("{path}{}", names[at]))).collect()
        };
        match (self, new) {
            _ if self == new => Breaks::new(),
            (Self::Json(old), Self::Json(new)) | (Self::Raw(old), Self::Raw(new)) => {
                old.breaks(new, Format::Json, is_next, path)
            }
            (Self::Binary(old), Self::Binary(new)) => old.breaks(new, Format::Binary, is_next, path),
            (Self::Result(old), Self::Result(new)) => of_pairs(old, new, [".Ok", ".Err"]),
            (Self::Input(old), Self::Input(new)) => of_pairs(old, new, ["", ".Message"]),
            (_, Self::Input(new)) => self.breaks(&new[0], is_next, path),
            _ => {
                let reason = format!("is stored as {}, and is now {}", self.codec(), new.codec());
                Breaks::from([(path.to_owned(), reason)])
            }
        }
    }

    fn codec(&self) -> String {
        match self {
            Self::Json(_) | Self::Raw(_) => "JSON",
            Self::Binary(_) => "postcard",
            Self::Plain(shape) => return format!("a plain {shape}"),
            Self::Result(_) => "a `Result`",
            Self::Input(_) => "an `Input`",
            Self::Own => "bytes of your own codec",
        }
        .to_owned()
    }

    /// Returns the shapes of its parts that are stored as JSON.
    pub(crate) fn json(&self) -> Vec<&Shape> {
        match self {
            Self::Json(shape) => vec![shape],
            Self::Input(parts) => parts.iter().flat_map(Self::json).collect(),
            _ => Vec::new(),
        }
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = &Member> {
        self.json().into_iter().flat_map(Shape::fields)
    }

    /// Returns the shape of the postcard with which a binary call or its reply travels.
    #[must_use]
    pub fn on_wire(&self) -> Shape {
        match self {
            Self::Binary(shape) | Self::Plain(shape) => shape.clone(),
            Self::Result(parts) => Shape::result(parts[0].on_wire(), parts[1].on_wire()),
            Self::Input(parts) => parts[0].on_wire(),
            Self::Json(_) | Self::Raw(_) | Self::Own => Shape::Hidden,
        }
    }
}

/// A type whose stored bytes are known. `stored_as_json!` and `stored_as_binary!` implement this.
#[diagnostic::on_unimplemented(
    message = "`{Self}` isn't stored by `stored_as_json!` or `stored_as_binary!`",
    note = "derive `Serialize` and `Deserialize`, and add `stored_as_json!({Self});`"
)]
pub trait Shaped {
    /// Describes the stored bytes.
    fn stored_type() -> StoredType;

    /// Checks that `reader` reads a value that is stored as postcard.
    fn check_binary(_stored: &[u8], _reader: &Shape) -> Result<(), Mismatch> {
        Ok(())
    }

    /// Returns the path of a field that a caller has `sent` as JSON, and that the `stored` value lacks.
    fn ignored_field(_sent: &[u8], _stored: &[u8]) -> Option<String> {
        None
    }
}

impl<T: Shaped, E: Shaped> Shaped for Result<T, E> {
    fn stored_type() -> StoredType {
        StoredType::Result(Box::new([T::stored_type(), E::stored_type()]))
    }
}

/// The functions of [`Shaped`], for a type that may lack that trait.
#[derive(Clone, Copy, Debug)]
pub struct Codec {
    pub(crate) stored_type: fn() -> StoredType,
    pub(crate) check_binary: fn(&[u8], &Shape) -> Result<(), Mismatch>,
    ignored_field: fn(&[u8], &[u8]) -> Option<String>,
}

impl Codec {
    /// For a type of which only the stored bytes' description is needed.
    #[must_use]
    pub const fn new(stored_type: fn() -> StoredType) -> Self {
        Self { stored_type, check_binary: |_, _| Ok(()), ignored_field: |_, _| None }
    }

    pub(crate) const OWN: Self = Self::new(|| StoredType::Own);

    /// Fails if the `stored` input lacks a field of the JSON from which it was parsed.
    #[inline]
    pub(crate) fn check_nothing_dropped(&self, sent: &[u8], stored: &[u8]) -> Result<(), String> {
        (self.ignored_field)(sent, stored).map_or(Ok(()), |field| {
            Err(format!(
                "the input is invalid: the leader's build doesn't know the field `input{field}`; check its \
                 name, or send this call once all servers run a build that has it"
            ))
        })
    }
}

/// Lets the expansion find a type's codec. Rustc prefers the method below to that of [`OwnCodec`].
pub struct CodecOf<T>(pub PhantomData<T>);

impl<T: Shaped> CodecOf<T> {
    /// Returns the type's codec.
    #[must_use]
    pub fn disruptor_codec(self) -> Codec {
        Codec { stored_type: T::stored_type, check_binary: T::check_binary, ignored_field: T::ignored_field }
    }
}

/// The method that rustc finds if the type isn't [`Shaped`].
pub trait OwnCodec: Sized {
    /// Returns the codec of which nothing is known.
    fn disruptor_codec(self) -> Codec {
        Codec::OWN
    }
}

impl<T> OwnCodec for CodecOf<T> {}

//! What is recorded about a type. `docs/reference/formats.md` specifies its JSON.

use std::fmt;
use std::ops::{Not, RangeInclusive};

use serde::{Deserialize, Serialize};

/// How a type's values are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// JSON, which has names.
    Json,
    /// Postcard, which has only positions.
    Binary,
}

/// The values that a type reads. A newtype has the shape of its content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Shape {
    /// Serde doesn't show this part.
    Hidden,
    /// Any JSON.
    Any,
    /// The enclosing shape this many levels up, where an option is no level.
    Recursion(usize),
    /// A value without parts.
    Scalar(Kind),
    /// A scalar that takes only some values, with the type's own words for them.
    Checked(Kind, String),
    /// An `Option`.
    Option(Box<Self>),
    /// A sequence.
    List(Box<Self>),
    /// A sequence that drops repeated items.
    Set(Box<Self>),
    /// The keys and the values of a map.
    Map(Box<Self>, Box<Self>),
    /// A tuple or an array.
    Tuple(Vec<Self>),
    /// A struct.
    Struct {
        /// In the order of their declaration.
        fields: Vec<Member>,
        /// Whether it has `deny_unknown_fields`.
        #[serde(default, skip_serializing_if = "Not::not")]
        denies_unknown: bool,
        /// Whether it may have further fields, as with `flatten`.
        #[serde(default, skip_serializing_if = "Not::not")]
        is_partial: bool,
    },
    /// An enum whose values name their variant.
    Enum {
        /// In the order of their declaration.
        variants: Vec<Member>,
        /// The names of serde's `tag` and `content`, as far as it has them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        tags: Vec<String>,
    },
    /// The variants of an untagged enum, in the order in which serde tries them.
    Untagged(Vec<Self>),
}

/// A field or a variant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its name and its aliases, which serde doesn't tell apart.
    pub names: Vec<String>,
    /// Its content.
    pub shape: Shape,
    /// Whether it is a field that JSON must have.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_required: bool,
    /// The JSON of a missing field's value, or `?` if it can't be recorded. `None` if no value shows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<String>,
}

/// The kinds of scalar, named as in Rust.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "they are Rust's types")]
pub enum Kind {
    Unit,
    Bool,
    U8,
    U16,
    U32,
    U64,
    U128,
    I8,
    I16,
    I32,
    I64,
    I128,
    F32,
    F64,
    Char,
    String,
    Bytes,
    /// The type decides by the value.
    Other,
}

impl Kind {
    /// Returns the values of an integer. Those of a `u128` end early, but still above all others.
    #[inline]
    pub(crate) fn range(self) -> Option<RangeInclusive<i128>> {
        Some(match self {
            Self::U8 => 0..=u8::MAX.into(),
            Self::U16 => 0..=u16::MAX.into(),
            Self::U32 => 0..=u32::MAX.into(),
            Self::U64 => 0..=u64::MAX.into(),
            Self::U128 => 0..=i128::MAX,
            Self::I8 => i8::MIN.into()..=i8::MAX.into(),
            Self::I16 => i16::MIN.into()..=i16::MAX.into(),
            Self::I32 => i32::MIN.into()..=i32::MAX.into(),
            Self::I64 => i64::MIN.into()..=i64::MAX.into(),
            Self::I128 => i128::MIN..=i128::MAX - 1,
            _ => return None,
        })
    }

    /// Whether postcard writes both kinds as the same varint.
    #[inline]
    pub(crate) fn shares_varint_with(self, other: Self) -> bool {
        [[Self::U16, Self::U32, Self::U64, Self::U128], [Self::I16, Self::I32, Self::I64, Self::I128]]
            .iter()
            .any(|family| family.contains(&self) && family.contains(&other))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl Member {
    pub(crate) fn new(name: &str, shape: Shape) -> Self {
        Self { names: vec![name.to_owned()], shape, is_required: false, default: None }
    }

    pub(crate) fn name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }

    #[inline]
    pub(crate) fn is_named(&self, name: &str) -> bool {
        self.names.iter().any(|own| own == name)
    }
}

impl Shape {
    /// Returns the shape of a `Result` with these contents.
    #[must_use]
    pub fn result(ok: Self, error: Self) -> Self {
        Self::Enum { variants: vec![Member::new("Ok", ok), Member::new("Err", error)], tags: Vec::new() }
    }

    /// Returns this shape and all shapes in it.
    fn all(&self) -> Vec<&Self> {
        let parts = match self {
            Self::Option(part) | Self::List(part) | Self::Set(part) => vec![&**part],
            Self::Map(key, value) => vec![&**key, value],
            Self::Tuple(parts) | Self::Untagged(parts) => parts.iter().collect(),
            Self::Struct { fields: members, .. } | Self::Enum { variants: members, .. } => {
                members.iter().map(|member| &member.shape).collect()
            }
            Self::Hidden | Self::Any | Self::Recursion(_) | Self::Scalar(_) | Self::Checked(..) => Vec::new(),
        };
        parts.into_iter().flat_map(Self::all).chain([self]).collect()
    }

    /// Returns the fields of all its structs.
    pub fn fields(&self) -> impl Iterator<Item = &Member> {
        self.all().into_iter().flat_map(|shape| match shape {
            Self::Struct { fields, .. } => &fields[..],
            _ => &[],
        })
    }

    pub(crate) fn may_be_unordered(&self) -> bool {
        self.all().into_iter().any(|it| matches!(it, Self::Set(_) | Self::Map(..) | Self::Hidden | Self::Any))
    }

    /// Whether a field of the type could change without a change of this shape.
    #[must_use]
    pub fn hides_fields(&self) -> bool {
        let hides =
            |it| matches!(it, &Self::Hidden | &Self::Untagged(_) | &Self::Struct { is_partial: true, .. });
        self.all().into_iter().any(hides)
    }
}

/// Names the outermost level, for a message.
impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Scalar(kind) => return kind.fmt(f),
            Self::Checked(Kind::Other, words) => words,
            Self::Checked(kind, words) => return write!(f, "{kind} ({words})"),
            Self::Tuple(parts) => return write!(f, "a tuple of {}", parts.len()),
            Self::Enum { tags, .. } if !tags.is_empty() => {
                return write!(f, "an enum with the tag `{}`", tags.join("` and the content `"));
            }
            Self::Hidden => "a type that serde doesn't show",
            Self::Any => "any JSON",
            Self::Recursion(_) => "an enclosing type",
            Self::Option(_) => "an option",
            Self::List(_) => "a list",
            Self::Set(_) => "a set",
            Self::Map(..) => "a map",
            Self::Struct { is_partial: true, .. } => "a struct whose fields serde shows only in part",
            Self::Struct { .. } => "a struct",
            Self::Enum { .. } => "an enum",
            Self::Untagged(_) => "an untagged enum",
        })
    }
}

/// A shape with those around it, to which it may refer.
#[derive(Clone, Copy)]
pub(crate) struct Within<'a> {
    pub(crate) shape: &'a Shape,
    outer: Option<&'a Self>,
}

impl<'a> Within<'a> {
    #[inline]
    pub(crate) fn root(shape: &'a Shape) -> Self {
        Self { shape, outer: None }
    }

    /// Steps into a part of this shape.
    #[inline]
    pub(crate) fn part<'b>(&'b self, shape: &'b Shape) -> Within<'b> {
        let outer = if matches!(self.shape, Shape::Option(_)) { self.outer } else { Some(self) };
        let Shape::Recursion(levels) = shape else { return Within { shape, outer } };
        let enclosing = std::iter::successors(outer, |it| it.outer).nth(levels.saturating_sub(1));
        enclosing.copied().unwrap_or(Within::root(&Shape::Hidden))
    }
}

/// The part of a value that a shape doesn't read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{path}` {reason}")]
pub struct Mismatch {
    /// Where it is, such as `.Add.twice`.
    pub path: String,
    /// What is wrong, such as `is unknown`.
    pub reason: String,
}

impl Mismatch {
    #[cold]
    pub(crate) fn new(reason: impl fmt::Display) -> Self {
        Self { path: String::new(), reason: reason.to_string() }
    }

    #[cold]
    pub(crate) fn unknown(name: &str) -> Self {
        Self::new("is unknown").inside(name)
    }

    #[cold]
    pub(crate) fn not(shape: &Shape) -> Self {
        Self::new(format_args!("must be {shape}"))
    }

    /// Puts the name of a field or a variant before the path.
    #[cold]
    #[must_use]
    pub(crate) fn inside(self, name: &str) -> Self {
        Self { path: format!(".{name}{}", self.path), ..self }
    }

    /// Begins the path with the value's name, such as `input`.
    #[cold]
    #[must_use]
    pub fn of(self, value: &str) -> Self {
        Self { path: format!("{value}{}", self.path), ..self }
    }
}

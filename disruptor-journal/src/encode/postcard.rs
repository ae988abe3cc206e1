//! Encodes events with postcard. The format stores neither names nor types: a reader must expect exactly what
//! was written.

mod strict;

use std::any::type_name;

use disruptor_runtime::BoxError;
use postcard::{DecodeError, DeserializerError};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Encoder;
use crate::buffer::Buffer;

/// Encodes a value with `postcard`, and checks that it reads back. Needs the feature `postcard`.
///
/// # Errors
/// Any error from the type's `Serialize`. It also fails if [`from_postcard`] couldn't decode the value, or
/// would return one that encodes differently.
pub fn with_postcard<T>(value: &T, into: &mut Encoder<'_>) -> Result<(), BoxError>
where
    T: Serialize + DeserializeOwned,
{
    let start = into.0.len();
    let lengths = strict::write(value, into)?;
    let end = into.0.len();
    let decoded: T = decode(&into.0[start..]).map_err(|error| unreadable::<T>(&error.to_string()))?;
    let is_same =
        strict::write(&decoded, into)? == lengths && has_same_bytes(&into.0[start..end], &into.0[end..]);
    into.0.truncate(end);
    if is_same { Ok(()) } else { Err(unreadable::<T>("it would be a different value")) }
}

/// Ignores their order, which is random for the items of a `HashMap` or a `HashSet`.
fn has_same_bytes(one: &[u8], other: &[u8]) -> bool {
    let sorted = |bytes: &[u8]| {
        let mut bytes = bytes.to_vec();
        bytes.sort_unstable();
        bytes
    };
    one == other || sorted(one) == sorted(other)
}

/// Writes the same bytes as [`with_postcard`] in about a quarter of the time, without reading them back. So a
/// journal may store an event that it can't replay: test your events with [`check_postcard`]. Needs the
/// feature `postcard`.
///
/// # Errors
/// Any error from the type's `Serialize`, a named field that is left out, or `#[serde(flatten)]`.
#[inline]
pub fn with_unchecked_postcard<T>(value: &T, into: &mut Encoder<'_>) -> Result<(), BoxError>
where
    T: Serialize + ?Sized,
{
    strict::write(value, into).map(drop)
}

/// Decodes what [`with_postcard`] has encoded. Needs the feature `postcard`.
///
/// # Errors
/// If the bytes are not a valid value, or have trailing data.
pub fn from_postcard<T: DeserializeOwned>(value: &mut T, bytes: &[u8]) -> Result<(), BoxError> {
    *value = decode(bytes)?;
    Ok(())
}

/// Runs the check of [`with_postcard`] without a journal. Use it in a test, with a sample of each event that
/// you write with [`with_unchecked_postcard`]. Needs the feature `postcard`.
///
/// ```
/// use disruptor_journal::check_postcard;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// enum Event { Buy { id: u64 }, Note(Option<String>) }
///
/// #[derive(Serialize, Deserialize)]
/// #[serde(untagged)]
/// enum Untagged { Number(u64), Text(String) }
///
/// assert!(check_postcard(&Event::Buy { id: 7 }).is_ok());
/// assert!(check_postcard(&Untagged::Number(7)).is_err());
/// ```
///
/// # Errors
/// If it cannot be encoded or decoded, or if the decoded value encodes to other bytes.
pub fn check_postcard<T: Serialize + DeserializeOwned>(value: &T) -> Result<(), BoxError> {
    with_postcard(value, &mut Encoder(&mut Buffer::new()))
}

#[cold]
fn unreadable<T>(cause: &str) -> BoxError {
    format!(
        "a `{}` wouldn't read back ({cause}): remove serde's `tag`, `untagged` and `skip` attributes, and \
         store a `serde_json::Value` as text",
        type_name::<T>()
    )
    .into()
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|error| match error {
        DeserializerError::Decode(DecodeError::Pop(_)) => "the bytes end before the value does".into(),
        DeserializerError::UnsupportedDeserAny
        | DeserializerError::UnsupportedDeserIdent
        | DeserializerError::UnsupportedDeserIgnoredAny => {
            BoxError::from("the type needs to know what it reads, and postcard stores no types")
        }
        error => error.into(),
    })?;
    match rest.len() {
        0 => Ok(value),
        length => Err(format!("{length} bytes after the value").into()),
    }
}

#[cfg(test)]
mod tests;

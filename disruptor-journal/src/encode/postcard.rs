//! Encodes events with postcard. The format stores neither names nor types: a reader must expect exactly what
//! was written.

mod strict;

use std::any::type_name;

use disruptor_runtime::BoxError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Encoder;
use crate::buffer::Buffer;

/// Encodes a value with `postcard`. Needs the feature `postcard`.
///
/// An event must encode to the same bytes each time, because a replay into a pipeline compares the bytes.
/// Avoid maps whose order changes from run to run (`HashMap`).
///
/// # Errors
/// Any error from the type's `Serialize`. It also fails for a value that [`from_postcard`] could not decode.
/// That is the case if `skip_serializing_if` omits a field, if the type uses `#[serde(tag = "…")]` or
/// `#[serde(flatten)]`, or if it contains a `serde_json::Value`. Other undecodable types, including
/// `#[serde(untagged)]`, cannot be detected while encoding: use [`with_checked_postcard`], or test your
/// events with [`check_postcard`].
#[inline]
pub fn with_postcard<T: Serialize + ?Sized>(value: &T, into: &mut Encoder<'_>) -> Result<(), BoxError> {
    strict::write(value, into)
}

/// Encodes a value with `postcard`, and decodes it again to verify the round trip. Needs the feature
/// `postcard`.
///
/// It takes about four times as long as [`with_postcard`], and rejects every value that wouldn't survive the
/// round trip.
///
/// # Errors
/// The same as [`with_postcard`]. It also fails if the value can't be decoded, or decodes to a different
/// value.
pub fn with_checked_postcard<T>(value: &T, into: &mut Encoder<'_>) -> Result<(), BoxError>
where
    T: Serialize + DeserializeOwned,
{
    let start = into.0.len();
    with_postcard(value, into)?;
    let end = into.0.len();
    let decoded: T = decode(&into.0[start..])?;
    with_postcard(&decoded, into)?;
    let is_same = into.0[start..end] == into.0[end..];
    into.0.truncate(end);
    if is_same { Ok(()) } else { Err(changed::<T>()) }
}

/// Decodes what [`with_postcard`] has encoded. Needs the feature `postcard`.
///
/// # Errors
/// If the bytes are not a valid value, or have trailing data.
pub fn from_postcard<T: DeserializeOwned>(value: &mut T, bytes: &[u8]) -> Result<(), BoxError> {
    *value = decode(bytes)?;
    Ok(())
}

/// Checks that a value survives [`with_postcard`] and [`from_postcard`]. Use it in a test, with a sample of
/// each of your events. Needs the feature `postcard`.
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
    let encode = |value: &T| {
        let mut bytes = Buffer::new();
        with_postcard(value, &mut Encoder(&mut bytes)).map(|()| bytes)
    };
    let bytes = encode(value)?;
    let again = encode(&decode(&bytes)?)?;
    if *again != *bytes {
        return Err(changed::<T>());
    }
    Ok(())
}

fn changed<T>() -> BoxError {
    format!("a `{}` was decoded as a different value", type_name::<T>()).into()
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|error| match error {
        postcard::Error::WontImplement => BoxError::from(format!(
            "a `{}` cannot be decoded: it needs type information, and postcard stores no types \
             (`#[serde(untagged)]`, `tag` and `flatten` all need them)",
            type_name::<T>()
        )),
        error => error.into(),
    })?;
    match rest.len() {
        0 => Ok(value),
        length => Err(format!("{length} bytes after the value").into()),
    }
}

#[cfg(test)]
mod tests;

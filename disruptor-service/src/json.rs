//! JSON as the stored format of inputs, replies and states.

use std::io::Write;

use std::cell::Cell;

use disruptor_journal::BoxError;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Implements [`Encode`](crate::Encode) and [`Decode`](crate::Decode) with JSON, for types that implement
/// serde's `Serialize` and `Deserialize`. Give a new field `#[serde(default)]`, so that older data still
/// loads.
///
/// ```
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Outcome {
///     ok: bool,
/// }
///
/// disruptor_service::stored_as_json!(Outcome);
/// ```
#[macro_export]
macro_rules! stored_as_json {
    ($($type:ty),+ $(,)?) => {$(
        impl $crate::Encode for $type {
            fn encode(&self, into: &mut $crate::Encoder<'_>) -> ::std::result::Result<(), $crate::BoxError> {
                $crate::__private::to_json(self, into)
            }
        }

        impl $crate::Decode for $type {
            fn decode(&mut self, bytes: &[u8]) -> ::std::result::Result<(), $crate::BoxError> {
                $crate::__private::from_json(self, bytes)
            }
        }
    )+};
}

/// Implements [`State`](crate::State) with JSON, for types that implement serde's `Serialize` and
/// `Deserialize`. Use ordered collections such as `BTreeMap`, because equal states must produce equal bytes.
/// For a state with timers, implement the trait yourself.
#[macro_export]
macro_rules! state_as_json {
    ($($type:ty),+ $(,)?) => {$(
        impl $crate::State for $type {
            fn save(&self, into: &mut ::std::vec::Vec<u8>) -> ::std::result::Result<(), $crate::BoxError> {
                $crate::__private::to_json(self, into)
            }

            fn load(&mut self, bytes: &[u8]) -> ::std::result::Result<(), $crate::BoxError> {
                $crate::__private::from_json(self, bytes)
            }
        }
    )+};
}

/// Encodes a value as JSON.
pub fn to_json(value: &impl Serialize, into: impl Write) -> Result<(), BoxError> {
    WAS_USED.set(true);
    Ok(serde_json::to_writer(into, value)?)
}

/// Replaces a value with the decoded JSON.
pub fn from_json(value: &mut impl DeserializeOwned, bytes: &[u8]) -> Result<(), BoxError> {
    *value = serde_json::from_slice(bytes)?;
    Ok(())
}

thread_local! {
    static WAS_USED: Cell<bool> = const { Cell::new(false) };
}

/// Returns true if this thread has just encoded these bytes as JSON, and decoding them might fail. JSON has
/// no NaN and no infinity, so serde writes `null` for those values.
#[inline]
pub(crate) fn may_be_lossy(encoded: &[u8]) -> bool {
    WAS_USED.replace(false) && encoded.windows(4).any(|word| word == b"null")
}

//! Creates and decodes values whose types may lack `Default`.
//!
//! The macro's code picks an implementation by autoref specialization: several traits have a method of the
//! same name, and rustc takes the first one whose bounds the user's type meets.

use std::marker::PhantomData;

use disruptor_journal::{BoxError, Decode};

use super::checks::{DecodesAlone, Stored};
use crate::base::declaration::Declaration;

/// The result of decoding.
pub type Decoded<T> = Result<T, BoxError>;

/// Lets the expansion choose code by the traits of `T`: rustc skips a method whose bounds `T` doesn't meet.
pub struct Probe<T>(PhantomData<T>);

/// Creates a value on which the expansion calls methods that depend on the traits of `T`.
#[must_use]
pub fn probe<T>() -> Probe<T> {
    Probe(PhantomData)
}

impl<T: Default> Probe<T> {
    /// Returns the default value.
    #[inline(always)]
    #[must_use]
    pub fn disruptor_default(self) -> Option<T> {
        Some(T::default())
    }
}

/// The method that rustc finds if the type isn't `Default`.
pub trait NotDefault<T>: Sized {
    /// Returns `None`, because `T` has no default value.
    #[inline(always)]
    fn disruptor_default(self) -> Option<T> {
        None
    }
}

impl<T> NotDefault<T> for Probe<T> {}

/// Decodes a new value.
type Decoder<T> = fn(&[u8]) -> Decoded<T>;

/// The decoder for a type with `Decode` and `Default`. For `(&&&probe).disruptor_decoder()`, rustc tries this
/// trait first. It then drops one `&` at a time, and tries `ByFromBytes` and `NotDecode`.
pub trait ByDefault<T> {
    /// Returns a function that decodes into the default value.
    fn disruptor_decoder(&self) -> Decoder<T>;
}

impl<T: Decode + Default> ByDefault<T> for &&Probe<T> {
    fn disruptor_decoder(&self) -> Decoder<T> {
        |bytes| {
            let mut value = T::default();
            value.decode(bytes).map(|()| value)
        }
    }
}

/// The method for a type that isn't `Default`.
pub trait ByFromBytes<T> {
    /// Returns `FromBytes::decode_new`, which needs no existing value to decode into.
    fn disruptor_decoder(&self) -> Decoder<T>
    where
        T: DecodesAlone,
    {
        T::decode_new
    }
}

impl<T: Stored> ByFromBytes<T> for &Probe<T> {}

/// The method for a type that can't be stored at all, which [`Stored`] reports.
pub trait NotDecode<T> {
    /// Never called. This is the fallback for a `T` that can't be stored, which is already a compile error.
    /// The method exists so that rustc doesn't also report a missing method.
    fn disruptor_decoder(&self) -> Decoder<T> {
        unreachable!("the declaration doesn't compile")
    }
}

impl<T> NotDecode<T> for Probe<T> {}

/// Decodes an input into the field of a generated event. If the field still holds an earlier input, that
/// value is overwritten, so that its buffers are reused. Otherwise `decode_new` creates the value.
///
/// # Errors
/// Returns the error of the decoder.
#[inline]
pub fn decode_input<D: Declaration>(
    field: &mut Option<D::Input>,
    bytes: &[u8],
    decode_new: Decoder<D::Input>,
) -> Decoded<()> {
    match field {
        Some(input) => input.decode(bytes),
        None => decode_new(bytes).map(|input| *field = Some(input)),
    }
}

/// Decodes a reply. `default` is the reply's default value, or `None` if its type lacks `Default`.
///
/// # Errors
/// Returns the error of the reply's [`Decode`].
pub fn decode_reply<D: Declaration>(default: Option<D::Reply>, bytes: &[u8]) -> Decoded<D::Reply> {
    // `decode` needs an existing value to overwrite. Without `default`, take the reply field of a new event.
    let mut reply = default.unwrap_or_else(|| D::reply(&mut D::event()).clone());
    reply.decode(bytes)?;
    Ok(reply)
}

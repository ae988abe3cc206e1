//! Encodes events to bytes and decodes them.

#[cfg(feature = "postcard")]
mod postcard;

use std::io;

use disruptor_runtime::BoxError;
use zerocopy::{Immutable, IntoBytes};

#[cfg(feature = "postcard")]
pub use self::postcard::{check_postcard, from_postcard, with_postcard, with_unchecked_postcard};
use crate::buffer::Buffer;

/// Receives an event's bytes, and appends them directly to the frame that will be written.
#[derive(Debug)]
pub struct Encoder<'a>(pub(crate) &'a mut Buffer);

impl Encoder<'_> {
    /// Appends these bytes.
    #[inline(always)]
    pub fn put(&mut self, bytes: &[u8]) {
        self.0.put(bytes);
    }
}

/// Encodes single events to bytes, outside of a journal. Its memory is reused for each event.
#[derive(Debug)]
pub struct EncodeBuffer(Buffer);

impl EncodeBuffer {
    /// Creates a buffer.
    #[must_use]
    #[expect(clippy::new_without_default, reason = "it reserves memory")]
    pub fn new() -> Self {
        Self(Buffer::new())
    }

    /// Returns the encoded event.
    ///
    /// # Errors
    /// The error of the event's [`Encode`].
    #[inline]
    pub fn encode(&mut self, event: &(impl Encode + ?Sized)) -> Result<&[u8], BoxError> {
        self.0.clear();
        event.encode(&mut Encoder(&mut self.0))?;
        Ok(&self.0)
    }
}

/// For serializers that write to an [`io::Write`]. It never fails.
impl io::Write for Encoder<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.put(bytes);
        Ok(bytes.len())
    }

    // Serializers write single bytes and short constants, which then need no call to `memcpy`.
    #[inline(always)]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.put(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Extend<u8> for Encoder<'_> {
    fn extend<T: IntoIterator<Item = u8>>(&mut self, bytes: T) {
        let mut bytes = bytes.into_iter();
        let mut chunk = [0; 64];
        loop {
            let length = chunk.iter_mut().zip(bytes.by_ref()).map(|(to, byte)| *to = byte).count();
            self.put(&chunk[..length]);
            if length < chunk.len() {
                return;
            }
        }
    }
}

/// An event that can be journaled. Within one build, equal events must encode to equal bytes: the journal
/// compares them when a shared ring redelivers an event.
///
/// ```
/// use disruptor_journal::{BoxError, Encode, Encoder};
///
/// struct Line { number: u64, text: String }
///
/// impl Encode for Line {
///     fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
///         into.put(&self.number.to_le_bytes());
///         into.put(self.text.as_bytes());
///         Ok(())
///     }
/// }
/// ```
///
/// For types that support [`zerocopy`], use [`plain`]; for types that support `serde`, use `with_postcard`
/// (feature `postcard`).
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be journaled",
    note = "implement `Encode` for it, or give the stage a function: `journal.stage_with(|event, into| …)`"
)]
pub trait Encode {
    /// Appends the event's bytes.
    ///
    /// # Errors
    /// Any error stops the pipeline.
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError>;
}

/// An event that can be replayed into the slot of a ring. The slot still holds an older event, whose buffers
/// can be reused.
pub trait Decode {
    /// Overwrites the whole event with these bytes.
    ///
    /// # Errors
    /// Any error ends the replay.
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError>;
}

/// A value that can be decoded without an existing value to overwrite. Both types in a `Result` need this
/// trait. So does a service's input or reply if it has no initial value.
pub trait FromBytes: Sized {
    /// Creates a value from the bytes that its [`Encode`] has written.
    ///
    /// # Errors
    /// If the bytes are not a valid value.
    fn decode_new(bytes: &[u8]) -> Result<Self, BoxError>;
}

fn decode_over<T: Decode>(mut value: T, bytes: &[u8]) -> Result<T, BoxError> {
    value.decode(bytes)?;
    Ok(value)
}

impl Encode for [u8] {
    #[inline(always)]
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        into.put(self);
        Ok(())
    }
}

impl<const N: usize> Encode for [u8; N] {
    #[inline(always)]
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        into.put(self);
        Ok(())
    }
}

impl<const N: usize> Decode for [u8; N] {
    #[inline(always)]
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        *self = bytes.try_into().map_err(|_| format!("{} bytes, where {N} are expected", bytes.len()))?;
        Ok(())
    }
}

impl<const N: usize> FromBytes for [u8; N] {
    fn decode_new(bytes: &[u8]) -> Result<Self, BoxError> {
        decode_over([0; N], bytes)
    }
}

impl Encode for Vec<u8> {
    #[inline(always)]
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        self.as_slice().encode(into)
    }
}

impl Decode for Vec<u8> {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        self.clear();
        self.extend_from_slice(bytes);
        Ok(())
    }
}

impl FromBytes for Vec<u8> {
    fn decode_new(bytes: &[u8]) -> Result<Self, BoxError> {
        Ok(bytes.to_vec())
    }
}

impl Encode for str {
    #[inline(always)]
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        self.as_bytes().encode(into)
    }
}

impl Encode for String {
    #[inline(always)]
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        self.as_bytes().encode(into)
    }
}

impl Decode for String {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        self.clear();
        self.push_str(str::from_utf8(bytes)?);
        Ok(())
    }
}

impl FromBytes for String {
    fn decode_new(bytes: &[u8]) -> Result<Self, BoxError> {
        decode_over(Self::new(), bytes)
    }
}

/// No bytes.
impl Encode for () {
    fn encode(&self, _: &mut Encoder<'_>) -> Result<(), BoxError> {
        Ok(())
    }
}

impl Decode for () {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        [0_u8; 0].decode(bytes)
    }
}

impl FromBytes for () {
    fn decode_new(bytes: &[u8]) -> Result<Self, BoxError> {
        ().decode(bytes)
    }
}

/// The byte `+` for `Ok` or `-` for `Err`, followed by the value.
impl<T: Encode, E: Encode> Encode for Result<T, E> {
    #[inline]
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        into.put(if self.is_ok() { b"+" } else { b"-" });
        match self {
            Ok(value) => value.encode(into),
            Err(error) => error.encode(into),
        }
    }
}

impl<T: FromBytes, E: FromBytes> Decode for Result<T, E> {
    fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        *self = Self::decode_new(bytes)?;
        Ok(())
    }
}

impl<T: FromBytes, E: FromBytes> FromBytes for Result<T, E> {
    fn decode_new(bytes: &[u8]) -> Result<Self, BoxError> {
        match bytes {
            [b'+', value @ ..] => T::decode_new(value).map(Ok),
            [b'-', error @ ..] => E::decode_new(error).map(Err),
            _ => Err("a `Result` must begin with `+` or `-`".into()),
        }
    }
}

impl<T: Encode + ?Sized> Encode for &T {
    #[inline(always)]
    fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
        (**self).encode(into)
    }
}

macro_rules! numbers {
    ($($number:ty)*) => {$(
        /// Little-endian.
        impl Encode for $number {
            #[inline(always)]
            fn encode(&self, into: &mut Encoder<'_>) -> Result<(), BoxError> {
                into.put(&self.to_le_bytes());
                Ok(())
            }
        }

        /// Little-endian.
        impl Decode for $number {
            #[inline(always)]
            fn decode(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
                let mut own = [0; size_of::<$number>()];
                own.decode(bytes)?;
                *self = Self::from_le_bytes(own);
                Ok(())
            }
        }

        /// Little-endian.
        impl FromBytes for $number {
            fn decode_new(bytes: &[u8]) -> Result<Self, BoxError> {
                decode_over(Self::default(), bytes)
            }
        }
    )*};
}

numbers!(u8 u16 u32 u64 u128 i8 i16 i32 i64 i128 f32 f64);

/// Encodes a value as its bytes in memory.
///
/// For types that derive zerocopy's `IntoBytes` and `Immutable`. Values are stored in native byte order. To
/// make the journal portable, use field types such as `zerocopy::little_endian::U64`.
///
/// # Errors
/// None.
#[inline(always)]
pub fn plain<T: IntoBytes + Immutable + ?Sized>(value: &T, into: &mut Encoder<'_>) -> Result<(), BoxError> {
    into.put(value.as_bytes());
    Ok(())
}

/// Decodes a value that [`plain`] has encoded.
///
/// # Errors
/// If the length is wrong or the bytes are not a valid value.
#[inline(always)]
pub fn from_plain<T: zerocopy::FromBytes>(value: &mut T, bytes: &[u8]) -> Result<(), BoxError> {
    *value = T::read_from_bytes(bytes)
        .map_err(|_| format!("{} bytes, where {} are expected", bytes.len(), size_of::<T>()))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded<T: Encode + ?Sized>(value: &T) -> Vec<u8> {
        let mut bytes = Buffer::new();
        value.encode(&mut Encoder(&mut bytes)).expect("it can be encoded");
        bytes.to_vec()
    }

    #[test]
    fn values_there_and_back() {
        let mut text = "old".to_owned();
        text.decode(&encoded("new")).expect("UTF-8");
        assert_eq!(text, "new");
        assert!(text.decode(b"\xff").is_err());
        let mut number = 0_u32;
        number.decode(&encoded(&0x0403_0201_u32)).expect("four bytes");
        assert_eq!((number, encoded(&number)), (0x0403_0201, vec![1, 2, 3, 4]));
        assert_eq!(number.decode(b"123").expect_err("three").to_string(), "3 bytes, where 4 are expected");
    }

    #[test]
    fn a_result_is_a_sign_and_its_value() {
        type Nested = Result<Result<(), u16>, String>;
        let mut reused: Nested = Ok(Err(9));
        for (value, bytes) in
            [(Ok(Ok(())), &b"++"[..]), (Err("no".to_owned()), b"-no"), (Ok(Err(0x0201)), b"+-\x01\x02")]
        {
            assert_eq!(encoded::<Nested>(&value), bytes);
            reused.decode(bytes).expect("a valid value");
            assert_eq!(reused, value);
        }
        for invalid in [&b""[..], b"no", b"+", b"++x", b"+-1", b"-\xff"] {
            assert!(Nested::decode_new(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn bytes_one_by_one_are_those_of_a_slice() {
        for length in [0, 1, 63, 64, 65, 128, 1000] {
            let expected: Vec<_> = (0..length).map(|number| (number % 251) as u8).collect();
            let mut bytes = Buffer::new();
            Encoder(&mut bytes).put(&[7]);
            Encoder(&mut bytes).extend(expected.iter().copied());
            assert!(bytes[0] == 7 && bytes[1..] == expected, "{length}");
        }
    }

    #[test]
    fn plain_values_there_and_back() {
        let value = [zerocopy::little_endian::U16::new(0x0201), 7.into()];
        let mut bytes = Buffer::new();
        plain(&value, &mut Encoder(&mut bytes)).expect("never fails");
        assert_eq!(*bytes, [1, 2, 7, 0]);
        let mut back = [zerocopy::little_endian::U16::ZERO; 2];
        from_plain(&mut back, &bytes).expect("four bytes");
        assert_eq!(back, value);
        assert!(from_plain(&mut back, &bytes[1..]).is_err());
    }
}

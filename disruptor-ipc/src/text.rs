//! Text and bytes of bounded length, stored inline in the event.

use std::fmt;
use std::ops::Deref;
use std::str;

use thiserror::Error;

use crate::{Shape, Shareable};

/// Up to `N` bytes, stored inline in the event.
///
/// ```
/// use disruptor_ipc::Bytes;
///
/// let mut payload = Bytes::<4>::new(b"abc").unwrap();
/// assert_eq!(&payload[..], b"abc");
/// assert!(payload.set(b"too long").is_err());
/// assert_eq!(payload.len(), 3);
/// ```
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Bytes<const N: usize> {
    /// Never more than `N`.
    length: u32,
    bytes: [u8; N],
}

/// Up to `N` bytes of UTF-8 text, stored inline in the event.
///
/// ```
/// use disruptor_ipc::Text;
///
/// let symbol = Text::<8>::new("EURUSD").unwrap();
/// assert!(symbol.starts_with("EUR"));
/// assert!(Text::<8>::new("much too long").is_err());
/// assert_eq!(&*Text::<4>::cut("über"), "übe");
/// ```
#[derive(Clone, Copy, Default, PartialEq, Eq)]
#[repr(transparent)]
pub struct Text<const N: usize>(Bytes<N>);

/// The text or the bytes are longer than the field. Nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("{length} bytes don't fit into a field of {most}: shorten them, or declare a longer field")]
pub struct TooLong {
    /// The number of bytes that were given.
    pub length: usize,
    /// The number of bytes that fit.
    pub most: usize,
}

impl<const N: usize> Bytes<N> {
    /// Copies these bytes.
    pub fn new(bytes: &[u8]) -> Result<Self, TooLong> {
        let mut new = Self::default();
        new.set(bytes)?;
        Ok(new)
    }

    /// Replaces the bytes.
    pub fn set(&mut self, bytes: &[u8]) -> Result<(), TooLong> {
        let too_long = TooLong { length: bytes.len(), most: N };
        let length = u32::try_from(bytes.len()).map_err(|_| too_long)?;
        self.bytes.get_mut(..bytes.len()).ok_or(too_long)?.copy_from_slice(bytes);
        self.length = length;
        Ok(())
    }
}

impl<const N: usize> Text<N> {
    /// Copies this text.
    pub fn new(text: &str) -> Result<Self, TooLong> {
        Bytes::new(text.as_bytes()).map(Self)
    }

    /// Copies as much of this text as fits.
    #[must_use]
    pub fn cut(text: &str) -> Self {
        Self::new(&text[..text.floor_char_boundary(N)]).unwrap_or_default()
    }

    /// Replaces the text.
    pub fn set(&mut self, text: &str) -> Result<(), TooLong> {
        self.0.set(text.as_bytes())
    }
}

impl<const N: usize> Deref for Bytes<N> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.bytes[..self.length as usize]
    }
}

impl<const N: usize> Deref for Text<N> {
    type Target = str;

    #[inline]
    fn deref(&self) -> &str {
        // SAFETY: the bytes are always copied from a `str`. If another process has left them half written,
        // `is_valid` checks them.
        unsafe { str::from_utf8_unchecked(&self.0) }
    }
}

impl<const N: usize> Default for Bytes<N> {
    fn default() -> Self {
        Self { length: 0, bytes: [0; N] }
    }
}

impl<const N: usize> fmt::Debug for Bytes<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

impl<const N: usize> fmt::Debug for Text<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

impl<const N: usize> fmt::Display for Text<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&**self, f)
    }
}

impl<const N: usize> PartialEq for Bytes<N> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl<const N: usize> Eq for Bytes<N> {}

impl<const N: usize> PartialEq<str> for Text<N> {
    fn eq(&self, other: &str) -> bool {
        **self == *other
    }
}

// SAFETY: it has no pointer. Its bytes are a valid value if the length doesn't exceed `N`.
unsafe impl<const N: usize> Shareable for Bytes<N> {
    fn takes_any_bits(_: Option<&str>) -> bool {
        false
    }

    fn describe(shape: &mut Shape, name: &str, at: usize) {
        shape.add::<Self>(name, &format!("Bytes<{N}>"), at);
    }

    unsafe fn is_valid(place: *const Self) -> bool {
        // SAFETY: the caller guarantees that the bytes are readable, and every bit pattern is a valid number.
        unsafe { (&raw const (*place).length).read() as usize <= N }
    }
}

// SAFETY: the same as for `Bytes`, and the bytes must be UTF-8.
unsafe impl<const N: usize> Shareable for Text<N> {
    fn takes_any_bits(_: Option<&str>) -> bool {
        false
    }

    fn describe(shape: &mut Shape, name: &str, at: usize) {
        shape.add::<Self>(name, &format!("Text<{N}>"), at);
    }

    unsafe fn is_valid(place: *const Self) -> bool {
        // SAFETY: the caller guarantees that the bytes are readable, and they are a valid `Bytes` once they
        // have been checked.
        unsafe {
            Bytes::is_valid(place.cast::<Bytes<N>>()) && str::from_utf8(&*place.cast::<Bytes<N>>()).is_ok()
        }
    }
}

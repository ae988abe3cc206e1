//! Postcard as a stored format.

use std::io::Write;

use disruptor_journal::BoxError;
use postcard::de_flavors::{Flavor, Slice};
use postcard::{Deserializer, Error};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::fingerprint::Refusal;
use super::trace::describe;
use super::{Format, MODE, Mode, Trace};

const FIX: &str = "the binary format stores no names or types, so remove serde's `tag`, `untagged`, \
                   `flatten` and `skip_serializing_if` and any `serde_json::Value`, or use JSON";

/// How much stack the check may use below the first byte that it reads. Rust's threads have 2 MiB.
const MAX_STACK_BYTES: usize = 1 << 20;

/// The format of `stored_as_binary!` and `state_as_binary!`.
#[derive(Debug)]
#[non_exhaustive]
pub struct Binary;

impl Binary {
    /// Like [`Format::read`], for bytes from a client, which may be nested deeply enough to overflow the stack.
    ///
    /// # Errors
    /// Fails unless the bytes are exactly one value.
    pub fn read_untrusted<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
        super::checked(|| Self::read(bytes))
    }
}

impl Format for Binary {
    const IS_HUMAN_READABLE: bool = false;

    fn write<T: Serialize>(value: &T, into: impl Write) -> Result<(), BoxError> {
        postcard::to_io(value, into).map(drop).map_err(|error| match error {
            Error::SerializeSeqLengthUnknown => {
                format!("a map or sequence has no known length: {FIX}").into()
            }
            error => error.into(),
        })
    }

    fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
        // What is already stored has passed the check, and must load in a build with larger stack frames too.
        let max_stack_bytes = if MODE.get() == Mode::Checked { MAX_STACK_BYTES } else { usize::MAX };
        let mut is_too_deep = false;
        let source =
            Shallow { bytes: Slice::new(bytes), base: None, max_stack_bytes, is_too_deep: &mut is_too_deep };
        let mut deserializer = Deserializer::from_flavor(source);
        let value = T::deserialize(&mut deserializer);
        match (deserializer.finalize()?.len(), value) {
            _ if is_too_deep => Err(Refusal::TooDeep.into()),
            (_, Err(error)) => Err(error.into()),
            (0, Ok(value)) => Ok(value),
            (rest, Ok(_)) => Err(format!("{rest} bytes follow the value").into()),
        }
    }

    fn layout<T: DeserializeOwned>() -> Option<crate::contract::Layout> {
        Some(crate::contract::Layout::of::<T>())
    }

    fn explain(written: &Trace, read: Result<&Trace, &str>) -> String {
        match read {
            Ok(read) => {
                format!(
                    "{} would read back as a different value: {FIX}",
                    describe(written.difference(read).0)
                )
            }
            Err(error) => format!("it wouldn't read back ({error}): {FIX}"),
        }
    }
}

/// Ends the input before deeply nested bytes overflow the stack, because postcard has no depth limit. Every
/// level of a recursive type pops a byte: a variant, a length or an option's tag.
struct Shallow<'a> {
    bytes: Slice<'a>,
    /// The stack's address at the first byte.
    base: Option<usize>,
    max_stack_bytes: usize,
    is_too_deep: &'a mut bool,
}

impl<'a> Flavor<'a> for Shallow<'a> {
    type Remainder = &'a [u8];
    type Source = &'a [u8];

    #[inline]
    fn pop(&mut self) -> postcard::Result<u8> {
        let local = 0_u8;
        let here = (&raw const local).addr();
        if self.base.get_or_insert(here).abs_diff(here) > self.max_stack_bytes {
            *self.is_too_deep = true;
            return Err(Error::DeserializeUnexpectedEnd);
        }
        self.bytes.pop()
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        self.bytes.size_hint()
    }

    #[inline]
    fn try_take_n(&mut self, count: usize) -> postcard::Result<&'a [u8]> {
        self.bytes.try_take_n(count)
    }

    fn finalize(self) -> postcard::Result<&'a [u8]> {
        self.bytes.finalize()
    }
}

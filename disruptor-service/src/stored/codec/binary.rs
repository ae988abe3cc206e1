//! Postcard as a stored format.

use std::any::type_name;
use std::cell::Cell;
use std::convert::Infallible;
use std::io::{self, Write};

use disruptor_journal::{BoxError, Encode, EncodeBuffer};
use postcard::de_flavors::{Flavor, Slice};
use postcard::{DecodeError, Deserializer, DeserializerError, SerializerError, UnexpectedEnd, ser_flavors};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::counted::Counted;
use super::fingerprint::Refusal;
use super::trace::name_in_message;
use super::{
    Format, HAS_WRITTEN_JSON, LAST_UNCHECKED_BINARY, MODE, Mode, Trace, encode_and_check_reply,
    with_read_back,
};
use crate::base::sync::catch_panic;

const FIX: &str = "the binary format stores no names or types, so remove serde's `tag`, `untagged`, \
                   `flatten` and `skip…`, and types that read any value, such as `serde_json::Value` or a \
                   decimal without `with`, or use JSON";

/// How much stack the check may use below the first byte that it reads. Rust's threads have 2 MiB.
const MAX_STACK_BYTES: usize = 1 << 20;

/// How many elements and fields a client's input may have. Only those without any data can exceed this.
const MAX_ELEMENTS_PER_BYTE: usize = 128;
const MIN_ELEMENTS: usize = 1 << 16;

/// The format of `stored_as_binary!` and `state_as_binary!`.
#[derive(Debug)]
#[non_exhaustive]
pub struct Binary;

impl Binary {
    /// Decodes one value from a client's bytes. Such bytes may be nested deeply enough to overflow the stack,
    /// or may claim an endless sequence. So this limits both the stack and the number of elements.
    ///
    /// # Errors
    /// Fails unless the bytes are exactly one value.
    pub fn read_untrusted<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
        // Elements without data, such as `()`, take no bytes, so the input's size doesn't limit their number.
        let max_elements = bytes.len().saturating_mul(MAX_ELEMENTS_PER_BYTE).max(MIN_ELEMENTS);
        let elements_left = Cell::new(max_elements);
        let read =
            read_with(bytes, MAX_STACK_BYTES, |from| T::deserialize(Counted::new(from, &elements_left)));
        // `Counted` counts down for each element, and fails at 0. Postcard drops the text of that error, so
        // it is replaced here.
        if elements_left.get() == 0 {
            Err("a sequence has too many elements without data".into())
        } else {
            read
        }
    }

    /// Runs `encode`, and fails if it writes JSON. Use this for a value that travels as postcard. `encode`
    /// must write the value in its type's stored format, and check that the value reads back.
    ///
    /// # Errors
    /// Fails if the stored format is JSON, because a value that reads back from JSON may not do so from
    /// postcard. For example, postcard confuses an enum's variants if one of them has `#[serde(skip)]`.
    #[inline]
    pub fn refusing_json<T>(encode: impl FnOnce() -> T) -> Result<T, &'static str> {
        HAS_WRITTEN_JSON.set(false);
        let encoded = encode();
        if HAS_WRITTEN_JSON.get() {
            return Err(
                "its type has `stored_as_json!`: call without `binary()`, or use `stored_as_binary!`",
            );
        }
        Ok(encoded)
    }

    /// Returns true if the value's own type has `stored_as_binary!(unchecked: …)`.
    ///
    /// The postcard bytes that a client has sent for such a value can then be logged as they are.
    pub fn is_stored_unchecked<T: Encode>(value: &T) -> bool {
        // The unchecked type must be `T` itself, and not just the type of one of the value's fields. The
        // `encode` of an unchecked type writes its name to this thread-local, because the `Encode` trait has
        // no other way to report it.
        LAST_UNCHECKED_BINARY.set("");
        // Only that name matters, so ignore the bytes, an error and a panic.
        let _ = catch_panic(|| with_read_back(|| EncodeBuffer::new().encode(value).is_ok()));
        LAST_UNCHECKED_BINARY.get() == type_name::<T>()
    }

    /// Checks a reply before it travels in this format.
    ///
    /// # Errors
    /// Fails if it wouldn't read back the same, or as [`refusing_json`](Self::refusing_json) does.
    #[inline]
    pub fn check_reply(buffer: &mut EncodeBuffer, reply: &impl Encode) -> Result<(), BoxError> {
        Self::refusing_json(|| encode_and_check_reply(buffer, reply))??;
        Ok(())
    }
}

/// Runs `read` on the bytes. Fails if it needs more than `max_stack_bytes` of stack, or leaves bytes unread.
#[inline]
fn read_with<T>(
    bytes: &[u8],
    max_stack_bytes: usize,
    read: impl for<'a> FnOnce(
        &mut Deserializer<'a, Shallow<'a>>,
    ) -> Result<T, DeserializerError<UnexpectedEnd, Infallible>>,
) -> Result<T, BoxError> {
    // `Shallow` supplies the bytes. At the stack's limit, it sets this flag and ends the input.
    let mut is_too_deep = false;
    let source =
        Shallow { bytes: Slice::new(bytes), base: None, max_stack_bytes, is_too_deep: &mut is_too_deep };
    let mut deserializer = Deserializer::from_flavor(source);
    let value = read(&mut deserializer);
    let unread_bytes = deserializer.finalize()?.len();
    // Check this first, because `read` reports the stack limit as an unexpected end of the input.
    if is_too_deep {
        return Err(Refusal::TooDeep.into());
    }
    let value = value.map_err(|error| match error {
        DeserializerError::Decode(DecodeError::Pop(_)) => {
            BoxError::from("the bytes end before the value does")
        }
        error => error.into(),
    })?;
    if unread_bytes > 0 {
        return Err(format!("{unread_bytes} bytes follow the value").into());
    }
    Ok(value)
}

impl Format for Binary {
    const IS_HUMAN_READABLE: bool = false;

    fn write<T: Serialize>(value: &T, into: impl Write) -> Result<(), BoxError> {
        postcard::serialize_with_flavor(value, Written(into)).map_err(|error| match error {
            SerializerError::SeqLengthUnknown => {
                format!("a map or sequence has no known length: {FIX}").into()
            }
            error => error.into(),
        })
    }

    fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
        // Limit the stack only while a new value is being read back. A stored value has passed that check,
        // and must also load in a build with larger stack frames.
        let max_stack_bytes = if MODE.get() == Mode::Checked { MAX_STACK_BYTES } else { usize::MAX };
        read_with(bytes, max_stack_bytes, |from| T::deserialize(from))
    }

    fn explain(written: &Trace, read: Result<&Trace, &str>) -> String {
        match read {
            Ok(read) => {
                format!(
                    "{} would read back as a different value: {FIX}",
                    name_in_message(written.deepest_difference(read).path)
                )
            }
            Err(error) => format!("it wouldn't read back ({error}): {FIX}"),
        }
    }
}

struct Written<W>(W);

impl<W: Write> ser_flavors::Flavor for Written<W> {
    type Output = ();
    type PushError = io::Error;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> io::Result<()> {
        self.0.write_all(&[byte])
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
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
    type PopError = UnexpectedEnd;
    type FinalizeError = Infallible;

    #[inline]
    fn pop(&mut self) -> Result<u8, UnexpectedEnd> {
        let local = 0_u8;
        let here = (&raw const local).addr();
        let base = *self.base.get_or_insert(here);
        if base.abs_diff(here) > self.max_stack_bytes {
            *self.is_too_deep = true;
            return Err(UnexpectedEnd);
        }
        self.bytes.pop()
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        self.bytes.size_hint()
    }

    #[inline]
    fn try_take_n(&mut self, count: usize) -> Result<&'a [u8], UnexpectedEnd> {
        self.bytes.try_take_n(count)
    }

    fn finalize(self) -> Result<&'a [u8], Infallible> {
        self.bytes.finalize()
    }
}

//! The stored formats of inputs, replies, outputs and states, and the check that a value reads back the same.
//!
//! The check decodes the bytes that were just written, and compares the fingerprints of the two values. A
//! type can opt out of it with `unchecked:` in its macro. A thread-local `Mode` turns the check on for the
//! generated `Encode` and `State::save` implementations.
//!
//! | module | contents |
//! |---|---|
//! | `macros` | what users write |
//! | `json`, `binary` | the two formats |
//! | `counted` | limits the elements of a client's binary input |
//! | `fingerprint`, `trace` | compares two values, and finds the field in which they differ |
//! | `input` | checks an input before it is logged, and compares two inputs |

mod binary;
mod counted;
mod fingerprint;
mod input;
mod json;
mod macros;
mod trace;

use std::any::type_name;
use std::cell::Cell;
use std::io::Write;

use disruptor_journal::{BoxError, Encode, EncodeBuffer, Encoder};
use disruptor_shape::{Mismatch, Shape};
use fingerprint::Walk;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::base::sync::catch_panic;

pub use binary::Binary;
pub(crate) use input::{InputChecker, encode_input, is_same_input, rewrite_input};
pub use json::Json;
pub use trace::Trace;

/// A thread keeps a buffer of up to this size for its next check.
const MAX_KEPT_BUFFER_BYTES: usize = 64 << 10;

/// A stored format for types that implement serde's traits.
pub trait Format {
    /// What the format's serializer returns from `is_human_readable`.
    const IS_HUMAN_READABLE: bool;

    /// Appends the value's bytes.
    fn write<T: Serialize>(value: &T, into: impl Write) -> Result<(), BoxError>;

    /// Decodes exactly one value.
    fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError>;

    /// Says why a value doesn't read back, and how to fix that. `read` is the result of decoding it.
    fn explain(written: &Trace, read: Result<&Trace, &str>) -> String;
}

/// What the generated `Encode` and `State::save` implementations do on this thread.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// They only write the value.
    Plain,
    /// They write the value, and fail unless it reads back the same. `Binary::read` limits its stack.
    Checked,
    /// `encode` writes a fingerprint instead of the value, so that equal values give equal bytes.
    Fingerprint,
}

thread_local! {
    static MODE: Cell<Mode> = const { Cell::new(Mode::Plain) };
    /// The name of the type whose `encode` has most recently passed the check. `input` reads it.
    static LAST_CHECKED_TYPE: Cell<&'static str> = const { Cell::new("") };
    /// The name of the type with `stored_as_binary!(unchecked: …)` that has most recently skipped the check.
    /// `binary` reads it.
    static LAST_UNCHECKED_BINARY: Cell<&'static str> = const { Cell::new("") };
    /// Set by each generated `encode` that writes JSON. [`Binary::refusing_json`] reads it.
    static HAS_WRITTEN_JSON: Cell<bool> = const { Cell::new(false) };
    /// True while a simulation runs, which also checks the types that have opted out.
    static CHECKS_ALL_TYPES: Cell<bool> = const { Cell::new(false) };
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Runs `encode` with the read-back check turned on. The check makes the macro-generated `Encode` and
/// `State::save` implementations fail for a value that wouldn't read back the same. It doesn't change the
/// bytes that they write.
#[inline]
pub(crate) fn with_read_back<T>(encode: impl FnOnce() -> T) -> T {
    in_mode(Mode::Checked, encode)
}

/// Runs `decode` with a limit on the stack that reading a deeply nested binary value may use.
#[inline]
fn with_stack_limit<T>(decode: impl FnOnce() -> T) -> T {
    in_mode(Mode::Checked, decode)
}

/// Runs a closure in this mode, and restores the previous mode even after a panic.
#[inline]
fn in_mode<T>(mode: Mode, run: impl FnOnce() -> T) -> T {
    struct Restore(Mode);

    impl Drop for Restore {
        #[inline]
        fn drop(&mut self) {
            MODE.set(self.0);
        }
    }

    let _restore = Restore(MODE.replace(mode));
    run()
}

/// While `simulate` runs, [`with_read_back`] also applies to the types that have opted out.
pub(crate) fn checking_all_types<T>(simulate: impl FnOnce() -> T) -> T {
    struct Restore(bool);

    impl Drop for Restore {
        fn drop(&mut self) {
            CHECKS_ALL_TYPES.set(self.0);
        }
    }

    let _restore = Restore(CHECKS_ALL_TYPES.replace(true));
    simulate()
}

/// Notes that JSON was written, if `F` is that format. It is the only human-readable one.
#[inline]
fn note_if_json<F: Format>() {
    if F::IS_HUMAN_READABLE {
        HAS_WRITTEN_JSON.set(true);
    }
}

/// Implements `Encode::encode` for a type that has opted out of the check that its values read back the same.
#[inline]
pub fn encode_unchecked<F: Format, T: Serialize + DeserializeOwned>(
    value: &T,
    into: &mut Encoder<'_>,
) -> Result<(), BoxError> {
    // The opt-out matters only in `Mode::Checked`. A simulation overrides it with `CHECKS_ALL_TYPES`.
    let skips_check = MODE.get() == Mode::Checked && !CHECKS_ALL_TYPES.get();
    if !skips_check {
        return encode::<F, T>(value, into);
    }
    note_if_json::<F>();
    if !F::IS_HUMAN_READABLE {
        // Leave the type's name for `Binary::is_stored_unchecked`, which detects the opt-out that way.
        LAST_UNCHECKED_BINARY.set(type_name::<T>());
    }
    F::write(value, into)
}

/// Implements `Encode::encode`, in the mode that is set for this thread.
#[inline]
pub fn encode<F: Format, T: Serialize + DeserializeOwned>(
    value: &T,
    into: &mut Encoder<'_>,
) -> Result<(), BoxError> {
    match MODE.get() {
        Mode::Plain => F::write(value, into),
        Mode::Checked => encode_with_check::<F, T>(value, into),
        Mode::Fingerprint => {
            // Write a hash of the value, so that two inputs can be compared. `[1, 2]` and `[2, 1]` are
            // different inputs, but would get the same hash without `keeping_order`.
            into.put(&Walk::new(F::IS_HUMAN_READABLE).keeping_order().fingerprint(value)?.to_le_bytes());
            Ok(())
        }
    }
}

/// Encodes a value, and fails unless it would read back the same.
#[inline]
fn encode_with_check<F: Format, T: Serialize + DeserializeOwned>(
    value: &T,
    into: &mut Encoder<'_>,
) -> Result<(), BoxError> {
    note_if_json::<F>();
    // The bytes must be read back, but `into` is write-only. So write them to a reusable buffer first.
    let mut buffer = BUFFER.take();
    buffer.clear();
    write_checked::<F, T>(value, &mut buffer)?;
    into.put(&buffer);
    if buffer.capacity() <= MAX_KEPT_BUFFER_BYTES {
        BUFFER.set(buffer);
    }
    // `InputChecker::encode` reads this name, to learn that the check has covered the whole input.
    LAST_CHECKED_TYPE.set(type_name::<T>());
    Ok(())
}

/// Encodes a reply. Fails if the encoder fails or panics.
#[inline(always)]
pub(crate) fn encode_reply<'b>(
    buffer: &'b mut EncodeBuffer,
    reply: &impl Encode,
) -> Result<&'b [u8], String> {
    let encoded = catch_panic(move || buffer.encode(reply))?;
    encoded.map_err(|error| error.to_string())
}

/// Like `encode_reply`, but also fails unless the reply would read back the same.
#[inline(always)]
pub(crate) fn encode_and_check_reply<'b>(
    buffer: &'b mut EncodeBuffer,
    reply: &impl Encode,
) -> Result<&'b [u8], String> {
    let encoded = catch_panic(move || with_read_back(|| buffer.encode(reply)))?;
    encoded.map_err(|error| error.to_string())
}

/// Implements [`Shaped::check_binary`](super::contract::Shaped::check_binary).
pub fn check_binary<F: Format, T: Serialize + DeserializeOwned>(
    stored: &[u8],
    reader: &Shape,
) -> Result<(), Mismatch> {
    if F::IS_HUMAN_READABLE {
        return Ok(());
    }
    reader.check_binary(&F::read::<T>(stored).map_err(serde::ser::Error::custom)?)
}

/// Implements [`Shaped::ignored_field`](super::contract::Shaped::ignored_field).
#[inline]
pub fn ignored_field<F: Format, T: Serialize + DeserializeOwned>(
    sent: &[u8],
    stored: &[u8],
) -> Option<String> {
    let find =
        |kept| disruptor_shape::ignored_field(sent, kept, &|it| Json::read::<T>(it).is_ok(), &|_, _| false);
    if F::IS_HUMAN_READABLE {
        find(stored)
    } else {
        find(&serde_json::to_vec(&F::read::<T>(stored).ok()?).ok()?)
    }
}

/// Implements `State::save`.
pub fn save<F: Format, T: Serialize + DeserializeOwned>(
    value: &T,
    into: &mut Vec<u8>,
) -> Result<(), BoxError> {
    if MODE.get() == Mode::Checked { write_checked::<F, T>(value, into) } else { F::write(value, into) }
}

/// Appends the value's bytes, and fails unless they decode to a value with the same fingerprint.
fn write_checked<F: Format, T: Serialize + DeserializeOwned>(
    value: &T,
    into: &mut Vec<u8>,
) -> Result<(), BoxError> {
    // Take the fingerprint first. It fails for a value that is nested too deeply, which could otherwise
    // overflow the stack when it is written or read back.
    let fingerprint = Walk::new(F::IS_HUMAN_READABLE).fingerprint(value)?;
    let start = into.len();
    F::write(value, &mut *into)?;
    let read_result =
        catch_panic(|| F::read::<T>(&into[start..])).map_err(|panicked| format!("its decoder {panicked}"))?;
    match &read_result {
        Ok(copy) if Walk::new(F::IS_HUMAN_READABLE).fingerprint(copy)? == fingerprint => Ok(()),
        _ => Err(explain::<F, T>(value, read_result)),
    }
}

/// Builds the error for a value that doesn't read back the same. `read` is the result of decoding the bytes
/// of `written`.
#[cold]
fn explain<F: Format, T: Serialize>(written: &T, read: Result<T, BoxError>) -> BoxError {
    let trace = |value: &T| Walk::new(F::IS_HUMAN_READABLE).trace(value);
    let read = read.as_ref().map(trace).map_err(ToString::to_string);
    F::explain(&trace(written), read.as_ref().map_err(String::as_str)).into()
}

#[cfg(test)]
mod tests;

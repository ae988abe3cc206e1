//! Checks an input before it is logged. In the log, an input that can't be decoded would stop the service for
//! all callers, and again at every start.

use std::any::{TypeId, type_name};
use std::fmt::Display;

use disruptor_journal::{BoxError, EncodeBuffer};

use super::{LAST_CHECKED_TYPE, Mode, in_mode, with_read_back, with_stack_limit};
use crate::base::declaration::Declaration;
use crate::base::sync::catch_panic;

/// Encodes an input, or says why it can't be stored.
pub(crate) fn encode_input<'b, D: Declaration>(
    buffer: &'b mut EncodeBuffer,
    input: &D::Input,
) -> Result<&'b [u8], String> {
    InputChecker::<D>::new().encode(buffer, input)
}

/// Whether this build decodes both byte strings to the same input. The order of the items in maps and hash
/// sets doesn't matter.
pub(crate) fn is_same_input<D: Declaration>(one: &[u8], other: &[u8]) -> bool {
    if one == other {
        return true;
    }
    let compare = || {
        let Some(fingerprint) = fingerprint_of::<D>(one) else { return false };
        fingerprint_of::<D>(other) == Some(fingerprint)
    };
    // If a decoder or an encoder panics, the inputs count as different.
    catch_panic(compare).unwrap_or(false)
}

/// Decodes an input, and returns its fingerprint: bytes that are equal for equal inputs, whatever the order
/// in their maps and hash sets. Returns `None` if decoding or encoding fails.
fn fingerprint_of<D: Declaration>(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut checker = InputChecker::<D>::new();
    let mut buffer = EncodeBuffer::new();
    let input = with_stack_limit(|| checker.decode(bytes)).ok()?;
    // In this mode, the generated `encode` writes the fingerprint instead of the value.
    in_mode(Mode::Fingerprint, || buffer.encode(input).map(<[u8]>::to_vec)).ok()
}

/// Decodes an input, and encodes it again.
pub(crate) fn rewrite_input<D: Declaration>(bytes: &[u8]) -> Option<Vec<u8>> {
    EncodeBuffer::new().encode(InputChecker::<D>::new().decode(bytes).ok()?).ok().map(<[u8]>::to_vec)
}

/// Checks that inputs can be decoded. It decodes them all into one scratch event, which it creates on first
/// use.
pub(crate) struct InputChecker<D: Declaration> {
    scratch: Option<D::Event>,
}

impl<D: Declaration> InputChecker<D> {
    pub(crate) fn new() -> Self {
        Self { scratch: None }
    }

    /// Encodes an input, and makes sure that the bytes can be decoded again. Otherwise says why the input
    /// can't be stored.
    #[inline]
    pub(crate) fn encode<'b>(
        &mut self,
        buffer: &'b mut EncodeBuffer,
        input: &D::Input,
    ) -> Result<&'b [u8], String> {
        if always_reads_back::<D::Input>() {
            return buffer.encode(input).map_err(refuse);
        }
        let Encoded { bytes, is_known_to_decode } = encode_checked::<D>(buffer, input)?;
        if !is_known_to_decode {
            self.check(bytes)?;
        }
        Ok(bytes)
    }

    /// Checks that the bytes decode as an input.
    pub(crate) fn check(&mut self, bytes: &[u8]) -> Result<(), String> {
        // Any bytes are a valid `Vec<u8>`.
        if TypeId::of::<D::Input>() == TypeId::of::<Vec<u8>>() {
            return Ok(());
        }
        match catch_panic(|| with_stack_limit(|| self.decode(bytes).map(drop))) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(refuse(format_args!("its `Decode` rejects its bytes: {error}"))),
            Err(panicked) => Err(refuse(format_args!("its decoder {panicked}"))),
        }
    }

    fn decode(&mut self, bytes: &[u8]) -> Result<&D::Input, BoxError> {
        let event = self.scratch.get_or_insert_with(D::event);
        D::decode_input(event, bytes)?;
        Ok(D::input(event))
    }
}

/// The bytes of an input.
struct Encoded<'b> {
    bytes: &'b [u8],
    /// Whether the input's `encode` has already checked that the bytes decode.
    is_known_to_decode: bool,
}

/// Encodes an input. If the encoder fails or panics, the error says why the input can't be stored.
///
/// The result's `is_known_to_decode` is true if `encode` has checked that the bytes read back as the same
/// value. A macro-generated `encode` can make that check, but a hand-written one doesn't.
#[inline]
fn encode_checked<'b, D: Declaration>(
    buffer: &'b mut EncodeBuffer,
    input: &D::Input,
) -> Result<Encoded<'b>, String> {
    // After a successful check, `encode` stores its type's name in this thread-local. Clear any earlier name.
    LAST_CHECKED_TYPE.set("");
    let bytes = match catch_panic(|| with_read_back(|| buffer.encode(input))) {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(error)) => return Err(refuse(error)),
        Err(panicked) => return Err(refuse(format_args!("its encoder {panicked}"))),
    };
    // Another type's name means that only a field of the input was checked. An empty name means that nothing
    // was checked.
    let is_known_to_decode = LAST_CHECKED_TYPE.get() == type_name::<D::Input>();
    Ok(Encoded { bytes, is_known_to_decode })
}

/// Whether `T` is one of the types whose encoding `disruptor_journal` implements. Every value of these types
/// can be decoded again, so it needs no check.
#[inline]
fn always_reads_back<T: 'static>() -> bool {
    macro_rules! is_one_of {
        ($($type:ty),*) => { $(TypeId::of::<T>() == TypeId::of::<$type>())||* };
    }
    // Byte arrays are recognized by their name, because each length has its own `TypeId`.
    is_one_of!(Vec<u8>, String, u8, u16, u32, u64, u128, i8, i16, i32, i64, i128, f32, f64)
        || type_name::<T>().starts_with("[u8; ")
}

#[cold]
fn refuse(reason: impl Display) -> String {
    format!("the input can't be stored: {reason}")
}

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
    let compare = || fingerprint_of::<D>(one).is_some_and(|own| fingerprint_of::<D>(other) == Some(own));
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
        // After a successful check, `encode` leaves its type's name here.
        LAST_CHECKED_TYPE.set("");
        let encoded = catch_panic(|| with_read_back(|| buffer.encode(input)));
        let bytes =
            encoded.map_err(|panicked| refuse(format_args!("its encoder {panicked}")))?.map_err(refuse)?;
        // The bytes are known to decode only if the input's own type was read back, and not just a field's.
        if LAST_CHECKED_TYPE.get() != type_name::<D::Input>() {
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

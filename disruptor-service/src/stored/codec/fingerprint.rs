//! A hash of a value's structure, as its `Serialize` shows it. It compares values that have no `PartialEq`.
//!
//! Unlike JSON, the hash tells `Some(None)` from `None`, and a `u32` from a `u64`. It is never stored.
//!
//! If a value doesn't read back the same, a second pass records a trace, from which the error message is
//! built. A trace doesn't affect the hash.

use std::any::type_name;
use std::fmt::{self, Display, Write};
use std::hash::Hasher;

use serde::ser::{self, Serialize, Serializer};
use twox_hash::XxHash64;

use super::trace::{Field, Trace};

/// How deeply structs, enums and collections may nest. `serde_json` decodes no more than this.
const MAX_DEPTH: usize = 127;

/// The same limit if options and newtypes count too. A type can recurse through those alone.
const MAX_TOTAL_DEPTH: usize = 4 * (MAX_DEPTH + 1);

const MAX_SHORT_TEXT_BYTES: usize = 16;

/// Why a value has no fingerprint.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error(
        "it is nested too deeply to read back (the limit is {MAX_DEPTH} levels): store a flat list instead"
    )]
    TooDeep,
    #[error("{0}")]
    Custom(Box<str>),
}

impl ser::Error for Refusal {
    fn custom<T: Display>(message: T) -> Self {
        Self::Custom(message.to_string().into())
    }
}

type Hashed = Result<u64, Refusal>;

/// The types of serde's data model.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Bool,
    Signed,
    Unsigned,
    Float,
    Char,
    Text,
    Bytes,
    None,
    Some,
    Unit,
    Newtype,
    Sequence,
    Tuple,
    Map,
    Struct,
    Variant,
}

/// Adds a value to a hash, with the finalizer of SplitMix64. The results are random enough to be summed.
#[inline]
fn mix(hash: u64, value: u64) -> u64 {
    let mixed = hash.wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(31) ^ value;
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

/// Hashes a text together with its kind. Most texts are short, and take only a few inlined steps. That lets
/// the compiler hash the short names of types and fields at compile time.
#[inline(always)]
fn hash_text(kind: Kind, text: &str) -> u64 {
    if text.len() > MAX_SHORT_TEXT_BYTES {
        return XxHash64::oneshot(kind as u64, text.as_bytes());
    }
    let bytes = text.as_bytes();
    let kind_and_length = kind as u64 | (text.len() as u64) << 8;
    match (bytes.first_chunk::<8>(), bytes.last_chunk::<8>()) {
        // 8 to 16 bytes: the first 8 and the last 8 cover them all.
        (Some(start), Some(end)) => {
            mix(mix(kind_and_length, u64::from_le_bytes(*start)), u64::from_le_bytes(*end))
        }
        // Up to 7 bytes.
        _ => mix(kind_and_length, pack(bytes)),
    }
}

/// Packs fewer than 8 bytes into a number. Different bytes of the same length give different numbers.
#[inline(always)]
fn pack(bytes: &[u8]) -> u64 {
    match (bytes.first_chunk::<4>(), bytes.last_chunk::<4>()) {
        // 4 to 7 bytes: the first 4 and the last 4 cover them all.
        (Some(start), Some(end)) => {
            u64::from(u32::from_le_bytes(*start)) << 32 | u64::from(u32::from_le_bytes(*end))
        }
        // Up to 3 bytes.
        _ => bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    }
}

/// Whether this is the name of a `HashSet` from any library, or of an iterator over the standard one, such as
/// `std::collections::hash::set::Iter`.
fn is_hash_set(type_name: &str) -> bool {
    let before_generics = type_name.split('<').next().unwrap_or_default();
    // `[HashSet<T>]` is a slice of sets, and not a set itself.
    if before_generics.contains('[') {
        return false;
    }
    before_generics.ends_with("HashSet") || before_generics.contains("::hash::set::")
}

/// One pass over a value.
#[derive(Default)]
pub(super) struct Walk {
    is_human_readable: bool,
    keeps_order: bool,
    /// The type of the value that is being visited.
    type_name: &'static str,
    /// The number of structs, enums and collections around the current value.
    container_depth: usize,
    /// The nesting of the current value if options and newtypes count too.
    total_depth: usize,
    /// True if the most recent primitive was a number or a `bool`. It shows the type of a map's keys.
    saw_number_or_bool: bool,
    trace: Option<Box<Trace>>,
}

impl Walk {
    #[inline]
    pub(super) fn new(is_human_readable: bool) -> Self {
        Self { is_human_readable, ..Self::default() }
    }

    /// Makes the order of sequences count, unless the name of their type shows that they are hash sets.
    pub(super) fn keeping_order(self) -> Self {
        Self { keeps_order: true, ..self }
    }

    /// Returns the value's hash, which ignores the order of a map's entries.
    ///
    /// To serde, a `HashSet` is a sequence like a `Vec`. So the order within every sequence is ignored too,
    /// unless `keeping_order` was called.
    #[inline(always)]
    pub(super) fn fingerprint(mut self, value: &impl Serialize) -> Hashed {
        self.hash_nested(None, value)
    }

    /// Returns a hash and other facts for each field of `value`. An error message uses them to name a field
    /// that has changed after encoding and decoding.
    pub(super) fn trace(mut self, value: &impl Serialize) -> Trace {
        self.trace = Some(Box::default());
        // This fills `self.trace`. If serializing fails, the trace has the fields up to that point.
        drop(self.hash_nested(None, value));
        *self.trace.unwrap_or_default()
    }

    /// Hashes a nested value. `step` extends the path in the trace: it is a field's name, or `[]` for an
    /// element. It is `None` for a value that has no path of its own, such as the content of a `Some`.
    #[inline(always)]
    fn hash_nested<T: Serialize + ?Sized>(&mut self, step: Option<&str>, value: &T) -> Hashed {
        let parent_path_length = self.enter(step)?;
        // Serde presents a hash set as an ordinary sequence, so only the type's name tells the two apart.
        self.type_name = type_name::<T>();
        let hash = value.serialize(&mut *self)?;
        self.leave(parent_path_length, hash);
        Ok(hash)
    }

    /// Descends into a nested value. If a trace is being recorded, this appends `step` to its path (such as
    /// `.orders[].limit`), and returns the path's former length for `leave`. Otherwise it returns 0.
    #[inline]
    fn enter(&mut self, step: Option<&str>) -> Result<usize, Refusal> {
        self.total_depth += 1;
        if self.total_depth > MAX_TOTAL_DEPTH {
            return Err(Refusal::TooDeep);
        }
        Ok(self.trace.as_mut().map_or(0, |trace| trace.enter(step)))
    }

    /// Undoes `enter`, which has returned `parent_path_length`. If a trace is being recorded, this also adds
    /// the nested value's `hash` to the current field.
    #[inline]
    fn leave(&mut self, parent_path_length: usize, hash: u64) {
        self.total_depth -= 1;
        // All elements of a collection share one path in the trace, so their hashes are summed.
        self.update_trace(|field| field.hash_sum = field.hash_sum.wrapping_add(hash));
        if let Some(trace) = &mut self.trace {
            trace.path.truncate(parent_path_length);
        }
    }

    #[inline]
    fn update_trace(&mut self, change: impl FnOnce(&mut Field)) {
        if let Some(trace) = &mut self.trace {
            change(trace.field());
        }
    }

    /// Hashes a number, a `bool` or a `char` by its kind, its size in bytes, and its value.
    #[inline]
    fn number(&mut self, kind: Kind, bytes: usize, bits: u128) -> Hashed {
        self.saw_number_or_bool = kind != Kind::Char;
        let kind_and_size = kind as u64 | ((bytes as u64) << 8);
        let hash = mix(kind_and_size, bits as u64);
        // Only a 128-bit number has an upper half.
        Ok(if bytes > 8 { mix(hash, (bits >> 64) as u64) } else { hash })
    }

    #[inline]
    fn float(&mut self, bytes: usize, value: f64) -> Hashed {
        // JSON can't store NaN or infinity. Mark the current field, so that an error message can name it.
        self.update_trace(|field| field.has_non_finite |= !value.is_finite());
        // All NaNs count as one value, whatever their bits.
        let canonical = if value.is_nan() { f64::NAN } else { value };
        self.number(Kind::Float, bytes, canonical.to_bits().into())
    }

    /// Begins a struct, an enum or a collection, and decides whether the order of its parts counts.
    #[inline(always)]
    fn open_container(&mut self, kind: Kind, name: &str) -> Result<Parts<'_>, Refusal> {
        self.container_depth += 1;
        if self.container_depth > MAX_DEPTH {
            return Err(Refusal::TooDeep);
        }
        let is_ordered = match kind {
            Kind::Map => false,
            // To serde, a hash set is a sequence too, but its order is arbitrary and must never count.
            Kind::Sequence => self.keeps_order && !is_hash_set(self.type_name),
            _ => true,
        };
        Ok(Parts { walk: self, hash: hash_text(kind, name), is_ordered, key_hash: 0 })
    }
}

macro_rules! integers {
    ($($method:ident $type:ident $kind:ident,)*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Hashed {
            self.number(Kind::$kind, size_of::<$type>(), value as u128)
        }
    )*};
}

impl<'a> Serializer for &'a mut Walk {
    type Ok = u64;
    type Error = Refusal;
    type SerializeSeq = Parts<'a>;
    type SerializeTuple = Parts<'a>;
    type SerializeTupleStruct = Parts<'a>;
    type SerializeTupleVariant = Parts<'a>;
    type SerializeMap = Parts<'a>;
    type SerializeStruct = Parts<'a>;
    type SerializeStructVariant = Parts<'a>;

    integers! {
        serialize_bool bool Bool, serialize_char char Char,
        serialize_i8 i8 Signed, serialize_i16 i16 Signed, serialize_i32 i32 Signed, serialize_i64 i64 Signed,
        serialize_u8 u8 Unsigned, serialize_u16 u16 Unsigned, serialize_u32 u32 Unsigned,
        serialize_u64 u64 Unsigned, serialize_i128 i128 Signed, serialize_u128 u128 Unsigned,
    }

    #[inline]
    fn serialize_f32(self, value: f32) -> Hashed {
        self.float(4, value.into())
    }

    #[inline]
    fn serialize_f64(self, value: f64) -> Hashed {
        self.float(8, value)
    }

    #[inline]
    fn serialize_str(self, value: &str) -> Hashed {
        Ok(hash_text(Kind::Text, value))
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Hashed {
        let mut text = Text::default();
        write!(text, "{value}").map_err(<Refusal as ser::Error>::custom)?;
        Ok(text.finish())
    }

    fn serialize_bytes(self, value: &[u8]) -> Hashed {
        Ok(XxHash64::oneshot(Kind::Bytes as u64, value))
    }

    fn serialize_none(self) -> Hashed {
        Ok(mix(Kind::None as u64, 0))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Hashed {
        // JSON stores `Some(None)` as `null`, which reads back as `None`. Count the field's `Some`s, so that
        // an error message can name the field that has lost one.
        self.update_trace(|field| field.some_count += 1);
        Ok(mix(Kind::Some as u64, self.hash_nested(None, value)?))
    }

    fn serialize_unit(self) -> Hashed {
        self.serialize_unit_struct("")
    }

    fn serialize_unit_struct(self, name: &'static str) -> Hashed {
        Ok(hash_text(Kind::Unit, name))
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Hashed {
        Ok(hash_text(Kind::Variant, variant))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &'static str, value: &T) -> Hashed {
        Ok(mix(hash_text(Kind::Newtype, name), self.hash_nested(None, value)?))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Hashed {
        // Treat `value` as a field that is named `variant`. This adds the name to the hash, and to the path
        // that an error message shows.
        let mut parts = self.open_container(Kind::Variant, "")?;
        parts.field(variant, value)?;
        parts.close()
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Parts<'a>, Refusal> {
        self.open_container(Kind::Sequence, "")
    }

    /// Hashes a sequence. The standard collections call this method with themselves as `elements`.
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> Hashed {
        // `open_container` recognises a hash set by `self.type_name`, and then ignores the order. That name
        // may still be a wrapper's, such as `Box<HashSet<T>>`, so replace it with the collection's own.
        self.type_name = type_name::<I>();
        let mut parts = self.open_container(Kind::Sequence, "")?;
        elements.into_iter().try_for_each(|element| parts.element(&element))?;
        parts.close()
    }

    fn serialize_tuple(self, _: usize) -> Result<Parts<'a>, Refusal> {
        self.open_container(Kind::Tuple, "")
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Parts<'a>, Refusal> {
        self.open_container(Kind::Tuple, name)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Parts<'a>, Refusal> {
        self.open_container(Kind::Variant, variant)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Parts<'a>, Refusal> {
        self.open_container(Kind::Map, "")
    }

    #[inline(always)]
    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Parts<'a>, Refusal> {
        self.open_container(Kind::Struct, name)
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Parts<'a>, Refusal> {
        self.open_container(Kind::Variant, variant)
    }

    fn is_human_readable(&self) -> bool {
        self.is_human_readable
    }
}

/// Hashes formatted text like [`hash_text`], without allocating it.
struct Text {
    long_hasher: XxHash64,
    short_buffer: [u8; MAX_SHORT_TEXT_BYTES],
    length: usize,
}

impl Default for Text {
    fn default() -> Self {
        Self { long_hasher: XxHash64::with_seed(Kind::Text as u64), short_buffer: [0; _], length: 0 }
    }
}

impl Text {
    /// Returns the hash of the text that was written, which equals what `hash_text` returns for that text. A
    /// short text is complete in `short_buffer`. A longer one has gone through `long_hasher` piece by piece.
    fn finish(&self) -> u64 {
        if let Some(bytes) = self.short_buffer.get(..self.length)
            && let Ok(short_text) = str::from_utf8(bytes)
        {
            return hash_text(Kind::Text, short_text);
        }
        self.long_hasher.finish()
    }
}

impl Write for Text {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        // Short and long texts are hashed differently, and the final length is still unknown. So prepare for
        // both: copy each piece to `short_buffer` if it fits, and also feed it to `long_hasher`.
        if let Some(room) = self.short_buffer.get_mut(self.length..self.length + text.len()) {
            room.copy_from_slice(text.as_bytes());
        }
        self.length += text.len();
        self.long_hasher.write(text.as_bytes());
        Ok(())
    }
}

/// The fields or elements of a value.
pub(super) struct Parts<'a> {
    walk: &'a mut Walk,
    hash: u64,
    is_ordered: bool,
    /// The hash of the key whose value comes next.
    key_hash: u64,
}

impl Parts<'_> {
    /// Adds a field or an element. If the order doesn't count, the parts' hashes are summed.
    #[inline]
    fn add(&mut self, key: u64, value: u64) {
        let part = mix(key, value);
        self.hash = if self.is_ordered { mix(self.hash, part) } else { self.hash.wrapping_add(part) };
    }

    /// Adds an element of a sequence or a tuple, or a value of a map. `self.key_hash` is 0, except in a map.
    fn element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Refusal> {
        self.walk.hash_nested(Some("[]"), value).map(|hash| self.add(self.key_hash, hash))
    }

    #[inline(always)]
    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<(), Refusal> {
        let hash = self.walk.hash_nested(Some(name), value)?;
        // Call `hash_text` directly, and not in a closure for `Result::map`, so that the compiler can hash
        // `name` at compile time.
        self.add(hash_text(Kind::Text, name), hash);
        Ok(())
    }

    #[inline]
    fn close(self) -> Hashed {
        self.walk.container_depth -= 1;
        Ok(self.hash)
    }
}

macro_rules! parts {
    ($($trait:ident::$method:ident($($name:ident)?) => $add:ident,)*) => {$(
        impl ser::$trait for Parts<'_> {
            type Ok = u64;
            type Error = Refusal;

            #[inline(always)]
            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($name: &'static str,)?
                value: &T,
            ) -> Result<(), Refusal> {
                self.$add($($name,)? value)
            }

            #[inline]
            fn end(self) -> Hashed {
                self.close()
            }
        }
    )*};
}

parts! {
    SerializeSeq::serialize_element() => element,
    SerializeTuple::serialize_element() => element,
    SerializeTupleStruct::serialize_field() => element,
    SerializeTupleVariant::serialize_field() => element,
    SerializeStruct::serialize_field(name) => field,
    SerializeStructVariant::serialize_field(name) => field,
}

impl ser::SerializeMap for Parts<'_> {
    type Ok = u64;
    type Error = Refusal;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Refusal> {
        // Hashing the key sets this flag if the key is a number or a `bool`. Nothing else reveals its type.
        self.walk.saw_number_or_bool = false;
        self.key_hash = self.walk.hash_nested(None, key)?;
        let is_number = self.walk.saw_number_or_bool;
        // Serde can't read number or `bool` keys from JSON inside `#[serde(tag)]`, `untagged` or `flatten`.
        // Mark the map's field, so that an error message can name it.
        self.walk.update_trace(|field| field.has_number_keys |= is_number);
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Refusal> {
        self.element(value)
    }

    #[inline]
    fn end(self) -> Hashed {
        self.close()
    }
}

//! Events that several processes can share.

use std::fmt::Write as _;
use std::num::{
    NonZeroI8, NonZeroI16, NonZeroI32, NonZeroI64, NonZeroU8, NonZeroU16, NonZeroU32, NonZeroU64,
    NonZeroUsize,
};
use std::ptr;

/// A type whose values several processes can share: it has no pointers and no destructor.
///
/// Derive it for structs and enums:
///
/// ```
/// use disruptor_ipc::{Shareable, Text};
///
/// #[derive(Shareable, Default)]
/// struct Order {
///     account: u32,
///     price: f64,
///     side: Side,
///     symbol: Text<12>,
///     levels: [u64; 4],
/// }
///
/// #[derive(Shareable, Default)]
/// #[repr(u8)]
/// enum Side {
///     #[default]
///     Buy,
///     Sell,
/// }
/// ```
///
/// Fields can be numbers, `bool`, `char`, arrays, [`Text`](crate::Text), [`Bytes`](crate::Bytes), and other
/// types that derive it. An enum needs `#[repr(u8)]` or another integer `repr`, and may have fields. Types
/// with pointers are rejected, because an address means nothing to another process:
///
/// ```compile_fail,E0277
/// #[derive(disruptor_ipc::Shareable)]
/// struct Order {
///     symbol: String,
/// }
/// ```
///
/// # Safety
/// A value must have the same meaning in every process, regardless of the address at which it is mapped. The
/// type must have no destructor. `describe` must add everything that the processes have to agree on.
/// `is_valid` must return true only if the bytes are a valid value.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be shared between processes",
    label = "this type may contain a pointer, or have a layout that other processes cannot check",
    note = "use `Text<32>` for text, `Bytes<256>` for bytes, and arrays for lists; derive `Shareable` for \
            structs and enums of your own, also in place of tuples and `Option`"
)]
pub unsafe trait Shareable: Sized + Send + Sync + 'static {
    /// Returns true if every bit pattern is valid for `field`, or for the whole type if no field is given.
    fn takes_any_bits(field: Option<&str>) -> bool;

    /// Adds the layout of a value called `name`, at the byte offset `at` in the event.
    fn describe(shape: &mut Shape, name: &str, at: usize);

    /// Returns true if the bytes are a valid value.
    ///
    /// # Safety
    /// The bytes must be readable, and must not be written during the call.
    unsafe fn is_valid(place: *const Self) -> bool;

    /// Replaces invalid data with the data from `fresh`, either in one `field` or in all fields. Data can be
    /// invalid because a process died while writing it.
    ///
    /// # Safety
    /// `fresh` must be a valid value. No other code may use the field at `place` during the call.
    unsafe fn repair(place: *mut Self, field: Option<&str>, fresh: *const Self) {
        let _ = field;
        // SAFETY: the caller upholds the same contract. There is no destructor that would have to run.
        unsafe {
            if !Self::is_valid(place) {
                ptr::copy_nonoverlapping(fresh, place, 1);
            }
        }
    }
}

/// The layout of an event as text, which processes compare before they share a ring.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shape {
    lines: Vec<String>,
}

impl Shape {
    /// Returns the layout of this type of events.
    #[must_use]
    pub fn of<E: Shareable>() -> Self {
        let mut shape = Self::default();
        E::describe(&mut shape, "", 0);
        shape
    }

    /// Adds a value.
    pub fn add<T>(&mut self, name: &str, kind: &str, at: usize) {
        let name = if name.is_empty() { "event".to_owned() } else { format!("field `{name}`") };
        self.lines.push(format!(
            "{name}: {kind}, {} bytes at {at}, aligned to {}",
            size_of::<T>(),
            align_of::<T>()
        ));
    }

    /// Adds an enum with the names and numbers of its variants.
    pub fn add_enum<T>(&mut self, name: &str, kind: &str, variants: &[(&str, i128)], at: usize) {
        let mut kind = format!("{kind} {{");
        for (variant, number) in variants {
            let _ = write!(kind, " {variant} = {number}");
        }
        self.add::<T>(name, &(kind + " }"), at);
    }

    /// Returns the name of a field inside the value called `name`.
    #[must_use]
    pub fn path(name: &str, field: &str) -> String {
        if name.is_empty() { field.to_owned() } else { format!("{name}.{field}") }
    }

    /// Returns a line for each value.
    #[must_use]
    pub fn lines(&self) -> &[String] {
        &self.lines
    }
}

macro_rules! numbers {
    ($($number:ident)*) => {$(
        // SAFETY: a number is the same at any address, and every bit pattern is valid.
        unsafe impl Shareable for $number {
            fn takes_any_bits(_: Option<&str>) -> bool {
                true
            }

            fn describe(shape: &mut Shape, name: &str, at: usize) {
                shape.add::<Self>(name, stringify!($number), at);
            }

            unsafe fn is_valid(_: *const Self) -> bool {
                true
            }
        }
    )*};
}

numbers!(u8 u16 u32 u64 u128 usize i8 i16 i32 i64 i128 isize f32 f64);

macro_rules! checked {
    ($($kind:ident as $bits:ident: $check:expr;)*) => {$(
        // SAFETY: it has no pointer, and `check` recognises its valid values.
        unsafe impl Shareable for $kind {
            fn takes_any_bits(_: Option<&str>) -> bool {
                false
            }

            fn describe(shape: &mut Shape, name: &str, at: usize) {
                shape.add::<Self>(name, stringify!($kind), at);
            }

            unsafe fn is_valid(place: *const Self) -> bool {
                let check: fn($bits) -> bool = $check;
                // SAFETY: the caller guarantees that the bytes are readable, and every bit pattern is a valid
                // number.
                check(unsafe { place.cast::<$bits>().read() })
            }
        }
    )*};
}

checked! {
    bool as u8: |bits| bits < 2;
    char as u32: |bits| char::from_u32(bits).is_some();
    NonZeroU8 as u8: |bits| bits != 0;
    NonZeroU16 as u16: |bits| bits != 0;
    NonZeroU32 as u32: |bits| bits != 0;
    NonZeroU64 as u64: |bits| bits != 0;
    NonZeroUsize as usize: |bits| bits != 0;
    NonZeroI8 as i8: |bits| bits != 0;
    NonZeroI16 as i16: |bits| bits != 0;
    NonZeroI32 as i32: |bits| bits != 0;
    NonZeroI64 as i64: |bits| bits != 0;
}

// SAFETY: there is nothing to share.
unsafe impl Shareable for () {
    fn takes_any_bits(_: Option<&str>) -> bool {
        true
    }

    fn describe(shape: &mut Shape, name: &str, at: usize) {
        shape.add::<Self>(name, "()", at);
    }

    unsafe fn is_valid(_: *const Self) -> bool {
        true
    }
}

// SAFETY: the elements are contiguous, and each is checked.
unsafe impl<T: Shareable, const N: usize> Shareable for [T; N] {
    fn takes_any_bits(_: Option<&str>) -> bool {
        T::takes_any_bits(None)
    }

    fn describe(shape: &mut Shape, name: &str, at: usize) {
        shape.add::<Self>(name, &format!("array of {N}"), at);
        T::describe(shape, &Shape::path(name, "0"), at);
    }

    unsafe fn is_valid(place: *const Self) -> bool {
        // SAFETY: the index is below the length, and the caller guarantees the rest.
        T::takes_any_bits(None) || (0..N).all(|index| unsafe { T::is_valid(place.cast::<T>().add(index)) })
    }
}

#[cfg(test)]
mod tests {
    use disruptor_ipc_derive::Shareable;

    use super::*;
    use crate::{Bytes, Text};

    #[derive(Shareable)]
    struct Order {
        price: u64,
        side: Side,
        symbol: Text<6>,
        flags: [bool; 2],
        raw: Bytes<3>,
    }

    #[derive(Shareable, Clone, Copy, Debug, PartialEq)]
    #[repr(u8)]
    enum Side {
        Buy = 3,
        Sell,
        Quote { firm: bool, levels: u16 } = 9,
    }

    fn order() -> Order {
        Order {
            price: 7,
            side: Side::Sell,
            symbol: Text::new("ÄBC").expect("it fits"),
            flags: [true, false],
            raw: Bytes::new(&[1, 2]).expect("it fits"),
        }
    }

    /// Overwrites a value with these bytes, and returns whether the result is valid.
    fn is_valid_with<T: Shareable>(mut value: T, at: usize, bytes: &[u8]) -> bool {
        let place = &raw mut value;
        assert!(at + bytes.len() <= size_of::<T>());
        // SAFETY: the bytes are part of the value, which nobody reads as a `T` afterwards.
        unsafe {
            ptr::copy_nonoverlapping(bytes.as_ptr(), place.cast::<u8>().add(at), bytes.len());
            T::is_valid(place)
        }
    }

    #[test]
    fn bytes_are_valid_only_if_they_are_a_value() {
        assert!(is_valid_with(order(), 0, &[]));
        assert!(is_valid_with(true, 0, &[0]) && !is_valid_with(true, 0, &[2]));
        assert!(!is_valid_with('a', 0, &0xD800_u32.to_ne_bytes()));
        assert!(is_valid_with(Side::Buy, 0, &[]));
        let tags: Vec<_> = (0..=255)
            .filter(|tag| is_valid_with(Side::Quote { firm: true, levels: 1 }, 0, &[*tag]))
            .collect();
        assert_eq!(tags, [3, 4, 9]);
        assert!(!is_valid_with(Side::Quote { firm: true, levels: 1 }, 1, &[7]));
        assert!(!is_valid_with(order(), std::mem::offset_of!(Order, flags) + 1, &[2]));
    }

    #[test]
    fn repair_replaces_only_the_half_written_field() {
        let (mut broken, fresh) = (order(), order());
        broken.price = 9;
        let place = &raw mut broken;
        // SAFETY: the field is repaired before anybody reads it.
        unsafe {
            (&raw mut (*place).side).cast::<u8>().write(77);
            Order::repair(place, Some("price"), &raw const fresh);
            assert!(!Order::is_valid(place));
            Order::repair(place, Some("side"), &raw const fresh);
            assert!(Order::is_valid(place));
        }
        assert_eq!((broken.price, broken.side), (9, Side::Sell));
    }

    #[test]
    fn shape_names_each_field_with_its_place() {
        let shape = Shape::of::<Order>();
        let at = std::mem::offset_of!(Order, price);
        assert!(
            shape.lines().contains(&format!("field `price`: u64, 8 bytes at {at}, aligned to 8")),
            "{shape:?}"
        );
        let side = shape.lines().iter().find(|line| line.contains("`side`")).expect("the enum");
        assert!(side.contains("Side { Buy = 3 Sell = 4 Quote = 9 }"), "{side}");
        assert!(shape.lines().iter().any(|line| line.contains("`side.Quote.levels`: u16")));
    }
}

//! Assigns calls to the workers of a shard. Snapshots store each worker's state, so the worker of a key must
//! never change. `std::hash::Hash` doesn't promise that.

use std::sync::Arc;

use twox_hash::XxHash64;

use crate::base::slot::Header;

/// The key of a shard in a service.
///
/// Only this crate implements the trait, because all workers must compute the same number for a key.
/// Otherwise two of them could write to the same event.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be the key of a shard in a service",
    label = "not a key",
    note = "the worker of a key must never change, so a key is an integer, a `bool`, a `char`, a string, \
            bytes, or an array or a tuple of those",
    note = "let an earlier stage write such a key to a field"
)]
pub trait ShardKey: Sync + Sealed {
    /// Returns the number that selects the worker.
    fn number(&self) -> u64;
}

/// Can't be named outside this crate.
pub trait Sealed {}

macro_rules! numbers {
    ($($number:ty)*) => {$(
        impl Sealed for $number {}

        #[diagnostic::do_not_recommend]
        impl ShardKey for $number {
            /// Widens the key to 128 bits, and combines the two halves. The result doesn't depend on the
            /// key's type, so a key stays with its worker if you change its type from `u32` to `u64`, for
            /// example.
            #[inline(always)]
            fn number(&self) -> u64 {
                let wide = *self as i128;
                let low_half = wide as u64;
                let high_half = (wide >> 64) as u64;
                low_half ^ high_half
            }
        }
    )*};
}

numbers!(u8 u16 u32 u64 u128 usize i8 i16 i32 i64 i128 isize bool char);

macro_rules! bytes {
    ($([$($parameter:tt)*] $bytes:ty, |$key:ident| $slice:expr;)*) => {$(
        impl<$($parameter)*> Sealed for $bytes {}

        #[diagnostic::do_not_recommend]
        impl<$($parameter)*> ShardKey for $bytes {
            #[inline]
            fn number(&self) -> u64 {
                // `$slice` is an expression that gets the bytes from the variable `$key`.
                let $key = self;
                XxHash64::oneshot(0, $slice)
            }
        }
    )*};
}

bytes! {
    [] String, |key| key.as_bytes();
    [] str, |key| key.as_bytes();
    [] Box<str>, |key| key.as_bytes();
    [] Arc<str>, |key| key.as_bytes();
    [] Vec<u8>, |key| key;
    [const N: usize] [u8; N], |key| key;
}

#[cfg(feature = "processes")]
bytes! {
    [const N: usize] disruptor_ipc::Text<N>, |key| key.as_bytes();
    [const N: usize] disruptor_ipc::Bytes<N>, |key| key;
}

impl<K: ShardKey + ?Sized> Sealed for &K {}

impl<K: ShardKey + ?Sized> ShardKey for &K {
    #[inline(always)]
    fn number(&self) -> u64 {
        K::number(self)
    }
}

/// Adds a part of a key to the number of the parts before it.
fn combine(earlier: u64, part: &impl ShardKey) -> u64 {
    XxHash64::oneshot(earlier, &part.number().to_le_bytes())
}

macro_rules! arrays {
    ($($part:ty)*) => {$(
        impl<const N: usize> Sealed for [$part; N] {}

        #[diagnostic::do_not_recommend]
        impl<const N: usize> ShardKey for [$part; N] {
            fn number(&self) -> u64 {
                self.iter().fold(0, combine)
            }
        }
    )*};
}

// An array of `u8` is bytes.
arrays!(u16 u32 u64 u128 usize i8 i16 i32 i64 i128 isize bool char String);

macro_rules! tuples {
    ($(($($part:ident $index:tt)*))*) => {$(
        impl<$($part: ShardKey),*> Sealed for ($($part),*) {}

        impl<$($part: ShardKey),*> ShardKey for ($($part),*) {
            fn number(&self) -> u64 {
                let number = 0;
                $(let number = combine(number, &self.$index);)*
                number
            }
        }
    )*};
}

tuples!((A 0 B 1) (A 0 B 1 C 2) (A 0 B 1 C 2 D 3));

/// Returns the worker that `find` returns, or the first one for a call whose key has no value.
#[inline(always)]
pub fn or_first_worker(find: impl FnOnce() -> Option<usize>) -> usize {
    find().unwrap_or(0)
}

/// Returns the worker of a key. The multiplication spreads consecutive keys evenly (Fibonacci hashing).
#[inline(always)]
pub fn worker_of<K: ShardKey>(key: &K, workers: usize) -> usize {
    // 2^64 divided by the golden ratio.
    const FIBONACCI_FACTOR: u64 = 0x9E37_79B9_7F4A_7C15;
    let hash = key.number().wrapping_mul(FIBONACCI_FACTOR);
    // Read the upper 32 bits as a fraction of 2^32. Scaling that to `0..workers` needs no division.
    let fraction = hash >> 32;
    let worker = (fraction * workers as u64) >> 32;
    worker as usize
}

/// Returns the worker of a call in a shard without a key. The workers take turns, by the call's sequence.
#[inline(always)]
#[must_use]
pub fn in_turn(header: &Header, workers: usize) -> usize {
    header.sequence as usize % workers
}

/// Returns a shard's key function unchanged. The macro passes the user's closure through here only for the
/// bounds:
///
/// - `Fn(&E)` lets rustc infer the type of the closure's parameter.
/// - `E: Sync` is needed because every worker reads every event to compute its key.
pub fn key_function<E: Sync, K: ShardKey, F: Fn(&E) -> K + Send>(function: F) -> F {
    function
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stored snapshots depend on these values.
    #[test]
    fn the_worker_of_a_key_never_changes() {
        assert_eq!([0_u64, 1, 2, 3, 4, u64::MAX].map(|key| worker_of(&key, 8)), [0, 4, 1, 6, 3, 3]);
        // The published XXH64 hash of no bytes.
        assert_eq!("".number(), 0xEF46_DB37_51D8_E999);
    }

    #[test]
    fn a_key_keeps_its_worker_in_another_type() {
        assert_eq!((-7_i8).number(), (-7_i64).number());
        assert_eq!(7_u8.number(), 7_i128.number());
        assert_eq!("anna".number(), b"anna".number());
        assert_eq!("anna".to_owned().number(), b"anna".to_vec().number());
    }
}

//! The keys of shards, and the worker that each key selects.

use std::hash::{Hash, Hasher};

use crate::Sequence;
use crate::sync::Arc;

/// A shard key that chooses the worker itself. It can be a field of the event, or the result of a key
/// function.
///
/// ```
/// use disruptor_runtime::Worker;
///
/// let route = |symbol: Option<&str>| symbol.map_or(Worker::All, Worker::of);
/// assert_eq!(route(Some("AAPL")), Worker::of("AAPL"));
/// assert_eq!(route(None), Worker::All);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Worker {
    /// The worker with this index, counted from 0. If there is none, the stage fails.
    Index(usize),
    /// The worker that this hash selects; see [`of`](Self::of).
    Hash(u64),
    /// Every worker. Workers that write get the event one after another, in the order of their indexes.
    All,
}

impl Worker {
    /// Returns the worker of a key. Equal keys have the same worker, in every run.
    #[must_use]
    #[inline]
    pub fn of<K: Hash + ?Sized>(key: &K) -> Self {
        Self::Hash(hash(key))
    }

    /// Returns true if this includes the worker with `index`. `sequence` is the event's.
    #[inline(always)]
    pub(super) fn includes(self, sequence: Sequence, index: usize, workers: usize) -> bool {
        match self {
            Self::Index(chosen) => {
                assert!(
                    chosen < workers,
                    "event {sequence} is for worker {chosen}, but the last is {}",
                    workers - 1
                );
                chosen == index
            }
            Self::Hash(hash) => spread(hash, workers) == index,
            Self::All => true,
        }
    }
}

/// The first worker.
impl Default for Worker {
    fn default() -> Self {
        Self::Index(0)
    }
}

/// A shard's key. `Kind` keeps the implementations apart.
pub trait Key<Kind> {
    /// Returns the worker that the key selects.
    fn worker(&self) -> Worker;
}

/// The kind of a key that is `Hash`.
pub enum Hashed {}
/// The kind of a [`Worker`].
pub enum Chosen {}

impl<K: Hash> Key<Hashed> for K {
    #[inline(always)]
    fn worker(&self) -> Worker {
        Worker::of(self)
    }
}

impl Key<Chosen> for Worker {
    #[inline(always)]
    fn worker(&self) -> Worker {
        *self
    }
}

impl Key<Chosen> for &Worker {
    #[inline(always)]
    fn worker(&self) -> Worker {
        **self
    }
}

/// A key on whose worker all threads agree, because reading it runs no code of the user's.
///
/// # Safety
/// [`bits`](Self::bits) and the hash depend on the value alone, which can't change behind a `&`.
pub unsafe trait PlainKey: Hash + Sync {
    /// Returns the number that selects the worker.
    #[inline(always)]
    fn bits(&self) -> u64 {
        hash(self)
    }
}

macro_rules! plain_keys {
    ($([$($generics:tt)*] $kind:ty $(, |$key:ident| $bits:expr)?;)*) => {$(
        // SAFETY: the type consists of numbers, which only the standard library hashes.
        unsafe impl<$($generics)*> PlainKey for $kind {$(
            #[inline(always)]
            fn bits(&self) -> u64 {
                let $key = *self;
                $bits
            }
        )?}
    )*};
    ($($integer:ty)*) => {
        plain_keys!($([] $integer, |key| key as u64;)*);
    };
}

plain_keys!(u8 u16 u32 u64 usize i8 i16 i32 i64 isize bool char);

plain_keys! {
    [] u128, |key| key as u64 ^ (key >> 64) as u64;
    [] i128, |key| (key as u128).bits();
    [K: PlainKey + ?Sized] &K, |key| key.bits();
    [] str;
    [] String;
    [] Box<str>;
    [] Arc<str>;
    [K: PlainKey] Vec<K>;
    [K: PlainKey, const N: usize] [K; N];
    [A: PlainKey, B: PlainKey] (A, B);
    [A: PlainKey, B: PlainKey, C: PlainKey] (A, B, C);
}

/// Spreads keys evenly over the workers, even if the keys are consecutive. This is Fibonacci hashing (Knuth,
/// The Art of Computer Programming, 6.4): it multiplies the key by 2⁶⁴ divided by the golden ratio, and
/// scales the upper bits of the product to the number of workers.
#[inline(always)]
pub(crate) fn spread(key: u64, workers: usize) -> usize {
    let mixed = key.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (((mixed >> 32) * workers as u64) >> 32) as usize
}

pub(crate) fn hash(key: &(impl Hash + ?Sized)) -> u64 {
    let mut fold = Fold(0);
    key.hash(&mut fold);
    fold.finish()
}

/// Folds a key's words into one value, and leaves the mixing to `spread`. The result is the same in every
/// run, so that a replay assigns events to the same workers.
struct Fold(u64);

impl Hasher for Fold {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word));
        }
    }

    #[inline(always)]
    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(5) ^ word).wrapping_mul(0xD6E8_FEB8_6659_FD93);
    }

    fn write_u32(&mut self, word: u32) {
        self.write_u64(word.into());
    }

    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bits_exist_for_negative_and_wide_keys() {
        assert_eq!((-1_i8).bits(), u64::MAX);
        assert_eq!((5_u128 << 64 | 3).bits(), 6);
        assert_eq!('a'.bits(), 97);
    }

    fn shares(keys: impl Iterator<Item = u64>, workers: usize) -> Vec<usize> {
        let mut shares = vec![0; workers];
        keys.for_each(|key| shares[spread(key, workers)] += 1);
        shares
    }

    #[test]
    #[cfg_attr(miri, ignore = "arithmetic, and much of it")]
    fn spread_is_even_for_keys_that_count_up_and_keys_far_apart() {
        for step in [1, 2, 8, 1000, 1 << 32, 1 << 48] {
            for workers in 1..=9 {
                let each = 9000 / workers;
                let shares = shares((0..9000).map(|key| key * step), workers);
                assert!(
                    shares.iter().all(|share| *share > each / 2 && *share < each * 2),
                    "step {step}: {shares:?}"
                );
            }
        }
    }

    #[test]
    #[cfg_attr(miri, ignore = "arithmetic, and much of it")]
    fn hashes_of_different_strings_differ() {
        let hashes: std::collections::HashSet<u64> =
            (0..9000).map(|key| hash(&format!("key {key}"))).collect();
        assert_eq!(hashes.len(), 9000);
        let shares = shares((0..9000).map(|key| hash(&format!("key {key}"))), 4);
        assert!(shares.iter().all(|share| *share > 1500), "{shares:?}");
    }
}

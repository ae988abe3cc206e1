//! The plain values that can be the key of a shard whose workers write.

/// A type that can be the shard key when the workers write. Every worker gets the same bits from the key,
/// because reading the bits runs no user code.
///
/// # Safety
/// [`bits`](Self::bits) depends on the value alone.
pub unsafe trait ShardKey: Copy + Sync {
    /// Returns the value's bits.
    fn bits(self) -> u64;
}

macro_rules! shard_keys {
    ($($kind:ty)*) => {$(
        // SAFETY: returns the value itself.
        unsafe impl ShardKey for $kind {
            #[inline(always)]
            fn bits(self) -> u64 {
                self as u64
            }
        }
    )*};
}

shard_keys!(u8 u16 u32 u64 usize i8 i16 i32 i64 isize bool char);

macro_rules! wide_shard_keys {
    ($($kind:ty)*) => {$(
        // SAFETY: returns the value itself, folded.
        unsafe impl ShardKey for $kind {
            #[inline(always)]
            fn bits(self) -> u64 {
                (self as u64) ^ ((self >> 64) as u64)
            }
        }
    )*};
}

wide_shard_keys!(u128 i128);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bits_exist_for_negative_and_wide_keys() {
        assert_eq!((-1_i8).bits(), u64::MAX);
        assert_eq!((5_u128 << 64 | 3).bits(), 6);
        assert_eq!('a'.bits(), 97);
    }
}

//! Which partition of a service has a key. Logs and clients depend on this, so it must never change.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::declaration::{Declaration, HashStored};
use super::sync::catch_panic;

/// Each partition has a thread for each partition to which it sends.
pub const MAX_PARTITIONS: u32 = 64;

/// One of the partitions of a service. Each has its own log, and a range of the keys' hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partition {
    /// From 0 to `count - 1`.
    pub index: u32,
    /// How many partitions the service has.
    pub count: u32,
}

impl Partition {
    /// Returns each of `count` partitions.
    pub fn all(count: u32) -> impl Iterator<Item = Self> {
        (0..count).map(move |index| Self { index, count })
    }

    /// Returns the partition that has the key with this hash.
    #[must_use]
    pub fn of(hash: u32, count: u32) -> Self {
        Self { index: ((u64::from(hash) * u64::from(count)) >> 32) as u32, count }
    }

    /// Returns the name under which this partition of `service` runs.
    #[must_use]
    pub fn name(self, service: &str) -> String {
        format!("{service}-{}", self.index)
    }
}

/// What the setting `partition` returns.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be the key of a partition",
    label = "not a key",
    note = "clients write a key as text, so it is a string or an integer"
)]
pub trait PartitionKey {
    /// Returns the CRC-32 of the key's text. Shards use other hashes, so a partition's keys still spread over
    /// its workers.
    fn hash(&self) -> u32;
}

macro_rules! keys {
    ($($key:ty)*: |$value:ident| $text:expr) => {$(
        #[diagnostic::do_not_recommend]
        impl PartitionKey for $key {
            fn hash(&self) -> u32 {
                let $value = self;
                crc32fast::hash($text.as_bytes())
            }
        }
    )*};
}

keys!(u8 u16 u32 u64 u128 usize i8 i16 i32 i64 i128 isize: |number| itoa::Buffer::new().format(*number));
keys!(str String Box<str> Arc<str>: |text| text);

#[diagnostic::do_not_recommend]
impl<K: PartitionKey + ?Sized> PartitionKey for &K {
    fn hash(&self) -> u32 {
        K::hash(self)
    }
}

/// Calls the function of the setting `partition`. The bounds let rustc infer a closure's types.
pub fn key_hash<'a, I, K: PartitionKey>(input: &'a I, key: impl FnOnce(&'a I) -> K) -> u32 {
    key(input).hash()
}

/// Returns the hash of an input's key, or why it has none.
pub fn hash_input<D: Declaration>(input: &D::Input) -> Result<u32, String> {
    let hash = D::PARTITION_KEY.ok_or("the service has no setting `partition`")?;
    catch_panic(|| hash(input)).map_err(|panic| format!("the input has no key, because `partition` {panic}"))
}

pub(crate) fn hash_stored<D: Declaration>(input: &[u8]) -> Result<u32, String> {
    let mut event = D::event();
    catch_panic(|| D::decode_input(&mut event, input))?.map_err(|error| error.to_string())?;
    hash_input::<D>(D::input(&mut event))
}

/// Returns the partition that gets a message. A message can't be refused, so one without a key goes to the
/// first partition.
pub(crate) fn of_message(hash: HashStored, message: &[u8], count: u32) -> Partition {
    Partition::of(hash(message).unwrap_or(0), count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_is_the_crc_32_of_the_text() {
        assert_eq!("123456789".hash(), 0xCBF4_3926);
        assert_eq!(123_456_789_u32.hash(), 0xCBF4_3926);
        assert_eq!((-7_i8).hash(), "-7".hash());
        assert_eq!([0, 0xCBF4_3926, u32::MAX].map(|hash| Partition::of(hash, 6).index), [0, 4, 5]);
    }

    #[test]
    fn consecutive_keys_spread_evenly() {
        for count in [2, 6, MAX_PARTITIONS] {
            let mut keys = vec![0; count as usize];
            (0..1_000 * count).for_each(|key| keys[Partition::of(key.hash(), count).index as usize] += 1);
            assert!(keys.iter().all(|keys| (850..1_150).contains(keys)), "{keys:?}");
        }
    }
}

//! Sums by key, with the speed of a hash map and the deterministic snapshot of a sorted map.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

use foldhash::fast::RandomState;
use serde::{Deserialize, Serialize, Serializer};

/// A sum for each key.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct Totals<K: Eq + Hash>(HashMap<K, i64, RandomState>);

impl<K: Copy + Ord + Hash> Totals<K> {
    /// Returns the sum of a key, which starts at 0.
    #[inline]
    pub fn of(&mut self, key: K) -> &mut i64 {
        self.0.entry(key).or_default()
    }

    /// Returns all sums in the order of their keys.
    #[must_use]
    pub fn sorted(&self) -> BTreeMap<K, i64> {
        self.0.iter().map(|(key, sum)| (*key, *sum)).collect()
    }
}

impl<K: Copy + Ord + Hash + Serialize> Serialize for Totals<K> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_newtype_struct("Totals", &self.sorted())
    }
}

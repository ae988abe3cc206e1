//! A service has one channel for each of its targets, or for each partition of a target.

use std::collections::BTreeMap;

use crate::base::declaration::Target;
use crate::base::partition::{Partition, of_message};

/// The number of partitions of each target that has any.
pub(crate) type TargetPartitions = BTreeMap<String, u32>;

/// The targets that a build declares, each with the names of the channels to its partitions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Targets(Vec<(Target, Vec<String>)>);

impl Targets {
    pub(crate) fn new(declared: &[Target], partitions: &TargetPartitions) -> Self {
        let channels = |name: &str| match partitions.get(name) {
            Some(count) => Partition::all(*count).map(|partition| partition.name(name)).collect(),
            None => vec![name.to_owned()],
        };
        Self(declared.iter().map(|target| (*target, channels(target.name))).collect())
    }

    pub(crate) fn channels(&self) -> impl Iterator<Item = &str> {
        self.0.iter().flat_map(|(_, channels)| channels).map(String::as_str)
    }

    /// Returns the channel that carries a message.
    pub(crate) fn channel_of(&self, target: &str, message: &[u8]) -> &str {
        let (target, channels) =
            self.0.iter().find(|(it, _)| it.name == target).expect("a stage sends to a declared target");
        match &channels[..] {
            [only] => only,
            all => &all[of_message(target.hash, message, all.len() as u32).index as usize],
        }
    }
}

//! Refuses a build that divides the keys among partitions in another way than the stored data does.

use disruptor_journal::Sequence;

use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::partition::{Partition, hash_stored};
use crate::config::Config;
use crate::stored::entry::{Entry, Origin};
use crate::stored::manifest::Manifest;
use crate::stored::source::Source;

/// How many of the log's last entries are routed again.
const CHECKED_ENTRIES: Sequence = 1_024;

/// Records the build's partitions in the manifest, unless it has others.
pub(super) fn admit_partitions(manifest: &mut Manifest, config: &Config) -> Result<(), Failure> {
    let refuse = |reason: String| Err(Failure::new(FailureKind::Settings, reason));
    let describe = |partition: Option<Partition>| match partition {
        Some(Partition { index, count }) => format!("partition {index} of {count}"),
        None => "a service without partitions".to_owned(),
    };
    if manifest.generation > 0 && manifest.partition != config.partition {
        let [stored, own] = [manifest.partition, config.partition].map(describe);
        return refuse(format!(
            "the log belongs to {stored}, but this build runs it as {own}: restore its `partitions`"
        ));
    }
    manifest.partition = config.partition;
    for (target, count) in config.target_partitions() {
        let stored = *manifest.target_partitions.entry(target.clone()).or_insert(count);
        if stored != count {
            return refuse(format!(
                "it has sent to {stored} partitions of `{target}`, but this build gives `{target}` {count}: \
                 restore its `partitions`"
            ));
        }
    }
    Ok(())
}

/// Fails if this build would have given a recent call to another partition, which lacks the state of its key.
pub(super) fn check_keys<D: Declaration>(log: &impl Source, config: &Config) -> Result<(), Failure> {
    let Some(own) = config.partition else { return Ok(()) };
    let has_moved = |_, entry: Entry<'_>| match entry {
        // These stay in the partition that has made them, whatever their keys are.
        Entry::Call { origin: Origin::Timer { .. } | Origin::Effect(..), .. } => false,
        Entry::Call { input, .. } => {
            hash_stored::<D>(input).is_ok_and(|it| Partition::of(it, own.count) != own)
        }
        _ => false,
    };
    let from = (log.sequences()?.end - CHECKED_ENTRIES).max(0);
    let Some(moved) = log.find(from, has_moved)? else { return Ok(()) };
    let reason = format!(
        "this build gives the key of call {moved} to another partition: restore the function of `partition`"
    );
    Err(Failure::new(FailureKind::Settings, reason))
}

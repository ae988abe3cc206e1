//! The manifest: what recovery depends on, apart from the log and the saved states.
//!
//! The manifest is stored in a note of the log, and in every snapshot.
//!
//! A change, such as a new stage, is planned with the sequence `UNRECORDED`, and gets its real sequence from
//! `effective_by`.

use std::collections::BTreeMap;

use disruptor_engine::Stream;
use disruptor_journal::Sequence;
use serde::{Deserialize, Serialize};

use super::contract::TypeHistory;
use super::source::Source;
use crate::base::declaration::{StageInfo, StageKind};
use crate::base::failure::{Failure, FailureKind};
use crate::base::partition::Partition;

pub(crate) const NOTE: &str = "manifest";
const FORMAT: u32 = 1;

/// The sequence of a change that no leader has recorded yet. It lies after every entry.
pub(crate) const UNRECORDED: Sequence = Sequence::MAX;

/// `docs/reference/formats.md` specifies the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) format: u32,
    /// Counts the changes. It is 0 for data that was stored without a manifest.
    pub(crate) generation: u64,
    /// The stateful stages and the effects, in the order of the declaration.
    pub(crate) stages: Vec<Stage>,
    /// The ids of removed stages. Older snapshots may hold their states, so no other stage gets these ids.
    pub(crate) retired: Vec<String>,
    /// From this sequence on, overdue timers fire in order, and outputs must read back. Earlier entries keep
    /// the rules under which they were answered.
    pub(crate) strict_from: Sequence,
    /// The states were last rebuilt from the log at this sequence, which outdates the earlier snapshots.
    pub(crate) rebuilt_at: Sequence,
    /// The generation of that rebuild.
    pub(crate) rebuilt_in: u64,
    /// The current stages can't reproduce the results of the entries before this sequence.
    pub(crate) replays_from: Sequence,
    /// The hashes of earlier snapshots cover other stages or other workers.
    pub(crate) hashes_from: Sequence,
    /// A stage that is now removed may have sent messages for earlier calls, which a replay would lose.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) messages_from: Sequence,
    /// The [id](super::builds::Build::id) of the build that has led last.
    #[serde(default)]
    pub(crate) build: u32,
    /// Where a leader has last gone live with states that other replicas may not share, or 0. A new build may
    /// keep more in its states than the old one, and each replica began with that when it was upgraded.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) build_from: Sequence,
    #[serde(default, skip_serializing_if = "TypeHistory::is_empty")]
    pub(crate) shapes: TypeHistory,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) partition: Option<Partition>,
    /// How many partitions each target has, if it has any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) target_partitions: BTreeMap<String, u32>,
}

fn is_zero(sequence: &Sequence) -> bool {
    *sequence == 0
}

/// A stateful stage or an effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stage {
    /// Names the stage's saved state, position and skips, and seeds its random numbers. It never changes.
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) former_names: Vec<String>,
    pub(crate) is_effect: bool,
    /// `None` if the stage was stored without a manifest, and no snapshot shows the number.
    pub(crate) workers: Option<usize>,
    /// `None` unless the stage is a shard that was stored with a manifest.
    pub(crate) shard_key: Option<String>,
    /// The first sequence that the stage handles.
    pub(crate) first: Sequence,
    /// Earlier calls were handled by other workers, so their ids and random numbers can't be reproduced.
    pub(crate) resharded_at: Sequence,
    /// How often the stage was resharded.
    pub(crate) reshards: u32,
    /// Whether any build of the stage has had a channel.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) sends: bool,
}

impl Stage {
    pub(crate) fn new(name: &str, first: Sequence) -> Self {
        Self { id: name.to_owned(), name: name.to_owned(), first, ..Self::default() }
    }

    /// Returns true if this stored stage agrees with the declared stage `info` on whether it is an effect.
    pub(crate) fn has_kind_of(&self, info: &StageInfo) -> bool {
        self.is_effect == (info.kind == StageKind::Effect)
    }
}

impl Manifest {
    /// Returns a manifest with these stages. The other fields get the values that apply to old data, which
    /// was stored without a manifest.
    pub(crate) fn with_stages(stages: Vec<Stage>, retired: Vec<String>) -> Self {
        Self { format: FORMAT, stages, retired, strict_from: UNRECORDED, ..Self::default() }
    }

    /// Returns a manifest under which no stateful stage ever runs its handler. `Machine::router` uses it to
    /// find out which workers a call would reach, without handling the call.
    pub(crate) fn unstarted(stages: &[StageInfo]) -> Self {
        let stages = stages.iter().map(|info| Stage::new(info.name, UNRECORDED)).collect();
        Self::with_stages(stages, Vec::new())
    }

    pub(crate) fn load(log: &impl Source) -> Result<Option<Self>, Failure> {
        log.note(NOTE).map_err(Failure::storage)?.map(|note| Self::decode(&note)).transpose()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Failure> {
        match serde_json::from_slice::<Self>(bytes) {
            Ok(manifest) if manifest.format == FORMAT => Ok(manifest),
            _ => Err(Failure::new(FailureKind::Version, "the manifest has an unknown format")),
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a manifest has only texts as keys, and no float")
    }

    /// Stores the manifest in a note of the log. None of its sequences may still be `UNRECORDED`.
    pub(crate) fn save(&self, log: &Stream) -> Result<(), Failure> {
        // `effective_by` lowers every sequence to at most its argument, so `capped` differs from `self` only
        // if a sequence is `UNRECORDED`.
        let capped = self.clone().effective_by(UNRECORDED - 1);
        assert_eq!(*self, capped, "a change has no sequence");
        log.save_note(NOTE, &self.encode()).map_err(Failure::storage)
    }

    /// Returns the stateful stage or the effect with this name.
    ///
    /// # Panics
    /// Panics if the manifest lacks the stage. A manifest that was planned for this build has all of the
    /// build's stateful stages and effects.
    pub(crate) fn stage(&self, name: &str) -> &Stage {
        self.stages.iter().find(|stage| stage.name == name).expect("the plan lists the declared stages")
    }

    pub(crate) fn effects(&self) -> impl Iterator<Item = &Stage> {
        self.stages.iter().filter(|stage| stage.is_effect)
    }

    /// Returns the sequence at which a reshard last moved states to other workers, or 0 if none has. The
    /// result may be too high, but is never too low.
    ///
    /// A replay from a snapshot before that move doesn't lead to the current states.
    pub(crate) fn states_moved_at(&self) -> Sequence {
        let workers_changed_at = self.stages.iter().map(|stage| stage.resharded_at).max().unwrap_or(0);
        // A move raises both values to its sequence, but other changes can raise each of them further:
        // - `workers_changed_at` also rises if the workers change and no states move.
        // - `replays_from` also rises if a stage is removed.
        // So the lower value is the better estimate.
        workers_changed_at.min(self.replays_from)
    }

    /// Whether a replica is sure to have the same states as the leader. `first_entry` is the sequence at
    /// which the replica's current run began to read the log.
    pub(crate) fn run_shares_leaders_states(&self, first_entry: Sequence) -> bool {
        // A new build may keep extra data in its states. Each replica collects that data only from its own
        // upgrade on, so the states can differ. In that case, a new leader sets `build_from` to the end of
        // the log. Only a run that began after `build_from` is sure to match that leader.
        let was_never_set = self.build_from == 0;
        was_never_set || first_entry > self.build_from
    }

    /// Returns the sequence after which a run's snapshots must have the same hashes as the leader's.
    ///
    /// If the run's states may differ from the leader's, this returns [`UNRECORDED`]. That is the highest
    /// sequence, so no snapshot is compared.
    pub(crate) fn snapshots_compared_after(&self, first_entry: Sequence) -> Sequence {
        if self.run_shares_leaders_states(first_entry) { self.hashes_from } else { UNRECORDED }
    }

    /// Lowers every sequence in the manifest to at most `end`, the end of the log.
    ///
    /// Each sequence says where a change, such as a new stage, takes effect:
    ///
    /// - A planned change has the sequence `UNRECORDED`, which is `Sequence::MAX`. It gets `end`.
    /// - A recorded change keeps its sequence, unless the log has become shorter than that.
    pub(crate) fn effective_by(mut self, end: Sequence) -> Self {
        let of_stages = self.stages.iter_mut().flat_map(|stage| [&mut stage.first, &mut stage.resharded_at]);
        let of_manifest = [
            &mut self.strict_from,
            &mut self.rebuilt_at,
            &mut self.replays_from,
            &mut self.hashes_from,
            &mut self.messages_from,
            &mut self.build_from,
        ];
        for sequence in of_stages.chain(of_manifest) {
            *sequence = end.min(*sequence);
        }
        self
    }

    /// Whether the stages would run the same under `other` as under this manifest, so that they can switch to
    /// `other` without a restart.
    ///
    /// This ignores `strict_from`. The caller must compare that field too, with `has_same_rules_below`.
    pub(crate) fn runs_like(&self, other: &Self) -> bool {
        // For an effect, only the id and the name matter. A stateful stage must match in every field.
        let runs_the_same = |(ours, theirs): (&Stage, &Stage)| {
            if ours.is_effect {
                theirs.is_effect && ours.id == theirs.id && ours.name == theirs.name
            } else {
                ours == theirs
            }
        };
        self.rebuilt_at == other.rebuilt_at
            && self.rebuilt_in == other.rebuilt_in
            && self.messages_from == other.messages_from
            && self.shapes == other.shapes
            && self.partition == other.partition
            && self.target_partitions == other.target_partitions
            && self.stages.len() == other.stages.len()
            && self.stages.iter().zip(&other.stages).all(runs_the_same)
    }
}

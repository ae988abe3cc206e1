//! The operator's decisions. Every replay and every replica must follow these decisions, so they are stored
//! in a note of the log, which is replicated.

use std::collections::BTreeMap;

use disruptor_engine::Stream;
use disruptor_journal::Sequence;
use serde::{Deserialize, Serialize};

use super::manifest::Manifest;
use super::source::Source;
use crate::base::failure::{Failure, FailureKind};
use crate::base::skip::Skip;

pub(crate) const NOTE: &str = "decisions";
const FORMAT: u32 = 1;

/// What lets later runs get past a failure. A decision either skips an input, a timer or an effect, or
/// accepts a divergence.
#[derive(Clone, Debug, Default, Eq, Serialize, Deserialize)]
pub(crate) struct Decisions {
    format: u32,
    pub(crate) skips: Vec<Skip>,
    /// True until a leader knows that the last skip is replicated. No run starts meanwhile, because a new
    /// leader may undo the skip. Outputs that were written in between would stay, and lack those of the
    /// skipped call.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_tentative: bool,
    /// Hashes that were written to the log before this sequence aren't compared.
    pub(crate) accepted_below: Sequence,
    /// Whether that acceptance makes all replicas copy the outputs of one. Those of releases up to dd7a798a
    /// don't.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    unifies_outputs: bool,
    /// For each stage that was added before there were manifests, the first sequence that the stage handles.
    #[serde(default)]
    pub(crate) new_stages: BTreeMap<String, Sequence>,
}

/// Erasing a reason decides nothing, so reasons aren't compared.
impl PartialEq for Decisions {
    fn eq(&self, other: &Self) -> bool {
        let Self { format, skips, is_tentative, accepted_below, unifies_outputs, new_stages } = other;
        self.has_skips(skips)
            && (self.format, self.is_tentative, self.accepted_below)
                == (*format, *is_tentative, *accepted_below)
            && (self.unifies_outputs, &self.new_stages) == (*unifies_outputs, new_stages)
    }
}

/// Returns where the log ended when a divergence was last accepted. Returns `None` if none was accepted, or
/// if a release up to dd7a798a recorded the acceptance.
#[doc(hidden)]
pub fn last_acceptance(log: &Stream) -> Result<Option<Sequence>, Failure> {
    let decisions = Decisions::load(log)?;
    // Earlier releases didn't make all replicas copy the outputs of one, so their acceptances don't count.
    Ok(decisions.unifies_outputs.then_some(decisions.accepted_below))
}

impl Decisions {
    /// If the note doesn't exist, there are no decisions yet.
    pub(crate) fn load(log: &impl Source) -> Result<Self, Failure> {
        let Some(note) = log.note(NOTE).map_err(Failure::storage)? else {
            // Set `format` as `save` does. Callers detect a new decision by comparing two results of `load`,
            // so a missing note must equal a saved note without decisions.
            return Ok(Self { format: FORMAT, ..Self::default() });
        };
        match serde_json::from_slice::<Self>(&note) {
            Ok(decisions) if decisions.format == FORMAT => Ok(decisions),
            _ => Err(Failure::new(FailureKind::Version, "the recorded skips have an unknown format")),
        }
    }

    pub(crate) fn save(&mut self, log: &Stream) -> Result<(), Failure> {
        self.format = FORMAT;
        log.save_note(NOTE, &serde_json::to_vec(self).map_err(Failure::storage)?).map_err(Failure::storage)
    }

    /// Whether exactly these skips are decided, for whatever reasons.
    pub(crate) fn has_skips(&self, skips: &[Skip]) -> bool {
        fn decided(skip: &Skip) -> (Sequence, FailureKind, Option<&str>) {
            (skip.sequence, skip.kind, skip.stage.as_deref())
        }
        self.skips.iter().map(decided).eq(skips.iter().map(decided))
    }

    /// Returns the sequences of the skipped inputs, in ascending order.
    pub(crate) fn skipped_inputs(&self) -> Vec<Sequence> {
        let inputs = self.skips.iter().filter(|skip| skip.kind == FailureKind::Input);
        let mut sequences: Vec<_> = inputs.map(|skip| skip.sequence).collect();
        sequences.sort_unstable();
        sequences
    }

    /// Records that the operator, or the service itself, has decided to continue after a failure. `end` is
    /// the end of the log.
    pub(crate) fn skip_or_accept_divergence(
        &mut self,
        failure: &Failure,
        manifest: Option<&Manifest>,
        end: Sequence,
    ) {
        // The results differ from the leader's hashes, or the failure has no sequence. Either way, there
        // is no entry to skip. Instead, stop comparing results with the hashes logged before `end`.
        let Some(sequence) = failure.sequence.filter(|_| !failure.kind.is_about_results()) else {
            self.accepted_below = end;
            self.unifies_outputs = true;
            return;
        };
        // A skip names its stage by the id, which survives a rename.
        let stage = failure.stage.as_ref().map(|name| {
            let listed =
                manifest.and_then(|manifest| manifest.stages.iter().find(|stage| stage.name == *name));
            listed.map_or(name, |stage| &stage.id).clone()
        });
        self.skips.push(Skip { sequence, kind: failure.kind, stage, reason: failure.reason.clone() });
        self.is_tentative = true;
    }

    /// Records the operator's skip of an input, such as one that crashes the process.
    pub(crate) fn force_skip(&mut self, sequence: Sequence) {
        self.skip_untried(sequence, "the operator forced the skip");
    }

    /// No stage has reported a failure, so the skip names none.
    pub(crate) fn skip_untried(&mut self, sequence: Sequence, reason: &str) {
        let reason = reason.to_owned();
        self.skips.push(Skip { sequence, kind: FailureKind::Input, stage: None, reason });
    }

    /// Returns the skips that concern the stage with this id.
    pub(crate) fn of_stage(&self, stage: &str) -> Vec<(Sequence, FailureKind)> {
        let own = self.skips.iter().filter(|skip| skip.stage.as_deref() == Some(stage));
        own.map(|skip| (skip.sequence, skip.kind)).collect()
    }
}

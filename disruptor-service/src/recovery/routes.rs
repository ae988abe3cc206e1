//! Notices a build that computes other shard keys, although its declaration names the same field.
//!
//! A snapshot holds a few recent inputs, and the worker that each of them reaches. A later build routes the
//! same inputs. Only plain stages run for this. So it covers only the shards whose upstream stages are all
//! plain.

use disruptor_journal::Sequence;

use crate::base::declaration::{Declaration, StageKind};
use crate::base::failure::Failure;
use crate::config::Config;
use crate::snapshot::{Sample, Snapshot};
use crate::stages::machine::Machine;
use crate::stages::wiring::Recipe;
use crate::stored::entry::Entry;
use crate::stored::manifest::{Manifest, Stage};
use crate::stored::source::Source;

/// The number of entries before a snapshot from which its samples are taken.
const SAMPLED_ENTRIES: Sequence = 4_096;
const MAX_SAMPLES: usize = 64;
const MAX_SAMPLE_BYTES: usize = 16 << 10;

/// Returns the stages that must run to find out which workers get a call, as indices into `D::STAGES`. The
/// result may be empty.
fn routing_stages<D: Declaration>() -> Vec<usize> {
    let mut needed = Vec::new();
    for row in 0..D::TOPOLOGY.stages.len() {
        let Some(stage) = stage_of::<D>(row) else { continue };
        let routes_by_key = D::STAGES[stage].shard_key.is_some() && D::STAGES[stage].workers > 1;
        if !routes_by_key {
            continue;
        }
        // The upstream stages may compute the shard's key, so they must run too. If one of them is stateful
        // or an effect, it can't run just for this check, so the shard is left out.
        let upstream: Vec<usize> = upstream_rows::<D>(row).into_iter().filter_map(stage_of::<D>).collect();
        if upstream.iter().all(|&index| D::STAGES[index].kind == StageKind::Plain) {
            needed.extend(upstream);
            needed.push(stage);
        }
    }
    needed
}

/// Converts a row, which is an index into the topology, to the index of the same stage in `D::STAGES`.
/// Returns `None` for the built-in stages `journal` and `replicate`, which `D::STAGES` leaves out.
fn stage_of<D: Declaration>(row: usize) -> Option<usize> {
    let name = D::TOPOLOGY.stages[row].name.trim_start_matches("r#");
    D::STAGES.iter().position(|stage| stage.name == name)
}

/// Returns the rows of the topology for which this row waits, directly or through others.
fn upstream_rows<D: Declaration>(row: usize) -> Vec<usize> {
    let rows = D::TOPOLOGY.stages;
    let mut upstream = Vec::new();
    let mut unvisited = rows[row].after.to_vec();
    while let Some(row) = unvisited.pop() {
        if !upstream.contains(&row) {
            upstream.push(row);
            unvisited.extend(rows[row].after);
        }
    }
    upstream
}

/// Returns distinct inputs of recent calls, to store in the snapshot that ends at `next`. A later build uses
/// them to check that it routes calls to the same workers.
///
/// `skipped` has the sequences of calls to leave out. `previous` has the previous snapshot's samples, which
/// fill any room that is left.
pub(crate) fn recent_inputs<D: Declaration>(
    log: &impl Source,
    next: Sequence,
    skipped: &[Sequence],
    previous: &[Sample],
) -> Result<Vec<Vec<u8>>, Failure> {
    let mut inputs = Vec::<Vec<u8>>::new();
    // Inputs are of no use if no shard's routing can be checked.
    if routing_stages::<D>().is_empty() {
        return Ok(inputs);
    }
    let mut look_back = SAMPLED_ENTRIES;
    loop {
        // The range may begin before the log does. The search then starts at the log's first entry.
        log.find(next - look_back, |sequence, entry| {
            if sequence < next
                && let Entry::Call { input, .. } = entry
                && !skipped.contains(&sequence)
            {
                add_input(&mut inputs, input);
            }
            sequence >= next || inputs.len() == MAX_SAMPLES
        })?;
        for sample in previous {
            add_input(&mut inputs, &sample.input);
        }
        let has_searched_whole_log = look_back >= next;
        if !inputs.is_empty() || has_searched_whole_log {
            return Ok(inputs);
        }
        // The last entries may have no call, for example if they only fire timers. So look further back.
        look_back = look_back.saturating_mul(16);
    }
}

fn add_input(inputs: &mut Vec<Vec<u8>>, input: &[u8]) {
    let is_within_limits = input.len() <= MAX_SAMPLE_BYTES && inputs.len() < MAX_SAMPLES;
    if is_within_limits && !inputs.iter().any(|sampled| sampled == input) {
        inputs.push(input.to_vec());
    }
}

/// Pairs each input with the worker to which this build sends it, in each shard that can be checked. A
/// snapshot stores these samples, so that a later build can notice that it computes other shard keys.
pub(crate) fn sample<D: Declaration>(
    recipe: &Recipe<D>,
    manifest: &Manifest,
    inputs: Vec<Vec<u8>>,
) -> Vec<Sample> {
    // There is no router if no shard can be checked, or if one of those stages can't be created in this
    // process.
    let Some(mut router) = Machine::router(recipe, &routing_stages::<D>()) else { return Vec::new() };
    let stage_id = |name: &str| manifest.stage(name).id.clone();
    let to_sample = |input: Vec<u8>| {
        let workers = router
            .route(&input)
            .into_iter()
            .map(|(shard_name, worker)| (stage_id(shard_name), worker))
            .collect();
        Sample { input, workers }
    };
    inputs.into_iter().map(to_sample).collect()
}

/// Routes the snapshot's sample inputs with this build. Returns the names of the shards in which an input now
/// reaches a different worker than the snapshot recorded. A name may occur several times.
pub(super) fn rerouted<D: Declaration>(
    recipe: &Recipe<D>,
    snapshot: &Snapshot,
    manifest: &Manifest,
    config: &Config,
) -> Vec<&'static str> {
    let stages = routing_stages::<D>();
    let mut rerouted = Vec::new();
    let Some(mut router) = Machine::router(recipe, &stages) else { return rerouted };
    // A sample identifies a shard by `id`, but `router` does so by `name`. Workers are comparable only if
    // both mean the same shard, and that shard wasn't resharded since the snapshot.
    let is_comparable = |id: &str, name: &str| {
        let mut with_id = manifest.stages.iter().filter(|stage| stage.id == id);
        with_id.any(|stage| has_name(stage, name, config) && has_same_workers(stage, snapshot))
    };
    for sample in &snapshot.samples {
        for (name, new_worker) in router.route(&sample.input) {
            let mut recorded = sample.workers.iter();
            if recorded.any(|(id, old_worker)| *old_worker != new_worker && is_comparable(id, name)) {
                rerouted.push(name);
            }
        }
    }
    rerouted
}

/// Whether a stage of the manifest has this name now, had it earlier, or is renamed to it by `config`.
fn has_name(stage: &Stage, name: &str, config: &Config) -> bool {
    stage.name == name
        || stage.former_names.iter().any(|former| former == name)
        || config.renamed_stages.iter().any(|it| it.old == stage.name && it.new == name)
}

/// Whether `stage` is in the snapshot's manifest, and hasn't been resharded since. A reshard moves inputs to
/// other workers on purpose.
fn has_same_workers(stage: &Stage, snapshot: &Snapshot) -> bool {
    let Some(saved) = &snapshot.manifest else { return false };
    saved.stages.iter().any(|it| it.id == stage.id && it.reshards == stage.reshards)
}

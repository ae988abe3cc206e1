//! Notices a build that computes other shard keys, although its declaration names the same field.
//!
//! A snapshot holds a few recent inputs, and the worker that each of them reaches. A later build routes the
//! same inputs. Only plain stages run for this, so it covers the shards that follow no stateful stage.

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

/// Returns the indices of the stages that must run to find out which workers get a call: each shard with a
/// key and several workers that has only plain stages upstream, and those upstream stages. The result is
/// empty if there is no such shard.
fn routing_stages<D: Declaration>() -> Vec<usize> {
    let rows = D::TOPOLOGY.stages;
    let mut needed = Vec::new();
    // A row is an index into the topology, and a stage is an index into `D::STAGES`.
    let stage_of =
        |row: usize| D::STAGES.iter().position(|it| it.name == rows[row].name.trim_start_matches("r#"));
    for row in 0..rows.len() {
        let is_shard = |stage: &usize| D::STAGES[*stage].shard_key.is_some() && D::STAGES[*stage].workers > 1;
        let Some(shard) = stage_of(row).filter(is_shard) else { continue };
        let upstream: Vec<_> = upstream_rows::<D>(row).into_iter().filter_map(stage_of).collect();
        if upstream.iter().all(|stage| D::STAGES[*stage].kind == StageKind::Plain) {
            needed.extend(upstream.into_iter().chain([shard]));
        }
    }
    needed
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

/// Returns the inputs to sample for a snapshot that ends at `next`: distinct calls from the entries before
/// it, filled up with the `previous` snapshot's samples. `skipped` lists the inputs that must not run.
pub(crate) fn recent_inputs<D: Declaration>(
    log: &impl Source,
    next: Sequence,
    skipped: &[Sequence],
    previous: &[Sample],
) -> Result<Vec<Vec<u8>>, Failure> {
    let mut inputs = Vec::<Vec<u8>>::new();
    if routing_stages::<D>().is_empty() {
        return Ok(inputs);
    }
    let mut look_back = SAMPLED_ENTRIES;
    loop {
        // This search only visits the entries, and its condition says where to stop.
        log.find(next - look_back, |sequence, entry| {
            if let Entry::Call { input, .. } = entry
                && sequence < next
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
        // The last entries may all be ticks, so look further back until there is a call.
        look_back = look_back.saturating_mul(16);
    }
}

/// Adds an input to the sampled ones, if it is new and within the limits.
fn add_input(inputs: &mut Vec<Vec<u8>>, input: &[u8]) {
    if input.len() <= MAX_SAMPLE_BYTES && inputs.len() < MAX_SAMPLES && !inputs.iter().any(|it| it == input) {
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
    let Some(mut router) = Machine::router(recipe, &routing_stages::<D>()) else { return Vec::new() };
    let route = |input: Vec<u8>| {
        let workers = router.route(&input).into_iter();
        let workers = workers.map(|(name, worker)| (manifest.stage(name).id.clone(), worker)).collect();
        Sample { input, workers }
    };
    inputs.into_iter().map(route).collect()
}

/// Returns the names of the shards in which this build sends one of the snapshot's sample inputs to another
/// worker than the snapshot has recorded. A name may occur several times.
pub(super) fn rerouted<D: Declaration>(
    recipe: &Recipe<D>,
    snapshot: &Snapshot,
    manifest: &Manifest,
    config: &Config,
) -> Vec<&'static str> {
    let stages = routing_stages::<D>();
    let mut rerouted = Vec::new();
    let Some(mut router) = Machine::router(recipe, &stages) else { return rerouted };
    let has_name = |stage: &Stage, name: &str| {
        let is_renamed = config.renamed_stages.iter().any(|it| it.old == stage.name && it.new == name);
        stage.name == name || is_renamed || stage.former_names.iter().any(|former| former == name)
    };
    // If a reshard was recorded after the snapshot, the samples say nothing about the current workers.
    let has_sampled_workers = |stage: &Stage| {
        let mut saved_stages = snapshot.manifest.iter().flat_map(|it| &it.stages);
        saved_stages.any(|saved| saved.id == stage.id && saved.reshards == stage.reshards)
    };
    let is_comparable = |id: &str, name: &str| {
        let mut stages = manifest.stages.iter();
        stages.any(|stage| stage.id == id && has_name(stage, name) && has_sampled_workers(stage))
    };
    for Sample { input, workers } in &snapshot.samples {
        for (name, worker) in router.route(input) {
            if workers.iter().any(|(id, recorded)| *recorded != worker && is_comparable(id, name)) {
                rerouted.push(name);
            }
        }
    }
    rerouted
}

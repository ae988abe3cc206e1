//! A server has a service's outputs only while it has a replica of the log.

use std::time::Duration;

use disruptor_api::Definition;
use disruptor_cluster::replication::move_aside;

use super::Result;
use crate::cluster::Cluster;
use crate::cluster::record::has_own_files;
use crate::services::{OutputsState, ServiceHost, outputs_name};
use crate::util::log;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Removes or creates the outputs, and returns whether this server should have them. `removed` is their
/// definition while they are removed.
pub(super) fn follow(
    removed: &mut Option<Definition>,
    cluster: &Cluster,
    host: &ServiceHost,
) -> Result<bool> {
    let name = outputs_name(&host.name);
    let pipelines = &cluster.pipelines;
    let is_elsewhere = || cluster.elsewhere.has(&host.name) && !cluster.replicas.has_local(&host.name);
    if !is_elsewhere() {
        if let Some(definition) = removed {
            pipelines.create(definition.clone()).map_err(|it| it.line())?;
            *removed = None;
        }
        return Ok(true);
    }
    let Some(outputs) = pipelines.get(&name) else { return Ok(false) };
    let _one_at_a_time = pipelines.lock_changes();
    let Some(id) = cluster.elsewhere.list().get(&host.name).map(|it| it.id).filter(|_| is_elsewhere()) else {
        return Ok(false);
    };
    let stream = outputs.pipeline.stream();
    let directory = pipelines.directory().join(&name);
    // The log's servers compute the same outputs, but have their own files and dead letters.
    let is_empty = stream.first_sequence()? == stream.next_sequence();
    let has_letters = !matches!(crate::letters::dead_letters(stream), Ok(None));
    let is_copy = (is_empty || cluster.outputs.marks(&host.name).come_from(id)?) && !has_letters;
    let definition = outputs.pipeline.spec().clone();
    pipelines.close_local(outputs, CLOSE_TIMEOUT).map_err(|it| it.line())?;
    *removed = Some(definition);
    host.replica.set_outputs(OutputsState::Unchecked);
    if !is_copy || has_own_files(&directory) {
        let moved = move_aside(&directory)?;
        log(format_args!(
            "pipeline `{name}`: moved it to {}, because the service has moved",
            moved.display()
        ));
    }
    pipelines.remove_closed(&name).map_err(|it| it.line())?;
    Ok(false)
}

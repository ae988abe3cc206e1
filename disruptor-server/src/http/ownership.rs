//! Refuses the changes to a service's log and outputs that only the service may make.

use std::sync::Arc;

use disruptor_api::Code;

use super::lookup::find;
use super::problem::{ApiError, Result};
use crate::app::App;
use crate::pipelines::Hosted;
use crate::services::write_protection;

/// Returns the pipeline with this name. Fails if only a service may write to the pipeline.
pub(super) fn find_writable(app: &App, name: &str) -> Result<Arc<Hosted>> {
    let hosted = find(app, name)?;
    match write_protection(hosted.pipeline.spec()) {
        Some(problem) => Err(owned_by_service(problem.text).help(problem.help.unwrap_or_default())),
        None => Ok(hosted),
    }
}

/// Refuses to delete a pipeline that one of this program's services needs.
pub(super) fn refuse_deletion_if_service_runs(app: &App, name: &str) -> Result {
    let kinds = app.pipelines.kinds();
    let Some(service) = kinds.services.owner_of(name) else { return Ok(()) };
    let help =
        "stop the program, and delete the pipeline through `disruptor serve` on the same data directory";
    let detail = format!("the running service `{}` needs the pipeline `{name}`", service.name);
    Err(owned_by_service(detail).help(help))
}

/// Refuses to start or stop the stages of a service's log, because only the service controls them.
pub(super) fn refuse_start_or_stop_of_service(hosted: &Hosted) -> Result {
    let Some(service) = hosted.pipeline.service() else { return Ok(()) };
    let detail =
        format!("the stages of the service `{}` can't be started or stopped separately", service.name);
    let help = format!("restart the service with `disruptor service restart {}`", service.name);
    Err(owned_by_service(detail).help(help))
}

/// Refuses to resend a dead letter if the pipeline belongs to a replicated service. Each replica computes the
/// service's outputs itself, so the resent event would exist only on this server.
pub(super) fn refuse_resend_in_replicated_service(app: &App, hosted: &Hosted) -> Result {
    if let Some(service) = &hosted.pipeline.spec().service
        && let Some(cluster) = &app.cluster
        && cluster.replicas.has(service)
    {
        let detail = "a resent output would make the sequences on this server differ from the other replicas";
        let help = "deliver the event yourself, and then dismiss the dead letter";
        return Err(owned_by_service(detail.to_owned()).help(help));
    }
    Ok(())
}

/// Returns the 409 for a change that only the pipeline's service may make.
fn owned_by_service(detail: String) -> ApiError {
    ApiError::conflict(detail).code(Code::OwnedByService)
}

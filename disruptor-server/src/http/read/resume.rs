//! Checks that a reader resumes in the pipeline that it has read before, and not in a replacement.

use axum::body::Body;
use axum::http::{HeaderMap, Request, StatusCode};
use disruptor_api::{Code, ServicePhase};

use crate::http::Shared;
use crate::http::access::ClientAddress;
use crate::http::commits::catch_up_with_leader;
use crate::http::forward::Leader;
use crate::http::headers::LAST_EVENT_ID;
use crate::http::last_event::LastEvent;
use crate::http::lookup::find;
use crate::http::problem::{ApiError, Result};
use crate::pipelines::Hosted;

impl LastEvent {
    /// Checks that `self`, the last event that a resuming reader has received, belongs to the pipeline
    /// `name`.
    ///
    /// Fails with 410 if the event doesn't belong to it, as after the pipeline was recreated. Fails with 503
    /// if this server can't tell yet.
    pub(super) async fn verify(
        self,
        app: &Shared,
        name: &str,
        hosted: &Hosted,
        client_address: ClientAddress,
        headers: &HeaderMap,
    ) -> Result {
        // The replicated service whose outputs the pipeline holds, if any.
        let source_service = hosted.pipeline.spec().service.as_deref().filter(|service| {
            *service != name && app.cluster.as_ref().is_some_and(|it| it.replicas.has(service))
        });
        // Each replica of a service has the same outputs under a different instance id, so the id proves
        // nothing there.
        // A pipeline that was restored from a backup with the event passes.
        if source_service.is_none()
            && self.instance.is_some_and(|it| hosted.lacks_event_of(it, self.sequence))
        {
            return Err(replaced(name, self));
        }
        if self.sequence < hosted.pipeline.stream().committed() {
            let has_other_time =
                self.time.is_some_and(|time| hosted.time_of(self.sequence).is_some_and(|own| own != time));
            return if has_other_time { Err(replaced(name, self)) } else { Ok(()) };
        }
        // The event isn't committed here. But this server might be a standby that is behind the server that
        // the reader used before, so ask the leader. For a service's outputs, ask the service's leader.
        if let Some(leader) = Leader::find(app, source_service.unwrap_or(name), headers).await? {
            return self.check_with_leader(leader, app, name, client_address, headers).await;
        }
        // This server is the leader, or the pipeline isn't replicated.
        // The event counts as absent only if this server also lacks it after catching up.
        self.check_absent_here(app, hosted, source_service)?;
        // A new leader that this server doesn't know of yet may have the event.
        catch_up_with_leader(app, source_service.unwrap_or(name)).await?;
        // The event may have arrived meanwhile, so check again.
        let current = find(app, name)?;
        self.check_absent_here(app, &current, source_service)?;
        Err(replaced(name, self))
    }

    /// Tells the reader to retry if this server has an event at `self.sequence`, even an uncommitted one, or
    /// may still produce one.
    fn check_absent_here(self, app: &Shared, hosted: &Hosted, source_service: Option<&str>) -> Result {
        // A service that is behind may still produce the event. Check that first, and the stream second. In
        // the other order, the service could write the event and catch up in between, and neither check would
        // notice the event.
        let may_produce = source_service.is_some_and(|service| is_behind(app, service));
        if may_produce || self.sequence < hosted.pipeline.stream().next_sequence() {
            return Err(ApiError::later(format!("event {} isn't committed here yet", self.sequence)));
        }
        Ok(())
    }

    /// Fails with 410 if the leader would reject a reader that resumes after this event.
    async fn check_with_leader(
        self,
        leader: Leader,
        app: &Shared,
        name: &str,
        client_address: ClientAddress,
        headers: &HeaderMap,
    ) -> Result {
        // Resume on the leader as the reader would, but ask for no events. Only the status matters.
        let request =
            Request::get(format!("/api/v1/disruptor/{name}/events?limit=0&stale=true")).body(Body::empty());
        let mut request = request.expect("the name is that of a pipeline");
        request.headers_mut().clone_from(headers);
        request.headers_mut().insert(LAST_EVENT_ID, self.to_header());
        let status = leader.forward(app, client_address, request).await?.status();
        if status.is_server_error() {
            return Err(ApiError::later(format!("the leader can't confirm event {}", self.sequence)));
        }
        if status == StatusCode::GONE { Err(replaced(name, self)) } else { Ok(()) }
    }
}

/// Returns the 410 for a reader whose `last` event isn't in the pipeline `name`.
fn replaced(name: &str, last: LastEvent) -> ApiError {
    let detail = format!("the pipeline `{name}` was replaced: it doesn't have the event {last}");
    ApiError::new(StatusCode::GONE, detail)
        .code(Code::PipelineReplaced)
        .help("read the new pipeline from its first event")
}

/// Whether a service on this server may still produce outputs that another replica already has.
fn is_behind(app: &Shared, service: &str) -> bool {
    let status = app.pipelines.services().get(service).map(|host| host.status());
    status.is_none_or(|status| status.phase != ServicePhase::Live || status.processed < status.committed)
}

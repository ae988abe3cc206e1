//! Checks that a reader resumes in the pipeline that it has read before, and not in a replacement.
//!
//! The reader names its last event by sequence, and optionally by time and *instance id*. The instance id is
//! a random number that a pipeline gets when it is created.

use axum::body::Body;
use axum::http::{HeaderMap, Request, StatusCode};
use disruptor_api::{Code, ServicePhase};

use crate::http::Shared;
use crate::http::access::Caller;
use crate::http::commits::confirm_end;
use crate::http::forward::Leader;
use crate::http::headers::LAST_EVENT_ID;
use crate::http::last_event::LastEvent;
use crate::http::lookup::find;
use crate::http::problem::ApiError;
use crate::pipelines::Hosted;

impl LastEvent {
    /// Fails with 410 if the reader's last event isn't an event of this pipeline, as after the pipeline was
    /// recreated. Fails with 503 if the answer isn't known yet.
    pub(super) async fn verify(
        self,
        app: &Shared,
        name: &str,
        hosted: &Hosted,
        caller: Caller,
        headers: &HeaderMap,
    ) -> Result<(), ApiError> {
        let outputs_of = replicated_service_of(app, name, hosted);
        // Don't compare instance ids for the outputs of a replicated service. Each replica has its own
        // outputs pipeline with a different id, although the events are the same.
        if outputs_of.is_none() {
            self.check_instance(name, hosted)?;
        }
        if self.sequence < hosted.pipeline.stream().committed() {
            return self.check_time(name, hosted);
        }
        // The event isn't committed here. But this server might be a standby that is behind the server that
        // the reader used before, so ask the leader. For a service's outputs, ask the service's leader.
        if let Some(leader) = Leader::find(app, outputs_of.unwrap_or(name), headers).await? {
            return self.check_with_leader(leader, app, name, caller, headers).await;
        }
        // There is no other leader to ask. The pipeline was replaced, unless the event may still arrive here.
        self.confirm_absent(app, name, hosted, outputs_of).await?;
        Err(replaced(name, self))
    }

    /// Fails with 410 if the instance id shows that the reader got the event from another pipeline. A
    /// pipeline that was restored from a backup of that one passes, if the backup includes the event.
    fn check_instance(self, name: &str, hosted: &Hosted) -> Result<(), ApiError> {
        let Some(instance) = self.instance else { return Ok(()) };
        if hosted.lacks(instance, self.sequence) { Err(replaced(name, self)) } else { Ok(()) }
    }

    /// Fails with 410 if the committed event with this sequence has another time.
    fn check_time(self, name: &str, hosted: &Hosted) -> Result<(), ApiError> {
        let Some(time) = self.time else { return Ok(()) };
        let has_other_time = hosted.time_of(self.sequence).is_some_and(|own| own != time);
        if has_other_time { Err(replaced(name, self)) } else { Ok(()) }
    }

    /// Succeeds only if the event is certainly missing: this server lacks it, both before and after
    /// confirming that it still leads. Otherwise fails, usually with an error that tells the reader to retry.
    async fn confirm_absent(
        self,
        app: &Shared,
        name: &str,
        hosted: &Hosted,
        outputs_of: Option<&str>,
    ) -> Result<(), ApiError> {
        self.check_absent(app, hosted, outputs_of)?;
        // This server may have lost the lead without knowing it, and its successor may have the event.
        confirm_end(app, outputs_of.unwrap_or(name)).await?;
        // The event may have arrived during that wait.
        let current = find(app, name)?;
        self.check_absent(app, &current, outputs_of)
    }

    /// Succeeds only if this server has no event with this sequence, not even an uncommitted one, and isn't
    /// about to produce one. Otherwise the error tells the reader to retry. `outputs_of` is the replicated
    /// service whose outputs the pipeline holds, if any.
    fn check_absent(self, app: &Shared, hosted: &Hosted, outputs_of: Option<&str>) -> Result<(), ApiError> {
        // Ask the service before the stream. In the other order, the service could write the event and catch
        // up between the two checks, and both would miss it.
        let may_produce = outputs_of.is_some_and(|service| is_behind(app, service));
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
        caller: Caller,
        headers: &HeaderMap,
    ) -> Result<(), ApiError> {
        // Resume on the leader as the reader would, but ask for no events. Only the status matters.
        let request = Request::get(format!("/api/v1/disruptor/{name}/events?limit=0")).body(Body::empty());
        let mut request = request.expect("the name is that of a pipeline");
        request.headers_mut().clone_from(headers);
        request.headers_mut().insert(LAST_EVENT_ID, self.to_header());
        let status = leader.forward(app, caller, request).await?.status();
        if status.is_server_error() {
            return Err(ApiError::later(format!("the leader can't confirm event {}", self.sequence)));
        }
        if status == StatusCode::GONE { Err(replaced(name, self)) } else { Ok(()) }
    }
}

/// Returns the replicated service whose outputs the pipeline `name` holds, if any.
fn replicated_service_of<'a>(app: &Shared, name: &str, hosted: &'a Hosted) -> Option<&'a str> {
    let service = hosted.pipeline.spec().service.as_deref()?;
    // A service is two pipelines, and both name it: its log, which has the service's name, and its outputs.
    let is_log = service == name;
    if !is_log && app.cluster.as_ref()?.has(service) { Some(service) } else { None }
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
    let status = app.pipelines.kinds().services.get(service).map(|host| host.status());
    status.is_none_or(|it| it.phase != ServicePhase::Live || it.processed < it.committed)
}

//! Hands a group's events to a worker, and lets the worker wait for them.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use bytes::BytesMut;
use disruptor_api::TimeSpan;
use disruptor_engine::memory::{Account, Reservation, Use};
use disruptor_engine::{Event, Group, PullChoice, Pulled};
use serde::Deserialize;
use tokio::time::Instant;
use utoipa::IntoParams;

use super::{Names, change_and_replicate, find_group, find_with_writable_groups};
use crate::app::App;
use crate::http::Shared;
use crate::http::access::ClientAddress;
use crate::http::body::{refuse_for_memory, with_reservation};
use crate::http::connection::Connection;
use crate::http::extract::{Count, Path, Payload, Query};
use crate::http::object::expect_empty;
use crate::http::problem::{ApiError, Result};
use crate::lines::{Frame, Writer};
use crate::pipelines::Hosted;
use crate::services::is_log;
use crate::stages::lease::pipeline_to_lead;
use crate::stages::recipients::Role;
use crate::stages::view::{Passage, View};

const DEFAULT_EVENTS: u64 = 10;
const MAX_EVENTS: u64 = 10_000;
const MAX_WAIT: Duration = Duration::from_secs(300);

/// Once a response exceeds this size, no further events are added.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// A response's reservation is a multiple of this size, so that most events don't change it.
const RESERVATION_STEP_BYTES: usize = 32 << 10;

/// A smaller response never waits for memory, so that it doesn't queue behind large requests.
const UNRESERVED_BYTES: usize = 16 << 10;

/// How long a pull waits for the memory for its first event.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a pull keeps searching after `wait` has passed, while filters skip all events.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The lease in a response without events.
const NO_LEASE: u64 = 0;

/// How many events to pull, and how long to wait.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(in crate::http) struct PullQuery {
    /// The maximum number of events. The default is 10. A response has at most 10,000 events, and ends after 4
    /// MiB.
    #[param(value_type = i64, minimum = 1)]
    max: Option<Count>,
    /// How many seconds to wait for the first event, up to 300. By default, the request doesn't wait.
    #[param(value_type = f64, minimum = 0, maximum = 300)]
    wait: Option<String>,
}

/// Parses a number of seconds, or a time with a unit.
fn parse_duration(text: &str) -> Option<Duration> {
    if let Ok(seconds) = text.parse::<f64>()
        && let Ok(duration) = Duration::try_from_secs_f64(seconds)
    {
        return Some(duration);
    }
    Some(text.parse::<TimeSpan>().ok()?.0)
}

/// The body of a response while it is written.
struct Page {
    bytes: BytesMut,
    memory: Reservation,
    writer: Writer,
    events: usize,
    /// Why the last event was left out. The request fails with it only if the page has no events.
    obstacle: Option<Obstacle>,
}

enum Obstacle {
    /// With the size that the response would need.
    Memory(usize),
    Filter(String),
}

impl Page {
    /// Begins the body `{"events":[...],"lease":N}`, which `finish` completes.
    fn new(memory: Reservation, hosted: &Hosted) -> Self {
        // `Frame::Nothing` puts no separator between events, because the page adds the commas itself.
        let writer = Writer::new(Frame::Nothing);
        // If the events are a service's outputs, their data is converted to JSON.
        let writer = writer.converting(hosted.pipeline.output_as_json());
        Self { bytes: BytesMut::from("{\"events\":["), memory, writer, events: 0, obstacle: None }
    }

    /// Appends an event and returns `Take`, or returns `Stop` if the response is full or the budget has no
    /// room.
    fn add(&mut self, event: &Event<'_>, attempt: u32) -> PullChoice {
        let is_first = self.events == 0;
        let size = self.bytes.len() + event.payload().len();
        // Only the first event may exceed the size limit.
        if !is_first && size > MAX_RESPONSE_BYTES {
            return PullChoice::Stop;
        }
        if !self.try_reserve(size) {
            self.obstacle = Some(Obstacle::Memory(size));
            return PullChoice::Stop;
        }
        if !is_first {
            self.bytes.extend_from_slice(b",");
        }
        self.writer.write(event, &mut self.bytes);
        // Reopen the event's object, to add the attempt.
        self.bytes.truncate(self.bytes.len() - 1);
        self.append_number(",\"attempt\":", attempt.into(), "}");
        self.events += 1;
        PullChoice::Take
    }

    /// Reserves the memory that a response of `size` bytes needs. Returns false if the budget has no room.
    /// This mustn't wait, because the pull holds the batches of its events, which the budget doesn't count.
    fn try_reserve(&mut self, size: usize) -> bool {
        if size <= self.memory.bytes() || size <= UNRESERVED_BYTES {
            return true;
        }
        let rounded = size.next_multiple_of(RESERVATION_STEP_BYTES);
        if !self.memory.try_resize(rounded) {
            return false;
        }
        // The budget has granted the memory, so allocate it.
        self.bytes.reserve(rounded - self.bytes.len());
        true
    }

    fn append_number(&mut self, before: &str, number: u64, after: &str) {
        for part in [before, itoa::Buffer::new().format(number), after] {
            self.bytes.extend_from_slice(part.as_bytes());
        }
    }

    /// Completes the body with the lease's number. The response keeps the page's memory reserved until it is
    /// sent.
    fn finish(mut self, lease: u64) -> Response {
        self.append_number("],\"lease\":", lease, "}\n");
        // The reserved size is only an estimate, because a payload can grow when it is escaped as JSON.
        // Reserve the body's real size now, even if the memory budget has no room.
        self.memory.resize(self.bytes.len());
        let headers = [(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")];
        with_reservation(headers.into_response().into_parts().0, self.bytes.freeze(), self.memory)
    }
}

/// Events that are leased but not sent. If the request is cancelled or fails, they go back to the group.
struct Leased {
    group: Group,
    pulled: Option<Pulled>,
}

impl Leased {
    /// Leaves the events leased to the worker, and returns the number of their lease. Returns `None` if there
    /// are no events.
    fn keep(mut self) -> Option<u64> {
        // Take `pulled`, so that dropping `self` doesn't give the events back to the group.
        self.pulled.take().filter(|pulled| !pulled.is_empty()).map(|pulled| pulled.lease())
    }
}

impl Drop for Leased {
    fn drop(&mut self) {
        if let Some(pulled) = &self.pulled {
            self.group.undo(pulled);
        }
    }
}

/// Returns the filters and maps that come before a group. Their results aren't stored, so each pull runs them
/// again. They use the memory of `account`, and give up if the server stops or the pipeline is deleted.
fn view_of(app: &App, hosted: &Hosted, group: &Group, account: &Account) -> View {
    let mut view = hosted.pipeline.view_after(group.info().options.after.as_deref());
    if !view.is_empty() {
        let stops = app.stops();
        let deletion = hosted.deletion.clone();
        view.charge_to(account);
        view.stop_when(Arc::new(move || *stops.borrow() || deletion.has_begun()));
    }
    view
}

/// Leases up to `max` of the group's events to a worker, and writes them to `page`. `view` has the filters
/// and maps that come before the group.
fn pull(hosted: &Hosted, group: Group, max: usize, mut view: View, page: &mut Page) -> Result<Leased> {
    let is_service_log = is_log(hosted.pipeline.spec());
    let info = group.info();
    let lineage = hosted.pipeline.lineage_of_group(&info.name, info.options.after.as_deref());
    let pulled = group.pull_with(max, &mut |event, attempt| {
        // A service's log also holds the service's own entries, such as requests for snapshots. Workers get
        // only the calls.
        if is_service_log && disruptor_service::is_internal(event) {
            return PullChoice::Skip;
        }
        if lineage.role(event) != Role::Recipient {
            return PullChoice::Skip;
        }
        // The results of the filters and maps aren't stored, so run them again.
        match view.pass(event) {
            Passage::Passed => page.add(&view.mapped(*event), attempt),
            Passage::Dropped(stage) if lineage.has_failed_on(event) => {
                PullChoice::Fail(format!("it was resent, but `{}` drops it", view.name(stage)))
            }
            Passage::Dropped(_) => PullChoice::Skip,
            // This event has passed the `stage` before, so the stage's definition must have changed. `Fail`
            // makes the event a dead letter.
            Passage::Failed(stage, reason) => {
                PullChoice::Fail(format!("`{}` failed: {reason}", view.name(stage)))
            }
            // A filter or map needs more memory than the budget allows. The event has passed it before, under
            // a larger budget, so the event must not be skipped. `Stop` leaves it for a later pull.
            Passage::TooLarge(_, reason) => {
                page.obstacle = Some(Obstacle::Filter(format!("event {}: {reason}", event.sequence)));
                PullChoice::Stop
            }
            // The server is stopping, or the pipeline is being deleted.
            Passage::Interrupted => PullChoice::Stop,
        }
    })?;
    Ok(Leased { group, pulled: Some(pulled) })
}

/// Leases up to `max` events, without waiting for new ones. Returns the number of the lease, and the page
/// with the events. The number is `None` if the page is empty. `memory` is what the page has so far.
async fn pull_once(
    app: &Shared,
    hosted: Arc<Hosted>,
    group: &Group,
    memory: Reservation,
    max: usize,
) -> Result<(Option<u64>, Page)> {
    let account = memory.account().clone();
    let mut page = Page::new(memory, &hosted);
    // A group is ready if a pull might return an event or an error. If it isn't, return at once, which avoids
    // the switch to a blocking thread.
    if !group.is_ready() {
        return Ok((None, page));
    }
    let view = view_of(app, &hosted, group, &account);
    let group = group.clone();
    let cluster = app.cluster.clone();
    let run = move |hosted: &Hosted| {
        let leased = pull(hosted, group, max, view, &mut page)?;
        // Another server may have become the leader, and workers may have acknowledged these events there. So
        // confirm that this server still leads. On an error, dropping `leased` gives the events back.
        if let Some(cluster) = cluster {
            let confirmed = cluster.replicas.confirm_lead(pipeline_to_lead(hosted.pipeline.spec()));
            confirmed.map_err(|error| ApiError::later(error.to_string()))?;
        }
        Ok((leased, page))
    };
    let (leased, page) = change_and_replicate(app, hosted, run).await?;
    Ok((leased.keep(), page))
}

/// Pull events from a consumer group
///
/// Each event is leased to the caller for the group's `ack_wait`. Its `attempt` counts its deliveries. If no
/// event arrives within `wait`, the list is empty.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/groups/{group}/pull",
    tag = "groups",
    params(PullQuery),
    responses((status = 200, description = "The events", body = disruptor_api::Pulled)),
)]
pub(in crate::http) async fn pull_events(
    State(app): State<Shared>,
    Path(names): Path<Names>,
    Query(query): Query<PullQuery>,
    Extension(client_address): Extension<ClientAddress>,
    Extension(connection): Extension<Connection>,
    Payload(body): Payload,
) -> Result<Response> {
    expect_empty(&body, "no body, and pass `max` and `wait` in the query, as in `pull?max=20&wait=2`")?;
    drop(body);
    let max = query.max.map_or(DEFAULT_EVENTS, |max| max.0.min(MAX_EVENTS)) as usize;
    if max == 0 {
        return Err(ApiError::invalid_parameter("`max` is 0").help("ask for at least one event"));
    }
    let wait = parse_duration(query.wait.as_deref().unwrap_or("0"))
        .filter(|wait| *wait <= MAX_WAIT)
        .ok_or_else(|| {
            ApiError::invalid_parameter("`wait` isn't a time between 0 and 300 seconds")
                .help("write it like `wait=2` or `wait=0.5`")
        })?;
    let deadline = Instant::now() + wait;
    let mut stops = app.stops();
    let mut reserved = None;
    loop {
        // Look the pipeline up again for each pull, so that this request doesn't keep it open while waiting.
        let hosted = find_with_writable_groups(&app, &names.pipeline)?;
        let group = find_group(hosted.pipeline.stream(), &names.group)?;
        // If the pipeline holds a service's outputs, its newest events may not be on disk yet, and so aren't
        // readable. Flush them, so that this pull can get them.
        hosted.flush().await;
        let account = hosted.pipeline.stream().memory().clone().with_client(client_address.ip);
        let has_waited = reserved.is_some();
        let memory = reserved.take().unwrap_or_else(|| account.empty(Use::Requests));
        let (lease_number, mut page) = pull_once(&app, hosted, &group, memory, max).await?;
        if let Some(lease_number) = lease_number {
            return Ok(page.finish(lease_number));
        }
        // No event was leased. An `obstacle` means that an event exists, but there was no memory for it.
        if let Some(obstacle) = page.obstacle.take() {
            if let Obstacle::Memory(bytes) = obstacle
                && !has_waited
                && tokio::time::timeout(MEMORY_TIMEOUT, page.memory.resize_async(bytes)).await.is_ok()
            {
                reserved = Some(page.memory);
                continue;
            }
            return Err(match obstacle {
                Obstacle::Memory(_) => {
                    refuse_for_memory(&app, "the memory budget has no room for the events")
                }
                Obstacle::Filter(detail) => ApiError::new(StatusCode::INSUFFICIENT_STORAGE, detail),
            });
        }
        // A pull that waits for events holds no memory.
        page.memory.resize(0);
        // If filters skip every event, the request could pull again and again. `SEARCH_TIMEOUT` limits that.
        if app.is_stopping() || Instant::now() >= deadline + SEARCH_TIMEOUT {
            return Ok(page.finish(NO_LEASE));
        }
        // The group may have another event to hand out, so pull again, even after `deadline`.
        if group.is_ready() {
            continue;
        }
        if Instant::now() >= deadline {
            return Ok(page.finish(NO_LEASE));
        }

        // Cancel this request if the worker closes its connection. Events that were leased to a
        // worker that has gone would be stuck until their lease ends.
        connection.end_when_closed();
        tokio::select! {
            () = group.wait_async() => {}
            () = tokio::time::sleep_until(deadline) => {}
            _ = stops.wait_for(|is_stopping| *is_stopping) => {}
        }
    }
}

//! The routes for backups. `docs/reference/formats.md` describes the records and the order of the requests.
//!
//! A pipeline's *targets* are the pipelines whose events it causes, such as those that its stages publish to.
//! Its *history* is an id here, not its events: the pipeline's instance, leader and epoch. The client
//! compares that id between responses, to notice that the pipeline was replaced or its leader has changed.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use disruptor_api::backup::{BackupSource, BackupSources, Bounds, FORMAT, Kind, MEDIA_TYPE, Record};
use disruptor_api::{Definition, PipelineDetails, build};
use disruptor_engine::Sequence;
use disruptor_engine::memory::{Reservation, Use};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::Shared;
use super::access::Caller;
use super::blocking::blocking;
use super::body::{BodyMemory, refuse};
use super::commits::{confirm_lead, wait_for_commit};
use super::extract::{Count, Path, Query};
use super::forward::Leader;
use super::lookup::{find, find_led};
use super::manage::details_after_change;
use super::problem::{ApiError, OtherResponses, json};
use crate::backup::export::{self, Hold, RECORD_BYTES, Records, Wanted};
use crate::backup::{Options, Unpacker};
use crate::pipeline::read_definition;
use crate::pipelines::Hosted;
use crate::util::log;

/// A record is in memory up to three times: as it was read, as its data, and encoded.
const COPIES: usize = 3;

/// How long a request waits for memory.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);

/// Backup records, in the binary format that `docs/reference/formats.md` describes.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "this is only for the description of the API")]
struct BackupRecords(Vec<u8>);

/// List the pipelines to back up
///
/// The list includes pipelines that can't be opened, and those of the cluster that this server hasn't opened
/// yet.
#[utoipa::path(
    get,
    path = "/api/v1/backup",
    tag = "backups",
    responses((status = 200, description = "The pipelines", body = BackupSources), OtherResponses),
)]
pub(super) async fn list_backup_sources(State(app): State<Shared>) -> Result<Response, ApiError> {
    app.pipelines.opened().await;
    let sources = blocking(move || {
        let (replicated, warnings) = app.cluster.as_ref().map(|it| it.all_pipelines()).unwrap_or_default();
        // Wait for any change of a pipeline to end, so that each pipeline is listed as open or as failed.
        let _one_at_a_time = app.pipelines.lock_changes();
        let all = targets_by_pipeline(&app, replicated);
        let services = app.pipelines.kinds().services.clone();
        let pipelines = all.into_iter().map(|(name, mut targets)| {
            // A service's targets include the services that it sends messages to.
            targets.extend(services.get(&name).into_iter().flat_map(|host| host.backend.receivers()));
            build!(BackupSource { has_channels: services.has_channels(&name), name, targets })
        });
        build!(BackupSources { pipelines: pipelines.collect(), warnings })
    });
    Ok(json(StatusCode::OK, &sources.await?))
}

/// Returns the targets of each pipeline, by the pipeline's name. The caller holds the lock from
/// `lock_changes`.
///
/// The targets come from the pipeline's definition. That is taken from the open pipeline if there is one,
/// else from `replicated`, which is the cluster's list, and else from the directory of a pipeline that has
/// failed to open.
fn targets_by_pipeline(
    app: &Shared,
    replicated: BTreeMap<String, Option<Definition>>,
) -> BTreeMap<String, Vec<String>> {
    // A failover doesn't take the lock, so it can move a pipeline between the failed and the open ones right
    // now. Read the failures both before and after the open pipelines, so that such a pipeline isn't missed.
    let mut failures = app.pipelines.failures();
    let open = app.pipelines.list();
    failures.extend(app.pipelines.failures());

    let mut all = BTreeMap::new();
    for hosted in &open {
        let definition = hosted.pipeline.spec();
        all.insert(definition.name.clone(), export::targets(definition));
    }
    for (name, definition) in replicated {
        all.entry(name).or_insert_with(|| definition.map(|it| export::targets(&it)).unwrap_or_default());
    }
    // A name with a dot belongs to a copy of a directory, not to a pipeline.
    for name in failures.into_keys().filter(|name| !name.contains('.')) {
        all.entry(name).or_insert_with_key(|name| {
            let definition = read_definition(&app.pipelines.directory().join(name));
            definition.map(|it| export::targets(&it)).unwrap_or_default()
        });
    }
    all
}

/// Export the definition, snapshots, positions and timers of a pipeline
///
/// The definition includes its secrets. In a cluster, the request is forwarded to the leader.
#[utoipa::path(
    get,
    path = "/api/v1/backup/{pipeline}/state",
    tag = "backups",
    params(("pipeline" = String, Path, description = "The name of the pipeline")),
    responses(
        (status = 200, description = "The records", content((BackupRecords = "application/octet-stream"))),
        OtherResponses,
    ),
)]
pub(super) async fn export_state(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    respond(app, &pipeline, request, Export::State).await
}

/// What to do with the channels of a service, so that the copies of several services fit together.
#[derive(Clone, Copy, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct EndQuery {
    /// Pause the channels for up to 2 seconds.
    #[param(required = false)]
    hold: bool,
    /// End that pause, and report whether it has lasted since the log ended at this sequence.
    #[param(required = false, value_type = i64, minimum = 0)]
    held_from: Option<Count>,
}

/// Export the end of a pipeline's events, and the positions of its inputs
#[utoipa::path(
    get,
    path = "/api/v1/backup/{pipeline}/end",
    tag = "backups",
    params(("pipeline" = String, Path, description = "The name of the pipeline"), EndQuery),
    responses(
        (status = 200, description = "The records", content((BackupRecords = "application/octet-stream"))),
        OtherResponses,
    ),
)]
pub(super) async fn export_end(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<EndQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    let hold = match query.held_from {
        Some(from) => Hold::End(from.0 as Sequence),
        None if query.hold => Hold::Begin,
        None => Hold::None,
    };
    respond(app, &pipeline, request, Export::End(hold)).await
}

/// Which events to export.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct ExportQuery {
    /// Export the dead letters instead of the events.
    #[param(required = false)]
    dead: bool,
    /// The sequence of the last event that the client has.
    #[param(required = false, value_type = i64, minimum = 0)]
    last: Option<Count>,
    /// The CRC-32C of that event. If the checksum differs, the export starts at the oldest retained event.
    #[param(required = false, value_type = i64, minimum = 0)]
    checksum: Option<Count>,
    /// The sequence before which the export ends. By default, all committed events are exported.
    #[param(required = false, value_type = i64, minimum = 0)]
    to: Option<Count>,
}

/// Export the events or the dead letters of a pipeline in their stored format
#[utoipa::path(
    get,
    path = "/api/v1/backup/{pipeline}/events",
    tag = "backups",
    params(("pipeline" = String, Path, description = "The name of the pipeline"), ExportQuery),
    responses(
        (status = 200, description = "The records", content((BackupRecords = "application/octet-stream"))),
        OtherResponses,
    ),
)]
pub(super) async fn export_events(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<ExportQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    // Without a valid checksum, the client's last event can't be verified, and is ignored.
    let checksum = query.checksum.and_then(|it| u32::try_from(it.0).ok());
    let last = query.last.map(|it| it.0 as Sequence).zip(checksum);
    let wanted = Wanted { are_dead: query.dead, last, to: query.to.map(|it| it.0 as Sequence) };
    respond(app, &pipeline, request, Export::Events(wanted)).await
}

#[derive(Clone, Copy)]
enum Export {
    State,
    End(Hold),
    Events(Wanted),
}

fn caller(request: &Request) -> Caller {
    *request.extensions().get().expect("the connection has added the caller")
}

/// Streams the records of an export. A standby forwards the request to the leader.
async fn respond(app: Shared, name: &str, request: Request, export: Export) -> Result<Response, ApiError> {
    // `owner` is the pipeline whose leader must answer. For the outputs of a replicated service, that is the
    // service's log, because the stages of the outputs run on the log's leader.
    let service = replicated_service(&app, name)?;
    let owner = service.as_deref().unwrap_or(name);
    let caller = caller(&request);
    let (head, _) = request.into_parts();
    // Only the leader exports, because a standby may lag, and doesn't know which events are committed.
    if let Some(leader) = Leader::find(&app, owner, &head.headers).await? {
        let forwarded = leader.forward(&app, caller, Request::from_parts(head, Body::empty())).await?;
        return Ok(([(CACHE_CONTROL, "no-store")], forwarded).into_response());
    }
    // This server may have been replaced as the leader without knowing it, so on Raft, ask the cluster. The
    // pipeline may be reopened during that wait, so look it up only afterwards.
    confirm_lead(&app, owner).await?;
    let history = history(&app, owner)?;
    let hosted = find(&app, name)?;
    // On a leader, `runs_stages` is false only for a service's outputs whose stages it hasn't started yet.
    if !hosted.pipeline.runs_stages() {
        return Err(ApiError::later(format!("the service `{owner}` is still taking over its outputs")));
    }
    // A service's outputs are synced with a delay. Sync them now, so that the export includes them.
    hosted.flush().await;
    if matches!(export, Export::State) {
        // A new leader may not yet have committed all events that the previous leader acknowledged. The
        // client asks for the backup's end after the state, so that end then includes these events too.
        wait_for_published(&hosted).await?;
    }
    let memory = reserve_for_export(&app, name, caller).await?;
    stream_records(hosted, history, export, memory).await
}

/// Returns the service that this pipeline belongs to, if it has one and the service's log is replicated.
fn replicated_service(app: &Shared, name: &str) -> Result<Option<String>, ApiError> {
    let service = find(app, name)?.pipeline.spec().service.clone();
    Ok(service.filter(|log| app.cluster.as_ref().is_some_and(|cluster| cluster.has(log))))
}

/// Waits until the events that were published so far are committed.
async fn wait_for_published(hosted: &Hosted) -> Result<(), ApiError> {
    let stream = hosted.pipeline.stream();
    let published = stream.next_sequence();
    // If the stream becomes shorter meanwhile, wait only for the events that it still has.
    wait_for_commit(stream, || published.min(stream.next_sequence())).await
}

/// Reserves the memory for sending a pipeline's records. Fails if it isn't free within `MEMORY_TIMEOUT`.
async fn reserve_for_export(app: &Shared, name: &str, caller: Caller) -> Result<Reservation, ApiError> {
    let mut memory = app.memory.account(name).with_client(caller.address).empty(Use::Requests);
    if tokio::time::timeout(MEMORY_TIMEOUT, memory.resize_async(COPIES * RECORD_BYTES)).await.is_err() {
        return Err(refuse(app, "the server has no memory for a backup now"));
    }
    Ok(memory)
}

/// Begins an export, and returns the response that streams its records. The response holds `memory`.
async fn stream_records(
    hosted: Arc<Hosted>,
    history: Bounds,
    export: Export,
    memory: Reservation,
) -> Result<Response, ApiError> {
    // Begin the export before responding, so that a failure to begin it becomes an HTTP error.
    let first = blocking(move || {
        let records = match export {
            Export::State => export::state(&hosted, history)?,
            Export::End(hold) => export::end(&hosted, history, hold)?,
            Export::Events(wanted) => export::events(hosted.pipeline.stream(), history, wanted)?,
        };
        Ok::<_, ApiError>(Piece::read(records))
    })
    .await??;
    let sending = Sending { unsent: Some(first.bytes), records: first.rest, memory };
    let pieces = futures_util::stream::unfold(sending, Sending::next_chunk);
    let headers = [(CONTENT_TYPE, MEDIA_TYPE), (CACHE_CONTROL, "no-store")];
    Ok((headers, Body::from_stream(pieces)).into_response())
}

/// An export while its response is sent.
struct Sending {
    /// The piece that has been read but not sent.
    unsent: Option<Vec<u8>>,
    /// The remaining records, if there may be any.
    records: Option<Records>,
    /// The memory of both.
    memory: Reservation,
}

impl Sending {
    /// Returns the next chunk of the response together with `self`, as `stream::unfold` needs it, or `None`
    /// at the end of the export.
    async fn next_chunk(mut self) -> Option<(Result<Bytes, Infallible>, Self)> {
        let bytes = match self.unsent.take() {
            Some(bytes) => bytes,
            None => {
                let records = self.records.take()?;
                // `blocking` fails only if the read panics or is cancelled. The response then ends early, and
                // the client notices that records are missing.
                let piece = blocking(move || Piece::read(records)).await.ok()?;
                self.records = piece.rest;
                piece.bytes
            }
        };
        // A large event or snapshot makes a piece exceed `RECORD_BYTES`. The piece is already in memory, so
        // count it without waiting for room in the budget.
        self.memory.resize(bytes.len().max(RECORD_BYTES).saturating_mul(COPIES));
        Some((Ok(bytes.into()), self))
    }
}

/// A piece of the response to an export.
struct Piece {
    bytes: Vec<u8>,
    /// The records after this piece, if there may be any.
    rest: Option<Records>,
}

impl Piece {
    /// Reads records until they have `RECORD_BYTES` or more, or until they end. An error becomes a last
    /// record of the kind `Failure`, because the response's status may have been sent already.
    fn read(mut records: Records) -> Self {
        let mut bytes = Vec::new();
        while bytes.len() < RECORD_BYTES {
            // The first record is moved instead of copied, because it may be large.
            match records.next() {
                Some(Ok(record)) if bytes.is_empty() => bytes = record,
                Some(Ok(record)) => bytes.extend(record),
                Some(Err(error)) => {
                    let failure = ApiError::from(error).to_line();
                    Record::new(Kind::Failure, "", 0, failure.as_bytes()).encode(&mut bytes);
                    return Self { bytes, rest: None };
                }
                None => return Self { bytes, rest: None },
            }
        }
        Self { bytes, rest: Some(records) }
    }
}

/// Returns the id of the pipeline's history, as `Bounds` whose sequences aren't set. The id is the pipeline's
/// instance, which tells it from other pipelines that have had its name. For a replicated pipeline, it also
/// has the leader and its epoch. Fails unless this server leads the pipeline and can commit events.
fn history(app: &Shared, name: &str) -> Result<Bounds, ApiError> {
    let instance = find_led(app, name)?.instance.map(|it| it.to_string()).unwrap_or_default();
    let mut bounds = build!(Bounds { format: FORMAT, instance });
    if let Some(cluster) = &app.cluster
        && let Some(status) = cluster.status(name)
    {
        if !cluster.is_available(name) {
            let reason = status.problem.map(|problem| format!(": {problem}")).unwrap_or_default();
            return Err(ApiError::later(format!("the leader of `{name}` can't commit events now{reason}")));
        }
        bounds.leader = cluster.node().to_owned();
        bounds.epoch = status.epoch;
    }
    Ok(bounds)
}

/// How to restore a pipeline.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct RestoreQuery {
    /// Restore a replicated pipeline as a local pipeline.
    #[param(required = false)]
    local: bool,
    /// Keep the stages stopped until an operator starts them.
    #[param(required = false)]
    stopped: bool,
    /// Only check that the pipeline can be restored. The body needs only its first two records.
    #[param(required = false)]
    check: bool,
}

/// Restore a pipeline from a backup
///
/// The pipeline must not exist. It appears only after the whole body has arrived.
#[utoipa::path(
    put,
    path = "/api/v1/backup/{pipeline}",
    tag = "backups",
    params(("pipeline" = String, Path, description = "The name of the pipeline"), RestoreQuery),
    request_body(content = BackupRecords, content_type = "application/octet-stream"),
    responses(
        (status = 201, description = "The pipeline was restored", body = PipelineDetails),
        (status = 204, description = "With `check`: the pipeline can be restored"),
        (status = 409, description = "The pipeline exists", content((ApiError = "application/problem+json"))),
        OtherResponses,
    ),
)]
pub(super) async fn restore_pipeline(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<RestoreQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    let mut memory = BodyMemory::new(&app, &pipeline, caller(&request));
    let mut body = request.into_body();
    let mut unpacker = match unpack(&app, &pipeline, &query, &mut memory, &mut body).await {
        Ok(unpacker) => unpacker,
        Err(failure) => {
            if !query.check {
                // Log the reason, because a client that is still sending may see only a broken connection.
                log(format_args!(
                    "cannot restore `{}`: {}",
                    pipeline.escape_debug(),
                    failure.to_line().trim()
                ));
            }
            return Err(failure);
        }
    };
    // `unpack` has checked the definition, if the body has one. Without one, even a mere check goes on to
    // `finish`, which then fails.
    if query.check && unpacker.definition().is_some() {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let pipelines = Arc::clone(&app.pipelines);
    let hosted = blocking(move || {
        let definition = unpacker.finish(Options { is_stopped: query.stopped })?;
        pipelines.adopt_restored(unpacker.directory(), definition, query.local)
    });
    let details = details_after_change(&*hosted.await??);
    log(format_args!("pipeline `{pipeline}`: restored from a backup; its next sequence is {}", details.next));
    Ok(json(StatusCode::CREATED, &details))
}

/// Splits a request's body into records, and passes them to a new `Unpacker`, which writes the pipeline's
/// files to a temporary directory. The definition is checked before any file is written. With `query.check`,
/// this returns as soon as the definition has passed that check.
async fn unpack(
    app: &Shared,
    name: &str,
    query: &RestoreQuery,
    memory: &mut BodyMemory<'_>,
    body: &mut Body,
) -> Result<Unpacker, ApiError> {
    let mut unpacker = Unpacker::new(app.pipelines.directory(), name);
    // The bytes that have arrived, but aren't a complete record yet.
    let mut buffer = Vec::new();
    // `limits.pause` is how long the client may send nothing.
    while let Some(chunk) = memory.next_part(body, app.settings().limits.pause.0).await? {
        reserve_for_buffer(memory, buffer.len() + chunk.len()).await?;
        buffer.extend_from_slice(&chunk);
        while let Some(record) = take_record(&mut buffer) {
            if app.is_stopping() {
                return Err(ApiError::later("the server is stopping"));
            }
            unpacker = add_record(app, unpacker, record, query.local).await?;
            if query.check && unpacker.definition().is_some() {
                return Ok(unpacker);
            }
        }
    }
    if !buffer.is_empty() {
        return Err(ApiError::bad_request("the backup ends in the middle of a record"));
    }
    Ok(unpacker)
}

/// Grows a request's reservation of memory to `COPIES` times `buffer_bytes`, and never shrinks it. Fails if
/// that is more than a request may have.
async fn reserve_for_buffer(memory: &mut BodyMemory<'_>, buffer_bytes: usize) -> Result<(), ApiError> {
    let bytes = memory.bytes().max(COPIES * buffer_bytes);
    if bytes > memory.max_bytes() {
        let help = "restore with `--data` while the server is stopped, or raise `server.memory`";
        return Err(memory.too_large().help(help));
    }
    memory.reserve(bytes).await
}

/// Removes the first record from a buffer, and returns it. Returns `None` if that record is incomplete.
fn take_record(buffer: &mut Vec<u8>) -> Option<Vec<u8>> {
    // A record begins with a fixed number of bytes that give its whole size.
    let size = Record::size(buffer.first_chunk()?);
    if size > buffer.len() as u64 {
        return None;
    }
    let rest = buffer.split_off(size as usize);
    Some(std::mem::replace(buffer, rest))
}

/// Passes a record to an unpacker, on a thread that may block, and returns the unpacker. If the record is the
/// definition, this fails unless the pipeline can be restored.
async fn add_record(
    app: &Shared,
    mut unpacker: Unpacker,
    record: Vec<u8>,
    is_local: bool,
) -> Result<Unpacker, ApiError> {
    let app = Arc::clone(app);
    let add = move || {
        let had_definition = unpacker.definition().is_some();
        unpacker.add(&record)?;
        if !had_definition && let Some(definition) = unpacker.definition() {
            catch_up_for_restore(&app, definition, is_local)?;
            app.pipelines.check_restore(definition, is_local)?;
        }
        Ok::<_, ApiError>(unpacker)
    };
    blocking(add).await?
}

/// Applies any creation, change or deletion of this pipeline that this server has missed in the cluster's
/// list of pipelines, so that a restore can tell whether the pipeline exists.
fn catch_up_for_restore(app: &Shared, definition: &Definition, is_local: bool) -> Result<(), ApiError> {
    const ACTION: &str = "restore the pipeline";
    let Some(cluster) = &app.cluster else { return Ok(()) };
    let has_replica = cluster.has(&definition.name);
    if has_replica {
        // This server's replica may belong to a pipeline that was deleted since. The restore would then
        // wrongly get a 409 ("exists"), and the client might skip the pipeline. So fail if the list can't be
        // read.
        cluster.catch_up(&definition.name, ACTION)?;
    } else if definition.is_replicated() && !is_local {
        // Another server may have created the pipeline. Ignore errors, because without a replica, a restore
        // must work even if the list can't be read.
        let _ = cluster.catch_up(&definition.name, ACTION);
    }
    Ok(())
}

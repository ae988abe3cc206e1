//! The routes for backups. `docs/reference/formats.md` describes the records and the order of the requests.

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
use super::access::ClientAddress;
use super::blocking::blocking;
use super::body::{BodyMemory, refuse_for_memory};
use super::commits::{catch_up_with_leader, wait_for_commit};
use super::extract::{Count, Path, Query};
use super::forward::Leader;
use super::lookup::{find, find_as_leader};
use super::manage::details_after_change;
use super::problem::{ApiError, Result, json, json_with_status};
use crate::backup::export::{self, ChannelPause, RECORD_BYTES, Records, Wanted};
use crate::backup::{Options, Unpacker};
use crate::pipeline::read_definition;
use crate::util::log;

/// A record is in memory up to three times: as it was read, as its data, and encoded.
const COPIES_PER_RECORD: usize = 3;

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
    responses((status = 200, description = "The pipelines", body = BackupSources)),
)]
pub(super) async fn list_backup_sources(State(app): State<Shared>) -> Result<Response> {
    app.pipelines.wait_while_opening().await;
    let sources = blocking(move || {
        let (replicated, warnings) =
            app.cluster.as_ref().map(|it| it.list.all_pipelines()).unwrap_or_default();
        // Wait for any change of a pipeline to end, so that each pipeline is listed as open or as failed.
        let _one_at_a_time = app.pipelines.lock_changes();
        let mut all_targets = targets_by_pipeline(&app, replicated);
        let elsewhere = app.cluster.iter().flat_map(|it| it.elsewhere.names());
        for name in elsewhere.filter(|name| app.pipelines.services().get(name).is_some()) {
            all_targets.entry(crate::services::outputs_name(&name)).or_default();
        }
        let services = app.pipelines.services().clone();
        let pipelines = all_targets.into_iter().map(|(name, mut targets)| {
            // A service also causes events in the services that it sends messages to.
            if let Some(host) = services.get(&name) {
                targets.extend(host.backend.receivers());
            }
            build!(BackupSource { has_channels: services.has_channels(&name), name, targets })
        });
        build!(BackupSources { pipelines: pipelines.collect(), warnings })
    });
    Ok(json(&sources.await?))
}

/// Maps each pipeline's name to its targets. The definition of an open pipeline takes precedence over the one
/// in `replicated`, the cluster's list, and that over the one in the pipeline's directory.
///
/// The caller holds the lock from `lock_changes`.
fn targets_by_pipeline(
    app: &Shared,
    replicated: BTreeMap<String, Option<Definition>>,
) -> BTreeMap<String, Vec<String>> {
    // A failover doesn't take the lock, so a pipeline can move between `open` and `failures` right now, in
    // either direction. Read `failures` both before and after `open`, so that no such move hides a pipeline.
    let mut failures = app.pipelines.failures();
    let open = app.pipelines.list();
    failures.extend(app.pipelines.failures());

    let mut all = BTreeMap::new();
    for hosted in &open {
        let definition = hosted.pipeline.spec();
        all.insert(definition.name.clone(), export::targets(definition));
    }
    let targets_if_readable =
        |definition: Option<Definition>| definition.as_ref().map_or_default(export::targets);
    for (name, definition) in replicated {
        all.entry(name).or_insert_with(|| targets_if_readable(definition));
    }
    // A name with a dot belongs to a copy of a directory, not to a pipeline.
    for name in failures.into_keys().filter(|name| !name.contains('.')) {
        all.entry(name).or_insert_with_key(|name| {
            let definition = read_definition(&app.pipelines.directory().join(name));
            targets_if_readable(definition.ok())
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
    responses(
        (status = 200, description = "The records", content((BackupRecords = "application/octet-stream"))),
    ),
)]
pub(super) async fn export_state(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    request: Request,
) -> Result<Response> {
    respond(app, &pipeline, request, Export::State).await
}

/// What to do with the channels of a service, so that the copies of several services fit together.
#[derive(Clone, Copy, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct EndQuery {
    /// Pause the channels for up to 2 seconds.
    hold: bool,
    /// End that pause, and report whether it has lasted since the log ended at this sequence.
    #[param(value_type = i64, minimum = 0)]
    held_from: Option<Count>,
}

/// Export the end of a pipeline's events, and the positions of its inputs
#[utoipa::path(
    get,
    path = "/api/v1/backup/{pipeline}/end",
    tag = "backups",
    params(EndQuery),
    responses(
        (status = 200, description = "The records", content((BackupRecords = "application/octet-stream"))),
    ),
)]
pub(super) async fn export_end(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<EndQuery>,
    request: Request,
) -> Result<Response> {
    let pause = match query.held_from {
        Some(from) => ChannelPause::End(from.0 as Sequence),
        None if query.hold => ChannelPause::Begin,
        None => ChannelPause::Unchanged,
    };
    respond(app, &pipeline, request, Export::End(pause)).await
}

/// Which events to export.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct ExportQuery {
    /// Export the dead letters instead of the events.
    dead: bool,
    /// The sequence of the last event that the client has.
    #[param(value_type = i64, minimum = 0)]
    last: Option<Count>,
    /// The CRC-32C of that event. If the checksum differs, the export starts at the oldest retained event.
    #[param(value_type = i64, minimum = 0)]
    checksum: Option<Count>,
    /// The sequence before which the export ends. By default, all committed events are exported.
    #[param(value_type = i64, minimum = 0)]
    to: Option<Count>,
}

/// Export the events or the dead letters of a pipeline in their stored format
#[utoipa::path(
    get,
    path = "/api/v1/backup/{pipeline}/events",
    tag = "backups",
    params(ExportQuery),
    responses(
        (status = 200, description = "The records", content((BackupRecords = "application/octet-stream"))),
    ),
)]
pub(super) async fn export_events(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<ExportQuery>,
    request: Request,
) -> Result<Response> {
    // The client's last event can be verified only with both its sequence and its checksum.
    let checksum = query.checksum.and_then(|checksum| u32::try_from(checksum.0).ok());
    let last_sequence = query.last.map(|last| last.0 as Sequence);
    let to = query.to.map(|to| to.0 as Sequence);
    let wanted = Wanted { wants_dead_letters: query.dead, last_received: last_sequence.zip(checksum), to };
    respond(app, &pipeline, request, Export::Events(wanted)).await
}

#[derive(Clone, Copy)]
enum Export {
    State,
    End(ChannelPause),
    Events(Wanted),
}

fn client_address(request: &Request) -> ClientAddress {
    *request.extensions().get().expect("the connection has added the caller")
}

/// Streams the records of an export. A standby forwards the request to the leader.
async fn respond(app: Shared, name: &str, request: Request, export: Export) -> Result<Response> {
    // The stages of a replicated service's outputs run on the service's leader, so that leader must answer.
    let service = find(&app, name)?.pipeline.spec().service.clone();
    let service = service.filter(|service| app.cluster.as_ref().is_some_and(|it| it.replicas.has(service)));
    let owner = service.as_deref().unwrap_or(name);
    let client_address = client_address(&request);
    let (head, _) = request.into_parts();
    // Only the leader exports, because a standby may lag, and doesn't know which events are committed.
    if let Some(leader) = Leader::find(&app, owner, &head.headers).await? {
        let forwarded =
            leader.forward(&app, client_address, Request::from_parts(head, Body::empty())).await?;
        return Ok(([(CACHE_CONTROL, "no-store")], forwarded).into_response());
    }
    // Another server may have become the leader without this one knowing. The pipeline may be reopened during
    // this call, so `find` it only afterwards.
    catch_up_with_leader(&app, owner).await?;
    let identity = identity_bounds(&app, owner)?;
    let hosted = find(&app, name)?;
    // A service's new leader may not have started the stages of the outputs yet. On a leader, that is the
    // only case in which `runs_stages` is false.
    if !hosted.pipeline.runs_stages() {
        return Err(ApiError::later(format!("the service `{owner}` is still taking over its outputs")));
    }
    // A service's outputs are synced with a delay. Sync them now, so that the export includes them.
    hosted.flush().await;
    if matches!(export, Export::State) {
        // A new leader may still be committing events that the previous leader has acknowledged. The client's
        // next request (`Export::End`) asks where the events end, and the answer must include them. So wait.
        let stream = hosted.pipeline.stream();
        let published = stream.next_sequence();
        // If the stream becomes shorter meanwhile, wait only for the events that it still has.
        wait_for_commit(stream, || published.min(stream.next_sequence())).await?;
    }
    let mut memory = app.memory.account(name).with_client(client_address.ip).empty(Use::Requests);
    let bytes = COPIES_PER_RECORD * RECORD_BYTES;
    if tokio::time::timeout(MEMORY_TIMEOUT, memory.resize_async(bytes)).await.is_err() {
        return Err(refuse_for_memory(&app, "the server has no memory for a backup now"));
    }

    // Begin the export before responding, so that a failure to begin it becomes an HTTP error.
    let first_piece = blocking(move || {
        let records = match export {
            Export::State => export::state(&hosted, identity)?,
            Export::End(pause) => export::end(&hosted, identity, pause)?,
            Export::Events(wanted) => export::events(hosted.pipeline.stream(), identity, wanted)?,
        };
        Ok::<_, ApiError>(Piece::read(records))
    })
    .await??;
    let sending = Sending { unsent: Some(first_piece.bytes), records: first_piece.rest, memory };
    let pieces = futures_util::stream::unfold(sending, Sending::next_piece);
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
    /// Returns the next piece of the response together with `self`, as `stream::unfold` needs it, or `None`
    /// at the end of the export.
    async fn next_piece(mut self) -> Option<(Result<Bytes, Infallible>, Self)> {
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
        // A piece normally has about `RECORD_BYTES`, but a large event or snapshot makes it larger.
        let piece_bytes = bytes.len().max(RECORD_BYTES);
        // Don't wait for room in the budget, because the piece is already in memory.
        self.memory.resize(piece_bytes.saturating_mul(COPIES_PER_RECORD));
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
    /// Reads the next piece of a response, by joining records until they reach `RECORD_BYTES` or run out.
    fn read(mut records: Records) -> Self {
        let mut bytes = Vec::new();
        while bytes.len() < RECORD_BYTES {
            match records.next() {
                // The first record is moved instead of copied, because it may be large.
                Some(Ok(record)) if bytes.is_empty() => bytes = record,
                Some(Ok(record)) => bytes.extend(record),
                Some(Err(error)) => {
                    // The HTTP status may have been sent already, so report the error in a last record.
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

/// Returns `Bounds` with an empty range of events and the pipeline's identity: its instance and, if it is
/// replicated, its leader and epoch. The client compares the identity between responses, to notice that the
/// pipeline was replaced or its leader has changed.
///
/// Fails unless this server leads the pipeline and can commit events.
fn identity_bounds(app: &Shared, name: &str) -> Result<Bounds> {
    let instance = find_as_leader(app, name)?.instance.map(|it| it.to_string()).unwrap_or_default();
    let mut bounds = build!(Bounds { format: FORMAT, instance });
    if let Some(cluster) = &app.cluster
        && let Some(status) = cluster.replicas.status(name)
    {
        if !cluster.replicas.is_available(name) {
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
    local: bool,
    /// Keep the stages stopped until an operator starts them.
    stopped: bool,
    /// Only check that the pipeline can be restored. The body needs only its first two records.
    check: bool,
}

/// Restore a pipeline from a backup
///
/// The pipeline must not exist. It appears only after the whole body has arrived.
#[utoipa::path(
    put,
    path = "/api/v1/backup/{pipeline}",
    tag = "backups",
    params(RestoreQuery),
    request_body(content = BackupRecords, content_type = "application/octet-stream"),
    responses(
        (status = 201, description = "The pipeline was restored", body = PipelineDetails),
        (status = 204, description = "With `check`: the pipeline can be restored"),
        (status = 409, description = "The pipeline exists", content((ApiError = "application/problem+json"))),
    ),
)]
pub(super) async fn restore_pipeline(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<RestoreQuery>,
    request: Request,
) -> Result<Response> {
    let mut memory = BodyMemory::new(&app, &pipeline, client_address(&request));
    let mut body = request.into_body();
    let mut unpacker =
        unpack(&app, &pipeline, &query, &mut memory, &mut body).await.inspect_err(|failure| {
            if !query.check {
                // Log the reason, because a client that is still sending may see only a broken connection.
                log(format_args!(
                    "cannot restore `{}`: {}",
                    pipeline.escape_debug(),
                    failure.to_line().trim()
                ));
            }
        })?;
    // If the body had no definition, continue, so that `finish` reports that error.
    if query.check && unpacker.definition().is_some() {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let pipelines = Arc::clone(&app.pipelines);
    let restoring = blocking(move || {
        let definition = unpacker.finish(Options { is_stopped: query.stopped })?;
        let backup_end = unpacker.backup_end().expect("a complete backup has its bounds");
        pipelines.adopt_restored(unpacker.directory(), &definition, backup_end, query.local)
    });
    let details = details_after_change(&app, &*restoring.await??);
    log(format_args!("pipeline `{pipeline}`: restored from a backup; its next sequence is {}", details.next));
    Ok(json_with_status(StatusCode::CREATED, &details))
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
) -> Result<Unpacker> {
    let mut unpacker = Unpacker::new(app.pipelines.directory(), name);
    let mut buffer = Vec::new();
    while let Some(chunk) = memory.next_chunk(body, app.settings().limits.read_timeout.0).await? {
        let bytes = memory.bytes().max(COPIES_PER_RECORD * (buffer.len() + chunk.len()));
        if bytes > memory.max_bytes() {
            let help = "restore with `--data` while the server is stopped, or raise `server.memory`";
            return Err(memory.too_large().help(help));
        }
        memory.reserve_total(bytes).await?;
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

/// Removes the first record from a buffer, and returns it. Returns `None` if that record is incomplete.
fn take_record(buffer: &mut Vec<u8>) -> Option<Vec<u8>> {
    let size = Record::size(buffer.first_chunk()?);
    if size > buffer.len() as u64 {
        return None;
    }
    let rest = buffer.split_off(size as usize);
    Some(std::mem::replace(buffer, rest))
}

/// Passes a record to an unpacker, on a thread that may block. If the record is the pipeline's definition,
/// this also checks that the pipeline can be restored.
async fn add_record(
    app: &Shared,
    mut unpacker: Unpacker,
    record: Vec<u8>,
    as_local: bool,
) -> Result<Unpacker> {
    let app = Arc::clone(app);
    let add = move || {
        let had_definition = unpacker.definition().is_some();
        unpacker.add(&record)?;
        if !had_definition && let Some(definition) = unpacker.definition() {
            // Catch up with the cluster's list of pipelines, to tell whether the pipeline exists. Even a
            // local restore must do so if this server has a replica, which may belong to a deleted pipeline.
            // Otherwise the restore would report that the pipeline exists, and the client might skip it.
            if let Some(cluster) = &app.cluster
                && ((definition.is_replicated() && !as_local) || cluster.replicas.has(&definition.name))
            {
                cluster.list.catch_up(&definition.name, "restore the pipeline")?;
            }
            let _one_at_a_time = app.pipelines.lock_changes();
            app.pipelines.check_restore(definition, as_local)?;
        }
        Ok::<_, ApiError>(unpacker)
    };
    blocking(add).await?
}

//! Many calls and queries in flight on one WebSocket. `docs/reference/protocol.md` describes the protocol.
//!
//! | module | purpose |
//! |---|---|
//! | `socket` | messages within the memory budget, and the closing handshake |
//! | `inbox` | the order and the rate of a client's frames |
//! | `exchange` | calls and queries from the inbox to the service, and their outcomes to the socket |
//! | `sharing` | lets the service's thread send replies |
//! | `queries` | runs similar queries together |
//! | `leadership` | whether this server may still keep a connection with heartbeats |
//! | `silence` | how soon each side needs a sign of life |
//! | `patience` | when to give up on a client or on the service |

mod exchange;
mod inbox;
mod leadership;
mod patience;
mod queries;
mod sharing;
mod silence;
mod socket;

use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use disruptor_api::Code;
use disruptor_api::wire::{self, Frame};
use disruptor_engine::memory::{Account, Use};
use disruptor_service::__private::Hello;
use disruptor_service::CallError;
use sha2::{Digest, Sha256};

use super::failure::to_http_error;
use super::input::DEFAULT_TIMEOUT_SECONDS;
use super::wait::{RECOVERY_TIMEOUT, wait_for_change};
use crate::auth::Role;
use crate::http::access::{Access, ClientAddress};
use crate::http::body::{BodyMemory, COPIES, refuse_for_memory};
use crate::http::connection::Connection;
use crate::http::extract::Path;
use crate::http::lookup::{find, service_of};
use crate::http::problem::{ApiError, Result};
use crate::http::target::Route;
use crate::http::{Shared, upgrade};
use crate::services::{Calls, RequestError, ServiceHost, SessionState};
use exchange::Exchange;
use inbox::Inbox;
use sharing::SharedExchange;
use silence::Silence;
use socket::{End, Socket};

/// How long calls may wait for the service without any progress. A call over HTTP waits equally long.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(DEFAULT_TIMEOUT_SECONDS as u64);

/// The credit of a token that may only query. Its calls are refused one by one.
const READER_CREDIT: usize = 64;

/// A client's connection to the service. A client that may only query has none: it keeps its socket, and each
/// of its calls gets this error.
type CallsOrForbidden = Result<Box<dyn Calls>>;

/// What stays the same while a client is connected.
struct ClientContext {
    app: Shared,
    service: Arc<ServiceHost>,
    client_address: ClientAddress,
    identity: Option<disruptor_service::Caller>,
    account: Account,
    /// The size of the largest input or query.
    max_body_bytes: usize,
}

impl ClientContext {
    /// Converts the error of a call, or of the whole connection, into the error that the client gets.
    fn failure(&self, error: impl Into<RequestError>) -> ApiError {
        // Some errors for calls over HTTP mention the Idempotency-Key. Calls on a WebSocket have no such key,
        // so replace those texts.
        let http_error = match error.into() {
            RequestError::Service(CallError::IdReused { sequence }) => {
                let detail =
                    format!("the call's number belongs to call {sequence}, which has a different input");
                return ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, detail)
                    .code(Code::IdempotencyKeyReused)
                    .help("this client is a copy of another one, as after a fork: connect as a new client");
            }
            error => to_http_error(&self.service, Route::Call, error),
        };
        if http_error.has_code(Code::CallSkipped) {
            http_error.help("send the input again as a new call")
        } else if http_error.has_code(Code::OutcomeUnknown) {
            http_error.help("query the service to learn whether it has applied the call")
        } else {
            http_error
        }
    }

    /// Converts the error with which the service ends an open connection.
    fn end_for_service_error(&self, error: CallError) -> End {
        // The service also reports `Recovering` when it works, but has ended this one connection. The missing
        // `outage_reason` shows that case. Tell the client to connect again.
        if error == CallError::Recovering && self.service.outage_reason().is_none() {
            let detail = "a failover, a recovery, the end of the session or a newer connection of this \
                          client has ended the connection";
            return ApiError::later(detail).help("connect again, and send the unanswered calls again").into();
        }
        self.failure(error).into()
    }

    /// Replaces the id that a client has chosen with a hash of that id and the client's verified identity.
    /// Otherwise, anyone who reads a client's id in the log could get that client's replies or session.
    fn bind_to_identity(&self, hello: Hello) -> Hello {
        let Some(identity) = &self.identity else { return hello };
        let hash =
            Sha256::new().chain_update(hello.client.to_le_bytes()).chain_update(identity.as_str()).finalize();
        let client = u128::from_le_bytes(*hash.first_chunk().expect("it has 32 bytes"));
        Hello { client, caller: Some(identity.clone()), ..hello }
    }

    /// Returns the size of the largest WebSocket message that the client may send.
    fn max_message_bytes(&self) -> usize {
        // Every server must accept `MIN_MESSAGE_BYTES`. Adding it also leaves room for the frame's header.
        self.max_body_bytes + wire::MIN_MESSAGE_BYTES
    }
}

/// Connect to a service
///
/// Opens a WebSocket that carries many calls and queries at the same time, and on which calls can be sent
/// again without being applied twice. It can also carry a session's messages. `docs/reference/protocol.md` describes its frames. Calls need the role
/// `write`.
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/connect",
    tag = "services",
    params(("direct" = Option<bool>, Query, description = "If `true`, a server that doesn't lead redirects to the leader")),
    responses((status = 101, description = "The connection is now a WebSocket")),
)]
pub(in crate::http) async fn connect(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Extension(client_address): Extension<ClientAddress>,
    Extension(connection): Extension<Connection>,
    access: Access,
    headers: HeaderMap,
    handshake: upgrade::Handshake,
) -> Result<Response> {
    let hosted = find(&app, &pipeline)?;
    let service = service_of(&hosted)?;
    let (response, on_upgrade) = handshake.accept(&headers)?;
    let account = app.memory.account(&pipeline).with_client(client_address.ip);
    // A socket's fixed memory counts against the client, but not against the pipeline.
    let memory = app.memory.client(client_address.ip).try_reserve(Use::Connections, socket::BASE_BYTES);
    let memory = memory
        .ok_or_else(|| refuse_for_memory(&app, "the server has no memory for another connection now"))?;
    let may_call = access.require(Role::Write);
    let identity = access.caller();
    let max_request_bytes = max_request_bytes(&app, &pipeline, client_address);
    let max_body_bytes = hosted.pipeline.stream().max_event_bytes().min(max_request_bytes);
    let client_context =
        Arc::new(ClientContext { app, service, client_address, identity, account, max_body_bytes });
    tokio::spawn(async move {
        // Keep the connection counted, and its memory reserved, until this task ends.
        let _held = (connection, memory);
        // The upgrade fails if the client has disconnected.
        let Ok(stream) = on_upgrade.await else { return };
        let socket = Socket::new(stream, &client_context).await;
        let (socket, end) = serve(&client_context, socket, may_call).await;
        if let End::Failed(failure) = &end {
            client_context.app.counters.count_answers(failure.status(), 1);
        }
        socket.close(end).await;
    });
    Ok(response)
}

/// Returns the size of the largest request that both the settings and the memory budget allow.
fn max_request_bytes(app: &Shared, pipeline: &str, client_address: ClientAddress) -> usize {
    let configured_bytes = usize::try_from(app.settings().limits.max_request.0).unwrap_or(usize::MAX);
    // A body is in memory `COPIES` times, and all the copies must fit into the budget.
    let affordable_bytes = BodyMemory::new(app, pipeline, client_address).max_bytes() / COPIES;
    configured_bytes.min(affordable_bytes)
}

/// Waits for the client's hello, sends the welcome, and exchanges frames until the connection ends. Returns
/// the socket, and why the connection has ended. `may_call` is an error if the client may only query.
async fn serve(client_context: &Arc<ClientContext>, mut socket: Socket, may_call: Result) -> (Socket, End) {
    let mut inbox = Inbox::new(client_context);
    let mut stops = client_context.app.stops();
    let mut stopped = std::pin::pin!(async move { drop(stops.wait_for(|is_stopping| *is_stopping).await) });
    let accepted = tokio::select! {
        biased;
        () = &mut stopped => Err(End::stopping()),
        accepted = accept_hello(client_context, &mut socket, &mut inbox, may_call) => accepted,
    };
    let calls = match accepted {
        Ok(calls) => calls,
        Err(end) => return (socket, end),
    };
    let credit = write_welcome(client_context, &mut socket, &calls);
    let silence = write_session_state(client_context, &mut socket, &inbox, &calls);
    let _counted = client_context.service.count_connection();
    let exchange = SharedExchange::new(Exchange::new(client_context, socket, inbox, calls, credit, silence));
    // `exchange.poll` notices that the server stops only if something wakes this task. `stopped` does that,
    // although it isn't polled again: it is still alive, and has this task's waker from the `select!` above.
    let end = poll_fn(|context| exchange.poll(context)).await;
    let mut exchange = exchange.into_inner();
    if matches!(end, End::Failed(_)) {
        exchange.tell_end_of_session().await;
    }
    (exchange.into_socket(), end)
}

/// Waits for the client's hello, and then connects the client to the service so that it can make calls.
///
/// `may_call` is an error if the client may only query. This then returns that error as `Ok(Err(..))`.
async fn accept_hello(
    client_context: &ClientContext,
    socket: &mut Socket,
    inbox: &mut Inbox,
    may_call: Result,
) -> Result<CallsOrForbidden, End> {
    let first_message = poll_fn(|context| socket.poll_message(client_context, context));
    let waited =
        tokio::time::timeout(client_context.app.settings().limits.read_timeout.0, first_message).await;
    let Ok(received) = waited else { return Err(End::Idle) };
    let hello = client_context.bind_to_identity(inbox.take_hello(received?)?);
    if let Err(forbidden) = may_call {
        return Ok(Err(forbidden));
    }
    let calls = Box::pin(open(client_context, hello)).await?;
    Ok(Ok(calls))
}

/// Appends the welcome frame to the outgoing message. Returns the `credit` that the frame grants: how many
/// unacknowledged calls the client may have.
fn write_welcome(client_context: &ClientContext, socket: &mut Socket, calls: &CallsOrForbidden) -> usize {
    // All new calls of this connection will be logged after `sequence`. If the client reconnects with
    // unanswered calls, it sends `sequence` back. The service then knows that those calls can't be earlier.
    let (credit, sequence) = match calls {
        Ok(calls) => (calls.credit(), calls.sequence()),
        // A client that may only query has no calls in the log, and -1 precedes every entry.
        Err(_) => (READER_CREDIT, -1),
    };
    let welcome = Frame::Welcome {
        version: wire::VERSION,
        credit: credit as u32,
        max_message_bytes: u32::try_from(client_context.max_message_bytes()).unwrap_or(u32::MAX),
        sequence,
        types: client_context.service.backend.call_types(),
    };
    welcome.encode(socket.outgoing());
    credit
}

/// Appends the state of the client's session, if it has one, to the outgoing message. Returns the limits on
/// how long the server and the client may each go without sending anything.
fn write_session_state(
    client_context: &ClientContext,
    socket: &mut Socket,
    inbox: &Inbox,
    calls: &CallsOrForbidden,
) -> Silence {
    // The server's limit comes from the client's hello. The client gets a limit only with an open session.
    let mut silence = Silence::asked_by(inbox.silence_millis);
    let Ok(calls) = calls else { return silence };
    match calls.session() {
        SessionState::None => {}
        SessionState::Open(session, grace_period) => {
            let read_timeout = client_context.app.settings().limits.read_timeout.0;
            let client_limit = silence.set_client_limit(grace_period, read_timeout);
            let silence_millis = u32::try_from(client_limit.as_millis()).unwrap_or(u32::MAX);
            Frame::Session { session: session.into(), silence_millis }.encode(socket.outgoing());
            // The client sees a message only once all of it has arrived. On a slow link, a large message
            // would make the server seem silent for too long.
            socket.keep_messages_small();
        }
        SessionState::Closed(ending) => exchange::session_closed_frame(ending).encode(socket.outgoing()),
    }
    silence
}

/// Opens the client's connection to the service, and waits briefly if the service is recovering.
async fn open(client_context: &ClientContext, hello: Hello) -> Result<Box<dyn Calls>> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    let backend = &client_context.service.backend;
    loop {
        // Listen before the attempt, so that no change is missed.
        let changed = backend.changed();
        // `connect` waits until the calls of this client's earlier connection are processed or lost.
        let waited = tokio::select! {
            waited = tokio::time::timeout(SERVICE_TIMEOUT, backend.connect(hello.clone())) => waited,
            // A client with a session has only a limited time to reconnect. It must not spend that time
            // waiting for a server that may no longer lead.
            failure = leadership::wait_until_unconfirmed(client_context), if hello.session.is_some() => {
                return Err(failure);
            }
        };
        let Ok(opened) = waited else {
            // Report the timeout as a 503, so that the client tries again. The usual code for a timeout,
            // `outcome_unknown`, would be wrong here: in reply to a hello, it means "the service has
            // forgotten you", and the client would abandon its unanswered calls.
            return Err(ApiError::later("the service hasn't finished its earlier calls"));
        };
        match opened {
            Ok(calls) => return Ok(calls),
            Err(CallError::Recovering) => {}
            Err(error) => return Err(client_context.failure(error)),
        }
        if !wait_for_change(&client_context.app, changed, deadline).await {
            return Err(client_context.failure(CallError::Recovering));
        }
    }
}

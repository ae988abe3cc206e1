//! The fast path for small publish requests, calls and queries. A connection switches to hyper permanently at
//! the first request of any other kind. `tests/api/paths.rs` compares the two paths.
//!
//! Hyper can't start a request before it has answered the one before. With 64 connections of `wrk` on two
//! cores, and without a router or a header timeout, it has at most 0.77 of this path's rate for publishes,
//! 0.88 for calls, and 0.67 for calls that are pipelined 16 deep.
//!
//! A client may send requests without waiting for their responses. A request starts only once the one before
//! it has its place in the log, so they are logged in order and still share a sync. Responses keep the same
//! order.

#[cfg(any(test, feature = "_fuzzing"))]
pub(crate) mod check;
mod gather;
mod input;
mod output;
mod parse;
mod queue;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::http::Request;
use axum::http::header::{CONTENT_ENCODING, IF_MATCH};
use axum::response::IntoResponse;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::Sleep;

use super::access::{Access, ClientAddress};
use super::answer::{Started, start};
use super::publish::{self, PublishQuery};
use super::service::Routed;
use super::target::{Route, Target, parse_publish_target, parse_service_target};
use super::{OnLogged, Shared, service};
use crate::clients::Client;
use gather::Gather;
use input::Input;
use output::Output;
use queue::{Logged, Queue};

/// Hyper gets a request that stays incomplete for this long, because it has the timeouts for heads and
/// bodies, and rejects a request without waiting for its body.
const MAX_INCOMPLETE_TIME: Duration = Duration::from_millis(250);

/// What the fast path leaves behind.
pub(super) enum Rest {
    /// The bytes that were already read of a request that the fast path can't handle.
    RequestForHyper(Bytes),
    /// The server stops, and the client may have sent further requests.
    InputToDiscard,
    Nothing,
}

/// Serves requests as long as they suit the fast path, and returns what is left for the caller to handle. The
/// caller must ensure that a server shutdown wakes this task.
pub(super) async fn serve<S>(stream: &mut S, app: &Shared, client: &Client) -> Rest
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let is_newest_logged = Logged::default();
    let on_logged = || is_newest_logged.set(true);
    let max_pause = app.settings().limits.read_timeout.0;
    let timer = pin!(tokio::time::sleep(max_pause));
    let mut path = FastPath {
        stream,
        app,
        client,
        on_logged: &on_logged,
        output: Output::default(),
        input: Input::new(),
        queue: Queue::new(&is_newest_logged),
        max_pause,
        timer,
        last_request: Instant::now(),
        incomplete_since: None,
        send_timeout: None,
    };
    let mut gather = Gather::default();
    let mut advance = |gather: &mut Gather, context: &mut Context<'_>| path.advance(gather, context);
    let ending = poll_fn(|context| gather.poll(context, &mut advance)).await;
    match ending {
        // Copy the bytes instead of passing on the buffer. Hyper's connection keeps what it is given, and the
        // bytes are usually much smaller than the buffer.
        Ending::AllAnswered if !path.input.buffer.is_empty() => {
            return Rest::RequestForHyper(Bytes::copy_from_slice(&path.input.buffer));
        }
        Ending::AllAnswered => {}
        // Ignore an error of `shutdown`, which means that the client has disconnected.
        Ending::Close => drop(path.stream.shutdown().await),
        Ending::ClientNotReading => return Rest::Nothing,
    }
    // A client that doesn't wait for responses (`has_overlapped`) may have sent more requests, which a
    // stopping server hasn't read. Closing a socket with unread input resets the connection, which can
    // destroy the responses.
    if app.is_stopping() && path.queue.has_overlapped() { Rest::InputToDiscard } else { Rest::Nothing }
}

/// A connection while it is on the fast path.
struct FastPath<'a, S> {
    stream: &'a mut S,
    app: &'a Shared,
    client: &'a Client,
    /// Tells `queue` that the newest request is logged.
    on_logged: OnLogged<'a>,
    output: Output,
    input: Input,
    queue: Queue<'a>,
    /// For how long after its last request a client may be silent, or leave its responses unread.
    max_pause: Duration,
    timer: Pin<&'a mut Sleep>,
    last_request: Instant,
    /// Since when the input has held only a part of a request.
    incomplete_since: Option<Instant>,
    /// Present while the socket has no room for a response that holds reserved memory.
    send_timeout: Option<BoxFuture<'static, ()>>,
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin> FastPath<'a, S> {
    /// Starts requests and sends responses, until neither can continue.
    fn advance(&mut self, gather: &mut Gather, context: &mut Context<'_>) -> Poll<Ending> {
        loop {
            self.start_requests(gather, context);
            let has_responses = self.collect_responses(context);
            let is_closing = self.output.is_closing;
            // If other connections are active, let them build their responses before this one sends.
            if has_responses && self.queue.is_empty() && !is_closing && gather.yield_if_others_active(context)
            {
                return Poll::Pending;
            }
            let was_full = !self.output.has_room();
            let is_output_empty = match self.output.poll_send(self.stream, context) {
                Poll::Ready(Err(_)) => return Poll::Ready(Ending::Close),
                Poll::Ready(Ok(())) if is_closing => return Poll::Ready(Ending::Close),
                Poll::Ready(Ok(())) => true,
                Poll::Pending => false,
            };
            if is_output_empty {
                self.send_timeout = None;
            }
            // Once a request has finished, another may start. Once `output` has room, more responses fit.
            if has_responses || (was_full && is_output_empty) {
                continue;
            }
            return self.poll_ending(is_output_empty, context);
        }
    }

    /// Decides whether the fast path ends or waits, now that no request can start and nothing can be sent.
    /// `is_output_empty` is false if the socket is full, so that some responses are still unsent.
    #[inline]
    fn poll_ending(&mut self, is_output_empty: bool, context: &mut Context<'_>) -> Poll<Ending> {
        if is_output_empty {
            // The client is waiting for the server, so no deadline applies. This task is woken when the
            // oldest request can continue.
            if !self.queue.is_empty() {
                return Poll::Pending;
            }
            if self.input.has_ended || self.app.is_stopping() {
                return Poll::Ready(Ending::AllAnswered);
            }
        }
        if let Some(unsent) = self.output.unsent() {
            let start_timeout = || Box::pin(unsent.clone().stalled(self.max_pause)) as _;
            let timeout = self.send_timeout.get_or_insert_with(start_timeout);
            return timeout.as_mut().poll(context).map(|()| Ending::ClientNotReading);
        }
        self.poll_deadline(is_output_empty, context)
    }

    /// Starts the requests that have arrived, as far as the requests in flight allow.
    #[inline]
    fn start_requests(&mut self, gather: &mut Gather, context: &mut Context<'_>) {
        while self.poll_may_start(context) {
            if self.input.parsed.is_none() {
                if !self.poll_input(context) {
                    break;
                }
                self.input.parse();
            }
            let Some(next) = &self.input.parsed else { continue };
            // A request may have to wait until the requests in flight have their responses.
            let account = || self.app.memory.client(self.client.address);
            if !self.queue.is_empty()
                && (needs_earlier_results(&next.request) || !self.queue.reserve_for_overlap(account))
            {
                break;
            }
            let Some(next) = self.input.parsed.take() else { break };
            self.last_request = Instant::now();
            let starting = self.starting(next.request, self.last_request);
            self.queue.push(starting, next.bytes);
            gather.count_request();
        }
    }

    /// Returns whether another request may start. During a shutdown, that requires that no other is in
    /// flight.
    #[inline]
    fn poll_may_start(&mut self, context: &mut Context<'_>) -> bool {
        if self.output.is_closing {
            return false;
        }
        self.queue.poll_ready_for_next(context) && (self.queue.is_empty() || !self.app.is_stopping())
    }

    /// Returns whether there are bytes that are worth parsing. Reads from the socket if the buffer has no
    /// complete request.
    #[inline]
    fn poll_input(&mut self, context: &mut Context<'_>) -> bool {
        if !self.input.needs_more_bytes {
            return true;
        }
        let Self { app, client, .. } = *self;
        let account = || app.memory.client(client.address);
        let is_idle = self.queue.is_empty();
        self.input.poll_read(self.stream, is_idle, account, context)
    }

    /// Returns the future that checks and starts a request.
    #[inline]
    fn starting(&self, request: Request<Bytes>, now: Instant) -> BoxFuture<'a, Started<'a>> {
        let Self { app, client, on_logged, .. } = *self;
        let handler =
            move |request, client_address, access| route(app, client_address, access, request, on_logged);
        // The future has several KiB. Allocating the box first lets it be built there, instead of being
        // copied.
        let boxed = Box::write(Box::new_uninit(), start(app, client, request, now, handler));
        Box::into_pin(boxed) as _
    }

    /// Moves the responses that are ready to the output. Returns whether there were any.
    #[inline]
    fn collect_responses(&mut self, context: &mut Context<'_>) -> bool {
        let mut has_responses = false;
        while self.output.has_room()
            && let Some(response) = self.queue.poll_response(context)
        {
            self.output.is_closing = self.queue.is_empty() && self.app.is_stopping();
            // `push` takes the current time, but only for renewing its cached `date` header. `last_request`
            // is close enough for that.
            self.output.push(&response, self.last_request);
            has_responses = true;
        }
        has_responses
    }

    /// Ends the fast path if the server has waited too long for the client. If `is_output_empty`, the server
    /// is waiting for a request. Otherwise it is waiting for the client to read its responses.
    #[inline]
    fn poll_deadline(&mut self, is_output_empty: bool, context: &mut Context<'_>) -> Poll<Ending> {
        let mut deadline = self.last_request + self.max_pause;
        if is_output_empty && !self.input.buffer.is_empty() {
            // An older time belongs to an earlier request, which has started by now.
            self.incomplete_since.take_if(|since| *since < self.last_request);
            deadline = *self.incomplete_since.get_or_insert_with(Instant::now) + MAX_INCOMPLETE_TIME;
            // The timer may still be set to a later deadline, and would then fire too late.
            if self.timer.deadline().into_std() > deadline {
                self.timer.as_mut().reset(deadline.into());
            }
        }
        // To save work, the timer isn't reset for each request, so it may fire before `deadline`. In that
        // case, set it again.
        while self.timer.as_mut().poll(context).is_ready() {
            if Instant::now() >= deadline {
                let ending = if is_output_empty { Ending::AllAnswered } else { Ending::ClientNotReading };
                return Poll::Ready(ending);
            }
            self.timer.as_mut().reset(deadline.into());
        }
        Poll::Pending
    }
}

/// Why the fast path ends.
enum Ending {
    /// All responses are sent. Hyper responds to any remaining bytes, even to an incomplete request.
    AllAnswered,
    /// The client has disconnected, or the last response before a shutdown is sent.
    Close,
    ClientNotReading,
}

/// Whether a request reads what the requests before it have written, and so must wait for their responses.
fn needs_earlier_results(request: &Request<Bytes>) -> bool {
    let is_query =
        matches!(parse_service_target(request.uri().path()), Some(Target { route: Route::Query(_), .. }));
    // `If-Match` makes a publish depend on which event is the pipeline's last.
    let is_conditional = || request.headers().contains_key(IF_MATCH);
    // The response to a publish without events names the last committed event. The body isn't parsed yet, so
    // assume that it may have no events if it is compressed, or has only white space and brackets.
    let is_compressed = || request.headers().contains_key(CONTENT_ENCODING);
    let is_blank_or_bracket = |byte: &u8| !byte.is_ascii_graphic() || b"[]".contains(byte);
    let looks_empty = request.body().iter().all(is_blank_or_bracket);
    is_query || looks_empty || is_conditional() || is_compressed()
}

/// Passes a request to its handler, in place of the router.
async fn route(
    app: &Shared,
    client_address: ClientAddress,
    access: Access,
    mut request: Request<Bytes>,
    on_logged: OnLogged<'_>,
) -> Routed {
    let body = std::mem::take(request.body_mut());
    let path = request.uri().path();
    let headers = request.headers();
    // The fast path's parser accepts only two kinds of paths, both without a query string: a service's call
    // or query, and a pipeline's events.
    if let Some(target) = parse_service_target(path) {
        let request =
            service::Request { target, options: Default::default(), client_address, access, headers };
        let routed = service::start(app, request, body.into()).await;
        return routed.unwrap_or_else(|failure| Routed::Answered(failure.into_response()));
    }
    let pipeline = parse_publish_target(path).unwrap_or_default();
    let query = PublishQuery::default();
    let published =
        publish::publish_to(app, pipeline, client_address, query, headers, body.into(), on_logged).await;
    Routed::Answered(published.into_response())
}

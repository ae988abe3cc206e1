//! The fast path for small publish requests, calls and queries. Serving these requests with hyper would spend
//! half of the CPU time in hyper. A connection switches to hyper permanently at the first request of any
//! other kind. `tests/api/paths.rs` compares the two paths.
//!
//! A client may send requests without waiting for their responses. A request starts only once the one before
//! it has its place in the log, so they are logged in order and still share a sync. Responses keep the same
//! order.
//!
//! A request is *logged* once its events have their sequences in the stream, even if they aren't synced yet.
//! `queue` has the requests *in flight*, which have started, and whose responses haven't moved to `output`
//! yet. `gather` makes the connections of one thread share their syncs. `repeat` lets a call to a service
//! skip the parser and most checks, if an earlier call with the same HTTP head has passed them.

#[cfg(any(test, feature = "_fuzzing"))]
pub(crate) mod check;
mod gather;
mod input;
mod output;
mod parse;
mod queue;
mod repeat;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::http::Request;
use axum::http::header::{CONTENT_ENCODING, IF_MATCH};
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::Sleep;

use super::access::{Access, Caller};
use super::answer::answer;
use super::publish::{self, PublishQuery};
use super::target::{Route, Target, find_pipeline, find_route};
use super::{OnLogged, Shared, service};
use crate::clients::Client;
use gather::Gather;
use input::Input;
use output::{Answer, Output, collect};
use queue::{Logged, Queue};
use repeat::{Repeated, Repeats};

/// Hyper gets a request that stays incomplete for this long, because it has the timeouts for heads and bodies, and
/// rejects a request without waiting for its body.
const MAX_INCOMPLETE_TIME: Duration = Duration::from_millis(250);

/// What the fast path leaves behind.
pub(super) enum Rest {
    /// The bytes that were already read of a request that the fast path can't handle.
    Request(Bytes),
    /// The server stops, and the client may have sent further requests.
    Unread,
    Nothing,
}

/// Serves requests as long as they suit the fast path, and returns what is left for the caller to handle. The
/// caller must ensure that a server shutdown wakes this task.
pub(super) async fn serve<S>(stream: &mut S, app: &Shared, client: &Client) -> Rest
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    // A request's handler calls `on_logged` once the request is logged, which lets the next request start.
    let logged = Logged::default();
    let on_logged = || logged.set(true);
    let pause = app.settings().limits.pause.0;
    let timer = pin!(tokio::time::sleep(pause));
    let mut path = FastPath {
        stream,
        app,
        client,
        logged: &logged,
        on_logged: &on_logged,
        repeats: Repeats::default(),
        output: Output::default(),
        input: Input::new(),
        queue: Queue::new(&logged),
        pause,
        timer,
        last_request: Instant::now(),
        incomplete_since: None,
    };
    let mut gather = Gather::default();
    let mut advance = |gather: &mut Gather, context: &mut Context<'_>| path.advance(gather, context);
    // `gather` calls `advance`, but may first yield, so that other connections can add events to a sync.
    let ending = poll_fn(|context| gather.poll(context, &mut advance)).await;
    match ending {
        // Copy the bytes instead of passing on the buffer. Hyper's connection keeps what it is given, and the
        // bytes are usually much smaller than the buffer.
        Ending::HandOver if !path.input.read.is_empty() => {
            return Rest::Request(Bytes::copy_from_slice(&path.input.read));
        }
        // There are no bytes for hyper: the client has closed or is idle, or the server stops.
        Ending::HandOver => {}
        // Ignore an error of `shutdown`, which means that the client has disconnected.
        Ending::Close => drop(path.stream.shutdown().await),
        Ending::Drop => return Rest::Nothing,
    }
    // A client that has had several requests in flight may have sent more. The caller must discard those,
    // because closing a socket with unread input resets the connection, which can destroy the responses.
    if app.is_stopping() && path.queue.has_overlapped() { Rest::Unread } else { Rest::Nothing }
}

/// A connection while it is on the fast path.
struct FastPath<'a, S> {
    stream: &'a mut S,
    app: &'a Shared,
    client: &'a Client,
    logged: &'a Logged,
    /// Sets `logged`.
    on_logged: OnLogged<'a>,
    repeats: Repeats,
    output: Output,
    input: Input,
    queue: Queue<'a>,
    /// For how long after its last request a client may be silent, or leave its responses unread.
    pause: Duration,
    timer: Pin<&'a mut Sleep>,
    last_request: Instant,
    /// Since when the input has held only a part of a request.
    incomplete_since: Option<Instant>,
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin> FastPath<'a, S> {
    /// Starts requests and sends responses, until neither can continue.
    fn advance(&mut self, gather: &mut Gather, context: &mut Context<'_>) -> Poll<Ending> {
        loop {
            self.start_requests(gather, context);
            let has_responses = self.collect_responses(context);
            // If other connections are active, let them build their responses before this one sends.
            // `gives_way` then schedules this task's wake-up.
            let has_answered_all = has_responses && self.queue.is_empty();
            if has_answered_all && !self.output.is_last && gather.gives_way(context) {
                return Poll::Pending;
            }
            let was_full = !self.output.has_room();
            let is_output_empty = match self.output.poll_send(self.stream, context) {
                Poll::Ready(Ok(())) if !self.output.is_last => true,
                // The socket is full.
                Poll::Pending => false,
                // The last response before a shutdown is sent, or a write error shows that the client has
                // disconnected.
                Poll::Ready(_) => return Poll::Ready(Ending::Close),
            };
            // Further requests may start after a response, and further responses may fit after a write.
            let has_made_room = was_full && is_output_empty;
            if has_responses || has_made_room {
                continue;
            }
            // If requests are still in flight, the client is waiting for the server, so no deadline applies.
            // The oldest request wakes this task.
            if is_output_empty && !self.queue.is_empty() {
                return Poll::Pending;
            }
            // `has_ended` means that the client has closed, or that its next request needs hyper.
            if is_output_empty && (self.input.has_ended || self.app.is_stopping()) {
                return Poll::Ready(Ending::HandOver);
            }
            return self.poll_deadline(is_output_empty, context);
        }
    }

    /// Starts the requests that have arrived, as far as the requests in flight allow.
    #[inline]
    fn start_requests(&mut self, gather: &mut Gather, context: &mut Context<'_>) {
        let Self { app, client, .. } = *self;
        let account = || app.memory.client(client.address);
        // `poll_turn` polls the newest request until it is logged, and returns whether another may start.
        // During a shutdown, a request starts only if no other is in flight.
        while !self.output.is_last
            && self.queue.poll_turn(context)
            && (self.queue.is_empty() || !app.is_stopping())
        {
            // `input.next` holds a parsed request that had to wait. Without one, get a request from the
            // input.
            if self.input.next.is_none() {
                // Each parsed request has started, so `logged` is about the last one. If that is logged, it
                // has passed all checks, and later calls with the same head may skip them.
                if self.logged.get() {
                    self.repeats.confirm();
                }
                if self.input.needs_more
                    && !self.input.poll_read(self.stream, self.queue.is_empty(), account, context)
                {
                    break;
                }
                let now = Instant::now();
                // Try the shortcut for a repeated head: `try_call` appends the call to the service's log at
                // once. `may_overlap` tries to reserve the memory for having several requests in flight.
                if (self.queue.is_empty() || self.queue.may_overlap(account))
                    && let Some(Repeated { answer, bytes }) =
                        self.repeats.try_call(app, client, &self.input.read, now)
                {
                    self.last_request = now;
                    self.input.skip(bytes);
                    let is_logged = true;
                    self.queue.push(answer, bytes, is_logged);
                    gather.count_request();
                    continue;
                }
                // Propose this request's head for the shortcut. A later pass confirms the head, once the
                // request is logged. Copy the head first, because `parse` removes it from the buffer.
                let head = Repeats::head_of(app, &self.input.read);
                self.input.parse();
                self.repeats.propose(if self.input.next.is_some() { head } else { None });
            }
            // If the parser has found no request for the fast path, the next pass reads more, or ends the
            // loop.
            let Some(next) = self.input.next.take() else { continue };
            let must_wait = !self.queue.is_empty()
                && (needs_earlier_results(&next.request) || !self.queue.may_overlap(account));
            if must_wait {
                self.input.next = Some(next);
                break;
            }
            self.last_request = Instant::now();
            // This only creates the future. The next `poll_turn` runs it.
            let answer = self.start(next.request, self.last_request);
            let is_logged = false;
            self.queue.push(answer, next.bytes, is_logged);
            gather.count_request();
        }
    }

    /// Returns the future that checks and serves a request.
    #[inline]
    fn start(&self, request: Request<Bytes>, now: Instant) -> BoxFuture<'a, Answer> {
        let Self { app, client, on_logged, .. } = *self;
        let route = move |request, caller, access| route(app, caller, access, request, on_logged);
        // `answer` checks the token and the limits, and then calls `route`. `collect` reads the response's
        // body.
        let answer = async move { collect(answer(app, client, request, now, route).await).await };
        // The future has several KiB. Allocating the box first lets it be built there, instead of being
        // copied.
        let boxed = Box::write(Box::new_uninit(), answer);
        Box::into_pin(boxed) as _
    }

    /// Moves the responses that are ready to the output. Returns whether there were any.
    #[inline]
    fn collect_responses(&mut self, context: &mut Context<'_>) -> bool {
        let mut has_responses = false;
        while self.output.has_room()
            && let Some(response) = self.queue.poll_response(context)
        {
            // During a shutdown, the last outstanding response says `connection: close`, and ends the
            // connection.
            self.output.is_last = self.queue.is_empty() && self.app.is_stopping();
            // `last_request` stands in for the current time, which `push` needs only to decide whether to
            // renew the cached `date` header.
            self.output.push(response, self.last_request);
            has_responses = true;
        }
        has_responses
    }

    /// Ends the fast path if the client takes too long to send its next request or, while the output isn't
    /// empty, to read its responses.
    #[inline]
    fn poll_deadline(&mut self, is_output_empty: bool, context: &mut Context<'_>) -> Poll<Ending> {
        let mut deadline = self.last_request + self.pause;
        // If a part of a request has arrived, wait only `MAX_INCOMPLETE_TIME` for the rest. Hyper then takes
        // over.
        if is_output_empty && !self.input.read.is_empty() {
            // Discard `incomplete_since` if it is left over from a request that has started by now.
            self.incomplete_since.take_if(|since| *since < self.last_request);
            deadline = *self.incomplete_since.get_or_insert_with(Instant::now) + MAX_INCOMPLETE_TIME;
            // The loop below can only postpone the timer, so bring it forward here.
            if self.timer.deadline().into_std() > deadline {
                self.timer.as_mut().reset(deadline.into());
            }
        }
        // The timer may still be set to an earlier deadline, because resetting it for each request would cost
        // more. So check the current deadline when the timer fires, and set the timer again if there is time
        // left.
        while self.timer.as_mut().poll(context).is_ready() {
            if Instant::now() >= deadline {
                return Poll::Ready(if is_output_empty { Ending::HandOver } else { Ending::Drop });
            }
            self.timer.as_mut().reset(deadline.into());
        }
        Poll::Pending
    }
}

/// Why the fast path ends.
enum Ending {
    /// All responses are sent. Hyper responds to any remaining bytes, even to an incomplete request.
    HandOver,
    Close,
    /// The client doesn't read.
    Drop,
}

/// Whether a request reads what the requests before it have written, and so must wait for their responses.
fn needs_earlier_results(request: &Request<Bytes>) -> bool {
    let is_query = matches!(find_route(request.uri().path()), Some(Target { route: Route::Query(_), .. }));
    // The condition in `If-Match` is about the last event.
    let is_conditional = || request.headers().contains_key(IF_MATCH);
    // A request without events must wait, because its response names the last committed event. A body might
    // have no events if it is compressed, or has only white space and brackets, such as `[]`.
    let is_compressed = || request.headers().contains_key(CONTENT_ENCODING);
    let looks_empty = !request.body().iter().any(|byte| byte.is_ascii_graphic() && !b"[]".contains(byte));
    is_query || looks_empty || is_conditional() || is_compressed()
}

/// Passes a request to its handler, in place of the router.
async fn route(
    app: &Shared,
    caller: Caller,
    access: Access,
    request: Request<Bytes>,
    on_logged: OnLogged<'_>,
) -> Response {
    let (parts, body) = request.into_parts();
    let path = parts.uri.path();
    let headers = &parts.headers;
    // The fast path's parser accepts only two kinds of paths, both without a query string: a service's call
    // or query, and a pipeline's events.
    if let Some(target) = find_route(path) {
        let request = service::Request { target, options: Default::default(), caller, access, headers };
        return service::respond(app, request, body.into(), on_logged)
            .await
            .unwrap_or_else(IntoResponse::into_response);
    }
    let pipeline = find_pipeline(path).unwrap_or_default();
    publish::publish_to(app, pipeline, caller, PublishQuery::default(), headers, body.into(), on_logged)
        .await
        .unwrap_or_else(IntoResponse::into_response)
}

//! The fast path for small publish requests, calls and queries. Serving these requests with hyper would spend half of the CPU
//! time in hyper. A connection switches to hyper permanently at the first request of any other kind.
//! `tests/api/paths.rs` compares the two paths.

#[cfg(any(test, feature = "_fuzzing"))]
pub(crate) mod check;
mod gather;
mod input;
mod output;
mod parse;
mod queue;
mod repeat;

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::http::Request;
use axum::http::header::{CONTENT_ENCODING, IF_MATCH};
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::access::{Access, Caller};
use super::answer::answer;
use super::publish::{self, PublishQuery};
use super::target::{Route, find_pipeline, find_route};
use super::{OnLogged, Shared, service};
use crate::clients::Client;
use gather::Gather;
use input::Input;
use output::{Answer, Output, collect};
use queue::{Logged, Queue};
use repeat::Repeats;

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

/// Serves requests as long as they suit the fast path. The caller must ensure that a server shutdown wakes
/// this task.
pub(super) async fn serve<S>(stream: &mut S, app: &Shared, client: &Client) -> Rest
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (logged, pause) = (Logged::default(), app.settings().limits.pause.0);
    let on_logged = &|| logged.set(true);
    let start = |request, now| -> BoxFuture<'_, Answer> {
        let route = move |request, caller, access| route(app, (caller, access), request, on_logged);
        // The future has several KiB. This way, it is built in its box instead of being copied there.
        let answer = async move { collect(answer(app, client, request, now, route).await).await };
        let boxed = Box::write(Box::new_uninit(), answer);
        Box::into_pin(boxed) as _
    };
    let account = || app.memory.client(client.address);
    let (mut queue, mut input, mut output) = (Queue::new(&logged), Input::new(), Output::default());
    let (mut gather, mut repeats) = (Gather::default(), Repeats::default());
    let mut last_request = Instant::now();
    let mut incomplete_since = None::<Instant>;
    let mut timer = pin!(tokio::time::sleep(pause));
    let mut advance = |gather: &mut Gather, context: &mut Context<'_>| {
        loop {
            while !output.is_last && queue.poll_turn(context) && (queue.is_empty() || !app.is_stopping()) {
                if input.next.is_none() {
                    // Each request that was parsed has been started, so the flag belongs to the last one.
                    if logged.get() {
                        repeats.confirm();
                    }
                    if input.needs_more && !input.poll_read(stream, queue.is_empty(), account, context) {
                        break;
                    }
                    let now = Instant::now();
                    if (queue.is_empty() || queue.may_overlap(account))
                        && let Some((answer, bytes)) = repeats.try_call((app, client), &input.read, now)
                    {
                        last_request = now;
                        input.skip(bytes);
                        queue.push(answer, bytes, true);
                        gather.count_request();
                        continue;
                    }
                    let head = Repeats::head_of(app, &input.read);
                    input.parse();
                    repeats.propose(head.filter(|_| input.next.is_some()));
                }
                let Some((request, bytes)) = input.next.take() else { continue };
                if !queue.is_empty() && (needs_earlier_results(&request) || !queue.may_overlap(account)) {
                    input.next = Some((request, bytes));
                    break;
                }
                last_request = Instant::now();
                queue.push(start(request, last_request), bytes, false);
                gather.count_request();
            }
            let mut has_responses = false;
            while output.has_room()
                && let Some(response) = queue.poll_response(context)
            {
                output.is_last = queue.is_empty() && app.is_stopping();
                output.push(response, last_request);
                has_responses = true;
            }
            if has_responses && queue.is_empty() && !output.is_last && gather.gives_way(context) {
                return Poll::Pending;
            }
            let was_full = !output.has_room();
            let is_sent = match output.poll_send(stream, context) {
                Poll::Ready(Ok(())) if !output.is_last => true,
                Poll::Pending => false,
                // A write error means that the client has disconnected.
                Poll::Ready(_) => return Poll::Ready(Ending::Close),
            };
            if has_responses || was_full && is_sent {
                continue;
            }
            if is_sent && !queue.is_empty() {
                return Poll::Pending;
            }
            if is_sent && (input.has_ended || app.is_stopping()) {
                return Poll::Ready(Ending::HandOver);
            }
            let mut deadline = last_request + pause;
            if is_sent && !input.read.is_empty() {
                incomplete_since.take_if(|since| *since < last_request);
                deadline = *incomplete_since.get_or_insert_with(Instant::now) + MAX_INCOMPLETE_TIME;
                if timer.deadline().into_std() > deadline {
                    timer.as_mut().reset(deadline.into());
                }
            }
            // Resetting the timer for each request would cost more than checking the deadline when it fires.
            while timer.as_mut().poll(context).is_ready() {
                if Instant::now() >= deadline {
                    return Poll::Ready(if is_sent { Ending::HandOver } else { Ending::Drop });
                }
                timer.as_mut().reset(deadline.into());
            }
            return Poll::Pending;
        }
    };
    match poll_fn(|context| gather.poll(context, &mut advance)).await {
        // Copy the bytes instead of passing on the buffer. Hyper's connection keeps what it is given, and the
        // bytes are usually much smaller than the buffer.
        Ending::HandOver if !input.read.is_empty() => {
            return Rest::Request(Bytes::copy_from_slice(&input.read));
        }
        Ending::HandOver => {}
        // An error means that the client has disconnected.
        Ending::Close => drop(stream.shutdown().await),
        Ending::Drop => return Rest::Nothing,
    }
    if app.is_stopping() && queue.has_overlapped() { Rest::Unread } else { Rest::Nothing }
}

/// Why the fast path ends.
enum Ending {
    /// All responses are sent. Hyper responds to any remaining bytes, even to an incomplete request.
    HandOver,
    Close,
    /// The client doesn't read.
    Drop,
}

/// Whether a request reads what the requests before it have written.
fn needs_earlier_results(request: &Request<Bytes>) -> bool {
    let is_query = matches!(find_route(request.uri().path()), Some((_, Route::Query(_))));
    // The response to a request without events names the last committed event.
    let may_be_empty = !request.body().iter().any(|byte| byte.is_ascii_graphic() && !b"[]".contains(byte));
    is_query
        || may_be_empty
        || [IF_MATCH, CONTENT_ENCODING].iter().any(|it| request.headers().contains_key(it))
}

async fn route(
    app: &Shared,
    (caller, access): (Caller, Access),
    request: Request<Bytes>,
    on_logged: OnLogged<'_>,
) -> Response {
    let (parts, body) = request.into_parts();
    let (path, headers) = (parts.uri.path(), &parts.headers);
    if let Some(found) = find_route(path) {
        return service::respond(
            app,
            found,
            Default::default(),
            (caller, access),
            headers,
            body.into(),
            on_logged,
        )
        .await
        .unwrap_or_else(IntoResponse::into_response);
    }
    let (pipeline, query) = (find_pipeline(path).unwrap_or_default(), PublishQuery::default());
    publish::publish_to(app, pipeline, caller, query, headers, body.into(), on_logged)
        .await
        .unwrap_or_else(IntoResponse::into_response)
}

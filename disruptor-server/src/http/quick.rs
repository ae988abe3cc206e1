//! The fast path for small publish requests, calls and queries. Serving these requests with hyper would spend half of the CPU
//! time in hyper. A connection switches to hyper permanently at the first request of any other kind.
//! `tests/api/paths.rs` compares the two paths.

#[cfg(any(test, feature = "_fuzzing"))]
pub(crate) mod check;
mod gather;
mod output;
mod queue;
mod repeat;

use std::future::poll_fn;
use std::mem::MaybeUninit;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::http::header::{
    CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, EXPECT, HeaderName, IF_MATCH, ORIGIN, TRANSFER_ENCODING,
    UPGRADE,
};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Uri};
use axum::response::{IntoResponse, Response};
use bytes::{Buf, BytesMut};
use disruptor_engine::memory::{Account, Reservation, Use};
use futures_util::future::BoxFuture;
use httparse::Status;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::answer::answer;
use super::forward::Caller;
use super::headers::{IDEMPOTENCY_KEY, wants_lines};
use super::publish::{self, PublishQuery};
use super::service::{self, Route};
use super::{Access, OnLogged, Shared};
use crate::clients::Client;
use gather::Gather;
use output::{Answer, Output, collect};
use queue::{Logged, Queue};
use repeat::Repeats;

/// The maximum size of a request on the fast path, including its head.
const MAX_REQUEST_BYTES: usize = 32 << 10;

/// The number of bytes that are read at a time.
const READ_BYTES: usize = 4 << 10;
const MIN_READ_BYTES: usize = 512;

const MAX_HEADERS: usize = 32;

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
    let is_query = matches!(service::find_route(request.uri().path()), Some((_, Route::Query(_))));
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
    if let Some(found) = service::find_route(path) {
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
    let (pipeline, query) = (publish::find_pipeline(path).unwrap_or_default(), PublishQuery::default());
    publish::publish_to(app, pipeline, caller, query, headers, body.into(), on_logged)
        .await
        .unwrap_or_else(IntoResponse::into_response)
}

/// The receiving side of a connection.
struct Input {
    read: BytesMut,
    /// Whether `read` has no complete request.
    needs_more: bool,
    /// A request with its size, which waits for the requests before it.
    next: Option<(Request<Bytes>, usize)>,
    enlarged: Option<Reservation>,
    /// Whether no more requests for the fast path will arrive.
    has_ended: bool,
}

impl Input {
    fn new() -> Self {
        Self { read: BytesMut::new(), needs_more: true, next: None, enlarged: None, has_ended: false }
    }

    /// Returns true if more bytes have arrived. `is_idle` says that no request is in flight.
    fn poll_read<S: AsyncRead + Unpin>(
        &mut self,
        stream: &mut S,
        is_idle: bool,
        account: impl Fn() -> Account,
        context: &mut Context<'_>,
    ) -> bool {
        // Without memory for a larger buffer, the request waits for memory in hyper, like any large one.
        self.has_ended = self.has_ended || self.read.len() >= READ_BYTES && !self.enlarge(account);
        if self.has_ended {
            return false;
        }
        // A request in flight shares the buffer, so more room would take a new allocation.
        self.read.reserve(if is_idle { READ_BYTES } else { MIN_READ_BYTES });
        let Poll::Ready(bytes) = pin!(stream.read_buf(&mut self.read)).poll(context) else { return false };
        self.has_ended = bytes.unwrap_or(0) == 0;
        !self.has_ended
    }

    /// Moves the first request to `next`, if it is complete.
    fn parse(&mut self) {
        let before = self.read.len();
        let taken = take_request(&mut self.read);
        self.has_ended = taken.is_err();
        self.next = taken.ok().flatten().map(|request| (request, before - self.read.len()));
        self.needs_more = self.next.is_none() || self.read.is_empty();
    }

    fn skip(&mut self, bytes: usize) {
        self.read.advance(bytes);
        self.needs_more = self.read.is_empty();
    }

    fn enlarge(&mut self, account: impl Fn() -> Account) -> bool {
        if self.enlarged.is_none() {
            self.enlarged = account().try_reserve(Use::Buffers, 2 * MAX_REQUEST_BYTES);
        }
        self.enlarged.is_some()
    }
}

/// The fast path can't handle this request.
#[derive(Debug)]
struct Unusual;

/// Takes the first request out of the read buffer, once it is complete.
fn take_request(read: &mut BytesMut) -> Result<Option<Request<Bytes>>, Unusual> {
    if read.is_empty() {
        return Ok(None);
    }
    let mut headers = [const { MaybeUninit::uninit() }; MAX_HEADERS];
    let mut head = httparse::Request::new(&mut []);
    let begin = match head.parse_with_uninit_headers(read, &mut headers) {
        Ok(Status::Complete(begin)) => begin,
        Ok(Status::Partial) if read.len() < MAX_REQUEST_BYTES => return Ok(None),
        _ => return Err(Unusual),
    };
    let path = head.path.unwrap_or_default();
    let is_known = publish::find_pipeline(path).is_some() || service::find_route(path).is_some();
    if head.method != Some("POST") || head.version != Some(1) || !is_known {
        return Err(Unusual);
    }
    let length = body_length(head.headers).ok_or(Unusual)?;
    if begin.saturating_add(length) > MAX_REQUEST_BYTES {
        return Err(Unusual);
    }
    // The target and the values of the headers share one copy of the head.
    let copy = Bytes::copy_from_slice(&read[..begin]);
    let share = |part: &[u8]| {
        let start = part.as_ptr().addr().wrapping_sub(read.as_ptr().addr());
        if part.is_empty() { Bytes::new() } else { copy.slice(start..start + part.len()) }
    };
    let headers = to_map(head.headers, share).ok_or(Unusual)?;
    // Acks for NDJSON lines are streamed, which the fast path doesn't support.
    if wants_lines(&headers) {
        return Err(Unusual);
    }
    if read.len() < begin + length {
        return Ok(None);
    }
    let uri = Uri::from_maybe_shared(share(path.as_bytes())).map_err(|_| Unusual)?;
    read.advance(begin);
    let mut request = Request::new(read.split_to(length).freeze());
    *request.method_mut() = Method::POST;
    *request.uri_mut() = uri;
    *request.headers_mut() = headers;
    Ok(Some(request))
}

/// Returns the length of the body, if exactly one header states it.
fn body_length(headers: &[httparse::Header<'_>]) -> Option<usize> {
    let mut lengths =
        headers.iter().filter(|header| header.name.eq_ignore_ascii_case(CONTENT_LENGTH.as_str()));
    let digits = lengths.next().map(|header| header.value).filter(|it| it.iter().all(u8::is_ascii_digit))?;
    str::from_utf8(digits).ok()?.parse().ok().filter(|_| lengths.next().is_none())
}

/// Returns the headers, unless one requires something that the fast path doesn't support.
fn to_map(headers: &[httparse::Header<'_>], share: impl Fn(&[u8]) -> Bytes) -> Option<HeaderMap> {
    let mut map = HeaderMap::with_capacity(headers.len());
    for header in headers {
        // Parsing a name that the `http` crate doesn't know would allocate.
        let is_key = header.name.eq_ignore_ascii_case(IDEMPOTENCY_KEY.as_str());
        let name =
            if is_key { IDEMPOTENCY_KEY } else { HeaderName::from_bytes(header.name.as_bytes()).ok()? };
        let keeps = name == CONNECTION && header.value.eq_ignore_ascii_case(b"keep-alive");
        if !keeps && [CONNECTION, EXPECT, ORIGIN, TRANSFER_ENCODING, UPGRADE].contains(&name) {
            return None;
        }
        map.append(name, HeaderValue::from_maybe_shared(share(header.value)).ok()?);
    }
    Some(map)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "POST /api/v1/disruptor/a/events HTTP/1.1\r\nHost: localhost\r\n";

    fn find(text: &str) -> (Result<Option<Request<Bytes>>, Unusual>, String) {
        let mut read = BytesMut::from(text);
        let found = take_request(&mut read);
        (found, String::from_utf8(read.to_vec()).expect("a text"))
    }

    #[test]
    fn whole_requests_are_taken_one_by_one() {
        let request = format!("{HEAD}Connection: Keep-Alive\r\nContent-Length: 2\r\n\r\n{{}}");
        let (Ok(Some(found)), rest) = find(&format!("{request}{HEAD}")) else { panic!("a request") };
        assert_eq!((found.uri().path(), &found.body()[..]), ("/api/v1/disruptor/a/events", &b"{}"[..]));
        assert_eq!((found.headers()["host"].as_bytes(), rest.as_str()), (&b"localhost"[..], HEAD));
        for length in 0..request.len() {
            let (found, rest) = find(&request[..length]);
            assert!(matches!(found, Ok(None)) && rest == request[..length], "{length} bytes");
        }
    }

    #[test]
    fn unusual_requests_are_left_as_they_are() {
        let length = "Content-Length: 2\r\n";
        for text in [
            "GET /api/v1/disruptor/a/events HTTP/1.1\r\nContent-Length: 0\r\n\r\n".to_owned(),
            format!("POST /api/v1/disruptor/a/events HTTP/1.0\r\n{length}\r\n{{}}"),
            format!("POST /api/v1/disruptor/a/events?key=b HTTP/1.1\r\n{length}\r\n{{}}"),
            format!("POST /api/v1/disruptor HTTP/1.1\r\n{length}\r\n{{}}"),
            format!("{HEAD}\r\n"),
            format!("{HEAD}{length}{length}\r\n{{}}"),
            format!("{HEAD}Content-Length: +2\r\n\r\n{{}}"),
            format!("{HEAD}Content-Length: 99999\r\n\r\n{{}}"),
            format!("{HEAD}Content-Length: {}\r\n\r\n{{}}", u64::MAX),
            format!("{HEAD}{length}Origin: http://localhost\r\n\r\n{{}}"),
            format!("{HEAD}{length}Connection: close\r\n\r\n{{}}"),
            format!("{HEAD}{length}Expect: 100-continue\r\n\r\n{{}}"),
            format!("{HEAD}{length}Transfer-Encoding: chunked\r\n\r\n{{}}"),
            format!("{HEAD}{length}Upgrade: websocket\r\n\r\n{{}}"),
            "\u{16}\u{3}\u{1}".to_owned(),
        ] {
            let (found, rest) = find(&text);
            assert!(found.is_err() && rest == text, "{text}");
        }
    }
}

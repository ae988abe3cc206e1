//! A shortcut for calls to a service. A request's *head* is its request line and its headers. Most clients
//! send the same head with each call, apart from the idempotency key and the length. Once such a head has
//! passed all checks, its repetitions skip the parser and those checks, until the settings change. A call
//! that isn't accepted at once takes the usual way, which finds the reason. `guard.rs` says which checks
//! still run.
//!
//! In this file, `read` is the bytes that the connection has received and not yet handled.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use axum::response::Response;
use futures_util::future::BoxFuture;

use super::output::{Answer, collect_body};
use super::parse::MAX_HEADERS;
use crate::app::{App, Policy};
use crate::clients::Client;
use crate::http::access::Caller;
use crate::http::body::{COPIES, FREE_BYTES};
use crate::http::guard::{self, Pass};
use crate::http::idempotency::check_key;
use crate::http::service;
use crate::http::target::{Route, Target, parse_service_target};
use crate::traces;

/// The effect of these headers depends only on their values and the settings, and they add nothing to a
/// response. Names are compared in any case.
const PLAIN_HEADERS: [&str; 8] = [
    "accept",
    "accept-encoding",
    "accept-language",
    "authorization",
    "connection",
    "content-type",
    "host",
    "user-agent",
];

/// The largest head that is remembered. It is small, because a connection keeps two heads without reserving
/// memory for them.
const MAX_HEAD_BYTES: usize = 1 << 10;

/// What a connection knows of its earlier calls.
#[derive(Default)]
pub(super) struct Repeats {
    /// The head of the newest request, which hasn't passed the checks yet.
    unchecked: Option<(Head, Arc<Policy>)>,
    checked: Option<(Head, Pass)>,
}

/// A repeated call that has its place in the log.
pub(super) struct Repeated<'a> {
    pub(super) answer: BoxFuture<'a, Answer>,
    /// The size of the whole request.
    pub(super) bytes: usize,
}

impl Repeats {
    /// Returns the HTTP head of the call at the start of `read`, and the settings with which the call will be
    /// checked. Returns `None` if later calls with the same head must each go through all checks too.
    pub(super) fn head_of(app: &App, read: &[u8]) -> Option<(Head, Arc<Policy>)> {
        let head = Head::parse(read)?;
        // A call that skips the checks also skips request logging and tracing. So if either is on, no call
        // may skip the checks.
        if app.logs_requests() || traces::has_request_spans() {
            return None;
        }
        Some((head, app.settings()))
    }

    /// Remembers the HTTP head of the request that is about to be checked, for `mark_head_as_checked`. `head`
    /// comes from `head_of`. With `None`, `mark_head_as_checked` does nothing.
    pub(super) fn set_unchecked_head(&mut self, head: Option<(Head, Arc<Policy>)>) {
        self.unchecked = head;
    }

    /// Lets later calls skip the checks if they have the same HTTP head as the newest request.
    ///
    /// That request must be in the service's log on this server, which proves that it has passed all checks.
    pub(super) fn mark_head_as_checked(&mut self) {
        let Some((head, policy)) = self.unchecked.take() else { return };
        let credential = str::from_utf8(&head.text[head.credential.clone()]).unwrap_or_default();
        // A `Pass` stores the result of the checks, such as who the caller is. `Pass::new` returns `None` if
        // the credential has expired since the checks.
        if let Some(pass) = Pass::new(policy, credential, &head.service) {
            self.checked = Some((head, pass));
        }
    }

    /// Appends the call at the start of `read` to the service's log, if it repeats the HTTP head in `checked`
    /// and the service accepts it at once.
    ///
    /// `None` means that nothing was appended, so the call must go through the parser and all checks.
    pub(super) fn try_call<'a>(
        &mut self,
        app: &'a App,
        client: &Client,
        read: &[u8],
        arrived: Instant,
    ) -> Option<Repeated<'a>> {
        let (head, pass) = self.checked.as_ref()?;
        let Call { key, body, bytes } = head.find_call(read)?;
        let id = match key {
            Some(key) => Some(check_key(key).ok()?),
            None => None,
        };
        let is_simple_body = is_small(body, &pass.policy) && needs_no_conversion(body);
        // `pass` is the result of checking the earlier call's head. It is valid until the settings change or
        // the caller's credential expires.
        if !is_simple_body || !pass.is_valid(app) {
            return None;
        }
        // The rate limit still applies. `admit` returns how many requests may proceed.
        let may_call = || guard::admit(&pass.policy, client, arrived, 1) == 1;
        let replied = service::try_call(
            app,
            Caller { address: client.address },
            &head.service,
            (body, id),
            pass.caller.as_ref(),
            arrived,
            &may_call,
        )?;
        // `unchecked` may still hold the head of an earlier request that has failed the checks. After this
        // call's success, `mark_head_as_checked` would trust that head. So forget it.
        self.unchecked = None;
        Some(Repeated { answer: Box::pin(await_answer(app, replied)), bytes })
    }
}

/// Waits for the service's reply, and returns it as an answer. Counts the answer's status in `app.counters`.
async fn await_answer(app: &App, replied: impl Future<Output = Result<Vec<u8>, Box<Response>>>) -> Answer {
    let answer = match replied.await {
        Ok(text) => Answer::Json(text),
        // Box this future, so that the futures of all other calls stay small.
        Err(response) => Box::pin(collect_body(*response)).await,
    };
    app.counters.count_answers(answer.status().as_u16(), 1);
    answer
}

/// Whether a body needs no reservation of memory, and is within the size limit for requests.
#[inline]
fn is_small(body: &[u8], policy: &Policy) -> bool {
    // The server holds `COPIES` copies of a body. The connection's own reservation covers `FREE_BYTES`.
    let needs_no_reservation = COPIES * body.len() <= FREE_BYTES;
    needs_no_reservation && body.len() as u64 <= policy.limits.max_request.0
}

/// Whether a body begins like JSON in UTF-8, which reaches the service unchanged whatever its media type is.
fn needs_no_conversion(body: &[u8]) -> bool {
    let begins_like_json = matches!(body.first(), Some(b'{' | b'[' | b'"' | b'-' | b'0'..=b'9'));
    // Another encoding shows in the first bytes. UTF-16, for example, has a zero byte there.
    begins_like_json && body.iter().take(4).all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Field {
    Key,
    Length,
}

/// The head of a call.
pub(super) struct Head {
    text: Box<[u8]>,
    /// The values that may differ, in the order of the text.
    fields: Vec<(Field, Range<usize>)>,
    /// The value of the first `Authorization`, which is the one that counts.
    credential: Range<usize>,
    service: String,
}

struct Call<'a> {
    key: Option<&'a str>,
    body: &'a [u8],
    /// The size of the whole request.
    bytes: usize,
}

impl Head {
    /// Returns the head at the start of `read`, if it is the complete head of a call, and has no headers
    /// other than `Idempotency-Key`, `Content-Length` and [`PLAIN_HEADERS`].
    fn parse(read: &[u8]) -> Option<Self> {
        let service = called_service(read)?;
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut request = httparse::Request::new(&mut headers);
        let parsed = request.parse(&read[..read.len().min(MAX_HEAD_BYTES)]).ok()?;
        let httparse::Status::Complete(head_bytes) = parsed else { return None };
        let credential = find_credential(request.headers, read);
        let fields = find_fields(request.headers, |value| range_in(read, value))?;
        Some(Self { text: read[..head_bytes].into(), fields, credential, service: service.to_owned() })
    }

    /// Returns the call at the start of `read`, if it is complete, and its head equals this one byte for
    /// byte, apart from the values of the idempotency key and the length.
    fn find_call<'a>(&self, read: &'a [u8]) -> Option<Call<'a>> {
        let mut key = None;
        let mut length = None;
        // The head alternates between fixed text, which `read` must repeat, and values that may differ.
        let mut rest = read;
        let mut fixed_start = 0;
        for (field, value_range) in &self.fields {
            let fixed_text = &self.text[fixed_start..value_range.start];
            let after_fixed_text = rest.strip_prefix(fixed_text)?;
            let (value, after_value) = split_value(after_fixed_text)?;
            match field {
                Field::Key => key = Some(value),
                Field::Length => length = parse_length(value),
            }
            rest = after_value;
            fixed_start = value_range.end;
        }
        let after_head = rest.strip_prefix(&self.text[fixed_start..])?;
        let head_bytes = read.len() - after_head.len();
        let body_bytes = length?;
        let body = after_head.get(..body_bytes)?;
        Some(Call { key, body, bytes: head_bytes + body.len() })
    }
}

/// Splits `read` into the header value at its start, and what follows. Returns `None` if nothing follows yet.
#[inline]
fn split_value(read: &[u8]) -> Option<(&str, &[u8])> {
    // Accept only visible ASCII characters. A value then can't contain a line break, so it can't add a header
    // that was never checked.
    let value_bytes = read.iter().position(|byte| !byte.is_ascii_graphic())?;
    let (value, after) = read.split_at(value_bytes);
    Some((str::from_utf8(value).ok()?, after))
}

/// Parses the value of `Content-Length`.
#[inline]
fn parse_length(value: &str) -> Option<usize> {
    // Rust's parser accepts a sign, but HTTP doesn't.
    if value.starts_with('+') { None } else { value.parse().ok() }
}

/// Returns where `part` is in `whole`, of which it must be a slice.
fn range_in(whole: &[u8], part: &[u8]) -> Range<usize> {
    let start = part.as_ptr().addr() - whole.as_ptr().addr();
    start..start + part.len()
}

/// Returns where the value of the first `Authorization` is in `read`, or an empty range if there is none.
fn find_credential(headers: &[httparse::Header<'_>], read: &[u8]) -> Range<usize> {
    match headers.iter().find(|it| it.name.eq_ignore_ascii_case("authorization")) {
        Some(header) if !header.value.is_empty() => range_in(read, header.value),
        _ => 0..0,
    }
}

/// Returns the name of the service, if `read` begins with a call.
fn called_service(read: &[u8]) -> Option<&str> {
    let target = read.strip_prefix(b"POST ")?.split(|byte| *byte == b' ').next()?;
    // Rule out most other requests cheaply, before the route is looked up and the headers are parsed.
    if !target.ends_with(b"/call") {
        return None;
    }
    let target = str::from_utf8(target).ok()?;
    let Target { service, route: Route::Call } = parse_service_target(target)? else { return None };
    Some(service)
}

/// Returns where the values of `Idempotency-Key` and `Content-Length` are. Returns `None` if one of them is
/// empty or repeated, or if any other header isn't in `PLAIN_HEADERS`.
fn find_fields(
    headers: &[httparse::Header<'_>],
    range_of: impl Fn(&[u8]) -> Range<usize>,
) -> Option<Vec<(Field, Range<usize>)>> {
    let mut fields = Vec::new();
    for header in headers {
        let is = |name: &str| header.name.eq_ignore_ascii_case(name);
        let field = if is("idempotency-key") {
            Field::Key
        } else if is("content-length") {
            Field::Length
        } else if PLAIN_HEADERS.into_iter().any(is) {
            continue;
        } else {
            return None;
        };
        let is_repeated = fields.iter().any(|(earlier, _)| *earlier == field);
        if header.value.is_empty() || is_repeated {
            return None;
        }
        fields.push((field, range_of(header.value)));
    }
    Some(fields)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::super::parse::take_request;
    use super::*;

    fn call(key: &str, headers: &str, body: &str) -> String {
        let target = "/api/v1/disruptor/till/call";
        let length = body.len();
        format!(
            "POST {target} HTTP/1.1\r\nIdempotency-Key: {key}\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
        )
    }

    #[test]
    fn a_repetition_is_what_the_parser_would_have_found() {
        let head = Head::parse(call("a", "Host: localhost\r\n", "{}").as_bytes()).expect("it is plain");
        let seeds = [call("long-key", "Host: localhost\r\n", "[1, 2, 3, 4]").repeat(2)];
        assert_eq!(head.find_call(seeds[0].as_bytes()).map(|it| it.bytes), Some(seeds[0].len() / 2));
        testkit::fuzz(&seeds, 5_000, |input| {
            let Some(Call { key, body, bytes }) = head.find_call(input) else { return };
            let mut read = BytesMut::from(input);
            let request = take_request(&mut read).expect("it is usual").expect("it is complete");
            let found = (request.headers()["idempotency-key"].to_str().ok(), &request.body()[..]);
            assert_eq!((found, request.headers().len(), input.len() - read.len()), ((key, body), 3, bytes));
        });
    }

    #[test]
    fn other_headers_and_routes_take_the_usual_way() {
        for headers in ["Traceparent: 1\r\n", "Idempotency-Key: a\r\n", "Content-Encoding: gzip\r\n"] {
            assert!(Head::parse(call("a", headers, "{}").as_bytes()).is_none(), "{headers}");
        }
        assert!(Head::parse(call("a", "", "{}").replace("/call", "/query/call").as_bytes()).is_none());
    }
}

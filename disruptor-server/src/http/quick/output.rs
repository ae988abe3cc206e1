//! Writes the responses of the fast path. All responses that are ready go out in one write.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant, SystemTime};

use axum::body::Bytes;
use axum::http::StatusCode;
use axum::response::Response;
use http_body_util::BodyExt;
use tokio::io::AsyncWrite;

use crate::http::body::Unsent;

/// No further response is added while this many bytes wait for the client.
const MAX_BATCH_BYTES: usize = 32 << 10;

pub(super) enum Answer {
    /// The body of a response with the status 200, and no header but its type.
    Json(Vec<u8>),
    Whole(Response<Bytes>),
}

/// Reads the whole body of a response. A body of one chunk isn't copied.
pub(super) async fn collect_body(response: Response) -> Answer {
    let (parts, mut body) = response.into_parts();
    let mut text = Bytes::new();
    while let Some(Ok(frame)) = body.frame().await {
        if let Ok(data) = frame.into_data() {
            text = if text.is_empty() { data } else { [text, data].concat().into() };
        }
    }
    Answer::Whole(Response::from_parts(parts, text))
}

/// The sending side of a connection.
#[derive(Default)]
pub(super) struct Output {
    bytes: Vec<u8>,
    /// A body that holds reserved memory, and follows `bytes`. A copy wouldn't count against the budget.
    large_body: Option<(Bytes, Unsent)>,
    /// Of `bytes` and `large_body` together.
    sent_bytes: usize,
    date: Date,
    /// Whether the connection closes once the buffered responses are sent. If it is set before a `push`, that
    /// response says `connection: close`.
    pub(super) is_closing: bool,
}

impl Output {
    pub(super) fn has_room(&self) -> bool {
        self.bytes.len() < MAX_BATCH_BYTES && self.large_body.is_none()
    }

    /// Returns the unsent response that holds reserved memory, if there is one.
    pub(super) fn unsent(&self) -> Option<&Unsent> {
        self.large_body.as_ref().map(|(_, unsent)| unsent)
    }

    /// Adds a response to the buffer, without sending it. `now` only decides whether the cached `date` header
    /// is renewed.
    pub(super) fn push(&mut self, answer: &Answer, now: Instant) {
        let response = match answer {
            Answer::Whole(response) => response,
            Answer::Json(text) => {
                self.bytes.extend_from_slice(b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n");
                self.end_head(Some(text.len()), now);
                return self.bytes.extend_from_slice(text);
            }
        };
        let status = response.status();
        let text = response.body();
        let reason = status.canonical_reason().unwrap_or_default();
        for part in ["HTTP/1.1 ", status.as_str(), " ", reason, "\r\n"] {
            self.bytes.extend_from_slice(part.as_bytes());
        }
        for (name, value) in response.headers() {
            push_header(&mut self.bytes, name.as_str(), value.as_bytes());
        }
        // A 204 must not have a length (RFC 9110, section 8.6).
        self.end_head((status != StatusCode::NO_CONTENT).then_some(text.len()), now);
        match response.extensions().get::<Unsent>() {
            Some(unsent) => self.large_body = Some((text.clone(), unsent.clone())),
            None => self.bytes.extend_from_slice(text),
        }
    }

    fn end_head(&mut self, length: Option<usize>, now: Instant) {
        if let Some(length) = length {
            push_header(&mut self.bytes, "content-length", itoa::Buffer::new().format(length).as_bytes());
        }
        push_header(&mut self.bytes, "date", self.date.current_text(now).as_bytes());
        if self.is_closing {
            push_header(&mut self.bytes, "connection", b"close");
        }
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Writes and flushes the buffered responses, and then empties the buffer. After `Pending`, the next call
    /// continues where this one has stopped.
    pub(super) fn poll_send<S: AsyncWrite + Unpin>(
        &mut self,
        stream: &mut S,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let large_body = self.large_body.as_ref().map_or(&[][..], |(body, _)| body);
        while self.sent_bytes < self.bytes.len() + large_body.len() {
            let rest = match self.sent_bytes.checked_sub(self.bytes.len()) {
                None => &self.bytes[self.sent_bytes..],
                Some(sent_of_body) => &large_body[sent_of_body..],
            };
            match ready!(Pin::new(&mut *stream).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                bytes => self.sent_bytes += bytes,
            }
        }
        if self.sent_bytes > 0 {
            ready!(Pin::new(stream).poll_flush(context))?;
            self.sent_bytes = 0;
            self.bytes.clear();
            self.large_body = None;
            // A large response may have grown the buffer. Keep only enough memory for ordinary batches.
            self.bytes.shrink_to(2 * MAX_BATCH_BYTES);
        }
        Poll::Ready(Ok(()))
    }
}

#[inline]
fn push_header(into: &mut Vec<u8>, name: &str, value: &[u8]) {
    into.extend_from_slice(name.as_bytes());
    into.extend_from_slice(b": ");
    into.extend_from_slice(value);
    into.extend_from_slice(b"\r\n");
}

/// The current time in HTTP date format. It changes once per second.
#[derive(Default)]
struct Date {
    text: String,
    expires_at: Option<Instant>,
}

impl Date {
    /// Returns the current date, from a cache. `now` only decides whether the cached text has expired.
    fn current_text(&mut self, now: Instant) -> &str {
        if self.expires_at.is_none_or(|expiry| expiry <= now) {
            self.text = httpdate::fmt_http_date(SystemTime::now());
            self.expires_at = Some(now + Duration::from_secs(1));
        }
        &self.text
    }
}

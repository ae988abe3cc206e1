//! Events as one JSON object, for clients that can't parse NDJSON.

use std::io;
use std::ops::Range;

use axum::body::{Body, Bytes};
use disruptor_engine::Sequence;
use futures_util::{StreamExt, stream};

use super::WRITE_BYTES;
use super::reading::{End, Reading, Step};
use crate::http::problem::{ApiError, Result};

/// The number of events in a page, unless the request has a `limit`.
pub(super) const DEFAULT_EVENTS: u64 = 1000;

/// Once a page exceeds this size, no further events are added.
const MAX_PAGE_BYTES: usize = 8 << 20;

/// A page that is being sent. It is streamed, so it needs no more memory than NDJSON does.
struct Page {
    reading: Reading,
    /// From the first sequence that was requested to the pipeline's end at the time of the request.
    range: Range<Sequence>,
    /// The size of the events that the page has so far.
    event_bytes: usize,
    is_complete: bool,
}

impl Page {
    /// Returns the next part of the page's text: some events, or the text that closes the page.
    async fn next(&mut self) -> Result<Bytes> {
        loop {
            // A large event comes in several chunks, and the page can't end between them.
            if self.event_bytes >= MAX_PAGE_BYTES && !self.reading.is_within_event() {
                return Ok(self.close());
            }
            match self.reading.next(WRITE_BYTES).await {
                Step::Events { bytes, .. } => {
                    self.event_bytes += bytes.len();
                    return Ok(bytes);
                }
                Step::Heartbeat => {}
                Step::End(end) => return self.close_after(end),
            }
        }
    }

    /// Returns the text that closes the page. `end` says why reading has stopped. Fails only if reading has
    /// stopped early, and the page has no event yet or is in the middle of one.
    fn close_after(&mut self, end: End) -> Result<Bytes> {
        let ends_with_whole_event = self.event_bytes > 0 && !self.reading.is_within_event();
        match end {
            End::Complete => {
                if !self.reading.has_reached_limit() {
                    // Nothing is left for another page.
                    self.range.end = self.range.start;
                }
                Ok(self.close())
            }
            // Reading has stopped early, but the page is valid as it is, so just close it. If the error
            // persists, the request for the next page gets it, with the right HTTP status.
            _ if ends_with_whole_event => Ok(self.close()),
            End::Gone(failure) | End::Failed(failure) => Err(failure),
            End::Stopping | End::Closed => Err(ApiError::later("the pipeline was closed during the request")),
        }
    }

    /// Marks the page as complete, and returns the text after its events.
    fn close(&mut self) -> Bytes {
        self.is_complete = true;
        // The client's next page begins at `next`. Until reading has begun, `next_sequence()` is 0, so use
        // this page's start instead.
        let next = self.reading.next_sequence().max(self.range.start);
        let has_more = next < self.range.end;
        format!("],\"next\":{next},\"more\":{has_more}}}\n").into()
    }
}

/// Returns the body of a page, or the error that occurs before its first event.
pub(super) async fn body(reading: Reading, range: Range<Sequence>) -> Result<Body> {
    let mut page = Box::new(Page { reading, range, event_bytes: 0, is_complete: false });
    // Read the first part before the response begins, so that an error can still set the HTTP status.
    let head = [Bytes::from_static(b"{\"events\":["), page.next().await?];
    let rest = stream::try_unfold(page, async |mut page| {
        if page.is_complete {
            return Ok(None);
        }
        // The status has been sent, so an error can only break the connection. That tells the client that the
        // page is incomplete.
        let part = page.next().await.map_err(|_| io::Error::from(io::ErrorKind::UnexpectedEof))?;
        Ok::<_, io::Error>(Some((part, page)))
    });
    Ok(Body::from_stream(stream::iter(head.map(Ok)).chain(rest)))
}

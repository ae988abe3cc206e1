//! Reading, which resumes after a broken connection.

use std::fmt;
use std::io::{BufRead, BufReader};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use disruptor_api::{Event, EventPage, Refusal};
use serde::de::DeserializeOwned;
use ureq::{BodyReader, Timeout};

use crate::error::{Error, Result};
use crate::http::{Call, reader};
use crate::pipeline::Pipeline;
use crate::retry::Retries;

/// Where reading begins.
#[derive(Clone, Copy, Debug)]
enum Start {
    First,
    At(i64),
    Live,
    Last(u64),
}

/// Selects the events to read.
#[derive(Clone, Debug)]
#[must_use = "nothing is read before `events`, `lines` or `page`"]
pub struct Read {
    pipeline: Pipeline,
    start: Start,
    follows: bool,
    is_stale: bool,
    /// The number of events that are still wanted.
    left: Option<u64>,
    after: Option<String>,
    key: Option<String>,
    since: Option<SystemTime>,
}

impl Pipeline {
    /// Returns a reader that starts at the oldest retained event.
    pub fn read(&self) -> Read {
        Read {
            pipeline: self.clone(),
            start: Start::First,
            follows: false,
            is_stale: false,
            left: None,
            after: None,
            key: None,
            since: None,
        }
    }
}

impl Read {
    /// Starts at this sequence.
    pub fn from(self, sequence: i64) -> Self {
        Self { start: Start::At(sequence), ..self }
    }

    /// Starts at the next new event, and follows the stream.
    pub fn live(self) -> Self {
        Self { start: Start::Live, follows: true, ..self }
    }

    /// Starts this many events before the end.
    pub fn last(self, events: u64) -> Self {
        Self { start: Start::Last(events), ..self }
    }

    /// Keeps reading new events as they arrive. Without this, reading stops at the current end of the stream.
    pub fn follow(self) -> Self {
        Self { follows: true, ..self }
    }

    /// Stops at the last event that the server has, which may lag. That needs no leader.
    pub fn stale(self) -> Self {
        Self { is_stale: true, ..self }
    }

    /// Stops after this number of events.
    pub fn limit(self, events: u64) -> Self {
        Self { left: Some(events), ..self }
    }

    /// Reads only the events that have passed this stage, with the stage's changes applied.
    pub fn after(self, stage: impl Into<String>) -> Self {
        Self { after: Some(stage.into()), ..self }
    }

    /// Reads only the events with this key. [`last`](Self::last) and [`limit`](Self::limit) then count only
    /// these events.
    pub fn key(self, key: impl Into<String>) -> Self {
        Self { key: Some(key.into()), ..self }
    }

    /// Starts at the first event whose time is at or after this time, unless another start is later.
    pub fn since(self, time: SystemTime) -> Self {
        Self { since: Some(time.max(UNIX_EPOCH)), ..self }
    }

    /// Returns one page of events, which by default has at most 1,000 events. Pass the page's `next` to
    /// [`from`](Self::from) to read the next page. [`follow`](Self::follow) has no effect on a page.
    pub fn page<T: DeserializeOwned>(&self) -> Result<EventPage<T>> {
        self.pipeline.client.http.json(&self.call("application/json", false))
    }

    fn call(&self, accept: &'static str, follows: bool) -> Call<'static> {
        let from = match self.start {
            Start::First => None,
            Start::At(sequence) => Some(sequence.to_string()),
            Start::Live | Start::Last(0) => Some("live".to_owned()),
            Start::Last(events) => Some(format!("-{}", events.min(i64::MAX as u64))),
        };
        let mut call = self
            .pipeline
            .call("GET /api/v1/disruptor/{pipeline}/events")
            .query("from", from)
            .query("since", self.since.map(humantime::format_rfc3339_nanos))
            .query("key", self.key.as_ref())
            .flag("follow", follows)
            .flag("stale", self.is_stale)
            .query("limit", self.left)
            .query("after", self.after.as_ref());
        call.headers.push(("accept", accept));
        call.instance = Some(self.pipeline.instance.clone());
        call
    }

    /// Returns the events, with their data deserialized as `T`. `serde_json::Value` accepts any data.
    pub fn events<T: DeserializeOwned>(self) -> Events<T> {
        Events { lines: self.lines(), data: std::marker::PhantomData }
    }

    /// Returns the events as the server sends them, one line of JSON per event.
    pub fn lines(self) -> Lines {
        Lines { read: self, response: None, line: vec![], last_id: vec![], instance: None, has_ended: false }
    }
}

/// An iterator over events.
///
/// You can keep iterating after an error. Reading resumes at the same position, or at the next event if the
/// data wasn't a valid `T`.
#[derive(Debug)]
pub struct Events<T> {
    lines: Lines,
    data: std::marker::PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Iterator for Events<T> {
    type Item = Result<Event<T>>;

    fn next(&mut self) -> Option<Self::Item> {
        let http = std::sync::Arc::clone(&self.lines.read.pipeline.client.http);
        let line = match self.lines.next_line() {
            Ok(line) => line?,
            Err(error) => return Some(Err(error)),
        };
        Some(http.parse(line.1).map_err(|error| match error {
            Error::Answer { url, reason } => {
                Error::Answer { url, reason: format!("event {} doesn't fit: {reason}", line.0) }
            }
            other => other,
        }))
    }
}

/// Events as the server sends them.
pub struct Lines {
    read: Read,
    response: Option<BufReader<BodyReader<'static>>>,
    line: Vec<u8>,
    /// The last event read, as `SEQUENCE@TIME`. This value lets the server detect that the pipeline was
    /// replaced.
    last_id: Vec<u8>,
    /// Distinguishes this pipeline from earlier pipelines with the same name. The first response sets it.
    instance: Option<String>,
    has_ended: bool,
}

/// Why no event was received.
enum Gap {
    /// The response ended normally.
    End,
    /// Nothing has arrived for a while. The connection may be dead, so the reader reconnects.
    Quiet,
    Failed(Error),
}

impl Lines {
    /// Returns the next event with its sequence, or `None` at the end. When following, it waits for new
    /// events. After a broken connection it reconnects, and resumes after the last event. If the pipeline was
    /// deleted or replaced meanwhile, it returns an error.
    ///
    /// # Errors
    /// Returns an [`Error`]. Call this again to resume at the same position.
    pub fn next_line(&mut self) -> Result<Option<(i64, &[u8])>> {
        let mut retries = Retries::default();
        let sequence = loop {
            if self.has_ended || self.read.left == Some(0) {
                return Ok(None);
            }
            let gap = match self.receive(&mut retries) {
                Ok(sequence) => break sequence,
                Err(gap) => gap,
            };
            self.response = None;
            match gap {
                Gap::Quiet => {}
                Gap::End if !self.read.follows => self.has_ended = true,
                // The server ends a follower's response when it shuts down, so wait and reconnect.
                Gap::End => retries.sleep(Duration::ZERO, Duration::MAX),
                Gap::Failed(error) => retries.wait(&self.read.pipeline.client.http.settings, error)?,
            }
        };
        self.read.start = Start::At(sequence + 1);
        write_id(&self.line, &mut self.last_id);
        self.read.left = self.read.left.map(|left| left - 1);
        Ok(Some((sequence, &self.line)))
    }

    /// Whether at least part of the next event is already buffered. If not, the next call may block, so flush
    /// your output first.
    #[must_use]
    pub fn has_more(&self) -> bool {
        self.response.as_ref().is_some_and(|response| !response.buffer().trim_ascii_start().is_empty())
    }

    /// Receives a line, and returns its sequence.
    fn receive(&mut self, retries: &mut Retries) -> Result<i64, Gap> {
        if self.response.is_none() {
            self.response = Some(self.connect().map_err(Gap::Failed)?);
            retries.renew();
        }
        let http = &self.read.pipeline.client.http;
        let Some(response) = &mut self.response else { return Err(Gap::End) };
        self.line.clear();
        if let Err(error) = response.read_until(b'\n', &mut self.line) {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<ureq::Error>());
            let is_quiet = self.read.follows && matches!(cause, Some(ureq::Error::Timeout(Timeout::PerRead)));
            return Err(if is_quiet { Gap::Quiet } else { Gap::Failed(http.broken(&error)) });
        }
        // The server sends spaces as heartbeats on an idle connection.
        self.line.drain(..self.line.len() - self.line.trim_ascii_start().len());
        if self.line.is_empty() {
            return Err(Gap::End);
        }
        if let Some(sequence) = sequence_of(&self.line) {
            return Ok(sequence);
        }
        // The error occurred after the HTTP status was sent, so it arrives as a line of the body.
        Err(Gap::Failed(match serde_json::from_slice::<Refusal>(&self.line) {
            Ok(refusal) if refusal.status > 0 => refusal.into(),
            _ => http.wrong("a line isn't an event".to_owned()),
        }))
    }

    fn connect(&mut self) -> Result<BufReader<BodyReader<'static>>> {
        let Read { pipeline, start, key, since, .. } = &mut self.read;
        // Only the server can find a start by key or time. Servers that can do so also report the start.
        let is_searched = key.is_some() || since.is_some();
        // Resolve a relative start to a fixed sequence now. Otherwise a reconnect would resolve it again, and
        // miss the events that were published in between.
        if !is_searched && let Start::Live | Start::Last(_) = start {
            let now = pipeline.get()?;
            let back =
                if let Start::Last(events) = start { i64::try_from(*events).unwrap_or(i64::MAX) } else { 0 };
            *start = Start::At((now.next - back).max(now.first));
        }
        let mut call = self.read.call("application/x-ndjson", self.read.follows);
        let last_id = str::from_utf8(&self.last_id).ok().filter(|id| id.contains('@'));
        let last_id = last_id.zip(self.instance.as_ref()).map(|(id, instance)| format!("{id}~{instance}"));
        call.headers.extend(last_id.as_deref().map(|id| ("last-event-id", id)));
        let response = self.read.pipeline.client.http.attempt(&call)?;
        let header = |name| response.headers().get(name)?.to_str().ok();
        self.instance = header("disruptor-instance").map(str::to_owned);
        if let Some(id) = header("disruptor-last-event-id").and_then(|id| id.split('~').next()) {
            self.last_id = id.into();
            if is_searched && let Some(Ok(before)) = id.split('@').next().map(str::parse::<i64>) {
                (self.read.start, self.read.since) = (Start::At(before + 1), None);
            }
        }
        Ok(BufReader::with_capacity(1 << 16, reader(response)))
    }
}

impl fmt::Debug for Lines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lines").field("read", &self.read).finish_non_exhaustive()
    }
}

/// Returns the sequence that a line begins with, without reading the rest of it.
fn sequence_of(line: &[u8]) -> Option<i64> {
    let rest = line.strip_prefix(b"{\"sequence\":")?;
    let end = rest.iter().position(|byte| !byte.is_ascii_digit())?;
    // Reject a line without a final newline, because it was truncated.
    line.ends_with(b"\n").then_some(())?;
    str::from_utf8(&rest[..end]).ok()?.parse().ok()
}

/// Writes `SEQUENCE@TIME` of the event on a line. The server begins each line with these two fields.
fn write_id(line: &[u8], id: &mut Vec<u8>) {
    id.clear();
    let mut parts = line.split(|byte| *byte == b'"');
    if let (Some([b':', sequence @ .., b',']), Some(b"time"), Some(time)) =
        (parts.nth(2), parts.next(), parts.nth(1))
    {
        id.extend_from_slice(sequence);
        id.push(b'@');
        id.extend_from_slice(time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_was_cut_off_is_no_event() {
        assert_eq!(sequence_of(b"{\"sequence\":41,\"data\":1}\n"), Some(41));
        assert_eq!(sequence_of(b"{\"sequence\":41,\"da"), None);
        assert_eq!(sequence_of(b"{\"sequence\":41"), None);
    }
}

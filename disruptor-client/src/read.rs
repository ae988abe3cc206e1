//! Reading, which goes on after a broken connection.

use std::fmt;
use std::io::{BufRead, BufReader};
use std::time::Duration;

use disruptor_api::{Event, Refusal};
use serde::de::DeserializeOwned;
use ureq::{BodyReader, Timeout};

use crate::error::Error;
use crate::http::reader;
use crate::pipeline::Pipeline;
use crate::retry::Patience;

/// Where reading begins.
#[derive(Clone, Copy, Debug)]
enum Start {
    First,
    At(i64),
    Live,
    Last(u64),
}

/// Says which events to read.
#[derive(Clone, Debug)]
#[must_use = "nothing is read before `events` or `lines`"]
pub struct Read {
    pipeline: Pipeline,
    start: Start,
    follows: bool,
    /// The number of events that are still wanted.
    left: Option<u64>,
    after: Option<String>,
}

impl Pipeline {
    /// Returns a reader, which begins with the first event that there is.
    pub fn read(&self) -> Read {
        Read { pipeline: self.clone(), start: Start::First, follows: false, left: None, after: None }
    }
}

impl Read {
    /// Begins with this sequence.
    pub fn from(self, sequence: i64) -> Self {
        Self { start: Start::At(sequence), ..self }
    }

    /// Begins with the next new event, and follows.
    pub fn live(self) -> Self {
        Self { start: Start::Live, follows: true, ..self }
    }

    /// Begins with the last events.
    pub fn last(self, events: u64) -> Self {
        Self { start: Start::Last(events), ..self }
    }

    /// Goes on with new events as they come. Without this, reading ends with the last event that there is.
    pub fn follow(self) -> Self {
        Self { follows: true, ..self }
    }

    /// Ends after this number of events.
    pub fn limit(self, events: u64) -> Self {
        Self { left: Some(events), ..self }
    }

    /// Reads only events that this stage has handled and let pass, as it has changed them.
    pub fn after(self, stage: impl Into<String>) -> Self {
        Self { after: Some(stage.into()), ..self }
    }

    /// Returns the events, with their data as `T`. `serde_json::Value` fits everything.
    pub fn events<T: DeserializeOwned>(self) -> Events<T> {
        Events { lines: self.lines(), data: std::marker::PhantomData }
    }

    /// Returns the events as the server sends them: a line of JSON each.
    pub fn lines(self) -> Lines {
        Lines { read: self, answer: None, line: vec![], last_id: vec![], instance: None, has_ended: false }
    }
}

/// Events, one after the other.
///
/// After an error you can ask for the next event again: reading goes on at the same place, or after the event
/// that isn't a `T`.
#[derive(Debug)]
pub struct Events<T> {
    lines: Lines,
    data: std::marker::PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Iterator for Events<T> {
    type Item = Result<Event<T>, Error>;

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
    answer: Option<BufReader<BodyReader<'static>>>,
    line: Vec<u8>,
    /// The event before the next one as `SEQUENCE@TIME`, with which the server notices a replaced pipeline.
    last_id: Vec<u8>,
    /// What tells the pipeline from others with its name. Earlier releases of the server name none, and
    /// refuse such an id.
    instance: Option<String>,
    has_ended: bool,
}

/// What came instead of an event.
enum Gap {
    /// The answer has ended as it should.
    End,
    /// Nothing has happened for a while. The connection may be dead, so another one is better.
    Quiet,
    Failed(Error),
}

impl Lines {
    /// Returns the next event with its sequence, or `None` at the end. It waits for new events if this
    /// follows them. A broken connection is made again, and reading resumes after the last event.
    /// If the pipeline was deleted or replaced meanwhile, that is an error.
    ///
    /// # Errors
    /// Returns an [`Error`]. You can call this again, to go on at the same place.
    pub fn next_line(&mut self) -> Result<Option<(i64, &[u8])>, Error> {
        let mut patience = Patience::default();
        let sequence = loop {
            if self.has_ended || self.read.left == Some(0) {
                return Ok(None);
            }
            let gap = match self.receive(&mut patience) {
                Ok(sequence) => break sequence,
                Err(gap) => gap,
            };
            self.answer = None;
            match gap {
                Gap::Quiet => {}
                Gap::End if !self.read.follows => self.has_ended = true,
                // A server that stops ends its answers.
                Gap::End => patience.sleep(Duration::ZERO, Duration::MAX),
                Gap::Failed(error) => patience.wait(&self.read.pipeline.client.http.settings, error)?,
            }
        };
        self.read.start = Start::At(sequence + 1);
        write_id(&self.line, &mut self.last_id);
        self.read.left = self.read.left.map(|left| left - 1);
        Ok(Some((sequence, &self.line)))
    }

    /// Whether the next event has arrived already, at least in part. Without one, flush what you print.
    #[must_use]
    pub fn has_more(&self) -> bool {
        self.answer.as_ref().is_some_and(|answer| !answer.buffer().trim_ascii_start().is_empty())
    }

    /// Receives a line, and returns its sequence.
    fn receive(&mut self, patience: &mut Patience) -> Result<i64, Gap> {
        if self.answer.is_none() {
            self.answer = Some(self.connect().map_err(Gap::Failed)?);
            patience.renew();
        }
        let http = &self.read.pipeline.client.http;
        let Some(answer) = &mut self.answer else { return Err(Gap::End) };
        self.line.clear();
        if let Err(error) = answer.read_until(b'\n', &mut self.line) {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<ureq::Error>());
            let is_quiet = self.read.follows && matches!(cause, Some(ureq::Error::Timeout(Timeout::PerRead)));
            return Err(if is_quiet { Gap::Quiet } else { Gap::Failed(http.broken(&error)) });
        }
        // Spaces are the heartbeats of a quiet connection.
        self.line.drain(..self.line.len() - self.line.trim_ascii_start().len());
        if self.line.is_empty() {
            return Err(Gap::End);
        }
        if let Some(sequence) = sequence_of(&self.line) {
            return Ok(sequence);
        }
        // The status was sent before the server knew of the problem, so this comes as a line.
        Err(Gap::Failed(match serde_json::from_slice::<Refusal>(&self.line) {
            Ok(refusal) if refusal.status > 0 => refusal.into(),
            _ => http.wrong("a line isn't an event".to_owned()),
        }))
    }

    fn connect(&mut self) -> Result<BufReader<BodyReader<'static>>, Error> {
        let Read { pipeline, start, follows, left, after } = &mut self.read;
        // Events that come while the connection is made again must not be missed.
        if let Start::Live | Start::Last(_) = start {
            let now = pipeline.get()?;
            let back =
                if let Start::Last(events) = start { i64::try_from(*events).unwrap_or(i64::MAX) } else { 0 };
            *start = Start::At((now.next - back).max(now.first));
        }
        let parameters = [
            ("from", if let Start::At(sequence) = start { Some(sequence.to_string()) } else { None }),
            ("follow", follows.then(|| "true".to_owned())),
            ("limit", left.map(|left| left.to_string())),
            ("after", after.clone()),
        ];
        let mut call = pipeline.call("GET /api/v1/disruptor/{pipeline}/events").query(&parameters);
        call.headers.push(("accept", "application/x-ndjson"));
        let last_id = str::from_utf8(&self.last_id).ok().filter(|id| id.contains('@'));
        let last_id = last_id.zip(self.instance.as_ref()).map(|(id, instance)| format!("{id}~{instance}"));
        call.headers.extend(last_id.as_deref().map(|id| ("last-event-id", id)));
        let answer = pipeline.client.http.attempt(&call)?;
        let header = |name| answer.headers().get(name)?.to_str().ok();
        self.instance = header("disruptor-instance").map(str::to_owned);
        if let Some(id) = header("disruptor-last-event-id").and_then(|id| id.split('~').next()) {
            self.last_id = id.into();
        }
        Ok(BufReader::with_capacity(1 << 16, reader(answer)))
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
    // A line without an end was cut off.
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

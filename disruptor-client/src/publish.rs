//! Publishing, with the idempotency key that makes retries safe.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Write;
use std::time::{Duration, SystemTime};

use disruptor_api::{Published, build};
use flate2::Compression;
use flate2::write::GzEncoder;
use percent_encoding::utf8_percent_encode;
use serde::Serialize;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::http::{Call, ESCAPED};
use crate::instance::LastInstance;
use crate::key::new_key;
use crate::pipeline::Pipeline;
use crate::retry::Retries;

/// The maximum number of events in a request with an idempotency key.
const MAX_REQUEST_EVENTS: u64 = 10_000;

/// No more events are added to a request once it has reached this size.
const MAX_REQUEST_BYTES: usize = 4 << 20;

/// Sets the metadata of events, and publishes them.
///
/// ```no_run
/// # let orders = disruptor_client::Client::new("127.0.0.1:8080")?.pipeline("orders");
/// orders.message().key("acc-7").kind("order").publish(&"sell 5")?;
/// # Ok::<(), disruptor_client::Error>(())
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is published yet"]
pub struct Message<'a> {
    pipeline: &'a Pipeline,
    key: Option<String>,
    kind: Option<String>,
    correlation: Option<String>,
    causation: Option<String>,
    id: Option<String>,
    /// This request's part number among the requests with the same id, and the header value that tells
    /// whether more parts follow.
    part: Option<(u32, &'static str)>,
    until: Option<(String, Duration)>,
    expect: Option<Condition>,
    /// The headers of a CloudEvent.
    attributes: Vec<(String, String)>,
    compresses: bool,
}

/// The condition of a [conditional append](Message::expect).
///
/// A sequence refers to the pipeline as the [`Pipeline`] handle last saw it, in a read or a conditional
/// append. If a restore has lost that event since, the condition fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Expect {
    /// The last event with the message's key has this sequence. -1 is the same as [`NoEvent`](Self::NoEvent).
    Last(i64),
    /// The last event with the message's key has this sequence and time, however you have learned them.
    LastAt(i64, SystemTime),
    /// The message's key has never had an event. Once retention has removed any event of the pipeline, the
    /// server can't check this, and rejects the request.
    NoEvent,
    /// The message's key has no retained event.
    NoRetainedEvent,
    /// The last event of the whole pipeline has this sequence, or the pipeline is empty and the value is -1.
    LastOfPipeline(i64),
}

#[derive(Clone, Debug)]
enum Condition {
    Event(Expect),
    KeyTag(String),
    PipelineTag(String),
}

impl Client {
    /// Publishes events to several pipelines in one request, and returns each pipeline's acknowledgement. If
    /// a pipeline doesn't exist or an event is invalid, nothing is published. `id` works like
    /// [`Message::id`].
    pub fn publish_to_several<T: Serialize>(
        &self,
        events: &BTreeMap<&str, Vec<T>>,
        id: Option<&str>,
    ) -> Result<BTreeMap<String, Published>> {
        let body = crate::json::to_vec(events)?;
        let id = id.map(str::to_owned).or_else(|| new_key(&self.http.settings));
        let mut call = Call::new("POST /api/v1/events/batch", &[]).body("application/json", &body);
        call.headers.extend(id.as_deref().map(|id| ("idempotency-key", id)));
        // An error may occur after some pipelines have stored their events, so a retry is only safe with a
        // key.
        let http = &self.http;
        match id {
            Some(_) => http.json(&call.idempotent()),
            None => http.parse(http.fetch_once(&call)?.as_bytes()),
        }
    }
}

impl Pipeline {
    /// Publishes an event, and returns when it is on the server's disk.
    pub fn publish<T: Serialize + ?Sized>(&self, event: &T) -> Result<Published> {
        self.message().publish(event)
    }

    /// Publishes any number of events, and returns when all are on the server's disk. This is much faster
    /// than publishing them one by one.
    ///
    /// # Errors
    /// Returns an [`Error`], whose [`stored`](Error::stored) has the number of events that were published.
    pub fn publish_all<T: Serialize>(&self, events: impl IntoIterator<Item = T>) -> Result<Published> {
        self.message().publish_all(events)
    }

    /// Returns a builder for publishing events with metadata, such as a key, a kind or an id.
    pub fn message(&self) -> Message<'_> {
        Message {
            pipeline: self,
            key: None,
            kind: None,
            correlation: None,
            causation: None,
            id: None,
            part: None,
            until: None,
            expect: None,
            attributes: Vec::new(),
            compresses: false,
        }
    }
}

impl Message<'_> {
    /// Sets the key of the events, such as an account id.
    pub fn key(self, key: impl Into<String>) -> Self {
        Self { key: Some(key.into()), ..self }
    }

    /// Sets the kind of the events, such as `order`.
    pub fn kind(self, kind: impl Into<String>) -> Self {
        Self { kind: Some(kind.into()), ..self }
    }

    /// Sets the correlation id, such as the id of a request.
    pub fn correlation(self, correlation: impl Into<String>) -> Self {
        Self { correlation: Some(correlation.into()), ..self }
    }

    /// Sets the event that caused these events.
    pub fn causation(self, causation: impl Into<String>) -> Self {
        Self { causation: Some(causation.into()), ..self }
    }

    /// Sets the `Idempotency-Key` of these events. If you publish them again with the same id, even after
    /// your program restarts, the server stores them only once. It rejects different events with the same id.
    /// An id has 1 to 1,000 ASCII characters and no spaces.
    pub fn id(self, id: impl Into<String>) -> Self {
        Self { id: Some(id.into()), ..self }
    }

    /// Marks the request as one of several parts under the same [id](Self::id). Parts are numbered from 0.
    /// `is_last` is `None` if you can't tell yet. [`publish_all`](Self::publish_all) does this automatically.
    pub fn part(self, number: u32, is_last: Option<bool>) -> Self {
        let next = is_last.map_or("unknown", |is_last| if is_last { "last" } else { "more" });
        Self { part: Some((number, next)), ..self }
    }

    /// Waits until this stage has handled the event, for at most `limit` (up to 300 seconds). Only applies to
    /// a single event.
    pub fn until(self, stage: impl Into<String>, limit: Duration) -> Self {
        Self { until: Some((stage.into(), limit)), ..self }
    }

    /// Publishes the events only if a condition holds. Otherwise the error has the code
    /// [`PreconditionFailed`](crate::Code::PreconditionFailed), and [`Error::actual`] returns the sequence
    /// of the last event. All events are sent in one request, so they must fit into the pipeline's queue.
    pub fn expect(self, condition: Expect) -> Self {
        Self { expect: Some(Condition::Event(condition)), ..self }
    }

    /// Like [`expect`](Self::expect), with the key's last event as the server names it: a
    /// [`Published::etag`], or `SEQUENCE@TIME`.
    pub fn expect_tag(self, tag: impl Into<String>) -> Self {
        Self { expect: Some(Condition::KeyTag(tag.into())), ..self }
    }

    /// Like [`expect_tag`](Self::expect_tag), for the last event of the whole pipeline.
    pub fn if_match(self, tag: impl Into<String>) -> Self {
        Self { expect: Some(Condition::PipelineTag(tag.into())), ..self }
    }

    /// Adds a CloudEvents attribute, and so publishes the event as a CloudEvent in binary mode. The
    /// attributes `id`, `source` and `type` are required, and `specversion` defaults to 1.0. The whole
    /// request is then one event.
    pub fn attribute(mut self, name: &str, value: &str) -> Self {
        let header = format!("ce-{name}");
        if self.attributes.is_empty() {
            self.attributes.push(("ce-specversion".to_owned(), "1.0".to_owned()));
        }
        self.attributes.retain(|(other, _)| *other != header);
        self.attributes.push((header, utf8_percent_encode(value, ESCAPED).to_string()));
        self
    }

    /// Compresses the requests with gzip.
    pub fn compress(self) -> Self {
        Self { compresses: true, ..self }
    }

    /// Publishes an event.
    pub fn publish<T: Serialize + ?Sized>(&self, event: &T) -> Result<Published> {
        let mut line = vec![];
        write_line(event, &mut line).map_err(Error::data)?;
        // The server splits a top-level array into several events. If the event is itself an array, wrap it
        // in another array.
        if line.first() == Some(&b'[') && self.attributes.is_empty() {
            line.insert(0, b'[');
            line.push(b']');
        }
        self.publish_bytes("application/json", &line)
    }

    /// Publishes any number of events, in requests of up to 10,000.
    ///
    /// # Errors
    /// Returns an [`Error`], whose [`stored`](Error::stored) has the number of events that were published.
    /// With an [id](Self::id), it is safe to publish all of them again.
    pub fn publish_all<T: Serialize>(&self, events: impl IntoIterator<Item = T>) -> Result<Published> {
        let mut total = build!(Published { sequence: -1 });
        let (mut lines, mut count, mut requests) = (vec![], 0, 0);
        let mut send = |lines: &mut Vec<u8>, total: &mut Published, is_last| {
            let published = self.clone().part(requests, Some(is_last)).publish_lines(lines);
            requests += 1;
            let published = published.map_err(|error| error.after(total.events))?;
            lines.clear();
            total.events += published.events;
            (total.sequence, total.duplicate, total.etag) =
                (published.sequence, published.duplicate, published.etag);
            Ok::<_, Error>(())
        };
        for event in events {
            if (count == MAX_REQUEST_EVENTS || lines.len() >= MAX_REQUEST_BYTES) && self.expect.is_none() {
                send(&mut lines, &mut total, false)?;
                count = 0;
            }
            write_line(&event, &mut lines).map_err(|reason| Error::Data { reason, stored: total.events })?;
            lines.push(b'\n');
            count += 1;
        }
        if !lines.is_empty() {
            send(&mut lines, &mut total, true)?;
        }
        Ok(total)
    }

    /// Publishes NDJSON, one event per line. With an id, the maximum is 10,000 events.
    ///
    /// If the server is busy and stores only some of the events, the rest are retried.
    ///
    /// # Errors
    /// Returns an [`Error`], whose [`stored`](Error::stored) has the number of events that were published.
    pub fn publish_lines(&self, lines: &[u8]) -> Result<Published> {
        const MEDIA: &str = "application/x-ndjson";
        if !self.attributes.is_empty() {
            return Err(Error::Settings {
                text: "a CloudEvent is a single event, but this call publishes lines".to_owned(),
                help: "publish each CloudEvent with a call of its own",
            });
        }
        let events = lines.split(|byte| *byte == b'\n').filter(|line| !line.trim_ascii().is_empty());
        let fits_key = events.take(MAX_REQUEST_EVENTS as usize + 1).count() <= MAX_REQUEST_EVENTS as usize;
        let id = self.id.clone().or_else(|| if fits_key { self.new_key() } else { None });
        if let Some(id) = id {
            return self.send(MEDIA, lines, Some(&id), true);
        }
        let settings = &self.pipeline.client.http.settings;
        let (mut retries, mut stored, mut lines) = (Retries::default(), 0, Cow::Borrowed(lines));
        loop {
            let error = match self.send(MEDIA, &lines, None, false) {
                Ok(published) => {
                    return Ok(build!(Published { events: published.events + stored, ..published }));
                }
                Err(error) => error,
            };
            if !error.is_outcome_known() || !error.is_temporary() {
                return Err(error.after(stored));
            }
            let new = error.stored();
            // Replace the lines that were already stored with blank lines, so that line numbers in errors
            // still refer to the original text.
            let (end, count) = end_of_events(&lines, new);
            lines.to_mut().splice(..end, std::iter::repeat_n(b'\n', count));
            stored += new;
            retries.wait(settings, error).map_err(|error| error.after(stored - new))?;
        }
    }

    /// Publishes data that is already serialized. With the media type `application/json`, the data may be one
    /// value, an array of events, or several values. With any other media type, the bytes are a single event.
    pub fn publish_bytes(&self, media_type: &str, bytes: &[u8]) -> Result<Published> {
        // The server deduplicates a CloudEvent by its attributes, unless the request has an idempotency key.
        let id = self.id.clone().or_else(|| self.new_key().filter(|_| self.attributes.is_empty()));
        self.send(media_type, bytes, id.as_deref(), true)
    }

    fn send(&self, media: &str, bytes: &[u8], id: Option<&str>, repeats: bool) -> Result<Published> {
        let (until, limit) = self.until.clone().unzip();
        // Only a conditional append tells the handle which instance its caller has seen.
        let instance = if self.expect.is_some() { &self.pipeline.instance } else { &LastInstance::default() };
        let (expect, tag) = match self.expect.clone() {
            None => (None, None),
            Some(Condition::KeyTag(tag)) => (Some(tag), None),
            Some(Condition::PipelineTag(tag)) => (None, Some(tag)),
            Some(Condition::Event(expect)) => match expect {
                Expect::Last(sequence) => (Some(instance.qualify(sequence)), None),
                Expect::LastAt(sequence, time) => {
                    (Some(format!("{sequence}@{}", humantime::format_rfc3339_nanos(time))), None)
                }
                Expect::NoEvent => (Some("none".to_owned()), None),
                Expect::NoRetainedEvent => (Some("none-retained".to_owned()), None),
                Expect::LastOfPipeline(sequence) => (None, Some(instance.qualify(sequence))),
            },
        };
        let tag = tag.map(|tag| format!("\"{tag}\""));
        let compressed = self.compresses.then(|| gzip(bytes)).transpose().map_err(Error::data)?;
        let mut call = self
            .pipeline
            .call("POST /api/v1/disruptor/{pipeline}/events")
            .query("key", self.key.as_ref())
            .query("expect", expect)
            .query("kind", self.kind.as_ref())
            .query("correlation", self.correlation.as_ref())
            .query("causation", self.causation.as_ref())
            .query("until", until)
            .timeout(limit)
            .body(media, compressed.as_deref().unwrap_or(bytes));
        call.headers.extend(self.compresses.then_some(("content-encoding", "gzip")));
        call.headers.extend(tag.as_deref().map(|tag| ("if-match", tag)));
        call.headers.extend(self.attributes.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        // Only the caller's own id gets a part number. A generated key is never shared between requests.
        let part =
            self.id.as_ref().zip(self.part).map(|(id, (number, next))| (format!("{id}-{number}"), next));
        match &part {
            Some((key, next)) => {
                call.headers.extend([("idempotency-key", key.as_str()), ("idempotency-part", next)])
            }
            None => call.headers.extend(id.map(|id| ("idempotency-key", id))),
        }
        call.is_idempotent = id.is_some() || !self.attributes.is_empty();
        call.instance = Some(instance.clone());
        let http = &self.pipeline.client.http;
        let text = if repeats { http.fetch(&call)? } else { http.fetch_once(&call)? };
        let published: Published = http.parse(text.as_bytes())?;
        Ok(build!(Published { etag: Some(instance.qualify(published.sequence)), ..published }))
    }

    /// Returns a unique key, or `None` if key generation is disabled.
    fn new_key(&self) -> Option<String> {
        new_key(&self.pipeline.client.http.settings)
    }
}

fn gzip(bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes)?;
    encoder.finish()
}

/// Appends an event as JSON on one line.
fn write_line<T: Serialize + ?Sized>(event: &T, line: &mut Vec<u8>) -> Result<(), String> {
    let begin = line.len();
    disruptor_shape::write_json(event, line).map_err(|error| error.to_string())?;
    // Raw JSON may contain line breaks, but only between tokens, so they are safe to replace.
    line[begin..].iter_mut().filter(|byte| matches!(byte, b'\n' | b'\r')).for_each(|byte| *byte = b' ');
    Ok(())
}

/// Returns the byte offset and the line count at the end of the first `events` events. Blank lines aren't
/// events.
fn end_of_events(lines: &[u8], events: u64) -> (usize, usize) {
    let (mut end, mut count, mut left) = (0, 0, events);
    for line in lines.split_inclusive(|byte| *byte == b'\n') {
        if left == 0 {
            break;
        }
        (end, count) = (end + line.len(), count + 1);
        left -= u64::from(!line.trim_ascii().is_empty());
    }
    (end, count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_events_end_after_their_lines_whatever_is_between_them() {
        assert_eq!(end_of_events(b"1\n\r\n2\n3\n", 2), (6, 3));
        assert_eq!(end_of_events(b"1\n2", 2), (3, 2));
        assert_eq!(end_of_events(b"1\n2", 0), (0, 0));
    }
}

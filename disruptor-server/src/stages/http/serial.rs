//! The `http` stage with one request at a time. The supervisor retries failures.

use std::sync::Arc;

use bytes::BytesMut;
use disruptor_engine::{Event, Sequence};

use super::client::Client;
use super::endpoint::{Endpoint, FailedRequest};
use super::headers::{BatchHeaders, EventHeaders, Events};
use crate::lines::{Frame, Writer};
use crate::stages::MAX_BATCH_BYTES;
use crate::stages::handler::{Failure, Handler, Taken};

pub(super) struct Serial {
    endpoint: Arc<Endpoint>,
    client: Client,
    max_batch_events: usize,
    writer: Writer,
    body: BytesMut,
    content: Content,
    uncounted_attempt: Option<Uncounted>,
}

/// A failed request that the supervisor hasn't counted as an attempt yet.
struct Uncounted {
    events: Events,
    failure: Failure,
}

/// What the body holds.
enum Content {
    Nothing,
    Event(Sequence, EventHeaders),
    Lines(BatchHeaders),
}

impl Serial {
    pub(super) fn new(endpoint: Arc<Endpoint>, max_batch_events: usize) -> Self {
        Self {
            client: endpoint.client(),
            endpoint,
            max_batch_events,
            writer: Writer::new(Frame::Lines),
            body: BytesMut::new(),
            content: Content::Nothing,
            uncounted_attempt: None,
        }
    }
}

impl Handler for Serial {
    fn batch(&self) -> usize {
        self.max_batch_events
    }

    fn is_full(&self) -> bool {
        self.body.len() >= MAX_BATCH_BYTES
    }

    /// Frees the body's memory, which `begin` would keep for the next batch.
    fn release(&mut self) {
        self.body = BytesMut::new();
    }

    fn begin(&mut self) {
        self.body.clear();
        self.content = Content::Nothing;
    }

    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure> {
        // Without batching, the body is the event's data alone, and not a line of NDJSON.
        if self.max_batch_events == 1 {
            self.body.extend_from_slice(event.payload());
            self.content = Content::Event(event.sequence, EventHeaders::new(&self.endpoint.source, event));
            return Ok(Taken::Passed);
        }
        self.writer.write(event, &mut self.body);
        match &mut self.content {
            Content::Lines(headers) => headers.add(event),
            content => *content = Content::Lines(BatchHeaders::new(&self.endpoint.source, event)),
        }
        Ok(Taken::Passed)
    }

    fn finish(&mut self) -> Result<(), Failure> {
        let content = std::mem::replace(&mut self.content, Content::Nothing);
        let (events, headers) = match content {
            Content::Nothing => return Ok(()),
            Content::Event(sequence, headers) => (Events::only(sequence), headers),
            Content::Lines(headers) => (headers.events, headers.finish()),
        };
        // The previous `finish` may have failed twice to send these events, but its error counted as only one
        // attempt. If so, report the second failure now, without sending anything.
        if let Some(uncounted) = self.uncounted_attempt.take()
            && uncounted.events == events
        {
            return Err(uncounted.failure);
        }
        let sent = self.endpoint.send(&mut self.client, &headers, &self.body);
        let Err(FailedRequest { failure, counts_twice }) = sent else { return Ok(()) };
        // `send` may have tried twice, with the connection breaking both times. That is two failed attempts,
        // but the returned error counts as only one. So keep the failure for the next `finish` to return.
        if counts_twice {
            self.uncounted_attempt = Some(Uncounted { events, failure: failure.clone() });
        }
        Err(failure)
    }
}

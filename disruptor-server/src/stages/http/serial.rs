//! The `http` stage with one request at a time. The supervisor retries failures.

use std::sync::Arc;

use bytes::BytesMut;
use disruptor_engine::{Event, Sequence};

use super::client::Client;
use super::endpoint::{Endpoint, Unsent};
use super::headers::{BatchHeaders, EventHeaders, Events};
use crate::lines::{Frame, Writer};
use crate::stages::MAX_BATCH_BYTES;
use crate::stages::handler::{Failure, Handler, Taken};

pub(super) struct Serial {
    endpoint: Arc<Endpoint>,
    client: Client,
    batch: usize,
    writer: Writer,
    body: BytesMut,
    content: Content,
    uncounted: Option<Uncounted>,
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
    pub(super) fn new(endpoint: Arc<Endpoint>, batch: usize) -> Self {
        let is_bare = false;
        Self {
            client: endpoint.client(),
            endpoint,
            batch,
            writer: Writer::new(Frame::Lines, is_bare),
            body: BytesMut::new(),
            content: Content::Nothing,
            uncounted: None,
        }
    }

    /// Sends the body, which holds these `events`. The endpoint may send it again if the connection breaks.
    /// If the new connection breaks too, that counts as two attempts. The failure is then also kept in
    /// `uncounted`, so that the next call of `finish` returns it a second time.
    fn send_body(&mut self, events: Events, headers: &EventHeaders) -> Result<(), Failure> {
        let sent = self.endpoint.send(&mut self.client, headers, &self.body);
        let Err(Unsent { failure, counts_twice }) = sent else { return Ok(()) };
        if counts_twice {
            self.uncounted = Some(Uncounted { events, failure: failure.clone() });
        }
        Err(failure)
    }
}

impl Handler for Serial {
    fn batch(&self) -> usize {
        self.batch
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
        if self.batch == 1 {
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
        let (events, headers) = match std::mem::replace(&mut self.content, Content::Nothing) {
            Content::Nothing => return Ok(()),
            Content::Event(sequence, headers) => (Events::only(sequence), headers),
            Content::Lines(headers) => (headers.events, headers.finish()),
        };
        // The supervisor counts one attempt for each failed call of `finish`, but one call can make two
        // failed requests (see `send_body`). The retry of the same events then fails without sending, so that
        // the second request is counted too.
        if let Some(uncounted) = self.uncounted.take()
            && uncounted.events == events
        {
            return Err(uncounted.failure);
        }
        self.send_body(events, &headers)
    }
}

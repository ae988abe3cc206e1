//! An event on its way to another pipeline, and the id by which a receiver recognizes a repetition.

use std::time::{SystemTime, UNIX_EPOCH};

use disruptor_engine::{Event, Message};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The prefix of the ids of routed events.
pub(crate) const ROUTED_ID_PREFIX: &str = "route/";

/// An event that is waiting to be published. Servers send this struct to each other, so its fields are a wire
/// format.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Delivery {
    pub(super) id: String,
    data: Vec<u8>,
    is_json: bool,
    time: SystemTime,
    key: Option<String>,
    kind: Option<String>,
    version: Option<u32>,
    /// The correlation id together with the attributes.
    correlation: Option<String>,
    causation: String,
}

impl Delivery {
    pub(crate) fn size(&self) -> usize {
        self.id.len() + self.data.len()
    }

    /// Creates the delivery of an event, with `data` in place of the event's own data.
    pub(super) fn new(source: &str, event: &Event<'_>, data: &[u8]) -> Self {
        Self {
            id: routed_id(source, event),
            data: data.to_vec(),
            is_json: event.is_json(),
            time: event.time(),
            key: event.key().map(str::to_owned),
            kind: event.kind().map(str::to_owned),
            version: event.version(),
            correlation: event.stored_correlation(),
            causation: format!("{source}/{}", event.sequence),
        }
    }

    /// Replaces the data with JSON, and keeps the event's other fields. Readers correct its content type.
    pub(super) fn replace_data(&mut self, json: Vec<u8>) {
        (self.data, self.is_json) = (json, true);
    }

    /// Returns the message to publish in the target.
    pub(crate) fn message(&self) -> Message<'_> {
        let mut message = Message::new(&self.data).id(&self.id).time(self.time).causation(&self.causation);
        if let Some(key) = &self.key {
            message = message.key(key.as_str());
        }
        if let Some(kind) = &self.kind {
            message = message.kind(kind.as_str());
        }
        if let Some(correlation) = &self.correlation {
            message = message.correlation(correlation.as_str());
        }
        if let Some(version) = self.version {
            message = message.version(version);
        }
        if self.is_json { message.json() } else { message }
    }
}

/// Returns the event's id for deduplication. The id is the same for every target and every retry.
///
/// The id includes the event's time, because a pipeline that is deleted and recreated restarts at sequence 0.
pub(super) fn delivery_id(source: &str, event: &Event<'_>) -> String {
    let time = event.time().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    let id_from_routing = event.id().filter(|id| id.starts_with(ROUTED_ID_PREFIX));
    let Some(id) = id_from_routing else {
        return format!("{source}/{}/{time:x}", event.sequence);
    };
    // This event was routed here from another pipeline, and has kept its original time, which other events of
    // its batch may share. If this pipeline is recreated, one of those events could also get this sequence.
    // So sequence and time aren't enough: add a hash of the event's own id.
    let digest = u64::from_be_bytes(*Sha256::digest(id).first_chunk().expect("it has 32 bytes"));
    format!("{source}/{}/{time:x}/{digest:x}", event.sequence)
}

/// Returns the id that an event has in the pipeline to which it is routed.
pub(super) fn routed_id(source: &str, event: &Event<'_>) -> String {
    format!("{ROUTED_ID_PREFIX}{}", delivery_id(source, event))
}

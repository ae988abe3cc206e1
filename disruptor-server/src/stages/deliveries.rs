//! Publishes a stage's events to other pipelines, so that each event arrives exactly once.
//!
//! Every event gets an id that identifies its origin. A pipeline deduplicates against the ids of its last
//! 100,000 events, so events that are resent after a crash aren't published twice. To stay within that
//! window, the stage's position is stored well before the target has accepted that many events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use disruptor_engine::{Attributes, Event, Message, PublishError, Sequence};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::handler::Failure;
use super::neighbours::Neighbours;
use crate::inlet::{Inlet, InletError};

/// The number of events that a target may accept before the stage's position must be stored: a fraction of
/// its deduplication window.
const MAX_UNSTORED_EVENTS: Sequence = 25_000;

/// The prefix of the ids of routed events.
const ID_PREFIX: &str = "route/";

/// Publishes events to other pipelines in batches.
pub(super) struct Deliveries {
    neighbours: Arc<Neighbours>,
    /// The pipeline and the stage from which the events come.
    source: String,
    targets: BTreeMap<String, Target>,
    /// The number of pending bytes.
    size: usize,
    /// Whether the position was stored in this run. Until then, the events may be resent ones, whose ids a target
    /// has only in its memory.
    has_stored: bool,
}

#[derive(Default)]
struct Target {
    inlet: Option<Inlet>,
    waiting: Vec<Delivery>,
    /// The ids of the events that have arrived since all targets last had theirs.
    ahead: Vec<String>,
    /// The sequence of the first event since the stage's position was stored.
    first_unstored: Option<Sequence>,
    last: Sequence,
    /// The source sequences of the last pending event and of the last delivered event.
    newest: Option<Sequence>,
    delivered: Option<Sequence>,
}

/// An event that is waiting to be published. Servers send this struct to each other, so its fields are a wire
/// format.
#[derive(Serialize, Deserialize)]
pub(crate) struct Delivery {
    id: String,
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
    pub(crate) fn message(&self) -> Message<'_> {
        let mut message = Message::new(&self.data).id(&self.id).time(self.time).causation(&self.causation);
        let texts = [
            (&self.key, Message::key as fn(_, _) -> _),
            (&self.kind, Message::kind),
            (&self.correlation, Message::correlation),
        ];
        for (text, set) in texts {
            if let Some(text) = text {
                message = set(message, text.as_str());
            }
        }
        if let Some(version) = self.version {
            message = message.version(version);
        }
        if self.is_json { message.json() } else { message }
    }
}

/// Returns the event's id for deduplication. The id is the same for every target and every retry.
///
/// A pipeline that is deleted and recreated restarts at sequence 0, so the id includes the event's time.
/// Routed events of one batch all have the same time, so the id also includes the event's own id.
pub(super) fn delivery_id(source: &str, event: &Event<'_>) -> String {
    let time = event.time().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    let Some(id) = event.id().filter(|id| id.starts_with(ID_PREFIX)) else {
        return format!("{source}/{}/{time:x}", event.sequence);
    };
    let digest = u64::from_be_bytes(*Sha256::digest(id).first_chunk().expect("it has 32 bytes"));
    format!("{source}/{}/{time:x}/{digest:x}", event.sequence)
}

impl Deliveries {
    pub(super) fn new(neighbours: Arc<Neighbours>, source: String) -> Self {
        Self { neighbours, source, targets: BTreeMap::new(), size: 0, has_stored: false }
    }

    /// Returns the number of pending bytes.
    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// Discards the pending events.
    pub(super) fn clear(&mut self) {
        self.targets.values_mut().for_each(|target| target.waiting.clear());
        self.size = 0;
    }

    /// Adds an event for a pipeline, optionally with replacement data.
    pub(super) fn add(&mut self, target: &str, event: &Event<'_>, data: Option<(&[u8], bool)>) {
        let (data, is_json) = data.unwrap_or((event.payload(), event.is_json()));
        let owned = |text: Option<&str>| text.map(str::to_owned);
        let delivery = Delivery {
            id: self.id_of(event),
            data: data.to_vec(),
            is_json,
            time: event.time(),
            key: owned(event.key()),
            kind: owned(event.kind()),
            version: event.version(),
            correlation: event.stored_correlation(),
            causation: format!("{}/{}", self.source, event.sequence),
        };
        self.size += data.len();
        if !self.targets.contains_key(target) {
            self.targets.insert(target.to_owned(), Target::default());
        }
        let target = self.targets.get_mut(target).expect("it was just added");
        target.waiting.push(delivery);
        target.newest = Some(event.sequence);
    }

    /// Whether this event was already delivered to the target. The target's own deduplication isn't enough: a
    /// batch is retried for as long as any other target fails, and this target may forget the ids in the
    /// meantime.
    pub(super) fn has_delivered(&self, target: &str, sequence: Sequence) -> bool {
        self.targets.get(target).is_some_and(|target| target.delivered >= Some(sequence))
    }

    /// Returns the id that an event gets.
    pub(super) fn id_of(&self, event: &Event<'_>) -> String {
        format!("{ID_PREFIX}{}", delivery_id(&self.source, event))
    }

    /// Returns the targets and ids of the events that have arrived although [`send`](Self::send) has failed.
    pub(super) fn ahead(&self) -> impl Iterator<Item = (&str, &str)> {
        self.targets.iter().flat_map(|(name, target)| target.ahead.iter().map(move |id| (&**name, &**id)))
    }

    /// Resolves the pipelines that have pending events, or reports which one is missing.
    pub(super) fn find_targets(&mut self) -> Result<(), Failure> {
        for (name, target) in self.targets.iter_mut().filter(|(_, target)| !target.waiting.is_empty()) {
            if target.inlet.is_none() {
                target.inlet = Some(self.neighbours.inlet(name).map_err(Failure::Wait)?);
            }
        }
        Ok(())
    }

    /// Replaces the data of a pipeline's pending events, in order. Events that get no data aren't published.
    pub(super) fn replace(&mut self, target: &str, data: Vec<Option<(Vec<u8>, bool)>>) {
        let Some(target) = self.targets.get_mut(target) else { return };
        let mut data = data.into_iter();
        target.waiting.retain_mut(|delivery| match data.next().flatten() {
            Some((data, is_json)) => {
                (delivery.data, delivery.is_json) = (data, is_json);
                // Readers correct the type of JSON themselves, but would trust it for any other data.
                if !is_json {
                    delivery.correlation =
                        delivery.correlation.as_deref().and_then(Attributes::remove_content_type);
                }
                true
            }
            None => false,
        });
    }

    /// Publishes the pending events, and returns when they are on disk.
    pub(super) fn send(&mut self) -> Result<(), Failure> {
        self.find_targets()?;
        for (name, target) in &mut self.targets {
            let Some(inlet) = target.inlet.as_mut().filter(|_| !target.waiting.is_empty()) else { continue };
            let mut published = inlet.publish(target.waiting.iter().map(Delivery::message));
            if published.is_err() {
                // The target may have been opened again, after a change of its definition or of its leader.
                target.inlet = None;
            }
            if published == Err(InletError::Refused(PublishError::Standby))
                && let Some(relay) = self.neighbours.relay.get()
            {
                published = relay.publish(name, &target.waiting);
            }
            match published {
                Ok(last) => {
                    let first = last + 1 - target.waiting.len() as Sequence;
                    target.first_unstored.get_or_insert(first);
                    (target.last, target.delivered) = (last, target.newest);
                    target.ahead.extend(target.waiting.drain(..).map(|delivery| delivery.id));
                }
                Err(error) => {
                    if error == InletError::Refused(PublishError::Closed) {
                        // The target may be recreated under the same name, and then has other sequences.
                        target.first_unstored = None;
                    }
                    let reason = format!("cannot publish to the pipeline `{name}`: {error}");
                    return Err(if error.is_lasting() {
                        Failure::Event(reason)
                    } else {
                        Failure::Wait(reason)
                    });
                }
            }
        }
        self.targets.values_mut().for_each(|target| target.ahead.clear());
        self.size = 0;
        Ok(())
    }

    /// Whether the stage's position must be stored now.
    pub(super) fn must_store(&self) -> bool {
        let is_far = |target: &Target| {
            target
                .first_unstored
                .is_some_and(|first| !self.has_stored || target.last - first > MAX_UNSTORED_EVENTS)
        };
        self.targets.values().any(is_far)
    }

    /// Records that the stage's position was stored.
    pub(super) fn stored(&mut self) {
        self.has_stored |= self.targets.values().any(|target| target.first_unstored.is_some());
        self.targets.values_mut().for_each(|target| target.first_unstored = None);
    }
}

//! Publishes a stage's events to other pipelines, so that each event arrives exactly once.
//!
//! Every event gets an id that identifies its origin. A pipeline deduplicates by these ids, so events that
//! are resent after a crash aren't published twice. It remembers the ids of its last 100,000 events however
//! late they are resent, so the stage's position is stored well before the target has accepted that many.

use std::collections::BTreeMap;
use std::sync::Arc;

use disruptor_engine::{Event, PublishError, Sequence};

use super::delivery::{Delivery, routed_id};
use super::handler::Failure;
use super::neighbours::Neighbours;
use crate::inlet::{Inlet, InletError};

/// The number of events that a target may accept before the stage's position must be stored: a fraction of
/// its deduplication window.
const MAX_UNSTORED_EVENTS: Sequence = 25_000;

/// Publishes events to other pipelines in batches.
pub(super) struct Deliveries {
    neighbours: Arc<Neighbours>,
    /// The pipeline and the stage from which the events come.
    source: String,
    targets: BTreeMap<String, Target>,
    pending_bytes: usize,
    /// Whether the position was stored after a delivery in this run. Until then, the events may be duplicates
    /// that are resent after a restart. A target accepted those earlier, so their ids are closer to leaving
    /// its window than `first_unstored` shows.
    has_stored_after_delivery: bool,
}

#[derive(Default)]
struct Target {
    inlet: Option<Inlet>,
    waiting: Vec<Delivery>,
    /// The ids of the events that this target has got since `Deliveries::send` last succeeded for all
    /// targets. If another target fails, a `route` stage stores them, so that a restart doesn't send the
    /// events here again.
    delivered_ids: Vec<String>,
    /// The target's sequence of the first event since the stage's position was stored.
    first_unstored: Option<Sequence>,
    /// The target's sequence of the last delivered event.
    last_in_target: Sequence,
    /// In the stage's own pipeline, the sequences of the last waiting event and of the last delivered event.
    last_waiting_in_source: Option<Sequence>,
    last_delivered_in_source: Option<Sequence>,
}

impl Deliveries {
    pub(super) fn new(neighbours: Arc<Neighbours>, source: String) -> Self {
        Self {
            neighbours,
            source,
            targets: BTreeMap::new(),
            pending_bytes: 0,
            has_stored_after_delivery: false,
        }
    }

    pub(super) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    /// Discards the waiting events.
    pub(super) fn clear(&mut self) {
        for target in self.targets.values_mut() {
            target.waiting.clear();
        }
        self.pending_bytes = 0;
    }

    /// Adds an event for a pipeline, with `data` as its payload.
    pub(super) fn add(&mut self, target: &str, event: &Event<'_>, data: &[u8]) {
        let delivery = Delivery::new(&self.source, event, data);
        self.pending_bytes += data.len();
        if !self.targets.contains_key(target) {
            self.targets.insert(target.to_owned(), Target::default());
        }
        let target = self.targets.get_mut(target).expect("it was just added");
        target.waiting.push(delivery);
        target.last_waiting_in_source = Some(event.sequence);
    }

    /// Whether the event with this sequence in the stage's own pipeline was already delivered to `target`.
    ///
    /// A batch is retried for as long as any of its targets fails. A target that already has the events may
    /// forget their ids in the meantime, so its own deduplication isn't enough.
    pub(super) fn has_delivered(&self, target: &str, sequence: Sequence) -> bool {
        let last_delivered = self.targets.get(target).and_then(|target| target.last_delivered_in_source);
        last_delivered.is_some_and(|last| sequence <= last)
    }

    /// Returns the id that an event gets.
    pub(super) fn id_of(&self, event: &Event<'_>) -> String {
        routed_id(&self.source, event)
    }

    /// Returns the events that some targets have got although [`send`](Self::send) has failed for another, as
    /// pairs of a target's name and an event's id. A retry must not send them again. The list is emptied when
    /// `send` succeeds.
    pub(super) fn partial_deliveries(&self) -> impl Iterator<Item = (&str, &str)> {
        self.targets
            .iter()
            .flat_map(|(name, target)| target.delivered_ids.iter().map(move |id| (&**name, &**id)))
    }

    /// Gets an inlet for each target that has waiting events. If a target is missing, this fails with `Wait`.
    pub(super) fn find_targets(&mut self) -> Result<(), Failure> {
        for (name, target) in self.targets.iter_mut().filter(|(_, target)| !target.waiting.is_empty()) {
            if target.inlet.is_none() && !self.neighbours.relay.get().is_some_and(|it| it.is_elsewhere(name))
            {
                target.inlet = Some(self.neighbours.inlet(name).map_err(Failure::Wait)?);
            }
        }
        Ok(())
    }

    /// Replaces the data of the events that wait for `target`. `replacements` has one item for each event, in
    /// order. An event whose item is `None` or missing is dropped instead of published.
    pub(super) fn replace_data(&mut self, target: &str, replacements: Vec<Option<Vec<u8>>>) {
        let Some(target) = self.targets.get_mut(target) else { return };
        let mut replacements = replacements.into_iter();
        target.waiting.retain_mut(|delivery| match replacements.next() {
            Some(Some(replacement)) => {
                delivery.replace_data(replacement);
                true
            }
            Some(None) | None => false,
        });
    }

    /// Publishes the waiting events, and returns when they are on disk.
    pub(super) fn send(&mut self) -> Result<(), Failure> {
        self.find_targets()?;
        for (name, target) in &mut self.targets {
            if !target.waiting.is_empty() {
                target.send(name, &self.neighbours)?;
            }
        }
        // Every target has its events, so there is no partial delivery to remember for a retry.
        for target in self.targets.values_mut() {
            target.delivered_ids.clear();
        }
        self.pending_bytes = 0;
        Ok(())
    }

    /// Whether the stage's position must be stored now. A restart resends all events after the stored
    /// position, and a target recognizes a duplicate only if the original is among its most recent events.
    pub(super) fn must_store(&self) -> bool {
        if !self.has_stored_after_delivery {
            // The first deliveries after a start may be duplicates. The target may have accepted the
            // originals long ago, and may soon forget them. So store the position right after these
            // deliveries.
            return self.has_unstored_deliveries();
        }
        self.targets
            .values()
            .any(|it| it.first_unstored.is_some_and(|first| it.last_in_target - first > MAX_UNSTORED_EVENTS))
    }

    /// Whether any target has got events since the stage's position was stored.
    fn has_unstored_deliveries(&self) -> bool {
        self.targets.values().any(|target| target.first_unstored.is_some())
    }

    /// Records that the stage's position was stored.
    pub(super) fn note_position_stored(&mut self) {
        if self.has_unstored_deliveries() {
            self.has_stored_after_delivery = true;
        }
        for target in self.targets.values_mut() {
            target.first_unstored = None;
        }
    }
}

impl Target {
    /// Publishes the waiting events to the target pipeline `name`, on this server or else through the
    /// target's leader. Returns the sequence that the target has given to the last event.
    fn publish(&mut self, name: &str, neighbours: &Neighbours) -> Result<Sequence, InletError> {
        // `find_targets` leaves a target without an inlet if only other servers have it.
        let published =
            self.inlet.as_mut().map_or(Err(InletError::Refused(PublishError::Standby)), |inlet| {
                inlet.publish(self.waiting.iter().map(Delivery::message))
            });
        if published.is_err() {
            // Drop the inlet, so that the retry gets a new one. The target may have been opened again, after
            // a change of its definition or of its leader.
            self.inlet = None;
        }
        if published == Err(InletError::Refused(PublishError::Standby))
            && let Some(relay) = neighbours.relay.get()
        {
            return relay.publish(name, &self.waiting);
        }
        published
    }

    /// Publishes the waiting events, and records how far the target has got.
    fn send(&mut self, name: &str, neighbours: &Neighbours) -> Result<(), Failure> {
        match self.publish(name, neighbours) {
            Ok(last_in_target) => {
                let end_in_target = last_in_target + 1;
                let first_in_target = end_in_target - self.waiting.len() as Sequence;
                self.first_unstored.get_or_insert(first_in_target);
                self.last_in_target = last_in_target;
                self.last_delivered_in_source = self.last_waiting_in_source;
                self.delivered_ids.extend(self.waiting.drain(..).map(|delivery| delivery.id));
                Ok(())
            }
            Err(error) => {
                if error == InletError::Refused(PublishError::Closed) {
                    // The closed target may be recreated under the same name, with unrelated sequences. So
                    // forget `first_unstored`, which is a sequence in the closed target.
                    self.first_unstored = None;
                }
                let reason = format!("cannot publish to the pipeline `{name}`: {error}");
                Err(if error.is_lasting() { Failure::Event(reason) } else { Failure::Wait(reason) })
            }
        }
    }
}

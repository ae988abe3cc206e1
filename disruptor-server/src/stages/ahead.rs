//! Remembers which events of an unfinished batch a route stage has already delivered.
//!
//! If one target fails, the stage retries the batch, although the other targets have their events. A target
//! drops a resent event by its id, but remembers only recent ids, and the failure may outlast those. So a
//! note in the stage's stream lists the delivered events until the stage's stored position has passed the
//! batch. The note names each event together with its target, because the route may be edited meanwhile.

use std::collections::BTreeSet;

use disruptor_engine::{Error, Sequence, Stream};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::handler::Failure;
use crate::auth::digest;

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Note {
    /// The last event of the batch.
    last: Sequence,
    delivered: BTreeSet<u64>,
}

pub(super) struct Ahead {
    stream: Stream,
    note_name: String,
    /// What the stream's note holds.
    saved: Note,
}

/// Returns the name of a stage's note. It has a hash of the stage's name, which itself may be too long.
fn note_name(stage: &str) -> String {
    format!("route-{}", &digest(stage.as_bytes())[..32])
}

/// Returns the hash under which the note lists the delivery of the event `id` to `target`.
fn fingerprint(target: &str, id: &str) -> u64 {
    u64::from_be_bytes(*Sha256::digest(format!("{target} {id}")).first_chunk().expect("it has 32 bytes"))
}

/// Forgets which events a removed stage has delivered, so that a new stage with its name starts from scratch.
pub(crate) fn forget_routed(stream: &Stream, stage: &str) -> Result<(), Error> {
    let name = note_name(stage);
    if matches!(stream.note(&name), Ok(None)) {
        return Ok(());
    }
    // An empty note replaces the old one, even if that is unreadable.
    stream.save_note(&name, b"")
}

impl Ahead {
    /// Loads the stage's note. A missing or empty note lists no events.
    pub(super) fn load(stream: Stream, stage: &str) -> Result<Self, Failure> {
        let failed =
            |error: &dyn std::fmt::Display| Failure::Wait(format!("cannot read what was routed: {error}"));
        let name = note_name(stage);
        let note = match stream.note(&name).map_err(|error| failed(&error))? {
            Some(text) if !text.is_empty() => {
                serde_json::from_slice(&text).map_err(|error| failed(&error))?
            }
            _ => Note::default(),
        };
        Ok(Self { stream, note_name: name, saved: note })
    }

    /// Whether the event with this id is recorded as delivered to `target`. `id` isn't called if no delivery
    /// is recorded at all.
    pub(super) fn has(&self, target: &str, id: impl FnOnce() -> String) -> bool {
        !self.saved.delivered.is_empty() && self.saved.delivered.contains(&fingerprint(target, &id()))
    }

    /// Adds `delivered` to the saved list of deliveries. Each item is the name of a target pipeline, and the
    /// id of an event that was delivered there. `last` is the sequence of the last event in the batch.
    pub(super) fn add<'a>(&mut self, delivered: impl Iterator<Item = (&'a str, &'a str)>, last: Sequence) {
        // Change a copy, so that `self.saved` stays as it is if `save` fails.
        let mut note = self.saved.clone();
        note.delivered.extend(delivered.map(|(target, id)| fingerprint(target, id)));
        if note.delivered != self.saved.delivered {
            note.last = note.last.max(last);
            self.save(note);
        }
    }

    /// Forgets the recorded deliveries if their batch ends at or before the sequence `finished`. The caller
    /// must have stored a position beyond `finished`, so that a restart can't send the batch again.
    pub(super) fn forget_up_to(&mut self, finished: Sequence) {
        if !self.saved.delivered.is_empty() && self.saved.last <= finished {
            self.save(Note::default());
        }
    }

    /// Stores `note`, the new list of deliveries, in the stream. A failure isn't reported.
    fn save(&mut self, note: Note) {
        let text = serde_json::to_vec(&note).expect("it has only numbers");
        // After a failure, `self.saved` keeps the old list, so that repeating the change saves it again.
        if self.stream.save_note(&self.note_name, &text).is_ok() {
            self.saved = note;
        }
    }
}

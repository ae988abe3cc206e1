//! Remembers which events of an unfinished batch a route stage has already delivered.
//!
//! A route publishes events to other pipelines, its *targets*. If one target fails, the stage retries the
//! batch, while the other targets are *ahead*: they have their events. A target drops a resent event by its
//! id, but remembers only recent ids, and the failure may outlast those. So a note in the stage's stream
//! lists the delivered events until the stage's stored position has passed the batch. The note names each
//! event together with its target, because the route may be edited meanwhile.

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
    name: String,
    note: Note,
}

/// Returns the name of a stage's note. It has a hash of the stage's name, which itself may be too long.
fn note_name(stage: &str) -> String {
    format!("route-{}", &digest(stage.as_bytes())[..32])
}

/// Returns the hash under which the note lists the delivery of the event `id` to `target`.
fn fingerprint(target: &str, id: &str) -> u64 {
    u64::from_be_bytes(*Sha256::digest(format!("{target} {id}")).first_chunk().expect("it has 32 bytes"))
}

/// Forgets what a removed stage has routed. Another stage with its name starts from scratch.
pub(crate) fn forget_routed(stream: &Stream, stage: &str) -> Result<(), Error> {
    let name = note_name(stage);
    // An empty note lists no events. Write one unless the stage is known to have no note, so that an
    // unreadable note is overwritten too.
    let has_no_note = stream.note(&name).is_ok_and(|note| note.is_none());
    if has_no_note { Ok(()) } else { stream.save_note(&name, b"") }
}

impl Ahead {
    /// Reads the stage's note, which lists the events that some targets have already received from an
    /// unfinished batch. A missing or empty note lists none.
    pub(super) fn load(stream: Stream, stage: &str) -> Result<Self, Failure> {
        // `Wait` makes the stage retry, without blaming an event.
        let failed =
            |error: &dyn std::fmt::Display| Failure::Wait(format!("cannot read what was routed: {error}"));
        let name = note_name(stage);
        let note = match stream.note(&name).map_err(|error| failed(&error))? {
            Some(text) if !text.is_empty() => {
                serde_json::from_slice(&text).map_err(|error| failed(&error))?
            }
            _ => Note::default(),
        };
        Ok(Self { stream, name, note })
    }

    /// Whether the target has got the event with this id. The id is computed only if the note lists any
    /// events.
    pub(super) fn has(&self, target: &str, id: impl FnOnce() -> String) -> bool {
        !self.note.delivered.is_empty() && self.note.delivered.contains(&fingerprint(target, &id()))
    }

    /// Records delivered events, each as its target and its id. `last` is the last event of their batch.
    pub(super) fn add<'a>(&mut self, delivered: impl Iterator<Item = (&'a str, &'a str)>, last: Sequence) {
        // Change a copy, because `save` keeps the old note in memory if the new one can't be written.
        let mut note = self.note.clone();
        note.delivered.extend(delivered.map(|(target, id)| fingerprint(target, id)));
        if note.delivered != self.note.delivered {
            note.last = note.last.max(last);
            self.save(note);
        }
    }

    /// Empties the note if its batch ends at or before the event `finished`. The caller must have stored a
    /// position beyond `finished`, so that a restart can't send the batch again.
    pub(super) fn forget_up_to(&mut self, finished: Sequence) {
        if !self.note.delivered.is_empty() && self.note.last <= finished {
            self.save(Note::default());
        }
    }

    /// Writes `note` to the stream, and keeps it in memory. A failure isn't reported: `self.note` then stays
    /// as it was, so the next `add` or `forget_up_to` tries again.
    fn save(&mut self, note: Note) {
        let text = serde_json::to_vec(&note).expect("it has only numbers");
        if self.stream.save_note(&self.name, &text).is_ok() {
            self.note = note;
        }
    }
}

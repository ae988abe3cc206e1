//! What some targets of a route have got of a batch that another target holds up.
//!
//! That can take so long that they forget the ids. So a note of the stage's stream has them until the stored
//! position has passed the batch. It names each event and its target, because the route may be edited meanwhile.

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

fn fingerprint(target: &str, id: &str) -> u64 {
    u64::from_be_bytes(*Sha256::digest(format!("{target} {id}")).first_chunk().expect("it has 32 bytes"))
}

/// Forgets what a removed stage has routed. Another stage with its name starts from scratch.
pub(crate) fn forget_routed(stream: &Stream, stage: &str) -> Result<(), Error> {
    let name = note_name(stage);
    let has_no_note = stream.note(&name).is_ok_and(|note| note.is_none());
    if has_no_note { Ok(()) } else { stream.save_note(&name, b"") }
}

impl Ahead {
    /// Reads the stage's note, which lists the events that some targets have already received from an
    /// unfinished batch. A missing or empty note lists none.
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
        Ok(Self { stream, name, note })
    }

    /// Whether the target has got the event with this id. The id is computed only if the note lists any
    /// events.
    pub(super) fn has(&self, target: &str, id: impl FnOnce() -> String) -> bool {
        !self.note.delivered.is_empty() && self.note.delivered.contains(&fingerprint(target, &id()))
    }

    /// Records delivered events, each as its target and its id. `last` is the last event of their batch.
    pub(super) fn add<'a>(&mut self, delivered: impl Iterator<Item = (&'a str, &'a str)>, last: Sequence) {
        let mut note = self.note.clone();
        note.delivered.extend(delivered.map(|(target, id)| fingerprint(target, id)));
        if note.delivered != self.note.delivered {
            note.last = note.last.max(last);
            self.save(note);
        }
    }

    /// Empties the note if its batch ends at or before the event `finished`. The stage's stored position has
    /// passed that event, so a restart can't send the batch again.
    pub(super) fn forget_up_to(&mut self, finished: Sequence) {
        if !self.note.delivered.is_empty() && self.note.last <= finished {
            self.save(Note::default());
        }
    }

    /// Replaces the note. After a failure the old note stays in memory too, so the next change tries again.
    fn save(&mut self, note: Note) {
        let text = serde_json::to_vec(&note).expect("it has only numbers");
        if self.stream.save_note(&self.name, &text).is_ok() {
            self.note = note;
        }
    }
}

//! Replicates the progress of the stages that read a service's outputs.
//!
//! Every replica computes the same outputs with the same sequences, so the outputs aren't replicated. The
//! leader runs the stages that read the outputs, and stores their progress in notes of the service's log.
//!
//! A note may lag behind the stages, but is never ahead of them. After a failover, a stage may therefore get
//! some outputs twice, and misses none. Two orders keep this true. A leader reads the saved states before the
//! positions, so that no state is ahead of its position. A new leader imports the notes before its stages
//! start, and exports only after that, so that it never overwrites the notes with its own older progress.
//!
//! Each note is a format byte, followed by a list that is encoded with `postcard`.

use std::sync::Mutex;

use disruptor_engine::replica::{Mirror, Progress, SavedState};
use disruptor_engine::{Error, Sequence, Stream};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Result;
use crate::pipeline::Pipeline;
use crate::util::lock;

const FORMAT: u8 = 1;

/// Lists each stage's name, the first sequence of its outcomes, its position, and the outcomes.
const PROGRESS_NOTE: &str = "outputs-progress";
type StoredProgress = (String, Sequence, Sequence, Vec<u8>);

/// Lists the name, the sequence and the bytes of each saved state and each note.
const STATES_NOTE: &str = "outputs-states";
type StoredState = (String, Sequence, Vec<u8>);

/// Lists the state of each consumer group, like [`STATES_NOTE`].
const GROUPS_NOTE: &str = "outputs-groups";

/// Copies the state of the consumer groups that read a service's `outputs` to the service's `log`, which
/// replicates it. Writes only if the state has changed. Fails unless this server leads the service.
pub(crate) fn export_groups(log: &Stream, outputs: &Pipeline) -> Result {
    // Several threads call this. Without the lock, a slow thread could overwrite a newer state with the older
    // state that it has read.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _guard = lock(&ONE_AT_A_TIME);
    // Only the leader runs the stages of the outputs.
    if !outputs.runs_stages() {
        return Err("this server no longer leads the service".into());
    }
    let groups = to_stored(Mirror::new(outputs.stream()).groups()?);
    save_if_changed(log, GROUPS_NOTE, &mut load(log, GROUPS_NOTE)?, groups)
}

/// Removes from a service's `log` the stored progress of the stages that read the service's outputs.
///
/// Call this before converting a local log to a replicated one. A conversion that an earlier release has undone may
/// have left old positions in `log`. The next leader would then rewind the stages to those positions.
pub(in crate::cluster) fn remove_progress_notes(log: &Stream) -> Result<(), Error> {
    for note in [PROGRESS_NOTE, STATES_NOTE, GROUPS_NOTE] {
        // The progress is in notes (small named values), and a stream stores each note as a consumer.
        log.remove_consumer(&format!("_note-{note}"))?;
    }
    Ok(())
}

/// Tracks the progress that was last copied between an open log and an open outputs stream.
#[derive(Debug, Default)]
pub(super) struct StageProgress {
    last_progress: Vec<StoredProgress>,
    last_states: Vec<StoredState>,
    /// The save counter of the outputs stream at the last export. It counts from the stream's opening, so the
    /// first export includes the states whatever the counter says.
    exported_save_count: Option<u64>,
    groups: Vec<SavedState>,
}

impl StageProgress {
    /// Copies the positions and the saved states of the stages that read `outputs` to the service's `log`,
    /// which replicates them. Each of the two lists is written only if it has changed.
    pub(super) fn export(&mut self, log: &Stream, outputs: &Stream) -> Result {
        let mirror = Mirror::new(outputs);
        // If `save_count` is the same as at the last export, no state has been saved or removed since.
        let save_count = mirror.saves();
        // Read the saved states before the positions, so that no exported state is ahead of its position.
        let states = (self.exported_save_count != Some(save_count)).then(|| mirror.states()).transpose()?;
        let progress =
            mirror.progress().into_iter().map(|it| (it.consumer, it.from, it.position, it.outcomes));
        save_if_changed(log, PROGRESS_NOTE, &mut self.last_progress, progress.collect())?;
        if let Some(states) = states {
            save_if_changed(log, STATES_NOTE, &mut self.last_states, to_stored(states))?;
        }
        self.exported_save_count = Some(save_count);
        Ok(())
    }

    /// Copies the leader's stage positions, saved states and consumer groups from `log` to this server's
    /// `outputs`. `stages` names this server's stages, which must not be running.
    pub(super) fn import(&mut self, log: &Stream, outputs: &Stream, stages: &[String]) -> Result {
        let mirror = Mirror::new(outputs);
        let states: Vec<StoredState> = load(log, STATES_NOTE)?;
        let progress: Vec<StoredProgress> = load(log, PROGRESS_NOTE)?;
        // Apply only what has changed since the last export or import.
        for (consumer, from, position, outcomes) in changed(&progress, &self.last_progress) {
            // Skip stages that this server doesn't have. Their positions would block retention once this
            // server becomes the leader.
            if stages.contains(&consumer) {
                mirror.apply(&Progress { consumer, from, position, outcomes })?;
            }
        }
        // The states must come after the positions, because `save_state` ignores a state that is ahead of its
        // stage's position.
        for (consumer, next, bytes) in changed(&states, &self.last_states) {
            // No filter by `stages` here: `states` also has the stream's notes, which belong to no stage.
            mirror.save_state(&SavedState { consumer, next, bytes })?;
        }
        // Without the note, the service has only just become replicated, and its groups exist only here.
        if log.note(GROUPS_NOTE)?.is_some() {
            let groups = load(log, GROUPS_NOTE)?.into_iter();
            self.groups =
                groups.map(|(consumer, next, bytes)| SavedState { consumer, next, bytes }).collect();
            mirror.set_groups(&self.groups)?;
        }
        self.last_progress = progress;
        self.last_states = states;
        Ok(())
    }

    /// Returns the first output that one of the leader's stages or groups still has to handle.
    pub(super) fn first_needed_output(&self) -> Option<Sequence> {
        self.last_progress
            .iter()
            .map(|(_, _, position, _)| *position)
            .chain(Mirror::needed_by(&self.groups))
            .min()
    }
}

fn to_stored(states: Vec<SavedState>) -> Vec<StoredState> {
    states.into_iter().map(|it| (it.consumer, it.next, it.bytes)).collect()
}

/// Returns copies of the entries of `new` that `last` lacks.
fn changed<T: Clone + PartialEq>(new: &[T], last: &[T]) -> impl Iterator<Item = T> {
    new.iter().filter(move |entry| !last.contains(entry)).cloned()
}

/// Stores a list in a note of the log, unless it equals the `last` one that was stored. Updates `last`.
fn save_if_changed<T: Serialize + PartialEq>(
    log: &Stream,
    note: &str,
    last: &mut Vec<T>,
    new: Vec<T>,
) -> Result {
    if new != *last {
        log.save_note(note, &postcard::serialize_with_flavor(&new, vec![FORMAT])?)?;
        *last = new;
    }
    Ok(())
}

/// Returns the list in a note of the log, or an empty list if there is no such note.
fn load<T: DeserializeOwned>(log: &Stream, note: &str) -> Result<Vec<T>> {
    match log.note(note)?.as_deref() {
        None => Ok(Vec::new()),
        Some([FORMAT, list @ ..]) => Ok(postcard::from_bytes(list)?),
        Some(_) => Err(format!("a newer version wrote the note `{note}`, so upgrade this server").into()),
    }
}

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
use disruptor_engine::{BoxError, Error, Sequence, Stream};
use serde::Serialize;
use serde::de::DeserializeOwned;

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

/// Stores the consumer groups of a service's outputs in the service's log, if they have changed.
pub(crate) fn export_groups(log: &Stream, outputs: &Pipeline) -> Result<(), BoxError> {
    // Several threads export. Without this lock, one that has read an older state could store it last.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _guard = lock(&ONE_AT_A_TIME);
    // Only the leader runs the stages of the outputs.
    if !outputs.runs_stages() {
        return Err("this server no longer leads the service".into());
    }
    let groups = Mirror::new(outputs.stream()).groups()?.into_iter();
    let groups: Vec<StoredState> = groups.map(|it| (it.consumer, it.next, it.bytes)).collect();
    let mut stored: Vec<StoredState> = load(log, GROUPS_NOTE)?;
    save(log, GROUPS_NOTE, &mut stored, groups)
}

/// Removes the notes with the progress of the outputs' stages, before a local log is converted to a
/// replicated one. An earlier conversion that was undone may have left such notes. The stages may have
/// advanced since, and the next leader would rewind them to the old positions in the notes.
pub(in crate::cluster) fn forget_progress(log: &Stream) -> Result<(), Error> {
    for note in [PROGRESS_NOTE, STATES_NOTE, GROUPS_NOTE] {
        // A stream stores a note as a consumer with this name.
        log.remove_consumer(&format!("_note-{note}"))?;
    }
    Ok(())
}

fn load_groups(log: &Stream) -> Result<Vec<SavedState>, BoxError> {
    let groups: Vec<StoredState> = load(log, GROUPS_NOTE)?;
    Ok(groups.into_iter().map(|(consumer, next, bytes)| SavedState { consumer, next, bytes }).collect())
}

/// Tracks the progress that was last copied between an open log and an open outputs stream.
#[derive(Debug, Default)]
pub(super) struct StageProgress {
    progress: Vec<StoredProgress>,
    states: Vec<StoredState>,
    /// The save counter of the outputs stream at the last export. It counts from the stream's opening, so the
    /// first export includes the states whatever the counter says.
    saves: Option<u64>,
    groups: Vec<SavedState>,
}

impl StageProgress {
    /// Stores the progress of this server's stages in the log, if it has changed.
    pub(super) fn export(&mut self, log: &Stream, outputs: &Stream) -> Result<(), BoxError> {
        let mirror = Mirror::new(outputs);
        // `saves` counts the saves of the outputs' states and notes. Read those again only after a new save.
        let saves = mirror.saves();
        let has_new_states = self.saves != Some(saves);
        // Read the saved states before the positions, so that no exported state is ahead of its stage's
        // exported position.
        let new_states = if has_new_states { Some(read_states(&mirror)?) } else { None };
        let progress = read_progress(&mirror);
        save(log, PROGRESS_NOTE, &mut self.progress, progress)?;
        if let Some(states) = new_states {
            save(log, STATES_NOTE, &mut self.states, states)?;
        }
        self.saves = Some(saves);
        Ok(())
    }

    /// Applies the leader's progress to this server's stages, which must not be running: the positions and
    /// saved states that have changed since the last export or import, and all consumer groups. `stages` has
    /// the names of this server's stages.
    pub(super) fn import(
        &mut self,
        log: &Stream,
        outputs: &Stream,
        stages: &[String],
    ) -> Result<(), BoxError> {
        let mirror = Mirror::new(outputs);
        let states: Vec<StoredState> = load(log, STATES_NOTE)?;
        let progress: Vec<StoredProgress> = load(log, PROGRESS_NOTE)?;
        for (consumer, from, position, outcomes) in changed(&progress, &self.progress) {
            // Skip stages that this server doesn't have. Their positions would block retention once this
            // server becomes the leader.
            if stages.contains(&consumer) {
                mirror.apply(&Progress { consumer, from, position, outcomes })?;
            }
        }
        // The states come after the positions, because `save_state` ignores a state that is ahead of its
        // position. They aren't filtered by `stages`, because they include the outputs' notes.
        for (consumer, next, bytes) in changed(&states, &self.states) {
            mirror.save_state(&SavedState { consumer, next, bytes })?;
        }
        self.import_groups(log, &mirror)?;
        self.progress = progress;
        self.states = states;
        Ok(())
    }

    /// Replaces this server's groups with those in the log's note, if there is one.
    fn import_groups(&mut self, log: &Stream, mirror: &Mirror) -> Result<(), BoxError> {
        if log.note(GROUPS_NOTE)?.is_none() {
            // The service has only just become replicated, and this server has the only groups.
            return Ok(());
        }
        self.groups = load_groups(log)?;
        mirror.set_groups(&self.groups)?;
        Ok(())
    }

    /// Returns the first output that one of the leader's stages or groups still has to handle.
    pub(super) fn needed(&self) -> Option<Sequence> {
        self.progress.iter().map(|(_, _, position, _)| *position).chain(Mirror::needed_by(&self.groups)).min()
    }
}

/// Returns the saved states and notes of this server's stages, in the form in which the log stores them.
fn read_states(mirror: &Mirror) -> Result<Vec<StoredState>, Error> {
    Ok(mirror.states()?.into_iter().map(|it| (it.consumer, it.next, it.bytes)).collect())
}

/// Returns the progress of this server's stages, in the form in which the log stores it.
fn read_progress(mirror: &Mirror) -> Vec<StoredProgress> {
    mirror.progress().into_iter().map(|it| (it.consumer, it.from, it.position, it.outcomes)).collect()
}

/// Returns copies of the entries of `new` that `last` lacks.
fn changed<T: Clone + PartialEq>(new: &[T], last: &[T]) -> impl Iterator<Item = T> {
    new.iter().filter(move |entry| !last.contains(entry)).cloned()
}

/// Stores a list in a note of the log, unless it equals the `last` one that was stored. Updates `last`.
fn save<T: Serialize + PartialEq>(
    log: &Stream,
    note: &str,
    last: &mut Vec<T>,
    new: Vec<T>,
) -> Result<(), BoxError> {
    if new != *last {
        log.save_note(note, &postcard::to_extend(&new, vec![FORMAT])?)?;
        *last = new;
    }
    Ok(())
}

/// Returns the list in a note of the log, or an empty list if there is no such note.
fn load<T: DeserializeOwned>(log: &Stream, note: &str) -> Result<Vec<T>, BoxError> {
    match log.note(note)?.as_deref() {
        None => Ok(Vec::new()),
        Some([FORMAT, list @ ..]) => Ok(postcard::from_bytes(list)?),
        Some(_) => Err(format!("a newer version wrote the note `{note}`, so upgrade this server").into()),
    }
}

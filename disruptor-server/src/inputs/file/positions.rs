//! Stores the read position of each file of an input.

use std::fmt::Display;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use disruptor_api::Definition;
use disruptor_engine::{Stream, files};

use super::known::AllKnown;
use crate::auth::digest;
use crate::inputs::feed::{Progress, Stop};

/// How often an input that waits for the replicas checks whether it should stop.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The prefix of the notes that store the positions in a replicated pipeline.
pub(crate) const POSITIONS_NOTE_PREFIX: &str = "input-";

/// Returns the name and the stored positions of each input that has positions.
pub(crate) fn export_positions(
    directory: &Path,
    definition: &Definition,
    stream: &Stream,
) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut all = Vec::new();
    for name in definition.inputs.keys() {
        let positions = Positions::new(directory, name, definition.is_replicated().then_some(stream));
        if let Some(text) = positions.read()? {
            all.push((name.clone(), text));
        }
    }
    Ok(all)
}

/// Stores an input's positions in its local file. `text` comes from [`export_positions`]. This works for a
/// replicated pipeline too, which reads the local file until its stream holds the positions.
pub(crate) fn import_positions(directory: &Path, input: &str, text: &[u8]) -> io::Result<()> {
    Positions::new(directory, input, None).write(text)
}

/// Copies each input's positions from its local file into a note of `stream`. This prepares a local pipeline
/// for replication. Its inputs must have stopped already.
pub(crate) fn copy_positions_to_notes(
    directory: &Path,
    definition: &Definition,
    stream: &Stream,
) -> io::Result<()> {
    for input in definition.inputs.keys() {
        let Some(text) = Positions::new(directory, input, None).read_file()? else { continue };
        stream.save_note(&note_name(input), &text).map_err(io::Error::other)?;
    }
    Ok(())
}

/// Where an input's positions are stored. A local pipeline uses a file. A replicated pipeline uses a note of
/// its stream, so that the next leader has the positions.
pub(super) struct Positions {
    /// A replicated pipeline may still have this file, if it used to be local or was run by an earlier
    /// version.
    file: PathBuf,
    note: Option<Note>,
}

struct Note {
    stream: Stream,
    name: String,
}

/// Returns the name under which a stream stores the positions of `input`. It contains a hash of `input`,
/// because `input` itself may be too long for the name of a note.
fn note_name(input: &str) -> String {
    const HASH_DIGITS: usize = 32;
    format!("{POSITIONS_NOTE_PREFIX}{}", &digest(input.as_bytes())[..HASH_DIGITS])
}

impl Positions {
    /// A replicated pipeline passes its stream as `replicated`, and a local one passes `None`.
    pub(super) fn new(directory: &Path, input: &str, replicated: Option<&Stream>) -> Self {
        Self {
            file: directory.join("inputs").join(format!("{input}.json")),
            note: replicated.map(|stream| Note { stream: stream.clone(), name: note_name(input) }),
        }
    }

    /// Loads what [`store`](Self::store) has stored, or returns `None` if there is nothing.
    pub(super) fn load(&self) -> Result<Option<AllKnown>, String> {
        let Some(text) = self.read().map_err(|error| error.to_string())? else { return Ok(None) };
        // The previous process may have ended before it synced the file's directory. The positions number the
        // files for the events' ids, so they must be durable before such an event is published.
        if self.file.exists() {
            files::sync_parent(&self.file).map_err(|error| self.unreadable(&error).to_string())?;
        }
        serde_json::from_slice(&text).map(Some).map_err(|error| self.unreadable(&error).to_string())
    }

    fn unreadable(&self, reason: &dyn Display) -> io::Error {
        let (file, witness) = (self.file.display(), files::witness(&self.file));
        io::Error::other(match self.note {
            Some(_) => {
                format!("cannot read the positions: {reason}; rename the input to read all files again")
            }
            None => format!(
                "cannot read {file}: {reason}; restore it, or remove it and {} to read all files from their beginning",
                witness.display()
            ),
        })
    }

    /// Returns the stored positions from the stream's note, or else from the local file.
    fn read(&self) -> io::Result<Option<Vec<u8>>> {
        // The file is read first, because the input may save the note and then remove the file.
        let file = self.read_file();
        let note = self.note.as_ref().map_or(Ok(None), |note| note.stream.note(&note.name));
        note.map_err(|error| self.unreadable(&error))?.map_or(file, |text| Ok(Some(text)))
    }

    /// Returns the content of the file with the positions, or `None` if there is no such file. Fails if the
    /// file is damaged, or was lost.
    fn read_file(&self) -> io::Result<Option<Vec<u8>>> {
        match files::read_sealed(&self.file) {
            // A missing file is lost if its witness, an empty file beside it, shows that it should exist.
            Err(error)
                if error.kind() == ErrorKind::NotFound && files::check_not_lost(&self.file).is_ok() =>
            {
                Ok(None)
            }
            read => read.map(Some).map_err(|error| self.unreadable(&error)),
        }
    }

    /// Stores the positions atomically.
    pub(super) fn store(&self, known: &AllKnown, progress: &Progress) -> Result<(), Stop> {
        let text = serde_json::to_vec(known).expect("it has only texts as keys");
        // This thread can outlive its pipeline, and a new pipeline can have the same name. Both arms keep a
        // late write from overwriting the new pipeline's positions.
        match &self.note {
            // Once a new pipeline has reopened the stream, `save_note` fails on this old handle.
            Some(Note { stream, name }) => stream
                .save_note(name, &text)
                .map_err(|error| Stop::Error(format!("cannot store the positions: {error}"))),
            // `unless_fenced` fails without writing once the pipeline has stopped.
            None => progress.unless_fenced(|| {
                let failed =
                    |error: io::Error| Stop::Error(format!("cannot write {}: {error}", self.file.display()));
                self.write(&text).map_err(failed)
            }),
        }
    }

    /// In a replicated pipeline, waits until the replicas have the stored positions, and then removes any
    /// local file of positions. Fails only if the input is told to stop.
    pub(super) fn wait_for_replicas(&self, progress: &Progress) -> Result<(), Stop> {
        let Some(Note { stream, .. }) = &self.note else { return Ok(()) };
        while !stream.wait_for_notes(POLL_INTERVAL) {
            if progress.sleep(POLL_INTERVAL) {
                return Err(Stop::Asked);
            }
        }
        // The witness says that the file should exist, so remove it first. A failure is harmless, because the
        // replicated positions take precedence.
        let _ = files::remove_witness(&self.file).and_then(|()| fs::remove_file(&self.file));
        Ok(())
    }

    /// Replaces the content of `self.file` with `text` and a checksum, atomically and durably.
    fn write(&self, text: &[u8]) -> io::Result<()> {
        let directory = self.file.parent().expect("the file is in a directory");
        // Don't create the parent directories, because the pipeline may have been deleted.
        match fs::create_dir(directory) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            created => created?,
        }
        // Before the first write of the file, make the directory's name durable. Do so even if the directory
        // existed, because an earlier attempt might have created it, and failed to sync.
        if !self.file.exists() {
            files::sync_parent(directory)?;
        }
        files::replace(&self.file, &files::seal(text))?;
        files::add_witness(&self.file);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use disruptor_api::{Definition, FileInput, InputDefinition};

    use super::*;
    use crate::inlet::{Inlet, Turns};
    use crate::inputs::Inputs;
    use crate::inputs::sources::Sources;
    use crate::stages::lease::Lease;

    #[test]
    fn an_input_that_outlasts_its_stop_stores_no_positions() {
        let scratch = tempfile::tempdir().expect("a directory");
        let stream = Stream::open(scratch.path().join("stream")).expect("opened");
        let inlet = Inlet::new(stream.publisher(), Turns::default());
        let definitions =
            BTreeMap::from([("log".to_owned(), InputDefinition::File(FileInput::new("a.log")))]);
        let pipeline = Definition::new("orders");
        let lease = Lease::new(&Arc::default(), &pipeline);
        let inputs = Inputs::new(
            scratch.path(),
            definitions,
            pipeline.is_replicated(),
            Sources::default(),
            inlet,
            lease,
        );
        // This thread stands for the input's, which is in the middle of a long scan.
        let progress = Arc::new(Progress::default());
        let name = inputs.definitions.keys().next().expect("there is one").clone();
        crate::util::lock(&inputs.state).started.insert(name, Arc::clone(&progress));
        let positions = Positions::new(scratch.path(), "log", None);
        let mut known = AllKnown::new();
        known.sequence = 1;
        assert_eq!(positions.store(&known, &progress), Ok(()));

        inputs.stop();
        known.sequence = 2;
        assert_eq!(positions.store(&known, &progress), Err(Stop::Asked));
        assert_eq!(positions.load().expect("readable").expect("stored").sequence, 1);
        progress.finish();
    }
}

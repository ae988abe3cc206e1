//! The files beside a service's outputs that say whether they belong to the log.
//!
//! | file | content |
//! |---|---|
//! | `origin` | `ID ASIDE`: the log's id, and the last directory to which a replica of it was moved aside |
//! | `diverged` | nothing; the replica has written outputs, and has then diverged |
//! | `accepted` | `END SERVER`: the last accepted divergence that the outputs reflect, and whose outputs count |
//!
//! The log's note `accepted-outputs` has the last acceptance of all. The service stores its decision first, and
//! a crash can come before the note, so any live leader writes it. That leader's outputs are then the right ones.

use std::path::PathBuf;
use std::{fs, io};

use disruptor_cluster::replication::try_moved_aside;
use disruptor_engine::{Reader, Sequence, Stream, files};
use disruptor_service::last_acceptance;

use super::Result;

const ORIGIN: &str = "origin";
const DIVERGED: &str = "diverged";
const ACCEPTED: &str = "accepted";

/// It must not begin with `outputs-`, because backups omit such notes.
const ACCEPTANCE_NOTE: &str = "accepted-outputs";

/// The directories of a service's two streams.
pub(super) struct Marks {
    pub(super) log: PathBuf,
    pub(super) outputs: PathBuf,
}

impl Marks {
    fn read(&self, file: &str) -> io::Result<Option<Vec<u8>>> {
        match fs::read(self.outputs.join(file)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    fn last_aside(&self) -> io::Result<String> {
        let last = try_moved_aside(&self.log)?.pop().unwrap_or_default();
        Ok(last.file_name().unwrap_or_default().to_string_lossy().into_owned())
    }

    /// Marks outputs that are new, or were computed before the log with this id was replicated, as its own.
    pub(super) fn claim(&self, id: u64) -> Result {
        if self.read(ORIGIN)?.is_none() {
            if let Some(noted) = Reader::note(&self.log, ACCEPTANCE_NOTE)? {
                files::replace(&self.outputs.join(ACCEPTED), &noted)?;
            }
            files::replace(&self.outputs.join(ORIGIN), format!("{id} {}", self.last_aside()?).as_bytes())?;
        }
        Ok(())
    }

    /// Whether the outputs were computed from this replica of the log with this id.
    pub(super) fn come_from(&self, id: u64) -> io::Result<bool> {
        let (origin, aside) = split::<u64>(self.read(ORIGIN)?);
        // The names sort by time. A smaller one only means that an operator has deleted the last directory.
        Ok(origin == id && self.last_aside()? <= aside)
    }

    pub(super) fn has_diverged(&self) -> bool {
        self.outputs.join(DIVERGED).exists()
    }

    pub(super) fn set_diverged(&self, has_diverged: bool) -> io::Result<()> {
        let path = self.outputs.join(DIVERGED);
        if has_diverged { files::replace(&path, b"") } else { fs::remove_file(path) }
    }

    /// Whether an acceptance has made another replica's outputs the right ones.
    pub(super) fn is_outdated(&self) -> Result<bool> {
        Ok(supersedes(split(Reader::note(&self.log, ACCEPTANCE_NOTE)?), split(self.read(ACCEPTED)?)))
    }

    /// On the leader, tells the other replicas of the last acceptance, unless a note already does. The caller
    /// holds the change lock, so that no other thread writes the note or moves the outputs.
    pub(super) fn note_acceptance(&self, log: &Stream, server: &str) -> Result {
        let (noted, _) = split(log.note(ACCEPTANCE_NOTE)?);
        if let Some(end) = last_acceptance(log)?.filter(|end| *end > noted) {
            let text = format!("{end} {server}");
            // The file comes first, or these outputs would count as outdated.
            files::replace(&self.outputs.join(ACCEPTED), text.as_bytes())?;
            log.save_note(ACCEPTANCE_NOTE, text.as_bytes())?;
        }
        Ok(())
    }
}

/// Parses a number, a space and a name. What is missing counts as 0, and as empty.
fn split<T: std::str::FromStr + Default>(text: Option<Vec<u8>>) -> (T, String) {
    let text = String::from_utf8(text.unwrap_or_default()).unwrap_or_default();
    let (number, name) = text.split_once(' ').unwrap_or((&text, ""));
    (number.parse().unwrap_or_default(), name.to_owned())
}

/// The same acceptance can name two servers, if a leader has failed between its file and its note.
fn supersedes(noted: (Sequence, String), own: (Sequence, String)) -> bool {
    noted.0 >= own.0 && noted != own
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_are_superseded_by_a_later_acceptance_or_by_another_servers_note_of_the_same() {
        let is_superseded =
            |own: &str, noted: &str| supersedes(split(Some(noted.into())), split(Some(own.into())));
        assert!(is_superseded("", "22 a"));
        assert!(is_superseded("9 a", "22 a"));
        assert!(is_superseded("22 b", "22 a"));
        assert!(!is_superseded("", ""));
        assert!(!is_superseded("22 a", "22 a"));
        assert!(!is_superseded("22 b", "9 a"), "the file is written before the note");
    }

    #[test]
    fn outputs_belong_to_a_log_until_it_is_moved_aside() {
        let scratch = tempfile::tempdir().unwrap();
        let marks = Marks { log: scratch.path().join("stream"), outputs: scratch.path().to_owned() };
        fs::write(scratch.path().join(ORIGIN), "17 stream.aside-5").unwrap();
        assert!(marks.come_from(17).unwrap(), "an operator has deleted that directory");
        assert!(!marks.come_from(1).unwrap());
        fs::create_dir(scratch.path().join("stream.aside-6")).unwrap();
        assert!(!marks.come_from(17).unwrap());
    }
}

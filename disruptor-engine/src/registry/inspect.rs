//! Finds damage in a consumer's files, and replaces them with those of another replica.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::layout::{OUTCOMES, POSITION, SLOTS, SNAPSHOT, check_name, remove_directory};
use super::{alternating, outcome, record};
use crate::{Damage, Error, files};

/// The order in which a running consumer's files are read, so that each covers what the earlier ones do. For
/// example, outcomes are synced before their position is stored, so they are read after it.
const FILES: [&str; 5] = [SNAPSHOT, SLOTS[0], SLOTS[1], POSITION, OUTCOMES];

/// What is wrong with a consumer's small files, which are all but its snapshot.
#[derive(Debug)]
pub(super) enum Flaw {
    /// One of two copies is unreadable, so the consumer may be one save behind.
    Torn(PathBuf),
    /// The position or the outcomes can't be trusted.
    Lost(Error),
    /// The saved state is missing or damaged. That doesn't fail the opening of the stream, only the loading
    /// of the state.
    State(Error),
}

impl Flaw {
    pub(super) fn damage(&self) -> Option<Damage> {
        match self {
            Self::Torn(path) => {
                let message = format!("{} is damaged, or a crash has torn it", path.display());
                Some(Damage { path: path.clone(), message, may_be_torn: true, is_read_error: false })
            }
            Self::Lost(error) | Self::State(error) => error.damage(),
        }
    }
}

/// The files of a named consumer, a note or a group. Each has its name and its contents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerFiles(Vec<(String, Vec<u8>)>);

impl FromIterator<(String, Vec<u8>)> for ConsumerFiles {
    fn from_iter<I: IntoIterator<Item = (String, Vec<u8>)>>(files: I) -> Self {
        Self(files.into_iter().collect())
    }
}

impl ConsumerFiles {
    /// Returns the name and the contents of each file, to be collected on another replica.
    pub fn into_files(self) -> impl Iterator<Item = (String, Vec<u8>)> {
        self.0.into_iter()
    }

    /// Returns the consumer to which this file of the stream in `directory` belongs.
    #[must_use]
    pub fn owner<'a>(directory: &Path, file: &'a Path) -> Option<&'a str> {
        file.strip_prefix(directory.join("consumers")).ok()?.iter().next()?.to_str()
    }

    /// Returns whether the stream in this directory has the consumer, even with damaged files.
    ///
    /// # Errors
    /// Returns an [`Error`] if the name is invalid, or the directory can't be examined.
    #[doc(hidden)]
    pub fn exist(directory: &Path, consumer: &str) -> Result<bool, Error> {
        let directory = consumer_directory(directory, consumer)?;
        directory.try_exists().map_err(Error::io("find", &directory))
    }

    /// Durably removes a consumer from the closed stream in this directory, if the stream has it.
    ///
    /// # Errors
    /// Returns an [`Error`] if its files can't be removed.
    #[doc(hidden)]
    pub fn remove(directory: &Path, consumer: &str) -> Result<(), Error> {
        if !Self::exist(directory, consumer)? {
            return Ok(());
        }
        remove_directory(&consumer_directory(directory, consumer)?)
    }

    /// Reads a consumer's files from the stream in this directory, which may be open. The result is empty if
    /// the stream has no such consumer.
    ///
    /// # Errors
    /// Returns an [`Error`] if they are damaged or can't be read.
    pub fn read(directory: &Path, consumer: &str) -> Result<Self, Error> {
        let directory = consumer_directory(directory, consumer)?;
        let found = Self::read_existing(&directory, &FILES)?;
        let snapshot = directory.join(SNAPSHOT);
        // Verify the snapshot's checksum here, because `find_flaw` doesn't look at its contents.
        if let Some(bytes) = found.get(SNAPSHOT) {
            files::check_checksum(&snapshot, bytes)?;
        }
        match found.find_flaw(&directory) {
            None => Ok(found),
            Some(Flaw::Torn(path)) => Err(Error::Damaged { path, reason: "one of its copies is unreadable" }),
            Some(Flaw::Lost(error) | Flaw::State(error)) => Err(error),
        }
    }

    /// Replaces a consumer's files with those in `self`. The stream in `directory` must be closed. If this is
    /// interrupted, the consumer counts as damaged.
    ///
    /// # Errors
    /// Returns an [`Error`] if they can't be written.
    pub fn write(&self, directory: &Path, consumer: &str) -> Result<(), Error> {
        let directory = consumer_directory(directory, consumer)?;
        // Without a position, `self` was read on a replica that has no such consumer. So remove it here too.
        let Some(position) = self.get(POSITION) else { return remove_directory(&directory) };
        // An interruption must be noticed. A consumer with `OUTCOMES` but no `POSITION` counts as damaged. So
        // write `OUTCOMES` even if it is empty, and keep `POSITION` away until the state is replaced.
        write_file(&directory.join(OUTCOMES), self.get(OUTCOMES).unwrap_or_default())?;
        remove_file(&directory.join(POSITION))?;
        // Remove the witness first, because the loop below may remove the snapshot on purpose.
        files::remove_witness(&directory.join(SNAPSHOT)).map_err(Error::io("change", &directory))?;
        for name in [SNAPSHOT, SLOTS[0], SLOTS[1]] {
            let path = directory.join(name);
            match self.get(name) {
                Some(contents) => write_file(&path, contents)?,
                None => remove_file(&path)?,
            }
        }
        write_file(&directory.join(POSITION), position)
    }

    fn read_existing(directory: &Path, names: &[&str]) -> Result<Self, Error> {
        let mut found = Vec::new();
        for name in names {
            let path = directory.join(name);
            match fs::read(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                read => found.push(((*name).to_owned(), read.map_err(Error::io("read", &path))?)),
            }
        }
        Ok(Self(found))
    }

    fn get(&self, name: &str) -> Option<&[u8]> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, bytes)| &bytes[..])
    }

    /// Returns the first flaw of these files, which were read from `directory`. For `SNAPSHOT`, this checks
    /// only that the file hasn't gone missing.
    fn find_flaw(&self, directory: &Path) -> Option<Flaw> {
        let Some(position) = self.get(POSITION) else {
            // `POSITION` is created before `OUTCOMES`. So if `OUTCOMES` exists, `POSITION` has been lost.
            return self.get(OUTCOMES).map(|_| lost(directory, POSITION, "is missing"));
        };
        // The record of the last exception below the position has reached the disk, so the file must be
        // readable up to there. A crash may have torn later records.
        if let Some(last) = record::last_exception(position) {
            let Some(records) = self.get(OUTCOMES) else {
                return Some(lost(directory, OUTCOMES, "is missing"));
            };
            if outcome::is_damaged_up_to(records, last) {
                return Some(lost(directory, OUTCOMES, "is damaged"));
            }
        }
        if let Err(error) = files::check_not_lost(&directory.join(SNAPSHOT)) {
            return Some(Flaw::State(error));
        }
        let copies = SLOTS.map(|name| self.get(name).unwrap_or_default());
        if let Some(damaged) = alternating::find_damaged(copies) {
            let path = directory.join(SLOTS[damaged]);
            return Some(if alternating::is_intact(copies[1 - damaged]) {
                // At most the last save is lost.
                Flaw::Torn(path)
            } else {
                Flaw::State(Error::Damaged { path, reason: "its checksum is wrong" })
            });
        }
        record::has_lost_a_record(position).then(|| Flaw::Torn(directory.join(POSITION)))
    }
}

/// Returns the flaw for a consumer's file `name` that is missing or has lost data.
fn lost(directory: &Path, name: &str, reason: &'static str) -> Flaw {
    // The error's message advises restoring `path` from a backup, or else deleting `witness`, which here is
    // the consumer's whole directory.
    Flaw::Lost(Error::Lost { path: directory.join(name), reason, witness: directory.to_owned() })
}

fn write_file(path: &Path, contents: &[u8]) -> Result<(), Error> {
    files::replace(path, contents).map_err(Error::io("replace", path))
}

fn remove_file(path: &Path) -> Result<(), Error> {
    if !path.exists() {
        return Ok(());
    }
    fs::remove_file(path).and_then(|()| files::sync_parent(path)).map_err(Error::io("replace", path))
}

fn consumer_directory(stream: &Path, consumer: &str) -> Result<PathBuf, Error> {
    check_name(consumer).map(|()| stream.join("consumers").join(consumer))
}

/// Returns the first flaw of the files in a consumer's directory.
pub(super) fn inspect(directory: &Path) -> Result<Option<Flaw>, Error> {
    // Leave out `FILES[0]`, the snapshot, because it may be large.
    Ok(ConsumerFiles::read_existing(directory, &FILES[1..])?.find_flaw(directory))
}

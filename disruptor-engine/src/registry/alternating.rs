//! A saved state that changes so often that replacing a file for each save would be too slow.
//!
//! Saves overwrite the files `snapshot.0` and `snapshot.1` in turn, with one write and one sync. If a write
//! is torn, the other file still has the previous state. A file holds a checksum, the length of the contents,
//! a counter, and the contents. The file with the higher counter is the current one.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::file::LazyFile;
use crate::Error;
use crate::fields::Fields;

const CHECKSUM_BYTES: usize = 4;

/// The size of the checksum, the length and the counter.
const HEAD_BYTES: usize = 16;

/// Writes are padded to this size, so that most syncs needn't record a new file size.
const BLOCK_BYTES: usize = 4096;

/// The two files of a saved state.
#[derive(Debug)]
pub(super) struct AlternatingFiles {
    directory: PathBuf,
    files: [LazyFile; 2],
    /// The counter of the last complete save, or 0 if there is none.
    counter: u64,
}

/// What an intact file holds.
struct Save<'a> {
    /// How many saves there have been, including this one.
    counter: u64,
    contents: &'a [u8],
}

impl AlternatingFiles {
    /// Reads both files to find the counter of the last complete save. The counter is 0 if neither file is
    /// intact.
    pub(super) fn open(directory: &Path) -> Result<Self, Error> {
        let (first, first_bytes) = LazyFile::read(&path(directory, 0))?;
        let (second, second_bytes) = LazyFile::read(&path(directory, 1))?;
        let counter = [first_bytes, second_bytes].iter().filter_map(|bytes| decode_counter(bytes)).max();
        Ok(Self { directory: directory.to_owned(), files: [first, second], counter: counter.unwrap_or(0) })
    }

    /// Returns the contents of the last complete save, or `None` if there has been none.
    pub(super) fn read(&self) -> Result<Option<Vec<u8>>, Error> {
        let current = path(&self.directory, self.counter);
        let bytes = match std::fs::read(&current) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.map_err(Error::io("read", &current))?,
        };
        match decode(&bytes) {
            Some(save) => Ok(Some(save.contents.to_vec())),
            // With a counter of 0, neither of the two files is intact, and `bytes` is from file 0. Saves
            // alternate between the files, starting with file 1. So an empty file 0 means that at most the
            // first save was begun, and it didn't complete.
            None if self.counter == 0 && bytes.is_empty() => Ok(None),
            None => Err(Error::Damaged { path: current, reason: "its checksum is wrong" }),
        }
    }

    /// Saves the contents durably.
    pub(super) fn write(&mut self, contents: &[u8]) -> Result<(), Error> {
        self.write_next_file(contents)?;
        // Write the first save to the other file too, so that both files have their disk space. A consumer
        // group can then save its acknowledgements even on a full disk, and retention can free space.
        if self.counter == 1 {
            self.write_next_file(contents)?;
        }
        Ok(())
    }

    /// Writes and syncs the file that doesn't have the last complete save.
    fn write_next_file(&mut self, contents: &[u8]) -> Result<(), Error> {
        let counter = self.counter + 1;
        let bytes = encode(counter, contents);
        let file = &mut self.files[counter as usize % 2];
        file.write_at(&bytes, 0)?;
        file.sync()?;
        // The file isn't kept open, because a stream may have a thousand groups.
        file.close();
        // Count the save only now. After a failure, the next save then overwrites the same file, so the last
        // complete save stays intact.
        self.counter = counter;
        Ok(())
    }
}

/// Returns the index of a file that has lost a save, possibly the newest, or `None` if no save is lost.
/// `files` has the bytes of both files.
pub(super) fn find_damaged(files: [&[u8]; 2]) -> Option<usize> {
    // `counter` is the number of the file's save, from 1. An empty or damaged file gives `None`.
    match files.map(decode_counter) {
        // The first save goes to file 1, and the second to file 0. From then on, both files must be intact.
        [Some(counter), None] if counter > 1 => Some(1),
        [None, Some(counter)] if counter > 1 => Some(0),
        // Neither file is intact. If file 0 has bytes, the second save was begun. So the first save had
        // completed, and is lost.
        [None, None] if !files[0].is_empty() => Some(0),
        _ => None,
    }
}

pub(super) fn is_intact(bytes: &[u8]) -> bool {
    decode(bytes).is_some()
}

/// Returns the file to which the save with this counter goes: file 0 if it is even, else file 1.
fn path(directory: &Path, counter: u64) -> PathBuf {
    directory.join(format!("snapshot.{}", counter % 2))
}

/// Returns a file's bytes: the checksum, the length of the contents, the counter, the contents, and padding.
fn encode(counter: u64, contents: &[u8]) -> Vec<u8> {
    let length = (contents.len() as u32).to_le_bytes();
    // The checksum covers what follows it, so it is filled in afterwards.
    let mut bytes = [&[0; CHECKSUM_BYTES][..], &length[..], &counter.to_le_bytes()[..], contents].concat();
    let checksum = crc32c::crc32c(&bytes[CHECKSUM_BYTES..]);
    bytes[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    bytes
}

/// Reads what `encode` has written. Returns `None` if the bytes are too short, or the checksum is wrong.
fn decode(bytes: &[u8]) -> Option<Save<'_>> {
    let mut fields = Fields(bytes);
    let (checksum, length, counter) = (fields.u32()?, fields.u32()?, fields.u64()?);
    let contents = fields.take(length as usize)?;
    let covered = &bytes[CHECKSUM_BYTES..HEAD_BYTES + contents.len()];
    (crc32c::crc32c(covered) == checksum).then_some(Save { counter, contents })
}

/// Returns a file's counter, if the file is intact.
fn decode_counter(bytes: &[u8]) -> Option<u64> {
    decode(bytes).map(|save| save.counter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_save_leaves_the_previous_state_and_two_damaged_files_are_an_error() {
        let scratch = tempfile::tempdir().expect("a directory");
        let read = || AlternatingFiles::open(scratch.path()).expect("opened").read();
        let tear = |file| std::fs::write(path(scratch.path(), file), [7; 40]).expect("written");
        tear(1);
        assert_eq!(read().expect("readable"), None);
        let mut alternating = AlternatingFiles::open(scratch.path()).expect("opened");
        for contents in [&[1; 5000][..], b"second", b"third"] {
            alternating.write(contents).expect("saved");
            assert_eq!(read().expect("readable").as_deref(), Some(contents));
        }
        tear(0);
        assert_eq!(read().expect("readable").as_deref(), Some(&b"second"[..]));
        tear(1);
        assert!(matches!(read(), Err(Error::Damaged { .. })));
    }
}

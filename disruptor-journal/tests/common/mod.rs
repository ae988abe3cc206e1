//! Helpers that the journal's tests share.
#![allow(dead_code, reason = "each test file uses its own part")]

pub(crate) mod large;
mod scratch;
pub(crate) mod small_disk;

use std::path::{Path, PathBuf};

use disruptor_journal::{Error, Journal, Options, Reader, Sequence};
use disruptor_pipeline::{Handler, HandlerResult};
use testkit::{remove_file, write_file};

pub(crate) use scratch::*;

/// The smallest segment size, so that a test uses many segments.
pub(crate) const SMALL: u64 = Options::SMALLEST_SEGMENT;

/// A handler that runs after the journal, and fails once at this sequence.
pub(crate) struct FailsOnce(pub(crate) Option<Sequence>);

impl Handler<u64> for FailsOnce {
    fn on_event(&mut self, _: &u64, sequence: Sequence, _: bool) -> HandlerResult {
        if self.0 == Some(sequence) {
            self.0 = None;
            return Err("once".into());
        }
        Ok(())
    }
}

/// Options with small segments.
pub(crate) fn small() -> Options {
    Options::new().segment_size(SMALL)
}

/// Returns the event with this sequence, of 8 to 71 bytes.
pub(crate) fn event(sequence: Sequence) -> Vec<u8> {
    let mut bytes = sequence.to_le_bytes().to_vec();
    bytes.resize(8 + (sequence as usize * 7) % 64, sequence as u8);
    bytes
}

/// Appends the events of these sequences as one batch.
pub(crate) fn append(journal: &mut Journal, sequences: std::ops::Range<Sequence>) -> Result<(), Error> {
    for sequence in sequences.clone() {
        journal.append(&event(sequence), sequence + 1 == sequences.end)?;
    }
    Ok(())
}

/// Returns all events that a reader finds.
pub(crate) fn read(directory: &Path) -> Result<Vec<Vec<u8>>, Error> {
    let reader = Reader::open(directory)?;
    let events: Result<Vec<_>, _> = reader.replay(reader.first_sequence())?.collect();
    Ok(events?.into_iter().map(|(_, bytes)| bytes).collect())
}

/// Like [`read`], for a journal that must be intact.
#[track_caller]
pub(crate) fn read_whole(directory: &Path) -> Vec<Vec<u8>> {
    read(directory).expect("the journal is whole")
}

pub(crate) trait Appending {
    /// Like [`append`], for a write that must succeed.
    fn append_events(&mut self, sequences: std::ops::Range<Sequence>);
}

impl Appending for Journal {
    #[track_caller]
    fn append_events(&mut self, sequences: std::ops::Range<Sequence>) {
        append(self, sequences).expect("appended");
    }
}

pub(crate) trait Opening {
    /// Opens a journal, or fails the test.
    fn opened(self, directory: impl AsRef<Path>) -> Journal;
}

impl Opening for Options {
    #[track_caller]
    fn opened(self, directory: impl AsRef<Path>) -> Journal {
        self.open(directory.as_ref()).expect("opened")
    }
}

/// Returns the events with these sequences.
pub(crate) fn events(sequences: std::ops::Range<Sequence>) -> Vec<Vec<u8>> {
    sequences.map(event).collect()
}

/// Returns the journal's segments in order.
pub(crate) fn segments(directory: &Path) -> Vec<PathBuf> {
    with_extension(directory, "segment")
}

/// Returns the journal's files with this extension in order.
pub(crate) fn with_extension(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).expect("the journal");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let mut found: Vec<_> =
        paths.filter(|path| path.extension().is_some_and(|other| other == extension)).collect();
    found.sort();
    found
}

/// Copies a journal's files without its lock. It skips files that the journal's own thread renames meanwhile,
/// because those contain no events yet.
pub(crate) fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("the journal") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("a name");
        if name == "lock" || path.is_dir() {
            continue;
        }
        match std::fs::copy(&path, to.join(name)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                panic!("{}: {error}", path.display())
            }
            _ => {}
        }
    }
}

/// Creates a directory for one test. It is in memory if possible, because these tests don't simulate power
/// failures.
pub(crate) fn scratch() -> Scratch {
    tempfile::tempdir_in("/dev/shm").map_or_else(|_| new_directory(), Scratch)
}

/// A directory on a disk, where direct I/O needs aligned memory and offsets.
pub(crate) fn scratch_on_disk() -> Scratch {
    Scratch(tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory"))
}

/// Replaces a journal's files with those of a copy.
pub(crate) fn restore(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(to).expect("the journal") {
        let path = entry.expect("an entry").path();
        if path.extension().is_some() {
            remove_file(path);
        }
    }
    copy(from, to);
}

/// Call this when tearing a write that has in fact been synced. A torn one never gets into the progress file.
pub(crate) fn forget_progress(directory: &Path) {
    write_file(directory.join("progress"), "");
}

/// Simulates a crash: drops the journal, but leaves its files as they were before the drop.
pub(crate) fn crash(journal: Journal, directory: &Path) {
    let image = scratch();
    copy(directory, &image);
    drop(journal);
    restore(&image, directory);
}

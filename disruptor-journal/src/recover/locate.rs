//! Finds the segment of a sequence by reading the first frame of a few segments.

use std::io::ErrorKind;

use disruptor_runtime::Sequence;

use super::{Listing, Surveyed};
use crate::error::Error;
use crate::format::names::Name;
use crate::format::reader::{SegmentReader, Stand};
use crate::format::segment::{HEAD, SegmentHead};
use crate::storage::{self, Directory, Entry};

/// How many times to retry a directory listing if retention has removed a listed file.
const MAX_ATTEMPTS: usize = 100;

/// Returns the segment that holds this sequence, or will hold it.
pub(crate) fn segment_of(directory: &Directory, sequence: Sequence) -> Result<Surveyed, Error> {
    let found = retry(|| {
        let segments = Listing::of(directory)?.segments;
        let (mut low, mut high) = (0_usize, segments.len());
        let mut best = None;
        // Segments without frames are always the last ones, so the binary search treats them as beginning
        // after the sequence.
        while low < high {
            let middle = low.midpoint(high);
            match begin(&segments[middle].1, segments[middle].0)? {
                Some(segment) if segment.first <= sequence => {
                    best = Some(segment);
                    low = middle + 1;
                }
                _ => high = middle,
            }
        }
        Ok(best)
    })?;
    match found {
        Some(segment) => Ok(segment),
        None => Err(Error::Gone { wanted: sequence, first: first_segment(directory)?.first }),
    }
}

/// Returns the segment that follows the segment with this head. Fails if the following segment has no frame.
pub(crate) fn behind(directory: &Directory, head: &SegmentHead) -> Result<Surveyed, Error> {
    let id = head.id + 1;
    begin_with_frame(&Name::Segment(id).within(directory), id)
}

fn begin_with_frame(path: &Entry, id: u64) -> Result<Surveyed, Error> {
    begin(path, id)?.ok_or_else(|| Error::damaged(path, HEAD, "the first frame of a segment", "none"))
}

/// Returns the journal's oldest segment.
pub(crate) fn first_segment(directory: &Directory) -> Result<Surveyed, Error> {
    retry(|| match Listing::of(directory)?.segments.first() {
        Some((id, path)) => begin_with_frame(path, *id),
        None => Err(Error::NoJournal { path: directory.path().to_owned() }),
    })
}

/// Returns the number that identifies the journal in this directory, or `None` if it has no segment.
pub(crate) fn journal_id(directory: &Directory) -> Result<Option<u64>, Error> {
    retry(|| match Listing::of(directory)?.segments.first() {
        Some((id, path)) => Ok(Some(SegmentReader::open(path, *id)?.head.journal)),
        None => Ok(None),
    })
}

/// A directory that was removed has none.
pub(crate) fn has_segments(directory: &Directory) -> bool {
    match Listing::of(directory) {
        Ok(listing) => !listing.segments.is_empty(),
        Err(Error::Io { source, .. }) => source.kind() != ErrorKind::NotFound,
        Err(_) => true,
    }
}

/// Reads the beginning of a segment. `None` if it has no frame.
fn begin(path: &Entry, id: u64) -> Result<Option<Surveyed>, Error> {
    let mut reader = SegmentReader::open(path, id)?;
    // Only the first frame is needed, so switch to small reads.
    reader.release_memory();
    let Stand::Frame(frame) = reader.look(HEAD)? else {
        // Retention may have recycled the file since it was opened. Its name is then missing.
        storage::open_to_read(path)?;
        return Ok(None);
    };
    Ok(Some(Surveyed::empty(&reader, frame.first)))
}

/// Retries `attempt` if retention has removed a file meanwhile.
fn retry<T>(mut attempt: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
    let mut tries = 1;
    loop {
        match attempt() {
            Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound && tries < MAX_ATTEMPTS => {
                tries += 1
            }
            other => return other,
        }
    }
}

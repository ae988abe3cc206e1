//! The files of a journal's directory.

use std::path::Path;

use disruptor_runtime::Sequence;
use rustix::fs::OFlags;

use crate::error::Error;
use crate::format::names::Name;
use crate::storage::{Directory, Entry};

/// The files by kind, each sorted.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub(crate) segments: Vec<(u64, Entry)>,
    pub(crate) spares: Vec<(u64, Entry)>,
    pub(crate) snapshots: Vec<(u64, Entry)>,
    pub(crate) indexes: Vec<(u64, Entry)>,
    pub(crate) expired: Vec<(u64, Entry)>,
    pub(crate) unfinished: Vec<Entry>,
}

impl Listing {
    /// Lists a directory, ignoring files that don't belong to a journal.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub(crate) fn of(directory: &Directory) -> Result<Self, Error> {
        let mut listing = Self::default();
        for name in directory.names()? {
            let path = directory.entry(&name);
            match Name::of(Path::new(&name)) {
                Some(Name::Segment(id)) => listing.segments.push((id, path)),
                Some(Name::Spare(id)) => listing.spares.push((id, path)),
                Some(Name::Snapshot(sequence)) => listing.snapshots.push((sequence, path)),
                Some(Name::Index(id)) => listing.indexes.push((id, path)),
                Some(Name::Expired(sequence)) => listing.expired.push((sequence, path)),
                Some(Name::Unfinished) => listing.unfinished.push(path),
                None => {}
            }
        }
        for numbered in
            [&mut listing.segments, &mut listing.spares, &mut listing.snapshots, &mut listing.expired]
        {
            numbered.sort_by_key(|(number, _)| *number);
        }
        Ok(listing)
    }

    /// Records that retention accounts for the events below `end`. This needs no free block. After a failure,
    /// those events only seem to have been removed by hand, so a backup keeps its copy.
    pub(crate) fn mark_expired(&self, directory: &Directory, end: Sequence) {
        let marker = Name::Expired(end.cast_unsigned()).within(directory);
        if marker.open(OFlags::WRONLY | OFlags::CREATE).is_ok() {
            let others = self.expired.iter().filter(|(sequence, _)| sequence.cast_signed() != end);
            others.for_each(|(_, path)| _ = path.remove());
        }
    }

    /// Returns the sequence below which retention accounts for the events.
    pub(crate) fn expired_sequence(&self) -> Sequence {
        self.expired.last().map_or(0, |(sequence, _)| sequence.cast_signed())
    }

    /// Fails if the preceding segment is missing.
    pub(crate) fn comes_next(&self, directory: &Directory, place: usize) -> Result<(), Error> {
        let due = self.segments[0].0 + place as u64;
        if self.segments[place].0 == due {
            return Ok(());
        }
        Err(Error::damaged(&Name::Segment(due).within(directory), 0, format!("segment {due}"), "no file"))
    }
}

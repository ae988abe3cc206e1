//! The functions behind the command `journal`: list, inspect, verify, dump, truncate. And those with which a
//! replica repairs its journal from another one: [`Salvage`] and [`Patch`].
//!
//! Only [`Truncation`] and [`Patch`] modify a journal, so the other tools don't need the journal's lock.

mod dump;
mod patch;
mod salvage;
mod truncate;

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use disruptor_runtime::Sequence;

pub use dump::{Format, dump};
pub use patch::Patch;
pub use salvage::{Gap, Salvage};
pub use truncate::{Cut, Truncation};

use crate::error::{Damage, Error};
use crate::format::frame::{Frame, split_event};
use crate::format::names::Name;
use crate::options::Check;
use crate::recover::{self, Chain, Torn};
use crate::replay::Reader;
use crate::storage::{self, Directory, Entry};

/// A segment, as `ls` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    /// Its number. Segments are numbered from 1, without gaps.
    pub id: u64,
    /// The file.
    pub path: PathBuf,
    /// The size of the file in bytes.
    pub size: u64,
    /// Bytes up to the end of its last frame.
    pub used: u64,
    /// The sequence of the segment's first event. For an empty segment, this is the next sequence to be
    /// written.
    pub first: Sequence,
    /// The sequence after its last event.
    pub end: Sequence,
    /// The number of its frames, including marks.
    pub frames: u64,
    /// The time of its creation.
    pub made: SystemTime,
    /// True if the file is recycled from another segment.
    pub recycled: bool,
}

/// A journal, as `ls` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contents {
    /// The segments with events.
    pub segments: Vec<SegmentInfo>,
    /// The number of segments that were preallocated.
    pub ahead: usize,
    /// The sequences of the snapshots.
    pub snapshots: Vec<Sequence>,
    /// True if the writer has closed the journal.
    pub closed: bool,
    /// The location of the torn tail that a crash has left, if any.
    pub torn: Option<Torn>,
    /// The first damage.
    pub damage: Option<Damage>,
}

/// Lists a journal, up to any damage. Calls `progress` with the bytes of each segment.
///
/// # Errors
/// [`Error`]
pub fn list(directory: &Path, mut progress: impl FnMut(u64)) -> Result<Contents, Error> {
    let directory = Directory::open(directory)?;
    let survey = recover::survey_settled(&directory, Check::All, &mut progress)?;
    let segments = survey.segments.into_iter().map(|segment| SegmentInfo {
        id: segment.head.id,
        path: segment.path.to_path_buf(),
        size: segment.head.size,
        used: segment.end_offset,
        first: segment.first,
        end: segment.end,
        frames: segment.frames,
        made: segment.head.made,
        recycled: segment.head.recycled,
    });
    Ok(Contents {
        segments: segments.collect(),
        ahead: survey.beyond.iter().filter(|beyond| beyond.is_blank).count(),
        snapshots: crate::snapshot::Snapshots::of_reader(directory, survey.journal).list()?,
        closed: survey.chain.is_closed,
        torn: survey.torn,
        damage: survey.damage.map(|damage| *damage),
    })
}

/// Calls `each` with the file, offset and head of every frame, up to any damage.
///
/// # Errors
/// [`Error`]
pub fn inspect(directory: &Path, mut each: impl FnMut(&Path, u64, &Frame)) -> Result<Option<Damage>, Error> {
    let survey = recover::survey_settled(&Directory::open(directory)?, Check::All, &mut |_| {})?;
    let mut chain = Chain::default();
    for segment in &survey.segments {
        recover::follow(segment, &mut chain, |at, frame| each(&segment.path, at, frame))?;
    }
    Ok(survey.damage.map(|damage| *damage))
}

/// What [`verify`] has checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// Segments read.
    pub segments: u64,
    /// Frames with a correct checksum, including marks.
    pub frames: u64,
    /// Events.
    pub events: u64,
    /// Snapshots.
    pub snapshots: u64,
    /// The location of the torn tail that a crash has left, if any. This isn't damage. The next writer
    /// truncates the tail.
    pub torn: Option<Torn>,
}

/// Reads a whole journal: every frame, every event's length, every snapshot.
///
/// # Errors
/// [`Error::Damaged`] for the first damage; [`Error`].
pub fn verify(directory: &Path, mut progress: impl FnMut(u64)) -> Result<Verified, Error> {
    let survey = recover::survey_settled(&Directory::open(directory)?, Check::All, &mut progress)?.whole()?;
    let mut verified = Verified { torn: survey.torn, ..Verified::default() };
    let mut chain = Chain::default();
    for segment in &survey.segments {
        verified.segments += 1;
        let mut frames = Vec::new();
        let mut reader = recover::follow(segment, &mut chain, |at, frame| frames.push((at, *frame)))?;
        for (at, frame) in frames {
            verified.frames += 1;
            let mut rest = reader.body(at, &frame)?;
            for _ in 0..frame.count {
                (_, rest) = split_event(rest)
                    .ok_or_else(|| Error::damaged(&segment.path, at, "events", "an invalid event length"))?;
                verified.events += 1;
            }
            if !rest.is_empty() {
                return Err(Error::damaged(
                    &segment.path,
                    at,
                    "the end of a frame",
                    "more events than its header says",
                ));
            }
        }
    }
    let snapshots = Reader::open_checked(directory, Check::Tail)?.snapshots();
    for sequence in snapshots.list()? {
        snapshots.load(sequence)?;
        verified.snapshots += 1;
    }
    Ok(verified)
}

/// Removes the index of the segment `id`, which is in the directory of `sibling`, if there is one.
fn remove_index(sibling: &Entry, id: u64, what: &'static str) -> Result<(), Error> {
    let index = Name::Index(id).within(sibling.directory());
    if index.exists() { storage::remove(&index, what) } else { Ok(()) }
}

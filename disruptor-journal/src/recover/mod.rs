//! Reads a journal's files: finds the end of its chain of frames, and distinguishes a torn tail from damage.
//!
//! A frame continues the chain if it has the next sequence and its epoch isn't lower than the previous
//! frame's. Any data after the end of the chain is a torn tail, unless it contains an intact frame which
//! proves that durable data is missing. A frame proves this if its head records a durable sequence beyond the
//! end of the chain. A frame with a later epoch also proves it, because an epoch begins only after its
//! opening mark is durable. So does a progress file that is beyond the end of the chain. In all these cases
//! the journal has damage, and no file is changed.

mod index;
pub(crate) mod index_file;
mod listing;
pub(crate) mod locate;
mod settle;
mod walk;

use std::path::PathBuf;

use disruptor_runtime::Sequence;

pub(crate) use index::Index;
pub(crate) use listing::Listing;

use crate::error::{Damage, Error};
use crate::format::frame::{Frame, Kind};
use crate::format::names::Name;
use crate::format::progress;
use crate::format::reader::{SegmentReader, Stand};
use crate::format::segment::{self, SegmentHead};
use crate::options::Check;
use crate::storage::{Directory, Entry};
use settle::Settle;
use walk::Walk;

/// After a closing mark, so many zeroes show that nothing else was written. Damage zeroes fewer.
const UNUSED_BYTES: u64 = 16 << 10;

/// The location of a torn tail: the incomplete data that a crash has left after the last intact frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Torn {
    /// The file.
    pub path: PathBuf,
    /// The end of its last intact frame.
    pub offset: u64,
    /// The number of nonzero bytes after that frame. They belong to a batch that was never durable. For a
    /// recycled file this is 0, because torn bytes can't be distinguished from the file's old contents.
    pub bytes: u64,
    /// Later segments whose events were never durable.
    pub segments: usize,
}

/// A segment of the chain.
#[derive(Clone, Debug)]
pub(crate) struct Surveyed {
    pub(crate) path: Entry,
    pub(crate) head: SegmentHead,
    /// The sequence of the segment's first event. For an empty segment, this is the next sequence to be
    /// written.
    pub(crate) first: Sequence,
    /// The sequence after its last event.
    pub(crate) end: Sequence,
    /// The end of its last frame, or of the file if the segment wasn't read.
    pub(crate) end_offset: u64,
    /// The number of frames that were read.
    pub(crate) frames: u64,
    pub(crate) index: Index,
}

impl Surveyed {
    /// A segment that begins with the event `first`, and none of whose frames has been read.
    fn empty(reader: &SegmentReader, first: Sequence) -> Self {
        Self {
            path: reader.path.clone(),
            head: reader.head,
            first,
            end: first,
            end_offset: segment::HEAD,
            frames: 0,
            index: Index::default(),
        }
    }
}

/// The state of a journal's files.
#[derive(Debug)]
pub(crate) struct Survey {
    pub(crate) journal: u64,
    /// The segments of the chain. The chain ends in the last of these segments.
    pub(crate) segments: Vec<Surveyed>,
    /// The segments after the end of the chain. They were either preallocated, or contain events that were
    /// never durable.
    pub(crate) beyond: Vec<Beyond>,
    pub(crate) chain: Chain,
    pub(crate) torn: Option<Torn>,
    /// The first damage found. The chain ends just before it.
    pub(crate) damage: Option<Box<Damage>>,
}

/// A segment after the end of the chain.
#[derive(Debug)]
pub(crate) struct Beyond {
    pub(crate) path: Entry,
    pub(crate) head: SegmentHead,
    /// True if it has no frame at its start.
    pub(crate) is_blank: bool,
}

/// The state of the chain after a frame.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Chain {
    pub(crate) epoch: u64,
    /// The next expected sequence. `None` until the first frame has been read.
    pub(crate) next: Option<Sequence>,
    /// The last frame is the mark of a closed journal.
    pub(crate) is_closed: bool,
    /// All events below this sequence were durable when the last frame was written.
    pub(crate) durable: Sequence,
}

impl Chain {
    /// The next sequence.
    pub(crate) fn next(&self) -> Sequence {
        self.next.unwrap_or(0)
    }

    /// True if this frame continues the chain.
    pub(crate) fn takes(&self, frame: &Frame) -> bool {
        frame.epoch >= self.epoch
            && self.next.is_none_or(|next| frame.first == next)
            && (0..=frame.first).contains(&frame.durable)
            && (frame.count == 0) == (frame.kind != Kind::Events)
    }

    pub(crate) fn take(&mut self, frame: &Frame) {
        self.epoch = frame.epoch;
        self.next = Some(frame.end());
        self.is_closed = frame.kind == Kind::Closed;
        self.durable = frame.durable;
    }
}

/// Called after each segment with its bytes, for progress bars.
pub(crate) type Progress<'a> = &'a mut dyn FnMut(u64);

/// Reads a journal for a writer that holds its lock, and makes sure that all of its frames are on the disk.
///
/// # Errors
/// [`Error::Damaged`] if a crash can't explain the state of the journal's tail. In that case no file is
/// changed. [`Error::Io`] and others.
pub(crate) fn survey_to_write(directory: &Directory, check: Check) -> Result<Survey, Error> {
    survey(directory, check, &mut |_| {}, Settle::Write, Sequence::MAX)?.whole()
}

impl Survey {
    /// Returns the state of a new journal, without scanning any files.
    pub(crate) fn of_new(path: &Entry, id: u64, first: Sequence) -> Result<Self, Error> {
        let segment = Surveyed::empty(&SegmentReader::open(path, id)?, first);
        let journal = segment.head.journal;
        let chain = Chain { next: Some(first), ..Chain::default() };
        Ok(Self { journal, segments: vec![segment], beyond: Vec::new(), chain, torn: None, damage: None })
    }

    /// Returns the survey, or an error if it found damage.
    pub(crate) fn whole(self) -> Result<Self, Error> {
        match self.damage {
            Some(damage) => Err(Error::Damaged(damage)),
            None => Ok(self),
        }
    }
}

/// Reads a journal that a writer may have open. A write in progress can look like damage, so damage is
/// reported only if a second read finds it at the same position.
///
/// # Errors
/// [`Error`]
pub(crate) fn survey_settled(
    directory: &Directory,
    check: Check,
    progress: Progress<'_>,
) -> Result<Survey, Error> {
    let mut survey = survey_up_to_damage(directory, check, progress)?;
    while let Some(before) = &survey.damage {
        let again = survey_up_to_damage(directory, check, &mut |_| {})?;
        let is_the_same = again
            .damage
            .as_ref()
            .is_some_and(|damage| (&damage.path, damage.offset) == (&before.path, before.offset));
        survey = again;
        if is_the_same {
            break;
        }
    }
    Ok(survey)
}

/// The segments, each with the result of reading its first frame. Also holds the damage that ended the list,
/// if any.
type Opened = (Vec<(SegmentReader, Stand)>, Option<Box<Damage>>);

/// Opens the segments up to the first one that doesn't belong to this journal.
fn open(directory: &Directory) -> Result<Opened, Error> {
    let listing = Listing::of(directory)?;
    let mut readers: Vec<(SegmentReader, Stand)> = Vec::with_capacity(listing.segments.len());
    for (id, path) in &listing.segments {
        let opened =
            listing.comes_next(directory, readers.len()).and_then(|()| SegmentReader::open(path, *id));
        let opened = opened.and_then(|reader| match readers.first() {
            Some((first, _)) if first.head.journal != reader.head.journal => {
                let expected = format!("a segment of journal {:016x}", first.head.journal);
                let found = format!("a segment of journal {:016x}", reader.head.journal);
                Err(Error::damaged(&reader.path, 16, expected, found))
            }
            _ => Ok(reader),
        });
        match opened {
            Ok(mut reader) => {
                let stand = reader.look(segment::HEAD)?;
                readers.push((reader, stand));
            }
            // If the first segment can't be read, no part of the journal can be read.
            Err(Error::Damaged(damage)) if !readers.is_empty() => return Ok((readers, Some(damage))),
            Err(error) => return Err(error),
        }
    }
    if readers.is_empty() {
        return Err(Error::NoJournal { path: directory.path().to_owned() });
    }
    Ok((readers, None))
}

/// Reads a journal and changes nothing. If there is damage, returns it together with the state of the intact
/// part.
///
/// # Errors
/// [`Error`]
pub(crate) fn survey_up_to_damage(
    directory: &Directory,
    check: Check,
    progress: Progress<'_>,
) -> Result<Survey, Error> {
    survey(directory, check, progress, Settle::Read, Sequence::MAX)
}

/// Whether the tail of a journal is intact up to `end`. Nothing is searched after that, which would read the
/// unused part of the segments.
///
/// # Errors
/// [`Error`]
pub(crate) fn reaches(directory: &Directory, end: Sequence) -> Result<bool, Error> {
    let survey = survey(directory, Check::Tail, &mut |_| {}, Settle::Read, end)?;
    Ok(survey.damage.is_none() && survey.chain.next() >= end)
}

/// What follows a chain that reaches `known_end` isn't looked at.
fn survey(
    directory: &Directory,
    check: Check,
    progress: Progress<'_>,
    settle: Settle,
    known_end: Sequence,
) -> Result<Survey, Error> {
    // A writer may be running, so this comes before the segments that it vouches for.
    let recorded = progress::Record::find(directory);
    let (mut readers, damage) = open(directory)?;
    let (journal, first_id) = (readers[0].0.head.journal, readers[0].0.head.id);
    let mut chain = Chain { next: (first_id == 1).then_some(0), ..Chain::default() };
    let mut skipped = Vec::new();
    if check == Check::Tail {
        skip(&readers, &mut chain, &mut skipped)?;
    }
    let begin = &readers[skipped.len()].0;
    let mut walk = Walk::new(skipped, chain, begin);
    walk.follow(&mut readers, progress)?;
    let behind = |readers: &mut [(SegmentReader, Stand)], walk: &Walk| {
        let last = walk.segments.len() - 1;
        if walk.chain.next() >= known_end
            || check == Check::Tail && walk.chain.is_closed && is_unused_after(&mut readers[last..], walk.at)?
        {
            return Ok(None);
        }
        end(readers, last, walk.at, &walk.chain)
    };
    let mut torn = match damage {
        Some(damage) => Err(Error::Damaged(damage)),
        None => behind(&mut readers, &walk),
    };
    // Once segment 1 is gone, the chain may begin with any sequence, so the walk doesn't notice this loss.
    if first_id > 1 && is_oldest_unreadable(&walk.segments) {
        let (oldest, found) = &readers[0];
        torn = Err(lost_first_frame(oldest, found));
    }
    let durable = recorded.filter(|record| record.journal == journal).map_or(0, |record| record.durable);
    if torn.is_ok() && durable > walk.chain.next() {
        torn = Err(lost_end(&mut readers[walk.segments.len() - 1].0, &walk, durable));
    }
    if torn.is_ok()
        && let Some(oldest) = find_oldest(directory, journal)?
        && walk.segments[0].first > oldest
    {
        torn = Err(lost_start(&walk.segments[0], oldest));
    }
    if torn.is_ok() {
        let end = walk.end();
        settle.settle(&mut walk, &mut readers)?;
        if walk.end() != end {
            torn = behind(&mut readers, &walk);
        }
    }
    let (torn, damage) = match torn {
        Ok(torn) => (torn, None),
        Err(Error::Damaged(damage)) => (None, Some(damage)),
        Err(error) => return Err(error),
    };
    let Walk { segments, chain, .. } = walk;
    let beyond = readers.drain(segments.len()..).map(|(reader, stand)| Beyond {
        path: reader.path.clone(),
        head: reader.head,
        is_blank: !matches!(stand, Stand::Frame(_)),
    });
    Ok(Survey { journal, segments, beyond: beyond.collect(), chain, torn, damage })
}

/// Whether the oldest segment has lost its first frame, so that the chain begins in the next segment.
pub(crate) fn is_oldest_unreadable(segments: &[Surveyed]) -> bool {
    segments.len() > 1 && segments[0].end_offset == segment::HEAD
}

fn lost_first_frame(reader: &SegmentReader, found: &Stand) -> Error {
    let expected = "the first frame of a segment that is not the last";
    Error::damaged(&reader.path, segment::HEAD, expected, describe(found))
}

/// Skips reading the older segments that were already durable when the last segment began.
fn skip(
    readers: &[(SegmentReader, Stand)],
    chain: &mut Chain,
    segments: &mut Vec<Surveyed>,
) -> Result<(), Error> {
    let begins = |place: usize| match &readers[place].1 {
        Stand::Frame(frame) => Some(frame),
        _ => None,
    };
    let newest = (0..readers.len()).rfind(|place| begins(*place).is_some()).unwrap_or(0);
    let durable = begins(newest).map_or(0, |frame| frame.durable);
    // An older segment may also be torn, if it wasn't durable when the last segment began.
    let last =
        (0..=newest).rfind(|place| begins(*place).is_some_and(|frame| frame.first <= durable)).unwrap_or(0);
    for (place, (reader, stand)) in readers[..newest].iter().enumerate() {
        let Stand::Frame(frame) = stand else {
            return Err(lost_first_frame(reader, stand));
        };
        if place < last {
            segments.push(Surveyed { end_offset: reader.head.size, ..Surveyed::empty(reader, frame.first) });
        }
    }
    if let Stand::Frame(frame) = &readers[last].1 {
        chain.next = Some(frame.first);
        for place in 0..segments.len() {
            segments[place].end = segments.get(place + 1).map_or(frame.first, |behind| behind.first);
        }
    }
    Ok(())
}

/// Rereads a segment's frames up to its known end, for callers that need their contents. Returns the
/// segment's reader.
pub(crate) fn follow(
    segment: &Surveyed,
    chain: &mut Chain,
    mut each: impl FnMut(u64, &Frame),
) -> Result<SegmentReader, Error> {
    let mut reader = SegmentReader::open(&segment.path, segment.head.id)?;
    let mut at = segment::HEAD;
    while at < segment.end_offset
        && let Stand::Frame(frame) = reader.look(at)?
        && chain.takes(&frame)
    {
        chain.take(&frame);
        each(at, &frame);
        at += frame.size();
    }
    Ok(reader)
}

/// Whether no writer has opened the journal after the closing mark that ends at this offset of the first
/// reader. That saves searching the rest of the segments. A damaged opening mark may read as zeroes, but the
/// frames after its block don't.
fn is_unused_after(readers: &mut [(SegmentReader, Stand)], at: u64) -> Result<bool, Error> {
    let ((last, _), later) = readers.split_first_mut().expect("the chain ends in a segment");
    if !last.has_zeroes(at, UNUSED_BYTES)? {
        return Ok(false);
    }
    for (reader, _) in later {
        if !reader.has_zeroes(segment::HEAD, UNUSED_BYTES)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Describes a chain that ends before the events that were durable. `last` is the segment in which it ends.
fn lost_end(last: &mut SegmentReader, walk: &Walk, durable: Sequence) -> Error {
    let segment = |id| Name::Segment(id).within(last.path.directory());
    let id = last.head.id;
    let proof = format!("`{}` shows that the events below {durable} were durable", progress::NAME);
    if walk.chain.next.is_none() {
        // The segment was only prepared.
        return Error::damaged(&segment(id - 1), 0, format!("a segment ({proof})"), "no file");
    }
    let next = segment(id + 1);
    let found = match last.look(walk.at) {
        Ok(stand @ (Stand::Blank | Stand::End)) if !next.exists() => {
            format!("{}, and no file {}", describe(&stand), next.display())
        }
        Ok(stand) => describe(&stand),
        Err(error) => return error,
    };
    Error::damaged(
        &last.path,
        walk.at,
        format!("the frame of sequence {} ({proof})", walk.chain.next()),
        found,
    )
}

/// Returns the sequence from which on a journal must have all events, if that is known. Call this after
/// listing the segments, because retention raises it before it removes any.
pub(crate) fn find_oldest(directory: &Directory, journal: u64) -> Result<Option<Sequence>, Error> {
    let Some(recorded) = progress::find_oldest(directory, journal) else { return Ok(None) };
    // The retention of a release up to dd7a798a leaves only its marker.
    Ok(Some(recorded.max(Listing::of(directory)?.expired_sequence())))
}

/// Describes a journal that begins with this segment, although retention has kept the events from `oldest` on.
pub(crate) fn lost_start(first: &Surveyed, oldest: Sequence) -> Error {
    let missing = Name::Segment(first.head.id - 1).within(first.path.directory());
    let expected = format!("a segment (retention has kept the events from {oldest} to {})", first.first - 1);
    Error::damaged(&missing, 0, expected, "no file")
}

/// Fails if a directory without segments has had durable events.
pub(crate) fn check_never_written(directory: &Directory) -> Result<(), Error> {
    let Some(record) = progress::Record::find(directory).filter(|record| record.durable > 0) else {
        return Ok(());
    };
    let expected = format!(
        "a segment (`{}` shows that the events below {} were durable; without that file, a new journal begins)",
        progress::NAME,
        record.durable
    );
    Err(Error::damaged(directory.path(), 0, expected, "no file whose name ends with .segment"))
}

/// Classifies what follows the end of the chain: nothing, a torn tail, or damage.
fn end(
    readers: &mut [(SegmentReader, Stand)],
    last: usize,
    at: u64,
    chain: &Chain,
) -> Result<Option<Torn>, Error> {
    let ends = readers[last].0.path.to_path_buf();
    let stand = readers[last].0.look(at)?;
    let mut used = at;
    let mut segments = 0;
    for (place, (reader, first)) in readers.iter_mut().enumerate().skip(last) {
        let from = if place == last { at } else { segment::HEAD };
        // Such a frame proves that durable data is missing.
        let (survivor, behind) =
            reader.find(from, |frame| frame.epoch > chain.epoch || frame.durable > chain.next())?;
        if let Some(offset) = survivor {
            return Err(Error::Damaged(Box::new(Damage {
                path: ends,
                offset: at,
                expected: format!("the frame of sequence {}", chain.next()),
                found: describe(&stand),
                survivor: Some((reader.path.to_path_buf(), offset)),
            })));
        }
        if place == last {
            // A recycled file has old bytes after its last frame, even beyond a run of zeroes.
            used = match stand {
                _ if !reader.head.recycled => behind,
                Stand::Frame(frame) => at + frame.size(),
                Stand::Nothing(_) => at + 1,
                _ => at,
            };
        } else if matches!(first, Stand::Frame(_)) {
            segments += 1;
        }
    }
    Ok((used > at || segments > 0).then_some(Torn { path: ends, offset: at, bytes: used - at, segments }))
}

/// Describes what was found, for messages.
pub(crate) fn describe(stand: &Stand) -> String {
    match stand {
        Stand::End => "the end of the segment".to_owned(),
        Stand::Blank => "zeroes".to_owned(),
        Stand::Nothing(what) => (*what).to_owned(),
        Stand::Frame(frame) => format!("a frame of sequence {} and epoch {}", frame.first, frame.epoch),
    }
}

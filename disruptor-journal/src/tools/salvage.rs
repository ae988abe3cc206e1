//! Reads a journal's intact frames, on both sides of any damage.

use std::ops::{Range, RangeInclusive};
use std::path::Path;
use std::time::SystemTime;

use disruptor_runtime::Sequence;

use crate::error::Error;
use crate::format::frame::{Frame, split_event};
use crate::format::names::Name;
use crate::format::progress;
use crate::format::reader::{SegmentReader, Stand};
use crate::format::segment::{HEAD, SegmentHead};
use crate::recover::{self, Listing, index_file};
use crate::storage::{Directory, Entry};

/// Reads what is left of a journal that may be damaged. It changes nothing, and a writer may be running.
#[derive(Debug)]
pub struct Salvage {
    pub(super) directory: Directory,
    pub(super) journal: u64,
    /// The numbers of the segments that exist.
    pub(super) segments: Vec<u64>,
    durable: Sequence,
}

/// A place between two frames, or at either end of a segment's frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) segment: u64,
    pub(super) offset: u64,
}

/// A damaged part of a journal, between two intact frames or at one of its ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    pub(super) events: Range<Sequence>,
    pub(super) start: Place,
    /// The next intact frame.
    pub(super) end: Option<Place>,
    pub(super) epoch: u64,
}

impl Gap {
    /// The events that are lost, which may be none. At the journal's end, later ones may be lost, too.
    #[must_use]
    pub fn events(&self) -> Range<Sequence> {
        self.events.clone()
    }

    /// Whether no intact frame follows.
    #[must_use]
    pub fn is_at_end(&self) -> bool {
        self.end.is_none()
    }

    /// Makes the gap include all that follows it, so that a [patch](super::Patch) ends the journal there.
    #[must_use]
    pub fn extended_to_end(self) -> Self {
        Self { end: None, ..self }
    }
}

/// A segment whose intact frames are being read.
pub(super) struct Remains {
    pub(super) reader: SegmentReader,
    pub(super) is_head_intact: bool,
    /// Where the search for the next frame begins.
    pub(super) at: u64,
}

impl Remains {
    /// Returns the next intact frame with its offset.
    pub(super) fn next_frame(&mut self) -> Result<Option<(u64, Frame)>, Error> {
        let mut stand = self.reader.look(self.at)?;
        if !matches!(stand, Stand::Frame(_))
            && let (Some(offset), _) = self.reader.find(self.at, |_| true)?
        {
            (self.at, stand) = (offset, self.reader.look(offset)?);
        }
        let Stand::Frame(frame) = stand else { return Ok(None) };
        let offset = self.at;
        self.at += frame.size();
        Ok(Some((offset, frame)))
    }
}

impl Salvage {
    /// Opens the journal in this directory.
    ///
    /// # Errors
    /// [`Error::NoJournal`] if no file tells which journal this is; [`Error::Io`].
    pub fn open(directory: &Path) -> Result<Self, Error> {
        let directory = Directory::open(directory)?;
        let recorded = progress::Record::find(&directory);
        let listed = Listing::of(&directory)?.segments;
        let journal_of = |(id, path): &(u64, Entry)| Some(SegmentReader::open(path, *id).ok()?.head.journal);
        let Some(journal) = listed.iter().find_map(journal_of).or(recorded.map(|it| it.journal)) else {
            return Err(Error::NoJournal { path: directory.path().to_owned() });
        };
        let durable = recorded.filter(|it| it.journal == journal).map_or(0, |it| it.durable);
        Ok(Self { directory, journal, segments: listed.into_iter().map(|(id, _)| id).collect(), durable })
    }

    /// Returns the head for a segment that has none. Its file may have old bytes after its frames.
    pub(super) fn new_head(&self, id: u64) -> SegmentHead {
        SegmentHead { journal: self.journal, id, size: HEAD, made: SystemTime::now(), recycled: true }
    }

    pub(super) fn remains(&self, id: u64) -> Result<Option<Remains>, Error> {
        if self.segments.binary_search(&id).is_err() {
            return Ok(None);
        }
        let path = Name::Segment(id).within(&self.directory);
        let head = match SegmentReader::open(&path, id) {
            Err(error @ Error::Version { .. }) => return Err(error),
            opened => opened.ok().map(|reader| reader.head).filter(|head| head.journal == self.journal),
        };
        let reader = SegmentReader::open_damaged(&path, head.unwrap_or_else(|| self.new_head(id)))?;
        Ok(Some(Remains { reader, is_head_intact: head.is_some(), at: HEAD }))
    }

    /// Passes the events from `from` on to `take`, until it returns false or an event is lost. It gets none if
    /// the first one is lost.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Version`].
    pub fn read(&self, from: Sequence, mut take: impl FnMut(&[u8]) -> bool) -> Result<(), Error> {
        // Begin in the last segment whose first intact frame isn't after `from`.
        let mut start = 0;
        for &id in self.segments.iter().rev() {
            if let Some(mut remains) = self.remains(id)?
                && remains.next_frame()?.is_some_and(|(_, frame)| frame.first <= from)
            {
                start = id;
                break;
            }
        }
        let mut next = from;
        for id in self.ids_from(start) {
            let Some(mut remains) = self.remains(id)? else { continue };
            let index = index_file::read(&remains.reader.path, self.journal, id);
            remains.at = index.and_then(|index| index.at_or_before(next)).unwrap_or(HEAD);
            while let Some((offset, frame)) = remains.next_frame()? {
                if frame.first > next {
                    return Ok(());
                }
                let mut rest = remains.reader.body(offset, &frame)?;
                for sequence in frame.first..frame.end() {
                    let Some((event, behind)) = split_event(rest) else { return Ok(()) };
                    rest = behind;
                    if sequence == next {
                        next += 1;
                        if !take(event) {
                            return Ok(());
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Passes every intact event to `take`, with its sequence.
    ///
    /// # Errors
    /// The same as [`read`](Self::read).
    pub fn read_all(&self, mut take: impl FnMut(Sequence, &[u8])) -> Result<(), Error> {
        for id in self.ids_from(0) {
            let Some(mut remains) = self.remains(id)? else { continue };
            while let Some((offset, frame)) = remains.next_frame()? {
                let mut rest = remains.reader.body(offset, &frame)?;
                for sequence in frame.first..frame.end() {
                    let Some((event, behind)) = split_event(rest) else { break };
                    take(sequence, event);
                    rest = behind;
                }
            }
        }
        Ok(())
    }

    fn ids_from(&self, first: u64) -> RangeInclusive<u64> {
        let oldest = self.segments.first().copied().unwrap_or(1);
        first.max(oldest)..=self.segments.last().copied().unwrap_or(0)
    }

    /// Returns the first gap near this file, or else anywhere. The end counts as a gap if events or a segment's
    /// head are lost there.
    ///
    /// # Errors
    /// [`Error::Damaged`] if nothing tells where the journal began; [`Error::Io`], [`Error::Version`].
    pub fn find_gap(&self, near: &Path) -> Result<Option<Gap>, Error> {
        if let Some(gap) = self.find_first_gap()? {
            return Ok(Some(gap));
        }
        if let Some(Name::Segment(id)) = Name::of(near)
            && let Some(gap) = self.search(id.saturating_sub(1))?.filter(|gap| gap.start.segment > 0)
        {
            return Ok(Some(gap));
        }
        self.search(0)
    }

    /// Returns the gap before the first intact frame.
    fn find_first_gap(&self) -> Result<Option<Gap>, Error> {
        let lowest = self.segments.first().copied();
        let oldest =
            recover::find_oldest(&self.directory, self.journal)?.or((lowest == Some(1)).then_some(0));
        let mut first = None;
        for id in self.ids_from(0) {
            let Some(mut remains) = self.remains(id)? else { continue };
            if let Some((offset, frame)) = remains.next_frame()? {
                first = Some((Place { segment: id, offset }, frame, remains.is_head_intact));
                break;
            }
        }
        let begins_intact =
            first.is_some_and(|(place, ..)| Some(place.segment) == lowest && place.offset == HEAD);
        let oldest = match (oldest, first) {
            (Some(oldest), _) => oldest,
            (None, Some((_, frame, _))) if begins_intact => frame.first,
            (None, _) => return Err(Error::damaged(self.directory.path(), 0, "a first frame", "none")),
        };
        let end = first.map_or(self.durable.max(oldest), |(_, frame, _)| frame.first);
        let events = oldest.min(end)..end;
        if begins_intact && events.is_empty() && first.is_some_and(|(.., is_head_intact)| is_head_intact) {
            return Ok(None);
        }
        let segment = match lowest {
            Some(lowest) if begins_intact && !events.is_empty() => lowest - 1,
            Some(lowest) => lowest,
            // Segment 1 begins with sequence 0.
            None => 1 + u64::from(oldest > 0),
        };
        let epoch = first.map_or(1, |(_, frame, _)| frame.epoch);
        Ok(Some(Gap { events, start: Place { segment, offset: HEAD }, end: first.map(|it| it.0), epoch }))
    }

    /// Returns the first gap after the first intact frame from this segment on. Without such a frame, the gap
    /// begins in segment 0.
    fn search(&self, from: u64) -> Result<Option<Gap>, Error> {
        let mut gap = Gap { events: 0..0, start: Place { segment: 0, offset: HEAD }, end: None, epoch: 0 };
        let mut is_broken = false;
        for id in self.ids_from(from) {
            let Some(mut remains) = self.remains(id)? else {
                is_broken |= gap.start.segment > 0;
                continue;
            };
            if gap.start.segment == 0
                && !(remains.is_head_intact && matches!(remains.reader.look(HEAD)?, Stand::Frame(_)))
            {
                return Ok(Some(gap));
            }
            is_broken |= !remains.is_head_intact;
            while let Some((offset, frame)) = remains.next_frame()? {
                let (place, next) = (Place { segment: id, offset }, gap.events.start);
                // A recycled file can keep frames that a crash has torn off.
                if frame.epoch < gap.epoch || frame.first < next {
                    continue;
                }
                let is_adjacent = place == gap.start || offset == HEAD && id == gap.start.segment + 1;
                if gap.start.segment > 0 && (is_broken || !is_adjacent || frame.first > next) {
                    return Ok(Some(Gap { events: next..frame.first, end: Some(place), ..gap }));
                }
                gap.events = frame.end()..frame.end();
                gap.start = Place { segment: id, offset: remains.at };
                gap.epoch = frame.epoch;
            }
            is_broken |= remains.reader.has_bad_block;
        }
        gap.events.end = gap.events.end.max(self.durable);
        Ok((is_broken || !gap.events.is_empty()).then_some(gap))
    }
}

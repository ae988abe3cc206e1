//! Creates segments, as new files or from the files of removed segments.

pub(super) mod zeroes;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::SystemTime;

use disruptor_runtime::Sequence;

use self::zeroes::PIECE;
use crate::error::Error;
use crate::format::names::Name;
use crate::format::{frame, segment};
use crate::options::{Options, SyncPolicy};
use crate::os;
use crate::recover::Listing;
use crate::retention::Retention;
use crate::storage::{self, BLOCK, Direct, Directory, Entry};

/// A segment file that is open for writing frames.
#[derive(Clone, Debug)]
pub(crate) struct Segment {
    pub(crate) id: u64,
    pub(crate) file: Arc<File>,
    /// A second handle to the file for direct writes, if the file system supports them.
    pub(super) direct: Option<Arc<Direct>>,
    pub(crate) path: Entry,
    pub(crate) size: u64,
    /// Frames are written only before this block-aligned offset. Before frames can go beyond it, the helper
    /// thread must zero more of the file.
    pub(crate) filled: u64,
    /// Filling only allocates blocks. The file is new, so all of it reads as zeroes already.
    pub(super) fallocates: bool,
}

/// A segment whose file is closed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClosedSegment {
    id: u64,
    pub(crate) size: u64,
    filled: u64,
}

impl ClosedSegment {
    /// Returns how many bytes the disk must have free for a writer at this offset to make progress.
    pub(crate) fn needed_bytes(self, at: u64, has_next: bool, factory: &SegmentFactory) -> u64 {
        let for_next_piece = if self.filled.saturating_sub(at) >= factory.piece {
            0
        } else if self.filled < self.size {
            factory.piece.min(self.size - self.filled)
        } else if has_next {
            0
        } else {
            factory.piece.min(factory.size_after(self.size))
        };
        at.saturating_sub(self.filled) + for_next_piece
    }

    pub(crate) fn open(self, factory: &SegmentFactory) -> Result<Segment, Error> {
        let path = Name::Segment(self.id).within(&factory.directory);
        let opened = Segment::of(self.id, storage::open(&path)?, &path, self.size, factory.direct);
        Ok(Segment { filled: self.filled, ..opened })
    }
}

impl Segment {
    /// Returns what is needed to open the segment again.
    pub(crate) fn closed(&self) -> ClosedSegment {
        ClosedSegment { id: self.id, size: self.size, filled: self.filled }
    }

    /// Opens an existing segment.
    pub(crate) fn open(path: &Entry, head: &segment::SegmentHead, directly: bool) -> Result<Self, Error> {
        Ok(Self { filled: head.size, ..Self::of(head.id, storage::open(path)?, path, head.size, directly) })
    }

    /// Creates a segment from this open file, with no part zeroed yet.
    fn of(id: u64, file: File, path: &Entry, size: u64, directly: bool) -> Self {
        let direct = if directly { Direct::open(path).map(Arc::new) } else { None };
        Self { id, file: file.into(), direct, path: path.clone(), size, filled: 0, fallocates: false }
    }

    /// Opens an existing segment whose frames end at `end`. If the file has holes, nothing after the
    /// frames counts as zeroed. A file that has another name is left alone, because the writer continues in a
    /// new segment.
    pub(crate) fn open_filled(
        path: &Entry,
        head: &segment::SegmentHead,
        end: u64,
        directly: bool,
    ) -> Result<Self, Error> {
        let mut segment = Self::open(path, head, directly)?;
        let from = end.next_multiple_of(BLOCK as u64);
        if !storage::has_other_name(&segment.file)
            && from < segment.size
            && zeroes::has_holes(&segment.file, path, segment.size)?
        {
            segment.filled = from;
        }
        Ok(segment)
    }

    /// The number of bytes that are still to be zeroed.
    pub(super) fn unfilled(&self) -> u64 {
        self.size - self.filled
    }

    /// Zeroes the next piece of the file, which contains no frames yet.
    pub(super) fn fill_piece(&mut self, piece: u64) -> Result<(), Error> {
        let to = (self.filled + piece).min(self.size);
        if !self.allocate(to)? {
            zeroes::fill(self, self.filled..to)?;
        }
        self.filled = to;
        Ok(())
    }

    /// Allocates the file up to this offset. Returns false if it needs zeroes instead.
    fn allocate(&self, to: u64) -> Result<bool, Error> {
        Ok(self.fallocates && self.filled < to && storage::allocate(&self.file, &self.path, self.filled..to)?)
    }

    /// Writes bytes, directly where that is possible.
    pub(super) fn write(&self, what: &'static str, bytes: &[u8], at: u64) -> Result<(), Error> {
        storage::write_to(&self.file, self.direct.as_deref(), &self.path, what, bytes, at)
    }

    /// Reads the bytes from the start of the block up to this offset.
    pub(super) fn lead(&self, at: u64) -> Result<Vec<u8>, Error> {
        let mut lead = vec![0; at as usize % BLOCK];
        let from = at - lead.len() as u64;
        self.file.read_exact_at(&mut lead, from).map_err(Error::io("read", &self.path))?;
        Ok(lead)
    }
}

/// The size of a journal's first segment, unless `segment_size` is smaller.
pub(super) const FIRST_SEGMENT_BYTES: u64 = 256 << 10;

/// The size of the first segment with [`Options::start_small`].
const SMALL_SEGMENT_BYTES: u64 = 64 << 10;

/// The least that is zeroed at a time with [`Options::fill_disk_closely`].
const MIN_PIECE_BYTES: u64 = 64 << 10;

/// From this average size of a sync, writing zeroes takes the disk longer than writing metadata.
const BULK_SYNC_BYTES: u64 = 32 << 10;

/// Creates the segments of a journal: each is twice as large as the previous one, up to the maximum.
#[derive(Clone, Debug)]
pub(crate) struct SegmentFactory {
    pub(crate) directory: Directory,
    pub(crate) journal: u64,
    largest: u64,
    /// The size to which segments grow now. A segment is larger only if a frame needs that.
    pub(super) usual: u64,
    retention: Retention,
    /// See [`Options::leave_free`].
    leave_free: u64,
    /// See [`Journal::is_disk_nearly_full`](crate::Journal::is_disk_nearly_full).
    headroom: u64,
    uses_half_of_reserve: bool,
    /// How many bytes are zeroed at a time.
    pub(super) piece: u64,
    /// Every block is written and synced in advance, so that syncing frames doesn't have to write file
    /// metadata.
    pub(crate) filled: bool,
    /// Segments are written directly, where that is possible.
    pub(crate) direct: bool,
    starts_small: bool,
    /// See [`Options::fallocate_in_bulk`].
    may_fallocate: bool,
    fallocates: bool,
}

impl SegmentFactory {
    pub(crate) fn new(options: &Options, directory: &Directory, journal: u64) -> Self {
        let disk = options.fills_disk_closely.then(|| directory.space()).flatten();
        let piece = disk.map_or(PIECE, |(_, size)| (size / 256).clamp(MIN_PIECE_BYTES, PIECE));
        Self {
            piece: piece / BLOCK as u64 * BLOCK as u64,
            directory: directory.clone(),
            journal,
            largest: options.segment_size,
            usual: options.retention.segment_bytes(0).min(options.segment_size),
            retention: options.retention,
            leave_free: options.leave_free,
            headroom: if options.defers_retention { options.leave_free } else { 0 },
            uses_half_of_reserve: options.uses_half_of_reserve,
            // Direct writes and zero-filled segments only help when every batch is synced.
            filled: options.sync != SyncPolicy::None,
            direct: options.sync == SyncPolicy::Batch,
            starts_small: options.starts_small,
            may_fallocate: options.fallocates,
            fallocates: false,
        }
    }

    /// Adapts the size of new segments to a journal of `total` bytes.
    pub(crate) fn plan_for(&mut self, total: u64) {
        self.usual = self.retention.segment_bytes(total).min(self.largest);
    }

    /// Chooses how new segments are filled, after one has taken this many bytes and syncs.
    pub(super) fn plan_fill(&mut self, bytes: u64, syncs: u64) {
        self.fallocates = self.may_fallocate && self.direct && bytes >= syncs * BULK_SYNC_BYTES;
    }

    /// Whether the disk can take this many bytes, besides the space that should stay free.
    pub(crate) fn has_room(&self, bytes: u64) -> bool {
        let reserve = |size: u64| self.leave_free.min(size / 32) >> u8::from(self.uses_half_of_reserve);
        let is_enough = |(free, size): (u64, u64)| free.saturating_sub(reserve(size)) >= bytes;
        bytes == 0 || self.directory.space().is_none_or(is_enough)
    }

    /// Whether this many bytes would reach into the headroom.
    pub(crate) fn lacks_headroom(&self, bytes: u64) -> bool {
        let headroom = self.directory.space().map_or(0, |(_, size)| self.headroom.min(size / 4));
        !self.has_room(bytes + headroom)
    }

    /// Whether the disk has no room for another segment of the usual size.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.lacks_headroom(self.usual)
    }

    /// Fails like a full disk if this many bytes would use the space that should stay free.
    pub(super) fn check_room(&self, bytes: u64) -> Result<(), Error> {
        if self.leave_free == 0 || self.has_room(bytes) {
            return Ok(());
        }
        Err(Error::io("allocate space in", self.directory.path())(rustix::io::Errno::NOSPC.into()))
    }

    /// Whether the segment after `current` is created in advance.
    pub(super) fn prepares_after(&self, current: &Segment) -> bool {
        !self.starts_small || current.size >= FIRST_SEGMENT_BYTES.min(self.largest)
    }

    /// Makes the first segment of a journal that begins with this sequence.
    ///
    /// If that sequence is above 0, this is segment 2, because readers assume that segment 1 begins at 0.
    pub(crate) fn first(&self, first: Sequence) -> Result<Segment, Error> {
        let id = if first == 0 { 1 } else { 2 };
        let size = if self.starts_small { SMALL_SEGMENT_BYTES } else { FIRST_SEGMENT_BYTES };
        self.check_room(if self.filled { size } else { 0 })?;
        self.complete(id, size.min(self.largest))
    }

    /// Makes a whole segment from a new file.
    pub(super) fn complete(&self, id: u64, size: u64) -> Result<Segment, Error> {
        let mut draft = self.create(id, size)?;
        while draft.segment.unfilled() > 0 {
            draft.fill_piece(self.piece)?;
        }
        draft.finish(self)
    }

    /// Opens the segment that an earlier writer has prepared, unless it exceeds the current limits.
    pub(crate) fn prepared(
        &self,
        path: &Entry,
        head: &segment::SegmentHead,
    ) -> Result<Option<Segment>, Error> {
        (head.size <= self.largest && !self.retention.is_exceeded_by(head.size))
            .then(|| Segment::open_filled(path, head, segment::HEAD, self.direct))
            .transpose()
    }

    /// The size of the segment that follows one of this size.
    pub(super) fn size_after(&self, size: u64) -> u64 {
        (2 * size).min(self.usual)
    }

    /// Begins a segment of at least this size, from a recycled file or a new one.
    pub(super) fn begin(&self, id: u64, size: u64) -> Result<Draft, Error> {
        for (_, path) in Listing::of(&self.directory)?.spares {
            let file = storage::open(&path)?;
            let length = file.metadata().map_err(Error::io("look at", &path))?.len();
            let is_unused = || !storage::has_other_name(&file) && os::is_only_user(&file);
            let lacks_zeroes = self.filled && zeroes::has_holes(&file, &path, length)?;
            if (size..=self.usual).contains(&length) && !lacks_zeroes && is_unused() {
                let segment = Segment::of(id, file, &path, length, self.direct);
                return Ok(Draft { segment: Segment { filled: length, ..segment }, recycled: true });
            }
            // The file has holes or the wrong size, or a backup or a reader still relies on its contents.
            let _ = storage::remove(&path, "surplus");
        }
        self.create(id, size)
    }

    fn create(&self, id: u64, size: u64) -> Result<Draft, Error> {
        let path = Name::Unfinished.within(&self.directory);
        let segment = Segment::of(id, storage::create(&path, "segment")?, &path, size, self.direct);
        let filled = if self.filled { 0 } else { size };
        let draft =
            Draft { segment: Segment { filled, fallocates: self.fallocates, ..segment }, recycled: false };
        draft.segment.file.set_len(size).map_err(Error::io("lengthen", &path))?;
        Ok(draft)
    }
}

/// A segment that doesn't have its final name yet. Dropping it deletes the file, to free disk space for
/// events.
#[derive(Debug)]
pub(super) struct Draft {
    pub(super) segment: Segment,
    /// True if the file is recycled from another segment.
    recycled: bool,
}

impl Draft {
    /// Zeroes the next piece, unless the whole file is already zeroed. The last piece is synced together with
    /// the head.
    pub(super) fn fill_piece(&mut self, piece: u64) -> Result<(), Error> {
        let Segment { filled, size, .. } = self.segment;
        if size - filled > piece {
            return self.segment.fill_piece(piece);
        }
        if !self.segment.allocate(size)? {
            zeroes::write(&self.segment, filled..size)?;
        }
        self.segment.filled = size;
        Ok(())
    }

    /// Writes the head and gives the file its final name. When this returns, both are durable.
    pub(super) fn finish(self, factory: &SegmentFactory) -> Result<Segment, Error> {
        let Segment { id, size, path, file, .. } = &self.segment;
        let what = if self.recycled { "recycle" } else { "segment" };
        let (journal, made, recycled) = (factory.journal, SystemTime::now(), self.recycled);
        let mut bytes = segment::SegmentHead { journal, id: *id, size: *size, made, recycled }.to_bytes();
        // Zero the position of the first frame, so that a stale frame isn't mistaken for a current frame.
        bytes.resize(bytes.len() + frame::HEAD as usize, 0);
        storage::write_at(file, path, what, &bytes, 0)?;
        storage::sync(file, path, what)?;
        let placed = Name::Segment(*id).within(&factory.directory);
        storage::rename(path, &placed, what)?;
        Ok(Segment { path: placed, ..self.segment.clone() })
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // A finished segment has already been renamed.
        let _ = self.segment.path.remove();
    }
}

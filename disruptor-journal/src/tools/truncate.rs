//! Truncates a journal.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use disruptor_runtime::Sequence;

use super::remove_index;
use crate::error::{Damage, Error};
use crate::follow::end_followers;
use crate::format::names::Name;
use crate::format::segment::HEAD;
use crate::lock::WriterLock;
use crate::options::Check;
use crate::recover::{self, Chain, Listing};
use crate::storage::{self, Directory, Entry};

/// A planned truncation. Nothing changes before [`apply`](Self::apply); the journal is locked meanwhile.
///
/// The journal is cut at a frame boundary: the last boundary that is at or before the requested sequence, and
/// before any damage. The removed data is kept in files whose names end with `.cut`.
///
/// If the oldest segment's first frame is damaged, that would leave nothing. So only that segment is removed,
/// if the next one begins intact.
#[derive(Debug)]
pub struct Truncation {
    _lock: WriterLock,
    journal: u64,
    /// The sequence of the first event that stays.
    first: Sequence,
    /// The sequence after the last event that stays.
    end: Sequence,
    /// The end of the last frame that stays.
    path: Entry,
    id: u64,
    offset: u64,
    /// The id of the oldest segment, if its first frame is damaged.
    unreadable_oldest: Option<u64>,
    /// Later segments.
    behind: Vec<Entry>,
    snapshots: Vec<Entry>,
    /// The sequence after the last event that can be read now.
    readable: Sequence,
    damage: Option<Damage>,
}

/// What [`Truncation::apply`] has removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cut {
    /// The files that hold the removed part.
    pub kept: Vec<PathBuf>,
}

impl Truncation {
    /// Plans a truncation before `to`, or before the damage or the torn tail.
    ///
    /// # Errors
    /// [`Error::Locked`] if a writer has the journal open; [`Error::Gone`], [`Error::Beyond`] if there is no
    /// such sequence; [`Error`].
    pub fn plan(directory: &Path, to: Option<Sequence>) -> Result<Self, Error> {
        let directory = Directory::open(directory)?;
        let lock = WriterLock::take(&directory)?;
        let listing = Listing::of(&directory)?;
        let mut survey = recover::survey_up_to_damage(&directory, Check::All, &mut |_| {})?;
        let unreadable_oldest =
            recover::is_oldest_unreadable(&survey.segments).then(|| survey.segments.remove(0).head.id);
        let (first, readable) = (survey.segments[0].first, survey.chain.next());
        let to = to.unwrap_or(readable);
        if to < first {
            return Err(Error::Gone { wanted: to, first });
        }
        if to > readable {
            return Err(Error::Beyond { wanted: to, next: readable });
        }
        let mut chain = Chain::default();
        let mut cut = (0, HEAD, first);
        for (place, segment) in survey.segments.iter().enumerate() {
            recover::follow(segment, &mut chain, |at, frame| {
                if frame.end() <= to {
                    cut = (place, at + frame.size(), frame.end());
                }
            })?;
        }
        let (place, offset, end) = cut;
        let segment = &survey.segments[place];
        let id = segment.head.id;
        let behind = listing.segments.into_iter().filter(|(other, _)| *other > id).map(|(_, path)| path);
        let snapshots = listing.snapshots.into_iter().filter(|(sequence, _)| *sequence > end as u64);
        Ok(Self {
            _lock: lock,
            journal: survey.journal,
            first,
            end,
            path: segment.path.clone(),
            id,
            offset,
            unreadable_oldest,
            behind: behind.collect(),
            snapshots: snapshots.map(|(_, path)| path).collect(),
            readable,
            damage: survey.damage.map(|damage| *damage),
        })
    }

    /// The sequence with which the journal would begin.
    #[must_use]
    pub fn first_sequence(&self) -> Sequence {
        self.first
    }

    /// The sequence that the next event would have.
    #[must_use]
    pub fn end(&self) -> Sequence {
        self.end
    }

    /// The number of readable events that would be removed. If the journal is damaged, unreadable events
    /// after the damage are removed too.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.readable.abs_diff(self.end)
    }

    /// The first damage.
    #[must_use]
    pub fn damage(&self) -> Option<&Damage> {
        self.damage.as_ref()
    }

    /// File and offset of the new end.
    #[must_use]
    pub fn place(&self) -> (&Path, u64) {
        (&self.path, self.offset)
    }

    /// Truncates the journal. If this is interrupted, the journal may be unchanged, partly truncated, or
    /// damaged. In all these cases, truncate it again.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn apply(self) -> Result<Cut, Error> {
        // If no frame stays, nothing can show that the journal has got that far.
        let progress = if self.offset == HEAD { 0 } else { self.end };
        end_followers(self.path.directory(), self.journal, progress)?;
        let mut kept = Vec::new();
        let mut set_aside = |path: &Entry| {
            let cut = free_name(path);
            storage::rename(path, &cut, "truncate").map(|()| kept.push(cut.to_path_buf()))
        };
        // Start with the last file, so that an interruption leaves no gap.
        self.behind.iter().rev().chain(&self.snapshots).try_for_each(&mut set_aside)?;
        if let Some(id) = self.unreadable_oldest {
            remove_index(&self.path, id, "truncate")?;
            set_aside(&Name::Segment(id).within(self.path.directory()))?;
        }
        storage::unshare(&self.path)?;
        let file = storage::open(&self.path)?;
        let size = file.metadata().map_err(Error::io("look at", &self.path))?.len();
        let mut bytes = vec![0; (size - self.offset) as usize];
        file.read_exact_at(&mut bytes, self.offset).map_err(Error::io("read", &self.path))?;
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        if used > 0 {
            let cut = free_name(&self.path.beside(format!("{:020}.from-{}", self.id, self.offset)));
            let copy = storage::create(&cut, "truncate")?;
            storage::write_at(&copy, &cut, "copy", &bytes[..used], 0)?;
            copy.sync_all().map_err(Error::io("sync", &cut))?;
            storage::sync_directory(self.path.directory(), "truncate")?;
            kept.push(cut.to_path_buf());
            bytes.fill(0);
            storage::write_at(&file, &self.path, "truncate", &bytes[..used], self.offset)?;
            storage::sync(&file, &self.path, "truncate")?;
        }
        // The segment may have an index that refers to removed frames.
        remove_index(&self.path, self.id, "truncate")?;
        Ok(Cut { kept })
    }
}

/// Returns a free name that ends with `.cut`.
pub(super) fn free_name(path: &Entry) -> Entry {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut free = path.beside(format!("{name}.cut"));
    let mut number = 1;
    while free.exists() {
        free = path.beside(format!("{name}.{number}.cut"));
        number += 1;
    }
    free
}

//! Inspection of rings, for programs that run no stage.

use std::fmt;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use disruptor_runtime::processes::{self, Notes, Outline};
use disruptor_runtime::{Sequence, Snapshot, StateSnapshot};

use crate::declaration::stages;
use crate::error::{Error, Missing, Owner, Status};
use crate::front::Kind;
use crate::options::{DEFAULT_DIRECTORY, Options};
use crate::segment::{PREFIX, Segment, names};

/// Inspects a ring from outside: which processes use it, the positions of its stages, and whether it can be
/// removed.
///
/// ```no_run
/// use std::time::Duration;
/// use disruptor_ipc::Ring;
///
/// let ring = Ring::open("orders")?;
/// ring.wait_ready(Duration::from_secs(5))?;
/// println!("{}", ring.snapshot());
/// # Ok::<(), disruptor_ipc::Error>(())
/// ```
#[derive(Debug)]
pub struct Ring {
    segment: Segment,
    memory: Memory,
}

/// The pipeline's memory, mapped read-only.
struct Memory(memmap2::MmapRaw);

impl Ring {
    /// Opens the ring with this name.
    pub fn open(ring: impl Into<Options>) -> Result<Self, Error> {
        let Options { name, folder, .. } = ring.into();
        match Segment::open(&folder, &name, Kind::Ring)? {
            Some(segment) => Self::of(segment),
            None => Err(Error::NoRing { ring: name }),
        }
    }

    pub(crate) fn of(segment: Segment) -> Result<Self, Error> {
        let front = &segment.front;
        let words = stages(front.text()).try_fold(0_usize, |words, (_, workers)| words.checked_add(workers));
        let seats = front.seats().len() - 1;
        if words != Some(seats) || !processes::has_stages(&front.header().layout, seats) {
            return Err(segment.damaged());
        }
        let memory = segment.map_to_read().map_err(|source| segment.refused("map its file", source))?;
        Ok(Self { segment, memory: Memory(memory) })
    }

    pub(crate) fn into_segment(self) -> Segment {
        self.segment
    }

    pub(crate) fn segment(&self) -> &Segment {
        &self.segment
    }

    /// Returns the names of all rings in `/dev/shm`, in order.
    pub fn list() -> std::io::Result<Vec<String>> {
        Self::list_in(DEFAULT_DIRECTORY)
    }

    /// Returns the names of all rings in this directory, in order.
    pub fn list_in(folder: impl AsRef<Path>) -> std::io::Result<Vec<String>> {
        names(folder.as_ref(), PREFIX)
    }

    /// The ring's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.segment.name
    }

    /// The declaration that the ring was created for: the ring, the stages, and the fields of an event.
    #[must_use]
    pub fn declaration(&self) -> &str {
        self.segment.front.text()
    }

    /// Returns each stage's position and counters. This costs the stages nothing.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        let (front, header) = (&self.segment.front, self.segment.front.header());
        // The Acquire load pairs with `Segment::tell`, though the state orders no data that is read here.
        let outline = Outline {
            pipeline: self.segment.name.clone(),
            slots: header.slots,
            stages: stages(front.text()).map(|(stage, workers)| (stage.to_owned(), workers)).collect(),
            failure: front.failure().map(|(failure, _)| failure),
            closing: header.state.load(Ordering::Acquire) != 0,
            dropped: Notes::new(front.notes()).dropped().unwrap_or(0),
        };
        // SAFETY: `of` has checked that the memory contains the progress words of these stages.
        unsafe {
            processes::snapshot(self.memory.0.as_ptr().add(header.front_bytes), &header.layout, outline)
        }
    }

    /// Returns the position of the stage with this progress word, and whether it has ended.
    pub(crate) fn position(&self, word: usize) -> (Sequence, bool) {
        let header = self.segment.front.header();
        // SAFETY: as in `snapshot`. Each stage has a progress word.
        unsafe { processes::stage(self.memory.0.as_ptr().add(header.front_bytes), &header.layout, word) }
    }

    /// Whether the ring's file was removed before its stream ended. Processes that already use the ring keep
    /// running, but new or restarted processes can't attach.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        // Check the name first. The last stage ends before it removes the file, so the opposite order could
        // mistake a normal end for a removal.
        !self.segment.has_name() && !self.has_ended()
    }

    /// Removes the ring's file even if processes use the ring: see [`Options::replace`].
    #[doc(hidden)]
    pub fn unlink(self) {
        self.segment.unlink();
    }

    /// Returns the producer's process, followed by each stage's process.
    #[must_use]
    pub fn owners(&self) -> Vec<Owner> {
        (0..self.segment.front.seats().len()).map(|seat| self.segment.owner(seat)).collect()
    }

    /// Waits until every required stage is running in some process. A stage is required unless it is skipped
    /// or has ended. Call this before you publish the first event, so that no event has to wait for a missing
    /// stage.
    ///
    /// # Errors
    /// [`Error::NotReady`] with the missing stages on timeout; [`Error::Removed`].
    pub fn wait_ready(&self, limit: Duration) -> Result<(), Error> {
        self.wait_for_owners(limit, |word, owner| owner.status != Status::Skipped && !self.position(word).1)
    }

    /// Waits until each of these stages is running in some process. Events for the other stages stay in the
    /// ring.
    ///
    /// # Errors
    /// [`Error::NotReady`] with the missing stages on timeout; [`Error::NoStage`] for an unknown name.
    pub fn wait_ready_for(&self, required: &[&str], limit: Duration) -> Result<(), Error> {
        let known: Vec<_> = stages(self.declaration()).map(|(stage, _)| stage.to_owned()).collect();
        if let Some(stage) = required.iter().find(|stage| !known.iter().any(|known| known == *stage)) {
            return Err(Error::NoStage { stage: (*stage).to_owned(), known });
        }
        self.wait_for_owners(limit, |word, _| required.contains(&self.segment.stage(word).0))
    }

    /// Waits until each required stage has a live process. `is_required` gets a progress word and its owner.
    fn wait_for_owners(
        &self,
        limit: Duration,
        is_required: impl Fn(usize, &Owner) -> bool,
    ) -> Result<(), Error> {
        let begun = Instant::now();
        loop {
            let news = &self.segment.front.header().news;
            let seen = news.count();
            let owners = self.owners().into_iter().skip(1).enumerate();
            let absent = owners.filter(|(word, owner)| !owner.status.is_alive() && is_required(*word, owner));
            let missing: Vec<_> = absent
                .map(|(_, Owner { stage, pid, .. })| Missing { stage: stage.unwrap_or_default(), pid })
                .collect();
            if missing.is_empty() {
                return Ok(());
            }
            if self.is_removed() {
                return Err(Error::Removed { ring: self.segment.name.clone() });
            }
            let left = limit.saturating_sub(begun.elapsed());
            if left.is_zero() {
                return Err(Error::NotReady { ring: self.segment.name.clone(), waited: limit, missing });
            }
            news.sleep(seen, Some(left.min(crate::watch::LIVENESS_CHECK_INTERVAL)));
        }
    }

    /// Removes the ring if no process runs its producer or any of its stages. Unhandled events are lost.
    ///
    /// # Errors
    /// [`Error::Owned`] if a process still runs the producer or a stage.
    pub fn remove(self) -> Result<(), Error> {
        self.segment.unlink_if_unused()
    }

    /// Returns the first stage that has unhandled events, and their number.
    pub(crate) fn unhandled(&self) -> Option<(String, usize)> {
        let stages = self.snapshot().stages;
        stages.into_iter().find(|stage| stage.backlog > 0).map(|stage| (stage.stage, stage.backlog))
    }

    /// True if the ring is no longer in use: its stream is closed, no stage has unhandled events, and no
    /// other process owns a part of it. Unlike `has_ended`, this doesn't require stages that never attached
    /// to have ended.
    pub(crate) fn is_left(&self) -> bool {
        self.snapshot().state != StateSnapshot::Running
            && self.unhandled().is_none()
            && !self.others().any(|owner| owner.status.is_alive())
    }

    /// Returns the owners of the ring's parts, except for the parts that this handle holds.
    pub(crate) fn others(&self) -> impl Iterator<Item = Owner> {
        let seats = 0..self.segment.front.seats().len();
        seats.filter(|seat| !self.segment.has(*seat)).map(|seat| self.segment.owner(seat))
    }

    /// True if every stage has ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.snapshot().stages.iter().all(|stage| stage.ended)
    }
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Memory").finish_non_exhaustive()
    }
}

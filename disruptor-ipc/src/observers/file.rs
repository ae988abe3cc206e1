//! Inspection of taps, for programs that neither write nor read their events.

use std::fmt;
use std::path::Path;

use disruptor_runtime::Sequence;
use memmap2::MmapRaw;

use super::memory::Head;
use crate::error::{Error, Owner};
use crate::front::Kind;
use crate::options::{DEFAULT_DIRECTORY, Options};
use crate::segment::{PRODUCER, Segment, TAP_PREFIX, names};

/// Inspects a [`Tap`](crate::Tap) from outside: which process owns it, which observers block it, and whether
/// it can be removed.
pub struct TapFile {
    segment: Segment,
    memory: MmapRaw,
}

/// An observer that the tap waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// Its process.
    pub process: Owner,
    /// The number of copied events that the observer has read.
    pub next: Sequence,
}

impl TapFile {
    /// Opens the tap with this name.
    ///
    /// # Errors
    /// [`Error::NoRing`] if there is no such tap, among other errors.
    pub fn open(tap: impl Into<Options>) -> Result<Self, Error> {
        let Options { name, folder, .. } = tap.into();
        let Some(segment) = Segment::open(&folder, &name, Kind::Tap)? else {
            return Err(Error::NoRing { ring: name });
        };
        let memory = segment.map_to_read().map_err(|source| segment.refused("map its file", source))?;
        if memory.len() < segment.front.header().front_bytes + size_of::<Head>() {
            return Err(segment.damaged());
        }
        Ok(Self { segment, memory })
    }

    /// Returns the names of all taps in `/dev/shm`, in order.
    pub fn list() -> std::io::Result<Vec<String>> {
        Self::list_in(DEFAULT_DIRECTORY)
    }

    /// Returns the names of all taps in this directory, in order.
    pub fn list_in(folder: impl AsRef<Path>) -> std::io::Result<Vec<String>> {
        names(folder.as_ref(), TAP_PREFIX)
    }

    /// The tap's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.segment.name
    }

    /// Returns the process that owns the tap.
    #[must_use]
    pub fn owner(&self) -> Owner {
        Owner { stage: Some("tap".to_owned()), ..self.segment.owner(PRODUCER) }
    }

    /// How many events the tap has copied.
    #[must_use]
    pub fn copied(&self) -> Sequence {
        self.head().words.cursor()
    }

    /// Returns the observers that the pipeline waits for. The tap doesn't track other observers.
    #[must_use]
    pub fn holders(&self) -> Vec<Holder> {
        let held =
            self.head().seats.iter().enumerate().filter_map(|(index, seat)| Some((index, seat.next()?)));
        held.map(|(index, next)| {
            let stage = Some(format!("observer[{index}]"));
            Holder { process: Owner { stage, ..self.segment.owner(index + 1) }, next }
        })
        .collect()
    }

    /// Removes the tap if its process is gone. Observers that are still reading it keep access to its events.
    ///
    /// # Errors
    /// [`Error::Owned`] if a live process owns the tap.
    pub fn remove(self) -> Result<(), Error> {
        let owner = self.owner();
        if owner.status.is_alive() {
            return Err(Error::Owned { ring: self.segment.name.clone(), owner });
        }
        self.segment.unlink();
        Ok(())
    }

    fn head(&self) -> &Head {
        // SAFETY: the memory has room for the head, which consists of atomics and follows the front.
        unsafe { &*self.memory.as_ptr().add(self.segment.front.header().front_bytes).cast() }
    }
}

impl fmt::Debug for TapFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TapFile").field("segment", &self.segment).finish_non_exhaustive()
    }
}

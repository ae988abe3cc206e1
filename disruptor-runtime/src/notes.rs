//! Shared metadata that the processes of a pipeline record next to its memory: how many events were dropped,
//! how the producer and each stage run, and which cores were chosen for them.
//!
//! It holds the number of dropped events and the producer's `Role`, plus a `Role` and a core for each
//! progress word, and then the number of replayed events. Zero means that nothing is recorded. A process
//! records roles and cores only while no other process has the segment open, so these operations need no
//! memory ordering.

use std::fmt;

use crate::Sequence;
use crate::memory::AnyMemory;
use crate::sync::{Ordering, Tally};
use crate::wait::Wake;

/// How the producer or a stage runs. All processes must agree on each role, because a thread decides from the
/// roles of its waiters whether to send wake-ups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// On its own thread, with a wait strategy that needs this kind of wake-up.
    Thread(Wake),
    /// On the thread of another stage.
    Fused,
    /// As a poller. The flag is true for `poll: release`.
    Poller(Wake, bool),
}

impl Role {
    /// Returns all roles. A ring stores a role as its index in this list, so add new roles at the end.
    fn all() -> impl Iterator<Item = Self> {
        let waits = [Wake::Never, Wake::Dozing, Wake::Lite, Wake::Fenced].into_iter();
        let waiting =
            waits.flat_map(|wake| [Self::Thread(wake), Self::Poller(wake, false), Self::Poller(wake, true)]);
        [Self::Fused].into_iter().chain(waiting)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, wake) = match self {
            Self::Thread(wake) => ("a thread", wake),
            Self::Fused => return f.write_str("on the thread of another stage"),
            Self::Poller(wake, true) => ("a poller with `release`", wake),
            Self::Poller(wake, false) => ("a poller with `end`", wake),
        };
        let waits = match wake {
            Wake::Never => "never blocks",
            Wake::Dozing => "blocks after a long idle time",
            Wake::Lite => "blocks like `LiteBlocking`",
            Wake::Fenced => "blocks",
        };
        write!(f, "{what} whose wait {waits}")
    }
}

/// The metadata that the processes of a pipeline share. A single-process pipeline has none: writes do
/// nothing, and reads find nothing.
#[derive(Clone, Copy, Debug)]
pub struct Notes<'a>(&'a [Tally]);

impl<'a> Notes<'a> {
    /// Returns how many words the notes take for this number of progress words.
    #[must_use]
    pub const fn words(stages: usize) -> usize {
        3 + 2 * stages
    }

    /// Wraps these words. In a ring of an older format, there are fewer than [`words`](Self::words) returns.
    #[must_use]
    pub fn new(words: &'a [Tally]) -> Self {
        Self(words)
    }

    pub(crate) fn of(memory: &'a dyn AnyMemory) -> Self {
        Self(memory.segment().map_or(&[], |segment| segment.notes()))
    }

    /// Returns how many events the producers of all processes have dropped.
    #[must_use]
    pub fn dropped(self) -> Option<u64> {
        self.get(0)
    }

    pub(crate) fn add_dropped(self, events: usize) {
        if let Some(dropped) = self.0.first() {
            dropped.fetch_add(events as u64, Ordering::Relaxed);
        }
    }

    /// Returns the role of the stage with this word, or the producer's role for `None`.
    pub(crate) fn role(self, word: Option<usize>) -> Option<Role> {
        Role::all().nth(self.get(role_at(word))?.checked_sub(1)? as usize)
    }

    pub(crate) fn set_role(self, word: Option<usize>, role: Role) {
        let position = Role::all().position(|known| known == role).expect("the list has all roles");
        self.set(role_at(word), position as u64 + 1);
    }

    /// Returns the core that `cores: auto` chose for the thread with this word. The result is `Some(None)` if
    /// the thread was left unpinned, and `None` if no choice is recorded.
    pub(crate) fn core(self, word: usize) -> Option<Option<usize>> {
        let noted = self.get(role_at(Some(word)) + 1)?.checked_sub(1)?;
        Some((noted as usize).checked_sub(1))
    }

    pub(crate) fn set_core(self, word: usize, core: Option<usize>) {
        self.set(role_at(Some(word)) + 1, core.map_or(1, |core| core as u64 + 2));
    }

    /// Returns how many of the first events are replayed ones, if the ring is shared and records that.
    pub(crate) fn replayed(memory: &dyn AnyMemory) -> Option<Sequence> {
        // Relaxed: an event is counted before it is published, and its readers have acquired the publication.
        Some(replayed_word(memory)?.load(Ordering::Relaxed) as Sequence)
    }

    /// Only the owner of the next sequence may call this, or a process that takes the producer over.
    pub(crate) fn set_replayed(memory: &dyn AnyMemory, count: Sequence) {
        if let Some(word) = replayed_word(memory) {
            word.store(count as u64, Ordering::Relaxed);
        }
    }

    fn get(self, index: usize) -> Option<u64> {
        // Relaxed: the locks of the ring's file order it after `set`.
        self.0.get(index).map(|word| word.load(Ordering::Relaxed))
    }

    fn set(self, index: usize, value: u64) {
        // Relaxed: no other process has the segment.
        if let Some(word) = self.0.get(index) {
            word.store(value, Ordering::Relaxed);
        }
    }
}

fn replayed_word(memory: &dyn AnyMemory) -> Option<&Tally> {
    // All other notes come in pairs.
    memory.segment()?.notes().as_chunks::<2>().1.first()
}

fn role_at(word: Option<usize>) -> usize {
    word.map_or(1, |word| 2 + 2 * word)
}

/// Returns how many events were offered and dropped, in all processes.
pub(crate) fn dropped(memory: &dyn AnyMemory) -> u64 {
    Notes::of(memory).dropped().unwrap_or_else(|| memory.control().dropped())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_are_read_as_they_were_written() {
        let words: Vec<_> = (0..Notes::words(2)).map(|_| Tally::new(0)).collect();
        let notes = Notes::new(&words);
        assert_eq!((notes.dropped(), notes.role(Some(1)), notes.core(1)), (Some(0), None, None));
        notes.set_core(0, None);
        notes.set_core(1, Some(0));
        notes.add_dropped(3);
        for role in Role::all() {
            for word in [None, Some(0), Some(1)] {
                notes.set_role(word, role);
                assert_eq!(notes.role(word), Some(role));
            }
        }
        assert_eq!((notes.dropped(), notes.core(0), notes.core(1)), (Some(3), Some(None), Some(Some(0))));
    }
}

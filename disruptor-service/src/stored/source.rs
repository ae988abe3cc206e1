//! Reads a service's log and its notes, wherever they are.

use std::ops::Range;

use disruptor_engine::{ConsumeError, Error, Event, Start, Stream};
use disruptor_journal::Sequence;

use super::effect_names::{self, EFFECT_PREFIX};
use super::entry::Entry;
use crate::base::failure::Failure;

/// A service's log: an open stream, a directory, or the log of a simulation.
pub(crate) trait Source {
    fn note(&self, name: &str) -> Result<Option<Vec<u8>>, Error>;

    /// Returns the sequences that the log has.
    fn sequences(&self) -> Result<Range<Sequence>, Failure>;

    /// Returns the names and the values of the effects' positions.
    fn effect_positions(&self) -> Result<Vec<(String, Sequence)>, Failure>;

    /// Returns the sequence of the first entry, at or after `from`, for which `meets` is true.
    fn find(
        &self,
        from: Sequence,
        meets: impl FnMut(Sequence, Entry<'_>) -> bool,
    ) -> Result<Option<Sequence>, Failure>;

    /// Returns the ids of the leader's effects. The leader lists them, one on each line, in a note: a named
    /// value that is stored with the log. Returns `None` if that note doesn't exist.
    fn listed_effects(&self) -> Result<Option<Vec<String>>, Error> {
        let note = self.note(effect_names::NOTE)?;
        Ok(note.map(|note| String::from_utf8_lossy(&note).lines().map(str::to_owned).collect()))
    }

    /// Lists the effects that have calls left to handle. Each item has the name under which the effect stores
    /// its position in the log, and the sequence of the effect's first unhandled call.
    fn pending_effects(&self) -> Result<Vec<(String, Sequence)>, Failure> {
        let end = self.sequences()?.end;
        let mut pending = Vec::new();
        for (name, position) in self.effect_positions()? {
            // The log also has entries that aren't calls, such as hashes. So an effect that is behind the
            // log's end may still have no call left.
            if position < end
                && let Some(call) = self.find(position, |_, entry| matches!(entry, Entry::Call { .. }))?
            {
                pending.push((name, call));
            }
        }
        Ok(pending)
    }
}

impl Source for Stream {
    fn note(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        Stream::note(self, name)
    }

    fn sequences(&self) -> Result<Range<Sequence>, Failure> {
        Ok(self.first_sequence().map_err(Failure::storage)?..self.next_sequence())
    }

    fn effect_positions(&self) -> Result<Vec<(String, Sequence)>, Failure> {
        let consumers = self.consumers().into_iter();
        let effects = consumers.filter(|consumer| consumer.name.starts_with(EFFECT_PREFIX));
        Ok(effects.map(|effect| (effect.name, effect.position)).collect())
    }

    fn find(
        &self,
        from: Sequence,
        mut meets: impl FnMut(Sequence, Entry<'_>) -> bool,
    ) -> Result<Option<Sequence>, Failure> {
        find_retained(self, from, |event| Entry::decode(event).is_some_and(|it| meets(event.sequence, it)))
            .map_err(Failure::storage)
    }
}

/// Returns the sequence of the first retained event, at or after `from`, for which `meets` is true.
pub(super) fn find_retained(
    stream: &Stream,
    from: Sequence,
    mut meets: impl FnMut(&Event<'_>) -> bool,
) -> Result<Option<Sequence>, ConsumeError> {
    let mut start = from.max(stream.first_sequence()?);
    let mut events = stream.consumer(Start::At(start));
    loop {
        match events.try_next() {
            Ok(Some(event)) if meets(&event) => return Ok(Some(event.sequence)),
            Ok(Some(_)) => {}
            Ok(None) => return Ok(None),
            // Retention has its own thread, and runs as soon as a stream opens: during a recovery.
            Err(ConsumeError::Gone { wanted, first }) if wanted == start && first > start => {
                start = first;
                events.seek(Start::At(start))?;
            }
            Err(error) => return Err(error),
        }
    }
}

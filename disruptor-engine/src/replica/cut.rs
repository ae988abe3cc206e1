//! Truncates the tail of a stream.
//!
//! A crash may interrupt a cut at any step, and the cut is then repeated. So everything that refers to the
//! removed events is rolled back before the journal is truncated: a consumer that is behind its events only
//! gets some of them again, whereas one that is ahead would skip the events that take their place.

use std::ops::Range;
use std::path::Path;

use disruptor_journal::tools::Truncation;
use disruptor_runtime::Sequence;

use crate::registry::{Consumers, Named};
use crate::stream::timer::Timers;
use crate::stream::{append_event, open_journal};
use crate::{ConsumeError, Error, Options, files, history};

/// Removes the events starting at `to`, because another machine has assigned their sequences to other events.
/// The stream must be closed. The journal saves the removed data in files whose names end with `.cut`.
///
/// # Errors
/// Returns [`ConsumeError::Gone`] if retention has removed the event `to`, and [`ConsumeError::Stream`] if
/// the stream is open or can't be written. An interrupted cut can be repeated.
pub fn cut(directory: &Path, options: &Options, to: Sequence) -> Result<(), ConsumeError> {
    let directory = std::path::absolute(directory).map_err(Error::io("find", directory))?;
    let journal = directory.join("journal");
    let first = disruptor_journal::Reader::open(&journal)?.first_sequence();
    // The plan checks `to`, and locks the journal. Make it first, so that a refused cut changes nothing.
    let plan = Truncation::plan(&journal, Some(to))?;
    let findings = Default::default();
    let consumers = Consumers::open(&directory, options.order.as_deref(), options.memory.clone(), findings)?;
    for named in consumers.all() {
        cut_consumer(&consumers, &named, first..to)?;
    }
    Timers::open(&directory)?.roll_back_and_save(to)?;
    files::crash_point("cut.positions");
    cut_journal(&directory, options, plan, to)
}

/// Rolls a consumer, a note or a consumer group back to the `remaining` events.
fn cut_consumer(consumers: &Consumers, named: &Named, remaining: Range<Sequence>) -> Result<(), Error> {
    if !named.is_part_of_group() {
        // For a note that was saved after a removed event, this sets the note's value aside. That is fine,
        // because the leader has its own value.
        return named.cut(remaining);
    }
    // A group is ahead if its position or its saved state includes removed events.
    if history::is_ahead(consumers, named, remaining.end) {
        return history::roll_back(consumers, named, remaining);
    }
    // Leave any other group unchanged. The leader sends only the changes to a group's state, so this copy
    // must stay identical to the leader's. Leases on removed events may remain, but the leader limits them.
    Ok(())
}

/// Removes the events starting at `to` from the journal of the stream in this directory.
fn cut_journal(
    directory: &Path,
    options: &Options,
    plan: Truncation,
    to: Sequence,
) -> Result<(), ConsumeError> {
    let path = directory.join("journal");
    // The journal can be truncated only at a batch boundary. If `to` lies inside a batch, copy that batch's
    // events before `to`, and append them again after the truncation.
    let kept = if plan.end() < to { read_events(&path, plan.end()..to)? } else { Vec::new() };
    plan.apply()?;
    files::crash_point("cut.journal");
    append_together(directory, options, &kept)
}

/// Returns copies of the stored events in this range.
fn read_events(journal: &Path, range: Range<Sequence>) -> Result<Vec<Vec<u8>>, ConsumeError> {
    let mut events = Vec::new();
    let mut replay = disruptor_journal::Reader::open(journal)?.replay(range.start)?;
    while replay.next_sequence() < range.end
        && let Some(event) = replay.next_event()?
    {
        events.push(event.bytes.to_vec());
    }
    Ok(events)
}

/// Appends stored events to the journal of the stream in this directory, so that a crash keeps all of them or
/// none. The events may include a conditional append, which a crash must not split.
fn append_together(directory: &Path, options: &Options, events: &[Vec<u8>]) -> Result<(), ConsumeError> {
    let mut journal = open_journal(options, directory)?;
    for (index, event) in events.iter().enumerate() {
        let is_last = index + 1 == events.len();
        let is_joined_to_next = !is_last;
        append_event(&mut journal, event, is_joined_to_next, is_last)?;
    }
    journal.close()?;
    Ok(())
}

//! Truncates the tail of a stream.
//!
//! A crash may interrupt a cut at any step, and the cut is then repeated. So everything that refers to the
//! removed events is rolled back before the journal is truncated: a consumer that is behind its events only
//! gets some of them again, whereas one that is ahead would skip the events that take their place.

use std::path::Path;

use disruptor_journal::tools::Truncation;
use disruptor_runtime::Sequence;

use crate::registry::Consumers;
use crate::stream::timer::Timers;
use crate::stream::{append_event, open_journal};
use crate::{ConsumeError, Error, Options, files, history};

/// Removes the events starting at `to`, because another machine has assigned their sequences to other events.
/// The stream must be closed. The journal saves the removed data in files whose names end with `.cut`.
///
/// # Errors
/// Returns [`ConsumeError::Gone`] if retention has removed that event, and [`ConsumeError::Stream`] if the
/// stream is open or can't be written. An interrupted cut can be repeated.
pub fn cut(directory: &Path, options: &Options, to: Sequence) -> Result<(), ConsumeError> {
    let directory = std::path::absolute(directory).map_err(Error::io("find", directory))?;
    let path = directory.join("journal");
    let first = disruptor_journal::Reader::open(&path)?.first_sequence();
    let consumers =
        Consumers::open(&directory, options.order.as_deref(), options.memory.clone(), Default::default())?;
    for named in consumers.all() {
        // A note that is ahead is moved aside, because the leader has its own. A group is changed only if it
        // is ahead: the leader seals it, and the leader's changes apply only to the leader's exact state.
        let is_in_group = named.is_group() || named.is_changes();
        if !is_in_group {
            named.cut(first..to)?;
        } else if history::is_ahead(&consumers, &named, to) {
            history::roll_back(&consumers, &named, first..to)?;
        }
    }
    Timers::open(&directory)?.cut(to)?;
    files::point("cut.positions");
    cut_journal(&directory, options, to)
}

/// Removes the events starting at `to` from the journal of the stream in this directory.
fn cut_journal(directory: &Path, options: &Options, to: Sequence) -> Result<(), ConsumeError> {
    let path = directory.join("journal");
    let plan = Truncation::plan(&path, Some(to))?;
    // The journal can be truncated only at a batch boundary. If `to` lies inside a batch, copy that batch's
    // events before `to`, and append them again after the truncation.
    let mut kept = Vec::new();
    if plan.end() < to {
        let mut replay = disruptor_journal::Reader::open(&path)?.replay(plan.end())?;
        while replay.next_sequence() < to
            && let Some(event) = replay.next_event()?
        {
            kept.push(event.bytes.to_vec());
        }
    }
    plan.apply()?;
    files::point("cut.journal");
    let mut journal = open_journal(options, directory)?;
    for (index, event) in kept.iter().enumerate() {
        let is_last = index + 1 == kept.len();
        // The events share a frame again, because they may include a conditional append.
        let is_joined = !is_last;
        append_event(&mut journal, event, is_joined, is_last)?;
    }
    journal.close()?;
    Ok(())
}

//! Opens a stream's journal with the stream's options, and appends stored events to it.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use disruptor_journal::{Encoder, Journal, Suspended};

use crate::{Error, Event, Options};

pub(crate) fn open_journal(options: &Options, directory: &Path) -> Result<Journal, Error> {
    Ok(journal_options(options).open(directory.join("journal"))?)
}

/// Opens the journal without a writer. An existing journal opens this way even if the disk is full.
pub(super) fn open_suspended(options: &Options, directory: &Path) -> Result<Suspended, Error> {
    Ok(journal_options(options).open_suspended(directory.join("journal"))?)
}

/// Translates a stream's options into its journal's options.
pub(super) fn journal_options(options: &Options) -> disruptor_journal::Options {
    disruptor_journal::Options::new()
        // A stream that can go idle may be one of thousands.
        .start_small(options.idle_policy().is_some())
        .segment_size(options.segment_size)
        .first_sequence(options.first_sequence)
        .retention(options.retention)
        .defer_retention(options.shares_retention)
        .keep_at_most(options.keep_at_most)
        // A nested stream, which holds dead letters, may use the space that the enclosing stream leaves free.
        .leave_free(if options.is_nested { 0 } else { options.leave_free })
        .use_half_of_reserve(options.uses_half_of_reserve)
        // A replica may later need the space that `leave_free` reserves. On a small disk, the usual
        // allocation step of 4 MiB is larger than that whole reserve. So a standby takes smaller steps.
        .fill_disk_closely(options.is_standby || options.uses_half_of_reserve)
        .fallocate_in_bulk(options.fallocates)
        // Keep all events for now. The consumers' positions, which limit retention, are loaded only after the
        // journal is open.
        .keep_from(0)
        // Check only the last segments, which a crash may have left incomplete.
        .check(disruptor_journal::Check::Tail)
}

/// Appends an encoded event.
///
/// - `is_joined` ties the event to the next one, so that a crash keeps both or neither.
/// - `is_last` ends the batch and syncs the journal. It is ignored if `is_joined` is set.
#[inline(always)]
pub(crate) fn append_event(
    journal: &mut Journal,
    event: &[u8],
    is_joined: bool,
    is_last: bool,
) -> Result<(), disruptor_journal::Error> {
    journal.date_next(|| time_of(event))?;
    let encode = |into: &mut Encoder<'_>| {
        into.put(event);
        Ok(())
    };
    if is_joined { journal.append_joined_with(encode) } else { journal.append_with(is_last, encode) }
}

/// Returns the time of a stored event. A timer has none yet, so it counts as new.
#[inline]
pub(crate) fn time_of(event: &[u8]) -> SystemTime {
    Event::time_of(event).map_or_else(SystemTime::now, |nanos| UNIX_EPOCH + Duration::from_nanos(nanos))
}

//! The outcomes of events at a named consumer. Only exceptions are stored, that is, rejected and
//! dead-lettered events. All other events below the consumer's position were handled.
//!
//! The file has one record for each exception. A record begins with the length (4 bytes) and the checksum (4
//! bytes) of its body. The body holds the sequence (8 bytes), the kind (1 byte) and the reason. If a crash
//! truncates the last record, that event is redelivered to the consumer.
//!
//! The consumer's position is in another file, together with the sequence of the last exception below that
//! position. That exception was synced before the position, so an unreadable record before it is damage, and
//! not the result of a crash.
//!
//! Replicas receive the same records, followed by a record with the counts.

use std::collections::BTreeMap;
use std::path::Path;

use disruptor_runtime::Sequence;

use super::Counts;
use super::file::LazyFile;
use crate::Error;
use crate::fields::Fields;
use crate::memory::{Account, Reservation, Use};

/// What a named consumer did with an event.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The consumer has handled the event.
    Handled,
    /// The consumer has rejected the event, for this reason. Downstream consumers don't receive it.
    Rejected(String),
    /// The consumer failed to handle the event, for this reason. The event is now among the [dead
    /// letters](crate::Stream::dead_letters).
    Dead(String),
    /// The consumer doesn't receive the event, because an upstream consumer rejected or dead-lettered it.
    Withheld {
        /// The name of the upstream consumer.
        by: String,
    },
}

/// The length to which the reason for a dead letter or a rejection is truncated.
pub(crate) const MAX_REASON_BYTES: usize = 10_000;

/// Truncates a reason to the length that is stored, without splitting a character.
pub(crate) fn cut_reason(reason: &str) -> &str {
    &reason[..reason.floor_char_boundary(MAX_REASON_BYTES)]
}

const REJECTED: u8 = 1;
const DEAD: u8 = 2;
const COUNTS: u8 = 3;

/// The events that one consumer rejected or dead-lettered, which are called its exceptions.
#[derive(Debug)]
pub(crate) struct Exceptions {
    by_sequence: BTreeMap<Sequence, Outcome>,
    pub(super) file: LazyFile,
    /// The offset after the last readable record. The next record is written there, over any torn one.
    end: u64,
    /// Set while the file needs a rewrite, because it may differ from `by_sequence`. The file is still right
    /// about the events below this sequence, so until the rewrite, only positions up to it may be stored.
    trusted_below: Option<Sequence>,
    /// The last exception below the stored position. Pruning keeps it, because `is_damaged_up_to` stops at
    /// its record. Without that record, the check would read on to the end of the file, and mistake a record
    /// that a crash has torn for damage.
    pinned: Option<Sequence>,
    /// When the number of exceptions reaches this threshold, the exceptions of removed events are pruned.
    pruning_threshold: usize,
    /// Set from the erasure of reasons until the file has been rewritten.
    has_erased_reasons_in_file: bool,
    /// The memory that `by_sequence` takes up.
    held_bytes: usize,
    reservation: Reservation,
}

/// The memory of an exception without its reason: an entry in a half-full tree, and an allocation header.
const ENTRY_BYTES: usize = 96;

/// The reservation changes in steps of this size, so that most exceptions don't change it.
const RESERVATION_STEP_BYTES: usize = 4 << 10;

fn held_bytes(outcome: &Outcome) -> usize {
    match outcome {
        Outcome::Rejected(reason) | Outcome::Dead(reason) => ENTRY_BYTES + reason.len(),
        Outcome::Handled | Outcome::Withheld { .. } => ENTRY_BYTES,
    }
}

const MIN_PRUNING_THRESHOLD: usize = 10_000;

impl Exceptions {
    /// Opens or creates the file of a consumer's exceptions.
    ///
    /// `pinned` is the last exception below the consumer's stored position. The file is known to be synced up
    /// to the record of `pinned`.
    pub(super) fn open(path: &Path, pinned: Option<Sequence>, account: &Account) -> Result<Self, Error> {
        let (file, bytes) = LazyFile::read(path)?;
        let mut unread = &bytes[..];
        let mut last = None;
        let by_sequence = std::iter::from_fn(|| decode(&mut unread))
            .inspect(|(sequence, _)| last = Some(*sequence))
            .collect();
        let mut exceptions = Self {
            by_sequence,
            file,
            end: (bytes.len() - unread.len()) as u64,
            trusted_below: None,
            pinned,
            pruning_threshold: MIN_PRUNING_THRESHOLD,
            has_erased_reasons_in_file: false,
            held_bytes: 0,
            reservation: account.empty(Use::Outcomes),
        };
        if last.is_some() && last != pinned {
            // These records may exist only in the OS's cache. Writing them again makes sure that they reach
            // the disk.
            // Any `Some` makes the next `sync` rewrite the file. If that fails, as on a full disk, positions
            // are stored only up to `trusted_below`. Unsynced records are rarely lost, so `MAX` sets no
            // limit.
            exceptions.trusted_below = Some(Sequence::MAX);
        }
        exceptions.recount_memory();
        Ok(exceptions)
    }

    /// Recomputes the memory that `by_sequence` takes up, and reserves that much, even beyond the budget.
    fn recount_memory(&mut self) {
        self.held_bytes = self.by_sequence.values().map(held_bytes).sum();
        self.reservation.resize(self.held_bytes.next_multiple_of(RESERVATION_STEP_BYTES));
    }

    /// Reserves the memory for another exception. Returns false if the budget has no room.
    pub(crate) fn try_reserve(&mut self, outcome: &Outcome) -> bool {
        let bytes = self.held_bytes + held_bytes(outcome);
        self.reservation.try_resize(bytes.next_multiple_of(RESERVATION_STEP_BYTES))
    }

    pub(crate) fn get(&self, sequence: Sequence) -> Option<&Outcome> {
        self.by_sequence.get(&sequence)
    }

    /// Returns the sequence after the last exception, or 0.
    pub(super) fn end_sequence(&self) -> Sequence {
        self.by_sequence.last_key_value().map_or(0, |(sequence, _)| sequence.saturating_add(1))
    }

    /// Appends an exception to the file, without a sync, and to `by_sequence`.
    pub(super) fn add(&mut self, sequence: Sequence, outcome: Outcome) -> Result<(), Error> {
        if self.file.is_in_doubt() {
            // An earlier rewrite has failed halfway, so a power failure could bring back the old file, which
            // would lack the new record. Complete the rewrite first.
            self.rewrite()?;
        }
        let record = encode(sequence, &outcome);
        self.file.write_at(&record, self.end)?;
        self.end += record.len() as u64;
        self.held_bytes += held_bytes(&outcome);
        if let Some(replaced) = self.by_sequence.insert(sequence, outcome) {
            self.held_bytes -= held_bytes(&replaced);
        }
        // `resize` succeeds even if the memory budget has no room. A replica needs that, because it must
        // store all of the leader's exceptions.
        self.reservation.resize(self.held_bytes.next_multiple_of(RESERVATION_STEP_BYTES));
        Ok(())
    }

    pub(crate) fn is_pruning_due(&self) -> bool {
        self.by_sequence.len() >= self.pruning_threshold
    }

    /// Forgets the outcomes of the events below `first`, which retention has removed. The entry for
    /// `self.pinned` stays, because the consumer's position file refers to it.
    pub(crate) fn prune_below(&mut self, first: Sequence) -> Result<(), Error> {
        let count_before = self.by_sequence.len();
        self.by_sequence.retain(|&sequence, _| sequence >= first || self.pinned == Some(sequence));
        let count = self.by_sequence.len();
        self.pruning_threshold = (2 * count).max(MIN_PRUNING_THRESHOLD);
        if count < count_before { self.rewrite() } else { Ok(()) }
    }

    /// Whether the file may have the reason of an outcome below `first`.
    pub(crate) fn has_reasons_below(&self, first: Sequence) -> bool {
        let has_reason = |outcome: &Outcome| held_bytes(outcome) > ENTRY_BYTES;
        self.has_erased_reasons_in_file || self.by_sequence.range(..first).any(|(_, it)| has_reason(it))
    }

    /// Empties the reasons of the outcomes below `first`. The outcomes stay, for publishers that ask late.
    pub(crate) fn erase_reasons_below(&mut self, first: Sequence) -> Result<(), Error> {
        for (_, outcome) in self.by_sequence.range_mut(..first) {
            if let Outcome::Rejected(reason) | Outcome::Dead(reason) = outcome {
                *reason = String::new();
            }
        }
        self.has_erased_reasons_in_file = true;
        self.rewrite()
    }

    /// Forgets the exceptions of the event `first` and of all later events.
    pub(super) fn forget_from(&mut self, first: Sequence) -> Result<(), Error> {
        let forgotten = self.by_sequence.split_off(&first);
        let Some(&first_stale) = forgotten.keys().next() else { return Ok(()) };
        // If the rewrite fails, the file keeps the forgotten exceptions. So mark the file as stale
        // beforehand.
        self.distrust_from(first_stale);
        self.rewrite()
    }

    /// Records that the file may have wrong outcomes from the event `first` on. The next `sync` then rewrites
    /// the file. Until a rewrite succeeds, `sync` fails for any position beyond `first`.
    fn distrust_from(&mut self, first: Sequence) {
        self.trusted_below = Some(self.trusted_below.unwrap_or(first).min(first));
    }

    /// Rewrites the file with all known exceptions, and syncs it.
    pub(super) fn rewrite(&mut self) -> Result<(), Error> {
        // The caller may have removed exceptions from `by_sequence`.
        self.recount_memory();
        let records: Vec<_> =
            self.by_sequence.iter().flat_map(|(sequence, outcome)| encode(*sequence, outcome)).collect();
        let replaced = self.file.replace(&records);
        if self.file.is_in_doubt() {
            // The replacement has failed halfway, so a power failure may leave the old file or the new one.
            // Trust the file for no event until a rewrite succeeds.
            self.distrust_from(0);
        }
        replaced?;
        self.end = records.len() as u64;
        self.has_erased_reasons_in_file = false;
        self.trusted_below = None;
        Ok(())
    }

    /// Returns the records of the exceptions in `from..to`, up to about `max_bytes`, and the sequence up to
    /// which the result is complete.
    pub(super) fn encode_range(&self, from: Sequence, to: Sequence, max_bytes: usize) -> (Vec<u8>, Sequence) {
        let mut records = Vec::new();
        // `range` panics if the end is before the start.
        let events = from..to.max(from);
        for (sequence, outcome) in self.by_sequence.range(events) {
            if records.len() > max_bytes {
                return (records, *sequence);
            }
            records.extend(encode(*sequence, outcome));
        }
        (records, to)
    }

    /// Replaces the exceptions from the event `from` on with those in `records`, which another replica has
    /// sent. `records` may end with the consumer's `Counts`. If so, this returns them.
    pub(super) fn replace(&mut self, from: Sequence, mut records: &[u8]) -> Result<Option<Counts>, Error> {
        let theirs: BTreeMap<_, _> = std::iter::from_fn(|| decode(&mut records)).collect();
        // `forget_from` rewrites the whole file, so call it only if `theirs` lacks or changes an exception.
        if self.by_sequence.range(from..).any(|(sequence, own)| theirs.get(sequence) != Some(own)) {
            self.forget_from(from)?;
        }
        for (sequence, outcome) in theirs {
            if !self.by_sequence.contains_key(&sequence) {
                self.add(sequence, outcome)?;
            }
        }
        Ok(unframe(&mut records)
            .filter(|frame| frame.kind == COUNTS)
            .and_then(|frame| Counts::decode(frame.payload)))
    }

    /// Makes the outcomes below this position durable. This must happen before the position is stored.
    pub(super) fn sync(&mut self, position: Sequence) -> Result<(), Error> {
        if self.trusted_below.is_some() {
            let rewritten = self.rewrite();
            // A failed rewrite is ignored if the old file is right about the events below `position`. So the
            // position can advance even on a full disk, which lets retention free space.
            if self.trusted_below.is_some_and(|trusted_end| position > trusted_end) {
                rewritten?;
            }
        }
        // After a failed sync, any record may be missing from the disk. So distrust the whole file, which
        // makes the next call rewrite it.
        self.file.sync().inspect_err(|_| self.distrust_from(0))
    }

    /// Sets `pinned` to the sequence of the last exception below `position`, and returns it.
    ///
    /// Pruning keeps the pinned exception. The caller stores its sequence with the position, so that
    /// `is_damaged_up_to` can tell how far this file must be readable.
    pub(super) fn pin_last_below(&mut self, position: Sequence) -> Option<Sequence> {
        self.pinned = self.by_sequence.range(..position).next_back().map(|(sequence, _)| *sequence);
        self.pinned
    }
}

/// Whether the file's `records` are damaged. The record of the event `synced` is known to have reached the
/// disk, so a crash can tear only later records. An unreadable record up to that point is therefore damage.
pub(super) fn is_damaged_up_to(mut records: &[u8], synced: Sequence) -> bool {
    while !records.is_empty() {
        let Some((sequence, _)) = decode(&mut records) else { return true };
        if sequence == synced {
            return false;
        }
    }
    // All records are readable, but none is for `synced`. That doesn't count as damage.
    false
}

/// Returns the record of an exception. Panics for `Handled` and `Withheld`, which are never stored.
fn encode(sequence: Sequence, outcome: &Outcome) -> Vec<u8> {
    let (kind, reason) = match outcome {
        Outcome::Rejected(reason) => (REJECTED, reason),
        Outcome::Dead(reason) => (DEAD, reason),
        Outcome::Handled | Outcome::Withheld { .. } => {
            unreachable!("the replicated outcomes aren't valid for this consumer")
        }
    };
    frame(sequence, kind, reason.as_bytes())
}

pub(super) fn encode_counts(position: Sequence, counts: &Counts) -> Vec<u8> {
    frame(position, COUNTS, &counts.encode())
}

/// Returns a record: the length and the checksum, and then the body. The body holds the sequence, the kind
/// and the `payload`, which is an exception's reason or the encoded counts.
fn frame(sequence: Sequence, kind: u8, payload: &[u8]) -> Vec<u8> {
    const HEADER_BYTES: usize = 8;
    // The header describes the body, so it is filled in last.
    let mut record = vec![0; HEADER_BYTES];
    record.extend(sequence.to_le_bytes());
    record.push(kind);
    record.extend(payload);
    let (header, body) = record.split_at_mut(HEADER_BYTES);
    let (length, checksum) = header.split_at_mut(size_of::<u32>());
    length.copy_from_slice(&(body.len() as u32).to_le_bytes());
    checksum.copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    record
}

/// Finds where to split `records` into a chunk of about `max_bytes` and the rest. Returns the offset and the
/// sequence of the first exception that begins beyond `max_bytes`, or `None` if there is no such exception.
pub(crate) fn find_split(records: &[u8], max_bytes: usize) -> Option<(usize, Sequence)> {
    let mut rest = records;
    loop {
        let offset = records.len() - rest.len();
        let (sequence, _) = decode(&mut rest)?;
        if offset > max_bytes {
            return Some((offset, sequence));
        }
    }
}

/// A record whose checksum is right.
struct Frame<'a> {
    sequence: Sequence,
    kind: u8,
    payload: &'a [u8],
}

/// Reads the first record, and moves `bytes` past it. Returns `None` if it is truncated or damaged.
fn unframe<'a>(bytes: &mut &'a [u8]) -> Option<Frame<'a>> {
    let mut fields = Fields(bytes);
    let (length, checksum) = (fields.u32()?, fields.u32()?);
    let mut body = Fields(fields.take(length as usize)?);
    if crc32c::crc32c(body.0) != checksum {
        return None;
    }
    let (sequence, [kind]) = (body.i64()?, body.array()?);
    *bytes = fields.0;
    Some(Frame { sequence, kind, payload: body.0 })
}

/// Reads one record of a rejected or dead-lettered event, and moves `bytes` past it. Returns `None` at the
/// end of the input, at a truncated or damaged record, and at a record of another kind, such as the counts.
fn decode(bytes: &mut &[u8]) -> Option<(Sequence, Outcome)> {
    let mut rest = *bytes;
    let Frame { sequence, kind, payload } = unframe(&mut rest)?;
    let reason = String::from_utf8_lossy(payload).into_owned();
    let outcome = match kind {
        REJECTED => Outcome::Rejected(reason),
        DEAD => Outcome::Dead(reason),
        _ => return None,
    };
    *bytes = rest;
    Some((sequence, outcome))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_are_read_back_and_a_torn_one_is_overwritten() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("outcomes");
        let mut exceptions = open(&path);
        exceptions.add(5, rejected()).expect("written");
        exceptions.add(9, Outcome::Dead(String::new())).expect("written");
        let length = std::fs::metadata(&path).expect("there").len();
        let file = std::fs::File::options().write(true).open(&path).expect("opened");
        file.set_len(length - 1).expect("cut");
        let mut again = open(&path);
        assert_eq!(again.get(5), Some(&rejected()));
        assert_eq!(again.get(9), None);
        again.add(9, Outcome::Rejected("late".to_owned())).expect("written");
        let known = open(&path).by_sequence;
        assert_eq!(known.into_keys().collect::<Vec<_>>(), [5, 9]);
    }

    #[test]
    fn exceptions_of_removed_events_are_forgotten_and_later_ones_follow() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("outcomes");
        let mut exceptions = open(&path);
        for sequence in [1, 5, 9] {
            exceptions.add(sequence, rejected()).expect("written");
        }
        let length = std::fs::metadata(&path).expect("there").len();
        exceptions.prune_below(5).expect("rewritten");
        assert!(std::fs::metadata(&path).expect("there").len() < length);
        exceptions.add(12, Outcome::Dead("never".to_owned())).expect("written");
        let known = open(&path).by_sequence;
        assert_eq!((known.len(), &known[&5]), (3, &rejected()));
        assert!(known.contains_key(&9) && known.contains_key(&12));
    }

    fn open(path: &Path) -> Exceptions {
        Exceptions::open(path, None, &Account::default()).expect("opened")
    }

    fn rejected() -> Outcome {
        Outcome::Rejected("too large".to_owned())
    }

    #[test]
    fn a_failed_rewrite_is_repeated_and_holds_back_only_positions_beyond_a_stale_exception() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("outcomes");
        let mut exceptions = open(&path);
        for sequence in [1, 5, 9] {
            exceptions.add(sequence, rejected()).expect("written");
        }
        // A directory in the place of the new file makes each rewrite fail.
        let obstacle = path.with_extension("unfinished");
        std::fs::create_dir(&obstacle).expect("created");
        exceptions.prune_below(2).expect_err("it can't be rewritten");
        exceptions.sync(10).expect("the exception of a removed event does no harm");
        exceptions.forget_from(7).expect_err("it can't be rewritten");
        exceptions.sync(9).expect("the file is right about these events");
        exceptions.sync(10).expect_err("event 9 would count as rejected");
        std::fs::remove_dir(&obstacle).expect("removed");
        exceptions.sync(10).expect("rewritten");
        assert_eq!(open(&path).by_sequence.into_keys().collect::<Vec<_>>(), [5]);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn exceptions_are_written_again_after_a_failed_sync() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("outcomes");
        // Like a failing disk, this file drops what is written, and can't be synced.
        std::os::unix::fs::symlink("/dev/null", &path).expect("linked");
        let mut exceptions = open(&path);
        exceptions.add(5, rejected()).expect("written");
        exceptions.sync(6).expect_err("it can't be synced");
        exceptions.sync(6).expect("rewritten");
        assert_eq!(open(&path).get(5), Some(&rejected()));
    }

    #[test]
    fn exceptions_that_an_earlier_run_may_not_have_synced_are_written_again() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("outcomes");
        open(&path).add(5, rejected()).expect("written");
        let mut exceptions = open(&path);
        // The OS drops the record, which was only in its cache.
        std::fs::write(&path, b"").expect("emptied");
        exceptions.sync(6).expect("rewritten");
        assert_eq!(open(&path).get(5), Some(&rejected()));
    }
}

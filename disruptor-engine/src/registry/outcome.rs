//! The outcomes of events at a named consumer. Only exceptions are stored, that is, rejected and
//! dead-lettered events. All other events below the consumer's position were handled.
//!
//! The file has one record for each exception. A record begins with the length (4 bytes) and the checksum (4
//! bytes) of its body. The body holds the sequence (8 bytes), the kind (1 byte) and the reason. If a crash
//! truncates the last record, that event is redelivered to the consumer.
//!
//! The consumer's position is in another file, together with the sequence of the last exception below that
//! position. This is the *witnessed* exception. It was synced before the position, so an unreadable record
//! before it is damage, and not the result of a crash.
//!
//! Replicas receive the same records, followed by a record with the counts. Older versions don't know that
//! record's kind, and stop reading there.

use std::collections::BTreeMap;
use std::path::Path;

use disruptor_runtime::Sequence;

use super::Counts;
use super::file::LazyFile;
use crate::Error;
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
    let mut end = reason.len().min(MAX_REASON_BYTES);
    while !reason.is_char_boundary(end) {
        end -= 1;
    }
    &reason[..end]
}

const REJECTED: u8 = 1;
const DEAD: u8 = 2;
const COUNTS: u8 = 3;

/// The events that one consumer rejected or dead-lettered.
#[derive(Debug)]
pub(crate) struct Exceptions {
    known: BTreeMap<Sequence, Outcome>,
    pub(super) file: LazyFile,
    /// The offset after the last readable record. The next record is written there, over any torn one.
    end: u64,
    /// Set while the file needs a rewrite, because it may differ from `known`. The file is still right about
    /// the events below this sequence, so until the rewrite, only positions up to it may be stored.
    trusted_below: Option<Sequence>,
    /// The exception that the stored position names. Pruning keeps it, because `has_lost` looks for it.
    witnessed: Option<Sequence>,
    /// When the number of exceptions reaches this threshold, the exceptions of removed events are pruned.
    prune_from: usize,
    /// The memory that `known` takes up.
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

/// The minimum threshold for pruning.
const MIN_PRUNED_EXCEPTIONS: usize = 10_000;

impl Exceptions {
    /// Opens the file, or creates it, and reads its exceptions up to the first unreadable record. `witnessed`
    /// is the last exception below the stored position, which is known to be synced.
    pub(super) fn open(path: &Path, witnessed: Option<Sequence>, account: &Account) -> Result<Self, Error> {
        let (file, bytes) = LazyFile::read(path)?;
        let mut unread = &bytes[..];
        let Decoded { exceptions: known, last } = decode_all(&mut unread);
        let mut exceptions = Self {
            known,
            file,
            end: (bytes.len() - unread.len()) as u64,
            trusted_below: None,
            witnessed,
            prune_from: MIN_PRUNED_EXCEPTIONS,
            held_bytes: 0,
            reservation: account.empty(Use::Outcomes),
        };
        let has_records_after_witnessed = last.is_some() && last != witnessed;
        if has_records_after_witnessed {
            // These records may never have been synced, and exist only in the OS's cache.
            exceptions.request_rewrite();
        }
        exceptions.recount();
        Ok(exceptions)
    }

    /// Makes the next `sync` rewrite the file, because some of its records may be unsynced.
    fn request_rewrite(&mut self) {
        // Any `Some` causes the rewrite. `MAX` lets every position be stored even if the rewrite fails, as on
        // a full disk. That is acceptable, because unsynced records are rarely lost.
        self.trusted_below = Some(Sequence::MAX);
    }

    /// Recomputes the memory that `known` takes up, and reserves that much, even beyond the budget.
    fn recount(&mut self) {
        self.held_bytes = self.known.values().map(held_bytes).sum();
        self.reservation.resize(self.held_bytes.next_multiple_of(RESERVATION_STEP_BYTES));
    }

    /// Reserves the memory for another exception. Returns false if the budget has no room.
    pub(crate) fn make_room(&mut self, outcome: &Outcome) -> bool {
        let bytes = self.held_bytes + held_bytes(outcome);
        self.reservation.try_resize(bytes.next_multiple_of(RESERVATION_STEP_BYTES))
    }

    pub(crate) fn get(&self, sequence: Sequence) -> Option<&Outcome> {
        self.known.get(&sequence)
    }

    /// Appends an exception to the file, without a sync, and to `known`.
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
        if let Some(replaced) = self.known.insert(sequence, outcome) {
            self.held_bytes -= held_bytes(&replaced);
        }
        // Unlike `make_room`, this may exceed the budget, because a replica must store the leader's
        // exceptions even if its own budget has no room.
        self.reservation.resize(self.held_bytes.next_multiple_of(RESERVATION_STEP_BYTES));
        Ok(())
    }

    /// Whether it is time to prune the exceptions of events that retention has removed.
    pub(crate) fn are_many(&self) -> bool {
        self.known.len() >= self.prune_from
    }

    /// Prunes the exceptions below `first`, whose events retention has removed.
    pub(crate) fn forget_before(&mut self, first: Sequence) -> Result<(), Error> {
        let count_before = self.known.len();
        // Keep the witnessed exception. Without it, `has_lost` would take a torn last record for damage.
        self.known.retain(|sequence, _| *sequence >= first || Some(*sequence) == self.witnessed);
        let count = self.known.len();
        // The next pruning is due when the number has doubled.
        self.prune_from = (2 * count).max(MIN_PRUNED_EXCEPTIONS);
        if count < count_before { self.rewrite() } else { Ok(()) }
    }

    /// Forgets the exceptions of this event and later ones.
    pub(super) fn forget_from(&mut self, first: Sequence) -> Result<(), Error> {
        let forgotten = self.known.split_off(&first);
        let Some(&first_stale) = forgotten.keys().next() else { return Ok(()) };
        // The file still has the forgotten exceptions. Record that first, in case the rewrite fails.
        self.distrust_from(first_stale);
        self.rewrite()
    }

    /// Records that the file may have wrong outcomes for this event and later ones. The next `sync` then
    /// rewrites the file, and no position beyond `first` is stored until a rewrite succeeds.
    fn distrust_from(&mut self, first: Sequence) {
        self.trusted_below = Some(self.trusted_below.unwrap_or(first).min(first));
    }

    /// Rewrites the file with all known exceptions, and syncs it. Also updates the memory reservation,
    /// because the caller may have removed exceptions from `known`.
    pub(super) fn rewrite(&mut self) -> Result<(), Error> {
        self.recount();
        let records: Vec<_> =
            self.known.iter().flat_map(|(sequence, outcome)| encode(*sequence, outcome)).collect();
        let replaced = self.file.replace(&records);
        if self.file.is_in_doubt() {
            // The replacement has failed halfway, so a power failure may leave the old file or the new one.
            // Trust the file for no event until a rewrite succeeds.
            self.distrust_from(0);
        }
        replaced?;
        self.end = records.len() as u64;
        self.trusted_below = None;
        Ok(())
    }

    /// Returns the stored exceptions of the events in `from..to`, up to about `most` bytes, and the sequence
    /// up to which the result is complete.
    pub(super) fn records(&self, from: Sequence, to: Sequence, most: usize) -> (Vec<u8>, Sequence) {
        let mut records = Vec::new();
        for (sequence, outcome) in self.known.range(from..to.max(from)) {
            if records.len() > most {
                return (records, *sequence);
            }
            records.extend(encode(*sequence, outcome));
        }
        (records, to)
    }

    /// Replaces the exceptions starting at `from` with the records from another replica. Returns the
    /// consumer's counts if a record with counts follows the exceptions, and otherwise `None`.
    pub(super) fn replace(&mut self, from: Sequence, mut records: &[u8]) -> Result<Option<Counts>, Error> {
        let theirs = decode_all(&mut records).exceptions;
        // `forget_from` rewrites the whole file. Avoid that if `theirs` only adds exceptions.
        if self.has_outdated(from, &theirs) {
            self.forget_from(from)?;
        }
        for (sequence, outcome) in theirs {
            if !self.known.contains_key(&sequence) {
                self.add(sequence, outcome)?;
            }
        }
        Ok(decode_counts(records))
    }

    /// Whether a known exception, at `from` or later, is missing or different in `theirs`.
    fn has_outdated(&self, from: Sequence, theirs: &BTreeMap<Sequence, Outcome>) -> bool {
        self.known.range(from..).any(|(sequence, own)| theirs.get(sequence) != Some(own))
    }

    /// Makes the outcomes below this position durable. This must happen before the position is stored.
    pub(super) fn sync(&mut self, position: Sequence) -> Result<(), Error> {
        let needs_rewrite = self.trusted_below.is_some();
        if needs_rewrite {
            self.rewrite_for(position)?;
        }
        // After a failed sync, the disk may lack any record.
        self.file.sync().inspect_err(|_| self.distrust_from(0))
    }

    /// Rewrites the file before `position` is stored. Ignores a failure if the old file is right about all
    /// events below `position`. On a full disk, the position can then still advance, which lets retention
    /// free space.
    fn rewrite_for(&mut self, position: Sequence) -> Result<(), Error> {
        let rewritten = self.rewrite();
        // A successful rewrite has cleared `trusted_below`, so this can be true only after a failure.
        let is_old_file_enough = self.trusted_below.is_some_and(|end| position <= end);
        if is_old_file_enough { Ok(()) } else { rewritten }
    }

    /// Returns the sequence of the last exception below `position`, if any, and records it as `witnessed`,
    /// which protects it from pruning. The caller stores that sequence with the position, so that a damaged
    /// file of outcomes can be detected.
    pub(super) fn witness(&mut self, position: Sequence) -> Option<Sequence> {
        self.witnessed = self.known.range(..position).next_back().map(|(sequence, _)| *sequence);
        self.witnessed
    }
}

/// Whether the file's `records` are damaged: an unreadable record comes before the record of the event
/// `synced`, which is known to have reached the disk. A crash can tear only the records after that one.
pub(super) fn has_lost(mut records: &[u8], synced: Sequence) -> bool {
    while !records.is_empty() {
        let Some((sequence, _)) = decode(&mut records) else { return true };
        if sequence == synced {
            return false;
        }
    }
    // `synced` has no record. That alone doesn't count as damage, as long as all records are readable.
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
    // The first 8 bytes are for the length and the checksum of the body, and are filled in last.
    let mut record = vec![0; 8];
    record.extend(sequence.to_le_bytes());
    record.push(kind);
    record.extend(payload);
    let length = record.len() as u32 - 8;
    record[..4].copy_from_slice(&length.to_le_bytes());
    let checksum = crc32c::crc32c(&record[8..]);
    record[4..8].copy_from_slice(&checksum.to_le_bytes());
    record
}

/// Finds where to split `records` into a chunk of about `bytes` bytes and the rest. Returns the offset and
/// the sequence of the first exception that begins beyond `bytes`, or `None` if there is no such exception.
pub(crate) fn first_beyond(records: &[u8], bytes: usize) -> Option<(usize, Sequence)> {
    let mut rest = records;
    loop {
        let offset = records.len() - rest.len();
        let (sequence, _) = decode(&mut rest)?;
        if offset > bytes {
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
    let (length, rest) = bytes.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    let (body, later_records) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
        return None;
    }
    let (sequence, kind_and_payload) = body.split_first_chunk()?;
    let (kind, payload) = kind_and_payload.split_first()?;
    *bytes = later_records;
    Some(Frame { sequence: Sequence::from_le_bytes(*sequence), kind: *kind, payload })
}

/// Reads the first exception, and moves `bytes` past it. Returns `None` at the end of the input, at a
/// truncated or damaged record, and at a record of another kind, such as the counts.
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

/// The exceptions in a series of records.
struct Decoded {
    exceptions: BTreeMap<Sequence, Outcome>,
    /// The sequence in the last of these records.
    last: Option<Sequence>,
}

/// Reads exceptions for as long as `decode` finds one, and moves `bytes` past them.
fn decode_all(bytes: &mut &[u8]) -> Decoded {
    let mut exceptions = BTreeMap::new();
    let mut last = None;
    while let Some((sequence, outcome)) = decode(bytes) {
        exceptions.insert(sequence, outcome);
        last = Some(sequence);
    }
    Decoded { exceptions, last }
}

/// Returns the counts in the first record, if it is intact and holds counts.
fn decode_counts(mut records: &[u8]) -> Option<Counts> {
    match unframe(&mut records) {
        Some(Frame { kind: COUNTS, payload, .. }) => Counts::decode(payload),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_are_read_back_and_a_torn_one_is_overwritten() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("outcomes");
        let mut exceptions = Exceptions::open(&path, None, &Account::default()).expect("opened");
        exceptions.add(5, Outcome::Rejected("too large".to_owned())).expect("written");
        exceptions.add(9, Outcome::Dead(String::new())).expect("written");
        let length = std::fs::metadata(&path).expect("there").len();
        let file = std::fs::File::options().write(true).open(&path).expect("opened");
        file.set_len(length - 1).expect("cut");
        let mut again = Exceptions::open(&path, None, &Account::default()).expect("opened");
        assert_eq!(again.get(5), Some(&Outcome::Rejected("too large".to_owned())));
        assert_eq!(again.get(9), None);
        again.add(9, Outcome::Rejected("late".to_owned())).expect("written");
        let known = Exceptions::open(&path, None, &Account::default()).expect("opened").known;
        assert_eq!(known.into_keys().collect::<Vec<_>>(), [5, 9]);
    }

    #[test]
    fn exceptions_of_removed_events_are_forgotten_and_later_ones_follow() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("outcomes");
        let mut exceptions = Exceptions::open(&path, None, &Account::default()).expect("opened");
        for sequence in [1, 5, 9] {
            exceptions.add(sequence, Outcome::Rejected("too large".to_owned())).expect("written");
        }
        let length = std::fs::metadata(&path).expect("there").len();
        exceptions.forget_before(5).expect("rewritten");
        assert!(std::fs::metadata(&path).expect("there").len() < length);
        exceptions.add(12, Outcome::Dead("never".to_owned())).expect("written");
        let known = Exceptions::open(&path, None, &Account::default()).expect("opened").known;
        assert_eq!((known.len(), &known[&5]), (3, &Outcome::Rejected("too large".to_owned())));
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
        exceptions.forget_before(2).expect_err("it can't be rewritten");
        exceptions.sync(10).expect("the exception of a removed event does no harm");
        exceptions.forget_from(7).expect_err("it can't be rewritten");
        exceptions.sync(9).expect("the file is right about these events");
        exceptions.sync(10).expect_err("event 9 would count as rejected");
        std::fs::remove_dir(&obstacle).expect("removed");
        exceptions.sync(10).expect("rewritten");
        assert_eq!(open(&path).known.into_keys().collect::<Vec<_>>(), [5]);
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

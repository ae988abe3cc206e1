//! Detects divergence. The leader writes hashes of its replies, outputs and snapshots to the log, and every
//! replay compares them with its own hashes.

use std::collections::VecDeque;
use std::ops::Range;

use disruptor_engine::fields::Fields;
use disruptor_journal::Sequence;
use twox_hash::XxHash64;

use super::answered::Answered;
use super::entry::{HashRecord, SnapshotHash};
use crate::base::failure::{Failure, FailureKind};

/// The maximum number of entries that one record of hashes covers.
pub(crate) const MAX_RECORD_ENTRIES: usize = 8_192;

/// Adds a reply or an output to the hash of an entry. An entry's hash starts at 0.
#[inline]
pub(crate) fn add(hash: u64, bytes: &[u8]) -> u64 {
    XxHash64::oneshot(hash, bytes)
}

#[inline]
pub(crate) fn of(bytes: &[u8]) -> u64 {
    add(0, bytes)
}

/// A sum over the replies, outputs, messages and scheduled calls of entries. It is never stored. When a
/// snapshot is made by replaying the log, equal digests show that the replay has had the same results as the
/// live run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digest(u64);

impl Digest {
    #[inline]
    pub(crate) fn add_entry(&mut self, sequence: Sequence, hash: u64) {
        // The sequence is mixed in, so that two entries can't swap their results unnoticed.
        self.0 = self.0.wrapping_add(combine([sequence.cast_unsigned(), hash].into_iter()));
    }

    /// Adds a call that the entry has scheduled or cancelled, which `change` describes.
    pub(crate) fn add_schedule(&mut self, sequence: Sequence, change: &[u8]) {
        self.add_entry(sequence, of(change));
    }
}

/// The hashes that this replica has computed for entries that no record in the log covers yet.
///
/// A record contains a 64-bit hash over a range of entries, which is used to detect a difference. It also
/// contains 16 bits of each entry's hash, which are used to find the entry that differs.
#[derive(Debug, Default)]
pub(crate) struct Hashes {
    /// The sequence of the first of `entry_hashes`.
    first: Sequence,
    entry_hashes: VecDeque<u64>,
    /// This replica has written records for the entries below this sequence.
    written_below: Sequence,
    /// The sequence and the hash of each change of the scheduled calls.
    schedule_changes: VecDeque<(Sequence, u64)>,
    /// The scheduled calls are compared only from this sequence on. Earlier entries ran before a stage was
    /// removed or resharded.
    compares_schedule_from: Sequence,
    /// It covers all entries so far, also those whose hashes `forget_before` has dropped.
    pub(crate) digest: Digest,
    /// The [sum](Self::sum) of all entries that are kept here.
    kept_sum: u64,
}

impl Hashes {
    pub(crate) fn new(first: Sequence, compares_schedule_from: Sequence) -> Self {
        Self { first, written_below: first, compares_schedule_from, ..Self::default() }
    }

    /// Notes that the entry with this sequence has scheduled or cancelled a call, which `change` describes.
    pub(crate) fn push_schedule(&mut self, sequence: Sequence, change: &[u8]) {
        let seed = sequence.cast_unsigned();
        let hash = add(seed, change);
        self.schedule_changes.push_back((sequence, hash));
        self.kept_sum = self.kept_sum.wrapping_add(term(sequence, hash));
        self.digest.add_schedule(sequence, change);
    }

    /// Returns one hash for all calls that these entries have scheduled or cancelled. The hash is a sum, so
    /// it doesn't depend on the order in which the workers report the calls. A reshard changes that order.
    fn schedule_hash(&self, entries: Range<Sequence>) -> u32 {
        let first = self.schedule_changes.partition_point(|(sequence, _)| *sequence < entries.start);
        let changes =
            self.schedule_changes.range(first..).take_while(|(sequence, _)| *sequence < entries.end);
        changes.map(|(_, hash)| *hash as u32).fold(0, u32::wrapping_add)
    }

    /// Returns the first sequence that no record has covered.
    pub(crate) fn first_uncovered(&self) -> Sequence {
        self.first
    }

    fn end(&self) -> Sequence {
        self.first + self.entry_hashes.len() as Sequence
    }

    /// Adds the hash of an entry's reply and outputs. Entries must be added in order.
    #[inline]
    pub(crate) fn push(&mut self, sequence: Sequence, hash: u64) {
        // Sequences can be missing: publishing with a delay logs a timer event, which takes a sequence but
        // never reaches a consumer. `entry_hashes` is indexed by sequence, so fill the gap with zeros.
        while self.end() < sequence {
            self.entry_hashes.push_back(0);
        }
        self.entry_hashes.push_back(hash);
        self.kept_sum = self.kept_sum.wrapping_add(term(sequence, hash));
        self.digest.add_entry(sequence, hash);
    }

    /// Returns a sum over the results of these entries, which must all be kept.
    fn sum(&self, entries: Range<Sequence>) -> u64 {
        let results = entries.clone().map(|sequence| (sequence, self.hash_of(sequence)));
        let changes =
            self.schedule_changes.iter().copied().take_while(|(sequence, _)| *sequence < entries.end);
        let all = results.chain(changes.filter(|(sequence, _)| entries.contains(sequence)));
        all.fold(0, |sum, (sequence, hash)| sum.wrapping_add(term(sequence, hash)))
    }

    /// Describes the entries that no record has covered. `time` is the log's time at the last of them.
    #[inline]
    pub(crate) fn uncovered(&self, time: u64) -> Answered {
        Answered { from: self.first, to: self.end(), time, sum: self.kept_sum, is_complete: true }
    }

    /// Fails if the last entries have other results than an earlier run has answered.
    #[cold]
    pub(crate) fn verify_answered(&self, Answered { from, to, sum, .. }: Answered) -> Result<(), Failure> {
        // A snapshot may cover some of them.
        if from < self.first.max(self.compares_schedule_from) || self.sum(from..to) == sum {
            return Ok(());
        }
        let reason = format!("a result before sequence {to} differs from what this server has answered");
        Err(Failure::new(FailureKind::Diverged, reason))
    }

    /// Returns the first entry that is in no record that this replica has written, or has read from the log.
    fn first_unrecorded(&self) -> Sequence {
        self.written_below.max(self.first)
    }

    /// Returns the number of entries whose hashes still have to be written to the log in a record.
    pub(crate) fn unrecorded_count(&self) -> usize {
        (self.end() - self.first_unrecorded()) as usize
    }

    /// Packs the hashes of up to `max_entries` unrecorded entries into a record, and passes that to `write`.
    /// Returns whether `write` succeeded. If it didn't, the entries stay unrecorded.
    pub(crate) fn write_next(
        &mut self,
        max_entries: usize,
        write: impl FnOnce(HashRecord<'_>) -> bool,
    ) -> bool {
        let from = self.first_unrecorded();
        let to = from + self.unrecorded_count().min(max_entries) as Sequence;
        let bytes = self.encode_record(from..to);
        let schedule_hash = Some(self.schedule_hash(from..to));
        let is_written = write(HashRecord { bytes: &bytes, schedule_hash });
        if is_written {
            self.written_below = to;
        }
        is_written
    }

    /// Encodes the record of these entries: the first sequence, the combined hash, and the low 16 bits of
    /// each entry's hash.
    fn encode_record(&self, entries: Range<Sequence>) -> Vec<u8> {
        let mut bytes = entries.start.to_le_bytes().to_vec();
        let hashes = entries.map(|sequence| self.hash_of(sequence));
        bytes.extend(combine(hashes.clone()).to_le_bytes());
        bytes.extend(hashes.flat_map(|hash| (hash as u16).to_le_bytes()));
        bytes
    }

    /// Returns this replica's hash of an entry, which must be in `first..end()`.
    #[inline]
    fn hash_of(&self, sequence: Sequence) -> u64 {
        self.entry_hashes[(sequence - self.first) as usize]
    }

    /// Fails if the leader's hashes in `record` differ from this replica's. `sequence` is the record's own
    /// place in the log.
    pub(crate) fn verify(&mut self, sequence: Sequence, record: HashRecord<'_>) -> Result<(), Failure> {
        // A record that is too short to decode has no hashes to compare.
        let Some(leader) = LeaderHashes::decode(record) else { return Ok(()) };
        let comparison = self.compare(sequence, &leader);
        // Forget the compared hashes, even if they differ. The record may reach beyond the last of them.
        self.forget_before(leader.to.min(self.end()));
        comparison
    }

    /// Fails if this replica's hashes differ from the leader's, which are in the log at `logged_at`.
    fn compare(&self, logged_at: Sequence, leader: &LeaderHashes<'_>) -> Result<(), Failure> {
        // Compare only the entries for which this replica has hashes. If it started from a snapshot, it has
        // none for the entries before the snapshot.
        let start = leader.from.max(self.first);
        let end = leader.to.min(self.end());
        for sequence in start..end {
            let own_bits = (self.hash_of(sequence) as u16).to_le_bytes();
            let leader_bits = leader.low_bits[(sequence - leader.from) as usize];
            if own_bits != leader_bits {
                return Err(diverged(sequence, "the reply or the outputs differ"));
            }
        }
        // The next two checks need this replica's hashes of all the entries `leader.from..leader.to`. A
        // replica that has started from a snapshot may lack the earliest ones.
        let has_all_entries = self.first <= leader.from && leader.to <= self.end();
        if has_all_entries {
            // The combined hash can't tell which entry differs, but finds what 16 bits of each hash miss.
            let LeaderHashes { from, to, .. } = *leader;
            let own = combine((from..to).map(|sequence| self.hash_of(sequence)));
            if own != leader.combined {
                return Err(diverged(from, &format!("a reply or an output before sequence {to} differs")));
            }
            self.compare_schedule(logged_at, leader)?;
        }
        Ok(())
    }

    /// Fails if the entries `from..to` have scheduled or cancelled different calls here than on the leader.
    fn compare_schedule(&self, logged_at: Sequence, leader: &LeaderHashes<'_>) -> Result<(), Failure> {
        let LeaderHashes { from, to, .. } = *leader;
        // Entries below `compares_schedule_from` ran before a stage was removed or resharded, so this build
        // can't reproduce what they scheduled.
        if from < self.compares_schedule_from {
            return Ok(());
        }
        // A leader of a release up to dd7a798a didn't log this hash.
        let Some(leader_hash) = leader.schedule_hash else { return Ok(()) };
        if self.schedule_hash(from..to) == leader_hash {
            return Ok(());
        }
        let reason = format!(
            "from sequence {from} to {}, this build schedules or cancels other calls than the leader \
             did, or for other times, which would change the time of later calls; let such a change \
             depend on `context.version()`",
            to - 1
        );
        Err(Failure::new(FailureKind::Diverged, reason).at(logged_at))
    }

    /// Drops the hashes and the changes to the scheduled calls of the entries below `end`.
    fn forget_before(&mut self, end: Sequence) {
        let entry_count = (end - self.first).max(0);
        self.kept_sum = self.kept_sum.wrapping_sub(self.sum(self.first..end));
        self.entry_hashes.drain(..entry_count as usize);
        self.first += entry_count;
        let change_count = self.schedule_changes.partition_point(|(sequence, _)| *sequence < self.first);
        self.schedule_changes.drain(..change_count);
    }
}

/// A decoded record, which covers the entries `from..to`.
struct LeaderHashes<'a> {
    from: Sequence,
    to: Sequence,
    combined: u64,
    /// The low 16 bits of each entry's hash.
    low_bits: &'a [[u8; 2]],
    schedule_hash: Option<u32>,
}

impl<'a> LeaderHashes<'a> {
    fn decode(record: HashRecord<'a>) -> Option<Self> {
        let mut fields = Fields(record.bytes);
        let from = fields.i64()?;
        let combined = fields.u64()?;
        let (low_bits, _) = fields.0.as_chunks::<2>();
        let to = from.saturating_add(low_bits.len() as Sequence);
        Some(Self { from, to, combined, low_bits, schedule_hash: record.schedule_hash })
    }
}

/// Returns the sequence after the last entry that an encoded record of hashes covers. A record holds its
/// first sequence, a combined hash, and then two bytes for each entry.
pub(crate) fn end_of(record: &[u8]) -> Sequence {
    let mut fields = Fields(record);
    let from = fields.i64().unwrap_or(0);
    let _combined_hash = fields.u64();

    let entry_count = fields.0.len() as Sequence / 2;
    from.saturating_add(entry_count)
}

#[inline]
fn term(sequence: Sequence, hash: u64) -> u64 {
    // An odd factor keeps different hashes apart.
    hash.wrapping_mul(sequence.cast_unsigned() << 1 | 1)
}

fn combine(values: impl Iterator<Item = u64>) -> u64 {
    // An odd multiplier makes each step a bijection, so one different value always changes the result.
    values.fold(0, |combined, value| (combined.rotate_left(23) ^ value).wrapping_mul(0x9E37_79B9_7F4A_7C15))
}

fn diverged(sequence: Sequence, what: &str) -> Failure {
    Failure::new(FailureKind::Diverged, format!("{what} from what the leader recorded in the log"))
        .at(sequence)
}

/// The latest hashes of snapshots. A replica's own hash and the leader's hash can arrive in either order.
#[derive(Debug, Default)]
pub(crate) struct SnapshotHashes(VecDeque<SnapshotHash>);

impl SnapshotHashes {
    const KEPT_HASHES: usize = 8;

    /// Remembers this replica's or the leader's hash of a snapshot. Fails if it differs from a remembered
    /// hash of the same snapshot. Builds with different ids may save different bytes, so their hashes
    /// aren't compared.
    pub(crate) fn compare_and_remember(&mut self, new: SnapshotHash) -> Result<(), Failure> {
        let is_comparable = |old: &SnapshotHash| old.next == new.next && old.build == new.build;
        if self.0.iter().any(|old| is_comparable(old) && old.hash != new.hash) {
            return Err(diverged(new.next - 1, "the saved state differs"));
        }
        if self.0.len() == Self::KEPT_HASHES {
            self.0.pop_front();
        }
        self.0.push_back(new);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hashes(first: Sequence, values: &[u64]) -> Hashes {
        let mut hashes = Hashes::new(first, 0);
        (first..).zip(values).for_each(|(sequence, value)| hashes.push(sequence, *value));
        hashes
    }

    fn record(first: Sequence, values: &[u64]) -> Vec<u8> {
        let mut written = Vec::new();
        hashes(first, values).write_next(usize::MAX, |record| {
            written.extend(record.bytes);
            true
        });
        written
    }

    fn verify(hashes: &mut Hashes, bytes: &[u8]) -> Result<(), Failure> {
        hashes.verify(99, HashRecord { bytes, schedule_hash: None })
    }

    #[test]
    fn a_record_locates_the_first_difference_even_after_a_snapshot() {
        let record = record(10, &[1, 2, 3, 4]);
        let differs_at =
            |first, values| verify(&mut hashes(first, values), &record).err().and_then(|it| it.sequence);
        assert_eq!(differs_at(10, &[1, 2, 3, 4, 99]), None);
        assert_eq!(differs_at(8, &[7, 7, 1, 2, 9, 9]), Some(12));
        assert_eq!(differs_at(12, &[3, 4]), None);
        assert_eq!(differs_at(12, &[3, 9]), Some(13));
        assert_eq!(differs_at(20, &[5]), None);
        assert_eq!(differs_at(10, &[1, 2 + (1 << 40), 3, 4]), Some(10), "only the range's hash differs");
    }

    #[test]
    fn verified_hashes_are_forgotten() {
        let mut own = hashes(10, &[1, 2, 3]);
        verify(&mut own, &record(10, &[1, 2])).expect("equal");
        assert_eq!((own.first, own.unrecorded_count()), (12, 1));
    }
}

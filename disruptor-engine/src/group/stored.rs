//! The stored format of a group's state. `docs/reference/formats.md` describes it.
//!
//! A state is a `Head`, followed by the sequence and the `State` of each open event.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use disruptor_runtime::Sequence;
use twox_hash::XxHash64;

use super::dispatcher::{Millis, Phase, State};
use super::{GroupCounts, GroupOptions, lease};

const FORMAT: u64 = 1;

/// The kinds of extensions. An extension is stored as an empty range of events.
const SEALED_TERM: u64 = 1;
const RETRY: u64 = 2;

/// The stored codes of an event's phases.
const WAITING: u64 = 0;
const DELAYED: u64 = 1;
const LEASED: u64 = 2;
const LEASED_AND_ACKED: u64 = 3;

/// The leases of older terms are ignored, so their events are delivered again.
const MAX_SEALED_TERMS: usize = 16;

/// A period in which a group hands out leases. Within a term, a sequence always names the same event (see
/// [history](crate::history)). A term ends when the group is rewound or removed, when the stream is closed,
/// and when its leader changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LeaseTerm {
    /// A random number, which is part of every lease. The term's events may have the same sequences as the
    /// events of an earlier term, so the leases of other terms must not count.
    pub(super) id: u64,
    /// Whether an earlier term may have made dead letters under the group's name.
    pub(super) is_rerun: bool,
}

impl LeaseTerm {
    pub(super) fn with_new_id(self) -> Self {
        Self { id: fastrand::u64(1..1 << lease::TERM_BITS), ..self }
    }
}

/// A term that has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SealedTerm {
    pub(super) id: u64,
    /// From this sequence on, the term may have delivered other events than the stream has now.
    pub(super) end: Sequence,
}

/// The fields of a group's state, except for the open events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) options: GroupOptions,
    pub(super) counts: GroupCounts,
    pub(super) term: LeaseTerm,
    /// The terms whose leases still count, the oldest first.
    pub(super) sealed_terms: Vec<SealedTerm>,
    pub(super) frontier: Sequence,
}

/// Adds `term` to `sealed_terms`. Afterwards, their leases count only for events below `end`.
pub(super) fn seal(sealed_terms: &mut Vec<SealedTerm>, term: LeaseTerm, end: Sequence) {
    // Make room by dropping the oldest terms. Their leases then no longer count.
    if sealed_terms.iter().all(|sealed| sealed.id != term.id) {
        let surplus = sealed_terms.len().saturating_sub(MAX_SEALED_TERMS - 1);
        sealed_terms.drain(..surplus);
        sealed_terms.push(SealedTerm { id: term.id, end });
    }
    for sealed in sealed_terms {
        sealed.end = sealed.end.min(end);
    }
}

/// Encodes a group's state: `head`, and then the `open` (unfinished) events. `now` and `time` are the same
/// moment on two clocks: `now` on the clock of the events' deadlines, and `time` on the system clock.
pub(super) fn encode(
    head: &Head,
    open: impl Iterator<Item = (Sequence, State)>,
    now: Millis,
    time: SystemTime,
) -> Vec<u8> {
    let mut encoder = Encoder { bytes: Vec::with_capacity(256), now, ..Encoder::default() };
    put_head(&mut encoder.bytes, head, time);
    for SealedTerm { id, end } in &head.sealed_terms {
        encoder.put_extension(SEALED_TERM, [*id, end.unsigned_abs()]);
    }
    for (events, state) in ranges(open) {
        encoder.put_range(events, state);
    }
    encoder.bytes
}

/// Encodes a state that came from `decode`. `time` must be the time that was passed to `decode`.
fn reencode(head: &Head, open: impl Iterator<Item = (Sequence, State)>, time: SystemTime) -> Vec<u8> {
    // `decode` has made the deadlines relative to `time`, so their clock shows 0 at that time.
    let now = 0;
    encode(head, open, now, time)
}

/// Joins consecutive events with equal states into ranges.
fn ranges(open: impl Iterator<Item = (Sequence, State)>) -> impl Iterator<Item = (Range<Sequence>, State)> {
    let mut open = open.peekable();
    std::iter::from_fn(move || {
        let (first, state) = open.next()?;
        let mut end = first + 1;
        while open.next_if_eq(&(end, state)).is_some() {
            end += 1;
        }
        Some((first..end, state))
    })
}

/// Writes the ranges of events and the extensions that follow the head.
#[derive(Default)]
struct Encoder {
    bytes: Vec<u8>,
    /// The time on the dispatcher's clock.
    now: Millis,
    /// States and extensions are numbered together, in the order in which they are written.
    next_index: u64,
    /// The index of each state that has been written.
    indexes: HashMap<State, u64>,
    /// The state of the previous range, and the index of that state.
    previous_state: Option<(State, u64)>,
    /// The sequence after the previous range.
    previous_end: Sequence,
}

impl Encoder {
    /// Appends a range of events: its gap to the previous range, its length, and the index of its state. The
    /// state itself follows only the first range that has it.
    fn put_range(&mut self, events: Range<Sequence>, state: State) {
        let gap = events.start.abs_diff(self.previous_end);
        let length = events.end.abs_diff(events.start);
        self.previous_end = events.end;

        // Neighbouring ranges often have the same state, which then needn't be looked up.
        let known_index = match self.previous_state {
            Some((previous, index)) if previous == state => Some(index),
            _ => self.indexes.get(&state).copied(),
        };
        // `state_fields` has no place for the number of a retried dead letter, so an extension holds it.
        if known_index.is_none()
            && let Some(letter) = state.retry_of
        {
            self.put_extension(RETRY, [letter.into(), 0]);
        }
        let index = known_index.unwrap_or_else(|| self.allot_index());
        put(&mut self.bytes, [gap, length, index]);
        if known_index.is_none() {
            put(&mut self.bytes, state_fields(state, self.now));
            self.indexes.insert(state, index);
        }
        self.previous_state = Some((state, index));
    }

    /// Appends an extension, which is a record with a kind and two values. It is laid out like an empty range
    /// of events followed by a state.
    fn put_extension(&mut self, kind: u64, [first_value, second_value]: [u64; 2]) {
        let (gap, length) = (0, 0);
        let index = self.allot_index();
        put(&mut self.bytes, [gap, length, index]);
        // These numbers take the place of the five fields of a state.
        let unused = 0;
        put(&mut self.bytes, [unused, first_value, second_value, kind, unused]);
    }

    fn allot_index(&mut self) -> u64 {
        let index = self.next_index;
        self.next_index += 1;
        index
    }
}

/// Appends the format, the time of the save, and the head without its sealed terms.
fn put_head(bytes: &mut Vec<u8>, head: &Head, time: SystemTime) {
    let Head { options, counts, .. } = head;
    let after = options.after.as_deref().unwrap_or_default();
    put(bytes, [FORMAT, unix_millis(time), options.ack_wait.as_nanos() as u64]);
    put(bytes, [options.attempts.into(), options.max_pending.into(), after.len() as u64]);
    bytes.extend(after.as_bytes());
    put(bytes, [counts.acknowledged, counts.redeliveries, counts.dead, counts.filtered]);
    put(bytes, [counts.skipped, counts.expired, head.term.id, head.term.is_rerun.into()]);
    put(bytes, [head.frontier.unsigned_abs()]);
}

/// Returns the stored fields of an event's state. Its deadline becomes the time that is left at `now`.
fn state_fields(state: State, now: Millis) -> [u64; 5] {
    let (no_lease, no_deadline) = (0, 0);
    let (phase, lease, until) = match state.phase {
        // A `Failed` event still lacks its dead letter. It is stored as `Waiting`, so after a restart it gets
        // one more attempt.
        Phase::Waiting | Phase::Failed => (WAITING, no_lease, no_deadline),
        Phase::Delayed { until } => (DELAYED, no_lease, until),
        Phase::Leased { lease, until, is_acked_late: false } => (LEASED, lease, until),
        Phase::Leased { lease, until, is_acked_late: true } => (LEASED_AND_ACKED, lease, until),
    };
    let time_left = until.saturating_sub(now);
    [phase, lease, time_left, state.deliveries.into(), state.failures.into()]
}

/// Decodes a saved state into its head and its unfinished events. Returns `None` if the bytes are malformed.
///
/// The returned deadlines are in milliseconds after `time`.
///
/// The events from `end` on count as unread, because the stream may have lost them since the save. So they
/// aren't returned, and `head.frontier`, the first unread event, is at most `end`.
pub(super) fn decode(
    mut bytes: &[u8],
    end: Sequence,
    time: SystemTime,
) -> Option<(Head, Vec<(Sequence, State)>)> {
    let (mut head, saved_at) = take_head(&mut bytes)?;
    // If the system clock has been set back, `elapsed` is 0, so that a lease never gains time.
    let elapsed = unix_millis(time).saturating_sub(saved_at);
    let mut states = Vec::new();
    // The dead letter that the next new state retries.
    let mut next_retry_of = None;
    let mut previous_end: Sequence = 0;
    let mut open = Vec::new();
    while !bytes.is_empty() {
        let [gap, length, index] = take(&mut bytes)?;
        // Each distinct state is stored once, and ranges refer to it by its index. An index just past the end
        // means that a new state follows, or an extension if the range is empty.
        if index == states.len() as u64 {
            if length == 0 {
                let [_, first_value, second_value, kind, _] = take(&mut bytes)?;
                // An extension takes up an index, as a state does. Those of unknown kinds are skipped.
                states.push(State::default());
                match kind {
                    SEALED_TERM => head
                        .sealed_terms
                        .push(SealedTerm { id: first_value, end: second_value.try_into().ok()? }),
                    RETRY => next_retry_of = Some(first_value.try_into().ok()?),
                    _ => {}
                }
                continue;
            }
            states.push(take_state(&mut bytes, elapsed, next_retry_of.take())?);
        }
        let state = *states.get(usize::try_from(index).ok()?)?;
        let first = previous_end.checked_add_unsigned(gap)?;
        // A valid range has only events that the group has read.
        previous_end = first.checked_add_unsigned(length).filter(|end| *end <= head.frontier)?;
        open.extend((first..previous_end.min(end)).map(|sequence| (sequence, state)));
    }
    head.frontier = head.frontier.min(end);
    Some((head, open))
}

/// Reads what `put_head` wrote. Returns the head, and the time of the save in milliseconds since 1970.
fn take_head(rest: &mut &[u8]) -> Option<(Head, u64)> {
    let [format, saved_at, ack_wait, attempts, max_pending, upstream_length] = take(rest)?;
    if format != FORMAT {
        return None;
    }
    let upstream_length = usize::try_from(upstream_length).ok()?;
    let upstream_name = str::from_utf8(rest.split_off(..upstream_length)?).ok()?;
    let options = GroupOptions {
        ack_wait: Duration::from_nanos(ack_wait),
        attempts: attempts.try_into().ok()?,
        max_pending: max_pending.try_into().ok()?,
        after: (!upstream_name.is_empty()).then(|| upstream_name.to_owned()),
    };
    let [acknowledged, redeliveries, dead, filtered, skipped, expired, id, is_rerun, frontier] = take(rest)?;
    let term = LeaseTerm { id, is_rerun: is_rerun == 1 };
    let counts = GroupCounts { acknowledged, redeliveries, dead, filtered, skipped, expired };
    let frontier = Sequence::try_from(frontier).ok()?;
    Some((Head { options, counts, term, sealed_terms: Vec::new(), frontier }, saved_at))
}

/// Reads the state of an event, which `state_fields` has stored. `elapsed` is the time since the save.
/// `retry_of` is passed in, because it is stored separately.
fn take_state(rest: &mut &[u8], elapsed: Millis, retry_of: Option<u32>) -> Option<State> {
    let [phase, lease, time_left, deliveries, failures] = take(rest)?;
    let until = time_left.saturating_sub(elapsed);
    let phase = match phase {
        WAITING => Phase::Waiting,
        DELAYED => Phase::Delayed { until },
        LEASED => Phase::Leased { lease, until, is_acked_late: false },
        LEASED_AND_ACKED => Phase::Leased { lease, until, is_acked_late: true },
        _ => return None,
    };
    Some(State {
        phase,
        deliveries: deliveries.try_into().ok()?,
        failures: failures.try_into().ok()?,
        retry_of,
    })
}

/// Returns the hash of an encoded state, by which saved changes name the state that they apply to.
pub(super) fn hash(state: &[u8]) -> u64 {
    XxHash64::oneshot(0, state)
}

/// Encodes how a group's state differs from its base, which has the hash `base_hash`.
///
/// - `outdated` lists the events whose state in the base no longer applies.
/// - `new_state` comes from `encode`. It has the current `Head`, but only the new and changed events.
pub(super) fn encode_changes(base_hash: u64, outdated: &BTreeSet<Sequence>, new_state: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(16 + outdated.len() + new_state.len());
    let mut previous = 0;
    put(&mut bytes, [base_hash, outdated.len() as u64]);
    // Each sequence is stored as its distance from the previous one.
    for &sequence in outdated {
        put(&mut bytes, [sequence.abs_diff(previous)]);
        previous = sequence;
    }
    bytes.extend(new_state);
    bytes
}

/// Applies `changes` from `encode_changes` to a group's encoded `state`, and returns the new encoded state.
/// Returns `None` if the changes belong to another state, or if either argument is malformed.
pub(super) fn merge(state: &[u8], changes: &[u8]) -> Option<Vec<u8>> {
    // `state` has one entry for each unfinished event. The result keeps those entries, except for the
    // `outdated` events. It takes its head and all new entries from `new_state`.
    let (outdated, new_state) = decode_changes(hash(state), changes)?;
    // Use the time at which the changes were saved, and not the current time, so that the same changes always
    // give the same bytes.
    let time = time_of_save(new_state)?;
    let no_limit = Sequence::MAX;
    let (head, new_entries) = decode(new_state, no_limit, time)?;
    let (_, old_entries) = decode(state, head.frontier, time)?;
    let unchanged = old_entries.into_iter().filter(|(sequence, _)| outdated.binary_search(sequence).is_err());
    let open: BTreeMap<_, _> = unchanged.chain(new_entries).collect();
    Some(reencode(&head, open.into_iter(), time))
}

/// Reverses `encode_changes`, and returns its arguments `outdated`, in ascending order, and `new_state`.
///
/// Returns `None` if its `base_hash` wasn't `expected_hash`, or if `outdated` is malformed.
fn decode_changes(expected_hash: u64, mut changes: &[u8]) -> Option<(Vec<Sequence>, &[u8])> {
    let [base_hash, count] = take(&mut changes)?;
    if base_hash != expected_hash {
        return None;
    }
    let mut outdated = Vec::new();
    let mut sequence: Sequence = 0;
    for _ in 0..count {
        let [gap] = take(&mut changes)?;
        sequence = sequence.checked_add_unsigned(gap)?;
        outdated.push(sequence);
    }
    Some((outdated, changes))
}

fn time_of_save(mut state: &[u8]) -> Option<SystemTime> {
    let [_format, saved_at] = take(&mut state)?;
    UNIX_EPOCH.checked_add(Duration::from_millis(saved_at))
}

/// Returns a group's encoded state without the events from `end` on. Returns `None` if the state needs no
/// change, or can't be decoded.
///
/// `end` is the sequence after the stream's last event. `saved_end` is the sequence that was saved with the
/// state, and is higher than `end` if the stream has lost events since.
pub(super) fn rolled_back(bytes: &[u8], saved_end: Sequence, end: Sequence) -> Option<Vec<u8>> {
    let time = SystemTime::now();
    // Decoding drops the events from this sequence on.
    let (mut head, open) = decode(bytes, saved_end.min(end), time)?;
    let sealed_before = head.sealed_terms.clone();
    // New events will get the sequences from `end` on. The leases handed out so far must not count for them.
    seal(&mut head.sealed_terms, head.term, end);
    let needs_change = saved_end > end || head.sealed_terms != sealed_before;
    needs_change.then(|| reencode(&head, open.into_iter(), time))
}

/// Returns a group's encoded state with all leases ended, or `None` if `bytes` can't be decoded. The events
/// from `end` on count as unread.
///
/// This is for a restored stream. It reuses sequences, so an old lease could name a different event.
pub(crate) fn with_leases_ended(bytes: &[u8], end: Sequence) -> Option<Vec<u8>> {
    let time = SystemTime::now();
    let (head, mut open) = decode(bytes, end, time)?;
    for (_, state) in &mut open {
        let Phase::Leased { lease, is_acked_late, .. } = state.phase else { continue };
        state.phase = if is_acked_late {
            // An earlier worker has acknowledged the event, so it must not be delivered again. Let the lease
            // expire now, which makes the dispatcher finish the event.
            Phase::Leased { lease, until: 0, is_acked_late }
        } else {
            Phase::Waiting
        };
    }
    // A lease counts only if the id in it belongs to `term` or to one of `sealed_terms`. So forget those ids.
    let head = Head { term: head.term.with_new_id(), sealed_terms: Vec::new(), ..head };
    Some(reencode(&head, open.into_iter(), time))
}

fn unix_millis(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Appends numbers in LEB128.
fn put<const N: usize>(bytes: &mut Vec<u8>, numbers: [u64; N]) {
    for mut number in numbers {
        while number >= 0x80 {
            bytes.push(number as u8 | 0x80);
            number >>= 7;
        }
        bytes.push(number as u8);
    }
}

/// Reads numbers in LEB128. Returns `None` if one of them is cut off or too long.
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = take_number(bytes)?;
    }
    Some(numbers)
}

/// Reads one number in LEB128, which has seven bits in each byte, with the lowest bits first.
fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    const MAX_BYTES: usize = 10;
    // The top bit is set in every byte but the last.
    let length = bytes.iter().take(MAX_BYTES).position(|byte| *byte < 0x80)? + 1;
    let encoded = bytes.split_off(..length)?;
    Some(encoded.iter().rfold(0, |number, byte| (number << 7) | u64::from(byte & 0x7f)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_survives_with_the_time_that_its_leases_have_left_and_without_events_that_were_cut() {
        let (options, sealed_terms) = (
            GroupOptions::default().after("check"),
            vec![SealedTerm { id: 8, end: 3 }, SealedTerm { id: 9, end: 350 }],
        );
        let head = Head { options, sealed_terms, frontier: 400, ..Head::default() };
        let leased = |until| State {
            phase: Phase::Leased { lease: 1 << 50, until, is_acked_late: true },
            deliveries: 2,
            failures: 1,
            retry_of: Some(0),
        };
        let open =
            |until| [(5, leased(until)), (6, leased(until)), (7, State::default()), (300, leased(until))];
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        let bytes = encode(&head, open(9_000).into_iter(), 1_000, at(100));
        assert_eq!(decode(&bytes, 400, at(103)), Some((head.clone(), open(5_000).to_vec())));
        assert_eq!(decode(&bytes, 400, at(3)), Some((head.clone(), open(8_000).to_vec())));
        assert_eq!(decode(&bytes, 6, at(200)), Some((Head { frontier: 6, ..head }, open(0)[..1].to_vec())));
        assert_eq!(decode(&bytes[..bytes.len() - 1], 400, at(100)), None);
    }
}

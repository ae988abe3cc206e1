//! The stored format of a group's state. `docs/reference/formats.md` describes it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use disruptor_runtime::Sequence;
use twox_hash::XxHash64;

use super::dispatcher::{Millis, Phase, State};
use super::{GroupCounts, GroupOptions, lease};

const FORMAT: u64 = 1;

/// The kinds of extensions. An extension is stored as an empty range of events, which earlier versions skip.
const SEALED_RUN: u64 = 1;
const RETRY: u64 = 2;

/// The leases of older runs are ignored, so their events are delivered again.
const MAX_SEALED_RUNS: usize = 16;

/// The time during which a group hands out leases on one [history](crate::history). A run ends when the group
/// is rewound or removed, when the stream is closed, and when its leader changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Run {
    /// A random number, which is part of every lease. The run's events may have the same sequences as the
    /// events of an earlier run, so the leases of other runs must not count.
    pub(super) id: u64,
    /// Whether an earlier run may have made dead letters under the group's name.
    pub(super) is_rerun: bool,
}

impl Run {
    /// Begins a run with a random id. `is_rerun` says whether an earlier run may have made dead letters under
    /// the group's name.
    pub(super) fn new(is_rerun: bool) -> Self {
        Self { id: fastrand::u64(1..1 << lease::RUN_BITS), is_rerun }
    }
}

/// A run that has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SealedRun {
    pub(super) id: u64,
    /// From this sequence on, the run may have delivered other events than the stream has now.
    pub(super) end: Sequence,
}

/// The fields of a group's state, except for the open events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) options: GroupOptions,
    pub(super) counts: GroupCounts,
    pub(super) run: Run,
    /// The runs whose leases still count, the oldest first.
    pub(super) sealed: Vec<SealedRun>,
    pub(super) frontier: Sequence,
}

/// Ends a run, and limits the leases of all runs to the events below `end`.
pub(super) fn seal(sealed: &mut Vec<SealedRun>, run: Run, end: Sequence) {
    if !sealed.iter().any(|known| known.id == run.id) {
        sealed.drain(..sealed.len().saturating_sub(MAX_SEALED_RUNS - 1));
        sealed.push(SealedRun { id: run.id, end });
    }
    for known in sealed {
        known.end = known.end.min(end);
    }
}

/// Encodes a state. The dispatcher's clock shows `now`, and the system clock shows `time`. Consecutive open
/// events with equal states are written as one range: its gap to the previous range, its length, and the
/// index of its state. A state is written only once, after the first range that has it.
pub(super) fn encode(
    head: &Head,
    open: impl Iterator<Item = (Sequence, State)>,
    now: Millis,
    time: SystemTime,
) -> Vec<u8> {
    let Head { options, counts, .. } = head;
    let mut bytes = Vec::with_capacity(256);
    let after = options.after.as_deref().unwrap_or_default();
    put(&mut bytes, [FORMAT, unix_millis(time), options.ack_wait.as_nanos() as u64]);
    put(&mut bytes, [options.attempts.into(), options.max_pending.into(), after.len() as u64]);
    bytes.extend(after.as_bytes());
    put(&mut bytes, [counts.acknowledged, counts.redeliveries, counts.dead, counts.filtered]);
    put(&mut bytes, [counts.skipped, counts.expired, head.run.id, head.run.is_rerun.into()]);
    put(&mut bytes, [head.frontier.unsigned_abs()]);
    let mut open = open.peekable();
    let mut end = 0;
    let mut states = 0;
    for SealedRun { id, end } in &head.sealed {
        put_extension(&mut bytes, states, SEALED_RUN, [*id, end.unsigned_abs()]);
        states += 1;
    }
    let mut known = HashMap::new();
    let mut last = None;
    while let Some((first, state)) = open.next() {
        let mut length = 1;
        while open.next_if_eq(&(first + length, state)).is_some() {
            length += 1;
        }
        let index = match last {
            Some((last, index)) if last == state => index,
            _ => *known.entry(state).or_insert_with(|| {
                if let Some(letter) = state.retry_of {
                    put_extension(&mut bytes, states, RETRY, [letter.into(), 0]);
                    states += 1;
                }
                states
            }),
        };
        put(&mut bytes, [(first - end).unsigned_abs(), length.unsigned_abs(), index]);
        if index == states {
            states += 1;
            let (phase, lease, until) = match state.phase {
                // After a restart, a failed event gets one more attempt.
                Phase::Waiting | Phase::Failed => (0, 0, 0),
                Phase::Delayed { until } => (1, 0, until),
                Phase::Leased { lease, until, is_acked } => (2 + u64::from(is_acked), lease, until),
            };
            let deliveries = state.deliveries.into();
            let failures = state.failures.into();
            put(&mut bytes, [phase, lease, until.saturating_sub(now), deliveries, failures]);
        }
        end = first + length;
        last = Some((state, index));
    }
    bytes
}

/// Appends an extension, which is extra data that earlier versions skip. It is encoded as an empty range of
/// events with a new state, whose number is `index`. In that state, `values` take the place of the lease and
/// its time left, and `kind` takes the place of the deliveries.
fn put_extension(bytes: &mut Vec<u8>, index: u64, kind: u64, values: [u64; 2]) {
    put(bytes, [0, 0, index, 0, values[0], values[1], kind, 0]);
}

/// Decodes a saved state, or returns `None` if the bytes are malformed. Its deadlines count from `time`, at
/// which the dispatcher's clock shows 0. Events from `end` on count as unread, because the stream's tail may
/// have been cut since the state was saved.
pub(super) fn decode(
    bytes: &[u8],
    end: Sequence,
    time: SystemTime,
) -> Option<(Head, Vec<(Sequence, State)>)> {
    let rest = &mut &*bytes;
    let [FORMAT, saved_at, ack_wait, attempts, max_pending, length] = take(rest)? else { return None };
    let after = str::from_utf8(rest.split_off(..usize::try_from(length).ok()?)?).ok()?;
    let options = GroupOptions {
        ack_wait: Duration::from_nanos(ack_wait),
        attempts: attempts.try_into().ok()?,
        max_pending: max_pending.try_into().ok()?,
        after: Some(after.to_owned()).filter(|after| !after.is_empty()),
    };
    let [acknowledged, redeliveries, dead, filtered, skipped, expired, id, is_rerun, frontier] = take(rest)?;
    let run = Run { id, is_rerun: is_rerun == 1 };
    let counts = GroupCounts { acknowledged, redeliveries, dead, filtered, skipped, expired };
    let mut head =
        Head { options, counts, run, sealed: Vec::new(), frontier: end.min(frontier.try_into().ok()?) };
    // If the system clock has been set back, a lease lasts no longer than the time that it had left.
    let elapsed = unix_millis(time).saturating_sub(saved_at);
    let mut open = Vec::new();
    let mut known = Vec::new();
    let mut next = 0_u64;
    let mut retry_of = None;
    while !rest.is_empty() {
        let [gap, length, index] = take(rest)?;
        if index == known.len() as u64 {
            let [phase, lease, left, deliveries, failures] = take(rest)?;
            // An empty range is an extension, whose fields `put_extension` describes.
            if length == 0 {
                match deliveries {
                    SEALED_RUN => head.sealed.push(SealedRun { id: lease, end: left.try_into().ok()? }),
                    RETRY => retry_of = Some(lease.try_into().ok()?),
                    _ => {}
                }
                known.push(State::default());
                continue;
            }
            let until = left.saturating_sub(elapsed);
            let phase = match phase {
                0 => Phase::Waiting,
                1 => Phase::Delayed { until },
                2 | 3 => Phase::Leased { lease, until, is_acked: phase == 3 },
                _ => return None,
            };
            let deliveries = deliveries.try_into().ok()?;
            let failures = failures.try_into().ok()?;
            known.push(State { phase, deliveries, failures, retry_of: retry_of.take() });
        }
        let first = next.checked_add(gap)?;
        let state = *known.get(usize::try_from(index).ok()?)?;
        next = first.checked_add(length).filter(|next| *next <= frontier)?;
        open.extend(
            (first as Sequence..head.frontier.min(next as Sequence)).map(|sequence| (sequence, state)),
        );
    }
    Some((head, open))
}

/// Identifies an encoded state.
pub(super) fn hash(state: &[u8]) -> u64 {
    XxHash64::oneshot(0, state)
}

/// Encodes the changes since the state with this hash. `changed` lists the events whose entries in that state
/// are outdated. `state` is an encoded state with only the new entries.
pub(super) fn encode_changes(hash: u64, changed: &BTreeSet<Sequence>, state: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(16 + changed.len() + state.len());
    let mut last = 0;
    put(&mut bytes, [hash, changed.len() as u64]);
    for &sequence in changed {
        put(&mut bytes, [sequence.abs_diff(last)]);
        last = sequence;
    }
    bytes.extend(state);
    bytes
}

/// Applies encoded changes to an encoded state. Returns `None` if they belong to another state.
pub(super) fn merge(state: &[u8], mut changes: &[u8]) -> Option<Vec<u8>> {
    let [base_hash, count] = take(&mut changes)?;
    if base_hash != hash(state) {
        return None;
    }
    let mut changed = Vec::new();
    let mut last = 0_i64;
    for _ in 0..count {
        let [gap] = take(&mut changes)?;
        last = last.checked_add_unsigned(gap)?;
        changed.push(last);
    }
    // With the time of the save, the same changes always give the same bytes.
    let [_, saved_at] = take(&mut &*changes)?;
    let time = UNIX_EPOCH.checked_add(Duration::from_millis(saved_at))?;
    let (head, new) = decode(changes, Sequence::MAX, time)?;
    let (_, old) = decode(state, head.frontier, time)?;
    let unchanged = old.into_iter().filter(|(sequence, _)| changed.binary_search(sequence).is_err());
    let open: BTreeMap<_, _> = unchanged.chain(new).collect();
    Some(encode(&head, open.into_iter(), 0, time))
}

/// Returns the state without the events from `end` on, and with its run [sealed](seal). `next` is the
/// sequence with which the state was saved. Returns `None` if the state needs no change, or can't be decoded.
pub(super) fn sealed(bytes: &[u8], next: Sequence, end: Sequence) -> Option<Vec<u8>> {
    let time = SystemTime::now();
    let (mut head, open) = decode(bytes, next.min(end), time)?;
    let before = head.sealed.clone();
    seal(&mut head.sealed, head.run, end);
    if next <= end && head.sealed == before {
        return None;
    }
    Some(encode(&head, open.into_iter(), 0, time))
}

/// Returns the state for a group in a restored stream, or `None` if `bytes` can't be decoded. The restored
/// stream reuses sequences, so the group starts a new run, in which all earlier leases have ended. The events
/// from `end` on count as unread.
pub(crate) fn restored(bytes: &[u8], end: Sequence) -> Option<Vec<u8>> {
    let time = SystemTime::now();
    let (head, open) = decode(bytes, end, time)?;
    let release = |(sequence, state): (Sequence, State)| match state.phase {
        // This event is already acknowledged, and is finished as soon as its lease expires.
        Phase::Leased { lease, is_acked: true, .. } => {
            (sequence, State { phase: Phase::Leased { lease, until: 0, is_acked: true }, ..state })
        }
        Phase::Leased { .. } => (sequence, State { phase: Phase::Waiting, ..state }),
        _ => (sequence, state),
    };
    let head = Head { run: Run::new(head.run.is_rerun), sealed: Vec::new(), ..head };
    Some(encode(&head, open.into_iter().map(release), 0, time))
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
        let length = bytes.iter().take(10).position(|byte| *byte < 0x80)? + 1;
        *number = bytes.split_off(..length)?.iter().rfold(0, |high, byte| high << 7 | u64::from(byte & 0x7f));
    }
    Some(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_survives_with_the_time_that_its_leases_have_left_and_without_events_that_were_cut() {
        let (options, sealed) = (
            GroupOptions::default().after("check"),
            vec![SealedRun { id: 8, end: 3 }, SealedRun { id: 9, end: 350 }],
        );
        let head = Head { options, sealed, frontier: 400, ..Head::default() };
        let leased = |until| State {
            phase: Phase::Leased { lease: 1 << 50, until, is_acked: true },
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

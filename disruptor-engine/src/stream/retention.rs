//! Decides which events retention may remove.
//!
//! The journal removes whole segments by age or size. This module tells it which events must stay anyway:
//! those that a consumer needs now or after a restart, those that the file of timers doesn't cover, and those
//! under a hold. Keeping too much is always safe, so a step that fails only removes less.
//!
//! A stream that opens rebuilds its message ids from its events, so it forgets the ids of removed events,
//! unless `Options::keep_ids` has saved them. Holds and saved ids reach back only over the id window.
//!
//! With [`Options::share_retention`](crate::Options::share_retention), only the leader looks at ages and
//! sizes, so that a failover never changes which events exist. The first event to keep passes three steps:
//!
//! 1. The leader hides the earlier events from readers, so that no new consumer begins among them.
//! 2. It proposes the sequence, by saving it in a note.
//! 3. Once that note is replicated, the sequence is decided, and each replica removes the segments before it.
//!    Replicas have different segments, so each also hides what is left of the earlier events.
//!
//! A proposal rests on what the consumers needed a moment ago. A group that moves back, or a change of role,
//! can make that wrong. Each of them begins a new round, and a proposal of an earlier round is dropped.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use disruptor_journal::{Follow, Retention, Tail};
use disruptor_runtime::Sequence;

use super::StreamCore;
use super::write_ahead::Unwritten;
use crate::Error;
use crate::lock::lock;

/// The note has the first sequence to keep (8 bytes).
pub(crate) const RETENTION_NOTE: &str = "_note-_retention";

/// A hold lasts this much longer than was asked for, so that the following requests need no new one.
const HOLD_SLACK: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct SharedRetention {
    state: Mutex<State>,
    /// Held while the note is saved.
    proposing: Mutex<()>,
    /// In the order of their sequences.
    holds: Mutex<VecDeque<Hold>>,
    /// Whether no event counts as expired. It is outside `state`, because the writer reads it for each batch.
    is_expiry_suspended: AtomicBool,
}

/// A publisher's request to keep the events from `first` on for some time.
#[derive(Debug)]
struct Hold {
    first: Sequence,
    until: Instant,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    leads: bool,
    /// The first event to keep, as the retention note has it.
    proposed: Sequence,
    /// Saves of notes are numbered. The proposal is decided once replication has reached this one.
    proposal_save_number: u64,
    /// The last value that is known to be replicated.
    decided: Sequence,
    /// Readers get no earlier event.
    hidden_below: Sequence,
    /// The number of [`RetentionPause`]s that exist.
    pauses: u32,
    /// Rises when a pause ends, or the role changes. A proposal counts only in the round in which it was
    /// begun.
    round: u64,
}

impl State {
    /// Whether the last proposal isn't yet known to be replicated.
    fn has_undecided_proposal(&self) -> bool {
        self.proposed > self.decided
    }

    fn invalidate_unfinished_proposals(&mut self) {
        self.round += 1;
    }
}

/// Holds retention back while a group moves to an earlier event. Retention sees the group's new position only
/// once it is stored, and could remove the group's events until then.
pub(crate) struct RetentionPause<'a> {
    core: &'a StreamCore,
    /// A journal that decides by itself removes no segment that is being read, and so no later one.
    _oldest: Option<Follow>,
}

impl Drop for RetentionPause<'_> {
    /// Ends the pause.
    fn drop(&mut self) {
        let mut state = lock(&self.core.retention.state);
        assert!(state.pauses > 0, "each pause is counted until it ends");
        state.pauses -= 1;
        // A consumer group may have moved back to older events during the pause. Another thread may already
        // have chosen those events for removal, so keep that thread from proposing them.
        state.invalidate_unfinished_proposals();
    }
}

impl StreamCore {
    /// Keeps retention from deciding to remove further events, until the returned guard is dropped.
    pub(crate) fn pause_retention(&self) -> RetentionPause<'_> {
        lock(&self.retention.state).pauses += 1;
        // Without shared retention, the journal removes old segments by itself, if there is a limit by age or
        // size. But it stops at a segment that is being read, so a reader at the oldest event keeps them all.
        let journal_decides = self.retention_period().is_some() && !self.options.shares_retention;
        let reader = if journal_decides { self.follow_oldest() } else { None };
        RetentionPause { core: self, _oldest: reader }
    }

    /// Sets whether this replica ignores its limits by age and size when it decides which events to remove.
    pub(crate) fn suspend_expiry(&self, is_suspended: bool) {
        // Relaxed is enough. A suspension precedes the leadership, which begins a new round under the lock of
        // `state`. And if the end of a suspension is seen late, events are only removed later.
        self.retention.is_expiry_suspended.store(is_suspended, Ordering::Relaxed);
        self.update_alarm();
    }

    /// Returns the sequence below which a leader may propose to remove the events of the journal `tail`.
    pub(super) fn expirable_end(&self, tail: &Tail) -> Sequence {
        // Relaxed: see the store in `suspend_expiry`.
        if self.retention.is_expiry_suspended.load(Ordering::Relaxed) { 0 } else { tail.expirable() }
    }

    /// Opens a reader at the oldest event, and tries again if retention removes that event meanwhile. Returns
    /// `None` if the journal can't be read. The caller's next read of the journal reports that error.
    fn follow_oldest(&self) -> Option<Follow> {
        let tail = self.tail();
        loop {
            let first = tail.first_sequence().ok()?;
            let reader = tail.follow(first).ok();
            if tail.first_sequence().ok()? == first {
                return reader;
            }
        }
    }

    /// Keeps retention from removing the events that are committed from now on, for at least `duration`. The
    /// stream can then rebuild their message ids after a restart. Only the last `Options::id_window` events
    /// are held.
    pub(super) fn hold_retention(&self, duration: Duration) {
        if self.retention_period().is_none() {
            return;
        }
        let until = Instant::now() + duration;
        let mut holds = lock(&self.retention.holds);
        if holds.back().is_some_and(|last| last.until >= until) {
            return;
        }
        let first = self.signal.committed();
        assert!(holds.back().is_none_or(|last| last.first <= first), "the oldest hold keeps the most");
        holds.push_back(Hold { first, until: until + HOLD_SLACK });
        drop(holds);
        self.update_retention();
    }

    /// Returns the first event to keep for the publishers that have called `hold_retention`, or `None` if all
    /// their holds have ended.
    pub(super) fn first_held(&self) -> Option<Sequence> {
        let mut holds = lock(&self.retention.holds);
        while holds.pop_front_if(|oldest| oldest.until <= Instant::now()).is_some() {}
        let oldest = holds.front()?;
        // A hold keeps events only within the id window, so that a fast publisher can't defeat retention.
        Some(oldest.first.max(self.id_window_start()))
    }

    /// Returns the current round.
    ///
    /// Call this before looking at what consumers need, and pass the result to
    /// [`propose_retention`](Self::propose_retention). That method proposes nothing if the round has changed.
    pub(super) fn retention_round(&self) -> u64 {
        self.retention_state().round
    }

    fn retention_state(&self) -> State {
        *lock(&self.retention.state)
    }

    /// Tells the journal which events it must keep, and which it may remove. A standby also hides the events
    /// that its leader has let expire.
    pub(crate) fn update_retention(&self) {
        let State { leads, proposed, decided, .. } = self.retention_state();
        let expired_below = decided.max(self.removed_on_leader_below());
        // A standby's copies of the consumers' positions can be out of date. So a standby keeps no expired
        // events for a consumer that is able to skip them, such as a group.
        let skippable_below = if leads { 0 } else { expired_below };
        let tail = self.tail();
        tail.keep_from(self.first_to_keep(skippable_below));
        tail.release_before(expired_below);
        if self.options.shares_retention && !leads {
            self.hide_on_standby(proposed);
        }
        // An idle stream has an alarm that wakes it for retention, which may now have more to remove.
        self.update_alarm();
    }

    /// On a standby, returns the sequence below which the leader has removed all events. Otherwise returns 0.
    fn removed_on_leader_below(&self) -> Sequence {
        // The replication code reports both values in memory, so even a standby with a full disk learns them.
        let reported_at_opening = self.options.released;
        let reported_by_write_ahead_log = self.unwritten.as_ref().map_or(0, Unwritten::released);
        if self.is_standby() { reported_at_opening.max(reported_by_write_ahead_log) } else { 0 }
    }

    /// Returns the first event that is still needed by a publisher's `hold_retention`, by a consumer or by a
    /// timer. A consumer that can skip events, such as a group, needs no event below `skippable_below`.
    fn first_to_keep(&self, skippable_below: Sequence) -> Sequence {
        let for_holds = self.first_held().unwrap_or(Sequence::MAX);
        let for_consumers = self.consumers.first_needed(skippable_below).unwrap_or(Sequence::MAX);
        let for_timers = self.timers.first_needed();
        for_holds.min(for_consumers).min(for_timers)
    }

    /// Hides the events below `proposed` from a standby's readers. `proposed` is the first event that the
    /// leader wants to keep.
    fn hide_on_standby(&self, proposed: Sequence) {
        // Some consumers, such as groups, can skip the events below `proposed`. Others, such as a service,
        // can't, so the events that they still need stay visible.
        let first_needed = self.consumers.first_needed(proposed).unwrap_or(Sequence::MAX);
        let mut state = lock(&self.retention.state);
        // The caller read the role and `proposed` before this lock was taken, so they may have changed.
        if !state.leads && state.proposed == proposed {
            state.hidden_below = proposed.min(first_needed);
        }
    }

    /// Returns the oldest event that readers get.
    pub(crate) fn first_sequence(&self) -> Result<Sequence, Error> {
        let stored = self.tail().first_sequence().map_err(|error| self.record_if_damage(error.into()))?;
        Ok(stored.max(self.first_visible()))
    }

    /// Returns the first event that shared retention still lets readers see. The journal may have earlier
    /// events, but the leader has let them expire. Returns 0 if retention isn't shared.
    pub(crate) fn first_visible(&self) -> Sequence {
        // On a standby that lags, `hidden_below` can lie beyond the committed events, hence the `min`.
        self.retention_state().hidden_below.min(self.signal.committed())
    }

    /// Loads the stored proposal for the first event to keep. It may never have reached another replica, so
    /// retention doesn't act on it yet.
    pub(super) fn load_undecided_proposal(&self) {
        if self.options.shares_retention {
            let proposed = self.read_retention_note().unwrap_or(0);
            lock(&self.retention.state).proposed = proposed;
        }
    }

    /// Loads the proposal that has just come from the leader, and lets retention act on it.
    pub(crate) fn load_retention_proposal(&self) {
        if !self.options.shares_retention {
            return;
        }
        // If the proposal is missing or unreadable, use 0, which lets no event expire.
        let proposed = self.read_retention_note().unwrap_or(0);
        let mut state = lock(&self.retention.state);
        state.proposed = proposed;
        state.decided = proposed;
        drop(state);
        self.update_retention();
    }

    /// Returns the proposal in the retention note, or `None` if the note is missing or unreadable.
    fn read_retention_note(&self) -> Option<Sequence> {
        let note = self.consumers.get(RETENTION_NOTE)?;
        let Ok(Some((_, bytes))) = note.load_snapshot() else { return None };
        bytes.try_into().ok().map(Sequence::from_le_bytes)
    }

    /// Sets whether this replica is the leader, which decides which events all replicas keep. Does nothing
    /// without shared retention.
    pub(crate) fn set_retention_leader(&self, leads: bool) {
        if !self.options.shares_retention || self.retention_state().leads == leads {
            return;
        }
        self.change_retention_role(leads);
        self.propose_oldest_event();
        self.update_retention();
    }

    /// Stores the new role. A new leader takes over the latest proposal, which is to remove the events below
    /// `state.proposed`.
    fn change_retention_role(&self, leads: bool) {
        let mut state = lock(&self.retention.state);
        state.leads = leads;
        // Another thread may have chosen events to remove under the old role. A consumer may need those
        // events by now, so keep that thread from proposing them.
        state.invalidate_unfinished_proposals();
        if leads {
            // As a standby, this replica may still have shown some events below `proposed`.
            state.hidden_below = state.proposed;
            // An undecided proposal takes effect once its save, number `proposal_save_number`, is replicated.
            // Get such a number without saving again: a new leader replicates its stored proposal anyway.
            state.proposal_save_number =
                if state.has_undecided_proposal() { self.notes.announce_save() } else { 0 };
        }
    }

    /// On the leader, proposes that all replicas remove the events before the leader's oldest one.
    ///
    /// Under a release up to dd7a798a, this replica may have removed more events than the others. The
    /// proposal makes all replicas begin at the same event again.
    fn propose_oldest_event(&self) {
        // With `Retention::All`, any old events that are missing here were lost, not expired. The other
        // replicas must keep their copies.
        if self.options.retention == Retention::All {
            return;
        }
        self.propose_retention(self.tail().first_sequence().unwrap_or(0), self.retention_round());
    }

    /// Whether this replica is the leader, and `first` would let more events expire than its last proposal.
    pub(super) fn may_propose_removal_below(&self, first: Sequence) -> bool {
        let state = self.retention_state();
        state.leads && first > state.proposed
    }

    /// On the leader, proposes that all replicas remove the events below `wanted_first`.
    ///
    /// The caller must get `round_at_start` from `retention_round` before it chooses `wanted_first`. If the
    /// round has changed since, the choice may be outdated, and nothing is proposed.
    pub(super) fn propose_retention(&self, wanted_first: Sequence, round_at_start: u64) {
        let _one_at_a_time = lock(&self.retention.proposing);
        if !self.may_propose_removal_below(wanted_first) {
            return;
        }
        // Some message ids must outlive their events (`Options::keep_ids`), so save those ids first. If that
        // save is put off, the events must stay. `first` is then below `wanted_first`, so check again.
        let first = self.save_ids_below(wanted_first);
        if !self.may_propose_removal_below(first) {
            return;
        }
        let Some(was_hidden_below) = self.try_hide_on_leader(first, round_at_start) else { return };
        let note = self.consumers.get_or_add(RETENTION_NOTE);
        let saved = note.and_then(|note| note.save_snapshot(self.signal.committed(), &first.to_le_bytes()));
        #[cfg(feature = "tracing")]
        tracing::debug!(first, is_saved = saved.is_ok(), "proposing to remove the earlier events");
        let mut state = lock(&self.retention.state);
        match saved {
            Ok(()) => {
                state.proposed = first;
                state.proposal_save_number = self.notes.announce_save();
            }
            // Show the events again. Retention's next turn makes another attempt.
            Err(_) => state.hidden_below = was_hidden_below,
        }
    }

    /// Hides the events below `first`, so that no consumer begins among them. Returns the old `hidden_below`,
    /// or `None` if nothing may be hidden now.
    ///
    /// `chosen_in_round` is the value that `state.round` had before the caller chose `first`.
    fn try_hide_on_leader(&self, first: Sequence, chosen_in_round: u64) -> Option<Sequence> {
        let mut state = lock(&self.retention.state);
        // In a later round, a consumer may need events below `first`.
        (state.pauses == 0 && state.round == chosen_in_round)
            .then(|| std::mem::replace(&mut state.hidden_below, first))
    }

    /// Lets the journal remove the events below `state.proposed`, if the leader's proposal to do so is
    /// replicated. `replicated_saves` is how many of the stream's saves of notes are replicated so far.
    pub(crate) fn decide_retention_if_replicated(&self, replicated_saves: u64) {
        let mut state = lock(&self.retention.state);
        if state.leads && state.has_undecided_proposal() && replicated_saves >= state.proposal_save_number {
            state.decided = state.proposed;
            drop(state);
            self.update_retention();
        }
    }
}

//! Decides which events retention may remove.
//!
//! The journal removes whole segments by age or size. This module tells it which events must stay anyway:
//! those that a consumer needs now or after a restart, those that the file of timers doesn't cover, and those
//! under a hold. Keeping too much is always safe, so a step that fails only removes less.
//!
//! A *hold* is a publisher's request to keep its next events for some time. A stream that opens rebuilds its
//! message ids from its events, so it forgets the ids of removed events, unless `Options::keep_ids` has saved
//! them. Ids count only within the *id window*, which is a fixed number of the latest events.
//!
//! With [`Options::share_retention`](crate::Options::share_retention), only the leader looks at ages and
//! sizes, so that a failover never changes which events exist. The first event to keep passes three steps:
//!
//! 1. The leader hides the earlier events from readers, so that no new consumer begins among them.
//! 2. It *proposes* the sequence, by saving it in a note.
//! 3. Once that note is replicated, the sequence is *decided*, and each replica removes the segments before
//!    it. Replicas have different segments, so each also hides what is left of the earlier events.
//!
//! A proposal rests on what the consumers needed a moment ago. A group that moves back, or a change of role,
//! can make that wrong. Each of them begins a new *round*, and a proposal of an earlier round is dropped.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use disruptor_journal::{Follow, Retention};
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
}

/// Keeps the events from `first` on.
#[derive(Debug)]
struct Hold {
    first: Sequence,
    until: Instant,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    leads: bool,
    /// The value of the note.
    proposed: Sequence,
    /// How many saves of notes must be replicated for the proposal to count.
    saves_needed: u64,
    /// The last value that is known to be replicated.
    decided: Sequence,
    /// Readers get no earlier event.
    first: Sequence,
    /// The number of [`RetentionPause`]s that exist.
    pauses: u32,
    /// Rises when a pause ends, or the role changes. A proposal counts only in the round in which it was
    /// begun.
    round: u64,
}

/// Holds retention back while a group moves to an earlier event. Retention sees the group's new position only
/// once it is stored, and could remove the group's events until then.
pub(crate) struct RetentionPause<'a> {
    core: &'a StreamCore,
    /// A journal that decides by itself removes no segment that is being read, and so no later one.
    _oldest: Option<Follow>,
}

impl Drop for RetentionPause<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.core.retention.state);
        assert!(state.pauses > 0, "each pause is counted until it ends");
        state.pauses -= 1;
        // The group may need earlier events now. The new round drops any proposal that was begun before.
        state.round += 1;
    }
}

impl StreamCore {
    /// Keeps retention from deciding to remove further events, until the returned guard is dropped.
    pub(crate) fn pause_retention(&self) -> RetentionPause<'_> {
        // With shared retention, the leader proposes no removal while this count is above 0.
        lock(&self.retention.state).pauses += 1;
        // Without shared retention, the journal applies any limit by age or size by itself. The journal
        // removes no segment that is being read, so a reader at the oldest event keeps all segments.
        let journal_decides = self.retention_period().is_some() && !self.options.shares_retention;
        let reader = if journal_decides { self.follow_oldest() } else { None };
        RetentionPause { core: self, _oldest: reader }
    }

    /// Opens a reader at the oldest event, and tries again if retention removes that event meanwhile. Returns
    /// `None` if the journal can't be read, which the caller's next step reports.
    fn follow_oldest(&self) -> Option<Follow> {
        let tail = self.tail();
        loop {
            let first = tail.first_sequence().ok()?;
            let follow = tail.follow(first).ok();
            if tail.first_sequence().ok()? == first {
                return follow;
            }
        }
    }

    /// Keeps retention from removing any event that is committed from now on, for at least this long. A
    /// publisher asks for this so that the stream still knows these events' ids after a restart. An event
    /// that leaves the id window isn't held any longer.
    pub(super) fn hold_retention(&self, time: Duration) {
        let events_can_expire = self.retention_period().is_some();
        if !events_can_expire {
            return;
        }
        let until = Instant::now() + time;
        let mut holds = lock(&self.retention.holds);
        let is_held_already = holds.back().is_some_and(|last| last.until >= until);
        if is_held_already {
            return;
        }
        let first = self.signal.committed();
        assert!(holds.back().is_none_or(|last| last.first <= first), "the oldest hold keeps the most");
        holds.push_back(Hold { first, until: until + HOLD_SLACK });
        drop(holds);
        self.update_retention();
    }

    /// Drops the holds that have ended, and returns the first event that is still held for its id, if any.
    /// Events before the id window aren't held, because their ids are forgotten anyway.
    pub(super) fn first_held(&self) -> Option<Sequence> {
        let mut holds = lock(&self.retention.holds);
        while holds.front().is_some_and(|oldest| oldest.until <= Instant::now()) {
            holds.pop_front();
        }
        let oldest = holds.front()?;
        Some(oldest.first.max(self.window_start()))
    }

    /// Returns a counter that rises whenever a pause of retention ends or this replica's role changes. Call
    /// this before looking at what consumers need, and pass the result to
    /// [`propose_retention`](Self::propose_retention), which drops the proposal if the counter has risen
    /// since.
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
        // The events below `released` have expired on the leader, so this replica may remove them too.
        let released = decided.max(self.released_to_standby());
        // A standby's copies of the consumers' positions can lag, and must not keep those events. So on a
        // standby, a position below `released` is overridden if its consumer can skip events. On the leader,
        // every position counts.
        let overridden_below = if leads { 0 } else { released };
        let tail = self.tail();
        tail.keep_from(self.first_to_keep(overridden_below));
        tail.release_before(released);
        if self.options.shares_retention && !leads {
            self.hide_on_standby(proposed);
        }
        // An idle stream has an alarm that wakes it for retention, which may now have more to remove.
        self.update_alarm();
    }

    /// Returns the sequence below which the leader has removed all events, as far as the replication code has
    /// said so by calling `release_before`. That is how a standby with a full disk learns of the removal.
    /// Returns 0 if this stream isn't a standby.
    fn released_to_standby(&self) -> Sequence {
        let told_at_opening = self.options.released;
        // `unwritten` exists only if the stream has a write-ahead log, as it has with Raft.
        let told_while_open = self.unwritten.as_ref().map_or(0, Unwritten::released);
        if self.is_standby() { told_at_opening.max(told_while_open) } else { 0 }
    }

    /// Returns the first event that a hold, a consumer or a timer still needs. A consumer that can skip
    /// events, such as a group, counts as if it had reached at least `overridden_below`.
    fn first_to_keep(&self, overridden_below: Sequence) -> Sequence {
        let for_holds = self.first_held().unwrap_or(Sequence::MAX);
        let for_consumers = self.consumers.needed(overridden_below).unwrap_or(Sequence::MAX);
        let for_timers = self.timers.needed();
        for_holds.min(for_consumers).min(for_timers)
    }

    /// Hides the events below `proposed` from a standby's readers. `proposed` is the first event that the
    /// leader wants to keep.
    fn hide_on_standby(&self, proposed: Sequence) {
        // `needed` is the first event that a consumer needs. It is below `proposed` only for a consumer that
        // can't skip events, such as a service. That consumer's events must stay visible.
        let needed = self.consumers.needed(proposed).unwrap_or(Sequence::MAX);
        let mut state = lock(&self.retention.state);
        // The caller read the role and `proposed` before this lock was taken, so they may have changed.
        let is_still_current = !state.leads && state.proposed == proposed;
        if is_still_current {
            state.first = proposed.min(needed);
        }
    }

    /// Returns the oldest event that readers get.
    pub(crate) fn first_sequence(&self) -> Result<Sequence, Error> {
        let stored = self.tail().first_sequence().map_err(|error| self.noticed(error.into()))?;
        Ok(stored.max(self.first_visible()))
    }

    /// Returns the first event that shared retention still lets readers see. The journal may have earlier
    /// events, but the leader has let them expire. Returns 0 if retention isn't shared.
    pub(crate) fn first_visible(&self) -> Sequence {
        // A standby that lags may not have committed the leader's first event yet.
        self.retention_state().first.min(self.signal.committed())
    }

    /// Loads the proposal from the retention note. `is_decided` is true if the note has just come from the
    /// leader. A note that was found on the disk may hold a proposal that was never replicated.
    pub(crate) fn load_retention(&self, is_decided: bool) {
        if !self.options.shares_retention {
            return;
        }
        // A note is stored as the snapshot of a consumer with the note's name. A missing or unreadable note
        // counts as 0, so more events are kept until the next decision.
        let note = self.consumers.get(RETENTION_NOTE).and_then(|note| note.load_snapshot().ok()?);
        let proposed = note.and_then(|(_, bytes)| bytes.try_into().ok()).map_or(0, Sequence::from_le_bytes);
        let mut state = lock(&self.retention.state);
        state.proposed = proposed;
        state.decided = if is_decided { proposed } else { 0 };
        drop(state);
        self.update_retention();
    }

    /// Sets whether this replica is the leader, which decides which events all replicas keep. Does nothing
    /// without shared retention.
    pub(crate) fn lead_retention(&self, leads: bool) {
        if !self.options.shares_retention || self.retention_state().leads == leads {
            return;
        }
        self.change_retention_role(leads);
        // A new leader makes all replicas begin at its own oldest event. On a standby, this proposes nothing.
        self.propose_oldest_event();
        self.update_retention();
    }

    /// Stores the new role, and begins a new round. A new leader also takes the last proposal over.
    fn change_retention_role(&self, leads: bool) {
        let mut state = lock(&self.retention.state);
        state.leads = leads;
        // The new round drops a proposal that was begun in the old role. A consumer might have arrived since,
        // and need the events that the proposal would remove.
        state.round += 1;
        if leads {
            // Hide all events below the proposal. As a standby, this replica may have shown some of them.
            state.first = state.proposed;
            // An open proposal is decided only once its note is replicated. The note needn't be saved again,
            // because a new leader replicates all its notes. `announce` counts one more save all the same,
            // and returns the total. `confirm_retention` decides the proposal once that many are replicated.
            let has_open_proposal = state.proposed > state.decided;
            state.saves_needed = if has_open_proposal { self.notes.announce() } else { 0 };
        }
    }

    /// On the leader, proposes its oldest event as the first to keep, so that all replicas begin there. An
    /// earlier release of this program may have removed more events here than on the other replicas.
    fn propose_oldest_event(&self) {
        // If the stream keeps all events, missing old events are a loss, which must not spread to the other
        // replicas.
        if self.options.retention == Retention::All {
            return;
        }
        self.propose_retention(self.tail().first_sequence().unwrap_or(0), self.retention_round());
    }

    /// Whether this replica is the leader, and `first` would let more events expire than its last proposal.
    pub(super) fn may_propose(&self, first: Sequence) -> bool {
        let state = self.retention_state();
        state.leads && first > state.proposed
    }

    /// Proposes that all replicas remove the events below `first`, if this replica may do so now. It hides
    /// these events from readers, and then saves `first` in the retention note. `round` is what
    /// `retention_round` returned before the caller chose `first`.
    pub(super) fn propose_retention(&self, first: Sequence, round: u64) {
        let _one_at_a_time = lock(&self.retention.proposing);
        if !self.may_propose(first) {
            return;
        }
        // Some message ids must outlive their events (`Options::keep_ids`), so save those ids first. If a
        // publisher has locked the ids, this returns an earlier sequence, which needs the check again.
        let first = self.save_ids_below(first);
        if !self.may_propose(first) {
            return;
        }
        let Some(previous_first) = self.hide_on_leader(first, round) else { return };
        let note = self.consumers.get_or_add(RETENTION_NOTE);
        let saved = note.and_then(|note| note.save_snapshot(self.signal.committed(), &first.to_le_bytes()));
        let mut state = lock(&self.retention.state);
        match saved {
            Ok(()) => {
                state.proposed = first;
                // `announce` wakes the replication code, and returns the number of saves of notes so far.
                // Once that many are replicated, `confirm_retention` decides the proposal.
                state.saves_needed = self.notes.announce();
            }
            // Show the events again. Retention's next turn makes another attempt.
            Err(_) => state.first = previous_first,
        }
    }

    /// Hides the events below `first`, so that no consumer begins among them. Returns the first event that
    /// was visible until now. Does nothing and returns `None` if retention is paused, or `round` is over.
    fn hide_on_leader(&self, first: Sequence, round: u64) -> Option<Sequence> {
        let mut state = lock(&self.retention.state);
        if state.pauses > 0 || state.round != round {
            return None;
        }
        Some(std::mem::replace(&mut state.first, first))
    }

    /// Decides the leader's last proposal once its note is replicated, so that the journal may remove the
    /// earlier events. `replicated_saves` counts the saves of all notes that are replicated so far.
    pub(crate) fn confirm_retention(&self, replicated_saves: u64) {
        let mut state = lock(&self.retention.state);
        let has_open_proposal = state.leads && state.proposed > state.decided;
        if has_open_proposal && replicated_saves >= state.saves_needed {
            state.decided = state.proposed;
            drop(state);
            self.update_retention();
        }
    }
}

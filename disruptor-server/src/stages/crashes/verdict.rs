//! Decides how to respond to a crash.
//!
//! An event is dead-lettered only because of fatal signals on the stage's own thread. A kill doesn't prove
//! that the event is at fault, because the kernel's OOM killer and an operator send the same signal. Repeated
//! kills therefore only halt the stage, so no event is lost.

use serde::{Deserialize, Serialize};

use super::log::{Crash, Place};

/// An event is dead-lettered after it has caused this many fatal signals, provided that no other stage was
/// running when the last signal was raised. A failed allocation can happen on any thread, so one signal isn't
/// enough.
const SIGNALS_WHEN_ALONE: u32 = 2;

/// An event is dead-lettered after this many fatal signals even if another stage was running. That other
/// stage may be blocked, so the event may never get to run alone.
const SIGNALS_AMONG_OTHERS: u32 = 3;

/// A stage halts after it has caused this many fatal signals, even if they came from different events.
const MAX_STAGE_SIGNALS: u32 = 5;

/// A stage pauses once the process has been killed this many times during the same event. After one more
/// kill, the stage halts.
const KILLS_BEFORE_PAUSE: u32 = 3;

/// Crashes that are further apart than this are unrelated.
const RELATED_SECONDS: u64 = 3_600;

/// What a stage does when it reaches the event or activity at which it crashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    /// The stage has advanced beyond the point of the crash.
    Cleared,
    /// The stage tries again while no other stage runs.
    Suspect,
    /// Like `Suspect`, but the stage first waits and raises an alert.
    Paused,
    DeadLetter,
    /// The stage waits for an operator.
    Halted,
}

/// The crashes of one stage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The place of the last crash.
    pub(super) place: Place,
    pub(super) verdict: Verdict,
    /// The number of fatal signals at `place`.
    pub(super) signals: u32,
    /// The number of other crashes at `place`.
    pub(super) kills: u32,
    /// The total number of fatal signals in this stage.
    pub(super) stage_signals: u32,
    /// When the last crash was noticed, in seconds since 1970.
    pub(super) time: u64,
}

/// Drops the records that no longer matter.
pub(super) fn expire(records: &mut Vec<Record>, now: u64) {
    records.retain(|record| {
        let age = now.saturating_sub(record.time);
        match record.verdict {
            Verdict::Halted => true,
            Verdict::Cleared => age < RELATED_SECONDS && record.stage_signals > 0,
            // Keep unresolved records longer. The stage may not have retried yet, because it is stopped or
            // the server was down.
            Verdict::Suspect | Verdict::Paused | Verdict::DeadLetter => age < 24 * RELATED_SECONDS,
        }
    });
}

/// Adds a crash to the records of the stages that were running, and gives each a new verdict. A fatal signal
/// counts only against the stage that raised it, and a kill counts against all of them.
pub(super) fn judge(records: &mut Vec<Record>, crash: &Crash, now: u64) {
    // Each stage is judged once. For the stage that raised the signal, the signal replaces its marker.
    let others = crash.marked.iter().filter(|place| crash.fatal.is_none_or(|fatal| fatal.id != place.id));
    for &place in others.chain(&crash.fatal) {
        let mut record = carry_over(records, place, now);
        if crash.fatal == Some(place) {
            record.signals += 1;
            record.stage_signals += 1;
        } else if crash.fatal.is_none() {
            record.kills += 1;
        }
        record.verdict = decide(&record, crash);
        records.push(record);
    }
}

/// Removes the stage's earlier record, and returns one for a crash at `place` that has the counts so far. The
/// counts of a place carry over only if the stage has crashed there last, and hasn't got past it since.
fn carry_over(records: &mut Vec<Record>, place: Place, now: u64) -> Record {
    let fresh =
        Record { place, verdict: Verdict::Suspect, signals: 0, kills: 0, stage_signals: 0, time: now };
    let Some(index) = records.iter().position(|it| it.place.id == place.id) else { return fresh };
    let earlier = records.swap_remove(index);
    let is_repeat = earlier.place == place && earlier.verdict != Verdict::Cleared;
    let (signals, kills) = if is_repeat { (earlier.signals, earlier.kills) } else { (0, 0) };
    Record { signals, kills, stage_signals: earlier.stage_signals, ..fresh }
}

/// Returns the verdict on a record whose counts already include this crash. An event that has caused enough
/// fatal signals becomes a dead letter. The stage halts if the same happens in an activity between events, if
/// it has caused too many signals in total, or after too many kills. Otherwise it tries again, after a pause
/// if one more kill would halt it.
fn decide(record: &Record, crash: &Crash) -> Verdict {
    let Record { place, signals, kills, stage_signals, .. } = *record;
    let is_culprit = crash.fatal == Some(place);
    let ran_alone = crash.marked == [place];
    let needed = if ran_alone { SIGNALS_WHEN_ALONE } else { SIGNALS_AMONG_OTHERS };
    let is_proven = is_culprit && signals >= needed;
    let crashes_often = is_culprit && stage_signals >= MAX_STAGE_SIGNALS;
    let is_event = place.sequence >= 0;
    if is_proven && is_event {
        Verdict::DeadLetter
    } else if is_proven || crashes_often || kills > KILLS_BEFORE_PAUSE {
        Verdict::Halted
    } else if kills == KILLS_BEFORE_PAUSE {
        Verdict::Paused
    } else {
        Verdict::Suspect
    }
}

/// Returns the number of related crashes in a row, including this one.
pub(super) fn consecutive_crashes(crash: &Crash, now: u64) -> u64 {
    let is_related = now.saturating_sub(crash.started) < RELATED_SECONDS;
    if is_related { crash.earlier_crashes.saturating_add(1) } else { 1 }
}

#[cfg(test)]
mod tests {
    use super::super::log::StageId;
    use super::Verdict::*;
    use super::*;

    fn at(stage: u64, sequence: i64) -> Place {
        Place { id: StageId { pipeline: 1, stage }, sequence }
    }

    /// Returns the verdict on one stage after each crash.
    fn verdicts(stage: u64, crashes: &[(Option<Place>, &[Place])]) -> Vec<Verdict> {
        let mut records = Vec::new();
        let judge = |(fatal, marked): &(Option<Place>, &[Place])| {
            judge(&mut records, &Crash { fatal: *fatal, marked: marked.to_vec(), ..Crash::default() }, 0);
            records.iter().find(|it| it.place.id.stage == stage).map_or(Cleared, |it| it.verdict)
        };
        crashes.iter().map(judge).collect()
    }

    #[test]
    fn a_second_signal_proves_guilt_only_if_the_stage_ran_alone() {
        let own = at(1, 7);
        let other = at(2, 3);
        assert_eq!(verdicts(1, &[(Some(own), &[]), (Some(own), &[own])]), [Suspect, DeadLetter]);
        let both = [own, other];
        let together = [(Some(own), &both[..]); 3];
        assert_eq!(verdicts(1, &together), [Suspect, Suspect, DeadLetter]);
        assert_eq!(verdicts(2, &together), [Suspect; 3]);
    }

    #[test]
    fn kills_never_make_a_dead_letter() {
        let marked = [at(1, 7)];
        let kills = [(None, &marked[..]); 5];
        assert_eq!(verdicts(1, &kills), [Suspect, Suspect, Paused, Halted, Halted]);
        let progress: Vec<_> = (0..9).map(|sequence| [at(1, sequence)]).collect();
        let kills: Vec<_> = progress.iter().map(|marked| (None, &marked[..])).collect();
        assert_eq!(verdicts(1, &kills), [Suspect; 9]);
    }

    #[test]
    fn a_stage_halts_if_it_crashes_on_many_events_or_between_events() {
        let signals: Vec<_> = (0..5).map(|sequence| (Some(at(1, sequence)), &[][..])).collect();
        assert_eq!(verdicts(1, &signals), [Suspect, Suspect, Suspect, Suspect, Halted]);
        let start = at(1, -1);
        assert_eq!(verdicts(1, &[(Some(start), &[]), (Some(start), &[start])]), [Suspect, Halted]);
    }

    #[test]
    fn only_a_halt_never_expires() {
        let record =
            |verdict| Record { place: at(1, 7), verdict, signals: 1, kills: 0, stage_signals: 1, time: 0 };
        let mut records = [Cleared, Suspect, DeadLetter, Halted].map(record).to_vec();
        expire(&mut records, RELATED_SECONDS);
        assert_eq!(records.len(), 3);
        expire(&mut records, u64::MAX);
        assert_eq!(records, [record(Halted)]);
    }
}

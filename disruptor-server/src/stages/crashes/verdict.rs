//! Decides how to respond to a crash.
//!
//! An event is dead-lettered only because of fatal signals on the stage's own thread. A kill doesn't prove
//! that the event is at fault, because the kernel's OOM killer and an operator send the same signal. Repeated
//! kills therefore only halt the stage, so no event is lost.

use std::cmp::Ordering;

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

/// The crashes of one stage, and the verdict on the last one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CrashRecord {
    /// The place of the last crash.
    pub(super) place: Place,
    pub(super) verdict: Verdict,
    /// The number of fatal signals at `place`.
    pub(super) signals: u32,
    /// The number of kills at `place`: crashes for which no stage has recorded a fatal signal.
    pub(super) kills: u32,
    /// The total number of fatal signals in this stage.
    pub(super) stage_signals: u32,
    /// When the last crash was noticed, in seconds since 1970.
    pub(super) time: u64,
}

/// Drops the records that no longer matter.
pub(super) fn expire(records: &mut Vec<CrashRecord>, now: u64) {
    records.retain(|record| {
        let age = now.saturating_sub(record.time);
        match record.verdict {
            // A halt lasts until an operator restarts the stage.
            Verdict::Halted => true,
            // The stage has got past the crash. Only `stage_signals`, its total of fatal signals, still
            // matters, because too many of them halt the stage.
            Verdict::Cleared => age < RELATED_SECONDS && record.stage_signals > 0,
            // Keep unresolved records longer. The stage may not have retried yet, because it is stopped or
            // the server was down.
            Verdict::Suspect | Verdict::Paused | Verdict::DeadLetter => age < 24 * RELATED_SECONDS,
        }
    });
}

/// Adds a crash to the records of the stages that were running, and gives each a new verdict. Only markers
/// show which stages those were, so usually none is known for the first crash.
pub(super) fn judge(records: &mut Vec<CrashRecord>, crash: &Crash, now: u64) {
    if let Some(fatal) = crash.fatal {
        return judge_signal(records, fatal, &crash.marked, now);
    }
    for &place in &crash.marked {
        let mut record = carry_over(records, place, now);
        record.kills += 1;
        record.verdict = verdict_on_kills(record.kills);
        records.push(record);
    }
}

/// Counts a fatal signal against the stage that raised it. `fatal` names that stage, and what it was doing.
/// The other stages that were `running` get a new verdict too, but nothing is added to their counts.
fn judge_signal(records: &mut Vec<CrashRecord>, fatal: Place, running: &[Place], now: u64) {
    for &place in running.iter().filter(|place| place.id != fatal.id) {
        let mut bystander = carry_over(records, place, now);
        // A bystander normally becomes a `Suspect`, which retries alone. It is paused or halted instead if
        // the process was killed too often at this place before.
        bystander.verdict = verdict_on_kills(bystander.kills);
        records.push(bystander);
    }
    let mut culprit = carry_over(records, fatal, now);
    culprit.signals += 1;
    culprit.stage_signals += 1;
    // `running` can be empty although other stages ran, because stages record their work only after a first
    // crash. So the culprit counts as alone only if `running` lists exactly the culprit.
    let ran_alone = *running == [fatal];
    culprit.verdict = verdict_on_culprit(&culprit, ran_alone);
    records.push(culprit);
}

/// Removes the stage's earlier record from `records`, and returns a new one for a crash at `place`. The
/// caller must count the crash in the new record, and add that record to `records`.
fn carry_over(records: &mut Vec<CrashRecord>, place: Place, now: u64) -> CrashRecord {
    let mut record =
        CrashRecord { place, verdict: Verdict::Suspect, signals: 0, kills: 0, stage_signals: 0, time: now };
    let Some(index) = records.iter().position(|it| it.place.id == place.id) else { return record };
    let earlier = records.swap_remove(index);
    record.stage_signals = earlier.stage_signals;
    if earlier.place == place && earlier.verdict != Verdict::Cleared {
        record.signals = earlier.signals;
        record.kills = earlier.kills;
    }
    record
}

/// Returns the verdict on the stage that has raised a fatal signal. Its record already counts that signal.
fn verdict_on_culprit(record: &CrashRecord, ran_alone: bool) -> Verdict {
    let needed_signals = if ran_alone { SIGNALS_WHEN_ALONE } else { SIGNALS_AMONG_OTHERS };
    if record.signals >= needed_signals {
        // A negative sequence is an activity between events, which can't become a dead letter.
        let is_event = record.place.sequence >= 0;
        return if is_event { Verdict::DeadLetter } else { Verdict::Halted };
    }
    if record.stage_signals >= MAX_STAGE_SIGNALS {
        return Verdict::Halted;
    }
    // There are too few signals for either limit. But the process may also have been killed at this place.
    verdict_on_kills(record.kills)
}

/// Returns the verdict that follows from this many kills at the same place.
fn verdict_on_kills(kills: u32) -> Verdict {
    match kills.cmp(&KILLS_BEFORE_PAUSE) {
        Ordering::Less => Verdict::Suspect,
        Ordering::Equal => Verdict::Paused,
        Ordering::Greater => Verdict::Halted,
    }
}

/// Returns the number of related crashes in a row, including this one. A crash is related to the earlier ones
/// if its process started only recently.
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
        let record = |verdict| CrashRecord {
            place: at(1, 7),
            verdict,
            signals: 1,
            kills: 0,
            stage_signals: 1,
            time: 0,
        };
        let mut records = [Cleared, Suspect, DeadLetter, Halted].map(record).to_vec();
        expire(&mut records, RELATED_SECONDS);
        assert_eq!(records.len(), 3);
        expire(&mut records, u64::MAX);
        assert_eq!(records, [record(Halted)]);
    }
}

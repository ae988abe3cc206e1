//! Finds a stage that compares the log's time with the real clock.
//!
//! Such a stage looks deterministic while all of its deadlines are far in the future, or far in the past. So
//! the log is replayed at both extremes. If a result depends on the side, a bisection finds the date at which
//! it flips. The log at that date then gives another result as real time passes, which proves the fault. A
//! stage that compares with a fixed date flips too, but not with real time.

use std::thread;
use std::time::{Duration, Instant, SystemTime};

use super::Fault;
use super::replica::{Checks, Disk, Found};
use crate::base::declaration::Declaration;
use crate::base::sync::nanos;
use crate::stages::machine::{Results, show};

/// The extremes are this far from the real clock: 7,000 days, which keeps the time of day and the weekday.
const EXTREME_NANOS: i64 = 7_000 * DAY_NANOS;
const DAY_NANOS: i64 = 86_400_000_000_000;

/// The precision of the bisection.
const PRECISION_NANOS: i64 = 10_000_000;

/// How long a result may take to flip after its date. A clock that is read in whole seconds needs two.
const MAX_FLIP_DELAY: Duration = Duration::from_millis(2_200);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How many results that depend on the side are examined. Each can take `MAX_FLIP_DELAY`.
const MAX_SUSPECTS: usize = 2;

/// What is compared: everything, or only the sizes if the results contain times.
type Measure = fn(&Results) -> u64;
const MEASURES: [Measure; 2] = [Results::hash, |results| {
    let outputs = results.outputs().map(|(_, encoded)| encoded.len());
    outputs
        .chain(results.reply.as_ref().map(Vec::len))
        .fold(0, |sizes, size| sizes.rotate_left(16) ^ size as u64)
}];

fn now() -> i64 {
    nanos(SystemTime::now()).cast_signed()
}

/// Replays the first entries as if the log had begun at `start`. It stops at a failure.
fn replay<D: Declaration>(checks: &Checks<D>, disk: &Disk, entries: usize, start: i64) -> Vec<Results> {
    let shift = start.saturating_sub_unsigned(disk.log[0].time);
    let Ok(mut replica) = checks.start_shifted(disk, None, shift) else { return Vec::new() };
    let results = (0..).zip(&disk.log[..entries]).map(|(sequence, logged)| {
        replica.machine.apply((sequence, logged.time.saturating_add_signed(shift)), logged.written.entry())
    });
    results.map_while(Result::ok).collect()
}

pub(super) fn check<D: Declaration>(checks: &Checks<D>, disk: &Disk) -> Result<(), Found> {
    if disk.log.is_empty() {
        return Ok(());
    }
    let run = |offset: i64| replay(checks, disk, disk.log.len(), now() + offset);
    // Two dates on each side show which results don't simply contain the date.
    let (past, future) = (-EXTREME_NANOS, EXTREME_NANOS);
    let sides = [[past, past - 7 * DAY_NANOS].map(run), [future, future + 7 * DAY_NANOS].map(run)];
    let entries = sides.iter().flatten().map(Vec::len).min().unwrap_or(0);
    let suspect = |entry: usize| {
        MEASURES.into_iter().find_map(|measure| {
            let [past, future] = sides.each_ref().map(|runs| runs.each_ref().map(|run| measure(&run[entry])));
            let stable = [past, future].into_iter().position(|side| side[0] == side[1])?;
            (past[0] != future[0]).then_some((entry, measure, [past, future][stable][0], stable == 0))
        })
    };
    for (entry, measure, stable, is_past) in (0..entries).filter_map(suspect).take(MAX_SUSPECTS) {
        let result =
            |start| replay(checks, disk, entry + 1, start).into_iter().nth(entry).unwrap_or_default();
        let is_like_past = |results: &Results| (measure(results) == stable) == is_past;
        let (mut early, mut late) = (past, future);
        while late - early > PRECISION_NANOS {
            let middle = early.midpoint(late);
            *if is_like_past(&result(now() + middle)) { &mut early } else { &mut late } = middle;
        }
        // Begin just before the flip. A slow machine may miss it, so the margin grows until it doesn't.
        let mut margins = std::iter::successors(Some(PRECISION_NANOS), |margin| Some(margin * 2)).take(12);
        let before = margins.find_map(|margin| {
            let start = now() + late + margin;
            Some((start, margin, result(start))).filter(|(.., results)| !is_like_past(results))
        });
        let Some((start, margin, before)) = before else { continue };
        let deadline = Instant::now() + MAX_FLIP_DELAY + Duration::from_nanos(margin.unsigned_abs());
        loop {
            let (is_last, after) = (Instant::now() >= deadline, result(start));
            if after != before {
                return Err(found(entry, &before, &after));
            }
            if is_last {
                break;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

fn found(sequence: usize, before: &Results, after: &Results) -> Found {
    let [before, after] = [before, after]
        .map(|it| format!("{} {}", show(it.reply.as_deref().unwrap_or_default()), it.show_outputs()));
    let text = format!(
        "The reply or the outputs at sequence {sequence} change as real time passes.\n  \
         at first: {before}\n  a moment later: {after}\n\
         A stage compares a time with the real clock. Use `context.time()` instead."
    );
    Found(Fault::Nondeterminism, text)
}

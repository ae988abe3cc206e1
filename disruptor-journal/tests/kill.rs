//! Kills a process at every step that touches the disk. Every event that the process acknowledged as durable
//! must be in the journal exactly once and in order. The journal must not contain any event that was never
//! published.
//!
//! The test runs its own binary as a child, which performs a fixed workload and reports acknowledgements.
//! A first run counts how often each step is reached. Then, for every occurrence of every step, a new child
//! is killed at that point. The child's reports tell the parent which events the journal must contain.

mod common;

use std::env;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use common::{Appending, Opening, event, events, read, read_whole, scratch, small};
use disruptor_crash::{Kill, Session, Steps, tell};
use disruptor_journal::{Reader, Retention, Sequence, SyncPolicy, tools};
use testkit::until;

/// The size of the largest batch.
const MOST: Sequence = 290;

/// Reports that every event below this sequence is durable.
fn acknowledge(durable: Sequence) {
    tell(format_args!("durable {durable}"));
}

/// The child's workload. It writes batches across several segments, takes snapshots that release segments,
/// reopens the journal, and truncates it. It does nothing unless a parent test has started it.
#[test]
fn child() {
    let Some(directory) = disruptor_crash::directory() else { return };
    let directory = directory.as_path();
    // The journal writes the largest batches in pieces.
    let options = || small().frame_size(700).piece_size(1).retention(Retention::Snapshot).snapshots_kept(1);
    let mut written = 0;
    for round in 0..3 {
        let mut journal = options().opened(directory);
        assert_eq!(journal.next_sequence(), written);
        let snapshots = journal.snapshots().expect("open");
        for batch in 0..12 {
            let size = [1, 40, MOST][batch % 3];
            journal.append_events(written..written + size);
            written += size;
            acknowledge(written);
        }
        snapshots.save(written - 5, &written.to_le_bytes()).expect("saved");
        // Waits for the journal's own thread, so that every run has the same steps.
        until("old snapshots go", || snapshots.list().expect("listed").len() == 1);
        until("old segments go", || {
            let segments = tools::list(directory, |_| {}).map(|contents| contents.segments);
            segments.is_ok_and(|segments| segments.len() <= 2 || segments[0].end > written - 5)
        });
        until("a segment is ahead", || {
            tools::list(directory, |_| {}).is_ok_and(|contents| contents.ahead == 1)
        });
        journal.append_events(written..written + 3);
        written += 3;
        acknowledge(written);
        if round < 2 {
            journal.close().expect("closed");
        } else {
            // Skips the closing mark, as if the process had died.
            std::mem::forget(journal);
        }
    }
    // Report the truncation before starting it, because from now on the journal may have either the old or
    // the new end.
    tell(format_args!("cutting {}", written - 3));
    // The leaked journal still holds its lock in this process, so truncate a copy.
    let copied = directory.join("copied");
    common::copy(directory, &copied);
    tools::Truncation::plan(&copied, Some(written - 3)).expect("planned").apply().expect("cut");
    // Ends the process without running destructors.
    std::process::exit(0);
}

/// What a child has reported, and how it ended.
struct ChildRun {
    durable: Sequence,
    cutting: Option<Sequence>,
    signal: Option<i32>,
    code: Option<i32>,
    session: Session,
}

fn run(directory: &Path, kill: Option<&Kill>) -> ChildRun {
    let mut command = Command::new(env::current_exe().expect("this test"));
    command.args(["child", "--exact", "--nocapture", "--test-threads=1"]);
    let report = directory.with_file_name("report");
    let mut session = Session::prepare(&mut command, directory, &report, kill).expect("prepared");
    let status = command.stdout(Stdio::null()).stderr(Stdio::null()).status().expect("a child");
    let told = session.told().expect("its reports");
    let last = |prefix| told.iter().rev().find_map(|line| line.strip_prefix(prefix)?.parse().ok());
    let (durable, cutting) = (last("durable ").unwrap_or(0), last("cutting "));
    ChildRun { durable, cutting, signal: status.signal(), code: status.code(), session }
}

/// Returns the steps of a run, with the number of times that each step was reached.
fn record_steps() -> Steps {
    let scratch = scratch();
    let ran = run(&scratch.join("day"), None);
    assert_eq!((ran.code, ran.durable > 1500), (Some(0), true), "the recording run goes well");
    ran.session.steps().expect("recorded")
}

/// Returns the occurrences of a step at which a child is killed, up to a maximum of 100.
fn passes(count: u64) -> impl Iterator<Item = u64> {
    (1..=count).step_by(count.div_ceil(100) as usize)
}

#[test]
fn a_process_killed_at_any_step_keeps_its_durable_events() {
    let steps = record_steps();
    let needed = [
        "event.claimed",
        "frame.write.before",
        "frame.write.half",
        "frame.write.after",
        "piece.write.before",
        "piece.write.half",
        "piece.write.after",
        "frame.sync.before",
        "frame.sync.after",
        "segment.create.after",
        "zeroes.write.half",
        "segment.write.half",
        "segment.sync.before",
        "segment.sync.after",
        "segment.rename.before",
        "segment.rename.after",
        "segment.directory.after",
        "segment.changed",
        "spare.rename.before",
        "spare.rename.after",
        "recycle.write.half",
        "recycle.sync.before",
        "recycle.rename.after",
        "snapshot.create.after",
        "snapshot.write.half",
        "snapshot.sync.before",
        "snapshot.rename.before",
        "snapshot.rename.after",
        "old_snapshot.remove.before",
        "old_snapshot.remove.after",
        "recovered.sync.before",
        "truncate.rename.before",
        "copy.write.half",
        "truncate.write.half",
        "truncate.sync.before",
    ];
    for step in needed {
        assert!(steps.contains_key(step), "{step} is never reached: {steps:?}");
    }
    // There is one sync and one write for each batch or mark, and one more sync at each change of segment.
    let (batches, changes) = (3 * 13 + 5, steps["segment.changed"]);
    assert_eq!(steps["frame.sync.after"], batches + changes, "batches and marks");
    assert!((batches..=batches + changes).contains(&steps["frame.write.after"]), "{steps:?}");
    assert!(steps["piece.write.after"] >= 20, "{steps:?}");
    let (mut killed, mut missed) = (0, 0);
    for (step, count) in &steps {
        for pass in passes(*count) {
            let scratch = scratch();
            let directory = scratch.join("day");
            let ran = run(&directory, Some(&Kill { step: step.clone(), pass }));
            let what = format!("{step}, pass {pass} of {count}");
            // The number of times that the background thread reaches a step depends on timing, so this run
            // may not reach the last occurrences.
            if ran.signal.is_none() && pass > 1 {
                // Steps named `doubtful.*` don't count as missed. They occur each time the child polls the
                // journal, so their number always varies.
                missed += u64::from(!step.starts_with("doubtful."));
                continue;
            }
            assert_eq!(ran.signal, Some(9), "{what}: the step was reached");
            killed += 1;
            check(&directory, &ran, &what);
        }
    }
    println!("{killed} kills at {} steps, {missed} passes were not reached", steps.len());
    assert!(killed >= 300 && missed * 20 < killed, "{killed} kills, {missed} missed");
}

/// Opens the journal of a killed child, and compares its events with the child's acknowledgements.
fn check(directory: &Path, ran: &ChildRun, what: &str) {
    let journal = small().open(directory).unwrap_or_else(|error| panic!("{what}: {error}"));
    let next = journal.next_sequence();
    // After the acknowledged events, the journal may contain only the batch that was being written.
    assert!(
        (ran.durable..=ran.durable + MOST).contains(&next),
        "{what}: {next}, and {} was durable",
        ran.durable
    );
    if let Some(snapshot) =
        journal.snapshots().expect("open").latest().unwrap_or_else(|error| panic!("{what}: {error}"))
    {
        assert!(snapshot.sequence <= next, "{what}");
        assert_eq!(snapshot.state, (snapshot.sequence + 5).to_le_bytes(), "{what}: a whole snapshot");
    }
    drop(journal);
    let reader = Reader::open(directory).unwrap_or_else(|error| panic!("{what}: {error}"));
    let first = reader.first_sequence();
    let found = read(directory).unwrap_or_else(|error| panic!("{what}: {error}"));
    assert_eq!(found, events(first..next), "{what}: every event, in order, once");
    if first > 0 {
        let latest = reader.snapshots().latest().expect("whole").expect("what is gone was in a snapshot");
        assert!(latest.sequence >= first, "{what}");
    }
    // The recovered journal must accept new events.
    let mut journal = small().opened(directory);
    journal.append_events(next..next + 200);
    drop(journal);
    assert_eq!(read_whole(directory), events(first..next + 200), "{what}");
    if let (Some(cut), true) = (ran.cutting, directory.join("copied").exists()) {
        check_cut(&directory.join("copied"), cut, what);
    }
}

/// Checks that an interrupted truncation took effect either completely or not at all, and that it can be
/// repeated.
fn check_cut(copied: &Path, to: Sequence, what: &str) {
    if disruptor_journal::tools::list(copied, |_| {}).is_err() {
        // The child was killed while it made the copy.
        return;
    }
    match read(copied) {
        Ok(found) => {
            let first = Reader::open(copied).expect("whole").first_sequence();
            assert_eq!(found, events(first..first + found.len() as Sequence), "{what}");
        }
        Err(error) => assert!(matches!(error, disruptor_journal::Error::Damaged(_)), "{what}: {error}"),
    }
    if let Ok(plan) = tools::Truncation::plan(copied, None) {
        plan.apply().unwrap_or_else(|error| panic!("{what}: {error}"));
        drop(small().open(copied).unwrap_or_else(|error| panic!("{what}: {error}")));
        let end = Reader::open(copied).expect("whole").next_sequence();
        assert!(end >= to - MOST, "{what}: {end}");
    }
}

/// Written events survive the end of the process, because they are still in the page cache.
#[test]
fn a_killed_process_keeps_events_that_were_written_without_a_sync() {
    if disruptor_crash::directory().is_some() {
        return;
    }
    let scratch = scratch();
    for sync in [SyncPolicy::None, SyncPolicy::Interval(Duration::from_secs(3600))] {
        let directory = scratch.join(format!("{sync:?}"));
        let mut journal = small().sync(sync).opened(&directory);
        for sequence in 0..700 {
            journal.append(&event(sequence), sequence % 10 == 9).expect("appended");
        }
        let image = scratch.join("image");
        common::copy(&directory, &image);
        drop(journal);
        assert_eq!(read_whole(&image), events(0..700));
        fs::remove_dir_all(image).expect("removed");
    }
}

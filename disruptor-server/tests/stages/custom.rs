//! Custom stages with state: after failures, restarts and kills, and when their definition changes.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use disruptor_engine::{BoxError, Event, Outcome};
use disruptor_server::pipeline::{Pipeline, Stage, StageKinds, Verdict, replayed};
use testkit::{LONG, Process, remove_file, within};

use crate::{await_error, create, definition, new_directory, process, reopen, settle, stop};

/// Adds up numbers, and rejects every event with the running sum as the reason. The event 13 always fails,
/// and the event 7 panics once.
struct Sum {
    sum: u64,
    panics: Arc<AtomicU64>,
}

impl Stage for Sum {
    fn handle(&mut self, event: &Event<'_>) -> Result<Verdict, BoxError> {
        let number: u64 = str::from_utf8(event.payload())?.parse()?;
        // If this event fails, the sum is wrong until the server restores the state.
        self.sum += number;
        assert!(number != 7 || self.panics.fetch_add(1, Ordering::Relaxed) > 0, "the first attempt");
        if number == 13 { Err("never".into()) } else { Ok(Verdict::Reject(self.sum.to_string())) }
    }

    fn save(&self) -> Option<Vec<u8>> {
        Some(self.sum.to_le_bytes().to_vec())
    }

    fn load(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.sum = u64::from_le_bytes(snapshot.try_into()?);
        Ok(())
    }
}

fn kinds() -> StageKinds {
    let (mut kinds, panics) = (StageKinds::default(), Arc::default());
    let sum = move || Sum { sum: 0, panics: Arc::clone(&panics) };
    kinds.add("saved", sum.clone());
    kinds.add("replayed", move || {
        let mut sum = sum();
        replayed(move |event| sum.handle(event))
    });
    kinds.add("closure", || |event: &Event<'_>| Ok(Verdict::Reject(event.sequence.to_string())));
    kinds
}

const ALL: &str = "name: orders\nflow: < journal -> (saved, replayed, closure) >";

/// Publishes a zero, and returns the reason for which each of these stages rejects it.
fn sums<const N: usize>(pipeline: &Pipeline, stages: [&str; N]) -> [String; N] {
    let receipt = pipeline.stream().publisher().publish("0").expect("published");
    stages.map(|stage| match receipt.outcome(stage, LONG) {
        Some(Outcome::Rejected(sum)) => sum,
        other => panic!("{stage}: {other:?}"),
    })
}

#[test]
fn state_survives_errors_panics_and_restarts() {
    within("state survives errors, panics and restarts", || {
        let scratch = new_directory();
        let kinds = kinds();
        let pipeline = create(&scratch, ALL, &kinds);
        process(&pipeline, [1, 7, 13, 2]);
        assert_eq!(sums(&pipeline, ["saved", "replayed", "closure"]), ["10", "10", "4"]);
        stop(&pipeline);
        drop(pipeline);
        let pipeline = reopen(&scratch, &kinds);
        assert_eq!(sums(&pipeline, ["saved", "replayed", "closure"]), ["10", "10", "5"]);
        for stage in pipeline.report().stages.iter().filter(|stage| stage.name != "closure") {
            assert_eq!((stage.position, stage.counts.rejected, stage.counts.dead), (6, 5, 1), "{stage:?}");
            assert_eq!(stage.withheld, 1, "a replay isn't counted");
        }
    });
}

/// This variable makes the test run as the child process that gets killed. Its value is the child's
/// directory.
const CHILD: &str = "DISRUPTOR_TEST_CHILD_DIRECTORY";

#[test]
fn state_survives_a_kill() {
    if let Some(directory) = std::env::var_os(CHILD) {
        let pipeline = create(Path::new(&directory), ALL, &kinds());
        process(&pipeline, [1, 2]);
        // The snapshot covers the first two events. The remaining events are replayed, or handled again.
        pipeline.stop(LONG);
        pipeline.start();
        process(&pipeline, [3, 4]);
        println!("\nhandled");
        // Block until the parent exits, so that the child also exits if the parent fails to kill it.
        std::io::stdin().lines().for_each(drop);
        return;
    }
    within("state survives a kill", || {
        let scratch = new_directory();
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.args(["--exact", "custom::state_survives_a_kill", "--nocapture"]).env(CHILD, &scratch);
        let mut child = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        while child.line() != "handled" {}
        child.kill();
        let pipeline = reopen(&scratch, &kinds());
        assert_eq!(sums(&pipeline, ["saved", "replayed"]), ["10", "10"]);
    });
}

#[test]
fn a_snapshot_of_another_kind_halts_the_stage_until_it_is_moved_away() {
    within("a snapshot of another kind halts the stage", || {
        let scratch = new_directory();
        let text = |kind| format!("name: orders\nstages: {{risk: {{custom: {kind}}}}}");
        let pipeline = create(&scratch, &text("saved"), &kinds());
        process(&pipeline, [1, 2]);
        pipeline.stop(LONG);
        drop(pipeline);
        let pipeline = create(&scratch, &text("replayed"), &kinds());
        let snapshot = scratch.join("stream/consumers/risk/snapshot");
        await_error(&pipeline, &format!("move {} away", snapshot.display()));
        remove_file(snapshot);
        assert_eq!(sums(&pipeline, ["risk"]), ["3"]);
    });
}

#[test]
fn a_removed_stage_loses_its_position_only_if_the_change_succeeds() {
    within("a removed stage loses its position only if the change succeeds", || {
        let scratch = new_directory();
        let pipeline = create(&scratch, ALL, &kinds());
        process(&pipeline, [1]);
        pipeline.stop(LONG);
        drop(pipeline);
        let (text, obstacle) = ("name: orders\nflow: < closure >", scratch.join("pipeline.unfinished"));
        std::fs::create_dir(&obstacle).expect("created");
        Pipeline::new(&scratch, definition(text), &kinds()).expect_err("it can't be stored");
        assert!(scratch.join("stream/consumers/saved/snapshot").exists());
        std::fs::remove_dir(obstacle).expect("removed");
        let consumers = create(&scratch, text, &kinds()).stream().consumers();
        assert_eq!(consumers.iter().map(|it| &*it.name).collect::<Vec<_>>(), ["closure"]);
    });
}

#[test]
fn a_backlog_that_a_changed_map_cannot_handle_becomes_dead_letters() {
    within("a backlog that a changed map cannot handle becomes dead letters", || {
        let scratch = new_directory();
        let pipeline = create(&scratch, "name: orders\nstages: {shape: {map: .}}", &kinds());
        process(&pipeline, ["5", r#"{"n": 1}"#]);
        pipeline.stop(LONG);
        drop(pipeline);
        let text = "name: orders\nflow: < shape -> saved >\nstages: {shape: {map: .n}}";
        let pipeline = create(&scratch, text, &kinds());
        settle(&pipeline);
        let stage = pipeline.report().stages.remove(1);
        assert_eq!((stage.counts.dead, stage.counts.rejected), (1, 1));
        assert!(stage.last_error.as_ref().expect("one").contains("upstream stage `shape`"), "{stage:?}");
    });
}

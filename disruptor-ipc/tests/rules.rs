//! Checks that each rule detects the defect that it was written for. The processes under test start the
//! pipeline through `Broken`, which has exactly one defect.
#![cfg(target_os = "linux")]

use std::fs::File;
use std::thread::sleep;
use std::time::Duration;

use disruptor_ipc::testing::{FaultTest, PRODUCER, Part, Rule, Schedule, Step};
use disruptor_ipc::{Error, OnDeath, Options, Processes, Ring, WithPollers};
use disruptor_pipeline::{Running, disruptor};

disruptor! { struct Numbers; event: u64; ring: 8; < read > }

/// What a pipeline does wrong.
#[derive(Clone, Copy, PartialEq)]
enum Defect {
    None,
    /// A process whose part already has an owner creates its own ring.
    IgnoresOwners,
    /// A stage reads a different ring from the one that its producer writes.
    AttachesElsewhere,
    /// A restarted producer reopens a ring that no longer accepted events.
    Reopens,
    /// A restarted producer begins with sequence 0 again.
    ForgetsEvents,
    /// An attempt to attach never returns.
    NeverAttaches,
    /// A restarted stage gets only new events.
    SkipsEvents,
}

struct Broken<T>(T, Defect);

impl<T: Processes<Event = u64>> Processes for Broken<T> {
    type Event = u64;
    type Producer = T::Producer;
    type Handlers = T::Handlers;
    type Pollers = T::Pollers;

    fn create(self, ring: impl Into<Options>) -> Result<(T::Producer, Running<T::Handlers>), Error> {
        let Self(pipeline, defect) = self;
        let options = ring.into();
        let folder = disruptor_crash::directory().expect("a test has set it");
        let is_owned = || Ring::open(&options).is_ok_and(|ring| ring.owners()[0].status.is_alive());
        match defect {
            Defect::IgnoresOwners if is_owned() => {
                pipeline.create(Options::new("another").folder(folder).stages([""; 0]))
            }
            Defect::ForgetsEvents => pipeline.create(options.discard()),
            Defect::SkipsEvents => pipeline.create(options.on_death("read", OnDeath::Skip)),
            Defect::Reopens => {
                let (producer, running) = pipeline.create(options.discard())?;
                if File::create_new(folder.join("drained")).is_ok() {
                    running.monitor().drain();
                }
                Ok((producer, running))
            }
            _ => pipeline.create(options),
        }
    }

    fn attach(self, ring: impl Into<Options>) -> Result<Running<T::Handlers>, Error> {
        let Self(pipeline, defect) = self;
        match defect {
            Defect::NeverAttaches => loop {
                sleep(Duration::from_secs(1));
            },
            Defect::AttachesElsewhere => {
                let folder = disruptor_crash::directory().expect("a test has set it");
                let (producer, running) = pipeline.create(Options::new("another").folder(folder))?;
                std::mem::forget(producer);
                Ok(running)
            }
            _ => pipeline.attach(ring),
        }
    }

    fn create_with_pollers(self, ring: impl Into<Options>) -> Result<WithPollers<Self>, Error> {
        self.0.create_with_pollers(ring)
    }

    fn attach_with_pollers(
        self,
        ring: impl Into<Options>,
    ) -> Result<(Running<T::Handlers>, T::Pollers), Error> {
        self.0.attach_with_pollers(ring)
    }
}

fn play(defect: Defect) {
    let Some(part) = Part::of_process() else { return };
    let reports = part.clone();
    let read = move |event: &u64, sequence: i64, _: bool| reports.handle(sequence, event);
    let numbers = Broken(Numbers { read }.pipeline(), defect);
    part.play(numbers, |event, sequence| *event = sequence as u64);
}

macro_rules! processes {
    ($($name:ident: $defect:ident;)*) => {
        $(#[test]
        fn $name() {
            play(Defect::$defect);
        })*
    };
}

processes! {
    whole: None;
    ignores_owners: IgnoresOwners;
    attaches_elsewhere: AttachesElsewhere;
    reopens: Reopens;
    forgets_events: ForgetsEvents;
    never_attaches: NeverAttaches;
    skips_events: SkipsEvents;
}

/// Runs the schedule twice. The run with the defect must break the rule, and the run without it must break no
/// rule.
fn check(process: &str, schedule: &Schedule, broken: Rule) {
    let test = |process| FaultTest::of_test(process).reporting("read");
    let trace = test(process).patience(Duration::from_secs(2)).record(schedule).expect("it runs");
    let reason = broken.check(&trace).expect_err("the rule finds the defect");
    println!("{broken:?}: {reason}");
    test("whole").run(schedule).expect("no rule is broken without it");
}

fn join(process: &str) -> [Step; 2] {
    [Step::start(process), Step::attach(process)]
}

#[test]
fn second_owner_breaks_a_rule() {
    let steps = join(PRODUCER).into_iter().chain([Step::rival(PRODUCER)]);
    check("ignores_owners", &Schedule::ordered(steps), Rule::OneOwner);
}

#[test]
fn other_cursor_breaks_a_rule() {
    // This needs a free run, because an ordered run blocks when a stage doesn't handle the published events.
    let steps = join(PRODUCER).into_iter().chain(join("read"));
    let steps = steps.chain([Step::Pause { micros: 300_000 }, Step::Look]);
    check("attaches_elsewhere", &Schedule::free(steps), Rule::SameCursor);
}

#[test]
fn state_that_goes_back_breaks_a_rule() {
    let steps = join(PRODUCER).into_iter().chain([Step::Look, Step::kill(PRODUCER)]);
    let steps = steps.chain(join(PRODUCER)).chain([Step::Look]);
    check("reopens", &Schedule::ordered(steps), Rule::StatesMoveForward);
}

#[test]
fn sequence_that_falls_breaks_a_rule() {
    let steps = join(PRODUCER).into_iter().chain([Step::Publish { events: 3 }, Step::kill(PRODUCER)]);
    check("forgets_events", &Schedule::ordered(steps.chain(join(PRODUCER))), Rule::SequencesNeverFall);
}

#[test]
fn endless_wait_breaks_a_rule() {
    let steps = join(PRODUCER).into_iter().chain(join("read"));
    check("never_attaches", &Schedule::ordered(steps), Rule::NoEndlessWait);
}

#[test]
fn lost_event_breaks_a_rule() {
    let all = join(PRODUCER).into_iter().chain(join("read"));
    let steps = all.chain([Step::Publish { events: 8 }, Step::handle("read", 1), Step::kill("read")]);
    // Long enough for the other process to notice the death, and to continue without the stage.
    let steps = steps.chain([Step::Pause { micros: 500_000 }]).chain(join("read"));
    let steps = steps.chain([Step::Publish { events: 2 }, Step::handle("read", 10)]);
    check("skips_events", &Schedule::ordered(steps), Rule::NothingLost);
}

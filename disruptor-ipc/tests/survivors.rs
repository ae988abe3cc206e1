//! The producer and each stage run in separate processes. For each policy, one process is killed at every
//! occurrence of every step of a recorded run, while the other processes keep running. The test acts as the
//! supervisor.
#![cfg(target_os = "linux")]

use std::collections::BTreeMap;
use std::env;
use std::fmt;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use disruptor_crash::{Kill, Session, directory, point, tell};
use disruptor_ipc::{Died, Error, OnDeath, Options, Processes, Ring, Shareable, Text};
use disruptor_pipeline::{Failure, Sequence, StateSnapshot, disruptor};
use tempfile::TempDir;
use testkit::{LONG, Patience, Process};

/// A half-written event can be recognised by its text, and by its doubled value.
#[derive(Debug, Default, PartialEq, Shareable)]
struct Trade {
    number: u64,
    text: Text<8>,
    doubled: [u64; 2],
}

disruptor! {
    /// All stages park immediately, so that the test hangs if a process dies without sending a wake-up.
    struct Trades;
    event: Trade;
    ring: 4;
    wait: Blocking = Blocking::after(0);
    producer_wait: Blocking = Blocking::after(0);
    double(&number: u64, &mut doubled: [u64; 2]);
    < double -> book >
}

const RING: i64 = 4;
const EVENTS: i64 = 6;
const PRODUCER: &str = "producer";
const PARTS: [&str; 3] = [PRODUCER, "double", "book"];
const PART: &str = "DISRUPTOR_TEST_PART";
/// The part that is killed, and its `OnDeath` policy. The other parts use `Hold`.
const POLICY: &str = "DISRUPTOR_TEST_POLICY";

fn whole(sequence: Sequence) -> Trade {
    let number = sequence as u64;
    Trade { number, text: Text::cut(&number.to_string()), doubled: [2 * number; 2] }
}

fn double(number: &u64, doubled: &mut [u64; 2]) {
    point("double.begun");
    doubled[0] = 2 * number;
    point("double.half");
    doubled[1] = 2 * number;
    point("double.done");
}

fn book(trade: &Trade, sequence: Sequence, _: bool) {
    point("book.begun");
    assert_eq!(*trade, whole(sequence));
    tell(format!("booked {sequence}"));
    point("book.done");
}

/// Runs one part of the pipeline, and reports how the pipeline ended in this process.
#[test]
fn part() {
    let (Some(folder), Ok(part), Ok(policy)) = (directory(), env::var(PART), env::var(POLICY)) else {
        return;
    };
    let (victim, then) = policy.split_once(' ').expect("two words");
    let then = [OnDeath::Skip, OnDeath::End].into_iter().find(|known| format!("{known:?}") == then);
    let (options, then) = (Options::new("trades").folder(folder).resume(), then.unwrap_or_default());
    let options =
        if victim == PRODUCER { options.on_producer_death(then) } else { options.on_death(victim, then) };
    let joined = if part == PRODUCER { publish(options) } else { handle(options.stages([part])) };
    point("part.done");
    match joined {
        Ok(()) => tell("ended"),
        Err(failure) => tell(format!("failed {}", Died::of(&failure).expect("only deaths are failures").pid)),
    }
}

fn publish(options: Options) -> Result<(), Failure> {
    let (mut producer, running) =
        Trades { double, book }.pipeline().create(options.clone().stages([""; 0])).expect("it is free");
    tell("attached");
    if let Ok(ring) = Ring::open(&options) {
        ring.wait_ready(LONG).expect("the stages come");
    }
    for sequence in producer.published()..EVENTS {
        let published = producer.publish(|trade| {
            point("write.begun");
            trade.number = whole(sequence).number;
            point("write.half");
            trade.text = whole(sequence).text;
            point("write.done");
        });
        if published.is_err() {
            break;
        }
        point("publish.returned");
        tell(format!("published {sequence}"));
    }
    tell("ending");
    drop(producer);
    point("stream.ended");
    running.join().map(drop)
}

fn handle(options: Options) -> Result<(), Failure> {
    match (Trades { double, book }).pipeline().attach(options) {
        Ok(running) => {
            tell("attached");
            running.join().map(drop)
        }
        // The other processes have finished without this process.
        Err(Error::Ended { .. } | Error::NoRing { .. }) => Ok(()),
        Err(error) => panic!("{error}"),
    }
}

/// A process, with its reports.
struct Life {
    part: &'static str,
    child: Process,
    session: Session,
    told: Vec<String>,
    has_ended: bool,
    was_killed: bool,
}

impl Life {
    fn numbers(&self, what: &str) -> Vec<i64> {
        self.told.iter().filter_map(|line| line.strip_prefix(what)?.trim().parse().ok()).collect()
    }

    fn has_told(&self, what: &str) -> bool {
        self.told.iter().any(|line| line == what)
    }

    /// Returns true if the process has just been killed.
    fn look(&mut self) -> bool {
        let status = self.child.try_wait().expect("it is this test's process").filter(|_| !self.has_ended);
        self.told.extend(self.session.told().expect("its reports"));
        let Some(status) = status else { return false };
        (self.has_ended, self.was_killed) = (true, status.signal() == Some(9));
        assert!(status.success() || self.was_killed, "`{}` has failed: {status}", self.part);
        self.was_killed
    }
}

/// For each part, the step at which its first process is killed.
type Kills = BTreeMap<&'static str, Kill>;

/// The processes of one ring, in the order in which they were started.
struct Run {
    lives: Vec<Life>,
    victim: &'static str,
    then: OnDeath,
    kills: Kills,
    folder: TempDir,
}

impl Run {
    /// Runs until all processes have exited, and checks their reports.
    fn check(victim: &'static str, then: OnDeath, kills: Kills) -> Self {
        let folder = tempfile::tempdir_in("/dev/shm").expect("a folder in memory");
        let mut run = Self { lives: Vec::new(), victim, then, kills, folder };
        run.supervise();
        run.check_events();
        run.check_ends();
        run
    }

    fn start(&mut self, part: &'static str) {
        let mut command = Command::new(env::current_exe().expect("this program"));
        command.args(["--exact", "part", "--nocapture"]).stdout(Stdio::null());
        command.env(PART, part).env(POLICY, format!("{} {:?}", self.victim, self.then));
        let kill = self.kills.get(part).filter(|_| self.of(part).next().is_none());
        let reports = self.folder.path().join(self.lives.len().to_string());
        let session = Session::prepare(&mut command, self.folder.path(), &reports, kill).expect("a folder");
        let child = Process::spawn(&mut command);
        self.lives.push(Life { part, child, session, told: Vec::new(), has_ended: false, was_killed: false });
    }

    fn of(&self, part: &str) -> impl Iterator<Item = &Life> {
        self.lives.iter().filter(move |life| life.part == part)
    }

    fn ring(&self) -> Result<Ring, Error> {
        Ring::open(Options::new("trades").folder(self.folder.path()))
    }

    fn supervise(&mut self) {
        self.start(PRODUCER);
        let (mut patience, mut waiting) = (Patience::default(), vec!["double", "book"]);
        while self.lives.iter().any(|life| !life.has_ended) {
            assert!(!patience.is_over(), "hung: {self}");
            thread::sleep(Duration::from_micros(500));
            for index in 0..self.lives.len() {
                if self.lives[index].look() && self.needs_restart(&self.lives[index]) {
                    self.start(self.lives[index].part);
                }
            }
            if self.of(PRODUCER).any(|life| life.has_told("attached")) {
                std::mem::take(&mut waiting).into_iter().for_each(|stage| self.start(stage));
            }
        }
    }

    fn needs_restart(&self, life: &Life) -> bool {
        let Ok(ring) = self.ring() else { return life.part == PRODUCER && !life.has_told("attached") };
        let is_ending = self.then == OnDeath::End && self.victim != PRODUCER;
        if life.part == PRODUCER && (is_ending || ring.snapshot().state != StateSnapshot::Running) {
            // Don't restart the producer, because it would begin a new stream.
            return false;
        }
        let has_part = ring.owners().iter().any(|owner| owner.pid == life.child.id());
        let is_alone = self.lives.len() == 1;
        life.part != self.victim || self.then == OnDeath::Hold || !has_part || is_alone
    }

    /// Returns true if a process has reported that the victim's death ended the pipeline.
    fn has_failed(&self) -> bool {
        self.lives.iter().any(|life| !life.numbers("failed").is_empty())
    }

    /// Sequences only increase. After each restart, `book` receives events in order, starting at most one
    /// ring length before its previous position. It must receive every event, unless the policy allows
    /// otherwise.
    fn check_events(&self) {
        let published: Vec<_> = self.of(PRODUCER).flat_map(|life| life.numbers("published")).collect();
        assert!(published.is_sorted_by(|one, next| one < next), "{self}");
        let mut next = 0;
        for booked in self.of("book").map(|life| life.numbers("booked")) {
            let Some(&first) = booked.first() else { continue };
            let end = first + booked.len() as i64;
            assert!((next - RING..=next).contains(&first) && booked == Vec::from_iter(first..end), "{self}");
            next = next.max(end);
        }
        let is_skipped = self.then == OnDeath::Skip && self.of("book").all(|life| life.was_killed);
        let published = published.last().map_or(0, |last| last + 1);
        match (self.has_failed(), self.victim) {
            (true, PRODUCER) => assert!(next >= published, "{self}"),
            (true, _) => {}
            (false, _) if is_skipped => {
                assert!(self.of(PRODUCER).any(|life| life.has_told("ending")), "{self}")
            }
            (false, _) => assert_eq!(next, EVENTS, "{self}"),
        }
    }

    /// Every surviving process exits. If it reports a failure, the cause must be the victim's death. No
    /// leftover ring may block a new run.
    fn check_ends(&self) {
        let victim = i64::from(self.of(self.victim).next().expect("it has started").child.id());
        assert!(!self.has_failed() || self.then == OnDeath::End, "{self}");
        for life in self.lives.iter().filter(|life| !life.was_killed && life.has_told("attached")) {
            let failed = life.numbers("failed");
            // A stage that ended early may have left the ring before the failure.
            assert!(failed == [victim] || life.has_told("ended") && failed.is_empty(), "{self}");
            assert!(self.victim == PRODUCER || self.has_failed() != failed.is_empty(), "{self}");
        }
        let options = Options::new("trades").folder(self.folder.path());
        let (producer, running) =
            Trades { double, book }.pipeline().create(options).expect("nothing is left");
        assert_eq!(producer.published(), 0, "{self}");
        drop(producer);
        assert!(running.join_within(LONG).is_ok());
    }

    /// Returns every occurrence of every step that a part's first process reaches.
    fn steps(&self, part: &str) -> Vec<Kill> {
        let steps = self.of(part).next().expect("it has started").session.steps().expect("it has steps");
        let passes =
            |(step, count): (String, u64)| (1..=count).map(move |pass| Kill { step: step.clone(), pass });
        steps.into_iter().flat_map(passes).collect()
    }

    fn was_killed(&self, part: &str) -> bool {
        self.of(part).any(|life| life.was_killed)
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "`{}` with {:?}, and {:?}", self.victim, self.then, self.kills)?;
        for Life { part, child, told, was_killed, .. } in &self.lives {
            writeln!(f, "{part} in {}, killed: {was_killed}: {told:?}", child.id())?;
        }
        self.ring().map_or(Ok(()), |ring| write!(f, "{}{:?}", ring.snapshot(), ring.owners()))
    }
}

/// Kills the victim at each of its steps. Returns the number of kills, and how many of them ended the
/// pipeline.
fn every_kill(victim: &'static str, then: OnDeath) -> (usize, usize) {
    let (mut deaths, mut failures) = (0, 0);
    for kill in Run::check(victim, then, Kills::new()).steps(victim) {
        let run = Run::check(victim, then, [(victim, kill)].into());
        deaths += usize::from(run.was_killed(victim));
        failures += usize::from(run.has_failed());
    }
    println!("`{victim}` with {then:?}: {deaths} deaths, {failures} failures");
    (deaths, failures)
}

#[test]
fn others_wait_for_a_part_that_is_killed_at_any_step_and_nothing_is_lost() {
    for victim in PARTS {
        assert!(every_kill(victim, OnDeath::Hold).0 > 2 * EVENTS as usize);
    }
}

#[test]
fn others_end_with_a_part_that_is_killed_at_any_step() {
    for victim in PARTS {
        assert!(every_kill(victim, OnDeath::End).1 >= 2 * EVENTS as usize);
    }
}

#[test]
fn others_go_on_without_a_stage_that_is_killed_at_any_step() {
    assert!(every_kill("book", OnDeath::Skip).0 > 2 * EVENTS as usize);
}

/// Both surviving processes get a kill point, because either of them may be the one that handles the death.
#[test]
fn death_has_its_effect_also_if_the_process_that_deals_with_it_is_killed() {
    let first = |step: &str| Kill { step: step.to_owned(), pass: 1 };
    let ends = ["death.noticed", "failure.half_written", "failure.written"].map(|step| (OnDeath::End, step));
    let skips = ["death.noticed", "stage.skipped"].map(|step| (OnDeath::Skip, step));
    for (then, step) in ends.into_iter().chain(skips) {
        let kills = [("book", first("book.begun")), (PRODUCER, first(step)), ("double", first(step))];
        let run = Run::check("book", then, kills.into());
        assert!(run.was_killed(PRODUCER) || run.was_killed("double"), "{run}");
        assert_eq!(run.has_failed(), then == OnDeath::End, "{run}");
    }
}

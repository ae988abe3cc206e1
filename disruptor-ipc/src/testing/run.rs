//! Runs a schedule.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::error::Error;
use super::process::Order;
use super::processes::{End, NAME, Process, Program};
use super::schedule::{Condition, Mode, PRODUCER, Schedule, Step};
use super::trace::{Entry, Event, Trace};
use crate::declaration::upstreams;
use crate::{Options, Ring, Status};

/// The maximum delay between two polls of the processes.
const MAX_SLEEP: Duration = Duration::from_millis(1);

/// What a run needs to know of its test.
pub(super) struct Setup<'a> {
    pub(super) program: &'a Program,
    pub(super) processes: Vec<&'a str>,
    pub(super) patience: Duration,
}

/// Runs the steps in real processes, and returns what has happened.
pub(super) fn record(test: &Setup<'_>, schedule: &Schedule) -> Result<Trace, Error> {
    // A ring needs an in-memory file system.
    let folder = scratch(crate::options::DEFAULT_DIRECTORY.as_ref());
    fs::create_dir(&folder).map_err(Error::system("create a folder for the processes"))?;
    let members =
        test.processes.iter().map(|&name| Member { name: name.to_owned(), ..Member::default() }).collect();
    let mut run = Run {
        test,
        options: Options::new(NAME).folder(&folder),
        folder,
        members,
        trace: Trace { schedule: schedule.clone(), slots: 0, entries: Vec::new() },
        at: 0,
        changed: Instant::now(),
    };
    for (at, step) in schedule.steps.iter().enumerate() {
        run.at = at;
        match run.step(step) {
            Ok(()) => {}
            Err(Halt::Hung) => break,
            Err(Halt::Failed(error)) => return Err(error),
        }
    }
    Ok(run.trace.clone())
}

/// Returns a path that no other test uses.
pub(super) fn scratch(base: &std::path::Path) -> PathBuf {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Relaxed: the number only has to be unique.
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    base.join(format!("disruptor-faults-{}-{number}", std::process::id()))
}

/// The producer or a stage, with its process if it has one.
#[derive(Default)]
struct Member {
    name: String,
    lives: u32,
    process: Option<Process>,
    /// Events that have happened, but haven't been added to the trace yet.
    events: Vec<(u32, Event)>,
}

impl Member {
    fn did(&mut self, event: Event) {
        let life = self.process.as_ref().map_or(self.lives, |process| process.life);
        self.events.push((life, event));
    }
}

/// Why a run ends before its last step.
enum Halt {
    /// No process has made progress within the timeout. The trace says so.
    Hung,
    Failed(Error),
}

impl From<Error> for Halt {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

struct Run<'a> {
    test: &'a Setup<'a>,
    options: Options,
    folder: PathBuf,
    members: Vec<Member>,
    trace: Trace,
    /// The index of the step that is under way.
    at: usize,
    /// When something last happened.
    changed: Instant,
}

impl Run<'_> {
    fn is_free(&self) -> bool {
        self.trace.schedule.mode == Mode::Free
    }

    fn step(&mut self, step: &Step) -> Result<(), Halt> {
        match step {
            Step::Start { process, dies_at } => self.start(process, dies_at.as_deref())?,
            Step::Attach { process } => {
                let is_free = self.is_free();
                let live = self.live(process)?;
                live.order(Order::Attach);
                if is_free && process == PRODUCER {
                    live.order(Order::Flow);
                }
            }
            Step::Publish { events } => self.live(PRODUCER)?.order(Order::Publish(*events)),
            Step::Fill => self.live(PRODUCER)?.order(Order::Fill),
            Step::Write { events } => self.live(PRODUCER)?.order(Order::Write(*events)),
            Step::Show => self.live(PRODUCER)?.order(Order::Show),
            Step::Handle { process, events } => {
                for _ in 0..*events {
                    let live = self.live(process)?;
                    if !live.waits {
                        break;
                    }
                    live.order(Order::Handle(1));
                    self.settle()?;
                }
            }
            Step::Look => return self.look(),
            Step::Rival { process } => return self.rival(process),
            Step::Kill { process } => self.kill(process)?,
            Step::Stop { process } => self.stop(process)?,
            Step::Continue { process } => {
                let member = self.member(process)?;
                if let Some(process) = &mut member.process {
                    process.stop(false)?;
                    member.did(Event::Continued);
                }
            }
            Step::Pause { micros } => thread::sleep(Duration::from_micros(*micros)),
            Step::Expect { when, condition } => {
                self.check(condition).map_err(|found| Error::Condition {
                    at: self.at,
                    when: *when,
                    condition: condition.clone(),
                    found,
                })?;
            }
            Step::Finish => return self.finish(),
        }
        if self.is_free() {
            self.collect()?;
            self.write_down();
            return Ok(());
        }
        self.settle()
    }

    fn impossible(&self, reason: &'static str) -> Error {
        Error::Step { at: self.at, step: Box::new(self.trace.schedule.steps[self.at].clone()), reason }
    }

    fn member(&mut self, name: &str) -> Result<&mut Member, Error> {
        let at = self
            .members
            .iter()
            .position(|member| member.name == name)
            .ok_or_else(|| self.impossible("the test has no such stage"))?;
        Ok(&mut self.members[at])
    }

    /// Returns a process that can accept commands.
    fn live(&mut self, name: &str) -> Result<&mut Process, Error> {
        if self.member(name)?.process.as_ref().is_none_or(|process| process.is_stopped) {
            return Err(self.impossible("this process doesn't run"));
        }
        Ok(self.member(name)?.process.as_mut().expect("it was there"))
    }

    fn start(&mut self, name: &str, dies_at: Option<&str>) -> Result<(), Error> {
        if self.member(name)?.process.as_ref().is_some_and(|process| process.is_doomed) {
            // The previous process was meant to die at a kill point, but is still waiting for the ring and
            // can't reach that point. Kill it now.
            self.kill(name)?;
        }
        if self.member(name)?.process.is_some() {
            return Err(self.impossible("this process is already running"));
        }
        self.member(name)?.process = Some(self.spawn(name, dies_at)?);
        Ok(())
    }

    fn spawn(&mut self, name: &str, dies_at: Option<&str>) -> Result<Process, Error> {
        let member = self.member(name)?;
        member.lives += 1;
        let life = member.lives;
        let reports = self.folder.join(format!("{name}-{life}"));
        Process::start(self.test.program, (name, life), (&self.folder, &reports), self.is_free(), dies_at)
    }

    /// Kills a process, if it is still alive.
    fn kill(&mut self, name: &str) -> Result<(), Error> {
        if let Some(process) = &mut self.member(name)?.process {
            process.kill()?;
        }
        self.collect()
    }

    /// Stops a process at a moment when it holds no other part's seat. If a process were stopped while
    /// cleaning up after a dead process, it would block that process's restart, and the trace would depend on
    /// timing.
    fn stop(&mut self, name: &str) -> Result<(), Halt> {
        self.live(name)?.stop(true)?;
        self.member(name)?.did(Event::Stopped);
        let options = self.options.clone();
        self.wait_until(|run| {
            // In a free run, the process may reach its kill point at the same time.
            let Some(process) = &mut run.member(name)?.process else { return Ok(true) };
            if !process.is_stopped {
                process.stop(true)?;
            } else if process.stands_still() {
                if !Ring::open(&options).is_ok_and(|ring| ring.segment().is_any_seat_changing_hands()) {
                    return Ok(true);
                }
                process.stop(false)?;
            }
            Ok(false)
        })
    }

    /// Starts a second process that tries to take over a part.
    fn rival(&mut self, name: &str) -> Result<(), Halt> {
        let mut rival = self.spawn(name, None)?;
        rival.order(Order::Attach);
        let (mut events, mut changed) = (Vec::new(), Instant::now());
        while rival.owes.is_some() && changed.elapsed() < self.test.patience {
            let (more, end) = rival.look()?;
            if let Some(End::Badly { status, output }) = end {
                return Err(Error::Process { at: self.at, process: name.to_owned(), status, output }.into());
            }
            if !more.is_empty() {
                changed = Instant::now();
            }
            events.extend(more);
            thread::sleep(MAX_SLEEP);
        }
        let has_part = events.iter().any(|event| matches!(event, Event::Attached { .. }));
        let (life, is_hung) = (rival.life, rival.owes.is_some());
        drop(rival);
        events.extend(has_part.then_some(Event::Killed));
        events.extend(is_hung.then_some(Event::Hung));
        let member = self.member(name)?;
        member.events.extend(events.into_iter().map(|event| (life, event)));
        if is_hung { Err(Halt::Hung) } else { self.settle() }
    }

    /// Queries each process in turn for its view of the ring, and then inspects the ring directly.
    fn look(&mut self) -> Result<(), Halt> {
        for index in 0..self.members.len() {
            let Some(process) = &mut self.members[index].process else { continue };
            if !process.is_attached || process.is_stopped {
                continue;
            }
            // In a free run, the process may still have a pending command.
            let waits = std::mem::take(&mut process.waits);
            process.order(Order::Look);
            process.waits = waits;
            self.wait_until(|run| {
                Ok(run.members[index].process.as_ref().is_none_or(|process| process.owes.is_none()))
            })?;
            self.write_down();
        }
        if let Ok(ring) = Ring::open(&self.options) {
            let snapshot = ring.snapshot();
            let event = Event::Sees { published: snapshot.published, state: snapshot.state.into() };
            self.trace.add(Entry { step: self.at, process: "ring".to_owned(), life: 0, event });
        }
        Ok(())
    }

    /// Makes sure that every part has a process, and ends the stream.
    fn finish(&mut self) -> Result<(), Halt> {
        for &name in &self.test.processes {
            let member = self.member(name)?;
            let is_doomed = member.process.as_ref().is_some_and(|process| process.is_doomed);
            if is_doomed || member.process.is_none() {
                self.start(name, None)?;
            }
            let process = self.member(name)?.process.as_mut().expect("it has just started");
            if process.is_stopped {
                process.stop(false)?;
            }
            if !process.is_attached && process.owes != Some(Order::Attach) {
                process.order(Order::Attach);
            }
        }
        // In an ordered run, wait until all processes have attached before letting any stage handle events.
        if !self.is_free() {
            self.settle()?;
        }
        for Member { name, process, .. } in &mut self.members {
            if let Some(process) = process {
                process.order(if name == PRODUCER { Order::End } else { Order::HandleAll });
            }
        }
        self.wait_until(|run| Ok(run.members.iter().all(|member| member.process.is_none())))?;
        self.write_down();
        Ok(())
    }

    /// Waits until all processes are idle, and adds their events to the trace.
    fn settle(&mut self) -> Result<(), Halt> {
        self.wait_until(|run| Ok(run.is_settled()))?;
        self.write_down();
        Ok(())
    }

    fn wait_until(&mut self, mut is_so: impl FnMut(&mut Self) -> Result<bool, Error>) -> Result<(), Halt> {
        self.changed = Instant::now();
        let mut pause = Duration::from_micros(20);
        loop {
            self.collect()?;
            if is_so(self)? {
                return Ok(());
            }
            if self.is_free() {
                self.write_down();
            }
            if self.changed.elapsed() > self.test.patience {
                let busy = |member: &&mut Member| member.process.as_ref().is_some_and(|it| !it.is_stopped);
                self.members.iter_mut().filter(busy).for_each(|member| member.did(Event::Hung));
                self.write_down();
                return Err(Halt::Hung);
            }
            thread::sleep(pause);
            pause = (pause * 2).min(MAX_SLEEP);
        }
    }

    /// Collects the reports of all processes, and detects processes that have exited.
    fn collect(&mut self) -> Result<(), Error> {
        for member in &mut self.members {
            let Some(process) = &mut member.process else { continue };
            let (events, mut end) = process.look()?;
            if !events.is_empty() || end.is_some() {
                self.changed = Instant::now();
            }
            if events.iter().any(|event| matches!(event, Event::Refused { .. })) {
                end = Some(End::Badly { status: "it failed to attach".to_owned(), output: process.output() });
            }
            events.into_iter().for_each(|event| member.did(event));
            match end {
                None => continue,
                Some(End::Well) => {}
                Some(End::Killed) => member.did(Event::Killed),
                Some(End::Badly { status, output }) => {
                    return Err(Error::Process { at: self.at, process: member.name.clone(), status, output });
                }
            }
            member.process = None;
        }
        Ok(())
    }

    /// Moves the collected events to the trace, one process at a time.
    fn write_down(&mut self) {
        if self.trace.slots == 0
            && let Ok(ring) = Ring::open(&self.options)
        {
            self.trace.slots = ring.snapshot().ring;
        }
        for Member { name, events, .. } in &mut self.members {
            for (life, event) in events.drain(..) {
                self.trace.add(Entry { step: self.at, process: name.clone(), life, event });
            }
        }
    }

    /// True if every process has responded, and every stage is either idle or waiting for a step.
    fn is_settled(&mut self) -> bool {
        let ring = Ring::open(&self.options).ok();
        let snapshot = ring.as_ref().map(Ring::snapshot);
        self.members.iter().all(|Member { name, process, .. }| {
            let Some(process) = process else { return true };
            if process.is_stopped {
                return true;
            }
            if process.owes.is_some() {
                // A pending command counts as idle in one case only: a stage that is waiting for its ring to
                // be created.
                return process.owes == Some(Order::Attach) && name != PRODUCER && ring.is_none();
            }
            let (Some(ring), Some(snapshot)) = (&ring, &snapshot) else { return true };
            if process.waits || name == PRODUCER || !process.is_attached {
                return true;
            }
            let cursor = |name: &str| {
                snapshot.stages.iter().find(|stage| stage.stage == name).map(|stage| stage.cursor)
            };
            let before = upstreams(ring.declaration(), name).filter_map(cursor).min();
            cursor(name) == Some(before.unwrap_or(snapshot.published))
        })
    }

    /// Checks a condition. The error describes what was found instead.
    fn check(&mut self, condition: &Condition) -> Result<(), String> {
        let ring = match (condition, Ring::open(&self.options)) {
            (Condition::NoRing, Err(_)) => return Ok(()),
            (Condition::NoRing, Ok(_)) => return Err("there is one".to_owned()),
            (Condition::Process { status: Status::Absent, .. }, Err(_)) => return Ok(()),
            (Condition::Handled { process, events }, _) => {
                let handled = self.handled(process);
                return if handled == *events { Ok(()) } else { Err(format!("{handled} events")) };
            }
            (_, Err(error)) => return Err(error.to_string()),
            (_, Ok(ring)) => ring,
        };
        match condition {
            Condition::Process { process, status } => {
                let stage = (process != PRODUCER).then_some(process);
                match ring.owners().iter().find(|owner| owner.stage.as_ref() == stage) {
                    Some(owner) if owner.status == *status => Ok(()),
                    Some(owner) => Err(owner.to_string()),
                    None => Err("the ring has no such stage".to_owned()),
                }
            }
            Condition::Published { events } => {
                let published = ring.snapshot().published;
                if published == *events { Ok(()) } else { Err(format!("{published} events")) }
            }
            Condition::Ready { ready } => match (ring.wait_ready(Duration::ZERO), ready) {
                (Ok(()), true) | (Err(_), false) => Ok(()),
                (Ok(()), false) => Err("every stage has a process".to_owned()),
                (Err(error), true) => Err(error.to_string()),
            },
            Condition::NoRing | Condition::Handled { .. } => Ok(()),
        }
    }

    /// Returns how many different events of the current ring a stage has reported.
    fn handled(&self, stage: &str) -> Sequence {
        let ring = self.trace.rings().last().unwrap_or_default();
        // If a `Finish` step has run since the trace's last entry, that entry belongs to an earlier ring, and
        // the current ring has no events yet.
        let steps = ring.last().map_or(0, |entry| entry.step)..self.at;
        if self.trace.schedule.steps[steps].contains(&Step::Finish) {
            return 0;
        }
        let ends =
            ring.iter().filter(|entry| entry.process == stage).filter_map(|entry| match &entry.event {
                Event::Handled { first, said } => Some(first + said.len() as i64),
                _ => None,
            });
        ends.max().unwrap_or(0)
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        // Kill the processes first, because they use the directory.
        self.members.clear();
        let _ = fs::remove_dir_all(&self.folder);
    }
}

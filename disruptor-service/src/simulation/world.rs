//! Runs one case on simulated replicas.

use std::time::Duration;

use disruptor_journal::{Decode, EncodeBuffer, Sequence};

use super::case::Step;
use super::{Case, Counterexample, Fault, Report, View};
use crate::builder::Builder;
use crate::decisions::Decisions;
use crate::declaration::Declaration;
use crate::entry::Entry;
use crate::failure::Failure;
use crate::machine::{Machine, Results, show, show_all};
use crate::snapshot::Snapshot;
use crate::sync::catch;

/// The virtual time at the start of a case: 1 January 2030, in nanoseconds since 1970.
const START_NANOS: u64 = 1_893_456_000_000_000_000;

/// The virtual time that each call takes.
const CALL_NANOS: u64 = 1_000;

/// The maximum number of ticks in one wait. A short periodic timer would otherwise fill a long wait with ticks.
const MAX_TICKS: usize = 20;

/// A little more than a second, so that the clock's seconds have changed afterwards.
const PAUSE: Duration = Duration::from_millis(1_010);

/// The maximum number of characters of a value in a description.
const MAX_SHOWN_CHARS: usize = 400;

type Named<F> = (String, Box<F>);
type Invariant<D> = dyn Fn(&mut View<'_, D>) -> bool;
type Probe<D> = dyn Fn(&mut View<'_, D>) -> String;

/// What the user has given to the simulation.
pub(super) struct Checks<D: Declaration> {
    pub(super) service: Box<dyn Fn() -> Builder<D>>,
    pub(super) invariants: Vec<Named<Invariant<D>>>,
    pub(super) probes: Vec<Named<Probe<D>>>,
}

struct Found(Fault, String);

impl From<Failure> for Found {
    fn from(failure: Failure) -> Self {
        let stage = failure.stage.map_or("The service".to_owned(), |stage| format!("Stage `{stage}`"));
        let at = failure.sequence.map_or(String::new(), |sequence| format!(" at sequence {sequence}"));
        Self(Fault::Failure, format!("{stage} failed{at}: {}", failure.reason))
    }
}

/// An entry of the simulated log, and the results that the reference has produced for it.
struct Logged<'a> {
    time: u64,
    entry: Entry<'a>,
    results: Results,
}

struct Replica<D: Declaration> {
    machine: Machine<D>,
    /// The end sequence of the snapshot from which this replica started.
    restored_at: Option<Sequence>,
}

pub(super) struct World<'a, D: Declaration> {
    checks: &'a Checks<D>,
    log: Vec<Logged<'a>>,
    /// Applies every entry first, and never stops.
    reference: Machine<D>,
    /// A second replica that never stops. It applies each entry right after the reference, so that
    /// nondeterminism isn't mistaken for a snapshot bug.
    twin: Replica<D>,
    leader: Replica<D>,
    standby: Replica<D>,
    snapshot: Option<Snapshot>,
    /// The leader has definitely run the effects of all entries below this sequence.
    effects_done: Sequence,
    clock: u64,
    version: u32,
    max_version: u32,
}

impl<D: Declaration> Checks<D> {
    fn start(&self, snapshot: Option<&Snapshot>) -> Result<Replica<D>, Found> {
        let service = (self.service)();
        // Encode and decode the snapshot, as if it had been stored.
        let decoded = snapshot.map(|snapshot| Snapshot::decode(&snapshot.encode())).transpose()?;
        let machine =
            Machine::new(&service.recipe, &service.config, decoded, Decisions::default(), usize::MAX)?;
        Ok(Replica { machine, restored_at: snapshot.map(|snapshot| snapshot.cursor.next) })
    }

    fn check_invariants(&self, mut view: View<'_, D>, when: &str) -> Result<(), Found> {
        for (name, holds) in &self.invariants {
            let detail = match catch(|| holds(&mut view)) {
                Ok(true) => continue,
                Ok(false) => String::new(),
                Err(panic) => format!(" It {panic}"),
            };
            let text =
                format!("The invariant \"{name}\" doesn't hold {when} sequence {}.{detail}", view.sequence());
            return Err(Found(Fault::Invariant, text));
        }
        Ok(())
    }

    /// Returns all the values that are compared between two replicas at the same sequence.
    fn observe(&self, machine: &mut Machine<D>) -> Result<Vec<(String, String)>, Found> {
        let mut observed = Vec::new();
        for saved in machine.snapshot()?.states {
            let (timers, state) = saved.split().unwrap_or_default();
            observed.push((format!("the saved state of `{}`", saved.stage), show(state)));
            observed.push((format!("the timers of `{}`", saved.stage), format!("{:?}", timers.list())));
        }
        let mut view = View { machine, call: None, results: &Results::default() };
        for (name, probe) in &self.probes {
            observed
                .push((format!("the query \"{name}\""), catch(|| probe(&mut view)).unwrap_or_else(|it| it)));
        }
        Ok(observed)
    }
}

impl<D: Declaration> Replica<D> {
    /// Applies the log up to `end`, and compares the results with those of the reference.
    fn follow(&mut self, log: &[Logged<'_>], end: Sequence) -> Result<(), Found> {
        for sequence in self.machine.next()..end {
            let Logged { time, entry, results: expected } = &log[sequence as usize];
            let results = self.machine.apply((sequence, *time), *entry)?;
            if results.reply != expected.reply {
                let [one, other] =
                    [expected, &results].map(|it| show(it.reply.as_deref().unwrap_or_default()));
                return Err(self.differs("the reply", sequence, &one, &other));
            }
            if results != *expected {
                let [one, other] = [expected, &results].map(|it| show_all(&it.payloads()));
                return Err(self.differs("the outputs or their keys", sequence, &one, &other));
            }
        }
        Ok(())
    }

    fn differs(&self, what: &str, sequence: Sequence, expected: &str, found: &str) -> Found {
        let (fault, replica, causes) = match self.restored_at {
            None => (
                Fault::Nondeterminism,
                "another replica that applied the same log".to_owned(),
                "A stage or `save` probably iterates over a `HashMap` or `HashSet`, reads the clock, draws its \
                 own random numbers, or uses a static. Use `BTreeMap`, and the stage's `context`.",
            ),
            Some(next) => (
                Fault::LostState,
                format!("a replica that restarted from a snapshot of the entries before sequence {next}"),
                "Probably `save` or `load` leaves out a field, or a stage without `{ state: … }` keeps state.",
            ),
        };
        // Show long values starting shortly before their first difference.
        let same = expected.chars().zip(found.chars()).take_while(|(one, other)| one == other).count();
        let skipped = same.saturating_sub(MAX_SHOWN_CHARS / 2);
        let [expected, found] = [expected, found].map(|text| {
            let start = if skipped > 0 { "…" } else { "" };
            start.chars().chain(text.chars().skip(skipped).take(MAX_SHOWN_CHARS)).collect::<String>()
        });
        let text = format!(
            "Replicas disagree on {what} at sequence {sequence}.\n  a replica that never stopped: {expected}\n  \
             {replica}: {found}\n{causes}"
        );
        Found(fault, text)
    }
}

impl<'a, D: Declaration> World<'a, D> {
    /// Runs a case. A counterexample ends with the step that showed the fault.
    pub(super) fn run(
        checks: &'a Checks<D>,
        case: &'a Case,
        report: &mut Report,
    ) -> Result<(), Counterexample> {
        let mut steps = 0;
        let result = Self::new(checks).and_then(|mut world| {
            for step in &case.0 {
                steps += 1;
                world.step(step, report)?;
            }
            world.compare_states()
        });
        result.map_err(|Found(fault, description)| Counterexample {
            fault,
            description,
            seed: None,
            case: Case(case.0[..steps].to_vec()),
        })
    }

    fn new(checks: &'a Checks<D>) -> Result<Self, Found> {
        let (reference, leader) = (checks.start(None)?.machine, checks.start(None)?);
        leader.machine.lead();
        Ok(Self {
            checks,
            log: Vec::new(),
            reference,
            twin: checks.start(None)?,
            leader,
            standby: checks.start(None)?,
            snapshot: None,
            effects_done: 0,
            clock: START_NANOS,
            version: 1,
            max_version: (checks.service)().config.version,
        })
    }

    fn end(&self) -> Sequence {
        self.log.len() as Sequence
    }

    fn step(&mut self, step: &'a Step, report: &mut Report) -> Result<(), Found> {
        let nanos = |millis: &u64| millis.saturating_mul(1_000_000);
        match step {
            Step::Call(input) => {
                report.calls += 1;
                self.clock = self.clock.saturating_add(CALL_NANOS);
                self.append(Entry::Call { input, has_id: true })?;
            }
            Step::Retry(calls) => {
                let mut replies = self.log.iter().rev().filter_map(|logged| logged.results.reply.as_deref());
                if let Some(stored) = replies.nth(*calls as usize) {
                    report.retries += 1;
                    check_stored_reply::<D>(stored)?;
                }
            }
            Step::Wait(millis) => {
                let until = self.clock.saturating_add(nanos(millis));
                for _ in 0..MAX_TICKS {
                    let Some(due) = self.leader.machine.next_due().filter(|due| *due <= until) else { break };
                    report.ticks += 1;
                    self.clock = self.clock.max(due);
                    self.append(Entry::Tick)?;
                }
                self.clock = until;
            }
            Step::Outage(millis) => self.clock = self.clock.saturating_add(nanos(millis)),
            Step::Snapshot => {
                report.snapshots += 1;
                self.append(Entry::Snapshot)?;
                self.compare_states()?;
                (self.snapshot, self.effects_done) = (Some(self.leader.machine.snapshot()?), self.end());
            }
            Step::Crash(entries) => {
                report.restarts += 1;
                self.leader = self.restart()?;
                self.take_over(self.end().saturating_sub_unsigned(*entries))?;
            }
            Step::Follow => {
                self.effects_done = self.end();
                self.standby.follow(&self.log, self.effects_done)?;
            }
            Step::Failover(millis) => {
                (report.failovers, report.restarts) = (report.failovers + 1, report.restarts + 1);
                let joined = self.restart()?;
                self.leader = std::mem::replace(&mut self.standby, joined);
                self.clock = self.clock.saturating_sub(nanos(millis));
                self.take_over(self.end() - 1)?;
            }
            Step::Upgrade if self.version < self.max_version => {
                self.version += 1;
                self.append(Entry::Version(self.version))?;
            }
            Step::Upgrade => {}
            Step::Pause => {
                std::thread::sleep(PAUSE);
                self.twin = self.checks.start(None)?;
                self.twin.follow(&self.log, self.log.len() as Sequence)?;
                self.compare_states()?;
            }
        }
        Ok(())
    }

    /// Starts a replica from the last snapshot.
    fn restart(&self) -> Result<Replica<D>, Found> {
        let mut replica = self.checks.start(self.snapshot.as_ref())?;
        let view = View { machine: &mut replica.machine, call: None, results: &Results::default() };
        self.checks.check_invariants(view, "after a restart from the snapshot at")?;
        Ok(replica)
    }

    /// Applies the rest of the log on the new leader. The leader runs the effects again from the sequence
    /// `from` on, except for effects that are known to be done.
    fn take_over(&mut self, from: Sequence) -> Result<(), Found> {
        self.effects_done = self.effects_done.max(from);
        self.leader.follow(&self.log, self.effects_done)?;
        self.leader.machine.lead();
        self.leader.follow(&self.log, self.log.len() as Sequence)
    }

    fn append(&mut self, entry: Entry<'a>) -> Result<(), Found> {
        let results = self.reference.apply((self.end(), self.clock), entry)?;
        let (mut event, mut reply) = (D::event(), D::Reply::default());
        let call = match (entry, &results.reply) {
            (Entry::Call { input, .. }, Some(encoded)) => {
                decode(D::input(&mut event), input, "An input")?;
                decode(&mut reply, encoded, "A reply")?;
                Some((&*D::input(&mut event), &reply))
            }
            _ => None,
        };
        self.checks
            .check_invariants(View { machine: &mut self.reference, call, results: &results }, "after")?;
        self.log.push(Logged { time: self.clock, entry, results });
        let end = self.end();
        self.twin.follow(&self.log, end)?;
        self.leader.follow(&self.log, end)
    }

    /// Compares the states of the twin and the leader with the state of the reference.
    fn compare_states(&mut self) -> Result<(), Found> {
        let (expected, sequence) = (self.checks.observe(&mut self.reference)?, self.end() - 1);
        for replica in [&mut self.twin, &mut self.leader] {
            let observed = self.checks.observe(&mut replica.machine)?;
            if let Some(((what, one), (_, other))) =
                expected.iter().zip(&observed).find(|(one, other)| one != other)
            {
                return Err(replica.differs(what, sequence, one, other));
            }
        }
        Ok(())
    }
}

fn decode(value: &mut impl Decode, bytes: &[u8], what: &str) -> Result<(), Found> {
    let decoded = catch(|| value.decode(bytes).map_err(|error| error.to_string())).flatten();
    decoded.map_err(|reason| {
        Found(Fault::Encoding, format!("{what} can't be decoded: {reason}\n  {}", show(bytes)))
    })
}

/// A retry gets the decoded form of the stored reply, which must be the same reply.
fn check_stored_reply<D: Declaration>(stored: &[u8]) -> Result<(), Found> {
    let (mut reply, mut buffer) = (D::Reply::default(), EncodeBuffer::new());
    decode(&mut reply, stored, "A reply")?;
    let again = buffer.encode(&reply).unwrap_or_default();
    if again == stored {
        return Ok(());
    }
    let text = format!(
        "A retry gets a different reply, because the reply changes when it is decoded.\n  first reply: {}\n  \
         reply to the retry: {}",
        show(stored),
        show(again)
    );
    Err(Found(Fault::Encoding, text))
}

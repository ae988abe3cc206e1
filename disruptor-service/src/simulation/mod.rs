//! Tests a service's determinism and invariants on one thread, with virtual time and without I/O.

// | module | contents |
// |---|---|
// | `case`, `random`, `shrink` | the steps of a history, how they are chosen, and how they are cut down |
// | `members` | the simulated services, their partitions, and the channels between those |
// | `network` | runs a case on several services, and carries their messages |
// | `world` | runs the steps of one service |
// | `replica`, `view`, `clients` | its replicas, what an invariant sees of them, and its clients |
// | `upgrade` | a machine of either build |
// | `clock`, `process` | the slow checks, for the real clock and for state in a `static` |

mod case;
mod clients;
mod clock;
mod members;
mod network;
mod process;
mod random;
mod replica;
mod shrink;
mod upgrade;
mod view;
mod world;

use std::cell::Cell;
use std::fmt;
use std::ops::Range;
use std::rc::Rc;

use case::Step;
use members::{Instance, Member, instances};
use network::{Network, SettledCondition};
use process::SecondProcess;
use replica::{Checks, OldBuild, Place};
use world::World;

use crate::base::declaration::{Declaration, InputType, Keeps, Target};
use crate::base::identity::Caller;
use crate::base::partition::hash_stored;
use crate::handler::state::State;
use crate::setup::builder::Builder;
use crate::stored::codec::checking_all_types;

pub use case::Case;
pub use network::Services;
pub use random::Random;
pub use view::View;

/// How many times [`Simulation::replay`] runs a case. A fault that depends on a `HashMap`'s iteration order
/// doesn't appear in every run.
const REPLAY_RUNS: usize = 64;

/// The maximum number of upgrades at the start of a case, in case versions are numbered like dates.
const MAX_UPGRADES: usize = 64;

type Generator<D> = dyn FnMut(&mut Random) -> <D as Declaration>::Input;

/// Runs generated calls through a service's stages, with crashes, snapshots, failovers and retries.
///
/// Several replicas apply the same log. One replica never stops, and all others must produce the same
/// replies, outputs and states. The first failure is shrunk to a short [`Case`].
/// `docs/library/testing-services.md` is the guide.
#[must_use = "a simulation does nothing until you call `assert` or `run`"]
pub struct Simulation<D: Declaration> {
    checks: Checks<D>,
    generate_input: Box<Generator<D>>,
    seeds: Range<u64>,
    steps: usize,
    callers: Vec<Caller>,
    checks_clock: bool,
    /// `None` means that a second process runs if this is a test.
    wants_second_process: Option<bool>,
    /// How the current run starts that process.
    second_process: Cell<Option<SecondProcess>>,
    name: String,
    others: Vec<Box<dyn Member>>,
    settled_conditions: Vec<SettledCondition>,
}

/// What a simulation has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The number of calls.
    pub calls: u64,
    /// The number of calls that were retried.
    pub retries: u64,
    /// The number of entries that were written to fire timers.
    pub ticks: u64,
    /// The number of snapshots.
    pub snapshots: u64,
    /// The number of times that a replica was restarted or replaced.
    pub restarts: u64,
    /// The number of times that the standby took over.
    pub failovers: u64,
    /// The number of scheduled calls and follow-up calls.
    pub own_calls: u64,
    /// The number of times that a [second process](Simulation::second_process) has repeated a case.
    pub processes: u64,
    /// The number of sessions. Each was closed once.
    pub sessions: u64,
    /// The number of private messages that clients have read.
    pub messages: u64,
    /// The number of messages that services have received from each other.
    pub delivered: u64,
    /// The number of calls that were refused because a replica had [the old build](Simulation::upgrade_from).
    pub refused: u64,
}

/// The kinds of fault that a simulation finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// Two replicas that applied the same log from its start have different results.
    Nondeterminism,
    /// A replica that started from a snapshot has different results.
    LostState,
    /// One of your invariants doesn't hold.
    Invariant,
    /// A stage panicked or returned an error, or a state can't be saved or loaded.
    Failure,
    /// The service would refuse an input, or an input or a reply changes when it is encoded and decoded.
    Encoding,
    /// A session didn't close exactly once, or a client or a service didn't get exactly its own messages.
    Delivery,
    /// [The old build](Simulation::upgrade_from) has other results than the new one.
    Upgrade,
}

/// A fault, and the shortest known case that reproduces it. Print it with `{}`.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counterexample {
    /// The kind of fault.
    pub fault: Fault,
    /// What went wrong, and its likely causes.
    pub description: String,
    /// The seed of the original case, unless the case was [replayed](Simulation::replay).
    pub seed: Option<u64>,
    /// The steps that lead to the fault.
    pub case: Case,
}

impl<D: Declaration> Simulation<D> {
    /// `service` must create the service in the same way as your program. It is called each time a replica
    /// starts, so that replicas share nothing. `generate` creates the input of a call.
    pub fn new(
        service: impl Fn() -> Builder<D> + 'static,
        generate: impl FnMut(&mut Random) -> D::Input + 'static,
    ) -> Self {
        Self {
            checks: Checks::new(service),
            generate_input: Box::new(generate),
            seeds: 0..50,
            steps: 200,
            callers: Vec::new(),
            checks_clock: true,
            wants_second_process: None,
            second_process: Cell::new(None),
            name: D::NAME.to_lowercase(),
            others: Vec::new(),
            settled_conditions: Vec::new(),
        }
    }

    /// Sets the seeds. Each seed generates one case. The default is `0..50`.
    pub fn seeds(self, seeds: Range<u64>) -> Self {
        Self { seeds, ..self }
    }

    /// Sets the number of steps in a case. About 70 % of the steps are calls. The default is 200.
    pub fn steps(self, steps: usize) -> Self {
        Self { steps, ..self }
    }

    /// Rehearses a rolling upgrade. The leader and the standby begin with the build `old`, and get this
    /// simulation's build one after the other, between crashes and failovers. Until both have it, calls that
    /// the old build can't read are refused, as in a cluster. Both builds must give the same results.
    pub fn upgrade_from<Old: Declaration>(mut self, old: impl Fn() -> Builder<Old> + 'static) -> Self {
        self.checks.old = Some(Rc::new(OldBuild::new(&(self.checks.service)(), old)));
        self
    }

    /// Adds a client for each of these callers. The clients make the calls, and come and go.
    ///
    /// By default, a service with sessions gets the users `anna`, `ben` and `cleo`. Calls to any other
    /// service have no caller.
    pub fn clients(mut self, callers: impl IntoIterator<Item = Caller>) -> Self {
        self.callers.extend(callers);
        self
    }

    /// Disables the checks for stages that read the real clock, which saves one second of real time. By
    /// default, the last case replays its log at several dates, and again a second later.
    pub fn without_clock_check(self) -> Self {
        Self { checks_clock: false, ..self }
    }

    /// Sets whether a second process repeats the last case, to find stages that keep state in a `static`. The
    /// process runs this program from its start up to this simulation. In a test, it runs only that test.
    ///
    /// By default, this is on for the first four simulations of a `#[test]`. In a `main` function, turn it on
    /// only if the code before the simulation can safely run twice.
    pub fn second_process(self, runs: bool) -> Self {
        Self { wants_second_process: Some(runs), ..self }
    }

    /// Adds a condition on a stage's state. It must hold after every entry and after every restart.
    pub fn invariant<S: State, const STAGE: usize>(
        self,
        name: &str,
        holds: impl Fn(&S) -> bool + 'static,
    ) -> Self
    where
        D: Keeps<S, STAGE>,
    {
        self.check(name, move |view| holds(&view.state()))
    }

    /// Like [`invariant`](Self::invariant), for a condition that needs several states, or the latest call
    /// with its reply and outputs.
    pub fn check(mut self, name: &str, holds: impl Fn(&mut View<'_, D>) -> bool + 'static) -> Self {
        self.checks.invariants.push((name.to_owned(), Rc::new(holds)));
        self
    }

    /// Adds a query whose result must be the same on all replicas. This detects a field that `save` omits,
    /// even if only queries read that field.
    pub fn compare<S: State, T: fmt::Debug, const STAGE: usize>(
        mut self,
        name: &str,
        query: impl Fn(&S) -> T + 'static,
    ) -> Self
    where
        D: Keeps<S, STAGE>,
    {
        let query_all_workers = move |view: &mut View<'_, D>| {
            view.workers().iter().map(|state| format!("{:?}", query(state))).collect::<Vec<_>>().join(", ")
        };
        self.checks.queries.push((name.to_owned(), Rc::new(query_all_workers)));
        self
    }

    /// Sets the name by which [other services](Self::with) know this one. The default is the declaration's
    /// name in lower case.
    pub fn named(self, name: impl Into<String>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Runs another service beside this one, with its own calls, failures and invariants. The simulation
    /// loses, delays and repeats batches of [messages](crate::To) between the services. The seeds and the
    /// number of steps come from `self`, and not from `other`.
    pub fn with<Other: Declaration>(mut self, mut other: Simulation<Other>) -> Self {
        self.settled_conditions.append(&mut other.settled_conditions);
        self.others.append(&mut other.others);
        self.others.push(Box::new(other));
        self
    }

    /// Adds a condition on the states of all services. It must hold whenever no message is waiting, which is
    /// at least at the end of each case.
    pub fn settled(mut self, name: &str, holds: impl Fn(&Services<'_>) -> bool + 'static) -> Self {
        self.settled_conditions.push(SettledCondition { name: name.to_owned(), holds: Box::new(holds) });
        self
    }

    /// Runs all cases.
    ///
    /// # Panics
    /// Panics with the shrunk case if a case fails.
    #[track_caller]
    pub fn assert(self) -> Report {
        match self.run() {
            Ok(report) => report,
            Err(counterexample) => panic!("{counterexample}"),
        }
    }

    /// Runs all cases.
    ///
    /// # Errors
    /// Returns the first fault, with a shrunk case.
    pub fn run(mut self) -> Result<Report, Counterexample> {
        let mut report = Report::default();
        let mut last = None;
        self.prepare_second_process();
        for seed in self.seeds.clone() {
            let case =
                self.generate_case(seed).map_err(|found| Counterexample { seed: Some(seed), ..found })?;
            self.run_and_shrink(seed, &case, &mut report)?;
            last = Some((seed, case));
        }
        // Run the slow checks only on the last case, and only after all cases have passed. A case with
        // another fault shrinks faster without them.
        if let Some((seed, case)) = last {
            // `report` already counts this case, so take only the number of `processes` from the second run.
            report.processes = self.run_with_slow_checks(seed, case)?.processes;
        }
        Ok(report)
    }

    /// Appends the slow checks that are enabled to a case, and runs it again. They find stages that read the
    /// real clock or keep state in a `static`. Runs nothing if no check is enabled.
    fn run_with_slow_checks(&self, seed: u64, Case(mut steps): Case) -> Result<Report, Counterexample> {
        if self.checks_clock {
            // `Clock` replays the log at several dates, and `Pause` replays it a real second later.
            steps.extend([Step::Clock, Step::Pause]);
        }
        if self.second_process.get().is_some() {
            steps.push(Step::Process);
        }
        let case = Case(steps);
        let mut report = Report::default();
        if case.has_slow_check() {
            self.run_and_shrink(seed, &case, &mut report)?;
        }
        Ok(report)
    }

    /// Generates the case for a seed. With several services, each generates its own steps. These are then
    /// mixed, along with steps that deliver, lose or delay the messages between the services.
    fn generate_case(&mut self, seed: u64) -> Result<Case, Counterexample> {
        let mut random = Random::new(seed);
        let steps = self.steps;
        let mut cases = Vec::new();
        let mut generate = |member: &mut dyn Member| {
            let count = member.partitions().unwrap_or(1) as usize;
            (0..count).try_for_each(|_| {
                cases.push(member.generate_own_steps(&mut random, seed, steps.div_ceil(count))?);
                Ok(())
            })
        };
        generate(self)?;
        self.others.iter_mut().try_for_each(|other| generate(&mut **other))?;
        if self.others.is_empty() && self.partitions().is_none() {
            return Ok(cases.remove(0));
        }
        Ok(network::interleave(&mut random, &instances(&self.members())?, cases))
    }

    fn members(&self) -> Vec<&dyn Member> {
        let mut members: Vec<&dyn Member> = vec![self];
        members.extend(self.others.iter().map(|other| &**other));
        members
    }

    /// Runs a case once on all services.
    fn run_case(&self, case: &Case, report: &mut Report) -> Result<(), Counterexample> {
        // Check that encoded values decode to the same value, even for types that opt out of that check.
        let instances = instances(&self.members())?;
        checking_all_types(|| Network::run(&instances, &self.settled_conditions, case, report))
    }

    /// Runs a case. If it fails, cuts it down to a shorter case that still fails, and returns that one.
    fn run_and_shrink(&self, seed: u64, case: &Case, report: &mut Report) -> Result<(), Counterexample> {
        let Err(found) = self.run_case(case, report) else { return Ok(()) };
        let shrunk = shrink::shrink(&|case, report| self.run_case(case, report), found);
        Err(Counterexample { seed: Some(seed), ..shrunk })
    }

    /// Runs one case, such as the text of a counterexample.
    ///
    /// # Errors
    /// Returns the fault that the case shows.
    ///
    /// # Panics
    /// Panics if the text isn't a [`Case`].
    #[track_caller]
    pub fn replay(&self, case: &str) -> Result<(), Counterexample> {
        let case: Case = match case.parse() {
            Ok(case) => case,
            Err(error) => panic!("{error}"),
        };
        self.prepare_second_process();
        // A fault may not appear in every run, but a case that waits in real time is too slow to repeat.
        let runs = if case.has_slow_check() { 1 } else { REPLAY_RUNS };
        for _ in 0..runs {
            self.run_case(&case, &mut Report::default())?;
        }
        Ok(())
    }

    /// Decides whether a second process will check this simulation for state that is kept in a `static`.
    ///
    /// The second process runs this program from its start, and so calls this function too. That call replays
    /// the log of the first process, and then exits instead of returning.
    fn prepare_second_process(&self) {
        self.second_process.set(SecondProcess::for_next_simulation(&self.checks, self.wants_second_process));
    }
}

impl<D: Declaration> Member for Simulation<D> {
    fn name(&self) -> &str {
        &self.name
    }

    fn input(&self) -> InputType {
        InputType::of::<D>()
    }

    fn targets(&self) -> &'static [Target] {
        D::TARGETS
    }

    /// Generates this service's own steps: perhaps some upgrades, and then random steps.
    fn generate_own_steps(
        &mut self,
        random: &mut Random,
        seed: u64,
        steps: usize,
    ) -> Result<Case, Counterexample> {
        // Create the service's builder only to read its settings.
        let config = (self.checks.service)().config;
        // The grace period is set only if sessions are on.
        if config.grace.is_some() && self.callers.is_empty() {
            self.callers.extend(["anna", "ben", "cleo"].map(Caller::user));
        }
        let Case(mut random_steps) =
            Case::generate::<D>(random, steps, &self.callers, &mut self.generate_input)?;
        if self.checks.old.is_some() {
            let third = random_steps.len() / 3;
            random_steps.splice(2 * third..2 * third, [Step::Deploy, Step::Upgrade]);
            random_steps.insert(third, Step::Deploy);
        }

        // Half of the cases begin at the build's version, and the others at version 1.
        let upgrades = if seed.is_multiple_of(2) { config.version as usize - 1 } else { 0 };
        Ok(Case([vec![Step::Upgrade; upgrades.min(MAX_UPGRADES)], random_steps].concat()))
    }

    fn partitions(&self) -> Option<u32> {
        self.checks.place.partition.map(|partition| partition.count)
    }

    fn instance(&self, place: Place) -> Instance {
        // The second process simulates the first partition.
        let second_process =
            self.second_process.get().filter(|_| place.partition.is_none_or(|it| it.index == 0));
        let checks = self.checks.at(place.clone());
        Instance::new(&self.name, place.partition, hash_stored::<D>, move || {
            Ok(Box::new(World::new(checks.at(place.clone()), second_process)?))
        })
    }
}

impl Counterexample {
    /// Describes a fault that needs no steps.
    fn new(fault: Fault, description: String) -> Self {
        Self { fault, description, seed: None, case: Case::default() }
    }
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.description)?;
        if let Some(seed) = self.seed {
            write!(f, "Seed {seed} found it. ")?;
        }
        write!(f, "Pass these steps to `Simulation::replay`:\n\n{}", self.case)
    }
}

/// The same as `Display`, so that `unwrap` prints a case that can be copied.
impl fmt::Debug for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Counterexample {}

impl<D: Declaration> fmt::Debug for Simulation<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation")
            .field("seeds", &self.seeds)
            .field("steps", &self.steps)
            .finish_non_exhaustive()
    }
}

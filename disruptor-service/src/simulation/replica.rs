//! Starts simulated replicas, and compares them.
//!
//! All replicas apply one log in memory, and must get the same results as the reference.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use disruptor_journal::Sequence;
use serde::{Deserialize, Serialize};

use super::upgrade::AnyMachine;
use super::{Fault, View};
use crate::base::declaration::Declaration;
use crate::base::failure::Failure;
use crate::base::identity::Caller;
use crate::base::partition::Partition;
use crate::base::stamp::Stamp;
use crate::base::sync::catch_panic;
use crate::calls::gate::Readers;
use crate::channels::TargetPartitions;
use crate::recovery::{judge, survey};
use crate::setup::builder::Builder;
use crate::snapshot::{NOTES, WorkerState};
use crate::stages::machine::{Machine, Results, show};
use crate::stored::builds::Build;
use crate::stored::contract::{Codec, INPUT};
use crate::stored::decisions::Decisions;
use crate::stored::entry::{ChannelEntry, Entry, Origin, SessionEntry};
use crate::stored::limits::Limits;
use crate::stored::manifest;
use crate::stored::source::Source;

/// The maximum number of characters of a value in a description.
const MAX_SHOWN_CHARS: usize = 400;

type Named<F> = (String, Rc<F>);
type Invariant<D> = dyn Fn(&mut View<'_, D>) -> bool;
type Query<D> = dyn Fn(&mut View<'_, D>) -> String;

/// What the user has given to the simulation.
pub(super) struct Checks<D: Declaration> {
    pub(super) service: Rc<dyn Fn() -> Builder<D>>,
    /// Replaces the builder's, which is always the first.
    pub(super) place: Place,
    pub(super) invariants: Vec<Named<Invariant<D>>>,
    /// Each describes the state as a text, which must be equal on all replicas.
    pub(super) queries: Vec<Named<Query<D>>>,
    pub(super) old: Option<Rc<OldBuild>>,
}

/// Which partition is simulated, and those to which it sends.
#[derive(Clone, Default)]
pub(super) struct Place {
    pub(super) partition: Option<Partition>,
    pub(super) targets: TargetPartitions,
}

pub(super) type AnyReplica = Box<Replica<dyn AnyMachine>>;

type Start = dyn Fn(&Place, &Disk, Option<&[u8]>) -> Result<AnyReplica, Found>;

/// The build from which a simulation upgrades.
pub(super) struct OldBuild {
    pub(super) start: Box<Start>,
    pub(super) version: u32,
    /// What a leader checks while a voter has this build.
    pub(super) readers: Option<Arc<Readers>>,
}

impl OldBuild {
    pub(super) fn new<D: Declaration, Old: Declaration>(
        new: &Builder<D>,
        old: impl Fn() -> Builder<Old> + 'static,
    ) -> Self {
        let [own, other] = [&new.config, &old().config].map(|it| Build::new::<D>(it.version, &it.contract));
        let codec = new.config.contract.codec(INPUT).unwrap_or(Codec::OWN);
        let readers = Readers::new::<D>(
            &own.input,
            codec,
            [(&"old".to_owned(), &other.input)].into_iter(),
            Default::default(),
            None,
        );
        let checks = Checks::new(old);
        let start = move |place: &Place, disk: &Disk, snapshot: Option<&[u8]>| {
            // Only the first leader records its types. The others have them among the recorded ones.
            let replica = checks.at(place.clone()).start_with(disk, snapshot, 0, disk.manifest.is_none())?;
            Ok(Box::new(Replica { is_old: true, ..replica }) as AnyReplica)
        };
        Self { start: Box::new(start), version: other.version, readers }
    }
}

/// A fault that the simulation has found in the service, and its description for the user.
pub(super) struct Found(pub(super) Fault, pub(super) String);

impl From<Failure> for Found {
    fn from(failure: Failure) -> Self {
        let stage = failure.stage.map_or("The service".to_owned(), |stage| format!("Stage `{stage}`"));
        let at = failure.sequence.map_or(String::new(), |sequence| format!(" at sequence {sequence}"));
        Self(Fault::Failure, format!("{stage} failed{at}: {}", failure.reason))
    }
}

/// An entry that a simulation can write.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Written {
    Call(Origin, Option<Caller>, Vec<u8>),
    Session(SessionEntry, Option<Caller>),
    /// How many messages the clients of some sessions have acknowledged, encoded.
    Received(Vec<u8>),
    /// The name of another service, and how many of this service's messages it has received.
    Delivered(String, u64),
    Tick,
    Snapshot,
    Version(u32),
}

impl Written {
    /// Returns the entry in the form in which a replica would decode it from a real log.
    pub(super) fn entry(&self) -> Entry<'_> {
        match self {
            Self::Call(origin, caller, input) => {
                let caller = caller.as_ref().map(Caller::as_str);
                // In a real log, only a call with the origin `Client` can have an id. In a simulation, each
                // such call counts as having one.
                Entry::Call { input, has_id: *origin == Origin::Client, origin: *origin, caller }
            }
            Self::Session(entry, caller) => Entry::Session(*entry, caller.as_ref().map(Caller::as_str)),
            Self::Received(pairs) => Entry::Received(pairs),
            Self::Delivered(target, count) => {
                // In a real log, `handled` counts the entries that the stages had handled before the
                // delivery. The simulation doesn't track that, and 0 is a safe lower bound.
                Entry::Channel(ChannelEntry::Delivered { target, count: *count, handled: 0 })
            }
            Self::Tick => Entry::Tick,
            Self::Snapshot => Entry::Snapshot,
            Self::Version(version) => Entry::Version(*version),
        }
    }
}

/// An entry of the simulated log, and the results that the reference has produced for it.
#[derive(Serialize, Deserialize)]
pub(super) struct Logged {
    pub(super) time: u64,
    pub(super) written: Written,
    /// A second process computes its own.
    #[serde(skip)]
    pub(super) results: Results,
}

/// The stored data of a simulated service.
#[derive(Default)]
pub(super) struct Disk {
    pub(super) log: Vec<Logged>,
    pub(super) manifest: Option<Vec<u8>>,
}

/// The disk, together with the snapshot that a replica starts from.
struct Stored<'a> {
    disk: &'a Disk,
    snapshot: Option<&'a [u8]>,
}

impl Source for Stored<'_> {
    fn note(&self, name: &str) -> Result<Option<Vec<u8>>, disruptor_engine::Error> {
        Ok(match name {
            manifest::NOTE => self.disk.manifest.clone(),
            // A simulated replica has at most one snapshot, so it uses only the first note for snapshots.
            _ if name == NOTES[0] => self.snapshot.map(<[u8]>::to_vec),
            _ => None,
        })
    }

    fn sequences(&self) -> Result<Range<Sequence>, Failure> {
        Ok(0..self.disk.log.len() as Sequence)
    }

    fn effect_positions(&self) -> Result<Vec<(String, Sequence)>, Failure> {
        Ok(Vec::new())
    }

    fn find(
        &self,
        from: Sequence,
        mut is_wanted: impl FnMut(Sequence, Entry<'_>) -> bool,
    ) -> Result<Option<Sequence>, Failure> {
        let log = &self.disk.log;
        let mut sequences = from.max(0)..log.len() as Sequence;
        Ok(sequences.find(|&sequence| is_wanted(sequence, log[sequence as usize].written.entry())))
    }
}

pub(super) struct Replica<M: ?Sized> {
    /// The end sequence of the snapshot from which this replica started.
    pub(super) restored_at: Option<Sequence>,
    /// Whether it runs the build from which the simulation upgrades.
    pub(super) is_old: bool,
    pub(super) machine: M,
}

type Started<D> = Result<Replica<Machine<D>>, Found>;

impl<D: Declaration> Checks<D> {
    pub(super) fn new(service: impl Fn() -> Builder<D> + 'static) -> Self {
        let place = Place { partition: service().config.partition, ..Place::default() };
        Self { service: Rc::new(service), place, invariants: Vec::new(), queries: Vec::new(), old: None }
    }

    pub(super) fn at(&self, place: Place) -> Self {
        let Self { service, invariants, queries, old, .. } = self;
        Self {
            service: service.clone(),
            place,
            invariants: invariants.clone(),
            queries: queries.clone(),
            old: old.clone(),
        }
    }

    /// Starts a replica as a real start would, with the builder's settings and limits.
    pub(super) fn start(&self, disk: &Disk, snapshot: Option<&[u8]>) -> Started<D> {
        self.start_shifted(disk, snapshot, 0)
    }

    /// Starts a replica for a log whose times are all moved by `shift` nanoseconds.
    pub(super) fn start_shifted(&self, disk: &Disk, snapshot: Option<&[u8]>, shift: i64) -> Started<D> {
        self.start_with(disk, snapshot, shift, self.old.is_some())
    }

    /// Unless it `checks_types`, the start ignores the recorded types, which saves time.
    pub(super) fn start_with(
        &self,
        disk: &Disk,
        snapshot: Option<&[u8]>,
        shift: i64,
        checks_types: bool,
    ) -> Started<D> {
        let mut service = (self.service)();
        service.config.partition = self.place.partition;
        service.config.target_partitions = self.place.targets.clone().into();
        // An entry's time seeds its random numbers. This undoes the shift for them, so they stay the same.
        service.config.random_shift_nanos = shift;
        // Load the snapshot even if the user's builder calls `ignore_snapshots`. That setting is meant for
        // one start, and later starts need working snapshots.
        service.config.ignores_snapshots = false;
        if !checks_types {
            service.config.contract.parts.clear();
        }
        let decisions = Decisions::default();
        let stored = Stored { disk, snapshot };
        let written_outputs = None;
        let survey = survey(&stored, &service.recipe, &service.config, &decisions, written_outputs)?;
        let plan = judge(D::STAGES, &service.config, survey)?;
        let restored_at = plan.snapshot.as_ref().map(|snapshot| snapshot.cursor.next);
        let limits = Limits::new(service.log.max_event_bytes(), service.outputs.max_event_bytes());
        let machine = Machine::new(&service.recipe, &service.config, plan, decisions, limits)?;
        Ok(Replica { machine, restored_at, is_old: false })
    }

    /// Fails at the first of the user's invariants that is false or panics. `when` is the word before the
    /// sequence in the message, such as "after".
    pub(super) fn check_invariants(&self, mut view: View<'_, D>, when: &str) -> Result<(), Found> {
        for (name, holds) in &self.invariants {
            let detail = match catch_panic(|| holds(&mut view)) {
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

    /// Returns a label and the text of each value that must be equal on two replicas at the same sequence.
    pub(super) fn labeled_values(&self, machine: &mut Machine<D>) -> Result<Vec<(String, String)>, Found> {
        let mut values = Vec::new();
        for saved in machine.snapshot()?.states {
            let WorkerState { timers, state, .. } = WorkerState::decode(&saved.bytes).unwrap_or_default();
            values.push((format!("the saved state of `{}`", saved.stage), show(state)));
            values.push((format!("the timers of `{}`", saved.stage), timers.show()));
        }
        // The user's queries look only at the states, so the view has no current call and no results.
        let mut view = View { machine, call: None, results: &Results::default() };
        for (name, query) in &self.queries {
            // If the query panics, the panic's description is compared in place of its result.
            let result = catch_panic(|| query(&mut view)).unwrap_or_else(|panic| panic);
            values.push((format!("the query \"{name}\""), result));
        }
        Ok(values)
    }
}

impl<M: AnyMachine + ?Sized> Replica<M> {
    /// Applies the log up to `end`, and compares the results with those of the reference.
    pub(super) fn apply_until(&mut self, log: &[Logged], end: Sequence) -> Result<(), Found> {
        for sequence in self.machine.next_sequence()..end {
            let Logged { time, written, results: expected } = &log[sequence as usize];
            let results = self.machine.apply(Stamp::new(sequence, *time), written.entry())?;
            self.compare(sequence, expected, &results)?;
        }
        Ok(())
    }

    /// Fails unless this replica's results for an entry equal the expected ones.
    fn compare(&self, sequence: Sequence, expected: &Results, found: &Results) -> Result<(), Found> {
        if found.reply != expected.reply {
            let show_reply = |results: &Results| show(results.reply.as_deref().unwrap_or_default());
            let [expected, found] = [expected, found].map(show_reply);
            return Err(self.describe_difference("the reply", sequence, &expected, &found));
        }
        // Only the outputs can still differ. An output is an event, or else a message.
        if found != expected {
            let mut all_outputs = found.outputs().chain(expected.outputs());
            let has_messages = all_outputs.any(|(output, _)| !output.is_event());
            let what = if has_messages { "the outputs or the messages" } else { "the outputs or their keys" };
            let [expected, found] = [expected, found].map(Results::show_outputs);
            return Err(self.describe_difference(what, sequence, &expected, &found));
        }
        Ok(())
    }

    /// Describes a value in which this replica differs from the reference, which never stopped.
    pub(super) fn describe_difference(
        &self,
        what: &str,
        sequence: Sequence,
        expected: &str,
        found: &str,
    ) -> Found {
        let (fault, replica, causes) = match self.restored_at {
            _ if self.is_old => (
                Fault::Upgrade,
                "a replica with the old build".to_owned(),
                "The new build must give the old results until `context.version()` changes.",
            ),
            Some(next) => (
                Fault::LostState,
                format!("a replica that restarted from a snapshot of the entries before sequence {next}"),
                "Probably `save` or `load` leaves out a field, or a stage without `{ state: … }` \
                         keeps state.",
            ),
            None => (
                Fault::Nondeterminism,
                "another replica that applied the same log".to_owned(),
                "A stage or `save` probably iterates over a `HashMap` or `HashSet`, reads the clock, \
                         draws its own random numbers, or uses a static. Use `BTreeMap`, and the stage's \
                         `context`.",
            ),
        };
        let [expected, found] = around_first_difference(expected, found);
        let text = format!(
            "Replicas disagree on {what} at sequence {sequence}.\n  a replica that never stopped: {expected}\n  \
             {replica}: {found}\n{causes}"
        );
        Found(fault, text)
    }
}

/// Shortens two long texts to the part around their first difference.
fn around_first_difference(expected: &str, found: &str) -> [String; 2] {
    let equal_chars = expected.chars().zip(found.chars()).take_while(|(one, other)| one == other).count();
    let skipped = equal_chars.saturating_sub(MAX_SHOWN_CHARS / 2);
    let ellipsis = if skipped > 0 { "…" } else { "" };
    [expected, found].map(|text| {
        let shown = text.chars().skip(skipped).take(MAX_SHOWN_CHARS);
        ellipsis.chars().chain(shown).collect::<String>()
    })
}

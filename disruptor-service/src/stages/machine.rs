//! Runs a service's stages on the calling thread, without a ring, a disk or a clock. The simulator and the
//! replay tool use the same stage wrappers and snapshots as a running service.

use std::any::Any;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};

use disruptor_journal::{EncodeBuffer, Sequence};

use super::wiring::{Inline, Recipe, Wiring};
use crate::base::declaration::{Declaration, effect_stages};
use crate::base::failure::{Failure, FailureKind};
use crate::base::identity::Identity;
use crate::base::slot::{Header, Slot};
use crate::base::stamp::Stamp;
use crate::base::sync::{catch_panic, lock};
use crate::channels::ChannelPorts;
use crate::config::Config;
use crate::handler::state::State;
use crate::ring::effect_port::EffectPort;
use crate::ring::parts::{FrozenState, Part};
use crate::ring::plan::{Basis, Plan};
use crate::ring::ports::{Port, Ports};
use crate::ring::queries::Query;
use crate::ring::sequencer::Sequencer;
use crate::sessions::Sessions;
use crate::snapshot::{Saved, Snapshot};
use crate::stored::codec::{encode_and_check_reply, encode_reply};
use crate::stored::contract::INPUT;

use crate::stored::decisions::Decisions;
use crate::stored::effect_names::origin_of;
use crate::stored::entry::{Entry, Origin, OwnCall};
use crate::stored::hashes;
use crate::stored::limits::Limits;
use crate::stored::manifest::Manifest;
use crate::stored::outputs::{Output, Produced, Recipient};
use crate::stored::replies::Replies;
use crate::stored::timers::Due;

/// A function that takes the state of any stage, and downcasts it to the type that it looks for.
pub(crate) type ReadState = Arc<dyn Fn(&dyn Any) + Send + Sync>;

/// What an entry has produced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Results {
    /// The encoded reply, if the entry is a call whose reply can be encoded.
    pub(crate) reply: Option<Vec<u8>>,
    /// The outputs and the messages, one after another, as [`Output::encode`] writes them.
    outputs: Vec<u8>,
}

impl Results {
    /// Returns each output or message, together with its encoded bytes.
    pub(crate) fn outputs(&self) -> impl Iterator<Item = (Output<'_>, &[u8])> {
        let mut rest = &self.outputs[..];
        std::iter::from_fn(move || {
            let (output, length) = Output::decode(rest)?;
            Some((output, rest.split_off(..length)?))
        })
    }

    /// Returns the payloads of the outputs, without the messages.
    pub(crate) fn payloads(&self) -> Vec<Vec<u8>> {
        self.outputs().filter(|(it, _)| it.is_event()).map(|(it, _)| it.payload.to_vec()).collect()
    }

    /// Shows the payloads of the outputs and the messages as a list, with the recipient of each message.
    pub(crate) fn show_outputs(&self) -> String {
        let recipient = |output: &Output<'_>| match output.recipient {
            Recipient::Session(session) => format!(" to session {session}"),
            Recipient::Service(target) => format!(" to `{target}`"),
            Recipient::Stream(_) | Recipient::Schedule => String::new(),
        };
        let shown: Vec<_> =
            self.outputs().map(|(output, _)| show(output.payload) + &recipient(&output)).collect();
        format!("[{}]", shown.join(", "))
    }

    /// Shows the reply, the outputs and the messages in one line.
    pub(crate) fn show(&self) -> String {
        format!("{} {}", show(self.reply.as_deref().unwrap_or_default()), self.show_outputs())
    }

    /// Returns the hash that the collector computes for the entry.
    pub(crate) fn hash(&self) -> u64 {
        let reply = self.reply.as_ref().map_or(0, |reply| hashes::of(reply));
        self.outputs().fold(reply, |hash, (_, encoded)| hashes::add(hash, encoded))
    }
}

/// A service's stages on the calling thread. It has a single slot, which passes through all stages for each
/// entry.
pub(crate) struct Machine<D: Declaration> {
    ports: Arc<Ports>,
    parts: Receiver<Part>,
    inline: Inline<D>,
    slot: Slot<D::Event>,
    sequencer: Sequencer<D>,
    buffer: EncodeBuffer,
    pub(crate) manifest: Manifest,
    /// How the last entry has changed the scheduled calls.
    pub(crate) schedule_changes: Vec<Vec<u8>>,
}

impl<D: Declaration> Machine<D> {
    /// Creates fresh stages, and loads the snapshot. Effects don't run until [`lead`](Self::lead) is called.
    pub(crate) fn new(
        recipe: &Recipe<D>,
        config: &Config,
        Plan { manifest, snapshot, resharded, .. }: Plan,
        decisions: Decisions,
        limits: Limits,
    ) -> Result<Self, Failure> {
        let snapshot = snapshot.map(Arc::unwrap_or_clone);
        let first = snapshot.as_ref().map_or(0, |snapshot| snapshot.cursor.next);
        let basis = Basis { first, manifest, resharded, decisions, limits, checks_fields: true };
        let left_out = Vec::new();
        Self::wire(recipe, config, snapshot, basis, left_out)
    }

    /// Returns a machine without effects, for replaying entries that a live run has already handled: those
    /// after `snapshot` and below `end`.
    ///
    /// On this machine, [`freeze`](Self::freeze) moves the states out instead of cloning them, so call
    /// `freeze` last.
    pub(crate) fn repeating(
        recipe: &Recipe<D>,
        config: &Config,
        snapshot: Option<Snapshot>,
        basis: Basis,
        end: Sequence,
    ) -> Result<Self, Failure> {
        let left_out = effect_stages::<D>().collect();
        let mut machine = Self::wire(recipe, config, snapshot, basis, left_out)?;
        // The live run has already checked the outputs of the entries below `end`, so skip those checks.
        machine.sequencer.handled_below = end;
        // The live run has also accepted those entries' inputs, so skip the check for unknown fields.
        machine.sequencer.field_check = None;
        machine.ports.moves_states_into_snapshot.set(true);
        Ok(machine)
    }

    /// Returns a machine that only finds out which workers a call [reaches](Self::route). It has only the
    /// stages with these indices. Returns `None` if `stages` is empty, or if a stage can't be created, for
    /// example because only another process has its handler.
    pub(crate) fn router(recipe: &Recipe<D>, stages: &[usize]) -> Option<Self> {
        if stages.is_empty() {
            return None;
        }
        // Pretend that no stateful stage has started yet. A worker that gets a call then doesn't run its
        // handler, and only sets the flag that `route` reads.
        let manifest = Manifest::unstarted(D::STAGES);
        let decisions = Decisions::default();
        let basis = Basis {
            first: 0,
            manifest,
            resharded: Vec::new(),
            decisions,
            limits: Limits::NONE,
            checks_fields: false,
        };
        let others = (0..D::STAGES.len()).filter(|stage| !stages.contains(stage)).collect();
        catch_panic(|| Self::wire(recipe, &Config::default(), None, basis, others)).ok()?.ok()
    }

    /// Creates the stages, apart from those whose indices are in `left_out`, and loads the snapshot into
    /// them.
    fn wire(
        recipe: &Recipe<D>,
        config: &Config,
        snapshot: Option<Snapshot>,
        basis: Basis,
        left_out: Vec<usize>,
    ) -> Result<Self, Failure> {
        let loaded = snapshot.unwrap_or_else(Snapshot::empty);

        // A machine has no disk, so its effects store no positions.
        let effects = EffectPort::unstored::<D>();
        let (sender, parts) = channel();
        let ports = Arc::new(Ports::new::<D>(effects, loaded.sessions()?, Arc::default(), sender));
        ports.channels.restore(loaded.channels, config.targets::<D>());

        let skipped = basis.decisions.skipped_inputs();
        let manifest = basis.manifest.clone();
        let mut sequencer = Sequencer::new(loaded.cursor, loaded.inherited, config.version, skipped, &ports);
        // After a rollback, the log may hold a newer build's inputs. The sequencer must then reject unknown
        // fields, instead of silently dropping them.
        sequencer.field_check = manifest.shapes.field_check(&config.contract, INPUT, INPUT);
        sequencer.strict_from = manifest.strict_from;

        let mut wiring = Wiring::new(Arc::clone(&ports), basis, loaded.states, config);
        // Leave these stages out by treating them as stages that another process runs.
        wiring.stages_elsewhere = left_out;
        let inline = (recipe.inline)(&mut wiring)?;
        let slot = Slot::new(D::event());
        let buffer = EncodeBuffer::new();
        Ok(Self { ports, parts, inline, slot, sequencer, buffer, manifest, schedule_changes: Vec::new() })
    }

    /// Returns the stage's name and the worker's index for each stateful worker that gets this input. The
    /// result is empty if the input can't be decoded, or if a stage fails. `self` must come from `router`.
    pub(crate) fn route(&mut self, input: &[u8]) -> Vec<(&'static str, u32)> {
        let call = Entry::Call { input, has_id: false, origin: Origin::Client, caller: None };
        let has_failed =
            self.sequencer.fill(&mut self.slot, Stamp::new(0, 0), call).is_err() || self.run_slot().is_err();
        let mut reached = Vec::new();
        for port in &self.ports.workers {
            // `set` clears the flag for the next call, and returns its old value.
            let got_call = port.has_ignored_call.set(false);
            if got_call && !has_failed {
                reached.push((D::STAGES[port.stage].name, port.worker as u32));
            }
        }
        reached
    }

    pub(crate) fn next_sequence(&self) -> Sequence {
        self.sequencer.cursor.next
    }

    /// Returns the time of the last entry, in nanoseconds since 1970.
    pub(crate) fn time(&self) -> u64 {
        self.sequencer.cursor.time
    }

    /// Makes the effects run for all later calls.
    pub(crate) fn lead(&self) {
        self.ports.signals.leads.set(true);
    }

    pub(crate) fn sessions(&self) -> &Arc<Mutex<Sessions>> {
        &self.ports.sessions
    }

    pub(crate) fn channels(&self) -> &ChannelPorts {
        &self.ports.channels
    }

    /// Returns the caller, the session and the session's event of the last entry, as far as it has them.
    pub(crate) fn identity(&self) -> Identity {
        let Some(index) = self.slot.header.identity_index() else { return Identity::default() };
        self.ports.identities.read(index, Identity::clone)
    }

    /// Returns when the first timers are due.
    pub(crate) fn due(&self) -> Due {
        self.ports.due()
    }

    /// Returns the log entries for at most `max_calls` of the scheduled calls that are due by `now`.
    pub(crate) fn due_calls(&mut self, now: u64, max_calls: usize) -> Result<Vec<OwnCall>, Failure> {
        self.slot.header = Header { timer: now, flags: Header::ASKS_FOR_CALLS, ..self.sequencer.marker() };
        self.run_slot()?;
        Ok(self.ports.take_due_calls(now, self.next_sequence(), max_calls).unwrap_or_default())
    }

    /// Takes the origin and the encoded input of each follow-up call.
    pub(crate) fn take_follow_ups(&self) -> Vec<(Origin, Vec<u8>)> {
        let mut calls = Vec::new();
        for (port, effect) in self.ports.effects.iter().zip(self.manifest.effects()) {
            let taken = port.change_queue(|queue| std::mem::take(&mut queue.calls));
            for call in taken {
                let origin = Origin::Effect(origin_of(&effect.id), call.cause);
                calls.push((origin, call.input));
            }
        }
        calls
    }

    /// Fails with the reason if the last call's reply can't be encoded, or would decode to another value.
    pub(crate) fn check_reply(&mut self) -> Result<(), String> {
        if let Some(reply) = D::written_reply(&mut self.slot.event)
            && self.slot.header.is_call()
        {
            encode_and_check_reply(&mut self.buffer, reply)?;
        }
        Ok(())
    }

    /// Runs an entry through all stages. After an error, the machine is unusable.
    pub(crate) fn apply(&mut self, stamp: Stamp, entry: Entry<'_>) -> Result<Results, Failure> {
        self.sequencer.fill(&mut self.slot, stamp, self.ports.replace_void_call(entry))?;
        // Each entry is a batch of its own, so an effect that works in batches completes its work at once.
        self.slot.header.flags |= Header::ENDS_BATCH;
        self.run_slot()?;
        let mut results = Results::default();
        if let Some(reply) = D::written_reply(&mut self.slot.event)
            && self.slot.header.is_call()
        {
            results.reply = encode_reply(&mut self.buffer, reply).ok().map(<[u8]>::to_vec);
        }
        self.collect_outputs(&mut results);
        Ok(results)
    }

    /// Collects what the stages have produced for the current entry. The outputs and messages go to
    /// `results`, and the changes to the scheduled calls go to `schedule_changes`.
    fn collect_outputs(&mut self, results: &mut Results) {
        let mut produced = Results::default();
        for port in &self.ports.workers {
            produced.outputs.append(&mut lock(&port.outputs));
        }
        let mut sessions = lock(&self.ports.sessions);
        let header = &self.slot.header;
        if header.has(Header::CHANGES_SESSIONS) {
            sessions.apply(header.stamp());
        }
        if header.has(Header::DELIVERY) {
            self.ports.channels.apply_delivery();
        }
        self.schedule_changes.clear();
        for (output, encoded) in produced.outputs() {
            match output.recipient {
                Recipient::Schedule => {
                    self.schedule_changes.push(output.payload.to_vec());
                    continue;
                }
                Recipient::Session(session) => sessions.push(session, header.stamp(), output.payload),
                // The backlog's limit affects only the result, which says whether the outbox is full.
                Recipient::Service(target) => {
                    _ = self.ports.channels.send(target, header.time, output.payload, usize::MAX)
                }
                Recipient::Stream(_) => {}
            }
            results.outputs.extend_from_slice(encoded);
        }
        // The sessions' clients may now read the messages up to and including this entry's.
        sessions.release(header.sequence + 1);
    }

    /// Runs the slot through all stages.
    fn run_slot(&mut self) -> Result<(), Failure> {
        let Err(error) = (self.inline.handle)(&mut self.slot) else { return Ok(()) };
        // Prefer a failure that a stage has recorded in the ports. Unlike `error`, it names the stage and the
        // sequence.
        if let Some(failure) = self.ports.failure() {
            return Err(failure);
        }
        let effect_failure = self.ports.effects.iter().find_map(|effect| lock(&effect.error).take());
        Err(effect_failure.unwrap_or_else(|| Failure::new(FailureKind::Input, error)))
    }

    /// Returns a copy of each worker's state, in the order of the workers. A machine from `repeating` gives
    /// up its states instead of copying them.
    pub(crate) fn freeze(&mut self) -> Result<Vec<FrozenState>, Failure> {
        self.slot.header = Header { flags: Header::SNAPSHOT, ..self.sequencer.marker() };
        self.run_slot()?;
        let mut states = Vec::new();
        for part in self.parts.try_iter() {
            if let Part::State(state) = part {
                states.push(state);
            }
        }
        states.sort_by_key(|state| state.worker);
        Ok(states)
    }

    /// Saves the states. The snapshot has neither stored replies nor a count of outputs.
    pub(crate) fn snapshot(&mut self) -> Result<Snapshot, Failure> {
        let mut states = Vec::new();
        for FrozenState { worker, encode, .. } in self.freeze()? {
            let name = D::STAGES[self.ports.workers[worker].stage].name;
            let stage = self.manifest.stage(name).id.clone();
            let bytes = encode().map_err(|reason| Failure::new(FailureKind::Snapshot, reason))?;
            states.push(Saved { stage, bytes });
        }
        let snapshot =
            Snapshot::new(self.sequencer.cursor, Produced::NONE, Replies::default(), states, &self.manifest);
        Ok(Snapshot {
            inherited: self.sequencer.inherited_identity(),
            sessions: lock(self.sessions()).encode(),
            channels: self.ports.channels.save(),
            ..snapshot
        })
    }

    /// Returns a clone of the state of each worker of a stage.
    pub(crate) fn states<S: State>(&self, stage: usize) -> Vec<S> {
        let (sender, states) = channel();
        for port in self.ports.workers.iter().filter(|port| port.stage == stage) {
            let sender = sender.clone();
            let send_clone: Query = Box::new(move |state, _sequence| {
                let state: &S = state.downcast_ref().expect("the declaration names this type");
                drop(sender.send(state.clone()));
            });
            run_query(port, send_clone);
        }
        states.try_iter().collect()
    }

    /// Calls `read` with the current state of each worker of each stateful stage.
    pub(crate) fn read_states(&self, read: &ReadState) {
        for port in &self.ports.workers {
            let read = Arc::clone(read);
            run_query(port, Box::new(move |state, _sequence| read(state)));
        }
    }

    /// Returns the name of the stage that has this id in the manifest, or the id itself if there is none.
    pub(crate) fn name_of<'a>(&'a self, id: &'a str) -> &'a str {
        self.manifest.stages.iter().find(|stage| stage.id == id).map_or(id, |stage| &stage.name)
    }
}

/// Runs a query on a worker's state, at once and on this thread.
fn run_query(port: &Port, query: Query) {
    port.query_desk.push(query);
    // In a machine, each entry ends a batch, so the state is always parked here.
    port.query_desk.run_if_parked();
}

/// Shows bytes as text if they are plain text, and otherwise in hexadecimal with the prefix `0x`.
pub(crate) fn show(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(text) if !text.starts_with("0x") && text.trim() == text && !text.contains(char::is_control) => {
            text.into()
        }
        _ => bytes.iter().fold("0x".to_owned(), |text, byte| text + &format!("{byte:02x}")),
    }
}

/// Reverses [`show`]: decodes hexadecimal digits after `0x`, and takes any other text as it is.
pub(crate) fn parse_shown(text: &str) -> Option<Vec<u8>> {
    let Some(digits) = text.strip_prefix("0x") else { return Some(text.into()) };
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok()).collect()
}

pub(crate) fn show_all(values: &[Vec<u8>]) -> String {
    format!("[{}]", values.iter().map(|bytes| show(bytes)).collect::<Vec<_>>().join(", "))
}

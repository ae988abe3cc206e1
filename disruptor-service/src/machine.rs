//! Runs a service's stages on the calling thread, without a ring, a disk or a clock. The simulator and the
//! replay tool use the same stage wrappers and snapshots as a running service.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use disruptor_journal::{EncodeBuffer, Sequence};

use crate::config::Config;
use crate::decisions::Decisions;
use crate::declaration::{Declaration, StageKind};
use crate::entry::Entry;
use crate::failure::{Failure, FailureKind};
use crate::hashes;
use crate::outputs::{Output, Produced};
use crate::ports::{EffectPort, Part, Ports};
use crate::replies::Replies;
use crate::sequencer::{Cursor, Sequencer, check_version};
use crate::slot::{Header, Slot};
use crate::snapshot::{Saved, Snapshot};
use crate::state::State;
use crate::sync::{catch, lock};
use crate::timers::NEVER;
use crate::wiring::{Inline, Recipe, Wiring};

/// What an entry has produced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Results {
    /// The encoded reply, if the entry is a call.
    pub(crate) reply: Option<Vec<u8>>,
    /// The outputs, one after another, as [`Output::encode`] writes them.
    outputs: Vec<u8>,
}

impl Results {
    pub(crate) fn outputs(&self) -> impl Iterator<Item = (Output<'_>, &[u8])> {
        let mut rest = &self.outputs[..];
        std::iter::from_fn(move || {
            let (output, length) = Output::decode(rest)?;
            Some((output, rest.split_off(..length)?))
        })
    }

    pub(crate) fn payloads(&self) -> Vec<Vec<u8>> {
        self.outputs().map(|(output, _)| output.payload.to_vec()).collect()
    }

    /// Returns the hash that the collector computes for the entry.
    pub(crate) fn hash(&self) -> u64 {
        let reply = self.reply.as_ref().map_or(0, |reply| hashes::add(0, reply));
        self.outputs().fold(reply, |hash, (_, encoded)| hashes::add(hash, encoded))
    }
}

pub(crate) struct Machine<D: Declaration> {
    ports: Arc<Ports>,
    parts: Receiver<Part>,
    inline: Inline<D>,
    slot: Slot<D::Event>,
    sequencer: Sequencer<D>,
    buffer: EncodeBuffer,
}

impl<D: Declaration> Machine<D> {
    /// Creates fresh stages, and loads the snapshot. Effects don't run until [`lead`](Self::lead) is called.
    pub(crate) fn new(
        recipe: &Recipe<D>,
        config: &Config,
        snapshot: Option<Snapshot>,
        decisions: Decisions,
        max_output_bytes: usize,
    ) -> Result<Self, Failure> {
        let (cursor, states) = snapshot.map_or((Cursor::START, None), |it| (it.cursor, Some(it.states)));
        check_version(cursor.version, config.version)?;
        let effects = D::STAGES.iter().enumerate().filter(|(_, info)| info.kind == StageKind::Effect);
        let effects = effects.map(|(stage, _)| EffectPort::new(stage, None)).collect();
        let (sender, parts) = channel();
        let ports = Arc::new(Ports::new(D::STAGES, effects, Arc::default(), sender));
        let sequencer =
            Sequencer::new(cursor, config.version, decisions.skipped_inputs(), ports.signals.guard(""));
        let mut wiring =
            Wiring::new(Arc::clone(&ports), cursor.next, states, config, decisions, max_output_bytes);
        let inline = recipe.inline(&mut wiring)?;
        Ok(Self { ports, parts, inline, slot: Slot::new(D::event()), sequencer, buffer: EncodeBuffer::new() })
    }

    /// Returns the sequence of the next entry.
    pub(crate) fn next(&self) -> Sequence {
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

    /// Returns the due time of the first timer.
    pub(crate) fn next_due(&self) -> Option<u64> {
        Some(self.ports.next_due(0)).filter(|due| *due != NEVER)
    }

    /// Runs an entry, with its sequence and time, through all stages. After an error, the machine is unusable.
    pub(crate) fn apply(&mut self, at: (Sequence, u64), entry: Entry<'_>) -> Result<Results, Failure> {
        self.sequencer.fill(&mut self.slot, at, entry)?;
        self.slot.header.flags |= Header::ENDS_BATCH;
        self.run_slot()?;
        let mut results = Results::default();
        if self.slot.header.is_call() {
            let reply = &*D::reply(&mut self.slot.event);
            let encoded =
                catch(|| self.buffer.encode(reply).map(<[u8]>::to_vec).map_err(|it| it.to_string()));
            results.reply = Some(encoded.flatten().map_err(|reason| {
                Failure::new(FailureKind::Input, format!("the reply can't be encoded: {reason}")).at(at.0)
            })?);
        }
        self.ports.workers.iter().for_each(|port| results.outputs.append(&mut lock(&port.outputs)));
        Ok(results)
    }

    fn run_slot(&mut self) -> Result<(), Failure> {
        (self.inline.handle)(&mut self.slot).map_err(|error| {
            let effect = || self.ports.effects.iter().find_map(|effect| lock(&effect.error).take());
            self.ports.failure().or_else(effect).unwrap_or_else(|| Failure::new(FailureKind::Input, error))
        })
    }

    fn run_marker(&mut self, flags: u32) -> Result<(), Failure> {
        self.slot.header = Header { flags, ..self.sequencer.marker() };
        self.run_slot()
    }

    /// Saves the states. The snapshot has neither stored replies nor a count of outputs.
    pub(crate) fn snapshot(&mut self) -> Result<Snapshot, Failure> {
        self.run_marker(Header::SNAPSHOT)?;
        let mut saved: Vec<_> = (self.parts.try_iter())
            .filter_map(|part| {
                if let Part::State { worker, frozen, .. } = part { Some((worker, frozen)) } else { None }
            })
            .collect();
        saved.sort_by_key(|(worker, _)| *worker);
        let states = saved.into_iter().map(|(worker, frozen)| {
            let stage = D::STAGES[self.ports.workers[worker].stage].name.to_owned();
            Ok(Saved {
                stage,
                bytes: frozen().map_err(|reason| Failure::new(FailureKind::Snapshot, reason))?,
            })
        });
        let states = states.collect::<Result<_, Failure>>()?;
        Ok(Snapshot::new(self.sequencer.cursor, Produced::NONE, Replies::default(), states))
    }

    /// Returns a clone of the state of each worker of a stage.
    pub(crate) fn states<S: State>(&mut self, stage: usize) -> Vec<S> {
        let (sender, states) = channel();
        for port in self.ports.workers.iter().filter(|port| port.stage == stage) {
            let (sender, worker) = (sender.clone(), port.worker);
            lock(&port.queries).push(Box::new(move |state, _| {
                let state: &S = state.downcast_ref().expect("the declaration names this type");
                drop(sender.send((worker, state.clone())));
            }));
        }
        self.run_marker(0).expect("a marker runs no handler");
        let mut states: Vec<_> = states.try_iter().collect();
        states.sort_by_key(|(worker, _)| *worker);
        states.into_iter().map(|(_, state)| state).collect()
    }
}

/// Shows bytes as text if they are text, and otherwise in hexadecimal with the prefix `0x`.
pub(crate) fn show(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(text) if !text.starts_with("0x") && text.trim() == text && !text.contains(char::is_control) => {
            text.into()
        }
        _ => bytes.iter().fold("0x".to_owned(), |text, byte| text + &format!("{byte:02x}")),
    }
}

/// Reads what [`show`] has written.
pub(crate) fn parse_shown(text: &str) -> Option<Vec<u8>> {
    let Some(digits) = text.strip_prefix("0x") else { return Some(text.into()) };
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok()).collect()
}

pub(crate) fn show_all(values: &[Vec<u8>]) -> String {
    format!("[{}]", values.iter().map(|bytes| show(bytes)).collect::<Vec<_>>().join(", "))
}

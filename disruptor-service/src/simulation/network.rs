//! Runs one case on one or more services, and carries the batches of their channels.

use std::any::{Any, type_name};
use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex};

use super::case::{Fate, Step};
use super::members::Instance;
use super::replica::Found;
use super::world::Simulated;
use super::{Case, Counterexample, Fault, Random, Report};
use crate::base::identity::Caller;
use crate::base::sync::{catch_panic, lock};
use crate::channels::{Batch, Message};
use crate::handler::state::State;
use crate::stages::machine::ReadState;
use crate::stored::position::Position;

/// The end of a case delivers all waiting messages, which may cause further ones. It gives up after this many
/// rounds.
const MAX_FINAL_ROUNDS: usize = 100;

/// The number of recent batches that may arrive again.
const MAX_LATE_BATCHES: u64 = 8;

pub(super) type Run<'a> = dyn Fn(&Case, &mut Report) -> Result<(), Counterexample> + 'a;

/// A condition on all services, which must hold whenever no message is waiting.
pub(super) struct SettledCondition {
    pub(super) name: String,
    pub(super) holds: Box<dyn Fn(&Services<'_>) -> bool>,
}

/// The simulated services, while no message is waiting.
pub struct Services<'a>(Vec<Box<dyn Simulated + 'a>>);

impl Services<'_> {
    /// Returns a clone of the only state of this type: `let book: Book = services.state();`.
    ///
    /// # Panics
    /// Panics unless exactly one worker keeps an `S`. The simulation then reports the condition that called
    /// this as broken.
    #[must_use]
    pub fn state<S: State>(&self) -> S {
        let mut states = self.states();
        assert!(states.len() == 1, "{} workers keep a `{}`: use `states`", states.len(), type_name::<S>());
        states.remove(0)
    }

    /// Returns a clone of each state of this type, in the order of the services and their workers.
    #[must_use]
    pub fn states<S: State>(&self) -> Vec<S> {
        let states = Arc::new(Mutex::new(Vec::new()));
        let states_for_read = Arc::clone(&states);
        let read: ReadState = Arc::new(move |state: &dyn Any| {
            let mut states = lock(&states_for_read);
            if let Some(state) = state.downcast_ref::<S>() {
                states.push(state.clone());
            }
        });
        for service in &self.0 {
            service.read_states(&read);
        }
        std::mem::take(&mut lock(&states))
    }
}

impl fmt::Debug for Services<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Services").finish_non_exhaustive()
    }
}

/// Mixes the cases of several services, and adds the steps of their channels.
pub(super) fn interleave(random: &mut Random, instances: &[Instance], cases: Vec<Case>) -> Case {
    let mut cases: Vec<VecDeque<Step>> = cases.into_iter().map(|Case(steps)| steps.into()).collect();
    let mut steps = Vec::new();
    while cases.iter().any(|case| !case.is_empty()) {
        let index = random.number(0..instances.len() as u64) as usize;
        let count = cases[index].len().min(random.number(1..6) as usize);
        steps.push(Step::Service(instances[index].name.clone()));
        steps.extend(cases[index].drain(..count));
        for (target, _) in instances[index].channels.clone() {
            // Half of the time, the channel delivers a batch. Otherwise it has a fault, or does nothing.
            match random.number(0..10) {
                0..5 => steps.push(Step::Send(target, Fate::Delivered)),
                5 => steps.push(Step::Send(target, Fate::AnswerLost)),
                6 => steps.push(Step::Send(target, Fate::Delayed)),
                7 => steps.push(Step::Arrive(random.number(0..MAX_LATE_BATCHES))),
                _ => {}
            }
        }
    }
    Case(steps)
}

struct Channel<'a> {
    /// The indices of the services.
    sender: usize,
    receiver: usize,
    caller: Caller,
    target: &'a str,
    last_answer: Position,
}

/// A batch that was sent on the channel with this index.
#[derive(Clone)]
struct Sent {
    channel: usize,
    start: Position,
    messages: Vec<Message>,
}

pub(super) struct Network<'a> {
    instances: &'a [Instance],
    services: Services<'a>,
    conditions: &'a [SettledCondition],
    channels: Vec<Channel<'a>>,
    sent_batches: Vec<Sent>,
    /// The service that the steps concern.
    current_service: usize,
}

impl<'a> Network<'a> {
    /// Runs a case. A counterexample ends with the step that showed the fault.
    pub(super) fn run(
        instances: &'a [Instance],
        conditions: &'a [SettledCondition],
        case: &Case,
        report: &mut Report,
    ) -> Result<(), Counterexample> {
        let mut begun_steps = 0;
        let result = Self::new(instances, conditions).and_then(|mut network| {
            for step in &case.0 {
                begun_steps += 1;
                network.step(step, report)?;
                network.check_conditions()?;
            }
            network.finish(report)
        });
        result.map_err(|Found(fault, description)| Counterexample {
            fault,
            description,
            seed: None,
            case: Case(case.0[..begun_steps].to_vec()),
        })
    }

    fn new(instances: &'a [Instance], conditions: &'a [SettledCondition]) -> Result<Self, Found> {
        let mut channels = Vec::new();
        for (sender, instance) in instances.iter().enumerate() {
            for (target, receiver) in &instance.channels {
                let caller = instance.sender.clone();
                channels.push(Channel {
                    sender,
                    receiver: *receiver,
                    caller,
                    target,
                    last_answer: Position::default(),
                });
            }
        }
        let services = Services(instances.iter().map(|it| (it.start)()).collect::<Result<_, _>>()?);
        Ok(Self { instances, services, conditions, channels, sent_batches: Vec::new(), current_service: 0 })
    }

    /// Runs one step. Most steps concern only the current service, which `Step::Service` selects.
    fn step(&mut self, step: &Step, report: &mut Report) -> Result<(), Found> {
        match step {
            Step::Service(name) => {
                let index = self.instances.iter().position(|known| known.name == *name);
                self.current_service =
                    index.ok_or_else(|| Found(Fault::Failure, format!("No service is `{name}`.")))?;
            }
            Step::Send(target, fate) => {
                let sender = self.current_service;
                let leads_to_target = |it: &Channel<'_>| it.sender == sender && it.target == target;
                if let Some(channel) = self.channels.iter().position(leads_to_target) {
                    self.send(channel, *fate, report)?;
                }
            }
            Step::Arrive(batches_ago) => {
                if let Some(sent) = self.sent_batches.iter().rev().nth(*batches_ago as usize).cloned() {
                    self.arrive(&sent, report)?;
                }
            }
            // These steps let time pass, or check a replay of the log, so they apply to every service.
            Step::Wait(_) | Step::Clock | Step::Pause | Step::Process => {
                for index in 0..self.instances.len() {
                    self.on_service(index, |service| service.step(step, report))?;
                }
            }
            Step::Outage(millis) => {
                // Only the current service has no leader for this time. For the others, the same time passes
                // normally.
                for index in 0..self.instances.len() {
                    let step = if index == self.current_service { step } else { &Step::Wait(*millis) };
                    self.on_service(index, |service| service.step(step, report))?;
                }
            }
            Step::Call(input) => {
                let index = self.instances[self.current_service].receiver_of(input, self.current_service)?;
                self.on_service(index, |service| service.step(step, report))?;
            }
            _ => self.on_service(self.current_service, |service| service.step(step, report))?,
        }
        Ok(())
    }

    /// Runs `act` on the service with this index. If there are several services, a fault's text says in which
    /// one it happened.
    fn on_service<T>(
        &mut self,
        index: usize,
        act: impl FnOnce(&mut dyn Simulated) -> Result<T, Found>,
    ) -> Result<T, Found> {
        act(&mut *self.services.0[index]).map_err(|Found(fault, text)| match self.instances.len() {
            1 => Found(fault, text),
            _ => Found(fault, format!("In the service `{}`: {text}", self.instances[index].name)),
        })
    }

    /// Sends a channel's next batch of messages. A receiver answers each batch with its position in the
    /// channel, and the next batch starts there. `fate` says whether the batch and its answer arrive.
    fn send(&mut self, channel: usize, fate: Fate, report: &mut Report) -> Result<(), Found> {
        let Channel { sender, target, last_answer, .. } = self.channels[channel];
        let messages = lock(&self.services.0[sender].channels().outboxes)[target].batch(last_answer);
        let sent = Sent { channel, start: last_answer, messages };
        // A later `Step::Arrive` may deliver the batch late, or a second time.
        self.sent_batches.push(sent.clone());
        if fate == Fate::Delayed {
            return Ok(());
        }
        let answer = self.arrive(&sent, report)?;
        if fate == Fate::AnswerLost {
            return Ok(());
        }
        let Channel { sender, target, last_answer, .. } = self.channels[channel];
        if answer == last_answer {
            return Ok(());
        }
        self.channels[channel].last_answer = answer;
        self.on_service(sender, |service| {
            // The answer must be a position in the sender's outbox. Otherwise the sender or the receiver has
            // lost or changed messages.
            let received = lock(&service.channels().outboxes)[target].count_received(answer);
            if let Err(mismatch) = received {
                return Err(Found(Fault::Delivery, format!("The channel to `{target}` halts: {mismatch}")));
            }
            service.log_delivery(target, answer.message_count)
        })
    }

    /// Hands a batch to its channel's receiver, and returns the receiver's answer.
    fn arrive(&mut self, sent: &Sent, report: &mut Report) -> Result<Position, Found> {
        let Channel { receiver, ref caller, .. } = self.channels[sent.channel];
        let caller = caller.clone();
        let batch = Batch::new(sent.start, &sent.messages);
        self.on_service(receiver, |service| service.receive(&caller, &batch, report))
    }

    /// Returns true if every receiver has all messages that were sent to it.
    fn is_settled(&self) -> bool {
        self.channels.iter().all(|Channel { sender, receiver, caller, target, .. }| {
            let end = lock(&self.services.0[*sender].channels().outboxes)[*target].end();
            end == self.services.0[*receiver].channels().accepted_until(caller.as_str())
        })
    }

    /// Checks the user's conditions. Does nothing while a message is waiting, because they needn't hold then.
    fn check_conditions(&self) -> Result<(), Found> {
        if self.conditions.is_empty() || !self.is_settled() {
            return Ok(());
        }
        for SettledCondition { name, holds } in self.conditions {
            let detail = match catch_panic(|| holds(&self.services)) {
                Ok(true) => continue,
                Ok(false) => String::new(),
                Err(panic) => format!(" It {panic}"),
            };
            let text =
                format!("The condition \"{name}\" doesn't hold, although no message is waiting.{detail}");
            return Err(Found(Fault::Invariant, text));
        }
        Ok(())
    }

    /// Ends a case. This runs each service's final checks, and delivers messages without faults until none is
    /// waiting. It then checks the deliveries, and the user's conditions.
    fn finish(&mut self, report: &mut Report) -> Result<(), Found> {
        for index in 0..self.instances.len() {
            self.on_service(index, |service| service.finish(report))?;
        }
        for _ in 0..MAX_FINAL_ROUNDS {
            if self.is_settled() {
                self.check_deliveries()?;
                return self.check_conditions();
            }
            for channel in 0..self.channels.len() {
                self.send(channel, Fate::Delivered, report)?;
            }
        }
        let text = format!("The services still send messages to each other after {MAX_FINAL_ROUNDS} rounds.");
        Err(Found(Fault::Delivery, text))
    }

    /// Checks that each receiver's stages have handled exactly the messages that the sender's stages have
    /// sent, in the same order.
    fn check_deliveries(&self) -> Result<(), Found> {
        for Channel { sender, receiver, caller, target, .. } in &self.channels {
            let sent = self.services.0[*sender].sent(target);
            let handled = self.services.0[*receiver].handled(caller);
            if sent != handled {
                let text = format!(
                    "`{target}` got {} messages that aren't the {} that `{}` has sent.",
                    handled.len(),
                    sent.len(),
                    caller.name()
                );
                return Err(Found(Fault::Delivery, text));
            }
        }
        Ok(())
    }
}

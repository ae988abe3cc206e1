//! An agent on a stream, as a task of the supervisor.

use std::sync::Arc;
use std::time::Duration;

use disruptor_journal::BoxError;
use disruptor_runtime::Sequence;

use super::MessageType;
use super::agent::{Agent, Context};
use super::codec::Codec;
use super::control::{self, Control};
use super::factory::Factory;
use super::output::{OUTBOX_POLL_INTERVAL, Output};
use super::routing::Route;
use super::settings::Settings;
use super::shared::Shared;
use crate::consumer::{Consumer, Start};
use crate::envelope::Event;
use crate::stream::StreamCore;
use crate::supervise::{AgentState, Failure, Plan, Supervisor, Taken, Task, catch};

/// The latency of one in this many messages is measured.
const MESSAGES_PER_SAMPLE: u64 = 64;

/// Everything that a durable agent, or one of its workers, needs in order to run.
pub(super) struct Setup<M: MessageType> {
    pub(super) settings: Arc<Settings<M>>,
    pub(super) factory: Arc<dyn Factory<M>>,
    pub(super) route: Route<M>,
    pub(super) codec: Codec<M>,
    pub(super) output: Output<M>,
    pub(super) shared: Arc<Shared>,
}

pub(super) fn run<M: MessageType>(setup: Setup<M>, consumer: Consumer) {
    let settings = Arc::clone(&setup.settings);
    let progress = Arc::clone(&setup.shared.progress);
    // Dropping the user's factory can block. This extra reference delays the drop until after the last line,
    // which reports the agent as stopped.
    let _factory = Arc::clone(&setup.factory);
    let stream = Arc::clone(&consumer.core);
    let task = Durable {
        setup,
        stream,
        agent: None,
        message: M::default(),
        is_decoded: false,
        requested_plan: None,
        pause: None,
        last_ended_pause: None,
    };
    Supervisor::new(task, consumer, settings.retry(), Arc::clone(&progress))
        .events_per_snapshot(settings.messages_per_snapshot)
        .run();
    progress.set_state(AgentState::Stopped);
}

struct Durable<M: MessageType> {
    setup: Setup<M>,
    stream: Arc<StreamCore>,
    /// `None` after a failure, because the failure may have left the agent's state partly updated.
    agent: Option<Box<dyn Agent<M>>>,
    message: M,
    /// Whether `message` holds the decoded form of the most recently taken event.
    is_decoded: bool,
    /// The action that the last control message requested.
    requested_plan: Option<Plan>,
    /// The control message that paused the agent, and a reader that scans ahead for the end of the pause. The
    /// agent's position stays before the pause message, so that the pause survives a restart.
    pause: Option<(Sequence, Consumer)>,
    /// The sequence of the pause message from which the agent was last resumed.
    last_ended_pause: Option<Sequence>,
}

fn control_for(event: &Event<'_>, agent: &str) -> Option<Control> {
    if event.kind() == Some(control::KIND) { Control::for_agent(event.payload(), agent) } else { None }
}

/// Reads the available events, up to a message that resumes `agent`. Returns whether it found one.
fn read_until_resume(reader: &mut Consumer, agent: &str) -> Result<bool, Failure> {
    while let Some(event) = reader.try_next().map_err(|error| Failure::Wait(error.to_string()))? {
        if control_for(&event, agent) == Some(Control::Resume) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl<M: MessageType> Durable<M> {
    fn obey(&mut self, event: &Event<'_>) -> Taken {
        match control_for(event, &self.setup.settings.name) {
            Some(Control::Pause) => return self.pause_at(event.sequence),
            // These two take effect when `begin` returns `requested_plan` to the supervisor.
            Some(Control::Drain) => self.requested_plan = Some(Plan::End),
            Some(Control::Reload) => self.requested_plan = Some(Plan::Restart),
            // The message is for another agent, or it is a `Resume`. A `Resume` needs no action here, because
            // `begin` looks for it while the agent is paused.
            _ => {}
        }
        Taken::Skipped
    }

    /// Pauses the agent at the `Pause` message with this sequence, unless that pause has already ended.
    fn pause_at(&mut self, sequence: Sequence) -> Taken {
        // The `Pause` message is delivered again after the pause, and must not pause the agent a second time.
        if self.last_ended_pause == Some(sequence) {
            return Taken::Skipped;
        }
        // The agent's own consumer doesn't move during the pause. So a second consumer reads ahead to find
        // the `Resume` message.
        let later_events = Consumer::new(Arc::clone(&self.stream), Start::At(sequence + 1));
        self.pause = Some((sequence, later_events));
        // `Deferred` keeps the position before the `Pause` message, so the pause survives a restart.
        Taken::Deferred
    }

    /// Lets the agent handle the decoded message for the first time, or retry it.
    #[inline]
    fn handle_new(&mut self, event: Event<'_>) -> Result<Taken, Failure> {
        let progress = &self.setup.shared.progress;
        if progress.handled().is_multiple_of(MESSAGES_PER_SAMPLE) {
            let latency = event.time().elapsed().unwrap_or_default();
            let sampled_messages = 1;
            progress.measure(latency, sampled_messages);
        }
        self.call_handler(event).map_err(|reason| self.fail_message(reason))?;
        Ok(Taken::Passed)
    }

    /// Lets the agent handle the decoded message in a replay, which rebuilds its state.
    #[inline]
    fn handle_replayed(&mut self, event: Event<'_>) -> Result<Taken, Failure> {
        let sequence = event.sequence;
        if let Err(reason) = self.call_handler(event) {
            let hint = format!(" (to skip this message, use `AgentOptions::give_up_on({sequence})`)");
            return Err(self.fail_message(reason + &hint));
        }
        // The supervisor doesn't count replayed messages, so count this one here.
        let (handled, withheld) = (1, 0);
        self.setup.shared.progress.count_events(handled, withheld);
        Ok(Taken::Passed)
    }

    /// Calls the agent's handler with the decoded message. Returns the text of its error or panic.
    #[inline]
    fn call_handler(&mut self, event: Event<'_>) -> Result<(), String> {
        let Setup { output, shared, .. } = &mut self.setup;
        let agent = self.agent.as_mut().expect("it was started");
        let mut context = Context::durable(event, output);
        catch(|| context.trace(&shared.name, |context| agent.handle(&self.message, context)))
    }

    #[inline]
    fn fail_message(&mut self, reason: String) -> Failure {
        self.agent = None;
        let failure = self.setup.output.end_failed_attempt(reason);
        // The retry needs room in the outbox, and nothing empties the outbox during the backoff. So flush it
        // here. If the flush fails, its failure replaces the handler's.
        if self.setup.shared.outbox_len() > 0
            && let Err(flush_failure) = self.setup.output.flush_and_await_commit(&self.stream)
        {
            return flush_failure;
        }
        failure
    }
}

impl<M: MessageType> Task for Durable<M> {
    fn start(&mut self, position: Sequence) -> Result<bool, Failure> {
        self.agent = None;
        self.requested_plan = None;
        self.pause = None;
        // The agent may have handled some messages from `position` on before, and published their outputs.
        // Find those outputs in the stream, so that they aren't published twice.
        self.setup.output.prepare_start(&self.stream, position)?;
        let new_agent = self.agent.insert(self.setup.factory.make());
        let has_state = new_agent.save().is_some();
        // If workers share messages by load, a replay could give a message to a different worker, and so
        // rebuild the wrong state. So such workers must be stateless.
        if has_state {
            self.setup.route.refuse_state_if_by_load().map_err(|error| Failure::Wait(error.to_string()))?;
        }
        Ok(has_state)
    }

    fn needs_restart(&self) -> bool {
        self.agent.is_none()
    }

    fn save(&self) -> Option<Vec<u8>> {
        self.agent.as_ref()?.save()
    }

    fn load(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.agent.as_mut().expect("it was started").load(snapshot)?;
        // A single worker gets every message, so its state is right with any route.
        if self.setup.route.is_alone() {
            return Ok(());
        }
        // Workers that share messages by load must be stateless. The check in `start` can miss a state,
        // because `save` may return `None` while the state is empty. A snapshot proves that there is one.
        self.setup.route.refuse_state_if_by_load()
    }

    #[inline]
    fn begin(&mut self) -> Result<Plan, Failure> {
        self.setup.output.flush_outbox().map_err(|error| Failure::Wait(error.to_string()))?;
        if let Some((paused_at, later_events)) = &mut self.pause {
            if !read_until_resume(later_events, &self.setup.settings.name)? {
                // Look again when the next event is committed.
                return Ok(Plan::Pause(later_events.next_sequence()));
            }
            self.last_ended_pause = Some(*paused_at);
            self.pause = None;
        }
        // A control message may have requested an end or a restart. Otherwise take just one message, because
        // downstream agents see a message only when its batch has ended.
        Ok(self.requested_plan.unwrap_or(Plan::Batch(1)))
    }

    #[inline]
    fn take(&mut self, event: Event<'_>, is_replay: bool) -> Result<Taken, Failure> {
        let sequence = event.sequence;
        // `has_kind` comes first only because it is faster.
        if event.has_kind() && event.kind() == Some(control::KIND) {
            // A replay only rebuilds the state, so it doesn't obey old control messages again.
            return Ok(if is_replay { Taken::Skipped } else { self.obey(&event) });
        }
        // `self.message` doesn't hold this event yet. The flag keeps `gave_up` from passing the wrong message
        // to the user's dead-letter hook.
        self.is_decoded = false;
        if self.setup.settings.given_up.contains(&sequence) {
            if !is_replay {
                // This kind of failure makes the supervisor dead-letter the message at once.
                return Err(Failure::Event("skipped with `AgentOptions::give_up_on`".to_owned()));
            }
            let error = format!("the replay skipped message {sequence}, as requested by `give_up_on`");
            self.setup.shared.progress.set_error(error);
            return Ok(Taken::Skipped);
        }
        catch(|| (self.setup.codec.decode)(&mut self.message, event.payload())).map_err(|reason| {
            Failure::Halt(format!(
                "message {sequence} can't be decoded: {reason}; run a build that can decode it, or make it a \
                 dead letter with `AgentOptions::give_up_on({sequence})`"
            ))
        })?;
        self.is_decoded = true;
        if !self.setup.route.takes(sequence, &self.message) {
            return Ok(Taken::Skipped);
        }
        // In a replay, `output` drops what the handler publishes, because the stream already has it.
        self.setup.output.begin_message(is_replay);
        if is_replay { self.handle_replayed(event) } else { self.handle_new(event) }
    }

    /// Ends the batch after every message. Downstream agents see a message only when its batch has ended, and
    /// a single message may take a long time.
    fn is_full(&self) -> bool {
        true
    }

    fn gave_up(&mut self, reason: &str) {
        // A message that is listed in `give_up_on` is never decoded, so the hook isn't called for it.
        if self.is_decoded
            && let Some(hook) = &self.setup.settings.on_dead_letter
        {
            hook(&self.message, reason);
        }
    }

    fn wake_within(&self) -> Option<Duration> {
        // While outputs wait in the outbox, the supervisor must wake up even if no event arrives, so that it
        // calls `begin`, which publishes them.
        (self.setup.shared.outbox_len() > 0).then_some(OUTBOX_POLL_INTERVAL)
    }

    fn must_store(&self) -> bool {
        // The stream may have lost outputs that this agent has published. Returning true makes the supervisor
        // call `sync`, which reports the loss. The agent then restarts at its stored position, and publishes
        // the outputs again.
        self.setup.output.has_lost_outputs()
    }

    fn sync(&mut self) -> Result<(), Failure> {
        self.setup.output.flush_and_await_commit(&self.stream)
    }

    fn stored(&mut self, position: Sequence) {
        // The messages before the stored position won't be retried. So forget what only a retry needs: which
        // of those messages this worker took, and which of their outputs are in the stream.
        self.setup.route.forget_claims_before(position);
        self.setup.output.forget_before(position);
    }
}

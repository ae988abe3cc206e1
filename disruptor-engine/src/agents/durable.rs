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

/// Runs one agent until the engine stops.
pub(super) fn run<M: MessageType>(setup: Setup<M>, consumer: Consumer) {
    let settings = Arc::clone(&setup.settings);
    let progress = Arc::clone(&setup.shared.progress);
    // The user's factory is dropped only after the agent counts as stopped, because dropping it may block.
    let _factory = Arc::clone(&setup.factory);
    let stream = Arc::clone(&consumer.core);
    let task = Durable {
        setup,
        stream,
        agent: None,
        message: M::default(),
        is_decoded: false,
        plan: None,
        pause: None,
        resumed: None,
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
    plan: Option<Plan>,
    /// The control message that paused the agent, and a reader that scans ahead for the end of the pause. The
    /// agent's position stays before the pause message, so that the pause survives a restart.
    pause: Option<(Sequence, Consumer)>,
    /// The sequence of the pause message from which the agent was last resumed.
    resumed: Option<Sequence>,
}

/// Returns the command in a control message if it is addressed to this agent.
fn control_for(event: &Event<'_>, agent: &str) -> Option<Control> {
    if event.kind() == Some(control::KIND) { Control::for_agent(event.payload(), agent) } else { None }
}

impl<M: MessageType> Durable<M> {
    /// Carries out a control message, if it is for this agent. A pause returns `Taken::Deferred` until a
    /// later message has resumed the agent. The position thus stays before the pause, so the agent is still
    /// paused after a restart.
    fn obey(&mut self, event: &Event<'_>) -> Taken {
        match control_for(event, &self.setup.settings.name) {
            Some(Control::Pause) if self.resumed != Some(event.sequence) => {
                let later = Consumer::new(Arc::clone(&self.stream), Start::At(event.sequence + 1));
                self.pause = Some((event.sequence, later));
                return Taken::Deferred;
            }
            Some(Control::Drain) => self.plan = Some(Plan::End),
            Some(Control::Reload) => self.plan = Some(Plan::Restart),
            _ => {}
        }
        Taken::Skipped
    }

    /// Turns a message named in `give_up_on` into a dead letter. A replay only skips it, and reports that.
    #[inline]
    fn skip_given_up(&self, sequence: Sequence, is_replay: bool) -> Result<Taken, Failure> {
        if !is_replay {
            return Err(Failure::Event("skipped with `AgentOptions::give_up_on`".to_owned()));
        }
        let error = format!("the replay skipped message {sequence}, as requested by `give_up_on`");
        self.setup.shared.progress.set_error(error);
        Ok(Taken::Skipped)
    }

    /// Decodes the event into `self.message`. A failure halts the agent.
    #[inline]
    fn decode(&mut self, event: &Event<'_>) -> Result<(), Failure> {
        let sequence = event.sequence;
        catch(|| (self.setup.codec.decode)(&mut self.message, event.payload())).map_err(|reason| {
            Failure::Halt(format!(
                "message {sequence} can't be decoded: {reason}; run a build that can decode it, or make it a \
                 dead letter with `AgentOptions::give_up_on({sequence})`"
            ))
        })
    }

    /// Drops the agent after its handler has failed, and returns the failure for the supervisor.
    #[inline]
    fn fail_message(&mut self, sequence: Sequence, reason: String, is_replay: bool) -> Failure {
        self.agent = None;
        let hint = format!(" (to skip this message, use `AgentOptions::give_up_on({sequence})`)");
        let failure = self.setup.output.fail(if is_replay { reason + &hint } else { reason });
        // Flush the outbox before reporting the failure. Nothing flushes it during the backoff, and the retry
        // needs room in the outbox for its own outputs.
        if self.setup.shared.outbox() > 0
            && let Err(sync_failure) = self.setup.output.sync(&self.stream)
        {
            return sync_failure;
        }
        failure
    }
}

impl<M: MessageType> Task for Durable<M> {
    fn start(&mut self, position: Sequence) -> Result<bool, Failure> {
        self.agent = None;
        self.plan = None;
        self.pause = None;
        self.setup.output.restart(&self.stream, position)?;
        let has_state = self.agent.insert(self.setup.factory.make()).save().is_some();
        self.setup.route.check(has_state).map_err(|error| Failure::Wait(error.to_string()))?;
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
        // Repeat the check of `start`, because an agent may report no state while it is empty.
        let has_state = true;
        self.setup.route.check(has_state)
    }

    #[inline]
    fn begin(&mut self) -> Result<Plan, Failure> {
        self.setup.output.flush().map_err(|error| Failure::Wait(error.to_string()))?;
        // While the agent is paused, scan the later events for the message that resumes it.
        while let Some((paused_at, reader)) = &mut self.pause {
            let Some(event) = reader.try_next().map_err(|error| Failure::Wait(error.to_string()))? else {
                return Ok(Plan::Pause(reader.next_sequence()));
            };
            if control_for(&event, &self.setup.settings.name) == Some(Control::Resume) {
                self.resumed = Some(*paused_at);
                self.pause = None;
            }
        }
        Ok(self.plan.unwrap_or(Plan::Batch(1)))
    }

    #[inline]
    fn take(&mut self, event: Event<'_>, is_replay: bool) -> Result<Taken, Failure> {
        let sequence = event.sequence;
        if event.has_kind() && event.kind() == Some(control::KIND) {
            return Ok(if is_replay { Taken::Skipped } else { self.obey(&event) });
        }
        self.is_decoded = false;
        if self.setup.settings.given_up.contains(&sequence) {
            return self.skip_given_up(sequence, is_replay);
        }
        self.decode(&event)?;
        self.is_decoded = true;
        let Setup { route, output, shared, .. } = &mut self.setup;
        if !route.takes(sequence, &self.message) {
            return Ok(Taken::Skipped);
        }
        if !is_replay && shared.progress.handled().is_multiple_of(MESSAGES_PER_SAMPLE) {
            shared.progress.measure(event.time().elapsed().unwrap_or_default(), 1);
        }
        let agent = self.agent.as_mut().expect("it was started");
        output.begin(is_replay);
        let mut context = Context::durable(event, output);
        let handled = catch(|| context.trace(&shared.name, |context| agent.handle(&self.message, context)));
        if let Err(reason) = handled {
            return Err(self.fail_message(sequence, reason, is_replay));
        }
        if is_replay {
            // Count the replayed message as handled, because the supervisor counts only new messages.
            shared.progress.add(1, 0);
        }
        Ok(Taken::Passed)
    }

    /// Ends the batch after every message. Downstream agents see a message only when its batch has ended, and
    /// a single message may take a long time.
    fn is_full(&self) -> bool {
        true
    }

    fn gave_up(&mut self, reason: &str) {
        if self.is_decoded
            && let Some(hook) = &self.setup.settings.on_dead_letter
        {
            hook(&self.message, reason);
        }
    }

    fn wake_within(&self) -> Option<Duration> {
        (self.setup.shared.outbox() > 0).then_some(OUTBOX_POLL_INTERVAL)
    }

    fn must_store(&self) -> bool {
        self.setup.output.has_lost()
    }

    fn sync(&mut self) -> Result<(), Failure> {
        self.setup.output.sync(&self.stream)
    }

    fn stored(&mut self, position: Sequence) {
        self.setup.route.settle_before(position);
        self.setup.output.forget_before(position);
    }
}

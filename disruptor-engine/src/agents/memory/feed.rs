//! The loop that feeds an in-memory agent the messages of the ring.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_journal::BoxError;
use disruptor_runtime::{Poll, PollError, Sequence};

use super::overtaking::Overtaking;
use crate::agents::MessageType;
use crate::agents::agent::{Agent, Context};
use crate::agents::control::Control;
use crate::agents::output::Output;
use crate::agents::ring::{AgentPoller, Notes};
use crate::agents::routing::Route;
use crate::agents::settings::Settings;
use crate::agents::shared::Shared;
use crate::supervise::{Progress, catch};

/// The maximum number of messages that an agent handles before it reports its progress.
const MAX_BATCH_MESSAGES: usize = 1_024;

/// The timeout of the wait for a message. The ring wakes the agent when it closes.
const LONGEST_WAIT: Duration = Duration::from_secs(1);

/// How often the ring is polled while messages wait in the outbox.
const OUTBOX_PAUSE: Duration = Duration::from_micros(50);

/// The value of `Batch::began_nanos` before the batch's first message. No real batch begins at this time.
const NOT_BEGUN: u64 = 0;

/// Everything that the supervisor of one agent needs.
pub(crate) struct Setup<M: MessageType> {
    pub(crate) settings: Arc<Settings<M>>,
    pub(crate) route: Route<M>,
    pub(crate) output: Output<M>,
    pub(crate) shared: Arc<Shared>,
    /// The agents directly or indirectly upstream. Their dead letters are withheld from this agent.
    pub(crate) upstream: Vec<Arc<Shared>>,
    pub(crate) ring_slots: usize,
    pub(crate) notes: Arc<Notes>,
    /// The agent's last saved state.
    pub(crate) snapshot: Option<Vec<u8>>,
    /// A dead-lettered message that the poller will deliver again, with the reason.
    pub(crate) unreported_dead_letter: Option<(Sequence, String)>,
    /// Present if the agent handles urgent messages first.
    pub(crate) overtaking: Option<Overtaking>,
}

impl<M: MessageType> Setup<M> {
    /// Returns the urgent message to handle before the message at `position`.
    fn next_urgent(&self, position: Sequence) -> Option<Sequence> {
        self.overtaking.as_ref()?.next_urgent(&self.notes, &self.settings.name, position)
    }
}

/// Why an agent leaves its loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The ring is closed, or the agent was told to stop.
    Stop,
    Reload,
}

/// Restores the state of a new agent, and feeds it messages until it fails, or is told to stop or reload.
pub(crate) fn handle_messages<M: MessageType, A: Agent<M>>(
    setup: &mut Setup<M>,
    mut agent: A,
    poller: &mut AgentPoller<M>,
) -> Result<End, BoxError> {
    let mut feed = Feed::restore(setup, &mut agent)?;
    let mut rest_state = poller.rests();
    let mut was_last_poll_busy = false;
    while !feed.setup.shared.is_told_to_stop() {
        let is_outbox_empty = feed.setup.output.flush_outbox()?;
        match feed.handle_batch(poller)? {
            Found::Messages { count, control } => {
                if count < MAX_BATCH_MESSAGES {
                    poller.rest(&mut rest_state, count, was_last_poll_busy);
                }
                was_last_poll_busy = true;
                if let Some(end) = feed.end_batch(control) {
                    return Ok(end);
                }
            }
            Found::Nothing => {
                was_last_poll_busy = false;
                // Only this loop flushes the outbox, so wait only briefly while messages are left in it.
                poller.wait_within(if is_outbox_empty { LONGEST_WAIT } else { OUTBOX_PAUSE });
            }
            Found::Closed => break,
        }
    }
    Ok(End::Stop)
}

/// What a poll of the ring has found.
enum Found {
    /// `count` messages, which are now handled. `control` is the control message that has ended the batch.
    Messages { count: usize, control: Option<(Sequence, Control)> },
    /// No message is available to the agent yet.
    Nothing,
    /// No more messages will arrive.
    Closed,
}

/// An agent, with what its loop remembers from one batch to the next.
struct Feed<'a, M: MessageType, A> {
    setup: &'a mut Setup<M>,
    agent: &'a mut A,
    /// True if the agent gets every message, and none overtakes another.
    gets_all_in_order: bool,
}

impl<'a, M: MessageType, A: Agent<M>> Feed<'a, M, A> {
    fn restore(setup: &'a mut Setup<M>, agent: &'a mut A) -> Result<Self, BoxError> {
        // If nothing is saved yet, ask the agent: `save` returns `None` if it has no state.
        if setup.snapshot.is_some() || agent.save().is_some() {
            setup.route.refuse_state_if_by_load()?;
        }
        if let Some(snapshot) = &setup.snapshot {
            agent.load(snapshot)?;
        }
        // An upstream agent can withhold a message by making it a dead letter, and `route` can filter it out.
        let gets_all = setup.upstream.is_empty() && setup.route.takes_all();
        let gets_all_in_order = gets_all && setup.overtaking.is_none();
        Ok(Self { setup, agent, gets_all_in_order })
    }

    /// Handles the urgent messages, and then the next batch of the ring. Fails if the agent does.
    #[inline]
    fn handle_batch(&mut self, poller: &mut AgentPoller<M>) -> Result<Found, BoxError> {
        let shared = Arc::clone(&self.setup.shared);
        // The fast path only calls the agent. It can't skip or reorder messages, or report a dead letter.
        let allows_fast_path = self.gets_all_in_order && self.setup.unreported_dead_letter.is_none();
        let mut batch = self.new_batch(&shared);
        batch.handle_urgent(poller)?;
        let polled = poller.take(MAX_BATCH_MESSAGES).poll(batch.poll_callback(allows_fast_path));
        let control = batch.control;
        // Dropping the batch adds its messages to the agent's progress.
        drop(batch);
        Ok(match polled {
            Ok(Poll::Handled(count)) => Found::Messages { count, control },
            Ok(Poll::Idle | Poll::Gated) => Found::Nothing,
            Err(PollError::Failed { error, .. }) => return Err(error),
            Err(_) => Found::Closed,
        })
    }

    #[inline]
    fn new_batch<'b>(&'b mut self, shared: &'b Shared) -> Batch<'b, M, A> {
        Batch {
            setup: &mut *self.setup,
            agent: &mut *self.agent,
            control: None,
            began_nanos: NOT_BEGUN,
            // With 0, the first message goes through `handle_with_checks`, which sets the real value.
            fast_path_end: 0,
            tally: Tally { worker_name: &shared.name, progress: &shared.progress, handled: 0 },
        }
    }

    /// Reports that a batch has ended, and obeys its control message, if any. Returns why the agent must
    /// leave its loop, or `None` if it goes on.
    #[inline]
    fn end_batch(&mut self, control: Option<(Sequence, Control)>) -> Option<End> {
        self.setup.shared.progress.end_batch();
        // `route` may remember which messages this worker has claimed, so that it gets them again in a retry.
        // The messages of a finished batch are never retried.
        self.setup.route.forget_claims();
        match control {
            // `Resume` never arrives here. A paused agent reads no messages, so the engine wakes it directly.
            None | Some((_, Control::Resume)) => None,
            Some((sequence, Control::Pause)) => {
                self.setup.shared.wait_for_resume(sequence);
                None
            }
            Some((_, Control::Drain)) => Some(End::Stop),
            Some((_, Control::Reload)) => Some(End::Reload),
        }
    }
}

/// The messages of one poll.
struct Batch<'a, M: MessageType, A> {
    setup: &'a mut Setup<M>,
    agent: &'a mut A,
    /// The control message that ends the batch.
    control: Option<(Sequence, Control)>,
    /// When the batch began, in nanoseconds after the start of the engine, or `NOT_BEGUN`.
    began_nanos: u64,
    /// The next latency sample or control message, which needs the slow path. It is 0 until the batch begins.
    fast_path_end: Sequence,
    tally: Tally<'a>,
}

impl<M: MessageType, A: Agent<M>> Batch<'_, M, A> {
    /// Returns the poller's callback. Its fast path passes a message straight to the agent, without any
    /// checks.
    #[inline(always)]
    fn poll_callback(
        &mut self,
        allows_fast_path: bool,
    ) -> impl FnMut(&M, Sequence, bool) -> Result<ControlFlow<()>, BoxError> {
        move |message, sequence, _end_of_batch| {
            if allows_fast_path && sequence < self.fast_path_end {
                self.call_handler(message, sequence)?;
                Ok(ControlFlow::Continue(()))
            } else {
                // This is a separate function, so that the callback is small enough to be inlined.
                self.handle_in_order(message, sequence)
            }
        }
    }

    fn handle_urgent(&mut self, poller: &mut AgentPoller<M>) -> Result<(), BoxError> {
        let position = poller.next_sequence();
        while let Some(urgent) = self.setup.next_urgent(position) {
            match poller.peek(urgent, |message: &M| self.overtake(message, urgent, position)) {
                Some(handled) => handled?,
                // The message isn't available to this agent yet.
                None => break,
            }
        }
        Ok(())
    }

    /// Handles the urgent message at `sequence` ahead of its turn, while the agent is still at `position`.
    fn overtake(&mut self, message: &M, sequence: Sequence, position: Sequence) -> Result<(), BoxError> {
        // Since the caller chose `sequence`, more messages before it may have become visible. All of them are
        // visible by now. If one is urgent, or is a control message for this agent, it must come first. Then
        // return, so that the caller chooses again.
        if self.setup.next_urgent(position) != Some(sequence) {
            return Ok(());
        }
        let flow = self.handle_with_checks(message, sequence)?;
        assert!(flow.is_continue(), "a control message isn't urgent");
        self.setup.overtaking.as_mut().expect("it has chosen the message").finish_urgent(sequence);
        Ok(())
    }

    /// Handles a message in its normal turn. Skips an urgent message that was handled ahead of its turn.
    ///
    /// Returns `Break`, which ends the batch, in two cases:
    /// - The message is a control message for this agent.
    /// - An urgent message is waiting. The next batch then begins with the urgent message.
    #[inline(never)]
    fn handle_in_order(&mut self, message: &M, sequence: Sequence) -> Result<ControlFlow<()>, BoxError> {
        if let Some(overtaking) = &mut self.setup.overtaking {
            if overtaking.take_if_handled_early(sequence) {
                return Ok(ControlFlow::Continue(()));
            }
            overtaking.note_backlog_turn();
        }
        let flow = self.handle_with_checks(message, sequence)?;
        let is_urgent_waiting = self.setup.next_urgent(sequence + 1).is_some();
        Ok(if is_urgent_waiting { ControlFlow::Break(()) } else { flow })
    }

    /// Passes a message to the agent without any checks, and counts it if the agent succeeds.
    #[inline(always)]
    fn call_handler(&mut self, message: &M, sequence: Sequence) -> Result<(), BoxError> {
        self.tally.progress.begin_message(sequence);
        let mut context = Context::in_memory(sequence, &self.setup.notes, &mut self.setup.output);
        context.trace(self.tally.worker_name, |context| self.agent.handle(message, context))?;
        // The ring reuses the slots of handled messages, so nothing can be replayed after a failure. Only a
        // snapshot of every message keeps the state.
        self.setup.snapshot = self.agent.save();
        self.tally.handled += 1;
        Ok(())
    }

    /// Handles a message with all the checks that the fast path omits. Returns `Break` at a control message
    /// for this agent.
    fn handle_with_checks(&mut self, message: &M, sequence: Sequence) -> Result<ControlFlow<()>, BoxError> {
        if self.began_nanos == NOT_BEGUN {
            self.began_nanos = self.tally.progress.begin_batch(Instant::now());
        }
        // The fast path can't handle a control message, or a message whose latency is sampled. So it must end
        // at the next such message. A publisher lists these messages in `notes` before it publishes them, so
        // `notes` already has all that are in this batch.
        self.fast_path_end = self.setup.notes.next_sample_or_control(sequence + 1);
        match self.setup.notes.control(sequence) {
            None => self.handle_if_wanted(message, sequence)?,
            Some((agent, control)) if agent == self.setup.settings.name => {
                self.control = Some((sequence, control));
                return Ok(ControlFlow::Break(()));
            }
            // The message controls another agent.
            Some(_) => {}
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Passes a message to the agent, unless it is a dead letter, is filtered out, or is for another worker.
    #[inline]
    fn handle_if_wanted(&mut self, message: &M, sequence: Sequence) -> Result<(), BoxError> {
        if let Some(latency) = self.setup.notes.latency(sequence, self.began_nanos) {
            let sampled_messages = 1;
            self.tally.progress.measure(latency, sampled_messages);
        }
        // Mark the message as in progress before routing it, because the filter and the key function are user
        // code too, and may hang or panic.
        self.tally.progress.begin_message(sequence);
        // A message that has just become a dead letter is delivered once more. Report it, and skip the agent.
        let dead_letter = self.setup.unreported_dead_letter.take_if(|(dead, _)| *dead == sequence);
        if let Some((_, reason)) = dead_letter {
            report_dead_letter(&self.setup.settings, message, &reason);
            return Ok(());
        }
        let is_dead_upstream = self.setup.upstream.iter().any(|worker| worker.has_dead_lettered(sequence));
        if is_dead_upstream || !self.setup.route.takes(sequence, message) {
            return Ok(());
        }
        self.call_handler(message, sequence)
    }
}

fn report_dead_letter<M: MessageType>(settings: &Settings<M>, message: &M, reason: &str) {
    let Some(hook) = &settings.on_dead_letter else { return };
    // The message stays a dead letter even if the hook panics.
    let _ = catch(|| {
        hook(message, reason);
        Ok(())
    });
}

/// Counts the messages of a batch, even if it ends with a panic.
struct Tally<'a> {
    worker_name: &'a str,
    progress: &'a Progress,
    handled: u64,
}

impl Drop for Tally<'_> {
    fn drop(&mut self) {
        self.progress.count_events(self.handled, 0);
    }
}

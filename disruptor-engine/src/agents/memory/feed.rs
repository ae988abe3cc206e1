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

/// Everything that the supervisor of one agent needs.
pub(crate) struct Place<M: MessageType> {
    pub(crate) settings: Arc<Settings<M>>,
    pub(crate) route: Route<M>,
    pub(crate) output: Output<M>,
    pub(crate) shared: Arc<Shared>,
    /// The agents directly or indirectly upstream. Their dead letters are withheld from this agent.
    pub(crate) before: Vec<Arc<Shared>>,
    /// The number of slots in the ring.
    pub(crate) ring: usize,
    pub(crate) notes: Arc<Notes>,
    /// The agent's last saved state.
    pub(crate) state: Option<Vec<u8>>,
    /// A dead-lettered message that the poller will deliver again, with the reason.
    pub(crate) dead: Option<(Sequence, String)>,
    /// Present if the agent handles urgent messages first.
    pub(crate) overtaking: Option<Overtaking>,
}

impl<M: MessageType> Place<M> {
    /// Returns the urgent message to handle before the message at `position`.
    fn next_urgent(&self, position: Sequence) -> Option<Sequence> {
        self.overtaking.as_ref()?.next(&self.notes, &self.settings.name, position)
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
    place: &mut Place<M>,
    mut agent: A,
    poller: &mut AgentPoller<M>,
) -> Result<End, BoxError> {
    let mut has_state = place.state.is_some() || agent.save().is_some();
    place.route.check(has_state)?;
    if let Some(state) = &place.state {
        agent.load(state)?;
    }
    let has_upstream = !place.before.is_empty();
    let gets_all_in_order = !has_upstream && place.route.takes_all() && place.overtaking.is_none();
    let mut since_saved = 0;
    let mut rests = poller.rests();
    let mut was_last_poll_busy = false;
    while !place.shared.stops() {
        let is_outbox_empty = place.output.flush()?;
        let shared = Arc::clone(&place.shared);
        let is_simple = gets_all_in_order && !has_state && place.dead.is_none();
        let mut batch = Batch {
            place: &mut *place,
            agent: &mut agent,
            has_state,
            since_saved: &mut since_saved,
            control: None,
            begun: 0,
            next_note: 0,
            handled: Handled { name: &shared.name, progress: &shared.progress, count: 0 },
        };
        batch.handle_urgent(poller)?;
        let polled = poller.take(MAX_BATCH_MESSAGES).poll(batch.deliver(is_simple));
        let control = batch.control;
        drop(batch);
        if !has_state && polled.is_ok() {
            // An agent may return no snapshot while its state is empty, so check again whether the agent has
            // state.
            place.state = agent.save();
            has_state = place.state.is_some();
        }
        match polled {
            Ok(Poll::Handled(messages)) => {
                // After a short batch, a brief rest may let more messages gather for the next one.
                if messages < MAX_BATCH_MESSAGES {
                    poller.rest(&mut rests, messages, was_last_poll_busy);
                }
                was_last_poll_busy = true;
            }
            Ok(Poll::Idle | Poll::Gated) => {
                was_last_poll_busy = false;
                poller.wait_within(if is_outbox_empty { LONGEST_WAIT } else { OUTBOX_PAUSE });
                continue;
            }
            Err(PollError::Failed { error, .. }) => return Err(error),
            Err(_) => return Ok(End::Stop),
        }
        shared.progress.end_batch();
        place.route.settle();
        match control {
            Some((sequence, Control::Pause)) => shared.wait_for_resume(sequence),
            Some((_, Control::Drain)) => return Ok(End::Stop),
            Some((_, Control::Reload)) => {
                place.state = agent.save();
                return Ok(End::Reload);
            }
            _ => {}
        }
    }
    Ok(End::Stop)
}

/// The messages of one poll.
struct Batch<'a, M: MessageType, A> {
    place: &'a mut Place<M>,
    agent: &'a mut A,
    has_state: bool,
    /// The number of messages since the state was saved.
    since_saved: &'a mut u64,
    /// The control message that ends the batch.
    control: Option<(Sequence, Control)>,
    /// When the batch began, in nanoseconds after the start of the engine. It is 0 until the batch begins.
    begun: u64,
    /// No message before this sequence has a note. The value is 0 until the batch begins.
    next_note: Sequence,
    handled: Handled<'a>,
}

impl<M: MessageType, A: Agent<M>> Batch<'_, M, A> {
    /// Returns the callback that the poller calls for each message. `is_simple` is true if the agent receives
    /// all messages and has no state.
    #[inline(always)]
    fn deliver(
        &mut self,
        is_simple: bool,
    ) -> impl FnMut(&M, Sequence, bool) -> Result<ControlFlow<()>, BoxError> {
        move |message, sequence, _| {
            // Before `next_note`, no message is a latency sample or a control message.
            let is_ordinary = is_simple && sequence < self.next_note;
            // The uncommon cases are in a separate function, so that this one stays small enough to be
            // inlined into the loop.
            if is_ordinary {
                self.handle(message, sequence)?;
                Ok(ControlFlow::Continue(()))
            } else {
                self.handle_in_order(message, sequence)
            }
        }
    }

    /// Handles the urgent messages that may overtake the backlog now.
    fn handle_urgent(&mut self, poller: &mut AgentPoller<M>) -> Result<(), BoxError> {
        let position = poller.next_sequence();
        while let Some(urgent) = self.place.next_urgent(position) {
            let handle = |message: &M| -> Result<(), BoxError> {
                // Check again: now that this message is visible, so are the notes of all earlier messages. An
                // earlier message may turn out to be urgent too, or to be a control message for this agent.
                if self.place.next_urgent(position) == Some(urgent) {
                    let flow = self.handle_unusual(message, urgent)?;
                    assert!(flow.is_continue(), "a control message isn't urgent");
                    self.place.overtaking.as_mut().expect("it has chosen the message").finish_urgent(urgent);
                }
                Ok(())
            };
            match poller.peek(urgent, handle) {
                Some(handled) => handled?,
                // The message isn't available to this agent yet.
                None => break,
            }
        }
        Ok(())
    }

    /// Handles the message at the poller's position, unless the agent has already handled it as an urgent
    /// one. Returns `Break` to end the batch, if an urgent message waits or this one controls the agent.
    #[inline(never)]
    fn handle_in_order(&mut self, message: &M, sequence: Sequence) -> Result<ControlFlow<()>, BoxError> {
        let is_done = self.place.overtaking.as_mut().is_some_and(|overtaking| overtaking.arrive(sequence));
        if is_done {
            return Ok(ControlFlow::Continue(()));
        }
        let flow = self.handle_unusual(message, sequence)?;
        let is_urgent_waiting = self.place.next_urgent(sequence + 1).is_some();
        Ok(if is_urgent_waiting { ControlFlow::Break(()) } else { flow })
    }

    #[inline(always)]
    fn handle(&mut self, message: &M, sequence: Sequence) -> Result<(), BoxError> {
        self.handled.progress.begin_message(sequence);
        let mut context = Context::in_memory(sequence, &self.place.notes, &mut self.place.output);
        context.trace(self.handled.name, |context| self.agent.handle(message, context))?;
        self.handled.count += 1;
        Ok(())
    }

    /// Handles a message with all the checks that the fast path omits: the message may be a latency sample,
    /// filtered out, dead-lettered, or a control message. Returns `Break` for a control message for this
    /// agent, which is left in `self.control`.
    fn handle_unusual(&mut self, message: &M, sequence: Sequence) -> Result<ControlFlow<()>, BoxError> {
        const NEXT: ControlFlow<()> = ControlFlow::Continue(());
        let is_first_of_batch = self.begun == 0;
        if is_first_of_batch {
            self.begun = self.handled.progress.begin_batch(Instant::now());
        }
        let Place { settings, route, before, notes, dead, .. } = &mut *self.place;
        // Find the next latency sample or control message. A publisher records such a message in `notes`
        // before publishing it, so this lookup covers the whole batch.
        self.next_note = notes.next(sequence + 1);
        if let Some((agent, control)) = notes.control(sequence) {
            if agent != settings.name {
                return Ok(NEXT);
            }
            self.control = Some((sequence, control));
            return Ok(ControlFlow::Break(()));
        }
        if let Some(age) = notes.age(sequence, self.begun) {
            self.handled.progress.measure(age, 1);
        }
        // Mark the message as in progress before routing it, because the filter and the key function are user
        // code too, and may hang or panic.
        self.handled.progress.begin_message(sequence);
        if finish_dead_letter(dead, sequence, message, settings)
            || before.iter().any(|upstream| upstream.gave_up_on(sequence))
            || !route.takes(sequence, message)
        {
            return Ok(NEXT);
        }
        self.handle(message, sequence)?;
        if self.has_state {
            *self.since_saved += 1;
            if *self.since_saved >= self.place.settings.messages_per_snapshot {
                *self.since_saved = 0;
                self.place.state = self.agent.save();
            }
        }
        Ok(NEXT)
    }
}

/// Whether the agent has dead-lettered this message. If so, this clears `dead`, and calls the user's hook.
fn finish_dead_letter<M: MessageType>(
    dead: &mut Option<(Sequence, String)>,
    sequence: Sequence,
    message: &M,
    settings: &Settings<M>,
) -> bool {
    let Some((_, reason)) = dead.take_if(|(dead, _)| *dead == sequence) else { return false };
    if let Some(hook) = &settings.on_dead_letter {
        // The message stays a dead letter even if the hook panics.
        let _ = catch(|| {
            hook(message, &reason);
            Ok(())
        });
    }
    true
}

/// Counts the messages of a batch, even if it ends with a panic.
struct Handled<'a> {
    name: &'a str,
    progress: &'a Progress,
    count: u64,
}

impl Drop for Handled<'_> {
    fn drop(&mut self) {
        self.progress.add(self.count, 0);
    }
}

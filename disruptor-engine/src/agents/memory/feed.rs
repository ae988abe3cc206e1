//! The loop that feeds an in-memory agent the messages of the ring.
//!
//! A *control message* is a command for one agent, such as `Pause`, that travels through the ring. An
//! *urgent* message may be handled before the earlier ones that still wait. The ring's `notes` say which
//! messages are control messages, urgent, or sampled for latency, and are unrelated to a stream's notes. The
//! *outbox* has the messages that the agent has published while their ring was full.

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
    let mut feed = Feed::restore(place, &mut agent)?;
    let mut rests = poller.rests();
    let mut was_last_poll_busy = false;
    while !feed.place.shared.stops() {
        let is_outbox_empty = feed.place.output.flush()?;
        match feed.handle_batch(poller)? {
            Found::Messages { count, control } => {
                // After a short batch, a brief rest may let more messages gather for the next one.
                if count < MAX_BATCH_MESSAGES {
                    poller.rest(&mut rests, count, was_last_poll_busy);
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
    place: &'a mut Place<M>,
    agent: &'a mut A,
    /// True if the agent gets every message, and none overtakes another.
    gets_all_in_order: bool,
    has_state: bool,
    /// The number of messages since the state was saved.
    since_saved: u64,
}

impl<'a, M: MessageType, A: Agent<M>> Feed<'a, M, A> {
    /// Loads the last saved state, if any, into a new agent.
    fn restore(place: &'a mut Place<M>, agent: &'a mut A) -> Result<Self, BoxError> {
        // If nothing is saved yet, ask the agent: `save` returns `None` if it has no state.
        let has_state = place.state.is_some() || agent.save().is_some();
        // This fails if an agent with state shares its messages among its workers by load.
        place.route.check(has_state)?;
        if let Some(state) = &place.state {
            agent.load(state)?;
        }
        // An agent with upstream agents may miss messages, because it doesn't get their dead letters.
        let has_upstream = !place.before.is_empty();
        let gets_all_in_order = !has_upstream && place.route.takes_all() && place.overtaking.is_none();
        Ok(Self { place, agent, gets_all_in_order, has_state, since_saved: 0 })
    }

    /// Handles the urgent messages, and then the next batch of the ring. Fails if the agent does.
    #[inline]
    fn handle_batch(&mut self, poller: &mut AgentPoller<M>) -> Result<Found, BoxError> {
        let shared = Arc::clone(&self.place.shared);
        let has_dead_letter_to_report = self.place.dead.is_some();
        // A simple agent needs no checks for most messages, so `deliver` can take its fast path.
        let is_simple = self.gets_all_in_order && !self.has_state && !has_dead_letter_to_report;
        let mut batch = self.new_batch(&shared);
        batch.handle_urgent(poller)?;
        let polled = poller.take(MAX_BATCH_MESSAGES).poll(batch.deliver(is_simple));
        let control = batch.control;
        // Dropping the batch adds its messages to the agent's progress.
        drop(batch);
        let found = match polled {
            Ok(Poll::Handled(count)) => Found::Messages { count, control },
            Ok(Poll::Idle | Poll::Gated) => Found::Nothing,
            Err(PollError::Failed { error, .. }) => return Err(error),
            Err(_) => return Ok(Found::Closed),
        };
        self.save_state_if_first();
        Ok(found)
    }

    #[inline]
    fn new_batch<'b>(&'b mut self, shared: &'b Shared) -> Batch<'b, M, A> {
        Batch {
            place: &mut *self.place,
            agent: &mut *self.agent,
            has_state: self.has_state,
            since_saved: &mut self.since_saved,
            control: None,
            began_at: 0,
            next_note: 0,
            handled: Handled { name: &shared.name, progress: &shared.progress, count: 0 },
        }
    }

    /// Saves the state of an agent that has had none so far. An agent may return no snapshot while its state
    /// is empty, so it must be asked again.
    #[inline]
    fn save_state_if_first(&mut self) {
        if !self.has_state {
            self.place.state = self.agent.save();
            self.has_state = self.place.state.is_some();
        }
    }

    /// Reports that a batch has ended, and obeys its control message, if any. Returns why the agent must
    /// leave its loop, or `None` if it goes on.
    #[inline]
    fn end_batch(&mut self, control: Option<(Sequence, Control)>) -> Option<End> {
        self.place.shared.progress.end_batch();
        // Forget which messages this worker has claimed from the other workers. The claims matter only when a
        // message is delivered again, and those of a finished batch never are.
        self.place.route.settle();
        // `Resume` isn't published as a message. A paused agent is blocked in `wait_for_resume`, and reads no
        // messages, so `Shared::resume` wakes it directly.
        match control {
            None | Some((_, Control::Resume)) => None,
            Some((sequence, Control::Pause)) => {
                self.place.shared.wait_for_resume(sequence);
                None
            }
            Some((_, Control::Drain)) => Some(End::Stop),
            // The new agent continues from the state that is saved here.
            Some((_, Control::Reload)) => {
                self.place.state = self.agent.save();
                Some(End::Reload)
            }
        }
    }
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
    began_at: u64,
    /// No message before this sequence has a note. The value is 0 until the batch begins.
    next_note: Sequence,
    handled: Handled<'a>,
}

impl<M: MessageType, A: Agent<M>> Batch<'_, M, A> {
    /// Returns the callback that the poller calls for each message. `is_simple` is true if the agent receives
    /// all messages in order, and has neither a state nor a dead letter to report.
    #[inline(always)]
    fn deliver(
        &mut self,
        is_simple: bool,
    ) -> impl FnMut(&M, Sequence, bool) -> Result<ControlFlow<()>, BoxError> {
        move |message, sequence, _| {
            // Before `next_note`, no message is a latency sample or a control message. It starts at 0, so
            // that the batch's first message takes the slow path, which sets it.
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
            match poller.peek(urgent, |message: &M| self.overtake(message, urgent, position)) {
                Some(handled) => handled?,
                // The message isn't available to this agent yet.
                None => break,
            }
        }
        Ok(())
    }

    /// Handles the urgent message at `sequence` before the one at `position`, if it is still the next that
    /// may overtake.
    fn overtake(&mut self, message: &M, sequence: Sequence, position: Sequence) -> Result<(), BoxError> {
        // Now that this message is visible, so are the notes of all earlier messages. One of those may turn
        // out to be urgent too, or to be a control message for this agent. It then comes first, and
        // `handle_urgent` chooses again.
        let is_still_next = self.place.next_urgent(position) == Some(sequence);
        if !is_still_next {
            return Ok(());
        }
        let flow = self.handle_with_checks(message, sequence)?;
        assert!(flow.is_continue(), "a control message isn't urgent");
        self.place.overtaking.as_mut().expect("it has chosen the message").finish_urgent(sequence);
        Ok(())
    }

    /// Handles the message at the poller's position, unless the agent has already handled it as an urgent
    /// one. Returns `Break` to end the batch if this is a control message for the agent, or if an urgent
    /// message waits. The next batch then begins with the urgent message.
    #[inline(never)]
    fn handle_in_order(&mut self, message: &M, sequence: Sequence) -> Result<ControlFlow<()>, BoxError> {
        let was_handled_as_urgent =
            self.place.overtaking.as_mut().is_some_and(|overtaking| overtaking.arrive(sequence));
        if was_handled_as_urgent {
            return Ok(ControlFlow::Continue(()));
        }
        let flow = self.handle_with_checks(message, sequence)?;
        let is_urgent_waiting = self.place.next_urgent(sequence + 1).is_some();
        Ok(if is_urgent_waiting { ControlFlow::Break(()) } else { flow })
    }

    /// Passes a message to the agent without any checks, and counts it if the agent succeeds.
    #[inline(always)]
    fn handle(&mut self, message: &M, sequence: Sequence) -> Result<(), BoxError> {
        self.handled.progress.begin_message(sequence);
        let mut context = Context::in_memory(sequence, &self.place.notes, &mut self.place.output);
        context.trace(self.handled.name, |context| self.agent.handle(message, context))?;
        self.handled.count += 1;
        Ok(())
    }

    /// Handles any message, with all the checks that the fast path omits. Returns `Break` if it is a control
    /// message for this agent, which is left in `self.control`.
    fn handle_with_checks(&mut self, message: &M, sequence: Sequence) -> Result<ControlFlow<()>, BoxError> {
        let is_first_of_batch = self.began_at == 0;
        if is_first_of_batch {
            self.began_at = self.handled.progress.begin_batch(Instant::now());
        }
        // Find the next latency sample or control message. A publisher records such a message in `notes`
        // before publishing it, so this lookup covers the whole batch.
        self.next_note = self.place.notes.next(sequence + 1);
        match self.place.notes.control(sequence) {
            None => self.handle_if_wanted(message, sequence)?,
            Some((agent, control)) if agent == self.place.settings.name => {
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
        if let Some(latency_sample) = self.place.notes.age(sequence, self.began_at) {
            self.handled.progress.measure(latency_sample, 1);
        }
        // Mark the message as in progress before routing it, because the filter and the key function are user
        // code too, and may hang or panic.
        self.handled.progress.begin_message(sequence);
        // The poller delivers a message again after the agent has given up on it. It is then only reported.
        let dead_letter = self.place.dead.take_if(|(dead_sequence, _)| *dead_sequence == sequence);
        if let Some((_, reason)) = dead_letter {
            report_dead_letter(&self.place.settings, message, &reason);
            return Ok(());
        }
        let is_dead_upstream = self.place.before.iter().any(|upstream| upstream.gave_up_on(sequence));
        if is_dead_upstream || !self.place.route.takes(sequence, message) {
            return Ok(());
        }
        self.handle(message, sequence)?;
        if self.has_state {
            self.count_towards_snapshot();
        }
        Ok(())
    }

    /// Counts a handled message, and saves the agent's state after every `messages_per_snapshot` of them.
    #[inline]
    fn count_towards_snapshot(&mut self) {
        *self.since_saved += 1;
        if *self.since_saved >= self.place.settings.messages_per_snapshot {
            *self.since_saved = 0;
            self.place.state = self.agent.save();
        }
    }
}

/// Calls the user's hook, if any, for a message that the agent has dead-lettered.
fn report_dead_letter<M: MessageType>(settings: &Settings<M>, message: &M, reason: &str) {
    let Some(hook) = &settings.on_dead_letter else { return };
    // The message stays a dead letter even if the hook panics.
    let _ = catch(|| {
        hook(message, reason);
        Ok(())
    });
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

//! The thread of an in-memory agent, which restarts the agent when it fails.
//!
//! A `Place` holds what outlives the agent's restarts, such as its settings, its status and its saved state.

use std::sync::Arc;

use disruptor_journal::BoxError;
use disruptor_runtime::Sequence;

use super::feed::{End, Place};
use crate::agents::MessageType;
use crate::agents::ring::AgentPoller;
use crate::supervise::{AgentState, Failure, Retry, catch};

/// Runs one agent until the engine stops. Each call of `feed` creates the agent anew, and feeds it messages
/// until it stops, fails or is told to reload.
pub(crate) fn run<M: MessageType>(
    mut place: Place<M>,
    mut poller: AgentPoller<M>,
    feed: impl Fn(&mut Place<M>, &mut AgentPoller<M>) -> Result<End, BoxError>,
) {
    let shared = Arc::clone(&place.shared);
    let progress = &shared.progress;
    let mut retry = place.settings.retry();
    while !shared.stops() {
        let handled_before = progress.handled();
        // `catch` turns both an error and a panic into `Err`.
        match catch(|| feed(&mut place, &mut poller)) {
            Ok(End::Stop) => break,
            // `feed` has saved the agent's state in `place`, so the next call creates the agent from it.
            Ok(End::Reload) => {}
            Err(reason) => prepare_restart(&mut place, &mut retry, reason, handled_before),
        }
    }
    // Once the poller is dropped, downstream agents stop waiting for this agent. They then receive the
    // messages that it hasn't handled.
    drop(poller);
    progress.set_state(AgentState::Stopped);
}

/// Reports a failure of the agent. Then it either makes the failed message a dead letter, or waits until the
/// next attempt is due. `handled_before` is how many messages the agent had handled when it was last created.
fn prepare_restart<M: MessageType>(
    place: &mut Place<M>,
    retry: &mut Retry,
    reason: String,
    handled_before: u64,
) {
    // This is `None` if the agent wasn't handling a message.
    let failed_message = place.shared.progress.message();
    let failure = report_failure(place, failed_message, reason);
    // If the message is at fault, `gives_up` also counts this failure against its attempts.
    if let Some(message) = failed_message
        && retry.gives_up(&failure, message)
    {
        make_dead_letter(place, message, &failure);
        retry.reset();
    } else {
        back_off(place, retry, &failure, handled_before);
    }
    // This only updates the status. The caller creates the agent anew.
    place.shared.progress.restart();
}

/// Ends the failed attempt, and shows the failure in the agent's status. The returned `Failure` says whether
/// the message is at fault.
fn report_failure<M: MessageType>(
    place: &mut Place<M>,
    failed_message: Option<Sequence>,
    reason: String,
) -> Failure {
    // `output` publishes for the agent. It notes what this attempt has published, so that a retry doesn't
    // publish it again. It also knows whether publishing failed through no fault of the message.
    let failure = place.output.fail(reason);
    let halts = false;
    place.shared.progress.fail(failure.reason().to_owned(), halts);
    // If the agent handles urgent messages first, none of them may overtake the failed message, because the
    // agent remembers the attempts and outputs of only one message at a time.
    if let Some(overtaking) = &mut place.overtaking
        && let Some(message) = failed_message
    {
        overtaking.note_failure(message);
    }
    failure
}

fn make_dead_letter<M: MessageType>(place: &mut Place<M>, message: Sequence, failure: &Failure) {
    // Record the dead letter, so that downstream agents skip the message. The ring's size limits how long the
    // record is kept.
    place.shared.give_up(message, place.ring);
    // The poller will deliver the message again. The restarted agent must then not handle it, but only call
    // the user's `on_dead_letter` hook.
    place.dead = Some((message, failure.reason().to_owned()));
}

/// Waits until the next attempt is due, or until the agent is told to stop. The delays start over if the
/// agent's count of handled messages has changed from `handled_before`.
fn back_off<M: MessageType>(place: &Place<M>, retry: &mut Retry, failure: &Failure, handled_before: u64) {
    let shared = &place.shared;
    if shared.progress.handled() != handled_before {
        retry.reset();
    }
    shared.progress.wait(retry.delay(failure), |_| shared.stops());
}

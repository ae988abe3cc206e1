//! The thread of an in-memory agent, which restarts the agent when it fails.

use std::sync::Arc;

use disruptor_journal::BoxError;

use super::feed::{End, Place};
use crate::agents::MessageType;
use crate::agents::ring::AgentPoller;
use crate::supervise::{AgentState, Retry, catch};

/// Runs one agent until the engine stops. Each call of `feed` creates the agent anew, and feeds it messages.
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
        match catch(|| feed(&mut place, &mut poller)) {
            Ok(End::Stop) => break,
            Ok(End::Reload) => {}
            Err(reason) => prepare_restart(&mut place, &mut retry, reason, handled_before),
        }
    }
    // Once the poller is dropped, downstream agents stop waiting for this agent. They then receive the
    // messages that it hasn't handled.
    drop(poller);
    progress.set_state(AgentState::Stopped);
}

/// Reports a failure, and then either makes its message a dead letter or waits for the next attempt.
/// `handled_before` is how many messages the agent had handled when the failed run began.
fn prepare_restart<M: MessageType>(
    place: &mut Place<M>,
    retry: &mut Retry,
    reason: String,
    handled_before: u64,
) {
    let shared = &place.shared;
    let progress = &shared.progress;
    let failed_message = progress.message();
    let failure = place.output.fail(reason);
    let reason = failure.reason().to_owned();
    let halts = false;
    progress.fail(reason.clone(), halts);
    if let Some(overtaking) = &mut place.overtaking
        && let Some(message) = failed_message
    {
        overtaking.note_failure(message);
    }
    if let Some(message) = failed_message
        && retry.gives_up(&failure, message)
    {
        shared.give_up(message, place.ring);
        place.dead = Some((message, reason));
        retry.reset();
    } else {
        let has_made_progress = progress.handled() != handled_before;
        if has_made_progress {
            retry.reset();
        }
        progress.wait(retry.delay(&failure), |_| shared.stops());
    }
    progress.restart();
}

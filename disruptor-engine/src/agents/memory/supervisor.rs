//! The thread of an in-memory agent, which restarts the agent when it fails.

use std::sync::Arc;

use disruptor_journal::BoxError;

use super::feed::{End, Place};
use crate::agents::MessageType;
use crate::agents::ring::AgentPoller;
use crate::supervise::{AgentState, catch};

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
        let reason = match catch(|| feed(&mut place, &mut poller)) {
            Ok(End::Stop) => break,
            Ok(End::Reload) => continue,
            Err(reason) => reason,
        };
        let message = progress.message();
        let failure = place.output.fail(reason);
        let reason = failure.reason().to_owned();
        let halts = false;
        progress.fail(reason.clone(), halts);
        if let Some(overtaking) = &mut place.overtaking
            && let Some(message) = message
        {
            overtaking.note_failure(message);
        }
        if let Some(message) = message
            && retry.gives_up(&failure, message)
        {
            shared.give_up(message, place.ring);
            place.dead = Some((message, reason));
            retry.reset();
        } else {
            if progress.handled() != handled_before {
                retry.reset();
            }
            progress.wait(retry.delay(&failure), |_| shared.stops());
        }
        progress.restart();
    }
    // Once the poller is dropped, downstream agents stop waiting for this agent. They then receive the
    // messages that it hasn't handled.
    drop(poller);
    progress.set_state(AgentState::Stopped);
}

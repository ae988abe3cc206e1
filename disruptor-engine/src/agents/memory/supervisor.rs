//! The thread of an in-memory agent, which restarts the agent when it fails.

use std::sync::Arc;

use disruptor_journal::BoxError;

use super::feed::{End, Setup};
use crate::agents::MessageType;
use crate::agents::ring::AgentPoller;
use crate::supervise::{AgentState, Failure, Retry, catch};

/// Runs one agent until the engine stops. Each call of `feed` creates the agent anew, and feeds it messages
/// until it stops, fails or is told to reload.
pub(crate) fn run<M: MessageType>(
    mut setup: Setup<M>,
    mut poller: AgentPoller<M>,
    feed: impl Fn(&mut Setup<M>, &mut AgentPoller<M>) -> Result<End, BoxError>,
) {
    let shared = Arc::clone(&setup.shared);
    let progress = &shared.progress;
    let mut retry = setup.settings.retry();
    while !shared.is_told_to_stop() {
        let handled_before = progress.handled();
        match catch(|| feed(&mut setup, &mut poller)) {
            Ok(End::Stop) => break,
            // The next call creates the agent from its snapshot in `setup`.
            Ok(End::Reload) => {}
            Err(reason) => prepare_restart(&mut setup, &mut retry, reason, handled_before),
        }
    }
    // Once the poller is dropped, downstream agents stop waiting for this agent. They then receive the
    // messages that it hasn't handled.
    drop(poller);
    progress.set_state(AgentState::Stopped);
}

/// Reports a failure of the agent, and then either dead-letters the failed message or waits for the retry.
///
/// `handled_before` is the value of `progress.handled()` from just before the failed agent was created.
fn prepare_restart<M: MessageType>(
    setup: &mut Setup<M>,
    retry: &mut Retry,
    reason: String,
    handled_before: u64,
) {
    let failed_message = setup.shared.progress.current_message();
    let failure = setup.output.end_failed_attempt(reason);
    setup.shared.progress.fail(failure.reason().to_owned(), matches!(failure, Failure::Halt(_)));
    // The agent remembers the attempts and outputs of only one failed message at a time. So urgent messages
    // must not overtake this message while it is being retried.
    if let Some(overtaking) = &mut setup.overtaking
        && let Some(message) = failed_message
    {
        overtaking.forbid_overtaking(message);
    }
    if let Some(message) = failed_message
        && retry.gives_up(&failure, message)
    {
        setup.shared.record_dead_letter(message, setup.ring_slots);
        // The poller will deliver the message again. The restarted agent must then not handle it, but only
        // call the user's `on_dead_letter` hook.
        setup.unreported_dead_letter = Some((message, failure.reason().to_owned()));
        retry.reset();
    } else {
        let shared = &setup.shared;
        // If the agent worked for a while, start again with the shortest delay.
        if shared.progress.handled() != handled_before {
            retry.reset();
        }
        shared.progress.wait(retry.delay(&failure), |_| shared.is_told_to_stop());
    }
    setup.shared.progress.record_restart();
}

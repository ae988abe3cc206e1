//! The thread of an in-memory agent, which restarts the agent when it fails.

use std::sync::Arc;

use disruptor_journal::BoxError;
use disruptor_runtime::Sequence;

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
    let failure = report_failure(setup, failed_message, reason);
    if let Some(message) = failed_message
        && retry.gives_up(&failure, message)
    {
        make_dead_letter(setup, message, &failure);
        retry.reset();
    } else {
        back_off(setup, retry, &failure, handled_before);
    }
    setup.shared.progress.record_restart();
}

/// Ends the failed attempt, and shows the failure in the agent's status. The returned `Failure` says whether
/// the message is at fault.
fn report_failure<M: MessageType>(
    setup: &mut Setup<M>,
    failed_message: Option<Sequence>,
    reason: String,
) -> Failure {
    let failure = setup.output.end_failed_attempt(reason);
    setup.shared.progress.fail(failure.reason().to_owned(), matches!(failure, Failure::Halt(_)));
    // The agent remembers the attempts and outputs of only one failed message at a time. So urgent messages
    // must not overtake this message while it is being retried.
    if let Some(overtaking) = &mut setup.overtaking
        && let Some(message) = failed_message
    {
        overtaking.forbid_overtaking(message);
    }
    failure
}

fn make_dead_letter<M: MessageType>(setup: &mut Setup<M>, message: Sequence, failure: &Failure) {
    setup.shared.record_dead_letter(message, setup.ring_slots);
    // The poller will deliver the message again. The restarted agent must then not handle it, but only call
    // the user's `on_dead_letter` hook.
    setup.unreported_dead_letter = Some((message, failure.reason().to_owned()));
}

/// Waits until the next attempt is due, or until the agent is told to stop.
///
/// `handled_before` is the value of `progress.handled()` from just before the failed agent was created.
fn back_off<M: MessageType>(setup: &Setup<M>, retry: &mut Retry, failure: &Failure, handled_before: u64) {
    let shared = &setup.shared;
    let has_made_progress = shared.progress.handled() != handled_before;
    // The agent worked for a while, so start again with the shortest delay.
    if has_made_progress {
        retry.reset();
    }
    shared.progress.wait(retry.delay(failure), |_| shared.is_told_to_stop());
}

//! The peer's two clients. Both find the leader, and resend their commands after a failover.

use std::sync::Arc;
use std::time::Duration;

use bincode::config::standard;
use bincode::serde::decode_from_slice;
use uc_remote::{RemoteClient, RemoteConfig, RemoteEngine, RemoteOutcome, SubmitError};

use crate::Outcome;
use crate::load::{Caller, booked};

/// The longest sleep between two polls, as in the peer's blocking client. A reply ends the sleep.
const MAX_PARK: Duration = Duration::from_millis(1);

/// Returns callers for one call at a time.
pub(super) fn blocking(config: RemoteConfig, command: &[u8], callers: usize) -> Outcome<Vec<Caller>> {
    // The library runs polling threads for each connection, so it is much faster with one connection.
    let client = Arc::new(RemoteClient::connect(config)?);
    let caller = |_| -> Caller {
        let client = Arc::clone(&client);
        let command = command.to_vec();
        Box::new(move |_| count(&client.submit(&command)?.wait()?.bytes))
    };
    Ok((0..callers).map(caller).collect())
}

/// Returns a caller for many calls in flight. It uses the interface that the peer recommends for throughput,
/// which takes no lock and allocates nothing for a call.
pub(super) fn pipelined(config: RemoteConfig, command: Vec<u8>) -> Outcome<Caller> {
    let (sender, mut receiver) = RemoteEngine::connect(config)?;
    let replies = receiver.wait_handle();
    let mut unsent = 0;
    Ok(Box::new(move |new| {
        unsent += new;
        loop {
            while unsent > 0 {
                match sender.try_submit(0, &command) {
                    Ok(()) => unsent -= 1,
                    Err(SubmitError::Backpressure) => break,
                    Err(error) => return Err(error.into()),
                }
            }
            let mut failure = None;
            let answered = receiver.poll(|completion| {
                let counted = match completion.outcome {
                    RemoteOutcome::Response { body, expired: false, .. } => count(body),
                    other => Err(format!("a call ended with {other:?}").into()),
                };
                failure = failure.take().or(counted.err());
            });
            if answered > 0 {
                return failure.map_or(Ok(answered), Err);
            }
            replies.park(MAX_PARK);
        }
    }))
}

fn count(reply: &[u8]) -> Outcome<usize> {
    booked(decode_from_slice(reply, standard())?.0)
}

//! The requests of a courier to the receiver. Every answer is the receiver's position afterwards, or the
//! reason why the request has failed. `docs/reference/formats.md` specifies both.

use serde::{Deserialize, Serialize};

use super::outbox::Message;
use crate::base::declaration::Declaration;
use crate::stored::codec::InputChecker;
use crate::stored::entry::{Entry, Origin};
use crate::stored::position::Position;

pub(crate) type Answer = Result<Position, String>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Request<'a> {
    /// The sender's [caller](crate::Caller::as_str).
    pub(crate) sender: &'a str,
    pub(crate) action: Action<'a>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Action<'a> {
    /// A batch without messages only asks for the position.
    Deliver(#[serde(borrow)] Batch<'a>),
    /// Asks for the position of a receiver that has proved, by a commit, that it still leads.
    Confirm,
    /// Moves the receiver's position to `to`, if it is still `from`.
    Resume { from: Position, to: Position },
}

/// Consecutive messages of one channel.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Batch<'a> {
    /// The position before the first message.
    start: Position,
    /// The time and the input of each message.
    #[serde(borrow)]
    messages: Vec<(u64, &'a [u8])>,
}

impl<'a> Batch<'a> {
    pub(crate) fn new(start: Position, messages: &'a [Message]) -> Self {
        Self { start, messages: messages.iter().map(|it| (it.end.time, &*it.input)).collect() }
    }

    /// Returns the entries that the receiver must log for the batch's messages. `inbox` is the position in
    /// the channel up to which the receiver has accepted messages.
    ///
    /// Stops at the first message that is too large, or that this or another voter can't decode. If the
    /// batch begins with such a message, this fails with the reason.
    pub(crate) fn entries<D: Declaration>(
        &self,
        sender: &'a str,
        inbox: Position,
        max_input_bytes: usize,
        check_voters: impl Fn(&[u8]) -> Result<(), String>,
    ) -> Result<Vec<Entry<'a>>, String> {
        let mut entries = Vec::new();
        if self.start != inbox {
            // The batch doesn't continue where the receiver is, for example because it is a repeat. Log none
            // of it. The sender is told the receiver's position, and sends again from there.
            return Ok(entries);
        }
        let mut checker = InputChecker::<D>::new();
        let mut position = inbox;
        for &(time, input) in &self.messages {
            // Logging an input that is too large or can't be decoded would stop the receiver.
            let checked = if input.len() > max_input_bytes {
                Err(format!("it has {} bytes; raise the `max_event` of the receiver's log", input.len()))
            } else {
                checker.check(input).map_err(|reason| format!("{reason}; deploy a receiver that reads it"))
            };
            if let Err(reason) = checked.and_then(|()| check_voters(input)) {
                if entries.is_empty() {
                    let number = position.message_count;
                    return Err(format!("the receiver can't take message {number}: {reason}"));
                }
                // Log only the earlier messages. The next batch begins with this message, and gets the error.
                break;
            }
            position = position.after(time, input);
            // Each entry stores the position after its message, so that the receiver can recover its position
            // from its log.
            let origin = Origin::Message(position);
            entries.push(Entry::Call { input, has_id: false, origin, caller: Some(sender) });
        }
        Ok(entries)
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("memory is the only limit")
}

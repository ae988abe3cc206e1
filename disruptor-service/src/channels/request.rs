//! What a courier asks a receiver. Every answer is the receiver's position afterwards, or the reason why it
//! has none. `docs/reference/formats.md` specifies both.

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
    /// Moves the position, unless it has changed.
    Resume { from: Position, to: Position },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Batch<'a> {
    start: Position,
    /// The time and the input of each message.
    #[serde(borrow)]
    messages: Vec<(u64, &'a [u8])>,
}

impl<'a> Batch<'a> {
    pub(crate) fn new(start: Position, messages: &'a [Message]) -> Self {
        Self { start, messages: messages.iter().map(|it| (it.end.time, &*it.input)).collect() }
    }

    /// Returns the log entries for the batch's messages. There are none unless the batch starts at `inbox`,
    /// the receiver's position. The entries end before the first message that is too large or can't be
    /// decoded, because logging that message would stop the receiver. If the batch begins with such a
    /// message, this fails and says why.
    pub(crate) fn entries<D: Declaration>(
        &self,
        sender: &'a str,
        inbox: Position,
        max_input_bytes: usize,
    ) -> Result<Vec<Entry<'a>>, String> {
        let mut entries = Vec::new();
        if self.start != inbox {
            return Ok(entries);
        }
        let mut checker = InputChecker::<D>::new();
        let mut end = inbox;
        for &(time, input) in &self.messages {
            let checked = if input.len() > max_input_bytes {
                Err(format!("it has {} bytes; raise the `max_event` of the receiver's log", input.len()))
            } else {
                checker.check(input).map_err(|reason| format!("{reason}; deploy a receiver that reads it"))
            };
            match checked {
                Ok(()) => {}
                Err(reason) if entries.is_empty() => {
                    return Err(format!("the receiver can't take message {}: {reason}", end.next));
                }
                Err(_) => break,
            }
            end = end.after(time, input);
            let origin = Origin::Message(end);
            entries.push(Entry::Call { input, has_id: false, origin, caller: Some(sender) });
        }
        Ok(entries)
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, Vec::new()).expect("memory is the only limit")
}

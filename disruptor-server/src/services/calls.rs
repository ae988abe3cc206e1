//! The calls in flight on one client's connection: from their bodies to the log, and from their outcomes to
//! frames.
//!
//! The client numbers its calls, and *acknowledges* a number when it needs no more replies below it. A
//! *retry* is a call that the client sends again after a reconnect, and that the service may already have. An
//! *outcome* is a call's reply or error. To *stage* a call is to parse it and keep it until it is *admitted*,
//! which appends it to the log. A parameter `message` is the outgoing WebSocket message, which holds many
//! frames. A *private message* is one that a stage has sent to the client's session.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use disruptor_api::wire::{Frame, Outcome};
use disruptor_engine::{PublishError, Sequence};
use disruptor_service::__private::codec::EncodeBuffer;
use disruptor_service::__private::{Connection, Fate, RepeatedInput};
use disruptor_service::{Answer, CallError, Declaration, Ending, Session};

use super::formats::{Formats, Syntax};
use super::reply::RequestError;

/// A buffer that one large input has grown beyond this size is freed.
const MAX_KEPT_BYTES: usize = 256 << 10;

/// The calls in flight are limited so that their replies take about this much memory.
const MAX_REPLIES_BYTES: usize = 4 << 20;

#[derive(Clone, Copy)]
pub(crate) enum SessionState {
    None,
    /// With its grace period.
    Open(Session, Duration),
    Closed(Ending),
}

/// How the inputs and the replies of a connection travel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// As over HTTP.
    Json,
    /// As postcard.
    Binary,
}

/// A [`Connection`] with its types erased. A call is first staged, then admitted, and then has an outcome.
pub(crate) trait Calls: Send {
    /// Returns a sequence below those of all new calls on this connection.
    fn sequence(&self) -> Sequence;
    /// Returns the sequence of the last processed entry, which precedes all calls that are sent from now on.
    fn processed(&self) -> Sequence;
    /// Returns how far a call's number may be ahead of the acknowledged one.
    fn credit(&self) -> usize;
    fn session(&self) -> SessionState;
    /// Returns whether the connection's session is still open, is closing or has closed. Returns `None` if
    /// the connection never had an open session.
    fn fate(&self) -> Option<Fate>;
    /// Drops the session's private messages below this number, which the client has received.
    fn acknowledge_messages(&self, below: u64);
    /// Closes the session soon, which ends the connection.
    fn leave(&self);
    /// Returns how many calls may be unanswered. That is the `credit`, or less while replies are large, so
    /// that the waiting replies take limited memory.
    fn window(&self) -> usize;
    /// Whether the service may already have this call, which then must not be refused.
    fn is_retry(&self, number: u64) -> bool;
    /// Parses a call, and keeps it for [`admit`](Self::admit). The numbers must ascend, and all calls must have
    /// the same encoding.
    fn stage(&mut self, number: u64, encoding: Encoding, body: &[u8]) -> Result<(), RequestError>;
    /// Returns the memory that the staged calls use, which is 0 only if there are none.
    fn staged_bytes(&self) -> usize;
    /// Appends the staged calls to the log. After an error, the calls that weren't appended stay staged.
    fn admit(&mut self, acknowledged: u64, arrived: Instant) -> Result<(), CallError>;
    /// Drops the staged calls, and returns their number.
    fn discard(&mut self) -> usize;
    /// Collects the outcomes that have arrived. An error means that no more will.
    fn poll_outcomes(&mut self, acknowledged: u64, context: &mut Context<'_>) -> Result<(), CallError>;
    /// Appends replies and private messages to `message` as frames, while it is shorter than `max_bytes`.
    /// Returns the number of replies that it has appended. If a call has failed, or its reply can't be
    /// encoded, this stops there, and also returns that call's number and error.
    fn write_replies(
        &mut self,
        message: &mut Vec<u8>,
        max_bytes: usize,
    ) -> (usize, Option<(u64, RequestError)>);
    /// Whether `write_replies` has anything to write: an outcome or a private message.
    fn has_outcomes(&self) -> bool;
    /// Returns the size of the buffers, and an estimate for the replies that wait in them.
    fn held_bytes(&self) -> usize;
}

type Numbered<R> = (u64, Result<Answer<R>, Box<CallError>>);

pub(super) struct TypedCalls<D: Declaration> {
    connection: Connection<D>,
    formats: Arc<Formats<D>>,
    encoding: Encoding,
    /// For the check of binary replies.
    scratch: Option<EncodeBuffer>,
    /// The encoded inputs of the staged calls.
    inputs: Vec<u8>,
    staged: Vec<Staged>,
    /// The size of the staged retries, whose inputs the connection keeps.
    retries_bytes: usize,
    /// Outcomes stay typed until the socket has room, so that their JSON is never buffered without bound.
    outcomes: VecDeque<Numbered<D::Reply>>,
    /// The average size of the last replies, as an estimate for the next ones.
    average_reply_bytes: usize,
}

/// A call's number, and the place of its input.
struct Staged {
    number: u64,
    start: usize,
    end: usize,
}

impl<D: Declaration> TypedCalls<D> {
    pub(super) fn new(connection: Connection<D>, formats: Arc<Formats<D>>) -> Self {
        Self {
            connection,
            formats,
            encoding: Encoding::Json,
            scratch: None,
            inputs: Vec::new(),
            staged: Vec::new(),
            retries_bytes: 0,
            outcomes: VecDeque::new(),
            average_reply_bytes: 0,
        }
    }

    /// Turns the body of a request into the encoded input that the log stores.
    #[inline]
    fn encode<'a>(
        connection: &'a mut Connection<D>,
        formats: &Formats<D>,
        encoding: Encoding,
        body: &'a [u8],
    ) -> Result<&'a [u8], RequestError> {
        if encoding == Encoding::Binary {
            return formats.binary()?.encode(connection, body);
        }
        // With this syntax, the body already is the encoded input, so only check that it decodes.
        if formats.syntax == Syntax::Encoded {
            connection.check(body)?;
            return Ok(body);
        }
        Ok(connection.encode(&formats.parse(body).map_err(RequestError::Invalid)?)?)
    }

    /// Encodes the body of a new call, and appends it to `inputs`.
    #[inline]
    fn append_input(&mut self, body: &[u8]) -> Result<(), RequestError> {
        // The client's session had ended before it connected. Such a connection answers only retries.
        if self.connection.ending().is_some() {
            return Err(CallError::SessionClosed.into());
        }
        let most = self.connection.max_input_bytes();
        let input = Self::encode(&mut self.connection, &self.formats, self.encoding, body)?;
        if input.len() > most {
            return Err(CallError::Publish(PublishError::TooLarge { bytes: input.len(), most }).into());
        }
        self.inputs.extend_from_slice(input);
        Ok(())
    }

    /// Returns the sequence of the next outcome that will be written, or `None` if no outcome is waiting.
    /// Private messages with lower sequences must be written before that outcome.
    #[inline]
    fn next_reply_sequence(&self) -> Option<Sequence> {
        let (_, outcome) = self.outcomes.front()?;
        match outcome {
            Ok(answer) => Some(answer.sequence),
            // An error has no sequence. No private message is below -1, so the error is written at once.
            Err(_) => Some(-1),
        }
    }

    /// Appends the session's private messages that are due before the next reply, as frames, until `message`
    /// reaches `max_bytes`. Returns false if none is due. After true, more may be due, so call this again.
    #[inline]
    fn write_private_messages(&mut self, message: &mut Vec<u8>, max_bytes: usize) -> bool {
        // With `None`, no outcome is waiting, and the connection itself knows which messages are due.
        let before = self.next_reply_sequence();
        if !self.connection.has_messages(before) {
            return false;
        }
        self.connection.read_messages(before, |number, it| {
            Frame::Message { number, sequence: it.sequence, time: it.time, payload: &it.json }
                .encode(message);
            message.len() < max_bytes
        });
        true
    }

    /// Appends a call's reply as a frame.
    #[inline]
    fn write_reply(
        &mut self,
        number: u64,
        answer: Answer<D::Reply>,
        message: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let sequence = answer.sequence;
        // `show` appends the reply's value: as postcard for a binary call, and otherwise as JSON.
        let show = |message: &mut Vec<u8>| match (self.encoding, &self.formats.binary) {
            (Encoding::Binary, Some(binary)) => {
                binary.show(&answer.value, self.scratch.get_or_insert_with(EncodeBuffer::new), message)
            }
            _ => (self.formats.show)(answer.value, message).map_err(Into::into),
        };
        // The payload starts empty, and `show` then encodes the reply directly into the message.
        let frame = Frame::Reply(Outcome::reply(number, sequence, b""));
        frame.encode_with(message, show).map_err(|error| RequestError::Reply(sequence, error))
    }

    /// Gives the connection a retry's input, so that it can compare the retry with the logged call.
    #[cold]
    fn expect_input(&mut self, number: u64, body: &[u8]) {
        // A body that can't be parsed is no error here, because an earlier build may have accepted it. The
        // unparsed body is then compared with the logged input.
        let input = match Self::encode(&mut self.connection, &self.formats, self.encoding, body) {
            Ok(input) => RepeatedInput::Encoded(input.to_vec()),
            Err(_) => RepeatedInput::Unparsed(body.to_vec()),
        };
        self.retries_bytes += body.len();
        self.connection.expect_input(number, input);
    }
}

impl<D: Declaration> Calls for TypedCalls<D> {
    fn sequence(&self) -> Sequence {
        self.connection.sequence()
    }

    fn processed(&self) -> Sequence {
        self.connection.processed()
    }

    fn credit(&self) -> usize {
        self.connection.max_calls()
    }

    fn session(&self) -> SessionState {
        match (self.connection.session(), self.connection.ending()) {
            (Some((session, grace)), _) => SessionState::Open(session, grace),
            (None, Some(ending)) => SessionState::Closed(ending),
            (None, None) => SessionState::None,
        }
    }

    fn fate(&self) -> Option<Fate> {
        self.connection.fate()
    }

    fn acknowledge_messages(&self, below: u64) {
        self.connection.acknowledge_messages(below);
    }

    fn leave(&self) {
        self.connection.leave();
    }

    fn window(&self) -> usize {
        (MAX_REPLIES_BYTES / self.average_reply_bytes.max(1)).clamp(1, self.credit())
    }

    fn is_retry(&self, number: u64) -> bool {
        self.connection.is_retry(number)
    }

    fn stage(&mut self, number: u64, encoding: Encoding, body: &[u8]) -> Result<(), RequestError> {
        self.encoding = encoding;
        if encoding == Encoding::Binary {
            // Without a binary format, even a retry is refused, because its reply can't be encoded.
            self.formats.binary()?;
        }
        let start = self.inputs.len();
        if self.connection.is_retry(number) {
            // The service already has the call, and `try_send` ignores a retry's input. So add nothing to
            // `inputs`. The body is only compared with the logged one.
            self.expect_input(number, body);
        } else {
            self.append_input(body)?;
        }
        self.staged.push(Staged { number, start, end: self.inputs.len() });
        Ok(())
    }

    fn staged_bytes(&self) -> usize {
        self.inputs.len() + self.retries_bytes + size_of_val(&self.staged[..])
    }

    fn admit(&mut self, acknowledged: u64, arrived: Instant) -> Result<(), CallError> {
        // Compare the staged retries with the logged calls first. Another thread does that, and this fails
        // with `Busy` until it has finished.
        self.connection.try_compare()?;
        let mut admitted = 0;
        // Send the calls in runs of consecutive numbers, because `try_send` takes only the first number.
        for run in self.staged.chunk_by(|one, next| one.number + 1 == next.number) {
            let first = run[0].number;
            let inputs = run.iter().map(|call| &self.inputs[call.start..call.end]);
            // The client may have sent its acknowledgement after these calls, so `acknowledged` can exceed
            // `first`. Each call of the run must still get its outcome, so acknowledge only earlier calls.
            let acknowledged_before_run = acknowledged.min(first);
            if let Err(error) = self.connection.try_send(first, acknowledged_before_run, arrived, inputs) {
                // This run and the later ones stay staged.
                self.staged.drain(..admitted);
                return Err(error);
            }
            admitted += run.len();
        }
        // The service has all the calls now, so the staged copies can go.
        self.discard();
        Ok(())
    }

    fn discard(&mut self) -> usize {
        self.retries_bytes = 0;
        self.inputs.clear();
        self.inputs.shrink_to(MAX_KEPT_BYTES);
        self.staged.drain(..).len()
    }

    fn poll_outcomes(&mut self, acknowledged: u64, context: &mut Context<'_>) -> Result<(), CallError> {
        // The connection holds back a private message until the replies to earlier calls are passed on. Tell
        // it which calls the client has acknowledged, because messages needn't wait for those replies.
        self.connection.acknowledge(acknowledged);
        let mut keep =
            |number, outcome: Result<_, _>| self.outcomes.push_back((number, outcome.map_err(Box::new)));
        while let Poll::Ready(result) = self.connection.poll_replies(context, &mut keep) {
            result?;
        }
        Ok(())
    }

    fn write_replies(
        &mut self,
        message: &mut Vec<u8>,
        max_bytes: usize,
    ) -> (usize, Option<(u64, RequestError)>) {
        let mut replies = 0;
        let mut total_bytes = 0;
        while message.len() < max_bytes {
            // Private messages go out before the replies to later calls.
            if self.write_private_messages(message, max_bytes) {
                continue;
            }
            let Some((number, outcome)) = self.outcomes.pop_front() else { break };
            let answer = match outcome {
                Ok(answer) => answer,
                Err(error) => return (replies, Some((number, RequestError::Service(*error)))),
            };
            let start = message.len();
            if let Err(error) = self.write_reply(number, answer, message) {
                return (replies, Some((number, error)));
            }
            replies += 1;
            total_bytes += message.len() - start;
        }
        // `window` uses the average to limit the calls in flight. Without replies, the old average stays.
        if let Some(average) = usize::checked_div(total_bytes, replies) {
            self.average_reply_bytes = average;
        }
        (replies, None)
    }

    fn has_outcomes(&self) -> bool {
        !self.outcomes.is_empty() || self.connection.has_messages(None)
    }

    fn held_bytes(&self) -> usize {
        self.inputs.capacity()
            + self.retries_bytes
            + self.staged.capacity() * size_of::<Staged>()
            + self.outcomes.capacity() * size_of::<Numbered<D::Reply>>()
            + self.outcomes.len() * self.average_reply_bytes
    }
}

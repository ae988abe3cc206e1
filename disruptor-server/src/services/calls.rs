//! The calls in flight on one client's connection: from their bodies to the log, and from their outcomes to
//! frames.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use disruptor_api::wire::{Frame, Outcome};
use disruptor_engine::{PublishError, Sequence};
use disruptor_service::__private::codec::EncodeBuffer;
use disruptor_service::__private::{Connection, Fate, RepeatedInput, SendReplies};
use disruptor_service::{Answer, CallError, Declaration, Ending, Session};

use super::formats::{Formats, Syntax};
use super::reply::RequestError;

/// A buffer that one large input has grown beyond this size is freed.
const MAX_KEPT_BYTES: usize = 256 << 10;

/// The calls in flight are limited so that their replies take about this much memory.
pub(crate) const MAX_REPLIES_BYTES: usize = 4 << 20;

/// No private message has a lower sequence than this.
const BEFORE_ALL_MESSAGES: Sequence = -1;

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

/// A [`Connection`] with its types erased. A call is first staged, then admitted to the log, and then has an
/// outcome: its reply or its error.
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
    /// Whether this call is a retry: the client sends it again after a reconnect, and the service may already
    /// have it. It then must not be refused.
    fn is_retry(&self, number: u64) -> bool;
    /// Parses a call, and keeps it for [`admit`](Self::admit). The numbers must ascend, and all calls must have
    /// the same encoding.
    fn stage(&mut self, number: u64, encoding: Encoding, body: &[u8]) -> Result<(), RequestError>;
    /// Returns the memory that the staged calls use, which is 0 only if there are none.
    fn staged_bytes(&self) -> usize;
    /// Appends the staged calls to the log. After an error, the calls that weren't appended stay staged.
    fn admit(&mut self, acknowledged: u64, arrived: Instant) -> Result<(), CallError>;
    /// Drops the staged calls, and returns their number.
    fn discard_staged(&mut self) -> usize;
    /// Collects the outcomes that have arrived. An error means that no more will.
    fn poll_outcomes(&mut self, acknowledged: u64, context: &mut Context<'_>) -> Result<(), CallError>;
    /// Appends replies and private messages to `outgoing`, the next WebSocket message, as frames, while it is
    /// shorter than `max_bytes`. Returns the number of replies that it has appended. If a call has failed, or
    /// its reply can't be encoded, this stops there, and also returns that call's number and error.
    fn write_replies(
        &mut self,
        outgoing: &mut Vec<u8>,
        max_bytes: usize,
    ) -> (usize, Option<(u64, RequestError)>);
    /// See [`Connection::let_service_send`].
    fn let_service_send(&self, send: SendReplies);
    /// Whether `write_replies` has anything to write: an outcome or a private message.
    fn has_outcomes(&self) -> bool;
    /// Returns the size of the buffers, without the replies that wait in them.
    fn held_bytes(&self) -> usize;
    /// Returns the likely size of each reply that isn't written yet.
    fn reply_bytes(&self) -> usize;
    /// Returns the number of outcomes that wait for room in the socket.
    fn waiting_outcomes(&self) -> usize;
}

type Numbered<R> = (u64, Result<Answer<R>, Box<CallError>>);

pub(super) struct TypedCalls<D: Declaration> {
    connection: Connection<D>,
    formats: Arc<Formats<D>>,
    encoding: Encoding,
    /// For the check of binary replies.
    scratch: Option<EncodeBuffer>,
    /// The encoded inputs of the staged calls.
    staged_inputs: Vec<u8>,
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
            staged_inputs: Vec::new(),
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
        // With `Syntax::Encoded`, the body already is the encoded input, so only check that it decodes.
        if formats.syntax == Syntax::Encoded {
            connection.check(body)?;
            return Ok(body);
        }
        let input = formats.parse(body).map_err(RequestError::Invalid)?;
        Ok(connection.encode(&input, (formats.syntax == Syntax::Json).then_some(body))?)
    }

    /// Encodes the body of a new call, and appends it to `staged_inputs`.
    #[inline]
    fn append_input(&mut self, body: &[u8]) -> Result<(), RequestError> {
        // The client's session had ended before it connected. Such a connection answers only retries.
        if self.connection.ending().is_some() {
            return Err(CallError::SessionClosed.into());
        }
        let max_bytes = self.connection.max_input_bytes();
        let input = Self::encode(&mut self.connection, &self.formats, self.encoding, body)?;
        if input.len() > max_bytes {
            let too_large = PublishError::TooLarge { bytes: input.len(), most: max_bytes };
            return Err(CallError::Publish(too_large).into());
        }
        let start = self.staged_inputs.len();
        self.staged_inputs.extend_from_slice(input);
        Ok(self.connection.admit(&mut self.staged_inputs, start)?)
    }

    /// Appends the private messages that are due before the next reply, until `outgoing` reaches `max_bytes`.
    ///
    /// Returns whether any was due. If so, more may be due, and the caller should call this again.
    #[inline]
    fn write_private_messages(&mut self, outgoing: &mut Vec<u8>, max_bytes: usize) -> bool {
        // A message is due if its sequence is below `next_reply`. If no reply is waiting, `next_reply` is
        // `None`, and the connection uses its own limit, so that no message overtakes a reply.
        // An error has no sequence, and is written without waiting for any private message.
        let next_reply = self
            .outcomes
            .front()
            .map(|(_, outcome)| outcome.as_ref().map_or(BEFORE_ALL_MESSAGES, |answer| answer.sequence));
        if !self.connection.has_messages(next_reply) {
            return false;
        }
        self.connection.read_messages(next_reply, |number, private| {
            Frame::Message { number, sequence: private.sequence, time: private.time, payload: &private.json }
                .encode(outgoing);
            outgoing.len() < max_bytes
        });
        true
    }

    /// Appends a call's reply as a frame.
    #[inline]
    fn write_reply(
        &mut self,
        number: u64,
        answer: Answer<D::Reply>,
        outgoing: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let sequence = answer.sequence;
        let append_value = |outgoing: &mut Vec<u8>| match (self.encoding, &self.formats.binary) {
            (Encoding::Binary, Some(binary)) => {
                let scratch = self.scratch.get_or_insert_with(EncodeBuffer::new);
                binary.write_postcard(&answer.value, scratch, outgoing)
            }
            _ => (self.formats.write_json)(answer.value, outgoing).map_err(Into::into),
        };
        // The frame's payload is left empty, because `append_value` writes it directly into `outgoing`.
        let frame = Frame::Reply(Outcome::reply(number, sequence, b""));
        frame.encode_with(outgoing, append_value).map_err(|error| RequestError::Reply(sequence, error))
    }

    /// Gives the connection a retry's input, so that it can compare the retry with the logged call.
    #[cold]
    fn keep_retry_for_comparison(&mut self, number: u64, body: &[u8]) {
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
        (MAX_REPLIES_BYTES / self.reply_bytes().max(1)).clamp(1, self.credit())
    }

    fn is_retry(&self, number: u64) -> bool {
        self.connection.is_retry(number)
    }

    fn stage(&mut self, number: u64, encoding: Encoding, body: &[u8]) -> Result<(), RequestError> {
        self.encoding = encoding;
        if encoding == Encoding::Binary {
            // Fail if the service has no binary format. This refuses even a retry of an earlier call, because
            // the reply couldn't be encoded.
            self.formats.binary()?;
        }
        let start = self.staged_inputs.len();
        if self.connection.is_retry(number) {
            // The service already has this call, so its input isn't sent again.
            self.keep_retry_for_comparison(number, body);
        } else {
            self.append_input(body)?;
        }
        self.staged.push(Staged { number, start, end: self.staged_inputs.len() });
        Ok(())
    }

    fn staged_bytes(&self) -> usize {
        self.staged_inputs.len() + self.retries_bytes + size_of_val(&self.staged[..])
    }

    fn admit(&mut self, acknowledged: u64, arrived: Instant) -> Result<(), CallError> {
        // Some staged calls may be retries, whose inputs must first be compared with the logged calls.
        // Another thread compares them, and `try_compare` fails with `Busy` until that thread has finished.
        self.connection.try_compare()?;
        let mut admitted = 0;
        // Send the calls in runs of consecutive numbers, because `try_send` takes only the first number.
        for run in self.staged.chunk_by(|one, next| one.number + 1 == next.number) {
            let first = run[0].number;
            let inputs = run.iter().map(|call| &self.staged_inputs[call.start..call.end]);
            // `acknowledged` tells the service that the client needs no more replies to lower numbers. It can
            // exceed `first`, if the client acknowledged after it sent this run. But each call of the run
            // must still get its outcome, so acknowledge only the calls before the run.
            let acknowledged_before_run = acknowledged.min(first);
            if let Err(error) = self.connection.try_send(first, acknowledged_before_run, arrived, inputs) {
                // This run and the later ones stay staged.
                self.staged.drain(..admitted);
                return Err(error);
            }
            admitted += run.len();
        }
        self.discard_staged();
        Ok(())
    }

    fn discard_staged(&mut self) -> usize {
        if self.staged_inputs.len() + self.retries_bytes > MAX_KEPT_BYTES {
            self.connection.release_buffers();
        }
        self.retries_bytes = 0;
        self.staged_inputs.clear();
        self.staged_inputs.shrink_to(MAX_KEPT_BYTES);
        let discarded_calls = self.staged.len();
        self.staged.clear();
        discarded_calls
    }

    fn poll_outcomes(&mut self, acknowledged: u64, context: &mut Context<'_>) -> Result<(), CallError> {
        // The client needs no more replies to calls below `acknowledged`. Tell the connection, so that
        // messages to the client's session don't wait for those replies.
        self.connection.acknowledge(acknowledged);
        let mut queue_outcome =
            |number, outcome: Result<_, _>| self.outcomes.push_back((number, outcome.map_err(Box::new)));
        while let Poll::Ready(result) = self.connection.poll_replies(context, &mut queue_outcome) {
            result?;
        }
        Ok(())
    }

    fn write_replies(
        &mut self,
        outgoing: &mut Vec<u8>,
        max_bytes: usize,
    ) -> (usize, Option<(u64, RequestError)>) {
        let mut replies = 0;
        let mut total_bytes = 0;
        while outgoing.len() < max_bytes {
            // Private messages go out before the replies to later calls.
            if self.write_private_messages(outgoing, max_bytes) {
                continue;
            }
            let Some((number, outcome)) = self.outcomes.pop_front() else { break };
            let answer = match outcome {
                Ok(answer) => answer,
                Err(error) => return (replies, Some((number, RequestError::Service(*error)))),
            };
            let start = outgoing.len();
            if let Err(error) = self.write_reply(number, answer, outgoing) {
                return (replies, Some((number, error)));
            }
            replies += 1;
            total_bytes += outgoing.len() - start;
        }
        if let Some(average) = usize::checked_div(total_bytes, replies) {
            self.average_reply_bytes = average;
            if total_bytes > MAX_KEPT_BYTES {
                self.scratch = None;
            }
        }
        (replies, None)
    }

    fn let_service_send(&self, send: SendReplies) {
        // The user's own conversion may wait for the service.
        if self.formats.syntax != Syntax::Custom {
            self.connection.let_service_send(send);
        }
    }

    fn has_outcomes(&self) -> bool {
        !self.outcomes.is_empty() || self.connection.has_messages(None)
    }

    fn held_bytes(&self) -> usize {
        self.staged_inputs.capacity()
            + self.retries_bytes
            + self.staged.capacity() * size_of::<Staged>()
            + self.outcomes.capacity() * size_of::<Numbered<D::Reply>>()
    }

    fn reply_bytes(&self) -> usize {
        // A client that doesn't read has no average of its own.
        self.average_reply_bytes.max(self.connection.expected_reply_bytes().unwrap_or(0))
    }

    fn waiting_outcomes(&self) -> usize {
        self.outcomes.len()
    }
}

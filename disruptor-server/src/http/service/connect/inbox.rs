//! Hands out a client's calls and queries, if they keep the protocol's order and the client's rate limit.
//!
//! Only calls and queries count as requests for the rate limit, and other frames don't.

use std::fmt::Display;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use disruptor_api::wire::{Frame, Frames, VERSION};
use disruptor_service::__private::{Hello, LastReply, Resume};
use tokio::time::{Sleep, sleep_until};

use super::ClientContext;
use super::socket::{End, Socket};
use crate::clients::Client;
use crate::http::guard;
use crate::http::problem::{ApiError, Result};

pub(super) struct Inbox {
    client: Arc<Client>,
    message: Bytes,
    /// Where the next frame of `message` begins.
    offset: usize,
    /// The number of messages so far.
    messages: u64,
    /// When the last message arrived, or the rate limit last allowed a part of it.
    pub(super) arrived: Instant,
    /// How many of the remaining requests of `message` the rate limit has allowed.
    allowed_requests: u32,
    /// How many further requests of `message` still wait for the rate limit.
    waiting_requests: u32,
    /// Fires when the rate limit's next second begins. It is set only while requests wait for that.
    next_second: Option<Pin<Box<Sleep>>>,
    /// The lowest number that the next call may have.
    next_call: u64,
    /// The kind of frame that the first call had: `Call` or `BinaryCall`. A connection can't mix them.
    call_kind: Option<u8>,
    /// The client's last `Ack`: it needs no reply to a call with a lower number.
    pub(super) acknowledged: u64,
    /// For how long the hello lets the server be silent.
    pub(super) silence_millis: u32,
}

impl Inbox {
    pub(super) fn new(client_context: &ClientContext) -> Self {
        Self {
            client: client_context.app.clients.get(client_context.client_address.ip),
            message: Bytes::new(),
            offset: 0,
            messages: 0,
            arrived: Instant::now(),
            allowed_requests: 0,
            waiting_requests: 0,
            next_second: None,
            next_call: 0,
            call_kind: None,
            acknowledged: 0,
            silence_millis: 0,
        }
    }

    /// Takes the connection's first message, and returns the hello with which it must begin. A request for a
    /// session that directly follows the hello becomes part of the result.
    pub(super) fn take_hello(&mut self, message: Bytes) -> Result<Hello> {
        self.accept(message)?;
        let mut frames = Frames::new(&self.message);
        let hello_offset = 0;
        let Some(Ok(Frame::Hello { version, client, since, silence_millis, last_reply })) = frames.next()
        else {
            let help = "begin with a frame of kind 1";
            return Err(self.violation(hello_offset, "the first frame isn't a hello", help));
        };
        if version == 0 {
            let help = format!("send the version {VERSION}");
            return Err(self.violation(hello_offset, "there is no version 0", help));
        }
        self.offset = frames.offset();
        let session = self.take_resume();
        self.silence_millis = silence_millis;
        let last_reply = last_reply.map(|reply| LastReply::new(reply.number, reply.sequence));
        // `caller` is filled in later, from the verified identity.
        Ok(Hello { client, since, caller: None, session, last_reply })
    }

    /// Takes the next frame if it asks for a session. Any other frame is left for `take_frame`.
    fn take_resume(&mut self) -> Option<Resume> {
        let mut frames = Frames::at(&self.message, self.offset);
        let Some(Ok(Frame::Resume { session, received, time })) = frames.next() else { return None };
        self.offset = frames.offset();
        Some(Resume { session: session.map(Into::into), received, time })
    }

    /// Makes `message` the current one, after checking that it consists of frames. Its calls and queries then
    /// wait for the rate limit.
    fn accept(&mut self, message: Bytes) -> Result {
        self.messages += 1;
        let mut requests: u32 = 0;
        for frame in Frames::new(&message) {
            let frame = frame.map_err(|error| self.violation(error.offset(), error, error.help()))?;
            if matches!(frame, Frame::Call { .. } | Frame::BinaryCall { .. } | Frame::Query { .. }) {
                requests += 1;
            }
        }
        self.message = message;
        self.offset = 0;
        self.waiting_requests = requests;
        Ok(())
    }

    /// Waits until the rate limit allows at least one of the message's remaining requests, if there are any.
    /// Requests over the limit are delayed instead of refused, because a refusal would break the order of the
    /// calls.
    fn poll_allowance(&mut self, client_context: &ClientContext, context: &mut Context<'_>) -> Poll<()> {
        while self.allowed_requests == 0 && self.waiting_requests > 0 {
            if let Some(next_second) = &mut self.next_second {
                ready!(next_second.as_mut().poll(context));
            }
            // A request counts as arrived only when the rate limit allows it.
            self.arrived = Instant::now();
            self.allowed_requests = guard::admit(
                &client_context.app.settings(),
                &self.client,
                self.arrived,
                self.waiting_requests,
            );
            self.waiting_requests -= self.allowed_requests;
            self.next_second = (self.waiting_requests > 0)
                .then(|| Box::pin(sleep_until(self.client.next_second(self.arrived).into())));
        }
        Poll::Ready(())
    }

    /// Whether the rest of the current message has calls or queries.
    pub(super) fn has_requests(&self) -> bool {
        self.allowed_requests + self.waiting_requests > 0
    }

    /// Whether the next frame is a call.
    pub(super) fn is_at_call(&self) -> bool {
        let next = Frames::at(&self.message, self.offset).next();
        matches!(next, Some(Ok(Frame::Call { .. } | Frame::BinaryCall { .. })))
    }

    /// Whether requests wait for the rate limit.
    pub(super) fn is_throttled(&self) -> bool {
        self.next_second.is_some()
    }

    /// Waits until [`take_frame`](Self::take_frame) has a frame to look at.
    #[inline]
    pub(super) fn poll_frame(
        &mut self,
        client_context: &ClientContext,
        socket: &mut Socket,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), End>> {
        while self.offset == self.message.len() {
            // The message has no more frames. Drop it before the next read, so that the WebSocket library can
            // reuse its buffer.
            self.message = Bytes::new();
            self.offset = 0;
            let message = ready!(socket.poll_message(client_context, context))?;
            self.accept(message)?;
        }
        self.poll_allowance(client_context, context).map(Ok)
    }

    /// Takes the next frame. Call this only after `poll_frame` is ready. Fails if the frame violates the
    /// protocol, for example if a call's number is `credit` or more ahead of the client's last `Ack`.
    #[inline]
    pub(super) fn take_frame(&mut self, credit: usize) -> Result<Frame<'_>> {
        let mut frames = Frames::at(&self.message, self.offset);
        let frame_offset = self.offset;
        let frame = frames.next().and_then(Result::ok).expect("`accept` has checked the frames");
        self.offset = frames.offset();
        if !self.is_allowed_now(frame, credit) {
            return Err(self.explain_violation(frame_offset, frame, credit));
        }
        match frame {
            Frame::Call { number, .. } | Frame::BinaryCall { number, .. } => {
                self.call_kind = Some(frame.kind());
                self.next_call = number + 1;
                self.allowed_requests -= 1;
            }
            Frame::Query { .. } => self.allowed_requests -= 1,
            Frame::Ack { below } => {
                self.acknowledged = below;
                // The client needs no more replies to calls with a number under `below`, so a new call can't
                // have such a number either.
                self.next_call = self.next_call.max(below);
            }
            _ => {}
        }
        Ok(frame)
    }

    /// Whether the client may send this frame now. `credit` is how many call numbers it may use from its last
    /// acknowledgement on.
    #[inline]
    fn is_allowed_now(&self, frame: Frame<'_>, credit: usize) -> bool {
        match frame {
            Frame::Call { number, .. } | Frame::BinaryCall { number, .. } => {
                number >= self.next_call
                    && number < self.acknowledged.saturating_add(credit as u64)
                    && self.call_kind.is_none_or(|kind| kind == frame.kind())
            }
            Frame::Ack { below } => below >= self.acknowledged,
            Frame::Query { .. } | Frame::Received { .. } | Frame::Leave | Frame::Cancel { .. } => true,
            _ => false,
        }
    }

    /// Returns the error for a frame that the client may not send now. `offset` is where the frame begins
    /// in its message, and the numbers in the texts are the kinds of frames on the wire.
    #[cold]
    fn explain_violation(&self, offset: usize, frame: Frame<'_>, credit: usize) -> ApiError {
        let next = self.next_call;
        let acknowledged = self.acknowledged;
        let (cause, help) = match frame {
            Frame::Call { .. } | Frame::BinaryCall { .. }
                if self.call_kind.is_some_and(|kind| kind != frame.kind()) =>
            {
                (
                    "the connection mixes calls (2) and binary calls (9)".to_owned(),
                    "open a connection for each kind",
                )
            }
            Frame::Call { number, .. } | Frame::BinaryCall { number, .. } if number < next => (
                format!("the call has the number {number}, but the next call needs at least {next}"),
                "number the calls in ascending order, and send a call again only on a new connection",
            ),
            Frame::Call { number, .. } | Frame::BinaryCall { number, .. } => (
                format!(
                    "call {number} exceeds the credit of {credit} calls after the acknowledgement {acknowledged}"
                ),
                "wait for replies, and acknowledge them before you send more calls",
            ),
            Frame::Ack { below } => (
                format!("the acknowledgement {below} is lower than the earlier one, {acknowledged}"),
                "acknowledge the lowest number whose reply you still need",
            ),
            Frame::Hello { .. } => ("this is a second hello".to_owned(), "send one hello on each connection"),
            Frame::Resume { .. } => (
                "this frame asks for a session too late".to_owned(),
                "send it directly after the hello, in the same message",
            ),
            frame => (
                format!("a client can't send frames of kind {}", frame.kind()),
                "send a call (2 or 9), a query (3), an acknowledgement (4 or 6), leave (7), or cancel (8)",
            ),
        };
        self.violation(offset, cause, help)
    }

    fn violation(&self, offset: usize, cause: impl Display, help: impl Into<String>) -> ApiError {
        ApiError::bad_request(format!("message {}, byte {offset}: {cause}", self.messages)).help(help)
    }
}

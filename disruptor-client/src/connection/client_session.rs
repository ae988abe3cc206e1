//! Where a client stands in its session: its messages, its leave and its end. It does no I/O.

use std::collections::VecDeque;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use disruptor_api::wire::Frame;

use crate::error::{Error, Result};

/// What happens when the service closes a session.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum OnClose {
    #[default]
    End,
    Renew,
}

pub(crate) struct Arrival {
    pub(crate) sequence: i64,
    pub(crate) time: u64,
    pub(crate) json: Vec<u8>,
}

#[derive(Default)]
pub(super) struct ClientSession {
    on_close: OnClose,
    pub(super) id: Option<u64>,
    /// For how long the server lets this client be silent.
    pub(super) silence: Option<Duration>,
    /// False while the last welcome shows that the service gives this client no session.
    is_expected: bool,
    /// True once a hello has asked for a session.
    has_asked: bool,
    /// The messages that the program hasn't taken. The server closes a session before this grows large.
    inbox: VecDeque<Arrival>,
    /// The same from sessions that are over. They come first, and need no acknowledgement.
    leftovers: VecDeque<Arrival>,
    received: u64,
    received_time: u64,
    /// Between a hello and its answer the messages wait, because the hello has said where to continue.
    is_attached: bool,
    /// What the current link has told the server.
    received_at_hello: u64,
    acknowledged: u64,
    has_sent_leave: bool,
    pub(super) is_leaving: bool,
    /// Since when nothing but the leave has been left to do.
    leaving_since: Option<Instant>,
    /// Why the last session has ended, until the program is told that another one follows.
    pub(super) renewal: Option<Error>,
    pub(super) end: Option<Error>,
    /// True once the program has been told of the end.
    is_end_reported: bool,
    /// The callers that wait for a message or for the end.
    readers: Vec<Waker>,
    has_news: bool,
}

impl ClientSession {
    pub(super) fn new(on_close: OnClose) -> Self {
        Self { on_close, is_expected: true, ..Self::default() }
    }

    /// Whether the client needs a link even without requests.
    pub(super) fn needs_link(&self) -> bool {
        self.is_expected && self.end.is_none()
    }

    /// Returns why a new request can't be sent.
    pub(super) fn refusal(&self) -> Option<Error> {
        self.end.clone().or_else(|| self.is_leaving.then(|| Error::session_closed("left", None)))
    }

    /// Returns the frame that follows a hello.
    pub(super) fn resume(&mut self) -> Frame<'static> {
        self.has_asked = true;
        self.is_attached = false;
        self.received_at_hello = self.received;
        self.acknowledged = self.received;
        self.has_sent_leave = false;
        Frame::Resume { session: self.id, received: self.received, time: self.received_time }
    }

    pub(super) fn attach(&mut self, id: u64, silence: Duration) {
        self.id = Some(id);
        self.silence = Some(silence);
        self.is_expected = true;
        self.is_attached = true;
        // The server repeats the messages that weren't taken.
        self.inbox.clear();
    }

    /// Notes a welcome that comes without a session.
    pub(super) fn go_without(&mut self) {
        self.is_expected = false;
        if self.id.is_some() {
            self.close("unknown", None);
        }
    }

    pub(super) fn push(&mut self, message: Arrival) {
        self.inbox.push_back(message);
        self.has_news = true;
    }

    /// Notes that the service has closed the session. `missed` counts from the hello on.
    pub(super) fn close(&mut self, reason: &str, missed: Option<u64>) {
        let arrived = self.received + self.inbox.len() as u64 - self.received_at_hello;
        let missed = missed.map(|missed| missed.saturating_sub(arrived));
        if self.on_close == OnClose::End || self.is_leaving || self.end.is_some() {
            return self.finish(Error::session_closed(reason, missed));
        }
        // Each session may leave its limit of messages behind, so those of the one before are dropped.
        let error = Error::session_closed(reason, missed.map(|missed| missed + self.leftovers.len() as u64));
        *self = Self {
            leftovers: std::mem::take(&mut self.inbox),
            readers: std::mem::take(&mut self.readers),
            renewal: Some(error),
            has_news: true,
            ..Self::new(self.on_close)
        };
    }

    /// Ends the session for good. The first reason stays.
    pub(super) fn finish(&mut self, error: Error) {
        self.end.get_or_insert(error);
        self.leftovers.append(&mut self.inbox);
        self.has_news = true;
    }

    /// Ends a leave that needs no server, or that has failed for `limit`. Call it while there are no requests.
    pub(super) fn check_leave(&mut self, failure: Option<&Error>, limit: Duration) {
        if !self.is_leaving {
            return;
        }
        let since = *self.leaving_since.get_or_insert_with(Instant::now);
        if !self.is_expected || !self.has_asked {
            self.finish(Error::session_closed("left", Some(0)));
        } else if let Some(failure) = failure.filter(|_| since.elapsed() >= limit) {
            self.finish(failure.clone());
        }
    }

    pub(super) fn poll_message(&mut self, waker: &Waker) -> Poll<Result<Arrival>> {
        if let Some(message) = self.leftovers.pop_front() {
            return Poll::Ready(Ok(message));
        }
        if self.is_attached
            && let Some(message) = self.inbox.pop_front()
        {
            self.received += 1;
            self.received_time = message.time;
            return Poll::Ready(Ok(message));
        }
        match &self.end {
            Some(end) => Poll::Ready(Err(end.clone())),
            None => self.wait_for_news(waker),
        }
    }

    pub(super) fn owes_report(&self) -> bool {
        self.end.is_some() && !self.is_end_reported
    }

    pub(super) fn note_report(&mut self) {
        self.is_end_reported = true;
        self.has_news = true;
    }

    pub(super) fn poll_report(&mut self, waker: &Waker) -> Poll<()> {
        if self.is_end_reported { Poll::Ready(()) } else { self.wait_for_news(waker) }
    }

    fn wait_for_news<T>(&mut self, waker: &Waker) -> Poll<T> {
        if !self.readers.iter().any(|reader| reader.will_wake(waker)) {
            self.readers.push(waker.clone());
        }
        Poll::Pending
    }

    /// Moves the readers to the callers to wake, if there is something for them.
    pub(super) fn wake_readers(&mut self, woken: &mut Vec<Waker>) {
        if std::mem::take(&mut self.has_news) {
            woken.append(&mut self.readers);
        }
    }

    /// Returns a frame that changes nothing.
    pub(super) fn sign_of_life(&self) -> Frame<'static> {
        Frame::Received { below: self.acknowledged }
    }

    pub(super) fn write_received(&mut self, message: &mut Vec<u8>) {
        if self.acknowledged < self.received {
            self.acknowledged = self.received;
            Frame::Received { below: self.received }.encode(message);
        }
    }

    /// Call this only while there are no requests.
    pub(super) fn write_leave(&mut self, message: &mut Vec<u8>) {
        if self.is_leaving && self.is_attached && !self.has_sent_leave {
            self.has_sent_leave = true;
            Frame::Leave.encode(message);
        }
    }
}

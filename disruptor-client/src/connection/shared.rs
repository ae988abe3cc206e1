//! What the callers of a connection and its thread share. It does no I/O.

use std::sync::Arc;
use std::time::Duration;

use disruptor_api::wire::{Frame, VERSION};

use super::client_session::ClientSession;
use super::encoding::Encoding;
use super::loan::Loan;
use super::table::Table;
use crate::error::Error;
use crate::key::random_id;
use crate::state::ConnectionState;

/// `L` is the link, which needs this state itself.
pub(super) struct State<L> {
    /// With a call's number, this identifies the call on every server.
    pub(super) client: u128,
    pub(super) table: Table,
    pub(super) session: Option<ClientSession>,
    pub(super) is_running: bool,
    pub(super) is_dropped: bool,
    /// Present from a welcome on.
    pub(super) link: Option<Arc<L>>,
    pub(super) loan: Loan,
    /// Whether the thread will look at the table again without being woken.
    pub(super) is_woken: bool,
    /// Whether a server has ever welcomed this client.
    pub(super) was_welcomed: bool,
    /// The server to try first. 0 is the client's own, and the others follow.
    pub(super) server: usize,
    pub(super) reported: ConnectionState,
}

impl<L> State<L> {
    pub(super) fn new(encoding: Encoding, session: Option<ClientSession>) -> Self {
        Self {
            client: random_id(),
            table: Table::new(encoding),
            session,
            is_running: false,
            is_dropped: false,
            link: None,
            loan: Loan::default(),
            is_woken: false,
            was_welcomed: false,
            server: 0,
            reported: ConnectionState::default(),
        }
    }

    pub(super) fn session(&mut self) -> &mut ClientSession {
        self.session.as_mut().expect("the connection belongs to a session")
    }

    /// A caller may still hold a link after the thread has moved on to another.
    pub(super) fn has_link(&self, link: &L) -> bool {
        self.link.as_deref().is_some_and(|own| std::ptr::eq(own, link))
    }

    pub(super) fn end_link(&mut self) {
        (self.link, self.loan) = (None, Loan::default());
    }

    /// Whether anybody relies on the thread to read the socket. A session's messages need that at all times.
    pub(super) fn has_waiters(&self) -> bool {
        self.table.has_waiters() || self.session.is_some()
    }

    /// Fails all requests and the session, because there is no thread for them.
    pub(super) fn abandon(&mut self, error: &Error) {
        self.is_running = false;
        self.is_woken = false;
        self.end_link();
        self.table.give_up(error, Duration::ZERO);
        self.session.iter_mut().for_each(|session| session.finish(error.clone()));
    }

    /// Whether there are requests or a session. It first ends a leave that needs no server.
    pub(super) fn needs_link(&mut self) -> bool {
        if !self.table.is_empty() {
            return true;
        }
        let Some(session) = &mut self.session else { return false };
        session.check_leave(None, Duration::ZERO);
        session.needs_link()
    }

    /// Returns true if the thread may end, and lets the next request start another one.
    pub(super) fn try_stop(&mut self) -> bool {
        self.is_running = self.needs_link() || self.session.as_ref().is_some_and(ClientSession::owes_report);
        !self.is_running
    }

    /// Whether the thread should close its link. `is_idle` says that it hasn't been used for a while.
    pub(super) fn is_done_with_link(&mut self, is_idle: bool) -> bool {
        let needs_link = self.needs_link();
        match &self.session {
            Some(session) if session.renewal.is_some() => true,
            Some(session) if session.end.is_some() => !needs_link,
            _ => !needs_link && (is_idle || self.is_dropped),
        }
    }

    /// Returns the first message of a link, unless the link is no longer needed.
    pub(super) fn hello(&mut self, silence: Duration) -> Option<Vec<u8>> {
        if !self.needs_link() {
            return None;
        }
        let mut message = Vec::new();
        let silence_millis = u32::try_from(silence.as_millis()).unwrap_or(u32::MAX);
        let (since, last_reply) = (self.table.since(), self.table.last_reply);
        Frame::Hello { version: VERSION, client: self.client, since, silence_millis, last_reply }
            .encode(&mut message);
        if let Some(session) = &mut self.session {
            session.resume().encode(&mut message);
        }
        Some(message)
    }

    /// Appends what the link hasn't sent to an empty message. Returns true if the message is full.
    pub(super) fn write(&mut self, message: &mut Vec<u8>) -> bool {
        let Some(session) = &mut self.session else { return self.table.write(message) };
        // Private messages wait for the earlier replies, so these can't be acknowledged only with the next call.
        self.table.write_acknowledgement(message);
        session.write_received(message);
        if self.table.is_empty() {
            session.write_leave(message);
        }
        self.table.write(message)
    }

    /// Adds the session's readers to the table's callers to wake.
    pub(super) fn collect_woken(&mut self) {
        if let Some(session) = &mut self.session {
            session.wake_readers(&mut self.table.woken);
        }
    }
}

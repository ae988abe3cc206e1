//! Applies the retention by age while a closure stage waits for events.
//!
//! A closure isn't called without an event, and only the writer can seal the segment with the last events. So
//! the stage lends its writer to a thread between two batches.

use std::ops::{Deref, DerefMut};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use disruptor_runtime::__private::background;

use super::Journal;
use crate::clock::Now;
use crate::error::Error;
use crate::retention::Expiry;
use crate::sync::lock;
use crate::writer::Writer;

const IS_LENT: &str = "a stage of this journal was leaked instead of dropped";

/// The journal's writer, unless it is lent.
#[derive(Debug)]
pub(crate) struct Lendable(Option<Writer>);

impl From<Writer> for Lendable {
    fn from(writer: Writer) -> Self {
        Self(Some(writer))
    }
}

impl Deref for Lendable {
    type Target = Writer;

    #[inline(always)]
    fn deref(&self) -> &Writer {
        self.0.as_ref().expect(IS_LENT)
    }
}

impl DerefMut for Lendable {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut Writer {
        self.0.as_mut().expect(IS_LENT)
    }
}

#[derive(Debug)]
struct Loan {
    writer: Writer,
    expiry: Expiry,
    result: Result<(), Error>,
}

/// The thread, and what it has borrowed.
#[derive(Debug)]
pub(super) struct IdleExpiry {
    loan: Arc<Mutex<Option<Loan>>>,
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

impl Journal {
    /// Starts the thread if events expire. If the OS has no thread left, they expire only after batches.
    pub(super) fn begin_idle_expiry(&mut self) {
        let Some(interval) = self.expiry.as_ref().map(Expiry::turn_interval) else { return };
        let (stop, stopped) = mpsc::channel();
        let loan = Arc::new(Mutex::new(None));
        let borrowed = Arc::clone(&loan);
        let run = move || {
            while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                if let Some(Loan { writer, expiry, result: result @ Ok(()) }) = &mut *lock(&borrowed) {
                    *result = writer.expire(expiry.is_due(writer.segment_events(), Now::read().latest()));
                }
            }
        };
        let thread = background::spawn(thread::Builder::new().name("journal-expiry".to_owned()), run);
        self.idle_expiry = thread.ok().map(|thread| IdleExpiry { loan, stop, thread });
        self.lend_writer();
    }

    /// Until [`reclaim_writer`](Self::reclaim_writer), nothing else may use the journal.
    #[inline]
    pub(super) fn lend_writer(&mut self) {
        if let Some(idle) = &self.idle_expiry
            && self.failed.is_none()
            && self.writer.is_idle()
            && !self.turn.is_in_batch
        {
            let writer = self.writer.0.take().expect(IS_LENT);
            let expiry = self.expiry.take().expect("the thread runs only if events expire");
            *lock(&idle.loan) = Some(Loan { writer, expiry, result: Ok(()) });
        }
    }

    #[inline]
    pub(super) fn reclaim_writer(&mut self) {
        let Some(loan) = self.idle_expiry.as_ref().and_then(|idle| lock(&idle.loan).take()) else { return };
        self.writer = loan.writer.into();
        self.expiry = Some(loan.expiry);
        // The next event gets the error.
        let _ = loan.result.map_err(|error| self.fails(error));
    }

    pub(super) fn end_idle_expiry(&mut self) {
        self.reclaim_writer();
        if let Some(IdleExpiry { stop, thread, .. }) = self.idle_expiry.take() {
            drop(stop);
            // A thread that panicked has already printed its message.
            let _ = thread.join();
        }
    }
}

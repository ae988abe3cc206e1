//! Writes the first pieces of a large batch on a separate thread, while the stage encodes the rest. The disk
//! can therefore start writing as soon as the first MiB is encoded.

use std::ops::Range;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::{self, JoinHandle};

use disruptor_runtime::__private::background;

use super::segment::Segment;
use crate::buffer::{Buffer, HUGE_PAGE_BYTES};
use crate::error::Error;

/// Pieces in flight: one is being written and one waits, while the stage encodes into a third buffer.
const MAX_PIECES_IN_FLIGHT: usize = 2;

/// Bytes to write.
pub(super) struct Piece {
    pub(super) segment: Segment,
    pub(super) bytes: Buffer,
    pub(super) range: Range<usize>,
    /// Where in the segment the range begins.
    pub(super) at: u64,
}

/// A returned buffer, and the result of writing it.
type Written = (Buffer, Result<(), Error>);

/// The writing thread and its buffers. The thread starts on first use. Dropping this value stops and joins
/// the thread.
#[derive(Debug, Default)]
pub(super) struct EarlyWriter {
    /// This field is dropped first. Closing the channel makes the thread exit.
    line: Option<(SyncSender<Piece>, Receiver<Written>)>,
    thread: Option<JoinHandle<()>>,
    /// Free buffers.
    free: Vec<Buffer>,
    /// Pieces in flight.
    outstanding: usize,
}

fn gone() -> Error {
    Error::Helper("the writing thread has panicked".to_owned())
}

impl EarlyWriter {
    /// Returns a free buffer, unless too many pieces are in flight.
    ///
    /// # Errors
    /// If writing an earlier piece has failed.
    pub(super) fn buffer(&mut self) -> Result<Option<Buffer>, Error> {
        self.take_all()?;
        let buffer = self.free.pop();
        Ok(buffer.or_else(|| {
            (self.outstanding < MAX_PIECES_IN_FLIGHT).then(|| Buffer::with_capacity(HUGE_PAGE_BYTES))
        }))
    }

    /// True while a piece is in flight.
    ///
    /// # Errors
    /// If writing an earlier piece has failed.
    pub(super) fn is_busy(&mut self) -> Result<bool, Error> {
        self.take_all()?;
        Ok(self.outstanding > 0)
    }

    /// Sends a piece to the thread.
    ///
    /// # Errors
    /// [`Error::Helper`] if the thread cannot be started, or has ended.
    pub(super) fn write(&mut self, piece: Piece) -> Result<(), Error> {
        if self.line.is_none() {
            let (to, pieces) = mpsc::sync_channel::<Piece>(MAX_PIECES_IN_FLIGHT);
            let (back, written) = mpsc::sync_channel(MAX_PIECES_IN_FLIGHT);
            let thread = thread::Builder::new().name("journal-writer".to_owned());
            let work = move || {
                for Piece { segment, bytes, range, at } in pieces {
                    let done = segment.write("piece", &bytes[range], at);
                    if back.send((bytes, done)).is_err() {
                        return;
                    }
                }
            };
            let thread = background::spawn(thread, work);
            self.thread = Some(thread.map_err(|error| Error::Helper(error.to_string()))?);
            self.line = Some((to, written));
        }
        let (line, _) = self.line.as_ref().ok_or_else(gone)?;
        // This doesn't block, because at most `MAX_PIECES_IN_FLIGHT` pieces are in flight.
        line.send(piece).map_err(|_| gone())?;
        self.outstanding += 1;
        Ok(())
    }

    /// Waits until all pieces are written.
    ///
    /// # Errors
    /// If writing a piece has failed. In that case the other buffers aren't returned: the journal has failed,
    /// and nothing more is written.
    pub(super) fn finish(&mut self) -> Result<(), Error> {
        while self.outstanding > 0 {
            let written = self.line.as_ref().and_then(|(_, written)| written.recv().ok()).ok_or_else(gone)?;
            self.take(written)?;
        }
        Ok(())
    }

    /// Collects the buffers that have been returned.
    fn take_all(&mut self) -> Result<(), Error> {
        while let Some(written) = self.line.as_ref().and_then(|(_, written)| written.try_recv().ok()) {
            self.take(written)?;
        }
        Ok(())
    }

    fn take(&mut self, (bytes, done): Written) -> Result<(), Error> {
        self.outstanding -= 1;
        self.free.push(bytes);
        done
    }
}

impl Drop for EarlyWriter {
    fn drop(&mut self) {
        self.line = None;
        // If the thread has panicked, either the journal has already failed or there is nothing left to
        // report.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

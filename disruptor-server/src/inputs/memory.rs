//! Counts the buffers of inputs against the memory budget.

use std::cell::RefCell;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_decode::{Decompressed, decompress_with};
use disruptor_engine::memory::{Account, Reservation, Use};

use super::feed::Progress;

/// How often an input that waits for memory checks whether it should stop.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum time that a file input waits for memory. The memory may be held by the same input's other
/// files, so after this time the input exceeds the budget and continues. Other users of the budget then have
/// to wait.
const FILE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Input {
    account: Account,
    progress: Arc<Progress>,
}

thread_local! {
    /// The input that this thread runs. This is thread-local because a file input opens files in many places
    /// in the code, but always on its own thread.
    static INPUT: RefCell<Input> = RefCell::default();
}

/// Declares that the current thread runs an input with this account.
pub(super) fn enter(account: Account, progress: Arc<Progress>) {
    INPUT.set(Input { account, progress });
}

/// Waits until the budget has room, and then resizes the reservation. Returns false, without resizing, once
/// `timeout` has passed or `progress` says that the input should stop.
pub(super) fn wait(
    reservation: &mut Reservation,
    bytes: usize,
    timeout: Duration,
    progress: &Progress,
) -> bool {
    let started = Instant::now();
    while !reservation.resize_within(bytes, POLL_INTERVAL) {
        if progress.is_stopped() || started.elapsed() >= timeout {
            return false;
        }
    }
    true
}

/// The memory of a file or of standard input.
#[derive(Debug, Default)]
pub(super) struct Buffers(Option<Reservation>);

impl Buffers {
    /// Reserves this many bytes for the buffers. This may block for `FILE_TIMEOUT`, and never fails. Call it
    /// on the input's thread, because it uses the account in the thread-local `INPUT`.
    pub(super) fn resize(&mut self, bytes: usize) {
        INPUT.with_borrow(|Input { account, progress }| {
            let reservation = self.0.get_or_insert_with(|| account.empty(Use::Inputs));
            if !wait(reservation, bytes, FILE_TIMEOUT, progress) {
                // The wait has timed out, or the input must stop. Exceed the budget, so that it can go on.
                reservation.resize(bytes);
            }
        });
    }
}

/// Decompresses a source if it is compressed. Reading fails if the decompressor needs more than three
/// quarters of the memory budget.
pub(super) fn decompress<'a>(source: impl Read + Send + 'a) -> io::Result<Decompressed<'a>> {
    // `share` is the quarter of the budget that is meant for inputs. A decompressor may take three times
    // that: `buffers.resize` below waits for a while, and then takes the memory even beyond the share.
    let max_bytes = INPUT.with_borrow(|input| input.account.share(Use::Inputs).saturating_mul(3));
    let mut buffers = Buffers::default();
    // The decompressor calls this closure with the number of bytes that it is about to need. The closure owns
    // `buffers`, so the memory stays reserved until the returned reader is dropped.
    decompress_with(source, move |bytes| {
        if bytes > max_bytes {
            return Err(io::Error::new(
                io::ErrorKind::OutOfMemory,
                format!(
                    "decompressing needs {} MiB, and the memory budget allows {} MiB; raise `server.memory`, or \
                 compress without `--long` and `--ultra`",
                    bytes >> 20,
                    max_bytes >> 20,
                ),
            ));
        }
        buffers.resize(bytes);
        Ok(())
    })
}

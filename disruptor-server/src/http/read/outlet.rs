//! Limits what a reader sends to what its socket accepts, and what it keeps to what the budget allows.

use std::future::poll_fn;
use std::time::{Duration, Instant};

use disruptor_engine::memory::{Account, Reservation, Use};

use crate::http::connection::Connection;

/// The range of the amount that a reader hands to the kernel before it checks its socket again.
const MIN_SEND_BYTES: usize = 8 << 10;
const MAX_SEND_BYTES: usize = 256 << 10;

/// A reader needs no reservation up to this size, because its connection has already reserved that much.
const FREE_BYTES: usize = 1 << 10;

/// How long a reader keeps its buffers while it waits, or while other readers wait for memory.
const KEEP_TIMEOUT: Duration = Duration::from_secs(1);

/// After waiting for memory for this long, a reader sends one chunk without keeping any buffers.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);

/// A reader's access to its socket and to the memory budget.
#[derive(Debug)]
pub(super) struct Outlet {
    connection: Connection,
    /// The number of bytes that the socket is known to accept.
    room: usize,
    /// The buffers that the reader keeps between two chunks.
    reservation: Reservation,
    reserved_at: Instant,
    /// The size of the buffers that the reader had to free for lack of memory.
    wanted: usize,
}

impl Outlet {
    pub(super) fn new(connection: Connection, account: Account) -> Self {
        let reservation = account.empty(Use::Readers);
        Self { connection, room: 0, reservation, reserved_at: Instant::now(), wanted: 0 }
    }

    /// Returns the number of bytes that the reader may send now.
    pub(super) fn room(&self) -> usize {
        if self.wanted == 0 { self.room } else { 0 }
    }

    pub(super) fn spend(&mut self, bytes: usize) {
        self.room = self.room.saturating_sub(bytes);
    }

    /// Whether the reader must [wait for its socket](Self::wait_for_socket).
    pub(super) fn is_full(&self) -> bool {
        self.room == 0
    }

    /// Returns a future that waits until the socket accepts more data, and yields the amount for
    /// [`set_room`](Self::set_room). The more connections there are, the less each may queue in the kernel.
    pub(super) fn wait_for_socket(&self) -> impl Future<Output = usize> + Unpin + use<> {
        let (account, socket) = (self.reservation.account(), self.connection.socket().clone());
        let headroom = account.share(Use::Connections) / account.used(Use::Connections).max(1);
        let max_bytes = headroom.saturating_mul(MIN_SEND_BYTES).clamp(MIN_SEND_BYTES, MAX_SEND_BYTES);
        poll_fn(move |context| socket.poll_room(context, max_bytes))
    }

    pub(super) fn set_room(&mut self, bytes: usize) {
        self.room = bytes;
    }

    /// Waits for the memory that the reader has lacked.
    pub(super) async fn wait_for_memory(&mut self) {
        if self.wanted > 0 {
            let _ = tokio::time::timeout(MEMORY_TIMEOUT, self.reservation.resize_async(self.wanted)).await;
            (self.wanted, self.reserved_at) = (0, Instant::now());
        }
    }

    /// Reserves memory for buffers of this size. Returns false if the reader must free them.
    pub(super) fn keep(&mut self, bytes: usize) -> bool {
        if bytes <= FREE_BYTES {
            self.release();
            return true;
        }
        if self.reservation.bytes() == 0 {
            self.reserved_at = Instant::now();
        }
        // Readers take turns while memory is short.
        let must_yield = self.reserved_at.elapsed() >= KEEP_TIMEOUT && self.is_contended();
        let is_kept = !must_yield && self.reservation.try_resize(bytes);
        if !is_kept {
            self.wanted = bytes;
        }
        is_kept
    }

    fn is_contended(&self) -> bool {
        self.reservation.account().is_contended(Use::Readers)
    }

    /// Returns how long a reader that begins to wait may keep its buffers, or `None` if it must free them now.
    pub(super) fn keep_timeout(&self) -> Option<Duration> {
        (self.reservation.bytes() > 0 && !self.is_contended()).then_some(KEEP_TIMEOUT)
    }

    /// Records that the reader has freed its buffers.
    pub(super) fn release(&mut self) {
        self.reservation.resize(0);
    }
}

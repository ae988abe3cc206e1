//! Limits a reader to sending what its socket can accept, and to buffering what the memory budget allows.
//!
//! A reader sends events in chunks. It may keep its buffers between two chunks only if it has reserved memory
//! for them.

use std::future::poll_fn;
use std::time::{Duration, Instant};

use disruptor_engine::memory::{Account, Reservation, Use};

use crate::http::connection::Connection;

/// The minimum and maximum number of bytes that a reader writes before it checks its socket again.
const MIN_SEND_BYTES: usize = 8 << 10;
const MAX_SEND_BYTES: usize = 256 << 10;

/// Buffers up to this size need no reservation, because the connection's own reservation covers them.
const MAX_UNRESERVED_BYTES: usize = 1 << 10;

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
    /// The size of the buffers that the reader had to free because the budget had no room.
    awaited_bytes: usize,
}

impl Outlet {
    pub(super) fn new(connection: Connection, account: Account) -> Self {
        let reservation = account.empty(Use::Readers);
        Self { connection, room: 0, reservation, reserved_at: Instant::now(), awaited_bytes: 0 }
    }

    /// Returns the number of bytes that the reader may send now, which is 0 while it has to wait for memory.
    pub(super) fn room(&self) -> usize {
        if self.awaited_bytes == 0 { self.room } else { 0 }
    }

    /// Records that the reader has sent this many bytes, which leaves less room in the socket.
    pub(super) fn record_sent(&mut self, bytes: usize) {
        self.room = self.room.saturating_sub(bytes);
    }

    /// Whether the reader must [wait for its socket](Self::wait_for_room).
    pub(super) fn is_full(&self) -> bool {
        self.room == 0
    }

    /// Returns a future that waits until the socket accepts more data. The future's output is the number of
    /// bytes to pass to [`set_room`](Self::set_room).
    pub(super) fn wait_for_room(&self) -> impl Future<Output = usize> + Unpin + use<> {
        let account = self.reservation.account();
        let socket = self.connection.socket().clone();
        let allowed_bytes = account.share(Use::Connections);
        let used_bytes = account.used(Use::Connections);
        // The more memory all connections use, the less each may queue in the kernel. For example, if they
        // use a tenth of `allowed_bytes`, each may queue ten times `MIN_SEND_BYTES`.
        let headroom = allowed_bytes / used_bytes.max(1);
        let max_bytes = headroom.saturating_mul(MIN_SEND_BYTES).clamp(MIN_SEND_BYTES, MAX_SEND_BYTES);
        poll_fn(move |context| socket.poll_room(context, max_bytes))
    }

    pub(super) fn set_room(&mut self, bytes: usize) {
        self.room = bytes;
    }

    /// If a reservation for buffers has failed, waits for that memory for up to `MEMORY_TIMEOUT`. Afterwards
    /// the reader may send again, even without the reservation.
    pub(super) async fn wait_for_memory(&mut self) {
        if self.awaited_bytes > 0 {
            let _ =
                tokio::time::timeout(MEMORY_TIMEOUT, self.reservation.resize_async(self.awaited_bytes)).await;
            self.awaited_bytes = 0;
            self.reserved_at = Instant::now();
        }
    }

    /// Reserves `bytes` of memory, so that the reader may keep its buffers until it sends again. Returns
    /// false if the budget has no room, or if this reader has held its memory for too long while others wait.
    /// The reader must then free its buffers, and call `wait_for_memory` before it sends more.
    pub(super) fn try_reserve_buffers(&mut self, bytes: usize) -> bool {
        if bytes <= MAX_UNRESERVED_BYTES {
            self.release_reservation();
            return true;
        }
        if self.reservation.bytes() == 0 {
            self.reserved_at = Instant::now();
        }
        let must_yield = self.reserved_at.elapsed() >= KEEP_TIMEOUT && self.is_contended();
        let is_reserved = !must_yield && self.reservation.try_resize(bytes);
        if !is_reserved {
            self.awaited_bytes = bytes;
        }
        is_reserved
    }

    /// Whether any reader is waiting for memory.
    fn is_contended(&self) -> bool {
        self.reservation.account().is_contended(Use::Readers)
    }

    /// Called when a reader starts to wait for events or for its socket. Returns how long the reader may keep
    /// its buffers. Returns `None` if it must free them now, because it has no reservation or other readers
    /// are waiting for memory.
    pub(super) fn time_to_keep_buffers(&self) -> Option<Duration> {
        (self.reservation.bytes() > 0 && !self.is_contended()).then_some(KEEP_TIMEOUT)
    }

    /// Records that the reader has freed its buffers.
    pub(super) fn release_reservation(&mut self) {
        self.reservation.resize(0);
    }
}

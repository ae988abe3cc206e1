//! A memory budget that several streams and their clients share.
//!
//! Before allocating memory, request a [`Reservation`] from an [`Account`]. Drop the reservation when you
//! free the memory. A stream without an account reserves nothing and never waits for memory.
//!
//! ```
//! use disruptor_engine::memory::{Budget, Use};
//!
//! let budget = Budget::new(64 << 20);
//! let orders = budget.account("orders");
//! let batch = orders.try_reserve(Use::Stages, 1 << 20).expect("the budget is empty");
//! assert_eq!(budget.usage().total_bytes(), 1 << 20);
//! drop(batch);
//! assert_eq!(budget.usage().total_bytes(), 0);
//! ```
//!
//! All reservations share one lock, so make one reservation per request or batch, never one per event.

mod accounting;
mod reservation;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex};

pub use accounting::{Usage, Use};
pub use reservation::Reservation;

use crate::lock::lock;
use accounting::{Accounting, Owners};

/// A limit on memory. A clone is another handle to the same budget. The default budget is unlimited, and
/// counts nothing.
#[derive(Clone, Debug, Default)]
pub struct Budget(Option<Arc<Mutex<Accounting>>>);

impl Budget {
    /// Creates a budget of this many bytes.
    #[must_use]
    pub fn new(limit_bytes: usize) -> Self {
        Self(Some(Arc::new(Mutex::new(Accounting::new(limit_bytes)))))
    }

    /// Changes the limit. Existing reservations stay valid. An unlimited budget stays unlimited.
    pub fn set_limit(&self, limit_bytes: usize) {
        self.change_if_limited(|accounting| accounting.set_limit(limit_bytes));
    }

    /// Returns the account of a pipeline. Equal names share an account.
    #[must_use]
    pub fn account(&self, pipeline: &str) -> Account {
        Account { budget: self.clone(), owners: [Some(hash(pipeline)), None] }
    }

    /// Returns the account for a client's memory that isn't attributed to any pipeline.
    #[must_use]
    pub fn client(&self, client: impl Hash) -> Account {
        Account { budget: self.clone(), owners: [None, None] }.with_client(client)
    }

    /// Returns how much of the budget is in use.
    #[must_use]
    pub fn usage(&self) -> Usage {
        // An unlimited budget has no accounting, so it reports the usage of an empty one.
        self.read_if_limited(Accounting::usage).unwrap_or_else(|| Accounting::new(usize::MAX).usage())
    }

    /// Records that something was refused, dropped or held back for lack of memory for this purpose. A failed
    /// reservation alone isn't a shortage, because most callers can do without the memory.
    pub fn note_shortage(&self, purpose: Use) {
        self.change_if_limited(|accounting| accounting.note_shortage(purpose));
    }

    /// Returns the highest total since the previous call.
    #[must_use]
    pub fn take_peak_bytes(&self) -> usize {
        self.change_if_limited(Accounting::take_peak).unwrap_or(0)
    }

    /// Calls `read` with the locked accounting. Returns `None` for an unlimited budget, which has none.
    fn read_if_limited<T>(&self, read: impl FnOnce(&Accounting) -> T) -> Option<T> {
        self.0.as_ref().map(|accounting| read(&lock(accounting)))
    }

    /// Applies `change` to the accounting, and then wakes the waiters whose reservations were granted as a
    /// result. Returns `None` for an unlimited budget, which has no accounting.
    fn change_if_limited<T>(&self, change: impl FnOnce(&mut Accounting) -> T) -> Option<T> {
        let mut accounting = lock(self.0.as_ref()?);
        let result = change(&mut accounting);
        let granted = accounting.take_granted();
        drop(accounting);
        for waker in granted {
            waker.wake();
        }
        Some(result)
    }
}

/// The part of a [`Budget`] that a pipeline or a client uses. The more memory an account holds, the less of
/// the remaining memory it may reserve, so one account can't starve the others. The default account is
/// unlimited.
#[derive(Clone, Debug, Default)]
pub struct Account {
    budget: Budget,
    owners: Owners,
}

impl Account {
    /// Returns an account whose reservations count against this pipeline and also against a client.
    #[must_use]
    pub fn with_client(self, client: impl Hash) -> Self {
        let [pipeline, _] = self.owners;
        // Pipelines and clients share one map, so the tag keeps a client apart from a pipeline of that name.
        let client_hash = hash(("client", client));
        Self { owners: [pipeline, Some(client_hash)], ..self }
    }

    /// Whether the account belongs to a budget with a limit.
    #[inline]
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.budget.0.is_some()
    }

    /// Returns a reservation of zero bytes, which can be resized later.
    pub fn empty(&self, purpose: Use) -> Reservation {
        Reservation::new(self.clone(), purpose)
    }

    /// Reserves memory if the budget has room for it now.
    #[must_use]
    pub fn try_reserve(&self, purpose: Use, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.empty(purpose);
        reservation.try_resize(bytes).then_some(reservation)
    }

    /// Counts memory that is already allocated, even if the budget has no room for it.
    pub fn charge(&self, purpose: Use, bytes: usize) -> Reservation {
        let mut reservation = self.empty(purpose);
        reservation.resize(bytes);
        reservation
    }

    /// Returns the number of bytes that all accounts together may reserve for this purpose.
    #[must_use]
    pub fn share(&self, purpose: Use) -> usize {
        self.budget.read_if_limited(|accounting| accounting.share(purpose)).unwrap_or(usize::MAX)
    }

    /// Returns the number of bytes that all accounts together have reserved for this purpose.
    #[must_use]
    pub fn used(&self, purpose: Use) -> usize {
        self.budget.read_if_limited(|accounting| accounting.used(purpose)).unwrap_or(0)
    }

    /// Calls [`Budget::note_shortage`].
    pub fn note_shortage(&self, purpose: Use) {
        self.budget.note_shortage(purpose);
    }

    /// Whether any reservation for this purpose is waiting for memory, or there has just been a shortage.
    #[must_use]
    pub fn is_contended(&self, purpose: Use) -> bool {
        self.budget.read_if_limited(|accounting| accounting.is_contended(purpose)).unwrap_or(false)
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests;

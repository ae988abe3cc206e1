//! How events become visible to the first stages. A single producer advances a cursor, whereas several
//! producers stamp their slots.

mod claim_backoff;
mod multi;
mod single;
mod stamps;

pub use multi::Multi;
pub(crate) use multi::Stamped;
pub use single::Single;

use disruptor_topology::Producers;

use crate::Sequence;
use crate::lap::Lap;
use crate::progress::{END, HOLES};

/// A producer's private state, which isn't part of the shared words.
#[derive(Clone, Copy, Debug)]
pub struct Claimant {
    /// The next sequence to claim. With several producers, this is the end of this producer's last claim, or
    /// the sequence at which a refused claim would have begun.
    pub(crate) next: Sequence,
    /// The first sequence that may not be claimed yet, as far as this producer knows.
    pub(crate) limit: Sequence,
    /// With several producers: whether to consider a brief backoff before the next claim. The `try_` methods
    /// must not wait, so they leave this flag set for a later claim.
    pub(crate) backs_off: bool,
    /// With a single producer: the current lap of the ring. All unclaimed sequences below the producer's
    /// cached limit are in this lap.
    pub(crate) lap: Lap,
}

impl Claimant {
    /// With several producers: makes the next [`Publication::claim`] fail without claiming anything, which
    /// sends it to the slow path. A `try_claim` cancels this.
    pub(crate) fn divert(&mut self) {
        // The backoff already has a branch in the fast path, so this needs no further one.
        (self.next, self.backs_off) = (DIVERTED, true);
    }

    pub(crate) fn is_diverted(&self) -> bool {
        self.next == DIVERTED
    }
}

/// Stands for the sequence of a claim that [`Claimant::divert`] has prevented. Like a refused claim, it has
/// the `END` flag and lies beyond every limit. The claim counter never has the other flag.
const DIVERTED: Sequence = END | HOLES;

/// Why a claim isn't granted at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// There is no room until the stages move on.
    Full,
    /// The stream is closed.
    Closed,
}

/// The producers' side of a ring.
///
/// # Safety
/// Everything that [`poll`](Self::poll) and [`poll_slow`](Self::poll_slow) report as published has been
/// written and committed, and these writes happen before the call returns. A claim is granted to only one
/// producer.
pub unsafe trait Publication: Send + Sync {
    /// Whether one or several producers may publish.
    const PRODUCERS: Producers;

    /// True if a granted claim must end by [`commit`](Self::commit) or [`abort`](Self::abort), because others
    /// wait for it.
    const MULTI_PRODUCER: bool;

    /// Initialises the state for a ring of `slots` slots, before the first event.
    ///
    /// # Panics
    /// If the type is made for a ring of another size.
    fn init(this: &mut std::mem::MaybeUninit<Self>, slots: usize)
    where
        Self: Sized;

    /// Recovers after the producers' process has died, by aborting their unpublished claims. `left` is the
    /// position of the slowest stage. Calls `restore` for each sequence whose slot may be half written. Call
    /// this before the next producer joins.
    fn take_over(&self, left: Sequence, restore: &mut dyn FnMut(Sequence));

    /// Makes the stream begin at this sequence. Call this before any producer joins.
    fn begin_at(&self, first: Sequence);

    /// Adds a producer.
    fn join(&self) -> Claimant;

    /// Removes a producer. The last one ends the stream and closes it.
    fn leave(&self, claimant: &Claimant);

    /// Claims `count` slots if the claimant's `limit` allows it.
    fn try_claim(&self, claimant: &mut Claimant, count: usize) -> Result<Sequence, Refused>;

    /// Claims `count` slots. If there is no room, `Err` contains the pending claim, which must later be
    /// granted by [`grant`](Self::grant) or abandoned by [`abandon`](Self::abandon). If the stream is closed
    /// and has refused the claim, the result is `Err(None)`. A caller that waits for room must still check
    /// [`is_closed`](Self::is_closed).
    fn claim(&self, claimant: &mut Claimant, count: usize) -> Result<Sequence, Option<Sequence>>;

    /// Sets the claimant's limit: everything below it may be claimed. Returns false once the stream is
    /// closed.
    fn grant(&self, claimant: &mut Claimant, limit: Sequence) -> bool;

    /// Like [`try_claim`](Self::try_claim), for a single producer that will publish the slots in parts. The
    /// producer makes no further claim until it has published all parts, however long that takes.
    #[inline(always)]
    fn claim_ahead(&self, claimant: &mut Claimant, count: usize) -> Result<Sequence, Refused> {
        self.try_claim(claimant, count)
    }

    /// True if a single producer has published only a part of what it has claimed
    /// [ahead](Self::claim_ahead).
    fn is_claimed_ahead(&self) -> bool {
        false
    }

    /// Forces the next claim of a single producer onto the slow path, which wakes parked stages. A stage
    /// calls this when it parks. With several producers this does nothing, because each producer checks for
    /// parked stages after every publication.
    fn refuse_next_claim(&self) {}

    /// Abandons a claim for which there was no room before the stream closed.
    fn abandon(&self, claim: Sequence);

    /// Makes claimed and written slots visible.
    fn commit(&self, claimant: &mut Claimant, claim: Sequence, count: usize);

    /// Ends a claim whose slots weren't written: no stage handles them.
    fn abort(&self, claim: Sequence, count: usize);

    /// Returns a progress word that counts the published events, searching from `next`. The search examines
    /// at most `most` slots. The count may be higher if the last slot examined is part of a longer batch.
    fn poll(&self, next: Sequence, most: usize) -> i64;

    /// Like `poll`, for a reader whose last poll found no events. This also detects that another thread has
    /// closed the stream, for example by a drain.
    fn poll_slow(&self, next: Sequence, most: usize, closing: bool) -> i64;

    /// True if this published sequence is a hole: claimed, aborted, and never to be handled.
    fn is_hole(&self, sequence: Sequence) -> bool;

    /// Makes all later claims fail.
    fn close(&self);

    /// Call this after [`close`](Self::close). Afterwards, this thread sees each publication after which a
    /// single producer found the stream open. Several producers need nothing: stages wait for their claims.
    fn see_publications(&self) {}

    /// Whether no stage has begun to end without what this producer has committed. Call this after a commit,
    /// if the stream [refuses claims](Self::refuses_claims).
    fn is_in_time(&self) -> bool {
        true
    }

    /// Makes all later claims fail, and tells readers to stop.
    fn halt(&self);

    /// The number of sequences published or claimed so far, for observers.
    fn claimed(&self) -> Sequence;

    /// True once no claim can succeed any more.
    fn is_closed(&self) -> bool;

    /// True if the next claim will be refused even if there is room, because the stream is closed or a stage
    /// has parked. This is cheaper than [`is_closed`](Self::is_closed), because it avoids the contended claim
    /// counter, but it may report a close slightly later. With a single producer, it follows `seen_in_time`.
    #[inline(always)]
    fn refuses_claims(&self) -> bool {
        self.is_closed()
    }

    /// Returns an upper bound on all claims once the stream is closed. The bound covers granted claims and
    /// claims that are waiting for room.
    fn claimable(&self) -> Sequence;

    /// True if the claim of this sequence has been finished by [`commit`](Self::commit) or
    /// [`abort`](Self::abort), or if the sequence precedes the start of the stream. The result is valid only
    /// if no later sequence below [`claimable`](Self::claimable) uses the same slot.
    fn is_settled(&self, sequence: Sequence) -> bool;
}

/// Publications that several producers may use at once.
///
/// # Safety
/// Claims of different claimants never overlap.
#[diagnostic::on_unimplemented(
    message = "the producer of this pipeline is the only one, and can't be cloned",
    label = "no second producer",
    note = "to publish from several threads, declare the pipeline with `producers: multi;`, or build it \
    with `Builder::multi`"
)]
pub unsafe trait Cloneable: Publication {}

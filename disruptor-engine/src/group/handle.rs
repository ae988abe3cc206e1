//! The public handle of a consumer group.
//!
//! A pull works in rounds. Each round leases some events under the group's lock, and then asks the pull's
//! filter about each one without the lock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::dispatcher::Report;
use super::options::{check_ack_wait, check_delay};
use super::shared::{Shared, Undelivered};
use super::state::pull::Offer;
use super::{GroupError, GroupInfo, start_sequence};
use crate::Start;
use crate::dead::{DeadLetter, DeadLetters};
use crate::envelope::Event;
use crate::registry::outcome::cut_reason;

/// A pull whose filter skips most events returns what it has after this time.
const MAX_PULL_TIME: Duration = Duration::from_millis(100);

/// A consumer group: workers share the stream's events, and the stream remembers which events are done.
///
/// Each event is with one worker at a time. If the worker doesn't acknowledge the event in time, another
/// worker gets the event. Its last attempt is a pull of its own, so that a bad event doesn't take its batch with
/// it. After that attempt, the event becomes a [dead letter](crate::DeadLetters).
/// Events with the same key are with one worker at a time, in order. A clone is another handle to the same
/// group.
///
/// ```
/// use disruptor_engine::{GroupOptions, Message, Start, Stream};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let scratch = tempfile::tempdir()?;
/// # let directory = scratch.path().join("orders");
/// let stream = Stream::open(&directory)?;
/// stream.publisher().publish(Message::new("sell 5").key("account-7"))?.wait()?;
///
/// let billing = stream.create_group("billing", &GroupOptions::default(), Start::First)?;
/// let pulled = billing.pull(100)?;                            // in each worker thread
/// for (order, _attempt) in pulled.events() {
///     assert_eq!(order.payload(), b"sell 5");
/// }
/// billing.ack(&pulled.sequences(), Some(pulled.lease()))?;    // these events never come again
/// assert_eq!(billing.info().lag, 0);
/// # Ok(())
/// # }
/// ```
///
/// [`ack`](Self::ack), [`extend`](Self::extend), [`nack`](Self::nack) and [`reject`](Self::reject) return
/// once the change is on disk and replicated. They return the sequences that they ignored, because those
/// events are finished or are with another worker. Pass them the [lease](Pulled::lease) of the pull. A worker
/// whose time has run out then can't release an event that another worker has. Nor can it finish a new event
/// that has got the same sequence after a truncation, a restore or a failover.
#[derive(Clone, Debug)]
pub struct Group(pub(super) Arc<Shared>);

/// The events that a worker has pulled.
#[derive(Debug)]
pub struct Pulled {
    lease: u64,
    offers: Vec<Offer>,
}

impl Pulled {
    /// Returns the number that identifies this pull.
    #[must_use]
    pub fn lease(&self) -> u64 {
        self.lease
    }

    /// Returns the events, each with the number of its delivery, which starts at 1.
    pub fn events(&self) -> impl ExactSizeIterator<Item = (Event<'_>, u32)> {
        self.offers.iter().map(|offer| (offer.event(), offer.attempt))
    }

    /// Returns the sequences of the events.
    #[must_use]
    pub fn sequences(&self) -> Vec<Sequence> {
        self.offers.iter().map(|offer| offer.sequence).collect()
    }

    /// Whether no event was available.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.offers.is_empty()
    }
}

/// What the filter of [`Group::pull_with`] decides about an event.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PullChoice {
    /// The worker gets the event.
    Take,
    /// No worker gets the event, which counts as filtered.
    Skip,
    /// The event becomes a dead letter with this reason.
    Fail(String),
    /// The pull ends, and the event is left for a later pull.
    Stop,
}

/// The events of one round of a pull that the worker doesn't get.
#[derive(Default)]
struct Declined {
    undelivered: Vec<Undelivered>,
    /// The events that become dead letters, each with its reason.
    failed: Vec<(Sequence, String)>,
    /// Whether the filter has ended the pull.
    has_stopped: bool,
}

impl Declined {
    fn has_events(&self) -> bool {
        !self.undelivered.is_empty() || !self.failed.is_empty()
    }
}

/// A pull between its rounds.
struct Pull {
    max: usize,
    /// `None` until the first round has got a lease from the group.
    lease: Option<u64>,
    /// The events that the worker gets.
    taken: Vec<Offer>,
    /// The first version of the group's state in which an event was leased that the pull then declined.
    version_with_declined: Option<u64>,
}

/// Asks `choose` about each offer in the order of their sequences, and adds those that the worker gets to
/// `taken`. Returns the other offers, which are still leased. After a `Stop`, the remaining offers are
/// declined without asking.
fn choose_among(
    mut offers: Vec<Offer>,
    choose: &mut dyn FnMut(&Event<'_>, u32) -> PullChoice,
    taken: &mut Vec<Offer>,
) -> Declined {
    offers.sort_unstable_by_key(|offer| offer.sequence);
    let mut declined = Declined::default();
    for offer in offers {
        let sequence = offer.sequence;
        let choice =
            if declined.has_stopped { PullChoice::Stop } else { choose(&offer.event(), offer.attempt) };
        match choice {
            PullChoice::Take => taken.push(offer),
            PullChoice::Fail(reason) => declined.failed.push((sequence, reason)),
            PullChoice::Skip => declined.undelivered.push(Undelivered { sequence, is_filtered: true }),
            PullChoice::Stop => {
                declined.has_stopped = true;
                declined.undelivered.push(Undelivered { sequence, is_filtered: false });
            }
        }
    }
    declined
}

impl Group {
    /// Returns the group's state. This never waits for the disk.
    #[must_use]
    pub fn info(&self) -> GroupInfo {
        self.0.info()
    }

    /// Takes up to `max` events, without waiting for new ones. The result may have fewer events than are
    /// available, for example if the events are large.
    ///
    /// # Errors
    /// Returns a [`GroupError`] if the group was removed, if the stream is closed or is a standby, or if a
    /// file can't be used.
    pub fn pull(&self, max: usize) -> Result<Pulled, GroupError> {
        self.pull_with(max, &mut |_, _| PullChoice::Take)
    }

    /// Like [`pull`](Self::pull), but waits up to `timeout` for the first event.
    ///
    /// # Errors
    /// Fails like [`pull`](Self::pull).
    pub fn pull_within(&self, max: usize, timeout: Duration) -> Result<Pulled, GroupError> {
        let deadline = Instant::now().checked_add(timeout);
        loop {
            let pulled = self.pull(max)?;
            if !pulled.is_empty() || max == 0 || deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Ok(pulled);
            }
            self.0.wait(deadline);
        }
    }

    /// Like [`pull`](Self::pull), but asks `choose` about each event. `choose` also gets the number of the
    /// delivery, and runs without the group's lock.
    ///
    /// # Errors
    /// Fails like [`pull`](Self::pull).
    pub fn pull_with(
        &self,
        max: usize,
        choose: &mut dyn FnMut(&Event<'_>, u32) -> PullChoice,
    ) -> Result<Pulled, GroupError> {
        let pull = self.lease_chosen(max, choose)?;
        // `lease_chosen` always sets the lease if it succeeds, so the 0 is never used.
        let mut pulled = Pulled { lease: pull.lease.unwrap_or(0), offers: pull.taken };

        // Even after a crash, the group must know that the worker has got these events. So either the lease's
        // number encodes their range of sequences (`range_lease`), or the group's state must be saved.
        let range_lease = self.0.try_range_lease(pulled.lease, &pulled.offers);
        pulled.lease = range_lease.unwrap_or(pulled.lease);
        let must_save_delivery = range_lease.is_none() && !pulled.is_empty();

        // The events that `choose` declined were leased for a moment, and another thread may have saved the
        // state just then. A restart from that save would cost those events an attempt, and would block their
        // keys until the lease expires.
        let must_correct_save =
            pull.version_with_declined.is_some_and(|version| self.0.may_have_saved(version));
        if must_save_delivery || must_correct_save {
            self.0.commit().inspect_err(|_| self.undo(&pulled))?;
        }
        Ok(pulled)
    }

    /// Leases up to `max` events that `choose` takes. This doesn't save the state.
    fn lease_chosen(
        &self,
        max: usize,
        choose: &mut dyn FnMut(&Event<'_>, u32) -> PullChoice,
    ) -> Result<Pull, GroupError> {
        let began = Instant::now();
        let mut pull = Pull { max, lease: None, taken: Vec::new(), version_with_declined: None };
        loop {
            let declined = match self.run_round(&mut pull, choose) {
                Ok(declined) => declined,
                Err(error) if pull.taken.is_empty() => return Err(error),
                // Deliver the events that were taken before the error. The next pull reports the error if it
                // persists.
                Err(_) => break,
            };
            // Each round reads only a limited number of events. If nothing is taken yet, the next round may
            // still find something. If events were declined, the next round may find replacements.
            let may_find_more = pull.taken.is_empty() || declined.has_events();
            if declined.has_stopped
                || pull.taken.len() >= max
                || !may_find_more
                || !self.is_ready()
                || began.elapsed() >= MAX_PULL_TIME
            {
                break;
            }
        }
        Ok(pull)
    }

    /// Leases more events, and asks `choose` about each. Adds the events that it takes to `pull.taken`, and
    /// returns the events that it declines.
    fn run_round(
        &self,
        pull: &mut Pull,
        choose: &mut dyn FnMut(&Event<'_>, u32) -> PullChoice,
    ) -> Result<Declined, GroupError> {
        let mut offers = Vec::new();
        let mut version_after_leasing = 0;
        let leasing_result = self.0.change(|state| {
            let lease = *pull.lease.get_or_insert_with(|| state.new_lease());
            let result = state.offer(lease, pull.max, pull.taken.len(), &mut offers);
            version_after_leasing = state.version;
            result
        });
        // `offer` can fail after it has leased some events. So handle `offers` first, and check
        // `leasing_result` only at the end.
        let declined = choose_among(offers, choose, &mut pull.taken);
        // The group's state has shown the declined events as leased since `version_after_leasing`.
        // Another thread may have saved that state. `pull_with` then saves again, to correct the file.
        if declined.has_events() {
            pull.version_with_declined.get_or_insert(version_after_leasing);
        }
        if let Some(lease) = pull.lease {
            self.0.take_back(lease, &declined.undelivered);
        }
        let dead_letter_result = self.0.reject(pull.lease, &declined.failed);
        leasing_result?;
        dead_letter_result?;
        Ok(declined)
    }

    /// Makes events available again that were pulled but never reached a worker. This costs no attempt.
    ///
    /// It doesn't wait for a save. If the stream closes before the group's next save, the events may stay
    /// leased until their time is up, as if the worker had crashed.
    pub fn undo(&self, pulled: &Pulled) {
        let undelivered: Vec<_> = pulled
            .offers
            .iter()
            .map(|offer| Undelivered { sequence: offer.sequence, is_filtered: false })
            .collect();
        self.0.take_back(pulled.lease, &undelivered);
    }

    /// Whether a pull may return an event or an error now. This never waits for the disk.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.0.is_ready()
    }

    /// Waits in an async task until the group may be [ready](Self::is_ready).
    pub async fn wait_async(&self) {
        self.0.wait_async().await;
    }

    /// Acknowledges events, so that they aren't delivered again. `lease` is the lease of their pull.
    ///
    /// Returns the sequences that were ignored, for example because their events are already finished.
    ///
    /// # Errors
    /// Fails like [`pull`](Self::pull). After an error, the events may be delivered again.
    pub fn ack(&self, sequences: &[Sequence], lease: Option<u64>) -> Result<Vec<Sequence>, GroupError> {
        self.0.change_durably(|state| state.report(sequences, lease, Report::Ack))
    }

    /// Sets the worker's deadline for these events to `ack_wait` from now. If `ack_wait` is `None`, the
    /// group's option of the same name applies.
    ///
    /// Returns the sequences that were ignored, for example because the worker's time had already run out.
    ///
    /// # Errors
    /// Fails like [`ack`](Self::ack).
    pub fn extend(
        &self,
        sequences: &[Sequence],
        lease: Option<u64>,
        ack_wait: Option<Duration>,
    ) -> Result<Vec<Sequence>, GroupError> {
        if let Some(ack_wait) = ack_wait {
            check_ack_wait(ack_wait)?;
        }
        self.0.change_durably(|state| {
            let until = state.time_after(ack_wait.unwrap_or(state.options.ack_wait));
            state.report(sequences, lease, Report::Extend { until })
        })
    }

    /// Gives events back to the group, so that they are delivered again after `delay`.
    ///
    /// This counts as a failed attempt. If it was the last attempt, the dead letter shows `reason`. Returns
    /// the sequences that were ignored, for example because another worker has their events.
    ///
    /// # Errors
    /// Fails like [`ack`](Self::ack).
    pub fn nack(
        &self,
        sequences: &[Sequence],
        lease: Option<u64>,
        delay: Duration,
        reason: &str,
    ) -> Result<Vec<Sequence>, GroupError> {
        check_delay(delay)?;
        self.give_back(sequences, lease, Some(delay), reason)
    }

    /// Like [`nack`](Self::nack), but each event waits for 1 s after its first failure, and four times as
    /// long after each further failure, up to 5 minutes. A short outage then doesn't use up its attempts.
    ///
    /// # Errors
    /// Fails like [`ack`](Self::ack).
    pub fn nack_with_backoff(
        &self,
        sequences: &[Sequence],
        lease: Option<u64>,
        reason: &str,
    ) -> Result<Vec<Sequence>, GroupError> {
        self.give_back(sequences, lease, None, reason)
    }

    fn give_back(
        &self,
        sequences: &[Sequence],
        lease: Option<u64>,
        delay: Option<Duration>,
        reason: &str,
    ) -> Result<Vec<Sequence>, GroupError> {
        // Round the delay up to milliseconds, so that no event is delivered again too early.
        let delay_millis = delay.map(|delay| delay.as_nanos().div_ceil(1_000_000) as u64);
        let reason = cut_reason(reason);
        self.0.change_durably(|state| {
            // The current time, also rounded up.
            let now = state.time_after(Duration::ZERO);
            state.report(sequences, lease, Report::Nack { now, delay: delay_millis, reason })
        })
    }

    /// Turns events into dead letters at once. Returns the sequences that were ignored, for example because
    /// another worker has their events.
    ///
    /// # Errors
    /// Fails like [`ack`](Self::ack).
    pub fn reject(
        &self,
        sequences: &[Sequence],
        lease: Option<u64>,
        reason: &str,
    ) -> Result<Vec<Sequence>, GroupError> {
        let report = Report::Reject { reason: cut_reason(reason) };
        self.0.change_durably(|state| state.report(sequences, lease, report))
    }

    /// Delivers the event of the group's [dead letter](crate::DeadLetter) with this number again, with its
    /// original sequence and with new attempts. Nothing is published, so no other consumer gets the event.
    /// This also works after retention has removed the event.
    ///
    /// # Errors
    /// Returns [`GroupError::Invalid`] if the group has no such dead letter, or if a truncation has removed
    /// its event. Otherwise fails like [`ack`](Self::ack).
    pub fn retry(&self, number: Sequence) -> Result<(), GroupError> {
        let unknown = || GroupError::invalid(format!("there is no dead letter {number}"));
        let letters = DeadLetters::existing(&self.0.core)?.ok_or_else(unknown)?;
        let retry = |letter: &DeadLetter<'_>| self.0.change_durably(|state| state.retry(letter));
        letters.get(number, retry)?.ok_or_else(unknown)?
    }

    /// Moves the group to an earlier or a later event. All leases end, and every event from `start` on is
    /// delivered again.
    ///
    /// # Errors
    /// Fails like [`ack`](Self::ack), and if the stream doesn't have that event.
    pub fn rewind(&self, start: Start) -> Result<(), GroupError> {
        // Retention keeps the events from the group's stored position on. Pause retention until the new
        // position is stored, so that the event at `start` isn't removed meanwhile.
        let _pause = self.0.core.pause_retention();
        let to = start_sequence(&self.0.core, start)?;
        self.0.change(|state| {
            state.rewind(to);
            Ok(())
        })?;
        self.0.commit()?;
        // `commit` has saved the group's state, but it stores the position only now and then.
        Ok(self.0.store_position()?)
    }
}

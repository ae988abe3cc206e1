//! Applies the workers' reports, including those whose lease is from a term that has ended.

use disruptor_runtime::Sequence;

use super::GroupState;
use crate::group::dispatcher::Report;
use crate::group::{GroupError, lease};

/// A pull with a [range lease](lease) needn't wait for the disk if its events are less than this far beyond
/// the saved frontier. That bounds how far the group reads ahead for such a lease after a crash.
/// A group that follows a consumer always waits, because that consumer may resume before the pulled events.
pub(in crate::group) const MAX_UNSAVED_EVENTS: Sequence = 1 << 14;

/// Which `LeaseTerm` the lease of a worker's report comes from.
#[derive(Clone, Copy)]
enum LeaseOrigin {
    CurrentTerm,
    /// The lease counts only below `end`, because later sequences may belong to other events by now.
    SealedTerm {
        lease: u64,
        end: Sequence,
    },
    /// The lease counts for no event.
    Unknown,
}

impl GroupState {
    fn origin_of(&self, lease: u64) -> LeaseOrigin {
        let term = lease::term_of(lease);
        // Check the sealed (ended) terms before `self.term`. If `self.term` was loaded from the group's
        // files, it may be sealed too.
        match self.end_of_sealed_term(term) {
            Some(end) => LeaseOrigin::SealedTerm { lease, end },
            None if term == self.term.id => LeaseOrigin::CurrentTerm,
            None => LeaseOrigin::Unknown,
        }
    }

    /// Applies a worker's report, such as an ack, to the events at `sequences`. Returns the events for which
    /// the report was ignored.
    pub(in crate::group) fn report(
        &mut self,
        sequences: &[Sequence],
        lease: Option<u64>,
        report: Report<'_>,
    ) -> Result<Vec<Sequence>, GroupError> {
        self.refresh()?;
        // A report without a lease is assumed to come from the worker that has the event now.
        let origin = lease.map_or(LeaseOrigin::CurrentTerm, |lease| self.origin_of(lease));
        let mut ignored = Vec::new();
        for &sequence in sequences {
            let is_applied = match origin {
                LeaseOrigin::CurrentTerm => self.dispatcher.report(sequence, lease, report),
                LeaseOrigin::SealedTerm { lease, end } if sequence < end => {
                    self.restore_delivery(sequence, lease)?;
                    self.dispatcher.report(sequence, Some(lease), report)
                }
                LeaseOrigin::SealedTerm { .. } | LeaseOrigin::Unknown => false,
            };
            if is_applied {
                self.mark_unsaved();
            } else {
                ignored.push(sequence);
            }
        }
        // The report may have made events fail for good, or moved the group's position.
        self.write_dead_letters()?;
        self.events.drop_batches_before(self.dispatcher.position());
        Ok(ignored)
    }

    /// Records that a worker holds this event under `lease`, in case a crash has made the group forget the
    /// delivery. Without that record, the dispatcher would ignore the worker's report.
    fn restore_delivery(&mut self, sequence: Sequence, lease: u64) -> Result<(), GroupError> {
        // A pull always saves first if it goes far beyond the frontier, or if the group follows a consumer.
        let may_be_unsaved = sequence < self.core.signal.committed()
            && sequence < self.dispatcher.frontier + MAX_UNSAVED_EVENTS
            && self.options.after.is_none();
        // Only a range lease proves that the worker got the event.
        if !may_be_unsaved || !lease::covers(lease, sequence) {
            return Ok(());
        }
        // The group may also have forgotten that it has read the event.
        self.skipping_removed_events(|this| {
            let no_upstream = None;
            while this.dispatcher.frontier <= sequence {
                this.read_next(no_upstream)?;
            }
            Ok(())
        })?;
        // A range lease applies only to the first delivery of an event without a key. If the group still
        // remembers a delivery of this event, leave that record as it is.
        if self.dispatcher.is_new_without_key(sequence) {
            self.dispatcher.lease(sequence, lease, self.time_after(self.options.ack_wait));
        }
        Ok(())
    }
}

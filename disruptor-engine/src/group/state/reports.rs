//! Applies the workers' reports, including those whose lease is from a run that has ended.

use disruptor_runtime::Sequence;

use super::GroupState;
use crate::group::dispatcher::Report;
use crate::group::{GroupError, lease};

/// A pull with a [range lease](lease) needn't wait for the disk if its events are less than this far beyond
/// the saved frontier. That bounds how far the group reads ahead for such a lease after a crash.
/// A group that follows a consumer always waits, because that consumer may resume before the pulled events.
pub(in crate::group) const MAX_UNRECORDED_EVENTS: Sequence = 1 << 14;

/// Which `Run` the lease of a worker's report comes from.
#[derive(Clone, Copy)]
enum LeaseOrigin {
    CurrentRun,
    /// The lease counts only below `end`, because later sequences may belong to other events by now.
    EndedRun {
        lease: u64,
        end: Sequence,
    },
    /// The lease counts for no event.
    Unknown,
}

impl GroupState {
    fn origin_of(&self, lease: u64) -> LeaseOrigin {
        let run = lease::run_of(lease);
        match self.sealed_end(run) {
            Some(end) => LeaseOrigin::EndedRun { lease, end },
            None if run == self.run.id => LeaseOrigin::CurrentRun,
            None => LeaseOrigin::Unknown,
        }
    }

    /// Applies a worker's report about these events. Returns the events for which the report was ignored.
    pub(in crate::group) fn report(
        &mut self,
        sequences: &[Sequence],
        lease: Option<u64>,
        report: Report<'_>,
    ) -> Result<Vec<Sequence>, GroupError> {
        self.refresh()?;
        let origin = match lease {
            Some(lease) => self.origin_of(lease),
            // A report without a lease is assumed to come from the worker that has the event now.
            None => LeaseOrigin::CurrentRun,
        };
        let mut ignored = Vec::new();
        for &sequence in sequences {
            let is_applied = match origin {
                LeaseOrigin::CurrentRun => self.dispatcher.report(sequence, lease, report),
                // The lease of an ended run counts only below `end`. Later events may have been replaced.
                LeaseOrigin::EndedRun { lease, end } if sequence < end => {
                    self.restore_delivery(sequence, lease)?;
                    self.dispatcher.report(sequence, Some(lease), report)
                }
                LeaseOrigin::EndedRun { .. } | LeaseOrigin::Unknown => false,
            };
            if is_applied {
                self.version += 1;
            } else {
                ignored.push(sequence);
            }
        }
        self.write_dead_letters()?;
        self.events.forget_before(self.dispatcher.position());
        Ok(ignored)
    }

    /// Leases an event to a worker again, if a crash has made the group forget that delivery. `lease` is the
    /// worker's lease, from a run that has ended.
    fn restore_delivery(&mut self, sequence: Sequence, lease: u64) -> Result<(), GroupError> {
        // Only a range lease can prove the delivery, because its number encodes the events that it covers.
        let is_proven = self.may_be_unrecorded(sequence) && lease::covers(lease, sequence);
        if !is_proven {
            return Ok(());
        }
        self.skipping_missing(|this| this.read_through(sequence))?;
        // Range leases are only for new events without keys. A delivery that the group knows of stays.
        if self.dispatcher.is_new_without_key(sequence) {
            self.dispatcher.lease(sequence, lease, self.after(self.options.ack_wait));
        }
        Ok(())
    }

    /// Whether a pull can have delivered this event before the group saved that delivery. That is allowed
    /// only for committed events near the frontier, and never for a group that follows a consumer.
    fn may_be_unrecorded(&self, sequence: Sequence) -> bool {
        let end = self.core.signal.committed().min(self.dispatcher.frontier + MAX_UNRECORDED_EVENTS);
        self.options.after.is_none() && sequence < end
    }

    /// Reads the unread events up to and including `last`, in a group that follows no consumer.
    fn read_through(&mut self, last: Sequence) -> Result<(), GroupError> {
        while self.dispatcher.frontier <= last {
            self.read_next(None)?;
        }
        Ok(())
    }
}

//! Applies the workers' reports, including those whose lease is from a run that has ended.
//!
//! - A *report* acks, nacks or rejects an event, or extends its lease.
//! - A *run* is a period in which the group hands out leases. A restart or a failover ends it.
//! - The *frontier* is the first event that the group hasn't read.
//! - A *range lease* has a number that encodes which events the pull has delivered.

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
    /// Finds the run that has handed out this lease. A lease's number contains the id of its run.
    fn origin_of(&self, lease: u64) -> LeaseOrigin {
        let run = lease::run_of(lease);
        // Ended runs come first, because `self.run` can itself have ended, if it was loaded from the files.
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
        // Finish loading the group, and end the leases whose time is up.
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
                // The lease of an ended run counts only below `end`. The stream may have lost the later
                // events, and given their sequences to new ones.
                LeaseOrigin::EndedRun { lease, end } if sequence < end => {
                    self.restore_delivery(sequence, lease)?;
                    self.dispatcher.report(sequence, Some(lease), report)
                }
                LeaseOrigin::EndedRun { .. } | LeaseOrigin::Unknown => false,
            };
            if is_applied {
                // A higher `version` marks the state as needing a save.
                self.version += 1;
            } else {
                ignored.push(sequence);
            }
        }
        // The report may have made events fail for good, or moved the group's position. Write the dead
        // letters, and drop the cached events below the position.
        self.write_dead_letters()?;
        self.events.forget_before(self.dispatcher.position());
        Ok(ignored)
    }

    /// Leases an event to a worker again, if a crash has made the group forget that delivery. The dispatcher
    /// would otherwise ignore the worker's report. `lease` is the worker's lease, from a run that has ended.
    fn restore_delivery(&mut self, sequence: Sequence, lease: u64) -> Result<(), GroupError> {
        // A pull must have been able to deliver the event without saving that, and the lease must prove the
        // delivery. Only a range lease can prove it, because its number encodes the events that it covers.
        let is_proven = self.may_be_unrecorded(sequence) && lease::covers(lease, sequence);
        if !is_proven {
            return Ok(());
        }
        // The crash may have set the frontier back. Read up to the event, so that the dispatcher knows it.
        // Events that retention has removed are skipped.
        self.skipping_missing(|this| this.read_through(sequence))?;
        // A pull gives range leases only for first deliveries of events without keys. If the group already
        // knows of a delivery of this event, that delivery isn't replaced.
        if self.dispatcher.is_new_without_key(sequence) {
            self.dispatcher.lease(sequence, lease, self.after(self.options.ack_wait));
        }
        Ok(())
    }

    /// Whether a pull can have delivered this event before the group saved that delivery. A pull does that
    /// only for committed events that are less than `MAX_UNRECORDED_EVENTS` beyond the frontier. It never
    /// does in a group that follows a consumer, which `options.after` names.
    fn may_be_unrecorded(&self, sequence: Sequence) -> bool {
        let end = self.core.signal.committed().min(self.dispatcher.frontier + MAX_UNRECORDED_EVENTS);
        self.options.after.is_none() && sequence < end
    }

    /// Reads the unread events up to and including `last` into the dispatcher, which advances the frontier.
    /// The group must follow no consumer, because `read_next` gets `None` as the upstream consumer.
    fn read_through(&mut self, last: Sequence) -> Result<(), GroupError> {
        while self.dispatcher.frontier <= last {
            self.read_next(None)?;
        }
        Ok(())
    }
}

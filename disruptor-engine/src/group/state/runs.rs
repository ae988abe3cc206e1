//! A group's runs: seals those that have ended, and numbers the leases of the current one.

use disruptor_runtime::Sequence;

use super::GroupState;
use crate::group::lease;
use crate::group::stored::{self, Run};

impl GroupState {
    /// Ends the `Run` that was loaded from the group's files, so that its leases count only for the events
    /// below `end`.
    pub(in crate::group) fn seal(&mut self, end: Sequence) {
        if !self.is_inherited {
            // The current run wasn't loaded: the group has begun it itself.
            return;
        }
        let is_already_limited = self.sealed_end(self.run.id).is_some_and(|old_end| old_end <= end);
        if is_already_limited {
            return;
        }
        stored::seal(&mut self.sealed, self.run, end);
        self.version += 1;
    }

    /// Returns the sequence below which the leases of a sealed run still count, or `None` if the run isn't
    /// sealed.
    pub(super) fn sealed_end(&self, run: u64) -> Option<Sequence> {
        self.sealed.iter().find(|sealed| sealed.id == run).map(|sealed| sealed.end)
    }

    /// Seals an inherited run that isn't sealed yet, without limiting its leases. This is for a
    /// [mirrored](crate::replica::Mirror) group, whose events are the same on all machines. Every other group
    /// was sealed when its stream began to lead.
    pub(super) fn seal_mirrored(&mut self) {
        self.seal(Sequence::MAX);
    }

    /// Returns the lease for a new pull.
    pub(in crate::group) fn new_lease(&mut self) -> u64 {
        if self.is_inherited {
            // The run was loaded from the files, which don't list all leases that it has handed out. So that
            // no lease is repeated, new leases come from a new run.
            self.begin_own_run();
        }
        self.last_lease += 1;
        lease::counted(self.run.id, self.last_lease)
    }

    /// Ends the run that was loaded from the group's files, and begins a new one.
    fn begin_own_run(&mut self) {
        // Seal the loaded run, unless it is sealed already.
        self.seal_mirrored();
        // The new run needs a random id that no sealed run has. The first id tested is the loaded run's own.
        while self.sealed_end(self.run.id).is_some() {
            self.run = Run::new(self.run.is_rerun);
        }
        self.is_inherited = false;
        self.version += 1;
    }
}

//! A group's runs: seals those that have ended, and numbers the leases of the current one.
//!
//! A *run* is a period in which a group hands out leases, and each lease contains its run's random id. A run
//! ends, for example, when the stream closes or its leader changes. The stream may then lose its last events,
//! and give their sequences to new ones. So an ended run is *sealed* at a sequence, and its leases count only
//! for the events below that sequence. A run is *inherited* if it was loaded from the files.

use disruptor_runtime::Sequence;

use super::GroupState;
use crate::group::lease;
use crate::group::stored::{self, Run};

impl GroupState {
    /// Seals the current run if it is inherited, so that its leases, and those of all earlier runs, count
    /// only for the events below `end`. Does nothing if the group has begun the current run itself.
    pub(in crate::group) fn seal(&mut self, end: Sequence) {
        if !self.is_inherited {
            return;
        }
        let is_already_limited = self.sealed_end(self.run.id).is_some_and(|old_end| old_end <= end);
        if is_already_limited {
            return;
        }
        stored::seal(&mut self.sealed, self.run, end);
        // The sealed runs are part of the saved state. Raising `version` marks that state as unsaved.
        self.version += 1;
    }

    /// Returns the sequence below which the leases of a sealed run still count, or `None` if the run isn't
    /// sealed.
    pub(super) fn sealed_end(&self, run: u64) -> Option<Sequence> {
        self.sealed.iter().find(|sealed| sealed.id == run).map(|sealed| sealed.end)
    }

    /// Seals an inherited run that isn't sealed yet, without limiting its leases.
    ///
    /// Only a [mirrored](crate::replica::Mirror) group has such a run, because every other group was sealed
    /// when its stream began to lead. A mirrored group's events are the same on all machines, so its leases
    /// need no limit.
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
        // Make sure that the loaded run is sealed. This changes only a mirrored group, because every other
        // group was sealed when its stream began to lead.
        self.seal_mirrored();
        // Draw random ids until one differs from those of all sealed runs. The loop runs at least once,
        // because `self.run` is still the loaded run, which is now sealed.
        while self.sealed_end(self.run.id).is_some() {
            self.run = Run::new(self.run.is_rerun);
        }
        self.is_inherited = false;
        self.version += 1;
    }
}

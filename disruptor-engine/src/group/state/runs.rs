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
    /// Seals `self.run` if it was loaded from the group's files. A run is a period in which the group hands
    /// out leases. After sealing, no lease of this run or of an earlier run counts for the events from `end`
    /// on.
    pub(in crate::group) fn seal_inherited_run(&mut self, end: Sequence) {
        if !self.is_run_inherited {
            return;
        }
        let is_already_limited = self.end_of_sealed_run(self.run.id).is_some_and(|old_end| old_end <= end);
        if is_already_limited {
            return;
        }
        stored::seal(&mut self.sealed_runs, self.run, end);
        self.mark_unsaved();
    }

    /// Looks up a sealed run, a past period in which the group handed out leases. Returns the sequence below
    /// which its leases still count, or `None` if no sealed run has this id.
    pub(super) fn end_of_sealed_run(&self, id: u64) -> Option<Sequence> {
        self.sealed_runs.iter().find(|run| run.id == id).map(|run| run.end)
    }

    /// Seals `self.run`, the period of the leases so far, if it was loaded from the group's files. Sealing
    /// can limit the events for which those leases count, but this adds no limit, and keeps an existing one.
    ///
    /// A group's run is normally sealed earlier, when its stream begins to lead. The exception is a group
    /// that a [`Mirror`](crate::replica::Mirror) has copied here. Such a group has the same events on all
    /// machines, so its leases need no limit.
    pub(super) fn ensure_inherited_run_is_sealed(&mut self) {
        let no_limit = Sequence::MAX;
        self.seal_inherited_run(no_limit);
    }

    /// Returns the lease for a new pull. It consists of a counter and the id of the current *run*, a period
    /// in which the group hands out leases.
    pub(in crate::group) fn new_lease(&mut self) -> u64 {
        if self.is_run_inherited {
            // The run was loaded from the group's files, which don't list all of its leases. Continuing that
            // run could repeat a lease, so begin a new one.
            self.begin_own_run();
        }
        self.last_lease += 1;
        lease::counted(self.run.id, self.last_lease)
    }

    /// Ends the run (the period of leases) that was loaded from the group's files, and begins a new one.
    fn begin_own_run(&mut self) {
        self.ensure_inherited_run_is_sealed();
        // Draw random ids until one differs from those of all sealed runs. `self.run` was just sealed, so the
        // loop runs at least once.
        while self.end_of_sealed_run(self.run.id).is_some() {
            self.run = Run::new(self.run.is_rerun);
        }
        self.is_run_inherited = false;
        self.mark_unsaved();
    }
}

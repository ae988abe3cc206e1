//! A group's runs: seals those that have ended, and numbers the leases of the current one.
//!
//! After a run has ended, the stream may lose its last events, and give their sequences to new ones. So the
//! run is sealed at a sequence, and its leases count only for the events below it.

use disruptor_runtime::Sequence;

use super::GroupState;
use crate::group::lease;
use crate::group::stored::{self, Run};

impl GroupState {
    /// Seals an inherited run: its leases, and those of earlier runs, then count only for the events below
    /// `end`. Does nothing to any other run.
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

    pub(super) fn end_of_sealed_run(&self, id: u64) -> Option<Sequence> {
        self.sealed_runs.iter().find(|run| run.id == id).map(|run| run.end)
    }

    /// Seals an inherited run. Its leases keep counting for the same events as before.
    pub(super) fn ensure_inherited_run_is_sealed(&mut self) {
        // Normally the run was already sealed, with a limit, when the stream began to lead. This call then
        // changes nothing. The exception is a group that a `Mirror` has copied here. Its events are the same
        // on all machines, so its leases need no limit.
        let no_limit = Sequence::MAX;
        self.seal_inherited_run(no_limit);
    }

    pub(in crate::group) fn new_lease(&mut self) -> u64 {
        if self.is_run_inherited {
            // `self.run` was loaded from the group's files, which don't list every lease that it has issued.
            // Counting on under the same id could repeat a lease number, so begin a run with a new id.
            self.begin_own_run();
        }
        self.last_lease += 1;
        lease::counted(self.run.id, self.last_lease)
    }

    fn begin_own_run(&mut self) {
        self.ensure_inherited_run_is_sealed();
        // The call above has put the old id into `sealed_runs`. Draw random ids until one isn't in that list.
        while self.end_of_sealed_run(self.run.id).is_some() {
            self.run = self.run.with_new_id();
        }
        self.is_run_inherited = false;
        self.mark_unsaved();
    }
}

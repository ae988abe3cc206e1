//! A group's terms: seals those that have ended, and numbers the leases of the current one.
//!
//! After a term has ended, the stream may lose its last events, and give their sequences to new ones. So the
//! term is sealed at a sequence, and its leases count only for the events below it.

use disruptor_runtime::Sequence;

use super::GroupState;
use crate::group::lease;
use crate::group::stored;

impl GroupState {
    /// Seals an inherited term: its leases, and those of earlier terms, then count only for the events below
    /// `end`. Does nothing to any other term.
    pub(in crate::group) fn seal_inherited_term(&mut self, end: Sequence) {
        if self.is_term_inherited && self.end_of_sealed_term(self.term.id).is_none_or(|old_end| old_end > end)
        {
            stored::seal(&mut self.sealed_terms, self.term, end);
            self.mark_unsaved();
        }
    }

    pub(super) fn end_of_sealed_term(&self, id: u64) -> Option<Sequence> {
        self.sealed_terms.iter().find(|term| term.id == id).map(|term| term.end)
    }

    /// Seals an inherited term. Its leases keep counting for the same events as before.
    pub(super) fn ensure_inherited_term_is_sealed(&mut self) {
        // Normally the term was already sealed, with a limit, when the stream began to lead. This call then
        // changes nothing. The exception is a group that a `Mirror` has copied here. Its events are the same
        // on all machines, so its leases need no limit.
        let no_limit = Sequence::MAX;
        self.seal_inherited_term(no_limit);
    }

    pub(in crate::group) fn new_lease(&mut self) -> u64 {
        if self.is_term_inherited {
            // `self.term` was loaded from the group's files, which don't list every lease that it has issued.
            // Counting on under the same id could repeat a lease number, so begin a term with a new id.
            self.ensure_inherited_term_is_sealed();
            // The call above has put the old id into `sealed_terms`. Draw random ids until one isn't in that
            // list.
            while self.end_of_sealed_term(self.term.id).is_some() {
                self.term = self.term.with_new_id();
            }
            self.is_term_inherited = false;
            self.mark_unsaved();
        }
        self.last_lease += 1;
        lease::counted(self.term.id, self.last_lease)
    }
}

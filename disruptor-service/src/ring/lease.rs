//! Keeps the effects of a former leader from running.
//!
//! After a pause, for example, a replica may not know that another one has taken over. Its effects would then
//! work through their backlog of calls, beside the new leader's effects. So in a cluster, an effect handles a
//! call only during a lease, for a short time after the cluster has confirmed that this replica leads.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use crate::base::relaxed::Flag;

/// Returns the time until which this replica may act as the leader, or `None` if nothing confirms that it
/// leads. It may wait for other servers.
pub type RenewLease = Arc<dyn Fn() -> Option<Instant> + Send + Sync>;

/// The source of the leases of all effects in one process.
pub(crate) struct Lease {
    renew: RenewLease,
    was_refused: Flag,
}

impl Lease {
    pub(crate) fn new(renew: RenewLease) -> Arc<Self> {
        Arc::new(Self { renew, was_refused: Flag::default() })
    }

    /// See [`RenewLease`].
    pub(crate) fn renew(&self) -> Option<Instant> {
        let end = (self.renew)();
        self.was_refused.set(end.is_none());
        end
    }

    /// Whether the last renewal has failed.
    pub(crate) fn was_refused(&self) -> bool {
        self.was_refused.get()
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease").field("was_refused", &self.was_refused).finish_non_exhaustive()
    }
}

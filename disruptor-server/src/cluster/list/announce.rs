//! Makes the other servers act on a change of the cluster's list of pipelines, before the client that asked
//! for the change gets its response. Each server also watches the list, so one that doesn't respond now acts
//! on the change when it returns.
//!
//! A request is [`wire::ANNOUNCE`] and the pipeline's name. The response is empty, or [`NOT_APPLIED`].
//!
//! A server applies a change under its change lock (`lock_changes`), which another change may hold for long.
//! But it stops a deleted replica without that lock, because the events that it takes would be erased.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use crate::cluster::{Cluster, POLL_INTERVAL, wire};
use crate::pipelines::Result;
use crate::util::lock;

const TIMEOUT: Duration = Duration::from_secs(5);

/// How long a server that has stopped a deleted replica waits for its change lock, before it responds anyway.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The response of a server that has failed to act on the change.
const NOT_APPLIED: [u8; 1] = [wire::ANNOUNCE];

impl Cluster {
    /// Tells all connected servers that a pipeline's entry in the cluster's list has changed, and returns
    /// the servers that have acted on that, including this one.
    ///
    /// Don't call this while holding `lock_changes`. A server needs that lock to respond, so two servers that
    /// announce at the same time would wait for each other.
    pub(super) fn announce(&self, name: &str) -> BTreeSet<String> {
        let responses = self.ask_connected(&[&[wire::ANNOUNCE], name.as_bytes()].concat(), TIMEOUT);
        let confirmed = responses.into_iter().filter(|(_, response)| response.is_empty());
        confirmed.map(|(peer, _)| peer).chain([self.node().to_owned()]).collect()
    }

    /// Handles another server's announcement: brings the pipeline `name` in line with the cluster's list of
    /// pipelines. Returns the response, which is empty on success.
    pub(in crate::cluster) fn act_on_change(&self, name: &[u8]) -> Vec<u8> {
        let Ok(name) = str::from_utf8(name) else { return NOT_APPLIED.to_vec() };
        match self.apply_announced(name) {
            Ok(()) => Vec::new(),
            // The next round of reconciliation tries again, and reports the error.
            Err(_) => NOT_APPLIED.to_vec(),
        }
    }

    fn apply_announced(&self, name: &str) -> Result {
        if let Some(_one_at_a_time) = self.pipelines.try_lock_changes() {
            return self.reconcile_entry(name).map(drop);
        }
        // This adds the list's tombstones to this server's.
        self.read_list(Some(name))?;
        let deleted_id = self.id_of(name).filter(|&id| lock(&self.tombstones).has(name, id));
        if let Some(id) = deleted_id {
            return self.stop_and_try_to_remove(name, id);
        }
        let _one_at_a_time = self.pipelines.lock_changes();
        self.reconcile_entry(name).map(drop)
    }

    /// Stops the replica of a deleted pipeline at once. Also removes the replica, if the lock for pipeline
    /// changes becomes free within `REMOVAL_TIMEOUT`. Otherwise a later round of reconciliation removes it.
    fn stop_and_try_to_remove(&self, name: &str, id: u64) -> Result {
        self.stop_deleted(name, id)?;
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(_one_at_a_time) = self.pipelines.try_lock_changes() {
                return self.reconcile_entry(name).map(drop);
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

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
use crate::pipelines::Refusal;
use crate::util::lock;

const TIMEOUT: Duration = Duration::from_secs(5);

/// How long a server that has stopped a deleted replica waits for its change lock, before it responds anyway.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The response of a server that has failed to act on the change.
const NOT_APPLIED: [u8; 1] = [wire::ANNOUNCE];

/// The responses to an announcement.
pub(super) struct Announced {
    /// The servers that have acted on the change, including this one. `None` if no server was asked.
    confirmed: Option<BTreeSet<String>>,
}

impl Announced {
    /// Whether this server may not have acted on the change yet.
    pub(super) fn lacks(&self, node: &str) -> bool {
        self.confirmed.as_ref().is_some_and(|confirmed| !confirmed.contains(node))
    }
}

impl Cluster {
    /// Tells all connected servers that a pipeline's entry in the cluster's list has changed, and waits for
    /// their responses.
    ///
    /// Don't call this while holding `lock_changes`. A server needs that lock to respond, so two servers that
    /// announce at the same time would wait for each other.
    pub(super) fn announce(&self, name: &str) -> Announced {
        // On NATS, a paused server looks like a busy one, so every announcement would wait for it. There, the
        // servers act on the change when they see it in the list, and `has_applied` asks only the leader.
        if !self.is_raft() {
            return Announced { confirmed: None };
        }
        let mut confirmed = BTreeSet::from([self.node().to_owned()]);
        for (peer, response) in self.ask_connected(&announcement(name), TIMEOUT) {
            // An earlier release may not know this request, and responds with some other error. Count that as
            // confirmed, so that changes keep working during an upgrade.
            if response != NOT_APPLIED {
                confirmed.insert(peer);
            }
        }
        Announced { confirmed: Some(confirmed) }
    }

    /// Whether `leader` has acted on the change of a pipeline that was `announced`. On NATS, this first tells
    /// that server of the change, and waits for its response.
    pub(super) fn has_applied(&self, leader: &str, name: &str, announced: &Announced) -> bool {
        if self.is_raft() {
            return !announced.lacks(leader);
        }
        match self.backend().request(leader, announcement(name), TIMEOUT) {
            Ok(Some(response)) => response != NOT_APPLIED,
            // Nobody listens. The server may run a release that knows no requests, and changes must keep
            // working during an upgrade. Otherwise it is down or cut off, and its successor reads the list.
            Ok(None) => true,
            Err(_) => false,
        }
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

    fn apply_announced(&self, name: &str) -> Result<(), Refusal> {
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
    fn stop_and_try_to_remove(&self, name: &str, id: u64) -> Result<(), Refusal> {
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

fn announcement(name: &str) -> Vec<u8> {
    [&[wire::ANNOUNCE], name.as_bytes()].concat()
}

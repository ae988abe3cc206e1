//! Makes the other servers act on a change of the cluster's list of pipelines, before the client that asked
//! for the change gets its response. Each server also watches the list, so one that doesn't respond now acts
//! on the change when it returns.
//!
//! A request is [`wire::ANNOUNCE`] and the pipeline's name, and the response is empty.

use std::thread;
use std::time::Duration;

use crate::cluster::{Cluster, wire};

const TIMEOUT: Duration = Duration::from_secs(5);

impl Cluster {
    /// Tells all connected servers that a pipeline's entry has changed, and waits for their responses. The
    /// caller must not hold the change lock (`lock_changes`). A server takes that lock to respond, so two
    /// servers that announce changes to each other would wait for each other.
    pub(super) fn announce(&self, name: &str) {
        // On NATS, a paused server looks like a busy one, so every announcement would wait for it. Announce
        // nothing on NATS: the servers act on the change when they see it in the list.
        if !self.is_raft() {
            return;
        }
        let backend = self.backend();
        let request = [&[wire::ANNOUNCE], name.as_bytes()].concat();
        thread::scope(|scope| {
            for peer in backend.connected_nodes() {
                let backend = &backend;
                let request = request.clone();
                let tell = move || drop(backend.request(&peer, request, TIMEOUT));
                // If the thread can't be started, the peer acts a moment later, when it sees the change in
                // the list.
                let _ = thread::Builder::new().name("announce".to_owned()).spawn_scoped(scope, tell);
            }
        });
    }

    /// Makes this server match the list's entry for the pipeline that another server has announced. Returns
    /// the empty response.
    pub(in crate::cluster) fn act_on_change(&self, name: &[u8]) -> Vec<u8> {
        if let Ok(name) = str::from_utf8(name) {
            let _one_at_a_time = self.pipelines.lock_changes();
            // If this fails, the periodic reconciliation with the list tries again, and reports the error.
            let _ = self.reconcile_entry(name);
        }
        Vec::new()
    }
}

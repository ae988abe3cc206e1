//! Decides whether this server may create a pipeline that is missing from the cluster's list of pipelines.
//!
//! The server asks its peers whether one has a local (unreplicated) pipeline of that name, as after a
//! restore. A pipeline from the configuration needs an answer from every voter, because a silent one
//! may have the data. An operator's request needs none from a server that is known to be down.
//!
//! A request is [`wire::HAS_PIPELINE`] or [`wire::HAS_REPLICA`], and the name. The response is one byte, which
//! is 1 if the server has what was asked for.

use std::collections::BTreeSet;
use std::time::Duration;

use disruptor_api::{Definition, Problem};
use disruptor_cluster::{Content, Slot};

use crate::cluster::disk::Record;
use crate::cluster::{Cluster, wire};
use crate::pipelines::{Refusal, Result};

const PEER_TIMEOUT: Duration = Duration::from_secs(3);

const HAS_DATA: u8 = 1;
const HAS_NO_DATA: u8 = 0;

/// Who wants a pipeline.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Creator {
    Configuration,
    Operator,
}

/// Returns the refusal to create a pipeline whose data `peer` has.
fn refusal_for_data_on(peer: &str, definition: &Definition) -> Refusal {
    // The peer replicates a service's data by itself, so the caller only has to retry. Any other pipeline
    // needs an operator's decision.
    if definition.service.is_some() {
        let text = format!("`{peer}` has the service's data, and is about to replicate it");
        return Refusal::Later(Problem::new(text));
    }
    let name = &definition.name;
    let help = format!("run `disruptor cluster replicate {name}` against that server, or delete it there");
    Refusal::Conflict(Problem::new(format!("`{peer}` has a local pipeline `{name}`")).help(help))
}

fn still_held(name: &str, holder: &str) -> Refusal {
    let text = format!("`{holder}` has a pipeline `{name}` that is currently missing from the pipeline list");
    let help = "retry once that server has restored the list entry";
    Refusal::Later(Problem::new(text).help(help))
}

impl Cluster {
    /// Fails if a server still has a replica called `name`, although the list's `slot` has no pipeline. The
    /// list has then lost the entry, and that server is about to restore it.
    pub(super) fn ensure_no_replica_remains(&self, name: &str, slot: &Slot) -> Result {
        if self.has_replica(name) {
            return Err(still_held(name, self.node()));
        }
        // After a deletion, the other servers' replicas are leftovers, and don't count.
        if slot.content != Content::Vacant {
            return Ok(());
        }
        let responses = self.ask_connected(&[&[wire::HAS_REPLICA], name.as_bytes()].concat(), PEER_TIMEOUT);
        let Some((holder, _)) = responses.iter().find(|(_, it)| **it == [HAS_DATA]) else { return Ok(()) };
        // That server may just have created the pipeline. A write to `slot` then fails.
        self.raft.refresh_list("create a pipeline")?;
        let is_vacant =
            self.raft.list(Some(name))?.slots.get(name).is_none_or(|it| it.content == Content::Vacant);
        if is_vacant { Err(still_held(name, holder)) } else { Ok(()) }
    }

    pub(in crate::cluster) fn respond_to_has_replica(&self, name: &[u8]) -> Vec<u8> {
        vec![if str::from_utf8(name).is_ok_and(|name| self.has_replica(name)) {
            HAS_DATA
        } else {
            HAS_NO_DATA
        }]
    }

    /// Fails if another server may already have the pipeline's data. Creating the pipeline would then give
    /// the cluster two different sets of events under one name.
    pub(super) fn ensure_no_peer_has_data(&self, definition: &Definition, creator: Creator) -> Result {
        // The caller must hold the lock on pipeline changes. Otherwise this server could get a pipeline with
        // the name while it asks the others.
        self.pipelines.assert_changes_locked();
        let peers = self.peers_to_ask(creator)?;
        for peer in peers.iter().filter(|peer| *peer != self.node()) {
            let has_answered = self.ask_peer(peer, definition)?;
            tracing::debug!(pipeline = definition.name, peer, has_answered, "asked a peer before a creation");
            if has_answered {
                continue;
            }
            // An operator may create the pipeline without an answer from a peer that is disconnected.
            let may_skip_peer = creator == Creator::Operator && self.is_disconnected_from(peer);
            if may_skip_peer {
                continue;
            }
            let text = format!("`{peer}` doesn't respond, and may have this pipeline's data");
            let help = "start that server; if it is down and has none, create the pipeline with `disruptor \
                        pipeline apply`";
            return Err(Refusal::Later(Problem::new(text).help(help)));
        }
        Ok(())
    }

    /// Returns the connected servers. For a pipeline from the configuration, this adds every voter, and fails
    /// if the voters aren't known yet.
    fn peers_to_ask(&self, creator: Creator) -> Result<BTreeSet<String>> {
        let voters = self.raft.list_details().map(|it| it.voters).unwrap_or_default();
        let mut peers = BTreeSet::from_iter(self.raft.connected_nodes());
        if creator == Creator::Configuration {
            if voters.is_empty() {
                return Err(Refusal::Later(Problem::new("this server is still joining the cluster")));
            }
            peers.extend(voters);
        }
        Ok(peers)
    }

    /// Asks `peer` whether it has the pipeline's data, and fails if it does. Otherwise returns whether the
    /// peer has answered.
    fn ask_peer(&self, peer: &str, definition: &Definition) -> Result<bool> {
        let request = [&[wire::HAS_PIPELINE], definition.name.as_bytes()].concat();
        let response = self.raft.request(peer, request, PEER_TIMEOUT).ok().flatten();
        // A peer responds with `HAS_DATA` if it has a pipeline of this name that is local, or is still being
        // converted to a replicated one. An empty response counts as no answer.
        match response.as_deref() {
            Some([HAS_DATA]) => Err(refusal_for_data_on(peer, definition)),
            None | Some([]) => Ok(false),
            Some(_) => Ok(true),
        }
    }

    /// Tells another server whether this one has the data of the pipeline `name`.
    pub(in crate::cluster) fn respond_to_has_pipeline(&self, name: &[u8]) -> Vec<u8> {
        let Ok(name) = str::from_utf8(name) else { return vec![HAS_NO_DATA] };
        // The name becomes a path, which must not leave the data directory.
        if name.contains(['/', '.']) {
            return vec![HAS_NO_DATA];
        }
        if self.has_local_or_converting(name) { vec![HAS_DATA] } else { vec![HAS_NO_DATA] }
    }

    /// Whether this server has a pipeline with this name that is local, or is still being converted to a
    /// replicated one.
    fn has_local_or_converting(&self, name: &str) -> bool {
        if self.has_local(name) {
            return true;
        }
        // A conversion registers the replica's record in memory, and then writes it to the pipeline's
        // directory. Check both places.
        if self.replica_record(name).is_some_and(|it| it.is_converting) {
            return true;
        }
        if Record::read_file(&self.pipelines.directory().join(name)).is_some_and(|it| it.is_converting) {
            return true;
        }
        // Check again, because a conversion may have failed since the first check. It has then removed both
        // records, and the pipeline is local again.
        self.has_local(name)
    }
}

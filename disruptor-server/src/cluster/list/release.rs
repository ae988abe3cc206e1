//! Gives up a replica, or its vote, that the list has taken from this server.

use disruptor_cluster::Listing;
use disruptor_cluster::replication::Details;

use super::ListClient;
use super::edits::{HOLDING_TIMEOUT, Holding};
use crate::cluster::record::has_own_files;
use crate::cluster::requests::Request;
use crate::pipelines::Result;

/// A pipeline keeps this many voters before a remote standby gives up its vote.
const MIN_VOTERS: usize = 3;

impl ListClient {
    /// Whether this server should have a replica.
    pub(super) fn belongs_here(&self, listing: &Listing) -> bool {
        listing.is_on(self.raft.name()) || self.raft.is_remote_standby()
    }

    /// Leaves a pipeline's group once its other servers all vote, and so have all its data. A failure is
    /// repeated in the next round, which first starts the replica again.
    pub(super) fn release_if_due(&self, name: &str, listing: &Listing) -> Result {
        if listing.servers.is_empty() && !self.raft.is_remote_standby() {
            return Ok(());
        }
        let Some(Details { voters, is_available: true, .. }) = self.replicas.details(name) else {
            return Ok(());
        };
        let own = self.raft.name().to_owned();
        if self.raft.is_remote_standby() {
            // A recovery has continued the pipeline from this replica, but the list from the other site.
            let servers = self.raft.list_details().map_or(0, |it| it.voters.len());
            if voters.contains(&own) && voters.len() > servers.clamp(1, MIN_VOTERS) {
                let _one_at_a_time = self.pipelines.lock_changes();
                self.replicas.leave(name)?;
            }
        } else if !listing.is_on(&own) && listing.servers.iter().all(|server| voters.contains(server)) {
            let _one_at_a_time = self.pipelines.lock_changes();
            // The pipeline may have been moved back meanwhile.
            if self.obey(name)?.get(name) == Some(listing) && self.replicas.leave(name)? {
                if has_own_files(&self.pipelines.directory().join(name)) {
                    self.replicas.move_aside(
                        name,
                        "the pipeline has moved, and only this server has some of its files",
                    )?;
                } else {
                    self.replicas.remove(name, "it has moved to other servers")?;
                }
            }
        }
        Ok(())
    }

    /// Whether this server is a remote standby, and no voter shows a replica with this id. Such a pipeline
    /// would never get a leader.
    pub(super) fn is_left_at_own_site(&self, name: &str, id: u64) -> bool {
        let has_replica = |voter: &String| {
            let holding = Request::Holding(name).ask(&self.raft, voter, HOLDING_TIMEOUT);
            matches!(holding, Ok(Holding::Replica(theirs)) if theirs == id)
        };
        self.raft.is_remote_standby()
            && self.raft.list_details().is_some_and(|list| !list.voters.iter().any(has_replica))
    }

    /// Keeps the list's record of whether this server is a remote standby true, and this server's of the sites.
    pub(super) fn register_site(&self) -> Result {
        self.replicas.ensure_running()?;
        let own = self.raft.name();
        let is_standby = self.raft.is_remote_standby();
        let list = self.elsewhere.list();
        if list.remote_standbys().contains(own) != is_standby {
            return Ok(self.raft.set_remote_standby(own, is_standby)?);
        }
        Ok(self.raft.remember_sites(&list)?)
    }
}

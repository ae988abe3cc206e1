//! The voters are all at one site. A server at the other site is a *remote standby*: it only copies.
//!
//! A recovery can move the voters to the other site while their own is down. So after a restart, the voters
//! elect a leader only once a remote standby has told them that this hasn't happened.

use std::io;
use std::sync::atomic::Ordering;

use super::node::Node;
use crate::raft::formats::message::Standing;
use crate::raft::formats::types::Key;

impl Node {
    /// Whether the voters are at another site than this node.
    pub(crate) fn is_remote_standby(&self) -> bool {
        let settings = &self.endpoint.settings;
        let Ok(list) = self.replica(&Key::LIST) else { return settings.second_site };
        let own = self.endpoint.member();
        if list.members().voting().any(|(_, voter)| voter.is_same_server(&own)) {
            return false;
        }
        match list.leader() {
            Ok(leader) => leader.is_second_site != settings.second_site,
            Err(_) => settings.second_site || self.list.copy().list.remote_standbys().contains(&settings.node),
        }
    }

    /// Lets this node elect leaders from now on. It knows the cluster's history, or an operator vouches for it.
    pub(super) fn allow_elections(&self) {
        // Relaxed: the flag guards no other data, and each search reads it again.
        self.may_elect.store(true, Ordering::Relaxed);
    }

    /// Fails while the other site may have taken over. `others` are the group's replicas that respond.
    pub(super) async fn check_may_elect(&self, key: &Key, others: &[Standing]) -> io::Result<()> {
        // Relaxed: as in `allow_elections`.
        if self.may_elect.load(Ordering::Relaxed) {
            return Ok(());
        }
        // A list that doesn't open must not stop the pipelines.
        drop(self.update_list().await);
        let standbys = self.list.copy().list.remote_standbys().clone();
        let list = self.replica(&Key::LIST).ok().and_then(|list| list.history());
        let vouches = |it: &Standing| standbys.contains(&it.member.name) && it.history.is_some() && it.history == list;
        if list.is_some() && standbys.is_empty() || *key == Key::LIST && others.iter().any(vouches) {
            self.allow_elections();
        } else if !standbys.is_empty() {
            return Err(io::Error::other(format!(
                "the other site may have taken over while this server was down, so it waits for a remote standby \
                 ({}); if that site hasn't, and can't be reached, run `disruptor cluster recover`",
                Vec::from_iter(standbys).join(", ")
            )));
        }
        Ok(())
    }
}

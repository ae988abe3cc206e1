//! The voters are all at one site. The servers at the other site are remote standbys, which only copy.
//!
//! A recovery can move the voters to the other site while their own is down. So after a restart, the voters
//! elect a leader only once a remote standby has told them that this hasn't happened.

use std::sync::atomic::Ordering;
use std::{fs, io};

use disruptor_engine::files;

use super::node::Node;
use crate::raft::formats::message::Standing;
use crate::raft::formats::types::Key;

/// This file exists while the list names a remote standby. A starting node can't read the list yet.
pub(super) const TWO_SITES: &str = "two-sites";

/// One of these files says at which site the directory was used.
const SITE_FILES: [&str; 2] = ["first-site", "second-site"];

impl Node {
    /// Fails if the flag has changed since the last start. A forgotten flag would give a remote standby a vote.
    pub(super) fn check_site(&self) -> io::Result<()> {
        let settings = &self.endpoint.settings;
        let file_of = |is_second: bool| settings.directory.join(SITE_FILES[usize::from(is_second)]);
        let other = file_of(!settings.second_site);
        if other.try_exists()? {
            let (site, fix) = if settings.second_site { ("first", "without") } else { ("second", "with") };
            return Err(io::Error::other(format!(
                "this data directory belongs to the {site} site, so start the server {fix} `--second-site`; to \
                 change its site, then run `disruptor cluster leave` against it, stop it, and remove {}",
                other.display()
            )));
        }
        // A full disk must not prevent the start, and the next one tries again.
        drop(fs::File::create(file_of(settings.second_site)));
        Ok(())
    }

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
            Err(_) => {
                settings.second_site || self.list.copy().list.remote_standbys().contains(&settings.node)
            }
        }
    }

    /// Lets this node elect leaders from now on. It knows the cluster's history, or an operator vouches for it.
    pub(super) fn allow_elections(&self) {
        // Relaxed: the flag guards no other data, and each search reads it again.
        self.may_elect.store(true, Ordering::Relaxed);
    }

    /// Fails while the other site may have taken over. `others` are the group's replicas that respond.
    pub(super) fn check_may_elect(&self, key: &Key, own: &Standing, others: &[Standing]) -> io::Result<()> {
        let vouches =
            |it: &Standing| it.history == own.history && !self.endpoint.is_at_own_site(it.member.disk);
        if *key == Key::LIST && own.is_voter && others.iter().any(vouches) {
            self.allow_elections();
        }
        // Relaxed: as in `allow_elections`.
        if self.may_elect.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(io::Error::other(
            "the other site may have taken over while this server was down, so it waits for a server there; if \
             that site hasn't, and can't be reached, run `disruptor cluster recover`",
        ))
    }

    /// Records on the disk whether the cluster has two sites. This may block.
    pub(super) fn remember_sites(&self, has_two: bool) -> io::Result<()> {
        let path = self.endpoint.settings.directory.join(TWO_SITES);
        match (path.exists(), has_two) {
            (false, true) => fs::write(&path, "")?,
            (true, false) => fs::remove_file(&path)?,
            _ => return Ok(()),
        }
        files::sync_parent(&path)
    }
}

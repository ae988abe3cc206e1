//! Checks that a remote standby doesn't vote, and delays no write: `docs/operating/second-site.md`.

use std::time::Duration;

use serde_json::Value;

use super::Cluster;
use super::finding::{Checked, ensure};
use super::handover::MAX_PAUSE;
use super::http::items;
use super::server::Server;
use crate::scenario::{Fault, Who};
use crate::tracer::tasks::{self, now, sleep};

/// For how long writes are timed after a fault has hit the remote standbys.
const WATCH_TIME: Duration = Duration::from_secs(3);
const WRITE_INTERVAL: Duration = Duration::from_millis(200);

impl Cluster {
    pub(super) fn is_remote(&self, server: &Server) -> bool {
        server.is_at_second_site.get() != self.has_changed_site.get()
    }

    /// Returns the members at the site that votes.
    pub(super) fn voters(&self) -> Vec<&'static Server> {
        self.members().into_iter().filter(|server| !self.is_remote(server)).collect()
    }

    pub(super) fn remote_standbys(&self) -> Vec<&'static Server> {
        self.members().into_iter().filter(|server| self.is_remote(server)).collect()
    }

    /// Checks that a server shows the remote standbys as such, and no other member.
    pub(super) async fn check_knows_sites(&self, server: &Server) -> Checked {
        if self.servers.borrow().iter().all(|it| !it.is_at_second_site.get()) {
            return Ok(());
        }
        let cluster = self.view_of(server).await;
        for shown in items(&cluster["members"]) {
            let member = self.members().into_iter().find(|it| shown["name"] == it.to_string());
            let is_right = member.is_none_or(|it| shown["remote_standby"] == self.is_remote(it));
            ensure!(is_right, Voters, "{server} shows the wrong site in {shown}");
        }
        Ok(())
    }

    /// `cluster` is what `server` says.
    pub(super) fn check_no_remote_votes(&self, server: &Server, cluster: &Value) -> Checked {
        for replica in items(&cluster["pipelines"]).filter(|_| !self.unsettled.get().recovery) {
            for standby in self.remote_standbys() {
                ensure!(
                    !standby.votes_in(replica),
                    RemoteStandby,
                    "{standby} is at the other site, and {server} shows {replica}"
                );
            }
        }
        Ok(())
    }

    /// Call this directly before a fault begins.
    pub(super) fn watch_remote_fault(&'static self, fault: &Fault) {
        use Fault::*;
        let (Cut { span, .. } | Delay { span, .. } | Disk { span, .. } | Pause(span) | Power(span)) = fault
        else {
            return;
        };
        let is_sound = self.is_whole.get() && self.is_sound();
        if matches!(span.servers, Who::Remote) && is_sound && !self.remote_standbys().is_empty() {
            let upsets = self.upsets.get();
            tasks::spawn(async move { self.note(self.check_no_write_waits(upsets).await) });
        }
    }

    /// Has no result once anything else begins.
    async fn check_no_write_waits(&self, upsets: u64) -> Checked {
        let end = now() + WATCH_TIME;
        let mut paused_at = now();
        while now() < end {
            let written = self.probe(fastrand::choice(self.voters())).await;
            if self.upsets.get() != upsets {
                return Ok(());
            }
            let pause = now() - paused_at;
            let result = written.as_ref().err().map_or("succeeds", String::as_str);
            ensure!(pause < MAX_PAUSE, RemoteStandby, "writes pause for {pause:.1?}, and the last: {result}");
            sleep(WRITE_INTERVAL).await;
            if written.is_ok() {
                paused_at = now();
            }
        }
        self.tell("  no write has waited for the remote standbys");
        Ok(())
    }

    /// Voters that have all restarted wait for a remote standby. If none is left that they would believe, the
    /// operator follows their alert. No voter is lost, so no event may be.
    pub(super) async fn vouch_for_site(&self) {
        let has_had_standby = self.servers.borrow().iter().any(|it| it.is_at_second_site.get());
        let is_believed = |it: &&Server| !it.is_impaired() && it.former_names.borrow().is_empty();
        if !has_had_standby || self.unsettled.get().recovery || self.remote_standbys().iter().any(is_believed)
        {
            return;
        }
        for server in self.voters() {
            if self.has_alert(server, "the other site may have taken over").await {
                self.command(server, "cluster recover --yes").await;
                return;
            }
        }
    }
}

//! Makes wall clocks wrong, and checks that one wrong clock is reported and does no harm.

use std::time::Duration;

use super::Cluster;
use super::finding::check;
use super::server::Server;
use crate::tracer::tasks::sleep;

/// A clock that is wrong by this much is far from the others.
const FAR_SECONDS: u64 = 3_600;

/// By this time, the servers have compared their clocks, and the lead has moved.
const NOTICE_TIME: Duration = Duration::from_secs(20);

impl Cluster {
    pub(super) fn set_clock(&self, server: &Server, offset_seconds: i64) {
        server.host.clock_offset_seconds.set(offset_seconds);
        if offset_seconds != 0 {
            self.load.has_true_clocks.set(false);
        }
    }

    /// Call this when all other faults have ended.
    pub(super) async fn check_wrong_clock(&self) {
        let members = self.members();
        let offset = |server: &Server| server.host.clock_offset_seconds.get().unsigned_abs();
        let wrong: Vec<_> = members.iter().filter(|server| offset(server) > 0).collect();
        let [server] = wrong[..] else { return };

        if self.voters().len() < 3 || offset(server) < FAR_SECONDS || !self.is_unchanged() || !self.is_sound()
        {
            return;
        }
        sleep(NOTICE_TIME).await;
        self.check_majority_works("with one wrong clock").await;
        let alerts = self.get(server, "/api/v1/alerts").await.text();
        let leads = self.replica(server, self.main_pipeline()).await["role"] == "leader";
        if self.is_sound() {
            self.note(check!(alerts.contains("clock"), FalseHealth, "{server} has no alert about its clock"));
            self.note(check!(
                !leads,
                WrongClock,
                "{server} leads, although its clock is far from the others"
            ));
        }
    }
}

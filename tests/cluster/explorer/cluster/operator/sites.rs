//! Loses the site that votes, and brings it back: `docs/operating/second-site.md`.

use std::time::Duration;

use super::members::ALERT_TIME;
use crate::cluster::faults::cut_power;
use crate::cluster::finding::{Checked, check, ensure};
use crate::cluster::server::Server;
use crate::cluster::{Cluster, Skipped};
use crate::tracer::tasks::{announce, sleep};

/// By this time, the requests under way in a whole cluster have their responses.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// Servers that may elect a leader have done so by this time after their start.
const ELECTION_TIME: Duration = Duration::from_secs(5);

impl Cluster {
    /// Only the events that no remote standby has may be lost.
    pub(super) async fn lose_site(&'static self, catches_up: bool, is_emptied: bool) -> Result<(), Skipped> {
        let (mut survivors, lost) = (self.remote_standbys(), self.voters());
        if survivors.is_empty() || self.has_impaired() {
            return Err("no intact site would survive");
        }
        fastrand::shuffle(&mut survivors);
        let has_caught_up = catches_up && self.let_standbys_catch_up().await;
        let known = self.model().logs.clone();
        self.begin_recovery();
        for server in &lost {
            if is_emptied {
                self.lose_for_good(server);
            } else {
                cut_power(server);
                server.is_held.set(true);
            }
        }
        self.has_changed_site.update(|it| !it);
        let mut ends = self.lasting_ends(&survivors, &survivors).await;
        if has_caught_up {
            ends.iter_mut().for_each(|(name, end)| *end = known[name].end().max(*end));
        }
        sleep(ALERT_TIME).await;
        self.await_that(async || {
            let read = self.read(survivors[0], self.main_pipeline(), "?stale=true").await;
            check!(read.is_ok(), Unavailable, "{} serves no stale read: {}", survivors[0], read.unwrap_err())
        })
        .await;
        self.continue_from(&survivors, &ends).await;

        // No channel may halt if no message was under way. Timers send messages without any load.
        let has_all_messages =
            has_caught_up && self.service.as_ref().is_some_and(|it| it.partitions.is_some());
        // What is acknowledged from now on must outlast the return of the lost site, whose reads are outdated.
        self.model_mut().is_suspended = false;
        for (name, log) in &mut self.model_mut().logs {
            log.trusts_reads = false;
            log.is_rewound = known[name].is_rewound || !has_all_messages;
        }
        self.load.is_resting.set(false);
        announce();
        self.wait_for_write(survivors[0]).await;

        lost.iter().for_each(|server| server.is_held.set(false));
        if !is_emptied {
            self.note(self.check_is_no_rival(&lost, &survivors).await);
        }
        self.settle().await;
        Ok(())
    }

    /// Stops the load. Returns false if a fault may have kept something from the remote standbys.
    async fn let_standbys_catch_up(&'static self) -> bool {
        self.load.is_resting.set(true);
        sleep(QUIET_TIME).await;
        self.await_that(async || self.check_converged().await).await;
        sleep(QUIET_TIME).await;
        self.is_whole.get()
    }

    /// Starts a lost site without a link to the site that has taken over.
    async fn check_is_no_rival(&self, lost: &[&'static Server], survivors: &[&'static Server]) -> Checked {
        self.cut_off(lost, survivors);
        lost.iter().for_each(|server| self.start(server));
        sleep(ELECTION_TIME).await;
        for server in lost {
            ensure!(
                self.publish(Some(server), 0).await.is_err(),
                TwoClusters,
                "{server} is back, and takes events"
            );
            if let Some(service) = &self.service {
                let result = self.call(service, Some(server)).await;
                ensure!(result.is_err(), TwoClusters, "{server} is back, and takes calls");
            }
        }
        self.tell("  the lost site is back, and takes no event by itself");
        Ok(())
    }
}

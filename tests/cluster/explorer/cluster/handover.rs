//! Checks that a SIGTERM pauses the writes of a whole cluster only briefly, whatever the clients do.

use std::time::Duration;

use super::Cluster;
use super::finding::{Checked, ensure};
use super::server::Server;
use crate::scenario::{Action, Fault, Who};
use crate::tracer::tasks::{self, now, sleep};

pub(super) const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Writes are this far apart at first, and later a tenth of the time since the signal, up to the maximum.
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(20);
const MAX_WRITE_INTERVAL: Duration = Duration::from_millis(300);

impl Cluster {
    /// Call this when a step or an interruption begins.
    pub(super) fn note_upset(&self, action: &Action) {
        let is_harmless = matches!(
            action,
            Action::Wait { .. }
                | Action::Burst { .. }
                | Action::Stall { .. }
                | Action::Fault(Fault::SlowClients { .. })
        );
        self.upsets.update(|count| count + u64::from(!is_harmless));
    }

    /// Call this directly before the servers get SIGTERM.
    pub(super) fn watch_handover(&'static self, who: &Who) {
        let members = self.members();
        let Ok(stopping) = self.one(who) else { return };
        // While the builds differ, not every server may lead.
        let has_one_build = members.iter().all(|it| it.has_new_build.get() == stopping.has_new_build.get());
        let is_sound = self.is_whole.get() && self.is_sound();
        if self.voters().len() >= 3 && is_sound && has_one_build {
            let upsets = self.upsets.get();
            tasks::spawn(async move { self.note(self.check_writes_go_on(stopping, upsets).await) });
        }
    }

    /// Writes through the other members until the process has ended. Has no result once anything else begins.
    async fn check_writes_go_on(&self, stopping: &Server, upsets: u64) -> Checked {
        let Some(process) = stopping.process() else { return Ok(()) };
        let others: Vec<_> = self.members().into_iter().filter(|member| *member != stopping).collect();
        let signalled_at = now();
        let (mut paused_at, mut longest) = (signalled_at, Duration::ZERO);
        loop {
            let has_ended = process.exit().is_some();
            let written = self.probe(fastrand::choice(others.iter().copied())).await;
            if self.upsets.get() != upsets {
                return Ok(());
            }
            let pause = now() - paused_at;
            let result = written.as_ref().err().map_or("succeeds", String::as_str);
            ensure!(
                pause < MAX_PAUSE,
                Handover,
                "writes pause for {pause:.1?} while {stopping} stops, and the last: {result}"
            );
            longest = longest.max(pause);
            if written.is_ok() && has_ended {
                self.tell(&format!(
                    "  {stopping} has stopped, and writes have paused for at most {longest:.0?}"
                ));
                return Ok(());
            }
            sleep(((now() - signalled_at) / 10).clamp(MIN_WRITE_INTERVAL, MAX_WRITE_INTERVAL)).await;
            if written.is_ok() {
                paused_at = now();
            }
        }
    }
}

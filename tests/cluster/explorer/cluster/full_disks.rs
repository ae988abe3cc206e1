//! Checks that retention keeps small disks usable, and frees full ones without an operator.

use std::time::Duration;

use super::finding::{Checked, ensure};
use super::http::API;
use super::model::ORDERS;
use super::{Cluster, Skipped};
use crate::tracer::tasks::{now, sleep};
use crate::tracer::{DiskState, SMALL_DISK_BYTES};

/// A request has between half of this and all of it.
const PADDING_BYTES: u32 = 900_000;

/// So many requests certainly don't fit on a small disk.
const REQUESTS: u64 = 2 * SMALL_DISK_BYTES / PADDING_BYTES as u64 + 1;

/// Each request must succeed within this time. It covers the longest retention by age that the step takes.
const FREEING_TIME: Duration = Duration::from_secs(60);
const MAX_AGE: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

impl Cluster {
    pub(super) async fn fill(&'static self) -> Result<(), Skipped> {
        let fills_log = self.setup.log_retention.is_some();
        if !fills_log {
            let model = self.model();
            let retention = &model.logs[ORDERS].retention;
            let is_soon =
                retention != "all" && humantime::parse_duration(retention).unwrap_or_default() <= MAX_AGE;
            if !is_soon || self.setup.routes.is_some() || self.load.has_had_group.get() {
                return Err("retention needn't make room");
            }
        }
        let members = self.members();
        if self.has_impaired() {
            return Err("a repair could need the room");
        }
        let upsets = self.upsets.get();
        // A server sizes its files by its disk when it starts.
        self.hold_and_stop(&members).await;
        for server in &members {
            server.set_disk(DiskState::Small);
            self.release(server);
        }
        let checked = self.overfill(fills_log, upsets).await;
        if self.upsets.get() == upsets {
            self.note(checked);
        }
        for server in members.iter().filter(|server| server.disk() == DiskState::Small) {
            server.set_disk(DiskState::Healthy);
        }
        Ok(())
    }

    async fn overfill(&self, fills_log: bool, upsets: u64) -> Checked {
        let write = async || match self.service.as_ref().filter(|_| fills_log) {
            Some(service) => self.call_padded(service, PADDING_BYTES).await,
            None => self.publish(None, PADDING_BYTES).await,
        };
        self.insist_on("a write", upsets, &write).await?;
        if !fills_log {
            let group = format!("{API}/{ORDERS}/groups/hoarder");
            let ask = async |method: &str, done: u16| {
                let response = self.ask(self.any_member(), format!("{method} {group}"), "{}").await;
                if response.is_ok() || response.status == done { Ok(()) } else { Err(response.to_string()) }
            };
            // After a fault, the group may outlive the step.
            self.load.has_had_group.set(true);
            self.insist_on("a new group", upsets, async || ask("PUT", 201).await).await?;
            for _ in 0..REQUESTS {
                if let Err(response) = write().await {
                    self.tell(&format!("  the disks are full: {response}"));
                    break;
                }
            }
            self.insist_on("the deletion of a group", upsets, async || ask("DELETE", 404).await).await?;
            self.load.has_had_group.set(self.upsets.get() != upsets);
        }
        for _ in 0..REQUESTS {
            self.insist_on("a write", upsets, &write).await?;
        }
        Ok(())
    }

    /// Repeats a request until it succeeds. Once a fault has begun, it gives up without a finding.
    async fn insist_on(
        &self,
        what: &str,
        upsets: u64,
        attempt: impl AsyncFn() -> Result<(), String>,
    ) -> Checked {
        let start = now();
        while self.upsets.get() == upsets
            && let Err(response) = attempt().await
        {
            ensure!(
                now() < start + FREEING_TIME,
                FullDisk,
                "on small disks, {what} keeps failing: {response}"
            );
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }
}

//! Checks that no replica gives up its vote while all disks are intact.
//!
//! A replica that does so catches up and votes again, so the other checks notice only the rare run in which a
//! majority does it at once. This check reads the servers' logs instead.

use super::Cluster;
use super::finding::{Checked, ensure};
use crate::scenario::{Action, Fault};
use crate::tracer::DiskState;

/// What a replica logs, before the reason, when it takes a new id.
const GIVES_UP_VOTE: &str = "this replica votes again once it has caught up";

impl Cluster {
    /// Call this before each action. The check ends with the first action that may cost a vote.
    pub(super) fn check_votes_before(&self, action: &Action) {
        if !keeps_disks_intact(action) {
            self.note(self.check_no_vote_lost());
            self.are_disks_intact.set(false);
        }
    }

    /// Call this at the end of the run.
    pub(super) fn check_no_vote_lost(&self) -> Checked {
        if !self.are_disks_intact.get() {
            return Ok(());
        }
        for server in self.servers.borrow().iter() {
            let output = server.output(0);
            let line = output.lines().find(|line| line.contains(GIVES_UP_VOTE));
            ensure!(
                line.is_none(),
                LostVote,
                "{server} has an intact disk, but logs {}",
                line.unwrap_or_default()
            );
        }
        Ok(())
    }
}

/// Whether every server keeps all that it has synced, and its place in the cluster.
fn keeps_disks_intact(action: &Action) -> bool {
    match action {
        Action::Fault(Fault::Disk { state, .. }) => {
            !matches!(state, DiskState::Failing | DiskState::Unreadable)
        }
        Action::Fault(_)
        | Action::Wait { .. }
        | Action::Settle
        | Action::Burst { .. }
        | Action::Stall { .. }
        | Action::Fill
        | Action::Start { .. }
        | Action::Promote { .. }
        | Action::Rebalance { .. }
        | Action::Change { .. }
        | Action::Reconfigure { .. }
        | Action::Edit { .. }
        | Action::Group { .. }
        | Action::StopStages { .. }
        | Action::Resend { .. }
        | Action::Snapshot { .. }
        | Action::Deploy { .. }
        | Action::RotateInput
        | Action::SpoilInput
        | Action::Backup { .. }
        | Action::Move { .. }
        | Action::RotateSecret => true,
        _ => false,
    }
}

//! The state of a replicated stream, and how a node publishes it.

use std::time::Duration;

use disruptor_engine::{Damage, Sequence};
use tokio::sync::watch;

use crate::Error;

/// A node's role in a replicated stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Role {
    /// It keeps a replica, and can take over.
    #[default]
    Standby,
    /// It assigns sequences to events, and runs the stages.
    Leader,
}

/// The state of a replicated stream, as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Status {
    /// This node's role.
    pub role: Role,
    /// The name of the node that leads.
    pub leader: Option<String>,
    /// The leader's URL for clients.
    pub url: Option<String>,
    /// Increases with each new leader.
    pub epoch: u64,
    /// On a leader, the sequence after the last replicated event. On a standby, the sequence after its last
    /// event.
    pub next: Sequence,
    /// How many events this replica lags behind the leader.
    pub lag: u64,
    /// Why the stream can't be replicated now.
    pub problem: Option<String>,
}

impl Status {
    /// Makes this the status of a standby that knows no leader.
    pub(crate) fn forget_leader(&mut self) {
        self.role = Role::Standby;
        self.leader = None;
        self.url = None;
    }

    /// Returns a line for the log if the role is no longer `before`.
    fn describe_role_change(&self, before: Role) -> Option<String> {
        if self.role == before {
            return None;
        }
        Some(match self.role {
            Role::Leader => {
                // `self.leader` is this server's own name. Show it, as several servers may share a terminal.
                let name = self.leader.as_ref().map(|name| format!(", as `{name}`")).unwrap_or_default();
                format!("this server is the leader, in epoch {}{name}", self.epoch)
            }
            Role::Standby => {
                let cause = self.problem.as_ref().map(|it| format!(": {it}")).unwrap_or_default();
                format!("this server steps down as leader{cause}")
            }
        })
    }

    /// Returns the result of a request to make this node the leader, given the status after that request.
    /// `limit` is the request's timeout, and only appears in the error.
    ///
    /// # Errors
    /// Returns [`Error::Promotion`] if this node doesn't lead.
    pub fn promoted(self, limit: Duration) -> Result<(), Error> {
        if self.role == Role::Leader {
            return Ok(());
        }
        let reason = self.problem.unwrap_or_else(|| match self.leader {
            Some(leader) => format!("`{leader}` still leads"),
            None => "no node leads".to_owned(),
        });
        Err(Error::Promotion { limit, reason })
    }
}

/// Further state of a replicated stream, beyond [`Status`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Details {
    /// The voting nodes. An event is committed once a majority
    /// of them have it on disk. A replica becomes a voter when it has caught up. This has only
    /// committed voters, and omits a node that is known to have lost its replica.
    pub voters: Vec<String>,
    /// The voters, and the nodes that will vote once they have caught up, also after the loss of a replica.
    pub members: Vec<String>,
    /// How many changes of leader this node has seen, including its own takeovers.
    pub failovers: u64,
    /// Whether this replica is healthy, and knows a leader that accepts events.
    pub is_available: bool,
    /// A problem that needs an operator's attention, although events are accepted.
    pub warning: Option<String>,
    /// A damaged file that isn't repaired yet, with the cause and the fix.
    pub damage: Option<String>,
    /// How often the replica has repaired itself since it was started.
    pub repairs: u64,
    /// What it has repaired last.
    pub last_repair: Option<String>,
    /// When the last [check](super::Replication::scrub) began that left all files beside the stream
    /// intact.
    pub scrubbed_at: Option<std::time::Instant>,
    /// Why a later check couldn't read or repair those files.
    pub scrub_failure: Option<String>,
    pub(crate) is_resolving: bool,
}

impl Details {
    pub(crate) fn add_repair(&mut self, repair: &str) {
        self.repairs += 1;
        self.last_repair = Some(repair.to_owned());
    }
}

/// Publishes a node's status.
#[derive(Default)]
pub(crate) struct StatusPublisher {
    pub(super) status: watch::Sender<Status>,
    pub(crate) details: watch::Sender<Details>,
    /// The last node that was seen to lead.
    last_leader: Option<String>,
}

impl StatusPublisher {
    /// Shows this damage in the details, or clears it. Damage that is marked `may_be_torn` counts as none. It
    /// may be just a write that a crash has interrupted, and the stream uses the file's second copy instead.
    pub(crate) fn publish_damage(&self, damage: Option<&Damage>) {
        let message = damage.filter(|damage| !damage.may_be_torn).map(|damage| &damage.message);
        if self.details.borrow().damage.as_ref() != message {
            self.details.send_modify(|details| details.damage = message.cloned());
        }
    }

    /// Applies `change` to the status, and updates `is_available` and `failovers` in the details. Returns the
    /// lines for the caller to log if the role or the leader has changed.
    pub(crate) fn publish_status(
        &mut self,
        is_available: bool,
        change: impl FnOnce(&mut Status),
    ) -> Vec<String> {
        let before = self.status.borrow().clone();
        let mut status = before.clone();
        change(&mut status);
        let mut lines = Vec::from_iter(status.describe_role_change(before.role));
        let mut has_failed_over = false;
        // A change of leader counts only once the stream is available.
        if let Some(leader) =
            status.leader.as_ref().filter(|_| is_available && status.leader != self.last_leader)
        {
            has_failed_over = self.last_leader.replace(leader.clone()).is_some();
            if status.role == Role::Standby {
                lines.push(format!("this server is a standby of `{leader}`, in epoch {}", status.epoch));
            }
        }
        self.details.send_modify(|details| {
            details.is_available = is_available;
            details.failovers += u64::from(has_failed_over);
        });
        if status != before {
            self.status.send_replace(status);
        }
        lines
    }
}

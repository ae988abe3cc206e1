//! The alerts about the cluster that this server raises although its replicas work.
//!
//! To add one, add a variant to [`Warning`] with its text, and add its condition to `found_warnings`.
//! The observer turns each warning into an alert of the kind `cluster`, and the cluster's status lists it
//! too. A condition that is slow to check, or that must last for a while, belongs in
//! [`Cluster::look_for_warnings`], which stores its result in [`Findings`].
//!
//! "The list" is the cluster's list of pipelines. In each *round of reconciliation*, this server reads the
//! list, and adjusts its replicas to it. What keeps this server from using the list is reported as its
//! [`problem`](Cluster::problem), not as a warning. The levels and the help of the alerts are in
//! `observe/alerts/`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fmt, fs};

use disruptor_cluster::{membership, replication};

use super::clocks::{MAX_GAP, Verdict};
use super::{Cluster, Replica};
use crate::pipelines::moved_aside_from;
use crate::util::lock;

/// How long a voter may be away without a warning, so that a restart raises none.
const RESTART_TIME: Duration = Duration::from_secs(10);

/// Something in the cluster that needs an operator's attention.
#[derive(Clone)]
pub(super) enum Warning {
    /// Raft reports what is wrong with the peers.
    Raft(String),
    /// This server has no replica of a pipeline in the list, because a local pipeline has the name.
    LocalNamesake { pipeline: String },
    /// A server that votes is away, although gossip doesn't report it as down.
    AbsentVoter { voter: String },
    /// This server's clock is far from others.
    Clock(Verdict),
}

/// The text names the cause and the remedy. It also identifies the alert, so it must not change while the
/// cause lasts.
impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Raft(text) => f.write_str(text),
            Self::LocalNamesake { pipeline } => write!(
                f,
                "this server has no replica of the cluster's pipeline `{pipeline}`, because it has a local \
                 pipeline with the same name, which takes no events now; delete one of them"
            ),
            Self::AbsentVoter { voter } => write!(
                f,
                "the voter `{voter}` is stopped or can't be reached, so the cluster survives one failure less; \
                 start it, or replace it"
            ),
            Self::Clock(Verdict::Wrong) => write!(
                f,
                "this server's clock is more than {MAX_GAP:?} from those of the others, so it leads nothing; \
                 set the clock"
            ),
            Self::Clock(_) => write!(f, "the servers' clocks are more than {MAX_GAP:?} apart; set them"),
        }
    }
}

/// What the rounds of reconciliation have found.
#[derive(Default)]
pub(super) struct Findings {
    /// What Raft reported at the last round.
    raft_warnings: Vec<Warning>,
    /// Why this server has no replica of some pipelines in the list.
    pub(super) missing_replica_warnings: Vec<Warning>,
    /// The voters that are away, and since when.
    absent_voters: Observations,
}

/// The servers for which a condition holds, each with the time at which that was first seen.
#[derive(Default)]
struct Observations(BTreeMap<String, Instant>);

impl Observations {
    fn update(&mut self, current: BTreeSet<String>) {
        self.0.retain(|server, _| current.contains(server));
        for server in current {
            self.0.entry(server).or_insert_with(Instant::now);
        }
    }

    fn older_than(&self, age: Duration) -> impl Iterator<Item = String> {
        self.0.iter().filter(move |(_, since)| since.elapsed() >= age).map(|(server, _)| server.clone())
    }
}

impl Cluster {
    /// Returns the text of each current [`Warning`]. Requests call this, so it must not block.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let warnings = self.found_warnings();
        warnings.iter().map(Warning::to_string).collect()
    }

    /// Returns the warnings that are stored in `findings`.
    fn found_warnings(&self) -> Vec<Warning> {
        let state = lock(&self.state);
        let findings = &state.findings;
        let mut warnings = findings.raft_warnings.clone();
        warnings.extend_from_slice(&findings.missing_replica_warnings);
        for voter in findings.absent_voters.older_than(RESTART_TIME) {
            warnings.push(Warning::AbsentVoter { voter });
        }
        warnings.extend(Some(self.clocks.verdict()).filter(|it| *it != Verdict::Right).map(Warning::Clock));
        warnings
    }

    /// Updates the [`Findings`]. Each round of reconciliation calls this.
    pub(super) fn look_for_warnings(&self) {
        let raft_warnings = self.raft.warnings().into_iter().map(Warning::Raft).collect();
        let absent_voters = self.find_absent_voters();
        let findings = &mut lock(&self.state).findings;
        findings.raft_warnings = raft_warnings;
        findings.absent_voters.update(absent_voters);
    }

    /// Returns the voters that are away, and that the alert `server_down` doesn't name.
    ///
    /// That alert relies on gossip, which counts a stopped server as having left, and forgets absent servers.
    /// But such a server keeps its vote.
    fn find_absent_voters(&self) -> BTreeSet<String> {
        let members = self.membership.members();
        let state_of = |voter: &str| members.iter().find(|it| it.name == voter).map(|it| it.state);
        let mut voters = self.other_voters();
        voters.retain(|voter| {
            self.is_disconnected_from(voter) && state_of(voter) != Some(membership::State::Down)
        });
        voters
    }

    /// Returns the names of the other servers that vote in one of this server's pipelines.
    fn other_voters(&self) -> BTreeSet<String> {
        let voters_of = |it: &Replica| Some(it.replication.as_ref()?.details().voters);
        let mut voters: BTreeSet<_> = lock(&self.replicas).values().filter_map(voters_of).flatten().collect();
        voters.remove(self.node());
        voters
    }

    /// Returns why no pipeline on this server can store events, if the disk is the cause.
    pub(crate) fn disk_problem(&self) -> Option<String> {
        self.disk.problem(Instant::now())
    }

    /// Returns the directories that were moved aside and still exist, each with the name of its pipeline. A
    /// conflicting replica is renamed in this way, instead of being erased.
    pub(crate) fn moved_aside(&self) -> Vec<(String, PathBuf)> {
        let mut all = Vec::new();
        let Ok(entries) = fs::read_dir(self.pipelines.directory()) else { return all };
        for entry in entries.filter_map(Result::ok) {
            let name = entry.file_name().to_string_lossy().into_owned();
            // Either a pipeline's whole directory was renamed, to `NAME.aside-...`, or only the stream's
            // directory within it.
            if let Some(pipeline) = moved_aside_from(&name) {
                all.push((pipeline.to_owned(), entry.path()));
            } else {
                let streams = replication::moved_aside(&self.pipelines.stream_directory(&name));
                all.extend(streams.into_iter().map(|path| (name.clone(), path)));
            }
        }
        all.sort();
        all
    }
}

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

use disruptor_api::Problem;
use disruptor_cluster::{membership, replication};

use super::{CHECK_INTERVAL, Cluster, Replica, one_line};
use crate::pipelines::moved_aside_from;
use crate::util::lock;

/// How long gossip may take to introduce a new voter.
const INTRODUCTION_TIME: Duration = Duration::from_secs(10);

/// How long a voter may be away without a warning, so that a restart raises none.
const RESTART_TIME: Duration = Duration::from_secs(10);

/// Something in the cluster that needs an operator's attention.
#[derive(Clone)]
pub(super) enum Warning {
    /// The backend reports what is wrong with the peers, or with the streams in NATS.
    Backend(String),
    /// This server has no replica of a pipeline in the list, because a local pipeline has the name.
    LocalNamesake { pipeline: String },
    /// A pipeline in the list belongs to another cluster that has the same name in NATS.
    Foreign { pipeline: String },
    /// Gossip doesn't know a server that votes.
    Stranger { voter: String },
    /// A server that votes is away, although gossip doesn't report it as down.
    AbsentVoter { voter: String },
}

/// The text names the cause and the remedy. It also identifies the alert, so it must not change while the
/// cause lasts.
impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Backend(text) => f.write_str(text),
            Self::LocalNamesake { pipeline } => write!(
                f,
                "this server has no replica of the cluster's pipeline `{pipeline}`, because it has a local \
                 pipeline with the same name, which takes no events now; delete one of them"
            ),
            Self::Foreign { pipeline } => f.write_str(&one_line(&[foreign(pipeline)])),
            Self::Stranger { voter } => write!(
                f,
                "the voter `{voter}` isn't a member of this cluster; if it is running, check its `seeds`, or \
                 give its cluster another `server.cluster.name`"
            ),
            Self::AbsentVoter { voter } => write!(
                f,
                "the voter `{voter}` is stopped or can't be reached, so the cluster survives one failure less; \
                 start it, or replace it"
            ),
        }
    }
}

/// Explains [`Warning::Foreign`]. A request for that pipeline is refused with the same words.
pub(super) fn foreign(name: &str) -> Problem {
    Problem::new(format!("the pipeline `{name}` in NATS belongs to servers with other secrets")).help(
        "give each cluster its own `server.cluster.name`, or give this server one of the cluster's `secrets`",
    )
}

/// What the rounds of reconciliation have found.
#[derive(Default)]
pub(super) struct Findings {
    /// What the backend reported at its last check.
    pub(super) backend_warnings: Vec<Warning>,
    /// When the streams in NATS were last checked.
    nats_checked_at: Option<Instant>,
    /// Why this server has no replica of some pipelines in the list.
    pub(super) missing_replica_warnings: Vec<Warning>,
    /// The voters that gossip doesn't know, and since when.
    strangers: Observations,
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
        let mut warnings = findings.backend_warnings.clone();
        warnings.extend_from_slice(&findings.missing_replica_warnings);
        // `strangers` are the voters that gossip doesn't list as members. Such a voter may just be new, so
        // give gossip some time before warning.
        for voter in findings.strangers.older_than(INTRODUCTION_TIME) {
            warnings.push(Warning::Stranger { voter });
        }
        for voter in findings.absent_voters.older_than(RESTART_TIME) {
            warnings.push(Warning::AbsentVoter { voter });
        }
        warnings
    }

    /// Updates the [`Findings`]. Each round of reconciliation calls this, and says whether it has succeeded.
    pub(super) fn look_for_warnings(&self, is_reconciled: bool) {
        self.update_backend_warnings(is_reconciled);
        let strangers = self.find_strangers();
        let absent_voters = self.find_absent_voters();
        let findings = &mut lock(&self.state).findings;
        findings.strangers.update(strangers);
        findings.absent_voters.update(absent_voters);
    }

    /// Asks Raft or NATS what is wrong, and stores the answers as warnings. `is_reconciled` says whether this
    /// server has just succeeded in reading the cluster's list of pipelines and adjusting its replicas to it.
    fn update_backend_warnings(&self, is_reconciled: bool) {
        if self.is_raft() {
            // Ask even if `is_reconciled` is false. Raft's warnings are about the peers, and a refused peer
            // may be the reason why the list couldn't be read.
            self.update_raft_warnings();
        } else if self.is_nats_check_due() && is_reconciled {
            self.update_nats_warnings();
        }
    }

    /// Stores Raft's warnings about the peers.
    fn update_raft_warnings(&self) {
        // Despite its name, `check_streams` on Raft only returns these warnings. It ignores its argument.
        let reported = self.backend().check_streams(&[]);
        lock(&self.state).findings.backend_warnings = reported.into_iter().map(Warning::Backend).collect();
    }

    fn is_nats_check_due(&self) -> bool {
        let checked = lock(&self.state).findings.nats_checked_at;
        checked.is_none_or(|last| last.elapsed() >= CHECK_INTERVAL)
    }

    /// Checks and repairs the NATS streams, and stores the remaining problems as warnings.
    fn update_nats_warnings(&self) {
        let name_and_id = |(name, it): (&String, &Replica)| (name.clone(), it.record.listing.id);
        let pipelines: Vec<_> = lock(&self.replicas).iter().map(name_and_id).collect();
        // This covers the streams of `pipelines`, and the stream with the cluster's list of pipelines. It
        // adds a stream's missing replicas, and raises size limits that are too low.
        let reported = self.backend().check_streams(&pipelines);
        let findings = &mut lock(&self.state).findings;
        findings.backend_warnings = reported.into_iter().map(Warning::Backend).collect();
        findings.nats_checked_at = Some(Instant::now());
    }

    /// On NATS, returns the voters that gossip doesn't list as members.
    ///
    /// Such a voter may belong to another cluster with the same name as this one. Unless the clusters are
    /// configured with `secrets`, nothing else reveals that mix-up.
    fn find_strangers(&self) -> BTreeSet<String> {
        // Without `seeds`, the addresses through which it joins, this server may not use gossip at all.
        if self.is_raft() || self.settings.seeds.is_empty() {
            return BTreeSet::new();
        }
        let mut voters = self.other_voters();
        for member in self.membership.members().iter() {
            voters.remove(&member.name);
        }
        voters
    }

    /// Returns the voters that are away, and that the alert `server_down` doesn't name.
    ///
    /// That alert relies on gossip, which counts a stopped server as having left, and forgets absent servers.
    /// But such a server keeps its vote.
    fn find_absent_voters(&self) -> BTreeSet<String> {
        let members = self.membership.members();
        let state_of = |voter: &str| members.iter().find(|it| it.name == voter).map(|it| it.state);
        let mut voters = self.other_voters();
        if self.is_raft() {
            let connected = self.backend().connected_nodes();
            voters.retain(|voter| !connected.contains(voter));
            voters.retain(|voter| state_of(voter) != Some(membership::State::Down));
        } else {
            voters.retain(|voter| state_of(voter) == Some(membership::State::Left));
        }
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

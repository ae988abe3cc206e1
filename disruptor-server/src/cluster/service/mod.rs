//! This server's replica of a service. The log is replicated like any pipeline. The outputs aren't, because
//! every replica computes them: in doubt, they are moved aside, and copied from another server.
//!
//! | module | purpose |
//! |---|---|
//! | `keeper` | checks the outputs, and then lets the service run; start reading here |
//! | `marks` | the files that say whether the outputs belong to the log |
//! | `outputs` | copies outputs between servers |
//! | `repair` | closes the outputs, mends or replaces them, and opens them again |
//! | `stage_progress` | replicates the progress of the stages that read the outputs |

mod keeper;
mod marks;
mod outputs;
mod presence;
mod repair;
mod stage_progress;

use std::time::Duration;

use disruptor_engine::Sequence;
use disruptor_service::{Error, FailureKind};

pub(super) use keeper::Keeper;
pub(crate) use outputs::Outputs;
pub(crate) use stage_progress::export_groups;
pub(super) use stage_progress::remove_progress_notes;

use super::Cluster;
use crate::services::{Action, ServiceHost, outputs_name};
use crate::util::log;

type Result<T = (), E = disruptor_engine::BoxError> = std::result::Result<T, E>;

/// How long a diverged replica tries to become the leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an acceptance waits for the other replicas to get its note.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Accepts the service's divergence at `sequence`, which makes this leader's outputs the right ones. If
    /// this replica has diverged there and the service has no leader, it becomes the leader first.
    pub(crate) fn accept_divergence(&self, host: &ServiceHost, sequence: Sequence) -> Result<(), Error> {
        let name = &host.name;
        let accept = || {
            host.backend.operate(Action::AcceptDivergence(sequence))?;
            self.announce_acceptance(host).map_err(|error| {
                let reason = format!(
                    "the other replicas can't be told of the acceptance: {error}; repeat this once a majority \
                     responds. If it is then refused, the acceptance stands, and all replicas copy the `{}` of \
                     this server, or of the next leader",
                    outputs_name(name)
                );
                log(format_args!("service `{name}`: {reason}"));
                Error::Rejected { reason }
            })
        };
        let failure = host.backend.status().failure;
        let has_diverged =
            failure.is_some_and(|it| it.kind == FailureKind::Diverged && it.sequence == Some(sequence));
        if !has_diverged || self.replicas.is_available(name) {
            return accept();
        }
        host.replica.count_as_ready_during(|| match self.leaders.promote(name, ELECTION_TIMEOUT) {
            Some(Err(error)) => Err(Error::Rejected { reason: error.to_string() }),
            Some(Ok(())) | None => accept(),
        })
    }

    fn announce_acceptance(&self, host: &ServiceHost) -> Result {
        if !self.replicas.has(&host.name) {
            return Ok(());
        }
        let one_at_a_time = self.pipelines.lock_changes();
        let hosted = self.pipelines.get(&host.name).filter(|_| host.log_access().leads);
        let log = hosted.as_ref().ok_or("this server no longer leads")?.pipeline.stream();
        self.outputs.marks(&host.name).note_acceptance(log, self.node())?;
        drop(one_at_a_time);
        if log.wait_for_notes(NOTE_TIMEOUT) { Ok(()) } else { Err("they don't respond".into()) }
    }
}

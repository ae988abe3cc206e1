//! Accepting a divergence makes one replica's outputs the right ones.
//!
//! The other replicas may keep outputs of the former build, even if they never noticed the divergence. So the
//! log notes each acceptance, each stream of outputs records the last one that it reflects, and a replica
//! whose record is older fetches its outputs again.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use disruptor_engine::{BoxError, Reader, Sequence, Stream, files};
use disruptor_service::{Error, FailureKind};

use crate::cluster::Cluster;
use crate::services::{Action, ServiceHost, outputs_name};
use crate::util::log;

/// Both have, as text, where the log ended at the acceptance.
const NOTE: &str = "outputs-accepted";
const FILE: &str = "accepted";

/// How long a diverged replica tries to become the leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the command waits for the other replicas to get the note.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Accepts a divergence. Only a leader can record that decision. If the service has no leader, the
    /// diverged replica therefore becomes the leader first.
    pub(crate) fn accept_divergence(&self, host: &ServiceHost, sequence: Sequence) -> Result<(), Error> {
        let accept = || {
            host.backend.operate(Action::AcceptDivergence(sequence))?;
            self.note_acceptance(&host.name).map_err(|error| {
                let reason = format!(
                    "the other replicas can't be told of the acceptance: {error}; repeat this once a majority \
                     responds. If it is then refused, and they keep their `{}` when they restart, stop each, and \
                     move that aside",
                    outputs_name(&host.name)
                );
                log(format_args!("service `{}`: {reason}", host.name));
                Error::Rejected { reason }
            })
        };
        let failure = host.backend.status().failure;
        let applies =
            failure.is_some_and(|it| it.kind == FailureKind::Diverged && it.sequence == Some(sequence));
        if !applies || self.is_available(&host.name) {
            return accept();
        }
        host.replica.overrule(|| match self.promote(&host.name, ELECTION_TIMEOUT) {
            Some(Err(error)) => Err(Error::Rejected { reason: error.to_string() }),
            _ => accept(),
        })
    }

    fn note_acceptance(&self, service: &str) -> Result<(), BoxError> {
        if !self.has(service) {
            return Ok(());
        }
        let hosted = self.pipelines.get(service).ok_or("its log isn't open")?;
        let journal = hosted.pipeline.stream();
        let end = journal.committed().to_string();
        // The file comes first, or these outputs would be outdated themselves.
        files::replace(&self.pipelines.stream_directory(&outputs_name(service)).join(FILE), end.as_bytes())?;
        journal.save_note(NOTE, end.as_bytes())?;
        if journal.wait_for_notes(NOTE_TIMEOUT) { Ok(()) } else { Err("they don't respond".into()) }
    }
}

/// Records that new outputs reflect every acceptance so far.
pub(super) fn mark_current(journal: &Stream, outputs: &Path) -> Result<(), BoxError> {
    if let Some(noted) = journal.note(NOTE)? {
        files::replace(&outputs.join(FILE), &noted)?;
    }
    Ok(())
}

/// Whether another replica's divergence was accepted after these outputs had begun. No server may copy them
/// then.
pub(super) fn is_outdated(log: &Path, outputs: &Path) -> Result<bool, BoxError> {
    let Some(noted) = Reader::note(log, NOTE)? else { return Ok(false) };
    let recorded = match fs::read(outputs.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    Ok(parse(&recorded) < parse(&noted))
}

fn parse(text: &[u8]) -> Option<Sequence> {
    str::from_utf8(text).ok()?.parse().ok()
}

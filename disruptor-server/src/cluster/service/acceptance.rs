//! Accepting a divergence makes one replica's outputs the right ones.
//!
//! The other replicas may still have outputs of the former build, even if they never noticed the divergence.
//! So the last acceptance is stored in a note of the service's log, which is replicated. Each replica also
//! has a file beside its outputs, with the last acceptance that these outputs reflect. A replica whose file
//! is older than the note fetches its outputs again.
//!
//! An acceptance takes two writes. First the service stores its decision, which makes all replicas run again.
//! Then the leader writes the note. A crash can come between the two, so any live leader writes the note if
//! it is missing. That leader's outputs are then the right ones.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use disruptor_engine::{BoxError, Reader, Sequence, Stream, files};
use disruptor_service::{Error, FailureKind, last_acceptance};

use crate::cluster::Cluster;
use crate::services::{Action, ServiceHost, outputs_name};
use crate::util::log;

/// The names of the log's note, and of the file beside the outputs. Both hold an [`Acceptance`] as text. The
/// note's name must not begin with `outputs-`, because backups omit such notes.
const NOTE: &str = "accepted-outputs";
const FILE: &str = "accepted";

/// How long a diverged replica tries to become the leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the command waits for the other replicas to get the note.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Accepts a divergence. Only a leader can record that decision. If the service has no leader, the
    /// diverged replica therefore becomes the leader first.
    pub(crate) fn accept_divergence(&self, host: &ServiceHost, sequence: Sequence) -> Result<(), Error> {
        let failure = host.backend.status().failure;
        let has_diverged_there =
            failure.is_some_and(|it| it.kind == FailureKind::Diverged && it.sequence == Some(sequence));
        // `is_available` is false if this server knows no leader of the service that accepts calls.
        let must_lead_first = has_diverged_there && !self.is_available(&host.name);
        if must_lead_first {
            // Inside `overrule`, the replica counts as ready to lead, although it has diverged.
            return host.replica.overrule(|| self.lead_and_accept(host, sequence));
        }
        self.accept_and_announce(host, sequence)
    }

    /// Makes this server the service's leader, and then accepts the divergence.
    fn lead_and_accept(&self, host: &ServiceHost, sequence: Sequence) -> Result<(), Error> {
        match self.promote(&host.name, ELECTION_TIMEOUT) {
            Some(Err(error)) => Err(Error::Rejected { reason: error.to_string() }),
            // `None` means that the service isn't replicated here, or that this server is stopping.
            Some(Ok(())) | None => self.accept_and_announce(host, sequence),
        }
    }

    /// Has the service accept the divergence, and then tells the other replicas.
    fn accept_and_announce(&self, host: &ServiceHost, sequence: Sequence) -> Result<(), Error> {
        host.backend.operate(Action::AcceptDivergence(sequence))?;
        self.announce_acceptance(host).map_err(|error| {
            let reason = format!(
                "the other replicas can't be told of the acceptance: {error}; repeat this once a majority \
                 responds. If it is then refused, the acceptance stands, and all replicas copy the `{}` of \
                 this server, or of the next leader",
                outputs_name(&host.name)
            );
            log(format_args!("service `{}`: {reason}", host.name));
            Error::Rejected { reason }
        })
    }

    /// Notes in the log that this leader's outputs are the accepted ones, and waits until the note is
    /// replicated. Does nothing for a local service.
    fn announce_acceptance(&self, host: &ServiceHost) -> Result<(), BoxError> {
        let service = &host.name;
        if !self.has(service) {
            return Ok(());
        }
        // `note_acceptance` needs this lock, which keeps other threads from creating, changing or deleting
        // pipelines.
        let one_at_a_time = self.pipelines.lock_changes();
        let hosted = self.pipelines.get(service).ok_or("its log isn't open")?;
        let log = hosted.pipeline.stream();
        if !host.log_access().leads {
            return Err("this server no longer leads".into());
        }
        self.note_acceptance(service, log)?;
        drop(one_at_a_time);
        if log.wait_for_notes(NOTE_TIMEOUT) { Ok(()) } else { Err("they don't respond".into()) }
    }

    /// Records that this leader's outputs are the accepted ones, in a file beside the outputs and in the
    /// log's note. Does nothing unless the service has accepted a divergence that the note lacks.
    ///
    /// The caller holds the lock from `lock_changes`, so no other thread writes the note or moves the
    /// outputs.
    pub(super) fn note_acceptance(&self, service: &str, log: &Stream) -> Result<(), BoxError> {
        // `end` is where the log ended at the acceptance. It identifies the acceptance.
        let Some(end) = unnoted_acceptance(log)? else { return Ok(()) };
        tracing::debug!(service, end, "this server's outputs are the accepted ones");
        let text = format!("{end} {}", self.node());
        // Write the file before the note. Outputs count as outdated if the note records a later acceptance
        // than their file. With the note written first, that would apply to this leader's own outputs.
        files::replace(&self.pipelines.stream_directory(&outputs_name(service)).join(FILE), text.as_bytes())?;
        Ok(log.save_note(NOTE, text.as_bytes())?)
    }
}

/// What the note or the file says. Without either, it is the default.
#[derive(Default)]
struct Acceptance {
    /// Where the log ended at the acceptance.
    end: Sequence,
    /// The server whose outputs count.
    node: String,
}

impl Acceptance {
    /// Parses the text `END NODE` of the note or the file. An empty text gives the default, which stands for
    /// no acceptance.
    fn parse(text: &[u8]) -> Self {
        let text = String::from_utf8_lossy(text);
        let (end, node) = text.split_once(' ').unwrap_or((&text, ""));
        Self { end: end.parse().unwrap_or(0), node: node.to_owned() }
    }

    /// Whether a replica's outputs are outdated. `self` is from the file beside them, and `noted` is from the
    /// log's note.
    fn is_superseded_by(&self, noted: &Self) -> bool {
        // The same acceptance can name two nodes. A leader may fail between writing its file and the note.
        // The next leader then writes the note with its own name, and only its outputs are the right ones.
        let is_noted_by_other_node = self.end == noted.end && self.node != noted.node;
        self.end < noted.end || is_noted_by_other_node
    }
}

/// Returns the sequence at which the log ended when a divergence was last accepted. Returns `None` if there
/// is no such acceptance, or if the log's note already records it.
pub(super) fn unnoted_acceptance(log: &Stream) -> Result<Option<Sequence>, BoxError> {
    let Some(end) = last_acceptance(log)? else { return Ok(None) };
    let noted = Acceptance::parse(&log.note(NOTE)?.unwrap_or_default());
    Ok(if noted.end < end { Some(end) } else { None })
}

/// Copies the log's note of the last accepted divergence into the directory of new outputs, so that they
/// don't count as outdated.
pub(super) fn mark_current(log: &Stream, outputs: &Path) -> Result<(), BoxError> {
    if let Some(noted) = log.note(NOTE)? {
        files::replace(&outputs.join(FILE), &noted)?;
    }
    Ok(())
}

/// Whether the log's note records an accepted divergence that the outputs in the directory `outputs` don't
/// reflect. Another replica's outputs are then the right ones, so no server may copy these.
pub(super) fn is_outdated(log: &Path, outputs: &Path) -> Result<bool, BoxError> {
    let Some(noted) = Reader::note(log, NOTE)? else { return Ok(false) };
    let recorded = match fs::read(outputs.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    Ok(Acceptance::parse(&recorded).is_superseded_by(&Acceptance::parse(&noted)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_are_superseded_by_a_later_acceptance_or_by_another_servers_note_of_the_same() {
        let is_superseded = |recorded: &str, noted: &str| {
            Acceptance::parse(recorded.as_bytes()).is_superseded_by(&Acceptance::parse(noted.as_bytes()))
        };
        assert!(is_superseded("", "22 a"));
        assert!(is_superseded("9 a", "22 a"));
        assert!(is_superseded("22 b", "22 a"));
        assert!(!is_superseded("22 a", "22 a"));
        assert!(!is_superseded("22 b", "9 a"), "the file is written before the note");
    }
}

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

use disruptor_engine::{Reader, Sequence, Stream, files};
use disruptor_service::{Error, FailureKind, last_acceptance};

use super::Result;
use crate::cluster::Cluster;
use crate::services::{Action, ServiceHost, outputs_name};
use crate::util::log;

/// The names of the log's note, and of the file beside the outputs. Both hold an [`Acceptance`] as text. The
/// note's name must not begin with `outputs-`, because backups omit such notes.
const ACCEPTANCE_NOTE: &str = "accepted-outputs";
const ACCEPTANCE_FILE: &str = "accepted";

/// How long a diverged replica tries to become the leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the command waits for the other replicas to get the note.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Accepts the service's divergence at `sequence`. Only a leader can record that decision. So if this
    /// replica has diverged there and the service has no leader, this replica becomes the leader first.
    pub(crate) fn accept_divergence(&self, host: &ServiceHost, sequence: Sequence) -> Result<(), Error> {
        let failure = host.backend.status().failure;
        let has_diverged_at_sequence =
            failure.is_some_and(|it| it.kind == FailureKind::Diverged && it.sequence == Some(sequence));
        // `is_available` is false if this server knows no leader of the service that accepts calls.
        let must_lead_first = has_diverged_at_sequence && !self.is_available(&host.name);
        if must_lead_first {
            // A diverged replica normally reports that it isn't ready to lead, so override that.
            return host.replica.count_as_ready_during(|| self.lead_and_accept(host, sequence));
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

    /// Tells the other replicas that this leader's outputs are the accepted ones: saves a note in the
    /// service's log, and waits until the note is replicated. Does nothing for a local service.
    fn announce_acceptance(&self, host: &ServiceHost) -> Result {
        let service = &host.name;
        if !self.has_replica(service) {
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

    /// Records that this leader's outputs are the right ones, after the service has accepted a divergence.
    /// The same text goes into a file beside the outputs, and into a note of `log`, which is replicated. Does
    /// nothing if there is no acceptance, or if the note already has it.
    ///
    /// The caller holds the lock from `lock_changes`, so no other thread writes the note or moves the
    /// outputs.
    pub(super) fn note_acceptance(&self, service: &str, log: &Stream) -> Result {
        // `end` is where the log ended at the acceptance. It identifies the acceptance.
        let Some(end) = unnoted_acceptance(log)? else { return Ok(()) };
        tracing::debug!(service, end, "this server's outputs are the accepted ones");
        let text = format!("{end} {}", self.node());
        // Write the file before the note. A replica's outputs count as outdated while its file lags behind
        // the note, and that must not happen to this leader's outputs.
        let file = self.pipelines.stream_directory(&outputs_name(service)).join(ACCEPTANCE_FILE);
        files::replace(&file, text.as_bytes())?;
        Ok(log.save_note(ACCEPTANCE_NOTE, text.as_bytes())?)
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
    /// Parses an acceptance from its stored text, `END NODE`. An empty text gives the default value, which
    /// means that no divergence has been accepted.
    fn parse(text: &[u8]) -> Self {
        let text = String::from_utf8_lossy(text);
        let (end, node) = text.split_once(' ').unwrap_or((&text, ""));
        Self { end: end.parse().unwrap_or(0), node: node.to_owned() }
    }

    /// Whether the acceptance `noted` makes a replica's outputs outdated. `noted` comes from the service's
    /// replicated log. `self` comes from the file beside that replica's outputs.
    fn is_superseded_by(&self, noted: &Self) -> bool {
        // An equal `end` means the same acceptance, but the nodes can still differ. A leader can fail after
        // writing its file, and before writing the note. The next leader then writes the note with its own
        // name, and only that leader's outputs are the right ones.
        let is_noted_by_other_node = self.end == noted.end && self.node != noted.node;
        self.end < noted.end || is_noted_by_other_node
    }
}

/// Returns the sequence at which the log ended when a divergence was last accepted. Returns `None` if none
/// was accepted, or if `ACCEPTANCE_NOTE` already tells the other replicas of it.
pub(super) fn unnoted_acceptance(log: &Stream) -> Result<Option<Sequence>> {
    let Some(end) = last_acceptance(log)? else { return Ok(None) };
    let noted = Acceptance::parse(&log.note(ACCEPTANCE_NOTE)?.unwrap_or_default());
    Ok(if noted.end < end { Some(end) } else { None })
}

/// Copies the record of the last accepted divergence from `log` to a file in the directory `outputs`. Without
/// that file, new outputs would seem to predate the acceptance, and would count as outdated.
pub(super) fn mark_as_up_to_date(log: &Stream, outputs: &Path) -> Result {
    if let Some(noted) = log.note(ACCEPTANCE_NOTE)? {
        files::replace(&outputs.join(ACCEPTANCE_FILE), &noted)?;
    }
    Ok(())
}

/// Whether the outputs in the directory `outputs` are outdated, because an accepted divergence has made
/// another replica's outputs the right ones. No server may copy outdated outputs.
pub(super) fn is_outdated(log: &Path, outputs: &Path) -> Result<bool> {
    // The note is replicated, and has the service's last acceptance.
    let Some(noted) = Reader::note(log, ACCEPTANCE_NOTE)? else { return Ok(false) };
    // The file has the last acceptance with which these outputs agree.
    let in_file = match fs::read(outputs.join(ACCEPTANCE_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    Ok(Acceptance::parse(&in_file).is_superseded_by(&Acceptance::parse(&noted)))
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

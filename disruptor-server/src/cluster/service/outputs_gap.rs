//! Fills a gap in a service's damaged outputs from the other servers' files.
//!
//! All replicas of a log compute the same outputs, so any of them can supply the lost ones. Their outputs may
//! be damaged too, and needn't be open: a server reads its files directly, and sends what is intact. It
//! refuses if its outputs come from another log or are known to be wrong. A repair therefore works even if
//! all servers have damage, as long as each output has survived somewhere.
//!
//! Filling the gap closes the outputs, so a server first checks that both ends of the gap can be had. The
//! patch takes effect only once it is complete, and keeps the damaged file.
//!
//! A request is [`wire::OUTPUTS_GAP`] and a [`Request`], and a response is that byte and a list of outputs,
//! both encoded with `postcard`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use disruptor_engine::Sequence;
use disruptor_journal::tools::{Gap, Patch, Salvage};
use serde::{Deserialize, Serialize};

use super::Result;
use super::origin::may_be_copied;
use crate::cluster::{Cluster, wire};
use crate::services::outputs_name;

const TIMEOUT: Duration = Duration::from_secs(2);

/// A response ends with the output that reaches this size.
const PAGE_BYTES: usize = 128 << 10;

#[derive(Serialize, Deserialize)]
struct Request<'a> {
    service: &'a str,
    /// The id of the log from which the outputs must have been computed.
    log: u64,
    from: Sequence,
}

impl Cluster {
    fn outputs_journal(&self, service: &str) -> PathBuf {
        self.pipelines.stream_directory(&outputs_name(service)).join("journal")
    }

    /// Opens the journal of a service's outputs as a `Salvage`, which can read damaged files. Returns it with
    /// a gap that the damage has left, preferably one near `damaged_file`. Returns `None` if there is no
    /// gap, or if the files can't be read.
    fn find_outputs_gap(&self, service: &str, damaged_file: &Path) -> Option<(Salvage, Gap)> {
        let salvage = Salvage::open(&self.outputs_journal(service)).ok()?;
        let Ok(Some(gap)) = salvage.find_gap(damaged_file) else { return None };
        Some((salvage, gap))
    }

    /// Whether a service's outputs have a gap that the other servers can probably fill. This asks them only
    /// for the first and the last lost output. `damaged_file` is a hint where to look for the gap, and may be
    /// an empty path.
    pub(super) fn can_fill_outputs(&self, service: &str, damaged_file: &Path) -> bool {
        let Some((_, gap)) = self.find_outputs_gap(service, damaged_file) else { return false };
        let lost = gap.events();
        let is_on_other_server = |sequence| !self.fetch_outputs(service, sequence).is_empty();
        // `lost` can be empty, for example if only the header of a journal file is damaged. No other server
        // is needed then.
        lost.is_empty() || (is_on_other_server(lost.start) && is_on_other_server(lost.end - 1))
    }

    /// Fills a gap in this server's outputs with copies from other servers. Returns a description of the
    /// repair for the operator. `damaged_file` is a hint where to look for the gap, and may be an empty path.
    ///
    /// The outputs pipeline must be closed, and the caller must hold the lock that serializes changes to
    /// pipelines.
    pub(super) fn fill_outputs(&self, service: &str, damaged_file: &Path) -> Result<String> {
        self.pipelines.assert_changes_locked();
        let (salvage, gap) =
            self.find_outputs_gap(service, damaged_file).ok_or("the gap in its outputs has gone")?;
        let lost = gap.events();
        tracing::debug!(service, from = lost.start, to = lost.end, "filling a gap in the outputs");
        let mut patch = Patch::begin(salvage, gap)?;
        while patch.next_sequence() < lost.end {
            let next = patch.next_sequence();
            let outputs = self.fetch_outputs(service, next);
            if outputs.is_empty() {
                return Err(format!("no other server has sent the output {next}").into());
            }
            // The response may reach beyond the gap.
            let still_missing = lost.end.abs_diff(next) as usize;
            let within_gap: Vec<&[u8]> = outputs.iter().take(still_missing).map(Vec::as_slice).collect();
            patch.append(&within_gap)?;
        }
        patch.finish()?;
        let journal = self.outputs_journal(service);
        Ok(format!(
            "{} was damaged, so it has got {} outputs again; it keeps the old file as *.cut",
            journal.display(),
            lost.end - lost.start
        ))
    }

    /// Asks the other voters of the service's log in turn for the outputs from `from` on. Returns the first
    /// page of outputs that one of them sends, or an empty list if none can.
    fn fetch_outputs(&self, service: &str, from: Sequence) -> Vec<Vec<u8>> {
        // The request names the log, so that a server whose outputs come from another log refuses.
        let Some(log) = self.log_id(service) else { return Vec::new() };
        let request = Request { service, log, from };
        let voters = self.details(service).map(|it| it.voters).unwrap_or_default();
        for node in voters.iter().filter(|node| *node != self.node()) {
            let message = wire::message(wire::OUTPUTS_GAP, &request);
            let Ok(Some(response)) = self.raft.request(node, message, TIMEOUT) else { continue };
            let [wire::OUTPUTS_GAP, encoded @ ..] = response.as_slice() else { continue };
            if let Ok(outputs) = postcard::from_bytes::<Vec<Vec<u8>>>(encoded)
                && !outputs.is_empty()
            {
                return outputs;
            }
        }
        Vec::new()
    }

    /// Responds to a server that has lost some outputs and asks for copies. The response lists no outputs if
    /// this server can't supply them. The caller has removed the `OUTPUTS_GAP` byte from `request`.
    pub(in crate::cluster) fn respond_to_outputs_gap(&self, request: &[u8]) -> Vec<u8> {
        let outputs = postcard::from_bytes(request).ok().and_then(|it| self.read_stored_outputs(&it));
        wire::message(wire::OUTPUTS_GAP, &outputs.unwrap_or_default())
    }

    /// Reads the outputs from `request.from` on, directly from this server's files. Stops at a lost output,
    /// or after about `PAGE_BYTES`. Returns `None` if the outputs can't be read, or must not be copied.
    fn read_stored_outputs(&self, request: &Request<'_>) -> Option<Vec<Vec<u8>>> {
        let Request { service, log: log_id, from } = *request;
        // The service's name comes from another server, so check it before using it in a path.
        if !self.has_service(service) {
            return None;
        }
        let has_same_log = self.log_id(service) == Some(log_id);
        if !has_same_log {
            return None;
        }
        let log_directory = self.pipelines.stream_directory(service);
        let outputs_directory = self.pipelines.stream_directory(&outputs_name(service));
        if !may_be_copied(&log_directory, &outputs_directory, log_id) {
            return None;
        }
        let mut outputs = Vec::new();
        let mut bytes = 0;
        // `read` calls this for each output, until it returns false.
        let add_until_full = |output: &[u8]| {
            outputs.push(output.to_vec());
            bytes += output.len();
            bytes < PAGE_BYTES
        };
        Salvage::open(&self.outputs_journal(service)).ok()?.read(from, add_until_full).ok()?;
        Some(outputs)
    }
}

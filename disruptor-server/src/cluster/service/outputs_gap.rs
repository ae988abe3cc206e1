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
//! both encoded with `postcard`. Earlier releases respond with an error that begins with another byte.

use std::path::{Path, PathBuf};
use std::time::Duration;

use disruptor_engine::{BoxError, Sequence};
use disruptor_journal::tools::{Gap, Patch, Salvage};
use serde::{Deserialize, Serialize};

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

    /// Opens the files of a service's outputs for salvage, and returns them with a gap that damage has left,
    /// preferably near the file `near`. Returns `None` if there is no gap, or if the files can't be read.
    fn find_outputs_gap(&self, service: &str, near: &Path) -> Option<(Salvage, Gap)> {
        let salvage = Salvage::open(&self.outputs_journal(service)).ok()?;
        let gap = salvage.find_gap(near).ok()??;
        Some((salvage, gap))
    }

    /// Whether the outputs have a gap that can probably be filled. Only the first and the last of the lost
    /// outputs are looked up. `near` is the damaged file, or empty if that is unknown.
    pub(super) fn can_fill_outputs(&self, service: &str, near: &Path) -> bool {
        let Some((_, gap)) = self.find_outputs_gap(service, near) else { return false };
        let lost = gap.events();
        let is_on_other_server = |sequence| !self.fetch_outputs(service, sequence).is_empty();
        // A gap may have lost no outputs, as when only a segment's head is damaged. It then needs no other
        // server.
        lost.is_empty() || (is_on_other_server(lost.start) && is_on_other_server(lost.end - 1))
    }

    /// Fills a gap in this server's outputs with copies from other servers. Returns a description of the
    /// repair for the operator. `near` is the damaged file, or empty if that is unknown.
    ///
    /// The outputs pipeline must be closed, and the caller must hold the lock that serializes changes to
    /// pipelines.
    pub(super) fn fill_outputs(&self, service: &str, near: &Path) -> Result<String, BoxError> {
        self.pipelines.assert_changes_locked();
        let (salvage, gap) = self.find_outputs_gap(service, near).ok_or("the gap in its outputs has gone")?;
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
            let needed = lost.end.abs_diff(next) as usize;
            patch.append(&outputs.iter().take(needed).map(Vec::as_slice).collect::<Vec<_>>())?;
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
            let response = self.backend().request(node, wire::message(wire::OUTPUTS_GAP, &request), TIMEOUT);
            if let Some([wire::OUTPUTS_GAP, list @ ..]) = response.ok().flatten().as_deref()
                && let Ok(outputs) = postcard::from_bytes::<Vec<Vec<u8>>>(list)
                && !outputs.is_empty()
            {
                return outputs;
            }
        }
        Vec::new()
    }

    /// Responds to another server's request for the outputs that it has lost, with an empty list if this
    /// server can't supply them. `request` lacks the byte that names its kind.
    pub(in crate::cluster) fn share_stored_outputs(&self, request: &[u8]) -> Vec<u8> {
        let outputs = postcard::from_bytes(request).ok().and_then(|it| self.read_stored_outputs(&it));
        wire::message(wire::OUTPUTS_GAP, &outputs.unwrap_or_default())
    }

    /// Reads a page of intact outputs from the files. Returns `None` if they can't be read, or must not be
    /// copied.
    fn read_stored_outputs(&self, Request { service, log, from }: &Request<'_>) -> Option<Vec<Vec<u8>>> {
        // The service's name comes from another server, so check that it is a service here before using it in
        // a path. Both servers must also have the same log.
        if !self.has_service(service) || self.log_id(service) != Some(*log) {
            return None;
        }
        let stream = |name: &str| self.pipelines.stream_directory(name);
        // Refuse outputs that weren't computed from this server's replica of that log, or are known to be
        // wrong.
        if !may_be_copied(&stream(service), &stream(&outputs_name(service)), *log) {
            return None;
        }
        let mut outputs = Vec::new();
        let mut bytes = 0;
        let add_until_full = |output: &[u8]| {
            outputs.push(output.to_vec());
            bytes += output.len();
            bytes < PAGE_BYTES
        };
        Salvage::open(&self.outputs_journal(service)).ok()?.read(*from, add_until_full).ok()?;
        Some(outputs)
    }
}

//! Copies a service's older outputs from another server.
//!
//! A new replica starts from a snapshot, and so computes only the outputs after that snapshot. It must have
//! the earlier ones too, because it may outlive every server that has them.
//!
//! The service doesn't run meanwhile, so the copy is the only writer. Each step either chooses a source or
//! copies one batch from it:
//!
//! - A source must reach the first output that this replica can compute, or a hole would remain. Of those,
//!   the one whose outputs begin earliest is best.
//! - A stream's first sequence is fixed when it is created. If the best source begins elsewhere, the stream
//!   is created again, which is allowed only while it is empty.
//! - A voter is *silent* if it doesn't respond, or can't tell yet which outputs it has. It may have the only
//!   copy, so the replica waits for it. Only a leader that can compute all outputs itself continues.
//! - A source that fails is forgotten, and the next step asks all voters again.
//!
//! A request is [`wire::BACKFILL`] and a [`Request`], and a response is that byte and a [`Response`], both
//! encoded with `postcard`. Earlier releases respond with an error that begins with another byte.

use std::ops::Range;
use std::time::Duration;

use disruptor_engine::replica::{Batch, Mirror, Replica};
use disruptor_engine::{BoxError, Sequence, Stream};
use disruptor_service::{first_output, first_output_for};
use serde::{Deserialize, Serialize};

use super::acceptance::is_outdated;
use crate::cluster::{Cluster, wire};
use crate::services::{OutputsState, outputs_name};

/// How long to wait for a server to say which outputs it has, and for it to send some.
const OFFER_TIMEOUT: Duration = Duration::from_millis(500);
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of the outputs in one response.
const MAX_PART_BYTES: usize = 256 << 10;

#[derive(Serialize, Deserialize)]
struct Request<'a> {
    service: &'a str,
    /// The first output to send, and the byte offset in the encoded list of outputs. Only a single large
    /// output needs more than one part. `None` asks only which outputs the server has.
    wanted: Option<(Sequence, usize)>,
}

#[derive(Serialize, Deserialize)]
enum Response {
    /// The server doesn't know yet whether its outputs are right.
    Later,
    /// It has no outputs that another server should copy.
    Nothing,
    Outputs(Offer),
}

/// Which outputs a server has, and the bytes that were requested from it, if any.
#[derive(Serialize, Deserialize)]
struct Offer {
    /// The sequence of the server's first output, and that after its last.
    first: Sequence,
    next: Sequence,
    /// A part of the encoded list of the wanted outputs, in their stored format.
    part: Vec<u8>,
    is_last_part: bool,
}

/// What the other voters have said about their outputs.
struct Survey {
    /// Each offer with the name of its server.
    offers: Vec<(String, Offer)>,
    /// Whether a voter that may have outputs can't tell now.
    is_anyone_silent: bool,
}

/// Which outputs this replica has so far.
#[derive(Clone, Copy)]
struct OwnOutputs {
    /// The sequence that the next output gets.
    next: Sequence,
    is_empty: bool,
}

/// Some consecutive outputs of another server.
struct Fetched {
    batch: Batch,
    /// The sequence after that server's last output.
    source_end: Sequence,
}

/// The result of a step.
#[derive(Debug)]
pub(super) enum Filled {
    /// The service can compute all further outputs.
    Done,
    More,
    /// No server sends the outputs now, but one that is down or starting may have them.
    Waiting,
    /// The empty stream must be created again, with this first sequence.
    BeginAt(Sequence),
}

/// The copying of outputs into a stream that was empty.
pub(super) struct Backfill {
    /// The first output that this replica can compute from its log.
    computable: Sequence,
    source: Option<String>,
}

impl Backfill {
    /// Prepares to copy older outputs from another server. Returns `None` if no output precedes the newest
    /// snapshot, because the service then computes all its outputs by replaying the log anyway.
    pub(super) fn new(log: &Stream) -> Result<Option<Self>, BoxError> {
        // `first_output_for` returns the number of outputs before the newest snapshot that isn't past a given
        // output. With `Sequence::MAX`, that is the newest snapshot of all.
        let outputs_before_snapshot = first_output_for(log, Sequence::MAX)?;
        // This is 0 unless a replay must begin at a snapshot, as after retention or a reshard.
        let computable = first_output(log)?;
        Ok(if outputs_before_snapshot > 0 { Some(Self { computable, source: None }) } else { None })
    }

    /// Copies one batch from the source, or chooses a source if there is none.
    pub(super) fn step(
        &mut self,
        cluster: &Cluster,
        service: &str,
        outputs: &Stream,
        leads: bool,
    ) -> Result<Filled, BoxError> {
        match self.source.take() {
            Some(source) => self.copy_batch(cluster, service, outputs, source),
            None => self.choose_source(cluster, service, outputs, leads),
        }
    }

    /// Fetches the next outputs from the server `source`, and appends them. After a success, the next step
    /// uses the same server. Otherwise the next step chooses a source again.
    fn copy_batch(
        &mut self,
        cluster: &Cluster,
        service: &str,
        outputs: &Stream,
        source: String,
    ) -> Result<Filled, BoxError> {
        let next = outputs.next_sequence();
        let Some(Fetched { batch, source_end }) = cluster.fetch(&source, service, next) else {
            tracing::debug!(service, source, next, "the source of the outputs has failed");
            return Ok(Filled::Waiting);
        };
        if batch.end() > next {
            // A `Replica` appends events in their stored form. `wait` returns once they are on the disk.
            let mut replica = Replica::new(outputs)?;
            replica.append(&batch)?;
            replica.wait(batch.end())?;
        }
        self.source = Some(source);
        Ok(if batch.end() >= source_end { Filled::Done } else { Filled::More })
    }

    /// Asks the other voters which outputs they have, and picks the server to copy from, if there is one.
    fn choose_source(
        &mut self,
        cluster: &Cluster,
        service: &str,
        outputs: &Stream,
        leads: bool,
    ) -> Result<Filled, BoxError> {
        let next = outputs.next_sequence();
        let own = OwnOutputs { next, is_empty: outputs.first_sequence()? == next };
        // A server with an earlier release can't send its outputs until it is upgraded. Wait for its upgrade
        // only if this replica lacks outputs, and can't compute them itself.
        let waits_for_old_releases = self.has_hole(own);
        let survey = cluster.survey(service, waits_for_old_releases);
        let leader = cluster.status(service).and_then(|status| status.leader);
        let filled = match self.best_offer(survey.offers, own, leader.as_deref()) {
            // The source's outputs begin at another sequence than this empty stream. A stream's first
            // sequence is fixed, so the caller must create the stream again.
            Some((_, offer)) if own.is_empty && offer.first != next => Filled::BeginAt(offer.first),
            Some((node, _)) => {
                self.source = Some(node);
                Filled::More
            }
            None => self.without_source(own, survey.is_anyone_silent, leads),
        };
        assert!(own.is_empty || !matches!(filled, Filled::BeginAt(_)), "only empty outputs begin elsewhere");
        tracing::debug!(service, next, source = self.source, ?filled, "looked for a source of outputs");
        Ok(filled)
    }

    /// Whether outputs are missing between this replica's own, and the first one that it can compute.
    fn has_hole(&self, own: OwnOutputs) -> bool {
        own.next < self.computable
    }

    /// Returns the offer whose outputs begin earliest, with its server's name. An offer counts only if it
    /// leaves no hole: it must continue this replica's outputs, if there are any, and reach the first one
    /// that this replica can compute.
    fn best_offer(
        &self,
        offers: Vec<(String, Offer)>,
        own: OwnOutputs,
        leader: Option<&str>,
    ) -> Option<(String, Offer)> {
        let usable = offers.into_iter().filter(|(_, offer)| {
            let continues_own = own.is_empty || offer.first <= own.next;
            let reaches_computable = offer.next >= self.computable;
            continues_own && reaches_computable
        });
        usable.min_by_key(|(node, offer)| {
            // Among equals, prefer the leader, because a standby may have diverged without knowing it yet.
            let is_standby = leader != Some(node.as_str());
            (offer.first, is_standby)
        })
    }

    /// Decides how to go on if no server has offered usable outputs.
    fn without_source(&self, own: OwnOutputs, is_anyone_silent: bool, leads: bool) -> Filled {
        let is_leader_that_computes_all = leads && self.computable == 0;
        if is_anyone_silent && !is_leader_that_computes_all {
            // A silent voter may have the only copy.
            Filled::Waiting
        } else if own.is_empty && self.has_hole(own) {
            // Give up the older outputs, and begin with the first one that this replica can compute.
            Filled::BeginAt(self.computable)
        } else {
            // There is nothing more to copy, so the service starts with the outputs that it has.
            Filled::Done
        }
    }
}

impl Cluster {
    /// Whether another server has all outputs of the local stream `outputs`, and earlier ones too.
    pub(super) fn has_older_outputs(&self, service: &str, outputs: &Stream) -> Result<bool, BoxError> {
        let first = outputs.first_sequence()?;
        let next = outputs.committed();
        let is_longer = |(_, offer): &(String, Offer)| offer.first < first && offer.next >= next;
        let lacks_beginning = first > 0;
        Ok(lacks_beginning && self.offers(service).iter().any(is_longer))
    }

    /// Whether another server has outputs that this one could copy.
    pub(super) fn has_other_outputs(&self, service: &str) -> bool {
        !self.offers(service).is_empty()
    }

    /// Returns the offers of the other voters that respond, each with the name of its server. An offer says
    /// which outputs that server could send.
    fn offers(&self, service: &str) -> Vec<(String, Offer)> {
        let waits_for_old_releases = false;
        self.survey(service, waits_for_old_releases).offers
    }

    /// Asks the other voters which outputs they have. A server that runs an earlier release has outputs, but
    /// can't send them. It counts as silent if `waits_for_old_releases` is true, and is ignored otherwise.
    fn survey(&self, service: &str, waits_for_old_releases: bool) -> Survey {
        let Some(details) = self.details(service) else {
            // This server has no running replica of the service's log, so it doesn't know whom to ask.
            return Survey { offers: Vec::new(), is_anyone_silent: true };
        };
        // A replica that has just joined doesn't know the voters yet.
        let are_voters_unknown = self.is_raft() && details.voters.is_empty();
        let mut survey = Survey { offers: Vec::new(), is_anyone_silent: are_voters_unknown };
        for node in details.voters.into_iter().filter(|node| node != self.node()) {
            match self.ask(&node, &Request { service, wanted: None }, OFFER_TIMEOUT) {
                Some(Response::Outputs(offer)) => survey.offers.push((node, offer)),
                Some(Response::Nothing) => {}
                // `ask` also returns `Later` if the server doesn't respond.
                Some(Response::Later) => survey.is_anyone_silent = true,
                // The server runs an earlier release.
                None => survey.is_anyone_silent |= waits_for_old_releases,
            }
        }
        survey
    }

    /// Fetches a batch of outputs that begins at `from` from the server `node`, in as many parts as it needs.
    /// Returns `None` if the server doesn't send such a batch now.
    fn fetch(&self, node: &str, service: &str, from: Sequence) -> Option<Fetched> {
        let mut bytes = Vec::new();
        let source_end = loop {
            let request = Request { service, wanted: Some((from, bytes.len())) };
            let Response::Outputs(offer) = self.ask(node, &request, COPY_TIMEOUT)? else { return None };
            bytes.extend(offer.part);
            if offer.is_last_part {
                break offer.next;
            }
        };
        // The joined parts are the list that `encode_first_outputs` has made.
        let (first, events): (Sequence, Vec<&[u8]>) = postcard::from_bytes(&bytes).ok()?;
        if first != from {
            return None;
        }
        let mut batch = Batch::default();
        batch.begin(first);
        for event in events {
            batch.push(event);
        }
        Some(Fetched { batch, source_end })
    }

    /// Sends a request to a server. A missing or undecodable response counts as [`Response::Later`]. Returns
    /// `None` if the server runs an earlier release, whose response begins with another byte than `BACKFILL`.
    fn ask(&self, node: &str, request: &Request<'_>, timeout: Duration) -> Option<Response> {
        let result = self.backend().request(node, wire::message(wire::BACKFILL, request), timeout);
        let Ok(Some(bytes)) = result else { return Some(Response::Later) };
        let [wire::BACKFILL, response @ ..] = bytes.as_slice() else { return None };
        Some(postcard::from_bytes(response).unwrap_or(Response::Later))
    }

    /// Responds to another server's request, which is given without its first byte.
    pub(in crate::cluster) fn share_outputs(&self, request: &[u8]) -> Vec<u8> {
        let response = match postcard::from_bytes::<Request<'_>>(request) {
            Ok(request) => self.offer(&request).unwrap_or(Response::Later),
            Err(_) => Response::Nothing,
        };
        wire::message(wire::BACKFILL, &response)
    }

    /// Returns the response to another server's request: which outputs this server has, and the requested
    /// part of them. `Response::Nothing` means that this server has no outputs that should be copied, and
    /// `None` that the other server should ask again later.
    fn offer(&self, request: &Request<'_>) -> Option<Response> {
        let state = self.pipelines.kinds().services.get(request.service).map(|it| it.replica.outputs());
        match state {
            Some(OutputsState::Complete) => {}
            Some(OutputsState::Unchecked) => return None,
            Some(OutputsState::Copying | OutputsState::Wrong) | None => return Some(Response::Nothing),
        }
        let hosted = self.pipelines.get(&outputs_name(request.service))?;
        let outputs = hosted.pipeline.stream();
        if is_outdated(&self.pipelines.stream_directory(request.service), outputs.directory()).ok()? {
            // An operator has accepted a divergence, which made another replica's outputs the right ones.
            // This server hasn't replaced its own outputs yet.
            return Some(Response::Nothing);
        }
        let first = outputs.first_sequence().ok()?;
        let next = outputs.committed();
        let (part, is_last_part) = match request.wanted {
            Some((from, offset)) => self.read_part(outputs, from..next, offset)?,
            // The other server asks only which outputs there are.
            None => (Vec::new(), true),
        };
        Some(Response::Outputs(Offer { first, next, part, is_last_part }))
    }

    /// Encodes the first few `wanted` outputs as a list. Returns the part of that list that begins at the
    /// byte `offset`, and whether it is the last part.
    fn read_part(&self, outputs: &Stream, wanted: Range<Sequence>, offset: usize) -> Option<(Vec<u8>, bool)> {
        let part_bytes = MAX_PART_BYTES.min(self.backend().max_request_bytes() / 2);
        // Each request encodes the list anew. A list of several outputs could grow between two requests, and
        // its parts would then not fit together. So such a list is kept small enough for one part. Only a
        // list with a single large output is ever split, and that list can't change.
        let max_bytes_of_several_outputs = part_bytes / 2;
        let list = encode_first_outputs(outputs, wanted, max_bytes_of_several_outputs)?;
        let rest = list.get(offset..)?;
        let is_last_part = rest.len() <= part_bytes;
        let part = if is_last_part { rest } else { &rest[..part_bytes] };
        Some((part.to_vec(), is_last_part))
    }
}

/// Encodes the first `wanted` outputs as a list, preceded by the sequence of the first. It takes outputs up
/// to `max_bytes`, or a single larger one. Returns `None` if they can't be read.
fn encode_first_outputs(outputs: &Stream, wanted: Range<Sequence>, max_bytes: usize) -> Option<Vec<u8>> {
    let mut batch = Batch::default();
    Mirror::new(outputs).read(wanted, &mut batch, max_bytes).ok()?;
    let events: Vec<_> = (batch.first()..batch.end()).filter_map(|it| batch.get(it)).collect();
    Some(wire::encode(&(batch.first(), events)))
}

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
//! encoded with `postcard`.

use std::ops::Range;
use std::time::Duration;

use disruptor_engine::replica::{Batch, Mirror, Replica};
use disruptor_engine::{Sequence, Stream};
use disruptor_service::{first_output, first_output_for};
use serde::{Deserialize, Serialize};

use super::Result;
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
pub(super) enum BackfillStep {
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
    /// The first output that this replica can compute from its log. It is 0 unless the replay must begin at a
    /// snapshot, as after retention or a reshard.
    first_computable: Sequence,
    source: Option<String>,
}

impl Backfill {
    /// Prepares to copy from another server the outputs that precede the newest snapshot of `log`. Returns
    /// `None` if there are no such outputs: the service then computes all its outputs from `log`.
    pub(super) fn new(log: &Stream) -> Result<Option<Self>> {
        let has_older_outputs = first_output_after_newest_snapshot(log)? > 0;
        let first_computable = first_output(log)?;
        Ok(has_older_outputs.then_some(Self { first_computable, source: None }))
    }

    /// Copies one batch from the source, or chooses a source if there is none.
    pub(super) fn step(
        &mut self,
        cluster: &Cluster,
        service: &str,
        outputs: &Stream,
        leads: bool,
    ) -> Result<BackfillStep> {
        match self.source.take() {
            Some(source) => self.copy_batch(cluster, service, outputs, source),
            None => self.choose_source(cluster, service, outputs, leads),
        }
    }

    /// Fetches the next outputs from the server `source`, and appends them to `outputs`.
    fn copy_batch(
        &mut self,
        cluster: &Cluster,
        service: &str,
        outputs: &Stream,
        source: String,
    ) -> Result<BackfillStep> {
        let next = outputs.next_sequence();
        let Some(Fetched { batch, source_end }) = cluster.fetch_batch(&source, service, next) else {
            tracing::debug!(service, source, next, "the source of the outputs has failed");
            return Ok(BackfillStep::Waiting);
        };
        if batch.end() > next {
            // A `Replica` appends events in their stored form. `wait` returns once they are on the disk.
            let mut replica = Replica::new(outputs)?;
            replica.append(&batch)?;
            replica.wait(batch.end())?;
        }
        // `step` has taken the source out of `self.source`. Put it back only after a success, so that a
        // failure makes the next step choose a source again.
        self.source = Some(source);
        Ok(if batch.end() >= source_end { BackfillStep::Done } else { BackfillStep::More })
    }

    /// Asks the other voters which outputs they have, and picks the server to copy from, if there is one.
    fn choose_source(
        &mut self,
        cluster: &Cluster,
        service: &str,
        outputs: &Stream,
        leads: bool,
    ) -> Result<BackfillStep> {
        let next = outputs.next_sequence();
        let own = OwnOutputs { next, is_empty: outputs.first_sequence()? == next };
        let survey = cluster.survey(service);
        let leader = cluster.status(service).and_then(|status| status.leader);
        let step = match self.best_offer(survey.offers, own, leader.as_deref()) {
            // `outputs` is empty and would begin at `next`, but the offer begins at another sequence. A
            // stream's first sequence is fixed, so the caller must create `outputs` again.
            Some((_, offer)) if own.is_empty && offer.first != next => BackfillStep::BeginAt(offer.first),
            Some((node, _)) => {
                self.source = Some(node);
                BackfillStep::More
            }
            None => self.without_source(own, survey.is_anyone_silent, leads),
        };
        let begins_elsewhere = matches!(step, BackfillStep::BeginAt(_));
        assert!(own.is_empty || !begins_elsewhere, "only empty outputs begin elsewhere");
        let source = self.source.as_deref();
        tracing::debug!(service, next, source, filled = ?step, "looked for a source of outputs");
        Ok(step)
    }

    /// Whether outputs are missing between this replica's own, and the first one that it can compute.
    fn has_hole(&self, own: OwnOutputs) -> bool {
        own.next < self.first_computable
    }

    /// Returns the usable offer whose outputs begin earliest, with its server's name.
    fn best_offer(
        &self,
        offers: Vec<(String, Offer)>,
        own: OwnOutputs,
        leader: Option<&str>,
    ) -> Option<(String, Offer)> {
        // An offer is usable if it leaves no gap, neither after this replica's `own` outputs, nor before the
        // first output that this replica can compute.
        let usable = offers.into_iter().filter(|(_, offer)| {
            let continues_own = own.is_empty || offer.first <= own.next;
            let reaches_computable = offer.next >= self.first_computable;
            continues_own && reaches_computable
        });
        usable.min_by_key(|(node, offer)| {
            // Among equals, prefer the leader, because a standby may have diverged without knowing it yet.
            let is_standby = leader != Some(node.as_str());
            (offer.first, is_standby)
        })
    }

    /// Decides how to go on if no server has offered usable outputs. `is_anyone_silent` is true if a voter
    /// hasn't said which outputs it has. `leads` is true if this server is the service's leader.
    fn without_source(&self, own: OwnOutputs, is_anyone_silent: bool, leads: bool) -> BackfillStep {
        let can_compute_all_outputs = self.first_computable == 0;
        let may_skip_silent_voters = leads && can_compute_all_outputs;
        if is_anyone_silent && !may_skip_silent_voters {
            // A silent voter may have the only copy of the older outputs.
            BackfillStep::Waiting
        } else if own.is_empty && self.has_hole(own) {
            // Give up the older outputs, and begin with the first one that this replica can compute.
            BackfillStep::BeginAt(self.first_computable)
        } else {
            // There is nothing more to copy, so the service starts with the outputs that it has.
            BackfillStep::Done
        }
    }
}

/// Returns the sequence of the first output after the newest usable snapshot. Without such a snapshot,
/// returns the sequence of the first output that the service can compute from `log`.
fn first_output_after_newest_snapshot(log: &Stream) -> Result<Sequence> {
    // `first_output_for` picks the newest snapshot before a given output. `MAX` allows any snapshot.
    Ok(first_output_for(log, Sequence::MAX)?)
}

impl Cluster {
    /// Whether another server's outputs begin earlier than this server's `outputs`, and end no earlier.
    pub(super) fn peer_has_older_outputs(&self, service: &str, outputs: &Stream) -> Result<bool> {
        let first = outputs.first_sequence()?;
        let next = outputs.committed();
        if first <= 0 {
            // No output precedes these.
            return Ok(false);
        }
        let offers = self.collect_offers(service);
        Ok(offers.iter().any(|(_node, offer)| offer.first < first && offer.next >= next))
    }

    /// Whether another server has outputs that this one could copy.
    pub(super) fn peer_offers_outputs(&self, service: &str) -> bool {
        !self.collect_offers(service).is_empty()
    }

    /// Asks the other voters which outputs they could send, and returns each offer with its server's name.
    fn collect_offers(&self, service: &str) -> Vec<(String, Offer)> {
        self.survey(service).offers
    }

    /// Asks the other voters which outputs they have. Returns their offers, and whether any voter is
    /// *silent*: it may have outputs, but can't say so now.
    fn survey(&self, service: &str) -> Survey {
        let Some(details) = self.details(service) else {
            // This server has no running replica of the service's log, so it doesn't know whom to ask.
            return Survey { offers: Vec::new(), is_anyone_silent: true };
        };
        // A replica that has just joined doesn't know the voters yet.
        let are_voters_unknown = details.voters.is_empty();
        let mut survey = Survey { offers: Vec::new(), is_anyone_silent: are_voters_unknown };
        for node in details.voters.into_iter().filter(|node| node != self.node()) {
            match self.ask(&node, &Request { service, wanted: None }, OFFER_TIMEOUT) {
                Response::Outputs(offer) => survey.offers.push((node, offer)),
                Response::Nothing => {}
                Response::Later => survey.is_anyone_silent = true,
            }
        }
        survey
    }

    /// Asks the server `node` for a batch of outputs that begins at the sequence `from`. A large batch
    /// arrives in parts, one for each request. Returns `None` if the server doesn't send the batch now.
    fn fetch_batch(&self, node: &str, service: &str, from: Sequence) -> Option<Fetched> {
        let mut bytes = Vec::new();
        let source_end = loop {
            let byte_offset = bytes.len();
            let request = Request { service, wanted: Some((from, byte_offset)) };
            let Response::Outputs(offer) = self.ask(node, &request, COPY_TIMEOUT) else { return None };
            bytes.extend(offer.part);
            if offer.is_last_part {
                break offer.next;
            }
        };
        // The other server has encoded `bytes` with `encode_first_outputs`.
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

    /// Sends a request to a server. A missing or undecodable response counts as [`Response::Later`].
    fn ask(&self, node: &str, request: &Request<'_>, timeout: Duration) -> Response {
        let result = self.raft.request(node, wire::message(wire::BACKFILL, request), timeout);
        let bytes = result.ok().flatten().unwrap_or_default();
        let [wire::BACKFILL, response @ ..] = bytes.as_slice() else { return Response::Later };
        postcard::from_bytes(response).unwrap_or(Response::Later)
    }

    /// Responds to another server's request, which is given without its first byte.
    pub(in crate::cluster) fn respond_to_backfill(&self, request: &[u8]) -> Vec<u8> {
        let response = match postcard::from_bytes::<Request<'_>>(request) {
            Ok(request) => self.offer_outputs(&request),
            Err(_) => Response::Nothing,
        };
        wire::message(wire::BACKFILL, &response)
    }

    /// Tells another server which outputs this server has, and sends the part that it has requested.
    fn offer_outputs(&self, request: &Request<'_>) -> Response {
        let state = self.pipelines.kinds().services.get(request.service).map(|host| host.replica.outputs());
        match state {
            Some(OutputsState::Complete) => self.offer_complete_outputs(request).unwrap_or(Response::Later),
            Some(OutputsState::Unchecked) => Response::Later,
            Some(OutputsState::Copying | OutputsState::Wrong) | None => Response::Nothing,
        }
    }

    /// Responds to another server's request for outputs. The caller has checked that this server's outputs
    /// are complete. Returns `None` if the outputs aren't open, or can't be read.
    fn offer_complete_outputs(&self, request: &Request<'_>) -> Option<Response> {
        let hosted = self.pipelines.get(&outputs_name(request.service))?;
        let outputs = hosted.pipeline.stream();
        let log_directory = self.pipelines.stream_directory(request.service);
        if is_outdated(&log_directory, outputs.directory()).ok()? {
            // The replicas have computed different outputs, and an operator has chosen those of another
            // replica. This server hasn't replaced its own outputs yet.
            return Some(Response::Nothing);
        }
        let first = outputs.first_sequence().ok()?;
        let next = outputs.committed();
        let Some((from, byte_offset)) = request.wanted else {
            // The other server asks only which outputs there are.
            return Some(Response::Outputs(Offer { first, next, part: Vec::new(), is_last_part: true }));
        };
        let (part, is_last_part) = self.read_part(outputs, from..next, byte_offset)?;
        Some(Response::Outputs(Offer { first, next, part, is_last_part }))
    }

    /// Encodes the first few `wanted` outputs, and returns the part of the encoding that begins at the byte
    /// `offset` and fits in one response. The second result is true if this is the last part.
    fn read_part(&self, outputs: &Stream, wanted: Range<Sequence>, offset: usize) -> Option<(Vec<u8>, bool)> {
        let part_bytes = MAX_PART_BYTES.min(wire::MAX_BYTES / 2);
        // Each part is fetched by its own request, and each request encodes the outputs again. New outputs
        // can arrive between two requests, and the parts of a list wouldn't match then. So a list of several
        // outputs must fit in one part. Only a single large output is ever split, and it can't change.
        let max_bytes_of_several_outputs = part_bytes / 2;
        let encoded = encode_first_outputs(outputs, wanted, max_bytes_of_several_outputs)?;
        let rest = encoded.get(offset..)?;
        let is_last_part = rest.len() <= part_bytes;
        let part = if is_last_part { rest } else { &rest[..part_bytes] };
        Some((part.to_vec(), is_last_part))
    }
}

/// Reads outputs from the start of the range `wanted`, and encodes them as `(first sequence, outputs)`. It
/// reads as many as fit in `max_bytes`, or a single larger output. Returns `None` if they can't be read.
fn encode_first_outputs(outputs: &Stream, wanted: Range<Sequence>, max_bytes: usize) -> Option<Vec<u8>> {
    let mut batch = Batch::default();
    Mirror::new(outputs).read(wanted, &mut batch, max_bytes).ok()?;
    let events: Vec<_> = (batch.first()..batch.end()).filter_map(|it| batch.get(it)).collect();
    Some(wire::encode(&(batch.first(), events)))
}

//! Copies a service's older outputs from another server.
//!
//! A new replica starts from a snapshot, and so computes only the outputs after that snapshot. It must have
//! the earlier ones too, because it may outlive every server that has them.
//!
//! A request is [`FORMAT`] and a [`Request`], and a response is [`FORMAT`] and a [`Response`], both encoded
//! with `postcard`. Earlier releases respond with an error that begins with another byte.

use std::time::Duration;

use disruptor_engine::replica::{Batch, Mirror, Replica};
use disruptor_engine::{BoxError, Sequence, Stream};
use disruptor_service::{first_output, first_output_for};
use serde::{Deserialize, Serialize};

use super::acceptance::is_outdated;
use crate::cluster::Cluster;
use crate::cluster::relay::encode;
use crate::services::{OutputsState, outputs_name};

/// The first byte of a message. It differs from that of the relay's requests, which share the subject.
pub(in crate::cluster) const FORMAT: u8 = 2;

/// How long to wait for a server to say which outputs it has, and for it to send some.
const OFFER_TIMEOUT: Duration = Duration::from_millis(500);
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of the outputs in one response.
const MAX_PART_BYTES: usize = 256 << 10;

#[derive(Serialize, Deserialize)]
struct Request<'a> {
    service: &'a str,
    /// The first output to send, and the offset in the encoded list of outputs. Only a single large output
    /// needs more than one part.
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

#[derive(Serialize, Deserialize)]
struct Offer {
    /// The sequence of the server's first output, and that after its last.
    first: Sequence,
    next: Sequence,
    /// A part of the encoded list of the wanted outputs, in their stored format.
    part: Vec<u8>,
    is_last_part: bool,
}

/// The result of a step.
pub(in crate::cluster) enum Filled {
    /// The service can compute all further outputs.
    Done,
    More,
    /// No server sends the outputs now, but one that is down or starting may have them.
    Waiting,
    /// The empty stream must be created again, with this first sequence.
    BeginAt(Sequence),
}

/// The copying of outputs into a stream that was empty.
pub(in crate::cluster) struct Backfill {
    /// The first output that this replica can compute from its log.
    computable: Sequence,
    source: Option<String>,
}

impl Backfill {
    /// Returns `None` if the service has to replay all its outputs anyway.
    pub(in crate::cluster) fn new(log: &Stream) -> Result<Option<Self>, BoxError> {
        let has_snapshot = first_output_for(log, Sequence::MAX)? > 0;
        Ok(has_snapshot.then_some(Self { computable: first_output(log)?, source: None }))
    }

    pub(in crate::cluster) fn step(
        &mut self,
        cluster: &Cluster,
        service: &str,
        outputs: &Stream,
        leads: bool,
    ) -> Result<Filled, BoxError> {
        let next = outputs.next_sequence();
        if let Some(source) = self.source.take() {
            let Some((batch, end)) = cluster.fetch(&source, service, next) else {
                return Ok(Filled::Waiting);
            };
            if batch.end() > next {
                let mut replica = Replica::new(outputs)?;
                replica.append(&batch)?;
                replica.wait(batch.end())?;
            }
            self.source = Some(source);
            return Ok(if batch.end() >= end { Filled::Done } else { Filled::More });
        }
        let is_empty = outputs.first_sequence()? == next;
        let (mut offers, is_anyone_silent) = cluster.offers(service, self.computable > next);
        offers.retain(|(_, it)| it.next >= self.computable && (is_empty || it.first <= next));
        // Prefer the leader, because a standby may have diverged without knowing it yet.
        let leader = cluster.status(service).and_then(|status| status.leader);
        let best = offers.into_iter().min_by_key(|(node, it)| (it.first, Some(node) != leader.as_ref()));
        Ok(match best {
            Some((_, offer)) if is_empty && offer.first != next => Filled::BeginAt(offer.first),
            Some((node, _)) => {
                self.source = Some(node);
                Filled::More
            }
            None if is_anyone_silent && !(leads && self.computable == 0) => Filled::Waiting,
            None if is_empty && self.computable > next => Filled::BeginAt(self.computable),
            None => Filled::Done,
        })
    }
}

impl Cluster {
    /// Whether another server has all these outputs, and earlier ones too.
    pub(in crate::cluster) fn has_older_outputs(
        &self,
        service: &str,
        outputs: &Stream,
    ) -> Result<bool, BoxError> {
        let (first, next) = (outputs.first_sequence()?, outputs.committed());
        Ok(first > 0
            && self.offers(service, false).0.iter().any(|(_, it)| it.first < first && it.next >= next))
    }

    pub(in crate::cluster) fn has_other_outputs(&self, service: &str) -> bool {
        !self.offers(service, false).0.is_empty()
    }

    /// Asks the other voters which outputs they have. Also returns whether one of them can't tell now.
    /// With `needs_all`, that includes a server of an earlier release, which has outputs but can't send them.
    fn offers(&self, service: &str, needs_all: bool) -> (Vec<(String, Offer)>, bool) {
        let Some(details) = self.details(service) else { return (Vec::new(), true) };
        // A replica that has just joined doesn't know the voters yet.
        let (mut offers, mut is_anyone_silent) = (Vec::new(), self.is_raft() && details.voters.is_empty());
        for node in details.voters.into_iter().filter(|node| node != self.node()) {
            match self.ask(&node, &Request { service, wanted: None }, OFFER_TIMEOUT) {
                None => is_anyone_silent |= needs_all,
                Some(Response::Later) => is_anyone_silent = true,
                Some(Response::Nothing) => {}
                Some(Response::Outputs(offer)) => offers.push((node, offer)),
            }
        }
        (offers, is_anyone_silent)
    }

    /// Returns some of a server's outputs from `from` on, and the sequence after its last output.
    fn fetch(&self, node: &str, service: &str, from: Sequence) -> Option<(Batch, Sequence)> {
        let mut bytes = Vec::new();
        loop {
            let request = Request { service, wanted: Some((from, bytes.len())) };
            let Response::Outputs(offer) = self.ask(node, &request, COPY_TIMEOUT)? else { return None };
            bytes.extend(offer.part);
            if offer.is_last_part {
                let (first, events): (Sequence, Vec<&[u8]>) = postcard::from_bytes(&bytes).ok()?;
                let mut batch = Batch::default();
                batch.begin(first);
                events.into_iter().for_each(|event| batch.push(event));
                return (first == from).then_some((batch, offer.next));
            }
        }
    }

    /// Returns `None` if the server runs an earlier release.
    fn ask(&self, node: &str, request: &Request<'_>, timeout: Duration) -> Option<Response> {
        match self.backend().request(node, encode(request, vec![FORMAT]), timeout).ok().flatten().as_deref() {
            Some([FORMAT, response @ ..]) => Some(postcard::from_bytes(response).unwrap_or(Response::Later)),
            Some(_) => None,
            None => Some(Response::Later),
        }
    }

    /// Responds to another server's request, which is given without its format byte.
    pub(in crate::cluster) fn share_outputs(&self, request: &[u8]) -> Vec<u8> {
        let response = postcard::from_bytes(request).map_or(Some(Response::Nothing), |it| self.offer(&it));
        encode(&response.unwrap_or(Response::Later), vec![FORMAT])
    }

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
            return Some(Response::Nothing);
        }
        let (first, next) = (outputs.first_sequence().ok()?, outputs.committed());
        let mut offer = Offer { first, next, part: Vec::new(), is_last_part: true };
        if let Some((from, offset)) = request.wanted {
            // A list of several outputs fills only half a part, so it is never split. A list that is split
            // has one output, and is therefore the same for each part.
            let (size, mut batch) =
                (MAX_PART_BYTES.min(self.backend().max_request_bytes() / 2), Batch::default());
            Mirror::new(outputs).read(from..next, &mut batch, size / 2).ok()?;
            let events: Vec<_> = (batch.first()..batch.end()).filter_map(|it| batch.get(it)).collect();
            let list = encode(&(batch.first(), events), Vec::new());
            let rest = list.get(offset..)?;
            (offer.part, offer.is_last_part) = (rest[..rest.len().min(size)].to_vec(), rest.len() <= size);
        }
        Some(Response::Outputs(offer))
    }
}

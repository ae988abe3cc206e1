//! Repairs a damaged replica on NATS while another server leads.
//!
//! A gap in the journal is filled with the leader's events. For any other damage, the replica is moved aside
//! and fetched again.

use std::io;
use std::time::Duration;

use disruptor_engine::replica::Batch;
use disruptor_engine::{ConsumeError, Damage, Sequence, Stream};
use tokio::time::Instant;

use super::Readiness;
use super::checkpoint::NatsCheckpoint;
use super::node::Node;
use super::record::{Record, fill};
use super::room::serving_term;
use super::rpc::Ask;
use super::snapshot::download;
use crate::Error;
use crate::repair::{self, Part};

/// A replica that opens despite its damage keeps working for this long between two attempts.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Healing {
    stream: Option<Stream>,
    /// What was found while the stream was last open, or what kept it from opening.
    damage: Option<Damage>,
    opens: bool,
    attempted: Option<Instant>,
    /// Why the last attempt has failed, as it was logged.
    failure: Option<String>,
}

impl Healing {
    /// Notes what has kept the stream from being truncated or opened.
    pub(super) fn fail(&mut self, error: &Error) {
        if let Error::Stream(error) | Error::Read(ConsumeError::Stream(error)) = error {
            (self.damage, self.opens) = (error.damage(), false);
        }
    }

    pub(super) fn watch(&mut self, stream: &Stream) {
        self.damage.take().filter(|_| self.opens).into_iter().for_each(|it| stream.report_damage(it));
        (self.stream, self.opens) = (Some(stream.clone()), true);
    }

    pub(super) fn release(&mut self) {
        self.damage = self.damage();
        self.stream = None;
    }

    pub(super) fn damage(&self) -> Option<Damage> {
        let damage = self.stream.as_ref().map_or_else(|| self.damage.clone(), Stream::damage);
        // A new leader sends all states again.
        damage.filter(|damage| !damage.may_be_torn)
    }
}

impl Node {
    pub(super) fn readiness(&self) -> Readiness {
        match (self.host.readiness(), self.healing.damage()) {
            (Readiness::Ready, Some(damage)) => Readiness::NotReady(damage.message),
            (readiness, _) => readiness,
        }
    }

    /// Whether a standby should close its stream, so that it can be repaired.
    pub(super) fn should_heal(&self) -> bool {
        self.healing.attempted.is_none_or(|at| at.elapsed() >= ATTEMPT_INTERVAL)
            && self.healing.damage().is_some()
    }

    /// Repairs the closed stream. Returns true if it has emptied the stream instead, to fetch it again.
    pub(super) async fn heal(&mut self) -> Result<bool, Error> {
        let (damage, checkpoint) = (self.healing.damage(), NatsCheckpoint::find_damaged(self.directory()));
        let Some(path) = checkpoint.clone().or(damage.as_ref().map(|it| it.path.clone())) else {
            return Ok(false);
        };
        self.healing.attempted = Some(Instant::now());
        let Ok(Some(term)) = serving_term(&self.rpc, 2 * self.lease()).await else { return Ok(false) };
        let is_patched = match damage.filter(|_| checkpoint.is_none()) {
            // The leader may be damaged in the same place, or have lost its term.
            Some(damage) => match self.patch(&damage, term).await {
                Ok(is_patched) => is_patched,
                Err(error) => {
                    self.log_failed_repair(format!("{} can't be repaired yet: {error}", path.display()));
                    return Ok(false);
                }
            },
            None => self.set_aside("its checkpoint is damaged").map(|()| false)?,
        };
        let is_emptied = !is_patched && checkpoint.is_none();
        if is_emptied {
            // This costs the vote. If it fails, the next attempt checks again that a leader serves.
            self.reset(0)?;
        }
        let cure = if is_patched { "has got the lost events from the leader" } else { "is fetched again" };
        let repair = format!("{} was damaged, so this replica {cure}", path.display());
        self.host.log(&repair);
        self.status_publisher.details.send_modify(|details| details.add_repair(&repair));
        self.healing.damage = None;
        self.healing.failure = None;
        Ok(is_emptied)
    }

    fn log_failed_repair(&mut self, failure: String) {
        if self.healing.failure.as_ref() != Some(&failure) {
            self.host.log(&failure);
            self.healing.failure = Some(failure);
        }
    }

    /// Returns false if the leader's events can't repair the damage.
    async fn patch(&mut self, damage: &Damage, term: u64) -> io::Result<bool> {
        let journal = self.directory().join("journal");
        if Part::of(self.directory(), damage) != Part::Events {
            return Ok(false);
        }
        let gap = match repair::find_gap(&journal, damage) {
            Ok(Some(gap)) => gap,
            // The disk has failed only for a while.
            Ok(None) => return Ok(self.healing.opens),
            Err(_) => return Ok(false),
        };
        // Each event includes its time, so the event after the gap shows whether the history is the same.
        let lost = gap.events();
        let own = repair::salvage_events(&journal, lost.end)?;
        let theirs = self.fetch_events(term, lost.end, lost.end + 1).await?;
        if own.get(lost.end).is_none() || own.get(lost.end) != theirs.get(lost.end) {
            return Ok(false);
        }
        let mut patch = repair::begin_patch(&journal, gap)?;
        while patch.next_sequence() < lost.end {
            let batch = self.fetch_events(term, patch.next_sequence(), lost.end).await?;
            if batch.first() > patch.next_sequence() {
                return Ok(false);
            }
            repair::add_events(&mut patch, &batch, lost.end)?;
        }
        patch.finish().map(|()| true).map_err(io::Error::other)
    }

    async fn fetch_events(&mut self, term: u64, from: Sequence, to: Sequence) -> io::Result<Batch> {
        let response = download(&self.rpc, &Ask::Stored { term, from, to }).await;
        let Some(Ok(Record::Events { first, lengths, bytes })) = response.map(|it| Record::decode(&it))
        else {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("the leader hasn't sent event {from}"),
            ));
        };
        let mut batch = Batch::default();
        fill(&mut batch, first, &lengths, &bytes, first);
        Ok(batch)
    }
}

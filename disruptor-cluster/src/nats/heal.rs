//! Repairs a damaged replica on NATS.
//!
//! | damage | cure | it needs |
//! |---|---|---|
//! | a gap in the journal | it is filled | any replica with the same history |
//! | a consumer, or the dead letters | they are moved aside, and fetched again | a leader |
//! | anything else | the whole replica is moved aside, and fetched again | a leader that can send all its events |

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use disruptor_engine::replica::Batch;
use disruptor_engine::{ConsumeError, Damage, Sequence, Stream, files};
use tokio::time::Instant;

use super::node::Node;
use super::record::{Record, fill};
use super::room::serving_term;
use super::rpc::{Ask, Rpc, TermBeat};
use super::salvage;
use super::snapshot::download;
use crate::Error;
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::repair::{self, Part};
use crate::replication::{REPLICATE, Readiness, move_aside};

/// A replica that opens despite its damage keeps working for this long between two attempts.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(3);

/// A leader without a successor interrupts its clients for an attempt, so it waits longer between two.
const LEADER_ATTEMPT_INTERVAL: Duration = Duration::from_secs(60);

enum Cure {
    /// The journal's gap is filled.
    Patched,
    /// This directory of the stream is to be fetched again.
    Replace(PathBuf),
    Refetch,
}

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

pub(super) fn damage_of(error: &Error) -> Option<Damage> {
    match error {
        Error::Stream(error) | Error::Read(ConsumeError::Stream(error)) => error.damage(),
        _ => None,
    }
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

    pub(super) fn is_due_on_leader(&self) -> bool {
        self.attempted.is_none_or(|at| at.elapsed() >= LEADER_ATTEMPT_INTERVAL)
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
        let damaged_checkpoint = NatsCheckpoint::find_damaged(self.directory());
        let damage = self.healing.damage().filter(|_| damaged_checkpoint.is_none());
        let Some(path) = damaged_checkpoint.or(damage.as_ref().map(|it| it.path.clone())) else {
            return Ok(false);
        };
        self.healing.attempted = Some(Instant::now());
        let cure = match self.find_cure(damage.as_ref()).await {
            Ok(cure) => cure,
            Err(error) => {
                self.log_failed_repair(format!("{} can't be repaired yet: {error}", path.display()));
                return Ok(false);
            }
        };
        // If one of these fails, the next attempt checks again that a leader serves.
        let done = match &cure {
            Cure::Patched => "has got the lost events again",
            Cure::Replace(part) => {
                self.give_up_part(part)?;
                "keeps its events, and fetches the rest again"
            }
            Cure::Refetch if damage.is_some() => self.reset(0).map(|()| "is fetched again")?,
            Cure::Refetch => self.set_aside("its checkpoint is damaged").map(|()| "is fetched again")?,
        };
        let repair = format!("{} was damaged, so this replica {done}", path.display());
        self.host.log(&repair);
        self.status_publisher.details.send_modify(|details| details.add_repair(&repair));
        self.healing.damage = None;
        self.healing.failure = None;
        Ok(matches!(cure, Cure::Refetch) && damage.is_some())
    }

    /// Fills a gap if it can, and otherwise returns what the replica may give up. Without `damage`, the
    /// checkpoint is damaged.
    async fn find_cure(&self, damage: Option<&Damage>) -> io::Result<Cure> {
        let part = damage.map(|damage| Part::of(self.directory(), damage));
        let leader = serving_term(&self.rpc, 2 * self.lease()).await.ok().flatten();
        if let Some(damage) = damage.filter(|_| part == Some(Part::Events))
            && self.patch(damage, leader).await?
        {
            return Ok(Cure::Patched);
        }
        let leader = leader.ok_or_else(|| io::Error::other("no leader serves"))?;
        match part {
            // The position of the replication says which events are acknowledged.
            Some(Part::Consumer(name)) if name != REPLICATE => {
                Ok(Cure::Replace(self.directory().join("consumers").join(name)))
            }
            Some(Part::DeadLetters) => Ok(Cure::Replace(self.directory().join("dead"))),
            _ => self.read_all(leader).await.map(|()| Cure::Refetch),
        }
    }

    /// Fails unless the leader can send all its events. It may have damage that it hasn't found yet, and this
    /// replica may have the only other copy.
    async fn read_all(&self, leader: TermBeat) -> io::Result<()> {
        let mut next = 0;
        while next < leader.committed {
            if !self.commands.is_empty() || self.commands.is_closed() {
                return Err(io::Error::other("a command has interrupted the attempt"));
            }
            let batch = fetch_events(&self.rpc, leader.term, next..leader.committed).await;
            next = batch.map(|it| it.end()).filter(|end| *end > next).ok_or_else(|| unsent(next))?;
        }
        Ok(())
    }

    /// Moves a directory of the stream aside. The next join brings it back.
    fn give_up_part(&mut self, part: &Path) -> Result<(), Error> {
        // The vote goes first, because nothing else shows afterwards that the part is missing.
        let Some(mut checkpoint) = NatsCheckpoint::stored(self.directory())? else { return Ok(()) };
        checkpoint.forget_rank();
        checkpoint.needs_snapshot = true;
        checkpoint.dead_letters = 0;
        checkpoint.write(self.directory())?;
        files::remove_witness(part).map_err(|error| self.failed(&error))?;
        if part.exists() {
            move_aside(part).map_err(|error| self.failed(&error))?;
        }
        Ok(())
    }

    fn log_failed_repair(&mut self, failure: String) {
        if self.healing.failure.as_ref() != Some(&failure) {
            self.host.log(&failure);
            self.healing.failure = Some(failure);
        }
    }

    /// Returns false if no other replica's events can repair the damage.
    async fn patch(&self, damage: &Damage, leader: Option<TermBeat>) -> io::Result<bool> {
        let journal = self.directory().join("journal");
        let gap = match repair::find_gap(&journal, damage) {
            Ok(Some(gap)) => gap,
            // The disk has failed only for a while.
            Ok(None) => return Ok(self.healing.opens),
            Err(_) => return Ok(false),
        };
        let (lost, term) = (gap.events(), leader.map_or(0, |it| it.term));
        let after = repair::salvage_events(&journal, lost.end)?;
        let Some(own) = after.get(lost.end) else { return Ok(false) };
        // Each event includes its time, so the event after the gap shows whether the history is the same.
        let is_same_history = async |other: &Rpc| {
            let theirs = fetch_events(other, term, lost.end..lost.end + 1).await?;
            Some(theirs.get(lost.end) == Some(own))
        };
        let mut donors = Vec::new();
        for other in salvage::find_others(&self.rpc, self.own_name()).await {
            if is_same_history(&other).await == Some(true) {
                donors.push(other);
            }
        }
        // A leader of an earlier version responds only as the leader.
        let leader_fits = if leader.is_some() { is_same_history(&self.rpc).await } else { None };
        if leader_fits == Some(true) {
            donors.push(self.rpc.clone());
        }
        let mut patch = repair::begin_patch(&journal, gap)?;
        while patch.next_sequence() < lost.end {
            let next = patch.next_sequence();
            let Some(batch) = fetch_from_any(&donors, term, next..lost.end).await else {
                // Only the leader's word shows that the events won't come. Silence doesn't.
                let has_expired =
                    fetch_events(&self.rpc, term, next..next).await.is_some_and(|it| it.first() > next);
                return if has_expired || leader_fits == Some(false) { Ok(false) } else { Err(unsent(next)) };
            };
            repair::add_events(&mut patch, &batch, lost.end)?;
        }
        patch.finish().map(|()| true).map_err(io::Error::other)
    }
}

fn unsent(sequence: Sequence) -> io::Error {
    io::Error::other(format!("no other server has sent event {sequence}"))
}

/// Returns the first page that begins with the first of these events.
async fn fetch_from_any(donors: &[Rpc], term: u64, events: Range<Sequence>) -> Option<Batch> {
    for donor in donors {
        let batch = fetch_events(donor, term, events.clone()).await;
        if let Some(batch) = batch.filter(|it| it.get(events.start).is_some()) {
            return Some(batch);
        }
    }
    None
}

async fn fetch_events(rpc: &Rpc, term: u64, events: Range<Sequence>) -> Option<Batch> {
    let response = download(rpc, &Ask::Stored { term, from: events.start, to: events.end }).await?;
    let Ok(Record::Events { first, lengths, bytes }) = Record::decode(&response) else { return None };
    let mut batch = Batch::default();
    fill(&mut batch, first, &lengths, &bytes, first);
    Some(batch)
}

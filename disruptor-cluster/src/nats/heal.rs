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

use disruptor_engine::replica::Batch;
use disruptor_engine::{Damage, Sequence, files};
use tokio::time::Instant;

use super::node::Node;
use super::record::{Record, fill};
use super::rpc::{Ask, Rpc, TermBeat};
use super::salvage;
use super::snapshot::download;
use crate::Error;
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::repair::{self, Part};
use crate::replication::{REPLICATE, move_aside};

enum Cure {
    /// The journal's gap is filled.
    Patched,
    /// This directory of the stream is to be fetched again.
    Replace(PathBuf),
    Refetch,
}

impl Node {
    /// Repairs the closed stream, if it is damaged. Returns true if the whole replica was given up and is to
    /// be fetched again, so that a pending truncation or reset is obsolete. A repair that isn't possible yet
    /// is logged, and returns false.
    pub(super) async fn heal(&mut self) -> Result<bool, Error> {
        let (path, stream_damage) = if let Some(path) = NatsCheckpoint::find_damaged(self.directory()) {
            (path, None)
        } else if let Some(damage) = self.healing.damage() {
            (damage.path.clone(), Some(damage))
        } else {
            return Ok(false);
        };
        self.healing.attempted = Some(Instant::now());
        let cure = match self.find_cure(stream_damage.as_ref()).await {
            Ok(cure) => cure,
            Err(error) => {
                self.log_failed_repair(format!("{} can't be repaired yet: {error}", path.display()));
                return Ok(false);
            }
        };
        // If moving files aside fails here, the next attempt checks again that a leader serves.
        let done = match &cure {
            Cure::Patched => "has got the lost events again",
            Cure::Replace(part) => {
                self.give_up_part(part)?;
                "keeps its events, and fetches the rest again"
            }
            Cure::Refetch => {
                if stream_damage.is_some() {
                    self.reset(0)?;
                } else {
                    self.set_aside("its checkpoint is damaged")?;
                }
                "is fetched again"
            }
        };
        let repair = format!("{} was damaged, so this replica {done}", path.display());
        self.host.log(&repair);
        self.status_publisher.details.send_modify(|details| details.add_repair(&repair));
        self.healing.note_repair();
        Ok(matches!(cure, Cure::Refetch))
    }

    /// Fills a gap in the journal if it can. Otherwise returns what to move aside and fetch again: one
    /// directory, or the whole replica. That needs a leader that serves, so it fails without one. `damage` is
    /// `None` if the damaged file is the checkpoint.
    async fn find_cure(&self, damage: Option<&Damage>) -> io::Result<Cure> {
        let part = damage.map(|damage| Part::of(self.directory(), damage));
        let leader = self.rpc.serving_term(2 * self.lease()).await.ok().flatten();
        if let Some(damage) = damage
            && part == Some(Part::Events)
            && self.patch(damage, leader).await?
        {
            return Ok(Cure::Patched);
        }
        let leader = leader.ok_or_else(|| io::Error::other("no leader serves"))?;
        match part {
            // The position of the consumer `REPLICATE` says which events are acknowledged, so that consumer
            // can't be replaced on its own.
            Some(Part::Consumer(name)) if name != REPLICATE => {
                Ok(Cure::Replace(self.directory().join("consumers").join(name)))
            }
            Some(Part::DeadLetters) => Ok(Cure::Replace(self.directory().join("dead"))),
            _ => self.read_all(leader).await.map(|()| Cure::Refetch),
        }
    }

    /// Fetches and discards all of the leader's committed events, and fails if it can't send one. The leader
    /// may have damage that it hasn't found yet, and this replica, which is about to be given up, may have
    /// the only other copy.
    async fn read_all(&self, leader: TermBeat) -> io::Result<()> {
        let mut next = 0;
        while next < leader.committed {
            if !self.commands.is_empty() || self.commands.is_closed() {
                return Err(io::Error::other("a command has interrupted the attempt"));
            }
            let batch = fetch_events(&self.rpc, leader.term, next..leader.committed).await;
            match batch {
                Some(batch) if batch.end() > next => next = batch.end(),
                _ => return Err(unsent(next)),
            }
        }
        Ok(())
    }

    /// Moves a damaged directory of the stream aside. The next catch-up from the leader fetches it again.
    fn give_up_part(&mut self, part: &Path) -> Result<(), Error> {
        // First store that this replica has no say in elections and needs a snapshot. Once the directory is
        // moved, nothing else shows that it is missing.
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

    /// Fills the gap in the journal with events from other replicas. Returns true if the journal is whole
    /// again, and false if the other replicas' events can't repair it. An error means that a later attempt
    /// may succeed.
    async fn patch(&self, damage: &Damage, leader: Option<TermBeat>) -> io::Result<bool> {
        let journal = self.directory().join("journal");
        let gap = match repair::find_gap(&journal, damage) {
            Ok(Some(gap)) => gap,
            // There is no gap, so the disk's failure was temporary. The journal is whole if it opens.
            Ok(None) => return Ok(self.healing.opens),
            Err(_) => return Ok(false),
        };
        let lost = gap.events();
        let term = leader.map_or(0, |it| it.term);
        // Each event includes its time, so the event after the gap shows whether the history is the same.
        let after_gap = repair::salvage_events(&journal, lost.end)?;
        let Some(own_event) = after_gap.get(lost.end) else { return Ok(false) };
        let (donors, leader_differs) = self.find_donors(leader, lost.end, own_event).await;
        let mut patch = repair::begin_patch(&journal, gap)?;
        while patch.next_sequence() < lost.end {
            let next = patch.next_sequence();
            let Some(batch) = fetch_from_any(&donors, term, next..lost.end).await else {
                // Give up only if the leader responds that retention has removed these events, or it has
                // another history. A replica that is silent may still send them later.
                let has_expired =
                    fetch_events(&self.rpc, term, next..next).await.is_some_and(|it| it.first() > next);
                return if has_expired || leader_differs { Ok(false) } else { Err(unsent(next)) };
            };
            repair::add_events(&mut patch, &batch, lost.end)?;
        }
        patch.finish().map_err(io::Error::other)?;
        Ok(true)
    }

    /// Returns the other replicas that have `own_event` at `sequence` too, and whether the leader has
    /// responded without that event.
    async fn find_donors(
        &self,
        leader: Option<TermBeat>,
        sequence: Sequence,
        own_event: &[u8],
    ) -> (Vec<Rpc>, bool) {
        let term = leader.map_or(0, |it| it.term);
        let has_own_event = |theirs: &Batch| theirs.get(sequence) == Some(own_event);
        let mut donors = Vec::new();
        for other in salvage::find_others(&self.rpc, self.own_name()).await {
            let theirs = fetch_events(&other, term, sequence..sequence + 1).await;
            if theirs.as_ref().is_some_and(has_own_event) {
                donors.push(other);
            }
        }
        // A leader of an earlier version responds only as the leader.
        let mut leader_differs = false;
        if leader.is_some()
            && let Some(theirs) = fetch_events(&self.rpc, term, sequence..sequence + 1).await
        {
            if has_own_event(&theirs) {
                donors.push(self.rpc.clone());
            } else {
                leader_differs = true;
            }
        }
        (donors, leader_differs)
    }
}

fn unsent(sequence: Sequence) -> io::Error {
    io::Error::other(format!("no other server has sent event {sequence}"))
}

/// Asks one replica after the other for these events, and returns the first batch that has the event
/// `events.start`. That batch may end before `events.end`.
async fn fetch_from_any(donors: &[Rpc], term: u64, events: Range<Sequence>) -> Option<Batch> {
    for donor in donors {
        let Some(batch) = fetch_events(donor, term, events.clone()).await else { continue };
        let has_first_event = batch.get(events.start).is_some();
        if has_first_event {
            return Some(batch);
        }
    }
    None
}

/// Asks one replica for these events. The batch begins later if retention has removed some of them, and may
/// end earlier. Returns `None` without a valid response.
async fn fetch_events(rpc: &Rpc, term: u64, events: Range<Sequence>) -> Option<Batch> {
    let response = download(rpc, &Ask::Stored { term, from: events.start, to: events.end }).await?;
    let Ok(Record::Events { first, lengths, bytes }) = Record::decode(&response) else { return None };
    let mut batch = Batch::default();
    fill(&mut batch, first, &lengths, &bytes, first);
    Some(batch)
}

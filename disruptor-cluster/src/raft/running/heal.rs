//! Repairs a damaged replica with what the others have.
//!
//! | damage | cure | last resort |
//! |---|---|---|
//! | events that the log still has | the journal is cut | |
//! | other events | any replica of the same history fills the gap | the journal is cut, or the stream moved aside |
//! | dead letters | a replica with the same next letter fills the gap | they are moved aside |
//! | a consumer's files | they are copied from a replica that isn't behind | they are moved aside |
//! | the timers | | the stream is moved aside |
//!
//! A cure loses nothing, so the replica keeps its vote, and it works between replicas that are all damaged. The
//! last resort costs the vote until the replica has caught up. It therefore waits for an intact leader that has a
//! majority without this replica, or for an operator. Nothing is erased.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::replica::{Batch, ConsumerFiles};
use disruptor_engine::supervise::Backoff;
use disruptor_engine::{Damage, Event, Sequence, files};
use disruptor_journal::Error as JournalError;
use disruptor_journal::tools::{Gap, Truncation};
use tokio::time::{Instant, sleep, timeout};

use super::replica::{Order, Replica};
use crate::lock::lock;
use crate::raft::formats::checkpoint::Checkpoint;
use crate::raft::formats::message::{Reply, Request, Standing, Wanted};
use crate::raft::formats::types::History;
use crate::raft::storage::store::{Repair, Site};
use crate::raft::transport::link::{decode_reply, unexpected};
use crate::raft::transport::peers::Peer;
use crate::replication::move_aside;
use crate::replication::repair::{self, Part};

/// Another replica needs about a second to write what it has applied.
const PATIENCE: Duration = Duration::from_secs(3);

const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
const SEARCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// Damage that waits for its repair.
#[derive(Clone, Debug)]
pub(crate) struct Case {
    pub(crate) damage: Damage,
    /// Whether the stream opens in spite of it.
    pub(crate) opens: bool,
    pub(crate) since: Instant,
}

/// What the disk says about a case.
#[derive(Clone)]
struct Diagnosis {
    part: Part,
    checkpoint: Checkpoint,
    /// For a journal: its gap, or `None` if it has none. An error means that too little is left to tell.
    gap: Result<Option<Gap>, ()>,
}

#[derive(Debug, PartialEq, Eq)]
enum Need {
    /// The disk has failed only for a while.
    Nothing,
    Cut,
    /// The events or dead letters below this sequence.
    Patch(Sequence),
    Files(String),
    LastResort,
}

enum Cure {
    Nothing,
    Cut(Gap),
    /// The gap, its end, and the peers that have the same events.
    Patch(Gap, Sequence, Vec<Arc<Peer>>),
    Files(String, ConsumerFiles),
    GiveUp {
        is_recovery: bool,
    },
}

/// `lost` is the journal's gap, if it has one, and whether that is at its end.
fn decide(part: &Part, lost: Option<(std::ops::Range<Sequence>, bool)>, checkpoint: &Checkpoint) -> Need {
    // Without an applied entry, the stream may have events that no log has brought.
    let logged = checkpoint.applied.last.map(|_| checkpoint.applied.next);
    match (part, lost) {
        (Part::Consumer(name), _) => Need::Files(name.clone()),
        (Part::Timers, _) => Need::LastResort,
        (_, None) => Need::Nothing,
        (Part::Events, Some((lost, _))) if logged.is_some_and(|logged| lost.start >= logged) => Need::Cut,
        (Part::Events, Some((lost, true))) => Need::Patch(logged.unwrap_or(lost.end)),
        // No later letter shows whether another replica has numbered its letters alike.
        (Part::DeadLetters, Some((lost, true))) if !lost.is_empty() => Need::LastResort,
        (_, Some((lost, _))) => Need::Patch(lost.end),
    }
}

/// Whether the other replicas have everything, and can do without this one's vote.
fn is_dispensable(own: Option<History>, others: &[Standing]) -> bool {
    let is_kin = |it: &Standing| own.zip(it.history).is_none_or(|(own, it)| it == own || it.supersedes(own));
    let has_majority = |leader: &Standing| {
        let voters = others.iter().filter(|it| it.is_voter && it.history == leader.history);
        2 * voters.count() > leader.voters
    };
    others.iter().any(|it| it.is_leader && it.is_ready && is_kin(it) && has_majority(it))
}

/// Whether two replicas have the same dead letter. Each has given it its own time.
fn is_same_letter(own: &Batch, theirs: &Batch, number: Sequence) -> bool {
    let payload = |batch: &Batch| Some(Event::decode(number, batch.get(number)?)?.payload().to_vec());
    payload(own).is_some_and(|own| Some(own) == payload(theirs))
}

impl Site {
    /// Repairs the closed replica, and returns what was done, if anything was needed.
    pub(crate) async fn heal(self: &Arc<Self>, case: &Case) -> io::Result<Option<String>> {
        let diagnosis = self.diagnose(case).await?;
        let done = match self.find_cure(case, &diagnosis).await? {
            Cure::Nothing => return Ok(None),
            Cure::Cut(gap) => {
                let start = gap.events().start;
                self.patch(&diagnosis, gap.extended_to_end(), start, &[]).await?;
                format!("gets the events from {start} on again; it keeps the old ones as *.cut")
            }
            Cure::Patch(gap, end, peers) => self.patch(&diagnosis, gap, end, &peers).await?,
            Cure::Files(name, files) => {
                let write = move |site: &Self| files.write(&site.directory, &name).map_err(io::Error::other);
                self.unblock(write).await?;
                "has copied its directory from another server".to_owned()
            }
            Cure::GiveUp { is_recovery } => {
                self.unblock(move |it| it.give_up(&diagnosis, is_recovery)).await?
            }
        };
        Ok(Some(format!("{} was damaged, so this replica {done}", case.damage.path.display())))
    }

    /// Runs while a damaged replica is open, and has it closed once it can be repaired.
    pub(crate) async fn await_cure(self: Arc<Self>, case: Case, replica: Arc<Replica>) {
        let (mut backoff, mut diagnosis, started) = (SEARCH_BACKOFF, None, Instant::now());
        loop {
            sleep(backoff.next_delay()).await;
            // A leader gets the time to hand over, which interrupts its clients less.
            if replica.leading().is_some() && started.elapsed() < PATIENCE {
                continue;
            }
            if diagnosis.is_none() {
                match self.diagnose(&case).await {
                    // Even the checkpoint is gone, and only opening makes a new one.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {
                        return replica.order(Order::Reopen(Repair::Nothing));
                    }
                    diagnosed => diagnosis = diagnosed.ok(),
                }
            }
            let Some(diagnosis) = &mut diagnosis else { continue };
            if self.find_cure(&case, diagnosis).await.is_ok() {
                return replica.order(Order::Reopen(Repair::Nothing));
            }
        }
    }

    async fn diagnose(self: &Arc<Self>, case: &Case) -> io::Result<Diagnosis> {
        let damage = case.damage.clone();
        self.unblock(move |site| {
            let (part, checkpoint) = (Part::of(&site.directory, &damage), site.checkpoint()?);
            let gap = part.journal(&site.directory).map(|journal| repair::find_gap(&journal, &damage));
            Ok(Diagnosis { part, checkpoint, gap: gap.unwrap_or(Ok(None)).map_err(drop) })
        })
        .await
    }

    async fn find_cure(self: &Arc<Self>, case: &Case, diagnosis: &Diagnosis) -> io::Result<Cure> {
        let Diagnosis { part, checkpoint, gap } = diagnosis;
        let lost = gap.iter().flatten().map(|gap| (gap.events(), gap.is_at_end())).next();
        let need = if gap.is_ok() { decide(part, lost, checkpoint) } else { Need::LastResort };
        let has_cure = need != Need::LastResort;
        let cure = match (need, gap.clone()) {
            (Need::Nothing, _) => case.opens.then_some(Cure::Nothing),
            (Need::Cut, Ok(Some(gap))) => Some(Cure::Cut(gap)),
            (Need::Patch(end), Ok(Some(gap))) => {
                let peers = self.find_donors(diagnosis, &gap, end).await;
                (gap.events().start >= end || !peers.is_empty()).then_some(Cure::Patch(gap, end, peers))
            }
            (Need::Files(name), _) => {
                self.fetch_files(checkpoint, &name).await.map(|it| Cure::Files(name, it))
            }
            (Need::Cut | Need::Patch(_) | Need::LastResort, _) => None,
        };
        if let Some(cure) = cure {
            return Ok(cure);
        }
        let no_cure = || io::Error::other("no other server has an intact copy now");
        let is_new = checkpoint.is_blank();
        if case.damage.may_be_torn || has_cure && !is_new && case.since.elapsed() < PATIENCE {
            return Err(no_cure());
        }
        let others = self.node.survey(&self.key, checkpoint.history, false).await;
        if is_new || is_dispensable(checkpoint.lineage(), &others) {
            return Ok(Cure::GiveUp { is_recovery: false });
        }
        // An open journal still serves the events after its gap, which a cut would remove.
        let is_asked = lock(&self.gives_up_until).is_some_and(|until| Instant::now() < until);
        let gives_up = is_asked && !(case.opens && *part == Part::Events);
        if gives_up { Ok(Cure::GiveUp { is_recovery: true }) } else { Err(no_cure()) }
    }

    async fn ask(&self, peer: &Peer, checkpoint: &Checkpoint, wanted: Wanted) -> io::Result<Reply> {
        let history = checkpoint.lineage().ok_or_else(unexpected)?;
        let request = Request::Salvage(self.key.clone(), history, wanted);
        let reply = async { self.node.bulk(peer).await?.call(&request).raw().await };
        let reply = timeout(FETCH_TIMEOUT, reply).await??;
        self.node.world.unblock(move || decode_reply(&reply)).await
    }

    /// Returns nothing unless the peer has the first of these events.
    async fn fetch_events(&self, peer: &Peer, diagnosis: &Diagnosis, from: Sequence) -> Option<Arc<Batch>> {
        let wanted =
            if diagnosis.part == Part::Events { Wanted::Events(from) } else { Wanted::DeadLetters(from) };
        match self.ask(peer, &diagnosis.checkpoint, wanted).await {
            Ok(Reply::Events(events, _)) if events.0.get(from).is_some() => Some(events.0),
            _ => None,
        }
    }

    async fn fetch_files(&self, checkpoint: &Checkpoint, consumer: &str) -> Option<ConsumerFiles> {
        let wanted = Wanted::Consumer(consumer.to_owned(), checkpoint.applied.last?);
        for peer in self.node.peers.all() {
            if let Ok(Reply::Files(files)) = self.ask(&peer, checkpoint, wanted.clone()).await {
                return Some(files.into_iter().map(|(name, it)| (name, it.into())).collect());
            }
        }
        None
    }

    /// Returns the peers that can fill a gap together, or none if they lack its first or its last event.
    async fn find_donors(
        self: &Arc<Self>,
        diagnosis: &Diagnosis,
        gap: &Gap,
        end: Sequence,
    ) -> Vec<Arc<Peer>> {
        let (start, journal) = (gap.events().start, self.journal(diagnosis));
        let (mut donors, mut has_first, mut has_last) = (Vec::new(), false, false);
        for peer in self.node.peers.all().into_iter().filter(|_| start < end) {
            if diagnosis.part == Part::DeadLetters {
                let journal = journal.clone();
                let own = self.unblock(move |_| repair::salvage_events(&journal, end)).await;
                let theirs = self.fetch_events(&peer, diagnosis, end).await;
                if !own.ok().zip(theirs).is_some_and(|(own, theirs)| is_same_letter(&own, &theirs, end)) {
                    continue;
                }
            }
            has_first = has_first || self.fetch_events(&peer, diagnosis, start).await.is_some();
            has_last = has_last || self.fetch_events(&peer, diagnosis, end - 1).await.is_some();
            donors.push(peer);
        }
        if has_first && has_last { donors } else { Vec::new() }
    }

    fn journal(&self, diagnosis: &Diagnosis) -> PathBuf {
        diagnosis.part.journal(&self.directory).expect("only a journal has a gap")
    }

    async fn patch(
        self: &Arc<Self>,
        diagnosis: &Diagnosis,
        gap: Gap,
        end: Sequence,
        peers: &[Arc<Peer>],
    ) -> io::Result<String> {
        let (start, journal) = (gap.events().start, self.journal(diagnosis));
        let mut patch = self.unblock(move |_| repair::begin_patch(&journal, gap)).await?;
        while patch.next_sequence() < end {
            let mut batch = None;
            for peer in peers {
                if batch.is_none() {
                    batch = self.fetch_events(peer, diagnosis, patch.next_sequence()).await;
                }
            }
            let batch = batch.unwrap_or_default();
            patch =
                self.unblock(move |_| repair::add_events(&mut patch, &batch, end).map(|()| patch)).await?;
        }
        self.unblock(move |_| patch.finish().map_err(io::Error::other)).await?;
        let what = if diagnosis.part == Part::Events { "events" } else { "dead letters" };
        let got = if start < end {
            format!("got the {what} {start} to {} again", end - 1)
        } else {
            format!("lost no {what}")
        };
        Ok(format!("has {got}; it keeps the old file as *.cut"))
    }

    /// Cuts the journal at its damage. If it then lacks what the checkpoint covers, [`Site::open`] takes the
    /// replica's vote. A journal whose oldest events are lost is of use only if it `may_begin_later`.
    fn cut(&self, may_begin_later: bool) -> io::Result<String> {
        let journal = self.directory.join("journal");
        let truncation = match Truncation::plan(&journal, None) {
            Err(JournalError::Damaged(_) | JournalError::NoJournal { .. }) => return self.begin_again(),
            Err(JournalError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                return self.begin_again();
            }
            planned => planned.map_err(io::Error::other)?,
        };
        let lacks_start = truncation
            .damage()
            .is_some_and(|damage| *damage.path < *truncation.place().0 && !damage.path.exists());
        if lacks_start && !may_begin_later {
            return self.begin_again();
        }
        let end = truncation.end();
        truncation.apply().map_err(io::Error::other)?;
        Ok(format!("gets the events from {end} on again; it keeps the old ones as *.cut"))
    }

    fn begin_again(&self) -> io::Result<String> {
        Ok(format!("is fetched again; the old one is in {}", move_aside(&self.directory)?.display()))
    }

    fn give_up(&self, diagnosis: &Diagnosis, is_recovery: bool) -> io::Result<String> {
        let path = match &diagnosis.part {
            Part::Events => return self.cut(is_recovery),
            // Only an empty replica gets the leader's timers, unless its own log still has them all.
            Part::Timers if !is_recovery && !diagnosis.checkpoint.is_blank() => return self.begin_again(),
            Part::Timers => self.directory.join("timers"),
            Part::DeadLetters => self.directory.join("dead"),
            Part::Consumer(name) => self.directory.join("consumers").join(name),
        };
        // The vote goes first, because nothing else shows afterwards that the part is missing. Before the first
        // checkpoint, the log brings the part back, and may have entries that a majority needs.
        if !diagnosis.checkpoint.is_blank() {
            self.write_checkpoint(&diagnosis.checkpoint.renewed())?;
        }
        files::remove_witness(&path)?;
        if !path.exists() {
            return Ok("does without it until it has caught up".to_owned());
        }
        Ok(format!("does without it until it has caught up; it is now in {}", move_aside(&path)?.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::{Applied, Id};

    #[test]
    fn only_events_that_the_log_still_has_are_cut_off_without_another_copy() {
        let last = Some(Id { term: 1, leader: 1, index: 5 });
        let applied =
            Checkpoint { applied: Applied { last, next: 10, ..Applied::default() }, ..Checkpoint::default() };
        let need = |lost, is_at_end, checkpoint| decide(&Part::Events, Some((lost, is_at_end)), checkpoint);
        assert_eq!(need(10..12, true, &applied), Need::Cut);
        assert_eq!(need(9..9, true, &applied), Need::Patch(10));
        assert_eq!(need(3..5, false, &applied), Need::Patch(5));
        assert_eq!(need(10..12, true, &Checkpoint::default()), Need::Patch(12));
    }

    #[test]
    fn a_replica_gives_up_its_vote_only_for_an_intact_leader_with_a_majority() {
        let history = Some(History::begin(1, 0));
        let voter = Standing { history, is_voter: true, is_ready: true, voters: 3, ..Standing::default() };
        let leader = Standing { is_leader: true, ..voter.clone() };
        assert!(is_dispensable(history, &[leader.clone(), voter.clone()]));
        assert!(!is_dispensable(history, std::slice::from_ref(&leader)));
        assert!(!is_dispensable(history, &[voter.clone(), voter.clone()]));
        assert!(!is_dispensable(history, &[Standing { is_ready: false, ..leader.clone() }, voter.clone()]));
        assert!(!is_dispensable(Some(History::begin(2, 0)), &[leader, voter]));
    }
}

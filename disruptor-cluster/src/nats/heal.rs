//! Repairs a damaged replica on NATS.
//!
//! | damage | cure | it needs |
//! |---|---|---|
//! | a gap in the journal | it is filled | any replica with the same history |
//! | a consumer, or the dead letters | they are moved aside, and fetched again | a leader |
//! | anything else | the whole replica is moved aside, and fetched again | a leader that can send all its events |
//!
//! A *gap* is a range of events that damage has made unreadable. The *checkpoint* is the file with the
//! replication state that survives a restart. `Node::rpc` sends requests to whichever node leads, and a
//! `TermBeat` is what a leader's heartbeat says about its term.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use disruptor_engine::replica::Batch;
use disruptor_engine::{Damage, Sequence, files};
use disruptor_journal::tools::Gap;
use tokio::time::Instant;

use super::node::Node;
use super::record::{Record, unpack_events};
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
    /// The whole replica is to be fetched again.
    Refetch,
}

/// A file of the replica that needs a repair.
enum DamagedFile {
    Checkpoint(PathBuf),
    OfStream(Damage),
}

impl DamagedFile {
    fn path(&self) -> &Path {
        match self {
            Self::Checkpoint(path) => path,
            Self::OfStream(damage) => &damage.path,
        }
    }
}

/// How another replica's events compare with those of this replica.
#[derive(Clone, Copy, PartialEq, Eq)]
enum History {
    Same,
    /// The replica has responded without the event that was compared.
    Different,
    /// The replica hasn't responded, or wasn't asked.
    Unknown,
}

/// Where the lost events of a journal can come from.
struct Donors {
    /// The replicas with the same history as this one.
    replicas: Vec<Rpc>,
    /// The term for the requests: the leader's, or 0 without a leader.
    term: u64,
    leader_history: History,
}

impl Node {
    /// Tries to repair the closed stream, if it is damaged.
    ///
    /// Returns true if the whole replica was given up, to be fetched again. The caller must then skip any
    /// pending truncation or reset.
    pub(super) async fn heal(&mut self) -> Result<bool, Error> {
        let Some(file) = self.find_damaged_file() else { return Ok(false) };
        self.healing.last_attempt_at = Some(Instant::now());
        let cure = match self.find_cure(&file).await {
            Ok(cure) => cure,
            Err(error) => {
                self.log_failed_repair(format!("{} can't be repaired yet: {error}", file.path().display()));
                return Ok(false);
            }
        };
        // If this fails, don't keep `cure`. A retry must check again that a leader can send the files.
        self.apply_cure(&cure, &file)?;
        self.report_cure(&cure, file.path());
        Ok(matches!(cure, Cure::Refetch))
    }

    /// Returns the file to repair. A damaged checkpoint comes first.
    fn find_damaged_file(&self) -> Option<DamagedFile> {
        match NatsCheckpoint::find_damaged(self.directory()) {
            Some(path) => Some(DamagedFile::Checkpoint(path)),
            None => self.healing.damage().map(DamagedFile::OfStream),
        }
    }

    /// Moves aside whatever `cure` says must be fetched again.
    fn apply_cure(&mut self, cure: &Cure, file: &DamagedFile) -> Result<(), Error> {
        match (cure, file) {
            (Cure::Patched, _) => Ok(()),
            (Cure::Replace(part), _) => self.give_up_part(part),
            (Cure::Refetch, DamagedFile::OfStream(_)) => {
                // Begin again with an empty replica, which then catches up from the leader's snapshot.
                let first_sequence = 0;
                self.reset(first_sequence)
            }
            // `reset` would have to read the damaged checkpoint, so only move the directory aside.
            (Cure::Refetch, DamagedFile::Checkpoint(_)) => self.set_aside("its checkpoint is damaged"),
        }
    }

    /// Logs how the file at `path` was repaired, and adds that to the replica's status.
    fn report_cure(&mut self, cure: &Cure, path: &Path) {
        let done = match cure {
            Cure::Patched => "has got the lost events again",
            Cure::Replace(_) => "keeps its events, and fetches the rest again",
            Cure::Refetch => "is fetched again",
        };
        let repair = format!("{} was damaged, so this replica {done}", path.display());
        self.host.log(&repair);
        self.status_publisher.details.send_modify(|details| details.add_repair(&repair));
        self.healing.note_repair();
    }

    /// Returns the cure for a damaged file, or fails if none is possible yet. If the cure is `Patched`, the
    /// journal is whole again already.
    async fn find_cure(&self, file: &DamagedFile) -> io::Result<Cure> {
        match file {
            DamagedFile::OfStream(damage) => self.find_cure_for_stream(damage).await,
            DamagedFile::Checkpoint(_) => {
                let leader = self.listen_for_serving_leader().await.ok_or_else(no_leader)?;
                // Give up this replica only if the leader has proved that it can send all events.
                self.check_leader_can_send_all(leader).await?;
                Ok(Cure::Refetch)
            }
        }
    }

    /// Returns the mildest cure that works:
    /// - `Patched`: this call has already repaired the journal.
    /// - `Replace`: one directory must be fetched again.
    /// - `Refetch`: the whole replica must be fetched again.
    async fn find_cure_for_stream(&self, damage: &Damage) -> io::Result<Cure> {
        let part = Part::of(self.directory(), damage);
        let leader = self.listen_for_serving_leader().await;
        if part == Part::Events {
            let is_patched = self.patch_journal(damage, leader).await?;
            if is_patched {
                return Ok(Cure::Patched);
            }
        }
        // The other cures move files aside, and need a leader to send them again.
        let leader = leader.ok_or_else(no_leader)?;
        if let Some(directory) = self.replaceable_directory(part) {
            return Ok(Cure::Replace(directory));
        }
        // Give up this replica only if the leader has proved that it can send all events.
        self.check_leader_can_send_all(leader).await?;
        Ok(Cure::Refetch)
    }

    /// Waits for the heartbeat of a leader that accepts events, for up to one lease.
    async fn listen_for_serving_leader(&self) -> Option<TermBeat> {
        // `serving_term` waits for half of the time that it is given.
        self.rpc.serving_term(2 * self.lease()).await.ok().flatten()
    }

    /// Returns the directory of `part`, if it can be fetched again without the rest of the replica.
    fn replaceable_directory(&self, part: Part) -> Option<PathBuf> {
        match part {
            // The position of the consumer `REPLICATE` records which events are acknowledged. So this
            // consumer can only be replaced together with the events.
            Part::Consumer(name) if name == REPLICATE => None,
            Part::Consumer(name) => Some(self.directory().join("consumers").join(name)),
            Part::DeadLetters => Some(self.directory().join("dead")),
            Part::Events | Part::Timers => None,
        }
    }

    /// Checks that the leader can send all of its committed events, by fetching and discarding them.
    ///
    /// Call this before giving up this replica. The leader may have damage that it hasn't found yet, and this
    /// replica may then have the only intact copy of some events.
    async fn check_leader_can_send_all(&self, leader: TermBeat) -> io::Result<()> {
        let mut next = 0;
        while next < leader.committed {
            // Reading everything can take long, so give way to a waiting command, such as `Stop`.
            if !self.commands.is_empty() || self.commands.is_closed() {
                return Err(io::Error::other("a command has interrupted the attempt"));
            }
            let batch = fetch_events(&self.rpc, leader.term, next..leader.committed).await;
            let Some(batch) = batch else { return Err(unsent(next)) };
            let has_advanced = batch.end() > next;
            if !has_advanced {
                return Err(unsent(next));
            }
            next = batch.end();
        }
        Ok(())
    }

    /// Moves `part`, a damaged directory of the stream, aside. The next catch-up from the leader fetches it
    /// again. Does nothing if the replica has no checkpoint.
    fn give_up_part(&mut self, part: &Path) -> Result<(), Error> {
        let Some(mut checkpoint) = NatsCheckpoint::read_if_exists(self.directory())? else { return Ok(()) };
        // Until it has caught up, this replica lacks data, so elections must prefer the others.
        checkpoint.drop_to_lowest_rank();
        checkpoint.needs_snapshot = true;
        // Restart the count of replicated dead letters, in case `part` is the dead letters' directory.
        checkpoint.dead_letters_in_log = 0;
        // Store the checkpoint before the move. After a crash, only `needs_snapshot` shows that `part` must
        // be fetched again.
        checkpoint.write(self.directory())?;
        // A marker file, the witness, records that `part` exists. Remove the witness first, or the missing
        // `part` would count as lost data.
        files::remove_witness(part).map_err(|error| self.directory_error(&error))?;
        if part.exists() {
            move_aside(part).map_err(|error| self.directory_error(&error))?;
        }
        Ok(())
    }

    /// Logs why a repair has failed, unless the last attempt has failed for the same reason.
    fn log_failed_repair(&mut self, failure: String) {
        if self.healing.failure.as_ref() != Some(&failure) {
            self.host.log(&failure);
            self.healing.failure = Some(failure);
        }
    }

    /// Fills the gap in the journal with events from other replicas. Returns true if the journal is whole
    /// again, and false if the other replicas' events can't repair it. An error means that a later attempt
    /// may succeed.
    async fn patch_journal(&self, damage: &Damage, leader: Option<TermBeat>) -> io::Result<bool> {
        let journal = self.directory().join("journal");
        let gap = match repair::find_gap(&journal, damage) {
            Ok(Some(gap)) => gap,
            // There is no gap and the stream could be opened, so the disk's failure was temporary.
            Ok(None) if self.healing.last_open_succeeded => return Ok(true),
            // The stream couldn't be opened, but there is no gap to fill, so a patch can't help.
            Ok(None) => return Ok(false),
            // Too little of the journal is left to tell where its gap is.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Ok(false),
            Err(error) => return Err(error),
        };
        // Only a replica with the same history may fill the gap. Each event includes its time, so a replica
        // that has the same event right after the gap has the same history. Without an intact event there,
        // nothing can be compared, and the gap can't be filled.
        let gap_end = gap.events().end;
        let after_gap = repair::salvage_events(&journal, gap_end)?;
        let Some(own_event) = after_gap.get(gap_end) else { return Ok(false) };
        let donors = self.find_donors(leader, gap_end, own_event).await;
        self.fill_gap(&journal, gap, &donors).await
    }

    /// Copies the events of `gap` into the journal from the `donors`, the replicas with the same history.
    /// Returns true once the gap is filled, and false if an event is lost for good. An error means that a
    /// later attempt may succeed.
    async fn fill_gap(&self, journal: &Path, gap: Gap, donors: &Donors) -> io::Result<bool> {
        let end = gap.events().end;
        let mut patch = repair::begin_patch(journal, gap)?;
        while patch.next_sequence() < end {
            let next = patch.next_sequence();
            let Some(batch) = fetch_from_any(&donors.replicas, donors.term, next..end).await else {
                return if self.is_lost_for_good(next, donors).await { Ok(false) } else { Err(unsent(next)) };
            };
            repair::add_events(&mut patch, &batch, end)?;
        }
        patch.finish().map_err(io::Error::other)?;
        Ok(true)
    }

    /// Whether to give up on the event at `sequence`, which no other replica has sent.
    ///
    /// Only the leader's responses count. A replica that is silent may still send the event later.
    async fn is_lost_for_good(&self, sequence: Sequence, donors: &Donors) -> bool {
        // Ask the leader for an empty range at `sequence`. If its retention has removed that event, the
        // response begins after `sequence`.
        let response = fetch_events(&self.rpc, donors.term, sequence..sequence).await;
        let is_removed_by_retention = response.is_some_and(|batch| batch.first() > sequence);
        is_removed_by_retention || donors.leader_history == History::Different
    }

    /// Finds the replicas that also have `own_event` at `sequence`, and so share this replica's history.
    async fn find_donors(&self, leader: Option<TermBeat>, sequence: Sequence, own_event: &[u8]) -> Donors {
        // Only a leader checks a request's term, so without a leader any value will do.
        let term = leader.map_or(0, |leader| leader.term);
        let mut replicas = Vec::new();
        for other in salvage::find_others(&self.rpc, self.own_name()).await {
            if compare_history(&other, term, sequence, own_event).await == History::Same {
                replicas.push(other);
            }
        }
        // Ask the leader separately, through `self.rpc`. `find_others` misses a leader that runs an earlier
        // release, and `is_lost_for_good` needs `leader_history`.
        let leader_history = match leader {
            Some(_) => compare_history(&self.rpc, term, sequence, own_event).await,
            None => History::Unknown,
        };
        if leader_history == History::Same {
            replicas.push(self.rpc.clone());
        }
        Donors { replicas, term, leader_history }
    }
}

/// Asks one replica for its event at `sequence`, and compares that with `own_event`.
async fn compare_history(rpc: &Rpc, term: u64, sequence: Sequence, own_event: &[u8]) -> History {
    match fetch_events(rpc, term, sequence..sequence + 1).await {
        Some(theirs) if theirs.get(sequence) == Some(own_event) => History::Same,
        Some(_) => History::Different,
        None => History::Unknown,
    }
}

fn no_leader() -> io::Error {
    io::Error::other("no leader serves")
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
    unpack_events(&mut batch, first, &lengths, &bytes);
    Some(batch)
}

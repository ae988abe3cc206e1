//! Damage has two repairs. Neither erases anything.
//!
//! 1. **Fetch what is missing**: a gap in a journal, or a consumer's files. That loses nothing, so the
//!    replica keeps its vote, and it works between replicas that are all damaged.
//! 2. **Move the replica aside**, and fetch it again. That costs the vote until the replica has caught up, so
//!    it waits for an intact leader that has a majority without this replica.
//!
//! If neither is possible, only an operator's recovery lets the replica do without the damaged part.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::replica::{Batch, ConsumerFiles};
use disruptor_engine::supervise::Backoff;
use disruptor_engine::{Damage, Event, Sequence};
use disruptor_journal::tools::Gap;
use tokio::time::{Instant, sleep, timeout};

use super::replica::{Order, Replica};
use crate::raft::decisions::heal::{fill_end, is_dispensable};
use crate::raft::formats::checkpoint::Checkpoint;
use crate::raft::formats::message::{Reply, Request, Wanted};
use crate::raft::storage::replica_directory::ReplicaDirectory;
use crate::raft::storage::store::Repair;
use crate::raft::transport::endpoint::Endpoint;
use crate::raft::transport::link::decode_reply;
use crate::raft::transport::peers::Peer;
use crate::replication::move_aside;
use crate::replication::repair::{self, Part};

/// How long to wait before moving the replica aside, or reopening a leader. Another replica needs about a
/// second to write what it has applied, and only then can it supply that data.
const PATIENCE: Duration = Duration::from_secs(3);

const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
const SEARCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// Damage that waits for its repair.
#[derive(Clone, Debug)]
pub(crate) struct Unhealed {
    pub(crate) damage: Damage,
    /// Whether the stream opens in spite of it.
    pub(crate) stream_opens: bool,
    pub(crate) found_at: Instant,
}

enum Cure {
    /// The disk has failed only for a while.
    Nothing,
    /// Fill the gap up to this sequence, from these peers.
    Fill(Gap, Sequence, Vec<Arc<Peer>>),
    Files(String, ConsumerFiles),
    MoveAside,
    DoWithout,
}

/// Repairs one replica.
pub(crate) struct Healer {
    pub(crate) replica_directory: Arc<ReplicaDirectory>,
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) unhealed: Unhealed,
    pub(crate) part: Part,
}

impl Healer {
    /// Repairs the closed replica, and returns what was done, if anything. Fails if no repair is possible
    /// now.
    pub(crate) async fn heal(&self) -> io::Result<Option<String>> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let checkpoint = self.replica_directory.unblock(ReplicaDirectory::read_checkpoint).await?;
            if let Some(cure) = self.find_cure(&checkpoint).await? {
                let done = self.apply(cure, checkpoint).await?;
                let file = self.unhealed.damage.path.display();
                return Ok(done.map(|done| format!("{file} was damaged, so this replica {done}")));
            }
            // A consumer's files must be as new as the checkpoint that this replica wrote as it closed, so
            // they are available again only after a peer's next checkpoint.
            let may_follow = self.unhealed.stream_opens && matches!(self.part, Part::Consumer(_));
            if !may_follow || Instant::now() >= deadline {
                return Err(io::Error::other("no other server has an intact copy now"));
            }
            sleep(PATIENCE / 16).await;
        }
    }

    /// Waits until the damage of an open replica can be repaired, and then orders the replica to reopen.
    pub(crate) async fn await_cure(self, replica: Arc<Replica>) {
        let mut backoff = SEARCH_BACKOFF;
        let started = Instant::now();
        loop {
            sleep(backoff.next_delay()).await;
            // A handover interrupts a leader's clients less than its reopening does.
            if replica.leading().is_some() && started.elapsed() < PATIENCE {
                continue;
            }
            let is_due = match self.replica_directory.unblock(ReplicaDirectory::read_checkpoint).await {
                Ok(checkpoint) => matches!(self.find_cure(&checkpoint).await, Ok(Some(_))),
                // Reopening writes a new one.
                Err(error) => error.kind() == io::ErrorKind::NotFound,
            };
            if is_due {
                return replica.order(Order::Reopen(Repair::Nothing));
            }
        }
    }

    /// Returns a repair that is possible now, and changes nothing.
    async fn find_cure(&self, checkpoint: &Checkpoint) -> io::Result<Option<Cure>> {
        if let Some(cure) = self.find_missing(checkpoint).await? {
            return Ok(Some(cure));
        }
        let Unhealed { damage, stream_opens, found_at } = &self.unhealed;
        // Such a file is stored twice, and the stream uses the other copy.
        if damage.may_be_torn {
            return Ok(None);
        }
        // The log of a new replica has all its data, unless it has begun to copy the leader's stream.
        if checkpoint.is_blank() && !self.replica_directory.unblock(ReplicaDirectory::is_mid_catch_up).await?
        {
            return Ok(Some(Cure::DoWithout));
        }
        if found_at.elapsed() < PATIENCE {
            return Ok(None);
        }
        let others = self.endpoint.survey(&self.replica_directory.key, checkpoint.history).await;
        if is_dispensable(checkpoint.known_history(), &others) {
            return Ok(Some(Cure::MoveAside));
        }
        // A stream that opens can still serve the events after the damage.
        let serves_rest = *stream_opens && self.part == Part::Events;
        Ok((self.replica_directory.may_drop_damage() && !serves_rest).then_some(Cure::DoWithout))
    }

    /// Returns the repair that loses nothing, if the peers have what is missing.
    async fn find_missing(&self, checkpoint: &Checkpoint) -> io::Result<Option<Cure>> {
        if let Part::Consumer(name) = &self.part {
            return Ok(self.find_files(checkpoint, name.clone()).await);
        }
        let Some(journal) = self.part.journal(&self.replica_directory.directory) else { return Ok(None) };
        let damage = self.unhealed.damage.clone();
        let gap = match self.replica_directory.unblock(move |_| repair::find_gap(&journal, &damage)).await {
            Ok(Some(gap)) => gap,
            Ok(None) => return Ok(self.unhealed.stream_opens.then_some(Cure::Nothing)),
            // Too little is left to tell which events it lacks.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Ok(None),
            Err(error) => return Err(error),
        };
        let lost = gap.events();
        let end = match self.part {
            Part::Events => fill_end(lost.clone(), gap.is_at_end(), &checkpoint.applied),
            _ => Some(lost.end),
        };
        let Some(end) = end else {
            return Ok(Some(Cure::Fill(gap.extended_to_end(), lost.start, Vec::new())));
        };
        let mut donors = Vec::new();
        for peer in self.endpoint.peers.all() {
            if self.part == Part::Events || self.numbers_letters_alike(checkpoint, &peer, end).await {
                donors.push(peer);
            }
        }
        let can_fill = end <= lost.start
            || self.fetch(checkpoint, &donors, lost.start).await.is_some()
                && self.fetch(checkpoint, &donors, end - 1).await.is_some();
        Ok(can_fill.then_some(Cure::Fill(gap, end, donors)))
    }

    /// Fetches a consumer's files from the first peer that isn't behind this replica.
    async fn find_files(&self, checkpoint: &Checkpoint, name: String) -> Option<Cure> {
        for peer in self.endpoint.peers.all() {
            if let Some(applied) = checkpoint.applied.last
                && let Some(Reply::Files(files)) =
                    self.ask(checkpoint, &peer, Wanted::Consumer(name.clone(), applied)).await
            {
                return Some(Cure::Files(
                    name,
                    files.into_iter().map(|(file, bytes)| (file, bytes.into())).collect(),
                ));
            }
        }
        let has_passed = self.unhealed.damage.is_read_error
            && self
                .replica_directory
                .unblock(move |it| ConsumerFiles::read(&it.directory, &name).is_ok())
                .await;
        has_passed.then_some(Cure::Nothing)
    }

    /// Each replica numbers its dead letters by itself, so compare the letter after the gap.
    async fn numbers_letters_alike(
        &self,
        checkpoint: &Checkpoint,
        peer: &Arc<Peer>,
        after: Sequence,
    ) -> bool {
        let journal = self.part.journal(&self.replica_directory.directory).expect("dead letters have one");
        let own = self.replica_directory.unblock(move |_| repair::salvage_events(&journal, after)).await;
        let theirs = self.fetch(checkpoint, std::slice::from_ref(peer), after).await;
        // Each replica also gives a letter its own time.
        let payload = |page: &Batch| Some(Event::decode(after, page.get(after)?)?.payload().to_vec());
        own.ok()
            .and_then(|it| payload(&it))
            .is_some_and(|own| theirs.and_then(|it| payload(&it)) == Some(own))
    }

    /// Only a peer with the same history supplies data.
    async fn ask(&self, checkpoint: &Checkpoint, peer: &Peer, wanted: Wanted) -> Option<Reply> {
        let request =
            Request::Salvage(self.replica_directory.key.clone(), checkpoint.known_history()?, wanted);
        let reply = async { self.endpoint.bulk_link(peer).await?.call(&request).raw().await };
        let reply = timeout(FETCH_TIMEOUT, reply).await.ok()?.ok()?;
        self.endpoint.world.unblock(move || decode_reply(&reply).ok()).await
    }

    /// Returns a page of the damaged journal that begins at `from`, from the first of the peers that has one.
    async fn fetch(
        &self,
        checkpoint: &Checkpoint,
        peers: &[Arc<Peer>],
        from: Sequence,
    ) -> Option<Arc<Batch>> {
        for peer in peers {
            let wanted =
                if self.part == Part::Events { Wanted::Events(from) } else { Wanted::DeadLetters(from) };
            if let Some(Reply::Events(events, _)) = self.ask(checkpoint, peer, wanted).await
                && events.0.get(from).is_some()
            {
                return Some(events.0);
            }
        }
        None
    }

    /// Returns what was done, as the words after "this replica".
    async fn apply(&self, cure: Cure, checkpoint: Checkpoint) -> io::Result<Option<String>> {
        let replica_directory = &self.replica_directory;
        Ok(Some(match cure {
            Cure::Nothing => return Ok(None),
            Cure::Fill(gap, end, donors) => {
                let start = gap.events().start;
                let journal =
                    self.part.journal(&replica_directory.directory).expect("only a journal has a gap");
                let mut patch =
                    replica_directory.unblock(move |_| repair::begin_patch(&journal, gap)).await?;
                while patch.next_sequence() < end {
                    // For an empty batch, `add_events` fails with an error that names the event.
                    let batch =
                        self.fetch(&checkpoint, &donors, patch.next_sequence()).await.unwrap_or_default();
                    patch = replica_directory
                        .unblock(move |_| repair::add_events(&mut patch, &batch, end).map(|()| patch))
                        .await?;
                }
                replica_directory.unblock(move |_| patch.finish().map_err(io::Error::other)).await?;
                let what = if self.part == Part::Events { "events" } else { "dead letters" };
                format!("gets the lost {what} from {start} on again; it keeps the old file as *.cut")
            }
            Cure::Files(name, files) => {
                replica_directory
                    .unblock(move |it| files.write(&it.directory, &name).map_err(io::Error::other))
                    .await?;
                "has copied its directory from another server".to_owned()
            }
            Cure::MoveAside => {
                let aside = replica_directory.unblock(|it| move_aside(&it.directory)).await?;
                format!("is fetched again; the old one is in {}", aside.display())
            }
            Cure::DoWithout => {
                let part = self.part.clone();
                replica_directory.unblock(move |it| it.do_without(&part, &checkpoint)).await?
            }
        }))
    }
}

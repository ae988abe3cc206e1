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
//! A cure loses nothing, so the replica keeps its vote, and it works between replicas that are all damaged.
//! The last resort costs the vote until the replica has caught up. It therefore waits for an intact leader
//! that has a majority without this replica, or for an operator. Nothing is erased.
//!
//! The *log* is Raft's log, and a *history* is the id of such a log. The *checkpoint* records how much of the
//! log the stream's files include. A *gap* is a range of events that a journal has lost, and a *patch* fills
//! it with events from peers, the *donors*. `unblock` runs a job on a thread that may block.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::replica::{Batch, ConsumerFiles};
use disruptor_engine::supervise::Backoff;
use disruptor_engine::{Damage, Sequence};
use disruptor_journal::tools::Gap;
use tokio::time::{Instant, sleep, timeout};

use super::replica::{Order, Replica};
use crate::raft::decisions::heal::{Lost, Need, decide, is_dispensable, is_same_letter};
use crate::raft::formats::checkpoint::Checkpoint;
use crate::raft::formats::message::{Reply, Request, Wanted};
use crate::raft::storage::damage::{Diagnosis, TooDamaged};
use crate::raft::storage::site::Site;
use crate::raft::storage::store::Repair;
use crate::raft::transport::endpoint::Endpoint;
use crate::raft::transport::link::{decode_reply, unexpected};
use crate::raft::transport::peers::Peer;
use crate::replication::repair::{self, Part};

/// How long to wait before a more disruptive step: the last resort, or reopening a leader. Another replica
/// needs about a second to write what it has applied, and only then can it supply that data.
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
    Nothing,
    Cut(Gap),
    Patch {
        gap: Gap,
        end: Sequence,
        /// The peers that have the same events.
        donors: Vec<Arc<Peer>>,
    },
    Files(String, ConsumerFiles),
    GiveUp {
        /// Whether an operator has permitted the loss.
        is_recovery: bool,
    },
}

/// Spaces out the attempts to find a repair for an open replica.
struct Attempts<'a> {
    replica: &'a Replica,
    backoff: Backoff,
    started: Instant,
}

impl Attempts<'_> {
    /// Waits until the next attempt is due.
    async fn wait(&mut self) {
        sleep(self.backoff.next_delay()).await;
        // If this replica leads, give it up to `PATIENCE` to hand the leadership over. The repair reopens the
        // replica, which would interrupt a leader's clients more than a handover does.
        while self.replica.leading().is_some() && self.started.elapsed() < PATIENCE {
            sleep(self.backoff.next_delay()).await;
        }
    }
}

/// Repairs one replica.
pub(crate) struct Healer {
    pub(crate) site: Arc<Site>,
    pub(crate) endpoint: Arc<Endpoint>,
}

impl Healer {
    /// Repairs the closed replica. Returns a log message that says what was done, or `None` if nothing was
    /// needed. Fails if no repair is possible now.
    pub(crate) async fn heal(&self, unhealed: &Unhealed) -> io::Result<Option<String>> {
        let diagnosis = self.diagnose(unhealed).await?;
        let Some(cure) = self.find_cure(unhealed, &diagnosis).await else {
            return Err(io::Error::other("no other server has an intact copy now"));
        };
        let done = match cure {
            Cure::Nothing => return Ok(None),
            Cure::Cut(gap) => {
                let start = gap.events().start;
                // Remove all events from `start` on: extend the gap to the journal's end, and fill none of
                // it. Raft's log later brings the events back.
                self.patch(&diagnosis, gap.extended_to_end(), start, &[]).await?;
                format!("gets the events from {start} on again; it keeps the old ones as *.cut")
            }
            Cure::Patch { gap, end, donors } => self.patch(&diagnosis, gap, end, &donors).await?,
            Cure::Files(name, files) => {
                let write = move |site: &Site| files.write(&site.directory, &name).map_err(io::Error::other);
                self.site.unblock(write).await?;
                "has copied its directory from another server".to_owned()
            }
            Cure::GiveUp { is_recovery } => {
                self.site.unblock(move |site| site.give_up(&diagnosis, is_recovery)).await?
            }
        };
        Ok(Some(format!("{} was damaged, so this replica {done}", unhealed.damage.path.display())))
    }

    /// Waits until the damage of an open replica can be repaired, and then orders the replica to reopen.
    pub(crate) async fn await_cure(self, unhealed: Unhealed, replica: Arc<Replica>) {
        let mut attempts = Attempts { replica: &replica, backoff: SEARCH_BACKOFF, started: Instant::now() };
        // If the checkpoint is gone, `await_diagnosis` returns `None`. Then reopen at once, which creates a
        // new checkpoint.
        if let Some(diagnosis) = self.await_diagnosis(&unhealed, &mut attempts).await {
            while self.find_cure(&unhealed, &diagnosis).await.is_none() {
                attempts.wait().await;
            }
        }
        // `heal` runs while the replica is closed, and finds the cure again by itself. So the order names no
        // repair.
        replica.order(Order::Reopen(Repair::Nothing));
    }

    /// Tries to diagnose the damage until that succeeds. Returns `None` if the checkpoint is gone.
    async fn await_diagnosis(&self, unhealed: &Unhealed, attempts: &mut Attempts<'_>) -> Option<Diagnosis> {
        loop {
            attempts.wait().await;
            match self.diagnose(unhealed).await {
                Ok(diagnosis) => return Some(diagnosis),
                Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
                Err(_) => {}
            }
        }
    }

    async fn diagnose(&self, unhealed: &Unhealed) -> io::Result<Diagnosis> {
        let damage = unhealed.damage.clone();
        self.site.unblock(move |site| site.diagnose(&damage)).await
    }

    /// Returns a repair that is possible now, if there is one, and changes nothing. It prefers a repair that
    /// loses nothing.
    async fn find_cure(&self, unhealed: &Unhealed, diagnosis: &Diagnosis) -> Option<Cure> {
        let need = need_of(diagnosis);
        tracing::debug!(group = self.site.key.name, part = ?diagnosis.part, ?need, "looking for a cure");
        let may_have_lossless_cure = need != Need::LastResort;
        if let Some(cure) = self.find_lossless_cure(unhealed, diagnosis, need).await {
            return Some(cure);
        }
        // Only the last resort is left, which drops the damaged data. But a peer may not have written the
        // missing data to its files yet, and can supply it once it has. So wait for `PATIENCE` first.
        let is_new_replica = diagnosis.checkpoint.is_blank();
        let is_worth_waiting = may_have_lossless_cure && !is_new_replica;
        if is_worth_waiting && unhealed.found_at.elapsed() < PATIENCE {
            return None;
        }
        // `may_be_torn` means that the file is stored twice, and the stream uses the other copy. Then nothing
        // needs to be dropped.
        if unhealed.damage.may_be_torn {
            return None;
        }
        self.find_last_resort(unhealed, diagnosis).await
    }

    /// Returns the repair that meets `need` and loses nothing, if it is possible now.
    async fn find_lossless_cure(
        &self,
        unhealed: &Unhealed,
        diagnosis: &Diagnosis,
        need: Need,
    ) -> Option<Cure> {
        match need {
            // Nothing is missing from the journal. That counts as intact only if the stream also opens.
            Need::Nothing if unhealed.stream_opens => Some(Cure::Nothing),
            Need::Nothing | Need::LastResort => None,
            Need::Cut => known_gap(diagnosis).map(Cure::Cut),
            Need::Patch(end) => self.find_patch(diagnosis, end).await,
            Need::Files(consumer) => {
                if let Some(files) = self.fetch_files(&diagnosis.checkpoint, &consumer).await {
                    return Some(Cure::Files(consumer, files));
                }
                // No peer has sent the consumer's files. But if the damage was only a temporary read error,
                // this replica's own files need no repair.
                if self.is_readable_again(unhealed, consumer).await { Some(Cure::Nothing) } else { None }
            }
        }
    }

    /// Returns the repair that fills the journal's gap up to `end`, if the peers have what is missing.
    async fn find_patch(&self, diagnosis: &Diagnosis, end: Sequence) -> Option<Cure> {
        let gap = known_gap(diagnosis)?;
        let missing = gap.events().start..end;
        // The damage may have destroyed no event. The file must still be patched, but no peer is needed.
        let donors =
            if missing.is_empty() { Vec::new() } else { self.find_donors(diagnosis, missing).await? };
        Some(Cure::Patch { gap, end, donors })
    }

    /// Returns `Cure::GiveUp`, which drops the damaged data, if that is allowed now.
    async fn find_last_resort(&self, unhealed: &Unhealed, diagnosis: &Diagnosis) -> Option<Cure> {
        let Diagnosis { part, checkpoint, .. } = diagnosis;
        // Ask the other replicas for their state, without making them search for a leader.
        let prompts_leader_search = false;
        let others = self.endpoint.survey(&self.site.key, checkpoint.history, prompts_leader_search).await;
        // Two kinds of replica may drop data without an operator's permission:
        // - a new replica, which has applied nothing
        // - a dispensable replica: the `others` have a ready leader and a majority without it
        let is_new_replica = checkpoint.is_blank();
        if is_new_replica || is_dispensable(checkpoint.known_history(), &others) {
            return Some(Cure::GiveUp { is_recovery: false });
        }
        // Any other replica needs the permission. An operator gives it by a recovery or by `cluster resolve`.
        if !self.site.may_drop_damage() {
            return None;
        }
        // Even with that permission, keep a damaged journal of events if the stream still opens. The stream
        // can serve the events after the damage, and giving up would remove them.
        if unhealed.stream_opens && *part == Part::Events {
            return None;
        }
        Some(Cure::GiveUp { is_recovery: true })
    }

    /// Asks a peer for data that this damaged replica needs. The request names this replica's history,
    /// because only a peer with the same history may supply the data. Fails if the checkpoint knows no
    /// history.
    async fn ask(&self, peer: &Peer, checkpoint: &Checkpoint, wanted: Wanted) -> io::Result<Reply> {
        let history = checkpoint.known_history().ok_or_else(unexpected)?;
        let request = Request::Salvage(self.site.key.clone(), history, wanted);
        let reply = async { self.endpoint.bulk_link(peer).await?.call(&request).raw().await };
        let reply = timeout(FETCH_TIMEOUT, reply).await??;
        self.endpoint.world.unblock(move || decode_reply(&reply)).await
    }

    /// Asks a peer for a page of events, or of dead letters if those are what is damaged. Returns `None`
    /// unless the page includes the sequence `from`.
    async fn fetch_events(&self, peer: &Peer, diagnosis: &Diagnosis, from: Sequence) -> Option<Arc<Batch>> {
        let wanted =
            if diagnosis.part == Part::Events { Wanted::Events(from) } else { Wanted::DeadLetters(from) };
        match self.ask(peer, &diagnosis.checkpoint, wanted).await {
            Ok(Reply::Events(events, _)) if events.0.get(from).is_some() => Some(events.0),
            _ => None,
        }
    }

    /// Returns a page that includes the sequence `from`, from the first of the peers that has one.
    async fn fetch_from_any(
        &self,
        peers: &[Arc<Peer>],
        diagnosis: &Diagnosis,
        from: Sequence,
    ) -> Option<Arc<Batch>> {
        for peer in peers {
            if let Some(batch) = self.fetch_events(peer, diagnosis, from).await {
                return Some(batch);
            }
        }
        None
    }

    /// Fetches a consumer's files from the first peer that isn't behind this replica. Returns `None` if no
    /// peer sends the files, or if this replica has applied no log entry.
    async fn fetch_files(&self, checkpoint: &Checkpoint, consumer: &str) -> Option<ConsumerFiles> {
        let last_applied = checkpoint.applied.last?;
        // A peer sends the files only if it has applied the entry `last_applied` too.
        let wanted = Wanted::Consumer(consumer.to_owned(), last_applied);
        for peer in self.endpoint.peers.all() {
            if let Ok(Reply::Files(files)) = self.ask(&peer, checkpoint, wanted.clone()).await {
                return Some(files.into_iter().map(|(name, contents)| (name, contents.into())).collect());
            }
        }
        None
    }

    /// Whether a consumer's damage was a read error that has passed, and its files are intact.
    async fn is_readable_again(&self, unhealed: &Unhealed, consumer: String) -> bool {
        if !unhealed.damage.is_read_error {
            return false;
        }
        self.site.unblock(move |site| ConsumerFiles::read(&site.directory, &consumer).is_ok()).await
    }

    /// Returns the peers to ask for the `missing` events, or `None` if no peer has the first event or no peer
    /// has the last.
    async fn find_donors(&self, diagnosis: &Diagnosis, missing: Range<Sequence>) -> Option<Vec<Arc<Peer>>> {
        let Range { start, end } = missing;
        let mut donors = Vec::new();
        let mut has_first = false;
        let mut has_last = false;
        for peer in self.endpoint.peers.all() {
            // Each replica numbers its dead letters by itself. So use a peer's letters only if both replicas
            // have the same letter at `end`, right after the missing ones.
            if diagnosis.part == Part::DeadLetters && !self.has_same_letter(&peer, diagnosis, end).await {
                continue;
            }
            has_first = has_first || self.fetch_events(&peer, diagnosis, start).await.is_some();
            has_last = has_last || self.fetch_events(&peer, diagnosis, end - 1).await.is_some();
            // Keep even a peer that has neither event: `patch` tries each donor in turn.
            donors.push(peer);
        }
        if has_first && has_last { Some(donors) } else { None }
    }

    /// Whether this replica and the peer have the same dead letter under this number.
    async fn has_same_letter(&self, peer: &Peer, diagnosis: &Diagnosis, number: Sequence) -> bool {
        let journal = self.journal(diagnosis);
        let own = self.site.unblock(move |_| repair::salvage_events(&journal, number)).await;
        let theirs = self.fetch_events(peer, diagnosis, number).await;
        let (Ok(own), Some(theirs)) = (own, theirs) else { return false };
        is_same_letter(&own, &theirs, number)
    }

    /// Returns the directory of the damaged journal: that of the events, or that of the dead letters.
    fn journal(&self, diagnosis: &Diagnosis) -> PathBuf {
        diagnosis.part.journal(&self.site.directory).expect("only a journal has a gap")
    }

    /// Fills the journal's `gap` up to `end` with events from the peers in `donors`. Returns what was done,
    /// as the rest of a log message after "this replica".
    async fn patch(
        &self,
        diagnosis: &Diagnosis,
        gap: Gap,
        end: Sequence,
        donors: &[Arc<Peer>],
    ) -> io::Result<String> {
        let start = gap.events().start;
        let journal = self.journal(diagnosis);
        let mut patch = self.site.unblock(move |_| repair::begin_patch(&journal, gap)).await?;
        while patch.next_sequence() < end {
            let fetched = self.fetch_from_any(donors, diagnosis, patch.next_sequence()).await;
            // If no donor has the next event, pass on an empty batch. `add_events` then fails with an error
            // that names the event.
            let batch = fetched.unwrap_or_default();
            // The blocking job takes the patch, and hands it back.
            let add = move |_: &Site| repair::add_events(&mut patch, &batch, end).map(|()| patch);
            patch = self.site.unblock(add).await?;
        }
        self.site.unblock(move |_| patch.finish().map_err(io::Error::other)).await?;
        Ok(describe_patch(&diagnosis.part, start..end))
    }
}

/// Returns what would repair the damage.
fn need_of(diagnosis: &Diagnosis) -> Need {
    let lost = match &diagnosis.gap {
        Ok(Some(gap)) => Some(Lost { events: gap.events(), is_at_end: gap.is_at_end() }),
        Ok(None) => None,
        Err(TooDamaged) => return Need::LastResort,
    };
    decide(&diagnosis.part, lost, &diagnosis.checkpoint)
}

/// Returns the gap in the damaged journal, if one was found.
fn known_gap(diagnosis: &Diagnosis) -> Option<Gap> {
    diagnosis.gap.clone().ok().flatten()
}

/// Says which sequences a patch has `filled` in, as the rest of a log message after "this replica".
fn describe_patch(part: &Part, filled: Range<Sequence>) -> String {
    let what = if *part == Part::Events { "events" } else { "dead letters" };
    if filled.is_empty() {
        return format!("has lost no {what}; it keeps the old file as *.cut");
    }
    format!("has got the {what} {} to {} again; it keeps the old file as *.cut", filled.start, filled.end - 1)
}

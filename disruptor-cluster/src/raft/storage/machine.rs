//! Raft's state machine, which is the stream.
//!
//! Applying a batch only advances the stream's committed sequence, and the journal gets the events later. So
//! an entry is durable only in the log, until a [checkpoint](Shared::checkpoint) has synced the stream's
//! files. The log drops no entry before that.
//!
//! The stream's files may be ahead of the applied entry: after a crash, after a snapshot, and on a former
//! leader, whose consumers have written their files before the commit. Applying an entry again is therefore
//! harmless, and each leader [begins](Change::Begin) by undoing what was never committed.
//!
//! A stream that leads has its own changes already, and applies only their commits. It can't take another
//! leader's entries, because it has events that may never be committed. It must be opened again first.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fs, io};

use disruptor_engine::replica::{self, Progress, SavedState, Source, WriteAhead};
use disruptor_engine::{Sequence, files, lock};
use futures_util::future::BoxFuture;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias;
use openraft::{RaftSnapshotBuilder, StoredMembership};
use tokio::sync::watch;

use super::file::write_file;
use super::log::Log;
use super::wal::closed;
use crate::raft::formats::checkpoint::Checkpoint;
use crate::raft::formats::message::Past;
use crate::raft::formats::types::{
    Applied, Ballot, Change, Content, Events, Id, LogId, Part, StoredEntry, Types,
};
use crate::raft::world::World;
use crate::replication::consumers::is_awaited;

/// With more events than this in memory only, the journal gets to catch up first.
pub(crate) const MAX_UNWRITTEN_BYTES: usize = 32 << 20;

/// A saved state of at least this size is assumed to be unchanged as long as its sequence is the same.
const LARGE_STATE_BYTES: usize = 256 << 10;

pub(crate) type Snapshot = alias::SnapshotOf<Types, SnapshotData>;

/// Copies the events and the consumers of another replica into a machine.
pub(crate) type CopyStream = Box<dyn FnOnce(Machine) -> BoxFuture<'static, io::Result<()>> + Send>;

pub(crate) struct SnapshotData {
    pub(crate) applied: Applied,
    /// Set if the snapshot is another replica's.
    copy_stream: Option<CopyStream>,
}

#[derive(Clone)]
pub(crate) struct Machine(Arc<Shared>);

pub(crate) struct Shared {
    pub(crate) log: Log,
    pub(crate) world: Arc<dyn World>,
    pub(crate) stream: Arc<WriteAhead>,
    pub(crate) consumers: replica::Replica,
    /// `None` once the stream is closed.
    pub(crate) source: Mutex<Option<Source>>,
    pub(crate) state: Mutex<State>,
    /// The sequence after the last applied event.
    pub(crate) next: watch::Sender<Sequence>,
    pub(crate) checkpoint_path: PathBuf,
    /// The last contents of that file. It is locked while the file is written, and `None` once the file
    /// belongs to the next run.
    pub(crate) stored: Mutex<Option<Checkpoint>>,
    /// The file that stores [`State::is_partial`].
    pub(crate) partial_path: PathBuf,
}

impl std::ops::Deref for Machine {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

/// A value whose last chunk hasn't arrived yet. A checkpoint must not lie between its chunks.
struct Unfinished {
    parts: Vec<Part>,
    /// What was applied before the first chunk.
    before: Applied,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) applied: Applied,
    unfinished: Option<Unfinished>,
    /// Set once the stream leads under this ballot. It then has that leader's changes already.
    pub(crate) leading: Option<Ballot>,
    snapshot: Option<Applied>,
    /// The last entry that the checkpoint covers.
    pub(crate) checkpointed: Option<Id>,
    /// While a snapshot is being installed: the sequence after the leader's last event.
    pub(crate) installing: Option<Sequence>,
    /// Whether a catch-up has begun and not ended. No entry would bring what it has left out, so the replica
    /// takes none.
    pub(crate) is_partial: bool,
    /// Set if the leader's events begin at this sequence, after the end of this stream.
    pub(crate) restart_at: Option<Sequence>,
    pub(crate) is_closed: bool,
}

impl State {
    pub(crate) fn new(applied: Applied, is_partial: bool) -> Self {
        let snapshot = applied.last.map(|_| applied.clone());
        Self { checkpointed: applied.last, snapshot, applied, is_partial, ..Self::default() }
    }

    /// Returns what the next checkpoint may cover. That is everything applied so far, unless a value has
    /// arrived only in part: then it is what was applied before that value's first chunk.
    pub(crate) fn settled(&self) -> &Applied {
        self.unfinished.as_ref().map_or(&self.applied, |value| &value.before)
    }

    /// Collects the chunks of a value, and returns them all once `part` is the last one. A value whose first
    /// chunks a snapshot has replaced is ignored, because the snapshot has brought that value.
    fn assemble(&mut self, part: &Part) -> Option<Vec<Part>> {
        let is_first = part.offset == 0;
        if is_first && part.is_last() {
            return Some(vec![part.clone()]);
        }
        if is_first {
            self.unfinished = Some(Unfinished { parts: Vec::new(), before: self.applied.clone() });
        }
        let parts = &mut self.unfinished.as_mut()?.parts;
        let expected_offset = parts.last().map_or(0, |last| last.offset + last.bytes.len());
        if part.offset != expected_offset {
            return None;
        }
        parts.push(part.clone());
        if part.is_last() { self.unfinished.take().map(|value| value.parts) } else { None }
    }
}

impl Applied {
    /// Records a change to the consumers. `is_own` says that this replica has proposed it. A follower counts
    /// its dead letters when it writes them, because its numbers may differ from the leader's.
    fn note(&mut self, change: &Change, is_own: bool) {
        match change {
            Change::Progress(all) => {
                self.positions.extend(all.iter().map(|it| (it.consumer.clone(), it.position)))
            }
            Change::State(part) if part.is_last() => {
                self.large_states.remove(&part.consumer);
                if part.total >= LARGE_STATE_BYTES && !is_awaited(&part.consumer) {
                    self.large_states.insert(part.consumer.clone(), part.next);
                }
            }
            Change::DeadLetter(part) if is_own && part.is_last() => {
                self.dead_letters = self.dead_letters.max(part.next + 1);
            }
            Change::Removed(consumer) => {
                self.positions.remove(consumer);
                self.large_states.remove(consumer);
            }
            Change::Events(_) | Change::Begin(_) | Change::State(_) | Change::DeadLetter(_) => {}
        }
    }

    /// Wraps this in openraft's snapshot type. `copy_stream` is set for a snapshot from another replica, and
    /// fetches that replica's events and consumers when the snapshot is installed.
    pub(crate) fn into_snapshot(self, copy_stream: Option<CopyStream>) -> Snapshot {
        let last_membership = self.stored_members();
        let meta = openraft::SnapshotMeta { last_log_id: self.last.map(Into::into), last_membership };
        Snapshot { meta, snapshot: SnapshotData { applied: self, copy_stream } }
    }

    fn stored_members(&self) -> alias::StoredMembershipOf<Types> {
        let (entry, members) = &self.members;
        StoredMembership::new(entry.map(Into::into), members.clone().into())
    }
}

fn deposed() -> io::Error {
    io::Error::other("another server has become the leader")
}

fn join(parts: &[Part]) -> Vec<u8> {
    parts.iter().map(|part| &part.bytes[..]).collect::<Vec<_>>().concat()
}

impl Shared {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Reads the stream, which may wait for the disk.
    pub(crate) fn read<T, E: Into<Box<dyn std::error::Error + Send + Sync>>>(
        &self,
        read: impl FnOnce(&mut Source) -> Result<T, E>,
    ) -> io::Result<T> {
        read(lock(&self.source).as_mut().ok_or_else(closed)?).map_err(io::Error::other)
    }

    /// Removes the consumer groups and notes that aren't among the leader's `names`. As a former leader, this
    /// replica may have created them without a commit.
    pub(crate) fn keep_only(&self, names: &[String]) -> io::Result<()> {
        let own = self.read(|source| Ok::<_, io::Error>(source.consumers()))?;
        for name in own.iter().filter(|name| is_awaited(name) && !names.contains(name)) {
            self.consumers.remove_consumer(name).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Stores a dead letter that the leader has sent.
    pub(crate) fn add_dead_letter(&self, stored: &[u8]) -> io::Result<()> {
        let number = self.consumers.add_dead_letter(stored).map_err(io::Error::other)?;
        // The count covers the oldest dead letters that are known to be replicated, so it must not skip a
        // number. If this replica becomes the leader, it sends all dead letters beyond the count.
        let count = &mut self.state().applied.dead_letters;
        if number == *count {
            *count += 1;
        }
        Ok(())
    }

    /// Writes a leader's change to the files of the consumers.
    fn write(&self, change: &Change, parts: &[Part]) -> io::Result<()> {
        match change {
            Change::Begin(names) => self.undo_uncommitted(names),
            Change::Progress(all) => {
                for progress in all {
                    self.consumers.apply(&progress.clone().into()).map_err(io::Error::other)?;
                }
                Ok(())
            }
            Change::State(Part { consumer, next, .. }) => {
                let state = SavedState { consumer: consumer.clone(), next: *next, bytes: join(parts) };
                self.consumers.save_state(&state).map_err(io::Error::other)
            }
            Change::DeadLetter(_) => self.add_dead_letter(&join(parts)),
            Change::Removed(consumer) => self.consumers.remove_consumer(consumer).map_err(io::Error::other),
            Change::Events(_) => unreachable!("events don't wait for the disk"),
        }
    }

    /// Undoes the changes to the consumers that were never committed, when a new leader begins. Removes the
    /// groups and notes that aren't among that leader's `names`, and resets the consumers to their committed
    /// positions.
    fn undo_uncommitted(&self, names: &[String]) -> io::Result<()> {
        self.keep_only(names)?;
        let positions = self.state().applied.positions.clone();
        for (consumer, position) in positions {
            let reset = Progress { consumer, from: position, position, outcomes: Vec::new() };
            self.consumers.apply(&reset).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Makes the applied entries durable in the stream's files, so that the log can drop them. Then stores
    /// the checkpoint, and lets the log on the disk remove the records that a restart no longer needs.
    pub(crate) fn checkpoint(&self) -> io::Result<()> {
        let mut file = lock(&self.stored);
        let stored = file.as_mut().ok_or_else(closed)?;
        let applied = self.state().settled().clone();
        self.world.check_disk()?;
        // The positions come first, because they may let retention make room for the events.
        self.stream.store_positions().map_err(io::Error::other)?;
        if !self.stream.flush(applied.next) {
            return Err(io::Error::other("the journal doesn't take the events"));
        }
        let mut log = self.log.state();
        // A founder's history and vote must not be stored without its first entry, which has the members.
        let has_begun = log.end > 0 || applied.last.is_some();
        let (history, vote) = if has_begun { (log.history, log.vote) } else { (stored.history, stored.vote) };
        let first_needed = log.first_needed_record(applied.last);
        let log_end = log.end;
        drop(log);
        let past = history.map_or(stored.past, Past::Raft);
        let new = Checkpoint { history, past, vote, applied, log: (first_needed, log_end), ..*stored };
        write_file(&self.checkpoint_path, &new)?;
        self.state().checkpointed = new.applied.last;
        *stored = new;
        // Only the stored checkpoint lets a restart do without the earlier records.
        let mut wal = self.log.wal();
        wal.release(first_needed);
        if let Some(age) = self.stream.retention_age() {
            wal.erase(first_needed, age)?;
        }
        Ok(())
    }

    /// Marks the stream as partial, before a catch-up changes its files.
    pub(crate) fn begin_catch_up(&self) -> io::Result<()> {
        if self.partial_path.exists() {
            // An earlier attempt may have failed to sync the mark.
            files::sync_parent(&self.partial_path)?;
        } else {
            files::replace(&self.partial_path, b"")?;
        }
        self.state().is_partial = true;
        Ok(())
    }

    /// Makes what a catch-up has copied durable, and then removes the mark that the stream is partial.
    pub(crate) fn end_catch_up(&self) -> io::Result<()> {
        if !self.stream.flush(self.stream.committed()) {
            return Err(io::Error::other("the journal doesn't take the events"));
        }
        self.checkpoint()?;
        let is_marked = self.partial_path.exists();
        if is_marked {
            fs::remove_file(&self.partial_path)?;
        }
        // An earlier attempt may have removed the mark, and failed to sync that.
        let is_partial = self.state().is_partial;
        if is_marked || is_partial {
            files::sync_parent(&self.partial_path)?;
        }
        self.state().is_partial = false;
        Ok(())
    }
}

impl Machine {
    pub(crate) fn new(shared: Shared) -> Self {
        Self(Arc::new(shared))
    }

    /// Runs a job that waits for the disk.
    pub(crate) fn unblock<T: Send + 'static, F: FnOnce(&Shared) -> T + Send + 'static>(
        &self,
        job: F,
    ) -> impl Future<Output = T> + Send + use<T, F> {
        let machine = self.clone();
        self.world.unblock(move || job(&machine))
    }

    /// If too many events are only in memory, waits until the journal has the applied ones, or fails to take
    /// them.
    pub(crate) async fn wait_for_journal(&self) {
        if self.stream.unwritten_bytes() > MAX_UNWRITTEN_BYTES {
            let next = *self.next.borrow();
            let _ = self.unblock(move |machine| machine.stream.flush(next)).await;
        }
    }

    /// Applies a committed entry to the stream. Fails once the run has ended, or if the stream has led and
    /// the entry is another leader's.
    pub(crate) async fn apply_entry(&self, StoredEntry { id, content }: StoredEntry) -> io::Result<()> {
        let (is_own, mut next) = {
            let state = self.state();
            assert!(
                Some(id.index) > state.applied.last.map(|last| last.index),
                "entries are applied in order"
            );
            // The stream of a former leader has uncommitted events, so it must be opened again first.
            if state.is_closed || state.leading.is_some_and(|own| !id.is_from(own)) {
                return Err(deposed());
            }
            (state.leading.is_some(), state.applied.next)
        };
        match &content {
            Content::Change(Change::Events(events)) => next = self.apply_events(events, next, is_own).await?,
            Content::Change(change) if !is_own => self.apply_to_consumers(change).await?,
            Content::Change(_) | Content::Blank | Content::Members(_) => {}
        }
        let mut state = self.state();
        match content {
            Content::Blank => state.unfinished = None,
            Content::Change(change) => state.applied.note(&change, is_own),
            Content::Members(members) => state.applied.members = (Some(id), members),
        }
        state.applied.last = Some(id);
        state.applied.next = next;
        drop(state);
        self.next.send_replace(next);
        Ok(())
    }

    /// Commits a batch that should begin at `next`, and returns where the following batch should begin.
    /// `is_own` says that this replica has proposed the batch.
    async fn apply_events(&self, events: &Events, next: Sequence, is_own: bool) -> io::Result<Sequence> {
        // A leader steps down when openraft rejects one of its batches, but its next batch may already be in
        // the log. That batch doesn't continue the stream, so it is skipped.
        if events.0.first() != next {
            tracing::warn!(
                ?events,
                next,
                "unacknowledged events are void, because earlier ones were rejected"
            );
            return Ok(next);
        }
        if !is_own {
            self.wait_for_journal().await;
        }
        self.stream.commit(&events.0).map_err(io::Error::other)?;
        Ok(events.0.end())
    }

    /// Writes another replica's change. A value in chunks is written with its last one.
    async fn apply_to_consumers(&self, change: &Change) -> io::Result<()> {
        let parts = match change {
            Change::State(part) | Change::DeadLetter(part) => match self.state().assemble(part) {
                Some(parts) => parts,
                // Further chunks of the value are yet to come, or a snapshot has brought it.
                None => return Ok(()),
            },
            Change::Events(_) | Change::Begin(_) | Change::Progress(_) | Change::Removed(_) => Vec::new(),
        };
        let change = change.clone();
        self.unblock(move |machine| machine.write(&change, &parts)).await
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let mut state = self.state();
        state.snapshot = Some(state.applied.clone());
        Ok(state.applied.clone().into_snapshot(None))
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, alias::StoredMembershipOf<Types>)> {
        let applied = &self.state().applied;
        Ok((applied.last.map(Into::into), applied.stored_members()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.apply_entry(entry.into()).await?;
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        _: &alias::SnapshotMetaOf<Types>,
        data: SnapshotData,
    ) -> io::Result<()> {
        let SnapshotData { applied, copy_stream } = data;
        if self.state().leading.is_some() {
            return Err(deposed());
        }
        tracing::debug!(last = ?applied.last, next = applied.next, "installing a snapshot");
        self.state().installing = Some(applied.next);
        if let Some(copy_stream) = copy_stream {
            copy_stream(self.clone()).await?;
        }
        {
            let mut state = self.state();
            // The count of dead letters stays this replica's own, because the leader's numbers may differ.
            let applied = Applied { dead_letters: state.applied.dead_letters, ..applied };
            self.next.send_replace(applied.next);
            state.unfinished = None;
            state.snapshot = Some(applied.clone());
            state.applied = applied;
        }
        // The log has a gap before its next entry, which only a checkpoint closes.
        self.unblock(Shared::end_catch_up).await?;
        self.state().installing = None;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.state().snapshot.clone().map(|applied| applied.into_snapshot(None)))
    }
}

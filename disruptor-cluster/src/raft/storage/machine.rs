//! Raft's state machine, which is the stream.
//!
//! Applying a batch only advances the stream's committed sequence, and the journal gets the events later. So
//! an entry is durable only in the log, until a [checkpoint](Shared::store_checkpoint) has synced the
//! stream's files. The log drops no entry before that.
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
use super::history_mark;
use super::log::Log;
use super::wal::closed;
use crate::raft::formats::checkpoint::Checkpoint;
use crate::raft::formats::message::Past;
use crate::raft::formats::types::{
    Applied, Ballot, Change, Content, Events, Id, LARGE_BYTES, LogId, Part, StoredEntry, Types, content_bytes,
};
use crate::raft::world::World;
use crate::replication::consumers::{is_group_or_awaited_note, uncommitted_groups_and_notes};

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
    pub(crate) applied_end: watch::Sender<Sequence>,
    pub(crate) checkpoint_path: PathBuf,
    /// The last contents of that file. It is locked while the file is written, and `None` once the file
    /// belongs to the next run.
    pub(crate) last_checkpoint: Mutex<Option<Checkpoint>>,
    /// The file that stores [`State::is_mid_catch_up`].
    pub(crate) catch_up_mark_path: PathBuf,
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
    /// While a snapshot is being installed, or the leader's stream is otherwise copied: the sequence after
    /// the leader's last event, for reporting the lag. The replica refuses snapshots meanwhile.
    pub(crate) copying_up_to: Option<Sequence>,
    /// Whether a catch-up, which copies the leader's events and consumers into this replica's files, has
    /// begun and not ended. The stream is partial meanwhile. The replica takes no entries, because they
    /// wouldn't bring the data that is still to be copied.
    pub(crate) is_mid_catch_up: bool,
    /// Set if the leader's events begin at this sequence, after the end of this stream.
    pub(crate) must_replace_stream_at: Option<Sequence>,
    pub(crate) is_closed: bool,
}

impl State {
    pub(crate) fn new(applied: Applied) -> Self {
        // `applied` serves as openraft's current snapshot. There is none before the first entry.
        let snapshot = applied.last.map(|_| applied.clone());
        Self { checkpointed: applied.last, snapshot, applied, ..Self::default() }
    }

    /// Returns what the next checkpoint may cover, which is usually everything applied so far.
    pub(crate) fn applied_for_checkpoint(&self) -> &Applied {
        self.unfinished.as_ref().map_or(&self.applied, |value| &value.before)
    }

    /// Collects the chunks of a value, which is a saved state or a dead letter. Returns them all once `part`
    /// is the last, and `None` until then.
    fn assemble(&mut self, part: &Part) -> Option<Vec<Part>> {
        let is_first = part.offset == 0;
        if is_first && part.is_last() {
            return Some(vec![part.clone()]);
        }
        if is_first {
            self.unfinished = Some(Unfinished { parts: Vec::new(), before: self.applied.clone() });
        }
        // This replica may have installed a snapshot that was taken between two chunks. It then gets only the
        // later chunks. Ignore them, because the snapshot has brought the whole value.
        let value = self.unfinished.as_mut()?;
        if part.offset != value.parts.last().map_or(0, |last| last.offset + last.bytes.len()) {
            return None;
        }
        value.parts.push(part.clone());
        if !part.is_last() {
            return None;
        }
        self.unfinished.take().map(|value| value.parts)
    }

    /// Fails if the stream is closed, or if this replica was the leader and the entry is another leader's.
    fn check_entry(&self, id: Id) -> io::Result<()> {
        assert!(Some(id.index) > self.applied.last.map(|last| last.index), "entries are applied in order");
        // A former leader's stream may still have uncommitted events. So the stream must be opened again
        // before it takes another leader's entry.
        let has_lost_lead = self.leading.is_some_and(|own_ballot| !id.is_from(own_ballot));
        if self.is_closed || has_lost_lead {
            return Err(deposed());
        }
        Ok(())
    }
}

impl Applied {
    fn track_change(&mut self, change: &Change, is_own: bool) {
        match change {
            Change::Events(_) | Change::Begin(_) => {}
            Change::Progress(all) => {
                self.positions.extend(all.iter().map(|it| (it.consumer.clone(), it.position)))
            }
            // A saved state or a dead letter may span several entries. Only its last part is recorded.
            Change::State(part) | Change::DeadLetter(part) if !part.is_last() => {}
            Change::State(part) => {
                // A leader doesn't resend a listed state whose sequence is unchanged.
                self.large_states.remove(&part.consumer);
                // Consumer groups and notes are stored as saved states too, but can change while their
                // sequence stays the same. So they are never listed.
                if part.total >= LARGE_STATE_BYTES && !is_group_or_awaited_note(&part.consumer) {
                    self.large_states.insert(part.consumer.clone(), part.next);
                }
            }
            // The entry has the leader's number for the letter, and a follower may number it differently. So
            // a follower updates `dead_letters` in `add_dead_letter`, and not here.
            Change::DeadLetter(_) if !is_own => {}
            Change::DeadLetter(Part { next: letter_number, .. }) => {
                self.dead_letters = self.dead_letters.max(*letter_number + 1);
            }
            Change::Removed(consumer) => {
                self.positions.remove(consumer);
                self.large_states.remove(consumer);
            }
        }
    }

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

    /// Groups and notes are stored as consumers, so `names`, the leader's consumers, lists them too.
    pub(crate) fn remove_groups_and_notes_except(&self, names: &[String]) -> io::Result<()> {
        let uncommitted = self.read(|source| io::Result::Ok(uncommitted_groups_and_notes(source, names)))?;
        for name in &uncommitted {
            self.consumers.remove_consumer(name).map_err(io::Error::other)?;
        }
        Ok(())
    }

    pub(crate) fn add_dead_letter(&self, letter: &[u8]) -> io::Result<()> {
        let number = self.consumers.add_dead_letter(letter).map_err(io::Error::other)?;
        self.count_dead_letter(number);
        Ok(())
    }

    /// Records that the leader has the dead letter with this number, which is the number on this replica.
    pub(super) fn count_dead_letter(&self, number: Sequence) {
        let mut state = self.state();
        // The letters with numbers below `dead_letters` are known to be replicated. If this replica becomes
        // the leader, it sends only the later ones. So count this letter only if all earlier ones are
        // counted: the other replicas may lack an uncounted one.
        if number == state.applied.dead_letters {
            state.applied.dead_letters += 1;
        }
    }

    /// Writes a leader's change to the files of the consumers. For a saved state or a dead letter, `parts`
    /// has all its chunks. For other changes, it is empty.
    fn write_to_consumers(&self, change: &Change, parts: &[Part]) -> io::Result<()> {
        match change {
            Change::Begin(names) => {
                // Undo the changes to the consumers that an earlier leader never committed.
                self.remove_groups_and_notes_except(names)?;
                let positions = self.state().applied.positions.clone();
                for (consumer, position) in positions {
                    // Progress over an empty range sets the position, even if that moves the consumer back.
                    let reset = Progress { consumer, from: position, position, outcomes: Vec::new() };
                    self.consumers.apply(&reset).map_err(io::Error::other)?;
                }
                Ok(())
            }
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

    /// Makes the applied entries durable in the stream's files, and stores a checkpoint that says so. The log
    /// can then drop these entries.
    pub(crate) fn store_checkpoint(&self) -> io::Result<()> {
        let mut stored_guard = lock(&self.last_checkpoint);
        let stored = stored_guard.as_mut().ok_or_else(closed)?;
        let applied = self.state().applied_for_checkpoint().clone();
        // This does nothing on a real machine. It is where the simulation makes the disk fail.
        self.world.check_disk()?;
        // Store the positions first. That may let retention remove old events, and so free disk space for the
        // new ones.
        self.stream.store_positions().map_err(io::Error::other)?;
        self.sync_events(applied.next)?;
        let new = self.next_checkpoint(stored, applied);
        let (first_needed_record, _) = new.log;
        // `past` says where the events come from. After an operator's recovery, `history_mark` keeps it
        // in a separate file too, in case the checkpoint gets damaged.
        if new.past != stored.past {
            let raft = self.checkpoint_path.parent().expect("the checkpoint is in Raft's directory");
            history_mark::write(raft, new.past)?;
        }
        write_file(&self.checkpoint_path, &new)?;
        self.state().checkpointed = new.applied.last;
        *stored = new;
        // Do this last, because a restart needs the log's old records until the new checkpoint is stored.
        let mut wal = self.log.wal();
        wal.allow_removal_before(first_needed_record);
        // That only allows the removal, and a log with few writes may keep the records for a long time. But
        // they contain copies of events. So if retention limits the age of events, erase the records too.
        // A full disk needs their space at once.
        if let Some(age) =
            self.stream.lacks_room().then_some(std::time::Duration::ZERO).or(self.stream.retention_age())
        {
            wal.erase_if_due(first_needed_record, age)?;
        }
        Ok(())
    }

    fn sync_events(&self, end: Sequence) -> io::Result<()> {
        if !self.stream.flush(end) {
            return Err(io::Error::other("the journal doesn't take the events"));
        }
        Ok(())
    }

    /// Returns the checkpoint that follows the `stored` one. It covers the `applied` entries, and describes
    /// the log as it is now.
    fn next_checkpoint(&self, stored: &Checkpoint, applied: Applied) -> Checkpoint {
        let mut log = self.log.state();
        // The log's first entry names the members. Don't store a new `history` or `vote` before that entry
        // exists. A crash could otherwise leave a history without members, and no replica could then create
        // the Raft group.
        let has_first_entry = log.end > 0 || applied.last.is_some();
        let (history, vote) =
            if has_first_entry { (log.history, log.vote) } else { (stored.history, stored.vote) };
        let needed_records = (log.first_needed_record(applied.last), log.end);
        drop(log);
        // A replica that starts over with an empty log has no `history`, but keeps its events, and so its
        // `past`.
        let past = history.map_or(stored.past, Past::Raft);
        Checkpoint { history, past, vote, applied, log: needed_records, ..*stored }
    }

    /// Marks that a catch-up has begun, before it changes the stream's files. The mark is an empty file, so
    /// that it survives a crash.
    pub(crate) fn begin_catch_up(&self) -> io::Result<()> {
        if self.catch_up_mark_path.exists() {
            // An earlier attempt may have failed to sync the mark.
            files::sync_parent(&self.catch_up_mark_path)?;
        } else {
            files::replace(&self.catch_up_mark_path, b"")?;
        }
        self.state().is_mid_catch_up = true;
        Ok(())
    }

    /// Makes what a catch-up has copied durable, and then removes its mark.
    pub(crate) fn end_catch_up(&self) -> io::Result<()> {
        self.sync_events(self.stream.committed())?;
        self.store_checkpoint()?;
        if self.catch_up_mark_path.exists() {
            fs::remove_file(&self.catch_up_mark_path)?;
            files::sync_parent(&self.catch_up_mark_path)?;
        } else if self.state().is_mid_catch_up {
            // An earlier attempt may have removed the file, and failed to sync that.
            files::sync_parent(&self.catch_up_mark_path)?;
        }
        self.state().is_mid_catch_up = false;
        Ok(())
    }

    /// Takes over `applied` from the leader's snapshot, and makes it openraft's current snapshot. Drops any
    /// saved state or dead letter that has arrived only in part.
    fn replace_applied(&self, applied: Applied) {
        let mut state = self.state();
        // Keep this replica's count of dead letters, because the leader may number its letters differently.
        let applied = Applied { dead_letters: state.applied.dead_letters, ..applied };
        self.applied_end.send_replace(applied.next);
        state.unfinished = None;
        state.snapshot = Some(applied.clone());
        state.applied = applied;
    }
}

impl Machine {
    pub(crate) fn new(shared: Shared) -> Self {
        Self(Arc::new(shared))
    }

    /// Runs a job that waits for the disk, away from the node's thread, which must never block.
    pub(crate) fn unblock<T: Send + 'static, F: FnOnce(&Shared) -> T + Send + 'static>(
        &self,
        job: F,
    ) -> impl Future<Output = T> + Send + use<T, F> {
        let machine = self.clone();
        self.world.unblock(move || job(&machine))
    }

    /// If too many events are only in memory, waits until the journal has synced all applied events. A
    /// failure of the journal ends the wait too, and isn't reported here.
    pub(crate) async fn wait_if_journal_lags(&self) {
        if self.stream.unwritten_bytes() > MAX_UNWRITTEN_BYTES {
            let end = *self.applied_end.borrow();
            let _ = self.unblock(move |machine| machine.stream.flush(end)).await;
        }
    }

    /// Applies a committed entry to the stream. Fails if `check_entry` refuses the entry.
    pub(crate) async fn apply_entry(&self, StoredEntry { id, content }: StoredEntry) -> io::Result<()> {
        let (is_own, old_next) = {
            let state = self.state();
            state.check_entry(id)?;
            // While this replica leads, `check_entry` accepts only the entries that it has proposed itself.
            (state.leading.is_some(), state.applied.next)
        };
        let next = match &content {
            Content::Change(Change::Events(events)) => self.apply_events(events, old_next, is_own).await?,
            // The leader has nothing to write, because its consumers wrote their files before the commit.
            Content::Change(change) if !is_own => self.apply_to_consumers(change).await.map(|()| old_next)?,
            _ => old_next,
        };
        let mut state = self.state();
        match content {
            // Each new leader begins with a blank entry. If the earlier leader has sent only some chunks of a
            // saved state or a dead letter, the rest will never come.
            Content::Blank => state.unfinished = None,
            Content::Change(change) => state.applied.track_change(&change, is_own),
            Content::Members(members) => state.applied.members = (Some(id), members),
        }
        state.applied.last = Some(id);
        state.applied.next = next;
        drop(state);
        self.applied_end.send_replace(next);
        Ok(())
    }

    /// Commits a batch that should begin at `next`, and returns where the following batch should begin.
    /// `is_own` says that this replica has proposed the batch.
    async fn apply_events(&self, events: &Events, next: Sequence, is_own: bool) -> io::Result<Sequence> {
        // Skip a batch that doesn't begin at `next`. This happens when openraft has rejected one of a
        // leader's batches: the leader then steps down, but its following batch may already be in the log.
        if events.0.first() != next {
            tracing::warn!(
                ?events,
                next,
                "unacknowledged events are void, because earlier ones were rejected"
            );
            return Ok(next);
        }
        if !is_own {
            // A leader needn't wait here, because it waits after each batch that it proposes.
            self.wait_if_journal_lags().await;
        }
        // Committing does work for each event, such as recording its id and its timer. So a large batch is
        // committed on another thread, where it can't hold up the node's other tasks.
        let committed = if events.bytes() < LARGE_BYTES {
            self.stream.commit(&events.0)
        } else {
            let batch = Arc::clone(&events.0);
            self.unblock(move |machine| machine.stream.commit(&batch)).await
        };
        committed.map_err(io::Error::other)?;
        Ok(events.0.end())
    }

    /// Writes the leader's change to the files of the consumers. A saved state or a dead letter may arrive in
    /// several chunks, and is written when its last chunk arrives.
    async fn apply_to_consumers(&self, change: &Change) -> io::Result<()> {
        let parts = match change {
            Change::State(part) | Change::DeadLetter(part) => match self.state().assemble(part) {
                Some(parts) => parts,
                // Either further chunks are yet to come, or a snapshot has already brought the whole value.
                None => return Ok(()),
            },
            Change::Events(_) | Change::Begin(_) | Change::Progress(_) | Change::Removed(_) => Vec::new(),
        };
        let change = change.clone();
        self.unblock(move |machine| machine.write_to_consumers(&change, &parts)).await
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = SnapshotData;

    /// Only records what is applied. A snapshot holds no events or consumers: the replica that installs it
    /// fetches those from the leader.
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
        let mut bytes_since_pause = 0;
        while let Some((entry, responder)) = entries.try_next().await? {
            bytes_since_pause += content_bytes(&entry);
            self.apply_entry(entry.into()).await?;
            if let Some(responder) = responder {
                responder.send(());
            }
            // One thread runs all Raft groups and connections of this node. Yield during a long backlog, so
            // that the thread still sends its pings. Otherwise the other nodes would hold elections.
            if bytes_since_pause >= LARGE_BYTES {
                bytes_since_pause = 0;
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    /// The snapshot only records what is `applied`, so `copy_stream` first fetches the leader's events and
    /// consumers.
    async fn install_snapshot(
        &mut self,
        _: &alias::SnapshotMetaOf<Types>,
        data: SnapshotData,
    ) -> io::Result<()> {
        let SnapshotData { applied, copy_stream } = data;
        // If this replica has been the leader, its stream may have uncommitted events. The stream must then
        // be closed and opened again before it takes a snapshot.
        if self.state().leading.is_some() {
            return Err(deposed());
        }
        tracing::debug!(last = ?applied.last, next = applied.next, "installing a snapshot");
        self.state().copying_up_to = Some(applied.next);
        if let Some(copy_stream) = copy_stream {
            copy_stream(self.clone()).await?;
        }
        self.replace_applied(applied);
        // A restart can't replay the entries that the snapshot replaces, because this replica's log lacks
        // them. So `end_catch_up` stores a checkpoint that covers them.
        self.unblock(Shared::end_catch_up).await?;
        self.state().copying_up_to = None;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.state().snapshot.clone().map(|applied| applied.into_snapshot(None)))
    }
}

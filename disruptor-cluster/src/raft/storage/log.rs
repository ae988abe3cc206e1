//! A group's log as openraft sees it. All entries since the last purge are in memory, and share their batches
//! with the stream. The [`Wal`] is read only at a start.
//!
//! A change shows in memory at once, and its record then waits for the disk. Raft's promises rest on three
//! rules:
//!
//! - One job at a time writes, so votes, entries and truncations reach the disk in their order. Records that
//!   arrive meanwhile share the next sync.
//! - openraft hears of a record only after its sync. After a failed write, all later ones fail, too.
//! - The commit index needn't be durable, because a leader announces it again. It starts no write, and is
//!   only added to the next one.
//!
//! An index numbers Raft's entries. A sequence numbers either the stream's events or the chunks of the `Wal`.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io::{self, ErrorKind};
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use disruptor_engine::memory::Reservation;
use disruptor_engine::replica::WriteAhead;
use disruptor_engine::{Sequence, lock};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, LogIdOptionExt};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::wal::{OpenLogs, Record, Wal, closed, entries_in, last_events_end};
use crate::raft::formats::checkpoint::Checkpoint;
use crate::raft::formats::types::{
    Ballot, Change, Entry, HistoryId, Id, LogId, Types, Vote, content_bytes, next_index,
};
use crate::raft::world::World;

/// The size at which an append request takes no more entries.
const MAX_APPEND_BYTES: u64 = 1 << 20;

/// The memory of an entry and its batch, apart from the contents.
const ENTRY_BYTES: u64 = 256;

type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;

#[derive(Clone)]
pub(crate) struct Log(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    wal: Mutex<Wal>,
    raft_directory: PathBuf,
    world: Arc<dyn World>,
    stream: Arc<WriteAhead>,
    activity: Activity,
}

/// Wakes the tasks that sleep while nothing happens in the log. Each task has its own `Notify`, which keeps a
/// wake-up for it if it isn't waiting at that moment.
#[derive(Default)]
pub(crate) struct Activity {
    pub(crate) group: Notify,
    pub(crate) upkeep: Notify,
    pub(crate) proposals: Notify,
    pub(crate) following: Notify,
}

impl Activity {
    fn notify_all(&self) {
        for task in [&self.group, &self.upkeep, &self.proposals, &self.following] {
            task.notify_one();
        }
    }
}

/// An entry in memory.
struct Held {
    entry: Entry,
    /// The size of all entries that were appended before it, including any that have been removed since.
    bytes_before: u64,
}

/// A write to the [`Wal`] that has entries.
struct Written {
    first_record: Sequence,
    highest_index: u64,
}

#[derive(Default)]
pub(crate) struct State {
    entries: VecDeque<Held>,
    /// The size of all entries that were ever appended.
    pub(crate) total_bytes: u64,
    pub(crate) purged: Option<Id>,
    pub(crate) vote: Option<Ballot>,
    pub(crate) history: Option<HistoryId>,
    pub(crate) committed: Option<Id>,
    /// Whether the next write records `committed`. It needs no sync of its own.
    has_new_commit: bool,
    unwritten: Vec<Record>,
    callbacks: Vec<Callback>,
    /// When the running write began.
    pub(crate) writing_since: Option<Instant>,
    /// How long the last write took, with its wait for a thread.
    write_time: Option<Duration>,
    /// The writes with entries that no checkpoint covers.
    writes: VecDeque<Written>,
    /// The end of the [`Wal`].
    pub(crate) end: Sequence,
    /// Set once a write has failed.
    is_closed: bool,
}

impl State {
    /// Returns the id of the last entry, even if that entry has been purged from memory.
    pub(crate) fn last(&self) -> Option<Id> {
        self.entries.back().map(|held| held.entry.log_id.into()).or(self.purged)
    }

    /// Returns how long the last write took.
    pub(crate) fn write_time(&self) -> Duration {
        // The first write may be slow, because all Raft groups write at once after a start. Until it ends,
        // report how long it has been running.
        self.write_time.or_else(|| self.writing_since.map(|since| since.elapsed())).unwrap_or_default()
    }

    /// Returns the offset in `entries` of the first entry that has at least this index.
    fn offset_of(&self, index: u64) -> usize {
        self.entries.partition_point(|held| held.entry.log_id.index < index)
    }

    /// Returns the size of the entry `index`, and of all entries that were appended after it. That includes
    /// entries that a truncation has removed since.
    pub(crate) fn bytes_from(&self, index: u64) -> u64 {
        self.entries.get(self.offset_of(index)).map_or(0, |held| self.total_bytes - held.bytes_before)
    }

    /// Returns the stream's sequence after the last event in the log, or `None` if no entry in memory has
    /// events.
    pub(crate) fn events_end(&self) -> Option<Sequence> {
        self.entries.iter().rev().find_map(|held| match &held.entry.payload {
            EntryPayload::Normal(Change::Events(events)) => Some(events.0.end()),
            _ => None,
        })
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().map(|held| &held.entry)
    }

    /// Appends an entry in memory. It replaces any entries with the same or a higher index.
    fn push(&mut self, entry: Entry) {
        self.truncate(entry.log_id.index);
        let bytes = content_bytes(&entry);
        self.entries.push_back(Held { entry, bytes_before: self.total_bytes });
        self.total_bytes += bytes as u64 + ENTRY_BYTES;
    }

    fn truncate(&mut self, index: u64) {
        // Every append calls this, and usually removes nothing. The check saves the search in that case.
        if self.entries.back().is_some_and(|last| last.entry.log_id.index >= index) {
            self.entries.truncate(self.offset_of(index));
        }
    }

    pub(crate) fn purge(&mut self, last: Id) {
        self.entries.drain(..self.offset_of(last.index + 1));
        self.purged = Some(last);
        if self.entries.is_empty() {
            // A quiet log gives its capacity back.
            self.entries = VecDeque::new();
        }
    }

    /// Empties the log, which then begins after `last`. That entry counts as committed. This writes nothing:
    /// the change reaches the disk with the next checkpoint.
    pub(crate) fn begin_history(&mut self, history: HistoryId, vote: Ballot, last: Id) {
        assert!(self.writing_since.is_none(), "a history begins before anything is written");
        *self = Self {
            history: Some(history),
            vote: Some(vote),
            purged: Some(last),
            committed: Some(last),
            // The `Wal` stays as it is, so the next write continues at its end.
            end: self.end,
            ..Self::default()
        };
    }

    /// Replays a record that begins at this sequence of the [`Wal`].
    fn load(&mut self, sequence: Sequence, record: Record) {
        match record {
            Record::Entry(entry) => {
                self.writes.push_back(Written { first_record: sequence, highest_index: entry.id.index });
                self.push(entry.into());
            }
            // `vote` and `committed` were loaded from the checkpoint, which may be newer than this record. So
            // neither may move back.
            Record::Vote(vote) => self.vote = self.vote.max(Some(vote)),
            Record::Truncate(last) => self.truncate(next_index(last)),
            Record::Committed(id) => self.committed = self.committed.max(Some(id)),
            Record::History(history) => self.history = Some(history),
        }
    }

    /// Returns the sequence from which a restart must read the `Wal`, given a checkpoint that covers the
    /// entries up to `applied`. Forgets the writes before that sequence.
    pub(crate) fn first_needed_record(&mut self, applied: Option<Id>) -> Sequence {
        let is_covered = |write: &Written| write.highest_index < next_index(applied);
        while self.writes.front().is_some_and(is_covered) {
            self.writes.pop_front();
        }
        self.writes.front().map_or(self.end, |oldest| oldest.first_record)
    }

    /// `new_end` is the end of the `Wal` after the write, or the write's error.
    fn finish_write(&mut self, first_record: Sequence, records: &[Record], new_end: &io::Result<Sequence>) {
        assert_eq!(self.end, first_record, "only one job at a time writes the log");
        let now = Instant::now();
        self.write_time = self.writing_since.map(|since| now - since);
        // Start timing the next write, which may follow at once. If none does, `run_write_job` clears
        // `writing_since`.
        self.writing_since = Some(now);
        match new_end {
            Ok(end) => self.end = *end,
            Err(_) => self.is_closed = true,
        }
        // Remember where this write's entries are in the `Wal`. A restart must read them, until a checkpoint
        // covers them.
        if let Some(highest_index) = entries_in(records).map(|entry| entry.id.index).max() {
            self.writes.push_back(Written { first_record, highest_index });
        }
    }
}

impl Log {
    /// Reads the log that follows a checkpoint. Damage is [`ErrorKind::InvalidData`].
    pub(crate) fn open(
        directory: &Path,
        checkpoint: &Checkpoint,
        open_logs: &Arc<OpenLogs>,
        world: Arc<dyn World>,
        stream: Arc<WriteAhead>,
    ) -> io::Result<Self> {
        let applied = checkpoint.applied.last;
        let vote = checkpoint.vote;
        let history = checkpoint.history;
        let mut state = State { vote, history, committed: applied, ..State::default() };
        let (first_needed, known_end) = checkpoint.log;
        let (wal, end) = Wal::open(directory, first_needed, known_end, open_logs, |sequence, record| {
            state.load(sequence, record)
        })?;
        state.end = end;
        // The records that were read may include entries that the checkpoint already covers.
        if let Some(applied) = applied {
            state.purge(applied);
        }
        // The entries must follow `applied` without a gap, and reach the last committed entry.
        let has_gap =
            state.entries().zip(next_index(applied)..).any(|(entry, index)| entry.log_id.index != index);
        if has_gap || state.last() < state.committed {
            return Err(io::Error::new(ErrorKind::InvalidData, "its Raft log lacks entries"));
        }
        let shared = Shared {
            state: Mutex::new(state),
            wal: Mutex::new(wal),
            raft_directory: directory.parent().expect("a log is in Raft's directory").to_owned(),
            world,
            stream,
            activity: Activity::default(),
        };
        Ok(Self(Arc::new(shared)))
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0.state)
    }

    /// Locks the files, which may take as long as a write.
    pub(crate) fn wal(&self) -> MutexGuard<'_, Wal> {
        lock(&self.0.wal)
    }

    pub(crate) fn stream(&self) -> &WriteAhead {
        &self.0.stream
    }

    pub(crate) fn activity(&self) -> &Activity {
        &self.0.activity
    }

    pub(crate) fn resize_reservation(&self, memory: &mut Reservation) {
        memory.resize(self.state().bytes_from(0) as usize);
    }

    /// Sets the log's history, and starts writing that to the disk. If the log already has a history, it
    /// keeps that one. Returns the history in effect.
    pub(crate) fn adopt(&self, history: HistoryId) -> HistoryId {
        let mut state = self.state();
        if let Some(own) = state.history {
            return own;
        }
        state.history = Some(history);
        state.unwritten.push(Record::History(history));
        // Nobody waits for this write. If it fails, so do all later ones.
        self.submit(state, Box::new(drop));
        history
    }

    /// Sets the log's history on the replica that founds the group. If the log already has a history, it
    /// keeps that one. Returns the history in effect.
    ///
    /// Unlike [`adopt`](Self::adopt), this starts no write. The history must reach the disk together with the
    /// first entry, which names the members. Otherwise a crash could leave a history without members, and no
    /// replica could found the group any more.
    pub(crate) fn adopt_with_first_entry(&self, history: HistoryId) -> HistoryId {
        let mut state = self.state();
        if let Some(own) = state.history {
            return own;
        }
        state.history = Some(history);
        state.unwritten.push(Record::History(history));
        history
    }

    /// Has a job write the unwritten records. `callback` gets the result after the sync.
    fn submit(&self, mut state: MutexGuard<'_, State>, callback: Callback) {
        state.callbacks.push(callback);
        if state.writing_since.is_none() {
            state.writing_since = Some(Instant::now());
            drop(state);
            let log = self.clone();
            let runtime = Handle::current();
            self.0.world.run(Box::new(move || log.run_write_job(&runtime)));
        }
        self.0.activity.notify_all();
    }

    /// Writes and syncs the unwritten records until no callback is waiting. This blocks on the disk.
    fn run_write_job(&self, runtime: &Handle) {
        let mut state = self.state();
        while !state.callbacks.is_empty() {
            let mut records = std::mem::take(&mut state.unwritten);
            if std::mem::take(&mut state.has_new_commit) {
                // This record goes last, so that a crash never leaves it on the disk without the entry that
                // it commits.
                records.extend(state.committed.map(Record::Committed));
            }
            let State { end: first_record, is_closed, .. } = *state;
            let callbacks = std::mem::take(&mut state.callbacks);
            drop(state);

            let events_end = last_events_end(&records);
            let written = if is_closed {
                Err(closed())
            } else {
                self.0.world.check_disk().and_then(|()| self.wal().write(&records))
            };
            self.state().finish_write(first_record, &records, &written);
            let is_synced = written.is_ok();
            // Run the callbacks on the runtime. They wake several tasks, and each wake-up from this thread
            // would cost a system call. The runtime has one thread, so the callbacks stay in order.
            runtime.spawn(async move {
                for callback in callbacks {
                    callback(match &written {
                        Ok(_) => Ok(()),
                        Err(error) => Err(io::Error::other(error.to_string())),
                    });
                }
            });
            if is_synced && let Some(end) = events_end {
                self.0.stream.synced(end);
            }
            state = self.state();
        }
        state.writing_since = None;
    }

    /// Changes the state, and waits until the record of that change is durable.
    async fn write(&self, change: impl FnOnce(&mut State) -> Record) -> io::Result<()> {
        let (sender, written) = oneshot::channel();
        {
            let mut state = self.state();
            let record = change(&mut state);
            state.unwritten.push(record);
            self.submit(state, Box::new(move |result| drop(sender.send(result))));
        }
        written.await.unwrap_or_else(|_| Err(closed()))
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let state = self.state();
        let start = match range.start_bound() {
            Bound::Included(index) => state.offset_of(*index),
            Bound::Excluded(index) => state.offset_of(index + 1),
            Bound::Unbounded => 0,
        };
        let entries = state.entries.range(start..).map(|held| &held.entry);
        Ok(entries.take_while(|entry| range.contains(&entry.log_id.index)).cloned().collect())
    }

    /// Returns the entries from the index `start` to before `end`, but only about `MAX_APPEND_BYTES` of them.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let state = self.state();
        let mut entries = state.entries.range(state.offset_of(start)..).peekable();
        // `bytes_before` is a running total, so this takes the entries that begin within `MAX_APPEND_BYTES`
        // of the first one. The first one is taken whatever its size.
        let start_bytes = entries.peek().map_or(0, |first| first.bytes_before);
        let fitting = entries
            .take_while(|held| held.entry.log_id.index < end)
            .take_while(|held| held.bytes_before < start_bytes + MAX_APPEND_BYTES);
        Ok(fitting.map(|held| held.entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.state().vote.map(Into::into))
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.state();
        Ok(LogState {
            last_purged_log_id: state.purged.map(Into::into),
            last_log_id: state.last().map(Into::into),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.write(|state| Record::Vote(*state.vote.insert((*vote).into()))).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut state = self.state();
        state.committed = committed.map(Into::into);
        state.has_new_commit = true;
        self.0.activity.notify_all();
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.state().committed.map(Into::into))
    }

    async fn append<I: IntoIterator<Item = Entry> + Send>(
        &mut self,
        entries: I,
        callback: IOFlushed<Types>,
    ) -> io::Result<()> {
        let mut state = self.state();
        for entry in entries {
            assert!(entry.log_id.index >= next_index(state.committed), "a committed entry never changes");
            state.push(entry.clone());
            state.unwritten.push(Record::Entry(entry.into()));
        }
        self.submit(state, Box::new(move |result| callback.io_completed(result)));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let events = |entry: &Entry| match &entry.payload {
            EntryPayload::Normal(Change::Events(events)) if entry.log_id.index >= last.next_index() => {
                Some(events.0.clone())
            }
            _ => None,
        };
        let batches: Vec<_> = self.state().entries().filter_map(events).collect();
        if !batches.is_empty() {
            let raft = self.0.raft_directory.clone();
            self.0.world.unblock(move || super::dropped::keep(&raft, &batches)).await?;
        }
        let truncate = |state: &mut State| {
            assert!(last.next_index() >= next_index(state.committed), "a committed entry is never removed");
            state.truncate(last.next_index());
            Record::Truncate(last.map(Into::into))
        };
        self.write(truncate).await
    }

    /// Only frees memory. On the disk, the checkpoint decides where the log begins.
    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        self.state().purge(last.into());
        Ok(())
    }
}

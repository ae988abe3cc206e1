//! Brings a replica up to date from the leader's stream, when the leader's log no longer has its entries.
//!
//! Every stream has only committed events, so a replica keeps its events, and fetches those after them. The
//! leader goes on meanwhile. What it returns is at least as new as the snapshot, and the entries after the
//! snapshot make the two replicas equal.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use disruptor_engine::replica::{Batch, SavedState};
use disruptor_engine::{Sequence, files};
use sha2::{Digest, Sha256};

use super::machine::{Machine, Shared};
use super::store::Repair;
use super::wal::closed;
use crate::raft::formats::message::{Call, Consumers, Fetch, Fingerprint, Reply, Request};
use crate::raft::formats::types::{Events, History, Key};
use crate::raft::running::replica::{Order, Replica};
use crate::raft::transport::link::{Link, decode_reply, unexpected};

const PAGE_BYTES: usize = 4 << 20;

/// How long retention gets to make room on a full disk.
const ROOM_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a leader gets to send its snapshot again.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);

/// A leader's stream, and the connection to it.
pub(crate) struct Origin {
    pub(crate) link: Arc<Link>,
    pub(crate) key: Key,
    pub(crate) history: History,
}

fn fingerprint(state: &SavedState) -> Fingerprint {
    (state.consumer.clone(), state.next, Sha256::digest(&state.bytes).into())
}

impl Shared {
    fn read_events(&self, from: Sequence, max_bytes: usize) -> io::Result<Batch> {
        let mut batch = Batch::default();
        self.read(|source| source.read_whole_from(from, &mut batch, max_bytes)).map(|()| batch)
    }

    fn begin_catch_up(&self) -> io::Result<()> {
        if !self.partial.exists() {
            files::replace(&self.partial, b"")?;
        }
        self.state().is_partial = true;
        Ok(())
    }

    /// Makes the stream's files durable, which are whole again.
    pub(crate) fn end_catch_up(&self) -> io::Result<()> {
        if !self.stream.flush(self.stream.committed()) {
            return Err(io::Error::other("the journal doesn't take the events"));
        }
        self.checkpoint()?;
        if self.partial.exists() {
            fs::remove_file(&self.partial)?;
            files::sync_parent(&self.partial)?;
        }
        self.state().is_partial = false;
        Ok(())
    }

    /// Responds to another replica. This waits for the disk.
    pub(crate) fn fetch(&self, fetch: Fetch) -> io::Result<Reply> {
        Ok(match fetch {
            Fetch::Events(from, max_bytes) => {
                let end = self.stream.committed();
                Reply::Events(Events(Arc::new(self.read_events(from, max_bytes)?)), end)
            }
            Fetch::Consumers(known) => {
                // States come before positions, so that no state is ahead of its position.
                let (mut states, progress, names) = self.read(|source| {
                    source
                        .all_states()
                        .map(|states| (states, source.all_progress(Sequence::MAX), source.consumers()))
                })?;
                states.retain(|state| !known.contains(&fingerprint(state)));
                let states = states.into_iter().map(|it| (it.consumer, it.next, it.bytes.into())).collect();
                Reply::Consumers(Consumers {
                    names,
                    progress: progress.into_iter().map(Into::into).collect(),
                    states,
                })
            }
            Fetch::DeadLetters(from) => {
                let letters = self.read(|source| source.dead_letters(from, PAGE_BYTES))?;
                Reply::DeadLetters(letters.into_iter().map(Into::into).collect())
            }
            Fetch::Timers => Reply::Timers(self.read(|source| source.old_timers())?),
        })
    }

    fn replace_consumers(&self, Consumers { names, progress, states }: Consumers) -> io::Result<()> {
        self.keep_only(&names)?;
        let before = self.state().applied.positions.clone();
        let mut removed = before.keys().filter(|name| !names.contains(name));
        removed.try_for_each(|name| self.consumers.remove_consumer(name)).map_err(io::Error::other)?;
        progress.into_iter().try_for_each(|it| self.consumers.apply(&it.into())).map_err(io::Error::other)?;
        let mut states =
            states.into_iter().map(|(consumer, next, it)| SavedState { consumer, next, bytes: it.into() });
        states.try_for_each(|state| self.consumers.save_state(&state)).map_err(io::Error::other)
    }
}

impl Replica {
    /// Runs while an earlier catch-up is unfinished. The leader usually begins another one, but a new leader may
    /// still have the entries that follow this replica's log.
    pub(crate) async fn finish_catch_up(self: Arc<Self>) {
        while self.machine.state().is_partial {
            tokio::time::sleep(SNAPSHOT_TIMEOUT).await;
            let Ok(leader) = self.leader() else { continue };
            let Ok(origin) = self.origin(leader.member.disk, self.history()).await else { continue };
            if self.machine.state().installing.is_some() || !self.machine.state().is_partial {
                continue;
            }
            self.machine.state().installing = Some(self.machine.stream.committed());
            if origin.copy_to(&self.machine).await.is_ok() {
                // After a failure, the next turn copies again.
                let _ = self.machine.unblock(Shared::end_catch_up).await;
            }
            let mut state = self.machine.state();
            state.installing = None;
            if let Some(first) = state.restart_at {
                return self.order(Order::Reopen(Repair::Restart(first)));
            }
        }
    }
}

impl Origin {
    /// Passes the leader's reply to a job that may wait for the disk. Decoding a large reply takes long, too.
    async fn fetch<T: Send + 'static>(
        &self,
        machine: &Machine,
        fetch: Fetch,
        job: impl FnOnce(&Shared, Reply) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let request = Request::Group(self.key.clone(), Some(self.history), Call::Fetch(fetch));
        let reply = self.link.call(&request).raw().await?;
        let is_open = |machine: &Shared| if machine.state().is_closed { Err(closed()) } else { Ok(()) };
        machine
            .unblock(move |machine| is_open(machine).and_then(|()| job(machine, decode_reply(&reply)?)))
            .await
    }

    /// Returns the sequence of the leader's oldest event.
    pub(crate) async fn first_sequence(&self, machine: &Machine) -> io::Result<Sequence> {
        let first = |_: &Shared, reply| {
            if let Reply::Events(it, _) = reply { Ok(it.0.first()) } else { Err(unexpected()) }
        };
        self.fetch(machine, Fetch::Events(0, 0), first).await
    }

    /// Whether this stream is the beginning of the leader's. Each event includes its time, so streams that have
    /// diverged never match again, and comparing the last event is enough.
    pub(crate) async fn continues(&self, machine: &Machine) -> io::Result<bool> {
        let last = machine.stream.committed() - 1;
        let compare = move |machine: &Shared, reply| {
            let Reply::Events(theirs, _) = reply else { return Err(unexpected()) };
            let own = machine.read_events(last, 0)?;
            Ok(own.get(last).is_some_and(|own| Some(own) == theirs.0.get(last)))
        };
        // A new leader may not have applied all committed events yet.
        self.link.call(&Request::Group(self.key.clone(), Some(self.history), Call::ReadIndex)).await?;
        // The other history's retention may have removed more than the leader's.
        let own_first = machine.unblock(|machine| machine.read(|source| source.first_stored())).await?;
        if own_first > self.first_sequence(machine).await? {
            return Ok(false);
        }
        self.fetch(machine, Fetch::Events(last, 0), compare).await
    }

    pub(crate) async fn copy_to(&self, machine: &Machine) -> io::Result<()> {
        let first = self.first_sequence(machine).await?;
        machine.unblock(Shared::begin_catch_up).await?;
        // Later events may show that these timers have fired. A stream with events has its timers already.
        if machine.unblock(move |it| it.read_events(0, 0)).await?.ends().is_empty() && first > 0 {
            let add = |machine: &Shared, reply| match reply {
                Reply::Timers(timers) => machine.consumers.add_timers(&timers).map_err(io::Error::other),
                _ => Err(unexpected()),
            };
            self.fetch(machine, Fetch::Timers, add).await?;
        }
        self.copy_events(machine, first).await?;
        let known = machine.unblock(|it| {
            it.read(|source| source.all_states().map(|all| all.iter().map(fingerprint).collect()))
        });
        let take =
            |_: &Shared, reply| if let Reply::Consumers(it) = reply { Ok(it) } else { Err(unexpected()) };
        let consumers = self.fetch(machine, Fetch::Consumers(known.await?), take).await?;
        // No position may pass an event or a dead letter that this replica lacks.
        self.copy_events(machine, first).await?;
        let mut from = 0;
        loop {
            let add = |machine: &Shared, reply| match reply {
                Reply::DeadLetters(all) => {
                    all.iter().try_for_each(|it| machine.add_dead_letter(it)).map(|()| all.len())
                }
                _ => Err(unexpected()),
            };
            match self.fetch(machine, Fetch::DeadLetters(from), add).await? {
                0 => return machine.unblock(|machine| machine.replace_consumers(consumers)).await,
                count => from += count as Sequence,
            }
        }
    }

    /// Copies events until the stream has those that the leader had at the last request. `first` is the
    /// leader's oldest event.
    async fn copy_events(&self, machine: &Machine, first: Sequence) -> io::Result<()> {
        let add = move |machine: &Shared, reply| {
            let Reply::Events(Events(batch), end) = reply else { return Err(unexpected()) };
            machine.state().installing = Some(end);
            if batch.first() > machine.stream.committed() {
                machine.state().restart_at = Some(batch.first());
                return Err(io::Error::other(
                    "the leader's retention has removed events that this replica lacks",
                ));
            }
            // The earlier page was written while this one was fetched.
            let started = Instant::now();
            while !machine.stream.flush(batch.first()) {
                if started.elapsed() >= ROOM_TIMEOUT || machine.state().is_closed {
                    return Err(io::Error::other("the journal doesn't take the leader's events"));
                }
                // On a full disk, retention may remove what the leader's has.
                machine.stream.release_before(first);
                std::thread::sleep(ROOM_TIMEOUT / 100);
            }
            machine.stream.commit(&batch).map(|()| batch.end() >= end).map_err(io::Error::other)
        };
        while !self.fetch(machine, Fetch::Events(machine.stream.committed(), PAGE_BYTES), add).await? {}
        Ok(())
    }
}

//! The disk's part in a catch-up: a leader reads its stream, and the replica that is behind writes what it
//! has fetched. `transport::origin` has the order of the steps. Everything here waits for the disk.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::replica::{Batch, SavedState};
use disruptor_engine::{Event, Sequence};
use sha2::{Digest, Sha256};

use super::machine::Shared;
use crate::raft::formats::message::{Consumers, Fetch, Fingerprint, Reply};
use crate::raft::formats::types::Events;

pub(crate) const PAGE_BYTES: usize = 4 << 20;

/// How long retention gets to make room on a full disk.
const ROOM_TIMEOUT: Duration = Duration::from_secs(5);

/// The numbers of a replica's dead letters, by their ids. A letter has the same id on all replicas.
pub(crate) type LetterNumbers = BTreeMap<String, Sequence>;

fn id_of(stored_letter: &[u8]) -> Option<&str> {
    let unused_sequence = 0;
    Event::decode(unused_sequence, stored_letter)?.id()
}

fn fingerprint(state: &SavedState) -> Fingerprint {
    (state.consumer.clone(), state.next, Sha256::digest(&state.bytes).into())
}

impl Shared {
    /// Reads about `max_bytes` of committed events, beginning at `from`, or at the oldest event if retention
    /// has removed that one. The batch never ends within a conditional append.
    pub(crate) fn read_events(&self, from: Sequence, max_bytes: usize) -> io::Result<Batch> {
        let mut batch = Batch::default();
        self.read(|source| source.read_whole_from(from, &mut batch, max_bytes)).map(|()| batch)
    }

    pub(crate) fn fetch(&self, fetch: Fetch) -> io::Result<Reply> {
        Ok(match fetch {
            Fetch::Events(from, max_bytes) => {
                let end = self.stream.committed();
                Reply::Events(Events(Arc::new(self.read_events(from, max_bytes)?)), end)
            }
            Fetch::Consumers(known) => Reply::Consumers(self.read_consumers(&known)?),
            Fetch::DeadLetters(from) => {
                let letters = self.read(|source| source.dead_letters(from, PAGE_BYTES))?;
                Reply::DeadLetters(letters.into_iter().map(Into::into).collect())
            }
            // Send only the timers whose events retention has removed. The replica finds the other timers in
            // the events that it fetches.
            Fetch::Timers => Reply::Timers(self.read(|source| source.old_timers())?),
        })
    }

    /// Returns the consumers' names, positions and saved states. It leaves out the states whose fingerprints
    /// are in `known`, because the other replica has those.
    fn read_consumers(&self, known: &[Fingerprint]) -> io::Result<Consumers> {
        let (mut states, progress, names) = self.read(|source| {
            // Read the states before the positions, so that no state is ahead of its position.
            let states = source.all_states()?;
            let progress = source.all_progress(Sequence::MAX);
            Ok::<_, disruptor_engine::Error>((states, progress, source.consumers()))
        })?;
        states.retain(|state| !known.contains(&fingerprint(state)));
        let states = states.into_iter().map(|it| (it.consumer, it.next, it.bytes.into())).collect();
        let progress = progress.into_iter().map(Into::into).collect();
        Ok(Consumers { names, progress, states })
    }

    /// Returns the fingerprints of the saved states that the leader may omit from its reply, such as notes.
    pub(crate) fn fingerprints(&self) -> io::Result<Vec<Fingerprint>> {
        let mut states = self.read(|source| source.all_states())?;
        // `replace_consumers` removes the state of a consumer in `positions` if the reply has no state for
        // that consumer. So the leader must send those states even if they are unchanged.
        let positions = self.state().applied.positions.clone();
        states.retain(|state| !positions.contains_key(&state.consumer));
        Ok(states.iter().map(fingerprint).collect())
    }

    /// Returns the numbers of this replica's dead letters, by their ids. It stops at a letter that can't be
    /// read: the scrub reports that damage, which needn't hold up a catch-up.
    pub(crate) fn dead_letter_numbers(&self) -> LetterNumbers {
        let mut numbers = LetterNumbers::new();
        let mut next_number = 0;
        while let Ok(letters) = self.read(|source| source.dead_letters(next_number, PAGE_BYTES))
            && !letters.is_empty()
        {
            for letter in &letters {
                if let Some(id) = id_of(letter) {
                    // A leader of dd7a798a may have stored a letter twice.
                    numbers.entry(id.to_owned()).or_insert(next_number);
                }
                next_number += 1;
            }
        }
        numbers
    }

    /// Adds one of the leader's dead letters, unless it is among this replica's `own` letters.
    ///
    /// `add_dead_letter` recognizes only recent letters as duplicates, and a catch-up fetches all letters.
    pub(crate) fn add_missing_dead_letter(&self, letter: &[u8], own: &LetterNumbers) -> io::Result<()> {
        let Some(&number) = id_of(letter).and_then(|id| own.get(id)) else {
            return self.add_dead_letter(letter);
        };
        self.count_dead_letter(number);
        Ok(())
    }

    /// Commits a page, which is the leader's events in one reply. `leader_oldest` is the first event that the
    /// leader still has.
    pub(crate) fn add_page(&self, batch: &Arc<Batch>, leader_oldest: Sequence) -> io::Result<()> {
        // If the page would leave a gap, fail, and ask for this stream to be replaced with an empty one that
        // begins at the page.
        if batch.first() > self.stream.committed() {
            tracing::debug!(first = batch.first(), "the leader's events begin after this stream's end");
            self.state().must_replace_stream_at = Some(batch.first());
            return Err(io::Error::other(
                "the leader's retention has removed events that this replica lacks",
            ));
        }
        // Wait for the previous page only now, so that the journal could write it while this one was fetched.
        let started = Instant::now();
        while !self.stream.flush(batch.first()) {
            if started.elapsed() >= ROOM_TIMEOUT || self.state().is_closed {
                return Err(io::Error::other("the journal doesn't take the leader's events"));
            }
            // The flush has failed, perhaps because the disk is full. To make room, let retention remove the
            // events that the leader has removed, even if a consumer group, or a consumer without a saved
            // state, still needs them.
            self.stream.release_before(leader_oldest);
            std::thread::sleep(ROOM_TIMEOUT / 100);
        }
        self.stream.commit(batch).map_err(io::Error::other)
    }

    /// Overwrites the consumers' positions and saved states with the leader's, and removes the consumers that
    /// the leader has removed. `names` lists the leader's consumers, including groups and notes, which are
    /// stored as consumers.
    pub(crate) fn replace_consumers(
        &self,
        Consumers { names, progress, states }: Consumers,
    ) -> io::Result<()> {
        // As a former leader, this replica might have created groups or notes that were never replicated.
        self.remove_groups_and_notes_except(&names)?;
        // Check only the consumers that were once replicated to this replica. Any others stay.
        let replicated = self.state().applied.positions.clone();
        for name in replicated.keys() {
            let leader_has_position = progress.iter().any(|it| it.consumer == *name);
            let leader_has_state = states.iter().any(|(consumer, _, _)| consumer == name);
            let has_extra_state = !leader_has_state && self.consumers.saved_up_to(name).is_some();
            // `fingerprints` doesn't let the leader omit these consumers' states. So a missing position or
            // state means that the leader has removed the consumer. It may have a new one with the same name.
            if !leader_has_position || has_extra_state {
                self.consumers.remove_consumer(name).map_err(io::Error::other)?;
            }
        }
        for progress in progress {
            self.consumers.apply(&progress.into()).map_err(io::Error::other)?;
        }
        for (consumer, next, bytes) in states {
            let state = SavedState { consumer, next, bytes: bytes.into() };
            self.consumers.save_state(&state).map_err(io::Error::other)?;
        }
        Ok(())
    }
}

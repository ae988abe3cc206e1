//! The named consumers of a stream, by their names.
//!
//! The table also has notes, groups and holds, which use a consumer's files. A prefix of the name marks each
//! kind.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

use disruptor_runtime::Sequence;

use super::fence::Fence;
use super::layout::{check_name, remove_directory};
use super::{Named, Outcome, order};
use crate::damage::Findings;
use crate::lock::lock;
use crate::memory::Account;
use crate::{Error, files};

/// The state of a named consumer, as [`Stream::consumers`](crate::Stream::consumers) returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerInfo {
    /// The consumer's name.
    pub name: String,
    /// The consumer has handled every event below this sequence.
    pub position: Sequence,
    /// The number of committed events that it hasn't handled yet.
    pub lag: u64,
    /// Whether a [`Consumer`](crate::Consumer) with this name exists now.
    pub is_reading: bool,
}

type ByName = BTreeMap<String, Arc<Named>>;

/// All named consumers of a stream.
#[derive(Debug)]
pub(crate) struct Consumers {
    directory: PathBuf,
    pub(crate) fence: Arc<Fence>,
    memory: Account,
    pub(crate) findings: Arc<Findings>,
    /// Never held while waiting for the disk, because the thread of a server's Raft groups reads it.
    by_name: RwLock<ByName>,
    /// The consumers that the option `order` names.
    ordered: BTreeSet<String>,
    /// How often the removed consumers had been saved, plus one for each removal. Groups don't count.
    /// `note_version` and `mirrored_saves` add this, so that a removal never lowers them. It changes only
    /// under the write lock of `by_name`.
    removed_saves: AtomicU64,
    /// Held while a consumer is added, joined or removed.
    changing: Mutex<()>,
    /// See [`Stream::rolled_back`](crate::Stream::rolled_back).
    pub(crate) rolled_back: Mutex<Vec<String>>,
}

impl Consumers {
    /// Opens all consumers that have a directory, and all consumers that are named in the `order` option.
    pub(crate) fn open(
        stream: &Path,
        order: Option<&str>,
        memory: Account,
        findings: Arc<Findings>,
    ) -> Result<Self, Error> {
        let directory = stream.join("consumers");
        // This check saves a disk sync: `create_directories` also syncs an existing directory that is empty.
        // That sync isn't needed until the first consumer is created.
        if !directory.is_dir() {
            files::create_directories(&directory).map_err(Error::io("create", &directory))?;
        }
        // Consumers from an earlier opening of this stream may still exist. Make their writes fail.
        let fence = Arc::new(Fence::take_over(stream));
        let empty = Self {
            directory,
            fence,
            memory,
            findings,
            by_name: RwLock::default(),
            ordered: BTreeSet::new(),
            removed_saves: AtomicU64::new(0),
            changing: Mutex::default(),
            rolled_back: Mutex::default(),
        };
        let mut by_name = ByName::new();
        if let Some(order) = order {
            for (name, upstream_names) in order::read(order)? {
                check_name(&name)?;
                // The order lists each consumer after its upstream consumers, so those are open already.
                let upstream = upstream_names.iter().map(|upstream| Arc::clone(&by_name[upstream])).collect();
                by_name.insert(name.clone(), Arc::new(empty.open_named(&name, upstream)?));
            }
        }
        let ordered = by_name.keys().cloned().collect();
        let directory = &empty.directory;
        for entry in fs::read_dir(directory).map_err(Error::io("list", directory))? {
            let entry = entry.map_err(Error::io("list", directory))?;
            // Ignore entries whose names no consumer can have.
            if let Ok(name) = entry.file_name().into_string()
                && check_name(&name).is_ok()
                && !by_name.contains_key(&name)
            {
                by_name.insert(name.clone(), Arc::new(empty.open_named(&name, Vec::new())?));
            }
        }
        Ok(Self { by_name: RwLock::new(by_name), ordered, ..empty })
    }

    fn open_named(&self, name: &str, upstream: Vec<Arc<Named>>) -> Result<Named, Error> {
        Named::open(self.directory.join(name), name, upstream, &self.fence, &self.findings, &self.memory)
    }

    /// Returns the consumer with this name, creating it if needed, and marks it as reading. Fails with
    /// `Error::Taken` if it is marked already, because a name can have only one reader at a time.
    pub(crate) fn join(&self, name: &str) -> Result<Arc<Named>, Error> {
        let changing = self.lock_changes();
        let consumer = self.find_or_add(&changing, name)?;
        // Acquire: pairs with the Release when a consumer is dropped, so this thread sees its last position.
        if consumer.is_reading.swap(true, Ordering::Acquire) {
            return Err(Error::Taken { name: name.to_owned() });
        }
        Ok(consumer)
    }

    /// Returns the consumer with this name, creating it if needed.
    pub(crate) fn get_or_add(&self, name: &str) -> Result<Arc<Named>, Error> {
        self.find_or_add(&self.lock_changes(), name)
    }

    fn read(&self) -> RwLockReadGuard<'_, ByName> {
        self.by_name.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn lock_changes(&self) -> MutexGuard<'_, ()> {
        lock(&self.changing)
    }

    /// Returns the consumer with this name, creating it if needed. `_changing` proves that the caller holds
    /// the lock `changing`, so no other thread adds the name between the lookup and the insert.
    fn find_or_add(&self, _changing: &MutexGuard<'_, ()>, name: &str) -> Result<Arc<Named>, Error> {
        check_name(name)?;
        if let Some(consumer) = self.get(name) {
            return Ok(consumer);
        }
        let consumer = Arc::new(self.fence.guard(|| self.open_named(name, Vec::new()))?);
        // Lock `by_name` only now, because it must not be held while waiting for the disk.
        let mut by_name = self.by_name.write().unwrap_or_else(PoisonError::into_inner);
        by_name.insert(name.to_owned(), Arc::clone(&consumer));
        Ok(consumer)
    }

    pub(crate) fn get(&self, name: &str) -> Option<Arc<Named>> {
        self.read().get(name).cloned()
    }

    /// Returns a number that grows whenever this note may have changed: when it is saved, and when any note
    /// or ordinary consumer is removed.
    pub(crate) fn note_version(&self, name: &str) -> u64 {
        let by_name = self.read();
        let saves = by_name.get(name).map_or(0, |note| note.saves());
        // Removing the note resets `saves` to 0. But the removal adds `saves + 1` to `removed_saves`.
        // Relaxed: `removed_saves` changes only under the write lock of `by_name`.
        saves + self.removed_saves.load(Ordering::Relaxed)
    }

    /// Returns the note with the changes that a group has made since it last saved its whole state. Returns
    /// `None` if there is no such note, or if `named` isn't a group.
    pub(crate) fn changes_of(&self, named: &Named) -> Option<Arc<Named>> {
        if named.is_group() { self.get(&named.changes_name()) } else { None }
    }

    /// Whether this consumer still exists, and hasn't been replaced by another one with its name.
    pub(crate) fn has(&self, named: &Arc<Named>) -> bool {
        self.get(&named.name).is_some_and(|current| Arc::ptr_eq(&current, named))
    }

    /// Stores the positions that have moved. The first failure ends the attempt.
    pub(crate) fn store_moved(&self) -> Result<(), Error> {
        self.all().iter().try_for_each(|consumer| consumer.store_if_moved())
    }

    /// Closes the files of all consumers until their next write.
    pub(crate) fn close_files(&self) {
        for consumer in self.all() {
            consumer.close_files();
        }
    }

    /// Describes the ordinary consumers. `by_name` also has notes, consumer groups, and positions that only
    /// hold back retention, but those are left out. The lag is measured up to the sequence `committed`.
    pub(crate) fn list(&self, committed: Sequence) -> Vec<ConsumerInfo> {
        let by_name = self.read();
        let info = |consumer: &Arc<Named>| {
            let position = consumer.position().unwrap_or(0);
            ConsumerInfo {
                name: consumer.name.clone(),
                position,
                lag: (committed - position).max(0) as u64,
                is_reading: consumer.is_running(),
            }
        };
        let is_hidden = |named: &Named| named.is_note() || named.is_group() || named.is_hold();
        by_name.values().filter(|named| !is_hidden(named)).map(info).collect()
    }

    /// Returns the first event that retention must keep, because a consumer may need it now or after a
    /// restart. Returns `None` if no consumer has a position.
    ///
    /// On a standby, `released` is the sequence below which the leader has removed the events. A consumer
    /// that can skip those events, such as a group, doesn't count as needing them.
    pub(crate) fn first_needed(&self, released: Sequence) -> Option<Sequence> {
        let by_name = self.read();
        by_name.values().filter_map(|consumer| consumer.first_needed(released)).min()
    }

    /// Whether any consumer is so far behind that the journal must wait for it. `next` is the sequence of
    /// the next event to write.
    pub(crate) fn any_exceeds_max_lag(&self, next: Sequence) -> bool {
        let by_name = self.read();
        by_name.values().any(|consumer| {
            // Relaxed: a new limit takes effect at one of the next batches.
            let max_lag = consumer.max_lag.load(Ordering::Relaxed);
            max_lag < Sequence::MAX && next - consumer.position().unwrap_or(0) > max_lag
        })
    }

    /// Returns what a consumer did with an event, or `None` if it hasn't handled it yet.
    pub(crate) fn outcome(&self, consumer: &str, sequence: Sequence) -> Option<Outcome> {
        self.get(consumer)?.outcome(sequence)
    }

    pub(crate) fn all(&self) -> Vec<Arc<Named>> {
        self.read().values().cloned().collect()
    }

    /// Returns a number that grows whenever a note or a consumer's state is saved or removed. Consumer groups
    /// don't count. A `Mirror` polls the number, to learn when it has something to copy to other machines.
    pub(crate) fn mirrored_saves(&self) -> u64 {
        let by_name = self.read();
        let mirrored = by_name.values().filter(|named| !named.is_part_of_group());
        let saves: u64 = mirrored.map(|named| named.saves()).sum();
        // Removing a consumer with `n` saves lowers `saves` by `n`, but adds `n + 1` to `removed_saves`.
        // Relaxed: `removed_saves` changes only under the write lock of `by_name`.
        saves + self.removed_saves.load(Ordering::Relaxed)
    }

    /// Removes a consumer and its files, if it exists. Fails with `Error::Taken` while it has a reader.
    pub(crate) fn remove(&self, name: &str) -> Result<(), Error> {
        let _changing = self.lock_changes();
        let Some(consumer) = self.get(name) else { return Ok(()) };
        if consumer.is_running() {
            return Err(Error::Taken { name: name.to_owned() });
        }
        self.remove_files(name)?;
        // A consumer group saves its latest changes under a second name. Remove those changes last. In the
        // other order, a crash could leave the group without its changes, and so lose acknowledgements.
        if consumer.is_group() {
            self.remove_files(&consumer.changes_name())?;
        }
        Ok(())
    }

    /// Like [`remove`](Self::remove), but only resets a consumer that the option `order` names.
    pub(crate) fn remove_or_reset(&self, name: &str) -> Result<(), Error> {
        if !self.ordered.contains(name) {
            return self.remove(name);
        }
        let _changing = self.lock_changes();
        let Some(consumer) = self.get(name) else { return Ok(()) };
        if consumer.is_running() {
            return Err(Error::Taken { name: name.to_owned() });
        }
        // Clear the position, the outcomes and the state, but keep `consumer` itself. A new consumer with the
        // same name would lack the links to the consumers before and after it in `order`.
        consumer.start_over(|| {
            remove_directory(&consumer.directory)?;
            self.open_named(name, Vec::new())
        })
    }

    /// Removes a consumer's directory, and forgets the consumer if the directory is then gone.
    fn remove_files(&self, name: &str) -> Result<(), Error> {
        let Some(removed) = self.get(name) else { return Ok(()) };
        // This lock keeps readers away from the files, so that they don't mistake the removal for damage.
        let mut alternating = lock(&removed.alternating);
        let removal = self.fence.guard(|| remove_directory(&removed.directory));
        // `remove_directory` can fail after it has renamed the directory. Forget the consumer in that case
        // too, because a consumer without files would count as damaged.
        if removal.is_ok() || removed.directory.try_exists().is_ok_and(|exists| !exists) {
            // Another thread may still hold this consumer, and must find no saved state. For a consumer
            // group, `alternating` refers to the files of that state.
            *alternating = None;
            let mut by_name = self.by_name.write().unwrap_or_else(PoisonError::into_inner);
            by_name.remove(&removed.name);
            if !removed.is_part_of_group() {
                // `note_version` and `mirrored_saves` add up how often states were saved, and must grow with
                // every change. So carry this consumer's count over, and add one for the removal.
                // Relaxed: `removed_saves` is read under the lock of `by_name`.
                self.removed_saves.fetch_add(removed.saves() + 1, Ordering::Relaxed);
            }
        }
        removal
    }
}

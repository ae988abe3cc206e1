//! Consumer groups: workers that share a stream's events.
//!
//! A group is stored as the named consumer `_group-NAME`. That consumer's saved state holds the whole group,
//! and its position tells retention which events to keep. Replication therefore needs no records for groups.
//!
//! | module | purpose |
//! |---|---|
//! | `handle`, `options` | the public types |
//! | `shared` | locking, saving and waking |
//! | `state` | connects the dispatcher to the stream, the dead letters and the clock |
//! | `dispatcher` | decides which event goes to which worker |
//! | `lease` | the number that identifies a pull |
//! | `events` | reads and caches events |
//! | `saved` | saves and loads the state with its changes |
//! | `stored` | the stored format |
//!
//! A group's *frontier* is the first event that it hasn't read. Its *open* events are those before the
//! frontier that aren't finished. Its *head* is its state apart from the open events. A *run* is a period in
//! which the group hands out leases, and each lease names its run. *Sealing* a run at a sequence makes its
//! leases count only for the events before that sequence.

mod deadlines;
mod dispatcher;
mod events;
mod handle;
mod lease;
mod options;
pub(crate) mod saved;
mod shared;
mod state;
pub(crate) mod stored;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use disruptor_runtime::Sequence;

pub use handle::{Group, PullChoice, Pulled};
pub use options::{GroupCounts, GroupError, GroupInfo, GroupOptions};
use shared::Shared;
use state::GroupState;
use stored::{Head, Run};

use crate::dead::DeadLetters;
use crate::lock::lock;
use crate::registry::{CHANGES_PREFIX, GROUP_PREFIX, Named, is_portable_name};
use crate::stream::{LoadedGroups, StreamCore};
use crate::{ConsumeError, Error, Start, Stream};

/// A group's [dead letters](crate::DeadLetter) name this prefix and the group as their consumer.
pub const GROUP_STAGE_PREFIX: &str = "group:";

const MAX_GROUPS: usize = 1_000;
const MAX_NAME_BYTES: usize = 90;

/// How long a change waits for the replicas.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `change`, which rewrites or removes the files of a consumer. If the files belong to a loaded group,
/// this first unloads the group, so that it can't overwrite them. The group's existing handles then fail, and
/// its next use loads it again.
pub(crate) fn replace<T>(core: &StreamCore, consumer: &str, change: impl FnOnce() -> T) -> T {
    // A group has two consumers: one with its whole state, and a note with the changes to that state.
    let Some(name) = consumer.strip_prefix(GROUP_PREFIX).or(consumer.strip_prefix(CHANGES_PREFIX)) else {
        return change();
    };
    // This lock is held until `change` returns, so that no other thread loads the group meanwhile.
    let mut loaded = lock(&core.groups);
    let removed = loaded.remove(&format!("{GROUP_PREFIX}{name}"));
    if let Some(shared) = removed.and_then(|any| any.downcast::<Shared>().ok()) {
        // This makes the handles fail, and waits for a save that is in progress.
        shared.retire();
    }
    change()
}

/// Rolls a group back to a stream that now ends at `end`, but only in memory, because the group's files can't
/// be written. The group must be unloaded. Its next save stores the result.
pub(crate) fn seal_in_memory(core: &Arc<StreamCore>, group: &Named, end: Sequence) {
    let mut loaded = lock(&core.groups);
    let name = &group.name[GROUP_PREFIX.len()..];
    // Loading does the rollback. If it fails, the group reports that when it is loaded again.
    let _ = load(core, &mut loaded, name, Some(end));
}

/// Returns the sequence below which a group may read. The events must be committed and, if the group comes
/// after an `upstream` consumer, that consumer must have handled them.
fn limit(core: &StreamCore, upstream: Option<&Named>) -> Sequence {
    let handled_upstream = upstream.map_or(Sequence::MAX, |it| it.position().unwrap_or(0));
    handled_upstream.min(core.signal.committed())
}

fn check_writable(core: &StreamCore) -> Result<(), GroupError> {
    if core.signal.has_ended() {
        return Err(GroupError::Closed);
    }
    if core.is_standby() {
        return Err(GroupError::Standby);
    }
    Ok(())
}

/// Waits until the replicas have the changes of groups so far. These are counted together with the saves of
/// notes, which is why this waits for the notes.
fn wait_for_replicas(core: &StreamCore) -> Result<(), GroupError> {
    if core.wait_for_notes(REPLICATION_TIMEOUT) { Ok(()) } else { Err(GroupError::Unconfirmed) }
}

/// Returns the sequence at which a group begins for `start`. Fails if that is neither a retained event nor
/// the end of the stream.
fn resolve(core: &StreamCore, start: Start) -> Result<Sequence, GroupError> {
    let first = core.first_sequence()?;
    let end = core.signal.committed();
    match start {
        Start::First => Ok(first.min(end)),
        Start::Live => Ok(end),
        Start::At(wanted) if (0..first).contains(&wanted) => Err(ConsumeError::Gone { wanted, first }.into()),
        Start::At(wanted) if (first..=end).contains(&wanted) => Ok(wanted),
        Start::At(wanted) => {
            Err(GroupError::invalid(format!("there is no event {wanted}: start between {first} and {end}")))
        }
    }
}

/// Returns the first event that a group with this stored state still needs, but at most `end`, the sequence
/// that was saved with the state. Returns `None` if the state can't be decoded.
pub(crate) fn stored_position(end: Sequence, state: &[u8]) -> Option<Sequence> {
    let (head, open) = stored::decode(state, end, SystemTime::now())?;
    // Without unfinished events, the group needs the first one that it hasn't read.
    Some(open.first().map_or(head.frontier, |(sequence, _)| *sequence))
}

/// Whether an earlier group with this name has left dead letters.
fn has_dead_letters(core: &StreamCore, name: &str) -> Result<bool, ConsumeError> {
    let Some(letters) = DeadLetters::existing(core)? else { return Ok(false) };
    let mut is_found = false;
    // Read from the oldest letter on, and stop at the first one of this group.
    letters.read_while(0, |letter| {
        is_found = letter.consumer.strip_prefix(GROUP_STAGE_PREFIX) == Some(name);
        !is_found
    })?;
    Ok(is_found)
}

/// Returns the group with this name, or `None` if there is none. A group that isn't in `loaded` yet is read
/// from its files, and added.
///
/// `new_end` is `None` for an ordinary load. Otherwise the stream ends at that sequence, and may have lost
/// later events. A group that is read from its files is then rolled back to that sequence, in memory.
fn load(
    core: &Arc<StreamCore>,
    loaded: &mut LoadedGroups,
    name: &str,
    new_end: Option<Sequence>,
) -> Result<Option<Arc<Shared>>, GroupError> {
    let consumer = format!("{GROUP_PREFIX}{name}");
    if let Some(shared) = loaded.get(&consumer) {
        // The map holds `dyn Any`, because the stream's module doesn't know the type `Shared`.
        return Ok(Arc::clone(shared).downcast().ok());
    }
    let Some(named) = core.consumers.get(&consumer) else { return Ok(None) };
    let unread_from = new_end.unwrap_or(Sequence::MAX);
    let Some(mut state) = read_state(core, &named, name, unread_from)? else { return Ok(None) };
    if let Some(end) = new_end {
        // New events will reuse the sequences from `end` on, and the earlier leases must not count for them.
        state.seal(end);
    }
    let shared = Arc::new(Shared::new(core, named, name, state));
    loaded.insert(consumer, Arc::clone(&shared) as _);
    Ok(Some(shared))
}

/// Reads a group's state from the files of its consumer, or returns `None` if they hold nothing. The saved
/// state's events from `unread_from` on count as unread.
fn read_state(
    core: &Arc<StreamCore>,
    consumer: &Named,
    name: &str,
    unread_from: Sequence,
) -> Result<Option<GroupState>, GroupError> {
    let saved_state = saved::load(&core.consumers, consumer)?;
    let (head, open_events) = match (saved_state, consumer.position()) {
        (Some((saved_end, bytes)), _) => {
            let decoded = stored::decode(&bytes, saved_end.min(unread_from), SystemTime::now());
            let reason = "a newer version wrote this group, or its format is invalid";
            decoded.ok_or(Error::Damaged { path: consumer.snapshot_path(), reason })?
        }
        // A position without a state is left if the group's creation or removal was interrupted. That
        // position holds back retention, so load it as a group with default options, which an operator can
        // see and remove.
        (None, Some(position)) => (Head { frontier: position, ..Head::default() }, Vec::new()),
        (None, None) => return Ok(None),
    };
    let mut state = GroupState::new(core, name, head, open_events);
    // The files don't list all leases of the saved run. This flag makes the group begin a new run before its
    // next lease, so that no lease is handed out twice.
    state.is_inherited = true;
    Ok(Some(state))
}

/// Fails unless the stream can now take a group with this name and these options.
fn check_definition(core: &StreamCore, name: &str, options: &GroupOptions) -> Result<(), GroupError> {
    if !is_portable_name(name, MAX_NAME_BYTES) {
        let help = "use 1 to 90 ASCII letters, digits, `-` and `_`";
        return Err(GroupError::invalid(format!("`{}` can't name a group: {help}", name.escape_debug())));
    }
    options.check()?;
    check_writable(core)?;
    if let Some(after) = &options.after
        && core.consumers.get(after).is_none()
    {
        return Err(GroupError::NoUpstream { after: after.clone() });
    }
    Ok(())
}

/// Adds a new group to `loaded`, and returns it. The caller must save it.
fn add_new(
    core: &Arc<StreamCore>,
    loaded: &mut LoadedGroups,
    name: &str,
    options: &GroupOptions,
    start: Start,
) -> Result<Arc<Shared>, GroupError> {
    let frontier = resolve(core, start)?;
    // If an earlier group with this name has left dead letters, the run counts as a rerun: an event that
    // fails again gets a new dead letter.
    let run = Run::new(has_dead_letters(core, name)?);
    let head = Head { options: options.clone(), frontier, run, ..Head::default() };
    let consumer = format!("{GROUP_PREFIX}{name}");
    let mut state = GroupState::new(core, name, head, Vec::new());
    // Mark the state as changed, so that the caller's save writes it.
    state.version += 1;
    let shared = Arc::new(Shared::new(core, core.consumers.get_or_add(&consumer)?, name, state));
    loaded.insert(consumer, Arc::clone(&shared) as _);
    Ok(shared)
}

impl Stream {
    /// Creates a consumer group that begins at `start`. If the group exists, this only changes its options.
    /// Retention keeps every event that a group hasn't finished.
    ///
    /// # Errors
    /// Returns a [`GroupError`] if the name or an option is invalid, if the stream doesn't have the event at
    /// `start`, or if the group can't be stored.
    pub fn create_group(
        &self,
        name: &str,
        options: &GroupOptions,
        start: Start,
    ) -> Result<Group, GroupError> {
        self.load_or_add_group(name, options, start, |state| state.configure(options))
    }

    /// Like [`create_group`](Self::create_group), but a group that exists keeps its options.
    ///
    /// # Errors
    /// As [`create_group`](Self::create_group).
    #[doc(hidden)]
    pub fn create_group_if_missing(
        &self,
        name: &str,
        options: &GroupOptions,
        start: Start,
    ) -> Result<Group, GroupError> {
        self.load_or_add_group(name, options, start, |_state| {})
    }

    /// Loads a group, or adds one with these options and this start. Then applies `change`, and saves the
    /// group.
    fn load_or_add_group(
        &self,
        name: &str,
        options: &GroupOptions,
        start: Start,
        change: impl FnOnce(&mut GroupState),
    ) -> Result<Group, GroupError> {
        let core = self.core();
        check_definition(core, name, options)?;
        // Keep retention from removing the event at `start` before the group's saved position protects it.
        let _pause = core.pause_retention();
        let mut loaded = lock(&core.groups);
        let shared = match load(core, &mut loaded, name, None)? {
            Some(shared) => shared,
            None if self.group_names().len() >= MAX_GROUPS => {
                return Err(GroupError::invalid("the stream has 1000 groups, the maximum: delete one first"));
            }
            None => add_new(core, &mut loaded, name, options, start)?,
        };
        drop(loaded);
        // For a new group, this is the first save.
        shared.change_durably(|state| {
            change(state);
            Ok(())
        })?;
        Ok(Group(shared))
    }

    /// Returns an existing consumer group.
    ///
    /// # Errors
    /// Returns [`GroupError::Unknown`] if there is no such group, and [`GroupError::Stream`] if its files
    /// can't be read.
    pub fn group(&self, name: &str) -> Result<Group, GroupError> {
        let shared = load(self.core(), &mut lock(&self.core().groups), name, None)?;
        shared.map(Group).ok_or_else(|| GroupError::Unknown { name: name.to_owned() })
    }

    fn group_names(&self) -> Vec<String> {
        let all = self.core().consumers.all();
        all.iter().filter_map(|named| Some(named.name.strip_prefix(GROUP_PREFIX)?.to_owned())).collect()
    }

    /// Returns the state of every consumer group, ordered by name.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupInfo> {
        let info = |name: String| match self.group(&name) {
            Ok(group) => Some(group.info()),
            Err(GroupError::Unknown { .. }) => None,
            Err(error) => Some(GroupInfo { name, problem: Some(error.to_string()), ..GroupInfo::default() }),
        };
        self.group_names().into_iter().filter_map(info).collect()
    }

    /// Removes a consumer group, even if its files are damaged. Its dead letters stay.
    ///
    /// # Errors
    /// Returns [`GroupError::Unknown`] if there is no such group. Otherwise fails like [`Group::ack`].
    pub fn remove_group(&self, name: &str) -> Result<(), GroupError> {
        let core = self.core();
        let consumer = format!("{GROUP_PREFIX}{name}");
        check_writable(core)?;
        // Report a missing group only after the wait for the replicas. This may be the retry of a removal
        // that has succeeded here, but isn't replicated yet.
        let existed = core.consumers.get(&consumer).is_some();
        // `replace` first unloads the group, so that it can't write its files again.
        replace(core, &consumer, || self.remove_consumer(&consumer))?;
        // Tell the replication code about the removal, and count it as a change that the next line waits for.
        core.notes.announce();
        wait_for_replicas(core)?;
        if existed { Ok(()) } else { Err(GroupError::Unknown { name: name.to_owned() }) }
    }

    /// Ends the expired leases of all groups, writes their dead letters, and frees the memory of unused
    /// groups. A failure appears as the group's [problem](GroupInfo::problem).
    ///
    /// Pulls and acknowledgements do the same for their own group. So this is needed only if a group might
    /// have no workers for a while. In that case, call it about once a second.
    pub fn maintain_groups(&self) {
        if check_writable(self.core()).is_err() {
            return;
        }
        for name in self.group_names() {
            if let Ok(group) = self.group(&name) {
                let _ = group.0.maintain();
            }
        }
    }
}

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
use stored::{Head, LeaseTerm};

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

/// Runs `change`, which rewrites or removes the files of `consumer`. If the files belong to a loaded group,
/// this first unloads the group, so that the group can't overwrite them.
pub(crate) fn with_group_unloaded<T>(core: &StreamCore, consumer: &str, change: impl FnOnce() -> T) -> T {
    // A group is stored as two consumers: one holds its whole state, the other its later changes.
    let group_name = consumer.strip_prefix(GROUP_PREFIX).or(consumer.strip_prefix(CHANGES_PREFIX));
    let Some(name) = group_name else { return change() };
    // This lock is held until `change` returns, so that no other thread loads the group meanwhile.
    let mut loaded = lock(&core.groups);
    let removed = loaded.remove(&format!("{GROUP_PREFIX}{name}"));
    if let Some(group) = removed
        && let Ok(shared) = group.downcast::<Shared>()
    {
        // The group's existing handles fail from here on. The next lookup loads the group again.
        shared.disable_and_await_save();
    }
    change()
}

/// Rolls a group back to `end`, the stream's new end, without writing its files. The group's next save stores
/// the rollback. This is the fallback if rolling back the files has failed.
///
/// The caller must have unloaded the group, because `load` rolls back only a group that it reads from the
/// files.
pub(crate) fn roll_back_in_memory(core: &Arc<StreamCore>, group: &Named, end: Sequence) {
    let mut loaded = lock(&core.groups);
    let name = &group.name[GROUP_PREFIX.len()..];
    // If this fails, the next attempt to load the group reports the error.
    let _ = load(core, &mut loaded, name, Some(end));
}

/// Returns the sequence below which a group may read. The events must be committed and, if the group comes
/// after an `upstream` consumer, that consumer must have handled them.
fn read_limit(core: &StreamCore, upstream: Option<&Named>) -> Sequence {
    let handled_upstream = upstream.map_or(Sequence::MAX, |upstream| upstream.position().unwrap_or(0));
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

/// Waits until the replicas have all changes to groups that were saved so far.
fn wait_for_replicas(core: &StreamCore) -> Result<(), GroupError> {
    // Despite its name, `wait_for_notes` also waits for the saves of groups.
    if core.wait_for_notes(REPLICATION_TIMEOUT) { Ok(()) } else { Err(GroupError::Unconfirmed) }
}

/// Returns the sequence at which a group begins for `start`. Fails if that is neither a retained event nor
/// the end of the stream.
fn start_sequence(core: &StreamCore, start: Start) -> Result<Sequence, GroupError> {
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

/// Returns the first event that a group still needs, or `None` if its stored `state` can't be decoded. `end`
/// is the sequence that was saved with `state`, and limits the result.
pub(crate) fn stored_position(end: Sequence, state: &[u8]) -> Option<Sequence> {
    let (head, open) = stored::decode(state, end, SystemTime::now())?;
    Some(open.first().map_or(head.frontier, |(sequence, _)| *sequence))
}

/// Whether an earlier group with this name has left dead letters.
fn has_dead_letters(core: &StreamCore, name: &str) -> Result<bool, ConsumeError> {
    let Some(letters) = DeadLetters::existing(core)? else { return Ok(false) };
    let mut is_found = false;
    letters.read_while(0, |letter| {
        is_found = letter.consumer.strip_prefix(GROUP_STAGE_PREFIX) == Some(name);
        !is_found
    })?;
    Ok(is_found)
}

/// Returns the group with this name, or `None` if there is none. A group that isn't in `loaded` yet is read
/// from its files, and added.
///
/// With `roll_back_to`, a group that is read from its files forgets the events from that sequence on.
fn load(
    core: &Arc<StreamCore>,
    loaded: &mut LoadedGroups,
    name: &str,
    roll_back_to: Option<Sequence>,
) -> Result<Option<Arc<Shared>>, GroupError> {
    let consumer = format!("{GROUP_PREFIX}{name}");
    if let Some(shared) = loaded.get(&consumer) {
        // The map holds `dyn Any`, because the stream's module doesn't know the type `Shared`.
        return Ok(Arc::clone(shared).downcast().ok());
    }
    let Some(named) = core.consumers.get(&consumer) else { return Ok(None) };
    let Some(mut state) = read_state(core, &named, name, roll_back_to)? else { return Ok(None) };
    if let Some(end) = roll_back_to {
        // New events will reuse the sequences from `end` on, and the earlier leases must not count for them.
        state.seal_inherited_term(end);
    }
    let shared = Arc::new(Shared::new(core, named, name, state));
    loaded.insert(consumer, Arc::clone(&shared) as _);
    Ok(Some(shared))
}

/// Reads a group's state from the files of `consumer`, or returns `None` if they hold nothing.
fn read_state(
    core: &Arc<StreamCore>,
    consumer: &Named,
    name: &str,
    roll_back_to: Option<Sequence>,
) -> Result<Option<GroupState>, GroupError> {
    let saved_state = saved::load(&core.consumers, consumer)?;
    let (head, open_events) = match (saved_state, consumer.position()) {
        (Some((saved_end, bytes)), _) => {
            let end = roll_back_to.map_or(saved_end, |new_end| saved_end.min(new_end));
            let decoded = stored::decode(&bytes, end, SystemTime::now());
            let reason = "a newer version wrote this group, or its format is invalid";
            decoded.ok_or(Error::Damaged { path: consumer.snapshot_path(), reason })?
        }
        // The group's creation or removal was interrupted, and has left only a position. That position holds
        // back retention. So load a group with default options, which an operator can see and remove.
        (None, Some(position)) => (Head { frontier: position, ..Head::default() }, Vec::new()),
        (None, None) => return Ok(None),
    };
    let mut state = GroupState::new(core, name, head, open_events);
    // The files don't list all earlier leases, so continuing their numbering could repeat a lease. This flag
    // makes `new_lease` start a new numbering.
    state.is_term_inherited = true;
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
    let frontier = start_sequence(core, start)?;
    // An earlier group with this name may have left dead letters. If the new group fails on the same event,
    // its equal letter would be dropped as a duplicate. With `is_rerun`, each letter's reason gets a prefix
    // that makes the letter differ.
    let term = LeaseTerm { id: 0, is_rerun: has_dead_letters(core, name)? }.with_new_id();
    let head = Head { options: options.clone(), frontier, term, ..Head::default() };
    let consumer = format!("{GROUP_PREFIX}{name}");
    let mut state = GroupState::new(core, name, head, Vec::new());
    state.mark_unsaved();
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
        self.load_or_add_group(name, options, start, |_| {})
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
        let no_rollback = None;
        let shared = match load(core, &mut loaded, name, no_rollback)? {
            Some(shared) => shared,
            None if self.group_names().len() >= MAX_GROUPS => {
                return Err(GroupError::invalid("the stream has 1000 groups, the maximum: delete one first"));
            }
            None => add_new(core, &mut loaded, name, options, start)?,
        };
        drop(loaded);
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
        let no_rollback = None;
        let shared = load(self.core(), &mut lock(&self.core().groups), name, no_rollback)?;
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
        // Even if the group doesn't exist, go on and wait for the replicas. An earlier call may have removed
        // the group here, and that removal may not be replicated yet.
        let existed = core.consumers.get(&consumer).is_some();
        with_group_unloaded(core, &consumer, || self.remove_consumer(&consumer))?;
        // `wait_for_replicas` waits only for saves, so announce the removal as a save.
        core.notes.announce_save();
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

//! The schemas of all builds that have written data, and whether a build can read all of them.
//!
//! A *part* of a contract is one type whose values are stored, such as the input or a stage's state. A *path*
//! names a place in a part's type. A *break* is a change at a path that keeps a new type from reading old
//! data. A build *confirms* a break by calling `accept_type_change`, and is refused otherwise.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::json::{self, Breaks, OldData};
use super::{Contract, Direction, StoredType};

/// The name of the part for a stage's state is this prefix, followed by the stage.
pub(crate) const STATE_PREFIX: &str = "state.";

pub(crate) const INPUT: &str = "input";
pub(crate) const RAW_INPUT: &str = "raw_input";

/// The maximum number of changes that a refusal lists.
const MAX_LISTED_BREAKS: usize = 10;

/// For each part, the types that it has had, oldest first. The log may still hold data of the first one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct History(pub(crate) BTreeMap<String, Vec<Written>>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Written {
    #[serde(flatten)]
    stored: StoredType,
    /// The breaks of this type's data that later builds have confirmed, each as its path and its reason.
    /// Reasons are compared as text, so rewording a reason makes users confirm that break again.
    #[serde(default, skip_serializing_if = "Breaks::is_empty")]
    accepted: Breaks,
}

/// What becomes of a build that goes back to an earlier type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rollback {
    /// Its recovery stops if it meets a value that it can't read.
    JudgedByData,
    /// It is refused if such a value could be stored.
    JudgedByTypes,
}

impl History {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if the newest recorded input type isn't this build's, as after a rollback. The log may
    /// then hold inputs with fields that this build would ignore.
    pub(crate) fn has_later_input(&self, contract: &Contract) -> bool {
        let Some((_, describe)) = contract.parts.iter().find(|(name, _)| *name == INPUT) else {
            return false;
        };
        let last = self.0.get(INPUT).and_then(|types| types.last());
        last.is_some_and(|last| describe(Direction::Written) != last.stored)
    }

    /// Adds a build's types to the history. Fails if they can't read the data of an earlier type, unless the
    /// build has confirmed that change. `key_of` maps the name of a part of the contract, such as `input`, to
    /// its key in the history.
    ///
    /// The types are added even on failure, so a refused build's history must not be stored.
    pub(crate) fn admit(
        &mut self,
        contract: &Contract,
        key_of: impl Fn(&str) -> String,
        rollback: Rollback,
    ) -> Result<(), String> {
        let mut admission = Admission { contract, rollback, refused: BTreeMap::new() };
        for (name, describe) in &contract.parts {
            let new =
                NewType { name, written: describe(Direction::Written), read: describe(Direction::Read) };
            let types = self.0.entry(key_of(name)).or_default();
            admission.check(&new, types);
            record(new, types);
        }
        refuse(&admission.refused)
    }
}

/// The type that the new build has for one part of its contract.
struct NewType<'a> {
    /// The part's name, such as `input`.
    name: &'a str,
    /// The schema of what the type writes. The history records this one.
    written: StoredType,
    /// The schema of what the type accepts, which may be more, such as a missing field.
    read: StoredType,
}

impl NewType<'_> {
    /// Whether this part is the JSON inside an input of bytes or text, which is logged as the client sent it.
    fn is_raw(&self) -> bool {
        self.name == RAW_INPUT
    }

    fn is_among(&self, types: &[Written]) -> bool {
        types.iter().any(|old| old.stored == self.written)
    }

    /// Returns the changes that keep this type from reading the data of an old type. `is_previous` says that
    /// no build lies between the two. Only then is a field that replaces another one reported as a rename.
    fn breaks(&self, old: &StoredType, is_previous: bool) -> Breaks {
        let mut breaks = Breaks::new();
        if *old != self.written {
            compare(old, &self.read, self.name, OldData { is_previous, is_raw: self.is_raw() }, &mut breaks);
        }
        breaks
    }
}

/// The check of a new build's types against the history.
struct Admission<'a> {
    contract: &'a Contract,
    rollback: Rollback,
    /// The first refused change at each path.
    refused: BTreeMap<String, Refused>,
}

impl Admission<'_> {
    /// Compares a part's new type with its old `types`, and judges each change that breaks their data.
    fn check(&mut self, new: &NewType<'_>, types: &mut [Written]) {
        let confirmed: BTreeSet<_> = types.iter().flat_map(|old| old.accepted.clone()).collect();
        // Renamed fields are detected only against the type that directly precedes the new one. That is the
        // last type in the history. A type that the history has already isn't checked for renames.
        let predecessor_index = if new.is_among(types) { None } else { types.len().checked_sub(1) };
        for (index, old) in self.types_to_compare(new, types).iter_mut().enumerate() {
            let is_previous = predecessor_index == Some(index);
            let breaks = new.breaks(&old.stored, is_previous);
            self.judge(breaks, old, &confirmed);
        }
    }

    /// Returns the old `types` that the new type must be able to read. Usually these are all of them. In a
    /// rollback, the new type equals one in the history, the *target*. Under the two conditions below, only
    /// the types before the target are returned.
    fn types_to_compare<'t>(&self, new: &NewType<'_>, types: &'t mut [Written]) -> &'t mut [Written] {
        // First, the data of the later types must be checked elsewhere. With `JudgedByData`, the sequencer
        // decodes the log during recovery, and stops at a value that the build can't read. It can't check a
        // raw input, which only a stage parses.
        let relies_on_sequencer = self.rollback == Rollback::JudgedByData && !new.is_raw();
        if !relies_on_sequencer {
            return types;
        }
        // Second, the target must have no confirmed break. The later types then differ only by allowing
        // more values. After a confirmed break, this build could misread a later value without an error.
        let is_safe_rollback = |old: &Written| old.stored == new.written && old.accepted.is_empty();
        let end = types.iter().position(is_safe_rollback).unwrap_or(types.len());
        &mut types[..end]
    }

    /// Accepts or refuses each of the `breaks` of the type `old`. A break that this build confirms, or that
    /// was accepted for `old` before, is recorded in `old.accepted`. Any other goes into `self.refused`.
    ///
    /// `confirmed` accepts nothing, and serves only to number the confirmations (see `confirmation`). It has
    /// the path and the reason of each break that earlier builds have confirmed, for any type of this part.
    fn judge(&mut self, breaks: Breaks, old: &mut Written, confirmed: &BTreeSet<(String, String)>) {
        for (path, reason) in breaks {
            let confirmation = confirmation(&path, &reason, confirmed);
            let was_accepted = old.accepted.get(&path) == Some(&reason);
            if was_accepted || self.contract.accepted_paths.contains(&confirmation) {
                old.accepted.insert(path, reason);
            } else {
                self.refused.entry(path).or_insert(Refused { reason, confirmation });
            }
        }
    }
}

/// Records in a part's `types` that data of the new type is written from now on.
fn record(new: NewType<'_>, types: &mut Vec<Written>) {
    if !new.is_among(types) {
        types.push(Written { stored: new.written, accepted: Breaks::new() });
        return;
    }
    for old in types.iter_mut().filter(|old| old.stored == new.written) {
        // After a rollback, data of this old type is written again. The earlier confirmations didn't cover
        // that data, so a later build must confirm its breaks again.
        old.accepted.clear();
    }
}

/// A change that breaks old data, and that the build hasn't confirmed.
struct Refused {
    reason: String,
    /// What `accept_type_change` must be given.
    confirmation: String,
}

/// Returns what `accept_type_change` must be given for a change: `PATH` for the first change at its path,
/// `PATH#2` for the second, and so on. `confirmed` has the path and the reason of each confirmed change.
fn confirmation(path: &str, reason: &str, confirmed: &BTreeSet<(String, String)>) -> String {
    let at_path = confirmed.iter().filter(|(confirmed_path, _)| confirmed_path == path);
    let other_changes = at_path.filter(|(_, confirmed_reason)| confirmed_reason != reason).count();
    // Without the number, an old `accept_type_change` in the user's code would accept a new change too.
    let number = other_changes + 1;
    if number == 1 { path.to_owned() } else { format!("{path}#{number}") }
}

/// Fails with a list of these paths, if there are any.
fn refuse(refused: &BTreeMap<String, Refused>) -> Result<(), String> {
    let Some(Refused { confirmation: first, .. }) = refused.values().next() else { return Ok(()) };
    let mut listed: Vec<_> =
        refused.iter().take(MAX_LISTED_BREAKS).map(|(path, it)| format!("`{path}` {}", it.reason)).collect();
    if refused.len() > MAX_LISTED_BREAKS {
        listed.push(format!("{} more", refused.len() - MAX_LISTED_BREAKS));
    }
    Err(format!(
        "this build's types can't read the stored ones: {}; if the build does read that data, or none is \
         stored, call `accept_type_change({first:?})`",
        listed.join("; ")
    ))
}

/// Adds to `breaks` each change that keeps the new type from reading the old type's data. `path` is where the
/// two types are in the contract, and `data` holds facts about the old data that its schema lacks.
fn compare(old: &StoredType, new: &StoredType, path: &str, data: OldData, breaks: &mut Breaks) {
    match (old, new) {
        (StoredType::Json(old), StoredType::Json(new)) => breaks.extend(json::compare(old, new, path, data)),
        // A binary (postcard) type has a layout and a JSON Schema, and both must be compatible. The layout
        // has the positions and widths of the fields, and the schema says which values the type accepts.
        (StoredType::Binary(old, old_schema), StoredType::Binary(new, new_schema)) => {
            breaks.extend(json::compare(old_schema, new_schema, path, data));
            breaks.extend(old.compare(new, path));
        }
        (StoredType::Result(old), StoredType::Result(new)) => {
            for (index, side) in ["Ok", "Err"].into_iter().enumerate() {
                compare(&old[index], &new[index], &format!("{path}.{side}"), data, breaks);
            }
        }
        (StoredType::Plain(old), StoredType::Plain(new)) if old == new => {}
        (old, new) => {
            let [old, new] = [old, new].map(|it| match it {
                StoredType::Json(_) => "JSON".to_owned(),
                StoredType::Binary(..) => "postcard".to_owned(),
                StoredType::Plain(name) => format!("`{name}`"),
                StoredType::Result(_) => "a `Result`".to_owned(),
            });
            breaks.insert(path.to_owned(), format!("is stored as {old}, and is now {new}"));
        }
    }
}

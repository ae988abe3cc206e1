//! The schemas of all builds that have written data, and whether a build can read all of them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::json::{self, Breaks, OldData};
use super::{Contract, Direction, StoredType};

/// The part of a stage's state is this, followed by the stage.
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
    /// The later changes that were confirmed. Another text for a reason would ask for the confirmation again.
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
    pub(crate) fn admit(
        &mut self,
        contract: &Contract,
        key_of: impl Fn(&str) -> String,
        rollback: Rollback,
    ) -> Result<(), String> {
        let mut refused = BTreeMap::new();
        for (name, describe) in &contract.parts {
            let written = describe(Direction::Written);
            let read = describe(Direction::Read);
            let types = self.0.entry(key_of(name)).or_default();
            let is_known = types.iter().any(|known| known.stored == written);
            let previous = if is_known { None } else { types.len().checked_sub(1) };
            let is_raw = name == RAW_INPUT;
            let compared_below = compared_types(types, &written, rollback, is_raw);
            let confirmed = types.iter().flat_map(|known| known.accepted.clone()).collect::<BTreeSet<_>>();
            for (index, Written { stored, accepted }) in types.iter_mut().enumerate() {
                let mut breaks = Breaks::new();
                if *stored == written {
                    // This build writes such data again.
                    accepted.clear();
                } else if index < compared_below {
                    let data = OldData { is_previous: previous == Some(index), is_raw };
                    compare(stored, &read, name, data, &mut breaks);
                }
                for (path, reason) in breaks {
                    let confirmation = confirmation(&path, &reason, &confirmed);
                    let was_accepted = accepted.get(&path) == Some(&reason);
                    if was_accepted || contract.accepted_paths.contains(&confirmation) {
                        accepted.insert(path, reason);
                    } else {
                        refused.entry(path).or_insert(Refused { reason, confirmation });
                    }
                }
            }
            if !is_known {
                types.push(Written { stored: written, accepted: Breaks::new() });
            }
        }
        refuse(&refused)
    }
}

/// Returns how many of a part's `types`, oldest first, are compared with a build that writes `written`.
///
/// After a rollback to an earlier type, the build needn't be compared with the later types. Unless a change
/// was confirmed, those only allow more values, and the sequencer stops at such a value instead of misreading
/// it. It can't do that for a raw input, which a stage parses.
fn compared_types(types: &[Written], written: &StoredType, rollback: Rollback, is_raw: bool) -> usize {
    if rollback == Rollback::JudgedByTypes || is_raw {
        return types.len();
    }
    let returns_to = types.iter().position(|known| known.stored == *written && known.accepted.is_empty());
    returns_to.unwrap_or(types.len())
}

/// A change that breaks old data, and that the build hasn't confirmed.
struct Refused {
    reason: String,
    /// What `accept_type_change` must be given.
    confirmation: String,
}

/// Returns what `accept_type_change` must be given for this change: the path, followed by `#2` for a second
/// change at that path, and so on. So a confirmation that was left in the code accepts no other change.
/// `confirmed` has the path and the reason of each earlier one.
fn confirmation(path: &str, reason: &str, confirmed: &BTreeSet<(String, String)>) -> String {
    match confirmed.iter().filter(|(at, why)| at == path && why != reason).count() {
        0 => path.to_owned(),
        earlier => format!("{path}#{}", earlier + 1),
    }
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

/// Adds to `breaks` each change that keeps the new type from reading the old type's data.
fn compare(old: &StoredType, new: &StoredType, path: &str, data: OldData, breaks: &mut Breaks) {
    match (old, new) {
        (StoredType::Json(old), StoredType::Json(new)) => breaks.extend(json::compare(old, new, path, data)),
        // The layout shows positions and widths, and the schema shows what a type checks.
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

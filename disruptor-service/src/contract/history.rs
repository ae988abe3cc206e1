//! The schemas of all builds that have written data, and whether a build can read all of them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::json::{self, Breaks};
use super::{Contract, Direction, StoredType};

/// The part of a stage's state is this, followed by the stage.
pub(crate) const STATE_PREFIX: &str = "state.";

/// The maximum number of changes that a refusal lists.
const MAX_LISTED_BREAKS: usize = 10;

/// For each part, the types that it has had, oldest first. The log may still hold data of the first one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct History(pub(crate) BTreeMap<String, Vec<StoredType>>);

impl History {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a build's types, or says why it can't read the earlier ones. `key_of` returns where a part is stored.
    pub(crate) fn admit(
        &mut self,
        contract: &Contract,
        key_of: impl Fn(&str) -> String,
    ) -> Result<(), String> {
        let mut refused = Breaks::new();
        for (name, describe) in &contract.parts {
            let (written, read) = (describe(Direction::Written), describe(Direction::Read));
            let types = self.0.entry(key_of(name)).or_default();
            let previous = types.last().filter(|_| !types.contains(&written)).cloned();
            types.retain(|old| {
                let mut breaks = Breaks::new();
                if *old != written {
                    compare((old, &read), name, Some(old) == previous.as_ref(), &mut breaks);
                }
                let is_readable = breaks.is_empty();
                refused
                    .extend(breaks.into_iter().filter(|(path, _)| !contract.accepted_paths.contains(path)));
                is_readable
            });
            if !types.contains(&written) {
                types.push(written);
            }
        }
        let Some(first) = refused.keys().next() else { return Ok(()) };
        let listed =
            refused.iter().take(MAX_LISTED_BREAKS).map(|(path, reason)| format!("`{path}` {reason}"));
        let more = refused.len().checked_sub(MAX_LISTED_BREAKS + 1).map(|more| format!("{} more", more + 1));
        Err(format!(
            "this build's types can't read the stored ones: {}; if the build does read that data, or none is \
             stored, call `accept_type_change({first:?})`",
            listed.chain(more).collect::<Vec<_>>().join("; ")
        ))
    }
}

/// `is_previous` says that no build lies between the two.
fn compare(types: (&StoredType, &StoredType), path: &str, is_previous: bool, breaks: &mut Breaks) {
    match types {
        (StoredType::Json(old), StoredType::Json(new)) => {
            breaks.extend(json::compare(old, new, path, is_previous))
        }
        (StoredType::Binary(old, old_schema), StoredType::Binary(new, new_schema)) => {
            breaks.extend(old.compare(new, path));
            if !old.is_complete() || !new.is_complete() {
                breaks.extend(json::compare(old_schema, new_schema, path, is_previous));
            }
        }
        (StoredType::Result(old), StoredType::Result(new)) => {
            for (side, types) in ["Ok", "Err"].into_iter().zip(old.iter().zip(new.iter())) {
                compare(types, &format!("{path}.{side}"), is_previous, breaks);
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

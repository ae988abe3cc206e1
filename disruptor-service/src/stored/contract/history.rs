//! The types of all builds that have written data, and whether a build can read all of them.
//!
//! A change that keeps a new type from reading old data is a break. A build is refused unless it confirms
//! each break by calling `accept_type_change`.

use std::collections::{BTreeMap, BTreeSet};

use disruptor_shape::{Breaks, Shape, ignored_field};
use serde::{Deserialize, Serialize};

use super::message::Input;
use super::{Contract, StoredType};

/// The name of the part for a stage's state is this prefix, followed by the stage.
pub(crate) const STATE_PREFIX: &str = "state.";

pub(crate) const INPUT: &str = "input";
pub(crate) const REPLY: &str = "reply";
pub(crate) const RAW_INPUT: &str = "raw_input";

/// The maximum number of changes that a refusal lists.
const MAX_LISTED_BREAKS: usize = 10;

/// For each part of a contract, such as the input or a stage's state, the types that it has had, oldest
/// first. The log may still hold data of the first one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct TypeHistory(pub(crate) BTreeMap<String, Vec<RecordedType>>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedType {
    #[serde(rename = "type")]
    stored: StoredType,
    /// The breaks of this type's data that later builds have confirmed, each as its path and its reason.
    /// Reasons are compared as text, so rewording a reason makes users confirm that break again.
    #[serde(rename = "accepted", default, skip_serializing_if = "Breaks::is_empty")]
    confirmed_breaks: Breaks,
}

/// What becomes of a build that goes back to an earlier type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rollback {
    /// Its recovery stops if it meets a value that it can't read.
    JudgedByData,
    /// It is refused if such a value could be stored.
    JudgedByTypes,
}

impl TypeHistory {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the check that stored values of a part need, if they may have fields that this build would
    /// ignore: after a rollback, or if serde hides some fields. `key` is the part's key in the history.
    pub(crate) fn field_check(&self, contract: &Contract, name: &str, key: &str) -> Option<FieldCheck> {
        let own = contract.stored_type(name)?;
        let types = self.0.get(key)?;
        let (earlier, own_and_later) = types.split_at(types.iter().position(|it| it.stored == own)?);
        let later = &own_and_later[1..];
        let shapes = own.json();
        if shapes.is_empty() || later.is_empty() && !shapes.into_iter().any(Shape::hides_fields) {
            return None;
        }
        let removed = earlier.iter().flat_map(|it| it.stored.fields()).flat_map(|field| field.names.clone());
        let removed = removed.filter(|name| !own.fields().any(|field| field.names.contains(name)));
        let confirmed = contract.accepted_paths.iter().filter(|path| path.starts_with(name));
        let mut defaults = BTreeSet::new();
        for field in later.iter().flat_map(|it| it.stored.fields()) {
            defaults
                .extend(field.names.iter().filter_map(|name| Some((name.clone(), field.default.clone()?))));
        }
        Some(FieldCheck {
            name: name.to_owned(),
            dropped: removed
                .chain(confirmed.filter_map(|it| Some(it.rsplit_once('.')?.1.to_owned())))
                .collect(),
            defaults,
        })
    }

    /// Adds the types in a build's `contract` to the history. `key_of` turns a name in the contract, such as
    /// `input`, into its key in the history.
    ///
    /// Fails if a type can't read the data of an earlier type, and the build hasn't confirmed that change
    /// with `accept_type_change`. The types are added even then, so don't store the history after a failure.
    pub(crate) fn admit(
        &mut self,
        contract: &Contract,
        key_of: impl Fn(&str) -> String,
        rollback: Rollback,
    ) -> Result<(), String> {
        let mut admission = Admission { contract, rollback, refused: BTreeMap::new() };
        for (name, codec) in &contract.parts {
            let new = NewType { name, stored: (codec.stored_type)() };
            let types = self.0.entry(key_of(name)).or_default();
            admission.check(&new, types);
            record_as_current(new, types);
        }
        if admission.refused.is_empty() {
            return Ok(());
        }
        let (mut listed, mut calls) = (Vec::new(), Vec::new());
        for (path, Refused { reason, confirmation }) in admission.refused.iter().take(MAX_LISTED_BREAKS) {
            listed.push(format!("`{path}` {reason}"));
            calls.push(format!("`accept_type_change({confirmation:?})`"));
        }
        if admission.refused.len() > MAX_LISTED_BREAKS {
            listed.push(format!("{} more", admission.refused.len() - MAX_LISTED_BREAKS));
        }
        Err(format!(
            "this build's types can't read the stored ones: {}; if the build does read that data, or none is \
         stored, call {}",
            listed.join("; "),
            calls.join(" and ")
        ))
    }
}

/// Finds the fields of stored JSON that this build would lose.
#[derive(Clone, Debug)]
pub(crate) struct FieldCheck {
    /// The part's name.
    name: String,
    /// The names of the fields that were removed on purpose.
    dropped: BTreeSet<String>,
    /// The fields of later builds, each with the JSON that leaves it unset.
    defaults: BTreeSet<(String, String)>,
}

impl FieldCheck {
    /// `rewrite` decodes bytes, and encodes the value again. Bytes that it can't decode pass.
    #[cold]
    pub(crate) fn run(
        &self,
        stored: &[u8],
        rewrite: impl Fn(&[u8]) -> Option<Vec<u8>>,
    ) -> Result<(), String> {
        let (prefix, json) = Input::prefix_and_value(stored);
        let Some(kept) = rewrite(stored) else { return Ok(()) };
        let reads = |json: &[u8]| rewrite(&[prefix, json].concat()).is_some();
        let may_lose = |name: &str, value: &str| {
            self.dropped.contains(name) || self.defaults.contains(&(name.to_owned(), value.to_owned()))
        };
        let Some(field) = ignored_field(json, &kept[prefix.len()..], &reads, &may_lose) else {
            return Ok(());
        };
        let path = format!("{}{field}", self.name);
        Err(format!(
            "this build would ignore `{path}`, which another build has stored; to drop it, call \
             `accept_type_change({path:?})`"
        ))
    }
}

/// The type that the new build has for one part of its contract.
struct NewType<'a> {
    /// The part's name, such as `input`.
    name: &'a str,
    stored: StoredType,
}

impl NewType<'_> {
    fn is_among(&self, types: &[RecordedType]) -> bool {
        types.iter().any(|old| old.stored == self.stored)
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
    fn check(&mut self, new: &NewType<'_>, types: &mut [RecordedType]) {
        let all_confirmed: BTreeSet<_> = types.iter().flat_map(|old| old.confirmed_breaks.clone()).collect();
        let will_be_appended = !new.is_among(types);
        let type_count = types.len();
        for (index, old) in self.types_to_compare(new, types).iter_mut().enumerate() {
            let is_direct_predecessor = index + 1 == type_count && will_be_appended;
            let breaks = old.stored.breaks(&new.stored, is_direct_predecessor, new.name);
            self.judge(breaks, old, &all_confirmed);
        }
    }

    /// Returns the old `types` (oldest first) whose data the `new` type must be able to read.
    ///
    /// Usually these are all of them. The exception is a rollback: if the history is A, B, C, and `new` is B
    /// again, it can be enough to compare with A.
    fn types_to_compare<'t>(
        &self,
        new: &NewType<'_>,
        types: &'t mut [RecordedType],
    ) -> &'t mut [RecordedType] {
        // The later types can be left out only if recovery checks their data instead: it decodes the log, and
        // stops at a value that this build can't read. Recovery doesn't decode a raw input (JSON inside bytes
        // or text), which only a stage parses.
        let recovery_checks_data = self.rollback == Rollback::JudgedByData && new.name != RAW_INPUT;
        if !recovery_checks_data {
            return types;
        }
        // If `old` has `confirmed_breaks`, a later type is incompatible with it. This build could then
        // misread that type's data, and recovery would see no error. Without `confirmed_breaks`, the later
        // types only allow more values.
        let is_safe_rollback =
            |old: &RecordedType| old.stored == new.stored && old.confirmed_breaks.is_empty();
        match types.iter().position(is_safe_rollback) {
            Some(rollback_target) => &mut types[..rollback_target],
            None => types,
        }
    }

    /// Judges the `breaks` of `old`'s data. A break that the user has confirmed goes to
    /// `old.confirmed_breaks`, and any other to `self.refused`.
    ///
    /// `all_confirmed` has the path and the reason of each break that earlier builds have confirmed.
    fn judge(&mut self, breaks: Breaks, old: &mut RecordedType, all_confirmed: &BTreeSet<(String, String)>) {
        for (path, reason) in breaks {
            let confirmation = required_confirmation(&path, &reason, all_confirmed);
            let was_confirmed_before = old.confirmed_breaks.get(&path) == Some(&reason);
            let is_confirmed_now = self.contract.accepted_paths.contains(&confirmation);
            if was_confirmed_before || is_confirmed_now {
                old.confirmed_breaks.insert(path, reason);
            } else {
                self.refused.entry(path).or_insert(Refused { reason, confirmation });
            }
        }
    }
}

/// Records that data of the `new` type is written from now on. `types` lists the type's earlier versions.
fn record_as_current(new: NewType<'_>, types: &mut Vec<RecordedType>) {
    if !new.is_among(types) {
        types.push(RecordedType { stored: new.stored, confirmed_breaks: Breaks::new() });
        return;
    }
    for old in types.iter_mut().filter(|old| old.stored == new.stored) {
        // This is a rollback to `old`, so more data of that type will be written. The user's confirmations
        // cover only the data written so far, so a later build must confirm its breaks again.
        old.confirmed_breaks.clear();
    }
}

/// A change that breaks old data, and that the build hasn't confirmed.
struct Refused {
    reason: String,
    /// What `accept_type_change` must be given.
    confirmation: String,
}

/// Returns the text that the user must pass to `accept_type_change` to confirm a change.
///
/// The text is `PATH` for the first change at `path`, `PATH#2` for the second, and so on. `confirmed` has the
/// path and the reason of each change that is already confirmed.
fn required_confirmation(path: &str, reason: &str, confirmed: &BTreeSet<(String, String)>) -> String {
    let at_path = confirmed.iter().filter(|(confirmed_path, _)| confirmed_path == path);
    let other_changes = at_path.filter(|(_, confirmed_reason)| confirmed_reason != reason).count();
    // The call that confirmed an earlier change may still be in the user's code. The number keeps that call
    // from confirming this change too.
    let number = other_changes + 1;
    if number == 1 { path.to_owned() } else { format!("{path}#{number}") }
}

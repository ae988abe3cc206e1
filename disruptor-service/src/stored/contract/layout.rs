//! The order and the kinds of a type's parts, on which the binary codec depends.
//!
//! A *part* is a field, a variant, or the content of a collection or an option. Its *kind* says how it is
//! encoded, such as `u32`, `enum` or `sequence`. Its *position* is its index among the parts of its parent.

use std::collections::{BTreeMap, VecDeque};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::json::Breaks;
use super::trace::{self, Node};

/// Once a layout has this many parts, further parts get the kind `unknown`. Only types that contain each
/// other in many ways have this many.
const MAX_NODES: usize = 10_000;

/// In each row, all integers are stored as the same kind of varint, so a later type can read an earlier one.
const WIDTHS: [[&str; 4]; 2] = [["u16", "u32", "u64", "u128"], ["i16", "i32", "i64", "i128"]];

/// For each part of a type, by its positions such as `.0.2`: its kind, followed by the names of its own
/// parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Layout(BTreeMap<String, Vec<String>>);

/// What a layout says about a type, or about one of its parts.
struct Part<'a> {
    kind: &'a str,
    /// The names of its own parts, such as fields or variants.
    names: &'a [String],
}

/// Where a part is in its type.
struct Place {
    /// The part's key in a layout, such as `.0.2`.
    key: String,
    /// The same place for messages, with names instead of positions.
    path: String,
}

impl Place {
    /// Returns the place of one of this part's own parts.
    fn inner(&self, position: usize, name: &str) -> Self {
        Self { key: format!("{}.{position}", self.key), path: part_path(&self.path, name) }
    }
}

impl Layout {
    /// Returns a type's layout, by asking its `Deserialize` what it expects for each part. A part is a field,
    /// a variant, or the content of a collection or an option.
    #[must_use]
    pub fn of<T: DeserializeOwned>() -> Self {
        let mut layout = BTreeMap::new();
        // Visit the parts breadth first. Each is identified by the positions that lead to it: `[]` is the
        // type itself, and `[0, 2]` is the third field of its first field.
        let mut unvisited: VecDeque<Vec<usize>> = VecDeque::from([Vec::new()]);
        while let Some(positions) = unvisited.pop_front() {
            // Once the layout is full, use `Node::unknown()`. It has no `names`, so the queue stops growing.
            let is_full = layout.len() >= MAX_NODES;
            let Node { kind, names } = if is_full { Node::unknown() } else { trace::node::<T>(&positions) };
            for inner_position in 0..names.len() {
                let positions_of_inner = [&positions[..], &[inner_position]].concat();
                unvisited.push_back(positions_of_inner);
            }
            let kind_and_names: Vec<_> = [kind].into_iter().chain(names).collect();
            layout.insert(key_of(&positions), kind_and_names);
        }
        Self(layout)
    }

    /// Compares the layout of stored data, `self`, with a new build's. Returns the path of each part that the
    /// new build would misread, with the reason. All paths begin with `path`, which names the whole type.
    pub(super) fn compare(&self, new_layout: &Self, path: &str) -> Breaks {
        let mut breaks = Breaks::new();
        let mut unvisited = vec![Place { key: String::new(), path: path.to_owned() }];
        while let Some(place) = unvisited.pop() {
            let Some(old) = self.part(&place.key) else { continue };
            let Some(new) = new_layout.part(&place.key) else { continue };
            if old.kind != new.kind && !is_widened(old.kind, new.kind) {
                breaks.insert(place.path, format!("is stored as {}, and is now {}", old.kind, new.kind));
            } else if let Some((name, reason)) = misread_part(old.names, new.names, new.kind) {
                breaks.insert(part_path(&place.path, name), reason.to_owned());
            } else {
                // This level is read correctly, so compare what it contains.
                for (position, name) in old.names.iter().enumerate() {
                    unvisited.push(place.inner(position, name));
                }
            }
        }
        breaks
    }

    fn part(&self, key: &str) -> Option<Part<'_>> {
        let (kind, names) = self.0.get(key)?.split_first()?;
        Some(Part { kind, names })
    }
}

/// Returns a part's key in a layout, such as `.0.2` for the positions `[0, 2]`.
fn key_of(positions: &[usize]) -> String {
    positions.iter().fold(String::new(), |key, position| format!("{key}.{position}"))
}

/// Returns true if both kinds are integers, and the new one is wider and reads the old one's varint.
fn is_widened(old_kind: &str, new_kind: &str) -> bool {
    WIDTHS.iter().any(|narrow_to_wide| {
        let Some(old_index) = narrow_to_wide.iter().position(|kind| *kind == old_kind) else { return false };
        let wider_kinds = &narrow_to_wide[old_index + 1..];
        wider_kinds.contains(&new_kind)
    })
}

/// Finds a field or variant whose removal, addition or move breaks old data. Returns its name and the reason.
/// `old` and `new` list the names of a type's fields or variants. `kind` describes the type, such as `enum`.
fn misread_part<'a>(old: &'a [String], new: &'a [String], kind: &str) -> Option<(&'a String, &'static str)> {
    // A rename is reported too, because it looks the same as replacing one field or variant with another.
    if let Some(gone) = old.iter().find(|name| !new.contains(name)) {
        return Some((gone, "is in stored data, and is gone or renamed"));
    }
    // Only an enum may grow, because old data simply doesn't use the new variants.
    let has_more_fields = kind != "enum" && new.len() > old.len();
    if has_more_fields && let Some(added) = new.iter().find(|name| !old.contains(name)) {
        let reason = "isn't in stored data, and the binary codec has no defaults: add a variant instead";
        return Some((added, reason));
    }
    for (position, name) in old.iter().enumerate() {
        if new.get(position) != Some(name) {
            return Some((name, "has moved, and the binary codec stores only positions"));
        }
    }
    None
}

/// Appends the name of a part to a path, as in `order.price`. There is no dot before the elements of a
/// collection, which are named `[]`, or before the content of an option, whose name is empty.
fn part_path(path: &str, name: &str) -> String {
    if name == "[]" || name.is_empty() { format!("{path}{name}") } else { format!("{path}.{name}") }
}

//! The order and the kinds of a type's parts, on which the binary codec depends.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::json::Breaks;
use super::trace::{self, Node};

/// Further parts are unknown. Only types that contain each other in many ways have this many.
const MAX_NODES: usize = 10_000;

/// Each of these integers is a varint that the later ones read.
const WIDTHS: [[&str; 4]; 2] = [["u16", "u32", "u64", "u128"], ["i16", "i32", "i64", "i128"]];

/// For each part of a type, by its positions such as `.0.2`: its kind, followed by the names of its own
/// parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Layout(BTreeMap<String, Vec<String>>);

impl Layout {
    /// Asks a type's `Deserialize` what it expects.
    #[must_use]
    pub fn of<T: DeserializeOwned>() -> Self {
        let mut layout = BTreeMap::new();
        // Visit the parts breadth first. A path has the position of a part at each level.
        let mut paths = std::collections::VecDeque::from([Vec::new()]);
        while let Some(path) = paths.pop_front() {
            let Node { kind, names } =
                if layout.len() < MAX_NODES { trace::node::<T>(&path) } else { Node::unknown() };
            paths.extend((0..names.len()).map(|index| [&path[..], &[index]].concat()));
            let key = path.iter().fold(String::new(), |key, index| format!("{key}.{index}"));
            layout.insert(key, [kind].into_iter().chain(names).collect());
        }
        Self(layout)
    }

    /// Returns what `new` would misread in data of this layout.
    pub(super) fn compare(&self, new: &Self, path: &str) -> Breaks {
        let mut breaks = Breaks::new();
        let mut places = vec![(String::new(), path.to_owned())];
        while let Some((key, path)) = places.pop() {
            let Some((old_kind, old_names)) = self.kind_and_names(&key) else { continue };
            let Some((new_kind, new_names)) = new.kind_and_names(&key) else { continue };
            if old_kind != new_kind && !is_widened(old_kind, new_kind) {
                breaks.insert(path, format!("is stored as {old_kind}, and is now {new_kind}"));
            } else if let Some((name, reason)) = misread_part(old_names, new_names, new_kind) {
                breaks.insert(part_path(&path, name), reason.to_owned());
            } else {
                for (index, name) in old_names.iter().enumerate() {
                    places.push((format!("{key}.{index}"), part_path(&path, name)));
                }
            }
        }
        breaks
    }

    fn kind_and_names(&self, key: &str) -> Option<(&String, &[String])> {
        self.0.get(key)?.split_first()
    }
}

/// Returns true if both kinds are integers, and the new one is wider and reads the old one's varint.
fn is_widened(old_kind: &str, new_kind: &str) -> bool {
    WIDTHS.iter().any(|widths| {
        let rank = |kind: &str| widths.iter().position(|width| *width == kind);
        matches!((rank(old_kind), rank(new_kind)), (Some(old), Some(new)) if old < new)
    })
}

/// Compares the names of a type's fields or variants. Returns one that breaks old data, and the reason.
fn misread_part<'a>(old: &'a [String], new: &'a [String], kind: &str) -> Option<(&'a String, &'static str)> {
    // A renamed part can't be told from one that another has replaced.
    if let Some(gone) = old.iter().find(|name| !new.contains(name)) {
        return Some((gone, "is in stored data, and is gone or renamed"));
    }
    let has_more_fields = kind != "enum" && new.len() > old.len();
    if has_more_fields && let Some(added) = new.iter().find(|name| !old.contains(name)) {
        let reason = "isn't in stored data, and the binary codec has no defaults: add a variant instead";
        return Some((added, reason));
    }
    let (_, moved) = old.iter().enumerate().find(|(index, name)| new.get(*index) != Some(*name))?;
    Some((moved, "has moved, and the binary codec stores only positions"))
}

/// Appends the name of a part to a path. The elements of a collection and the content of an option need no
/// dot.
fn part_path(path: &str, name: &str) -> String {
    if name == "[]" || name.is_empty() { format!("{path}{name}") } else { format!("{path}.{name}") }
}

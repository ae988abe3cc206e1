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
            let nodes = [self, new].map(|layout| layout.0.get(&key).and_then(|node| node.split_first()));
            let [Some((old_kind, old_names)), Some((kind, names))] = nodes else { continue };
            let width = |widths: &[&str], kind| widths.iter().position(|it| it == kind);
            let is_wider = WIDTHS.iter().any(|widths| {
                width(widths, old_kind).zip(width(widths, kind)).is_some_and(|(old, new)| old < new)
            });
            let part = |name: &String| {
                if name == "[]" || name.is_empty() {
                    format!("{path}{name}")
                } else {
                    format!("{path}.{name}")
                }
            };
            let moved = old_names
                .iter()
                .enumerate()
                .find(|(at, name)| names.contains(name) && names.get(*at) != Some(name));
            // A renamed part can't be told from one that another has replaced.
            let gone = old_names.iter().find(|name| !names.contains(name));
            let has_more_fields = kind != "enum" && names.len() > old_names.len();
            let added = names.iter().find(|name| !old_names.contains(name));
            let (path, reason) = if old_kind != kind && !is_wider {
                (path.clone(), format!("is stored as {old_kind}, and is now {kind}"))
            } else if let Some(name) = gone {
                (part(name), "is in stored data, and is gone or renamed".to_owned())
            } else if has_more_fields && let Some(name) = added {
                (
                    part(name),
                    "isn't in stored data, and the binary codec has no defaults: add a variant instead"
                        .to_owned(),
                )
            } else if let Some((_, name)) = moved {
                (part(name), "has moved, and the binary codec stores only positions".to_owned())
            } else {
                places.extend(
                    old_names.iter().enumerate().map(|(at, name)| (format!("{key}.{at}"), part(name))),
                );
                continue;
            };
            breaks.insert(path, reason);
        }
        breaks
    }
}

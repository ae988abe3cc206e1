//! The tree into which all formats are parsed. Every key and value has its byte range in the source.

use std::ops::Range;

/// A value with its byte range.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) range: Range<usize>,
    pub(super) value: Value,
}

#[derive(Clone, Debug)]
pub(super) enum Value {
    Null,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Text(String),
    List(Vec<Node>),
    Table(Vec<Entry>),
    /// A value whose error has already been reported.
    Removed,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) key_range: Range<usize>,
    pub(super) value: Node,
}

impl Node {
    /// Returns the node at a JSON pointer, with the range of its key. If there is no such node, returns its
    /// closest existing ancestor, and `is_exact` is false.
    pub(super) fn find_closest(&self, pointer: &str) -> Found<'_> {
        let mut found = Found { node: self, key_range: None, is_exact: true };
        for segment in segments(pointer) {
            let Some(child) = found.node.child(&segment) else { return Found { is_exact: false, ..found } };
            found = child;
        }
        found
    }

    /// Returns the value of a table's key, or the item at a list's index.
    fn child(&self, segment: &str) -> Option<Found<'_>> {
        match &self.value {
            Value::Table(entries) => {
                let entry = entries.iter().find(|entry| entry.key == segment)?;
                Some(Found { node: &entry.value, key_range: Some(&entry.key_range), is_exact: true })
            }
            Value::List(items) => {
                let index: usize = segment.parse().ok()?;
                Some(Found { node: items.get(index)?, key_range: None, is_exact: true })
            }
            _ => None,
        }
    }

    /// Replaces the value at a JSON pointer with `Value::Removed`, once its error has been reported. The
    /// document can then be deserialized again, to find its next error. The key or list item stays in place.
    ///
    /// Returns false if there is no such node, if it is the root, or if it was removed before.
    pub(super) fn mark_removed(&mut self, pointer: &str) -> bool {
        let Some(node) = self.get_mut(pointer) else { return false };
        if pointer.is_empty() || node.is_removed() {
            return false;
        }
        node.value = Value::Removed;
        true
    }

    /// Returns the node at a JSON pointer.
    pub(super) fn get_mut(&mut self, pointer: &str) -> Option<&mut Self> {
        let mut node = self;
        for segment in segments(pointer) {
            node = match &mut node.value {
                Value::Table(entries) => &mut entries.iter_mut().find(|entry| entry.key == segment)?.value,
                Value::List(items) => items.get_mut(segment.parse::<usize>().ok()?)?,
                _ => return None,
            };
        }
        Some(node)
    }

    /// Takes the entry at a JSON pointer out of its table.
    pub(super) fn take(&mut self, pointer: &str) -> Option<Entry> {
        let (parent, _) = pointer.rsplit_once('/')?;
        let key = segments(pointer).last()?;
        let Value::Table(entries) = &mut self.get_mut(parent)?.value else { return None };
        let index = entries.iter().position(|entry| entry.key == key)?;
        Some(entries.remove(index))
    }

    /// Adds an entry at a JSON pointer, whose last segment becomes the entry's key. Missing tables on the way
    /// are added too. Returns false if the pointer already has a value, or if its parent isn't a table.
    pub(super) fn insert(&mut self, pointer: &str, entry: Entry) -> bool {
        let Some((parent, _)) = pointer.rsplit_once('/') else { return false };
        let Some(key) = segments(pointer).last() else { return false };
        if self.get_mut(parent).is_none() {
            // The new table isn't in the source text, so it gets the byte range of the entry's key. If it
            // can't be added, the check below returns false.
            self.insert_empty_table(parent, &entry.key_range);
        }
        let Some(Self { value: Value::Table(siblings), .. }) = self.get_mut(parent) else { return false };
        if siblings.iter().any(|sibling| sibling.key == key) {
            return false;
        }
        siblings.push(Entry { key, ..entry });
        true
    }

    /// Tries to add an empty table at a JSON pointer, and any missing tables above it. Each new table and its
    /// key get `range` as their byte range in the source text.
    fn insert_empty_table(&mut self, pointer: &str, range: &Range<usize>) {
        let table = Self { range: range.clone(), value: Value::Table(Vec::new()) };
        // The empty key is a placeholder, which `insert` replaces with the pointer's last segment.
        self.insert(pointer, Entry { key: String::new(), key_range: range.clone(), value: table });
    }

    /// Sets the byte range of this node, and of every key and value in it. Errors about them are then shown
    /// at that range of the source.
    pub(super) fn set_all_ranges(&mut self, range: &Range<usize>) {
        self.range = range.clone();
        match &mut self.value {
            Value::List(items) => {
                for item in items {
                    item.set_all_ranges(range);
                }
            }
            Value::Table(entries) => {
                for entry in entries {
                    entry.key_range = range.clone();
                    entry.value.set_all_ranges(range);
                }
            }
            _ => {}
        }
    }

    pub(super) fn is_removed(&self) -> bool {
        matches!(self.value, Value::Removed)
    }

    pub(super) fn has_removed_child(&self) -> bool {
        match &self.value {
            Value::List(items) => items.iter().any(Self::is_removed),
            Value::Table(entries) => entries.iter().any(|entry| entry.value.is_removed()),
            _ => false,
        }
    }
}

pub(super) struct Found<'a> {
    pub(super) node: &'a Node,
    pub(super) key_range: Option<&'a Range<usize>>,
    pub(super) is_exact: bool,
}

/// Returns the keys and indices of a JSON pointer (RFC 6901).
fn segments(pointer: &str) -> impl Iterator<Item = String> {
    pointer.split('/').skip(1).map(|segment| segment.replace("~1", "/").replace("~0", "~"))
}

/// Returns a key as a segment of a JSON pointer, with its leading slash: `a/b` becomes `/a~1b`.
pub(super) fn segment(key: &str) -> String {
    format!("/{}", key.replace('~', "~0").replace('/', "~1"))
}

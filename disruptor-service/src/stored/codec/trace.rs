//! What a value holds in each of its fields. It is recorded only to explain why the value was refused.

use std::collections::BTreeMap;

/// The fields of a value, by paths such as `.orders[].limit`. The elements of a collection share one path, so
/// the trace of a large state stays small.
#[derive(Debug, Default)]
pub struct Trace {
    /// The path that is being visited.
    pub(super) path: String,
    fields: BTreeMap<String, Field>,
}

/// All values with one path.
#[derive(Debug, Default)]
pub(super) struct Field {
    /// The sum of the values' fingerprints.
    pub(super) sum: u64,
    pub(super) somes: u64,
    pub(super) has_non_finite: bool,
    pub(super) has_number_keys: bool,
}

#[derive(Default)]
pub(super) struct Difference<'a> {
    pub(super) path: &'a str,
    pub(super) has_lost_some: bool,
}

impl Trace {
    /// Appends `step` to the path, and returns the path's former length. A step is a field's name, or `[]`
    /// for the elements of a collection. Without a step, the path stays as it is.
    #[cold]
    pub(super) fn enter(&mut self, step: Option<&str>) -> usize {
        let former_length = self.path.len();
        match step {
            None => {}
            Some("[]") => self.path.push_str("[]"),
            Some(field) => {
                self.path.push('.');
                self.path.push_str(field);
            }
        }
        former_length
    }

    /// Returns the record of the path that is being visited.
    #[cold]
    pub(super) fn field(&mut self) -> &mut Field {
        self.fields.entry(self.path.clone()).or_default()
    }

    pub(super) fn paths(&self, has: impl Fn(&Field) -> bool) -> impl Iterator<Item = &str> {
        self.fields.iter().filter(move |(_, field)| has(field)).map(|(path, _)| path.as_str())
    }

    /// Returns the longest path at which this trace of a written value differs from `read`, the trace of the
    /// value that was read back. The path is empty if no difference is found.
    pub(super) fn difference(&self, read: &Self) -> Difference<'_> {
        let mut longest = Difference::default();
        for (path, as_written) in &self.fields {
            // Only the fields that both traces have are compared.
            let Some(as_read) = read.fields.get(path) else { continue };
            let differs = as_read.sum != as_written.sum;
            if differs && path.len() >= longest.path.len() {
                // The field has lost a `Some` if fewer of them were read than written.
                longest = Difference { path, has_lost_some: as_read.somes < as_written.somes };
            }
        }
        longest
    }
}

/// Names a path in a message.
pub(super) fn describe(path: &str) -> String {
    if path.is_empty() { "the value".to_owned() } else { format!("`{}`", path.trim_start_matches('.')) }
}

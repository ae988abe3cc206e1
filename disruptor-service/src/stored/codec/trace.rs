//! A trace records what a value holds in each of its fields. A value is refused if it wouldn't read back as
//! it was written, and its trace serves only to name the faulty field in the error message.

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
    pub(super) hash_sum: u64,
    /// How many of the values are a `Some`.
    pub(super) some_count: u64,
    pub(super) has_non_finite: bool,
    pub(super) has_number_keys: bool,
}

#[derive(Default)]
pub(super) struct Difference<'a> {
    pub(super) path: &'a str,
    pub(super) has_lost_some: bool,
}

impl Trace {
    /// Appends `step` to the path. A step is a field's name, or `[]` for the elements of a collection.
    /// Without a step, the path stays as it is.
    ///
    /// Returns the path's former length, to which the caller truncates the path when it leaves the field.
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

    /// Returns the paths of the fields for which `has` is true.
    pub(super) fn paths_where(&self, has: impl Fn(&Field) -> bool) -> impl Iterator<Item = &str> {
        self.fields.iter().filter(move |(_, field)| has(field)).map(|(path, _)| path.as_str())
    }

    /// Compares this trace of a written value with `read`, the trace of the value that was read back. Returns
    /// the longest path at which they differ, or an empty path if no difference is found.
    ///
    /// A differing field makes the values that contain it differ too, so the longest path is the most
    /// precise.
    pub(super) fn deepest_difference(&self, read: &Self) -> Difference<'_> {
        let mut longest = Difference::default();
        for (path, as_written) in &self.fields {
            // Only the fields that both traces have are compared.
            let Some(as_read) = read.fields.get(path) else { continue };
            let differs = as_read.hash_sum != as_written.hash_sum;
            if differs && path.len() >= longest.path.len() {
                // JSON can lose a `Some`: it stores `Some(None)` as `null`, which reads back as `None`.
                // `has_lost_some` selects the error message for that case.
                longest = Difference { path, has_lost_some: as_read.some_count < as_written.some_count };
            }
        }
        longest
    }
}

/// Names a path in a message.
pub(super) fn name_in_message(path: &str) -> String {
    if path.is_empty() { "the value".to_owned() } else { format!("`{}`", path.trim_start_matches('.')) }
}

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
    /// Appends a field's name or `[]` to the path, and returns the path's former length.
    #[cold]
    pub(super) fn enter(&mut self, step: Option<&str>) -> usize {
        let parent = self.path.len();
        if let Some(step) = step {
            if step != "[]" {
                self.path.push('.');
            }
            self.path.push_str(step);
        }
        parent
    }

    /// Returns the record of the path that is being visited.
    #[cold]
    pub(super) fn field(&mut self) -> &mut Field {
        self.fields.entry(self.path.clone()).or_default()
    }

    pub(super) fn paths(&self, has: impl Fn(&Field) -> bool) -> impl Iterator<Item = &str> {
        self.fields.iter().filter(move |(_, field)| has(field)).map(|(path, _)| path.as_str())
    }

    /// Compares this trace of a written value with that of the value that was read back, and returns the
    /// longest path at which they differ. The path is empty if no field that both have differs.
    pub(super) fn difference(&self, read: &Self) -> Difference<'_> {
        let differences = self.fields.iter().filter_map(|(path, written)| {
            let read = read.fields.get(path).filter(|read| read.sum != written.sum)?;
            Some(Difference { path, has_lost_some: read.somes < written.somes })
        });
        differences.max_by_key(|difference| difference.path.len()).unwrap_or_default()
    }
}

/// Names a path in a message.
pub(super) fn describe(path: &str) -> String {
    if path.is_empty() { "the value".to_owned() } else { format!("`{}`", path.trim_start_matches('.')) }
}

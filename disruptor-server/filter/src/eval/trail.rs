//! Tracks where in the input a value comes from, for `path`, `del` and the left side of assignments.

use crate::json::abbreviated;
use crate::value::{List, Value};

/// Accompanies each value through the evaluator. `()` tracks nothing, and costs nothing.
pub(super) trait Trail<'a>: Clone {
    /// Fails if `value` was computed, because a computed value has no path to extend. The extension is `key`,
    /// or `.[]` if there is no key.
    fn check(&self, value: &Value<'a>, key: Option<&Value<'a>>) -> Result<(), String>;

    /// Extends the trail from `parent` to `child`.
    fn follow(self, parent: &Value<'a>, keys: &[Value<'a>], child: &Value<'a>) -> Self;

    /// Drops the path, so that later steps can't be used as a path, even if they yield the same value.
    fn lose(self) -> Self;
}

impl<'a> Trail<'a> for () {
    #[inline]
    fn check(&self, _: &Value<'a>, _: Option<&Value<'a>>) -> Result<(), String> {
        Ok(())
    }

    #[inline]
    fn follow(self, _: &Value<'a>, _: &[Value<'a>], _: &Value<'a>) {}

    #[inline]
    fn lose(self) {}
}

#[derive(Clone)]
pub(super) struct Tracked<'a> {
    path: List<'a>,
    /// The input's value at `path`. As in jq, the current value counts as being at `path` only if it is
    /// identical to this value.
    found: Value<'a>,
}

impl<'a> Tracked<'a> {
    pub(super) fn new(root: &Value<'a>) -> Self {
        Self { path: List::default(), found: root.clone() }
    }

    pub(super) fn into_path(self, result: &Value<'a>) -> Result<List<'a>, String> {
        if result.is_identical(&self.found) {
            return Ok(self.path);
        }
        Err(format!("Invalid path expression with result {}", abbreviated(result)))
    }
}

impl<'a> Trail<'a> for Tracked<'a> {
    fn check(&self, value: &Value<'a>, key: Option<&Value<'a>>) -> Result<(), String> {
        if value.is_identical(&self.found) {
            return Ok(());
        }
        let attempt = match key {
            Some(key) => format!("access element {} of", abbreviated(key)),
            None => "iterate through".to_owned(),
        };
        Err(format!("Invalid path expression near attempt to {attempt} {}", abbreviated(value)))
    }

    fn follow(mut self, parent: &Value<'a>, keys: &[Value<'a>], child: &Value<'a>) -> Self {
        if parent.is_identical(&self.found) {
            let _ = self.path.grow(keys.len()).map(|path| path.extend_from_slice(keys));
            self.found = child.clone();
        }
        self
    }

    fn lose(self) -> Self {
        Self { found: Vec::new().into(), ..self }
    }
}

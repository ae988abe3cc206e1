//! Compiles a filter, and applies it to events.

use std::cell::Cell;
use std::fmt;

use crate::eval::{Flow, Machine, Stop};
use crate::fields::{self, MAX_FIELDS};
use crate::json;
use crate::limits::{Budget, MAX_JSON_DEPTH};
use crate::syntax::{self, CompileError};
use crate::tree::{Id, Node, Tree};
use crate::value::{Value, decode};

/// What a filter can ask about an event besides its data.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Metadata<'a> {
    /// `$sequence`
    pub sequence: i64,
    /// `$time`, in seconds since 1970.
    pub time: f64,
    /// `$key`
    pub key: Option<&'a str>,
    /// `$kind`
    pub kind: Option<&'a str>,
    /// `$id`
    pub id: Option<&'a str>,
}

impl<'a> Metadata<'a> {
    /// `which` is an index of [`METADATA`](crate::tree::METADATA).
    fn value(&self, which: usize) -> Value<'a> {
        match which {
            0 => (self.sequence as f64).into(),
            1 => self.time.into(),
            _ => [self.key, self.kind, self.id][which - 2].into(),
        }
    }
}

/// Why a filter can't handle an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error(String);

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Error {}

/// A compiled filter, which threads can share.
pub struct Program {
    tree: Tree,
    root: Id,
    /// The fields that the fast path reads, if the filter needs no more of the event.
    fields: Option<Vec<String>>,
    uses_metadata: bool,
}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Program").field("fields", &self.fields).finish_non_exhaustive()
    }
}

impl Program {
    /// Compiles a filter.
    ///
    /// # Errors
    /// Returns an error for every unknown name, and for the first syntax error. Builtins that depend on more
    /// than the event, such as `now`, count as unknown.
    pub fn compile(text: &str) -> Result<Self, Vec<CompileError>> {
        let (mut tree, root) = syntax::compile(text)?;
        let fields = fields::extract(&mut tree, root);
        let uses_metadata = tree.nodes.iter().any(|node| matches!(node, Node::Metadata(_)));
        Ok(Self { tree, root, fields, uses_metadata })
    }

    /// Whether the filter reads its [`Metadata`]. If not, you can pass the default metadata.
    #[must_use]
    pub fn uses_metadata(&self) -> bool {
        self.uses_metadata
    }

    /// Whether the filter has a result for this JSON, and its first result is neither `false` nor `null`.
    ///
    /// # Errors
    /// Fails if the data isn't JSON, or if the filter raises an error or exceeds a limit.
    pub fn passes(&self, data: &[u8], metadata: &Metadata<'_>) -> Result<bool, Error> {
        Budget::with(|budget| {
            let mut passes = false;
            self.run(data, metadata, budget, |result| {
                passes = result.is_true();
                false
            })?;
            Ok(passes)
        })
    }

    /// Replaces `output` with the JSON of the filter's result. Returns false if there is none.
    ///
    /// # Errors
    /// Fails like [`passes`](Self::passes), and also if the filter has more than one result.
    pub fn map(&self, data: &[u8], metadata: &Metadata<'_>, output: &mut String) -> Result<bool, Error> {
        Budget::with(|budget| {
            output.clear();
            let mut count = 0;
            self.run(data, metadata, budget, |result| {
                count += 1;
                if count == 1 {
                    json::write(result, output);
                }
                count == 1
            })?;
            if count > 1 {
                return Err(Error(
                    "the map has several results for one event; put them in brackets".to_owned(),
                ));
            }
            Ok(count == 1)
        })
    }

    /// Hands results to `receive` for as long as it returns true.
    fn run(
        &self,
        data: &[u8],
        metadata: &Metadata<'_>,
        budget: &Budget,
        mut receive: impl FnMut(&Value<'_>) -> bool,
    ) -> Result<(), Error> {
        let text = decode(data);
        let mut found = [const { Value::Null }; MAX_FIELDS];
        let is_fast =
            self.fields.as_ref().is_some_and(|keys| json::read_fields(&text, keys, &mut found).is_some());
        let input = if is_fast { Value::Null } else { json::read(&text).ok_or_else(|| unreadable(&text))? };
        let machine = Machine {
            tree: &self.tree,
            budget,
            metadata: &|which| metadata.value(which),
            fields: is_fast.then_some(&found),
            labels: Cell::new(0),
        };
        let flow: Flow<'_> = machine.run(self.root, input, &mut |result, ()| {
            if receive(&result) { Ok(()) } else { Err(Stop::Enough) }
        });
        match flow {
            Ok(()) | Err(Stop::Enough) => Ok(()),
            Err(Stop::Error(Value::String(message))) => Err(Error(message.into_string())),
            Err(Stop::Error(value)) => Err(Error(format!("{} (not a string)", json::to_json(&value)))),
            Err(Stop::Exceeded(limit)) => Err(Error(limit.to_string())),
        }
    }
}

#[cold]
fn unreadable(text: &str) -> Error {
    let cause = json::diagnose(text).unwrap_or_default();
    Error(if cause.starts_with("Exceeds depth") {
        format!("the JSON is nested more than {MAX_JSON_DEPTH} levels deep")
    } else {
        format!("the data is not JSON: {cause}")
    })
}

#[cfg(test)]
mod tests;

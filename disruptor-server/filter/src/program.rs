//! Compiles a filter, and applies it to events.

use std::cell::Cell;
use std::fmt;

use crate::eval::{Flow, Machine, Stop};
use crate::fields::{self, MAX_FIELDS};
use crate::json;
use crate::limits::{Allowance, Limit, MAX_JSON_DEPTH, MAX_MESSAGE_BYTES};
use crate::meter::{exceed, free_bytes, measure, spend};
use crate::syntax::{self, CompileError};
use crate::tree::{Id, Node, Tree};
use crate::value::{Value, decode};

/// The information about an event, other than its data, that a filter can access.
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
pub struct Error {
    kind: ErrorKind,
    message: String,
}

/// Whether an [`Error`] is the filter's result for the event, or was caused by the [`Allowance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The filter raised an error or exceeded a limit. It will always fail on this event.
    Failed,
    /// The filter needs more memory than was granted, but hasn't exceeded its limit.
    NeedsMemory,
    /// The caller stopped the filter.
    Stopped,
}

impl Error {
    fn new(message: &str) -> Self {
        Self { kind: ErrorKind::Failed, message: json::prefix(message, MAX_MESSAGE_BYTES).to_owned() }
    }

    #[cold]
    fn exceeded(limit: Limit, allowance: &Allowance) -> Self {
        let kind = match limit {
            Limit::Memory if allowance.granted_bytes < allowance.max_memory_bytes() => ErrorKind::NeedsMemory,
            Limit::Stop => ErrorKind::Stopped,
            _ => ErrorKind::Failed,
        };
        Self { kind, message: limit.describe(allowance) }
    }

    /// Returns the kind of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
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
        self.passes_within(data, metadata, &mut Allowance::new(data.len()))
    }

    /// Like [`passes`](Self::passes), but with the caller's memory grant and stop check.
    ///
    /// # Errors
    /// Fails like [`passes`](Self::passes), and also if the grant is too small or the filter is stopped.
    pub fn passes_within(
        &self,
        data: &[u8],
        metadata: &Metadata<'_>,
        allowance: &mut Allowance,
    ) -> Result<bool, Error> {
        let mut passes = false;
        self.run(data, metadata, allowance, |result| {
            passes = result.is_true();
            false
        })?;
        Ok(passes)
    }

    /// Replaces `output` with the JSON of the filter's result. Returns false if there is none.
    ///
    /// # Errors
    /// Fails like [`passes`](Self::passes), and also if the filter has more than one result.
    pub fn map(&self, data: &[u8], metadata: &Metadata<'_>, output: &mut String) -> Result<bool, Error> {
        self.map_within(data, metadata, output, &mut Allowance::new(data.len()))
    }

    /// Like [`map`](Self::map), but with the caller's memory grant and stop check.
    ///
    /// # Errors
    /// Fails like [`map`](Self::map), and also if the grant is too small or the filter is stopped.
    pub fn map_within(
        &self,
        data: &[u8],
        metadata: &Metadata<'_>,
        output: &mut String,
        allowance: &mut Allowance,
    ) -> Result<bool, Error> {
        output.clear();
        let (mut count, max_bytes) = (0, allowance.max_result_bytes());
        self.run(data, metadata, allowance, |result| {
            count += 1;
            if count == 1 && json::write(result, output, max_bytes.min(free_bytes())).is_none() {
                exceed(if max_bytes <= free_bytes() { Limit::Result } else { Limit::Memory });
            }
            count == 1
        })?;
        if count > 1 {
            return Err(Error::new(
                "the map has several results for one event; wrap the filter in `[…]` to collect them",
            ));
        }
        Ok(count == 1)
    }

    /// Passes results to `receive` for as long as it returns true.
    fn run(
        &self,
        data: &[u8],
        metadata: &Metadata<'_>,
        allowance: &mut Allowance,
        receive: impl FnMut(&Value<'_>) -> bool,
    ) -> Result<(), Error> {
        measure(allowance, || self.evaluate(data, metadata, receive))
            .unwrap_or_else(|limit| Err(Error::exceeded(limit, allowance)))
    }

    fn evaluate(
        &self,
        data: &[u8],
        metadata: &Metadata<'_>,
        mut receive: impl FnMut(&Value<'_>) -> bool,
    ) -> Result<(), Error> {
        let text = decode(data);
        let mut found = [const { Value::Null }; MAX_FIELDS];
        let is_fast =
            self.fields.as_ref().is_some_and(|keys| json::read_fields(&text, keys, &mut found).is_some());
        let input = if is_fast { Value::Null } else { json::read(&text).ok_or_else(|| unreadable(&text))? };
        let machine = Machine {
            tree: &self.tree,
            metadata: &|which| metadata.value(which),
            fields: is_fast.then_some(&found),
            labels: Cell::new(0),
            wrapped_callback: Cell::new(0),
        };
        let flow: Flow<'_> = machine.run(self.root, input, &mut |result, ()| {
            if receive(&result) { Ok(()) } else { Err(Stop::Enough) }
        });
        match flow {
            // An exceeded limit isn't an error here, because `measure` reports it.
            Ok(()) | Err(Stop::Enough | Stop::Exceeded) => Ok(()),
            Err(Stop::Error(Value::String(message))) => Err(Error::new(&message)),
            Err(Stop::Error(value)) => {
                let mut message = String::new();
                let _ = json::write(&value, &mut message, MAX_MESSAGE_BYTES);
                Err(Error::new(&(message + " (not a string)")))
            }
        }
    }
}

#[cold]
fn unreadable(text: &str) -> Error {
    // If parsing stopped at the memory limit, don't report the text as invalid.
    let cause = spend(0).ok().and_then(|()| json::diagnose(text)).unwrap_or_default();
    Error::new(&if cause.starts_with("Exceeds depth") {
        format!("the JSON is nested more than {MAX_JSON_DEPTH} levels deep")
    } else {
        format!("the data is not JSON: {cause}")
    })
}

#[cfg(test)]
mod tests;

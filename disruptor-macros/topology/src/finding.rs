//! Errors in a topology, as data: a code, the messages, and the ids of the affected parts.

use std::{error::Error, fmt, ops::Range};

use crate::graph::{AccessId, EdgeId, StageId};

macro_rules! codes {
    ($($(#[$doc:meta])* $code:ident = $name:literal,)*) => {
        /// The kind of error that a [`Finding`] reports. `Display` writes it in kebab case, as in
        /// `self-loop`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Code {
            $($(#[$doc])* $code,)*
        }

        impl Code {
            /// All codes.
            pub const ALL: &'static [Self] = &[$(Self::$code,)*];

            /// Returns the code in kebab case.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$code => $name,)*
                }
            }
        }
    };
}

codes! {
    /// There is no stage, or no stage is in a chain.
    EmptyTopology = "empty-topology",
    /// There are more than [`MAX_STAGES`](crate::MAX_STAGES) stages.
    TooManyStages = "too-many-stages",
    /// Two stages have the same name.
    DuplicateStage = "duplicate-stage",
    /// A stage is declared, but it is in no chain.
    Unreachable = "unreachable",
    /// A stage waits on itself directly.
    SelfLoop = "self-loop",
    /// Stages wait on each other in a cycle.
    Cycle = "cycle",
    /// One access list names the same part of the event twice, and at least one of the entries writes it.
    SelfConflict = "self-conflict",
    /// Two stages that may run at the same time access the same part of the event, and at least one writes
    /// it.
    Conflict = "conflict",
    /// A stage reads a field that is neither input nor written by an upstream stage.
    UnwrittenRead = "unwritten-read",
    /// There is text outside of a chain.
    ExpectedChain = "expected-chain",
    /// A chain `< … >` has no stage.
    EmptyChain = "empty-chain",
    /// A chain has no `>` at its end.
    UnclosedChain = "unclosed-chain",
    /// A group `(…)` has no stage.
    EmptyGroup = "empty-group",
    /// A group has no `)`, or a shard no `]`, at its end.
    UnclosedGroup = "unclosed-group",
    /// Groups are nested too deeply.
    TooDeep = "too-deep",
    /// The chains contain too many stage names.
    TooLong = "too-long",
    /// An arrow is not written as `->`.
    WrongArrow = "wrong-arrow",
    /// Two stages have neither an arrow nor a comma between them.
    MissingArrow = "missing-arrow",
    /// An arrow, a `+` or a comma has no stage before or after it.
    MissingStage = "missing-stage",
    /// A comma is outside of a group.
    StrayComma = "stray-comma",
    /// A symbol is not allowed at this position.
    Unexpected = "unexpected",
    /// A word can't be a stage's name: it is a keyword or `_`, or it begins with a digit.
    BadName = "bad-name",
    /// A shard's count is not a whole number above zero, or the shard has two different counts.
    BadCount = "bad-count",
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// How serious a [`Finding`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// The topology works, but it is probably not what its author meant.
    Warning,
    /// The topology can't be used.
    Error,
}

/// A part of the topology that a [`Finding`] is about.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Concern {
    /// A stage.
    Stage(StageId),
    /// An arrow.
    Edge(EdgeId),
    /// An entry of an access list.
    Access(AccessId),
    /// A part of the body's text, as a range of bytes. Both ends are on character boundaries.
    Text(Range<usize>),
}

/// One error, with its cause, its fix and its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The kind of error.
    pub code: Code,
    /// How serious it is.
    pub severity: Severity,
    /// The cause, in one line.
    pub text: String,
    /// The fix: what to write instead.
    pub help: String,
    /// The items that the finding refers to. The first item is the location to underline. The list is empty
    /// only if there is no relevant location.
    pub concerns: Vec<Concern>,
}

impl Finding {
    /// Creates a finding of severity [`Severity::Error`].
    #[must_use]
    pub fn error(
        code: Code,
        text: impl Into<String>,
        help: impl Into<String>,
        concerns: Vec<Concern>,
    ) -> Self {
        Self { code, severity: Severity::Error, text: text.into(), help: help.into(), concerns }
    }
}

impl fmt::Display for Finding {
    /// Writes the text, and the help on its own line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\nhelp: {}", self.text, self.help)
    }
}

impl Error for Finding {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_is_displayed_as_its_name_in_kebab_case() {
        for code in Code::ALL {
            let mut kebab = String::new();
            for letter in format!("{code:?}").chars() {
                if letter.is_uppercase() && !kebab.is_empty() {
                    kebab.push('-');
                }
                kebab.extend(letter.to_lowercase());
            }
            assert_eq!(code.to_string(), kebab);
        }
    }

    #[test]
    fn an_error_is_worse_than_a_warning() {
        assert!(Severity::Error > Severity::Warning);
    }

    #[test]
    fn a_finding_is_displayed_with_its_help() {
        let found = Finding::error(Code::SelfLoop, "`a` waits on itself", "remove the arrow", vec![]);
        assert_eq!(found.to_string(), "`a` waits on itself\nhelp: remove the arrow");
    }
}

//! The errors and warnings about a declaration.

use proc_macro2::{Span, TokenTree};

/// Errors and warnings, in the order in which they were found.
#[derive(Debug, Default)]
pub struct Report {
    errors: Vec<(Location, String)>,
    warnings: Vec<(Location, String)>,
}

/// The tokens that an error underlines, from the first to the last. It has two spans because stable Rust
/// can't join them.
#[derive(Clone, Copy, Debug)]
pub struct Location {
    first: Span,
    last: Span,
}

impl Report {
    /// Adds an error: where it is, what is wrong, and what to write instead.
    pub fn error(&mut self, place: impl Into<Location>, text: impl Into<String>, help: impl AsRef<str>) {
        self.errors.push((place.into(), with_help(text.into(), help.as_ref())));
    }

    /// Adds a warning about valid code that is probably unintended, and what to write instead.
    pub fn warning(&mut self, place: impl Into<Location>, text: impl Into<String>, help: impl AsRef<str>) {
        self.warnings.push((place.into(), with_help(text.into(), help.as_ref())));
    }

    /// Returns true if there are no errors.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.errors.is_empty()
    }

    /// Returns the errors, in the order in which they were found.
    pub fn errors(&self) -> impl Iterator<Item = (Location, &str)> {
        self.errors.iter().map(|(place, text)| (*place, text.as_str()))
    }

    /// Returns the warnings, in the order in which they were found.
    pub fn warnings(&self) -> impl Iterator<Item = (Location, &str)> {
        self.warnings.iter().map(|(place, text)| (*place, text.as_str()))
    }
}

fn with_help(mut text: String, help: &str) -> String {
    if !help.is_empty() {
        text.push_str("\nhelp: ");
        text.push_str(help);
    }
    text
}

impl Location {
    /// Returns the location of these tokens, or `None` if there are none.
    pub fn of(tokens: &[TokenTree]) -> Option<Self> {
        Some(Self { first: tokens.first()?.span(), last: tokens.last()?.span() })
    }

    /// Returns the span of the first token.
    pub fn first(self) -> Span {
        self.first
    }

    /// Returns the span of the last token.
    #[must_use]
    pub fn last(self) -> Span {
        self.last
    }

    /// Returns the location from the start of this one to the end of `last`.
    pub fn to(self, last: impl Into<Self>) -> Self {
        Self { first: self.first, last: last.into().last }
    }
}

impl From<Span> for Location {
    fn from(span: Span) -> Self {
        Self { first: span, last: span }
    }
}

//! Reads attributes, and reports those that mean nothing where they are.
//!
//! `conditional` has already decided every condition that is in a valid place.

use disruptor_syntax::{Location, Report, is_punct};
use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};

use super::places::{self, Place};
use super::{Tokens, conditional, named};

/// An attribute or a doc comment.
#[derive(Clone)]
pub(super) struct Attribute {
    /// The `#`, and the `!` of an inner attribute.
    signs: Vec<TokenTree>,
    brackets: Group,
}

impl Attribute {
    /// Splits the attributes off the beginning of the tokens.
    pub(super) fn leading(mut tokens: &[TokenTree]) -> (Vec<Self>, &[TokenTree]) {
        let mut attributes = vec![];
        while tokens.first().is_some_and(|first| is_punct(first, '#')) {
            let is_inner = tokens.get(1).is_some_and(|second| is_punct(second, '!'));
            let (signs, rest) = tokens.split_at(if is_inner { 2 } else { 1 });
            let [TokenTree::Group(brackets), rest @ ..] = rest else { break };
            attributes.push(Self { signs: signs.to_vec(), brackets: brackets.clone() });
            tokens = rest;
        }
        (attributes, tokens)
    }

    /// Returns the tokens of these attributes.
    pub(super) fn tokens(attributes: &[Self]) -> Vec<TokenTree> {
        let mut tokens = vec![];
        for attribute in attributes {
            tokens.extend_from_slice(&attribute.signs);
            tokens.push(attribute.brackets.clone().into());
        }
        tokens
    }

    /// Returns what is between the brackets.
    pub(super) fn contents(&self) -> Vec<TokenTree> {
        let mut tokens: Vec<_> = self.brackets.stream().into_iter().collect();
        // Another macro forwards `$meta` as an invisible group.
        while let [TokenTree::Group(meta)] = &tokens[..]
            && meta.delimiter() == Delimiter::None
        {
            tokens = meta.stream().into_iter().collect();
        }
        tokens
    }

    /// Returns an attribute at the same location, with other contents.
    pub(super) fn with_contents(&self, contents: TokenStream) -> Self {
        let mut brackets = Group::new(Delimiter::Bracket, contents);
        brackets.set_span(self.brackets.span());
        Self { signs: self.signs.clone(), brackets }
    }

    pub(super) fn is_inner(&self) -> bool {
        self.signs.len() > 1
    }

    /// Returns true for `cfg` and `cfg_attr`, even if they are malformed.
    pub(super) fn is_condition(&self) -> bool {
        self.is_named("cfg") || self.is_named("cfg_attr")
    }

    fn is_named(&self, expected: &str) -> bool {
        matches!(&self.contents()[..], [TokenTree::Ident(name), ..] if *name == expected)
    }

    fn location(&self) -> Location {
        self.brackets.span().into()
    }
}

impl Tokens {
    /// Skips the attributes of a setting, a stage or a chain, and reports those that mean nothing there. The
    /// outer attributes of `struct Name;` stay.
    pub(super) fn attributes(&mut self, report: &mut Report) {
        let (attributes, rest) = Attribute::leading(&self.all[self.at..]);
        let is_struct = named::begins(rest);
        for attribute in attributes {
            if is_struct && !attribute.is_inner() {
                return;
            }
            self.at += attribute.signs.len() + 1;
            // A well-formed condition gets here only if nothing follows it.
            let is_known = attribute.is_named("doc") || conditional::is_valid(&attribute);
            if attribute.is_inner() {
                let help = "write `#[…]` before `struct Name;`, or before the statement that contains the \
                            declaration";
                report.error(attribute.location(), "a declaration can't have inner attributes", help);
            } else if !is_known {
                let text = "settings, stages and chains take only `///` and `#[cfg(…)]`";
                report.error(attribute.location(), text, OTHER_ATTRIBUTE);
            } else if rest.is_empty() {
                let help = "put it before a setting, a stage or a chain; a plain comment begins with `//`";
                report.error(attribute.location(), "nothing follows this attribute", help);
                self.at = self.all.len();
                return;
            }
        }
    }
}

const OTHER_ATTRIBUTE: &str =
    "put this attribute inside the handler, or on the function around the declaration";

/// Returns a clause or a chain without the attributes inside it, except those that belong to the user's
/// expressions. Reports the first attribute that is an error: the others usually are its alternatives.
pub(super) fn refuse(item: &[TokenTree], report: &mut Report) -> Vec<TokenTree> {
    let mut is_reported = false;
    places::rewrite(item, &mut |place, attributes| {
        let mut kept = vec![];
        for attribute in attributes {
            if place == Place::Parameter || place == Place::Value && !attribute.is_condition() {
                kept.push(attribute.clone());
                continue;
            }
            let is_comment = place == Place::Entry && attribute.is_named("doc");
            if !is_comment && !is_reported {
                report_misplaced(attribute, place, report);
                is_reported = true;
            }
        }
        Some(kept)
    })
}

fn report_misplaced(attribute: &Attribute, place: Place, report: &mut Report) {
    let location = attribute.location();
    if attribute.is_named("doc") {
        return report.error(location, "a doc comment can't be here", "a plain comment begins with `//`");
    }
    if !attribute.is_condition() {
        return report.error(location, "this attribute can't be here", OTHER_ATTRIBUTE);
    }
    match place {
        Place::Chain => {
            let help = "put it before the `<` of a chain for that case: \
                        `< a -> c > #[cfg(…)] < a -> b -> c >`";
            report.error(location, "`#[cfg]` can't apply to a part of a chain", help);
        }
        Place::Entry | Place::Parameter | Place::Value => {
            let help = "put it before the whole setting, stage, option or chain, and write another one for \
                        the other case";
            report.error(location, "`#[cfg]` can't remove a value", help);
        }
        Place::Elsewhere => {
            let help = "put it before the whole setting, stage, argument, option or `struct` line";
            report.error(location, "`#[cfg]` can't be here", help);
        }
    }
}

//! Attributes of settings, stages and chains: doc comments, which only readers need, and `#[cfg]`.
//!
//! A macro can't evaluate a condition. It writes the declaration for both outcomes, and lets rustc choose.

use disruptor_syntax::{Report, is_punct, normalize_spacing};
use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};

use super::{Tokens, depth, named};

/// A declaration that depends on a `#[cfg]`.
#[non_exhaustive]
pub struct Conditional {
    /// What is between the parentheses of `cfg`.
    pub condition: TokenStream,
    /// The declaration if the condition holds. It may depend on further conditions.
    pub with: TokenStream,
    /// The declaration if the condition doesn't hold.
    pub without: TokenStream,
}

/// Splits a declaration by its first condition, if it has one.
#[must_use]
pub fn conditional(input: &TokenStream) -> Option<Conditional> {
    if !input.clone().into_iter().any(|token| is_punct(&token, '#')) || depth::too_deep(input).is_some() {
        return None;
    }
    let mut tokens = Tokens { all: normalize_spacing(input.clone()), at: 0 };
    let (mut first, mut ignored) = (None, Report::default());
    let (mut with, mut without) = (Vec::new(), Vec::new());
    while tokens.peek().is_some() {
        let from = tokens.at;
        tokens.attributes(&mut ignored);
        let item = tokens.at;
        match tokens.peek() {
            Some(token) if is_punct(token, '<') => drop(tokens.chain()),
            Some(_) => drop(tokens.clause(&mut ignored)),
            // The parser reports attributes at the end, whatever their condition.
            None => return None,
        }
        let mut depends = false;
        for attribute in tokens.all[from..item].chunks(2) {
            let is_first = condition(&attribute[1])
                .is_some_and(|own| own.to_string() == first.get_or_insert(own).to_string());
            depends |= is_first;
            with.extend_from_slice(if is_first { &[] } else { attribute });
        }
        with.extend_from_slice(&tokens.all[item..tokens.at]);
        without.extend_from_slice(if depends { &[] } else { &tokens.all[from..tokens.at] });
    }
    let (with, without) = (with.into_iter().collect(), without.into_iter().collect());
    Some(Conditional { condition: first?, with, without })
}

impl Tokens {
    /// Skips the attributes of a setting, a stage or a chain, and reports those that mean nothing there. The
    /// attributes of `struct Name;` stay.
    pub(super) fn attributes(&mut self, report: &mut Report) {
        let (attributes, rest) = named::attributes(&self.all[self.at..]);
        if named::begins(rest) {
            return;
        }
        self.at = self.all.len() - rest.len();
        for attribute in attributes.into_iter().skip(1).step_by(2) {
            let is_doc = matches!(&contents(&attribute)[..], [TokenTree::Ident(name), ..] if *name == "doc");
            if !is_doc && condition(&attribute).is_none() {
                let text = "settings, stages and chains take only `///` and `#[cfg(…)]`";
                let help = "put this attribute inside the handler, or on the function around the declaration";
                report.error(attribute.span(), text, help);
            } else if self.peek().is_none() {
                let help = "put it before a setting, a stage or a chain; a plain comment begins with `//`";
                return report.error(attribute.span(), "nothing follows this attribute", help);
            }
        }
    }
}

fn condition(attribute: &TokenTree) -> Option<TokenStream> {
    match &contents(attribute)[..] {
        [TokenTree::Ident(name), TokenTree::Group(condition)] if *name == "cfg" => Some(condition.stream()),
        _ => None,
    }
}

fn contents(attribute: &TokenTree) -> Vec<TokenTree> {
    let list = |group: &Group| group.stream().into_iter().collect::<Vec<_>>();
    let TokenTree::Group(brackets) = attribute else { return Vec::new() };
    match &list(brackets)[..] {
        // Another macro forwards `$meta` as an invisible group.
        [TokenTree::Group(meta)] if meta.delimiter() == Delimiter::None => list(meta),
        tokens => tokens.to_vec(),
    }
}

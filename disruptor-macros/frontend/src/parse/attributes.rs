//! Reads attributes, and the conditions in `#[cfg]` and `#[cfg_attr]`.

use disruptor_syntax::{Location, is_punct, to_stream};
use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};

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

    pub(super) fn token_count(&self) -> usize {
        self.signs.len() + 1
    }

    /// Returns what is between the brackets.
    pub(super) fn contents(&self) -> Vec<TokenTree> {
        // Another macro forwards `$meta` as an invisible group.
        super::punctuation::without_group(self.brackets.stream().into_iter().collect())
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

    /// Returns true for a well-formed `#[cfg]` or `#[cfg_attr]`.
    pub(super) fn is_valid_condition(&self) -> bool {
        Condition::of(self).is_some()
    }

    pub(super) fn is_named(&self, expected: &str) -> bool {
        matches!(&self.contents()[..], [TokenTree::Ident(name), ..] if *name == expected)
    }

    pub(super) fn location(&self) -> Location {
        self.brackets.span().into()
    }
}

/// A well-formed `#[cfg]` or `#[cfg_attr]`.
pub(super) struct Condition {
    pub(super) predicate: TokenStream,
    /// The attributes that a `cfg_attr` stands for. `None` for a `cfg`.
    pub(super) adds: Option<Vec<Attribute>>,
}

impl Condition {
    pub(super) fn of(attribute: &Attribute) -> Option<Self> {
        let [TokenTree::Ident(name), TokenTree::Group(list)] = &attribute.contents()[..] else { return None };
        if attribute.is_inner() || !attribute.is_condition() {
            return None;
        }
        if *name == "cfg" {
            return Some(Self { predicate: list.stream(), adds: None });
        }
        let list = Vec::from_iter(list.stream());
        let parts: Vec<_> = list.split(|token| is_punct(token, ',')).collect();
        let [predicate, rest @ ..] = &parts[..] else { return None };
        if rest.is_empty() {
            return None;
        }
        let added = rest.iter().filter(|contents| !contents.is_empty());
        let added = added.map(|contents| attribute.with_contents(to_stream(contents))).collect();
        Some(Self { predicate: to_stream(predicate), adds: Some(added) })
    }
}

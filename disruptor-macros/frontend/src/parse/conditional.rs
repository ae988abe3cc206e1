//! Decides `#[cfg]` and `#[cfg_attr]`.
//!
//! A macro can't evaluate a condition. It writes the declaration for both outcomes, and lets rustc choose.

use disruptor_syntax::{Report, is_punct, normalize_spacing};
use proc_macro2::{TokenStream, TokenTree};

use super::attributes::{Attribute, Condition};
use super::places::{self, Place, has_attribute};
use super::{Tokens, depth, named};

/// A declaration that depends on a `#[cfg]` or a `#[cfg_attr]`.
#[non_exhaustive]
pub struct Conditional {
    /// What is between the parentheses of `cfg`.
    pub condition: TokenStream,
    /// The declaration if the condition holds. It may depend on further conditions.
    pub with: TokenStream,
    /// The declaration if the condition doesn't hold.
    pub without: TokenStream,
    /// True if nothing is declared unless the condition holds, because it is on the pipeline's `struct`.
    pub is_required: bool,
}

/// Splits a declaration by its first condition, if it has one.
#[must_use]
pub fn conditional(input: &TokenStream) -> Option<Conditional> {
    if depth::too_deep(input).is_some() || !input.clone().into_iter().any(|token| has_attribute(&token)) {
        return None;
    }
    let items = items(input);
    let mut outcome = Outcome { condition: None, holds: true };
    let with = outcome.declaration(&items);
    let condition = outcome.condition.clone()?;
    outcome.holds = false;
    let without = outcome.declaration(&items);
    let is_required = items.iter().any(Item::is_struct) && !without.iter().any(Item::is_struct);
    Some(Conditional { condition, with: tokens(with), without: tokens(without), is_required })
}

/// A clause or a chain.
#[derive(Clone)]
struct Item {
    attributes: Vec<Attribute>,
    tokens: Vec<TokenTree>,
    /// The `;` of a clause.
    end: Option<TokenTree>,
}

impl Item {
    fn is_struct(&self) -> bool {
        named::begins(&self.tokens)
    }
}

fn items(input: &TokenStream) -> Vec<Item> {
    let mut tokens = Tokens { all: normalize_spacing(input.clone()), at: 0 };
    let mut items = vec![];
    while tokens.peek().is_some() {
        let (attributes, rest) = Attribute::leading(&tokens.all[tokens.at..]);
        let from = tokens.all.len() - rest.len();
        tokens.at = from;
        match tokens.peek() {
            Some(token) if is_punct(token, '<') => drop(tokens.chain()),
            Some(_) => drop(tokens.clause(&mut Report::default())),
            None => {}
        }
        let mut written = tokens.all[from..tokens.at].to_vec();
        let end = written.pop_if(|last| is_punct(last, ';'));
        items.push(Item { attributes, tokens: written, end });
    }
    items
}

/// Returns true if other items are between two `struct` lines. Adjacent ones are alternatives.
fn has_second_pipeline(items: &[Item]) -> bool {
    let from_first = items.iter().skip_while(|item| !item.is_struct());
    from_first.skip_while(|item| item.is_struct()).any(Item::is_struct)
}

fn tokens(items: Vec<Item>) -> TokenStream {
    let mut tokens = TokenStream::new();
    for item in items {
        tokens.extend(Attribute::tokens(&item.attributes));
        tokens.extend(item.tokens);
        tokens.extend(item.end);
    }
    tokens
}

/// One outcome of the declaration's first condition.
struct Outcome {
    /// The first condition, once it is found.
    condition: Option<TokenStream>,
    holds: bool,
}

impl Outcome {
    /// Returns what is left of the declaration.
    fn declaration(&mut self, items: &[Item]) -> Vec<Item> {
        // Removing one of the `struct` lines of two pipelines would hide that error, and merge the pipelines.
        let keeps_structs = has_second_pipeline(items);
        let mut left = vec![];
        for item in items {
            // The parser also reports attributes at the end, whatever their condition.
            let is_last = item.tokens.is_empty() && item.end.is_none();
            if is_last || keeps_structs && item.is_struct() {
                left.push(item.clone());
                continue;
            }
            let Some(attributes) = self.attributes(&item.attributes) else { continue };
            let tokens = places::rewrite(&item.tokens, &mut |place, written| self.inside(place, written));
            left.push(Item { attributes, tokens, end: item.end.clone() });
        }
        left
    }

    /// Returns what is left of the attributes inside an item.
    fn inside(&mut self, place: Place, written: &[Attribute]) -> Option<Vec<Attribute>> {
        match place {
            Place::Entry | Place::Parameter => self.attributes(written),
            // As in Rust, a value may have a condition that holds. For one that doesn't, leave a bare
            // `#[cfg]`, which the parser reports.
            Place::Value => self.attributes(written).or_else(|| {
                let condition = written.iter().find(|attribute| attribute.is_condition())?;
                let name = condition.contents().into_iter().take(1).collect();
                Some(vec![condition.with_contents(name)])
            }),
            Place::Chain | Place::Elsewhere => Some(written.to_vec()),
        }
    }

    /// Returns what is left of some attributes, or `None` if they remove what they are on.
    fn attributes(&mut self, written: &[Attribute]) -> Option<Vec<Attribute>> {
        let mut left = vec![];
        for attribute in written {
            match Condition::of(attribute) {
                Some(Condition { predicate, adds }) if self.decides(&predicate) => match adds {
                    Some(added) if self.holds => left.extend(added),
                    None if !self.holds => return None,
                    _ => {}
                },
                _ => left.push(attribute.clone()),
            }
        }
        Some(left)
    }

    fn decides(&mut self, predicate: &TokenStream) -> bool {
        let first = self.condition.get_or_insert_with(|| predicate.clone());
        first.to_string() == predicate.to_string()
    }
}

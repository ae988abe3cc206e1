//! Finds the attributes inside a clause or a chain, and lets the caller replace them.
//!
//! It doesn't look into expressions and types, because their attributes are rustc's to handle.

use disruptor_syntax::service::split_returned;
use disruptor_syntax::{Expr, bars, find_punct, is_colon, is_punct, normalize_spacing, split_list};
use proc_macro2::{Delimiter, Group, TokenTree};

use super::attributes::Attribute;
use super::named;

/// Where attributes are written.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Place {
    /// Before an argument, an option, or a field of `input` or `reply`.
    Entry,
    /// Before a parameter of a closure that is a value. The macro counts these.
    Parameter,
    /// Before a handler, the value of a setting or option, or the number of a shard's workers.
    Value,
    /// Between the `<` and `>` of a chain.
    Chain,
    /// In the middle of a stage, an entry or the `struct` line.
    Elsewhere,
}

/// Returns the attributes to write instead of the given ones. `None` removes an entry or a parameter.
pub(super) type Replace<'a> = &'a mut dyn FnMut(Place, &[Attribute]) -> Option<Vec<Attribute>>;

/// Returns the clause or chain with its attributes replaced. Those before the item stay as they are.
pub(super) fn rewrite(item: &[TokenTree], replace: Replace<'_>) -> Vec<TokenTree> {
    if !item.iter().any(has_attribute) {
        return item.to_vec();
    }
    let mut writer = Writer { replace, tokens: vec![] };
    let (attributes, item) = Attribute::leading(item);
    writer.tokens = Attribute::tokens(&attributes);
    match item {
        [open, ..] if is_punct(open, '<') => writer.chain(item),
        _ if named::begins(item) => writer.plain(item),
        [TokenTree::Ident(name), colon, value @ ..] if is_colon(colon) => {
            writer.unchanged(&item[..2]);
            if *name == "input" || *name == "reply" {
                writer.fields(value);
            } else {
                writer.setting(value);
            }
        }
        _ => writer.stage(item),
    }
    writer.tokens
}

struct Writer<'a> {
    replace: Replace<'a>,
    tokens: Vec<TokenTree>,
}

impl Writer<'_> {
    /// Replaces the attributes at the beginning of the tokens, and returns the tokens after them. Returns
    /// `None` if these are to be removed.
    fn attributes<'t>(&mut self, place: Place, tokens: &'t [TokenTree]) -> Option<&'t [TokenTree]> {
        let (attributes, rest) = Attribute::leading(tokens);
        if !attributes.is_empty() {
            let replaced = (self.replace)(place, &attributes)?;
            self.tokens.extend(Attribute::tokens(&replaced));
        }
        Some(rest)
    }

    fn unchanged(&mut self, tokens: &[TokenTree]) {
        self.tokens.extend_from_slice(tokens);
    }

    /// Writes tokens among which no attribute is valid.
    fn plain(&mut self, mut tokens: &[TokenTree]) {
        while let Some([token, rest @ ..]) = self.attributes(Place::Elsewhere, tokens) {
            self.tokens.push(token.clone());
            tokens = rest;
        }
    }

    fn value(&mut self, tokens: &[TokenTree]) {
        let rest = self.attributes(Place::Value, tokens).unwrap_or_default();
        // Another macro forwards `$handler:expr` as an invisible group.
        if let [TokenTree::Group(forwarded)] = rest
            && forwarded.delimiter() == Delimiter::None
        {
            return self.group(forwarded, Self::value);
        }
        let is_closure = Expr::of(rest).is_some_and(|value| value.is_closure());
        let Some((open, close)) = bars(rest).filter(|_| is_closure) else { return self.unchanged(rest) };
        self.unchanged(&rest[..=open]);
        self.list(Place::Parameter, &rest[open + 1..close], first_length, Self::unchanged);
        self.unchanged(&rest[close..]);
    }

    /// Writes `value` or `Type = value`.
    fn setting(&mut self, tokens: &[TokenTree]) {
        let (first, second) = split_after(tokens, '=');
        self.value(first);
        self.value(second);
    }

    /// Writes the value of `input` or `reply`. It can't be empty, so the last field counts as the value if
    /// all others are removed.
    fn fields(&mut self, tokens: &[TokenTree]) {
        let start = self.tokens.len();
        self.list(Place::Entry, tokens, first_length, Self::plain);
        if self.tokens.len() == start {
            let mut fields = split_list(tokens);
            fields.retain(|field| !field.is_empty());
            self.value(fields.last().unwrap_or(&tokens));
        }
    }

    fn stage(&mut self, mut tokens: &[TokenTree]) {
        while let Some(item @ [token, rest @ ..]) = self.attributes(Place::Elsewhere, tokens) {
            tokens = rest;
            match token {
                TokenTree::Group(list) if list.delimiter() == Delimiter::Parenthesis => {
                    self.group(list, Self::arguments);
                }
                TokenTree::Group(list) if list.delimiter() == Delimiter::Brace => {
                    self.group(list, Self::options);
                }
                _ if is_punct(token, '=') => {
                    self.tokens.push(token.clone());
                    return self.value(rest);
                }
                _ => match split_returned(item) {
                    Some((_, after)) => {
                        self.plain(&item[..item.len() - after.len()]);
                        tokens = after;
                    }
                    None => self.tokens.push(token.clone()),
                },
            }
        }
    }

    fn arguments(&mut self, tokens: &[TokenTree]) {
        self.list(Place::Entry, tokens, first_length, Self::plain);
    }

    fn options(&mut self, tokens: &[TokenTree]) {
        self.list(Place::Entry, tokens, disruptor_syntax::option_end, Self::option);
    }

    fn option(&mut self, tokens: &[TokenTree]) {
        let (name, value) = split_after(tokens, ':');
        self.plain(name);
        self.setting(value);
    }

    /// Writes a list. `length` measures the first entry of some tokens, and `write` writes an entry.
    fn list(
        &mut self,
        place: Place,
        mut tokens: &[TokenTree],
        length: fn(&[TokenTree]) -> usize,
        write: fn(&mut Self, &[TokenTree]),
    ) {
        let start = self.tokens.len();
        while !tokens.is_empty() {
            let (_, bare) = Attribute::leading(tokens);
            let (entry, rest) = bare.split_at(if bare.is_empty() { 0 } else { length(bare) });
            // Attributes that no entry follows apply to nothing.
            let place = if entry.is_empty() { Place::Elsewhere } else { place };
            let is_kept = self.attributes(place, tokens).is_some();
            tokens = rest.get(1..).unwrap_or_default();
            if is_kept {
                write(self, entry);
                self.tokens.extend(rest.first().cloned());
            } else if tokens.is_empty() && self.tokens.len() > start {
                // The field of a service's `input` or `reply` can't have a comma after it.
                self.tokens.pop();
            }
        }
    }

    fn chain(&mut self, mut tokens: &[TokenTree]) {
        while let Some([token, rest @ ..]) = self.attributes(Place::Chain, tokens) {
            tokens = rest;
            match token {
                TokenTree::Group(shard) if shard.delimiter() == Delimiter::Bracket => {
                    self.group(shard, Self::shard);
                }
                TokenTree::Group(group) => self.group(group, Self::chain),
                _ => self.tokens.push(token.clone()),
            }
        }
    }

    fn shard(&mut self, tokens: &[TokenTree]) {
        let (name, count) = split_after(tokens, ';');
        self.chain(name);
        self.value(count);
    }

    /// Writes a group whose contents `write` writes.
    fn group(&mut self, group: &Group, write: fn(&mut Self, &[TokenTree])) {
        // A new group would lose the separate spans of its two delimiters.
        if !has_attribute(&group.clone().into()) {
            return self.tokens.push(group.clone().into());
        }
        let start = self.tokens.len();
        write(self, &normalize_spacing(group.stream()));
        let mut written = Group::new(group.delimiter(), self.tokens.drain(start..).collect());
        written.set_span(group.span());
        self.tokens.push(written.into());
    }
}

fn split_after(tokens: &[TokenTree], sign: char) -> (&[TokenTree], &[TokenTree]) {
    tokens.split_at(find_punct(tokens, sign).map_or(tokens.len(), |at| at + 1))
}

/// Returns the length of the first argument, field or parameter.
fn first_length(tokens: &[TokenTree]) -> usize {
    split_list(tokens)[0].len()
}

/// Returns true if the token is a `#`, or contains one at any depth.
pub(super) fn has_attribute(token: &TokenTree) -> bool {
    match token {
        TokenTree::Group(group) => group.stream().into_iter().any(|inner| has_attribute(&inner)),
        token => is_punct(token, '#'),
    }
}

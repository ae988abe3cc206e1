//! Recognises Rust expressions, so that the search for a missing `;` leaves every valid one whole.
//!
//! Brackets are single tokens here, which leaves a flat list of operands and operators. The recogniser may
//! accept too much, because rustc checks the expression anyway. It needs no recursion.

use disruptor_syntax::{is_group, is_joint, is_punct};
use proc_macro2::{Delimiter, TokenTree};

/// The binary operators, each before those that it begins with.
const OPERATORS: [&str; 31] = [
    "<<=", ">>=", "..=", "==", "!=", "<=", ">=", "&&", "||", "<<", ">>", "+=", "-=", "*=", "/=", "%=", "^=",
    "&=", "|=", "..", "+", "-", "*", "/", "%", "^", "&", "|", "<", ">", "=",
];

/// The keywords that can precede a block or a closure.
const MODIFIERS: [&str; 7] = ["async", "const", "loop", "move", "static", "try", "unsafe"];

/// Returns true if the tokens are one expression, or `Type = expression` if it `may_have_type`.
pub(super) fn is_expression(tokens: &[TokenTree], may_have_type: bool) -> bool {
    let mut typed = Reader::new(tokens);
    let is_typed = may_have_type && typed.skip_type().is_some() && typed.sign("=");
    Reader::new(if is_typed { typed.rest } else { tokens }).expression().is_some()
}

struct Reader<'a> {
    rest: &'a [TokenTree],
    /// The keywords whose blocks are still to come, as in `if` or `match`. Until then, `{` can't begin the
    /// fields of a struct.
    conditions: usize,
    /// Only a closure's body has a use for an assignment, and only for one.
    may_assign: bool,
    /// True if the last operand can be assigned to. A call can't, so `name(list) =` begins the next stage.
    is_place: bool,
}

impl<'a> Reader<'a> {
    fn new(rest: &'a [TokenTree]) -> Self {
        Self { rest, conditions: 0, may_assign: false, is_place: false }
    }

    fn expression(&mut self) -> Option<()> {
        loop {
            let is_dereferenced = self.operand()?;
            if self.suffixes()? {
                continue;
            }
            if self.rest.is_empty() {
                return (self.conditions == 0).then_some(());
            }
            if self.signs_ahead("..") {
                // A range may lack either end, so `operand` reads it.
                continue;
            }
            let operator = OPERATORS.into_iter().find(|operator| self.sign(operator))?;
            if operator == "="
                && !(std::mem::take(&mut self.may_assign) && (self.is_place || is_dereferenced))
            {
                return None;
            }
        }
    }

    /// Reads an operand with all that precedes it. Returns true if it begins with `*`.
    fn operand(&mut self) -> Option<bool> {
        let (mut is_dereferenced, mut is_optional) = (false, false);
        loop {
            if is_optional && (self.rest.is_empty() || self.conditions > 0 && self.is_block()) {
                return Some(false);
            }
            is_optional = false;
            if self.sign("*") {
                is_dereferenced = true;
            } else if self.sign("&") {
                if let [raw, kind, ..] = self.rest
                    && is_word(raw, &["raw"])
                    && is_word(kind, &["const", "mut"])
                {
                    self.rest = &self.rest[2..];
                }
                self.word(&["mut"]);
            } else if self.sign("-") || self.sign("!") {
            } else if self.sign("..=") || self.sign("..") {
                is_optional = true;
            } else if self.word(&["return", "break", "continue"]) {
                is_optional = true;
                if self.sign("'") {
                    self.token()?;
                    self.sign(":");
                }
            } else if self.sign("#") {
                self.token()?;
            } else if self.sign("'") {
                self.token()?;
                self.sign(":").then_some(())?;
            } else if self.sign("|") {
                self.skip_beyond(&|token| is_punct(token, '|'))?;
                if self.sign("->") {
                    self.skip_beyond(&|token| is_group(token, Delimiter::Brace))?;
                    return Some(false);
                }
                (self.may_assign, is_dereferenced) = (true, false);
            } else if self.word(&["if", "while", "match"]) {
                self.conditions += 1;
            } else if self.word(&["for"]) {
                self.skip_beyond(&|token| is_word(token, &["in"]))?;
                self.conditions += 1;
            } else if self.word(&["let"]) {
                while !self.sign("=") {
                    // The `=` of a range doesn't end the pattern.
                    if !self.sign("..=") {
                        self.token()?;
                    }
                }
            } else if self.word(&MODIFIERS) {
            } else {
                return self.atom().map(|()| is_dereferenced);
            }
        }
    }

    /// Reads a literal, something in brackets, or a path with the arguments of a macro or a struct's fields.
    fn atom(&mut self) -> Option<()> {
        self.is_place = true;
        if matches!(self.rest.first()?, TokenTree::Literal(_) | TokenTree::Group(_)) {
            return self.token().map(drop);
        }
        let is_type = self.path(false)?;
        match self.rest {
            [bang, TokenTree::Group(_), rest @ ..] if is_punct(bang, '!') => self.rest = rest,
            [fields, rest @ ..]
                if self.conditions == 0 && self.is_block()
                    || is_type && is_group(fields, Delimiter::Parenthesis) =>
            {
                // `Point { x, y } = …` and `Wrapper(x) = …` take a value apart.
                (self.rest, self.is_place) = (rest, is_type);
            }
            _ => {}
        }
        Some(())
    }

    /// Reads calls, fields, casts and the blocks of conditions. Returns true if an operand must follow.
    fn suffixes(&mut self) -> Option<bool> {
        loop {
            if self.sign("?") {
            } else if !self.signs_ahead("..") && self.sign(".") {
                matches!(self.token()?, TokenTree::Ident(_) | TokenTree::Literal(_)).then_some(())?;
                if self.sign("::") {
                    self.skip_generics()?;
                }
                self.is_place = true;
            } else if self.group(Delimiter::Parenthesis) {
                self.is_place = false;
            } else if self.group(Delimiter::Bracket) {
                self.is_place = true;
            } else if self.word(&["as"]) {
                self.skip_type()?;
            } else if self.conditions > 0 && self.group(Delimiter::Brace) {
                self.conditions -= 1;
                if self.word(&["else"]) {
                    return Some(true);
                }
            } else {
                return Some(false);
            }
        }
    }

    /// Reads a path. Returns true if its last name begins with a capital letter.
    fn path(&mut self, is_type: bool) -> Option<bool> {
        let mut is_capital = false;
        self.sign("::");
        loop {
            if self.signs_ahead("<") {
                self.skip_generics()?;
            } else {
                let TokenTree::Ident(name) = self.token()? else { return None };
                is_capital = name.to_string().starts_with(char::is_uppercase);
                if is_type && self.signs_ahead("<") && !self.signs_ahead("<=") {
                    self.skip_generics()?;
                }
            }
            if !self.sign("::") {
                return Some(is_capital);
            }
        }
    }

    fn skip_type(&mut self) -> Option<()> {
        loop {
            if self.sign("'") {
                self.token()?;
            } else if self.word(&["for"]) {
                self.skip_generics()?;
            } else if self.word(&["extern"]) {
                if let [TokenTree::Literal(_), rest @ ..] = self.rest {
                    self.rest = rest;
                }
            } else if !(self.sign("&") || self.sign("*") || self.word(&["const", "dyn", "mut", "unsafe"])) {
                if matches!(self.rest.first()?, TokenTree::Group(_)) || self.signs_ahead("!") {
                    return self.token().map(drop);
                }
                let may_be_function = self.word(&["fn"]) || self.path(true)?;
                if !(may_be_function && self.group(Delimiter::Parenthesis) && self.sign("->")) {
                    return Some(());
                }
            }
        }
    }

    fn skip_generics(&mut self) -> Option<()> {
        self.sign("<").then_some(())?;
        let mut depth = 1;
        while depth > 0 {
            if !self.sign("->") {
                let token = self.token()?;
                depth += i32::from(is_punct(token, '<')) - i32::from(is_punct(token, '>'));
            }
        }
        Some(())
    }

    fn skip_beyond(&mut self, is: &dyn Fn(&TokenTree) -> bool) -> Option<()> {
        while !is(self.token()?) {}
        Some(())
    }

    fn token(&mut self) -> Option<&'a TokenTree> {
        self.rest.split_off_first()
    }

    fn is_block(&self) -> bool {
        self.rest.first().is_some_and(|token| is_group(token, Delimiter::Brace))
    }

    fn signs_ahead(&self, signs: &str) -> bool {
        let is_next = |(at, sign)| {
            self.rest.get(at).is_some_and(|token| {
                is_punct(token, sign) && (at + 1 == signs.len() || is_joint(token, signs))
            })
        };
        signs.char_indices().all(is_next)
    }

    /// Reads this punctuation if it comes next. The two methods below do the same for their tokens.
    fn sign(&mut self, signs: &str) -> bool {
        self.skip_if(self.signs_ahead(signs), signs.len())
    }

    fn word(&mut self, words: &[&str]) -> bool {
        self.skip_if(self.rest.first().is_some_and(|token| is_word(token, words)), 1)
    }

    fn group(&mut self, delimiter: Delimiter) -> bool {
        self.skip_if(self.rest.first().is_some_and(|token| is_group(token, delimiter)), 1)
    }

    fn skip_if(&mut self, is_next: bool, tokens: usize) -> bool {
        if is_next {
            self.rest = &self.rest[tokens..];
        }
        is_next
    }
}

fn is_word(token: &TokenTree, words: &[&str]) -> bool {
    matches!(token, TokenTree::Ident(word) if words.iter().any(|wanted| word == wanted))
}

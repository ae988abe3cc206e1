//! Expressions, which are kept as tokens, and a few checks that work without parsing them.

use proc_macro2::{Delimiter, Punct, Spacing, Span, TokenStream, TokenTree};

use super::number::integer;
use super::tokens::{angle_step, bars, find, find_punct, is_punct, position, to_stream};
use crate::report::Location;

/// An expression or type, as it is written.
#[derive(Clone)]
pub struct Expr {
    /// The tokens.
    pub tokens: TokenStream,
    /// Where the expression begins.
    pub span: Span,
}

/// The parts of a closure.
pub struct Closure {
    /// The tokens of each parameter.
    pub parameters: Vec<Vec<TokenTree>>,
    /// The tokens after the parameters.
    pub body: Vec<TokenTree>,
}

impl Expr {
    /// Creates an expression from these tokens, or returns `None` if there are none.
    pub fn of(tokens: &[TokenTree]) -> Option<Self> {
        Self::new(to_stream(tokens))
    }

    /// Creates an expression from these tokens, or returns `None` if there are none.
    pub fn new(tokens: TokenStream) -> Option<Self> {
        let span = tokens.clone().into_iter().next()?.span();
        Some(Self { tokens, span })
    }

    /// Returns the tokens as a list.
    pub fn trees(&self) -> Vec<TokenTree> {
        self.tokens.clone().into_iter().collect()
    }

    /// Returns the location of the whole expression.
    pub fn place(&self) -> Location {
        Location::of(&self.trees()).unwrap_or_else(|| self.span.into())
    }

    /// Returns true for a closure expression such as `|x| x + 1`, whose parameter types rustc must infer.
    pub fn is_closure(&self) -> bool {
        let is_modifier = |token: &TokenTree| match token {
            TokenTree::Ident(word) => *word == "move" || *word == "static" || *word == "async",
            _ => false,
        };
        let tokens = self.trees();
        let first = position(&tokens, &|token| !is_modifier(token));
        first.is_some_and(|first| is_punct(&tokens[first], '|'))
    }

    /// Returns true for a closure with `move`.
    pub fn is_move_closure(&self) -> bool {
        let tokens = self.trees();
        let bar = find_punct(&tokens, '|').filter(|_| self.is_closure());
        let before = bar.and_then(|bar| tokens[..bar].last());
        matches!(before, Some(TokenTree::Ident(word)) if *word == "move")
    }

    /// Returns the location of a closure's parameters, including both `|`.
    pub fn parameter_list(&self) -> Option<Location> {
        let tokens = self.trees();
        let (open, close) = bars(&tokens).filter(|_| self.is_closure())?;
        Location::of(&tokens[open..=close])
    }

    /// Returns the result of a closure, if that is a closure expression.
    pub fn last_closure(&self) -> Option<Self> {
        let tokens = self.trees();
        let start = bars(&tokens).map_or(0, |(_, close)| close + 1);
        let last: Vec<TokenTree> = match &tokens[start..] {
            // The result of a block is what follows its last `;`.
            [TokenTree::Group(block)] if block.delimiter() == Delimiter::Brace => {
                let inside: Vec<_> = block.stream().into_iter().collect();
                let end = inside.iter().rposition(|token| is_punct(token, ';'));
                inside[end.map_or(0, |end| end + 1)..].to_vec()
            }
            value => value.to_vec(),
        };
        Self::of(&last).filter(Self::is_closure)
    }

    /// Returns the number of parameters if this is a closure expression.
    pub fn parameters(&self) -> Option<usize> {
        self.closure().map(|closure| closure.parameters.len())
    }

    /// Returns the parts if this is a closure expression.
    pub fn closure(&self) -> Option<Closure> {
        if !self.is_closure() {
            return None;
        }
        let tokens = self.trees();
        let (open, close) = bars(&tokens)?;
        let between = &tokens[open + 1..close];
        // A comma between angle brackets belongs to a type. Commas of tuples are inside groups.
        let (mut depth, mut parameters) = (0_i32, vec![vec![]]);
        for (at, token) in between.iter().enumerate() {
            depth += angle_step(between, at);
            if depth == 0 && is_punct(token, ',') {
                parameters.push(vec![]);
            } else if let Some(parameter) = parameters.last_mut() {
                parameter.push(token.clone());
            }
        }
        // The last parameter may be followed by a comma.
        parameters.pop_if(|last| last.is_empty());
        Some(Closure { parameters, body: tokens[close + 1..].to_vec() })
    }

    /// Returns the type of the value if it is evident from the expression: `Type`, `Type::new(…)` or `Type =
    /// value`.
    pub fn kind(&self) -> Option<TokenStream> {
        let mut tokens = self.trees();
        if let Some(at) = self.equals() {
            return Some(to_stream(&tokens[..at]));
        }
        let mut last_phase = None;
        if let [path @ .., first, second, TokenTree::Ident(function), TokenTree::Group(arguments)] =
            &tokens[..]
            && arguments.delimiter() == Delimiter::Parenthesis
        {
            if !(is_punct(first, ':') && is_punct(second, ':')) {
                return None;
            }
            // `PhasedBackoff<W>` is the only wait strategy whose type needs a parameter. `W` is the type of
            // the argument that is passed to `before`.
            if *function == "before"
                && matches!(path.last(), Some(TokenTree::Ident(name)) if *name == "PhasedBackoff")
            {
                last_phase = Some(Self::new(arguments.stream())?.kind()?);
            }
            tokens.truncate(path.len());
        }
        if !is_type(&tokens) {
            return None;
        }
        if let Some(phase) = last_phase {
            let bracket = |character| TokenTree::Punct(Punct::new(character, Spacing::Alone));
            tokens.push(bracket('<'));
            tokens.extend(phase);
            tokens.push(bracket('>'));
        }
        Some(to_stream(&tokens))
    }

    /// Returns the value of `Type = value`, or the whole expression if there is no type.
    pub fn value(&self) -> Self {
        let after = self.equals().map_or(0, |at| at + 1);
        Self::of(&self.trees()[after..]).unwrap_or_else(|| self.clone())
    }

    /// Returns the position of the `=` in `Type = value`.
    fn equals(&self) -> Option<usize> {
        let tokens = self.trees();
        let joint =
            |token: &TokenTree| matches!(token, TokenTree::Punct(punct) if punct.spacing() == Spacing::Joint);
        // Find a plain `=`, not one that is part of `==`, `<=` or `=>`. An `=` after a `|` is inside a
        // closure, and doesn't count.
        let is_equals = |at: usize| {
            let before = &tokens[at - 1];
            is_punct(&tokens[at], '=') && !joint(&tokens[at]) && (is_punct(before, '>') || !joint(before))
        };
        let equals = find(1..tokens.len(), &is_equals)?;
        find_punct(&tokens[..equals], '|').is_none().then_some(equals)
    }

    /// Returns the value of an integer literal, or of a shift of two literals such as `1 << 16`.
    pub fn number(&self) -> Option<u128> {
        match &self.trees()[..] {
            [one] => literal(one),
            [left, first, second, right] if is_punct(first, '<') && is_punct(second, '<') => {
                literal(left)?.checked_shl(u32::try_from(literal(right)?).ok()?)
            }
            _ => None,
        }
    }
}

/// Returns the value of a token that is an integer literal.
fn literal(token: &TokenTree) -> Option<u128> {
    match token {
        TokenTree::Literal(literal) => integer(&literal.to_string()).map(|(number, _)| number),
        // If another macro passes on a `$slots:literal`, the literal is in a group without delimiters.
        TokenTree::Group(group) if group.delimiter() == Delimiter::None => {
            let mut inside = group.stream().into_iter();
            inside.next().filter(|_| inside.next().is_none()).as_ref().and_then(literal)
        }
        _ => None,
    }
}

/// Returns true for names like `Blocking`, and false for constants like `WAIT`.
fn is_type_name(name: &str) -> bool {
    name.starts_with(char::is_uppercase) && (name.len() == 1 || name.contains(char::is_lowercase))
}

/// Returns true for a path that looks like a type, with or without generic arguments.
#[must_use]
pub fn is_type(tokens: &[TokenTree]) -> bool {
    let (mut last, mut after_name) = (None, false);
    for token in tokens {
        match token {
            TokenTree::Ident(name) if !after_name => last = Some(name),
            TokenTree::Punct(punct) if ":<>,".contains(punct.as_char()) => {}
            _ => return false,
        }
        after_name = matches!(token, TokenTree::Ident(_));
    }
    last.is_some_and(|last| is_type_name(&last.to_string()))
}

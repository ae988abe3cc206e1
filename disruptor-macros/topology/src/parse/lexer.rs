//! The lexer, which splits the text of a body into tokens.

use std::{ops::Range, str::Chars};

/// The kind of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// `<`
    Open,
    /// `>`
    Close,
    /// `->`
    Arrow,
    /// A symbol that was probably meant as an arrow: `=>`, `-->`, `|>`, `>>`, `-`, `<-`.
    WrongArrow,
    /// `+`
    Plus,
    /// `,`
    Comma,
    /// `;`
    Semicolon,
    /// `(`
    LeftParen,
    /// `)`
    RightParen,
    /// `[`
    LeftBracket,
    /// `]`
    RightBracket,
    /// An identifier, with `r#` if the text has it. It may be a keyword.
    Name,
    /// A word that begins with a digit.
    Number,
    /// Any other character, together with its repetitions.
    Other,
}

/// A piece of text with its kind and its range in bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Token<'a> {
    pub(super) kind: Kind,
    pub(super) text: &'a str,
    pub(super) range: Range<usize>,
}

/// Splits the body into tokens. It leaves out only white space.
pub(super) fn tokens(body: &str) -> Vec<Token<'_>> {
    let mut lexer = Lexer { chars: body.chars(), end: body.len() };
    let mut tokens: Vec<Token<'_>> = Vec::new();
    loop {
        let start = lexer.offset();
        let Some(first) = lexer.chars.next() else { return tokens };
        if first.is_whitespace() {
            continue;
        }
        // After a stage, `<` can only be part of a mistyped arrow. Elsewhere, `<-` is an opening `<` followed
        // by the start of an arrow.
        let after_stage = tokens.last().is_some_and(|token| {
            matches!(token.kind, Kind::Name | Kind::Number | Kind::RightParen | Kind::RightBracket)
        });
        let kind = lexer.token(first, after_stage);
        let range = start..lexer.offset();
        tokens.push(Token { kind, text: &body[range.clone()], range });
    }
}

#[derive(Clone)]
struct Lexer<'a> {
    chars: Chars<'a>,
    end: usize,
}

impl Lexer<'_> {
    /// Reads the rest of the token that begins with `first`.
    fn token(&mut self, first: char, after_stage: bool) -> Kind {
        match first {
            '<' if after_stage && self.take_while(&|c| matches!(c, '-' | '=' | '~')) > 0 => {
                self.take_while(&|c| c == '>');
                Kind::WrongArrow
            }
            '<' => Kind::Open,
            '>' => match self.take_while(&|c| c == '>') {
                0 => Kind::Close,
                _ => Kind::WrongArrow,
            },
            '-' | '=' | '~' | '|' => {
                let stem = self.take_while(&|c| c == first);
                if first == '-' && self.head_is_apart() {
                    self.take_while(&char::is_whitespace);
                    self.take_while(&|c| c == '>');
                    return Kind::WrongArrow;
                }
                let heads = self.take_while(&|c| c == '>');
                if (first, stem, heads) == ('-', 0, 1) { Kind::Arrow } else { Kind::WrongArrow }
            }
            '→' | '⟶' | '⇒' | '➔' | '➜' => Kind::WrongArrow,
            '+' => Kind::Plus,
            ',' => Kind::Comma,
            ';' => Kind::Semicolon,
            '(' => Kind::LeftParen,
            ')' => Kind::RightParen,
            '[' => Kind::LeftBracket,
            ']' => Kind::RightBracket,
            'r' if self.raw_name() => Kind::Name,
            _ if first == '_' || first.is_alphabetic() => {
                self.take_while(&continues_name);
                Kind::Name
            }
            _ if first.is_numeric() => {
                self.take_while(&continues_name);
                Kind::Number
            }
            _ => {
                self.take_while(&|c| c == first);
                Kind::Other
            }
        }
    }

    /// Reads `#name`, if that comes next.
    fn raw_name(&mut self) -> bool {
        let mut ahead = self.clone();
        let raw = ahead.chars.next() == Some('#')
            && ahead.chars.next().is_some_and(|c| c == '_' || c.is_alphabetic());
        if raw {
            ahead.take_while(&continues_name);
            *self = ahead;
        }
        raw
    }

    /// Whether the `-` that was just read is an arrow with a space in it, `- >`. That is the case only if a
    /// later `>` can close the chain.
    fn head_is_apart(&self) -> bool {
        let mut ahead = self.clone();
        if ahead.take_while(&char::is_whitespace) == 0 || ahead.chars.next() != Some('>') {
            return false;
        }
        ahead.take_while(&|c| !matches!(c, '<' | '>'));
        ahead.chars.next() == Some('>')
    }

    /// Skips characters while `wanted` returns true. Returns how many it skipped.
    fn take_while(&mut self, wanted: &dyn Fn(char) -> bool) -> usize {
        let mut taken = 0;
        loop {
            let before = self.chars.clone();
            if !self.chars.next().is_some_and(wanted) {
                self.chars = before;
                return taken;
            }
            taken += 1;
        }
    }

    /// Returns the position of the next character, in bytes.
    fn offset(&self) -> usize {
        self.end - self.chars.as_str().len()
    }
}

fn continues_name(c: char) -> bool {
    c == '_' || c.is_alphanumeric()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds(body: &str) -> Vec<(Kind, &str)> {
        tokens(body).into_iter().map(|token| (token.kind, token.text)).collect()
    }

    #[test]
    fn a_chain_of_everything() {
        let expected = [
            (Kind::Open, "<"),
            (Kind::Name, "journal_1"),
            (Kind::Arrow, "->"),
            (Kind::LeftParen, "("),
            (Kind::Name, "größe"),
            (Kind::Comma, ","),
            (Kind::Name, "r#type"),
            (Kind::Plus, "+"),
            (Kind::LeftBracket, "["),
            (Kind::Name, "r"),
            (Kind::Semicolon, ";"),
            (Kind::Number, "4"),
            (Kind::RightBracket, "]"),
            (Kind::RightParen, ")"),
            (Kind::Close, ">"),
        ];
        assert_eq!(kinds("<journal_1->(größe,\n r#type+[r; 4])>"), expected);
    }

    #[test]
    fn wrong_arrows_are_one_token() {
        for wrong in
            ["=>", "-->", "==>", "|>", "|", "||", "-", "--", "->>", ">>", "~>", "→", "<-", "<->", "<="]
        {
            let body = format!("a {wrong} b");
            let expected = [(Kind::Name, "a"), (Kind::WrongArrow, wrong), (Kind::Name, "b")];
            assert_eq!(kinds(&body), expected);
        }
    }

    #[test]
    fn what_begins_a_chain_is_no_arrow() {
        assert_eq!(kinds("<-> a"), [(Kind::Open, "<"), (Kind::Arrow, "->"), (Kind::Name, "a")]);
        assert_eq!(kinds("> <-"), [(Kind::Close, ">"), (Kind::Open, "<"), (Kind::WrongArrow, "-")]);
        assert_eq!(kinds("a < b"), [(Kind::Name, "a"), (Kind::Open, "<"), (Kind::Name, "b")]);
    }

    #[test]
    fn a_range_is_in_bytes() {
        let tokens = tokens("é → ##r#1");
        let ranges: Vec<_> = tokens.iter().map(|token| (token.text, token.range.clone())).collect();
        assert_eq!(
            ranges,
            [("é", 0..2), ("→", 3..6), ("##", 7..9), ("r", 9..10), ("#", 10..11), ("1", 11..12)]
        );
    }
}

//! Reads the tokens of a filter.

use std::fmt;

use crate::tree::Id;

/// Something that is wrong with a filter.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompileError {
    /// What is wrong.
    pub message: String,
    /// How to correct it.
    pub help: Option<String>,
    /// Where it begins in the filter, in bytes.
    pub offset: usize,
}

impl fmt::Display for CompileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.help.iter().try_for_each(|help| write!(f, "; {help}"))
    }
}

impl std::error::Error for CompileError {}

pub(super) type Parsed<T = Id> = Result<T, CompileError>;

/// Longer symbols come first, so that the first match is the longest token.
const SYMBOLS: [&str; 14] =
    ["//=", "//", "|=", "+=", "-=", "*=", "/=", "%=", "==", "!=", "<=", ">=", "..", "::"];

/// A position in the text. After each token, the scanner skips spaces and comments.
pub(super) struct Scanner<'t> {
    text: &'t str,
    pub(super) at: usize,
}

impl<'t> Scanner<'t> {
    pub(super) fn new(text: &'t str) -> Self {
        let mut scanner = Self { text, at: 0 };
        scanner.skip(0);
        scanner
    }

    pub(super) fn rest(&self) -> &'t str {
        &self.text[self.at..]
    }

    pub(super) fn line(&self) -> usize {
        1 + self.text[..self.at].matches('\n').count()
    }

    /// Skips this many bytes, and any whitespace and comments after them.
    pub(super) fn skip(&mut self, bytes: usize) {
        self.at += bytes;
        loop {
            self.at = self.text.len() - self.rest().trim_start().len();
            if !self.rest().starts_with('#') {
                return;
            }
            // An odd number of backslashes continues a comment on the next line.
            for line in self.rest().split_inclusive('\n') {
                self.at += line.len();
                let line = line.trim_end_matches(['\r', '\n']);
                if (line.len() - line.trim_end_matches('\\').len()) % 2 == 0 {
                    break;
                }
            }
        }
    }

    /// Returns the next token, which is empty at the end of the text. For a string literal, the token is only
    /// the opening quote.
    pub(super) fn peek(&self) -> &'t str {
        let rest = self.rest();
        let span = |from: usize, is_part: fn(&u8) -> bool| {
            from + rest.bytes().skip(from).take_while(is_part).count()
        };
        let length = match rest.as_bytes() {
            [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => {
                let whole = span(0, u8::is_ascii_digit);
                let end =
                    if rest[whole..].starts_with('.') { span(whole + 1, u8::is_ascii_digit) } else { whole };
                match rest.as_bytes()[end..] {
                    [b'e' | b'E', b'+' | b'-', b'0'..=b'9', ..] | [b'e' | b'E', b'0'..=b'9', ..] => {
                        span(end + 2, u8::is_ascii_digit)
                    }
                    _ => end,
                }
            }
            [b'.' | b'$' | b'@', letter, ..] | [letter, ..]
                if letter.is_ascii_alphabetic() || *letter == b'_' =>
            {
                span(1, |byte| byte.is_ascii_alphanumeric() || *byte == b'_')
            }
            _ => match SYMBOLS.iter().find(|symbol| rest.starts_with(**symbol)) {
                Some(symbol) => symbol.len(),
                None => rest.chars().next().map_or(0, char::len_utf8),
            },
        };
        &rest[..length]
    }

    pub(super) fn next(&mut self) -> &'t str {
        let token = self.peek();
        self.skip(token.len());
        token
    }

    pub(super) fn eat(&mut self, token: &str) -> bool {
        let is_next = self.peek() == token;
        if is_next {
            self.skip(token.len());
        }
        is_next
    }

    pub(super) fn expect(&mut self, token: &str) -> Parsed<()> {
        match token {
            _ if self.eat(token) => Ok(()),
            ")" => Err(self.expected("closing parenthesis")),
            _ => Err(self.expected(&format!("`{token}`"))),
        }
    }

    /// Reads a token, and fails unless it satisfies `is_right`.
    pub(super) fn require(&mut self, what: &str, is_right: fn(&str) -> bool) -> Parsed<&'t str> {
        if is_right(self.peek()) { Ok(self.next()) } else { Err(self.expected(what)) }
    }

    pub(super) fn expected(&self, what: &str) -> CompileError {
        let found = match self.rest() {
            "" => "the end".to_owned(),
            rest => format!("`{}`", rest.chars().take_while(|it| *it != '\n').take(20).collect::<String>()),
        };
        let help = match self.peek() {
            "'" | "“" | "”" | "‘" | "’" => {
                Some("put strings in straight double quotes, as in `\"sell\"`")
            }
            "&" => Some("write `and`"),
            "!" => Some("write `| not` after the condition"),
            _ => None,
        };
        CompileError {
            message: format!("expected {what}, found {found}"),
            help: help.map(Into::into),
            offset: self.at,
        }
    }
}

pub(super) fn is_name(token: &str) -> bool {
    token.starts_with(|letter: char| letter.is_ascii_alphabetic() || letter == '_')
}

pub(super) fn is_variable(token: &str) -> bool {
    token.strip_prefix('$').is_some_and(is_name)
}

pub(super) fn is_field(token: &str) -> bool {
    token.strip_prefix('.').is_some_and(is_name)
}

pub(super) fn is_format(token: &str) -> bool {
    token.strip_prefix('@').is_some_and(is_name)
}

pub(super) fn is_number(token: &str) -> bool {
    token.strip_prefix('.').unwrap_or(token).starts_with(|letter: char| letter.is_ascii_digit())
}

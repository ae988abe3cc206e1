//! Terms: literals, strings, arrays, objects, `if` and `try`, with the indices after them.

use super::Parser;
use super::scanner::{Parsed, is_field, is_format, is_name, is_number, is_variable};
use crate::json::{to_text, unescape};
use crate::limits::deeper;
use crate::operators::{Operator, negate};
use crate::tree::{Constant, Id, Node};
use crate::value::{Str, Value};

/// Keywords that continue an expression, and so can't begin a term.
const KEYWORDS: [&str; 8] = ["and", "as", "catch", "elif", "else", "end", "or", "then"];

fn number(value: Option<Value<'_>>) -> Option<Constant> {
    match value? {
        Value::Literal(text) => Some(Constant::Literal((*text).to_owned())),
        other => other.as_f64().map(Constant::Double),
    }
}

impl Parser<'_> {
    pub(super) fn term(&mut self) -> Parsed {
        let mut term = deeper(|| self.primary())?;
        loop {
            let token = self.text.peek();
            term = if is_field(token) {
                self.text.next();
                let key = self.text_constant(&token[1..]);
                self.index(term, key)
            } else if self.text.eat("?") {
                self.add(Node::Try { body: term, handler: None })
            } else if token == "[" || self.text.eat(".") {
                self.subscript(term)?
            } else {
                return Ok(term);
            };
        }
    }

    pub(super) fn text_constant(&mut self, text: &str) -> Id {
        self.constant(Constant::String(text.to_owned()))
    }

    /// A `?` right after an index applies only to that index.
    fn index(&mut self, target: Id, key: Id) -> Id {
        let is_optional = self.text.eat("?");
        self.add(Node::Index { target, key, is_optional })
    }

    pub(super) fn index_input(&mut self, key: Id) -> Id {
        let target = self.add(Node::Identity);
        self.add(Node::Index { target, key, is_optional: false })
    }

    /// Reads `"key"`, `[key]`, `[from:to]` or `[]`.
    fn subscript(&mut self, target: Id) -> Parsed {
        if !self.text.eat("[") {
            let key = self.string()?.ok_or_else(|| self.text.expected("the name of a field"))?;
            return Ok(self.index(target, key));
        }
        if self.text.eat("]") {
            let is_optional = self.text.eat("?");
            return Ok(self.add(Node::Iterate { target, is_optional }));
        }
        let mut key = if self.text.peek() == ":" { self.constant(Constant::Null) } else { self.pipe()? };
        if self.text.eat(":") {
            let end = if self.text.peek() == "]" { self.constant(Constant::Null) } else { self.pipe()? };
            let members =
                vec![(self.text_constant("start"), Some(key)), (self.text_constant("end"), Some(end))];
            key = self.add(Node::Object(members));
        }
        self.text.expect("]")?;
        Ok(self.index(target, key))
    }

    fn primary(&mut self) -> Parsed {
        let (token, offset) = (self.text.peek(), self.text.at);
        if let Some(string) = self.string()? {
            return Ok(string);
        }
        if is_field(token) {
            return Ok(self.add(Node::Identity));
        }
        if is_number(token) {
            let number =
                number(Value::number(Str::Borrowed(token))).ok_or_else(|| self.text.expected("a number"))?;
            self.text.next();
            return Ok(self.constant(number));
        }
        if is_variable(token) {
            return Ok(self.variable());
        }
        if !(is_name(token) || [".", "..", "(", "[", "{", "-"].contains(&token)) || KEYWORDS.contains(&token)
        {
            return Err(self.text.expected("term"));
        }
        match self.text.next() {
            "." => {
                let input = self.add(Node::Identity);
                let is_key = self.text.peek() == "\"" || is_format(self.text.peek());
                if is_key { self.subscript(input) } else { Ok(input) }
            }
            ".." => Ok(self.builtin("recurse", Vec::new(), offset)),
            "(" => self.parenthesized(),
            "[" => {
                let items =
                    if self.text.peek() == "]" { self.add(Node::Comma(Vec::new())) } else { self.pipe()? };
                self.text.expect("]")?;
                Ok(self.add(Node::Array(items)))
            }
            "{" => self.object(),
            "-" => self.negation(),
            "if" => self.conditional(),
            "try" => {
                let body = self.term()?;
                let handler = if self.text.eat("catch") { Some(self.term()?) } else { None };
                Ok(self.add(Node::Try { body, handler }))
            }
            "reduce" | "foreach" => self.fold(token == "foreach"),
            "def" => {
                let function = self.function()?;
                self.scoped(&[function], Self::pipe)
            }
            "label" => self.label(),
            "break" => self.break_to_label(),
            name => self.call(name, offset),
        }
    }

    /// Parses what follows the opening parenthesis.
    pub(super) fn parenthesized(&mut self) -> Parsed {
        let inner = self.pipe()?;
        self.text.expect(")").map(|()| inner)
    }

    fn negation(&mut self) -> Parsed {
        let operand = self.term()?;
        let negative = match &self.tree.nodes[operand] {
            Node::Constant(constant) => number(negate(&constant.value()).ok()),
            _ => None,
        };
        if let Some(negative) = negative {
            return Ok(self.constant(negative));
        }
        let negate = self.add(Node::Native(|input, _| negate(&input), Vec::new()));
        Ok(self.add(Node::Pipe(operand, negate)))
    }

    fn conditional(&mut self) -> Parsed {
        let condition = self.pipe()?;
        self.text.expect("then")?;
        let then = self.pipe()?;
        let otherwise = if self.text.eat("elif") {
            deeper(|| self.conditional())?
        } else {
            let otherwise = if self.text.eat("else") { self.pipe()? } else { self.add(Node::Identity) };
            self.text.expect("end")?;
            otherwise
        };
        Ok(self.add(Node::If { condition, then, otherwise }))
    }

    fn object(&mut self) -> Parsed {
        let mut members = Vec::new();
        while !self.text.eat("}") {
            members.push(self.member()?);
            if !self.text.eat(",") && self.text.peek() != "}" {
                return Err(self.text.expected("`,` or `}`"));
            }
        }
        Ok(self.add(Node::Object(members)))
    }

    fn member(&mut self) -> Parsed<(Id, Option<Id>)> {
        let token = self.text.peek();
        let key = if is_variable(token) { self.variable() } else { self.key()? };
        if self.text.eat(":") {
            Ok((key, Some(self.query(false)?)))
        } else if is_variable(token) {
            Ok((self.text_constant(&token[1..]), Some(key)))
        } else if token == "(" {
            Err(self.text.expected("`:`"))
        } else {
            Ok((key, matches!(self.tree.nodes[key], Node::Constant(_)).then(|| self.index_input(key))))
        }
    }

    /// Reads the key of a member in an object or a pattern.
    pub(super) fn key(&mut self) -> Parsed {
        if let Some(string) = self.string()? {
            return Ok(string);
        }
        if self.text.eat("(") {
            return self.parenthesized();
        }
        let name = self.text.require("a key", is_name)?;
        Ok(self.text_constant(name))
    }

    /// Reads a string, a format such as `@csv`, or both, if that is what comes next.
    fn string(&mut self) -> Parsed<Option<Id>> {
        let offset = self.text.at;
        let format = is_format(self.text.peek()).then(|| self.text.next());
        let format = format.map(|name| self.call(name, offset)).transpose()?;
        if self.text.peek() != "\"" {
            return Ok(format);
        }
        self.text.at += 1;
        let first = self.characters()?;
        let mut string = self.text_constant(&first);
        while self.text.rest().starts_with("\\(") {
            self.text.skip(2);
            let inner = self.pipe()?;
            if self.text.peek() != ")" {
                return Err(self.text.expected("closing parenthesis"));
            }
            self.text.at += 1;
            let plain = Node::Native(|input, _| Ok(to_text(&input).into()), Vec::new());
            let format = format.unwrap_or_else(|| self.add(plain));
            let formatted = self.add(Node::Pipe(inner, format));
            string = self.add(Node::Binary(Operator::Add, string, formatted));
            let behind = self.characters()?;
            if !behind.is_empty() {
                let behind = self.text_constant(&behind);
                string = self.add(Node::Binary(Operator::Add, string, behind));
            }
        }
        self.text.skip(1);
        Ok(Some(string))
    }

    /// Reads up to the closing quote or the next `\(`.
    fn characters(&mut self) -> Parsed<String> {
        let mut text = String::new();
        loop {
            let rest = self.text.rest();
            let (letter, length) = match rest.chars().next() {
                None => return Err(self.text.expected("closing quote")),
                Some('"') => return Ok(text),
                Some('\\') if rest.starts_with("\\(") => return Ok(text),
                Some('\\') => unescape(rest).ok_or_else(|| {
                    let mut error = self.text.expected("an escape such as `\\n`");
                    error.help =
                        Some("a backslash in a string is written twice, as in `\"\\\\d\"`".to_owned());
                    error
                })?,
                Some(letter) => (letter, letter.len_utf8()),
            };
            text.push(letter);
            self.text.at += length;
        }
    }
}

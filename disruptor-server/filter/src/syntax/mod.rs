//! Compiles the text of a filter to a [`Tree`], in one pass. This file parses operators, `terms` parses their
//! operands, and `names` parses everything that defines or uses a name.

mod names;
mod scanner;
mod terms;

use self::names::Name;
pub use self::scanner::CompileError;
use self::scanner::{Parsed, Scanner};
use crate::limits::{MAX_FILTER_BYTES, deeper};
use crate::operators::Operator;
use crate::tree::{Constant, Id, Node, Tree};

/// Returns the tree and its root.
pub(crate) fn compile(text: &str) -> Result<(Tree, Id), Vec<CompileError>> {
    if text.len() > MAX_FILTER_BYTES {
        let message = format!("the filter has more than {} KiB", MAX_FILTER_BYTES >> 10);
        return Err(vec![CompileError {
            message,
            help: Some("divide it among several stages".into()),
            offset: 0,
        }]);
    }
    let mut parser = Parser {
        text: Scanner::new(text),
        tree: Tree::default(),
        names: Vec::new(),
        builtins: Vec::new(),
        errors: Vec::new(),
    };
    match parser.program() {
        Ok(root) if parser.errors.is_empty() => return Ok((parser.tree, root)),
        Ok(_) => {}
        Err(error) => parser.errors.push(error),
    }
    parser.errors.sort_by_key(|error| error.offset);
    Err(parser.errors)
}

struct Parser<'t> {
    text: Scanner<'t>,
    tree: Tree,
    /// What is in scope, innermost last.
    names: Vec<Name<'t>>,
    /// The prelude definitions compiled so far, as name, number of arguments and function.
    builtins: Vec<(&'t str, usize, usize)>,
    /// Errors after which the rest can still be checked.
    errors: Vec<CompileError>,
}

enum Infix {
    Alternative,
    Assign(Option<Operator>),
    Update,
    Or,
    And,
    Binary(Operator),
}

/// Returns an operator with its precedence. Operators with a precedence below 3 are right-associative.
fn infix(token: &str) -> Option<(u8, Infix)> {
    let assign = |operator| (2, Infix::Assign(Some(operator)));
    Some(match token {
        "//" => (1, Infix::Alternative),
        "=" => (2, Infix::Assign(None)),
        "|=" => (2, Infix::Update),
        "+=" => assign(Operator::Add),
        "-=" => assign(Operator::Subtract),
        "*=" => assign(Operator::Multiply),
        "/=" => assign(Operator::Divide),
        "%=" => assign(Operator::Remainder),
        "//=" => assign(Operator::Otherwise),
        "or" => (3, Infix::Or),
        "and" => (4, Infix::And),
        "==" => (5, Infix::Binary(Operator::Equal)),
        "!=" => (5, Infix::Binary(Operator::NotEqual)),
        "<" => (5, Infix::Binary(Operator::Less)),
        "<=" => (5, Infix::Binary(Operator::LessOrEqual)),
        ">" => (5, Infix::Binary(Operator::Greater)),
        ">=" => (5, Infix::Binary(Operator::GreaterOrEqual)),
        "+" => (6, Infix::Binary(Operator::Add)),
        "-" => (6, Infix::Binary(Operator::Subtract)),
        "*" => (7, Infix::Binary(Operator::Multiply)),
        "/" => (7, Infix::Binary(Operator::Divide)),
        "%" => (7, Infix::Binary(Operator::Remainder)),
        _ => return None,
    })
}

impl Parser<'_> {
    fn add(&mut self, node: Node) -> Id {
        self.tree.add(node)
    }

    fn constant(&mut self, constant: Constant) -> Id {
        self.add(Node::Constant(constant))
    }

    fn program(&mut self) -> Parsed {
        if self.text.eat("module") {
            self.pipe()?;
            self.text.expect(";")?;
        }
        if matches!(self.text.peek(), "import" | "include") {
            return Err(CompileError {
                message: "a filter can't load modules".into(),
                help: Some("write the definitions here".into()),
                offset: self.text.at,
            });
        }
        let root = self.pipe()?;
        if self.text.rest().is_empty() { Ok(root) } else { Err(self.text.expected("an operator or the end")) }
    }

    fn pipe(&mut self) -> Parsed {
        self.query(true)
    }

    /// Parses a pipeline of expressions. `has_commas` is false inside an object value, where a comma starts
    /// the next member instead of acting as an operator.
    fn query(&mut self, has_commas: bool) -> Parsed {
        let mut parts = Vec::new();
        loop {
            let part = self.expression(0)?;
            parts.push(if self.text.eat("as") { deeper(|| self.binding(part, has_commas))? } else { part });
            if !(has_commas && self.text.eat(",")) {
                break;
            }
        }
        let left = if let [only] = parts[..] { only } else { self.add(Node::Comma(parts)) };
        if !self.text.eat("|") {
            return Ok(left);
        }
        let right = deeper(|| self.query(has_commas))?;
        Ok(self.add(Node::Pipe(left, right)))
    }

    /// Reads terms, joined by operators that have at least this precedence.
    fn expression(&mut self, lowest: u8) -> Parsed {
        let mut left = self.term()?;
        while let Some((precedence, infix)) = infix(self.text.peek()).filter(|(it, _)| *it >= lowest) {
            self.text.next();
            let right = deeper(|| self.expression(precedence + u8::from(precedence >= 3)))?;
            let node = match infix {
                Infix::Alternative => Node::Alternative(left, right),
                Infix::Assign(operator) => Node::Assign { path: left, operator, value: right },
                Infix::Update => Node::Update { path: left, update: right },
                Infix::Binary(operator) => Node::Binary(operator, left, right),
                Infix::Or | Infix::And => {
                    let [yes, no] = [true, false].map(|value| self.constant(Constant::Bool(value)));
                    let right = self.add(Node::If { condition: right, then: yes, otherwise: no });
                    let (then, otherwise) =
                        if matches!(infix, Infix::Or) { (yes, right) } else { (right, no) };
                    Node::If { condition: left, then, otherwise }
                }
            };
            left = self.add(node);
        }
        Ok(left)
    }
}

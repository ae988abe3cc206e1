//! A compiled filter. Names are resolved, and nodes refer to each other by index.

use crate::operators::{Operator, Outcome};
use crate::value::{Str, Value};

/// The index of a node.
pub(crate) type Id = usize;

/// The maximum number of arguments of a [`Native`].
pub(crate) const MAX_ARGUMENTS: usize = 3;

/// A builtin that computes one value from its input and its arguments.
pub(crate) type Native = for<'a> fn(Value<'a>, &[Value<'a>]) -> Outcome<'a>;

/// A scalar constant. Unlike a [`Value`], it can be shared between threads.
#[derive(Clone, Debug)]
pub(crate) enum Constant {
    Null,
    Bool(bool),
    Double(f64),
    Literal(String),
    String(String),
}

impl Constant {
    #[inline]
    pub(crate) fn value(&self) -> Value<'_> {
        match self {
            Self::Null => Value::Null,
            Self::Bool(value) => Value::Bool(*value),
            Self::Double(number) => Value::Double(*number),
            Self::Literal(text) => Value::Literal(Str::Borrowed(text)),
            Self::String(text) => Value::String(Str::Borrowed(text)),
        }
    }
}

/// Variables, filter arguments and labels share one stack of bindings, and are numbered from its top.
#[derive(Debug)]
pub(crate) enum Node {
    Identity,
    Constant(Constant),
    Variable(usize),
    /// One of [`METADATA`].
    Metadata(usize),
    /// `.key` of the event itself, which the fast path has read into `slot`.
    Field {
        slot: usize,
        key: Id,
    },
    Index {
        target: Id,
        key: Id,
        is_optional: bool,
    },
    Iterate {
        target: Id,
        is_optional: bool,
    },
    Array(Id),
    /// Keys and values. A member such as `{"a\(.b)"}` has no value node, and takes the input's value for each
    /// key.
    Object(Vec<(Id, Option<Id>)>),
    Pipe(Id, Id),
    Comma(Vec<Id>),
    Binary(Operator, Id, Id),
    Alternative(Id, Id),
    If {
        condition: Id,
        then: Id,
        otherwise: Id,
    },
    Try {
        body: Id,
        handler: Option<Id>,
    },
    /// `=`, or an update such as `+=` if there is an operator.
    Assign {
        path: Id,
        operator: Option<Operator>,
        value: Id,
    },
    /// `|=`
    Update {
        path: Id,
        update: Id,
    },
    Bind {
        source: Id,
        patterns: Vec<Pattern>,
        body: Id,
    },
    /// `foreach`, or `reduce` if there is no `extract`.
    Fold {
        source: Id,
        patterns: Vec<Pattern>,
        start: Id,
        update: Id,
        extract: Option<Id>,
    },
    Label(Id),
    /// Runs a filter argument.
    Argument(usize),
    /// `hidden` is the number of bindings created since the function was defined. A builtin sees no bindings
    /// at all.
    Call {
        function: usize,
        hidden: Option<usize>,
        arguments: Vec<Id>,
        is_recursive: bool,
    },
    Native(Native, Vec<Id>),
    Control(Control, Vec<Id>),
}

/// The variables that describe the event.
pub(crate) const METADATA: [&str; 5] = ["$sequence", "$time", "$key", "$kind", "$id"];

/// Builtins that steer the evaluation, or track paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Control {
    Error,
    Path,
    GetPath,
    Limit,
    Range,
    Repeat,
    Recurse,
    While,
    Until,
}

/// Destructures a value. With `?//`, a binding has several alternative patterns.
#[derive(Debug, Default)]
pub(crate) struct Pattern {
    pub(crate) steps: Vec<Step>,
    /// The part that each variable is bound to, or `None` if the variable belongs to another alternative.
    pub(crate) exports: Vec<Option<usize>>,
}

/// Runs the node `index` on one part of a value, to produce another part. Part 0 is the whole value.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) from: usize,
    pub(crate) index: Id,
    pub(crate) to: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Tree {
    pub(crate) nodes: Vec<Node>,
    /// For each node, whether it always has exactly one result, unless it fails.
    pub(crate) is_single: Vec<bool>,
    /// The body of each function, once it is compiled.
    pub(crate) functions: Vec<Option<Id>>,
}

impl Tree {
    pub(crate) fn add(&mut self, node: Node) -> Id {
        let all = |ids: &[Id]| ids.iter().all(|id| self.is_single[*id]);
        let is_plain = |pattern: &Pattern| pattern.steps.iter().all(|step| self.is_single[step.index]);
        let is_single = match &node {
            Node::Identity | Node::Constant(_) | Node::Variable(_) | Node::Metadata(_) => true,
            Node::Field { .. } | Node::Array(_) | Node::Update { .. } => true,
            Node::Index { target, key, is_optional } => !is_optional && all(&[*target, *key]),
            Node::Object(members) => members.iter().all(|(key, value)| all(&[*key]) && all(value.as_slice())),
            Node::Pipe(left, right) | Node::Binary(_, left, right) | Node::Alternative(left, right) => {
                all(&[*left, *right])
            }
            Node::If { condition, then, otherwise } => all(&[*condition, *then, *otherwise]),
            Node::Try { body, handler } => handler.is_some_and(|handler| all(&[*body, handler])),
            Node::Assign { value, .. } => all(&[*value]),
            Node::Bind { source, patterns, body } => {
                matches!(&patterns[..], [only] if is_plain(only)) && all(&[*source, *body])
            }
            Node::Fold { start, extract, .. } => extract.is_none() && all(&[*start]),
            Node::Call { function, .. } => self.functions[*function].is_some_and(|body| all(&[body])),
            Node::Native(_, arguments) | Node::Control(Control::Error | Control::GetPath, arguments) => {
                all(arguments)
            }
            Node::Iterate { .. }
            | Node::Comma(_)
            | Node::Label(_)
            | Node::Argument(_)
            | Node::Control(..) => false,
        };
        self.nodes.push(node);
        self.is_single.push(is_single);
        self.nodes.len() - 1
    }
}

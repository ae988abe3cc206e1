//! Variables, patterns, functions and labels: where they are defined, and what a name refers to.

use std::mem;

use super::Parser;
use super::scanner::{CompileError, Parsed, Scanner, is_format, is_name, is_variable};
use crate::builtins::{self, Builtin};
use crate::limits::deeper;
use crate::tree::{Constant, Control, Id, METADATA, Node, Pattern, Step};

const IMPURE_HELP: &str = "a filter sees only the event, so that it always gives the same result";

/// A name that is in scope. Every kind except a function has a binding when the filter runs.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Name<'t> {
    Variable(&'t str),
    Label(&'t str),
    Argument(&'t str),
    Function { name: &'t str, arity: usize, function: usize },
}

/// A pattern that is still being parsed.
#[derive(Default)]
struct Draft<'t> {
    steps: Vec<Step>,
    /// Each variable with the part that it binds.
    variables: Vec<(&'t str, usize)>,
}

impl<'t> Parser<'t> {
    /// Returns the innermost name that satisfies `is_wanted`, and the number of bindings created after it.
    fn find(&self, is_wanted: impl Fn(&Name<'t>) -> bool) -> Option<(Name<'t>, usize)> {
        let at = self.names.iter().rposition(is_wanted)?;
        let bindings = self.names[at + 1..].iter().filter(|name| !matches!(name, Name::Function { .. }));
        Some((self.names[at], bindings.count()))
    }

    pub(super) fn scoped<T>(&mut self, names: &[Name<'t>], read: impl FnOnce(&mut Self) -> T) -> T {
        let known = self.names.len();
        self.names.extend(names);
        let result = read(self);
        self.names.truncate(known);
        result
    }

    /// Records an error, and returns a placeholder.
    fn refuse(&mut self, message: String, help: String, offset: usize) -> Id {
        self.errors.push(CompileError { message, help: Some(help), offset });
        self.add(Node::Identity)
    }

    pub(super) fn variable(&mut self) -> Id {
        let (offset, line) = (self.text.at, self.text.line());
        let name = self.text.next();
        if let Some((_, depth)) = self.find(|it| *it == Name::Variable(name)) {
            return self.add(Node::Variable(depth));
        }
        if let Some(which) = METADATA.iter().position(|it| *it == name) {
            return self.add(Node::Metadata(which));
        }
        let help = match name {
            "$__loc__" => {
                let file = (self.text_constant("file"), Some(self.text_constant("<top-level>")));
                let line = (self.text_constant("line"), Some(self.constant(Constant::Double(line as f64))));
                return self.add(Node::Object(vec![file, line]));
            }
            "$ENV" | "$ARGS" => IMPURE_HELP.to_owned(),
            _ => format!("bind it with `as {name}`, or choose from {}", METADATA.join(", ")),
        };
        self.refuse(format!("there is no variable `{name}`"), help, offset)
    }

    /// Parses what follows `as`.
    pub(super) fn binding(&mut self, source: Id, has_commas: bool) -> Parsed {
        let (patterns, names) = self.patterns()?;
        self.text.expect("|")?;
        let body = self.scoped(&names, |parser| parser.query(has_commas))?;
        Ok(self.add(Node::Bind { source, patterns, body }))
    }

    /// Parses what follows `reduce` or `foreach`.
    pub(super) fn fold(&mut self, is_foreach: bool) -> Parsed {
        let source = self.expression(0)?;
        self.text.expect("as")?;
        let (patterns, names) = self.patterns()?;
        self.text.expect("(")?;
        let start = self.pipe()?;
        self.text.expect(";")?;
        let update = self.scoped(&names, Self::pipe)?;
        let extract = match is_foreach {
            true if self.text.eat(";") => Some(self.scoped(&names, Self::pipe)?),
            true => Some(self.add(Node::Identity)),
            false => None,
        };
        self.text.expect(")")?;
        Ok(self.add(Node::Fold { source, patterns, start, update, extract }))
    }

    /// Parses patterns separated by `?//`. The variables of all these patterns are in scope in the body.
    fn patterns(&mut self) -> Parsed<(Vec<Pattern>, Vec<Name<'t>>)> {
        let mut drafts = Vec::new();
        loop {
            let mut draft = Draft::default();
            self.pattern(&mut draft)?;
            drafts.push(draft);
            if !self.text.eat("?") {
                break;
            }
            self.text.expect("//")?;
        }
        let mut names: Vec<_> = drafts.iter().flat_map(|draft| &draft.variables).map(|it| it.0).collect();
        names.sort_unstable();
        names.dedup();
        let has_alternatives = drafts.len() > 1;
        let finish = |Draft { steps, variables }| {
            let part = |name: &&str| {
                // If a pattern binds the same variable twice, jq keeps the binding that it evaluates first.
                // If the pattern has `?//` alternatives, jq keeps the last binding instead.
                let is_named = |part: &usize| variables.contains(&(*name, *part));
                let mut parts = [0].into_iter().chain(steps.iter().map(|step| step.to));
                if has_alternatives { parts.rfind(is_named) } else { parts.find(is_named) }
            };
            Pattern { exports: names.iter().map(part).collect(), steps }
        };
        Ok((drafts.into_iter().map(finish).collect(), names.into_iter().map(Name::Variable).collect()))
    }

    /// Parses the pattern that destructures the part most recently added to `draft`.
    fn pattern(&mut self, draft: &mut Draft<'t>) -> Parsed<()> {
        let whole = draft.steps.len();
        let close = match self
            .text
            .require("a variable, `[` or `{`", |it| is_variable(it) || it == "[" || it == "{")?
        {
            "[" => "]",
            "{" => "}",
            name => {
                draft.variables.push((name, whole));
                return Ok(());
            }
        };
        for position in 0_u32.. {
            if self.text.eat(close) {
                break;
            }
            let variable = (close == "}" && is_variable(self.text.peek())).then(|| self.text.next());
            let key = match variable {
                Some(name) => self.text_constant(&name[1..]),
                None if close == "}" => self.key()?,
                None => self.constant(Constant::Double(position.into())),
            };
            let known = draft.steps.len();
            draft.steps.push(Step { from: whole, index: self.index_input(key), to: known + 1 });
            draft.variables.extend(variable.map(|name| (name, known + 1)));
            if variable.is_none() || self.text.peek() == ":" {
                if close == "}" {
                    self.text.expect(":")?;
                }
                deeper(|| self.pattern(draft))?;
            }
            if close == "]" {
                // Reorder the steps so that the last element is evaluated first, as in jq. The order decides
                // which error is reported.
                draft.steps[whole..].rotate_left(known - whole);
            }
            if !self.text.eat(",") {
                return self.text.expect(close);
            }
        }
        Ok(())
    }

    pub(super) fn label(&mut self) -> Parsed {
        let name = self.text.require("a label such as `$done`", is_variable)?;
        self.text.expect("|")?;
        let body = self.scoped(&[Name::Label(name)], Self::pipe)?;
        Ok(self.add(Node::Label(body)))
    }

    pub(super) fn break_to_label(&mut self) -> Parsed {
        let offset = self.text.at;
        let name = self.text.require("a label such as `$done`", is_variable)?;
        let Some((_, depth)) = self.find(|it| *it == Name::Label(name)) else {
            let help = format!("put `label {name} |` before it");
            return Ok(self.refuse(format!("there is no label `{name}`"), help, offset));
        };
        let (token, raise) =
            (self.add(Node::Variable(depth)), self.add(Node::Control(Control::Error, Vec::new())));
        Ok(self.add(Node::Pipe(token, raise)))
    }

    /// Parses what follows `def`.
    pub(super) fn function(&mut self) -> Parsed<Name<'t>> {
        let name = self.text.require("the name of a function", |it| is_name(it) || is_format(it))?;
        let parameters =
            self.list(|parser| parser.text.require("a parameter", |it| is_name(it) || is_variable(it)))?;
        self.text.expect(":")?;
        let function = self.tree.functions.len();
        self.tree.functions.push(None);
        let itself = Name::Function { name, arity: parameters.len(), function };
        let mut names = vec![itself];
        names.extend(parameters.iter().map(|it| Name::Argument(it.trim_start_matches('$'))));
        // `def f($a): body` means `def f(a): a as $a | body`.
        let mut sources = Vec::new();
        for (position, parameter) in parameters.iter().enumerate().filter(|(_, it)| is_variable(it)) {
            sources.push(self.add(Node::Argument(names.len() - 2 - position)));
            names.push(Name::Variable(parameter));
        }
        let mut body = self.scoped(&names, Self::pipe)?;
        self.text.expect(";")?;
        for source in sources.into_iter().rev() {
            let patterns = vec![Pattern { steps: Vec::new(), exports: vec![Some(0)] }];
            body = self.add(Node::Bind { source, patterns, body });
        }
        self.tree.functions[function] = Some(body);
        Ok(itself)
    }

    /// Parses an optional argument list such as `(a; b)`.
    fn list<T>(&mut self, item: impl Fn(&mut Self) -> Parsed<T>) -> Parsed<Vec<T>> {
        let mut items = Vec::new();
        if self.text.eat("(") {
            items.push(item(self)?);
            while self.text.eat(";") {
                items.push(item(self)?);
            }
            self.text.expect(")")?;
        }
        Ok(items)
    }

    /// Parses what follows the name of a function.
    pub(super) fn call(&mut self, name: &'t str, offset: usize) -> Parsed {
        let arguments = self.list(Self::pipe)?;
        let found = self.find(|it| match *it {
            Name::Function { name: defined, arity, .. } => defined == name && arity == arguments.len(),
            Name::Argument(defined) => defined == name && arguments.is_empty(),
            _ => false,
        });
        Ok(match found {
            Some((Name::Function { function, .. }, hidden)) => {
                let is_recursive = self.tree.functions[function].is_none();
                self.add(Node::Call { function, hidden: Some(hidden), arguments, is_recursive })
            }
            Some((_, depth)) => self.add(Node::Argument(depth)),
            None => self.builtin(name, arguments, offset),
        })
    }

    pub(super) fn builtin(&mut self, name: &'t str, arguments: Vec<Id>, offset: usize) -> Id {
        let node = match builtins::find(name, arguments.len()) {
            Some(Builtin::Constant(constant)) => Node::Constant(constant),
            Some(Builtin::Empty) => Node::Comma(Vec::new()),
            Some(Builtin::Native(native)) => Node::Native(native, arguments),
            Some(Builtin::Control(control)) => Node::Control(control, arguments),
            Some(Builtin::Defined(source)) => {
                let function = self.prelude_function(name, arguments.len(), source);
                Node::Call { function, hidden: None, arguments, is_recursive: false }
            }
            None => {
                let help = self.suggest(name);
                return self.refuse(format!("there is no filter `{name}`"), help, offset);
            }
        };
        self.add(node)
    }

    /// Compiles a prelude definition when it is first used. The filter's own names aren't in scope for that
    /// definition.
    fn prelude_function(&mut self, name: &'t str, arity: usize, source: &'static str) -> usize {
        if let Some(known) = self.builtins.iter().find(|known| (known.0, known.1) == (name, arity)) {
            return known.2;
        }
        let function = self.tree.functions.len();
        let outer = (mem::replace(&mut self.text, Scanner::new(source)), mem::take(&mut self.names));
        self.function().expect("a test compiles the whole prelude");
        (self.text, self.names) = outer;
        self.builtins.push((name, arity, function));
        function
    }

    fn suggest(&self, name: &str) -> String {
        if builtins::IMPURE.contains(&name) {
            return IMPURE_HELP.to_owned();
        }
        if builtins::UNSUPPORTED.contains(&name) {
            return "it describes the jq program, and is not supported".to_owned();
        }
        if is_format(name) {
            let formats = builtins::signatures().map(|it| it.0).filter(|it| is_format(it));
            return format!("choose from {}", formats.collect::<Vec<_>>().join(", "));
        }
        let own = self.names.iter().filter_map(|it| match *it {
            Name::Function { name, .. } | Name::Argument(name) => Some(name),
            _ => None,
        });
        let known = builtins::signatures().map(|it| it.0).filter(|it| !it.starts_with('_')).chain(own);
        let most = if name.len() <= 2 { 0 } else { name.len() / 3 };
        let distances = known.map(|it| (strsim::osa_distance(&name.to_lowercase(), &it.to_lowercase()), it));
        match distances.filter(|(distance, _)| *distance <= most).min_by_key(|it| (it.0, it.1 != name)) {
            Some((_, closest)) if closest == name => {
                format!("`{name}` takes a different number of arguments; separate arguments with `;`")
            }
            Some((_, closest)) => format!("write `{closest}`"),
            None => format!("for a field of the event, write `.{name}`"),
        }
    }
}

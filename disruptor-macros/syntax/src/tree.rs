//! The declaration as a tree.

use disruptor_topology::{Access, Mode, Seq, Target};
use proc_macro2::{Ident, Span, TokenStream, TokenTree};

use super::expr::Expr;
use super::tokens::is_punct;
use crate::report::Location;

/// Everything in a declaration that could be read.
#[derive(Default)]
pub struct Body {
    /// The line `pub struct Orders;`, if the pipeline has a name. The macro then declares a struct instead of
    /// evaluating to a pipeline, and the program passes the handlers as the struct's fields.
    pub named: Option<NamedPipeline>,
    /// The settings of the pipeline.
    pub settings: Settings,
    /// The clauses of stages, in source order.
    pub stages: Vec<StageClause>,
    /// The chains that could be read.
    pub chains: Vec<Seq<Ident, TokenStream>>,
    /// The stages named in chains that could not be read. Their order is unknown.
    pub unordered_stages: Vec<Ident>,
    /// Expressions that the pipeline doesn't use, such as the second value of a setting. The expansion
    /// contains them anyway, so that rustc checks them.
    pub unused_exprs: Vec<Expr>,
}

/// The first line of a named pipeline: `pub struct Orders;`.
pub struct NamedPipeline {
    /// The attributes, including documentation.
    pub attributes: TokenStream,
    /// The visibility, such as `pub`.
    pub visibility: TokenStream,
    /// The name of the struct.
    pub name: Ident,
    /// The stages whose handlers are fields of the struct, because the declaration doesn't contain them.
    pub handler_fields: Vec<Ident>,
    /// The ring size, as it is written.
    pub ring: Option<Expr>,
}

/// The settings of a pipeline, each at most once.
#[derive(Default)]
pub struct Settings {
    /// `event`
    pub event: Option<EventSetting>,
    /// `ring`
    pub ring: Option<Expr>,
    /// True for `producers: multi`.
    pub multi: bool,
    /// True if there is a `producers` setting, even an invalid one.
    pub producers_given: bool,
    /// `wait`
    pub wait: Option<Expr>,
    /// `producer_wait`
    pub producer_wait: Option<Expr>,
    /// `overflow`: a variant of the runtime's `Overflow`.
    pub overflow: Option<&'static str>,
    /// True if there is an `overflow` setting, even an invalid one.
    pub overflow_given: bool,
    /// `on_error`
    pub on_error: Option<Expr>,
    /// `name`
    pub name: Option<Expr>,
    /// `input`: the fields that the producer fills. `None` turns the check for unwritten fields off.
    pub input: Option<Vec<TokenTree>>,
    /// The type in `input: field: Type`.
    pub input_type: Option<Expr>,
    /// True if there is an `event` setting that could not be read. Later checks then don't report a missing
    /// event type.
    pub event_has_error: bool,
    /// `cores`
    pub cores: Option<Expr>,
    /// `threads`
    pub threads: Option<Expr>,
    /// `priority`
    pub priority: Option<Expr>,
    /// `huge_pages`
    pub huge_pages: Option<Expr>,
    /// `stack_size`
    pub stack_size: Option<Expr>,
    /// `latency`
    pub latency: Option<Expr>,
    /// `clear`: the word itself, for its location, and the value.
    pub clear: Option<(Ident, Expr)>,
}

/// `event: Type = expression;`
pub struct EventSetting {
    /// The event type.
    pub kind: Expr,
    /// The expression that creates the first value of each slot.
    pub value: Option<Expr>,
}

/// The clause of a stage: `name(list) { options } = handler;`.
pub struct StageClause {
    /// The stage's name.
    pub name: Ident,
    /// The argument list. A stateful stage's begins with [`Arg::State`], and the field of `-> field` is its
    /// last entry. Without a list, the handler's signature says what it gets.
    pub args: Option<Vec<Arg>>,
    /// Where the argument list is written.
    pub list: Option<Span>,
    /// Where the arrow of `-> field` is written.
    pub returns: Option<Span>,
    /// The options.
    pub options: Options,
    /// The handler. Without one, the stage calls the function or variable that has its name.
    pub handler: Option<Expr>,
    /// True if an error in the list or handler has been reported. Later checks skip the stage.
    pub has_error: bool,
    /// True if the stage also receives the events that upstream stages withhold.
    pub sees_withheld: bool,
}

/// The options of a stage, each at most once.
#[derive(Default)]
pub struct Options {
    /// `core`
    pub core: Option<Expr>,
    /// `wait`
    pub wait: Option<Expr>,
    /// `batch`
    pub batch: Option<Expr>,
    /// `on_error`
    pub on_error: Option<Expr>,
    /// `name`
    pub name: Option<Expr>,
    /// `shard`
    pub shard: Option<ShardKey>,
    /// `start`
    pub start: Option<Expr>,
    /// `stop`
    pub stop: Option<Expr>,
    /// `timeout`
    pub timeout: Option<Expr>,
    /// `poll`: what happens when the poller is dropped, as a variant of the runtime's `OnDrop`.
    pub poll: Option<&'static str>,
    /// `state`: the type of the state.
    pub state: Option<Expr>,
    /// Where `effect` is written.
    pub effect: Option<Span>,
}

/// What an option applies to. This determines which stages can have the option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The stage's thread. Only the first stage of a thread can have the option.
    Thread,
    /// How the thread waits for events. A polled stage can have this option. A stage that is fused to a
    /// previous stage can't, because it never waits.
    Wait,
    /// The handler, which polled stages don't have.
    Handler,
}

/// An option that a stage's clause contains.
pub struct WrittenOption<'a> {
    /// The option's name.
    pub name: &'static str,
    /// What the option is about.
    pub subject: Subject,
    /// Where its value is written.
    pub place: Location,
    /// The value, if it is an expression.
    pub value: Option<&'a Expr>,
}

/// The key of a shard: it decides which worker gets an event.
pub enum ShardKey {
    /// `&field`, or `(&field, &other)`.
    Fields(Vec<KeyField>),
    /// A function of the whole event.
    Event(Expr),
}

/// A field in a shard's key: `&order`, or `&order.symbol`.
pub struct KeyField {
    /// The event's field, as it is written.
    pub field: TokenTree,
    /// Its name without `r#`, for comparisons.
    pub name: String,
    /// What follows the field, such as `.symbol`.
    pub inner: TokenStream,
}

/// An entry of an argument list.
pub enum Arg {
    /// The event or a part of it, such as `&price`, `&mut *` or `&[*]`.
    Access {
        /// Which part, and whether the stage reads or writes it.
        access: Access,
        /// For a field: its name, as it is written.
        field: Option<TokenTree>,
        /// For a field: its type, if the list contains it.
        kind: Option<TokenStream>,
        /// Where the entry is written.
        place: Location,
    },
    /// `sequence`
    Sequence,
    /// `end_of_batch`
    EndOfBatch,
    /// `replayed`
    Replayed,
    /// The state, which isn't written in the list.
    State,
}

impl Arg {
    /// Returns true if the entry takes this part of the event.
    #[must_use]
    pub fn takes(&self, target: &Target) -> bool {
        matches!(self, Self::Access { access, .. } if access.target == *target)
    }

    /// Returns true for `&mut *`.
    #[must_use]
    pub fn writes_event(&self) -> bool {
        matches!(self, Self::Access { access, .. } if access.target == Target::Event && access.writes())
    }
}

impl Body {
    /// Returns the clause of this stage, if it has one.
    #[must_use]
    pub fn clause(&self, name: &Ident) -> Option<&StageClause> {
        self.clause_named(&name.to_string())
    }

    /// Like [`Self::clause`], for a name as text.
    #[must_use]
    pub fn clause_named(&self, name: &str) -> Option<&StageClause> {
        self.stages.iter().find(|clause| clause.name == name)
    }

    /// Returns the type of this stage's state, if it has one.
    #[must_use]
    pub fn state(&self, name: &Ident) -> Option<&Expr> {
        self.clause(name)?.options.state.as_ref()
    }

    /// Returns true if this stage is an effect.
    #[must_use]
    pub fn is_effect(&self, name: &Ident) -> bool {
        self.clause(name).is_some_and(|clause| clause.options.effect.is_some())
    }

    /// Returns true if the event type is declared, and may be a struct.
    #[must_use]
    pub fn may_have_fields(&self) -> bool {
        self.settings.event.as_ref().is_some_and(EventSetting::may_have_fields)
    }

    /// Returns true if the declaration contains nothing so far.
    pub fn is_empty(&self) -> bool {
        let Settings {
            event,
            ring,
            multi: _,
            producers_given,
            wait,
            producer_wait,
            overflow: _,
            overflow_given,
            on_error,
            name,
            cores,
            threads,
            priority,
            huge_pages,
            stack_size,
            latency,
            input,
            input_type: _,
            event_has_error,
            clear,
        } = &self.settings;
        let exprs = [
            ring,
            wait,
            producer_wait,
            on_error,
            name,
            cores,
            threads,
            priority,
            huge_pages,
            stack_size,
            latency,
        ];
        let settings = event.is_none()
            && !event_has_error
            && input.is_none()
            && clear.is_none()
            && !producers_given
            && !overflow_given
            && exprs.into_iter().all(Option::is_none);
        settings && self.stages.is_empty() && self.chains.is_empty() && self.unordered_stages.is_empty()
    }
}

impl Options {
    /// Returns the options that the clause contains, except `poll`.
    pub fn written(&self) -> Vec<WrittenOption<'_>> {
        let Self { core, wait, batch, on_error, name, shard, start, stop, timeout, poll: _, state, effect } =
            self;
        let mut written = vec![];
        for (name, subject, value) in [
            ("core", Subject::Thread, core),
            ("wait", Subject::Wait, wait),
            ("batch", Subject::Thread, batch),
            ("on_error", Subject::Handler, on_error),
            ("name", Subject::Thread, name),
            ("start", Subject::Handler, start),
            ("stop", Subject::Handler, stop),
            ("timeout", Subject::Handler, timeout),
        ] {
            if let Some(value) = value {
                written.push(WrittenOption { name, subject, place: value.place(), value: Some(value) });
            }
        }
        if let Some(key) = shard {
            let value = match key {
                ShardKey::Fields(_) => None,
                ShardKey::Event(key) => Some(key),
            };
            let (name, subject, place) = ("shard", Subject::Handler, key.span().into());
            written.push(WrittenOption { name, subject, place, value });
        }
        for (name, place) in [("state", state.as_ref().map(Expr::place)), ("effect", effect.map(Into::into))]
        {
            if let Some(place) = place {
                written.push(WrittenOption { name, subject: Subject::Handler, place, value: None });
            }
        }
        written
    }
}

impl ShardKey {
    /// Returns where the key is written.
    pub fn span(&self) -> Span {
        match self {
            Self::Fields(fields) => fields[0].field.span(),
            Self::Event(key) => key.span,
        }
    }

    /// Returns the fields of the key; none if it is a function.
    pub fn fields(&self) -> &[KeyField] {
        match self {
            Self::Fields(fields) => fields,
            Self::Event(_) => &[],
        }
    }
}

impl EventSetting {
    /// Returns true if the event type is written as a path and may therefore be a struct. Only then can the
    /// macro generate a pattern with the event's fields.
    pub fn may_have_fields(&self) -> bool {
        const OTHERS: &str =
            " dyn impl fn bool char str u8 u16 u32 u64 u128 usize i8 i16 i32 i64 i128 isize f32 f64 ";
        match self.kind.tokens.clone().into_iter().next() {
            Some(TokenTree::Ident(first)) => !OTHERS.contains(&format!(" {first} ")),
            Some(TokenTree::Punct(first)) => first.as_char() == ':',
            _ => false,
        }
    }
}

impl StageClause {
    /// Returns the accesses in the argument list, and where each is written.
    pub fn accesses(&self) -> impl Iterator<Item = (&Access, Location)> {
        self.args().iter().filter_map(|arg| match arg {
            Arg::Access { access, place, .. } => Some((access, *place)),
            _ => None,
        })
    }

    /// Returns true if the argument list has `&[*]` or `&mut [*]`.
    #[must_use]
    pub fn takes_batch(&self) -> bool {
        self.args().iter().any(|arg| arg.takes(&Target::Batch))
    }

    /// Returns true if the argument list has `end_of_batch`.
    #[must_use]
    pub fn takes_end_of_batch(&self) -> bool {
        self.args().iter().any(|arg| matches!(arg, Arg::EndOfBatch))
    }

    /// Returns the entries of the argument list; none if there is no list.
    pub fn args(&self) -> &[Arg] {
        self.args.as_deref().unwrap_or_default()
    }

    /// Returns the number of arguments with which the runtime calls the handler.
    pub fn arity(&self) -> usize {
        self.args.as_ref().map_or(3, |args| args.len() - usize::from(self.returns.is_some()))
    }

    /// Returns the entry for the field that the handler returns.
    pub fn returned(&self) -> Option<&Arg> {
        self.returns.and(self.args().last())
    }

    /// Returns false if the handler is a closure with the wrong number of parameters.
    pub fn arity_fits(&self) -> bool {
        let takes = self.handler.as_ref().and_then(Expr::parameters);
        takes.is_none_or(|takes| takes == self.arity() || takes == 0)
    }

    /// Returns true if the expression is a factory, which creates the handler on the stage's thread. A
    /// factory is a closure without parameters; every handler has at least one.
    pub fn is_factory(&self) -> bool {
        self.arity() > 0 && self.handler.as_ref().and_then(Expr::parameters) == Some(0)
    }

    /// Returns true if the key consists of fields, and the workers only read. Nothing then keeps several
    /// workers from reading one event at the same time.
    pub fn shares_events(&self) -> bool {
        !self.writes() && matches!(self.options.shard, Some(ShardKey::Fields(_)))
    }

    /// Returns true if a poller drives the stage.
    pub fn is_polled(&self) -> bool {
        self.options.poll.is_some()
    }

    /// Returns true if the stage writes any part of the event.
    pub fn writes(&self) -> bool {
        let writes = |arg: &Arg| matches!(arg, Arg::Access { access, .. } if access.mode == Mode::Write);
        self.args().iter().any(writes)
    }

    /// Returns true if the handler's parameter at this position is a `&` to the event or to a part of it.
    pub fn reads(&self, at: usize) -> bool {
        match &self.args {
            None => at == 0,
            Some(args) => {
                matches!(args.get(at), Some(Arg::Access { access, .. }) if access.mode == Mode::Read)
            }
        }
    }

    /// Returns true if the closure declares a parameter as `&mut` that the stage only reads.
    pub fn has_mut_mismatch(&self) -> bool {
        let closure = self.handler.as_ref().and_then(Expr::closure);
        let parameters = closure.map(|closure| closure.parameters).unwrap_or_default();
        for (at, parameter) in parameters.iter().enumerate() {
            if self.reads(at) && parameter.get(1..).is_some_and(is_mut_reference) {
                return true;
            }
        }
        false
    }

    /// Creates the clause of a stage that has neither list, options nor handler.
    pub fn new(name: Ident) -> Self {
        Self {
            name,
            args: None,
            list: None,
            returns: None,
            options: Options::default(),
            handler: None,
            has_error: false,
            sees_withheld: false,
        }
    }

    /// Returns the handler. If the clause has no handler, returns the stage's name.
    pub fn handler(&self) -> Expr {
        let by_name = || Expr {
            tokens: TokenStream::from(TokenTree::Ident(self.name.clone())),
            span: self.name.span(),
        };
        self.handler.clone().unwrap_or_else(by_name)
    }
}

/// Returns true for the tokens of `: &mut Type`.
#[must_use]
pub fn is_mut_reference(rest: &[TokenTree]) -> bool {
    match rest {
        [colon, and, TokenTree::Ident(word), ..] => {
            is_punct(colon, ':') && is_punct(and, '&') && *word == "mut"
        }
        _ => false,
    }
}

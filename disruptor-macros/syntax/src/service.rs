//! The parts of a declaration that only a service has.

use proc_macro2::{Delimiter, Ident, Span, TokenTree};

use crate::{Arg, ExpansionPlan, Expr, Location, StageClause, is_joint, is_punct};

/// The stages that a service gets from the runtime. They have no handlers.
pub const LOG_STAGES: [&str; 2] = ["journal", "replicate"];

/// The name of the event struct that the macro generates for a service without the setting `event`.
pub const GENERATED_EVENT: &str = "DisruptorEvent";

/// The error message and help text for a service that is declared with a macro that doesn't support services.
pub const WRONG_MACRO: (&str, &str) = (
    "a service needs the `disruptor!` of the crate `disruptor-service`",
    "add `disruptor-service` to your dependencies, and write `use disruptor_service::disruptor;`",
);

/// What a service declares in addition to its [`Body`](crate::Body).
#[derive(Default)]
#[non_exhaustive]
pub struct Service {
    /// Where the word `reply` is written.
    pub reply_span: Option<Span>,
    /// The field and the type of the reply. `None` if the setting is missing or has an error.
    pub reply: Option<(TokenTree, Expr)>,
    /// The function that returns the key of an input.
    pub partition: Option<Expr>,
    /// The names of the settings that a service can't have, as they are written.
    pub unsupported: Vec<Ident>,
    /// The stages whose clauses contain a service-specific keyword.
    pub stages: Vec<(Ident, ServiceStage)>,
    /// The names and types of the event's fields, if the macro generates the event struct.
    pub generated_fields: Option<Vec<(Ident, Expr)>>,
    /// The stages that run on the ring, if the declaration has no errors.
    pub ring: Option<ServiceRing>,
}

/// The service-specific parts of a stage, which its [`StageClause`] doesn't store.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct ServiceStage {
    /// The position of `context` in the list as it is written, and its location.
    pub context: Option<(usize, Span)>,
    /// The position of `follow_up` in the list as it is written, and its location.
    pub follow_up: Option<(usize, Span)>,
    /// The position of `effect_key` in the list as it is written, and its location.
    pub effect_key: Option<(usize, Span)>,
    /// The entries `name: To<Service>` of the list.
    pub channels: Vec<Channel>,
}

/// A channel on which a stage sends.
#[derive(Clone)]
#[doc(hidden)]
pub struct Channel {
    /// The position in the list as it is written.
    pub position: usize,
    /// The name of the receiver.
    pub target: Ident,
    /// The type `To<Service>`.
    pub kind: Expr,
}

impl Channel {
    /// Returns the receiver's name as a program writes it in a string.
    #[must_use]
    pub fn target_name(&self) -> String {
        self.target.to_string().trim_start_matches("r#").to_owned()
    }

    /// Returns the type, if this entry of an argument list is `name: To<Service>`.
    #[must_use]
    pub fn type_in(entry: &[TokenTree]) -> Option<&[TokenTree]> {
        let [TokenTree::Ident(_), colon, kind @ ..] = entry else { return None };
        let path = kind.split(|token| is_punct(token, '<')).next()?;
        let is_channel = matches!(path.last(), Some(TokenTree::Ident(name)) if name == "To");
        (is_punct(colon, ':') && is_channel).then_some(kind)
    }
}

/// A parameter of a handler.
///
/// The argument list of a [`StageClause`] has an entry for each parameter. For a channel and the other words
/// of a service, that entry is the placeholder [`Arg::Sequence`]. Like a sequence, they access no part of the
/// event.
#[derive(Clone, Copy)]
#[doc(hidden)]
pub enum Parameter<'a> {
    /// The state, which is the first parameter in a stateful stage, and its type.
    State(&'a Expr),
    /// `context`, and where it is written.
    Context(Span),
    /// `follow_up`, and where it is written.
    FollowUp(Span),
    /// Any other entry of the list.
    Listed(&'a Arg),
    /// `effect_key`.
    EffectKey,
    /// `name: To<Service>`.
    Channel(&'a Channel),
}

/// The stages that run on a service's ring. `journal` and `replicate` aren't among them, because an entry is
/// published to the ring only after the log has committed it.
#[doc(hidden)]
pub struct ServiceRing {
    /// The stages with handlers, then the collector, then `clear` if the service has that setting, and
    /// last [`replicate`](Self::replicate).
    pub plan: ExpansionPlan,
    /// The same stages, planned for a service that runs in several processes. The collector and `clear` must
    /// stay in the process that owns the log, so this plan gives them their own threads. It lacks
    /// `replicate`, because only committed entries enter a shared ring.
    pub shared: ExpansionPlan,
    /// The index of the collector, the stage that returns the replies to the callers. It follows the stages
    /// with handlers, so this is also their number.
    pub collector: usize,
    /// The stages with handlers, each after its upstream stages. The effects come last.
    pub order: Vec<usize>,
    /// For each stage of `plan`, the first stage of the thread that the declaration gives it. Such a thread
    /// is split if an effect on it has to wait for another thread.
    pub declared_heads: Vec<usize>,
    /// The same for the stages of `shared`.
    pub shared_declared_heads: Vec<usize>,
    /// The index of the stage that passes a slot once its entry is committed. It exists only if some stage
    /// doesn't wait for `replicate`.
    pub replicate: Option<usize>,
    /// The first stage of each thread that the feeder can run itself. It is empty if the declaration asks for
    /// threads.
    pub fusable: Vec<usize>,
}

impl Service {
    /// Returns the first keyword that makes the declaration a service, and its location. Returns `None` if
    /// the declaration isn't a service.
    #[must_use]
    pub fn word(&self) -> Option<(&'static str, Location)> {
        if let Some(reply) = self.reply_span {
            return Some(("reply", reply.into()));
        }
        let partition = self.partition.as_ref().map(|key| ("partition", key.place()));
        partition.or_else(|| self.stages.iter().find_map(|(_, stage)| stage.word()))
    }

    /// Returns what the clause of this stage declares.
    #[must_use]
    pub fn stage(&self, name: &Ident) -> &ServiceStage {
        const PLAIN: &ServiceStage =
            &ServiceStage { context: None, follow_up: None, effect_key: None, channels: Vec::new() };
        self.stages.iter().find(|(known, _)| known == name).map_or(PLAIN, |(_, stage)| stage)
    }

    /// Returns the parameters of a stage's handler.
    #[must_use]
    pub fn parameters<'a>(&'a self, clause: &'a StageClause) -> Vec<Parameter<'a>> {
        let (stage, mut parameters) = (self.stage(&clause.name), vec![]);
        let first_listed = usize::from(clause.options.state.is_some());
        for (at, arg) in clause.args().iter().enumerate().take(clause.arity()) {
            if let Some(channel) = stage.channels.iter().find(|it| at == first_listed + it.position) {
                parameters.push(Parameter::Channel(channel));
                continue;
            }
            if stage.effect_key.is_some_and(|(listed, _)| at == first_listed + listed) {
                parameters.push(Parameter::EffectKey);
                continue;
            }
            parameters.push(match (&clause.options.state, stage.context, stage.follow_up) {
                (Some(state), ..) if at == 0 => Parameter::State(state),
                (_, Some((listed, span)), _) if at == first_listed + listed => Parameter::Context(span),
                (.., Some((listed, span))) if at == first_listed + listed => Parameter::FollowUp(span),
                _ => Parameter::Listed(arg),
            });
        }
        parameters
    }
}

impl ServiceStage {
    /// Returns the first service-specific keyword in the stage's clause, and its location.
    #[must_use]
    pub fn word(&self) -> Option<(&'static str, Location)> {
        let context = self.context.map(|(_, context)| ("context", context.into()));
        let follow_up = self.follow_up.map(|(_, follow_up)| ("follow_up", follow_up.into()));
        let effect_key = self.effect_key.map(|(_, effect_key)| ("effect_key", effect_key.into()));
        let channel = self.channels.first().map(|channel| ("To", channel.kind.place()));
        context.or(follow_up).or(effect_key).or(channel)
    }
}

/// Returns true for `journal` and `replicate`.
#[must_use]
pub fn is_log_stage(name: &Ident) -> bool {
    LOG_STAGES.iter().any(|stage| name == stage)
}

/// If the tokens after a stage's list begin with `->`, splits the others into `field: Type` and the rest of
/// the clause.
#[must_use]
pub fn split_returned(tokens: &[TokenTree]) -> Option<(&[TokenTree], &[TokenTree])> {
    let [dash, head, rest @ ..] = tokens else { return None };
    if !is_joint(dash, "-") || !is_punct(head, '>') {
        return None;
    }
    let mut depth = 0_i32;
    for (at, token) in rest.iter().enumerate() {
        let is_arrow = at > 0 && is_punct(&rest[at - 1], '-');
        depth += i32::from(is_punct(token, '<')) - i32::from(is_punct(token, '>') && !is_arrow);
        let is_options = matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Brace);
        if depth <= 0 && (is_options || is_punct(token, '=')) {
            return Some(rest.split_at(at));
        }
    }
    Some((rest, &[]))
}

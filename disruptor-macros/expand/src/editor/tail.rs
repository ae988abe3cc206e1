//! The last part of the expansion for editors. It contains structs with one field per stage, a field
//! reference for each stage name in a chain, and a value of the pipeline's type.

use disruptor_syntax::service::{GENERATED_EVENT, Service};
use disruptor_syntax::{Body, ExpansionPlan, PlannedStage, StageClause};
use proc_macro2::{Ident, Span, TokenStream};

use super::code::{code, variable};
use super::{Context, HandlerSource, completed_type, without_source};
use crate::{local, parameters, poll, progress_words, stages, types};

/// Generates a field access for each stage name in a chain, so that an editor links the name to the stage's
/// clause.
pub(super) fn uses(context: &Context<'_>, plan: &ExpansionPlan) -> TokenStream {
    let (mut handlers, mut pollers, mut uses) = (TokenStream::new(), TokenStream::new(), TokenStream::new());
    for stage in &plan.stages {
        let source = context.handler_source(&stage.name);
        let (of, used) = match (stage.polled, source) {
            (_, HandlerSource::Field) => continue,
            (Some(_), _) => (&mut pollers, "let _ = &__pollers.$0;"),
            (None, _) => (&mut handlers, "let _ = &__stages.$0;"),
        };
        of.extend(code("$0: (),", &[&without_source(&stage.name)]));
        if source == HandlerSource::Clause {
            for word in context.chains.iter().filter(|word| **word == stage.name) {
                uses.extend(code(used, &[word]));
            }
        }
    }
    let pollers =
        (!pollers.is_empty()).then(|| code("let __pollers = DisruptorPollers { $0 };", &[&pollers]));
    code("let __stages = DisruptorHandlers { $0 }; $1 $2", &[&handlers, &pollers, &uses])
}

/// Generates the structs and other items that an editor treats as the definitions of the stages' names.
pub(super) fn names(context: &Context<'_>, plan: &ExpansionPlan) -> TokenStream {
    let (mut kinds, mut fields, mut given) = (TokenStream::new(), TokenStream::new(), TokenStream::new());
    for (stage, kind) in plan.stages.iter().zip(parameters(plan)) {
        let source = context.handler_source(&stage.name);
        if source == HandlerSource::Field {
            given.extend(code("(),", &[]));
        } else if stage.polled.is_none() {
            let doc = documentation(context, plan, stage);
            fields.extend(code("#[doc = $0] pub $1: $2,", &[&doc, &stage.name, &kind]));
            kinds.extend(code("$0,", &[&kind]));
        }
    }
    // Collect the names that a named pipeline's chains may use but that aren't struct fields. Take them
    // directly from the clauses, because the frontend would mistake a half-typed name for a misspelling of
    // another stage's name.
    let (mut names, mut others) = (TokenStream::new(), TokenStream::new());
    for (at, stage) in context.stages.iter().enumerate() {
        let is_function =
            context.body.clause(stage).is_some() && context.handler_source(stage) == HandlerSource::Function;
        if !is_function
            && context.handler_source(stage) != HandlerSource::Field
            && !context.stages[..at].contains(stage)
        {
            names.extend(code("pub const $0: () = ();", &[&without_source(stage)]));
            others.extend(code("$0: (),", &[&without_source(stage)]));
        }
    }
    let given = context.body.named.as_ref().map(|named| {
        let template = "struct DisruptorGiven { $2 } \
                        impl ::std::ops::Deref for DisruptorGiven { \
                            type Target = $0<$1>; \
                            fn deref(&self) -> &Self::Target { __words::any() } \
                        } \
                        fn disruptor_given() -> DisruptorGiven { __words::any() }";
        code(template, &[&without_source(&named.name), &given, &others])
    });
    code(
        "$0 #[allow(non_upper_case_globals)] mod disruptor_names { $1 } \
         struct DisruptorHandlers<$2> { $3 } $4 $5",
        &[
            &stages::polled(plan),
            &names,
            &kinds,
            &fields,
            &given,
            &context.service.map(|it| service_types(context.body, it)),
        ],
    )
}

/// Generates the types that the clauses of a service refer to. They come last, because a clause may come
/// before the one that gives the type.
fn service_types(body: &Body, service: &Service) -> TokenStream {
    let input = body.settings.input_type.as_ref().map_or_else(|| code("()", &[]), |kind| kind.tokens.clone());
    // Unlike the struct that the service runs with, this one has the types that the handlers get.
    let mut fields = TokenStream::new();
    for (name, kind) in service.generated_fields.iter().flatten() {
        fields.extend(code("$0: $1,", &[name, &completed_type(&kind.trees())]));
    }
    let event = Ident::new(GENERATED_EVENT, Span::call_site());
    code("type DisruptorInput = $0; struct $1 { $2 }", &[&input, &event, &fields])
}

/// Returns the documentation of a stage: what it reads and writes, and which stages it waits for.
fn documentation(context: &Context<'_>, plan: &ExpansionPlan, stage: &PlannedStage) -> String {
    let name = stage.name.to_string();
    if context.is_log_stage(&stage.name) {
        let done =
            if name == "journal" { "is synced to the service's log" } else { "is on a quorum of replicas" };
        return format!("The service provides `{name}`. Later stages get a call after its input {done}.");
    }
    let accesses = context.body.clause(&stage.name).into_iter().flat_map(StageClause::accesses);
    let list = accesses.map(|(access, _)| access.to_string()).collect::<Vec<_>>().join(", ");
    let mut text = format!("The stage `{name}`");
    if !list.is_empty() {
        text += &format!(", which takes `{list}`");
    }
    for (at, upstream) in stage.upstreams.iter().enumerate() {
        let before = if at == 0 { ". It waits on" } else { " and" };
        text += &format!("{before} `{}`", plan.stages[*upstream].name);
    }
    text + "."
}

/// Generates a value of the pipeline's type.
pub(super) fn value(context: &Context<'_>, plan: &ExpansionPlan) -> TokenStream {
    let ring = local("ring");
    let mut all = code("()", &[]);
    for at in 0..context.handlers.len() {
        all = code("($0, $1)", &[&all, &variable("handler", at)]);
    }
    let (mut handlers, mut pollers, mut seen) = (TokenStream::new(), TokenStream::new(), TokenStream::new());
    for stage in &plan.stages {
        let name = without_source(&stage.name);
        if let Some(rule) = stage.polled {
            let bare = StageClause::new(stage.name.clone());
            let clause = context.body.clause(&stage.name).unwrap_or(&bare);
            let config = poll::config(context.body, clause, stage, rule);
            pollers.extend(code("$0: __words::poller($1, $2),", &[&name, &ring, &config]));
            continue;
        }
        let name_of_stage = stage.name.to_string();
        let of_stage = |declared: bool| {
            let mut all = context.handlers.iter();
            all.position(|handler| handler.stage == name_of_stage && handler.is_declared == declared)
        };
        // Use the handler from the stage's clause. If there is none, use the function that has the stage's
        // name.
        let handler = of_stage(true).or_else(|| of_stage(false)).map(|at| variable("handler", at));
        // The setting `clear` adds a stage that has no handler here.
        let handler = handler.map_or_else(|| code("()", &[]), |handler| code("$0", &[&handler]));
        if context.body.settings.event.is_none() && context.body.state(&stage.name).is_none() {
            // Without an `event` setting, let the editor infer the event type from this handler.
            let template = "let _ = __disruptor::handler($0, __words::another(&$1)).disruptor_by_ref();";
            seen.extend(code(template, &[&ring, &handler]));
        }
        let field = if stage.workers.is_none() { "$0: $1," } else { "$0: ::std::vec::Vec::from([$1])," };
        handlers.extend(code(field, &[&name, &handler]));
    }
    let pollers = code(if pollers.is_empty() { "()" } else { "DisruptorPollers { $0 }" }, &[&pollers]);
    let (size, count) = (types::size(context.body), progress_words::all(plan));
    let producers =
        if context.body.settings.multi { "__disruptor::Multi<$0>" } else { "__disruptor::Single" };
    let template = "let $7 = __handlers; let $0 = __words::ring::<_, $1, $2>(&*__slot); $3 \
                    let __producers = __words::any::<$4>(); \
                    __words::pipeline_of($0, DisruptorHandlers { $5 }, $6, __producers)";
    code(template, &[&ring, &size, &count, &seen, &code(producers, &[&size]), &handlers, &pollers, &all])
}

//! Rejects a closure that sets a timer which its state can't handle. The macro can't see into other handlers,
//! so the service checks those when the timer fires.

use disruptor_syntax::service::{Parameter, Service};
use disruptor_syntax::{StageClause, is_punct};
use proc_macro2::{Ident, TokenStream, TokenTree};
use quote::quote_spanned;

use crate::call_site_at;

/// Generates the check, if the stage's handler is a closure that sets a timer through its context.
pub(super) fn check(service: &Service, clause: &StageClause) -> Option<TokenStream> {
    let (state, closure) = (clause.options.state.as_ref()?, clause.handler.as_ref()?.closure()?);
    let position = service.parameters(clause).iter().position(|it| matches!(it, Parameter::Context(_)))?;
    let TokenTree::Ident(context) = closure.parameters.get(position)?.first()? else { return None };
    let (method, state) = (find_call(&closure.body, context)?, &state.tokens);
    let text = format!(
        "nothing handles the timers of `{}`: give its state the method `fn on_timer(&mut self, id: u64, \
         context: &mut Context)`, or use `context.schedule`",
        clause.name
    );
    Some(quote_spanned! {call_site_at(method.span())=>
        const _: () = ::core::assert!(__service::may_handle_timers::<#state>(), #text);
    })
}

fn find_call(tokens: &[TokenTree], context: &Ident) -> Option<Ident> {
    let here = tokens.windows(3).find_map(|tokens| match tokens {
        [TokenTree::Ident(receiver), dot, TokenTree::Ident(method)]
            if receiver == context && is_punct(dot, '.') =>
        {
            (method == "set_timer" || method == "set_timer_after").then(|| method.clone())
        }
        _ => None,
    });
    let inside = |token: &TokenTree| match token {
        TokenTree::Group(group) => find_call(&Vec::from_iter(group.stream()), context),
        _ => None,
    };
    here.or_else(|| tokens.iter().find_map(inside))
}

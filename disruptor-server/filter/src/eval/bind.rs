//! Variables, destructuring, and the forms that bind something: `reduce`, `foreach` and `label`.

use std::mem;

use super::trail::Trail;
use super::{Flow, Machine, Out, Stop};
use crate::meter::{Counted, nested};
use crate::tree::{Id, Pattern, Step};
use crate::value::Value;

/// The bindings that a node sees, innermost first.
pub(super) type Scope<'s, 'a> = Option<&'s Binding<'s, 'a>>;

pub(super) struct Binding<'s, 'a> {
    pub(super) slot: Slot<'s, 'a>,
    pub(super) outer: Scope<'s, 'a>,
}

pub(super) enum Slot<'s, 'a> {
    Value(Value<'a>),
    /// A filter argument, with the scope of its call.
    Filter(Id, Scope<'s, 'a>),
}

impl<'a> Slot<'_, 'a> {
    pub(super) fn value(&self) -> Value<'a> {
        match self {
            Self::Value(value) => value.clone(),
            Self::Filter(..) => unreachable!("the names of variables and of filters differ"),
        }
    }
}

pub(super) fn lookup<'s, 'a>(scope: Scope<'s, 'a>, depth: usize) -> &'s Slot<'s, 'a> {
    &(0..depth).fold(scope, |scope, _| scope?.outer).expect("the compiler has found the binding").slot
}

/// A callback that runs in the scope that a pattern has created.
type Body<'b, 'a, T> = &'b mut dyn FnMut(Scope<'_, 'a>, T) -> Flow<'a>;

impl<'a> Machine<'_, 'a> {
    /// Matches a value against patterns. After an error, including an error in the body, the next pattern is
    /// tried.
    pub(super) fn bind<T: Trail<'a>>(
        &self,
        patterns: &[Pattern],
        scope: Scope<'_, 'a>,
        value: Value<'a>,
        (input, trail): (Value<'a>, T),
        body: Body<'_, 'a, (Value<'a>, T)>,
    ) -> Flow<'a> {
        if matches!(patterns, [only] if only.steps.is_empty() && only.exports.len() == 1) {
            return body(Some(&Binding { slot: Slot::Value(value), outer: scope }), (input, trail));
        }
        let mut flow = Ok(());
        for Pattern { steps, exports } in patterns {
            let mut parts = Counted::new(vec![value.clone(); steps.len() + 1]);
            flow =
                self.destructure(steps, scope, parts.without_growth(), trail.clone(), &mut |parts, trail| {
                    let mut values = exports.iter().map(|part| part.map(|part| parts[part].clone()).into());
                    self.export(&mut values, scope, &mut |scope, ()| {
                        body(scope, (input.clone(), trail.clone()))
                    })
                });
            if !matches!(flow, Err(Stop::Error(_))) {
                break;
            }
        }
        flow
    }

    fn destructure<T: Trail<'a>>(
        &self,
        steps: &[Step],
        scope: Scope<'_, 'a>,
        parts: &mut [Value<'a>],
        trail: T,
        done: &mut dyn FnMut(&[Value<'a>], T) -> Flow<'a>,
    ) -> Flow<'a> {
        let Some((step, rest)) = steps.split_first() else { return done(parts, trail) };
        self.eval(step.index, scope, parts[step.from].clone(), trail, &mut |part, trail| {
            parts[step.to] = part;
            self.destructure(rest, scope, parts, trail, done)
        })
    }

    fn export(
        &self,
        values: &mut dyn Iterator<Item = Value<'a>>,
        scope: Scope<'_, 'a>,
        body: Body<'_, 'a, ()>,
    ) -> Flow<'a> {
        let Some(value) = values.next() else { return body(scope, ()) };
        nested(|| self.export(values, Some(&Binding { slot: Slot::Value(value), outer: scope }), body))?
    }

    /// Runs one iteration of `reduce` or `foreach`. The last result becomes the next state. If there is no
    /// result, the next state is null.
    pub(super) fn fold<T: Trail<'a>>(
        &self,
        update: Id,
        extract: Option<Id>,
        scope: Scope<'_, 'a>,
        state: &mut Value<'a>,
        trail: T,
        out: Out<'_, 'a, T>,
    ) -> Flow<'a> {
        self.eval(update, scope, mem::take(state), trail, &mut |next, trail| {
            *state = next;
            extract.map_or(Ok(()), |extract| self.eval(extract, scope, state.clone(), trail, out))
        })
    }

    /// Binds a token, which `break` raises as an error.
    pub(super) fn label<T: Trail<'a>>(
        &self,
        body: Id,
        scope: Scope<'_, 'a>,
        input: Value<'a>,
        trail: T,
        out: Out<'_, 'a, T>,
    ) -> Flow<'a> {
        let token = Value::object([("__jq", self.labels.replace(self.labels.get() + 1).into())]);
        let binding = Binding { slot: Slot::Value(token.clone()), outer: scope };
        match self.eval(body, Some(&binding), input, trail, out) {
            Err(Stop::Error(error)) if error.equals(&token) => Ok(()),
            flow => flow,
        }
    }
}

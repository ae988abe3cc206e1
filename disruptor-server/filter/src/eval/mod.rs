//! The evaluator. A node passes each of its results to a callback. Results are therefore lazy, and bindings
//! can live on the stack.
//!
//! The input is moved rather than cloned wherever only one result is possible. Containers therefore stay
//! unshared, so that `reduce .[] as $x ({}; .[$x.id] = $x)` changes its object in place.

mod assign;
mod bind;
mod control;
mod trail;

use std::cell::Cell;
use std::{ptr, slice};

use self::bind::{Binding, Scope, Slot, lookup};
use self::trail::Trail;
use crate::limits::deeper;
use crate::meter::{Counted, Exceeded, is_deep, nested, spend, step};
use crate::paths::{index, index_error, iteration_error, key_error, try_index};
use crate::tree::{Id, MAX_ARGUMENTS, Native, Node, Tree};
use crate::value::{List, Map, Value};

/// Why a node yields no more results.
#[derive(Debug)]
pub(crate) enum Stop<'a> {
    /// An error that `try` can catch. As in jq, `break` is such an error.
    Error(Value<'a>),
    /// The receiver wants no more results.
    Enough,
    /// The filter has exceeded a limit.
    Exceeded,
}

impl From<String> for Stop<'_> {
    fn from(message: String) -> Self {
        Self::Error(message.into())
    }
}

impl From<Exceeded> for Stop<'_> {
    fn from(_: Exceeded) -> Self {
        Self::Exceeded
    }
}

pub(crate) type Flow<'a, T = ()> = Result<T, Stop<'a>>;

/// Receives results.
type Out<'o, 'a, T> = &'o mut dyn FnMut(Value<'a>, T) -> Flow<'a>;

/// One run of a filter on one event.
pub(crate) struct Machine<'m, 'a> {
    pub(crate) tree: &'a Tree,
    pub(crate) metadata: &'m dyn Fn(usize) -> Value<'a>,
    /// On the fast path, the event's fields that the [`Node::Field`] nodes read.
    pub(crate) fields: Option<&'m [Value<'a>]>,
    /// The number of labels so far.
    pub(crate) labels: Cell<usize>,
    /// The address of the innermost callback that [`eval_deep`](Self::eval_deep) has created, or zero if
    /// there is none.
    pub(crate) wrapped_callback: Cell<usize>,
}

impl<'a> Machine<'_, 'a> {
    pub(crate) fn run(&self, root: Id, input: Value<'a>, out: Out<'_, 'a, ()>) -> Flow<'a> {
        if self.tree.is_single[root] {
            return out(self.value(root, None, input)?, ());
        }
        self.eval(root, None, input, (), out)
    }

    fn eval<T: Trail<'a>>(
        &self,
        id: Id,
        scope: Scope<'_, 'a>,
        input: Value<'a>,
        trail: T,
        out: Out<'_, 'a, T>,
    ) -> Flow<'a> {
        if is_deep() {
            return self.eval_deep(id, scope, input, trail, out);
        }
        nested(|| self.dispatch(id, scope, input, trail, out))?
    }

    /// Evaluates a node in a deep recursion, and wraps its callback so that the callback also grows the stack
    /// when needed. This is necessary because a result passes through the callbacks of all enclosing nodes,
    /// and each of them adds a stack frame.
    #[cold]
    fn eval_deep<T: Trail<'a>>(
        &self,
        id: Id,
        scope: Scope<'_, 'a>,
        input: Value<'a>,
        trail: T,
        out: Out<'_, 'a, T>,
    ) -> Flow<'a> {
        // A tail call reuses its caller's callback, which is already wrapped. Wrapping it again would only
        // add stack frames.
        if ptr::from_mut(out).addr() == self.wrapped_callback.get() {
            return nested(|| self.dispatch(id, scope, input, trail, out))?;
        }
        let mut wrapped = |value, trail| {
            spend(0)?;
            deeper(|| out(value, trail))
        };
        let outer = self.wrapped_callback.replace(ptr::from_mut(&mut wrapped).addr());
        let flow = nested(|| self.dispatch(id, scope, input, trail, &mut wrapped));
        self.wrapped_callback.set(outer);
        flow?
    }

    fn dispatch<T: Trail<'a>>(
        &self,
        id: Id,
        scope: Scope<'_, 'a>,
        input: Value<'a>,
        trail: T,
        out: Out<'_, 'a, T>,
    ) -> Flow<'a> {
        match &self.tree.nodes[id] {
            Node::Identity => out(input, trail),
            Node::Constant(_) | Node::Variable(_) | Node::Metadata(_) | Node::Field { .. } => {
                out(self.value_of(id, scope, &input)?, trail)
            }
            &Node::Index { target, key, is_optional } => {
                self.with(key, scope, input, trail, |key, input, trail| {
                    self.then(target, scope, input, trail, |parent, trail| {
                        trail.check(&parent, Some(&key))?;
                        let Some(child) = try_index(&parent, &key) else {
                            return if is_optional { Ok(()) } else { Err(index_error(&parent, &key).into()) };
                        };
                        let trail = trail.follow(&parent, slice::from_ref(&key), &child);
                        drop(parent);
                        out(child, trail)
                    })
                })
            }
            &Node::Iterate { target, is_optional } => {
                self.then(target, scope, input, trail, |parent, trail| {
                    trail.check(&parent, None)?;
                    if parent.children().is_none() && !is_optional {
                        return Err(iteration_error(&parent).into());
                    }
                    (0..).map_while(|position| parent.entry(position)).try_for_each(|(key, child)| {
                        out(child.clone(), trail.clone().follow(&parent, &[key], child))
                    })
                })
            }
            &Node::Array(items) => out(self.collect(items, scope, input, trail.clone())?.into(), trail),
            Node::Object(members) => {
                let mut object = Counted::<Map<'a>>::default();
                object.grow(members.len())?.reserve(members.len());
                self.object(members, scope, input, object, &mut |object, ()| out(object, trail.clone()))
            }
            &Node::Pipe(left, right) => self
                .then(left, scope, input, trail, |value, trail| self.eval(right, scope, value, trail, out)),
            Node::Comma(parts) => {
                parts.iter().try_for_each(|part| self.eval(*part, scope, input.clone(), trail.clone(), out))
            }
            &Node::Binary(operator, left, right) => {
                self.with(right, scope, input, trail, |right, input, trail| {
                    self.then(left, scope, input, (), |left, ()| {
                        out(operator.apply(left, &right)?, trail.clone())
                    })
                })
            }
            &Node::Alternative(first, second) => {
                let mut is_found = false;
                self.eval(first, scope, input.clone(), trail.clone(), &mut |value, trail| {
                    is_found |= value.is_true();
                    if value.is_true() { out(value, trail) } else { Ok(()) }
                })?;
                if is_found { Ok(()) } else { self.eval(second, scope, input, trail, out) }
            }
            &Node::If { condition, then, otherwise } => {
                self.with(condition, scope, input, trail, |condition, input, trail| {
                    self.eval(if condition.is_true() { then } else { otherwise }, scope, input, trail, out)
                })
            }
            &Node::Try { body, handler } => {
                // Errors from downstream of the `try` propagate back through it, and must not be caught.
                let mut is_downstream = false;
                let flow = self.eval(body, scope, input, trail.clone(), &mut |value, trail| {
                    let flow = out(value, trail);
                    is_downstream = flow.is_err();
                    flow
                });
                match flow {
                    Err(Stop::Error(error)) if !is_downstream => {
                        handler.map_or(Ok(()), |handler| self.eval(handler, scope, error, trail, out))
                    }
                    flow => flow,
                }
            }
            &Node::Assign { path, operator, value } => {
                self.with(value, scope, input, trail, |value, input, trail| {
                    let trail = if operator.is_some() { trail.lose() } else { trail };
                    out(self.assign(path, operator, &value, scope, input)?, trail)
                })
            }
            &Node::Update { path, update } => out(self.update(path, update, scope, input)?, trail.lose()),
            Node::Bind { source, patterns, body } => {
                self.with(*source, scope, input, trail, |value, input, trail| {
                    self.bind(patterns, scope, value, (input, trail), &mut |scope, (input, trail)| {
                        self.eval(*body, scope, input, trail, out)
                    })
                })
            }
            Node::Fold { source, patterns, start, update, extract } => {
                self.eval(*start, scope, input.clone(), trail, &mut |mut state, trail| {
                    self.eval(*source, scope, input.clone(), trail.clone(), &mut |item, trail| {
                        self.bind(patterns, scope, item, (Value::Null, trail), &mut |scope, (_, trail)| {
                            self.fold(*update, *extract, scope, &mut state, trail, out)
                        })
                    })?;
                    if extract.is_none() { out(state, trail) } else { Ok(()) }
                })
            }
            &Node::Label(body) => self.label(body, scope, input, trail, out),
            Node::Argument(_) => {
                let (filter, scope) = self.resolve(id, scope);
                self.eval(filter, scope, input, trail, out)
            }
            Node::Call { function, hidden, arguments, is_recursive } => {
                if *is_recursive {
                    step()?;
                }
                let body = self.tree.functions[*function].expect("the filter has compiled");
                let defined = hidden.and_then(|count| (0..count).fold(scope, |scope, _| scope?.outer));
                self.call(arguments, scope, defined, |scope| self.eval(body, scope, input, trail, out))
            }
            Node::Native(native, arguments) => {
                let values = &mut [const { Value::Null }; MAX_ARGUMENTS][..arguments.len()];
                self.native(*native, arguments, values, scope, input, &mut |value, ()| {
                    out(value, trail.clone())
                })
            }
            Node::Control(control, arguments) => self.control(*control, arguments, scope, input, trail, out),
        }
    }

    /// Follows filter arguments to the expression that the caller passed.
    fn resolve<'s>(&self, mut id: Id, mut scope: Scope<'s, 'a>) -> (Id, Scope<'s, 'a>) {
        while let Node::Argument(depth) = self.tree.nodes[id]
            && let Slot::Filter(body, outer) = lookup(scope, depth)
        {
            (id, scope) = (*body, *outer);
        }
        (id, scope)
    }

    /// Returns the result of a node that [has exactly one](Tree::is_single).
    fn single<T: Trail<'a>>(
        &self,
        id: Id,
        scope: Scope<'_, 'a>,
        input: Value<'a>,
        trail: T,
    ) -> Flow<'a, (Value<'a>, T)> {
        let mut result = None;
        self.eval(id, scope, input, trail, &mut |value, trail| {
            result = Some((value, trail));
            Ok(())
        })?;
        Ok(result.expect("the node has one result"))
    }

    /// Returns a node's only result without tracking a trail, and consumes the input.
    fn value(&self, id: Id, scope: Scope<'_, 'a>, input: Value<'a>) -> Flow<'a, Value<'a>> {
        // Owning the input only helps to modify a container in place, so a null input can use the faster
        // borrowing version. On the fast path, the input is always null.
        if input.is_null() {
            return self.value_of(id, scope, &input);
        }
        Ok(self.single(id, scope, input, ())?.0)
    }

    /// Returns a node's only result for a borrowed input. The most common nodes need no callback here.
    fn value_of(&self, id: Id, scope: Scope<'_, 'a>, input: &Value<'a>) -> Flow<'a, Value<'a>> {
        let inner = |id| nested(|| self.value_of(id, scope, input))?;
        Ok(match self.tree.nodes[id] {
            Node::Identity => input.clone(),
            Node::Constant(ref constant) => constant.value(),
            Node::Metadata(which) => (self.metadata)(which),
            Node::Variable(depth) => lookup(scope, depth).value(),
            Node::Field { slot, key } => match self.fields {
                Some(fields) => fields[slot].clone(),
                None => index(input, &inner(key)?)?,
            },
            Node::Index { target, key, .. } => {
                let key = inner(key)?;
                index(&inner(target)?, &key)?
            }
            Node::Binary(operator, left, right) => {
                let right = inner(right)?;
                operator.apply(inner(left)?, &right)?
            }
            Node::If { condition, then, otherwise } => {
                inner(if inner(condition)?.is_true() { then } else { otherwise })?
            }
            _ => self.single(id, scope, input.clone(), ())?.0,
        })
    }

    /// Like [`eval`](Self::eval), but if the node has a single result, its stack frame is popped before
    /// `next` runs.
    #[inline]
    fn then<T: Trail<'a>>(
        &self,
        id: Id,
        scope: Scope<'_, 'a>,
        input: Value<'a>,
        trail: T,
        mut next: impl FnMut(Value<'a>, T) -> Flow<'a>,
    ) -> Flow<'a> {
        let (value, trail) = match self.tree.nodes[id] {
            Node::Identity => (input, trail),
            _ if self.tree.is_single[id] => self.single(id, scope, input, trail)?,
            _ => return self.eval(id, scope, input, trail, &mut next),
        };
        next(value, trail)
    }

    /// Evaluates an operand without tracking a trail, and calls `next` with each result and the input.
    #[inline]
    fn with<T: Clone>(
        &self,
        id: Id,
        scope: Scope<'_, 'a>,
        input: Value<'a>,
        rest: T,
        mut next: impl FnMut(Value<'a>, Value<'a>, T) -> Flow<'a>,
    ) -> Flow<'a> {
        let (id, scope) = self.resolve(id, scope);
        if self.tree.is_single[id] {
            return next(self.value_of(id, scope, &input)?, input, rest);
        }
        self.eval(id, scope, input.clone(), (), &mut |value, ()| next(value, input.clone(), rest.clone()))
    }

    fn collect<T: Trail<'a>>(
        &self,
        id: Id,
        scope: Scope<'_, 'a>,
        input: Value<'a>,
        trail: T,
    ) -> Flow<'a, List<'a>> {
        let mut items = List::default();
        self.eval(id, scope, input, trail, &mut |item, _| Ok(items.push(item)?))?;
        Ok(items)
    }

    /// Adds `members` to `object`, once for every combination of their results. The memory for all members
    /// has already been charged.
    fn object(
        &self,
        mut members: &[(Id, Option<Id>)],
        scope: Scope<'_, 'a>,
        input: Value<'a>,
        mut object: Counted<Map<'a>>,
        out: Out<'_, 'a, ()>,
    ) -> Flow<'a> {
        let name = |key: &Value<'a>| -> Flow<'a, _> {
            Ok(key.as_str().ok_or_else(|| key_error(key))?.as_key()?.clone())
        };
        while let [(key, value), rest @ ..] = members {
            let Some(value) = value.filter(|value| self.tree.is_single[*key] && self.tree.is_single[*value])
            else {
                return self.eval(*key, scope, input.clone(), (), &mut |key, ()| {
                    let mut add = |value, ()| {
                        let mut object = object.try_clone()?;
                        object.without_growth().insert(name(&key)?, value);
                        self.object(rest, scope, input.clone(), object, out)
                    };
                    match value {
                        Some(value) => self.eval(*value, scope, input.clone(), (), &mut add),
                        None => add(index(&input, &key)?, ()),
                    }
                });
            };
            let (key, value) = (self.value_of(*key, scope, &input)?, self.value_of(value, scope, &input)?);
            object.without_growth().insert(name(&key)?, value);
            members = rest;
        }
        drop(input);
        out(object.into(), ())
    }

    /// Evaluates `arguments` into `values`, the last one first, and calls the builtin.
    fn native(
        &self,
        native: Native,
        arguments: &[Id],
        values: &mut [Value<'a>],
        scope: Scope<'_, 'a>,
        input: Value<'a>,
        out: Out<'_, 'a, ()>,
    ) -> Flow<'a> {
        let Some((last, rest)) = arguments.split_last() else { return out(native(input, values)?, ()) };
        self.with(*last, scope, input, (), |value, input, ()| {
            values[rest.len()] = value;
            self.native(native, rest, values, scope, input, out)
        })
    }

    /// Binds the arguments of a call on top of `scope`. The arguments themselves are evaluated in the
    /// caller's scope.
    fn call(
        &self,
        arguments: &[Id],
        caller: Scope<'_, 'a>,
        scope: Scope<'_, 'a>,
        body: impl FnOnce(Scope<'_, 'a>) -> Flow<'a>,
    ) -> Flow<'a> {
        let Some((first, rest)) = arguments.split_first() else { return body(scope) };
        let (filter, its_scope) = self.resolve(*first, caller);
        let binding = Binding { slot: Slot::Filter(filter, its_scope), outer: scope };
        nested(|| self.call(rest, caller, Some(&binding), body))?
    }
}

//! The builtins that loop, stop early, or work with paths. Each iteration costs one step, and no stack
//! space.

use super::bind::Scope;
use super::trail::Trail;
use super::{Flow, Machine, Out, Stop};
use crate::meter::{Counted, step};
use crate::operators::{add, subtract};
use crate::paths;
use crate::tree::{Control, Id};
use crate::value::Value;

/// What a loop still has to do.
enum Task<'a, T> {
    Visit(Value<'a>, T),
    Yield(Value<'a>, T),
    /// An error that is raised only after the preceding results have been yielded. The receiver may stop
    /// before then, as `first(…)` does, and must not see the error in that case.
    Fail(Stop<'a>),
}

impl<'a> Machine<'_, 'a> {
    pub(super) fn control<T: Trail<'a>>(
        &self,
        control: Control,
        arguments: &[Id],
        scope: Scope<'_, 'a>,
        input: Value<'a>,
        trail: T,
        out: Out<'_, 'a, T>,
    ) -> Flow<'a> {
        match control {
            Control::Error => Err(Stop::Error(input)),
            Control::Path => {
                self.paths(arguments[0], scope, &input, &mut |path| out(path.into(), trail.clone()))
            }
            Control::GetPath => self.with(arguments[0], scope, input, trail, |path, input, trail| {
                let path = paths::as_path(&path)?;
                let found = paths::get(&input, path)?;
                let trail = trail.follow(&input, path, &found);
                out(found, trail)
            }),
            Control::Limit => self.with(arguments[0], scope, input, trail, |count, input, trail| {
                self.limit(count, arguments[1], scope, input, trail, out)
            }),
            Control::Range => self.with(arguments[0], scope, input, (), |from, input, ()| {
                self.with(arguments[1], scope, input, (), |to, input, ()| {
                    let mut out = |value, ()| out(value, trail.clone());
                    match arguments.get(2) {
                        None => self.count(from.clone(), &to, &mut out),
                        Some(by) => self.with(*by, scope, input, (), |by, _, ()| {
                            self.count_by(from.clone(), &to, &by, &mut out)
                        }),
                    }
                })
            }),
            Control::Repeat => loop {
                step()?;
                self.eval(arguments[0], scope, input.clone(), trail.clone(), out)?;
            },
            Control::Recurse | Control::While | Control::Until => {
                self.unfold(control, arguments, scope, Task::Visit(input, trail), out)
            }
        }
    }

    fn limit<T: Trail<'a>>(
        &self,
        mut count: Value<'a>,
        body: Id,
        scope: Scope<'_, 'a>,
        input: Value<'a>,
        trail: T,
        out: Out<'_, 'a, T>,
    ) -> Flow<'a> {
        let zero = Value::Double(0.0);
        match count.compare(&zero) {
            order if order.is_lt() => return Err("limit doesn't support negative count".to_owned().into()),
            order if order.is_eq() => return Ok(()),
            _ => {}
        }
        let mut is_complete = false;
        let flow = self.eval(body, scope, input, trail, &mut |value, trail| {
            count = subtract(count.clone(), &Value::Double(1.0))?;
            out(value, trail)?;
            is_complete = count.compare(&zero).is_le();
            if is_complete { Err(Stop::Enough) } else { Ok(()) }
        });
        if is_complete { Ok(()) } else { flow }
    }

    fn count(&self, mut next: Value<'a>, to: &Value<'a>, out: Out<'_, 'a, ()>) -> Flow<'a> {
        let bounds = next.as_f64().zip(to.as_f64());
        let (mut number, to) = bounds.ok_or_else(|| "Range bounds must be numeric".to_owned())?;
        while number.partial_cmp(&to).is_none_or(|order| order.is_lt()) {
            step()?;
            number += 1.0;
            out(std::mem::replace(&mut next, number.into()), ())?;
        }
        Ok(())
    }

    fn count_by(
        &self,
        mut next: Value<'a>,
        to: &Value<'a>,
        by: &Value<'a>,
        out: Out<'_, 'a, ()>,
    ) -> Flow<'a> {
        let direction = by.compare(&Value::Double(0.0));
        while direction.is_ne() && next.compare(to) == direction.reverse() {
            step()?;
            out(next.clone(), ())?;
            next = add(next, by)?;
        }
        Ok(())
    }

    /// Implements `recurse(next)`, `while(condition; next)` and `until(condition; next)` as a depth-first
    /// walk over the results of `next`.
    fn unfold<T: Trail<'a>>(
        &self,
        control: Control,
        arguments: &[Id],
        scope: Scope<'_, 'a>,
        first: Task<'a, T>,
        out: Out<'_, 'a, T>,
    ) -> Flow<'a> {
        let next = arguments[arguments.len() - 1];
        let expand = |value, trail, tasks: &mut Counted<Vec<_>>| {
            self.eval(next, scope, value, trail, &mut |value, trail| {
                Ok(tasks.push(Task::Visit(value, trail))?)
            })
        };
        let mut tasks = Counted::new(vec![first]);
        while let Some(task) = tasks.without_growth().pop() {
            let (value, trail) = match task {
                Task::Visit(value, trail) => (value, trail),
                Task::Yield(value, trail) => {
                    out(value, trail)?;
                    continue;
                }
                Task::Fail(stop) => return Err(stop),
            };
            step()?;
            let known = tasks.len();
            let flow = if control == Control::Recurse {
                out(value.clone(), trail.clone())?;
                expand(value, trail, &mut tasks)
            } else {
                self.with(arguments[0], scope, value, trail, |condition, value, trail| {
                    if condition.is_true() {
                        tasks.push(Task::Yield(value.clone(), trail.clone()))?;
                    }
                    let continues = condition.is_true() == (control == Control::While);
                    if continues { expand(value, trail, &mut tasks) } else { Ok(()) }
                })
            };
            if let Err(stop) = flow {
                tasks.push(Task::Fail(stop))?;
            }
            tasks.without_growth()[known..].reverse();
        }
        Ok(())
    }
}

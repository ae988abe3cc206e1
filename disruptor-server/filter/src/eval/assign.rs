//! Assignments. All paths refer to the input as it was before the first change.

use std::mem;

use super::bind::Scope;
use super::trail::Tracked;
use super::{Flow, Machine, Stop};
use crate::meter::Counted;
use crate::operators::Operator;
use crate::paths;
use crate::tree::Id;
use crate::value::{List, Value};

impl<'a> Machine<'_, 'a> {
    /// Calls `each` with every path that a node selects in `input`.
    pub(super) fn paths(
        &self,
        id: Id,
        scope: Scope<'_, 'a>,
        input: &Value<'a>,
        each: &mut dyn FnMut(List<'a>) -> Flow<'a>,
    ) -> Flow<'a> {
        self.eval(id, scope, input.clone(), Tracked::new(input), &mut |found, trail| {
            each(trail.into_path(&found)?)
        })
    }

    /// Collects the paths first, so that `root` isn't shared while it is being changed.
    fn change(
        &self,
        id: Id,
        scope: Scope<'_, 'a>,
        mut root: Value<'a>,
        mut change: impl FnMut(&mut Value<'a>, List<'a>) -> Flow<'a>,
    ) -> Flow<'a, Value<'a>> {
        let mut paths = Counted::<Vec<_>>::default();
        let search = self.paths(id, scope, &root, &mut |path| Ok(paths.push(path)?));
        paths.without_growth().drain(..).try_for_each(|path| change(&mut root, path))?;
        search.map(|()| root)
    }

    pub(super) fn assign(
        &self,
        path: Id,
        operator: Option<Operator>,
        value: &Value<'a>,
        scope: Scope<'_, 'a>,
        root: Value<'a>,
    ) -> Flow<'a, Value<'a>> {
        self.change(path, scope, root, |root, path| match operator {
            None => Ok(paths::set(root, &path, value.clone())?),
            Some(operator) => replace(root, &path, |old| Ok(operator.apply(old, value)?)),
        })
    }

    /// Replaces each value with the first result of `update`. Values for which `update` has no result are
    /// deleted at the end.
    pub(super) fn update(
        &self,
        path: Id,
        update: Id,
        scope: Scope<'_, 'a>,
        root: Value<'a>,
    ) -> Flow<'a, Value<'a>> {
        let (update, its_scope) = self.resolve(update, scope);
        let mut doomed = List::default();
        let root = self.change(path, scope, root, |root, path| {
            if self.tree.is_single[update] {
                return replace(root, &path, |old| self.value(update, its_scope, old));
            }
            let mut first = None;
            let flow = self.eval(update, its_scope, paths::get(root, &path)?, (), &mut |new, ()| {
                first = Some(new);
                Err(Stop::Enough)
            });
            match first {
                Some(new) => Ok(paths::set(root, &path, new)?),
                None => flow.and_then(|()| Ok(doomed.push(path.into())?)),
            }
        })?;
        Ok(paths::delete(root, &doomed)?)
    }
}

fn replace<'a>(
    root: &mut Value<'a>,
    path: &[Value<'a>],
    new: impl FnOnce(Value<'a>) -> Flow<'a, Value<'a>>,
) -> Flow<'a> {
    // This finds nothing if the path has a slice.
    if let Some(place) = path.iter().try_fold(&mut *root, paths::existing) {
        *place = new(mem::take(place))?;
        return Ok(());
    }
    let new = new(paths::get(root, path)?)?;
    Ok(paths::set(root, path, new)?)
}

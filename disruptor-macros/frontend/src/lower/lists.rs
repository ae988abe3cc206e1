//! Writes the argument list of a stage that has none, where the declaration shows what its handler takes.

use disruptor_syntax::{Arg, Body, Expr, StageClause};
use disruptor_topology::{Access, Mode, Target};

use super::writes::changes_first_parameter;

/// Gives a list to each stateful stage, and to each closure that takes only the event or changes it.
pub(crate) fn complete(body: &mut Body) {
    for clause in &mut body.stages {
        if clause.args.is_some() || clause.has_error || clause.is_polled() {
            continue;
        }
        let handler = clause.handler.clone();
        let handler = if clause.is_factory() { handler.and_then(|it| it.last_closure()) } else { handler };
        let closure = handler.as_ref().and_then(Expr::closure);
        let takes = closure.as_ref().map(|closure| closure.parameters.len());
        let changes = closure.as_ref().is_some_and(changes_first_parameter);
        let mode = if changes { Mode::Write } else { Mode::Read };
        clause.args = match takes {
            _ if clause.options.state.is_some() => Some(vec![Arg::State, whole(clause, Mode::Read)]),
            Some(1) => Some(vec![whole(clause, mode)]),
            Some(3) if changes => Some(vec![whole(clause, mode), Arg::Sequence, Arg::EndOfBatch]),
            _ => None,
        };
    }
}

/// Returns `&*` or `&mut *`, located at the stage's name.
pub(super) fn whole(clause: &StageClause, mode: Mode) -> Arg {
    let access = Access { target: Target::Event, mode };
    Arg::Access { access, field: None, kind: None, place: clause.name.span().into() }
}

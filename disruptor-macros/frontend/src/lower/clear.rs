//! Turns the setting `clear` into a stage after all others.

use disruptor_syntax::{Body, Report, StageClause};
use disruptor_topology::{Mode, Seq, Step, Unit};
use proc_macro2::{Ident, TokenStream};

/// Adds the stage `clear(&mut *) = …;` after all others. If there is exactly one last stage, and it is
/// neither a shard nor polled, `clear` runs on its thread.
pub(crate) fn clear(body: &mut Body, report: &mut Report) {
    let Some((name, handler)) = body.settings.clear.take() else { return };
    let (last, taken) = (last(body), is_taken(body, &name));
    if taken {
        report_taken(&name, report);
    }
    if taken || (last.is_empty() && body.unordered_stages.is_empty()) {
        // Chains that form a cycle have no last stage. The cycle is reported elsewhere.
        body.unused_exprs.push(handler);
        return;
    }
    let bare = StageClause::new(name.clone());
    // The slot of a withheld event must be cleared too, so this stage also receives withheld events.
    body.stages.push(StageClause {
        args: Some(vec![super::lists::whole(&bare, Mode::Write)]),
        handler: Some(handler),
        sees_withheld: true,
        ..bare
    });
    if !body.unordered_stages.is_empty() {
        return;
    }
    let clear = Unit::Stage(name);
    // No other stage can share a poller's thread.
    let steps = match &last[..] {
        [only @ Unit::Stage(name)] if !body.clause(name).is_some_and(StageClause::is_polled) => {
            vec![Step::Fused(vec![only.clone(), clear])]
        }
        _ => {
            let branches = last.into_iter().map(|unit| Seq { steps: vec![Step::Fused(vec![unit])] });
            vec![Step::Group(branches.collect()), Step::Fused(vec![clear])]
        }
    };
    body.chains.push(Seq { steps });
}

/// Reports that a user's stage has the name that is reserved for the stage of the `clear` setting.
pub(super) fn report_taken(name: &Ident, report: &mut Report) {
    let text = "the setting `clear` adds a stage named `clear`, but there already is one";
    report.error(name.span(), text, "give that stage another name");
}

/// Returns true if a stage has this name.
pub(super) fn is_taken(body: &Body, name: &Ident) -> bool {
    body.clause(name).is_some() || body.unordered_stages.contains(name) || super::chained(body).contains(name)
}

/// Returns the stages that no other stage follows.
fn last(body: &Body) -> Vec<Unit<Ident, TokenStream>> {
    let (mut units, mut followed): (Vec<Unit<_, _>>, Vec<Ident>) = (vec![], vec![]);
    for chain in &body.chains {
        for (from, _) in chain.edges() {
            followed.push(from);
        }
        chain.visit(&mut |step| {
            let Step::Fused(fused) = step else { return };
            for unit in fused {
                let is_shard = |unit: &Unit<_, _>| matches!(unit, Unit::Shard { .. });
                match units.iter_mut().find(|known| known.name() == unit.name()) {
                    Some(known) if is_shard(unit) && !is_shard(known) => *known = unit.clone(),
                    Some(_) => {}
                    None => units.push(unit.clone()),
                }
            }
        });
    }
    units.retain(|unit| !followed.contains(unit.name()));
    units
}

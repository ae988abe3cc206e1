//! Finds stages that are in no chain because they are misspelt, or because they should be settings.

use disruptor_syntax::{Body, Report, suggest};
use proc_macro2::Ident;

use disruptor_syntax::service::Service;
use disruptor_syntax::settings::{self, SETTINGS};

/// Finds misspelt stage names. If a clause's name is in no chain, and a chain has a similar name without a
/// clause, this reports one error and renames the clause. The name in the chain could be a real function, but
/// the clause is an error in any case, because no chain uses it.
pub(crate) fn correct_typos(body: &mut Body, service: &mut Service, report: &mut Report) {
    let mut placed = super::chained(body);
    placed.extend_from_slice(&body.unordered_stages);
    let mut free: Vec<&Ident> = vec![];
    for name in &placed {
        if body.clause(name).is_none() && !free.contains(&name) {
            free.push(name);
        }
    }
    as_settings(body, service, &placed, report);
    for clause in &mut body.stages {
        if placed.contains(&clause.name) {
            continue;
        }
        let written = clause.name.to_string();
        let Some(at) = closest(&written, &free) else { continue };
        let guess = free.remove(at);
        report.error(
            clause.name.span(),
            format!("the stage `{written}` is in no chain"),
            format!(
                "did you mean `{guess}`, which is in a chain but not declared? Write the same name in \
                 both places"
            ),
        );
        if let Some((name, _)) = service.stages.iter_mut().find(|(name, _)| *name == clause.name) {
            *name = guess.clone();
        }
        clause.name = guess.clone();
    }
}

/// Returns the position of the closest name, or of a name that is a prefix of the written name.
fn closest(written: &str, names: &[&Ident]) -> Option<usize> {
    let texts: Vec<_> = names.iter().map(ToString::to_string).collect();
    let texts: Vec<_> = texts.iter().map(String::as_str).collect();
    let half_typed = || texts.iter().copied().find(|text| written.starts_with(text));
    let closest = suggest::closest(written, &texts).or_else(half_typed)?;
    texts.iter().position(|text| *text == closest)
}

/// Parses `ring = 64;`, which has the syntax of a stage, as a setting.
fn as_settings(body: &mut Body, service: &mut Service, placed: &[Ident], report: &mut Report) {
    let is_setting = |name: &Ident| settings::find(SETTINGS, &name.to_string()).is_some();
    for clause in std::mem::take(&mut body.stages) {
        if clause.args.is_some() || !is_setting(&clause.name) || placed.contains(&clause.name) {
            body.stages.push(clause);
            continue;
        }
        let Some(value) = clause.handler else { continue };
        let name = &clause.name;
        let help = format!("write `{name}: {};`", value.tokens);
        report.error(name.span(), format!("the setting `{name}` needs a `:` before its value"), help);
        let value = Vec::from_iter(value.tokens);
        crate::parse::setting(name, &value, &[], body, service, report);
    }
}

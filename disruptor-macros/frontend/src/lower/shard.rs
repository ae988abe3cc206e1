//! Checks shards, `[work; 4]`: the number of workers, and the key that assigns events to them.

use disruptor_syntax::{
    Body, Expr, KeyField, Location, Report, ShardKey, StageClause, Workers, with_whole_fragments,
};
use disruptor_topology::{Access, Step, Target, Unit};
use proc_macro2::{Ident, Span, TokenStream};

/// The workers of each shard, by the name of its stage.
#[derive(Clone, Default)]
pub(crate) struct Shards(Vec<(String, Workers)>);

impl Shards {
    /// Collects the shards of a declaration. If a shard occurs several times, the first occurrence wins.
    pub(super) fn of(body: &Body) -> Self {
        let mut shards = Self::default();
        mentions(body, &mut |worker, count| {
            let place = Expr::new(count.clone()).map_or_else(|| worker.span(), |count| count.span);
            if shards.workers(worker).is_none() {
                let count = with_whole_fragments(count.clone()).into_iter().collect();
                shards.0.push((worker.to_string(), Workers { count, place }));
            }
        });
        shards
    }

    /// Returns the number of workers if the stage is a shard, its count is a positive literal, and its clause
    /// uses nothing that shards don't support.
    pub(crate) fn valid_workers(&self, stage: &Ident, clause: Option<&StageClause>) -> Option<&Workers> {
        let workers = self.workers(stage)?;
        let has_some = workers.number().is_some_and(|count| count > 0);
        (has_some && clause.is_none_or(|clause| faults(clause, workers).is_empty())).then_some(workers)
    }

    /// Returns the workers of this stage if it is a shard.
    pub(crate) fn workers(&self, stage: &Ident) -> Option<&Workers> {
        self.0.iter().find(|(name, _)| stage == name).map(|(_, workers)| workers)
    }
}

fn mentions(body: &Body, see: &mut dyn FnMut(&Ident, &TokenStream)) {
    for chain in &body.chains {
        chain.visit(&mut |step| {
            let Step::Fused(units) = step else { return };
            for unit in units {
                if let Unit::Shard { worker, count } = unit {
                    see(worker, count);
                }
            }
        });
    }
}

/// Returns the read accesses that a shard's key implies: its fields, or the whole event for a key function.
/// These are added to the accesses in the stage's argument list.
pub(super) fn accesses(shards: &Shards, clause: &StageClause) -> Vec<(Access, Span)> {
    // If the workers write the key, `check` reports that. Omit the access here, so that the topology doesn't
    // report the same conflict again.
    let is_valid = shards.workers(&clause.name).is_some() && clash(clause).is_none();
    match clause.options.shard.as_ref().filter(|_| is_valid) {
        Some(ShardKey::Event(key)) => vec![(Access::read(Target::Event), key.span)],
        Some(ShardKey::Fields(fields)) => fields
            .iter()
            .map(|key| (Access::read(Target::Field(key.name.clone())), key.field.span()))
            .collect(),
        None => vec![],
    }
}

/// Checks all shards, and that no other stage has a key.
pub(super) fn check(body: &Body, shards: &Shards, report: &mut Report) {
    mentions(body, &mut |worker, count| {
        let Some(first) = shards.workers(worker) else { return };
        if first.count.to_string() != TokenStream::from_iter(with_whole_fragments(count.clone())).to_string()
        {
            let text = format!("`{worker}` has {} workers in one place but {count} in another", first.count);
            let help = format!("write `[{worker}; {count}]` once, and `{worker}` everywhere else");
            report.error(worker.span(), text, help);
        }
    });
    for (name, workers) in &shards.0 {
        if workers.number() == Some(0) {
            let text = format!("the shard `{name}` has no workers");
            report.error(workers.place, text, format!("write `[{name}; 1]` or more"));
        }
    }
    for clause in &body.stages {
        let name = &clause.name;
        let Some(workers) = shards.workers(name) else {
            if let Some(key) = clause.options.shard.as_ref().filter(|_| !clause.is_polled()) {
                let text = format!("stage `{name}` has the option `shard` but only one worker");
                report.error(
                    key.span(),
                    text,
                    format!("write `[{name}; 4]` in the chain, or leave `shard` out"),
                );
            }
            continue;
        };
        for (place, text, help) in faults(clause, workers) {
            report.error(place, text, help);
        }
    }
}

/// Finds features that a shard doesn't support. Returns the location, message and help of each error.
fn faults(clause: &StageClause, workers: &Workers) -> Vec<(Location, String, String)> {
    let (name, mut faults) = (&clause.name, vec![]);
    for (access, place) in clause.accesses() {
        if access.target == Target::Batch {
            let text = format!(
                "the workers of `{name}` can't take a whole batch: each handles only some of its events"
            );
            faults.push((place, text, "take single events, `&*` or `&mut *`, or their fields".to_owned()));
        }
    }
    if let Some((place, text, help)) = clash(clause) {
        faults.push((place.into(), text, help));
    }
    if let (Some(core), Some(count)) = (&clause.options.core, workers.number())
        && core.number().is_some()
        && count != 1
    {
        let text = format!("the {count} workers of `{name}` are all pinned to one core");
        let help = "give each worker its own core, for example `core: [2, 3]` for two";
        faults.push((core.span.into(), text, help.to_owned()));
    }
    faults
}

/// Finds a key that the workers write. Returns the location, message and help of the error.
fn clash(clause: &StageClause) -> Option<(Span, String, String)> {
    let (name, key) = (&clause.name, clause.options.shard.as_ref()?);
    let written = |is: &dyn Fn(&Access) -> bool| {
        clause.accesses().map(|(access, _)| access).find(|access| access.writes() && is(access))
    };
    match key {
        ShardKey::Event(key) => written(&|_| true).map(|access| {
            let text = format!(
                "a worker of `{name}` writes `{access}` while the others read the whole event in the \
                 key function"
            );
            let help = "choose a key field that the workers don't write: `shard: &field`";
            (key.span, text, help.to_owned())
        }),
        ShardKey::Fields(fields) => {
            fields.iter().find_map(|KeyField { name: field, field: token, .. }| {
                let hits = |access: &Access| {
                    access.target.is_whole() || access.target == Target::Field(field.clone())
                };
                written(&hits).map(|access| {
                    let text = format!(
                        "a worker of `{name}` writes `{access}` while the others read the key `{field}`"
                    );
                    let help = if access.target.is_whole() {
                        format!("list only the fields that the workers write: `{name}(&mut field)`")
                    } else {
                        format!(
                            "choose a key that `{name}` doesn't write, or leave `shard` out: the workers \
                         then take turns"
                        )
                    };
                    (token.span(), text, help)
                })
            })
        }
    }
}

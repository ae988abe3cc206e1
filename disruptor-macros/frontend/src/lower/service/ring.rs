//! Plans the ring of a service: the stages with handlers, the collector of the replies, and `clear`.

use disruptor_syntax::service::{Service, ServiceRing, is_log_stage};
use disruptor_syntax::{Body, Report, clauses, field_name};
use disruptor_topology::{Access, Graph, Plan, StageId, Target};
use proc_macro2::{Ident, Span};

use crate::lower::{Lowered, fusion, indices, threads};

/// Plans the ring for a declaration without errors. The arguments `declared` and `plan` still include
/// `journal` and `replicate`, but the result doesn't.
pub(super) fn plan(
    body: &Body,
    service: &Service,
    declared: &Lowered,
    plan: &Plan,
    report: &mut Report,
) -> Option<ServiceRing> {
    let mut ring = without_log(body, declared, plan);
    let of_handlers = checked(&ring, report)?;
    fusion::check(body, &ring, &of_handlers, report);
    let mut threads = threads::of(body, &ring, &of_handlers, report);
    let is_replayed = |id: &StageId| service.stage(&ring.stages[id.index()]).effect.is_none();
    let replayed: Vec<_> = ring.graph.stages().filter(is_replayed).collect();
    let reply = Target::Field(field_name(&service.reply.as_ref()?.0));
    let mut name = "reply".to_owned();
    while ring.graph.stage_named(&name).is_some() {
        name.push('_');
    }
    let name = Ident::new(&name, Span::call_site());
    let mut added = vec![add(&mut ring, &name, &replayed, Access::read(reply))];
    if let Some((name, _)) = &body.settings.clear {
        let all: Vec<_> = ring.graph.stages().collect();
        added.push(add(&mut ring, name, &all, Access::write(Target::Event)));
    }
    let whole = checked(&ring, report).filter(|_| report.is_empty())?;
    let shared = ring.expansion_plan(&whole, &threads, clauses(body));
    for stage in &added {
        place(*stage, &ring, &whole, &mut threads);
    }
    Some(ServiceRing {
        plan: ring.expansion_plan(&whole, &threads, clauses(body)),
        shared,
        collector: added[0].index(),
        order: indices(of_handlers.order()),
    })
}

/// Checks the ring's graph. The only possible error is that the added stages exceed the limit on the number
/// of stages.
fn checked(ring: &Lowered, report: &mut Report) -> Option<Plan> {
    let plan = disruptor_topology::check(&ring.graph);
    for finding in plan.as_ref().err().into_iter().flatten() {
        report.error(Span::call_site(), &finding.text, &finding.help);
    }
    plan.ok()
}

/// Returns the stages with handlers, in the same order relative to each other.
fn without_log(body: &Body, declared: &Lowered, plan: &Plan) -> Lowered {
    let mut ring = Lowered {
        graph: Graph::new(),
        stages: vec![],
        edges: vec![],
        accesses: vec![],
        fused: vec![],
        input: vec![],
        shards: declared.shards.clone(),
    };
    let mut kept = vec![];
    for (old, name) in declared.graph.stages().zip(declared.names()) {
        if !is_log_stage(name) {
            let new = ring.stage(name);
            ring.graph.place(new);
            ring.accesses(new, clauses(body).get(&name.to_string()));
            kept.push((old, new));
        }
    }
    for (old_from, from) in &kept {
        for (old_to, to) in &kept {
            if plan.reaches(*old_from, *old_to) {
                ring.graph.add_edge(*from, *to);
            }
        }
    }
    let new = |stage: &StageId| kept.iter().find(|(old, _)| old == stage).map(|(_, new)| *new);
    for (first, second, place) in &declared.fused {
        if let (Some(first), Some(second)) = (new(first), new(second)) {
            ring.fused.push((first, second, *place));
        }
    }
    ring
}

fn add(ring: &mut Lowered, name: &Ident, upstreams: &[StageId], access: Access) -> StageId {
    let stage = ring.stage(name);
    ring.graph.place(stage);
    ring.graph.add_access(stage, access);
    for upstream in upstreams {
        ring.graph.add_edge(*upstream, stage);
    }
    stage
}

/// Chooses the thread for the collector or for `clear`. The stage is fused after its last upstream stage,
/// unless it would then have to wait for a stage on another thread. In that case it gets its own thread.
fn place(stage: StageId, ring: &Lowered, plan: &Plan, threads: &mut Vec<Vec<StageId>>) {
    let upstreams = plan.upstreams(stage);
    for thread in threads.iter_mut() {
        let Some(last) = thread.iter().rposition(|id| upstreams.contains(id)) else { continue };
        let is_passed = |id: &StageId| thread.contains(id) || plan.reaches(*id, thread[0]);
        if upstreams.iter().all(is_passed) && ring.shards.workers(&ring.stages[thread[0].index()]).is_none() {
            return thread.insert(last + 1, stage);
        }
    }
    threads.push(vec![stage]);
}

//! Plans the ring of a service: the stages with handlers, the collector of the replies, `clear`, and the
//! barrier `replicate`.

use disruptor_syntax::service::{Service, ServiceRing, is_log_stage};
use disruptor_syntax::{Body, Report, field_name};
use disruptor_topology::{Access, Plan, StageId, Target};
use proc_macro2::{Ident, Span};

use crate::lower::{Lowered, fusion, indices, threads};

/// Plans the ring for a declaration without errors. The arguments `declared` and `plan` still include
/// `journal`, but the result doesn't, because only synced entries enter the ring.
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
    let is_replayed = |id: &StageId| !body.is_effect(&ring.stages[id.index()]);
    let (replayed, effects): (Vec<_>, Vec<_>) = of_handlers.order().iter().copied().partition(is_replayed);
    let early = early_stages(body, declared, plan, &ring, &of_handlers, &replayed, &threads);
    let reply = Target::Field(field_name(&service.reply.as_ref()?.0));
    let mut name = "reply".to_owned();
    while ring.graph.stage_named(&name).is_some() {
        name.push('_');
    }
    let name = Ident::new(&name, Span::call_site());
    let collector = add(&mut ring, &name, &replayed, Access::read(reply));
    let mut added = vec![collector];
    if let Some((name, _)) = &body.settings.clear {
        let all: Vec<_> = ring.graph.stages().collect();
        added.push(add(&mut ring, name, &all, Access::write(Target::Event)));
    }
    let as_declared = checked(&ring, report).filter(|_| report.is_empty())?;
    let mut shared = threads.clone();
    for stage in &added {
        shared.push(vec![*stage]);
        place(*stage, &ring, &as_declared, &mut threads);
    }
    // An operator may skip a call on which a replayed stage or the collector fails. An effect can't be
    // undone, so it waits for all of them.
    for effect in &effects {
        ring.graph.add_edge(collector, *effect);
    }
    let groups = [&replayed[..], &added[..1], &effects[..], &added[1..]];
    let parts = |threads: &[Vec<StageId>], ring: &Lowered, plan: &Plan| -> Vec<_> {
        threads.iter().flat_map(|it| split(it, &groups, body, ring, plan)).collect()
    };
    let whole = checked(&ring, report)?;
    let shared_plan = ring.expansion_plan(&whole, &parts(&shared, &ring, &whole), body);
    let shared_declared_heads = heads(&shared, &ring);

    let replicate = (!early.is_empty()).then(|| {
        let replicate = ring.stage(&Ident::new("replicate", Span::call_site()));
        ring.graph.place(replicate);
        for stage in replayed.iter().filter(|stage| !early.contains(stage)) {
            ring.graph.add_edge(replicate, *stage);
        }
        replicate
    });
    let whole = checked(&ring, report)?;
    let parts = parts(&threads, &ring, &whole);
    threads.extend(replicate.map(|replicate| vec![replicate]));
    Some(ServiceRing {
        plan: ring.expansion_plan(&whole, &parts, body),
        shared: shared_plan,
        collector: collector.index(),
        order: indices(&[&replayed[..], &effects[..]].concat()),
        declared_heads: heads(&threads, &ring),
        shared_declared_heads,
        replicate: replicate.map(StageId::index),
        fusable: fusable(body, &ring, &whole, &parts, &effects),
    })
}

/// Returns the stages that may see an entry before it is committed: the plain stages that don't wait for
/// `replicate`, and neither follow another kind of stage nor share its thread.
fn early_stages(
    body: &Body,
    declared: &Lowered,
    declared_plan: &Plan,
    ring: &Lowered,
    plan: &Plan,
    replayed: &[StageId],
    threads: &[Vec<StageId>],
) -> Vec<StageId> {
    let Some(replicate) = declared.graph.stage_named("replicate") else { return vec![] };
    let waits = |stage: &StageId| {
        let as_declared = declared.graph.stage_named(ring.graph.name(*stage));
        body.state(&ring.stages[stage.index()]).is_some()
            || as_declared.is_none_or(|stage| declared_plan.reaches(replicate, stage))
    };
    let (mut late, mut early): (Vec<_>, Vec<_>) = replayed.iter().copied().partition(waits);
    let shares_thread = |one, other| threads.iter().any(|it| it.contains(&one) && it.contains(&other));
    while let Some(stage) = late.pop() {
        late.extend(early.extract_if(.., |it| plan.reaches(stage, *it) || shares_thread(stage, *it)));
    }
    early
}

/// Returns the first stage of each thread that doesn't wait for an effect, unless the declaration asks for
/// threads: with shards, cores, a wait strategy or a name, or by fusing an effect to another kind of stage.
fn fusable(
    body: &Body,
    ring: &Lowered,
    plan: &Plan,
    threads: &[Vec<StageId>],
    effects: &[StageId],
) -> Vec<usize> {
    let is_late = |stage: &StageId| effects.iter().any(|it| it == stage || plan.reaches(*it, *stage));
    let asks_for_thread = |stage: &StageId| {
        let clause = body.clause_named(ring.graph.name(*stage));
        clause.is_some_and(|clause| threads::leads(&clause.options))
    };
    let fusable: Vec<_> = threads.iter().filter(|thread| !is_late(&thread[0])).collect();
    let settings = &body.settings;
    let has_setting = settings.cores.is_some() || settings.wait.is_some() || settings.threads.is_some();
    let has_shard = ring.stages.iter().any(|name| ring.shards.workers(name).is_some());
    if has_setting
        || has_shard
        || fusable.iter().copied().flatten().any(|it| is_late(it) || asks_for_thread(it))
    {
        return vec![];
    }
    fusable.iter().map(|thread| thread[0].index()).collect()
}

/// Puts the stages of a declared thread in the order of `groups`. Begins a new thread at each stage that
/// would have to wait for another thread, and at a stage whose options apply to its thread.
fn split(
    declared: &[StageId],
    groups: &[&[StageId]],
    body: &Body,
    ring: &Lowered,
    plan: &Plan,
) -> Vec<Vec<StageId>> {
    let head = body.clause_named(ring.graph.name(declared[0]));
    let leader = head.is_some_and(|clause| threads::leads(&clause.options)).then_some(declared[0]);
    let mut threads: Vec<Vec<StageId>> = vec![];
    for group in groups {
        for stage in declared.iter().filter(|stage| group.contains(stage)) {
            match threads.last_mut() {
                Some(thread) if Some(*stage) != leader && can_join(*stage, thread, plan) => {
                    thread.push(*stage)
                }
                _ => threads.push(vec![*stage]),
            }
        }
    }
    threads
}

/// Returns true if the stage can run on this thread. Only the first stage of a thread waits for other
/// threads.
fn can_join(stage: StageId, thread: &[StageId], plan: &Plan) -> bool {
    plan.upstreams(stage).iter().all(|id| thread.contains(id) || plan.reaches(*id, thread[0]))
}

/// Returns, for each stage, the first stage of its thread.
fn heads(threads: &[Vec<StageId>], ring: &Lowered) -> Vec<usize> {
    let mut heads = vec![0; ring.stages.len()];
    for thread in threads {
        for stage in thread {
            heads[stage.index()] = thread[0].index();
        }
    }
    heads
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
    let mut ring = Lowered { shards: declared.shards.clone(), ..Lowered::default() };
    let mut kept = vec![];
    for (old, name) in declared.graph.stages().zip(declared.names()) {
        if !is_log_stage(name) {
            let new = ring.stage(name);
            ring.graph.place(new);
            ring.accesses(new, body.clause(name));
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
        if can_join(stage, thread, plan) && ring.shards.workers(&ring.stages[thread[0].index()]).is_none() {
            return thread.insert(last + 1, stage);
        }
    }
    threads.push(vec![stage]);
}

//! Plans the threads of one stage, both for a pipeline that starts and for one that is already running.

use super::barrier::Upstreams;
use super::erased::{AnyHandler, AnyPolicy, AnyWait};
use super::memory::Dynamic;
use super::pool::Worker;
use super::registry::Joined;
use super::stage::{Role, Stage};
use crate::memory::Memory;
use crate::publication::Publication;
use crate::stage::launch::Launch;
use crate::stage::{Apply, Bound, Slot, Stop};

/// Plans the threads of a stage. Returns the slots that will contain its handlers.
pub(super) fn launch<E: Send + Sync + 'static, P: Publication + 'static>(
    plan: &mut Launch<'static, Dynamic<E, P>, ()>,
    stage: Stage<E>,
    joined: &Joined,
    wait: &AnyWait,
) -> Vec<Slot<AnyHandler>> {
    let Stage { role, wait: own, on_error, batch, cores, thread, .. } = stage;
    let wait = own.map_or_else(|| wait.clone(), |own| own.in_pipeline(plan.memory().wakes()));
    let on_error = on_error.unwrap_or_else(|| AnyPolicy::new(Stop));
    let thread = |worker: Option<usize>| match (&thread, worker) {
        (Some(name), Some(worker)) => Some(format!("{name}[{worker}]")),
        (name, _) => name.clone(),
    };
    let options = |at: usize, name| ThreadOptions { batch, core: cores.get(at).copied(), name };
    match role {
        Role::One(handler) => {
            // SAFETY: the registry gives each word to one stage only, with the words that the stage waits
            // for.
            let slot =
                unsafe { plan_thread(plan, handler, joined, 0, (wait, on_error), options(0, thread(None))) };
            vec![slot]
        }
        Role::Pool(workers, share) => {
            let count = workers.len();
            let start = |(at, handler)| {
                let (waits, options) = ((wait.clone(), on_error.clone()), options(at, thread(Some(at))));
                // SAFETY: as above. The registry rejects pools that both write to events and assign them by
                // key.
                unsafe {
                    let worker = Worker::new(handler, share.clone(), at, count);
                    plan_thread(plan, worker, joined, at, waits, options)
                }
            };
            workers.into_iter().enumerate().map(start).collect()
        }
        Role::Poller(_) => unreachable!("a poller has no thread"),
    }
}

/// The options of one thread.
struct ThreadOptions {
    batch: Option<usize>,
    core: Option<usize>,
    name: Option<String>,
}

/// Plans one thread of a stage.
///
/// # Safety
/// No other thread may use this thread's progress word. Once the upstream stages in `joined` have passed an
/// event, it must be safe for this stage to access that event.
unsafe fn plan_thread<E, P, A>(
    plan: &mut Launch<'static, Dynamic<E, P>, ()>,
    apply: A,
    joined: &Joined,
    at: usize,
    (wait, on_error): (AnyWait, AnyPolicy),
    ThreadOptions { batch, core, name }: ThreadOptions,
) -> Slot<AnyHandler>
where
    E: Send + Sync + 'static,
    P: Publication + 'static,
    A: Apply<E> + Bound<HandlerSlot: crate::stage::HandlerSlot<Back = AnyHandler>> + 'static,
{
    let word = joined.words[at];
    let mut stage = crate::stage::Stage::new(apply).wait(wait).on_error(on_error);
    if let Some(batch) = batch {
        stage = stage.batch(batch);
    }
    if let Some(core) = core {
        stage = stage.core(core);
    }
    if let Some(name) = name {
        stage = stage.name(name);
    }
    let upstreams = Upstreams::new(word, &joined.upstreams);
    // SAFETY: the caller upholds the same contract.
    unsafe { plan.stage::<_, AnyWait, _, _, _, _>(stage, word, upstreams, ()) }
}

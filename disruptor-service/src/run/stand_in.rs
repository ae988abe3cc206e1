//! Answers queries while a stuck effect keeps the leader's recovery from ending. That happens only with stages in
//! other processes, which allow no [side run](crate::side_run).
//!
//! The effect fills the ring, so the stages may lack calls that were answered before the restart. A thread
//! then replays the whole rest of the log without effects, and queries read its states until the run is live.
//! The log doesn't grow before then.

use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::{Start, Stream};

use crate::decisions::Decisions;
use crate::declaration::Declaration;
use crate::entry::Entry;
use crate::failure::Failure;
use crate::limits::Limits;
use crate::machine::Machine;
use crate::ports::Ports;
use crate::shared::{RunHandle, Shared};
use crate::source::Source;
use crate::startup::{judge, survey};
use crate::sync::lock;

/// How often the stand-in checks whether it is still needed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The stand-in's thread. It gives up at a failure, which the recovery will report when it gets there.
pub(super) fn run<D: Declaration>(shared: &Shared<D>, handle: &RunHandle, log: Stream) {
    let is_needed = || !handle.ports.is_live.get() && !handle.ports.is_stopping.get();
    let Ok(Some(ports)) = replay(shared, &log, &is_needed) else { return };
    // Nobody joins this thread, so it must not keep the log open.
    drop(log);
    *lock(&handle.stand_in) = Some(Arc::clone(&ports));
    shared.gate.changed.notify(usize::MAX);
    shared.update(|_| ());
    // Each request holds a reference until its query is queued.
    loop {
        if !is_needed() {
            lock(&handle.stand_in).take();
        }
        let is_last = Arc::strong_count(&ports) == 1;
        ports.workers.iter().for_each(|port| port.desk.serve());
        if is_last {
            return;
        }
        ports.queries.wait(POLL_INTERVAL);
    }
}

/// Returns ports with the states at the end of the log.
fn replay<D: Declaration>(
    shared: &Shared<D>,
    log: &Stream,
    is_needed: &dyn Fn() -> bool,
) -> Result<Option<Arc<Ports>>, Failure> {
    let (decisions, recipe) = (Decisions::load(log)?, lock(&shared.recipe));
    let build = (&*recipe, &shared.config);
    let plan = judge(D::STAGES, &shared.config, survey(log, build, &decisions, None)?, true)?;
    let mut machine = Machine::new(build, plan, decisions, Limits::NONE)?;
    drop(recipe);
    let mut entries = log.consumer(Start::At(machine.next()));
    while let Some(event) = entries.try_next().map_err(Failure::storage)? {
        let Some(entry) = Entry::decode(&event).filter(|_| is_needed()) else { return Ok(None) };
        machine.apply((event.sequence, event.time_nanos()), entry)?;
    }
    Ok((machine.next() >= log.sequences()?.end).then(|| machine.into_ports()))
}

//! Moves the saved states of a shard to other workers. No call runs again, so the ids and random numbers that
//! handlers have already drawn stay as they are.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use super::builder::Builder;
use crate::base::declaration::{Declaration, Keeps};
use crate::base::sync::catch_panic;
use crate::config::Reshard;
use crate::expansion::{ShardKey, worker_of};
use crate::handler::state::State;
use crate::snapshot::{WorkerState, load_state, save_state};
use crate::stored::timers::Timers;

/// The new workers of a shard, while [`Builder::reshard`] moves the state of one old worker to them.
pub struct Workers<S> {
    new_workers: Vec<NewWorker<S>>,
    /// The old worker's timers that haven't been moved.
    unmoved_timers: Timers,
    /// A timer that was moved to a worker which already had a timer with its id.
    colliding_timer: Option<u64>,
}

#[derive(Clone)]
struct NewWorker<S> {
    state: S,
    timers: Timers,
}

impl<S: State> NewWorker<S> {
    /// Encodes the worker as a snapshot stores it.
    fn encode(self, id_counter: u64) -> Result<Vec<u8>, String> {
        let state = save_state(&self.state)?;
        Ok(WorkerState { id_counter, timers: self.timers, state: &state }.encode())
    }
}

impl<S> Workers<S> {
    /// Returns the state of the worker that gets the calls with this key. It begins as the initial state.
    pub fn of(&mut self, key: &impl ShardKey) -> &mut S {
        let worker = worker_of(key, self.new_workers.len());
        &mut self.new_workers[worker].state
    }

    /// Returns the ids of the old worker's timers that you haven't moved yet. Every timer must be moved.
    #[must_use]
    pub fn timers(&self) -> Vec<u64> {
        self.unmoved_timers.ids()
    }

    /// Moves the old worker's timer with this id, if it has one, to the worker of this key.
    pub fn move_timer(&mut self, id: u64, key: &impl ShardKey) {
        let worker = worker_of(key, self.new_workers.len());
        let new_timers = &mut self.new_workers[worker].timers;
        let both_have_timer = self.unmoved_timers.due(id).is_some() && new_timers.due(id).is_some();
        if both_have_timer {
            // `move_old_worker` fails with this id, after the user's `divide` function has returned.
            self.colliding_timer = Some(id);
        }
        self.unmoved_timers.copy_to(id, new_timers);
        self.unmoved_timers.cancel(id);
    }

    /// Gives every new worker the old worker's timer with this id. Use this for a timer that each worker has,
    /// such as a periodic sweep. If several old workers share the timer, the earliest due time applies.
    pub fn share_timer(&mut self, id: u64) {
        for worker in &mut self.new_workers {
            self.unmoved_timers.copy_to(id, &mut worker.timers);
        }
        self.unmoved_timers.cancel(id);
    }
}

impl<S> fmt::Debug for Workers<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Workers").field("workers", &self.new_workers.len()).finish_non_exhaustive()
    }
}

impl<D: Declaration> Builder<D> {
    /// Lets the stage that keeps an `S` change its shard key or its number of workers. The old build must
    /// have stopped gracefully.
    ///
    /// `divide` is called once for each old worker, with that worker's state. It must move each part of the
    /// state, and each timer, to the new worker that owns its key. The ids that `next_id` returns afterwards
    /// are above all earlier ids.
    ///
    /// This setting has no effect unless the key or the number of workers has changed.
    pub fn reshard<S: State, const STAGE: usize>(
        mut self,
        divide: impl Fn(S, &mut Workers<S>) + Send + Sync + 'static,
    ) -> Self
    where
        D: Keeps<S, STAGE>,
    {
        // The config needs one function type for all stages, so the stage's initial state is a `dyn Any`.
        let erased = move |initial: &dyn Any, saved: &[Vec<u8>]| {
            let initial = initial.downcast_ref().expect("the declaration names this type");
            divide_saved_states(initial, saved, D::STAGES[STAGE].workers, &divide)
        };
        let reshard = Reshard(Arc::new(erased));
        self.config.reshards.push((D::STAGES[STAGE].name, reshard));
        self
    }
}

/// Divides the old workers' saved states among the new workers. Returns each new worker's state, encoded like
/// those in `saved`.
fn divide_saved_states<S: State>(
    initial: &S,
    saved: &[Vec<u8>],
    new_worker_count: usize,
    divide: &dyn Fn(S, &mut Workers<S>),
) -> Result<Vec<Vec<u8>>, String> {
    let new_workers = vec![NewWorker { state: initial.clone(), timers: Timers::default() }; new_worker_count];
    let mut workers = Workers { new_workers, unmoved_timers: Timers::default(), colliding_timer: None };
    let mut highest_counter = 0;
    for bytes in saved {
        let old = WorkerState::decode(bytes)?;
        highest_counter = highest_counter.max(old.id_counter);
        move_old_worker(old, initial, &mut workers, divide)?;
    }
    // All new workers get the same counter, which is high enough that no id is issued twice.

    // The workers' ids interleave: the first of three workers issues 1, 4, 7 and so on. So the old ids are at
    // most `highest_id`. New workers that start with the counter `n` issue ids above `n * new_workers`.
    // Take the lowest `n` for which that product reaches `highest_id`.
    let highest_id = highest_counter * saved.len() as u64;
    let new_counter = highest_id.div_ceil(new_worker_count as u64);
    workers.new_workers.into_iter().map(|worker| worker.encode(new_counter)).collect()
}

/// Loads one old worker's state, and lets `divide` move that state and the timers to the new `workers`.
fn move_old_worker<S: State>(
    old: WorkerState<'_>,
    initial: &S,
    workers: &mut Workers<S>,
    divide: &dyn Fn(S, &mut Workers<S>),
) -> Result<(), String> {
    let mut state = initial.clone();
    load_state(&mut state, old.state)?;
    workers.unmoved_timers = old.timers;
    catch_panic(|| divide(state, workers)).map_err(|panic| format!("`reshard` {panic}"))?;
    if let Some(id) = workers.colliding_timer {
        return Err(format!(
            "`reshard` has moved two timers with the id {id} to the same worker: use `share_timer`"
        ));
    }
    if let Some(id) = workers.unmoved_timers.ids().first() {
        return Err(format!("`reshard` has left the timer {id} behind: call `move_timer` for each timer"));
    }
    Ok(())
}

//! One worker's part of a snapshot, and the check that its state reads back.
//!
//! Beside its live state, a worker keeps `initial`, a copy of the state from before it started. Saved states
//! are checked by loading them into a clone of `initial`. The checks' error texts lack a subject, because the
//! caller puts the stage's name in front.

use disruptor_engine::fields::Fields;
use disruptor_journal::BoxError;
use twox_hash::XxHash64;

use crate::base::sync::catch_panic;
use crate::handler::state::State;
use crate::stored::codec;
use crate::stored::timers::Timers;

#[derive(Default)]
pub(crate) struct WorkerState<'a> {
    /// The number of ids that the worker has created.
    pub(crate) id_counter: u64,
    pub(crate) timers: Timers,
    /// What [`State::save`] has written.
    pub(crate) state: &'a [u8],
}

impl<'a> WorkerState<'a> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = self.id_counter.to_le_bytes().to_vec();
        self.timers.encode(&mut bytes);
        bytes.extend_from_slice(self.state);
        bytes
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Result<Self, String> {
        let mut fields = Fields(bytes);
        match (fields.u64(), Timers::decode(&mut fields)) {
            (Some(id_counter), Some(timers)) => Ok(Self { id_counter, timers, state: fields.0 }),
            _ => Err("its timers are incomplete".to_owned()),
        }
    }
}

/// Runs the user's code, and returns its error or its panic as text.
fn run_user_code(call: impl FnOnce() -> Result<(), BoxError>) -> Result<(), String> {
    catch_panic(call)?.map_err(|error| error.to_string())
}

pub(crate) fn load_state(state: &mut impl State, bytes: &[u8]) -> Result<(), String> {
    run_user_code(|| state.load(bytes))
}

/// Saves a state. If this crate's macros have generated its `save`, this also fails for a value that wouldn't
/// read back the same.
pub(crate) fn save_state(state: &impl State) -> Result<Vec<u8>, String> {
    codec::with_read_back(|| save_unchecked(state))
}

/// Like `save_state`, but without the check that the values would read back the same.
pub(crate) fn save_unchecked(state: &impl State) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    run_user_code(|| state.save(&mut bytes)).map(|()| bytes)
}

pub(crate) fn fingerprint(saved: &[u8]) -> u64 {
    XxHash64::oneshot(0, saved)
}

/// Fails if `initial`, a clone of the state from before the worker started, turns out to share data with the
/// live state, as through an `Arc<Mutex<_>>`. A `load` or a replay on a clone of `initial` would then
/// overwrite the live state.
///
/// `initial_fingerprint` was taken before the worker started. `None` skips the check.
pub(crate) fn check_unshared(initial: &impl State, initial_fingerprint: Option<u64>) -> Result<(), String> {
    let Some(expected) = initial_fingerprint else { return Ok(()) };
    // No call is ever handled on `initial`, so only shared data can have changed it.
    if !save_unchecked(initial).is_ok_and(|saved| fingerprint(&saved) == expected) {
        return Err(
            "shares its state with the state's clones, so a snapshot can't freeze it; keep the data \
                    out of `Arc<Mutex<_>>`, or copy it in `clone`"
                .to_owned(),
        );
    }
    Ok(())
}

/// Checks that `saved` loads as the same state, by loading it into a clone of `initial` and saving that clone
/// again. Without this check, retention could remove the log, and leave only unusable snapshots.
pub(crate) fn check_state<S: State>(
    saved: &[u8],
    initial: &S,
    initial_fingerprint: Option<u64>,
) -> Result<(), String> {
    check_unshared(initial, initial_fingerprint)?;
    let is_still_initial = initial_fingerprint == Some(fingerprint(saved));
    if is_still_initial {
        // The live state hasn't changed yet, so `check_unshared` couldn't have noticed shared data. If there
        // is any, a load would overwrite the live state. So skip the load.
        return Ok(());
    }
    let mut loaded = initial.clone();
    let unloadable = |reason: String| format!("can't load the state that it has saved: {reason}");
    load_state(&mut loaded, saved).map_err(unloadable)?;
    let saved_again = save_unchecked(&loaded).map_err(unloadable)?;
    // Loading a `HashMap` can change its order. So the two saves may differ, as long as each byte value
    // occurs equally often in both.
    let saves_the_same = saved_again == saved || byte_counts(&saved_again) == byte_counts(saved);
    if !saves_the_same {
        return Err("saves another state after it has loaded its own; make `load` restore all that `save` \
                    writes"
            .to_owned());
    }
    Ok(())
}

fn byte_counts(bytes: &[u8]) -> [usize; 256] {
    let mut counts = [0_usize; 256];
    for byte in bytes {
        counts[usize::from(*byte)] += 1;
    }
    counts
}

//! What a user's invariant can see. The simulator checks the invariants after each entry of the log.

use std::fmt;
use std::time::SystemTime;

use disruptor_journal::{Decode, Sequence};
use serde::de::DeserializeOwned;

use crate::base::declaration::{Declaration, Keeps};
use crate::base::identity::Caller;
use crate::base::session::{Session, SessionEvent};
use crate::base::sync::time;
use crate::handler::state::State;
use crate::stages::machine::{Machine, Results};

/// A simulated replica just after an entry or a restart.
pub struct View<'a, D: Declaration> {
    pub(super) machine: &'a mut Machine<D>,
    pub(super) call: Option<(&'a D::Input, &'a D::Reply)>,
    pub(super) results: &'a Results,
}

impl<D: Declaration> View<'_, D> {
    /// Returns a clone of the state of the stage that keeps an `S`: `let ledger: Ledger = view.state();`.
    pub fn state<S: State, const STAGE: usize>(&mut self) -> S
    where
        D: Keeps<S, STAGE>,
    {
        const { assert!(D::STAGES[STAGE].workers == 1, "this stage is a shard: use `View::workers`") };
        self.workers().remove(0)
    }

    /// Returns a clone of the state of each worker of a shard.
    pub fn workers<S: State, const STAGE: usize>(&mut self) -> Vec<S>
    where
        D: Keeps<S, STAGE>,
    {
        self.machine.states(STAGE)
    }

    /// Returns the input and the reply, if the entry is a call.
    #[must_use]
    pub fn call(&self) -> Option<(&D::Input, &D::Reply)> {
        self.call
    }

    /// Decodes the entry's outputs.
    ///
    /// # Panics
    /// Panics if an output isn't a `T`. The simulation then reports the invariant as broken.
    #[must_use]
    pub fn outputs<T: Decode + Default>(&self) -> Vec<T> {
        let decode = |payload| {
            let mut value = T::default();
            if let Err(error) = value.decode(payload) {
                panic!("cannot decode an output: {error}");
            }
            value
        };
        // `outputs()` also yields messages.
        let events = self.results.outputs().filter(|(output, _)| output.is_event());
        events.map(|(event, _)| decode(event.payload)).collect()
    }

    /// Decodes the entry's private messages, and returns each with its recipient.
    ///
    /// # Panics
    /// Panics if a message isn't a `T`.
    #[must_use]
    pub fn messages<T: DeserializeOwned>(&self) -> Vec<(Session, T)> {
        let decode = |json| {
            serde_json::from_slice(json).unwrap_or_else(|error| panic!("cannot decode a message: {error}"))
        };
        self.results
            .outputs()
            .filter_map(|(output, _)| Some((output.session()?, decode(output.payload))))
            .collect()
    }

    /// Returns the entry's [caller](crate::Context::caller).
    #[must_use]
    pub fn caller(&self) -> Option<Caller> {
        self.machine.identity().caller
    }

    /// Returns the entry's [session](crate::Context::session).
    #[must_use]
    pub fn session(&self) -> Option<Session> {
        self.machine.identity().session
    }

    /// Returns what the entry does to its session, unless it is a call.
    #[must_use]
    pub fn session_event(&self) -> Option<SessionEvent> {
        self.machine.identity().event
    }

    /// Returns the sequence of the last entry.
    #[must_use]
    pub fn sequence(&self) -> Sequence {
        self.machine.next_sequence() - 1
    }

    /// Returns the virtual time of the last entry.
    #[must_use]
    pub fn time(&self) -> SystemTime {
        time(self.machine.time())
    }
}

impl<D: Declaration> fmt::Debug for View<'_, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").field("sequence", &self.sequence()).finish_non_exhaustive()
    }
}

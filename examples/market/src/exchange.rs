//! Starts the agents.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use disruptor_engine::{AgentOptions, BoxError, Engine, Options, Start, Stream};

use crate::analytics::{Analytics, Figures};
use crate::message::{Market, Symbol};
use crate::risk::Risk;
use crate::storage::Storage;
use crate::trading::{State, Trading};

/// A running exchange.
#[derive(Debug)]
pub struct Exchange {
    /// Runs the agents.
    pub engine: Engine<Market>,
    /// The books and positions.
    pub state: Arc<Mutex<State>>,
    /// The figures of each symbol.
    pub figures: Arc<Mutex<BTreeMap<Symbol, Figures>>>,
}

impl Exchange {
    /// Starts the exchange in this directory, resuming from any state stored there.
    ///
    /// # Errors
    /// Returns an error if its files can't be used.
    pub fn start(directory: &Path) -> Result<Self, BoxError> {
        // Open the storage once here, so that a bad path fails at startup rather than inside the agent.
        drop(Storage::open(directory)?);
        let (state, figures) = (Arc::<Mutex<State>>::default(), Arc::<Mutex<BTreeMap<_, _>>>::default());
        let (own_state, own_figures, files) =
            (Arc::clone(&state), Arc::clone(&figures), directory.to_owned());
        let trading = move || {
            *own_state.lock().expect("no panic while it is locked") = State::default();
            Trading { state: Arc::clone(&own_state) }
        };
        let analytics = move || {
            own_figures.lock().expect("no panic while it is locked").clear();
            Analytics { figures: Arc::clone(&own_figures) }
        };
        let storage = move || Storage::open(&files).expect("it could be opened before");
        let engine =
            Engine::builder()
                .agent(AgentOptions::new("risk", Risk::default))
                .agent(AgentOptions::new("trading", trading).messages_per_snapshot(100_000))
                .agent(AgentOptions::new("analytics", analytics))
                .agent(AgentOptions::new("storage", storage).accepts(|message| {
                    matches!(message, Market::Trade(_) | Market::Bar(_) | Market::Alert(..))
                }))
                // The id window must be large enough to deduplicate the orders that a restarted feed sends
                // again.
                .stream(Options::new().id_window(1_000_000))
                .durable(directory.join("stream"))
                .start()?;
        Ok(Self { engine, state, figures })
    }

    /// Returns the stream of all messages.
    #[must_use]
    pub fn stream(&self) -> &Stream {
        self.engine.stream().expect("the exchange is durable")
    }

    /// Returns the number of the last order, so that a feed can resume there. Searches backwards, because the
    /// agents may have published many messages since.
    ///
    /// # Errors
    /// Returns an error if the stream can't be read.
    pub fn last_order(&self) -> Result<Option<u64>, BoxError> {
        const PART: i64 = 100_000;
        let stream = self.stream();
        let (first, mut end) = (stream.first_sequence()?, stream.committed());
        let mut last = None;
        while last.is_none() && end > first {
            let begin = first.max(end - PART);
            let mut events = stream.consumer(Start::At(begin));
            while let Some(event) = events.try_next()?.filter(|event| event.sequence < end) {
                if let Ok(Market::Order(order)) = event.decode_payload() {
                    last = last.max(Some(order.id));
                }
            }
            end = begin;
        }
        Ok(last)
    }
}

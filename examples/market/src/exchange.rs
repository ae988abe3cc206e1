//! Starts and stops the order path (the service that journals, checks and matches orders) and the agents.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::{AgentOptions, BoxError, Engine, Options, Stream};
use disruptor_service::Replay;

use crate::analytics::{Analytics, Figures};
use crate::matching::Matching;
use crate::message::{Command, Market, Symbol};
use crate::migration::Opening;
use crate::service::{Gate, Orders, OrdersService, on_session};
use crate::storage::Storage;

/// How long a call or a stop may take.
const TIMEOUT: Duration = Duration::from_secs(600);
/// A call has up to 64 commands, so a recovery replays at most 16 million commands.
const CALLS_PER_SNAPSHOT: u64 = 250_000;
/// How many calls, and how many outputs, may wait for the disk.
const RING_SLOTS: usize = 1 << 14;
/// How long sessions outlast a crash. It is short, because their orders can trade, and no client can return
/// to its session.
const SESSION_GRACE: Duration = Duration::from_secs(2);

/// A running exchange.
#[derive(Debug)]
pub struct Exchange {
    /// The order path.
    pub orders: OrdersService,
    /// Runs the agents, on the outputs of the order path.
    pub engine: Engine<Market>,
    /// The figures of each symbol.
    pub figures: Arc<Mutex<BTreeMap<Symbol, Figures>>>,
}

/// Starts only the order path. `matching` is the state before the first command of the log.
///
/// # Errors
/// Returns an error if the directory can't be used, or if the recovery fails.
pub fn start_orders(directory: &Path, matching: Matching) -> Result<OrdersService, BoxError> {
    let service = Orders { matching }.service().timeout(TIMEOUT).snapshot_every(CALLS_PER_SNAPSHOT);
    let service = service.sessions(SESSION_GRACE).on_session(on_session);
    let stream = Options::new().ring(RING_SLOTS);
    Ok(service.log(stream.clone()).outputs(stream).start(directory)?)
}

/// Returns a tool that replays the order path's log through this build.
///
/// # Errors
/// Returns an error if the directory has no exchange, or can't be read.
pub fn replay(directory: &Path) -> Result<Replay<Orders<()>>, BoxError> {
    let orders = directory.join("orders");
    if !orders.is_dir() {
        return Err(
            format!("{} has no log of orders: start the exchange there first", directory.display()).into()
        );
    }
    let Opening { matching, .. } = Opening::of(directory, &orders)?;
    Ok(Orders { matching }.service().on_session(on_session).replay(orders))
}

impl Exchange {
    /// Starts the exchange in this directory, resuming from any state stored there.
    ///
    /// # Errors
    /// Returns an error if its files can't be used.
    pub fn start(directory: &Path) -> Result<Self, BoxError> {
        let orders = directory.join("orders");
        let Opening { matching, figures: opening_figures, first_row, .. } = Opening::of(directory, &orders)?;
        let has_twaps = !matching.twaps.is_empty();
        let orders = start_orders(&orders, matching)?;
        if has_twaps {
            Gate::new(orders.clone()).call(&Command::Resume)?;
        }
        // Open the storage once here, so that a bad path fails at startup rather than inside the agent.
        drop(Storage::open(directory, first_row)?);
        let figures = Arc::<Mutex<BTreeMap<_, _>>>::default();
        let (own_figures, files) = (Arc::clone(&figures), directory.to_owned());
        let analytics = move || {
            own_figures.lock().expect("no panic while it is locked").clone_from(&opening_figures);
            Analytics { figures: Arc::clone(&own_figures) }
        };
        let storage = move || Storage::open(&files, first_row).expect("it could be opened before");
        let engine = Engine::builder()
            .agent(AgentOptions::new("analytics", analytics))
            .agent(AgentOptions::new("storage", storage))
            .on(orders.outputs().ok_or("the order path has stopped")?)
            .start()?;
        Ok(Self { orders, engine, figures })
    }

    /// Returns a new gate to the order path.
    #[must_use]
    pub fn gate(&self) -> Gate {
        Gate::new(self.orders.clone())
    }

    /// Returns the stream of trades, bars, alerts and reports.
    #[must_use]
    pub fn outputs(&self) -> &Stream {
        self.engine.stream().expect("the engine is durable")
    }

    /// Returns a copy of the books and positions.
    ///
    /// # Errors
    /// Returns an error if the order path has stopped.
    pub fn matching(&self) -> Result<Matching, BoxError> {
        Ok(self.orders.query(Matching::clone)?.value)
    }

    /// Stops the order path, and then stops the agents once they have stored all outputs.
    ///
    /// # Errors
    /// Returns an error if the order path has failed or an agent has halted.
    pub fn stop(&mut self) -> Result<(), BoxError> {
        self.orders.stop()?;
        while !self.engine.is_idle() {
            if let Some(reason) = self.engine.agents().into_iter().find_map(|agent| agent.halted) {
                return Err(reason.into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(self.engine.stop(TIMEOUT)?)
    }
}

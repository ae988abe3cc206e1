//! The agent that computes bars, average prices and volatility as trades happen.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use disruptor_engine::{Agent, BoxError, Context};
use serde::{Deserialize, Serialize};

use crate::message::{Bar, Market, Symbol, Trade};

const MINUTE: u64 = 60_000;

/// The figures of a symbol.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Figures {
    /// The number of trades.
    pub trades: u64,
    /// How much was traded.
    pub volume: u64,
    /// The sum of price times quantity.
    pub value: u128,
    /// The present minute.
    pub bar: Bar,
    /// The mean of the logarithmic returns between trades, and the sum of their squared deviations from the
    /// mean.
    returns: (f64, f64),
}

impl Figures {
    /// Returns the average price, weighted by quantity.
    #[must_use]
    pub fn vwap(&self) -> f64 {
        self.value as f64 / self.volume.max(1) as f64
    }

    /// Returns the standard deviation of the logarithmic returns between trades.
    #[must_use]
    pub fn volatility(&self) -> f64 {
        (self.returns.1 / self.trades.saturating_sub(2).max(1) as f64).sqrt()
    }

    /// Adds a trade. Returns the last minute's bar if a new minute has begun.
    pub fn add(&mut self, trade: &Trade) -> Option<Bar> {
        let last = self.bar.prices[3];
        if self.trades > 0 {
            // Welford's method: one pass, and no difference of large sums.
            let (mean, squares) = &mut self.returns;
            let log = (trade.price as f64 / last as f64).ln();
            let distance = log - *mean;
            *mean += distance / self.trades as f64;
            *squares += distance * (log - *mean);
        }
        self.trades += 1;
        // Use saturating arithmetic, because trades from other venues aren't checked against our limits on
        // price and quantity.
        self.volume = self.volume.saturating_add(trade.quantity);
        self.value = self.value.saturating_add(u128::from(trade.price) * u128::from(trade.quantity));
        let time = trade.time - trade.time % MINUTE;
        let mut finished = None;
        if self.bar.time != time || self.bar.volume == 0 {
            let new = Bar { symbol: trade.symbol, time, prices: [trade.price; 4], volume: 0 };
            finished = Some(std::mem::replace(&mut self.bar, new)).filter(|bar| bar.volume > 0);
        }
        let [_, high, low, close] = &mut self.bar.prices;
        (*high, *low, *close) = (trade.price.max(*high), trade.price.min(*low), trade.price);
        self.bar.volume = self.bar.volume.saturating_add(trade.quantity);
        finished
    }
}

/// Computes the statistics of all symbols.
#[derive(Debug, Default)]
pub struct Analytics {
    /// Shared with the code that displays it.
    pub figures: Arc<Mutex<BTreeMap<Symbol, Figures>>>,
}

impl Agent<Market> for Analytics {
    fn handle(&mut self, message: &Market, context: &mut Context<'_, Market>) -> Result<(), BoxError> {
        let Market::Trade(trade) = message else { return Ok(()) };
        let mut figures = self.figures.lock().map_err(|_| "another thread has panicked")?;
        if let Some(bar) = figures.entry(trade.symbol).or_default().add(trade) {
            context.publish(Market::Bar(bar))?;
        }
        Ok(())
    }

    fn save(&self) -> Option<Vec<u8>> {
        serde_json::to_vec(&*self.figures.lock().ok()?).ok()
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BoxError> {
        *self.figures.lock().map_err(|_| "another thread has panicked")? = serde_json::from_slice(state)?;
        Ok(())
    }
}

/// Serves queries until the process exits: `GET /` lists all symbols, and `GET /ACME` returns one.
pub fn serve(server: &tiny_http::Server, figures: &Mutex<BTreeMap<Symbol, Figures>>) {
    for request in server.incoming_requests() {
        let describe = |figures: &Figures| {
            serde_json::json!({
                "trades": figures.trades, "volume": figures.volume, "vwap": figures.vwap() / 100.0,
                "volatility": figures.volatility(), "last": figures.bar.prices[3] as f64 / 100.0,
            })
        };
        let (status, answer) = {
            let Ok(figures) = figures.lock() else { return };
            match request.url().trim_start_matches('/') {
                "" => {
                    let all: BTreeMap<String, _> =
                        figures.iter().map(|(symbol, own)| (symbol.to_string(), describe(own))).collect();
                    (200, serde_json::json!(all))
                }
                name => match name.parse().ok().and_then(|symbol: Symbol| figures.get(&symbol)) {
                    Some(own) => (200, describe(own)),
                    None => (404, serde_json::json!({"error": "nothing was traded under this name"})),
                },
            }
        };
        // Ignore the error, because the client may have disconnected.
        let _ =
            request.respond(tiny_http::Response::from_string(answer.to_string()).with_status_code(status));
    }
}

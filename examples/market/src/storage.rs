//! The agent that writes trades and bars to SQLite, and trades to compressed files.

use std::cell::RefCell;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use disruptor_engine::{Agent, BoxError, Context};
use flate2::Compression;
use flate2::write::GzEncoder;
use rusqlite::{Connection, params};

use crate::message::{Bar, Market, Trade};

/// Writes in batches: the engine calls `save` regularly, and resumes from the last save after a crash.
pub struct Storage {
    connection: Connection,
    history: PathBuf,
    /// Added to each sequence, so that new rows follow the rows of a migrated exchange.
    first_row: i64,
    // A `RefCell`, because the engine calls `save` with `&self`.
    waiting: RefCell<Waiting>,
}

/// The messages that haven't been written yet, with their sequences.
#[derive(Default)]
struct Waiting {
    trades: Vec<(i64, Trade)>,
    bars: Vec<(i64, Bar)>,
    alerts: Vec<(i64, u32, String)>,
}

impl Storage {
    /// Opens the files in this directory, or creates them.
    ///
    /// # Errors
    /// Returns an error if that fails.
    pub fn open(directory: &Path, first_row: i64) -> Result<Self, BoxError> {
        let history = directory.join("history");
        std::fs::create_dir_all(&history)?;
        let connection = Connection::open(directory.join("market.sqlite"))?;
        connection.pragma_update(None, "journal_mode", "WAL")?;
        // A message that is redelivered after a crash replaces its row.
        connection.execute_batch(
            "CREATE TABLE IF NOT EXISTS trades (sequence INTEGER PRIMARY KEY, symbol TEXT, price INTEGER,
                 quantity INTEGER, buyer INTEGER, seller INTEGER, time INTEGER);
             CREATE TABLE IF NOT EXISTS bars (sequence INTEGER PRIMARY KEY, symbol TEXT, time INTEGER,
                 open INTEGER, high INTEGER, low INTEGER, close INTEGER, volume INTEGER);
             CREATE TABLE IF NOT EXISTS alerts (sequence INTEGER PRIMARY KEY, account INTEGER, reason TEXT);",
        )?;
        Ok(Self { connection, history, first_row, waiting: RefCell::default() })
    }

    /// Buffers a message, if it is a trade, a bar or an alert.
    pub fn add(&mut self, sequence: i64, message: &Market) {
        let (waiting, row) = (self.waiting.get_mut(), self.first_row + sequence);
        match message {
            Market::Trade(trade) => waiting.trades.push((row, trade.clone())),
            Market::Bar(bar) => waiting.bars.push((row, bar.clone())),
            Market::Alert(account, reason) => waiting.alerts.push((row, *account, reason.clone())),
            Market::Nothing | Market::Report(_) => {}
        }
    }

    /// Writes the buffered messages.
    ///
    /// # Errors
    /// Returns an error if the database or a file can't be written.
    pub fn write(&self) -> Result<(), BoxError> {
        let mut waiting = self.waiting.borrow_mut();
        let transaction = self.connection.unchecked_transaction()?;
        {
            let mut insert =
                transaction.prepare_cached("INSERT OR REPLACE INTO trades VALUES (?, ?, ?, ?, ?, ?, ?)")?;
            for (sequence, trade) in &waiting.trades {
                let Trade { symbol, price, quantity, buyer, seller, time } = trade;
                insert.execute(params![
                    sequence,
                    symbol.to_string(),
                    *price as i64,
                    *quantity as i64,
                    buyer,
                    seller,
                    *time as i64
                ])?;
            }
            let mut insert =
                transaction.prepare_cached("INSERT OR REPLACE INTO bars VALUES (?, ?, ?, ?, ?, ?, ?, ?)")?;
            for (sequence, Bar { symbol, time, prices, volume }) in &waiting.bars {
                let [open, high, low, close] = prices.map(|price| price as i64);
                insert.execute(params![
                    sequence,
                    symbol.to_string(),
                    *time as i64,
                    open,
                    high,
                    low,
                    close,
                    *volume as i64
                ])?;
            }
            for alert in &waiting.alerts {
                let (sequence, account, reason) = alert;
                let insert = "INSERT OR REPLACE INTO alerts VALUES (?, ?, ?)";
                transaction.execute(insert, params![sequence, account, reason])?;
            }
        }
        transaction.commit()?;
        self.write_history(&waiting.trades)?;
        *waiting = Waiting::default();
        Ok(())
    }

    /// Writes a file with one line per trade. The file is named after its first trade, so a rewrite after a
    /// crash uses the same name.
    fn write_history(&self, trades: &[(i64, Trade)]) -> Result<(), BoxError> {
        let Some((first, _)) = trades.first() else { return Ok(()) };
        let path = self.history.join(format!("trades-{first:012}.ndjson.gz"));
        let unfinished = path.with_extension("unfinished");
        // Buffer the writes, because calling the gzip encoder for each fragment of a line is slow.
        let mut file = BufWriter::new(GzEncoder::new(File::create(&unfinished)?, Compression::fast()));
        for (_, trade) in trades {
            serde_json::to_writer(&mut file, trade)?;
            file.write_all(b"\n")?;
        }
        file.into_inner()?.finish()?.sync_all()?;
        std::fs::rename(unfinished, path)?;
        // Sync the directory. The engine stores the agent's position next, and won't redeliver these trades
        // after a power failure.
        Ok(File::open(&self.history)?.sync_all()?)
    }
}

impl Agent<Market> for Storage {
    fn handle(&mut self, message: &Market, context: &mut Context<'_, Market>) -> Result<(), BoxError> {
        self.add(context.sequence(), message);
        Ok(())
    }

    fn save(&self) -> Option<Vec<u8>> {
        // After a panic, the engine restarts the agent and redelivers the unwritten messages.
        self.write().expect("trades can be written");
        Some(Vec::new())
    }

    fn load(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

//! A small exchange: four agents and a gateway on one durable stream.
//!
//! | agent | file | does |
//! |---|---|---|
//! | ingestion | `ingestion/` | takes orders from FIX, WebSocket and CSV |
//! | risk | `risk.rs` | accepts or refuses them |
//! | trading | `trading.rs`, `book.rs` | matches them, and spreads large ones over time |
//! | analytics | `analytics.rs` | computes bars, VWAP and volatility |
//! | storage | `storage.rs` | writes trades and bars to SQLite and to compressed files |
//!
//! `docs/library/exchange.md` walks through it.

pub mod analytics;
pub mod book;
pub mod exchange;
pub mod feed;
pub mod ingestion;
pub mod message;
pub mod risk;
pub mod storage;
pub mod trading;

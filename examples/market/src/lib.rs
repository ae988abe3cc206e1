//! A small exchange: a declared service that matches orders, and two agents that read its outputs.
//!
//! | part | file | job |
//! |---|---|---|
//! | ingestion | `ingestion/` | receives commands over FIX and WebSocket, and from CSV files |
//! | order path | `service.rs` | journals, decodes, checks and executes the commands, and replies |
//! | | `risk.rs`, `matching.rs`, `book.rs` | the limits, and the state machine with its parts |
//! | | `tickets.rs`, `owners.rs` | which FIX client or session owns an order |
//! | analytics | `analytics.rs` | computes bars, VWAP and volatility |
//! | storage | `storage.rs` | writes trades and bars to SQLite and to compressed files |
//!
//! `README.md` walks through the code.

pub mod analytics;
pub mod book;
pub mod exchange;
pub mod feed;
pub mod ingestion;
pub mod matching;
pub mod message;
pub mod migration;
mod owners;
pub mod risk;
pub mod service;
pub mod storage;
mod tickets;
pub mod totals;

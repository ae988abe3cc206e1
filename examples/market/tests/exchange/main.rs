//! The order book, the FIX gateway, the migration, sessions, and the program as users run it.

mod book;
mod common;
mod fix;
mod fuzz;
mod migration;
mod owners;
mod program;
mod quickfix;
mod session;

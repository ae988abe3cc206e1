//! The order book, the FIX gateway, the migration, and the program as users run it.

mod book;
mod common;
mod fix;
mod fuzz;
mod migration;
mod program;
mod quickfix;
mod session;

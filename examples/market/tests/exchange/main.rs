//! The order book, and the program as users run it.

mod book;
mod program;

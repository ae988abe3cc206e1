//! The routes of one server, as clients call them.

#[path = "../client/mod.rs"]
mod client;

mod agents;
mod codes;
mod http;
mod observe;
mod page;
mod runtime;

//! The routes of one server, as clients call them.

#[path = "../client/mod.rs"]
mod client;
#[path = "../stages/target.rs"]
mod target;

mod agents;
mod browsers;
mod cluster;
mod codes;
mod crashes;
mod damage;
mod directory;
mod editing;
mod followers;
mod full_disk;
mod greedy;
mod groups;
mod http;
mod idempotency;
mod idle;
mod killed_service;
mod letters;
mod memory;
mod observe;
#[cfg(target_os = "linux")]
mod overload;
mod page;
mod paths;
mod placement;
mod requests;
mod runtime;
mod scopes;
mod services;
mod signals;
mod sourcing;
mod stock_clients;
mod tickets;
mod webhooks;

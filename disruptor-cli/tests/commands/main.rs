//! The commands, as users run them.

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/counter.rs"]
mod counter;

mod accounting;
mod api;
mod backup;
mod badbatch;
mod check;
mod edits;
mod groups;
mod ids;
mod killed;
mod local;
mod manage;
mod names;
mod peers;
mod program;
mod rings;
mod rotation;
mod services;
mod sourcing;
mod system_limits;
mod systemd;
mod tables;
mod terminal;
mod traces;

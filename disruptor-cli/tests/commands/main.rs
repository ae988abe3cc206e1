//! The commands, as users run them.

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/counter.rs"]
mod counter;
#[path = "../../../disruptor-journal/tests/common/small_disk.rs"]
mod small_disk;

mod accounting;
mod api;
mod backup;
mod badbatch;
mod check;
mod container;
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

//! Runs unmodified programs on virtual hosts: one thread at a time, in virtual time.
//!
//! A seccomp filter stops each thread before every system call that could block, or tell it of the real
//! machine. The seed chooses which thread runs next, and when all threads wait, the clock jumps.
//!
//! | module | job |
//! |---|---|
//! | `tasks` | virtual time, and the choice of what runs next |
//! | `namespaces`, `host` | the isolation of a run, and the root directory of each host |
//! | `process`, `thread`, `clock`, `watchdog` | ptrace |
//! | `calls` | what happens at each system call: see `waits`, `files`, `sockets` and `children` |
//! | `disk`, `durability`, `image` | slow, full and failing disks, and what a power failure leaves |
//! | `network`, `stream` | links and their faults |
//! | `trace` | the hash by which two runs are compared |

mod calls;
mod children;
mod clock;
mod disk;
mod durability;
mod files;
mod host;
mod image;
mod namespaces;
mod network;
mod process;
mod sockets;
pub(crate) mod stream;
pub(crate) mod tasks;
#[cfg(test)]
mod tests;
mod thread;
pub(crate) mod trace;
mod waits;
mod watchdog;

pub(crate) use disk::{DiskState, SMALL_DISK_BYTES};
pub(crate) use host::{Host, Machines, Settings};
pub(crate) use image::Image;
pub(crate) use namespaces::isolate;
pub(crate) use network::{Condition, Effect};
pub(crate) use process::{Exit, Process};

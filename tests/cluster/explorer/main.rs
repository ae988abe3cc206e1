//! Explores what operators and faults can do to a cluster: see `docs/internals/explorer.md`.
//!
//! | module | job |
//! |---|---|
//! | `scenario` | the language of scenarios, how a seed draws one, and how one is shrunk |
//! | `tracer` | runs the unmodified programs deterministically, on virtual hosts |
//! | `cluster` | plays a scenario on those hosts, and checks the cluster's promises |
//! | `command` | the command line, which starts a process for each run |

use std::process::ExitCode;

#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod cluster;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod command;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod scenario;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod tracer;

#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
fn main() -> ExitCode {
    command::main()
}

#[cfg(not(all(target_os = "linux", target_arch = "x86_64")))]
fn main() -> ExitCode {
    eprintln!("explorer: it traces system calls, and knows only those of Linux on x86-64");
    ExitCode::FAILURE
}

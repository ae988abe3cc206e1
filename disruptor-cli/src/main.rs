//! The `disruptor` binary: a server for durable event streams, and the CLI that talks to it.
//!
//! | module | purpose |
//! |---|---|
//! | `arguments` | the options that all commands share |
//! | `badbatch` | translates BadBatch's command line |
//! | `commands` | a module for each command |
//! | `client` | the connection to the server that the options name |
//! | `contexts` | the servers that the user has stored, with their tokens |
//! | `examples` | what the help shows to type |
//! | `failure` | errors with a hint, and the exit codes |
//! | `output` | tables, JSON, YAML and questions |

#![forbid(unsafe_code)]

mod arguments;
mod badbatch;
mod client;
mod commands;
mod contexts;
mod examples;
mod failure;
mod output;

use std::process::ExitCode;

use commands::Arguments;

fn main() -> ExitCode {
    disruptor_server::act_as_init();
    match commands::run(Arguments::read()) {
        Ok(()) => ExitCode::SUCCESS,
        // The reader closed the pipe, as in `disruptor event read orders | head`.
        Err(failure) if failure.is_broken_pipe => ExitCode::SUCCESS,
        Err(failure) => {
            failure.print();
            ExitCode::from(failure.code as u8)
        }
    }
}

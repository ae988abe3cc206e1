//! The command `journal`: inspects and truncates the files of a journal. `disruptor journal` has the same
//! commands.
//!
//! ```text
//! cargo run --release -p disruptor-journal --example journal -- ls DIRECTORY
//! ```
//!
//! Exit codes: 0 for success, 1 if the journal is damaged or something failed, 2 for invalid arguments.

use std::io::{BufWriter, ErrorKind, Write};
use std::process::ExitCode;

use clap::Parser;
use disruptor_journal::command::{Command, Settings};

/// Inspects and truncates the files of a journal.
#[derive(Parser)]
#[command(name = "journal")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

fn main() -> ExitCode {
    let mut out = BufWriter::new(std::io::stdout().lock());
    let result = Arguments::parse().command.run(&Settings::default(), &mut out);
    match result.and_then(|is_whole| out.flush().map(|()| is_whole)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        // The reader has closed the pipe, as in `journal dump … | head`.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("journal: {error}");
            ExitCode::FAILURE
        }
    }
}

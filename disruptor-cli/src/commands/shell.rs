//! `disruptor completions` and `disruptor man`

use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use clap_complete::Shell;

use super::Arguments;
use crate::failure::{CommandError, Result};

/// Print a completion script for a shell
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor completions bash > ~/.local/share/bash-completion/completions/disruptor
  disruptor completions zsh > \"${fpath[1]}/_disruptor\"
  disruptor completions fish > ~/.config/fish/completions/disruptor.fish")]
pub(crate) struct Completions {
    /// The shell [default: from $SHELL]
    shell: Option<Shell>,
}

/// Generate the man pages
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  disruptor man ~/.local/share/man/man1")]
pub(crate) struct Man {
    /// The directory to write the pages to; without it, the main page is printed
    directory: Option<PathBuf>,
}

impl Completions {
    pub(crate) fn run(self) -> Result {
        let unknown = || {
            CommandError::usage("$SHELL doesn't name a supported shell")
                .help("name one: `disruptor completions bash`")
        };
        let shell = self.shell.or_else(Shell::from_env).ok_or_else(unknown)?;
        let mut script = vec![];
        clap_complete::generate(shell, &mut Arguments::with_examples(), "disruptor", &mut script);
        Ok(std::io::stdout().lock().write_all(&script)?)
    }
}

impl Man {
    pub(crate) fn run(self) -> Result {
        let Some(directory) = self.directory else {
            let mut page = vec![];
            clap_mangen::Man::new(Arguments::with_examples()).render(&mut page)?;
            return Ok(std::io::stdout().lock().write_all(&page)?);
        };
        let failed =
            |error| CommandError::failed(format!("cannot write to {}: {error}", directory.display()));
        std::fs::create_dir_all(&directory).map_err(failed)?;
        clap_mangen::generate_to(Arguments::with_examples(), &directory).map_err(failed)?;
        anstream::eprintln!("wrote the pages to {}", directory.display());
        Ok(())
    }
}

//! The options that all commands share.

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args};

use crate::output::Format;

/// Options for every command that talks to a server.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Options for all commands")]
pub(crate) struct Shared {
    /// The server's URL [default: the current context, or http://127.0.0.1:8080]
    #[arg(long, global = true, env = "DISRUPTOR_URL", hide_env_values = true)]
    pub(crate) url: Option<String>,
    /// The token for the server
    #[arg(long, global = true, env = "DISRUPTOR_TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,
    /// A PEM file with the certificates to trust, for a self-signed certificate or a private CA
    #[arg(long, global = true, value_name = "FILE", env = "DISRUPTOR_CA", hide_env_values = true)]
    pub(crate) ca: Option<PathBuf>,
    /// The name of a stored server (see `disruptor context`)
    #[arg(long, global = true, value_name = "NAME", env = "DISRUPTOR_CONTEXT", hide_env_values = true)]
    pub(crate) context: Option<String>,
    /// The output format
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    /// The options that were given on the command line, as opposed to an environment variable.
    #[arg(skip)]
    typed: Vec<&'static str>,
}

impl Shared {
    /// Records which options were given on the command line.
    pub(crate) fn note_origins(&mut self, matches: &ArgMatches) {
        let is_typed = |name: &&str| matches.value_source(name) == Some(ValueSource::CommandLine);
        self.typed = ["url", "token", "ca", "context"].into_iter().filter(is_typed).collect();
    }

    /// Whether an option was given on the command line, as opposed to an environment variable.
    pub(crate) fn is_typed(&self, option: &str) -> bool {
        self.typed.contains(&option)
    }
}

#[cfg(test)]
mod tests {
    use clap::Command;

    use crate::commands::Arguments;

    /// Appends the help of a command and of its subcommands.
    fn help(command: &mut Command, name: &str, all: &mut String) {
        let text = command.render_long_help().to_string();
        assert!(text.contains("\nExample"), "`{name}` has no example");
        *all += &format!("$ {name} --help\n{text}\n");
        for below in command.get_subcommands_mut().filter(|it| it.get_name() != "help" && !it.is_hide_set()) {
            let name = format!("{name} {}", below.get_name());
            help(below, &name, all);
        }
    }

    #[test]
    fn every_command_has_help_with_what_it_takes() {
        let mut command = Arguments::with_examples().term_width(100);
        command.build();
        let mut all = String::new();
        help(&mut command, "disruptor", &mut all);
        // Every help text ends with the global options. The snapshot shows them only once.
        let shared = "Options for all commands:";
        let mut shown = String::new();
        for (number, text) in all.split("$ disruptor").enumerate().skip(1) {
            let (own, rest) = text.split_once(shared).unwrap_or((text, ""));
            let examples = rest.find("\nExample").map_or("", |at| &rest[at..]);
            shown += &format!(
                "$ disruptor{}",
                if number == 1 { text.to_owned() } else { format!("{own}{examples}") }
            );
        }
        insta::assert_snapshot!(shown);
    }
}

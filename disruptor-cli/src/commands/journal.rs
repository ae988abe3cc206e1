//! `disruptor journal`: works directly on the files of a pipeline, with or without a running server.

use std::io::{self, BufWriter, ErrorKind, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use disruptor_engine::{Event, Sequence};
use disruptor_journal::command::{Command, Settings};

use crate::arguments::Shared;
use crate::failure::{CommandError, Result};
use crate::output::{Format, YamlList, plain};

/// Inspect, export and repair the files of a pipeline, without a server
///
/// DIRECTORY is a pipeline's directory inside the server's data directory, or any other journal.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor journal verify data/orders
  disruptor journal dump data/orders --from 41
  disruptor journal export data/orders orders.ndjson
  disruptor journal truncate data/orders           remove the damaged tail; stop the server first")]
pub(crate) struct Journal {
    #[command(subcommand)]
    command: Command,
}

impl Journal {
    pub(crate) fn run(mut self, shared: &Shared) -> Result {
        let directory = self.command.directory_mut();
        let (found, is_stream) = journal_in(directory);
        *directory = found;
        let settings =
            Settings { json: shared.output.is_data(), describe: is_stream.then_some(describe as _) };
        let is_question = matches!(self.command, Command::Truncate { yes: false, .. });
        let stdout = BufWriter::new(io::stdout().lock());
        let mut out: Box<dyn Write> =
            if shared.output == Format::Yaml { Box::new(YamlList::new(stdout)) } else { Box::new(stdout) };
        let result = self.command.run(&settings, &mut out);
        match result.and_then(|is_whole| out.flush().map(|()| is_whole)) {
            Ok(true) => Ok(()),
            Ok(false) if is_question => {
                Err(CommandError::failed("nobody has agreed").help("answer `y`, or add `--yes`"))
            }
            Ok(false) => Err(CommandError::failed("part of the journal is unreadable")
                .help("`disruptor journal truncate DIRECTORY` moves the damaged tail to a separate file")),
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(error.into()),
            Err(error) => Err(CommandError::failed(error)),
        }
    }
}

/// Returns the journal's directory, and whether the journal belongs to a stream.
fn journal_in(directory: &Path) -> (PathBuf, bool) {
    for inside in ["stream/journal", "journal"] {
        let found = directory.join(inside);
        if found.is_dir() {
            return (found, true);
        }
    }
    let is_stream = directory.file_name().is_some_and(|name| name == "journal")
        && directory.parent().is_some_and(|stream| stream.join("consumers").is_dir());
    (directory.to_owned(), is_stream)
}

/// Describes an event of a stream. Timers and unknown events are shown as bytes.
fn describe(sequence: Sequence, stored: &[u8]) -> Option<String> {
    let event = Event::decode(sequence, stored)?;
    let time = humantime::format_rfc3339_millis(event.time());
    let mut text = format!("{sequence:>10}  {time}");
    for (name, value) in [("key", event.key()), ("kind", event.kind()), ("id", event.id())] {
        if let Some(value) = value {
            text += &format!("  {name}={}", plain(value));
        }
    }
    text += "  ";
    match str::from_utf8(event.payload()) {
        Ok(data) => text += &plain(data),
        Err(_) => text += &event.payload().escape_ascii().to_string(),
    }
    Some(text)
}

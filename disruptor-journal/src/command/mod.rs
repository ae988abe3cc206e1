//! The subcommands of `disruptor journal`, and of this crate's example `journal`.

mod import;
mod print;

use std::fs::File;
use std::io::{self, BufRead, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use disruptor_runtime::Sequence;
use indicatif::{ProgressBar, ProgressStyle};

use crate::error::{Damage, Error};
use crate::follow::Follow;
use crate::tools::{self, Format, Salvage, Truncation};

/// Inspects a journal, exports and imports its events, and truncates it.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// List segments and snapshots
    Ls {
        /// The journal's directory
        directory: PathBuf,
    },
    /// Show the header of every frame
    Inspect {
        /// The journal's directory
        directory: PathBuf,
    },
    /// Read everything and check that it is intact
    Verify {
        /// The journal's directory
        directory: PathBuf,
    },
    /// Print the events, as far as they can be read
    Dump {
        /// The journal's directory
        directory: PathBuf,
        /// The first sequence
        #[arg(long)]
        from: Option<Sequence>,
        /// The end sequence (exclusive)
        #[arg(long)]
        to: Option<Sequence>,
        /// Print a line of JSON for each event, with its bytes
        #[arg(long)]
        json: bool,
    },
    /// Print new events as they become durable
    Follow {
        /// The journal's directory
        directory: PathBuf,
        /// The first sequence; by default, the next new event
        #[arg(long)]
        from: Option<Sequence>,
    },
    /// Truncate the journal, before a sequence or where it is damaged
    ///
    /// The removed data is kept in files next to the journal.
    Truncate {
        /// The journal's directory
        directory: PathBuf,
        /// Truncate at the last frame boundary at or before this sequence
        #[arg(long)]
        to: Option<Sequence>,
        /// Don't ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Export the events to a file that `import` reads
    Export {
        /// The journal's directory
        directory: PathBuf,
        /// The new file; by default, standard output
        file: Option<PathBuf>,
        /// The first sequence
        #[arg(long)]
        from: Option<Sequence>,
    },
    /// Add the events of an exported file to a journal, with the same sequences
    ///
    /// Events that the journal already has are skipped, so an interrupted import can be rerun.
    Import {
        /// The journal's directory; it is created if it doesn't exist
        directory: PathBuf,
        /// The file; by default, standard input
        file: Option<PathBuf>,
    },
}

/// Returns a human-readable description of an event, or `None` to show its bytes.
pub type Describe = fn(Sequence, &[u8]) -> Option<String>;

/// How results are printed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settings {
    /// Print JSON.
    pub json: bool,
    /// Formats events for display, if their type is known.
    pub describe: Option<Describe>,
}

impl Command {
    /// Returns the journal's directory.
    pub fn directory_mut(&mut self) -> &mut PathBuf {
        match self {
            Self::Ls { directory }
            | Self::Inspect { directory }
            | Self::Verify { directory }
            | Self::Dump { directory, .. }
            | Self::Follow { directory, .. }
            | Self::Truncate { directory, .. }
            | Self::Export { directory, .. }
            | Self::Import { directory, .. } => directory,
        }
    }

    /// Runs the command. Returns false if the journal is damaged. The output then describes the damage.
    ///
    /// # Errors
    /// Returns the cause if the journal can't be read or changed, or `out` can't be written.
    pub fn run(self, settings: &Settings, out: &mut dyn Write) -> io::Result<bool> {
        match self {
            Self::Ls { directory } => {
                let bar = bar(&directory);
                let contents = tools::list(&directory, |bytes| bar.inc(bytes));
                bar.finish_and_clear();
                print::contents(&contents.map_err(io_error)?, settings, out)
            }
            Self::Inspect { directory } => print::frames(&directory, settings, out),
            Self::Verify { directory } => {
                let bar = bar(&directory);
                let verified = tools::verify(&directory, |bytes| bar.inc(bytes));
                bar.finish_and_clear();
                print::verified(verified.map_err(io_error)?, settings, out)
            }
            Self::Dump { directory, from, to, json: false } if !settings.json => {
                print::events(&directory, from, to, settings, out)
            }
            Self::Dump { directory, from, to, .. } => copy(&directory, from, to, out),
            Self::Follow { directory, from } => follow(&directory, from, settings, out),
            Self::Truncate { directory, to, yes } => truncate(&directory, to, yes, out),
            Self::Export { directory, file: None, from } => copy(&directory, from, None, out),
            Self::Export { directory, file: Some(file), from } => {
                // An existing export isn't overwritten.
                let mut written =
                    BufWriter::new(File::create_new(&file).map_err(|error| named(&file, &error))?);
                let is_whole = copy(&directory, from, None, &mut written)?;
                written.flush()?;
                written.get_ref().sync_all()?;
                Ok(is_whole)
            }
            Self::Import { directory, file } => {
                let (added, known) = match &file {
                    Some(file) => {
                        let opened = File::open(file).map_err(|error| named(file, &error))?;
                        let bar = bar_of(opened.metadata().map_or(0, |metadata| metadata.len()));
                        let result = import::import(&directory, bar.wrap_read(opened));
                        bar.finish_and_clear();
                        result?
                    }
                    None => import::import(&directory, io::stdin().lock())?,
                };
                writeln!(out, "added {added} events; {known} were there")?;
                Ok(true)
            }
        }
    }
}

fn named(file: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot open {}: {error}", file.display()))
}

/// Preserves the error's kind, which shows whether the output pipe was closed.
fn io_error(error: Error) -> io::Error {
    match &error {
        Error::Io { source, .. } => io::Error::new(source.kind(), error.to_string()),
        _ => io::Error::other(error.to_string()),
    }
}

/// Prints events with their bytes, as lines of JSON.
fn copy(
    directory: &Path,
    from: Option<Sequence>,
    to: Option<Sequence>,
    mut out: &mut dyn Write,
) -> io::Result<bool> {
    let (_, damage) = tools::dump(directory, from, to, Format::JsonLines, &mut out).map_err(io_error)?;
    report(damage.as_ref(), &mut io::stderr())
}

/// Reports damage. Returns true if there is none.
fn report(damage: Option<&Damage>, out: &mut dyn Write) -> io::Result<bool> {
    if let Some(damage) = damage {
        writeln!(out, "{damage}")?;
    }
    Ok(damage.is_none())
}

fn follow(
    directory: &Path,
    from: Option<Sequence>,
    settings: &Settings,
    out: &mut dyn Write,
) -> io::Result<bool> {
    let from = match from {
        Some(from) => from,
        None => {
            tools::list(directory, |_| {}).map_err(io_error)?.segments.last().map_or(0, |segment| segment.end)
        }
    };
    let mut follow = Follow::open(directory, from).map_err(io_error)?;
    loop {
        while let Some(event) = follow.next_event().map_err(io_error)? {
            print::event(&event, settings, out)?;
        }
        out.flush()?;
        follow.wait(Duration::from_secs(60)).map_err(io_error)?;
    }
}

fn truncate(directory: &Path, to: Option<Sequence>, yes: bool, out: &mut dyn Write) -> io::Result<bool> {
    let plan = Truncation::plan(directory, to).map_err(io_error)?;
    let (path, offset) = plan.place();
    let mut events = plan.events();
    if plan.damage().is_some() {
        // The events after the damage may be intact.
        events = 0;
        let kept = plan.first_sequence()..plan.end();
        let count = |sequence, _: &[u8]| events += u64::from(!kept.contains(&sequence));
        Salvage::open(directory).and_then(|salvage| salvage.read_all(count)).map_err(io_error)?;
    }
    writeln!(
        out,
        "the journal would end with sequence {} ({} at offset {offset}); {events} readable events would be \
         removed",
        plan.end(),
        path.display()
    )?;
    if let Some(damage) = plan.damage() {
        // The segments' names sort by age.
        if *damage.path < *path {
            writeln!(
                out,
                "it would begin with sequence {}, after this damage: {damage}",
                plan.first_sequence()
            )?;
        } else {
            writeln!(out, "damage at that point: {damage}")?;
        }
    }
    if !yes {
        write!(out, "truncate? the removed data is kept in files next to the journal [y/N] ")?;
        out.flush()?;
        let mut answer = String::new();
        io::stdin().lock().read_line(&mut answer)?;
        if !answer.trim().eq_ignore_ascii_case("y") {
            writeln!(out, "nothing was changed")?;
            return Ok(false);
        }
    }
    for kept in plan.apply().map_err(io_error)?.kept {
        writeln!(out, "kept: {}", kept.display())?;
    }
    Ok(true)
}

/// Returns a progress bar for all segments of a journal. It is shown only on a terminal.
fn bar(directory: &Path) -> ProgressBar {
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let segments = files.filter(|path| path.extension().is_some_and(|extension| extension == "segment"));
    bar_of(segments.filter_map(|path| Some(path.metadata().ok()?.len())).sum())
}

/// Returns a progress bar for this number of bytes. It is shown only on a terminal.
fn bar_of(bytes: u64) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{bar:40} {bytes}/{total_bytes} {bytes_per_sec} {eta}");
    ProgressBar::new(bytes).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

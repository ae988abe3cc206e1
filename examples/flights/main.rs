//! Counts flights by airline, while every row is journaled and sent to a standby.
//!
//! The pipeline is declared in [`stream`]. `cargo run --release --example flights -- --help` lists the
//! options.

mod flight;
mod rows;
mod standby;
mod table;

use std::fmt::{self, Display};
use std::fs::{self, File};
use std::io::{self, Write};
use std::mem;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use disruptor_journal::{Decode, Error, Options, Reader};
use disruptor_pipeline::{BoxError, disruptor};
use lexopt::Arg;

use flight::{Flight, Parser};
use rows::Row;
use standby::Standby;
use table::Table;

const JANUARY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/flights-2013-01.csv");

const HELP: &str = "\
usage: flights [FILE.csv] [--journal DIRECTORY]
       flights --replay DIRECTORY

  FILE.csv             a table with the columns `carrier` and `dep_delay` (minutes);
                       default: the flights from New York in January 2013
  --journal DIRECTORY  keep the journal in this new directory; default: a temporary one
  --replay DIRECTORY   count the flights of a journal that was kept

exit codes: 0 done, also with malformed rows; 1 the run failed; 2 wrong arguments or files
";

/// An error in the arguments or in the files that they name, found before the run begins.
#[derive(Debug)]
struct UsageError(String);

impl Display for UsageError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for UsageError {}

fn usage(cause: impl Display) -> BoxError {
    Box::new(UsageError(cause.to_string()))
}

/// A slot of the ring.
#[derive(Default)]
struct Event {
    row: Row,
    /// What `unmarshal` reads from the row; `None` if the row is malformed.
    flight: Option<Flight>,
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("flights: {error}");
            ExitCode::from(if error.is::<UsageError>() || error.is::<lexopt::Error>() { 2 } else { 1 })
        }
    }
}

fn run() -> Result<(), BoxError> {
    let (mut file, mut journal, mut replayed) = (None, None, None);
    let mut arguments = lexopt::Parser::from_env();
    while let Some(argument) = arguments.next()? {
        match argument {
            Arg::Long("journal") => journal = Some(PathBuf::from(arguments.value()?)),
            Arg::Long("replay") => replayed = Some(PathBuf::from(arguments.value()?)),
            Arg::Value(path) if file.is_none() => file = Some(PathBuf::from(path)),
            Arg::Long("help") | Arg::Short('h') => {
                print!("{HELP}");
                return Ok(());
            }
            _ => return Err(argument.unexpected().into()),
        }
    }
    match (replayed, file, journal) {
        (Some(directory), None, None) => replay(&directory),
        (Some(_), ..) => Err(usage("--replay reads the journal alone: leave out FILE.csv and --journal")),
        (None, file, Some(directory)) => stream(&file.unwrap_or(JANUARY.into()), &directory),
        (None, file, None) => {
            let temporary = tempfile::Builder::new().prefix("flights-").tempdir()?; // deletes itself
            stream(&file.unwrap_or(JANUARY.into()), &temporary.path().join("journal"))
        }
    }
}

/// Sends the rows of a file through the pipeline, with a journal in a new directory, and prints the result.
fn stream(file: &Path, directory: &Path) -> Result<(), BoxError> {
    let in_file = |error: BoxError| BoxError::from(format!("{}: {error}", file.display()));
    let opened = File::open(file).map_err(BoxError::from).and_then(rows::open);
    let (header, mut parser, mut rows) = opened.map_err(in_file).map_err(usage)?;

    fs::create_dir(directory)
        .map_err(|error| usage(format!("cannot create {} for the journal: {error}", directory.display())))?;
    let mut journal = Options::new().segment_size(4 << 20).open(directory)?;
    journal.append(&header, true)?;
    let mut standby = Standby::start(&header)?;
    let mut table = Table::default();

    let pipeline = disruptor! {
        event: Event;
        ring: 4096;
        wait: Blocking::default();

        journal(&row, end_of_batch) { batch: 512 } = journal.stage();
        replicate(&row, end_of_batch)              = |row, end| standby.send(row, end);
        unmarshal(&row, &mut flight)               = |row, flight| *flight = parser.parse(row);
        business(&flight)                          = |flight| table.add(flight);

        < journal -> (replicate, unmarshal) -> business >
    };
    let started = Instant::now();
    let (published, _) = pipeline.run(|producer| {
        let mut row = Row::default();
        while rows.read(&mut row).map_err(in_file)? {
            // Swap in the slot's previous row, to reuse its buffer.
            producer.publish(|event| mem::swap(&mut event.row, &mut row))?;
        }
        Ok::<(), BoxError>(())
    })?;
    published?;
    let elapsed = started.elapsed();

    let journaled = journal.durable() - 1; // without the header
    journal.close()?;
    let (replicated, agrees) = standby.finish(&table)?;
    let copies = format!("journaled={journaled} replicated={replicated} standby_agrees={agrees} ");
    report(file, &parser, &table, &copies, elapsed)?;
    if agrees { Ok(()) } else { Err("the standby's counts differ".into()) }
}

/// Counts the flights of a journal.
fn replay(directory: &Path) -> Result<(), BoxError> {
    let started = Instant::now();
    let journal = Reader::open(directory).map_err(|error| match error {
        Error::NoJournal { .. } | Error::Version { .. } | Error::Io { .. } => usage(error),
        error => error.into(),
    })?;
    let mut events = journal.replay(0)?;
    let mut row = Row::default();
    let mut table = Table::default();

    let no_header =
        || format!("{} has no table of flights: it does not begin with a header", directory.display());
    row.decode(events.next_event()?.ok_or_else(no_header)?.bytes)?;
    let mut parser = Parser::new(&row).ok_or_else(no_header)?;
    while let Some(event) = events.next_event()? {
        row.decode(event.bytes)?;
        table.add(&parser.parse(&row));
    }
    if let Some(torn) = journal.torn() {
        eprintln!(
            "{} was torn by a crash: the data after offset {} is lost",
            torn.path.display(),
            torn.offset
        );
    }
    report(directory, &parser, &table, "", started.elapsed())
}

/// Prints the result on standard output, and the speed and malformed rows on standard error.
fn report(
    source: &Path,
    parser: &Parser,
    table: &Table,
    copies: &str,
    elapsed: Duration,
) -> Result<(), BoxError> {
    let (events, seconds) = (table.events(), elapsed.as_secs_f64());
    writeln!(io::stdout(), "{table}events={events} {copies}{}", table.summary())?;
    eprintln!("{events} events in {seconds:.3} s: {:.0} events/s", events as f64 / seconds);
    if table.malformed > 0 {
        eprintln!("flights: malformed rows, which are not in the table: {}", table.malformed);
        parser.problems.iter().for_each(|problem| eprintln!("{}, {problem}", source.display()));
    }
    Ok(())
}

//! `disruptor run`

use std::collections::BTreeMap;
use std::io::{self, BufWriter, IsTerminal, StdoutLock, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use clap::Args;
use disruptor_engine::Start;
use disruptor_server::Local;
use disruptor_server::api::{InputState, StageDefinition};
use disruptor_server::pipeline::{Pipeline, Reader};

use crate::failure::{CommandError, Result};
use crate::output::{count, plain};

/// How often to check for new events and errors.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long stages have to finish their current events after Ctrl-C.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of dead letters that are printed.
const MAX_SHOWN_DEAD_LETTERS: u64 = 10;

/// Run the pipelines in a file without a server
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  cat orders.ndjson | disruptor run orders.toml
  tail -F gateway.log | disruptor run orders.toml --after check > checked.ndjson

FILE is a pipeline definition or a server configuration. If it declares no inputs, the first
pipeline reads JSON, optionally compressed, from the standard input. If no stage has an output, the
events that pass the last stage are printed. The command exits once all events have been handled.
The exit code is 1 if any event was dead-lettered, and 2 if the input has an error.")]
pub(crate) struct Run {
    /// The file, in TOML, YAML or JSON
    file: PathBuf,
    /// A directory that keeps the events, so that the next run can resume [default: a temporary one]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Print the events that have passed this stage of the first pipeline
    #[arg(long, value_name = "STAGE")]
    after: Option<String>,
}

impl Run {
    pub(crate) fn run(self) -> Result {
        let scratch =
            if self.data.is_none() { Some(tempfile::tempdir().map_err(no_directory)?) } else { None };
        let data = self.data.as_deref().or(scratch.as_ref().map(|it| it.path())).unwrap_or(Path::new("."));
        let mut local = Local::start(&self.file, data)?;
        let mut printer = Printer::new(&local.pipelines()[0], self.after.as_deref())?;
        let mut shown = BTreeMap::new();
        let is_interrupted = loop {
            // Check for the end before printing, so that the last events aren't missed.
            let has_ended = local.has_ended();
            printer.print()?;
            warn(local.pipelines(), &mut shown);
            if has_ended || local.is_interrupted() {
                break !has_ended;
            }
            thread::sleep(POLL_INTERVAL);
        };
        for pipeline in local.pipelines() {
            pipeline.stop(SHUTDOWN_TIMEOUT);
        }
        printer.print()?;
        let dead = report_dead(local.pipelines(), scratch.is_some())?;
        let inputs: Vec<_> = local.pipelines().iter().flat_map(|pipeline| pipeline.report().inputs).collect();
        for input in inputs.iter().filter(|input| input.skipped > 0) {
            anstream::eprintln!("the input `{}` has skipped {}", input.name, count(input.skipped, "item"));
        }
        if let Some(failed) = inputs.into_iter().find(|input| input.state == InputState::Failed) {
            let text = failed.last_error.unwrap_or_else(|| format!("the input `{}` has failed", failed.name));
            return Err(CommandError::usage(text));
        }
        let events: u64 = local.pipelines().iter().map(|pipeline| pipeline.report().events).sum();
        if is_interrupted {
            let failure = CommandError::failed(format!("stopped after {}", count(events, "event")));
            return Err(failure.help("with `--data DIR`, the next run resumes here"));
        }
        match dead {
            0 => Ok(()),
            number => Err(CommandError::failed(format!("a stage dead-lettered {}", count(number, "event")))),
        }
    }
}

fn no_directory(error: io::Error) -> CommandError {
    let text = format!("cannot create a temporary directory: {error}");
    CommandError::failed(text).help("choose another directory with `--data DIR`")
}

/// Prints the errors that block a stage or an input. Each error is printed only once.
fn warn(pipelines: &[Pipeline], shown: &mut BTreeMap<String, String>) {
    for pipeline in pipelines {
        let status = pipeline.report();
        let stages = status.stages.into_iter().map(|stage| (stage.name, stage.last_error));
        let inputs = status.inputs.into_iter().filter(|input| input.state != InputState::Failed);
        for (name, error) in stages.chain(inputs.map(|input| (input.name, input.last_error))) {
            let Some(error) = error else { continue };
            let place = format!("{}/{name}", status.name);
            if shown.get(&place) != Some(&error) {
                anstream::eprintln!("{place}: {}", plain(&error));
                shown.insert(place, error);
            }
        }
    }
}

/// Prints the events of a pipeline, one per line.
struct Printer {
    reader: Option<Reader>,
    out: BufWriter<StdoutLock<'static>>,
    is_terminal: bool,
}

impl Printer {
    fn new(pipeline: &Pipeline, after: Option<&str>) -> Result<Self> {
        let stages = &pipeline.spec().stages;
        let is_quiet =
            |stage: &StageDefinition| matches!(stage, StageDefinition::Filter(_) | StageDefinition::Map(_));
        let names = pipeline.stage_names();
        if let Some(wrong) = after.filter(|stage| !names.iter().any(|name| name == stage)) {
            let text = format!("the pipeline `{}` has no stage `{wrong}`", pipeline.spec().name);
            return Err(CommandError::usage(text).help(format!("choose from `{}`", names.join("`, `"))));
        }
        let topology = pipeline.topology();
        let mut last = topology
            .stages
            .iter()
            .filter(|stage| !topology.stages.iter().any(|other| other.after.contains(&stage.name)));
        let stage = match (after, last.next(), last.next()) {
            (Some(stage), ..) => Some(stage),
            (None, Some(last), None) if stages.values().all(is_quiet) => Some(last.name.as_str()),
            _ => None,
        };
        let start = Start::At(pipeline.begin());
        let reader = stage
            .map(|stage| pipeline.reader(Some(stage), start))
            .transpose()
            .map_err(CommandError::failed)?;
        Ok(Self { reader, out: BufWriter::new(io::stdout().lock()), is_terminal: io::stdout().is_terminal() })
    }

    /// Prints the events that have arrived.
    fn print(&mut self) -> Result {
        let Some(reader) = &mut self.reader else { return Ok(()) };
        while let Some(event) = reader.try_next().map_err(CommandError::failed)? {
            if self.is_terminal {
                writeln!(self.out, "{}", plain(&String::from_utf8_lossy(event.payload())))?;
            } else {
                self.out.write_all(event.payload())?;
                self.out.write_all(b"\n")?;
            }
        }
        Ok(self.out.flush()?)
    }
}

/// Prints the dead letters with their reasons, and returns their number.
fn report_dead(pipelines: &[Pipeline], is_temporary: bool) -> Result<u64> {
    let mut found = 0;
    for pipeline in pipelines {
        let count_of_run: u64 = pipeline.report().stages.iter().map(|stage| stage.failed).sum();
        if count_of_run == 0 {
            continue;
        }
        found += count_of_run;
        let letters = pipeline.stream().dead_letters().map_err(CommandError::failed)?;
        // Show only this run's dead letters. With `--data`, the directory may also hold dead letters from
        // earlier runs.
        let first = letters.len() as i64 - count_of_run as i64;
        let (name, mut shown) = (&pipeline.spec().name, 0);
        let read = letters.read(first.max(0), |letter| {
            if shown < MAX_SHOWN_DEAD_LETTERS {
                let data = String::from_utf8_lossy(letter.event.payload());
                let (stage, event, reason) = (letter.consumer, letter.event.sequence, plain(letter.reason));
                anstream::eprintln!("{name}/{stage}: event {event}: {reason}: {}", plain(&data));
            }
            shown += 1;
        });
        read.map_err(CommandError::failed)?;
        if shown > MAX_SHOWN_DEAD_LETTERS {
            let rest = count(shown - MAX_SHOWN_DEAD_LETTERS, "more event");
            let hint = if is_temporary { ": run it again with `--data DIR` to keep them" } else { "" };
            anstream::eprintln!("{name}: and {rest}{hint}");
        }
    }
    Ok(found)
}

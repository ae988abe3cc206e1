//! Finds state in a `static`, which all replicas in one process share, by recovering in a second process.
//!
//! That process is this program again. It runs until it reaches the same simulation, reads a snapshot and a
//! log from its standard input, prints the results of the entries after the snapshot, and exits.

use std::cell::Cell;
use std::env;
use std::io::{self, Read, Write};
use std::process::{Command, Stdio};
use std::thread;

use disruptor_journal::Sequence;

use super::Fault;
use super::replica::{Checks, Disk, Found, Logged};
use crate::base::declaration::Declaration;
use crate::base::stamp::Stamp;

/// Set in the second process, to the number of the simulation that it repeats.
const SECOND_PROCESS_VARIABLE: &str = "DISRUPTOR_SIMULATION";

/// Begins each line of results, among whatever else the program prints.
const PREFIX: &str = "\ndisruptor-simulation: ";

/// The second process runs all earlier simulations of its test again, so only the first few have one.
const MAX_CHECKED_SIMULATIONS: usize = 4;

thread_local! {
    /// The number of simulations that this thread has begun.
    static SIMULATIONS_BEGUN: Cell<usize> = const { Cell::new(0) };
}

#[derive(Clone, Copy)]
pub(super) enum SecondProcess {
    /// The process repeats the simulation with this number.
    ToStart(usize),
    /// This is the second process of a later simulation, so the first process has done this check already.
    AlreadyChecked,
}

/// Returns the name of the test that this thread runs. Cargo ends a test program's name with a hash, and
/// Rust's test harness names each thread after its test.
fn test_name() -> Option<String> {
    let program = env::current_exe().ok()?;
    let (_, hash) = program.file_name()?.to_str()?.rsplit_once('-')?;
    let is_test = hash.len() == 16 && u64::from_str_radix(hash, 16).is_ok();
    thread::current().name().filter(|name| is_test && *name != "main").map(str::to_owned)
}

impl SecondProcess {
    /// Decides whether a second process will check the simulation that begins now. Returns `None` if not.
    /// `setting` is the user's choice, if any.
    ///
    /// `check` starts the second process later, by running this program again. So that process calls this
    /// function too. There, the call for the simulation to check never returns: it exits the process.
    pub(super) fn for_next_simulation<D: Declaration>(
        checks: &Checks<D>,
        setting: Option<bool>,
    ) -> Option<Self> {
        let number = SIMULATIONS_BEGUN.get();
        SIMULATIONS_BEGUN.set(number + 1);
        let is_wanted = setting.unwrap_or_else(|| number < MAX_CHECKED_SIMULATIONS && test_name().is_some());
        let second_process = match env::var(SECOND_PROCESS_VARIABLE) {
            // This is the first process.
            Err(_) => Self::ToStart(number),
            // This is a second process, on its way to the later simulation `to_repeat`. The first process has
            // checked the current simulation already.
            Ok(to_repeat) if to_repeat != number.to_string() => Self::AlreadyChecked,
            // This is a second process, and it has reached the simulation that it must check.
            Ok(_) => std::process::exit(i32::from(replay_stdin_and_print(checks).is_none())),
        };
        is_wanted.then_some(second_process)
    }

    /// Lets a second process recover from a snapshot in the middle of the log, and fails if its results
    /// differ from those in the log. Returns false, after a warning, if that process didn't reach the
    /// simulation, and so has checked nothing.
    pub(super) fn check<D: Declaration>(self, checks: &Checks<D>, disk: &Disk) -> Result<bool, Found> {
        let simulation_number = match self {
            Self::ToStart(number) => number,
            // This process is itself a second one, and the first has done the check.
            Self::AlreadyChecked => return Ok(true),
        };
        let middle = disk.log.len() / 2;
        // Take the snapshot from a new replica that has applied the first half of the log.
        let mut replica = checks.start(disk, None)?;
        replica.apply_until(&disk.log, middle as Sequence)?;
        let snapshot = replica.machine.snapshot()?.encode();
        let input = postcard::to_vec(&(snapshot, &disk.log)).expect("postcard encodes a log");
        let printed = Self::rerun_program(simulation_number, &input);
        let lines = match result_lines(printed) {
            Ok(lines) => lines,
            Err(cause) => {
                let warning = "warning: the simulation's second process checked nothing";
                drop(writeln!(io::stderr(), "{warning}: {cause}"));
                return Ok(false);
            }
        };
        for (index, logged) in disk.log[middle..].iter().enumerate() {
            let own = logged.results.show();
            let other = lines.get(index).map_or("it crashed", |line| line);
            if own != other {
                let text = format!(
                    "A restarted process disagrees at sequence {}.\n  a process that never stopped: {own}\n  \
                 a new process that loaded a snapshot of the entries before sequence {middle}: {other}\n\
                 A stage probably keeps state in a `static` or a thread-local. Move it into its state.",
                    middle + index
                );
                return Err(Found(Fault::LostState, text));
            }
        }
        Ok(true)
    }

    /// Runs this program or test again as the second process of one simulation, with this standard input.
    /// Returns what it has printed.
    fn rerun_program(simulation_number: usize, input: &[u8]) -> io::Result<String> {
        let mut command = Command::new(env::current_exe()?);
        match test_name() {
            Some(name) => command.args([&name, "--exact", "--include-ignored", "--nocapture"]),
            None => command.args(env::args_os().skip(1)),
        };
        command.env(SECOND_PROCESS_VARIABLE, simulation_number.to_string());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let mut stdin = child.stdin.take().expect("it is piped");
        let output = thread::scope(|scope| {
            // Write on another thread, so that neither process waits forever for a full pipe. Ignore an
            // error: the process may end without reading, which its output shows.
            scope.spawn(move || drop(stdin.write_all(input)));
            child.wait_with_output()
        });
        Ok(String::from_utf8_lossy(&output?.stdout).into_owned())
    }
}

/// Picks the lines of results out of what the second process has printed, or says why it hasn't reached the
/// simulation.
fn result_lines(printed: io::Result<String>) -> Result<Vec<String>, String> {
    let printed = printed.map_err(|error| error.to_string())?;
    // Each line of the simulation begins with `PREFIX`. Whatever precedes the first one is other output.
    let mut lines =
        printed.split(PREFIX).skip(1).map(|text| text.lines().next().unwrap_or_default().to_owned());
    // The first line has no results. It only shows that the process has reached the simulation.
    let _started = lines.next().ok_or("it ended before the simulation")?;
    Ok(lines.collect())
}

/// Runs in the second process: reads a snapshot and a log from the standard input, and prints the results of
/// each entry after the snapshot, or a failure. The first line only shows that the process has reached the
/// simulation. Returns `None` if the input can't be read, or a line can't be printed.
fn replay_stdin_and_print<D: Declaration>(checks: &Checks<D>) -> Option<()> {
    let mut input = Vec::new();
    io::stdin().read_to_end(&mut input).ok()?;
    let (snapshot, log) = postcard::from_bytes(&input).ok()?;
    let disk = Disk { log, manifest: None };
    let print = |line: &str| writeln!(io::stdout(), "{PREFIX}{line}").ok();
    print("started")?;
    let mut machine = match checks.start(&disk, Some(snapshot)) {
        Ok(replica) => replica.machine,
        Err(Found(_, reason)) => return print(&reason),
    };
    let entries_in_snapshot = machine.next_sequence() as usize;
    for (sequence, Logged { time, written, .. }) in (0..).zip(&disk.log).skip(entries_in_snapshot) {
        match machine.apply(Stamp::new(sequence, *time), written.entry()) {
            Ok(results) => print(&results.show())?,
            Err(failure) => return print(&failure.reason),
        }
    }
    Some(())
}

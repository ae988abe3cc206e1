//! Runs any program in virtual time, with the caller's environment and working directory.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{PathBuf, absolute};
use std::time::Duration;
use std::{env, fs, io};

use clap::Args;

use super::{Result, about, runner};
use crate::tracer::{self, Exit, Machines, Process, Settings, tasks};

const MAX_VIRTUAL_TIME: Duration = Duration::from_secs(86_400);
const PRINT_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args)]
pub(super) struct Options {
    /// Let it use this directory too. It always has the working directory, its own, and /usr
    #[arg(long, value_name = "DIRECTORY")]
    share: Vec<PathBuf>,
    /// A path, which isn't looked up in PATH
    program: PathBuf,
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// Exits with the program's code. It has no standard input, and `SEED` chooses the order of its threads.
pub(super) fn exec(Options { mut share, program, arguments }: Options) -> Result<bool> {
    for path in share.iter().chain([&program]) {
        fs::metadata(path).map_err(about(path))?;
    }
    let program = absolute(program)?;
    let working_directory = env::current_dir()?;
    share.push(working_directory.clone());
    share.extend(program.parent().map(PathBuf::from));
    // The host has a /tmp of its own.
    let environment: Vec<_> = env::vars_os().filter(|(name, _)| name != "TMPDIR").collect();
    let mut variables = Vec::new();
    for (name, value) in &environment {
        let variable = name.to_str().zip(value.to_str());
        variables.push(variable.ok_or_else(|| format!("the variable {} isn't UTF-8", name.display()))?);
    }

    tracer::isolate(runner::any_lane())?;
    fastrand::seed(testkit::seed(0));
    let sync_time = Duration::from_millis(1);
    let settings = Settings { programs: None, cores: 2, sync_time, has_stalls: false };
    let host = Machines::new(settings)?.add_host("localhost")?;
    for directory in share {
        let shared = absolute(&directory).and_then(|directory| host.share(&directory));
        shared.map_err(|error| format!("can't share {}: {error}", directory.display()))?;
    }
    host.working_directory.replace(working_directory);
    let program = program.to_str().ok_or("the program's path isn't text")?;
    let process = Process::start(host, program, &arguments, &variables)?;

    let mut output = process.open_output()?;
    let mut print_output = move || io::copy(&mut output, &mut io::stdout());
    let watch = async move {
        while process.exit().is_none() && tasks::now() < MAX_VIRTUAL_TIME {
            tasks::timeout(PRINT_INTERVAL, process.wait()).await;
            print_output()?;
        }
        io::Result::Ok(process.exit())
    };
    // The tracer panics at a call that it doesn't know.
    let ended = catch_unwind(AssertUnwindSafe(|| tasks::run(watch)));
    let exit = ended.map_err(|_| "it can't trace this program")??;
    let exit = exit.ok_or("the program still runs after a day of virtual time")?;
    io::stdout().flush()?;
    match exit {
        Exit::Code(code) => std::process::exit(code),
        Exit::Signal(signal) => Err(format!("the program has ended with {signal}").into()),
    }
}

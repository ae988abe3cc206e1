//! Compares the throughput of all contenders, including LMAX's Disruptor in Java, in interleaved rounds.
//!
//! Each run is a process of its own, because earlier runs in the same process can slow down later ones.

mod line;
mod placement;

use std::error::Error;
use std::ffi::OsString;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use compare::{CONTENDERS, Shape};
use placement::Placement;

const USAGE: &str = "\
usage: ring SHAPES EVENTS ROUNDS [--anywhere]    all contenders, with their best rates
       ring --one CONTENDER SHAPE EVENTS [WAIT]  one run
  SHAPES      `all`, or a list such as unicast,diamond
  EVENTS      how many events a run publishes, such as 10000000
  --anywhere  don't wait until the cores are close to each other
  WAIT        Yielding | SpinHint; by default the first one that the contender has
DISRUPTOR_JAR names LMAX's library, if it isn't that of Debian's package libdisruptor-java.";

const LMAX: &str = "lmax";

/// A contender's runs in one round. LMAX's program makes as many by itself, after it has warmed up.
const RUNS: usize = 4;

/// After this time, a contender begins no further run in its round.
const TURN_TIME: Duration = Duration::from_secs(3);

/// A contender that spins may never finish if it has more threads than there are cores.
const MAX_RUN_TIME: Duration = Duration::from_secs(60);

type Outcome<T> = Result<T, Box<dyn Error>>;

fn main() -> ExitCode {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let done = match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["--one", contender, shape, events] => run_here(contender, shape, events, None),
        ["--one", contender, shape, events, wait] => run_here(contender, shape, events, Some(wait)),
        [shapes, events, rounds] => compare_all(shapes, events, rounds, Placement::find),
        [shapes, events, rounds, "--anywhere"] => compare_all(shapes, events, rounds, || None),
        _ => Err(USAGE.into()),
    };
    done.inspect_err(|error| eprintln!("ring: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn parse_count(text: &str) -> Outcome<i64> {
    let count = text.replace('_', "").parse::<NonZero<u32>>();
    Ok(count.map_err(|_| format!("`{text}` is not a number from 1 to {}", u32::MAX))?.get().into())
}

/// The last line of the output is the rate, as in LMAX's program.
fn run_here(contender: &str, shape: &str, events: &str, wait: Option<&str>) -> Outcome<()> {
    let events = parse_count(events)?;
    let time = compare::run(contender, shape.parse()?, events, wait.map(str::parse).transpose()?)?;
    println!("{events} events through {shape} by {contender} in {time:?}, results checked; M events/s:");
    println!("{:.6}", events as f64 / time.as_secs_f64() / 1e6);
    Ok(())
}

fn compare_all(shapes: &str, events: &str, rounds: &str, place: fn() -> Option<Placement>) -> Outcome<()> {
    let shapes = match shapes {
        "all" => Shape::ALL.to_vec(),
        list => list.split(',').map(str::parse).collect::<Result<_, _>>()?,
    };
    let (events, rounds) = (parse_count(events)?, parse_count(rounds)? as usize);
    let class_path = compile_lmax()?;
    let placement = place().inspect(|it| println!("{:.0} ns from core to core", it.nanos));
    for shape in shapes {
        // As in LMAX's tests, three producers that publish single events get a fifth of the number.
        let events = if shape == Shape::Sequencer { (events + 4) / 5 } else { events };
        let mut names: Vec<_> =
            CONTENDERS.iter().filter(|it| it.shapes.contains(&shape)).map(|it| it.name).collect();
        names.extend(class_path.is_some().then_some(LMAX));
        let mut best = vec![None; names.len()];
        for round in 0..rounds {
            for index in (0..names.len()).map(|turn| (round + turn) % names.len()) {
                let (mut command, runs) = command(names[index], class_path.as_ref())?;
                command.args([shape.to_string(), events.to_string()]);
                let rate = take_turn(&mut command, runs, placement.as_ref())?;
                if rate.is_none() && names[index].starts_with("disruptor!") {
                    return Err(format!("{command:?} still runs after {MAX_RUN_TIME:?}").into());
                }
                if rate > best[index] {
                    best[index] = rate;
                }
            }
        }
        println!("{shape}: M events/s, and the ratio of ours to it");
        for (name, rate) in names.iter().zip(&best) {
            match rate.zip(best[0]) {
                Some((rate, ours)) => println!("  {name:18} {rate:9.1} {:8.2}", ours / rate),
                None => println!("  {name:18} out of time"),
            }
        }
    }
    Ok(())
}

/// Returns the class path of `benches/lmax`, or `None` if LMAX's library is missing.
fn compile_lmax() -> Outcome<Option<OsString>> {
    let jar = PathBuf::from(env::var_os("DISRUPTOR_JAR").unwrap_or("/usr/share/java/disruptor.jar".into()));
    if !jar.is_file() {
        eprintln!("LMAX's Disruptor is left out, because there is no {}", jar.display());
        return Ok(None);
    }
    let classes = env::current_exe()?.with_file_name("lmax");
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("../lmax");
    let mut javac = Command::new("javac");
    javac.args(["-nowarn", "-cp"]).arg(&jar).arg("-d").arg(&classes);
    javac.args(["Rounds.java", "Stages.java", "Throughput.java"].map(|file| sources.join(file)));
    if !javac.status().map_err(|error| format!("javac: {error}"))?.success() {
        return Err("benches/lmax doesn't compile".into());
    }
    Ok(Some(env::join_paths([classes, jar])?))
}

/// Returns a contender's command without the shape and the events, and how often it runs in a round.
fn command(contender: &str, class_path: Option<&OsString>) -> Outcome<(Command, usize)> {
    if let Some(class_path) = class_path.filter(|_| contender == LMAX) {
        let mut java = Command::new("java");
        java.arg("-cp").arg(class_path).arg("Throughput");
        return Ok((java, 1));
    }
    let mut own = Command::new(env::current_exe()?);
    own.args(["--one", contender]);
    Ok((own, RUNS))
}

/// Returns the best rate, or `None` if no run has ended in time.
fn take_turn(command: &mut Command, runs: usize, placement: Option<&Placement>) -> Outcome<Option<f64>> {
    let (mut rates, mut spent) = (Vec::new(), Duration::ZERO);
    for _ in 0..runs {
        let mut timed = || {
            let begun = Instant::now();
            run_apart(command).inspect(|_| spent += begun.elapsed())
        };
        rates.extend(if let Some(placement) = placement { placement.run(timed)? } else { timed()? });
        if spent > TURN_TIME {
            break;
        }
    }
    Ok(rates.into_iter().reduce(f64::max))
}

/// Returns the rate, or `None` if the run doesn't end in time. A wrong result is an error.
fn run_apart(command: &mut Command) -> Outcome<Option<f64>> {
    let mut child =
        command.stdout(Stdio::piped()).spawn().map_err(|error| format!("{command:?}: {error}"))?;
    let begun = Instant::now();
    while child.try_wait()?.is_none() {
        if begun.elapsed() > MAX_RUN_TIME {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        // Waking more often would take time from the run.
        thread::sleep(Duration::from_millis(20));
    }
    let output = child.wait_with_output()?;
    let rate = str::from_utf8(&output.stdout)?.lines().last().and_then(|line| line.parse().ok());
    let rate = rate.filter(|_| output.status.success());
    Ok(Some(rate.ok_or_else(|| format!("{command:?} has ended with {}, and no rate", output.status))?))
}

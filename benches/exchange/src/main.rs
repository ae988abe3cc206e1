//! Measures the example exchange with a flow of new orders, cancels and moves.
//!
//! Every round runs each contender once, and the table shows the medians. Except for the contender that is
//! only an order book, every command is synced to disk and gets a reply. The exchange packs up to 64 commands
//! into one service call, and the table also shows it without that packing. `TMPDIR` chooses the disk.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};
use std::{process, thread};

use hdrhistogram::Histogram;
use market::book::Books;
use market::exchange::{Exchange, start_orders};
use market::feed::Mix;
use market::matching::Matching;
use market::message::{Command, Order, Side};
use market::service::Gate;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const HELP: &str = "\
exchange-bench [OPTIONS]
  --commands N   the commands of each run; 5,000,000 by default. The released exchange gets a 20th of them
  --rounds N     3 by default
  --released P   the path of the program `market` of commit 63fbeac
  --rate N       also measures latency at N commands a second, for 3 s; may be repeated
  --only NAME    runs only the contenders whose name contains NAME, for a profiler";

const BOOK: &str = "order book alone";
const PATH: &str = "order path";
const UNPACKED: &str = "  1 command per call";
const WHOLE: &str = "whole exchange";
const RELEASED: [&str; 2] = ["63fbeac, own feed", "63fbeac, CSV"];
const LATENCY_SECONDS: u64 = 3;
const MAX_BATCH_COMMANDS: usize = 2_048;

fn main() -> Result<()> {
    use lexopt::prelude::*;
    let (mut count, mut rounds, mut only) = (5_000_000, 3, String::new());
    let (mut released, mut rates) = (None::<PathBuf>, Vec::<u64>::new());
    let mut arguments = lexopt::Parser::from_env();
    while let Some(argument) = arguments.next()? {
        match argument {
            Long("commands") => count = arguments.value()?.parse()?,
            Long("rounds") => rounds = arguments.value()?.parse()?,
            Long("released") => released = Some(arguments.value()?.into()),
            Long("rate") => rates.push(arguments.value()?.parse::<std::num::NonZeroU64>()?.get()),
            Long("only") => only = arguments.value()?.string()?,
            _ => {
                eprintln!("{HELP}");
                process::exit(2);
            }
        }
    }
    let commands: Vec<Command> = Mix::default().take(count).collect();
    let trades = describe(&commands);
    let mut speeds = BTreeMap::<&str, Vec<f64>>::new();
    let names =
        [BOOK, PATH, UNPACKED, WHOLE].into_iter().chain(RELEASED.into_iter().filter(|_| released.is_some()));
    let names: Vec<_> = names.filter(|name| name.contains(&only)).collect();
    for _ in 0..rounds {
        for &name in &names {
            let (scratch, share) = (tempfile::tempdir()?, &commands[..count / 20]);
            let (count, elapsed) = match (name, &released) {
                (BOOK, _) => (count, book(&commands, trades)),
                (PATH | UNPACKED, _) => (count, order_path(&commands, name == PATH, trades, scratch.path())?),
                (WHOLE, _) => (count, whole(&commands, trades, scratch.path())?),
                (_, Some(program)) => {
                    (share.len(), old(program, share, name == RELEASED[1], scratch.path())?)
                }
                (_, None) => unreachable!("these contenders need a program"),
            };
            speeds.entry(name).or_default().push(count as f64 / elapsed.as_secs_f64());
        }
    }
    let median = |name: &str| speeds.get(name).map_or(f64::NAN, |runs| testkit::median(runs.clone()));
    let baseline = median(RELEASED[0]).max(median(RELEASED[1]));
    println!("{:22}{:>12}{:>10}{:>10}  runs, in millions", "", "commands/s", "/ book", "/ 63fbeac");
    for name in names {
        let (speed, runs) = (median(name), speeds.get(name).into_iter().flatten().map(|run| run / 1e6));
        let (of_book, of_old) = (speed / median(BOOK), speed / baseline);
        println!("{name:22}{speed:12.0}{of_book:10.3}{of_old:10.1}  {:.2?}", runs.collect::<Vec<_>>());
    }
    for rate in rates {
        let commands = &commands[..count.min((rate * LATENCY_SECONDS) as usize)];
        let micros = latency(commands, rate, tempfile::tempdir()?.path())?;
        let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|quantile| micros.value_at_quantile(quantile));
        println!("{WHOLE} at {rate}/s: p50 {p50} µs, p99 {p99} µs, p99.9 {p999} µs, max {} µs", micros.max());
    }
    Ok(())
}

/// Prints the shares of the commands, and returns the number of trades that every contender must make.
fn describe(commands: &[Command]) -> u64 {
    let mut books = Books::default();
    let trades: Vec<u64> = commands.iter().map(|command| Mix::apply(&mut books, command)).collect();
    let percent = |count: usize| 100.0 * count as f64 / commands.len() as f64;
    let share = |is_kind: fn(&&Command) -> bool| percent(commands.iter().filter(is_kind).count());
    println!(
        "{} commands: {:.1} % new, {:.1} % cancel, {:.1} % move; {:.1} % trade; {} orders rest at the end",
        commands.len(),
        share(|command| matches!(command, Command::New(_))),
        share(|command| matches!(command, Command::Cancel { .. })),
        share(|command| matches!(command, Command::Move { .. })),
        percent(trades.iter().filter(|trades| **trades > 0).count()),
        books.len(),
    );
    trades.iter().sum()
}

fn book(commands: &[Command], trades: u64) -> Duration {
    let (mut books, begun) = (Books::default(), Instant::now());
    assert_eq!(commands.iter().map(|command| Mix::apply(&mut books, command)).sum::<u64>(), trades);
    begun.elapsed()
}

/// The time includes encoding each command, and ends when the last trade is durable in the outputs.
fn order_path(commands: &[Command], packs: bool, trades: u64, directory: &Path) -> Result<Duration> {
    let orders = start_orders(directory, Matching::default())?;
    let mut gate = Gate::new(orders.clone());
    if !packs {
        gate = gate.without_packing();
    }
    let (outputs, begun) = (orders.outputs().ok_or("the order path has stopped")?, Instant::now());
    assert_eq!(gate.call_all(commands)?, 0, "refused commands");
    // Like any reader, this asks for the last outputs at once.
    drop(outputs.flush());
    while (outputs.committed() as u64) < trades {
        thread::sleep(Duration::from_micros(100));
    }
    let elapsed = begun.elapsed();
    assert_eq!(orders.query(|matching: &Matching| matching.accounts.trades)?.value, trades);
    Ok(elapsed)
}

/// The time ends when the last trade is in the database and in a compressed file.
fn whole(commands: &[Command], trades: u64, directory: &Path) -> Result<Duration> {
    let (mut exchange, begun) = (Exchange::start(directory)?, Instant::now());
    assert_eq!(exchange.gate().call_all(commands)?, 0, "refused commands");
    exchange.stop()?;
    let elapsed = begun.elapsed();
    let figures = exchange.figures.lock().map_err(|_| "an agent has panicked")?;
    assert_eq!(figures.values().map(|figures| figures.trades).sum::<u64>(), trades);
    Ok(elapsed)
}

/// Runs the released version of the exchange, and returns the time that it reports. That version can't cancel
/// or move orders, so it runs two substitute workloads, and the better result is the baseline. The first
/// workload is its built-in feed, in which most orders trade. The second is a CSV file with this benchmark's
/// new orders, in which every cancel or move is replaced by an order that never trades.
fn old(program: &Path, commands: &[Command], is_csv: bool, directory: &Path) -> Result<Duration> {
    let mut program = process::Command::new(program);
    program.arg("--data").arg(directory.join("data")).args(["--orders", &commands.len().to_string()]);
    if is_csv {
        let mut rows = "account,symbol,side,price,quantity\n".to_owned();
        for (index, command) in (0..).zip(commands) {
            let Order { account, side, price, quantity, .. } = match command {
                Command::New(order) => *order,
                _ => Order { account: index % 1_000, price: 100, quantity: 1, ..Order::default() },
            };
            let side = if side == Side::Buy { "buy" } else { "sell" };
            writeln!(rows, "{account},ACME,{side},{}.{:02},{quantity}", price / 100, price % 100)?;
        }
        std::fs::write(directory.join("orders.csv"), rows)?;
        program.arg("--csv").arg(directory.join("orders.csv"));
    }
    let log = String::from_utf8(program.output()?.stderr)?;
    let time = log.lines().find_map(|line| Some(line.split_once(" messages in ")?.1));
    let time = time.ok_or_else(|| format!("the released exchange has failed: {log}"))?;
    let (number, unit) = time.strip_suffix("ms").map_or((time.trim_end_matches('s'), 1.0), |it| (it, 1e-3));
    Ok(Duration::from_secs_f64(number.parse::<f64>()? * unit))
}

/// Returns each command's latency in microseconds, from its scheduled send time to its reply. The sender
/// never waits for replies, and a delayed sender doesn't shift the schedule. So a stall counts for every
/// command that it delays, and there is no coordinated omission.
fn latency(commands: &[Command], rate: u64, directory: &Path) -> Result<Histogram<u64>> {
    let mut exchange = Exchange::start(directory)?;
    let (mut gate, (sender, batches), begun) = (exchange.gate(), channel(), Instant::now());
    let due = |index: usize| Duration::from_nanos(index as u64 * 1_000_000_000 / rate);
    thread::scope(|scope| {
        let sending = scope.spawn(move || -> Result<()> {
            let mut next = 0;
            while next < commands.len() {
                thread::sleep(due(next).saturating_sub(begun.elapsed()));
                let now = begun.elapsed();
                let batch = (next..commands.len()).take(MAX_BATCH_COMMANDS).take_while(|it| due(*it) <= now);
                let batch = &commands[next..next + batch.count()];
                sender.send(gate.send(batch)?).map_err(|_| "the receiver has failed")?;
                next += batch.len();
            }
            Ok(())
        });
        let mut micros = Histogram::new(3)?;
        for pending in batches {
            let (replies, now) = (pending.wait()?.value, begun.elapsed());
            for reply in replies.iter().flat_map(|replies| &replies.0) {
                assert_eq!(reply.refusal, None);
                micros.record((now - due(micros.len() as usize)).as_micros() as u64)?;
            }
        }
        sending.join().map_err(|_| "the sender has panicked")??;
        exchange.stop()?;
        Ok(micros)
    })
}

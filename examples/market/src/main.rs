//! Runs a small exchange on a feed of orders: `cargo run --release -p market -- --help`.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_engine::BoxError;
use market::analytics;
use market::exchange::Exchange;
use market::feed;
use market::ingestion::{Gate, csv, fix, websocket};

const HELP: &str = "\
Runs a small exchange of four agents on a durable stream.

  market [--orders N] [--data DIR]   runs N generated orders, 200,000 by default, and ends with a summary
  market --rate N                    sends N orders a second, instead of as many as the exchange takes
  market --csv FILE [--data DIR]     runs the orders of a file, or takes its trades
  market --serve [--data DIR]        takes orders until it is ended: FIX 4.4 on 127.0.0.1:9878, JSON over
                                     WebSocket on 9879, and shows figures on http://127.0.0.1:9880
  market --serve --port N            does so on the ports N, N + 1 and N + 2

Started again with the same DIR, it continues where it stopped, also after a crash.";

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), BoxError> {
    use lexopt::prelude::*;
    let (mut orders, mut file, mut serves, mut data) = (200_000, None, false, None);
    let (mut rate, mut port) = (f64::INFINITY, 9878_u16);
    let mut arguments = lexopt::Parser::from_env();
    while let Some(argument) = arguments.next()? {
        match argument {
            Long("orders") => orders = arguments.value()?.parse()?,
            Long("rate") => rate = arguments.value()?.parse()?,
            Long("csv") => file = Some(PathBuf::from(arguments.value()?)),
            Long("data") => data = Some(PathBuf::from(arguments.value()?)),
            Long("serve") => serves = true,
            Long("port") => port = arguments.value()?.parse()?,
            Long("help") | Short('h') => {
                println!("{HELP}");
                return Ok(());
            }
            other => return Err(other.unexpected().into()),
        }
    }
    let scratch = std::env::temp_dir().join(format!("market-{}", std::process::id()));
    let is_kept = data.is_some();
    let directory = data.unwrap_or_else(|| scratch.clone());
    std::fs::create_dir_all(&directory)?;
    let mut exchange = Exchange::start(&directory)?;
    let first = exchange.last_order()?.map_or(0, |last| last + 1);
    let mut gate = Gate::new(exchange.engine.publisher(), first);
    if serves {
        return serve(&exchange, &gate, port);
    }
    let begun = Instant::now();
    let feed = thread::spawn(move || -> Result<(), BoxError> {
        match file {
            // Orders in a file have no order numbers, so every run treats them as new orders.
            Some(file) => {
                csv::read(&file)?.into_iter().try_for_each(|message| gate.import(message).map(drop))?
            }
            None => {
                for id in first..orders {
                    let due = Duration::from_secs_f64((id - first) as f64 / rate);
                    thread::sleep(due.saturating_sub(begun.elapsed()));
                    let _ = gate.repeat(feed::order(id, orders))?;
                }
            }
        }
        Ok(())
    });
    while !feed.is_finished() {
        thread::sleep(Duration::from_millis(500));
        show(&exchange);
    }
    feed.join().map_err(|_| "the feed has panicked")??;
    while !exchange.engine.is_idle() {
        thread::sleep(Duration::from_millis(10));
    }
    let elapsed = begun.elapsed();
    exchange.engine.stop(Duration::from_secs(60))?;
    summarise(&exchange, elapsed)?;
    drop(exchange);
    if !is_kept {
        std::fs::remove_dir_all(scratch)?;
    }
    Ok(())
}

/// Prints a line for each agent.
fn show(exchange: &Exchange) {
    eprintln!("{:12} {:>12} {:>12} {:>10}", "agent", "messages/s", "handled", "waiting");
    for agent in exchange.engine.agents() {
        eprintln!("{:12} {:>12} {:>12} {:>10}", agent.name, agent.per_second, agent.handled, agent.lag);
    }
}

/// Prints the result. It is the same after any number of crashes.
fn summarise(exchange: &Exchange, elapsed: Duration) -> Result<(), BoxError> {
    let state = exchange.state.lock().map_err(|_| "an agent has panicked")?;
    let figures = exchange.figures.lock().map_err(|_| "an agent has panicked")?;
    println!("symbol    trades      volume     vwap  volatility  waiting orders");
    for (symbol, own) in figures.iter() {
        let waiting = state.books.get(symbol).map_or(0, |book| book.len());
        let (vwap, volatility) = (own.vwap() / 100.0, own.volatility());
        println!("{symbol:8}{:8}{:12}{vwap:9.2}{volatility:12.6}{waiting:16}", own.trades, own.volume);
    }
    println!("trades {}", state.trades);
    let messages = exchange.stream().committed();
    eprintln!("{messages} messages in {elapsed:.1?}");
    for agent in exchange.engine.agents() {
        let Some(latency) = agent.latency else { continue };
        eprintln!(
            "{:12} got half of its messages within {:.1?}, 99 % within {:.1?}",
            agent.name, latency.p50, latency.p99
        );
    }
    Ok(())
}

fn serve(exchange: &Exchange, gate: &Gate, port: u16) -> Result<(), BoxError> {
    let address = |offset: u16| ("127.0.0.1", port.saturating_add(offset));
    let fix = TcpListener::bind(address(0))?;
    let websocket = TcpListener::bind(address(1))?;
    let http = tiny_http::Server::http(address(2)).map_err(|error| error.to_string())?;
    let figures = Arc::clone(&exchange.figures);
    thread::scope(|scope| {
        scope.spawn(|| fix::serve(&fix, gate, exchange.stream(), &exchange.state));
        scope.spawn(|| websocket::serve(&websocket, gate));
        scope.spawn(|| analytics::serve(&http, &figures));
        loop {
            thread::sleep(Duration::from_secs(5));
            show(exchange);
        }
    })
}

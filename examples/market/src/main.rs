//! Runs a small exchange on a feed of orders: `cargo run --release -p market -- --help`.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_engine::BoxError;
use market::exchange::{self, Exchange};
use market::ingestion::{csv, fix, websocket};
use market::matching::Matching;
use market::message::Command;
use market::{analytics, feed};

const HELP: &str = "\
Runs a small exchange: a declared service that matches orders, and two agents that read its trades.

  market [--orders N] [--data DIR]   runs N generated orders, 200,000 by default, and ends with a summary
  market --rate N                    sends N orders a second, instead of as many as the exchange takes
  market --csv FILE [--data DIR]     runs the orders of a file, or takes its trades
  market --serve [--data DIR]        takes orders until it is ended: FIX 4.4 on 127.0.0.1:9878, JSON over
                                     WebSocket on 9879, and shows figures on http://127.0.0.1:9880
  market --serve --port N            uses the ports N, N + 1 and N + 2, or any free ports if N is 0
  market --replay --data DIR         checks that this build gives the recorded replies and trades
  market --state-at N --data DIR     shows the saved state after the sequence N

Started again with the same DIR, it continues where it stopped, also after a crash.
A WebSocket client that opens /session also gets its fills, and its orders are canceled when it disconnects.";

/// The feed generates this many orders at a time.
const MAX_FEED_ORDERS: u64 = 100_000;

fn main() -> ExitCode {
    run().unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::FAILURE
    })
}

fn run() -> Result<ExitCode, BoxError> {
    use lexopt::prelude::*;
    let (mut orders, mut file, mut serves, mut data) = (200_000, None, false, None);
    let (mut rate, mut port) = (f64::INFINITY, 9878_u16);
    let mut replay = None;
    let mut arguments = lexopt::Parser::from_env();
    while let Some(argument) = arguments.next()? {
        match argument {
            Long("orders") => orders = arguments.value()?.parse()?,
            Long("rate") => rate = arguments.value()?.parse()?,
            Long("csv") => file = Some(PathBuf::from(arguments.value()?)),
            Long("data") => data = Some(PathBuf::from(arguments.value()?)),
            Long("serve") => serves = true,
            Long("port") => port = arguments.value()?.parse()?,
            Long("replay") => replay = replay.or(Some(None)),
            Long("state-at") => replay = Some(Some(arguments.value()?.parse()?)),
            Long("help") | Short('h') => {
                println!("{HELP}");
                return Ok(ExitCode::SUCCESS);
            }
            other => return Err(other.unexpected().into()),
        }
    }
    if let Some(state_at) = replay {
        return Ok(exchange::replay(&data.ok_or("a replay needs --data")?)?.print(state_at));
    }
    if rate.is_nan() || rate < 0.001 {
        return Err("--rate must be at least 0.001".into());
    }
    let scratch = std::env::temp_dir().join(format!("market-{}", std::process::id()));
    let is_kept = data.is_some();
    let directory = data.unwrap_or_else(|| scratch.clone());
    std::fs::create_dir_all(&directory)?;
    let mut exchange = Exchange::start(&directory)?;
    if serves {
        return serve(&exchange, &directory, port).map(|()| ExitCode::SUCCESS);
    }
    let (begun, first, mut gate) = (Instant::now(), exchange.matching()?.next_id, exchange.gate());
    let (running, finished) = channel::<()>();
    let feed = thread::spawn(move || -> Result<(), BoxError> {
        let _running = running;
        if let Some(file) = file {
            // Orders in a file have no ids, so every run treats them as new orders.
            let refused = gate.call_all(&csv::read(&file)?)?;
            if refused > 0 {
                eprintln!("the risk checks refused {refused} orders");
            }
            return Ok(());
        }
        let mut next = first;
        while next < orders {
            let due = first.saturating_add((begun.elapsed().as_secs_f64() * rate) as u64).saturating_add(1);
            let ids = next..due.min(orders).min(next + MAX_FEED_ORDERS);
            next = ids.end;
            gate.call_all(&ids.map(|id| Command::New(feed::order(id, orders))).collect::<Vec<_>>())?;
            thread::sleep(
                Duration::from_secs_f64((next - first) as f64 / rate).saturating_sub(begun.elapsed()),
            );
        }
        Ok(())
    });
    while finished.recv_timeout(Duration::from_millis(500)) == Err(RecvTimeoutError::Timeout) {
        show(&exchange);
    }
    feed.join().map_err(|_| "the feed has panicked")??;
    let matching = exchange.matching()?;
    exchange.stop()?;
    summarise(&exchange, &matching)?;
    eprintln!("{} orders in {:.1?}", matching.next_id - first, begun.elapsed());
    drop(exchange);
    if !is_kept {
        std::fs::remove_dir_all(scratch)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints a line for each agent.
fn show(exchange: &Exchange) {
    eprintln!("{:12} {:>12} {:>12} {:>10}", "agent", "messages/s", "handled", "waiting");
    for agent in exchange.engine.agents() {
        eprintln!("{:12} {:>12} {:>12} {:>10}", agent.name, agent.per_second, agent.handled, agent.lag);
    }
}

/// Prints the result. It is the same after any number of crashes.
fn summarise(exchange: &Exchange, matching: &Matching) -> Result<(), BoxError> {
    let figures = exchange.figures.lock().map_err(|_| "an agent has panicked")?;
    println!("symbol    trades      volume     vwap  volatility  waiting orders");
    for (symbol, own) in figures.iter() {
        let waiting = matching.books.orders().filter(|order| order.symbol == *symbol).count();
        let (vwap, volatility) = (own.vwap() / 100.0, own.volatility());
        println!("{symbol:8}{:8}{:12}{vwap:9.2}{volatility:12.6}{waiting:16}", own.trades, own.volume);
    }
    println!("trades {}", matching.accounts.trades);
    for agent in exchange.engine.agents() {
        let Some(latency) = agent.latency else { continue };
        eprintln!("{:12} latency: p50 {:.1?}, p99 {:.1?}", agent.name, latency.p50, latency.p99);
    }
    Ok(())
}

fn serve(exchange: &Exchange, directory: &Path, port: u16) -> Result<(), BoxError> {
    let listen = |offset: u16| {
        let port = if port == 0 { 0 } else { port.saturating_add(offset) };
        TcpListener::bind(("127.0.0.1", port))
            .map_err(|error| format!("can't listen on port {port}: {error}"))
    };
    let (fix, websocket, http) = (listen(0)?, listen(1)?, listen(2)?);
    println!(
        "FIX on {}, WebSocket on {}, HTTP on {}",
        fix.local_addr()?,
        websocket.local_addr()?,
        http.local_addr()?
    );
    let http = tiny_http::Server::from_listener(http, None)?;
    let (outputs, sessions, figures) = (exchange.outputs(), directory.join("fix"), &exchange.figures);
    let (fix_gate, websocket_gate) = (exchange.gate(), exchange.gate());
    thread::scope(|scope| {
        scope.spawn(move || fix::serve(&fix, &fix_gate, outputs, &sessions));
        scope.spawn(move || websocket::serve(&websocket, &websocket_gate));
        scope.spawn(|| analytics::serve(&http, figures));
        loop {
            thread::sleep(Duration::from_secs(5));
            show(exchange);
        }
    })
}

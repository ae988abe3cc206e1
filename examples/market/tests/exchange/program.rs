//! Tests the binary as users run it, including killing it at random moments.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use testkit::{until, within};

const ORDERS: &str = "30000";

fn market(data: &Path) -> Command {
    let mut program = Command::new(env!("CARGO_BIN_EXE_market"));
    program.args(["--orders", ORDERS, "--data"]).arg(data).stdout(Stdio::piped()).stderr(Stdio::piped());
    program
}

fn summary(output: Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("it is text")
}

/// Returns the number and the sum of the trades in the database.
fn stored(data: &Path) -> (i64, i64) {
    let database = rusqlite::Connection::open(data.join("market.sqlite")).expect("it is there");
    let query = "SELECT count(*), sum(price * quantity) FROM trades";
    database.query_row(query, [], |row| Ok((row.get(0)?, row.get(1)?))).expect("it has trades")
}

#[test]
fn an_exchange_that_is_killed_many_times_ends_with_the_same_books_and_trades() {
    within("an exchange that is killed many times ends with the same books and trades", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (calm, killed) = (scratch.path().join("calm"), scratch.path().join("killed"));
        let expected = summary(market(&calm).output().expect("it runs"));
        assert!(expected.contains("\ntrades "), "{expected}");
        // The pauses grow, so that some kills come early and some late.
        for pause in (20..=400).step_by(40) {
            let mut program = market(&killed).spawn().expect("it starts");
            std::thread::sleep(Duration::from_millis(pause));
            program.kill().expect("it was started here");
            program.wait().expect("it was started here");
        }
        assert_eq!(summary(market(&killed).output().expect("it runs")), expected);
        assert_eq!(stored(&killed), stored(&calm));
        let trades: i64 = expected.rsplit(' ').next().expect("a number").trim().parse().expect("a number");
        assert_eq!(stored(&calm).0, trades);
    });
}

#[test]
fn orders_come_in_by_fix_and_are_refused_with_the_reason() {
    within("orders come in by fix and are refused with the reason", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let exchange = market::exchange::Exchange::start(scratch.path()).expect("started");
        let gate = market::ingestion::Gate::new(exchange.engine.publisher(), 0);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound");
        let (stream, state) = (exchange.stream().clone(), std::sync::Arc::clone(&exchange.state));
        std::thread::spawn(move || market::ingestion::fix::serve(&listener, &gate, &stream, &state));
        let mut client = std::net::TcpStream::connect(address).expect("it listens");
        let mut answers = BufReader::new(client.try_clone().expect("the same"));
        let mut ask = |body: &str| {
            let body = body.replace('|', "\u{1}");
            let message = format!("8=FIX.4.4\u{1}9={}\u{1}{body}", body.len());
            let sum = message.bytes().fold(0_u8, |sum, byte| sum.wrapping_add(byte));
            client.write_all(format!("{message}10={sum:03}\u{1}").as_bytes()).expect("it listens");
            let mut answer = Vec::new();
            while !answer.ends_with(b"\x01") || !answer.windows(4).any(|part| part == b"\x0110=") {
                answers.read_until(1, &mut answer).expect("it answers");
            }
            String::from_utf8(answer).expect("text").replace('\u{1}', "|")
        };
        assert!(ask("35=A|49=ME|34=1|").contains("|35=A|"));
        let order = |number: u64, quantity: u64| {
            format!("35=D|49=ME|34={number}|11=mine|1=7|55=ACME|54=1|38={quantity}|40=2|44=101.25|")
        };
        assert!(ask(&order(2, 5)).contains("|39=0|"), "it is accepted");
        let refused = ask(&order(3, 1_000_000));
        assert!(refused.contains("|39=8|58=the quantity must be from 1 to 10000|"), "{refused}");
        assert!(ask(&order(9, 5)).contains("|35=2|49=MARKET|56=ME|34=4|7=4|16=0|"), "messages are missing");
        assert!(ask("35=1|49=ME|34=4|112=hello|").contains("|35=0|"), "a test request is answered");
        until("the order waits", || exchange.state.lock().expect("no panic").is_waiting(0));
        assert!(ask("35=H|49=ME|34=5|37=0|").contains("|39=0|14=0|151=5|"), "it waits with all of it");
        let sell = order(6, 3).replace("|54=1|", "|54=2|");
        assert!(ask(&sell).contains("|39=0|"), "it is accepted");
        until("it has traded", || exchange.state.lock().expect("no panic").trades == 1);
        assert!(ask("35=H|49=ME|34=7|37=0|").contains("|39=1|14=3|151=2|"), "it has traded in part");
        assert!(ask("35=H|49=ME|34=8|37=2|").contains("|39=2|14=3|151=0|"), "it has traded in whole");
    });
}

/// Returns the first of three free ports in a row.
fn free_ports() -> u16 {
    let listen = |port| std::net::TcpListener::bind(("127.0.0.1", port));
    loop {
        let first = listen(0).expect("a free port").local_addr().expect("bound").port();
        if first < u16::MAX - 2 && (first..first + 3).all(|port| listen(port).is_ok()) {
            return first;
        }
    }
}

#[test]
fn timers_survive_a_kill() {
    within("timers survive a kill", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let port = free_ports();
        let serve = || {
            let mut program = Command::new(env!("CARGO_BIN_EXE_market"));
            program.args(["--serve", "--port", &port.to_string(), "--data"]).arg(scratch.path());
            program.stderr(Stdio::null()).spawn().expect("it starts")
        };
        let connect = |offset: u16| {
            let mut found = None;
            until("it listens", || {
                found = std::net::TcpStream::connect(("127.0.0.1", port + offset)).ok();
                found.is_some()
            });
            found.expect("it listens")
        };
        let trades = || {
            let mut client = connect(2);
            write!(client, "GET /ACME HTTP/1.0\r\n\r\n").expect("it listens");
            let answer = std::io::read_to_string(client).expect("it answers");
            let (_, count) = answer.split_once(r#""trades":"#)?;
            count.split(',').next()?.parse::<u64>().ok()
        };
        let mut program = serve();
        let (mut socket, _) = tungstenite::client("ws://localhost/", connect(1)).expect("it answers");
        let sell = r#"{"account": 1, "symbol": "ACME", "side": "sell", "price": 10000, "quantity": 100}"#;
        let buy = sell.replace("sell", "buy").replace("100}", "5}");
        for text in [sell, &format!(r#"{{"part": {buy}, "parts": 6, "pause": 200}}"#)] {
            socket.send(tungstenite::Message::text(text)).expect("it listens");
            socket.read().expect("it answers");
        }
        until("the first part has traded", || trades().is_some());
        program.kill().expect("it was started here");
        program.wait().expect("it was started here");
        let mut program = serve();
        until("all parts have traded", || trades() == Some(6));
        program.kill().expect("it was started here");
        program.wait().expect("it was started here");
    });
}

#[test]
fn a_spread_order_goes_on_after_a_restart_and_its_trades_can_be_queried() {
    within("a spread order goes on after a restart and its trades can be queried", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let start = || market::exchange::Exchange::start(scratch.path()).expect("started");
        let trades = |exchange: &market::exchange::Exchange| exchange.state.lock().expect("no panic").trades;
        let mut exchange = start();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound");
        let gate = market::ingestion::Gate::new(exchange.engine.publisher(), 0);
        std::thread::spawn(move || market::ingestion::websocket::serve(&listener, &gate));
        let connection = std::net::TcpStream::connect(address).expect("it listens");
        let (mut socket, _) = tungstenite::client("ws://localhost/", connection).expect("it answers");
        let mut ask = |text: &str| {
            socket.send(tungstenite::Message::text(text)).expect("it listens");
            socket.read().expect("it answers").to_string()
        };
        let sell = r#"{"account": 1, "symbol": "ACME", "side": "sell", "price": 10000, "quantity": 100}"#;
        assert_eq!(ask(sell), r#"{"id":0}"#);
        let buy = sell.replace("sell", "buy").replace("100}", "5}");
        assert_eq!(ask(&format!(r#"{{"part": {buy}, "parts": 4, "pause": 100}}"#)), r#"{"id":1}"#);
        assert!(ask("{}").contains("missing field"));
        until("the first part has traded", || trades(&exchange) > 0);
        exchange.engine.stop(testkit::LONG).expect("nobody is busy");
        drop(exchange);

        let exchange = start();
        until("all four parts have traded", || trades(&exchange) == 4);
        let figures = std::sync::Arc::clone(&exchange.figures);
        until("they are counted", || figures.lock().expect("no panic").values().any(|own| own.trades == 4));
        let server = tiny_http::Server::http("127.0.0.1:0").expect("a free port");
        let address = server.server_addr().to_ip().expect("it is one");
        std::thread::spawn(move || market::analytics::serve(&server, &figures));
        let ask = |path: &str| {
            let mut client = std::net::TcpStream::connect(address).expect("it listens");
            write!(client, "GET {path} HTTP/1.0\r\n\r\n").expect("it listens");
            std::io::read_to_string(client).expect("it answers")
        };
        let acme = ask("/ACME");
        assert!(acme.contains(r#""volume":20,"vwap":100.0"#), "{acme}");
        assert!(ask("/NONE").starts_with("HTTP/1.0 404"));
    });
}

#[test]
fn a_feed_finds_the_last_order_behind_many_other_messages() {
    within("a feed finds the last order behind many other messages", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let exchange = market::exchange::Exchange::start(scratch.path()).expect("started");
        assert_eq!(exchange.last_order().expect("readable"), None);
        let mut gate = market::ingestion::Gate::new(exchange.engine.publisher(), 7);
        let _ = gate.submit(market::feed::order(0, 1)).expect("published");
        let others = std::iter::repeat_n(market::message::Market::Nothing, 100_500);
        let last = exchange.engine.publisher().publish_batch(others).expect("published").expect("not empty");
        last.wait().expect("committed");
        assert_eq!(exchange.last_order().expect("readable"), Some(7));
    });
}

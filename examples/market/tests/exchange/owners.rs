//! WebSocket clients with sessions, next to clients without them.

use std::net::TcpListener;
use std::path::Path;
use std::thread;

use disruptor_service::State;
use market::exchange::{Exchange, replay};
use market::ingestion::websocket;
use market::matching::Matching;
use testkit::{until, within};
use tungstenite::protocol::Role;
use tungstenite::{Message, WebSocket};

use crate::common::{Json, serve};

/// No ping arrives while a test runs.
const SESSION: &str = "/session?ping=3600";

fn start(directory: &Path) -> (Exchange, u16) {
    let exchange = Exchange::start(directory).expect("started");
    let (listener, gate) = (TcpListener::bind("127.0.0.1:0").expect("a port"), exchange.gate());
    let port = listener.local_addr().expect("an address").port();
    thread::spawn(move || websocket::serve(&listener, &gate));
    (exchange, port)
}

/// All clients use the same account, so only their sessions tell them apart.
fn order(side: &str, price: u64, quantity: u64) -> String {
    format!(r#"{{"account": 1, "symbol": "A", "side": "{side}", "price": {price}, "quantity": {quantity}}}"#)
}

fn large(part: &str, parts: u64, pause_millis: u64) -> String {
    format!(r#"{{"part": {part}, "parts": {parts}, "pause": {pause_millis}}}"#)
}

fn cancel(id: u64) -> String {
    format!(r#"{{"cancel": {id}, "account": 1}}"#)
}

fn accepted(id: u64) -> String {
    format!(r#"{{"id":{id}}}"#)
}

fn unknown(id: u64) -> String {
    format!(r#"{{"id":{id},"refused":"there is no such order"}}"#)
}

/// Returns the ids of the resting orders, and of the large orders that have parts left.
fn open_ids(exchange: &Exchange) -> (Vec<u64>, Vec<u64>) {
    let matching = exchange.matching().expect("a query");
    (matching.books.orders().map(|order| order.id).collect(), matching.twaps.into_keys().collect())
}

/// Returns the snapshot's format, which is 1 only if no order has an owner.
fn saved_format(exchange: &Exchange) -> u8 {
    let (matching, mut bytes, mut loaded) =
        (exchange.matching().expect("a query"), Vec::new(), Matching::default());
    matching.save(&mut bytes).expect("saved");
    loaded.load(&bytes).expect("loaded");
    assert_eq!(loaded, matching);
    bytes[0]
}

fn assert_replays(directory: &Path) {
    let verified = replay(directory).expect("a log").verify().expect("replayed");
    assert_eq!((verified.first, verified.difference), (0, None));
}

#[test]
fn fills_reach_only_their_owners_and_finished_orders_are_forgotten() {
    within("fills", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (mut exchange, port) = start(scratch.path());
        let [mut seller, mut buyer, mut other, mut plain] =
            [SESSION, SESSION, SESSION, "/"].map(|path| Json::open(port, path));
        assert_eq!(seller.ask(&order("sell", 100, 5)), accepted(0));
        assert_eq!(buyer.ask(&order("buy", 101, 3)), accepted(1));
        assert_eq!(buyer.read(), r#"{"fill":1,"price":100,"quantity":3,"left":0}"#);
        assert_eq!(seller.read(), r#"{"fill":0,"price":100,"quantity":3,"left":2}"#);
        assert_eq!(plain.ask(&order("buy", 100, 4)), accepted(2));
        assert_eq!(seller.read(), r#"{"fill":0,"price":100,"quantity":2,"left":0}"#);

        // A timer places the second part.
        assert_eq!(seller.ask(&large(&order("sell", 100, 1), 2, 1)), accepted(3));
        assert_eq!(seller.read(), r#"{"fill":3,"part_of":3,"price":100,"quantity":1,"left":0}"#);
        assert_eq!(seller.read(), r#"{"fill":4,"part_of":3,"price":100,"quantity":1,"left":0}"#);
        assert_eq!(buyer.ask(&order("buy", 0, 1)), accepted(5), "a market order that finds nothing");
        assert!(buyer.ask(&order("buy", 1, 0)).contains("refused"));

        // A stray fill would arrive before this response.
        for client in [&mut seller, &mut buyer, &mut other, &mut plain] {
            assert_eq!(client.ask(&cancel(99)), unknown(99));
        }
        assert_eq!(saved_format(&exchange), 1);
        exchange.stop().expect("stopped");
        assert_replays(scratch.path());
    });
}

#[test]
fn only_the_owner_moves_or_cancels_an_order() {
    within("foreign orders", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (exchange, port) = start(scratch.path());
        let mut owner = Json::open(port, SESSION);
        assert_eq!(owner.ask(&order("sell", 100, 5)), accepted(0));
        // The first part finds nothing to buy, so only the later parts remain.
        let elsewhere = order("buy", 0, 1).replace(r#""A""#, r#""B""#);
        assert_eq!(owner.ask(&large(&elsewhere, 3, u64::MAX)), accepted(1));
        let commands =
            [(r#"{"move": 0, "account": 1, "price": 90}"#.to_owned(), 0), (cancel(0), 0), (cancel(1), 1)];
        for mut stranger in [SESSION, "/"].map(|path| Json::open(port, path)) {
            commands.iter().for_each(|(command, id)| assert_eq!(stranger.ask(command), unknown(*id)));
        }
        assert_eq!((open_ids(&exchange), saved_format(&exchange)), ((vec![0], vec![1]), 2));
        commands.iter().for_each(|(command, id)| assert_eq!(owner.ask(command), accepted(*id)));
        assert_eq!((open_ids(&exchange), saved_format(&exchange)), ((vec![], vec![]), 1));
    });
}

#[test]
fn a_disconnect_cancels_the_orders_of_that_session_only() {
    within("disconnects", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (mut exchange, port) = start(scratch.path());
        let [mut plain, mut polite, mut abrupt] = ["/", SESSION, SESSION].map(|path| Json::open(port, path));
        for client in [&mut plain, &mut polite, &mut abrupt] {
            client.ask(&order("sell", 100, 5));
            client.ask(&large(&order("sell", 100, 5), 3, u64::MAX));
        }
        drop((plain, abrupt));
        until("the orders are canceled", || open_ids(&exchange) == (vec![0, 1, 2, 3], vec![1, 3]));
        polite.0.close(None).expect("closed");
        assert_eq!(polite.0.read().expect("the exchange agrees"), Message::Close(None));
        until("the orders are canceled", || open_ids(&exchange) == (vec![0, 1], vec![1]));
        assert_eq!(*exchange.matching().expect("a query").exposures.0.of(1), -10);
        assert_eq!(saved_format(&exchange), 1);
        exchange.stop().expect("stopped");
        assert_replays(scratch.path());
    });
}

#[test]
fn a_restart_cancels_the_orders_of_all_sessions() {
    within("restarts", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let trade = |port| {
            [SESSION, "/"].map(|path| {
                let mut client = Json::open(port, path);
                client.ask(&large(&order("sell", 100, 5), 3, u64::MAX));
                client
            })
        };
        // The owners come from the log after a kill, and from a snapshot after a stop.
        let (program, [_, port, _]) = serve(scratch.path());
        let _clients = trade(port);
        drop(program);
        let (mut exchange, port) = start(scratch.path());
        until("the session has expired", || open_ids(&exchange) == (vec![1], vec![1]));
        let _clients = trade(port);
        exchange.orders.snapshot().expect("a snapshot");
        exchange.stop().expect("stopped");
        drop(exchange);
        let mut exchange = Exchange::start(scratch.path()).expect("started");
        until("the session has expired", || open_ids(&exchange) == (vec![1, 3], vec![1, 3]));
        exchange.stop().expect("stopped");
        assert_eq!(replay(scratch.path()).expect("a log").verify().expect("replayed").difference, None);
    });
}

#[test]
fn a_client_keeps_its_orders_only_while_it_answers_pings() {
    within("pings", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (exchange, port) = start(scratch.path());
        // On a slow machine, the client may miss a ping too early. It then tries again.
        let mut silent = None;
        until("a client has answered two pings", || {
            let client = &mut silent.insert(Json::open(port, "/session?ping=1")).0;
            client.send(Message::text(order("sell", 100, 5))).is_ok()
                && std::iter::from_fn(|| client.read().ok()).filter(Message::is_ping).nth(2).is_some()
        });
        assert!(exchange.matching().expect("a query").next_id > 0);
        until("the order is canceled", || open_ids(&exchange).0.is_empty());
        let refusal = Json::open(port, "/session?ping=0").read();
        assert_eq!(refusal, r#"{"error":"the query must be ping=1 to ping=3600"}"#);
    });
}

#[test]
fn responses_errors_and_fills_keep_their_order_if_the_client_sends_ahead() {
    within("a client that sends ahead", || {
        const ROUNDS: u64 = 700;
        let scratch = tempfile::tempdir().expect("a directory");
        let (_exchange, port) = start(scratch.path());
        assert_eq!(Json::connect(port).ask(&order("sell", 100, ROUNDS)), accepted(0));
        let mut client = Json::open(port, SESSION);
        let connection = client.0.get_ref().try_clone().expect("a second handle");
        let mut sender = Json(WebSocket::from_raw_socket(connection, Role::Client, None));
        thread::spawn(move || {
            for _ in 0..ROUNDS {
                sender.send(&order("buy", 100, 1));
                sender.send("{}");
            }
        });
        for id in 1..=ROUNDS {
            assert_eq!(client.read(), accepted(id));
            assert_eq!(client.read(), format!(r#"{{"fill":{id},"price":100,"quantity":1,"left":0}}"#));
            assert_eq!(client.read(), r#"{"error":"missing field `account`"}"#);
        }
    });
}

/// A build without sessions wrote this directory with `--orders 60`, and then `--orders 120`. Each run ended
/// with a snapshot.
#[test]
fn a_log_and_snapshots_from_before_sessions_replay_and_continue() {
    within("old data", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let archive = flate2::read::GzDecoder::new(&include_bytes!("../data/before-sessions.tar.gz")[..]);
        tar::Archive::new(archive).unpack(scratch.path()).expect("unpacked");
        assert_replays(scratch.path());
        let old = std::fs::read(scratch.path().join("orders/log/consumers/_note-snapshot-1/snapshot"))
            .expect("a snapshot");
        let (exchange, port) = start(scratch.path());
        let mut saved = Vec::new();
        exchange.matching().expect("a query").save(&mut saved).expect("saved");
        assert!(old.windows(saved.len()).any(|bytes| bytes == saved), "the state is saved as it was");
        assert_eq!(Json::open(port, SESSION).ask(&order("sell", 100, 5)), accepted(120));
        until("the order is canceled", || !open_ids(&exchange).0.contains(&120));
    });
}

//! Tests the binary as users run it, including killing it at random moments.

use std::time::Duration;

use testkit::{Process, until, within};

use crate::common::{Json, get, market, serve, stored, summary};

const ORDERS: u64 = 30_000;
const SELL: &str = r#"{"account": 1, "symbol": "ACME", "side": "sell", "price": 10000, "quantity": 100}"#;
const BUY: &str = r#"{"account": 2, "symbol": "ACME", "side": "buy", "price": 10000, "quantity": 5}"#;

#[test]
#[ignore = "a stress run"]
fn an_exchange_that_is_killed_many_times_ends_with_the_same_books_and_trades() {
    within("an exchange that is killed many times ends with the same books and trades", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (calm, killed) = (scratch.path().join("calm"), scratch.path().join("killed"));
        let expected = summary(&mut market(&calm, ORDERS));
        // The pauses grow, so that some kills come early and some late.
        for pause in (20..=400).step_by(40) {
            let _program = Process::spawn(&mut market(&killed, ORDERS));
            std::thread::sleep(Duration::from_millis(pause));
        }
        assert_eq!(summary(&mut market(&killed, ORDERS)), expected);
        assert_eq!(stored(&killed), stored(&calm));
        let verified = summary(market(&killed, ORDERS).arg("--replay"));
        assert!(verified.starts_with("no difference in "), "{verified}");
        assert!(expected.ends_with(&format!("\ntrades {}\n", stored(&calm)[0])), "{expected}");
    });
}

#[test]
fn the_orders_and_trades_of_a_csv_file_reach_the_statistics() {
    within("a CSV file", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (file, data) = (scratch.path().join("rows.csv"), scratch.path().join("data"));
        let run = |rows: &str| {
            std::fs::write(&file, rows).expect("written");
            summary(market(&data, 0).arg("--csv").arg(&file))
        };
        run("account,symbol,side,price,quantity\n1,A,buy,2,5\n2,A,sell,any,3\n");
        let table = run("symbol,price,quantity\nA,4,3\n");
        assert!(
            table.contains("\nA              2           6     3.00    0.000000               1\n"),
            "{table}"
        );
    });
}

#[test]
fn orders_are_placed_moved_and_canceled_over_websocket() {
    within("commands over WebSocket", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (_exchange, [_, websocket, http]) = serve(scratch.path());
        let mut client = Json::connect(websocket);
        let unknown = r#"{"id":0,"refused":"there is no such order"}"#;
        let slow = format!(r#"{{"part": {BUY}, "parts": 9, "pause": {}}}"#, u64::MAX);
        for (request, expected) in [
            (SELL, r#"{"id":0}"#),
            (&BUY.replace("10000", "9000"), r#"{"id":1}"#),
            (&BUY.replace(": 5", ": 0"), r#"{"id":2,"refused":"the quantity must be from 1 to 10000"}"#),
            (r#"{"move": 0, "account": 2, "price": 9000}"#, unknown),
            (r#"{"move": 0, "account": 1, "price": 8000}"#, r#"{"id":0}"#),
            (r#"{"cancel": 0, "account": 1}"#, r#"{"id":0}"#),
            (r#"{"cancel": 0, "account": 1}"#, unknown),
            (&slow, r#"{"id":3}"#),
            (r#"{"cancel": 3, "account": 2}"#, r#"{"id":3}"#),
            (r#"{"cancel": 3, "account": 2}"#, &unknown.replace('0', "3")),
            ("{}", r#"{"error":"missing field `account`"}"#),
        ] {
            assert_eq!(client.ask(request), expected, "{request}");
        }
        until("the moved order has traded", || {
            get(http, "/ACME").text().contains(r#""volume":5,"vwap":90.0"#)
        });
        get(http, "/NONE").expect(404);
    });
}

#[test]
fn timers_survive_a_kill() {
    within("timers survive a kill", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (exchange, [_, websocket, _]) = serve(scratch.path());
        let mut client = Json::connect(websocket);
        client.ask(SELL);
        client.ask(&format!(r#"{{"part": {BUY}, "parts": 6, "pause": 200}}"#));
        drop(exchange);
        let (_exchange, [_, websocket, http]) = serve(scratch.path());
        until("all parts have traded", || get(http, "/ACME").text().contains(r#""trades":6,"#));
        let rest = Json::connect(websocket).ask(r#"{"cancel": 1, "account": 2}"#);
        assert!(rest.contains("there is no such order"), "{rest}");
    });
}
